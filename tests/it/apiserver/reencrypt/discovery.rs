//! API groups that are broken or half removed. Every [`Testbed`] also has an aggregated API server
//! that is down.

use lab::{Testbed, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};

use super::{OBJECTS, all, reencrypt, reencrypt_all, rotate, run};
use crate::DAEMON;
use crate::apiserver::rollout;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_broken_api_group_affects_only_its_own_objects() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, &all("V2, PLAIN")).await?;
        bed.create(OBJECTS).await?;
        unserved_apis_are_named(&bed).await?;
        a_definition_that_is_being_deleted_is_usable(&bed).await?;
        the_objects_of_an_unserved_api_prevent_done(&bed).await?;
        an_aggregated_api_keeps_the_provider_of_the_objects_that_it_hides(&bed).await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_server_that_is_starting_does_not_make_an_api_look_unserved() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, &all("V2, PLAIN")).await?;
        bed.create(OBJECTS).await?;
        rotate(&bed).await?;

        // kube-apiserver does not finish starting until it can read every CRD.
        let key = "/registry/apiextensions.k8s.io/customresourcedefinitions/damaged.example.org";
        bed.etcd.client().put_all(&[(key.to_owned(), b"damaged".to_vec())]).await?;
        bed.kubernetes.spawn(0, &[])?;
        wait_for_response(&bed, "example.com/v1", 503).await?;

        let (code, text) = run(reencrypt(&bed).arg("--wait=1s")).await?;
        assert!(code == 2 && text.contains("on node-0 is not ready"), "{text}");
        assert!(!text.contains("does not serve"), "{text}");
        assert_eq!(bed.outdated().await?, Vec::<String>::new(), "{text}");
        Ok(())
    })
    .await
}

/// Waits until `/apis` lists a group version, and its discovery document has this status code.
async fn wait_for_response(bed: &Testbed, api: &str, status: u16) -> lab::Result {
    eventually(&format!("{api} responds with {status}"), WAIT_TIMEOUT, || async {
        let is_listed = bed.kubernetes.get(0, "/apis").await?.to_string().contains(api);
        let (code, _) =
            bed.kubernetes.send(0, "GET", &format!("/apis/{api}"), &Value::Null).await?;
        Ok((is_listed && code == status).then_some(()))
    })
    .await
}

fn file_contains(bed: &Testbed, text: &str) -> lab::Result<bool> {
    Ok(std::fs::read_to_string(bed.kubernetes.encryption_file(0))?.contains(text))
}

/// Creates a CRD that never becomes established, because its kind is taken.
async fn define_conflicting(bed: &Testbed, plural: &str, version: &str) -> lab::Result {
    let schema = json!({ "openAPIV3Schema": { "type": "object" } });
    let definition = json!({
        "metadata": { "name": format!("{plural}.example.com") },
        "spec": {
            "group": "example.com",
            "names": { "kind": "Widget", "plural": plural },
            "scope": "Namespaced",
            "versions": [{ "name": version, "served": true, "storage": true, "schema": schema }],
        },
    });
    bed.kubernetes.call(0, "POST", DEFINITIONS, &definition).await.map(drop)
}

/// `service` is null for an API that kube-apiserver should serve itself.
fn api_service(group: &str, version: &str, service: &Value) -> Value {
    json!({
        "metadata": { "name": format!("{version}.{group}") },
        "spec": {
            "group": group,
            "version": version,
            "service": service,
            "groupPriorityMinimum": 100,
            "versionPriority": 100,
        },
    })
}

async fn unserved_apis_are_named(bed: &Testbed) -> lab::Result {
    define_conflicting(bed, "sprockets", "v2").await?;
    define_conflicting(bed, "gizmos", "v1").await?;
    for (group, version) in [("removed.example.com", "v1"), ("apps", "v1beta2")] {
        let leftover = api_service(group, version, &Value::Null);
        bed.kubernetes.call(0, "POST", API_SERVICES, &leftover).await?;
    }
    let unserved = ["example.com/v2", "removed.example.com/v1", "apps/v1beta2"];
    for api in unserved {
        wait_for_response(bed, api, 404).await?;
    }
    wait_for_response(bed, "metrics.example.com/v1", 503).await?;

    rotate(bed).await?;
    let (code, text) = run(&mut reencrypt(bed)).await?;
    assert_eq!((code, bed.outdated().await?), (0, Vec::new()), "{text}");
    for api in unserved {
        assert!(text.contains(&format!("lists the API {api}, but does not serve it")), "{text}");
    }
    Ok(())
}

async fn a_definition_that_is_being_deleted_is_usable(bed: &Testbed) -> lab::Result {
    let gadget = "/apis/example.com/v1/gadgets/object-00003";
    let finalizer = json!({ "metadata": { "finalizers": ["example.com/keep"] } });
    bed.kubernetes.call(0, "PATCH", gadget, &finalizer).await?;
    let definition = format!("{DEFINITIONS}/gadgets.example.com");
    bed.kubernetes.call(0, "DELETE", &definition, &Value::Null).await?;
    eventually("only the gadget with the finalizer remains", WAIT_TIMEOUT, || async {
        let remaining = bed.etcd.client().keys("/registry/example.com/gadgets/").await?;
        let document = bed.kubernetes.get(0, "/apis/example.com/v1").await?.to_string();
        Ok((remaining.len() == 1 && document.matches("patch").count() == 1).then_some(()))
    })
    .await?;
    rotate(bed).await?;
    reencrypt_all(bed).await
}

/// A restore of etcd can leave objects whose CRD is not established.
async fn the_objects_of_an_unserved_api_prevent_done(bed: &Testbed) -> lab::Result {
    bed.configure(&format!("sprockets.example.com, {}", all("V2, PLAIN"))).await?;
    let key = "/registry/example.com/sprockets/default/a";
    bed.etcd.client().put_all(&[(key.to_owned(), b"{}".to_vec())]).await?;
    rotate(bed).await?;
    let (code, text) = run(&mut reencrypt(bed)).await?;
    assert_eq!((code, bed.outdated().await?), (2, Vec::new()), "{text}");
    assert!(text.contains(&format!("{key}: kube-apiserver does not serve")), "{text}");

    let mut removal = rollout::command(bed, 0, "enable --remove-identity --apply --wait 15s");
    let (code, text) = run(&mut removal).await?;
    assert!(code == 2 && text.contains(key) && file_contains(bed, "identity")?, "{text}");
    bed.etcd.client().delete(key).await
}

async fn an_aggregated_api_keeps_the_provider_of_the_objects_that_it_hides(
    bed: &Testbed,
) -> lab::Result {
    let path = format!("{API_SERVICES}/v1.example.com");
    let service = json!({ "name": "down", "namespace": "default" });
    let mut takeover = api_service("example.com", "v1", &service);
    takeover["metadata"]["labels"] = json!({ "kube-aggregator.kubernetes.io/automanaged": null });
    bed.kubernetes.call(0, "PATCH", &path, &takeover).await?;
    wait_for_response(bed, "example.com/v1", 503).await?;

    let (code, text) = run(&mut rollout::command(bed, 0, "disable --apply --wait 15s")).await?;
    assert!(code == 2 && file_contains(bed, "kms:")?, "{text}");
    for (key, value) in bed.stored().await? {
        assert_eq!(value.starts_with(b"k8s:enc:"), key.contains("example.com"), "{key}");
    }

    // The file still lists the resource that was never established.
    bed.kubernetes.call(0, "DELETE", &path, &Value::Null).await?;
    wait_for_response(bed, "example.com/v1", 200).await?;
    let (code, text) = run(&mut rollout::command(bed, 0, "disable --apply")).await?;
    assert!(code == 0 && !file_contains(bed, "kms:")?, "{text}");
    Ok(())
}
