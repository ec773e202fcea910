//! Tests for Decrypt.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::problem_text;
use crate::config::settings::WriteFormat;
use crate::keyring::fake::{Harness, call_deadline, dek_seed, key_with_version_count};
use crate::keyring::{DecryptHints, DecryptPurpose, KeyringError};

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
    // Builds the ciphertext of the KEK at `index` in the bare format, which does not name its KEK.
    let bare = |index: usize| {
        let payload = [vec![index as u8; 12], vec![7; 32], vec![index as u8; 16]].concat();
        let payload = STANDARD.encode(payload);
        format!("vault:v1:{payload}").into_bytes()
    };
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
