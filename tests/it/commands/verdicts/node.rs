//! A control plane node, and what its operator does.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use lab::apiserver::sample;
use lab::proto::v2::EncryptResponse;
use lab::{
    Admin, Cluster, ClusterBuilder, Config, Context as _, Daemon, DevNode, Etcd, FaultProxy,
    RELOAD_SUCCEEDED, WAIT_TIMEOUT, fail, free_port, policy_for,
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

use super::claims;
use crate::support::transcript::{self, Transcript};
use crate::support::{Run as _, cli};
use crate::vault_setup::known_key;
use crate::{DAEMON, replace};

/// The name of the Transit key, and of the AppRole and its policy.
pub(super) const KEY: &str = "prod-1";
pub(super) const OLD_KEY: &str = "prod-1-old";

pub(super) const DEK: [u8; 32] = [7; 32];

/// Parts of the advice to change the daemon's files, or to apply them.
const ADVICE_ABOUT_FILES: [&str; 10] = [
    "knownKeys",
    "eload the daemon",
    "Restart the daemon",
    "`addr`",
    "keyNames",
    "TLS settings",
    "credential",
    "Repair the login",
    "retire",
    "state key",
];

/// A control plane node without kube-apiserver, and its Vault. Like the package, it has outage
/// protection that does not survive a reboot.
pub(super) struct Node<V = DevNode> {
    pub(super) daemon: Daemon,
    pub(super) config: Config,
    pub(super) vault: V,
    etcd: Etcd,
    state_dir: TempDir,
    /// The encrypted DEK of each Secret in etcd.
    deks: Vec<EncryptResponse>,
}

/// What a starting daemon has from its predecessor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Start {
    /// The state and the state key.
    Restart,
    /// The state, and the state key unless that is volatile.
    Reboot,
    /// Only the configuration.
    NewNode,
}

fn full_policy() -> String {
    policy_for(&[KEY, OLD_KEY]) + "path \"transit/hmac/*\" { capabilities = [\"update\"] }\n"
}

impl Node {
    /// Starts a healthy node, and stores a Secret.
    pub(super) async fn start() -> lab::Result<Self> {
        let mut node = Self::start_with(|config| config).await?;
        node.wait_for_local_key().await?;
        node.store_secret("db").await?;
        Ok(node)
    }

    /// Starts a node without outage protection. Returns the DEK of its Secret.
    pub(super) async fn start_unprotected() -> lab::Result<(Self, EncryptResponse)> {
        let mut node = Self::start_with(|config| config.without("outage")).await?;
        let dek = node.store_secret("db").await?;
        Ok((node, dek))
    }

    /// Starts the daemon with a changed configuration. `config` keeps the usual one.
    pub(super) async fn start_with(change: impl FnOnce(Config) -> Config) -> lab::Result<Self> {
        lab::require_openbao("the wording of its errors")?;
        let vault = DevNode::start().await?;
        let connection =
            Config::new().addresses(&[vault.address()]).with("vaultCACert", json!(vault.ca_file()));
        Self::set_up(vault.admin().clone(), vault, connection, change).await
    }

    pub(super) async fn rotate(&self) -> lab::Result {
        self.vault.admin().rotate(KEY).await?;
        self.daemon.wait_readyz("prod-1:v2:", WAIT_TIMEOUT).await
    }

    /// Puts a proxy in front of Vault, which then makes each request take 1.5 s.
    pub(super) async fn slow_down_vault(&mut self) -> lab::Result<FaultProxy> {
        let proxy = FaultProxy::start(self.vault.address()).await?;
        self.restart_with("addr", json!([proxy.https()])).await?;
        self.expect_healthy().await?;
        proxy.slow_down(Duration::ZERO, Duration::from_millis(1_500));
        self.daemon.wait_readyz("is slow: a request takes 1.", WAIT_TIMEOUT).await?;
        Ok(proxy)
    }

    /// Backs up the key, which makes it exportable for good.
    pub(super) async fn back_up_key(&self) -> lab::Result<String> {
        let settings = json!({ "exportable": true, "allow_plaintext_backup": true });
        self.vault.admin().configure_key(KEY, settings).await?;
        self.vault.admin().backup(KEY).await
    }

    /// Removes the rules that contain `path` from the policy.
    pub(super) async fn deny(&self, path: &str) -> lab::Result {
        let policy = full_policy();
        let rules: Vec<_> = policy.lines().filter(|rule| !rule.contains(path)).collect();
        self.vault.admin().write_policy(KEY, &rules.join("\n")).await
    }

    pub(super) async fn restore_policy(&self) -> lab::Result {
        self.vault.admin().write_policy(KEY, &full_policy()).await
    }

    pub(super) async fn destroy_secret_id(&self) -> lab::Result {
        let secret_id = fs::read_to_string(self.file("secret-id"))?;
        self.vault.admin().destroy_secret_id(KEY, &secret_id).await
    }

    pub(super) async fn install_new_secret_id(&self) -> lab::Result {
        replace(&self.file("secret-id"), &self.vault.admin().new_secret_id(KEY).await?)
    }
}

impl Node<Cluster> {
    /// Starts a healthy node whose Vault has raft storage, and stores a Secret.
    pub(super) async fn start_on(
        builder: ClusterBuilder,
        change: impl FnOnce(Config) -> Config + Clone,
    ) -> lab::Result<Self> {
        let vault = builder.start().await?;
        let connection =
            Config::new().addresses(&vault.addresses()).with("vaultCACert", json!(vault.ca_file()));
        let mut node =
            Self::set_up(vault.admin().clone(), vault, connection, change.clone()).await?;
        node.config = change(node.config);
        if node.config.get("outage").is_some() {
            node.wait_for_local_key().await?;
        }
        node.store_secret("db").await?;
        Ok(node)
    }

    /// Points `addr` at one standby, and kills the other Vault nodes.
    pub(super) async fn keep_only_a_standby(&mut self) -> lab::Result {
        let survivor = self.vault.standby().await?.address().to_owned();
        self.edit("addr", json!([survivor]))?;
        self.check_and_reload().await?;
        let others = self.vault.nodes().iter().filter(|node| node.address() != survivor);
        others.for_each(lab::Node::kill);
        Ok(())
    }
}

impl<V> Node<V> {
    /// Creates the keys and the role in `vault`, and starts the daemon.
    async fn set_up(
        admin: Admin,
        vault: V,
        connection: Config,
        change: impl FnOnce(Config) -> Config,
    ) -> lab::Result<Self> {
        let etcd = Etcd::start().await?;
        admin.mount_transit().await?;
        admin.create_key(OLD_KEY).await?;
        admin.create_key(KEY).await?;
        admin.write_policy(KEY, &full_policy()).await?;
        let options =
            json!({ "token_policies": [KEY], "token_no_default_policy": true, "token_ttl": "24h" });
        let role = admin.create_approle(KEY, options).await?;
        // The tests repeat a rejected login more often than an operator would.
        let no_lockout = json!({ "user_lockout_config": { "lockout_disable": true } });
        admin.write("sys/auth/approle/tune", no_lockout).await?;

        // The daemon warns about a state directory in memory, which `/tmp` may be.
        let state_dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
        let file = |name: &str| etcd.directory().join(name);
        replace(&file("secret-id"), &role.secret_id)?;
        replace(&file("state-key"), &"a".repeat(32))?;
        replace(&file("state-key.volatile"), "")?;
        let outage =
            json!({ "enabled": true, "testInterval": "1s", "stateKeyFile": file("state-key") });
        let config = connection
            .keys(&[KEY])
            .with(
                "knownKeys",
                json!([known_key(&admin, KEY, &format!("transit/keys/{KEY}")).await?]),
            )
            .with("roleID", role.role_id)
            .with("secretIDFile", json!(file("secret-id")))
            .with("stateDir", json!(state_dir.path()))
            .with("admin", json!({ "listen": format!("127.0.0.1:{}", free_port()?) }))
            .with("rotation", json!({ "refresh": "1s", "activationDelay": "2s" }))
            .with("status", json!({ "grace": "1h" }))
            .with("outage", outage);
        let daemon = Daemon::start(DAEMON, change(config.clone())).await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        Ok(Self { daemon, config, vault, etcd, state_dir, deks: Vec::new() })
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.etcd.directory().join(name)
    }

    pub(super) async fn wait_for_local_key(&self) -> lab::Result {
        self.daemon.wait_readyz("ready, with the local keys of v1; survives", WAIT_TIMEOUT).await
    }

    /// Stores a Secret in etcd, and returns its encrypted DEK.
    pub(super) async fn store_secret(&mut self, name: &str) -> lab::Result<EncryptResponse> {
        let dek = self.daemon.kms().v2().encrypt(&DEK, "uid").await?;
        let value = sample::v2(&[1; 100], &dek.key_id, dek.ciphertext.clone());
        self.etcd.client().put_all(&[(format!("/registry/secrets/default/{name}"), value)]).await?;
        self.deks.push(dek.clone());
        Ok(dek)
    }

    pub(super) async fn decrypt_secrets(&self) -> lab::Result {
        let kms = self.daemon.kms().with_apiserver_deadline().v2();
        for dek in &self.deks {
            assert_eq!(kms.decrypt(dek, "uid").await?, DEK);
        }
        Ok(())
    }

    /// Changes a setting in the file, without a reload.
    pub(super) fn edit(&mut self, setting: &str, value: Value) -> lab::Result {
        self.config = self.config.clone().with(setting, value);
        self.daemon.write_config(&self.config)
    }

    pub(super) async fn set_max_age(&mut self, max_age: &str) -> lab::Result {
        let mut outage = json!(self.config.get("outage"));
        outage["maxAge"] = json!(max_age);
        self.edit("outage", outage)?;
        self.daemon.reload(&self.config, RELOAD_SUCCEEDED).await.map(drop)
    }

    pub(super) async fn restart(&mut self) -> lab::Result {
        self.daemon.stop().await?;
        self.daemon = Daemon::start(DAEMON, &self.config).await?;
        Ok(())
    }

    pub(super) async fn restart_with(&mut self, setting: &str, value: Value) -> lab::Result {
        self.config = self.config.clone().with(setting, value);
        self.restart().await
    }

    /// Restarts the daemon with a new state key.
    pub(super) async fn reboot(&mut self) -> lab::Result {
        self.daemon.stop().await?;
        replace(&self.file("state-key"), &"b".repeat(32))?;
        self.daemon = Daemon::start(DAEMON, &self.config).await?;
        Ok(())
    }

    /// Starts a second daemon with a copy of this node's files, so that trying a restart or a
    /// reboot does not change the situation.
    pub(super) async fn start_copy(&self, start: Start) -> lab::Result<(Daemon, TempDir)> {
        let copy = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
        if start != Start::NewNode {
            fs::copy(self.state_dir.path().join("state.json"), copy.path().join("state.json"))?;
        }
        let mut config: Value =
            serde_saphyr::from_str(&fs::read_to_string(self.daemon.config_file())?)?;
        config["stateDir"] = json!(copy.path());
        config["admin"]["listen"] = json!("127.0.0.1:0");
        let has_new_state_key = start != Start::Restart && self.file("state-key.volatile").exists();
        if let Some(outage) = config.get_mut("outage").filter(|_| has_new_state_key) {
            replace(&self.file("next-state-key"), &"n".repeat(32))?;
            replace(&self.file("next-state-key.volatile"), "")?;
            outage["stateKeyFile"] = json!(self.file("next-state-key"));
        }
        Ok((Daemon::start(DAEMON, config).await?, copy))
    }
}

// === impl Node: the commands ===

impl<V> Node<V> {
    fn command(&self, line: &str) -> Command {
        let mut command = cli(line.split(' '));
        command.arg("--config").arg(self.daemon.config_file());
        command
    }

    pub(super) async fn verdict(&self, line: &str) -> lab::Result<String> {
        Ok(transcript::verdict(line, &self.command(line).run().await?.stdout))
    }

    /// Like [`Self::expect_advice`], for a situation that needs no change to the daemon's files.
    pub(super) async fn expect(&self, name: &str) -> lab::Result {
        for verdict in self.expect_advice(name).await? {
            if ADVICE_ABOUT_FILES.iter().any(|advice| verdict.contains(advice)) {
                fail!("the test must follow this advice: {verdict}");
            }
        }
        Ok(())
    }

    /// Compares the output of three commands with the transcript `faults/NAME.txt`, and tries the
    /// claims of `status` and `check`. Returns their verdicts, whose advice the caller follows.
    pub(super) async fn expect_advice(&self, name: &str) -> lab::Result<Vec<String>> {
        let mut transcript = Transcript::new(&format!("faults/{name}"));
        let verdicts = self.record(&mut transcript, &["status", "check --online"]).await?;

        // This form of `scan` needs no kube-apiserver.
        let line = "scan --verify --require-none-on identity";
        let mut scan = self.command(line);
        scan.args(self.etcd.options()).arg("--socket").arg(self.daemon.socket());
        transcript.add(line, &mut scan).await?;
        transcript.assert_unchanged();
        claims::assert_true(self, &verdicts).await.context(name)?;
        Ok(verdicts)
    }

    /// Like [`Self::expect_advice`], but the transcript has only the verdicts of these commands.
    pub(super) async fn expect_verdicts(&self, name: &str, lines: &[&str]) -> lab::Result {
        let mut transcript = Transcript::without_details(&format!("faults/{name}"));
        let verdicts = self.record(&mut transcript, lines).await?;
        transcript.assert_unchanged();
        claims::assert_true(self, &verdicts).await.context(name)
    }

    async fn record(
        &self,
        transcript: &mut Transcript,
        lines: &[&str],
    ) -> lab::Result<Vec<String>> {
        let mut verdicts = Vec::new();
        for line in lines {
            verdicts.push(transcript.add(line, &mut self.command(line)).await?);
        }
        Ok(verdicts)
    }

    /// Follows "Change a setting" in docs/operate/change-configuration.md.
    pub(super) async fn check_and_reload(&self) -> lab::Result {
        self.expect_success("check").await?;
        self.reload().await
    }

    /// Follows "Change Vault's addresses" on the same page.
    pub(super) async fn check_online_and_reload(&self) -> lab::Result {
        self.expect_success("check --online").await?;
        self.reload().await
    }

    /// Like `systemctl reload`, this waits for the daemon.
    async fn reload(&self) -> lab::Result {
        self.daemon
            .reload(fs::read_to_string(self.daemon.config_file())?, RELOAD_SUCCEEDED)
            .await?;
        self.expect_healthy().await
    }

    pub(super) async fn expect_healthy(&self) -> lab::Result {
        self.expect_success("status --wait").await?;
        self.decrypt_secrets().await
    }

    async fn expect_success(&self, line: &str) -> lab::Result {
        match self.command(line).run().await?.code_and_text() {
            (0, _) => Ok(()),
            (code, text) => fail!("`{line}` exits with {code}: {text}"),
        }
    }
}
