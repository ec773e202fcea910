//! The JSON of Transit requests and answers. The errors do not quote the answer.
//!
//! Each item of a batch has its own `key_version`, because Vault ignores a common one for the whole
//! batch. Each item also has a `reference`, which Vault and OpenBao repeat in the item's result. If
//! an answer has references, they must be in the order of the items. Without this check, a
//! Kubernetes object could get the data key of another one. Vault before 1.13 does not repeat
//! references; its results have the same order as the items.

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

/// What a caller requests of a key. Requests that arrive at the same time can share a batch.
pub(super) trait Item: Send + Sync + 'static {
    /// What the caller gets.
    type Output: Clone + Send + 'static;
    const VERB: Verb;
    /// The operation in the URL path.
    const OPERATION: &'static str;

    /// The body of the request, or an item of a batch. `Null` if all callers request the same.
    fn input(&self) -> Value;

    /// Reads the `data` of an answer, or the result of an item of a batch.
    ///
    /// # Errors
    /// What is wrong with it, without quoting it.
    fn output(&self, data: &Value) -> Result<Self::Output, String>;
}

pub(super) struct Encrypt {
    pub(super) plaintext: Plaintext,
    /// The version to encrypt with. `None` means the newest one.
    pub(super) version: Option<u32>,
}

/// Reads the key's metadata.
pub(super) struct ReadKey;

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

/// The body of a batch. Each one needs a unique `tag`.
pub(super) fn batch_request(inputs: impl Iterator<Item = Value>, tag: &str) -> Value {
    let inputs = inputs.enumerate().map(|(place, mut input)| {
        input["reference"] = reference(tag, place).into();
        input
    });
    json!({ "batch_input": inputs.collect::<Vec<_>>() })
}

fn reference(tag: &str, place: usize) -> String {
    format!("{tag}-{place}")
}

/// Reads the results of the batch with this `tag` and `count` items, in the order of the items.
pub(crate) fn batch_results<'a>(
    data: &'a Value,
    tag: &str,
    count: usize,
) -> Result<&'a [Value], String> {
    let results = data["batch_results"].as_array().ok_or("no results of a batch")?;
    if results.len() != count {
        return Err(format!("{} results to a batch of {count}", results.len()));
    }
    let has_references = results.iter().any(|result| !result["reference"].is_null());
    let is_in_place =
        |(place, result): (usize, &Value)| result["reference"] == reference(tag, place);
    if has_references && !results.iter().enumerate().all(is_in_place) {
        return Err("a batch's results with other references than its items".to_owned());
    }
    Ok(results)
}

/// Reads a ciphertext. It must have the version `pinned`, if one was requested. The caller decrypts
/// it to verify the plaintext.
pub(crate) fn ciphertext(data: &Value, pinned: Option<u32>) -> Result<VaultCiphertext, String> {
    let text = data["ciphertext"].as_str().ok_or("no ciphertext")?;
    let ciphertext = VaultCiphertext::parse(text)
        .ok_or("a ciphertext that is not of the form vault:vN:<base64>")?;
    let version = ciphertext.version();
    match pinned.filter(|pinned| *pinned != version) {
        Some(pinned) => Err(format!(
            "a ciphertext of key version {version} although version {pinned} was asked for"
        )),
        None => Ok(ciphertext),
    }
}

/// Reads a plaintext. An empty one is an error.
pub(crate) fn plaintext(data: &Value) -> Result<Plaintext, String> {
    decoded(data["plaintext"].as_str().ok_or("no plaintext")?)
}

/// Reads an HMAC with SHA-256. It has the form `vault:vN:<base64>`.
pub(crate) fn hmac(data: &Value, version: u32) -> Result<Plaintext, String> {
    let hmac = data["hmac"].as_str().ok_or("no HMAC")?;
    let payload = hmac.strip_prefix(&format!("vault:v{version}:"));
    let hmac = decoded(payload.ok_or("an HMAC of another key version")?)?;
    if hmac.len() == 32 { Ok(hmac) } else { Err("an HMAC that has not 32 bytes".to_owned()) }
}

fn decoded(encoded: &str) -> Result<Plaintext, String> {
    let bytes = STANDARD.decode(encoded).map_err(|_| "a plaintext that is not base64")?;
    if bytes.is_empty() { Err("an empty plaintext".to_owned()) } else { Ok(Plaintext::new(bytes)) }
}

pub(crate) fn key_metadata(data: &Value) -> Result<KeyMetadata, String> {
    let key = KeyMetadata::deserialize(data).map_err(|_| "no key metadata")?;
    // An HMAC key has no list of versions. The caller rejects it because of its type.
    if key.versions.is_empty() && !key.soft_deleted && key.key_type != "hmac" {
        return Err("key metadata without a version".to_owned());
    }
    if !key.is_external() && key.versions.values().any(|created| created.0 < 0) {
        return Err("key metadata without creation times".to_owned());
    }
    Ok(key)
}

/// Reads the versions in the metadata of a key, with their creation times.
pub(super) fn versions<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<u32, UnixSeconds>, D::Error> {
    let versions = BTreeMap::<u32, Value>::deserialize(deserializer)?.into_iter();
    let versions = versions.map(|(number, version)| {
        let created = match &version {
            Value::Number(created) => created.as_i64(),
            // A key in an HSM or another KMS has a name instead.
            Value::String(name) => Some(named(name)),
            // Asymmetric keys never encrypt here, so their time is not needed.
            Value::Object(_) => Some(0),
            _ => None,
        };
        let created = created.filter(|_| number > 0).map(UnixSeconds);
        Ok((number, created.ok_or_else(|| D::Error::custom("a version without a time"))?))
    });
    versions.collect()
}

/// Identifies a version without a creation time by its name: a negative time, which no other version
/// has. It is part of key_ids, so it must never change.
fn named(name: &str) -> i64 {
    let hash = Sha256::digest(name.as_bytes());
    hash.first_chunk().map_or(0, |hash| i64::from_be_bytes(*hash)) | i64::MIN
}

/// Reads what the token may do on `path`.
pub(crate) fn capabilities(data: &Value, path: &str) -> Result<Vec<String>, String> {
    let of_path = data.get(path).unwrap_or(&data["capabilities"]);
    Vec::deserialize(of_path).map_err(|_| "no capabilities for the path".to_owned())
}

#[cfg(test)]
mod tests;
