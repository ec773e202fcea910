//! Builds the first generation, and replaces it on SIGHUP or when the configuration file changes. A
//! [`Generation`] holds the Vault clients and key encryption keys (KEKs) built from one version of
//! the configuration.
//!
//! A new generation is built and tested alongside the running one. If any step fails, the running
//! generation is left untouched, except that it may have logged in with changed credential files.
//! A single task performs all reloads, so they never overlap.
//!
//! If the primary KEK (the first in `keyNames`) is new or has changed, it must pass a test
//! encryption before the new generation takes over. This way, a typo cannot break encryption.

use std::future;
use std::sync::Arc;
use std::time::Duration;

use opentelemetry::KeyValue;
use sd_notify::NotifyState;
use tokio::signal::unix::Signal;
use tracing::Instrument as _;

use super::generation::{Connect, Generation, ReadinessError};
use super::notify::{extend_systemd_timeout, notify};
use super::shared::{LastReload, SharedState};
use super::state::StateFile;
use super::watch::FileWatch;
use crate::clock::node_time;
use crate::config::change::{self, Rejection, RejectionReason};
use crate::config::diagnostics::{Problem, Problems};
use crate::config::load::{self, LoadedConfig, Sources};
use crate::config::settings::{ClusterName, Settings, max_reload_duration};
use crate::keyring::kek::LastCopyError;
use crate::keyring::outage::OutageProtection;
use crate::keyring::{KeyLoss, KeyringError};
use crate::task::{catch_panic, report_panic};
use crate::telemetry::logs::LogControl;
use crate::telemetry::metrics::{self, Metric};
use crate::telemetry::traces;

/// systemd waits this much longer for a reload than the `reload` command does, whose error says more.
const SYSTEMD_MARGIN: Duration = Duration::from_secs(10);

/// Builds generations and replaces the running one.
pub(super) struct Reloader {
    /// SIGHUP. Signals that arrive during a reload are coalesced into one more reload.
    pub(super) hangup: Signal,
    /// Where to read the configuration.
    pub(super) sources: Sources,
    /// The settings of the running generation.
    pub(super) settings: Settings,
    pub(super) watch: Option<FileWatch>,
    /// Holds the running generation.
    pub(super) shared: Arc<SharedState>,
    /// The persisted version history of the KEKs that this control plane node has used.
    pub(super) state_file: Arc<StateFile>,
    /// Used to apply new log settings.
    pub(super) logs: LogControl,
    pub(super) connect: Box<Connect>,
}

// === impl Reloader ===

impl Reloader {
    /// Builds the first generation, and then reloads on every SIGHUP or file change.
    pub(super) async fn run(self) {
        self.build_first();
        self.reload_on_request().await;
    }

    pub(super) async fn reload_on_request(mut self) {
        loop {
            self.wait_for_trigger().await;
            self.reload().await;
        }
    }

    /// Waits for SIGHUP or, if `reload.watch` is enabled, for a change to the configuration file.
    async fn wait_for_trigger(&mut self) {
        let watch = self.watch.as_ref().filter(|_| self.settings.reload.watch);
        let changed = async {
            match watch {
                Some(watch) => watch.changed().await,
                None => future::pending().await,
            }
        };
        tokio::select! {
            _ = self.hangup.recv() => {}
            () = changed => tracing::info!("The configuration file has changed."),
        }
    }

    /// Builds the first generation, from the settings that were read at startup.
    pub(super) fn build_first(&self) {
        let redacted = self.shared.started_with.clone();
        let stored_state = self.state_file.contents.lock().clone();
        let first = Generation::build_first(&self.settings, redacted, &stored_state, &self.connect);
        self.activate(first, &self.settings);
        tracing::info!(generation = 1, "The configuration is in effect.");
    }

    /// Performs one reload, and reports the result to systemd, the admin endpoints and the log.
    pub(super) async fn reload(&mut self) {
        self.record_start();
        // systemd requires a timestamp with this notification.
        if let Ok(now) = NotifyState::monotonic_usec_now() {
            notify(&[NotifyState::Reloading, now]);
        }
        let span = traces::work_span("reload");
        let rejection = match catch_panic(self.try_reload()).instrument(span.clone()).await {
            Ok(Ok(())) => None,
            Ok(Err(Rejection { problems, reason })) => Some((format_errors(&problems), reason)),
            Err(()) => {
                report_panic("reload", "keeping the current configuration");
                let error = "the reload panicked; please report this bug";
                Some((error.to_owned(), RejectionReason::Other))
            }
        };
        if let Some((error, reason)) = rejection {
            // The error can quote a mistyped line of the file, so it must not leave the node.
            traces::record_error(&span, "the reload failed; see the daemon's log");
            self.record_result(Some((error.clone(), reason)));
            tracing::error!("Reload failed; keeping the current configuration: {error}");
        }
        notify(&[NotifyState::Ready]);
    }

    fn record_start(&self) {
        let mut diagnostics = self.shared.diagnostics.lock();
        diagnostics.is_reloading = true;
        diagnostics.reloads_started += 1;
    }

    /// Records the result of a reload for `/readyz` and the metrics. Call this before logging the
    /// result, so that `/readyz` and the metrics are up to date when the log line appears.
    fn record_result(&self, error: Option<(String, RejectionReason)>) {
        let result = if error.is_none() { "ok" } else { "failed" };
        metrics::add(Metric::Reloads, 1, &[KeyValue::new("result", result)]);
        let mut diagnostics = self.shared.diagnostics.lock();
        diagnostics.is_reloading = false;
        let (rejection, rejection_reason) = error.unzip();
        diagnostics.last_reload = Some(LastReload {
            number: diagnostics.reloads_started,
            time: node_time().0,
            rejection,
            rejection_reason,
        });
    }

    /// Replaces the running generation, or returns why the new configuration is rejected.
    async fn try_reload(&mut self) -> Result<(), Rejection> {
        if let Some(watch) = &mut self.watch {
            watch.reset_baseline().await;
        }
        let new = load::load(&self.sources)?;
        let LoadedConfig { settings, redacted, .. } = &new;
        for warning in &new.warnings {
            tracing::warn!("{}", warning.one_line());
        }

        extend_systemd_timeout(max_reload_duration(settings.reload.timeout) + SYSTEMD_MARGIN);

        // There is no generation only if the daemon is about to exit.
        let Some(running) = self.shared.generation() else { return Ok(()) };
        let started_with = &self.shared.started_with;
        change::check_changes(&new, started_with, Some(&running.redacted), &running.keks_in_use())?;

        tracing::info!(
            "Testing the new configuration; the current one remains active until it passes."
        );
        // This comes first, because a new KEK may need the new token.
        running.reload_credentials(&self.settings, settings).await;
        let stored_state = self.state_file.contents.lock().clone();
        let next = running
            .build_next(settings, redacted.clone(), &stored_state, &self.connect)
            .map_err(|error| reject(cluster_problem(&new, &error.cluster, &error)))?;
        let errors = next.check_readiness(&running, settings.reload.timeout).await;
        reject_unless_ready(&new, &errors)?;
        let losses = next.check_local_keys(&running, settings).await;
        reject_if_any(losses.iter().map(|error| last_copy_problem(&new, error)).collect())?;
        next.check_access(&running, settings)
            .await
            .map_err(|error| reject(cluster_problem(&new, &error.cluster, &error)))?;

        // A KEK that is being removed may have been the reason to keep the previous token.
        if self.settings.keyring.keks.iter().any(|kek| next.keyring.kek(&kek.name).is_none()) {
            next.reload_credentials(settings, settings).await;
        }

        // This cannot fail, because `load` has already validated the filter.
        self.logs.apply(&settings.log).map_err(|error| {
            reject(setting_problem(&new, "log.level", error, "correct the filter"))
        })?;

        let number = next.number;
        let differences = change::differences(&running.redacted, redacted);
        let changes =
            if differences.is_empty() { "none".to_owned() } else { differences.join("; ") };
        next.forget_unneeded_denials(settings);
        self.activate(next, settings);
        self.settings = new.settings;
        traces::apply(self.settings.traces.as_ref()).await;
        self.record_result(None);
        tracing::info!(
            generation = number,
            changes,
            "Reloaded; the new configuration is in effect."
        );
        Ok(())
    }

    /// Makes `next` the running generation.
    fn activate(&self, next: Generation, settings: &Settings) {
        let outage = settings.keyring.outage.as_ref().map(OutageProtection::new);
        for kek in &next.keyring.keks {
            kek.set_primary(Arc::ptr_eq(kek, next.keyring.primary()));
            kek.set_outage_protection(outage.as_ref());
            kek.retire(&settings.reload.retired);
        }
        self.shared.swap(next, self.state_file.reconcile_keks(settings));
    }
}

/// Presents a runtime error as a validation error for `setting`, a dotted path such as `log.level`.
fn setting_problem(
    new: &LoadedConfig,
    setting: &str,
    error: impl ToString,
    advice: &str,
) -> Problem {
    Problem::error(setting, new.locations.find(setting), error.to_string(), advice)
}

/// Presents a Vault cluster's error as a validation error. The validation error always points to
/// the cluster's `addr` setting, even if `error` shows that the cause is the token, a certificate
/// or Vault itself.
fn cluster_problem(new: &LoadedConfig, cluster: &ClusterName, error: impl ToString) -> Problem {
    // If the file has no `clusters` section, the Vault cluster's settings are at the top level.
    let setting = if new.locations.is_explicitly_set("clusters") {
        format!("clusters.{cluster}.addr")
    } else {
        "addr".to_owned()
    };
    let advice = "correct this cluster's settings or repair the cluster";
    setting_problem(new, &setting, error, advice)
}

/// Fails if [`Generation::check_readiness`] has returned any `errors`.
fn reject_unless_ready(new: &LoadedConfig, errors: &[ReadinessError]) -> Result<(), Rejection> {
    let is_wrong_key = |error: &ReadinessError| match error {
        ReadinessError::Kek { error, .. } => error.is_key_lost(),
        ReadinessError::Cluster(_) => false,
    };
    let reason = if errors.iter().any(is_wrong_key) {
        RejectionReason::WrongKey(new.redacted.clone())
    } else {
        RejectionReason::Other
    };
    reject_if_any(errors.iter().map(|error| readiness_problem(new, error)).collect())
        .map_err(|problems| Rejection { problems, reason })
}

/// Presents an error from [`Generation::check_readiness`] as a validation error, with advice on how
/// to fix it.
fn readiness_problem(new: &LoadedConfig, error: &ReadinessError) -> Problem {
    let (kek, error) = match error {
        ReadinessError::Cluster(error) => return cluster_problem(new, &error.cluster, error),
        ReadinessError::Kek { kek, error } => (kek, error),
    };
    let advice = match error {
        KeyringError::Replaced { loss: KeyLoss::Mount, .. } => "check transitPath and namespace",
        KeyringError::Replaced { .. } => {
            "a new key needs its own name (set `name`, and set `transitKey` to the key's name in \
             Vault); add it after the old key"
        }
        KeyringError::Unidentified { .. } => "correct the cause, and reload again",
        KeyringError::VersionMissing { .. } => {
            "keep the current key, or import a newer backup of the key under another name, as \
             docs/incidents/lost-key.md describes"
        }
        _ => {
            "the first key must be able to encrypt before it takes over; correct the cause, or \
             keep the current key first in the list"
        }
    };
    let index = new.settings.keyring.keks.iter().position(|candidate| candidate.name == *kek);
    setting_problem(new, &format!("keyNames[{}]", index.unwrap_or_default()), error, advice)
}

/// Presents an error from [`Generation::check_local_keys`] as a validation error.
fn last_copy_problem(new: &LoadedConfig, error: &LastCopyError) -> Problem {
    let advice = format!(
        "undo the change until Vault can decrypt these keys. Do not restart the daemon. If no \
         object or backup needs them, add {} to `retired`",
        error.key_ids.join(", ")
    );
    setting_problem(new, "outage", error, &advice)
}

/// Wraps `problem` as the only reason for rejecting a reload.
fn reject(problem: Problem) -> Problems {
    Problems::new(vec![problem])
}

fn reject_if_any(problems: Vec<Problem>) -> Result<(), Problems> {
    if problems.is_empty() { Ok(()) } else { Err(Problems::new(problems)) }
}

/// Formats the errors among `problems` as one line. Warnings are omitted.
fn format_errors(problems: &Problems) -> String {
    let errors = problems.iter().filter(|problem| problem.is_error);
    errors.map(Problem::one_line).collect::<Vec<_>>().join(" ")
}
