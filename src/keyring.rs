//! The configured KEKs, in order: the first encrypts, all decrypt.
//!
//! | module | what it does |
//! |---|---|
//! | [`kek`] | one KEK: encrypt, decrypt, verify, Status; the task that reads and tests the key |
//! | `history` | which versions a Transit key has, and whether one was lost |
//! | [`rotation`] | which version encrypts |
//! | [`outage`] | outage protection: which local keys there are, and what each may do |
//! | `local_key` | the encryption with a local key |
//! | `recent_calls` | whether most of the latest calls have failed |
//! | `envelope` | the formats of ciphertexts |
//! | `key_id` | the key_id, which identifies a key version for KMS v2 |

// Errors are rare and are moved only a few times, so their size does not matter.
#![allow(clippy::result_large_err)]

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use opentelemetry::KeyValue;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::clock::Deadline;
use crate::config::settings::{KekName, KeyringSettings};
use crate::secret::Plaintext;
use crate::task::OwnedTask;
use crate::telemetry::findings::{Finding, Level};
use crate::telemetry::metrics::{self, Metric};
use crate::transit::{Node, Refusal, TransitError, VaultCiphertext};
use envelope::{Ciphertext, Form};
use kek::Kek;
use recent_calls::RecentCalls;

pub use key_id::{Encrypter, KeyId};

pub(crate) mod envelope;
#[cfg(test)]
mod fake;
mod history;
pub mod kek;
mod key_id;
pub(crate) mod local_key;
pub mod outage;
pub(crate) mod recent_calls;
pub mod rotation;
pub(crate) mod seal_key;
#[cfg(test)]
mod tests;

/// The KEKs of one configuration. Owns their background tasks.
pub struct Keyring {
    settings: KeyringSettings,
    /// Never empty. The first one encrypts.
    pub keks: Vec<Arc<Kek>>,
    names: Vec<KekName>,
    /// Decrypt calls that need another key: their number, the time of the last one, and its error.
    undecryptable: Mutex<Option<(u64, Instant, String)>>,
    pub(crate) recent_calls: RecentCalls,
    _tasks: Vec<Arc<OwnedTask>>,
}

/// The annotation that contains the name of the KEK in KMS v2 Encrypt responses.
pub const KEK_ANNOTATION: &str = "kek.vault-kms-proxy.io";

/// The `uid` of KMS v2 requests from our own commands. They try whether a key decrypts a ciphertext.
/// If it does not, this is no problem of kube-apiserver, so it is not reported.
pub(crate) const TEST_UID: &str = "vault-kms-proxy-test";

/// How long `/readyz` reports Decrypt calls that need another key, after the last such call.
const REPORT_FOR: Duration = Duration::from_secs(3600);

/// The KMS API version of an Encrypt request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EncryptFor {
    V1,
    V2 {
        /// The key_id that Status reported to this caller in the last 30 s. Encrypt uses its key
        /// version if that version may still encrypt.
        reported: Option<KeyId>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encrypted {
    /// 1 to 1,024 bytes for KMS v2, 1 to 65,535 for v1.
    pub ciphertext: Vec<u8>,
    /// The key version that encrypted it.
    pub key_id: KeyId,
    /// Empty for KMS v1.
    pub annotations: HashMap<String, Vec<u8>>,
}

/// The key_id and annotations that kube-apiserver stored with a ciphertext. Empty for KMS v1.
#[derive(Clone, Debug, Default)]
pub struct DecryptHints {
    pub key_id: String,
    pub annotations: HashMap<String, Vec<u8>>,
    /// Whether one of our own commands tries the ciphertext.
    pub is_test: bool,
}

/// The KMS v2 Status response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusReport {
    /// `ok`, or why the KEK is unhealthy.
    pub healthz: String,
    /// The version that Encrypt uses.
    pub key_id: KeyId,
}

/// Why a request to the keyring failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum KeyringError {
    #[error("{0}")]
    Unreadable(String),
    /// The ciphertext names no KEK, and Vault rejects it with each of them.
    #[error("no configured KEK can decrypt it: {0}")]
    NoKekDecrypts(String),
    #[error("{0}")]
    BadPlaintext(String),
    #[error("the ciphertext contains a local key of the daemon, which is not returned")]
    LocalKey,
    #[error(
        "the ciphertext was written with KEK `{named}`, which is not configured; \
         add it to the end of keyNames (configured: {configured})"
    )]
    UnknownKek { named: String, configured: String },
    #[error("KEK `{kek}` is not ready: {why}")]
    NotReady { kek: KekName, why: String },
    #[error(
        "KEK `{kek}`: Vault does not list version v{version}, which this node has used; it may \
         have been restored from an older state"
    )]
    VersionMissing { kek: KekName, version: u32 },
    #[error("KEK `{kek}`: {source}")]
    Transit { kek: KekName, source: Box<TransitError> },
    /// The ciphertext names no KEK, and every attempt failed. At least one KEK might still decrypt
    /// it, for example after an outage.
    #[error("not every KEK that may have written this ciphertext has answered: {0}")]
    Undecided(String),
    /// A new ciphertext does not decrypt to its plaintext, or Vault refused to decrypt it, for
    /// example by policy.
    #[error("KEK `{kek}`: the new ciphertext could not be verified and was discarded: {why}")]
    VerificationFailed { kek: KekName, why: String, refusal: Option<Refusal> },
    /// Vault has no version of the key that this node has used. `key` is its mount and name.
    #[error("KEK `{kek}`: {}", loss.explain(key))]
    Replaced { kek: KekName, key: String, loss: KeyLoss },
}

/// How a lost key looks from this node. It selects only the advice: the daemon reacts to all kinds alike, because
/// each of them can mean that the key was destroyed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyLoss {
    /// The key was deleted, recreated or imported.
    #[default]
    Key,
    /// Vault has no Transit engine at the configured path. A moved mount and a disabled one look the same.
    Mount,
    /// A Vault cluster responds that is not the one in which this node has used the key.
    Cluster,
}

// === impl KeyLoss ===

impl KeyLoss {
    /// What has happened to `key`, and how to recover.
    fn explain(self, key: &str) -> String {
        const KEEP_RUNNING: &str = "Do not restart kube-apiserver, because its cache may hold the only \
                                    readable copy of your Secrets";
        match self {
            Self::Key => format!(
                "the Transit key {key} was deleted or replaced: no version that this node has used exists \
                 any more. {KEEP_RUNNING}, and do not create the key again. If you have changed \
                 transitPath or namespace, undo that change. Otherwise, restore the key from a backup, rotate \
                 it, and run `vault-kms-proxy reencrypt`. Without a backup, move to a key with another name: \
                 see docs/disaster-recovery.md"
            ),
            Self::Mount => format!(
                "the mount of the Transit key {key} was moved or disabled. {KEEP_RUNNING}, and do not \
                 create the mount again. Look for the mount with `vault secrets list`. If it was moved, \
                 move it back with `vault secrets move`, or put its new path into the policy and \
                 transitPath and reload the daemon. If it was disabled, Vault has destroyed the key: see \
                 docs/disaster-recovery.md"
            ),
            Self::Cluster => format!(
                "another Vault cluster than before responds, and its Transit key {key} is not the one that \
                 this node has used. {KEEP_RUNNING}, and do not change the key in that cluster. Make \
                 `addr` and DNS lead to the original cluster, or start it again. If it is gone, see \
                 docs/disaster-recovery.md"
            ),
        }
    }
}

// === impl Keyring ===

impl Keyring {
    /// Creates the keyring and starts its tasks, so a tokio runtime is required. `keks` has one KEK
    /// for each of `settings.keks`, in the same order.
    pub fn new(settings: KeyringSettings, keks: Vec<Arc<Kek>>) -> Arc<Self> {
        let mut tasks: Vec<_> = keks.iter().map(Kek::upkeep).collect();
        let (primary, grace) = (Arc::clone(&keks[0]), settings.status_grace);
        let self_test = move || Arc::clone(&primary).self_test(grace);
        tasks.push(Arc::new(OwnedTask::spawn_again("self-test", self_test)));
        let names = keks.iter().map(|kek| kek.name().clone()).collect();
        let undecryptable = Mutex::default();
        let recent_calls = RecentCalls::default();
        Arc::new(Self { settings, keks, names, undecryptable, recent_calls, _tasks: tasks })
    }

    /// Encrypts `plaintext` with the first KEK.
    ///
    /// # Errors
    /// When `plaintext` is empty or too long, or when encryption or verification does not succeed
    /// before `deadline`.
    pub async fn encrypt(
        &self,
        plaintext: &Plaintext,
        caller: EncryptFor,
        deadline: Deadline,
    ) -> Result<Encrypted, KeyringError> {
        let result = self.encrypt_unrecorded(plaintext, caller, deadline).await;
        self.recent_calls.record(result.as_ref().err());
        result
    }

    async fn encrypt_unrecorded(
        &self,
        plaintext: &Plaintext,
        caller: EncryptFor,
        deadline: Deadline,
    ) -> Result<Encrypted, KeyringError> {
        let is_v2 = caller != EncryptFor::V1;
        let longest = if is_v2 { envelope::LONGEST_V2 } else { envelope::LONGEST_V1 };
        // If a reload has put another KEK first since the Status call, the reported KEK still
        // encrypts.
        let reported = self.keks.iter().find(|kek| kek.reported_version(&caller).is_some());
        let kek = reported.unwrap_or_else(|| self.primary());
        let (name, format) = (kek.name(), self.settings.write_format);
        if plaintext.is_empty() {
            return Err(KeyringError::BadPlaintext("there is nothing to encrypt".into()));
        }
        if local_key::is_wrapped_key(plaintext) {
            return Err(KeyringError::LocalKey); // Decrypt never returns such a plaintext
        }
        let encrypted = match kek.encrypt_locally(plaintext, &caller, deadline).await? {
            Some(encrypted) => encrypted,
            None => {
                let result = kek.encrypt(plaintext, &caller, deadline).await;
                let (ciphertext, key_id) =
                    result.inspect_err(|error| kek.note_unverified(error))?;
                let annotation = || (KEK_ANNOTATION.to_owned(), name.as_str().as_bytes().to_vec());
                let annotations = is_v2.then(annotation).into_iter().collect();
                let ciphertext = envelope::write(format, name, &ciphertext);
                Encrypted { ciphertext, key_id, annotations }
            }
        };
        let length = encrypted.ciphertext.len();
        if length > longest {
            return Err(KeyringError::BadPlaintext(format!(
                "{} bytes of plaintext make a ciphertext of {length} bytes; kube-apiserver stores \
                 at most {longest}",
                plaintext.len()
            )));
        }
        Ok(encrypted)
    }

    /// Decrypts any ciphertext that a configured KEK wrote.
    ///
    /// # Errors
    /// When the format is unknown, the KEK is not configured, or the ciphertext cannot be
    /// decrypted.
    pub async fn decrypt(
        &self,
        ciphertext: &[u8],
        hints: &DecryptHints,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        let result = match envelope::read(&self.names, ciphertext, hints) {
            Ok(Form::Named { kek, ciphertext }) => {
                let kek = self.kek(&kek).expect("`read` returns only configured KEKs");
                let result = match &ciphertext {
                    Ciphertext::Vault(it) if hints.is_test => {
                        kek.decrypt_by_active_node(it, None, Duration::MAX, deadline).await
                    }
                    Ciphertext::Vault(it) => kek.decrypt(it, Node::Any, deadline).await,
                    Ciphertext::Local(it) => kek.decrypt_locally(it, hints.is_test, deadline).await,
                };
                if !hints.is_test {
                    kek.note_decrypt(&ciphertext, result.as_ref().err());
                }
                result
            }
            Ok(Form::Bare { first, ciphertext }) => {
                self.decrypt_bare(first.as_ref(), &ciphertext, hints.is_test, deadline).await
            }
            Err(error) => Err(error),
        };
        match result {
            Ok(plaintext) if local_key::is_wrapped_key(&plaintext) => Err(KeyringError::LocalKey),
            result if hints.is_test => result,
            result => {
                // A ciphertext of another key has its own finding.
                if !result.as_ref().is_err_and(KeyringError::is_wrong_key) {
                    self.recent_calls.record(result.as_ref().err());
                }
                result.inspect_err(|error| self.note_undecryptable(error))
            }
        }
    }

    /// Decrypts a ciphertext that names no KEK. Tries `first`, then the KEK of `legacy.key`, then
    /// the others in order. Skips key types without authentication: with a wrong key, they can
    /// return a wrong plaintext instead of an error.
    async fn decrypt_bare(
        &self,
        first: Option<&KekName>,
        ciphertext: &VaultCiphertext,
        is_test: bool,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        let mut order: Vec<&Arc<Kek>> = Vec::new();
        for name in first.into_iter().chain(&self.settings.legacy_key).chain(&self.names) {
            if order.iter().all(|kek| kek.name() != name) {
                order.extend(self.kek(name).filter(|kek| kek.detects_wrong_key()));
            }
        }
        let mut errors = Vec::new();
        for (index, kek) in order.iter().enumerate() {
            // An unreachable Vault must not use up the time for the other KEKs.
            let share = if index + 1 < order.len() { 0.4 } else { 1.0 };
            let share = Deadline::after(deadline.remaining().mul_f64(share));
            let decrypted = match is_test {
                true => kek.decrypt_by_active_node(ciphertext, None, Duration::MAX, share).await,
                false => kek.decrypt(ciphertext, Node::Any, share).await,
            };
            match decrypted {
                Ok(plaintext) => {
                    if !is_test {
                        kek.note_decrypt(&Ciphertext::Vault(ciphertext.clone()), None);
                    }
                    return Ok(plaintext);
                }
                Err(error) => errors.push(error),
            }
        }
        if errors.len() < 2 {
            let none = "no configured KEK may try to decrypt it".to_owned();
            return Err(errors.pop().unwrap_or(KeyringError::Unreadable(none)));
        }
        let all = errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        match errors.iter().all(KeyringError::is_wrong_key) {
            true => Err(KeyringError::NoKekDecrypts(all)),
            false => Err(KeyringError::Undecided(all)),
        }
    }

    /// If `error` means that Decrypt needs another key, counts the call and reports it in
    /// `/readyz`. Such calls are often the first sign of a mistake in a migration.
    fn note_undecryptable(&self, error: &KeyringError) {
        let reason = match error {
            KeyringError::UnknownKek { .. } => "unknown_key",
            error if error.is_wrong_key() => "wrong_key",
            _ => return,
        };
        metrics::add(Metric::Undecryptable, 1, &[KeyValue::new("reason", reason)]);
        let mut noted = self.undecryptable.lock();
        let requests = match &*noted {
            Some((requests, last, _)) if last.elapsed() < REPORT_FOR => requests + 1,
            _ => 1,
        };
        *noted = Some((requests, Instant::now(), error.to_string()));
    }

    /// The current KMS v2 Status. This does not send a request to Vault.
    ///
    /// # Errors
    /// When no key version may encrypt, or neither this process nor an earlier one has read the
    /// key's metadata.
    pub fn status(&self) -> Result<StatusReport, KeyringError> {
        self.primary().status(self.settings.status_grace)
    }

    /// Checks whether the KEKs that `asked` selects can be used. The first KEK of the keyring
    /// also has to encrypt and decrypt a value.
    pub async fn ready(
        &self,
        asked: impl Fn(&KekName) -> bool,
        deadline: Deadline,
    ) -> Vec<(&Arc<Kek>, Result<(), KeyringError>)> {
        let asked = self.keks.iter().enumerate().filter(|(_, kek)| asked(kek.name()));
        let ready =
            asked.map(|(index, kek)| async move { (kek, kek.ready(index == 0, deadline).await) });
        future::join_all(ready).await
    }

    /// Reads the metadata of every KEK now, so that the state shows the latest rotation.
    pub async fn refresh(&self, deadline: Deadline) {
        future::join_all(self.keks.iter().map(|kek| kek.read_again(deadline))).await;
    }

    /// The state of the KMS v2 Status, of each KEK and of its outage protection. This does not send
    /// a request to Vault.
    pub fn findings(&self) -> Vec<Finding> {
        let primary = self.primary().finding();
        let (level, text) = match self.status() {
            Ok(report) if report.healthz == "ok" => (Level::Ok, report.healthz),
            Err(error) if primary.level == Level::Pending => (Level::Pending, error.to_string()),
            Ok(StatusReport { healthz: problem, .. }) => (Level::Error, problem),
            Err(error) => (Level::Error, error.to_string()),
        };
        let status = Finding::new("status", level, text);
        let cause = primary.cause.or((primary.level == Level::Error).then_some(primary.subject));
        let mut findings = vec![match cause {
            Some(cause) => status.because_of(cause),
            None => status,
        }];
        for kek in &self.keks {
            findings.push(kek.finding());
            findings.extend(kek.outage_finding());
        }
        let noted = self.undecryptable.lock().clone();
        if let Some((requests, last, error)) = noted.filter(|(_, at, _)| at.elapsed() < REPORT_FOR)
        {
            let ago = last.elapsed().as_secs();
            let text = format!("{requests} requests failed, the last one {ago} s ago: {error}");
            findings.push(Finding::new("decrypt", Level::Warning, text));
        }
        findings
    }

    pub fn kek(&self, name: &KekName) -> Option<&Arc<Kek>> {
        self.keks.iter().find(|kek| kek.name() == name)
    }

    /// The first KEK, which encrypts.
    pub fn primary(&self) -> &Arc<Kek> {
        &self.keks[0]
    }
}

// === impl KeyringError ===

impl KeyringError {
    /// Vault's refusal, if it caused this error.
    fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Transit { source, .. } => source.refusal(),
            Self::VerificationFailed { refusal, .. } => refusal.as_ref(),
            _ => None,
        }
    }

    /// Whether the call failed because Vault is unavailable.
    fn is_outage(&self) -> bool {
        matches!(self, Self::Transit { source, .. } if source.is_outage())
    }

    /// Whether the request is invalid, or needs a key that is not configured.
    fn is_caused_by_request(&self) -> bool {
        use KeyringError::{BadPlaintext, LocalKey, UnknownKek, Unreadable};
        matches!(self, Unreadable(_) | BadPlaintext(_) | LocalKey | UnknownKek { .. })
    }

    /// Whether Vault answered that the key cannot decrypt the ciphertext.
    fn is_wrong_key(&self) -> bool {
        use Refusal::{BadRequest, KeyNotFound, TooNew, TooOld, Trimmed, WrongKey};
        match self {
            Self::NoKekDecrypts(_) => true,
            Self::Transit { source, .. } => matches!(
                source.refusal(),
                Some(WrongKey | TooOld | Trimmed | TooNew | KeyNotFound | BadRequest(_))
            ),
            _ => false,
        }
    }
}
