//! `enable` and `disable`: move a running cluster from one provider to another without a failed request.
//!
//! The same command runs on every control plane node, and each node decides for itself. In a loop, the [`driver`]
//! observes the cluster, the [`rules`] choose a step, the [`guards`] may hold it back, and the driver performs it.
//!
//! | Module | Role |
//! |---|---|
//! | [`files`], [`manifest`], [`kubeadm`] | Pure edits of the EncryptionConfiguration, the manifest and kubeadm's ConfigMap |
//! | [`rules`] | The next step. Pure, and checked by exploring every state of two nodes |
//! | [`guards`] | What refuses a rollout or delays a step. Pure |
//! | [`driver`], [`restart`], [`host`] | Observation and effects |
//! | [`preview`], [`describe`] | What would change, and the progress messages |

use std::io;
use std::path::{Path, PathBuf};

use self::files::{Direction, Goal, Removals, Sequence, SequenceError};
use self::guards::Refusal;
use self::kubeadm::KubeadmError;
use self::manifest::EditError;
use self::restart::RestartError;
use self::rules::Blocker;
use crate::config::settings::Settings;
use crate::control_plane::daemon::DaemonError;
use crate::control_plane::drift::Drift;
use crate::control_plane::kubernetes::ApiError;
use crate::control_plane::manifest::{FILE_FLAG, RELOAD_FLAG};
use crate::control_plane::node::Node;
use crate::control_plane::{self, Location};
use crate::etcd::EtcdError;
use crate::reencrypt::engine::{self, Limits};

mod describe;
pub(crate) mod driver;
pub(crate) mod files;
pub(crate) mod guards;
pub(crate) mod host;
pub(crate) mod kubeadm;
pub(crate) mod manifest;
pub(crate) mod preview;
pub(crate) mod restart;
pub(crate) mod rules;

/// What the operator has asked for.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) direction: Direction,
    /// The resource whose entry in the EncryptionConfiguration changes.
    pub(crate) resource: String,
    /// The name of the daemon's provider. `None` keeps the one in the file.
    pub(crate) provider_name: Option<String>,
    pub(crate) removals: Removals,
}

#[derive(Debug)]
pub(crate) struct Options<'a> {
    pub(crate) request: Request,
    pub(crate) settings: &'a Settings,
    pub(crate) location: Location,
    pub(crate) limits: Limits,
    /// Whether to edit kube-apiserver's manifest and kubeadm's ConfigMap.
    pub(crate) manages_flags: bool,
    /// Whether to enable the package's systemd units.
    pub(crate) manages_units: bool,
}

#[derive(Debug)]
pub(crate) enum Outcome {
    Finished {
        /// The last scan.
        result: Box<engine::Outcome>,
        /// Whether the file still names any KMS plugin.
        has_kms_provider: bool,
        /// Whether etcd's files may still contain objects that were unencrypted before this run.
        leaves_unencrypted_revisions: bool,
        /// Whether this run removed `identity` for good.
        removed_identity: bool,
        /// Drift that this command could not repair.
        drift: Vec<Drift>,
    },
    /// The command gave up waiting, and must be run on these `nodes`.
    Blocked { blocker: Blocker, nodes: Vec<String>, drift: Vec<Drift> },
    /// Some objects could not be re-encrypted.
    Incomplete(Box<engine::Outcome>),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    ControlPlane(#[from] control_plane::Error),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("{path}: {source}")]
    Sequence { path: PathBuf, source: SequenceError },
    #[error(
        "kube-apiserver's manifest cannot be edited: {0}. Add the lines that `vault-kms-proxy enable \
         --print` shows yourself, and run this command with --no-flags"
    )]
    Manifest(#[from] EditError),
    #[error(transparent)]
    Kubeadm(#[from] KubeadmError),
    #[error(transparent)]
    Restart(#[from] RestartError),
    #[error(transparent)]
    Reencrypt(#[from] engine::Error),
    #[error(
        "another program has changed {0}. If Puppet or a similar tool manages this file, pause it, \
         and afterwards update its source to match the generated file"
    )]
    FileChanged(PathBuf),
    #[error("Vault does not respond, so it is unknown whether this node can decrypt the objects")]
    VaultUnavailable,
    #[error("some {0} are still unencrypted, so the temporary `identity` provider must stay")]
    StillUnencrypted(String),
    #[error("`systemctl {arguments}` failed: {source}. See `journalctl -u vault-kms-proxy`")]
    Systemctl { arguments: String, source: io::Error },
}

control_plane::convert_errors!(Error: ApiError, EtcdError, DaemonError);

/// What `--print` shows.
pub(crate) struct NextFile {
    /// The file that follows the current one. It may contain static keys. `None` if the current one is the last.
    pub(crate) text: Option<String>,
    /// Whether the next file removes a provider, so that objects must be re-encrypted first.
    pub(crate) removes_provider: bool,
    /// The flags that kube-apiserver needs.
    pub(crate) flags: [String; 2],
    /// The directories that its pod must mount.
    pub(crate) directories: [PathBuf; 2],
}

/// Computes the file that follows from the `named` one, or from that of this node. Contacts no server.
pub(crate) fn next_file(
    request: &Request,
    named: Option<&Path>,
    socket: &Path,
) -> Result<NextFile, Error> {
    let node = Node::inspect(named, socket).unwrap_or_else(|_| Node::unknown(named, socket));
    let current = match named {
        Some(_) => node.require_file()?.text,
        None => node.read_file()?.map_or(files::UNENCRYPTED.to_owned(), |file| file.text),
    };
    let sequence = request.sequence(&current, &node)?;
    let next = sequence.current + 1;
    let text = match next <= sequence.last(request.removals) {
        true => sequence.text(next),
        false => sequence.without_temporary_identity().map(str::to_owned),
    };
    // A file that was named for this command may be a working copy.
    let installed = match named {
        Some(_) => Node::inspect(None, socket).unwrap_or_else(|_| Node::unknown(None, socket)).file,
        None => node.file,
    };
    Ok(NextFile {
        text,
        removes_provider: next > files::WRITE || sequence.has_temporary_identity(),
        flags: [format!("--{FILE_FLAG}={}", installed.display()), format!("--{RELOAD_FLAG}=true")],
        directories: [&installed, socket].map(|path| path.parent().unwrap_or(path).to_owned()),
    })
}

// === impl Request ===

impl Request {
    /// The files that follow from `current` on this `node`.
    fn sequence(&self, current: &str, node: &Node) -> Result<Sequence, Error> {
        let goal = Goal {
            direction: self.direction,
            resource: &self.resource,
            socket: &node.socket.to_string_lossy(),
            provider_name: self.provider_name.as_deref(),
        };
        Sequence::new(current, goal)
            .and_then(|sequence| sequence.check(self.removals).map(|()| sequence))
            .map_err(|source| Error::Sequence { path: node.file.clone(), source })
    }
}
