//! Reports the health of a key encryption key (KEK) to kube-apiserver through Status, and to
//! operators through findings (see [`Finding`]).
//!
//! Calls, self-tests and metadata fetches record their results in the [`State`]. Everything in this
//! module is computed from that state, without contacting Vault:
//!
//! - [`Kek::status`] reports whether Encrypt currently works. `/readyz`, the `status` command and
//!   the metrics all use this result.
//! - [`Kek::finding`] reports whether Vault still has the key versions that existing data needs.
//! - [`Kek::outage_finding`] reports whether the KEK would keep working without Vault, by using
//!   local keys (see [`crate::keyring::outage`]).

use std::time::Duration;

use super::{Kek, SUSPECTED_LOSS, State, unconfirmed_reason};
use crate::clock::node_time;
use crate::config::settings::KekSettings;
use crate::health::component::{Component, Subject};
use crate::health::diagnosis::{Diagnosis, ProblemKind};
use crate::health::findings::{Finding, Level};
use crate::keyring::error::{DO_NOT_RESTART, KeyLoss};
use crate::keyring::outage::TestOutcome;
use crate::keyring::rotation::{KeyVersion, is_legacy_rsa_key, scheduled_switch, usable_versions};
use crate::keyring::state_key::StateKey;
use crate::keyring::{Encrypter, HEALTHZ_OK, KeyId, KeyringError, StatusReport};
use crate::text::{capitalize, human_duration};
use crate::transit::{KeyMetadata, KeyPath, TransitError, VaultRefusal};

/// Reported when the Vault policy denies fetching the key's metadata.
const READ_DENIED: &str = "the token is not allowed to read the key. KMS v1 encrypts with the \
    latest version in Vault, but KMS v2 does not work. Check that the policy grants read on the \
    key's path under keys/";

/// Reported instead of [`READ_DENIED`] if the daemon was able to fetch the metadata earlier.
const READ_NO_LONGER_ALLOWED: &str = "the token is no longer allowed to read the key. The daemon \
    cannot detect a rotation or a lost key, so KMS v2 encrypts only while a local key is valid. \
    Check that the policy grants read on the key's path under keys/";

/// How to recover the data after a key version is lost. Always follows [`DO_NOT_RESTART`].
const REENCRYPT_NOW: &str = "Run `vault-kms-proxy reencrypt` now to save the cached objects.";

/// A reason that Encrypt may currently fail.
struct EncryptProblem {
    reason: String,
    /// Whether the problem may clear up on its own, as an outage does. Only transient problems get
    /// a grace period.
    is_transient: bool,
}

// === impl Kek: KMS v2 Status ===

impl Kek {
    /// Returns the KMS v2 Status for `version` (see [`Self::status_version`]).
    ///
    /// The status is `ok` if a local key can encrypt. It is also `ok` for `grace` after the KEK
    /// last encrypted and decrypted a value, unless the latest failure since then was something
    /// other than an outage.
    pub(in crate::keyring) fn status(&self, version: KeyVersion, grace: Duration) -> StatusReport {
        let state = self.state.lock();
        let key_id = self.current_key_id(&state, version);
        let healthz = self.healthz(&state, version, grace);
        StatusReport { healthz, key_id }
    }

    /// Returns `ok`, or the reason that `version` cannot encrypt.
    fn healthz(&self, state: &State, version: KeyVersion, grace: Duration) -> String {
        if state.local_keys.can_encrypt(version) {
            return HEALTHZ_OK.to_owned();
        }

        let problem = self.encrypt_problem(state, version);
        let outage_duration =
            state.last_success.filter(|_| problem.is_transient).map(|time| time.elapsed());
        let is_within_grace = outage_duration.is_some_and(|duration| duration < grace);
        if is_within_grace {
            return HEALTHZ_OK.to_owned();
        }
        self.describe_unhealthy(&problem.reason, outage_duration)
    }

    /// Returns the most likely reason for Encrypt to fail. Status hides a transient problem until
    /// the grace period has ended.
    fn encrypt_problem(&self, state: &State, version: KeyVersion) -> EncryptProblem {
        if let Some(error) = &state.round_trip_error {
            return EncryptProblem { reason: error.to_string(), is_transient: error.is_outage() };
        }

        if let Some(error) = &state.metadata_error
            && state.history.metadata.is_none()
        {
            let reason = self.missing_metadata_reason(state);
            return EncryptProblem { reason, is_transient: error.refusal().is_none() };
        }

        if let Some(error) = &state.metadata_error
            && !error.is_outage()
            && state.history.suspected_loss.is_none()
        {
            return EncryptProblem { reason: unconfirmed_reason(error), is_transient: false };
        }

        // Even though Vault is available, Encrypt fails: Status reports the key_id of the local
        // key, and Vault must not produce ciphertexts with that key_id.
        if state.metadata_error.is_none()
            && let Some(reason) = state.local_keys.unavailable_reason(version)
            && self.refresh_progress.borrow().local_keys_initialized
        {
            let reason = format!("no local key. {}", capitalize(reason));
            return EncryptProblem { reason, is_transient: false };
        }

        EncryptProblem { reason: "no request has used it yet".to_owned(), is_transient: true }
    }

    /// Formats an unhealthy `healthz` value, which starts with the name of the KEK.
    fn describe_unhealthy(&self, reason: &str, outage_duration: Option<Duration>) -> String {
        let name = format!("KEK `{}`", self.name());
        match outage_duration.map(|duration| duration.as_secs()) {
            Some(seconds) => format!("{name}: not usable for {seconds} s. {}", capitalize(reason)),
            None if reason.starts_with(&name) => reason.to_owned(),
            None => format!("{name}: {reason}"),
        }
    }
}

// === impl Kek: the state of the Transit key ===

impl Kek {
    /// Returns the finding that describes the state of the Transit key.
    pub(in crate::keyring) fn finding(&self) -> Finding {
        let active = self.active_version();
        let state = self.state.lock();
        let subject = Subject::Kek(self.name().to_string());
        let key_id = active.map(|version| self.current_key_id(&state, version).as_str().to_owned());

        // Possible data loss is urgent, so it takes precedence over every other problem. A replaced
        // key has its own instructions.
        let (kind, loss) = match describe_lost_versions(&state) {
            Some(loss) => (ProblemKind::VersionLost, Some(loss)),
            None => (ProblemKind::VersionArchived, self.describe_needed_versions(&state)),
        };
        if let Some(loss) = loss.filter(|_| !state.history.is_replaced()) {
            let current = key_id.unwrap_or_else(|error| self.describe_key(&state, Err(error)).1);
            return Finding::new(subject, Level::Error, format!("{current}; {loss}"))
                .with_diagnosis(kind.of_key(self.name()))
                .with_further_problems(self.fetch_problem(&state));
        }
        if state.history.suspected_loss.is_some() {
            return Finding::new(subject, Level::Pending, SUSPECTED_LOSS)
                .with_diagnosis(self.diagnosis(&state));
        }
        if let Some(kind) = self.unconfirmed_loss(&state) {
            return Finding::new(subject, Level::Error, describe_unconfirmed_loss(kind, &state))
                .with_kind(kind);
        }

        let vault = Component::Vault(self.settings.cluster.to_string());
        let (level, text) = self.describe_key(&state, key_id);
        if let Some(error) = state.active_node_error.as_ref().filter(|_| level == Level::Ok) {
            let text = format!("{text}; a standby responds, but the active node does not. {error}");
            return Finding::new(subject, Level::Warning, text)
                .with_diagnosis(ProblemKind::OnlyStandbys.of(vault.clone()))
                .caused_by(vault);
        }
        let finding = match self.describe_lost_pending_versions(&state) {
            Some(warning) if level == Level::Ok => {
                Finding::new(subject, Level::Warning, format!("{text}; {warning}"))
                    .with_diagnosis(ProblemKind::PendingVersionLost.of_key(self.name()))
            }
            _ => Finding::new(subject, level, text).with_diagnosis(self.diagnosis(&state)),
        };
        let is_outage = state.round_trip_error.as_ref().is_some_and(KeyringError::is_outage)
            || state.metadata_error.as_ref().is_some_and(TransitError::is_outage);
        if is_outage && !state.history.is_replaced() { finding.caused_by(vault) } else { finding }
    }

    /// Reports a self-test that has failed because of an outage, which Status hides at first.
    pub(in crate::keyring) fn self_test_finding(&self) -> Option<Finding> {
        let state = self.state.lock();
        let error = state.round_trip_error.as_ref().filter(|error| error.is_outage())?;
        let text = format!("its last test failed. {error}");
        let finding = Finding::new(Subject::Kek(self.name().to_string()), Level::Warning, text)
            .with_diagnosis(self.diagnosis(&state))
            .caused_by(Component::Vault(self.settings.cluster.to_string()));
        Some(finding)
    }

    /// Identifies what went wrong in the last metadata fetch, if anything.
    fn fetch_problem(&self, state: &State) -> Option<Diagnosis> {
        match (&state.metadata_error, &state.active_node_error) {
            (Some(error), _) => Some(error.diagnosis(&self.settings)),
            (None, Some(_)) => Some(ProblemKind::OnlyStandbys.of_vault(&self.settings.cluster)),
            (None, None) => None,
        }
    }

    /// Identifies a sign of a loss that the daemon has been unable to check.
    fn unconfirmed_loss(&self, state: &State) -> Option<ProblemKind> {
        if !state.history.record.has_unconfirmed_loss || state.history.is_replaced() {
            None
        } else if self.is_vault_replaced(state) {
            Some(ProblemKind::VaultReplaced)
        } else {
            state.metadata_error.is_some().then_some(ProblemKind::LossSuspected)
        }
    }

    /// Identifies why Status is not `ok`.
    pub(in crate::keyring) fn status_diagnosis(&self) -> Diagnosis {
        self.diagnosis(&self.state.lock())
    }

    /// Identifies why the key cannot be used through Vault. Call this only if that is the case.
    fn diagnosis(&self, state: &State) -> Diagnosis {
        let is_local_key_denied = state
            .local_keys
            .usable_for_decrypt()
            .any(|(entry, _)| entry.outcome == TestOutcome::Denied);
        let kind = match (&state.round_trip_error, &state.metadata_error) {
            _ if state.history.is_replaced() => match state.loss_cause {
                KeyLoss::Key => ProblemKind::KeyLost,
                KeyLoss::Mount => ProblemKind::MountMoved,
                KeyLoss::Cluster => ProblemKind::OtherVault,
            },
            _ if state.history.suspected_loss.is_some() => ProblemKind::LossSuspected,
            (_, Some(error)) if error.is_outage() => return error.diagnosis(&self.settings),
            (None, _) if state.is_encrypt_only() && !is_local_key_denied => ProblemKind::ReadDenied,
            (_, Some(error)) => return error.diagnosis(&self.settings),
            (Some(KeyringError::Transit { source, .. }), _) => {
                return source.diagnosis(&self.settings);
            }
            _ if state.history.metadata.is_none() => {
                return ProblemKind::Starting.of_vault(&self.settings.cluster);
            }
            (Some(error), _) => {
                error.refusal().map_or(ProblemKind::KeyUnusable, VaultRefusal::kind)
            }
            (None, None) => ProblemKind::KeyUnusable,
        };
        kind.of_key(self.name())
    }

    /// Describes the key, given the active key_id or the reason that no version is active.
    fn describe_key(&self, state: &State, key_id: Result<String, KeyringError>) -> (Level, String) {
        let metadata = state.history.metadata.as_ref();
        match (key_id, &state.metadata_error) {
            (Err(error @ KeyringError::Replaced { .. }), _) => {
                // Drop the name of the KEK, which is already in the finding's subject.
                let message = error.to_string();
                (Level::Error, message.split_once(": ").map_or("", |(_, rest)| rest).to_owned())
            }
            (Ok(_), _) if state.is_encrypt_only() => {
                (Level::Error, READ_NO_LONGER_ALLOWED.to_owned())
            }
            _ if state.is_encrypt_only() => (Level::Error, READ_DENIED.to_owned()),
            (Ok(key_id), None) => (Level::Ok, key_id),
            (Ok(key_id), Some(error)) => {
                (Level::Warning, format!("{key_id}; its metadata cannot be read. {error}"))
            }
            (Err(_), _) if metadata.is_some_and(is_legacy_rsa_key) => {
                (Level::Ok, "only decrypts".to_owned())
            }
            (Err(KeyringError::NotReady { reason, .. }), metadata_error) => {
                let is_starting = metadata.is_none()
                    && metadata_error.is_none()
                    && self.transit.known_problem().is_none();
                let level = if is_starting { Level::Pending } else { Level::Error };
                (level, reason)
            }
            (Err(error), _) => (Level::Error, error.to_string()),
        }
    }

    /// Describes the lost versions, if any, on the assumption that none of them was ever activated.
    fn describe_lost_pending_versions(&self, state: &State) -> Option<String> {
        let lost = state.history.lost_versions();
        let key_ids: Vec<_> = lost.map(|version| self.key_id(version, Encrypter::Vault)).collect();
        let key_ids: Vec<_> = key_ids.iter().map(KeyId::as_str).collect();
        Some(format!(
            "{} missing from Vault, probably because of a restore, but no object should be \
             affected. The activation delay had not passed. Run `vault-kms-proxy scan --verify`. \
             If it succeeds, add `retired: [{}]` to the configuration on each node, and reload the \
             daemon",
            lost_versions_with_verb(state)?,
            key_ids.join(", ")
        ))
    }

    /// Describes the archived and trimmed versions that kube-apiserver still needs, if any. A
    /// version is archived if it is below `min_decryption_version`.
    fn describe_needed_versions(&self, state: &State) -> Option<String> {
        let needed = state.history.needed_archived_versions();
        let archived = self.describe_archived(state, &needed)?;
        let text = format!("kube-apiserver needs {archived}. {DO_NOT_RESTART} {REENCRYPT_NOW}");

        let is_needed = |number| needed.iter().any(|version| version.number == number);
        let local_key_lifetime = state
            .local_keys
            .usable_for_decrypt()
            .filter(|(entry, _)| is_needed(entry.wrapped.version()))
            .map(|(_, lifetime)| lifetime)
            .min();
        Some(match local_key_lifetime.map(human_duration) {
            Some(lifetime) => format!(
                "{text} Objects that were encrypted with a local key remain readable for another \
                 {lifetime}."
            ),
            None => text,
        })
    }

    /// Lists `versions` with the reason that Vault no longer decrypts them. Returns `None` if there
    /// are no versions to list.
    fn describe_archived(&self, state: &State, versions: &[KeyVersion]) -> Option<String> {
        let min_available = state.history.metadata.as_ref()?.min_available_version;
        let numbers = versions.iter().map(|version| version.number);
        let (trimmed, archived): (Vec<_>, Vec<_>) =
            numbers.partition(|number| *number < min_available);

        let KekSettings { mount, transit_key, .. } = &*self.settings;
        let path = KeyPath { mount, key: transit_key };
        let mut descriptions = Vec::new();
        for (numbers, refusal) in
            [(trimmed, VaultRefusal::Trimmed), (archived, VaultRefusal::TooOld)]
        {
            if !numbers.is_empty() {
                let reason = refusal.describe(path);
                descriptions.push(format!("{}, but {reason}", format_versions(&numbers)));
            }
        }
        (!descriptions.is_empty()).then(|| descriptions.join("; "))
    }

    /// Returns the time since Vault created the active version. Returns `None` if no version is
    /// active, or if the version has no creation time (see [`KeyVersion::created`]).
    pub fn active_version_age(&self) -> Option<Duration> {
        let now = self.transit.vault_now().unwrap_or_else(node_time);
        let created = self.status_version().ok()?.created;
        (created.0 > 0).then(|| now.since(created))
    }

    /// Returns how long ago a scheduled rotation should have replaced the active version. Returns
    /// zero if no rotation is overdue, and `None` if that is unknown.
    pub fn rotation_overdue(&self) -> Option<Duration> {
        let now = self.transit.vault_now().unwrap_or_else(node_time);
        let active = self.active_version().ok()?;
        let state = self.state.lock();
        let key = state.history.metadata.as_ref()?;
        let switch_time = scheduled_switch(key, active, self.rotation.activation_delay);
        Some(switch_time.map_or(Duration::ZERO, |time| now.since(time)))
    }

    /// Returns the newest version and the time until it starts encrypting, if its activation delay
    /// (see [`crate::keyring::rotation`]) has not passed yet.
    pub fn next_version(&self) -> Option<(u32, Duration)> {
        let now = self.transit.vault_now().unwrap_or_else(node_time);
        let selected = self.active_version().ok().map(|version| version.number);
        let state = self.state.lock();
        let newest = usable_versions(state.history.metadata.as_ref()?).next_back()?;
        let is_pending = self.settings.pinned_version.is_none()
            && selected
                .or(state.history.record.active)
                .is_some_and(|active| active < newest.number);

        let activation_time = newest.created.plus(self.rotation.activation_delay);
        let seconds_left = u64::try_from(activation_time.0 - now.0).ok()?;
        is_pending.then_some((newest.number, Duration::from_secs(seconds_left)))
    }
}

// === impl Kek: the state of outage protection ===

impl Kek {
    /// Returns the finding for outage protection, or `None` if it is disabled and has left no local
    /// keys behind.
    pub(in crate::keyring) fn outage_finding(&self) -> Option<Finding> {
        let active = self.status_version().ok();
        let state = self.state.lock();
        let Some(protection) = &state.local_keys.protection else {
            return self.unused_records_finding(&state);
        };
        let state_key = &protection.state_key;
        let lifetime = active.and_then(|version| state.local_keys.encrypt_lifetime(version));

        let is_unsaved = matches!(state_key, StateKey::Lost(_));
        let finding = self
            .kept_keys_finding(&state)
            .unwrap_or_else(|| self.describe_protection(&state, state_key, active, lifetime))
            .with_further_problems(
                lifetime.is_none().then(|| ProblemKind::NotProtected.of_key(self.name())),
            )
            .with_further_problems(
                is_unsaved.then(|| ProblemKind::ProtectionNotSaved.of(Component::StateDir)),
            );
        if finding.level == Level::Ok
            && state.local_keys.unused_records().any(|record| record.is_from_other_epoch)
            && let Some(warning) = self.unused_records_finding(&state)
        {
            return Some(warning);
        }
        Some(finding)
    }

    /// Reports the expired local keys that may be the last copy, if there are any.
    fn kept_keys_finding(&self, state: &State) -> Option<Finding> {
        let has_unconfirmed_loss = state.history.record.has_unconfirmed_loss;
        let kept = state.local_keys.kept_versions(state.loss_check, has_unconfirmed_loss);
        if kept.is_empty() {
            return None;
        }
        let text = format!(
            "the local keys of {} have expired. The daemon keeps them without using them, because \
             they may be the last copy. Do not restart the daemon. Do not reboot this node. See \
             docs/incidents/lost-key.md",
            format_versions(&kept)
        );
        let subject = Subject::OutageProtection(self.name().to_string());
        Some(Finding::new(subject, Level::Error, text).with_kind(ProblemKind::LocalKeyKept))
    }

    /// Describes the state of the local keys. `lifetime` is how long the `active` version can keep
    /// encrypting without Vault.
    fn describe_protection(
        &self,
        state: &State,
        state_key: &StateKey,
        active: Option<KeyVersion>,
        lifetime: Option<Duration>,
    ) -> Finding {
        let subject = Subject::OutageProtection(self.name().to_string());
        let warning = |text: &str, diagnosis| {
            Finding::new(subject.clone(), Level::Warning, text).with_diagnosis(diagnosis)
        };
        let vault_outage = ProblemKind::VaultUnavailable.of_vault(&self.settings.cluster);
        let metadata = state.history.metadata.as_ref();
        let local_keys = &state.local_keys;
        let persistence = describe_persistence(state, state_key);

        if metadata.is_some_and(KeyMetadata::is_external) {
            let text = "not available for a key in an HSM, so every call requires Vault";
            return Finding::new(subject, Level::Ok, text);
        }

        let active_entry = active.and_then(|version| local_keys.get(version));
        if let (Some(entry), Some(lifetime)) = (active_entry, lifetime.map(human_duration)) {
            if entry.outcome == TestOutcome::Denied {
                let text = format!(
                    "Vault denies access to the local key, so it will be erased in {lifetime}. {}. \
                     If this is unintended, fix the policy",
                    entry.last_error
                );
                return warning(&text, ProblemKind::PolicyDenied.of_key(self.name()));
            }
            if entry.is_unconfirmed {
                let text = format!(
                    "local keys encrypt and decrypt without Vault for another {lifetime}; \
                     {persistence}"
                );
                return match (&state.metadata_error, &entry.test_error) {
                    // The finding for the Transit key or for Vault has the error.
                    (Some(_), _) => warning(&text, vault_outage),
                    (None, Some(error)) => {
                        // The read has succeeded, so Vault is neither sealed nor unreachable. But a
                        // login may have succeeded in time for the read, and too late for the test.
                        let diagnosis = self.failed_login(error).unwrap_or(vault_outage);
                        warning(&format!("{text}. Their last test failed. {error}"), diagnosis)
                    }
                    (None, None) => {
                        warning(&text, ProblemKind::Starting.of_vault(&self.settings.cluster))
                    }
                };
            }
        }

        if state.history.is_replaced() && local_keys.usable_for_decrypt().next().is_some() {
            let text = "the local keys still decrypt, but they do not encrypt while the Transit \
                        key is missing";
            return warning(text, self.diagnosis(state));
        }

        let lacks_local_key = lifetime.is_none() && !metadata.is_some_and(is_legacy_rsa_key);
        if local_keys.derive_error.is_some() || lacks_local_key {
            let is_initialized = self.refresh_progress.borrow().local_keys_initialized;
            let level = if is_initialized { Level::Warning } else { Level::Pending };
            let reason = missing_local_key_reason(state, state_key, active);
            let diagnosis = if state.metadata_error.as_ref().is_some_and(TransitError::is_outage) {
                vault_outage
            } else if state.history.metadata.is_none() {
                self.diagnosis(state)
            } else {
                ProblemKind::NotProtected.of_key(self.name())
            };
            let text =
                format!("not protected, because there is no local key. {}", capitalize(reason));
            return Finding::new(subject, level, text).with_diagnosis(diagnosis);
        }

        let mut numbers: Vec<_> =
            local_keys.usable_for_decrypt().map(|(entry, _)| entry.wrapped.version()).collect();
        numbers.sort_unstable();
        let versions = format_versions(&numbers);
        let is_persistence_ok = match state_key {
            StateKey::Persistent(_) | StateKey::Volatile(_) => !local_keys.is_save_overdue(),
            StateKey::Absent => true,
            StateKey::Lost(_) => local_keys.is_saved(),
        };
        let level = if is_persistence_ok { Level::Ok } else { Level::Warning };
        let text = format!("ready, with the local keys of {versions}; {persistence}");
        Finding::new(subject, level, text)
            .with_diagnosis(ProblemKind::ProtectionNotSaved.of(Component::StateDir))
    }

    /// Returns the diagnosis of `error` if its cause is a failed login.
    fn failed_login(&self, error: &KeyringError) -> Option<Diagnosis> {
        let KeyringError::Transit { source, .. } = error else { return None };
        let diagnosis = source.diagnosis(&self.settings);
        (diagnosis.kind == ProblemKind::LoginFails).then_some(diagnosis)
    }

    /// Whether the state key can be replaced without losing a local key. The state key encrypts the
    /// local keys in `state.json`.
    ///
    /// While Vault is unavailable or has lost a key version, the records in `state.json` may be the
    /// only copy of a local key. Replacement is therefore safe only while Vault is responding and
    /// has successfully decrypted the local key of every version in use.
    pub fn can_replace_state_key(&self) -> bool {
        let versions = self.versions_needing_local_key();
        let state = self.state.lock();
        if state.local_keys.protection.is_none() {
            return state.local_keys.unused_records().next().is_none();
        }

        let is_key_intact = state.history.metadata.is_some()
            && state.metadata_error.is_none()
            && state.history.is_intact()
            && state.history.needed_archived_versions().is_empty();
        let is_confirmed = |version| {
            let entry = state.local_keys.get(version);
            entry.is_some_and(|entry| {
                entry.outcome == TestOutcome::Decrypted && !entry.is_unconfirmed
            })
        };
        is_key_intact && versions.into_iter().all(is_confirmed)
    }
}

/// Describes the versions that were lost when Vault was restored from a backup, if objects may need
/// any of them.
fn describe_lost_versions(state: &State) -> Option<String> {
    let versions = lost_versions_with_verb(state).filter(|_| state.history.is_data_at_risk())?;
    Some(format!(
        "{versions} lost, probably because Vault was restored from an older backup. \
         {DO_NOT_RESTART} {REENCRYPT_NOW}"
    ))
}

/// Describes the result of [`Kek::unconfirmed_loss`].
fn describe_unconfirmed_loss(kind: ProblemKind, state: &State) -> String {
    let is_vault_replaced = kind == ProblemKind::VaultReplaced;
    let sign = if is_vault_replaced {
        "a different or uninitialized Vault is responding"
    } else {
        "there has been a sign that Vault has lost the key or one of its versions"
    };
    let text = format!(
        "{sign}, and the daemon cannot check whether the key still exists. {DO_NOT_RESTART} See \
         docs/incidents/lost-key.md"
    );
    // The errors from a replaced Vault suggest repairs that would not bring the key back.
    match state.metadata_error.as_ref().filter(|_| !is_vault_replaced) {
        Some(error) => format!("{text}. {error}"),
        None => text,
    }
}

/// Returns `version v2 is` or `versions v2, v3 are`, or `None` if no version is lost.
fn lost_versions_with_verb(state: &State) -> Option<String> {
    let mut numbers: Vec<_> = state.history.lost_versions().map(|lost| lost.number).collect();
    numbers.dedup();
    match numbers[..] {
        [] => None,
        [number] => Some(format!("version v{number} is")),
        _ => Some(format!("versions {} are", format_versions(&numbers))),
    }
}

/// Describes whether outage protection survives a reboot, only a restart of the daemon, or neither.
fn describe_persistence(state: &State, state_key: &StateKey) -> String {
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

/// Formats ascending version numbers as `v1, v2, v5 to v9`.
fn format_versions(numbers: &[u32]) -> String {
    let mut parts = Vec::new();
    for run in numbers.chunk_by(|number, next| number.checked_add(1) == Some(*next)) {
        match run {
            [first, _, _, .., last] => parts.push(format!("v{first} to v{last}")),
            _ => parts.extend(run.iter().map(|number| format!("v{number}"))),
        }
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_run_of_versions_is_formatted_as_a_range() {
        assert_eq!(format_versions(&[1, 2, 3, 5, 6, 7, 8, 8]), "v1, v2, v3, v5 to v8, v8");
    }
}
