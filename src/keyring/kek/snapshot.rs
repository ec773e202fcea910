//! The values that `/statusz` and `/metrics` report about a key encryption key (KEK).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Kek;
use crate::clock::UnixSeconds;
use crate::config::settings::KekSettings;
use crate::keyring::KeyId;
use crate::keyring::rotation::is_legacy_rsa_key;
use crate::keyring::state_key::StateKey;

/// A copy of the state of a KEK. It contains no secrets.
#[derive(Debug)]
pub struct KekSnapshot {
    pub settings: Arc<KekSettings>,
    /// See [`Kek::active_version_and_key_id`].
    pub active: Option<(u32, KeyId)>,
    /// The version that Vault is asked to encrypt with or, if no version is usable any longer, the
    /// last one that was. `None` until the metadata has been fetched.
    pub last_active_version: Option<u32>,
    /// See [`Kek::active_version_age`].
    pub version_age: Option<Duration>,
    /// See [`Kek::rotation_overdue`].
    pub rotation_overdue: Option<Duration>,
    /// See [`Kek::next_version`].
    pub next_version: Option<(u32, Duration)>,
    /// See [`Kek::creation_times`].
    pub creation_times: BTreeMap<String, UnixSeconds>,
    /// See [`Kek::time_since_last_success`].
    pub since_last_success: Option<Duration>,
    /// `None` if outage protection is disabled, or does not support this type of key.
    pub protection: Option<Protection>,
    /// See [`Kek::can_replace_state_key`].
    pub can_replace_state_key: bool,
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

impl Kek {
    /// Copies the current state, without changing it or contacting Vault.
    pub fn snapshot(&self) -> KekSnapshot {
        let active_version = self.active_version().ok();
        let status_version = self.status_version().ok();

        let state = self.state.lock();
        let last_active_version = active_version.or(state.last_activated);
        let state_key =
            state.local_keys.protection.as_ref().map(|protection| &protection.state_key);
        let metadata = state.history.metadata.as_ref();
        let is_unsupported =
            metadata.is_some_and(|key| is_legacy_rsa_key(key) || key.is_external());
        let lifetime =
            status_version.and_then(|version| state.local_keys.encrypt_lifetime(version));
        let protection = state_key.filter(|_| !is_unsupported).map(|state_key| Protection {
            seconds_left: lifetime.map(|lifetime| lifetime.as_secs()),
            survives: match state_key {
                StateKey::Persistent(_) if state.local_keys.is_saved() => Persistence::Reboot,
                StateKey::Volatile(_) if state.local_keys.is_saved() => Persistence::DaemonRestart,
                _ => Persistence::Nothing,
            },
            has_needed_vault: state.history.record.vault_needed.is_some(),
        });
        drop(state);

        KekSnapshot {
            settings: Arc::clone(&self.settings),
            active: self.active_version_and_key_id(),
            last_active_version: last_active_version.map(|version| version.number),
            version_age: self.active_version_age(),
            rotation_overdue: self.rotation_overdue(),
            next_version: self.next_version(),
            creation_times: self.creation_times(),
            since_last_success: self.time_since_last_success(),
            protection,
            can_replace_state_key: self.can_replace_state_key(),
        }
    }
}
