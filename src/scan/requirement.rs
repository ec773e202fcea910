//! `--require-none-on`: checks that no object needs an old key.

use std::fmt::Write as _;
use std::str::FromStr;

use indicatif::HumanCount;

use super::keys::ConfiguredKeys;
use crate::control_plane::inventory::{Category, Inventory, Kek};

/// The argument of `--require-none-on`.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    text: String,
    kind: Kind,
}

#[derive(Clone, Debug)]
enum Kind {
    /// A KEK, by its name.
    Kek {
        name: String,
        /// The first and the last version that is meant. `None` means all.
        versions: Option<(u32, u32)>,
    },
    /// Unencrypted objects of [`Inventory::encrypted`] resources.
    Identity,
}

/// The result of checking a [`Target`].
#[derive(Debug)]
pub(crate) struct Requirement {
    pub(crate) is_met: bool,
    /// The result in words.
    pub(crate) message: String,
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is none of: the name of a KEK, NAME:vN, NAME:vN-vM, or identity")]
pub(crate) struct InvalidTarget(String);

// === impl Target ===

impl FromStr for Target {
    type Err = InvalidTarget;

    fn from_str(text: &str) -> Result<Self, InvalidTarget> {
        let error = || InvalidTarget(text.to_owned());
        let kind = if text == "identity" {
            Kind::Identity
        } else {
            let number = |text: &str| text.strip_prefix('v')?.parse::<u32>().ok();
            let (name, versions) = match text.split_once(':') {
                None => (text, None),
                Some((name, versions)) => {
                    let (first, last) = versions.split_once('-').unwrap_or((versions, versions));
                    let range = number(first).zip(number(last)).filter(|(a, b)| 1 <= *a && a <= b);
                    (name, Some(range.ok_or_else(error)?))
                }
            };
            if name.is_empty() {
                return Err(error());
            }
            Kind::Kek { name: name.to_owned(), versions }
        };
        Ok(Self { text: text.to_owned(), kind })
    }
}

impl Target {
    /// Checks that no object needs the target, or may need it. Returns a text about the result. If
    /// the target is a KEK, it must also be in the configuration, and not encrypt new objects.
    pub(super) fn check(
        &self,
        inventory: &Inventory,
        configured: Option<&ConfiguredKeys>,
    ) -> Requirement {
        let encrypted = inventory.encrypted();
        let needs = |category: &Category| match &self.kind {
            Kind::Kek { name, versions } => category.needs(name) && fits(category, *versions),
            Kind::Identity => category.is_unencrypted() && encrypted.contains(&category.resource),
        };
        let may_need = |category: &Category| match (&category.kek, &self.kind) {
            (Kek::Unknown, _) => true,
            (Kek::Unnamed, Kind::Kek { versions, .. }) => fits(category, *versions),
            // A name that is not configured may stand for any Transit key.
            (Kek::Named(other), Kind::Kek { name, versions }) => {
                let is_other = |configured: &ConfiguredKeys| {
                    configured.contains(other) && !configured.may_be_same(name, other)
                };
                fits(category, *versions) && !configured.is_none_or(is_other)
            }
            _ => false,
        };
        let mut problems = String::new();
        let needed = inventory.count(needs);
        let maybe = inventory.count(|category| !needs(category) && may_need(category));
        for (what, count) in [("need it", needed), ("may need it", maybe)] {
            if count.objects > 0 {
                let (objects, examples) = (HumanCount(count.objects), count.examples.join(", "));
                let _ = write!(problems, "\n  objects that {what}: {objects}, such as {examples}");
            }
        }
        if let Kind::Kek { name, versions } = &self.kind {
            if !configured.is_some_and(|configured| configured.contains(name)) {
                problems += "\n  it is neither in keyNames nor in `retired` of a configuration \
                             (--config FILE): is it spelt right?";
            } else if versions.is_none() && configured.is_some_and(|it| it.first() == name) {
                problems += "\n  it is the first of keyNames, which encrypts new objects";
            }
        }
        let text = &self.text;
        let is_met = problems.is_empty();
        let message = if is_met {
            format!(
                "--require-none-on {text}: passed\n  Before you trim a version or remove a key, \
                 check that /readyz of every node shows the new key_id. A node that could not reach \
                 Vault may still write with the old one."
            )
        } else {
            format!("--require-none-on {text}: failed{problems}")
        };
        Requirement { is_met, message }
    }
}

/// Whether the objects need one of these versions, or may need one.
fn fits(category: &Category, versions: Option<(u32, u32)>) -> bool {
    let version = category.version.zip(versions);
    version.is_none_or(|(version, (first, last))| (first..=last).contains(&version))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control_plane::inventory::tests::v1;
    use crate::scan::keys::tests::keys;

    fn inventory(ciphers: &[&str]) -> Inventory {
        let mut inventory = Inventory::default();
        for (n, cipher) in ciphers.iter().enumerate() {
            let key = format!("/registry/secrets/a/{n}");
            inventory.add(key.as_bytes(), &v1("vault", cipher));
        }
        inventory.add(b"/registry/pods/a/plain", b"k8s\0pod");
        inventory
    }

    /// The result with the keys `new`, `kube`, and `again`, which may be the same as `kube`.
    fn check(target: &str, ciphers: &[&str]) -> Result<String, String> {
        let configured = keys("[new, kube, { name: again, transitKey: kube }]");
        let result =
            target.parse::<Target>().unwrap().check(&inventory(ciphers), Some(&configured));
        if result.is_met { Ok(result.message) } else { Err(result.message) }
    }

    #[test]
    fn rejects_what_no_object_can_need() {
        assert!("kube:v3".parse::<Target>().is_ok());
        for bad in ["", ":v1", "kube:", "kube:3", "kube:v", "kube:v0", "kube:v3-v2", "kube:v1-"] {
            assert!(bad.parse::<Target>().is_err(), "{bad}");
        }
    }

    #[test]
    fn counts_only_objects_that_need_the_target() {
        let counted = ["kube:v1:AA", "kube:v2:AA", "new:v1:AA"];
        for (target, objects) in [("kube", 2), ("kube:v1", 1), ("kube:v1-v2", 2)] {
            let expected = format!(" failed\n  objects that need it: {objects}, such as /registry");
            assert!(check(target, &counted).unwrap_err().contains(&expected), "{target}");
        }
        for target in ["kube:v3", "gone", "identity"] {
            assert!(check(target, &counted).is_ok(), "{target}");
        }
    }

    #[test]
    fn fails_while_an_object_may_need_the_key() {
        let maybe = "objects that may need it: 1, such as /registry/secrets/a/0";
        for (target, cipher) in [
            ("kube", "vault:v2:AA"), // names no key
            ("kube:v2", "vault:v2:AA"),
            ("kube", "again:v2:AA"), // may be the same Transit key
            ("kube", "lost:v2:AA"),  // not in the configuration
            ("kube:v9", "damaged"),
            ("identity", "damaged"),
        ] {
            assert!(check(target, &[cipher]).unwrap_err().contains(maybe), "{target}: {cipher}");
        }
        for cipher in ["vault:v2:AA", "again:v2:AA", "lost:v2:AA", "new:v1:AA"] {
            assert!(check("kube:v1", &[cipher]).is_ok(), "{cipher}");
        }
    }

    #[test]
    fn fails_for_a_key_that_is_misspelt_or_in_use() {
        assert!(check("kub", &[]).unwrap_err().contains("is it spelt right?"));
        assert!(check("new", &[]).unwrap_err().contains("the first of keyNames"));
        let without_configuration = "kube".parse::<Target>().unwrap().check(&inventory(&[]), None);
        assert!(!without_configuration.is_met);
        assert!(without_configuration.message.contains("(--config FILE)"));
    }
}
