//! The first node in `addr` is wiped and initialized. It has no key, and rejects the credential.

use std::time::Duration;

use lab::{Admin, Cluster, Config, Daemon, RELOAD_SUCCEEDED, WAIT_TIMEOUT, eventually, fail};
use serde_json::json;
use tokio::time::sleep;

use super::{
    APPROLE_LOGIN, Credential, DEK, KEY, Node, ROLE, Vaults, expect_key_of, expect_no_failed_call,
    expect_no_loss, expect_passed_over, grant, problems, ready_daemon, wait_for_problem,
    wait_for_split, with_log,
};
use crate::DAEMON;

const REJECTED_LOGIN: &str = "has rejected the login";

/// Longer than the 30 seconds for which the daemon passes over a cluster at least.
const LONG_SPLIT: Duration = Duration::from_secs(35);

/// Starts three Raft nodes with the key, and returns a configuration for `node`. The first Vault
/// node is a standby, so that its end causes no election, which could fail a call.
async fn raft_cluster(node: &Node) -> lab::Result<(Cluster, Config)> {
    let cluster = Cluster::start().await?;
    eventually("the first node is a standby", WAIT_TIMEOUT, || async {
        if cluster.node(0).is_leader().await {
            cluster.node(0).step_down().await?;
        }
        Ok((cluster.leader().await?.name() != cluster.node(0).name()).then_some(()))
    })
    .await?;
    grant(cluster.admin()).await?;
    cluster.create_keys(&[KEY]).await?;
    let config = node.config(&cluster.addresses(), Credential::AppRole);
    let config = config.with("vaultCACert", json!(cluster.ca_file()));
    Ok((cluster, config))
}

/// Makes the first node a cluster of its own.
async fn initialize_first_node(cluster: &Cluster) -> lab::Result {
    cluster.node(0).erase_storage().await?;
    cluster.node(0).initialize().await.map(drop)
}

/// A client for the original cluster. [`Cluster::admin`] would choose the first active node.
async fn original(cluster: &Cluster) -> lab::Result<&Admin> {
    eventually("the original has an active node", WAIT_TIMEOUT, || async {
        for node in &cluster.nodes()[1..] {
            if node.is_leader().await {
                return Ok(Some(node.admin()));
            }
        }
        Ok(None)
    })
    .await
}

async fn wait_for_no_problem(daemon: &Daemon) -> lab::Result {
    let ended = eventually("the daemon reports no problem", WAIT_TIMEOUT, || async {
        let kinds = problems(daemon).await?;
        if !kinds.is_empty() {
            fail!("{kinds:?}");
        }
        Ok(Some(()))
    });
    with_log(daemon, ended.await)
}

async fn install_secret_id_for_one_use(admin: &Admin, node: &Node) -> lab::Result {
    let path = format!("auth/approle/role/{ROLE}/secret-id");
    let issued = admin.write(&path, json!({ "num_uses": 1 })).await?;
    node.install_secret_id(issued["data"]["secret_id"].as_str().unwrap())
}

/// Returns a daemon that has used the key, and that passes over its empty first Vault node.
async fn split(node: &Node) -> lab::Result<(Vaults, Config, Daemon)> {
    let mut vaults = Vaults::start().await?;
    let config = node.config(&vaults.addresses(), Credential::AppRole);
    node.use_key(&config).await?;
    vaults.rebuild_first().await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    expect_key_of(vaults.original.admin(), &daemon).await?;
    Ok((vaults, config, daemon))
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn no_call_fails_when_a_raft_node_is_initialized() -> lab::Result {
    let node = Node::new()?;
    let (cluster, config) = raft_cluster(&node).await?;
    let daemon = ready_daemon(&config).await?;
    let rebuild = async {
        initialize_first_node(&cluster).await?;
        wait_for_split(&daemon).await
    };
    expect_no_failed_call(original(&cluster).await?, &daemon, Box::pin(rebuild)).await?;
    expect_passed_over(&daemon, cluster.node(0).address(), REJECTED_LOGIN).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_reboot_works_after_a_raft_node_was_initialized() -> lab::Result {
    let node = Node::new()?;
    let (cluster, config) = raft_cluster(&node).await?;
    let ciphertext = node.use_key(&config).await?;
    initialize_first_node(&cluster).await?;

    let daemon = Daemon::start(DAEMON, &config).await?;
    expect_key_of(original(&cluster).await?, &daemon).await?;
    assert_eq!(daemon.kms().v1().decrypt(&ciphertext).await?, DEK);
    expect_passed_over(&daemon, cluster.node(0).address(), REJECTED_LOGIN).await
}

/// The daemon cannot log in again, so it must keep its token.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn no_call_fails_with_a_secret_id_for_one_use() -> lab::Result {
    let node = Node::new()?;
    let (cluster, config) = raft_cluster(&node).await?;
    install_secret_id_for_one_use(cluster.admin(), &node).await?;
    let daemon = ready_daemon(&config).await?;
    let rebuild = async {
        initialize_first_node(&cluster).await?;
        wait_for_split(&daemon).await
    };
    expect_no_failed_call(original(&cluster).await?, &daemon, Box::pin(rebuild)).await
}

#[tokio::test]
#[ignore = "slow"]
async fn the_finding_ends_when_the_raft_node_rejoins() -> lab::Result {
    let node = Node::new()?;
    let (cluster, config) = raft_cluster(&node).await?;
    let unseal_key = cluster.unseal_key();
    let daemon = ready_daemon(&config).await?;
    initialize_first_node(&cluster).await?;
    wait_for_problem(&daemon, "several_clusters").await?;

    let original = original(&cluster).await?;
    let first = cluster.node(0);
    original.write("sys/storage/raft/remove-peer", json!({ "server_id": first.name() })).await?;
    first.erase_storage().await?;
    let leader = json!({
        "leader_api_addr": original.active().await,
        "leader_ca_cert": std::fs::read_to_string(cluster.ca_file())?,
    });
    first.admin().write("sys/storage/raft/join", leader).await?;
    first.admin().write("sys/unseal", json!({ "key": unseal_key })).await?;

    wait_for_no_problem(&daemon).await?;
    expect_key_of(original, &daemon).await
}

#[tokio::test]
#[ignore = "slow"]
async fn the_finding_ends_when_the_address_is_removed() -> lab::Result {
    let node = Node::new()?;
    let (vaults, config, daemon) = split(&node).await?;
    wait_for_problem(&daemon, "several_clusters").await?;
    daemon.reload(config.addresses(&vaults.addresses()[1..]), RELOAD_SUCCEEDED).await?;
    wait_for_no_problem(&daemon).await?;
    expect_key_of(vaults.original.admin(), &daemon).await
}

/// A static token has no login that the empty node could reject.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn no_call_fails_with_a_static_token() -> lab::Result {
    let mut vaults = Vaults::start().await?;
    let node = Node::new()?;
    let daemon = ready_daemon(&node.config(&vaults.addresses(), Credential::Token)).await?;
    let original = vaults.original.admin().clone();
    let rebuild = async {
        vaults.rebuild_first().await?;
        wait_for_split(&daemon).await
    };
    expect_no_failed_call(&original, &daemon, rebuild).await?;
    expect_no_loss(&daemon).await
}

#[tokio::test]
async fn a_reboot_works_with_a_static_token() -> lab::Result {
    let mut vaults = Vaults::start().await?;
    let node = Node::new()?;
    let config = node.config(&vaults.addresses(), Credential::Token);
    node.use_key(&config).await?;
    vaults.rebuild_first().await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    expect_key_of(vaults.original.admin(), &daemon).await?;
    expect_no_loss(&daemon).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_reload_during_the_split_fails_no_call() -> lab::Result {
    let node = Node::new()?;
    let (vaults, config, daemon) = split(&node).await?;
    let [first, second, third] = vaults.addresses();
    let reloads = async {
        daemon.reload(&config, RELOAD_SUCCEEDED).await?;
        expect_passed_over(&daemon, &first, REJECTED_LOGIN).await?;
        // A changed `addr` leads to a new Vault client.
        let reordered = config.clone().addresses(&[&first, &third, &second]);
        daemon.reload(reordered, RELOAD_SUCCEEDED).await.map(drop)
    };
    expect_no_failed_call(vaults.original.admin(), &daemon, reloads).await?;
    expect_passed_over(&daemon, &first, REJECTED_LOGIN).await
}

/// A reload tests the empty node again, which must not cost the token.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_reload_fails_no_call_with_a_secret_id_for_one_use() -> lab::Result {
    let mut vaults = Vaults::start().await?;
    let node = Node::new()?;
    let config = node.config(&vaults.addresses(), Credential::AppRole);
    node.use_key(&config).await?;
    install_secret_id_for_one_use(vaults.original.admin(), &node).await?;
    vaults.rebuild_first().await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    expect_key_of(vaults.original.admin(), &daemon).await?;

    let reload = async { daemon.reload(&config, RELOAD_SUCCEEDED).await.map(drop) };
    expect_no_failed_call(vaults.original.admin(), &daemon, reload).await
}

/// If time alone gave the empty node another try, each try would cost a working token.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_long_split_causes_no_further_login() -> lab::Result {
    let node = Node::new()?;
    let (vaults, _, daemon) = split(&node).await?;
    let logins = vaults.original.count_requests(APPROLE_LOGIN);
    let observe = async {
        sleep(LONG_SPLIT).await;
        Ok(())
    };
    expect_no_failed_call(vaults.original.admin(), &daemon, observe).await?;
    assert_eq!(vaults.original.count_requests(APPROLE_LOGIN), logins);
    expect_passed_over(&daemon, &vaults.addresses()[0], REJECTED_LOGIN).await
}
