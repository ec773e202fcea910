//! Tests for Encrypt, including the verification of new ciphertexts.

use std::time::Duration;

use tokio::time::Instant;

use super::V2;
use crate::config::settings::WriteFormat;
use crate::keyring::fake::{Harness, call_deadline, dek_seed};
use crate::keyring::{EncryptCaller, KEK_ANNOTATION, KeyringError};
use crate::secret::Plaintext;
use crate::transit::VaultRefusal;

#[tokio::test(start_paused = true)]
async fn round_trips_and_identifies_the_key() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    assert!(encrypted.ciphertext.starts_with(b"kube:v1:"));
    let status = harness.keyring.status().unwrap();
    assert_eq!((status.healthz.as_str(), status.key_id), ("ok", encrypted.key_id));
    assert_eq!(encrypted.annotations[KEK_ANNOTATION], b"kube");
    assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    assert!(harness.encrypt(EncryptCaller::V1).await.unwrap().annotations.is_empty());
}

#[tokio::test(start_paused = true)]
async fn rejects_empty_and_oversized_values() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    // The nonzero lengths give ciphertexts just below and just above the limit of each KMS version.
    for (length, caller, fits) in [
        (0, EncryptCaller::V1, false),
        (0, V2, false),
        (49_115, EncryptCaller::V1, true),
        (49_120, EncryptCaller::V1, false),
        (734, V2, true),
        (737, V2, false),
    ] {
        let plaintext = Plaintext::new(vec![1; length]);
        match harness.keyring.encrypt(&plaintext, caller, call_deadline()).await {
            Ok(_) => assert!(fits, "{length}"),
            Err(KeyringError::InvalidPlaintext(_)) => assert!(!fits, "{length}"),
            Err(other) => panic!("{length}: {other}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn verifies_every_new_ciphertext() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    let before = harness.fake_vault(0).decrypt_count;
    for caller in [V2, V2, EncryptCaller::V1, EncryptCaller::V1] {
        harness.encrypt(caller).await.unwrap();
    }
    assert_eq!(harness.fake_vault(0).decrypt_count, before + 4);
}

#[tokio::test(start_paused = true)]
async fn discards_a_ciphertext_that_fails_verification() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).corrupts_plaintext = true;
    let error = harness.encrypt_v2().await.unwrap_err();
    assert!(matches!(error, KeyringError::VerificationFailed { .. }), "{error}");
    assert!(harness.healthz().contains("decrypts to a different value"), "{}", harness.healthz());
    assert!(harness.encrypt(EncryptCaller::V1).await.is_err());

    harness.fake_vault(0).corrupts_plaintext = false;
    harness.encrypt(EncryptCaller::V1).await.unwrap();
    assert_eq!(harness.healthz(), "ok");
}

#[tokio::test(start_paused = true)]
async fn writes_the_bare_format_when_configured() {
    let harness = Harness::start(&["kube"], |settings| settings.write_format = WriteFormat::Vault);
    assert!(harness.encrypt_v2().await.unwrap().ciphertext.starts_with(b"vault:v1:"));
}

#[tokio::test(start_paused = true)]
async fn requires_key_metadata() {
    let harness = Harness::start(&["kube"], |_| ());
    harness.fake_vault(0).is_down = true;
    let error = harness.encrypt(EncryptCaller::V1).await.unwrap_err();
    assert!(matches!(error, KeyringError::NotReady { .. }), "{error}");

    // If the policy grants `create`, an encrypt request would create the missing key, so the daemon
    // must not send one.
    {
        let mut vault = harness.fake_vault(0);
        vault.is_down = false;
        vault.key = None;
        vault.capabilities = vec!["create", "update"];
    }
    harness.wait_seconds(30).await;
    let error = harness.encrypt(EncryptCaller::V1).await.unwrap_err().to_string();
    assert!(
        error.contains("restore the key from a backup. Create it only if it never existed"),
        "{error}"
    );
    assert!(harness.fake_vault(0).encrypt_versions.is_empty());
}

#[tokio::test(start_paused = true)]
async fn v1_works_without_read_access_unless_it_could_create_the_key() {
    for (capabilities, works) in [
        (vec!["update"], true),
        (vec!["create", "update"], false),
        (vec!["root"], false),
        (vec!["deny"], false),
    ] {
        let harness = Harness::start(&["kube"], |_| ());
        harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
        harness.fake_vault(0).capabilities.clone_from(&capabilities);
        harness.wait_seconds(1).await;
        let encrypted = harness.encrypt(EncryptCaller::V1).await;
        assert_eq!(encrypted.is_ok(), works, "{capabilities:?}");
        assert!(harness.fake_vault(0).encrypt_versions.iter().all(Option::is_none));
        assert!(matches!(harness.encrypt_v2().await, Err(KeyringError::NotReady { .. })));
    }
}

#[tokio::test(start_paused = true)]
async fn v1_without_read_access_does_not_wait_for_metadata() {
    let harness = Harness::start(&["kube"], |_| ());
    harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
    harness.wait_seconds(1).await;
    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(10).await;
    harness.fake_vault(0).is_down = false;
    let started = Instant::now();
    harness.encrypt(EncryptCaller::V1).await.unwrap();
    assert!(started.elapsed() < Duration::from_millis(100), "{:?}", started.elapsed());
}
