//! Decides whether the Transit key in Vault is the Kubernetes cluster's own key.
//!
//! A control plane node that has used the key compares Vault's list of versions with its record
//! (see `history`). This file has the rules for what the record cannot decide: a node that has no
//! record yet, and a record that is of the wrong key. Both rely on the `knownKeys` setting, and on
//! the [`Topology`] of the addresses.
//!
//! The functions here send no request and change no state.

use super::history::History;
use super::rotation::KeyVersion;
use crate::config::settings::{KekSettings, KnownVersion};
use crate::health::diagnosis::ProblemKind;
use crate::transit::{KeyMetadata, Topology};

/// Why the daemon does not know that Vault's key is the right one, and so does not encrypt with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unidentified {
    /// The key contradicts its entry in `knownKeys`. `closest` is the newest listed version that is
    /// not newer than the entry's.
    Contradicted { closest: KeyVersion },
    /// The key that this node has used contradicts the entry, whatever Vault has now.
    UsedOtherKey,
    /// This node has neither a record nor an entry, and the addresses lead to several clusters.
    SeveralClusters(Topology),
    /// This node has no record, and a cluster that may be the original has rejected the login. The
    /// credential and the entry could both have been taken from a rebuilt Vault.
    LoginRejected(Topology),
    /// This node has no record, and the policy denies the read that could identify the key.
    Unreadable,
}

/// Returns why a node that has never seen the key of `kek` must not adopt the `listed` one.
pub(crate) fn of_new_key(
    kek: &KekSettings,
    listed: &KeyMetadata,
    topology: Topology,
) -> Option<Unidentified> {
    let Some(known) = kek.known_version else {
        return topology.has_several_clusters().then_some(Unidentified::SeveralClusters(topology));
    };
    if let Some(contradicted) = contradiction(known, listed) {
        return Some(contradicted);
    }

    let (selected, earlier) = topology.split_at_selected()?;
    let may_be_original = earlier.iter().any(|cluster| {
        cluster.has_rejected_login && cluster.endpoints.len() >= selected.endpoints.len()
    });
    may_be_original.then_some(Unidentified::LoginRejected(topology))
}

/// Like [`of_new_key`], for a token that may encrypt, but not read the key.
pub(super) fn of_unreadable_key(kek: &KekSettings, topology: &Topology) -> Option<Unidentified> {
    let needs_read = kek.known_version.is_some() || topology.has_several_clusters();
    needs_read.then_some(Unidentified::Unreadable)
}

/// Checks whether `listed` contradicts the `known` version.
///
/// A key whose oldest listed version is newer proves nothing, because the known one may have been
/// archived or trimmed. A key that was created again lists version 1.
pub(super) fn contradiction(known: KnownVersion, listed: &KeyMetadata) -> Option<Unidentified> {
    let (&number, &created) = listed.versions.range(..=known.number).next_back()?;
    let closest = KeyVersion { number, created };
    (closest != known.into()).then_some(Unidentified::Contradicted { closest })
}

/// Whether `history` shows that its key has or once had the `known` version. If Vault lacks that
/// version, it is then lost, which is no reason to stop using the other versions.
///
/// `is_retired` is whether the operator has accepted the loss of a version, which removes the
/// version from the record.
pub(super) fn has_had_version(
    history: &History,
    known: KnownVersion,
    is_retired: impl Fn(KeyVersion) -> bool,
) -> bool {
    let version = KeyVersion::from(known);
    let mut earlier = history.record.versions.range(..known.number);
    let has_earlier_version = earlier.next().is_some_and(|(_, created)| *created <= known.created);
    history.version(known.number) == Some(version)
        || history.lost_versions().any(|lost| lost == version)
        || (has_earlier_version && is_retired(version))
}

/// Whether a recorded version cannot belong to a key that has the `known` version. A record that
/// merely ends before that version may be outdated.
pub(super) fn conflicts_with_record(history: &History, known: KnownVersion) -> bool {
    let closest = history.record.versions.range(..=known.number).next_back();
    closest.is_some_and(|(number, created)| {
        if *number == known.number { *created != known.created } else { *created > known.created }
    })
}

/// Whether a cluster is to blame for having `listed` instead of the recorded key.
///
/// A key that was created again is newer than the original. If `listed` is older, this node may be
/// the one that has used the wrong key, so it must stop instead of returning to that key.
pub(super) fn is_wrong_key(kek: &KekSettings, history: &History, listed: &KeyMetadata) -> bool {
    if let Some(known) = kek.known_version {
        if contradiction(known, listed).is_some() {
            return true;
        }
        if KeyVersion::from(known).is_listed_in(listed) {
            return false;
        }
    }
    let Some((oldest, created)) = listed.versions.first_key_value() else { return false };
    let counterpart = history.record.versions.range(oldest..).next();
    // The versions of a key in an HSM have no creation time.
    counterpart.is_some_and(|(_, recorded)| recorded.0 > 0 && created > recorded)
}

impl From<KnownVersion> for KeyVersion {
    fn from(KnownVersion { number, created }: KnownVersion) -> Self {
        Self { number, created }
    }
}

// === impl Unidentified ===

impl Unidentified {
    pub(crate) const fn kind(&self) -> ProblemKind {
        match self {
            Self::Contradicted { .. } | Self::UsedOtherKey => ProblemKind::KeyMismatch,
            Self::SeveralClusters(_) | Self::LoginRejected(_) => ProblemKind::KeyUnidentified,
            Self::Unreadable => ProblemKind::PolicyDenied,
        }
    }

    /// Describes the problem of `kek`, its effect, and what to do.
    pub(crate) fn describe(&self, kek: &KekSettings) -> String {
        let KekSettings { name, mount, transit_key, .. } = kek;
        let entry = kek.known_version.map(|known| known.to_entry(name)).unwrap_or_default();
        let never_used = "this node has never used the key, and does not encrypt with it";
        match self {
            Self::Contradicted { closest } => format!(
                "the Transit key {mount}/{transit_key} is not the one that `knownKeys` names, so \
                 this node does not encrypt with it. The entry is {entry}, but Vault has {}. \
                 Either the entry is wrong, or Vault has another key of that name. {CHECK_ENTRY}",
                describe_version(*closest)
            ),
            Self::UsedOtherKey => format!(
                "the key that this node has used is not the one that `knownKeys` names ({entry}), \
                 so this node does not encrypt with it. Either the entry is wrong, or this node \
                 has used the wrong key. {CHECK_ENTRY}"
            ),
            Self::SeveralClusters(topology) => format!(
                "{never_used}, because `addr` leads to several Vault clusters ({}). Run \
                 `vault-kms-proxy status` on an older control plane node to find the original. \
                 List only that cluster in `addr`, or add the key's entry to `knownKeys` unless the \
                 key is in an HSM. Then reload the daemon. See docs/incidents/lost-key.md",
                list_clusters(topology)
            ),
            Self::LoginRejected(topology) => format!(
                "{never_used}, because `addr` leads to several Vault clusters ({}), and the one \
                 that has rejected the login may be the original. Correct the credential, or list \
                 only the original cluster in `addr`, and reload the daemon. See \
                 docs/incidents/lost-key.md",
                list_clusters(topology)
            ),
            Self::Unreadable => format!(
                "{never_used}, because it must first read the key to identify it. That applies if \
                 the key has an entry in `knownKeys`, or if `addr` leads to several Vault \
                 clusters. Grant read on {mount}/keys/{transit_key}"
            ),
        }
    }
}

const CHECK_ENTRY: &str = "Do not change the entry to match Vault. Compare it with the entry on a \
    node where `vault-kms-proxy scan --verify` passes, and see docs/incidents/lost-key.md";

fn describe_version(KeyVersion { number, created }: KeyVersion) -> String {
    if created.0 < 0 {
        return "a key in an HSM, which needs no entry".to_owned();
    }
    format!("v{number} with the creation time {}", created.0)
}

fn list_clusters(topology: &Topology) -> String {
    let clusters = topology.clusters.iter().map(|cluster| {
        let remark = if cluster.has_rejected_login { ", which has rejected the login" } else { "" };
        format!("one at {cluster}{remark}")
    });
    clusters.collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests;
