//! A version that OpenBao's active node has failed to store does not encrypt, and a standby that
//! cannot show that delays no rotation.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lab::{Admin, Cluster, Config, Daemon, FaultProxy, WAIT_TIMEOUT, eventually, fail};
use serde_json::json;

use crate::DAEMON;
use crate::support::{Run as _, problem_kinds};

const SEED: [u8; 32] = [7; 32];
const REPORT: &str = "a rotation has failed";

/// Two simultaneous rotations usually conflict within a few attempts.
const MAX_ATTEMPTS: usize = 100;

static NEXT_KEY: AtomicU32 = AtomicU32::new(0);

/// A key whose newest version exists only in the memory of the active node.
struct FailedRotation {
    key: String,
    newest_stored: u32,
}

/// Rotates new keys twice at the same time, until a commit has failed last.
async fn fail_rotation(cluster: &Cluster) -> lab::Result<FailedRotation> {
    lab::require_openbao("a rotation in a transaction")?;
    let leader = cluster.leader().await?.admin();
    for _ in 0..MAX_ATTEMPTS {
        let key = format!("kube-{}", NEXT_KEY.fetch_add(1, Ordering::Relaxed));
        cluster.create_keys(&[&key]).await?;
        let (first, second) = tokio::join!(leader.rotate(&key), leader.rotate(&key));
        if first.is_ok() == second.is_ok() {
            continue;
        }
        // A standby that has a later write has replicated both rotations.
        cluster.create_keys(&[&format!("{key}-later")]).await?;
        let newest_stored = cluster.standby().await?.admin().key(&key).await?.latest_version;
        let listed = leader.key(&key).await?;
        if newest_stored < listed.latest_version {
            wait_until_due(leader, listed.created[&listed.latest_version]).await?;
            return Ok(FailedRotation { key, newest_stored });
        }
    }
    fail!("OpenBao has stored every version in {MAX_ATTEMPTS} attempts")
}

/// Waits until the activation delay of [`quick_config`] has passed for a version.
async fn wait_until_due(vault: &Admin, created: i64) -> lab::Result {
    eventually("the activation delay has passed", WAIT_TIMEOUT, || async {
        let now = vault.read("sys/health").await?["server_time_utc"].as_i64();
        Ok((now > Some(created + 1)).then_some(()))
    })
    .await
}

/// A configuration with the shortest activation delay.
async fn quick_config(cluster: &Cluster, key: &str) -> lab::Result<Config> {
    let config = cluster.config(&[key]).await?;
    Ok(config.with("rotation", json!({ "refresh": "1s", "activationDelay": "1s" })))
}

/// Waits until the daemon encrypts with this `version`, and reports no failed rotation.
async fn wait_for_version(daemon: &Daemon, key: &str, version: u32) -> lab::Result {
    let prefix = format!("{key}:v{version}:");
    eventually("the daemon uses the version", WAIT_TIMEOUT, || async {
        Ok(daemon.kms().v2().status().await?.key_id.starts_with(&prefix).then_some(()))
    })
    .await?;
    let kinds = problem_kinds(&daemon.metrics().await?);
    assert!(!kinds.contains("version_not_stored"), "{kinds:?}");
    Ok(())
}

async fn restart_all_nodes(cluster: &Cluster) -> lab::Result {
    for node in cluster.nodes() {
        node.terminate().await?;
    }
    cluster.heal().await
}

#[tokio::test]
#[ignore = "needs OpenBao"]
async fn simultaneous_rotations_lose_no_ciphertext_on_openbao() -> lab::Result {
    let cluster = Cluster::start().await?;
    let FailedRotation { key, newest_stored } = fail_rotation(&cluster).await?;
    let config = quick_config(&cluster, &key).await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let encrypted = daemon.kms().v2().encrypt(&SEED, "uid").await?;
    let (_, report) = daemon.admin_get("/readyz").await?;

    assert_eq!(daemon.stop().await?, 0);
    restart_all_nodes(&cluster).await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    wait_for_version(&daemon, &key, newest_stored).await?;
    assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, SEED);
    assert!(report.contains(REPORT), "{report}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenBao"]
async fn a_repeated_rotation_or_a_new_minimum_stores_the_version_on_openbao() -> lab::Result {
    let cluster = Cluster::start().await?;
    for repeats_rotation in [true, false] {
        let FailedRotation { key, newest_stored } = fail_rotation(&cluster).await?;
        let daemon = Daemon::start(DAEMON, quick_config(&cluster, &key).await?).await?;
        daemon.wait_readyz(REPORT, WAIT_TIMEOUT).await?;
        let admin_url = daemon.admin_url().await?;
        let status = daemon.command("status").args(["--running", &admin_url]).run().await?;
        assert_eq!(status.code, 2, "{status}");
        assert!(status.stdout.contains("Repeat the rotation"), "{status}");

        if repeats_rotation {
            cluster.admin().rotate(&key).await?;
        } else {
            cluster.admin().set_min_encryption_version(&key, newest_stored + 1).await?;
        }
        let latest = cluster.admin().key(&key).await?.latest_version;
        wait_for_version(&daemon, &key, latest).await?;
        cluster.wait_version(&key, latest).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenBao"]
async fn lagging_frozen_and_dead_standbys_delay_no_rotation_on_openbao() -> lab::Result {
    lab::require_openbao("standbys that serve reads")?;
    let cluster = Cluster::builder().replication_proxy().start().await?;
    cluster.create_keys(&["kube"]).await?;
    let leader = cluster.leader().await?;
    let standby = cluster.nodes().last().unwrap();
    let config = quick_config(&cluster, "kube").await?;
    // Without the healthy standby, which would show that each version is stored.
    let daemon =
        Daemon::start(DAEMON, config.addresses(&[leader.address(), standby.address()])).await?;
    wait_for_version(&daemon, "kube", 1).await?;

    cluster.stop_replication()?;
    leader.admin().rotate("kube").await?;
    wait_for_version(&daemon, "kube", 2).await?;
    assert_eq!(standby.admin().key("kube").await?.latest_version, 1);

    standby.freeze()?;
    leader.admin().rotate("kube").await?;
    wait_for_version(&daemon, "kube", 3).await?;

    standby.kill();
    leader.admin().rotate("kube").await?;
    wait_for_version(&daemon, "kube", 4).await?;
    assert!(!daemon.log().contains(REPORT), "{}", daemon.log());
    Ok(())
}

/// The active node's index changes all the time, and the standbys are always a little behind.
#[tokio::test]
#[ignore = "needs OpenBao"]
async fn rotations_in_a_busy_cluster_raise_no_alarm_on_openbao() -> lab::Result {
    lab::require_openbao("standbys that serve reads")?;
    let cluster = Cluster::start().await?;
    cluster.create_keys(&["kube"]).await?;
    let daemon = Daemon::start(DAEMON, quick_config(&cluster, "kube").await?).await?;
    wait_for_version(&daemon, "kube", 1).await?;

    let rotate = async {
        for version in 2..=10 {
            cluster.admin().rotate("kube").await?;
            // This makes the daemon read the key before the standbys have the version.
            daemon.admin_get("/statusz").await?;
            wait_for_version(&daemon, "kube", version).await?;
        }
        Ok(())
    };
    while_vault_writes(&cluster, rotate).await?;
    assert!(!daemon.log().contains(REPORT), "{}", daemon.log());
    Ok(())
}

/// A standby also forwards some requests that have a new token, which must not hide the proof.
#[tokio::test]
#[ignore = "needs OpenBao"]
async fn every_new_node_finds_the_proof_in_a_busy_cluster_on_openbao() -> lab::Result {
    let cluster = Cluster::start().await?;
    let FailedRotation { key, newest_stored } = fail_rotation(&cluster).await?;
    let start_nodes = async {
        for _ in 0..10 {
            let daemon = Daemon::start(DAEMON, quick_config(&cluster, &key).await?).await?;
            let key_id = daemon.kms().v2().encrypt(&SEED, "uid").await?.key_id;
            assert!(key_id.starts_with(&format!("{key}:v{newest_stored}:")), "{}", daemon.log());
        }
        Ok(())
    };
    while_vault_writes(&cluster, start_nodes).await
}

/// The address was a standby at its last health check, and now leads to the active node.
#[tokio::test]
#[ignore = "needs OpenBao"]
async fn the_active_node_behind_a_load_balancer_does_not_end_the_proof_on_openbao() -> lab::Result {
    let cluster = Cluster::start().await?;
    let FailedRotation { key, newest_stored } = fail_rotation(&cluster).await?;
    let balancer = FaultProxy::start(cluster.standby().await?.address()).await?;
    let mut addresses = vec![balancer.https()];
    addresses.extend(cluster.addresses());
    let config = quick_config(&cluster, &key).await?.addresses(&addresses);
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_readyz(REPORT, WAIT_TIMEOUT).await?;

    balancer.refuse().await?;
    let _balancer =
        FaultProxy::start_at(balancer.address(), cluster.leader().await?.address()).await?;
    for _ in 0..5 {
        // This makes the daemon read the key.
        daemon.admin_get("/statusz").await?;
        let key_id = daemon.kms().v2().status().await?.key_id;
        assert!(key_id.starts_with(&format!("{key}:v{newest_stored}:")), "{}", daemon.log());
    }
    Ok(())
}

/// Runs `test` while another client keeps writing to Vault.
async fn while_vault_writes(
    cluster: &Cluster,
    test: impl Future<Output = lab::Result>,
) -> lab::Result {
    let write = async {
        loop {
            cluster.admin().write_policy("busy", &lab::policy_for(&["other"])).await?;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        result = Box::pin(test) => result,
        result = Box::pin(write) => result,
    }
}
