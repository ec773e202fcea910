//! Tests for the rules that decide which local keys are kept, tested and saved.

use std::sync::Arc;

use tokio::time::advance;

use super::record::AGE_STEP_SECONDS;
use super::*;
use crate::clock::UnixSeconds;
use crate::config::settings::{ClusterName, KekName};
use crate::transit::{TransitCause, TransitError, VaultRefusal};
use crate::vault::{AttemptError, CallError, CallErrorKind, EndpointName, Fault};

const V1: KeyVersion = KeyVersion { number: 1, created: UnixSeconds(7) };
const V2: KeyVersion = KeyVersion { number: 2, created: UnixSeconds(8) };
const SECOND: Duration = Duration::from_secs(1);
const MAX_AGE: Duration = Duration::from_secs(3_600);

fn key(seed: usize) -> LocalKey {
    LocalKey::derive(&Plaintext::new(seed.to_be_bytes().to_vec()))
}

fn wrapped(version: KeyVersion) -> VaultCiphertext {
    VaultCiphertext::try_new(version.number, "AAEC").unwrap()
}

fn state_key(byte: u8) -> StateKey {
    StateKey::Persistent(Plaintext::new(vec![byte; 32]))
}

fn protection(state_key: StateKey) -> OutageProtection {
    let settings = OutageSettings {
        max_age: MAX_AGE,
        test_interval: 100 * SECOND,
        state_key_file: "/state-key".into(),
    };
    OutageProtection { settings, state_key }
}

fn no_keys(state_key: StateKey) -> LocalKeys {
    LocalKeys::new(Some(protection(state_key)), String::new())
}

/// Returns the local keys of a daemon that has derived `key(1)` from [`V1`].
fn one_key(state_key: StateKey) -> LocalKeys {
    let mut keys = no_keys(state_key);
    keys.insert(&key(1), &wrapped(V1), Some(V1));
    keys
}

/// Like [`one_key`], but the daemon has also cached the local key of another node.
fn two_keys(state_key: StateKey) -> LocalKeys {
    let mut keys = one_key(state_key);
    keys.insert(&key(2), &wrapped(V2), None);
    keys
}

fn failure(cause: TransitCause) -> Result<Plaintext, KeyringError> {
    let source = Box::new(TransitError { mount: "kms".into(), key: "kube".into(), cause });
    Err(KeyringError::Transit { kek: KekName::try_new("kube").unwrap(), source })
}

fn refused(refusal: VaultRefusal) -> Result<Plaintext, KeyringError> {
    failure(TransitCause::Refused { refusal, address: "https://fake".into() })
}

fn unavailable(fault: Fault) -> Result<Plaintext, KeyringError> {
    let endpoint = EndpointName::from_url(&"https://fake".parse().unwrap());
    failure(TransitCause::from(CallError {
        cluster: ClusterName::try_new("default").unwrap(),
        kind: CallErrorKind::Unavailable,
        attempts: vec![AttemptError { endpoint, fault }],
    }))
}

/// Records `result` for the local key of [`V1`], and returns whether the test passed.
fn record_test(keys: &mut LocalKeys, result: &Result<Plaintext, KeyringError>) -> bool {
    let entry = keys.get(V1).unwrap().clone();
    keys.record_test(&entry, result)
}

fn stored_versions(keys: &LocalKeys) -> Vec<Option<KeyVersion>> {
    keys.to_stored(None).iter().map(|stored| stored.version).collect()
}

#[test]
fn wrapped_copy_from_another_node_does_not_replace_ours() {
    let mut keys = one_key(StateKey::Absent);
    let their_copy = VaultCiphertext::parse("vault:v1:AAED").unwrap();
    keys.insert(&key(1), &their_copy, None);
    assert_eq!(keys.get(V1).unwrap().wrapped, wrapped(V1));
}

#[tokio::test(start_paused = true)]
async fn a_cached_key_encrypts_only_after_this_daemon_has_derived_it() {
    let mut keys = two_keys(StateKey::Absent);
    assert!(!keys.can_encrypt(V2));
    keys.insert(&key(2), &wrapped(V2), Some(V2));
    assert!(keys.can_encrypt(V2));
}

#[test]
fn only_the_last_key_that_was_derived_from_a_version_encrypts() {
    let mut keys = no_keys(StateKey::Absent);
    for seed in [1, 2, 1] {
        keys.insert(&key(seed), &wrapped(V1), Some(V1));
        assert_eq!(keys.get(V1).unwrap().key.fingerprint, key(seed).fingerprint);
    }
}

#[tokio::test(start_paused = true)]
async fn the_limit_applies_only_to_new_keys_from_other_nodes() {
    let mut keys = no_keys(StateKey::Absent);
    for seed in 0..=MAX_KEYS {
        keys.insert(&key(seed), &wrapped(V1), None);
    }
    assert_eq!(keys.usable_for_decrypt().count(), MAX_KEYS);

    advance(MAX_AGE).await;
    keys.insert(&key(0), &wrapped(V1), None);
    assert_eq!(keys.usable_for_decrypt().count(), 1, "a cached key is renewed");
    keys.insert(&key(MAX_KEYS), &wrapped(V1), Some(V1));
    assert!(keys.can_encrypt(V1));
}

#[test]
fn no_key_stays_in_memory_while_protection_is_disabled() {
    let mut keys = one_key(StateKey::Absent);
    keys.set_outage_protection(None, &mut None);
    keys.insert(&key(2), &wrapped(V2), Some(V2));
    keys.inherit_from(&one_key(StateKey::Absent));
    assert!(keys.entries.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_result_of_a_test_determines_how_long_a_key_encrypts() {
    let unchanged = Some(MAX_AGE - SECOND);
    for (result, lifetime) in [
        (Ok(key(1).to_plaintext()), Some(MAX_AGE)),
        (Ok(key(2).to_plaintext()), None),
        (refused(VaultRefusal::PolicyDenied), Some(DENIAL_GRACE_PERIOD)),
        (refused(VaultRefusal::WrongKey), None),
        (refused(VaultRefusal::Trimmed), None),
        (refused(VaultRefusal::BadRequest("unknown".into())), unchanged),
        (refused(VaultRefusal::BelowMinimumEncryption), unchanged),
        (unavailable(Fault::Stale(VaultRefusal::WrongKey)), None),
        (unavailable(Fault::Deadline), unchanged),
    ] {
        let mut keys = one_key(StateKey::Absent);
        advance(SECOND).await;
        assert_eq!(record_test(&mut keys, &result), lifetime == Some(MAX_AGE), "{result:?}");
        assert_eq!(keys.encrypt_lifetime(V1), lifetime, "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_result_of_a_test_determines_when_the_next_one_is_due() {
    for (result, interval) in [
        (Ok(key(1).to_plaintext()), 90 * SECOND),
        (refused(VaultRefusal::TooOld), 90 * SECOND),
        (refused(VaultRefusal::PolicyDenied), RETEST_INTERVAL),
        (refused(VaultRefusal::WrongKey), RETEST_INTERVAL),
        (unavailable(Fault::Stale(VaultRefusal::TooOld)), RETEST_INTERVAL),
        (unavailable(Fault::Deadline), RETEST_INTERVAL),
    ] {
        let mut keys = one_key(StateKey::Absent);
        keys.start_test_if_due();
        record_test(&mut keys, &result);
        advance(interval - SECOND).await;
        assert!(keys.start_test_if_due().is_empty(), "{result:?}");
        advance(SECOND).await;
        assert_eq!(keys.start_test_if_due().len(), 1, "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_test_does_not_lengthen_a_short_interval() {
    let mut keys = one_key(StateKey::Absent);
    keys.protection.as_mut().unwrap().settings.test_interval = 10 * SECOND;
    keys.start_test_if_due();
    record_test(&mut keys, &unavailable(Fault::Deadline));
    assert_eq!(keys.next_test_delay(), 9 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_denial_does_not_extend_the_maximum_age() {
    let mut keys = one_key(StateKey::Absent);
    advance(MAX_AGE - SECOND).await;
    record_test(&mut keys, &refused(VaultRefusal::PolicyDenied));
    assert!(keys.can_encrypt(V1));
    advance(SECOND).await;
    assert!(!keys.can_encrypt(V1));
}

#[tokio::test(start_paused = true)]
async fn a_reported_loss_keeps_an_expired_key_unless_it_is_denied() {
    for (refusal, kept) in [(VaultRefusal::WrongKey, 1), (VaultRefusal::PolicyDenied, 0)] {
        let mut keys = one_key(StateKey::Absent);
        keys.last_copies = LastCopies::All;
        record_test(&mut keys, &refused(refusal));
        advance(MAX_AGE).await;
        assert_eq!(keys.usable_for_decrypt().count(), kept);
    }
}

#[test]
fn a_denied_key_is_not_saved() {
    let mut keys = one_key(state_key(1));
    record_test(&mut keys, &refused(VaultRefusal::PolicyDenied));
    assert_eq!(keys.to_stored(None)[0].encrypted, None);
}

#[tokio::test(start_paused = true)]
async fn an_expired_key_is_kept_only_if_it_may_be_the_last_copy() {
    for (loss_check, result, is_kept) in [
        (LossCheck::Complete, refused(VaultRefusal::WrongKey), false),
        (LossCheck::AwaitingConfirmation, unavailable(Fault::Deadline), true),
        (LossCheck::AwaitingConfirmation, refused(VaultRefusal::WrongKey), true),
        (LossCheck::AwaitingConfirmation, refused(VaultRefusal::PolicyDenied), false),
        (LossCheck::Failed, unavailable(Fault::Deadline), false),
        (LossCheck::Failed, refused(VaultRefusal::WrongKey), true),
        (LossCheck::Failed, refused(VaultRefusal::TooOld), false),
        (LossCheck::Failed, refused(VaultRefusal::PolicyDenied), false),
        (LossCheck::Failed, unavailable(Fault::Stale(VaultRefusal::TooOld)), false),
    ] {
        let mut keys = one_key(StateKey::Absent);
        record_test(&mut keys, &result);
        advance(MAX_AGE).await;
        keys.erase_expired(loss_check);
        assert_eq!(!keys.entries.is_empty(), is_kept, "{loss_check:?}, {result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_derived_key_leaves_a_placeholder() {
    let mut keys = two_keys(StateKey::Absent);
    assert_eq!(stored_versions(&keys), [Some(V1)]);
    advance(MAX_AGE).await;
    keys.erase_expired(LossCheck::Complete);
    assert!(keys.entries.is_empty());
    assert_eq!(stored_versions(&keys), [Some(V1)]);
}

#[test]
fn a_placeholder_applies_only_to_its_own_version() {
    let mut keys = no_keys(StateKey::Absent);
    keys.restore(&one_key(StateKey::Absent).to_stored(None), &mut None);
    assert!(!keys.uses_local_key(V2));
    keys.insert(&key(2), &wrapped(V2), Some(V2));
    assert_eq!(keys.missing().len(), 1);
    keys.insert(&key(1), &wrapped(V1), Some(V1));
    assert_eq!(keys.missing(), []);
}

#[test]
fn a_restart_drops_placeholders_that_have_no_effect() {
    for (case, mut keys, version) in [
        ("protection is disabled", LocalKeys::default(), Some(V1)),
        ("the key is already derived", one_key(StateKey::Absent), Some(V1)),
        ("the key came from another node", no_keys(StateKey::Absent), None),
    ] {
        keys.restore(&[StoredKey { version, ..StoredKey::default() }], &mut None);
        assert_eq!(keys.missing(), [], "{case}");
    }
}

#[test]
fn an_encrypted_record_can_only_raise_the_active_version() {
    for (recorded, expected) in [(1, 2), (3, 3)] {
        let mut active = Some(recorded);
        no_keys(state_key(1)).restore(&one_key(state_key(1)).to_stored(Some(2)), &mut active);
        assert_eq!(active, Some(expected));
    }
}

#[test]
fn rejects_a_record_whose_key_was_wrapped_by_another_version() {
    let mut keys = no_keys(state_key(1));
    keys.insert(&key(1), &wrapped(V1), Some(V2));
    let mut restarted = no_keys(state_key(1));
    restarted.restore(&keys.to_stored(None), &mut None);
    assert!(restarted.get(V2).is_none());
}

#[test]
fn a_reload_keeps_the_records_of_keys_that_it_does_not_inherit() {
    let mut keys = no_keys(StateKey::Absent);
    let records = [Some(V1), Some(V2), None].map(|version| StoredKey {
        version,
        encrypted: Some("unreadable".into()),
        ..StoredKey::default()
    });
    keys.restore(&records, &mut None);
    keys.inherit_from(&two_keys(StateKey::Absent));
    assert_eq!(keys.missing(), &records[1..]);
}

#[test]
fn inherited_keys_count_as_saved_only_with_the_same_state_key() {
    let mut previous = one_key(state_key(1));
    previous.check_saved(Arc::new(previous.to_stored(None)));
    for (next_state_key, is_saved) in [(state_key(1), true), (state_key(2), false)] {
        let mut keys = no_keys(next_state_key);
        keys.inherit_from(&previous);
        assert_eq!(keys.is_saved(), is_saved);
    }
}

#[test]
fn a_reload_discards_keys_only_if_its_new_path_loses_the_state_key() {
    for (current_key, next_key, next_path, discarded) in [
        (state_key(1), StateKey::Absent, "/other", 1),
        (state_key(1), StateKey::Absent, "/state-key", 0),
        (state_key(1), state_key(2), "/other", 0),
        (StateKey::Absent, StateKey::Absent, "/other", 0),
    ] {
        let mut next = protection(next_key);
        next.settings.state_key_file = next_path.into();
        assert_eq!(one_key(current_key).discarded_by(Some(&next), "").len(), discarded, "{next:?}");
    }
}

#[test]
fn a_reboot_leaves_no_placeholder_for_another_epoch() {
    let volatile_key = |byte| StateKey::Volatile(Plaintext::new(vec![byte; 32]));
    let record = one_key(volatile_key(1)).to_stored(None)[0].for_new_epoch().unwrap();
    let mut rebooted = no_keys(volatile_key(2));
    rebooted.restore(&[record], &mut None);
    assert_eq!(rebooted.missing(), []);
}

#[test]
fn a_new_epoch_keeps_no_placeholder() {
    assert_eq!(one_key(StateKey::Absent).to_stored(None)[0].for_new_epoch(), None);
}

#[test]
fn keys_are_not_inherited_from_another_transit_key() {
    let mut keys = LocalKeys::new(Some(protection(StateKey::Absent)), "other".into());
    keys.inherit_from(&one_key(StateKey::Absent));
    assert!(keys.entries.is_empty());
}

#[test]
fn an_unreadable_record_from_another_node_is_kept_with_its_version_number() {
    let mut keys = no_keys(state_key(2));
    keys.restore(&two_keys(state_key(1)).to_stored(None), &mut None);
    let numbers: Vec<_> = keys.unused_records().map(|record| record.number).collect();
    assert_eq!(numbers, [Some(2)]);
}

fn stored_keys(keys: &mut LocalKeys, active: Option<u32>) -> StoredKeys {
    keys.stored_keys(active, |_| String::new())
}

#[tokio::test(start_paused = true)]
async fn unchanged_keys_are_encrypted_again_only_when_their_age_reaches_the_next_step() {
    let mut keys = two_keys(state_key(1));
    let first = stored_keys(&mut keys, None);
    advance(Duration::from_secs(AGE_STEP_SECONDS) - SECOND).await;
    assert!(Arc::ptr_eq(&stored_keys(&mut keys, None), &first));

    advance(SECOND).await;
    let older = stored_keys(&mut keys, None);
    assert_ne!(older, first);
    assert_ne!(stored_keys(&mut keys, Some(2)), older);
}

#[tokio::test(start_paused = true)]
async fn every_change_reaches_the_stored_keys() {
    const V3: KeyVersion = KeyVersion { number: 3, created: UnixSeconds(9) };
    let changes: [fn(&mut LocalKeys); 8] = [
        |keys| keys.set_outage_protection(Some(&protection(state_key(2))), &mut None),
        |keys| keys.restore(&two_keys(state_key(1)).to_stored(None), &mut None),
        |keys| keys.inherit_from(&two_keys(state_key(1))),
        |keys| keys.remove_records(&keys.missing.clone()),
        |keys| assert!(!record_test(keys, &refused(VaultRefusal::WrongKey))),
        |keys| keys.insert(&key(2), &wrapped(V2), None),
        |keys| keys.clear_missing(V3),
        |keys| {
            keys.protection.as_mut().unwrap().settings.max_age = Duration::ZERO;
            keys.erase_expired(LossCheck::Complete);
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut keys = one_key(state_key(1));
        keys.restore(&[StoredKey { version: Some(V3), ..StoredKey::default() }], &mut None);
        let before = stored_keys(&mut keys, None);
        change(&mut keys);
        assert_ne!(stored_keys(&mut keys, None), before, "change {index}");
    }
}
