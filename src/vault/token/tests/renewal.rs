//! Renewals that fail or are shortened, and renewals when a login cannot replace the token.

use std::sync::atomic::AtomicBool;

use super::*;

/// Asserts that calls still use the token `t1` from the first login.
async fn assert_uses_first_token(
    cluster: &crate::vault::Cluster,
    scripted: &testing::ScriptedVault,
) {
    cluster.call(decrypt(default_deadline())).await.unwrap();
    let last = scripted.requests().pop().unwrap();
    assert_eq!(last.token.as_deref(), Some("t1"));
}

#[tokio::test(start_paused = true)]
async fn after_a_long_outage_a_token_is_renewed_when_the_secret_id_is_used_up() {
    let (cluster, scripted, vault) = cluster_with_app_role(90, true);
    cluster.ready(default_deadline()).await.unwrap();
    vault.rejects_logins.store(true, Ordering::Relaxed);
    vault.is_down.store(true, Ordering::Relaxed);
    wait_seconds(80).await;
    vault.is_down.store(false, Ordering::Relaxed);
    wait_seconds(8).await;
    assert_eq!(cluster.token_state().renewal_error, None);
    wait_seconds(600).await;
    assert_uses_first_token(&cluster, &scripted).await;
    let logins = scripted.count(Verb::Login);
    wait_seconds(600).await;
    assert_eq!(scripted.count(Verb::Login), logins, "renewals continue without a login");
}

#[tokio::test(start_paused = true)]
async fn renewals_continue_during_the_delay_after_a_rejected_login() {
    let vault = FakeVault::default();
    let renewals = Arc::new(std::sync::atomic::AtomicU64::new(0));
    let counter = Arc::clone(&renewals);
    let (cluster, scripted) = testing::cluster(app_role(), move |request| match request.verb {
        // The first four renewals are rejected, and so is every later login.
        Verb::RenewSelf if (1..=4).contains(&(counter.fetch_add(1, Ordering::Relaxed) + 1)) => {
            vault.rejects_logins.store(true, Ordering::Relaxed);
            Reply::Http(400, r#"{"errors":["not now"]}"#.to_owned())
        }
        _ => vault.respond(request, 90, true),
    });
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(600).await;
    assert_uses_first_token(&cluster, &scripted).await;
    assert!(renewals.load(Ordering::Relaxed) > 9);
    let error = cluster.token_state().login_problem().unwrap().to_owned();
    assert!(error.contains("invalid role or secret ID"), "{error}");
    assert_eq!(scripted.count(Verb::Login), 2, "no role is locked out");
}

#[tokio::test(start_paused = true)]
async fn a_token_at_its_max_ttl_is_not_renewed_in_place_of_a_login() {
    let vault = FakeVault::default();
    let (cluster, scripted) = testing::cluster(app_role(), move |request| match request.verb {
        Verb::RenewSelf => {
            vault.rejects_logins.store(true, Ordering::Relaxed);
            // The max TTL shortens the renewal from 90 to 30 seconds.
            testing::login("t1", 30, true)
        }
        _ => vault.respond(request, 90, true),
    });
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(95).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 1);
    assert!(!cluster.token_state().has_token());
}

#[tokio::test(start_paused = true)]
async fn a_renewable_token_survives_a_panic_of_the_token_task() {
    let vault = FakeVault::default();
    let has_panicked = AtomicBool::new(false);
    let (cluster, scripted) = testing::cluster(app_role(), move |request| match request.verb {
        Verb::RenewSelf if !has_panicked.swap(true, Ordering::Relaxed) => {
            vault.rejects_logins.store(true, Ordering::Relaxed);
            panic!("a bug")
        }
        _ => vault.respond(request, 90, true),
    });
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(600).await;
    assert_uses_first_token(&cluster, &scripted).await;
}

#[tokio::test(start_paused = true)]
async fn a_rejected_renewal_of_a_configured_token_is_retried() {
    let vault = FakeVault::default();
    let has_rejected = AtomicBool::new(false);
    vault.valid_tokens.lock().unwrap().insert("static".to_owned());
    let (cluster, scripted) =
        testing::cluster(static_token("static"), move |request| match request.verb {
            Verb::RenewSelf if !has_rejected.swap(true, Ordering::Relaxed) => {
                Reply::Http(400, r#"{"errors":["not now"]}"#.to_owned())
            }
            _ => vault.respond(request, 90, true),
        });
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(80).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 2);
    assert!(cluster.token_state().lease().unwrap().renewable);
}

#[tokio::test(start_paused = true)]
async fn a_renewal_detects_that_a_configured_token_was_revoked() {
    let vault = Arc::new(FakeVault::default());
    vault.valid_tokens.lock().unwrap().insert("static".to_owned());
    let server = Arc::clone(&vault);
    let (cluster, scripted) =
        testing::cluster(static_token("static"), move |request| server.respond(request, 90, true));
    cluster.ready(default_deadline()).await.unwrap();
    vault.revoke_all();
    wait_seconds(62).await;
    let state = cluster.token_state();
    assert!(!state.has_token());
    let error = state.last_error().unwrap();
    assert!(error.contains("set a new token in the configuration"), "{error}");
    assert_eq!(scripted.count(Verb::RenewSelf), 1);
}

#[tokio::test(start_paused = true)]
async fn failed_renewals_do_not_hide_why_the_login_is_rejected() {
    let vault = FakeVault::default();
    let (cluster, _) = testing::cluster(app_role(), move |request| match request.verb {
        Verb::RenewSelf => {
            vault.rejects_logins.store(true, Ordering::Relaxed);
            Reply::Http(400, r#"{"errors":["not now"]}"#.to_owned())
        }
        _ => vault.respond(request, 90, true),
    });
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(100).await;
    let error = cluster.call(decrypt(default_deadline())).await.unwrap_err().to_string();
    assert!(error.contains("invalid role or secret ID"), "{error}");
}

/// Sends about one call per second. Vault rejects each one, although the token is valid.
async fn rejected_calls(cluster: &crate::vault::Cluster, seconds: u64) {
    for _ in 0..seconds {
        tokio::time::sleep(Duration::from_millis(900)).await;
        cluster.call(decrypt(default_deadline())).await.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_calls_do_not_postpone_the_renewal() {
    let vault = FakeVault::default();
    let (cluster, scripted) = testing::cluster(app_role(), move |request| match request.verb {
        Verb::Decrypt => Reply::Http(403, BARE_403.to_owned()),
        _ => vault.respond(request, 90, true),
    });
    cluster.ready(default_deadline()).await.unwrap();
    rejected_calls(&cluster, 75).await;
    assert!(scripted.count(Verb::LookupSelf) > 10, "the token was looked up");
    assert_eq!((scripted.count(Verb::RenewSelf), scripted.count(Verb::Login)), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn rejected_calls_do_not_postpone_the_login_when_renewals_fail() {
    let vault = FakeVault::default();
    let (cluster, scripted) = testing::cluster(app_role(), move |request| match request.verb {
        Verb::Decrypt => Reply::Http(403, BARE_403.to_owned()),
        Verb::RenewSelf => Reply::Unreachable,
        _ => vault.respond(request, 90, true),
    });
    cluster.ready(default_deadline()).await.unwrap();
    rejected_calls(&cluster, 90).await;
    assert!(scripted.count(Verb::RenewSelf) > 1);
    assert_eq!(scripted.count(Verb::Login), 2);
}

#[tokio::test(start_paused = true)]
async fn the_next_login_is_still_tested_after_a_long_outage() {
    let (cluster, scripted, vault) = cluster_with_app_role(90, true);
    cluster.ready(default_deadline()).await.unwrap();
    vault.is_down.store(true, Ordering::Relaxed);
    wait_seconds(80).await;
    vault.is_down.store(false, Ordering::Relaxed);
    wait_seconds(30).await;
    // Each test of the next login is a secret ID lookup.
    let tests = scripted.count(Verb::LookupSecretId);
    wait_seconds(600).await;
    assert!(scripted.count(Verb::LookupSecretId) > tests);
}

/// Creates a client whose token has a TTL of 90 seconds, and waits for the first renewal. Vault
/// responds to every renewal with `reply`.
async fn cluster_after_renewal(
    auth: AuthSettings,
    reply: Reply,
) -> (Arc<Cluster>, Arc<ScriptedVault>) {
    let (cluster, scripted) = testing::cluster(auth, move |request| match request.verb {
        Verb::Login => testing::login("t", 90, true),
        Verb::RenewSelf => reply.clone(),
        _ => testing::lookup(90, true),
    });
    wait_seconds(60).await;
    (cluster, scripted)
}

#[tokio::test(start_paused = true)]
async fn a_token_stays_renewable_only_if_a_renewal_restores_nine_tenths_of_its_ttl() {
    for (reply, is_renewable) in [
        (testing::login("t", 81, true), true),
        (testing::login("t", 80, true), false),
        (testing::login("t", 90, false), false),
        (ok(r#"{"auth":{}}"#), false),
    ] {
        let (cluster, _) = cluster_after_renewal(app_role(), reply.clone()).await;
        assert_eq!(cluster.token_state().lease().unwrap().renewable, is_renewable, "{reply:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_cause_of_a_failed_renewal_decides_whether_a_lookup_and_a_login_follow() {
    for (reply, lookups, logins) in
        [(token_rejected(), 1, 2), (ambiguous_403(), 1, 1), (Reply::Unreachable, 0, 1)]
    {
        let (_cluster, scripted) = cluster_after_renewal(app_role(), reply.clone()).await;
        assert_eq!(scripted.count(Verb::LookupSelf), lookups, "{reply:?}");
        assert_eq!(scripted.count(Verb::Login), logins, "{reply:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn failing_renewals_trigger_a_login_after_five_sixths_of_the_ttl() {
    let (_cluster, scripted) = cluster_after_renewal(app_role(), Reply::Unreachable).await;
    wait_seconds(14).await;
    assert_eq!(scripted.count(Verb::Login), 1);
    wait_seconds(2).await;
    assert_eq!(scripted.count(Verb::Login), 2);
}

#[tokio::test(start_paused = true)]
async fn a_failed_renewal_is_repeated_within_thirty_seconds() {
    let (cluster, scripted, vault) = cluster_with_app_role(3_600, true);
    cluster.ready(default_deadline()).await.unwrap();
    vault.is_down.store(true, Ordering::Relaxed);
    wait_seconds(2_400 + 29).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 1);
    wait_seconds(1).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 2);
}

#[tokio::test(start_paused = true)]
async fn an_expired_token_is_not_renewed() {
    let (cluster, scripted, vault) = cluster_with_app_role(90, true);
    cluster.ready(default_deadline()).await.unwrap();
    vault.is_down.store(true, Ordering::Relaxed);
    wait_seconds(90).await;
    let renewals = scripted.count(Verb::RenewSelf);
    wait_seconds(60).await;
    assert_eq!(scripted.count(Verb::RenewSelf), renewals);
}

/// The expiry alert fires when a small fraction of the reported TTL remains.
#[tokio::test(start_paused = true)]
async fn a_token_at_its_max_ttl_is_reported_unless_a_login_will_replace_it() {
    let (_file, source) = secret_file("t");
    for (auth, renewed_ttl, reported_ttl, has_problem) in [
        (app_role(), 85, 90, false),
        (app_role(), 30, 30, false),
        (static_token("t"), 85, 90, false),
        (static_token("t"), 30, 90, true),
        (AuthSettings::Token(source), 30, 90, false),
    ] {
        let (cluster, _) =
            cluster_after_renewal(auth, testing::login("t", renewed_ttl, true)).await;
        let state = cluster.token_state();
        assert_eq!(state.reported_ttl, Some(Duration::from_secs(reported_ttl)), "{state:?}");
        assert_eq!(state.login_problem().is_some(), has_problem, "{state:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_configured_token_that_cannot_be_renewed_stays_reported() {
    let (cluster, _) = testing::cluster(static_token("t"), |_| testing::lookup(3_600, false));
    wait_seconds(600).await;
    assert!(cluster.token_state().login_problem().is_some());
}
