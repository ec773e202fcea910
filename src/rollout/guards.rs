//! The checks that refuse a rollout before it changes anything, or hold back one of its steps.
//!
//! A guard can only delay the step that the [`rules`](super::rules) have chosen. It never chooses another one, so it
//! cannot undermine the safety that their tests show.

use std::path::PathBuf;

use super::files::{Direction, READ, WRITE};
use super::kubeadm::KubeadmError;
use super::restart::Turn;
use super::rules::{Blocker, Step, View};
use crate::control_plane::MIN_MINOR_VERSION;
use crate::control_plane::apiservers::ApiServer;
use crate::control_plane::discovery::UnknownResource;
use crate::control_plane::installer::Installer;
use crate::control_plane::manifest::CommandLine;
use crate::encryption_config::hash;

/// Why a rollout cannot begin.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "this node has no kube-apiserver. To prepare a new control plane node, copy vault-plugin.yaml \
         and the EncryptionConfiguration from an existing one, and enable vault-kms-proxy.service"
    )]
    NoApiServer,
    #[error(
        "kube-apiserver on this node is not kubeadm's static pod, so this command cannot add its \
         flags. Add the flags and the file that `vault-kms-proxy enable --print` shows with the tool \
         that starts kube-apiserver. Then run this command again, with --kubeconfig if necessary"
    )]
    NotKubeadm,
    #[error(
        "{0} also defines kube-apiserver, and kubelet starts every file in that directory, so it may \
         ignore the edited manifest. Move the file to another directory. kubelet then stops \
         kube-apiserver, so run `systemctl restart kubelet` right afterwards"
    )]
    SecondManifest(PathBuf),
    #[error(
        "kube-apiserver runs as user {0}, who cannot read the EncryptionConfiguration or connect to \
         the daemon, so it would not start. Install the file that `vault-kms-proxy enable --print` \
         shows with access for that user. Set SocketGroup and SocketMode=0660 in \
         vault-kms-proxy.socket, start it, and run this command again"
    )]
    NonRoot(u32),
    #[error(
        "kube-apiserver on this node runs without an EncryptionConfiguration, so there is nothing to \
         disable here. If it has lost its flags, run `vault-kms-proxy enable --apply` first"
    )]
    NothingToDisable,
    #[error("kube-apiserver uses {0}. Omit --file")]
    OtherFile(PathBuf),
    #[error(
        "this command needs Kubernetes 1.{MIN_MINOR_VERSION} or later. With earlier versions, apply \
         the files that --print shows one at a time"
    )]
    OldKubernetes,
    #[error(
        "--resource: {0} is not a resource. Use a name that `kubectl api-resources -o name` prints"
    )]
    UnknownOption(UnknownResource),
    #[error(
        "the EncryptionConfiguration names {0}, which is not a resource, so nothing would be \
         encrypted for it. Remove the name on every control plane node. To encrypt the intended \
         resource, run this command with --resource"
    )]
    UnknownInFile(UnknownResource),
    #[error(
        "{0} manages this control plane, and would undo changes to kube-apiserver's flags and files \
         {when}. kube-apiserver could then not read the encrypted Secrets. Nothing was changed. \
         Declare encryption in the configuration of {0} instead: see {page}",
        when = .0.next_run(),
        page = .0.page()
    )]
    Managed(Installer),
    #[error(transparent)]
    Kubeadm(KubeadmError),
}

/// Why the changes of a rollout may not last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Warning {
    #[error(
        "This command restores the encryption flags, but {0} will remove them again {when}. Add them \
         to the configuration of {0}: see {page}.",
        when = .0.next_run(),
        page = .0.page()
    )]
    RepairWillBeUndone(Installer),
    #[error(
        "{0} will restore its own flags and files {when}. After this command has finished on every \
         control plane node, and not earlier, remove encryption from the configuration of {0} as \
         well: see {page}.",
        when = .0.next_run(),
        page = .0.page()
    )]
    RollbackWillBeUndone(Installer),
    #[error(
        "If an installer regenerates kubeadm's configuration for this cluster, give it the same flags \
         and volumes. Otherwise its next upgrade removes them, and kube-apiserver cannot read \
         Secrets. See docs/get-started/declared-clusters.md."
    )]
    UnknownInstaller,
}

/// What is known about this node without contacting a server.
#[derive(Debug, Default)]
pub(super) struct NodeFacts {
    pub(super) has_apiserver: bool,
    /// Whether kube-apiserver has the flag for a file. `None` if its flags cannot be seen.
    pub(super) has_file_flag: Option<bool>,
    /// Whether kubeadm's manifest exists.
    pub(super) has_manifest: bool,
    /// Another file from which kubelet would start kube-apiserver.
    pub(super) second_manifest: Option<PathBuf>,
    /// The user of kube-apiserver, if that is not root and lacks access to the file or the socket.
    pub(super) user_without_access: Option<u32>,
}

/// What the Kubernetes API shows before the first step.
#[derive(Debug, Default)]
pub(super) struct ClusterFacts {
    pub(super) minor_version: Option<u32>,
    /// The value of `--resource`, if it is unknown.
    pub(super) unknown_option: Option<UnknownResource>,
    pub(super) unknown_in_file: Vec<UnknownResource>,
    /// Why the flags could not be stored in kubeadm's ConfigMap.
    pub(super) kubeadm_error: Option<KubeadmError>,
    /// Whether the file needs no change, so that the command only repairs.
    pub(super) is_already_enabled: bool,
    pub(super) installer: Option<Installer>,
}

/// What can hold back a step, in addition to the [`View`].
#[derive(Debug, Default)]
pub(super) struct Conditions {
    /// The holder of the Lease for restarts, if that is another node.
    pub(super) other_turn: Option<Turn>,
    /// Why etcd is unhealthy.
    pub(super) etcd_error: Option<String>,
    /// The key ID of this node's daemon. `None` if it cannot encrypt.
    pub(super) key_id: Option<String>,
    pub(super) is_socket_hidden: bool,
    pub(super) is_foreign_process: bool,
}

pub(super) fn check_node(direction: Direction, facts: NodeFacts) -> Result<(), Refusal> {
    if !facts.has_apiserver {
        return Err(Refusal::NoApiServer);
    }
    match (direction, facts.has_file_flag) {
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

pub(super) fn check_cluster(direction: Direction, facts: ClusterFacts) -> Result<(), Refusal> {
    if facts.minor_version.is_some_and(|minor| minor < MIN_MINOR_VERSION) {
        return Err(Refusal::OldKubernetes);
    }
    if let Some(unknown) = facts.unknown_option {
        return Err(Refusal::UnknownOption(unknown));
    }
    // Nothing else may prevent a repair, or a rollback.
    if direction == Direction::Disable || facts.is_already_enabled {
        return Ok(());
    }
    if let Some(installer) = facts.installer {
        return Err(Refusal::Managed(installer));
    }
    if let Some(misspelt) = facts.unknown_in_file.into_iter().find(|name| !name.may_be_custom()) {
        return Err(Refusal::UnknownInFile(misspelt));
    }
    facts.kubeadm_error.map_or(Ok(()), |error| Err(Refusal::Kubeadm(error)))
}

/// What to tell the operator about a rollout that was not refused. `adds_flags` is whether it adds the encryption flags
/// to the manifest or to kubeadm's ConfigMap.
pub(super) fn warning(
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

/// Why `step` must wait. `None` if it may be taken.
pub(super) fn hold(step: &Step, view: &View<'_>, conditions: &Conditions) -> Option<Blocker> {
    // These steps only let this node read more.
    if matches!(step, Step::CatchUp | Step::AddTemporaryIdentity) {
        return None;
    }
    // That node may still roll back its manifest, so no node may start to encrypt.
    if let Some(Turn { node, has_failed, .. }) = &conditions.other_turn {
        return Some(match has_failed {
            true => Blocker::RestartFailed(node.clone()),
            false => Blocker::Restarting(node.clone()),
        });
    }
    let is_enabling = view.files.direction == Direction::Enable;
    match step {
        Step::Restart | Step::Repair if conditions.is_foreign_process => {
            Some(Blocker::NotFromManifest)
        }
        Step::Restart => unhealthy(view.servers(), conditions),
        Step::Write(_) if is_enabling && conditions.is_socket_hidden => {
            Some(Blocker::SocketNotMounted)
        }
        Step::Write(position) => cannot_reload(view).or_else(|| match *position {
            // `disable` is also the way out for a cluster that is not healthy.
            READ if is_enabling => unhealthy(view.servers(), conditions),
            WRITE if is_enabling => different_key(view, conditions),
            _ => None,
        }),
        _ => None,
    }
}

fn unhealthy<'a>(
    mut servers: impl Iterator<Item = &'a ApiServer>,
    conditions: &Conditions,
) -> Option<Blocker> {
    let not_ready = servers.find_map(|server| {
        Some(Blocker::NotReady { node: server.name.clone(), checks: server.failed_checks.clone()? })
    });
    not_ready.or_else(|| conditions.etcd_error.clone().map(Blocker::Unavailable))
}

fn cannot_reload(view: &View<'_>) -> Option<Blocker> {
    view.servers().filter(|server| server.file_hash.is_some()).find_map(|server| {
        if !server.reloads {
            return Some(Blocker::NoAutomaticReload(server.name.clone()));
        }
        server.has_unhealthy_plugin().then(|| Blocker::PluginUnhealthy(server.name.clone()))
    })
}

/// Another node whose daemon has a different key could not read what this node would write.
fn different_key(view: &View<'_>, conditions: &Conditions) -> Option<Blocker> {
    let Some(key_id) = &conditions.key_id else {
        return Some(Blocker::PluginUnhealthy(view.own.name.clone()));
    };
    let key_hash = hash(key_id);
    let provider = &view.files.provider_name;
    let other =
        view.others.iter().find(|other| other.key_hashes.get(provider) != Some(&key_hash))?;
    Some(Blocker::DifferentKey { node: other.name.clone(), key_id: key_id.clone() })
}

/// Whether the `running` kube-apiserver lacks a flag of the `manifest`. kubelet expands `$(NAME)`, so such flags are not
/// compared.
pub(super) fn is_foreign_process(manifest: &CommandLine, running: &CommandLine) -> bool {
    let mut flags = manifest.0.iter().filter(|word| word.starts_with("--") && !word.contains("$("));
    flags.any(|flag| !running.0.contains(flag))
}

#[cfg(test)]
mod tests;
