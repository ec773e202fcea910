//! Tests calls while pooled connections get no response, and new connections do.

use super::Behavior::{
    Hangs, HasSilentPool, IsDown, Lags, NeedsPool, RefusesConnection, Responds, SucceedsAfter,
};
use super::*;

fn silent_pool(new_connection: Behavior) -> Behavior {
    HasSilentPool(Box::new(new_connection))
}

#[tokio::test(start_paused = true)]
async fn the_third_attempt_is_the_first_on_a_new_connection() {
    for (count, requested) in [(1, [0, 0, 0]), (2, [0, 1, 0]), (3, [0, 1, 2]), (4, [0, 1, 2])] {
        let vault = ScriptedCluster::new(count, |_, _| silent_pool(Responds(SUCCESS))).await;
        let started = Instant::now();
        vault.call().await.unwrap();
        assert_eq!(vault.take_requested(), requested);
        assert_eq!(started.elapsed(), 2 * INITIAL_HEDGE_DELAY);
    }
}

/// The refusals open the circuit, so the stalled calls and the new ones compete for its trials.
#[tokio::test(start_paused = true)]
async fn calls_succeed_although_new_connections_are_refused_at_first() {
    for count in 1..=3 {
        let accepts_at = Instant::now() + ms(1_000);
        let vault = ScriptedCluster::new(count, move |_, _| {
            let is_refused = Instant::now() < accepts_at;
            silent_pool(if is_refused { RefusesConnection } else { Responds(SUCCESS) })
        })
        .await;
        let calls = (0..2_000).step_by(50).map(async |delay| {
            tokio::time::sleep(ms(delay)).await;
            vault.call().await.is_ok()
        });
        let succeeded = futures_util::future::join_all(calls).await;
        assert_eq!(succeeded, [true; 40], "{count} endpoints");
    }
}

#[tokio::test(start_paused = true)]
async fn a_trial_uses_a_new_connection_only_while_another_request_is_pending() {
    for (is_pending, requested) in [(true, &[0][..]), (false, &[0, 0])] {
        let vault = ScriptedCluster::with_behaviors([silent_pool(Responds(SUCCESS))]).await;
        let health = &vault.endpoint(0).health;
        let _pending = is_pending.then(|| health.try_acquire().unwrap());
        health.record_failure(Fault::Deadline, OpenCircuit::Immediately);
        vault.call().await.unwrap();
        assert_eq!(vault.take_requested(), requested);
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_endpoint_is_tried_again_if_the_others_cannot_serve() {
    let working = || silent_pool(Responds(SUCCESS));
    for other in [IsDown, Responds(SEALED), Behavior::Fails(Fault::Locked(503))] {
        let vault = ScriptedCluster::with_behaviors([working(), other]).await;
        vault.call().await.unwrap();
    }
    ScriptedCluster::with_behaviors([working(), working(), IsDown]).await.call().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_rejection_on_a_new_connection_is_retried_at_the_active_node() {
    let vault = ScriptedCluster::with_behaviors([silent_pool(Lags)]).await;
    vault.assume_openbao();
    vault.call().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn frozen_nodes_leave_an_attempt_for_the_node_that_recovers() {
    let outages = [IsDown, Responds(SEALED), Responds(NO_LEADER)];
    let cases = outages.into_iter().flat_map(|outage| [(1, outage.clone()), (2, outage)]);
    for (frozen_nodes, outage) in cases {
        let recovers_at = Instant::now() + ms(1_700);
        let vault = ScriptedCluster::new(frozen_nodes + 1, move |index, _| match index {
            _ if index < frozen_nodes => Hangs,
            _ if Instant::now() < recovers_at => outage.clone(),
            _ => Responds(SUCCESS),
        })
        .await;
        vault.call().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_connection_that_hangs_does_not_block_those_to_other_endpoints() {
    let working = || silent_pool(Responds(SUCCESS));
    ScriptedCluster::with_behaviors([Hangs, working()]).await.call().await.unwrap();
    for third in [Hangs, Behavior::Fails(Fault::Locked(503))] {
        let vault = ScriptedCluster::with_behaviors([working(), working(), third]).await;
        vault.call().await.unwrap();
    }
}

/// For example, the certificate of the third node has expired.
#[tokio::test(start_paused = true)]
async fn a_stalled_call_uses_the_pool_of_an_endpoint_that_refuses_new_connections() {
    ScriptedCluster::with_behaviors([Hangs, Hangs, NeedsPool]).await.call().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_lagging_standby_behind_the_same_address_does_not_cancel_a_slow_attempt() {
    let vault = ScriptedCluster::with_sequence([SucceedsAfter(1_000), Responds(STALE)]).await;
    vault.call().await.unwrap();
    assert_eq!(vault.take_requested(), [0, 0, 0]);
}

/// Otherwise, each silent connection in the pools of the first two endpoints would delay one call.
#[tokio::test(start_paused = true)]
async fn an_endpoint_that_was_overtaken_gets_a_new_connection_next_time() {
    let vault = ScriptedCluster::new(3, |_, _| silent_pool(Responds(SUCCESS))).await;
    vault.call().await.unwrap();
    vault.take_requested();
    for index in 1..3 {
        vault.endpoint(index).health.record_failure(Fault::Deadline, OpenCircuit::Immediately);
    }
    vault.call().await.unwrap();
    assert_eq!(vault.take_requested(), [0]);
}
