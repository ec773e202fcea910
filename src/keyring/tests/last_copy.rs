//! Tests that neither a change of the configuration nor expiry discards the last copy of a local
//! key.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use super::{
    HOUR, archive_versions_before, lose_latest_version, problem_text, recreate_key,
    rotate_and_wait, start_protected, start_with_state_key,
};
use crate::clock::Deadline;
use crate::config::settings::KeyringSettings;
use crate::keyring::fake::{FakeVault, Harness, call_deadline, dek_seed, key_with_version_count};
use crate::keyring::kek::StoredKek;
use crate::keyring::outage::OutageProtection;
use crate::transit::VaultRefusal;

type Change = fn(&mut KeyringSettings);

const NO_CHANGE: Change = |_| ();
const NEW_EPOCH: Change = |settings| Arc::make_mut(&mut settings.keks[0]).epoch = Some("2".into());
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

fn has_encrypted_records(harness: &Harness) -> bool {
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

/// Lets the local key expire while only standbys respond, and report that its Transit key is
/// missing.
async fn expire_before_loss_is_confirmed(harness: &Harness) {
    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(12 * HOUR - 300).await;
    harness.fake_vault(0).key = None;
    harness.fake_vault(0).is_leaderless = true;
    harness.fake_vault(0).is_down = false;
    harness.wait_seconds(400).await;
}

#[tokio::test(start_paused = true)]
async fn an_expired_key_decrypts_again_when_its_loss_is_confirmed() {
    let harness = start_protected().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    expire_before_loss_is_confirmed(&harness).await;
    harness.decrypt(&encrypted.ciphertext).await.expect_err("the local key has expired");

    harness.wait_seconds(300).await;
    assert!(harness.keyring.primary().is_replaced());
    assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
}

#[tokio::test(start_paused = true)]
async fn an_expired_key_blocks_the_reload_before_its_loss_is_confirmed() {
    let harness = start_protected().await;
    let key_id = harness.keyring.status().unwrap().key_id.as_str().to_owned();
    expire_before_loss_is_confirmed(&harness).await;
    assert!(!accepts_reload(&harness, TURN_OFF, &[]).await);
    assert!(accepts_reload(&harness, TURN_OFF, &[key_id]).await);
}

#[tokio::test(start_paused = true)]
async fn an_expired_key_is_kept_if_vault_goes_down_before_it_confirms_the_loss() {
    for is_restarted in [false, true] {
        let (mut harness, _state_key) = start_with_state_key().await;
        let encrypted = harness.encrypt_v2().await.unwrap();
        expire_before_loss_is_confirmed(&harness).await;

        harness.fake_vault(0).is_down = true;
        if is_restarted {
            harness = restart(harness, NO_CHANGE).await;
        }
        harness.wait_seconds(HOUR).await;
        harness.decrypt(&encrypted.ciphertext).await.expect_err("the local key has expired");

        harness.fake_vault(0).is_down = false;
        harness.fake_vault(0).is_leaderless = false;
        harness.wait_seconds(60).await;
        assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
    }
}

/// Recreates the Transit key while a fault keeps the daemon from confirming the loss, until after
/// the local key has expired. `set_fault` turns that fault on or off.
async fn assert_last_copy_outlasts(set_fault: fn(&mut FakeVault, bool)) {
    let harness = start_protected().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    set_fault(&mut harness.fake_vault(0), true);
    recreate_key(&harness);
    harness.wait_seconds(13 * HOUR).await;
    harness.decrypt(&encrypted.ciphertext).await.expect_err("the local key has expired");

    set_fault(&mut harness.fake_vault(0), false);
    harness.wait_seconds(120).await;
    assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
}

#[tokio::test(start_paused = true)]
async fn an_expired_key_is_kept_while_a_denied_read_hides_its_loss() {
    assert_last_copy_outlasts(|vault, is_on| {
        vault.metadata_error = is_on.then_some(VaultRefusal::PolicyDenied);
        // A self-test would reveal the loss.
        vault.encrypt_error = is_on.then_some(VaultRefusal::PolicyDenied);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_last_copy_keeps_decrypting_if_only_the_canary_shows_its_loss() {
    let harness = start_protected().await;
    let encrypted = harness.encrypt_v2().await.unwrap();
    harness.fake_vault(0).metadata_error = Some(VaultRefusal::PolicyDenied);
    recreate_key(&harness);
    harness.wait_seconds(13 * HOUR).await;
    harness.keyring.status().unwrap_err();
    assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
}

#[tokio::test(start_paused = true)]
async fn an_expired_key_is_kept_while_a_blocked_read_hides_its_loss() {
    assert_last_copy_outlasts(|vault, is_on| vault.unavailable_operation = is_on.then_some("read"))
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_expired_key_is_kept_while_reads_are_blocked_and_only_standbys_reject_it() {
    assert_last_copy_outlasts(|vault, is_on| {
        vault.unavailable_operation = is_on.then_some("read");
        vault.is_leaderless = is_on;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_expired_key_is_kept_while_a_clone_hides_its_loss() {
    assert_last_copy_outlasts(|vault, is_on| vault.is_clone_suspected = is_on).await;
    assert_last_copy_outlasts(|vault, is_on| vault.has_cloned_cluster = is_on).await;
}

/// A rebuilt Vault rejects the daemon's login, so its cluster ID is the only sign of the loss.
#[tokio::test(start_paused = true)]
async fn an_expired_key_is_kept_after_another_cluster_has_responded() {
    let (harness, _state_key) = start_with_state_key().await;
    harness.fake_vault(0).cluster_id = Some("original");
    harness.wait_seconds(120).await;
    let encrypted = harness.encrypt_v2().await.unwrap();

    harness.fake_vault(0).key = None;
    harness.fake_vault(0).is_down = true;
    for cluster_id in [Some("rebuilt"), None] {
        harness.fake_vault(0).cluster_id = cluster_id;
        harness.wait_seconds(13 * HOUR).await;
        harness.decrypt(&encrypted.ciphertext).await.expect_err("the local key has expired");
    }
    let harness = restart(harness, NO_CHANGE).await;

    harness.fake_vault(0).cluster_id = Some("rebuilt");
    harness.fake_vault(0).is_down = false;
    harness.wait_seconds(60).await;
    assert_eq!(harness.decrypt(&encrypted.ciphertext).await.unwrap(), dek_seed());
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
    assert!(has_encrypted_records(&harness));
    assert!(!harness.keyring.primary().snapshot().can_replace_state_key);
    assert_ne!(harness.keyring.status().unwrap().key_id, local_key_id);

    harness.fake_vault(0).is_leaderless = false;
    harness.wait_seconds(30).await;
    assert!(!has_encrypted_records(&harness));
    assert!(harness.keyring.primary().snapshot().can_replace_state_key);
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
    assert!(!has_encrypted_records(&harness));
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

#[tokio::test(start_paused = true)]
async fn only_the_name_or_a_key_id_of_the_kek_retires_its_local_key() {
    let harness = start_protected().await;
    harness.fake_vault(0).key = None;
    for (retired, is_accepted) in
        [("kube", true), ("other", false), ("kube:v1:0123456789abcdef", false)]
    {
        let result = accepts_reload(&harness, TURN_OFF, &[retired.to_owned()]).await;
        assert_eq!(result, is_accepted, "{retired}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejection_by_vault_fails_the_reload_immediately() {
    let harness = start_protected().await;
    harness.fake_vault(0).key = None;
    let started = Instant::now();
    assert!(!accepts_reload(&harness, TURN_OFF, &[]).await);
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_plaintext_does_not_count_as_a_copy() {
    let harness = start_protected().await;
    harness.fake_vault(0).corrupts_plaintext = true;
    assert!(!accepts_reload(&harness, TURN_OFF, &[]).await);
}

#[tokio::test(start_paused = true)]
async fn a_lost_version_on_a_standby_does_not_count_as_a_copy() {
    let harness = start_protected().await;
    rotate_and_wait(&harness).await;
    let original = harness.fake_vault(0).key.clone();
    lose_latest_version(&harness);
    harness.wait_seconds(30).await;
    harness.fake_vault(0).standby = original;
    harness.fake_vault(0).is_leaderless = true;
    assert!(!accepts_reload(&harness, TURN_OFF, &[]).await);
    assert!(accepts_reload(&harness, TURN_OFF, &harness.keyring.primary().lost_key_ids()).await);
}

#[tokio::test(start_paused = true)]
async fn the_previous_transit_key_counts_as_a_copy_only_with_a_new_epoch() {
    let harness = start_protected().await;
    for (change, is_accepted) in [(CHANGE_MOUNT, false), (NEW_EPOCH, true)] {
        let next = Harness::start(&["kube"], change);
        recreate_key(&next);
        let kek = harness.keyring.primary();
        let result = kek
            .check_no_local_key_is_lost(next.keyring.primary(), None, &[], call_deadline())
            .await;
        assert_eq!(result.is_ok(), is_accepted);
    }
}

/// Starts a daemon, deletes its Transit key, and waits until the loss is confirmed.
async fn start_and_delete_key() -> Harness {
    let harness = start_protected().await;
    harness.fake_vault(0).key = None;
    harness.wait_seconds(30).await;
    harness
}

async fn is_already_lost(current: &Harness, next: &Harness) -> bool {
    let is_same_path = current.settings.keks[0].mount == next.settings.keks[0].mount;
    current.keyring.primary().is_already_lost(next.keyring.primary(), is_same_path).await
}

#[tokio::test(start_paused = true)]
async fn a_lost_key_is_tested_for_a_new_epoch_or_if_the_reload_abandons_its_replacement() {
    for (is_recreated, change, is_skipped) in [
        (false, NO_CHANGE, true),
        (false, CHANGE_MOUNT, true),
        (false, NEW_EPOCH, false),
        (true, NO_CHANGE, true),
        (true, CHANGE_MOUNT, false),
    ] {
        let harness = start_and_delete_key().await;
        if is_recreated {
            recreate_key(&harness);
        }
        let next = Harness::start(&["kube"], change);
        next.fake_vault(0).key = None;
        assert_eq!(is_already_lost(&harness, &next).await, is_skipped, "{:?}", next.settings.keks);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_was_just_restored_is_not_already_lost() {
    let harness = start_and_delete_key().await;
    harness.fake_vault(0).key = Some(key_with_version_count(1));
    assert!(!is_already_lost(&harness, &harness).await);
}

#[tokio::test(start_paused = true)]
async fn a_lost_key_is_tested_if_the_next_token_could_erase_its_local_key() {
    for is_down in [false, true] {
        let harness = start_and_delete_key().await;
        let next = Harness::start(&["kube"], NO_CHANGE);
        next.fake_vault(0).decrypt_error = Some(VaultRefusal::PolicyDenied);
        next.fake_vault(0).is_down = is_down;
        assert!(!is_already_lost(&harness, &next).await);

        harness.fake_vault(0).decrypt_error = Some(VaultRefusal::PolicyDenied);
        harness.wait_seconds(60).await;
        assert!(is_already_lost(&harness, &next).await, "the local key is already denied");
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_is_kept_if_its_version_is_soft_deleted_or_archived() {
    let changes: [fn(&Harness); 2] = [
        |harness| harness.fake_vault(0).key.as_mut().unwrap().soft_deleted = true,
        |harness| archive_versions_before(harness, 2),
    ];
    for change in changes {
        let (harness, _state_key) = start_with_state_key().await;
        harness.fakes[0].rotate();
        change(&harness);
        assert!(has_encrypted_records(&restart(harness, TURN_OFF).await));
    }
}

/// Adds an encrypted record that the daemon cannot open.
fn add_record(harness: &Harness, mut record: serde_json::Value) {
    record["sealed"] = "unreadable".into();
    let stored = json!({ "name": "kube", "record": {}, "sealed_keys": [record] });
    harness.keyring.primary().restore(serde_json::from_value(stored).unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_version_number_releases_a_record_only_if_it_cannot_have_been_reused() {
    let version = json!({ "number": 1, "created": key_with_version_count(1).versions[&1] });
    for (record, has_loss, is_kept) in [
        (json!({ "number": 1 }), false, false),
        (json!({ "number": 1 }), true, true),
        (json!({ "number": 1, "is_from_other_epoch": true }), false, true),
        (json!({ "version": version }), true, false),
    ] {
        let harness = Harness::start_and_wait(&["kube"]).await;
        rotate_and_wait(&harness).await;
        if has_loss {
            lose_latest_version(&harness);
        }
        add_record(&harness, record.clone());
        harness.wait_seconds(30).await;
        assert_eq!(has_encrypted_records(&harness), is_kept, "{record}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_from_another_epoch_is_retired_only_by_its_own_key_id() {
    for (is_from_other_epoch, retired, is_kept) in
        [(false, "kube", false), (true, "kube", true), (true, "kube:v1:old", false)]
    {
        let harness = Harness::start_and_wait(&["kube"]).await;
        add_record(
            &harness,
            json!({ "key_id": "kube:v1:old", "is_from_other_epoch": is_from_other_epoch }),
        );
        harness.keyring.primary().retire(&[retired.to_owned()]);
        assert_eq!(has_encrypted_records(&harness), is_kept, "{retired}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_epoch_keeps_and_reports_the_records_of_a_lost_key() {
    let (mut harness, _state_key) = start_with_state_key().await;
    let key_id = harness.keyring.status().unwrap().key_id;
    recreate_key(&harness);
    NEW_EPOCH(&mut harness.settings);
    let restarted = harness.other_daemon();
    let kek = restarted.keyring.primary();
    kek.restore(harness.keyring.primary().to_stored().for_new_epoch());
    restarted.wait_seconds(1).await;
    assert!(problem_text(&restarted, "outage protection kube").unwrap().contains(key_id.as_str()));

    let passed_on = serde_json::to_value(kek.pass_on_records(StoredKek::default())).unwrap();
    assert_eq!(passed_on["sealed_keys"][0]["key_id"], key_id.as_str());
}

#[tokio::test(start_paused = true)]
async fn an_intact_key_is_not_checked_for_a_loss() {
    let harness = start_protected().await;
    harness.fake_vault(0).request_count = 0;
    assert!(!is_already_lost(&harness, &harness).await);
    assert_eq!(harness.fake_vault(0).request_count, 0);
}
