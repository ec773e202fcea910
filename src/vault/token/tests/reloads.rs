//! Changes to the credential files, and the login during a reload.

use std::fs;

use super::*;

/// A client that has logged in with the credentials in two files, and holds the token `t1`.
struct Harness {
    cluster: Arc<Cluster>,
    scripted: Arc<ScriptedVault>,
    vault: Arc<FakeVault>,
    role_id: NamedTempFile,
    secret_id: NamedTempFile,
}

impl Harness {
    /// `script` receives the verb and the token of each request. If it returns `None`, a
    /// [`FakeVault`] responds.
    async fn start(script: impl Fn(Verb, &str) -> Option<Reply> + Send + Sync + 'static) -> Self {
        let (role_id, role_source) = secret_file("old");
        let (secret_id, secret_source) = secret_file("old");
        let fields = [("role_id", role_source), ("secret_id", secret_source)];
        let auth = testing::login_with("appRole", "approle", fields);
        let vault = Arc::new(FakeVault::default());
        let server = Arc::clone(&vault);
        let (cluster, scripted) = testing::cluster(auth, move |request| {
            let token = request.token.as_deref().unwrap_or_default();
            script(request.verb, token).unwrap_or_else(|| server.respond(request, 3_600, true))
        });
        wait_seconds(10).await;
        Self { cluster, scripted, vault, role_id, secret_id }
    }

    /// Reloads with a timeout of ten seconds, and with a Decrypt as the access test.
    async fn reload(&self) {
        let deadline = Deadline::after(Duration::from_secs(10));
        self.cluster.reload_credentials(&[decrypt(deadline)], deadline).await;
    }

    async fn reload_with_new_role(&self) {
        fs::write(&self.role_id, "new").unwrap();
        self.reload().await;
    }

    fn reports_failure(&self) -> bool {
        self.cluster.token_state().reload_failure.is_some()
    }
}

#[tokio::test(start_paused = true)]
async fn unchanged_credentials_cause_no_login() {
    let harness = Harness::start(|_, _| None).await;
    harness.reload().await;
    assert_eq!(harness.scripted.count(Verb::Login), 1);
}

#[tokio::test(start_paused = true)]
async fn a_new_token_takes_over_only_if_it_loses_no_access() {
    let invalid_request = Reply::Http(400, testing::error("missing ciphertext to decrypt"));
    for (old, new, expected) in [
        (served(), served(), "t2"),
        (served(), invalid_request, "t2"),
        (denied(), denied(), "t2"),
        (served(), denied(), "t1"),
        (served(), Reply::Unreachable, "t1"),
        (Reply::Unreachable, denied(), "t1"),
    ] {
        let what = format!("{old:?}, then {new:?}");
        let script = move |verb, token: &str| match (verb, token) {
            (Verb::Decrypt, "t1") => Some(old.clone()),
            (Verb::Decrypt, _) => Some(new.clone()),
            _ => None,
        };
        let harness = Harness::start(script).await;
        harness.reload_with_new_role().await;
        assert_eq!(token_in_use(&harness.cluster), expected, "{what}");
        let is_discarded = expected == "t1";
        assert_eq!(harness.reports_failure(), is_discarded, "{what}");
        assert_eq!(harness.scripted.count(Verb::RevokeSelf), usize::from(is_discarded), "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_access_test_is_repeated_until_the_new_token_has_replicated() {
    let requests = AtomicI64::new(0);
    let script = move |verb, _: &str| {
        let is_lagging = verb == Verb::Decrypt && requests.fetch_add(1, Ordering::Relaxed) < 2;
        is_lagging.then(token_rejected)
    };
    let harness = Harness::start(script).await;
    harness.reload_with_new_role().await;
    assert_eq!(token_in_use(&harness.cluster), "t2");
    assert_eq!(harness.scripted.count(Verb::Decrypt), 3);
}

#[tokio::test(start_paused = true)]
async fn a_new_secret_id_is_used_only_if_it_has_unlimited_uses() {
    for (lookup, expected) in [
        (ok(UNLIMITED), "t2"),
        (ok(EXPIRING), "t2"),
        (ok(LIMITED), "t1"),
        (denied(), "t1"),
        (Reply::Unreachable, "t1"),
    ] {
        let what = format!("{lookup:?}");
        let script = move |verb, _: &str| (verb == Verb::LookupSecretId).then(|| lookup.clone());
        let harness = Harness::start(script).await;
        fs::write(&harness.secret_id, "new").unwrap();
        harness.reload().await;
        assert_eq!(token_in_use(&harness.cluster), expected, "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_role_is_used_even_if_the_secret_id_has_a_use_limit() {
    let harness =
        Harness::start(|verb, _| (verb == Verb::LookupSecretId).then(|| ok(LIMITED))).await;
    harness.reload_with_new_role().await;
    assert_eq!(token_in_use(&harness.cluster), "t2");
}

#[tokio::test(start_paused = true)]
async fn a_new_password_is_used() {
    let (file, source) = secret_file("old");
    let auth = testing::login_with("userpass", "userpass", [("password", source)]);
    let vault = FakeVault::default();
    let (cluster, _) = testing::cluster(auth, move |request| vault.respond(request, 3_600, true));
    wait_seconds(1).await;
    fs::write(&file, "new").unwrap();
    cluster.reload_credentials(&[], default_deadline()).await;
    assert_eq!(token_in_use(&cluster), "t2");
}

#[tokio::test(start_paused = true)]
async fn a_revoked_token_is_replaced_with_one_login() {
    let harness = Harness::start(|_, _| None).await;
    harness.vault.revoke_all();
    harness.reload_with_new_role().await;
    wait_seconds(1).await;
    assert_eq!(harness.scripted.count(Verb::Login), 2);
}

#[tokio::test(start_paused = true)]
async fn a_reload_adds_only_one_login_while_the_token_is_being_replaced() {
    let harness = Harness::start(|_, _| None).await;
    harness.vault.rejects_logins.store(true, Ordering::Relaxed);
    harness.cluster.tokens.state.send_modify(|state| state.needs_replacement = true);
    wait_seconds(2).await;
    let logins = harness.scripted.count(Verb::Login);
    harness.reload_with_new_role().await;
    wait_seconds(2).await;
    assert_eq!(harness.scripted.count(Verb::Login), logins + 1);
}

#[tokio::test(start_paused = true)]
async fn a_changed_token_file_is_verified_with_one_lookup() {
    let (file, source) = secret_file("old");
    let (cluster, scripted) =
        testing::cluster(AuthSettings::Token(source), |_| testing::lookup(3_600, true));
    wait_seconds(1).await;
    fs::write(&file, "new").unwrap();
    cluster.reload_credentials(&[], default_deadline()).await;
    wait_seconds(1).await;
    assert_eq!(token_in_use(&cluster), "new");
    assert_eq!(scripted.count(Verb::LookupSelf), 2, "one for each token");
}

#[tokio::test(start_paused = true)]
async fn a_reload_shortens_the_delay_after_a_wrong_secret_id_to_one_second() {
    let start = Instant::now();
    let (cluster, _, vault) = cluster_with_app_role(3_600, true);
    vault.rejects_logins.store(true, Ordering::Relaxed);
    cluster.ready(default_deadline()).await.unwrap_err();
    vault.rejects_logins.store(false, Ordering::Relaxed);
    cluster.reload_credentials(&[], default_deadline()).await;
    cluster.ready(default_deadline()).await.unwrap();
    assert_eq!(start.elapsed().as_secs(), 1);
}

/// A script for a Vault that never responds to the access test.
fn stall_access_test(verb: Verb, _token: &str) -> Option<Reply> {
    (verb == Verb::Decrypt).then_some(Reply::Never)
}

#[tokio::test(start_paused = true)]
async fn a_reload_ends_at_its_deadline() {
    let harness = Harness::start(stall_access_test).await;
    let start = Instant::now();
    harness.reload_with_new_role().await;
    assert_eq!(start.elapsed().as_secs(), 10);
    assert_eq!(token_in_use(&harness.cluster), "t1");
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_reported_until_the_files_are_restored() {
    let harness = Harness::start(stall_access_test).await;
    harness.reload_with_new_role().await;
    wait_seconds(10).await;
    assert!(harness.reports_failure());
    fs::write(&harness.role_id, "old").unwrap();
    wait_seconds(5).await;
    assert!(!harness.reports_failure());
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_not_reported_if_the_token_was_replaced_in_the_meantime() {
    let harness = Harness::start(stall_access_test).await;
    let discard_token = async {
        wait_seconds(1).await;
        harness.cluster.tokens.discard(harness.cluster.token_state().token().unwrap());
    };
    tokio::join!(harness.reload_with_new_role(), discard_token);
    assert!(!harness.reports_failure());
}

#[tokio::test(start_paused = true)]
async fn credentials_that_a_reload_rejected_are_not_used_for_an_early_login() {
    // The old role may only decrypt, and the new role may only encrypt.
    let script = |verb, token: &str| match verb {
        Verb::Encrypt if token == "t1" => Some(denied()),
        Verb::Decrypt if token != "t1" => Some(denied()),
        _ => None,
    };
    let harness = Harness::start(script).await;
    harness.reload_with_new_role().await;
    let encrypt = Call::new(Verb::Encrypt, "/v1/transit/encrypt/kube", default_deadline());
    harness.cluster.call(encrypt).await.unwrap_err();
    wait_seconds(60).await;
    assert_eq!(token_in_use(&harness.cluster), "t1");
}

#[tokio::test(start_paused = true)]
async fn the_credential_loses_its_name_if_the_role_id_changes_or_is_unreadable() {
    for (role_id, expected) in [("old", Some("2027")), ("new", None), ("", None)] {
        let named = || ok(r#"{"data":{"metadata":{"name":"2027"}}}"#);
        let harness =
            Harness::start(move |verb, _| (verb == Verb::LookupSecretId).then(named)).await;
        fs::write(&harness.role_id, role_id).unwrap();
        wait_seconds(5).await;
        assert_eq!(harness.cluster.token_state().credential_name(), expected, "{role_id:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_missing_credential_file_is_reported_before_the_next_login() {
    let harness = Harness::start(|_, _| None).await;
    fs::remove_file(&harness.secret_id).unwrap();
    wait_seconds(5).await;
    assert!(harness.cluster.token_state().login_problem().is_some());
}
