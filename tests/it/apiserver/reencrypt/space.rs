//! Re-encryption when etcd's quota cannot hold both the old and the new revision of every object.

use lab::{Etcd, Testbed, WAIT_TIMEOUT, eventually};
use serde_json::json;

use super::{SECRETS, reencrypt, run};
use crate::DAEMON;

const QUOTA: u64 = 56 << 20;

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn the_etcd_quota_is_not_exhausted() -> lab::Result {
    lab::with_kubernetes(async || {
        let etcd = Etcd::start_with_quota(QUOTA).await?;
        let bed = Testbed::start_on(etcd, DAEMON, 1, "secrets: V2, PLAIN").await?;
        // By default, old revisions are removed every five minutes.
        bed.kubernetes.restart(0, &["--etcd-compaction-interval=5s".to_owned()]).await?;
        for n in 0..300 {
            let text = "x".repeat(100_000);
            let metadata = json!({ "name": format!("large-{n}") });
            let secret =
                json!({ "kind": "Secret", "metadata": metadata, "stringData": { "a": text } });
            bed.kubernetes.call(0, "POST", SECRETS, &secret).await?;
        }
        bed.rotate().await?;
        bed.kubernetes.reload_encryption_config().await?;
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
