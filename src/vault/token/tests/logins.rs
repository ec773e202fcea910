//! Which logins are accepted, and when they are repeated.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_login_response_without_a_token_or_a_ttl_is_rejected() {
    for reply in [
        testing::login("", 90, true),
        ok(r#"{"auth":{"lease_duration":90}}"#),
        ok(r#"{"auth":{"client_token":"t"}}"#),
    ] {
        let (cluster, _) = testing::cluster(app_role(), move |_| reply.clone());
        cluster.ready(default_deadline()).await.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn the_use_limit_is_looked_up_if_the_login_response_omits_it() {
    let (cluster, _) = testing::cluster(app_role(), |request| match request.verb {
        Verb::Login => ok(r#"{"auth":{"client_token":"t","lease_duration":90}}"#),
        _ => ok(r#"{"data":{"ttl":90,"num_uses":9}}"#),
    });
    cluster.ready(default_deadline()).await.unwrap();
    assert_eq!(cluster.token_state().lease().unwrap().uses, Some(9));
}

#[tokio::test(start_paused = true)]
async fn tokens_with_a_short_ttl_are_replaced_without_backoff() {
    let (_cluster, scripted, _) = cluster_with_app_role(9, false);
    wait_seconds(60).await;
    assert_eq!(scripted.count(Verb::Login), 11);
}

#[tokio::test(start_paused = true)]
async fn the_backoff_after_rejected_tokens_is_capped_at_thirty_seconds() {
    let (cluster, _, _) = cluster_with_app_role(3_600, true);
    for delay in [0, 1, 1, 2, 4, 8, 16, 30, 30] {
        let start = Instant::now();
        let token = cluster.tokens.get(Deadline::after(Duration::from_secs(60))).await.unwrap();
        assert_eq!(start.elapsed().as_secs(), delay);
        cluster.tokens.discard(&token);
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_that_fails_slowly_is_not_repeated_immediately() {
    let (tokens, scripted) = idle_manager(Reply::Unreachable);
    let mut logins = Box::pin(tokens.log_in_until_accepted());
    assert!(futures_util::FutureExt::now_or_never(&mut logins).is_none());
    wait_seconds(10).await; // the first login is in flight until it is polled again
    for expected in [1, 2] {
        tokio::time::timeout(Duration::from_millis(900), &mut logins).await.unwrap_err();
        assert_eq!(scripted.count(Verb::Login), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_wrong_secret_id_is_tried_again_after_a_minute_if_the_cluster_has_a_clone() {
    let (cluster, scripted, vault) = cluster_with_app_role(3_600, true);
    testing::mark_as_cloned(&cluster.endpoints);
    vault.rejects_logins.store(true, Ordering::Relaxed);
    wait_seconds(59).await;
    assert_eq!(scripted.count(Verb::Login), 1);
    wait_seconds(1).await;
    assert_eq!(scripted.count(Verb::Login), 2);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_token_from_a_file_is_tried_again_while_the_old_token_works() {
    let (file, source) = secret_file("old");
    let start = Instant::now();
    let script = move |request: &ReceivedRequest| match request.token.as_deref() {
        Some("new") if start.elapsed().as_secs() < 10 => token_rejected(),
        _ => testing::lookup(3_600, true),
    };
    let (cluster, _) = testing::cluster(AuthSettings::Token(source), script);
    cluster.ready(default_deadline()).await.unwrap();
    std::fs::write(&file, "new").unwrap();
    wait_seconds(20).await;
    assert_eq!(token_in_use(&cluster), "new");
}

#[tokio::test(start_paused = true)]
async fn a_token_from_a_file_is_discarded_if_it_is_invalid_when_it_is_read_again() {
    let (_file, source) = secret_file("t");
    let start = Instant::now();
    let (cluster, _) = testing::cluster(AuthSettings::Token(source), move |_| {
        if start.elapsed().as_secs() < 10 { testing::lookup(90, false) } else { token_rejected() }
    });
    cluster.ready(default_deadline()).await.unwrap();
    wait_seconds(60).await;
    assert!(!cluster.token_state().has_token());
}
