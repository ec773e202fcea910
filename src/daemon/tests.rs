//! Tests that run the daemon's components against a fake Vault, with paused time. This file
//! contains the shared helpers.

mod calls;
mod credentials;
mod fake_vault;
mod history;
mod reload;
mod reports;
mod slow_vault;

use std::path::PathBuf;

use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use self::fake_vault::FakeVault;
use super::*;
use crate::config::load::load;
use crate::config::settings::KekName;
use crate::file::{self, Access};
use crate::keyring::kek::Kek;
use crate::keyring::{DecryptHints, EncryptCaller, Keyring};
use crate::secret::Plaintext;
use crate::server::CurrentKeyring as _;
use crate::telemetry::logs::testing::detached_control;
use crate::tls::testing::Authority;
use crate::vault::testing::{default_deadline, wait_seconds};

/// Everything that survives a restart of the daemon.
pub(super) struct Setup {
    /// Initially, the primary KEK `new` is in the cluster `a`, and the KEK `old` is in the cluster
    /// `b`. Each cluster's name is also its host name.
    config: Value,
    pub(super) vault: Arc<FakeVault>,
    directory: tempfile::TempDir,
}

/// A daemon without sockets.
pub(super) struct Node {
    setup: Setup,
    pub(super) shared: Arc<SharedState>,
    reloader: Reloader,
}

/// Waits until the daemon has fetched each key's metadata, and has confirmed any loss.
pub(super) async fn wait_for_loss_detection() {
    wait_seconds(120).await;
}

#[track_caller]
fn assert_rejected(result: Result<(), String>, reason: &str) {
    let rejection = result.unwrap_err();
    assert!(rejection.contains(reason), "{rejection}");
}

// === impl Setup ===

impl Setup {
    fn new() -> Self {
        let config = json!({
            "keyNames": [{ "name": "new", "cluster": "a" }, { "name": "old", "cluster": "b" }],
            "clusters": {
                "a": { "addr": "https://a:8200", "auth": { "token": "first" } },
                "b": { "addr": "https://b:8200", "auth": { "token": "first" } },
            },
        });
        Self { config, vault: FakeVault::new(), directory: tempfile::tempdir().unwrap() }
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.directory.path().join(name);
        file::replace(&path, text.as_bytes(), Access::PRIVATE).unwrap();
        path
    }

    fn write_config(&self) -> PathBuf {
        self.write("config.yaml", &self.config.to_string())
    }

    fn keks(&mut self) -> &mut Vec<Value> {
        self.config["keyNames"].as_array_mut().unwrap()
    }

    fn cluster(&mut self, name: &str) -> &mut Value {
        &mut self.config["clusters"][name]
    }

    /// Gives the cluster `b` a new CA certificate, always at the same path.
    fn replace_ca(&mut self) {
        self.cluster("b")["vaultCACert"] = json!(self.write("ca.pem", &Authority::new("CA").pem()));
    }

    /// Changes a setting that applies to every KEK, but to no Vault client.
    fn change_rotation(&mut self) {
        self.config["rotation"]["refresh"] = json!("50s");
    }

    fn retire_old_kek(&mut self) {
        self.keks().retain(|kek| kek["name"] != "old");
        self.config["retired"] = json!(["old"]);
    }

    pub(super) fn enable_outage_protection(&mut self) {
        let state_key = self.write("state-key", &"k".repeat(32));
        self.config["outage"] = json!({ "enabled": true, "stateKeyFile": state_key });
    }
}

// === impl Node ===

impl Node {
    /// Creates a daemon that has not built its first generation yet.
    async fn new(setup: Setup) -> Self {
        let path = setup.write_config();
        let sources = Sources { file: Some(path.clone()), ..Sources::default() };
        let LoadedConfig { settings, redacted, .. } = load(&sources).unwrap();
        let state_dir = setup.directory.path().to_owned();
        let shared = Arc::new(SharedState::new(redacted, &sources, state_dir.clone()));
        let vault = Arc::clone(&setup.vault);
        let reloader = Reloader {
            hangup: signal(SignalKind::hangup()).unwrap(),
            sources,
            logs: detached_control(&settings.log),
            settings,
            watch: Some(FileWatch::start(path)),
            shared: Arc::clone(&shared),
            state_file: Arc::new(StateFile::open(state_dir, true).await),
            connect: Box::new(move |settings, _| vault.connect(settings)),
        };
        Self { setup, shared, reloader }
    }

    pub(super) async fn start() -> Self {
        Self::start_with(|_| ()).await
    }

    pub(super) async fn start_with(configure: impl FnOnce(&mut Setup)) -> Self {
        let mut setup = Setup::new();
        configure(&mut setup);
        Self::start_from(setup).await
    }

    async fn start_from(setup: Setup) -> Self {
        let node = Self::new(setup).await;
        node.reloader.build_first();
        wait_seconds(5).await;
        node
    }

    fn save(&self) {
        self.reloader.state_file.save_final(&*self.shared);
    }

    async fn restart(self) -> Self {
        self.save();
        self.shared.clear();
        // A child process of another test can briefly inherit the lock, so use a new lock file.
        std::fs::remove_file(self.setup.directory.path().join("state.lock")).unwrap();
        Self::start_from(self.setup).await
    }

    /// Applies `setup.config`, or returns why it was rejected.
    async fn reload(&mut self) -> Result<(), String> {
        let previous = self.shared.generation().unwrap().number;
        self.setup.write_config();
        self.reloader.reload().await;
        let running = self.shared.running_config();
        let rejection = running.last_reload.unwrap().rejection;
        let expected = if rejection.is_some() { previous } else { previous + 1 };
        assert_eq!(running.generation, Some(expected));
        rejection.map_or(Ok(()), Err)
    }

    fn keyring(&self) -> Arc<Keyring> {
        self.shared.current().unwrap()
    }

    pub(super) fn kek(&self, name: &str) -> Arc<Kek> {
        Arc::clone(self.keyring().kek(&KekName::try_new(name).unwrap()).unwrap())
    }

    async fn refresh(&self) {
        self.keyring().refresh(default_deadline()).await;
    }

    async fn encrypt(&self) -> Vec<u8> {
        let plaintext = Plaintext::new(vec![7; 32]);
        let result =
            self.keyring().encrypt(&plaintext, EncryptCaller::V1, default_deadline()).await;
        result.unwrap().ciphertext
    }

    async fn can_decrypt(&self, ciphertext: &[u8]) -> bool {
        self.keyring()
            .decrypt(ciphertext, &DecryptHints::default(), default_deadline())
            .await
            .is_ok()
    }
}
