//! A single key encryption key (KEK), backed by a Transit key in Vault.
//!
//! A [`Kek`] sends the requests and runs the background tasks. Its `State` records their results
//! and makes the decisions, without waiting or contacting Vault. The terms *outage protection* and
//! *local key* are explained in [`super::outage`].
//!
//! | Module | Purpose |
//! |---|---|
//! | `remote` | Encrypts and decrypts through Vault, and verifies each new ciphertext |
//! | `local` | Encrypts and decrypts with local keys, and derives and tests those keys |
//! | `refresh` | Schedules the background task that reads the key |
//! | `fetch` | Reads the key once, and gathers an observation |
//! | `cluster_change` | Repeats a call that has reached the wrong Vault cluster |
//! | `probe` | Tests a key that is in an HSM, in another Vault cluster, or behind a load balancer, and whether a new version is stored |
//! | `canary` | Tests a key that the policy does not allow to be read |
//! | `self_test` | Periodically encrypts and decrypts a test value |
//! | `last_copy` | Rejects a reload that would discard a local key that Vault cannot supply again |
//! | `state` | Applies observations and results, and derives the condition of the key |
//! | `identification` | Derives from the state whether the key, and its Vault cluster, are the right ones |
//! | `active_node` | Tracks whether Vault's active node responds |
//! | `versions` | Selects the key version and the key_id |
//! | `stored` | Defines the KEK's entry in `state.json` |
//! | `report` | Derives Status, the findings (health reports) and the metrics from the state |
//! | `messages` | Has the sentences of those reports |

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::envelope::Ciphertext;
use super::outage::{LocalKeys, OutageProtection};
use super::rotation::KeyVersion;
use super::{EncryptCaller, Encrypter, KeyId, KeyLoss, KeyringError, Unidentified, key_id};
use crate::clock::{APISERVER_TIMEOUT, Deadline, UnixSeconds, node_time};
use crate::config::settings::{KekName, KekSettings, RotationSettings};
use crate::health::diagnosis::ProblemKind;
use crate::task::OwnedTask;
use crate::telemetry::traces::LatestWork;
use crate::transit::{TransitError, TransitKey};
use state::State;
use versions::NoVersion;

pub use last_copy::LastCopyError;
pub use report::{KekSnapshot, KeySettings, Persistence, Protection};
pub use stored::StoredKek;
pub(super) use stored::record_associated_data;

mod active_node;
mod canary;
mod cluster_change;
mod fetch;
mod identification;
mod last_copy;
mod local;
mod messages;
mod probe;
mod refresh;
mod remote;
mod report;
mod self_test;
mod state;
mod stored;
mod versions;

/// The minimum time to wait for Vault's active node before also sending the request to another
/// Vault node.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(250);

/// The usual timeout for fetching the key's metadata. See [`Kek::background_deadline`].
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay between attempts to fetch the metadata while a call is waiting for it.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The usual timeout of a test, which is as much time as a call from kube-apiserver has.
const SELF_TEST_TIMEOUT: Duration = APISERVER_TIMEOUT;

/// The backoff after the first failed metadata fetch or self-test. It doubles with each further
/// failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);

/// The maximum backoff between fetches while no metadata is available.
const MAX_BACKOFF_WITHOUT_METADATA: Duration = Duration::from_secs(5);

/// The plaintext of a self-test. It is the same length as the seeds from which kube-apiserver
/// derives its data encryption keys (DEKs).
const TEST_VALUE: &[u8; 32] = b"vault-kms-proxy tests this key.\n";

/// A configured KEK and everything that this control plane node has observed about its Transit key.
pub struct Kek {
    pub settings: Arc<KekSettings>,
    pub rotation: RotationSettings,
    transit: Arc<dyn TransitKey>,
    created_at: Instant,
    /// This lock is never held across an `await`.
    state: Mutex<State>,
    /// See [`Kek::refresh_task`].
    refresh_task: Mutex<Weak<OwnedTask>>,
    refresh_progress: watch::Sender<RefreshProgress>,
    /// The trace to which a wait for the refresh task links.
    latest_refresh: LatestWork,
    /// Wakes the refresh task early.
    wake_refresh: Notify,
    /// Wakes the self-test task early.
    wake_self_test: Notify,
}

/// Whether Vault must still list a version for a decryption to count as successful.
#[derive(Clone, Copy, Debug)]
pub(super) enum VersionCheck {
    None,
    /// The version is checked, unless Vault rejects the request for the key's metadata.
    IfReadable(KeyVersion),
    /// The version is checked if it is known, and if the key can be read. Otherwise, as with
    /// Oracle's policy, the key must decrypt the canary.
    OrCanary(Option<KeyVersion>),
    Required(KeyVersion),
}

/// Counts metadata fetches and self-tests, so that a caller can wait for the next one to finish.
#[derive(Clone, Copy, Debug, Default)]
struct RefreshProgress {
    started: u64,
    finished: u64,
    finished_self_tests: u64,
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
        let local_keys = LocalKeys::new(protection, record_associated_data(&settings));
        let mut state = State::new(Arc::clone(&settings), rotation.activation_delay, local_keys);
        state.last_success = stored.record.last_success.and_then(to_instant);
        state.last_decrypt = (!stored.record.versions.is_empty()).then(Instant::now);
        state.restore(stored);
        Self {
            settings,
            rotation,
            transit,
            created_at: Instant::now(),
            state: Mutex::new(state),
            refresh_task: Mutex::default(),
            refresh_progress: watch::Sender::default(),
            latest_refresh: LatestWork::default(),
            wake_refresh: Notify::new(),
            wake_self_test: Notify::new(),
        }
    }

    /// Copies the in-memory state of `previous`, which this KEK replaces during a reload.
    pub fn inherit_from(&self, previous: &Self) {
        let state = &mut *self.state.lock();
        let previous_state = previous.state.lock();
        state.is_from_reload = true;
        state.last_decrypt = previous_state.last_decrypt;
        state.last_activated = previous_state.last_activated;
        // The new list applies only once the reload has succeeded.
        state.retired.clone_from(&previous_state.retired);
        state.local_keys.inherit_from(&previous_state.local_keys);
    }

    /// Applies new outage protection settings. `None` disables outage protection.
    pub fn set_outage_protection(&self, protection: Option<&OutageProtection>) {
        let state = &mut *self.state.lock();
        state.local_keys.set_outage_protection(protection, &mut state.history.record.active);
    }

    /// Records whether this is the primary KEK, whose key weighs most in the choice between several
    /// Vault clusters.
    pub fn set_primary(&self, is_primary: bool) {
        self.state.lock().is_primary = is_primary;
    }

    /// Returns the configured name, which appears in ciphertexts and key_ids.
    pub fn name(&self) -> &KekName {
        &self.settings.name
    }

    /// Returns the state that must survive a restart or a reload.
    pub fn to_stored(&self) -> StoredKek {
        self.state.lock().stored_entry()
    }

    /// Merges in the state that an earlier process stored. The metadata that is fetched next is
    /// compared with this state.
    pub fn restore(&self, stored: StoredKek) {
        self.state.lock().restore(stored);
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
        state.check_saved(saved);
    }

    /// Stops reporting the lost and archived versions whose key_ids are in `retired`. A version is
    /// archived if it is below `min_decryption_version`.
    pub fn retire(&self, retired: &[String]) {
        self.state.lock().retire(retired);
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
        self.state.lock().record_decrypt(ciphertext, error);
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

    /// Whether the key is not the one that its entry in `knownKeys` names.
    pub fn contradicts_entry(&self) -> bool {
        let kind = self.state.lock().unidentified().map(Unidentified::kind);
        kind == Some(ProblemKind::KeyMismatch)
    }

    /// See [`State::detects_wrong_key`].
    pub(super) fn detects_wrong_key(&self) -> bool {
        self.state.lock().detects_wrong_key()
    }

    /// Returns the deadline for background work that takes at most `usual` with a fast Vault. A slow
    /// Vault gets longer, because no call from kube-apiserver has to wait for that work.
    fn background_deadline(&self, usual: Duration) -> Deadline {
        Deadline::after(self.transit.extend_timeout(usual))
    }

    /// Returns the time on Vault's clock, or on this node's until Vault has responded.
    fn vault_now(&self) -> UnixSeconds {
        self.transit.vault_now().unwrap_or_else(node_time)
    }
}

// === impl Kek: the version for a call ===

impl Kek {
    fn key_id(&self, version: KeyVersion, encrypter: Encrypter) -> KeyId {
        key_id::compute(&self.settings, version, encrypter)
    }

    /// Returns the version and the encrypter (Vault or a local key) that correspond to the key_id
    /// that Status reported to `caller`.
    ///
    /// Returns `None` if the key_id belongs to a different KEK, or if the version is no longer
    /// allowed to encrypt.
    pub(super) fn reported_version(
        &self,
        caller: &EncryptCaller,
    ) -> Option<(KeyVersion, Encrypter)> {
        let EncryptCaller::V2 { reported: Some(key_id) } = caller else { return None };
        let number = key_id::parse_version(self.name().as_str(), key_id.as_str())?;
        let version = self.state.lock().version_that_may_encrypt(number)?;
        let encrypter = [Encrypter::Vault, Encrypter::LocalKey]
            .into_iter()
            .find(|encrypter| self.key_id(version, *encrypter) == *key_id)?;
        Some((version, encrypter))
    }

    /// Returns the version to encrypt with for `caller`: the version that Status reported to
    /// `caller`, or else the result of [`Self::activate_due_version`].
    ///
    /// `None` stands for the latest version in Vault. See [`State::may_encrypt_without_metadata`].
    fn activate_version_for(
        &self,
        caller: &EncryptCaller,
    ) -> Result<Option<KeyVersion>, KeyringError> {
        if let Some((version, _)) = self.reported_version(caller) {
            return Ok(Some(version));
        }

        let can_skip_metadata = || self.state.lock().may_encrypt_without_metadata(caller);
        match self.activate_due_version() {
            Ok(version) => Ok(Some(version)),
            Err(NoVersion::NoMetadata(_)) if can_skip_metadata() => Ok(None),
            Err(reason) => Err(self.no_version_error(&reason)),
        }
    }

    /// See [`State::status_version`].
    pub(super) fn status_version(&self) -> Result<KeyVersion, KeyringError> {
        let now = self.vault_now();
        let result = self.state.lock().status_version(now);
        result.map_err(|reason| self.no_version_error(&reason))
    }

    /// Like [`Self::status_version`], but also activates a version that is due.
    pub(super) fn activate_status_version(&self) -> Result<KeyVersion, KeyringError> {
        self.activate_due_version()
            .or_else(|reason| self.state.lock().version_before_restart(reason))
            .map_err(|reason| self.no_version_error(&reason))
    }

    /// Activates the version that is due, and returns it. A change of version is logged, and
    /// triggers a self-test.
    pub(super) fn activate_due_version(&self) -> Result<KeyVersion, NoVersion> {
        let now = self.vault_now();
        let mut state = self.state.lock();
        let previous = state.last_activated;
        let version = state.activate_due_version(now)?;
        drop(state);

        if previous != Some(version) {
            tracing::info!(
                kek = %self.name(), version = version.number, "Activated a key version."
            );
            if previous.is_some() {
                self.wake_self_test.notify_one();
            }
        }
        Ok(version)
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

    fn replaced_error(&self, loss: KeyLoss) -> KeyringError {
        let KekSettings { name, mount, transit_key, .. } = &*self.settings;
        KeyringError::Replaced { kek: name.clone(), key: format!("{mount}/{transit_key}"), loss }
    }

    fn no_version_error(&self, reason: &NoVersion) -> KeyringError {
        if let NoVersion::Replaced(cause) = reason {
            return self.replaced_error(*cause);
        }
        if let NoVersion::Unidentified(reason) = reason {
            let kek = Arc::clone(&self.settings);
            return KeyringError::Unidentified { kek, reason: reason.clone() };
        }
        let known_problem = self.transit.known_problem();
        self.not_ready_error(messages::no_version(&self.settings, reason, known_problem.as_deref()))
    }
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
