//! Invalid configurations, and the errors that they produce.

use super::*;

/// Asserts that each file is rejected with errors that contain all the expected strings.
#[track_caller]
fn assert_files_rejected(cases: &[(&str, &[&str])]) {
    for (content, expected) in cases {
        let text = Case::yaml(content).errors();
        for part in *expected {
            assert!(text.contains(part), "no `{part}` for:\n{content}\nbut:\n{text}");
        }
    }
}

/// Like [`assert_files_rejected`], for lines that are appended to a valid file.
#[track_caller]
fn assert_added_lines_rejected(cases: &[(&str, &[&str])]) {
    for (line, expected) in cases {
        assert_files_rejected(&[(&format!("{MINIMAL}{line}\n"), expected)]);
    }
}

#[test]
fn reports_all_errors_at_once_with_their_locations() {
    let text = Case::yaml(
        "keyNames: [kube]\n\
         addr: vault:8200\n\
         tokenFile: /run/token\n\
         socket:\n\
         \x20 mod: '0660'\n\
         \x20 mode: rw\n\
         rotation: { refresh: 0s, activationDelay: 60 }\n",
    )
    .errors();
    assert_eq!(
        text,
        "\
vkp.yaml:2:7: error: addr: `vault:8200` has no scheme
    help: use https://vault:8200
vkp.yaml:5:8: error: socket.mod: unknown key
    help: did you mean `mode`?
vkp.yaml:6:9: error: socket.mode: `rw` is not a file mode
    help: use three or four octal digits, such as \"0660\"
vkp.yaml:7:22: error: rotation.refresh: `0s` is out of range
    help: choose a different duration (allowed: 1s to 1h)
vkp.yaml:7:43: error: rotation.activationDelay: `60` has no unit
    help: use `60s` for seconds (allowed: 1s to 30d)
5 errors"
    );
}

#[test]
fn rejects_files_that_are_not_a_configuration() {
    for (content, expected) in [
        (&b""[..], "vkp.yaml: error: this is not a vault-kms-proxy configuration"),
        (b"{}", "vkp.yaml: error: this is not a vault-kms-proxy configuration"),
        (b"hello", "this is not a vault-kms-proxy configuration"),
        (b"- a\n- b\n", "this is not a vault-kms-proxy configuration"),
        (b"keyNames: \xff\xfe", "vkp.yaml:1:11: error: this is neither UTF-8 nor UTF-16"),
        (b"keyNames: [kube\naddr: x\n", "error: this is not valid YAML"),
        (b"keyNames: [kube]\n\taddr: x\n", "vkp.yaml:2:"),
        (b"addr: 1\n---\nb: 2\n", "vkp.yaml:2:1: error: the file contains a second YAML document"),
        (
            b"addr: https://v\nnamespace: *x\n",
            "vkp.yaml:2:12: error: this alias (`*name`) has no anchor",
        ),
        (b"addr: !env VAULT\n", "error: tags (`!name`) are not supported"),
    ] {
        let text = Case::new("vkp.yaml", content).errors();
        assert!(text.contains(expected), "{content:?}:\n{text}");
    }
    // Deep nesting must not overflow the stack.
    let deep = "a: ".to_owned() + &"[".repeat(100_000);
    assert!(Case::yaml(&deep).errors().contains("this is not valid YAML"));
    let large = "#".repeat(2 << 20);
    assert!(Case::yaml(&large).errors().contains("but the limit is 1048576"));
}

#[test]
fn rejects_a_path_that_is_not_a_readable_file() {
    let mut case = Case::yaml(MINIMAL);
    let directory = case.config.parent().unwrap().to_owned();
    case.sources.file = Some(directory.join("missing.yaml"));
    assert!(case.load().unwrap_err().to_string().contains("this file does not exist"));
    case.sources.file = Some(directory);
    let text = case.load().unwrap_err().to_string();
    assert!(text.contains("the file cannot be read: it is not a regular file"), "{text}");
}

#[test]
fn suggests_the_right_key_for_an_unknown_one() {
    assert_added_lines_rejected(&[
        ("keynames: [kube]", &["vkp.yaml:4:1: error: keynames: unknown key", "`keyNames`"]),
        ("vault-ca-cert: /ca", &["did you mean `vaultCACert`?"]),
        ("ca-cert: /ca", &["ca-cert: unknown key", "use vaultCACert instead"]),
        ("shutdowngrase: 3s", &["did you mean `shutdownGrace`?"]),
        ("grace: 3s", &["move it under `status`"]),
        ("format: json", &["move it under `write` or `log`"]),
        ("colour: red", &["remove it; the valid keys are keyNames, addr, "]),
        ("log: { levle: info }", &["log.levle: unknown key", "did you mean `level`?"]),
    ]);
}

#[test]
fn errors_describe_the_expected_type() {
    assert_added_lines_rejected(&[
        ("socket: /run/x", &["socket: expected a block of keys"]),
        ("socket: { path: [a] }", &["socket.path: expected a single value"]),
        ("namespace: { a: b }", &["namespace: expected a single value"]),
        ("vaultCACert:", &["vkp.yaml:4:1: error: vaultCACert: the key has no value"]),
        ("vaultCACert: ''", &["vaultCACert: the key has no value"]),
        (
            "shutdownGrace: 5s\nshutdownGrace: 6s",
            &["vkp.yaml:5:1", "duplicate key, already set at", ":4:1"],
        ),
        ("clusters: [a]", &["clusters: expected a block of keys"]),
    ]);
    assert_files_rejected(&[
        (
            "keyNames: { a: b }\naddr: https://v\ntokenFile: /t",
            &["vkp.yaml:1:1: error: keyNames: expected a list"],
        ),
        (
            "keyNames: []\naddr: https://v\ntokenFile: /t",
            &["vkp.yaml:1:1: error: keyNames: no keys are configured"],
        ),
        (
            "keyNames: [{}]\naddr: https://v\ntokenFile: /t",
            &["keyNames[0].name: the key has no name"],
        ),
        (
            "keyNames: [[a]]\naddr: https://v\ntokenFile: /t",
            &["keyNames[0]: expected a single value"],
        ),
    ]);
}

#[test]
fn errors_list_the_allowed_values() {
    assert_added_lines_rejected(&[
        ("rotation: { refresh: 0s }", &["rotation.refresh: `0s` is out of range", "1s to 1h"]),
        ("rotation: { refresh: 2days }", &["out of range"]),
        ("rotation: { refresh: soon }", &["`soon` is not a duration", "`30s`"]),
        ("rotation: { refresh: -1s }", &["`-1s` is not a duration", "not negative"]),
        ("outage: { maxAge: 1month }", &["`1month` is not a duration", "use days"]),
        ("shutdownGrace: 10", &["`10` has no unit", "use `10s`"]),
        ("write: { format: oracle }", &["use `named` or `vault`"]),
        ("allowPlaintext: ja", &["allowPlaintext: `ja`", "use `true` or `false`"]),
        ("log: { level: loud=what }", &["log.level: `loud=what` is not a log level"]),
        ("log: { format: xml }", &["use `text` or `json`"]),
        ("admin: { listen: 8080 }", &["`8080` is not a valid listen address", "127.0.0.1:9480"]),
        ("traces: { endpoint: otel }", &["traces.endpoint: `otel` has no scheme"]),
        (
            "traces: { sampleRatio: 2 }",
            &["traces.sampleRatio: `2` is not a valid number", "from 0 to 1"],
        ),
        ("traces: { sampleRatio: NaN }", &["traces.sampleRatio: `NaN` is not a valid number"]),
        ("legacy: { key: other }", &["legacy.key: `other` is not in keyNames", "one of kube"]),
        ("transitPath: a//b", &["transitPath: `a//b` is not a valid path in Vault"]),
        ("transitPath: ../sys", &["transitPath: `../sys` is not a valid path in Vault"]),
        ("namespace: a?b", &["namespace: `a?b` is not a valid path in Vault"]),
        ("tlsServerName: 'vault:8200'", &["tlsServerName: `vault:8200` is not a host name"]),
        ("stateDir: state", &["stateDir: this is a relative path"]),
    ]);
}

#[test]
fn rejects_invalid_addresses() {
    let check = |addr: &str, expected: &str| {
        let text = Case::yaml(&format!("keyNames: [k]\ntokenFile: /t\naddr: {addr}\n")).errors();
        assert!(text.contains(expected), "{addr}:\n{text}");
        text
    };
    check(
        "https://v:8200/v1/transit",
        "contains `/v1`, which is added to every request automatically",
    );
    check("tcp://v:8200", "is not a valid https:// or http:// address");
    check("'https://a:8200, https://b:8200'", "use a list: [https://a:8200");
    check("'https://'", "is not a valid https:// or http:// address");
    check("srv+https://_vault._tcp.example", "is not a valid https:// or http:// address");
    check("'https://v:0'", "is not a valid https:// or http:// address");
    check("'https://v:99999'", "is not a valid https:// or http:// address");
    check("'https://v:'", "is not a valid https:// or http:// address");
    check("'https://[::1'", "is not a valid https:// or http:// address");
    check("'https://v host'", "is not a valid https:// or http:// address");
    for address in ["'https://2001:db8::1'", "'2001:db8::1'", "'https://2001:db8::1:8200'"] {
        check(address, "in brackets: https://[2001:db8::1]:8200");
    }
    for path in ["//a", "/a//b", "/a/../b", "/./a", "/a/..", "/a/%2E%2e"] {
        check(&format!("'https://v:8200{path}'"), "has `//`, `.` or `..` in its path");
    }
    check("'\"https://v:8200\"'", "is not a valid https:// or http:// address");
    check("'https://v:8200/${VAULT_PATH}'", "is not a valid https:// or http:// address");
    check("'https://${VAULT_HOST}:8200'", "is not a valid https:// or http:// address");
    check("unix:///run/vault-agent.sock", "is not a valid https:// or http:// address");
    check("[]", "addr: no address is configured");
    check("[https://a, v]", "vkp.yaml:3:19: error: addr[1]: `v` has no scheme");
    let text = check("http://vault.example:8200", "unencrypted");
    assert!(text.contains("allowPlaintext: true"), "{text}");
    for address in ["https://admin:hunter2@v:8200", "https://v:8200?token=hunter2"] {
        let text = check(address, "must not contain a user name, a password or a query");
        assert!(!text.contains("hunter2"), "{text}");
    }
    let text = Case::yaml("keyNames: [k]\ntokenFile: /t\n").errors();
    assert!(text.contains("vkp.yaml: error: addr: no address is configured"), "{text}");
}

#[test]
fn requires_exactly_one_complete_auth_method() {
    let with_auth = |auth: &str| format!("keyNames: [k]\naddr: https://v\n{auth}\n");
    assert_files_rejected(&[
        (
            &with_auth(""),
            &["vkp.yaml: error: auth: no auth method is configured", "tokenFile, or roleID"],
        ),
        (
            &with_auth("auth: { cert: {} }"),
            &["vkp.yaml:3:9: error: auth.cert: this auth method requires a client certificate"],
        ),
        (
            &with_auth("tokenFile: /t\nauth: { jwt: { tokenFile: /j } }"),
            &["auth.jwt: only one auth method is allowed, but tokenFile is also set"],
        ),
        (
            &with_auth("auth: { jwt: { role: r } }"),
            &["auth.jwt.tokenFile: the auth method requires this"],
        ),
        (
            &with_auth("auth: { kubernetes: { mount: k } }"),
            &["auth.kubernetes.role: the auth method requires"],
        ),
        (&with_auth("auth: { kuberntes: { role: k } }"), &["did you mean `kubernetes`?"]),
        (
            &with_auth("auth: { userpass: { username: u, passwordFle: /p } }"),
            &[
                "did you mean `passwordFile`?",
                "auth.userpass.passwordFile: the auth method requires",
            ],
        ),
        (
            &with_auth("authPath: auth/x\nauth: { jwt: { tokenFile: /j } }"),
            &["authPath: this setting has no effect on auth.jwt", "set auth.jwt.mount instead"],
        ),
        (
            &with_auth("auth: { appRole: { secretIDFile: /w } }"),
            &["auth.appRole.roleID: the auth method requires this setting", "add roleID"],
        ),
        (
            &with_auth("token: abc\ntokenFile: /t"),
            &[
                "vkp.yaml:4:12: error: tokenFile: only one auth method is allowed, but token is also set",
            ],
        ),
        (
            &with_auth("tokenFile: /t\nroleID: r"),
            &["roleID: only one auth method is allowed, but tokenFile is also set"],
        ),
        (&with_auth("secretID: abc"), &["roleID: the auth method requires this setting"]),
        (&with_auth("roleID: r\nroleIDFile: /r"), &["both roleID and roleIDFile are set"]),
        (
            &with_auth("roleID: r\nsecretID: s\nsecretIDFile: /s"),
            &["both secretID and secretIDFile"],
        ),
        (&with_auth("token: 'two words'"), &["the token contains characters"]),
        (
            &with_auth("tokenFile: /t\nclientCert: /c"),
            &["error: clientCert: clientCert and clientKey must be set together"],
        ),
        (
            &with_auth("tokenFile: /t\nclientKey: /c"),
            &["error: clientKey: clientCert and clientKey must be set together"],
        ),
        (
            &with_auth("roleID: r\nauthPath: approle"),
            &["authPath: the login path would be approle/approle", "use auth/approle"],
        ),
        (
            "keyNames: [k]\nclusters:\n  a: { addr: https://v }\n",
            &["vkp.yaml:3:3: error: clusters.a.auth: no auth method is configured"],
        ),
        (
            "keyNames: [k]\nclusters:\n  a:\n",
            &[
                "clusters.a.addr: no address is configured",
                "clusters.a.auth: no auth method is configured",
            ],
        ),
        (
            "keyNames: [k]\nclusters: { a: { addr: https://v, auth: { tokenFile: /t, appRole: { roleID: r } } } }\n",
            &[
                "clusters.a.auth.appRole: only one auth method is allowed, but clusters.a.auth.tokenFile is also set",
            ],
        ),
    ]);
}

#[test]
fn rejects_invalid_kek_and_cluster_definitions() {
    let two_clusters = "clusters:\n  bao: { addr: https://b, auth: { tokenFile: /t } }\n  old: { addr: https://o, auth: { tokenFile: /t } }\n";
    assert_files_rejected(&[
        (
            &format!("keyNames: [kube]\n{two_clusters}"),
            &["keyNames[0].cluster: there are several clusters", "one of bao, old"],
        ),
        (
            &format!("keyNames: [{{ name: k, cluster: boa }}]\n{two_clusters}"),
            &["keyNames[0].cluster: there is no cluster `boa`", "use one of bao, old"],
        ),
        (
            &format!("keyNames: [{{ name: k, clusters: [bao, old] }}]\n{two_clusters}"),
            &["keyNames[0].clusters: unknown key", "did you mean `cluster`?"],
        ),
        (
            &format!(
                "keyNames: [{{ name: k, cluster: bao, mount: a, transitPath: b }}]\n{two_clusters}"
            ),
            &["this is an alias for `mount`"],
        ),
        (
            &format!("{MINIMAL}{two_clusters}"),
            &[
                "addr: this key cannot be used together with `clusters`",
                "clusters.<name>.addr",
                "tokenFile: this key cannot be used",
            ],
        ),
        ("keyNames: [k]\nclusters: {}\n", &["clusters: no clusters are configured"]),
        (
            "keyNames: [k]\nclusters: { 'a b': { addr: https://v, auth: { tokenFile: /t } } }\n",
            &["`a b` is not a valid name"],
        ),
        (
            "keyNames: [kube, kube]\naddr: https://v\ntokenFile: /t\n",
            &["vkp.yaml:1:18: error: keyNames[1]: the key `kube` is listed twice"],
        ),
        (
            "keyNames: ['my:key']\naddr: https://v\ntokenFile: /t\n",
            &["keyNames[0]: `my:key` is not a valid name"],
        ),
        (
            "keyNames: [{ name: k, transitKey: a/b }]\naddr: https://v\ntokenFile: /t\n",
            &["keyNames[0].transitKey: `a/b` is not a valid Transit key name"],
        ),
        (
            "keyNames: [kube-]\naddr: https://v\ntokenFile: /t\n",
            &["keyNames[0]: `kube-` is not a valid Transit key name"],
        ),
        (
            "keyNames: [{ name: k, transitKey: .k }]\naddr: https://v\ntokenFile: /t\n",
            &["transitKey: `.k` is not a valid Transit key name"],
        ),
        (
            "keyNames: [{ name: k, activeVersion: 0 }]\naddr: https://v\ntokenFile: /t\n",
            &["keyNames[0].activeVersion: `0` is not a valid number"],
        ),
    ]);
}

#[test]
fn rejects_invalid_socket_settings() {
    let long = format!("socket: {{ path: /run/{}.sock }}", "x".repeat(100));
    assert_added_lines_rejected(&[
        (&long, &["the path is 110 bytes, but the limit is 107"]),
        ("socket: { path: kms.sock }", &["socket.path: `kms.sock` is a relative path"]),
        ("socket: { path: /run/vkp/ }", &["`/run/vkp/` is a directory"]),
        ("socket: { path: tcp://127.0.0.1:1 }", &["is not a Unix socket path"]),
        ("socket: { path: '@vkp' }", &["`@vkp` is not a Unix socket path", "use a file path"]),
        ("socket: { mode: rw }", &["socket.mode: `rw` is not a file mode"]),
        ("socket: { mode: '0999' }", &["`0999` is not a file mode"]),
        ("socket: { mode: '07777' }", &["is not a file mode"]),
        ("socket: { mode: '0666' }", &["any user on this machine can decrypt every Secret"]),
    ]);
}

#[test]
fn checks_that_files_exist_and_secrets_are_protected() {
    let errors_with = |path: &str, status: FileStatus| {
        Case::yaml(&format!("{MINIMAL}vaultCACert: /ca\nclientCert: /cert\nclientKey: /key\n"))
            .file(path, status)
            .errors()
    };
    let text = errors_with("/ca", FileStatus::Missing);
    assert!(text.contains("vkp.yaml:4:14: error: vaultCACert: file /ca does not exist"), "{text}");
    let text = errors_with("/key", FileStatus::Missing);
    assert!(text.contains("clientKey: file /key does not exist"), "{text}");
    let text = errors_with("/ca", FileStatus::Directory { mode: 0o700 });
    assert!(text.contains("/ca is a directory, not a file"), "{text}");
    let text = errors_with("/cert", FileStatus::Special);
    assert!(text.contains("clientCert: /cert is not a regular file"), "{text}");
    let text = errors_with("/key", FileStatus::Unreadable("Permission denied".into()));
    assert!(text.contains("/key cannot be read: Permission denied"), "{text}");
    for secret in ["/key", "/t"] {
        let text = errors_with(secret, FileStatus::Readable { mode: 0o644 });
        assert!(text.contains(&format!("{secret} contains a secret, but any user")), "{text}");
        assert!(text.contains(&format!("run: chmod o-rwx {secret}")), "{text}");
    }
    for public in ["/ca", "/cert"] {
        let text = errors_with(public, FileStatus::Readable { mode: 0o666 });
        assert!(text.contains(&format!("any user can modify {public} (mode 0666)")), "{text}");
        assert!(text.contains(&format!("run: chmod o-w {public}")), "{text}");
    }
    let text = Case::yaml(&format!("{MINIMAL}vaultCACert: ca.pem\n")).errors();
    assert!(text.contains("vaultCACert: this is a relative path"), "{text}");
}

/// The state key encrypts the local keys in the state file.
#[test]
fn warns_about_a_state_key_that_any_user_can_access() {
    let warnings =
        |text: &str, mode| Case::yaml(text).file("/key", FileStatus::Readable { mode }).warnings();
    let yaml = format!("{MINIMAL}outage: {{ enabled: true, stateKeyFile: /key }}\n");
    for mode in [0o666, 0o604, 0o602] {
        let warnings = warnings(&yaml, mode);
        assert!(warnings[0].contains("outage.stateKeyFile: any user can"), "{warnings:?}");
    }
    assert!(warnings(&yaml, 0o640).is_empty());
    assert!(warnings(&yaml.replace("true", "false"), 0o666).is_empty(), "the file is unused");
}

#[test]
fn warns_about_a_state_key_in_the_state_directory() {
    let warnings = |directory: &str| {
        let outage = "outage: { enabled: true, stateKeyFile: /var/lib/vault-kms-proxy/key }";
        Case::yaml(&format!("{MINIMAL}{outage}\n{directory}\n"))
            .file("/var/lib/vault-kms-proxy/key", FileStatus::Readable { mode: 0o600 })
            .warnings()
    };
    for directory in ["", "stateDir: /var/lib/vault-kms-proxy/"] {
        let warnings = warnings(directory);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains("outage.stateKeyFile: this file is in `stateDir`"));
    }
    assert!(warnings("stateDir: /var/lib/vault-kms").is_empty());
}

#[test]
fn rejects_a_configuration_that_any_user_can_modify() {
    let case = Case::yaml(MINIMAL).with_mode(0o646);
    let text = case.errors();
    let expected = "any user can modify vkp.yaml (mode 0646)\n    help: run: chmod o-w vkp.yaml";
    assert!(text.contains(&format!("vkp.yaml: error: {expected}")), "{text}");
    let warnings = case.oracle().warnings();
    assert_eq!(warnings, [format!("vkp.yaml: warning: {expected}")]);
}

#[test]
fn rejects_a_state_directory_that_any_user_can_modify() {
    let case_with = |text: &str, directory: &str, mode| {
        Case::yaml(text).file(directory, FileStatus::Directory { mode })
    };
    let yaml = format!("{MINIMAL}stateDir: /state\n");
    let errors = case_with(&yaml, "/state", 0o777).errors();
    assert!(errors.contains("vkp.yaml:4:11: error: stateDir: any user can modify /state (mode"));
    assert!(case_with(&yaml, "/state", 0o775).load().is_ok());
    assert!(
        case_with(MINIMAL, "/var/lib/vault-kms-proxy", 0o777).load().is_ok(),
        "the default is not checked"
    );
}

#[test]
fn rejects_a_secret_in_a_file_that_any_user_can_read() {
    let text = Case::yaml("keyNames: [k]\naddr: https://v\ntoken: hvs.hunter2\n")
        .with_mode(0o644)
        .errors();
    assert!(text.contains("vkp.yaml:3:8: error: token: vkp.yaml contains a secret"), "{text}");
    assert!(text.contains("(mode 0644)"), "{text}");
    assert!(text.contains("run: chmod o-rwx vkp.yaml"), "{text}");
    assert!(!text.contains("hunter2"), "{text}");
}

#[test]
fn errors_do_not_leak_secrets() {
    let secret = "hunter2";
    for line in [
        format!("token: [{secret}]"),
        format!("token: {{ {secret}: x }}"),
        format!("token: *{secret}"),
        format!("token: !{secret} x"),
        format!("token: '{secret}"),
        format!("token: \"{secret}\\q\""),
        format!("token: @{secret}"),
        format!("token: %{secret}"),
        format!("token: a {secret}"),
        format!("token: x: {secret}"),
        format!("roleID: r\nsecretID: [{secret}]"),
        format!("tokenFile: {secret}"),
        format!("roleID: r\nsecretIDFile: {secret}"),
    ] {
        for format in [FileFormat::Native, FileFormat::Oracle] {
            let mut case = Case::yaml(&format!("keyNames: [k]\naddr: ftp://v\n{line}\n"));
            case.sources.format = format;
            let text = case.errors();
            assert!(!text.contains(secret), "{line}:\n{text}");
        }
    }
}
