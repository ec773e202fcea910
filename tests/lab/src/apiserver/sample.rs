//! Generates stored values in kube-apiserver's format; the encrypted content is random filler.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use prost::Message as _;

use super::v2::{EncryptedObject, SEED};

/// The size of an object. Most Secrets are smaller, but Helm release Secrets are larger.
const OBJECT: usize = 2_048;

/// Returns the etcd key and value of object number `n`. Objects cycle through four kinds: KMS v2
/// Secrets under `kube-2026`, KMS v2 Secrets under `kube-2025`, KMS v1 Secrets under `kube-2025`,
/// and unencrypted Pods.
pub fn object(n: usize) -> (String, Vec<u8>) {
    let wrapped = |kek: &str| format!("{kek}:v1:{}", BASE64_STANDARD.encode([n as u8; 60]));
    let data = vec![n as u8; OBJECT];
    let v2 = |kek: &str| {
        let key_id = format!("{kek}:v1:0123456789abcdef");
        v2(&data, &key_id, wrapped(kek).into_bytes())
    };
    let (resource, value) = match n % 4 {
        0 => ("secrets", v2("kube-2026")),
        1 => ("secrets", v2("kube-2025")),
        2 => ("secrets", [v1("vault", &wrapped("kube-2025")), data].concat()),
        _ => ("pods", data),
    };
    (format!("/registry/{resource}/namespace-{:03}/object-{n:08}", n % 500), value)
}

/// A KMS v2 value of the provider `vault`, whose encrypted seed is `ciphertext`.
pub fn v2(data: &[u8], key_id: &str, ciphertext: Vec<u8>) -> Vec<u8> {
    let kek = key_id.split(':').next().unwrap_or_default();
    let object = EncryptedObject {
        encrypted_data: data.to_vec(),
        key_id: key_id.to_owned(),
        encrypted_dek_source: ciphertext,
        annotations: [("kek.vault-kms-proxy.io".to_owned(), kek.into())].into(),
        encrypted_dek_source_type: SEED,
    };
    [b"k8s:enc:kms:v2:vault:".to_vec(), object.encode_to_vec()].concat()
}

/// The beginning of a KMS v1 value, up to the encrypted object.
pub fn v1(provider: &str, ciphertext: &str) -> Vec<u8> {
    let length = (ciphertext.len() as u16).to_be_bytes();
    let prefix = format!("k8s:enc:kms:v1:{provider}:");
    [prefix.as_bytes(), &length, ciphertext.as_bytes()].concat()
}
