//! Collects the findings of all modules in one list, and logs them.

use std::sync::Arc;
use std::time::Duration;

use super::current::Current;
use super::state::StateFile;
use crate::clock::node_time;
use crate::file;
use crate::keyring::recent_calls;
use crate::server::layers;
use crate::telemetry::findings::{Finding, Level, ProblemLog};
use crate::telemetry::scan_report::ScanReport;

/// The time between two looks at the findings, which send no requests.
const INTERVAL: Duration = Duration::from_secs(1);

/// It is a problem if kube-apiserver has not called for this long. Its health checks normally call
/// more often: Status with KMS v2, and Encrypt with KMS v1.
const UNUSED_SECONDS: u64 = 600;

const CONFIGURATION: &str = "configuration";

/// Logs when problems begin and end, until the task is dropped.
pub(super) async fn log_problems(state: Arc<StateFile>, current: Arc<Current>) {
    let mut log = ProblemLog::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        current.reported.lock().state_dir = state.finding();
        let state_dir = current.state_dir.clone();
        if let Ok(report) = file::on_thread(move || ScanReport::read(&state_dir)).await {
            current.note_scan_report(&report);
        }
        let mut findings = current.findings();
        // Each reload logs its own result, and so do failed calls.
        let is_logged_elsewhere =
            |subject: &str| matches!(subject, CONFIGURATION | recent_calls::SUBJECT);
        findings.retain(|finding| !is_logged_elsewhere(&finding.subject));
        log.update(&findings);
    }
}

// === impl Current ===

impl Current {
    fn note_scan_report(&self, report: &ScanReport) {
        self.reported.lock().encryption = report.finding(node_time());
        let clean_scan = report.last_scan.filter(|scan| scan.all_on_current_key);
        if let Some((scan, generation)) = clean_scan.zip(self.generation()) {
            generation.keyring.keks.iter().for_each(|kek| kek.note_clean_scan(scan.time));
        }
    }

    /// The state of everything. The first finding decides whether the daemon is ready: it is the KMS
    /// v2 Status, because one unreachable cluster must not take a control-plane node out of service.
    /// This sends no request to Vault, because every request of `/readyz` calls it.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let Some(generation) = self.generation() else {
            let error = self.reported.lock().start_error.clone();
            return vec![Finding::new(CONFIGURATION, Level::Error, error)];
        };
        let mut findings = generation.keyring.findings();
        findings.extend(generation.clusters().flat_map(|cluster| cluster.findings()));

        let reported = self.reported.lock();
        let number = generation.number;
        let refused = reported.last_reload.as_ref().and_then(|last| last.refused.as_ref());
        findings.push(match refused {
            _ if reported.is_reloading => {
                let text = format!(
                    "generation {number}. A reload is running; `vault-kms-proxy status --wait` \
                     shows its result"
                );
                Finding::new(CONFIGURATION, Level::Pending, text)
            }
            None => Finding::new(CONFIGURATION, Level::Ok, format!("generation {number}")),
            Some(why) => {
                let text = format!(
                    "generation {number}. The last reload was rejected, and a restart would load \
                     the rejected file: {why}"
                );
                Finding::new(CONFIGURATION, Level::Warning, text)
            }
        });
        if !reported.missing_keks.is_empty() {
            let text = format!(
                "this node has used {} before, but it is no longer configured, so objects encrypted \
                 with it cannot be read. Add it to the end of keyNames, or to `retired` if no object \
                 needs it",
                reported.missing_keks.join(", ")
            );
            findings.push(Finding::new("missing keys", Level::Error, text));
        }
        findings.extend(reported.state_dir.clone());
        findings.extend(reported.encryption.clone());
        let has_error = findings.iter().any(|finding| finding.level == Level::Error);
        findings.extend(generation.keyring.recent_calls.finding(has_error));

        let quiet = layers::seconds_since_last_call().min(self.started.elapsed().as_secs());
        if quiet >= UNUSED_SECONDS {
            let text = format!(
                "kube-apiserver has not called for {quiet} s, so it may store new Secrets in plain \
                 text. Check its --encryption-provider-config, and that its user may use the socket"
            );
            findings.push(Finding::new("socket", Level::Warning, text));
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_generation_the_reason_is_the_only_finding() {
        let current = Current::default();
        current.report_start_error("ca.pem: no such file".into());
        let findings = current.findings();
        assert_eq!(findings.len(), 1);
        assert_eq!(findings[0].to_string(), "[-] configuration: ca.pem: no such file");
    }
}
