//! Chooses the finding for outage protection (see [`crate::keyring::outage`]).

use std::time::Duration;

use super::{Facts, key};
use crate::health::component::{Component, Subject};
use crate::health::diagnosis::{Diagnosis, ProblemKind};
use crate::health::findings::{Finding, Level};
use crate::keyring::KeyringError;
use crate::keyring::kek::messages::protection as messages;
use crate::keyring::kek::state::{Condition, State};
use crate::keyring::outage::{LocalKeyEntry, TestOutcome};
use crate::keyring::rotation::KeyVersion;
use crate::keyring::state_key::StateKey;
use crate::transit::{KeyMetadata, TransitError};

/// Returns the finding for outage protection, or `None` if it is disabled and has left no local
/// keys behind.
pub(super) fn finding(facts: &Facts<'_>) -> Option<Finding> {
    let state = facts.state;
    let Some(protection) = &state.local_keys.protection else {
        return unused_records_finding(facts);
    };
    let state_key = &protection.state_key;
    let active = state.status_version(facts.now).ok();
    let lifetime = active.and_then(|version| state.local_keys.encrypt_lifetime(version));

    let is_unsaved = matches!(state_key, StateKey::Lost(_));
    let finding = kept_keys_finding(state)
        .unwrap_or_else(|| local_keys_finding(facts, state_key, active, lifetime))
        .with_further_problems(lifetime.is_none().then(|| not_protected(state)))
        .with_further_problems(is_unsaved.then(not_saved));
    if finding.level == Level::Ok
        && state.local_keys.unused_records().any(|record| record.is_from_other_epoch)
        && let Some(warning) = unused_records_finding(facts)
    {
        return Some(warning);
    }
    Some(finding)
}

/// Reports the expired local keys that may be the last copy, if there are any.
fn kept_keys_finding(state: &State) -> Option<Finding> {
    let history = &state.history;
    let kept =
        state.local_keys.kept_versions(history.loss_check(), history.record.has_unconfirmed_loss);
    if kept.is_empty() {
        return None;
    }
    let finding = Finding::new(subject(state), Level::Error, messages::kept_keys(&kept));
    Some(finding.with_kind(ProblemKind::LocalKeyKept))
}

/// Returns a warning if encrypted records remain that this configuration cannot use.
fn unused_records_finding(facts: &Facts<'_>) -> Option<Finding> {
    let state = facts.state;
    let key_ids = state.unused_record_key_ids();
    // The first metadata fetch normally releases all records.
    if key_ids.is_empty() || facts.progress.finished == 0 {
        return None;
    }
    let text = messages::unused_records(state.local_keys.protection.is_some(), key_ids);
    Some(Finding::new(subject(state), Level::Warning, text))
}

/// Reports the state of the local keys. `lifetime` is how long the `active` version can keep
/// encrypting without Vault.
fn local_keys_finding(
    facts: &Facts<'_>,
    state_key: &StateKey,
    active: Option<KeyVersion>,
    lifetime: Option<Duration>,
) -> Finding {
    let state = facts.state;
    let local_keys = &state.local_keys;
    if state.history.metadata.as_ref().is_some_and(KeyMetadata::is_external) {
        return Finding::new(subject(state), Level::Ok, messages::NOT_AVAILABLE_IN_HSM);
    }

    let active_entry = active.and_then(|version| local_keys.get(version));
    if let Some((entry, lifetime)) = active_entry.zip(lifetime) {
        if entry.outcome == TestOutcome::Denied {
            let diagnosis = ProblemKind::PolicyDenied.of_key(&state.settings.name);
            return warning(state, messages::denied(entry, lifetime), diagnosis);
        }
        if entry.is_unconfirmed {
            return unconfirmed_finding(state, state_key, entry, lifetime);
        }
    }

    let is_replaced = matches!(state.condition(), Condition::Replaced { .. });
    if is_replaced && local_keys.usable_for_decrypt().next().is_some() {
        return warning(state, messages::KEY_IS_MISSING, key::diagnosis(state));
    }

    let lacks_local_key = lifetime.is_none() && !state.is_legacy_rsa_key();
    if local_keys.derive_error.is_some() || lacks_local_key {
        return unprotected_finding(facts, state_key, active);
    }

    let is_persistence_ok = match state_key {
        StateKey::Persistent(_) | StateKey::Volatile(_) => !local_keys.is_save_overdue(),
        StateKey::Absent => true,
        StateKey::Lost(_) => local_keys.is_saved(),
    };
    let level = if is_persistence_ok { Level::Ok } else { Level::Warning };
    Finding::new(subject(state), level, messages::ready(state, state_key))
        .with_diagnosis(not_saved())
}

/// Reports that `entry` encrypts for another `lifetime`, but that Vault has not confirmed it.
fn unconfirmed_finding(
    state: &State,
    state_key: &StateKey,
    entry: &LocalKeyEntry,
    lifetime: Duration,
) -> Finding {
    let (test_error, diagnosis) = match (&state.metadata_error, &entry.test_error) {
        // The finding for the Transit key or for Vault has the error.
        (Some(_), _) => (None, vault_outage(state)),
        // The read has succeeded, so Vault is neither sealed nor unreachable. But a login may have
        // succeeded in time for the read, and too late for the test.
        (None, Some(error)) => {
            (Some(error), failed_login(state, error).unwrap_or_else(|| vault_outage(state)))
        }
        (None, None) => (None, ProblemKind::Starting.of_vault(&state.settings.cluster)),
    };
    warning(state, messages::unconfirmed(state, state_key, lifetime, test_error), diagnosis)
}

/// Reports that a local key is missing.
fn unprotected_finding(
    facts: &Facts<'_>,
    state_key: &StateKey,
    active: Option<KeyVersion>,
) -> Finding {
    let state = facts.state;
    let level = if facts.progress.local_keys_initialized { Level::Warning } else { Level::Pending };
    let diagnosis = if state.metadata_error.as_ref().is_some_and(TransitError::is_outage) {
        vault_outage(state)
    } else if state.history.metadata.is_none() || state.unidentified().is_some() {
        key::diagnosis(state)
    } else {
        not_protected(state)
    };
    Finding::new(subject(state), level, messages::no_local_key(state, state_key, active))
        .with_diagnosis(diagnosis)
}

/// Returns the diagnosis of `error` if its cause is a failed login.
fn failed_login(state: &State, error: &KeyringError) -> Option<Diagnosis> {
    let KeyringError::Transit { source, .. } = error else { return None };
    let diagnosis = source.diagnosis(&state.settings);
    (diagnosis.kind == ProblemKind::LoginFails).then_some(diagnosis)
}

fn warning(state: &State, text: impl Into<String>, diagnosis: Diagnosis) -> Finding {
    Finding::new(subject(state), Level::Warning, text).with_diagnosis(diagnosis)
}

fn subject(state: &State) -> Subject {
    Subject::OutageProtection(state.settings.name.to_string())
}

fn vault_outage(state: &State) -> Diagnosis {
    ProblemKind::VaultUnavailable.of_vault(&state.settings.cluster)
}

fn not_protected(state: &State) -> Diagnosis {
    ProblemKind::NotProtected.of_key(&state.settings.name)
}

fn not_saved() -> Diagnosis {
    ProblemKind::ProtectionNotSaved.of(Component::StateDir)
}
