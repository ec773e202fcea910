//! A model of how kube-apiserver uses a KMS plugin: its checks, its caches and its storage format.
//!
//! The model follows kube-apiserver's rules and shares no code with the daemon, so that it finds
//! the daemon's mistakes. A [`v1::Server`] or [`v2::Server`] models one KMS provider of a
//! kube-apiserver process; `restart()` drops its caches.
//!
//! The key loss tests use the model because it restarts instantly. To test any other behavior of
//! kube-apiserver, use a real one: see [`Kubernetes`](crate::Kubernetes).

use std::collections::{BTreeMap, HashMap};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf;

use crate::{Context, Error, Result};

pub mod sample;
pub mod v1;
pub mod v2;

/// A model of etcd: stored values by key. Several servers can share it.
pub type Store = BTreeMap<String, Vec<u8>>;

/// A decrypted object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// The plaintext.
    pub value: Vec<u8>,
    /// Whether writing the object again would encrypt it with a different key.
    pub stale: bool,
}

/// Decrypted data encryption keys (DEKs) and seeds, indexed by their ciphertext.
type KeyCache = HashMap<Vec<u8>, Vec<u8>>;

const NONCE: usize = 12;
const INFO: usize = 32;
const KEY: usize = 32;

// === AES-GCM as kube-apiserver uses it ===

/// Returns nonce, ciphertext and tag.
fn seal(key: &[u8], value: &[u8], etcd_key: &str) -> Result<Vec<u8>> {
    let nonce: [u8; NONCE] = random()?;
    let mut sealed = value.to_vec();
    gcm(key)?
        .seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(etcd_key.as_bytes()),
            &mut sealed,
        )
        .map_err(|_| Error::new("AES-GCM cannot seal"))?;
    Ok([nonce.as_slice(), &sealed].concat())
}

fn open(key: &[u8], stored: &[u8], etcd_key: &str) -> Result<Vec<u8>> {
    let (nonce, sealed) =
        stored.split_first_chunk::<NONCE>().context("the stored data is too short for a nonce")?;
    let mut sealed = sealed.to_vec();
    let opened = gcm(key)?
        .open_in_place(
            Nonce::assume_unique_for_key(*nonce),
            Aad::from(etcd_key.as_bytes()),
            &mut sealed,
        )
        .map_err(|_| Error::new(format!("{etcd_key} cannot be decrypted with its DEK")))?;
    Ok(opened.to_vec())
}

fn gcm(key: &[u8]) -> Result<LessSafeKey> {
    let unbound = UnboundKey::new(&AES_256_GCM, key);
    let message = || format!("a DEK of {} bytes instead of {KEY}", key.len());
    unbound.map(LessSafeKey::new).map_err(|_| Error::new(message()))
}

/// HKDF-Expand without Extract: the seed is the pseudorandom key.
fn expand(seed: &[u8], info: &[u8]) -> Result<[u8; KEY]> {
    let mut key = [0; KEY];
    let failed = |_| Error::new("HKDF cannot expand the seed");
    hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, seed)
        .expand(&[info], hkdf::HKDF_SHA256)
        .map_err(failed)?
        .fill(&mut key)
        .map_err(failed)?;
    Ok(key)
}

fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| Error::new("no random bytes"))?;
    Ok(bytes)
}

fn stored<'a>(store: &'a Store, etcd_key: &str) -> Result<&'a [u8]> {
    store.get(etcd_key).map(Vec::as_slice).context(format!("etcd has no {etcd_key}"))
}

fn without_prefix<'a>(stored: &'a [u8], etcd_key: &str, prefix: &str) -> Result<&'a [u8]> {
    let message = || format!("{etcd_key} is not stored under {prefix}");
    stored.strip_prefix(prefix.as_bytes()).context(message())
}
