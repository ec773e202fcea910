//! Tests where a login is sent, when it is repeated, and when a token counts as rejected.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_login_is_repeated_only_if_vault_cannot_have_processed_it() {
    for (behavior, requested) in [
        (Behavior::RefusesConnection, &[0, 1][..]),
        (Behavior::Responds(NO_LEADER), &[0, 1]),
        (Behavior::ResetsConnection, &[0]),
        (Behavior::Responds(BAD_GATEWAY), &[0]),
    ] {
        let first = behavior.clone();
        let vault = ScriptedCluster::new(2, move |index, _| match index {
            0 => first.clone(),
            _ => Behavior::Responds(SUCCESS),
        })
        .await;
        let result = vault.send(new_call(Verb::Login, RequiredNode::Any)).await;
        assert_eq!(
            (result.is_ok(), vault.take_requested()),
            (requested.len() > 1, requested.to_vec()),
            "{behavior:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn after_an_ambiguous_403_a_login_is_not_repeated_and_the_next_one_goes_elsewhere() {
    let roles = [Role::Active, Role::Standby];
    let script =
        |endpoint, _| if endpoint == 0 { Behavior::Forbids } else { Behavior::Responds(SUCCESS) };
    let vault = ScriptedCluster::with_roles(&roles, script).await;
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap_err();
    assert_eq!(vault.take_requested(), [0]);
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap();
    assert_eq!(vault.take_requested(), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_call_skips_the_endpoints_that_a_proxy_blocks() {
    let script =
        |endpoint, _| if endpoint < 2 { Behavior::Forbids } else { Behavior::Responds(SUCCESS) };
    ScriptedCluster::new(3, script).await.call().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_login_goes_to_the_active_node() {
    let roles = [Role::Standby, Role::Active];
    let vault = ScriptedCluster::with_roles(&roles, |_, _| Behavior::Responds(SUCCESS)).await;
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap();
    assert_eq!(vault.take_requested(), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_standby_forwards_even_the_first_login() {
    let vault = ScriptedCluster::with_roles(&[Role::Standby], |_, _| Behavior::Lags).await;
    vault.record_openbao_health_checks();
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap();
    assert_eq!(vault.take_requested(), [0]);
}

/// The lookup directly follows the login, so no Transit response has supplied an index yet.
#[tokio::test(start_paused = true)]
async fn a_standby_forwards_the_first_lookup_of_the_secret_id() {
    let vault = ScriptedCluster::with_roles(&[Role::Standby], |_, _| Behavior::Lags).await;
    vault.record_openbao_health_checks();
    vault.send(new_call(Verb::LookupSecretId, RequiredNode::Active)).await.unwrap();
}

/// If the rejection did not count as final, the login would be repeated, and would count toward
/// Vault's lockout again.
#[tokio::test(start_paused = true)]
async fn the_rejection_of_a_forwarded_login_is_final() {
    let vault =
        ScriptedCluster::with_roles(&[Role::Standby], |_, _| Behavior::Responds(STALE)).await;
    vault.record_openbao_health_checks();
    let error = vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap_err();
    assert!(matches!(error.kind, CallErrorKind::Refused { .. }), "{error}");
    assert_eq!(vault.take_requested(), [0]);
}

/// Behind a load balancer, the login may have reached a standby and the health check the active
/// node.
#[tokio::test(start_paused = true)]
async fn a_rejected_login_is_not_final_unless_it_was_forwarded() {
    let vault =
        ScriptedCluster::with_roles(
            &[Role::Active],
            |_, earlier_requests| match earlier_requests {
                0 => Behavior::Responds(STALE),
                _ => Behavior::ReportsOpenBao,
            },
        )
        .await;
    let error = vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap_err();
    assert_eq!(error.kind, CallErrorKind::Unconfirmed, "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_login_that_times_out_counts_against_its_endpoint() {
    let vault = ScriptedCluster::with_roles(&[Role::Active], |_, _| Behavior::Hangs).await;
    vault.record_openbao_health_checks();
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap_err();
    assert_eq!(vault.endpoint(0).health.state().last_error, Some(Fault::Deadline));
}

#[tokio::test(start_paused = true)]
async fn a_login_is_repeated_without_an_index_that_was_rejected() {
    let vault = ScriptedCluster::with_roles(&[Role::Active], |_, _| Behavior::RejectsIndex).await;
    vault.record_openbao_health_checks();
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap();
    assert_eq!(vault.take_requested(), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_token_rejection_must_be_confirmed_by_a_second_endpoint() {
    let vault = ScriptedCluster::new(3, |_, _| Behavior::Responds(TOKEN_REJECTED)).await;
    assert_eq!(vault.call().await.unwrap_err().kind, CallErrorKind::TokenRejected);
    assert_eq!(vault.take_requested().len(), 2);
    // Only the first endpoint rejects the token, as a lagging standby would.
    let vault = ScriptedCluster::new(3, |index, _| {
        Behavior::Responds(if index == 0 { TOKEN_REJECTED } else { SUCCESS })
    })
    .await;
    vault.call().await.unwrap();
    // One endpoint hangs and cannot confirm, but the call does not wait until its deadline.
    let vault = ScriptedCluster::new(2, |index, _| match index {
        0 => Behavior::Hangs,
        _ => Behavior::Responds(TOKEN_REJECTED),
    })
    .await;
    let started = Instant::now();
    assert_eq!(vault.call().await.unwrap_err().kind, CallErrorKind::TokenRejected);
    assert!(started.elapsed() < ms(1_500), "{:?}", started.elapsed());
}
