//! Compatibility with the configuration format of the Oracle plugin, which is Oracle's KMS plugin
//! for Vault.

use super::*;

#[test]
fn accepts_the_oracle_plugins_example() {
    let case = Case::yaml(
        "keyNames:\n  - kube-secret-enc-key\ntransitPath: /transit\nca-cert: /home/me/ca.cert\n\
         addr: http://example.com:8200\ntoken: hvs.hunter2\n",
    )
    .oracle()
    .with_mode(0o644)
    .flags(Flags { socket: Some("/tmp/kms/socketfile.sock".into()), ..Flags::default() });
    let LoadedConfig { settings, .. } = case.accepted();
    assert_eq!(settings.keyring.keks[0].name.as_str(), "kube-secret-enc-key");
    assert_eq!(settings.keyring.keks[0].mount, "transit");
    assert!(settings.clusters[0].allow_plaintext);
    assert_eq!(settings.clusters[0].tls.ca_file, None, "the Oracle plugin ignores ca-cert, too");
    assert_eq!(describe_auth(&settings.clusters[0].auth), "token hvs.hunter2");
    let warnings = case.warnings().join("\n");
    for expected in [
        "vkp.yaml:4:10: warning: ca-cert: unknown key",
        "use vaultCACert instead",
        "vkp.yaml:5:7: warning: addr: `http://example.com:8200` sends tokens and keys",
        "vkp.yaml:6:8: warning: token: the configuration file contains a secret",
        "vkp.yaml:6:8: warning: token: vkp.yaml contains a secret, but any user",
    ] {
        assert!(warnings.contains(expected), "no `{expected}`:\n{warnings}");
    }
    assert!(!warnings.contains("hunter2"));
}

#[test]
fn accepts_what_the_oracle_plugin_accepts() {
    // Keys in any case, a duplicate key, empty values, IDs that look like numbers, and an unknown
    // key.
    let case = Case::yaml(
        "KEYNAMES: kube\naddr: https://first\nADDR: https://v\ntoken: ''\nroleid: 0123\n\
         secretid: 4e5\nauthpath: /auth/\ntlsServerName: ~\nmadeUp: { a: [b] }\n",
    )
    .oracle();
    let settings = case.accepted().settings;
    assert_eq!(settings.keyring.keks[0].name.as_str(), "kube");
    assert_eq!(settings.clusters[0].addresses, ["https://v"]);
    let auth = describe_auth(&settings.clusters[0].auth);
    assert_eq!(auth, "appRole at approle: role_id=0123, secret_id=4e5");
    let warnings = case.warnings().join("\n");
    assert!(warnings.contains("addr: duplicate key"), "{warnings}");
    assert!(warnings.contains("warning: madeUp: unknown key"), "{warnings}");
}

#[test]
fn logs_in_with_a_certificate_if_nothing_else_is_set() {
    let file = "keyNames: [k]\naddr: https://v\nclientcert: /c.pem\nclientkey: /k.pem\n";
    for (auth_path, mount) in [("", "cert"), ("authPath: /auth/k8s/\n", "k8s/cert")] {
        let case = Case::yaml(&format!("{file}{auth_path}")).oracle();
        let auth = describe_auth(&case.accepted().settings.clusters[0].auth);
        assert_eq!(auth, format!("cert at {mount}: "));
    }
    // If there is a role ID or a token, the certificate is only used for TLS.
    let case = Case::yaml(&format!("{file}roleID: r\n")).oracle();
    assert_eq!(case.accepted().settings.clusters[0].auth.as_str(), "appRole");
    // A token in the environment takes precedence over the certificate.
    let case = Case::yaml(file).oracle().env("VAULT_TOKEN", "hvs.x");
    assert_eq!(describe_auth(&case.accepted().settings.clusters[0].auth), "token hvs.x");
}

#[test]
fn the_relative_path_of_a_secret_must_exist() {
    let public = Case::yaml(&format!("{MINIMAL}stateDir: state\n")).oracle();
    public.file("state", FileStatus::Missing).accepted();

    for lines in ["roleID: r\nsecretIDFile", "tokenFile", "clientCert: /c.pem\nclientKey"] {
        let text = format!("keyNames: [k]\naddr: https://v\n{lines}: hunter2\n");
        Case::yaml(&text).oracle().accepted();

        for status in [FileStatus::Missing, FileStatus::Unreadable("File name too long".into())] {
            let errors = Case::yaml(&text).oracle().file("hunter2", status).errors();
            assert!(
                errors.contains("not a path at all") && !errors.contains("hunter2"),
                "{errors}"
            );
        }
    }
}

#[test]
fn only_an_ignored_key_may_have_several_lines() {
    let pem = "|\n  -----BEGIN PRIVATE KEY-----\n  hunter2\n  -----END PRIVATE KEY-----\n";
    Case::yaml(&format!("{MINIMAL}ca-cert: {pem}")).oracle().accepted();

    let errors =
        Case::yaml(&format!("{MINIMAL}clientCert: /c\nclientKey: {pem}")).oracle().errors();
    assert!(errors.contains("error: clientKey: ") && !errors.contains("hunter2"), "{errors}");
}
