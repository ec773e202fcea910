//! Tracks the versions of a Transit key, and detects when a version or the whole key is lost.
//!
//! Vault's active node is the authority on which versions exist, and [`History`] records every
//! version that it lists. A standby's list is recorded in only two cases: when a new version from
//! that list has been used to encrypt, and when only standbys have responded for ten minutes. Each
//! new list is compared with the recorded versions.
//!
//! `docs/development/keys.md` defines the states of a version, such as *archived*, *trimmed* and
//! *lost*. It also explains the reaction to each [`Comparison`], and why a loss must be confirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::rotation::{self, KeyVersion};
use crate::clock::{UnixSeconds, node_time};
use crate::transit::{KeyMetadata, RequiredNode, VaultCiphertext};

/// The minimum time between the metadata fetch that suggests a loss and the one that confirms it.
pub(super) const CONFIRMATION_DELAY: Duration = Duration::from_secs(5);

/// If the active node has not responded for this long, any Vault node is trusted in its place. This
/// is needed because some load balancers make it impossible to identify the active node.
const TRUST_STANDBYS_AFTER: Duration = Duration::from_secs(600);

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
    /// in two clusters within the same second.
    pub(super) canary: Option<VaultCiphertext>,
    /// The current metadata, limited to the listed versions that can be trusted. `None` until the
    /// metadata has been fetched.
    pub(super) metadata: Option<KeyMetadata>,
    /// When responses stopped coming from the active node.
    active_node_missing_since: Option<Instant>,
    /// A loss that is waiting to be confirmed by a second metadata fetch, and when it was first
    /// observed.
    pub(super) suspected_loss: Option<(Comparison, Instant)>,
}

/// The form in which a [`History`] is saved in `state.json`. It must survive an upgrade and a
/// downgrade, so fields can be added but not changed or removed.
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
    /// node lacked recorded versions, or a different or uninitialized Vault responded.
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

/// The result of comparing the versions that Vault lists with the recorded ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// Every recorded version is still listed, except those that were archived or trimmed.
    Healthy,
    /// Every listed version is newer than the recorded ones, which have been archived or trimmed.
    Trimmed,
    /// Some recorded versions are lost, but another one is unchanged, as happens when Vault is
    /// restored from an older backup.
    RolledBack { newest_lost: u32 },
    /// No recorded version is listed, and the list is empty or reuses old version numbers.
    Replaced,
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
        let record = &mut self.record;
        // The earlier versions take precedence. This process may have already fetched the metadata
        // of a replacement key, whose versions would otherwise hide the loss.
        if !earlier.versions.is_empty() {
            record.versions = earlier.versions;
            record.needed = earlier.needed;
        }
        record.active = record.active.max(earlier.active);
        record.last_success = record.last_success.max(earlier.last_success);
        record.is_replaced |= earlier.is_replaced;
        record.has_unconfirmed_loss |= earlier.has_unconfirmed_loss;
        record.vault_needed = record.vault_needed.max(earlier.vault_needed);
        record.cluster_id = earlier.cluster_id.or(record.cluster_id.take());

        let earlier_canary =
            earlier.canaries.values().next_back().and_then(|text| VaultCiphertext::parse(text));
        self.canary = earlier_canary.or(self.canary.take());

        for lost in earlier.lost {
            self.add_lost(lost);
        }
        if let Some(version) = earlier.newest_used {
            self.mark_used(version);
        }
    }

    pub(super) fn is_replaced(&self) -> bool {
        self.record.is_replaced
    }

    /// Whether Vault has lost neither the key nor any of its versions.
    pub(super) fn is_intact(&self) -> bool {
        !self.is_replaced() && self.record.lost.is_empty()
    }

    /// Whether Vault has lost the key, or a version that objects may need.
    pub(super) fn is_data_at_risk(&self) -> bool {
        self.is_replaced() || self.record.lost.iter().any(|lost| !lost.was_pending)
    }

    /// Returns the versions that were lost when Vault was restored from a backup, in ascending
    /// order.
    pub(super) fn lost_versions(&self) -> impl Iterator<Item = KeyVersion> {
        self.record.lost.iter().map(|lost| lost.version)
    }

    fn add_lost(&mut self, lost: LostVersion) {
        let all = &mut self.record.lost;
        match all.binary_search_by_key(&lost.version, |known| known.version) {
            Ok(index) => all[index].was_pending &= lost.was_pending,
            Err(index) => all.insert(index, lost),
        }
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

    /// Records that an object needs the lost versions that `is_needed` selects.
    pub(super) fn mark_lost_as_needed(&mut self, is_needed: impl Fn(KeyVersion) -> bool) {
        for lost in self.record.lost.iter_mut().filter(|lost| is_needed(lost.version)) {
            lost.was_pending = false;
        }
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
        self.record.lost.retain(|lost| !is_retired(lost.version));
        let KeyRecord { versions, needed, .. } = &mut self.record;
        needed.retain(|&number| {
            versions.get(&number).is_none_or(|&created| !is_retired(KeyVersion { number, created }))
        });
    }

    /// Updates the history with the result of a metadata request that was sent to `node` at
    /// `requested_at`. `listed` is `None` if the key was not found. `is_due` is whether the
    /// activation delay of a version has passed.
    ///
    /// Returns whether the result was trusted, and has replaced the metadata.
    pub(super) fn observe(
        &mut self,
        mut listed: Option<KeyMetadata>,
        node: RequiredNode,
        requested_at: Instant,
        is_due: impl Fn(KeyVersion) -> bool,
    ) -> bool {
        if node == RequiredNode::Active {
            self.active_node_missing_since = None;
        } else {
            let missing_since = self.active_node_missing_since.get_or_insert_with(Instant::now);
            if missing_since.elapsed() < TRUST_STANDBYS_AFTER {
                self.observe_untrusted(listed);
                return false;
            }
            if let Some(listed) = &mut listed {
                self.remove_lost_versions(listed);
            }
        }

        let comparison = match self.compare(listed.as_ref()) {
            // A replacement key that has been rotated and trimmed can look like the trimmed
            // original, but it is still a different key.
            Comparison::Trimmed if self.is_replaced() => Comparison::Replaced,
            comparison => comparison,
        };
        let is_new_loss = match comparison {
            Comparison::Healthy | Comparison::Trimmed => false,
            Comparison::RolledBack { .. } => true,
            Comparison::Replaced => !self.is_replaced(),
        };
        if is_new_loss && !self.confirm_loss(comparison, requested_at) {
            self.record.has_unconfirmed_loss = true;
            return false;
        }
        self.apply(comparison, listed, is_due);
        true
    }

    /// Returns whether a metadata request that was sent at `requested_at` confirms an already
    /// suspected `loss`. If `loss` is new, records it as suspected and returns `false`.
    fn confirm_loss(&mut self, loss: Comparison, requested_at: Instant) -> bool {
        match self.suspected_loss {
            Some((suspected, since)) if suspected == loss => {
                requested_at >= since + CONFIRMATION_DELAY
            }
            _ => {
                self.suspected_loss = Some((loss, Instant::now()));
                false
            }
        }
    }

    /// Accepts `listed` as the current metadata, and records the loss that `comparison` shows.
    fn apply(
        &mut self,
        comparison: Comparison,
        listed: Option<KeyMetadata>,
        is_due: impl Fn(KeyVersion) -> bool,
    ) {
        self.suspected_loss = None;
        self.record.has_unconfirmed_loss = false;
        self.record.is_replaced = comparison == Comparison::Replaced;
        self.metadata = None;
        let Some(listed) = listed.filter(|_| !self.is_replaced()) else { return };

        self.move_to_lost(self.missing_from(&listed), is_due);
        self.record.lost.retain(|lost| !lost.version.is_listed_in(&listed));
        self.record_versions(&listed);
        self.metadata = Some(listed);
    }

    /// Compares the listed versions with the recorded ones.
    fn compare(&self, listed: Option<&KeyMetadata>) -> Comparison {
        if self.record.versions.is_empty() {
            return Comparison::Healthy;
        }
        let Some(listed) = listed else { return Comparison::Replaced };

        let is_same_key = self.versions_from(0).any(|version| version.is_listed_in(listed));
        match (self.missing_from(listed).last(), is_same_key) {
            (None, true) => Comparison::Healthy,
            (None, false) => Comparison::Trimmed,
            (Some(newest), true) => Comparison::RolledBack { newest_lost: newest.number },
            (Some(_), false) => Comparison::Replaced,
        }
    }

    /// Returns the recorded versions that `listed` lacks, although they are not archived.
    fn missing_from(&self, listed: &KeyMetadata) -> Vec<KeyVersion> {
        let oldest_listed = listed.versions.keys().next().copied().unwrap_or_default();
        self.versions_from(oldest_listed).filter(|version| !version.is_listed_in(listed)).collect()
    }

    /// Returns the recorded versions with the number `first` or a higher one.
    fn versions_from(&self, first: u32) -> impl Iterator<Item = KeyVersion> {
        let versions = self.record.versions.range(first..);
        versions.map(|(&number, &created)| KeyVersion { number, created })
    }

    /// Records `versions` as lost, and forgets what was recorded under their numbers, because Vault
    /// will use those numbers again.
    fn move_to_lost(&mut self, versions: Vec<KeyVersion>, is_due: impl Fn(KeyVersion) -> bool) {
        for version in versions {
            let was_pending = !is_due(version) && !self.may_have_used(version);
            self.add_lost(LostVersion { version, noticed: node_time(), was_pending });

            Arc::make_mut(&mut self.record.versions).remove(&version.number);
            self.record.needed.remove(&version.number);
            self.record.active.take_if(|active| *active == version.number);
            self.canary.take_if(|canary| canary.version() == version.number);
        }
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

    /// Removes lost versions from `listed`, because a standby may still list them. A version that
    /// was created later with the same number is kept.
    fn remove_lost_versions(&self, listed: &mut KeyMetadata) {
        if self.record.lost.is_empty() {
            return;
        }
        listed.versions.retain(|number, created| {
            let may_be_lost =
                |lost: &LostVersion| *number >= lost.version.number && *created <= lost.noticed;
            self.is_recorded(*number, *created) || !self.record.lost.iter().any(may_be_lost)
        });
        listed.latest_version = listed.versions.keys().next_back().copied().unwrap_or_default();
    }

    /// Like [`Self::observe`], for when the `addr` setting includes both a Vault cluster and a
    /// clone of it.
    ///
    /// Either cluster may have responded, and each may have versions that the other lacks, so only
    /// previously recorded versions are used.
    pub(super) fn observe_with_cloned_cluster(&mut self, listed: Option<KeyMetadata>) {
        self.suspected_loss = None;
        self.metadata = None;
        self.observe_untrusted(listed);
    }

    /// Uses a list of versions from a source that is not authoritative, such as a standby, but only
    /// if there is no metadata yet.
    ///
    /// The list may be outdated, or may contain versions that were lost when Vault was restored. If
    /// any versions are recorded, the list is therefore limited to those.
    pub(super) fn observe_untrusted(&mut self, listed: Option<KeyMetadata>) {
        let Some(mut listed) = listed.filter(|_| self.metadata.is_none()) else { return };
        if !self.record.versions.is_empty() {
            listed.versions.retain(|number, created| self.is_recorded(*number, *created));
        }
        if let Some((latest, _)) = listed.versions.last_key_value() {
            listed.latest_version = *latest;
            self.metadata = Some(listed);
        }
    }

    /// Whether a loss is suspected, or only standbys have responded and are not trusted yet.
    pub(super) fn is_awaiting_confirmation(&self) -> bool {
        let is_recent = |since: Instant| since.elapsed() < TRUST_STANDBYS_AFTER;
        self.record.has_unconfirmed_loss || self.active_node_missing_since.is_some_and(is_recent)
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
        self.version(pinned.or(self.record.active)?)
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
