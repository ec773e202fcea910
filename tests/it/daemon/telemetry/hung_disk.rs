//! The admin endpoints while the disk that holds `scan.json` does not respond.

use std::process::Stdio;

use futures_util::future::try_join_all;
use lab::{Context as _, Daemon, DevNode, WAIT_TIMEOUT, eventually};
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};

use crate::DAEMON;

const DEK: [u8; 32] = [7; 32];
const SCRAPES: u64 = 32;
const STATE_DIR_WARNING: &str =
    "vault_kms_proxy_problem{component=\"stateDir\",kind=\"state_dir_unusable\"} 1\n";

/// Mounts a FUSE file system that has no server, in a mount namespace of its own. Opening the
/// returned path blocks until the returned process is dropped.
async fn mount_hung_disk() -> lab::Result<(Child, String)> {
    let script = "exec 3<>/dev/fuse
        mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 hung /mnt
        echo mounted
        read line";
    let mut process = Command::new("unshare")
        .args(["--mount", "sh", "-ec", script])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let output = process.stdout.as_mut().context("no output")?;
    output.read_u8().await.context("cannot mount a FUSE file system")?;
    let path = format!("/proc/{}/root/mnt/file", process.id().context("no process ID")?);
    Ok((process, path))
}

#[tokio::test]
#[ignore = "needs root and /dev/fuse"]
async fn a_hung_disk_is_reported_and_blocks_no_call() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let daemon = Daemon::start(DAEMON, bao.config(&["kube"]).await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let encrypted = daemon.kms().v2().encrypt(&DEK, "uid").await?;
    let report = daemon.directory().join("state/scan.json");
    let scan = json!({ "time": 1, "staleObjects": 3, "allOnCurrentKey": false });
    std::fs::write(&report, json!({ "drift": [], "lastScan": scan }).to_string())?;
    assert_eq!(daemon.metric("vault_kms_proxy_scan_stale_objects", "").await?, 3.0);
    let threads_before = daemon.resource_usage()?.threads;

    let (disk, hung_file) = mount_hung_disk().await?;
    let link = report.with_extension("link");
    std::os::unix::fs::symlink(hung_file, &link)?;
    std::fs::rename(&link, &report)?;

    let scrapes = try_join_all((0..SCRAPES).map(|_| daemon.metrics())).await;
    let kms = daemon.kms().with_apiserver_deadline();
    assert_eq!(kms.v2().decrypt(&encrypted, "uid").await?, DEK);
    for text in scrapes? {
        assert!(text.contains("vault_kms_proxy_scan_stale_objects 3\n"), "{text}");
        assert!(text.contains(STATE_DIR_WARNING), "{text}");
    }
    for path in ["/readyz", "/statusz"] {
        let (status, body) = daemon.admin_get(path).await?;
        assert_eq!(status, 200, "{body}");
        assert!(body.contains("stateDir: reading scan.json timed out"), "{body}");
    }
    let threads = daemon.resource_usage()?.threads;
    assert!(threads < threads_before + SCRAPES / 2, "{threads_before} threads became {threads}");

    drop(disk);
    eventually("the warning ends", WAIT_TIMEOUT, || async {
        Ok((!daemon.metrics().await?.contains(STATE_DIR_WARNING)).then_some(()))
    })
    .await
}
