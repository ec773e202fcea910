//! Tests for activating a new key version.

use std::sync::Arc;
use std::time::Duration;

use super::{archive_versions_before, problem_text, rotate_and_wait, start_with_state_key};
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
async fn observing_a_due_version_does_not_activate_it() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    let keyring = &harness.keyring;
    let recorded_version = || keyring.primary().to_stored().record.active;
    harness.fakes[0].rotate();
    // An Encrypt call postpones the next self-test, which would also activate the version.
    harness.wait_seconds(30).await;
    harness.encrypt_v2().await.unwrap();
    harness.wait_seconds(30).await;

    let snapshot = keyring.primary().snapshot();
    assert_eq!((snapshot.last_active_version, snapshot.next_version), (Some(2), None));
    assert!(keyring.findings()[0].text.starts_with("kube:v2:"));
    assert_eq!(keyring.status_finding().text, "ok");
    assert_eq!(recorded_version(), Some(1));

    assert_eq!(harness.status_version(), "v2");
    assert_eq!(recorded_version(), Some(2));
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

#[tokio::test(start_paused = true)]
async fn a_minimum_version_from_a_standby_stops_the_local_key() {
    let (harness, _state_key) = start_with_state_key().await;
    let caller = EncryptCaller::V2 { reported: Some(harness.keyring.status().unwrap().key_id) };
    harness.fakes[0].rotate();
    harness.fake_vault(0).key.as_mut().unwrap().min_encryption_version = 2;
    harness.fake_vault(0).is_leaderless = true;
    harness.wait_seconds(30).await;
    harness.encrypt(caller).await.unwrap_err();

    harness.fake_vault(0).is_leaderless = false;
    harness.wait_seconds(30).await;
    assert!(harness.encrypt_v2().await.unwrap().ciphertext.starts_with(b"kube:v2:"));
}

#[tokio::test(start_paused = true)]
async fn the_minimum_version_applies_while_a_planted_loss_is_suspected() {
    let (harness, _state_key) = start_with_state_key().await;
    let mut stored = harness.keyring.primary().to_stored();
    std::sync::Arc::make_mut(&mut stored.record.versions).insert(9, crate::clock::UnixSeconds(1));
    harness.fakes[0].rotate();
    harness.fake_vault(0).key.as_mut().unwrap().min_encryption_version = 2;
    let restarted = harness.other_daemon();
    restarted.keyring.primary().restore(stored);
    restarted.encrypt_v2().await.unwrap_err();
    assert!(restarted.healthz().contains("no longer allows v1"), "{}", restarted.healthz());
}

#[tokio::test(start_paused = true)]
async fn a_suspected_clone_only_delays_a_new_version() {
    let running = Harness::start_and_wait(&["kube"]).await;
    running.fakes[0].rotate();
    running.wait_seconds(25).await;
    running.fake_vault(0).is_clone_suspected = true;
    let daemons = [running.other_daemon(), running.reload(running.settings.clone()), running];

    for (is_suspected, version) in [(true, "v1"), (false, "v2")] {
        daemons[0].fake_vault(0).is_clone_suspected = is_suspected;
        daemons[0].wait_seconds(60).await;
        for daemon in &daemons {
            assert_eq!(daemon.status_version(), version);
            assert_eq!(problem_text(daemon, "kek kube"), None);
            daemon.encrypt_v2().await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_confirmed_clone_holds_back_a_version_that_is_already_due() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fakes[0].rotate();
    harness.wait_seconds(25).await;
    // Stale metadata keeps version 1 active beyond the activation delay.
    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(60).await;
    harness.fake_vault(0).is_down = false;
    harness.fake_vault(0).has_cloned_cluster = true;
    harness.wait_seconds(30).await;
    assert_eq!(harness.status_version(), "v1");
}

#[tokio::test(start_paused = true)]
async fn a_pinned_version_overrides_the_delay_and_a_clone_until_it_is_unpinned() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fakes[0].rotate();
    harness.wait_seconds(25).await;
    let mut settings = harness.settings.clone();
    Arc::make_mut(&mut settings.keks[0]).pinned_version = Some(2);
    harness.fake_vault(0).has_cloned_cluster = true;
    let pinned = harness.reload(settings);
    pinned.wait_seconds(1).await;
    assert_eq!(pinned.status_version(), "v2");
    assert_eq!(pinned.reload(harness.settings.clone()).status_version(), "v1");
}

#[tokio::test(start_paused = true)]
async fn a_pending_version_is_announced_unless_another_is_pinned() {
    for (pinned, next) in [(None, Some((2, Duration::from_secs(35)))), (Some(1), None)] {
        let harness = Harness::start(&["kube"], |settings| {
            Arc::make_mut(&mut settings.keks[0]).pinned_version = pinned
        });
        harness.fakes[0].rotate();
        harness.wait_seconds(25).await;
        assert_eq!(harness.keyring.primary().snapshot().next_version, next);
    }
}

#[tokio::test(start_paused = true)]
async fn a_version_that_a_standby_has_archived_stops_encrypting() {
    let (harness, _state_key) = start_with_state_key().await;
    harness.fakes[0].rotate();
    archive_versions_before(&harness, 2);
    harness.fake_vault(0).is_leaderless = true;
    harness.wait_seconds(30).await;
    harness.encrypt_v2().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn only_the_first_fetch_bypasses_a_slow_active_node() {
    let harness = Harness::start(&["kube"], |_| ());
    harness.fake_vault(0).active_node_latency = Some(Duration::from_secs(2));
    harness.wait_seconds(1).await;
    assert_eq!(harness.status_version(), "v1");
    rotate_and_wait(&harness).await;
    assert_eq!(harness.status_version(), "v2");
}
