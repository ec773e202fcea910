//! The `knownKeys` setting.

use super::*;

fn with_entries(entries: &str) -> Case {
    let keys = "keyNames: [kube, { name: old, transitKey: kube-2025 }]";
    let text = MINIMAL.replace("keyNames: [kube]", keys);
    Case::yaml(&format!("{text}knownKeys: {entries}\n"))
}

/// Returns the entry of each KEK, as the daemon would print it.
fn accepted_entries(case: &Case) -> Vec<Option<String>> {
    let keks = case.accepted().settings.keyring.keks;
    keks.iter().map(|kek| Some(kek.known_version?.to_entry(&kek.name))).collect()
}

#[test]
fn an_entry_belongs_to_the_name_of_its_key() {
    for entries in ["[\"old:v3@1767225600\"]", "[old:v3@1767225600]", "old:v3@1767225600"] {
        let case = with_entries(entries);
        assert_eq!(accepted_entries(&case), [None, Some("old:v3@1767225600".to_owned())]);
        assert_eq!(case.warnings(), [""; 0]);
    }
}

#[test]
fn an_entry_for_another_name_is_ignored() {
    let case = with_entries("[kube-2025:v1@1767225600]");
    assert_eq!(accepted_entries(&case), [None, None]);
    let warnings = case.warnings().concat();
    assert!(warnings.contains("ignored, because `kube-2025` is not in keyNames"), "{warnings}");

    let retired = with_entries("[kube-2025:v1@1767225600]\nretired: [kube-2025]");
    assert_eq!(retired.warnings(), [""; 0]);
}

#[test]
fn a_malformed_entry_is_rejected_without_being_quoted() {
    for entry in [
        "kube",
        "kube:v1",
        "kube:1@1767225600",
        "kube:v0@1767225600",
        "kube:v1@-1767225600",
        "kube:v1@2026-01-01T00:00:00Z",
        "kube:v1:a98a7d9c3dc483df",
        ":v1@1767225600",
        "SECRET",
    ] {
        let errors = with_entries(&format!("[\"{entry}\"]")).errors();
        assert!(errors.contains("knownKeys[0]: this is not a key version"), "{entry}: {errors}");
        assert!(!errors.contains("SECRET"), "{errors}");
    }
}

#[test]
fn the_placeholder_of_the_examples_is_rejected_as_such() {
    let errors = with_entries("[\"kube:v1@CREATION_TIME\"]").errors();
    assert!(errors.contains("CREATION_TIME is the placeholder from an example"), "{errors}");
}

#[test]
fn a_key_has_at_most_one_entry() {
    let errors = with_entries("[kube:v1@1767225600, kube:v2@1769904000]").errors();
    assert!(errors.contains("knownKeys[1]: the key `kube` has more than one entry"), "{errors}");
}
