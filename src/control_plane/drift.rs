//! Detects drift: changes since encryption was enabled that have left the control plane
//! inconsistent or unable to read its objects.
//!
//! One cause is the loss of the *encryption flags*, `--encryption-provider-config` and
//! `--encryption-provider-config-automatic-reload`. Without the first flag, kube-apiserver cannot
//! read encrypted objects.
//!
//! [`detect`] is a pure function. It is called by `scan`, `enable`, `reencrypt` (which a systemd
//! timer runs), and the check that runs before the OS package is removed. Each caller passes the
//! facts that it was able to gather.

use std::fmt;
use std::path::{Path, PathBuf};

use indicatif::HumanCount;
use serde_json::Value;

use super::apiservers::{ApiServer, ApiServers};
use super::discovery::UnknownResource;
use super::inventory::{Category, Inventory, Kek};
use super::kubernetes::{ApiError, KUBEADM_CONFIG, Kubernetes, items};
use super::manifest::{ENCRYPTION_CONFIG_FLAG, Manifest};
use super::node::{ConfigFile, Node, is_daemon};
use super::{paths, resource};
use crate::encryption_config::{
    EncryptionConfig, Entry, Provider, hash, header, temporary_identity,
};
use crate::telemetry::scan_report::{DriftKind, ReportedDrift};

const ENABLE_COMMAND: &str = "`vault-kms-proxy enable --apply`";

/// Appended to messages about states that are also normal while another tool is rolling out a new
/// EncryptionConfiguration.
const MANAGED_FILE_HINT: &str = "If another tool manages the file, finish the rollout with that \
                                 tool instead: see docs/get-started/declared-clusters.md.";

/// kube-apiserver's internal records in etcd, which cannot be re-encrypted through its API.
const NOT_API_OBJECTS: [&str; 4] = ["(no resource)", "masterleases", "peerserverleases", "ranges"];

/// The input of [`detect`]. A fact that is `None` or empty is unknown, and never counts as drift.
#[derive(Clone, Copy)]
pub(crate) struct Facts<'a> {
    pub(crate) node: &'a Node,
    /// The EncryptionConfiguration, or the default value if the file does not exist.
    pub(crate) file: &'a ConfigFile,
    pub(crate) cluster: Option<&'a ClusterFacts>,
    pub(crate) objects: Option<&'a Inventory>,
}

/// The facts that come from the Kubernetes API.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterFacts {
    pub(crate) servers: Vec<ApiServer>,
    /// Whether kubeadm's ClusterConfiguration passes an EncryptionConfiguration to kube-apiserver.
    /// `None` if the cluster does not use kubeadm.
    pub(crate) kubeadm_has_flags: Option<bool>,
    /// The resource names in the EncryptionConfiguration that kube-apiserver does not serve.
    pub(crate) unknown_resources: Vec<UnknownResource>,
}

/// A problem that an operator must repair. `Display` describes the cause, the effect and the fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Drift {
    /// The kube-apiserver manifest on this node does not pass an EncryptionConfiguration.
    ManifestLostFlags,
    /// The kube-apiservers on these nodes run without an EncryptionConfiguration.
    ServersWithoutFlags(Vec<String>),
    /// kubeadm's ClusterConfiguration does not pass an EncryptionConfiguration.
    KubeadmLostFlags,
    /// The kube-apiservers on these nodes have loaded a different EncryptionConfiguration than this
    /// node has on disk.
    FilesDiffer(Vec<String>),
    /// The daemon's KMS v2 provider is listed for this resource but is not first, so it only
    /// decrypts.
    HalfEnabled(String),
    /// The EncryptionConfiguration still has the `identity` provider that `enable` added
    /// temporarily in order to read unencrypted objects.
    UnfinishedRepair,
    /// Some objects are unencrypted, but the EncryptionConfiguration has no `identity` provider to
    /// read them.
    UnencryptedObjects { resource: String, count: u64 },
    /// The EncryptionConfiguration lacks the provider that encrypted these objects.
    MissingProvider { file: PathBuf, resource: String, count: u64, prefix: String },
    /// The EncryptionConfiguration lists a resource that does not exist.
    UnknownResource(UnknownResource),
}

/// Returns all drift, most urgent first.
pub(crate) fn detect(facts: Facts<'_>) -> Vec<Drift> {
    let Facts { node, file, cluster, objects } = facts;
    let is_enabled = file.encrypts_with_daemon(&node.socket);
    let has_daemon_objects = objects.is_some_and(|objects| {
        objects.count(|category| needs_daemon(category, &file.config, &node.socket)).objects > 0
    });
    let needs_flags = is_enabled || has_daemon_objects;

    let mut drift = Vec::new();
    let has_lost_flags =
        node.manifest.as_ref().is_some_and(|pod| !Manifest::has_encryption_config_flag(pod));
    if needs_flags && has_lost_flags {
        drift.push(Drift::ManifestLostFlags);
    }
    if let Some(objects) = objects {
        drift.extend(unreadable_objects(objects, &file.config, &node.file));
    }
    drift.extend(unfinished_changes(file, &node.socket));

    let Some(cluster) = cluster else { return drift };
    let server_names = |wanted: &dyn Fn(&ApiServer) -> bool| -> Vec<_> {
        let servers = cluster.servers.iter().filter(|server| wanted(server));
        servers.map(|server| server.name.clone()).collect()
    };
    let own_address = node.apiserver_address().map(|address| address.to_string());
    let without_flags = server_names(&|server| {
        let is_already_reported = has_lost_flags && Some(&server.address) == own_address.as_ref();
        server.file_hash.is_none() && !is_already_reported
    });
    if needs_flags && !without_flags.is_empty() {
        drift.push(Drift::ServersWithoutFlags(without_flags));
    }
    if needs_flags && cluster.kubeadm_has_flags == Some(false) {
        drift.push(Drift::KubeadmLostFlags);
    }

    if file.references_daemon(&node.socket) {
        let own_hash = hash(&file.text);
        let different = server_names(&|server| {
            server.file_hash.as_ref().is_some_and(|loaded| *loaded != own_hash)
        });
        if !different.is_empty() && !file.recently_modified {
            drift.push(Drift::FilesDiffer(different));
        }
        let misspelled = cluster.unknown_resources.iter().filter(|name| !name.may_be_custom());
        drift.extend(misspelled.cloned().map(Drift::UnknownResource));
    }
    drift
}

/// Whether the objects in `category` can only be decrypted by the daemon at `socket`.
///
/// If `config` lists the objects' provider, this compares that provider's socket with `socket`.
/// Otherwise, the objects are attributed to the daemon if their ciphertext includes the name of a
/// key encryption key (KEK), because other plugins do not record that name.
pub(crate) fn needs_daemon(category: &Category, config: &EncryptionConfig, socket: &Path) -> bool {
    match config.providers().find(|provider| provider.prefixes().contains(&category.prefix)) {
        Some(provider) => is_daemon(provider, socket),
        None => matches!(category.kek, Kek::Named(_)),
    }
}

/// Reports the objects that no provider in the EncryptionConfiguration can read.
fn unreadable_objects(objects: &Inventory, config: &EncryptionConfig, file: &Path) -> Vec<Drift> {
    let encrypted = objects.filtered(|category| !category.is_unencrypted());
    let apiserver_prefixes = encrypted.etcd_prefixes();
    let mut drift = Vec::new();
    for (category, count) in objects.sorted() {
        // Other programs, such as Calico, may keep their data in the same etcd. Only kube-apiserver
        // encrypts values, so assume that an etcd prefix without any encrypted value belongs to
        // another program.
        let prefix = count.examples.first().and_then(|key| resource::etcd_prefix(key));
        let is_foreign = prefix.is_none_or(|prefix| !apiserver_prefixes.contains(prefix));
        let entries = candidate_entries(config, &category.resource);
        let resource = category.resource.clone();
        let count = count.objects;
        if category.is_unencrypted() {
            let has_identity = entries.iter().any(|entry| entry.has_identity());
            if !has_identity
                && entries.iter().any(|entry| certainly_applies(entry, &resource, is_foreign))
            {
                drift.push(Drift::UnencryptedObjects { resource, count });
            }
            continue;
        }
        let mut providers = entries.iter().flat_map(|entry| &entry.providers);
        if !providers.any(|provider| provider.prefixes().contains(&category.prefix)) {
            drift.push(Drift::MissingProvider {
                file: file.to_owned(),
                resource,
                count,
                prefix: category.prefix.clone(),
            });
        }
    }
    drift
}

/// The entries of the EncryptionConfiguration that may apply to a resource. `stored_name` is the
/// name derived from the resource's etcd keys (see [`resource`]).
fn candidate_entries<'a>(config: &'a EncryptionConfig, stored_name: &str) -> Vec<&'a Entry> {
    let explicit: Vec<_> =
        config.entries.iter().filter(|entry| lists_resource(entry, stored_name)).collect();
    if !explicit.is_empty() {
        explicit
    } else if stored_name == "secrets" {
        config.entry(stored_name).into_iter().collect()
    } else {
        config.entries.iter().filter(|entry| entry.has_wildcard()).collect()
    }
}

/// Whether `entry`, one of the [`candidate_entries`], definitely applies to the resource. For
/// resources other than Secrets, a wildcard narrower than `*.*` is never certain, because it
/// matches by API group and most etcd keys omit the group.
///
/// `is_foreign` is set if the objects appear to belong to a program other than kube-apiserver.
fn certainly_applies(entry: &Entry, stored_name: &str, is_foreign: bool) -> bool {
    let is_api_object = !is_foreign && !NOT_API_OBJECTS.contains(&stored_name);
    let covers_everything = entry.resources.iter().any(|name| name == "*.*");
    stored_name == "secrets"
        || lists_resource(entry, stored_name)
        || (covers_everything && is_api_object)
}

/// Whether `entry` lists the resource by name rather than through a wildcard.
fn lists_resource(entry: &Entry, stored_name: &str) -> bool {
    entry.named_resources().flat_map(resource::stored_names).any(|name| name == stored_name)
}

/// Reports changes to the EncryptionConfiguration that `enable` began but did not finish.
fn unfinished_changes(file: &ConfigFile, socket: &Path) -> Vec<Drift> {
    if temporary_identity::remove(&file.text).is_some() {
        return vec![Drift::UnfinishedRepair];
    }
    if header::is_from_disable(&file.text) {
        return Vec::new();
    }

    let is_daemon_v2 = |provider: &Provider| provider.is_kms_v2() && is_daemon(provider, socket);
    let is_half_enabled = |entry: &&Entry| {
        !is_daemon_v2(entry.write_provider()) && entry.providers.iter().any(is_daemon_v2)
    };
    let entries = file.config.entries.iter().filter(is_half_enabled);
    entries.filter_map(|entry| entry.resources.first().cloned()).map(Drift::HalfEnabled).collect()
}

// === impl ClusterFacts ===

impl ClusterFacts {
    /// Queries the kube-apiservers.
    pub(crate) async fn observe(
        kubernetes: &mut Kubernetes,
        node: &Node,
        file: &ConfigFile,
    ) -> Result<Self, ApiError> {
        let servers = ApiServers::observe(kubernetes, node.apiserver_address()).await?.responding;
        let kubeadm_config = match node.manifest {
            Some(_) => kubernetes.find(KUBEADM_CONFIG).await?,
            None => None,
        };
        Ok(Self {
            servers,
            kubeadm_has_flags: kubeadm_config.as_ref().and_then(passes_encryption_config_flag),
            unknown_resources: kubernetes
                .discover()
                .await?
                .unknown_resources(file.config.named_resources()),
        })
    }
}

/// Whether the ClusterConfiguration in kubeadm's ConfigMap passes [`ENCRYPTION_CONFIG_FLAG`].
/// `extraArgs` is a list in v1beta4, and a map in earlier versions.
fn passes_encryption_config_flag(config_map: &Value) -> Option<bool> {
    let text = config_map["data"]["ClusterConfiguration"].as_str()?;
    let config: Value = serde_saphyr::from_str(text).ok()?;
    let flags = &config["apiServer"]["extraArgs"];
    Some(
        flags.get(ENCRYPTION_CONFIG_FLAG).is_some()
            || items(flags).any(|flag| flag["name"] == ENCRYPTION_CONFIG_FLAG),
    )
}

// === impl Drift ===

impl Drift {
    /// Whether re-encryption is unsafe, because it could write objects with the wrong provider or
    /// in a form that a kube-apiserver cannot read.
    pub(crate) fn prevents_reencryption(&self) -> bool {
        matches!(self, Self::ManifestLostFlags | Self::ServersWithoutFlags(_))
    }

    /// Converts this drift to an entry of the [scan report](crate::telemetry::scan_report), which
    /// the daemon reads and publishes.
    pub(crate) fn to_report(&self) -> ReportedDrift {
        let kind = match self {
            Self::ManifestLostFlags | Self::ServersWithoutFlags(_) => DriftKind::ManifestLostFlags,
            Self::KubeadmLostFlags => DriftKind::KubeadmLostFlags,
            Self::FilesDiffer(_) => DriftKind::FilesDiffer,
            Self::HalfEnabled(_) | Self::UnfinishedRepair => DriftKind::HalfEnabled,
            Self::UnencryptedObjects { .. } | Self::MissingProvider { .. } => {
                DriftKind::UnreadableObjects
            }
            Self::UnknownResource(_) => DriftKind::UnknownResource,
        };
        ReportedDrift { kind, message: self.to_string() }
    }
}

impl fmt::Display for Drift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ManifestLostFlags => write!(
                f,
                "{} has lost the encryption flags, so kube-apiserver on this node cannot read \
                 encrypted Secrets and writes new ones unencrypted. To repair it, run \
                 {ENABLE_COMMAND} on this node.",
                paths::MANIFEST
            ),
            Self::ServersWithoutFlags(nodes) => write!(
                f,
                "kube-apiserver runs without the encryption flags on {0}, where it cannot read \
                 encrypted Secrets and writes new ones unencrypted. To repair it, run \
                 {ENABLE_COMMAND} on {0}.",
                nodes.join(", ")
            ),
            Self::KubeadmLostFlags => write!(
                f,
                "The ConfigMap kube-system/kubeadm-config has lost the encryption flags, so the \
                 next `kubeadm upgrade` or `kubeadm join` would start a kube-apiserver that cannot \
                 read Secrets. To repair it, run {ENABLE_COMMAND} on any control plane node."
            ),
            Self::FilesDiffer(nodes) => write!(
                f,
                "kube-apiserver on {} has loaded a different EncryptionConfiguration than the file \
                 on this node, so the nodes may be unable to read each other's objects. Run \
                 {ENABLE_COMMAND} on every control plane node. It finishes an interrupted rollout, \
                 or explains how to merge the files. {MANAGED_FILE_HINT}",
                nodes.join(", ")
            ),
            Self::HalfEnabled(resource) => {
                let resource_flag = match resource.as_str() {
                    "secrets" => String::new(),
                    other => format!(" --resource {other}"),
                };
                write!(
                    f,
                    "Encryption of {resource} is only half enabled: the daemon's KMS v2 provider \
                     is in the EncryptionConfiguration, but is not used for encryption. To finish, \
                     run `vault-kms-proxy enable{resource_flag} --apply` on every control plane \
                     node at the same time. {MANAGED_FILE_HINT}"
                )
            }
            Self::UnfinishedRepair => write!(
                f,
                "A repair was interrupted, so the EncryptionConfiguration still has a temporary \
                 `identity` provider. To finish, run {ENABLE_COMMAND} on this node."
            ),
            Self::UnencryptedObjects { resource, count } => write!(
                f,
                "etcd contains unencrypted {resource} ({}), which kube-apiserver cannot read \
                 because the EncryptionConfiguration has no `identity` provider. To re-encrypt \
                 them, run {ENABLE_COMMAND} on this node.",
                HumanCount(*count)
            ),
            Self::MissingProvider { file, resource, count, prefix } => write!(
                f,
                "kube-apiserver cannot read {} {resource}, because their provider {prefix} is \
                 missing from {}. On every control plane node, copy that provider from an earlier \
                 version of the file to the end of the list, and keep all other providers. If \
                 kube-apiserver uses a different file, pass it with --file.",
                HumanCount(*count),
                file.display()
            ),
            Self::UnknownResource(name) => write!(
                f,
                "The EncryptionConfiguration lists {name}, which is not a resource, so nothing is \
                 encrypted for it. Remove the name on every control plane node. To encrypt the \
                 intended resource, run `vault-kms-proxy enable --resource NAME --apply`."
            ),
        }
    }
}

#[cfg(test)]
mod tests;
