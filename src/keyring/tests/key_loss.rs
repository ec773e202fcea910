//! Tests for lost key versions and replaced Transit keys.

use super::{HOUR, V2, problem_text, recreate_key, start_protected};
use crate::keyring::fake::{Harness, dek_seed, key_with_version_count};
use crate::keyring::{EncryptCaller, KeyringError};
use crate::transit::VaultRefusal;

#[tokio::test(start_paused = true)]
async fn detects_a_lost_version_within_30_seconds() {
    let harness = Harness::start(&["kube"], |_| ());
    harness.fake_vault(0).key = Some(key_with_version_count(2));
    harness.wait_seconds(1).await;
    assert_eq!(harness.status_version(), "v2");

    // The standbys still have version 2 in memory.
    let mut older = key_with_version_count(2);
    older.latest_version = 1;
    older.versions.remove(&2);
    harness.fake_vault(0).standby = Some(key_with_version_count(2));
    harness.fake_vault(0).key = Some(older);
    harness.wait_seconds(30).await;
    assert_eq!((harness.status_version().as_str(), harness.healthz().as_str()), ("v1", "ok"));
    let warning = problem_text(&harness, "kek kube").unwrap();
    let expected = "version v2 is lost, probably because Vault was restored from an older backup. \
        Do not restart kube-apiserver";
    assert!(warning.contains(expected), "{warning}");
    assert!(harness.encrypt_v2().await.unwrap().ciphertext.starts_with(b"kube:v1:"));
    harness.wait_seconds(600).await;
    assert_eq!(harness.status_version(), "v1", "a standby must not reactivate the lost version");

    let restarted = harness.restart();
    restarted.wait_seconds(1).await;
    assert_eq!(restarted.status_version(), "v1");
    assert!(problem_text(&restarted, "kek kube").is_some_and(|text| text.contains("v2 is lost")));
}

/// The daemon is down while Vault is restored from a backup. When the daemon starts, its `retired`
/// setting already lists version 2.
#[tokio::test(start_paused = true)]
async fn does_not_report_the_loss_of_a_retired_version() {
    let harness = Harness::start(&["kube"], |_| ());
    harness.fake_vault(0).key = Some(key_with_version_count(2));
    harness.wait_seconds(1).await;
    let v2 = harness.keyring.keks[0].snapshot().active.unwrap().1.as_str().to_owned();
    let harness = harness.restart();
    harness.keyring.keks[0].retire(&[v2]);
    let mut older = key_with_version_count(2);
    older.latest_version = 1;
    older.versions.remove(&2);
    harness.fake_vault(0).key = Some(older);
    harness.wait_seconds(30).await;
    assert_eq!(
        (harness.status_version().as_str(), problem_text(&harness, "kek kube")),
        ("v1", None)
    );
}

#[tokio::test(start_paused = true)]
async fn replaced_key_fails_status_and_encrypt() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    recreate_key(&harness);
    harness.wait_seconds(30).await;
    assert!(harness.healthz().contains("RPC error: KEK `kube`: the Transit key transit/kube was"));
    for caller in [EncryptCaller::V1, V2] {
        let error = harness.encrypt(caller).await.unwrap_err();
        assert!(matches!(error, KeyringError::Replaced { .. }), "{error}");
    }
    let mut restarted = harness.restart();
    assert!(restarted.healthz().contains("deleted or replaced"), "reported immediately");
    restarted.wait_seconds(60).await;
    assert!(restarted.healthz().contains("deleted or replaced"));

    // The original key is restored.
    restarted.fake_vault(0).key = Some(key_with_version_count(1));
    restarted.fake_vault(0).key_material = 0;
    restarted.wait_seconds(30).await;
    assert_eq!(restarted.healthz(), "ok");
    restarted = restarted.restart();
    restarted.wait_seconds(1).await;
    assert_eq!(restarted.healthz(), "ok");
}

/// If the recreated key encrypted a data encryption key (DEK), the original key could not decrypt
/// that DEK. After the original key was restored, kube-apiserver would nevertheless keep using the
/// DEK, because the key_id is the same.
#[tokio::test(start_paused = true)]
async fn recreated_key_never_encrypts_a_dek() {
    for leaderless in [false, true] {
        let harness = Harness::start_and_wait(&["kube"]).await;
        harness.fake_vault(0).is_leaderless = leaderless;
        recreate_key(&harness);
        let error = harness.encrypt_v2().await.unwrap_err();
        assert!(error.to_string().contains("Vault has replaced version v1 of the key"), "{error}");
        harness.fake_vault(0).key = Some(key_with_version_count(1));
        harness.fake_vault(0).key_material = 0;
        let encrypted = harness.encrypt_v2().await.unwrap();
        assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    }
}

#[tokio::test(start_paused = true)]
async fn v2_refuses_a_version_that_it_cannot_confirm() {
    for harness in [start_protected().await, Harness::start_and_wait(&["kube"]).await] {
        let key_id = harness.keyring.status().unwrap().key_id;
        harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
        // The local key expires during an outage.
        harness.fake_vault(0).is_down = true;
        harness.wait_seconds(13 * HOUR).await;
        harness.fake_vault(0).is_down = false;
        harness.wait_seconds(60).await;

        harness.encrypt_v2().await.unwrap_err();
        let status = harness.keyring.status().unwrap();
        assert!(status.healthz.contains("its metadata cannot be read"), "{}", status.healthz);
        assert_eq!(status.key_id, key_id, "with another key_id, kube-apiserver stops writing");
        harness.encrypt(EncryptCaller::V1).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_denied_read_alone_erases_no_local_key() {
    let harness = start_protected().await;
    harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
    harness.wait_seconds(13 * HOUR).await;
    harness.fake_vault(0).is_down = true;
    assert_eq!(harness.healthz(), "ok");
    harness.encrypt_v2().await.unwrap();
}

/// The daemon has not noticed yet that it may read the key again.
#[tokio::test(start_paused = true)]
async fn v1_refuses_a_recreated_key_as_soon_as_it_can_be_read() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
    let harness = harness.restart();
    harness.encrypt(EncryptCaller::V1).await.unwrap();

    recreate_key(&harness);
    harness.fake_vault(0).metadata_error = None;
    harness.encrypt(EncryptCaller::V1).await.unwrap_err();
}

/// Behind some load balancers, the daemon never finds Vault's active node.
#[tokio::test(start_paused = true)]
async fn detects_a_replaced_key_without_an_active_node() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).is_leaderless = true;
    harness.wait_seconds(640).await;
    recreate_key(&harness);
    harness.wait_seconds(30).await;
    assert!(harness.healthz().contains("deleted or replaced"), "{}", harness.healthz());
    harness.fake_vault(0).key = Some(key_with_version_count(1));
    harness.fake_vault(0).key_material = 0;
    harness.wait_seconds(30).await;
    assert_eq!(harness.healthz(), "ok");
}

#[tokio::test(start_paused = true)]
async fn backs_off_while_a_suspected_loss_cannot_be_confirmed() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    recreate_key(&harness);
    harness.wait_seconds(21).await;
    assert!(harness.keyring.findings()[0].text.contains("will check again"));

    harness.fake_vault(0).is_down = true;
    let count_before = harness.fakes[0].request_count();
    harness.wait_seconds(60).await;
    let requests = harness.fakes[0].request_count() - count_before;
    assert!(requests < 40, "{requests} requests");
}

#[tokio::test(start_paused = true)]
async fn a_clone_does_not_hide_a_deleted_key() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).has_cloned_cluster = true;
    harness.fake_vault(0).key = None;
    harness.wait_seconds(30).await;
    assert!(harness.keyring.primary().is_replaced());
}
