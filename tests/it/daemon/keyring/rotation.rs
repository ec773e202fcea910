//! Key rotation: when daemons switch to a new key version, and which keys they reject.
//!
//! The unit tests of `keyring::rotation` and `clock` cover machines with a wrong clock.

use std::time::Duration;

use lab::{Config, Daemon, DevNode, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};
use tokio::time::sleep;
use vault_kms_proxy::clock::node_time;

use crate::DAEMON;

const DEK: [u8; 32] = [7; 32];
/// `rotation.activationDelay` of the lab's configurations, in seconds.
const DELAY: i64 = 2;

/// A node with the key `kube`.
async fn bao() -> lab::Result<DevNode> {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    Ok(bao)
}

/// Delays further metadata reads and activations beyond the end of the test.
fn without_refresh(config: Config) -> Config {
    config.with("rotation", json!({ "refresh": "1h", "activationDelay": "2h" }))
}

/// Sets options for the only key in `keyNames`.
fn with_options(config: Config, options: Value) -> Config {
    let mut entry = options;
    entry["name"] = json!("kube");
    config.with("keyNames", json!([entry]))
}

#[tokio::test]
async fn a_daemon_can_use_key_versions_before_the_next_refresh() -> lab::Result {
    let bao = bao().await?;
    let admin = bao.admin();
    let daemon = Daemon::start(DAEMON, without_refresh(bao.config(&["kube"]).await?)).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let kms = daemon.kms();
    let before = kms.v2().status().await?;
    let reads = async || daemon.metric("vault_kms_proxy_kek_metadata_reads_total", "").await;
    // The first read may be repeated to get the response of the active node.
    let before_reads = eventually("the daemon has read the key", WAIT_TIMEOUT, || async {
        let before = reads().await?;
        sleep(Duration::from_secs(1)).await;
        Ok((reads().await? == before).then_some(before))
    })
    .await?;

    // Another daemon with a different clock or delay may already use the new version.
    admin.rotate("kube").await?;
    let newer = admin.encrypt("kube", &DEK).await?.replacen("vault:", "kube:", 1);
    assert!(newer.starts_with("kube:v2:"));
    assert_eq!(kms.v1().decrypt(newer.as_bytes()).await?, DEK);
    let old = kms.v2().encrypt(&DEK, "uid").await?;
    assert_eq!(
        (&old.key_id, kms.v2().status().await?.key_id),
        (&before.key_id, old.key_id.clone())
    );

    // An operator raises min_encryption_version above the active version.
    admin.set_min_encryption_version("kube", 2).await?;
    let encrypted = kms.v1().encrypt(&DEK).await?;
    assert!(encrypted.starts_with(b"kube:v2:"));
    let encrypted = kms.v2().encrypt(&DEK, "uid").await?;
    assert!(encrypted.key_id.starts_with("kube:v2:"), "{}", encrypted.key_id);
    assert_eq!(kms.v2().status().await?.key_id, encrypted.key_id);
    assert_eq!(kms.v2().decrypt(&encrypted, "uid").await?, DEK);
    assert_eq!(kms.v2().decrypt(&old, "uid").await?, DEK);
    assert_eq!(reads().await?, before_reads + 1.0, "there was not exactly one more read");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_reload_applies_active_version_and_epoch() -> lab::Result {
    let bao = bao().await?;
    bao.admin().rotate("kube").await?;
    let config = bao.config(&["kube"]).await?;
    let pinned = with_options(config.clone(), json!({ "activeVersion": 1 }));
    let daemon = Daemon::start(DAEMON, pinned).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let kms = daemon.kms().v2();
    let created = bao.admin().key("kube").await?.created[&2];
    eventually("version 2 would be active without the pin", WAIT_TIMEOUT, || async {
        Ok((node_time().0 > created + DELAY + 1).then_some(()))
    })
    .await?;
    let first = kms.status().await?.key_id;
    assert!(first.starts_with("kube:v1:"), "{first}");
    assert_eq!(kms.encrypt(&DEK, "uid").await?.key_id, first);

    let reload = async |config: Config| {
        let mark = daemon.log_mark();
        daemon.write_config(config)?;
        daemon.sighup()?;
        daemon.wait_for_log_after(mark, ": Reload", WAIT_TIMEOUT).await
    };
    reload(config.clone()).await?;
    let second = kms.wait_key_id_change(&first, WAIT_TIMEOUT).await?.key_id;
    assert!(second.starts_with("kube:v2:"), "{second}");

    reload(with_options(config.clone(), json!({ "epoch": "2" }))).await?;
    let third = kms.wait_key_id_change(&second, WAIT_TIMEOUT).await?.key_id;
    assert!(third.starts_with("kube:v2:"), "{third}");
    assert_eq!(kms.encrypt(&DEK, "uid").await?.key_id, third);

    let refused = reload(with_options(config, json!({ "activeVersion": 9 }))).await?;
    assert!(refused.contains("Reload failed"), "{refused}");
    assert!(refused.contains("activeVersion is v9, which does not exist"), "{refused}");
    assert_eq!(kms.status().await?.key_id, third);
    Ok(())
}

/// A key that only decrypts has no self-test, so nothing but the passage of time activates it.
#[tokio::test]
async fn a_new_version_is_activated_without_any_call() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube", "idle"]).await?;
    let daemon = Daemon::start(DAEMON, bao.config(&["kube", "idle"]).await?).await?;
    daemon.wait_for_log("Activated a key version. kek=idle version=1", WAIT_TIMEOUT).await?;
    bao.admin().rotate("idle").await?;
    daemon.wait_for_log("Activated a key version. kek=idle version=2", WAIT_TIMEOUT).await?;
    Ok(())
}
