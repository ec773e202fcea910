//! The first node in `addr` is rebuilt. It accepts the credential, and has a new key with the same
//! name. The control plane node has used a key before.

use lab::{Daemon, RELOAD_SUCCEEDED, WAIT_TIMEOUT, eventually};
use tonic::Code;

use super::{
    Credential, DEK, KEY, Node, Refusal, SECOND_KEY, Vaults, create_newer_key, encryptions,
    expect_key_of, expect_no_failed_call, expect_no_loss, expect_passed_over, expect_refusal,
    ready_daemon, redirect, wait_for_error, wait_for_split,
};
use crate::DAEMON;

const LACKS_KEY: &str = "lacks the key kube";

/// With one read per second, this many reads outlast the five seconds that confirm a loss.
const READS_TO_CONFIRM_A_LOSS: usize = 7;

async fn rebuild_under_load(credential: Credential) -> lab::Result {
    let mut vaults = Vaults::with_recreated_key().await?;
    let node = Node::new()?;
    let addresses = vaults.addresses();
    let daemon = ready_daemon(&node.config(&addresses, credential)).await?;
    let original = vaults.original.admin().clone();
    let rebuild = async {
        vaults.first.refuse().await?;
        daemon.wait_readyz(&format!("endpoint {}: ", addresses[0]), WAIT_TIMEOUT).await?;
        vaults.rebuild_first().await?;
        wait_for_split(&daemon).await
    };
    expect_no_failed_call(&original, &daemon, rebuild).await?;
    expect_passed_over(&daemon, &addresses[0], LACKS_KEY).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_running_daemon_keeps_the_original_with_a_token() -> lab::Result {
    rebuild_under_load(Credential::Token).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_running_daemon_keeps_the_original_with_an_approle() -> lab::Result {
    rebuild_under_load(Credential::AppRole).await
}

async fn reboot(credential: Credential) -> lab::Result {
    let mut vaults = Vaults::with_recreated_key().await?;
    let node = Node::new()?;
    let config = node.config(&vaults.addresses(), credential);
    let ciphertext = node.use_key(&config).await?;
    vaults.rebuild_first().await?;

    let daemon = Daemon::start(DAEMON, &config).await?;
    expect_key_of(vaults.original.admin(), &daemon).await?;
    assert_eq!(daemon.kms().v1().decrypt(&ciphertext).await?, DEK);
    expect_passed_over(&daemon, &vaults.addresses()[0], LACKS_KEY).await
}

#[tokio::test]
async fn a_reboot_finds_the_original_with_a_token() -> lab::Result {
    reboot(Credential::Token).await
}

#[tokio::test]
async fn a_reboot_finds_the_original_with_an_approle() -> lab::Result {
    reboot(Credential::AppRole).await
}

/// The reload comes before the next regular health check. If the node still counted as the rebuilt
/// cluster, the daemon would find the key there, and record the wrong cluster as its own.
#[tokio::test]
async fn a_reload_right_after_the_node_has_joined_ends_the_split() -> lab::Result {
    let mut vaults = Vaults::with_recreated_key().await?;
    let node = Node::new()?;
    let config = node.config(&vaults.addresses(), Credential::Token);
    node.use_key(&config).await?;
    let original_id = node.saved_key(0)?["record"]["clusterId"].take();
    vaults.rebuild_first().await?;
    let daemon = ready_daemon(&config).await?;
    expect_passed_over(&daemon, &vaults.addresses()[0], LACKS_KEY).await?;

    redirect(&mut vaults.first, &vaults.original).await?;
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    let (_, report) = daemon.admin_get("/readyz").await?;
    assert!(!report.contains("different Vault cluster"), "{report}");
    expect_key_of(vaults.original.admin(), &daemon).await?;
    daemon.stop().await?;
    assert_eq!(node.saved_key(0)?["record"]["clusterId"], original_id);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_reload_during_the_split_fails_no_call() -> lab::Result {
    let mut vaults = Vaults::with_recreated_key().await?;
    let node = Node::new()?;
    let [first, second, third] = vaults.addresses();
    let config = node.config(&vaults.addresses(), Credential::Token);
    node.use_key(&config).await?;
    vaults.rebuild_first().await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    expect_key_of(vaults.original.admin(), &daemon).await?;

    let reloads = async {
        daemon.reload(&config, RELOAD_SUCCEEDED).await?;
        expect_passed_over(&daemon, &first, LACKS_KEY).await?;
        // A changed `addr` leads to a new Vault client.
        let reordered = config.clone().addresses(&[&first, &third, &second]);
        daemon.reload(reordered, RELOAD_SUCCEEDED).await.map(drop)
    };
    expect_no_failed_call(vaults.original.admin(), &daemon, reloads).await?;
    expect_passed_over(&daemon, &first, LACKS_KEY).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_reload_returns_to_a_cluster_that_has_the_key_again() -> lab::Result {
    let mut vaults = Vaults::with_recreated_key().await?;
    let node = Node::new()?;
    let config = node.config(&vaults.addresses(), Credential::AppRole);
    node.use_key(&config).await?;
    vaults.rebuild_first().await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    expect_passed_over(&daemon, &vaults.addresses()[0], LACKS_KEY).await?;

    vaults.rebuilt.admin().restore(KEY, &vaults.original.admin().backup(KEY).await?).await?;
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    let before = encryptions(&vaults.rebuilt);
    eventually("the first cluster encrypts", WAIT_TIMEOUT, || async {
        daemon.kms().v1().encrypt(&DEK).await?;
        Ok((encryptions(&vaults.rebuilt) > before).then_some(()))
    })
    .await?;
    expect_key_of(vaults.original.admin(), &daemon).await
}

/// Only the first key has a canary, so only its creation time identifies the second one.
#[tokio::test]
#[ignore = "slow"]
async fn a_second_key_keeps_its_record() -> lab::Result {
    let mut vaults = Vaults::with_recreated_key().await?;
    let original = vaults.original.admin().clone();
    original.create_key(SECOND_KEY).await?;
    create_newer_key(vaults.rebuilt.admin(), &original, SECOND_KEY).await?;
    let ciphertext = original.encrypt(SECOND_KEY, &DEK).await?.replacen("vault", SECOND_KEY, 1);
    let node = Node::new()?;
    let config = node.config(&vaults.addresses(), Credential::Token).keys(&[KEY, SECOND_KEY]);
    let daemon = ready_daemon(&config).await?;
    let record = eventually("state.json has the second key", WAIT_TIMEOUT, || async {
        let record = node.saved_key(1)?["record"].take();
        Ok(record["clusterId"].is_string().then_some(record))
    });
    let record = record.await?;
    node.shut_down(daemon).await?;

    vaults.rebuild_first().await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    expect_key_of(&original, &daemon).await?;
    let reads = || vaults.original.count_requests(&format!("transit/keys/{SECOND_KEY}"));
    let goal = reads() + READS_TO_CONFIRM_A_LOSS;
    eventually("the daemon reads the second key again", WAIT_TIMEOUT, || async {
        Ok((reads() >= goal).then_some(()))
    })
    .await?;
    expect_no_loss(&daemon).await?;
    assert_eq!(daemon.kms().v1().decrypt(ciphertext.as_bytes()).await?, DEK);

    node.shut_down(daemon).await?;
    let saved = node.saved_key(1)?;
    for field in ["versions", "clusterId", "isReplaced", "lost"] {
        assert_eq!(saved["record"][field], record[field], "{field}");
    }
    Ok(())
}

/// What this node has written needs the rebuilt Vault's key, so the operator must decide.
#[tokio::test]
async fn a_node_that_adopted_the_recreated_key_stops_with_the_right_entry() -> lab::Result {
    let mut vaults = Vaults::with_recreated_key().await?;
    vaults.rebuild_first().await?;
    let node = Node::new()?;
    node.use_key(&node.config(&vaults.addresses()[..1], Credential::Token)).await?;

    let config = node.config(&vaults.addresses(), Credential::Token);
    let daemon =
        Daemon::start(DAEMON, config.with("knownKeys", vaults.known_keys().await?)).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await
}

/// The first cluster's key is older than this node's, so the node may be the one that is wrong.
#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_adopted_the_recreated_key_does_not_pass_over_the_original() -> lab::Result {
    let vaults = Vaults::with_recreated_key().await?;
    let node = Node::new()?;
    node.use_key(&node.config(&[vaults.rebuilt.http()], Credential::Token)).await?;

    let config = node.config(&[vaults.original.http(), vaults.rebuilt.http()], Credential::Token);
    let daemon = Daemon::start(DAEMON, config).await?;
    wait_for_split(&daemon).await?;
    wait_for_error(&daemon, |error| error.code() == Code::FailedPrecondition).await
}
