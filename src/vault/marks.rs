//! Remembers which Vault clusters have rejected the login or lack a key.
//!
//! If the addresses in `addr` belong to several clusters, their order does not show which one is
//! the original. A node that was initialized instead of joined is a cluster of its own, and may
//! come first. A cluster that has failed gets a *mark*, and [`select`](super::selection::select)
//! *passes over* it for as long as a cluster with a better [`Rank`] works.
//!
//! Time alone ends no mark, because every new test of a cluster delays the calls. A mark ends if:
//!
//! - its cluster passes the test that it had failed,
//! - the configuration is reloaded, or
//! - the cluster in use fails too, and the mark is at least [`MIN_DURATION`] old. The mark of a
//!   rejected login must also have outlasted the delay before the next login.
//!
//! Marks are not saved, and nothing here sends a request.

use std::time::Duration;

use tokio::time::Instant;

use super::auth_method::Fingerprint;
use crate::config::settings::KekSettings;

/// While no cluster works, they take turns no faster than this.
const MIN_DURATION: Duration = Duration::from_secs(30);

/// What a read of a Transit key has shown about the Vault cluster that responded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyEvidence {
    HasKey,
    /// The cluster lacks the key that encrypts.
    LacksPrimaryKey,
    /// A policy denies reading the key that encrypts, and this control plane node has not found
    /// that key in any other cluster.
    DeniesPrimaryKey,
    /// The cluster lacks a key that only decrypts. It may still be the only one that works.
    LacksOtherKey,
    /// The cluster cannot be used now, but may have the key.
    Unusable,
}

/// The marks of the clusters behind one `addr` setting.
#[derive(Clone, Debug, Default)]
pub(super) struct Marks {
    marks: Vec<Mark>,
    /// Increases whenever a mark begins or ends.
    changes: u64,
}

#[derive(Clone, Debug)]
struct Mark {
    cluster_id: String,
    reason: Reason,
    since: Instant,
}

/// Why a cluster has a mark.
#[derive(Clone, Debug)]
pub(super) enum Reason {
    Login(RejectedLogin),
    /// The cluster lacks this key, or denies access to it. If a reload changes the key's settings,
    /// it is tested anew. `is_decisive` is set for [`KeyEvidence::LacksPrimaryKey`].
    Key {
        kek: KekSettings,
        is_decisive: bool,
    },
}

/// A login that a cluster has rejected.
#[derive(Clone, Debug)]
pub(super) struct RejectedLogin {
    /// The error, with advice for the operator.
    pub(super) message: String,
    pub(super) credentials: Option<Fingerprint>,
    /// An earlier login with the same credentials could lock the role.
    pub(super) retry_at: Instant,
}

/// The order of preference among clusters, lowest first.
///
/// A missing primary key weighs most. If the original cluster rejects a revoked credential, the
/// daemon therefore stays there, and reports the credential instead of a lost key. Other evidence
/// about keys weighs least, so that a mistake in a policy or in a second key never moves the calls
/// to a cluster that rejects the login.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    missing_primary_keys: usize,
    has_rejected_login: bool,
    other_key_failures: usize,
}

// === impl Marks ===

impl Marks {
    pub(super) const fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn rank(&self, cluster_id: &str) -> Rank {
        let mut rank = Rank::default();
        for reason in self.reasons(cluster_id) {
            match reason {
                Reason::Key { is_decisive: true, .. } => rank.missing_primary_keys += 1,
                Reason::Login(_) => rank.has_rejected_login = true,
                Reason::Key { is_decisive: false, .. } => rank.other_key_failures += 1,
            }
        }
        rank
    }

    /// Returns why a cluster has marks, oldest first.
    pub(super) fn reasons(&self, cluster_id: &str) -> impl Iterator<Item = &Reason> {
        let marks = self.marks.iter().filter(move |mark| mark.cluster_id == cluster_id);
        marks.map(|mark| &mark.reason)
    }

    pub(super) fn rejected_login(&self, cluster_id: &str) -> Option<&RejectedLogin> {
        self.reasons(cluster_id).find_map(|reason| match reason {
            Reason::Login(login) => Some(login),
            Reason::Key { .. } => None,
        })
    }

    /// Records that a cluster has rejected the login while the daemon had no usable token.
    pub(super) fn record_rejected_login(&mut self, cluster_id: &str, login: RejectedLogin) {
        self.end_if(Mark::is_due);
        self.end_rejected_login(cluster_id);
        self.add(cluster_id, Reason::Login(login));
    }

    pub(super) fn end_rejected_login(&mut self, cluster_id: &str) {
        self.end_if(|mark| mark.cluster_id == cluster_id && mark.is_for_login());
    }

    /// Records what a read of the Transit key of `kek` has shown about a cluster.
    pub(super) fn record_key(
        &mut self,
        cluster_id: &str,
        kek: &KekSettings,
        evidence: KeyEvidence,
    ) {
        match evidence {
            KeyEvidence::HasKey => {
                let has_same_name =
                    |mark: &Mark| mark.key().is_some_and(|key| key.name == kek.name);
                self.end_if(|mark| mark.cluster_id == cluster_id && has_same_name(mark));
            }
            KeyEvidence::Unusable => self.end_if(Mark::is_due),
            KeyEvidence::LacksPrimaryKey
            | KeyEvidence::DeniesPrimaryKey
            | KeyEvidence::LacksOtherKey => {
                let is_decisive = evidence == KeyEvidence::LacksPrimaryKey;
                if evidence != KeyEvidence::LacksOtherKey {
                    self.end_if(Mark::is_due);
                }
                let is_same =
                    |mark: &Mark| mark.cluster_id == cluster_id && mark.key() == Some(kek);
                if !self.marks.iter().any(is_same) {
                    self.add(cluster_id, Reason::Key { kek: kek.clone(), is_decisive });
                }
            }
        }
    }

    /// Ends the marks of all rejected logins, so that the next login starts at the first cluster.
    pub(super) fn end_rejected_logins(&mut self) {
        self.end_if(Mark::is_for_login);
    }

    /// Ends the marks that began no later than `time`.
    pub(super) fn end_older_than(&mut self, time: Instant) {
        self.end_if(|mark| mark.since <= time);
    }

    /// Forgets the clusters that no endpoint reports any more. A load balancer may lead to one of
    /// them again, so a rejected login is remembered until its delay has passed.
    pub(super) fn forget_unlisted(&mut self, is_listed: impl Fn(&str) -> bool) {
        self.end_if(|mark| mark.is_due() && !is_listed(&mark.cluster_id));
    }

    fn add(&mut self, cluster_id: &str, reason: Reason) {
        self.marks.push(Mark { cluster_id: cluster_id.to_owned(), reason, since: Instant::now() });
        self.changes += 1;
    }

    fn end_if(&mut self, has_ended: impl Fn(&Mark) -> bool) {
        let count = self.marks.len();
        self.marks.retain(|mark| !has_ended(mark));
        self.changes += u64::from(self.marks.len() < count);
    }
}

// === impl Mark ===

impl Mark {
    const fn is_for_login(&self) -> bool {
        matches!(self.reason, Reason::Login(_))
    }

    const fn key(&self) -> Option<&KekSettings> {
        if let Reason::Key { kek, .. } = &self.reason { Some(kek) } else { None }
    }

    /// Whether the cluster is worth another test.
    fn is_due(&self) -> bool {
        let may_log_in = match &self.reason {
            Reason::Login(login) => login.retry_at <= Instant::now(),
            Reason::Key { .. } => true,
        };
        may_log_in && self.since.elapsed() >= MIN_DURATION
    }
}

#[cfg(test)]
mod tests;
