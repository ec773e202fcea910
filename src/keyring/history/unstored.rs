//! Keeps a version from encrypting if Vault has provably not stored it.
//!
//! If the commit of a rotation fails, OpenBao keeps the new version in the memory of its active
//! node. That version is in no backup, and disappears with the next restart or election. The proof
//! is a standby that has replicated everything, and still lacks the version. A standby that does
//! not respond, or that lags, proves nothing, and delays no rotation.

use serde::{Deserialize, Serialize};

use super::{History, LossCheck};
use crate::keyring::rotation::{KeyVersion, newest_version};
use crate::transit::KeyMetadata;

/// The versions above `newest_stored`, up to `newest`, exist only on Vault's active node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UnstoredVersions {
    pub newest_stored: u32,
    pub newest: KeyVersion,
}

/// What a standby that has caught up shows about the newest version on the active node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::keyring) enum Storage {
    Stored(KeyVersion),
    Unstored(UnstoredVersions),
}

// === impl Storage ===

impl Storage {
    /// Compares the `newest` version on the active node with the key on a `standby`. Returns `None`
    /// if the `active` node no longer has that newest version, or if the standby has another key.
    pub(in crate::keyring) fn of(
        newest: KeyVersion,
        active: &KeyMetadata,
        standby: &KeyMetadata,
    ) -> Option<Self> {
        let stored = newest_version(standby).filter(|stored| stored.is_listed_in(active))?;
        if newest_version(active) != Some(newest) {
            None
        } else if stored == newest {
            Some(Self::Stored(newest))
        } else {
            Some(Self::Unstored(UnstoredVersions { newest_stored: stored.number, newest }))
        }
    }
}

// === impl UnstoredVersions ===

impl UnstoredVersions {
    pub(super) fn contains(self, version: KeyVersion) -> bool {
        (self.newest_stored + 1..=self.newest.number).contains(&version.number)
    }

    /// Whether the proof is outdated, because the key has changed to the `listed` one. `is_due` is
    /// whether the activation delay of a version has passed.
    ///
    /// A later rotation may have failed too, so the standbys get its delay to show that.
    fn is_outdated(self, listed: &KeyMetadata, is_due: impl Fn(KeyVersion) -> bool) -> bool {
        let is_later = |version: KeyVersion| version.number > self.newest.number;
        !self.newest.is_listed_in(listed)
            || newest_version(listed).is_some_and(|version| is_later(version) && is_due(version))
    }
}

// === impl History ===

impl History {
    /// Whether the standbys have yet to show that `version` is stored.
    pub(in crate::keyring) fn is_storage_unconfirmed(&self, version: KeyVersion) -> bool {
        self.confirmed_stored != Some(version)
    }

    pub(super) fn is_unstored(&self, version: KeyVersion) -> bool {
        self.record.unstored.is_some_and(|unstored| unstored.contains(version))
    }

    /// Applies what the standbys have shown, if anything, after the metadata has been updated.
    /// `minimum` is the oldest version that may encrypt.
    pub(in crate::keyring) fn observe_storage(
        &mut self,
        storage: Option<Storage>,
        minimum: u32,
        is_due: impl Fn(KeyVersion) -> bool,
    ) {
        match storage {
            Some(Storage::Stored(version)) => {
                self.confirmed_stored = Some(version);
                self.record.unstored.take_if(|unstored| unstored.newest.number <= version.number);
            }
            Some(Storage::Unstored(unstored)) => self.record.unstored = Some(unstored),
            None => {}
        }

        // If the version has disappeared, the proof must last until that loss has been recorded.
        let has_new_proof = matches!(storage, Some(Storage::Unstored(_)));
        let is_list_accepted = self.loss_check() == LossCheck::Complete;
        if let Some(listed) = self.metadata.as_ref().filter(|_| is_list_accepted && !has_new_proof)
        {
            self.record.unstored.take_if(|unstored| unstored.is_outdated(listed, is_due));
        }
        // The request that raises the minimum also stores the key with all its versions.
        self.record.unstored.take_if(|unstored| unstored.newest_stored < minimum);
        if let Some(unstored) = self.record.unstored {
            self.forbid_versions_above(unstored.newest_stored);
        }
    }

    /// Returns the versions that are not stored, unless the key has been rotated again since.
    pub(in crate::keyring) fn unstored_versions(&self) -> Option<UnstoredVersions> {
        let newest = newest_version(self.metadata.as_ref()?)?;
        self.record.unstored.filter(|unstored| newest.number <= unstored.newest.number)
    }
}
