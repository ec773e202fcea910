//! Compares the running configuration with a new one: what changes, and what a reload must reject.
//!
//! Two mistakes make objects unreadable, but cause no error at once: removing a KEK that is still
//! needed, and encrypting with a KEK that the other nodes do not have yet. So a KEK can only be
//! removed if `retired` lists it. A new KEK can only decrypt at first; a later reload can make it
//! encrypt.

use std::collections::{BTreeMap, BTreeSet};

use super::diagnostics::Problem;
use super::file::schema::NEED_RESTART;
use super::load::Loaded;
use super::outline::Outline;

/// The changes that a reload must reject: those that need a restart, and those of KEKs that could
/// make objects unreadable.
///
/// `started` is the configuration at the daemon's start, and `running` the current one. `in_use`
/// contains the KEKs that decrypted a request recently, each with the time from which a reload may
/// remove it.
pub fn forbidden(
    new: &Loaded,
    started: &Outline,
    running: Option<&Outline>,
    in_use: &BTreeMap<String, String>,
) -> Vec<Problem> {
    let Loaded { settings, places, outline: wanted, .. } = new;
    let mut problems = Vec::new();
    let mut reject = |key: &str, what: String, advice: String| {
        problems.push(Problem::error(key, places.of_key(key), what, advice));
    };
    for (key, from, to) in changes(&started.values, &wanted.values) {
        let is_below = |rest: &str| rest.is_empty() || rest.starts_with('.');
        if NEED_RESTART.iter().any(|it| key.strip_prefix(it).is_some_and(is_below)) {
            let (from, to) = (from.unwrap_or("nothing"), to.unwrap_or("nothing"));
            reject(
                key,
                format!("it cannot change from {from} to {to} while the daemon runs"),
                "restart the daemon, or undo the change".to_owned(),
            );
        }
    }
    let Some(running) = running else { return problems };
    let (before, after) = (&running.key_names, &wanted.key_names);
    for (index, name) in before.iter().enumerate().filter(|(_, name)| !after.contains(name)) {
        if index == 0 {
            reject(
                "keyNames",
                format!("the key `{name}` encrypts now, so objects in etcd need it"),
                format!(
                    "first put another key before `{name}` on every node, then run \
                     `vault-kms-proxy reencrypt`"
                ),
            );
        } else if !settings.reload.retired.contains(name) {
            reject(
                "keyNames",
                format!("the key `{name}` was removed, but objects in etcd may need it"),
                format!(
                    "add it to the end of keyNames; if nothing in etcd or in a backup needs it, \
                     write `retired: [{name}]`"
                ),
            );
        } else if let Some(from) = in_use.get(name) {
            reject(
                "retired",
                format!("an object may have needed the key `{name}` in the last ten minutes"),
                format!(
                    "find the objects that need it: `vault-kms-proxy scan --require-none-on \
                     {name}`. If there are none, a reload is accepted from {from}"
                ),
            );
        }
    }
    if let Some(primary) = after.first().filter(|name| !before.contains(name)) {
        let known = before.join(", ");
        reject(
            "keyNames[0]",
            format!(
                "the key `{primary}` would encrypt at once, but the daemons of other nodes may \
                 not have it yet"
            ),
            format!(
                "first add it at the end (keyNames: [{known}, {primary}]) and reload on every \
                 node; then move it to the front. If all other nodes already encrypt with it, restart \
                 the daemon instead"
            ),
        );
    }
    problems
}

/// Describes each difference in one line.
pub fn differences(running: &Outline, wanted: &Outline) -> Vec<String> {
    let mut lines = Vec::new();
    let (from, to) = (&running.key_names, &wanted.key_names);
    if from != to {
        lines.push(format!("keyNames: {} -> {}", from.join(", "), to.join(", ")));
    }
    if let Some(first) = to.first().filter(|name| from.first() != Some(name)) {
        lines.push(format!("{first} encrypts. Every other node must already list it."));
    }
    lines.extend(changes(&running.values, &wanted.values).map(|(key, before, after)| {
        format!("{key}: {} -> {}", before.unwrap_or("nothing"), after.unwrap_or("nothing"))
    }));
    lines
}

/// A key, its old value and its new one.
type Change<'a> = (&'a str, Option<&'a str>, Option<&'a str>);

/// The values that differ.
fn changes<'a>(
    before: &'a BTreeMap<String, String>,
    after: &'a BTreeMap<String, String>,
) -> impl Iterator<Item = Change<'a>> {
    let keys: BTreeSet<&str> = before.keys().chain(after.keys()).map(String::as_str).collect();
    let values = keys.into_iter().map(move |key| {
        (key, before.get(key).map(String::as_str), after.get(key).map(String::as_str))
    });
    values.filter(|(_, before, after)| before != after)
}
