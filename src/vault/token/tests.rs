//! Tests with paused time and without jitter, against a scripted Vault.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

mod early_logins;
mod renewal;

use super::*;
use crate::config::settings::{AuthSettings, SecretSource};
use crate::vault::testing::{
    self, BARE_403, POLICY_403, Reply, Vault, app_role, decrypt, logged_in, ok, pass, soon,
    static_token,
};
use crate::vault::{CallErrorKind, Verb};

#[tokio::test(start_paused = true)]
async fn a_renewable_token_is_renewed_at_two_thirds_of_its_ttl() {
    let (cluster, scripted, _) = logged_in(90, true);
    cluster.ready(soon()).await.unwrap();
    pass(59).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 0);
    pass(1).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 1);
    assert_eq!(scripted.seen().pop().unwrap().body, r#"{"increment":90}"#);
    pass(600).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 11);
    assert_eq!(scripted.count(Verb::Login), 1);
}

#[tokio::test(start_paused = true)]
async fn a_token_that_cannot_be_renewed_is_got_anew_at_two_thirds_of_its_ttl() {
    let (cluster, scripted, _) = logged_in(90, false);
    cluster.ready(soon()).await.unwrap();
    pass(59).await;
    assert_eq!(scripted.count(Verb::Login), 1);
    pass(1).await;
    assert_eq!((scripted.count(Verb::Login), scripted.count(Verb::RenewSelf)), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn near_its_max_ttl_a_token_is_got_anew_instead_of_renewed() {
    let (cluster, scripted) = testing::cluster(app_role(), |seen| match seen.verb {
        Verb::Login => testing::login("t", 90, true),
        _ => testing::login("t", 30, true), // capped
    });
    cluster.ready(soon()).await.unwrap();
    pass(60).await;
    assert_eq!((scripted.count(Verb::RenewSelf), scripted.count(Verb::Login)), (1, 1));
    pass(20).await;
    assert_eq!((scripted.count(Verb::RenewSelf), scripted.count(Verb::Login)), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_vault_refuses_is_followed_by_a_login() {
    let (cluster, scripted) = testing::cluster(app_role(), |seen| match seen.verb {
        Verb::Login => testing::login("t", 90, true),
        _ => Reply::Http(400, r#"{"errors":["lease is not renewable"]}"#.to_owned()),
    });
    cluster.ready(soon()).await.unwrap();
    pass(61).await;
    assert_eq!((scripted.count(Verb::RenewSelf), scripted.count(Verb::Login)), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_the_keeper_is_followed_by_a_login() {
    let (cluster, scripted) = testing::cluster(app_role(), |seen| match seen.verb {
        Verb::RenewSelf => panic!("a bug"),
        _ => testing::login("t", 90, true),
    });
    cluster.ready(soon()).await.unwrap();
    pass(62).await;
    assert_eq!((scripted.count(Verb::RenewSelf), scripted.count(Verb::Login)), (1, 2));
    assert!(cluster.token_state().has_token());
}

#[tokio::test(start_paused = true)]
async fn an_outage_during_renewal_keeps_the_token_and_the_renewal_is_repeated() {
    let (cluster, scripted, vault) = logged_in(90, true);
    cluster.ready(soon()).await.unwrap();
    vault.down.store(true, Ordering::Relaxed);
    pass(65).await;
    let tries = scripted.count(Verb::RenewSelf);
    assert!((2..=4).contains(&tries), "{tries}");
    let state = cluster.token_state();
    assert!(state.has_token());
    assert!(state.last_error().unwrap().starts_with("renewal failed"));
    vault.down.store(false, Ordering::Relaxed);
    pass(4).await;
    assert_eq!(cluster.token_state().last_error(), None);
    assert_eq!(scripted.count(Verb::Login), 1);
}

#[tokio::test(start_paused = true)]
async fn the_next_login_is_tested_without_a_login() {
    let secret_id = Arc::new(AtomicI64::new(200));
    let status = Arc::clone(&secret_id);
    let (cluster, scripted) = testing::cluster(app_role(), move |seen| match seen.verb {
        Verb::Read => match status.load(Ordering::Relaxed) {
            200 => {
                ok(r#"{"data":{"secret_id_num_uses":0,"expiration_time":"0001-01-01T00:00:00Z"}}"#)
            }
            201 => {
                ok(r#"{"data":{"secret_id_num_uses":2,"expiration_time":"2001-01-01T00:00:00Z"}}"#)
            }
            403 => Reply::Http(403, POLICY_403.to_owned()),
            500 => Reply::Http(500, r#"{"errors":["role \"kms\" does not exist"]}"#.to_owned()),
            _ => Reply::Http(204, String::new()),
        },
        _ => testing::login("t", 3_600, true),
    });
    cluster.ready(soon()).await.unwrap();
    for (status, error, next_login) in [
        (200, None, None),
        (204, Some("the secret ID has expired, was destroyed or is used up"), None),
        (500, Some("role \"kms\" does not exist"), None),
        (201, None, Some("the secret ID works for 2 more logins and expires in 0s")),
        (403, None, Some("next login not tested: the policy does not allow it")),
        (200, None, None),
    ] {
        secret_id.store(status, Ordering::Relaxed);
        pass(300).await;
        let state = cluster.token_state();
        assert!(state.has_token() && state.last_error().is_none(), "{status}: {state:?}");
        match (state.refusal(), error) {
            (Some(found), Some(expected)) => assert!(found.contains(expected), "{found}"),
            (found, expected) => assert_eq!(found, expected, "{status}"),
        }
        assert_eq!(state.doubt(), next_login, "{status}");
    }
    assert_eq!(scripted.count(Verb::Login), 1);
    let lookup = scripted.seen().into_iter().find(|seen| seen.verb == Verb::Read).unwrap();
    assert_eq!(lookup.path, "/v1/auth/approle/role/kms/secret-id/lookup");
    assert!(lookup.body.contains(testing::SECRET_ID) && lookup.token.as_deref() == Some("t"));
}

#[tokio::test(start_paused = true)]
async fn a_secret_id_for_one_login_causes_no_error() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("secret-id");
    std::fs::write(&file, testing::SECRET_ID).unwrap();
    let role_id = SecretSource::Inline(testing::ROLE_ID.into());
    let fields = [("role_id", role_id), ("secret_id", SecretSource::File(file.clone()))];
    let auth = testing::login_with("appRole", "approle", fields);
    let (cluster, _) = testing::cluster(auth, |seen| match seen.verb {
        Verb::Read => Reply::Http(204, String::new()),
        _ => testing::login("t", 3_600, true),
    });
    cluster.ready(soon()).await.unwrap();
    pass(900).await;
    let state = cluster.token_state();
    assert_eq!(state.refusal(), None);
    let next_login = "next login not tested: the last one used up the secret ID";
    assert_eq!(state.doubt(), Some(next_login));

    // Vault does not know the next one.
    std::fs::write(&file, "0d1f2e3a-aaaa-bbbb-cccc-000000000000").unwrap();
    pass(6).await;
    assert!(cluster.token_state().refusal().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_root_token_is_left_alone() {
    let (cluster, scripted) = testing::rooted(|_| ok(r#"{"data":{}}"#));
    cluster.ready(soon()).await.unwrap();
    pass(40 * 86_400).await; // longer than the default max TTL of other tokens
    assert_eq!(scripted.seen().len(), 1);
    assert_eq!(cluster.token_state().lease().unwrap().ttl, None);
}

#[tokio::test(start_paused = true)]
async fn an_absurd_ttl_overflows_nothing() {
    let (cluster, _) = testing::cluster(app_role(), |_| testing::login("t", u64::MAX, true));
    cluster.ready(soon()).await.unwrap();
    assert!(cluster.token_state().lease().unwrap().remaining().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_static_token_is_renewed_to_the_end_and_its_death_says_what_to_do() {
    let vault = Arc::new(Vault::default());
    vault.live.lock().unwrap().insert("static".to_owned());
    let answering = Arc::clone(&vault);
    let (cluster, scripted) =
        testing::cluster(static_token("static"), move |seen| answering.answer(seen, 90, true));
    cluster.ready(soon()).await.unwrap();
    pass(121).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 2);

    vault.revoke_all();
    let error = cluster.call(decrypt(soon())).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "cluster bao: no token: Vault does not accept the token: it has expired, was revoked, is \
         used up, its entity is disabled, or it must not be used from this machine \
         (token_bound_cidrs); put another into the configuration and reload"
    );
    assert_eq!(scripted.count(Verb::Login), 0);
}

/// The answer to a login whose token ends after ten requests.
fn limited_login() -> Reply {
    let auth = r#"{"client_token":"t","lease_duration":3600,"renewable":true,"num_uses":10}"#;
    ok(format!(r#"{{"auth":{auth}}}"#))
}

#[tokio::test(start_paused = true)]
async fn a_used_up_token_is_replaced_without_a_failed_call() {
    let left = AtomicI64::new(0);
    let (cluster, scripted) = testing::cluster(app_role(), move |seen| match seen.verb {
        Verb::Login => {
            left.store(10, Ordering::Relaxed);
            limited_login()
        }
        _ if left.fetch_sub(1, Ordering::Relaxed) < 1 => Reply::Http(403, BARE_403.to_owned()),
        _ => ok(r#"{"data":{}}"#),
    });
    for _ in 0..100 {
        cluster.call(decrypt(soon())).await.unwrap();
    }
    assert_eq!(scripted.count(Verb::Login), 10);
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_used_up_token_names_the_remedy() {
    let (cluster, _) = testing::cluster(app_role(), |seen| match seen.verb {
        Verb::Login => limited_login(),
        _ => Reply::Http(403, BARE_403.to_owned()),
    });
    let error = cluster.call(decrypt(soon())).await.unwrap_err().to_string();
    let expected = "no token: the token is valid for only 10 requests; run `vault write \
                    auth/approle/role/ROLE token_num_uses=0`";
    assert!(error.contains(expected), "{error}");
}

/// For example, because of `token_bound_cidrs`.
#[tokio::test(start_paused = true)]
async fn the_reason_stays_while_every_new_token_is_rejected() {
    let is_accepted = Arc::new(AtomicBool::new(false));
    let answering = Arc::clone(&is_accepted);
    let (cluster, _) = testing::cluster(app_role(), move |seen| match seen.verb {
        Verb::Login => testing::login("t", 3_600, true),
        _ if answering.load(Ordering::Relaxed) => ok(r#"{"data":{}}"#),
        _ => Reply::Http(403, BARE_403.to_owned()),
    });
    for _ in 0..20 {
        let _ = cluster.call(decrypt(soon())).await;
    }
    for _ in 0..60 {
        let error = cluster.call(decrypt(soon())).await.unwrap_err().to_string();
        assert!(error.contains("token_bound_cidrs"), "{error}");
        let finding = cluster.token_state().finding("cluster bao".to_owned());
        assert!(finding.text.contains("token_bound_cidrs"), "{finding}");
    }
    is_accepted.store(true, Ordering::Relaxed);
    pass(70).await;
    cluster.call(decrypt(soon())).await.unwrap();
    assert_eq!(cluster.token_state().last_error(), None);
}

#[tokio::test(start_paused = true)]
async fn a_token_that_may_not_look_at_itself_is_used_all_the_same() {
    let (cluster, scripted) = testing::cluster(static_token("static"), |seen| match seen.verb {
        Verb::LookupSelf => Reply::Http(403, POLICY_403.to_owned()),
        _ => ok(r#"{"data":{}}"#),
    });
    cluster.call(decrypt(soon())).await.unwrap();
    assert_eq!(cluster.token_state().lease(), None);
    pass(86_400).await;
    assert_eq!(scripted.seen().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn while_nobody_answers_a_static_token_goes_with_calls_but_is_not_ready() {
    let vault = Arc::new(Vault::default());
    vault.live.lock().unwrap().insert("static".to_owned());
    vault.down.store(true, Ordering::Relaxed);
    let answering = Arc::clone(&vault);
    let (cluster, _) =
        testing::cluster(static_token("static"), move |seen| answering.answer(seen, 90, true));
    let error = cluster.call(decrypt(soon())).await.unwrap_err();
    assert!(matches!(error.kind, CallErrorKind::Unavailable), "{error}");
    let error = cluster.ready(soon()).await.unwrap_err().to_string();
    assert!(error.contains("https://b0:8200: connection refused"), "{error}");
    vault.down.store(false, Ordering::Relaxed);
    cluster.call(decrypt(soon())).await.unwrap();
    cluster.ready(Deadline::after(Duration::from_secs(6))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn tries_to_log_in_are_at_most_five_seconds_apart_while_nobody_answers() {
    let (_cluster, scripted, vault) = logged_in(90, true);
    vault.down.store(true, Ordering::Relaxed);
    pass(60).await;
    let tries = scripted.count(Verb::Login);
    assert!((12..=16).contains(&tries), "{tries}");
}

#[tokio::test(start_paused = true)]
async fn a_token_whose_time_is_up_is_not_sent_and_its_callers_get_the_next() {
    // The token expires while there is no leader. During this time, the nodes answer 307 to logins
    // and renewals.
    let vault = Arc::new(Vault::default());
    let answering = Arc::clone(&vault);
    let (cluster, scripted) = testing::cluster(app_role(), move |seen| {
        let is_write = matches!(seen.verb, Verb::Login | Verb::RenewSelf);
        if answering.down.load(Ordering::Relaxed) && is_write {
            return Reply::Http(307, String::new());
        }
        match seen.verb {
            Verb::Decrypt => ok(r#"{"data":{}}"#),
            _ => testing::login("t", 90, true),
        }
    });
    cluster.ready(soon()).await.unwrap();
    vault.down.store(true, Ordering::Relaxed);
    pass(85).await;
    cluster.call(decrypt(soon())).await.unwrap();
    pass(6).await;
    let sent = scripted.count(Verb::Decrypt);
    let error = cluster.call(decrypt(soon())).await.unwrap_err().to_string();
    assert!(error.contains("no token: the last one has expired"), "{error}");
    assert!(!cluster.token_state().has_token());
    assert_eq!(scripted.count(Verb::Decrypt), sent);
    let waiting = tokio::spawn({
        let cluster = Arc::clone(&cluster);
        async move { cluster.call(decrypt(Deadline::after(Duration::from_secs(8)))).await }
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    vault.down.store(false, Ordering::Relaxed);
    waiting.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_token_from_a_file_is_sent_past_the_end_that_we_know() {
    // The program that writes the file may have renewed the token.
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("token");
    std::fs::write(&path, "t1").unwrap();
    let (cluster, _) =
        testing::cluster(AuthSettings::Token(SecretSource::File(path)), |seen| match seen.verb {
            Verb::LookupSelf => testing::lookup(90, false),
            _ => ok(r#"{"data":{}}"#),
        });
    cluster.ready(soon()).await.unwrap();
    pass(100).await;
    cluster.call(decrypt(soon())).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_task_ends_with_the_last_user_of_the_cluster() {
    let (cluster, scripted, _) = logged_in(90, true);
    cluster.ready(soon()).await.unwrap();
    let other = Arc::clone(&cluster);
    drop(cluster);
    pass(61).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 1);
    drop(other);
    pass(600).await;
    assert_eq!(scripted.count(Verb::RenewSelf), 1);
}
