//! Computes the key_id that identifies a version of a key encryption key (KEK). A key_id has the
//! form `<name>:vN:<16 hex digits>`. kube-apiserver stores key_ids and compares them to detect a
//! key rotation.
//!
//! The key_id depends only on the configuration and on Vault's metadata, so every control plane
//! node reports the same one. A recreated key has a different creation time, so its first version
//! does not get the same key_id as the first version of the original key.
//!
//! The key_id also depends on whether Vault or a local key encrypts (see [`super::outage`]). As a
//! result, kube-apiserver generates a new seed, from which it derives its data encryption keys
//! (DEKs), when outage protection is enabled or disabled.
//!
//! The 16 hex digits are the first eight bytes of the SHA-256 hash of:
//!
//! ```text
//! prefix || str(name) || str(namespace) || str(mount) || str(transitKey)
//!        || u32be(version) || i64be(created) [|| str(epoch)]
//! ```
//!
//! - `||` is concatenation. `u32be` and `i64be` are big-endian integers.
//! - `prefix` is `"vault-kms-proxy/key-id/v1\0"` if Vault encrypts, and
//!   `"vault-kms-proxy/key-id/local/v1\0"` if a local key encrypts.
//! - `str(s)` is the length of `s` in bytes, as a `u32be`, followed by those bytes.
//! - `created` is the creation time of the version, in seconds since 1970.
//! - `str(epoch)` is omitted if `epoch` is not set.
//!
//! Leading and trailing slashes are removed from the namespace and the mount. A missing namespace
//! is treated as an empty string. `epoch` is an optional setting that an operator changes to give a
//! key new key_ids.
//!
//! This format must never change, because every kube-apiserver would treat the new key_ids as a key
//! rotation.

use std::sync::Arc;

use sha2::{Digest, Sha256};

use super::rotation::KeyVersion;
use crate::config::settings::KekSettings;

/// The key_id of a KEK version in KMS v2.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyId(Arc<str>);

/// The component that performs the encryption for a version of a KEK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encrypter {
    Vault,
    /// The daemon, using a local key. This requires outage protection to be enabled.
    LocalKey,
}

// === impl KeyId ===

impl KeyId {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<String> for KeyId {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

/// Computes the key_id of `version`.
pub(crate) fn compute(kek: &KekSettings, version: KeyVersion, encrypter: Encrypter) -> KeyId {
    let mut hash = Sha256::new_with_prefix(match encrypter {
        Encrypter::Vault => &b"vault-kms-proxy/key-id/v1\0"[..],
        Encrypter::LocalKey => b"vault-kms-proxy/key-id/local/v1\0",
    });

    let namespace = kek.namespace.as_deref().unwrap_or_default().trim_matches('/');
    let mount = kek.mount.trim_matches('/');
    for text in [kek.name.as_str(), namespace, mount, kek.transit_key.as_str()] {
        hash_string(&mut hash, text);
    }
    hash.update(version.number.to_be_bytes());
    hash.update(version.created.0.to_be_bytes());
    if let Some(epoch) = &kek.epoch {
        hash_string(&mut hash, epoch);
    }

    let short_hash = hex::encode(&hash.finalize()[..8]);
    KeyId::from(format!("{}:v{}:{short_hash}", kek.name, version.number))
}

/// Extracts the version number from `key_id`, if the key_id starts with the name `kek`. The hash is
/// not checked.
pub(crate) fn parse_version(kek: &str, key_id: &str) -> Option<u32> {
    let rest = key_id.strip_prefix(kek)?.strip_prefix(":v")?;
    rest.split_once(':')?.0.parse().ok()
}

fn hash_string(hash: &mut Sha256, text: &str) {
    // The length prefix makes the encoding unambiguous.
    hash.update(u32::try_from(text.len()).unwrap_or(u32::MAX).to_be_bytes());
    hash.update(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::UnixSeconds;
    use crate::config::settings::{ClusterName, KekName};

    fn kek() -> KekSettings {
        KekSettings {
            name: KekName::try_new("kube-2026").unwrap(),
            transit_key: "kube".into(),
            mount: "transit".into(),
            namespace: None,
            cluster: ClusterName::try_new("default").unwrap(),
            epoch: None,
            pinned_version: None,
            known_version: None,
        }
    }

    const CREATED: UnixSeconds = UnixSeconds(1_767_225_600);

    fn vault_key_id(kek: &KekSettings, number: u32, created: UnixSeconds) -> KeyId {
        compute(kek, KeyVersion { number, created }, Encrypter::Vault)
    }

    // The expected values were computed independently (Python, hashlib) from the description in the
    // module documentation. Never change them.
    #[test]
    fn key_ids_are_frozen() {
        assert_eq!(vault_key_id(&kek(), 1, CREATED).as_str(), "kube-2026:v1:a98a7d9c3dc483df");
        let full = KekSettings {
            namespace: Some("ops/prod".into()),
            mount: "kms/transit".into(),
            epoch: Some("2".into()),
            ..kek()
        };
        assert_eq!(
            vault_key_id(&full, 4_294_967_295, CREATED).as_str(),
            "kube-2026:v4294967295:46f65032788eba77"
        );
        let version = KeyVersion { number: 1, created: CREATED };
        let local = compute(&kek(), version, Encrypter::LocalKey);
        assert_eq!(local.as_str(), "kube-2026:v1:422622dc864da046");
    }

    #[test]
    fn different_keys_have_different_key_ids() {
        let all = [
            vault_key_id(&kek(), 1, CREATED),
            vault_key_id(&kek(), 2, CREATED),
            vault_key_id(&kek(), 1, UnixSeconds(CREATED.0 + 1)),
            vault_key_id(
                &KekSettings { name: KekName::try_new("kube").unwrap(), ..kek() },
                1,
                CREATED,
            ),
            vault_key_id(&KekSettings { transit_key: "kube2".into(), ..kek() }, 1, CREATED),
            vault_key_id(&KekSettings { mount: "transit2".into(), ..kek() }, 1, CREATED),
            vault_key_id(&KekSettings { namespace: Some("ops".into()), ..kek() }, 1, CREATED),
            vault_key_id(&KekSettings { epoch: Some(String::new()), ..kek() }, 1, CREATED),
            vault_key_id(&KekSettings { epoch: Some("1".into()), ..kek() }, 1, CREATED),
            // The mount and key concatenate to the same string as in `kek()`, but are split
            // differently.
            vault_key_id(
                &KekSettings { mount: "transitk".into(), transit_key: "ube".into(), ..kek() },
                1,
                CREATED,
            ),
        ];
        let distinct: std::collections::HashSet<_> = all.iter().collect();
        assert_eq!(distinct.len(), all.len());
    }

    #[test]
    fn key_id_ignores_slashes_cluster_and_pinned_version() {
        let same = KekSettings {
            mount: "/transit/".into(),
            namespace: Some("/".into()),
            cluster: ClusterName::try_new("elsewhere").unwrap(),
            pinned_version: Some(1),
            ..kek()
        };
        assert_eq!(vault_key_id(&kek(), 1, CREATED), vault_key_id(&same, 1, CREATED));
    }

    #[test]
    fn parses_the_version_only_for_the_matching_kek() {
        let id = vault_key_id(&kek(), 12, CREATED);
        assert_eq!(parse_version("kube-2026", id.as_str()), Some(12));
        assert_eq!(parse_version("kube", id.as_str()), None);
        // key_ids from other KMS plugins, and malformed ones.
        for foreign in ["", "1", "kube-2026", "kube-2026:v", "kube-2026:vx:0", "obk2.abc"] {
            assert_eq!(parse_version("kube-2026", foreign), None, "{foreign}");
        }
    }
}
