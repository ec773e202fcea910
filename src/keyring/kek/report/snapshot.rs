//! The values that `/statusz` and `/metrics` report about a key encryption key (KEK).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::UnixSeconds;
use crate::config::settings::KekSettings;
use crate::keyring::kek::state::State;
use crate::keyring::outage::TestOutcome;
use crate::keyring::rotation::{KeyVersion, is_legacy_rsa_key, scheduled_switch, usable_versions};
use crate::keyring::state_key::StateKey;
use crate::keyring::{Encrypter, KeyId, key_id};

/// A copy of the state of a KEK. It contains no secrets.
#[derive(Debug)]
pub struct KekSnapshot {
    pub settings: Arc<KekSettings>,
    /// The number and key_id of the active version. `None` if no version can encrypt.
    pub active: Option<(u32, KeyId)>,
    /// The version that Vault is asked to encrypt with or, if no version is usable any longer, the
    /// last one that was. `None` until the metadata has been fetched.
    pub last_active_version: Option<u32>,
    /// The time since Vault created the active version. `None` if no version is active, or if the
    /// version has no creation time (see [`KeyVersion::created`]).
    pub version_age: Option<Duration>,
    /// How long ago a scheduled rotation should have replaced the active version. Zero if no
    /// rotation is overdue, and `None` if that is unknown.
    pub rotation_overdue: Option<Duration>,
    /// The newest version and the time until it starts encrypting, if its activation delay (see
    /// [`crate::keyring::rotation`]) has not passed yet.
    pub next_version: Option<(u32, Duration)>,
    /// When Vault created each version that this node has recorded, by key_id. Unlike a version
    /// number, a key_id is not reused when a key is recreated or restored from a backup.
    pub creation_times: BTreeMap<String, UnixSeconds>,
    /// The number of each version that Vault has lost and the operator has not retired, by key_id.
    pub lost_versions: BTreeMap<String, u32>,
    /// The key_id of each recorded version that is in an HSM, and therefore has no creation time.
    pub hsm_versions: Vec<String>,
    /// The time since the KEK last encrypted a value and decrypted it correctly.
    pub since_last_success: Option<Duration>,
    /// `None` if outage protection is disabled, or does not support this type of key.
    pub protection: Option<Protection>,
    /// Whether the state key, which encrypts the local keys in `state.json`, can be replaced
    /// without losing a local key.
    pub can_replace_state_key: bool,
    /// `None` until the key has been read.
    pub key_settings: Option<KeySettings>,
}

/// The settings of a Transit key that matter in an audit, as of the last read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeySettings {
    pub exportable: bool,
    pub allow_plaintext_backup: bool,
    pub deletion_allowed: bool,
    /// 0 if Vault does not rotate the key automatically.
    pub auto_rotate_period_seconds: u64,
    /// The oldest version that Vault decrypts.
    pub min_decryption_version: u32,
}

/// How well a KEK works without Vault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Protection {
    /// How long the KEK can encrypt without Vault. `None` if it cannot.
    pub seconds_left: Option<u64>,
    pub survives: Persistence,
    /// Whether kube-apiserver has asked for an object that only Vault can decrypt, since the last
    /// scan that found every object encrypted with the current key.
    pub has_needed_vault: bool,
}

/// The most disruptive event that the local keys survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Persistence {
    Nothing,
    DaemonRestart,
    Reboot,
}

/// Copies everything from `state` except [`KekSnapshot::creation_times`]. `now` is a time on
/// Vault's clock.
pub(super) fn without_creation_times(state: &State, now: UnixSeconds) -> KekSnapshot {
    let active_version = state.active_version(now).ok();
    let status_version = state.status_version(now).ok();
    let created = status_version.map(|version| version.created).filter(|created| created.0 > 0);
    KekSnapshot {
        settings: Arc::clone(&state.settings),
        active: status_version.map(|version| (version.number, state.current_key_id(version))),
        last_active_version: active_version.or(state.last_activated).map(|version| version.number),
        version_age: created.map(|created| now.since(created)),
        rotation_overdue: active_version.and_then(|active| rotation_overdue(state, active, now)),
        next_version: next_version(state, active_version, now),
        creation_times: BTreeMap::new(),
        lost_versions: lost_versions(state),
        hsm_versions: hsm_versions(state),
        since_last_success: state.last_success.map(|time| time.elapsed()),
        protection: protection(state, status_version),
        can_replace_state_key: can_replace_state_key(state, now),
        key_settings: state.history.metadata.as_ref().map(|key| KeySettings {
            exportable: key.exportable,
            allow_plaintext_backup: key.allow_plaintext_backup,
            deletion_allowed: key.deletion_allowed,
            auto_rotate_period_seconds: key.auto_rotate_period,
            min_decryption_version: key.min_decryption_version,
        }),
    }
}

/// Returns [`KekSnapshot::creation_times`] for the recorded `versions` of `kek`.
pub(super) fn creation_times(
    kek: &KekSettings,
    versions: &BTreeMap<u32, UnixSeconds>,
) -> BTreeMap<String, UnixSeconds> {
    let mut times = BTreeMap::new();
    // Vault reports no creation time for a key in an HSM.
    for (&number, &created) in versions.iter().filter(|(_, created)| created.0 > 0) {
        for encrypter in [Encrypter::Vault, Encrypter::LocalKey] {
            let key_id = key_id::compute(kek, KeyVersion { number, created }, encrypter);
            times.insert(key_id.as_str().to_owned(), created);
        }
    }
    times
}

fn hsm_versions(state: &State) -> Vec<String> {
    let in_hsm = state.history.record.versions.iter().filter(|(_, created)| created.0 <= 0);
    let versions = in_hsm.map(|(&number, &created)| KeyVersion { number, created });
    let key_ids =
        versions.map(|version| key_id::compute(&state.settings, version, Encrypter::Vault));
    key_ids.map(|key_id| key_id.as_str().to_owned()).collect()
}

fn lost_versions(state: &State) -> BTreeMap<String, u32> {
    let mut numbers = BTreeMap::new();
    for version in state.history.lost_versions() {
        for encrypter in [Encrypter::Vault, Encrypter::LocalKey] {
            let key_id = key_id::compute(&state.settings, version, encrypter);
            numbers.insert(key_id.as_str().to_owned(), version.number);
        }
    }
    numbers
}

fn rotation_overdue(state: &State, active: KeyVersion, now: UnixSeconds) -> Option<Duration> {
    let key = state.history.metadata.as_ref()?;
    let switch_time = scheduled_switch(key, active, state.activation_delay);
    Some(switch_time.map_or(Duration::ZERO, |time| now.since(time)))
}

fn next_version(
    state: &State,
    active: Option<KeyVersion>,
    now: UnixSeconds,
) -> Option<(u32, Duration)> {
    let newest = usable_versions(state.history.metadata.as_ref()?).next_back()?;
    let active_number = active.map(|version| version.number).or(state.history.record.active);
    let is_pending = state.settings.pinned_version.is_none()
        && active_number.is_some_and(|number| number < newest.number);

    let activation_time = newest.created.plus(state.activation_delay);
    let seconds_left = u64::try_from(activation_time.0 - now.0).ok()?;
    is_pending.then_some((newest.number, Duration::from_secs(seconds_left)))
}

fn protection(state: &State, status_version: Option<KeyVersion>) -> Option<Protection> {
    let local_keys = &state.local_keys;
    let state_key = &local_keys.protection.as_ref()?.state_key;
    let metadata = state.history.metadata.as_ref();
    if metadata.is_some_and(|key| is_legacy_rsa_key(key) || key.is_external()) {
        return None;
    }

    let lifetime = status_version.and_then(|version| local_keys.encrypt_lifetime(version));
    Some(Protection {
        seconds_left: lifetime.map(|lifetime| lifetime.as_secs()),
        survives: match state_key {
            StateKey::Persistent(_) if local_keys.is_saved() => Persistence::Reboot,
            StateKey::Volatile(_) if local_keys.is_saved() => Persistence::DaemonRestart,
            _ => Persistence::Nothing,
        },
        has_needed_vault: state.history.record.vault_needed.is_some(),
    })
}

/// While Vault is unavailable or has lost a key version, the records in `state.json` may be the
/// only copy of a local key. Replacing the state key is therefore safe only while Vault is
/// responding and has successfully decrypted the local key of every version in use.
fn can_replace_state_key(state: &State, now: UnixSeconds) -> bool {
    if state.local_keys.protection.is_none() {
        return state.local_keys.unused_records().next().is_none();
    }

    let is_key_intact = state.history.metadata.is_some()
        && state.metadata_error.is_none()
        && state.unidentified().is_none()
        && state.history.is_intact()
        && state.history.needed_archived_versions().is_empty();
    let is_confirmed = |version| {
        let entry = state.local_keys.get(version);
        entry.is_some_and(|entry| entry.outcome == TestOutcome::Decrypted && !entry.is_unconfirmed)
    };
    is_key_intact && state.versions_needing_local_key(now).into_iter().all(is_confirmed)
}
