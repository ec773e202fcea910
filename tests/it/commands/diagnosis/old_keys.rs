//! Retired versions and lost decrypt-only keys need attention only where data is at risk.

use lab::proto::v2::EncryptResponse;
use lab::{Config, Daemon, DevNode, FaultProxy, RELOAD_FAILED, RELOAD_SUCCEEDED, WAIT_TIMEOUT};
use serde_json::{Value, json};

use super::{DEK, KEY, ready_daemon, status_with, vault};
use crate::DAEMON;

const LOST: &str = "the Transit key transit/lost was deleted or replaced";

/// A daemon with two decrypt-only keys, `intact` and `lost`. The latter was deleted in Vault.
struct LostKey {
    vault: DevNode,
    daemon: Daemon,
    config: Config,
    /// Encrypted with the lost key.
    encrypted: EncryptResponse,
    backup: String,
}

impl LostKey {
    async fn start(outage_protection: bool) -> lab::Result<Self> {
        let (vault, config) = vault().await?;
        let admin = vault.admin();
        admin.create_key("intact").await?;
        admin.create_key_with_backup("lost").await?;
        let backup = admin.backup("lost").await?;
        let policy = r#"path "transit/*" { capabilities = ["read", "update"] }"#;
        admin.write_policy("kms", policy).await?;
        let config = config
            .token(&admin.create_token(json!({ "policies": ["kms"], "ttl": "2h" })).await?)
            .with("rotation", json!({ "refresh": "30s" }))
            .with("outage", json!({ "enabled": outage_protection }));

        let daemon = Daemon::start(DAEMON, config.clone().keys(&["lost", KEY, "intact"])).await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        if outage_protection {
            daemon.wait_readyz("outage protection lost: ready", WAIT_TIMEOUT).await?;
        }
        let encrypted = daemon.kms().v2().encrypt(&DEK, "uid").await?;
        let config = config.keys(&[KEY, "intact", "lost"]);
        daemon.reload(&config, RELOAD_SUCCEEDED).await?;

        admin.delete_key("lost").await?;
        daemon.admin_get("/statusz").await?; // makes the daemon read the keys
        daemon.wait_readyz(LOST, WAIT_TIMEOUT).await?;
        Ok(Self { vault, daemon, config, encrypted, backup })
    }

    /// Returns a configuration with other rotation settings, for which every KEK is rebuilt.
    fn unrelated_change(&self) -> Config {
        self.config.clone().with("rotation", json!({ "refresh": "20s" }))
    }

    async fn expect_accepted(&self, config: Config) -> lab::Result {
        let line = self.daemon.reload(config, "Reload").await?;
        assert!(line.contains(RELOAD_SUCCEEDED), "{line}");
        Ok(())
    }

    async fn expect_rejected(&self, config: Config, reason: &str) -> lab::Result {
        let line = self.daemon.reload(config, "Reload").await?;
        assert!(line.contains(RELOAD_FAILED) && line.contains(reason), "{line}");
        Ok(())
    }
}

/// An entry of `keyNames` that refers to a Transit key that does not exist.
fn misplaced(name: &str) -> Value {
    json!({ "name": name, "transitKey": "missing" })
}

#[tokio::test]
async fn a_lost_decrypt_only_key_does_not_block_harmless_reloads() -> lab::Result {
    let lab = LostKey::start(false).await?;
    lab.expect_accepted(lab.unrelated_change()).await?;
    lab.expect_accepted(lab.config.clone().with("tlsServerName", "localhost")).await?;
    status_with(&lab.daemon, LOST).await?.expect(2, &[]);
    let keys = json!([KEY, "intact", misplaced("lost")]);
    lab.expect_accepted(lab.config.clone().with("keyNames", keys)).await
}

#[tokio::test]
async fn a_lost_key_does_not_excuse_a_reload_that_loses_a_working_key() -> lab::Result {
    let lab = LostKey::start(false).await?;
    let with_keys = |keys: Value| lab.unrelated_change().with("keyNames", keys);
    lab.expect_rejected(with_keys(json!([KEY, misplaced("intact"), "lost"])), "KEK `intact`")
        .await?;
    lab.expect_rejected(with_keys(json!(["lost", KEY, "intact"])), "KEK `lost`").await?;

    // The key works again, even if the daemon has not read it since.
    lab.vault.admin().restore("lost", &lab.backup).await?;
    lab.expect_rejected(with_keys(json!([KEY, "intact", misplaced("lost")])), "KEK `lost`").await
}

/// Other nodes may have encrypted with the replacement, and another address may not lead to it.
#[tokio::test]
#[ignore = "slow"]
async fn a_recreated_key_blocks_a_change_of_address() -> lab::Result {
    let lab = LostKey::start(false).await?;
    lab.vault.admin().create_key("lost").await?;
    lab.expect_accepted(lab.unrelated_change()).await?;
    let other = FaultProxy::start(lab.vault.authority()).await?;
    lab.expect_rejected(lab.config.clone().addresses(&[other.https()]), LOST).await
}

#[tokio::test]
async fn reloads_keep_the_local_key_of_a_lost_decrypt_only_key() -> lab::Result {
    let lab = LostKey::start(true).await?;
    lab.expect_accepted(lab.unrelated_change()).await?;
    lab.expect_accepted(lab.config.clone().with("tlsServerName", "localhost")).await?;

    let discards = "would discard local keys";
    lab.expect_rejected(lab.config.clone().with("outage", json!({ "enabled": false })), discards)
        .await?;
    let keys = json!([KEY, "intact", misplaced("lost")]);
    lab.expect_rejected(lab.config.clone().with("keyNames", keys), discards).await?;

    // The daemon erases a local key if Vault denies access to it.
    let policy = r#"path "transit/+/lost" { capabilities = ["deny"] }"#;
    lab.vault.admin().write_policy("deny", policy).await?;
    let token = lab.vault.admin().create_token(json!({ "policies": ["kms", "deny"] })).await?;
    lab.expect_rejected(lab.config.clone().token(&token), LOST).await?;

    assert_eq!(lab.daemon.kms().v2().decrypt(&lab.encrypted, "uid").await?, DEK);
    Ok(())
}

#[tokio::test]
async fn status_mentions_a_retired_version_only_if_it_is_needed() -> lab::Result {
    let (vault, config) = vault().await?;
    let daemon = ready_daemon(config).await?;
    let encrypted = daemon.kms().v2().encrypt(&DEK, "uid").await?;
    vault.admin().rotate(KEY).await?;
    daemon.wait_readyz("kube:v2:", WAIT_TIMEOUT).await?;
    vault.admin().set_min_decryption_version(KEY, 2).await?;
    status_with(&daemon, "kube:v2:")
        .await?
        .expect(0, &[])
        .expect_none_of(&["min_decryption_version"]);

    daemon.kms().v2().decrypt(&encrypted, "uid").await.unwrap_err();
    status_with(&daemon, "kube-apiserver needs v1")
        .await?
        .expect(2, &["config min_decryption_version="]);
    Ok(())
}
