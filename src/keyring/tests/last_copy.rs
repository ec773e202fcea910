//! Tests that no change of the configuration discards the last copy of a local key.

use std::sync::Arc;
use std::time::Duration;

use super::{HOUR, problem_text, start_protected, start_with_state_key};
use crate::clock::Deadline;
use crate::config::settings::KeyringSettings;
use crate::keyring::fake::{Harness, dek_seed, key_with_version_count};
use crate::keyring::outage::OutageProtection;
use crate::transit::VaultRefusal;

type Change = fn(&mut KeyringSettings);

const TURN_OFF: Change = |settings| settings.outage = None;
const CHANGE_MOUNT: Change = |settings| Arc::make_mut(&mut settings.keks[0]).mount = "new".into();
const LOSE_STATE_KEY: Change =
    |settings| settings.outage.as_mut().unwrap().state_key_file = "/nowhere/typo".into();

async fn accepts_reload(harness: &Harness, change: Change, retired: &[String]) -> bool {
    let mut settings = harness.settings.clone();
    change(&mut settings);
    let protection = settings.outage.as_ref().map(OutageProtection::new);
    let reloaded = harness.reload(settings);
    let next = reloaded.keyring.primary();
    let deadline = Deadline::after(Duration::from_secs(15));
    let kek = harness.keyring.primary();
    kek.check_no_local_key_is_lost(next, protection.as_ref(), retired, deadline).await.is_ok()
}

async fn restart(mut harness: Harness, change: impl FnOnce(&mut KeyringSettings)) -> Harness {
    change(&mut harness.settings);
    let restarted = harness.restart();
    restarted.wait_seconds(30).await;
    restarted
}

fn has_sealed_records(harness: &Harness) -> bool {
    let stored = serde_json::to_string(&harness.keyring.primary().to_stored()).unwrap();
    stored.contains(r#""sealed":""#)
}

#[tokio::test(start_paused = true)]
async fn a_reload_discards_only_keys_that_vault_has_or_that_are_retired() {
    for change in [TURN_OFF, CHANGE_MOUNT, LOSE_STATE_KEY] {
        let (harness, _state_key) = start_with_state_key().await;
        let key_id = harness.keyring.status().unwrap().key_id.as_str().to_owned();
        assert!(accepts_reload(&harness, change, &[]).await);
        harness.fake_vault(0).key = None;
        assert!(!accepts_reload(&harness, change, &[]).await);
        assert!(accepts_reload(&harness, change, &[key_id]).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_key_does_not_block_other_reloads() {
    let harness = start_protected().await;
    harness.fake_vault(0).key = None;
    let raise_max_age: Change = |settings| settings.outage.as_mut().unwrap().max_age *= 2;
    assert!(accepts_reload(&harness, raise_max_age, &[]).await);
}

#[tokio::test(start_paused = true)]
async fn an_expired_last_copy_is_protected_immediately_after_a_reload() {
    let harness = start_protected().await;
    harness.fake_vault(0).key = None;
    harness.wait_seconds(13 * HOUR).await;
    let reloaded = harness.reload(harness.settings.clone());
    assert!(!accepts_reload(&reloaded, TURN_OFF, &[]).await);
}

#[tokio::test(start_paused = true)]
async fn an_outage_blocks_the_reload_but_an_election_does_not() {
    let harness = start_protected().await;
    harness.fake_vault(0).is_down = true;
    assert!(!accepts_reload(&harness, TURN_OFF, &[]).await);

    let elect = async {
        harness.wait_seconds(5).await;
        harness.fake_vault(0).is_down = false;
    };
    assert!(tokio::join!(accepts_reload(&harness, TURN_OFF, &[]), elect).0);
}

#[tokio::test(start_paused = true)]
async fn a_denied_key_does_not_block_the_reload() {
    let harness = start_protected().await;
    harness.fake_vault(0).decrypt_error = Some(VaultRefusal::PolicyDenied);
    harness.wait_seconds(70).await;
    assert!(accepts_reload(&harness, TURN_OFF, &[]).await);
}

#[tokio::test(start_paused = true)]
async fn records_are_kept_unused_until_the_active_node_lists_their_versions() {
    let (harness, _state_key) = start_with_state_key().await;
    let local_key_id = harness.keyring.status().unwrap().key_id;
    harness.fake_vault(0).is_leaderless = true;
    let harness = restart(harness, TURN_OFF).await;
    assert!(has_sealed_records(&harness));
    assert!(!harness.keyring.primary().can_replace_state_key());
    assert_ne!(harness.keyring.status().unwrap().key_id, local_key_id);

    harness.fake_vault(0).is_leaderless = false;
    harness.wait_seconds(30).await;
    assert!(!has_sealed_records(&harness));
    assert!(harness.keyring.primary().can_replace_state_key());
    assert_eq!(problem_text(&harness, "outage protection kube"), None);
}

#[tokio::test(start_paused = true)]
async fn retiring_the_reported_key_id_removes_the_record() {
    let (harness, _state_key) = start_with_state_key().await;
    let key_id = harness.keyring.status().unwrap().key_id.as_str().to_owned();
    harness.fake_vault(0).key = None;
    let harness = restart(harness, TURN_OFF).await;
    assert!(problem_text(&harness, "outage protection kube").unwrap().contains(&key_id));
    harness.keyring.primary().retire(&[key_id]);
    assert!(!has_sealed_records(&harness));
}

#[tokio::test(start_paused = true)]
async fn a_restart_keeps_a_key_that_came_from_a_ciphertext() {
    for change in [TURN_OFF, CHANGE_MOUNT, LOSE_STATE_KEY] {
        let (writer, _state_key) = start_with_state_key().await;
        let encrypted = writer.encrypt_v2().await.unwrap();
        writer.fake_vault(0).key = Some(key_with_version_count(3));
        // This daemon derives only the local keys of v2 and v3.
        let reader = writer.other_daemon();
        reader.decrypt(&encrypted.ciphertext).await.unwrap();

        reader.fake_vault(0).key = None;
        let changed = restart(reader, change).await;
        let undone = restart(changed, |settings| settings.clone_from(&writer.settings)).await;
        assert_eq!(undone.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    }
}
