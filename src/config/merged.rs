//! Provides access to the merged configuration values, and records where each value was set.
//!
//! Each value is identified by its *dotted path*, such as `socket.mode` or `keyNames[0].name`.

use std::collections::BTreeMap;

use figment::value::Value;

use super::diagnostics::Location;

/// A merged value and its dotted path. The value always matches the schema, because the `validate`
/// module has already dropped any value that does not.
#[derive(Clone)]
pub(super) struct Field<'a> {
    /// The dotted path, such as `socket.mode`. Empty for the root.
    pub(super) path: String,
    pub(super) value: &'a Value,
}

/// Maps each dotted path to the location where its value was set. The empty path maps to the
/// configuration file. Built-in defaults have no location.
///
/// Locations are kept after loading, so that an error from Vault during a reload can still point to
/// the line that caused it.
#[derive(Clone, Debug, Default)]
pub struct Locations(BTreeMap<String, Location>);

/// Appends `name` to the dotted path of its parent mapping.
pub(super) fn join_path(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

/// Returns the last key of a dotted path, without the indexes of list items.
pub(super) fn last_key(path: &str) -> &str {
    let last = path.rsplit_once('.').map_or(path, |(_, last)| last);
    last.split_once('[').map_or(last, |(key, _)| key)
}

// === impl Field ===

impl<'a> Field<'a> {
    /// Wraps the top-level mapping.
    pub(super) fn root(value: &'a Value) -> Self {
        Self { path: String::new(), value }
    }

    /// Returns the value at a path relative to this mapping, such as `mode` or `socket.mode`.
    pub(super) fn get(&self, path: &str) -> Option<Self> {
        let value = path.split('.').try_fold(self.value, |value, key| value.as_dict()?.get(key))?;
        Some(Self { path: self.path_of(path), value })
    }

    /// Returns the full dotted path of `key` in this mapping.
    pub(super) fn path_of(&self, key: &str) -> String {
        join_path(&self.path, key)
    }

    /// Returns this value as a string, or an empty string if it is a list or a mapping.
    pub(super) fn as_str(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    /// Like [`Self::get`], but returns the value as a string.
    pub(super) fn get_str(&self, path: &str) -> Option<&'a str> {
        self.get(path).map(|field| field.as_str())
    }

    /// Returns the items of a list. A single value counts as a list with one item.
    pub(super) fn items(&self) -> Vec<Self> {
        let Some(items) = self.value.as_array() else { return vec![self.clone()] };
        let item = |(index, value)| Self { path: format!("{}[{index}]", self.path), value };
        items.iter().enumerate().map(item).collect()
    }

    /// Returns the keys and values of a mapping, in alphabetical order.
    pub(super) fn entries(&self) -> Vec<(&'a str, Self)> {
        let entries = self.value.as_dict().into_iter().flatten();
        entries
            .map(|(key, value)| (key.as_str(), Self { path: self.path_of(key), value }))
            .collect()
    }
}

// === impl Locations ===

impl Locations {
    /// Records where the value at `path` was set.
    pub(super) fn set(&mut self, path: &str, location: Location) {
        self.0.insert(path.to_owned(), location);
    }

    /// Like [`Self::set`], but for a value that overrides an earlier one. If the earlier value was
    /// a list, the locations of its items are removed.
    pub(super) fn replace(&mut self, path: &str, location: Location) {
        let is_item =
            |other: &str| other.strip_prefix(path).is_some_and(|rest| rest.starts_with('['));
        self.0.retain(|other, _| !is_item(other));
        self.set(path, location);
    }

    pub(super) fn remove(&mut self, path: &str) {
        self.0.remove(path);
    }

    /// Returns where the value at `path` was set. If that key is not set, falls back to the nearest
    /// enclosing mapping, and finally to the configuration file.
    pub fn find(&self, mut path: &str) -> Option<Location> {
        loop {
            match self.0.get(path) {
                None if !path.is_empty() => path = &path[..path.rfind(['.', '[']).unwrap_or(0)],
                location => return location.cloned(),
            }
        }
    }

    /// Iterates over the settings that environment variables set, as
    /// `(dotted path, variable name)`.
    pub fn keys_set_by_environment(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().filter_map(|(path, location)| match location {
            // Skip list items, because the list as a whole already has an entry.
            Location::Environment(variable) if !path.contains('[') => {
                Some((path.as_str(), &**variable))
            }
            _ => None,
        })
    }

    /// Whether any source other than the built-in defaults sets `path` or a key nested in it.
    pub fn is_explicitly_set(&self, path: &str) -> bool {
        let mut suffixes = self.0.keys().filter_map(|other| other.strip_prefix(path));
        suffixes.any(|rest| rest.is_empty() || rest.starts_with('.'))
    }
}
