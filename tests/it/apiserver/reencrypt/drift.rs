//! What the timer reports, and what it reads.

use std::time::Duration;

use lab::{Testbed, WAIT_TIMEOUT, encryption_config, eventually};

use super::{OBJECTS, reencrypt, rotate, run};
use crate::DAEMON;
use crate::apiserver::backdate;
use crate::support::drift_kinds;

/// Waits until the daemon reports exactly these kinds of drift, and `status` contains `phrase`.
pub(super) async fn expect_reported(bed: &Testbed, kinds: &[&str], phrase: &str) -> lab::Result {
    assert_eq!(drift_kinds(&bed.daemon.metrics().await?), kinds);
    eventually(&format!("`status` shows {phrase}"), WAIT_TIMEOUT, || async {
        let (_, text) = run(&mut bed.command("status")).await?;
        Ok(text.split_whitespace().collect::<Vec<_>>().join(" ").contains(phrase).then_some(()))
    })
    .await
}

async fn is_encrypted(bed: &Testbed, resource: &str) -> lab::Result<Vec<bool>> {
    let stored = bed.stored().await?;
    let objects =
        stored.iter().filter(|(key, _)| key.starts_with(&format!("/registry/{resource}/")));
    let mut states: Vec<_> =
        objects.map(|(_, value)| value.starts_with(b"k8s:enc:kms:v2:")).collect();
    states.sort();
    states.dedup();
    Ok(states)
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn the_success_message_lists_only_resources_in_etcd() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: PLAIN").await?;
        bed.create(OBJECTS).await?;
        a_misspelled_resource_does_not_block_secrets(&bed).await?;
        a_wildcard_covers_secrets_and_named_resources(&bed).await
    })
    .await
}

/// `jobs` needs its group, and must not be taken for the Jobs in etcd.
async fn a_misspelled_resource_does_not_block_secrets(bed: &Testbed) -> lab::Result {
    bed.configure("secrets, configmap, jobs: V2, PLAIN").await?;
    let (code, text) = run(reencrypt(bed).arg("--resource=secret")).await?;
    assert!(code == 1 && text.contains("did you mean `secrets`?"), "{text}");
    assert_eq!(is_encrypted(bed, "secrets").await?, [false]);

    let (code, text) = run(&mut reencrypt(bed)).await?;
    assert!(code == 2 && !text.contains("Done."), "{text}");
    assert!(text.find("did you mean `configmaps`?") < text.find("Re-encrypted secrets"), "{text}");
    assert_eq!(is_encrypted(bed, "secrets").await?, [true]);
    expect_reported(bed, &["unknown_resource"], "did you mean `jobs.batch`?").await
}

async fn a_wildcard_covers_secrets_and_named_resources(bed: &Testbed) -> lab::Result {
    bed.configure("secrets: PLAIN, V2").await?;
    bed.reencrypt_objects(OBJECTS).await?;
    bed.configure("'*.*': V2, PLAIN").await?;
    let (code, text) = run(&mut reencrypt(bed)).await?;
    assert!(code == 0 && text.ends_with(": secrets (10).\n"), "{text}");
    assert!(
        text.contains("Still unencrypted") && text.contains("widgets.example.com (10)"),
        "{text}"
    );
    assert_eq!(is_encrypted(bed, "secrets").await?, [true]);
    assert_eq!(is_encrypted(bed, "example.com/widgets").await?, [false]);

    let (code, text) = run(reencrypt(bed).arg("--resource=widgets.example.com")).await?;
    assert!(code == 0 && text.ends_with(": widgets.example.com (10).\n"), "{text}");
    assert_eq!(is_encrypted(bed, "example.com/widgets").await?, [true]);
    assert_eq!(is_encrypted(bed, "example.com/gadgets").await?, [false]);
    Ok(())
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn the_timer_reports_drift_only_where_it_can_scan() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, "secrets: V2, V1, PLAIN").await?;
        bed.create(OBJECTS).await?;
        a_failed_first_scan_is_reported(&bed).await?;
        an_idle_run_reads_only_encrypted_resources(&bed).await?;
        different_files_are_reported(&bed).await?;
        a_replaced_file_is_reported(&bed).await?;

        bed.configure("secrets: V1, V2, PLAIN").await?;
        bed.etcd.client().delete("/registry/secrets/default/plain").await?;
        bed.reencrypt_objects(OBJECTS).await?;
        bed.configure("secrets: V1, PLAIN").await?;
        let (code, text) = run(&mut reencrypt(&bed)).await?;
        assert!(code == 3 && text.contains("KMS v1"), "{text}");
        assert!(!bed.daemon.metrics().await?.contains("\nvault_kms_proxy_scan_timestamp"));
        expect_reported(&bed, &[], "All keys work").await
    })
    .await
}

async fn a_failed_first_scan_is_reported(bed: &Testbed) -> lab::Result {
    expect_reported(bed, &[], "All keys work").await?;
    assert_eq!(run(reencrypt(bed).arg("--endpoints=http://127.0.0.1:1")).await?.0, 1);
    expect_reported(bed, &["never_scanned"], "No scan of etcd has completed").await?;

    // This etcd is not at the default address, so the command must read kube-apiserver's flags.
    assert_eq!(run(reencrypt(bed).env_remove("ETCDCTL_ENDPOINTS")).await?.0, 0);
    expect_reported(bed, &[], "All keys work").await
}

async fn an_idle_run_reads_only_encrypted_resources(bed: &Testbed) -> lab::Result {
    // Only a scan of all of etcd finds this object, whose provider does not exist.
    let foreign = "/registry/widgets/default/foreign";
    bed.etcd
        .client()
        .put_all(&[(foreign.to_owned(), b"k8s:enc:aescbc:v1:gone:x".to_vec())])
        .await?;
    let secret = r#"{"kind":"Secret","apiVersion":"v1","metadata":{"name":"plain","namespace":"default","uid":"1"}}"#;
    bed.etcd
        .client()
        .put_all(&[("/registry/secrets/default/plain".to_owned(), secret.into())])
        .await?;
    let (code, text) = run(&mut reencrypt(bed)).await?;
    assert!(code == 0 && !text.contains("in-flight writes"), "{text}");
    assert_eq!(is_encrypted(bed, "secrets").await?, [true]);

    rotate(bed).await?;
    let (code, text) = run(&mut reencrypt(bed)).await?;
    assert!(code == 2 && text.contains(foreign), "{text}");
    bed.etcd.client().delete(foreign).await
}

async fn different_files_are_reported(bed: &Testbed) -> lab::Result {
    let other = encryption_config("secrets: V2, V1, PLAIN, AES", bed.daemon.socket());
    bed.kubernetes.configure(1, &other).await?;
    backdate(&bed.kubernetes.encryption_file(0), Duration::from_secs(3_600))?;
    let (code, text) = run(reencrypt(bed).arg("--wait=0s")).await?;
    assert!(code == 2 && text.contains("Run `vault-kms-proxy enable --apply`"), "{text}");
    // This run has not scanned all of etcd, so the drift from the previous scan remains.
    expect_reported(
        bed,
        &["files_differ", "unreadable_objects"],
        "on node-1 has loaded a different",
    )
    .await
}

async fn a_replaced_file_is_reported(bed: &Testbed) -> lab::Result {
    for entries in ["secrets: PLAIN", "secrets: V1, PLAIN"] {
        bed.configure(entries).await?;
        let (code, text) = run(&mut reencrypt(bed)).await?;
        assert_eq!(code, 2, "{text}");
        expect_reported(bed, &["unreadable_objects"], "keep all other providers").await?;
    }
    Ok(())
}
