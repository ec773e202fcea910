//! Tests calls to nodes that may lag behind the active node.

use super::*;

#[tokio::test(start_paused = true)]
async fn only_a_rejection_by_the_active_node_is_final() {
    use Role::{Active, Standby, Unknown};
    for (roles, is_openbao, expected) in [
        ([Standby, Standby, Active], false, true),
        ([Standby, Standby, Active], true, true),
        ([Standby, Standby, Standby], false, false),
        ([Standby, Standby, Standby], true, true), // the standbys forward the request
        ([Unknown, Unknown, Unknown], false, false),
        ([Unknown, Unknown, Unknown], true, true),
    ] {
        let vault = ScriptedCluster::with_roles(&roles, |_, _| Behavior::Responds(STALE)).await;
        if is_openbao {
            vault.assume_openbao();
        }
        let started = Instant::now();
        assert_eq!(is_final(vault.call().await), expected, "{roles:?} {is_openbao}");
        assert!(started.elapsed() < ms(500), "{roles:?}: {:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn the_active_node_serves_a_call_that_a_lagging_standby_rejects() {
    for is_openbao in [false, true] {
        let roles = [Role::Standby, Role::Active];
        let vault = ScriptedCluster::with_roles(&roles, |index, _| match index {
            0 => Behavior::Lags,
            _ => Behavior::Responds(SUCCESS),
        })
        .await;
        if is_openbao {
            vault.assume_openbao();
        }
        assert_eq!(vault.call().await.unwrap().status, SUCCESS);
        assert_eq!(vault.take_requested(), [0, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn behind_a_load_balancer_a_request_is_forwarded() {
    let vault = ScriptedCluster::with_roles(&[Role::Standby], |_, _| Behavior::Lags).await;
    assert!(!is_final(vault.call().await));
    vault.assume_openbao();
    let started = Instant::now();
    assert_eq!(vault.call().await.unwrap().status, SUCCESS);
    assert_eq!(started.elapsed(), ms(0));
}

#[tokio::test(start_paused = true)]
async fn two_concurrent_rejections_are_confirmed() {
    let vault =
        ScriptedCluster::with_roles(&[Role::Standby], |_, _| Behavior::RespondsAfter(120, STALE))
            .await;
    vault.assume_openbao();
    assert!(is_final(vault.call().await));
    assert_eq!(vault.take_requested().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn vault_community_responses_always_come_from_the_active_node() {
    use Role::{Active, Standby};
    for roles in [&[Standby][..], &[Standby, Standby], &[Active]] {
        let vault = ScriptedCluster::with_roles(roles, |_, _| Behavior::Responds(STALE)).await;
        vault.assume_vault_community();
        let response = vault.send(new_call(Verb::Decrypt, RequiredNode::Active)).await;
        assert!(is_final(response), "{roles:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_an_up_to_date_standby_is_found() {
    let roles = [Role::Standby, Role::Standby];
    let vault = ScriptedCluster::with_roles(&roles, |index, _| match index {
        0 => Behavior::HasNoLeader(STALE),
        _ => Behavior::HasNoLeader(SUCCESS),
    })
    .await;
    vault.assume_openbao();
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), endpoint_name(1));
}

#[tokio::test(start_paused = true)]
async fn a_rejection_by_a_former_active_node_is_not_final() {
    let vault = ScriptedCluster::with_roles(&[Role::Active, Role::Standby], |_, _| {
        Behavior::Responds(STALE)
    })
    .await;
    vault.roles.lock().unwrap()[0] = Role::Standby;
    assert!(!is_final(vault.call().await));
}

#[tokio::test(start_paused = true)]
async fn a_hanging_active_node_does_not_block_the_standbys() {
    let roles = [Role::Standby, Role::Standby, Role::Active];
    let caught_up = Instant::now() + ms(130);
    let vault = ScriptedCluster::with_roles(&roles, move |index, _| match index {
        2 => Behavior::Hangs,
        _ => Behavior::Responds(if Instant::now() < caught_up { STALE } else { SUCCESS }),
    })
    .await;
    let started = Instant::now();
    vault.call().await.unwrap();
    assert!(started.elapsed() < ms(2_000), "{:?}", started.elapsed());
}

/// Only a few calls may hedge at the same time. The calls that wait for the election must not use
/// up that allowance.
#[tokio::test(start_paused = true)]
async fn light_traffic_survives_an_election_after_the_leader_hangs() {
    for interval in [200, 400, 1_000] {
        let frozen = Instant::now() + ms(5_000);
        let roles = [Role::Active, Role::Standby, Role::Standby];
        let vault = ScriptedCluster::with_roles(&roles, move |index, _| match index {
            _ if Instant::now() < frozen => Behavior::Responds(SUCCESS),
            0 => Behavior::Hangs,
            _ if Instant::now() < frozen + ms(2_000) => Behavior::Responds(NO_LEADER),
            _ => Behavior::Responds(SUCCESS),
        })
        .await;
        // Five calls per second, in bursts of one, two or five, depending on `interval`.
        let calls = (0..12_000).step_by(200).map(async |n: u64| {
            tokio::time::sleep(ms(n / interval * interval)).await;
            vault.call().await.is_ok()
        });
        let succeeded = futures_util::future::join_all(calls).await;
        assert_eq!(succeeded, vec![true; 60], "every {interval} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cloned_cluster_is_used_only_to_decrypt() {
    let vault = ScriptedCluster::with_roles(&[Role::Active, Role::Active], |index, _| {
        if index == 0 { Behavior::SucceedsAfter(1_000) } else { Behavior::Responds(SUCCESS) }
    })
    .await;
    record_clone(&vault.endpoints, 0, 1);
    let encrypted = vault.send(new_call(Verb::Encrypt, RequiredNode::Any)).await.unwrap();
    assert_eq!(
        (encrypted.endpoint.as_str(), vault.take_requested()),
        (&*endpoint_name(0), vec![0, 0])
    );
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), endpoint_name(1));
}

#[tokio::test(start_paused = true)]
async fn only_the_active_node_serves_a_request_that_requires_it() {
    use Role::{Active, Standby, Unknown};
    for (roles, is_openbao, requested) in [
        ([Standby, Active], false, Some(1)),
        ([Standby, Active], true, Some(1)),
        ([Standby, Standby], true, Some(0)),
        ([Standby, Standby], false, None),
        ([Unknown, Unknown], false, None),
    ] {
        let vault = ScriptedCluster::with_roles(&roles, |_, _| Behavior::Responds(SUCCESS)).await;
        if is_openbao {
            vault.assume_openbao();
        }
        let started = Instant::now();
        let result = vault.send(new_call(Verb::ReadKey, RequiredNode::Active)).await;
        assert_eq!(
            result.is_ok_and(|response| response.is_from_active),
            requested.is_some(),
            "{roles:?}"
        );
        assert_eq!(vault.take_requested(), requested.into_iter().collect::<Vec<_>>(), "{roles:?}");
        assert_eq!(started.elapsed(), ms(0), "{roles:?}");
    }
}
