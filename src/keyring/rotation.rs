//! Selects the *active version* of a Transit key: the version that encrypts.
//!
//! A new version becomes active once it is older than `rotation.activationDelay`, as measured by
//! Vault's clock. This way, all control plane nodes switch at the same time, and the version has
//! already been replicated to Vault's standbys. For up to 30 seconds after a KMS v2 Status call,
//! Encrypt keeps using the version that Status reported.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::UnixSeconds;
use crate::transit::KeyMetadata;

/// Identifies a version of a key. After Vault is restored from a backup, a version number can be
/// reused, but with a different creation time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyVersion {
    pub number: u32,
    /// The creation time according to Vault's clock. The versions of an HSM-backed key have no
    /// creation time, so for them this is a hash of the version's name. The hash is negative, so
    /// that it cannot collide with a real time.
    pub created: UnixSeconds,
}

impl KeyVersion {
    /// Whether the activation delay has passed at `now`, which is a time on Vault's clock.
    pub(super) fn is_due(self, activation_delay: Duration, now: UnixSeconds) -> bool {
        self.created.plus(activation_delay) <= now
    }

    /// Whether `key` has this version, and not merely another one with the same number.
    pub(super) fn is_listed_in(self, key: &KeyMetadata) -> bool {
        key.versions.get(&self.number) == Some(&self.created)
    }
}

/// Transit's authenticated symmetric key types. With these types, decrypting with the wrong key
/// always fails instead of returning the wrong plaintext.
///
/// An `external-key` in an HSM may use any cipher, so [`super::kek`] tests whether it is
/// authenticated.
const USABLE_TYPES: [&str; 5] =
    ["aes128-gcm96", "aes256-gcm96", "chacha20-poly1305", "xchacha20-poly1305", "external-key"];

/// Selects the active version of `key`.
///
/// This is the newest version whose activation delay has passed according to `is_due`. If no
/// version is due yet, it is the oldest usable one. The result is never older than the `previous`
/// active version, unless that version can no longer encrypt or `pinned` specifies the version to
/// use.
///
/// # Errors
/// Returns a message that explains why no version can encrypt and how to fix it.
pub(super) fn select_version(
    key: &KeyMetadata,
    previous: Option<u32>,
    pinned: Option<u32>,
    is_due: impl Fn(KeyVersion) -> bool,
) -> Result<KeyVersion, String> {
    if let Some(reason) = unusable_reason(key) {
        return Err(reason);
    }

    let find = |number: u32| {
        key.may_encrypt(number).then(|| KeyVersion { number, created: key.versions[&number] })
    };
    let newest_due = usable_versions(key).rfind(|version| is_due(*version));
    let active = match pinned {
        Some(pinned) => find(pinned),
        None => newest_due.max(previous.and_then(find)).or_else(|| usable_versions(key).next()),
    };

    active.ok_or_else(|| {
        let problem = match pinned {
            Some(pinned) => format!(
                "activeVersion is v{pinned}, which does not exist or is not allowed to encrypt; \
                 correct or remove the setting"
            ),
            None => "no version is allowed to encrypt".to_owned(),
        };
        format!(
            "{problem} (latest v{}, min_encryption_version {}, min_decryption_version {})",
            key.latest_version, key.min_encryption_version, key.min_decryption_version
        )
    })
}

/// Returns the time at which a newer version should replace `active`, or `None` if Vault does not
/// rotate `key` on a schedule.
pub(super) fn scheduled_switch(
    key: &KeyMetadata,
    active: KeyVersion,
    activation_delay: Duration,
) -> Option<UnixSeconds> {
    if key.auto_rotate_period == 0 || key.is_external() {
        return None;
    }
    // The schedule may have been added to a key that was already older than the period, so a
    // version that exists gets its full delay.
    let rotation_time = match key.versions.iter().find(|(number, _)| **number > active.number) {
        Some((_, created)) => *created,
        None => active.created.plus(Duration::from_secs(key.auto_rotate_period)),
    };
    Some(rotation_time.plus(activation_delay))
}

/// Returns the newest version that `key` lists, even if it is not allowed to encrypt.
pub(super) fn newest_version(key: &KeyMetadata) -> Option<KeyVersion> {
    key.versions.last_key_value().map(|(&number, &created)| KeyVersion { number, created })
}

/// Returns the versions that are allowed to encrypt, oldest first. The caller must also check
/// [`unusable_reason`].
pub(super) fn usable_versions(key: &KeyMetadata) -> impl DoubleEndedIterator<Item = KeyVersion> {
    let versions = key.versions.iter().filter(|(number, _)| key.may_encrypt(**number));
    versions.map(|(number, created)| KeyVersion { number: *number, created: *created })
}

/// Returns a message that explains why the key must not be used to encrypt and how to fix it, or
/// `None` if the key is usable.
pub fn unusable_reason(key: &KeyMetadata) -> Option<String> {
    if key.soft_deleted {
        return Some("the key was deleted (soft delete); restore it in Vault".to_owned());
    }
    if !USABLE_TYPES.contains(&key.key_type.as_str()) {
        return Some(format!(
            "the key's type is `{}`; create one of type aes256-gcm96 (usable types: {})",
            key.key_type.escape_default(),
            USABLE_TYPES.join(", ")
        ));
    }
    // A convergent key is always derived, so this check covers both.
    key.derived
        .then(|| "the key is derived (or convergent); create one with derived=false".to_owned())
}

/// Whether `key` is an RSA key, which can decrypt old objects but must not encrypt.
pub(crate) fn is_legacy_rsa_key(key: &KeyMetadata) -> bool {
    key.key_type.starts_with("rsa-") && !key.soft_deleted
}

/// Whether `key` always rejects a ciphertext that it did not produce, instead of returning the
/// wrong plaintext. RSA keys detect this through their padding.
pub(crate) fn detects_wrong_key(key: &KeyMetadata) -> bool {
    USABLE_TYPES.contains(&key.key_type.as_str()) || key.key_type.starts_with("rsa-")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyring::fake::key_with_versions;

    const NOW: UnixSeconds = UnixSeconds(1_800_000_000);
    const DELAY: Duration = Duration::from_secs(60);

    /// Builds a key whose versions have the given ages in seconds, starting with version 1.
    fn key_with_ages(ages: &[i64]) -> KeyMetadata {
        key_with_versions((1..).zip(ages.iter().map(|age| UnixSeconds(NOW.0 - age))))
    }

    fn is_due(version: KeyVersion) -> bool {
        version.is_due(DELAY, NOW)
    }

    fn active_number(key: &KeyMetadata, previous: Option<u32>) -> u32 {
        select_version(key, previous, None, is_due).unwrap().number
    }

    #[test]
    fn selects_the_newest_version_past_the_delay() {
        assert_eq!(active_number(&key_with_ages(&[900, 60, 59]), None), 2);
        assert_eq!(active_number(&key_with_ages(&[900, 800, 700]), None), 3);
        assert_eq!(active_number(&key_with_ages(&[5]), None), 1, "a new key has no other version");
    }

    #[test]
    fn the_active_version_never_goes_back() {
        assert_eq!(active_number(&key_with_ages(&[900, 59]), Some(2)), 2);
        assert_eq!(active_number(&key_with_ages(&[900, 600, 60]), Some(2)), 3);
        assert_eq!(
            active_number(&key_with_ages(&[900]), Some(2)),
            1,
            "the previous version no longer exists"
        );
    }

    #[test]
    fn respects_the_minimum_versions() {
        let mut key = key_with_ages(&[900, 800, 10]);
        key.min_encryption_version = 3;
        assert_eq!(active_number(&key, Some(2)), 3);
        key.min_encryption_version = 0;
        key.min_decryption_version = 3;
        assert_eq!(active_number(&key, Some(2)), 3);
    }

    #[test]
    fn pinned_version_must_be_usable() {
        let key = key_with_ages(&[900, 800]);
        let pinned = |version| select_version(&key, Some(2), Some(version), is_due);
        assert_eq!(pinned(1).unwrap().number, 1);
        assert!(pinned(3).unwrap_err().contains("activeVersion is v3"));
    }

    #[test]
    fn rejects_unsupported_keys() {
        let derived = KeyMetadata { derived: true, ..key_with_ages(&[900]) };
        let deleted = KeyMetadata { soft_deleted: true, ..key_with_ages(&[900]) };
        let cbc = KeyMetadata { key_type: "aes256-cbc".into(), ..key_with_ages(&[900]) };
        for (key, expected) in
            [(derived, "derived=false"), (deleted, "restore it"), (cbc, "aes256-gcm96")]
        {
            assert!(select_version(&key, None, None, is_due).unwrap_err().contains(expected));
        }
    }

    #[test]
    fn a_key_in_an_hsm_has_no_scheduled_switch() {
        let mut key = KeyMetadata { auto_rotate_period: 100, ..key_with_ages(&[0]) };
        let active = KeyVersion { number: 1, created: NOW };
        assert_eq!(scheduled_switch(&key, active, DELAY), Some(UnixSeconds(NOW.0 + 160)));
        key.key_type = "external-key".into();
        assert_eq!(scheduled_switch(&key, active, DELAY), None);
    }
}
