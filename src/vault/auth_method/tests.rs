//! Tests login requests, credential files, and the advice in login errors.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{AuthError, read_secret};
use crate::clock::Deadline;
use crate::config::settings::{AuthSettings, ClusterName, SecretSource};
use crate::vault::testing::{
    self, BARE_403, FakeVault, ROLE_ID, Reply, SECRET_ID, WRONG_SECRET, app_role,
    cluster_with_app_role, decrypt, default_deadline, ok, wait_seconds,
};
use crate::vault::{CallError, CallErrorKind, EndpointName, VaultRefusal, Verb};

#[tokio::test(start_paused = true)]
async fn an_approle_login_sends_only_the_role_id_and_secret_id() {
    let (cluster, scripted, _) = cluster_with_app_role(3_600, true);
    cluster.ready(default_deadline()).await.unwrap();
    let request = scripted.requests();
    assert_eq!(scripted.count(Verb::Login), 1, "{request:?}");
    assert_eq!((request[0].verb, request[0].method.as_str()), (Verb::Login, "POST"));
    assert_eq!(request[0].path, "/v1/auth/approle/login");
    assert_eq!(request[0].namespace.as_deref(), Some("ops"));
    assert_eq!(request[0].token, None);
    assert_eq!(request[0].body, format!(r#"{{"role_id":"{ROLE_ID}","secret_id":"{SECRET_ID}"}}"#));
    let state = cluster.token_state();
    assert!(state.has_token() && state.lease().unwrap().renewable);
    assert!(
        state.lease().unwrap().remaining().is_some_and(|left| left > Duration::from_secs(3_590))
    );
}

#[tokio::test(start_paused = true)]
async fn a_login_omits_the_secret_id_if_none_is_configured() {
    // The quotation mark tests JSON escaping, and the space in the mount tests URL encoding.
    let role_id = SecretSource::Inline("quoted\"role".into());
    let settings = testing::login_with("appRole", "team a/approle", [("role_id", role_id)]);
    let (cluster, scripted) = testing::cluster(settings, |_| testing::login("t1", 60, true));
    cluster.ready(default_deadline()).await.unwrap();
    assert_eq!(scripted.requests()[0].path, "/v1/auth/team%20a/approle/login");
    assert_eq!(scripted.requests()[0].body, r#"{"role_id":"quoted\"role"}"#);
}

/// Five rejected logins within 15 minutes lock the role for all control plane nodes that use it.
#[tokio::test(start_paused = true)]
async fn a_wrong_secret_id_is_tried_again_after_twenty_minutes() {
    for (reply, attempts) in [
        (Reply::FromActive(400, WRONG_SECRET.to_owned()), 1),
        // A new secret ID may not have replicated to a standby yet.
        (Reply::Http(400, WRONG_SECRET.to_owned()), 2),
    ] {
        let (cluster, scripted) = testing::cluster(app_role(), move |_| reply.clone());
        wait_seconds(1_100).await;
        assert_eq!(scripted.count(Verb::Login), attempts);
        wait_seconds(1_200).await;
        assert_eq!(scripted.count(Verb::Login), attempts + 1);
        let error = cluster.call(decrypt(default_deadline())).await.unwrap_err().to_string();
        assert!(error.contains("invalid role or secret ID"), "{error}");
    }
}

/// Vault rejects even valid credentials for a locked role. Logins during the lockout do not extend
/// the lockout, so it is safe to keep trying.
#[tokio::test(start_paused = true)]
async fn a_locked_role_is_tried_until_it_is_unlocked() {
    let is_locked = Arc::new(AtomicBool::new(true));
    let script_is_locked = Arc::clone(&is_locked);
    let (cluster, _) = testing::cluster(app_role(), move |_| {
        if script_is_locked.load(Ordering::Relaxed) {
            return Reply::FromActive(403, BARE_403.to_owned());
        }
        testing::login("t", 3_600, true)
    });
    wait_seconds(60).await;
    let problem = cluster.token_state().login_problem().unwrap().to_owned();
    let command = "`vault write -f sys/locked-users/$(vault read -field=accessor \
                   sys/auth/approle)/unlock/ROLE_ID` unlocks it";
    assert!(problem.contains(command), "{problem}");
    is_locked.store(false, Ordering::Relaxed);
    cluster.ready(Deadline::after(Duration::from_secs(6))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_403_without_details_suggests_checking_the_mount() {
    let (cluster, _) = testing::cluster(app_role(), |_| Reply::Http(403, BARE_403.to_owned()));
    let error = cluster.ready(default_deadline()).await.unwrap_err().to_string();
    assert!(error.contains("check that the auth method is mounted"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_missing_auth_mount_suggests_checking_the_mount_setting() {
    // Vault's response to a login at a path without an auth method.
    let body = r#"{"errors":["missing client token"]}"#;
    let (cluster, _) = testing::cluster(app_role(), |_| Reply::Http(400, body.to_owned()));
    let error = cluster.ready(default_deadline()).await.unwrap_err().to_string();
    let advice = "probably no auth method mounted at the configured path (auth.appRole.mount";
    assert!(error.contains(advice), "{error}");
}

#[tokio::test(start_paused = true)]
async fn login_errors_list_common_causes() {
    for (method, status, message, advice) in [
        (
            "cert",
            400,
            "client certificate must be supplied",
            "If a proxy in front of Vault terminates TLS",
        ),
        ("cert", 400, "tls connection required", "If a proxy in front of Vault terminates TLS"),
        ("kubernetes", 403, "namespace not authorized", "bound_service_account_namespaces"),
        ("kubernetes", 403, "permission denied", "check kubernetes_host, its CA"),
    ] {
        let body = testing::error(message);
        let auth = testing::login_with(method, method, []);
        let (cluster, _) = testing::cluster(auth, move |_| Reply::FromActive(status, body.clone()));
        let error = cluster.ready(default_deadline()).await.unwrap_err().to_string();
        assert!(error.contains(advice), "{error}");
    }
}

fn userpass_with(password: SecretSource) -> AuthSettings {
    let username = SecretSource::Inline("kms".into());
    testing::login_with("userpass", "userpass", [("username", username), ("password", password)])
}

#[tokio::test(start_paused = true)]
async fn a_wrong_password_suggests_checking_for_a_line_break() {
    let settings = userpass_with(SecretSource::Inline("p".into()));
    let body = r#"{"errors":["invalid username or password"]}"#;
    let (cluster, _) = testing::cluster(settings, |_| Reply::Http(400, body.to_owned()));
    let error = cluster.ready(default_deadline()).await.unwrap_err().to_string();
    assert!(error.contains("that file must not end with a line break"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_changed_token_file_is_used_only_if_the_token_is_valid() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("token");
    let vault = Arc::new(FakeVault::default());
    vault.valid_tokens.lock().unwrap().extend(["old".to_owned(), "new".to_owned()]);
    let server = Arc::clone(&vault);
    std::fs::write(&path, "\u{feff}old\r\n").unwrap(); // as an editor on Windows writes it
    let (cluster, scripted) =
        testing::cluster(AuthSettings::Token(SecretSource::File(path.clone())), move |request| {
            server.respond(request, 3_600, true)
        });
    let token_in_use = async || {
        cluster.call(decrypt(Deadline::after(Duration::from_secs(30)))).await.unwrap();
        scripted.requests().pop().unwrap().token.unwrap()
    };
    assert_eq!(token_in_use().await, "old");

    // Vault does not accept this token.
    std::fs::write(&path, "dead").unwrap();
    wait_seconds(12).await;
    assert_eq!(token_in_use().await, "old");

    std::fs::write(directory.path().join("next"), "new\n").unwrap();
    std::fs::rename(directory.path().join("next"), &path).unwrap();
    wait_seconds(12).await;
    assert_eq!(token_in_use().await, "new");
}

#[tokio::test(start_paused = true)]
async fn the_token_file_is_reread_as_soon_as_the_token_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("token");
    let vault = Arc::new(FakeVault::default());
    vault.valid_tokens.lock().unwrap().insert("old".to_owned());
    let server = Arc::clone(&vault);
    std::fs::write(&path, "old").unwrap();
    let (cluster, scripted) =
        testing::cluster(AuthSettings::Token(SecretSource::File(path.clone())), move |request| {
            server.respond(request, 3_600, true)
        });
    cluster.call(decrypt(default_deadline())).await.unwrap();
    wait_seconds(1).await;
    vault.revoke_all();
    vault.valid_tokens.lock().unwrap().insert("new".to_owned());
    std::fs::write(&path, "new").unwrap();
    cluster.call(decrypt(Deadline::after(Duration::from_secs(4)))).await.unwrap();
    assert_eq!(scripted.requests().pop().unwrap().token.as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn unusable_secret_files_are_reported_with_the_reason() {
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str, content: &[u8]| {
        let path = directory.path().join(name);
        std::fs::write(&path, content).unwrap();
        path
    };
    for (path, expected) in [
        (directory.path().join("missing"), "cannot read it: No such file"),
        (directory.path().to_owned(), "not a regular file"),
        (file("empty", b" \n"), "it is empty"),
        (file("binary", &[0xff, 0xfe, 0x00]), "it is neither UTF-8 nor UTF-16"),
        (file("huge", &vec![b'a'; 70_000]), "too long for a secret"),
    ] {
        let shown = path.display().to_string();
        let (cluster, scripted) =
            testing::cluster(AuthSettings::Token(SecretSource::File(path)), |_| {
                ok(r#"{"data":{}}"#)
            });
        let error = cluster.ready(Deadline::after(Duration::from_secs(20))).await.unwrap_err();
        let error = error.to_string();
        assert!(error.contains(expected), "{shown}: {error}");
        assert!(scripted.requests().is_empty(), "{shown}");
    }
}

#[tokio::test(start_paused = true)]
async fn changing_the_secret_id_file_ends_the_delay_after_a_rejected_login() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("secret-id");
    std::fs::write(&path, "expired").unwrap();
    let role_id = SecretSource::Inline(ROLE_ID.into());
    let fields = [("role_id", role_id), ("secret_id", SecretSource::File(path.clone()))];
    let settings = testing::login_with("appRole", "approle", fields);
    let (cluster, scripted) = testing::cluster(settings, |request| {
        if request.body.contains("expired") {
            Reply::FromActive(400, WRONG_SECRET.to_owned())
        } else {
            testing::login("t", 3_600, true)
        }
    });
    cluster.ready(Deadline::after(Duration::from_secs(20))).await.unwrap_err();
    std::fs::write(&path, SECRET_ID).unwrap();
    wait_seconds(6).await;
    cluster.ready(default_deadline()).await.unwrap();
    assert_eq!(scripted.count(Verb::Login), 2);
}

#[tokio::test(start_paused = true)]
async fn a_userpass_login_has_the_username_in_its_path() {
    let settings = userpass_with(SecretSource::Inline("p".into()));
    let (cluster, scripted) = testing::cluster(settings, |_| testing::login("t", 60, true));
    cluster.ready(default_deadline()).await.unwrap();
    assert_eq!(scripted.requests()[0].path, "/v1/auth/userpass/login/kms");
    assert_eq!(scripted.requests()[0].body, r#"{"password":"p"}"#);
}

#[tokio::test(start_paused = true)]
async fn a_secret_file_is_limited_to_64_kib() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (size, is_accepted) in [(65_536, true), (65_537, false)] {
        std::fs::write(&file, "a".repeat(size)).unwrap();
        assert_eq!(read_secret(file.path()).await.is_ok(), is_accepted, "{size}");
    }
}

#[test]
fn a_hidden_rejection_counts_as_a_wrong_secret_if_the_auth_method_has_a_lockout() {
    for (method, has_lockout) in [("appRole", true), ("userpass", true), ("cert", false)] {
        let kind = CallErrorKind::Refused {
            refusal: VaultRefusal::Unexplained,
            endpoint: EndpointName::from_url(&http::Uri::from_static("https://b0:8200")),
        };
        let cluster = ClusterName::try_new("bao").unwrap();
        let rejection = CallError { cluster, kind, attempts: Vec::new() };
        let auth = testing::login_with(method, method, []);
        let error = AuthError::from_login_error(&auth, b"{}", rejection);
        assert_eq!(matches!(error, AuthError::WrongSecret(_)), has_lockout, "{method}");
    }
}
