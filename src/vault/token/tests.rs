//! Tests the token manager against a scripted Vault, in virtual time and without jitter.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

mod certificates;
mod clusters;
mod early_logins;
mod logins;
mod probes;
mod reloads;
mod renewal;
mod revalidation;
mod secret_id_lookup;
mod state;

use secrecy::ExposeSecret as _;
use serde_json::json;
use tempfile::NamedTempFile;

use super::*;
use crate::config::settings::{AuthSettings, SecretSource};
use crate::health::component::Component;
use crate::vault::testing::{
    self, BARE_403, FakeVault, POLICY_403, ReceivedRequest, Reply, ScriptedVault, app_role,
    cluster_with_app_role, decrypt, default_deadline, ok, static_token, wait_seconds,
};
use crate::vault::{CallErrorKind, Cluster, Verb};

/// The response to the lookup of a secret ID that has no limits.
const UNLIMITED: &str =
    r#"{"data":{"secret_id_num_uses":0,"expiration_time":"0001-01-01T00:00:00Z"}}"#;

/// The response to the lookup of a secret ID that has a use limit.
const LIMITED: &str =
    r#"{"data":{"secret_id_num_uses":2,"expiration_time":"0001-01-01T00:00:00Z"}}"#;

/// The response to the lookup of a secret ID that expires, but has no use limit.
const EXPIRING: &str = r#"{"data":{"secret_id_num_uses":0,
    "creation_time":"2000-01-01T00:00:00Z","expiration_time":"2999-01-01T00:00:00Z"}}"#;

/// The response to the lookup of a secret ID that has a use limit, and has expired.
const LIMITED_AND_EXPIRED: &str = r#"{"data":{"secret_id_num_uses":2,
    "creation_time":"2000-01-01T00:00:00Z","expiration_time":"2001-01-01T00:00:00Z"}}"#;

/// A proxy's error page, which does not show whether the token is invalid.
fn ambiguous_403() -> Reply {
    Reply::Http(403, "<html>Forbidden</html>".to_owned())
}

/// Vault's response to a request that the policy denies.
fn denied() -> Reply {
    Reply::Http(403, POLICY_403.to_owned())
}

/// Vault's response to an invalid token.
fn token_rejected() -> Reply {
    Reply::Http(403, BARE_403.to_owned())
}

fn served() -> Reply {
    ok(r#"{"data":{}}"#)
}

/// A token that a login has just returned, with a TTL of one hour.
fn new_token() -> Token {
    Token {
        value: Arc::new("t".into()),
        lease: Lease::parse(&json!({ "lease_duration": 3_600 })),
        issued_at: Some(Instant::now()),
        is_accepted: true,
    }
}

fn state_with(token: &Token) -> TokenState {
    TokenState { token: Some(token.clone()), ..TokenState::default() }
}

/// The state after a login whose token is valid for ten requests.
fn state_with_use_limit() -> TokenState {
    let lease = Lease::parse(&json!({ "lease_duration": 3_600, "num_uses": 10 }));
    let token = Token { lease, ..new_token() };
    let login = Login {
        token: token.clone(),
        started_at: Instant::now(),
        digest: None,
        certificate: None,
        role: None,
        cluster_id: None,
    };
    TokenState { login: Some(login), ..state_with(&token) }
}

fn finding(state: &TokenState) -> Finding {
    state.finding(Component::Vault("main".into()).into(), &app_role())
}

fn token_in_use(cluster: &Cluster) -> String {
    cluster.token_state().token().unwrap().value.expose_secret().to_owned()
}

/// Creates a token manager without background tasks. Vault responds to every request with `reply`.
fn idle_manager(reply: Reply) -> (TokenManager, Arc<ScriptedVault>) {
    let (cluster, scripted) = testing::cluster(app_role(), move |_| reply.clone());
    let Client { settings, failover, .. } = cluster.tokens.client.clone();
    (TokenManager::new(settings, failover, Arc::clone(&cluster.endpoints)), scripted)
}

/// Writes `secret` to a temporary file. Returns the file, and the setting that refers to it.
fn secret_file(secret: &str) -> (NamedTempFile, SecretSource) {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, secret).unwrap();
    let source = SecretSource::File(file.path().to_owned());
    (file, source)
}

#[tokio::test(start_paused = true)]
async fn a_renewable_token_is_renewed_at_two_thirds_of_its_ttl() {
    let (cluster, scripted, _) = cluster_with_app_role(90, true);
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(59).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 0);
    wait_seconds(1).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 1);
    assert_eq!(scripted.requests().pop().unwrap().body, r#"{"increment":90}"#);
    wait_seconds(600).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 11);
    assert_eq!(scripted.count(Verb::Login), 1);
}

#[tokio::test(start_paused = true)]
async fn a_non_renewable_token_is_replaced_at_two_thirds_of_its_ttl() {
    let (cluster, scripted, _) = cluster_with_app_role(90, false);
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(59).await;
    assert_eq!(scripted.count(Verb::Login), 1);
    wait_seconds(1).await;
    assert_eq!((scripted.count(Verb::Login), scripted.count(Verb::RenewSelf)), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn a_token_near_its_max_ttl_is_replaced() {
    let (cluster, scripted) = testing::cluster(app_role(), |request| match request.verb {
        Verb::Login => testing::login("t", 90, true),
        _ => testing::login("t", 30, true), // the max TTL shortens the renewal
    });
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(60).await;
    assert_eq!((scripted.count(Verb::RenewSelf), scripted.count(Verb::Login)), (1, 1));
    wait_seconds(20).await;
    assert_eq!((scripted.count(Verb::RenewSelf), scripted.count(Verb::Login)), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn a_rejected_renewal_triggers_a_login() {
    let (cluster, scripted) = testing::cluster(app_role(), |request| match request.verb {
        Verb::Login => testing::login("t", 90, true),
        _ => Reply::Http(400, r#"{"errors":["lease is not renewable"]}"#.to_owned()),
    });
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(61).await;
    assert_eq!((scripted.count(Verb::RenewSelf), scripted.count(Verb::Login)), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn logs_in_again_after_the_token_task_panics() {
    let (cluster, scripted) = testing::cluster(app_role(), |request| match request.verb {
        Verb::RenewSelf => panic!("a bug"),
        _ => testing::login("t", 90, true),
    });
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(62).await;
    assert_eq!((scripted.count(Verb::RenewSelf), scripted.count(Verb::Login)), (1, 2));
    assert!(cluster.token_state().has_token());
}

#[tokio::test(start_paused = true)]
async fn renewal_is_retried_during_an_outage() {
    let (cluster, scripted, vault) = cluster_with_app_role(90, true);
    cluster.ready(default_deadline()).await.unwrap();
    vault.is_down.store(true, Ordering::Relaxed);
    wait_seconds(65).await;
    let attempts = scripted.count(Verb::RenewSelf);
    assert!((2..=4).contains(&attempts), "{attempts}");
    let state = cluster.token_state();
    assert!(state.has_token());
    assert!(state.last_error().unwrap().starts_with("renewal failed"));
    vault.is_down.store(false, Ordering::Relaxed);
    wait_seconds(4).await;
    assert_eq!(cluster.token_state().last_error(), None);
    assert_eq!(scripted.count(Verb::Login), 1);
}

#[tokio::test(start_paused = true)]
async fn the_next_login_is_tested_by_looking_up_the_secret_id() {
    // Selects the response to the secret ID lookup. 201 stands for a 200 response that describes a
    // secret ID with limits.
    let lookup_status = Arc::new(AtomicI64::new(200));
    let status = Arc::clone(&lookup_status);
    let (cluster, scripted) = testing::cluster(app_role(), move |request| match request.verb {
        Verb::LookupSecretId => match status.load(Ordering::Relaxed) {
            200 => ok(UNLIMITED),
            201 => ok(LIMITED_AND_EXPIRED),
            403 => Reply::Http(403, POLICY_403.to_owned()),
            500 => Reply::Http(500, r#"{"errors":["role \"kms\" does not exist"]}"#.to_owned()),
            _ => Reply::Http(204, String::new()),
        },
        _ => testing::login("t", 3_600, true),
    });
    cluster.ready(default_deadline()).await.unwrap();
    for (status, error, next_login) in [
        (200, None, None),
        (204, Some("the secret ID has expired, was destroyed or is used up"), None),
        (500, Some("role \"kms\" does not exist"), None),
        (201, None, Some("the secret ID works for 2 more logins and has expired")),
        (403, None, Some("next login not tested (secret ID lookup denied by policy)")),
        (200, None, None),
    ] {
        lookup_status.store(status, Ordering::Relaxed);
        wait_seconds(300).await;
        let state = cluster.token_state();
        assert!(state.has_token() && state.last_error().is_none(), "{status}: {state:?}");
        match (state.login_problem(), error) {
            (Some(found), Some(expected)) => assert!(found.contains(expected), "{found}"),
            (found, expected) => assert_eq!(found, expected, "{status}"),
        }
        assert_eq!(state.next_login.caveat().as_deref(), next_login, "{status}");
    }
    assert_eq!(scripted.count(Verb::Login), 1);
    let lookup = scripted
        .requests()
        .into_iter()
        .find(|request| request.verb == Verb::LookupSecretId)
        .unwrap();
    assert_eq!(lookup.path, "/v1/auth/approle/role/kms/secret-id/lookup");
    assert!(lookup.body.contains(testing::SECRET_ID) && lookup.token.as_deref() == Some("t"));
}

#[tokio::test(start_paused = true)]
async fn a_used_up_secret_id_is_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("secret-id");
    std::fs::write(&file, testing::SECRET_ID).unwrap();
    let role_id = SecretSource::Inline(testing::ROLE_ID.into());
    let fields = [("role_id", role_id), ("secret_id", SecretSource::File(file.clone()))];
    let auth = testing::login_with("appRole", "approle", fields);
    let (cluster, _) = testing::cluster(auth, |request| match request.verb {
        // The secret ID lookup finds nothing.
        Verb::LookupSecretId => Reply::Http(204, String::new()),
        _ => testing::login("t", 3_600, true),
    });
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(900).await;
    let state = cluster.token_state();
    assert_eq!(state.login_problem(), None);
    assert_eq!(state.next_login, NextLogin::UsedUp);
    assert_eq!(finding(&state).level, Level::Warning);

    // Vault does not recognize the new secret ID.
    std::fs::write(&file, "0d1f2e3a-aaaa-bbbb-cccc-000000000000").unwrap();
    wait_seconds(6).await;
    assert!(cluster.token_state().login_problem().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_root_token_is_never_renewed() {
    let (cluster, scripted) = testing::cluster_with_root_token(|_| ok(r#"{"data":{}}"#));
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(40 * 86_400).await; // longer than the default max TTL of other tokens
    assert_eq!(scripted.requests().len(), 1);
    assert_eq!(cluster.token_state().lease().unwrap().ttl, None);
}

#[tokio::test(start_paused = true)]
async fn a_huge_ttl_does_not_overflow() {
    let (cluster, _) = testing::cluster(app_role(), |_| testing::login("t", u64::MAX, true));
    cluster.ready(default_deadline()).await.unwrap();
    assert!(cluster.token_state().lease().unwrap().remaining().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_static_token_is_renewed_and_its_revocation_is_explained() {
    let vault = Arc::new(FakeVault::default());
    vault.valid_tokens.lock().unwrap().insert("static".to_owned());
    let server = Arc::clone(&vault);
    let (cluster, scripted) =
        testing::cluster(static_token("static"), move |request| server.respond(request, 90, true));
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(121).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 2);

    vault.revoke_all();
    let error = cluster.call(decrypt(default_deadline())).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "Vault bao cannot be used, because there is no token. Vault does not accept the token: \
         check whether it is wrong, \
         expired, revoked or used up, its entity is disabled, or it is not allowed from this \
         machine (token_bound_cidrs); set a new token in the configuration and reload"
    );
    assert_eq!(scripted.count(Verb::Login), 0);
}

/// A login response with a token that is valid for ten requests.
fn limited_login() -> Reply {
    let auth = r#"{"client_token":"t","lease_duration":3600,"renewable":true,"num_uses":10,
        "metadata":{"role_name":"kms"}}"#;
    ok(format!(r#"{{"auth":{auth}}}"#))
}

#[tokio::test(start_paused = true)]
async fn a_used_up_token_is_replaced_without_a_failed_call() {
    let uses_left = AtomicI64::new(0);
    let (cluster, scripted) = testing::cluster(app_role(), move |request| match request.verb {
        Verb::Login => {
            uses_left.store(10, Ordering::Relaxed);
            limited_login()
        }
        _ if uses_left.fetch_sub(1, Ordering::Relaxed) < 1 => Reply::Http(403, BARE_403.to_owned()),
        _ => ok(r#"{"data":{}}"#),
    });
    for _ in 0..100 {
        cluster.call(decrypt(default_deadline())).await.unwrap();
    }
    assert_eq!(scripted.count(Verb::Login), 10);
}

#[tokio::test(start_paused = true)]
async fn the_error_for_a_used_up_token_includes_the_fix() {
    let (cluster, _) = testing::cluster(app_role(), |request| match request.verb {
        Verb::Login => limited_login(),
        _ => Reply::Http(403, BARE_403.to_owned()),
    });
    let error = cluster.call(decrypt(default_deadline())).await.unwrap_err().to_string();
    let expected = "no token. The token is valid for only 10 requests; run `vault write \
                    auth/approle/role/ROLE token_num_uses=0`";
    assert!(error.contains(expected), "{error}");
}

/// Vault can reject every new token, for example because of `token_bound_cidrs`.
#[tokio::test(start_paused = true)]
async fn the_error_persists_while_every_new_token_is_rejected() {
    let is_accepted = Arc::new(AtomicBool::new(false));
    let script_accepts = Arc::clone(&is_accepted);
    let (cluster, _) = testing::cluster(app_role(), move |request| match request.verb {
        Verb::Login => testing::login("t", 3_600, true),
        _ if script_accepts.load(Ordering::Relaxed) => ok(r#"{"data":{}}"#),
        _ => Reply::Http(403, BARE_403.to_owned()),
    });
    for _ in 0..20 {
        let _ = cluster.call(decrypt(default_deadline())).await;
    }
    for _ in 0..60 {
        let error = cluster.call(decrypt(default_deadline())).await.unwrap_err().to_string();
        assert!(error.contains("token_bound_cidrs"), "{error}");
        let finding = finding(&cluster.token_state());
        assert!(finding.text.contains("token_bound_cidrs"), "{finding}");
    }
    is_accepted.store(true, Ordering::Relaxed);
    wait_seconds(70).await;
    cluster.call(decrypt(default_deadline())).await.unwrap();
    assert_eq!(cluster.token_state().last_error(), None);
}

#[tokio::test(start_paused = true)]
async fn a_token_that_cannot_look_itself_up_is_still_used() {
    let (cluster, scripted) =
        testing::cluster(static_token("static"), |request| match request.verb {
            Verb::LookupSelf => Reply::Http(403, POLICY_403.to_owned()),
            _ => ok(r#"{"data":{}}"#),
        });
    cluster.call(decrypt(default_deadline())).await.unwrap();
    assert_eq!(cluster.token_state().lease(), None);
    wait_seconds(86_400).await;
    assert_eq!(scripted.requests().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn an_unverified_static_token_is_used_but_not_ready() {
    let vault = Arc::new(FakeVault::default());
    vault.valid_tokens.lock().unwrap().insert("static".to_owned());
    vault.is_down.store(true, Ordering::Relaxed);
    let server = Arc::clone(&vault);
    let (cluster, _) =
        testing::cluster(static_token("static"), move |request| server.respond(request, 90, true));
    let error = cluster.call(decrypt(default_deadline())).await.unwrap_err();
    assert!(matches!(error.kind, CallErrorKind::Unavailable), "{error}");
    let error = cluster.ready(default_deadline()).await.unwrap_err().to_string();
    assert!(error.contains("https://b0:8200: connection refused"), "{error}");
    vault.is_down.store(false, Ordering::Relaxed);
    cluster.call(decrypt(default_deadline())).await.unwrap();
    cluster.ready(Deadline::after(Duration::from_secs(6))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn login_backoff_is_capped_at_five_seconds() {
    let (_cluster, scripted, vault) = cluster_with_app_role(90, true);
    vault.is_down.store(true, Ordering::Relaxed);
    wait_seconds(60).await;
    let attempts = scripted.count(Verb::Login);
    assert!((12..=16).contains(&attempts), "{attempts}");
}

#[tokio::test(start_paused = true)]
async fn calls_wait_for_a_new_token_instead_of_using_an_expired_one() {
    // The token expires while there is no active node. During this time, the Vault nodes respond to
    // logins and renewals with 307.
    let vault = Arc::new(FakeVault::default());
    let server = Arc::clone(&vault);
    let (cluster, scripted) = testing::cluster(app_role(), move |request| {
        let is_write = matches!(request.verb, Verb::Login | Verb::RenewSelf);
        if server.is_down.load(Ordering::Relaxed) && is_write {
            return Reply::Http(307, String::new());
        }
        match request.verb {
            Verb::Decrypt => ok(r#"{"data":{}}"#),
            _ => testing::login("t", 90, true),
        }
    });
    cluster.ready(default_deadline()).await.unwrap();
    vault.is_down.store(true, Ordering::Relaxed);
    wait_seconds(85).await;
    cluster.call(decrypt(default_deadline())).await.unwrap();
    wait_seconds(6).await;
    let sent = scripted.count(Verb::Decrypt);
    let error = cluster.call(decrypt(default_deadline())).await.unwrap_err().to_string();
    assert!(error.contains("no token. The previous token has expired"), "{error}");
    assert!(!cluster.token_state().has_token());
    assert_eq!(scripted.count(Verb::Decrypt), sent);
    let waiting = tokio::spawn({
        let cluster = Arc::clone(&cluster);
        async move { cluster.call(decrypt(Deadline::after(Duration::from_secs(8)))).await }
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    vault.is_down.store(false, Ordering::Relaxed);
    waiting.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_token_from_a_file_is_used_past_its_known_expiry() {
    // The program that writes the file may have renewed the token.
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("token");
    std::fs::write(&path, "t1").unwrap();
    let (cluster, _) = testing::cluster(AuthSettings::Token(SecretSource::File(path)), |request| {
        match request.verb {
            Verb::LookupSelf => testing::lookup(90, false),
            _ => ok(r#"{"data":{}}"#),
        }
    });
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(100).await;
    cluster.call(decrypt(default_deadline())).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn renewals_stop_when_the_cluster_is_dropped() {
    let (cluster, scripted, _) = cluster_with_app_role(90, true);
    cluster.ready(default_deadline()).await.unwrap();
    let other = Arc::clone(&cluster);
    drop(cluster);
    wait_seconds(61).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 1);
    drop(other);
    wait_seconds(600).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 1);
}
