//! Tests which endpoints exist, which of them may encrypt, and what is reported about them.

use futures_util::FutureExt as _;
use hyper_util::client::proxy::matcher::Matcher;

use super::dns::store_ips;
use super::*;
use crate::health::findings::Level;
use crate::vault::Verb;
use crate::vault::circuit_state::OpenCircuit;
use crate::vault::testing::{
    default_deadline, endpoints, record_clone, record_node, settings, silent_endpoints,
    static_token,
};

fn ip(number: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, number])
}

fn take_down(endpoint: &Endpoint) {
    endpoint.health.record_failure(Fault::Deadline, OpenCircuit::Immediately);
}

fn finding_levels(endpoints: &Endpoints) -> Vec<Level> {
    endpoints.findings().iter().map(|finding| finding.level).collect()
}

#[test]
fn only_a_dns_name_without_a_proxy_is_resolved() {
    let proxied = Uri::from_static("https://proxied");
    let proxy = Matcher::builder().all("http://proxy").build_lossy().intercept(&proxied).unwrap();
    let mut settings = (*settings(static_token("t"))).clone();
    settings.proxies.0.push((proxied, proxy));

    for (url, expected) in [
        ("https://vault", true),
        ("https://proxied", false),
        ("https://LocalHost", false),
        ("https://192.0.2.1", false),
        ("https://[::1]", false),
    ] {
        let address = Address::new(&Uri::from_static(url), &settings);
        assert_eq!(address.is_resolving(), expected, "{url}");
    }
}

#[tokio::test]
async fn a_cluster_has_at_most_64_endpoints() {
    let endpoints = silent_endpoints(&["https://vault"]);
    for (records, expected) in [(63, 63), (64, 64), (65, 64)] {
        let ips: Vec<_> = (0..records).map(ip).collect();
        store_ips(&endpoints, 0, &ips);
        assert_eq!(endpoints.current().len(), expected);
    }
}

#[tokio::test]
async fn an_endpoint_keeps_its_health_while_its_url_and_ip_address_remain() {
    let endpoints = silent_endpoints(&["https://a", "https://b"]);
    store_ips(&endpoints, 0, &[ip(1), ip(2)]);
    take_down(&endpoints.current()[1]);

    store_ips(&endpoints, 0, &[ip(2), ip(3)]);
    store_ips(&endpoints, 1, &[ip(2)]);
    let current = endpoints.current();
    let states: Vec<_> = current
        .iter()
        .map(|endpoint| (endpoint.name.as_str(), endpoint.health.state().is_down()))
        .collect();
    assert_eq!(
        states,
        [
            ("https://a:443 (192.0.2.2)", true),
            ("https://a:443 (192.0.2.3)", false),
            ("https://b:443 (192.0.2.2)", false),
        ]
    );
}

#[tokio::test]
async fn only_a_change_in_dns_wakes_the_waiting_calls() {
    let endpoints = silent_endpoints(&["https://vault"]);
    for (record, wakes) in [(ip(1), true), (ip(1), false), (ip(2), true)] {
        let changed = endpoints.availability_changed.notified();
        store_ips(&endpoints, 0, &[record]);
        assert_eq!(changed.now_or_never().is_some(), wakes);
    }
}

#[tokio::test(start_paused = true)]
async fn a_clone_encrypts_only_while_the_first_cluster_is_down() {
    let endpoints = endpoints(&[Role::Standby, Role::Active, Role::Active]).await;
    let nodes = endpoints.current();
    let encrypting = || {
        let route = endpoints.route(&Call::new(Verb::Encrypt, "/", default_deadline()));
        let admitted: Vec<_> =
            nodes.iter().filter(|node| route.admits(node, &node.health.state())).collect();
        assert_eq!(admitted.len(), 1);
        admitted[0].name.clone()
    };
    record_clone(&endpoints, 1, 2);
    assert_eq!(encrypting(), nodes[1].name);

    nodes[1].health.record_check(Err(Fault::Deadline), Duration::ZERO);
    assert_eq!(encrypting(), nodes[1].name, "one failed health check is not enough");
    take_down(&nodes[1]);
    assert_eq!(encrypting(), nodes[2].name);
    record_node(&nodes[0], Role::Active, "c");
    assert_eq!(encrypting(), nodes[0].name, "the first cluster has a new active node");
}

#[tokio::test]
async fn an_endpoint_that_redirects_to_another_listed_url_is_not_a_load_balancer() {
    let endpoints = silent_endpoints(&["https://192.0.2.1", "https://192.0.2.2"]);
    let first = &endpoints.current()[0];
    for (target, expected) in [
        ("https://192.0.2.2:443", false),
        ("https://192.0.2.1", true),
        ("https://192.0.2.3", true),
        ("not a URL", true),
    ] {
        assert_eq!(endpoints.may_be_load_balancer(first, target), expected, "{target}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_endpoint_is_not_reported_as_timing_out() {
    let endpoints = endpoints(&[Role::Standby; 3]).await;
    let nodes = endpoints.current();
    let _in_flight = nodes[1].health.try_acquire().unwrap();
    take_down(&nodes[2]);

    let errors = endpoints.errors_while_waiting();
    let reported: Vec<_> = errors.iter().map(|error| &error.endpoint).collect();
    assert_eq!(reported, [&nodes[1].name, &nodes[2].name]);
}

#[tokio::test]
async fn a_host_name_has_an_error_until_it_is_resolved() {
    let endpoints = silent_endpoints(&["https://vault"]);
    assert_eq!(endpoints.unresolved_host_errors().len(), 1);
    store_ips(&endpoints, 0, &[ip(1)]);
    assert!(endpoints.unresolved_host_errors().is_empty());
}

#[tokio::test]
async fn an_outage_is_not_reported_during_the_first_dns_lookup() {
    let endpoints = silent_endpoints(&["https://vault"]);
    assert_eq!(finding_levels(&endpoints), []);
    endpoints.addresses.lock()[0].dns_error = Some("no such host".to_owned());
    assert_eq!(finding_levels(&endpoints), [Level::Error, Level::Warning]);
}

#[tokio::test]
async fn dns_is_the_problem_only_if_every_entry_is_a_name_that_fails() {
    for (other, failing, expected) in [
        ("https://b", 0, &[][..]),
        ("https://b", 1, &["endpoint_down"]),
        ("https://192.0.2.2", 1, &["endpoint_down"]),
        ("https://b", 2, &["dns_fails", "dns_fails"]),
    ] {
        let endpoints = silent_endpoints(&["https://a", other]);
        store_ips(&endpoints, 0, &[ip(1)]);
        for address in endpoints.addresses.lock().iter_mut().take(failing) {
            address.dns_error = Some("no such host".to_owned());
        }
        let findings = endpoints.findings();
        let kinds: Vec<_> =
            findings.iter().map(|finding| finding.diagnosis.kind.as_str()).collect();
        assert_eq!(kinds, expected, "{other} {failing}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_of_another_vault_cluster_is_reported() {
    let endpoints = endpoints(&[Role::Active; 2]).await;
    record_node(&endpoints.current()[0], Role::Active, "first");
    assert_eq!(finding_levels(&endpoints), []);
    assert_eq!(endpoints.describe_other_clusters(), None);
    record_node(&endpoints.current()[1], Role::Active, "second");
    assert_eq!(finding_levels(&endpoints), [Level::Warning]);
    let text = endpoints.describe_other_clusters().unwrap();
    let expected = "127.0.0.1:0 belongs to a different Vault cluster than https://127.0.0.1:1,";
    assert!(text.contains(expected), "{text}");

    // A node that was stopped in order to join it keeps the ID that it last reported.
    take_down(&endpoints.current()[0]);
    assert_eq!(endpoints.describe_other_clusters(), None);
}

#[tokio::test(start_paused = true)]
async fn failing_endpoints_are_only_a_notice_if_the_ip_version_explains_them() {
    use Level::{Error, Notice, Warning};
    let endpoints = silent_endpoints(&["https://vault"]);
    store_ips(&endpoints, 0, &[ip(1), ip(2), "2001:db8::1".parse().unwrap()]);
    let nodes = endpoints.current();
    for node in nodes.iter() {
        record_node(node, Role::Standby, "c");
    }

    take_down(&nodes[0]);
    assert_eq!(finding_levels(&endpoints), [Warning]);
    take_down(&nodes[1]);
    assert_eq!(finding_levels(&endpoints), [Notice, Notice]);
    take_down(&nodes[2]);
    assert_eq!(finding_levels(&endpoints), [Error, Warning, Warning, Warning]);
}

#[tokio::test]
async fn a_cluster_is_uninitialized_only_if_no_node_is_known_to_be_initialized() {
    use Role::{Sealed, Standby, Uninitialized, Unknown};
    for (roles, expected) in [
        (&[Uninitialized, Uninitialized][..], true),
        (&[Uninitialized, Unknown], true),
        (&[Uninitialized, Sealed], false),
        (&[Uninitialized, Standby], false),
        (&[Unknown, Unknown], false),
        (&[Uninitialized], false), // the second node has not been checked yet
    ] {
        let endpoints = silent_endpoints(&["https://192.0.2.1", "https://192.0.2.2"]);
        for (endpoint, role) in endpoints.current().iter().zip(roles) {
            record_node(endpoint, *role, "c");
        }
        assert_eq!(endpoints.is_uninitialized(), expected, "{roles:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_lookup_is_reported_and_then_used() {
    let endpoints = silent_endpoints(&["https://vault.example"]);
    let resolve = |_| async {
        sleep(Duration::from_secs(15)).await;
        Ok(vec![IpAddr::from([192, 0, 2, 1])])
    };
    let _task = OwnedTask::spawn(dns::watch(Arc::clone(&endpoints), 0, resolve));
    let texts = || -> Vec<_> { endpoints.findings().iter().map(ToString::to_string).collect() };

    sleep(Duration::from_secs(11)).await;
    assert!(texts()[0].contains("cannot be resolved (no response within 10 s)"), "{:?}", texts());
    sleep(Duration::from_secs(5)).await;
    assert_eq!(endpoints.current().len(), 1);

    // Further lookups that take as long are slow, and never count as failing.
    for _ in 0..60 {
        sleep(Duration::from_secs(1)).await;
        assert!(texts().iter().all(|text| text.starts_with("[!]")), "{:?}", texts());
    }
    assert!(texts()[0].contains("DNS is slow: a lookup takes 15.0 s"), "{:?}", texts());
}
