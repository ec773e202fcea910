//! What runs in the background for a KEK: reads the key's metadata, looks after its local keys, and
//! encrypts and decrypts a test value if no Encrypt was verified for a minute.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use opentelemetry::KeyValue;
use tokio::time::{Instant, sleep, timeout};

use super::{
    ASK_OTHERS_AFTER, Kek, READ_TIMEOUT, RETRY, SELF_TEST_BACKOFF, SELF_TEST_PERIOD,
    SELF_TEST_TIMEOUT,
};
use crate::clock::{Deadline, backoff, jitter};
use crate::config::settings::KekSettings;
use crate::keyring::history::{CONFIRM_AFTER, Comparison};
use crate::keyring::{EncryptFor, KeyLoss, KeyringError};
use crate::secret::Plaintext;
use crate::task::OwnedTask;
use crate::telemetry::metrics::{self, Metric};
use crate::transit::{KeyMetadata, Node, Refusal, TransitCause, TransitError, VaultCiphertext};

/// The least time between two reads of the metadata, even if many calls request one.
const READ_GAP: Duration = Duration::from_millis(100);

/// The pause after the first failed read or self-test. It doubles with every further failure.
const FIRST_BACKOFF: Duration = Duration::from_millis(500);

/// The longest pause between reads until the first one succeeds.
const UNREAD_BACKOFF: Duration = Duration::from_secs(5);

/// The value that a self-test encrypts. It has the same length as kube-apiserver's seeds.
const TEST_VALUE: &[u8; 32] = b"vault-kms-proxy tests this key.\n";

// === impl Kek ===

impl Kek {
    /// The task that reads the key's metadata and looks after its local keys. All keyrings with this
    /// KEK own the task together, and it ends when the last of them is dropped. So calls that began
    /// before a reload can still wait for a read.
    pub(in crate::keyring) fn upkeep(self: &Arc<Self>) -> Arc<OwnedTask> {
        let mut state = self.state.lock();
        if let Some(running) = state.upkeep.upgrade() {
            return running;
        }
        let kek = Arc::clone(self);
        let task = OwnedTask::spawn_again("key upkeep", move || Arc::clone(&kek).refresh());
        let task = Arc::new(task);
        state.upkeep = Arc::downgrade(&task);
        task
    }

    async fn refresh(self: Arc<Self>) {
        let mut failures = 0;
        loop {
            self.reads.send_modify(|reads| reads.started += 1);
            let (read, test) = (self.read_metadata(), self.test_local_keys());
            let (is_confirmed, ()) = future::join(read, test).await;
            failures = if is_confirmed { 0 } else { failures + 1 };
            self.reads.send_modify(|reads| reads.finished = reads.started);
            self.update_local_keys().await;
            self.reads.send_modify(|reads| reads.is_prepared = true);
            let until_test = self.state.lock().local_keys.until_test();
            let pause = self.until_next_read(failures).min(until_test).max(READ_GAP);
            tokio::select! {
                () = sleep(pause) => {}
                () = self.read_now.notified() => sleep(READ_GAP).await,
            }
        }
    }

    fn until_next_read(&self, failures: u32) -> Duration {
        let (history, refresh) = (&self.state.lock().history, self.rotation.refresh);
        match history.suspected {
            Some((_, since)) if failures == 0 => {
                (since + CONFIRM_AFTER).saturating_duration_since(Instant::now())
            }
            _ if failures == 0 => jitter::around(refresh),
            _ => {
                let is_unread = history.metadata.is_none();
                let longest = if is_unread { UNREAD_BACKOFF.min(refresh) } else { refresh };
                // Without jitter, all daemons would retry at the same time after an outage.
                jitter::half(backoff(FIRST_BACKOFF, failures, longest))
            }
        }
    }

    /// Reads the metadata once. Returns whether the active node has answered.
    async fn read_metadata(&self) -> bool {
        use Refusal::{KeyDeleted, KeyNotFound, Misconfigured, PolicyDenied};
        let (asked, deadline) = (Instant::now(), Deadline::after(READ_TIMEOUT));
        let is_unread = self.state.lock().history.metadata.is_none();
        let patience = if is_unread { ASK_OTHERS_AFTER } else { READ_TIMEOUT / 2 };
        let mut node = Node::Active;
        let mut result = self.transit.read(node, Deadline::after(patience)).await;
        if result.as_ref().is_err_and(TransitError::is_outage) {
            node = Node::Any;
            result = self.transit.read(node, deadline).await;
        }
        let result = match result {
            // Another key in another cluster is the same as no key.
            Ok(metadata) => {
                let is_same = self.is_same_key(&metadata, deadline).await;
                is_same.map(|is_same| is_same.then_some(metadata))
            }
            Err(error) => Err(error),
        };
        let refusal = result.as_ref().err().and_then(TransitError::refusal);
        let is_missing = matches!(refusal, Some(KeyNotFound | KeyDeleted | Misconfigured(_)));
        let is_confirmed = node == Node::Active && (result.is_ok() || is_missing);
        let is_denied = refusal == Some(&PolicyDenied);
        let may_encrypt = if is_denied { self.may_encrypt_unread().await } else { None };
        let is_mount_missing = matches!(refusal, Some(Misconfigured(_)));
        let outcome = if result.is_ok() { "ok" } else { "error" };
        let [kek] = self.label();
        metrics::add(Metric::MetadataReads, 1, &[kek, KeyValue::new("result", outcome)]);

        let mut state = self.state.lock();
        let was_lost = state.history.known.fault.is_some();
        let (listed, error) = match result {
            Ok(listed) => (listed, None),
            Err(error) => (None, Some(error)),
        };
        if error.is_none() || is_missing {
            let clusters = state.history.known.cluster_id.as_ref().zip(self.transit.cluster_id());
            state.loss = match clusters {
                Some((known, found)) if *known != found => KeyLoss::Cluster,
                _ if is_mount_missing => KeyLoss::Mount,
                _ => KeyLoss::Key,
            };
        }
        if error.is_none() && self.transit.has_copy() {
            state.history.observe_copy(listed);
        } else if error.is_none() || is_missing {
            state.history.observe(listed, node, asked);
        }
        // The loss may have happened before this start.
        let lost = state.history.lost_version();
        if lost.is_some_and(|lost| self.is_retired(lost, &state.retired)) {
            state.history.known.fault = None;
        }
        state.read_denied = may_encrypt.unwrap_or(state.read_denied && error.is_some());
        state.read_error = error;
        let is_lost = state.history.known.fault.is_some();
        drop(state);
        metrics::set(Metric::KeyLost, f64::from(u8::from(is_lost)), &self.label());
        if is_lost != was_lost {
            self.test_now.notify_one();
        }
        is_confirmed
    }

    /// Whether the key in Vault is the one that this node has used. If it is in another cluster than
    /// before, or in an HSM, where another key can get its name, it has to decrypt the remembered
    /// ciphertext.
    async fn is_same_key(
        &self,
        metadata: &KeyMetadata,
        deadline: Deadline,
    ) -> Result<bool, TransitError> {
        if metadata.is_external() && !self.state.lock().is_authenticated {
            self.test_authentication(deadline).await?;
            self.state.lock().is_authenticated = true;
        }
        let found = self.transit.cluster_id();
        let (before, sample) = {
            let history = &self.state.lock().history;
            (history.known.cluster_id.clone(), history.sample.clone())
        };
        let is_elsewhere = metadata.is_external() || before.is_some() && before != found;
        if let Some(sample) = sample.filter(|_| is_elsewhere) {
            match self.transit.decrypt(&sample, Node::Any, deadline).await {
                Ok(value) if value.expose() == TEST_VALUE => {}
                Ok(_) => return Ok(false),
                Err(error) => match error.refusal() {
                    Some(Refusal::TooOld) => {} // it was archived, so this says nothing
                    // A restore has removed the version. The list shows this.
                    Some(Refusal::TooNew) if before == found => {}
                    Some(Refusal::WrongKey | Refusal::TooNew) => return Ok(false),
                    // The error of an HSM does not say whether the key is another one. It is if a
                    // new value can be decrypted. If only a newer version works, the old one was
                    // deleted in the HSM, so this says nothing.
                    Some(Refusal::BadRequest(_)) => {
                        if self.try_key(Some(sample.version()), deadline).await.is_ok() {
                            return Ok(false);
                        }
                        let newest = self.try_key(None, deadline).await;
                        if !newest.is_ok_and(|newest| newest.version() > sample.version()) {
                            return Err(error);
                        }
                    }
                    _ => return Err(error),
                },
            }
        }
        self.state.lock().history.known.cluster_id = found.or(before);
        Ok(true)
    }

    /// An HSM may use a cipher without authentication, such as AES-CBC. Then a wrong key could return a
    /// wrong plaintext, so the key must not be used.
    async fn test_authentication(&self, deadline: Deadline) -> Result<(), TransitError> {
        let sample = self.try_key(None, deadline).await?;
        match self.transit.decrypt(&sample.damaged(), Node::Any, deadline).await {
            Err(error) if error.refusal().is_some() => Ok(()),
            Err(error) => Err(error),
            Ok(_) => {
                let KekSettings { mount, transit_key, .. } = &*self.settings;
                let why = "it decrypts a damaged ciphertext; use a key for AES-GCM in the HSM";
                let refusal = Refusal::BadRequest(why.to_owned());
                let cause =
                    TransitCause::Refused { refusal, address: self.settings.cluster.to_string() };
                Err(TransitError { mount: mount.clone(), key: transit_key.clone(), cause })
            }
        }
    }

    /// Encrypts a value and decrypts it. Returns the ciphertext.
    async fn try_key(
        &self,
        version: Option<u32>,
        deadline: Deadline,
    ) -> Result<VaultCiphertext, TransitError> {
        let value = Plaintext::new(TEST_VALUE.to_vec());
        let ciphertext = self.transit.encrypt(&value, version, deadline).await?;
        self.transit.decrypt(&ciphertext, Node::Any, deadline).await?;
        Ok(ciphertext)
    }

    /// Whether the token may encrypt, but not create the key. If it may, an Encrypt could recreate a
    /// deleted key, so the daemon has to read the metadata first. `None` if Vault does not say it.
    async fn may_encrypt_unread(&self) -> Option<bool> {
        let granted =
            self.transit.encrypt_capabilities(Deadline::after(READ_TIMEOUT)).await.ok()?;
        let has = |capability| granted.iter().any(|it| it == capability);
        Some(has("update") && !has("create") && !has("root"))
    }

    /// Waits until the key can be used. With `test`, the key also has to encrypt and decrypt a
    /// value.
    ///
    /// # Errors
    /// When the key cannot be used before `deadline`.
    pub(in crate::keyring) async fn ready(
        &self,
        test: bool,
        deadline: Deadline,
    ) -> Result<(), KeyringError> {
        loop {
            self.read_once(deadline).await;
            let suspected = self.state.lock().history.suspected;
            match suspected {
                None => {}
                Some((Comparison::Restored { lost: version }, _)) => {
                    return Err(KeyringError::VersionMissing { kek: self.name().clone(), version });
                }
                Some(_) => return Err(self.replaced(&self.state.lock())),
            }
            let result = match test {
                true => self.test(deadline).await,
                false if self.only_decrypts() => Ok(()),
                false => self.version_for(&EncryptFor::V1).map(drop),
            };
            let is_refused =
                self.state.lock().read_error.as_ref().is_some_and(|it| it.refusal().is_some());
            if result.is_ok() || is_refused || deadline.remaining() < 2 * RETRY {
                return result;
            }
            sleep(RETRY).await; // an election may end, or an operator may correct the policy
        }
    }

    /// Encrypts and decrypts a test value whenever no Encrypt was verified for 60 seconds, or for
    /// half of `grace` if that is shorter.
    pub async fn self_test(self: Arc<Self>, grace: Duration) {
        let period = SELF_TEST_PERIOD.min(grace / 2);
        let mut failures = 0;
        loop {
            let is_good = self.test(Deadline::after(SELF_TEST_TIMEOUT)).await.is_ok();
            failures = if is_good { 0 } else { failures + 1 };
            let mut wait = match failures {
                0 => jitter::around(period),
                _ => jitter::half(backoff(FIRST_BACKOFF, failures, SELF_TEST_BACKOFF)),
            };
            while timeout(wait, self.test_now.notified()).await.is_err() {
                let age = self.state.lock().last_success.map_or(period, |at| at.elapsed());
                if failures > 0 || age >= period {
                    break;
                }
                wait = period - age; // an Encrypt was verified in the meantime
            }
        }
    }

    /// Encrypts and decrypts a test value.
    pub async fn test(&self, deadline: Deadline) -> Result<(), KeyringError> {
        let value = Plaintext::new(TEST_VALUE.to_vec());
        let result = self.encrypt(&value, &EncryptFor::V1, deadline).await;
        let (sample, _) = result.inspect_err(|error| self.note_failure(error))?;
        let known = &mut self.state.lock().history.sample;
        if known.as_ref().is_none_or(|known| known.version() < sample.version()) {
            *known = Some(sample);
        }
        Ok(())
    }
}
