//! Checks that the example files are valid and that docs/reference/configuration.md is complete.

use std::collections::BTreeMap;

use super::*;
use crate::config::file::schema::{Key, TOP_LEVEL_KEYS, ValueType};

const STARTER_CONFIG: &str = include_str!("../../../config/vault-plugin.yaml");
const REFERENCE_CONFIG: &str = include_str!("../../../config/reference.yaml");
const MULTI_CLUSTER_CONFIG: &str = include_str!("../../../config/several-clusters.yaml");
const DOCUMENTATION: &str = include_str!("../../../docs/reference/configuration.md");
const README: &str = include_str!("../../../README.md");

/// Creates a test case from an example file. The role ID is replaced, because the one in the
/// examples causes a warning.
fn example_case(text: &str) -> Case {
    Case::yaml(&text.replace("5a3d7a2c", "00000000"))
}

/// Returns all configuration keys, indexed by their paths as spelled in the documentation.
fn all_keys(keys: &'static [Key], prefix: &str) -> BTreeMap<String, &'static Key> {
    let mut found = BTreeMap::new();
    for key in keys {
        let path = format!("{prefix}{}", key.name);
        found.extend(match key.value_type {
            ValueType::Mapping(keys) => all_keys(keys, &format!("{path}.")),
            ValueType::NamedMappings(keys) => all_keys(keys, &format!("{path}.<name>.")),
            ValueType::MixedList(keys) => all_keys(keys, &format!("{path}[].")),
            ValueType::Scalar | ValueType::Secret | ValueType::List => BTreeMap::new(),
        });
        found.insert(path, key);
    }
    found
}

/// Returns the table rows in docs/reference/configuration.md, indexed by the settings that they
/// describe. The settings are named in the columns before `Description`.
fn documented_rows() -> BTreeMap<&'static str, &'static str> {
    let mut rows = BTreeMap::new();
    let mut columns = 0;
    for row in DOCUMENTATION.lines() {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        columns = match cells.iter().position(|cell| *cell == "Description") {
            Some(header) => header,
            None if row.starts_with('|') => columns,
            None => 0,
        };
        let names = cells.iter().take(columns).filter_map(|cell| cell.strip_prefix('`'));
        rows.extend(names.filter_map(|name| Some((name.strip_suffix('`')?, row))));
    }
    rows
}

#[test]
fn the_starter_config_is_valid_without_warnings() {
    assert_eq!(Case::yaml(STARTER_CONFIG).warnings(), Vec::<String>::new());
}

#[test]
fn the_config_in_the_readme_is_valid_without_warnings() {
    let text = README.split("```").find_map(|block| block.strip_prefix("yaml\n")).unwrap();
    let case = Case::yaml(text);
    assert_eq!(case.warnings(), Vec::<String>::new());

    let settings = case.accepted().settings;
    assert_eq!(settings.keyring.keks.len(), 2);
    assert_eq!(settings.clusters[0].addresses.len(), 3);
    assert!(settings.clusters[0].tls.ca_file.is_some());
    assert!(settings.traces.is_some());
}

#[test]
fn the_reference_config_is_valid_without_warnings() {
    let case = example_case(REFERENCE_CONFIG);
    assert_eq!(case.warnings(), Vec::<String>::new());
    assert_eq!(case.accepted().settings.keyring.keks.len(), 2);
}

#[test]
fn the_multi_cluster_config_is_valid() {
    let case = example_case(MULTI_CLUSTER_CONFIG);
    let warnings = case.warnings();
    assert!(warnings.len() == 1 && warnings[0].contains("activeVersion"), "{warnings:?}");
    assert_eq!(case.accepted().settings.clusters.len(), 2);
}

#[test]
fn the_reference_config_and_the_docs_show_the_defaults() {
    let rows = documented_rows();
    let example = example_case(REFERENCE_CONFIG).accepted().redacted;
    for (path, key) in all_keys(TOP_LEVEL_KEYS, "") {
        let Some(default) = key.default else { continue };
        assert_eq!(example.values[&path], default, "{path} in the example");
        assert!(rows[&*path].contains(&format!("| `{default}` |")), "{path}: {}", rows[&*path]);
    }
}

#[test]
fn the_docs_list_exactly_the_keys_in_the_schema() {
    // The documentation describes the `auth` mapping only once, so skip its copy in `clusters`.
    let is_repeated = |path: &String| path.starts_with("clusters.<name>.auth.");
    let existing: Vec<String> =
        all_keys(TOP_LEVEL_KEYS, "").into_keys().filter(|path| !is_repeated(path)).collect();
    assert_eq!(documented_rows().into_keys().collect::<Vec<_>>(), existing);
}

#[test]
fn the_examples_cover_every_key() {
    for (path, key) in all_keys(TOP_LEVEL_KEYS, "") {
        let is_shown =
            REFERENCE_CONFIG.contains(key.name) || MULTI_CLUSTER_CONFIG.contains(key.name);
        assert!(is_shown, "no example shows `{path}`");
    }
}

#[test]
fn the_docs_show_the_real_error_messages() {
    let mut blocks = DOCUMENTATION.split("```");
    let file = blocks.find(|block| block.contains("mod: '0660'")).unwrap();
    let printed = blocks.find(|block| block.starts_with("text\n")).unwrap();
    let file = file.strip_prefix("yaml\n").unwrap();
    assert_eq!(Case::yaml(file).errors(), printed.strip_prefix("text\n").unwrap().trim_end());
}
