//! The sentences in the finding for outage protection.

use std::collections::BTreeSet;
use std::time::Duration;

use super::format_versions;
use crate::keyring::KeyringError;
use crate::keyring::kek::state::State;
use crate::keyring::outage::LocalKeyEntry;
use crate::keyring::rotation::KeyVersion;
use crate::keyring::state_key::StateKey;
use crate::text::{capitalize, human_duration};

pub(in crate::keyring::kek) const NOT_AVAILABLE_IN_HSM: &str =
    "not available for a key in an HSM, so every call requires Vault";

pub(in crate::keyring::kek) const KEY_IS_MISSING: &str =
    "the local keys still decrypt, but they do not encrypt while the Transit key is missing";

/// Lists the local keys that can decrypt, and says which events they survive.
pub(in crate::keyring::kek) fn ready(state: &State, state_key: &StateKey) -> String {
    let entries = state.local_keys.usable_for_decrypt();
    let mut numbers: Vec<_> = entries.map(|(entry, _)| entry.wrapped.version()).collect();
    numbers.sort_unstable();
    let versions = format_versions(&numbers);
    format!("ready, with the local keys of {versions}; {}", persistence(state, state_key))
}

/// Says that the local keys work for another `lifetime`, and why Vault has not confirmed them.
pub(in crate::keyring::kek) fn unconfirmed(
    state: &State,
    state_key: &StateKey,
    lifetime: Duration,
    test_error: Option<&KeyringError>,
) -> String {
    let text = format!(
        "local keys encrypt and decrypt without Vault for another {}; {}",
        human_duration(lifetime),
        persistence(state, state_key)
    );
    match test_error {
        Some(error) => format!("{text}. Their last test failed. {error}"),
        None => text,
    }
}

/// Says that a policy denies the test of `entry`, which works for another `lifetime`.
pub(in crate::keyring::kek) fn denied(entry: &LocalKeyEntry, lifetime: Duration) -> String {
    format!(
        "Vault denies access to the local key, so it will be erased in {}. {}. If this is \
         unintended, fix the policy",
        human_duration(lifetime),
        entry.last_error
    )
}

/// Says that the expired local keys of the versions with these `numbers` are kept.
pub(in crate::keyring::kek) fn kept_keys(numbers: &[u32]) -> String {
    format!(
        "the local keys of {} have expired. The daemon keeps them without using them, because they \
         may be the last copy. Do not restart the daemon. Do not reboot this node. See \
         docs/incidents/lost-key.md",
        format_versions(numbers)
    )
}

/// Says that `state.json` has local keys with these `key_ids`, which the configuration cannot use.
pub(in crate::keyring::kek) fn unused_records(
    is_enabled: bool,
    key_ids: BTreeSet<String>,
) -> String {
    let switch = if is_enabled { "on" } else { "off" };
    format!(
        "turned {switch}, but state.json contains local keys that Vault may not be able to supply \
         again. The daemon keeps them without using them. To decrypt with them, undo the change to \
         `outage` or `keyNames`, and reload the daemon. If no object or backup needs them, add {} \
         to `retired`",
        Vec::from_iter(key_ids).join(", ")
    )
}

/// Says why the `active` version, or another one, has no local key.
pub(in crate::keyring::kek) fn no_local_key(
    state: &State,
    state_key: &StateKey,
    active: Option<KeyVersion>,
) -> String {
    let reason = missing_local_key_reason(state, state_key, active);
    format!("not protected, because there is no local key. {}", capitalize(reason))
}

/// Explains why a local key is missing, and adds the state key's error if the state key is lost.
fn missing_local_key_reason(
    state: &State,
    state_key: &StateKey,
    active: Option<KeyVersion>,
) -> String {
    let has_fetched_metadata = state.history.metadata.is_some() || state.history.is_replaced();
    let default_reason = if active.is_none() && has_fetched_metadata {
        "no version of the Transit key can encrypt"
    } else {
        "it has not been derived yet"
    };
    let reason = state
        .local_keys
        .derive_error
        .clone()
        .or_else(|| state.local_keys.unavailable_reason(active?))
        .unwrap_or_else(|| default_reason.to_owned());

    match state_key {
        StateKey::Lost(state_key_error) => format!("{reason}. {}", capitalize(state_key_error)),
        StateKey::Persistent(_) | StateKey::Volatile(_) | StateKey::Absent => reason,
    }
}

/// Describes whether outage protection survives a reboot, only a restart of the daemon, or neither.
fn persistence(state: &State, state_key: &StateKey) -> String {
    const NOT_PERSISTENT: &str = "does not survive a reboot";
    match state_key {
        StateKey::Absent => format!("{NOT_PERSISTENT} or a restart of the daemon"),
        StateKey::Lost(reason) => {
            format!("{NOT_PERSISTENT} or a restart of the daemon. {}", capitalize(reason))
        }
        _ if state.local_keys.is_save_overdue() => {
            format!("{NOT_PERSISTENT}, because `stateDir` cannot be written, or is in memory")
        }
        _ if !state.local_keys.is_saved() => {
            format!("{NOT_PERSISTENT} or a restart of the daemon until the keys are saved")
        }
        StateKey::Volatile(_) => format!("survives a restart of the daemon, but {NOT_PERSISTENT}"),
        StateKey::Persistent(_) if state.history.record.vault_needed.is_some() => format!(
            "{NOT_PERSISTENT} until `vault-kms-proxy reencrypt` has run on this node, because an \
             older object can only be decrypted by Vault"
        ),
        StateKey::Persistent(_) => "survives a reboot".to_owned(),
    }
}
