//! A node that has no record of the key starts while the first node in `addr` is a rebuilt Vault.

use lab::{Daemon, RELOAD_SUCCEEDED};

use super::{
    Credential, Node, Refusal, Vaults, encryptions, expect_key_of, expect_passed_over,
    expect_refusal, problems, wait_for_problem,
};
use crate::{DAEMON, write_private};

async fn start_with_entry(credential: Credential) -> lab::Result {
    let mut vaults = Vaults::with_recreated_key().await?;
    vaults.rebuild_first().await?;
    let node = Node::new()?;
    let config = node.config(&vaults.addresses(), credential);
    let daemon =
        Daemon::start(DAEMON, config.with("knownKeys", vaults.known_keys().await?)).await?;
    expect_key_of(vaults.original.admin(), &daemon).await?;
    expect_passed_over(&daemon, &vaults.addresses()[0], "lacks the key kube").await?;
    assert_eq!(encryptions(&vaults.rebuilt), 0);
    Ok(())
}

#[tokio::test]
async fn an_entry_selects_the_original_with_a_token() -> lab::Result {
    start_with_entry(Credential::Token).await
}

#[tokio::test]
async fn an_entry_selects_the_original_with_an_approle() -> lab::Result {
    start_with_entry(Credential::AppRole).await
}

#[tokio::test]
async fn an_entry_selects_the_original_after_an_empty_node() -> lab::Result {
    let mut vaults = Vaults::start().await?;
    vaults.rebuild_first().await?;
    let node = Node::new()?;
    let config = node.config(&vaults.addresses(), Credential::AppRole);
    let daemon =
        Daemon::start(DAEMON, config.with("knownKeys", vaults.known_keys().await?)).await?;
    expect_key_of(vaults.original.admin(), &daemon).await?;
    expect_passed_over(&daemon, &vaults.addresses()[0], "has rejected the login").await
}

#[tokio::test]
async fn a_later_cluster_is_only_reported_as_down() -> lab::Result {
    let vaults = Vaults::with_recreated_key().await?;
    let node = Node::new()?;
    let config = node.config(&[vaults.original.http(), vaults.rebuilt.http()], Credential::AppRole);
    let daemon =
        Daemon::start(DAEMON, config.with("knownKeys", vaults.known_keys().await?)).await?;
    expect_key_of(vaults.original.admin(), &daemon).await?;
    wait_for_problem(&daemon, "endpoint_down").await?;
    assert_eq!(Vec::from_iter(problems(&daemon).await?), ["endpoint_down"]);
    Ok(())
}

async fn refuse_until_entry_is_added(credential: Credential) -> lab::Result {
    let mut vaults = Vaults::with_recreated_key().await?;
    vaults.rebuild_first().await?;
    let node = Node::new()?;
    let [rebuilt, original, _] = vaults.addresses();
    let config = node.config(&vaults.addresses(), credential);
    let daemon = Daemon::start(DAEMON, &config).await?;
    expect_refusal(&daemon, Refusal::Unidentified, &[&rebuilt, &original]).await?;

    daemon.reload(config.with("knownKeys", vaults.known_keys().await?), RELOAD_SUCCEEDED).await?;
    expect_key_of(vaults.original.admin(), &daemon).await?;
    assert_eq!(encryptions(&vaults.rebuilt), 0);
    Ok(())
}

#[tokio::test]
async fn a_node_refuses_until_it_has_an_entry_with_a_token() -> lab::Result {
    refuse_until_entry_is_added(Credential::Token).await
}

#[tokio::test]
async fn a_node_refuses_until_it_has_an_entry_with_an_approle() -> lab::Result {
    refuse_until_entry_is_added(Credential::AppRole).await
}

/// Returns a node that has used the original's key, and whose `state.json` is unreadable.
async fn node_with_damaged_state() -> lab::Result<(Vaults, Node)> {
    let mut vaults = Vaults::with_recreated_key().await?;
    let node = Node::new()?;
    node.use_key(&node.config(&vaults.addresses(), Credential::AppRole)).await?;
    write_private(&node.state_file(), "\0\0\0\0")?;
    vaults.rebuild_first().await?;
    Ok((vaults, node))
}

#[tokio::test]
async fn an_entry_selects_the_original_after_damage_to_the_state() -> lab::Result {
    let (vaults, node) = node_with_damaged_state().await?;
    let config = node.config(&vaults.addresses(), Credential::AppRole);
    let daemon =
        Daemon::start(DAEMON, config.with("knownKeys", vaults.known_keys().await?)).await?;
    expect_key_of(vaults.original.admin(), &daemon).await
}

#[tokio::test]
async fn a_node_with_damaged_state_and_no_entry_refuses() -> lab::Result {
    let (vaults, node) = node_with_damaged_state().await?;
    let [rebuilt, original, _] = vaults.addresses();
    let config = node.config(&vaults.addresses(), Credential::AppRole);
    let daemon = Daemon::start(DAEMON, config).await?;
    expect_refusal(&daemon, Refusal::Unidentified, &[&rebuilt, &original]).await
}
