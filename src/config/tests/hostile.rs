//! Property tests: arbitrary input never causes a panic, and diagnostics never contain a secret.

use proptest::prelude::*;

use super::*;

const SECRET: &str = "hvs.hunter2";

const VALID_CONFIG: &str = "\
keyNames: [kube, { name: old, transitKey: k, epoch: 1 }]
addr: [https://a:8200, https://b:8200]
secretID: hvs.hunter2
roleID: r
socket: { path: /run/kms.sock, mode: '0660' }
rotation: { refresh: 30s }
";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn arbitrary_text_does_not_panic(text in "\\PC{0,200}") {
        let _ = Case::yaml(&text).load();
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = Case::new("vkp.yaml", bytes).load();
    }

    #[test]
    fn a_corrupted_file_does_not_leak_secrets(
        start in 0..VALID_CONFIG.len(),
        removed in 0..4_usize,
        added in "[\\[\\]{}:,#&*!|>'\"%@`?\\- \n\ta-z0-9./]{0,4}",
        is_oracle: bool,
    ) {
        let mut text = VALID_CONFIG.to_owned();
        text.replace_range(start..(start + removed).min(VALID_CONFIG.len()), &added);
        let mut case = Case::yaml(&text);
        case.sources.format = if is_oracle { FileFormat::Oracle } else { FileFormat::Native };
        let output = match case.load() {
            Ok(loaded) => format!("{loaded:?}"),
            Err(problems) => format!("{problems}{problems:?}"),
        };
        // If the key `secretID` itself is corrupted, its value is not recognized as a secret, so
        // the output may contain it.
        let key_is_intact = text.contains("\nsecretID: ") || text.contains("\nsecretID:");
        prop_assert!(!key_is_intact || !output.contains(SECRET), "{text}\n{output}");
    }

    #[test]
    fn arbitrary_environment_variables_do_not_panic(name in "[A-Za-z_]{0,30}", value in "\\PC{0,60}") {
        let _ = Case::yaml(MINIMAL).env(&format!("VAULT_KMS_PROXY_{name}"), &value).load();
    }

    #[test]
    fn errors_redact_url_passwords(
        before in "[a-z:/@.?#\\[\\]0-9]{0,12}",
        after in "[a-z:/@.?#\\[\\]0-9]{0,12}",
    ) {
        let addr = format!("https://{before}:hunter2@{after}");
        let case = Case::yaml(&format!("keyNames: [k]\ntokenFile: /t\naddr: \"{addr}\"\n"));
        if let Err(problems) = case.load() {
            prop_assert!(!problems.to_string().contains("hunter2"), "{problems}");
        }
    }
}

#[test]
fn a_secret_that_becomes_part_of_a_key_is_not_printed() {
    for separator in [":", "=", " ", "\t"] {
        let text = format!("keyNames: [k]\naddr: https://v\nauth: {{token{separator}{SECRET}}}\n");
        let errors = Case::yaml(&text).errors();
        assert!(errors.contains("auth.token…: unknown key"), "{errors}");
        assert!(!errors.contains(SECRET), "{errors}");
    }
}

#[test]
fn a_secret_that_is_written_as_a_key_is_not_printed() {
    for (prefix, secret) in [
        ("hvs.", "CAESIJlU02LQZq-x7_Kd9fGh4KHGh2cy5zSFhVcjVWYg"),
        ("s.", "sHXUrxVbSyYpkUPdRoZqwpxx"),
        ("", "6a174c20-f6de-a53c-74d2-6018fcceff64"),
    ] {
        for line in ["auth: {KEY}", "auth: {appRole: {KEY, KEY}}", "auth: {KEY text}", "KEY:"] {
            let mistake = line.replace("KEY", &format!("{prefix}{secret}"));
            let errors = Case::yaml(&format!("{MINIMAL}{mistake}\n")).errors();
            assert!(!errors.contains(secret), "{errors}");
            assert!(errors.contains("[hidden]: unknown key"), "{errors}");
            assert!(errors.contains("vkp.yaml:4:"), "{errors}");
        }
    }
}

#[test]
fn a_misspelled_key_is_not_mistaken_for_a_secret() {
    for (line, path) in [
        ("rotation: {activationDelaySeconds: 1}", "rotation.activationDelaySeconds"),
        ("rotation.activationDelay: 1s", "rotation.activationDelay"),
        ("VAULT_KMS_PROXY_LOG_LEVEL: info", "VAULT_KMS_PROXY_LOG_LEVEL"),
        ("clusters: {b: {transitPaht: kms}}", "clusters.b.transitPaht"),
        ("clusters: {vault-production-us-east1: {adr: v}}", "vault-production-us-east1.adr"),
    ] {
        let errors = Case::yaml(&format!("{MINIMAL}{line}\n")).errors();
        assert!(errors.contains(&format!("{path}: unknown key")), "{errors}");
    }
}
