//! OpenBao with its data in PostgreSQL, where `X-Vault-Index` holds a log position.

use lab::{Cluster, Daemon, Gateway, Postgres, WAIT_TIMEOUT};

use crate::DAEMON;

/// The load balancer sends every request to a standby. Unless that standby forwards the daemon's
/// reads to the active node, the daemon believes neither change for ten minutes.
#[tokio::test]
#[ignore = "needs PostgreSQL and user namespaces"]
async fn a_rotation_and_a_deletion_are_noticed_behind_a_load_balancer() -> lab::Result {
    lab::require_openbao("standbys that forward a request with an index")?;
    let postgres = Postgres::start().await?;
    let cluster = Cluster::builder().nodes(2).postgres(&postgres).start().await?;
    cluster.create_keys(&["kube"]).await?;
    let config = cluster.config(&["kube"]).await?;
    let standby = cluster.standby().await?;
    let gateway = Gateway::start(&[standby.address().to_owned()], cluster.ca()).await?;
    let daemon = Daemon::start(DAEMON, config.addresses(&[gateway.address()])).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    let kms = daemon.kms().v2();
    let first = kms.status().await?.key_id;
    cluster.admin().rotate("kube").await?;
    let second = kms.wait_key_id_change(&first, WAIT_TIMEOUT).await?.key_id;
    assert!(second.starts_with("kube:v2:"), "{second}");

    cluster.admin().delete_key("kube").await?;
    daemon.wait_readyz("deleted or replaced", WAIT_TIMEOUT).await?;

    // A later login is forwarded too, so that a lagging standby cannot reject a new secret ID.
    let mark = daemon.log_mark();
    let logins_at_standby = standby.count_requests("auth/approle/login");
    cluster.admin().revoke_prefix("auth/approle/login").await?;
    daemon.wait_for_log_after(mark, "Vault has accepted the token.", WAIT_TIMEOUT).await?;
    assert_eq!(standby.count_requests("auth/approle/login"), logins_at_standby);
    Ok(())
}
