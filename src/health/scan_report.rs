//! The results of the last `reencrypt`, `enable` or `disable` run on this control plane node.
//!
//! The daemon has no access to etcd or the Kubernetes API. These commands do, so they write this
//! report to the daemon's `stateDir`, and the daemon publishes the report through the `status`
//! command and the metrics.
//!
//! The report covers two checks, which a systemd timer repeats every hour by running `reencrypt`:
//!
//! - A *scan* reads the objects in etcd to find out how each one is encrypted. A scan is *clean* if
//!   no object needs to be re-encrypted and Vault can decrypt every encrypted object.
//! - A drift check looks for *drift*: a change to the control plane that conflicts with the
//!   encryption that the operator set up with `enable`. [`DriftKind`] lists the cases.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::component::Component;
use super::diagnosis::{DriftKind, ProblemKind};
use super::etcd_shortage::Shortage;
use super::findings::{Finding, Level};
use crate::clock::{UnixSeconds, node_time};
use crate::file::{self, Access};
use crate::text::human_duration;

pub(crate) use unseen_key::UnseenKey;

mod unseen_key;

const FILE_NAME: &str = "scan.json";
const MAX_BYTES: u64 = 1 << 20;

/// How long the node may go without a completed scan before the scan counts as overdue. The limit
/// leaves room for one failed hourly run, or for a run that is still in progress.
const SCAN_OVERDUE_AFTER: Duration = Duration::from_secs(2 * 3_600);

/// The effect of an overdue scan, and how to find its cause.
const OVERDUE_ADVICE: &str = "Without it, drift goes unnoticed, and objects are not re-encrypted \
    after a key rotation. See `systemctl status vault-kms-proxy-reencrypt.timer`.";

/// The contents of `scan.json`. The default value means that no scan is expected on this node.
///
/// The file outlives an upgrade, so the stored names must not change, and a new field must be
/// optional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ScanReport {
    /// When a run first found encryption to be enabled. Scans are expected from then on. `None` if
    /// encryption is not enabled, or if this node cannot run scans.
    pub(crate) expected_since: Option<UnixSeconds>,
    /// When the node was last checked for drift, or was found to need no scan.
    pub(crate) checked_at: Option<UnixSeconds>,
    /// The drift that the last check found.
    pub(crate) drift: Vec<ReportedDrift>,
    /// Why the last run failed.
    pub(crate) error: Option<String>,
    /// Set if the last re-encryption stopped to protect etcd's quota.
    pub(crate) shortage: Option<Shortage>,
    /// Set if the last re-encryption held back objects, because this node has never seen their key.
    pub(crate) unseen_key: Option<UnseenKey>,
    /// The most recent scan that completed.
    pub(crate) last_scan: Option<CompletedScan>,
    /// Allows the next run to skip the full scan. Set only if the last scan was clean.
    pub(crate) baseline: Option<Baseline>,
}

/// A scan that read every object covered by the EncryptionConfiguration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CompletedScan {
    pub(crate) time: UnixSeconds,
    /// The number of objects that need re-encryption, because they are not stored with the current
    /// provider or key.
    pub(crate) stale_objects: u64,
    /// Whether every object encrypted by the daemon uses the current key. Resources that the run
    /// could not re-encrypt are also taken into account.
    pub(crate) all_on_current_key: bool,
}

/// The conditions under which a full scan was clean. As long as they still hold, the next run scans
/// only the encrypted resources instead of all of etcd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Baseline {
    /// The SHA-256 of the EncryptionConfiguration.
    pub(crate) file_hash: String,
    /// The daemon's KMS v2 key ID at the time of the scan.
    pub(crate) key_id: String,
    /// When etcd was last scanned in full.
    pub(crate) full_scan_at: UnixSeconds,
    /// The etcd key prefix that was scanned, such as `/registry/`.
    pub(crate) etcd_prefix: String,
}

/// One instance of drift, as stored in the report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReportedDrift {
    pub(crate) kind: DriftKind,
    /// What happened, its effect, and how to repair it.
    pub(crate) message: String,
}

/// Returns the finding for a node that should have a timer, but has no report. The timer writes
/// one even if encryption is not enabled. `uptime` is how long the daemon has been running.
pub(crate) fn missing_report_finding(uptime: Duration) -> Option<Finding> {
    let text = format!("The hourly scan of etcd has left no result on this node. {OVERDUE_ADVICE}");
    (uptime >= SCAN_OVERDUE_AFTER).then(|| Finding::new(Component::Encryption, Level::Notice, text))
}

// === impl ScanReport ===

impl ScanReport {
    /// The report of a run that found that no scan is expected on this node.
    pub(crate) fn skipped(now: UnixSeconds) -> Self {
        Self { checked_at: Some(now), ..Self::default() }
    }

    /// Reads the report for a run that will update it. Returns the default if the file is missing.
    /// An unusable file may have recorded drift, so a scan is then expected.
    pub(crate) fn read(state_dir: &Path) -> Self {
        match Self::try_read(state_dir) {
            Ok(report) => report.unwrap_or_default(),
            Err(_) => Self { expected_since: Some(node_time()), ..Self::default() },
        }
    }

    /// Reads the report. Returns `None` if this process does not see such a file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or damaged.
    pub(crate) fn try_read(state_dir: &Path) -> io::Result<Option<Self>> {
        let path = state_dir.join(FILE_NAME);
        let (json, metadata) = match file::read(&path, MAX_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::NotFound || !path.exists() => {
                return Ok(None);
            }
            result => result?,
        };
        let mut report: Self = serde_json::from_slice(&json)?;
        // Ignore the baseline if another user owns the file. Otherwise, the daemon's user could
        // replace the file so that the next scan, which runs as root, skips objects.
        if metadata.uid() != rustix::process::geteuid().as_raw() {
            report.baseline = None;
        }
        Ok(Some(report))
    }

    /// Writes the report, replacing the previous one.
    ///
    /// This runs as root, but the daemon's user owns `state_dir` and can replace any entry in it
    /// with a symbolic link. To avoid following such a link, the file is modified only through its
    /// file descriptor.
    pub(crate) fn write(&self, state_dir: &Path) -> io::Result<()> {
        let path = file::resolve_trusted(state_dir)?.join(FILE_NAME);
        file::replace(&path, &serde_json::to_vec_pretty(self)?, Access::PUBLIC)
    }

    /// Records drift, replacing earlier drift of the same kinds.
    pub(crate) fn add_drift(
        &mut self,
        drift: impl IntoIterator<Item = ReportedDrift>,
        now: UnixSeconds,
    ) {
        self.expected_since.get_or_insert(now);
        self.checked_at = Some(now);
        let found: Vec<_> = drift.into_iter().collect();
        self.drift.retain(|earlier| found.iter().all(|drift| drift.kind != earlier.kind));
        self.drift.splice(..0, found);
    }

    /// Returns the recorded drift. If no drift was recorded, and the first scan has failed or is
    /// overdue, returns [`DriftKind::NeverScanned`].
    pub(crate) fn current_drift(&self, now: UnixSeconds) -> Vec<ReportedDrift> {
        let Some(expected_since) = self.expected_since else { return Vec::new() };
        if !self.drift.is_empty() || self.last_scan.is_some() {
            return self.drift.clone();
        }
        let cause = match &self.error {
            Some(error) => format!("The last attempt failed: {error}."),
            None if now >= expected_since.plus(SCAN_OVERDUE_AFTER) => {
                "No attempt has finished.".into()
            }
            None => return Vec::new(),
        };
        let message = format!(
            "No scan of etcd has completed on this node, so unencrypted objects would go \
             unnoticed. {cause} Fix the cause, and run `vault-kms-proxy reencrypt`."
        );
        vec![ReportedDrift { kind: DriftKind::NeverScanned, message }]
    }

    /// Returns the finding for `status` and `/readyz`, or `None` if there is nothing to report.
    pub(crate) fn finding(&self, now: UnixSeconds) -> Option<Finding> {
        let drift = self.current_drift(now);
        let kinds: BTreeSet<_> = drift.iter().map(|drift| ProblemKind::Drift(drift.kind)).collect();
        let mut sentences: Vec<_> = drift.into_iter().map(|drift| drift.message).collect();
        sentences.extend(self.shortage.as_ref().map(Shortage::describe_stop));
        sentences.extend(self.unseen_key.as_ref().map(UnseenKey::to_string));
        let stale_objects = self.last_scan.map_or(0, |scan| scan.stale_objects);
        if sentences.is_empty() && stale_objects > 0 {
            sentences.push(format!(
                "{stale_objects} object(s) could not be re-encrypted. To see why, run \
                 `vault-kms-proxy reencrypt`."
            ));
        }

        let is_overdue =
            self.last_scan.is_some_and(|scan| now >= scan.time.plus(SCAN_OVERDUE_AFTER));
        if let Some(error) = self.error.as_ref().filter(|_| is_overdue) {
            sentences.push(format!("The hourly scan of etcd keeps failing: {error}."));
        }
        // An operator may have turned the timer off, so an overdue scan alone is not a problem.
        let level = if sentences.is_empty() { Level::Notice } else { Level::Warning };
        let has_timer_stopped =
            self.checked_at.is_some_and(|time| now >= time.plus(SCAN_OVERDUE_AFTER));
        if has_timer_stopped && self.error.is_none() {
            sentences.push(format!("The hourly scan of etcd is overdue. {OVERDUE_ADVICE}"));
        }
        if sentences.is_empty() {
            return None;
        }

        if let Some(checked_at) = self.checked_at {
            let seconds = now.0.saturating_sub(checked_at.0).try_into().unwrap_or_default();
            let age = human_duration(Duration::from_secs(seconds));
            sentences.push(format!(
                "Last checked {age} ago. To check again, run `vault-kms-proxy reencrypt`."
            ));
        }
        let incomplete = ProblemKind::ReencryptionIncomplete.of(Component::Encryption);
        let mut problems = kinds
            .into_iter()
            .map(|kind| kind.of(Component::Encryption))
            .chain(self.shortage.as_ref().map(Shortage::diagnosis))
            .chain(self.unseen_key.as_ref().map(|_| incomplete.clone()));
        let finding = Finding::new(Component::Encryption, level, sentences.join(" "))
            .with_diagnosis(problems.next().unwrap_or_else(|| incomplete.clone()))
            .with_further_problems(problems);
        Some(finding)
    }
}

#[cfg(test)]
mod fixture_tests;

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt as _, symlink};
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn write_does_not_follow_symlinks() {
        let state_dir = tempfile::tempdir().unwrap();
        let victim = tempfile::NamedTempFile::new().unwrap();
        let is_done = AtomicBool::new(false);
        let result = std::thread::scope(|scope| {
            // An attacker keeps replacing the report with a symbolic link.
            scope.spawn(|| {
                let link = state_dir.path().join("link");
                while !is_done.load(Ordering::Relaxed) {
                    symlink(victim.path(), &link).unwrap();
                    fs::rename(&link, state_dir.path().join(FILE_NAME)).unwrap();
                }
            });
            let result = (0..50).try_for_each(|_| ScanReport::default().write(state_dir.path()));
            is_done.store(true, Ordering::Relaxed);
            result
        });
        result.unwrap();
        let metadata = victim.path().metadata().unwrap();
        assert_eq!((metadata.mode() & 0o777, metadata.len()), (0o600, 0));
    }

    #[test]
    fn write_rejects_a_state_directory_with_a_world_writable_parent() {
        let parent = tempfile::tempdir().unwrap();
        let victim = tempfile::tempdir().unwrap();
        fs::set_permissions(parent.path(), Permissions::from_mode(0o777)).unwrap();
        symlink(victim.path(), parent.path().join("state")).unwrap();
        ScanReport::default().write(&parent.path().join("state")).unwrap_err();
        assert!(!victim.path().join(FILE_NAME).exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_baseline_owned_by_another_user_is_ignored() {
        let state_dir = tempfile::tempdir().unwrap();
        let baseline = Baseline {
            file_hash: String::new(),
            key_id: String::new(),
            full_scan_at: UnixSeconds(0),
            etcd_prefix: "/nothing/".to_owned(),
        };
        let report = ScanReport { baseline: Some(baseline), ..ScanReport::default() };
        report.write(state_dir.path()).unwrap();
        assert_eq!(ScanReport::read(state_dir.path()), report);
        std::os::unix::fs::chown(state_dir.path().join(FILE_NAME), Some(65_534), None).unwrap();
        assert_eq!(ScanReport::read(state_dir.path()).baseline, None);
    }

    #[test]
    fn a_timer_that_stops_before_encryption_is_enabled_is_noticed() {
        let ran = UnixSeconds(1_000);
        let report = ScanReport::skipped(ran);
        assert_eq!(report.finding(ran), None);
        assert_eq!(report.finding(ran.plus(SCAN_OVERDUE_AFTER)).unwrap().level, Level::Notice);
    }

    #[test]
    fn a_missing_scan_is_reported_only_where_scans_are_expected() {
        let started = UnixSeconds(1_000);
        let running = ScanReport { expected_since: Some(started), ..ScanReport::default() };
        assert_eq!(running.current_drift(started), []);
        assert_eq!(
            running.current_drift(started.plus(SCAN_OVERDUE_AFTER))[0].kind,
            DriftKind::NeverScanned
        );

        let failed = ScanReport { error: Some("etcd is down".into()), ..running };
        assert!(failed.current_drift(started)[0].message.contains("etcd is down"));

        let scan = CompletedScan { time: started, stale_objects: 0, all_on_current_key: true };
        let scanned = ScanReport { last_scan: Some(scan), ..failed };
        assert_eq!(scanned.finding(started), None);
        assert!(
            scanned
                .finding(started.plus(SCAN_OVERDUE_AFTER))
                .unwrap()
                .text
                .contains("keeps failing")
        );
        assert_eq!(ScanReport::default().finding(started.plus(SCAN_OVERDUE_AFTER)), None);
    }
}
