//! One KEK: encrypts and decrypts with a Transit key, and reports the KMS v2 Status.
//!
//! With outage protection, local keys encrypt and decrypt instead of Vault: see `local`. In the
//! background, `upkeep` reads the key's metadata and tests the key. `status` says what works.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future;
use opentelemetry::KeyValue;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::envelope::Ciphertext;
use super::history::{History, KeyRecord};
use super::outage::{LocalKeys, Outage, StoredKey};
use super::rotation::{
    KeyVersion, detects_wrong_key, only_decrypts, usable_versions, why_unusable,
};
use super::{EncryptFor, Encrypter, KeyId, KeyLoss, KeyringError, key_id};
use crate::clock::{Deadline, UnixSeconds, node_time};
use crate::config::settings::{KekName, KekSettings, RotationSettings};
use crate::secret::Plaintext;
use crate::task::OwnedTask;
use crate::telemetry::metrics::{self, Metric};
use crate::transit::{
    KeyMetadata, Node, Refusal, TransitCause, TransitError, TransitKey, VaultCiphertext,
};

mod local;
mod status;
mod upkeep;

/// The least time that the active node has to answer before another node is asked.
const ASK_OTHERS_AFTER: Duration = Duration::from_millis(250);
/// How long a read of the metadata may take.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between attempts to read a key that a call needs.
const RETRY: Duration = Duration::from_millis(250);
/// The timeout of a self-test, equal to kube-apiserver's default timeout of a KMS call.
const SELF_TEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest pause between failed self-tests. This equals the pause between kube-apiserver's
/// Status calls while Status reports an error.
const SELF_TEST_BACKOFF: Duration = Duration::from_secs(10);
/// The longest time without a self-test or a verified Encrypt.
const SELF_TEST_PERIOD: Duration = Duration::from_secs(60);

pub struct Kek {
    pub settings: Arc<KekSettings>,
    pub rotation: RotationSettings,
    transit: Arc<dyn TransitKey>,
    state: Mutex<State>,
    reads: watch::Sender<Reads>,
    read_now: Notify,
    test_now: Notify,
}

/// The current state of the KEK. Its lock is never held across an `await`.
#[derive(Debug, Default)]
struct State {
    history: History,
    local_keys: LocalKeys,
    /// Why the last read of the metadata failed; `None` if it succeeded.
    read_error: Option<TransitError>,
    /// Whether the token may encrypt with the key, but may neither read nor create the key.
    read_denied: bool,
    /// How a loss of the key looks, according to the last read that showed whether the key exists.
    loss: KeyLoss,
    /// Whether a key in an HSM has rejected a damaged ciphertext.
    is_authenticated: bool,
    last_success: Option<Instant>,
    /// Why the last self-test or verification failed; `None` if it succeeded.
    test_error: Option<KeyringError>,
    /// When a request, not a self-test, last needed this KEK to decrypt. An earlier process may have
    /// needed it just before the start.
    last_decrypt: Option<Instant>,
    /// The key_ids of versions whose loss is not reported.
    retired: Vec<String>,
    /// The active version that was logged last.
    logged: Option<KeyVersion>,
    /// See [`Kek::upkeep`].
    upkeep: Weak<OwnedTask>,
}

/// What `state.json` contains of a KEK. Its name and `epoch` identify it, but not its path in Vault,
/// because a key may move to another path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredKek {
    pub name: String,
    pub epoch: Option<String>,
    pub record: KeyRecord,
    /// Empty without outage protection.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    sealed_keys: Vec<StoredKey>,
}

/// Reads of the metadata, counted so that callers can wait for the next one.
#[derive(Clone, Copy, Debug, Default)]
struct Reads {
    started: u64,
    finished: u64,
    /// Whether the local keys were tested or derived after the first one.
    is_prepared: bool,
}

// === impl Kek ===

impl Kek {
    /// Creates a KEK that uses the key behind `transit`. `stored` comes from the previous
    /// configuration or from an earlier process.
    pub fn new(
        settings: Arc<KekSettings>,
        rotation: RotationSettings,
        outage: Option<Outage>,
        transit: Arc<dyn TransitKey>,
        stored: StoredKek,
    ) -> Self {
        let last_success = stored.record.last_success;
        let age = last_success.and_then(|at| u64::try_from(node_time().0 - at.0).ok());
        let last_success = age.and_then(|age| Instant::now().checked_sub(Duration::from_secs(age)));
        let local_keys = LocalKeys::new(outage, record_identity(&settings));
        let kek = Self {
            settings,
            rotation,
            transit,
            state: Mutex::new(State {
                local_keys,
                last_success,
                last_decrypt: (!stored.record.versions.is_empty()).then(Instant::now),
                ..State::default()
            }),
            reads: watch::Sender::default(),
            read_now: Notify::new(),
            test_now: Notify::new(),
        };
        kek.recall(stored);
        kek
    }

    /// Continues with what `before` has in memory, which had another configuration.
    pub fn take_over(&self, before: &Self) {
        let (state, before) = (&mut *self.state.lock(), before.state.lock());
        state.last_decrypt = before.last_decrypt;
        state.local_keys.take_over(&before.local_keys);
    }

    /// Changes the settings of the outage protection.
    pub fn protect(&self, outage: Option<&Outage>) {
        let state = &mut *self.state.lock();
        state.local_keys.protect(outage, &mut state.history.known.active);
        if outage.is_none() {
            metrics::set(Metric::ProtectedUntil, f64::NAN, &self.label());
            metrics::set(Metric::SealKeyLost, f64::NAN, &self.label());
        }
    }

    pub fn name(&self) -> &KekName {
        &self.settings.name
    }

    /// What a later process, or this one with another configuration, has to know.
    pub fn stored(&self) -> StoredKek {
        let state = self.state.lock();
        StoredKek {
            name: self.name().to_string(),
            epoch: self.settings.epoch.clone(),
            record: state.history.record(),
            sealed_keys: state.local_keys.stored(state.history.known.active),
        }
    }

    /// Adds what an earlier process has stored. The next read of the key is compared with it.
    pub fn recall(&self, stored: StoredKek) {
        let state = &mut *self.state.lock();
        state.history.recall(stored.record);
        state.local_keys.recall(stored.sealed_keys, &mut state.history.known.active);
    }

    /// Checks what survives a reboot. `saved` was read from the state file. The seal key is read again,
    /// and a new one replaces the old one. This can block, because it reads a file.
    pub fn check_saved(&self, saved: StoredKek) {
        let before = self.state.lock().local_keys.outage.clone();
        let now = before.as_ref().map(|outage| Outage::new(&outage.settings));
        let state = &mut *self.state.lock();
        // A reload may have changed the settings meanwhile.
        if state.local_keys.outage == before {
            state.local_keys.protect(now.as_ref(), &mut state.history.known.active);
        }
        state.local_keys.check_saved(saved.sealed_keys);
    }

    /// Stops reporting the lost and archived versions whose key_ids are in `retired`.
    pub fn retire(&self, retired: &[String]) {
        let state = &mut *self.state.lock();
        state.retired = retired.to_vec();
        state.history.retire(|version| self.is_retired(version, retired));
    }

    /// Whether `retired` names a version. One that is created later with the same number has other
    /// key_ids.
    fn is_retired(&self, version: KeyVersion, retired: &[String]) -> bool {
        let key_ids = [Encrypter::Vault, Encrypter::LocalKey].map(|it| self.key_id(version, it));
        key_ids.iter().any(|key_id| retired.iter().any(|it| it == key_id.as_str()))
    }

    /// The key_ids of the version that a restore of Vault has removed, and of those that kube-apiserver
    /// needs although Vault no longer decrypts them.
    pub fn lost(&self) -> Vec<String> {
        let history = &self.state.lock().history;
        let lost = history.lost_version().into_iter().chain(history.archived(true));
        lost.map(|version| self.key_id(version, Encrypter::Vault).as_str().to_owned()).collect()
    }

    /// Records that kube-apiserver needed a version to decrypt, and with which result.
    pub(super) fn note_decrypt(&self, ciphertext: &Ciphertext, error: Option<&KeyringError>) {
        let (version, needs_vault) = match ciphertext {
            Ciphertext::Vault(it) => (it.version(), true),
            Ciphertext::Local(it) => (it.wrapped.version(), false),
        };
        let is_archived =
            |it: &KeyringError| matches!(it.refusal(), Some(Refusal::TooOld | Refusal::Trimmed));
        let state = &mut *self.state.lock();
        state.last_decrypt = Some(Instant::now());
        // Vault may have archived the version just now.
        let is_outdated = state.read_error.is_some() || error.is_some_and(is_archived);
        state.history.need(version, is_outdated);
        if needs_vault && state.local_keys.outage.is_some() {
            state.history.known.vault_needed = Some(node_time());
        }
    }

    /// At `time`, every object had the current key. So earlier requests no longer show that one needs Vault.
    pub fn note_clean_scan(&self, time: UnixSeconds) {
        self.state.lock().history.known.vault_needed.take_if(|needed| *needed < time);
    }

    /// How long ago a request last needed this KEK to decrypt.
    pub fn last_decrypt(&self) -> Option<Duration> {
        self.state.lock().last_decrypt.map(|at| at.elapsed())
    }

    /// How long ago this KEK last encrypted a value and decrypted it again.
    pub fn last_success(&self) -> Option<Duration> {
        self.state.lock().last_success.map(|at| at.elapsed())
    }

    fn label(&self) -> [KeyValue; 1] {
        [KeyValue::new("kek", self.name().as_str().to_owned())]
    }
}

impl Drop for Kek {
    fn drop(&mut self) {
        self.protect(None);
    }
}

// === impl Kek: Encrypt and Decrypt ===

impl Kek {
    /// Encrypts `plaintext` with the active version. If Status reported another version to
    /// `caller`, that one is used as long as it may encrypt. If outdated metadata may be the cause
    /// of an error, reads the metadata again and retries.
    ///
    /// # Errors
    /// When Vault does not encrypt, or the ciphertext cannot be verified.
    pub(super) async fn encrypt(
        &self,
        plaintext: &Plaintext,
        caller: &EncryptFor,
        deadline: Deadline,
    ) -> Result<(VaultCiphertext, KeyId), KeyringError> {
        self.read_once(deadline).await;
        let mut pause = Duration::ZERO;
        loop {
            let result = match self.version_for(caller) {
                Ok(version) => self.encrypt_with(version, plaintext, deadline).await,
                Err(error) => Err(error),
            };
            let is_outdated = result.as_ref().is_err_and(is_outdated_version);
            if !is_outdated || deadline.remaining() < 2 * RETRY {
                return result;
            }
            sleep(pause).await;
            pause = RETRY;
            self.read_again(deadline).await;
        }
    }

    /// Encrypts with `version`, or with Vault's newest one if `None`. Verifies the ciphertext.
    pub(super) async fn encrypt_with(
        &self,
        version: Option<KeyVersion>,
        plaintext: &Plaintext,
        deadline: Deadline,
    ) -> Result<(VaultCiphertext, KeyId), KeyringError> {
        let number = version.map(|version| version.number);
        let began = Instant::now();
        let encrypted = self.transit.encrypt(plaintext, number, deadline).await;
        let ciphertext = encrypted.map_err(|error| self.transit_error(error))?;
        let key_id = match version {
            Some(version) => self.key_id(version, Encrypter::Vault),
            // Only KMS v1 gets here, which has no key_id.
            None => format!("{}:v{}:unread", self.name(), ciphertext.version()).into(),
        };
        let patience = 4 * began.elapsed();
        let (why, refusal) =
            match self.decrypt_by_active_node(&ciphertext, version, patience, deadline).await {
                Ok(decrypted) if decrypted == *plaintext => {
                    self.note_success(version);
                    return Ok((ciphertext, key_id));
                }
                Ok(_) => ("it decrypts to something else".to_owned(), None),
                Err(KeyringError::Transit { source, .. }) if !source.is_outage() => {
                    (source.to_string(), source.refusal().cloned())
                }
                Err(error) => return Err(error),
            };
        Err(KeyringError::VerificationFailed { kek: self.name().clone(), why, refusal })
    }

    /// Decrypts `ciphertext`.
    ///
    /// # Errors
    /// When Vault does not decrypt it.
    pub(super) async fn decrypt(
        &self,
        ciphertext: &VaultCiphertext,
        node: Node,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        let result = self.transit.decrypt(ciphertext, node, deadline).await;
        result.map_err(|mut error| {
            let available =
                self.state.lock().history.metadata.as_ref().map(|key| key.min_available_version);
            if let TransitCause::Refused { refusal: refusal @ Refusal::TooOld, .. } =
                &mut error.cause
                && available.is_some_and(|available| ciphertext.version() < available)
            {
                *refusal = Refusal::Trimmed;
            }
            self.transit_error(error)
        })
    }

    /// Decrypts `ciphertext`, and checks that Vault has not replaced `version`.
    ///
    /// Only the active node is asked at first, because a standby may still have a version that a
    /// restore of Vault has removed. If the active node does not answer within `patience`, any node
    /// may decrypt.
    pub(super) async fn decrypt_by_active_node(
        &self,
        ciphertext: &VaultCiphertext,
        version: Option<KeyVersion>,
        patience: Duration,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        let mut by_active = pin!(self.decrypt_checked(ciphertext, version, Node::Active, deadline));
        let patience = ASK_OTHERS_AFTER.max(patience).min(deadline.remaining() / 2);
        let in_time = timeout(patience, &mut by_active).await;
        let is_late = in_time.is_err();
        if let Ok(result) = in_time
            && !result.as_ref().is_err_and(KeyringError::is_outage)
        {
            return result;
        }
        // The active node may be slow. Do not give it up, or the call would take twice as long.
        let mut by_any = pin!(self.decrypt_checked(ciphertext, version, Node::Any, deadline));
        tokio::select! {
            result = &mut by_active, if is_late => match result {
                Err(error) if error.is_outage() => by_any.await,
                result => result,
            },
            result = &mut by_any => result,
        }
    }

    /// Decrypts `ciphertext` if Vault lists `version` with the same creation time. This check
    /// rejects ciphertexts of a recreated key. If the original key is restored later, it cannot
    /// decrypt them, but kube-apiserver would keep using them because the key_id is the same.
    async fn decrypt_checked(
        &self,
        ciphertext: &VaultCiphertext,
        version: Option<KeyVersion>,
        node: Node,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        // While the Vault cluster of the key is down, another one in `addr` may answer.
        let (known, found) =
            (self.state.lock().history.known.cluster_id.clone(), self.transit.cluster_id());
        if known.is_some() && found.is_some() && known != found {
            self.read_now.notify_one(); // this tests whether it has the same key
            let why = "another Vault cluster answers, whose key was not tested yet".to_owned();
            return Err(KeyringError::NotReady { kek: self.name().clone(), why });
        }
        let read = self.transit.read(node, deadline);
        let decrypt = self.decrypt(ciphertext, node, deadline);
        let (key, decrypted) = future::join(read, decrypt).await;
        let key = match key {
            Err(error) if error.is_outage() => return Err(self.transit_error(error)),
            key => key.ok(), // without permission to read the key, there is no check
        };
        if let (Some(key), Some(version)) = (key, version)
            && version.number >= key.min_decryption_version
        {
            let created = key.versions.get(&version.number);
            // A standby may not know a new version yet.
            if created.map_or(node == Node::Active, |it| *it != version.created) {
                let why = format!("Vault has replaced version v{} of the key", version.number);
                let (kek, refusal) = (self.name().clone(), Some(Refusal::WrongKey));
                return Err(KeyringError::VerificationFailed { kek, why, refusal });
            }
        }
        decrypted
    }

    /// Waits until the key was read. If no Vault node has answered, or only a standby, reads the
    /// key again until `deadline`.
    async fn read_once(&self, deadline: Deadline) {
        self.wait_for_read(0, deadline).await;
        while self.state.lock().is_unread() && deadline.remaining() >= 2 * RETRY {
            sleep(RETRY).await;
            self.read_again(deadline).await;
        }
    }

    /// Triggers a read of the metadata, and waits until it ends.
    pub(super) async fn read_again(&self, deadline: Deadline) {
        let started = self.reads.borrow().started;
        self.read_now.notify_one();
        self.wait_for_read(started, deadline).await;
    }

    /// Waits until the first tests of the local keys have ended, and missing ones were derived.
    pub async fn prepared(&self, deadline: Deadline) {
        let mut reads = self.reads.subscribe();
        let _ = timeout_at(deadline.instant(), reads.wait_for(|reads| reads.is_prepared)).await;
    }

    /// Waits until more than `earlier` reads have finished.
    async fn wait_for_read(&self, earlier: u64, deadline: Deadline) {
        let mut reads = self.reads.subscribe();
        let done = reads.wait_for(|reads| reads.finished > earlier);
        let _ = timeout_at(deadline.instant(), done).await;
    }

    pub(super) fn transit_error(&self, source: TransitError) -> KeyringError {
        KeyringError::Transit { kek: self.name().clone(), source: Box::new(source) }
    }

    fn why_unread(&self, state: &State) -> String {
        match &state.read_error {
            _ if state.history.suspected.is_some() => SUSPECTED.to_owned(),
            Some(error) => format!("its metadata cannot be read: {error}"),
            None => {
                let trouble = self.transit.trouble().map(|trouble| format!(": {trouble}"));
                format!("its metadata was not read yet{}", trouble.unwrap_or_default())
            }
        }
    }

    fn replaced(&self, state: &State) -> KeyringError {
        let KekSettings { name, mount, transit_key, .. } = &*self.settings;
        let loss = state.loss;
        KeyringError::Replaced { kek: name.clone(), key: format!("{mount}/{transit_key}"), loss }
    }
}

/// Whether Vault refused the request, probably because the key's versions changed after the last
/// read.
fn is_outdated_version(error: &KeyringError) -> bool {
    use Refusal::{BelowMinimumEncryption, KeyNotFound, NoSuchVersion, TooNew, TooOld, WrongKey};
    matches!(
        error.refusal(),
        Some(BelowMinimumEncryption | NoSuchVersion | TooOld | TooNew | WrongKey | KeyNotFound)
    )
}

// === impl Kek: versions ===

impl Kek {
    fn key_id(&self, version: KeyVersion, encrypter: Encrypter) -> KeyId {
        key_id::of(&self.settings, version, encrypter)
    }

    /// The key_id that Status reports for `version`. It depends on whether Vault or a local key
    /// encrypts.
    fn current_key_id(&self, state: &State, version: KeyVersion) -> KeyId {
        let is_local = state.local_keys.has(version);
        self.key_id(version, if is_local { Encrypter::LocalKey } else { Encrypter::Vault })
    }

    /// The version that encrypts, and its key_id.
    pub fn active(&self) -> Option<(u32, KeyId)> {
        let version = self.status_version().ok()?;
        Some((version.number, self.current_key_id(&self.state.lock(), version)))
    }

    /// The version that Status reported to `caller`, and who encrypts with it. `None` if it belongs
    /// to another key or may no longer encrypt.
    pub(super) fn reported_version(&self, caller: &EncryptFor) -> Option<(KeyVersion, Encrypter)> {
        let EncryptFor::V2 { reported: Some(key_id) } = caller else { return None };
        let number = key_id::version_in(self.name().as_str(), key_id.as_str())?;
        let created = {
            let state = self.state.lock();
            let key = state.history.metadata.as_ref().filter(|key| key.may_encrypt(number))?;
            *key.versions.get(&number)?
        };
        let version = KeyVersion { number, created };
        let mut encrypters = [Encrypter::Vault, Encrypter::LocalKey].into_iter();
        let encrypter = encrypters.find(|it| self.key_id(version, *it) == *key_id)?;
        Some((version, encrypter))
    }

    /// The version to encrypt with. `None` means Vault's newest version, because the token may not
    /// read the key's metadata. Only KMS v1 may encrypt then, because the key_id of KMS v2 depends
    /// on the metadata.
    fn version_for(&self, caller: &EncryptFor) -> Result<Option<KeyVersion>, KeyringError> {
        if let Some((version, _)) = self.reported_version(caller) {
            return Ok(Some(version));
        }
        let may_encrypt_unread = || {
            let state = self.state.lock();
            *caller == EncryptFor::V1 && state.read_denied && state.history.metadata.is_none()
        };
        match self.active_version() {
            Err(KeyringError::NotReady { .. }) if may_encrypt_unread() => Ok(None),
            result => result.map(Some),
        }
    }

    /// The version that Status reports, and whose local key encrypts: the active one, or until the
    /// first read after a restart, the one that was active before. So a restart in an outage does
    /// not stop kube-apiserver from writing.
    pub(super) fn status_version(&self) -> Result<KeyVersion, KeyringError> {
        let result = self.active_version();
        if !matches!(result, Err(KeyringError::NotReady { .. })) {
            return result;
        }
        let remembered = self.state.lock().history.remembered_version(self.settings.pinned_version);
        remembered.map_or(result, Ok)
    }

    /// The version with which Vault encrypts. This switches to a new one if its activation delay is
    /// over.
    fn active_version(&self) -> Result<KeyVersion, KeyringError> {
        let now = self.transit.vault_now().unwrap_or_else(node_time);
        let mut state = self.state.lock();
        if state.history.is_replaced() {
            return Err(self.replaced(&state));
        }
        let (pinned, delay) = (self.settings.pinned_version, self.rotation.activation_delay);
        // While this daemon cannot read the key, no new version becomes active: other control-plane
        // nodes may not have read that version yet.
        let is_outdated = state.read_error.is_some();
        let version = match state.history.choose(pinned, delay, now, is_outdated) {
            Ok(version) => version,
            Err(why) => {
                let why = why.unwrap_or_else(|| self.why_unread(&state));
                return Err(KeyringError::NotReady { kek: self.name().clone(), why });
            }
        };
        if state.logged != Some(version) {
            let is_switch = state.logged.replace(version).is_some();
            drop(state);
            metrics::set(Metric::ActiveKeyVersion, f64::from(version.number), &self.label());
            tracing::info!(
                kek = %self.name(), version = version.number, "A key version is active."
            );
            if is_switch {
                self.test_now.notify_one();
            }
        }
        Ok(version)
    }

    /// The versions that need a local key: the active one, newer ones, and the previous one, which
    /// another control-plane node may still use. None of a key in an HSM, which `transit/hmac` would
    /// not use.
    fn versions_in_use(&self) -> Vec<KeyVersion> {
        let state = self.state.lock();
        let is_usable = |key: &&KeyMetadata| why_unusable(key).is_none() && !key.is_external();
        let key = state.history.metadata.as_ref().filter(is_usable);
        let Some(key) = key else { return Vec::new() };
        let active = self.settings.pinned_version.or(state.history.known.active);
        let first = active.unwrap_or(key.latest_version).saturating_sub(1);
        let versions = usable_versions(key).into_iter().rev();
        versions.filter(|version| version.number >= first).collect()
    }

    /// Whether a Decrypt with this key fails if another key made the ciphertext. `true` while the
    /// key's type is unknown, unless the key was rejected because it does not.
    pub(super) fn detects_wrong_key(&self) -> bool {
        let state = self.state.lock();
        let refusal = state.read_error.as_ref().and_then(TransitError::refusal);
        !matches!(refusal, Some(Refusal::BadRequest(_)))
            && state.history.metadata.as_ref().is_none_or(detects_wrong_key)
    }

    /// Whether this is an RSA key, which only decrypts old objects.
    pub(super) fn only_decrypts(&self) -> bool {
        self.state.lock().history.metadata.as_ref().is_some_and(only_decrypts)
    }
}

/// Identifies the Transit key in the associated data of the sealed records in `state.json`.
///
/// Rust does not guarantee that `Debug` output stays the same. If it changed, no existing record could be
/// decrypted, so the test `the_identity_of_sealed_records_is_frozen` pins these bytes.
pub(super) fn record_identity(settings: &KekSettings) -> String {
    let KekSettings { name, namespace, mount, transit_key, epoch, .. } = settings;
    format!("{:?}", (name.as_str(), namespace, mount, transit_key, epoch))
}

// === impl Kek: successes and failures ===

impl Kek {
    /// Records that `version` has encrypted or decrypted a value correctly.
    pub(super) fn note_success(&self, version: Option<KeyVersion>) {
        let mut state = self.state.lock();
        state.history.succeeded(version);
        state.last_success = Some(Instant::now());
        state.test_error = None;
    }

    /// Records why a new ciphertext could not be verified, and triggers a self-test.
    pub(super) fn note_unverified(&self, error: &KeyringError) {
        if matches!(error, KeyringError::VerificationFailed { .. }) {
            self.note_failure(error);
            self.test_now.notify_one();
        }
    }

    fn note_failure(&self, error: &KeyringError) {
        use KeyringError::{Transit, VerificationFailed};
        if matches!(error, Transit { .. } | VerificationFailed { .. }) {
            self.state.lock().test_error = Some(error.clone());
            if !error.is_outage() {
                self.read_now.notify_one(); // the key may have been deleted or replaced
            }
        }
    }
}

// === impl State ===

impl State {
    /// Whether the key was not read yet, but may exist: no Vault node has answered, or only a
    /// standby.
    fn is_unread(&self) -> bool {
        let may_succeed = match &self.read_error {
            Some(error) => error.is_outage() && !self.read_denied,
            None => self.history.suspected.is_none(),
        };
        may_succeed && self.history.metadata.is_none() && !self.history.is_replaced()
    }
}

/// What is reported until a second read of the key confirms a loss.
const SUSPECTED: &str = "Vault does not list the versions that this node has used; reading the key \
    again in a few seconds. Restart no kube-apiserver until then";

/// How an operator can save the data after a key version was lost.
pub(super) const RESCUE: &str = "Restart no kube-apiserver, because it has all objects in memory. \
    Save them now: run `vault-kms-proxy reencrypt`.";
