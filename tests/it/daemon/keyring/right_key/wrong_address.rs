//! A daemon starts while only a wrong Vault responds, or while one address leads to both Vaults.

use std::time::Duration;

use futures_util::future::join_all;
use lab::{Config, Daemon, Gateway, RELOAD_SUCCEEDED};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{
    Credential, DEK, Node, Refusal, Vaults, encryptions, expect_key_of, expect_no_loss,
    expect_refusal, ready_daemon, redirect, wait_for_error, with_log,
};
use crate::DAEMON;

/// How long calls go through the load balancer.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(8);

/// Starts a new node with an entry, while all addresses of the original refuse connections.
async fn start_without_original(vaults: &mut Vaults, node: &Node) -> lab::Result<Daemon> {
    vaults.rebuild_first().await?;
    for proxy in &vaults.others {
        proxy.refuse().await?;
    }
    let config = node.config(&vaults.addresses(), Credential::AppRole);
    Daemon::start(DAEMON, config.with("knownKeys", vaults.known_keys().await?)).await
}

async fn bring_back_original(vaults: &Vaults, daemon: &Daemon) -> lab::Result {
    for proxy in &vaults.others {
        proxy.heal().await?;
    }
    expect_key_of(vaults.original.admin(), daemon).await?;
    assert_eq!(encryptions(&vaults.rebuilt), 0);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_node_waits_for_the_original_beside_a_recreated_key() -> lab::Result {
    let mut vaults = Vaults::with_recreated_key().await?;
    let node = Node::new()?;
    let daemon = start_without_original(&mut vaults, &node).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await?;
    bring_back_original(&vaults, &daemon).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_node_waits_for_the_original_beside_an_empty_vault() -> lab::Result {
    let mut vaults = Vaults::start().await?;
    let node = Node::new()?;
    let daemon = start_without_original(&mut vaults, &node).await?;
    wait_for_error(&daemon, |error| error.message().contains("login refused")).await?;
    bring_back_original(&vaults, &daemon).await
}

/// Reboots a node that has used the key, while its only address leads to a recreated key.
async fn reboot_at_wrong_vault(node: &Node) -> lab::Result<(Vaults, Config, Daemon)> {
    let mut vaults = Vaults::with_recreated_key().await?;
    let config = node.config(&vaults.addresses()[..1], Credential::AppRole);
    node.use_key(&config).await?;
    vaults.rebuild_first().await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    wait_for_error(&daemon, |error| error.code() == Code::FailedPrecondition).await?;
    Ok((vaults, config, daemon))
}

#[tokio::test]
#[ignore = "slow"]
async fn a_rebooted_node_recovers_when_addr_is_corrected() -> lab::Result {
    let node = Node::new()?;
    let (vaults, config, daemon) = reboot_at_wrong_vault(&node).await?;
    daemon.reload(config.addresses(&[vaults.original.http()]), RELOAD_SUCCEEDED).await?;
    expect_key_of(vaults.original.admin(), &daemon).await?;
    expect_no_loss(&daemon).await
}

/// A corrected DNS record or load balancer changes where an address leads, without a reload.
#[tokio::test]
#[ignore = "slow"]
async fn a_rebooted_node_recovers_when_its_address_leads_to_the_original() -> lab::Result {
    let node = Node::new()?;
    let (mut vaults, _, daemon) = reboot_at_wrong_vault(&node).await?;
    redirect(&mut vaults.first, &vaults.original).await?;
    expect_key_of(vaults.original.admin(), &daemon).await?;
    expect_no_loss(&daemon).await
}

/// Starts a new node with an entry, while its only address leads to a recreated key.
async fn start_at_wrong_vault(node: &Node) -> lab::Result<(Vaults, Config, Daemon)> {
    let mut vaults = Vaults::with_recreated_key().await?;
    vaults.rebuild_first().await?;
    let config = node.config(&vaults.addresses()[..1], Credential::AppRole);
    let config = config.with("knownKeys", vaults.known_keys().await?);
    let daemon = Daemon::start(DAEMON, &config).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await?;
    Ok((vaults, config, daemon))
}

#[tokio::test]
async fn a_new_node_recovers_when_addr_is_corrected() -> lab::Result {
    let node = Node::new()?;
    let (vaults, config, daemon) = start_at_wrong_vault(&node).await?;
    daemon.reload(config.addresses(&[vaults.original.http()]), RELOAD_SUCCEEDED).await?;
    expect_key_of(vaults.original.admin(), &daemon).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_node_recovers_when_its_address_leads_to_the_original() -> lab::Result {
    let node = Node::new()?;
    let (mut vaults, _, daemon) = start_at_wrong_vault(&node).await?;
    redirect(&mut vaults.first, &vaults.original).await?;
    expect_key_of(vaults.original.admin(), &daemon).await
}

/// Calls may fail, but a daemon at the original must decrypt every ciphertext that is returned.
async fn encrypt_through_load_balancer(
    credential: Credential,
    adjust: fn(&Node, Config) -> Config,
) -> lab::Result {
    let vaults = Vaults::with_recreated_key().await?;
    let backends = [vaults.rebuilt.http().to_owned(), vaults.original.http().to_owned()];
    let gateway = Gateway::start(&backends, vaults.original.ca()).await?;
    let node = Node::new()?;
    let config = node
        .config(&[gateway.address()], credential)
        .with("vaultCACert", json!(vaults.original.ca_file()))
        .with("knownKeys", vaults.known_keys().await?);
    let daemon = Daemon::start(DAEMON, adjust(&node, config)).await?;

    // Another client and a varying number of calls change which requests reach which Vault.
    let other_client = vaults.original.admin().at(&gateway.address());
    let v1 = daemon.kms().with_apiserver_deadline().v1();
    let mut results = Vec::new();
    let observe_until = Instant::now() + OBSERVATION_PERIOD;
    for calls in (1..=3).cycle().take_while(|_| Instant::now() < observe_until) {
        results.extend(join_all((0..calls).map(|_| v1.encrypt(&DEK))).await);
        if calls == 1 {
            other_client.read("sys/health").await?;
        }
        sleep(Duration::from_millis(50)).await;
    }

    let other_node = Node::new()?;
    let config = other_node.config(&[vaults.original.http()], Credential::Token);
    let witness = ready_daemon(&adjust(&other_node, config)).await?;
    let reader = witness.kms().v1();
    let mut unreadable = 0;
    for ciphertext in results.iter().flatten() {
        unreadable += usize::from(reader.decrypt(ciphertext).await.is_err());
    }
    let returned = results.iter().flatten().count();
    let summary =
        format!("{returned} of {} calls succeeded, {unreadable} with the wrong key", results.len());
    println!("{summary}");
    with_log(&daemon, if unreadable == 0 { Ok(()) } else { Err(lab::Error::new(summary)) })
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn an_alternating_load_balancer_causes_no_wrong_ciphertext_with_an_approle() -> lab::Result {
    encrypt_through_load_balancer(Credential::AppRole, |_, config| config).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn an_alternating_load_balancer_causes_no_wrong_ciphertext_with_a_token() -> lab::Result {
    encrypt_through_load_balancer(Credential::Token, |_, config| config).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn an_alternating_load_balancer_causes_no_wrong_local_key() -> lab::Result {
    encrypt_through_load_balancer(Credential::Token, Node::protect).await
}
