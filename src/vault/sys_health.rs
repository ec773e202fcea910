//! Requests `sys/health` from an endpoint at regular intervals.
//!
//! The answers show the role of the node, and when the node works again. The requests also keep a
//! connection open. If `sys/health` is blocked, the role stays unknown and the endpoint counts as
//! healthy.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tower::ServiceExt as _;

use super::Transport;
use super::answer::Answer;
use super::error::Fault;
use super::forwarding;
use super::health::Health;
use super::request::{Call, Verb};
use super::role::{Checked, Role};
use crate::clock::{Deadline, backoff, jitter};

/// Time between two checks of a healthy endpoint.
const INTERVAL: Duration = Duration::from_secs(10);

/// The pause after the first failed check. It doubles up to [`LONGEST_RETRY`].
const FIRST_RETRY: Duration = Duration::from_secs(1);

/// The longest pause after a failed check.
const LONGEST_RETRY: Duration = Duration::from_secs(5);

/// The least time between two checks, however many requests fail.
const LEAST_INTERVAL: Duration = Duration::from_millis(500);

/// How long a check may take.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Checks an endpoint until the task is dropped.
pub(super) async fn run(health: Arc<Health>, transport: Transport) {
    let mut failures = 0;
    loop {
        let is_good = check(&health, transport.clone()).await;
        failures = if is_good { 0 } else { failures + 1 };
        let pause = match failures {
            0 => INTERVAL,
            _ => backoff(FIRST_RETRY, failures, LONGEST_RETRY),
        };
        tokio::select! {
            () = sleep(jitter::around(pause)) => {}
            () = health.check_now.notified() => sleep(LEAST_INTERVAL).await,
        }
    }
}

/// Sends a health check, and records it. Returns whether the node may serve requests.
pub(super) async fn check(health: &Health, transport: Transport) -> bool {
    let began = Instant::now();
    let answer = transport.oneshot(request(TIMEOUT)).await;
    health.record_check(answer.and_then(|answer| read(&answer)), began.elapsed())
}

/// A request for `sys/health`. It has no namespace, because Vault rejects health checks with one.
pub(crate) fn request(patience: Duration) -> Call {
    Call::new(Verb::Health, "/v1/sys/health", Deadline::after(patience))
}

/// Reads the role of the node from an answer.
///
/// If the body does not have Vault's form, a proxy may have answered. A server error then means
/// that the proxy cannot reach Vault. With any other status, the proxy probably blocks only
/// `sys/health`, so the role is unknown.
pub(crate) fn read(answer: &Answer) -> Result<Checked, Fault> {
    let (status, body) = (answer.status.as_u16(), &answer.body);
    let is = |name: &str| body[name] == true;
    let is_vaults = body["sealed"].is_boolean();
    if let Some(fault) = answer.fault.clone().filter(|_| status >= 500) {
        return Err(fault);
    }
    let role = match status {
        472 => Role::DrSecondary,
        530 => Role::Removed,
        _ if !is_vaults => Role::Unknown,
        _ if !is("initialized") => Role::Uninitialised,
        _ if is("sealed") => Role::Sealed,
        _ if is("removed_from_cluster") => Role::Removed,
        _ if body["replication_dr_mode"] == "secondary" => Role::DrSecondary,
        473 => Role::PerformanceStandby,
        _ if is("performance_standby") => Role::PerformanceStandby,
        _ if is("standby") => Role::Standby,
        _ => Role::Active,
    };
    // Clusters of Vault Enterprise can have performance standbys, which do not forward every request.
    // Before 1.16, only the version shows the edition, such as `1.15.0+ent`. The standbys of OpenBao 2.5
    // do not forward either, but its answer looks like that of Vault Community.
    let version = body["version"].as_str().unwrap_or_default();
    let is_other = version.contains('+') || version.starts_with("2.5.");
    let is_enterprise = body["enterprise"].as_bool().unwrap_or(is_other);
    let standbys_forward = body["performance_standby"] == false && !is_enterprise;
    let cluster_id = body["cluster_id"].as_str().filter(|id| !id.is_empty()).map(str::to_owned);
    // Every release of HashiCorp Vault reports `performance_standby`. Recent releases of OpenBao do not.
    let is_openbao = body["performance_standby"].is_null();
    let forwards_on_request = is_openbao && major_minor(version) >= Some(forwarding::FIRST_RELEASE);
    Ok(Checked {
        role,
        cluster_id,
        standbys_forward,
        forwards_on_request,
        is_bad_request: status == 400,
    })
}

/// The major and minor number of a version such as `2.7.2`.
fn major_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::testing::answer;

    impl From<Role> for Checked {
        fn from(role: Role) -> Self {
            Self { role, ..Self::default() }
        }
    }

    fn role(status: u16, more: &str) -> Result<Role, Fault> {
        let body = format!(r#"{{"initialized":true,"sealed":false,"standby":false{more}}}"#);
        read(&answer(Verb::Health, status, &body)).map(|checked| checked.role)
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
            let checked = read(&answer(Verb::Health, 200, &body)).unwrap();
            assert_eq!(checked.forwards_on_request, expected, "{fields}");
        }
    }

    #[test]
    fn each_health_answer_has_its_role() {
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
            (501, r#"{"initialized":false,"sealed":true,"standby":true}"#, Role::Uninitialised),
        ] {
            assert_eq!(read(&answer(Verb::Health, status, body)), Ok(role.into()), "{status}");
        }
    }

    #[test]
    fn only_the_standbys_of_vault_community_always_forward() {
        let forwards = |more: &str| {
            let body = format!(r#"{{"initialized":true,"sealed":false,"standby":true{more}}}"#);
            read(&answer(Verb::Health, 429, &body)).unwrap().standbys_forward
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
                read(&answer(Verb::Health, status, "<html>")),
                Ok(Role::Unknown.into()),
                "{status}"
            );
        }
        assert!(read(&answer(Verb::Health, 502, "<html>")).is_err());
    }
}
