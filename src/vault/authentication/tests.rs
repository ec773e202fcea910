//! Tests authentication and the token manager against a scripted Vault, without failover or HTTP.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::*;
use crate::clock::Deadline;
use crate::config::settings::{AuthSettings, SecretSource};
use crate::vault::testing::{
    self, BARE_403, POLICY_403, ROLE_ID, ReceivedRequest, Reply, SECRET_ID, app_role,
    cluster_with_app_role, decrypt, default_deadline, ok, static_token, wait_seconds,
};
use crate::vault::{CallErrorKind, Verb, wait_for_revocations};

#[tokio::test(start_paused = true)]
async fn a_call_waits_for_the_first_login_until_its_deadline() {
    let (cluster, scripted, vault) = cluster_with_app_role(90, true);
    vault.is_down.store(true, Ordering::Relaxed);
    let started = Instant::now();
    let error = cluster.call(decrypt(default_deadline())).await.unwrap_err();
    assert!(matches!(&error.kind, CallErrorKind::NoToken { .. }), "{error}");
    assert!(error.to_string().contains("connection refused"), "{error}");
    assert_eq!(started.elapsed().as_secs(), 3);
    vault.is_down.store(false, Ordering::Relaxed);
    cluster.call(decrypt(Deadline::after(Duration::from_secs(6)))).await.unwrap();
    assert!(scripted.count(Verb::Login) <= 5);
}

#[tokio::test(start_paused = true)]
async fn a_call_does_not_wait_for_a_login_that_is_not_due_before_its_deadline() {
    let (cluster, scripted) = testing::cluster(app_role(), |_| {
        Reply::Http(400, r#"{"errors":["invalid role or secret ID"]}"#.to_owned())
    });
    wait_seconds(5).await;
    for _ in 0..100 {
        let started = Instant::now();
        let error = cluster.call(decrypt(default_deadline())).await.unwrap_err();
        assert!(error.to_string().contains("invalid role or secret ID"), "{error}");
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
    assert_eq!(scripted.count(Verb::Login), 2, "the first login, and one early retry");
}

#[tokio::test(start_paused = true)]
async fn sixty_four_callers_with_a_revoked_token_share_one_login() {
    let (cluster, scripted, vault) = cluster_with_app_role(3_600, true);
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(10).await;
    vault.revoke_all();
    let calls = (0..64).map(|_| cluster.call(decrypt(default_deadline())));
    for outcome in futures_util::future::join_all(calls).await {
        outcome.unwrap();
    }
    assert_eq!(scripted.count(Verb::Login), 2, "one at the start, one now");
    assert_eq!(scripted.count(Verb::LookupSelf), 1);
    assert_eq!(scripted.count(Verb::Decrypt), 128);
}

#[tokio::test(start_paused = true)]
async fn callers_spread_over_time_share_one_login_too() {
    let (cluster, scripted, vault) = cluster_with_app_role(3_600, true);
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(10).await;
    vault.revoke_all();
    let calls = (0..64).map(|n| {
        let cluster = Arc::clone(&cluster);
        async move {
            sleep(Duration::from_micros(100 * n)).await;
            cluster.call(decrypt(default_deadline())).await
        }
    });
    for outcome in futures_util::future::join_all(calls).await {
        outcome.unwrap();
    }
    assert_eq!((scripted.count(Verb::Login), scripted.count(Verb::LookupSelf)), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn canceling_a_call_does_not_cancel_the_token_lookup() {
    let (cluster, scripted, vault) = cluster_with_app_role(3_600, true);
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(10).await;
    vault.revoke_all();
    let mut call = Box::pin(cluster.call(decrypt(default_deadline())));
    while scripted.count(Verb::LookupSelf) == 0 {
        assert!(futures_util::FutureExt::now_or_never(&mut call).is_none());
        tokio::time::advance(Duration::from_micros(100)).await;
    }
    drop(call);
    wait_seconds(1).await;
    assert_eq!(scripted.count(Verb::Login), 2);
}

#[tokio::test(start_paused = true)]
async fn only_a_token_from_a_login_is_revoked_at_shutdown() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("token");
    std::fs::write(&file, "t1").unwrap();
    for (auth, is_revoked) in [
        (app_role(), true),
        (static_token("t1"), false),
        (AuthSettings::Token(SecretSource::File(file)), false),
    ] {
        let (cluster, scripted) = testing::cluster(auth, |request| match request.verb {
            Verb::Login => testing::login("t1", 3_600, true),
            _ => testing::lookup(3_600, true),
        });
        cluster.ready(default_deadline()).await.unwrap();
        drop(cluster);
        wait_for_revocations().await;
        let last = scripted.requests().pop().unwrap();
        assert_eq!(last.path.ends_with("/auth/token/revoke-self"), is_revoked, "{last:?}");
        assert_eq!(last.token.as_deref(), Some("t1"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_policy_denial_does_not_trigger_a_login() {
    let (cluster, scripted) = testing::cluster(app_role(), |request| match request.verb {
        Verb::Login => testing::login("t", 3_600, true),
        _ => Reply::Http(403, POLICY_403.to_owned()),
    });
    for _ in 0..100 {
        let error = cluster.call(decrypt(default_deadline())).await.unwrap_err();
        assert!(matches!(error.kind, CallErrorKind::Refused { .. }), "{error}");
    }
    assert_eq!((scripted.count(Verb::Login), scripted.count(Verb::LookupSelf)), (1, 0));
    assert_eq!(scripted.count(Verb::Decrypt), 100);
}

#[tokio::test(start_paused = true)]
async fn a_valid_token_that_is_rejected_is_looked_up_at_most_once_a_second() {
    let (cluster, scripted) = testing::cluster(app_role(), |request| match request.verb {
        Verb::Login => testing::login("t", 3_600, true),
        Verb::LookupSelf => testing::lookup(3_600, true),
        _ => Reply::Http(403, BARE_403.to_owned()),
    });
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(10).await;
    let earlier_lookups = scripted.count(Verb::LookupSelf);
    let started = Instant::now();
    for _ in 0..10 {
        let error = cluster.call(decrypt(default_deadline())).await.unwrap_err();
        assert!(matches!(error.kind, CallErrorKind::TokenRejected), "{error}");
    }
    let lookups = (scripted.count(Verb::LookupSelf) - earlier_lookups) as u64;
    assert!(lookups <= started.elapsed().as_secs() + 1, "{lookups} in {:?}", started.elapsed());
    assert_eq!(scripted.count(Verb::Login), 1);
    assert_eq!(scripted.count(Verb::Decrypt), 20, "each call is repeated once");
}

#[tokio::test(start_paused = true)]
async fn a_lagging_standby_that_rejects_a_new_token_does_not_trigger_a_login() {
    let issued_at = Instant::now();
    let (cluster, scripted) = testing::cluster(app_role(), move |request| match request.verb {
        Verb::Login => testing::login("t", 3_600, true),
        // The new token takes this long to replicate to the standby.
        _ if issued_at.elapsed() < Duration::from_millis(126) => {
            Reply::Http(403, BARE_403.to_owned())
        }
        _ => ok(r#"{"data":{}}"#),
    });
    cluster.call(decrypt(default_deadline())).await.unwrap();
    assert_eq!((scripted.count(Verb::Login), scripted.count(Verb::LookupSelf)), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn logins_back_off_if_every_new_token_is_rejected() {
    let (cluster, scripted) = testing::cluster(app_role(), |request| match request.verb {
        Verb::Login => testing::login("t", 3_600, true),
        _ => Reply::Http(403, BARE_403.to_owned()),
    });
    for _ in 0..40 {
        let _ = cluster.call(decrypt(default_deadline())).await;
    }
    let logins = scripted.count(Verb::Login);
    assert!(logins <= 12, "{logins} logins in two minutes");
}

#[tokio::test(start_paused = true)]
async fn no_secret_appears_in_errors_or_debug() {
    // A Vault whose errors quote the request.
    let echo = |request: &ReceivedRequest| {
        let text = format!("refused {} for {:?}", request.body, request.token);
        Reply::Http(400, serde_json::json!({ "errors": [text] }).to_string())
    };
    let secret_token = "hvs.CAESIJsecretsecret1";
    for auth in [app_role(), static_token(secret_token)] {
        let (cluster, _) = testing::cluster(auth, echo);
        let error = cluster.call(decrypt(default_deadline())).await.unwrap_err();
        for text in [
            error.to_string(),
            format!("{error:?}"),
            format!("{:?}", cluster.token_state()),
            format!("{:?}", cluster.settings),
        ] {
            for secret in [ROLE_ID, SECRET_ID, secret_token] {
                assert!(!text.contains(secret), "{text}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retries_with_a_new_token_are_limited_by_their_number_and_by_the_deadline() {
    // With enough time, there are five retries with backoff, and one after the token lookup.
    for (timeout_millis, requests) in [(40, 1), (100, 2), (60_000, 7)] {
        let (cluster, scripted) = testing::cluster(app_role(), |request| match request.verb {
            Verb::Login => testing::login("t", 3_600, true),
            Verb::LookupSelf => testing::lookup(3_600, true),
            _ => Reply::Http(403, BARE_403.to_owned()),
        });
        let deadline = Deadline::after(Duration::from_millis(timeout_millis));
        cluster.call(decrypt(deadline)).await.unwrap_err();
        assert_eq!(scripted.count(Verb::Decrypt), requests, "{timeout_millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_is_not_repeated_if_the_token_lookup_outlasts_its_deadline() {
    let (cluster, scripted) = testing::cluster(app_role(), |request| match request.verb {
        Verb::Login => testing::login("t", 3_600, true),
        Verb::Decrypt => Reply::Http(403, BARE_403.to_owned()),
        _ => Reply::Never,
    });
    wait_seconds(10).await;
    cluster.call(decrypt(default_deadline())).await.unwrap_err();
    assert_eq!(scripted.count(Verb::Decrypt), 1);
}

#[tokio::test(start_paused = true)]
async fn only_a_denied_transit_request_is_kept_and_its_payload_is_removed() {
    let denied = || Reply::Http(403, POLICY_403.to_owned());
    for (verb, reply, kept_body) in [
        (Verb::Encrypt, denied(), Some("{}".into())),
        (Verb::Encrypt, Reply::Unreachable, None),
        (Verb::CapabilitiesSelf, denied(), None),
    ] {
        let (cluster, _) = testing::cluster_with_root_token(move |_| reply.clone());
        let body = Some(r#"{"plaintext":"AAEC"}"#.into());
        let call = Call { body, ..Call::new(verb, "/v1/path", default_deadline()) };
        cluster.call(call).await.unwrap_err();
        let kept = cluster.tokens.denied_request.load_full();
        assert_eq!(kept.and_then(|call| call.body.clone()), kept_body, "{verb:?}");
    }
}
