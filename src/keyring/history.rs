//! Records the versions of a Transit key, and how this control plane node has used them.
//!
//! Vault's active node is the authority on which versions exist, and [`History`] records every
//! version that it lists. A standby's list is recorded in only two cases: when a new version from
//! that list has been used to encrypt, and when only standbys have responded for ten minutes. The
//! module `loss` compares each new list with the recorded versions, and decides what is lost. The
//! module `unstored` holds back a version that the active node lists, but has failed to store.
//!
//! `docs/development/keys.md` defines the states of a version, such as *archived*, *trimmed* and
//! *lost*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::rotation::{self, KeyVersion};
use crate::clock::{UnixSeconds, node_time};
use crate::transit::{KeyMetadata, VaultCiphertext};
use loss::Detection;
use migration::Fault;

pub(super) use loss::{
    CONFIRMATION_DELAY, Comparison, LastCopies, LossCheck, LossSign, Reading, is_other_key,
};
pub(super) use migration::deserialize_record;
pub(super) use unstored::{Storage, UnstoredVersions};

mod loss;
mod migration;
mod unstored;

const SECONDS_PER_HOUR: i64 = 3_600;

/// Everything that this control plane node has observed about the versions of a Transit key.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The state that is saved in `state.json`. Its `canaries` field is filled in only when saving.
    pub(super) record: KeyRecord,
    /// The *canary*: a ciphertext of a fixed test value, kept from a self-test of the newest
    /// version that has been used. It contains no secret.
    ///
    /// If another Vault cluster starts responding, its key must decrypt the canary to prove that it
    /// is the same key. Comparing creation times is not enough, because automation can create keys
    /// in two clusters within the same second. The canary also identifies a key that the policy does
    /// not allow to be read.
    pub(super) canary: Option<VaultCiphertext>,
    /// The current metadata, limited to the listed versions that can be trusted. `None` until the
    /// metadata has been fetched.
    pub(super) metadata: Option<KeyMetadata>,
    detection: Detection,
    /// The newest version that a standby has shown to be stored.
    confirmed_stored: Option<KeyVersion>,
}

/// The form in which a [`History`] is saved in `state.json`. It must survive an upgrade and a
/// downgrade, so fields can be added but not changed or removed. Every field is optional, because
/// format 2 began with fewer of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct KeyRecord {
    /// The recorded versions and their creation times. A version moves from here to `lost` if it
    /// disappears when Vault is restored from a backup.
    ///
    /// The map is shared, so that the frequent comparison with the state file does not copy it.
    pub versions: Arc<BTreeMap<u32, UnixSeconds>>,
    /// The version that was most recently selected to encrypt, called the active version.
    pub active: Option<u32>,
    /// The most recently created version with which this control plane node has encrypted or
    /// decrypted.
    pub newest_used: Option<KeyVersion>,
    /// When the active version last encrypted and decrypted a value, according to this control
    /// plane node's clock.
    pub last_success: Option<UnixSeconds>,
    /// Whether Vault has none of the recorded versions.
    pub is_replaced: bool,
    /// Whether there has been a sign of a loss since a list was last accepted: a trusted Vault
    /// node lacked recorded versions, a different or uninitialized Vault responded, or Vault
    /// repeatedly could not decode the key.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_unconfirmed_loss: bool,
    /// The lost versions, in ascending order. Each stays here until Vault lists it again or the
    /// `retired` setting names it, whatever else happens to the key.
    pub lost: Vec<LostVersion>,
    /// The versions that kube-apiserver has used while they were archived, or may have been.
    pub needed: BTreeSet<u32>,
    /// When a Decrypt call last required Vault even though outage protection (see
    /// [`super::outage`]) was enabled.
    pub vault_needed: Option<UnixSeconds>,
    /// The ID of the Vault cluster that listed these versions.
    pub cluster_id: Option<String>,
    /// The canary ciphertext (see `History::canary`), indexed by its key version.
    pub canaries: BTreeMap<u32, String>,
    /// The versions that must not encrypt, because Vault has provably not stored them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unstored: Option<UnstoredVersions>,
    /// Always `None` after [`deserialize_record`].
    #[serde(skip_serializing)]
    fault: Option<Fault>,
}

/// A version that disappeared when Vault was restored from a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LostVersion {
    pub version: KeyVersion,
    /// When this control plane node detected the loss, according to its own clock.
    pub noticed: UnixSeconds,
    /// Whether the version was still waiting for its activation when the loss was detected, and
    /// this control plane node has never used it. No object should need such a version.
    pub was_pending: bool,
}

// === impl History ===

impl History {
    /// Returns the record to save in `state.json`.
    pub(super) fn to_record(&self) -> KeyRecord {
        // The file is written whenever the record changes, so round the time to keep writes rare.
        let round_to_hour =
            |time: UnixSeconds| UnixSeconds(time.0 / SECONDS_PER_HOUR * SECONDS_PER_HOUR);
        KeyRecord {
            vault_needed: self.record.vault_needed.map(round_to_hour),
            canaries: self
                .canary
                .iter()
                .map(|canary| (canary.version(), canary.to_vault()))
                .collect(),
            ..self.record.clone()
        }
    }

    /// Merges in a record from an earlier process, or from before a reload. The next list of
    /// versions is compared with the result.
    pub(super) fn restore(&mut self, earlier: KeyRecord) {
        self.restore_losses(&earlier);

        let record = &mut self.record;
        // The earlier versions take precedence. This process may have already fetched the metadata
        // of a replacement key, whose versions would otherwise hide the loss.
        if !earlier.versions.is_empty() {
            record.versions = earlier.versions;
            record.needed = earlier.needed;
        }
        record.active = record.active.max(earlier.active);
        record.last_success = record.last_success.max(earlier.last_success);
        record.vault_needed = record.vault_needed.max(earlier.vault_needed);
        record.unstored = record.unstored.or(earlier.unstored);
        record.cluster_id = earlier.cluster_id.or(record.cluster_id.take());

        let earlier_canary =
            earlier.canaries.values().next_back().and_then(|text| VaultCiphertext::parse(text));
        self.canary = earlier_canary.or(self.canary.take());

        if let Some(version) = earlier.newest_used {
            self.mark_used(version);
        }
    }

    /// Whether this node has encrypted with the key, but has never been allowed to read it.
    pub(super) fn has_only_canary(&self) -> bool {
        self.record.versions.is_empty() && self.canary.is_some()
    }

    /// Returns the recorded version with this number.
    pub(super) fn version(&self, number: u32) -> Option<KeyVersion> {
        Some(KeyVersion { number, created: *self.record.versions.get(&number)? })
    }

    /// Records that this control plane node has encrypted or decrypted with `version`, which may be
    /// lost.
    pub(super) fn mark_used(&mut self, version: KeyVersion) {
        if !self.may_have_used(version) {
            self.record.newest_used = Some(version);
        }
        self.mark_lost_as_needed(|lost| lost == version);
    }

    /// Versions are compared by creation time first, because Vault reuses numbers after a restore.
    fn may_have_used(&self, version: KeyVersion) -> bool {
        let order = |version: KeyVersion| (version.created, version.number);
        self.record.newest_used.is_some_and(|newest| order(version) <= order(newest))
    }

    /// Returns the versions that Vault no longer decrypts, because they were trimmed or are below
    /// `min_decryption_version`.
    fn archived_versions(&self) -> impl Iterator<Item = KeyVersion> {
        let oldest_listed = self.metadata.as_ref().and_then(|key| key.versions.keys().next());
        let archived = self.record.versions.range(..oldest_listed.unwrap_or(&0));
        archived.map(|(&number, &created)| KeyVersion { number, created })
    }

    /// Returns the archived and trimmed versions that kube-apiserver still needs.
    pub(super) fn needed_archived_versions(&self) -> Vec<KeyVersion> {
        let needed = &self.record.needed;
        self.archived_versions().filter(|version| needed.contains(&version.number)).collect()
    }

    /// Records that kube-apiserver needs version `number`, if that version is archived or might be
    /// archived because the metadata is stale.
    ///
    /// A version that Vault still lists is not marked. Otherwise, `reencrypt` would mark the old
    /// versions when it reads the objects, even though those versions are safe to archive
    /// immediately afterward.
    pub(super) fn mark_needed(&mut self, number: u32, is_metadata_stale: bool) {
        let fresh_metadata = self.metadata.as_ref().filter(|_| !is_metadata_stale);
        let is_listed = fresh_metadata.is_some_and(|key| key.versions.contains_key(&number));
        if self.record.versions.contains_key(&number) && !is_listed {
            self.record.needed.insert(number);
        }
    }

    /// Stops reporting versions as lost or needed if the operator has declared them obsolete in the
    /// `retired` setting.
    pub(super) fn retire(&mut self, is_retired: impl Fn(KeyVersion) -> bool) {
        self.forget_lost(&is_retired);
        let KeyRecord { versions, needed, .. } = &mut self.record;
        needed.retain(|&number| {
            versions.get(&number).is_none_or(|&created| !is_retired(KeyVersion { number, created }))
        });
    }

    /// Returns the recorded versions with the number `first` or a higher one.
    fn versions_from(&self, first: u32) -> impl Iterator<Item = KeyVersion> {
        let versions = self.record.versions.range(first..);
        versions.map(|(&number, &created)| KeyVersion { number, created })
    }

    /// Records the versions from a trusted list.
    fn record_versions(&mut self, listed: &KeyMetadata) {
        let KeyRecord { versions, needed, .. } = &mut self.record;
        needed.retain(|number| {
            versions.contains_key(number) && !listed.versions.contains_key(number)
        });
        Arc::make_mut(versions).extend(&listed.versions);
    }

    fn is_recorded(&self, number: u32, created: UnixSeconds) -> bool {
        self.record.versions.get(&number) == Some(&created)
    }

    /// Uses a list of versions from a source that is not authoritative, such as a standby, but only
    /// if there is no metadata yet.
    ///
    /// The list may be outdated, or may contain versions that were lost when Vault was restored. If
    /// any versions are recorded, the list is therefore limited to those.
    fn observe_untrusted(&mut self, listed: Option<KeyMetadata>) {
        let Some(mut listed) = listed.filter(|_| self.metadata.is_none()) else { return };
        if !self.record.versions.is_empty() {
            listed.versions.retain(|number, created| self.is_recorded(*number, *created));
        }
        if let Some((latest, _)) = listed.versions.last_key_value() {
            listed.latest_version = *latest;
            self.metadata = Some(listed);
        }
    }

    /// Whether accepting `listed` could change the active version, now or after a delay.
    pub(super) fn could_change_active(&self, listed: &KeyMetadata) -> bool {
        match self.record.active.zip(listed.versions.last_key_value()) {
            Some((active, (&newest, &created))) => {
                newest != active || !self.is_recorded(newest, created)
            }
            None => listed.versions.len() > 1,
        }
    }

    /// Stops the versions below `number` from encrypting, until the metadata is replaced.
    pub(super) fn forbid_versions_below(&mut self, number: u32) {
        if let Some(key) = self.metadata.as_mut().filter(|key| key.min_decryption_version < number)
        {
            key.min_encryption_version = key.min_encryption_version.max(number);
        }
    }

    /// Stops the versions above `number` from encrypting, until the metadata is replaced.
    pub(super) fn forbid_versions_above(&mut self, number: u32) {
        if let Some(key) = &mut self.metadata {
            key.latest_version = key.latest_version.min(number);
        }
    }

    /// Selects the version that encrypts, called the active version, as of `now`. `now` is a time
    /// on Vault's clock. While the metadata is stale, the active version does not change for as
    /// long as it can encrypt.
    ///
    /// # Errors
    /// Returns the reason that no version can encrypt, or `None` if the metadata has not been
    /// fetched yet.
    pub(super) fn select_active(
        &self,
        pinned: Option<u32>,
        activation_delay: Duration,
        now: UnixSeconds,
        is_metadata_stale: bool,
    ) -> Result<KeyVersion, Option<String>> {
        let key = self.metadata.as_ref().ok_or(None)?;
        let previous = self.record.active.filter(|number| key.may_encrypt(*number));
        let required = pinned.or(previous.filter(|_| is_metadata_stale));
        let is_due = |version: KeyVersion| version.is_due(activation_delay, now);

        Ok(rotation::select_version(key, previous, required, is_due)?)
    }

    /// Records `version` as active. [`Self::select_active`] does not go back to an older version
    /// for as long as this one can encrypt.
    pub(super) fn activate(&mut self, version: KeyVersion) {
        self.record.active = Some(version.number);
    }

    /// Returns the version to use with local keys (see [`super::outage`]) until the metadata has
    /// been fetched: `pinned`, or else the version that was last active, usually before a restart.
    /// Returns `None` once metadata is available.
    pub(super) fn version_before_first_fetch(&self, pinned: Option<u32>) -> Option<KeyVersion> {
        if self.metadata.is_some() {
            return None;
        }
        self.version(pinned.or(self.record.active)?).filter(|version| !self.is_unstored(*version))
    }

    /// Records that `version` encrypted and decrypted a value. Objects may depend on this version
    /// from now on, so the current list is recorded even if it came from a standby.
    pub(super) fn record_success(&mut self, version: Option<KeyVersion>) {
        self.record.last_success = Some(node_time());

        let versions = &self.record.versions;
        let is_new = |version: KeyVersion| !versions.contains_key(&version.number);
        // The versions of a replacement key must not hide the loss of the recorded ones.
        let is_consistent =
            |(number, created)| versions.get(number).is_none_or(|recorded| recorded == created);
        if let Some(metadata) = &self.metadata
            && version.is_some_and(is_new)
            && metadata.versions.iter().all(is_consistent)
        {
            Arc::make_mut(&mut self.record.versions).extend(&metadata.versions);
        }
    }
}

#[cfg(test)]
mod tests;
