//! How a reload describes changes, and which changes it rejects.

use std::collections::BTreeMap;

use super::*;
use crate::config::change::{RejectionReason, check_changes, differences};
use crate::config::{Problem, RedactedConfig};

const BASE: &str = "keyNames: [kube, old]\naddr: https://v:8200\ntokenFile: /t\n";

fn redacted(text: &str) -> RedactedConfig {
    Case::yaml(text).accepted().redacted
}

/// Returns the errors for a reload from `before` to `after`.
#[track_caller]
fn reload_errors(before: &str, after: &str) -> Vec<String> {
    let case = Case::yaml(after);
    let loaded = case.accepted();
    let before = redacted(before);
    let rejection = check_changes(&loaded, &before, Some(&before), &BTreeMap::new()).err();
    let problems = rejection.iter().flat_map(|rejection| rejection.problems.iter());
    problems.map(Problem::one_line).map(|line| case.strip_directory(&line)).collect()
}

#[test]
fn a_key_must_be_retired_before_it_is_removed() {
    let without_old = BASE.replace("[kube, old]", "[kube]");
    assert_eq!(
        reload_errors(BASE, &format!("# moved\n{without_old}")),
        ["vkp.yaml:2:1: keyNames: the key `old` was removed, but objects in etcd may need it; \
          add it to the end of keyNames; if nothing in etcd or in a backup needs it, set \
          `retired: [old]`"]
    );
    assert_eq!(reload_errors(BASE, &format!("{without_old}retired: [old]\n")), [""; 0]);
    assert_eq!(
        reload_errors(BASE, &format!("{BASE}retired: [old]\n")),
        [""; 0],
        "a retired key may stay"
    );
    // Vault's address may change.
    let moved = BASE.replace("https://v", "https://w");
    assert_eq!(reload_errors(BASE, &moved), [""; 0]);
}

#[test]
fn the_legacy_key_can_change() {
    let with_legacy_key = |key: &str| format!("{BASE}legacy: {{ key: {key} }}\n");
    assert_eq!(reload_errors(&with_legacy_key("old"), &with_legacy_key("kube")), [""; 0]);
    assert_eq!(reload_errors(&with_legacy_key("old"), BASE), [""; 0]);
}

#[test]
fn a_new_key_cannot_encrypt_until_a_later_reload() {
    let new_first = BASE.replace("[kube, old]", "[new, kube, old]");
    assert_eq!(
        reload_errors(BASE, &new_first),
        [
            "vkp.yaml:1:12: keyNames[0]: the key `new` would be used for encryption immediately, but \
          other nodes may not have it yet; first add it at the end (keyNames: [kube, old, new]) \
          and reload on every node; then move it to the front. If all other nodes \
          already encrypt with it, restart the daemon instead."
        ]
    );
    let new_last = BASE.replace("[kube, old]", "[kube, old, new]");
    assert_eq!(reload_errors(BASE, &new_last), [""; 0]);
    assert_eq!(reload_errors(&new_last, &new_first), [""; 0]);
    // The primary KEK cannot be removed, even if it is retired.
    let dropped = format!("{}retired: [kube]\n", BASE.replace("[kube, old]", "[old]"));
    assert!(
        reload_errors(BASE, &dropped)[0].contains("the key `kube` is the current encryption key")
    );
    // A misspelled name is reported both as a removed key and as a new key.
    assert_eq!(reload_errors(BASE, &BASE.replace("[kube,", "[kubee,")).len(), 2);
}

#[test]
fn the_primary_kek_cannot_be_retired() {
    let text = Case::yaml(&format!("{BASE}retired: [old, kube]\n")).errors();
    let expected = "vkp.yaml:4:16: error: retired[1]: `kube` is first in keyNames, so it is the encryption key";
    assert!(text.contains(expected), "{text}");
}

#[test]
fn rejects_changes_that_need_a_restart() {
    let changed = format!("{BASE}socket: {{ mode: '0660' }}\nstateDir: /var/lib/x\n");
    let errors = reload_errors(BASE, &changed);
    for part in [
        "vkp.yaml:4:17: socket.mode: cannot change from 0600 to 0660 while the daemon is running; ",
        "vkp.yaml:5:11: stateDir: cannot change from (unset) to /var/lib/x while the daemon is running; ",
    ] {
        assert!(errors.iter().any(|line| line.starts_with(part)), "{part}\n{errors:#?}");
    }
    assert_eq!(errors.len(), 2);
    // A removed setting has no line number, so the error points to the file as a whole.
    let errors = reload_errors(&changed, BASE);
    assert!(errors.iter().any(|line| line.starts_with("vkp.yaml: stateDir: ")), "{errors:#?}");
}

#[test]
fn a_restart_or_a_wait_is_the_remedy_only_if_nothing_else_is_left_unchecked() {
    let running = redacted(BASE);
    let in_use = BTreeMap::from([("old".to_owned(), "12:00".to_owned())]);
    let state_dir = "stateDir: /var/lib/x\n";
    let removal = BASE.replace("[kube, old]", "[kube]\nretired: [old]");
    let other_vault = BASE.replace("https://v", "https://w");
    for (text, reason) in [
        (format!("{BASE}{state_dir}"), RejectionReason::RequiresRestart),
        (format!("{other_vault}{state_dir}"), RejectionReason::Other),
        (format!("{removal}{state_dir}"), RejectionReason::Other),
        (removal.replace("[kube]", "[new, kube]"), RejectionReason::Other),
        (removal, RejectionReason::KeyInUse),
    ] {
        let result =
            check_changes(&Case::yaml(&text).accepted(), &running, Some(&running), &in_use);
        assert_eq!(result.unwrap_err().reason, reason, "{text}");
    }
}

#[test]
fn describes_each_changed_setting() {
    let before =
        "keyNames: [kube, old]\nclusters: { bao: { addr: https://b, auth: { token: s.x } } }\n";
    let after = "keyNames: [old, { name: new, epoch: 2 }, kube]\nlog: { level: debug }\n\
                 clusters: { bao: { addr: [https://b, https://c], auth: { tokenFile: /t } } }\n";
    assert_eq!(
        differences(&redacted(before), &redacted(after)),
        [
            "keyNames: kube, old -> old, new, kube",
            "old becomes the encryption key. Every other node must already list it.",
            "clusters.bao.addr: https://b -> https://b, https://c",
            "clusters.bao.auth.token: (not shown) -> (unset)",
            "clusters.bao.auth.tokenFile: (unset) -> /t",
            "keyNames.new.epoch: (unset) -> 2",
            "log.level: info -> debug",
        ]
    );
    assert_eq!(differences(&redacted(after), &redacted(after)), [""; 0]);
}

#[test]
fn the_redacted_configuration_contains_no_secret() {
    let text = "keyNames: [k]\nclusters:\n  a: { addr: https://a, auth: { token: s.hidden } }\n  \
         b: { addr: https://b, auth: { appRole: { roleID: r.hidden, secretID: x.hidden } } }\n  \
         c: { addr: https://c, auth: { userpass: { username: u, password: p.hidden } } }\n"
        .replace("keyNames: [k]", "keyNames: [{ name: k, cluster: a }]");
    let redacted = redacted(&text);
    let json = serde_json::to_string(&redacted).unwrap();
    assert!(!json.contains("hidden"), "{json}");
    assert!(redacted.has_secrets());
    assert_eq!(serde_json::from_str::<RedactedConfig>(&json).unwrap(), redacted);
}
