//! Encrypts and decrypts with local keys, and derives and tests those keys through Vault.
//!
//! A local key is derived from a version of the Transit key, and lets the daemon keep working while
//! Vault is unavailable. See [`crate::keyring::outage`] for an overview and for the rules that
//! determine when a local key may be used.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::{OptionFuture, join, join_all};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use tracing::Span;

use super::{Kek, METADATA_TIMEOUT, SELF_TEST_TIMEOUT, VersionCheck, messages};
use crate::clock::Deadline;
use crate::keyring::history::LossCheck;
use crate::keyring::local_key::{LocalCiphertext, LocalKey, hmac_input};
use crate::keyring::outage::{LocalKeyEntry, TestOutcome};
use crate::keyring::rotation::KeyVersion;
use crate::keyring::{DecryptPurpose, EncryptCaller, Encrypted, Encrypter, KeyringError};
use crate::secret::Plaintext;
use crate::telemetry::traces::{self, ServedBy};
use crate::transit::RequiredNode;

/// The usual timeout for wrapping a new local key and verifying the result. Those are two
/// consecutive requests, and kube-apiserver cannot start after a reboot until both have succeeded.
const WRAP_TIMEOUT: Duration = Duration::from_secs(10);

/// How many local keys are derived at the same time. Usually, at most three versions need one.
const MAX_DERIVATIONS: usize = 4;

// === impl Kek: Encrypt and Decrypt ===

impl Kek {
    /// Encrypts with the local key of the version that Status reported to `caller`, or else with
    /// the local key of the active version (see [`crate::keyring::rotation`]).
    ///
    /// Returns `None` if Vault must encrypt instead, usually because there is no local key.
    ///
    /// # Errors
    /// Fails if the version has a local key that is currently not allowed to encrypt.
    pub(in crate::keyring) async fn encrypt_locally(
        &self,
        plaintext: &Plaintext,
        caller: &EncryptCaller,
        deadline: Deadline,
    ) -> Result<Option<Encrypted>, KeyringError> {
        if self.state.lock().local_keys.protection.is_none() {
            return Ok(None);
        }

        let version = match self.reported_version(caller) {
            Some((_, Encrypter::Vault)) => return Ok(None),
            Some((version, Encrypter::LocalKey)) => version,
            None => {
                self.wait_for_local_keys(Deadline::after(deadline.remaining() / 2)).await;
                let Ok(version) = self.activate_status_version() else { return Ok(None) };
                version
            }
        };
        let Some(entry) = self.local_key_for_encrypt(version, caller)? else { return Ok(None) };
        let span = Span::current();
        traces::record_key_version(&span, version.number);
        traces::record_served_by(&span, ServedBy::LocalKey);

        let Some(ciphertext) = entry.key.encrypt(self.name(), &entry.wrapped, plaintext) else {
            return Err(self.not_ready_error("encryption with the local key failed".to_owned()));
        };
        Ok(Some(Encrypted {
            ciphertext: ciphertext.as_str().as_bytes().to_vec(),
            key_id: self.key_id(version, Encrypter::LocalKey),
            annotations: HashMap::new(),
        }))
    }

    /// Returns the local key of `version`, or `None` if Vault must encrypt instead.
    ///
    /// If `version` may have been archived (by raising `min_decryption_version`), this records that
    /// kube-apiserver needs it, so that the operator is warned. A version may have been archived if
    /// Vault no longer lists it, or if no current metadata is available.
    fn local_key_for_encrypt(
        &self,
        version: KeyVersion,
        caller: &EncryptCaller,
    ) -> Result<Option<LocalKeyEntry>, KeyringError> {
        let state = &mut *self.state.lock();
        let entry = state.local_keys.get(version);
        if let Some(reason) = state.local_keys.unavailable_reason(version) {
            // If the Vault token cannot fetch the Transit key's metadata, the local key cannot be
            // derived again, so KMS v1 falls back to encrypting through Vault.
            let is_missing_or_expired =
                entry.is_none_or(|entry| !state.local_keys.can_decrypt(entry));
            if is_missing_or_expired && state.may_encrypt_without_metadata(caller) {
                return Ok(None);
            }
            return Err(self.not_ready_error(messages::no_local_key(&reason)));
        }

        let Some(entry) = entry else { return Ok(None) };
        state.history.mark_used(version);
        state.history.mark_needed(version.number, state.metadata_error.is_some());
        Ok(Some(entry.clone()))
    }

    /// Decrypts a ciphertext that was produced with a local key, on this or another control plane
    /// node.
    ///
    /// If that local key is not in memory, Vault first decrypts the wrapped (encrypted) copy of the
    /// local key that is embedded in `ciphertext`. For [`DecryptPurpose::Verify`], Vault is asked
    /// even if the local key is in memory.
    ///
    /// # Errors
    /// Fails if Vault does not decrypt the local key, or if the ciphertext is corrupted.
    pub(in crate::keyring) async fn decrypt_locally(
        &self,
        ciphertext: &LocalCiphertext,
        purpose: DecryptPurpose,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        let fingerprint = ciphertext.fingerprint();
        let corrupted_error = || {
            let message = "the ciphertext was damaged after it was written";
            KeyringError::InvalidCiphertext(message.to_owned())
        };

        let use_cache =
            purpose == DecryptPurpose::Serve && self.state.lock().local_keys.protection.is_some();
        if use_cache {
            // After a restart, try to confirm the stored local keys with Vault before using them.
            self.wait_for_local_keys(Deadline::after(deadline.remaining() / 2)).await;
            let local_keys = &self.state.lock().local_keys;
            let cached = local_keys
                .usable_for_decrypt()
                .find(|(entry, _)| entry.key.fingerprint == fingerprint);
            if let Some((entry, _)) = cached {
                traces::record_served_by(&Span::current(), ServedBy::LocalKey);
                return entry.key.decrypt(ciphertext).ok_or_else(corrupted_error);
            }
        }

        traces::record_served_by(&Span::current(), ServedBy::Vault);
        let wrapped = &ciphertext.wrapped;
        let key_bytes = if purpose == DecryptPurpose::Verify {
            self.decrypt_on_active_node(wrapped, VersionCheck::None, deadline.remaining(), deadline)
                .await?
        } else {
            self.decrypt(wrapped, RequiredNode::Any, deadline).await?
        };
        let key = LocalKey::from_plaintext(&key_bytes, fingerprint).ok_or_else(corrupted_error)?;
        if use_cache {
            self.state.lock().keep_local_key(&key, wrapped);
        }
        key.decrypt(ciphertext).ok_or_else(corrupted_error)
    }
}

// === impl Kek: testing and deriving local keys ===

impl Kek {
    /// Checks that Vault still decrypts each local key, if that periodic test is due.
    pub(super) async fn test_local_keys(&self) {
        let entries = self.state.lock().local_keys.start_test_if_due();
        join_all(entries.iter().map(|entry| self.test_local_key(entry))).await;
    }

    async fn test_local_key(&self, entry: &LocalKeyEntry) {
        let version = entry.version;
        // The result identifies the local key, so a denied read does not make the test fail.
        let check = version.map_or(VersionCheck::None, VersionCheck::IfReadable);
        let deadline = self.background_deadline(SELF_TEST_TIMEOUT);
        let hedge_delay = deadline.remaining() / 2;
        let span = traces::child_span("test local key");
        traces::record_key_version(&span, entry.wrapped.version());
        let test = self.decrypt_on_active_node(&entry.wrapped, check, hedge_delay, deadline);
        let result = traces::traced(span, test).await;

        let passed = self.state.lock().local_keys.record_test(entry, &result);
        if passed && version.is_some() && version == self.activate_status_version().ok() {
            // This also counts as a self-test of the active version.
            self.state.lock().record_success(version);
        }
    }

    /// Erases expired local keys, and derives local keys for new versions. Returns `false` if a
    /// derivation failed for a reason that may pass.
    pub(super) async fn update_local_keys(&self) -> bool {
        {
            let state = &mut *self.state.lock();
            state.erase_expired_local_keys();
            // Without current metadata, the Transit key may have been replaced.
            if state.local_keys.protection.is_none() || state.metadata_error.is_some() {
                return true;
            }
        }

        // Local keys are saved together with the active version, if there is one.
        let _ = self.activate_due_version();
        let mut derive_error = None;
        let mut is_settled = true;
        let now = self.vault_now();
        let versions = self.state.lock().versions_needing_local_key(now);
        let mut derivations = stream::iter(versions)
            .map(|version| self.derive_if_missing(version).map(move |result| (version, result)))
            .buffered(MAX_DERIVATIONS);
        while let Some((version, result)) = derivations.next().await {
            match result {
                Ok(()) => {}
                // If Vault rejects the request, for example because of a policy, fall back to
                // encrypting through Vault.
                Err(error) if error.refusal().is_some() => {
                    self.state.lock().local_keys.clear_missing(version);
                    derive_error = Some(error.to_string());
                }
                Err(_) => is_settled = false,
            }
        }
        self.state.lock().local_keys.derive_error = derive_error;
        is_settled
    }

    /// Derives the local key of `version` and asks Vault to wrap it. Does nothing if the version
    /// already has a local key whose outcome is not [`TestOutcome::Lost`].
    async fn derive_if_missing(&self, version: KeyVersion) -> Result<(), KeyringError> {
        let outcome = self.state.lock().local_keys.get(version).map(|entry| entry.outcome);
        if outcome.is_some_and(|outcome| outcome != TestOutcome::Lost) {
            return Ok(());
        }
        let span = traces::child_span("derive local key");
        traces::record_key_version(&span, version.number);
        traces::traced(span, self.derive(version, outcome)).await
    }

    /// Derives and wraps a local key. `outcome` is that of the local key that it replaces, if any.
    async fn derive(
        &self,
        version: KeyVersion,
        outcome: Option<TestOutcome>,
    ) -> Result<(), KeyringError> {
        // Many objects will depend on the local key, so first check that the Transit key has not
        // been replaced. If Vault's active node is unavailable, `encrypt_and_verify` checks with
        // another Vault node.
        let read_deadline = self.background_deadline(METADATA_TIMEOUT / 2);
        let read = self.transit.read(RequiredNode::Active, read_deadline);
        let input = hmac_input(version.created);
        let hmac = || {
            self.transit.hmac(&input, version.number, self.background_deadline(METADATA_TIMEOUT))
        };
        // A start need not wait for one request after the other if this round's fetch has just
        // confirmed the version. Otherwise, the read usually shows that no HMAC is needed.
        let is_expected =
            outcome.is_none() && self.state.lock().history.loss_check() == LossCheck::Complete;
        let early_hmac = OptionFuture::from(is_expected.then(hmac));
        let (read, early_hmac) = join(read, early_hmac).await;
        let can_derive = match read {
            Ok(metadata) => version.is_listed_in(&metadata),
            Err(error) if error.is_outage() => outcome.is_none(),
            Err(error) => return Err(self.transit_error(error)),
        };
        if !can_derive {
            return Ok(());
        }

        let hmac = match early_hmac {
            Some(result) => result,
            None => hmac().await,
        };
        let key = LocalKey::derive(&hmac.map_err(|error| self.transit_error(error))?);
        let is_read_required = true;
        let wrap_deadline = self.background_deadline(WRAP_TIMEOUT);
        let (wrapped, _) = self
            .encrypt_and_verify(Some(version), is_read_required, &key.to_plaintext(), wrap_deadline)
            .await?;
        self.state.lock().local_keys.insert(&key, &wrapped, Some(version));
        Ok(())
    }
}
