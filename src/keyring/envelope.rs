//! The formats of ciphertexts that kube-apiserver stores.
//!
//! [`Written::recognise`] finds out which KMS plugin wrote a ciphertext. [`read`] also finds the
//! configured KEK. The formats that the daemon writes never change; the test
//! `what_is_written_is_frozen` checks this.

use super::local_key::{self, LocalCiphertext};
use super::{DecryptHints, KEK_ANNOTATION, KeyringError};
use crate::config::settings::{KekName, WriteFormat};
use crate::transit::VaultCiphertext;

#[cfg(test)]
mod tests;

/// The longest ciphertext that KMS v1 can store: its length is a u16.
pub(crate) const LONGEST_V1: usize = 65_535;
/// The longest ciphertext that KMS v2 accepts.
pub(crate) const LONGEST_V2: usize = 1_024;

/// An annotation that only bao-kms-provider writes.
pub(crate) const BAO_ANNOTATION: &str = "provider.kms.openbao.org";

/// A recognised format and its parts. The parts may still be damaged.
#[derive(Clone, Copy)]
pub(crate) enum Written<'a> {
    /// bao-kms-provider. Decrypting needs associated data that only bao-kms-provider knows.
    BaoKmsProvider,
    /// `<name>:vN:<payload>`: this daemon and the Oracle plugin.
    Named {
        /// The name before the first colon. Transit's own `vault:vN:<base64>` is [`Self::Bare`].
        kek: &'a str,
        parts: Parts<'a>,
    },
    /// `vault:vN:<base64>`, which names no key.
    Bare(Parts<'a>),
}

/// What follows the name: `vN:<payload>`.
#[derive(Clone, Copy)]
pub(crate) struct Parts<'a> {
    /// Decimal digits, at least one.
    version: &'a str,
    /// Base64, or the format of [`local_key`] if a local key made the ciphertext.
    payload: &'a str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ciphertext {
    Vault(VaultCiphertext),
    /// A local key made it.
    Local(LocalCiphertext),
}

/// A ciphertext, and the KEK that it names, if any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// It names a configured KEK.
    Named { kek: KekName, ciphertext: Ciphertext },
    /// It names no KEK.
    Bare {
        /// The KEK to try first: the one in our annotation, or one with the name `vault`.
        first: Option<KekName>,
        ciphertext: VaultCiphertext,
    },
}

// === impl Written ===

impl<'a> Written<'a> {
    /// Recognises the format of `bytes`. `None` when no known plugin writes it. `key_id` is empty
    /// for KMS v1.
    ///
    /// The formats differ in their first bytes, with one exception: bao-kms-provider writes
    /// Transit's own format, so it is recognised by its annotation or key_id.
    pub(crate) fn recognise(
        bytes: &'a [u8],
        key_id: &str,
        has_bao_annotation: bool,
    ) -> Option<Self> {
        // Our key_ids may begin with `obk2.` as well, but they contain a colon.
        let bao_key_id = key_id.strip_prefix("obk2.").filter(|hash| !hash.contains(':'));
        if has_bao_annotation || bao_key_id.is_some() {
            return Some(Self::BaoKmsProvider);
        }
        let (name, rest) = std::str::from_utf8(bytes).ok()?.split_once(':')?;
        let (version, payload) = rest.strip_prefix('v')?.split_once(':')?;
        if version.is_empty() || !version.bytes().all(|b| b.is_ascii_digit()) {
            return None;
        }
        let parts = Parts { version, payload };
        if name == "vault" && !parts.is_local() {
            return Some(Self::Bare(parts));
        }
        // Accept all key names that Vault allows, because the Oracle plugin writes the name of the
        // Transit key.
        let could_be_a_name = (1..=128).contains(&name.len())
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b));
        could_be_a_name.then_some(Self::Named { kek: name, parts })
    }
}

// === impl Parts ===

impl Parts<'_> {
    /// The key version. `None` if Transit never writes such a number.
    pub(crate) fn number(self) -> Option<u32> {
        if self.version.starts_with('0') { None } else { self.version.parse().ok() }
    }

    /// Whether a local key made the ciphertext.
    pub(crate) fn is_local(self) -> bool {
        local_key::is_local(self.payload)
    }
}

/// Finds the format of `bytes`, and which of `keks` made it.
///
/// # Errors
/// When the format is unknown, the ciphertext is damaged, or its KEK is not configured.
pub(crate) fn read(
    keks: &[KekName],
    bytes: &[u8],
    hints: &DecryptHints,
) -> Result<Form, KeyringError> {
    if bytes.len() > LONGEST_V1 {
        return Err(KeyringError::Unreadable(format!(
            "the ciphertext has {} bytes; none that kube-apiserver stores has more than \
             {LONGEST_V1}",
            bytes.len()
        )));
    }
    let configured = |name: &str| keks.iter().find(|kek| kek.as_str() == name).cloned();
    let has_bao_annotation = hints.annotations.contains_key(BAO_ANNOTATION);
    match Written::recognise(bytes, &hints.key_id, has_bao_annotation) {
        Some(Written::Named { kek, parts }) => match (configured(kek), named(bytes, parts)) {
            (Some(kek), ciphertext) => Ok(Form::Named { kek, ciphertext: ciphertext? }),
            // In a damaged ciphertext, these bytes may not be a name, so the error hides them.
            (None, Err(_)) => Err(foreign(bytes)),
            (None, Ok(_)) => {
                let configured: Vec<_> = keks.iter().map(KekName::as_str).collect();
                let configured = configured.join(", ");
                Err(KeyringError::UnknownKek { named: kek.into(), configured })
            }
        },
        Some(Written::Bare(parts)) => {
            let annotated = hints.annotations.get(KEK_ANNOTATION);
            let annotated = annotated.and_then(|kek| configured(std::str::from_utf8(kek).ok()?));
            let first = annotated.or_else(|| configured("vault"));
            Ok(Form::Bare { first, ciphertext: ciphertext(parts)? })
        }
        Some(Written::BaoKmsProvider) => Err(KeyringError::Unreadable(
            "the ciphertext was written by bao-kms-provider, and only that plugin can decrypt it; \
             docs/taking-over.md shows how to move its objects"
                .into(),
        )),
        None => Err(foreign(bytes)),
    }
}

/// Reads a ciphertext that begins with the name of a KEK.
fn named(bytes: &[u8], parts: Parts<'_>) -> Result<Ciphertext, KeyringError> {
    if !parts.is_local() {
        return ciphertext(parts).map(Ciphertext::Vault);
    }
    let local = std::str::from_utf8(bytes).ok().and_then(LocalCiphertext::parse);
    local.map(Ciphertext::Local).ok_or_else(|| {
        KeyringError::Unreadable(
            "the ciphertext was made with a local key, and was damaged after it was written".into(),
        )
    })
}

fn ciphertext(parts: Parts<'_>) -> Result<VaultCiphertext, KeyringError> {
    let Some(number) = parts.number() else {
        return Err(KeyringError::Unreadable("the ciphertext has an invalid key version".into()));
    };
    VaultCiphertext::try_new(number, parts.payload).ok_or_else(|| {
        KeyringError::Unreadable(format!(
            "the ciphertext's {} bytes after the key version are not base64: it was \
             damaged after it was written",
            parts.payload.len()
        ))
    })
}

/// The error for an unknown format. It does not show the bytes, which may be secret.
fn foreign(bytes: &[u8]) -> KeyringError {
    KeyringError::Unreadable(format!(
        "no Vault KMS plugin that this daemon knows writes such a ciphertext ({} bytes)",
        bytes.len()
    ))
}

/// Writes `ciphertext` as kube-apiserver will store it.
pub(crate) fn write(format: WriteFormat, kek: &KekName, ciphertext: &VaultCiphertext) -> Vec<u8> {
    match format {
        WriteFormat::Named => format!("{kek}:v{}:{}", ciphertext.version(), ciphertext.payload()),
        WriteFormat::Vault => ciphertext.to_vault(),
    }
    .into_bytes()
}
