//! Chooses the finding for a Transit key, and identifies why the key cannot be used.

use super::Facts;
use crate::health::component::{Component, Subject};
use crate::health::diagnosis::{Diagnosis, ProblemKind};
use crate::health::findings::{Finding, Level};
use crate::keyring::history::LossSign;
use crate::keyring::kek::messages;
use crate::keyring::kek::state::{Condition, State};
use crate::keyring::kek::versions::NoVersion;
use crate::keyring::outage::TestOutcome;
use crate::keyring::{KeyLoss, KeyringError};
use crate::transit::VaultRefusal;

/// Returns the finding that describes the state of the Transit key. Possible data loss is urgent,
/// so it takes precedence over every other problem.
pub(super) fn finding(facts: &Facts<'_>) -> Finding {
    let state = facts.state;
    let suspicion = || diagnosed(state, Level::Pending, messages::SUSPECTED_LOSS);
    match state.condition() {
        Condition::Replaced { .. } if state.has_used_other_key() => {
            diagnosed(state, Level::Error, messages::replaced_other_key(&state.settings))
        }
        // A replaced key has its own instructions, whichever versions were missing before.
        Condition::Replaced { cause, may_be_back: false } => {
            diagnosed(state, Level::Error, messages::replaced(&state.settings, cause))
        }
        Condition::Replaced { may_be_back: true, .. } => suspicion(),
        Condition::Unidentified(reason) => {
            let loss = missing_versions_finding(facts).map(|finding| finding.diagnosis);
            diagnosed(state, Level::Error, reason.describe(&state.settings))
                .with_further_problems(loss)
        }
        Condition::LossSuspected { .. } => {
            missing_versions_finding(facts).unwrap_or_else(suspicion)
        }
        Condition::VaultUnavailable(_)
        | Condition::ReadRejected(_)
        | Condition::Unread
        | Condition::Readable => missing_versions_finding(facts)
            .or_else(|| loss_sign_finding(facts))
            .unwrap_or_else(|| usability_finding(facts)),
    }
}

/// Reports a self-test that has failed because of an outage.
pub(super) fn self_test_finding(state: &State) -> Option<Finding> {
    let error = state.round_trip_error.as_ref().filter(|error| error.is_outage())?;
    let finding = diagnosed(state, Level::Warning, messages::failed_self_test(error));
    Some(finding.caused_by(vault(state)))
}

/// Identifies why the key cannot be used through Vault. The result is meaningless if it can be.
pub(super) fn diagnosis(state: &State) -> Diagnosis {
    let kek = &*state.settings;
    let kind = match (state.condition(), &state.round_trip_error) {
        (Condition::Replaced { cause: KeyLoss::Key | KeyLoss::Canary, .. }, _) => {
            ProblemKind::KeyLost
        }
        (Condition::Replaced { cause: KeyLoss::Mount, .. }, _) => ProblemKind::MountMoved,
        (Condition::Replaced { cause: KeyLoss::Cluster, .. }, _) => ProblemKind::OtherVault,
        (Condition::Unidentified(reason), _) => reason.kind(),
        (Condition::LossSuspected { .. }, _) => ProblemKind::LossSuspected,
        (Condition::ReadRejected(_), None) if is_only_read_denied(state) => ProblemKind::ReadDenied,
        (Condition::VaultUnavailable(error) | Condition::ReadRejected(error), _) => {
            return error.diagnosis(kek);
        }
        (Condition::Unread | Condition::Readable, Some(KeyringError::Transit { source, .. })) => {
            return source.diagnosis(kek);
        }
        (Condition::Unread, _) => return ProblemKind::Starting.of_vault(&kek.cluster),
        (Condition::Readable, error) => {
            let refusal = error.as_ref().and_then(KeyringError::refusal);
            refusal.map_or(ProblemKind::KeyUnusable, VaultRefusal::kind)
        }
    };
    kind.of_key(&kek.name)
}

/// Whether the policy denies reading the key, but allows encrypting, and has denied no local key.
fn is_only_read_denied(state: &State) -> bool {
    let mut local_keys = state.local_keys.usable_for_decrypt();
    state.is_encrypt_only() && local_keys.all(|(entry, _)| entry.outcome != TestOutcome::Denied)
}

/// Reports the lost or archived versions that objects need, if there are any.
fn missing_versions_finding(facts: &Facts<'_>) -> Option<Finding> {
    let state = facts.state;
    let needed = state.history.needed_archived_versions();
    let (kind, missing) = if state.history.is_data_at_risk() {
        (ProblemKind::VersionLost, messages::lost_versions(state))
    } else if !needed.is_empty() {
        (ProblemKind::VersionArchived, messages::needed_versions(state, &needed))
    } else {
        return None;
    };

    let current = match state.active_version(facts.now) {
        Ok(version) => state.current_key_id(version).as_str().to_owned(),
        Err(reason) => describe_inactive_key(facts, &reason).1,
    };
    let fetch_problem = match (&state.metadata_error, state.active_node.error()) {
        (Some(error), _) => Some(error.diagnosis(&state.settings)),
        (None, Some(_)) => Some(ProblemKind::OnlyStandbys.of(vault(state))),
        (None, None) => None,
    };
    let finding = Finding::new(subject(state), Level::Error, format!("{current}; {missing}"))
        .with_diagnosis(kind.of_key(&state.settings.name))
        .with_further_problems(fetch_problem);
    Some(finding)
}

/// Reports a sign of a loss that the daemon is unable to check, if there is one.
fn loss_sign_finding(facts: &Facts<'_>) -> Option<Finding> {
    let state = facts.state;
    let (kind, text) = match state.history.loss_sign(&facts.vault)? {
        // The errors from a replaced Vault suggest repairs that would not bring the key back.
        LossSign::VaultReplaced => (ProblemKind::VaultReplaced, messages::vault_replaced()),
        LossSign::Earlier => {
            let error = state.metadata_error.as_ref()?;
            (ProblemKind::LossSuspected, messages::earlier_sign_of_loss(error))
        }
    };
    Some(Finding::new(subject(state), Level::Error, text).with_kind(kind))
}

/// Reports whether a key whose data is not at risk can be used.
fn usability_finding(facts: &Facts<'_>) -> Finding {
    let state = facts.state;
    let (level, text) = describe_key(facts);
    let is_ok = level == Level::Ok;
    if let Some(error) = state.active_node.error().filter(|_| is_ok) {
        return Finding::new(subject(state), Level::Warning, messages::only_standbys(&text, error))
            .with_diagnosis(ProblemKind::OnlyStandbys.of(vault(state)))
            .caused_by(vault(state));
    }

    let finding = if is_ok && !state.history.is_intact() {
        let text = format!("{text}; {}", messages::lost_pending_versions(state));
        Finding::new(subject(state), Level::Warning, text)
            .with_diagnosis(ProblemKind::PendingVersionLost.of_key(&state.settings.name))
    } else {
        diagnosed(state, level, text)
    };
    let finding = with_unstored_versions(state, finding);
    let is_outage = matches!(state.condition(), Condition::VaultUnavailable(_))
        || state.round_trip_error.as_ref().is_some_and(KeyringError::is_outage);
    if is_outage { finding.caused_by(vault(state)) } else { finding }
}

/// Adds the versions that Vault has not stored to the `finding` of a key that can be read.
fn with_unstored_versions(state: &State, finding: Finding) -> Finding {
    let is_readable = matches!(state.condition(), Condition::Readable);
    let Some(unstored) = state.history.unstored_versions().filter(|_| is_readable) else {
        return finding;
    };
    let text =
        format!("{}; {}", finding.text, messages::unstored_versions(&state.settings, unstored));
    let other_problem = (finding.level != Level::Ok).then_some(finding.diagnosis);
    let level = if finding.level == Level::Error { Level::Error } else { Level::Warning };
    Finding::new(subject(state), level, text)
        .with_diagnosis(ProblemKind::VersionNotStored.of_key(&state.settings.name))
        .with_further_problems(other_problem)
}

/// Returns the active key_id and what is wrong with it, or the reason that no version is active.
fn describe_key(facts: &Facts<'_>) -> (Level, String) {
    let state = facts.state;
    let key_id = match state.active_version(facts.now) {
        Ok(version) => state.current_key_id(version),
        Err(reason) => return describe_inactive_key(facts, &reason),
    };
    match state.condition() {
        _ if state.is_encrypt_only() => (Level::Error, messages::READ_NO_LONGER_ALLOWED.to_owned()),
        Condition::VaultUnavailable(error) | Condition::ReadRejected(error) => {
            (Level::Warning, messages::stale_metadata(&key_id, error))
        }
        _ => (Level::Ok, key_id.as_str().to_owned()),
    }
}

/// Describes a key that is not replaced, but has no active version because of `reason`.
fn describe_inactive_key(facts: &Facts<'_>, reason: &NoVersion) -> (Level, String) {
    let state = facts.state;
    if state.is_encrypt_only() {
        return (Level::Error, messages::READ_DENIED.to_owned());
    }
    if state.is_legacy_rsa_key() {
        return (Level::Ok, messages::ONLY_DECRYPTS.to_owned());
    }
    let known_problem = facts.known_problem.as_deref();
    let is_starting = matches!(state.condition(), Condition::Unread) && known_problem.is_none();
    let level = if is_starting { Level::Pending } else { Level::Error };
    (level, messages::no_version(&state.settings, reason, known_problem))
}

/// Creates a finding for the key that has the result of [`diagnosis`].
fn diagnosed(state: &State, level: Level, text: impl Into<String>) -> Finding {
    Finding::new(subject(state), level, text).with_diagnosis(diagnosis(state))
}

fn subject(state: &State) -> Subject {
    Subject::Kek(state.settings.name.to_string())
}

fn vault(state: &State) -> Component {
    Component::Vault(state.settings.cluster.to_string())
}
