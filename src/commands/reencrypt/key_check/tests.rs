//! In every test, the daemon encrypts with `kube:v2:aa`, has recorded `kube:v1:seen`, and reports
//! `kube:v3:lost` as lost.

use super::*;
use crate::clock::UnixSeconds;
use crate::commands::control_plane::expected::tests::expected;
use crate::commands::control_plane::inventory::tests::v1;
use crate::commands::scan::keys::tests::keys;
use Decision::{HoldBack, Proceed, TestEachObject};
use KeyTest::{Decrypted, Inconclusive, Rejected, VersionUnavailable};

struct Node {
    key_names: &'static str,
    entries: &'static str,
    has_records: bool,
}

const NODE: Node = Node {
    key_names: "[kube, other, { name: alias, transitKey: kube }]",
    entries: "secrets: V2, V1",
    has_records: true,
};

impl Node {
    fn with_check<R>(&self, action: impl FnOnce(KeyCheck<'_>) -> R) -> R {
        let records = [KekStatus {
            name: "kube".to_owned(),
            creation_times: [("kube:v1:seen".to_owned(), UnixSeconds(1))].into(),
            lost_versions: [("kube:v3:lost".to_owned(), 3)].into(),
            hsm_versions: vec!["kube:v1:hsm".to_owned()],
            ..KekStatus::default()
        }];
        action(KeyCheck {
            expected: &expected(self.entries, &[]),
            keks: &keys(self.key_names).settings.keyring.keks,
            records: self.has_records.then_some(&records[..]),
        })
    }

    fn decide(&self, category: &Category, test: KeyTest) -> Decision {
        self.with_check(|check| check.decide(category, test))
    }
}

fn kms_v1(ciphertext: &str) -> Category {
    Category::classify("secrets".into(), &v1("vault-v1", ciphertext), &[])
}

/// A key ID begins with the same name and version as its ciphertexts.
fn kms_v2(key_id: &str) -> Category {
    Category { key_id: Some(key_id.to_owned()), ..kms_v1(key_id) }
}

fn unseen(key: &str) -> Decision {
    HoldBack(Cause::UnseenKey(key.to_owned()))
}

#[test]
fn an_unseen_key_with_the_same_name_is_held_back() {
    for (key_id, test) in [
        ("kube:v1:unseen", Rejected),
        ("kube:v2:unseen", Rejected),
        ("kube:v2:unseen", VersionUnavailable),
        ("kube:v3:unseen", VersionUnavailable),
        ("alias:v1:unseen", Rejected),
    ] {
        assert_eq!(NODE.decide(&kms_v2(key_id), test), unseen(key_id), "{test:?}");
    }
}

#[test]
fn a_recorded_or_lost_version_is_rescued() {
    for key_id in ["kube:v1:seen", "kube:v1:hsm", "kube:v3:lost"] {
        for test in [Rejected, VersionUnavailable, Inconclusive] {
            assert_eq!(NODE.decide(&kms_v2(key_id), test), Proceed, "{key_id}, {test:?}");
        }
    }
}

#[test]
fn a_trimmed_version_needs_no_record() {
    for node in [NODE, Node { has_records: false, ..NODE }] {
        for category in [kms_v2("kube:v1:unseen"), kms_v1("kube:v1:AA")] {
            assert_eq!(node.decide(&category, VersionUnavailable), Proceed);
        }
    }
}

/// A new mount or `epoch` changes every key ID.
#[test]
fn an_unseen_key_id_that_decrypts_is_reencrypted() {
    assert_eq!(NODE.decide(&kms_v2("kube:v2:unseen"), Decrypted), Proceed);
}

#[test]
fn objects_are_rescued_to_another_name() {
    for category in [kms_v2("other:v1:unseen"), kms_v2("removed:v1:unseen"), kms_v1("other:v1:AA")]
    {
        assert_eq!(NODE.decide(&category, Rejected), Proceed, "{category:?}");
    }
}

#[test]
fn objects_that_leave_the_daemon_are_rescued() {
    for entries in ["secrets: PLAIN, V2", "secrets: AES, V2"] {
        assert_eq!(Node { entries, ..NODE }.decide(&kms_v2("kube:v1:unseen"), Rejected), Proceed);
    }
}

#[test]
fn kms_v1_is_rescued_only_from_a_version_number_that_was_lost() {
    assert_eq!(NODE.decide(&kms_v1("kube:v3:AA"), Rejected), Proceed);
    assert_eq!(NODE.decide(&kms_v1("kube:v1:AA"), Rejected), unseen("kube v1"));
    assert_eq!(NODE.decide(&kms_v1("kube:v4:AA"), VersionUnavailable), unseen("kube v4"));
}

#[test]
fn a_ciphertext_without_a_name_belongs_to_the_only_key() {
    let node = Node { key_names: "[kube]", ..NODE };
    assert_eq!(node.decide(&kms_v1("vault:v1:AA"), Rejected), unseen("an unnamed key v1"));
    assert_eq!(NODE.decide(&kms_v1("vault:v1:AA"), Rejected), Proceed);
    assert_eq!(node.decide(&kms_v2("vault:v1:other-plugin"), Rejected), Proceed);
}

#[test]
fn each_object_is_tested_if_the_examples_prove_nothing() {
    for (category, test, key) in [
        (kms_v1("kube:v1:AA"), Decrypted, "kube v1"),
        (kms_v2("kube:v1:unseen"), Inconclusive, "kube:v1:unseen"),
    ] {
        assert_eq!(NODE.decide(&category, test), TestEachObject);
        let check = |test| NODE.with_check(|check| check.check_object(&category, test));
        assert_eq!(check(Decrypted), Ok(()));
        assert_eq!(check(Inconclusive), Err(Cause::KeyNotTested));
        assert_eq!(check(Rejected), Err(Cause::UnseenKey(key.to_owned())));
    }
}

#[test]
fn unknown_records_are_no_consent() {
    let node = Node { has_records: false, ..NODE };
    let decision = node.decide(&kms_v2("kube:v3:lost"), VersionUnavailable);
    assert_eq!(decision, HoldBack(Cause::NoKeyRecords));
}
