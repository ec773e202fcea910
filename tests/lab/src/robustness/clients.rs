//! The clients of the Kubernetes API, and their record of every acknowledged write.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::NODES;
use super::host::ENCRYPTION_CONFIG;
use super::layout::{BrokenApi, CONFIG_MAPS, DEPLOYMENTS, RESOURCES, Resource, SECRETS, WIDGETS};
use super::site::Site;
use crate::{Context, LATIN_1_PLACEHOLDER, Result, WAIT_TIMEOUT, eventually, fail};

/// The text that every object contains, and that no command may print.
pub(super) const PAYLOAD: &str = "robustness-payload";

/// The name of the Secret that a client keeps changing while commands run.
pub(super) const COUNTER: &str = "counter";

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const LATIN_1_PATH: &str = "/api/v1/namespaces/default/configmaps/latin-1";
const LARGE_SECRET_BYTES: usize = 400_000;

/// The number and the size of the Secrets that stand in for Helm's releases. Real ones are up to ten
/// times as large, which would only make a sequence slower.
pub(super) const RELEASES: usize = 600;
pub(super) const RELEASE_BYTES: usize = 100_000;

/// How often a write is attempted, alternating between the kube-apiservers.
const WRITE_ATTEMPTS: usize = 6;

#[derive(Default)]
pub(super) struct Clients {
    /// The content of each acknowledged object, by URL path.
    acknowledged: BTreeMap<String, Value>,
    /// The number in the name of the newest object.
    serial: usize,
    /// The last acknowledged value of [`COUNTER`].
    count: u64,
}

// === impl Clients ===

impl Clients {
    /// Creates the objects with which the cluster begins.
    pub(super) async fn populate(site: &Site) -> Result<Self> {
        let mut clients = Self::default();
        site.wait_for_path(0, "/api/v1/namespaces/default").await?;
        site.kubernetes.call(0, "POST", DEFINITIONS, &widget_definition(true)).await?;
        wait_for_widgets(site, true).await?;
        clients.create_fixtures(site).await?;
        for api in &site.layout.broken_apis {
            add_broken_api(site, *api).await?;
        }
        if site.layout.has_latin_1 {
            clients.create_latin_1(site).await?;
        }
        if site.layout.has_older_objects {
            clients.write(site, 0).await?;
            site.install_file(&site.layout.encryption_config()).await?;
        }
        for node in NODES {
            clients.write(site, node).await?;
        }
        let half_quota = usize::try_from(site.layout.quota_mib.unwrap_or(0) << 19)?;
        let payload = PAYLOAD.repeat(LARGE_SECRET_BYTES / PAYLOAD.len());
        for _ in 0..half_quota / LARGE_SECRET_BYTES {
            clients.create(site, 0, SECRETS, &payload).await?;
        }
        if let Some(small_objects) = site.layout.objects_before_releases {
            for _ in 0..small_objects {
                clients.create(site, 0, CONFIG_MAPS, PAYLOAD).await?;
            }
            let release = PAYLOAD.repeat(RELEASE_BYTES / PAYLOAD.len());
            for _ in 0..RELEASES {
                clients.create(site, 0, SECRETS, &release).await?;
            }
        }
        Ok(clients)
    }

    async fn create_latin_1(&mut self, site: &Site) -> Result {
        let (path, name) = LATIN_1_PATH.rsplit_once('/').context("no name")?;
        let object =
            json!({ "metadata": { "name": name }, "data": { "value": LATIN_1_PLACEHOLDER } });
        site.kubernetes.call(0, "POST", path, &object).await?;
        site.kubernetes.insert_latin_1(0, LATIN_1_PATH).await?;
        let stored = site.kubernetes.get(0, LATIN_1_PATH).await?;
        self.acknowledged.insert(LATIN_1_PATH.to_owned(), content(stored));
        Ok(())
    }

    /// Creates [`COUNTER`] and kubeadm's objects, unless they exist.
    pub(super) async fn create_fixtures(&self, site: &Site) -> Result {
        let metadata = json!({ "name": COUNTER, "labels": { COUNTER: self.count.to_string() } });
        let mut fixtures = vec![(SECRETS.path("default"), json!({ "metadata": metadata }))];
        if site.layout.is_kubeadm {
            fixtures.push((CONFIG_MAPS.path("kube-system"), kubeadm_config()));
            fixtures
                .extend(NODES.map(|node| ("/api/v1/nodes".to_owned(), node_object(site, node))));
        }
        for (path, object) in fixtures {
            let (code, response) = site.kubernetes.send(0, "POST", &path, &object).await?;
            if !matches!(code, 201 | 409) {
                fail!("POST {path}: {code}: {}", response["message"]);
            }
        }
        Ok(())
    }

    /// Creates one object of each resource. Stops at the first that kube-apiserver rejects.
    pub(super) async fn write(&mut self, site: &Site, node: usize) -> Result {
        for resource in RESOURCES {
            self.create(site, node, resource, PAYLOAD).await?;
        }
        Ok(())
    }

    async fn create(
        &mut self,
        site: &Site,
        node: usize,
        resource: Resource,
        payload: &str,
    ) -> Result {
        self.serial += 1;
        let name = format!("object-{}", self.serial);
        let path = resource.path("default");
        let object = new_object(resource, &name, payload);
        let created = site.kubernetes.call(node, "POST", &path, &object).await?;
        self.acknowledged.insert(format!("{path}/{name}"), content(created));
        Ok(())
    }

    /// Increments [`COUNTER`]. A conflict is retried, and so is one other failure.
    ///
    /// # Errors
    /// Fails if both kube-apiservers reject the write, or if an earlier write was undone.
    pub(super) async fn increment(&mut self, site: &Site) -> Result {
        let path = format!("{}/{COUNTER}", SECRETS.path("default"));
        let first = usize::from(self.count.is_multiple_of(2));
        let mut errors = BTreeMap::new();
        for node in NODES.into_iter().cycle().skip(first).take(WRITE_ATTEMPTS) {
            match try_increment(site, node, &path).await {
                Ok(Some(count)) if count <= self.count => fail!("an acknowledged write was undone"),
                Ok(Some(count)) => {
                    self.count = count;
                    return Ok(());
                }
                Ok(None) => {}
                Err(error) => drop(errors.insert(node, error)),
            }
            if errors.len() == NODES.len() {
                break;
            }
        }
        fail!("a write failed on both kube-apiservers: {errors:?}")
    }

    /// Stops expecting an object that the operator had to delete.
    pub(super) fn forget(&mut self, path: &str) {
        self.acknowledged.remove(path);
    }

    /// Reads every acknowledged object through a kube-apiserver, and compares its content.
    pub(super) async fn verify(&self, site: &Site, node: usize) -> Result {
        for (path, expected) in &self.acknowledged {
            // JSON cannot represent these bytes.
            if path == LATIN_1_PATH && site.kubernetes.count_latin_1(node, path).await? != 1 {
                fail!("{path} has lost its Latin-1 text");
            }
            let actual = content(site.kubernetes.get(node, path).await?);
            if actual != *expected {
                fail!(
                    "{path} has changed; its metadata was {} and is {}",
                    expected["metadata"],
                    actual["metadata"]
                );
            }
        }
        Ok(())
    }
}

/// Returns the new value of the counter, or `None` after a conflict.
async fn try_increment(site: &Site, node: usize, path: &str) -> Result<Option<u64>> {
    let mut secret = site.kubernetes.get(node, path).await?;
    let label = &mut secret["metadata"]["labels"][COUNTER];
    let count = label.as_str().context("the label is missing")?.parse::<u64>()? + 1;
    *label = count.to_string().into();
    match site.kubernetes.send(node, "PUT", path, &secret).await? {
        (200, _) => Ok(Some(count)),
        (409, _) => Ok(None),
        (code, response) => fail!("{code}: {}", response["message"]),
    }
}

/// Starts or stops serving the custom resource.
pub(super) async fn serve_widgets(site: &Site, served: bool) -> Result {
    let path = format!("{DEFINITIONS}/{}", WIDGETS.name);
    site.kubernetes.call(0, "PATCH", &path, &widget_definition(served)).await?;
    wait_for_widgets(site, served).await
}

async fn wait_for_widgets(site: &Site, served: bool) -> Result {
    let path = format!("/apis/{}", WIDGETS.api_version);
    for node in NODES {
        eventually("discovery reflects the custom resource", WAIT_TIMEOUT, || async {
            let (code, _) = site.kubernetes.send(node, "GET", &path, &Value::Null).await?;
            Ok(((code == 200) == served).then_some(()))
        })
        .await?;
    }
    Ok(())
}

/// Adds a broken API, and waits until every kube-apiserver lists it.
async fn add_broken_api(site: &Site, api: BrokenApi) -> Result {
    let (group, version) = match api {
        BrokenApi::ConflictingDefinition => (WIDGETS.group(), "v2"),
        BrokenApi::UnservedService => ("removed.example.org", "v1"),
        BrokenApi::AggregatedServer => ("metrics.k8s.io", "v1beta1"),
    };
    if api == BrokenApi::ConflictingDefinition {
        let mut definition = widget_definition(true);
        definition["metadata"]["name"] = format!("gadgets.{group}").into();
        definition["spec"]["names"]["plural"] = "gadgets".into();
        definition["spec"]["versions"][0]["name"] = version.into();
        site.kubernetes.call(0, "POST", DEFINITIONS, &definition).await?;
    } else {
        let backend = json!({ "namespace": "kube-system", "name": "metrics-server" });
        let service = json!({
            "metadata": { "name": format!("{version}.{group}") },
            "spec": {
                "group": group,
                "version": version,
                "groupPriorityMinimum": 100,
                "versionPriority": 100,
                "service": (api == BrokenApi::AggregatedServer).then_some(backend),
            },
        });
        site.kubernetes.call(0, "POST", API_SERVICES, &service).await?;
    }
    for node in NODES {
        eventually("discovery lists the broken API", WAIT_TIMEOUT, || async {
            let groups = site.kubernetes.get(node, "/apis").await?.to_string();
            Ok(groups.contains(&format!("{group}/{version}")).then_some(()))
        })
        .await?;
    }
    Ok(())
}

/// Removes the fields that kube-apiserver itself maintains on a write.
fn content(mut object: Value) -> Value {
    for field in ["resourceVersion", "managedFields", "generation"] {
        object["metadata"][field].take();
    }
    object
}

fn new_object(resource: Resource, name: &str, payload: &str) -> Value {
    let labels = json!({ "app": name });
    let mut object = json!({
        "apiVersion": resource.api_version,
        "kind": resource.kind,
        "metadata": { "name": name, "labels": labels },
    });
    if resource == DEPLOYMENTS {
        let containers = json!([{ "name": "app", "image": payload }]);
        let pod = json!({ "metadata": { "labels": labels }, "spec": { "containers": containers } });
        object["spec"] = json!({ "selector": { "matchLabels": labels }, "template": pod });
    } else {
        object["data"] = json!({ "value": BASE64_STANDARD.encode(payload) });
    }
    object
}

fn widget_definition(served: bool) -> Value {
    let any_object = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
    let schema = json!({ "openAPIV3Schema": any_object });
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": { "name": WIDGETS.name },
        "spec": {
            "group": WIDGETS.group(),
            "names": { "kind": WIDGETS.kind, "plural": "widgets" },
            "scope": "Namespaced",
            "versions": [{ "name": "v1", "served": served, "storage": true, "schema": schema }],
        },
    })
}

fn node_object(site: &Site, node: usize) -> Value {
    let labels = json!({ "node-role.kubernetes.io/control-plane": "" });
    let address = site.kubernetes.address(node);
    json!({
        "metadata": { "name": format!("node-{node}"), "labels": labels },
        "status": { "addresses": [{ "type": "InternalIP", "address": address.split(':').next() }] },
    })
}

fn kubeadm_config() -> Value {
    let config = json!({
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kind": "ClusterConfiguration",
        "apiServer": { "extraArgs": [
            { "name": "encryption-provider-config", "value": ENCRYPTION_CONFIG },
            { "name": "encryption-provider-config-automatic-reload", "value": "true" },
        ] },
    });
    json!({
        "metadata": { "name": "kubeadm-config" },
        "data": { "ClusterConfiguration": config.to_string() },
    })
}
