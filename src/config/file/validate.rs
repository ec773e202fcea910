//! Validates parsed values against the schema.
//!
//! Unknown YAML keys, values of the wrong type and empty values are reported and dropped here, so
//! the `settings` module does not have to handle them.

use figment::value::{Dict, Value};

use super::schema::ValueType::{List, Mapping, MixedList, NamedMappings, Scalar, Secret};
use super::schema::{TOP_LEVEL_KEYS, ValueType, closest_key, is_same_name};
use crate::config::merged::join_path;
use crate::config::report::{FileFormat, Report};

/// YAML keys that other plugins and Vault's tools use, each paired with the equivalent key in this
/// schema.
const ALIASES: &[(&str, &str)] = &[("ca-cert", "vaultCACert"), ("address", "addr")];

/// Validates the value at `path`. Returns `None` if it is unusable.
pub(in crate::config) fn check_value(
    report: &mut Report<'_>,
    value: Value,
    value_type: ValueType,
    path: &str,
) -> Option<Value> {
    let is_empty = value.as_str().is_some_and(|text| text.trim().is_empty());
    match (value, value_type) {
        (_, Mapping(_) | NamedMappings(_)) if is_empty => None,
        (_, _) if is_empty => {
            // The Oracle plugin ignores empty values, so do not report them for a file in that
            // plugin's format.
            if report.format == FileFormat::Native {
                report.error(path, "the key has no value", "set a value, or remove the key");
            }
            None
        }
        (text @ Value::String(..), Scalar | Secret | List | MixedList(_)) => Some(text),
        (Value::Array(_, items), List | MixedList(_)) => {
            let items = items.into_iter().enumerate().filter_map(|(index, item)| {
                let item_type = match (&item, value_type) {
                    (Value::Dict(..), MixedList(keys)) => Mapping(keys),
                    _ => Scalar,
                };
                self::check_value(report, item, item_type, &format!("{path}[{index}]"))
            });
            Some(Value::from(items.collect::<Vec<_>>()))
        }
        (Value::Dict(_, entries), Mapping(_) | NamedMappings(_)) => {
            Some(Value::from(check_mapping(report, entries, value_type, path)))
        }
        _ => {
            let (expected, advice) = match value_type {
                Scalar | Secret => ("a single value", "use `key: value` on one line"),
                List | MixedList(_) => {
                    ("a list", "use `[a, b]`, or put each item on its own line after a dash")
                }
                Mapping(_) | NamedMappings(_) => {
                    ("a block of keys", "indent its keys on the following lines")
                }
            };
            report.error(path, format!("expected {expected}"), advice);
            None
        }
    }
}

/// Validates the entries of the mapping at `path`, and returns the usable ones.
pub(in crate::config) fn check_mapping(
    report: &mut Report<'_>,
    entries: Dict,
    value_type: ValueType,
    path: &str,
) -> Dict {
    let mut values = Dict::new();
    for (name, mut entry) in entries {
        let path = join_path(path, &name);
        let Some((_, entry_type)) = value_type.find(&name, str::eq) else {
            report_unknown_key(report, &name, value_type, &path);
            continue;
        };
        if matches!(value_type, NamedMappings(_)) && entry.as_str() == Some("") {
            // Keep the empty mapping, so that `settings` reports what is missing from it.
            entry = Value::from(Dict::new());
        }
        match check_value(report, entry, entry_type, &path) {
            Some(value) => {
                values.insert(name, value);
            }
            None => report.locations.remove(&path),
        }
    }
    values
}

/// Reports that `name` is not a valid key in a mapping of type `value_type`, and suggests a fix.
fn report_unknown_key(report: &mut Report<'_>, name: &str, value_type: ValueType, path: &str) {
    let alias = ALIASES.iter().find(|(alias, _)| is_same_name(alias, name));
    let advice = if let Some((_, known)) = alias {
        format!("use {known} instead")
    } else if let Some(mappings) = mappings_containing(name) {
        format!("move it under {mappings}")
    } else if let Some(known) = closest_key(value_type.keys(), name) {
        format!("did you mean `{known}`?")
    } else {
        let names: Vec<_> = value_type.keys().iter().map(|key| key.name).collect();
        format!("remove it; the valid keys are {}", names.join(", "))
    };
    report.error_if_native_format(path, "unknown key", advice);
}

/// Finds the top-level mappings that have a key called `name`, and formats their names for a
/// message.
fn mappings_containing(name: &str) -> Option<String> {
    let mappings: Vec<_> = TOP_LEVEL_KEYS
        .iter()
        .filter(|mapping| mapping.value_type.keys().iter().any(|key| key.name == name))
        .map(|mapping| format!("`{}`", mapping.name))
        .collect();
    (!mappings.is_empty()).then(|| mappings.join(" or "))
}
