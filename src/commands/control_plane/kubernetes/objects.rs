//! The fields of Kubernetes API objects that the commands read.
//!
//! A field is optional here only if the API can omit it. Any other response fails to parse, so that
//! it cannot be mistaken for an empty one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;

#[derive(Deserialize)]
pub(super) struct List<T> {
    pub(super) items: Vec<T>,
}

/// Any object, list or Table, without its content.
#[derive(Deserialize)]
pub(super) struct Versioned {
    pub(super) metadata: VersionMetadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VersionMetadata {
    pub(super) resource_version: String,
}

/// The body of an error response.
#[derive(Default, Deserialize)]
pub(super) struct Status {
    pub(super) message: String,
}

/// The response from `/version`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Version {
    /// Such as `34` or `34+`. Some builds leave it empty.
    pub(super) minor: String,
    /// Such as `v1.34.3`.
    pub(super) git_version: String,
}

#[derive(Deserialize)]
pub(crate) struct Metadata {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) annotations: BTreeMap<String, String>,
}

#[derive(Deserialize)]
pub(crate) struct ConfigMap {
    #[serde(default)]
    pub(crate) data: BTreeMap<String, String>,
}

#[derive(Deserialize)]
pub(crate) struct Node {
    pub(crate) metadata: Metadata,
    pub(crate) status: NodeStatus,
}

#[derive(Deserialize)]
pub(crate) struct NodeStatus {
    #[serde(default)]
    pub(crate) addresses: Vec<NodeAddress>,
}

#[derive(Deserialize)]
pub(crate) struct NodeAddress {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) address: String,
}

#[derive(Deserialize)]
pub(crate) struct Pod {
    pub(crate) metadata: Metadata,
    pub(crate) spec: PodSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub(crate) node_name: Option<String>,
}

#[derive(Deserialize)]
pub(crate) struct Lease {
    pub(crate) metadata: Metadata,
    pub(crate) spec: LeaseSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LeaseSpec {
    pub(crate) holder_identity: Option<String>,
    /// In RFC 3339 format.
    pub(crate) renew_time: Option<String>,
}

#[derive(Deserialize)]
pub(crate) struct EndpointSlice {
    pub(crate) endpoints: Option<Vec<Endpoint>>,
    pub(crate) ports: Option<Vec<EndpointPort>>,
}

#[derive(Deserialize)]
pub(crate) struct Endpoint {
    pub(crate) addresses: Vec<IpAddr>,
}

#[derive(Deserialize)]
pub(crate) struct EndpointPort {
    pub(crate) port: Option<u16>,
}

#[derive(Deserialize)]
pub(crate) struct ApiService {
    pub(crate) metadata: Metadata,
    pub(crate) spec: ApiServiceSpec,
}

#[derive(Deserialize)]
pub(crate) struct ApiServiceSpec {
    /// Empty for the core group.
    #[serde(default)]
    pub(crate) group: String,
    pub(crate) version: String,
    /// Set if an aggregated API server serves this version.
    pub(crate) service: Option<serde::de::IgnoredAny>,
}

/// The response from `/apis`.
#[derive(Deserialize)]
pub(crate) struct ApiGroupList {
    pub(crate) groups: Vec<ApiGroup>,
}

#[derive(Deserialize)]
pub(crate) struct ApiGroup {
    pub(crate) name: String,
    pub(crate) versions: Vec<GroupVersion>,
}

#[derive(Deserialize)]
pub(crate) struct GroupVersion {
    pub(crate) version: String,
}

/// The discovery document of one version of an API group.
#[derive(Deserialize)]
pub(crate) struct ApiResourceList {
    pub(crate) resources: Vec<ApiResource>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ApiResource {
    pub(crate) name: String,
    pub(crate) kind: String,
    pub(crate) namespaced: bool,
    pub(crate) verbs: Vec<String>,
    pub(crate) storage_version_hash: Option<String>,
}
