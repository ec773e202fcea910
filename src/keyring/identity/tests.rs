//! Tests the rules that identify a key. Versions are written as `(number, creation time)`.

use std::sync::Arc;

use super::*;
use crate::clock::UnixSeconds;
use crate::config::settings::{ClusterName, KekName};
use crate::keyring::fake::key_with_versions;
use crate::vault::{EndpointName, ReportedCluster};

type Version = (u32, i64);

const KNOWN: KnownVersion = KnownVersion { number: 2, created: UnixSeconds(200) };

fn kek(known_version: Option<KnownVersion>) -> KekSettings {
    KekSettings {
        name: KekName::try_new("prod-1").unwrap(),
        transit_key: "prod-1".into(),
        mount: "kms".into(),
        namespace: None,
        cluster: ClusterName::try_new("default").unwrap(),
        epoch: None,
        pinned_version: None,
        known_version,
    }
}

fn key(versions: &[Version]) -> KeyMetadata {
    key_with_versions(versions.iter().map(|(number, created)| (*number, UnixSeconds(*created))))
}

fn record(versions: &[Version]) -> History {
    let mut history = History::default();
    history.record.versions = Arc::new(key(versions).versions);
    history
}

fn cluster(endpoint_count: usize) -> ReportedCluster {
    let name = EndpointName::from_url(&http::Uri::from_static("https://vault"));
    ReportedCluster { endpoints: vec![name; endpoint_count], ..ReportedCluster::default() }
}

fn selected(endpoint_count: usize) -> ReportedCluster {
    ReportedCluster { is_selected: true, ..cluster(endpoint_count) }
}

fn rejecting(endpoint_count: usize) -> ReportedCluster {
    ReportedCluster { has_rejected_login: true, ..cluster(endpoint_count) }
}

#[test]
fn a_key_contradicts_the_entry_only_if_it_should_list_that_version() {
    for (rule, versions, expected) in [
        ("rotated", &[(1, 100), (2, 200), (3, 300)][..], false),
        ("trimmed up to the entry", &[(2, 200)], false),
        ("trimmed beyond the entry", &[(3, 300)], false),
        ("created again", &[(1, 900)], true),
        ("created again and rotated", &[(1, 900), (2, 901), (3, 902)], true),
        ("restored from before the entry", &[(1, 100)], true),
        ("in an HSM", &[(1, -5), (2, -7)], true),
    ] {
        assert_eq!(contradiction(KNOWN, &key(versions)).is_some(), expected, "{rule}");
    }
}

#[test]
fn a_new_node_without_an_entry_needs_a_single_cluster() {
    for (clusters, expected) in [
        (vec![], None),
        (vec![selected(3)], None),
        (vec![selected(3), cluster(1)], Some(ProblemKind::KeyUnidentified)),
    ] {
        let reason = of_new_key(&kek(None), &key(&[(1, 100)]), Topology { clusters });
        assert_eq!(reason.as_ref().map(Unidentified::kind), expected);
    }
}

#[test]
fn a_new_node_passes_over_a_rejected_login_only_for_a_larger_cluster() {
    for (rule, clusters, is_adopted) in [
        ("a larger cluster", vec![rejecting(1), selected(2)], true),
        ("a cluster of the same size", vec![rejecting(1), selected(1)], false),
        ("a smaller cluster", vec![rejecting(2), selected(1)], false),
        ("the rejecting cluster comes later", vec![selected(1), rejecting(2)], true),
        ("the first cluster is down or lacks the key", vec![cluster(2), selected(1)], true),
    ] {
        let reason = of_new_key(&kek(Some(KNOWN)), &key(&[(2, 200)]), Topology { clusters });
        assert_eq!(reason.is_none(), is_adopted, "{rule}");
    }
}

#[test]
fn an_unreadable_key_is_adopted_only_if_nothing_needs_to_be_checked() {
    let one = Topology { clusters: vec![selected(1)] };
    let two = Topology { clusters: vec![selected(1), cluster(1)] };
    assert_eq!(of_unreadable_key(&kek(None), &one), None);
    assert_eq!(of_unreadable_key(&kek(None), &two), Some(Unidentified::Unreadable));
    assert_eq!(of_unreadable_key(&kek(Some(KNOWN)), &one), Some(Unidentified::Unreadable));
}

#[test]
fn a_record_conflicts_with_the_entry_only_if_no_rotation_explains_it() {
    for (rule, versions, expected) in [
        ("the same key", &[(1, 100), (2, 200)][..], false),
        ("an outdated record", &[(1, 100)], false),
        ("a record that began after a trim", &[(3, 300)], false),
        ("a clock that was set back between rotations", &[(1, 205), (2, 200)], false),
        ("another time", &[(1, 100), (2, 201)], true),
        ("a newer key", &[(1, 900)], true),
    ] {
        assert_eq!(conflicts_with_record(&record(versions), KNOWN), expected, "{rule}");
    }
}

#[test]
fn a_retired_version_vouches_only_for_a_key_from_before_it() {
    assert!(has_had_version(&record(&[(1, 100)]), KNOWN, |_| true));
    assert!(!has_had_version(&record(&[(1, 100)]), KNOWN, |_| false));
    assert!(!has_had_version(&record(&[(1, 900)]), KNOWN, |_| true));
}

#[test]
fn without_an_entry_only_a_newer_key_is_the_wrong_one() {
    for (rule, recorded, listed, expected) in [
        ("newer", &[(1, 100)][..], &[(1, 900)][..], true),
        ("newer than a trimmed key", &[(5, 500)], &[(1, 900)], true),
        ("older", &[(1, 900)], &[(1, 100)], false),
        ("older, and trimmed", &[(1, 900), (2, 990)], &[(2, 950)], false),
        ("from the same second", &[(1, 100)], &[(1, 100)], false),
        ("in an HSM", &[(1, -7)], &[(1, -5)], false),
    ] {
        assert_eq!(is_wrong_key(&kek(None), &record(recorded), &key(listed)), expected, "{rule}");
    }
}

#[test]
fn an_entry_decides_which_key_is_the_wrong_one() {
    let kek = kek(Some(KNOWN));
    assert!(is_wrong_key(&kek, &record(&[(2, 200)]), &key(&[(1, 50)])), "older");
    assert!(!is_wrong_key(&kek, &record(&[(2, 60)]), &key(&[(2, 200)])), "newer");
}
