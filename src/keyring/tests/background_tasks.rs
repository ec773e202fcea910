//! Tests for when the background tasks send requests to Vault.
//!
//! Some tests observe the second KEK, because it has no self-test that also reads the metadata.

use std::sync::Arc;
use std::time::Duration;

use super::{recreate_key, start_protected};
use crate::keyring::fake::{FakeVault, Harness, call_deadline, key_with_version_count};
use crate::transit::VaultRefusal;

type Change = fn(&mut FakeVault);

/// Returns the seconds between the last two requests for `operation`.
fn last_interval(vault: &FakeVault, operation: &str) -> u64 {
    let mut batches = vault.batches.iter().rev().filter(|(name, _)| *name == operation);
    let (_, last) = batches.next().unwrap();
    let (_, previous) = batches.next().unwrap();
    last.duration_since(*previous).as_secs()
}

fn start_with_refresh_interval(seconds: u64) -> Harness {
    Harness::start(&["a", "b"], |settings| settings.rotation.refresh = Duration::from_secs(seconds))
}

#[tokio::test(start_paused = true)]
async fn the_metadata_is_fetched_early_unless_the_last_result_was_authoritative() {
    let cases: [(&str, Change, u64); 5] = [
        ("healthy", |_| (), 60),
        ("deleted", |vault| vault.key = None, 60),
        ("down", |vault| vault.is_down = true, 20),
        ("leaderless", |vault| vault.is_leaderless = true, 20),
        ("denied", |vault| vault.metadata_error = Some(VaultRefusal::PolicyDenied), 20),
    ];
    for (case, change, interval) in cases {
        let harness = start_with_refresh_interval(60);
        harness.wait_seconds(1).await;
        change(&mut harness.fake_vault(1));
        harness.wait_seconds(150).await;
        assert_eq!(last_interval(&harness.fake_vault(1), "read"), interval, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_clone_causes_early_fetches_only_while_it_is_unconfirmed_and_holds_back_a_version() {
    for (has_new_version, is_confirmed, interval) in
        [(true, false, 20), (false, false, 60), (true, true, 60)]
    {
        let harness = start_with_refresh_interval(60);
        harness.wait_seconds(1).await;
        if has_new_version {
            harness.fakes[1].rotate();
        }
        harness.fake_vault(1).is_clone_suspected = true;
        harness.fake_vault(1).has_cloned_cluster = is_confirmed;
        harness.wait_seconds(150).await;
        assert_eq!(last_interval(&harness.fake_vault(1), "read"), interval);
    }
}

#[tokio::test(start_paused = true)]
async fn the_backoff_between_fetches_is_limited() {
    for (has_metadata, refresh, interval) in [(true, 10, 10), (false, 60, 5), (false, 2, 2)] {
        let harness = start_with_refresh_interval(refresh);
        if has_metadata {
            harness.wait_seconds(1).await;
        }
        harness.fake_vault(1).is_down = true;
        harness.wait_seconds(60).await;
        assert_eq!(last_interval(&harness.fake_vault(1), "read"), interval);
    }
}

#[tokio::test(start_paused = true)]
async fn the_metadata_is_fetched_at_most_ten_times_per_second() {
    let harness = Harness::start(&["a", "b"], |settings| {
        settings.rotation.refresh = Duration::from_millis(1)
    });
    tokio::time::sleep(Duration::from_millis(950)).await;
    assert_eq!(harness.fakes[1].request_count(), 10);
}

#[tokio::test(start_paused = true)]
async fn keyrings_share_the_refresh_task_of_a_kek() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    let kek = harness.keyring.primary();
    assert!(Arc::ptr_eq(&kek.refresh_task(), &kek.refresh_task()));
}

#[tokio::test(start_paused = true)]
async fn the_self_test_interval_depends_on_the_grace_period_and_the_last_result() {
    for (grace, refusal, interval) in
        [(600, None, 60), (40, None, 20), (600, Some(VaultRefusal::PolicyDenied), 10)]
    {
        let harness = Harness::start(&["kube"], |settings| {
            settings.status_grace = Duration::from_secs(grace)
        });
        harness.fake_vault(0).encrypt_error = refusal;
        harness.wait_seconds(70).await;
        assert_eq!(last_interval(&harness.fake_vault(0), "encrypt"), interval);
    }
}

#[tokio::test(start_paused = true)]
async fn a_successful_call_postpones_the_self_test() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.wait_seconds(30).await;
    harness.encrypt_v2().await.unwrap();
    harness.wait_seconds(61).await;
    assert_eq!(last_interval(&harness.fake_vault(0), "encrypt"), 60);
}

#[tokio::test(start_paused = true)]
async fn status_recovers_soon_after_a_failed_verification() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).corrupts_plaintext = true;
    harness.encrypt_v2().await.unwrap_err();
    harness.wait_seconds(1).await;
    harness.fake_vault(0).corrupts_plaintext = false;
    harness.wait_seconds(1).await;
    assert_eq!(harness.healthz(), "ok");
}

#[tokio::test(start_paused = true)]
async fn only_a_change_of_version_triggers_an_additional_self_test() {
    let harness =
        Harness::start(&["kube"], |settings| settings.rotation.activation_delay = Duration::ZERO);
    harness.wait_seconds(1).await;
    harness.fakes[0].rotate();
    harness.keyring.refresh(call_deadline()).await;
    harness.keyring.activate_due_versions();
    harness.wait_seconds(1).await;
    assert_eq!(harness.fake_vault(0).encrypt_versions, [Some(1), Some(2)]);
}

#[tokio::test(start_paused = true)]
async fn a_restored_key_is_tested_immediately() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    recreate_key(&harness);
    harness.wait_seconds(30).await;
    harness.fake_vault(0).key = Some(key_with_version_count(1));
    harness.fake_vault(0).key_material = 0;
    harness.keyring.refresh(call_deadline()).await;
    harness.wait_seconds(1).await;
    assert_eq!(harness.keyring.primary().time_since_last_success().unwrap().as_secs(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_failed_self_test_triggers_a_fetch_unless_vault_is_unavailable() {
    for (is_down, requests) in [(false, 2), (true, 1)] {
        let harness = Harness::start_and_wait(&["kube"]).await;
        harness.fake_vault(0).encrypt_error = Some(VaultRefusal::PolicyDenied);
        harness.fake_vault(0).is_down = is_down;
        harness.fake_vault(0).request_count = 0;
        harness.keyring.primary().self_test(call_deadline()).await.unwrap_err();
        harness.wait_seconds(1).await;
        assert_eq!(harness.fake_vault(0).request_count, requests);
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_fails_during_an_outage_triggers_no_further_request() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).is_down = true;
    harness.fake_vault(0).request_count = 0;
    harness.encrypt_v2().await.unwrap_err();
    harness.wait_seconds(1).await;
    assert_eq!(harness.fake_vault(0).request_count, 1);
}

#[tokio::test(start_paused = true)]
async fn a_passed_test_of_the_local_key_replaces_the_self_test() {
    for is_down in [false, true] {
        let harness = start_protected().await;
        harness.fake_vault(0).is_down = is_down;
        harness.fake_vault(0).batches.clear();
        harness.wait_seconds(70).await;
        let has_encrypted =
            harness.fake_vault(0).batches.iter().any(|(name, _)| *name == "encrypt");
        assert_eq!(has_encrypted, is_down);
    }
}

#[tokio::test(start_paused = true)]
async fn the_local_key_of_another_version_does_not_replace_the_self_test() {
    let harness = start_protected().await;
    harness.fake_vault(0).encrypt_error = Some(VaultRefusal::PolicyDenied);
    harness.fakes[0].rotate();
    harness.wait_seconds(200).await;
    assert!(harness.keyring.primary().time_since_last_success().unwrap().as_secs() > 120);
}

#[tokio::test(start_paused = true)]
async fn a_requested_refresh_waits_only_if_the_previous_one_has_just_ended() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.wait_seconds(1).await;
    for expected in [Duration::ZERO, Duration::from_millis(100)] {
        let started_at = tokio::time::Instant::now();
        assert_eq!(harness.keyring.refresh(call_deadline()).await, []);
        assert_eq!(started_at.elapsed(), expected);
    }
}
