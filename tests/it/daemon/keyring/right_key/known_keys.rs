//! The `knownKeys` setting with a single Vault.

use lab::{
    Admin, Config, Daemon, DevNode, RELOAD_FAILED, RELOAD_SUCCEEDED, WAIT_TIMEOUT, eventually,
};
use serde_json::{Value, json};

use super::{
    Credential, DEK, KEY, Node, Refusal, encryptions, expect_key_of, expect_no_loss,
    expect_refusal, known_keys, problems, ready_daemon, vault_with_key, wait_until_later_than,
};
use crate::DAEMON;
use crate::daemon::keyring::outage::READY;

/// A Vault with the key, and a node whose configuration has the entry for version 1.
async fn start() -> lab::Result<(DevNode, Node, Config)> {
    let vault = vault_with_key().await?;
    let node = Node::new()?;
    let config = node.config(&[vault.http()], Credential::AppRole);
    let config = config.with("knownKeys", known_keys(vault.admin(), 1).await?);
    Ok((vault, node, config))
}

/// Deletes the key and creates it again. Returns a backup of the original.
async fn recreate_key(admin: &Admin) -> lab::Result<String> {
    let backup = admin.backup(KEY).await?;
    wait_until_later_than(admin, KEY).await?;
    admin.delete_key(KEY).await?;
    admin.create_key(KEY).await?;
    Ok(backup)
}

/// An entry whose time is one second too early.
async fn mistyped_entry(admin: &Admin) -> lab::Result<Value> {
    let created = admin.key(KEY).await?.created[&1];
    Ok(json!([format!("{KEY}:v1@{}", created - 1)]))
}

/// Waits until `version` encrypts, and returns its key ID.
async fn wait_for_version(daemon: &Daemon, version: u32) -> lab::Result<String> {
    eventually(&format!("version {version} encrypts"), WAIT_TIMEOUT, || async {
        let v2 = daemon.kms().v2();
        v2.status().await?;
        let key_id = v2.encrypt(&DEK, "uid").await?.key_id;
        Ok(key_id.starts_with(&format!("{KEY}:v{version}:")).then_some(key_id))
    })
    .await
}

#[tokio::test]
async fn a_new_node_never_encrypts_with_a_recreated_key() -> lab::Result {
    let (vault, _node, config) = start().await?;
    recreate_key(vault.admin()).await?;
    let daemon = Daemon::start(DAEMON, config).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await?;
    assert_eq!(encryptions(&vault), 0);
    Ok(())
}

#[tokio::test]
async fn a_new_node_derives_no_local_key_from_a_recreated_key() -> lab::Result {
    let (vault, node, config) = start().await?;
    recreate_key(vault.admin()).await?;
    let daemon = Daemon::start(DAEMON, node.protect(config)).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await?;
    assert_eq!(vault.count_requests("transit/hmac/"), 0);
    Ok(())
}

#[tokio::test]
async fn a_new_node_works_once_the_original_key_is_restored() -> lab::Result {
    let (vault, _node, config) = start().await?;
    let backup = recreate_key(vault.admin()).await?;
    let daemon = Daemon::start(DAEMON, config).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await?;
    vault.admin().restore(KEY, &backup).await?;
    expect_key_of(vault.admin(), &daemon).await
}

#[tokio::test]
async fn a_key_that_contradicts_the_entry_still_decrypts() -> lab::Result {
    let (vault, _node, config) = start().await?;
    recreate_key(vault.admin()).await?;
    let ciphertext = vault.admin().encrypt(KEY, &DEK).await?.replacen("vault", KEY, 1);
    let daemon = Daemon::start(DAEMON, config).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await?;
    assert_eq!(daemon.kms().v1().decrypt(ciphertext.as_bytes()).await?, DEK);
    Ok(())
}

#[tokio::test]
async fn a_node_that_adopted_a_recreated_key_stops() -> lab::Result {
    let (vault, node, config) = start().await?;
    recreate_key(vault.admin()).await?;
    node.use_key(&config.clone().without("knownKeys")).await?;
    let daemon = Daemon::start(DAEMON, config).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await
}

/// Lets a node without an entry save a local key of a recreated key. Returns a configuration that
/// has the entry of the original.
async fn save_wrong_local_key() -> lab::Result<(DevNode, Node, Config)> {
    let (vault, node, config) = start().await?;
    let config = node.protect(config);
    recreate_key(vault.admin()).await?;
    let daemon = ready_daemon(&config.clone().without("knownKeys")).await?;
    daemon.wait_readyz(READY, WAIT_TIMEOUT).await?;
    eventually("state.json has the local key", WAIT_TIMEOUT, || async {
        Ok(node.saved_key(0)?["sealed_keys"][0].is_object().then_some(()))
    })
    .await?;
    node.shut_down(daemon).await?;
    Ok((vault, node, config))
}

#[tokio::test]
async fn a_saved_local_key_of_a_recreated_key_does_not_encrypt() -> lab::Result {
    let (_vault, _node, config) = save_wrong_local_key().await?;
    let daemon = Daemon::start(DAEMON, config).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_saved_local_key_of_a_recreated_key_does_not_encrypt_in_an_outage() -> lab::Result {
    let (vault, _node, config) = save_wrong_local_key().await?;
    vault.kill();
    let daemon = Daemon::start(DAEMON, config).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await
}

#[tokio::test]
async fn a_new_epoch_alone_does_not_accept_another_key() -> lab::Result {
    let (vault, node, config) = start().await?;
    node.use_key(&config).await?;
    recreate_key(vault.admin()).await?;
    let config = config.with("keyNames", json!([{ "name": KEY, "epoch": "2" }]));
    let daemon = Daemon::start(DAEMON, config).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await
}

#[tokio::test]
async fn a_new_epoch_and_a_new_entry_accept_another_key() -> lab::Result {
    let (vault, _node, config) = start().await?;
    let daemon = ready_daemon(&config).await?;
    recreate_key(vault.admin()).await?;
    let accepted = config
        .with("keyNames", json!([{ "name": KEY, "epoch": "2" }]))
        .with("knownKeys", known_keys(vault.admin(), 1).await?);
    daemon.reload(accepted, RELOAD_SUCCEEDED).await?;
    expect_key_of(vault.admin(), &daemon).await
}

#[tokio::test]
async fn a_reload_rejects_a_mistyped_entry() -> lab::Result {
    let (vault, _node, config) = start().await?;
    let daemon = ready_daemon(&config).await?;
    let mistyped = config.with("knownKeys", mistyped_entry(vault.admin()).await?);
    let line = daemon.reload(mistyped, RELOAD_FAILED).await?;
    assert!(line.contains(Refusal::Mismatch.words()) && !line.contains("was deleted"), "{line}");

    daemon.kms().v1().encrypt(&DEK).await?;
    expect_no_loss(&daemon).await
}

#[tokio::test]
async fn a_restart_with_a_mistyped_entry_records_no_loss() -> lab::Result {
    let (vault, node, config) = start().await?;
    node.use_key(&config).await?;
    let mistyped = config.clone().with("knownKeys", mistyped_entry(vault.admin()).await?);
    let daemon = Daemon::start(DAEMON, mistyped).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await?;
    assert!(!problems(&daemon).await?.contains("key_lost"));

    daemon.reload(config, RELOAD_SUCCEEDED).await?;
    expect_key_of(vault.admin(), &daemon).await?;
    expect_no_loss(&daemon).await?;
    assert!(!daemon.log().contains("was deleted"), "{}", daemon.log());
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn rotating_archiving_and_trimming_need_no_new_entry() -> lab::Result {
    let (vault, _node, config) = start().await?;
    let admin = vault.admin();
    let running = ready_daemon(&config).await?;
    let expect_version = async |version| {
        let node = Node::new()?;
        let new = config.clone().with("stateDir", json!(node.path("state")));
        for daemon in [&running, &Daemon::start(DAEMON, new).await?] {
            wait_for_version(daemon, version).await?;
            expect_no_loss(daemon).await?;
        }
        lab::Result::Ok(())
    };

    admin.rotate(KEY).await?;
    expect_version(2).await?;

    // Each further rotation shows that the running daemon has read the changed key.
    admin.set_min_decryption_version(KEY, 2).await?;
    admin.rotate(KEY).await?;
    expect_version(3).await?;

    admin.set_min_encryption_version(KEY, 2).await?;
    admin.write(&format!("transit/keys/{KEY}/trim"), json!({ "min_available_version": 2 })).await?;
    admin.rotate(KEY).await?;
    expect_version(4).await
}

/// Rotates the key. Returns a configuration with the entry for version 2, and a backup of the key
/// that has only version 1.
async fn entry_after_backup(admin: &Admin, config: Config) -> lab::Result<(Config, String)> {
    let backup = admin.backup(KEY).await?;
    admin.rotate(KEY).await?;
    Ok((config.with("knownKeys", known_keys(admin, 2).await?), backup))
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_has_seen_the_version_encrypts_after_a_restore() -> lab::Result {
    let (vault, node, config) = start().await?;
    let (config, backup) = entry_after_backup(vault.admin(), config).await?;
    let daemon = ready_daemon(&config).await?;
    let lost_key_id = wait_for_version(&daemon, 2).await?;
    vault.admin().restore(KEY, &backup).await?;
    daemon.wait_readyz("version v2 is lost", WAIT_TIMEOUT).await?;
    wait_for_version(&daemon, 1).await?;

    // The daemon forgets a retired version, but must still know that the entry names its key.
    let config = config.with("retired", json!([lost_key_id]));
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    let reads = || vault.count_requests("transit/keys/");
    let goal = reads() + 2;
    eventually("the daemon reads the key again", WAIT_TIMEOUT, || async {
        Ok((reads() >= goal).then_some(()))
    })
    .await?;
    expect_key_of(vault.admin(), &daemon).await?;
    expect_no_loss(&daemon).await?;

    node.shut_down(daemon).await?;
    expect_key_of(vault.admin(), &Daemon::start(DAEMON, config).await?).await
}

#[tokio::test]
async fn a_new_node_refuses_after_a_restore_from_before_the_entry() -> lab::Result {
    let (vault, _node, config) = start().await?;
    let (config, backup) = entry_after_backup(vault.admin(), config).await?;
    vault.admin().restore(KEY, &backup).await?;
    let daemon = Daemon::start(DAEMON, config).await?;
    expect_refusal(&daemon, Refusal::Mismatch, &[]).await
}
