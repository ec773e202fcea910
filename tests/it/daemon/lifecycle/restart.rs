//! Calls succeed during a restart of the daemon, within kube-apiserver's deadline.
//!
//! The tests take the role of systemd: they hold the listening socket, and pass it to each new
//! process.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use lab::kms::APISERVER_TIMEOUT;
use lab::{Config, Daemon, DaemonBuilder, DevNode, FaultProxy, WAIT_TIMEOUT};
use serde_json::json;

use crate::DAEMON;
use crate::daemon::keyring::outage::{protect, wait_stored, with_state_key};
use crate::support::GrpcCallers;

const RESTARTS: usize = 4;

/// Starts Vault behind a fault proxy, and returns a configuration that uses the proxy.
async fn vault() -> lab::Result<(DevNode, FaultProxy, Config)> {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let proxy = FaultProxy::start(bao.authority()).await?;
    let config = bao.config(&["kube"]).await?.addresses(&[proxy.https()]);
    Ok((bao, proxy, config))
}

/// Binds a socket in `directory`, and returns a builder for daemons that inherit it.
fn socket_activated(config: Config, directory: &Path) -> lab::Result<DaemonBuilder> {
    let socket = directory.join("kms.sock");
    let listener = UnixListener::bind(&socket)?;
    std::fs::set_permissions(&socket, Permissions::from_mode(0o600))?;
    Ok(Daemon::builder(DAEMON).config(config).socket(socket).inherit(listener))
}

async fn restart_under_load(mut daemon: Daemon, service: &DaemonBuilder) -> lab::Result {
    let mut callers = GrpcCallers::start(daemon.socket(), APISERVER_TIMEOUT).await?;
    for _ in 0..RESTARTS {
        assert_eq!(daemon.stop().await?, 0);
        daemon = service.clone().spawn()?;
        callers.expect_no_failure().await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn calls_succeed_during_a_restart() -> lab::Result {
    let (_bao, proxy, config) = vault().await?;
    let directory = tempfile::tempdir_in("/tmp")?;
    let config = config.with("stateDir", json!(directory.path().join("state")));
    let service = socket_activated(config, directory.path())?;
    let daemon = service.clone().start().await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    // With this latency, some calls are in flight whenever SIGTERM arrives.
    proxy.delay(Duration::from_millis(20));
    restart_under_load(daemon, &service).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn calls_succeed_during_a_restart_while_vault_is_down() -> lab::Result {
    let (bao, proxy, config) = vault().await?;
    let directory = tempfile::tempdir_in("/tmp")?;
    let (config, _) = protect(bao.admin(), config, "1h").await?;
    let service = socket_activated(with_state_key(&config, directory.path()), directory.path())?;
    let daemon = service.clone().start().await?;
    daemon.wait_readyz("survives a reboot", WAIT_TIMEOUT).await?;
    wait_stored(&directory.path().join("state")).await?;
    proxy.refuse().await?;
    restart_under_load(daemon, &service).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn calls_succeed_during_a_restart_while_the_trace_receiver_hangs() -> lab::Result {
    let (_bao, _proxy, config) = vault().await?;
    // The kernel accepts connections, but nothing reads from them.
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let directory = tempfile::tempdir_in("/tmp")?;
    let config = config
        .with("stateDir", json!(directory.path().join("state")))
        .with("traces", json!({ "endpoint": format!("http://{}", silent.local_addr()?) }));
    let service = socket_activated(config, directory.path())?;
    let daemon = service.clone().start().await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    restart_under_load(daemon, &service).await
}
