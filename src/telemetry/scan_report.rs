//! What the last run of `reencrypt`, `enable` or `disable` on this node found.
//!
//! The daemon knows nothing about etcd or kube-apiserver. The commands leave this report in its `stateDir`, and the
//! daemon publishes it in `status` and in its metrics.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use opentelemetry::KeyValue;
use serde::{Deserialize, Serialize};
use strum::IntoEnumIterator as _;

use super::findings::{Finding, Level};
use super::logs::rounded;
use super::metrics::{Metric, set};
use crate::clock::UnixSeconds;
use crate::file::{self, Access};

const FILE: &str = "scan.json";
const MAX_BYTES: u64 = 1 << 20;

/// The subject of the report's finding.
pub(crate) const SUBJECT: &str = "encryption";

/// How long a completed scan may be missing before that is reported. One failed run, or one that is still running, is not.
const SCAN_LIMIT: Duration = Duration::from_secs(2 * 3_600);

/// The report. The default value means that no scan is expected on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ScanReport {
    /// When a run first found that encryption is enabled. `None` if it is not, or if a scan cannot work here.
    pub(crate) expected_since: Option<UnixSeconds>,
    /// When [`Self::drift`] was detected.
    pub(crate) checked_at: Option<UnixSeconds>,
    pub(crate) drift: Vec<ReportedDrift>,
    /// Why the last run failed.
    pub(crate) error: Option<String>,
    pub(crate) last_scan: Option<CompletedScan>,
    /// Present if the last scan was clean.
    pub(crate) baseline: Option<Baseline>,
}

/// A scan that read every object that the EncryptionConfiguration covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CompletedScan {
    pub(crate) time: UnixSeconds,
    /// The number of objects that do not match the EncryptionConfiguration and the current key.
    pub(crate) stale_objects: u64,
    /// Whether every object that the daemon has encrypted uses the current key, including objects of resources that
    /// the run could not re-encrypt.
    pub(crate) all_on_current_key: bool,
}

/// The circumstances of a clean scan. While they stay the same, the next run has less to read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Baseline {
    /// The SHA-256 of the EncryptionConfiguration.
    pub(crate) file_hash: String,
    pub(crate) key_id: String,
    /// When all of etcd was last read.
    pub(crate) full_scan_at: UnixSeconds,
    /// The prefixes under which that scan found objects, such as `/registry/`.
    pub(crate) etcd_prefixes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReportedDrift {
    pub(crate) kind: DriftKind,
    /// What happened, its effect, and how to repair it.
    pub(crate) message: String,
}

/// The values of the label `kind` of the drift metric.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::EnumIter, strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(crate) enum DriftKind {
    ManifestLostFlags,
    KubeadmLostFlags,
    FilesDiffer,
    HalfEnabled,
    UnreadableObjects,
    UnknownResource,
    NeverScanned,
}

// === impl ScanReport ===

impl ScanReport {
    /// Reads the report. Returns the default if there is none, or if it is damaged.
    pub(crate) fn read(state_dir: &Path) -> Self {
        let Ok((json, metadata)) = file::read(&state_dir.join(FILE), MAX_BYTES) else {
            return Self::default();
        };
        let mut report: Self = serde_json::from_slice(&json).unwrap_or_default();
        // The daemon's user can replace the file, and must not be able to narrow what root scans.
        if metadata.uid() != rustix::process::geteuid().as_raw() {
            report.baseline = None;
        }
        report
    }

    /// Replaces the report.
    ///
    /// Root calls this, but the daemon's user owns `state_dir` and can replace any entry in it with a symbolic link.
    /// So the file is changed only through its descriptor.
    pub(crate) fn write(&self, state_dir: &Path) -> io::Result<()> {
        let path = file::resolve_trusted(state_dir)?.join(FILE);
        file::replace(&path, &serde_json::to_vec_pretty(self)?, Access::PUBLIC)
    }

    /// Records the result of a drift check that has succeeded.
    pub(crate) fn set_drift(
        &mut self,
        drift: impl IntoIterator<Item = ReportedDrift>,
        now: UnixSeconds,
    ) {
        self.expected_since.get_or_insert(now);
        self.checked_at = Some(now);
        self.drift = drift.into_iter().collect();
        self.error = None;
    }

    /// The recorded drift. If there is none, whether a scan should have completed by `now`.
    fn problems(&self, now: UnixSeconds) -> Vec<ReportedDrift> {
        let Some(expected_since) = self.expected_since else { return Vec::new() };
        if !self.drift.is_empty() || self.last_scan.is_some() {
            return self.drift.clone();
        }
        let cause = match &self.error {
            Some(error) => format!("The last attempt failed: {error}."),
            None if now >= expected_since.plus(SCAN_LIMIT) => "No attempt finished.".into(),
            None => return Vec::new(),
        };
        let message = format!(
            "No scan of etcd has completed on this node, so unencrypted objects would go unnoticed. \
             {cause} Fix the cause, and run `vault-kms-proxy reencrypt`."
        );
        vec![ReportedDrift { kind: DriftKind::NeverScanned, message }]
    }

    /// The line for `status` and `/readyz`. `None` if there is nothing to report.
    pub(crate) fn finding(&self, now: UnixSeconds) -> Option<Finding> {
        let mut sentences: Vec<_> =
            self.problems(now).into_iter().map(|drift| drift.message).collect();
        let stale = self.last_scan.map_or(0, |scan| scan.stale_objects);
        if sentences.is_empty() && stale > 0 {
            sentences.push(format!(
                "Objects that could not be re-encrypted: {stale}. Run `vault-kms-proxy reencrypt` \
                 to see why."
            ));
        }
        let is_overdue = self.last_scan.is_some_and(|scan| now >= scan.time.plus(SCAN_LIMIT));
        if let Some(error) = self.error.as_ref().filter(|_| is_overdue) {
            sentences.push(format!("The hourly scan of etcd keeps failing: {error}."));
        }
        if sentences.is_empty() {
            return None;
        }
        if let Some(checked_at) = self.checked_at {
            let seconds = now.0.saturating_sub(checked_at.0).try_into().unwrap_or_default();
            let age = rounded(Duration::from_secs(seconds));
            sentences.push(format!("Checked {age} ago; `vault-kms-proxy reencrypt` checks again."));
        }
        Some(Finding::new(SUBJECT, Level::Warning, sentences.join(" ")))
    }

    /// Sets the metrics. NaN removes a series.
    pub(crate) fn measure(&self, now: UnixSeconds) {
        let scan = self.last_scan;
        set(Metric::ScanTime, scan.map_or(f64::NAN, |scan| scan.time.0 as f64), &[]);
        set(Metric::StaleObjects, scan.map_or(f64::NAN, |scan| scan.stale_objects as f64), &[]);
        let problems = self.problems(now);
        for kind in DriftKind::iter() {
            let is_present = problems.iter().any(|drift| drift.kind == kind);
            let labels = [
                KeyValue::new("kind", <&str>::from(kind)),
                KeyValue::new("command", kind.repair_command()),
            ];
            set(Metric::Drift, f64::from(is_present), &labels);
        }
    }
}

// === impl DriftKind ===

impl DriftKind {
    /// The command that repairs this kind of drift, or explains what a person must change.
    fn repair_command(self) -> &'static str {
        match self {
            Self::NeverScanned | Self::UnknownResource => "vault-kms-proxy reencrypt",
            _ => "vault-kms-proxy enable --apply",
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt as _, symlink};
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn a_link_that_replaces_the_result_is_not_followed() {
        let state_dir = tempfile::tempdir().unwrap();
        let victim = tempfile::NamedTempFile::new().unwrap();
        let is_done = AtomicBool::new(false);
        let result = std::thread::scope(|scope| {
            // The attacker.
            scope.spawn(|| {
                let link = state_dir.path().join("link");
                while !is_done.load(Ordering::Relaxed) {
                    symlink(victim.path(), &link).unwrap();
                    fs::rename(&link, state_dir.path().join(FILE)).unwrap();
                }
            });
            let result = (0..50).try_for_each(|_| ScanReport::default().write(state_dir.path()));
            is_done.store(true, Ordering::Relaxed);
            result
        });
        result.unwrap();
        let victim = victim.path().metadata().unwrap();
        assert_eq!((victim.mode() & 0o777, victim.len()), (0o600, 0));
    }

    #[test]
    fn a_state_directory_that_another_user_can_replace_is_refused() {
        let parent = tempfile::tempdir().unwrap();
        let victim = tempfile::tempdir().unwrap();
        fs::set_permissions(parent.path(), Permissions::from_mode(0o777)).unwrap();
        symlink(victim.path(), parent.path().join("state")).unwrap();
        ScanReport::default().write(&parent.path().join("state")).unwrap_err();
        assert!(!victim.path().join(FILE).exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_baseline_of_another_user_is_ignored() {
        let state_dir = tempfile::tempdir().unwrap();
        let baseline = Baseline {
            file_hash: String::new(),
            key_id: String::new(),
            full_scan_at: UnixSeconds(0),
            etcd_prefixes: vec!["/nothing/".to_owned()],
        };
        let report = ScanReport { baseline: Some(baseline), ..ScanReport::default() };
        report.write(state_dir.path()).unwrap();
        assert_eq!(ScanReport::read(state_dir.path()), report);
        std::os::unix::fs::chown(state_dir.path().join(FILE), Some(65_534), None).unwrap();
        assert_eq!(ScanReport::read(state_dir.path()).baseline, None);
    }

    #[test]
    fn a_missing_scan_is_reported_only_where_scans_can_work() {
        let started = UnixSeconds(1_000);
        let running = ScanReport { expected_since: Some(started), ..ScanReport::default() };
        assert_eq!(running.problems(started), []);
        assert_eq!(running.problems(started.plus(SCAN_LIMIT))[0].kind, DriftKind::NeverScanned);

        let failed = ScanReport { error: Some("etcd is down".into()), ..running };
        assert!(failed.problems(started)[0].message.contains("etcd is down"));

        let scan = CompletedScan { time: started, stale_objects: 0, all_on_current_key: true };
        let scanned = ScanReport { last_scan: Some(scan), ..failed };
        assert_eq!(scanned.finding(started), None);
        assert!(scanned.finding(started.plus(SCAN_LIMIT)).unwrap().text.contains("keeps failing"));
        assert_eq!(ScanReport::default().finding(started.plus(SCAN_LIMIT)), None);
    }
}
