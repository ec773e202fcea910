//! Collects the findings of all modules into one list, and logs changes to that list. A [`Finding`]
//! describes the health of one component, such as a key encryption key (KEK) or a Vault cluster.

use std::sync::Arc;
use std::time::Duration;

use super::notify;
use super::shared::{Diagnostics, SharedState};
use super::state::StateFile;
use crate::clock::node_time;
use crate::file;
use crate::keyring::recent_calls;
use crate::server::middleware::activity;
use crate::telemetry::findings::{Finding, Level, ProblemLog};
use crate::telemetry::scan_report::{self, ScanReport};

/// How often the findings are checked for changes. This is cheap, because collecting them sends no
/// requests to Vault.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The socket is reported as unused after this many seconds without a call. kube-apiserver's health
/// checks normally call the daemon more often than that. Those checks use the Status method (KMS
/// v2) or the Encrypt method (KMS v1).
const UNUSED_AFTER_SECONDS: u64 = 600;

/// The [`Finding::subject`] (the component name) of the finding about the configuration.
const CONFIGURATION_SUBJECT: &str = "configuration";

/// Logs problems as they appear and are resolved. Runs until the task is dropped.
pub(super) async fn log_problems(state_file: Arc<StateFile>, shared: Arc<SharedState>) {
    let mut log = ProblemLog::default();
    loop {
        let state_dir = shared.state_dir.clone();
        if let Ok(report) = file::run_blocking(move || ScanReport::try_read(&state_dir)).await {
            shared.apply_scan_report(report.as_ref());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        shared.diagnostics.lock().state_dir = state_file.finding();

        let mut findings = shared.findings();
        // Reload results and failed calls are logged where they occur, so do not log them again.
        let is_logged_elsewhere =
            |subject: &str| matches!(subject, CONFIGURATION_SUBJECT | recent_calls::SUBJECT);
        findings.retain(|finding| !is_logged_elsewhere(&finding.subject));
        log.update(&findings);
    }
}

// === impl SharedState ===

impl SharedState {
    /// Updates the encryption finding from the report of the hourly `reencrypt` run. If its last
    /// scan of etcd found every object encrypted with the current key, passes the time of that scan
    /// to each KEK. Any object that only Vault could decrypt before the scan has since been
    /// re-encrypted or deleted, so the KEK stops reporting it.
    fn apply_scan_report(&self, report: Option<&ScanReport>) {
        self.diagnostics.lock().encryption = match report {
            Some(report) => report.finding(node_time()),
            None if notify::is_systemd_service() => {
                scan_report::missing_report_finding(self.started.elapsed())
            }
            // A daemon in a container has no timer.
            None => None,
        };
        let last_scan = report.and_then(|report| report.last_scan);
        self.diagnostics.lock().last_scan = last_scan.map(|scan| scan.time);

        let clean_scan = last_scan.filter(|scan| scan.all_on_current_key);
        if let Some((scan, generation)) = clean_scan.zip(self.generation()) {
            for kek in &generation.keyring.keks {
                kek.record_clean_scan(scan.time);
            }
        }
    }

    /// Returns the findings of all components.
    ///
    /// The first finding determines whether the daemon is ready. It reflects only the result of KMS
    /// v2 Status, so that other problems, such as one of several Vault clusters being unreachable,
    /// cannot take a control plane node out of service.
    ///
    /// This runs on every `/readyz` request, so it never contacts Vault.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let Some(generation) = self.generation() else {
            let error = self.diagnostics.lock().start_error.clone();
            return vec![Finding::new(CONFIGURATION_SUBJECT, Level::Error, error)];
        };
        let mut findings = generation.keyring.findings();
        findings.extend(generation.clusters().flat_map(|cluster| cluster.findings()));

        let diagnostics = self.diagnostics.lock();
        findings.push(configuration_finding(generation.number, &diagnostics));
        findings.extend(missing_keks_finding(&diagnostics.missing_keks));
        findings.extend(diagnostics.state_dir.clone());
        findings.extend(diagnostics.encryption.clone());
        let has_error = findings.iter().any(|finding| finding.level == Level::Error);
        findings.extend(generation.keyring.recent_calls.finding(has_error));

        let uptime_seconds = self.started.elapsed().as_secs();
        let idle_seconds = activity::seconds_since_last_call().min(uptime_seconds);
        findings.extend(unused_socket_finding(idle_seconds));
        findings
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
        return Finding::new(CONFIGURATION_SUBJECT, Level::Pending, text);
    }
    match diagnostics.last_reload.as_ref().and_then(|last| last.rejection.as_ref()) {
        None => Finding::new(CONFIGURATION_SUBJECT, Level::Ok, format!("generation {generation}")),
        Some(reason) => {
            let text = format!(
                "generation {generation}. The last reload was rejected, and a restart would load \
                 the rejected file: {reason}"
            );
            Finding::new(CONFIGURATION_SUBJECT, Level::Warning, text)
        }
    }
}

/// Reports KEKs that this control plane node has used but that are no longer configured.
fn missing_keks_finding(names: &[String]) -> Option<Finding> {
    if names.is_empty() {
        return None;
    }
    let text = format!(
        "this node has used {} before, but the key is no longer configured, so objects encrypted \
         with it cannot be read. Add it to the end of keyNames, or to `retired` if no object needs \
         it",
        names.join(", ")
    );
    Some(Finding::new("missing keys", Level::Error, text))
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
    Some(Finding::new("socket", Level::Warning, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_error_is_the_only_finding_before_the_first_generation() {
        let shared = SharedState::default();
        shared.report_start_error("ca.pem: no such file".into());
        let findings = shared.findings();
        assert_eq!(findings.len(), 1);
        assert_eq!(findings[0].to_string(), "[-] configuration: ca.pem: no such file");
    }
}
