//! What works: for kube-apiserver, and for an operator.
//!
//! Calls, self-tests and reads of the key record their results in the [`State`]. [`Kek::status`] says
//! from it whether Encrypt works now; `/readyz`, the command `status` and the metrics repeat that.
//! [`Kek::finding`] says whether Vault still has what was encrypted earlier. Neither sends a request.

use std::time::Duration;

use super::{Kek, RESCUE, SUSPECTED, State};
use crate::clock::node_time;
use crate::config::settings::KekSettings;
use crate::keyring::outage::Verdict;
use crate::keyring::rotation::{KeyVersion, only_decrypts, usable_versions};
use crate::keyring::seal_key::SealKey;
use crate::keyring::{KeyringError, StatusReport};
use crate::telemetry::findings::{Finding, Level};
use crate::telemetry::logs::rounded;
use crate::telemetry::metrics::{self, Metric};
use crate::transit::{KeyMetadata, Refusal, TransitError};

const READ_DENIED: &str = "the token may not read the key. KMS v1 encrypts with Vault's newest version, \
    KMS v2 does not work. `vault-kms-proxy check --online` shows the missing rule";

/// The same if the daemon has read the key earlier.
const READ_NO_LONGER_ALLOWED: &str = "the token may no longer read the key. Calls work, but the daemon \
    notices neither a rotation nor a lost key, and after a restart KMS v2 may not work. \
    `vault-kms-proxy check --online` shows the missing rule";

// === impl Kek ===

impl Kek {
    /// The KMS v2 Status. It is `ok` if a local key can encrypt. Otherwise, an Encrypt must have been
    /// verified within `grace`, and the latest failure since then, if any, must be an outage.
    ///
    /// # Errors
    /// When no version may encrypt, the key was never read, or it was replaced.
    pub(in crate::keyring) fn status(&self, grace: Duration) -> Result<StatusReport, KeyringError> {
        let version = self.status_version()?;
        let state = self.state.lock();
        let key_id = self.current_key_id(&state, version);
        let ok = || Ok(StatusReport { healthz: "ok".to_owned(), key_id: key_id.clone() });
        if state.local_keys.encrypts(version).is_some() {
            return ok();
        }

        let (why, is_outage) = self.obstacle(&state, version);
        let since = match state.last_success.filter(|_| is_outage).map(|at| at.elapsed()) {
            Some(age) if age < grace => return ok(),
            Some(age) => format!("not usable for {} s: ", age.as_secs()),
            None => String::new(),
        };
        let name = format!("KEK `{}`: ", self.name());
        Ok(StatusReport {
            healthz: format!("{name}{since}{}", why.trim_start_matches(&name)),
            key_id,
        })
    }

    /// Why Encrypt may fail, and whether `grace` applies: it does unless Vault has refused something.
    fn obstacle(&self, state: &State, version: KeyVersion) -> (String, bool) {
        let no_local_key =
            state.local_keys.why_not(version).filter(|_| self.reads.borrow().is_prepared);
        match (&state.test_error, &state.read_error, no_local_key) {
            (Some(error), ..) => (error.to_string(), error.is_outage()),
            (None, Some(error), _) if state.history.metadata.is_none() => {
                (self.why_unread(state), error.refusal().is_none())
            }
            // Vault works, but must not take the place of a local key.
            (None, None, Some(why)) => (format!("no local key: {why}"), false),
            (None, ..) => ("no request has used it yet".to_owned(), true),
        }
    }

    /// The state of the key in Vault.
    pub(in crate::keyring) fn finding(&self) -> Finding {
        let active = self.active_version();
        let state = self.state.lock();
        let finding = |level, text| Finding::new(format!("kek {}", self.name()), level, text);

        // A loss comes first, because it is urgent.
        if state.history.suspected.is_some() {
            return finding(Level::Pending, SUSPECTED.to_owned());
        }
        let key_id = active.map(|version| self.current_key_id(&state, version).as_str().to_owned());
        let lost = state.history.lost_version().map(|KeyVersion { number, .. }| {
            format!("Vault was restored from an older state: version v{number} is lost. {RESCUE}")
        });
        let loss = lost.or_else(|| self.describe_needed(&state));
        if let (Ok(key_id), Some(loss)) = (&key_id, &loss) {
            return finding(Level::Error, format!("{key_id}; {loss}"));
        }

        let key = state.history.metadata.as_ref();
        let (level, text) = match (key_id, &state.read_error) {
            (Err(error @ KeyringError::Replaced { .. }), _) => {
                // The subject already names the KEK.
                let text = error.to_string();
                (Level::Error, text.split_once(": ").map_or("", |(_, text)| text).to_owned())
            }
            (Ok(_), _) if state.read_denied => (Level::Error, READ_NO_LONGER_ALLOWED.to_owned()),
            _ if state.read_denied => (Level::Error, READ_DENIED.to_owned()),
            (Ok(key_id), None) => (Level::Ok, key_id),
            (Ok(key_id), Some(error)) => {
                (Level::Warning, format!("{key_id}; its metadata cannot be read: {error}"))
            }
            (Err(_), _) if key.is_some_and(only_decrypts) => {
                (Level::Ok, "only decrypts".to_owned())
            }
            (Err(KeyringError::NotReady { why, .. }), error) => {
                let is_starting =
                    key.is_none() && error.is_none() && self.transit.trouble().is_none();
                (if is_starting { Level::Pending } else { Level::Error }, why)
            }
            (Err(error), _) => (Level::Error, error.to_string()),
        };
        let is_outage = state.test_error.as_ref().is_some_and(KeyringError::is_outage)
            || state.read_error.as_ref().is_some_and(TransitError::is_outage);
        match is_outage && loss.is_none() {
            true => finding(level, text).because_of(format!("cluster {}", self.settings.cluster)),
            false => finding(level, text),
        }
    }

    /// The state of the outage protection; `None` if it is off. Also updates the metric that shows
    /// until when the KEK can encrypt without Vault.
    #[allow(clippy::cast_precision_loss)] // seconds since 1970 are exact in an f64
    pub(in crate::keyring) fn outage_finding(&self) -> Option<Finding> {
        let active = self.status_version().ok();
        let state = self.state.lock();
        let outage = state.local_keys.outage.as_ref()?;
        let (key, keys) = (state.history.metadata.as_ref(), &state.local_keys);
        let only_decrypts = key.is_some_and(only_decrypts);
        let is_external = key.is_some_and(KeyMetadata::is_external);
        let left = active.and_then(|active| keys.encrypts(active));
        let until = match left {
            Some(left) => node_time().plus(left).0 as f64,
            None if only_decrypts || is_external => f64::NAN,
            None => 0.0,
        };
        metrics::set(Metric::ProtectedUntil, until, &self.label());
        let seal_key_loss = match &outage.seal_key {
            SealKey::Lost(why) => Some(why),
            SealKey::Present(_) | SealKey::Absent(_) => None,
        };
        metrics::set(Metric::SealKeyLost, f64::from(seal_key_loss.is_some()), &self.label());

        let does_not = "does not survive a reboot";
        let reboot = match &outage.seal_key {
            SealKey::Present(_)
                if keys.is_saved() && state.history.known.vault_needed.is_some() =>
            {
                format!(
                    "{does_not} until `vault-kms-proxy reencrypt` has run on this node: an older object needs Vault"
                )
            }
            SealKey::Present(_) if keys.is_saved() => "survives a reboot".to_owned(),
            SealKey::Present(_) => {
                format!("{does_not}: `stateDir` cannot be written, or is in memory")
            }
            SealKey::Absent(None) => does_not.to_owned(),
            SealKey::Absent(Some(why)) | SealKey::Lost(why) => format!("{does_not}: {why}"),
        };
        let known = active.and_then(|active| keys.of(active));
        let (level, text) = match (left.map(rounded), known) {
            _ if is_external => (
                Level::Ok,
                "not possible: the key is in an HSM, so Vault is needed for each call".to_owned(),
            ),
            (Some(left), Some(known)) if known.verdict == Verdict::Denied => (
                Level::Warning,
                format!(
                    "Vault denies the local key, so it will be erased in {left}: {}. If nobody \
                     intended this, correct the policy",
                    known.why
                ),
            ),
            (Some(left), Some(known)) if known.is_silent => (
                Level::Warning,
                format!(
                    "local keys encrypt and decrypt without Vault for another {left}; {reboot}"
                ),
            ),
            _ if state.history.is_replaced() && keys.usable().next().is_some() => (
                Level::Warning,
                "the local keys still decrypt, but they do not encrypt while the Transit key is missing"
                    .to_owned(),
            ),
            _ if keys.refused.is_some() || (left.is_none() && !only_decrypts) => {
                let why = keys.refused.clone();
                let why = why.or(active.and_then(|active| keys.why_not(active)));
                let is_unusable = active.is_none() && (key.is_some() || state.history.is_replaced());
                let otherwise = if is_unusable {
                    "no version of the Transit key can encrypt"
                } else {
                    "it was not derived yet"
                };
                let why = why.unwrap_or_else(|| otherwise.to_owned());
                let why = match seal_key_loss {
                    Some(loss) => format!("{why}, and {loss}"),
                    None => why,
                };
                let is_starting = !self.reads.borrow().is_prepared;
                let level = if is_starting { Level::Pending } else { Level::Warning };
                (level, format!("not protected: no local key: {why}"))
            }
            _ => {
                let mut versions: Vec<_> =
                    keys.usable().map(|(it, _)| it.wrapped.version()).collect();
                versions.sort_unstable();
                let versions: Vec<_> = versions.iter().map(|it| format!("v{it}")).collect();
                let is_as_intended =
                    matches!(outage.seal_key, SealKey::Absent(_)) || keys.is_saved();
                let level = if is_as_intended { Level::Ok } else { Level::Warning };
                (level, format!("ready, with the local keys of {}; {reboot}", versions.join(", ")))
            }
        };
        Some(Finding::new(format!("outage protection {}", self.name()), level, text))
    }

    /// Whether a new seal key can replace the current one without losing a local key.
    ///
    /// While Vault is down, or has lost a key version, the records in `state.json` may be the only copy of a local
    /// key. So this is true only while Vault responds, and has supplied the local key of every version in use.
    pub fn can_replace_seal_key(&self) -> bool {
        let versions = self.versions_in_use();
        let state = self.state.lock();
        let keys = &state.local_keys;
        if keys.outage.is_none() {
            return true;
        }
        let vault_has_the_key = state.history.metadata.is_some()
            && state.read_error.is_none()
            && state.history.known.fault.is_none()
            && state.history.archived(true).is_empty();
        let is_supplied = |version| {
            keys.of(version).is_some_and(|key| key.verdict == Verdict::Decrypted && !key.is_silent)
        };
        vault_has_the_key && versions.into_iter().all(is_supplied)
    }

    /// The versions that Vault no longer decrypts, and what is still possible.
    pub fn archived(&self) -> Option<String> {
        let archived = self.describe_archived(&self.state.lock(), false)?;
        Some(format!("{archived}. Nothing has to be done, unless an object or a backup needs it"))
    }

    /// The same for versions that kube-apiserver needs.
    fn describe_needed(&self, state: &State) -> Option<String> {
        let archived = self.describe_archived(state, true)?;
        let needed: Vec<_> = state.history.archived(true).iter().map(|it| it.number).collect();
        let local = state.local_keys.usable();
        let local = local.filter(|(known, _)| needed.contains(&known.wrapped.version()));
        let local = local.map(|(_, left)| left).min().map(|left| {
            format!(" A local key decrypts what it has encrypted for another {}.", rounded(left))
        });
        Some(format!("kube-apiserver needs {archived}. {RESCUE}{}", local.unwrap_or_default()))
    }

    fn describe_archived(&self, state: &State, is_needed: bool) -> Option<String> {
        let available = state.history.metadata.as_ref()?.min_available_version;
        let KekSettings { mount, transit_key, .. } = &*self.settings;
        let archived = state.history.archived(is_needed).into_iter().map(|version| version.number);
        let (trimmed, others): (Vec<_>, Vec<_>) = archived.partition(|number| *number < available);
        let groups = [(trimmed, Refusal::Trimmed), (others, Refusal::TooOld)];
        let groups = groups.iter().filter(|(numbers, _)| !numbers.is_empty());
        let texts = groups.map(|(numbers, refusal)| {
            let names: Vec<_> = numbers.iter().map(|number| format!("v{number}")).collect();
            let text = format!("{}: {refusal}", names.join(", "));
            text.replace("<mount>/keys/<key>", &format!("{mount}/keys/{transit_key}"))
        });
        let texts: Vec<_> = texts.collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }

    /// The newest version, if it does not encrypt yet, and the time until it does.
    pub fn next_version(&self) -> Option<(u32, Duration)> {
        let now = self.transit.vault_now().unwrap_or_else(node_time);
        let state = self.state.lock();
        let newest = usable_versions(state.history.metadata.as_ref()?).pop()?;
        let is_next = self.settings.pinned_version.is_none()
            && state.history.known.active.is_some_and(|active| active < newest.number);
        let wait = newest.created.plus(self.rotation.activation_delay).0 - now.0;
        let wait = Duration::from_secs(u64::try_from(wait).ok()?);
        is_next.then_some((newest.number, wait))
    }
}
