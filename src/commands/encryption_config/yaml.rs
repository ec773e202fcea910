//! Formats an EncryptionConfiguration as block-style YAML.
//!
//! The formatter is hand-written because control plane nodes running different releases must
//! generate the same bytes, and YAML libraries change their quoting between versions.

use std::fmt::Write as _;

use serde_json::Value;

/// The order of the fields in the Kubernetes documentation. Other fields follow in alphabetical
/// order.
const FIELD_ORDER: [&str; 7] =
    ["apiVersion", "kind", "resources", "providers", "name", "secret", "endpoint"];

/// Formats `document` as YAML, with a trailing newline.
pub(super) fn format(document: &Value) -> String {
    value_lines(document).join("\n") + "\n"
}

/// Formats a value as unindented lines.
fn value_lines(value: &Value) -> Vec<String> {
    match value {
        Value::Array(items) if !items.is_empty() => items.iter().flat_map(item_lines).collect(),
        Value::Object(fields) if !fields.is_empty() => {
            let rank = |name: &str| FIELD_ORDER.iter().position(|known| *known == name);
            let mut sorted: Vec<_> = fields.iter().collect();
            sorted.sort_by_key(|(name, _)| (rank(name).unwrap_or(usize::MAX), *name));
            sorted.into_iter().flat_map(|(name, value)| field_lines(name, value)).collect()
        }
        Value::String(text) => vec![quote(text)],
        other => vec![other.to_string()],
    }
}

/// Formats one list item, including its `- ` marker.
fn item_lines(item: &Value) -> impl Iterator<Item = String> {
    let markers = std::iter::once("- ").chain(std::iter::repeat("  "));
    markers.zip(value_lines(item)).map(|(marker, line)| format!("{marker}{line}"))
}

/// Formats one field of a mapping, including its key.
fn field_lines(name: &str, value: &Value) -> Vec<String> {
    let key = if is_plain_scalar(name) { name.to_owned() } else { quote(name) };
    let is_block = value.as_array().is_some_and(|items| !items.is_empty())
        || value.as_object().is_some_and(|fields| !fields.is_empty());
    match value {
        Value::String(text) if matches!(name, "apiVersion" | "kind") && is_plain_scalar(text) => {
            vec![format!("{key}: {text}")]
        }
        _ if is_block => {
            let nested = value_lines(value).into_iter().map(|line| format!("  {line}"));
            std::iter::once(format!("{key}:")).chain(nested).collect()
        }
        _ => vec![format!("{key}: {}", value_lines(value).concat())],
    }
}

/// Whether `text` consists only of characters that need no quoting.
fn is_plain_scalar(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '/'))
}

/// Formats a double-quoted scalar. The output uses only printable ASCII, so that YAML 1.1 and 1.2
/// parse it identically.
fn quote(text: &str) -> String {
    let mut scalar = String::from('"');
    for c in text.chars() {
        let _ = match c {
            '"' | '\\' => write!(scalar, "\\{c}"),
            ' '..='~' => write!(scalar, "{c}"),
            _ => write!(scalar, "\\U{:08x}", u32::from(c)),
        };
    }
    scalar + "\""
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn strings_survive_a_round_trip() {
        // Without quoting or escaping, a YAML parser could misread these strings.
        for name in ["on", "0755", "1e3", "1:30", "~", "", "a\"b\\c", "a\nb # c", "schlüssel\u{85}"]
        {
            let document = json!({ "keys": [{ "name": name }] });
            let parsed: Value = serde_saphyr::from_str(&format(&document)).unwrap();
            assert_eq!(parsed, document);
        }
    }
}
