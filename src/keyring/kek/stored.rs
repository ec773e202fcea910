//! A KEK's entry in `state.json`, and the saved local keys that it keeps without using them.
//!
//! A restart cannot be rejected as a reload can (see [`super::last_copy`]). If the new
//! configuration cannot use an encrypted record, the daemon therefore keeps that record until Vault
//! lists its version, or the operator lists it in the `retired` setting.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::state::{State, is_retired};
use crate::clock::UnixSeconds;
use crate::config::settings::KekSettings;
use crate::keyring::history::{History, KeyRecord, deserialize_record};
use crate::keyring::outage::{StoredKey, StoredKeys};
use crate::keyring::rotation::KeyVersion;
use crate::keyring::{Encrypter, key_id};

/// A KEK's entry in `state.json`.
///
/// An entry is identified by `name` and `epoch`, the setting that an operator changes to
/// acknowledge that the old versions of a key are lost. The path in Vault is deliberately left out,
/// because a key can be moved to a different path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredKek {
    pub name: String,
    pub epoch: Option<String>,
    #[serde(deserialize_with = "deserialize_record")]
    pub record: KeyRecord,
    /// The saved local keys.
    #[serde(rename = "sealed_keys", default, skip_serializing_if = "Vec::is_empty")]
    local_keys: StoredKeys,
}

// === impl StoredKek ===

impl StoredKek {
    /// Returns what a restart with a new epoch keeps: the encrypted records, but not the history.
    pub fn for_new_epoch(&self) -> Self {
        let records = self.local_keys.iter().filter_map(StoredKey::for_new_epoch);
        Self { local_keys: Arc::new(records.collect()), ..Self::default() }
    }
}

// === impl State ===

impl State {
    /// Returns the state that must survive a restart or a reload.
    pub(super) fn stored_entry(&mut self) -> StoredKek {
        let Self { settings, history, local_keys, .. } = self;
        let key_id = |record: &StoredKey| record_key_id(settings, history, record);
        StoredKek {
            name: settings.name.to_string(),
            epoch: settings.epoch.clone(),
            record: history.to_record(),
            local_keys: local_keys.stored_keys(history.record.active, key_id),
        }
    }

    /// Merges in the state that an earlier process stored.
    pub(super) fn restore(&mut self, stored: StoredKek) {
        self.history.restore(stored.record);
        self.local_keys.restore(&stored.local_keys, &mut self.history.record.active);
        self.update_last_copies();
    }

    /// Checks which local keys would survive a restart, given the `saved` entry.
    pub(super) fn check_saved(&mut self, saved: StoredKek) {
        self.local_keys.check_saved(saved.local_keys);
    }

    /// See [`super::Kek::pass_on_records`].
    pub(super) fn pass_on_records(&self, next: StoredKek) -> StoredKek {
        let records = self.local_keys.missing().iter().filter_map(StoredKey::for_new_epoch);
        StoredKek { local_keys: Arc::new(records.collect()), ..next }
    }

    /// Removes the unused encrypted records whose versions are retired, or still exist in Vault.
    /// `is_metadata_current` is whether a trusted Vault node has just listed the versions.
    pub(super) fn release_unused_records(&mut self, is_metadata_current: bool) {
        let Self { settings, history, retired, .. } = &*self;
        let key = history.metadata.as_ref().filter(|key| is_metadata_current && !key.soft_deleted);
        let is_released = |record: &&StoredKey| {
            let version = version_of(history, record);
            let is_listed = key.is_some_and(|key| version.is_listed_in(key));
            // After a loss, a number alone does not identify a version, because Vault reuses it.
            let is_identified =
                record.version.is_some() || (history.is_intact() && !record.is_from_other_epoch);
            let is_retired = retired.contains(&record_key_id(settings, history, record))
                || (!record.is_from_other_epoch
                    && is_local_key_retired(settings, version, retired));
            (is_listed && is_identified) || is_retired
        };
        let released: Vec<_> =
            self.local_keys.unused_records().filter(is_released).cloned().collect();
        self.local_keys.remove_records(&released);
    }

    /// Returns the key_ids of the encrypted records that this configuration cannot use.
    pub(super) fn unused_record_key_ids(&self) -> BTreeSet<String> {
        let records = self.local_keys.unused_records();
        records.map(|record| record_key_id(&self.settings, &self.history, record)).collect()
    }
}

/// Returns a string that identifies the Transit key. The string is used as associated data when
/// local keys are encrypted for `state.json`.
///
/// An example is `("prod-1", Some("team-a"), "kms", "prod-1", None)`. This format must never change,
/// because existing records could no longer be decrypted.
pub(in crate::keyring) fn record_associated_data(settings: &KekSettings) -> String {
    let KekSettings { name, namespace, mount, transit_key, epoch, .. } = settings;
    let quote = |text: &str| format!("\"{}\"", text.replace('\\', r"\\").replace('"', r#"\""#));
    let optional = |text: &Option<String>| match text {
        Some(text) => format!("Some({})", quote(text)),
        None => "None".to_owned(),
    };
    let fields = [
        quote(name.as_str()),
        optional(namespace),
        quote(mount),
        quote(transit_key),
        optional(epoch),
    ];
    format!("({})", fields.join(", "))
}

/// Whether `retired` lists `version`, or the KEK as a whole.
pub(super) fn is_local_key_retired(
    kek: &KekSettings,
    version: KeyVersion,
    retired: &[String],
) -> bool {
    is_retired(kek, version, retired) || retired.iter().any(|name| name == kek.name.as_str())
}

fn record_key_id(kek: &KekSettings, history: &History, record: &StoredKey) -> String {
    record.key_id.clone().unwrap_or_else(|| {
        key_id::compute(kek, version_of(history, record), Encrypter::LocalKey).as_str().to_owned()
    })
}

/// Returns the recorded version with this number. If there is none, the creation time is zero,
/// which matches no version in Vault but still yields a key_id for the `retired` setting.
pub(super) fn version_or_placeholder(history: &History, number: u32) -> KeyVersion {
    history.version(number).unwrap_or(KeyVersion { number, created: UnixSeconds(0) })
}

fn version_of(history: &History, record: &StoredKey) -> KeyVersion {
    let number = record.number.unwrap_or_default();
    record.version.unwrap_or_else(|| version_or_placeholder(history, number))
}
