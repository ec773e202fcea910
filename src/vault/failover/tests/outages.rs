//! Tests calls during outages and elections, and the load that they put on Vault.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

#[tokio::test(start_paused = true)]
async fn calls_wait_for_the_end_of_a_short_outage() {
    for behavior in [Behavior::IsDown, Behavior::Responds(NO_LEADER), Behavior::Responds(SEALED)] {
        let end = Instant::now() + ms(1_700);
        let outage = behavior.clone();
        let vault = ScriptedCluster::new(3, move |_, _| {
            if Instant::now() < end { outage.clone() } else { Behavior::Responds(SUCCESS) }
        })
        .await;
        assert_eq!(vault.count_successful_calls(40).await, 40, "{behavior:?}");
    }
}

/// One of three nodes is down, and their load balancer has not noticed it.
#[tokio::test(start_paused = true)]
async fn calls_succeed_despite_a_dead_node_behind_a_load_balancer() {
    let random = Mutex::new(StdRng::seed_from_u64(1));
    let vault =
        ScriptedCluster::new(1, move |_, _| match random.lock().unwrap().random_range(0..3) {
            0 => Behavior::IsDown,
            _ => Behavior::SucceedsAfter(5),
        })
        .await;
    for _ in 0..5_000 {
        assert_eq!(vault.count_successful_calls(2).await, 2);
    }
}

/// Two of three nodes behind a load balancer are standbys that do not forward requests.
#[tokio::test(start_paused = true)]
async fn calls_succeed_despite_redirecting_standbys_behind_a_load_balancer() {
    let random = Mutex::new(StdRng::seed_from_u64(1));
    let vault =
        ScriptedCluster::new(1, move |_, _| match random.lock().unwrap().random_range(0..3) {
            0 => Behavior::SucceedsAfter(2),
            _ => Behavior::RespondsAfter(2, REDIRECT),
        })
        .await;
    for _ in 0..1_000 {
        assert_eq!(vault.count_successful_calls(4).await, 4);
    }
    assert!(vault.endpoint(0).health.state().redirects.persistent_redirect().is_some());
}

/// During an election, OpenBao's standbys serve Transit requests, but redirect the requests that
/// need the active node.
#[tokio::test(start_paused = true)]
async fn an_election_behind_a_load_balancer_causes_one_burst_of_retries() {
    let vault = ScriptedCluster::new(1, |_, _| Behavior::CannotForward).await;
    for _ in 0..100 {
        vault.assume_openbao();
        vault.send(new_call(Verb::ReadKey, RequiredNode::Active)).await.unwrap_err();
        vault.call().await.unwrap();
    }
    // The loop made 200 calls. Any further requests are retries.
    let extra = vault.take_requested().len() - 200;
    assert!((1..=30).contains(&extra), "{extra}");
}

#[tokio::test(start_paused = true)]
async fn a_health_check_does_not_turn_a_response_into_a_timeout() {
    let vault = ScriptedCluster::new(1, |_, _| Behavior::Responds(NO_LEADER)).await;
    vault.call().await.unwrap_err();
    vault.endpoint(0).health.record_check(Ok(Role::Standby.into()), ms(1));
    let errors = vault.endpoints.errors(&Fault::Deadline);
    assert!(errors[0].to_string().contains("has no active node"), "{errors:?}");
}

#[tokio::test(start_paused = true)]
async fn an_outage_does_not_cause_a_retry_storm() {
    for behavior in [
        Behavior::IsDown,
        Behavior::Responds(NO_LEADER),
        Behavior::Responds(SEALED),
        Behavior::Responds(REDIRECT),
        Behavior::Responds(BAD_GATEWAY),
        Behavior::RespondsAfter(5, BAD_GATEWAY),
    ] {
        let outage = behavior.clone();
        let vault = ScriptedCluster::new(3, move |_, _| outage.clone()).await;
        vault.count_successful_calls(16).await;
        vault.take_requested();
        let started = Instant::now();
        while started.elapsed() < ms(30_000) {
            assert_eq!(vault.count_successful_calls(16).await, 0);
        }
        let per_second = vault.take_requested().len() / 30;
        assert!(per_second <= 12, "{per_second} requests per second: {behavior:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_error_names_each_endpoint() {
    let vault = ScriptedCluster::new(3, |index, _| match index {
        0 => Behavior::Hangs,
        1 => Behavior::IsDown,
        _ => Behavior::Responds(SEALED),
    })
    .await;
    for _ in 0..5 {
        let started = Instant::now();
        let error = vault.call().await.unwrap_err();
        assert_eq!(error.kind, CallErrorKind::Unavailable);
        assert!(started.elapsed() <= ms(3_000));
        let text = error.to_string();
        for part in ["127.0.0.0:8200: ", "connection refused", "is sealed"] {
            assert!(text.contains(part), "{text}");
        }
    }
    let frozen = ScriptedCluster::new(2, |_, _| Behavior::Hangs).await;
    assert_eq!(frozen.call().await.unwrap_err().kind, CallErrorKind::Deadline);
}

#[tokio::test(start_paused = true)]
async fn rate_limit_delays_are_honored() {
    let vault = ScriptedCluster::new(1, |_, earlier_requests| {
        Behavior::Responds(if earlier_requests == 0 { RATE_LIMITED } else { SUCCESS })
    })
    .await;
    let started = Instant::now();
    vault.call().await.unwrap();
    assert_eq!(started.elapsed(), ms(1_000));
}
