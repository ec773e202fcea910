//! When a key is lost or replaced, every daemon detects it and no object is lost. [`sequences`]
//! tests more such cases, with several faults at once.
//!
//! [`sequences`]: crate::daemon::keyring::sequences

use std::path::Path;
use std::time::Duration;

use lab::{
    Cluster, ControlPlane, Daemon, DevNode, Filter, Gateway, WAIT_TIMEOUT, eventually, policy_for,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::DAEMON;

/// The longest time that a changed key may stay unnoticed.
const LIMIT: Duration = Duration::from_secs(30);
const KEY: &str = "kube";
const DEK: [u8; 32] = [7; 32];

/// The policy allows the daemon's own Encrypt to create the deleted key again.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_key_recreated_by_an_encrypt_is_reported() -> lab::Result {
    let bao = DevNode::start().await?;
    let admin = bao.admin();
    admin.mount_transit().await?;
    admin.create_key_with_backup(KEY).await?;
    let wide = policy_for(&[KEY]).replace("\"update\"", "\"create\", \"update\"");
    admin.write_policy("wide", &wide).await?;
    let token = admin.create_token(json!({ "policies": ["wide"], "ttl": "1h" })).await?;
    let config = bao.config(&[KEY]).await?.token(&token);
    let mut plane = ControlPlane::start(Path::new(DAEMON), &[config]).await?;
    assert_eq!(plane.write(5).await, 5);
    let backup = admin.backup(KEY).await?;
    sleep(Duration::from_secs(1)).await; // creation times are in whole seconds
    admin.delete_key(KEY).await?;
    let kms = plane.daemon(0).kms();
    // This call ends before the daemon confirms the loss, which takes five seconds. It must fail nevertheless.
    let early = kms.clone().with_apiserver_deadline();
    let refused = early.v2().encrypt(&DEK, "uid").await.map(drop).unwrap_err();
    assert!(refused.message().contains("Vault has replaced version v1"), "{refused}");
    plane.wait_readyz("deleted or replaced").await?;
    for refused in [
        kms.v1().encrypt(&DEK).await.map(drop).unwrap_err(),
        kms.v2().encrypt(&DEK, "uid").await.map(drop).unwrap_err(),
        kms.v2().status().await.map(drop).unwrap_err(),
    ] {
        assert!(refused.message().contains("restore the key from a backup"), "{refused}");
    }
    // The running kube-apiserver still has its seed.
    assert_eq!(plane.write(5).await, 5);
    admin.restore(KEY, &backup).await?;
    plane.wait_version("v1").await?;
    assert_eq!(plane.readable_after_restart().await, 10);
    Ok(())
}

/// The active node has only version 1 again, while the standbys still serve version 2 from memory.
#[tokio::test]
#[ignore = "slow"]
async fn a_vault_restored_from_an_old_snapshot_loses_no_object() -> lab::Result {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&[KEY]).await?;
    let config = cluster.config(&[KEY]).await?;
    let snapshot = cluster.admin().snapshot().await?;
    cluster.rotate(KEY).await?;
    let mut plane = ControlPlane::start(Path::new(DAEMON), &vec![config; 3]).await?;
    plane.wait_version("v2").await?;
    plane.write(5).await;
    plane.read_all().await?;

    cluster.admin().restore_snapshot(snapshot).await?;
    plane.write(5).await;
    plane.wait_readyz("version v2 is lost").await?;
    for _ in 0..5 {
        plane.wait_version("v1").await?; // no daemon may use version 2 again
        plane.write(2).await;
        sleep(Duration::from_secs(1)).await;
    }
    plane.reencrypt(0).await?;
    for node in cluster.nodes() {
        if !node.is_leader().await {
            node.kill();
            node.start().await?;
        }
    }
    assert_eq!(plane.readable_after_restart().await, plane.object_count());
    Ok(())
}

/// The daemon's only address is a standby. After the restart, no Transit request succeeds, so the
/// daemon must find the way to the active node without one.
#[tokio::test]
#[ignore = "slow"]
async fn a_key_deleted_while_the_daemon_was_down_is_reported_through_a_standby() -> lab::Result {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&[KEY]).await?;
    let admin = cluster.admin();
    admin.write_policy("token", &policy_for(&[KEY])).await?;
    let token = admin.create_token(json!({ "policies": ["token"], "ttl": "1h" })).await?;
    let standby = cluster.standby().await?.address().to_owned();
    let approle = cluster.config(&[KEY]).await?.addresses(&[standby]);
    let directory = tempfile::tempdir()?;
    let configs = [("token", approle.clone().token(&token)), ("approle", approle)]
        .map(|(name, config)| config.with("stateDir", json!(directory.path().join(name))));
    for config in &configs {
        let daemon = Daemon::start(DAEMON, config).await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        assert_eq!(daemon.stop().await?, 0);
    }

    admin.delete_key(KEY).await?;
    for config in &configs {
        let daemon = Daemon::start(DAEMON, config).await?;
        daemon.wait_readyz("deleted or replaced", LIMIT).await?;
    }
    Ok(())
}

/// A gateway in front of Vault replaces the plaintexts of Encrypt requests.
#[tokio::test]
#[ignore = "slow"]
async fn no_wrong_ciphertext_is_returned() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY]).await?;
    let gateway = Gateway::start(&[bao.address().to_owned()], bao.ca()).await?;
    let config = bao.config(&[KEY]).await?.addresses(&[gateway.address()]);
    let daemon = Daemon::start(DAEMON, config.with("status", json!({ "grace": "2s" }))).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    gateway.set(Filter::Corrupt);
    for _ in 0..20 {
        assert!(daemon.kms().v1().encrypt(&DEK).await.is_err());
    }
    daemon.wait_readyz("decrypts to a different value", WAIT_TIMEOUT).await?;
    gateway.set(Filter::None);
    daemon.wait_ready(WAIT_TIMEOUT).await
}

/// How a daemon reaches the nodes. Standbys of HashiCorp Vault forward every request, so the daemon cannot
/// tell which node answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    AllNodes,
    Standby,
    /// Through a load balancer that distributes requests.
    RoundRobin,
    /// Through a load balancer that uses only the active node.
    Leader,
    /// The same, and the active node steps down before each change.
    NewLeader,
}

#[tokio::test]
#[ignore = "slow"]
async fn key_changes_are_detected_on_every_route() -> lab::Result {
    let cluster = Cluster::start().await?;
    cluster.admin().mount_transit().await?;
    let notice = |route| Box::pin(notice_changes(&cluster, route));
    tokio::try_join!(
        notice(Route::AllNodes),
        notice(Route::Standby),
        notice(Route::RoundRobin),
        notice(Route::Leader),
    )?;
    notice(Route::NewLeader).await
}

/// Rotates, recreates and restores a key.
async fn notice_changes(cluster: &Cluster, route: Route) -> lab::Result {
    let (mut addresses, ca) = (cluster.addresses(), cluster.ca());
    let gateway = match route {
        Route::AllNodes | Route::Standby => None,
        Route::RoundRobin => Some(Gateway::start(&addresses, ca).await?),
        Route::Leader | Route::NewLeader => Some(Gateway::to_leader(&addresses, ca).await?),
    };
    if let Some(gateway) = &gateway {
        addresses = vec![gateway.address()];
    } else if route == Route::Standby {
        let first_standby = usize::from(cluster.leader_index().await == Some(0));
        addresses = vec![addresses.swap_remove(first_standby)];
    }
    let (admin, key) = (cluster.admin(), format!("{route:?}").to_lowercase());
    admin.create_key_with_backup(&key).await?;
    cluster.wait_version(&key, 1).await?;
    let daemon =
        Daemon::start(DAEMON, cluster.config(&[&key]).await?.addresses(&addresses)).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let v2 = daemon.kms().v2();
    let encrypts = async |key_id: &str| {
        eventually(&format!("{route:?}: {key_id} encrypts"), LIMIT, || async {
            let status = v2.status().await?;
            let is_it = status.healthz == "ok" && status.key_id.starts_with(key_id);
            Ok((is_it && v2.encrypt(&DEK, "uid").await?.key_id == status.key_id).then_some(()))
        })
        .await
    };
    let elect = async || match route {
        Route::NewLeader => cluster.leader().await?.step_down().await,
        _ => Ok(()),
    };

    elect().await?;
    admin.rotate(&key).await?;
    encrypts(&format!("{key}:v2:")).await?;
    // The daemon reports a loss after two reads of the key, with five seconds between them.
    let observe_until = Instant::now() + Duration::from_secs(7);
    while Instant::now() < observe_until {
        let (_, report) = daemon.admin_get("/readyz").await?;
        assert!(!report.contains("[-]"), "{route:?}: {report}");
        sleep(Duration::from_millis(500)).await;
    }

    let (backup, key_id) = (admin.backup(&key).await?, v2.status().await?.key_id);
    elect().await?;
    admin.delete_key(&key).await?;
    admin.create_key_with_backup(&key).await?;
    daemon.wait_readyz("deleted or replaced", LIMIT).await?;
    elect().await?;
    admin.restore(&key, &backup).await?;
    encrypts(&key_id).await
}
