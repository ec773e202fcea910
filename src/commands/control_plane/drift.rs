//! Detects drift: changes since encryption was enabled that have left the control plane
//! inconsistent or unable to read its objects.
//!
//! One cause is the loss of the *encryption flags*, `--encryption-provider-config` and
//! `--encryption-provider-config-automatic-reload`. Without the first flag, kube-apiserver cannot
//! read encrypted objects.
//!
//! [`detect`] is a pure function. It is called by `scan`, `enable`, `reencrypt` (which a systemd
//! timer runs), and the check that runs before the OS package is removed. Each caller passes the
//! facts that it was able to gather. [`ApiFacts::check`] also lists what remained unknown.

use std::fmt;
use std::path::{Path, PathBuf};

use indicatif::HumanCount;

use super::apiservers::{ApiServer, ApiServers};
use super::command_line::{CommandLine, ENCRYPTION_CONFIG_FLAG};
use super::discovery::{Discovery, UnknownResource};
use super::inventory::{Category, Inventory, RequiredKek};
use super::kubernetes::objects::ConfigMap;
use super::kubernetes::{ApiError, Kubernetes};
use super::node::{ConfigFile, LocalNode, is_daemon};
use super::readability::{self, Unreadable};
use super::resource::Groups;
use super::{MIN_MINOR_VERSION, paths};
use crate::clock::UnixSeconds;
use crate::commands::encryption_config::resource_list::ResourceList;
use crate::commands::encryption_config::{
    EncryptionConfig, Entry, Provider, SECRETS, hash, header, temporary_identity,
};
use crate::commands::kubernetes_yaml;
use crate::health::diagnosis::DriftKind;
use crate::health::scan_report::{ReportedDrift, ScanReport};

const ENABLE_COMMAND: &str = "`vault-kms-proxy enable --apply`";

/// Appended to messages about states that are also normal while another tool is rolling out a new
/// EncryptionConfiguration.
const MANAGED_FILE_HINT: &str = "If another tool manages the file, finish the rollout with that \
                                 tool instead: see docs/get-started/declared-clusters.md.";

/// The input of [`detect`]. A fact that is `None` or empty is unknown, and never counts as drift.
#[derive(Clone, Copy)]
pub(crate) struct Facts<'a> {
    pub(crate) node: &'a LocalNode,
    /// The EncryptionConfiguration, or the default value if the file does not exist.
    pub(crate) file: &'a ConfigFile,
    pub(crate) cluster: Option<&'a ApiFacts>,
    pub(crate) objects: Option<&'a Inventory>,
}

/// The facts that come from the Kubernetes API.
#[derive(Clone, Debug, Default)]
pub(crate) struct ApiFacts {
    pub(crate) servers: Vec<ApiServer>,
    /// Whether kubeadm's ClusterConfiguration passes an EncryptionConfiguration to kube-apiserver.
    /// `None` if the cluster does not use kubeadm.
    pub(crate) kubeadm_has_flags: Option<bool>,
    /// The resource names in the EncryptionConfiguration that kube-apiserver does not serve.
    pub(crate) unknown_resources: Vec<UnknownResource>,
    pub(crate) groups: Groups,
    /// The facts that could not be read, each with the reason. Their fields are empty.
    pub(crate) untested: Vec<String>,
}

/// The result of a drift check. The check has passed only if both lists are empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct DriftCheck {
    /// The drift that was found, most urgent first.
    pub(crate) found: Vec<Drift>,
    /// Whether the check included the objects in etcd.
    pub(crate) has_scanned: bool,
    /// What could not be checked, each with the reason.
    pub(crate) untested: Vec<String>,
}

/// A problem that an operator must repair. `Display` describes the cause, the effect and the fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Drift {
    /// The kube-apiserver manifest on this node does not pass an EncryptionConfiguration.
    ManifestLostFlags,
    /// The kube-apiservers on these nodes run without an EncryptionConfiguration.
    ServersWithoutFlags(Vec<String>),
    /// Like [`Self::ServersWithoutFlags`], but only static keys or other plugins need the flags.
    /// `enable` is not the repair, because it would also start to encrypt with the daemon.
    OtherProvidersLostFlags(Vec<String>),
    /// kubeadm's ClusterConfiguration does not pass an EncryptionConfiguration.
    KubeadmLostFlags,
    /// The kube-apiservers on these nodes have loaded a different EncryptionConfiguration than this
    /// node has on disk.
    FilesDiffer(Vec<String>),
    /// The daemon's KMS v2 provider is listed for this resource but is not first, so it only
    /// decrypts. `requested` is the `--resource` that finishes the rollout.
    HalfEnabled { resource: String, requested: ResourceList },
    /// The EncryptionConfiguration still has the `identity` provider that `enable` added
    /// temporarily in order to read unencrypted objects.
    UnfinishedRepair,
    /// `disable` began to change the entries of the `requested` resources, but those of the
    /// `unfinished` ones still list a provider that encrypts.
    UnfinishedDisable { requested: ResourceList, unfinished: ResourceList },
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
    let has_objects = |wanted: &dyn Fn(&Category) -> bool| {
        objects.is_some_and(|objects| objects.count(wanted).objects > 0)
    };
    let needs_flags =
        is_enabled || has_objects(&|category| needs_daemon(category, &file.config, &node.socket));

    let mut drift = Vec::new();
    let has_lost_flags =
        node.manifest.is_some() && node.apiserver_flag(ENCRYPTION_CONFIG_FLAG).is_none();
    if needs_flags && has_lost_flags {
        drift.push(Drift::ManifestLostFlags);
    }
    if let Some(objects) = objects {
        let groups = cluster.map(|cluster| cluster.groups.clone()).unwrap_or_default();
        let unreadable = readability::find_unreadable(objects, &file.config, &groups);
        let certain = unreadable.into_iter().filter(|objects| objects.is_certain);
        drift.extend(certain.map(|objects| Drift::from_unreadable(objects, &node.file)));
    }
    drift.extend(unfinished_changes(file, &node.socket));

    let Some(cluster) = cluster else { return drift };
    let server_names = |wanted: &dyn Fn(&ApiServer) -> bool| -> Vec<_> {
        let servers = cluster.servers.iter().filter(|server| wanted(server));
        servers.map(|server| server.name.clone()).collect()
    };
    let own_address = node.apiserver_address().map(|address| address.to_string());
    let without_flags = server_names(&|server| {
        let is_own = Some(&server.address) == own_address.as_ref();
        let is_already_reported = is_own && drift.contains(&Drift::ManifestLostFlags);
        server.file_hash.is_none() && !is_already_reported
    });
    if !without_flags.is_empty() {
        if needs_flags {
            drift.push(Drift::ServersWithoutFlags(without_flags));
        } else if has_objects(&|category| !category.is_unencrypted()) {
            drift.push(Drift::OtherProvidersLostFlags(without_flags));
        }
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
        None => matches!(category.kek, RequiredKek::Named(_)),
    }
}

/// Reports changes to the EncryptionConfiguration that `enable` or `disable` did not finish.
fn unfinished_changes(file: &ConfigFile, socket: &Path) -> Vec<Drift> {
    if temporary_identity::remove(&file.text).is_some() {
        return vec![Drift::UnfinishedRepair];
    }
    if let Some(requested) = header::disabled_resources(&file.text) {
        let lists_daemon =
            |entry: &Entry| entry.providers.iter().any(|provider| is_daemon(provider, socket));
        if requested.iter().filter_map(|name| file.config.entry(name)).any(lists_daemon) {
            let was_encrypted = |entry: &Entry| !entry.providers.iter().all(Provider::is_identity);
            let unfinished =
                requested.filtered(|name| file.config.entry(name).is_some_and(was_encrypted));
            return vec![Drift::UnfinishedDisable { requested, unfinished }];
        }
    }

    let is_daemon_v2 = |provider: &Provider| provider.is_kms_v2() && is_daemon(provider, socket);
    let is_half_enabled = |entry: &&Entry| {
        !is_daemon_v2(entry.write_provider()) && entry.providers.iter().any(is_daemon_v2)
    };
    // Nodes recognize each other's files only if they pass the same `--resource`, so prefer the
    // one with which the rollout began.
    let preferred =
        header::enabled_resources(&file.text).unwrap_or_else(|| ResourceList::parse(SECRETS));
    let to_drift = |entry: &Entry| {
        let listed = preferred.filtered(|name| entry.named_resources().any(|other| other == name));
        if let Some(resource) = listed.representative() {
            return Some(Drift::HalfEnabled {
                resource: resource.to_owned(),
                requested: preferred.clone(),
            });
        }
        let resource = entry.resources.first()?;
        Some(Drift::HalfEnabled {
            resource: resource.clone(),
            requested: ResourceList::parse(resource),
        })
    };
    file.config.entries.iter().filter(is_half_enabled).filter_map(to_drift).collect()
}

// === impl ApiFacts ===

impl ApiFacts {
    /// Queries the kube-apiservers. Failures are listed in [`Self::untested`].
    pub(crate) async fn observe(
        kubernetes: &mut Kubernetes,
        node: &LocalNode,
        file: &ConfigFile,
    ) -> Self {
        let mut facts = Self::default();
        match observe_servers(kubernetes, node).await {
            Ok(servers) => {
                let absence = servers.describe_absence();
                facts.servers = servers.responding;
                let unresponsive = servers.absent.iter().filter(|absent| absent.may_be_running);
                facts.untested.extend(
                    unresponsive.map(|absent| {
                        format!("kube-apiserver on {}, which {absence}", absent.name)
                    }),
                );
            }
            Err(error) => facts.untested.push(format!("the state of the kube-apiservers: {error}")),
        }
        if node.manifest.is_some() {
            match kubeadm_has_flags(kubernetes).await {
                Ok(has_flags) => facts.kubeadm_has_flags = has_flags,
                Err(error) => facts.untested.push(format!("the flags in kubeadm-config: {error}")),
            }
        }
        match Discovery::read(kubernetes).await {
            Ok(discovery) => {
                facts.unknown_resources =
                    discovery.unknown_resources(file.config.named_resources());
                facts.groups = discovery.groups;
            }
            Err(error) => facts.untested.push(format!("which resources exist: {error}")),
        }
        facts
    }

    /// Detects drift. With `objects`, this includes the kinds that require a scan of etcd.
    pub(crate) fn check(
        &self,
        node: &LocalNode,
        file: &ConfigFile,
        objects: Option<&Inventory>,
    ) -> DriftCheck {
        DriftCheck {
            found: detect(Facts { node, file, cluster: Some(self), objects }),
            has_scanned: objects.is_some(),
            untested: self.untested.clone(),
        }
    }
}

/// Queries the kube-apiservers, provided that they report which file they have loaded.
async fn observe_servers(
    kubernetes: &mut Kubernetes,
    node: &LocalNode,
) -> Result<ApiServers, ApiError> {
    if kubernetes.minor_version().await? < MIN_MINOR_VERSION {
        let reason = format!("this check requires Kubernetes 1.{MIN_MINOR_VERSION} or later");
        return Err(ApiError::no_response(reason));
    }
    ApiServers::observe(kubernetes, node.apiserver_address()).await
}

/// Reads [`ApiFacts::kubeadm_has_flags`].
async fn kubeadm_has_flags(kubernetes: &Kubernetes) -> Result<Option<bool>, ApiError> {
    let Some(config_map) = kubernetes.kubeadm_config().await? else { return Ok(None) };
    let invalid = || ApiError::no_response("it has no valid ClusterConfiguration".to_owned());
    passes_encryption_config_flag(&config_map).map(Some).ok_or_else(invalid)
}

/// Whether the ClusterConfiguration in kubeadm's ConfigMap passes [`ENCRYPTION_CONFIG_FLAG`].
fn passes_encryption_config_flag(config_map: &ConfigMap) -> Option<bool> {
    let text = config_map.data.get("ClusterConfiguration")?;
    let config = kubernetes_yaml::parse(text.as_bytes()).ok()?;
    let flags = CommandLine::from_extra_args(&config["apiServer"]["extraArgs"]);
    Some(flags.flag(ENCRYPTION_CONFIG_FLAG).is_some())
}

// === impl DriftCheck ===

impl DriftCheck {
    pub(crate) fn has_passed(&self) -> bool {
        self.found.is_empty() && self.untested.is_empty()
    }

    /// Records the result in `report`. An incomplete check does not clear earlier drift.
    pub(crate) fn record(&self, report: &mut ScanReport, now: UnixSeconds) {
        if self.untested.is_empty() {
            report
                .drift
                .retain(|drift| drift.kind == DriftKind::UnreadableObjects && !self.has_scanned);
        }
        report.add_drift(self.found.iter().map(Drift::to_report), now);
        report.error = self.untested.first().map(|subject| format!("cannot check {subject}"));
    }
}

// === impl Drift ===

impl Drift {
    fn from_unreadable(objects: Unreadable, file: &Path) -> Self {
        let Unreadable { category, count, .. } = objects;
        if category.is_unencrypted() {
            return Self::UnencryptedObjects { resource: category.resource, count };
        }
        let Category { resource, prefix, .. } = category;
        Self::MissingProvider { file: file.to_owned(), resource, count, prefix }
    }

    /// Whether re-encryption is unsafe, because it could write objects with the wrong provider or
    /// in a form that a kube-apiserver cannot read.
    pub(crate) fn prevents_reencryption(&self) -> bool {
        match self {
            Self::ManifestLostFlags
            | Self::ServersWithoutFlags(_)
            | Self::UnfinishedDisable { .. } => true,
            Self::HalfEnabled { resource, .. } => resource == SECRETS,
            _ => false,
        }
    }

    /// Converts this drift to an entry of the [scan report](crate::health::scan_report), which
    /// the daemon reads and publishes.
    pub(crate) fn to_report(&self) -> ReportedDrift {
        let kind = match self {
            Self::ManifestLostFlags
            | Self::ServersWithoutFlags(_)
            | Self::OtherProvidersLostFlags(_) => DriftKind::ManifestLostFlags,
            Self::KubeadmLostFlags => DriftKind::KubeadmLostFlags,
            Self::FilesDiffer(_) => DriftKind::FilesDiffer,
            Self::HalfEnabled { .. } | Self::UnfinishedRepair => DriftKind::HalfEnabled,
            Self::UnfinishedDisable { .. } => DriftKind::HalfDisabled,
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
            Self::OtherProvidersLostFlags(nodes) => write!(
                f,
                "kube-apiserver runs without the encryption flags on {0}, where it cannot read the \
                 objects that static keys or other KMS plugins have encrypted. To repair it, \
                 restore its flag --{ENCRYPTION_CONFIG_FLAG} on {0}.",
                nodes.join(", ")
            ),
            Self::KubeadmLostFlags => write!(
                f,
                "The ConfigMap kube-system/kubeadm-config lacks the encryption flags, so the next \
                 `kubeadm upgrade` or `kubeadm join` would start a kube-apiserver that cannot read \
                 Secrets. To repair it, run {ENABLE_COMMAND} on any control plane node."
            ),
            Self::FilesDiffer(nodes) => write!(
                f,
                "kube-apiserver on {} has loaded a different EncryptionConfiguration than the file \
                 on this node, so the nodes may be unable to read each other's objects. Run \
                 {ENABLE_COMMAND} on every control plane node. It finishes an interrupted rollout, \
                 or explains how to merge the files. {MANAGED_FILE_HINT}",
                nodes.join(", ")
            ),
            Self::HalfEnabled { resource, requested } => {
                let resource_flag = requested.to_option();
                write!(
                    f,
                    "Encryption of {resource} is only half enabled. The daemon's KMS v2 provider \
                     is in the EncryptionConfiguration, but is not used for encryption. To finish, \
                     run `vault-kms-proxy enable{resource_flag} --apply` on every control plane \
                     node at the same time. {MANAGED_FILE_HINT}"
                )
            }
            Self::UnfinishedDisable { requested, unfinished } => write!(
                f,
                "`disable` has not finished, so new {} may be stored unencrypted. To \
                 decrypt them all, run `vault-kms-proxy disable{} --apply` on every control \
                 plane node at the same time. To keep encryption instead, copy this node's \
                 EncryptionConfiguration to the other nodes, and then run `vault-kms-proxy \
                 enable{} --apply` on all of them.",
                Vec::from_iter(unfinished.iter()).join(", "),
                requested.to_option(),
                unfinished.to_option()
            ),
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
