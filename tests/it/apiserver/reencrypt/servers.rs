//! kube-apiservers that are configured differently, are frozen, or fail.

use std::time::Duration;

use lab::{Testbed, WAIT_TIMEOUT, encryption_config, eventually};
use serde_json::json;
use tokio::time::sleep;

use super::{
    OBJECTS, SECRETS, all, assert_last_line, reencrypt, reencrypt_all, rotate, run, start,
};
use crate::DAEMON;

/// Gives one kube-apiserver another EncryptionConfiguration than the others.
async fn configure(bed: &Testbed, n: usize, entries: &str) -> lab::Result {
    bed.kubernetes.configure(n, &encryption_config(entries, bed.daemon.socket())).await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn nothing_is_written_until_all_kube_apiservers_agree() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, &all("V2, PLAIN")).await?;
        bed.create(OBJECTS).await?;
        a_different_configuration_is_detected(&bed).await?;
        an_old_key_is_detected(&bed).await?;
        nothing_is_decrypted_without_a_goal(&bed).await?;
        kms_v1_is_rejected(&bed).await
    })
    .await
}

async fn a_different_configuration_is_detected(bed: &Testbed) -> lab::Result {
    rotate(bed).await?;
    let before = bed.stored().await?;
    // It can read everything, and writes unencrypted objects.
    configure(bed, 1, &all("PLAIN, V2")).await?;
    let (code, text) = run(reencrypt(bed).arg("--wait=1s")).await?;
    assert!(code == 2 && bed.stored().await? == before, "{text}");
    assert!(text.contains("on node-1 has not loaded the new EncryptionConfiguration"), "{text}");
    bed.configure(&all("V2, PLAIN")).await?;
    reencrypt_all(bed).await
}

/// kube-apiserver asks for the current key once a minute.
async fn an_old_key_is_detected(bed: &Testbed) -> lab::Result {
    eventually("a kube-apiserver still uses the old key", WAIT_TIMEOUT, || async {
        bed.rotate().await?;
        let (code, text) = run(reencrypt(bed).arg("--wait=0s")).await?;
        assert!(code == 2 || bed.outdated().await?.is_empty(), "{text}");
        Ok(text.contains(" is not using kube:v").then_some(()))
    })
    .await?;
    bed.kubernetes.reload_encryption_config().await?;
    reencrypt_all(bed).await
}

/// An installer has overwritten the file.
async fn nothing_is_decrypted_without_a_goal(bed: &Testbed) -> lab::Result {
    bed.configure(&all("PLAIN, V2")).await?;
    let before = bed.stored().await?;
    let (code, text) = run(&mut reencrypt(bed)).await?;
    assert!(code == 2 && text.contains("only half enabled"), "{text}");
    assert!(bed.stored().await? == before, "an object was written");
    Ok(())
}

async fn kms_v1_is_rejected(bed: &Testbed) -> lab::Result {
    bed.configure(&all("V1, V2, PLAIN")).await?;
    let (code, text) = run(&mut reencrypt(bed)).await?;
    assert!(code == 2 && text.contains("`vault-kms-proxy enable --apply`"), "{text}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn reencrypt_waits_for_a_frozen_kube_apiserver() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = start().await?;
        another_kube_apiserver_takes_over(&bed).await?;
        waits_for_a_frozen_server(&bed).await?;

        rotate(&bed).await?;
        bed.kubernetes.signal(1, lab::Signal::STOP)?;
        let (code, text) = run(reencrypt(&bed).arg("--wait=3s")).await?;
        assert_eq!(code, 2, "{text}");
        assert_last_line(&text, &["on node-1 is not responding", "wait three minutes"]);

        // After three minutes, it has no key that it could use.
        expire_lease(&bed, "node-1").await?;
        bed.kubernetes.wait_listed(1).await?;
        let (code, text) = run(reencrypt(&bed).arg("--wait=3s")).await?;
        assert!(code == 0 && text.contains("kube-apiserver on node-1 is down"), "{text}");
        Ok(())
    })
    .await
}

/// The kube-apiserver that re-encrypts the objects is killed.
async fn another_kube_apiserver_takes_over(bed: &Testbed) -> lab::Result {
    rotate(bed).await?;
    let mut command = reencrypt(bed);
    command.args(["--wait=3s", "--rate=10"]);
    let kill = async {
        eventually("some objects are re-encrypted", WAIT_TIMEOUT, || async {
            Ok((bed.outdated().await?.len() <= 35).then_some(()))
        })
        .await?;
        bed.kubernetes.stop(1);
        Ok(())
    };
    let ((code, text), ()) = tokio::try_join!(run(&mut command), kill)?;
    assert_eq!((code, bed.outdated().await?), (2, Vec::new()), "{text}");
    assert!(text.contains("on node-1 is not responding"), "{text}");
    bed.kubernetes.restart(1, &[]).await
}

/// When it continues, it still writes with the old key, until it asks for the current one.
async fn waits_for_a_frozen_server(bed: &Testbed) -> lab::Result {
    configure(bed, 1, &all("V2, V1, PLAIN")).await?;
    bed.kubernetes.signal(1, lab::Signal::STOP)?;
    bed.rotate().await?;
    configure(bed, 0, &all("V2, V1, PLAIN")).await?;
    let thaw = async {
        sleep(Duration::from_secs(4)).await;
        bed.kubernetes.signal(1, lab::Signal::CONT)?;
        let late = json!({ "kind": "Secret", "metadata": { "name": "late" } });
        bed.kubernetes.call(1, "POST", SECRETS, &late).await?;
        assert!(bed.outdated().await?.contains(&"/registry/secrets/default/late".to_owned()));
        bed.kubernetes.reload_encryption_config().await
    };
    let (result, thawed) = tokio::join!(reencrypt_all(bed), thaw);
    thawed?;
    result
}

/// Changes the Lease of a frozen kube-apiserver, as if it had not renewed it for a long time.
async fn expire_lease(bed: &Testbed, host: &str) -> lab::Result {
    let path = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    let selector = format!("{path}?labelSelector=kubernetes.io/hostname%3D{host}");
    let leases = bed.kubernetes.get(0, &selector).await?;
    let name = leases["items"][0]["metadata"]["name"].as_str().unwrap();
    let change = json!({ "spec": { "renewTime": "2020-01-01T00:00:00.000000Z" } });
    bed.kubernetes.call(0, "PATCH", &format!("{path}/{name}"), &change).await.map(drop)
}
