//! What a node does next, so that every kube-apiserver can always read every object.
//!
//! The tests explore every state that two nodes can reach, with crashes, restored files, lost flags, and nodes that go
//! off, return or join. Change a rule only together with them: obvious rules have made objects unreadable, or waited
//! forever.

use std::fmt;

use super::files::{Direction, Removals, Sequence, WRITE};
use super::restart::LEASE;
use crate::control_plane::apiservers::ApiServer;

/// What a node knows when it decides.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    /// The files that follow from the one on this node's disk.
    pub(crate) files: &'a Sequence,
    pub(crate) removals: Removals,
    /// Whether that file has changed so recently that a kube-apiserver may not have loaded it yet.
    pub(crate) is_file_new: bool,
    /// The kube-apiserver of this node.
    pub(crate) own: &'a ApiServer,
    /// The other kube-apiservers that respond.
    pub(crate) others: &'a [ApiServer],
    /// The nodes whose kube-apiserver does not respond, and could return with an old file.
    pub(crate) absent: &'a [String],
    /// Whether this command can add missing flags or volumes to the manifest of this node.
    pub(crate) can_add_flags: bool,
    pub(crate) objects: Objects,
    /// Whether a scan found no stale object while the kube-apiservers used their present files.
    pub(crate) is_reencrypted: bool,
}

/// What etcd contains, compared with the file on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Objects {
    /// Some objects are encrypted, so a kube-apiserver without its flags is already broken.
    pub(crate) are_encrypted: bool,
    /// The file or the daemon of this node cannot decrypt some objects.
    pub(crate) are_undecryptable: bool,
    /// Some objects are unencrypted although their entry has no `identity`.
    pub(crate) need_identity: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Add the flags to the manifest of this node, which restarts its kube-apiserver.
    Restart,
    /// The same for a kube-apiserver that already cannot read the objects, so that a restart can do no harm.
    Repair,
    /// Replace the file on this node with the one at this position.
    Write(usize),
    /// Write the file at [`WRITE`] at once, because another node already writes with the new provider.
    CatchUp,
    AddTemporaryIdentity,
    RemoveTemporaryIdentity,
    Reencrypt,
    Blocked(Blocker),
    Done,
}

/// Why a node cannot take its next step. `Display` explains it to the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Blocker {
    /// These nodes have not reached the file of this node.
    Behind(Vec<String>),
    Absent(Vec<String>),
    /// This node has not loaded a file that has just changed.
    NotLoadedYet(String),
    DifferentFile(String),
    /// The kube-apiserver of this node does not use the file on its disk, and a restart would be unsafe.
    FileNotInUse,
    Undecryptable,
    /// The kube-apiserver of this node has no flags, and this command cannot add them.
    NoFlags,
    /// The running kube-apiserver was not started from kubeadm's manifest.
    NotFromManifest,
    SocketNotMounted,
    /// This node holds the Lease for restarts.
    Restarting(String),
    /// This node holds the Lease after a failed restart.
    RestartFailed(String),
    NotReady {
        node: String,
        checks: String,
    },
    NoAutomaticReload(String),
    PluginUnhealthy(String),
    DifferentKey {
        node: String,
        key_id: String,
    },
    /// The cluster could not be observed, or etcd or the daemon is unhealthy.
    Unavailable(String),
}

// === impl View ===

impl View<'_> {
    /// Decides what this node does next.
    pub(crate) fn next_step(&self) -> Step {
        let furthest = self.servers().filter_map(|server| self.position(server)).max();
        if self.files.current < WRITE && furthest >= Some(WRITE) {
            return Step::CatchUp;
        }
        if let Some(other) = self.others.iter().find(|server| self.has_unknown_file(server)) {
            let may_follow = self.is_file_new || other.file_hash == self.own.file_hash;
            return Step::Blocked(match may_follow {
                true => Blocker::NotLoadedYet(other.name.clone()),
                false => Blocker::DifferentFile(other.name.clone()),
            });
        }
        if self.can_add_flags {
            return self.step_for_flags();
        }
        if self.own.file_hash.is_none() {
            return Step::Blocked(Blocker::NoFlags);
        }
        let has_loaded_identity =
            self.own.file_hash.as_ref().is_some_and(|hash| self.files.is_temporary(hash));
        if self.has_unknown_file(self.own)
            || (self.files.has_temporary_identity() && !has_loaded_identity)
        {
            return Step::Blocked(Blocker::NotLoadedYet(self.own.name.clone()));
        }
        if self.objects.need_identity && self.files.lacks_identity() {
            return Step::AddTemporaryIdentity;
        }
        if !self.absent.is_empty() {
            return Step::Blocked(Blocker::Absent(self.absent.to_vec()));
        }
        // A node follows the others even if only they were asked to remove a provider.
        self.step_towards(self.files.last(self.removals).max(furthest.unwrap_or_default()))
    }

    /// A restart makes kube-apiserver use the file on this node, whatever it used before.
    fn step_for_flags(&self) -> Step {
        if self.has_unknown_file(self.own) {
            return Step::Blocked(Blocker::FileNotInUse);
        }
        if self.own.file_hash.is_none() {
            if self.objects.are_undecryptable {
                return Step::Blocked(Blocker::Undecryptable);
            }
            let has_other_without_flags = self.others.iter().any(|other| other.file_hash.is_none());
            let would_break_others = has_other_without_flags && !self.files.writes_unencrypted;
            if would_break_others && !self.objects.are_encrypted {
                return Step::Blocked(Blocker::FileNotInUse);
            }
            // Until the restart, this kube-apiserver may write an unencrypted object at any moment.
            if self.files.lacks_identity() {
                return Step::AddTemporaryIdentity;
            }
            if self.objects.are_encrypted {
                return Step::Repair;
            }
        }
        if !self.absent.is_empty() {
            return Step::Blocked(Blocker::Absent(self.absent.to_vec()));
        }
        Step::Restart
    }

    /// Moves one file closer to `last` when no kube-apiserver is behind.
    fn step_towards(&self, last: usize) -> Step {
        let Self { files, .. } = self;
        let is_last = files.current >= last;
        let is_behind = |server: &&ApiServer| match &server.file_hash {
            // Without a file, it already behaves as `disable` intends.
            None => files.direction == Direction::Enable || !files.ends_unencrypted,
            Some(hash) => {
                let must_restore =
                    is_last && !files.has_temporary_identity() && files.is_temporary(hash);
                files.position(hash) < Some(files.current) || must_restore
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
        if !is_last && files.current < WRITE {
            Step::Write(files.current + 1)
        } else if !self.is_reencrypted {
            Step::Reencrypt
        } else if !is_last {
            Step::Write(files.current + 1)
        } else if files.has_temporary_identity() {
            Step::RemoveTemporaryIdentity
        } else {
            Step::Done
        }
    }

    pub(crate) fn servers(&self) -> impl Iterator<Item = &ApiServer> {
        std::iter::once(self.own).chain(self.others)
    }

    pub(crate) fn position(&self, server: &ApiServer) -> Option<usize> {
        self.files.position(server.file_hash.as_ref()?)
    }

    fn has_unknown_file(&self, server: &ApiServer) -> bool {
        server.file_hash.is_some() && self.position(server).is_none()
    }
}

// === impl Blocker ===

impl Blocker {
    /// Whether waiting will not help.
    pub(crate) fn needs_operator(&self) -> bool {
        matches!(
            self,
            Self::DifferentFile(_)
                | Self::FileNotInUse
                | Self::Undecryptable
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
                "kube-apiserver on {} has not reached this step yet. It follows automatically if this \
                 command is also running there",
                nodes.join(", ")
            ),
            Self::Absent(nodes) => write!(
                f,
                "kube-apiserver on {} does not respond. If it is not restarting, start it or check its \
                 log. If the node is gone for good, delete its Node, or in a cluster without Nodes its \
                 Lease `apiserver-…` in kube-system",
                nodes.join(", ")
            ),
            Self::NotLoadedYet(node) => write!(
                f,
                "kube-apiserver on {node} has not loaded the changed EncryptionConfiguration yet. That \
                 takes up to a minute after the file is on its node. If it takes longer, check its log"
            ),
            Self::DifferentFile(node) => write!(
                f,
                "kube-apiserver on {node} has loaded a different EncryptionConfiguration than the file \
                 on this node. If the files differ, append the providers of one to the other, and copy \
                 the result to every node. If they are identical, check the log of that kube-apiserver"
            ),
            Self::FileNotInUse => write!(
                f,
                "kube-apiserver does not use the EncryptionConfiguration on this node, and a restart \
                 with it could make Secrets unreadable. Restore the file that it uses. If it uses \
                 none, move the file away"
            ),
            Self::Undecryptable => write!(
                f,
                "etcd contains objects that this node's EncryptionConfiguration or daemon cannot \
                 decrypt, so restarting kube-apiserver would not help. Copy the file from a working \
                 node, and check with `vault-kms-proxy scan --verify`"
            ),
            Self::NoFlags => write!(
                f,
                "kube-apiserver on this node runs without an EncryptionConfiguration, and this command \
                 can add the flags only to kubeadm's static pod. Add the flags that `vault-kms-proxy \
                 enable --print` shows with the tool that starts kube-apiserver"
            ),
            Self::NotFromManifest => write!(
                f,
                "the running kube-apiserver was not started from kubeadm's manifest, so editing the \
                 manifest would have no effect. If the manifest has just changed, wait for the restart. \
                 Otherwise add the flags that `vault-kms-proxy enable --print` shows yourself, and \
                 use --no-flags"
            ),
            Self::SocketNotMounted => write!(
                f,
                "kube-apiserver's pod cannot see the daemon's socket. Mount the directory that \
                 `vault-kms-proxy enable --print` shows"
            ),
            Self::Restarting(node) => write!(f, "{node} is restarting its kube-apiserver first"),
            Self::RestartFailed(node) => write!(
                f,
                "kube-apiserver on {node} did not start with the encryption flags, so no other node \
                 restarts. The output on {node} shows why. If that node is gone, run `kubectl -n \
                 kube-system delete lease {LEASE}`"
            ),
            Self::NotReady { node, checks } => {
                write!(f, "kube-apiserver on {node} is not ready (failed checks: {checks})")
            }
            Self::NoAutomaticReload(node) => write!(
                f,
                "kube-apiserver on {node} lacks --encryption-provider-config-automatic-reload. With \
                 kubeadm, this command adds it when it runs on {node}"
            ),
            Self::PluginUnhealthy(node) => write!(
                f,
                "a KMS plugin on {node} is unhealthy, so its kube-apiserver would reject a new file. \
                 Run `vault-kms-proxy status` on {node}"
            ),
            Self::DifferentKey { node, key_id } => write!(
                f,
                "the daemon on {node} does not report the key {key_id}. If this lasts for minutes, \
                 compare the `key_id` in `vault-kms-proxy status` on each node"
            ),
            Self::Unavailable(cause) => f.write_str(cause),
        }
    }
}

#[cfg(test)]
mod explorer;
#[cfg(test)]
pub(super) mod tests;
