//! Tests the login while the addresses lead to two Vault clusters, through the real failover.

use http::Uri;

use super::*;
use crate::config::settings::ClusterSettings;
use crate::vault::testing::{record_node, response, settings};
use crate::vault::{EndpointName, Transport, role::Role, stack};

/// A cluster with one active node.
#[derive(Default)]
struct Vault {
    /// Its tokens are prefixed with the cluster's position, so that the other cluster rejects them.
    model: FakeVault,
    login_count: AtomicI64,
    is_uninitialized: AtomicBool,
}

impl Vault {
    fn respond(&self, position: u16, call: &Call) -> (u16, String) {
        if call.verb == Verb::Health {
            let is_initialized = !self.is_uninitialized.load(Ordering::Relaxed);
            let id = position.to_string();
            let body = json!({ "initialized": is_initialized, "sealed": false, "cluster_id": id });
            return (200, body.to_string());
        }
        self.login_count.fetch_add(i64::from(call.verb == Verb::Login), Ordering::Relaxed);

        let prefix = format!("{position}-");
        let mut request = ReceivedRequest::from(call);
        request.token = request.token.map(|token| token.replace(&prefix, ""));
        match self.model.respond(&request, 86_400, true) {
            Reply::Http(status, body) | Reply::FromActive(status, body) => {
                let field = r#""client_token":""#;
                (status, body.replace(field, &format!("{field}{prefix}")))
            }
            _ => unreachable!("the model is never down"),
        }
    }

    fn reject_logins(&self) {
        self.model.rejects_logins.store(true, Ordering::Relaxed);
    }
}

type Vaults = Arc<[Vault; 2]>;

fn connect(vaults: &Vaults) -> Arc<Cluster> {
    let addresses = ["https://127.0.0.1:0", "https://127.0.0.1:1"].map(Uri::from_static).into();
    let settings = Arc::new(ClusterSettings { addresses, ..(*settings(app_role())).clone() });
    let vaults = Arc::clone(vaults);
    let make_transport = Box::new(move |name: &EndpointName, url: &Uri, _, _: &_| {
        let (name, vaults, position) = (name.clone(), Arc::clone(&vaults), url.port_u16().unwrap());
        Transport::new(tower::service_fn(move |call: Call| {
            let (status, body) = vaults[usize::from(position)].respond(position, &call);
            let mut response = response(call.verb, status, &body);
            response.endpoint = name.clone();
            std::future::ready(Ok(response))
        }))
    });
    let (endpoints, _) = Endpoints::start(&settings, Default::default(), make_transport);
    Cluster::with_failover(settings, stack::failover(Arc::clone(&endpoints)), endpoints, Vec::new())
}

fn login_counts(vaults: &Vaults) -> [i64; 2] {
    vaults.each_ref().map(|vault| vault.login_count.load(Ordering::Relaxed))
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_rejects_the_login_is_passed_over_until_a_reload() {
    let vaults = Vaults::default();
    vaults[0].reject_logins();
    let cluster = connect(&vaults);
    cluster.call(decrypt(default_deadline())).await.unwrap();
    wait_seconds(7_200).await;
    assert_eq!(login_counts(&vaults), [1, 1]);
    let kinds: Vec<_> = cluster.findings().iter().map(|finding| finding.diagnosis.kind).collect();
    assert!(kinds.contains(&ProblemKind::SeveralClusters), "{kinds:?}");

    vaults[0].model.rejects_logins.store(false, Ordering::Relaxed);
    cluster.reload_credentials(&[], default_deadline()).await;
    cluster.call(decrypt(default_deadline())).await.unwrap();
    assert_eq!(token_in_use(&cluster), "0-t1");
}

#[tokio::test(start_paused = true)]
async fn a_token_survives_the_test_of_another_cluster() {
    let vaults = Vaults::default();
    vaults[0].is_uninitialized.store(true, Ordering::Relaxed);
    let cluster = connect(&vaults);
    cluster.call(decrypt(default_deadline())).await.unwrap();

    // The secret ID was valid for one use.
    vaults.iter().for_each(Vault::reject_logins);
    vaults[0].is_uninitialized.store(false, Ordering::Relaxed);
    record_node(&cluster.endpoints.current()[0], Role::Active, "0");
    cluster.call(decrypt(default_deadline())).await.unwrap();
    assert_eq!(token_in_use(&cluster), "1-t1");
    assert_eq!(login_counts(&vaults), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_secret_that_both_clusters_reject_locks_neither() {
    let vaults = Vaults::default();
    vaults.iter().for_each(Vault::reject_logins);
    let cluster = connect(&vaults);
    let error = cluster.call(decrypt(default_deadline())).await.unwrap_err().to_string();
    for endpoint in cluster.endpoints.current().iter() {
        assert!(error.contains(&format!("login refused ({})", endpoint.name)), "{error}");
    }
    wait_seconds(1_190).await;
    assert_eq!(login_counts(&vaults), [1, 1]);
    wait_seconds(20).await;
    assert_eq!(login_counts(&vaults), [2, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_returns_ends_the_delay_after_another_ones_rejection() {
    let vaults = Vaults::default();
    vaults[0].reject_logins();
    vaults[1].is_uninitialized.store(true, Ordering::Relaxed);
    let cluster = connect(&vaults);
    cluster.call(decrypt(default_deadline())).await.unwrap_err();

    vaults[1].is_uninitialized.store(false, Ordering::Relaxed);
    wait_seconds(6).await;
    assert_eq!(token_in_use(&cluster), "1-t1");
}
