//! The rules that choose a control plane node's next step in a [rollout](super). They ensure that
//! every kube-apiserver can read every object at all times.
//!
//! See [`plan`](super::plan) for the terms *plan*, *stage*, *target provider* and *temporary
//! `identity`*, and [`rollout`](super) for the *encryption flags*. *The file* is the
//! EncryptionConfiguration. An object is *stale* if it is not stored with the current provider and
//! key.
//!
//! The tests in `explorer` check every state that two nodes can reach. They model crashes, files
//! that another program reverts, and manifests that lose the encryption flags, as well as nodes
//! that shut down, return or join. Run and update those tests whenever you change a rule. A rule
//! that looks obviously correct can still make objects unreadable, or make a node wait forever.

use std::fmt;
use std::path::PathBuf;

use super::RESTART_LEASE;
use super::plan::{Direction, Removals, RolloutPlan, WRITE_STAGE};
use crate::commands::control_plane::apiservers::{ApiServer, UNKNOWN_KEY_ADVICE};
use crate::commands::control_plane::readability::Unreadable;

/// One node's view of the cluster, from which it chooses its next step.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    /// The plan computed from the EncryptionConfiguration on this node's disk.
    pub(crate) plan: &'a RolloutPlan,
    pub(crate) removals: Removals,
    /// Whether the file on disk changed so recently that a kube-apiserver may not have loaded it
    /// yet.
    pub(crate) is_file_new: bool,
    /// The local kube-apiserver.
    pub(crate) own: &'a ApiServer,
    /// The other kube-apiservers that responded.
    pub(crate) others: &'a [ApiServer],
    /// The nodes whose kube-apiserver did not respond. Such a server might come back with an old
    /// file.
    pub(crate) absent: &'a [String],
    /// Whether this node's manifest is missing flags or volumes that this command can add.
    pub(crate) can_add_flags: bool,
    pub(crate) objects: ObjectSummary,
    /// Whether a scan found no stale objects while the kube-apiservers were using their current
    /// files.
    pub(crate) is_reencrypted: bool,
}

/// How the objects in etcd compare with the EncryptionConfiguration on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ObjectSummary {
    /// Some objects are encrypted, so a kube-apiserver without the encryption flags is already
    /// broken.
    pub(crate) are_encrypted: bool,
    /// Some objects cannot be decrypted with this node's EncryptionConfiguration or daemon.
    pub(crate) are_undecryptable: bool,
    /// Some objects are unencrypted, but cannot be read because their entry in the file has no
    /// `identity` provider.
    pub(crate) need_identity: bool,
}

/// The next action for a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Edit this node's manifest or EncryptionConfiguration.
    Change(NodeChange),
    /// Scan etcd and re-encrypt stale objects.
    Reencrypt,
    /// Wait until the blocker clears.
    Blocked(Blocker),
    /// The goal has been reached.
    Done,
}

/// A step that edits a file of kube-apiserver on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeChange {
    /// Add the encryption flags to this node's manifest, which restarts kube-apiserver.
    Restart,
    /// Restore lost encryption flags. Unlike [`Self::Restart`], this step does not wait for a
    /// healthy cluster, because kube-apiserver is already unable to read the encrypted objects, and
    /// only a restart can fix that.
    Repair,
    /// Replace the file on this node with the plan's file for the given stage.
    AdvanceTo(usize),
    /// Skip directly to the file at [`WRITE_STAGE`], because another node already writes with the
    /// target provider.
    CatchUp,
    /// Temporarily add `identity`, so that unencrypted objects can be read and re-encrypted.
    AddTemporaryIdentity,
    /// Restore the file as it was before the temporary `identity` was added.
    RemoveTemporaryIdentity,
}

/// Why a node cannot take its next step. The `Display` output is shown to the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Blocker {
    /// The listed nodes are at an earlier stage than this node.
    Behind(Vec<String>),
    /// kube-apiserver is not responding on the listed nodes.
    Absent(Vec<String>),
    /// The named node has not yet loaded a recently changed file.
    NotLoadedYet(String),
    /// The local kube-apiserver has rejected the `file` on disk. `backup` is a copy of the file that
    /// it still uses, if there is one.
    FileRejected { file: PathBuf, backup: Option<PathBuf> },
    /// The named node has loaded a file that is not part of this rollout.
    DifferentFile(String),
    /// The local kube-apiserver is not using the file on disk, and restarting it would be unsafe.
    FileNotInUse,
    /// This node cannot decrypt some objects in etcd.
    Undecryptable,
    /// The next file would remove a provider that these objects need, or might need.
    ProviderInUse(Vec<Unreadable>),
    /// The next file would remove a provider of these resources, which are in another etcd cluster.
    NotScanned(Vec<String>),
    /// The local kube-apiserver lacks the encryption flags, and this command cannot add them.
    NoFlags,
    /// The running kube-apiserver was not started from kubeadm's manifest.
    NotFromManifest,
    /// The daemon's socket is not mounted in the kube-apiserver pod.
    SocketNotMounted,
    /// The named node is restarting its kube-apiserver, and holds the [restart
    /// Lease](super::restart).
    Restarting(String),
    /// The named node still holds the restart Lease because its restart failed.
    RestartFailed(String),
    /// A kube-apiserver is failing readiness checks.
    NotReady { node: String, checks: String },
    /// kube-apiserver on the named node does not reload its EncryptionConfiguration.
    NoAutomaticReload(String),
    /// A KMS plugin on the named node is unhealthy.
    PluginUnhealthy(String),
    /// The daemon on `node` does not report the same key ID as the local daemon, which reports
    /// `key_id`.
    DifferentKey { node: String, key_id: String },
    /// The kube-apiserver on this node has no metric with a key ID.
    UnknownKey(String),
    /// The cluster could not be observed, or etcd or the daemon is unhealthy.
    Unavailable(String),
}

// === impl View ===

impl View<'_> {
    /// Decides what this node does next.
    pub(crate) fn next_step(&self) -> Step {
        let furthest = self.servers().filter_map(|server| self.stage_of(server)).max();
        if self.plan.current_stage < WRITE_STAGE && furthest >= Some(WRITE_STAGE) {
            return Step::Change(NodeChange::CatchUp);
        }
        if let Some(other) = self.others.iter().find(|server| self.has_unknown_file(server)) {
            let may_still_reload = self.is_file_new || other.file_hash == self.own.file_hash;
            return Step::Blocked(if may_still_reload {
                Blocker::NotLoadedYet(other.name.clone())
            } else {
                Blocker::DifferentFile(other.name.clone())
            });
        }

        if self.can_add_flags {
            return self.step_for_missing_flags();
        }
        if self.own.file_hash.is_none() {
            return Step::Blocked(Blocker::NoFlags);
        }

        let has_loaded_temporary_identity =
            self.own.file_hash.as_ref().is_some_and(|hash| self.plan.is_temporary_file(hash));
        if self.has_unknown_file(self.own)
            || (self.plan.has_temporary_identity() && !has_loaded_temporary_identity)
        {
            return Step::Blocked(Blocker::NotLoadedYet(self.own.name.clone()));
        }
        if self.objects.need_identity && self.plan.lacks_identity() {
            return Step::Change(NodeChange::AddTemporaryIdentity);
        }
        if !self.absent.is_empty() {
            return Step::Blocked(Blocker::Absent(self.absent.to_vec()));
        }

        // Go at least as far as the most advanced node, so that all nodes end with the same file.
        // That node may be past this node's last stage if the operator asked only that node to
        // remove a provider.
        self.step_toward(self.plan.last_stage(self.removals).max(furthest.unwrap_or_default()))
    }

    /// Chooses the step for a node whose manifest lacks flags. After a restart, kube-apiserver uses
    /// the file on disk regardless of what it used before, so that file must be safe to load.
    fn step_for_missing_flags(&self) -> Step {
        if self.has_unknown_file(self.own) {
            return Step::Blocked(Blocker::FileNotInUse);
        }
        if self.own.file_hash.is_none() {
            if self.objects.are_undecryptable {
                return Step::Blocked(Blocker::Undecryptable);
            }
            let has_other_without_flags = self.others.iter().any(|other| other.file_hash.is_none());
            let would_break_others = has_other_without_flags && !self.plan.writes_unencrypted;
            if would_break_others && !self.objects.are_encrypted {
                return Step::Blocked(Blocker::FileNotInUse);
            }
            // Until it restarts, this kube-apiserver may write an unencrypted object at any moment.
            // The file therefore needs `identity`, or that object would be unreadable after the
            // restart.
            if self.plan.lacks_identity() {
                return Step::Change(NodeChange::AddTemporaryIdentity);
            }
            if self.objects.are_encrypted {
                return Step::Change(NodeChange::Repair);
            }
        }
        if !self.absent.is_empty() {
            return Step::Blocked(Blocker::Absent(self.absent.to_vec()));
        }
        Step::Change(NodeChange::Restart)
    }

    /// Chooses the next step toward the stage `last`. Waits if any kube-apiserver is behind this
    /// node.
    fn step_toward(&self, last: usize) -> Step {
        let Self { plan, .. } = self;
        let is_last = plan.current_stage >= last;
        let is_behind = |server: &&ApiServer| match &server.file_hash {
            // A kube-apiserver without a file writes objects unencrypted, so it is up to date only
            // if the goal of the rollout is to leave everything unencrypted.
            None => plan.direction == Direction::Enable || !plan.ends_unencrypted,
            Some(hash) => {
                let must_restore_original =
                    is_last && !plan.has_temporary_identity() && plan.is_temporary_file(hash);
                plan.stage_of(hash) < Some(plan.current_stage) || must_restore_original
            }
        };

        let behind: Vec<_> =
            self.others.iter().filter(is_behind).map(|other| other.name.clone()).collect();
        if !behind.is_empty() {
            return Step::Blocked(Blocker::Behind(behind));
        }
        if is_behind(&self.own) {
            return Step::Blocked(Blocker::NotLoadedYet(self.own.name.clone()));
        }

        if !is_last && plan.current_stage < WRITE_STAGE {
            Step::Change(NodeChange::AdvanceTo(plan.current_stage + 1))
        } else if !self.is_reencrypted {
            Step::Reencrypt
        } else if !is_last {
            Step::Change(NodeChange::AdvanceTo(plan.current_stage + 1))
        } else if plan.has_temporary_identity() {
            Step::Change(NodeChange::RemoveTemporaryIdentity)
        } else {
            Step::Done
        }
    }

    /// Iterates over all responding kube-apiservers, starting with the local one.
    pub(crate) fn servers(&self) -> impl Iterator<Item = &ApiServer> {
        std::iter::once(self.own).chain(self.others)
    }

    /// Returns the stage of the file that `server` has loaded. Returns `None` if the server has
    /// no file, or if its file is not in the plan.
    pub(crate) fn stage_of(&self, server: &ApiServer) -> Option<usize> {
        self.plan.stage_of(server.file_hash.as_ref()?)
    }

    /// Whether `server` has loaded a file that is not in the plan.
    fn has_unknown_file(&self, server: &ApiServer) -> bool {
        server.file_hash.is_some() && self.stage_of(server).is_none()
    }
}

// === impl NodeChange ===

impl NodeChange {
    /// The EncryptionConfiguration that this change installs. `None` if the change edits the
    /// manifest, or if `plan` has no such file.
    pub(crate) fn next_file(self, plan: &RolloutPlan) -> Option<Vec<u8>> {
        match self {
            Self::Restart | Self::Repair => None,
            Self::AdvanceTo(stage) => plan.text_at(stage).map(String::into_bytes),
            Self::CatchUp => plan.text_at(WRITE_STAGE).map(String::into_bytes),
            Self::AddTemporaryIdentity => plan.with_temporary_identity().map(String::into_bytes),
            Self::RemoveTemporaryIdentity => plan.without_temporary_identity(),
        }
    }

    /// Whether the next file lacks a provider that the current one has.
    pub(crate) fn removes_provider(self) -> bool {
        match self {
            Self::AdvanceTo(stage) => stage > WRITE_STAGE,
            Self::RemoveTemporaryIdentity => true,
            Self::Restart | Self::Repair | Self::CatchUp | Self::AddTemporaryIdentity => false,
        }
    }
}

// === impl Blocker ===

impl Blocker {
    /// Whether the blocker requires operator action, as opposed to clearing over time.
    pub(crate) fn needs_operator(&self) -> bool {
        matches!(
            self,
            Self::DifferentFile(_)
                | Self::FileRejected { .. }
                | Self::FileNotInUse
                | Self::Undecryptable
                | Self::ProviderInUse(_)
                | Self::NotScanned(_)
                | Self::NoFlags
                | Self::NotFromManifest
                | Self::SocketNotMounted
        )
    }
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Behind(nodes) => write!(
                f,
                "kube-apiserver on {} has not reached this step yet. It will catch up \
                 automatically if this command is also running there",
                nodes.join(", ")
            ),
            Self::Absent(nodes) => write!(
                f,
                "kube-apiserver on {} is not responding. Unless it is restarting, start it or \
                 check its log. If the node has been permanently removed, delete its Node object \
                 or, in a cluster without Nodes, its `apiserver-…` Lease in kube-system",
                nodes.join(", ")
            ),
            Self::NotLoadedYet(node) => write!(
                f,
                "kube-apiserver on {node} has not loaded the changed EncryptionConfiguration yet. \
                 Reloading takes up to a minute once the file is on that node. If it takes \
                 longer, check the kube-apiserver log"
            ),
            Self::FileRejected { file, backup } => {
                write!(
                    f,
                    "kube-apiserver on this node has rejected {}, and still uses the previous \
                     file. Do not restart kube-apiserver, because it may fail to start. Its log \
                     has the reason, after \"error processing encryption config file\". To return \
                     to the previous file, ",
                    file.display()
                )?;
                match backup {
                    Some(backup) => write!(f, "run `cp {} {}`", backup.display(), file.display()),
                    None => write!(f, "undo the last edit, or restore your own copy"),
                }
            }
            Self::DifferentFile(node) => write!(
                f,
                "kube-apiserver on {node} has loaded a different EncryptionConfiguration than the \
                 one on this node. If a rollout was interrupted, finish it first: run the command \
                 in the first line of the newer file on every node, with --apply. However, if that \
                 command is `disable` and you want to keep encryption, copy the newer file to \
                 every node, and run `enable`. If a file was edited, merge the files so that each \
                 provider appears exactly once, and copy the result to every node. kube-apiserver \
                 cannot start with two KMS providers of the same name. If the files are identical, \
                 check the kube-apiserver log on {node}"
            ),
            Self::ProviderInUse(objects) => write!(
                f,
                "no provider was removed, because that could make these objects unreadable: {}. \
                 Make kube-apiserver serve their API, so that they can be rewritten. If they are \
                 left over from a removed API, and belong to no other program, delete them from \
                 etcd",
                objects.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
            ),
            Self::NotScanned(resources) => write!(
                f,
                "no provider was removed, because objects in a separate etcd cluster may still \
                 need it: {}. Write them again with kubectl, or wait until Events have expired \
                 (--event-ttl, one hour by default). Then generate the next file with --print, and \
                 install it on every node",
                resources.join(", ")
            ),
            Self::FileNotInUse => write!(
                f,
                "kube-apiserver is not using the EncryptionConfiguration on this node, and \
                 restarting it with that file could make Secrets unreadable. Restore the file \
                 that kube-apiserver has loaded. If it has not loaded any, move the file \
                 elsewhere"
            ),
            Self::Undecryptable => write!(
                f,
                "etcd contains objects that this node's EncryptionConfiguration or daemon cannot \
                 decrypt, so restarting kube-apiserver would not help. Copy the \
                 EncryptionConfiguration from a working node, and check it with `vault-kms-proxy \
                 scan --verify`"
            ),
            Self::NoFlags => write!(
                f,
                "kube-apiserver on this node runs without an EncryptionConfiguration, and this \
                 command can only add the flags to a kubeadm static pod. Use the tool that \
                 manages kube-apiserver to add the flags shown by `vault-kms-proxy enable \
                 --print`"
            ),
            Self::NotFromManifest => write!(
                f,
                "the running kube-apiserver was not started from kubeadm's manifest, so editing \
                 the manifest would have no effect. If the manifest has just changed, wait for \
                 the restart. Otherwise, manually add the flags shown by `vault-kms-proxy enable \
                 --print`, and use --no-flags"
            ),
            Self::SocketNotMounted => write!(
                f,
                "the daemon's socket is not visible in the kube-apiserver pod. Mount the \
                 directory shown by `vault-kms-proxy enable --print`"
            ),
            Self::Restarting(node) => write!(f, "{node} is restarting its kube-apiserver first"),
            Self::RestartFailed(node) => write!(
                f,
                "kube-apiserver on {node} did not start with the encryption flags, so no other \
                 node will restart. See this command's output on {node} for the cause. If that \
                 node no longer exists, run `kubectl -n kube-system delete lease {RESTART_LEASE}`"
            ),
            Self::NotReady { node, checks } => {
                write!(f, "kube-apiserver on {node} is not ready (failed checks: {checks})")
            }
            Self::NoAutomaticReload(node) => write!(
                f,
                "kube-apiserver on {node} is missing \
                 --encryption-provider-config-automatic-reload. On a kubeadm cluster, running \
                 this command on {node} adds the flag"
            ),
            Self::PluginUnhealthy(node) => write!(
                f,
                "a KMS plugin on {node} is unhealthy, so kube-apiserver would reject a new \
                 EncryptionConfiguration. Run `vault-kms-proxy status` on {node}"
            ),
            Self::DifferentKey { node, key_id } => write!(
                f,
                "the daemon on {node} does not report the key {key_id}. If this persists for \
                 several minutes, compare the `key_id` in `vault-kms-proxy status` on each node"
            ),
            Self::UnknownKey(node) => write!(
                f,
                "kube-apiserver on {node} does not report which key it uses. {UNKNOWN_KEY_ADVICE}"
            ),
            Self::Unavailable(cause) => f.write_str(cause),
        }
    }
}

#[cfg(test)]
mod explorer;
#[cfg(test)]
mod fixture_tests;
#[cfg(test)]
pub(super) mod tests;
