//! Compares the key encryption keys (KEKs) in the daemon's configuration with the ones that objects
//! in etcd need.

use std::collections::BTreeSet;

use crate::commands::control_plane::inventory::{Inventory, RequiredKek};
use crate::config::settings::{KekSettings, Settings};
use crate::text;

/// The daemon's configuration, used to look up the KEKs that objects need.
pub(crate) struct ConfiguredKeys {
    /// The path of the configuration file.
    pub(crate) file: String,
    pub(crate) settings: Settings,
}

// === impl ConfiguredKeys ===

impl ConfiguredKeys {
    /// The name of the primary KEK, which is first in `keyNames` and encrypts new objects.
    pub(super) fn primary_kek_name(&self) -> &str {
        self.settings.keyring.keks[0].name.as_str()
    }

    /// Looks up the KEK `name` in the `keyNames` setting.
    fn find(&self, name: &str) -> Option<&KekSettings> {
        self.settings.keyring.keks.iter().map(|kek| &**kek).find(|kek| kek.name.as_str() == name)
    }

    /// Whether the KEK `name` is listed in the `keyNames` setting, or in `retired`, where the
    /// operator lists KEKs that are no longer needed.
    pub(super) fn is_listed(&self, name: &str) -> bool {
        self.find(name).is_some() || self.settings.reload.retired.iter().any(|known| known == name)
    }

    /// Says which key the `name` in an argument refers to, if that is not obvious: its Transit key
    /// has another name, or another KEK's Transit key has this one.
    pub(super) fn explain_name(&self, name: &str) -> Option<String> {
        let keks = self.settings.keyring.keks.iter();
        let namesakes: Vec<_> = keks
            .filter(|other| other.transit_key == name && other.name.as_str() != name)
            .filter(|other| !self.may_share_transit_key(name, other.name.as_str()))
            .map(|other| format!("{} ({})", other.name, other.location()))
            .collect();
        let kek = self.find(name);
        if namesakes.is_empty() && !kek.is_some_and(KekSettings::is_renamed) {
            return None;
        }

        let path = kek.map_or_else(|| "no longer in keyNames".to_owned(), KekSettings::location);
        let mut text = format!("this checks the key {name} ({path})");
        if !namesakes.is_empty() {
            text += &format!(". It does not check {}", namesakes.join(" or "));
        }
        Some(text)
    }

    /// Returns a line for each KEK that objects need, and whose Transit key has another name.
    pub(crate) fn describe_renamed(&self, inventory: &Inventory) -> String {
        let renamed = self.settings.keyring.keks.iter().filter(|kek| kek.is_renamed());
        renamed
            .filter(|kek| inventory.count(|category| category.needs(kek.name.as_str())).objects > 0)
            .map(|kek| format!("The key {} is {}.\n", kek.name, kek.location()))
            .collect()
    }

    /// Whether two KEKs may refer to the same Transit key. Two configured Vault clusters count as
    /// the same cluster if their first URLs are equal.
    pub(super) fn may_share_transit_key(&self, name: &str, other: &str) -> bool {
        let address = |kek: &KekSettings| {
            let mut clusters = self.settings.clusters.iter();
            clusters.find(|cluster| cluster.name == kek.cluster)?.addresses.first()
        };
        match (self.find(name), self.find(other)) {
            (Some(kek), Some(other_kek)) => {
                (address(kek), &kek.namespace, &kek.mount, &kek.transit_key)
                    == (
                        address(other_kek),
                        &other_kek.namespace,
                        &other_kek.mount,
                        &other_kek.transit_key,
                    )
            }
            // `name` is no longer configured, so assume that its Transit key was also called
            // `name`.
            (None, Some(other_kek)) => other_kek.transit_key == name,
            _ => false,
        }
    }
}

/// Returns a warning for each KEK that objects need but that is missing from `keyNames`.
pub(super) fn missing_key_warnings(
    configured: &ConfiguredKeys,
    inventory: &Inventory,
) -> Vec<String> {
    let categories = inventory.sorted().into_iter();
    let kek_names = categories.filter_map(|(category, _)| match &category.kek {
        RequiredKek::Named(name) => Some(name.as_str()),
        _ => None,
    });
    let missing: BTreeSet<&str> =
        kek_names.filter(|name| configured.find(name).is_none()).collect();

    let warning_for = |name: &str| {
        let count = inventory.count(|category| category.needs(name));
        format!(
            "WARNING: {} `{name}`, which is not in keyNames in {}. Examples: {}",
            text::count(count.objects, "object needs", "objects need"),
            configured.file,
            count.examples.join(", ")
        )
    };
    missing.into_iter().map(warning_for).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::commands::control_plane::inventory::tests::v1;
    use crate::config::{Sources, load};

    /// Builds a configuration with these `keyNames`, and with a retired KEK named `gone`.
    pub(crate) fn keys(names: &str) -> ConfiguredKeys {
        let variables = [
            ("KEY_NAMES", names),
            ("RETIRED", "gone"),
            ("ADDR", "https://vault"),
            ("TOKEN_FILE", "/nowhere/token"),
        ];
        let variables =
            variables.map(|(key, value)| (format!("VAULT_KMS_PROXY_{key}"), value.to_owned()));
        let sources = Sources { environment: variables.into(), ..Sources::default() };
        let loaded = load(&sources).unwrap_or_else(|problems| panic!("{problems}"));
        ConfiguredKeys { file: "vkp.yaml".into(), settings: loaded.settings }
    }

    #[test]
    fn warns_about_a_key_that_is_not_configured() {
        let mut inventory = Inventory::default();
        // `new` is configured and `old` is not. The `vault:` prefix does not name a KEK.
        for (n, ciphertext) in ["new:v1:AA", "old:v1:AA", "vault:v1:AA"].into_iter().enumerate() {
            inventory.add(format!("/registry/secrets/a/{n}").as_bytes(), &v1("vault", ciphertext));
        }
        let [warning] = &missing_key_warnings(&keys("new"), &inventory)[..] else {
            panic!("one warning")
        };
        assert!(warning.starts_with("WARNING: 1 object needs `old`, which is not in"), "{warning}");
        assert!(warning.ends_with("/registry/secrets/a/1"), "{warning}");
    }
}
