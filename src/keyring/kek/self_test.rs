//! Checks that a key encryption key (KEK) works by encrypting and decrypting a test value.
//!
//! An Encrypt call that goes through Vault makes the same round trip, because the daemon decrypts
//! the new ciphertext to check it. If there has been no successful round trip recently, the primary
//! KEK is tested in the background, so that KMS v2 Status stays accurate on an idle Kubernetes
//! cluster. [`Kek::wait_until_ready`] runs the same test on demand.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{
    INITIAL_BACKOFF, Kek, MAX_BACKOFF_WITHOUT_METADATA, METADATA_TIMEOUT, RETRY_DELAY,
    SELF_TEST_TIMEOUT, TEST_VALUE, has_time_to_retry,
};
use crate::clock::{Deadline, backoff, jitter};
use crate::keyring::history::Comparison;
use crate::keyring::{EncryptCaller, KeyringError};
use crate::secret::Plaintext;
use crate::telemetry::traces;
use crate::vault::MAX_SELF_TEST_PERIOD;

/// The maximum backoff between failed self-tests. It matches the interval at which kube-apiserver
/// polls an unhealthy plugin.
const MAX_BACKOFF: Duration = Duration::from_secs(10);

impl Kek {
    /// Waits until this KEK is usable. The primary KEK must also pass a self-test.
    ///
    /// # Errors
    /// Fails if the KEK does not become usable before `deadline`.
    pub(in crate::keyring) async fn wait_until_ready(
        &self,
        is_primary: bool,
        deadline: Deadline,
    ) -> Result<(), KeyringError> {
        loop {
            self.wait_for_metadata(deadline).await;
            self.check_no_suspected_loss()?;

            let result = if is_primary {
                self.self_test(deadline).await
            } else if self.state.lock().is_legacy_rsa_key() {
                // An RSA key only decrypts old objects, so it needs no version that can encrypt.
                Ok(())
            } else {
                // Check that some version can encrypt. A KMS v1 caller expects no particular
                // key_id.
                self.activate_version_for(&EncryptCaller::V1).map(drop)
            };
            let is_metadata_fetch_rejected = self.state.lock().metadata_refusal().is_some();
            let is_final = is_metadata_fetch_rejected
                || matches!(result, Ok(()) | Err(KeyringError::Unidentified { .. }));
            if is_final || !has_time_to_retry(deadline) {
                return result;
            }

            // Retry, because a Vault leader election may finish or an operator may grant a missing
            // permission to encrypt or decrypt.
            sleep(RETRY_DELAY).await;
        }
    }

    /// Fails if Vault appears to have lost a version of the key, because the key was deleted or
    /// replaced, or because Vault was restored from an older backup.
    fn check_no_suspected_loss(&self) -> Result<(), KeyringError> {
        let history = &self.state.lock().history;
        match history.suspected_loss() {
            None => Ok(()),
            Some(Comparison::RolledBack { newest_lost }) => {
                Err(KeyringError::VersionMissing { kek: self.name().clone(), version: newest_lost })
            }
            Some(_) => Err(self.replaced_error(history.loss_cause())),
        }
    }

    /// Runs a self-test whenever there has been no successful round trip for 60 seconds, or for
    /// half of `grace` if that is shorter. `grace` is how long Status keeps reporting `ok` after
    /// the last success while Vault is unavailable. Never returns.
    pub async fn self_test_loop(self: Arc<Self>, grace: Duration) {
        let period = MAX_SELF_TEST_PERIOD.min(grace / 2);
        let mut failures = 0;
        loop {
            let span = traces::work_span("self-test");
            traces::record_key_name(&span, self.name().as_str());
            let test = self.self_test(self.self_test_deadline());
            let passed = traces::traced(span, test).await.is_ok();
            self.refresh_progress.send_modify(|progress| progress.finished_self_tests += 1);
            failures = if passed { 0 } else { failures + 1 };
            self.wait_for_next_self_test(period, failures).await;

            // The refresh task reads a missing key only at its regular interval. That is too slow
            // for a primary KEK that the operator is about to create.
            if self.state.lock().is_awaiting_creation() {
                self.refresh_metadata(Deadline::after(METADATA_TIMEOUT)).await;
            }
        }
    }

    /// Returns the deadline of a periodic self-test. Unless a local key serves the calls, the test
    /// predicts whether they work, so a slow Vault gets no more time than a call has.
    fn self_test_deadline(&self) -> Deadline {
        let is_protected = self
            .status_version()
            .is_ok_and(|version| self.state.lock().local_keys.can_encrypt(version));
        if is_protected {
            self.background_deadline(SELF_TEST_TIMEOUT)
        } else {
            Deadline::after(SELF_TEST_TIMEOUT)
        }
    }

    /// Waits until a self-test is due or is explicitly requested.
    async fn wait_for_next_self_test(&self, period: Duration, failures: u32) {
        let is_awaiting_creation = self.state.lock().is_awaiting_creation();
        let max_backoff =
            if is_awaiting_creation { MAX_BACKOFF_WITHOUT_METADATA } else { MAX_BACKOFF };
        let mut delay = match failures {
            0 => jitter::around(period),
            _ => jitter::half_to_full(backoff(INITIAL_BACKOFF, failures, max_backoff)),
        };
        while timeout(delay, self.wake_self_test.notified()).await.is_err() {
            let since_success = self.time_since_last_success().unwrap_or(period);
            if failures > 0 || since_success >= period {
                break;
            }
            // Another round trip succeeded in the meantime, so postpone the test.
            delay = period - since_success;
        }
    }

    /// Encrypts and decrypts a test value, and keeps the ciphertext as a canary. Decrypting the
    /// canary later proves that the key has not been replaced (see `History::canary`).
    ///
    /// # Errors
    /// Fails if the value cannot be encrypted and decrypted before `deadline`.
    pub async fn self_test(&self, deadline: Deadline) -> Result<(), KeyringError> {
        let plaintext = Plaintext::new(TEST_VALUE.to_vec());
        let result = self.encrypt(&plaintext, &EncryptCaller::V1, deadline).await;
        let (ciphertext, _) = result.inspect_err(|error| self.record_failure(error))?;

        self.state.lock().record_self_test(ciphertext);
        Ok(())
    }
}
