//! Compares the keys in the configuration of this node with those that the objects in etcd need.

use std::collections::BTreeSet;

use indicatif::HumanCount;

use crate::config::settings::{KekSettings, Settings};
use crate::control_plane::inventory::{Inventory, Kek};

/// A configuration, whose keys are compared with the objects in etcd.
pub(crate) struct ConfiguredKeys {
    /// The path of the configuration file.
    pub(crate) file: String,
    pub(crate) settings: Settings,
}

// === impl ConfiguredKeys ===

impl ConfiguredKeys {
    /// The name of the KEK that encrypts.
    pub(super) fn first(&self) -> &str {
        self.settings.keyring.keks[0].name.as_str()
    }

    fn find(&self, name: &str) -> Option<&KekSettings> {
        self.settings.keyring.keks.iter().map(|kek| &**kek).find(|kek| kek.name.as_str() == name)
    }

    /// Whether this KEK is in `keyNames` or `retired`.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.find(name).is_some() || self.settings.reload.retired.iter().any(|known| known == name)
    }

    /// Whether both KEKs stand, or may stand, for the same Transit key. Clusters with the same first
    /// address count as one.
    pub(super) fn may_be_same(&self, name: &str, other: &str) -> bool {
        let address = |kek: &KekSettings| {
            let mut clusters = self.settings.clusters.iter();
            clusters.find(|cluster| cluster.name == kek.cluster)?.addresses.first()
        };
        match (self.find(name), self.find(other)) {
            (Some(a), Some(b)) => {
                (address(a), &a.namespace, &a.mount, &a.transit_key)
                    == (address(b), &b.namespace, &b.mount, &b.transit_key)
            }
            // An earlier KEK with the name of this Transit key may have used the same key.
            (None, Some(b)) => b.transit_key == name,
            _ => false,
        }
    }
}

/// Warnings about keys that objects need and that are not in `keyNames`.
pub(super) fn missing_keys(configured: &ConfiguredKeys, inventory: &Inventory) -> Vec<String> {
    let categories = inventory.sorted().into_iter();
    let named = categories.filter_map(|(category, _)| match &category.kek {
        Kek::Named(name) => Some(name.as_str()),
        _ => None,
    });
    let missing: BTreeSet<&str> = named.filter(|name| configured.find(name).is_none()).collect();
    let line = |name: &str| {
        let count = inventory.count(|category| category.needs(name));
        format!(
            "WARNING: {} `{name}`, which is not in keyNames of {}. A daemon with this \
             configuration cannot decrypt them. Add it to the end of keyNames now, and reload. \
             Examples: {}",
            need(count.objects),
            configured.file,
            count.examples.join(", ")
        )
    };
    missing.into_iter().map(line).collect()
}

/// A number of objects and the verb, such as `1 object needs`.
pub(super) fn need(n: u64) -> String {
    if n == 1 { "1 object needs".to_owned() } else { format!("{} objects need", HumanCount(n)) }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::config::{Sources, load};
    use crate::control_plane::inventory::tests::v1;

    /// A configuration with these `keyNames`.
    pub(in crate::scan) fn keys(names: &str) -> ConfiguredKeys {
        let variables = [
            ("KEY_NAMES", names),
            ("RETIRED", "gone"),
            ("ADDR", "https://vault"),
            ("TOKEN_FILE", "/nowhere/token"),
        ];
        let variables =
            variables.map(|(key, it)| (format!("VAULT_KMS_PROXY_{key}"), it.to_owned()));
        let sources = Sources { environment: variables.into(), ..Sources::default() };
        let loaded = load(&sources).unwrap_or_else(|problems| panic!("{problems}"));
        ConfiguredKeys { file: "vkp.yaml".into(), settings: loaded.settings }
    }

    #[test]
    fn warns_about_a_key_that_is_not_configured() {
        let mut inventory = Inventory::default();
        for (n, cipher) in ["new:v1:AA", "old:v1:AA", "vault:v1:AA"].into_iter().enumerate() {
            inventory.add(format!("/registry/secrets/a/{n}").as_bytes(), &v1("vault", cipher));
        }
        let [warning] = &missing_keys(&keys("new"), &inventory)[..] else { panic!("one warning") };
        assert!(warning.starts_with("WARNING: 1 object needs `old`, which is not in"), "{warning}");
        assert!(warning.ends_with("/registry/secrets/a/1"), "{warning}");
    }
}
