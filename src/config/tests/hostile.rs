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
        assert!(errors.contains("auth.[hidden]: unknown key"), "{errors}");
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
        ("ca-cert: ''", "ca-cert"),
        ("rotation.activationDelay: 1s", "rotation.activationDelay"),
        ("VAULT_KMS_PROXY_LOG_LEVEL: info", "VAULT_KMS_PROXY_LOG_LEVEL"),
        ("clusters: {b: {transitPaht: kms}}", "clusters.b.transitPaht"),
        ("clusters: {vault-production-us-east1: {adr: v}}", "vault-production-us-east1.adr"),
    ] {
        let errors = Case::yaml(&format!("{MINIMAL}{line}\n")).errors();
        assert!(errors.contains(&format!("{path}: unknown key")), "{errors}");
    }
}

/// Asserts that neither format leaves [`SECRET`] in a diagnostic or in the loaded configuration.
#[track_caller]
fn assert_no_leak(text: &str) {
    for case in [Case::yaml(text), Case::yaml(text).oracle()] {
        let output = format!("{:?}", case.load());
        assert!(!output.contains(SECRET), "{text}\n{output}");
    }
}

#[test]
fn a_value_that_absorbs_another_line_is_rejected() {
    for (lines, setting) in [
        ("shutdownGrace: 10s\n  secretID:SECRET", "shutdownGrace"),
        ("namespace: team\n  secretID:SECRET", "namespace"),
        ("namespace: team\r\n\r\n  secretID:SECRET", "namespace"),
        ("namespace: 'team\n  secretID: SECRET'", "namespace"),
        ("namespace: >-\n  team\n  secretID: SECRET", "namespace"),
        ("namespace: |\n  team\n  secretID: SECRET", "namespace"),
        ("retired: [ä, old\n  secretID:SECRET]", "retired[1]"),
    ] {
        let text = format!("{MINIMAL}{}\n", lines.replace("SECRET", SECRET));
        assert_no_leak(&text);
        let errors = Case::yaml(&text).errors();
        let expected = format!("error: {setting}: the value continues on another line");
        assert!(errors.contains(&expected), "{errors}");
    }
}

#[test]
fn a_value_with_one_line_can_have_any_style() {
    for (value, expected) in [
        ("a b\n\n", "a b"),
        ("a b # comment\n  # comment", "a b"),
        ("'a b' # comment\n  # comment", "a b"),
        ("\n  a b", "a b"),
        (">-\n  a b\n\n# comment", "a b"),
        ("|- # comment\n  a b", "a b"),
        ("\"a\\\n  b\"", "ab"),
    ] {
        let loaded = Case::yaml(&format!("# ä\nnamespace: {value}\n{MINIMAL}")).accepted();
        assert_eq!(loaded.settings.clusters[0].namespace.as_deref(), Some(expected), "{value}");
    }
}

#[test]
fn the_rest_of_a_password_after_a_comma_is_not_printed() {
    for pattern in ["a,REST", "a, REST", "a,REST,REST", "a,REST:b", "a,REST!b"] {
        let password = pattern.replace("REST", SECRET);
        let auth = format!("auth: {{userpass: {{password: {password}, username: u}}}}");
        let text = format!("keyNames: [k]\naddr: https://v\n{auth}\n");
        assert_no_leak(&text);
        let errors = Case::yaml(&text).errors();
        for part in ["vkp.yaml:3:3", "auth.userpass.[hidden]: unknown key", "contains a comma"] {
            assert!(errors.contains(part), "{errors}");
        }
    }
}

#[test]
fn no_part_of_a_proxy_password_becomes_the_host() {
    let with_proxy = |url: &str| Case::yaml(MINIMAL).env("HTTPS_PROXY", url);
    for password in ["a@hunter2#1", "a@hunter2/1", "a@hunter2?1", "a@hunter2", "12#hunter2"] {
        let errors = with_proxy(&format!("http://user:{password}@proxy")).errors();
        assert!(errors.contains("percent-encoded") && !errors.contains("hunter2"), "{errors}");
    }
    for url in ["http://user:a%40hunter2%231@proxy/", "user:a:b!@proxy"] {
        let loaded = with_proxy(url).accepted();
        assert_eq!(loaded.settings.clusters[0].proxies.0[0].1.uri(), "http://proxy/");
    }
}
