//! Tests when a mark begins and ends.

use tokio::time::advance;

use super::KeyEvidence::{DeniesPrimaryKey, HasKey, LacksOtherKey, LacksPrimaryKey, Unusable};
use super::*;
use crate::config::settings::{ClusterName, KekName};

fn kek(name: &str) -> KekSettings {
    KekSettings {
        name: KekName::try_new(name).unwrap(),
        transit_key: name.to_owned(),
        mount: "kms".into(),
        namespace: None,
        cluster: ClusterName::try_new("default").unwrap(),
        epoch: None,
        pinned_version: None,
        known_version: None,
    }
}

fn rejected_for(delay: Duration) -> RejectedLogin {
    RejectedLogin { message: String::new(), credentials: None, retry_at: Instant::now() + delay }
}

fn is_marked(marks: &Marks, cluster_id: &str) -> bool {
    marks.rank(cluster_id) > Rank::default()
}

#[test]
fn only_a_missing_primary_key_weighs_more_than_a_rejected_login() {
    let mut marks = Marks::default();
    marks.record_rejected_login("login", rejected_for(Duration::ZERO));
    marks.record_key("primary key", &kek("a"), LacksPrimaryKey);
    for name in ["b", "c", "c"] {
        marks.record_key("other keys", &kek(name), LacksOtherKey);
    }
    marks.record_key("denied", &kek("a"), DeniesPrimaryKey);
    let ranks =
        ["unmarked", "denied", "other keys", "login", "primary key"].map(|id| marks.rank(id));
    assert!(ranks.is_sorted_by(|better, worse| better < worse), "{ranks:?}");
    assert_eq!(marks.changes(), 5, "the same evidence adds no second mark");
}

#[tokio::test(start_paused = true)]
async fn time_alone_ends_no_mark() {
    let mut marks = Marks::default();
    marks.record_key("rebuilt", &kek("a"), LacksPrimaryKey);
    advance(100 * MIN_DURATION).await;
    marks.record_key("original", &kek("a"), HasKey);
    marks.forget_unlisted(|_| true);
    assert!(is_marked(&marks, "rebuilt"));
}

#[tokio::test(start_paused = true)]
async fn an_outage_ends_the_marks_that_are_due() {
    let mut marks = Marks::default();
    marks.record_key("key", &kek("a"), LacksPrimaryKey);
    marks.record_rejected_login("login", rejected_for(2 * MIN_DURATION));
    for expected in [[true, true], [false, true], [false, false]] {
        marks.record_key("original", &kek("a"), Unusable);
        assert_eq!(["key", "login"].map(|id| is_marked(&marks, id)), expected);
        advance(MIN_DURATION).await;
    }
}

#[test]
fn a_key_that_is_found_ends_only_its_own_mark() {
    let mut marks = Marks::default();
    marks.record_key("cluster", &kek("a"), LacksPrimaryKey);
    marks.record_key("cluster", &kek("b"), LacksPrimaryKey);
    marks.record_key("cluster", &kek("a"), HasKey);
    assert!(is_marked(&marks, "cluster"));
    marks.record_key("cluster", &KekSettings { mount: "moved".into(), ..kek("b") }, HasKey);
    assert!(!is_marked(&marks, "cluster"));
}

#[tokio::test(start_paused = true)]
async fn a_mistake_in_a_second_key_does_not_move_the_calls() {
    let mut marks = Marks::default();
    marks.record_key("rebuilt", &kek("a"), LacksPrimaryKey);
    advance(MIN_DURATION).await;
    marks.record_key("original", &kek("typo"), LacksOtherKey);
    assert!(marks.rank("original") < marks.rank("rebuilt"));
}

#[tokio::test(start_paused = true)]
async fn clusters_that_all_lack_the_key_take_turns() {
    for evidence in [LacksPrimaryKey, DeniesPrimaryKey] {
        let mut marks = Marks::default();
        for cluster_id in ["first", "second", "first"] {
            marks.record_key(cluster_id, &kek("a"), evidence);
        }
        assert_eq!(marks.rank("first"), marks.rank("second"));
        advance(MIN_DURATION).await;
        marks.record_key("first", &kek("a"), evidence);
        assert!(marks.rank("second") < marks.rank("first"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_has_left_is_forgotten_after_the_delay_of_its_login() {
    let mut marks = Marks::default();
    marks.record_rejected_login("gone", rejected_for(2 * MIN_DURATION));
    for expected in [true, false] {
        advance(MIN_DURATION).await;
        marks.forget_unlisted(|_| false);
        assert_eq!(is_marked(&marks, "gone"), expected);
    }
}
