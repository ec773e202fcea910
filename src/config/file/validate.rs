//! Validates parsed values against the schema.
//!
//! Unknown YAML keys, values of the wrong type, empty values and values with several lines are
//! reported and dropped here, so the `settings` module does not have to handle them.

use figment::value::{Dict, Value};

use super::schema::ValueType::{List, Mapping, MixedList, NamedMappings, Scalar, Secret};
use super::schema::{TOP_LEVEL_KEYS, ValueType, closest_key, is_same_name, needs_value};
use crate::config::diagnostics::{HIDDEN, Problem};
use crate::config::merged::{join_path, last_key};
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
        (_, _) if is_empty && may_be_empty(path) => None,
        (_, _) if is_empty => {
            // The Oracle plugin ignores empty values, so do not report them for a file in that
            // plugin's format.
            if report.format == FileFormat::Native {
                report.error(path, "the key has no value", "set a value, or remove the key");
            }
            None
        }
        // The other lines may be a mistyped setting with a secret, or the content of a key file.
        (Value::String(_, text), Scalar | Secret | List | MixedList(_))
            if has_several_lines(&text) =>
        {
            let advice = "put the value on one line; if the next line is another setting, correct \
                          its indentation, and put a space after its colon";
            report.error(path, "the value continues on another line", advice);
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

/// Validates the entries of the mapping at `mapping_path`, and returns the usable ones.
pub(in crate::config) fn check_mapping(
    report: &mut Report<'_>,
    entries: Dict,
    value_type: ValueType,
    mapping_path: &str,
) -> Dict {
    let mut values = Dict::new();
    for (name, mut entry) in entries {
        let path = join_path(mapping_path, &name);
        let Some((_, entry_type)) = value_type.find(&name, str::eq) else {
            report.add_tolerable(Problem::error(
                join_path(mapping_path, printable_key(&name, &entry)),
                report.locations.find(&path),
                "unknown key",
                advice_for_unknown_key(&name, &entry, value_type),
            ));
            report.locations.remove(&path);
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

/// Whether an empty value at `path` is the same as omitting it. That never applies within a list,
/// because the order and the settings of the items in `keyNames` choose the key that encrypts.
pub(in crate::config) fn may_be_empty(path: &str) -> bool {
    !path.contains('[') && !needs_value(last_key(path))
}

/// Whether `text` has a line break, other than at its beginning or end.
pub(super) fn has_several_lines(text: &str) -> bool {
    text.trim().contains(['\n', '\r'])
}

/// Returns how a message refers to the rejected key `name`. A key without a value may be part of a
/// secret, because YAML reads `{password: one,two}` as the keys `password` and `two`.
pub(super) fn printable_key<'a>(name: &'a str, value: &Value) -> &'a str {
    let is_well_known = TOP_LEVEL_KEYS.iter().any(|key| key.name == name)
        || ALIASES.iter().any(|(alias, _)| *alias == name);
    if value.as_str() == Some("") && !is_well_known { HIDDEN } else { name }
}

/// Suggests a fix for `name`, which is not a valid key in a mapping of type `value_type`.
fn advice_for_unknown_key(name: &str, value: &Value, value_type: ValueType) -> String {
    let alias = ALIASES.iter().find(|(alias, _)| is_same_name(alias, name));
    if let Some((_, known)) = alias {
        format!("use {known} instead")
    } else if let Some(mappings) = mappings_containing(name) {
        format!("move it under {mappings}")
    } else if let Some(known) = closest_key(value_type.keys(), name) {
        format!("did you mean `{known}`?")
    } else {
        let names: Vec<_> = value_type.keys().iter().map(|key| key.name).collect();
        let fix = if value.as_str() == Some("") {
            "quote a value that contains a comma, put a space after each colon, or remove the key"
        } else {
            "remove it"
        };
        format!("{fix}; the valid keys are {}", names.join(", "))
    }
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
