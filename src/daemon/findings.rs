//! Collects the findings of all modules into one list, and logs changes to that list. A [`Finding`]
//! describes the health of one component, such as a key encryption key (KEK) or a Vault cluster.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::generation::Generation;
use super::notify;
use super::scan_reader::CachedScan;
use super::shared::{Diagnostics, NOT_SERVING_REASON, SharedState};
use super::state::StateFile;
use crate::clock::node_time;
use crate::health::component::{Component, Subject};
use crate::health::diagnosis::ProblemKind;
use crate::health::findings::{Finding, Level, ProblemLog};
use crate::health::scan_report::{self, ScanReport};
use crate::server::middleware::activity;

/// How often the findings are checked for changes. This is cheap, because collecting them sends no
/// requests to Vault.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The socket is reported as unused after this many seconds without a call. kube-apiserver's health
/// checks normally call the daemon more often than that. Those checks use the Status method (KMS
/// v2) or the Encrypt method (KMS v1).
const UNUSED_AFTER_SECONDS: u64 = 600;

/// The health of the daemon and of each of its components.
#[derive(Debug)]
pub(super) struct DaemonHealth {
    /// Whether KMS v2 Status reports `ok`. Other problems, such as one of several Vault clusters
    /// being unreachable, must not take a control plane node out of service.
    pub(super) is_ready: bool,
    /// `ok`, or why the daemon is not ready.
    pub(super) status: String,
    pub(super) findings: Vec<Finding>,
}

/// Logs problems as they appear and are resolved. Runs until the task is dropped.
pub(super) async fn log_problems(state_file: Arc<StateFile>, shared: Arc<SharedState>) {
    let mut log = ProblemLog::default();
    loop {
        shared.scan_reader.refresh().await;
        shared.record_clean_scan();
        tokio::time::sleep(POLL_INTERVAL).await;
        shared.diagnostics.lock().state_dir = state_file.finding();

        let mut findings = shared.health().findings;
        // Reload results and failed calls are logged where they occur, so do not log them again.
        let is_logged_elsewhere = |subject: &Subject| {
            matches!(subject, Subject::Component(Component::Configuration | Component::Calls))
        };
        findings.retain(|finding| !is_logged_elsewhere(&finding.subject));
        log.update(&findings);
    }
}

// === impl SharedState ===

impl SharedState {
    /// If the last scan of etcd found every object encrypted with the current key, passes the time
    /// of that scan to each KEK. Any object that only Vault could decrypt before the scan has since
    /// been re-encrypted or deleted, so the KEK stops reporting it.
    fn record_clean_scan(&self) {
        let last_scan = self.scan_reader.cached().report.and_then(|report| report.last_scan);
        let clean_scan = last_scan.filter(|scan| scan.all_on_current_key);
        if let Some((scan, generation)) = clean_scan.zip(self.generation()) {
            for kek in &generation.keyring.keks {
                kek.record_clean_scan(scan.time);
            }
        }
    }

    /// Returns the current health. This runs on every `/readyz` request, so it never contacts Vault
    /// or reads a file.
    pub(super) fn health(&self) -> DaemonHealth {
        let (generation, diagnostics) = self.generation_and_diagnostics();
        let scan = self.scan_reader.cached();
        DaemonHealth::collect(generation.as_deref(), &diagnostics, &scan, self.started.elapsed())
    }
}

// === impl DaemonHealth ===

impl DaemonHealth {
    /// Derives readiness from `status`. The `other` findings are only reported.
    pub(super) fn new(status: Finding, other: Vec<Finding>) -> Self {
        Self {
            is_ready: status.level == Level::Ok,
            status: status.text.clone(),
            findings: std::iter::once(status).chain(other).collect(),
        }
    }

    /// Collects the findings of all components.
    pub(super) fn collect(
        generation: Option<&Generation>,
        diagnostics: &Diagnostics,
        scan: &CachedScan,
        uptime: Duration,
    ) -> Self {
        let Some(generation) = generation else {
            let status = Finding::new(Component::Configuration, Level::Error, NOT_SERVING_REASON)
                .with_kind(ProblemKind::Starting);
            return Self::new(status, Vec::new());
        };
        let mut findings = vec![generation.keyring.status_finding()];
        findings.extend(generation.keyring.findings());
        findings.extend(generation.clusters().flat_map(|cluster| cluster.findings()));
        for cluster in generation.clusters() {
            cluster.explain_timeouts(&mut findings);
        }
        let status = findings.remove(0);

        findings.push(configuration_finding(generation.number, diagnostics));
        findings.extend(missing_keks_finding(&diagnostics.missing_keks));
        findings.extend(state_dir_finding(diagnostics, scan));
        findings.extend(encryption_finding(scan.report.as_ref(), uptime));
        let has_error =
            findings.iter().chain([&status]).any(|finding| finding.level == Level::Error);
        findings.extend(generation.keyring.recent_calls.finding(has_error));

        let idle_seconds = activity::seconds_since_last_call().min(uptime.as_secs());
        let missing_socket = diagnostics.missing_socket.as_deref().map(missing_socket_finding);
        findings.extend(missing_socket.or_else(|| unused_socket_finding(idle_seconds)));
        Self::new(status, findings)
    }
}

/// Reports a problem with the state directory. A problem with the state file takes precedence over
/// a stale or damaged scan report.
fn state_dir_finding(diagnostics: &Diagnostics, scan: &CachedScan) -> Option<Finding> {
    let state_file = diagnostics.state_dir.as_ref();
    if state_file.is_some_and(|finding| finding.level != Level::Ok) {
        return state_file.cloned();
    }
    let (kind, text) = if scan.is_stale {
        let text = "reading scan.json timed out, so the reported results of the last scan of etcd \
                    may be out of date. Check the disk that holds this directory";
        (ProblemKind::StateDirUnusable, text.to_owned())
    } else if let Some(error) = &scan.error {
        let text = format!(
            "scan.json is unreadable or damaged ({error}), so drift may go unreported. To replace \
             the file, run `vault-kms-proxy reencrypt`"
        );
        (ProblemKind::StateDamaged, text)
    } else {
        return state_file.cloned();
    };
    Some(Finding::new(Component::StateDir, Level::Warning, text).with_kind(kind))
}

/// Reports the problem that the hourly `reencrypt` run found, if any. For example, its scan of etcd
/// failed, or the control plane's encryption settings have drifted since `enable` was run.
fn encryption_finding(report: Option<&ScanReport>, uptime: Duration) -> Option<Finding> {
    match report {
        Some(report) => report.finding(node_time()),
        None if notify::is_systemd_service() => scan_report::missing_report_finding(uptime),
        // A daemon in a container has no timer.
        None => None,
    }
}

/// Reports the result of the last reload, and the generation number, which increases with each
/// successful reload.
fn configuration_finding(generation: u64, diagnostics: &Diagnostics) -> Finding {
    if diagnostics.is_reloading {
        let text = format!(
            "generation {generation}. A reload is in progress; to see the result, run \
             `vault-kms-proxy status --wait`"
        );
        return Finding::new(Component::Configuration, Level::Pending, text)
            .with_kind(ProblemKind::Reloading);
    }
    let last_reload = diagnostics.last_reload.as_ref();
    match last_reload.and_then(|last| last.rejection.as_ref().zip(last.rejection_reason.as_ref())) {
        None => {
            Finding::new(Component::Configuration, Level::Ok, format!("generation {generation}"))
        }
        Some((errors, reason)) => {
            let text = format!(
                "generation {generation}. The last reload was rejected, and a restart would load \
                 the rejected file. {errors}"
            );
            Finding::new(Component::Configuration, Level::Warning, text).with_kind(reason.into())
        }
    }
}

/// Reports KEKs that this control plane node has used but that are no longer configured.
fn missing_keks_finding(names: &[String]) -> Option<Finding> {
    let diagnosis = ProblemKind::KeyNotConfigured.of_key(names.first()?);
    let text = format!(
        "this node has used {} before, but the key is no longer configured, so objects encrypted \
         with it cannot be read. Add it to the end of keyNames, or to `retired` if no object needs \
         it",
        names.join(", ")
    );
    Some(Finding::new(Subject::MissingKeys, Level::Error, text).with_diagnosis(diagnosis))
}

fn missing_socket_finding(path: &Path) -> Finding {
    let text = format!(
        "{} was deleted or replaced, so no client can connect to the daemon. At a time when Vault \
         works and no key loss is suspected, stop any other KMS plugin that uses this path, wait \
         until it has exited, and restart the daemon. With systemd, restart vault-kms-proxy.socket",
        path.display()
    );
    Finding::new(Component::Socket, Level::Error, text).with_kind(ProblemKind::SocketMissing)
}

/// Warns if kube-apiserver does not appear to be using the daemon.
fn unused_socket_finding(idle_seconds: u64) -> Option<Finding> {
    if idle_seconds < UNUSED_AFTER_SECONDS {
        return None;
    }
    let text = format!(
        "kube-apiserver has not called the daemon for {idle_seconds} s, so it may be storing new \
         Secrets unencrypted. Check kube-apiserver's --encryption-provider-config flag, and that \
         its user has permission to use the socket"
    );
    Some(Finding::new(Component::Socket, Level::Warning, text).with_kind(ProblemKind::SocketUnused))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_daemon_is_starting_before_the_first_generation() {
        let health = SharedState::default().health();
        assert!(!health.is_ready);
        assert_eq!(health.findings[0].diagnosis.kind, ProblemKind::Starting);
    }

    #[test]
    fn the_socket_is_reported_as_unused_after_ten_minutes() {
        assert_eq!(unused_socket_finding(599), None);
        assert_eq!(unused_socket_finding(600).unwrap().level, Level::Warning);
    }

    #[test]
    fn a_problem_with_the_state_file_takes_precedence_over_a_stale_scan() {
        let (_, mut diagnostics) = SharedState::default().generation_and_diagnostics();
        for (state_file, is_stale, expected) in [
            (None, false, None),
            (None, true, Some(Level::Warning)),
            (Some(Level::Ok), true, Some(Level::Warning)),
            (Some(Level::Error), true, Some(Level::Error)),
        ] {
            diagnostics.state_dir =
                state_file.map(|level| Finding::new(Component::StateDir, level, "text"));
            let scan = CachedScan { is_stale, ..CachedScan::default() };
            let finding = state_dir_finding(&diagnostics, &scan);
            assert_eq!(finding.map(|finding| finding.level), expected);
        }
    }
}
