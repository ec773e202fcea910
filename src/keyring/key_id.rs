//! The key_id of a KEK version, `<name>:vN:<16 hex>`. kube-apiserver stores and compares it.
//!
//! It is computed from the configuration and Vault's metadata only, so every control-plane node
//! reports the same key_id. A recreated key has another creation time, so its `v1` gets another
//! key_id.
//!
//! The key_id also depends on whether Vault or a local key encrypts (see [`super::outage`]). So
//! kube-apiserver creates a new seed when outage protection is turned on or off.
//!
//! The sixteen hex digits are the first eight bytes of SHA-256 over:
//!
//! ```text
//! "vault-kms-proxy/key-id/v1" 0x00, or "vault-kms-proxy/key-id/local/v1" 0x00 for a local key
//! name  namespace  mount  transitKey        each: length (u32, big-endian), then its bytes
//! version (u32, big-endian)  creation time (i64, big-endian, seconds since 1970)
//! epoch                                     encoded like the name; omitted if not set
//! ```
//!
//! Slashes at the start and end of namespace and mount are removed. A missing namespace is an empty
//! text. This format must never change: with other key_ids, every kube-apiserver would believe that
//! its key was rotated.

use std::sync::Arc;

use sha2::{Digest, Sha256};

use super::rotation::KeyVersion;
use crate::config::settings::KekSettings;

/// The key_id of a KEK version in KMS v2.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyId(Arc<str>);

/// Who encrypts with a version of a KEK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encrypter {
    Vault,
    /// The daemon, with a local key. Used if outage protection is on.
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

/// The key_id of `version`.
pub(crate) fn of(kek: &KekSettings, version: KeyVersion, encrypter: Encrypter) -> KeyId {
    let mut hash = Sha256::new_with_prefix(match encrypter {
        Encrypter::Vault => &b"vault-kms-proxy/key-id/v1\0"[..],
        Encrypter::LocalKey => b"vault-kms-proxy/key-id/local/v1\0",
    });
    let namespace = kek.namespace.as_deref().unwrap_or_default();
    let (namespace, mount) = (namespace.trim_matches('/'), kek.mount.trim_matches('/'));
    for text in [kek.name.as_str(), namespace, mount, kek.transit_key.as_str()] {
        add_text(&mut hash, text);
    }
    hash.update(version.number.to_be_bytes());
    hash.update(version.created.0.to_be_bytes());
    if let Some(epoch) = &kek.epoch {
        add_text(&mut hash, epoch);
    }
    let head = hex::encode(&hash.finalize()[..8]);
    KeyId::from(format!("{}:v{}:{head}", kek.name, version.number))
}

/// The version number in `key_id`, if it begins with the name `kek`. The hash is not checked.
pub(crate) fn version_in(kek: &str, key_id: &str) -> Option<u32> {
    let rest = key_id.strip_prefix(kek)?.strip_prefix(":v")?;
    rest.split_once(':')?.0.parse().ok()
}

fn add_text(hash: &mut Sha256, text: &str) {
    // The length makes the encoding unambiguous.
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
        }
    }

    const CREATED: UnixSeconds = UnixSeconds(1_767_225_600);

    fn of(kek: &KekSettings, number: u32, created: UnixSeconds) -> KeyId {
        super::of(kek, KeyVersion { number, created }, Encrypter::Vault)
    }

    // The hex digits were computed with another program (python3, hashlib) from the description at
    // the top of this file. They are frozen.
    #[test]
    fn key_ids_are_frozen() {
        assert_eq!(of(&kek(), 1, CREATED).as_str(), "kube-2026:v1:a98a7d9c3dc483df");
        let full = KekSettings {
            namespace: Some("ops/prod".into()),
            mount: "kms/transit".into(),
            epoch: Some("2".into()),
            ..kek()
        };
        assert_eq!(
            of(&full, 4_294_967_295, CREATED).as_str(),
            "kube-2026:v4294967295:46f65032788eba77"
        );
        let version = KeyVersion { number: 1, created: CREATED };
        let local = super::of(&kek(), version, Encrypter::LocalKey);
        assert_eq!(local.as_str(), "kube-2026:v1:422622dc864da046");
    }

    #[test]
    fn everything_that_tells_two_keys_apart_is_in_the_key_id() {
        let all = [
            of(&kek(), 1, CREATED),
            of(&kek(), 2, CREATED),
            of(&kek(), 1, UnixSeconds(CREATED.0 + 1)),
            of(&KekSettings { name: KekName::try_new("kube").unwrap(), ..kek() }, 1, CREATED),
            of(&KekSettings { transit_key: "kube2".into(), ..kek() }, 1, CREATED),
            of(&KekSettings { mount: "transit2".into(), ..kek() }, 1, CREATED),
            of(&KekSettings { namespace: Some("ops".into()), ..kek() }, 1, CREATED),
            of(&KekSettings { epoch: Some(String::new()), ..kek() }, 1, CREATED),
            of(&KekSettings { epoch: Some("1".into()), ..kek() }, 1, CREATED),
            // Mount and key together are the same text as in `kek()`, but split at another place.
            of(
                &KekSettings { mount: "transitk".into(), transit_key: "ube".into(), ..kek() },
                1,
                CREATED,
            ),
        ];
        let distinct: std::collections::HashSet<_> = all.iter().collect();
        assert_eq!(distinct.len(), all.len());
    }

    #[test]
    fn how_a_path_is_written_and_where_the_key_lives_now_do_not_matter() {
        let same = KekSettings {
            mount: "/transit/".into(),
            namespace: Some("/".into()),
            cluster: ClusterName::try_new("elsewhere").unwrap(),
            pinned_version: Some(1),
            ..kek()
        };
        assert_eq!(of(&kek(), 1, CREATED), of(&same, 1, CREATED));
    }

    #[test]
    fn the_version_is_read_back_from_a_key_id_of_this_kek_only() {
        let id = of(&kek(), 12, CREATED);
        assert_eq!(version_in("kube-2026", id.as_str()), Some(12));
        assert_eq!(version_in("kube", id.as_str()), None);
        for foreign in ["", "1", "kube-2026", "kube-2026:v", "kube-2026:vx:0", "obk2.abc"] {
            assert_eq!(version_in("kube-2026", foreign), None, "{foreign}");
        }
    }
}
