//! The record that etcd's database files still contain values from before an encryption.
//!
//! It is a Lease, so that it outlasts an interrupted `enable`, and so that all nodes see it. Its
//! holder is the one etcd member that may be defragmented. `rollout::cleanup` acts on it.

use std::cell::Cell;
use std::collections::BTreeMap;

use http::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::kubernetes::objects::LeaseSpec;
use super::kubernetes::{ApiError, Kubernetes, LEASES_PATH};
use super::progress::Progress;
use crate::commands::etcd::Revision;

const NAME: &str = "vault-kms-proxy-cleanup";

/// A revision at which no object had an old value any longer.
const REVISION_ANNOTATION: &str = "vault-kms-proxy.io/encrypted-at-revision";

/// The IDs of the members whose snapshot had no old values, in hex and separated by commas.
const CLEAN_ANNOTATION: &str = "vault-kms-proxy.io/clean-members";

/// The record, as it was at one point in time.
#[derive(Deserialize)]
pub(crate) struct CleanupRecord {
    metadata: Metadata,
    spec: LeaseSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    resource_version: String,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

/// Creates the record once in a run of `enable`.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    is_needed: Cell<bool>,
    has_succeeded: Cell<bool>,
}

fn path() -> String {
    format!("{LEASES_PATH}/{NAME}")
}

/// Creates the record, or voids the progress in an existing one.
async fn create(kubernetes: &Kubernetes) -> Result<(), ApiError> {
    let lease = json!({ "metadata": { "name": NAME }, "spec": {} });
    let annotations = json!({ REVISION_ANNOTATION: null, CLEAN_ANNOTATION: null });
    let reset = json!({ "metadata": { "annotations": annotations } });
    let result = kubernetes.try_each(async |client| {
        match client.mutate(Method::POST, LEASES_PATH, &lease).await {
            Err(error) if error.status == Some(StatusCode::CONFLICT) => {
                client.mutate(Method::PATCH, &path(), &reset).await
            }
            result => result,
        }
    });
    result.await
}

// === impl Recorder ===

impl Recorder {
    /// Creates the record, unless this run has done so. Call this before objects stop having old
    /// values. A failure is only a warning, because it matters more to encrypt them.
    pub(crate) async fn record(&self, kubernetes: &Kubernetes, progress: &Progress) {
        self.is_needed.set(true);
        if self.has_succeeded.get() {
            return;
        }
        match create(kubernetes).await {
            Ok(()) => self.has_succeeded.set(true),
            Err(error) => progress.report(format_args!(
                "Warning: cannot create the Lease {NAME}, so you may have to defragment etcd: {error}"
            )),
        }
    }

    /// Whether this run has tried to create the record.
    pub(crate) fn is_needed(&self) -> bool {
        self.is_needed.get()
    }
}

// === impl CleanupRecord ===

impl CleanupRecord {
    /// Returns `None` if no cleanup is pending.
    pub(crate) async fn read(kubernetes: &Kubernetes) -> Result<Option<Self>, ApiError> {
        kubernetes.find(&path()).await
    }

    pub(crate) fn revision(&self) -> Option<Revision> {
        self.metadata.annotations.get(REVISION_ANNOTATION)?.parse().ok().map(Revision)
    }

    /// The ID of the member that is being defragmented.
    pub(crate) fn holder(&self) -> Option<u64> {
        u64::from_str_radix(self.spec.holder_identity.as_deref()?, 16).ok()
    }

    pub(crate) fn is_clean(&self, member: u64) -> bool {
        self.clean_members().any(|clean| clean == member)
    }

    fn clean_members(&self) -> impl Iterator<Item = u64> {
        let list = self.metadata.annotations.get(CLEAN_ANNOTATION).map_or("", String::as_str);
        list.split(',').filter_map(|id| u64::from_str_radix(id, 16).ok())
    }
}

// === impl CleanupRecord: changes ===
//
// Each change applies only to this version of the record, and returns whether it was still current.

impl CleanupRecord {
    pub(crate) async fn set_revision(
        &self,
        kubernetes: &Kubernetes,
        revision: Revision,
    ) -> Result<bool, ApiError> {
        let annotations = json!({ REVISION_ANNOTATION: revision.to_string() });
        self.patch(kubernetes, annotations, json!({})).await
    }

    pub(crate) async fn set_holder(
        &self,
        kubernetes: &Kubernetes,
        member: Option<u64>,
    ) -> Result<bool, ApiError> {
        let holder = member.map(|id| format!("{id:x}"));
        self.patch(kubernetes, json!({}), json!({ "holderIdentity": holder })).await
    }

    pub(crate) async fn set_clean(
        &self,
        kubernetes: &Kubernetes,
        member: u64,
        is_clean: bool,
    ) -> Result<bool, ApiError> {
        let members = self.clean_members().filter(|id| *id != member);
        let members = members.chain(is_clean.then_some(member));
        let ids: Vec<_> = members.map(|id| format!("{id:x}")).collect();
        self.patch(kubernetes, json!({ CLEAN_ANNOTATION: ids.join(",") }), json!({})).await
    }

    pub(crate) async fn delete(&self, kubernetes: &Kubernetes) -> Result<bool, ApiError> {
        let options =
            json!({ "preconditions": { "resourceVersion": self.metadata.resource_version } });
        change(kubernetes, Method::DELETE, &options).await
    }

    async fn patch(
        &self,
        kubernetes: &Kubernetes,
        annotations: Value,
        spec: Value,
    ) -> Result<bool, ApiError> {
        let version = &self.metadata.resource_version;
        let metadata = json!({ "resourceVersion": version, "annotations": annotations });
        change(kubernetes, Method::PATCH, &json!({ "metadata": metadata, "spec": spec })).await
    }
}

async fn change(kubernetes: &Kubernetes, method: Method, body: &Value) -> Result<bool, ApiError> {
    let result = kubernetes.try_each(async |client| {
        match client.mutate(method.clone(), &path(), body).await {
            Ok(()) => Ok(true),
            Err(ApiError {
                status: Some(StatusCode::CONFLICT | StatusCode::NOT_FOUND), ..
            }) => Ok(false),
            Err(error) => Err(error),
        }
    });
    result.await
}
