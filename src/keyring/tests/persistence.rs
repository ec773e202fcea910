//! Tests for saving local keys (see [`crate::keyring::outage`]) in `state.json`. They are encrypted
//! with the seal key, which is unrelated to Vault's seal.

use std::time::Duration;

use serde::Deserialize as _;

use super::{HOUR, outage_finding_text, start_protected, start_with_seal_key};
use crate::clock::node_time;
use crate::keyring::fake::{Harness, dek_seed};
use crate::keyring::kek::StoredKek;
use crate::keyring::{kek, local_key};
use crate::secret::Plaintext;

/// Starts a new process with `stored` as the entry for the KEK in `state.json`.
async fn restart_with(harness: &Harness, stored: &serde_json::Value) -> Harness {
    let restarted = harness.other_daemon();
    restarted.keyring.keks[0].restore(StoredKek::deserialize(stored).unwrap());
    restarted.wait_seconds(5).await;
    restarted
}

#[tokio::test(start_paused = true)]
async fn local_keys_survive_a_reboot_with_a_seal_key() {
    let (mut harness, seal_key) = start_with_seal_key().await;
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

    // A different seal key cannot decrypt the stored local keys, but Vault can still provide them.
    std::fs::write(&seal_key, [8; 32]).unwrap();
    harness.fake_vault(0).is_down = true;
    let harness = harness.restart();
    harness.wait_seconds(5).await;
    harness.encrypt_v2().await.unwrap_err();
    assert_eq!(harness.keyring.status().unwrap().key_id, encrypted.key_id);

    harness.fake_vault(0).is_down = false;
    harness.wait_seconds(15).await;
    assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    assert_eq!(harness.encrypt_v2().await.unwrap().key_id, encrypted.key_id);

    // Records that were sealed with the old seal key do not prevent the new one from being used.
    harness.fake_vault(0).is_down = true;
    let harness = harness.restart();
    harness.wait_seconds(5).await;
    assert_eq!(harness.encrypt_v2().await.unwrap().key_id, encrypted.key_id);
}

#[tokio::test(start_paused = true)]
async fn only_saved_local_keys_are_reported_to_survive_a_reboot() {
    let (harness, seal_key) = start_with_seal_key().await;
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

    std::fs::remove_file(&seal_key).unwrap();
    harness.save();
    assert!(!survives(), "the seal key is gone");
    assert!(
        outage_finding_text(&harness).contains("cannot read"),
        "{}",
        outage_finding_text(&harness)
    );
}

/// The seal key changes while the daemon is running and Vault is down.
#[tokio::test(start_paused = true)]
async fn new_seal_key_reseals_the_local_keys() {
    let (harness, seal_key) = start_with_seal_key().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).is_down = true;
    std::fs::write(&seal_key, [8; 32]).unwrap();
    harness.save();
    assert!(
        outage_finding_text(&harness).contains("does not survive a reboot"),
        "the file is still sealed with the old key"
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
async fn sealed_local_key_is_bound_to_its_version() {
    let (harness, _seal_key) = start_with_seal_key().await;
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
    let (harness, seal_key) = start_with_seal_key().await;
    harness.fakes[0].rotate();
    harness.wait_seconds(HOUR).await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).is_down = true;
    let mut stored = serde_json::to_value(harness.keyring.keks[0].to_stored()).unwrap();
    assert_eq!(stored["record"]["active"].take(), 2);
    stored["record"]["active"] = 1.into();
    let restarted = restart_with(&harness, &stored).await;
    assert_eq!(restarted.encrypt_v2().await.unwrap().key_id, encrypted.key_id);

    // The seal key becomes available only after startup.
    std::fs::remove_file(&seal_key).unwrap();
    let restarted = restart_with(&harness, &stored).await;
    std::fs::write(&seal_key, [7; 32]).unwrap();
    restarted.save();
    assert_eq!(restarted.encrypt_v2().await.unwrap().key_id, encrypted.key_id);

    let keys = stored["sealed_keys"].as_array_mut().unwrap();
    keys.retain(|key| key["version"]["number"] == 1);
    assert_eq!(keys.len(), 1);
    restart_with(&harness, &stored).await.encrypt_v2().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn reads_local_keys_saved_by_release_0_3() {
    let (harness, _seal_key) = start_with_seal_key().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).is_down = true;
    let mut stored = serde_json::to_value(harness.keyring.keks[0].to_stored()).unwrap();
    let sealed = &mut stored["sealed_keys"][0]["sealed"];
    let key = Plaintext::new(vec![7; 32]);
    let associated_data = r#"("kube", None, "transit", "kube", None)"#;
    let record = local_key::open_record(&key, associated_data, sealed.as_str().unwrap()).unwrap();
    let mut record: serde_json::Value = serde_json::from_slice(record.expose()).unwrap();
    for new_field in ["version", "active"] {
        record.as_object_mut().unwrap().remove(new_field).unwrap();
    }
    let record = Plaintext::new(record.to_string().into_bytes());
    *sealed = local_key::seal_record(&key, associated_data, &record).into();
    let restarted = restart_with(&harness, &stored).await;
    assert_eq!(restarted.encrypt_v2().await.unwrap().key_id, encrypted.key_id);
}

#[tokio::test(start_paused = true)]
async fn restart_without_a_seal_key_requires_vault() {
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
async fn the_associated_data_of_sealed_records_is_frozen() {
    let mut settings = (*start_protected().await.keyring.keks[0].settings).clone();
    assert_eq!(
        kek::record_associated_data(&settings),
        r#"("kube", None, "transit", "kube", None)"#
    );
    settings.namespace = Some("team/a".to_owned());
    // Include characters that `Debug` escapes, or might escape in a future Rust release.
    settings.epoch = Some("it's \"2\" \\ \u{e9}".to_owned());
    let expected = r#"("kube", Some("team/a"), "transit", "kube", Some("it's \"2\" \\ é"))"#;
    assert_eq!(kek::record_associated_data(&settings), expected);
}

/// The daemon starts without the seal key if, for example, the TPM does not respond during one
/// boot.
#[tokio::test(start_paused = true)]
async fn starting_without_the_seal_key_preserves_sealed_records() {
    let (harness, seal_key) = start_with_seal_key().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).is_down = true;
    std::fs::remove_file(&seal_key).unwrap();
    let without_seal_key = harness.restart();
    without_seal_key.wait_seconds(5).await;
    without_seal_key.encrypt_v2().await.unwrap_err();

    std::fs::write(&seal_key, [7; 32]).unwrap();
    let reloaded = without_seal_key.reload(without_seal_key.settings.clone());
    let restarted = without_seal_key.restart();
    for harness in [reloaded, restarted] {
        harness.wait_seconds(5).await;
        assert_eq!(harness.encrypt_v2().await.unwrap().key_id, encrypted.key_id);
        assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    }
}

#[tokio::test(start_paused = true)]
async fn lost_seal_key_is_reported_and_not_replaced_until_vault_responds() {
    let (harness, seal_key) = start_with_seal_key().await;
    harness.fake_vault(0).is_down = true;
    std::fs::remove_file(&seal_key).unwrap();
    let restarted = harness.restart();
    restarted.wait_seconds(5).await;
    let reason = format!("cannot read {}", seal_key.display());
    assert!(
        outage_finding_text(&restarted).contains(&reason),
        "{}",
        outage_finding_text(&restarted)
    );
    assert!(!restarted.keyring.keks[0].can_replace_seal_key());

    restarted.fake_vault(0).is_down = false;
    restarted.wait_seconds(60).await;
    assert!(restarted.keyring.keks[0].can_replace_seal_key());
}

/// `state.json` may hold the only copy of the local key, and a new seal key could not decrypt that
/// copy.
#[tokio::test(start_paused = true)]
async fn seal_key_is_not_replaced_while_the_transit_key_is_lost() {
    let (harness, seal_key) = start_with_seal_key().await;
    harness.encrypt_v2().await.unwrap();
    std::fs::remove_file(&seal_key).unwrap();
    harness.fake_vault(0).key = None;
    let restarted = harness.restart();
    restarted.wait_seconds(120).await;
    assert!(!restarted.keyring.keks[0].can_replace_seal_key());
}

#[tokio::test(start_paused = true)]
async fn objects_that_predate_outage_protection_require_vault() {
    let unprotected = Harness::start_and_wait(&["kube"]).await;
    let encrypted = unprotected.encrypt_v2().await.unwrap();
    let mut settings = unprotected.settings.clone();
    let (protected, _seal_key) = start_with_seal_key().await;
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
