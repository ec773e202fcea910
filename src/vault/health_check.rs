//! Polls the `sys/health` API of an endpoint.
//!
//! The responses reveal the node's [`Role`], such as active, standby or sealed, and show when a
//! failed node has recovered. The requests also keep a connection open. If a proxy in front of
//! Vault blocks `sys/health`, the role stays unknown and the endpoint counts as healthy.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep};
use tower::ServiceExt as _;

use super::error::Fault;
use super::forwarding;
use super::health::Health;
use super::pace::Pace;
use super::request::{Call, Verb};
use super::response::Response;
use super::role::{HealthReport, Role};
use super::{HEALTH_CHECK_INTERVAL, Transport};
use crate::clock::{Deadline, backoff, jitter};

/// The delay after the first failed check. It doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);

const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// The minimum interval between checks, no matter how many failed requests trigger one.
const MIN_INTERVAL: Duration = Duration::from_millis(500);

/// The usual timeout. See [`pace`](super::pace).
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

/// Checks an endpoint until the task is dropped.
pub(super) async fn run(health: Arc<Health>, transport: Transport, pace: Arc<Pace>) {
    let mut failures = 0;
    loop {
        let delay = if check(&health, transport.clone(), &pace).await {
            failures = 0;
            HEALTH_CHECK_INTERVAL
        } else {
            failures += 1;
            backoff(INITIAL_BACKOFF, failures, MAX_BACKOFF)
        };
        tokio::select! {
            () = sleep(jitter::around(delay)) => {}
            () = health.check_trigger.notified() => sleep(MIN_INTERVAL).await,
            () = pace.late_success.notified() => {}
        }
    }
}

/// Performs one health check and records it. Returns whether the node can serve requests.
pub(super) async fn check(health: &Health, transport: Transport, pace: &Pace) -> bool {
    let started = Instant::now();
    let response = transport.oneshot(request(pace.cluster.extend(TIMEOUT))).await;
    health.record_check(response.and_then(|response| parse(&response)), started.elapsed())
}

/// Builds the health check request. It omits the namespace header, because Vault rejects a health
/// check that has one.
pub(crate) fn request(timeout: Duration) -> Call {
    Call::new(Verb::Health, "/v1/sys/health", Deadline::after(timeout))
}

/// Interprets a response from `sys/health`.
///
/// A body that is not in Vault's format probably comes from a proxy. A 5xx status means that the
/// proxy cannot reach Vault, so the check fails. Any other status probably means that the proxy
/// blocks only `sys/health`, so the role is unknown.
pub(crate) fn parse(response: &Response) -> Result<HealthReport, Fault> {
    let status = response.status.as_u16();
    if let Some(fault) = &response.fault
        && status >= 500
    {
        return Err(fault.clone());
    }

    let body = &response.body;
    Ok(HealthReport {
        role: role(status, body),
        cluster_id: body["cluster_id"].as_str().filter(|id| !id.is_empty()).map(str::to_owned),
        standbys_forward: standbys_always_forward(body),
        forwards_on_request: supports_forwarding_header(body),
        proxy_rejects_client: status == 400,
    })
}

/// Derives the role from the HTTP status codes and fields that Vault documents for `sys/health`.
fn role(status: u16, body: &Value) -> Role {
    let is_set = |field: &str| body[field] == true;
    let is_from_vault = body["sealed"].is_boolean();
    match status {
        472 => Role::DrSecondary,
        530 => Role::Removed,
        _ if !is_from_vault => Role::Unknown,
        _ if !is_set("initialized") => Role::Uninitialized,
        _ if is_set("sealed") => Role::Sealed,
        _ if is_set("removed_from_cluster") => Role::Removed,
        _ if body["replication_dr_mode"] == "secondary" => Role::DrSecondary,
        473 => Role::PerformanceStandby,
        _ if is_set("performance_standby") => Role::PerformanceStandby,
        _ if is_set("standby") => Role::Standby,
        _ => Role::Active,
    }
}

/// Whether the server is Vault Community Edition, whose standbys forward every request.
///
/// Vault Enterprise can have performance standbys, which serve reads themselves. Before 1.16, there
/// is no `enterprise` field, and only a version such as `1.15.0+ent` reveals the edition. The
/// standbys of OpenBao 2.5 also serve reads, although that release's `sys/health` response
/// resembles Community Edition's.
fn standbys_always_forward(body: &Value) -> bool {
    let version = body["version"].as_str().unwrap_or_default();
    let standbys_may_serve = body["enterprise"]
        .as_bool()
        .unwrap_or_else(|| version.contains('+') || version.starts_with("2.5."));
    body["performance_standby"] == false && !standbys_may_serve
}

/// Whether the server is a release of OpenBao whose standbys forward a request when a header asks
/// them to. See [`forwarding`].
fn supports_forwarding_header(body: &Value) -> bool {
    // Every release of HashiCorp Vault reports `performance_standby`. Recent OpenBao releases omit
    // it.
    let is_openbao = body["performance_standby"].is_null();
    let version = body["version"].as_str().unwrap_or_default();
    is_openbao && major_minor(version) >= Some(forwarding::MIN_OPENBAO_VERSION)
}

/// Parses the major and minor number of a version such as `2.7.2`.
fn major_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::ClusterName;
    use crate::task::OwnedTask;
    use crate::vault::EndpointName;
    use crate::vault::testing::{pace, response};

    impl From<Role> for HealthReport {
        fn from(role: Role) -> Self {
            Self { role, ..Self::default() }
        }
    }

    fn role(status: u16, extra_fields: &str) -> Result<Role, Fault> {
        let body =
            format!(r#"{{"initialized":true,"sealed":false,"standby":false{extra_fields}}}"#);
        parse(&response(Verb::Health, status, &body)).map(|report| report.role)
    }

    #[test]
    fn only_openbao_2_7_and_later_forwards_on_request() {
        for (fields, expected) in [
            (r#""version":"2.7.2""#, true),
            (r#""version":"2.10.0""#, true),
            (r#""version":"3.0.0-beta1""#, true),
            (r#""version":"2.6.1""#, false),
            (r#""version":"""#, false),
            (r#""version":"2.7.0","performance_standby":false"#, false),
        ] {
            let body = format!(r#"{{"initialized":true,"sealed":false,{fields}}}"#);
            let report = parse(&response(Verb::Health, 200, &body)).unwrap();
            assert_eq!(report.forwards_on_request, expected, "{fields}");
        }
    }

    #[test]
    fn the_role_is_derived_from_the_status_and_the_body() {
        assert_eq!(role(200, ""), Ok(Role::Active));
        assert_eq!(role(473, ""), Ok(Role::PerformanceStandby));
        assert_eq!(role(472, ""), Ok(Role::DrSecondary));
        assert_eq!(role(530, ""), Ok(Role::Removed));
        assert_eq!(role(200, r#","performance_standby":true"#), Ok(Role::PerformanceStandby));
        assert_eq!(role(200, r#","replication_dr_mode":"secondary""#), Ok(Role::DrSecondary));
        assert_eq!(role(200, r#","removed_from_cluster":true"#), Ok(Role::Removed));
        for (status, body, role) in [
            (429, r#"{"initialized":true,"sealed":false,"standby":true}"#, Role::Standby),
            (474, r#"{"initialized":true,"sealed":false,"standby":true}"#, Role::Standby),
            (503, r#"{"initialized":true,"sealed":true,"standby":true}"#, Role::Sealed),
            (501, r#"{"initialized":false,"sealed":true,"standby":true}"#, Role::Uninitialized),
        ] {
            assert_eq!(parse(&response(Verb::Health, status, body)), Ok(role.into()), "{status}");
        }
    }

    #[test]
    fn only_the_standbys_of_vault_community_always_forward() {
        let forwards = |extra_fields: &str| {
            let body =
                format!(r#"{{"initialized":true,"sealed":false,"standby":true{extra_fields}}}"#);
            parse(&response(Verb::Health, 429, &body)).unwrap().standbys_forward
        };
        assert!(forwards(r#","performance_standby":false,"version":"1.6.0""#));
        assert!(!forwards(r#","performance_standby":false,"version":"1.6.0+ent""#));
        assert!(forwards(r#","performance_standby":false,"version":"2.5.1","enterprise":false"#));
        assert!(forwards(r#","performance_standby":false,"version":"","enterprise":false"#));
        assert!(!forwards(r#","performance_standby":false,"version":"","enterprise":true"#));
        assert!(!forwards(r#","performance_standby":false,"version":"2.5.1""#), "OpenBao");
        assert!(!forwards(r#","version":"2.7.2""#), "OpenBao");
    }

    #[test]
    fn a_blocked_health_check_counts_as_healthy() {
        for status in [200, 302, 403, 404] {
            assert_eq!(
                parse(&response(Verb::Health, status, "<html>")),
                Ok(Role::Unknown.into()),
                "{status}"
            );
        }
        assert!(parse(&response(Verb::Health, 502, "<html>")).is_err());
    }

    #[test]
    fn only_status_400_shows_that_a_proxy_rejects_the_client() {
        for (status, expected) in [(400, true), (403, false)] {
            let report = parse(&response(Verb::Health, status, "<html>")).unwrap();
            assert_eq!(report.proxy_rejects_client, expected, "{status}");
        }
    }

    #[test]
    fn an_empty_cluster_id_is_ignored() {
        for (id, expected) in [("c", Some("c")), ("", None)] {
            let body = format!(r#"{{"initialized":true,"sealed":false,"cluster_id":"{id}"}}"#);
            let report = parse(&response(Verb::Health, 200, &body)).unwrap();
            assert_eq!(report.cluster_id.as_deref(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_interval_depends_on_the_result_and_on_failed_requests() {
        for (status, is_triggered, intervals) in [
            (200, false, [10_000; 4]),
            (502, false, [1_000, 2_000, 4_000, 5_000]),
            (200, true, [500; 4]),
        ] {
            let (sender, mut checks) = tokio::sync::mpsc::unbounded_channel();
            let transport = Transport::new(tower::service_fn(move |_| {
                sender.send(()).unwrap();
                std::future::ready(Ok(response(Verb::Health, status, "")))
            }));
            let name = EndpointName::from_url(&http::Uri::from_static("https://vault"));
            let health = Health::new(&ClusterName::try_new("test").unwrap(), name, Arc::default());
            let _task = OwnedTask::spawn(run(Arc::clone(&health), transport, pace()));

            checks.recv().await.unwrap();
            for interval in intervals {
                let previous_check = Instant::now();
                if is_triggered {
                    health.check_trigger.notify_one();
                }
                checks.recv().await.unwrap();
                assert_eq!(previous_check.elapsed().as_millis(), interval);
            }
        }
    }
}
