//! Checks that the example files are valid, and generates the tables of settings in
//! docs/reference/configuration.md.

use super::*;
use crate::config::file::schema::{CLUSTER_KEYS, Key, TOP_LEVEL_KEYS, ValueType};
use crate::generated_page;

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

/// Returns `keys` and the keys nested in them, each with its path as spelled in the documentation.
/// The keys of an entry in `clusters` are omitted, because they repeat top-level keys.
fn all_keys(keys: &'static [Key], prefix: &str) -> Vec<(String, &'static Key)> {
    let mut found = Vec::new();
    for key in keys {
        let path = format!("{prefix}{}", key.name);
        let nested = match key.value_type {
            ValueType::Mapping(keys) => all_keys(keys, &format!("{path}.")),
            ValueType::MixedList(keys) => all_keys(keys, &format!("{path}[].")),
            _ => Vec::new(),
        };
        found.push((path, key));
        found.extend(nested);
    }
    found
}

/// Returns the keys that need a row in the documentation.
fn documented_keys() -> Vec<(String, &'static Key)> {
    let mut keys = all_keys(TOP_LEVEL_KEYS, "");
    keys.retain(|(_, key)| !matches!(key.value_type, ValueType::Mapping(_)));
    keys
}

/// Generates a table of the settings that are at or below `paths`, which are separated by spaces.
fn settings_table(paths: &str) -> String {
    let mut table = "| Setting | Description | Default |\n|---|---|---|\n".to_owned();
    for parent in paths.split(' ') {
        let mut keys = documented_keys();
        keys.retain(|(path, _)| {
            let rest = path.strip_prefix(parent);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
        });
        assert!(!keys.is_empty(), "the schema has no setting `{parent}`");
        for (path, key) in keys {
            table.push_str(&settings_row(&path, key));
        }
    }
    table
}

fn settings_row(path: &str, key: &Key) -> String {
    // Each line of a doc comment begins with a space.
    let joined = key.description.concat();
    let comment = joined.trim();
    let (description, described_default) =
        comment.split_once(" Default: ").unwrap_or((comment, ""));
    assert!(!description.is_empty(), "`{path}` has no doc comment in the schema");
    let default = match key.default {
        Some(value) => format!("`{value}`"),
        None => described_default.to_owned(),
    };
    format!("| `{path}` | {description} | {default} |\n")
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
fn the_reference_config_shows_the_defaults() {
    let example = example_case(REFERENCE_CONFIG).accepted().redacted;
    for (path, key) in all_keys(TOP_LEVEL_KEYS, "") {
        let Some(default) = key.default else { continue };
        assert_eq!(example.values[&path], default, "{path} in the example");
    }
}

#[test]
fn docs_configuration_md_is_up_to_date() {
    generated_page::assert_tables_up_to_date("docs/reference/configuration.md", settings_table);
}

#[test]
fn each_setting_is_in_one_table() {
    for (path, _) in documented_keys() {
        let rows = DOCUMENTATION.matches(&format!("\n| `{path}` |")).count();
        assert_eq!(rows, 1, "exactly one BEGIN GENERATED comment must cover `{path}`");
    }
    for key in CLUSTER_KEYS {
        let is_top_level = TOP_LEVEL_KEYS.iter().any(|top_level| top_level.name == key.name);
        assert!(is_top_level, "no table describes `clusters.<name>.{}`", key.name);
    }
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
