//! Implements `scan --require-none-on`, which checks that no object in etcd depends on an old key
//! encryption key (KEK), or that none is left unencrypted where encryption is expected.

use std::fmt::Write as _;
use std::str::FromStr;

use indicatif::HumanCount;

use super::keys::ConfiguredKeys;
use crate::commands::control_plane::inventory::{Category, Inventory, MAX_EXAMPLES, RequiredKek};
use crate::commands::etcd::snapshot::search::UnencryptedCopies;

/// The [`Target`] for unencrypted objects.
pub(crate) const IDENTITY: &str = "identity";

/// An argument of `--require-none-on`: a KEK, some of its versions, or `identity` (the provider
/// that stores objects unencrypted).
#[derive(Clone, Debug)]
pub(crate) struct Target {
    /// The argument as the operator typed it.
    text: String,
    kind: TargetKind,
}

#[derive(Clone, Debug)]
enum TargetKind {
    /// A KEK, identified by name.
    Kek {
        name: String,
        /// The first and last version, inclusive. `None` means all versions.
        versions: Option<(u32, u32)>,
    },
    /// Unencrypted objects of the resources in [`Inventory::resources_to_encrypt`].
    Identity,
}

/// The result of checking a [`Target`].
#[derive(Debug)]
pub(crate) struct Requirement {
    /// The argument as the operator typed it.
    pub(crate) target: String,
    pub(crate) is_met: bool,
    /// The number of objects whose current value needs, or might need, the target.
    pub(crate) objects: u64,
    /// A description of the result for the operator.
    pub(crate) message: String,
}

/// An argument of `--require-none-on` that cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a valid target; expected a KEK name, NAME:vN, NAME:vN-vM, or identity")]
pub(crate) struct InvalidTarget(String);

// === impl Target ===

impl FromStr for Target {
    type Err = InvalidTarget;

    fn from_str(text: &str) -> Result<Self, InvalidTarget> {
        let error = || InvalidTarget(text.to_owned());
        if text == IDENTITY {
            return Ok(Self { text: text.to_owned(), kind: TargetKind::Identity });
        }

        let (name, versions) = match text.split_once(':') {
            None => (text, None),
            Some((name, versions)) => (name, Some(parse_versions(versions).ok_or_else(error)?)),
        };
        if name.is_empty() {
            return Err(error());
        }
        Ok(Self {
            text: text.to_owned(),
            kind: TargetKind::Kek { name: name.to_owned(), versions },
        })
    }
}

impl Target {
    /// Checks that no object needs, or might need, the target.
    ///
    /// If the target is a KEK, the check also fails in two other cases: the KEK is not in the
    /// daemon's configuration, or the target is the entire primary KEK (not a range of its
    /// versions), which still encrypts new objects. If the target is `identity`, it also fails for
    /// the unencrypted `copies` of Secrets in a snapshot.
    pub(super) fn check(
        &self,
        inventory: &Inventory,
        copies: Option<&UnencryptedCopies>,
        configured: Option<&ConfiguredKeys>,
    ) -> Requirement {
        let encrypted_resources = inventory.resources_to_encrypt();
        let needs = |category: &Category| match &self.kind {
            TargetKind::Kek { name, versions } => {
                category.needs(name) && may_use_versions(category, *versions)
            }
            TargetKind::Identity => {
                category.is_unencrypted() && encrypted_resources.contains(&category.resource)
            }
        };
        let may_need = |category: &Category| match (&category.kek, &self.kind) {
            (RequiredKek::Unknown, _) => true,
            (RequiredKek::Unnamed, TargetKind::Kek { versions, .. }) => {
                may_use_versions(category, *versions)
            }
            // Objects that name another KEK may still need the target, because two KEKs can share a
            // Transit key. A KEK that is not configured could refer to any Transit key.
            (RequiredKek::Named(other), TargetKind::Kek { name, versions }) => {
                let is_different_key = |configured: &ConfiguredKeys| {
                    configured.is_listed(other) && !configured.may_share_transit_key(name, other)
                };
                may_use_versions(category, *versions) && !configured.is_none_or(is_different_key)
            }
            _ => false,
        };

        let mut problems = String::new();
        let needed = inventory.count(needs);
        let possibly_needed = inventory.count(|category| !needs(category) && may_need(category));
        let objects = needed.objects + possibly_needed.objects;
        for (relation, count) in [("need it", needed), ("may need it", possibly_needed)] {
            if count.objects > 0 {
                let objects = HumanCount(count.objects);
                let examples = count.examples.join(", ");
                let _ =
                    write!(problems, "\n  objects that {relation}: {objects}, such as {examples}");
            }
        }

        if let (TargetKind::Identity, Some(UnencryptedCopies { keys, .. })) = (&self.kind, copies)
            && !keys.is_empty()
        {
            let examples: Vec<_> = keys.iter().take(MAX_EXAMPLES).map(String::as_str).collect();
            let _ = write!(
                problems,
                "\n  unencrypted Secrets anywhere in the file: {}, such as {}",
                HumanCount(keys.len() as u64),
                examples.join(", ")
            );
        }

        if let TargetKind::Kek { name, versions } = &self.kind {
            if !configured.is_some_and(|configured| configured.is_listed(name)) {
                problems += "\n  the key is not listed in keyNames or `retired` in the \
                             configuration (--config FILE); check the spelling";
            } else if versions.is_none()
                && configured.is_some_and(|keys| keys.primary_kek_name() == name)
            {
                problems += "\n  the key is first in keyNames, so it encrypts new objects";
            }
        }

        let target = self.text.clone();
        let is_met = problems.is_empty();
        let result = if is_met { "passed" } else { "failed" };
        let mut message = format!("--require-none-on {target}: {result}{problems}");
        if let TargetKind::Kek { name, .. } = &self.kind
            && let Some(explanation) = configured.and_then(|keys| keys.explain_name(name))
        {
            let _ = write!(message, "\n  {explanation}");
        }
        Requirement { target, is_met, objects, message }
    }
}

/// Parses `vN` or `vN-vM` into the first and last version.
fn parse_versions(text: &str) -> Option<(u32, u32)> {
    let parse_version = |version: &str| version.strip_prefix('v')?.parse::<u32>().ok();
    let (first_text, last_text) = text.split_once('-').unwrap_or((text, text));
    let first = parse_version(first_text)?;
    let last = parse_version(last_text)?;
    (1 <= first && first <= last).then_some((first, last))
}

/// Whether the objects in `category` might use a key version in the range `versions`. Returns
/// `true` if their version is unknown or no range is given.
fn may_use_versions(category: &Category, versions: Option<(u32, u32)>) -> bool {
    let version = category.version.zip(versions);
    version.is_none_or(|(version, (first, last))| (first..=last).contains(&version))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::control_plane::inventory::tests::v1;
    use crate::commands::scan::keys::tests::keys;

    /// Builds an inventory with one KMS v1 Secret per ciphertext, plus an unencrypted Pod.
    fn inventory(ciphertexts: &[&str]) -> Inventory {
        let mut inventory = Inventory::default();
        for (n, ciphertext) in ciphertexts.iter().enumerate() {
            let key = format!("/registry/secrets/a/{n}");
            inventory.add(key.as_bytes(), &v1("vault", ciphertext));
        }
        inventory.add(b"/registry/pods/a/plain", b"k8s\0pod");
        inventory
    }

    /// Checks `target` against a configuration with the KEKs `new`, `kube` and `again`. The last
    /// two share a Transit key. A fourth KEK, `gone`, is listed in the `retired` setting.
    fn check(target: &str, ciphertexts: &[&str]) -> Result<String, String> {
        let configured = keys("[new, kube, { name: again, transitKey: kube }]");
        let result = target.parse::<Target>().unwrap().check(
            &inventory(ciphertexts),
            None,
            Some(&configured),
        );
        if result.is_met { Ok(result.message) } else { Err(result.message) }
    }

    #[test]
    fn rejects_invalid_targets() {
        assert!("kube:v3".parse::<Target>().is_ok());
        for invalid in ["", ":v1", "kube:", "kube:3", "kube:v", "kube:v0", "kube:v3-v2", "kube:v1-"]
        {
            assert!(invalid.parse::<Target>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn counts_only_objects_that_need_the_target() {
        let ciphertexts = ["kube:v1:AA", "kube:v2:AA", "new:v1:AA"];
        for (target, objects) in [("kube", 2), ("kube:v1", 1), ("kube:v1-v2", 2)] {
            let expected = format!(" failed\n  objects that need it: {objects}, such as /registry");
            assert!(check(target, &ciphertexts).unwrap_err().contains(&expected), "{target}");
        }
        for target in ["kube:v3", "gone", "identity"] {
            assert!(check(target, &ciphertexts).is_ok(), "{target}");
        }
    }

    #[test]
    fn fails_while_an_object_may_need_the_key() {
        let possibly_needed = "objects that may need it: 1, such as /registry/secrets/a/0";
        for (target, ciphertext) in [
            ("kube", "vault:v2:AA"), // does not name a KEK
            ("kube:v2", "vault:v2:AA"),
            ("kube", "again:v2:AA"), // may be the same Transit key
            ("kube", "lost:v2:AA"),  // not in the configuration
            // A ciphertext that cannot be parsed might need any target.
            ("kube:v9", "damaged"),
            ("identity", "damaged"),
        ] {
            assert!(
                check(target, &[ciphertext]).unwrap_err().contains(possibly_needed),
                "{target}: {ciphertext}"
            );
        }
        // None of these can need `kube:v1`: each has another version or another Transit key.
        for ciphertext in ["vault:v2:AA", "again:v2:AA", "lost:v2:AA", "new:v1:AA"] {
            assert!(check("kube:v1", &[ciphertext]).is_ok(), "{ciphertext}");
        }
    }

    #[test]
    fn says_which_key_was_checked_if_a_name_is_ambiguous() {
        let configured = keys("[{ name: new, transitKey: kube, mount: other }, kube, plain]");
        let explanation = |target: &str| {
            let target = target.parse::<Target>().unwrap();
            let message = target.check(&inventory(&[]), None, Some(&configured)).message;
            message.split_once("passed").unwrap().1.trim().to_owned()
        };
        assert_eq!(
            explanation("kube:v1"),
            "this checks the key kube (transit/keys/kube in Vault). It does not check new \
             (other/keys/kube in Vault)"
        );
        assert_eq!(explanation("new:v1"), "this checks the key new (other/keys/kube in Vault)");
        assert_eq!(explanation("plain:v1"), "");
    }

    #[test]
    fn fails_for_a_key_that_is_misspelled_or_in_use() {
        assert!(check("kub", &[]).unwrap_err().contains("check the spelling"));
        assert!(check("new", &[]).unwrap_err().contains("first in keyNames"));
        let without_configuration =
            "kube".parse::<Target>().unwrap().check(&inventory(&[]), None, None);
        assert!(!without_configuration.is_met);
        assert!(without_configuration.message.contains("(--config FILE)"));
    }
}
