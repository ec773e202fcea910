//! The `enable` and `disable` commands, which move a running Kubernetes cluster from one encryption
//! provider to another without failing any API request.
//!
//! A *rollout* is the process of turning encryption on or off on all control plane nodes. There is
//! no coordinator: the operator runs the same command on every node, and each node makes its own
//! decisions. In a loop, the [`observer`] observes the cluster, the [`rules`] choose a step, the
//! [`guards`] may delay that step, and the [`executor`] performs it.
//!
//! Throughout this module, *the file* is the EncryptionConfiguration, a *node* is a control plane
//! node, and `identity` is the Kubernetes provider that stores objects unencrypted. The *encryption
//! flags* are kube-apiserver's `--encryption-provider-config` and
//! `--encryption-provider-config-automatic-reload`.
//!
//! | Module | Role |
//! |---|---|
//! | [`plan`] | Computes the plan: a sequence of EncryptionConfigurations (pure) |
//! | [`desired_manifest`] | Computes the static pod manifest with the encryption flags (pure) |
//! | [`desired_kubeadm_config`] | Computes the change to kubeadm's ConfigMap (pure) |
//! | [`rules`] | Chooses the next step (pure, and model checked for two nodes) |
//! | [`guards`] | Rejects a rollout or delays a step (pure) |
//! | [`driver`] | Runs the loop, with its timeouts and retries |
//! | [`observer`] | Gathers the facts for the rules and guards (read-only) |
//! | [`executor`], [`restart`] | Perform the steps |
//! | [`cleanup`] | Removes the old values from etcd's database files, after `enable` |
//! | [`write_etc_kubernetes`] | Contains every write to `/etc/kubernetes` |
//! | [`systemd`] | Controls the units, and logs changes in the journal |
//! | [`preview`], [`describe`] | Produce the preview and the progress messages |

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use self::desired_kubeadm_config::KubeadmError;
use self::desired_manifest::EditError;
use self::guards::Refusal;
use self::plan::{Direction, Goal, PlanError, Removals, RolloutPlan};
use self::restart::RestartError;
use self::rules::{Blocker, Step};
use crate::commands::control_plane::command_line::{ENCRYPTION_CONFIG_FLAG, RELOAD_FLAG};
use crate::commands::control_plane::daemon_client::DaemonError;
use crate::commands::control_plane::drift::DriftCheck;
use crate::commands::control_plane::kubernetes::ApiError;
use crate::commands::control_plane::node::LocalNode;
use crate::commands::control_plane::{self, Location};
use crate::commands::encryption_config::resource_list::ResourceList;
use crate::commands::etcd::EtcdError;
use crate::commands::reencrypt::{self, Limits, engine};
use crate::config::settings::Settings;

pub(crate) mod cleanup;
mod describe;
pub(crate) mod desired_kubeadm_config;
pub(crate) mod desired_manifest;
pub(crate) mod driver;
mod executor;
pub(crate) mod guards;
pub(crate) mod observer;
pub(crate) mod plan;
pub(crate) mod preview;
pub(crate) mod restart;
pub(crate) mod rules;
pub(crate) mod systemd;
mod write_etc_kubernetes;

/// The interval between observations of the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The name of the [restart Lease](restart) in `kube-system`.
const RESTART_LEASE: &str = "vault-kms-proxy-restart";

/// The change that the operator requested.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) direction: Direction,
    /// The Kubernetes resources, such as `secrets`, whose entries in the EncryptionConfiguration
    /// change.
    pub(crate) resources: ResourceList,
    /// The name of the daemon's KMS provider. `None` keeps the name that is already in the
    /// EncryptionConfiguration.
    pub(crate) provider_name: Option<String>,
    /// The providers to remove after the objects have been re-encrypted.
    pub(crate) removals: Removals,
}

/// The options of `enable` and `disable`.
#[derive(Debug)]
pub(crate) struct Options<'a> {
    pub(crate) request: Request,
    pub(crate) settings: &'a Settings,
    /// Where to find the EncryptionConfiguration, the kubeconfig and etcd.
    pub(crate) location: Location,
    pub(crate) limits: Limits,
    /// Whether this command may edit the encryption flags in kube-apiserver's manifest and in
    /// kubeadm's ConfigMap. `--no-flags` turns this off.
    pub(crate) manages_flags: bool,
    /// Whether to stop and enable the systemd units of the vault-kms-proxy OS package.
    pub(crate) manages_units: bool,
    /// Whether to leave the [`cleanup`] to a later run.
    pub(crate) skips_cleanup: bool,
}

/// How a rollout ended on this node.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The rollout reached its goal.
    Finished {
        /// The result of the final scan.
        result: Box<engine::Summary>,
        /// Whether the EncryptionConfiguration still contains a KMS provider.
        has_kms_provider: bool,
        cleanup: cleanup::Outcome,
        /// Whether this run permanently removed the `identity` provider.
        removed_identity: bool,
        /// Remaining drift: the ways in which the control plane still differs from its intended
        /// encryption setup.
        drift: DriftCheck,
    },
    /// The command timed out waiting for `blocker` to clear. The operator must rerun the command on
    /// `nodes`.
    Blocked { blocker: Blocker, nodes: Vec<String>, drift: DriftCheck },
    /// Some objects could not be re-encrypted.
    Incomplete(Box<engine::Summary>),
}

/// An error that stops a rollout.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    ControlPlane(#[from] control_plane::Error),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("{path}: {source}")]
    Plan { path: PathBuf, source: PlanError },
    #[error(
        "cannot edit the kube-apiserver manifest: {0}. Manually add the lines shown by \
         `vault-kms-proxy enable --print`, then rerun this command with --no-flags"
    )]
    Manifest(#[from] EditError),
    #[error(transparent)]
    Kubeadm(#[from] KubeadmError),
    #[error(transparent)]
    Restart(#[from] RestartError),
    #[error(transparent)]
    Reencrypt(#[from] reencrypt::Error),
    #[error(
        "another program has changed {0}. If Puppet or a similar tool manages this file, pause \
         that tool during the rollout, then update its source to match the generated file"
    )]
    FileChanged(PathBuf),
    /// A check of the stored objects has failed. Unlike other observations, it takes a scan or a
    /// request for each resource, so it is retried only a few times.
    #[error(transparent)]
    ObjectCheck(Box<Error>),
    #[error(
        "the kube-apiservers changed or responded too slowly after each scan of etcd, so its result \
         could not be used. Check that they are healthy"
    )]
    Unsettled,
    #[error(
        "the step {0:?} does not apply to this node, and was not taken. Please report this bug"
    )]
    ImpossibleStep(Step),
    #[error(
        "cannot verify that this node can decrypt the objects in etcd, because Vault is \
         unavailable"
    )]
    VaultUnavailable,
    #[error("`systemctl {arguments}` failed: {source}. See `journalctl -u vault-kms-proxy`")]
    Systemctl { arguments: String, source: io::Error },
}

control_plane::convert_errors!(Error: ApiError, EtcdError, DaemonError);

/// The output of `--print`.
pub(crate) struct NextFile {
    /// The next EncryptionConfiguration, which may contain static keys (such as `aescbc` keys).
    /// `None` if the rollout needs no further change to the file.
    pub(crate) text: Option<Vec<u8>>,
    /// Whether the next file removes a provider, in which case objects must be re-encrypted first.
    pub(crate) removes_provider: bool,
    /// The encryption flags, with their values.
    pub(crate) flags: [String; 2],
    /// The directories that the kube-apiserver pod must mount.
    pub(crate) directories: [PathBuf; 2],
    /// Set if this node's flags cannot be read, in which case [`Self::flags`] has the default path.
    pub(crate) inspection_error: Option<control_plane::Error>,
}

/// Computes the EncryptionConfiguration that follows the current one. The current file is read from
/// `explicit_path` if that is set, and from this node's usual location otherwise. Does not contact
/// any server.
///
/// # Errors
/// Fails if the current file cannot be read, or if it cannot be changed safely.
pub(crate) fn next_file(
    request: &Request,
    explicit_path: Option<&Path>,
    socket: &Path,
) -> Result<NextFile, Error> {
    let node = match explicit_path {
        Some(_) => LocalNode::without_inspection(explicit_path, socket),
        None => LocalNode::inspect(None, socket)?,
    };
    let current = match explicit_path {
        Some(_) => node.require_file()?.text,
        None => node.read_file()?.map_or(plan::UNENCRYPTED.into(), |file| file.text),
    };

    let plan = request.compute_plan(&current, &node)?;
    let next_stage = plan.current_stage + 1;
    let text = if next_stage <= plan.last_stage(request.removals) {
        plan.text_at(next_stage).map(String::into_bytes)
    } else {
        plan.without_temporary_identity()
    };

    // A file given on the command line may be a working copy. The flags must point to the installed
    // file instead, so look up its path.
    let (installed_path, inspection_error) = match LocalNode::inspect(None, socket) {
        Ok(installed) => (installed.file, None),
        Err(error) => (control_plane::paths::ENCRYPTION_CONFIG.into(), Some(error)),
    };
    Ok(NextFile {
        text,
        inspection_error,
        removes_provider: next_stage > plan::WRITE_STAGE || plan.has_temporary_identity(),
        flags: [
            format!("--{ENCRYPTION_CONFIG_FLAG}={}", installed_path.display()),
            format!("--{RELOAD_FLAG}=true"),
        ],
        directories: [&installed_path, socket].map(|path| path.parent().unwrap_or(path).to_owned()),
    })
}

// === impl Request ===

impl Request {
    /// Computes the rollout plan for `node`, starting from the EncryptionConfiguration `current`.
    fn compute_plan(&self, current: &[u8], node: &LocalNode) -> Result<RolloutPlan, Error> {
        let goal = Goal {
            direction: self.direction,
            resources: &self.resources,
            socket: &node.socket.to_string_lossy(),
            provider_name: self.provider_name.as_deref(),
        };
        RolloutPlan::new(current, goal)
            .and_then(|plan| plan.check(self.removals).map(|()| plan))
            .map_err(|source| Error::Plan { path: node.file.clone(), source })
    }
}
