//! After `enable`, no etcd member has an old value in its database file, or the last line says so.
//!
//! One kube-apiserver stands for all nodes: the command runs once for each member.

use lab::{Etcd, EtcdOptions, Testbed};
use serde_json::json;

use super::command;
use crate::DAEMON;
use crate::support::Run as _;

const LEASE: &str =
    "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/vault-kms-proxy-cleanup";
const QUICK_COMPACTION: &str = "--etcd-compaction-interval=3s";

const CLEAN: &str = "New etcd snapshots contain no old values";
const NOT_CLEAN: &str = "New etcd snapshots still contain old values, because";
const RESUME: &str = "run `vault-kms-proxy enable --apply` again";
const DEFRAGMENT: &str = "run `etcdctl defrag`";

const PASSWORD: &str = "hunter2";
const STATIC_KEY_PREFIX: &str = "k8s:enc:aescbc:";

fn etcd_3_6() -> EtcdOptions {
    EtcdOptions { version_3_6: true, ..EtcdOptions::default() }
}

/// Starts a cluster with Secrets of all sizes, which are stored with these `providers`.
async fn start(etcd: Etcd, providers: &str, compaction: &str) -> lab::Result<Testbed> {
    let entries = format!("secrets: {providers}");
    let bed = Testbed::start_with_flags(etcd, DAEMON, 1, &entries, &[compaction]).await?;
    for n in 0..30 {
        let secret = json!({
            "kind": "Secret",
            "metadata": { "name": format!("secret-{n}") },
            "stringData": { "password": PASSWORD.repeat(1 + n * n * n) },
        });
        bed.kubernetes.call(0, "POST", "/api/v1/namespaces/default/secrets", &secret).await?;
    }
    Ok(bed)
}

/// Runs `enable` on the node of `member`, and checks its exit code. Returns its output.
async fn enable(bed: &Testbed, member: &Etcd, options: &str, code: i32) -> lab::Result<String> {
    let mut command = command(bed, 0, format!("enable {options}").trim_end());
    let (actual, text) =
        command.env("ETCDCTL_ENDPOINTS", member.endpoint()).run().await?.code_and_text();
    println!("{text}");
    assert_eq!(actual, code, "{text}");
    Ok(text)
}

/// Runs `enable --apply`, whose last line must report success, and have these `phrases`.
async fn apply(
    bed: &Testbed,
    member: &Etcd,
    options: &str,
    phrases: &[&str],
) -> lab::Result<String> {
    let text = enable(bed, member, &format!("--apply {options}"), 0).await?;
    let last_line = text.lines().last().unwrap_or_default();
    assert!(last_line.starts_with("Done. "), "{text}");
    assert!(phrases.iter().all(|phrase| last_line.contains(phrase)), "{phrases:?}: {text}");
    Ok(text)
}

fn database_contains(member: &Etcd, text: &str) -> lab::Result<bool> {
    let database = std::fs::read(member.directory().join("data/member/snap/db"))?;
    Ok(memchr::memmem::find(&database, text.as_bytes()).is_some())
}

async fn defragmentations(members: [&Etcd; 3]) -> lab::Result<Vec<u32>> {
    let mut counts = Vec::new();
    for member in members {
        counts.push(member.metric("etcd_disk_backend_defrag_duration_seconds_count").await? as u32);
    }
    Ok(counts)
}

async fn has_record(bed: &Testbed) -> lab::Result<bool> {
    Ok(bed.kubernetes.send(0, "GET", LEASE, &json!(null)).await?.0 == 200)
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn each_member_is_defragmented_once_and_only_while_all_are_healthy() -> lab::Result {
    lab::with_kubernetes(async || {
        let mut others = Etcd::start_cluster(&[etcd_3_6(); 3]).await?;
        let bed = start(others.remove(0), "PLAIN", QUICK_COMPACTION).await?;
        assert!(enable(&bed, &bed.etcd, "", 3).await?.contains("waits up to 9s for a compaction"));
        apply(&bed, &bed.etcd, "--skip-etcd-cleanup", &[NOT_CLEAN, RESUME]).await?;
        assert!(
            enable(&bed, &bed.etcd, "", 3).await?.contains("defragments this node's etcd member")
        );

        // This member may be the leader, so wait until the others have elected one.
        others[1].kill();
        lab::eventually("etcd has a leader", lab::WAIT_TIMEOUT, || async {
            bed.etcd.client().revision().await.map(Some)
        })
        .await?;
        apply(&bed, &bed.etcd, "--wait=5s", &[NOT_CLEAN, others[1].endpoint(), RESUME]).await?;
        others[1].restart().await?;
        let members = [&bed.etcd, &others[0], &others[1]];
        assert_eq!(defragmentations(members).await?, [0, 0, 0]);
        for member in members {
            assert!(database_contains(member, PASSWORD)?);
        }

        // The command was interrupted on the second node, while it had the turn.
        let second = others[0].client().status().await?.header.unwrap_or_default().member_id;
        let holder = json!({ "spec": { "holderIdentity": format!("{second:x}") } });
        bed.kubernetes.call(0, "PATCH", LEASE, &holder).await?;
        apply(&bed, members[0], "--wait=3s", &[NOT_CLEAN, "member-1", RESUME]).await?;
        assert_eq!(defragmentations(members).await?, [0, 0, 0]);

        for _ in ["defragments", "finds the member clean"] {
            apply(&bed, members[1], "--wait=3s", &[NOT_CLEAN, "member-0", "member-2"]).await?;
            assert_eq!(defragmentations(members).await?, [0, 1, 0]);
        }
        apply(&bed, members[0], "--wait=3s", &[NOT_CLEAN, "defragmented: member-2."]).await?;

        // The record alone does not prove that a member is clean.
        let mut lease = bed.kubernetes.get(0, LEASE).await?;
        let third = members[2].client().status().await?.header.unwrap_or_default().member_id;
        let clean = &mut lease["metadata"]["annotations"]["vault-kms-proxy.io/clean-members"];
        *clean = json!(format!("{},{third:x}", clean.as_str().unwrap_or_default()));
        bed.kubernetes.call(0, "PUT", LEASE, &lease).await?;
        apply(&bed, members[0], "--wait=3s", &[NOT_CLEAN, "defragmented: member-2."]).await?;

        apply(&bed, members[2], "--wait=3s", &[CLEAN, "write-ahead log"]).await?;
        for member in members {
            assert!(!database_contains(member, PASSWORD)?);
        }

        let text = apply(&bed, members[0], "--wait=3s", &[]).await?;
        assert!(!text.contains("snapshots") && !has_record(&bed).await?, "{text}");
        assert!(enable(&bed, &bed.etcd, "", 0).await?.ends_with("Nothing needs to change.\n"));
        assert_eq!(defragmentations(members).await?, [1, 1, 1]);
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn only_this_clusters_own_etcd_is_defragmented() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed =
            start(Etcd::start_with(etcd_3_6()).await?, "AES, PLAIN", QUICK_COMPACTION).await?;
        let etcd = &bed.etcd;
        let write_with_static_key = async || {
            bed.configure("secrets: AES, V2, PLAIN").await?;
            let path = "/api/v1/namespaces/default/secrets/secret-9";
            bed.kubernetes.call(0, "PATCH", path, &json!({})).await?;
            // The file needs no change, so only the object shows that a cleanup is needed.
            bed.configure("secrets: V2, AES, PLAIN").await
        };

        etcd.client().put_all(&[("/calico/a".to_owned(), b"b".to_vec())]).await?;
        let shared = "keys of another cluster or program";
        assert!(enable(&bed, etcd, "", 3).await?.contains(shared));
        apply(&bed, etcd, "--wait=3s", &[NOT_CLEAN, shared, DEFRAGMENT]).await?;
        etcd.client().delete("/calico/a").await?;
        assert!(!has_record(&bed).await?);

        write_with_static_key().await?;
        let proxy = lab::FaultProxy::start(etcd.endpoint()).await?;
        let mut through_proxy = command(&bed, 0, "enable --apply");
        through_proxy.env("ETCDCTL_ENDPOINTS", proxy.https().replace("https", "http"));
        let (code, text) = through_proxy.run().await?.code_and_text();
        assert!(
            code == 0 && text.contains("no etcd member of this kube-apiserver runs on"),
            "{text}"
        );
        assert_eq!(defragmentations([etcd; 3]).await?[0], 0);

        write_with_static_key().await?;
        assert!(database_contains(etcd, STATIC_KEY_PREFIX)?);
        let text = apply(&bed, etcd, "--wait=0s", &[CLEAN]).await?;
        assert!(text.contains("It is safe to interrupt"), "{text}");
        assert!(!database_contains(etcd, STATIC_KEY_PREFIX)?);

        bed.kubernetes.restart(0, &["--etcd-compaction-interval=0".to_owned()]).await?;
        write_with_static_key().await?;
        apply(&bed, etcd, "--wait=3s", &[NOT_CLEAN, "interval is 0", DEFRAGMENT]).await?;
        assert_eq!(defragmentations([etcd; 3]).await?[0], 1);
        Ok(())
    })
    .await
}
