//! Builds and parses the JSON of Transit requests and responses.
//!
//! A parser's error is a noun phrase that completes "the endpoint returned …". It never quotes the
//! response, which may contain secrets.
//!
//! Each item in a batch has its own `key_version`, because Vault ignores a top-level `key_version`.
//! Each item also has a `reference`, which Vault and OpenBao echo in the item's result. If a
//! response has references, the references must be in the same order as the items. Without this
//! check, a Kubernetes object could get another object's data encryption key. Vault before 1.13
//! does not echo references, but returns the results in the order of the items.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{KeyMetadata, VaultCiphertext};
use crate::clock::UnixSeconds;
use crate::secret::Plaintext;
use crate::vault::Verb;

/// One operation on a Transit key. Concurrent operations of the same type can share a batch.
pub(super) trait Item: Send + Sync + 'static {
    /// The result of the operation.
    type Output: Clone + Send + 'static;
    const VERB: Verb;
    /// The operation in the URL path.
    const OPERATION: &'static str;

    /// Builds the request body, or one entry of `batch_input`. `Null` if the operation has no
    /// input, in which case all callers share one request.
    fn input(&self) -> Value;

    /// Parses the `data` of a response, or one entry of `batch_results`.
    ///
    /// # Errors
    /// Describes what is wrong with `data`, without quoting it.
    fn output(&self, data: &Value) -> Result<Self::Output, String>;
}

/// Encrypts a plaintext.
pub(super) struct Encrypt {
    pub(super) plaintext: Plaintext,
    /// The version to encrypt with. `None` means the latest version.
    pub(super) version: Option<u32>,
}

/// Fetches the key's metadata.
pub(super) struct ReadKey;

/// The length of an HMAC-SHA256, in bytes.
const HMAC_LENGTH: usize = 32;

// === impl Item ===

impl Item for Encrypt {
    type Output = VaultCiphertext;
    const VERB: Verb = Verb::Encrypt;
    const OPERATION: &'static str = "encrypt";

    fn input(&self) -> Value {
        let mut input = json!({ "plaintext": STANDARD.encode(self.plaintext.expose()) });
        if let Some(version) = self.version {
            input["key_version"] = version.into();
        }
        input
    }

    fn output(&self, data: &Value) -> Result<VaultCiphertext, String> {
        ciphertext(data, self.version)
    }
}

/// Decrypts the ciphertext.
impl Item for VaultCiphertext {
    type Output = Plaintext;
    const VERB: Verb = Verb::Decrypt;
    const OPERATION: &'static str = "decrypt";

    fn input(&self) -> Value {
        json!({ "ciphertext": self.to_vault() })
    }

    fn output(&self, data: &Value) -> Result<Plaintext, String> {
        plaintext(data)
    }
}

impl Item for ReadKey {
    type Output = KeyMetadata;
    const VERB: Verb = Verb::ReadKey;
    const OPERATION: &'static str = "keys";

    fn input(&self) -> Value {
        Value::Null
    }

    fn output(&self, data: &Value) -> Result<KeyMetadata, String> {
        key_metadata(data)
    }
}

/// Builds the body of a batch request. `tag` is the prefix of each item's `reference`, and must be
/// unique to the batch.
pub(super) fn batch_request(inputs: impl Iterator<Item = Value>, tag: &str) -> Value {
    let inputs = inputs.enumerate().map(|(index, mut input)| {
        input["reference"] = reference(tag, index).into();
        input
    });
    json!({ "batch_input": inputs.collect::<Vec<_>>() })
}

fn reference(tag: &str, index: usize) -> String {
    format!("{tag}-{index}")
}

/// Returns the results of the batch with this `tag` and `count` items, in the order of the items.
pub(crate) fn batch_results<'a>(
    data: &'a Value,
    tag: &str,
    count: usize,
) -> Result<&'a [Value], String> {
    let results = data["batch_results"].as_array().ok_or("no batch results")?;
    if results.len() != count {
        return Err(format!("{} results for a batch of {count}", results.len()));
    }
    let has_references = results.iter().any(|result| !result["reference"].is_null());
    let is_in_order =
        |(index, result): (usize, &Value)| result["reference"] == reference(tag, index);
    if has_references && !results.iter().enumerate().all(is_in_order) {
        return Err("batch results whose references do not match the request".to_owned());
    }
    Ok(results)
}

/// Parses a ciphertext. If `requested` is set, the ciphertext must have that key version. The
/// caller verifies the ciphertext by decrypting it.
pub(crate) fn ciphertext(data: &Value, requested: Option<u32>) -> Result<VaultCiphertext, String> {
    let text = data["ciphertext"].as_str().ok_or("no ciphertext")?;
    let ciphertext = VaultCiphertext::parse(text)
        .ok_or("a ciphertext that is not of the form vault:vN:<base64>")?;
    let version = ciphertext.version();
    match requested.filter(|requested| *requested != version) {
        Some(requested) => Err(format!(
            "a ciphertext of key version {version} although version {requested} was requested"
        )),
        None => Ok(ciphertext),
    }
}

/// Parses a plaintext. An empty plaintext is an error.
pub(crate) fn plaintext(data: &Value) -> Result<Plaintext, String> {
    decode_base64(data["plaintext"].as_str().ok_or("no plaintext")?)
}

/// Parses an HMAC-SHA256 of the form `vault:vN:<base64>`.
pub(crate) fn hmac(data: &Value, version: u32) -> Result<Plaintext, String> {
    let text = data["hmac"].as_str().ok_or("no HMAC")?;
    let prefix = format!("vault:v{version}:");
    let payload = text.strip_prefix(&prefix).ok_or("an HMAC from a different key version")?;
    let hmac = decode_base64(payload)?;
    if hmac.len() != HMAC_LENGTH {
        return Err(format!("an HMAC that is not {HMAC_LENGTH} bytes long"));
    }
    Ok(hmac)
}

fn decode_base64(encoded: &str) -> Result<Plaintext, String> {
    let bytes = STANDARD.decode(encoded).map_err(|_| "a plaintext that is not base64")?;
    if bytes.is_empty() { Err("an empty plaintext".to_owned()) } else { Ok(Plaintext::new(bytes)) }
}

/// Parses and validates a key's metadata.
pub(crate) fn key_metadata(data: &Value) -> Result<KeyMetadata, String> {
    let key = KeyMetadata::deserialize(data).map_err(|_| "no key metadata")?;
    // Some types have no list of versions. Accept them here, so that the caller can report the type
    // as unsupported.
    let lists_versions = !matches!(key.key_type.as_str(), "hmac" | "managed_key");
    if key.versions.is_empty() && !key.soft_deleted && lists_versions {
        return Err("key metadata without a version".to_owned());
    }
    if !key.is_external() && key.versions.values().any(|created| created.0 < 0) {
        return Err("key metadata without creation times".to_owned());
    }
    Ok(key)
}

/// Deserializes the `keys` field of a key's metadata into versions and their creation times.
pub(super) fn versions<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<u32, UnixSeconds>, D::Error> {
    let versions = BTreeMap::<u32, Value>::deserialize(deserializer)?;
    let with_creation_time = |(number, version): (u32, Value)| {
        let created = match &version {
            Value::Number(created) => created.as_i64(),
            // If the key is in an HSM or another KMS, each version has a name instead of a creation
            // time.
            Value::String(name) => Some(pseudo_creation_time(name)),
            // Only asymmetric keys list their versions as objects. The daemon never encrypts with
            // such a key, so the creation time is not needed.
            Value::Object(_) => Some(0),
            _ => None,
        };
        let created = created.filter(|_| number > 0).map(UnixSeconds);
        Ok((number, created.ok_or_else(|| D::Error::custom("a version without a time"))?))
    };
    versions.into_iter().map(with_creation_time).collect()
}

/// Derives a stand-in creation time from a version's name, for keys that have no creation times.
/// The result is negative, so it cannot collide with a real time. KMS v2 key IDs are derived from
/// the result, so this function must never change.
fn pseudo_creation_time(name: &str) -> i64 {
    let hash = Sha256::digest(name.as_bytes());
    hash.first_chunk().map_or(0, |hash| i64::from_be_bytes(*hash)) | i64::MIN
}

/// Parses the token's capabilities on `path`.
pub(crate) fn capabilities(data: &Value, path: &str) -> Result<Vec<String>, String> {
    let capabilities = data.get(path).unwrap_or(&data["capabilities"]);
    Vec::deserialize(capabilities).map_err(|_| "no capabilities for the path".to_owned())
}

#[cfg(test)]
mod tests;
