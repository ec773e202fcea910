//! Tests for saving local keys (see [`crate::keyring::outage`]) in `state.json`. They are encrypted
//! with the state key.

use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize as _;

use super::{
    HOUR, archive_versions_before, lose_latest_version, outage_finding_text, problem_text,
    rotate_and_wait, start_protected, start_with_state_key, start_with_state_key_file,
};
use crate::clock::{UnixSeconds, node_time};
use crate::keyring::fake::{Harness, dek_seed};
use crate::keyring::kek::StoredKek;
use crate::keyring::{kek, state_key};
use crate::transit::VaultRefusal;

/// Starts a new process with `stored` as the entry for the KEK in `state.json`.
async fn restart_with(harness: &Harness, stored: &serde_json::Value) -> Harness {
    let restarted = harness.other_daemon();
    restarted.keyring.keks[0].restore(StoredKek::deserialize(stored).unwrap());
    restarted.wait_seconds(5).await;
    restarted
}

#[tokio::test(start_paused = true)]
async fn local_keys_survive_a_reboot_with_a_state_key() {
    let (mut harness, state_key) = start_with_state_key().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(HOUR).await;
    for _ in 0..3 {
        harness = harness.restart();
        harness.wait_seconds(5).await;
        assert_eq!(harness.healthz(), "ok");
        assert_eq!(harness.encrypt_v2().await.unwrap().key_id, encrypted.key_id);
        assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    }
    // Restarts do not extend `maxAge`.
    harness.wait_seconds(11 * HOUR).await;
    harness.encrypt_v2().await.unwrap_err();

    harness.fake_vault(0).is_down = false;
    harness.wait_seconds(15).await;
    assert_eq!(harness.encrypt_v2().await.unwrap().key_id, encrypted.key_id);

    // A different state key cannot decrypt the stored local keys, but Vault can still provide them.
    std::fs::write(&state_key, [8; 32]).unwrap();
    harness.fake_vault(0).is_down = true;
    let harness = harness.restart();
    harness.wait_seconds(5).await;
    harness.encrypt_v2().await.unwrap_err();
    assert_eq!(harness.keyring.status().unwrap().key_id, encrypted.key_id);

    harness.fake_vault(0).is_down = false;
    harness.wait_seconds(15).await;
    assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    assert_eq!(harness.encrypt_v2().await.unwrap().key_id, encrypted.key_id);

    // Records that were encrypted with the old state key do not prevent the new one from being used.
    harness.fake_vault(0).is_down = true;
    let harness = harness.restart();
    harness.wait_seconds(5).await;
    assert_eq!(harness.encrypt_v2().await.unwrap().key_id, encrypted.key_id);
}

#[tokio::test(start_paused = true)]
async fn only_saved_local_keys_are_reported_to_survive_a_reboot() {
    let (harness, state_key) = start_with_state_key().await;
    let survives = || {
        let text = outage_finding_text(&harness);
        assert!(text.ends_with("; survives a reboot") || text.contains("not survive"), "{text}");
        text.ends_with("; survives a reboot")
    };
    assert!(!survives(), "nothing was written");
    harness.save();
    assert!(survives());

    harness.fakes[0].rotate();
    harness.wait_seconds(120).await;
    assert!(!survives(), "the local key of version 2 was not written");
    harness.save();
    assert!(survives());

    std::fs::remove_file(&state_key).unwrap();
    harness.save();
    assert!(!survives(), "the state key is gone");
    assert!(
        outage_finding_text(&harness).contains("Cannot read"),
        "{}",
        outage_finding_text(&harness)
    );
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_state_key_neither_destroys_nor_prolongs_the_saved_keys() {
    for (hours, survives) in [(1, true), (13, false)] {
        let (harness, state_key) = start_with_state_key().await;
        let encrypted = harness.encrypt_v2().await.unwrap();
        harness.fake_vault(0).is_down = true;
        std::fs::remove_file(&state_key).unwrap();
        harness.save();
        harness.wait_seconds(hours * HOUR).await;

        let stored = serde_json::to_value(harness.keyring.keks[0].to_stored()).unwrap();
        assert_eq!(stored["sealed_keys"][0]["sealed"].is_string(), survives, "{hours}");
        std::fs::write(&state_key, [7; 32]).unwrap();
        let restarted = restart_with(&harness, &stored).await;
        assert_eq!(restarted.decrypt(&encrypted.ciphertext).await.is_ok(), survives, "{hours}");
    }
}

/// The state key changes while the daemon is running and Vault is down.
#[tokio::test(start_paused = true)]
async fn new_state_key_reencrypts_the_local_keys() {
    let (harness, state_key) = start_with_state_key().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).is_down = true;
    std::fs::write(&state_key, [8; 32]).unwrap();
    harness.save();
    assert!(
        outage_finding_text(&harness).contains("does not survive a reboot"),
        "the file is still encrypted with the old key"
    );
    harness.save();
    assert!(
        outage_finding_text(&harness).ends_with("; survives a reboot"),
        "{}",
        outage_finding_text(&harness)
    );

    let harness = harness.restart();
    harness.wait_seconds(5).await;
    assert_eq!(harness.encrypt_v2().await.unwrap().key_id, encrypted.key_id);
}

/// Without this binding, an attacker could edit the state file to make the daemon encrypt with an
/// old, leaked local key.
#[tokio::test(start_paused = true)]
async fn saved_local_key_is_bound_to_its_version() {
    let (harness, _state_key) = start_with_state_key().await;
    harness.fakes[0].rotate();
    harness.wait_seconds(HOUR).await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    assert!(encrypted.ciphertext.starts_with(b"kube:v2:local2:"));

    harness.fake_vault(0).is_down = true;
    let stored = serde_json::to_value(harness.keyring.keks[0].to_stored()).unwrap();
    let restarted = restart_with(&harness, &stored).await;
    assert_eq!(restarted.encrypt_v2().await.unwrap().key_id, encrypted.key_id);

    let mut swapped = stored.clone();
    swapped["sealed_keys"][0]["sealed"] = stored["sealed_keys"][1]["sealed"].clone();
    swapped["sealed_keys"][1]["sealed"] = stored["sealed_keys"][0]["sealed"].clone();
    restart_with(&harness, &swapped).await.encrypt_v2().await.unwrap_err();

    // A recreated Transit key has the same version numbers, but different creation times.
    let mut recreated = stored;
    for version in recreated["sealed_keys"].as_array_mut().unwrap() {
        version["version"]["created"] = 1_900_000_000.into();
    }
    for created in recreated["record"]["versions"].as_object_mut().unwrap().values_mut() {
        *created = 1_900_000_000.into();
    }
    restart_with(&harness, &recreated).await.encrypt_v2().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn tampered_state_file_cannot_select_an_older_key() {
    let (harness, state_key) = start_with_state_key().await;
    harness.fakes[0].rotate();
    harness.wait_seconds(HOUR).await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).is_down = true;
    let mut stored = serde_json::to_value(harness.keyring.keks[0].to_stored()).unwrap();
    assert_eq!(stored["record"]["active"].take(), 2);
    stored["record"]["active"] = 1.into();
    let restarted = restart_with(&harness, &stored).await;
    assert_eq!(restarted.encrypt_v2().await.unwrap().key_id, encrypted.key_id);

    // The state key becomes available only after startup.
    std::fs::remove_file(&state_key).unwrap();
    let restarted = restart_with(&harness, &stored).await;
    std::fs::write(&state_key, [7; 32]).unwrap();
    restarted.save();
    assert_eq!(restarted.encrypt_v2().await.unwrap().key_id, encrypted.key_id);

    let keys = stored["sealed_keys"].as_array_mut().unwrap();
    keys.retain(|key| key["version"]["number"] == 1);
    assert_eq!(keys.len(), 1);
    restart_with(&harness, &stored).await.encrypt_v2().await.unwrap_err();
}

/// Starts a daemon whose volatile state key is the file `key` in the returned directory.
async fn start_with_volatile_key() -> (Harness, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let key_file = directory.path().join("key");
    std::fs::write(&key_file, [7; 32]).unwrap();
    std::fs::write(state_key::volatile_marker_file(&key_file), "").unwrap();
    (start_with_state_key_file(&key_file).await, directory)
}

#[tokio::test(start_paused = true)]
async fn a_volatile_key_keeps_its_records_across_a_wrong_configuration() {
    let (mut harness, _directory) = start_with_volatile_key().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).is_down = true;
    let settings = harness.settings.clone();
    Arc::make_mut(&mut harness.settings.keks[0]).mount = "typo".into();
    let mut misconfigured = harness.restart();
    misconfigured.settings = settings;
    let corrected = misconfigured.restart();
    corrected.wait_seconds(5).await;
    assert_eq!(corrected.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
}

#[tokio::test(start_paused = true)]
async fn a_reboot_discards_the_records_of_a_volatile_key() {
    let (harness, directory) = start_with_volatile_key().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).is_down = true;
    std::fs::write(directory.path().join("key"), [8; 32]).unwrap();
    let rebooted = harness.restart();
    rebooted.wait_seconds(5).await;
    assert_eq!(rebooted.keyring.status().unwrap().key_id, encrypted.key_id);
    let stored = serde_json::to_value(rebooted.keyring.keks[0].to_stored()).unwrap();
    assert!(stored["sealed_keys"][0]["sealed"].is_null());
}

#[tokio::test(start_paused = true)]
async fn an_unsaved_local_key_is_a_problem_only_after_a_grace_period() {
    let (harness, _directory) = start_with_volatile_key().await;
    let started = harness.other_daemon();
    started.wait_seconds(1).await;
    assert_eq!(problem_text(&started, "outage protection kube"), None);
    started.wait_seconds(5).await;
    assert!(problem_text(&started, "outage protection kube").unwrap().contains("`stateDir`"));
}

#[tokio::test(start_paused = true)]
async fn restart_without_a_state_key_requires_vault() {
    let harness = start_protected().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    let restarted = harness.restart();
    restarted.wait_seconds(1).await;
    restarted.fake_vault(0).is_down = true;
    assert_eq!(restarted.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());

    // The next process starts during the outage. It has no local key, but Status reports the same
    // key_id.
    let restarted = restarted.restart();
    restarted.wait_seconds(5).await;
    assert_eq!(restarted.keyring.status().unwrap().key_id, encrypted.key_id);
    restarted.encrypt_v2().await.unwrap_err();

    restarted.fake_vault(0).is_down = false;
    restarted.wait_seconds(15).await;
    assert_eq!(restarted.encrypt_v2().await.unwrap().key_id, encrypted.key_id);
}

#[tokio::test(start_paused = true)]
async fn reading_the_state_file_late_does_not_stop_encryption() {
    let harness = start_protected().await;
    let stored = harness.keyring.keks[0].to_stored();
    let late = harness.other_daemon();
    late.wait_seconds(5).await;
    late.keyring.keks[0].restore(stored.clone());
    late.encrypt_v2().await.unwrap();

    // Status is also unaffected if the file is read late during an outage.
    let late = harness.other_daemon();
    late.fake_vault(0).is_down = true;
    late.wait_seconds(5).await;
    late.keyring.keks[0].restore(stored);
    assert_eq!(late.keyring.status().unwrap().key_id, harness.keyring.status().unwrap().key_id);
}

// Never change these values: a new release must decrypt the records of an earlier one.
#[tokio::test(start_paused = true)]
async fn the_associated_data_of_encrypted_records_is_frozen() {
    let mut settings = (*start_protected().await.keyring.keks[0].settings).clone();
    assert_eq!(
        kek::record_associated_data(&settings),
        r#"("kube", None, "transit", "kube", None)"#
    );
    settings.namespace = Some("team/a".to_owned());
    // Only double quotes and backslashes are escaped.
    settings.epoch = Some("it's \"2\" \\ \u{e9}".to_owned());
    let expected = r#"("kube", Some("team/a"), "transit", "kube", Some("it's \"2\" \\ é"))"#;
    assert_eq!(kek::record_associated_data(&settings), expected);
}

/// The daemon starts without the state key if, for example, the TPM does not respond during one
/// boot.
#[tokio::test(start_paused = true)]
async fn starting_without_the_state_key_preserves_encrypted_records() {
    let (harness, state_key) = start_with_state_key().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).is_down = true;
    std::fs::remove_file(&state_key).unwrap();
    let without_state_key = harness.restart();
    without_state_key.wait_seconds(5).await;
    without_state_key.encrypt_v2().await.unwrap_err();

    std::fs::write(&state_key, [7; 32]).unwrap();
    let reloaded = without_state_key.reload(without_state_key.settings.clone());
    let restarted = without_state_key.restart();
    for harness in [reloaded, restarted] {
        harness.wait_seconds(5).await;
        assert_eq!(harness.encrypt_v2().await.unwrap().key_id, encrypted.key_id);
        assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    }
}

#[tokio::test(start_paused = true)]
async fn lost_state_key_is_reported_and_not_replaced_until_vault_responds() {
    let (harness, state_key) = start_with_state_key().await;
    harness.fake_vault(0).is_down = true;
    std::fs::remove_file(&state_key).unwrap();
    let restarted = harness.restart();
    restarted.wait_seconds(5).await;
    let reason = format!("Cannot read {}", state_key.display());
    assert!(
        outage_finding_text(&restarted).contains(&reason),
        "{}",
        outage_finding_text(&restarted)
    );
    assert!(!restarted.keyring.keks[0].snapshot().can_replace_state_key);

    restarted.fake_vault(0).is_down = false;
    restarted.wait_seconds(60).await;
    assert!(restarted.keyring.keks[0].snapshot().can_replace_state_key);
}

/// `state.json` may hold the only copy of the local key, and a new state key could not decrypt that
/// copy.
#[tokio::test(start_paused = true)]
async fn state_key_is_not_replaced_while_the_transit_key_is_lost() {
    let (harness, state_key) = start_with_state_key().await;
    harness.encrypt_v2().await.unwrap();
    std::fs::remove_file(&state_key).unwrap();
    harness.fake_vault(0).key = None;
    let restarted = harness.restart();
    restarted.wait_seconds(120).await;
    assert!(!restarted.keyring.keks[0].snapshot().can_replace_state_key);
}

#[tokio::test(start_paused = true)]
async fn objects_that_predate_outage_protection_require_vault() {
    let unprotected = Harness::start_and_wait(&["kube"]).await;
    let encrypted = unprotected.encrypt_v2().await.unwrap();
    let mut settings = unprotected.settings.clone();
    let (protected, _state_key) = start_with_state_key().await;
    settings.outage = protected.settings.outage.clone();
    let harness = unprotected.reload(settings);
    harness.wait_seconds(5).await;
    harness.save();
    assert!(
        outage_finding_text(&harness).ends_with("; survives a reboot"),
        "{}",
        outage_finding_text(&harness)
    );
    harness.decrypt(&encrypted.ciphertext).await.unwrap();
    let text = outage_finding_text(&harness);
    assert!(text.contains("not survive a reboot until") && !text.contains("survives"), "{text}");
    harness.keyring.keks[0].record_clean_scan(node_time().plus(Duration::from_secs(1)));
    assert!(
        outage_finding_text(&harness).ends_with("; survives a reboot"),
        "{}",
        outage_finding_text(&harness)
    );
}

#[tokio::test(start_paused = true)]
async fn the_state_key_is_not_replaced_while_a_local_key_is_in_doubt() {
    type Change = fn(&Harness);
    let changes: [(&str, Change); 5] = [
        ("no metadata", |harness| {
            harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied)
        }),
        ("denied", |harness| {
            harness.fake_vault(0).decrypt_error = Some(VaultRefusal::PolicyDenied)
        }),
        ("unconfirmed", |harness| harness.fake_vault(0).unavailable_operation = Some("decrypt")),
        ("lost", lose_latest_version),
        ("archived", |harness| archive_versions_before(harness, 2)),
    ];
    for (case, change) in changes {
        let (harness, _state_key) = start_with_state_key().await;
        let encrypted = harness.encrypt_v2().await.unwrap();
        rotate_and_wait(&harness).await;
        assert!(harness.keyring.primary().snapshot().can_replace_state_key);
        change(&harness);
        harness.wait_seconds(60).await;
        harness.decrypt(&encrypted.ciphertext).await.unwrap();
        assert!(!harness.keyring.primary().snapshot().can_replace_state_key, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_state_key_is_not_replaced_before_the_first_fetch() {
    let (harness, _state_key) = start_with_state_key().await;
    assert!(!harness.restart().keyring.primary().snapshot().can_replace_state_key);
}

#[tokio::test(start_paused = true)]
async fn an_object_in_the_current_format_is_not_recorded_as_requiring_vault() {
    for harness in [start_protected().await, Harness::start_and_wait(&["kube"]).await] {
        let encrypted = harness.encrypt_v2().await.unwrap();
        harness.decrypt(&encrypted.ciphertext).await.unwrap();
        assert_eq!(harness.keyring.primary().to_stored().record.vault_needed, None);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_later_scan_shows_that_no_object_requires_vault() {
    let harness = start_protected().await;
    let kek = harness.keyring.primary();
    let mut stored = StoredKek::default();
    stored.record.vault_needed = Some(UnixSeconds(100));
    kek.restore(stored);
    for (scan_time, is_cleared) in [(100, false), (101, true)] {
        kek.record_clean_scan(UnixSeconds(scan_time));
        assert_eq!(kek.to_stored().record.vault_needed.is_none(), is_cleared);
    }
}
