//! Tests for the KMS v2 Status, and for what the keyring reports to operators.

use super::{problem_text, set_key_type, start_protected};
use crate::clock::UnixSeconds;
use crate::health::findings::Level;
use crate::keyring::fake::{Harness, key_with_version_count, key_with_versions};
use crate::transit::VaultRefusal;

#[tokio::test(start_paused = true)]
async fn stays_ok_during_the_grace_period() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(55).await;
    assert_eq!(harness.healthz(), "ok");
    harness.wait_seconds(120).await;
    let report = harness.keyring.status().unwrap();
    assert!(report.healthz.contains("Vault could not serve the request"), "{}", report.healthz);
    assert!(report.key_id.as_str().starts_with("kube:v1:"));

    harness.fake_vault(0).is_down = false;
    harness.wait_seconds(10).await;
    assert_eq!(harness.healthz(), "ok");
}

#[tokio::test(start_paused = true)]
async fn restart_during_an_outage_does_not_change_status() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    let before = harness.keyring.status().unwrap();
    harness.fake_vault(0).is_down = true;
    let restarted = harness.restart();
    restarted.wait_seconds(10).await;
    assert_eq!(restarted.keyring.status().unwrap(), before);

    // A daemon that has never fetched the Transit key's metadata has no key_id to report.
    let fresh = Harness::start(&["kube"], |_| ());
    fresh.fake_vault(0).is_down = true;
    fresh.wait_seconds(10).await;
    assert!(fresh.healthz().starts_with("RPC error: KEK `kube` is not ready: its metadata"));
}

#[tokio::test(start_paused = true)]
async fn calls_succeed_without_an_active_node() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).is_leaderless = true;
    for _ in 0..20 {
        harness.encrypt_v2().await.unwrap();
        harness.wait_seconds(30).await;
        assert_eq!(harness.healthz(), "ok");
    }
    let restarted = harness.restart();
    restarted.encrypt_v2().await.unwrap();

    // With no state file and no active node, a standby's list of versions is used.
    let fresh = Harness::start(&["kube"], |_| ());
    fresh.fake_vault(0).is_leaderless = true;
    fresh.encrypt_v2().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn status_fails_soon_after_a_rejected_fetch_has_failed_an_encrypt() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).metadata_error = Some(VaultRefusal::BadRequest("filtered".into()));
    harness.encrypt_v2().await.unwrap_err();
    harness.wait_seconds(1).await;
    assert!(harness.healthz().contains("its metadata cannot be read"));
}

#[tokio::test(start_paused = true)]
async fn a_denied_fetch_fails_status_without_a_local_key() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
    harness.wait_seconds(30).await;
    assert!(harness.healthz().contains("its metadata cannot be read"));
    let restarted = harness.restart();
    restarted.wait_seconds(1).await;
    assert!(restarted.healthz().contains("its metadata cannot be read"));
}

#[tokio::test(start_paused = true)]
async fn a_missing_local_key_gets_the_grace_period_during_startup_and_an_outage() {
    let harness = start_protected().await.restart();
    assert_eq!(harness.healthz(), "ok");
    harness.fake_vault(0).unavailable_operation = Some("hmac");
    harness.wait_seconds(1).await;
    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(30).await;
    assert_eq!(harness.healthz(), "ok");
}

#[tokio::test(start_paused = true)]
async fn findings_are_pending_until_the_first_fetch_ends() {
    let harness = start_protected().await.other_daemon();
    let kek = harness.keyring.primary();
    let levels = || {
        [harness.keyring.status_finding(), kek.finding(), kek.outage_finding().unwrap()]
            .map(|finding| finding.level)
    };
    assert_eq!(levels(), [Level::Pending; 3]);
    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(1).await;
    assert_eq!(levels(), [Level::Error, Level::Error, Level::Warning]);
}

#[tokio::test(start_paused = true)]
async fn the_status_finding_names_its_cause() {
    for (operation, has_key, cause) in
        [(Some("read"), true, "Vault"), (Some("encrypt"), true, "Vault"), (None, false, "kek kube")]
    {
        let harness = Harness::start(&["kube"], |_| ());
        harness.fake_vault(0).unavailable_operation = operation;
        harness.fake_vault(0).key = has_key.then(|| key_with_version_count(1));
        harness.wait_seconds(1).await;
        assert_eq!(
            harness.keyring.status_finding().cause.unwrap().to_string(),
            cause,
            "{operation:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn lost_read_access_is_an_error_until_it_is_granted_again() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    for (refusal, level) in [(Some(VaultRefusal::PolicyDenied), Level::Error), (None, Level::Ok)] {
        harness.fake_vault(0).metadata_error = refusal;
        harness.wait_seconds(30).await;
        assert_eq!(harness.keyring.primary().finding().level, level);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_cannot_have_local_keys_is_not_reported_as_unprotected() {
    for (key_type, is_supported) in
        [("aes256-gcm96", true), ("external-key", false), ("rsa-2048", false)]
    {
        let harness = start_protected().await.other_daemon();
        set_key_type(&harness, key_type);
        harness.wait_seconds(1).await;
        assert_eq!(problem_text(&harness, "outage protection kube"), None, "{key_type}");
        assert_eq!(harness.keyring.primary().snapshot().protection.is_some(), is_supported);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pending_version_without_a_local_key_is_reported() {
    let harness = start_protected().await;
    harness.fake_vault(0).hmac_error = Some(VaultRefusal::PolicyDenied);
    harness.fakes[0].rotate();
    harness.wait_seconds(30).await;
    assert!(problem_text(&harness, "outage protection kube").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_version_without_a_creation_time_has_no_age() {
    for (created, has_age) in [(1, true), (0, false), (-1, false)] {
        let harness = Harness::start(&["kube"], |_| ());
        harness.fake_vault(0).key = Some(key_with_versions([(1, UnixSeconds(created))]));
        harness.wait_seconds(1).await;
        let snapshot = harness.keyring.primary().snapshot();
        assert_eq!(snapshot.version_age.is_some(), has_age);
        assert_eq!(!snapshot.creation_times.is_empty(), has_age);
        let key_id = harness.keyring.status().unwrap().key_id.as_str().to_owned();
        assert_eq!(snapshot.hsm_versions.contains(&key_id), !has_age);
    }
}
