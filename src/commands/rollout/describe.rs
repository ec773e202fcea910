//! Formats the progress messages of a [rollout](super).

use std::collections::BTreeMap;

use super::plan::{Direction, READ_STAGE, RolloutPlan, START_STAGE, WRITE_STAGE};
use super::rules::{NodeChange, Step};
use crate::commands::control_plane::apiservers::ApiServer;
use crate::commands::control_plane::progress::CHECKING;

/// Returns two lines: the state of the kube-apiservers and the next step. Either may be empty.
/// `absent` lists the nodes whose kube-apiserver did not respond.
pub(super) fn progress_lines(
    plan: &RolloutPlan,
    servers: &[ApiServer],
    absent: &[String],
    step: &Step,
) -> [String; 2] {
    [describe_servers(plan, servers, absent), describe_step(plan, step)]
}

/// Describes what the command waits for during `step`, for the status line.
pub(super) fn activity(step: &Step) -> String {
    match step {
        Step::Blocked(blocker) => {
            // The advice after the first sentence has already been printed.
            let message = blocker.to_string();
            format!("Waiting: {}", message.split(". ").next().unwrap_or_default())
        }
        Step::Change(NodeChange::Restart) => {
            "Waiting for all kube-apiservers to stay ready before the restart".to_owned()
        }
        _ => CHECKING.to_owned(),
    }
}

/// Describes all kube-apiservers, grouping nodes that are in the same state.
fn describe_servers(plan: &RolloutPlan, servers: &[ApiServer], absent: &[String]) -> String {
    if servers.is_empty() {
        return String::new();
    }

    let mut nodes_by_state = BTreeMap::<String, Vec<&str>>::new();
    for server in servers {
        nodes_by_state.entry(describe_server(plan, server)).or_default().push(&server.name);
    }
    for node in absent {
        nodes_by_state.entry("unknown".to_owned()).or_default().push(node);
    }

    let mut groups: Vec<_> = nodes_by_state
        .iter()
        .map(|(state, nodes)| format!("on {}: {state}", nodes.join(", ")))
        .collect();
    groups.sort();
    format!("State of kube-apiserver {}", groups.join("; "))
}

/// Describes how far one kube-apiserver has progressed.
fn describe_server(plan: &RolloutPlan, server: &ApiServer) -> String {
    let Some(hash) = &server.file_hash else { return "no encryption".to_owned() };
    let stage = plan.stage_of(hash);
    let provider = plan.provider_names().join(", ");
    let has_switched = stage >= Some(WRITE_STAGE)
        || (plan.current_stage == START_STAGE && plan.uses_target_for_writes);
    match (plan.direction, stage) {
        (_, None) => "unrecognized EncryptionConfiguration".to_owned(),
        (Direction::Enable, _) if has_switched => format!("encrypting with {provider}"),
        (Direction::Enable, Some(READ_STAGE)) => format!("able to decrypt with {provider}"),
        (Direction::Enable, _) => "original EncryptionConfiguration".to_owned(),
        (Direction::Disable, _) if has_switched => "writing unencrypted objects".to_owned(),
        (Direction::Disable, _) => "still encrypting".to_owned(),
    }
}

/// Describes the next step, or what blocks it. Returns an empty string if the rollout is done.
fn describe_step(plan: &RolloutPlan, step: &Step) -> String {
    let provider = match (plan.direction, &plan.provider_names()[..]) {
        (Direction::Enable, [name]) => format!("the {name} provider"),
        (Direction::Enable, names) => format!("the providers {}", names.join(", ")),
        (Direction::Disable, _) => "the identity provider".to_owned(),
    };
    let action = match step {
        Step::Change(NodeChange::Restart) => {
            "restart kube-apiserver on this node with the encryption flags"
        }
        Step::Change(NodeChange::Repair) => {
            "restore the missing encryption flags, and restart kube-apiserver on this node"
        }
        Step::Change(NodeChange::AdvanceTo(READ_STAGE)) => {
            &format!("configure this node to read with {provider}")
        }
        Step::Change(NodeChange::AdvanceTo(WRITE_STAGE) | NodeChange::CatchUp) => {
            &format!("configure this node to write with {provider}")
        }
        Step::Change(NodeChange::AdvanceTo(_)) => "remove a provider that is no longer needed",
        Step::Change(NodeChange::AddTemporaryIdentity) => {
            "temporarily add the `identity` provider, so that unencrypted objects stay readable \
             until they are encrypted"
        }
        Step::Change(NodeChange::RemoveTemporaryIdentity) => "remove the temporary `identity`",
        Step::Reencrypt => &format!("scan etcd and migrate existing objects to {provider}"),
        Step::Blocked(blocker) if blocker.needs_operator() => {
            return format!("Action required: {blocker}");
        }
        Step::Blocked(blocker) => return format!("Waiting: {blocker}"),
        Step::Done => return String::new(),
    };
    format!("Next: {action}")
}
