//! Saves the local keys for `state.json`, restores them, and tracks which ones would survive a
//! restart.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::LocalKeys;
use super::entry::TestOutcome;
use super::record::{LocalKeyRecord, StoredKey, StoredKeys, rounded_age};
use crate::keyring::local_key;
use crate::keyring::state_key::StateKey;
use crate::secret::Plaintext;

/// How long it may take to save a new local key before that is reported as a problem.
const SAVE_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The entries for the state file, and what they depend on besides the local keys.
#[derive(Debug)]
pub(super) struct EncodedKeys {
    keys: StoredKeys,
    active: Option<u32>,
    /// When a local key becomes older than its record states.
    valid_until: Option<Instant>,
}

impl LocalKeys {
    pub(super) fn state_key(&self) -> Option<&Plaintext> {
        self.protection.as_ref()?.state_key.key()
    }

    fn volatile_key_id(&self) -> Option<String> {
        self.protection.as_ref()?.state_key.volatile_id()
    }

    /// Returns the entries for the state file, each with the result of `key_id`. `active` is the
    /// number of the active version. The local keys are encrypted again only after a change.
    pub(in crate::keyring) fn stored_keys(
        &mut self,
        active: Option<u32>,
        key_id: impl Fn(&StoredKey) -> String,
    ) -> StoredKeys {
        if let Some(encoded) = &self.encoded
            && encoded.active == active
            && encoded.valid_until.is_none_or(|time| Instant::now() < time)
        {
            return Arc::clone(&encoded.keys);
        }

        let entries = self.entries.values();
        let valid_until = entries.map(|entry| entry.last_success + rounded_age(entry)).min();
        let mut keys = self.to_stored(active);
        for stored in &mut keys {
            stored.key_id = Some(key_id(stored));
        }
        let keys = Arc::new(keys);
        self.encoded = Some(EncodedKeys { keys: Arc::clone(&keys), active, valid_until });
        keys
    }

    pub(super) fn to_stored(&self, active: Option<u32>) -> Vec<StoredKey> {
        let saving_key = self.saving_key.as_ref();
        let mut stored_keys = self.missing.clone();
        for entry in self.entries.values() {
            // Do not save a denied local key, because it must not start working again after a
            // restart.
            let state_key =
                saving_key.and_then(StateKey::key).filter(|_| entry.outcome != TestOutcome::Denied);
            let encrypted = state_key.and_then(|state_key| {
                local_key::encrypt_record(
                    state_key,
                    &self.associated_data,
                    &LocalKeyRecord::encode(entry, active),
                )
            });
            if entry.version.is_some() || encrypted.is_some() {
                let number = entry.version.is_none().then(|| entry.wrapped.version());
                stored_keys.push(StoredKey {
                    version: entry.version,
                    number,
                    encrypted,
                    volatile_key_id: saving_key.and_then(StateKey::volatile_id),
                    ..StoredKey::default()
                });
            }
        }
        stored_keys
    }

    /// Adds the local keys from the state file. Keys that cannot be decrypted are marked as
    /// missing, and are derived again later.
    ///
    /// `active` is the number of the active version. If an encrypted record contains a higher
    /// number, `active` is raised to that number. The number in the record takes precedence
    /// because, unlike the rest of the file, it is protected against tampering.
    pub(in crate::keyring) fn restore(
        &mut self,
        stored_keys: &[StoredKey],
        active: &mut Option<u32>,
    ) {
        self.encoded = None;
        let volatile_key_id = self.volatile_key_id();
        for stored in stored_keys {
            let stored = stored.clone().discard_if_from_earlier_boot(volatile_key_id.as_deref());

            // If the state file could not be read until after startup, this process may have
            // already derived the local key. In that case, ignore the saved copy.
            if stored.version.is_some_and(|version| self.uses_local_key(version)) {
                continue;
            }

            let prevents_fallback = self.protection.is_some() && stored.version.is_some();
            let record = self.decrypt_record(&stored);
            *active = record.as_ref().and_then(|record| record.active).max(*active);
            match record.and_then(|record| record.into_entry(stored.version)) {
                Some(entry) => {
                    self.entries.entry(entry.key.fingerprint.clone()).or_insert(entry);
                }
                None if prevents_fallback || stored.encrypted.is_some() => {
                    self.missing.push(stored)
                }
                None => {}
            }
        }
    }

    /// Decrypts and parses the encrypted record of `stored`, or returns `None` if it has no record
    /// that the state key can decrypt.
    fn decrypt_record(&self, stored: &StoredKey) -> Option<LocalKeyRecord> {
        let state_key = self.state_key()?;
        let json = local_key::decrypt_record(
            state_key,
            &self.associated_data,
            stored.encrypted.as_ref()?,
        )?;
        serde_json::from_slice(json.expose()).ok()
    }

    /// Simulates a restart to determine which local keys can be recovered from `stored_keys`, which
    /// were read back from the state file.
    pub(in crate::keyring) fn check_saved(&mut self, stored_keys: StoredKeys) {
        if self.checked.as_ref() != Some(&stored_keys) {
            let mut restarted = Self::new(self.protection.clone(), self.associated_data.clone());
            restarted.restore(&stored_keys, &mut None);
            self.saved_fingerprints = restarted.entries.into_keys().collect();
        }
        self.checked = Some(stored_keys);
    }

    /// Whether every local key would survive a restart.
    pub(in crate::keyring) fn is_saved(&self) -> bool {
        self.entries.keys().all(|fingerprint| self.saved_fingerprints.contains(fingerprint))
    }

    /// Whether a local key is not saved, although there has been enough time to save it.
    pub(in crate::keyring) fn is_save_overdue(&self) -> bool {
        self.entries.iter().any(|(fingerprint, entry)| {
            !self.saved_fingerprints.contains(fingerprint)
                && entry.outcome_since.elapsed() >= SAVE_GRACE_PERIOD
        })
    }

    /// Returns the encrypted records that are kept only because each may be a key's last copy.
    pub(in crate::keyring) fn unused_records(&self) -> impl Iterator<Item = &StoredKey> {
        self.missing.iter().filter(|missing| {
            self.protection.is_none() || missing.version.is_none() || missing.is_from_other_epoch
        })
    }

    pub(in crate::keyring) fn missing(&self) -> &[StoredKey] {
        &self.missing
    }

    pub(in crate::keyring) fn remove_records(&mut self, records: &[StoredKey]) {
        self.encoded = None;
        self.missing.retain(|missing| !records.contains(missing));
    }
}
