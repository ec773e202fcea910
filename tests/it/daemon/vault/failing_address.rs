//! Addresses in `addr` whose health checks succeed, but that serve no requests.

use std::net::SocketAddr;

use lab::{Cluster, Daemon, DevNode, FaultProxy, WAIT_TIMEOUT, policy_for};
use serde_json::json;

use crate::{DAEMON, replace};

const DEK: [u8; 32] = [7; 32];

/// The role's tokens may be used from 127.0.0.1 only. One of two addresses leads through a proxy that
/// uses 127.0.0.2.
#[tokio::test]
async fn an_address_that_rejects_the_token_is_reported() -> lab::Result {
    let bao = DevNode::start().await?;
    let config = bao.config(&["kube"]).await?;
    let admin = bao.admin();
    bao.create_keys(&["kube"]).await?;
    admin.write_policy("bound", &policy_for(&["kube"])).await?;
    let options = json!({ "token_policies": ["bound"], "token_bound_cidrs": ["127.0.0.1/32"] });
    let role = admin.create_approle("bound", options).await?;
    let secret_id = bao.directory().join("bound.secret-id");
    replace(&secret_id, &role.secret_id)?;
    let proxy = FaultProxy::start_at(SocketAddr::from(([127, 0, 0, 2], 0)), bao.address()).await?;
    let config = config
        .addresses(&[proxy.https(), bao.address().to_owned()])
        .with("roleID", role.role_id)
        .with("secretIDFile", secret_id.display().to_string())
        .with("tlsServerName", "localhost");
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    daemon.wait_readyz("rejects a token that another endpoint accepts", WAIT_TIMEOUT).await?;
    let (_, report) = daemon.admin_get("/readyz").await?;
    assert!(
        report.contains(&format!("endpoint {}: has been failing for ", proxy.https())),
        "{report}"
    );
    let before = bao.count_requests("transit/encrypt");
    for _ in 0..20 {
        daemon.kms().v1().encrypt(&DEK).await?;
    }
    // Requests that Vault rejects are in its audit log, too.
    assert_eq!(bao.count_requests("transit/encrypt"), before + 20);

    let config = config.addresses(&[proxy.https()]).with("stateDir", "/proc/nowhere");
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_readyz("token_bound_cidrs", WAIT_TIMEOUT).await
}

/// The audit log of the leader becomes a named pipe that nobody reads.
#[tokio::test]
#[ignore = "slow"]
async fn a_leader_whose_audit_device_hangs_is_reported() -> lab::Result {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&["kube"]).await?;
    let daemon = Daemon::start(DAEMON, cluster.config(&["kube"]).await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let leader = cluster.leader().await?;
    let log = leader.directory().join("audit.log");
    std::fs::remove_file(&log)?;
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &log,
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::from_raw_mode(0o600),
        0,
    )?;
    leader.sighup()?; // opens the file again
    daemon
        .wait_readyz("responds to health checks, but not to other requests", WAIT_TIMEOUT)
        .await?;
    let (_, report) = daemon.admin_get("/readyz").await?;
    let text = format!("endpoint {}: has been failing for ", leader.address());
    assert!(report.contains(&text), "{report}");
    assert_eq!(report.matches("[-] endpoint ").count(), 1, "{report}");
    Ok(())
}
