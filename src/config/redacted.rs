//! A flat view of the configuration with all secrets removed.
//!
//! A running daemon publishes this view, so that `check` can show what a reload would change.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::file::schema::{Key, TOP_LEVEL_KEYS, ValueType};
use super::merged::Field;

/// Every configuration value, including defaults, with a placeholder in place of each secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RedactedConfig {
    /// The names of the key encryption keys (KEKs), in the order of `keyNames`. The first one is
    /// the primary KEK.
    pub key_names: Vec<String>,
    /// All other settings, indexed by dotted path, such as `log.level` or `keyNames.kube.mount`.
    /// The items of a list are joined with commas.
    pub values: BTreeMap<String, String>,
}

/// The placeholder for a secret.
const REDACTED: &str = "(not shown)";

const ITEM_SEPARATOR: &str = ", ";

// === impl RedactedConfig ===

impl RedactedConfig {
    /// Builds the redacted view from the `root` of the merged configuration.
    pub(super) fn new(root: &Field<'_>) -> Self {
        let mut values = BTreeMap::new();
        for key in TOP_LEVEL_KEYS.iter().filter(|key| key.name != "keyNames") {
            flatten_into(&mut values, root, key);
        }

        // KEKs are listed by name rather than by index, so that reordering them does not change any
        // dotted path.
        let mut key_names = Vec::new();
        for kek in root.get("keyNames").map(|keks| keks.items()).unwrap_or_default() {
            let name = kek.get_str("name").unwrap_or(kek.as_str());
            for (key, field) in kek.entries().into_iter().filter(|(key, _)| *key != "name") {
                values.insert(format!("keyNames.{name}.{key}"), field.as_str().to_owned());
            }
            key_names.push(name.to_owned());
        }
        Self { key_names, values }
    }

    /// Returns the items of the list `key`, or nothing if that setting is absent.
    pub(super) fn items(&self, key: &str) -> impl Iterator<Item = &str> {
        self.values.get(key).into_iter().flat_map(|list| list.split(ITEM_SEPARATOR))
    }

    /// Copies the setting `key` from `other`. For `keyNames`, this includes each KEK's settings.
    /// Returns whether that changed anything.
    pub fn copy_setting(&mut self, key: &str, other: &Self) -> bool {
        let before = self.clone();
        let is_key_names = key == "keyNames";
        let is_affected =
            |path: &str| path == key || (is_key_names && path.starts_with("keyNames."));

        self.values.retain(|path, _| !is_affected(path));
        let values = other.values.iter().filter(|(path, _)| is_affected(path));
        self.values.extend(values.map(|(path, value)| (path.clone(), value.clone())));
        if is_key_names {
            self.key_names.clone_from(&other.key_names);
        }
        *self != before
    }

    /// Whether the configuration has an inline secret. Comparing two redacted configurations cannot
    /// detect that such a secret has changed.
    pub fn has_secrets(&self) -> bool {
        self.values.values().any(|value| value == REDACTED)
    }
}

/// Adds the value of `key` in `mapping` to `values`, including any nested values.
fn flatten_into(values: &mut BTreeMap<String, String>, mapping: &Field<'_>, key: &Key) {
    let Some(field) = mapping.get(key.name) else { return };
    match key.value_type {
        ValueType::Mapping(keys) => keys.iter().for_each(|key| flatten_into(values, &field, key)),
        ValueType::NamedMappings(keys) => {
            for (_, field) in field.entries() {
                keys.iter().for_each(|key| flatten_into(values, &field, key));
            }
        }
        ValueType::Secret => {
            values.insert(field.path, REDACTED.to_owned());
        }
        _ => {
            let items: Vec<_> = field.items().iter().map(Field::as_str).collect();
            values.insert(field.path, items.join(ITEM_SEPARATOR));
        }
    }
}
