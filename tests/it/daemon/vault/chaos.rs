//! Faults while callers use the daemon with kube-apiserver's deadline.

use lab::chaos::{Group, run_short};

use crate::DAEMON;

/// The groups run one at a time. Each has a three-node cluster under load, and several of them at once would
/// starve each other's elections on two cores. `cargo run --bin lab -- chaos --only NAME` runs a single fault.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: uses a short deadline"]
async fn no_call_fails_while_a_vault_node_can_serve() -> lab::Result {
    let mut failures = Vec::new();
    for group in
        [Group::Network, Group::Nodes, Group::Trust, Group::LoadBalancer, Group::HighConcurrency]
    {
        failures.extend(run_short(DAEMON, group).await.err());
    }
    assert!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: uses a short deadline"]
async fn an_outage_is_reported_in_time_and_calls_recover() -> lab::Result {
    run_short(DAEMON, Group::Outage).await
}
