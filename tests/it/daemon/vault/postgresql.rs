//! OpenBao with its data in PostgreSQL, where `X-Vault-Index` holds a log position, and where a
//! test can make a commit fail.

use lab::{Cluster, Daemon, Gateway, Postgres, WAIT_TIMEOUT};

use crate::DAEMON;

const SEED: [u8; 32] = [7; 32];

/// Fails each transaction that changes a Transit key. The trigger is deferred, so the write
/// succeeds, and only the commit fails.
const FAIL_COMMITS: &str = "
    CREATE FUNCTION fail_commit() RETURNS trigger LANGUAGE plpgsql
        AS $$ BEGIN RAISE 'the commit has failed'; END $$;
    CREATE CONSTRAINT TRIGGER fail_commit AFTER UPDATE ON openbao_kv_store INITIALLY DEFERRED
        FOR EACH ROW WHEN (NEW.path LIKE '/logical/%/policy/') EXECUTE FUNCTION fail_commit();
";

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

#[tokio::test]
#[ignore = "needs PostgreSQL and user namespaces"]
async fn repeating_a_failed_rotation_stores_its_version() -> lab::Result {
    let postgres = Postgres::start().await?;
    let (cluster, daemon) = fail_rotation(&postgres).await?;
    let encrypted = daemon.kms().v2().encrypt(&SEED, "uid").await?;
    assert!(encrypted.key_id.starts_with("kube:v2:"), "{}", encrypted.key_id);

    assert_eq!(cluster.rotate("kube").await?, 3);
    cluster.node(0).terminate().await?;
    cluster.heal().await?;
    assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, SEED);
    daemon.wait_readyz("[+] kek kube: kube:v3:", WAIT_TIMEOUT).await
}

#[tokio::test]
#[ignore = "needs PostgreSQL and user namespaces"]
async fn the_version_of_a_failed_rotation_is_reported_as_lost_after_a_restart() -> lab::Result {
    let postgres = Postgres::start().await?;
    let (cluster, daemon) = fail_rotation(&postgres).await?;
    let encrypted = daemon.kms().v2().encrypt(&SEED, "uid").await?;

    cluster.node(0).terminate().await?;
    cluster.heal().await?;
    let loss = "version v2 is lost, probably because Vault was restored from an older backup";
    daemon.wait_readyz(loss, WAIT_TIMEOUT).await?;
    assert!(daemon.kms().v2().decrypt(&encrypted, "uid").await.is_err());
    Ok(())
}

#[tokio::test]
#[ignore = "needs PostgreSQL and user namespaces"]
async fn a_standby_keeps_the_version_of_a_failed_rotation_from_encrypting() -> lab::Result {
    let postgres = Postgres::start().await?;
    let (cluster, daemon) = start_and_fail_commit(&postgres, 2).await?;
    daemon.wait_readyz("a rotation has failed", WAIT_TIMEOUT).await?;
    let encrypted = daemon.kms().v2().encrypt(&SEED, "uid").await?;
    assert!(encrypted.key_id.starts_with("kube:v1:"), "{}", encrypted.key_id);

    cluster.leader().await?.terminate().await?;
    cluster.heal().await?;
    daemon.wait_readyz("no object should be affected", WAIT_TIMEOUT).await?;
    assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, SEED);
    Ok(())
}

/// Fails a rotation on a single node, where no standby can reveal that. Returns once the daemon uses
/// version 2, which exists only in OpenBao's memory.
async fn fail_rotation(postgres: &Postgres) -> lab::Result<(Cluster, Daemon)> {
    let (cluster, daemon) = start_and_fail_commit(postgres, 1).await?;
    daemon.wait_readyz("[+] kek kube: kube:v2:", WAIT_TIMEOUT).await?;
    Ok((cluster, daemon))
}

/// Starts OpenBao and a daemon, fails the commit of a rotation, and repairs the database.
async fn start_and_fail_commit(
    postgres: &Postgres,
    nodes: usize,
) -> lab::Result<(Cluster, Daemon)> {
    lab::require_openbao("a rotation in a transaction")?;
    let cluster = Cluster::builder().nodes(nodes).postgres(postgres).start().await?;
    cluster.create_keys(&["kube"]).await?;
    let daemon = Daemon::start(DAEMON, cluster.config(&["kube"]).await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    postgres.execute(FAIL_COMMITS).await?;
    let error = cluster.admin().rotate("kube").await.unwrap_err();
    assert!(error.to_string().contains("the commit has failed"), "{error}");
    postgres.execute("DROP FUNCTION fail_commit CASCADE").await?;
    Ok((cluster, daemon))
}
