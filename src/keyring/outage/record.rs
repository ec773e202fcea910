//! The format of a local key in `state.json`.
//!
//! Every release must read what earlier releases wrote. The stored names of the fields are
//! therefore fixed, and a new field must be optional.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::entry::{LocalKeyEntry, TestOutcome};
use crate::keyring::local_key::LocalKey;
use crate::keyring::rotation::KeyVersion;
use crate::secret::Plaintext;
use crate::transit::VaultCiphertext;

/// The granularity of [`LocalKeyRecord::age`]. Coarse steps keep writes to the state file rare, and
/// rounding up ensures that restarts cannot extend `outage.maxAge`.
pub(super) const AGE_STEP_SECONDS: u64 = 60;

/// The entries of a KEK's local keys in the state file. The daemon compares them with the file five
/// times per second. Because they are shared, that takes constant time while they are unchanged.
pub(in crate::keyring) type StoredKeys = Arc<Vec<StoredKey>>;

/// A local key's entry in the state file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::keyring) struct StoredKey {
    pub(in crate::keyring) version: Option<KeyVersion>,
    /// The number of the Transit key version, if `version` is `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::keyring) number: Option<u32>,
    /// A [`LocalKeyRecord`], encrypted with the state key. `None` if there is no state key.
    #[serde(rename = "sealed")]
    pub(super) encrypted: Option<String>,
    /// Identifies the state key of the encrypted record, if that key does not survive a reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) volatile_key_id: Option<String>,
    /// The reason that the local key was erased, if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) erased: Option<String>,
    /// The key_id under the settings with which the record was encrypted. Objects in etcd have this
    /// one, even if a later change of the settings has changed the KEK's key_ids.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::keyring) key_id: Option<String>,
    /// Whether the KEK's `epoch` setting has changed since the record was encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::keyring) is_from_other_epoch: bool,
}

/// The plaintext of [`StoredKey::encrypted`].
#[derive(Serialize, Deserialize)]
pub(super) struct LocalKeyRecord {
    key: String,
    wrapped: String,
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
    /// The number of the active version (see [`crate::keyring::rotation`]).
    pub(super) active: Option<u32>,
}

// === impl StoredKey ===

impl StoredKey {
    /// Discards the encrypted record if its volatile state key has been replaced by another one.
    /// Nothing can decrypt such a record again, so it must not be kept as the last copy of a key.
    pub(super) fn discard_if_from_earlier_boot(self, volatile_key_id: Option<&str>) -> Self {
        match (self.volatile_key_id.as_deref(), volatile_key_id) {
            (Some(encrypted_with), Some(current)) if encrypted_with != current => {
                let version = self.version.filter(|_| !self.is_from_other_epoch);
                Self { version, ..Self::default() }
            }
            _ => self,
        }
    }

    /// Returns the copy that a KEK with a new epoch keeps, or `None` for a mere placeholder.
    pub(in crate::keyring) fn for_new_epoch(&self) -> Option<Self> {
        self.encrypted.is_some().then(|| Self { is_from_other_epoch: true, ..self.clone() })
    }
}

// === impl LocalKeyRecord ===

impl LocalKeyRecord {
    /// Serializes `entry`, ready to be encrypted. `active` is the number of the active version.
    pub(super) fn encode(entry: &LocalKeyEntry, active: Option<u32>) -> Plaintext {
        let record = Self {
            key: hex::encode(entry.key.secret.expose()),
            wrapped: entry.wrapped.to_vault(),
            outcome: entry.outcome,
            last_error: entry.last_error.clone(),
            age: rounded_age(entry).as_secs(),
            version: entry.version,
            active,
        };
        Plaintext::new(serde_json::to_vec(&record).unwrap_or_default())
    }

    /// Restores the local key. Returns `None` if this record is invalid or belongs to a version
    /// other than `version`.
    pub(super) fn into_entry(self, version: Option<KeyVersion>) -> Option<LocalKeyEntry> {
        let Self { key, wrapped, outcome, last_error, age, version: recorded_version, .. } = self;
        let wrapped = VaultCiphertext::parse(&wrapped)?;
        if let Some(version) = version
            && (wrapped.version() != version.number || recorded_version != Some(version))
        {
            return None;
        }

        let last_success = Instant::now().checked_sub(Duration::from_secs(age))?;
        let key = LocalKey::new(Plaintext::new(hex::decode(key).ok()?));
        let entry = LocalKeyEntry::new(key, wrapped, version);
        Some(LocalKeyEntry { outcome, last_error, is_unconfirmed: true, last_success, ..entry })
    }
}

/// Returns the time since Vault last decrypted `entry`, rounded up to the next step.
pub(super) fn rounded_age(entry: &LocalKeyEntry) -> Duration {
    let steps = entry.last_success.elapsed().as_secs() / AGE_STEP_SECONDS + 1;
    Duration::from_secs(steps * AGE_STEP_SECONDS)
}
