//! The rules of a rollout: what a node does next, so that every kube-apiserver can always read every object.
//!
//! Each node decides for itself, from what all kube-apiservers show. The tests explore every state that
//! two nodes can reach, with crashes, restored files, and nodes that go off, return or join. Change a rule only
//! together with them: the obvious rules have made objects unreadable, or waited for ever.

pub mod files;
pub mod kubeadm;
pub mod manifest;

use files::{FIRST, Files, READ, WRITE};

/// What a node sees before it decides.
#[derive(Debug)]
pub struct View<'a> {
    /// The files that follow from the one on this node's disk.
    pub files: &'a Files,
    /// The kube-apiserver of this node.
    pub own: &'a Server,
    /// The other kube-apiservers that answer.
    pub others: &'a [Server],
    /// Whether the manifest of this node lacks a flag or a volume.
    pub lacks_flags: bool,
    /// Which kube-apiserver does not answer, but may continue with its old file.
    pub off: Option<&'a str>,
    /// Why a kube-apiserver would not load another file.
    pub problem: Option<&'a str>,
    /// Whether a control-plane node has no kube-apiserver any more. Its Node lasts longer than its Lease.
    pub is_node_missing: bool,
    /// Whether all objects were rewritten while the kube-apiservers used their present files.
    pub is_rewritten: bool,
    /// Whether to remove the providers of other plugins.
    pub clean: bool,
    /// Whether a timer runs this, and not a person. It never begins, and never removes a provider.
    pub is_unattended: bool,
}

/// What a kube-apiserver shows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Server {
    /// Its host and port.
    pub name: String,
    /// The SHA-256 of the file that it uses. `None` if it has no flag for one, and so stores plain text.
    pub loaded: Option<String>,
}

/// What a node has to do next.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// Give the kube-apiserver of this node its flags, when no other one restarts.
    Restart,
    /// Replace the file on this node by that with this number.
    Write(usize),
    /// Let kube-apiserver write the objects again that need another provider or key.
    Rewrite,
    /// A kube-apiserver has to do something first.
    Wait(String),
    /// A person has to do something first.
    Stop(String),
    Done,
}

const OTHER_FILE: &str = "uses another file than this node. Add the providers of one file to the end of the other \
    one, write a new comment into it, copy it to every node, and run this command again";

const NOT_IN_USE: &str = "kube-apiserver does not use the file on this node, and a restart with it could make \
    Secrets unreadable. Put back the one that it uses; if it uses none, move the file away";

const NOT_BEGUN: &str = "nobody has given this goal for the file on this node; if the file is right, run this \
    command by hand";

const NODE_MISSING: &str = "a control-plane node has no kube-apiserver. If it returns with its old file, the others \
    cannot read what it writes. Start it, or delete its Node: see `kubectl get nodes`";

// === impl View ===

impl View<'_> {
    /// Decides what this node does next.
    pub fn next(&self) -> Step {
        let Self { files, own, others, .. } = *self;
        let all = || others.iter().chain([own]);
        let number = |server: &Server| files.number(server.loaded.as_ref()?);
        let is_unknown = |server: &Server| server.loaded.is_some() && number(server).is_none();

        // Somebody already writes with the new provider, and this node may be unable to read that.
        if files.present < WRITE && all().any(|it| number(it) >= Some(WRITE)) {
            return Step::Write(WRITE);
        }
        if let Some(other) = others.iter().find(|it| is_unknown(it)) {
            return Step::Stop(format!("{} {OTHER_FILE}", other.name));
        }

        // With a restart, kube-apiserver begins to use the file on this node.
        if self.lacks_flags {
            let is_plain = |server: &Server| server.loaded.is_none();
            let is_early = is_plain(own) && others.iter().any(is_plain) && !files.is_plain;
            return match self.off {
                _ if is_early || is_unknown(own) => Step::Stop(NOT_IN_USE.to_owned()),
                Some(why) => Step::Wait(why.to_owned()),
                None => Step::Restart,
            };
        }

        // A person or an earlier release may already have written the file of the goal.
        let removal = files.next_removal(self.clean).filter(|_| !self.is_unattended);
        let has_begun = all().any(|it| number(it) > Some(FIRST));
        let must_begin = files.present == FIRST
            && (!files.encrypts_with_target || removal.is_some() || has_begun);
        if must_begin && self.is_unattended {
            return Step::Stop(NOT_BEGUN.to_owned());
        }

        if let Some(why) = self.off.or(self.problem) {
            return Step::Wait(why.to_owned());
        }
        if let Some(behind) = all().find(|it| number(it) < Some(files.present)) {
            return Step::Wait(format!(
                "{} loads its next file within a minute after this command has written it there",
                behind.name
            ));
        }
        match removal {
            _ if must_begin => Step::Write(READ),
            _ if files.present == READ => Step::Write(WRITE),
            Some(_) if self.is_node_missing => Step::Stop(NODE_MISSING.to_owned()),
            _ if !self.is_rewritten => Step::Rewrite,
            Some(next) => Step::Write(next),
            None => Step::Done,
        }
    }
}

#[cfg(test)]
mod tests;
