//! A provider is removed only when no object in etcd needs it.

use lab::{Etcd, Testbed, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};

use super::{ENABLE, add_unencrypted_secret, file, run};
use crate::DAEMON;

const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";

async fn serve_widgets(bed: &Testbed, is_served: bool) -> lab::Result {
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/widgets.example.com";
    let mut definition = bed.kubernetes.get(0, path).await?;
    definition["spec"]["versions"][0]["served"] = is_served.into();
    bed.kubernetes.call(0, "PUT", path, &definition).await?;
    eventually("discovery shows the change", WAIT_TIMEOUT, || async {
        let resources = bed.kubernetes.get(0, "/apis/example.com/v1").await?;
        Ok((resources.to_string().contains("widgets") == is_served).then_some(()))
    })
    .await
}

/// Stores an object as a kube-apiserver without its flags would.
async fn store_unencrypted(bed: &Testbed, key: &str, object: Value) -> lab::Result {
    bed.etcd.client().put_all(&[(key.to_owned(), object.to_string().into())]).await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_repair_covers_the_resources_of_a_group_wildcard() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets, '*.apps': V2").await?;
        let original = file(&bed)?;
        add_unencrypted_secret(&bed, "plain").await?;
        let labels = json!({ "app": "a" });
        let deployment = json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": { "name": "a", "namespace": "default", "uid": "1" },
            "spec": {
                "selector": { "matchLabels": labels },
                "template": {
                    "metadata": { "labels": labels },
                    "spec": { "containers": [{ "name": "a", "image": "a" }] },
                },
            },
        });
        store_unencrypted(&bed, "/registry/deployments/default/a", deployment).await?;
        // Nothing shows whether this resource belongs to the group `apps`.
        let leftover = "/registry/podsecuritypolicy/a";
        store_unencrypted(&bed, leftover, json!({})).await?;

        let (code, text) = run(&bed, 0, ENABLE).await?;
        let path = "/apis/apps/v1/namespaces/default/deployments/a";
        bed.kubernetes.get(0, path).await?;
        assert!(code == 2 && text.contains(leftover) && file(&bed)?.contains("identity"), "{text}");

        bed.etcd.client().delete(leftover).await?;
        let (code, text) = run(&bed, 0, ENABLE).await?;
        assert!(code == 0 && file(&bed)? == original, "{text}");
        bed.kubernetes.get(0, path).await.map(drop)
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn disable_keeps_the_provider_of_an_unserved_resource() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets, widgets.example.com: V2, PLAIN").await?;
        bed.create(4).await?;
        serve_widgets(&bed, false).await?;
        let (code, text) = run(&bed, 0, "disable --apply").await?;
        assert!(file(&bed)?.contains("vault-v2"), "the provider was removed: {text}");
        assert!(code == 2 && text.contains("set `served: true`"), "{text}");

        serve_widgets(&bed, true).await?;
        let (code, text) = run(&bed, 0, "disable --apply").await?;
        assert!(code == 0 && !file(&bed)?.contains("vault-v2"), "{text}");
        bed.kubernetes.get(0, &format!("{WIDGETS}/object-00002")).await.map(drop)
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_repair_keeps_the_provider_of_a_resource_in_another_etcd() -> lab::Result {
    lab::with_kubernetes(async || {
        let second = Etcd::start().await?;
        let flag =
            format!("--etcd-servers-overrides=apps/controllerrevisions#{}", second.endpoint());
        let entries = "secrets, '*.apps': V2";
        let bed =
            Testbed::start_with_flags(Etcd::start().await?, DAEMON, 1, entries, &[&flag]).await?;
        add_unencrypted_secret(&bed, "plain").await?;
        let revision = json!({
            "apiVersion": "apps/v1",
            "kind": "ControllerRevision",
            "metadata": { "name": "a", "namespace": "default", "uid": "1" },
        });
        let key = "/registry/controllerrevisions/default/a".to_owned();
        second.client().put_all(&[(key, revision.to_string().into())]).await?;

        let (code, text) = run(&bed, 0, ENABLE).await?;
        bed.kubernetes.get(0, "/apis/apps/v1/namespaces/default/controllerrevisions/a").await?;
        assert!(code == 2 && text.contains("need it: controllerrevisions.apps."), "{text}");
        Ok(())
    })
    .await
}
