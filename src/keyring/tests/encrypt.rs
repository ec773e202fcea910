//! Tests for Encrypt, including the verification of new ciphertexts.

use std::time::Duration;

use tokio::time::Instant;

use super::{V2, recreate_key, set_key_type};
use crate::config::settings::WriteFormat;
use crate::keyring::fake::{Harness, call_deadline, dek_seed};
use crate::keyring::local_key::LocalKey;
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
        (vec!["root", "update"], false),
        (vec!["deny"], false),
    ] {
        let harness = Harness::start(&["kube"], |_| ());
        harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
        harness.fake_vault(0).capabilities.clone_from(&capabilities);
        harness.wait_seconds(1).await;
        let encrypted = harness.encrypt(EncryptCaller::V1).await;
        assert_eq!(encrypted.is_ok(), works, "{capabilities:?}");
        let blames_create = format!("{encrypted:?}").contains("grants create but not read");
        assert_eq!(blames_create, !works && capabilities != ["deny"], "{capabilities:?}");
        assert!(harness.fake_vault(0).encrypt_versions.iter().all(Option::is_none));
        assert!(matches!(harness.encrypt_v2().await, Err(KeyringError::NotReady { .. })));
    }
}

#[tokio::test(start_paused = true)]
async fn the_advice_to_grant_read_access_ends_once_the_policy_allows_the_read() {
    let harness = Harness::start(&["kube"], |_| ());
    {
        let mut vault = harness.fake_vault(0);
        vault.key = None;
        vault.capabilities = vec!["create", "update"];
    }
    for (metadata_error, blames_policy) in [(Some(VaultRefusal::PolicyDenied), true), (None, false)]
    {
        harness.fake_vault(0).metadata_error = metadata_error;
        harness.wait_seconds(60).await;
        let error = harness.encrypt(EncryptCaller::V1).await.unwrap_err().to_string();
        assert_eq!(error.contains("grants create but not read"), blames_policy, "{error}");
    }
    assert!(harness.fake_vault(0).encrypt_versions.is_empty());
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

#[tokio::test(start_paused = true)]
async fn rejects_a_plaintext_that_looks_like_a_local_key() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    let plaintext = LocalKey::derive(&dek_seed()).to_plaintext();
    let error = harness.keyring.encrypt(&plaintext, V2, call_deadline()).await.unwrap_err();
    assert!(matches!(error, KeyringError::LocalKey), "{error}");
}

#[tokio::test(start_paused = true)]
async fn accepts_the_longest_ciphertext_that_decrypt_accepts() {
    let harness = Harness::start_and_wait(&["abc"]).await;
    let plaintext = Plaintext::new(vec![1; 49_118]);
    let encrypted =
        harness.keyring.encrypt(&plaintext, EncryptCaller::V1, call_deadline()).await.unwrap();
    assert_eq!(encrypted.ciphertext.len(), 65_535);
    assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), plaintext);
}

#[tokio::test(start_paused = true)]
async fn an_outage_during_verification_fails_the_call_but_not_status() {
    for operation in ["read", "decrypt"] {
        let harness = Harness::start_and_wait(&["kube"]).await;
        harness.fake_vault(0).unavailable_operation = Some(operation);
        assert!(harness.encrypt_v2().await.unwrap_err().is_outage(), "{operation}");
        assert_eq!(harness.healthz(), "ok");
    }
}

#[tokio::test(start_paused = true)]
async fn a_denied_verification_fails_status_immediately() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).decrypt_error = Some(VaultRefusal::PolicyDenied);
    harness.encrypt_v2().await.unwrap_err();
    assert_ne!(harness.healthz(), "ok");
}

#[tokio::test(start_paused = true)]
async fn verification_waits_a_limited_time_for_the_active_node() {
    // The wait is four times the latency, at least 250 ms, and at most half of the remaining time.
    for (latency_ms, wait_ms) in [(10, 250), (100, 400), (600, 1_200)] {
        let harness = Harness::start_and_wait(&["kube"]).await;
        harness.fake_vault(0).latency = Duration::from_millis(latency_ms);
        harness.fake_vault(0).active_node_latency = Some(Duration::from_secs(60));
        let started = Instant::now();
        harness.encrypt_v2().await.unwrap();
        assert_eq!(started.elapsed(), Duration::from_millis(2 * latency_ms + wait_ms));
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_response_from_the_active_node_counts_unless_it_is_an_outage() {
    for (is_leaderless, total_ms) in [(false, 550), (true, 600)] {
        let harness = Harness::start_and_wait(&["kube"]).await;
        harness.fake_vault(0).latency = Duration::from_millis(100);
        harness.fake_vault(0).active_node_latency = Some(Duration::from_millis(450));
        harness.fake_vault(0).is_leaderless = is_leaderless;
        let started = Instant::now();
        harness.encrypt_v2().await.unwrap();
        assert_eq!(started.elapsed(), Duration::from_millis(total_ms));
    }
}

#[tokio::test(start_paused = true)]
async fn an_unlisted_version_fails_verification_only_on_the_active_node() {
    for is_leaderless in [false, true] {
        let harness = Harness::start_and_wait(&["kube"]).await;
        harness.fake_vault(0).key.as_mut().unwrap().versions.clear();
        harness.fake_vault(0).is_leaderless = is_leaderless;
        assert_eq!(harness.encrypt_v2().await.is_ok(), is_leaderless);
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_call_waits_for_vault_to_start() {
    let harness = Harness::start(&["kube"], |_| ());
    harness.fake_vault(0).is_down = true;
    let start_vault = async {
        harness.wait_seconds(2).await;
        harness.fake_vault(0).is_down = false;
    };
    let (result, ()) = tokio::join!(harness.encrypt_v2(), start_vault);
    result.unwrap();
}

#[tokio::test(start_paused = true)]
async fn does_not_wait_for_the_metadata_of_a_missing_or_replaced_key() {
    let missing = Harness::start(&["kube"], |_| ());
    missing.fake_vault(0).key = None;
    let replaced = Harness::start_and_wait(&["kube"]).await;
    recreate_key(&replaced);
    replaced.wait_seconds(30).await;
    for harness in [missing, replaced] {
        let started = Instant::now();
        harness.encrypt_v2().await.unwrap_err();
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn v1_without_read_access_does_not_use_a_key_that_is_known_to_be_unusable() {
    let harness = Harness::start(&["kube"], |_| ());
    set_key_type(&harness, "aes256-cbc");
    harness.wait_seconds(1).await;
    harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
    harness.wait_seconds(30).await;
    harness.encrypt(EncryptCaller::V1).await.unwrap_err();
}
