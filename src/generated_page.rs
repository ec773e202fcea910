//! Support for the unit tests that generate a page of the documentation, or its tables, from the
//! code. Also generates the table of alerts, which belongs to no other module.

use std::path::{Path, PathBuf};

use serde_json::Value;

const BEGIN: &str = "<!-- BEGIN GENERATED: ";
const END: &str = "<!-- END GENERATED -->";

/// Asserts that the file `page`, relative to the repository's root, contains exactly `expected`.
/// If `UPDATE_DOCS` is set, writes the file first.
#[track_caller]
pub(crate) fn assert_up_to_date(page: &str, expected: &str) {
    let path = in_repository(page);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, expected).unwrap();
    }
    let on_disk = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        on_disk == expected,
        "{page} is out of date; run UPDATE_DOCS=1 cargo test --lib is_up_to_date"
    );
}

/// Like [`assert_up_to_date`], for a page of which only the tables are generated. Each table stands
/// between `<!-- BEGIN GENERATED: SOURCE -->` and `<!-- END GENERATED -->`, and must equal
/// `generate(SOURCE)`.
#[track_caller]
pub(crate) fn assert_tables_up_to_date(page: &str, generate: fn(&str) -> String) {
    let text = std::fs::read_to_string(in_repository(page)).unwrap();
    assert!(text.contains(BEGIN), "{page} has no generated table");
    let mut parts = text.split(BEGIN);
    let mut expected = parts.next().unwrap().to_owned();
    for part in parts {
        let (source, rest) = part.split_once(" -->\n").expect("a comment ends its line");
        let (_old_table, prose) = rest.split_once(END).expect("each table has an END comment");
        let table = generate(source);
        expected.push_str(&format!("{BEGIN}{source} -->\n\n{table}\n{END}{prose}"));
    }
    assert_up_to_date(page, &expected);
}

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Generates a table of the alerts in the Prometheus rule file `source`.
fn alerts_table(source: &str) -> String {
    let text = std::fs::read_to_string(in_repository(source)).unwrap();
    let file: Value = serde_saphyr::from_str(&text).unwrap();
    let mut table = "| Alert | Severity | Fires after | Summary |\n|---|---|---|---|\n".to_owned();
    for rule in file["groups"][0]["rules"].as_array().unwrap() {
        let name = rule["alert"].as_str().unwrap();
        let severity = rule["labels"]["severity"].as_str().unwrap();
        let duration = rule["for"].as_str().unwrap();
        let summary = rule["annotations"]["summary"].as_str().unwrap();
        let link = format!("[{name}](../incidents/runbook.md#{})", name.to_lowercase());
        table.push_str(&format!("| {link} | {severity} | {duration} | {summary} |\n"));
    }
    table
}

#[test]
fn docs_monitoring_md_is_up_to_date() {
    assert_tables_up_to_date("docs/operate/monitoring.md", alerts_table);
}
