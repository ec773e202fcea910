//! Discovers the resources that kube-apiserver serves, and maps etcd keys to API URLs.
//!
//! A broken API group does not stop discovery. Its resources are missing from the result, so their
//! objects in etcd have no API, and cannot be re-encrypted.
//!
//! | State of a group version | kube-apiserver's response | Result |
//! |---|---|---|
//! | Its only CRD is not established, or has just been deleted | 404 | Listed in [`Discovery::unserved`] |
//! | Its APIService is left over, and has no `service` | 404 | Listed in [`Discovery::unserved`] |
//! | One of several CRDs is not established, or not served | 200, without that resource | The resource is missing |
//! | A CRD is being deleted, and waits for finalizers | 200, without the verb `patch` | Usable, because patches still work |
//! | An aggregated API server has it, and is down or slow | 503, or whatever that server returns | Never requested |
//! | kube-apiserver is starting | 503, at least for [`UNKNOWN_GROUP`] | An error, so the next kube-apiserver is tried |

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::de::IgnoredAny;
use sha2::{Digest as _, Sha256};

use super::kubernetes::objects::{ApiGroup, ApiGroupList, ApiResourceList, ApiService};
use super::kubernetes::{ApiError, Client, Kubernetes, PatchType};
use super::resource::{self, Groups};
use crate::commands::etcd::Revision;
use crate::vault::request::encode_segment;

/// The list of APIServices. It shows which API groups belong to aggregated API servers.
const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices?resourceVersion=0";

/// A group version that does not exist. kube-apiserver responds with 503 instead of 404 until it has
/// installed all API groups. Until then, `/apis` succeeds, but may list only some of them.
const UNKNOWN_GROUP: &str = "/apis/vault-kms-proxy.invalid/v1";

/// The label on APIServices that kube-apiserver created itself. It is `onstart` for built-in API
/// groups, and `true` for those of custom resources.
const AUTOMANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";

/// The built-in resources and API groups whose objects embed arbitrary JSON, as of Kubernetes 1.36.
const WITH_RAW_JSON: [&str; 3] =
    ["controllerrevisions.apps", "apiextensions.k8s.io", "resource.k8s.io"];

/// How many API groups are read at a time.
const CONCURRENCY: usize = 4;

/// The largest edit distance at which a resource is suggested for an unknown name.
const MAX_TYPO_DISTANCE: usize = 2;

/// The resources whose objects kube-apiserver stores in etcd.
#[derive(Clone, Debug, Default)]
pub(crate) struct Discovery {
    /// One API version per resource, chosen so that objects can be written without losing fields.
    pub(crate) apis: Vec<Api>,
    /// The names of all resources, including custom resources whose storage version is not served.
    names: BTreeSet<String>,
    pub(crate) groups: Groups,
    /// The group versions, such as `example.com/v2`, that kube-apiserver lists but does not serve.
    pub(crate) unserved: Vec<String>,
}

/// One API version of a resource.
#[derive(Clone, Debug)]
pub(crate) struct Api {
    /// The name used in an EncryptionConfiguration, such as `secrets` or `deployments.apps`.
    pub(crate) name: String,
    /// The names that [`resource::from_etcd_key`] may derive from the etcd keys of the resource's
    /// objects.
    pub(crate) stored_names: Vec<String>,
    /// The URL path of the API group and version, such as `/api/v1`.
    path: String,
    /// The name of the resource in the URL path, such as `secrets`.
    plural: String,
    is_namespaced: bool,
    /// Whether etcd stores the objects in this version.
    is_storage_version: bool,
    /// How to patch an object without changing its content.
    pub(crate) patch_type: PatchType,
}

// === impl Discovery ===

impl Discovery {
    /// Runs API discovery on any kube-apiserver.
    pub(crate) async fn read(kubernetes: &Kubernetes) -> Result<Self, ApiError> {
        kubernetes.try_each(async |client| Self::read_all_groups(client).await).await
    }

    /// Reads the discovery documents of all API groups.
    async fn read_all_groups(client: &Client) -> Result<Self, ApiError> {
        let services: Vec<ApiService> = client.list(API_SERVICES).await?;
        client.find::<IgnoredAny>(UNKNOWN_GROUP).await?; // fails while kube-apiserver is starting
        let mut discovery = Self::read_core_group(client).await?;
        let groups = client.get::<ApiGroupList>("/apis").await?.groups;
        let requests = groups.iter().map(|group| read_group(client, group, &services));
        let results: Vec<_> = stream::iter(requests).buffered(CONCURRENCY).try_collect().await?;
        for (group, (mut apis, unserved)) in groups.iter().zip(results) {
            let group_services =
                || services.iter().filter(|service| service.spec.group == group.name);
            discovery.unserved.extend(unserved);
            discovery.names.extend(apis.iter().map(|api| api.name.clone()));
            let has_built_in = group_services().any(is_built_in);
            if has_built_in {
                discovery
                    .groups
                    .0
                    .extend(apis.iter().map(|api| (api.plural.clone(), group.name.clone())));
            }
            if !has_built_in || !group_services().all(is_built_in) {
                // Keep only the storage version of a custom resource, because writing through any
                // other version could drop fields.
                apis.retain(|api| api.is_storage_version);
            }
            discovery.apis.extend(apis);
        }
        Ok(discovery)
    }

    /// Reads only the core group, which includes Secrets. Unlike [`Self::read`], this does not
    /// depend on any object in etcd.
    pub(crate) async fn read_core_group(client: &Client) -> Result<Self, ApiError> {
        let mut apis = Vec::new();
        let document = client.get("/api/v1").await?;
        let is_custom = false;
        add_apis(&mut apis, "/api/v1", "", is_custom, &document);
        let names = apis.iter().map(|api| api.name.clone()).collect();
        Ok(Self { apis, names, ..Self::default() })
    }

    /// Returns the `names` that do not exactly match a resource. kube-apiserver accepts such names
    /// in an EncryptionConfiguration, but encrypts nothing for them.
    pub(crate) fn unknown_resources<'a>(
        &self,
        names: impl Iterator<Item = &'a str>,
    ) -> Vec<UnknownResource> {
        let unknown = names.filter(|name| !self.names.contains(*name));
        unknown.map(|name| UnknownResource::new(name, &self.names)).collect()
    }

    /// Finds the API for `stored_name`, a resource name derived from an etcd key.
    pub(crate) fn api(&self, stored_name: &str) -> Option<&Api> {
        self.apis.iter().find(|api| api.stored_names.iter().any(|known| known == stored_name))
    }
}

fn is_built_in(service: &ApiService) -> bool {
    service.metadata.labels.get(AUTOMANAGED_LABEL).is_some_and(|value| value == "onstart")
}

/// A resource name that kube-apiserver does not serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnknownResource {
    pub(crate) name: String,
    /// The resource that was probably meant.
    pub(crate) suggestion: Option<String>,
}

// === impl UnknownResource ===

impl UnknownResource {
    fn new(name: &str, known: &BTreeSet<String>) -> Self {
        let distance = |known: &&String| {
            let plural = known.split('.').next().unwrap_or_default();
            strsim::levenshtein(name, known).min(strsim::levenshtein(name, plural))
        };
        let closest =
            known.iter().min_by_key(distance).filter(|known| distance(known) <= MAX_TYPO_DISTANCE);
        Self { name: name.to_owned(), suggestion: closest.cloned() }
    }

    /// Whether this may be a custom resource that is not installed yet. The API group of a custom
    /// resource must contain a dot, so its full name, such as `widgets.example.com`, has at least
    /// two.
    pub(crate) fn may_be_custom(&self) -> bool {
        self.name.matches('.').count() >= 2
    }
}

impl std::fmt::Display for UnknownResource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "`{}`", self.name)?;
        match &self.suggestion {
            Some(suggestion) => write!(f, " (did you mean `{suggestion}`?)"),
            None => Ok(()),
        }
    }
}

/// Reads the discovery documents of one API group. Returns its APIs, and the group versions that
/// kube-apiserver does not serve.
async fn read_group(
    client: &Client,
    group: &ApiGroup,
    services: &[ApiService],
) -> Result<(Vec<Api>, Vec<String>), ApiError> {
    let mut apis = Vec::new();
    let mut unserved = Vec::new();
    for version in group.versions.iter().map(|version| &version.version) {
        let service = services
            .iter()
            .find(|service| service.spec.group == group.name && service.spec.version == *version);
        if service.is_some_and(|service| service.spec.service.is_some()) {
            continue; // an aggregated API server stores these objects
        }
        // The API of the APIServices themselves is built in, but has no APIService.
        let is_custom = service.is_some_and(|service| !is_built_in(service));
        let path = format!("/apis/{}/{version}", group.name);
        match client.find(&path).await? {
            Some(document) => add_apis(&mut apis, &path, &group.name, is_custom, &document),
            None => unserved.push(format!("{}/{version}", group.name)),
        }
    }
    Ok((apis, unserved))
}

/// Adds the resources in `document`, which is the discovery document at `path`.
///
/// If a resource has several versions, its storage version wins. If the storage version is not
/// among them, the first version is kept, because discovery lists the preferred version first.
fn add_apis(
    apis: &mut Vec<Api>,
    path: &str,
    group: &str,
    is_custom: bool,
    document: &ApiResourceList,
) {
    let version = path.rsplit('/').next().unwrap_or_default();
    for resource in &document.resources {
        let plural = resource.name.clone();
        let is_subresource = plural.contains('/');
        // Only stored resources can be watched.
        if is_subresource || !resource.verbs.iter().any(|verb| verb == "watch") {
            continue;
        }
        let name = if group.is_empty() { plural.clone() } else { format!("{plural}.{group}") };
        let hash = storage_version_hash(group, version, &resource.kind);
        let has_raw_json =
            is_custom || WITH_RAW_JSON.iter().any(|raw| [&name, group].contains(raw));
        let patch_type = if has_raw_json { PatchType::Merge } else { PatchType::StrategicMerge };
        let api = Api {
            stored_names: resource::stored_names(&name),
            name,
            path: path.to_owned(),
            plural,
            is_namespaced: resource.namespaced,
            is_storage_version: resource.storage_version_hash == Some(hash),
            patch_type,
        };
        match apis.iter_mut().find(|known| known.name == api.name) {
            None => apis.push(api),
            Some(known) if api.is_storage_version => *known = api,
            Some(_) => {}
        }
    }
}

/// The `storageVersionHash` of a resource that is stored in this version.
fn storage_version_hash(group: &str, version: &str, kind: &str) -> String {
    STANDARD.encode(&Sha256::digest(format!("{group}/{version}/{kind}"))[..8])
}

// === impl Api ===

impl Api {
    /// The etcd revision that kube-apiserver reports when it lists the objects of the resource. If
    /// it cannot read the first object, this lists a namespace without objects instead.
    pub(super) async fn revision(&self, client: &Client) -> Result<Revision, ApiError> {
        match (client.list_revision(&self.list_path()).await, self.empty_list_path()) {
            (Err(error), Some(path)) if error.is_server_error() => {
                client.list_revision(&path).await
            }
            (result, _) => result,
        }
    }

    /// The URL path that lists all objects of the resource.
    fn list_path(&self) -> String {
        format!("{}/{}", self.path, self.plural)
    }

    /// The URL path of a list without objects. `None` if the resource is cluster-scoped.
    pub(super) fn empty_list_path(&self) -> Option<String> {
        let Self { path, plural, .. } = self;
        self.is_namespaced.then(|| format!("{path}/namespaces/vault-kms-proxy-unused/{plural}"))
    }

    /// The URL path of an object. `name` is the part of its etcd key after the directory: either
    /// `NAMESPACE/NAME` or `NAME`. Returns `None` if that does not fit the resource's scope.
    pub(crate) fn object_path(&self, name: &str) -> Option<String> {
        let Self { path, plural, .. } = self;
        match name.split_once('/') {
            Some((namespace, name)) if self.is_namespaced => {
                let namespace = encode_segment(namespace);
                let name = encode_segment(name);
                Some(format!("{path}/namespaces/{namespace}/{plural}/{name}"))
            }
            None if !self.is_namespaced => {
                Some(format!("{path}/{plural}/{}", encode_segment(name)))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A real kube-apiserver is in this state for less than a second.
    #[tokio::test]
    async fn the_incomplete_list_of_a_starting_kube_apiserver_is_an_error() -> lab::Result {
        for (unknown_group_status, is_complete) in [(404, true), (503, false)] {
            let fake = lab::FakeVault::start().await?;
            for (path, status, body) in [
                ("/apis", 200, json!({ "groups": [] })),
                (UNKNOWN_GROUP, unknown_group_status, json!({})),
                ("/apis/apiregistration.k8s.io/v1/apiservices", 200, json!({ "items": [] })),
                ("/api/v1", 200, json!({ "resources": [] })),
            ] {
                fake.script(path, [lab::FakeResponse::json(status, body)]);
            }
            let result = Discovery::read_all_groups(&Client::for_fake(&fake)).await;
            assert_eq!(result.is_ok(), is_complete, "{result:?}");
        }
        Ok(())
    }

    #[test]
    fn only_exact_names_are_known() {
        let names = ["configmaps", "deployments.apps", "secrets"].map(str::to_owned).into();
        let discovery = Discovery { names, ..Discovery::default() };
        let listed = ["secrets", "configmap", "deployments", "widgets.example.com"];
        let unknown = discovery.unknown_resources(listed.into_iter());
        assert_eq!(
            unknown.iter().map(ToString::to_string).collect::<Vec<_>>(),
            [
                "`configmap` (did you mean `configmaps`?)",
                "`deployments` (did you mean `deployments.apps`?)",
                "`widgets.example.com`"
            ]
        );
        assert!(!unknown[1].may_be_custom() && unknown[2].may_be_custom());
    }

    /// Builds a discovery document with one resource, whose storage version is `stored`.
    fn document(group: &str, name: &str, is_namespaced: bool, stored: &str) -> ApiResourceList {
        let hash = storage_version_hash(group, stored, "Kind");
        let document = json!({ "resources": [
            { "name": name, "kind": "Kind", "namespaced": is_namespaced,
              "verbs": ["list", "watch"], "storageVersionHash": hash },
            { "name": format!("{name}/status"), "kind": "Kind", "namespaced": is_namespaced,
              "verbs": ["list", "watch"] },
            { "name": "bindings", "kind": "Binding", "namespaced": true, "verbs": ["create"] },
        ] });
        serde_json::from_value(document).unwrap()
    }

    #[test]
    fn finds_the_url_of_an_object() {
        assert_eq!(storage_version_hash("", "v1", "Pod"), "xPOwRZ+Yhw8="); // from a real cluster
        let mut apis = Vec::new();
        for (path, group, name, is_namespaced, stored) in [
            ("/api/v1", "", "events", true, "v1"),
            ("/api/v1", "", "nodes", false, "v1"),
            ("/api/v1", "", "secrets", true, "v1"),
            ("/apis/events.k8s.io/v1", "events.k8s.io", "events", true, "v1"),
            ("/apis/apps/v1", "apps", "deployments", true, "v1"),
            // etcd stores the widgets in v1, and the gadgets in a version that is not served.
            ("/apis/example.com/v2", "example.com", "widgets", true, "v1"),
            ("/apis/example.com/v1", "example.com", "widgets", true, "v1"),
            ("/apis/example.com/v2", "example.com", "gadgets", false, "v0"),
            ("/apis/example.com/v1", "example.com", "gadgets", false, "v0"),
        ] {
            let document = document(group, name, is_namespaced, stored);
            add_apis(&mut apis, path, group, group == "example.com", &document);
        }
        let url = |key: &str| {
            let relative_key = key.strip_prefix("/registry/")?;
            let resource = resource::from_etcd_key(relative_key);
            let name = relative_key.strip_prefix(&resource::relative_directory(&resource))?;
            apis.iter().find(|api| api.stored_names.contains(&resource))?.object_path(name)
        };
        for (key, expected) in [
            ("/registry/secrets/default/a b", "/api/v1/namespaces/default/secrets/a%20b"),
            ("/registry/events/default/a", "/api/v1/namespaces/default/events/a"),
            ("/registry/minions/node-1", "/api/v1/nodes/node-1"),
            ("/registry/deployments/default/a", "/apis/apps/v1/namespaces/default/deployments/a"),
            (
                "/registry/example.com/widgets/default/a",
                "/apis/example.com/v1/namespaces/default/widgets/a",
            ),
            ("/registry/example.com/gadgets/a", "/apis/example.com/v2/gadgets/a"),
        ] {
            assert_eq!(url(key).as_deref(), Some(expected), "{key}");
        }
        // An internal record, a resource that cannot be listed, and a Secret without a namespace.
        for key in ["/registry/ranges/serviceips", "/registry/bindings/a/b", "/registry/secrets/a"]
        {
            assert_eq!(url(key), None, "{key}");
        }
    }
}
