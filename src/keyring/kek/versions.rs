//! Selects the key version and the key_id that a key encryption key (KEK) uses for Encrypt and
//! Status.
//!
//! The version that encrypts is called the active version. See [`crate::keyring::rotation`] for the
//! rules that select it, and [`crate::keyring::outage`] for local keys, which encrypt without
//! Vault.
//!
//! *Activating* a version records it, so that the KEK keeps that version if Vault becomes
//! unavailable or the daemon restarts. Only the `activate_` methods here do that. Findings and
//! metrics use the other methods, which select the same version but change nothing.

use std::collections::BTreeMap;

use super::{Kek, State};
use crate::clock::{UnixSeconds, node_time};
use crate::keyring::rotation::{
    KeyVersion, detects_wrong_key, is_legacy_rsa_key, unusable_reason, usable_versions,
};
use crate::keyring::{EncryptCaller, Encrypter, KeyId, KeyringError, key_id};
use crate::transit::{KeyMetadata, TransitError, VaultRefusal};

impl Kek {
    pub(super) fn key_id(&self, version: KeyVersion, encrypter: Encrypter) -> KeyId {
        key_id::compute(&self.settings, version, encrypter)
    }

    /// Returns the key_id that Status reports for `version`, which depends on whether Vault or a
    /// local key encrypts.
    pub(super) fn current_key_id(&self, state: &State, version: KeyVersion) -> KeyId {
        let is_local = state.local_keys.uses_local_key(version);
        self.key_id(version, if is_local { Encrypter::LocalKey } else { Encrypter::Vault })
    }

    /// Returns the number and key_id of the active version, or `None` if no version can encrypt.
    pub fn active_version_and_key_id(&self) -> Option<(u32, KeyId)> {
        let version = self.status_version().ok()?;
        Some((version.number, self.current_key_id(&self.state.lock(), version)))
    }

    /// Returns when Vault created each version that this node has recorded, by key_id. Unlike a
    /// version number, a key_id is not reused when a key is recreated or restored from a backup.
    pub fn creation_times(&self) -> BTreeMap<String, UnixSeconds> {
        let versions = self.state.lock().history.record.versions.clone();
        let mut times = BTreeMap::new();
        // Vault reports no creation time for a key in an HSM.
        for (&number, &created) in versions.iter().filter(|(_, created)| created.0 > 0) {
            for encrypter in [Encrypter::Vault, Encrypter::LocalKey] {
                let key_id = self.key_id(KeyVersion { number, created }, encrypter);
                times.insert(key_id.as_str().to_owned(), created);
            }
        }
        times
    }

    /// Returns the version and the encrypter (Vault or a local key) that correspond to the key_id
    /// that Status reported to `caller`.
    ///
    /// Returns `None` if the key_id belongs to a different KEK, or if the version is no longer
    /// allowed to encrypt.
    pub(in crate::keyring) fn reported_version(
        &self,
        caller: &EncryptCaller,
    ) -> Option<(KeyVersion, Encrypter)> {
        let EncryptCaller::V2 { reported: Some(key_id) } = caller else { return None };
        let number = key_id::parse_version(self.name().as_str(), key_id.as_str())?;
        let created = {
            let state = self.state.lock();
            let key = state.history.metadata.as_ref().filter(|key| key.may_encrypt(number))?;
            *key.versions.get(&number)?
        };

        let version = KeyVersion { number, created };
        let encrypter = [Encrypter::Vault, Encrypter::LocalKey]
            .into_iter()
            .find(|encrypter| self.key_id(version, *encrypter) == *key_id)?;
        Some((version, encrypter))
    }

    /// Returns the version to encrypt with for `caller`: the version that Status reported to
    /// `caller`, or else the result of [`Self::activate_due_version`].
    ///
    /// `None` stands for the latest version in Vault, and is returned when the Vault token is not
    /// allowed to fetch the key's metadata. Only KMS v1 can encrypt in that case, because the KMS
    /// v2 key_id is computed from the metadata.
    pub(super) fn activate_version_for(
        &self,
        caller: &EncryptCaller,
    ) -> Result<Option<KeyVersion>, KeyringError> {
        if let Some((version, _)) = self.reported_version(caller) {
            return Ok(Some(version));
        }

        let can_skip_metadata = || {
            let state = self.state.lock();
            *caller == EncryptCaller::V1
                && state.is_encrypt_only()
                && state.history.metadata.is_none()
        };
        match self.activate_due_version() {
            Err(KeyringError::NotReady { .. }) if can_skip_metadata() => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns the version that Status reports. If outage protection is enabled, Encrypt uses the
    /// local key of this version.
    ///
    /// This is normally the active version. After a restart, until the metadata has been fetched,
    /// it is the version that was active before the restart. This way, restarting the daemon during
    /// an outage does not stop kube-apiserver from writing.
    pub(in crate::keyring) fn status_version(&self) -> Result<KeyVersion, KeyringError> {
        self.or_version_before_restart(self.active_version())
    }

    /// Like [`Self::status_version`], but also activates a version that is due.
    pub(in crate::keyring) fn activate_status_version(&self) -> Result<KeyVersion, KeyringError> {
        self.or_version_before_restart(self.activate_due_version())
    }

    /// Falls back to the version that was active before a restart, if `result` is an error because
    /// the metadata has not been fetched yet.
    fn or_version_before_restart(
        &self,
        result: Result<KeyVersion, KeyringError>,
    ) -> Result<KeyVersion, KeyringError> {
        if !matches!(result, Err(KeyringError::NotReady { .. })) {
            return result;
        }
        let state = self.state.lock();
        match state.history.version_before_first_fetch(self.settings.pinned_version) {
            Some(version) if version.number < state.reported_minimum => {
                Err(self.not_ready_error(format!(
                    "Vault no longer allows v{} to encrypt, and {}",
                    version.number,
                    self.missing_metadata_reason(&state)
                )))
            }
            Some(version) => Ok(version),
            None => result,
        }
    }

    /// Returns the version that the daemon would ask Vault to encrypt with now, even if that version
    /// has only just become due and has not been activated yet.
    pub(super) fn active_version(&self) -> Result<KeyVersion, KeyringError> {
        let now = self.transit.vault_now().unwrap_or_else(node_time);
        self.select_version(&self.state.lock(), now)
    }

    /// Selects the version that encrypts at `now`, which is a time on Vault's clock.
    fn select_version(&self, state: &State, now: UnixSeconds) -> Result<KeyVersion, KeyringError> {
        if state.history.is_replaced() {
            return Err(self.replaced_error(state));
        }

        // Do not select a new version while the metadata cannot be fetched, because the other
        // control plane nodes may not have seen that version yet.
        let is_metadata_stale = state.metadata_error.is_some();
        let pinned = self.settings.pinned_version;
        let delay = self.rotation.activation_delay;
        state.history.select_active(pinned, delay, now, is_metadata_stale).map_err(|reason| {
            self.not_ready_error(reason.unwrap_or_else(|| self.missing_metadata_reason(state)))
        })
    }

    /// Like [`Self::active_version`], but also activates the version. A change of version is logged,
    /// and triggers a self-test.
    pub(in crate::keyring) fn activate_due_version(&self) -> Result<KeyVersion, KeyringError> {
        let now = self.transit.vault_now().unwrap_or_else(node_time);
        let mut state = self.state.lock();
        let version = self.select_version(&state, now)?;
        state.history.mark_used(version);
        if self.settings.pinned_version.is_none() {
            state.history.activate(version);
        }

        if state.last_activated != Some(version) {
            let is_switch = state.last_activated.replace(version).is_some();
            drop(state);
            tracing::info!(
                kek = %self.name(), version = version.number, "Activated a key version."
            );
            if is_switch {
                self.wake_self_test.notify_one();
            }
        }
        Ok(version)
    }

    /// Returns the versions that need a local key, newest first. These are the active version, any
    /// newer versions, and the version just before the active one, which another control plane node
    /// may still be using.
    ///
    /// HSM-backed keys have no local keys, because `transit/hmac` would bypass the HSM.
    pub(super) fn versions_needing_local_key(&self) -> Vec<KeyVersion> {
        // A new daemon has not recorded an active version yet, and several may be pending.
        let selected = self.active_version().ok().map(|version| version.number);
        let state = self.state.lock();
        let is_usable = |key: &&KeyMetadata| unusable_reason(key).is_none() && !key.is_external();
        let Some(key) = state.history.metadata.as_ref().filter(is_usable) else {
            return Vec::new();
        };

        let active = selected.or(self.settings.pinned_version).or(state.history.record.active);
        let oldest = active.unwrap_or(key.latest_version).saturating_sub(1);
        usable_versions(key).rev().take_while(|version| version.number >= oldest).collect()
    }

    /// Whether decryption is guaranteed to fail for a ciphertext that this key did not produce.
    ///
    /// While the key type is unknown, this returns `true`, unless the daemon has already rejected
    /// the key for using an unauthenticated cipher.
    pub(in crate::keyring) fn detects_wrong_key(&self) -> bool {
        let state = self.state.lock();
        let refusal = state.metadata_error.as_ref().and_then(TransitError::refusal);
        !matches!(refusal, Some(VaultRefusal::BadRequest(_)))
            && state.history.metadata.as_ref().is_none_or(detects_wrong_key)
    }

    /// Whether this is an RSA key, which is used only to decrypt existing objects.
    pub(super) fn is_legacy_rsa_key(&self) -> bool {
        self.state.lock().history.metadata.as_ref().is_some_and(is_legacy_rsa_key)
    }
}
