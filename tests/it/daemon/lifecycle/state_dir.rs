//! `stateDir`: what a daemon saves for its next start. No file in it can prevent a start.

use lab::{Cluster, Config, Daemon, DevNode, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};

use crate::DAEMON;

#[tokio::test]
async fn the_active_version_survives_a_restart() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let directory = tempfile::tempdir()?;
    let state = directory.path().join("state");
    let file = state.join("state.json");
    let config = bao.config(&["kube"]).await?.with("stateDir", state.display().to_string());
    let wait_for_saved = async |version: u64| {
        eventually("the state file has the version", WAIT_TIMEOUT, || async {
            let Ok(text) = std::fs::read(&file) else { return Ok(None) };
            let content: Value = serde_json::from_slice(&text)?;
            Ok((content["keks"][0]["record"]["active"] == version).then_some(()))
        })
        .await
    };

    let daemon = Daemon::start(DAEMON, &config).await?;
    let first = daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?.key_id;
    wait_for_saved(1).await?;
    bao.admin().rotate("kube").await?;
    let second = daemon.kms().v2().wait_key_id_change(&first, WAIT_TIMEOUT).await?.key_id;
    wait_for_saved(2).await?;
    assert_eq!(daemon.stop().await?, 0);

    let daemon = Daemon::start(DAEMON, &config).await?;
    assert_eq!(daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?.key_id, second);
    assert!(!daemon.log().contains("state file"), "{}", daemon.log());
    assert_eq!(daemon.stop().await?, 0);

    // A damaged file causes a warning, and the daemon writes a new one.
    std::fs::write(&file, b"\0\0\0\0")?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_for_log("Ignoring the state file", WAIT_TIMEOUT).await?;
    assert_eq!(daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?.key_id, second);
    wait_for_saved(2).await?;
    assert_eq!(daemon.stop().await?, 0);

    // A directory that cannot be written also causes only a warning.
    std::fs::remove_dir_all(&state)?;
    std::os::unix::fs::symlink("/proc/nowhere", &state)?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_for_log("stateDir: cannot use", WAIT_TIMEOUT).await?;
    daemon.wait_readyz("[-] stateDir: cannot use ", WAIT_TIMEOUT).await?;
    assert_eq!(daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?.key_id, second);
    Ok(())
}

/// kube-apiserver must not notice that the daemon was restarted while Vault is down: an error
/// instead of the key_id would stop its writes.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_restart_in_an_outage_keeps_the_key_id() -> lab::Result {
    // One node with a disk, which keeps its data across restarts.
    let cluster = Cluster::builder().nodes(1).start().await?;
    cluster.create_keys(&["kube"]).await?;
    let state = tempfile::tempdir()?;
    let config = cluster.config(&["kube"]).await?;
    let config = config.with("stateDir", state.path().display().to_string());
    let daemon = Daemon::start(DAEMON, &config).await?;
    let key_id = daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?.key_id;
    let is_saved = || async {
        let text = std::fs::read_to_string(state.path().join("state.json"))?;
        Ok((text.contains("\"lastSuccess\": 1")).then_some(()))
    };
    eventually("the success is saved", WAIT_TIMEOUT, is_saved).await?;
    cluster.node(0).kill();
    daemon.kill();

    // Within the grace, Status stays ok even after a restart.
    let grace = |grace: &str| config.clone().with("status", json!({ "grace": grace }));
    let status = status_after_restart(&grace("1h")).await?;
    assert_eq!((status.healthz.as_str(), &status.key_id), ("ok", &key_id));

    // After the grace, Status reports the cause, and still the key_id.
    let daemon = Daemon::start(DAEMON, grace("1s")).await?;
    let reason = eventually("Status names the cause", WAIT_TIMEOUT, || async {
        let status = daemon.kms().v2().status().await?;
        Ok(status.healthz.contains("refused").then_some(status))
    });
    let reason = reason.await?;
    println!("v2 Status: healthz {:?}, key_id {}", reason.healthz, reason.key_id);
    assert_eq!(reason.key_id, key_id);
    assert!(reason.healthz.contains("not usable for"), "{}", reason.healthz);
    assert_eq!(daemon.admin_get("/readyz").await?.0, 503);
    assert_eq!(daemon.admin_get("/livez").await?.0, 200);
    assert!(daemon.kms().with_apiserver_deadline().v2().encrypt(&[7; 32], "uid").await.is_err());
    assert_eq!(daemon.stop().await?, 0);

    // Another epoch means another key_id, which the state file does not contain.
    let other = config.clone().with("keyNames", json!([{ "name": "kube", "epoch": "2" }]));
    let daemon = Daemon::start(DAEMON, other).await?;
    daemon.wait_for_log("The configuration is in effect", WAIT_TIMEOUT).await?;
    let unknown = daemon.kms().v2().status().await.unwrap_err();
    assert!(unknown.message().contains("its metadata"), "{unknown}");
    assert_eq!(daemon.stop().await?, 0);

    let daemon = Daemon::start(DAEMON, &config).await?;
    let read_key_id = || async { Ok(Some(daemon.kms().v2().status().await?.key_id)) };
    assert_eq!(eventually("Status answers", WAIT_TIMEOUT, read_key_id).await?, key_id);
    cluster.node(0).start().await?;
    assert_eq!(daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?.key_id, key_id);
    let encrypted = daemon.kms().v2().encrypt(&[7; 32], "uid").await?;
    assert_eq!(encrypted.key_id, key_id);
    Ok(())
}

/// The response of Status right after a start with this configuration.
async fn status_after_restart(config: &Config) -> lab::Result<lab::proto::v2::StatusResponse> {
    let daemon = Daemon::start(DAEMON, config).await?;
    let status = eventually("the first generation is built", WAIT_TIMEOUT, || async {
        Ok(Some(daemon.kms().v2().status().await?))
    });
    let status = status.await?;
    daemon.kill();
    Ok(status)
}
