//! Tests for replacing the keyring when the configuration is reloaded.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{V2, start_protected};
use crate::clock::Deadline;
use crate::config::settings::{KekSettings, KeyringSettings};
use crate::health::findings::Level;
use crate::keyring::fake::{Harness, call_deadline, dek_seed, key_with_version_count};
use crate::keyring::{EncryptCaller, Keyring, KeyringError};
use crate::transit::{KeyMetadata, VaultRefusal};

#[tokio::test(start_paused = true)]
async fn encrypt_uses_the_reported_key_across_a_reload() {
    let old = Harness::start_and_wait(&["old", "new"]).await;
    let reported = old.keyring.status().unwrap().key_id;
    let mut next = Harness::start(&["new", "old"], |_| ());
    next.fakes.clone_from(&old.fakes.iter().rev().cloned().collect());
    let next = next.restart();
    next.wait_seconds(1).await;
    let caller = EncryptCaller::V2 { reported: Some(reported.clone()) };
    assert_eq!(next.encrypt(caller).await.unwrap().key_id, reported);
    assert!(next.encrypt_v2().await.unwrap().key_id.as_str().starts_with("new:v1:"));
}

#[tokio::test(start_paused = true)]
async fn in_flight_call_can_still_refresh_metadata() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fakes[0].rotate();
    harness.wait_seconds(25).await;
    harness.fake_vault(0).key.as_mut().unwrap().min_decryption_version = 2;

    // After a reload, the in-flight call is the only owner of the previous keyring.
    let keyring = Arc::clone(&harness.keyring);
    drop(harness);
    let encrypted = keyring.encrypt(&dek_seed(), V2, call_deadline()).await.unwrap();
    assert!(encrypted.ciphertext.starts_with(b"kube:v2:"));
}

#[tokio::test(start_paused = true)]
async fn unchanged_kek_is_still_refreshed() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    let next = Keyring::new(harness.settings.clone(), harness.keyring.keks.to_vec());
    let transit = Arc::clone(&harness.fakes[0]);
    drop(harness);
    transit.rotate();
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert!(next.status().unwrap().key_id.as_str().starts_with("kube:v2:"));
}

#[tokio::test(start_paused = true)]
async fn restore_from_backup_is_reported_as_a_missing_version() {
    let harness = Harness::start(&["kube"], |_| ());
    harness.fake_vault(0).key = Some(key_with_version_count(2));
    harness.wait_seconds(1).await;
    let mut older = key_with_version_count(2);
    older.latest_version = 1;
    older.versions.remove(&2);
    harness.fake_vault(0).key = Some(older);
    let reloaded = harness.restart(); // like a restart, a reload passes on the stored record
    let deadline = Deadline::after(Duration::from_secs(15));
    let error =
        reloaded.keyring.wait_until_ready(|_| true, deadline).await.remove(0).1.unwrap_err();
    assert!(matches!(error, KeyringError::VersionMissing { version: 2, .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn waits_for_a_policy_that_is_written_late() {
    let harness = Harness::start(&["kube"], |_| ());
    harness.fake_vault(0).encrypt_error = Some(VaultRefusal::PolicyDenied);
    let deadline = Deadline::after(Duration::from_secs(15));
    let write_policy = async {
        harness.wait_seconds(2).await;
        harness.fake_vault(0).encrypt_error = None;
    };
    let (mut ready, ()) =
        tokio::join!(harness.keyring.wait_until_ready(|_| true, deadline), write_policy);
    ready.remove(0).1.unwrap();
}

#[tokio::test(start_paused = true)]
async fn rejected_configuration_keeps_the_local_keys() {
    let harness = start_protected().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    let mut settings = harness.settings.clone();
    settings.rotation.refresh = Duration::from_secs(30);
    let rejected = harness.reload(settings);
    harness.fake_vault(0).decrypt_error = Some(VaultRefusal::PolicyDenied);
    rejected.wait_seconds(50).await;
    drop(rejected);
    assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
}

#[tokio::test(start_paused = true)]
async fn reload_during_an_outage_keeps_the_local_keys() {
    let harness = start_protected().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).is_down = true;
    let mut settings = harness.settings.clone();
    settings.rotation.refresh = Duration::from_secs(30);
    let reloaded = harness.reload(settings);
    reloaded.wait_seconds(5).await;
    assert_eq!(reloaded.healthz(), "ok");
    let again = reloaded.encrypt_v2().await.unwrap();
    assert_eq!(again.key_id, encrypted.key_id);
    assert_eq!(reloaded.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
}

#[tokio::test(start_paused = true)]
async fn different_transit_key_does_not_inherit_local_keys() {
    let harness = start_protected().await;
    let kek = KekSettings { transit_key: "other".into(), ..(*harness.settings.keks[0]).clone() };
    let settings = KeyringSettings { keks: vec![Arc::new(kek)], ..harness.settings.clone() };
    harness.fake_vault(0).key_material = 99; // another key, created in the same second
    let reloaded = harness.reload(settings);
    let encrypted = reloaded.encrypt_v2().await.unwrap();
    assert_eq!(reloaded.other_daemon().decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
}

#[tokio::test(start_paused = true)]
async fn only_the_primary_kek_must_be_able_to_encrypt() {
    for (name, is_ready) in [("primary", false), ("old", true)] {
        let harness = Harness::start(&["primary", "old"], |_| ());
        for index in 0..2 {
            harness.fake_vault(index).encrypt_error = Some(VaultRefusal::PolicyDenied);
        }
        let results =
            harness.keyring.wait_until_ready(|kek| kek.as_str() == name, call_deadline()).await;
        assert_eq!(results.len(), 1);
        assert_eq!(results[0].1.is_ok(), is_ready, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_kek_that_only_decrypts_may_be_an_rsa_key() {
    for (key_type, soft_deleted, is_ready) in
        [("rsa-2048", false, true), ("rsa-2048", true, false), ("aes256-cbc", false, false)]
    {
        let harness = Harness::start(&["primary", "old"], |_| ());
        harness.fake_vault(1).key = Some(KeyMetadata {
            key_type: key_type.into(),
            soft_deleted,
            ..key_with_version_count(1)
        });
        let (kek, result) =
            harness.keyring.wait_until_ready(|_| true, call_deadline()).await.remove(1);
        assert_eq!(result.is_ok(), is_ready, "{key_type}");
        assert_eq!(kek.finding().level, if is_ready { Level::Ok } else { Level::Error });
    }
}

#[tokio::test(start_paused = true)]
async fn a_conclusive_readiness_check_is_not_retried() {
    for key in [Some(key_with_version_count(1)), None] {
        let harness = Harness::start(&["kube"], |_| ());
        harness.fake_vault(0).key = key;
        let started = Instant::now();
        harness.keyring.wait_until_ready(|_| true, call_deadline()).await;
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
}
