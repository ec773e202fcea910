//! Tests for the default intervals, and for an activation delay of several hours.

use std::time::Duration;

use super::{HOUR, outage_finding_text, problem_text, recreate_key};
use crate::config::Sources;
use crate::config::load::load_without_file_checks;
use crate::keyring::EncryptCaller;
use crate::keyring::fake::{Harness, call_deadline, dek_seed};
use crate::transit::VaultRefusal;

const DEFAULTS: &str = "";
const LONG_DELAY: &str = "rotation: { activationDelay: 3h }";

/// Two minutes, less the 10% of jitter that unit tests do not have.
const REPORT_SECONDS: u64 = 108;

/// Starts a daemon from a minimal configuration file with the additional `settings`.
async fn start(is_protected: bool, settings: &str) -> Harness {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("vault-plugin.yaml");
    let text = format!(
        "keyNames: [kube]\naddr: https://v:8200\ntokenFile: /t\n\
         outage: {{ enabled: {is_protected}, stateKeyFile: /nowhere/state-key }}\n{settings}"
    );
    std::fs::write(&file, text).unwrap();
    let sources = Sources { file: Some(file), ..Sources::default() };
    let loaded = load_without_file_checks(&sources).unwrap();
    let harness = Harness::start(&["kube"], |keyring| *keyring = loaded.settings.keyring);
    harness.wait_seconds(1).await;
    harness
}

/// Starts three daemons that read the key at different times. The last one has just read it.
async fn start_three(is_protected: bool, settings: &str) -> [Harness; 3] {
    let first = start(is_protected, settings).await;
    first.wait_seconds(20).await;
    let second = first.other_daemon();
    first.wait_seconds(20).await;
    let third = first.other_daemon();
    first.wait_seconds(1).await;
    [first, second, third]
}

fn rotate_in_an_emergency(harness: &Harness) {
    harness.fakes[0].rotate();
    let mut vault = harness.fake_vault(0);
    let key = vault.key.as_mut().unwrap();
    key.min_encryption_version = key.latest_version;
}

#[tokio::test(start_paused = true)]
async fn an_idle_day_stays_within_the_request_budget() {
    let harness = start(true, DEFAULTS).await;
    harness.fakes[0].rotate();
    harness.wait_seconds(24 * HOUR).await;
    let requests = harness.fake_vault(0).batches.len();
    assert!(requests <= 3_400, "{requests} requests");
}

#[tokio::test(start_paused = true)]
async fn a_failed_derivation_is_retried_before_the_next_refresh() {
    let harness = start(true, DEFAULTS).await.restart();
    harness.fake_vault(0).unavailable_operation = Some("hmac");
    harness.wait_seconds(6).await;
    harness.encrypt_v2().await.unwrap_err();

    harness.fake_vault(0).unavailable_operation = None;
    harness.wait_seconds(6).await;
    harness.encrypt_v2().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_new_primary_key_works_soon_after_its_creation() {
    for is_protected in [false, true] {
        for seconds_without_key in 61..72 {
            let harness = start(is_protected, DEFAULTS).await.other_daemon();
            let key = harness.fake_vault(0).key.take();
            harness.wait_seconds(seconds_without_key).await;
            harness.encrypt(EncryptCaller::V1).await.unwrap_err();

            harness.fake_vault(0).key = key;
            harness.wait_seconds(6).await;
            assert_eq!(harness.healthz(), "ok");
            harness.encrypt(EncryptCaller::V1).await.unwrap();
            harness.encrypt_v2().await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn other_missing_keys_are_read_at_the_regular_interval() {
    let harness = Harness::start(&["deleted", "never-seen"], |settings| {
        settings.rotation.refresh = Duration::from_secs(60);
    });
    harness.fake_vault(1).key = None;
    harness.wait_seconds(1).await;
    harness.fake_vault(0).key = None;
    harness.wait_seconds(600).await;

    for fake in &harness.fakes {
        let before = fake.request_count();
        harness.wait_seconds(HOUR).await;
        assert_eq!(fake.request_count() - before, 60);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_key_is_reported_within_two_minutes() {
    for is_protected in [false, true] {
        let daemons = start_three(is_protected, DEFAULTS).await;
        recreate_key(&daemons[0]);
        daemons[0].wait_seconds(REPORT_SECONDS).await;
        for daemon in &daemons {
            assert!(daemon.keyring.primary().is_replaced());
            daemon.keyring.status().unwrap_err();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_denial_is_reported_within_two_minutes() {
    for (is_protected, subject) in [(false, "status"), (true, "outage protection kube")] {
        let daemons = start_three(is_protected, DEFAULTS).await;
        assert_eq!(problem_text(&daemons[0], subject), None);
        daemons[0].fake_vault(0).decrypt_error = Some(VaultRefusal::PolicyDenied);
        daemons[0].wait_seconds(REPORT_SECONDS).await;
        for daemon in &daemons {
            assert!(problem_text(daemon, subject).is_some(), "{subject}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn all_daemons_switch_in_the_same_second() {
    for is_protected in [false, true] {
        let daemons = start_three(is_protected, DEFAULTS).await;
        daemons[0].fakes[0].rotate();
        let delay = daemons[0].settings.rotation.activation_delay.as_secs();
        for (seconds, version) in [(delay - 1, "v1"), (1, "v2")] {
            daemons[0].wait_seconds(seconds).await;
            assert_eq!(daemons.each_ref().map(Harness::status_version), [version; 3]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn new_and_restarted_daemons_agree_while_several_versions_are_pending() {
    // The first version is also younger than the delay.
    let [running, stopped, _] = start_three(true, LONG_DELAY).await;
    for _ in 0..2 {
        running.fakes[0].rotate();
        running.wait_seconds(HOUR).await;
    }
    let others = [running.other_daemon(), stopped.restart()];

    for (seconds, version) in [(1, "v1"), (HOUR, "v2"), (HOUR, "v3")] {
        running.wait_seconds(seconds).await;
        assert_eq!(running.status_version(), version);
        for daemon in &others {
            assert_eq!(daemon.keyring.status().unwrap(), running.keyring.status().unwrap());
            assert!(outage_finding_text(daemon).starts_with("ready"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_minimum_version_overrides_the_delay_without_failing_a_call() {
    for is_protected in [false, true] {
        let daemons = start_three(is_protected, LONG_DELAY).await;
        daemons[0].fake_vault(0).latency = Duration::from_millis(50);
        daemons[0].fakes[0].rotate();
        rotate_in_an_emergency(&daemons[0]);

        let end = tokio::time::Instant::now() + Duration::from_secs(60);
        while tokio::time::Instant::now() < end {
            // The last daemon stays idle.
            for daemon in &daemons[..2] {
                let status = daemon.keyring.status().unwrap();
                assert_eq!(status.healthz, "ok");
                let caller = EncryptCaller::V2 { reported: Some(status.key_id) };
                let encrypted = daemon.encrypt(caller).await.unwrap();
                assert_eq!(daemons[0].decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        let new_daemon = daemons[0].other_daemon();
        new_daemon.wait_seconds(1).await;
        assert_eq!(new_daemon.status_version(), "v3");
        for daemon in &daemons {
            assert_eq!(daemon.keyring.status().unwrap(), new_daemon.keyring.status().unwrap());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_self_test_applies_the_minimum_version_immediately() {
    for is_protected in [false, true] {
        let harness = start(is_protected, LONG_DELAY).await;
        rotate_in_an_emergency(&harness);
        harness.keyring.primary().self_test(call_deadline()).await.unwrap();
        assert_eq!(harness.status_version(), "v2");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_scheduled_rotation_becomes_overdue() {
    let harness = start(false, LONG_DELAY).await;
    let kek = harness.keyring.primary();
    let hours = |duration: Option<Duration>| duration.unwrap().as_secs() / HOUR;
    harness.wait_seconds(5 * HOUR).await;
    assert_eq!(hours(kek.snapshot().version_age), 6);
    assert_eq!(hours(kek.snapshot().rotation_overdue), 0);

    harness.fake_vault(0).key.as_mut().unwrap().auto_rotate_period = 2 * HOUR;
    harness.keyring.refresh(call_deadline()).await;
    assert_eq!(hours(kek.snapshot().rotation_overdue), 6 - 2 - 3);

    harness.fakes[0].rotate();
    harness.wait_seconds(2 * HOUR).await;
    assert_eq!(hours(kek.snapshot().rotation_overdue), 0, "the new version is pending");

    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(2 * HOUR).await;
    assert_eq!(hours(kek.snapshot().rotation_overdue), 1, "the new version was not activated");
}
