//! Two clusters that have the same key, because of replication, a move or a restore.

use lab::{Cluster, Daemon, DevNode, FaultProxy, RELOAD_SUCCEEDED, WAIT_TIMEOUT, eventually};
use serde_json::json;
use tonic::Code;

use super::{
    Credential, DEK, KEY, Node, Refusal, encryptions, expect_key_of, expect_no_loss,
    expect_refusal, grant, known_keys, primary_and_replica, ready_daemon, wait_for_error,
    wait_for_problem, with_log,
};
use crate::DAEMON;

/// Waits until an Encrypt call succeeds at `vault`.
async fn wait_for_calls_at(vault: &lab::Node, daemon: &Daemon) -> lab::Result {
    let v1 = daemon.kms().with_apiserver_deadline().v1();
    let what = format!("{} encrypts", vault.address());
    let moved = eventually(&what, WAIT_TIMEOUT, || async {
        let before = encryptions(vault);
        v1.encrypt(&DEK).await?;
        Ok((encryptions(vault) > before).then_some(()))
    });
    with_log(daemon, moved.await)
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn calls_fail_over_to_the_replica_and_return() -> lab::Result {
    let (primary, replica) = primary_and_replica().await?;
    let proxy = FaultProxy::start(primary.http()).await?;
    let node = Node::new()?;
    let config = node.config(&[primary.http()], Credential::AppRole);
    let ciphertext = node.use_key(&config).await?;
    let daemon = ready_daemon(&config.addresses(&[&proxy.url("http"), replica.http()])).await?;
    wait_for_calls_at(&primary, &daemon).await?;

    proxy.refuse().await?;
    wait_for_calls_at(&replica, &daemon).await?;
    assert_eq!(daemon.kms().v1().decrypt(&ciphertext).await?, DEK);

    proxy.heal().await?;
    wait_for_calls_at(&primary, &daemon).await?;
    expect_no_loss(&daemon).await
}

#[tokio::test]
async fn a_reboot_works_at_the_replica() -> lab::Result {
    let (primary, replica) = primary_and_replica().await?;
    let proxy = FaultProxy::start(primary.http()).await?;
    let node = Node::new()?;
    let config = node.config(&[proxy.url("http")], Credential::AppRole);
    let ciphertext = node.use_key(&config).await?;

    proxy.refuse().await?;
    let config = config.addresses(&[&proxy.url("http"), replica.http()]);
    let daemon = Daemon::start(DAEMON, config).await?;
    expect_key_of(primary.admin(), &daemon).await?;
    assert_eq!(daemon.kms().v1().decrypt(&ciphertext).await?, DEK);
    expect_no_loss(&daemon).await
}

#[tokio::test]
async fn a_new_node_with_an_entry_works() -> lab::Result {
    let (primary, replica) = primary_and_replica().await?;
    let node = Node::new()?;
    let config = node.config(&[primary.http(), replica.http()], Credential::AppRole);
    let config = config.with("knownKeys", known_keys(primary.admin(), 1).await?);
    expect_key_of(primary.admin(), &Daemon::start(DAEMON, config).await?).await
}

#[tokio::test]
async fn a_new_node_with_an_entry_works_at_the_replica() -> lab::Result {
    let (primary, replica) = primary_and_replica().await?;
    let proxy = FaultProxy::start(primary.http()).await?;
    proxy.refuse().await?;
    let node = Node::new()?;
    let config = node.config(&[&proxy.url("http"), replica.http()], Credential::AppRole);
    let config = config.with("knownKeys", known_keys(primary.admin(), 1).await?);
    expect_key_of(primary.admin(), &Daemon::start(DAEMON, config).await?).await
}

/// To prove that both clusters have the same key, the daemon would have to log in to each.
#[tokio::test]
async fn a_new_node_without_an_entry_refuses() -> lab::Result {
    let (primary, replica) = primary_and_replica().await?;
    let addresses = [primary.http(), replica.http()];
    let node = Node::new()?;
    let daemon = Daemon::start(DAEMON, node.config(&addresses, Credential::AppRole)).await?;
    expect_refusal(&daemon, Refusal::Unidentified, &addresses).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_reordered_addr_moves_the_calls() -> lab::Result {
    let (primary, replica) = primary_and_replica().await?;
    let node = Node::new()?;
    let config = node.config(&[primary.http(), replica.http()], Credential::AppRole);
    let config = config.with("knownKeys", known_keys(primary.admin(), 1).await?);
    let daemon = ready_daemon(&config).await?;
    wait_for_calls_at(&primary, &daemon).await?;

    daemon.reload(config.addresses(&[replica.http(), primary.http()]), RELOAD_SUCCEEDED).await?;
    wait_for_calls_at(&replica, &daemon).await?;
    let before = encryptions(&primary);
    expect_key_of(replica.admin(), &daemon).await?;
    assert_eq!(encryptions(&primary), before);
    Ok(())
}

#[tokio::test]
async fn a_move_to_a_vault_with_the_same_key_needs_no_new_entry() -> lab::Result {
    let (old, new) = primary_and_replica().await?;
    let node = Node::new()?;
    let config = node.config(&[old.http()], Credential::AppRole);
    let config = config.with("knownKeys", known_keys(old.admin(), 1).await?);
    let daemon = ready_daemon(&config).await?;
    let ciphertext = daemon.kms().v1().encrypt(&DEK).await?;

    daemon.reload(config.addresses(&[new.http()]), RELOAD_SUCCEEDED).await?;
    old.kill();
    expect_key_of(new.admin(), &daemon).await?;
    assert_eq!(daemon.kms().v1().decrypt(&ciphertext).await?, DEK);
    expect_no_loss(&daemon).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_deleted_key_is_reported_although_the_replica_has_it() -> lab::Result {
    let (primary, replica) = primary_and_replica().await?;
    let node = Node::new()?;
    let config = node.config(&[primary.http()], Credential::AppRole);
    let config = config.with("knownKeys", known_keys(primary.admin(), 1).await?);
    node.use_key(&config).await?;
    let daemon = ready_daemon(&config.addresses(&[primary.http(), replica.http()])).await?;
    wait_for_problem(&daemon, "endpoint_down").await?;

    primary.admin().delete_key(KEY).await?;
    wait_for_problem(&daemon, "key_lost").await?;
    wait_for_error(&daemon, |error| error.code() == Code::FailedPrecondition).await
}

/// Starts a Raft cluster of two nodes, which loses its quorum with either of them.
async fn old_cluster() -> lab::Result<Cluster> {
    let cluster = Cluster::builder().nodes(2).start().await?;
    grant(cluster.admin()).await?;
    cluster.admin().create_key_with_backup(KEY).await?;
    cluster.wait_version(KEY, 1).await?;
    Ok(cluster)
}

/// Kills the active node, and returns the other one once it has noticed that.
async fn leaderless_standby(cluster: &Cluster) -> lab::Result<&lab::Node> {
    let standby = cluster.standby().await?;
    cluster.leader().await?.kill();
    // `sys/leader` keeps naming the last active node.
    eventually("the standby has no leader", WAIT_TIMEOUT, || async {
        Ok(standby.log().contains("heartbeat timeout reached").then_some(()))
    })
    .await?;
    Ok(standby)
}

/// The standby has the cluster ID in the node's record, and the successor has another one.
#[tokio::test]
#[ignore = "slow"]
async fn a_leaderless_standby_keeps_no_call_from_a_vault_with_its_key() -> lab::Result {
    let (old, successor) = tokio::try_join!(Box::pin(old_cluster()), Box::pin(DevNode::start()))?;
    grant(successor.admin()).await?;
    successor.admin().restore(KEY, &old.admin().backup(KEY).await?).await?;
    let node = Node::new()?;
    let config = node.config(&old.addresses(), Credential::AppRole);
    let config = config.with("vaultCACert", json!(old.ca_file()));
    let ciphertext = node.use_key(&config).await?;

    let standby = leaderless_standby(&old).await?;
    let daemon =
        Daemon::start(DAEMON, config.addresses(&[successor.http(), standby.address()])).await?;
    expect_key_of(successor.admin(), &daemon).await?;
    assert_eq!(daemon.kms().v1().decrypt(&ciphertext).await?, DEK);
    expect_no_loss(&daemon).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_leaderless_standby_keeps_no_call_from_a_restored_snapshot() -> lab::Result {
    let old = old_cluster().await?;
    let successor = old.copy().await?;
    let node = Node::new()?;
    let authorities = node.path("authorities.pem");
    std::fs::write(&authorities, format!("{}{}", old.ca().pem(), successor.ca().pem()))?;
    let config = node.config(&old.addresses(), Credential::AppRole);
    let config = config.with("vaultCACert", json!(authorities));
    let ciphertext = node.use_key(&config).await?;

    let addresses = [leaderless_standby(&old).await?.address(), successor.node(0).address()];
    let daemon = Daemon::start(DAEMON, config.addresses(&addresses)).await?;
    expect_key_of(successor.admin(), &daemon).await?;
    assert_eq!(daemon.kms().v1().decrypt(&ciphertext).await?, DEK);
    expect_no_loss(&daemon).await
}
