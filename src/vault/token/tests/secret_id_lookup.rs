//! The lookup of the secret ID, which tests whether the next login would work.

use super::*;
use crate::clock::node_time;
use crate::vault::RequiredNode;

/// Creates a client for a Vault that responds to secret ID lookups with `reply`, and denies calls.
fn cluster_with_lookup(reply: Reply) -> (Arc<Cluster>, Arc<ScriptedVault>) {
    testing::cluster(app_role(), move |request| match request.verb {
        Verb::Login => testing::login("t", 3_600, true),
        Verb::LookupSecretId => reply.clone(),
        _ => denied(),
    })
}

#[tokio::test(start_paused = true)]
async fn the_response_determines_what_is_known_about_the_next_login() {
    let next_login = async |reply| {
        let (cluster, _) = cluster_with_lookup(reply);
        wait_seconds(1).await;
        cluster.token_state().next_login
    };
    let expiring = next_login(ok(EXPIRING)).await;
    assert!(expiring.secret_id_expiry().is_some());
    assert_eq!(expiring.has_unlimited_uses(), Some(true));
    assert_eq!(next_login(ok(LIMITED)).await.has_unlimited_uses(), Some(false));
    assert!(matches!(next_login(ambiguous_403()).await, NextLogin::Untested(_)));
    assert_eq!(next_login(Reply::Unreachable).await, NextLogin::Unknown);
}

#[tokio::test(start_paused = true)]
async fn a_secret_id_is_reported_before_it_expires() {
    for (days_left, level) in [(8, Level::Ok), (6, Level::Warning)] {
        let expiry = node_time().plus(Duration::from_secs(days_left * 86_400)).to_rfc3339();
        let data = json!({ "creation_time": "2000-01-01T00:00:00Z", "expiration_time": expiry });
        let (cluster, _) = cluster_with_lookup(ok(json!({ "data": data }).to_string()));
        wait_seconds(1).await;
        assert_eq!(finding(&cluster.token_state()).level, level, "{days_left} days");
    }
}

#[tokio::test(start_paused = true)]
async fn the_active_node_has_one_second_to_respond() {
    let failover = ClusterService::new(tower::service_fn(|call: Call| async move {
        assert_eq!(call.node, RequiredNode::Active);
        assert_eq!(call.deadline.remaining(), Duration::from_secs(1));
        Ok(testing::response(call.verb, 200, UNLIMITED))
    }));
    let client = Client { settings: testing::settings(app_role()), failover, pace: Arc::default() };
    client.look_up_secret_id("/v1/path", "{}".into(), &new_token().value).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn lookups_back_off_during_an_outage() {
    let (_cluster, scripted) = cluster_with_lookup(Reply::Unreachable);
    wait_seconds(60).await;
    assert_eq!(scripted.count(Verb::LookupSecretId), 4, "after 0, 5, 15 and 35 seconds");
}

#[tokio::test(start_paused = true)]
async fn lookups_do_not_back_off_while_a_request_is_denied() {
    let (cluster, scripted) = cluster_with_lookup(Reply::Unreachable);
    cluster.call(decrypt(default_deadline())).await.unwrap_err();
    wait_seconds(60).await;
    assert_eq!(scripted.count(Verb::LookupSecretId), 13, "every five seconds");
}

#[tokio::test(start_paused = true)]
async fn there_is_no_lookup_without_a_secret_id_or_with_a_token_that_has_a_use_limit() {
    for (auth, reply, expected) in [
        (testing::login_with("cert", "cert", []), testing::login("t", 90, true), NextLogin::Works),
        (app_role(), limited_login(), NextLogin::Unknown),
    ] {
        let (cluster, scripted) = testing::cluster(auth, move |_| reply.clone());
        wait_seconds(10).await;
        assert_eq!(scripted.count(Verb::LookupSecretId), 0);
        assert_eq!(cluster.token_state().next_login, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_revoked_token_is_replaced_without_a_call() {
    let (cluster, _, vault) = cluster_with_app_role(3_600, true);
    wait_seconds(10).await;
    vault.revoke_all();
    wait_seconds(300).await;
    assert_eq!(token_in_use(&cluster), "t2");
}
