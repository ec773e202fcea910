//! Re-encryption when etcd's quota cannot hold both the old and the new revision of every object.

use lab::{Etcd, EtcdOptions, Testbed, WAIT_TIMEOUT, eventually};
use serde_json::json;

use super::drift::expect_reported;
use super::{SECRETS, reencrypt, rotate, run};
use crate::DAEMON;

const QUOTA: u64 = 56 << 20;

/// Fills half of the quota with Secrets that need to be re-encrypted.
async fn fill_and_rotate(bed: &Testbed) -> lab::Result {
    for n in 0..300 {
        let text = "x".repeat(100_000);
        // As in a real cluster, the order of the names differs from the order in etcd's file.
        let metadata = json!({ "name": format!("large-{:03}", n * 113 % 300) });
        let secret = json!({ "kind": "Secret", "metadata": metadata, "stringData": { "a": text } });
        bed.kubernetes.call(0, "POST", SECRETS, &secret).await?;
    }
    rotate(bed).await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn the_etcd_quota_is_not_exhausted() -> lab::Result {
    lab::with_kubernetes(async || {
        let etcd = Etcd::start_with_quota(QUOTA).await?;
        let bed = Testbed::start_on(etcd, DAEMON, 1, "secrets: V2, PLAIN").await?;
        // By default, old revisions are removed every five minutes.
        bed.kubernetes.restart(0, &["--etcd-compaction-interval=5s".to_owned()]).await?;
        fill_and_rotate(&bed).await?;
        let (code, text) = run(&mut reencrypt(&bed)).await?;
        assert!(code == 0 && text.contains("Re-encrypted secrets: 300"), "{text}");
        eventually("etcd accepts writes", WAIT_TIMEOUT, || async {
            let secret = json!({ "kind": "Secret", "metadata": { "name": "small" } });
            bed.kubernetes.call(0, "POST", SECRETS, &secret).await.map(Some)
        })
        .await
        .map(drop)
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn room_is_left_for_other_clients_and_for_the_compaction() -> lab::Result {
    lab::with_kubernetes(async || {
        let options =
            EtcdOptions { version_3_6: true, tls: false, quota: QUOTA, separate_http_port: true };
        let etcd = Etcd::start_with(options).await?;
        let flags = ["--etcd-compaction-interval=0"];
        let bed = Testbed::start_with_flags(etcd, DAEMON, 1, "secrets: V2, PLAIN", &flags).await?;
        fill_and_rotate(&bed).await?;
        let run_until_etcd_is_full = async || {
            let remaining = bed.outdated().await?.len();
            let (code, text) = run(reencrypt(&bed).arg("--wait=1s")).await?;
            let status = bed.etcd.client().status().await?;
            assert_eq!(status.errors, Vec::<String>::new());
            assert!(code == 2 && text.contains("--quota-backend-bytes"), "{text}");
            assert!(bed.outdated().await?.len() < remaining, "no progress: {text}");
            Ok::<_, lab::Error>(status.db_size_in_use)
        };

        let used = run_until_etcd_is_full().await?;
        assert!(used as u64 <= QUOTA / 5 * 4, "{used}");
        expect_reported(&bed, &[], "etcd is close to its quota. Run `etcdctl defrag`").await?;
        assert!(bed.daemon.metrics().await?.contains("vault_kms_proxy_scan_etcd_full 1\n"));

        // A rescue may use the reserve.
        bed.bao.admin().set_min_decryption_version("kube", 2).await?;
        bed.kubernetes.reload_encryption_config().await?;
        let used = run_until_etcd_is_full().await?;

        let client = bed.etcd.client();
        client.compact(client.revision().await?).await?;
        let file_size = eventually("the compaction has finished", WAIT_TIMEOUT, || async {
            let status = client.status().await?;
            Ok((status.db_size_in_use < used).then_some(status.db_size))
        })
        .await?;
        assert!((file_size as u64) < QUOTA, "{file_size}");
        Ok(())
    })
    .await
}
