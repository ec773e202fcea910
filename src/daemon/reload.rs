//! Builds the first generation, and replaces it on SIGHUP or when the configuration file changes.
//!
//! A new generation is built and tested beside the running one. If any step fails, the running one
//! stays unchanged. A single task does all reloads, so two never run at the same time.
//!
//! If the primary KEK (the first one) is new or changed, it must encrypt before the new generation
//! takes over, so a typo cannot break encryption.

use std::future;
use std::sync::Arc;
use std::time::Duration;

use opentelemetry::KeyValue;
use sd_notify::NotifyState;
use tokio::signal::unix::Signal;

use super::current::{Current, LastReload};
use super::generation::{Generation, NotReady};
use super::notify::notify;
use super::state::StateFile;
use super::watch::FileWatch;
use crate::clock::{Deadline, node_time};
use crate::config::change;
use crate::config::diagnostics::{Problem, Problems};
use crate::config::load::{self, Loaded, Sources};
use crate::config::settings::{ClusterName, Settings};
use crate::keyring::outage::Outage;
use crate::keyring::{KeyLoss, KeyringError};
use crate::task::{catch_panic, report_panic};
use crate::telemetry::Telemetry;
use crate::telemetry::metrics::{self, Metric};

/// The pause before the next attempt to build the first generation.
const FIRST_BUILD_RETRY: Duration = Duration::from_secs(5);

/// Builds generations and replaces the running one.
pub(super) struct Reloader {
    /// SIGHUP. Any number of signals during a reload cause one more reload.
    pub(super) hangup: Signal,
    /// Where to read the configuration.
    pub(super) sources: Sources,
    /// The settings of the running generation. Before the first one, the settings of the start.
    pub(super) settings: Settings,
    pub(super) watch: Option<FileWatch>,
    /// Holds the running generation.
    pub(super) current: Arc<Current>,
    /// What this node knows about its KEKs.
    pub(super) state: Arc<StateFile>,
    /// Applies new settings of logs.
    pub(super) telemetry: Telemetry,
}

// === impl Reloader ===

impl Reloader {
    /// Builds the first generation at once, and reloads whenever it is requested.
    pub(super) async fn run(mut self) {
        self.build_first().await;
        loop {
            self.requested().await;
            self.reload().await;
        }
    }

    /// Waits until a signal requests a reload or the file changes.
    async fn requested(&mut self) {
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

    /// Builds the first generation. If this fails, for example because a file is missing, tries
    /// again until this or a reload succeeds.
    async fn build_first(&mut self) {
        while self.current.generation().is_none() {
            let outline = self.current.started_with.clone();
            let records = self.state.records.lock().clone();
            match Generation::build(1, &self.settings, outline, None, &records) {
                Ok(generation) => {
                    self.activate(generation, &self.settings);
                    tracing::info!(generation = 1, "The configuration is in force.");
                    return;
                }
                Err(error) => {
                    let error = error.to_string();
                    if self.current.reported.lock().start_error != error {
                        tracing::error!("The configuration cannot be used yet: {error}.");
                    }
                    self.current.report_start_error(error);
                }
            }
            if tokio::time::timeout(FIRST_BUILD_RETRY, self.requested()).await.is_ok() {
                self.reload().await;
            }
        }
    }

    async fn reload(&mut self) {
        self.current.reported.lock().is_reloading = true;
        // systemd needs the time of the message.
        if let Ok(now) = NotifyState::monotonic_usec_now() {
            notify(&[NotifyState::Reloading, now]);
        }
        let error = match catch_panic(self.try_reload()).await {
            Ok(Ok(())) => None,
            Ok(Err(problems)) => Some(one_line(&problems)),
            Err(()) => {
                report_panic("reload", "the running configuration stays in use");
                Some("the attempt panicked; please report this bug".to_owned())
            }
        };
        if let Some(error) = error {
            self.report(Some(error.clone()));
            tracing::error!("Reload failed; the running configuration stays in use: {error}");
        }
        notify(&[NotifyState::Ready]);
    }

    /// Reports the result of a reload in `/readyz` and the metrics. Call this before logging the
    /// result, so that both are up to date when the log line appears.
    fn report(&self, error: Option<String>) {
        let result = if error.is_none() { "ok" } else { "failed" };
        metrics::add(Metric::Reloads, 1, &[KeyValue::new("result", result)]);
        metrics::set(Metric::LastReloadOk, f64::from(error.is_none()), &[]);
        let mut reported = self.current.reported.lock();
        reported.is_reloading = false;
        reported.last_reload = Some(LastReload { time: node_time().0, refused: error });
    }

    /// Replaces the running generation, or returns why the new configuration is rejected.
    async fn try_reload(&mut self) -> Result<(), Problems> {
        if let Some(watch) = &mut self.watch {
            watch.mark_read().await;
        }
        let new = load::load(&self.sources)?;
        let Loaded { settings, outline, .. } = &new;
        for warning in &new.warnings {
            tracing::warn!("{}", warning.one_line());
        }
        let running = self.current.generation();
        let old = running.as_deref();
        let (before, in_use) = (old.map(|old| &old.outline), old.map(Generation::in_use));
        let started = &self.current.started_with;
        reject_if_any(change::forbidden(&new, started, before, &in_use.unwrap_or_default()))?;

        if running.is_some() {
            tracing::info!(
                "Testing the new configuration; until it works, the running one stays in use."
            );
        }
        let number = running.as_ref().map_or(1, |running| running.number + 1);
        let records = self.state.records.lock().clone();
        let next = Generation::build(number, settings, outline.clone(), old, &records);
        let next = next.map_err(|e| reject(cluster_problem(&new, &e.cluster, &e)))?;
        if let Some(running) = &running {
            let errors = next.not_ready(running, Deadline::after(settings.reload.timeout)).await;
            reject_if_any(errors.iter().map(|error| not_ready(&new, error)).collect())?;
        }
        // This cannot fail, because `load` has checked the filter.
        let logs = self.telemetry.logs.apply(&settings.log);
        logs.map_err(|e| reject(problem(&new, "log.level", e, "correct it")))?;
        let changes = before.map(|before| change::differences(before, outline)).unwrap_or_default();
        let changes = if changes.is_empty() { "none".to_owned() } else { changes.join("; ") };
        self.activate(next, settings);
        self.settings = new.settings;
        self.report(None);
        tracing::info!(
            generation = number,
            changes,
            "Reloaded; the new configuration is in force."
        );
        Ok(())
    }

    /// Makes `next` the running generation.
    fn activate(&self, next: Generation, settings: &Settings) {
        let outage = settings.keyring.outage.as_ref().map(Outage::new);
        for kek in &next.keyring.keks {
            kek.protect(outage.as_ref());
            kek.retire(&settings.reload.retired);
        }
        self.current.swap(next, self.state.apply(settings));
    }
}

/// An error of Vault, a file or a setting, in the form of a validation error.
fn problem(new: &Loaded, key: &str, what: impl ToString, advice: &str) -> Problem {
    Problem::error(key, new.places.of_key(key), what.to_string(), advice)
}

/// The problem of a cluster. It names the line of the cluster's addresses. `error` says whether the
/// token, a certificate or Vault is wrong.
fn cluster_problem(new: &Loaded, cluster: &ClusterName, error: impl ToString) -> Problem {
    // Without `clusters`, the keys are at the top level.
    let key = match new.places.has("clusters") {
        true => format!("clusters.{cluster}.addr"),
        false => "addr".to_owned(),
    };
    let advice = "correct the settings of this cluster, or repair it; `check --online` shows more";
    problem(new, &key, error, advice)
}

fn not_ready(new: &Loaded, error: &NotReady) -> Problem {
    let (kek, error) = match error {
        NotReady::Cluster(error) => return cluster_problem(new, &error.cluster, error),
        NotReady::Kek { kek, error } => (kek, error),
    };
    let advice = match error {
        KeyringError::Replaced { loss: KeyLoss::Mount, .. } => "check transitPath and namespace",
        KeyringError::Replaced { .. } => {
            "a new key needs a name of its own (`name`, with Vault's name in `transitKey`); add it \
             behind the old one"
        }
        KeyringError::VersionMissing { .. } => {
            "restore the newest backup of the key there, or keep the running key"
        }
        _ => {
            "the first key must encrypt before it takes over; find the cause with `check \
             --online`, or leave the running key first"
        }
    };
    let index = new.settings.keyring.keks.iter().position(|it| it.name == *kek);
    problem(new, &format!("keyNames[{}]", index.unwrap_or_default()), error, advice)
}

fn reject(problem: Problem) -> Problems {
    Problems::new(vec![problem])
}

fn reject_if_any(problems: Vec<Problem>) -> Result<(), Problems> {
    if problems.is_empty() { Ok(()) } else { Err(Problems::new(problems)) }
}

/// The errors among `problems`, in one line.
fn one_line(problems: &Problems) -> String {
    let errors = problems.iter().filter(|problem| problem.is_error);
    errors.map(Problem::one_line).collect::<Vec<_>>().join(" ")
}
