//! Files from template tools and from other editors give the same settings as clean ones.

use super::*;

#[track_caller]
fn assert_same(content: impl AsRef<[u8]>, clean: &str) {
    let settings = |case: Case| format!("{:?}", case.accepted().settings);
    assert_eq!(settings(Case::new("vkp.yaml", content)), settings(Case::yaml(clean)));
}

#[test]
fn booleans_have_every_spelling_that_kubernetes_accepts() {
    let file = |value| format!("{MINIMAL}outage: {{enabled: {value}}}\nwatchConfig: {value}\n");
    for (spellings, clean) in [
        ("True TRUE y Y yes Yes YES on On ON", "true"),
        ("False FALSE n N no No NO off Off OFF", "false"),
    ] {
        spellings.split(' ').for_each(|spelling| assert_same(file(spelling), &file(clean)));
    }
}

#[test]
fn aliases_and_merge_keys_are_expanded() {
    let file = |first: &str, second: &str| {
        format!(
            "keyNames: [{{name: k, cluster: a}}, {{name: l, cluster: b}}]\nclusters:\n  a: {first}\n  b: {second}\n"
        )
    };
    let clean = file(
        "{addr: https://a, auth: {tokenFile: /t}}",
        "{addr: https://b, auth: {tokenFile: /t}}",
    );
    let first = "&a {addr: https://a, auth: &id001 {tokenFile: &file /t}}";
    for second in [
        "{addr: https://b, auth: *id001}",
        "{addr: https://b, auth: {tokenFile: *file}}",
        "{<<: *a, addr: https://b}",
        "{addr: https://b, <<: [*a, {auth: {tokenFile: /other}}]}",
    ] {
        assert_same(file(first, second), &clean);
    }
}

#[test]
fn an_alias_does_not_reveal_a_secret() {
    for lines in [
        "token: &s hunter2\nnamespace: *s",
        "namespace: &s hunter2\ntoken: *s",
        "auth: {token: &s hunter2}\nretired: [*s]",
        "token: [&s hunter2]\nshutdownGrace: *s",
    ] {
        let errors = Case::yaml(&format!("keyNames: [k]\naddr: https://v\n{lines}\n")).errors();
        assert!(errors.contains("shares a credential") && !errors.contains("hunter2"), "{errors}");
    }

    let case = Case::yaml(
        "keyNames: [{name: k, cluster: a}, {name: l, cluster: b}]\nclusters:\n  \
         a: {addr: https://a, auth: &auth {token: hunter2}}\n  b: {addr: https://b, auth: *auth}\n",
    );
    assert!(!format!("{:?}", case.accepted()).contains("hunter2"));
    assert!(case.with_mode(0o644).errors().contains("contains a secret, but any user can access"));
}

#[test]
fn an_empty_value_is_the_same_as_none() {
    for line in [
        "retired:",
        "namespace: ''",
        "tlsServerName: ~",
        "clientCert:\nclientKey:",
        "log: {level: }",
    ] {
        assert_same(format!("{MINIMAL}{line}\n"), MINIMAL);
    }
    let unset =
        Case::yaml(&format!("{MINIMAL}namespace: a\n")).env("VAULT_KMS_PROXY_NAMESPACE", "");
    assert_eq!(unset.accepted().settings.clusters[0].namespace.as_deref(), Some("a"));
}

#[test]
fn an_empty_value_is_an_error_if_guessing_is_unsafe() {
    for line in [
        "knownKeys:",
        "transitPath: ''",
        "outage: {enabled: }",
        "rotation: {activationDelay: }",
        "retired: ['']",
        "auth: {kubernetes: {role: r, tokenFile: ''}}",
    ] {
        let errors = Case::yaml(&format!("{MINIMAL}{line}\n")).errors();
        assert!(errors.contains("the key has no value"), "{line}: {errors}");
    }
    for setting in ["epoch", "activeVersion", "namespace"] {
        let content = MINIMAL.replace("[kube]", &format!("[{{name: kube, {setting}: ''}}]"));
        assert!(Case::yaml(&content).errors().contains("the key has no value"), "{setting}");
    }
}

#[test]
fn empty_documents_are_ignored() {
    for (before, after) in
        [("", "---\n"), ("---\n# Source: a\n---\n", ""), ("---\n", "...\n---\n# end\n")]
    {
        assert_same(format!("{before}{MINIMAL}{after}"), MINIMAL);
    }
}

#[test]
fn the_encodings_of_windows_editors_are_accepted() {
    let text = format!("\u{feff}# Größe\n{MINIMAL}").replace('\n', "\r\n");
    assert_same(&text, MINIMAL);
    assert_same(text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(), MINIMAL);
    assert_same(text.encode_utf16().flat_map(u16::to_be_bytes).collect::<Vec<_>>(), MINIMAL);
    assert_same([b"# Gr\xf6\xdfe\n", MINIMAL.as_bytes()].concat(), MINIMAL);

    let damaged = Case::new("vkp.yaml", b"keyNames: [k]\naddr: https://v\ntoken: p\xe4ss\n");
    assert!(damaged.errors().contains("vkp.yaml:3:8: error: this is neither UTF-8 nor UTF-16"));
}
