use super::*;

/// Checks the messages about each file.
#[track_caller]
fn check_files(cases: &[(&str, &[&str])]) {
    for (content, expected) in cases {
        let text = Case::yaml(content).errors();
        for part in *expected {
            assert!(text.contains(part), "no `{part}` for:\n{content}\nbut:\n{text}");
        }
    }
}

/// Checks the messages about lines that are added to a valid file.
#[track_caller]
fn check_added_lines(cases: &[(&str, &[&str])]) {
    for (line, expected) in cases {
        check_files(&[(&format!("{FLAT}{line}\n"), expected)]);
    }
}

#[test]
fn reports_all_errors_at_once_with_their_places() {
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
    help: write https://vault:8200
vkp.yaml:5:8: error: socket.mod: unknown key
    help: did you mean `mode`?
vkp.yaml:6:9: error: socket.mode: `rw` is not a file mode
    help: write three or four octal digits, such as \"0660\"
vkp.yaml:7:22: error: rotation.refresh: `0s` is out of range
    help: write another duration (allowed: 1s to 1h)
vkp.yaml:7:43: error: rotation.activationDelay: `60` has no unit
    help: write `60s` for seconds (allowed: 1s to 1day)
5 errors"
    );
}

#[test]
fn rejects_files_that_are_not_a_configuration() {
    for (content, expected) in [
        (&b""[..], "vkp.yaml: error: this is not a configuration of vault-kms-proxy"),
        (b"{}", "vkp.yaml: error: this is not a configuration of vault-kms-proxy"),
        (b"hello", "this is not a configuration of vault-kms-proxy"),
        (b"- a\n- b\n", "this is not a configuration of vault-kms-proxy"),
        (b"keyNames: \xff\xfe", "vkp.yaml: error: the file is binary"),
        (b"keyNames: [kube\naddr: x\n", "error: this is not valid YAML"),
        (b"keyNames: [kube]\n\taddr: x\n", "vkp.yaml:2:"),
        (b"addr: 1\n---\nb: 2\n", "vkp.yaml:2:1: error: the file contains a second YAML document"),
        (b"addr: &x https://v\nnamespace: *x\n", "vkp.yaml:2:12: error: aliases"),
        (b"addr: !env VAULT\n", "error: tags (`!name`) are not supported"),
    ] {
        let text = Case::new("vkp.yaml", content).errors();
        assert!(text.contains(expected), "{content:?}:\n{text}");
    }
    let deep = "a: ".to_owned() + &"[".repeat(100_000);
    assert!(Case::yaml(&deep).errors().contains("this is not valid YAML"));
    let large = "#".repeat(2 << 20);
    assert!(Case::yaml(&large).errors().contains("but the limit is 1048576"));
}

#[test]
fn rejects_a_path_that_is_not_a_readable_file() {
    let mut case = Case::yaml(FLAT);
    let folder = case.config.parent().unwrap().to_owned();
    case.sources.file = Some(folder.join("missing.yaml"));
    assert!(case.load().unwrap_err().to_string().contains("this file does not exist"));
    case.sources.file = Some(folder);
    let text = case.load().unwrap_err().to_string();
    assert!(text.contains("the file cannot be read: it is not a regular file"), "{text}");
}

#[test]
fn suggests_the_right_key_for_an_unknown_one() {
    check_added_lines(&[
        ("keynames: [kube]", &["vkp.yaml:4:1: error: keynames: unknown key", "`keyNames`"]),
        ("vault-ca-cert: /ca", &["did you mean `vaultCACert`?"]),
        ("ca-cert: /ca", &["ca-cert: unknown key", "write vaultCACert"]),
        ("shutdowngrase: 3s", &["did you mean `shutdownGrace`?"]),
        ("grace: 3s", &["move it to the block `status`"]),
        ("format: json", &["move it to the block `write` or `log`"]),
        ("colour: red", &["remove it; the possible keys are keyNames, addr, "]),
        ("log: { levle: info }", &["log.levle: unknown key", "did you mean `level`?"]),
    ]);
}

#[test]
fn names_the_expected_shape_of_a_value() {
    check_added_lines(&[
        ("socket: /run/x", &["socket: expected a block of keys"]),
        ("socket: { path: [a] }", &["socket.path: expected a single value"]),
        ("namespace: { a: b }", &["namespace: expected a single value"]),
        ("vaultCACert:", &["vkp.yaml:4:1: error: vaultCACert: the key has no value"]),
        ("vaultCACert: ''", &["vaultCACert: the key has no value"]),
        (
            "shutdownGrace: 5s\nshutdownGrace: 6s",
            &["vkp.yaml:5:1", "duplicate key, already written at", ":4:1"],
        ),
        ("clusters: [a]", &["clusters: expected a block of keys"]),
    ]);
    check_files(&[
        (
            "keyNames: { a: b }\naddr: https://v\ntokenFile: /t",
            &["vkp.yaml:1:1: error: keyNames: expected a list"],
        ),
        (
            "keyNames: []\naddr: https://v\ntokenFile: /t",
            &["vkp.yaml:1:1: error: keyNames: there is no key"],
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
fn names_the_allowed_values() {
    check_added_lines(&[
        ("rotation: { refresh: 0s }", &["rotation.refresh: `0s` is out of range", "1s to 1h"]),
        ("rotation: { refresh: 2days }", &["out of range"]),
        ("rotation: { refresh: soon }", &["`soon` is not a duration", "`30s`"]),
        ("rotation: { refresh: -1s }", &["`-1s` is not a duration"]),
        ("shutdownGrace: 10", &["`10` has no unit", "write `10s`"]),
        ("write: { format: oracle }", &["write `named` or `vault`"]),
        ("allowPlaintext: yes", &["allowPlaintext: `yes`", "write `true` or `false`"]),
        ("log: { level: loud=what }", &["log.level: `loud=what` is not a log level"]),
        ("log: { format: xml }", &["write `text` or `json`"]),
        ("admin: { listen: 8080 }", &["`8080` is not an address to listen on", "127.0.0.1:9480"]),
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
    check("https://v:8200/v1/transit", "contains `/v1`, which every request adds");
    check("tcp://v:8200", "is not a valid https:// or http:// address");
    check("'https://a:8200, https://b:8200'", "write a list: [https://a:8200");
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
    check("[]", "addr: there is no address");
    check("[https://a, v]", "vkp.yaml:3:19: error: addr[1]: `v` has no scheme");
    let text = check("http://vault.example:8200", "unencrypted");
    assert!(text.contains("allowPlaintext: true"), "{text}");
    for address in ["https://admin:hunter2@v:8200", "https://v:8200?token=hunter2"] {
        let text = check(address, "must not contain a user name, a password or a query");
        assert!(!text.contains("hunter2"), "{text}");
    }
    let text = Case::yaml("keyNames: [k]\ntokenFile: /t\n").errors();
    assert!(text.contains("vkp.yaml: error: addr: there is no address"), "{text}");
}

#[test]
fn requires_exactly_one_complete_login_method() {
    let flat = |auth: &str| format!("keyNames: [k]\naddr: https://v\n{auth}\n");
    check_files(&[
        (&flat(""), &["vkp.yaml: error: auth: there is no login method", "tokenFile, or roleID"]),
        (
            &flat("auth: { cert: {} }"),
            &["vkp.yaml:3:9: error: auth.cert: the login needs a client certificate"],
        ),
        (
            &flat("tokenFile: /t\nauth: { jwt: { tokenFile: /j } }"),
            &["auth.jwt: this is a second login method, besides tokenFile"],
        ),
        (&flat("auth: { jwt: { role: r } }"), &["auth.jwt.tokenFile: the login needs this"]),
        (&flat("auth: { kubernetes: { mount: k } }"), &["auth.kubernetes.role: the login needs"]),
        (&flat("auth: { kuberntes: { role: k } }"), &["did you mean `kubernetes`?"]),
        (
            &flat("auth: { userpass: { username: u, passwordFle: /p } }"),
            &["did you mean `passwordFile`?", "auth.userpass.passwordFile: the login needs"],
        ),
        (
            &flat("authPath: auth/x\nauth: { jwt: { tokenFile: /j } }"),
            &["authPath: it has no effect on auth.jwt", "write auth.jwt.mount instead"],
        ),
        (
            &flat("auth: { appRole: { secretIDFile: /w } }"),
            &["auth.appRole.roleID: the login needs this setting", "add roleID"],
        ),
        (
            &flat("token: abc\ntokenFile: /t"),
            &["vkp.yaml:4:12: error: tokenFile: this is a second login method, besides token"],
        ),
        (
            &flat("tokenFile: /t\nroleID: r"),
            &["roleID: this is a second login method, besides tokenFile"],
        ),
        (&flat("secretID: abc"), &["roleID: the login needs this setting"]),
        (&flat("roleID: r\nroleIDFile: /r"), &["both roleID and roleIDFile are set"]),
        (&flat("roleID: r\nsecretID: s\nsecretIDFile: /s"), &["both secretID and secretIDFile"]),
        (&flat("token: 'two words'"), &["the token contains characters"]),
        (
            &flat("tokenFile: /t\nclientCert: /c"),
            &["error: clientCert: clientCert and clientKey need each other"],
        ),
        (
            &flat("tokenFile: /t\nclientKey: /c"),
            &["error: clientKey: clientCert and clientKey need each other"],
        ),
        (
            &flat("roleID: r\nauthPath: approle"),
            &["authPath: the login path would be approle/approle", "write auth/approle"],
        ),
        (
            "keyNames: [k]\nclusters:\n  a: { addr: https://v }\n",
            &["vkp.yaml:3:3: error: clusters.a.auth: there is no login method"],
        ),
        (
            "keyNames: [k]\nclusters:\n  a:\n",
            &["clusters.a.addr: there is no address", "clusters.a.auth: there is no login method"],
        ),
        (
            "keyNames: [k]\nclusters: { a: { addr: https://v, auth: { tokenFile: /t, appRole: { roleID: r } } } }\n",
            &[
                "clusters.a.auth.appRole: this is a second login method, besides clusters.a.auth.tokenFile",
            ],
        ),
    ]);
}

#[test]
fn rejects_keys_and_clusters_that_do_not_match() {
    let two = "clusters:\n  bao: { addr: https://b, auth: { tokenFile: /t } }\n  old: { addr: https://o, auth: { tokenFile: /t } }\n";
    check_files(&[
        (
            &format!("keyNames: [kube]\n{two}"),
            &["keyNames[0].cluster: there are several clusters", "one of bao, old"],
        ),
        (
            &format!("keyNames: [{{ name: k, cluster: boa }}]\n{two}"),
            &["keyNames[0].cluster: there is no cluster `boa`", "write one of bao, old"],
        ),
        (
            &format!("keyNames: [{{ name: k, clusters: [bao, old] }}]\n{two}"),
            &["keyNames[0].clusters: unknown key", "did you mean `cluster`?"],
        ),
        (
            &format!("keyNames: [{{ name: k, cluster: bao, mount: a, transitPath: b }}]\n{two}"),
            &["this key means the same as `mount`"],
        ),
        (
            &format!("{FLAT}{two}"),
            &[
                "addr: this key cannot be used together with `clusters`",
                "clusters.<name>.addr",
                "tokenFile: this key cannot be used",
            ],
        ),
        ("keyNames: [k]\nclusters: {}\n", &["clusters: there is no cluster"]),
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
            &["keyNames[0].transitKey: `a/b` cannot be the name"],
        ),
        (
            "keyNames: [kube-]\naddr: https://v\ntokenFile: /t\n",
            &["keyNames[0]: `kube-` cannot be the name of a Transit key"],
        ),
        (
            "keyNames: [{ name: k, transitKey: .k }]\naddr: https://v\ntokenFile: /t\n",
            &["transitKey: `.k` cannot be the name of a Transit key"],
        ),
        (
            "keyNames: [{ name: k, activeVersion: 0 }]\naddr: https://v\ntokenFile: /t\n",
            &["keyNames[0].activeVersion: `0` is not a valid number"],
        ),
    ]);
}

#[test]
fn rejects_sockets_that_cannot_work() {
    let long = format!("socket: {{ path: /run/{}.sock }}", "x".repeat(100));
    check_added_lines(&[
        (&long, &["the path has 110 bytes, but the limit is 107"]),
        ("socket: { path: kms.sock }", &["socket.path: `kms.sock` is a relative path"]),
        ("socket: { path: /run/vkp/ }", &["`/run/vkp/` is a folder"]),
        ("socket: { path: tcp://127.0.0.1:1 }", &["is not a unix socket"]),
        ("socket: { path: '@vkp' }", &["`@vkp` is not a unix socket", "write the path of a file"]),
        ("socket: { mode: rw }", &["socket.mode: `rw` is not a file mode"]),
        ("socket: { mode: '0999' }", &["`0999` is not a file mode"]),
        ("socket: { mode: '07777' }", &["is not a file mode"]),
        ("socket: { mode: '0666' }", &["every user of this machine can decrypt every Secret"]),
    ]);
}

#[test]
fn checks_that_files_exist_and_secrets_are_protected() {
    let with = |path: &str, facts: FileFacts| {
        Case::yaml(&format!("{FLAT}vaultCACert: /ca\nclientCert: /cert\nclientKey: /key\n"))
            .file(path, facts)
            .errors()
    };
    let text = with("/ca", FileFacts::Missing);
    assert!(text.contains("vkp.yaml:4:14: error: vaultCACert: file /ca does not exist"), "{text}");
    let text = with("/key", FileFacts::Missing);
    assert!(text.contains("clientKey: file /key does not exist"), "{text}");
    let text = with("/ca", FileFacts::Folder { mode: 0o700 });
    assert!(text.contains("/ca is a folder, not a file"), "{text}");
    let text = with("/cert", FileFacts::Special);
    assert!(text.contains("clientCert: /cert is not a regular file"), "{text}");
    let text = with("/key", FileFacts::Unreadable("Permission denied".into()));
    assert!(text.contains("/key cannot be read: Permission denied"), "{text}");
    for secret in ["/key", "/t"] {
        let text = with(secret, FileFacts::Readable { mode: 0o644 });
        assert!(text.contains(&format!("{secret} contains a secret, but every user")), "{text}");
        assert!(text.contains(&format!("run: chmod o-rwx {secret}")), "{text}");
    }
    for public in ["/ca", "/cert"] {
        let text = with(public, FileFacts::Readable { mode: 0o666 });
        assert!(text.contains(&format!("every user can change {public} (mode 0666)")), "{text}");
        assert!(text.contains(&format!("run: chmod o-w {public}")), "{text}");
    }
    let text = Case::yaml(&format!("{FLAT}vaultCACert: ca.pem\n")).errors();
    assert!(text.contains("vaultCACert: this is a relative path"), "{text}");
}

#[test]
fn warns_about_a_seal_key_that_every_user_can_access() {
    let warnings =
        |text: &str, mode| Case::yaml(text).file("/key", FileFacts::Readable { mode }).warnings();
    let written = format!("{FLAT}outage: {{ enabled: true, sealKeyFile: /key }}\n");
    for mode in [0o666, 0o604, 0o602] {
        let warnings = warnings(&written, mode);
        assert!(warnings[0].contains("outage.sealKeyFile: every user can"), "{warnings:?}");
    }
    assert!(warnings(&written, 0o640).is_empty());
    assert!(warnings(&written.replace("true", "false"), 0o666).is_empty(), "nobody reads it");
}

#[test]
fn warns_about_a_seal_key_beside_what_it_encrypts() {
    let warnings = |folder: &str| {
        let outage = "outage: { enabled: true, sealKeyFile: /var/lib/vault-kms-proxy/key }";
        Case::yaml(&format!("{FLAT}{outage}\n{folder}\n"))
            .file("/var/lib/vault-kms-proxy/key", FileFacts::Readable { mode: 0o600 })
            .warnings()
    };
    for folder in ["", "stateDir: /var/lib/vault-kms-proxy/"] {
        let warnings = warnings(folder);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains("outage.sealKeyFile: this file is in `stateDir`"));
    }
    assert!(warnings("stateDir: /var/lib/vault-kms").is_empty());
}

#[test]
fn rejects_a_configuration_that_every_user_can_change() {
    let case = Case::yaml(FLAT).config_mode(0o646);
    let text = case.errors();
    let expected = "every user can change vkp.yaml (mode 0646)\n    help: run: chmod o-w vkp.yaml";
    assert!(text.contains(&format!("vkp.yaml: error: {expected}")), "{text}");
    let warnings = case.oracle().warnings();
    assert_eq!(warnings, [format!("vkp.yaml: warning: {expected}")]);
}

#[test]
fn rejects_a_state_folder_that_every_user_can_change() {
    let with =
        |text: &str, folder: &str, mode| Case::yaml(text).file(folder, FileFacts::Folder { mode });
    let written = format!("{FLAT}stateDir: /state\n");
    let errors = with(&written, "/state", 0o777).errors();
    assert!(errors.contains("vkp.yaml:4:11: error: stateDir: every user can change /state (mode"));
    assert!(with(&written, "/state", 0o775).load().is_ok());
    assert!(with(FLAT, "/var/lib/vault-kms-proxy", 0o777).load().is_ok(), "nobody wrote it");
}

#[test]
fn rejects_a_secret_in_a_file_that_every_user_can_read() {
    let text = Case::yaml("keyNames: [k]\naddr: https://v\ntoken: hvs.hunter2\n")
        .config_mode(0o644)
        .errors();
    assert!(text.contains("vkp.yaml:3:8: error: token: vkp.yaml contains a secret"), "{text}");
    assert!(text.contains("(mode 0644)"), "{text}");
    assert!(text.contains("run: chmod o-rwx vkp.yaml"), "{text}");
    assert!(!text.contains("hunter2"), "{text}");
}

#[test]
fn errors_never_show_a_secret() {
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
        for form in [FileForm::Ours, FileForm::Oracle] {
            let mut case = Case::yaml(&format!("keyNames: [k]\naddr: ftp://v\n{line}\n"));
            case.sources.form = form;
            let text = case.errors();
            assert!(!text.contains(secret), "{line}:\n{text}");
        }
    }
}
