//! Encrypts and decrypts through Vault, and verifies each new ciphertext.

use std::pin::pin;
use std::time::Duration;

use futures_util::future;
use tokio::time::{Instant, sleep, timeout};

use super::{Kek, MIN_HEDGE_DELAY, RETRY_DELAY, VersionCheck, has_time_to_retry, messages};
use crate::clock::Deadline;
use crate::keyring::rotation::KeyVersion;
use crate::keyring::{EncryptCaller, Encrypter, KeyId, KeyringError};
use crate::secret::Plaintext;
use crate::transit::{KeyMetadata, RequiredNode, TransitCause, VaultCiphertext, VaultRefusal};

/// To verify a new ciphertext, the daemon asks the active node to decrypt it. If that takes this
/// many times as long as the encrypt request did, the daemon also tries other Vault nodes.
const VERIFY_HEDGE_FACTOR: u32 = 4;

impl Kek {
    /// Asks Vault to encrypt `plaintext` with the [active version](crate::keyring::rotation).
    ///
    /// If Status reported another version to `caller`, the reported version is used instead for as
    /// long as it is allowed to encrypt. If an error may be due to stale metadata, this refreshes
    /// the metadata and retries.
    ///
    /// # Errors
    /// Fails if Vault does not encrypt the plaintext, or if the ciphertext cannot be verified.
    pub(in crate::keyring) async fn encrypt(
        &self,
        plaintext: &Plaintext,
        caller: &EncryptCaller,
        deadline: Deadline,
    ) -> Result<(VaultCiphertext, KeyId), KeyringError> {
        self.wait_for_metadata(deadline).await;
        let encrypt = || self.encrypt_with_current_metadata(plaintext, caller, deadline);
        self.in_cluster_with_key(deadline, encrypt).await
    }

    async fn encrypt_with_current_metadata(
        &self,
        plaintext: &Plaintext,
        caller: &EncryptCaller,
        deadline: Deadline,
    ) -> Result<(VaultCiphertext, KeyId), KeyringError> {
        let mut delay = Duration::ZERO;
        loop {
            let result = match self.activate_version_for(caller) {
                Ok(version) => {
                    let is_read_required = *caller != EncryptCaller::V1;
                    self.encrypt_and_verify(version, is_read_required, plaintext, deadline).await
                }
                Err(error) => Err(error),
            };
            let is_stale = result.as_ref().is_err_and(KeyringError::is_stale_metadata);
            if !is_stale || !has_time_to_retry(deadline) {
                return result;
            }

            sleep(delay).await;
            delay = RETRY_DELAY;
            self.refresh_metadata(deadline).await;
        }
    }

    /// Encrypts with `version`, or with the latest version if it is `None`, and then verifies that
    /// the ciphertext decrypts to `plaintext`.
    ///
    /// With `is_read_required`, this fails unless the key's metadata confirms the version. KMS v2
    /// and local keys require that, because any number of objects depend on one such ciphertext.
    pub(super) async fn encrypt_and_verify(
        &self,
        version: Option<KeyVersion>,
        is_read_required: bool,
        plaintext: &Plaintext,
        deadline: Deadline,
    ) -> Result<(VaultCiphertext, KeyId), KeyringError> {
        let number = version.map(|version| version.number);
        let started = Instant::now();
        let encrypted = self.transit.encrypt(plaintext, number, deadline).await;
        let ciphertext = encrypted.map_err(|error| self.transit_error(error))?;
        let key_id = match version {
            Some(version) => self.key_id(version, Encrypter::Vault),
            // Only KMS v1 encrypts without a known version. It has no key_id, so a placeholder is
            // enough.
            None => format!("{}:v{}:unread", self.name(), ciphertext.version()).into(),
        };

        let expected = version.or_else(|| self.mark_number_used(ciphertext.version()));
        let check = match expected {
            Some(expected) if is_read_required => VersionCheck::Required(expected),
            expected => VersionCheck::OrCanary(expected),
        };
        let hedge_delay = VERIFY_HEDGE_FACTOR * started.elapsed();
        match self.decrypt_on_active_node(&ciphertext, check, hedge_delay, deadline).await {
            Ok(decrypted) if decrypted == *plaintext => {
                if version.is_none() {
                    self.check_no_cluster_is_passed_over()?;
                    if self.state.lock().is_canary_outdated(&ciphertext) {
                        self.wake_self_test.notify_one();
                    }
                }
                self.state.lock().record_success(version);
                Ok((ciphertext, key_id))
            }
            Ok(_) => {
                Err(self.verification_error("it decrypts to a different value".to_owned(), None))
            }
            Err(KeyringError::Transit { source, .. }) if !source.is_outage() => {
                Err(self.verification_error(source.to_string(), source.refusal().cloned()))
            }
            Err(error) => Err(error),
        }
    }

    /// Asks Vault to decrypt `ciphertext`.
    ///
    /// # Errors
    /// Fails if Vault is unavailable or rejects the request.
    pub(in crate::keyring) async fn decrypt(
        &self,
        ciphertext: &VaultCiphertext,
        node: RequiredNode,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        let result = self.transit.decrypt(ciphertext, node, deadline).await;
        result.map_err(|mut error| {
            // Vault returns the same error for archived and trimmed versions. The metadata
            // distinguishes them.
            let min_available =
                self.state.lock().history.metadata.as_ref().map(|key| key.min_available_version);
            if let TransitCause::Refused { refusal: refusal @ VaultRefusal::TooOld, .. } =
                &mut error.cause
                && min_available.is_some_and(|minimum| ciphertext.version() < minimum)
            {
                *refusal = VaultRefusal::Trimmed;
            }
            self.transit_error(error)
        })
    }

    /// Decrypts `ciphertext`, and checks that Vault has not replaced the version in `check`.
    ///
    /// The request goes to the active node first, because a standby may still hold a version that
    /// was removed when Vault was restored from a backup. If the active node is unavailable or does
    /// not respond within `hedge_delay`, a second request is sent to any node.
    pub(in crate::keyring) async fn decrypt_on_active_node(
        &self,
        ciphertext: &VaultCiphertext,
        check: VersionCheck,
        hedge_delay: Duration,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        let mut active_request =
            pin!(self.decrypt_unless_replaced(ciphertext, check, RequiredNode::Active, deadline));
        let wait = MIN_HEDGE_DELAY.max(hedge_delay).min(deadline.remaining() / 2);
        let first_response = timeout(wait, &mut active_request).await;
        let is_still_pending = first_response.is_err();
        if let Ok(result) = first_response
            && !result.as_ref().is_err_and(KeyringError::is_outage)
        {
            return result;
        }

        // The active node may just be slow. Keep its request running, because starting over could
        // double the latency of the call.
        let mut hedged_request =
            pin!(self.decrypt_unless_replaced(ciphertext, check, RequiredNode::Any, deadline));
        tokio::select! {
            result = &mut active_request, if is_still_pending => match result {
                Err(error) if error.is_outage() => hedged_request.await,
                result => result,
            },
            result = &mut hedged_request => result,
        }
    }

    /// Decrypts `ciphertext`, provided that the key passes `check`.
    ///
    /// This check rejects ciphertexts from a recreated key. If the original key were restored
    /// later, it could not decrypt those ciphertexts. kube-apiserver would nevertheless keep
    /// storing them with new objects, because the key_id would be unchanged.
    async fn decrypt_unless_replaced(
        &self,
        ciphertext: &VaultCiphertext,
        check: VersionCheck,
        node: RequiredNode,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        // The check vouches for the decryption only if the same Vault cluster has served both.
        let (check_result, decrypt_result) = loop {
            let routing = self.transit.routing();
            self.check_same_cluster()?;
            let check_key = self.check_key(check, node, deadline);
            let decrypt = self.decrypt(ciphertext, node, deadline);
            let (check_result, decrypt_result) = future::join(check_key, decrypt).await;
            let is_outage = decrypt_result.as_ref().is_err_and(KeyringError::is_outage);
            if is_outage || !self.transit.has_moved_since(&routing) {
                break (check_result, decrypt_result);
            }
        };
        let is_refused = decrypt_result
            .as_ref()
            .is_err_and(|error| error.refusal().is_some() || error.unconfirmed_refusal().is_some());
        match check_result {
            Ok(()) => decrypt_result,
            // The rejection may be the only sign that the key is lost.
            Err(error) if error.is_outage() && is_refused => decrypt_result,
            Err(error @ KeyringError::NotReady { .. }) => decrypt_result.and(Err(error)),
            Err(error) => Err(error),
        }
    }

    /// Checks that the key on `node` is still the one that this control plane node knows.
    async fn check_key(
        &self,
        check: VersionCheck,
        node: RequiredNode,
        deadline: Deadline,
    ) -> Result<(), KeyringError> {
        let (version, canary) = match check {
            VersionCheck::None => (None, None),
            VersionCheck::IfReadable(version) | VersionCheck::Required(version) => {
                (Some(version), None)
            }
            VersionCheck::OrCanary(version) => (version, self.state.lock().history.canary.clone()),
        };

        let skips_read = canary.is_some() && self.state.lock().is_encrypt_only();
        if !skips_read {
            match (self.transit.read(node, deadline).await, version) {
                (Ok(metadata), Some(version)) => {
                    return self.check_version_is_listed(version, &metadata, node);
                }
                (Err(error), _) if error.is_outage() => return Err(self.transit_error(error)),
                (Err(error), _) if matches!(check, VersionCheck::Required(_)) => {
                    // The next fetch makes Status report the problem too.
                    self.wake_refresh.notify_one();
                    return Err(self.not_ready_error(messages::unconfirmed_key(&error)));
                }
                (Ok(_), None) | (Err(_), _) => {}
            }
        }
        match canary {
            Some(canary) => self.verify_with_canary(&canary, node, deadline).await,
            None => Ok(()),
        }
    }

    /// Fails if the `metadata` from `node` shows that Vault has replaced `version`.
    fn check_version_is_listed(
        &self,
        version: KeyVersion,
        metadata: &KeyMetadata,
        node: RequiredNode,
    ) -> Result<(), KeyringError> {
        let is_replaced = match metadata.versions.get(&version.number) {
            Some(created) => *created != version.created,
            // A new version may not have reached the standbys yet, so a missing version counts as
            // replaced only on the active node.
            None => node == RequiredNode::Active,
        };
        if is_replaced && version.number >= metadata.min_decryption_version {
            let reason = format!("Vault has replaced version v{} of the key", version.number);
            return Err(self.verification_error(reason, Some(VaultRefusal::WrongKey)));
        }
        Ok(())
    }

    /// Fails if requests are reaching a Vault cluster other than the one in which this control
    /// plane node has been using the key.
    fn check_same_cluster(&self) -> Result<(), KeyringError> {
        let cluster_id = self.transit.cluster_id();
        if self.state.lock().history.has_cluster_changed(cluster_id.as_deref()) {
            // The refresh task checks whether the other cluster has the same key.
            self.wake_refresh.notify_one();
            let reason = "a different Vault cluster has started responding, and its key has not \
                          been verified yet";
            return Err(self.not_ready_error(reason.to_owned()));
        }
        Ok(())
    }

    /// Fails if the requests have left a cluster because it rejected the login, unless the canary
    /// has shown that the next cluster has the same key.
    fn check_no_cluster_is_passed_over(&self) -> Result<(), KeyringError> {
        if self.transit.cluster_id().is_some() && self.is_cluster_verified() {
            return Ok(());
        }
        let topology = self.transit.topology();
        let earlier = topology.split_at_selected().map_or(&[][..], |(_, earlier)| earlier);
        if earlier.iter().any(|cluster| cluster.has_rejected_login) {
            let reason = "the first Vault cluster in `addr` has rejected the login, and the policy \
                          does not allow reading the key to identify it in the next one";
            return Err(self.not_ready_error(reason.to_owned()));
        }
        Ok(())
    }

    /// Records that Vault chose version `number` to encrypt. Returns that version if it is recorded.
    fn mark_number_used(&self, number: u32) -> Option<KeyVersion> {
        let history = &mut self.state.lock().history;
        history.version(number).inspect(|version| history.mark_used(*version))
    }

    /// If `error` is a failed verification, records it and triggers a self-test.
    pub(in crate::keyring) fn record_verification_failure(&self, error: &KeyringError) {
        if matches!(error, KeyringError::VerificationFailed { .. }) {
            self.record_failure(error);
            self.wake_self_test.notify_one();
        }
    }

    /// Records `error` for Status to report, if it is a failed Vault request or verification.
    pub(super) fn record_failure(&self, error: &KeyringError) {
        use KeyringError::{Transit, VerificationFailed};
        if matches!(error, Transit { .. } | VerificationFailed { .. }) {
            self.state.lock().round_trip_error = Some(error.clone());
            if !error.is_outage() {
                // The key may have been deleted or replaced, so refresh its metadata now.
                self.wake_refresh.notify_one();
            }
        }
    }

    pub(super) fn verification_error(
        &self,
        reason: String,
        refusal: Option<VaultRefusal>,
    ) -> KeyringError {
        KeyringError::VerificationFailed { kek: self.name().clone(), reason, refusal }
    }
}
