//! The load that the commands put on etcd and kube-apiserver stays bounded.

use lab::{Daemon, Etcd, EtcdOptions, Testbed, WAIT_TIMEOUT, eventually};
use serde_json::Value;
use tokio::process::Command;

use super::reencrypt::reencrypt;
use super::rollout;
use crate::DAEMON;
use crate::support::{COMMAND_TIMEOUT, Run as _, cli};

/// The size of the values that [`add_ballast`] stores.
const BALLAST_BYTES: usize = 20_000_000;

/// Stores values that only a scan reads, so that the traffic shows the number of scans.
async fn add_ballast(etcd: &Etcd) -> lab::Result {
    etcd.client().fill("/registry/ballast.example.com/values/", 200, BALLAST_BYTES / 200).await
}

/// Runs a command. Returns its exit code, its output, and how often it has scanned all of etcd.
async fn count_scans(etcd: &Etcd, command: &mut Command) -> lab::Result<(i32, String, usize)> {
    let sent = async || etcd.metric("etcd_network_client_grpc_sent_bytes_total").await;
    let before = sent().await?;
    let (code, text) = command.run().await?.code_and_text();
    Ok((code, text, (sent().await? - before) as usize / BALLAST_BYTES))
}

/// How many readiness checks a kube-apiserver has served.
async fn count_readiness_checks(bed: &Testbed, n: usize) -> lab::Result<u64> {
    let metrics = bed.kubernetes.get(n, "/metrics").await?;
    let series = metrics.as_str().unwrap_or_default().lines().filter(|line| {
        line.starts_with("apiserver_request_total{") && line.contains("subresource=\"/readyz\"")
    });
    series.map(|line| Ok(line.rsplit(' ').next().unwrap_or_default().parse::<u64>()?)).sum()
}

#[tokio::test]
#[ignore = "needs etcd 3.6"]
async fn large_objects_after_small_ones_use_little_of_etcds_heap() -> lab::Result {
    let options = EtcdOptions { version_3_6: true, short_log: true, ..EtcdOptions::default() };
    let mut etcd = Etcd::start_with(options).await?;
    // The large objects begin with a page of the maximum length, which is the worst case.
    etcd.client().fill("/registry/configmaps/default/", 8 + 16 + 32 + 25 * 64, 1_500).await?;
    etcd.client().fill("/registry/secrets/default/", 400, 900_000).await?;
    etcd.restart().await?;

    let mut scan = cli(["scan"]);
    let (output, growth) = etcd.heap_growth_during(scan.args(etcd.options()).run()).await?;
    assert!(output?.stdout.contains("2,056 objects in etcd"));
    println!("etcd's heap grew by {} MiB", growth >> 20);
    assert!(growth < 300 << 20);
    Ok(())
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn reencrypt_polls_only_the_server_that_is_not_ready() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, "secrets: V2, PLAIN").await?;
        add_ballast(&bed.etcd).await?;
        let second_daemon = Daemon::start(DAEMON, bed.bao.config(&["kube"]).await?).await?;
        second_daemon.wait_ready(WAIT_TIMEOUT).await?;
        bed.kubernetes.mount_on_node(1, second_daemon.socket(), bed.daemon.socket()).await?;
        bed.kubernetes.reload_encryption_config().await?;
        second_daemon.stop().await?;
        eventually("node-1 is not ready", COMMAND_TIMEOUT, || async {
            let (code, _) = bed.kubernetes.send(1, "GET", "/readyz", &Value::Null).await?;
            Ok((code == 500).then_some(()))
        })
        .await?;

        let mut checks_of_ready_server = Vec::new();
        for wait in ["--wait=0s", "--wait=15s"] {
            let before = count_readiness_checks(&bed, 0).await?;
            let (code, text, scans) = count_scans(&bed.etcd, reencrypt(&bed).arg(wait)).await?;
            assert!(code == 2 && text.contains("on node-1 is not ready"), "{text}");
            assert_eq!(scans, 1, "{wait}");
            checks_of_ready_server.push(count_readiness_checks(&bed, 0).await? - before);
        }
        assert_ne!(checks_of_ready_server[0], 0);
        assert_eq!(checks_of_ready_server[0], checks_of_ready_server[1]);
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_blocked_rollout_ends_without_scanning_again() -> lab::Result {
    lab::with_kubernetes(async || {
        // With an entry that lacks `identity`, the rollout also looks for unencrypted objects.
        let bed = Testbed::start(DAEMON, 1, "secrets: PLAIN | pods: AES").await?;
        for _ in ["read", "write"] {
            // The file has a static key, which `run` would copy to the output of the test.
            let printed = rollout::command(&bed, 0, "enable --print").output().await?.stdout;
            std::fs::write(bed.kubernetes.encryption_file(0), printed)?;
        }
        let no_reload = "--encryption-provider-config-automatic-reload=false".to_owned();
        bed.kubernetes.restart(0, &[no_reload]).await?;
        add_ballast(&bed.etcd).await?;

        // The result of a scan expires after 30 seconds.
        let mut scans_per_run = Vec::new();
        for wait in ["0s", "35s"] {
            let arguments = format!("enable --remove-identity --apply --wait {wait}");
            let mut command = rollout::command(&bed, 0, &arguments);
            let (code, text, scans) = count_scans(&bed.etcd, &mut command).await?;
            assert!(code == 2 && text.contains("on node-0 is missing --encryption"), "{text}");
            assert_eq!(text.matches("Next: scan etcd").count(), 1, "{text}");
            scans_per_run.push(scans);
        }
        assert_ne!(scans_per_run[0], 0);
        assert_eq!(scans_per_run[0], scans_per_run[1]);
        Ok(())
    })
    .await
}
