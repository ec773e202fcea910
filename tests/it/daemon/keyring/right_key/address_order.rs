//! With two clusters in `addr`, their order decides, and not which one responds first.

use std::time::Duration;

use lab::{Daemon, FaultProxy, Gate, RELOAD_SUCCEEDED};
use tokio::time::Instant;

use super::{
    Credential, Node, Refusal, Vaults, encryptions, expect_key_of, expect_refusal, known_keys,
    primary_and_replica, ready_daemon, vault_with_key,
};
use crate::DAEMON;

/// Longer than the delay before a hedge, and much shorter than the timeout of a health check.
const DELAY: Duration = Duration::from_millis(400);

/// The longest time for a first start: about two seconds for the first health checks, and a margin
/// for a busy machine.
const START_LIMIT: Duration = Duration::from_secs(5);

/// Starts a proxy that delays the responses of the server at `address`.
async fn slow_proxy(address: &str) -> lab::Result<FaultProxy> {
    let proxy = FaultProxy::start(address).await?;
    proxy.delay(DELAY);
    Ok(proxy)
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_new_node_without_an_entry_does_not_adopt_the_faster_cluster() -> lab::Result {
    let vaults = Vaults::with_recreated_key().await?;
    let slow = slow_proxy(vaults.original.http()).await?;
    let addresses = [&slow.url("http"), vaults.rebuilt.http()];
    let node = Node::new()?;
    let daemon = Daemon::start(DAEMON, node.config(&addresses, Credential::Token)).await?;
    expect_refusal(&daemon, Refusal::Unidentified, &addresses).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_new_node_with_an_entry_uses_the_slower_original() -> lab::Result {
    let vaults = Vaults::with_recreated_key().await?;
    let slow = slow_proxy(vaults.original.http()).await?;
    let node = Node::new()?;
    let config = node.config(&[&slow.url("http"), vaults.rebuilt.http()], Credential::AppRole);
    let daemon =
        Daemon::start(DAEMON, config.with("knownKeys", vaults.known_keys().await?)).await?;
    expect_key_of(vaults.original.admin(), &daemon).await?;
    assert_eq!(encryptions(&vaults.rebuilt), 0, "{}", daemon.log());
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_start_does_not_encrypt_at_a_faster_replica() -> lab::Result {
    let (primary, replica) = primary_and_replica().await?;
    let slow = slow_proxy(primary.http()).await?;
    let node = Node::new()?;
    let config = node.config(&[&slow.url("http"), replica.http()], Credential::Token);
    let config = config.with("knownKeys", known_keys(primary.admin(), 1).await?);
    let daemon = Daemon::start(DAEMON, config).await?;
    expect_key_of(primary.admin(), &daemon).await?;
    assert_eq!(encryptions(&replica), 0, "{}", daemon.log());
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_reload_does_not_encrypt_at_a_faster_replica() -> lab::Result {
    let (primary, replica) = primary_and_replica().await?;
    let slow = slow_proxy(primary.http()).await?;
    let node = Node::new()?;
    let config = node.config(&[primary.http()], Credential::Token);
    let daemon = ready_daemon(&config).await?;
    daemon.reload(config.addresses(&[&slow.url("http"), replica.http()]), RELOAD_SUCCEEDED).await?;
    expect_key_of(primary.admin(), &daemon).await?;
    assert_eq!(encryptions(&replica), 0, "{}", daemon.log());
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_faster_cluster_with_another_key_does_not_block_a_reload() -> lab::Result {
    let vaults = Vaults::with_recreated_key().await?;
    let slow = slow_proxy(vaults.original.http()).await?;
    let node = Node::new()?;
    let config = node.config(&[vaults.original.http()], Credential::Token);
    let daemon = ready_daemon(&config).await?;
    let both = config.addresses(&[&slow.url("http"), vaults.rebuilt.http()]);
    daemon.reload(both, RELOAD_SUCCEEDED).await?;
    expect_key_of(vaults.original.admin(), &daemon).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_dead_or_hanging_address_delays_a_first_start_only_briefly() -> lab::Result {
    let vault = vault_with_key().await?;
    for gate in [Gate::Refuse, Gate::Unreachable, Gate::Open] {
        let broken = FaultProxy::start(vault.http()).await?;
        broken.blackhole();
        broken.gate(gate).await?;
        let node = Node::new()?;
        let config = node.config(&[&broken.url("http"), vault.http()], Credential::AppRole);
        let daemon = Daemon::start(DAEMON, config).await?;
        let started_at = Instant::now();
        expect_key_of(vault.admin(), &daemon).await?;
        let elapsed = started_at.elapsed();
        println!("{gate:?}: {elapsed:?}");
        assert!(elapsed < START_LIMIT, "{gate:?}: {elapsed:?}\n{}", daemon.log());
    }
    Ok(())
}
