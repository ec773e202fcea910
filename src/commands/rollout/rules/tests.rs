//! Tests for the decisions that produce a message for the operator. [`super::explorer`] covers all
//! other decisions.
//!
//! Strings such as `"vi"` list the providers of an EncryptionConfiguration in order: `v` is the
//! daemon, and `i` is the `identity` provider.

use super::*;
use crate::commands::control_plane::apiservers::tests::server;
use crate::commands::rollout::plan::tests::{compute_plan, file};

/// Builds a view of a healthy cluster.
pub(in crate::commands::rollout) fn view<'a>(
    plan: &'a RolloutPlan,
    own: &'a ApiServer,
    others: &'a [ApiServer],
) -> View<'a> {
    View {
        plan,
        removals: Removals::default(),
        is_file_new: false,
        own,
        others,
        absent: &[],
        can_add_flags: false,
        objects: ObjectSummary::default(),
        is_reencrypted: true,
    }
}

#[test]
fn distinguishes_a_pending_reload_from_a_different_file() {
    let text = file("vi");
    let plan = compute_plan(&text, Direction::Enable);
    let current = server("cp1", Some(&text));
    let old = server("cp1", Some("old"));
    let others = [server("cp2", Some("old"))];
    let not_loaded = |node: &str| Step::Blocked(Blocker::NotLoadedYet(node.to_owned()));

    let different = view(&plan, &current, &others);
    assert_eq!(different.next_step(), Step::Blocked(Blocker::DifferentFile("cp2".into())));
    assert_eq!(View { is_file_new: true, ..different }.next_step(), not_loaded("cp2"));
    assert_eq!(view(&plan, &old, &others).next_step(), not_loaded("cp2"));
    assert_eq!(view(&plan, &old, &[]).next_step(), not_loaded("cp1"));
}

#[test]
fn restarts_only_with_a_file_that_is_safe_for_other_nodes() {
    let without_flags = server("cp1", None);
    let other_file = server("cp1", Some("other"));
    let others = [server("cp2", None)];
    let encrypted = ObjectSummary { are_encrypted: true, ..ObjectSummary::default() };
    let undecryptable = ObjectSummary { are_undecryptable: true, ..encrypted };
    for (providers, own, objects, step) in [
        ("iv", &without_flags, ObjectSummary::default(), Step::Change(NodeChange::Restart)),
        ("vi", &without_flags, ObjectSummary::default(), Step::Blocked(Blocker::FileNotInUse)),
        ("iv", &other_file, ObjectSummary::default(), Step::Blocked(Blocker::FileNotInUse)),
        ("vi", &without_flags, encrypted, Step::Change(NodeChange::Repair)),
        ("v", &without_flags, encrypted, Step::Change(NodeChange::AddTemporaryIdentity)),
        ("vi", &without_flags, undecryptable, Step::Blocked(Blocker::Undecryptable)),
    ] {
        let plan = compute_plan(&file(providers), Direction::Enable);
        let view = View { can_add_flags: true, objects, ..view(&plan, own, &others) };
        assert_eq!(view.next_step(), step, "{providers} {objects:?}");
    }
}

#[test]
fn an_absent_node_delays_everything_except_a_repair() {
    let text = file("vi");
    let plan = compute_plan(&text, Direction::Enable);
    let absent = ["cp2".to_owned()];
    let healthy = server("cp1", Some(&text));
    let waiting = View { absent: &absent, ..view(&plan, &healthy, &[]) };
    assert_eq!(waiting.next_step(), Step::Blocked(Blocker::Absent(absent.to_vec())));

    let objects = ObjectSummary { are_encrypted: true, ..ObjectSummary::default() };
    let broken = View { own: &server("cp1", None), can_add_flags: true, objects, ..waiting };
    assert_eq!(broken.next_step(), Step::Change(NodeChange::Repair));
}

#[test]
fn blocks_if_missing_flags_cannot_be_added() {
    let plan = compute_plan(&file("iv"), Direction::Enable);
    assert_eq!(view(&plan, &server("cp1", None), &[]).next_step(), Step::Blocked(Blocker::NoFlags));
}

#[test]
fn reencrypts_only_after_the_temporary_identity_provider_is_loaded() {
    let original = file("v");
    let temporary = compute_plan(&original, Direction::Enable).with_temporary_identity().unwrap();
    let plan = compute_plan(&temporary, Direction::Enable);
    let step = |loaded| {
        View { is_reencrypted: false, ..view(&plan, &server("cp1", Some(loaded)), &[]) }.next_step()
    };
    assert_eq!(step(&original), Step::Blocked(Blocker::NotLoadedYet("cp1".into())));
    assert_eq!(step(&temporary), Step::Reencrypt);
}
