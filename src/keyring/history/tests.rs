//! Tests for detecting lost key versions and replaced keys.

use tokio::time::Instant;

use super::loss::TRUST_STANDBYS_AFTER;
use super::*;
use crate::keyring::fake::key_with_versions;
use crate::transit::RequiredNode;

const DAY: i64 = 86_400;

/// A summary of the history after the most recent metadata fetch.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Healthy,
    Suspected,
    Lost(u32),
    Replaced,
}

impl Outcome {
    fn from_history(history: &History) -> Self {
        match history.lost_versions().last() {
            _ if history.suspected_loss().is_some() => Self::Suspected,
            _ if history.is_replaced() => Self::Replaced,
            Some(lost) => Self::Lost(lost.number),
            None => Self::Healthy,
        }
    }
}

/// Builds a key from pairs of version number and creation time in days.
fn key(versions: &[(u32, i64)]) -> KeyMetadata {
    key_with_versions(
        versions.iter().map(|(number, created)| (*number, UnixSeconds(created * DAY))),
    )
}

/// Builds a history that has observed each of `lists` from Vault's active node.
fn history_with(lists: &[&[(u32, i64)]]) -> History {
    let mut history = History::default();
    for list in lists {
        assert_eq!(observe_active(&mut history, list), Outcome::Healthy, "{list:?}");
    }
    history
}

/// Builds the history that a restarted daemon would restore from `record`.
fn after_restart(record: KeyRecord) -> History {
    let mut history = History::default();
    history.restore(record);
    history
}

/// Observes `list` from Vault's active node. An empty list means that the key was not found.
fn observe_active(history: &mut History, list: &[(u32, i64)]) -> Outcome {
    let listed = (!list.is_empty()).then(|| key(list));
    history.observe_list(listed, RequiredNode::Active, Instant::now(), |_| true);
    Outcome::from_history(history)
}

fn active_version(history: &mut History) -> Option<u32> {
    let version = history.select_active(None, Duration::ZERO, UnixSeconds(i64::MAX), false).ok()?;
    history.activate(version);
    Some(version.number)
}

/// Observes `list` repeatedly until the loss that it shows is confirmed.
async fn observe_until_confirmed(history: &mut History, list: &[(u32, i64)]) -> Outcome {
    assert_eq!(observe_active(history, list), Outcome::Suspected, "{list:?}");
    tokio::time::advance(CONFIRMATION_DELAY - Duration::from_millis(1)).await;
    assert_eq!(observe_active(history, list), Outcome::Suspected, "too early");
    tokio::time::advance(Duration::from_millis(1)).await;
    observe_active(history, list)
}

#[tokio::test(start_paused = true)]
async fn rotations_and_trims_are_healthy() {
    let mut history = history_with(&[&[(1, 10)]]);
    assert_eq!(observe_active(&mut history, &[(1, 10), (2, 20)]), Outcome::Healthy);
    assert_eq!(observe_active(&mut history, &[(2, 20), (3, 30)]), Outcome::Healthy);
    assert_eq!(observe_active(&mut history, &[(3, 30)]), Outcome::Healthy);
    // While the daemon was down, versions were added and older ones were removed.
    assert_eq!(observe_active(&mut history, &[(5, 50), (6, 60)]), Outcome::Healthy);
    assert_eq!(active_version(&mut history), Some(6));
    assert_eq!(observe_active(&mut history, &[(5, 50), (6, 60)]), Outcome::Healthy);
}

#[tokio::test(start_paused = true)]
async fn late_state_file_read_reveals_a_replaced_key() {
    let mut history = history_with(&[&[(1, 30)]]);
    history.restore(history_with(&[&[(1, 30)]]).to_record());
    assert_eq!(observe_active(&mut history, &[(1, 30)]), Outcome::Healthy);
    history.restore(history_with(&[&[(1, 10), (2, 20)]]).to_record());
    assert_eq!(observe_until_confirmed(&mut history, &[(1, 30)]).await, Outcome::Replaced);
    let mut history = history_with(&[&[(1, 30), (2, 40)]]);
    history.restore(history_with(&[&[(1, 10)]]).to_record());
    history.record_success(Some(KeyVersion { number: 2, created: UnixSeconds(40 * DAY) }));
    assert_eq!(observe_until_confirmed(&mut history, &[(1, 30), (2, 40)]).await, Outcome::Replaced);
}

#[tokio::test(start_paused = true)]
async fn restoring_a_backup_loses_the_newest_version() {
    // In the second case, the key was rotated after the restore, which reuses version number 2.
    for restored in [&[(1, 10)][..], &[(1, 10), (2, 25)]] {
        let mut history = history_with(&[&[(1, 10), (2, 20)]]);
        assert_eq!(active_version(&mut history), Some(2));
        assert_eq!(observe_until_confirmed(&mut history, restored).await, Outcome::Lost(2));
        let lost = KeyVersion { number: 2, created: UnixSeconds(20 * DAY) };
        assert_eq!(Vec::from_iter(history.lost_versions()), [lost]);
        assert_eq!(active_version(&mut history), restored.last().map(|(number, _)| *number));
        assert_eq!(
            observe_active(&mut history, restored),
            Outcome::Lost(2),
            "the loss is still reported"
        );
        // The loss is reported until the version reappears or is retired.
        tokio::time::advance(Duration::from_secs(30 * 24 * 3600)).await;
        let mut later = after_restart(history.to_record());
        observe_active(&mut later, restored);
        assert_eq!(Vec::from_iter(later.lost_versions()), [lost]);
        let reused = KeyVersion { number: 2, created: UnixSeconds(25 * DAY) };
        later.retire(|version| version == reused);
        assert_eq!(Vec::from_iter(later.lost_versions()), [lost]);
        later.retire(|version| version == lost);
        assert_eq!(later.lost_versions().next(), None);
    }
    let mut history = history_with(&[&[(1, 10), (2, 20)]]);
    observe_until_confirmed(&mut history, &[(1, 10)]).await;
    observe_active(&mut history, &[(1, 10), (2, 20)]);
    assert_eq!(history.lost_versions().next(), None, "the version has reappeared");
}

#[tokio::test(start_paused = true)]
async fn each_lost_version_stays_lost_until_it_is_back() {
    let lost = |history: &History| -> Vec<(u32, i64)> {
        history.lost_versions().map(|lost| (lost.number, lost.created.0 / DAY)).collect()
    };
    let mut history = history_with(&[&[(1, 10), (2, 20), (3, 30)]]);
    for (list, expected) in [
        (&[(1, 10), (2, 40)][..], &[(2, 20), (3, 30)][..]),
        (&[], &[(2, 20), (3, 30)]),
        (&[(1, 10)], &[(2, 20), (2, 40), (3, 30)]),
    ] {
        observe_until_confirmed(&mut history, list).await;
        assert_eq!(lost(&history), expected, "{list:?}");
    }
    observe_active(&mut history, &[(1, 10), (2, 20)]);
    assert_eq!(lost(&history), [(2, 40), (3, 30)]);
}

#[tokio::test(start_paused = true)]
async fn use_is_remembered_for_a_version_and_not_for_its_number() {
    for (created, was_pending) in [(20, false), (30, true)] {
        let mut history = history_with(&[&[(1, 10), (2, 20)]]);
        history.mark_used(history.version(2).unwrap());
        observe_until_confirmed(&mut history, &[(1, 10)]).await;
        history.retire(|_| true);

        observe_active(&mut history, &[(1, 10), (2, created)]);
        for _ in 0..2 {
            history.observe_list(
                Some(key(&[(1, 10)])),
                RequiredNode::Active,
                Instant::now(),
                |_| false,
            );
            tokio::time::advance(CONFIRMATION_DELAY).await;
        }
        assert_eq!(history.record.lost[0].was_pending, was_pending);
    }
}

#[tokio::test(start_paused = true)]
async fn tracks_archived_versions() {
    let numbers = |versions: Vec<KeyVersion>| -> Vec<u32> {
        versions.iter().map(|version| version.number).collect()
    };
    let needed = |history: &History| numbers(history.needed_archived_versions());
    let archived = |history: &History| numbers(history.archived_versions().collect());

    let mut history = history_with(&[&[(1, 10), (2, 20), (3, 30)]]);
    history.mark_needed(1, false);
    observe_active(&mut history, &[(3, 30)]);
    assert_eq!((archived(&history), needed(&history)), (vec![1, 2], vec![]));
    history.mark_needed(2, false);
    assert_eq!((archived(&history), needed(&history)), (vec![1, 2], vec![2]));
    history.retire(|version| version.number == 2);
    assert_eq!((archived(&history), needed(&history)), (vec![1, 2], vec![]));
    history.mark_needed(2, false);
    observe_active(&mut history, &[(2, 20), (3, 30)]);
    assert_eq!((archived(&history), needed(&history)), (vec![1], vec![]));
}

#[tokio::test(start_paused = true)]
async fn key_without_any_recorded_version_counts_as_replaced() {
    for replacement in [&[][..], &[(1, 30)], &[(1, 30), (2, 40), (3, 50)]] {
        let mut history = history_with(&[&[(1, 10), (2, 20)]]);
        assert_eq!(
            observe_until_confirmed(&mut history, replacement).await,
            Outcome::Replaced,
            "{replacement:?}"
        );
        assert_eq!(active_version(&mut history), None);
        // The key stays replaced, even after an hour or with newer versions.
        tokio::time::advance(Duration::from_secs(3600)).await;
        assert_eq!(observe_active(&mut history, replacement), Outcome::Replaced);
        assert_eq!(observe_active(&mut history, &[(7, 70)]), Outcome::Replaced);
        assert!(history.is_replaced());
        // It also stays replaced after a restart.
        let mut restarted = after_restart(history.to_record());
        assert_eq!(observe_active(&mut restarted, replacement), Outcome::Replaced);
        assert!(restarted.is_replaced() && active_version(&mut restarted).is_none());
        // The original key is restored.
        assert_eq!(observe_active(&mut history, &[(1, 10), (2, 20)]), Outcome::Healthy);
        assert_eq!(active_version(&mut history), Some(2));
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_key_works_again_after_restoring_an_old_backup() {
    let mut history = history_with(&[&[(1, 10), (2, 20)]]);
    observe_until_confirmed(&mut history, &[(1, 30)]).await;
    assert_eq!(observe_until_confirmed(&mut history, &[(1, 10)]).await, Outcome::Lost(2));
    assert_eq!((history.is_replaced(), active_version(&mut history)), (false, Some(1)));
}

#[tokio::test(start_paused = true)]
async fn ignores_an_outdated_list_from_a_resumed_active_node() {
    let mut history = history_with(&[&[(1, 10), (2, 20)]]);
    assert_eq!(observe_active(&mut history, &[(1, 10)]), Outcome::Suspected);
    assert_eq!(active_version(&mut history), Some(2));
    assert_eq!(observe_active(&mut history, &[(1, 10), (2, 20)]), Outcome::Healthy);
    tokio::time::advance(CONFIRMATION_DELAY * 2).await;
    assert_eq!(
        observe_active(&mut history, &[(1, 10)]),
        Outcome::Suspected,
        "confirmation starts over"
    );
}

#[tokio::test(start_paused = true)]
async fn delayed_response_does_not_confirm_a_loss() {
    let mut history = history_with(&[&[(1, 10), (2, 20)]]);
    let requested_at = Instant::now();
    observe_active(&mut history, &[(1, 10)]);
    tokio::time::advance(CONFIRMATION_DELAY * 2).await;
    history.observe_list(Some(key(&[(1, 10)])), RequiredNode::Active, requested_at, |_| true);
    assert_eq!(Outcome::from_history(&history), Outcome::Suspected);
    assert_eq!(active_version(&mut history), Some(2));
}

#[tokio::test(start_paused = true)]
async fn ignores_standbys_while_the_active_node_responds() {
    let mut history = history_with(&[&[(1, 10)]]);
    for list in [&[(1, 10), (2, 20)][..], &[(1, 30)], &[]] {
        let listed = (!list.is_empty()).then(|| key(list));
        history.observe_list(listed, RequiredNode::Any, Instant::now(), |_| true);
        assert_eq!(Outcome::from_history(&history), Outcome::Healthy);
        assert_eq!(active_version(&mut history), Some(1));
    }
}

#[tokio::test(start_paused = true)]
async fn trusts_any_node_if_the_active_node_cannot_be_identified() {
    let mut history = after_restart(history_with(&[&[(1, 10)]]).to_record());
    let observe_standby = |history: &mut History, list: &[(u32, i64)]| {
        history.observe_list(Some(key(list)), RequiredNode::Any, Instant::now(), |_| true);
        Outcome::from_history(history)
    };
    observe_standby(&mut history, &[(1, 10)]);
    tokio::time::advance(TRUST_STANDBYS_AFTER).await;
    assert_eq!(observe_standby(&mut history, &[(1, 10), (2, 20)]), Outcome::Healthy);
    assert_eq!(active_version(&mut history), Some(2));

    // Vault is restored, but a standby still has the lost version in memory.
    assert_eq!(observe_standby(&mut history, &[(1, 10)]), Outcome::Suspected);
    tokio::time::advance(CONFIRMATION_DELAY).await;
    assert_eq!(observe_standby(&mut history, &[(1, 10)]), Outcome::Lost(2));
    assert_eq!(observe_standby(&mut history, &[(1, 10), (2, 20)]), Outcome::Lost(2));
    assert_eq!(active_version(&mut history), Some(1));
    // A new version 2, created after the loss was detected, does not clear the loss.
    let now = node_time().0 / DAY + 1;
    assert_eq!(observe_standby(&mut history, &[(1, 10), (2, now)]), Outcome::Lost(2));

    // The key is deleted and created again.
    assert_eq!(observe_standby(&mut history, &[(1, 30)]), Outcome::Suspected);
    tokio::time::advance(CONFIRMATION_DELAY).await;
    assert_eq!(observe_standby(&mut history, &[(1, 30)]), Outcome::Replaced);
    assert!(history.is_replaced() && active_version(&mut history).is_none());
    // Restoring the key does not bring the first version 2 back.
    assert_eq!(observe_standby(&mut history, &[(1, 10), (2, now)]), Outcome::Lost(2));
}

#[tokio::test(start_paused = true)]
async fn restart_without_an_active_node_uses_recorded_versions() {
    let record = history_with(&[&[(1, 10), (2, 20)]]).to_record();
    let mut history = after_restart(record.clone());
    history.observe_list(
        Some(key(&[(1, 10), (2, 20), (3, 30)])),
        RequiredNode::Any,
        Instant::now(),
        |_| true,
    );
    assert_eq!(active_version(&mut history), Some(2));
    let mut other = after_restart(record);
    other.observe_list(Some(key(&[(1, 30)])), RequiredNode::Any, Instant::now(), |_| true);
    assert_eq!(active_version(&mut other), None);
    // A daemon that has no record of the key accepts the list from any Vault node.
    let mut first = History::default();
    first.observe_list(Some(key(&[(1, 10)])), RequiredNode::Any, Instant::now(), |_| true);
    assert_eq!((active_version(&mut first), first.to_record().versions.len()), (Some(1), 0));
}

#[tokio::test(start_paused = true)]
async fn stale_metadata_does_not_change_the_active_version() {
    let mut history = history_with(&[&[(1, 10), (2, 20)]]);
    let stale_version = |history: &mut History| {
        let version =
            history.select_active(None, Duration::ZERO, UnixSeconds(i64::MAX), true).unwrap();
        history.activate(version);
        version.number
    };
    assert_eq!(stale_version(&mut history), 2, "the newest version is used if none was active");
    observe_active(&mut history, &[(1, 10), (2, 20), (3, 30)]);
    assert_eq!((stale_version(&mut history), active_version(&mut history)), (2, Some(3)));
}

#[tokio::test(start_paused = true)]
async fn detects_loss_of_a_used_version_listed_only_by_a_standby() {
    let encrypt_with_v2 = |history: &mut History| {
        history.observe_list(
            Some(key(&[(1, 10), (2, 20)])),
            RequiredNode::Any,
            Instant::now(),
            |_| true,
        );
        history.record_success(Some(KeyVersion { number: 2, created: UnixSeconds(20 * DAY) }));
    };
    let mut history = History::default();
    encrypt_with_v2(&mut history);
    assert_eq!(observe_until_confirmed(&mut history, &[(1, 10)]).await, Outcome::Lost(2));
    let mut history = History::default();
    encrypt_with_v2(&mut history);
    assert_eq!(observe_until_confirmed(&mut history, &[(1, 30)]).await, Outcome::Replaced);
}

/// Builds a record in which every field that [`History::restore`] merges is set.
fn full_record() -> KeyRecord {
    KeyRecord {
        versions: key(&[(1, 10), (2, 20)]).versions.into(),
        active: Some(2),
        last_success: Some(UnixSeconds(30 * DAY)),
        newest_used: Some(KeyVersion { number: 2, created: UnixSeconds(20 * DAY) }),
        is_replaced: true,
        has_unconfirmed_loss: true,
        lost: vec![LostVersion {
            version: KeyVersion { number: 3, created: UnixSeconds(21 * DAY) },
            noticed: UnixSeconds(22 * DAY),
            was_pending: true,
        }],
        needed: [1].into(),
        vault_needed: Some(UnixSeconds(25 * DAY)),
        cluster_id: Some("original".into()),
        canaries: [(2, "vault:v2:AAEC".into())].into(),
        unstored: Some(UnstoredVersions {
            newest_stored: 2,
            newest: KeyVersion { number: 3, created: UnixSeconds(23 * DAY) },
        }),
        fault: None,
    }
}

#[test]
fn a_restart_preserves_the_whole_record() {
    assert_eq!(after_restart(full_record()).to_record(), full_record());
}

#[test]
fn an_empty_state_file_that_is_read_late_erases_nothing() {
    let mut history = after_restart(full_record());
    history.restore(KeyRecord::default());
    assert_eq!(history.to_record(), full_record());
}

#[tokio::test(start_paused = true)]
async fn stale_metadata_marks_only_recorded_versions_as_needed() {
    let mut history = history_with(&[&[(1, 10)]]);
    history.mark_needed(1, true);
    history.mark_needed(9, true);
    assert_eq!(history.record.needed, [1].into());
}

#[tokio::test(start_paused = true)]
async fn a_needed_version_is_forgotten_once_it_is_listed_or_lost() {
    let mut history = history_with(&[&[(1, 10), (2, 20), (3, 30)]]);
    for number in 1..=3 {
        history.mark_needed(number, true);
    }
    observe_until_confirmed(&mut history, &[(2, 20)]).await;
    assert_eq!(history.record.needed, [1].into());
}

#[test]
fn retiring_one_version_leaves_the_others_needed() {
    let mut history = after_restart(full_record());
    history.retire(|version| version.number == 2);
    assert_eq!(history.record.needed, [1].into());
}

#[tokio::test(start_paused = true)]
async fn a_different_loss_needs_its_own_confirmation() {
    let mut history = history_with(&[&[(1, 10), (2, 20)]]);
    observe_active(&mut history, &[(1, 10)]);
    tokio::time::advance(CONFIRMATION_DELAY).await;
    assert_eq!(observe_active(&mut history, &[]), Outcome::Suspected);
}

#[tokio::test(start_paused = true)]
async fn only_lost_versions_are_removed_from_the_list_of_a_standby() {
    let mut history = history_with(&[&[(2, 20), (3, 35)]]);
    history.add_lost(LostVersion {
        version: KeyVersion { number: 3, created: UnixSeconds(30 * DAY) },
        noticed: UnixSeconds(40 * DAY),
        was_pending: false,
    });
    for (case, version, is_kept) in [
        ("older than the lost version", (1, 10), true),
        ("the lost version", (3, 30), false),
        ("recorded after the restore", (3, 35), true),
        ("may predate the restore", (4, 40), false),
        ("created after the restore", (4, 41), true),
    ] {
        let mut listed = key(&[version]);
        history.remove_lost_versions(&mut listed);
        assert_eq!(!listed.versions.is_empty(), is_kept, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lagging_standby_does_not_bring_back_an_older_version() {
    let mut history = history_with(&[&[(1, 10), (2, 20)]]);
    history.observe_list(Some(key(&[(1, 10)])), RequiredNode::Any, Instant::now(), |_| true);
    assert_eq!(active_version(&mut history), Some(2));
}

#[tokio::test(start_paused = true)]
async fn the_list_of_a_standby_is_accepted_after_ten_minutes() {
    let mut history = history_with(&[&[(1, 10)]]);
    for (seconds, is_accepted) in [(0, false), (599, false), (1, true)] {
        tokio::time::advance(Duration::from_secs(seconds)).await;
        let result =
            history
                .observe_list(Some(key(&[(1, 10)])), RequiredNode::Any, Instant::now(), |_| true);
        assert_eq!(result, is_accepted, "{seconds}");
        assert_eq!(history.is_awaiting_confirmation(), !is_accepted, "{seconds}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_that_suggests_a_loss_is_not_accepted() {
    let mut history = history_with(&[&[(1, 10), (2, 20)]]);
    assert!(!history.observe_list(
        Some(key(&[(1, 10)])),
        RequiredNode::Active,
        Instant::now(),
        |_| true
    ));
}

#[tokio::test(start_paused = true)]
async fn an_unconfirmed_loss_is_remembered_until_a_list_is_accepted() {
    let mut history = history_with(&[&[(1, 10), (2, 20)]]);
    observe_active(&mut history, &[(1, 10)]);

    let mut restarted = History::default();
    restarted.restore(history.to_record());
    assert!(restarted.is_awaiting_confirmation());
    observe_active(&mut restarted, &[(1, 10), (2, 20)]);
    assert!(!restarted.is_awaiting_confirmation());
}

#[tokio::test(start_paused = true)]
async fn recognizes_the_lists_that_could_change_the_active_version() {
    let mut history = history_with(&[&[(1, 10), (2, 20)]]);
    for (active, list, could_change) in [
        (None, &[(1, 10)][..], false),
        (None, &[(1, 10), (2, 20)], true),
        (Some(1), &[(1, 10), (2, 20)], true),
        (Some(2), &[(1, 10), (2, 20)], false),
        (Some(2), &[(1, 10), (2, 25)], true),
    ] {
        history.record.active = active;
        assert_eq!(history.could_change_active(&key(list)), could_change, "{active:?} {list:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn stale_metadata_does_not_keep_a_forbidden_version() {
    let mut history = history_with(&[&[(1, 10), (2, 20)]]);
    history.record.active = Some(1);
    history.forbid_versions_below(2);
    let selected = history.select_active(None, Duration::ZERO, UnixSeconds(0), true);
    assert_eq!(selected.unwrap().number, 2);
}

#[tokio::test(start_paused = true)]
async fn a_looser_limit_does_not_allow_a_forbidden_version_again() {
    let mut history = history_with(&[&[(2, 20), (3, 30), (4, 40)]]);
    for (oldest, newest) in [(3, 3), (2, 4)] {
        history.forbid_versions_below(oldest);
        history.forbid_versions_above(newest);
        let key = history.metadata.as_ref().unwrap();
        assert_eq!([2, 3, 4].map(|number| key.may_encrypt(number)), [false, true, false]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_version_from_before_a_restart_applies_only_until_the_first_fetch() {
    let mut history = after_restart(full_record());
    assert_eq!(history.version_before_first_fetch(None).unwrap().number, 2);
    assert_eq!(history.version_before_first_fetch(Some(1)).unwrap().number, 1);
    observe_active(&mut history, &[(1, 10), (2, 20)]);
    assert_eq!(history.version_before_first_fetch(None), None);
}

#[tokio::test(start_paused = true)]
async fn only_using_a_new_version_records_the_list_of_a_standby() {
    let listed = key(&[(1, 10), (2, 20)]);
    for (number, outcome) in [(1, Outcome::Healthy), (2, Outcome::Suspected)] {
        let mut history = History::default();
        history.observe_untrusted(Some(listed.clone()));
        history.restore(history_with(&[&[(1, 10)]]).to_record());
        history.record_success(Some(KeyVersion { number, created: listed.versions[&number] }));
        assert_eq!(observe_active(&mut history, &[(1, 10)]), outcome);
    }
}
