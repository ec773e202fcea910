//! Tests for Decrypt.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::{HOUR, problem_text, set_key_type};
use crate::config::settings::{KekName, WriteFormat};
use crate::keyring::fake::{Harness, call_deadline, dek_seed, key_with_version_count};
use crate::keyring::{DecryptHints, DecryptPurpose, KeyringError};
use crate::transit::VaultRefusal;

/// Builds the ciphertext of the KEK at `index` in the bare format, which does not name its KEK.
fn bare(index: u8) -> Vec<u8> {
    let payload = [vec![index; 12], vec![7; 32], vec![index; 16]].concat();
    format!("vault:v1:{}", STANDARD.encode(payload)).into_bytes()
}

/// Vault is restored from a backup, so version 2 is gone from the active node but not from the
/// standbys.
#[tokio::test(start_paused = true)]
async fn verification_uses_the_active_node() {
    for format in [WriteFormat::Named, WriteFormat::Vault] {
        let harness = Harness::start(&["kube"], |settings| settings.write_format = format);
        harness.fake_vault(0).key = Some(key_with_version_count(2));
        harness.wait_seconds(30).await;
        let ciphertext = harness.encrypt_v2().await.unwrap().ciphertext;
        harness.fake_vault(0).key = Some(key_with_version_count(1));
        harness.fake_vault(0).standby = Some(key_with_version_count(2));
        for (purpose, fails) in [(DecryptPurpose::Serve, false), (DecryptPurpose::Verify, true)] {
            let hints = DecryptHints { purpose, ..DecryptHints::default() };
            let result = harness.keyring.decrypt(&ciphertext, &hints, call_deadline()).await;
            assert_eq!(result.is_err(), fails, "{format:?}: {result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn tries_every_kek_for_a_bare_ciphertext() {
    let harness = Harness::start_and_wait(&["a", "b", "c"]).await;
    for index in 0..3 {
        assert_eq!(harness.decrypt(&bare(index)).await.unwrap(), dek_seed(), "{index}");
    }
    assert!(harness.keyring.keks.iter().all(|kek| kek.time_since_last_decrypt().is_some()));
    let error = harness.decrypt(&bare(9)).await.unwrap_err();
    assert!(matches!(error, KeyringError::NoMatchingKek(_)), "{error}");
    let reported = problem_text(&harness, "decrypt").unwrap();
    assert!(reported.starts_with("1 request"), "{reported}");

    // If one KEK is unresponsive, the others are still tried. If they all fail, the result is
    // inconclusive, because the unresponsive KEK might be the right one.
    harness.fake_vault(0).latency = Duration::from_secs(60);
    assert_eq!(harness.decrypt(&bare(2)).await.unwrap(), dek_seed());
    let error = harness.decrypt(&bare(9)).await.unwrap_err();
    assert!(matches!(error, KeyringError::DecryptInconclusive(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn reports_undecryptable_ciphertexts() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    assert_eq!(problem_text(&harness, "decrypt"), None);
    // The first ciphertext names an unconfigured KEK. The second came from different key material.
    for ciphertext in [&b"lost:v1:AAEC"[..], b"kube:v1:CQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQ=="] {
        harness.decrypt(ciphertext).await.unwrap_err();
    }
    let reported = problem_text(&harness, "decrypt").unwrap();
    assert!(reported.starts_with("2 requests failed") && reported.contains("KEK `kube`"));
    harness.wait_seconds(3_600).await;
    assert_eq!(problem_text(&harness, "decrypt"), None);
}

#[tokio::test(start_paused = true)]
async fn the_count_of_undecryptable_ciphertexts_restarts_after_an_hour() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    for (seconds, count) in [(0, "1 "), (HOUR - 1, "2 "), (HOUR, "1 ")] {
        harness.wait_seconds(seconds).await;
        harness.decrypt(&bare(9)).await.unwrap_err();
        assert!(problem_text(&harness, "decrypt").unwrap().starts_with(count), "{seconds}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wrong_key_and_an_outage_are_reported_separately() {
    for is_down in [false, true] {
        let harness = Harness::start_and_wait(&["kube"]).await;
        harness.fake_vault(0).is_down = is_down;
        for _ in 0..3 {
            harness.decrypt(&bare(9)).await.unwrap_err();
        }
        assert_eq!(harness.keyring.recent_calls.finding(false).is_some(), is_down);
        assert_eq!(problem_text(&harness, "decrypt").is_none(), is_down);
    }
}

#[tokio::test(start_paused = true)]
async fn verification_is_not_recorded_as_a_call() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.verify(&encrypted.ciphertext).await.unwrap();
    harness.verify(&bare(0)).await.unwrap();
    harness.verify(&bare(9)).await.unwrap_err();
    assert_eq!(harness.keyring.primary().time_since_last_decrypt(), None);
    assert_eq!(problem_text(&harness, "decrypt"), None);
}

#[tokio::test(start_paused = true)]
async fn an_unresponsive_kek_leaves_all_remaining_time_to_the_last_one() {
    let harness = Harness::start_and_wait(&["a", "b"]).await;
    harness.fake_vault(0).latency = Duration::from_secs(60);
    harness.fake_vault(1).latency = Duration::from_millis(1_700);
    assert_eq!(harness.decrypt(&bare(1)).await.unwrap(), dek_seed());
}

#[tokio::test(start_paused = true)]
async fn the_legacy_key_is_tried_first_and_only_once() {
    let legacy_key = KekName::try_new("b").ok();
    let harness = Harness::start(&["a", "b"], |settings| settings.legacy_key = legacy_key);
    let candidates = harness.keyring.candidate_keks(None);
    let names: Vec<_> = candidates.iter().map(|kek| kek.name().as_str()).collect();
    assert_eq!(names, ["b", "a"]);
}

#[tokio::test(start_paused = true)]
async fn a_bare_ciphertext_is_not_sent_to_a_key_that_could_return_a_wrong_plaintext() {
    for (key_type, is_authenticated) in
        [("aes256-cbc", false), ("external-key", false), ("external-key", true), ("rsa-2048", true)]
    {
        let harness = Harness::start(&["kube"], |_| ());
        set_key_type(&harness, key_type);
        harness.fake_vault(0).is_authenticated = is_authenticated;
        harness.wait_seconds(1).await;
        assert_eq!(harness.decrypt(&bare(0)).await.is_ok(), is_authenticated, "{key_type}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_single_kek_is_returned_unchanged() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    let error = harness.decrypt(&bare(9)).await.unwrap_err();
    assert_eq!(error.refusal(), Some(&VaultRefusal::WrongKey));
}
