//! A local key in memory, and what the result of its periodic test means.

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::keyring::KeyringError;
use crate::keyring::local_key::LocalKey;
use crate::keyring::rotation::KeyVersion;
use crate::secret::Plaintext;
use crate::transit::{VaultCiphertext, VaultRefusal};

/// A local key in memory, with the results of its tests.
#[derive(Clone, Debug)]
pub(in crate::keyring) struct LocalKeyEntry {
    pub(in crate::keyring) key: LocalKey,
    /// The same local key, encrypted by Vault.
    pub(in crate::keyring) wrapped: VaultCiphertext,
    /// The Transit key version from which this daemon derived the local key, or `None` if the local
    /// key came from a ciphertext that another control plane node wrote.
    pub(in crate::keyring) version: Option<KeyVersion>,
    pub(in crate::keyring) outcome: TestOutcome,
    /// The error that caused the outcome. Empty if Vault decrypted the key.
    pub(in crate::keyring) last_error: String,
    /// When the outcome last changed.
    pub(super) outcome_since: Instant,
    /// Whether the last test was inconclusive, only a standby rejected the key, or the key has not
    /// been tested since a restart.
    pub(in crate::keyring) is_unconfirmed: bool,
    /// Why the last test left the key unconfirmed.
    pub(in crate::keyring) test_error: Option<KeyringError>,
    /// When Vault last decrypted the key.
    pub(super) last_success: Instant,
}

/// The last conclusive result of testing a local key. See the table in [`super`].
///
/// The names of the variants are stored in `state.json`, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::keyring) enum TestOutcome {
    /// Vault decrypted the local key.
    Decrypted,
    /// A policy denied the request.
    Denied,
    /// The Transit key or version was lost or replaced.
    Lost,
    /// The version is below `min_decryption_version`, or was trimmed.
    Archived,
}

impl LocalKeyEntry {
    /// Creates an entry for a local key that Vault has just decrypted.
    pub(super) fn new(
        key: LocalKey,
        wrapped: VaultCiphertext,
        version: Option<KeyVersion>,
    ) -> Self {
        let now = Instant::now();
        Self {
            key,
            wrapped,
            version,
            outcome: TestOutcome::Decrypted,
            last_error: String::new(),
            outcome_since: now,
            is_unconfirmed: false,
            test_error: None,
            last_success: now,
        }
    }

    /// Records the result of a test. Returns the outcome, or `None` if the test was inconclusive.
    pub(super) fn record_test(
        &mut self,
        result: &Result<Plaintext, KeyringError>,
    ) -> Option<TestOutcome> {
        let now = Instant::now();
        let outcome = self.classify(result);
        self.is_unconfirmed =
            outcome.is_none() || result.as_ref().is_err_and(KeyringError::is_outage);
        self.test_error = result.as_ref().err().filter(|_| self.is_unconfirmed).cloned();
        let outcome = outcome?;

        if outcome == TestOutcome::Decrypted {
            self.last_success = now;
        }
        if self.outcome != outcome {
            self.outcome = outcome;
            self.outcome_since = now;
        }
        self.last_error = match result {
            Ok(_) if outcome == TestOutcome::Decrypted => String::new(),
            Ok(_) => "it decrypts to a different value".to_owned(),
            Err(error) => error.to_string(),
        };
        Some(outcome)
    }

    /// Maps the result of a test to its outcome, or to `None` if the result is inconclusive.
    fn classify(&self, result: &Result<Plaintext, KeyringError>) -> Option<TestOutcome> {
        match result {
            Ok(key) if LocalKey::from_plaintext(key, &self.key.fingerprint).is_some() => {
                Some(TestOutcome::Decrypted)
            }
            Ok(_) => Some(TestOutcome::Lost),
            Err(error) if error.is_outage() => match error.unconfirmed_refusal()? {
                VaultRefusal::TooOld => Some(TestOutcome::Archived),
                _ => Some(TestOutcome::Lost),
            },
            Err(error) => match error.refusal() {
                Some(VaultRefusal::PolicyDenied) => Some(TestOutcome::Denied),
                Some(VaultRefusal::TooOld | VaultRefusal::Trimmed) => Some(TestOutcome::Archived),
                Some(VaultRefusal::BadRequest(_) | VaultRefusal::BelowMinimumEncryption) | None => {
                    None
                }
                Some(_) => Some(TestOutcome::Lost),
            },
        }
    }

    /// Explains why this local key cannot encrypt. The result is meaningless for a key that can
    /// encrypt.
    pub(super) fn unavailable_reason(&self) -> String {
        match self.outcome {
            TestOutcome::Decrypted => "Vault has not confirmed it within outage.maxAge".to_owned(),
            TestOutcome::Denied => format!("Vault denies access to it. {}", self.last_error),
            TestOutcome::Lost | TestOutcome::Archived => {
                format!("Vault can no longer decrypt it. {}", self.last_error)
            }
        }
    }
}
