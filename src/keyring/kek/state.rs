//! Everything that this control plane node has observed about a key encryption key (KEK).
//!
//! Calls, self-tests and the refresh task record their results in the [`State`], which draws the
//! conclusions. Nothing here waits or contacts Vault. [`State::condition`] summarizes the result
//! for the reports.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::active_node::ActiveNode;
use crate::clock::node_time;
use crate::config::settings::KekSettings;
use crate::keyring::envelope::Ciphertext;
use crate::keyring::history::{History, LossCheck, Reading};
use crate::keyring::local_key::LocalKey;
use crate::keyring::observation::{AccessWithoutRead, Observation};
use crate::keyring::outage::LocalKeys;
use crate::keyring::rotation::KeyVersion;
use crate::keyring::{Encrypter, KeyLoss, KeyringError, Unidentified, key_id};
use crate::transit::{RequiredNode, TransitError, VaultCiphertext, VaultRefusal};

/// The mutable state of a KEK.
#[derive(Debug)]
pub(super) struct State {
    pub(super) settings: Arc<KekSettings>,
    /// The setting `rotation.activationDelay`.
    pub(super) activation_delay: Duration,
    /// Whether this KEK is the first in `keyNames`.
    pub(super) is_primary: bool,
    /// Whether a reload has built this KEK to replace another one.
    pub(super) is_from_reload: bool,
    /// The key_ids that the operator has listed in the `retired` setting as no longer needed. The
    /// loss of these versions is not reported.
    pub(super) retired: Vec<String>,
    pub(super) history: History,
    pub(super) local_keys: LocalKeys,
    /// The error from the last metadata fetch, or `None` if it succeeded.
    pub(super) metadata_error: Option<TransitError>,
    /// Why the key from the last conclusive fetch must not encrypt. See [`Self::unidentified`].
    pub(super) unidentified_response: Option<Unidentified>,
    /// Set when a policy denies fetching the metadata, if the token's capabilities are known.
    /// Cleared when a fetch succeeds.
    pub(super) access_without_read: Option<AccessWithoutRead>,
    pub(super) active_node: ActiveNode,
    /// The oldest version that may encrypt, according to the last response from any Vault node.
    ///
    /// Whether the rest of a response is trusted depends on `state.json`, which an attacker may
    /// have edited. This limit can only stop a version from encrypting, so it always applies.
    pub(super) reported_minimum: u32,
    /// Whether an HSM-backed key has been shown to use authenticated encryption, by rejecting a
    /// tampered ciphertext.
    pub(super) has_authenticated_cipher: bool,
    /// When the key last encrypted a value and decrypted it correctly.
    pub(super) last_success: Option<Instant>,
    /// The error from the last self-test or verification of a new ciphertext, or `None` if it
    /// succeeded.
    pub(super) round_trip_error: Option<KeyringError>,
    /// When a Decrypt call (other than a verification by an operator command) last needed this
    /// KEK for decryption. After a restart, the initial value is the startup time, because the
    /// previous process may have just used the KEK.
    pub(super) last_decrypt: Option<Instant>,
    /// The version that was most recently activated.
    pub(super) last_activated: Option<KeyVersion>,
}

/// The condition of a KEK's Transit key. The first variant that applies is the condition.
///
/// Facts that can accompany any condition are not part of it: lost or archived versions, the result
/// of the last self-test, what the token may do, and the state of the local keys.
#[derive(Clone, Copy, Debug)]
pub(super) enum Condition<'a> {
    /// Vault has none of the recorded versions. `may_be_back` is set if Vault has listed some of
    /// them again, and a second fetch must confirm which ones stay lost.
    Replaced { cause: KeyLoss, may_be_back: bool },
    /// The key may not be the Kubernetes cluster's own key.
    Unidentified(&'a Unidentified),
    /// Vault lacks recorded versions, and a second fetch must confirm that. `read_error` is the
    /// error from the last fetch, which may have reported the key missing or may have come later.
    LossSuspected { read_error: Option<&'a TransitError> },
    /// The last fetch failed because of an outage.
    VaultUnavailable(&'a TransitError),
    /// Vault rejected the last fetch, or its response was invalid.
    ReadRejected(&'a TransitError),
    /// No fetch has finished yet, or none has listed a version that can be trusted.
    Unread,
    /// The metadata is available, and the last fetch succeeded.
    Readable,
}

/// What the background tasks must do after an [`Observation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FollowUp {
    /// Whether the result was not authoritative, so that the fetch must be repeated soon. It is
    /// authoritative if Vault's active node returned the metadata or reported the key missing.
    pub(super) needs_retry: bool,
    /// Whether a loss, or a doubt about the key's identity, has begun or ended, so that the last
    /// self-test is outdated.
    pub(super) needs_self_test: bool,
}

impl State {
    pub(super) fn new(
        settings: Arc<KekSettings>,
        activation_delay: Duration,
        local_keys: LocalKeys,
    ) -> Self {
        Self {
            settings,
            activation_delay,
            is_primary: false,
            is_from_reload: false,
            retired: Vec::new(),
            history: History::default(),
            local_keys,
            metadata_error: None,
            unidentified_response: None,
            access_without_read: None,
            active_node: ActiveNode::default(),
            reported_minimum: 0,
            has_authenticated_cipher: false,
            last_success: None,
            round_trip_error: None,
            last_decrypt: None,
            last_activated: None,
        }
    }

    /// Applies the result of a metadata fetch.
    pub(super) fn observe(&mut self, observation: &Observation) -> FollowUp {
        let losses = |history: &History| (history.is_replaced(), history.lost_versions().count());
        let previous_losses = losses(&self.history);
        let reading = self.history.observe(observation, self.activation_delay);
        match reading {
            Reading::Accepted | Reading::NotAccepted => {
                let is_metadata_current = reading == Reading::Accepted;
                self.release_unused_records(is_metadata_current);
            }
            Reading::MayBeFromClone => self.hold_active_version(observation.now),
            Reading::Inconclusive => {}
        }
        let has_loss_changed = losses(&self.history) != previous_losses;

        let is_due = |version: KeyVersion| version.is_due(self.activation_delay, observation.now);
        self.history.observe_storage(observation.storage, self.reported_minimum, is_due);
        self.history.forbid_versions_below(self.reported_minimum);
        // A version may have been lost and retired while the daemon was not running.
        self.history.forget_lost(|version| is_retired(&self.settings, version, &self.retired));
        self.update_last_copies();

        self.metadata_error = observation.response.error().cloned();
        // If the capabilities are unknown, keep the previous value until a fetch succeeds.
        let access = observation.access_without_read.or(self.access_without_read);
        self.access_without_read = access.filter(|_| self.metadata_error.is_some());
        let was_unidentified = self.unidentified_response.is_some();
        self.observe_identity(observation);
        let has_identity_changed = self.unidentified_response.is_some() != was_unidentified;

        let is_authoritative = observation.node == RequiredNode::Active
            && reading != Reading::Inconclusive
            && !observation.is_clone_suspected;
        let needs_self_test = has_loss_changed || has_identity_changed;
        FollowUp { needs_retry: !is_authoritative, needs_self_test }
    }

    /// Exempts the local keys that Vault can no longer supply from `outage.maxAge`.
    pub(super) fn update_last_copies(&mut self) {
        self.local_keys.last_copies = self.history.last_copies();
    }

    /// Erases the expired local keys, except those that may be the last copy.
    pub(super) fn erase_expired_local_keys(&mut self) {
        self.update_last_copies();
        self.local_keys.erase_expired(self.history.loss_check());
    }

    /// Like [`Self::erase_expired_local_keys`], while a fetch that may show a loss is pending. The
    /// previous fetch then rules out nothing, so a key whose own test has failed is kept.
    pub(super) fn erase_expired_local_keys_during_fetch(&mut self) {
        self.update_last_copies();
        self.local_keys.erase_expired(match self.history.loss_check() {
            LossCheck::Complete => LossCheck::Failed,
            check => check,
        });
    }

    /// See [`super::Kek::retire`].
    pub(super) fn retire(&mut self, retired: &[String]) {
        self.retired = retired.to_vec();
        self.history.retire(|version| is_retired(&self.settings, version, retired));
        let is_metadata_current = false;
        self.release_unused_records(is_metadata_current);
    }

    /// Records that kube-apiserver asked to decrypt `ciphertext`, and therefore needs its key
    /// version. `error` is set if the call failed.
    pub(super) fn record_decrypt(&mut self, ciphertext: &Ciphertext, error: Option<&KeyringError>) {
        let (version, needs_vault) = match ciphertext {
            Ciphertext::Vault(vault) => (vault.version(), true),
            Ciphertext::Local(local) => (local.wrapped.version(), false),
        };
        let refusal = error.and_then(KeyringError::refusal);
        let is_archived = matches!(refusal, Some(VaultRefusal::TooOld | VaultRefusal::Trimmed));

        self.last_decrypt = Some(Instant::now());
        // If the last metadata fetch failed, or Vault has just rejected the version as too old, the
        // cached metadata may still list a version that is now archived.
        let is_metadata_stale = self.metadata_error.is_some() || is_archived;
        self.history.mark_needed(version, is_metadata_stale);

        // Vault reuses the number of a lost version, so the number alone does not identify it.
        let derived_from = match ciphertext {
            Ciphertext::Local(local) => self.local_keys.version_of(local.fingerprint()),
            Ciphertext::Vault(_) => None,
        };
        if let Some(used) = derived_from.or_else(|| self.history.version(version)) {
            self.history.mark_used(used);
        }
        if matches!(refusal, Some(VaultRefusal::WrongKey | VaultRefusal::TooNew)) {
            self.history.mark_lost_as_needed(|lost| lost.number == version);
        }

        if needs_vault && self.local_keys.protection.is_some() {
            self.history.record.vault_needed = Some(node_time());
        }
    }

    /// Keeps a local key that Vault has unwrapped for kube-apiserver. If there is no room for it, the
    /// objects that use it still need Vault.
    pub(super) fn keep_local_key(&mut self, key: &LocalKey, wrapped: &VaultCiphertext) {
        if self.local_keys.has_room_for(key) {
            self.local_keys.insert(key, wrapped, None);
        } else {
            self.history.record.vault_needed = Some(node_time());
        }
    }

    /// Records that `version` encrypted or decrypted a value correctly.
    pub(super) fn record_success(&mut self, version: Option<KeyVersion>) {
        self.history.record_success(version);
        self.last_success = Some(Instant::now());
        self.round_trip_error = None;
    }

    /// Keeps the ciphertext of a self-test as the canary, if its version is newer.
    pub(super) fn record_self_test(&mut self, ciphertext: VaultCiphertext) {
        let canary = &mut self.history.canary;
        if canary.as_ref().is_none_or(|canary| canary.version() < ciphertext.version()) {
            *canary = Some(ciphertext);
        }
    }

    /// Derives the condition of the Transit key.
    pub(super) fn condition(&self) -> Condition<'_> {
        let is_loss_suspected = self.history.suspected_loss().is_some();
        if self.history.is_replaced() {
            let cause = self.history.loss_cause();
            return Condition::Replaced { cause, may_be_back: is_loss_suspected };
        }
        if let Some(reason) = self.unidentified() {
            return Condition::Unidentified(reason);
        }
        match self.metadata_error.as_ref() {
            read_error if is_loss_suspected => Condition::LossSuspected { read_error },
            Some(error) if error.is_outage() => Condition::VaultUnavailable(error),
            Some(error) => Condition::ReadRejected(error),
            None if self.history.metadata.is_none() => Condition::Unread,
            None => Condition::Readable,
        }
    }

    /// Returns why Vault rejected the last metadata fetch, if it did.
    pub(super) fn metadata_refusal(&self) -> Option<&VaultRefusal> {
        self.metadata_error.as_ref().and_then(TransitError::refusal)
    }

    /// Whether the Vault token is allowed to encrypt with the key, but not to create the key or
    /// fetch its metadata.
    pub(super) fn is_encrypt_only(&self) -> bool {
        self.access_without_read == Some(AccessWithoutRead::EncryptOnly)
    }

    /// Whether the last metadata fetch found neither this key nor another one at the key's path.
    pub(super) fn is_path_empty(&self) -> bool {
        use VaultRefusal::{KeyNotFound, Misconfigured};
        matches!(self.metadata_refusal(), Some(KeyNotFound | Misconfigured(_)))
    }

    /// Whether Vault lacks the key or its mount, and this control plane node has never seen the key.
    pub(super) fn is_awaiting_creation(&self) -> bool {
        self.is_path_empty() && self.has_no_record()
    }

    /// Whether the metadata is still missing but worth waiting for. That is the case if Vault has
    /// been unavailable so far, or if only a standby has responded.
    pub(super) fn is_metadata_pending(&self) -> bool {
        let may_succeed = match self.condition() {
            Condition::Unread => true,
            Condition::VaultUnavailable(error)
            | Condition::LossSuspected { read_error: Some(error) } => {
                error.is_outage() && !self.is_encrypt_only()
            }
            _ => false,
        };
        may_succeed && self.history.metadata.is_none()
    }
}

/// Whether `retired` contains a key_id of `version`. A later version that reuses the same number
/// has different key_ids, so it does not match.
pub(super) fn is_retired(kek: &KekSettings, version: KeyVersion, retired: &[String]) -> bool {
    [Encrypter::Vault, Encrypter::LocalKey].into_iter().any(|encrypter| {
        let key_id = key_id::compute(kek, version, encrypter);
        retired.iter().any(|retired_id| retired_id == key_id.as_str())
    })
}

#[cfg(test)]
mod tests;
