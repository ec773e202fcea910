//! The progress messages of a rollout.

use std::collections::BTreeMap;

use super::files::{Direction, READ, START, Sequence, WRITE};
use super::rules::Step;
use crate::control_plane::apiservers::ApiServer;

/// A line about the state of the kube-apiservers, and one about the next step. Either may be empty.
pub(super) fn lines(
    files: &Sequence,
    servers: &[ApiServer],
    absent: &[String],
    step: &Step,
) -> [String; 2] {
    [summary(files, servers, absent), next_step(files, step)]
}

fn summary(files: &Sequence, servers: &[ApiServer], absent: &[String]) -> String {
    if servers.is_empty() {
        return String::new();
    }
    let mut nodes_by_state = BTreeMap::<String, Vec<&str>>::new();
    for server in servers {
        nodes_by_state.entry(state(files, server)).or_default().push(&server.name);
    }
    for node in absent {
        nodes_by_state.entry("not responding".to_owned()).or_default().push(node);
    }
    let mut groups: Vec<_> = nodes_by_state
        .iter()
        .map(|(state, nodes)| format!("on {}: {state}", nodes.join(", ")))
        .collect();
    groups.sort();
    format!("State of kube-apiserver {}", groups.join("; "))
}

fn state(files: &Sequence, server: &ApiServer) -> String {
    let Some(hash) = &server.file_hash else { return "no encryption".to_owned() };
    let position = files.position(hash);
    let provider = &files.provider_name;
    let has_switched =
        position >= Some(WRITE) || (files.current == START && files.writes_with_goal);
    match (files.direction, position) {
        (_, None) => "another EncryptionConfiguration".to_owned(),
        (Direction::Enable, _) if has_switched => format!("encrypting with {provider}"),
        (Direction::Enable, Some(READ)) => format!("able to decrypt with {provider}"),
        (Direction::Enable, _) => "original EncryptionConfiguration".to_owned(),
        (Direction::Disable, _) if has_switched => "writing unencrypted objects".to_owned(),
        (Direction::Disable, _) => "still encrypting".to_owned(),
    }
}

fn next_step(files: &Sequence, step: &Step) -> String {
    let provider = match files.direction {
        Direction::Enable => &files.provider_name,
        Direction::Disable => "identity",
    };
    let action = match step {
        Step::Restart => "restart kube-apiserver on this node with the encryption flags",
        Step::Repair => "restore the lost flags, and restart kube-apiserver on this node",
        Step::Write(READ) => &format!("let this node read objects of the provider {provider}"),
        Step::Write(WRITE) | Step::CatchUp => {
            &format!("let this node write with the provider {provider}")
        }
        Step::Write(_) => "remove a provider that no object needs",
        Step::AddTemporaryIdentity => "add `identity` until unencrypted objects are re-encrypted",
        Step::RemoveTemporaryIdentity => "remove the temporary `identity`",
        Step::Reencrypt => {
            &format!("scan etcd, and move existing objects to the provider {provider}")
        }
        Step::Blocked(blocker) if blocker.needs_operator() => {
            return format!("Action required: {blocker}");
        }
        Step::Blocked(blocker) => return format!("Waiting: {blocker}"),
        Step::Done => return String::new(),
    };
    format!("Next: {action}")
}
