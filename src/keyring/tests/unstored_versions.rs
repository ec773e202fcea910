//! Tests for a version that the active node lists, although it has failed to store it.

use std::sync::Arc;
use std::time::Duration;

use super::{lose_latest_version, problem_text, recreate_key};
use crate::config::settings::KekSettings;
use crate::health::diagnosis::ProblemKind;
use crate::keyring::EncryptCaller;
use crate::keyring::fake::{Harness, key_with_version_count};
use crate::transit::VaultRefusal;

/// Longer than the activation delay and the interval between two reads together.
const ACTIVATION_SECONDS: u64 = 90;
/// Longer than the interval between two reads, and shorter than the activation delay.
const READ_SECONDS: u64 = 30;

/// Makes the standby list what the active node lists.
fn store(harness: &Harness) {
    let mut vault = harness.fake_vault(0);
    vault.stored = vault.key.clone();
}

fn silence_standby(harness: &Harness) {
    harness.fake_vault(0).stored = None;
}

/// Starts a daemon with v1, and waits until the delay of v2 has passed, which is not stored.
async fn fail_rotation() -> Harness {
    let harness = Harness::start_and_wait(&["kube"]).await;
    store(&harness);
    harness.fakes[0].rotate();
    harness.wait_seconds(ACTIVATION_SECONDS).await;
    expect_held_back(&harness).await;
    harness
}

/// Starts a new daemon, although only v1 of the key's two old versions is stored.
fn start_after_failed_rotation(pinned_version: Option<u32>) -> Harness {
    let harness = Harness::start(&["kube"], |settings| {
        settings.keks[0] = Arc::new(KekSettings { pinned_version, ..(*settings.keks[0]).clone() });
    });
    harness.fake_vault(0).key = Some(key_with_version_count(2));
    store(&harness);
    harness.fake_vault(0).stored.as_mut().unwrap().versions.pop_last();
    harness
}

async fn expect_held_back(harness: &Harness) {
    assert!(harness.encrypt_v2().await.unwrap().ciphertext.starts_with(b"kube:v1:"));
    assert_eq!((harness.status_version().as_str(), harness.healthz().as_str()), ("v1", "ok"));
    let finding = &harness.keyring.findings()[0];
    assert_eq!(finding.diagnosis.kind, ProblemKind::VersionNotStored, "{}", finding.text);
    assert!(finding.text.contains("`vault write -f transit/keys/kube/rotate`"), "{}", finding.text);
}

fn expect_healthy(harness: &Harness, version: &str) {
    assert_eq!(harness.status_version(), version);
    assert_eq!(problem_text(harness, "kek kube"), None);
}

fn comparisons(harness: &Harness) -> usize {
    harness.fake_vault(0).batches.iter().filter(|(operation, _)| *operation == "compare").count()
}

#[tokio::test(start_paused = true)]
async fn a_repeated_rotation_ends_the_hold() {
    let harness = fail_rotation().await;
    harness.fakes[0].rotate();
    store(&harness);
    harness.wait_seconds(READ_SECONDS).await;
    expect_healthy(&harness, "v2");
    harness.wait_seconds(ACTIVATION_SECONDS).await;
    expect_healthy(&harness, "v3");
}

#[tokio::test(start_paused = true)]
async fn a_second_failed_rotation_is_held_back_too() {
    let harness = fail_rotation().await;
    let stored = harness.fake_vault(0).stored.take();
    harness.fakes[0].rotate();
    harness.wait_seconds(READ_SECONDS).await;
    expect_healthy(&harness, "v1");

    harness.fake_vault(0).stored = stored;
    harness.wait_seconds(ACTIVATION_SECONDS).await;
    expect_held_back(&harness).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_daemon_does_not_activate_the_version() {
    expect_held_back(&start_after_failed_rotation(None)).await;
}

#[tokio::test(start_paused = true)]
async fn a_pinned_version_does_not_encrypt() {
    let harness = start_after_failed_rotation(Some(2));
    harness.encrypt_v2().await.unwrap_err();
    assert!(problem_text(&harness, "kek kube").unwrap().contains("a rotation has failed"));
}

#[tokio::test(start_paused = true)]
async fn the_proof_outlasts_the_standby_a_restart_and_a_reload() {
    let harness = fail_rotation().await;
    silence_standby(&harness);
    let restarted = harness.restart();
    restarted.wait_seconds(ACTIVATION_SECONDS).await;
    expect_held_back(&restarted).await;
    expect_held_back(&restarted.reload(restarted.settings.clone())).await;
}

#[tokio::test(start_paused = true)]
async fn the_proof_also_holds_while_the_key_cannot_be_read() {
    let harness = fail_rotation().await;
    harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
    let mut harness = harness.restart();
    harness.encrypt(EncryptCaller::V1).await.unwrap_err();

    let pinned = KekSettings { pinned_version: Some(2), ..(*harness.settings.keks[0]).clone() };
    harness.settings.keks[0] = Arc::new(pinned);
    harness.restart().keyring.status().unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_silent_standby_does_not_delay_a_repeated_rotation() {
    let harness = fail_rotation().await;
    silence_standby(&harness);
    harness.fakes[0].rotate();
    harness.wait_seconds(ACTIVATION_SECONDS).await;
    expect_healthy(&harness, "v3");
}

#[tokio::test(start_paused = true)]
async fn the_minimum_version_overrides_the_hold() {
    let harness = fail_rotation().await;
    harness.fake_vault(0).key.as_mut().unwrap().min_encryption_version = 2;
    assert!(harness.encrypt_v2().await.unwrap().ciphertext.starts_with(b"kube:v2:"));
    expect_healthy(&harness, "v2");
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_the_version_is_only_a_warning() {
    let harness = fail_rotation().await;
    lose_latest_version(&harness);
    harness.wait_seconds(READ_SECONDS).await;
    let finding = &harness.keyring.findings()[0];
    assert_eq!(finding.diagnosis.kind, ProblemKind::PendingVersionLost, "{}", finding.text);
    assert_eq!(harness.keyring.primary().to_stored().record.unstored, None);
}

#[tokio::test(start_paused = true)]
async fn one_comparison_proves_nothing() {
    let harness = start_after_failed_rotation(None);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(comparisons(&harness), 1);
    store(&harness);
    harness.wait_seconds(1).await;
    expect_healthy(&harness, "v2");
}

#[tokio::test(start_paused = true)]
async fn a_standby_with_another_key_proves_nothing() {
    let harness = Harness::start(&["kube"], |_| ());
    recreate_key(&harness);
    store(&harness);
    harness.fake_vault(0).key = Some(key_with_version_count(2));
    harness.wait_seconds(1).await;
    expect_healthy(&harness, "v2");
}

#[tokio::test(start_paused = true)]
async fn a_stored_version_is_compared_once() {
    let harness = Harness::start(&["kube"], |_| ());
    store(&harness);
    harness.wait_seconds(600).await;
    assert_eq!(comparisons(&harness), 0);

    harness.fakes[0].rotate();
    store(&harness);
    harness.wait_seconds(600).await;
    let harness = harness.restart();
    harness.wait_seconds(600).await;
    expect_healthy(&harness, "v2");
    assert_eq!(comparisons(&harness), 1);
}
