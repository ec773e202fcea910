//! Logins before the token expires: after a policy denies a request, and when a proxy in front of
//! Vault hides why the token is rejected.

use super::*;

/// Vault locks a role after this many failed logins. It resets the count after 15 minutes without a
/// failed login.
const LOCKOUT_THRESHOLD: usize = 5;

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
    let limited = ok(LIMITED);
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
        assert_eq!(cluster.token_state().restart_finding(cluster.name()).is_none(), logs_in);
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

/// A script for a Vault that accepts logins, and denies everything else.
fn deny_every_token(request: &ReceivedRequest) -> Reply {
    match request.verb {
        Verb::Login => testing::login("no better", 86_400, true),
        _ => denied(),
    }
}

/// Looks up the current token, as after a rejected renewal.
async fn revalidate(cluster: &Cluster) {
    cluster.tokens.revalidate(cluster.token_state().token().unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn a_token_from_a_corrected_role_takes_over() {
    let script = |request: &ReceivedRequest| match request.token.as_deref() {
        None => testing::login("second", 86_400, true),
        Some("first") => denied(),
        Some(_) => served(),
    };
    let (cluster, _) = cluster_after_first_login(ok(UNLIMITED), script).await;
    cluster.call(decrypt(default_deadline())).await.unwrap_err();
    wait_seconds(10).await;
    assert_eq!(token_in_use(&cluster), "second");
}

#[tokio::test(start_paused = true)]
async fn logins_after_a_denial_back_off_and_end_after_twenty_minutes() {
    let start = Instant::now();
    let (sender, login_times) = std::sync::mpsc::channel();
    let script = move |request: &ReceivedRequest| {
        if request.verb == Verb::Login {
            sender.send(start.elapsed().as_secs()).unwrap();
        }
        deny_every_token(request)
    };
    let (cluster, _) = cluster_after_first_login(ok(UNLIMITED), script).await;
    cluster.call(decrypt(default_deadline())).await.unwrap_err();
    wait_seconds(1_800).await;
    assert_eq!(login_times.try_iter().collect::<Vec<_>>(), [10, 30, 70, 150, 310, 610, 910]);
}

#[tokio::test(start_paused = true)]
async fn a_token_that_does_not_help_is_revoked() {
    let (cluster, scripted) = cluster_after_first_login(ok(UNLIMITED), deny_every_token).await;
    cluster.call(decrypt(default_deadline())).await.unwrap_err();
    wait_seconds(10).await;
    let last = scripted.requests().pop().unwrap();
    assert_eq!((last.verb, last.token.as_deref()), (Verb::RevokeSelf, Some("no better")));
}

#[tokio::test(start_paused = true)]
async fn a_denied_request_is_forgotten_once_it_is_allowed() {
    let start = Instant::now();
    let script =
        move |_: &ReceivedRequest| if start.elapsed().as_secs() < 5 { denied() } else { served() };
    let (cluster, scripted) = cluster_after_first_login(ok(UNLIMITED), script).await;
    cluster.call(decrypt(default_deadline())).await.unwrap_err();
    wait_seconds(60).await;
    assert_eq!(scripted.count(Verb::Decrypt), 2, "the call, and one replay");
    assert_eq!(scripted.count(Verb::Login), 1);
}

#[tokio::test(start_paused = true)]
async fn a_denial_causes_no_login_after_the_secret_id_was_destroyed() {
    let script = |request: &ReceivedRequest| match request.verb {
        Verb::LookupSecretId => Reply::Http(204, String::new()),
        _ => deny_every_token(request),
    };
    let (cluster, scripted) = cluster_after_first_login(ok(UNLIMITED), script).await;
    wait_seconds(300).await;
    failing_calls(&cluster, 1).await;
    assert_eq!(scripted.count(Verb::Login), 1);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_password_stops_the_logins_after_a_denial_until_a_reload() {
    let start = Instant::now();
    let password = SecretSource::Inline("p".into());
    let auth = testing::login_with("userpass", "userpass", [("password", password)]);
    let (cluster, scripted) = testing::cluster(auth, move |request| match request.verb {
        Verb::Login if start.elapsed() > REPLICATION_LAG => {
            Reply::FromActive(400, testing::error("invalid username or password"))
        }
        _ => deny_every_token(request),
    });
    failing_calls(&cluster, 25).await;
    assert_eq!(scripted.count(Verb::Login), 2);
    assert!(!cluster.token_state().needs_restart);

    cluster.reload_credentials(&[], default_deadline()).await;
    wait_seconds(10).await;
    assert_eq!(scripted.count(Verb::Login), 3);
}

#[tokio::test(start_paused = true)]
async fn a_restart_is_advised_only_while_a_denial_cannot_cause_a_login() {
    let script = |request: &ReceivedRequest| match request.verb {
        Verb::LookupSecretId => ok(UNLIMITED),
        _ => deny_every_token(request),
    };
    let (cluster, _) = cluster_after_first_login(denied(), script).await;
    wait_seconds(10).await;
    assert!(!cluster.token_state().needs_restart);
    failing_calls(&cluster, 1).await;
    assert!(cluster.token_state().needs_restart);
    // The second lookup shows that the secret ID has unlimited uses.
    failing_calls(&cluster, 5).await;
    assert!(!cluster.token_state().needs_restart);
}

#[tokio::test(start_paused = true)]
async fn a_forbidden_lookup_causes_a_login_immediately_even_if_the_secret_id_is_untested() {
    let script = |request: &ReceivedRequest| match (request.verb, request.token.as_deref()) {
        (Verb::Login, _) => testing::login("second", 86_400, true),
        (Verb::LookupSecretId, _) => Reply::Unreachable,
        (_, Some("first")) => ambiguous_403(),
        _ => served(),
    };
    let (cluster, _) = cluster_after_first_login(Reply::Unreachable, script).await;
    wait_seconds(8).await; // until the initial backoff has passed
    let _ = cluster.call(decrypt(default_deadline())).await;
    wait_seconds(1).await;
    assert_eq!(token_in_use(&cluster), "second");
}

#[tokio::test(start_paused = true)]
async fn a_new_token_is_discarded_after_a_rejection_but_not_during_an_outage() {
    for (reply, expected) in
        [(Reply::Unreachable, "second"), (ambiguous_403(), "first"), (token_rejected(), "first")]
    {
        let start = Instant::now();
        let script = move |request: &ReceivedRequest| match request.token.as_deref() {
            None => testing::login("second", 86_400, true),
            Some("first") => ambiguous_403(),
            Some(_) if start.elapsed().as_secs() < 30 => reply.clone(),
            Some(_) => served(),
        };
        let (cluster, _) = cluster_after_first_login(ok(LIMITED), script).await;
        revalidate(&cluster).await;
        wait_seconds(60).await;
        assert_eq!(token_in_use(&cluster), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn logins_with_an_unlimited_secret_id_continue_unless_they_are_rejected() {
    for (reply, early_logins) in [
        (testing::login("no better", 86_400, true), 5),
        (Reply::Unreachable, 5),
        (ambiguous_403(), 3),
    ] {
        let script = move |request: &ReceivedRequest| match request.verb {
            Verb::Login => reply.clone(),
            _ => ambiguous_403(),
        };
        let (cluster, scripted) = cluster_after_first_login(ok(UNLIMITED), script).await;
        revalidate(&cluster).await;
        wait_seconds(500).await;
        assert_eq!(scripted.count(Verb::Login) - 1, early_logins);
    }
}

#[tokio::test(start_paused = true)]
async fn recently_rejected_logins_still_count_when_the_lookup_becomes_forbidden() {
    let script = |request: &ReceivedRequest| match request.verb {
        Verb::Decrypt => denied(),
        _ => ambiguous_403(),
    };
    let (cluster, scripted) = cluster_after_first_login(ok(UNLIMITED), script).await;
    failing_calls(&cluster, 2).await;
    revalidate(&cluster).await;
    wait_seconds(600).await;
    assert_eq!(scripted.count(Verb::Login) - 1, 3);
}
