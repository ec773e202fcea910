//! Parses the values that kube-apiserver stores in etcd.
//!
//! [`Value::parse`] splits the bytes. [`Kms::origin`] returns which KEK encrypted the data key.
//! Nothing is decrypted here.
//!
//! | prefix | content |
//! |---|---|
//! | `k8s:enc:kms:v1:<provider>:` | length of the encrypted data key (2 bytes), data key, object |
//! | `k8s:enc:kms:v2:<provider>:` | protobuf: data key, object, key_id and annotations |
//! | `k8s:enc:aescbc:v1:<key>:` and similar | object; its key is in the EncryptionConfiguration |
//! | none | an object in protobuf (`k8s` and a zero byte) or JSON, not encrypted |

use std::collections::HashMap;

use prost::Message as _;

use crate::keyring::KEK_ANNOTATION;
use crate::keyring::envelope::{BAO_ANNOTATION, Parts, Written};

#[cfg(test)]
mod tests;

/// The prefix of all encrypted values.
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// How many bytes of a value are searched for the end of its prefix.
const MAX_PREFIX: usize = 512;

/// A value in etcd, split into its parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// Encrypted with a data key that a KMS plugin has encrypted.
    Kms(Kms<'a>),
    /// Encrypted with a key in the EncryptionConfiguration.
    Local {
        /// The provider: `aescbc`, `aesgcm` or `secretbox`.
        provider: &'a str,
        /// The name of the key in the EncryptionConfiguration.
        key: &'a str,
    },
    /// Without the prefix of encrypted values. The provider `identity` writes objects like this.
    Plain,
    /// It has the prefix of encrypted values, but no format that kube-apiserver writes.
    Unknown,
}

/// A value that was encrypted through a KMS plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kms<'a> {
    /// The name of the provider in the EncryptionConfiguration.
    pub provider: &'a str,
    /// The version of the KMS API.
    pub api: Api,
    /// The content after the prefix. `None` if it is damaged.
    pub body: Option<Body>,
}

/// What a KMS plugin needs to decrypt the data key. With KMS v2, these are fields of the protobuf
/// message `EncryptedObject`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Body {
    /// The key_id from the plugin. Empty for KMS v1.
    #[prost(string, tag = "2")]
    pub key_id: String,
    /// The encrypted data key or seed. The plugin can decrypt it.
    #[prost(bytes = "vec", tag = "3")]
    pub ciphertext: Vec<u8>,
    /// The annotations from the plugin. None for KMS v1.
    #[prost(map = "string, bytes", tag = "4")]
    pub annotations: HashMap<String, Vec<u8>>,
}

/// The version of the API between kube-apiserver and a KMS plugin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Api {
    V1,
    V2,
}

/// Which key encrypted a data key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin<'a> {
    /// The name of the KEK, if the value contains it.
    pub kek: Option<&'a str>,
    /// The version of the Transit key.
    pub version: Option<u32>,
    /// Whether a local key made it.
    pub is_local: bool,
}

// === impl Value ===

impl<'a> Value<'a> {
    /// Splits `stored` into its parts. `known` are the prefixes in the EncryptionConfiguration, if there is one.
    pub fn parse(stored: &'a [u8], known: &[String]) -> Self {
        if !stored.starts_with(ENCRYPTED) {
            return Self::Plain;
        }
        // The format is `k8s:enc:<provider>:<version>:<name>:<content>`, but the name may contain colons.
        let colons = (0..stored.len().min(MAX_PREFIX)).filter(|at| stored[*at] == b':').skip(4);
        let mut ends = colons
            .map_while(|at| Some((str::from_utf8(&stored[..at]).ok()?, &stored[at + 1..])))
            .peekable();
        let Some(&shortest) = ends.peek() else { return Self::Unknown };
        let is_whole = |(prefix, body): &(&str, &[u8])| match prefix.starts_with("k8s:enc:kms:v1:")
        {
            true => body.first() < Some(&b' '), // the length of the data key follows
            false => known.iter().any(|it| it == prefix) || ends_with_time(prefix),
        };
        let (prefix, body) = ends.find(is_whole).unwrap_or(shortest);
        let [_, _, kind, version, name] = prefix.splitn(5, ':').collect::<Vec<_>>()[..] else {
            return Self::Unknown;
        };
        let kms = |api| Self::Kms(Kms { provider: name, api, body: Body::parse(body, api) });
        match (kind, version) {
            ("kms", "v1") => kms(Api::V1),
            ("kms", "v2") => kms(Api::V2),
            ("aescbc" | "aesgcm" | "secretbox", "v1") => Self::Local { provider: kind, key: name },
            _ => Self::Unknown,
        }
    }
}

/// Whether it ends as the keys of k3s and RKE2 do: `aescbckey-2026-01-02T03:04:05+01:00`.
fn ends_with_time(prefix: &str) -> bool {
    let shape = prefix.replace(|c: char| c.is_ascii_digit(), "0").replace('+', "-");
    shape.ends_with("T00:00:00Z") || shape.ends_with("T00:00:00-00:00")
}

// === impl Kms ===

impl Kms<'_> {
    /// Which key encrypted the data key. `None` if the value is damaged, or if no known plugin
    /// wrote it.
    pub fn origin(&self) -> Option<Origin<'_>> {
        let Body { key_id, ciphertext, annotations } = self.body.as_ref()?;
        let has_bao_annotation = annotations.contains_key(BAO_ANNOTATION);
        let (kek, parts) = match Written::recognise(ciphertext, key_id, has_bao_annotation)? {
            Written::Named { kek, parts } => (Some(kek), Some(parts)),
            Written::Bare(parts) => {
                let annotated = annotations.get(KEK_ANNOTATION);
                (annotated.and_then(|kek| std::str::from_utf8(kek).ok()), Some(parts))
            }
            Written::BaoKmsProvider => (None, None),
        };
        let is_local = parts.is_some_and(Parts::is_local);
        Some(Origin { kek, version: parts.and_then(Parts::number), is_local })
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
