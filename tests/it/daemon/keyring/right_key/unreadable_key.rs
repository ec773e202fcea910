//! The policy does not allow reading the key, like that of Oracle's plugin. Only KMS v1 works, and
//! only the canary in `state.json` identifies the key.

use std::cell::Cell;
use std::time::Duration;

use lab::{Admin, Config, Daemon, DevNode, FaultProxy, RELOAD_SUCCEEDED, WAIT_TIMEOUT, eventually};
use serde_json::json;
use tokio::time::sleep;
use tonic::Code;

use super::{
    Credential, DEK, KEY, Node, ROLE, Vaults, expect_decrypted_by, expect_no_loss,
    expect_passed_over, primary_and_replica, redirect, vault_with_key, wait_for_error,
    wait_for_problem, with_log,
};
use crate::DAEMON;

const POLICY_WITHOUT_READ: &str = r#"
path "transit/encrypt/kube" { capabilities = ["update"] }
path "transit/decrypt/kube" { capabilities = ["update"] }
path "sys/capabilities-self" { capabilities = ["update"] }
"#;

async fn deny_read(vault: &Admin) -> lab::Result {
    vault.write_policy(ROLE, POLICY_WITHOUT_READ).await
}

/// Starts a daemon, and waits until it has a canary and knows its Vault cluster.
async fn start_daemon(node: &Node, config: &Config) -> lab::Result<Daemon> {
    let daemon = Daemon::start(DAEMON, config).await?;
    with_log(&daemon, wait_for_canary(node, "1").await)?;
    // This makes the daemon read the key now, instead of at its next interval.
    daemon.admin_get("/statusz").await?;
    Ok(daemon)
}

/// Starts a Vault, and a daemon that has encrypted with its key.
async fn start() -> lab::Result<(DevNode, Node, Config, Daemon)> {
    let vault = vault_with_key().await?;
    deny_read(vault.admin()).await?;
    let node = Node::new()?;
    let config = node.config(&[vault.http()], Credential::Token);
    let daemon = start_daemon(&node, &config).await?;
    Ok((vault, node, config, daemon))
}

async fn wait_for_canary(node: &Node, version: &str) -> lab::Result {
    eventually("state.json has the canary", WAIT_TIMEOUT, || async {
        Ok(node.saved_key(0)?["record"]["canaries"][version].is_string().then_some(()))
    })
    .await
}

async fn recreate_key(vault: &Admin) -> lab::Result {
    vault.delete_key(KEY).await?;
    vault.create_key(KEY).await
}

/// Fails unless the daemon reports a lost key, and has not encrypted until then.
async fn expect_lost_key(daemon: &Daemon) -> lab::Result {
    wait_for_error(daemon, |error| {
        error.code() == Code::FailedPrecondition
            && error.message().contains("was deleted or replaced")
            && error.message().contains("`epoch`")
    })
    .await?;
    wait_for_problem(daemon, "key_lost").await
}

/// Waits until the daemon encrypts, and fails unless it uses the key in `vault` and reports no loss.
async fn expect_key_of(vault: &Admin, daemon: &Daemon) -> lab::Result {
    let v1 = daemon.kms().v1();
    let encrypted = eventually("the daemon encrypts", WAIT_TIMEOUT, || async {
        Ok(Some(v1.encrypt(&DEK).await?))
    });
    expect_decrypted_by(vault, &with_log(daemon, encrypted.await)?).await?;
    expect_no_loss(daemon).await
}

/// Encrypts during and after `change`. Fails if a call fails, or if it uses another key than the one
/// in `vault`.
async fn expect_no_failed_encrypt(
    vault: &Admin,
    daemon: &Daemon,
    change: impl Future<Output = lab::Result>,
) -> lab::Result {
    let v1 = daemon.kms().with_apiserver_deadline().v1();
    let has_changed = Cell::new(false);
    let change_and_note = async { change.await.inspect(|()| has_changed.set(true)) };
    let encrypt = async {
        let mut calls_after_change = 0;
        while calls_after_change < 20 {
            calls_after_change += u32::from(has_changed.get());
            expect_decrypted_by(vault, &v1.encrypt(&DEK).await?).await?;
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    };
    with_log(daemon, tokio::try_join!(change_and_note, encrypt).map(drop))
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_recreated_key_encrypts_nothing_until_the_original_is_restored() -> lab::Result {
    let (vault, _node, _config, daemon) = start().await?;
    let backup = vault.admin().backup(KEY).await?;
    recreate_key(vault.admin()).await?;
    expect_lost_key(&daemon).await?;

    vault.admin().restore(KEY, &backup).await?;
    expect_key_of(vault.admin(), &daemon).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn only_a_new_epoch_accepts_a_key_that_was_recreated_before_a_restart() -> lab::Result {
    let (vault, _node, config, daemon) = start().await?;
    assert_eq!(daemon.stop().await?, 0);
    recreate_key(vault.admin()).await?;
    vault.admin().rotate(KEY).await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    expect_lost_key(&daemon).await?;

    let accepted = config.with("keyNames", json!([{ "name": KEY, "epoch": "2" }]));
    daemon.reload(accepted, RELOAD_SUCCEEDED).await?;
    expect_key_of(vault.admin(), &daemon).await
}

/// Every report under this policy advises the operator to allow the read.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn allowing_the_read_does_not_adopt_a_recreated_key() -> lab::Result {
    let (vault, _node, config, daemon) = start().await?;
    assert_eq!(daemon.stop().await?, 0);
    recreate_key(vault.admin()).await?;
    vault.admin().write_policy(ROLE, &lab::policy_for(&[KEY])).await?;
    expect_lost_key(&Daemon::start(DAEMON, &config).await?).await
}

#[tokio::test]
async fn allowing_the_read_adopts_the_original_key() -> lab::Result {
    let (vault, _node, _config, daemon) = start().await?;
    vault.admin().write_policy(ROLE, &lab::policy_for(&[KEY])).await?;
    super::expect_key_of(vault.admin(), &daemon).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_restored_backup_without_the_used_version_stops_encryption() -> lab::Result {
    let (vault, node, _config, daemon) = start().await?;
    let backup = vault.admin().backup(KEY).await?;
    vault.admin().rotate(KEY).await?;
    daemon.kms().v1().encrypt(&DEK).await?;
    wait_for_canary(&node, "2").await?;

    vault.admin().restore(KEY, &backup).await?;
    expect_lost_key(&daemon).await
}

#[tokio::test]
async fn archiving_the_version_of_the_canary_fails_no_call() -> lab::Result {
    let (vault, node, _config, daemon) = start().await?;
    vault.admin().rotate(KEY).await?;
    vault.admin().set_min_decryption_version(KEY, 2).await?;
    expect_decrypted_by(vault.admin(), &daemon.kms().v1().encrypt(&DEK).await?).await?;
    wait_for_canary(&node, "2").await?;
    expect_no_loss(&daemon).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_rebuilt_vault_with_a_recreated_key_is_passed_over() -> lab::Result {
    for credential in [Credential::Token, Credential::AppRole] {
        let mut vaults = Vaults::with_recreated_key().await?;
        let original = vaults.original.admin().clone();
        deny_read(&original).await?;
        deny_read(vaults.rebuilt.admin()).await?;
        let node = Node::new()?;
        let addresses = vaults.addresses();
        let config = node.config(&addresses, credential);
        let daemon = start_daemon(&node, &config).await?;

        let rebuild = async {
            vaults.first.refuse().await?;
            daemon.wait_readyz(&format!("endpoint {}: ", addresses[0]), WAIT_TIMEOUT).await?;
            vaults.rebuild_first().await?;
            expect_passed_over(&daemon, &addresses[0], "").await
        };
        expect_no_failed_encrypt(&original, &daemon, rebuild).await?;

        assert_eq!(daemon.stop().await?, 0);
        expect_key_of(&original, &Daemon::start(DAEMON, &config).await?).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_replica_with_the_same_key_takes_over() -> lab::Result {
    let (primary, replica) = primary_and_replica().await?;
    deny_read(primary.admin()).await?;
    deny_read(replica.admin()).await?;
    let node = Node::new()?;
    let mut addresses =
        [FaultProxy::start(primary.http()).await?, FaultProxy::start(primary.http()).await?];
    let config =
        node.config(&addresses.each_ref().map(|proxy| proxy.url("http")), Credential::Token);
    let daemon = start_daemon(&node, &config).await?;
    redirect(&mut addresses[1], &replica).await?;
    super::wait_for_split(&daemon).await?;

    expect_no_failed_encrypt(replica.admin(), &daemon, addresses[0].refuse()).await?;
    expect_no_loss(&daemon).await
}
