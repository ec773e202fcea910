//! A daemon without local keys starts although Vault, or the way to it, is slow. The unit tests in
//! `src/daemon/tests/slow_vault.rs` cover the longer delays with paused time.

mod long;

use std::time::Duration;

use lab::{Config, Daemon, DevNode, FaultProxy, WAIT_TIMEOUT, eventually, free_port};
use serde_json::json;
use tempfile::TempDir;

use super::connectivity::proxy;
use crate::DAEMON;
use crate::support::{Run as _, cli};

/// How long a start may take while Vault is slow.
const TARGET: Duration = Duration::from_secs(180);

/// A node that is about to boot. It has its record of the key, but no local key.
struct StoppedNode {
    vault: DevNode,
    /// The daemon reaches Vault through this proxy.
    proxy: FaultProxy,
    config: Config,
    _state_dir: TempDir,
}

impl StoppedNode {
    async fn new() -> lab::Result<Self> {
        let vault = DevNode::start().await?;
        vault.create_keys(&["kube"]).await?;
        let proxy = FaultProxy::start(vault.address()).await?;
        let state_dir = tempfile::tempdir()?;
        let admin = json!({ "listen": format!("127.0.0.1:{}", free_port()?) });
        let config = vault.config_with_outage_protection(&["kube"]).await?;
        let config = config.addresses(&[proxy.https()]).with("admin", admin);
        let config = config.with("stateDir", json!(state_dir.path()));

        let daemon = Daemon::start(DAEMON, &config).await?;
        daemon.wait_readyz("ready, with the local keys of v1", WAIT_TIMEOUT).await?;
        daemon.stop().await?;
        Ok(Self { vault, proxy, config, _state_dir: state_dir })
    }

    async fn boot(&self) -> lab::Result<Daemon> {
        Daemon::start(DAEMON, &self.config).await
    }
}

/// Waits until Status, Encrypt and Decrypt succeed within kube-apiserver's deadline.
async fn wait_until_calls_work(daemon: &Daemon, within: Duration) -> lab::Result {
    let kms = daemon.kms().with_apiserver_deadline().v2();
    eventually("calls work", within, || async {
        if kms.status().await?.healthz != "ok" {
            return Ok(None);
        }
        let encrypted = kms.encrypt(&[7; 32], "uid").await?;
        Ok((kms.decrypt(&encrypted, "uid").await? == [7; 32]).then_some(()))
    })
    .await
}

async fn check(daemon: &Daemon, timeout: &str) -> lab::Result<(i32, String)> {
    let mut command = cli(["check", "--online", "--timeout", timeout, "--config"]);
    Ok(command.arg(daemon.config_file()).run().await?.code_and_text())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_start_succeeds_with_slow_requests() -> lab::Result {
    let node = StoppedNode::new().await?;
    node.proxy.slow_down(Duration::ZERO, Duration::from_millis(2_500));
    let daemon = node.boot().await?;
    wait_until_calls_work(&daemon, WAIT_TIMEOUT).await?;
    daemon.wait_readyz("is slow: a request takes 2.", WAIT_TIMEOUT).await?;

    let (code, text) = check(&daemon, "1s").await?;
    assert_eq!(code, 2, "{text}");
    assert!(text.contains("The daemon has measured that it is only slow."), "{text}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_start_and_a_check_succeed_with_slow_handshakes() -> lab::Result {
    let node = StoppedNode::new().await?;
    node.proxy.slow_down(Duration::from_millis(3_500), Duration::ZERO);
    let daemon = node.boot().await?;
    // Calls fail until the local key is derived, and `check` would rightly report that.
    daemon.wait_readyz("ready, with the local keys of v1", WAIT_TIMEOUT).await?;
    wait_until_calls_work(&daemon, WAIT_TIMEOUT).await?;
    let warning = "is slow: a new connection takes 3.";
    daemon.wait_readyz(warning, WAIT_TIMEOUT).await?;

    let (code, text) = check(&daemon, "5s").await?;
    assert_eq!(code, 0, "{text}");
    assert!(text.contains(&format!("  warn {}: {warning}", node.proxy.https())), "{text}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_start_succeeds_with_a_slow_tunnel() -> lab::Result {
    let node = StoppedNode::new().await?;
    let (proxy, _) = proxy(node.vault.authority(), Duration::from_millis(2_200)).await?;
    let config = node.config.clone().addresses(&["https://vault.test:8200"]);
    let config = config.with("tlsServerName", "localhost");
    let daemon =
        Daemon::builder(DAEMON).config(config).env("HTTPS_PROXY", format!("http://{proxy}"));
    wait_until_calls_work(&daemon.start().await?, WAIT_TIMEOUT).await
}
