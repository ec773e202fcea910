use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::clock::Deadline;
use crate::config::settings::{AuthSettings, SecretSource};
use crate::vault::Verb;
use crate::vault::testing::{
    self, BARE_403, ROLE_ID, Reply, SECRET_ID, Vault, WRONG_SECRET, app_role, decrypt, logged_in,
    ok, pass, soon,
};

#[tokio::test(start_paused = true)]
async fn a_login_names_role_and_secret_at_its_mount_and_nothing_else() {
    let (cluster, scripted, _) = logged_in(3_600, true);
    cluster.ready(soon()).await.unwrap();
    let seen = scripted.seen();
    assert_eq!(scripted.count(Verb::Login), 1, "{seen:?}");
    assert_eq!((seen[0].verb, seen[0].method.as_str()), (Verb::Login, "POST"));
    assert_eq!(seen[0].path, "/v1/auth/approle/login");
    assert_eq!(seen[0].namespace.as_deref(), Some("ops"));
    assert_eq!(seen[0].token, None);
    assert_eq!(seen[0].body, format!(r#"{{"role_id":"{ROLE_ID}","secret_id":"{SECRET_ID}"}}"#));
    let state = cluster.token_state();
    assert!(state.has_token() && state.lease().unwrap().renewable);
    assert!(
        state.lease().unwrap().remaining().is_some_and(|left| left > Duration::from_secs(3_590))
    );
}

#[tokio::test(start_paused = true)]
async fn a_role_without_secret_id_sends_none() {
    let role_id = SecretSource::Inline("quoted\"role".into());
    let settings = testing::login_with("appRole", "team a/approle", [("role_id", role_id)]);
    let (cluster, scripted) = testing::cluster(settings, |_| testing::login("t1", 60, true));
    cluster.ready(soon()).await.unwrap();
    assert_eq!(scripted.seen()[0].path, "/v1/auth/team%20a/approle/login");
    assert_eq!(scripted.seen()[0].body, r#"{"role_id":"quoted\"role"}"#);
}

/// Five refused logins within 15 minutes lock the role for all nodes that use it.
#[tokio::test(start_paused = true)]
async fn a_wrong_secret_id_is_tried_again_after_twenty_minutes() {
    for (reply, tries) in [
        (Reply::FromActive(400, WRONG_SECRET.to_owned()), 1),
        // A standby may not know a new secret ID yet.
        (Reply::Http(400, WRONG_SECRET.to_owned()), 2),
    ] {
        let (cluster, scripted) = testing::cluster(app_role(), move |_| reply.clone());
        pass(1_100).await;
        assert_eq!(scripted.count(Verb::Login), tries);
        pass(1_200).await;
        assert_eq!(scripted.count(Verb::Login), tries + 1);
        let error = cluster.call(decrypt(soon())).await.unwrap_err().to_string();
        assert!(error.contains("invalid role or secret ID"), "{error}");
    }
}

/// A locked role refuses valid secrets, too. These logins do not prolong the lock.
#[tokio::test(start_paused = true)]
async fn a_locked_role_is_tried_until_it_is_unlocked() {
    let is_locked = Arc::new(AtomicBool::new(true));
    let answering = Arc::clone(&is_locked);
    let (cluster, _) = testing::cluster(app_role(), move |_| {
        if answering.load(Ordering::Relaxed) {
            return Reply::FromActive(403, BARE_403.to_owned());
        }
        testing::login("t", 3_600, true)
    });
    pass(60).await;
    let before = cluster.token_state().refusal().unwrap().to_owned();
    let command = "`vault write -f sys/locked-users/$(vault read -field=accessor \
                   sys/auth/approle)/unlock/ROLE_ID` unlocks it";
    assert!(before.contains(command), "{before}");
    is_locked.store(false, Ordering::Relaxed);
    cluster.ready(Deadline::after(Duration::from_secs(6))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_login_at_the_wrong_mount_says_so() {
    let (cluster, _) = testing::cluster(app_role(), |_| Reply::Http(403, BARE_403.to_owned()));
    let error = cluster.ready(soon()).await.unwrap_err().to_string();
    assert!(error.contains("check that the auth method is mounted"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_login_without_a_route_names_the_mount_setting() {
    // Vault's answer to a login at a path without an auth method.
    let body = r#"{"errors":["missing client token"]}"#;
    let (cluster, _) = testing::cluster(app_role(), |_| Reply::Http(400, body.to_owned()));
    let error = cluster.ready(soon()).await.unwrap_err().to_string();
    let advice = "probably no auth method is mounted at the configured path (auth.appRole.mount";
    assert!(error.contains(advice), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_refused_login_names_its_usual_causes() {
    for (method, status, said, advice) in [
        ("cert", 400, "client certificate must be supplied", "If a proxy before Vault ends TLS"),
        ("cert", 400, "tls connection required", "If a proxy before Vault ends TLS"),
        ("kubernetes", 403, "namespace not authorized", "bound_service_account_namespaces"),
        ("kubernetes", 403, "permission denied", "check kubernetes_host, its CA"),
    ] {
        let body = testing::error(said);
        let auth = testing::login_with(method, method, []);
        let (cluster, _) = testing::cluster(auth, move |_| Reply::FromActive(status, body.clone()));
        let error = cluster.ready(soon()).await.unwrap_err().to_string();
        assert!(error.contains(advice), "{error}");
    }
}

fn user_with(password: SecretSource) -> AuthSettings {
    let username = SecretSource::Inline("kms".into());
    testing::login_with("userpass", "userpass", [("username", username), ("password", password)])
}

#[tokio::test(start_paused = true)]
async fn a_wrong_password_may_have_a_line_break_in_vault() {
    let settings = user_with(SecretSource::Inline("p".into()));
    let body = r#"{"errors":["invalid username or password"]}"#;
    let (cluster, _) = testing::cluster(settings, |_| Reply::Http(400, body.to_owned()));
    let error = cluster.ready(soon()).await.unwrap_err().to_string();
    assert!(error.contains("that file must not end with a line break"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_new_token_in_the_file_is_taken_and_a_worse_one_is_not() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("token");
    let vault = Arc::new(Vault::default());
    vault.live.lock().unwrap().extend(["old".to_owned(), "new".to_owned()]);
    let answering = Arc::clone(&vault);
    std::fs::write(&path, "\u{feff}old\r\n").unwrap(); // as an editor on Windows writes it
    let (cluster, scripted) =
        testing::cluster(AuthSettings::Token(SecretSource::File(path.clone())), move |seen| {
            answering.answer(seen, 3_600, true)
        });
    let token_of_a_call = async || {
        cluster.call(decrypt(Deadline::after(Duration::from_secs(30)))).await.unwrap();
        scripted.seen().pop().unwrap().token.unwrap()
    };
    assert_eq!(token_of_a_call().await, "old");

    std::fs::write(&path, "dead").unwrap();
    pass(12).await;
    assert_eq!(token_of_a_call().await, "old");

    std::fs::write(folder.path().join("next"), "new\n").unwrap();
    std::fs::rename(folder.path().join("next"), &path).unwrap();
    pass(12).await;
    assert_eq!(token_of_a_call().await, "new");
}

#[tokio::test(start_paused = true)]
async fn a_refused_token_makes_the_file_be_read_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("token");
    let vault = Arc::new(Vault::default());
    vault.live.lock().unwrap().insert("old".to_owned());
    let answering = Arc::clone(&vault);
    std::fs::write(&path, "old").unwrap();
    let (cluster, scripted) =
        testing::cluster(AuthSettings::Token(SecretSource::File(path.clone())), move |seen| {
            answering.answer(seen, 3_600, true)
        });
    cluster.call(decrypt(soon())).await.unwrap();
    pass(1).await;
    vault.revoke_all();
    vault.live.lock().unwrap().insert("new".to_owned());
    std::fs::write(&path, "new").unwrap();
    cluster.call(decrypt(Deadline::after(Duration::from_secs(4)))).await.unwrap();
    assert_eq!(scripted.seen().pop().unwrap().token.as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn files_that_hold_no_secret_are_named_with_the_reason() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str, content: &[u8]| {
        let path = folder.path().join(name);
        std::fs::write(&path, content).unwrap();
        path
    };
    for (path, says) in [
        (folder.path().join("missing"), "cannot read it: No such file"),
        (folder.path().to_owned(), "not a regular file"),
        (file("empty", b" \n"), "it is empty"),
        (file("binary", &[0xff, 0xfe, 0x00]), "it is not text"),
        (file("huge", &vec![b'a'; 70_000]), "too long for a secret"),
    ] {
        let shown = path.display().to_string();
        let (cluster, scripted) =
            testing::cluster(AuthSettings::Token(SecretSource::File(path)), |_| {
                ok(r#"{"data":{}}"#)
            });
        let error = cluster.ready(Deadline::after(Duration::from_secs(20))).await.unwrap_err();
        let error = error.to_string();
        assert!(error.contains(says), "{shown}: {error}");
        assert!(scripted.seen().is_empty(), "{shown}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_secret_id_in_its_file_ends_the_wait_after_a_rejection() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("secret-id");
    std::fs::write(&path, "expired").unwrap();
    let role_id = SecretSource::Inline(ROLE_ID.into());
    let fields = [("role_id", role_id), ("secret_id", SecretSource::File(path.clone()))];
    let settings = testing::login_with("appRole", "approle", fields);
    let (cluster, scripted) = testing::cluster(settings, |seen| {
        if seen.body.contains("expired") {
            Reply::FromActive(400, WRONG_SECRET.to_owned())
        } else {
            testing::login("t", 3_600, true)
        }
    });
    cluster.ready(Deadline::after(Duration::from_secs(20))).await.unwrap_err();
    std::fs::write(&path, SECRET_ID).unwrap();
    pass(6).await;
    cluster.ready(soon()).await.unwrap();
    assert_eq!(scripted.count(Verb::Login), 2);
}
