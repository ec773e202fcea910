//! Translates the messages of a command into what an operator would do.

use super::NODES;
use super::command::{Output, Run};
use crate::{Result, fail};

/// What a message asks the operator to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Run(Run),
    /// Runs the command in the header of the newer EncryptionConfiguration on every node.
    FinishRollout,
    /// Gives every node an EncryptionConfiguration with the providers of all nodes.
    MergeFiles,
    /// Copies the EncryptionConfiguration of this node to the other one, and runs the command.
    CopyFileAndRun(usize, Run),
    /// Adds the encryption flags to the manifest of every kube-apiserver that lacks them.
    RestoreFlags,
    ServeWidgets,
    RotateKey,
    DefragmentEtcd,
}

/// Advice that does not quote a `vault-kms-proxy` command, by a phrase that identifies it.
const MANUAL_ADVICE: &[(&str, Action)] = &[
    ("run the command in the first line of the newer file", Action::FinishRollout),
    ("merge the files so that each provider appears exactly once", Action::MergeFiles),
    ("restore its flag --encryption-provider-config", Action::RestoreFlags),
    ("Make kube-apiserver serve their API", Action::ServeWidgets),
    ("`served: true`", Action::ServeWidgets),
    ("rotate the key with `vault write", Action::RotateKey),
    ("Run `etcdctl defrag`", Action::DefragmentEtcd),
];

/// The phrase with which a message asks for the same command again, in lowercase.
const REPEAT: &str = "run this command";

/// The phrases with which `scan` reports that the daemon does not encrypt a resource. That is the
/// operator's choice, for example after `disable`, and needs no repair.
const NOT_ENABLED: [&str; 2] = ["The daemon does not encrypt Secrets", "or another plugin"];

/// The phrase that precedes the command with which the operator can abandon a `disable`.
const COPY_FILE: &str = "copy this node's EncryptionConfiguration to the other nodes";

const QUOTE: &str = "`vault-kms-proxy ";

/// Returns the actions that a command recommends, in the order of its messages.
///
/// # Errors
/// Fails if the command reports drift without advice that this module knows.
pub(super) fn actions(output: &Output) -> Result<Vec<Action>> {
    let mut actions = Vec::new();
    for message in output.text.lines().filter(|line| !is_progress(line) && !is_not_enabled(line)) {
        let known = actions.len();
        let manual = MANUAL_ADVICE.iter().filter(|(phrase, _)| message.contains(phrase));
        actions.extend(manual.map(|(_, action)| action.clone()));
        actions.extend(quoted_command(message, output.node).map(Action::Run));
        if let Some((_, rest)) = message.split_once(COPY_FILE) {
            let run = quoted_command(rest, output.node);
            actions.extend(run.map(|run| Action::CopyFileAndRun(output.node, run)));
        }
        if let Some((_, rest)) = message.to_lowercase().rsplit_once(REPEAT) {
            actions
                .push(Action::Run(Run::new(&output.line.to_string(), &nodes(rest, output.node))));
        }
        if message.starts_with("Drift:") && actions.len() == known {
            fail!("unknown advice: {message}");
        }
    }
    Ok(actions)
}

/// Whether a command reports that the daemon does not encrypt a resource, and advises nothing else.
pub(super) fn is_informational(output: &Output) -> bool {
    output.text.lines().any(is_not_enabled)
        && actions(output).is_ok_and(|actions| actions.is_empty())
}

fn is_not_enabled(line: &str) -> bool {
    NOT_ENABLED.iter().any(|phrase| line.contains(phrase))
}

/// Returns the rollback command that a preview quotes.
pub(super) fn rollback(preview: &Output) -> Option<Run> {
    let message = preview.text.lines().find(|line| line.starts_with("To roll back"))?;
    quoted_command(message, preview.node)
}

/// Returns the etcd keys that `scan --list-undecryptable` lists.
pub(super) fn undecryptable_objects(scan: &Output) -> Vec<&str> {
    scan.text.lines().filter(|line| line.starts_with("  /")).map(str::trim_start).collect()
}

/// Whether the line begins with the elapsed time. Such a line may be outdated when the command ends.
fn is_progress(line: &str) -> bool {
    line.trim_start().split_once(" s  ").is_some_and(|(time, _)| time.parse::<u32>().is_ok())
}

/// Returns the first quoted command that changes something. A quoted preview is applied.
pub(super) fn quoted_command(message: &str, own_node: usize) -> Option<Run> {
    message.split(QUOTE).skip(1).find_map(|quotation| {
        let (line, rest) = quotation.split_once('`')?;
        let run = Run::new(line, &nodes(rest, own_node));
        if line.contains(char::is_uppercase) {
            // The command has a placeholder.
            return None;
        }
        if !run.line.is_read_only() {
            return Some(run);
        }
        let is_preview = run.line.is_rollout() && !run.line.has("--print");
        is_preview.then(|| Run::new(&format!("{line} --apply"), &NODES))
    })
}

/// Returns the nodes that the first sentence of `text` refers to.
fn nodes(text: &str, own_node: usize) -> Vec<usize> {
    let sentence = text.split(". ").next().unwrap_or_default();
    let names_all_nodes = sentence.contains("on every") || sentence.contains("on all");
    let is_meant = |node: &usize| names_all_nodes || sentence.contains(&format!("node-{node}"));
    let meant: Vec<_> = NODES.into_iter().filter(is_meant).collect();
    if meant.is_empty() { vec![own_node] } else { meant }
}

#[cfg(test)]
mod tests {
    use super::super::command::CommandLine;
    use super::*;

    fn actions_for(text: &str) -> Result<Vec<Action>> {
        actions(&Output {
            line: CommandLine::new("scan"),
            node: 0,
            code: Some(2),
            text: text.to_owned(),
        })
    }

    #[test]
    fn a_quoted_command_runs_where_the_message_says() -> Result {
        for (place, nodes) in [("this node", &[0][..]), ("node-1", &[1]), ("every node", &NODES)] {
            let text = format!("Drift: Run `vault-kms-proxy enable --apply` on {place}.");
            assert_eq!(actions_for(&text)?, [Action::Run(Run::new("enable --apply", nodes))]);
        }
        Ok(())
    }

    #[test]
    fn unknown_advice_is_an_error() {
        assert!(actions_for("Drift: Ask your administrator.").is_err());
    }
}
