//! `status`, `check --online` and real calls agree, and their advice follows from the actual cause.

use std::fmt;

use lab::{Config, Daemon, DevNode, WAIT_TIMEOUT, eventually, fail, free_port};
use serde_json::{Value, json};

use crate::support::{Run as _, cli};
use crate::{DAEMON, replace, write_private};

mod access;
mod addresses;
mod key_settings;
mod known_keys;
mod lost_key;
mod mistyped_secrets;
mod node_files;
mod old_keys;
mod proxies;
mod rebuilt_node;
mod reload;
mod responses;
mod running_daemon;
mod sealed_nodes;
mod secret_id;
mod token_file;

const KEY: &str = "kube";
const DEK: [u8; 32] = [7; 32];
const APPROLE_LOGIN: &str = "auth/approle/login";

/// The exit code and the output of a command, in which line breaks and indentation are replaced by single spaces.
struct Printed {
    code: i32,
    text: String,
}

impl Printed {
    async fn by(command: &mut tokio::process::Command) -> lab::Result<Self> {
        let (code, text) = command.run().await?.code_and_text();
        Ok(Self { code, text: text.split_whitespace().collect::<Vec<_>>().join(" ") })
    }

    /// Asserts the exit code, and that the output contains `parts` in this order.
    #[track_caller]
    fn expect(&self, code: i32, parts: &[&str]) -> &Self {
        let mut rest = self.text.as_str();
        for part in parts {
            let Some((_, after)) = rest.split_once(part) else { panic!("no {part:?} in: {self}") };
            rest = after;
        }
        assert_eq!(self.code, code, "{self}");
        self
    }

    #[track_caller]
    fn expect_none_of(&self, parts: &[&str]) {
        for part in parts {
            assert!(!self.text.contains(part), "{part:?} in: {self}");
        }
    }
}

impl fmt::Display for Printed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// A single node with [`KEY`], and a configuration for it.
async fn vault() -> lab::Result<(DevNode, Config)> {
    let vault = DevNode::start().await?;
    vault.create_keys(&[KEY]).await?;
    let config = vault.config(&[KEY]).await?;
    Ok((vault, config))
}

/// Returns `config` with a new AppRole called `kms`.
async fn with_approle(vault: &DevNode, config: Config, options: Value) -> lab::Result<Config> {
    let role = vault.admin().create_approle("kms", options).await?;
    let file = vault.directory().join("kms.secret-id");
    replace(&file, &role.secret_id)?;
    Ok(config.with("roleID", role.role_id).with("secretIDFile", file.display().to_string()))
}

/// Gives the daemon a fixed admin port, so that the commands find it through its configuration file.
fn with_admin_port(config: Config) -> lab::Result<Config> {
    Ok(config.with("admin", json!({ "listen": format!("127.0.0.1:{}", free_port()?) })))
}

/// Starts a daemon, and waits until its first key works.
async fn ready_daemon(config: Config) -> lab::Result<Daemon> {
    let daemon = Daemon::start(DAEMON, with_admin_port(config)?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    Ok(daemon)
}

/// Runs `check --online` without a daemon.
async fn check(config: &Config) -> lab::Result<Printed> {
    let file = tempfile::NamedTempFile::new()?;
    write_private(file.path(), &config.to_string())?;
    Printed::by(cli(["check", "--online", "--config"]).arg(file.path())).await
}

/// Runs `check --online` with the configuration of a running daemon.
async fn check_beside(daemon: &Daemon) -> lab::Result<Printed> {
    Printed::by(cli(["check", "--online", "--config"]).arg(daemon.config_file())).await
}

/// Waits until the daemon reports `phrase`, and returns the output of `status` that contains it.
async fn status_with(daemon: &Daemon, phrase: &str) -> lab::Result<Printed> {
    let url = daemon.admin_url().await?;
    eventually(&format!("status contains {phrase:?}"), WAIT_TIMEOUT, || async {
        // Asking /readyz first keeps the test's output short.
        let (_, report) = daemon.admin_get("/readyz").await?;
        if !report.contains(phrase) {
            fail!("{report}");
        }
        let status = Printed::by(&mut cli(["status", "--running", &url])).await?;
        Ok(status.text.contains(phrase).then_some(status))
    })
    .await
}

/// Encrypts and decrypts a value with kube-apiserver's deadline.
async fn round_trip(daemon: &Daemon) -> lab::Result {
    let kms = daemon.kms().with_apiserver_deadline().v2();
    let encrypted = kms.encrypt(&DEK, "uid").await?;
    assert_eq!(kms.decrypt(&encrypted, "uid").await?, DEK);
    Ok(())
}

/// Waits until a round trip succeeds.
async fn wait_for_round_trip(daemon: &Daemon) -> lab::Result {
    eventually("a round trip succeeds", WAIT_TIMEOUT, || async {
        round_trip(daemon).await.map(Some)
    })
    .await
}
