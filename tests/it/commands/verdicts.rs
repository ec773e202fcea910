//! What `status`, `check --online` and `scan` print for each fault of Vault, of a key and of the
//! node. `apiserver::verdicts` covers the stages of a cluster's life.

use std::fs;
use std::path::PathBuf;

use lab::apiserver::sample;
use lab::proto::v2::EncryptResponse;
use lab::{
    Authority, Config, Daemon, DevNode, Etcd, FaultProxy, RELOAD_FAILED, WAIT_TIMEOUT, free_port,
    policy_for,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::cli;
use crate::support::transcript::Transcript;
use crate::{DAEMON, replace};

/// The name of the Transit key, and of the AppRole and its policy.
const KEY: &str = "prod-1";
const OLD_KEY: &str = "prod-1-old";

/// A control plane node without kube-apiserver, and its Vault. Like the package, it has outage
/// protection that does not survive a reboot.
struct Node {
    daemon: Daemon,
    config: Config,
    vault: DevNode,
    etcd: Etcd,
    _state_dir: TempDir,
}

fn full_policy() -> String {
    policy_for(&[KEY, OLD_KEY]) + "path \"transit/hmac/*\" { capabilities = [\"update\"] }\n"
}

impl Node {
    /// Starts a healthy node, and stores a Secret.
    async fn start() -> lab::Result<Self> {
        let node = Self::start_with(|config| config).await?;
        node.wait_for_local_key().await?;
        node.store_secret("db").await?;
        Ok(node)
    }

    /// Starts a node without outage protection. Returns the DEK of its Secret.
    async fn start_unprotected() -> lab::Result<(Self, EncryptResponse)> {
        let node = Self::start_with(|config| config.without("outage")).await?;
        let dek = node.store_secret("db").await?;
        Ok((node, dek))
    }

    /// Starts the daemon with a changed configuration. `config` keeps the usual one.
    async fn start_with(change: impl FnOnce(Config) -> Config) -> lab::Result<Self> {
        lab::require_openbao("the wording of its errors")?;
        let (vault, etcd) = tokio::try_join!(DevNode::start(), Etcd::start())?;
        let admin = vault.admin();
        vault.create_keys(&[OLD_KEY]).await?;
        admin.create_key_with_backup(KEY).await?;
        admin.write_policy(KEY, &full_policy()).await?;
        let options =
            json!({ "token_policies": [KEY], "token_no_default_policy": true, "token_ttl": "24h" });
        let role = admin.create_approle(KEY, options).await?;

        // The daemon warns about a state directory in memory, which `/tmp` may be.
        let state_dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
        let file = |name: &str| etcd.directory().join(name);
        replace(&file("secret-id"), &role.secret_id)?;
        replace(&file("state-key"), &"a".repeat(32))?;
        replace(&file("state-key.volatile"), "")?;
        let outage =
            json!({ "enabled": true, "testInterval": "1s", "stateKeyFile": file("state-key") });
        let config = Config::new()
            .keys(&[KEY])
            .addresses(&[vault.address()])
            .with("vaultCACert", json!(vault.ca_file()))
            .with("roleID", role.role_id)
            .with("secretIDFile", json!(file("secret-id")))
            .with("stateDir", json!(state_dir.path()))
            .with("admin", json!({ "listen": format!("127.0.0.1:{}", free_port()?) }))
            .with("rotation", json!({ "refresh": "1s", "activationDelay": "2s" }))
            .with("status", json!({ "grace": "1h" }))
            .with("outage", outage);
        let daemon = Daemon::start(DAEMON, change(config.clone())).await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        Ok(Self { daemon, config, vault, etcd, _state_dir: state_dir })
    }

    fn file(&self, name: &str) -> PathBuf {
        self.etcd.directory().join(name)
    }

    async fn wait_for_local_key(&self) -> lab::Result {
        self.daemon.wait_readyz("ready, with the local keys of v1; survives", WAIT_TIMEOUT).await
    }

    /// Stores a Secret in etcd, and returns its encrypted DEK.
    async fn store_secret(&self, name: &str) -> lab::Result<EncryptResponse> {
        let dek = self.daemon.kms().v2().encrypt(&[7; 32], "uid").await?;
        let value = sample::v2(&[1; 100], &dek.key_id, dek.ciphertext.clone());
        self.etcd.client().put_all(&[(format!("/registry/secrets/default/{name}"), value)]).await?;
        Ok(dek)
    }

    async fn restart(&mut self) -> lab::Result {
        self.daemon.stop().await?;
        self.daemon = Daemon::start(DAEMON, &self.config).await?;
        Ok(())
    }

    async fn restart_with(&mut self, setting: &str, value: Value) -> lab::Result {
        self.config = self.config.clone().with(setting, value);
        self.restart().await
    }

    /// Restarts the daemon with a new state key.
    async fn reboot(&mut self) -> lab::Result {
        self.daemon.stop().await?;
        replace(&self.file("state-key"), &"b".repeat(32))?;
        self.daemon = Daemon::start(DAEMON, &self.config).await?;
        Ok(())
    }

    async fn rotate(&self) -> lab::Result {
        self.vault.admin().rotate(KEY).await?;
        self.daemon.wait_readyz("prod-1:v2:", WAIT_TIMEOUT).await
    }

    /// Removes the rules that contain `path` from the policy.
    async fn deny(&self, path: &str) -> lab::Result {
        let policy = full_policy();
        let rules: Vec<_> = policy.lines().filter(|rule| !rule.contains(path)).collect();
        self.vault.admin().write_policy(KEY, &rules.join("\n")).await
    }

    /// Compares the output of the three commands with the transcript `faults/NAME.txt`.
    async fn expect(&self, name: &str) -> lab::Result {
        let command = |line: &str| {
            let mut command = cli(line.split(' '));
            command.arg("--config").arg(self.daemon.config_file());
            command
        };
        let mut transcript = Transcript::new(&format!("faults/{name}"));
        transcript.add("status", &mut command("status")).await?;
        transcript.add("check --online", &mut command("check --online")).await?;

        // This form of `scan` needs no kube-apiserver.
        let line = "scan --verify --require-none-on identity";
        let mut scan = command(line);
        scan.args(self.etcd.options()).arg("--socket").arg(self.daemon.socket());
        transcript.add(line, &mut scan).await?;
        transcript.assert_unchanged();
        Ok(())
    }
}

// === Vault is unavailable ===

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_sealed_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    node.expect("none").await?;
    node.vault.seal().await?;
    node.expect("sealed").await?;
    node.reboot().await?;
    node.expect("sealed-after-reboot").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_sealed_without_outage_protection_on_openbao() -> lab::Result {
    let (node, _) = Node::start_unprotected().await?;
    node.vault.seal().await?;
    node.expect("sealed-without-protection").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_sealed_and_a_secret_predates_outage_protection_on_openbao() -> lab::Result {
    let (mut node, dek) = Node::start_unprotected().await?;
    node.restart().await?;
    node.wait_for_local_key().await?;
    node.daemon.kms().v2().decrypt(&dek, "uid").await?;
    node.expect("unprotected-secret").await?;
    node.vault.seal().await?;
    node.expect("sealed-with-unprotected-secret").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_down_with_a_stored_state_key_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    fs::remove_file(node.file("state-key.volatile"))?;
    node.restart().await?;
    node.wait_for_local_key().await?;
    node.vault.kill();
    node.expect("down-with-stored-state-key").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn one_address_and_then_all_addresses_are_down_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    let second = FaultProxy::start(node.vault.authority()).await?;
    second.refuse().await?;
    node.restart_with("addr", json!([node.vault.address(), second.https()])).await?;
    node.expect("one-address-down").await?;
    node.vault.kill();
    node.expect("all-addresses-down").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_vault_of_an_old_key_is_sealed_on_openbao() -> lab::Result {
    let (mut node, _) = Node::start_unprotected().await?;
    let old = DevNode::start().await?;
    old.create_keys(&[OLD_KEY]).await?;
    let clusters = [("new", &node.config), ("old", &old.config(&[OLD_KEY]).await?)];
    node.config = Config::clusters(&clusters).without("outage");
    old.seal().await?;
    let keys = json!([{ "name": KEY, "cluster": "new" }, { "name": OLD_KEY, "cluster": "old" }]);
    node.restart_with("keyNames", keys).await?;
    node.expect("second-vault-sealed").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_has_a_certificate_of_another_ca_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    replace(&node.file("ca.pem"), Authority::new("other")?.pem())?;
    node.restart_with("vaultCACert", json!(node.file("ca.pem"))).await?;
    node.expect("untrusted-certificate").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_frozen_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    node.vault.freeze()?;
    node.expect("frozen").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_quota_rejects_requests_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    let quota =
        json!({ "rate": 1.0, "interval": "5m", "block_interval": "5m", "path": "transit/" });
    node.vault.admin().set_rate_limit("kms", quota).await?;
    node.expect("rate-limited").await
}

// === Vault denies access ===

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_secret_id_is_destroyed_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    let secret_id = fs::read_to_string(node.file("secret-id"))?;
    node.vault.admin().destroy_secret_id(KEY, &secret_id).await?;
    // A reload makes the daemon test its next login.
    node.daemon.sighup()?;
    node.expect("secret-id-destroyed").await?;
    node.restart().await?;
    node.expect("secret-id-destroyed-after-restart").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_policy_denies_the_key_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    node.deny("transit/").await?;
    node.expect("policy-denies-key").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_policy_denies_reading_the_key_on_openbao() -> lab::Result {
    let (node, _) = Node::start_unprotected().await?;
    node.deny("transit/keys/").await?;
    node.expect("policy-denies-read").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_policy_denies_the_derivation_of_local_keys_on_openbao() -> lab::Result {
    let (mut node, _) = Node::start_unprotected().await?;
    node.deny("transit/hmac/").await?;
    node.restart().await?;
    node.expect("policy-denies-hmac").await
}

// === A key is missing ===

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_key_is_deleted_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    node.vault.admin().delete_key(KEY).await?;
    node.expect("key-deleted").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_mount_is_moved_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    node.vault.admin().move_mount("elsewhere").await?;
    node.expect("mount-moved").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_restore_loses_the_active_version_on_openbao() -> lab::Result {
    let (node, _) = Node::start_unprotected().await?;
    let backup = node.vault.admin().backup(KEY).await?;
    node.rotate().await?;
    node.store_secret("cache").await?;
    node.vault.admin().restore(KEY, &backup).await?;
    node.expect("version-lost").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_restore_loses_a_pending_version_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    node.restart_with("rotation", json!({ "refresh": "1s", "activationDelay": "72h" })).await?;
    let backup = node.vault.admin().backup(KEY).await?;
    node.vault.admin().rotate(KEY).await?;
    node.daemon.wait_readyz("the local keys of v1, v2", WAIT_TIMEOUT).await?;
    node.vault.admin().restore(KEY, &backup).await?;
    node.expect("pending-version-lost").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_version_is_archived_too_early_on_openbao() -> lab::Result {
    let (node, dek) = Node::start_unprotected().await?;
    node.rotate().await?;
    node.vault.admin().set_min_decryption_version(KEY, 2).await?;
    node.daemon.kms().v2().decrypt(&dek, "uid").await.unwrap_err();
    node.expect("version-archived").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_key_is_removed_from_the_configuration_on_openbao() -> lab::Result {
    let mut node = Node::start_with(|config| config.without("outage").keys(&[OLD_KEY])).await?;
    node.store_secret("db").await?;
    node.restart().await?;
    node.expect("key-not-configured").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_configured_key_does_not_exist_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    node.vault.admin().delete_key(OLD_KEY).await?;
    node.restart_with("keyNames", json!([KEY, OLD_KEY])).await?;
    node.expect("key-not-found").await
}

// === The node has a problem ===

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_reload_is_rejected_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    node.daemon.reload(node.config.clone().keys(&[OLD_KEY]), RELOAD_FAILED).await?;
    node.expect("reload-rejected").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_state_key_is_lost_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    fs::remove_file(node.file("state-key"))?;
    node.restart().await?;
    node.expect("state-key-lost").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_daemon_is_stopped_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    node.daemon.stop().await?;
    node.expect("daemon-stopped").await?;
    node.vault.seal().await?;
    node.expect("daemon-stopped-and-sealed").await
}
