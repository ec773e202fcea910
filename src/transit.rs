//! A client for Vault's Transit secrets engine.
//!
//! The [keyring](crate::keyring) depends only on the [`TransitKey`] trait. [`HttpTransitKey`]
//! implements it for a real Vault cluster, and the keyring's unit tests use a scripted
//! implementation. `batch` sends the requests, and `wire` builds and parses their JSON.

mod batch;
mod http_key;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::Deserialize;

use crate::clock::{Deadline, UnixSeconds};
use crate::config::settings::{KekSettings, KeyringSettings};
use crate::health::diagnosis::{Diagnosis, ProblemKind};
use crate::secret::Plaintext;
use crate::vault::request::{encode_path, encode_segment};
use crate::vault::{Call, CallError, CallErrorKind, Fault, Verb};

pub use crate::vault::{KeyEvidence, KeyPath, RequiredNode, Routing, Topology, VaultRefusal};
pub use http_key::HttpTransitKey;

/// The future returned by the methods of [`TransitKey`].
pub type TransitFuture<'a, T> = BoxFuture<'a, Result<T, TransitError>>;

/// The operations on one Transit key.
pub trait TransitKey: Send + Sync + 'static {
    /// Encrypts `plaintext` with the given `version` of the key, or with the latest version if it
    /// is `None`. Fails if Vault returns a ciphertext with a version other than the requested one.
    fn encrypt<'a>(
        &'a self,
        plaintext: &'a Plaintext,
        version: Option<u32>,
        deadline: Deadline,
    ) -> TransitFuture<'a, VaultCiphertext>;

    /// Decrypts `ciphertext`. `node` selects which Vault nodes may serve the request. Fails if
    /// Vault returns an empty plaintext.
    fn decrypt<'a>(
        &'a self,
        ciphertext: &'a VaultCiphertext,
        node: RequiredNode,
        deadline: Deadline,
    ) -> TransitFuture<'a, Plaintext>;

    /// Computes the HMAC (SHA-256) of `input` with the given `version` of the key.
    fn hmac(&self, input: &[u8], version: u32, deadline: Deadline) -> TransitFuture<'_, Plaintext>;

    /// Fetches the key's metadata from Vault.
    fn read(&self, node: RequiredNode, deadline: Deadline) -> TransitFuture<'_, KeyMetadata>;

    /// Fetches the key's metadata from the active node, and then from a standby that has replicated
    /// everything that the active node has stored. Returns `None` unless both have responded.
    fn read_on_active_and_standby(
        &self,
        deadline: Deadline,
    ) -> BoxFuture<'_, Option<(KeyMetadata, KeyMetadata)>>;

    /// Returns the token's capabilities on this key's encrypt path, from `sys/capabilities-self`.
    fn encrypt_capabilities(&self, deadline: Deadline) -> TransitFuture<'_, Vec<String>>;

    /// Returns the timeout for background work that takes at most `usual` with a fast Vault.
    fn extend_timeout(&self, usual: Duration) -> Duration {
        usual
    }

    /// Like [`Self::extend_timeout`], for a request that only the active node can serve.
    fn extend_timeout_of_active_node(&self, usual: Duration) -> Duration {
        usual
    }

    /// Returns the current time on Vault's clock, or `None` before Vault's first response.
    fn vault_now(&self) -> Option<UnixSeconds>;

    /// Returns the ID of the Vault cluster that holds the key, if it is known.
    fn cluster_id(&self) -> Option<String> {
        None
    }

    /// Returns the Vault clusters that the addresses lead to.
    fn topology(&self) -> Topology;

    /// Waits briefly, after the client's start, until [`Self::topology`] is complete.
    fn wait_for_topology(&self) -> BoxFuture<'_, ()>;

    /// Records what a read of this key has shown about the Vault cluster with this ID. That may
    /// move the requests to another cluster.
    fn record_evidence(&self, cluster_id: &str, evidence: KeyEvidence);

    /// Whether the token is from a login, so that only one Vault cluster accepts it.
    fn has_token_from_login(&self) -> bool;

    /// Returns what currently decides which Vault cluster serves a request.
    fn routing(&self) -> Routing;

    /// Whether the requests since `earlier` may have been served by another Vault cluster than
    /// [`Self::cluster_id`].
    fn has_moved_since(&self, earlier: &Routing) -> bool;

    /// Whether a Vault node reports that it is not initialized, and none reports that it is.
    fn is_vault_uninitialized(&self) -> bool;

    /// Whether requests may also reach a clone of the Vault cluster, such as a second cluster that
    /// was restored from the first one's snapshot.
    fn has_cloned_cluster(&self) -> bool {
        false
    }

    /// Checks for signs of a clone that [`Self::has_cloned_cluster`] may not report yet. A leader
    /// election can briefly cause the same signs.
    fn is_clone_suspected(&self) -> BoxFuture<'_, bool>;

    /// Returns a known reason why every request would currently fail, such as a missing token.
    fn known_problem(&self) -> Option<String> {
        None
    }
}

/// A Transit ciphertext: `vault:vN:<base64>`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct VaultCiphertext {
    version: u32,
    payload: String,
}

/// The metadata of a Transit key, as Vault returns it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct KeyMetadata {
    /// The creation time of each version that can decrypt. A key in an HSM has no creation times,
    /// so each value is instead a hash of the version's name, made negative so that it cannot
    /// collide with a real time.
    #[serde(default, rename = "keys", deserialize_with = "wire::versions")]
    pub versions: BTreeMap<u32, UnixSeconds>,
    pub latest_version: u32,
    /// Versions below this number cannot decrypt.
    #[serde(default)]
    pub min_decryption_version: u32,
    /// Versions below this number were trimmed. Lowering `min_decryption_version` cannot restore
    /// them.
    #[serde(default)]
    pub min_available_version: u32,
    /// Versions below this number cannot encrypt. 0 means no limit.
    #[serde(default)]
    pub min_encryption_version: u32,
    /// The interval at which Vault rotates the key, in seconds. 0 means never.
    #[serde(default)]
    pub auto_rotate_period: u64,
    /// The key's type, such as `aes256-gcm96`.
    #[serde(default, rename = "type")]
    pub key_type: String,
    /// Whether each call needs a `context`, from which Vault derives the actual key.
    #[serde(default)]
    pub derived: bool,
    /// Whether the key is soft-deleted. Such a key can be restored.
    #[serde(default)]
    pub soft_deleted: bool,
    /// Whether a policy can allow reading the key material.
    #[serde(default)]
    pub exportable: bool,
    /// Whether a policy can allow an unencrypted backup of the whole key.
    #[serde(default)]
    pub allow_plaintext_backup: bool,
    /// Whether a policy can allow deleting the key.
    #[serde(default)]
    pub deletion_allowed: bool,
}

/// A failed request for a Transit key.
#[derive(Clone, Debug, thiserror::Error)]
#[error("Transit key `{mount}/{key}`: {}", self.describe_cause())]
pub struct TransitError {
    /// The Transit engine's mount path.
    pub mount: String,
    /// Vault's name for the key.
    pub key: String,
    #[source]
    pub cause: TransitCause,
}

/// Why a Transit request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TransitCause {
    /// Vault rejected the request, and retrying it on another endpoint would not help.
    #[error("{refusal} ({address})")]
    Refused {
        refusal: VaultRefusal,
        /// The Vault endpoint that rejected the request.
        address: String,
    },
    /// The call failed for any reason other than [`Self::Refused`], for example because of an
    /// outage or a missing token.
    #[error("{0}")]
    Unavailable(#[source] Arc<CallError>),
    #[error(
        "{0} calls are already queued, so this call was not sent. Calls arrive faster than Vault \
         responds; see vault_kms_proxy_vault_request_duration_seconds"
    )]
    QueueFull(usize),
    /// Vault reported success, but the response is invalid.
    #[error("{address} returned {defect}; the response was discarded")]
    InvalidResponse {
        /// A noun phrase that describes the defect, without quoting the response.
        defect: String,
        /// The Vault endpoint that responded.
        address: String,
    },
}

/// Returns the URL path of `operation` on the Transit key of `kek`.
fn key_path(kek: &KekSettings, operation: &str) -> String {
    format!("/v1/{}/{operation}/{}", encode_path(&kek.mount), encode_segment(&kek.transit_key))
}

/// Builds one request for each operation that the daemon needs on the Transit key of `kek`. The
/// requests have no payload, so they only show whether a token's policies allow the operation.
pub(crate) fn access_tests(
    kek: &KekSettings,
    keyring: &KeyringSettings,
    deadline: Deadline,
) -> Vec<Call> {
    let mut operations = vec![(Verb::Decrypt, "decrypt"), (Verb::ReadKey, "keys")];
    if keyring.outage.is_some() || kek.name == keyring.keks[0].name {
        operations.push((Verb::Encrypt, "encrypt"));
    }
    if keyring.outage.is_some() {
        operations.push((Verb::Hmac, "hmac"));
    }
    let build = |(verb, operation)| Call {
        namespace: kek.namespace.clone(),
        body: (verb != Verb::ReadKey).then(|| "{}".into()),
        ..Call::new(verb, key_path(kek, operation), deadline)
    };
    operations.into_iter().map(build).collect()
}

// === impl VaultCiphertext ===

impl VaultCiphertext {
    /// Returns `None` if the version is 0, or if the payload is empty or not base64.
    pub fn try_new(version: u32, payload: &str) -> Option<Self> {
        use base64::Engine as _;
        let decoded = base64::engine::general_purpose::STANDARD.decode(payload).ok()?;
        (version > 0 && !decoded.is_empty()).then(|| Self { version, payload: payload.to_owned() })
    }

    /// Parses `vault:vN:<base64>`. Returns `None` if the text has any other form.
    pub fn parse(text: &str) -> Option<Self> {
        let (version, payload) = text.strip_prefix("vault:v")?.split_once(':')?;
        if version.starts_with('0') || !version.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        Self::try_new(version.parse().ok()?, payload)
    }

    /// The version of the key that produced this ciphertext.
    pub const fn version(&self) -> u32 {
        self.version
    }

    /// The base64 payload.
    pub fn payload(&self) -> &str {
        &self.payload
    }

    /// Returns a copy with a corrupted payload, which Vault must fail to decrypt.
    pub(crate) fn tampered(&self) -> Self {
        let first = if self.payload.starts_with('A') { "B" } else { "A" };
        Self { version: self.version, payload: first.to_owned() + &self.payload[1..] }
    }

    /// Formats the ciphertext as Transit does: `vault:vN:<base64>`.
    pub fn to_vault(&self) -> String {
        format!("vault:v{}:{}", self.version, self.payload)
    }
}

// === impl TransitError ===

impl TransitError {
    /// Describes the cause. The commands that it suggests have the key's path, so that they can be
    /// run as shown.
    pub(crate) fn describe_cause(&self) -> String {
        let path = KeyPath { mount: &self.mount, key: &self.key };
        match &self.cause {
            TransitCause::Refused { refusal, address } => {
                format!("{} ({address})", refusal.describe(path))
            }
            TransitCause::Unavailable(error) => error.describe(path),
            cause => cause.to_string(),
        }
    }

    /// Identifies the problem of `kek`, or of its Vault cluster.
    pub(crate) fn diagnosis(&self, kek: &KekSettings) -> Diagnosis {
        match &self.cause {
            TransitCause::Refused { refusal, .. } => refusal.kind().of_key(&kek.name),
            TransitCause::Unavailable(error) => error.diagnosis(),
            TransitCause::QueueFull(_) | TransitCause::InvalidResponse { .. } => {
                ProblemKind::VaultUnavailable.of_vault(&kek.cluster)
            }
        }
    }

    /// Whether the request failed because Vault was unavailable: no endpoint could respond in time,
    /// the daemon had no token, or the queue was full.
    pub const fn is_outage(&self) -> bool {
        matches!(self.cause, TransitCause::Unavailable(_) | TransitCause::QueueFull(_))
    }

    /// See [`CallError::missed_active_node`].
    pub(crate) fn missed_active_node(&self) -> bool {
        matches!(&self.cause, TransitCause::Unavailable(error) if error.missed_active_node())
    }

    /// See [`CallError::reached_only_sealed_nodes`].
    pub(crate) fn reached_only_sealed_nodes(&self) -> bool {
        matches!(&self.cause, TransitCause::Unavailable(error) if error.reached_only_sealed_nodes())
    }

    /// Returns why a Vault node last rejected the request, if the active node could not confirm the
    /// rejection. A standby can reject a valid request because it lags behind the active node.
    pub fn unconfirmed_refusal(&self) -> Option<&VaultRefusal> {
        let TransitCause::Unavailable(error) = &self.cause else { return None };
        error.attempts.iter().rev().find_map(|attempt| match &attempt.fault {
            Fault::Stale(refusal) => Some(refusal),
            _ => None,
        })
    }

    /// Returns why Vault rejected the request, or `None` if it failed for another reason.
    pub const fn refusal(&self) -> Option<&VaultRefusal> {
        if let TransitCause::Refused { refusal, .. } = &self.cause { Some(refusal) } else { None }
    }
}

// === impl TransitCause ===

impl From<CallError> for TransitCause {
    fn from(error: CallError) -> Self {
        match error.kind {
            CallErrorKind::Refused { refusal, endpoint } => {
                Self::Refused { refusal, address: endpoint.to_string() }
            }
            _ => Self::Unavailable(Arc::new(error)),
        }
    }
}

// === impl KeyMetadata ===

impl KeyMetadata {
    /// Whether the key is in an HSM or another KMS, in which case its versions have no creation
    /// time.
    pub fn is_external(&self) -> bool {
        self.key_type == "external-key"
    }

    /// Whether version `number` exists, and the minimum versions allow it to encrypt and decrypt.
    pub fn may_encrypt(&self, number: u32) -> bool {
        self.versions.contains_key(&number)
            && number >= self.min_encryption_version
            && number >= self.min_decryption_version
            && number <= self.latest_version
    }
}

#[cfg(test)]
mod tests;
