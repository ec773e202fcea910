//! How the file, environment variables and flags are combined.

use std::time::Duration;

use super::*;
use crate::config::settings::LogFormat;

#[test]
fn flags_override_the_environment_and_the_file() {
    let case = Case::yaml(&format!(
        "{MINIMAL}socket: {{ path: /file.sock, mode: '0660' }}\nlog: {{ level: warn, format: json }}\n\
         shutdownGrace: 1s\nreloadTimeout: 1s\n"
    ))
    .env("VAULT_KMS_PROXY_SOCKET__PATH", "/env.sock")
    .env("VAULT_KMS_PROXY_LOG__LEVEL", "debug")
    // Variable names ignore case and single underscores.
    .env("vault_kms_proxy_shutdowngrace", "2s")
    .env("VAULT_KMS_PROXY_KEY_NAMES", "[a, { name: b, transitKey: c }]")
    .env("VAULT_KMS_PROXY_ADDR", "[https://a, https://b]")
    // `retired` is a list of KEK names. A single name must be accepted without a warning.
    .env("VAULT_KMS_PROXY_RETIRED", "older")
    .flags(Flags { socket: Some("/flag.sock".into()), ..Flags::default() });
    let LoadedConfig { settings, warnings, .. } = case.accepted();
    assert_eq!(warnings, []);
    assert_eq!(settings.socket.path, Path::new("/flag.sock"));
    assert_eq!(settings.socket.mode, 0o660);
    assert_eq!((settings.log.filter.as_str(), settings.log.format), ("debug", LogFormat::Json));
    assert_eq!(settings.shutdown_grace, Duration::from_secs(2));
    assert_eq!(settings.reload.timeout, Duration::from_secs(1));
    assert_eq!(settings.keyring.keks.len(), 2);
    assert_eq!(settings.keyring.keks[1].transit_key, "c");
    assert_eq!(settings.clusters[0].addresses, ["https://a", "https://b"]);
}

#[test]
fn the_environment_can_change_a_named_cluster() {
    let case = Case::yaml(
        "keyNames: [k]\nclusters: { bao: { addr: https://b, auth: { tokenFile: /t } } }\n",
    )
    .env("VAULT_KMS_PROXY_CLUSTERS__BAO__TLS_SERVER_NAME", "bao.example");
    let cluster = &case.accepted().settings.clusters[0];
    assert_eq!(cluster.tls.server_name.as_deref(), Some("bao.example"));
    assert_eq!(cluster.addresses, ["https://b"]);
}

#[test]
fn errors_name_the_variable_or_flag() {
    let case = Case::yaml(MINIMAL)
        .env("VAULT_KMS_PROXY_SHUTDOWN_GRACE", "soon")
        .flags(Flags { log_format: Some("xml".into()), ..Flags::default() });
    let text = case.errors();
    assert!(text.contains("environment variable VAULT_KMS_PROXY_SHUTDOWN_GRACE: error: shutdownGrace: `soon` is not a duration"), "{text}");
    assert!(
        text.contains("flag --log-format: error: log.format: `xml` is not a valid value"),
        "{text}"
    );
}

#[test]
fn warns_about_unknown_environment_variables() {
    let case = Case::yaml(MINIMAL)
        .env("VAULT_KMS_PROXY_SOKET__PATH", "/x")
        // The rest cause no warning. Kubernetes injects the next two for a Service named
        // vault-kms-proxy, and the last one is the path to the configuration file.
        .env("VAULT_KMS_PROXY_SERVICE_HOST", "10.0.0.1")
        .env("VAULT_KMS_PROXY_PORT_443_TCP", "tcp://10.0.0.1:443")
        .env("VAULT_KMS_PROXY_CONFIG", "/etc/x.yaml");
    let warnings = case.warnings();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains("VAULT_KMS_PROXY_SOKET__PATH: warning: this variable matches no"));
    assert!(warnings[0].contains("did you mean `socket`?"));
}

#[test]
fn works_with_environment_variables_only() {
    let mut case = Case::yaml("")
        .env("VAULT_KMS_PROXY_KEY_NAMES", "kube")
        .env("BAO_ADDR", "https://bao:8200")
        .env("VAULT_ADDR", "https://vault:8200")
        .env("VAULT_NAMESPACE", "ops")
        .env("VAULT_CLIENT_CERT", "/cert")
        .env("BAO_CLIENT_KEY", "/key")
        .env("VAULT_TOKEN", "hvs.hunter2");
    case.sources.file = None;
    let settings = case.accepted().settings;
    let cluster = &settings.clusters[0];
    assert_eq!(cluster.addresses, ["https://bao:8200"], "BAO_ADDR overrides VAULT_ADDR");
    assert_eq!(cluster.namespace.as_deref(), Some("ops"));
    assert!(cluster.tls.client.is_some());
    assert_eq!(describe_auth(&cluster.auth), "token hvs.hunter2");
    let warnings = case.warnings();
    assert!(
        warnings[0].starts_with(
            "environment variable VAULT_TOKEN: warning: token: an environment variable contains a secret"
        ),
        "{warnings:?}"
    );
    assert!(!warnings[0].contains("hunter2") && !format!("{settings:?}").contains("hunter2"));
}

#[test]
fn the_file_overrides_vault_environment_variables() {
    let case = Case::yaml(
        "keyNames: [k]\naddr: https://file\ntokenFile: /t\nclientCert: /c\nclientKey: /k\n",
    )
    .env("VAULT_ADDR", "https://env")
    .env("VAULT_TOKEN", "hvs.hunter2")
    .env("VAULT_CLIENT_KEY", "/other")
    .env("VAULT_CACERT", "/ca");
    let cluster = &case.accepted().settings.clusters[0];
    assert_eq!(cluster.addresses, ["https://file"]);
    assert_eq!(describe_auth(&cluster.auth), "token @/t");
    assert_eq!(cluster.tls.client.as_ref().unwrap().key_file, Path::new("/k"));
    assert_eq!(cluster.tls.ca_file.as_deref(), Some(Path::new("/ca")));

    // A file with `clusters` ignores these variables.
    let with_clusters =
        "keyNames: [k]\nclusters: { a: { addr: https://a, auth: { tokenFile: /t } } }\n";
    let case = Case::yaml(with_clusters).env("VAULT_ADDR", "https://env").env("VAULT_TOKEN", "x");
    assert_eq!(case.accepted().settings.clusters[0].addresses, ["https://a"]);
}

#[test]
fn debug_output_contains_no_secret() {
    let case = Case::yaml("keyNames: [k]\naddr: https://v\nroleID: r\nsecretID: hunter2\n")
        .env("VAULT_TOKEN", "hunter3");
    let debug = format!("{:?}", case.accepted());
    assert!(!debug.contains("hunter2") && !debug.contains("hunter3"), "{debug}");
}

/// If an environment variable sets `keyNames`, `check` replaces the value with the running
/// daemon's, because a reload does not pass the shell's variables to the daemon.
#[test]
fn copy_setting_for_key_names_also_copies_each_keks_settings() {
    let running = Case::yaml(MINIMAL).accepted().redacted;
    let case =
        Case::yaml(MINIMAL).env("VAULT_KMS_PROXY_KEY_NAMES", "[{ name: kube, transitKey: t }]");
    let mut from_shell = case.accepted().redacted;
    assert!(from_shell.copy_setting("keyNames", &running), "the Transit key differs");
    assert_eq!(from_shell, running);
    assert!(
        !from_shell.copy_setting("keyNames", &running)
            && !from_shell.copy_setting("addr", &running)
    );
}
