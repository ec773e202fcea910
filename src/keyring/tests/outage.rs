//! Tests for outage protection: when local keys may encrypt and decrypt. Both terms are explained
//! in [`crate::keyring::outage`].

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{
    HOUR, V2, outage_finding_text, recreate_key, rotate_and_wait, set_key_type, start_protected,
};
use crate::config::settings::KekName;
use crate::keyring::fake::{Harness, call_deadline, dek_seed, key_with_version_count};
use crate::keyring::{EncryptCaller, Encrypted, KeyringError, local_key};
use crate::secret::Plaintext;
use crate::transit::{TransitKey as _, VaultRefusal};

/// Returns the number of encrypt and decrypt requests that Vault has received.
fn vault_request_counts(harness: &Harness) -> (usize, usize) {
    let vault = harness.fake_vault(0);
    (vault.encrypt_versions.len(), vault.decrypt_count)
}

fn is_local(encrypted: &Encrypted) -> bool {
    encrypted.ciphertext.starts_with(b"kube:v1:local2:")
        || encrypted.ciphertext.starts_with(b"kube:v2:local2:")
}

#[tokio::test(start_paused = true)]
async fn local_key_works_without_vault() {
    let harness = start_protected().await;
    let other = harness.other_daemon();
    other.wait_seconds(5).await;
    let requests_before = vault_request_counts(&harness);
    let mut responses = Vec::new();
    for caller in [EncryptCaller::V1, V2] {
        responses.push(harness.encrypt(caller).await.unwrap());
    }
    harness.fake_vault(0).is_down = true;
    responses.push(harness.encrypt_v2().await.unwrap());
    for encrypted in &responses {
        assert!(is_local(encrypted) && encrypted.annotations.is_empty());
        assert_eq!(encrypted.key_id, harness.keyring.status().unwrap().key_id);
        for daemon in [&harness, &other] {
            assert_eq!(daemon.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
        }
    }
    assert_eq!(vault_request_counts(&harness), requests_before);

    harness.wait_seconds(11 * HOUR).await;
    assert_eq!(harness.healthz(), "ok");
    assert!(
        outage_finding_text(&harness).starts_with("local keys encrypt and decrypt without Vault"),
        "{}",
        outage_finding_text(&harness)
    );
    let last = harness.encrypt_v2().await.unwrap();
    harness.wait_seconds(HOUR).await;
    assert!(
        harness.healthz().contains("Vault could not serve the request"),
        "{}",
        harness.healthz()
    );
    harness.encrypt_v2().await.unwrap_err();
    harness.decrypt(&last.ciphertext).await.unwrap_err();

    harness.fake_vault(0).is_down = false;
    harness.wait_seconds(15).await;
    assert!(outage_finding_text(&harness).starts_with("ready, with the local keys of v1;"));
    let mut unprotected = harness.other_daemon();
    unprotected.settings.outage = None;
    let unprotected = unprotected.other_daemon();
    assert_eq!(unprotected.decrypt(&last.ciphertext).await.unwrap(), dek_seed());
    assert_ne!(
        unprotected.encrypt_v2().await.unwrap().key_id,
        last.key_id,
        "disabling protection changes the key_id"
    );
}

/// The delay gives the operator time to fix a policy that was overwritten by mistake.
#[tokio::test(start_paused = true)]
async fn denied_local_key_is_erased_after_15_minutes() {
    let harness = start_protected().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).decrypt_error = Some(VaultRefusal::PolicyDenied);
    harness.wait_seconds(70).await;
    harness.fake_vault(0).decrypt_error = None;
    harness.wait_seconds(15).await;
    assert!(
        outage_finding_text(&harness).starts_with("ready"),
        "a fixed policy is detected quickly"
    );

    harness.fake_vault(0).decrypt_error = Some(VaultRefusal::PolicyDenied);
    harness.wait_seconds(14 * 60).await;
    assert!(
        outage_finding_text(&harness).contains("it will be erased in "),
        "{}",
        outage_finding_text(&harness)
    );
    assert!(is_local(&harness.encrypt_v2().await.unwrap()));
    assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    harness.wait_seconds(3 * 60).await;
    harness.fake_vault(0).is_down = true;
    harness.encrypt_v2().await.unwrap_err();
    harness.decrypt(&encrypted.ciphertext).await.unwrap_err();
    harness.fake_vault(0).is_down = false;
    harness.fake_vault(0).decrypt_error = None;
    harness.wait_seconds(30).await;
    assert_eq!(harness.encrypt_v2().await.unwrap().key_id, encrypted.key_id);
}

#[tokio::test(start_paused = true)]
async fn local_key_of_an_archived_version_only_decrypts() {
    let harness = start_protected().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).decrypt_error = Some(VaultRefusal::TooOld);
    harness.wait_seconds(61).await;
    harness.encrypt_v2().await.unwrap_err();
    assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    harness.wait_seconds(12 * HOUR).await;
    harness.decrypt(&encrypted.ciphertext).await.unwrap_err();
}

/// The local key may be the only remaining way to decrypt some objects.
#[tokio::test(start_paused = true)]
async fn local_key_keeps_decrypting_while_a_loss_is_reported() {
    let harness = start_protected().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    recreate_key(&harness);
    harness.wait_seconds(30).await; // the loss is confirmed, but the local key is not retested yet
    for is_down in [true, false] {
        harness.fake_vault(0).is_down = is_down;
        harness.wait_seconds(13 * HOUR).await;
        harness.encrypt_v2().await.unwrap_err();
        assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    }
}

#[tokio::test(start_paused = true)]
async fn status_is_unhealthy_while_a_local_key_is_missing() {
    let harness = start_protected().await;
    harness.fake_vault(0).unavailable_operation = Some("hmac");
    let harness = harness.restart();
    harness.wait_seconds(5).await;
    harness.encrypt_v2().await.unwrap_err();
    assert!(harness.healthz().contains("not been able to derive it since the restart"));

    harness.fake_vault(0).unavailable_operation = None;
    harness.wait_seconds(30).await;
    assert_eq!(harness.healthz(), "ok");
    assert!(is_local(&harness.encrypt_v2().await.unwrap()));
}

/// The fake always knows its cluster ID. With a real Vault, health checks time out after 2 seconds,
/// so the read of the key must also decrypt the canary, and fails before the derivation does.
#[tokio::test(start_paused = true)]
async fn a_slow_vault_supplies_the_local_key_after_a_restart() {
    for latency in [Duration::from_secs(2), Duration::from_millis(3_500)] {
        let harness = start_protected().await;
        let encrypted = harness.encrypt_v2().await.unwrap();
        harness.fake_vault(0).latency = latency;
        let harness = harness.restart();
        harness.wait_seconds(60).await;
        assert_eq!(harness.healthz(), "ok", "{latency:?}");
        assert_eq!(harness.encrypt_v2().await.unwrap().key_id, encrypted.key_id);
        assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_derivation_that_gets_no_response_is_reported_and_repeated() {
    let harness = start_protected().await;
    harness.fake_vault(0).silent_operation = Some("encrypt");
    let harness = harness.restart();
    harness.wait_seconds(harness.settings.status_grace.as_secs()).await;
    harness.encrypt_v2().await.unwrap_err();
    assert_ne!(harness.healthz(), "ok");
    assert!(outage_finding_text(&harness).starts_with("not protected"));

    harness.fake_vault(0).silent_operation = None;
    harness.wait_seconds(30).await;
    assert!(is_local(&harness.encrypt_v2().await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn falls_back_to_vault_if_derivation_is_denied() {
    let harness = start_protected().await;
    harness.fake_vault(0).hmac_error = Some(VaultRefusal::PolicyDenied);
    harness.fakes[0].rotate();
    harness.wait_seconds(120).await;
    assert_eq!(harness.status_version(), "v2");
    assert!(
        outage_finding_text(&harness).starts_with("not protected, because there is no local key"),
        "{}",
        outage_finding_text(&harness)
    );
    let encrypted = harness.encrypt_v2().await.unwrap();
    assert!(!is_local(&encrypted));
    assert_eq!(encrypted.key_id, harness.keyring.status().unwrap().key_id);

    harness.fake_vault(0).hmac_error = None;
    harness.wait_seconds(60).await;
    let local = harness.encrypt_v2().await.unwrap();
    assert!(is_local(&local) && local.key_id != encrypted.key_id);
}

#[tokio::test(start_paused = true)]
async fn does_not_activate_a_new_version_during_an_outage() {
    let harness = start_protected().await;
    harness.fakes[0].rotate();
    harness.wait_seconds(40).await; // other daemons may not have seen the new version yet
    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(HOUR).await;
    assert_eq!((harness.status_version().as_str(), harness.healthz().as_str()), ("v1", "ok"));

    harness.fake_vault(0).is_down = false;
    harness.wait_seconds(60).await;
    assert_eq!(harness.status_version(), "v2");
}

#[tokio::test(start_paused = true)]
async fn decrypt_never_returns_a_local_key() {
    let harness = start_protected().await;
    let encrypted = String::from_utf8(harness.encrypt_v2().await.unwrap().ciphertext).unwrap();
    // Extract the wrapped local key, and submit it as an ordinary Vault ciphertext.
    let wrapped = encrypted.split(':').nth(3).unwrap();
    for text in [format!("kube:v1:{wrapped}"), format!("vault:v1:{wrapped}")] {
        let error = harness.decrypt(text.as_bytes()).await.unwrap_err();
        assert!(matches!(error, KeyringError::LocalKey), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn caches_the_local_key_of_another_node() {
    let harness = start_protected().await;
    let key = local_key::LocalKey::derive(&Plaintext::new(vec![9; 32]));
    let wrapped =
        harness.fakes[0].encrypt(&key.to_plaintext(), Some(1), call_deadline()).await.unwrap();
    let encrypt =
        || key.encrypt(&KekName::try_new("kube").unwrap(), &wrapped, &dek_seed()).unwrap();
    assert_eq!(harness.decrypt(encrypt().as_str().as_bytes()).await.unwrap(), dek_seed());
    assert!(outage_finding_text(&harness).starts_with("ready, with the local keys of v1, v1;"));

    harness.fake_vault(0).is_down = true;
    assert_eq!(harness.decrypt(encrypt().as_str().as_bytes()).await.unwrap(), dek_seed());
}

#[tokio::test(start_paused = true)]
async fn recreated_key_stops_local_encryption_within_a_minute() {
    let harness = start_protected().await;

    // Vault has no active node to confirm that the key was replaced.
    harness.fake_vault(0).is_leaderless = true;
    harness.fake_vault(0).key_material = 99;
    harness.wait_seconds(62).await;
    harness.encrypt_v2().await.unwrap_err();

    // The active node lists this key version, so a new local key is derived.
    harness.fake_vault(0).is_leaderless = false;
    harness.wait_seconds(15).await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    assert_eq!(harness.other_daemon().decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
}

#[tokio::test(start_paused = true)]
async fn explains_why_an_expired_local_key_was_erased() {
    let harness = start_protected().await;
    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(13 * HOUR).await;
    let error = harness.encrypt_v2().await.unwrap_err().to_string();
    for text in [outage_finding_text(&harness), error] {
        let reason =
            "no local key. It was erased because Vault has not confirmed it within outage.maxAge";
        assert!(text.contains(reason), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn encrypt_uses_the_encrypter_that_status_reported() {
    let protected = start_protected().await;
    let unprotected = Harness::start_and_wait(&["kube"]).await;
    for reporter in [&protected, &unprotected] {
        let key_id = reporter.keyring.status().unwrap().key_id;
        let caller = EncryptCaller::V2 { reported: Some(key_id.clone()) };
        assert_eq!(protected.encrypt(caller).await.unwrap().key_id, key_id);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_do_not_wait_once_the_local_keys_are_derived() {
    let harness = start_protected().await;
    let started = Instant::now();
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.decrypt(&encrypted.ciphertext).await.unwrap();
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn only_v1_without_read_access_falls_back_to_vault_for_a_missing_local_key() {
    for (capabilities, falls_back) in [(vec!["update"], true), (vec!["create", "update"], false)] {
        let harness = start_protected().await.restart();
        harness.fake_vault(0).unavailable_operation = Some("hmac");
        harness.wait_seconds(1).await;
        harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
        harness.fake_vault(0).capabilities = capabilities;
        harness.wait_seconds(30).await;
        harness.encrypt_v2().await.unwrap_err();
        assert_eq!(harness.encrypt(EncryptCaller::V1).await.is_ok(), falls_back);
    }
}

#[tokio::test(start_paused = true)]
async fn v1_without_read_access_does_not_fall_back_to_a_replaced_key() {
    let harness = start_protected().await;
    harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
    recreate_key(&harness);
    harness.wait_seconds(60).await;
    harness.encrypt(EncryptCaller::V1).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn falls_back_to_vault_if_derivation_is_denied_after_a_restart() {
    let harness = start_protected().await.restart();
    harness.fake_vault(0).hmac_error = Some(VaultRefusal::PolicyDenied);
    assert!(!is_local(&harness.encrypt_v2().await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn only_verification_requires_the_active_node_to_unwrap_the_local_key() {
    let protected = start_protected().await;
    let encrypted = protected.encrypt_v2().await.unwrap();
    for harness in [protected, Harness::start_and_wait(&["kube"]).await] {
        harness.fake_vault(0).standby = Some(key_with_version_count(1));
        harness.fake_vault(0).key = None;
        harness.decrypt(&encrypted.ciphertext).await.unwrap();
        harness.verify(&encrypted.ciphertext).await.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn the_local_key_of_an_old_version_is_neither_derived_nor_cached_by_verification() {
    let harness = start_protected().await;
    let mut ciphertexts = Vec::new();
    for _ in 0..2 {
        ciphertexts.push(harness.encrypt_v2().await.unwrap().ciphertext);
        rotate_and_wait(&harness).await;
    }
    let other = harness.other_daemon();
    other.wait_seconds(1).await;
    other.verify(&ciphertexts[0]).await.unwrap();
    other.fake_vault(0).is_down = true;
    other.decrypt(&ciphertexts[0]).await.unwrap_err();
    other.decrypt(&ciphertexts[1]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_first_local_key_is_derived_without_an_active_node() {
    let harness = start_protected().await.restart();
    harness.fake_vault(0).is_leaderless = true;
    assert!(is_local(&harness.encrypt_v2().await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn no_local_key_is_derived_from_a_version_that_cannot_be_checked() {
    let changes: [fn(&Harness); 3] = [
        recreate_key,
        |harness| harness.fake_vault(0).is_down = true,
        |harness| harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied),
    ];
    for change in changes {
        let harness = start_protected().await.restart();
        harness.fake_vault(0).unavailable_operation = Some("hmac");
        harness.wait_seconds(1).await;
        harness.fake_vault(0).batches.clear();
        change(&harness);
        harness.wait_seconds(30).await;
        assert!(harness.fake_vault(0).batches.iter().all(|(operation, _)| *operation != "hmac"));
    }
}

#[tokio::test(start_paused = true)]
async fn local_keys_are_derived_from_the_pinned_version_onward() {
    for (minimum, count) in [(0, 4), (2, 3)] {
        let outage = start_protected().await.settings.outage;
        let harness = Harness::start(&["kube"], |settings| {
            settings.outage = outage;
            Arc::make_mut(&mut settings.keks[0]).pinned_version = Some(1);
        });
        harness.fake_vault(0).key = Some(key_with_version_count(4));
        harness.fake_vault(0).key.as_mut().unwrap().min_encryption_version = minimum;
        harness.wait_seconds(1).await;
        let stored = serde_json::to_value(harness.keyring.primary().to_stored()).unwrap();
        assert_eq!(stored["sealed_keys"].as_array().unwrap().len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn an_object_whose_local_key_is_not_kept_needs_vault() {
    let writer = start_protected().await;
    let mut ciphertexts = Vec::new();
    for _ in 0..105 {
        ciphertexts.push(writer.encrypt_v2().await.unwrap().ciphertext);
        writer.fakes[0].rotate();
        writer.wait_seconds(200).await;
    }

    let reader = writer.other_daemon();
    reader.wait_seconds(5).await;
    let has_needed_vault =
        || reader.keyring.primary().snapshot().protection.unwrap().has_needed_vault;
    for (count, ciphertext) in ciphertexts.iter().enumerate() {
        reader.decrypt(ciphertext).await.unwrap();
        assert!(count > 90 || !has_needed_vault(), "{count}");
    }
    assert!(has_needed_vault());
}

#[tokio::test(start_paused = true)]
async fn the_local_key_of_another_node_does_not_count_as_a_self_test() {
    let writer = start_protected().await;
    let encrypted = writer.encrypt_v2().await.unwrap();
    set_key_type(&writer, "aes256-cbc");
    let reader = writer.other_daemon();
    reader.decrypt(&encrypted.ciphertext).await.unwrap();
    reader.wait_seconds(60).await;
    assert_eq!(reader.keyring.primary().time_since_last_success(), None);
}

#[tokio::test(start_paused = true)]
async fn decrypt_does_not_wait_for_local_keys_while_protection_is_disabled() {
    let encrypted = start_protected().await.encrypt_v2().await.unwrap();
    let harness = Harness::start(&["kube"], |_| ());
    harness.fake_vault(0).active_node_latency = Some(Duration::from_secs(60));
    let started = Instant::now();
    harness.decrypt(&encrypted.ciphertext).await.unwrap();
    assert_eq!(started.elapsed(), Duration::ZERO);
}
