//! Parses the values that kube-apiserver stores in etcd.
//!
//! [`Value::parse`] splits a value into its parts. [`Kms::origin`] identifies the key encryption
//! key (KEK) that encrypted the value's data encryption key (DEK). Nothing is decrypted here.
//!
//! | prefix | content |
//! |---|---|
//! | `k8s:enc:kms:v1:<provider>:` | length of the encrypted DEK (2 bytes), DEK, object |
//! | `k8s:enc:kms:v2:<provider>:` | protobuf: DEK, object, key ID and annotations |
//! | `k8s:enc:aescbc:v1:<key>:` and similar | object; its key is in the EncryptionConfiguration |
//! | none | an object in protobuf (`k8s` and a zero byte) or JSON, unencrypted |

use std::collections::BTreeMap;

use prost::Message as _;

use crate::keyring::KEK_ANNOTATION;
use crate::keyring::envelope::{BAO_ANNOTATION, Format, Parts};

#[cfg(test)]
mod tests;

/// The prefix of all encrypted values.
pub(super) const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";

/// How many bytes of a value are searched for the end of its prefix.
const MAX_PREFIX_LEN: usize = 512;

/// A value in etcd, split into its parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// Encrypted with a DEK that is in turn encrypted by a KMS plugin.
    Kms(Kms<'a>),
    /// Encrypted with a static key from the EncryptionConfiguration.
    StaticKey {
        /// The provider: `aescbc`, `aesgcm` or `secretbox`.
        provider: &'a str,
        /// The name of the key in the EncryptionConfiguration.
        key: &'a str,
    },
    /// Stored without the encryption prefix, as the `identity` provider writes it.
    Unencrypted,
    /// Has the encryption prefix, but is not in any format that kube-apiserver writes.
    Unknown,
}

/// A value that was encrypted through a KMS plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kms<'a> {
    /// The name of the provider in the EncryptionConfiguration.
    pub provider: &'a str,
    /// The version of the KMS API.
    pub api: Api,
    /// The content after the prefix. `None` if it is corrupt.
    pub body: Option<Body>,
}

/// The input that a KMS plugin needs to decrypt the DEK. With KMS v2, these are fields of the
/// protobuf message `EncryptedObject`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Body {
    /// The key ID from the plugin. Empty for KMS v1.
    #[prost(string, tag = "2")]
    pub key_id: String,
    /// The DEK, as encrypted by the plugin. With KMS v2, this is usually a seed from which
    /// kube-apiserver derives the DEKs.
    #[prost(bytes = "vec", tag = "3")]
    pub ciphertext: Vec<u8>,
    /// The annotations from the plugin. Empty for KMS v1.
    #[prost(btree_map = "string, bytes", tag = "4")]
    pub annotations: BTreeMap<String, Vec<u8>>,
}

/// The version of the API between kube-apiserver and a KMS plugin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Api {
    V1,
    V2,
}

/// The KEK that was used to encrypt a DEK, either directly or through a local key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin<'a> {
    /// The name of the KEK, if the value contains it.
    pub kek: Option<&'a str>,
    /// The version of the KEK, if the value contains it.
    pub version: Option<u32>,
    /// Whether the DEK was encrypted with a local key (see outage protection in the [crate
    /// documentation](crate)) instead of by Vault.
    pub uses_local_key: bool,
}

// === impl Value ===

impl<'a> Value<'a> {
    /// Whether a value that begins with `stored` is unencrypted, or is encrypted with a static key.
    pub fn is_old(stored: &[u8]) -> bool {
        let kms = [ENCRYPTED_PREFIX, b"kms:"].concat();
        !stored.starts_with(&kms) && !kms.starts_with(stored)
    }

    /// Splits `stored` into its parts. `known_prefixes` are the prefixes of the providers in the
    /// EncryptionConfiguration, and may be empty.
    pub fn parse(stored: &'a [u8], known_prefixes: &[String]) -> Self {
        if !stored.starts_with(ENCRYPTED_PREFIX) {
            return Self::Unencrypted;
        }
        let Some((prefix, body)) = split_prefix(stored, known_prefixes) else {
            return Self::Unknown;
        };
        let [_, _, kind, version, name] = prefix.splitn(5, ':').collect::<Vec<_>>()[..] else {
            return Self::Unknown;
        };

        let kms = |api| Self::Kms(Kms { provider: name, api, body: Body::parse(body, api) });
        match (kind, version) {
            ("kms", "v1") => kms(Api::V1),
            ("kms", "v2") => kms(Api::V2),
            ("aescbc" | "aesgcm" | "secretbox", "v1") => {
                Self::StaticKey { provider: kind, key: name }
            }
            _ => Self::Unknown,
        }
    }
}

/// Splits an encrypted value into its prefix and its content.
///
/// The format is `k8s:enc:<provider>:<version>:<name>:<content>`, but the name may itself contain
/// colons. For KMS v1, the name ends at the first colon that is not followed by printable text. For
/// other providers, it ends at the first colon that follows one of the `known_prefixes` or a
/// timestamp. If no colon qualifies, the name is assumed to contain no colons.
fn split_prefix<'a>(stored: &'a [u8], known_prefixes: &[String]) -> Option<(&'a str, &'a [u8])> {
    const COLONS_BEFORE_NAME: usize = 4;

    let mut candidates = (0..stored.len().min(MAX_PREFIX_LEN))
        .filter(|index| stored[*index] == b':')
        .skip(COLONS_BEFORE_NAME)
        .map_while(|colon| Some((str::from_utf8(&stored[..colon]).ok()?, &stored[colon + 1..])))
        .peekable();
    let shortest = *candidates.peek()?;

    let is_end_of_name = |(prefix, body): &(&str, &[u8])| {
        if prefix.starts_with("k8s:enc:kms:v1:") {
            // The content starts with the high byte of the DEK's length, which is not printable.
            body.first() < Some(&b' ')
        } else {
            known_prefixes.iter().any(|known| known == prefix) || ends_with_timestamp(prefix)
        }
    };
    Some(candidates.find(is_end_of_name).unwrap_or(shortest))
}

/// Whether `prefix` ends with a timestamp. k3s and RKE2 put timestamps, and therefore colons, in
/// their static key names: `aescbckey-2026-01-02T03:04:05+01:00`.
fn ends_with_timestamp(prefix: &str) -> bool {
    let shape = prefix.replace(|c: char| c.is_ascii_digit(), "0").replace('+', "-");
    shape.ends_with("T00:00:00Z") || shape.ends_with("T00:00:00-00:00")
}

// === impl Kms ===

impl Kms<'_> {
    /// Identifies the key that encrypted the DEK. Returns `None` if the value is corrupt or was
    /// written by an unknown plugin.
    pub fn origin(&self) -> Option<Origin<'_>> {
        let Body { key_id, ciphertext, annotations } = self.body.as_ref()?;
        let has_bao_annotation = annotations.contains_key(BAO_ANNOTATION);
        let (kek, parts) = match Format::detect(ciphertext, key_id, has_bao_annotation)? {
            Format::Named { kek, parts } => (Some(kek), Some(parts)),
            Format::Bare(parts) => {
                let annotated = annotations.get(KEK_ANNOTATION);
                (annotated.and_then(|kek| std::str::from_utf8(kek).ok()), Some(parts))
            }
            Format::BaoKmsProvider => (None, None),
        };
        let uses_local_key = parts.is_some_and(Parts::is_local);
        Some(Origin { kek, version: parts.and_then(Parts::version_number), uses_local_key })
    }
}

// === impl Body ===

impl Body {
    fn parse(bytes: &[u8], api: Api) -> Option<Self> {
        let body = match api {
            Api::V1 => {
                let (length, rest) = bytes.split_first_chunk::<2>()?;
                let ciphertext = rest.get(..usize::from(u16::from_be_bytes(*length)))?.to_vec();
                Self { ciphertext, ..Self::default() }
            }
            Api::V2 => Self::decode(bytes).ok()?,
        };
        (!body.ciphertext.is_empty()).then_some(body)
    }
}
