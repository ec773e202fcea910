//! Outage protection: tracks the local keys of a key encryption key (KEK) and decides when each one
//! may be used.
//!
//! When `outage.enabled` is set, the daemon encrypts and decrypts in memory with *local keys*, even
//! while Vault is available. A local key is derived from one version of the Transit key. Once per
//! `outage.testInterval`, the daemon tests whether Vault still decrypts each local key. The last
//! conclusive result, a `TestOutcome`, determines how the local key may be used:
//!
//! | Last conclusive result | Encrypts | Decrypts |
//! |---|---|---|
//! | Vault decrypted the local key | until it expires | until it expires |
//! | A policy denied the request | for at most 15 minutes | for at most 15 minutes, then it is erased |
//! | The Transit key or version was lost or replaced | no | while the loss is reported |
//! | The version is below `min_decryption_version`, or was trimmed | no | until it expires |
//!
//! A local key expires, and is erased, `outage.maxAge` after Vault last decrypted it. A timeout, a
//! sealed Vault node and a failed login are all inconclusive. While the Transit key or one of its
//! versions is reported as lost, local keys keep decrypting indefinitely, unless a policy denies
//! the test request. A version that was lost before its activation exempts only its own local key.
//! Until a suspected loss is confirmed or ruled out, an expired local key is kept, but not used
//! (see `LossCheck`).
//!
//! All control plane nodes derive the same local key from a given version of the Transit key. Every
//! ciphertext also embeds its local key, *wrapped* (encrypted) by Vault, so the daemon can decrypt
//! a ciphertext even if it does not have that local key yet.
//!
//! If the control plane node has a *state key* ([`OutageSettings::state_key_file`]), the local keys
//! are encrypted with it and saved in the state file, so that they survive a restart. A local key
//! that is saved in this way is called an *encrypted record*.
//!
//! This file has the rules for using, testing and erasing the local keys. `entry` interprets the
//! result of a test, `record` defines the stored format, and `storage` saves and restores the keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::KeyringError;
use super::history::{LastCopies, LossCheck};
use super::local_key::LocalKey;
use super::rotation::KeyVersion;
use super::state_key::StateKey;
use crate::config::settings::OutageSettings;
use crate::secret::Plaintext;
use crate::transit::VaultCiphertext;
use storage::EncodedKeys;

pub(super) use entry::{LocalKeyEntry, TestOutcome};
pub(super) use record::{StoredKey, StoredKeys};

mod entry;
mod record;
mod storage;

/// The maximum number of local keys in memory. A Kubernetes cluster has one for each key version in
/// use.
const MAX_KEYS: usize = 100;

/// How long a local key keeps working after a Vault policy denies the request to decrypt it. This
/// gives the operator time to fix a policy that was overwritten by mistake.
pub(crate) const DENIAL_GRACE_PERIOD: Duration = Duration::from_secs(900);

/// The interval between tests while any local key is denied, lost or unconfirmed.
const RETEST_INTERVAL: Duration = Duration::from_secs(10);

/// The outage protection settings, together with the state key that they refer to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutageProtection {
    pub(super) settings: OutageSettings,
    pub(super) state_key: StateKey,
}

/// The local keys of a KEK.
#[derive(Debug, Default)]
pub(super) struct LocalKeys {
    /// `None` if outage protection is disabled, in which case there are no local keys.
    pub(super) protection: Option<OutageProtection>,
    /// The last usable key that was read from the state key's file. It encrypts the records even
    /// while that file cannot be read, so that a passing fault does not destroy them.
    saving_key: Option<StateKey>,
    /// The associated data of the encrypted records. It identifies the Transit key, so a record
    /// that was saved for one Transit key cannot be used for another.
    associated_data: String,
    /// The local keys that keep decrypting after they have expired.
    pub(super) last_copies: LastCopies,
    /// The local keys in memory. They are indexed by fingerprint, because a version number can be
    /// reused after Vault is restored from a backup.
    entries: BTreeMap<String, LocalKeyEntry>,
    /// Placeholders for local keys that were erased or did not survive a restart.
    ///
    /// Status still reports the key_id of a missing local key, and Vault must not produce
    /// ciphertexts with that key_id. The placeholder therefore prevents a fallback to Vault. If
    /// this process cannot decrypt an encrypted record, the placeholder keeps that record in the
    /// state file, because the next process may have the state key.
    /// While outage protection is disabled, keeping a record is a placeholder's only effect.
    missing: Vec<StoredKey>,
    /// The last result of [`Self::stored_keys`]. Every method that changes `protection`, `entries`
    /// or `missing` must discard it.
    encoded: Option<EncodedKeys>,
    /// The entries that were last read back from the state file with the current state key.
    checked: Option<StoredKeys>,
    /// The fingerprints of the local keys that the next process could read from the state file.
    saved_fingerprints: BTreeSet<String>,
    /// When the last test of the local keys started.
    last_test: Option<Instant>,
    /// The error with which Vault rejected the last attempt to derive a local key.
    pub(super) derive_error: Option<String>,
}

// === impl OutageProtection ===

impl OutageProtection {
    /// Reads the state key from the file that `settings` specifies.
    pub fn new(settings: &OutageSettings) -> Self {
        let state_key = StateKey::read(&settings.state_key_file);
        Self { settings: settings.clone(), state_key }
    }

    fn usable_state_key(&self) -> Option<StateKey> {
        self.state_key.key().map(|_| self.state_key.clone())
    }
}

// === impl LocalKeys: reloads ===

impl LocalKeys {
    pub(super) fn new(protection: Option<OutageProtection>, associated_data: String) -> Self {
        let saving_key = protection.as_ref().and_then(OutageProtection::usable_state_key);
        Self { protection, saving_key, associated_data, ..Self::default() }
    }

    /// Returns the key that encrypts the records after a change to the `next` settings.
    fn saving_key_for(&self, next: Option<&OutageProtection>) -> Option<StateKey> {
        let next = next?;
        let is_same_file = self
            .protection
            .as_ref()
            .is_some_and(|current| current.settings.state_key_file == next.settings.state_key_file);
        next.usable_state_key().or_else(|| self.saving_key.clone().filter(|_| is_same_file))
    }

    /// Applies new settings. A new state key may decrypt records that the old one could not, which
    /// can update `active` as described in [`LocalKeys::restore`].
    pub(super) fn set_outage_protection(
        &mut self,
        protection: Option<&OutageProtection>,
        active: &mut Option<u32>,
    ) {
        if self.protection.as_ref() == protection {
            return;
        }
        self.saving_key = self.saving_key_for(protection);
        self.protection = protection.cloned();
        self.checked = None;
        let missing = std::mem::take(&mut self.missing);
        self.restore(&missing, active);
        if protection.is_none() {
            self.entries.clear();
        }
    }

    /// Copies the local keys from before a reload, provided that the Transit key is the same.
    pub(super) fn inherit_from(&mut self, previous: &Self) {
        if self.protection.is_some() && self.associated_data == previous.associated_data {
            self.encoded = None;
            self.saving_key = previous.saving_key_for(self.protection.as_ref());
            self.entries.extend(previous.entries.clone());
            if self.state_key() == previous.state_key() {
                self.saved_fingerprints.clone_from(&previous.saved_fingerprints);
            }
            let entries = &self.entries;
            self.missing.retain(|missing| {
                missing.version.is_none()
                    || entries.values().all(|entry| entry.version != missing.version)
            });
        }
    }

    /// Returns the local keys that a reload with these settings would remove from memory or from
    /// the state file. Denied keys are left out, because they are about to be erased anyway.
    pub(super) fn discarded_by(
        &self,
        next: Option<&OutageProtection>,
        next_associated_data: &str,
    ) -> Vec<LocalKeyEntry> {
        let keeps_keys = self.protection.as_ref().and(next).is_some_and(|next| {
            let loses_state_key =
                self.saving_key.is_some() && self.saving_key_for(Some(next)).is_none();
            self.associated_data == next_associated_data && !loses_state_key
        });
        if keeps_keys {
            return Vec::new();
        }
        self.entries
            .values()
            .filter(|entry| entry.outcome != TestOutcome::Denied)
            .cloned()
            .collect()
    }
}

// === impl LocalKeys: queries ===

impl LocalKeys {
    /// Returns the local key that this daemon derived from `version`.
    pub(super) fn get(&self, version: KeyVersion) -> Option<&LocalKeyEntry> {
        self.entries.values().find(|entry| entry.version == Some(version))
    }

    /// Returns the version from which this daemon derived the local key with this fingerprint.
    pub(super) fn version_of(&self, fingerprint: &str) -> Option<KeyVersion> {
        self.entries.get(fingerprint)?.version
    }

    /// Explains why the local key of `version` cannot encrypt. Returns `None` if it can, or if the
    /// version has never had a local key, or if outage protection is disabled.
    pub(super) fn unavailable_reason(&self, version: KeyVersion) -> Option<String> {
        self.protection.as_ref()?;
        if let Some(entry) = self.get(version) {
            return (!self.can_encrypt(version)).then(|| entry.unavailable_reason());
        }

        let missing = self.missing.iter().find(|missing| missing.version == Some(version))?;
        Some(match &missing.erased {
            Some(reason) => format!("it was erased because {reason}"),
            None => "the daemon has not been able to derive it since the restart".to_owned(),
        })
    }

    /// Whether `version` is meant to encrypt with a local key, even if that key is currently
    /// unavailable.
    pub(super) fn uses_local_key(&self, version: KeyVersion) -> bool {
        self.can_encrypt(version) || self.unavailable_reason(version).is_some()
    }

    /// Returns how much longer `entry` stays valid unless it passes another test.
    fn remaining_lifetime(&self, entry: &LocalKeyEntry) -> Duration {
        let max_age = self
            .protection
            .as_ref()
            .map_or(Duration::ZERO, |protection| protection.settings.max_age);
        let lifetime = max_age.saturating_sub(entry.last_success.elapsed());
        match entry.outcome {
            TestOutcome::Denied => {
                lifetime.min(DENIAL_GRACE_PERIOD.saturating_sub(entry.outcome_since.elapsed()))
            }
            _ => lifetime,
        }
    }

    /// Returns how much longer `version` can encrypt without Vault, or `None` if it cannot.
    pub(super) fn encrypt_lifetime(&self, version: KeyVersion) -> Option<Duration> {
        let entry = self.get(version)?;
        let may_encrypt = matches!(entry.outcome, TestOutcome::Decrypted | TestOutcome::Denied);
        let lifetime = self.remaining_lifetime(entry);
        (may_encrypt && !lifetime.is_zero()).then_some(lifetime)
    }

    pub(super) fn can_encrypt(&self, version: KeyVersion) -> bool {
        self.encrypt_lifetime(version).is_some()
    }

    /// Whether `entry` has not expired, or is exempt from expiry because of a reported loss.
    pub(super) fn can_decrypt(&self, entry: &LocalKeyEntry) -> bool {
        let is_needed_for_recovery =
            is_last_copy(entry, &self.last_copies) && entry.outcome != TestOutcome::Denied;
        !self.remaining_lifetime(entry).is_zero() || is_needed_for_recovery
    }

    /// Returns the ascending version numbers of the expired local keys that
    /// [`Self::erase_expired`] keeps because of a sign of a loss: their own test, or the Transit
    /// key's `has_unconfirmed_loss`. That only standbys have responded is no such sign.
    pub(super) fn kept_versions(
        &self,
        loss_check: LossCheck,
        has_unconfirmed_loss: bool,
    ) -> Vec<u32> {
        let expired = self.entries.values().filter(|entry| !self.can_decrypt(entry));
        let kept = expired
            .filter(|entry| may_be_last_copy(entry, loss_check))
            .filter(|entry| has_unconfirmed_loss || entry.outcome == TestOutcome::Lost);
        let mut numbers: Vec<_> = kept.map(|entry| entry.wrapped.version()).collect();
        numbers.sort_unstable();
        numbers
    }

    /// Returns the local keys that can decrypt, each with its remaining lifetime.
    pub(super) fn usable_for_decrypt(&self) -> impl Iterator<Item = (&LocalKeyEntry, Duration)> {
        self.entries
            .values()
            .filter(|entry| self.can_decrypt(entry))
            .map(|entry| (entry, self.remaining_lifetime(entry)))
    }
}

// === impl LocalKeys: tests and updates ===

impl LocalKeys {
    /// Records the result of asking Vault to decrypt `tested`. Returns whether the test passed.
    pub(super) fn record_test(
        &mut self,
        tested: &LocalKeyEntry,
        result: &Result<Plaintext, KeyringError>,
    ) -> bool {
        self.encoded = None;
        // The key may have been erased while the test was running.
        let entry = self.entries.get_mut(&tested.key.fingerprint);
        entry.is_some_and(|entry| entry.record_test(result) == Some(TestOutcome::Decrypted))
    }

    /// Returns the time until the next test is due.
    pub(super) fn next_test_delay(&self) -> Duration {
        let Some(protection) = &self.protection else { return Duration::MAX };
        let needs_no_retest = |entry: &LocalKeyEntry| {
            !entry.is_unconfirmed
                && matches!(entry.outcome, TestOutcome::Decrypted | TestOutcome::Archived)
        };

        // Test slightly early, so that a success makes the KEK's own self-test unnecessary.
        let normal_interval = protection.settings.test_interval * 9 / 10;
        let interval = if self.entries.values().all(needs_no_retest) {
            normal_interval
        } else {
            normal_interval.min(RETEST_INTERVAL)
        };
        self.last_test.map_or(Duration::ZERO, |time| interval.saturating_sub(time.elapsed()))
    }

    /// Makes the next test due now, if the last one was inconclusive.
    pub(super) fn retest_if_unconfirmed(&mut self) {
        if self.entries.values().any(|entry| entry.is_unconfirmed) {
            self.last_test = None;
        }
    }

    /// If a test is due, records that it has started and returns the local keys to test.
    pub(super) fn start_test_if_due(&mut self) -> Vec<LocalKeyEntry> {
        if !self.next_test_delay().is_zero() {
            return Vec::new();
        }
        self.last_test = Some(Instant::now());
        self.entries.values().cloned().collect()
    }

    /// Whether [`Self::insert`] keeps `key` even if this daemon has not derived it.
    pub(super) fn has_room_for(&self, key: &LocalKey) -> bool {
        self.entries.len() < MAX_KEYS || self.entries.contains_key(&key.fingerprint)
    }

    /// Adds a local key that Vault has just wrapped or unwrapped. `version` is set if this daemon
    /// derived the key.
    pub(super) fn insert(
        &mut self,
        key: &LocalKey,
        wrapped: &VaultCiphertext,
        version: Option<KeyVersion>,
    ) {
        let existing = self.entries.get(&key.fingerprint);
        // When the limit is reached, do not cache another daemon's local key. This is safe, because
        // Vault can unwrap it again when needed.
        let is_full = version.is_none() && !self.has_room_for(key);
        // A reload may have disabled outage protection in the meantime.
        if self.protection.is_none() || is_full {
            return;
        }

        let new_entry = match existing {
            // Keep the existing wrapped copy. This daemon has not verified the other daemon's copy,
            // so it must not embed that copy in new ciphertexts.
            Some(existing) if version.is_none() => {
                LocalKeyEntry::new(key.clone(), existing.wrapped.clone(), existing.version)
            }
            _ => LocalKeyEntry::new(key.clone(), wrapped.clone(), version),
        };

        self.encoded = None;
        // Only one local key may encrypt for each version.
        for entry in self.entries.values_mut().filter(|entry| entry.version == new_entry.version) {
            entry.version = None;
        }
        if let Some(version) = new_entry.version {
            self.clear_missing(version);
        }
        self.entries.insert(key.fingerprint.clone(), new_entry);
    }

    /// Removes the placeholder for `version`. After that, Encrypt falls back to Vault if the
    /// version has no local key.
    pub(super) fn clear_missing(&mut self, version: KeyVersion) {
        self.encoded = None;
        self.missing.retain(|missing| missing.version != Some(version));
    }

    /// Erases the local keys that are no longer allowed to decrypt, except those that may be the
    /// last copy according to `loss_check`.
    pub(super) fn erase_expired(&mut self, loss_check: LossCheck) {
        self.encoded = None;
        let entries = std::mem::take(&mut self.entries);
        let (kept, expired): (BTreeMap<_, _>, BTreeMap<_, _>) = entries
            .into_iter()
            .partition(|(_, entry)| self.can_decrypt(entry) || may_be_last_copy(entry, loss_check));
        self.entries = kept;

        for entry in expired.into_values() {
            let reason = entry.unavailable_reason();
            tracing::warn!(version = entry.wrapped.version(), "Erased a local key: {reason}.");
            if entry.version.is_some() {
                let placeholder = StoredKey {
                    version: entry.version,
                    erased: Some(reason),
                    ..StoredKey::default()
                };
                self.missing.push(placeholder);
            }
        }
    }
}

/// Whether `entry` is one of `last_copies`.
fn is_last_copy(entry: &LocalKeyEntry, last_copies: &LastCopies) -> bool {
    let LastCopies::Versions(versions) = last_copies else { return true };
    match entry.version {
        Some(version) => versions.contains(&version),
        None => versions.iter().any(|version| version.number == entry.wrapped.version()),
    }
}

/// Whether `entry` must be kept after it has expired, because a loss has not been ruled out.
fn may_be_last_copy(entry: &LocalKeyEntry, loss_check: LossCheck) -> bool {
    match loss_check {
        LossCheck::Complete => false,
        LossCheck::Suspected { .. } | LossCheck::AwaitingConfirmation => {
            entry.outcome != TestOutcome::Denied
        }
        // The only sign of a loss is the local key's own test.
        LossCheck::Failed => entry.outcome == TestOutcome::Lost,
    }
}

#[cfg(test)]
mod tests;
