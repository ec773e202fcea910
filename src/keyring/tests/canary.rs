//! Tests for a key that the policy does not allow to be read, so that only the canary identifies it.

use super::{archive_versions_before, lose_latest_version, problem_text, recreate_key};
use crate::keyring::fake::{Harness, key_with_version_count};
use crate::keyring::{EncryptCaller, KeyLoss, KeyringError};
use crate::transit::{Topology, VaultRefusal};
use crate::vault::ReportedCluster;

type Change = fn(&Harness);

/// Longer than the confirmation of a loss, and than the interval between two reads.
const SETTLING_SECONDS: u64 = 30;

fn deny_read(harness: &Harness) {
    harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
}

/// Starts a daemon that has never been allowed to read its key, which has two versions.
async fn start() -> Harness {
    let harness = Harness::start(&["kube"], |_| ());
    harness.fake_vault(0).key = Some(key_with_version_count(2));
    harness.fake_vault(0).cluster_id = Some("original");
    deny_read(&harness);
    harness.wait_seconds(SETTLING_SECONDS).await;
    assert_eq!(canary_versions(&harness), [2]);
    harness
}

/// Like [`start`], and waits until the daemon reports that the key was recreated.
async fn start_with_recreated_key() -> Harness {
    let harness = start().await;
    recreate_key(&harness);
    encrypt(&harness).await.unwrap_err();
    harness.wait_seconds(SETTLING_SECONDS).await;
    expect_replaced(&harness).await;
    harness
}

fn restore_original(harness: &Harness) {
    harness.fake_vault(0).key = Some(key_with_version_count(2));
    harness.fake_vault(0).key_material = 0;
}

fn canary_versions(harness: &Harness) -> Vec<u32> {
    harness.keyring.primary().to_stored().record.canaries.into_keys().collect()
}

async fn encrypt(harness: &Harness) -> Result<(), KeyringError> {
    harness.encrypt(EncryptCaller::V1).await.map(drop)
}

async fn expect_replaced(harness: &Harness) {
    let error = encrypt(harness).await.unwrap_err();
    assert!(matches!(error, KeyringError::Replaced { loss: KeyLoss::Canary, .. }), "{error}");
    assert!(problem_text(harness, "kek kube").unwrap().contains("`epoch`"));
}

async fn expect_only_denied_read(harness: &Harness) {
    encrypt(harness).await.unwrap();
    let problem = problem_text(harness, "kek kube").unwrap();
    assert!(problem.starts_with("the token is not allowed to read the key"), "{problem}");
}

#[tokio::test(start_paused = true)]
async fn no_call_encrypts_with_a_key_that_rejects_the_canary() {
    let changes: [Change; 3] =
        [recreate_key, lose_latest_version, |harness| harness.fake_vault(0).key_material = 99];
    for change in changes {
        let harness = start().await;
        change(&harness);
        encrypt(&harness).await.unwrap_err();
        harness.wait_seconds(SETTLING_SECONDS).await;
        expect_replaced(&harness).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_daemon_reports_a_recreated_key() {
    let harness = start().await;
    recreate_key(&harness);
    harness.wait_seconds(90).await;
    assert!(harness.keyring.primary().is_replaced());
}

#[tokio::test(start_paused = true)]
async fn the_canary_decides_as_soon_as_the_read_is_denied() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    deny_read(&harness);
    recreate_key(&harness);
    encrypt(&harness).await.unwrap_err();
    harness.wait_seconds(SETTLING_SECONDS).await;
    expect_replaced(&harness).await;
}

#[tokio::test(start_paused = true)]
async fn nothing_that_happens_to_the_recreated_key_ends_the_report() {
    let mut harness = start_with_recreated_key().await;
    let changes: [Change; 4] = [
        |harness| harness.fakes[0].rotate(),
        |harness| harness.fakes[0].rotate(),
        |harness| archive_versions_before(harness, 3),
        |harness| harness.fake_vault(0).metadata_error = None,
    ];
    for change in changes {
        change(&harness);
        harness = harness.restart();
        harness.wait_seconds(90).await;
        expect_replaced(&harness).await;
        assert_eq!(canary_versions(&harness), [2]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_report_ends_when_the_canary_decrypts_again() {
    let harness = start_with_recreated_key().await;
    restore_original(&harness);
    harness.wait_seconds(SETTLING_SECONDS).await;
    expect_only_denied_read(&harness).await;
}

#[tokio::test(start_paused = true)]
async fn a_suspicion_from_before_a_restart_ends_when_the_canary_decrypts() {
    let harness = start().await;
    recreate_key(&harness);
    encrypt(&harness).await.unwrap_err();
    harness.wait_seconds(1).await;
    assert!(harness.keyring.primary().to_stored().record.has_unconfirmed_loss);

    restore_original(&harness);
    let harness = harness.restart();
    harness.wait_seconds(SETTLING_SECONDS).await;
    expect_only_denied_read(&harness).await;
}

#[tokio::test(start_paused = true)]
async fn the_canary_does_not_rule_out_the_loss_of_a_recorded_version() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    deny_read(&harness);
    harness.fake_vault(0).key_material = 99;
    harness.wait_seconds(90).await;
    expect_replaced(&harness).await;

    harness.fake_vault(0).key_material = 0;
    harness.wait_seconds(SETTLING_SECONDS).await;
    encrypt(&harness).await.unwrap();
    assert!(problem_text(&harness, "kek kube").unwrap().contains("cannot check"));

    harness.fake_vault(0).metadata_error = None;
    harness.wait_seconds(SETTLING_SECONDS).await;
    assert_eq!(problem_text(&harness, "kek kube"), None);
}

#[tokio::test(start_paused = true)]
async fn allowing_the_read_adopts_only_the_key_of_the_canary() {
    for is_recreated in [false, true] {
        let harness = start().await;
        harness.fake_vault(0).metadata_error = None;
        if is_recreated {
            recreate_key(&harness);
        }
        let harness = harness.restart();
        harness.wait_seconds(SETTLING_SECONDS).await;
        assert_eq!(harness.encrypt_v2().await.is_err(), is_recreated);
        assert_eq!(harness.keyring.primary().is_replaced(), is_recreated);
    }
}

#[tokio::test(start_paused = true)]
async fn an_archived_canary_is_replaced_without_an_alarm() {
    for is_active_node_hidden in [false, true] {
        let harness = start().await;
        harness.fake_vault(0).is_leaderless = is_active_node_hidden;
        harness.fakes[0].rotate();
        archive_versions_before(&harness, 3);
        expect_only_denied_read(&harness).await;
        harness.wait_seconds(1).await;
        assert_eq!(canary_versions(&harness), [3]);
    }
}

/// Calls postpone the regular self-test, and kube-apiserver's health checks never stop.
#[tokio::test(start_paused = true)]
async fn the_canary_follows_a_rotation_while_calls_continue() {
    let harness = start().await;
    harness.fakes[0].rotate();
    for _ in 0..3 {
        encrypt(&harness).await.unwrap();
        harness.wait_seconds(1).await;
    }
    assert_eq!(canary_versions(&harness), [3]);
}

#[tokio::test(start_paused = true)]
async fn a_standby_cannot_establish_that_the_key_was_replaced() {
    let harness = start().await;
    harness.fake_vault(0).is_leaderless = true;
    harness.fake_vault(0).standby = Some(key_with_version_count(1));
    encrypt(&harness).await.unwrap_err();
    harness.wait_seconds(900).await;
    assert!(!harness.keyring.primary().is_replaced());

    harness.fake_vault(0).standby = None;
    expect_only_denied_read(&harness).await;
}

#[tokio::test(start_paused = true)]
async fn another_cluster_encrypts_only_if_it_decrypts_the_canary() {
    let changes: [(Change, bool); 4] = [
        (|_| (), true),
        (|harness| harness.fake_vault(0).is_leaderless = true, true),
        (|harness| harness.fake_vault(0).key_material = 99, false),
        (
            |harness| {
                harness.fakes[0].rotate();
                archive_versions_before(harness, 3);
            },
            false,
        ),
    ];
    for (change, is_same_key) in changes {
        let harness = start().await;
        harness.fake_vault(0).cluster_id = Some("other");
        harness.fake_vault(0).topology = Topology { clusters: vec![ReportedCluster::default(); 2] };
        change(&harness);
        harness.wait_seconds(SETTLING_SECONDS).await;
        assert_eq!(encrypt(&harness).await.is_ok(), is_same_key);
    }
}

#[tokio::test(start_paused = true)]
async fn a_missing_mount_neither_begins_nor_ends_a_replacement() {
    for (harness, is_replaced) in [(start().await, false), (start_with_recreated_key().await, true)]
    {
        harness.fake_vault(0).metadata_error = Some(VaultRefusal::Misconfigured("sealed".into()));
        harness.wait_seconds(900).await;
        assert_eq!(harness.keyring.primary().is_replaced(), is_replaced);
    }
}

#[tokio::test(start_paused = true)]
async fn a_healthy_key_is_tested_only_by_the_self_tests() {
    let harness = start().await;
    harness.fake_vault(0).decrypt_count = 0;
    harness.fake_vault(0).encrypt_versions.clear();
    harness.wait_seconds(600).await;
    let vault = harness.fake_vault(0);
    assert_ne!(vault.decrypt_count, 0);
    assert_eq!(vault.decrypt_count, 2 * vault.encrypt_versions.len());
}
