//! A rollout continues from each EncryptionConfiguration in `tests/fixtures/enable`, which an
//! earlier build wrote. Nodes compare their files by hash, so each step must also produce the same
//! bytes as that build did.
//!
//! If a test fails, an upgrade would interrupt a rollout. Do not change the fixture.

use std::path::Path;

use super::tests::view;
use super::*;
use crate::commands::control_plane::apiservers::tests::server;
use crate::commands::encryption_config::SECRETS;
use crate::commands::encryption_config::resource_list::ResourceList;
use crate::commands::rollout::plan::{Goal, READ_STAGE, START_STAGE, UNENCRYPTED};

/// The stage that removes a provider. It is the last one in both rollouts.
const LAST_STAGE: usize = 3;

/// The files of one `enable`.
struct Rollout {
    removals: Removals,
    /// The files, indexed by stage.
    files: [String; LAST_STAGE + 1],
    /// The last file with a temporary `identity`.
    repair_file: String,
}

fn rollouts() -> [Rollout; 2] {
    let from_unencrypted = Rollout {
        removals: Removals { identity: true, old_plugins: false },
        files: [
            UNENCRYPTED.to_owned(),
            read("from-unencrypted/1-read.yaml"),
            read("from-unencrypted/2-write.yaml"),
            read("from-unencrypted/3-remove-identity.yaml"),
        ],
        repair_file: read("from-unencrypted/4-temporary-identity.yaml"),
    };
    let from_kms_v1 = Rollout {
        removals: Removals { identity: false, old_plugins: true },
        files: [
            read("from-kms-v1/0-start.yaml"),
            read("from-kms-v1/1-read.yaml"),
            read("from-kms-v1/2-write.yaml"),
            read("from-kms-v1/3-remove-old-plugins.yaml"),
        ],
        repair_file: read("from-kms-v1/4-temporary-identity.yaml"),
    };
    [from_unencrypted, from_kms_v1]
}

fn read(name: &str) -> String {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/enable");
    std::fs::read_to_string(directory.join(name)).unwrap()
}

fn plan_from(file: &str) -> RolloutPlan {
    let goal = Goal {
        direction: Direction::Enable,
        resources: &ResourceList::parse(SECRETS),
        socket: "/run/vault-kms-proxy/kms.sock",
        provider_name: None,
    };
    RolloutPlan::new(file, goal).unwrap()
}

/// Checks that the next step is `change`, and that it installs `expected_file`.
#[track_caller]
fn expect_change(view: View<'_>, change: NodeChange, expected_file: &str) {
    assert_eq!(view.next_step(), Step::Change(change));
    let next_file = change.next_file(view.plan).unwrap();
    assert_eq!(String::from_utf8(next_file).unwrap(), expected_file);
}

#[test]
fn each_file_is_followed_by_the_next_one() {
    for Rollout { removals, files, .. } in rollouts() {
        for stage in START_STAGE..LAST_STAGE {
            let plan = plan_from(&files[stage]);
            let own = server("cp1", Some(&files[stage]));
            let view = View { removals, ..view(&plan, &own, &[]) };
            expect_change(view, NodeChange::AdvanceTo(stage + 1), &files[stage + 1]);
        }
    }
}

#[test]
fn the_rollout_finishes_once_the_objects_are_reencrypted() {
    for Rollout { files, .. } in rollouts() {
        // Without a request to remove a provider, the rollout can end at either stage.
        for file in [&files[WRITE_STAGE], &files[LAST_STAGE]] {
            let plan = plan_from(file);
            let own = server("cp1", Some(file));
            let reencrypted = view(&plan, &own, &[]);
            assert_eq!(View { is_reencrypted: false, ..reencrypted }.next_step(), Step::Reencrypt);
            assert_eq!(reencrypted.next_step(), Step::Done);
        }
    }
}

#[test]
fn a_node_waits_for_a_node_with_an_earlier_file() {
    for Rollout { files, .. } in rollouts() {
        for stage in READ_STAGE..=LAST_STAGE {
            let plan = plan_from(&files[stage]);
            let own = server("cp1", Some(&files[stage]));
            for earlier_file in &files[..stage] {
                let others = [server("cp2", Some(earlier_file))];
                let behind = Blocker::Behind(vec!["cp2".to_owned()]);
                assert_eq!(view(&plan, &own, &others).next_step(), Step::Blocked(behind));
            }
        }
    }
}

#[test]
fn a_node_catches_up_with_a_node_that_already_encrypts() {
    for Rollout { files, .. } in rollouts() {
        let plan = plan_from(&files[START_STAGE]);
        let own = server("cp1", Some(&files[START_STAGE]));
        let others = [server("cp2", Some(&files[WRITE_STAGE]))];
        expect_change(view(&plan, &own, &others), NodeChange::CatchUp, &files[WRITE_STAGE]);
    }
}

#[test]
fn a_repair_adds_the_same_temporary_identity() {
    for Rollout { files, repair_file, .. } in rollouts() {
        let plan = plan_from(&files[LAST_STAGE]);
        let own = server("cp1", Some(&files[LAST_STAGE]));
        let objects = ObjectSummary { need_identity: true, ..ObjectSummary::default() };
        let view = View { objects, ..view(&plan, &own, &[]) };
        expect_change(view, NodeChange::AddTemporaryIdentity, &repair_file);
    }
}

#[test]
fn an_unfinished_repair_restores_the_original_file() {
    for Rollout { files, repair_file, .. } in rollouts() {
        let plan = plan_from(&repair_file);
        let own = server("cp1", Some(&repair_file));
        let reencrypted = view(&plan, &own, &[]);
        assert_eq!(View { is_reencrypted: false, ..reencrypted }.next_step(), Step::Reencrypt);
        expect_change(reencrypted, NodeChange::RemoveTemporaryIdentity, &files[LAST_STAGE]);
    }
}
