//! Tests that every lost version is reported, and keeps its local key, until its loss has ended.

use std::sync::Arc;
use std::time::Duration;

use super::{
    HOUR, lose_latest_version, outage_finding_text, rotate_and_wait, start_protected,
    start_with_state_key,
};
use crate::health::findings::{Finding, Level};
use crate::keyring::EncryptCaller;
use crate::keyring::fake::{Harness, call_deadline, dek_seed};
use crate::transit::VaultRefusal;

/// Longer than `outage.maxAge`.
const EXPIRY_SECONDS: u64 = 13 * HOUR;

fn kek_finding(harness: &Harness) -> Finding {
    harness.keyring.findings().swap_remove(0)
}

/// Rotates the key, and returns a ciphertext of the new version.
async fn encrypt_with_new_version(harness: &Harness) -> Vec<u8> {
    rotate_and_wait(harness).await;
    harness.encrypt_v2().await.unwrap().ciphertext
}

/// Reloads with an activation delay of three days, and rotates the key.
async fn add_pending_version(harness: Harness) -> Harness {
    let mut settings = harness.settings.clone();
    settings.rotation.activation_delay = Duration::from_secs(72 * HOUR);
    let reloaded = harness.reload(settings);
    rotate_and_wait(&reloaded).await;
    reloaded
}

async fn restore_backup(harness: &Harness, lost_versions: usize) {
    for _ in 0..lost_versions {
        lose_latest_version(harness);
    }
    harness.wait_seconds(30).await;
}

#[tokio::test(start_paused = true)]
async fn a_moved_mount_does_not_end_the_loss_of_a_version() {
    let harness = start_protected().await;
    let ciphertext = encrypt_with_new_version(&harness).await;
    restore_backup(&harness, 1).await;

    harness.fake_vault(0).metadata_error = Some(VaultRefusal::Misconfigured("no mount".into()));
    harness.wait_seconds(30).await;
    assert!(harness.keyring.primary().is_replaced());
    harness.fake_vault(0).metadata_error = None;
    harness.wait_seconds(EXPIRY_SECONDS).await;

    assert_eq!(harness.decrypt(&ciphertext).await.unwrap(), dek_seed());
    assert!(kek_finding(&harness).text.contains("version v2 is lost"));
}

#[tokio::test(start_paused = true)]
async fn retiring_one_lost_version_keeps_the_other() {
    let harness = start_protected().await;
    let ciphertext = encrypt_with_new_version(&harness).await;
    let harness = add_pending_version(harness).await;
    restore_backup(&harness, 2).await;
    let mut lost = harness.keyring.primary().lost_key_ids();
    assert_eq!(lost.len(), 2);

    harness.keyring.primary().retire(&lost.split_off(1));
    harness.wait_seconds(EXPIRY_SECONDS).await;
    assert_eq!(harness.keyring.primary().lost_key_ids(), lost);
    assert_eq!(harness.decrypt(&ciphertext).await.unwrap(), dek_seed());

    harness.keyring.primary().retire(&lost);
    harness.wait_seconds(30).await;
    assert_eq!(kek_finding(&harness).level, Level::Ok);
    harness.decrypt(&ciphertext).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_second_restore_adds_to_the_lost_versions() {
    let harness = start_protected().await;
    rotate_and_wait(&harness).await;
    rotate_and_wait(&harness).await;
    restore_backup(&harness, 1).await;
    restore_backup(&harness, 1).await;
    assert!(kek_finding(&harness).text.contains("versions v2, v3 are lost"));
}

#[tokio::test(start_paused = true)]
async fn neither_a_suspected_loss_nor_an_outage_hides_a_lost_version() {
    let harness = start_protected().await;
    rotate_and_wait(&harness).await;
    restore_backup(&harness, 1).await;

    harness.fake_vault(0).key = None;
    harness.keyring.refresh(call_deadline()).await;
    harness.fake_vault(0).is_down = true;
    assert!(kek_finding(&harness).text.contains("version v2 is lost"));

    let restarted = harness.restart();
    restarted.wait_seconds(30).await;
    assert!(kek_finding(&restarted).text.contains("version v2 is lost"));
}

#[tokio::test(start_paused = true)]
async fn an_expired_last_copy_decrypts_after_a_restart_while_vault_hangs() {
    let (harness, _state_key) = start_with_state_key().await;
    let ciphertext = encrypt_with_new_version(&harness).await;
    restore_backup(&harness, 1).await;
    harness.wait_seconds(EXPIRY_SECONDS).await;

    harness.fake_vault(0).latency = Duration::from_secs(HOUR);
    assert_eq!(harness.restart().decrypt(&ciphertext).await.unwrap(), dek_seed());
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_a_pending_version_is_a_warning() {
    let harness = add_pending_version(start_protected().await).await;
    restore_backup(&harness, 1).await;
    // The warning does not become an error when the version would have been activated.
    harness.wait_seconds(73 * HOUR).await;

    let kek = harness.keyring.primary();
    let finding = kek_finding(&harness);
    assert_eq!(finding.level, Level::Warning, "{finding}");
    assert!(finding.text.contains("`vault-kms-proxy scan --verify`"), "{finding}");
    assert!(finding.text.contains(&kek.lost_key_ids()[0]), "{finding}");
    assert!(!kek.finding().diagnosis.kind.is_loss());
    assert!(!kek.snapshot().can_replace_state_key);
}

/// The other node has a short activation delay, so it uses the version that is pending on this one.
#[tokio::test(start_paused = true)]
async fn a_lost_pending_version_keeps_only_its_own_local_key() {
    let writer = start_protected().await;
    let of_v1 = writer.encrypt_v2().await.unwrap().ciphertext;
    let harness = add_pending_version(writer.other_daemon()).await;
    let of_v2 = writer.encrypt_v2().await.unwrap().ciphertext;
    restore_backup(&harness, 1).await;
    assert!(outage_finding_text(&harness).contains("local keys of v1, v2;"));

    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(EXPIRY_SECONDS).await;
    harness.decrypt(&of_v1).await.unwrap_err();
    assert_eq!(harness.decrypt(&of_v2).await.unwrap(), dek_seed());
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_a_pending_version_is_an_error_if_an_object_needs_it() {
    for is_protected in [true, false] {
        for is_read_before_the_loss in [true, false] {
            let writer = match is_protected {
                true => start_protected().await,
                false => Harness::start_and_wait(&["kube"]).await,
            };
            let harness = add_pending_version(writer.other_daemon()).await;
            let ciphertext = writer.encrypt_v2().await.unwrap().ciphertext;
            if is_read_before_the_loss {
                harness.decrypt(&ciphertext).await.unwrap();
                restore_backup(&harness, 1).await;
            } else {
                restore_backup(&harness, 1).await;
                assert_eq!(kek_finding(&harness).level, Level::Warning);
                assert_eq!(harness.decrypt(&ciphertext).await.is_ok(), is_protected);
            }
            assert_eq!(kek_finding(&harness).level, Level::Error);
            assert!(harness.keyring.primary().finding().diagnosis.kind.is_loss());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn using_a_new_version_with_the_same_number_keeps_the_loss_a_warning() {
    let harness = add_pending_version(start_protected().await).await;
    restore_backup(&harness, 1).await;
    harness.fakes[0].rotate();
    harness.wait_seconds(73 * HOUR).await;
    assert_eq!(harness.status_version(), "v2");

    let ciphertext = harness.encrypt_v2().await.unwrap().ciphertext;
    harness.decrypt(&ciphertext).await.unwrap();
    assert_eq!(kek_finding(&harness).level, Level::Warning);
}

#[tokio::test(start_paused = true)]
async fn a_version_that_encrypts_before_its_activation_time_is_not_pending() {
    for is_pinned in [true, false] {
        let mut harness = add_pending_version(start_protected().await).await;
        if is_pinned {
            let mut settings = harness.settings.clone();
            Arc::make_mut(&mut settings.keks[0]).pinned_version = Some(2);
            harness = harness.reload(settings);
        } else {
            harness.fake_vault(0).key.as_mut().unwrap().min_encryption_version = 2;
        }
        harness.wait_seconds(30).await;
        assert_eq!(harness.status_version(), "v2");

        harness.fake_vault(0).key.as_mut().unwrap().min_encryption_version = 0;
        restore_backup(&harness, 1).await;
        assert!(harness.keyring.primary().finding().diagnosis.kind.is_loss(), "{is_pinned}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_version_that_encrypts_without_metadata_is_not_pending() {
    let (protected, _state_key) = start_with_state_key().await;
    let mut pinned = add_pending_version(protected).await;
    Arc::make_mut(&mut pinned.settings.keks[0]).pinned_version = Some(2);
    let unprotected = add_pending_version(Harness::start_and_wait(&["kube"]).await).await;

    for harness in [pinned, unprotected] {
        harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
        let harness = harness.restart();
        let encrypted = harness.encrypt(EncryptCaller::V1).await.unwrap();
        assert!(encrypted.ciphertext.starts_with(b"kube:v2:"));

        harness.fake_vault(0).metadata_error = None;
        restore_backup(&harness, 1).await;
        assert!(harness.keyring.primary().finding().diagnosis.kind.is_loss());
    }
}

/// Other nodes may have activated the version while this one could not reach Vault.
#[tokio::test(start_paused = true)]
async fn an_unused_version_is_not_pending_after_its_activation_time() {
    let harness = add_pending_version(Harness::start_and_wait(&["kube"]).await).await;
    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(73 * HOUR).await;
    harness.fake_vault(0).is_down = false;
    restore_backup(&harness, 1).await;
    assert_eq!(kek_finding(&harness).level, Level::Error);
}
