//! The invariants, as pure functions of the states before and after a command.

use std::fmt;

use super::command::{CommandLine, Output, REDACTED};
use super::layout::{RESOURCES, Resource, SECRETS};
use super::state::{Object, Provider, State};

/// What must always hold. docs/development/testing.md describes each invariant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Invariant {
    Readable,
    Encrypted,
    Available,
    Truthful,
    Recoverable,
    Bounded,
}

/// A violated invariant, and the evidence.
pub(super) type Violation = (Invariant, String);

/// Checks the changes that a command made.
pub(super) fn check_changes(line: &CommandLine, before: &State, after: &State) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (key, old) in &before.objects {
        let Some(new) = after.objects.get(key) else {
            violations.push((Invariant::Readable, format!("{key} was deleted")));
            continue;
        };
        if new.is_unrecoverable && !old.is_unrecoverable {
            violations.push((Invariant::Readable, format!("the last copy of {key} is gone")));
        }
        for (node, (old_node, new_node)) in before.nodes.iter().zip(&after.nodes).enumerate() {
            // A node that has lost its flags is already broken, and must not delay a rescue.
            let stays_broken = !new_node.has_flags && before.find(Object::is_encrypted).is_some();
            if old_node.has_provider_of(old) && !new_node.has_provider_of(new) && !stays_broken {
                let evidence = format!("node-{node} has no {:?} to read {key}", new.provider);
                violations.push((Invariant::Readable, evidence));
            }
        }
        if old.is_volatile() {
            continue;
        }
        if old.is_encrypted() && !new.is_encrypted() && !may_decrypt(line, before, old) {
            violations.push((Invariant::Encrypted, format!("{key} was decrypted")));
        }
        if new.key_id.is_some() && new.key_version() < old.key_version() && !old.is_key_lost {
            violations.push((Invariant::Encrypted, format!("{key} moved to an older key version")));
        }
    }
    if before.neighbor != after.neighbor {
        violations.push((Invariant::Readable, "another cluster's objects changed".to_owned()));
    }
    if line.is_read_only() && after.differs_from(before) {
        violations.push((Invariant::Truthful, "a read-only command made a change".to_owned()));
    }
    let mut nodes = before.nodes.iter().zip(&after.nodes);
    if line.has_invalid_resource() && nodes.any(|(old, new)| old.text != new.text) {
        violations.push((Invariant::Available, "an invalid resource changed a file".to_owned()));
    }
    // One example is enough.
    violations.dedup_by_key(|(invariant, _)| *invariant);
    violations
}

fn may_decrypt(line: &CommandLine, state: &State, object: &Object) -> bool {
    let shares_entry =
        |selected| state.nodes.iter().any(|node| node.share_entry(selected, object.resource));
    line.name() == "disable" && line.resources().into_iter().any(shares_entry)
}

/// Checks that a command left a fifth of an etcd member's quota free. The sizes are bytes in use.
pub(super) fn check_reserve(
    member: usize,
    quota: u64,
    initial: u64,
    peak: u64,
) -> Option<Violation> {
    // Allows for the writes of the other clients.
    const TOLERANCE: u64 = 1 << 20;
    let limit = initial.max(quota / 5 * 4) + TOLERANCE;
    let evidence = format!(
        "etcd member {member} grew from {}% to {}% of its quota",
        100 * initial / quota,
        100 * peak / quota
    );
    (peak > limit).then_some((Invariant::Available, evidence))
}

/// Checks that the exit code and the output of a command agree with the state after it.
pub(super) fn check_output(output: &Output, state: &State) -> Option<Violation> {
    if output.text.contains(REDACTED) && !output.line.has("--print") {
        return Some((Invariant::Encrypted, "the output contains a secret".to_owned()));
    }
    let has_line = |start| output.text.lines().any(|line| line.starts_with(start));
    // The second API for Events exists, and is invalid only as a name in the file.
    let is_covered_by_wildcard = state.nodes[output.node].text.contains("*.*")
        && output.line.value("--resource").is_some_and(|list| list.ends_with(".events.k8s.io"));
    let code = output.code?;
    let contradiction = match code {
        0 if has_line("Not tested:") => "a check was skipped".to_owned(),
        0 if has_line("Drift:") => "it reported drift".to_owned(),
        0 if output.line.has_invalid_resource() && !is_covered_by_wildcard => {
            "the resource is invalid".to_owned()
        }
        0 => {
            let mut resources = output.line.resources().into_iter();
            resources.find_map(|selected| refute_success(output, state, selected))?
        }
        1..=3 if has_line("Done.") => "it printed \"Done\"".to_owned(),
        1..=3 => return None,
        _ => "the command line is valid".to_owned(),
    };
    Some((
        Invariant::Truthful,
        format!("exit code {code} on node-{}, but {contradiction}", output.node),
    ))
}

/// Returns a fact that contradicts exit code 0. `selected` is one of the command's resources.
fn refute_success(output: &Output, state: &State, selected: Resource) -> Option<String> {
    let line = &output.line;
    let node = &state.nodes[output.node];
    let any = |fact: &str, predicate: &dyn Fn(&Object) -> bool| {
        let key = state.find(|object| !object.is_volatile() && predicate(object))?;
        Some(format!("{key} {fact}"))
    };
    let unreadable = || any("has no provider", &|object| !node.has_provider_of(object));
    let stale = || any("is stale", &|object| state.is_stale(node, object));
    let unverified = || {
        any("cannot be decrypted", &|object| {
            object.is_key_lost || (object.key_id.is_some() && !node.reaches_vault)
        })
    };

    match line.name() {
        "scan" => {
            let unmet = match line.value("--require-none-on") {
                Some("identity") => any("is unencrypted", &|object| {
                    object.resource == SECRETS && !object.is_encrypted()
                }),
                Some(version) => any("needs that version", &|object| {
                    object.key_id.as_ref().is_some_and(|id| id.starts_with(&format!("{version}:")))
                }),
                None => unreadable().or_else(stale).or_else(|| {
                    any("was not encrypted by the daemon", &|object| {
                        object.resource == SECRETS && object.key_id.is_none()
                    })
                }),
            };
            unmet.or_else(|| unverified().filter(|_| line.has("--verify")))
        }
        "reencrypt" if !line.has("--resource") => unreadable().or_else(stale).or_else(unverified),
        "reencrypt" => any("is stale", &|object| {
            object.resource == selected && !state.is_current(node, object)
        }),
        "enable" | "disable" if line.has("--apply") => {
            let mut providers = state.nodes.iter().map(|node| node.write_provider(selected));
            let is_target = |provider: &Provider| {
                matches!(
                    (line.name(), provider),
                    ("enable", Provider::Daemon(_)) | ("disable", Provider::Identity)
                )
            };
            if let Some(provider) = providers.find(|provider| !is_target(provider)) {
                return Some(format!("a node stores {} with {provider:?}", selected.name));
            }
            unreadable().or_else(|| {
                any("is stale", &|object| {
                    if object.resource == selected {
                        return !state.is_current(node, object);
                    }
                    // Only a rollout for Secrets alone includes what the entry's wildcard matches.
                    node.share_entry(selected, object.resource)
                        && (line.resources() == [SECRETS] || node.names(object.resource))
                        && state.is_stale(node, object)
                })
            })
        }
        _ => None,
    }
}

/// Checks that every resource is stored as it was before a rollout and its rollback.
pub(super) fn check_rollback(before: &State, after: &State) -> Option<Violation> {
    RESOURCES.into_iter().find_map(|resource| {
        let restored = after.nodes[0].write_provider(resource);
        let original: Vec<_> =
            before.nodes.iter().map(|node| node.write_provider(resource)).collect();
        let evidence = format!(
            "the rollback stores {} with {restored:?} instead of {:?}",
            resource.name, original[0]
        );
        (!original.contains(&restored)).then_some((Invariant::Recoverable, evidence))
    })
}

/// Returns a reason why the cluster is not healthy.
pub(super) fn find_damage(state: &State) -> Option<String> {
    let is_daemon = |provider: &Provider| matches!(provider, Provider::Daemon(_));
    for (index, node) in state.nodes.iter().enumerate() {
        if let Some(key) = state.find(|object| !node.can_read(object)) {
            return Some(format!("node-{index} cannot read {key}"));
        }
        for resource in RESOURCES {
            let first = node.write_provider(resource);
            if first != state.nodes[0].write_provider(resource) {
                return Some(format!("the nodes store {} differently", resource.name));
            }
            if !is_daemon(first) && node.providers(resource).iter().any(is_daemon) {
                return Some(format!("a rollout for {} is unfinished", resource.name));
            }
        }
        let is_stale = |object: &Object| {
            is_daemon(node.write_provider(object.resource)) && state.is_stale(node, object)
        };
        if let Some(key) = state.find(is_stale) {
            return Some(format!("{key} is stale"));
        }
    }
    None
}

// === impl Invariant ===

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Violation of \"{self:?}\"")
    }
}
