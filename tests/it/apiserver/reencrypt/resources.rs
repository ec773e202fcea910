//! Which resources are re-encrypted, and whether etcd contains all of them.

use lab::{Etcd, Testbed, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};

use super::{OBJECTS, all, reencrypt, reencrypt_all, rotate, run};
use crate::DAEMON;

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn only_encrypted_or_selected_resources_are_written() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, "secrets: PLAIN").await?;
        bed.create(OBJECTS).await?;
        a_scan_recommends_reencrypt_only_where_it_runs(&bed).await?;
        bed.configure("secrets: V2, PLAIN").await?;
        unencrypted_resources_are_not_written(&bed).await?;
        only_the_selected_resources_are_written(&bed).await?;
        another_etcd_is_rejected(&bed).await?;
        a_resource_in_a_second_etcd_is_reported(&bed).await?;
        an_object_without_an_api_is_reported(&bed).await
    })
    .await
}

async fn a_scan_recommends_reencrypt_only_where_it_runs(bed: &Testbed) -> lab::Result {
    for (providers, remedy) in [
        ("AES, PLAIN", "see \"Re-encrypt with kubectl\""),
        ("V2, PLAIN", "run `vault-kms-proxy re"),
    ] {
        bed.configure(&format!("secrets: {providers}")).await?;
        let mut scan = bed.command("scan");
        let (code, text) = run(scan.arg("--file").arg(bed.kubernetes.encryption_file(0))).await?;
        assert!(code == 2 && text.contains(&format!("To re-encrypt them, {remedy}")), "{text}");
    }
    Ok(())
}

async fn unencrypted_resources_are_not_written(bed: &Testbed) -> lab::Result {
    // Every write would change its form.
    let metadata = json!({ "name": "a", "namespace": "default", "uid": "1" });
    let old = json!({ "kind": "Widget", "apiVersion": "example.com/v1", "metadata": metadata });
    let key = "/registry/example.com/widgets/default/a".to_owned();
    bed.etcd.client().put_all(&[(key, format!("{old:#}").into())]).await?;
    let others = async || {
        let mut stored = bed.stored().await?;
        stored.retain(|key, _| !key.starts_with("/registry/secrets/"));
        Ok::<_, lab::Error>(stored)
    };
    let before = others().await?;
    assert!(before.len() > 30 && !before.values().any(|value| value.starts_with(b"k8s:enc:")));

    let (code, text) = run(&mut reencrypt(bed)).await?;
    assert!(code == 0 && others().await? == before, "{text}");
    assert!(text.contains("etcdctl defrag") && text.ends_with(": secrets (10).\n"), "{text}");
    let outdated = bed.outdated().await?;
    assert!(!outdated.iter().any(|key| key.starts_with("/registry/secrets/")), "{outdated:?}");
    Ok(())
}

async fn only_the_selected_resources_are_written(bed: &Testbed) -> lab::Result {
    bed.configure(&all("V2, PLAIN")).await?;
    reencrypt_all(bed).await?;
    rotate(bed).await?;
    let resources = "--resource=configmaps,widgets.example.com";
    let (_, text) = run(reencrypt(bed).arg(resources)).await?;
    let outdated = bed.outdated().await?;
    assert_eq!(outdated.len(), 20, "{text}");
    let is_named = |key: &String| key.contains("/configmaps/") || key.contains("/widgets/");
    assert!(!outdated.iter().any(is_named), "{text}");
    Ok(())
}

/// An empty etcd, and that of another cluster that has the same objects.
async fn another_etcd_is_rejected(bed: &Testbed) -> lab::Result {
    let before = bed.stored().await?;
    let objects: Vec<_> = before.clone().into_iter().collect();
    let other = Etcd::start().await?;
    for _ in 0..2 {
        let revision = other.client().revision().await?;
        let endpoint = format!("--endpoints={}", other.endpoint());
        let (code, text) = run(reencrypt(bed).arg(endpoint)).await?;
        assert_eq!((code, other.client().revision().await?), (1, revision), "{text}");
        assert!(bed.stored().await? == before, "{text}");
        other.client().put_all(&objects).await?;
    }
    Ok(())
}

async fn a_resource_in_a_second_etcd_is_reported(bed: &Testbed) -> lab::Result {
    let second = Etcd::start().await?;
    let elsewhere = [format!("--etcd-servers-overrides=/configmaps#{}", second.endpoint())];
    for n in 0..2 {
        bed.kubernetes.restart(n, &elsewhere).await?;
    }
    let (code, text) = run(&mut reencrypt(bed)).await?;
    assert!(code == 1 && text.contains("does not store configmaps in"), "{text}");
    let mut scan = bed.command("scan");
    let (_, text) = run(scan.arg("--file").arg(bed.kubernetes.encryption_file(0))).await?;
    assert!(text.contains("Not tested: configmaps, because kube-apiserver does not"), "{text}");
    for n in 0..2 {
        bed.kubernetes.restart(n, &[]).await?;
    }
    reencrypt_all(bed).await
}

async fn an_object_without_an_api_is_reported(bed: &Testbed) -> lab::Result {
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/gadgets.example.com";
    let mut definition = bed.kubernetes.get(0, path).await?;
    let versions = &mut definition["spec"]["versions"];
    versions[0]["served"] = false.into();
    let mut next = versions[0].clone();
    next["name"] = "v2".into();
    next["served"] = true.into();
    next["storage"] = false.into();
    versions.as_array_mut().unwrap().push(next);
    bed.kubernetes.call(0, "PUT", path, &definition).await?;
    eventually("only the new version is served", WAIT_TIMEOUT, || async {
        let (old, _) =
            bed.kubernetes.send(0, "GET", "/apis/example.com/v1/gadgets", &Value::Null).await?;
        bed.kubernetes.get(0, "/apis/example.com/v2/gadgets").await?;
        Ok((old == 404).then_some(()))
    })
    .await?;
    rotate(bed).await?;
    let (code, text) = run(&mut reencrypt(bed)).await?;
    let outdated = bed.outdated().await?;
    assert_eq!((code, outdated.len()), (2, 10), "{text}");
    assert!(
        text.contains("does not serve the API version in which the object is stored"),
        "{text}"
    );
    Ok(())
}
