//! Tests whether a call continues after a failed attempt, and after what delay.

use super::Behavior::{Fails, Forbids, RefusesConnection, ResetsConnection, Responds};
use super::*;

const LOCKED: Behavior = Fails(Fault::Locked(503));

#[tokio::test(start_paused = true)]
async fn the_retry_delay_depends_on_the_fault() {
    let redirect_to = |target: &str| Fails(Fault::Redirected { target: target.to_owned() });
    for (behavior, delay) in [
        (RefusesConnection, 150),
        (Fails(Fault::Stale(VaultRefusal::BadRequest(String::new()))), 150),
        (Responds(RATE_LIMITED), 1_000),
        (redirect_to("https://unlisted:8200"), 5),
        (redirect_to("https://127.0.0.1:8200"), 250), // the second endpoint
    ] {
        let first = behavior.clone();
        let vault = ScriptedCluster::new(2, move |index, earlier_requests| match index {
            0 if earlier_requests == 0 => first.clone(),
            0 => Responds(SUCCESS),
            _ => LOCKED,
        })
        .await;
        let started = Instant::now();
        // Unlike a Transit request, a token lookup starts no backoff in the circuit breaker.
        vault.send(new_call(Verb::LookupSelf, RequiredNode::Any)).await.unwrap();
        assert_eq!(started.elapsed(), ms(delay), "{behavior:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_waits_for_a_retry_fails_shortly_before_its_deadline() {
    let vault = ScriptedCluster::with_behaviors([LOCKED]).await;
    let started = Instant::now();
    vault.call().await.unwrap_err();
    assert_eq!((vault.take_requested(), started.elapsed()), (vec![0], ms(2_900)));
}

#[tokio::test(start_paused = true)]
async fn a_change_of_availability_ends_the_retry_delay() {
    let vault = ScriptedCluster::with_sequence([LOCKED, Responds(SUCCESS)]).await;
    let started = Instant::now();
    let (result, ()) = tokio::join!(vault.call(), vault.change_availability_after(ms(10)));
    result.unwrap();
    assert_eq!(started.elapsed(), ms(10));
}

#[tokio::test(start_paused = true)]
async fn a_request_that_cannot_be_sent_is_not_retried() {
    let vault = ScriptedCluster::new(2, |_, _| Fails(Fault::Unsendable("invalid path"))).await;
    vault.call().await.unwrap_err();
    assert_eq!(vault.take_requested(), [0]);
}

#[tokio::test(start_paused = true)]
async fn a_token_rejection_by_the_only_endpoint_is_not_retried() {
    let vault = ScriptedCluster::with_behaviors([Responds(TOKEN_REJECTED)]).await;
    assert_eq!(vault.call().await.unwrap_err().kind, CallErrorKind::TokenRejected);
    assert_eq!(vault.take_requested(), [0]);
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_cannot_confirm_its_own_403() {
    for behavior in [Responds(TOKEN_REJECTED), Forbids] {
        let vault = ScriptedCluster::new(2, move |index, earlier_requests| match index {
            0 => behavior.clone(),
            _ if earlier_requests == 0 => RefusesConnection,
            _ => Responds(SUCCESS),
        })
        .await;
        vault.call().await.unwrap();
        assert_eq!(vault.take_requested(), [0, 1, 0, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_every_working_endpoint_forbids_is_retried_once() {
    for (second, requested) in [(Forbids, &[0, 1, 0][..]), (Responds(SEALED), &[0, 0])] {
        let vault = ScriptedCluster::with_behaviors([Forbids, second]).await;
        vault.call().await.unwrap_err();
        assert_eq!(vault.take_requested(), requested);
    }
}

#[tokio::test(start_paused = true)]
async fn a_forbidden_trial_request_is_retried() {
    let vault = ScriptedCluster::with_sequence([Forbids, Responds(SUCCESS)]).await;
    vault.endpoint(0).health.record_failure(Fault::Deadline, OpenCircuit::Immediately);
    vault.call().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_hsm_error_is_not_final_while_another_node_is_unreachable() {
    let vault = ScriptedCluster::with_behaviors([Responds(HSM_ERROR), RefusesConnection]).await;
    assert_eq!(vault.call().await.unwrap_err().kind, CallErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn an_hsm_error_is_not_final_if_only_the_active_node_was_tried() {
    let roles = [Role::Active, Role::Standby];
    let vault = ScriptedCluster::with_roles(&roles, |_, _| Responds(HSM_ERROR)).await;
    let error = vault.send(new_call(Verb::Decrypt, RequiredNode::Active)).await.unwrap_err();
    assert_eq!(error.kind, CallErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn the_error_includes_the_endpoints_that_were_not_tried() {
    let vault = ScriptedCluster::new(2, |_, _| ResetsConnection).await;
    let error = vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap_err();
    let faults: Vec<_> = error.attempts.iter().map(|attempt| &attempt.fault).collect();
    assert!(matches!(faults[..], [Fault::Connection(_), Fault::NotTried(None)]), "{error}");
}
