//! Tests for key versions that Vault no longer decrypts because they were archived or trimmed.

use super::{
    HOUR, archive_versions_before, problem_text, rotate_and_wait, start_protected,
    start_with_state_key,
};
use crate::keyring::fake::{Harness, dek_seed, key_with_version_count};
use crate::transit::VaultRefusal;

/// Version 1 is trimmed and version 2 is archived.
#[tokio::test(start_paused = true)]
async fn explains_archived_and_trimmed_versions_separately() {
    let harness = Harness::start(&["kube"], |_| ());
    harness.fake_vault(0).key = Some(key_with_version_count(3));
    harness.wait_seconds(30).await;
    {
        let mut vault = harness.fake_vault(0);
        let key = vault.key.as_mut().unwrap();
        key.versions.retain(|number, _| *number == 3);
        key.min_decryption_version = 3;
        key.min_available_version = 2;
    }
    harness.wait_seconds(30).await;
    assert_eq!(problem_text(&harness, "kek kube"), None);
    harness.decrypt(b"kube:v1:AAEC").await.unwrap_err();
    harness.decrypt(b"kube:v2:AAEC").await.unwrap_err();
    let text = problem_text(&harness, "kek kube").unwrap();
    assert!(text.contains("needs v1, but this key version was trimmed"), "{text}");
    let advice = "; v2, but this key version is below min_decryption_version; lower it with \
                  `vault write transit/keys/kube/config";
    assert!(text.contains(advice), "{text}");
}

/// The key is rotated, and version 1 is archived before any object has been re-encrypted.
#[tokio::test(start_paused = true)]
async fn reports_an_archived_version_that_is_still_needed() {
    let harness = start_protected().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fakes[0].rotate();
    harness.wait_seconds(120).await;
    harness.decrypt(&encrypted.ciphertext).await.unwrap(); // `reencrypt` reads it
    let before = harness.fake_vault(0).key.clone();
    archive_versions_before(&harness, 2);
    harness.wait_seconds(120).await;
    assert_eq!(
        problem_text(&harness, "kek kube"),
        None,
        "the version has not been needed since it was archived"
    );

    let assert_needed = |text: &Option<String>, expected: &str| {
        let text = text.as_deref().unwrap_or_default();
        assert!(
            text.contains("; kube-apiserver needs v1, but ") && text.contains(expected),
            "{text}"
        );
    };
    assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    assert_needed(&problem_text(&harness, "kek kube"), "remain readable for another 11h ");
    harness.wait_seconds(12 * HOUR).await;
    harness.decrypt(&encrypted.ciphertext).await.unwrap_err();
    assert_needed(&problem_text(&harness, "kek kube"), "config min_decryption_version=");

    let harness = harness.restart();
    harness.wait_seconds(5).await;
    assert_needed(&problem_text(&harness, "kek kube"), "Do not restart kube-apiserver");
    let kek = &harness.keyring.keks[0];
    kek.retire(&kek.lost_key_ids());
    assert_eq!(problem_text(&harness, "kek kube"), None);
    harness.decrypt(&encrypted.ciphertext).await.unwrap_err();
    assert_needed(&problem_text(&harness, "kek kube"), "Do not restart kube-apiserver");

    harness.fake_vault(0).key = before;
    harness.wait_seconds(30).await;
    assert_eq!(problem_text(&harness, "kek kube"), None, "the version decrypts again");
}

/// While the daemon is down, the key is rotated and version 1 is archived. The daemon then starts
/// before Vault does.
#[tokio::test(start_paused = true)]
async fn reports_writes_with_an_archived_version() {
    let (harness, _state_key) = start_with_state_key().await;
    harness.fake_vault(0).is_down = true;
    let harness = harness.restart();
    harness.wait_seconds(5).await;
    assert!(harness.encrypt_v2().await.unwrap().ciphertext.starts_with(b"kube:v1:"));

    harness.fake_vault(0).key = Some(key_with_version_count(3));
    archive_versions_before(&harness, 3);
    harness.fake_vault(0).is_down = false;
    harness.wait_seconds(15).await;
    let reported = problem_text(&harness, "kek kube").unwrap();
    assert!(
        reported.contains("needs v1, but ") && reported.contains("remain readable for another"),
        "{reported}"
    );
}

#[tokio::test(start_paused = true)]
async fn decrypt_distinguishes_a_trimmed_version_from_an_archived_one() {
    let harness = Harness::start(&["kube"], |_| ());
    harness.fake_vault(0).key = Some(key_with_version_count(3));
    archive_versions_before(&harness, 3);
    harness.fake_vault(0).key.as_mut().unwrap().min_available_version = 2;
    harness.wait_seconds(1).await;
    for (ciphertext, refusal) in
        [(b"kube:v1:AAEC", VaultRefusal::Trimmed), (b"kube:v2:AAEC", VaultRefusal::TooOld)]
    {
        assert_eq!(harness.decrypt(ciphertext).await.unwrap_err().refusal(), Some(&refusal));
    }
}

#[tokio::test(start_paused = true)]
async fn reports_a_version_that_was_needed_before_the_daemon_saw_it_archived() {
    for is_down in [false, true] {
        let harness = Harness::start_and_wait(&["kube"]).await;
        let encrypted = harness.encrypt_v2().await.unwrap();
        rotate_and_wait(&harness).await;
        harness.fake_vault(0).is_down = is_down;
        harness.wait_seconds(30).await;
        archive_versions_before(&harness, 2);
        harness.decrypt(&encrypted.ciphertext).await.unwrap_err();
        harness.fake_vault(0).is_down = false;
        harness.wait_seconds(30).await;
        assert_eq!(harness.keyring.primary().lost_key_ids(), [encrypted.key_id.as_str()]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_local_key_of_an_archived_version_is_not_retested_like_a_lost_one() {
    let harness = start_protected().await;
    rotate_and_wait(&harness).await;
    archive_versions_before(&harness, 2);
    harness.wait_seconds(60).await;
    harness.fake_vault(0).decrypt_count = 0;
    harness.wait_seconds(54).await;
    assert_eq!(harness.fake_vault(0).decrypt_count, 2, "one test for each local key");
}
