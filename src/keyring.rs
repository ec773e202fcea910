//! The ordered list of configured key encryption keys (KEKs).
//!
//! Each KEK is a Transit key in Vault. The first one, called the *primary KEK*, encrypts. Any KEK
//! can decrypt.
//!
//! *Outage protection* is an optional mode in which the daemon encrypts and decrypts in memory, so
//! that kube-apiserver keeps working while Vault is unavailable. It uses *local keys*, which are
//! derived from the Transit key. A *finding* ([`Finding`]) reports the health of one component to
//! operators.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`kek`] | Implements Encrypt, Decrypt, Status and the background tasks for one KEK |
//! | `history` | Tracks the versions of a Transit key and detects when one is lost |
//! | `identity` | Decides whether the key in Vault is the one that `knownKeys` names |
//! | `observation` | Describes what one read of a Transit key has shown |
//! | [`rotation`] | Selects the key version that encrypts |
//! | [`outage`] | Tracks the local keys and decides when each may be used |
//! | `local_key` | Derives local keys, and encrypts and decrypts with them |
//! | `state_key` | Reads the key that encrypts the saved local keys |
//! | `recent_calls` | Reports a finding when at least half of the recent calls have failed |
//! | `envelope` | Parses and encodes ciphertexts |
//! | `key_id` | Computes the key_id that identifies a key version in KMS v2 |

// `KeyringError` is large, but errors are rare and are moved only a few times, so boxing them would
// gain nothing.
#![allow(clippy::result_large_err)]

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use opentelemetry::KeyValue;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::Span;

use crate::clock::Deadline;
use crate::config::settings::{KekName, KeyringSettings};
use crate::health::component::{Component, Subject};
use crate::health::diagnosis::ProblemKind;
use crate::health::findings::{Finding, Level};
use crate::secret::Plaintext;
use crate::task::OwnedTask;
use crate::telemetry::metrics::{self, Metric};
use crate::telemetry::traces::{self, ServedBy};
use crate::text::{self, capitalize};
use crate::transit::{RequiredNode, VaultCiphertext};
use envelope::{Ciphertext, Envelope, MAX_CIPHERTEXT_LEN_V1, MAX_CIPHERTEXT_LEN_V2};
use kek::{Kek, VersionCheck};
use recent_calls::RecentCalls;

pub use error::{KeyLoss, KeyringError};
pub use identity::Unidentified;
pub(crate) use key_id::parse_version;
pub use key_id::{Encrypter, KeyId};

pub(crate) mod envelope;
mod error;
#[cfg(test)]
mod fake;
mod history;
pub(crate) mod identity;
pub mod kek;
mod key_id;
pub(crate) mod local_key;
mod observation;
pub mod outage;
pub(crate) mod recent_calls;
pub mod rotation;
pub(crate) mod state_key;
#[cfg(test)]
mod tests;

/// The annotation that carries the name of the KEK in KMS v2 Encrypt responses.
pub const KEK_ANNOTATION: &str = "kek.vault-kms-proxy.io";

/// The `uid` that marks a KMS v2 Decrypt request as a [`DecryptPurpose::Verify`].
pub(crate) const VERIFY_UID: &str = "vault-kms-proxy-test";

/// The `uid` of an Encrypt request that first runs a self-test. If Vault no longer allows the active
/// version to encrypt, the self-test activates a newer version, or fails.
pub(crate) const SELF_TEST_UID: &str = "vault-kms-proxy-self-test";

/// The `healthz` value that kube-apiserver treats as healthy.
const HEALTHZ_OK: &str = "ok";

/// How long `/readyz` keeps reporting undecryptable ciphertexts after the most recent one.
const UNDECRYPTABLE_REPORT_PERIOD: Duration = Duration::from_secs(3600);

/// When several KEKs are tried for one ciphertext, each attempt except the last may use this
/// fraction of the remaining time.
const ATTEMPT_TIME_FRACTION: f64 = 0.4;

/// The KEKs of one configuration. The keyring owns their background tasks.
pub struct Keyring {
    settings: KeyringSettings,
    /// The KEKs in configuration order, starting with the primary KEK. Never empty.
    pub keks: Vec<Arc<Kek>>,
    names: Vec<KekName>,
    undecryptable: Mutex<Option<UndecryptableCalls>>,
    pub(crate) recent_calls: RecentCalls,
    _tasks: Vec<Arc<OwnedTask>>,
}

/// Recent Decrypt calls that failed because no configured KEK matches the ciphertext.
#[derive(Clone)]
struct UndecryptableCalls {
    count: u64,
    last_call: Instant,
    last_error: KeyringError,
}

/// Describes the caller of Encrypt: its KMS API version and, for KMS v2, the key_id that it
/// expects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EncryptCaller {
    V1,
    V2 {
        /// The key_id that Status reported to this caller within the last 30 seconds. Encrypt uses
        /// the same key version, provided that the version is still allowed to encrypt.
        reported: Option<KeyId>,
    },
}

/// The result of a successful Encrypt call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encrypted {
    /// At most 1,024 bytes for KMS v2 and 65,535 bytes for KMS v1. Never empty.
    pub ciphertext: Vec<u8>,
    /// Identifies the key version that produced the ciphertext.
    pub key_id: KeyId,
    /// Empty for KMS v1.
    pub annotations: HashMap<String, Vec<u8>>,
}

/// The key_id and annotations that kube-apiserver stored with a ciphertext. Empty for KMS v1.
#[derive(Clone, Debug, Default)]
pub struct DecryptHints {
    pub key_id: String,
    pub annotations: HashMap<String, Vec<u8>>,
    pub purpose: DecryptPurpose,
}

/// Why a Decrypt call was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DecryptPurpose {
    /// kube-apiserver needs the plaintext. A local key or any Vault node may serve the call.
    #[default]
    Serve,
    /// An operator command verifies that Vault can still decrypt the ciphertext. The call bypasses
    /// the local keys in memory, and its failure is not reported in the findings. It prefers Vault's
    /// active node, because a standby may still hold a key version that was removed when Vault was
    /// restored from a backup.
    Verify,
}

/// The KMS v2 Status response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusReport {
    /// `ok`, or the reason that the primary KEK is unhealthy.
    pub healthz: String,
    /// Identifies the key version that Encrypt uses.
    pub key_id: KeyId,
}

// === impl Keyring ===

impl Keyring {
    /// Creates the keyring and spawns its background tasks, which requires a tokio runtime.
    ///
    /// `keks` must contain one KEK for each entry of `settings.keks`, in the same order.
    pub fn new(settings: KeyringSettings, keks: Vec<Arc<Kek>>) -> Arc<Self> {
        let mut tasks: Vec<_> = keks.iter().map(Kek::refresh_task).collect();

        let primary = Arc::clone(&keks[0]);
        let grace = settings.status_grace;
        let self_test = move || Arc::clone(&primary).self_test_loop(grace);
        tasks.push(Arc::new(OwnedTask::spawn_restartable("self-test", self_test)));

        let names = keks.iter().map(|kek| kek.name().clone()).collect();
        Arc::new(Self {
            settings,
            keks,
            names,
            undecryptable: Mutex::default(),
            recent_calls: RecentCalls::default(),
            _tasks: tasks,
        })
    }

    /// Encrypts `plaintext` with the primary KEK.
    ///
    /// # Errors
    /// Fails if `plaintext` is empty or too long, or if it cannot be encrypted and then decrypted
    /// again, as a check, before `deadline`.
    pub async fn encrypt(
        &self,
        plaintext: &Plaintext,
        caller: EncryptCaller,
        deadline: Deadline,
    ) -> Result<Encrypted, KeyringError> {
        let result = self.encrypt_inner(plaintext, caller, deadline).await;
        self.recent_calls.record(result.as_ref().err());
        result
    }

    async fn encrypt_inner(
        &self,
        plaintext: &Plaintext,
        caller: EncryptCaller,
        deadline: Deadline,
    ) -> Result<Encrypted, KeyringError> {
        // A reload may have changed the primary KEK since the caller's last Status call. In that
        // case, keep using the KEK that Status reported.
        let reported_kek = self.keks.iter().find(|kek| kek.reported_version(&caller).is_some());
        let kek = reported_kek.unwrap_or_else(|| self.primary());
        traces::record_key_name(&Span::current(), kek.name().as_str());

        if plaintext.is_empty() {
            return Err(KeyringError::InvalidPlaintext("there is nothing to encrypt".into()));
        }
        if local_key::has_key_marker(plaintext) {
            // Decrypt never returns a value that looks like a local key, so reject such a value now
            // instead of producing a ciphertext that could never be decrypted.
            return Err(KeyringError::LocalKey);
        }

        let encrypted = match kek.encrypt_locally(plaintext, &caller, deadline).await? {
            Some(encrypted) => encrypted,
            None => self.encrypt_with_vault(kek, plaintext, &caller, deadline).await?,
        };

        let length = encrypted.ciphertext.len();
        let max_length = match caller {
            EncryptCaller::V1 => MAX_CIPHERTEXT_LEN_V1,
            EncryptCaller::V2 { .. } => MAX_CIPHERTEXT_LEN_V2,
        };
        if length > max_length {
            return Err(KeyringError::InvalidPlaintext(format!(
                "{} bytes of plaintext produce a ciphertext of {length} bytes, but kube-apiserver \
                 stores at most {max_length}",
                plaintext.len()
            )));
        }
        Ok(encrypted)
    }

    /// Asks Vault to encrypt `plaintext`, and encodes the ciphertext in the configured format.
    async fn encrypt_with_vault(
        &self,
        kek: &Kek,
        plaintext: &Plaintext,
        caller: &EncryptCaller,
        deadline: Deadline,
    ) -> Result<Encrypted, KeyringError> {
        let span = Span::current();
        traces::record_served_by(&span, ServedBy::Vault);
        let result = kek.encrypt(plaintext, caller, deadline).await;
        let (vault_ciphertext, key_id) =
            result.inspect_err(|error| kek.record_verification_failure(error))?;
        traces::record_key_version(&span, vault_ciphertext.version());

        let mut annotations = HashMap::new();
        if *caller != EncryptCaller::V1 {
            annotations.insert(KEK_ANNOTATION.to_owned(), kek.name().as_str().as_bytes().to_vec());
        }
        let ciphertext =
            envelope::encode(self.settings.write_format, kek.name(), &vault_ciphertext);
        Ok(Encrypted { ciphertext, key_id, annotations })
    }

    /// Decrypts a ciphertext that was produced by any of the configured KEKs.
    ///
    /// # Errors
    /// Fails if the format is unknown, the KEK is not configured, or decryption fails.
    pub async fn decrypt(
        &self,
        ciphertext: &[u8],
        hints: &DecryptHints,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        let result = match envelope::parse(&self.names, ciphertext, hints) {
            Ok(Envelope::Named { kek, ciphertext }) => {
                self.decrypt_named(&kek, &ciphertext, hints.purpose, deadline).await
            }
            Ok(Envelope::Bare { preferred_kek, ciphertext }) => {
                self.decrypt_bare(preferred_kek.as_ref(), &ciphertext, hints.purpose, deadline)
                    .await
            }
            Err(error) => Err(error),
        };

        if let Err(KeyringError::UnknownKek { kek, .. }) = &result {
            traces::record_key_name(&Span::current(), kek.as_str());
        }
        if result.as_ref().is_ok_and(local_key::has_key_marker) {
            return Err(KeyringError::LocalKey);
        }
        if hints.purpose == DecryptPurpose::Verify {
            return result;
        }

        // Leave out calls that failed because the Transit key does not match the ciphertext.
        // `undecryptable_finding` reports those separately.
        if !result.as_ref().is_err_and(KeyringError::is_wrong_key) {
            self.recent_calls.record(result.as_ref().err());
        }
        result.inspect_err(|error| self.record_undecryptable(error))
    }

    /// Decrypts a ciphertext that is prefixed with the name of a configured KEK.
    async fn decrypt_named(
        &self,
        name: &KekName,
        ciphertext: &Ciphertext,
        purpose: DecryptPurpose,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        let kek = self.kek(name).expect("`envelope::parse` returns only configured KEKs");
        let span = Span::current();
        traces::record_key_name(&span, name.as_str());
        let result = match ciphertext {
            Ciphertext::Vault(vault) => {
                traces::record_key_version(&span, vault.version());
                traces::record_served_by(&span, ServedBy::Vault);
                decrypt_with_vault(kek, vault, purpose, deadline).await
            }
            Ciphertext::Local(local) => {
                traces::record_key_version(&span, local.wrapped.version());
                let decrypt = || kek.decrypt_locally(local, purpose, deadline);
                kek.in_cluster_with_key(deadline, decrypt).await
            }
        };
        if purpose == DecryptPurpose::Serve {
            kek.record_decrypt(ciphertext, result.as_ref().err());
        }
        result
    }

    /// Decrypts a bare ciphertext, which does not identify its KEK, by trying each candidate KEK in
    /// turn.
    async fn decrypt_bare(
        &self,
        preferred_kek: Option<&KekName>,
        ciphertext: &VaultCiphertext,
        purpose: DecryptPurpose,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        let span = Span::current();
        traces::record_key_version(&span, ciphertext.version());
        traces::record_served_by(&span, ServedBy::Vault);

        let candidates = self.candidate_keks(preferred_kek);
        let mut errors = Vec::new();
        for (index, kek) in candidates.iter().enumerate() {
            // Do not let one unreachable Vault use up the time that the remaining KEKs need.
            let is_last = index + 1 == candidates.len();
            let fraction = if is_last { 1.0 } else { ATTEMPT_TIME_FRACTION };
            let attempt_deadline = Deadline::after(deadline.remaining().mul_f64(fraction));

            match decrypt_with_vault(kek, ciphertext, purpose, attempt_deadline).await {
                Ok(plaintext) => {
                    traces::record_key_name(&span, kek.name().as_str());
                    if purpose == DecryptPurpose::Serve {
                        kek.record_decrypt(&Ciphertext::Vault(ciphertext.clone()), None);
                    }
                    return Ok(plaintext);
                }
                Err(error) => errors.push(error),
            }
        }
        Err(KeyringError::from_decrypt_attempts(errors))
    }

    /// Returns the KEKs to try for a bare ciphertext: `preferred_kek`, then the KEK in the
    /// `legacy.key` setting, then the rest in configuration order.
    ///
    /// KEKs with an unauthenticated key type are skipped. Given a ciphertext that it did not
    /// produce, such a KEK could return the wrong plaintext instead of an error.
    fn candidate_keks(&self, preferred_kek: Option<&KekName>) -> Vec<&Arc<Kek>> {
        let mut candidates: Vec<&Arc<Kek>> = Vec::new();
        for name in preferred_kek.into_iter().chain(&self.settings.legacy_key).chain(&self.names) {
            if candidates.iter().all(|kek| kek.name() != name) {
                candidates.extend(self.kek(name).filter(|kek| kek.detects_wrong_key()));
            }
        }
        candidates
    }

    /// Counts a failed Decrypt call for `/readyz` if no configured KEK matches the ciphertext. Such
    /// calls are often the first sign of a mistake in a migration.
    fn record_undecryptable(&self, error: &KeyringError) {
        let reason = match error {
            KeyringError::UnknownKek { .. } => "unknown_key",
            error if error.is_wrong_key() => "wrong_key",
            _ => return,
        };
        metrics::add(Metric::Undecryptable, 1, &[KeyValue::new("reason", reason)]);

        let mut undecryptable = self.undecryptable.lock();
        let count = match &*undecryptable {
            Some(calls) if calls.is_recent() => calls.count + 1,
            _ => 1,
        };
        *undecryptable = Some(UndecryptableCalls {
            count,
            last_call: Instant::now(),
            last_error: error.clone(),
        });
    }

    /// Serves a KMS v2 Status call without contacting Vault. Like Encrypt, this activates a version
    /// that is due, because kube-apiserver starts to use the key_id in the response.
    ///
    /// # Errors
    /// Fails if no key version is allowed to encrypt, or if neither this process nor an earlier one
    /// has fetched the Transit key's metadata.
    pub fn status(&self) -> Result<StatusReport, KeyringError> {
        let span = Span::current();
        traces::record_key_name(&span, self.primary().name().as_str());
        let version = self.primary().activate_status_version()?;
        traces::record_key_version(&span, version.number);
        Ok(self.primary().status(version, self.settings.status_grace))
    }

    /// Returns what [`Self::status`] would return, without activating a version.
    ///
    /// # Errors
    /// Fails if [`Self::status`] would fail.
    pub fn peek_status(&self) -> Result<StatusReport, KeyringError> {
        let version = self.primary().status_version()?;
        Ok(self.primary().status(version, self.settings.status_grace))
    }

    /// Activates the version of each KEK whose activation delay has passed.
    pub fn activate_due_versions(&self) {
        for kek in &self.keks {
            // If no version can encrypt, the KEK's finding reports why.
            let _ = kek.activate_due_version();
        }
    }

    /// Waits until each KEK that `should_check` selects is usable, and returns the result for each.
    /// The primary KEK must also encrypt and decrypt a test value.
    pub async fn wait_until_ready(
        &self,
        should_check: impl Fn(&KekName) -> bool,
        deadline: Deadline,
    ) -> Vec<(&Arc<Kek>, Result<(), KeyringError>)> {
        let selected = self.keks.iter().enumerate().filter(|(_, kek)| should_check(kek.name()));
        let checks = selected.map(|(index, kek)| async move {
            let is_primary = index == 0;
            (kek, kek.wait_until_ready(is_primary, deadline).await)
        });
        future::join_all(checks).await
    }

    /// Fetches the metadata of every KEK immediately, to pick up a recent rotation or the end of an
    /// outage. Returns the KEKs whose tests have not finished by `deadline`. For those, the
    /// absence of a problem in the findings does not show that they work.
    pub async fn refresh(&self, deadline: Deadline) -> Vec<KekName> {
        let tests = self.keks.iter().map(|kek| async move {
            let has_finished = kek.retest(Arc::ptr_eq(kek, self.primary()), deadline).await;
            (!has_finished).then(|| kek.name().clone())
        });
        future::join_all(tests).await.into_iter().flatten().collect()
    }

    /// Returns the findings for each KEK and its outage protection, and for undecryptable
    /// ciphertexts. Does not contact Vault.
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for kek in &self.keks {
            let finding = kek.finding();
            // Only the primary KEK repeats its self-test.
            let needs_self_test = finding.level == Level::Ok && Arc::ptr_eq(kek, self.primary());
            findings.push(kek.self_test_finding().filter(|_| needs_self_test).unwrap_or(finding));
            findings.extend(kek.outage_finding());
        }
        findings.extend(self.undecryptable_finding());
        findings
    }

    /// Returns the finding that reports the result of the KMS v2 Status call.
    pub fn status_finding(&self) -> Finding {
        let primary = self.primary().finding();
        let (level, text) = match self.peek_status() {
            Ok(report) if report.healthz == HEALTHZ_OK => (Level::Ok, report.healthz),
            Ok(report) => (Level::Error, report.healthz),
            Err(error) if primary.level == Level::Pending => (Level::Pending, error.to_string()),
            Err(error) => (Level::Error, error.to_string()),
        };
        let finding = Finding::new(Subject::Status, level, text)
            .with_diagnosis(self.primary().status_diagnosis());

        let failed_primary = (primary.level == Level::Error).then_some(primary.subject);
        match primary.cause.or(failed_primary) {
            Some(cause) => finding.caused_by(cause),
            None => finding,
        }
    }

    /// Returns a warning if a recent Decrypt call matched none of the configured KEKs.
    fn undecryptable_finding(&self) -> Option<Finding> {
        let calls = self.undecryptable.lock().clone();
        let UndecryptableCalls { count, last_call, last_error } =
            calls.filter(UndecryptableCalls::is_recent)?;
        let seconds = last_call.elapsed().as_secs();
        let text = format!(
            "{} failed, the last one {seconds} s ago. {}",
            text::count(count, "request", "requests"),
            capitalize(&last_error)
        );
        let diagnosis = match last_error {
            KeyringError::UnknownKek { kek, .. } => ProblemKind::Undecryptable.of_key(kek),
            KeyringError::Transit { kek, .. } => ProblemKind::Undecryptable.of_key(kek),
            _ => ProblemKind::Undecryptable.of(Component::Decrypt),
        };
        Some(Finding::new(Component::Decrypt, Level::Warning, text).with_diagnosis(diagnosis))
    }

    /// Looks up a KEK by its configured name.
    pub fn kek(&self, name: &KekName) -> Option<&Arc<Kek>> {
        self.keks.iter().find(|kek| kek.name() == name)
    }

    /// Returns the primary KEK, which encrypts new data.
    pub fn primary(&self) -> &Arc<Kek> {
        &self.keks[0]
    }
}

/// Asks the Vault node that suits `purpose` to decrypt `ciphertext`.
async fn decrypt_with_vault(
    kek: &Kek,
    ciphertext: &VaultCiphertext,
    purpose: DecryptPurpose,
    deadline: Deadline,
) -> Result<Plaintext, KeyringError> {
    let decrypt = || async {
        match purpose {
            DecryptPurpose::Serve => kek.decrypt(ciphertext, RequiredNode::Any, deadline).await,
            DecryptPurpose::Verify => {
                kek.decrypt_on_active_node(ciphertext, VersionCheck::None, Duration::MAX, deadline)
                    .await
            }
        }
    };
    kek.in_cluster_with_key(deadline, decrypt).await
}

// === impl UndecryptableCalls ===

impl UndecryptableCalls {
    fn is_recent(&self) -> bool {
        self.last_call.elapsed() < UNDECRYPTABLE_REPORT_PERIOD
    }
}
