//! Tests which node may serve an attempt, and when a standby is asked to forward it.

use super::Behavior::{
    CannotForward, Fails, Lags, RefusesConnection, RejectsIndex, Responds, SucceedsAfter,
};
use super::*;
use crate::vault::testing::record_node;

#[tokio::test(start_paused = true)]
async fn another_vault_cluster_is_used_only_while_the_first_is_down() {
    let vault = ScriptedCluster::new(2, |_, _| SucceedsAfter(1_000)).await;
    record_node(&vault.endpoint(0), Role::Active, "first");
    record_node(&vault.endpoint(1), Role::Active, "second");
    vault.call().await.unwrap();
    assert_eq!(vault.take_requested(), [0, 0], "the hedge stays in the same cluster");

    vault.endpoint(0).health.record_failure(Fault::Deadline, OpenCircuit::Immediately);
    vault.call().await.unwrap();
    assert_eq!(vault.take_requested(), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_clone_decrypts_a_ciphertext_that_the_first_cluster_rejects() {
    let vault = ScriptedCluster::with_behaviors([Responds(STALE), Responds(SUCCESS)]).await;
    vault.assume_openbao();
    record_clone(&vault.endpoints, 0, 1);
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), endpoint_name(1));
}

#[tokio::test(start_paused = true)]
async fn a_clone_does_not_serve_a_call_that_requires_the_active_node() {
    let vault = ScriptedCluster::with_behaviors([Responds(STALE), Responds(SUCCESS)]).await;
    vault.assume_openbao();
    record_clone(&vault.endpoints, 0, 1);
    assert!(is_final(vault.send(new_call(Verb::Decrypt, RequiredNode::Active)).await));
}

#[tokio::test(start_paused = true)]
async fn only_logins_and_calls_for_the_active_node_wait_for_the_first_health_check() {
    for (verb, node, waits) in [
        (Verb::Decrypt, RequiredNode::Any, false),
        (Verb::Decrypt, RequiredNode::Active, true),
        (Verb::Login, RequiredNode::Any, true),
    ] {
        let vault = ScriptedCluster::start(&[Role::Active], |_, _| Responds(SUCCESS));
        vault.send(new_call(verb, node)).await.unwrap();
        assert_eq!(vault.endpoint(0).health.state().is_checked, waits, "{verb:?} {node:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_requires_the_active_node_waits_for_its_circuit_breaker() {
    let vault = ScriptedCluster::with_roles(&[Role::Active], |_, _| Responds(SUCCESS)).await;
    vault.endpoint(0).health.record_failure(Fault::Deadline, OpenCircuit::Immediately);
    vault.send(new_call(Verb::ReadKey, RequiredNode::Active)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_call_that_requires_the_active_node_may_take_until_its_deadline() {
    let vault = ScriptedCluster::with_roles(&[Role::Active], |_, _| SucceedsAfter(2_999)).await;
    vault.send(new_call(Verb::ReadKey, RequiredNode::Active)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_a_call_that_requires_the_active_node_is_forwarded() {
    let vault = ScriptedCluster::with_behaviors([RefusesConnection, Lags]).await;
    vault.assume_openbao();
    vault.send(new_call(Verb::Decrypt, RequiredNode::Active)).await.unwrap();
    assert_eq!(vault.take_requested(), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn the_retry_after_an_hsm_error_is_not_forwarded() {
    let vault = ScriptedCluster::with_behaviors([Responds(HSM_ERROR), CannotForward]).await;
    vault.assume_openbao();
    vault.call().await.unwrap();
    assert_eq!(vault.take_requested(), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_a_login_is_forwarded_even_if_health_checks_are_blocked() {
    let lacks_auth_mount = Fails(Fault::Stale(VaultRefusal::PolicyDenied));
    let vault = ScriptedCluster::with_sequence([lacks_auth_mount, Lags]).await;
    vault.assume_openbao();
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_first_attempt_of_a_transit_request_is_not_forwarded() {
    let vault = ScriptedCluster::with_behaviors([RejectsIndex]).await;
    vault.record_openbao_health_checks();
    vault.call().await.unwrap();
    assert_eq!(vault.take_requested(), [0]);
}

#[tokio::test(start_paused = true)]
async fn a_login_has_no_index_unless_the_server_supports_it() {
    let vault = ScriptedCluster::with_behaviors([RejectsIndex]).await;
    record_node(&vault.endpoint(0), Role::Standby, "c");
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap();
    assert_eq!(vault.take_requested(), [0]);
}
