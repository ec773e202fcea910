//! The redacted configuration: every value by key path, without secrets.
//!
//! A running daemon publishes it, so that `check` can show what a reload would change.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::file::schema::{FILE, Key, Shape};
use super::merged::Field;

/// The redacted configuration, including defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Outline {
    /// The names of the KEKs in the order of `keyNames`. The first one encrypts.
    pub key_names: Vec<String>,
    /// All other values by key path, such as `log.level` or `keyNames.kube.epoch`. The items of a
    /// list are joined with commas.
    pub values: BTreeMap<String, String>,
}

/// The text that replaces a secret.
const REDACTED: &str = "(not shown)";

// === impl Outline ===

impl Outline {
    /// Redacts the merged configuration. `root` is its top level.
    pub(super) fn of(root: &Field<'_>) -> Self {
        let mut values = BTreeMap::new();
        let others = FILE.iter().filter(|key| key.name != "keyNames");
        others.for_each(|key| add(&mut values, root, key));
        let mut key_names = Vec::new();
        for kek in root.get("keyNames").map(|keks| keks.items()).unwrap_or_default() {
            let name = kek.text_of("name").unwrap_or(kek.text());
            let others = kek.entries().into_iter().filter(|(key, _)| *key != "name");
            values.extend(
                others.map(|(key, it)| (format!("keyNames.{name}.{key}"), it.text().to_owned())),
            );
            key_names.push(name.to_owned());
        }
        Self { key_names, values }
    }

    /// Takes the setting `key` from `other`. Returns whether it had another value.
    pub fn adopt(&mut self, key: &str, other: &Self) -> bool {
        let before = self.clone();
        let is_keys = key == "keyNames";
        let is_it = |path: &str| path == key || is_keys && path.starts_with("keyNames.");
        self.values.retain(|path, _| !is_it(path));
        let values = other.values.iter().filter(|(path, _)| is_it(path));
        self.values.extend(values.map(|(path, value)| (path.clone(), value.clone())));
        if is_keys {
            self.key_names.clone_from(&other.key_names);
        }
        *self != before
    }

    /// Whether the configuration contains a secret. A comparison cannot show changes of secrets.
    pub fn has_unseen(&self) -> bool {
        self.values.values().any(|value| value == REDACTED)
    }
}

/// Adds the value of `key` in `block`, and everything below it.
fn add(values: &mut BTreeMap<String, String>, block: &Field<'_>, key: &Key) {
    let Some(field) = block.get(key.name) else { return };
    match key.shape {
        Shape::Block(keys) => keys.iter().for_each(|key| add(values, &field, key)),
        Shape::Named(keys) => {
            for (_, field) in field.entries() {
                keys.iter().for_each(|key| add(values, &field, key));
            }
        }
        Shape::Secret => {
            values.insert(field.path, REDACTED.to_owned());
        }
        _ => {
            let items: Vec<_> = field.items().iter().map(Field::text).collect();
            values.insert(field.path, items.join(", "));
        }
    }
}
