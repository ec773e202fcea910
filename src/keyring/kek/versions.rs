//! Selects the key version and the key_id that a key encryption key (KEK) uses for Encrypt and
//! Status.
//!
//! The version that encrypts is called the active version. See [`crate::keyring::rotation`] for the
//! rules that select it, and [`crate::keyring::outage`] for local keys, which encrypt without
//! Vault.
//!
//! *Activating* a version records it, so that the KEK keeps that version if Vault becomes
//! unavailable or the daemon restarts. Findings and metrics use the methods that take `&self`,
//! which select the same version but change nothing. `now` is always a time on Vault's clock.

use super::state::{Condition, State};
use crate::clock::UnixSeconds;
use crate::keyring::observation::AccessWithoutRead;
use crate::keyring::rotation::{
    KeyVersion, detects_wrong_key, is_legacy_rsa_key, newest_version, unusable_reason,
    usable_versions,
};
use crate::keyring::{EncryptCaller, Encrypter, KeyId, KeyLoss, Unidentified, key_id};
use crate::transit::{KeyMetadata, RequiredNode, TransitError, VaultRefusal};

/// Why no version of a key can encrypt.
#[derive(Debug)]
pub(in crate::keyring) enum NoVersion {
    /// Vault has none of the recorded versions.
    Replaced(KeyLoss),
    Unidentified(Unidentified),
    /// The metadata allows no version to encrypt. Contains the reason.
    Unusable(String),
    NoMetadata(MissingMetadata),
    /// There is no metadata, and Vault has reported a minimum that forbids version `number`, which
    /// was active before the restart.
    Forbidden {
        number: u32,
        missing: MissingMetadata,
    },
}

/// Why no metadata is available for a key.
#[derive(Debug)]
pub(in crate::keyring) enum MissingMetadata {
    LossSuspected,
    ReadFailed(Box<TransitError>),
    /// The policy denies the read, but would let an encrypt request create the key.
    CreateWithoutRead(Box<TransitError>),
    Unread,
}

impl State {
    /// Returns the key_id that Status reports for `version`, which depends on whether Vault or a
    /// local key encrypts.
    pub(super) fn current_key_id(&self, version: KeyVersion) -> KeyId {
        let is_local = self.local_keys.uses_local_key(version);
        let encrypter = if is_local { Encrypter::LocalKey } else { Encrypter::Vault };
        key_id::compute(&self.settings, version, encrypter)
    }

    /// Returns the version that the daemon would ask Vault to encrypt with now, even if that version
    /// has only just become due and has not been activated yet.
    pub(super) fn active_version(&self, now: UnixSeconds) -> Result<KeyVersion, NoVersion> {
        match self.condition() {
            Condition::Replaced { cause, .. } => return Err(NoVersion::Replaced(cause)),
            Condition::Unidentified(reason) => return Err(NoVersion::Unidentified(reason.clone())),
            _ => {}
        }

        // Do not select a new version while the metadata cannot be fetched, because the other
        // control plane nodes may not have seen that version yet.
        let is_metadata_stale = self.metadata_error.is_some();
        let pinned = self.settings.pinned_version;
        let selected =
            self.history.select_active(pinned, self.activation_delay, now, is_metadata_stale);
        selected.map_err(|reason| match reason {
            Some(reason) => NoVersion::Unusable(reason),
            None => NoVersion::NoMetadata(self.missing_metadata()),
        })
    }

    /// Like [`Self::active_version`], but also activates the version.
    pub(super) fn activate_due_version(
        &mut self,
        now: UnixSeconds,
    ) -> Result<KeyVersion, NoVersion> {
        let version = self.active_version(now)?;
        self.history.mark_used(version);
        if self.settings.pinned_version.is_none() {
            self.history.activate(version);
        }
        self.last_activated = Some(version);
        Ok(version)
    }

    /// Returns the version that Status reports. If outage protection is enabled, Encrypt uses the
    /// local key of this version.
    ///
    /// This is normally the active version. After a restart, until the metadata has been fetched,
    /// it is the version that was active before the restart. This way, restarting the daemon during
    /// an outage does not stop kube-apiserver from writing.
    pub(super) fn status_version(&self, now: UnixSeconds) -> Result<KeyVersion, NoVersion> {
        self.active_version(now).or_else(|reason| self.version_before_restart(reason))
    }

    /// Falls back to the version that was active before a restart, if the `reason` that no version
    /// is active is that the metadata has not been fetched yet.
    pub(super) fn version_before_restart(
        &self,
        reason: NoVersion,
    ) -> Result<KeyVersion, NoVersion> {
        let NoVersion::NoMetadata(missing) = reason else { return Err(reason) };
        match self.history.version_before_first_fetch(self.settings.pinned_version) {
            Some(KeyVersion { number, .. }) if number < self.reported_minimum => {
                Err(NoVersion::Forbidden { number, missing })
            }
            Some(version) => Ok(version),
            None => Err(NoVersion::NoMetadata(missing)),
        }
    }

    /// Returns why there is no metadata. The result is meaningless if there is, or if the key is
    /// replaced or unidentified.
    pub(super) fn missing_metadata(&self) -> MissingMetadata {
        match self.condition() {
            Condition::LossSuspected { .. } => MissingMetadata::LossSuspected,
            // `access_without_read` outlasts the denial until a fetch succeeds.
            Condition::ReadRejected(error)
                if error.refusal() == Some(&VaultRefusal::PolicyDenied)
                    && self.access_without_read == Some(AccessWithoutRead::Create) =>
            {
                MissingMetadata::CreateWithoutRead(Box::new(error.clone()))
            }
            Condition::VaultUnavailable(error) | Condition::ReadRejected(error) => {
                MissingMetadata::ReadFailed(Box::new(error.clone()))
            }
            Condition::Unread
            | Condition::Readable
            | Condition::Replaced { .. }
            | Condition::Unidentified(_) => MissingMetadata::Unread,
        }
    }

    /// Whether `caller` may use Vault's latest version, because the token may encrypt but not read
    /// the key. Only KMS v1 may, because the KMS v2 key_id is computed from the metadata, and not
    /// if the latest version was found not to be stored.
    pub(super) fn may_encrypt_without_metadata(&self, caller: &EncryptCaller) -> bool {
        *caller == EncryptCaller::V1
            && self.is_encrypt_only()
            && self.history.record.unstored.is_none()
    }

    /// Returns the version with this number, if the metadata allows it to encrypt.
    pub(super) fn version_that_may_encrypt(&self, number: u32) -> Option<KeyVersion> {
        let key = self.identified_metadata().filter(|key| key.may_encrypt(number))?;
        Some(KeyVersion { number, created: *key.versions.get(&number)? })
    }

    /// Returns the metadata, unless it may be that of the wrong key.
    fn identified_metadata(&self) -> Option<&KeyMetadata> {
        self.history.metadata.as_ref().filter(|_| self.unidentified().is_none())
    }

    /// Prevents newer versions from being activated until the metadata is replaced.
    pub(super) fn hold_active_version(&mut self, now: UnixSeconds) {
        let pinned = self.settings.pinned_version;
        let held = pinned.or(self.history.record.active).or_else(|| {
            // On its first start, the daemon has no version to hold yet.
            let delay = self.activation_delay;
            let is_metadata_stale = false;
            let first = self.history.select_active(None, delay, now, is_metadata_stale).ok()?;
            self.history.activate(first);
            Some(first.number)
        });
        if let Some(number) = held {
            self.history.forbid_versions_above(number);
        }
    }

    /// Returns the newest version that `node` has `listed`, if the standbys must show that it is
    /// stored before this node moves on to a newer version.
    pub(super) fn version_to_confirm(
        &self,
        listed: &KeyMetadata,
        node: RequiredNode,
    ) -> Option<KeyVersion> {
        let history = &self.history;
        let newest = newest_version(listed)?;
        let candidate = self.settings.pinned_version.unwrap_or(newest.number);
        let activated = self.last_activated.map(|version| version.number).or(history.record.active);
        let is_pending = activated < Some(candidate)
            && unusable_reason(listed).is_none()
            && usable_versions(listed).next().is_some_and(|oldest| oldest.number < candidate);
        // A standby's list is used only until the active node has responded.
        let is_list_used = node == RequiredNode::Active || history.metadata.is_none();
        let needs_proof = history.record.unstored.is_some()
            || (is_pending && history.is_storage_unconfirmed(newest));
        (needs_proof && is_list_used).then_some(newest)
    }

    /// Returns the versions that need a local key, newest first. These are the active version, any
    /// newer versions, and the version just before the active one, which another control plane node
    /// may still be using.
    ///
    /// HSM-backed keys have no local keys, because `transit/hmac` would bypass the HSM.
    pub(super) fn versions_needing_local_key(&self, now: UnixSeconds) -> Vec<KeyVersion> {
        let is_usable = |key: &&KeyMetadata| unusable_reason(key).is_none() && !key.is_external();
        let Some(key) = self.identified_metadata().filter(is_usable) else {
            return Vec::new();
        };

        // A new daemon has not recorded an active version yet, and several may be pending.
        let selected = self.active_version(now).ok().map(|version| version.number);
        let active = selected.or(self.settings.pinned_version).or(self.history.record.active);
        let oldest = active.unwrap_or(key.latest_version).saturating_sub(1);
        usable_versions(key).rev().take_while(|version| version.number >= oldest).collect()
    }

    /// Whether decryption is guaranteed to fail for a ciphertext that this key did not produce.
    ///
    /// While the key type is unknown, this returns `true`, unless the daemon has already rejected
    /// the key for using an unauthenticated cipher.
    pub(super) fn detects_wrong_key(&self) -> bool {
        !matches!(self.metadata_refusal(), Some(VaultRefusal::BadRequest(_)))
            && self.history.metadata.as_ref().is_none_or(detects_wrong_key)
    }

    /// Whether this is an RSA key, which is used only to decrypt existing objects.
    pub(super) fn is_legacy_rsa_key(&self) -> bool {
        self.history.metadata.as_ref().is_some_and(is_legacy_rsa_key)
    }
}
