//! Tests for keys that the `knownKeys` setting identifies.

use std::sync::Arc;

use super::{
    V2, archive_versions_before, lose_latest_version, problem_text, recreate_key, rotate_and_wait,
    start_protected, start_with_state_key,
};
use crate::clock::UnixSeconds;
use crate::config::settings::KnownVersion;
use crate::health::diagnosis::ProblemKind;
use crate::keyring::fake::{Harness, dek_seed};
use crate::keyring::{EncryptCaller, KeyringError};
use crate::transit::{Topology, VaultRefusal};
use crate::vault::ReportedCluster;

/// Names version `number` of the current key in the settings of the next daemon.
fn add_entry(harness: &mut Harness, number: u32) {
    let created = harness.fake_vault(0).key.as_ref().unwrap().versions[&number];
    set_entry(harness, KnownVersion { number, created });
}

fn set_entry(harness: &mut Harness, known: KnownVersion) {
    Arc::make_mut(&mut harness.settings.keks[0]).known_version = Some(known);
}

async fn settled(harness: Harness) -> Harness {
    harness.wait_seconds(30).await;
    harness
}

fn problem_kind(harness: &Harness) -> ProblemKind {
    harness.keyring.findings()[0].diagnosis.kind
}

async fn assert_refuses(harness: &Harness, kind: ProblemKind) {
    for caller in [EncryptCaller::V1, V2] {
        let error = harness.encrypt(caller).await.unwrap_err();
        assert!(matches!(error, KeyringError::Unidentified { .. }), "{error}");
    }
    assert!(harness.keyring.status().is_err());
    assert_eq!(problem_kind(harness), kind);
}

#[tokio::test(start_paused = true)]
async fn a_new_node_waits_for_the_known_key() {
    let mut first = start_protected().await;
    add_entry(&mut first, 1);
    let original = first.fake_vault(0).key.clone();
    recreate_key(&first);

    let new_node = settled(first.other_daemon()).await;
    assert_refuses(&new_node, ProblemKind::KeyMismatch).await;
    assert!(new_node.keyring.primary().to_stored().record.versions.is_empty());

    first.fake_vault(0).key = original;
    first.fake_vault(0).key_material = 0;
    new_node.wait_seconds(6).await;
    assert_eq!(new_node.healthz(), "ok");
    assert_eq!(problem_text(&new_node, "kek kube"), None);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_knows_the_key_still_reports_its_loss() {
    let mut harness = start_protected().await;
    add_entry(&mut harness, 1);
    let harness = settled(harness.restart()).await;
    recreate_key(&harness);
    harness.wait_seconds(30).await;
    assert_eq!(problem_kind(&harness), ProblemKind::KeyLost);
}

#[tokio::test(start_paused = true)]
async fn a_saved_local_key_of_another_key_only_decrypts() {
    for is_down in [false, true] {
        let (mut harness, _state_key) = start_with_state_key().await;
        let encrypted = harness.encrypt_v2().await.unwrap();
        set_entry(&mut harness, KnownVersion { number: 1, created: UnixSeconds(1_000) });
        harness.fake_vault(0).is_down = is_down;

        let harness = settled(harness.restart()).await;
        assert_refuses(&harness, ProblemKind::KeyMismatch).await;
        let reported = EncryptCaller::V2 { reported: Some(encrypted.key_id) };
        harness.encrypt(reported).await.unwrap_err();
        assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
        assert!(!harness.keyring.primary().is_replaced(), "a mistyped entry is no loss");
    }
}

#[tokio::test(start_paused = true)]
async fn rotating_and_archiving_need_no_new_entry() {
    let mut harness = start_protected().await;
    add_entry(&mut harness, 1);
    rotate_and_wait(&harness).await;
    archive_versions_before(&harness, 2);
    for node in [harness.other_daemon(), harness.restart()] {
        assert_eq!(settled(node).await.status_version(), "v2");
    }
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_the_known_version_stops_only_new_nodes() {
    let mut harness = Harness::start_and_wait(&["kube"]).await;
    rotate_and_wait(&harness).await;
    add_entry(&mut harness, 2);
    let harness = settled(harness.restart()).await;
    lose_latest_version(&harness);
    harness.wait_seconds(30).await;
    assert_eq!(problem_kind(&harness), ProblemKind::VersionLost);
    harness.encrypt_v2().await.unwrap();

    let kek = harness.keyring.primary();
    kek.retire(&kek.lost_key_ids());
    rotate_and_wait(&harness).await;
    let reloaded = settled(harness.reload(harness.settings.clone())).await;
    assert_eq!(reloaded.status_version(), "v2");
    assert_eq!(problem_text(&reloaded, "kek kube"), None);

    assert_refuses(&settled(harness.other_daemon()).await, ProblemKind::KeyMismatch).await;
}

#[tokio::test(start_paused = true)]
async fn several_clusters_stop_only_a_node_without_a_record_and_an_entry() {
    let mut harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).topology = Topology { clusters: vec![ReportedCluster::default(); 2] };
    assert_refuses(&settled(harness.other_daemon()).await, ProblemKind::KeyUnidentified).await;
    assert_eq!(harness.healthz(), "ok");

    add_entry(&mut harness, 1);
    assert_eq!(settled(harness.other_daemon()).await.healthz(), "ok");
}

#[tokio::test(start_paused = true)]
async fn a_new_node_must_read_a_key_that_has_an_entry() {
    let mut harness = Harness::start_and_wait(&["kube"]).await;
    add_entry(&mut harness, 1);
    harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
    assert_refuses(&settled(harness.other_daemon()).await, ProblemKind::PolicyDenied).await;
    settled(harness.restart()).await.encrypt(EncryptCaller::V1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_ciphertext_is_verified_again_if_the_requests_have_moved() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    for (has_moved, expected) in [(false, 1), (true, 2)] {
        harness.fake_vault(0).decrypt_count = 0;
        harness.fake_vault(0).has_moved = has_moved;
        harness.encrypt_v2().await.unwrap();
        assert_eq!(harness.fake_vault(0).decrypt_count, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_key_needs_a_canary_to_encrypt_after_a_rejected_login() {
    for (has_rejected_login, has_canary, may_encrypt) in
        [(false, false, true), (true, false, false), (true, true, true)]
    {
        let harness = Harness::start(&["kube"], |_| ());
        harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
        harness.fake_vault(0).cluster_id = Some("second");
        harness.fake_vault(0).unavailable_operation = (!has_canary).then_some("encrypt");
        harness.wait_seconds(10).await;

        harness.fake_vault(0).unavailable_operation = None;
        let first = ReportedCluster { has_rejected_login, ..ReportedCluster::default() };
        let second = ReportedCluster { is_selected: true, ..ReportedCluster::default() };
        harness.fake_vault(0).topology = Topology { clusters: vec![first, second] };
        assert_eq!(harness.encrypt(EncryptCaller::V1).await.is_ok(), may_encrypt);
    }
}

#[tokio::test(start_paused = true)]
async fn a_mistyped_entry_hides_no_lost_version() {
    let mut harness = Harness::start_and_wait(&["kube"]).await;
    rotate_and_wait(&harness).await;
    set_entry(&mut harness, KnownVersion { number: 1, created: UnixSeconds(1_000) });
    let harness = settled(harness.restart()).await;
    lose_latest_version(&harness);
    harness.wait_seconds(30).await;
    assert_eq!(
        harness.keyring.findings()[0].further_problems,
        [ProblemKind::VersionLost.of_key("kube")]
    );
}
