//! Tests for activating a new key version.

use crate::keyring::EncryptCaller;
use crate::keyring::fake::Harness;

#[tokio::test(start_paused = true)]
async fn new_version_encrypts_after_the_activation_delay() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    let reported = harness.keyring.status().unwrap().key_id;
    harness.fakes[0].rotate();
    harness.wait_seconds(59).await;
    assert_eq!(harness.status_version(), "v1");
    harness.wait_seconds(1).await;
    assert_eq!((harness.status_version().as_str(), harness.healthz().as_str()), ("v2", "ok"));

    // A caller that received the old version from Status keeps using it for as long as that version
    // is allowed to encrypt.
    let caller = EncryptCaller::V2 { reported: Some(reported.clone()) };
    assert_eq!(harness.encrypt(caller.clone()).await.unwrap().key_id, reported);
    harness.fake_vault(0).key.as_mut().unwrap().min_encryption_version = 2;
    let encrypted = harness.encrypt(caller).await.unwrap();
    assert!(encrypted.ciphertext.starts_with(b"kube:v2:"));
}

#[tokio::test(start_paused = true)]
async fn raising_the_minimum_version_does_not_fail_calls() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fakes[0].rotate();
    harness.wait_seconds(25).await;
    harness.fake_vault(0).key.as_mut().unwrap().min_decryption_version = 2;
    assert!(harness.encrypt_v2().await.unwrap().ciphertext.starts_with(b"kube:v2:"));
    assert_eq!((harness.status_version().as_str(), harness.healthz().as_str()), ("v2", "ok"));
}
