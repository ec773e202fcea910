//! Drift: the ways in which a control plane can stop matching the encryption that was enabled on it.
//!
//! [`detect`] is a pure function. The timer, `scan`, `enable` and the check before package removal all use it, each
//! with the facts that it could observe.

use std::fmt;
use std::path::{Path, PathBuf};

use indicatif::HumanCount;
use serde_json::Value;

use super::apiservers::{ApiServer, ApiServers};
use super::discovery::UnknownResource;
use super::inventory::{Category, Inventory, Kek};
use super::kubernetes::{ApiError, KUBEADM_CONFIG, Kubernetes, items};
use super::manifest::{FILE_FLAG, Manifest};
use super::node::{ConfigFile, Node, is_daemon};
use super::{paths, resource};
use crate::encryption_config::{
    EncryptionConfig, Entry, Provider, hash, header, temporary_identity,
};
use crate::telemetry::scan_report::{DriftKind, ReportedDrift};

const ENABLE: &str = "`vault-kms-proxy enable --apply`";

/// Follows the advice for drift that is also a normal stage of a rollout with static files.
const DECLARED: &str = "If another tool manages the file, finish the rollout with that tool instead: see \
                        docs/get-started/declared-clusters.md.";

/// kube-apiserver's internal records in etcd, which cannot be re-encrypted through its API.
const NOT_API_OBJECTS: [&str; 4] = ["(no resource)", "masterleases", "peerserverleases", "ranges"];

/// What was observed. A fact that is `None` or empty is unknown, and causes no drift.
#[derive(Clone, Copy)]
pub(crate) struct Facts<'a> {
    pub(crate) node: &'a Node,
    /// The default value if the file does not exist.
    pub(crate) file: &'a ConfigFile,
    pub(crate) cluster: Option<&'a ClusterFacts>,
    pub(crate) objects: Option<&'a Inventory>,
}

/// The facts that come from the Kubernetes API.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterFacts {
    pub(crate) servers: Vec<ApiServer>,
    /// Whether kubeadm's ClusterConfiguration passes an EncryptionConfiguration. `None` without kubeadm.
    pub(crate) kubeadm_has_flags: Option<bool>,
    /// The names in the file that kube-apiserver does not serve.
    pub(crate) unknown_resources: Vec<UnknownResource>,
}

/// A problem that only a person may repair. `Display` gives the cause, the effect and the repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Drift {
    /// The manifest on this node has no EncryptionConfiguration.
    ManifestLostFlags,
    /// The kube-apiservers of these nodes run without an EncryptionConfiguration.
    ServersWithoutFlags(Vec<String>),
    KubeadmLostFlags,
    /// The kube-apiservers of these nodes have loaded another file than the one on this node.
    FilesDiffer(Vec<String>),
    /// The daemon's KMS v2 provider only decrypts this resource.
    HalfEnabled(String),
    /// The file still has a temporary `identity`.
    UnfinishedRepair,
    /// The file lacks `identity`, but objects are unencrypted.
    UnencryptedObjects {
        resource: String,
        count: u64,
    },
    /// The file lacks the provider that encrypted these objects.
    MissingProvider {
        file: PathBuf,
        resource: String,
        count: u64,
        prefix: String,
    },
    UnknownResource(UnknownResource),
}

/// Lists the drift, with the most urgent first.
pub(crate) fn detect(facts: Facts<'_>) -> Vec<Drift> {
    let Facts { node, file, cluster, objects } = facts;
    let unreadable = objects.map(|objects| unreadable(objects, &file.config, &node.file));
    let unreadable = unreadable.unwrap_or_default();
    let is_enabled = file.encrypts_with_daemon(&node.socket);
    let has_daemon_objects = objects.is_some_and(|objects| {
        objects.count(|stored| needs_daemon(stored, &file.config, &node.socket)).objects > 0
    });
    let needs_flags = is_enabled || has_daemon_objects;

    let mut drift = Vec::new();
    let has_lost_flags = node.manifest.as_ref().is_some_and(|pod| !Manifest::has_file_flag(pod));
    if needs_flags && has_lost_flags {
        drift.push(Drift::ManifestLostFlags);
    }
    drift.extend(unreadable);
    drift.extend(unfinished_work(file, &node.socket));

    let Some(cluster) = cluster else { return drift };
    let names = |wanted: &dyn Fn(&ApiServer) -> bool| -> Vec<_> {
        let servers = cluster.servers.iter().filter(|server| wanted(server));
        servers.map(|server| server.name.clone()).collect()
    };
    let own_address = node.apiserver_address().map(|address| address.to_string());
    let without_flags = names(&|server| {
        let is_reported = has_lost_flags && Some(&server.address) == own_address.as_ref();
        server.file_hash.is_none() && !is_reported
    });
    if needs_flags && !without_flags.is_empty() {
        drift.push(Drift::ServersWithoutFlags(without_flags));
    }
    if needs_flags && cluster.kubeadm_has_flags == Some(false) {
        drift.push(Drift::KubeadmLostFlags);
    }
    if file.names_daemon(&node.socket) {
        let own_hash = hash(&file.text);
        let different =
            names(&|server| server.file_hash.as_ref().is_some_and(|loaded| *loaded != own_hash));
        if !different.is_empty() && !file.is_new {
            drift.push(Drift::FilesDiffer(different));
        }
        let misspelt = cluster.unknown_resources.iter().filter(|name| !name.may_be_custom());
        drift.extend(misspelt.cloned().map(Drift::UnknownResource));
    }
    drift
}

/// Whether only the daemon behind `socket` can decrypt these objects. If the file has their provider, its socket decides.
/// Otherwise the ciphertext does: other plugins do not write the name of the KEK.
pub(crate) fn needs_daemon(stored: &Category, config: &EncryptionConfig, socket: &Path) -> bool {
    match config.providers().find(|provider| provider.prefixes().contains(&stored.prefix)) {
        Some(provider) => is_daemon(provider, socket),
        None => matches!(stored.kek, Kek::Named(_)),
    }
}

/// The objects for which the file has no provider.
fn unreadable(objects: &Inventory, config: &EncryptionConfig, file: &Path) -> Vec<Drift> {
    let encrypted = objects.only(|stored| !stored.is_unencrypted());
    let apiserver_prefixes = encrypted.etcd_prefixes();
    let mut drift = Vec::new();
    for (stored, count) in objects.sorted() {
        // Other programs, such as Calico, may keep their data in the same etcd.
        let prefix = count.examples.first().and_then(|key| resource::etcd_prefix(key));
        let is_foreign = prefix.is_none_or(|prefix| !apiserver_prefixes.contains(prefix));
        let entries = entries_of(config, &stored.resource);
        let resource = stored.resource.clone();
        let count = count.objects;
        if stored.is_unencrypted() {
            let has_identity = entries.iter().any(|entry| entry.has_identity());
            if !has_identity
                && entries.iter().any(|entry| certainly_applies(entry, &resource, is_foreign))
            {
                drift.push(Drift::UnencryptedObjects { resource, count });
            }
            continue;
        }
        let mut providers = entries.iter().flat_map(|entry| &entry.providers);
        if !providers.any(|provider| provider.prefixes().contains(&stored.prefix)) {
            drift.push(Drift::MissingProvider {
                file: file.to_owned(),
                resource,
                count,
                prefix: stored.prefix.clone(),
            });
        }
    }
    drift
}

/// The entries that may decrypt the objects with this name in etcd.
fn entries_of<'a>(config: &'a EncryptionConfig, stored_name: &str) -> Vec<&'a Entry> {
    let naming: Vec<_> = config.entries.iter().filter(|entry| names(entry, stored_name)).collect();
    if !naming.is_empty() {
        naming
    } else if stored_name == "secrets" {
        config.entry(stored_name).into_iter().collect()
    } else {
        config.entries.iter().filter(|entry| entry.has_wildcard()).collect()
    }
}

/// Whether one of the [`entries_of`] a resource is known to apply. Most keys in etcd do not show the API group, which a
/// narrower wildcard than `*.*` depends on.
fn certainly_applies(entry: &Entry, stored_name: &str, is_foreign: bool) -> bool {
    let is_api_object = !is_foreign && !NOT_API_OBJECTS.contains(&stored_name);
    let covers_everything = entry.resources.iter().any(|name| name == "*.*");
    stored_name == "secrets" || names(entry, stored_name) || (covers_everything && is_api_object)
}

fn names(entry: &Entry, stored_name: &str) -> bool {
    entry.named_resources().flat_map(resource::names).any(|name| name == stored_name)
}

fn unfinished_work(file: &ConfigFile, socket: &Path) -> Vec<Drift> {
    if temporary_identity::remove(&file.text).is_some() {
        return vec![Drift::UnfinishedRepair];
    }
    if header::is_from_disable(&file.text) {
        return Vec::new();
    }
    let is_goal = |provider: &Provider| provider.is_kms_v2() && is_daemon(provider, socket);
    let only_decrypts =
        |entry: &&Entry| !is_goal(entry.writer()) && entry.providers.iter().any(is_goal);
    let entries = file.config.entries.iter().filter(only_decrypts);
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
            kubeadm_has_flags: kubeadm_config.as_ref().and_then(passes_file_flag),
            unknown_resources: kubernetes.discover().await?.unknown(file.config.named_resources()),
        })
    }
}

/// Whether the ClusterConfiguration in kubeadm's ConfigMap has [`FILE_FLAG`]. Before v1beta4, `extraArgs` is a map.
fn passes_file_flag(config_map: &Value) -> Option<bool> {
    let text = config_map["data"]["ClusterConfiguration"].as_str()?;
    let config: Value = serde_saphyr::from_str(text).ok()?;
    let flags = &config["apiServer"]["extraArgs"];
    Some(flags.get(FILE_FLAG).is_some() || items(flags).any(|flag| flag["name"] == FILE_FLAG))
}

// === impl Drift ===

impl Drift {
    /// Whether re-encrypting could write objects that a kube-apiserver cannot read, or with the wrong provider.
    pub(crate) fn prevents_reencryption(&self) -> bool {
        matches!(self, Self::ManifestLostFlags | Self::ServersWithoutFlags(_))
    }

    /// The form in which the daemon publishes this drift.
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
                 encrypted Secrets and writes new ones unencrypted. To repair it, run {ENABLE} on \
                 this node.",
                paths::MANIFEST
            ),
            Self::ServersWithoutFlags(nodes) => write!(
                f,
                "kube-apiserver runs without the encryption flags on {0}, where it cannot read \
                 encrypted Secrets and writes new ones unencrypted. To repair it, run {ENABLE} on {0}.",
                nodes.join(", ")
            ),
            Self::KubeadmLostFlags => write!(
                f,
                "The ConfigMap kube-system/kubeadm-config has lost the encryption flags, so the next \
                 `kubeadm upgrade` or `kubeadm join` would start a kube-apiserver that cannot read \
                 Secrets. To repair it, run {ENABLE} on any control plane node."
            ),
            Self::FilesDiffer(nodes) => write!(
                f,
                "kube-apiserver on {} has loaded a different EncryptionConfiguration than the file \
                 on this node, so the nodes may be unable to read each other's objects. Run {ENABLE} \
                 on every control plane node. It finishes an interrupted rollout, or explains how to \
                 merge the files. {DECLARED}",
                nodes.join(", ")
            ),
            Self::HalfEnabled(resource) => {
                let option = match resource.as_str() {
                    "secrets" => String::new(),
                    other => format!(" --resource {other}"),
                };
                write!(
                    f,
                    "Encryption of {resource} is only half enabled: the daemon's KMS v2 provider is in \
                     the EncryptionConfiguration, but does not encrypt. To finish, run \
                     `vault-kms-proxy enable{option} --apply` on every control plane node at the same \
                     time. {DECLARED}"
                )
            }
            Self::UnfinishedRepair => write!(
                f,
                "A repair was interrupted, so the EncryptionConfiguration still has a temporary \
                 `identity` provider. To finish, run {ENABLE} on this node."
            ),
            Self::UnencryptedObjects { resource, count } => write!(
                f,
                "etcd contains unencrypted {resource} ({}), which kube-apiserver cannot read \
                 because the EncryptionConfiguration has no `identity` provider. To re-encrypt them, \
                 run {ENABLE} on this node.",
                HumanCount(*count)
            ),
            Self::MissingProvider { file, resource, count, prefix } => write!(
                f,
                "kube-apiserver cannot read {} {resource}, because {} lacks their provider \
                 {prefix}. On every control plane node, copy that provider from an earlier version of \
                 the file to the end of the list, and keep all other providers. If kube-apiserver uses \
                 another file, pass that one with --file.",
                HumanCount(*count),
                file.display()
            ),
            Self::UnknownResource(name) => write!(
                f,
                "The EncryptionConfiguration names {name}, which is not a resource, so nothing is \
                 encrypted for it. Remove the name on every control plane node. To encrypt the \
                 intended resource, run `vault-kms-proxy enable --resource NAME --apply`."
            ),
        }
    }
}

#[cfg(test)]
mod tests;
