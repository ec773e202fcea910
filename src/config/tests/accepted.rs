//! Valid configurations, and the settings and warnings that they produce.

use std::time::Duration;

use super::*;

#[test]
fn a_minimal_file_gets_the_defaults() {
    let case = Case::yaml("keyNames: [kube]\naddr: https://v:8200\ntokenFile: /run/vault/token\n");
    let LoadedConfig { settings, warnings, .. } = case.accepted();
    assert_eq!(warnings, []);
    assert_eq!(settings.socket.path, Path::new("/run/vault-kms-proxy/kms.sock"));
    assert_eq!(settings.socket.mode, 0o600);
    assert_eq!(settings.keyring.keks[0].name.as_str(), "kube");
    assert_eq!(settings.keyring.keks[0].transit_key, "kube");
    assert_eq!(settings.keyring.keks[0].mount, "transit");
    assert_eq!(settings.keyring.rotation.refresh, Duration::from_secs(60));
    assert_eq!(settings.keyring.rotation.activation_delay, Duration::from_secs(120));
    assert_eq!(settings.clusters[0].name.as_str(), "default");
    assert_eq!(settings.clusters[0].addresses, ["https://v:8200"]);
    assert_eq!(describe_auth(&settings.clusters[0].auth), "token @/run/vault/token");
    assert_eq!(settings.admin[0].to_string(), "127.0.0.1:9480");
    assert_eq!(settings.traces, None);
    assert_eq!(settings.state_dir, Path::new("/var/lib/vault-kms-proxy"));
}

#[test]
fn reads_an_approle_secret_from_a_file() {
    let case = Case::yaml(
        "keyNames: [kube]\naddr: [https://a:8200, https://b:8200]\nroleID: r-1\n\
         secretIDFile: /etc/vkp/secret-id\nauthPath: /auth/k8s/\n",
    );
    let loaded = case.accepted();
    assert_eq!(loaded.settings.clusters[0].addresses.len(), 2);
    assert_eq!(
        describe_auth(&loaded.settings.clusters[0].auth),
        "appRole at k8s/approle: role_id=r-1, secret_id=@/etc/vkp/secret-id"
    );
}

#[test]
fn assigns_each_key_to_its_cluster() {
    let case = Case::yaml(
        "
keyNames:
  - { name: kube-2026, transitKey: kube, cluster: bao, epoch: 7 }
  - { name: old, cluster: vault, mount: /team/transit/, namespace: other/ns/ }
  - { name: older, cluster: vault }
clusters:
  vault: { addr: 'https://v:8200/', namespace: ops, transitPath: kms, auth: { tokenFile: /t } }
  bao:
    addr: [https://b0:8200, https://b1:8200]
    tlsServerName: bao.example
    auth: { appRole: { roleIDFile: /r, secretIDFile: /s, mount: auth/k8s } }
legacy: { key: old }
socket: { path: unix:///run/kms.sock, mode: 0660, group: kube-apiserver }
",
    );
    let LoadedConfig { settings, warnings, .. } = case.accepted();
    assert_eq!(warnings, []);
    let names: Vec<_> = settings.clusters.iter().map(|cluster| cluster.name.as_str()).collect();
    assert_eq!(names, ["vault", "bao"], "in the file's order");
    let [first, second, third] = &settings.keyring.keks[..] else { panic!() };
    assert_eq!((first.transit_key.as_str(), first.mount.as_str()), ("kube", "transit"));
    assert_eq!((first.epoch.as_deref(), first.cluster.as_str()), (Some("7"), "bao"));
    assert_eq!(
        (second.mount.as_str(), second.namespace.as_deref()),
        ("team/transit", Some("other/ns"))
    );
    assert_eq!((third.mount.as_str(), third.namespace.as_deref()), ("kms", Some("ops")));
    assert_eq!(settings.keyring.legacy_key.unwrap().as_str(), "old");
    assert_eq!(settings.clusters[0].addresses, ["https://v:8200"]);
    assert_eq!(settings.clusters[1].tls.server_name.as_deref(), Some("bao.example"));
    assert!(describe_auth(&settings.clusters[1].auth).starts_with("appRole at k8s: "));
    assert_eq!(settings.socket.path, Path::new("/run/kms.sock"));
    assert_eq!((settings.socket.mode, &*settings.socket.group.unwrap()), (0o660, "kube-apiserver"));
}

#[test]
fn accepts_every_spelling_of_the_root_namespace() {
    for yaml in ["", "namespace: root", "namespace: /root/", "namespace: /"] {
        let settings = Case::yaml(&format!("{MINIMAL}{yaml}\n")).accepted().settings;
        assert_eq!(settings.keyring.keks[0].namespace, None, "{yaml}");
    }
    // The KEK is in the root namespace, even though its cluster has a different default namespace.
    let key = "keyNames: [{ name: k, namespace: root }]\naddr: https://v\ntokenFile: /t\n";
    let settings = Case::yaml(&format!("{key}namespace: ops\n")).accepted().settings;
    assert_eq!(settings.keyring.keks[0].namespace, None);
}

#[test]
fn uses_the_state_directory_from_systemd() {
    let state_dir = |text: &str, directories: &str| {
        Case::yaml(text).env("STATE_DIRECTORY", directories).accepted().settings.state_dir
    };
    assert_eq!(state_dir(MINIMAL, "/var/lib/a:/var/lib/b"), Path::new("/var/lib/a"));
    assert_eq!(state_dir(MINIMAL, ""), Path::new("/var/lib/vault-kms-proxy"));
    let yaml = format!("{MINIMAL}stateDir: /var/lib/c\n");
    assert_eq!(state_dir(&yaml, "/var/lib/a"), Path::new("/var/lib/c"));
}

#[test]
fn preserves_the_spelling_of_scalars() {
    // A YAML parser could convert many of these values to numbers or booleans.
    let case = Case::yaml(
        "keyNames: [2026, 1e3, no, kube_, { name: kube-, transitKey: _a }]\naddr: https://v\nnamespace: 0x10\nroleID: 0123\n\
         secretIDFile: /s\nadmin: { listen: off }\nsocket: { mode: 660 }\n",
    );
    let settings = case.accepted().settings;
    let names: Vec<_> = settings.keyring.keks.iter().map(|kek| kek.name.as_str()).collect();
    assert_eq!(names, ["2026", "1e3", "no", "kube_", "kube-"]);
    assert_eq!(settings.clusters[0].namespace.as_deref(), Some("0x10"));
    let auth = describe_auth(&settings.clusters[0].auth);
    assert_eq!(auth, "appRole at approle: role_id=0123, secret_id=@/s");
    assert!(settings.admin.is_empty());
    assert_eq!(settings.socket.mode, 0o660);
}

#[test]
fn a_missing_credential_file_is_only_a_warning() {
    for (auth, key) in [
        ("tokenFile: /t", "tokenFile"),
        ("roleID: r\nsecretIDFile: /t", "secretIDFile"),
        ("auth: { userpass: { username: u, passwordFile: /t } }", "auth.userpass.passwordFile"),
        ("auth: { jwt: { tokenFile: /t } }", "auth.jwt.tokenFile"),
    ] {
        let case = Case::yaml(&format!("keyNames: [k]\naddr: https://v\n{auth}\n"));
        let warnings = case.file("/t", FileStatus::Missing).warnings();
        let expected = format!("warning: {key}: file /t does not exist yet");
        assert!(warnings.len() == 1 && warnings[0].contains(&expected), "{warnings:?}");
    }
}

#[test]
fn the_admin_endpoint_can_have_several_addresses() {
    let case = Case::yaml(&format!("{MINIMAL}admin: {{ listen: ['127.0.0.1:1', '[::1]:2'] }}\n"));
    let listen: Vec<_> = case.accepted().settings.admin.iter().map(ToString::to_string).collect();
    assert_eq!(listen, ["127.0.0.1:1", "[::1]:2"]);
}

#[test]
fn warns_about_unsafe_settings() {
    let warnings =
        Case::yaml(&format!("{MINIMAL}admin: {{ listen: '0.0.0.0:9480' }}\n")).warnings();
    let expected = "admin.listen: other machines can reach 0.0.0.0:9480";
    assert!(warnings.len() == 1 && warnings[0].contains(expected), "{warnings:?}");
    let warnings = Case::yaml(
        "keyNames: [{ name: k, cluster: a, activeVersion: 3 }]\nclusters:\n  \
         a: { addr: https://a, auth: { token: hunter2 } }\n  \
         b: { addr: https://b, auth: { tokenFile: /t } }\n",
    )
    .warnings();
    let first_lines: Vec<_> =
        warnings.iter().map(|warning| warning.lines().next().unwrap()).collect();
    assert_eq!(
        first_lines,
        [
            "vkp.yaml:1:50: warning: keyNames[0].activeVersion: a pinned version does not follow rotations",
            "vkp.yaml:3:40: warning: clusters.a.auth.token: the configuration file contains a secret",
        ]
    );
}

#[test]
fn allows_http_on_loopback_or_with_allow_plaintext() {
    for addr in ["http://127.0.0.1:8200", "http://localhost:8200", "http://[::1]:8200"] {
        let case = Case::yaml(&format!("keyNames: [k]\naddr: {addr}\ntokenFile: /t\n"));
        assert!(!case.accepted().settings.clusters[0].allow_plaintext, "{addr}");
    }
    let case = Case::yaml("keyNames: [k]\naddr: http://v\ntokenFile: /t\nallowPlaintext: true\n");
    assert!(case.accepted().settings.clusters[0].allow_plaintext);
}

#[test]
fn reads_every_auth_method_with_its_default_mount() {
    let auth = |auth: &str| {
        let file = format!(
            "keyNames: [k]\naddr: https://v\nnamespace: ops\nclientCert: /c\nclientKey: /k\n\
             stateDir: /var/lib/vkp\nauth: {auth}\n"
        );
        let settings = Case::yaml(&file).accepted().settings;
        let cluster = settings.clusters[0].clone();
        (describe_auth(&cluster.auth), cluster.auth_namespace.clone())
    };
    let ops = Some("ops".to_owned());

    let (description, namespace) = auth("{ kubernetes: { role: kms } }");
    let token_file = "/var/run/secrets/kubernetes.io/serviceaccount/token";
    assert_eq!(description, format!("kubernetes at kubernetes: role=kms, jwt=@{token_file}"));
    assert_eq!(namespace, ops);

    let (description, namespace) =
        auth("{ namespace: root, jwt: { mount: auth/spire, tokenFile: /s } }");
    assert_eq!(description, "jwt at spire: jwt=@/s");
    assert_eq!(namespace, None);

    let (description, namespace) = auth("{ namespace: team/a, cert: { role: kms } }");
    assert_eq!(description, "cert at cert: name=kms");
    assert_eq!(namespace.as_deref(), Some("team/a"));
    let (description, _) = auth("{ namespace: team/a }");
    assert_eq!(description, "cert at cert: ", "the certificate is the auth method");

    let (description, _) = auth("{ userpass: { username: kms, passwordFile: /p } }");
    assert_eq!(description, "userpass at userpass: username=kms, password=@/p");
}

#[test]
fn warns_about_kubernetes_auth_and_inline_secrets() {
    let auth = |auth: &str| {
        let file = format!("keyNames: [k]\naddr: https://v\nstateDir: /var/lib/v\nauth: {auth}\n");
        Case::yaml(&file).warnings()
    };
    let warnings = auth("{ kubernetes: { role: kms } }");
    assert!(warnings.len() == 1 && warnings[0].contains("neither can start without the other"));
    for (auth_block, file_key) in [
        ("{ userpass: { username: kms, password: hunter2 } }", "passwordFile"),
        ("{ appRole: { roleID: r, secretID: hunter2 } }", "secretIDFile"),
    ] {
        let warnings = auth(auth_block);
        let expected = format!("set {file_key} to the file's path");
        assert!(warnings.len() == 1 && warnings[0].contains(&expected), "{warnings:?}");
        assert!(!warnings[0].contains("hunter2"));
    }
}

#[test]
fn the_activation_delay_is_between_one_refresh_and_30_days() {
    let case = |delay| Case::yaml(&format!("{MINIMAL}rotation: {{ activationDelay: {delay} }}"));
    assert!(case("60s").warnings()[0].contains("at different times"));
    assert_eq!(case("90s").accepted().warnings, []);
    assert_eq!(case("30d").accepted().warnings, []);
    assert!(case("31d").errors().contains("out of range"));
}
