//! Logins through a load balancer, which hides whether the active node or a standby responds.

use lab::{Cluster, Daemon, Gateway, WAIT_TIMEOUT};

use super::{ACCEPTED, LOGIN};
use crate::DAEMON;

/// The standby would reject the secret ID, and after a rejection the daemon waits 20 minutes for its next login.
#[tokio::test]
#[ignore = "needs OpenBao"]
async fn a_lagging_standby_does_not_block_the_login_on_openbao() -> lab::Result {
    lab::require_openbao("standbys that check a secret ID themselves")?;
    let cluster = Cluster::builder().replication_proxy().start().await?;
    cluster.create_keys(&["kube"]).await?;
    // Enable the auth method on all nodes, so that the standby lacks only the new role and secret ID.
    cluster.config(&["kube"]).await?;
    cluster.rotate("kube").await?;
    let standby = cluster.stop_replication()?;
    let gateway = Gateway::start(&[standby.address().to_owned()], cluster.ca()).await?;
    let config = cluster.config(&["kube"]).await?.addresses(&[gateway.address()]);

    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_for_log(ACCEPTED, WAIT_TIMEOUT).await?;
    assert!(!daemon.log().contains("login refused"), "{}", daemon.log());

    // Control: without the daemon's request to forward it, the standby rejects the same login.
    let file = config.get("secretIDFile").and_then(|file| file.as_str()).unwrap();
    let secret_id = std::fs::read_to_string(file)?;
    let login = serde_json::json!({ "role_id": config.get("roleID"), "secret_id": secret_id });
    assert_eq!(standby.admin().request("POST", LOGIN, &login).await?.status, 400);
    Ok(())
}
