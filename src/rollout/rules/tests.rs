//! The decisions that end in a message. [`super::explorer`] tests the rest.

use super::*;
use crate::control_plane::apiservers::tests::server;
use crate::rollout::files::tests::{file, sequence};

/// A view in which nothing is wrong.
pub(in crate::rollout) fn view<'a>(
    files: &'a Sequence,
    own: &'a ApiServer,
    others: &'a [ApiServer],
) -> View<'a> {
    View {
        files,
        removals: Removals::default(),
        is_file_new: false,
        own,
        others,
        absent: &[],
        can_add_flags: false,
        objects: Objects::default(),
        is_reencrypted: true,
    }
}

#[test]
fn a_file_that_is_not_loaded_yet_is_told_from_a_different_one() {
    let text = file("vi");
    let files = sequence(&text, Direction::Enable);
    let current = server("cp1", Some(&text));
    let old = server("cp1", Some("old"));
    let others = [server("cp2", Some("old"))];
    let not_loaded = |node: &str| Step::Blocked(Blocker::NotLoadedYet(node.to_owned()));

    let different = view(&files, &current, &others);
    assert_eq!(different.next_step(), Step::Blocked(Blocker::DifferentFile("cp2".into())));
    assert_eq!(View { is_file_new: true, ..different }.next_step(), not_loaded("cp2"));
    assert_eq!(view(&files, &old, &others).next_step(), not_loaded("cp2"));
    assert_eq!(view(&files, &old, &[]).next_step(), not_loaded("cp1"));
}

#[test]
fn a_restart_needs_a_file_that_harms_no_other_node() {
    let without_flags = server("cp1", None);
    let other_file = server("cp1", Some("other"));
    let others = [server("cp2", None)];
    let encrypted = Objects { are_encrypted: true, ..Objects::default() };
    let undecryptable = Objects { are_undecryptable: true, ..encrypted };
    for (providers, own, objects, step) in [
        ("iv", &without_flags, Objects::default(), Step::Restart),
        ("vi", &without_flags, Objects::default(), Step::Blocked(Blocker::FileNotInUse)),
        ("iv", &other_file, Objects::default(), Step::Blocked(Blocker::FileNotInUse)),
        ("vi", &without_flags, encrypted, Step::Repair),
        ("v", &without_flags, encrypted, Step::AddTemporaryIdentity),
        ("vi", &without_flags, undecryptable, Step::Blocked(Blocker::Undecryptable)),
    ] {
        let files = sequence(&file(providers), Direction::Enable);
        let view = View { can_add_flags: true, objects, ..view(&files, own, &others) };
        assert_eq!(view.next_step(), step, "{providers} {objects:?}");
    }
}

#[test]
fn an_absent_node_delays_everything_except_a_repair() {
    let text = file("vi");
    let files = sequence(&text, Direction::Enable);
    let absent = ["cp2".to_owned()];
    let healthy = server("cp1", Some(&text));
    let waiting = View { absent: &absent, ..view(&files, &healthy, &[]) };
    assert_eq!(waiting.next_step(), Step::Blocked(Blocker::Absent(absent.to_vec())));

    let objects = Objects { are_encrypted: true, ..Objects::default() };
    let broken = View { own: &server("cp1", None), can_add_flags: true, objects, ..waiting };
    assert_eq!(broken.next_step(), Step::Repair);
}

#[test]
fn flags_that_this_command_cannot_add_need_the_operator() {
    let files = sequence(&file("iv"), Direction::Enable);
    assert_eq!(
        view(&files, &server("cp1", None), &[]).next_step(),
        Step::Blocked(Blocker::NoFlags)
    );
}

#[test]
fn a_temporary_identity_must_be_loaded_before_it_is_used() {
    let original = file("v");
    let temporary = sequence(&original, Direction::Enable).with_temporary_identity().unwrap();
    let files = sequence(&temporary, Direction::Enable);
    let step = |loaded| {
        View { is_reencrypted: false, ..view(&files, &server("cp1", Some(loaded)), &[]) }
            .next_step()
    };
    assert_eq!(step(&original), Step::Blocked(Blocker::NotLoadedYet("cp1".into())));
    assert_eq!(step(&temporary), Step::Reencrypt);
}
