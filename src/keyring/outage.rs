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
//! that is saved in this way is called a *sealed record*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::KeyringError;
use super::local_key::{self, LocalKey};
use super::rotation::KeyVersion;
use super::state_key::StateKey;
use crate::config::settings::OutageSettings;
use crate::secret::Plaintext;
use crate::transit::{VaultCiphertext, VaultRefusal};

/// The maximum number of local keys in memory. A Kubernetes cluster has one for each key version in
/// use.
const MAX_KEYS: usize = 100;

/// How long a local key keeps working after a Vault policy denies the request to decrypt it. This
/// gives the operator time to fix a policy that was overwritten by mistake.
pub(crate) const DENIAL_GRACE_PERIOD: Duration = Duration::from_secs(900);

/// The interval between tests while any local key is denied, lost or unconfirmed.
const RETEST_INTERVAL: Duration = Duration::from_secs(10);

/// The granularity of [`LocalKeyRecord::age`]. Coarse steps keep writes to the state file rare, and
/// rounding up ensures that restarts cannot extend `outage.maxAge`.
const AGE_STEP_SECONDS: u64 = 60;

/// How long it may take to save a new local key before that is reported as a problem.
const SAVE_GRACE_PERIOD: Duration = Duration::from_secs(5);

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
    /// The associated data of the sealed records. It identifies the Transit key, so a record that
    /// was saved for one Transit key cannot be used for another.
    associated_data: String,
    pub(super) last_copies: LastCopies,
    /// The local keys in memory. They are indexed by fingerprint, because a version number can be
    /// reused after Vault is restored from a backup.
    entries: BTreeMap<String, LocalKeyEntry>,
    /// Placeholders for local keys that were erased or did not survive a restart.
    ///
    /// Status still reports the key_id of a missing local key, and Vault must not produce
    /// ciphertexts with that key_id. The placeholder therefore prevents a fallback to Vault. If
    /// this process cannot decrypt a sealed record, the placeholder keeps that record in the state
    /// file, because the next process may have the state key.
    /// While outage protection is disabled, keeping a record is a placeholder's only effect.
    missing: Vec<StoredKey>,
    /// The last result of [`Self::seal`]. Every method that changes `protection`, `entries` or
    /// `missing` must discard it.
    sealed: Option<SealedKeys>,
    /// The entries that were last read back from the state file with the current state key.
    checked: Option<StoredKeys>,
    /// The fingerprints of the local keys that the next process could read from the state file.
    saved_fingerprints: BTreeSet<String>,
    /// When the last test of the local keys started.
    last_test: Option<Instant>,
    /// The error with which Vault rejected the last attempt to derive a local key.
    pub(super) derive_error: Option<String>,
}

/// The local keys that keep decrypting after they have expired, because of a reported loss.
#[derive(Debug)]
pub(super) enum LastCopies {
    All,
    /// Only the local keys of these versions.
    Versions(Vec<KeyVersion>),
}

/// The state of the check for lost versions, which needs the Transit key's metadata. It determines
/// which expired local keys are kept because they may be the last copy.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum LossCheck {
    /// Vault's last response was compared with the recorded versions, so [`LastCopies`] is current.
    Complete,
    /// A loss is suspected, or only standbys have responded. Any local key may be affected.
    #[default]
    AwaitingConfirmation,
    /// There was no usable response. The only sign of a loss is a local key's own test.
    Failed,
}

/// The entries of a KEK's local keys in the state file. The daemon compares them with the file five
/// times per second. Because they are shared, that takes constant time while they are unchanged.
pub(super) type StoredKeys = Arc<Vec<StoredKey>>;

/// The entries for the state file, and what they depend on besides the local keys.
#[derive(Debug)]
struct SealedKeys {
    keys: StoredKeys,
    active: Option<u32>,
    /// When a local key becomes older than its record states.
    valid_until: Option<Instant>,
}

/// A local key in memory, with the results of its tests.
#[derive(Clone, Debug)]
pub(super) struct LocalKeyEntry {
    pub(super) key: LocalKey,
    /// The same local key, encrypted by Vault.
    pub(super) wrapped: VaultCiphertext,
    /// The Transit key version from which this daemon derived the local key, or `None` if the local
    /// key came from a ciphertext that another control plane node wrote.
    pub(super) version: Option<KeyVersion>,
    pub(super) outcome: TestOutcome,
    /// The error that caused the outcome. Empty if Vault decrypted the key.
    pub(super) last_error: String,
    /// When the outcome last changed.
    outcome_since: Instant,
    /// Whether the last test was inconclusive, only a standby rejected the key, or the key has not
    /// been tested since a restart.
    pub(super) is_unconfirmed: bool,
    /// Why the last test left the key unconfirmed.
    pub(super) test_error: Option<KeyringError>,
    /// When Vault last decrypted the key.
    last_success: Instant,
}

/// The last conclusive result of testing a local key. See the table in the module documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TestOutcome {
    /// Vault decrypted the local key.
    Decrypted,
    /// A policy denied the request.
    Denied,
    /// The Transit key or version was lost or replaced.
    Lost,
    /// The version is below `min_decryption_version`, or was trimmed.
    Archived,
}

/// A local key's entry in the state file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredKey {
    pub(super) version: Option<KeyVersion>,
    /// The number of the Transit key version, if `version` is `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) number: Option<u32>,
    /// A [`LocalKeyRecord`], encrypted with the state key. `None` if there is no state key.
    sealed: Option<String>,
    /// Identifies the state key that encrypted `sealed`, if that key does not survive a reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    volatile_key_id: Option<String>,
    /// The reason that the local key was erased, if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    erased: Option<String>,
    /// The key_id under the settings with which the record was sealed. Objects in etcd have this
    /// one, even if a later change of the settings has changed the KEK's key_ids.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) key_id: Option<String>,
    /// Whether the KEK's `epoch` setting has changed since the record was sealed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_from_other_epoch: bool,
}

/// The plaintext of [`StoredKey::sealed`].
#[derive(Serialize, Deserialize)]
struct LocalKeyRecord {
    key: String,
    wrapped: String,
    // Sealed records outlive an upgrade, so the stored name must not change.
    #[serde(rename = "verdict")]
    outcome: TestOutcome,
    last_error: String,
    /// Seconds since Vault last decrypted the key. This is not a timestamp, because the clock may
    /// be wrong after a power failure.
    age: u64,
    /// An authenticated copy of [`StoredKey::version`]. Without this field and `active`, an
    /// attacker could relabel a stored key to make the daemon encrypt with an old, leaked local
    /// key. They do not prevent the removal of whole records; see docs/concepts/security-model.md.
    version: Option<KeyVersion>,
    /// The number of the active version (see [`super::rotation`]).
    active: Option<u32>,
}

// === impl OutageProtection ===

impl OutageProtection {
    /// Reads the state key from the file that `settings` specifies.
    pub fn new(settings: &OutageSettings) -> Self {
        let state_key = StateKey::read(&settings.state_key_file);
        Self { settings: settings.clone(), state_key }
    }
}

// === impl LastCopies ===

impl LastCopies {
    fn contains(&self, entry: &LocalKeyEntry) -> bool {
        let Self::Versions(versions) = self else { return true };
        match entry.version {
            Some(version) => versions.contains(&version),
            None => versions.iter().any(|version| version.number == entry.wrapped.version()),
        }
    }
}

impl Default for LastCopies {
    fn default() -> Self {
        Self::Versions(Vec::new())
    }
}

// === impl LocalKeys: persistence and reloads ===

impl LocalKeys {
    pub(super) fn new(protection: Option<OutageProtection>, associated_data: String) -> Self {
        Self { protection, associated_data, ..Self::default() }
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
        self.protection = protection.cloned();
        self.checked = None;
        let missing = std::mem::take(&mut self.missing);
        self.restore(&missing, active);
        if protection.is_none() {
            self.entries.clear();
        }
    }

    fn state_key(&self) -> Option<&Plaintext> {
        self.protection.as_ref()?.state_key.key()
    }

    fn volatile_key_id(&self) -> Option<String> {
        self.protection.as_ref()?.state_key.volatile_id()
    }

    /// Returns the entries for the state file, each with the result of `key_id`. `active` is the
    /// number of the active version. The local keys are encrypted again only after a change.
    pub(super) fn seal(
        &mut self,
        active: Option<u32>,
        key_id: impl Fn(&StoredKey) -> String,
    ) -> StoredKeys {
        if let Some(sealed) = &self.sealed
            && sealed.active == active
            && sealed.valid_until.is_none_or(|time| Instant::now() < time)
        {
            return Arc::clone(&sealed.keys);
        }

        let entries = self.entries.values();
        let valid_until = entries.map(|entry| entry.last_success + entry.rounded_age()).min();
        let mut keys = self.to_stored(active);
        for stored in &mut keys {
            stored.key_id = Some(key_id(stored));
        }
        let keys = Arc::new(keys);
        self.sealed = Some(SealedKeys { keys: Arc::clone(&keys), active, valid_until });
        keys
    }

    fn to_stored(&self, active: Option<u32>) -> Vec<StoredKey> {
        let mut stored_keys = self.missing.clone();
        for entry in self.entries.values() {
            // Do not save a denied local key, because it must not start working again after a
            // restart.
            let state_key = self.state_key().filter(|_| entry.outcome != TestOutcome::Denied);
            let sealed = state_key.and_then(|state_key| {
                local_key::seal_record(
                    state_key,
                    &self.associated_data,
                    &entry.encode_record(active),
                )
            });
            if entry.version.is_some() || sealed.is_some() {
                let number = entry.version.is_none().then(|| entry.wrapped.version());
                stored_keys.push(StoredKey {
                    version: entry.version,
                    number,
                    sealed,
                    volatile_key_id: self.volatile_key_id(),
                    ..StoredKey::default()
                });
            }
        }
        stored_keys
    }

    /// Adds the local keys from the state file. Keys that cannot be decrypted are marked as
    /// missing, and are derived again later.
    ///
    /// `active` is the number of the active version. If a sealed record contains a higher number,
    /// `active` is raised to that number. The number in the sealed record takes precedence because,
    /// unlike the rest of the file, it is protected against tampering.
    pub(super) fn restore(&mut self, stored_keys: &[StoredKey], active: &mut Option<u32>) {
        self.sealed = None;
        let volatile_key_id = self.volatile_key_id();
        for stored in stored_keys {
            let stored = stored.clone().discard_if_from_earlier_boot(volatile_key_id.as_deref());

            // If the state file could not be read until after startup, this process may have
            // already derived the local key. In that case, ignore the saved copy.
            if stored.version.is_some_and(|version| self.uses_local_key(version)) {
                continue;
            }

            let prevents_fallback = self.protection.is_some() && stored.version.is_some();
            let record = self.open_record(&stored);
            *active = record.as_ref().and_then(|record| record.active).max(*active);
            match record.and_then(|record| LocalKeyEntry::from_record(record, stored.version)) {
                Some(entry) => {
                    self.entries.entry(entry.key.fingerprint.clone()).or_insert(entry);
                }
                None if prevents_fallback || stored.sealed.is_some() => self.missing.push(stored),
                None => {}
            }
        }
    }

    /// Decrypts and parses the sealed record of `stored`, or returns `None` if it has no record
    /// that the state key can decrypt.
    fn open_record(&self, stored: &StoredKey) -> Option<LocalKeyRecord> {
        let state_key = self.state_key()?;
        let json =
            local_key::open_record(state_key, &self.associated_data, stored.sealed.as_ref()?)?;
        serde_json::from_slice(json.expose()).ok()
    }

    /// Simulates a restart to determine which local keys can be recovered from `stored_keys`, which
    /// were read back from the state file.
    pub(super) fn check_saved(&mut self, stored_keys: StoredKeys) {
        if self.checked.as_ref() != Some(&stored_keys) {
            let mut restarted = Self::new(self.protection.clone(), self.associated_data.clone());
            restarted.restore(&stored_keys, &mut None);
            self.saved_fingerprints = restarted.entries.into_keys().collect();
        }
        self.checked = Some(stored_keys);
    }

    /// Whether every local key would survive a restart.
    pub(super) fn is_saved(&self) -> bool {
        self.entries.keys().all(|fingerprint| self.saved_fingerprints.contains(fingerprint))
    }

    /// Whether a local key is not saved, although there has been enough time to save it.
    pub(super) fn is_save_overdue(&self) -> bool {
        self.entries.iter().any(|(fingerprint, entry)| {
            !self.saved_fingerprints.contains(fingerprint)
                && entry.outcome_since.elapsed() >= SAVE_GRACE_PERIOD
        })
    }

    /// Copies the local keys from before a reload, provided that the Transit key is the same.
    pub(super) fn inherit_from(&mut self, previous: &Self) {
        if self.protection.is_some() && self.associated_data == previous.associated_data {
            self.sealed = None;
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
        let keeps_keys = self.protection.as_ref().zip(next).is_some_and(|(current, next)| {
            let loses_state_key = self.state_key().is_some()
                && current.settings.state_key_file != next.settings.state_key_file
                && next.state_key.key().is_none();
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

    /// Returns the sealed records that are kept only because each may be the last copy of its key.
    pub(super) fn unused_records(&self) -> impl Iterator<Item = &StoredKey> {
        self.missing.iter().filter(|missing| {
            self.protection.is_none() || missing.version.is_none() || missing.is_from_other_epoch
        })
    }

    pub(super) fn missing(&self) -> &[StoredKey] {
        &self.missing
    }

    pub(super) fn remove_records(&mut self, records: &[StoredKey]) {
        self.sealed = None;
        self.missing.retain(|missing| !records.contains(missing));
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
            self.last_copies.contains(entry) && entry.outcome != TestOutcome::Denied;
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
            .filter(|entry| entry.may_be_last_copy(loss_check))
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
        self.sealed = None;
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
        let is_full = existing.is_none() && version.is_none() && self.entries.len() >= MAX_KEYS;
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

        self.sealed = None;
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
        self.sealed = None;
        self.missing.retain(|missing| missing.version != Some(version));
    }

    /// Erases the local keys that are no longer allowed to decrypt, except those that may be the
    /// last copy according to `loss_check`.
    pub(super) fn erase_expired(&mut self, loss_check: LossCheck) {
        self.sealed = None;
        let entries = std::mem::take(&mut self.entries);
        let (kept, expired): (BTreeMap<_, _>, BTreeMap<_, _>) = entries
            .into_iter()
            .partition(|(_, entry)| self.can_decrypt(entry) || entry.may_be_last_copy(loss_check));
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

// === impl StoredKey ===

impl StoredKey {
    /// Discards the sealed record if its volatile state key has been replaced by another one.
    /// Nothing can decrypt such a record again, so it must not be kept as the last copy of a key.
    fn discard_if_from_earlier_boot(self, volatile_key_id: Option<&str>) -> Self {
        match (self.volatile_key_id.as_deref(), volatile_key_id) {
            (Some(sealed_with), Some(current)) if sealed_with != current => {
                let version = self.version.filter(|_| !self.is_from_other_epoch);
                Self { version, ..Self::default() }
            }
            _ => self,
        }
    }

    /// Returns the copy that a KEK with a new epoch keeps, or `None` for a mere placeholder.
    pub(super) fn for_new_epoch(&self) -> Option<Self> {
        self.sealed.is_some().then(|| Self { is_from_other_epoch: true, ..self.clone() })
    }
}

// === impl LocalKeyEntry ===

impl LocalKeyEntry {
    /// Creates an entry for a local key that Vault has just decrypted.
    fn new(key: LocalKey, wrapped: VaultCiphertext, version: Option<KeyVersion>) -> Self {
        let now = Instant::now();
        Self {
            key,
            wrapped,
            version,
            outcome: TestOutcome::Decrypted,
            last_error: String::new(),
            outcome_since: now,
            is_unconfirmed: false,
            test_error: None,
            last_success: now,
        }
    }

    /// Restores an entry from the state file. Returns `None` if `record` is invalid or belongs to a
    /// version other than `version`.
    fn from_record(record: LocalKeyRecord, version: Option<KeyVersion>) -> Option<Self> {
        let LocalKeyRecord {
            key, wrapped, outcome, last_error, age, version: sealed_version, ..
        } = record;
        let wrapped = VaultCiphertext::parse(&wrapped)?;
        if let Some(version) = version
            && (wrapped.version() != version.number || sealed_version != Some(version))
        {
            return None;
        }

        let last_success = Instant::now().checked_sub(Duration::from_secs(age))?;
        let key = LocalKey::new(Plaintext::new(hex::decode(key).ok()?));
        let entry = Self::new(key, wrapped, version);
        Some(Self { outcome, last_error, is_unconfirmed: true, last_success, ..entry })
    }

    fn may_be_last_copy(&self, loss_check: LossCheck) -> bool {
        match loss_check {
            LossCheck::Complete => false,
            LossCheck::AwaitingConfirmation => self.outcome != TestOutcome::Denied,
            LossCheck::Failed => self.outcome == TestOutcome::Lost,
        }
    }

    /// Returns the time since Vault last decrypted the key, rounded up to the next step.
    fn rounded_age(&self) -> Duration {
        let steps = self.last_success.elapsed().as_secs() / AGE_STEP_SECONDS + 1;
        Duration::from_secs(steps * AGE_STEP_SECONDS)
    }

    /// Serializes this entry as a [`LocalKeyRecord`], ready to be sealed.
    fn encode_record(&self, active: Option<u32>) -> Plaintext {
        let record = LocalKeyRecord {
            key: hex::encode(self.key.secret.expose()),
            wrapped: self.wrapped.to_vault(),
            outcome: self.outcome,
            last_error: self.last_error.clone(),
            age: self.rounded_age().as_secs(),
            version: self.version,
            active,
        };
        Plaintext::new(serde_json::to_vec(&record).unwrap_or_default())
    }

    /// Records the result of a test. Returns the outcome, or `None` if the test was inconclusive.
    fn record_test(&mut self, result: &Result<Plaintext, KeyringError>) -> Option<TestOutcome> {
        let now = Instant::now();
        let outcome = self.classify(result);
        self.is_unconfirmed =
            outcome.is_none() || result.as_ref().is_err_and(KeyringError::is_outage);
        self.test_error = result.as_ref().err().filter(|_| self.is_unconfirmed).cloned();
        let outcome = outcome?;

        if outcome == TestOutcome::Decrypted {
            self.last_success = now;
        }
        if self.outcome != outcome {
            self.outcome = outcome;
            self.outcome_since = now;
        }
        self.last_error = match result {
            Ok(_) if outcome == TestOutcome::Decrypted => String::new(),
            Ok(_) => "it decrypts to a different value".to_owned(),
            Err(error) => error.to_string(),
        };
        Some(outcome)
    }

    /// Maps the result of a test to its outcome, or to `None` if the result is inconclusive.
    fn classify(&self, result: &Result<Plaintext, KeyringError>) -> Option<TestOutcome> {
        match result {
            Ok(key) if LocalKey::from_plaintext(key, &self.key.fingerprint).is_some() => {
                Some(TestOutcome::Decrypted)
            }
            Ok(_) => Some(TestOutcome::Lost),
            Err(error) if error.is_outage() => match error.unconfirmed_refusal()? {
                VaultRefusal::TooOld => Some(TestOutcome::Archived),
                _ => Some(TestOutcome::Lost),
            },
            Err(error) => match error.refusal() {
                Some(VaultRefusal::PolicyDenied) => Some(TestOutcome::Denied),
                Some(VaultRefusal::TooOld | VaultRefusal::Trimmed) => Some(TestOutcome::Archived),
                Some(VaultRefusal::BadRequest(_) | VaultRefusal::BelowMinimumEncryption) | None => {
                    None
                }
                Some(_) => Some(TestOutcome::Lost),
            },
        }
    }

    /// Explains why this local key cannot encrypt. The result is meaningless for a key that can
    /// encrypt.
    fn unavailable_reason(&self) -> String {
        match self.outcome {
            TestOutcome::Decrypted => "Vault has not confirmed it within outage.maxAge".to_owned(),
            TestOutcome::Denied => format!("Vault denies access to it. {}", self.last_error),
            TestOutcome::Lost | TestOutcome::Archived => {
                format!("Vault can no longer decrypt it. {}", self.last_error)
            }
        }
    }
}

#[cfg(test)]
mod tests;
