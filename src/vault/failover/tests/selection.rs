//! Tests how calls get past an endpoint that fails or is slow.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_failed_attempt_is_retried_at_the_next_endpoint_immediately() {
    let vault = ScriptedCluster::new(3, |index, _| {
        if index == 0 { Behavior::RefusesConnection } else { Behavior::Responds(SUCCESS) }
    })
    .await;
    let started = Instant::now();
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), endpoint_name(1));
    assert_eq!((vault.take_requested(), started.elapsed()), (vec![0, 1], ms(0)));
    vault.call().await.unwrap();
    assert_eq!(vault.take_requested(), [1], "a failed endpoint is tried last for a while");
}

#[tokio::test(start_paused = true)]
async fn an_hsm_error_fails_over_to_another_node() {
    let roles = [Role::Active, Role::Standby, Role::Standby];
    let first_lacks_hsm =
        |index, _| Behavior::Responds(if index == 0 { HSM_ERROR } else { SUCCESS });
    let vault = ScriptedCluster::with_roles(&roles, first_lacks_hsm).await;
    vault.assume_openbao();
    for _ in 0..3 {
        assert_eq!(vault.call().await.unwrap().endpoint.as_str(), endpoint_name(1));
    }
    // The HSM error does not end the call while a slow node may still serve it.
    let slow = |index, _| {
        if index == 0 { Behavior::Responds(HSM_ERROR) } else { Behavior::SucceedsAfter(400) }
    };
    ScriptedCluster::with_roles(&roles, slow).await.call().await.unwrap();
    // If every node reports the HSM error, the rejection is final.
    let vault = ScriptedCluster::with_roles(&roles, |_, _| Behavior::Responds(HSM_ERROR)).await;
    let started = Instant::now();
    let error = vault.call().await.unwrap_err().to_string();
    assert!(
        error.contains("the request was rejected: failed to decrypt with external key"),
        "{error}"
    );
    assert!(started.elapsed() <= ms(300), "a call must not repeat this until its deadline");
}

#[tokio::test(start_paused = true)]
async fn a_slow_attempt_is_hedged_at_the_next_endpoint() {
    let vault = ScriptedCluster::new(3, |index, _| {
        if index == 0 { Behavior::Hangs } else { Behavior::Responds(SUCCESS) }
    })
    .await;
    let started = Instant::now();
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), endpoint_name(1));
    assert_eq!((vault.take_requested(), started.elapsed()), (vec![0, 1], ms(100)));
}

#[tokio::test(start_paused = true)]
async fn a_slow_attempt_is_hedged_at_the_same_endpoint_if_there_is_no_other() {
    // A load balancer routes the first request to a dead node.
    let vault = ScriptedCluster::new(1, |_, earlier_requests| {
        if earlier_requests == 0 { Behavior::Hangs } else { Behavior::Responds(SUCCESS) }
    })
    .await;
    let started = Instant::now();
    vault.call().await.unwrap();
    assert_eq!((vault.take_requested(), started.elapsed()), (vec![0, 0], ms(100)));
}

#[tokio::test(start_paused = true)]
async fn a_late_response_is_used_if_the_other_attempts_fail() {
    let vault = ScriptedCluster::new(3, |index, _| {
        if index == 0 { Behavior::SucceedsAfter(1_500) } else { Behavior::RefusesConnection }
    })
    .await;
    let started = Instant::now();
    vault.call().await.unwrap();
    assert_eq!(started.elapsed(), ms(1_500));
}

#[tokio::test(start_paused = true)]
async fn a_vault_that_is_slow_everywhere_is_still_used() {
    let vault = ScriptedCluster::new(3, |_, _| Behavior::SucceedsAfter(600)).await;
    for _ in 0..50 {
        vault.call().await.unwrap();
        assert!((0..3).all(|n| !vault.is_circuit_open(n)));
    }
    let requested = vault.take_requested().len();
    assert!(requested < 60, "{requested} requests for 50 calls");
}

#[tokio::test(start_paused = true)]
async fn a_hanging_endpoint_delays_only_a_few_calls() {
    let vault = ScriptedCluster::new(2, |index, _| {
        if index == 0 { Behavior::Hangs } else { Behavior::SucceedsAfter(2) }
    })
    .await;
    let mut slow = 0;
    for _ in 0..1_000 {
        let started = Instant::now();
        vault.call().await.unwrap();
        slow += u32::from(started.elapsed() > ms(10));
        tokio::time::sleep(ms(100)).await;
    }
    assert!(slow <= 5, "{slow} of 1,000 calls were slow");
}

#[tokio::test(start_paused = true)]
async fn calls_avoid_an_endpoint_that_became_slow() {
    let latency = Arc::new(AtomicU64::new(2));
    let script = Arc::clone(&latency);
    let vault = ScriptedCluster::new(2, move |index, _| {
        Behavior::SucceedsAfter(if index == 0 { script.load(Ordering::Relaxed) } else { 2 })
    })
    .await;
    let calls = async |count: usize| {
        for _ in 0..count {
            vault.call().await.unwrap();
            tokio::time::sleep(ms(100)).await;
        }
        vault.take_requested()
    };
    assert_eq!(calls(10).await, [0; 10]);
    latency.store(40, Ordering::Relaxed);
    assert_eq!(calls(50).await, [vec![0], vec![1; 49]].concat());
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_use_several_endpoints() {
    let vault = ScriptedCluster::new(3, |_, _| Behavior::SucceedsAfter(20)).await;
    for n in 0..3 {
        vault.endpoint(n).health.record_success(ms(20));
    }
    assert_eq!(vault.count_successful_calls(12).await, 12);
    let requested = vault.take_requested();
    for n in 0..3 {
        let count = requested.iter().filter(|requested| **requested == n).count();
        assert!((2..=6).contains(&count), "endpoint {n} received {count} requests");
    }
}

#[test]
fn endpoints_are_tried_in_order_of_preference() {
    let with_latency = |cost| {
        let mut state = State::default();
        state.latency = Some(ms(cost));
        state
    };
    let with_role = |role| {
        let mut state = State::default();
        state.role = role;
        state
    };
    let leader = with_role(Role::Active);
    let standby = with_role(Role::Standby);
    let any = State::default();
    let table = [
        ("as configured", vec![any.clone(), any.clone()], false, [0, 1]),
        (
            "closed circuits first",
            vec![any.clone().with_open_circuit(), any.clone()],
            false,
            [1, 0],
        ),
        ("standbys serve, too", vec![standby.clone(), leader.clone()], false, [0, 1]),
        ("the active node, if wanted", vec![standby.clone(), leader.clone()], true, [1, 0]),
        ("not if its circuit is open", vec![standby, leader.with_open_circuit()], true, [0, 1]),
        ("much faster", vec![with_latency(30), with_latency(14)], false, [1, 0]),
        ("a little faster", vec![with_latency(30), with_latency(15)], false, [0, 1]),
        ("a few milliseconds do not count", vec![with_latency(6), with_latency(1)], false, [0, 1]),
        ("an unknown latency may be low", vec![with_latency(40), any], false, [1, 0]),
    ];
    for (rule, states, prefers_active, expected) in table {
        let mut candidates: Vec<_> = states.into_iter().zip(0..).collect();
        sort_by_preference(&mut candidates, prefers_active);
        let order: Vec<_> = candidates.into_iter().map(|(_, index)| index).collect();
        assert_eq!(order, expected, "{rule}");
    }
}
