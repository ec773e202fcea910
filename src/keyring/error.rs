//! The keyring's errors, including the recovery instructions for a lost Transit key.

use std::sync::Arc;

use super::identity::Unidentified;
use crate::config::settings::{KekName, KekSettings};
use crate::health::diagnosis::ProblemKind;
use crate::text::capitalize;
use crate::transit::{TransitError, VaultRefusal};

/// The warning that accompanies every report of a lost key or key version.
pub(super) const DO_NOT_RESTART: &str = "Do not restart kube-apiserver, because its cache may hold \
    the only readable copy of your Secrets. Do not reboot a control plane node.";

/// The reason that a request to the keyring failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum KeyringError {
    /// The ciphertext is corrupted or has an unknown format.
    #[error("{0}")]
    InvalidCiphertext(String),
    /// The ciphertext does not identify its key encryption key (KEK), and Vault rejected the
    /// ciphertext for every configured KEK.
    #[error("no configured KEK can decrypt the ciphertext. {0}")]
    NoMatchingKek(String),
    /// The plaintext is empty or too long.
    #[error("{0}")]
    InvalidPlaintext(String),
    /// The plaintext is a local key (see [`super::outage`]). Local keys must never leave the
    /// daemon.
    #[error("the value is one of the daemon's local keys, which are never returned to callers")]
    LocalKey,
    /// The ciphertext refers to a KEK that is not configured.
    #[error(
        "the ciphertext was written with KEK `{kek}`, which is not configured; \
         add it to the end of keyNames (which has {configured})"
    )]
    UnknownKek { kek: String, configured: String },
    /// The KEK cannot be used at the moment, for example because its metadata is unavailable.
    #[error("KEK `{kek}` is not ready: {reason}")]
    NotReady { kek: KekName, reason: String },
    /// A key version that this control plane node has seen is missing from Vault.
    #[error(
        "KEK `{kek}`: Vault does not list version v{version}, which this node has seen; Vault may \
         have been restored from an older backup"
    )]
    VersionMissing { kek: KekName, version: u32 },
    /// A request to Vault failed.
    #[error("KEK `{kek}` ({}/{}): {}", source.mount, source.key, source.describe_cause())]
    Transit { kek: KekName, source: Box<TransitError> },
    /// The ciphertext does not identify its KEK, and every attempt failed. At least one KEK might
    /// still decrypt it later, for example after an outage.
    #[error("decryption failed, but the ciphertext may belong to a KEK that is unavailable. {0}")]
    DecryptInconclusive(String),
    /// A new ciphertext did not decrypt to the original plaintext, or Vault rejected the request to
    /// decrypt it, for example because of a policy.
    #[error(
        "KEK `{kek}`: the new ciphertext could not be verified and was discarded. {}",
        capitalize(reason)
    )]
    VerificationFailed { kek: KekName, reason: String, refusal: Option<VaultRefusal> },
    /// Vault has none of the key versions that this control plane node has used. `key` is
    /// `<mount>/<name>`.
    #[error("KEK `{kek}`: {}", loss.describe(key))]
    Replaced { kek: KekName, key: String, loss: KeyLoss },
    /// The key in Vault may not be the Kubernetes cluster's own key.
    #[error("KEK `{}`: {}", kek.name, reason.describe(kek))]
    Unidentified { kek: Arc<KekSettings>, reason: Unidentified },
}

/// The apparent cause of a lost Transit key.
///
/// The cause affects only the recovery instructions. The daemon handles every cause the same way,
/// because any of them can mean that the key was destroyed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyLoss {
    /// The key was deleted, recreated or imported.
    #[default]
    Key,
    /// The key cannot decrypt the canary, and its versions cannot be compared instead. The canary
    /// may be from a key that was replaced long ago, before the daemon tested it.
    Canary,
    /// No Transit secrets engine is mounted at the configured path. The daemon cannot distinguish a
    /// moved mount from a disabled one, or from one below a sealed OpenBao namespace.
    Mount,
    /// The responding Vault cluster is not the one in which this control plane node used the key.
    Cluster,
}

// === impl KeyringError ===

impl KeyringError {
    /// Combines the errors from trying each candidate KEK on a ciphertext that does not identify
    /// its KEK.
    pub(super) fn from_decrypt_attempts(mut errors: Vec<Self>) -> Self {
        if errors.len() < 2 {
            return errors.pop().unwrap_or_else(|| {
                let message = "the ciphertext does not identify its KEK, and no configured KEK has \
                               a key type that is safe to try";
                Self::InvalidCiphertext(message.to_owned())
            });
        }

        let details = errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(". ");
        if errors.iter().all(Self::is_wrong_key) {
            Self::NoMatchingKek(details)
        } else {
            Self::DecryptInconclusive(details)
        }
    }

    /// Returns Vault's reason for rejecting the request, if a rejection caused this error.
    pub(super) fn refusal(&self) -> Option<&VaultRefusal> {
        match self {
            Self::Transit { source, .. } => source.refusal(),
            Self::VerificationFailed { refusal, .. } => refusal.as_ref(),
            _ => None,
        }
    }

    /// Returns why a Vault node rejected the request, if the active node could not confirm it.
    pub(super) fn unconfirmed_refusal(&self) -> Option<&VaultRefusal> {
        let Self::Transit { source, .. } = self else { return None };
        source.unconfirmed_refusal()
    }

    /// Whether the call failed because Vault is unavailable.
    pub(super) fn is_outage(&self) -> bool {
        matches!(self, Self::Transit { source, .. } if source.is_outage())
    }

    /// Whether Vault lacks the key, or a version, that this control plane node has seen or that
    /// `knownKeys` names.
    pub(crate) fn is_key_lost(&self) -> bool {
        match self {
            Self::Replaced { .. } | Self::VersionMissing { .. } => true,
            Self::Unidentified { reason, .. } => reason.kind() == ProblemKind::KeyMismatch,
            _ => false,
        }
    }

    /// Whether the request is invalid or needs a key that is not configured.
    pub(super) fn is_caused_by_request(&self) -> bool {
        use KeyringError::{InvalidCiphertext, InvalidPlaintext, LocalKey, UnknownKek};
        matches!(self, InvalidCiphertext(_) | InvalidPlaintext(_) | LocalKey | UnknownKek { .. })
    }

    /// Whether Vault responded that the key cannot decrypt the ciphertext.
    pub(super) fn is_wrong_key(&self) -> bool {
        use VaultRefusal::{BadRequest, KeyNotFound, TooNew, TooOld, Trimmed, WrongKey};
        match self {
            Self::NoMatchingKek(_) => true,
            Self::Transit { source, .. } => matches!(
                source.refusal(),
                Some(WrongKey | TooOld | Trimmed | TooNew | KeyNotFound | BadRequest(_))
            ),
            _ => false,
        }
    }

    /// Whether Vault probably rejected the request because the key's versions have changed since
    /// the metadata was last fetched.
    pub(super) fn is_stale_metadata(&self) -> bool {
        use VaultRefusal::{
            BelowMinimumEncryption, KeyNotFound, NoSuchVersion, TooNew, TooOld, WrongKey,
        };
        matches!(
            self.refusal(),
            Some(BelowMinimumEncryption | NoSuchVersion | TooOld | TooNew | WrongKey | KeyNotFound)
        )
    }
}

// === impl KeyLoss ===

impl KeyLoss {
    /// Describes what happened to `key` and how to recover.
    pub(super) fn describe(self, key: &str) -> String {
        match self {
            Self::Key => format!(
                "the Transit key {key} was deleted or replaced. Vault has none of the versions \
                 that this node has used. {DO_NOT_RESTART} Do not recreate the key. If you changed \
                 transitPath or namespace, undo that change. Otherwise, restore the key from a \
                 backup, as docs/incidents/lost-key.md describes. Do not restore a snapshot over \
                 the running Vault, because that destroys newer versions of other keys. If you \
                 have no backup, switch to a key with a different name"
            ),
            Self::Canary => format!(
                "the Transit key {key} was deleted or replaced, or restored from an older backup. \
                 It does not decrypt a test value that this node has encrypted earlier. \
                 {DO_NOT_RESTART} Do not recreate the key. Restore it from its newest backup, as \
                 docs/incidents/lost-key.md describes. If no object needs the earlier key, accept \
                 the current one by setting a new `epoch` for it in keyNames"
            ),
            Self::Mount => format!(
                "the mount of the Transit key {key} was moved or disabled. {DO_NOT_RESTART} Do not \
                 recreate the mount. Look for it with `vault secrets list`. If it was moved, \
                 move it back with `vault secrets move`, or set the new path in the policy and in \
                 transitPath and reload the daemon. If the namespace is not found, a parent \
                 namespace may be sealed: unseal it. If the mount was disabled, Vault has destroyed \
                 the key: see docs/incidents/lost-key.md"
            ),
            Self::Cluster => format!(
                "a different Vault cluster is responding, and its Transit key {key} is not the one \
                 that this node has used. {DO_NOT_RESTART} Do not modify the key in the responding \
                 cluster. Point `addr` and DNS at the original cluster, or start it if it is down. \
                 If the original cluster no longer exists, or is the one that responds, see \
                 docs/incidents/lost-key.md"
            ),
        }
    }
}
