//! A model of a KMS v2 provider. kube-apiserver generates one seed per key_id and sends it to the
//! plugin to be encrypted. It derives a data encryption key (DEK) for each object from that seed.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;
use tokio::time::Instant;

use super::{
    INFO, KEY, KeyCache, Object, Store, expand, open, random, seal, stored, without_prefix,
};
use crate::kms;
use crate::proto::v2::{DecryptRequest, EncryptResponse, StatusResponse};
use crate::{Context, Result, fail};

/// How long kube-apiserver keeps writing after the last successful Status call.
pub const SEED_VALIDITY: Duration = Duration::from_secs(3 * 60);

const MAX_KEY_ID: usize = 1024;
const MAX_CIPHERTEXT: usize = 1024;
const MAX_ANNOTATIONS: usize = 32 * 1024;

/// The type of the encrypted value: a seed.
pub(super) const SEED: i32 = 1;

/// A kube-apiserver with a KMS v2 provider.
#[derive(Debug)]
pub struct Server {
    kms: kms::V2,
    provider: String,
    state: Option<State>,
    seeds: KeyCache,
}

/// The seed for new objects.
#[derive(Debug)]
struct State {
    encrypted: EncryptResponse,
    seed: Vec<u8>,
    uses_until: Instant,
}

/// The stored object after the prefix (kube-apiserver's `EncryptedObject` message).
#[derive(Clone, PartialEq, Message)]
pub struct EncryptedObject {
    /// Info, nonce, ciphertext and tag.
    #[prost(bytes = "vec", tag = "1")]
    pub encrypted_data: Vec<u8>,
    /// The key_id that Encrypt returned.
    #[prost(string, tag = "2")]
    pub key_id: String,
    /// The encrypted seed.
    #[prost(bytes = "vec", tag = "3")]
    pub encrypted_dek_source: Vec<u8>,
    /// The annotations that Encrypt returned.
    #[prost(btree_map = "string, bytes", tag = "4")]
    pub annotations: BTreeMap<String, Vec<u8>>,
    /// Always 1, which means that the DEK is derived from a seed. Kubernetes 1.27 and earlier did
    /// not use a seed.
    #[prost(int32, tag = "5")]
    pub encrypted_dek_source_type: i32,
}

// === impl Server ===

impl Server {
    /// Models a newly started kube-apiserver. `provider` is the name in the
    /// EncryptionConfiguration.
    pub fn new(kms: kms::V2, provider: &str) -> Self {
        Self { kms, provider: provider.to_owned(), state: None, seeds: KeyCache::default() }
    }

    /// The prefix of every stored value.
    pub fn prefix(&self) -> String {
        format!("k8s:enc:kms:v2:{}:", self.provider)
    }

    /// Switches to another connection, for example after a restart of the plugin.
    pub fn connect(&mut self, kms: kms::V2) {
        self.kms = kms;
    }

    /// Clears all state in memory, as a restart does.
    pub fn restart(&mut self) {
        self.state = None;
        self.seeds.clear();
    }

    /// The key_id of new objects.
    pub fn key_id(&self) -> Option<&str> {
        self.state.as_ref().map(|state| state.encrypted.key_id.as_str())
    }

    /// The encrypted seed of new objects.
    pub fn encrypted_seed(&self) -> Option<&[u8]> {
        self.state.as_ref().map(|state| state.encrypted.ciphertext.as_slice())
    }

    /// Calls Status, as kube-apiserver does at startup and every minute. If the key_id has changed,
    /// generates a new seed and calls Encrypt. Returns the key_id.
    pub async fn probe(&mut self) -> Result<String> {
        let status = self.kms.status().await.context("KMS v2 Status")?;
        check_status(&status)?;
        let uses_until = Instant::now() + SEED_VALIDITY;
        match &mut self.state {
            Some(state) if state.encrypted.key_id == status.key_id => state.uses_until = uses_until,
            _ => {
                let (seed, encrypted) = self.new_seed(&status.key_id).await?;
                self.seeds.insert(encrypted.ciphertext.clone(), seed.clone());
                self.state = Some(State { encrypted, seed, uses_until });
            }
        }
        Ok(status.key_id)
    }

    async fn new_seed(&self, key_id: &str) -> Result<(Vec<u8>, EncryptResponse)> {
        let seed = random::<KEY>()?.to_vec();
        let encrypted = self.kms.encrypt(&seed, &uid()?).await.context("KMS v2 Encrypt")?;
        check_encrypted(&encrypted, key_id)?;
        Ok((seed, encrypted))
    }

    /// Writes an object with the current seed. The first write calls [`Server::probe`].
    pub async fn write(&mut self, store: &mut Store, etcd_key: &str, value: &[u8]) -> Result {
        if self.state.is_none() {
            self.probe().await?;
        }
        let state = self.state.as_ref().context("there was no successful probe")?;
        if Instant::now() > state.uses_until {
            fail!("{etcd_key}: no good Status for {SEED_VALIDITY:?}; writes are rejected");
        }
        let info: [u8; INFO] = random()?;
        let sealed = seal(&expand(&state.seed, &info)?, value, etcd_key)?;
        let object = EncryptedObject {
            encrypted_data: [info.as_slice(), &sealed].concat(),
            key_id: state.encrypted.key_id.clone(),
            encrypted_dek_source: state.encrypted.ciphertext.clone(),
            annotations: state.encrypted.annotations.clone().into_iter().collect(),
            encrypted_dek_source_type: SEED,
        };
        let stored = [self.prefix().as_bytes(), &object.encode_to_vec()].concat();
        store.insert(etcd_key.to_owned(), stored);
        Ok(())
    }

    /// Reads an object and calls Decrypt if its seed is not cached. The object is stale if its
    /// key_id is not the current one.
    pub async fn read(&mut self, store: &Store, etcd_key: &str) -> Result<Object> {
        let object = self.stored_object(store, etcd_key)?;
        let source = &object.encrypted_dek_source;
        let seed = match self.seeds.get(source) {
            Some(seed) => seed.clone(),
            None => {
                let request = DecryptRequest {
                    ciphertext: source.clone(),
                    uid: uid()?,
                    key_id: object.key_id.clone(),
                    annotations: object.annotations.clone().into_iter().collect(),
                };
                let seed = self.kms.decrypt_request(request).await;
                let seed = seed.context(format!("{etcd_key}: KMS v2 Decrypt"))?;
                self.seeds.insert(source.clone(), seed.clone());
                seed
            }
        };
        let parts = object.encrypted_data.split_first_chunk::<INFO>();
        let (info, sealed) = parts.context(format!("{etcd_key}: too short for its info"))?;
        let value = open(&expand(&seed, info)?, sealed, etcd_key)?;
        Ok(Object { value, stale: self.key_id() != Some(object.key_id.as_str()) })
    }

    /// Parses a stored object without decrypting it.
    pub fn stored_object(&self, store: &Store, etcd_key: &str) -> Result<EncryptedObject> {
        let body = without_prefix(stored(store, etcd_key)?, etcd_key, &self.prefix())?;
        let object = EncryptedObject::decode(body)
            .context(format!("{etcd_key} is not in the format of KMS v2"))?;
        check_object(&object).context(etcd_key)?;
        Ok(object)
    }
}

/// A random UUID, as kube-apiserver sends it.
fn uid() -> Result<String> {
    let number = u128::from_be_bytes(random()?);
    let hex = format!("{number:032x}");
    Ok([&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"))
}

// === kube-apiserver's checks ===

/// Checks a Status response as kube-apiserver does.
fn check_status(status: &StatusResponse) -> Result {
    if !matches!(status.version.as_str(), "v2" | "v2beta1") {
        fail!("Status: version is {:?}, not v2 or v2beta1", status.version);
    }
    if status.healthz != "ok" {
        fail!("Status: healthz is {:?}, not \"ok\"", status.healthz);
    }
    check_key_id(&status.key_id).context("Status")
}

/// Checks an Encrypt response as kube-apiserver does. `key_id` is the value from the last Status
/// call.
fn check_encrypted(response: &EncryptResponse, key_id: &str) -> Result {
    if response.key_id != key_id {
        fail!("Encrypt returned key_id {:?}, but Status reported {key_id:?}", response.key_id);
    }
    check_ciphertext(&response.ciphertext).context("Encrypt")?;
    check_annotations(response.annotations.iter()).context("Encrypt")
}

fn check_object(object: &EncryptedObject) -> Result {
    if object.encrypted_data.is_empty() {
        fail!("the stored object is empty");
    }
    check_ciphertext(&object.encrypted_dek_source)?;
    check_key_id(&object.key_id)?;
    check_annotations(object.annotations.iter())
}

fn check_ciphertext(ciphertext: &[u8]) -> Result {
    match ciphertext.len() {
        1..=MAX_CIPHERTEXT => Ok(()),
        length => fail!("a ciphertext of {length} bytes; 1 to {MAX_CIPHERTEXT} are allowed"),
    }
}

fn check_key_id(key_id: &str) -> Result {
    match key_id.len() {
        1..=MAX_KEY_ID => Ok(()),
        length => fail!("a key_id of {length} bytes; 1 to {MAX_KEY_ID} are allowed"),
    }
}

fn check_annotations<'a>(annotations: impl Iterator<Item = (&'a String, &'a Vec<u8>)>) -> Result {
    let mut size = 0;
    for (name, value) in annotations {
        if !is_qualified_name(name) {
            fail!("annotation {name:?} is not a lower-case domain name with at least two labels");
        }
        size += name.len() + value.len();
    }
    if size > MAX_ANNOTATIONS {
        fail!("annotations of {size} bytes; {MAX_ANNOTATIONS} are allowed");
    }
    Ok(())
}

fn is_qualified_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    name.len() <= 253 && name.contains('.') && name.split('.').all(is_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encrypted(ciphertext: usize, annotation: &str, size: usize) -> EncryptResponse {
        let annotations = [(annotation.to_owned(), vec![0; size])].into();
        EncryptResponse { ciphertext: vec![1; ciphertext], key_id: "k".to_owned(), annotations }
    }

    fn status(version: &str, healthz: &str, key_id: usize) -> StatusResponse {
        let version = version.to_owned();
        let healthz = healthz.to_owned();
        StatusResponse { version, healthz, key_id: "k".repeat(key_id) }
    }

    #[test]
    fn responses_that_kube_apiserver_rejects_are_errors() {
        check_encrypted(&encrypted(1024, "kek.vault-kms-proxy.io", 4), "k").unwrap();
        check_encrypted(&encrypted(1, "a.io", 1), "another").unwrap_err();
        for (ciphertext, annotation, size) in [
            (0, "a.io", 1),
            (1025, "a.io", 1),
            (1, "nodots", 1),
            (1, "Upper.io", 1),
            (1, "a..b", 1),
            (1, "a.io", 32 * 1024),
        ] {
            check_encrypted(&encrypted(ciphertext, annotation, size), "k").unwrap_err();
        }
        check_status(&status("v2", "ok", 1024)).unwrap();
        for (version, healthz, key_id) in
            [("v1", "ok", 1), ("v2", "vault is away", 1), ("v2", "ok", 0), ("v2", "ok", 1025)]
        {
            check_status(&status(version, healthz, key_id)).unwrap_err();
        }
    }
}
