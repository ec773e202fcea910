//! Vault's Transit engine: encrypt, decrypt, read a key.
//!
//! The keyring uses the trait [`TransitKey`]. [`HttpTransitKey`] implements it; the
//! keyring's unit tests use a scripted implementation. `batch` sends the requests, and `wire` writes
//! and reads their JSON.

mod batch;
mod http_key;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::Deserialize;

use crate::clock::{Deadline, UnixSeconds};
use crate::secret::Plaintext;
use crate::vault::{AttemptError, CallError, CallErrorKind, Fault};

pub use crate::vault::{Node, Refusal};
pub use http_key::HttpTransitKey;

/// What a [`TransitKey`] answers.
pub type Reply<'a, T> = BoxFuture<'a, Result<T, TransitError>>;

pub trait TransitKey: Send + Sync + 'static {
    /// Encrypts `plaintext` with this version of the key; `None` means the newest version. It is an
    /// error if Vault returns a ciphertext of another version.
    fn encrypt<'a>(
        &'a self,
        plaintext: &'a Plaintext,
        version: Option<u32>,
        deadline: Deadline,
    ) -> Reply<'a, VaultCiphertext>;

    /// Decrypts `ciphertext`. An empty plaintext is an error.
    fn decrypt<'a>(
        &'a self,
        ciphertext: &'a VaultCiphertext,
        node: Node,
        deadline: Deadline,
    ) -> Reply<'a, Plaintext>;

    /// Computes the HMAC (SHA-256) of `input` with this version of the key.
    fn hmac(&self, input: &[u8], version: u32, deadline: Deadline) -> Reply<'_, Plaintext>;

    /// Reads the key's metadata.
    fn read(&self, node: Node, deadline: Deadline) -> Reply<'_, KeyMetadata>;

    /// The token's capabilities on this key's encrypt path, from `sys/capabilities-self`.
    fn encrypt_capabilities(&self, deadline: Deadline) -> Reply<'_, Vec<String>>;

    /// The current time by Vault's clock; `None` before its first answer.
    fn vault_now(&self) -> Option<UnixSeconds>;

    /// Identifies the Vault cluster that has the key; `None` if it is not known.
    fn cluster_id(&self) -> Option<String> {
        None
    }

    /// Whether a copy of the Vault may answer, too.
    fn has_copy(&self) -> bool {
        false
    }

    /// A known reason why every request would fail now, such as a missing token.
    fn trouble(&self) -> Option<String> {
        None
    }
}

/// A ciphertext of Transit: `vault:vN:<base64>`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct VaultCiphertext {
    version: u32,
    payload: String,
}

/// The metadata of a key, as Vault returns it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct KeyMetadata {
    /// Creation time of each version that may still decrypt. For a key in an HSM, a negative number
    /// that identifies the version.
    #[serde(default, rename = "keys", deserialize_with = "wire::versions")]
    pub versions: BTreeMap<u32, UnixSeconds>,
    pub latest_version: u32,
    /// Older versions do not decrypt.
    #[serde(default)]
    pub min_decryption_version: u32,
    /// Older versions were trimmed, so `min_decryption_version` cannot bring them back.
    #[serde(default)]
    pub min_available_version: u32,
    /// Older versions do not encrypt. 0 means no limit.
    #[serde(default)]
    pub min_encryption_version: u32,
    /// The key's type, such as `aes256-gcm96`.
    #[serde(default, rename = "type")]
    pub key_type: String,
    /// Whether each call needs a `context`, from which Vault derives the actual key.
    #[serde(default)]
    pub derived: bool,
    /// Whether the key was soft-deleted, so that it can be restored.
    #[serde(default)]
    pub soft_deleted: bool,
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("key `{mount}/{key}`: {}", with_path(cause, mount, key))]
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
    #[error("{refusal} ({address})")]
    Refused {
        refusal: Refusal,
        /// The endpoint that refused it.
        address: String,
    },
    #[error("{0}")]
    Unavailable(#[source] Arc<CallError>),
    #[error(
        "{0} calls wait for it already, so this one was not sent; calls arrive faster than \
         Vault answers, see vault_kms_proxy_vault_request_duration_seconds"
    )]
    Crowded(usize),
    /// Vault reported success, but the answer is not valid.
    #[error("{address} answered {what}; the answer was thrown away")]
    Unacceptable {
        /// What is wrong, without quoting the answer.
        what: String,
        /// The endpoint that answered.
        address: String,
    },
}

/// Inserts the key's path into the commands in the text of `cause`, so that they can be copied.
fn with_path(cause: &TransitCause, mount: &str, key: &str) -> String {
    cause.to_string().replace("<mount>/keys/<key>", &format!("{mount}/keys/{key}"))
}

// === impl VaultCiphertext ===

impl VaultCiphertext {
    /// `None` when the version is 0, or when the payload is empty or not base64.
    pub fn try_new(version: u32, payload: &str) -> Option<Self> {
        use base64::Engine as _;
        let decoded = base64::engine::general_purpose::STANDARD.decode(payload).ok()?;
        (version > 0 && !decoded.is_empty()).then(|| Self { version, payload: payload.to_owned() })
    }

    /// Reads `vault:vN:<base64>`; `None` when the text has another form.
    pub fn parse(text: &str) -> Option<Self> {
        let (version, payload) = text.strip_prefix("vault:v")?.split_once(':')?;
        let canonical = !version.starts_with('0') && version.bytes().all(|b| b.is_ascii_digit());
        canonical.then(|| Self::try_new(version.parse().ok()?, payload))?
    }

    /// The key version that encrypted it.
    pub const fn version(&self) -> u32 {
        self.version
    }

    /// The base64 payload.
    pub fn payload(&self) -> &str {
        &self.payload
    }

    /// The same ciphertext with another first character.
    pub(crate) fn damaged(&self) -> Self {
        let first = if self.payload.starts_with('A') { "B" } else { "A" };
        Self { version: self.version, payload: first.to_owned() + &self.payload[1..] }
    }

    /// The text form that Transit uses.
    pub fn to_vault(&self) -> String {
        format!("vault:v{}:{}", self.version, self.payload)
    }
}

// === impl TransitError ===

impl TransitError {
    /// Whether no endpoint could answer in time, there was no token, or too many requests were waiting.
    pub const fn is_outage(&self) -> bool {
        matches!(self.cause, TransitCause::Unavailable(_) | TransitCause::Crowded(_))
    }

    /// Whether a node rejected the request, but the active node could not confirm this.
    pub fn was_rejected(&self) -> bool {
        let is_rejection = |attempt: &AttemptError| matches!(attempt.fault, Fault::Stale(_));
        matches!(&self.cause, TransitCause::Unavailable(e) if e.attempts.iter().any(is_rejection))
    }

    /// Why Vault refused the request. `None` if it failed for another reason.
    pub const fn refusal(&self) -> Option<&Refusal> {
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
    /// Whether the key is in an HSM or another KMS. Then its versions have no creation time.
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
mod tests {
    use super::*;

    #[test]
    fn only_well_formed_ciphertexts_are_ciphertexts() {
        let parsed = VaultCiphertext::parse("vault:v12:AAEC").unwrap();
        assert_eq!((parsed.version(), parsed.payload()), (12, "AAEC"));
        assert_eq!(parsed.to_vault(), "vault:v12:AAEC");
        for bad in [
            "",
            "vault",
            "vault:v1",
            "vault:v1:",
            "vault:v0:AAEC",
            "vault:v01:AAEC",
            "vault:v+1:AAEC",
            "vault:v99999999999:AAEC",
            "vault:v1:A",
            "vault:v1:!!!!",
            "other:v1:AAEC",
            "vault:1:AAEC",
        ] {
            assert_eq!(VaultCiphertext::parse(bad), None, "{bad}");
        }
    }
}
