//! Logins before the token expires: after a policy denies a request, and when a proxy in front of
//! Vault hides why the token is rejected.

use secrecy::ExposeSecret as _;

use super::*;
use crate::vault::Cluster;
use crate::vault::testing::{ReceivedRequest, ScriptedVault};

/// The response to the lookup of a secret ID that has no use limit.
const UNLIMITED: &str = r#"{"data":{"secret_id_num_uses":0}}"#;

/// Vault locks a role after this many failed logins. It resets the count after 15 minutes without a
/// failed login.
const LOCKOUT_THRESHOLD: usize = 5;

/// A proxy's error page, which does not show whether the token is invalid.
fn ambiguous_403() -> Reply {
    Reply::Http(403, "<html>Forbidden</html>".to_owned())
}

/// Creates a Vault client that has logged in and received `secret_id_lookup` as the response to its
/// secret ID lookup. `script` serves all later requests.
async fn cluster_after_first_login(
    secret_id_lookup: Reply,
    script: impl Fn(&ReceivedRequest) -> Reply + Send + Sync + 'static,
) -> (Arc<Cluster>, Arc<ScriptedVault>) {
    let start = Instant::now();
    let (cluster, scripted) = testing::cluster(app_role(), move |request| match request.verb {
        _ if start.elapsed() > REPLICATION_LAG => script(request),
        Verb::Login => testing::login("first", 86_400, true),
        _ => secret_id_lookup.clone(),
    });
    wait_seconds(REPLICATION_LAG.as_secs()).await;
    (cluster, scripted)
}

/// Sends a call every ten seconds. Each of them must fail.
async fn failing_calls(cluster: &Cluster, minutes: u64) {
    for _ in 0..minutes * 6 {
        let (result, ()) =
            tokio::join!(cluster.call(decrypt(default_deadline())), wait_seconds(10));
        result.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_logins_stay_below_the_lockout_threshold() {
    for rejection in [ambiguous_403(), Reply::FromActive(400, testing::WRONG_SECRET.to_owned())] {
        let script = move |request: &ReceivedRequest| match request.verb {
            Verb::Login => rejection.clone(),
            _ => ambiguous_403(),
        };
        let (cluster, scripted) = cluster_after_first_login(ok(UNLIMITED), script).await;
        failing_calls(&cluster, 19).await;
        let failed = scripted.count(Verb::Login) - 1;
        assert!((1..LOCKOUT_THRESHOLD).contains(&failed), "{failed}");
        failing_calls(&cluster, 40).await;
        assert_eq!(scripted.count(Verb::Login) - 1, failed + 2, "one in 20 minutes");
        assert_eq!(cluster.token_state().token().unwrap().value.expose_secret(), "first");
    }
}

#[tokio::test(start_paused = true)]
async fn an_ambiguous_403_consumes_at_most_one_use_of_the_secret_id() {
    let script = |request: &ReceivedRequest| match request.verb {
        Verb::Login => testing::login("no better", 86_400, true),
        _ => ambiguous_403(),
    };
    let (cluster, scripted) = cluster_after_first_login(ambiguous_403(), script).await;
    failing_calls(&cluster, 60).await;
    assert_eq!(scripted.count(Verb::Login), 2);
    assert_eq!(cluster.token_state().token().unwrap().value.expose_secret(), "first");
}

#[tokio::test(start_paused = true)]
async fn a_denial_causes_logins_only_if_the_secret_id_has_unlimited_uses() {
    let denied = || Reply::Http(403, POLICY_403.to_owned());
    let limited = ok(r#"{"data":{"secret_id_num_uses":2}}"#);
    for (secret_id, logs_in) in [(ok(UNLIMITED), true), (limited, false), (denied(), false)] {
        let script = move |request: &ReceivedRequest| match request.verb {
            Verb::Login => testing::login("no better", 86_400, true),
            _ => denied(),
        };
        let (cluster, scripted) = cluster_after_first_login(secret_id, script).await;
        failing_calls(&cluster, 10).await;
        // By now the policy also denies the lookup of the secret ID, but the earlier result
        // still applies.
        let logins = scripted.count(Verb::Login);
        failing_calls(&cluster, 10).await;
        assert_eq!(scripted.count(Verb::Login) > logins, logs_in);
        assert_eq!(logins > 1, logs_in);
        assert_eq!(cluster.token_state().restart_finding("cluster bao").is_none(), logs_in);
    }
}

/// Vault rejects each new token, so the daemon delays the next login. If a call times out while it
/// waits for that login, its error must mention the rejection.
#[tokio::test(start_paused = true)]
async fn a_call_that_waits_for_a_login_reports_the_rejected_token() {
    let (cluster, _) = testing::cluster(app_role(), |request| match request.verb {
        Verb::Login => testing::login("t", 3_600, true),
        _ => Reply::Http(403, BARE_403.to_owned()),
    });
    for _ in 0..200 {
        let deadline = Deadline::after(Duration::from_millis(500));
        let (result, ()) =
            tokio::join!(cluster.call(decrypt(deadline)), tokio::time::sleep(deadline.remaining()));
        let error = result.unwrap_err().to_string();
        assert!(error.contains("reject"), "{error}");
    }
}

/// The secret ID cannot be looked up, and the new token takes two seconds to reach a standby.
#[tokio::test(start_paused = true)]
async fn a_new_token_survives_rejection_by_a_lagging_standby() {
    let issued = std::sync::OnceLock::new();
    let script = move |request: &ReceivedRequest| {
        if request.verb == Verb::Login {
            issued.get_or_init(Instant::now);
            return testing::login("second", 86_400, true);
        }
        let is_known = issued.get().is_some_and(|at| at.elapsed() > Duration::from_secs(2));
        match request.token.as_deref() {
            Some("second") if is_known => testing::lookup(86_400, true),
            _ => ambiguous_403(),
        }
    };
    let (cluster, scripted) = cluster_after_first_login(ambiguous_403(), script).await;
    cluster.call(decrypt(default_deadline())).await.unwrap_err();
    wait_seconds(30).await;
    cluster.call(decrypt(default_deadline())).await.unwrap();
    assert_eq!(scripted.count(Verb::Login), 2);
}

#[tokio::test(start_paused = true)]
async fn an_ineffective_early_login_is_tried_again_in_the_next_incident() {
    let is_blocked = Arc::new(AtomicBool::new(true));
    let switch = Arc::clone(&is_blocked);
    let script = move |request: &ReceivedRequest| match request.verb {
        Verb::Login => testing::login("no better", 86_400, true),
        Verb::Decrypt if !switch.load(Ordering::Relaxed) => ok(r#"{"data":{}}"#),
        _ => ambiguous_403(),
    };
    let (cluster, scripted) = cluster_after_first_login(ambiguous_403(), script).await;
    failing_calls(&cluster, 2).await;
    is_blocked.store(false, Ordering::Relaxed);
    cluster.call(decrypt(default_deadline())).await.unwrap();
    wait_seconds(3_600).await;
    is_blocked.store(true, Ordering::Relaxed);
    failing_calls(&cluster, 2).await;
    assert_eq!(scripted.count(Verb::Login), 3);
}
