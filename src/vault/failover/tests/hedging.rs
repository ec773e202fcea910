//! Tests when a slow attempt is hedged, and the limits that protect a struggling Vault.

use super::Behavior::{Hangs, RefusesConnection, Responds, SucceedsAfter};
use super::*;

#[tokio::test(start_paused = true)]
async fn a_call_waits_at_three_endpoints_at_most_and_reconnects_once_per_second() {
    let vault = ScriptedCluster::new(4, |_, _| Hangs).await;
    let observe = async {
        let mut requested = Vec::new();
        for _ in 0..3 {
            tokio::time::sleep(ms(1_000)).await;
            requested.push(vault.take_requested());
        }
        requested
    };
    let (result, requested) = tokio::join!(vault.call(), observe);
    result.unwrap_err();
    assert_eq!(requested, [vec![0, 1, 2], vec![0], vec![1]]);
}

#[tokio::test(start_paused = true)]
async fn at_most_three_calls_hedge_at_the_same_time() {
    for count in 1..=3 {
        for (calls, hedging_calls) in [(2, 2), (3, 3), (4, 3), (20, 3)] {
            let vault = ScriptedCluster::new(count, |_, _| SucceedsAfter(1_010)).await;
            assert_eq!(vault.count_successful_calls(calls).await, calls);
            // A call that hedges makes two more attempts.
            let requests = vault.take_requested().len();
            assert_eq!(requests, calls + 2 * hedging_calls, "{calls} calls, {count} endpoints");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_fourth_call_hedges_once_another_call_has_finished() {
    let vault =
        ScriptedCluster::with_sequence([Hangs, Hangs, Hangs, Hangs, SucceedsAfter(40)]).await;
    assert_eq!(vault.count_successful_calls(4).await, 4);
}

#[tokio::test(start_paused = true)]
async fn a_login_is_never_hedged() {
    let vault = ScriptedCluster::new(2, |_, _| SucceedsAfter(2_000)).await;
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap();
    assert_eq!(vault.take_requested(), [0]);
}

#[tokio::test(start_paused = true)]
async fn the_circuit_breaker_limits_the_retries_of_a_failed_hedge() {
    let vault = ScriptedCluster::with_sequence([SucceedsAfter(1_000), RefusesConnection]).await;
    vault.call().await.unwrap();
    assert_eq!(vault.take_requested().len(), 1 + 5, "five failures open the circuit");
}

#[tokio::test(start_paused = true)]
async fn a_change_of_availability_does_not_start_a_hedge() {
    let vault = ScriptedCluster::new(2, |_, _| SucceedsAfter(50)).await;
    let (result, ()) = tokio::join!(vault.call(), vault.change_availability_after(ms(10)));
    result.unwrap();
    assert_eq!(vault.take_requested(), [0]);
}

#[tokio::test(start_paused = true)]
async fn the_hedge_delay_follows_the_latency_between_50_ms_and_one_second() {
    for (latency, hedge_delay) in [(1, 50), (2_000, 1_000)] {
        let hangs_at = Instant::now() + ms(100_000);
        let vault = ScriptedCluster::new(1, move |_, _| match Instant::now() {
            now if now < hangs_at => SucceedsAfter(latency),
            now if now == hangs_at => Hangs,
            _ => Responds(SUCCESS),
        })
        .await;
        for _ in 0..40 {
            vault.call().await.unwrap();
        }

        sleep_until(hangs_at).await;
        vault.call().await.unwrap();
        assert_eq!(hangs_at.elapsed(), ms(hedge_delay));
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_attempt_that_is_clearly_slower_than_the_winner_counts_as_a_failure() {
    let vault =
        ScriptedCluster::with_behaviors([RefusesConnection, Hangs, SucceedsAfter(150), Hangs])
            .await;
    vault.call().await.unwrap();
    assert_eq!(vault.take_requested(), [0, 1, 2, 3]);

    let last_error = |index| vault.endpoint(index).health.state().last_error;
    assert!(matches!(last_error(0), Some(Fault::Unreachable(_))), "it had already failed");
    assert!(matches!(last_error(1), Some(Fault::Connection(_))));
    assert_eq!(last_error(3), None, "it started after the winner");
}

#[tokio::test(start_paused = true)]
async fn a_slow_attempt_does_not_count_against_the_endpoint_that_won() {
    let vault = ScriptedCluster::with_sequence([Hangs, Responds(SUCCESS)]).await;
    vault.call().await.unwrap();
    assert_eq!(vault.endpoint(0).health.state().last_error, None);
}
