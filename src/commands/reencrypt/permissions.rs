//! Decides whether an object may be rewritten. Unless an operator asks for more, re-encryption only
//! moves forward: it neither decrypts an object nor moves it to an older key version.

use std::sync::Arc;

use super::failure::Cause;
use crate::commands::control_plane::expected::Expected;
use crate::commands::control_plane::inventory::{Category, RequiredKek};
use crate::commands::control_plane::resource;
use crate::config::settings::KekSettings;

/// The backward or risky moves that the operator has asked for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Permissions<'a> {
    /// The resources that a running `disable` stores unencrypted.
    pub(crate) decrypt: &'a [String],
    /// Whether objects may move to an older version of their Transit key.
    pub(crate) older_version: bool,
    /// Whether objects may move from a key that this node has never seen to its key of the same
    /// name. See [`super::key_check`].
    pub(crate) keep_current_key: bool,
}

impl Permissions<'_> {
    /// Checks that the objects in `category` may be stored as `expected`. `keks` is the daemon's
    /// `keyNames` setting.
    pub(super) fn check(
        &self,
        category: &Category,
        expected: &Expected,
        keks: &[Arc<KekSettings>],
    ) -> Result<(), Cause> {
        let mut decryptable = self.decrypt.iter().flat_map(|name| resource::stored_names(name));
        if expected.writes_unencrypted(&category.resource)
            && !decryptable.any(|name| name == category.resource)
        {
            return Err(Cause::Decryption);
        }
        if !self.older_version
            && expected.writes_with_daemon(&category.resource)
            && let Some((current_kek, current)) = split_key_id(&expected.key_id)
            && let Some(stored) = category.version.filter(|stored| *stored > current)
            && is_same_transit_key(&category.kek, current_kek, keks)
        {
            return Err(Cause::OlderVersion { stored, current });
        }
        Ok(())
    }
}

/// Returns the KEK's name and version from a key ID such as `prod-1:v2:90ee48d733f3e4cd`.
pub(super) fn split_key_id(key_id: &str) -> Option<(&str, u32)> {
    let (name_and_version, _hash) = key_id.rsplit_once(':')?;
    let (name, version) = name_and_version.rsplit_once(":v")?;
    Some((name, version.parse().ok()?))
}

/// Whether the versions of two KEKs are comparable. Several names can refer to one Transit key.
pub(super) fn is_same_transit_key(
    stored: &RequiredKek,
    current: &str,
    keks: &[Arc<KekSettings>],
) -> bool {
    let transit_key = |name: &str| {
        let kek = keks.iter().find(|kek| kek.name.as_str() == name)?;
        Some((&kek.cluster, &kek.namespace, &kek.mount, &kek.transit_key))
    };
    let RequiredKek::Named(name) = stored else { return false };
    name == current || transit_key(name).is_some_and(|key| Some(key) == transit_key(current))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::control_plane::expected::tests::expected;
    use crate::commands::control_plane::inventory::tests::v1;
    use crate::commands::scan::keys::tests::keys;

    /// Checks a Secret with this ciphertext, while the daemon encrypts with version 2 of `kube`.
    fn check(permissions: Permissions<'_>, entries: &str, ciphertext: &str) -> Result<(), Cause> {
        let category = Category::classify("secrets".into(), &v1("vault-v1", ciphertext), &[]);
        let settings = keys("[kube, other, { name: alias, transitKey: kube }]").settings;
        permissions.check(&category, &expected(entries, &[]), &settings.keyring.keks)
    }

    #[test]
    fn only_the_disabled_resources_are_decrypted() {
        for (resource, result) in [("secrets", Ok(())), ("pods", Err(Cause::Decryption))] {
            let decrypt = &[resource.to_owned()];
            let permissions = Permissions { decrypt, older_version: true, keep_current_key: true };
            assert_eq!(check(permissions, "secrets: PLAIN, V1", "kube:v1:AA"), result);
        }
    }

    #[test]
    fn an_older_version_of_the_same_key_must_be_requested() {
        let entries = "secrets: V2, V1";
        for ciphertext in ["kube:v1:AA", "kube:v2:AA", "other:v3:AA"] {
            assert_eq!(check(Permissions::default(), entries, ciphertext), Ok(()));
        }
        for ciphertext in ["kube:v3:AA", "alias:v3:AA"] {
            let refusal = Cause::OlderVersion { stored: 3, current: 2 };
            assert_eq!(check(Permissions::default(), entries, ciphertext), Err(refusal));
            let requested = Permissions { older_version: true, ..Permissions::default() };
            assert_eq!(check(requested, entries, ciphertext), Ok(()));
        }
    }
}
