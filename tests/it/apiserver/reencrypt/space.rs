//! Re-encryption when etcd's quota cannot hold both the old and the new revision of every object.

use lab::{Etcd, EtcdOptions, ReverseProxy, Testbed, WAIT_TIMEOUT, eventually};
use serde_json::json;

use super::drift::expect_reported;
use super::keys::reencrypt_on_kubeadm_node;
use super::{SECRETS, assert_last_line, reencrypt, rotate, run};
use crate::DAEMON;
use crate::support::problem_kinds;

const QUOTA: u64 = 56 << 20;

async fn create_secret(bed: &Testbed, name: &str, bytes: usize) -> lab::Result {
    let secret = json!({ "metadata": { "name": name }, "stringData": { "a": "x".repeat(bytes) } });
    bed.kubernetes.call(0, "POST", SECRETS, &secret).await.map(drop)
}

/// Leaves the only readable copy of each Secret in kube-apiserver's cache.
pub(super) async fn lose_first_version(bed: &Testbed) -> lab::Result {
    bed.rotate().await?;
    bed.bao.admin().set_min_decryption_version("kube", 2).await?;
    bed.kubernetes.reload_encryption_config().await
}

/// Fills half of the quota with Secrets that need to be re-encrypted.
async fn fill_and_rotate(bed: &Testbed) -> lab::Result {
    for n in 0..300 {
        // As in a real cluster, the order of the names differs from the order in etcd's file.
        create_secret(bed, &format!("large-{:03}", n * 113 % 300), 100_000).await?;
    }
    rotate(bed).await
}

/// Starts a proxy for those of etcd's gRPC services that match the regular expression `services`.
/// Also returns the option with which a command uses that proxy.
async fn expose_services(etcd: &Etcd, services: &str) -> lab::Result<(ReverseProxy, String)> {
    let address = format!("127.0.0.1:{}", lab::free_port()?);
    let upstream = etcd.endpoint().replace("http", "grpc");
    let directives = format!(
        "listen {address} http2; location ~ ^/etcdserverpb.({services})/ {{ grpc_pass {upstream}; }}"
    );
    let proxy = ReverseProxy::nginx("http://127.0.0.1:1", &directives).await?;
    Ok((proxy, format!("--endpoints=http://{address}")))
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
        let options = EtcdOptions {
            version_3_6: true,
            quota: QUOTA,
            separate_http_port: true,
            ..Default::default()
        };
        let etcd = Etcd::start_with(options).await?;
        let flags = ["--etcd-compaction-interval=0"];
        let bed = Testbed::start_with_flags(etcd, DAEMON, 1, "secrets: V2, PLAIN", &flags).await?;
        fill_and_rotate(&bed).await?;
        let run_until_it_stops = async || {
            let remaining = bed.outdated().await?.len();
            let (code, text) = run(reencrypt(&bed).arg("--wait=1s")).await?;
            let status = bed.etcd.client().status().await?;
            assert_eq!(status.errors, Vec::<String>::new());
            assert!(code == 2 && !text.contains("quota"), "{text}");
            assert!(text.contains("of etcd, which usually takes five to ten minutes"), "{text}");
            assert_last_line(&text, &["has not compacted", "--etcd-compaction-interval"]);
            assert!(bed.outdated().await?.len() < remaining, "no progress: {text}");
            Ok::<_, lab::Error>(status.db_size_in_use)
        };

        let used = run_until_it_stops().await?;
        assert!(used as u64 <= QUOTA / 5 * 4, "{used}");
        expect_reported(&bed, &[], "etcd was not compacted in time").await?;
        assert!(problem_kinds(&bed.daemon.metrics().await?).contains("etcd_not_compacted"));

        // Drift stops this run before it measures etcd, so the alert must continue.
        let has_flags = false;
        let (code, text) = run(&mut reencrypt_on_kubeadm_node(&bed, has_flags)).await?;
        assert_eq!(code, 2, "{text}");
        assert!(problem_kinds(&bed.daemon.metrics().await?).contains("etcd_not_compacted"));

        // A rescue may use the reserve.
        bed.bao.admin().set_min_decryption_version("kube", 2).await?;
        bed.kubernetes.reload_encryption_config().await?;
        let used = run_until_it_stops().await?;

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

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_rescue_saves_what_fits_and_reports_the_rest_despite_drift() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        create_secret(&bed, "large", 900_000).await?;
        create_secret(&bed, "small", 1_000).await?;
        lose_first_version(&bed).await?;

        let has_flags = false;
        let mut command = reencrypt_on_kubeadm_node(&bed, has_flags);
        let (code, text) = run(command.args(["--wait=1s", "--etcd-quota=8000000"])).await?;
        let mut outdated = bed.outdated().await?;
        outdated.retain(|key| key.starts_with("/registry/secrets/"));
        assert_eq!(outdated, ["/registry/secrets/default/large"], "{text}");
        assert!(code == 2 && text.contains("Do not restart kube-apiserver"), "{text}");
        assert!(problem_kinds(&bed.daemon.metrics().await?).contains("etcd_full"));
        expect_reported(&bed, &["manifest_lost_flags"], "has too little room").await?;
        assert!(
            text.contains("`etcdctl defrag`") && text.contains("--quota-backend-bytes"),
            "{text}"
        );

        let (code, text) = run(&mut reencrypt(&bed)).await?;
        assert_eq!(code, 0, "{text}");
        let kinds = problem_kinds(&bed.daemon.metrics().await?);
        assert!(!kinds.iter().any(|kind| kind.starts_with("etcd_")), "{kinds:?}");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd, nginx and user namespaces"]
async fn a_rescue_is_limited_even_if_the_size_of_etcd_is_unknown() -> lab::Result {
    lab::with_kubernetes(async || {
        let quota = 16 << 20;
        let etcd = Etcd::start_with_quota(quota).await?;
        let bed = Testbed::start_on(etcd, DAEMON, 1, "secrets: V2, PLAIN").await?;
        for n in 0..80 {
            create_secret(&bed, &format!("large-{n}"), 100_000).await?;
        }
        lose_first_version(&bed).await?;

        let (_proxy, endpoints) = expose_services(&bed.etcd, "KV").await?;
        let mut command = reencrypt(&bed);
        command.args([endpoints, format!("--etcd-quota={quota}")]);
        let (code, text) = run(command.arg("--wait=1s")).await?;
        assert!(text.contains("cannot read the size of etcd's database"), "{text}");
        assert_eq!(bed.etcd.client().status().await?.errors, Vec::<String>::new());
        assert!(text.contains("Re-encrypted secrets: "), "{text}");
        assert_eq!(code, 2, "{text}");
        assert_last_line(&text, &["Do not restart kube-apiserver", "etcd's Status method"]);
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn the_fullest_member_limits_reencryption() -> lab::Result {
    lab::with_kubernetes(async || {
        // As with kubeadm, kube-apiserver and the command list only the first member.
        let options = [8 * QUOTA, QUOTA, 8 * QUOTA]
            .map(|quota| EtcdOptions { quota, ..EtcdOptions::default() });
        let mut others = Etcd::start_cluster(&options).await?;
        let local = others.remove(0);
        let flags = ["--etcd-compaction-interval=0"];
        let bed = Testbed::start_with_flags(local, DAEMON, 1, "secrets: V2, PLAIN", &flags).await?;
        fill_and_rotate(&bed).await?;

        let (code, text) = run(reencrypt(&bed).arg("--wait=1s")).await?;
        let fullest = others[0].client().status().await?;
        assert_eq!(fullest.errors, Vec::<String>::new());
        assert!(fullest.db_size_in_use as u64 <= QUOTA / 5 * 4, "{fullest:?}");
        assert!(code == 2 && text.contains("etcd has not compacted"), "{text}");
        let member = format!("component=\"etcd member {}\"", others[0].endpoint());
        assert!(bed.daemon.metrics().await?.contains(&member));
        assert!(text.contains("Re-encrypted secrets: ") && !text.contains("Warning"), "{text}");

        others[0].kill();
        let (code, text) = run(reencrypt(&bed).arg("--wait=1s")).await?;
        let warning = format!("cannot read the size of the etcd member {}", others[0].endpoint());
        assert!(code == 0 && text.contains(&warning) && text.contains("2.00 GiB"), "{text}");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd, nginx and user namespaces"]
async fn members_that_cannot_be_listed_count_with_the_default_quota() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        create_secret(&bed, "small", 1_000).await?;
        rotate(&bed).await?;

        let (_proxy, endpoints) = expose_services(&bed.etcd, "KV|Maintenance").await?;
        let (code, text) = run(reencrypt(&bed).arg(endpoints)).await?;
        let warning = text.lines().find(|line| line.contains("cannot list the other etcd members"));
        assert!(warning.is_some_and(|line| line.contains("2.00 GiB")), "{text}");
        assert!(code == 0 && text.contains("Re-encrypted secrets: 1"), "{text}");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_silent_member_does_not_stop_a_rescue() -> lab::Result {
    lab::with_kubernetes(async || {
        let mut others = Etcd::start_cluster(&[EtcdOptions::default(); 3]).await?;
        let bed = Testbed::start_on(others.remove(0), DAEMON, 1, "secrets: V2, PLAIN").await?;
        create_secret(&bed, "lost", 1_000).await?;
        lose_first_version(&bed).await?;
        // Suspending the leader would fail requests during the election.
        let follower = match others[0].metric("etcd_server_is_leader").await? {
            0.0 => &others[0],
            _ => &others[1],
        };
        follower.signal(lab::Signal::STOP)?;

        let (code, text) = run(reencrypt(&bed).arg("--wait=1s")).await?;
        assert!(code == 0 && text.contains("Re-encrypted secrets: 1"), "{text}");
        let warning = format!("{}). Continuing because a key is lost", follower.endpoint());
        assert!(text.contains(&warning), "{text}");
        Ok(())
    })
    .await
}
