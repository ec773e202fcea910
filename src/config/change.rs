//! Compares a new configuration with the running one, to describe a reload and to reject unsafe
//! changes.
//!
//! Two mistakes make objects unreadable without causing an immediate error: removing a key
//! encryption key (KEK) that is still needed, and encrypting with a KEK that the other control
//! plane nodes do not have yet. Two rules prevent these mistakes. First, a KEK can be removed only
//! if it is listed in the `retired` setting. Second, a new KEK must first be added as a
//! decrypt-only key. Only a later reload can make it the primary KEK, which is used for encryption.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::diagnostics::{Problem, Problems};
use super::file::schema::REQUIRES_RESTART;
use super::load::LoadedConfig;
use super::redacted::RedactedConfig;

/// Stands in for the value of a setting that is absent.
const UNSET: &str = "(unset)";

/// A setting whose value differs between two configurations.
struct Change<'a> {
    /// The dotted path of the setting, such as `socket.mode`.
    key: &'a str,
    from: &'a str,
    to: &'a str,
}

/// Why a reload cannot apply a configuration.
#[derive(Debug)]
pub struct Rejection {
    pub problems: Problems,
    pub reason: RejectionReason,
}

/// The reasons for a [`Rejection`] that need different actions from the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RejectionReason {
    /// Every change requires a restart. A restart bypasses the checks of a reload, so it is no
    /// remedy for a file that also changes other settings.
    RequiresRestart,
    /// The only problem is that a removed KEK was needed recently.
    KeyInUse,
    /// With this configuration, Vault lacks a key or a version that the daemon has used, or that
    /// `knownKeys` names.
    WrongKey(RedactedConfig),
    Other,
}

impl From<Problems> for Rejection {
    fn from(problems: Problems) -> Self {
        Self { problems, reason: RejectionReason::Other }
    }
}

/// Checks for the changes that a reload must reject.
///
/// `started` is the configuration that the daemon started with, and `running` is the current one.
/// `in_use` maps the name of each KEK that was recently used for decryption to the earliest time at
/// which a reload may remove that KEK.
///
/// # Errors
/// Fails if a change requires a restart, or if a change to the KEKs could make objects unreadable.
pub fn check_changes(
    new: &LoadedConfig,
    started: &RedactedConfig,
    running: Option<&RedactedConfig>,
    in_use: &BTreeMap<String, String>,
) -> Result<(), Rejection> {
    let has_reloadable_change = running.is_some_and(|running| {
        running.key_names != new.redacted.key_names
            || changes(&running.values, &new.redacted.values)
                .any(|change| !requires_restart(change.key))
    });
    let mut problems = changes_requiring_restart(new, started, has_reloadable_change);
    let mut early_removals = Vec::new();
    if let Some(running) = running {
        problems.extend(unsafe_kek_removals(new, running));
        problems.extend(check_new_primary_kek(new, running));
        early_removals = early_kek_removals(new, running, in_use);
    }

    let reason = match (problems.is_empty(), early_removals.is_empty()) {
        (true, true) => return Ok(()),
        (true, false) => RejectionReason::KeyInUse,
        (false, _) if has_reloadable_change => RejectionReason::Other,
        (false, _) => RejectionReason::RequiresRestart,
    };
    problems.extend(early_removals);
    Err(Rejection { problems: Problems::new(problems), reason })
}

/// Describes the differences between two configurations, one per line.
pub fn differences(running: &RedactedConfig, new: &RedactedConfig) -> Vec<String> {
    let mut lines = Vec::new();

    let old_keys = &running.key_names;
    let new_keys = &new.key_names;
    if old_keys != new_keys {
        lines.push(format!("keyNames: {} -> {}", old_keys.join(", "), new_keys.join(", ")));
    }
    if let Some(first) = new_keys.first().filter(|name| old_keys.first() != Some(name)) {
        lines.push(format!(
            "{first} becomes the encryption key. Every other node must already list it."
        ));
    }

    for Change { key, from, to } in changes(&running.values, &new.values) {
        lines.push(format!("{key}: {from} -> {to}"));
    }
    lines
}

/// Whether `new` gives up a key or a version: it removes a KEK, changes the `epoch` of one, or adds
/// an entry to `retired`.
pub fn retires_key(running: &RedactedConfig, new: &LoadedConfig) -> bool {
    let is_given_up = |name: &String| {
        let epoch = format!("keyNames.{name}.epoch");
        !new.redacted.key_names.contains(name)
            || running.values.get(&epoch) != new.redacted.values.get(&epoch)
    };
    let is_newly_retired = |entry: &String| !running.items("retired").any(|item| item == entry);
    running.key_names.iter().any(is_given_up)
        || new.settings.reload.retired.iter().any(is_newly_retired)
}

fn changes_requiring_restart(
    new: &LoadedConfig,
    started: &RedactedConfig,
    has_reloadable_change: bool,
) -> Vec<Problem> {
    let advice = if has_reloadable_change {
        "undo this change, and reload so that the daemon tests the other changes; then make it \
         separately, because it requires a restart"
    } else {
        "undo the change, or restart the daemon at a time when Vault works and no key loss is \
         suspected"
    };
    changes(&started.values, &new.redacted.values)
        .filter(|change| requires_restart(change.key))
        .map(|Change { key, from, to }| {
            let message = format!("cannot change from {from} to {to} while the daemon is running");
            error_at(new, key, message, advice)
        })
        .collect()
}

/// Whether the setting `key` is listed in [`REQUIRES_RESTART`], or is nested in a mapping that is
/// listed there.
fn requires_restart(key: &str) -> bool {
    REQUIRES_RESTART
        .iter()
        .filter_map(|prefix| key.strip_prefix(prefix))
        .any(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Reports each KEK that `new` removes even though objects may still need it.
fn unsafe_kek_removals(new: &LoadedConfig, running: &RedactedConfig) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (index, name) in running.key_names.iter().enumerate() {
        if new.redacted.key_names.contains(name) {
            continue;
        }

        if index == 0 {
            problems.push(error_at(
                new,
                "keyNames",
                format!(
                    "the key `{name}` is the current encryption key, so objects in etcd need it"
                ),
                format!(
                    "first move another key ahead of `{name}` on every node, then run \
                     `vault-kms-proxy reencrypt`"
                ),
            ));
        } else if !new.settings.reload.retired.contains(name) {
            problems.push(error_at(
                new,
                "keyNames",
                format!("the key `{name}` was removed, but objects in etcd may need it"),
                format!(
                    "add it to the end of keyNames; if nothing in etcd or in a backup needs it, \
                     set `retired: [{name}]`"
                ),
            ));
        }
    }
    problems
}

/// Reports each retired, decrypt-only KEK that `new` removes although it is still `in_use`.
fn early_kek_removals(
    new: &LoadedConfig,
    running: &RedactedConfig,
    in_use: &BTreeMap<String, String>,
) -> Vec<Problem> {
    let is_retired_and_removed = |name: &&String| {
        new.settings.reload.retired.contains(name) && !new.redacted.key_names.contains(name)
    };
    let to_problem = |name: &String| {
        let removable_at = in_use.get(name)?;
        Some(error_at(
            new,
            "retired",
            format!("an object may have needed the key `{name}` in the last ten minutes"),
            format!(
                "find the objects that need it: `vault-kms-proxy scan --require-none-on {name}`. \
                 If there are none, reload again after {removable_at}"
            ),
        ))
    };
    running.key_names.iter().skip(1).filter(is_retired_and_removed).filter_map(to_problem).collect()
}

/// Reports an error if `new` would encrypt with a KEK that the running configuration does not have.
fn check_new_primary_kek(new: &LoadedConfig, running: &RedactedConfig) -> Option<Problem> {
    let primary = new.redacted.key_names.first()?;
    if running.key_names.contains(primary) {
        return None;
    }

    let running_keys = running.key_names.join(", ");
    Some(error_at(
        new,
        "keyNames[0]",
        format!(
            "the key `{primary}` would be used for encryption immediately, but other nodes may \
             not have it yet"
        ),
        format!(
            "first add it at the end (keyNames: [{running_keys}, {primary}]) and reload on every \
             node; then move it to the front. If all other nodes already encrypt with it, restart \
             the daemon instead"
        ),
    ))
}

/// Creates an error that points to where the setting `key` is set in `config`.
fn error_at(
    config: &LoadedConfig,
    key: &str,
    message: String,
    advice: impl Into<String>,
) -> Problem {
    Problem::error(key, config.locations.find(key), message, advice)
}

/// Iterates over the settings whose values differ, sorted by dotted path.
fn changes<'a>(
    before: &'a BTreeMap<String, String>,
    after: &'a BTreeMap<String, String>,
) -> impl Iterator<Item = Change<'a>> {
    let keys: BTreeSet<&str> = before.keys().chain(after.keys()).map(String::as_str).collect();
    keys.into_iter().filter(|key| before.get(*key) != after.get(*key)).map(|key| Change {
        key,
        from: before.get(key).map_or(UNSET, String::as_str),
        to: after.get(key).map_or(UNSET, String::as_str),
    })
}
