//! Logins before the token ends: after a denial, and when a proxy hides why the token is rejected.

use secrecy::ExposeSecret as _;

use super::*;
use crate::vault::Cluster;
use crate::vault::testing::{Scripted, Seen};

const UNLIMITED: &str = r#"{"data":{"secret_id_num_uses":0}}"#;

/// Vault locks a role after this many failed logins. It resets the count after 15 minutes without one.
const LOCKOUT_THRESHOLD: usize = 5;

fn hidden_403() -> Reply {
    Reply::Http(403, "<html>Forbidden</html>".to_owned())
}

/// A cluster that has a token, and whose further requests are served by `script`.
async fn after_the_first_login(
    secret_id: Reply,
    script: impl Fn(&Seen) -> Reply + Send + Sync + 'static,
) -> (Arc<Cluster>, Arc<Scripted>) {
    let start = Instant::now();
    let (cluster, scripted) = testing::cluster(app_role(), move |seen| match seen.verb {
        _ if start.elapsed() > NEW => script(seen),
        Verb::Login => testing::login("first", 86_400, true),
        _ => secret_id.clone(),
    });
    pass(NEW.as_secs()).await;
    (cluster, scripted)
}

/// Sends a call every ten seconds. Each of them must fail.
async fn failing_calls(cluster: &Cluster, minutes: u64) {
    for _ in 0..minutes * 6 {
        let (result, ()) = tokio::join!(cluster.call(decrypt(soon())), pass(10));
        result.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_logins_stay_below_the_lockout_threshold() {
    for rejection in [hidden_403(), Reply::FromActive(400, testing::WRONG_SECRET.to_owned())] {
        let script = move |seen: &Seen| match seen.verb {
            Verb::Login => rejection.clone(),
            _ => hidden_403(),
        };
        let (cluster, scripted) = after_the_first_login(ok(UNLIMITED), script).await;
        failing_calls(&cluster, 19).await;
        let failed = scripted.count(Verb::Login) - 1;
        assert!((1..LOCKOUT_THRESHOLD).contains(&failed), "{failed}");
        failing_calls(&cluster, 40).await;
        assert_eq!(scripted.count(Verb::Login) - 1, failed + 2, "one in 20 minutes");
        assert_eq!(cluster.token_state().token().unwrap().value.expose_secret(), "first");
    }
}

#[tokio::test(start_paused = true)]
async fn a_forbidden_token_is_worth_one_use_of_the_secret_id() {
    let script = |seen: &Seen| match seen.verb {
        Verb::Login => testing::login("no better", 86_400, true),
        _ => hidden_403(),
    };
    let (cluster, scripted) = after_the_first_login(hidden_403(), script).await;
    failing_calls(&cluster, 60).await;
    assert_eq!(scripted.count(Verb::Login), 2);
    assert_eq!(cluster.token_state().token().unwrap().value.expose_secret(), "first");
}

#[tokio::test(start_paused = true)]
async fn a_denial_causes_logins_only_if_the_secret_id_has_unlimited_uses() {
    let denied = || Reply::Http(403, POLICY_403.to_owned());
    let limited = ok(r#"{"data":{"secret_id_num_uses":2}}"#);
    for (secret_id, logs_in) in [(ok(UNLIMITED), true), (limited, false), (denied(), false)] {
        let script = move |seen: &Seen| match seen.verb {
            Verb::Login => testing::login("no better", 86_400, true),
            _ => denied(),
        };
        let (cluster, scripted) = after_the_first_login(secret_id, script).await;
        failing_calls(&cluster, 10).await;
        // By now the policy also denies the lookup of the secret ID, which does not change what is known of it.
        let logins = scripted.count(Verb::Login);
        failing_calls(&cluster, 10).await;
        assert_eq!(scripted.count(Verb::Login) > logins, logs_in);
        assert_eq!(logins > 1, logs_in);
        assert_eq!(cluster.token_state().restart_finding("cluster bao").is_none(), logs_in);
    }
}

/// Vault rejects each new token, so the daemon delays the next login. Calls that wait for it must say why.
#[tokio::test(start_paused = true)]
async fn a_call_that_waits_for_a_login_reports_the_rejected_token() {
    let (cluster, _) = testing::cluster(app_role(), |seen| match seen.verb {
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

/// The secret ID cannot be looked up, and a standby needs two seconds to learn of the new token.
#[tokio::test(start_paused = true)]
async fn a_lagging_standby_does_not_cost_the_new_token() {
    let issued = std::sync::OnceLock::new();
    let script = move |seen: &Seen| {
        if seen.verb == Verb::Login {
            issued.get_or_init(Instant::now);
            return testing::login("second", 86_400, true);
        }
        let is_known = issued.get().is_some_and(|at| at.elapsed() > Duration::from_secs(2));
        match seen.token.as_deref() {
            Some("second") if is_known => testing::lookup(86_400, true),
            _ => hidden_403(),
        }
    };
    let (cluster, scripted) = after_the_first_login(hidden_403(), script).await;
    cluster.call(decrypt(soon())).await.unwrap_err();
    pass(30).await;
    cluster.call(decrypt(soon())).await.unwrap();
    assert_eq!(scripted.count(Verb::Login), 2);
}

#[tokio::test(start_paused = true)]
async fn a_useless_login_does_not_prevent_one_in_the_next_incident() {
    let is_blocked = Arc::new(AtomicBool::new(true));
    let switch = Arc::clone(&is_blocked);
    let script = move |seen: &Seen| match seen.verb {
        Verb::Login => testing::login("no better", 86_400, true),
        Verb::Decrypt if !switch.load(Ordering::Relaxed) => ok(r#"{"data":{}}"#),
        _ => hidden_403(),
    };
    let (cluster, scripted) = after_the_first_login(hidden_403(), script).await;
    failing_calls(&cluster, 2).await;
    is_blocked.store(false, Ordering::Relaxed);
    cluster.call(decrypt(soon())).await.unwrap();
    pass(3_600).await;
    is_blocked.store(true, Ordering::Relaxed);
    failing_calls(&cluster, 2).await;
    assert_eq!(scripted.count(Verb::Login), 3);
}
