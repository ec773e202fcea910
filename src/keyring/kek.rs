//! A single key encryption key (KEK), backed by a Transit key in Vault.
//!
//! This file defines [`Kek`] and its state, and implements encryption and decryption through Vault.
//! The rest of the implementation is in submodules:
//!
//! - `versions` selects the key version and key_id for a call.
//! - `local` encrypts and decrypts with local keys when outage protection is enabled. Both terms
//!   are explained in [`super::outage`].
//! - `last_copy` keeps the local keys that Vault cannot supply again.
//! - `refresh` fetches the key's metadata in the background.
//! - `self_test` periodically encrypts and decrypts a test value.
//! - `status` reports the KMS v2 Status and the findings (health reports) for operators.
//! - `snapshot` collects the values that `/statusz` and `/metrics` report.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::envelope::Ciphertext;
use super::history::{History, KeyRecord};
use super::outage::{LastCopies, LocalKeys, LossCheck, OutageProtection, StoredKeys};
use super::rotation::KeyVersion;
use super::{EncryptCaller, Encrypter, KeyId, KeyLoss, KeyringError};
use crate::clock::{APISERVER_TIMEOUT, Deadline, UnixSeconds, node_time};
use crate::config::settings::{KekName, KekSettings, RotationSettings};
use crate::secret::Plaintext;
use crate::task::OwnedTask;
use crate::telemetry::traces::LatestWork;
use crate::transit::{
    RequiredNode, TransitCause, TransitError, TransitKey, VaultCiphertext, VaultRefusal,
};

pub use last_copy::LastCopyError;
pub use snapshot::{KekSnapshot, Persistence, Protection};

mod last_copy;
mod local;
mod refresh;
mod self_test;
mod snapshot;
mod status;
mod versions;

/// The minimum time to wait for Vault's active node before also sending the request to another
/// Vault node.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(250);

/// To verify a new ciphertext, the daemon asks the active node to decrypt it. If that takes this
/// many times as long as the encrypt request did, the daemon also tries other Vault nodes.
const VERIFY_HEDGE_FACTOR: u32 = 4;

/// The timeout for fetching the key's metadata.
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay between attempts to fetch the metadata while a call is waiting for it.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A self-test has as much time as a call from kube-apiserver.
const SELF_TEST_TIMEOUT: Duration = APISERVER_TIMEOUT;

/// The backoff after the first failed metadata fetch or self-test. It doubles with each further
/// failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);

/// The maximum backoff between fetches while no metadata is available.
const MAX_BACKOFF_WITHOUT_METADATA: Duration = Duration::from_secs(5);

/// The plaintext of a self-test. It is the same length as the seeds from which kube-apiserver
/// derives its data encryption keys (DEKs).
const TEST_VALUE: &[u8; 32] = b"vault-kms-proxy tests this key.\n";

/// Reported while a suspected loss of key versions is waiting to be confirmed by a second metadata
/// fetch.
const SUSPECTED_LOSS: &str = "Vault is missing key versions that this node has seen. The daemon \
    will check again in a few seconds. Do not restart kube-apiserver until then, because its cache \
    may hold the only readable copy of your Secrets";

/// A configured KEK and everything that this control plane node has observed about its Transit key.
pub struct Kek {
    pub settings: Arc<KekSettings>,
    pub rotation: RotationSettings,
    transit: Arc<dyn TransitKey>,
    state: Mutex<State>,
    refresh_progress: watch::Sender<RefreshProgress>,
    /// The trace to which a wait for the refresh task links.
    latest_refresh: LatestWork,
    /// Wakes the refresh task early.
    wake_refresh: Notify,
    /// Wakes the self-test task early.
    wake_self_test: Notify,
}

/// The mutable state of a KEK. Its lock is never held across an `await`.
#[derive(Debug, Default)]
struct State {
    history: History,
    local_keys: LocalKeys,
    /// The error from the last metadata fetch, or `None` if it succeeded.
    metadata_error: Option<TransitError>,
    /// Set if the latest metadata fetches showed that Vault's active node does not respond. A
    /// standby may have served them.
    active_node_error: Option<TransitError>,
    /// How many reads in a row have reached only sealed nodes instead of the active node.
    sealed_reads: u32,
    /// The oldest version that may encrypt, according to the last response from any Vault node.
    ///
    /// Whether the rest of a response is trusted depends on `state.json`, which an attacker may
    /// have edited. This limit can only stop a version from encrypting, so it always applies.
    reported_minimum: u32,
    /// Set when a policy denies fetching the metadata, if the token's capabilities are known.
    /// Cleared when a fetch succeeds.
    access_without_read: Option<AccessWithoutRead>,
    /// The cause to report if the key is lost, based on the last metadata fetch that showed whether
    /// the key exists.
    loss_cause: KeyLoss,
    /// Whether the last metadata fetch was able to confirm or rule out a loss.
    loss_check: LossCheck,
    /// Whether an HSM-backed key has been shown to use authenticated encryption, by rejecting a
    /// tampered ciphertext.
    has_authenticated_cipher: bool,
    /// When the key last encrypted a value and decrypted it correctly.
    last_success: Option<Instant>,
    /// The error from the last self-test or verification of a new ciphertext, or `None` if it
    /// succeeded.
    round_trip_error: Option<KeyringError>,
    /// When a Decrypt call (other than a verification by an operator command) last needed this
    /// KEK for decryption. After a restart, the initial value is the startup time, because the
    /// previous process may have just used the KEK.
    last_decrypt: Option<Instant>,
    /// The key_ids that the operator has listed in the `retired` setting as no longer needed. The
    /// loss of these versions is not reported.
    retired: Vec<String>,
    /// The version that was most recently activated.
    last_activated: Option<KeyVersion>,
    /// See [`Kek::refresh_task`].
    refresh_task: Weak<OwnedTask>,
}

/// What a Vault token that is not allowed to read the key may do on the key's encrypt path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AccessWithoutRead {
    Denied,
    EncryptOnly,
    /// An encrypt request would silently recreate a deleted key. Such a token is safe to use only
    /// after the metadata has shown that the key exists.
    Create,
}

/// A KEK's entry in `state.json`.
///
/// An entry is identified by `name` and `epoch`, the setting that an operator changes to
/// acknowledge that the old versions of a key are lost. The path in Vault is deliberately left out,
/// because a key can be moved to a different path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredKek {
    pub name: String,
    pub epoch: Option<String>,
    pub record: KeyRecord,
    /// The saved local keys.
    #[serde(rename = "sealed_keys", default, skip_serializing_if = "Vec::is_empty")]
    local_keys: StoredKeys,
}

/// Whether Vault must still list a version for a decryption to count as successful.
#[derive(Clone, Copy, Debug)]
pub(super) enum VersionCheck {
    None,
    /// The version is checked, unless Vault rejects the request for the key's metadata. Oracle's
    /// policy does not allow that request.
    IfReadable(KeyVersion),
    Required(KeyVersion),
}

/// Counts metadata fetches, so that a caller can wait for the next one to finish.
#[derive(Clone, Copy, Debug, Default)]
struct RefreshProgress {
    started: u64,
    finished: u64,
    /// Whether the first attempt to test and derive the local keys has finished.
    local_keys_initialized: bool,
}

// === impl Kek ===

impl Kek {
    /// Creates a KEK for the Transit key that `transit` accesses.
    ///
    /// `stored` is the state from the previous configuration or from an earlier process.
    pub fn new(
        settings: Arc<KekSettings>,
        rotation: RotationSettings,
        protection: Option<OutageProtection>,
        transit: Arc<dyn TransitKey>,
        stored: StoredKek,
    ) -> Self {
        let state = State {
            last_success: stored.record.last_success.and_then(to_instant),
            local_keys: LocalKeys::new(protection, record_associated_data(&settings)),
            last_decrypt: (!stored.record.versions.is_empty()).then(Instant::now),
            ..State::default()
        };
        let kek = Self {
            settings,
            rotation,
            transit,
            state: Mutex::new(state),
            refresh_progress: watch::Sender::default(),
            latest_refresh: LatestWork::default(),
            wake_refresh: Notify::new(),
            wake_self_test: Notify::new(),
        };
        kek.restore(stored);
        kek
    }

    /// Copies the in-memory state of `previous`, which this KEK replaces during a reload.
    pub fn inherit_from(&self, previous: &Self) {
        let state = &mut *self.state.lock();
        let previous_state = previous.state.lock();
        state.last_decrypt = previous_state.last_decrypt;
        state.last_activated = previous_state.last_activated;
        state.local_keys.inherit_from(&previous_state.local_keys);
    }

    /// Applies new outage protection settings. `None` disables outage protection.
    pub fn set_outage_protection(&self, protection: Option<&OutageProtection>) {
        let state = &mut *self.state.lock();
        state.local_keys.set_outage_protection(protection, &mut state.history.record.active);
    }

    /// Returns the configured name, which appears in ciphertexts and key_ids.
    pub fn name(&self) -> &KekName {
        &self.settings.name
    }

    /// Returns the state that must survive a restart or a reload.
    pub fn to_stored(&self) -> StoredKek {
        let state = &mut *self.state.lock();
        StoredKek {
            name: self.name().to_string(),
            epoch: self.settings.epoch.clone(),
            record: state.history.to_record(),
            local_keys: self.records_with_key_ids(state),
        }
    }

    /// Merges in the state that an earlier process stored. The metadata that is fetched next is
    /// compared with this state.
    pub fn restore(&self, stored: StoredKek) {
        let state = &mut *self.state.lock();
        state.history.restore(stored.record);
        state.local_keys.restore(&stored.local_keys, &mut state.history.record.active);
        state.update_last_copies();
        // The last fetch was not compared with the restored versions.
        state.loss_check = LossCheck::AwaitingConfirmation;
    }

    /// Checks which local keys would survive a restart, given the `saved` entry that was read back
    /// from the state file.
    ///
    /// This also rereads the state key, which can block. If the state key has changed, the new one
    /// is used from now on.
    pub fn check_saved(&self, saved: StoredKek) {
        let previous = self.state.lock().local_keys.protection.clone();
        let current =
            previous.as_ref().map(|protection| OutageProtection::new(&protection.settings));

        let state = &mut *self.state.lock();
        // A reload may have changed the settings while the lock was released.
        if state.local_keys.protection == previous {
            state
                .local_keys
                .set_outage_protection(current.as_ref(), &mut state.history.record.active);
        }
        state.local_keys.check_saved(saved.local_keys);
    }

    /// Stops reporting the lost and archived versions whose key_ids are in `retired`. A version is
    /// archived if it is below `min_decryption_version`.
    pub fn retire(&self, retired: &[String]) {
        let state = &mut *self.state.lock();
        state.retired = retired.to_vec();
        state.history.retire(|version| self.is_retired(version, retired));
        let is_metadata_current = false;
        self.release_unused_records(state, is_metadata_current);
    }

    /// Whether `retired` contains a key_id of `version`. A later version that reuses the same
    /// number has different key_ids, so it does not match.
    fn is_retired(&self, version: KeyVersion, retired: &[String]) -> bool {
        [Encrypter::Vault, Encrypter::LocalKey].into_iter().any(|encrypter| {
            let key_id = self.key_id(version, encrypter);
            retired.iter().any(|retired_id| retired_id == key_id.as_str())
        })
    }

    /// Returns the key_ids of the versions that were lost when Vault was restored from a backup, and
    /// of any archived versions that kube-apiserver still needs.
    pub fn lost_key_ids(&self) -> Vec<String> {
        let history = &self.state.lock().history;
        let lost = history.lost_versions().chain(history.needed_archived_versions());
        lost.map(|version| self.key_id(version, Encrypter::Vault).as_str().to_owned()).collect()
    }

    /// Records that kube-apiserver asked to decrypt `ciphertext`, and therefore needs its key
    /// version. `error` is set if the call failed.
    pub(super) fn record_decrypt(&self, ciphertext: &Ciphertext, error: Option<&KeyringError>) {
        let (version, needs_vault) = match ciphertext {
            Ciphertext::Vault(vault) => (vault.version(), true),
            Ciphertext::Local(local) => (local.wrapped.version(), false),
        };
        let refusal = error.and_then(KeyringError::refusal);
        let is_archived = matches!(refusal, Some(VaultRefusal::TooOld | VaultRefusal::Trimmed));

        let state = &mut *self.state.lock();
        state.last_decrypt = Some(Instant::now());
        // If the last metadata fetch failed, or Vault has just rejected the version as too old, the
        // cached metadata may still list a version that is now archived.
        let is_metadata_stale = state.metadata_error.is_some() || is_archived;
        state.history.mark_needed(version, is_metadata_stale);

        // Vault reuses the number of a lost version, so the number alone does not identify it.
        let derived_from = match ciphertext {
            Ciphertext::Local(local) => state.local_keys.version_of(local.fingerprint()),
            Ciphertext::Vault(_) => None,
        };
        if let Some(used) = derived_from.or_else(|| state.history.version(version)) {
            state.history.mark_used(used);
        }
        if matches!(refusal, Some(VaultRefusal::WrongKey | VaultRefusal::TooNew)) {
            state.history.mark_lost_as_needed(|lost| lost.number == version);
        }

        if needs_vault && state.local_keys.protection.is_some() {
            state.history.record.vault_needed = Some(node_time());
        }
    }

    /// Records that a scan of the stored objects at `time` found every object encrypted with the
    /// current key. This clears any earlier record of an object that only Vault could decrypt
    /// (`vault_needed`), because that object has since been re-encrypted or deleted.
    pub fn record_clean_scan(&self, time: UnixSeconds) {
        self.state.lock().history.record.vault_needed.take_if(|needed_at| *needed_at < time);
    }

    /// Returns the time since a request last needed this KEK for decryption.
    pub fn time_since_last_decrypt(&self) -> Option<Duration> {
        self.state.lock().last_decrypt.map(|time| time.elapsed())
    }

    /// Returns the time since this KEK last encrypted a value and decrypted it correctly.
    pub fn time_since_last_success(&self) -> Option<Duration> {
        self.state.lock().last_success.map(|time| time.elapsed())
    }
}

// === impl Kek: Encrypt and Decrypt ===

impl Kek {
    /// Asks Vault to encrypt `plaintext` with the active version (see [`super::rotation`]).
    ///
    /// If Status reported another version to `caller`, the reported version is used instead for as
    /// long as it is allowed to encrypt. If an error may be due to stale metadata, this refreshes
    /// the metadata and retries.
    ///
    /// # Errors
    /// Fails if Vault does not encrypt the plaintext, or if the ciphertext cannot be verified.
    pub(super) async fn encrypt(
        &self,
        plaintext: &Plaintext,
        caller: &EncryptCaller,
        deadline: Deadline,
    ) -> Result<(VaultCiphertext, KeyId), KeyringError> {
        self.wait_for_metadata(deadline).await;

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
    async fn encrypt_and_verify(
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
            Some(expected) => VersionCheck::IfReadable(expected),
            None => VersionCheck::None,
        };
        let hedge_delay = VERIFY_HEDGE_FACTOR * started.elapsed();
        match self.decrypt_on_active_node(&ciphertext, check, hedge_delay, deadline).await {
            Ok(decrypted) if decrypted == *plaintext => {
                self.record_success(version);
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
    pub(super) async fn decrypt(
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
    pub(super) async fn decrypt_on_active_node(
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

    /// Decrypts `ciphertext`, provided that Vault still lists the version in `check` with the same
    /// creation time.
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
        self.check_same_cluster()?;

        let read = self.transit.read(node, deadline);
        let decrypt = self.decrypt(ciphertext, node, deadline);
        let (read_result, decrypt_result) = future::join(read, decrypt).await;
        let is_refused = decrypt_result
            .as_ref()
            .is_err_and(|error| error.refusal().is_some() || error.unconfirmed_refusal().is_some());
        let (metadata, version) = match (read_result, check) {
            // The rejection may be the only sign that the key is lost.
            (Err(error), _) if error.is_outage() && is_refused => return decrypt_result,
            (Err(error), _) if error.is_outage() => return Err(self.transit_error(error)),
            (Err(error), VersionCheck::Required(_)) => {
                // The next fetch makes Status report the problem too.
                self.wake_refresh.notify_one();
                return decrypt_result.and(Err(self.not_ready_error(unconfirmed_reason(&error))));
            }
            (Err(_), _) | (_, VersionCheck::None) => return decrypt_result,
            (Ok(metadata), VersionCheck::IfReadable(version) | VersionCheck::Required(version)) => {
                (metadata, version)
            }
        };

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
        decrypt_result
    }

    /// Whether requests are reaching a Vault cluster other than the one in which this control
    /// plane node has been using the key. That can happen when the `addr` setting lists several
    /// Vault clusters and the key's own cluster is down.
    fn has_cluster_changed(&self, state: &State) -> bool {
        let cluster_ids = state.history.record.cluster_id.as_ref().zip(self.transit.cluster_id());
        cluster_ids.is_some_and(|(expected, actual)| *expected != actual)
    }

    /// Whether the Vault in which this control plane node has used the key seems to have been
    /// replaced by another one, or by one that is not initialized.
    fn is_vault_replaced(&self, state: &State) -> bool {
        let has_used_key = !state.history.record.versions.is_empty();
        self.has_cluster_changed(state) || (has_used_key && self.transit.is_vault_uninitialized())
    }

    /// Fails if the Vault cluster [has changed](Self::has_cluster_changed).
    fn check_same_cluster(&self) -> Result<(), KeyringError> {
        if self.has_cluster_changed(&self.state.lock()) {
            // The refresh task checks whether the other cluster has the same key.
            self.wake_refresh.notify_one();
            let reason = "a different Vault cluster has started responding, and its key has not \
                          been verified yet";
            return Err(self.not_ready_error(reason.to_owned()));
        }
        Ok(())
    }
}

// === impl Kek: waiting for the refresh task ===

impl Kek {
    /// Waits for the first metadata fetch. If Vault was unavailable, or a standby returned no
    /// usable metadata, keeps retrying until `deadline`.
    async fn wait_for_metadata(&self, deadline: Deadline) {
        self.wait_for_refresh_after(0, deadline).await;
        while self.state.lock().is_metadata_pending() && has_time_to_retry(deadline) {
            sleep(RETRY_DELAY).await;
            self.refresh_metadata(deadline).await;
        }
    }

    /// Triggers a metadata fetch and waits for it to finish. Returns whether it finished in time.
    pub(super) async fn refresh_metadata(&self, deadline: Deadline) -> bool {
        let started = self.refresh_progress.borrow().started;
        self.wake_refresh.notify_one();
        self.wait_for_refresh_after(started, deadline).await;
        self.refresh_progress.borrow().finished > started
    }

    /// Like [`Self::refresh_metadata`], but also repeats the tests that an outage has left without
    /// a result, so that an outage that has ended is no longer reported.
    pub(super) async fn retest(&self, deadline: Deadline) -> bool {
        self.state.lock().local_keys.retest_if_unconfirmed();
        if self.state.lock().round_trip_error.as_ref().is_some_and(KeyringError::is_outage) {
            self.wake_self_test.notify_one();
        }
        self.refresh_metadata(deadline).await
    }

    /// Waits for the first attempt to test the local keys and derive any missing ones.
    pub async fn wait_for_local_keys(&self, deadline: Deadline) {
        self.wait_for_progress(|progress| progress.local_keys_initialized, deadline).await;
    }

    /// Waits until more than `count` metadata fetches have finished.
    async fn wait_for_refresh_after(&self, count: u64, deadline: Deadline) {
        self.wait_for_progress(|progress| progress.finished > count, deadline).await;
    }

    async fn wait_for_progress(
        &self,
        is_reached: impl Fn(&RefreshProgress) -> bool,
        deadline: Deadline,
    ) {
        let mut receiver = self.refresh_progress.subscribe();
        let reached = timeout_at(deadline.instant(), receiver.wait_for(is_reached));
        let _ = self.latest_refresh.wait("wait for the key", reached).await;
    }
}

// === impl Kek: errors ===

impl Kek {
    fn transit_error(&self, source: TransitError) -> KeyringError {
        KeyringError::Transit { kek: self.name().clone(), source: Box::new(source) }
    }

    fn not_ready_error(&self, reason: String) -> KeyringError {
        KeyringError::NotReady { kek: self.name().clone(), reason }
    }

    fn verification_error(&self, reason: String, refusal: Option<VaultRefusal>) -> KeyringError {
        KeyringError::VerificationFailed { kek: self.name().clone(), reason, refusal }
    }

    fn replaced_error(&self, state: &State) -> KeyringError {
        let KekSettings { name, mount, transit_key, .. } = &*self.settings;
        let key = format!("{mount}/{transit_key}");
        KeyringError::Replaced { kek: name.clone(), key, loss: state.loss_cause }
    }

    /// Explains why no metadata is available for the key.
    fn missing_metadata_reason(&self, state: &State) -> String {
        if state.history.suspected_loss.is_some() {
            return SUSPECTED_LOSS.to_owned();
        }
        if let Some(error) = &state.metadata_error {
            let reason = format!("its metadata cannot be read. {error}");
            // `access_without_read` outlasts the denial until a fetch succeeds.
            let is_denied = error.refusal() == Some(&VaultRefusal::PolicyDenied);
            if !is_denied || state.access_without_read != Some(AccessWithoutRead::Create) {
                return reason;
            }
            let KekSettings { mount, transit_key, .. } = &*self.settings;
            return format!(
                "{reason}. The policy grants create but not read, so even KMS v1 cannot encrypt: \
                 the request would silently recreate a deleted key. Grant read on \
                 {mount}/keys/{transit_key}, and only update on {mount}/encrypt/{transit_key}"
            );
        }
        match self.transit.known_problem() {
            Some(problem) => format!("its metadata has not been read yet. {problem}"),
            None => "its metadata has not been read yet".to_owned(),
        }
    }
}

// === impl Kek: recording results ===

impl Kek {
    /// Records that `version` encrypted or decrypted a value correctly.
    fn record_success(&self, version: Option<KeyVersion>) {
        let mut state = self.state.lock();
        state.history.record_success(version);
        state.last_success = Some(Instant::now());
        state.round_trip_error = None;
    }

    /// Records that Vault chose version `number` to encrypt. Returns that version if it is recorded.
    fn mark_number_used(&self, number: u32) -> Option<KeyVersion> {
        let history = &mut self.state.lock().history;
        history.version(number).inspect(|version| history.mark_used(*version))
    }

    /// If `error` is a failed verification, records it and triggers a self-test.
    pub(super) fn record_verification_failure(&self, error: &KeyringError) {
        if matches!(error, KeyringError::VerificationFailed { .. }) {
            self.record_failure(error);
            self.wake_self_test.notify_one();
        }
    }

    /// Records `error` for Status to report, if it is a failed Vault request or verification.
    fn record_failure(&self, error: &KeyringError) {
        use KeyringError::{Transit, VerificationFailed};
        if matches!(error, Transit { .. } | VerificationFailed { .. }) {
            self.state.lock().round_trip_error = Some(error.clone());
            if !error.is_outage() {
                // The key may have been deleted or replaced, so refresh its metadata now.
                self.wake_refresh.notify_one();
            }
        }
    }
}

// === impl State ===

impl State {
    /// Exempts the local keys that Vault can no longer supply from `outage.maxAge`.
    fn update_last_copies(&mut self) {
        self.local_keys.last_copies = if self.history.is_data_at_risk() {
            LastCopies::All
        } else {
            LastCopies::Versions(self.history.lost_versions().collect())
        };
    }

    /// Whether the Vault token is allowed to encrypt with the key, but not to create the key or
    /// fetch its metadata.
    fn is_encrypt_only(&self) -> bool {
        self.access_without_read == Some(AccessWithoutRead::EncryptOnly)
    }

    /// Whether Vault lacks the key or its mount, and this control plane node has never seen the key.
    fn is_awaiting_creation(&self) -> bool {
        let refusal = self.metadata_error.as_ref().and_then(TransitError::refusal);
        matches!(refusal, Some(VaultRefusal::KeyNotFound | VaultRefusal::Misconfigured(_)))
            && self.history.record.versions.is_empty()
    }

    /// Whether the metadata is still missing but worth waiting for. That is the case if Vault has
    /// been unavailable so far, or if only a standby has responded.
    fn is_metadata_pending(&self) -> bool {
        let may_succeed = match &self.metadata_error {
            Some(error) => error.is_outage() && !self.is_encrypt_only(),
            None => self.history.suspected_loss.is_none(),
        };
        may_succeed && self.history.metadata.is_none() && !self.history.is_replaced()
    }
}

/// Returns a string that identifies the Transit key. The string is used as associated data when
/// local keys are encrypted for `state.json`.
///
/// An example is `("prod-1", Some("team-a"), "kms", "prod-1", None)`. This format must never change,
/// because existing records could no longer be decrypted.
pub(super) fn record_associated_data(settings: &KekSettings) -> String {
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

/// Explains why KMS v2 does not encrypt through Vault after a metadata fetch failed with `error`.
fn unconfirmed_reason(error: &TransitError) -> String {
    format!(
        "the key may have been replaced unnoticed, because its metadata cannot be read. {error}"
    )
}

/// Whether there is enough time before `deadline` to wait for [`RETRY_DELAY`] and try again.
fn has_time_to_retry(deadline: Deadline) -> bool {
    deadline.remaining() >= 2 * RETRY_DELAY
}

/// Converts a past wall-clock time to an `Instant`. Returns `None` if `time` is in the future or
/// out of range.
fn to_instant(time: UnixSeconds) -> Option<Instant> {
    let age = u64::try_from(node_time().0 - time.0).ok()?;
    Instant::now().checked_sub(Duration::from_secs(age))
}
