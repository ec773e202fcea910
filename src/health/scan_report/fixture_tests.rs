//! Reads each `scan.json` in `tests/fixtures/scan`, which an earlier build wrote.
//!
//! If a test fails, an upgrade would discard the report. Do not change the fixture.

use serde_json::Value;

use super::*;

fn fixture(name: &str) -> Vec<u8> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/scan");
    std::fs::read(directory.join(name)).unwrap()
}

/// Reads a copy of the fixture, because a baseline counts only if the reader owns the file.
fn read_report(name: &str) -> ScanReport {
    let state_dir = tempfile::tempdir().unwrap();
    std::fs::write(state_dir.path().join("scan.json"), fixture(name)).unwrap();
    ScanReport::try_read(state_dir.path()).unwrap().expect("the report is readable")
}

#[test]
fn drift_is_still_reported() {
    for (name, kind, phrase) in [
        ("half-enabled.json", DriftKind::HalfEnabled, "secrets is only half enabled"),
        ("unreadable-objects.json", DriftKind::UnreadableObjects, "unencrypted secrets (1)"),
    ] {
        let report = read_report(name);
        let finding = report.finding(report.checked_at.unwrap()).unwrap();
        assert_eq!(finding.level, Level::Warning, "{name}");
        assert_eq!(finding.diagnosis.kind, ProblemKind::Drift(kind));
        assert!(finding.text.contains(phrase), "{}", finding.text);
    }
}

#[test]
fn a_clean_scan_keeps_its_baseline() {
    let report = read_report("clean.json");
    assert_eq!(report.finding(report.checked_at.unwrap()), None);
    assert_eq!(report.baseline.unwrap().etcd_prefix, "/registry/");
}

#[test]
fn every_field_is_written_back() {
    for name in ["half-enabled.json", "clean.json", "unreadable-objects.json"] {
        let original: Value = serde_json::from_slice(&fixture(name)).unwrap();
        let written = serde_json::to_value(read_report(name)).unwrap();
        assert_contains(&written, &original, name);
    }
}

/// Checks that `written` has everything in `original`. Objects may have further fields.
fn assert_contains(written: &Value, original: &Value, path: &str) {
    match original {
        Value::Object(fields) => {
            for (name, value) in fields {
                let path = format!("{path}.{name}");
                let field = written.get(name).unwrap_or_else(|| panic!("{path} is missing"));
                assert_contains(field, value, &path);
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for (index, item) in items.iter().enumerate() {
                assert_contains(&written[index], item, &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(written, original, "{path}"),
    }
}
