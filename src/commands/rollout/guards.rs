//! Safety checks that reject a [rollout](super) before it changes anything, or delay one of its
//! steps.
//!
//! A guard can only delay the step that the [`rules`](super::rules) chose. A guard never chooses a
//! different step, so it cannot break the safety properties that were model checked for the rules.
//!
//! A *repair* is a run of `enable` in a cluster where encryption is already enabled, for example to
//! restore lost [encryption flags](super).

use std::path::PathBuf;

use super::desired_kubeadm_config::KubeadmError;
use super::plan::{Direction, READ_STAGE, WRITE_STAGE};
use super::rules::{Blocker, NodeChange, Step, View};
use crate::commands::control_plane::MIN_MINOR_VERSION;
use crate::commands::control_plane::apiservers::ApiServer;
use crate::commands::control_plane::command_line::CommandLine;
use crate::commands::control_plane::discovery::UnknownResource;
use crate::commands::control_plane::installer_detection::Installer;
use crate::commands::encryption_config::hash;

/// Why a rollout cannot begin.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "this node has no kube-apiserver. To prepare a new control plane node, copy \
         vault-plugin.yaml and the EncryptionConfiguration from an existing node, and enable \
         vault-kms-proxy.service"
    )]
    NoApiServer,
    #[error(
        "another KMS plugin responds on {0}, instead of the daemon. Nothing was changed. To replace \
         that plugin on this node, follow \"Switch one node at a time\" in \
         docs/get-started/migrate-from-another-plugin.md"
    )]
    OtherPlugin(PathBuf),
    #[error(
        "kube-apiserver on this node is not a kubeadm static pod, so this command cannot add the \
         encryption flags. Use the tool that manages kube-apiserver to add the flags and the file \
         shown by `vault-kms-proxy enable --print`. Then rerun this command, with --kubeconfig if \
         necessary"
    )]
    NotKubeadm,
    #[error(
        "{0} also defines kube-apiserver. kubelet loads every file in that directory, so it might \
         ignore the edited manifest. Move the file to another directory. This makes kubelet stop \
         kube-apiserver, so run `systemctl restart kubelet` immediately afterward"
    )]
    SecondManifest(PathBuf),
    #[error(
        "kube-apiserver runs as user {0}, which cannot read the EncryptionConfiguration or \
         connect to the daemon, so kube-apiserver would fail to start. Install the file shown by \
         `vault-kms-proxy enable --print` and make it readable by that user. Set SocketGroup and \
         SocketMode=0660 in vault-kms-proxy.socket, start the socket, and rerun this command"
    )]
    NonRoot(u32),
    #[error(
        "kube-apiserver on this node runs without an EncryptionConfiguration, so there is nothing \
         to disable here. If it has lost its flags, run `vault-kms-proxy enable --apply` first"
    )]
    NothingToDisable,
    #[error("kube-apiserver is configured to use {0}. Omit --file")]
    OtherFile(PathBuf),
    #[error(
        "this command requires Kubernetes 1.{MIN_MINOR_VERSION} or later. On earlier versions, \
         use --print to generate the files, and apply them one at a time"
    )]
    OldKubernetes,
    #[error(
        "--resource: {0} is not a resource. Use a name listed by `kubectl api-resources -o name`"
    )]
    UnknownResourceOption(UnknownResource),
    #[error(
        "the EncryptionConfiguration lists {0}, which is not a resource, so that name encrypts \
         nothing. Remove it on every control plane node. To encrypt the resource that you \
         intended, run this command with --resource"
    )]
    UnknownResourceInFile(UnknownResource),
    #[error(
        "{0} manages this control plane and would undo changes to kube-apiserver's flags and \
         files {when}, leaving kube-apiserver unable to read encrypted Secrets. Nothing was \
         changed. Configure encryption through {0} instead: see {page}",
        when = .0.reverts_when(),
        page = .0.docs_page()
    )]
    Managed(Installer),
    #[error(transparent)]
    Kubeadm(KubeadmError),
}

/// A warning that the tool that installed the cluster, such as Kubespray, might undo the changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Warning {
    #[error(
        "This command restores the encryption flags, but {0} will remove them again {when}. Add \
         them to your {0} configuration: see {page}.",
        when = .0.reverts_when(),
        page = .0.docs_page()
    )]
    RepairWillBeUndone(Installer),
    #[error(
        "{0} will restore its own flags and files {when}. Wait until this command has finished on \
         every control plane node, and only then remove encryption from your {0} configuration as \
         well: see {page}.",
        when = .0.reverts_when(),
        page = .0.docs_page()
    )]
    RollbackWillBeUndone(Installer),
    #[error(
        "If an installer regenerates kubeadm's configuration for this cluster, add the same flags \
         and volumes to the installer's settings. Otherwise its next upgrade will remove them, \
         and kube-apiserver will be unable to read Secrets. See \
         docs/get-started/declared-clusters.md."
    )]
    UnknownInstaller,
}

/// Facts about this node that are available without contacting kube-apiserver, etcd or Vault.
#[derive(Debug, Default)]
pub(super) struct NodeFacts {
    pub(super) has_apiserver: bool,
    /// The path of the daemon's socket. Only set if another KMS plugin responds there.
    pub(super) socket_with_other_plugin: Option<PathBuf>,
    /// Whether kube-apiserver has `--encryption-provider-config`. `None` if its flags cannot be
    /// determined.
    pub(super) has_encryption_config_flag: Option<bool>,
    /// Whether kubeadm's static pod manifest for kube-apiserver exists.
    pub(super) has_manifest: bool,
    /// Another file from which kubelet would start kube-apiserver.
    pub(super) second_manifest: Option<PathBuf>,
    /// The UID that kube-apiserver runs as. Only set if that user is not root and cannot access the
    /// EncryptionConfiguration or the daemon's socket.
    pub(super) user_without_access: Option<u32>,
}

/// Facts gathered from the Kubernetes API before the first step.
#[derive(Debug, Default)]
pub(super) struct ClusterFacts {
    /// Whether Kubernetes is older than [`MIN_MINOR_VERSION`].
    pub(super) is_too_old: bool,
    /// The values of `--resource` that kube-apiserver does not serve.
    pub(super) unknown_resource_options: Vec<UnknownResource>,
    /// Resources in the EncryptionConfiguration on disk that kube-apiserver does not serve.
    pub(super) unknown_resources_in_file: Vec<UnknownResource>,
    /// Why the encryption flags cannot be stored in kubeadm's ConfigMap.
    pub(super) kubeadm_error: Option<KubeadmError>,
    /// Whether the EncryptionConfiguration needs no change, in which case this run is a repair.
    pub(super) is_already_enabled: bool,
    /// The tool that manages this control plane, if one was detected.
    pub(super) installer: Option<Installer>,
}

/// Facts that can delay a step, in addition to those in the [`View`].
#[derive(Debug, Default)]
pub(super) struct Conditions {
    /// The holder of the [restart Lease](super::restart), which allows only one kube-apiserver to
    /// restart at a time. `None` if the Lease is free or this node holds it.
    pub(super) other_lease_holder: Option<LeaseHolder>,
    /// The error from etcd's health check, if the check failed.
    pub(super) etcd_error: Option<String>,
    /// The key ID that this node's daemon reports. `None` if the daemon cannot encrypt.
    pub(super) key_id: Option<String>,
    /// Whether the daemon's socket exists but is not visible inside the kube-apiserver pod.
    pub(super) is_socket_unmounted: bool,
    /// Whether the running kube-apiserver was started from something other than the manifest.
    pub(super) differs_from_manifest: bool,
}

/// The node that holds the restart Lease.
#[derive(Clone, Debug)]
pub(super) struct LeaseHolder {
    /// The address of the node's kube-apiserver.
    pub(super) address: String,
    pub(super) node: String,
    /// Whether the node's restart failed.
    pub(super) has_failed: bool,
}

/// Checks that this node can take part in a rollout.
pub(super) fn check_node(direction: Direction, facts: NodeFacts) -> Result<(), Refusal> {
    if !facts.has_apiserver {
        return Err(Refusal::NoApiServer);
    }
    if let Some(socket) = facts.socket_with_other_plugin {
        return Err(Refusal::OtherPlugin(socket));
    }
    match (direction, facts.has_encryption_config_flag) {
        (Direction::Disable, Some(false)) => return Err(Refusal::NothingToDisable),
        (Direction::Disable, _) => return Ok(()),
        (Direction::Enable, Some(false)) if !facts.has_manifest => return Err(Refusal::NotKubeadm),
        (Direction::Enable, _) => {}
    }
    if let Some(path) = facts.second_manifest {
        return Err(Refusal::SecondManifest(path));
    }
    facts.user_without_access.map_or(Ok(()), |uid| Err(Refusal::NonRoot(uid)))
}

/// Checks that a rollout can finish in this cluster.
pub(super) fn check_cluster(direction: Direction, facts: ClusterFacts) -> Result<(), Refusal> {
    if facts.is_too_old {
        return Err(Refusal::OldKubernetes);
    }
    // A listed custom resource may have objects in etcd even while it is not served.
    let is_listed_custom = |name: &UnknownResource| {
        name.may_be_custom() && facts.unknown_resources_in_file.contains(name)
    };
    if let Some(unknown) =
        facts.unknown_resource_options.into_iter().find(|name| !is_listed_custom(name))
    {
        return Err(Refusal::UnknownResourceOption(unknown));
    }
    // The remaining checks must never prevent a repair or a rollback with `disable`.
    if direction == Direction::Disable || facts.is_already_enabled {
        return Ok(());
    }
    if let Some(installer) = facts.installer {
        return Err(Refusal::Managed(installer));
    }
    if let Some(misspelled) =
        facts.unknown_resources_in_file.into_iter().find(|name| !name.may_be_custom())
    {
        return Err(Refusal::UnknownResourceInFile(misspelled));
    }
    facts.kubeadm_error.map_or(Ok(()), |error| Err(Refusal::Kubeadm(error)))
}

/// Returns a warning if an installer might undo the rollout. `adds_flags` indicates whether the
/// rollout adds the encryption flags to the manifest or to kubeadm's ConfigMap.
pub(super) fn installer_warning(
    direction: Direction,
    installer: Option<Installer>,
    adds_flags: bool,
) -> Option<Warning> {
    match direction {
        Direction::Disable => installer.map(Warning::RollbackWillBeUndone),
        Direction::Enable if adds_flags => {
            Some(installer.map_or(Warning::UnknownInstaller, Warning::RepairWillBeUndone))
        }
        Direction::Enable => None,
    }
}

/// Returns the reason why `step` must wait, or `None` if it can proceed.
pub(super) fn find_blocker(
    step: &Step,
    view: &View<'_>,
    conditions: &Conditions,
) -> Option<Blocker> {
    // These steps never wait, because this node may be unable to read some objects until they are
    // done.
    if matches!(step, Step::Change(NodeChange::CatchUp | NodeChange::AddTemporaryIdentity)) {
        return None;
    }
    // Wait while another node holds the restart Lease. That node might still roll back its
    // manifest, and would then be unable to read objects that were encrypted in the meantime.
    if let Some(LeaseHolder { node, has_failed, .. }) = &conditions.other_lease_holder {
        return Some(if *has_failed {
            Blocker::RestartFailed(node.clone())
        } else {
            Blocker::Restarting(node.clone())
        });
    }

    let Step::Change(change) = step else { return None };
    let is_enabling = view.plan.direction == Direction::Enable;
    match change {
        NodeChange::Restart | NodeChange::Repair if conditions.differs_from_manifest => {
            Some(Blocker::NotFromManifest)
        }
        NodeChange::Restart => health_blocker(view.servers(), conditions),
        NodeChange::AdvanceTo(_) if is_enabling && conditions.is_socket_unmounted => {
            Some(Blocker::SocketNotMounted)
        }
        NodeChange::AdvanceTo(stage) => reload_blocker(view).or_else(|| match *stage {
            // `disable` skips the health check, because operators also use `disable` to recover an
            // unhealthy cluster.
            READ_STAGE if is_enabling => health_blocker(view.servers(), conditions),
            WRITE_STAGE if is_enabling => key_blocker(view, conditions),
            _ => None,
        }),
        NodeChange::Repair
        | NodeChange::CatchUp
        | NodeChange::AddTemporaryIdentity
        | NodeChange::RemoveTemporaryIdentity => None,
    }
}

/// Blocks while a kube-apiserver is not ready or etcd is unhealthy.
fn health_blocker<'a>(
    mut servers: impl Iterator<Item = &'a ApiServer>,
    conditions: &Conditions,
) -> Option<Blocker> {
    let not_ready = servers.find_map(|server| {
        Some(Blocker::NotReady { node: server.name.clone(), checks: server.failed_checks.clone()? })
    });
    not_ready.or_else(|| conditions.etcd_error.clone().map(Blocker::Unavailable))
}

/// Blocks while any kube-apiserver would fail to load a new EncryptionConfiguration.
fn reload_blocker(view: &View<'_>) -> Option<Blocker> {
    view.servers().filter(|server| server.file_hash.is_some()).find_map(|server| {
        if !server.auto_reloads {
            return Some(Blocker::NoAutomaticReload(server.name.clone()));
        }
        server.has_unhealthy_plugin().then(|| Blocker::PluginUnhealthy(server.name.clone()))
    })
}

/// Blocks until every daemon reports the same key ID. A node whose Transit key differs from this
/// node's would be unable to read the objects that this node writes.
fn key_blocker(view: &View<'_>, conditions: &Conditions) -> Option<Blocker> {
    let Some(key_id) = &conditions.key_id else {
        return Some(Blocker::PluginUnhealthy(view.own.name.clone()));
    };
    let key_hash = hash(key_id);
    let providers = view.plan.provider_names();
    let other = view.others.iter().find(|other| {
        providers.iter().any(|provider| other.key_hashes.get(*provider) != Some(&key_hash))
    })?;
    if other.key_hashes.is_empty() {
        return Some(Blocker::UnknownKey(other.name.clone()));
    }
    Some(Blocker::DifferentKey { node: other.name.clone(), key_id: key_id.clone() })
}

/// Whether the `running` kube-apiserver lacks any flag that the `manifest` has, which suggests that
/// the process was not started from that manifest. Flags containing `$(NAME)` are ignored, because
/// kubelet expands such variables before it starts the process.
pub(super) fn differs_from_manifest(manifest: &CommandLine, running: &CommandLine) -> bool {
    let mut flags =
        manifest.0.iter().filter(|argument| argument.starts_with("--") && !argument.contains("$("));
    flags.any(|flag| !running.0.contains(flag))
}

#[cfg(test)]
mod tests;
