//! The `reencrypt` command, which a systemd timer runs every hour. The command re-encrypts stale
//! objects, detects drift, and saves the results for the daemon to report.
//!
//! An object is *stale* if it is not stored with the provider and key that the
//! EncryptionConfiguration and the daemon currently select. *Drift* is any way in which the control
//! plane differs from its intended encryption setup; see [`drift`].
//!
//! This command never changes any configuration. The re-encryption logic is in [`engine`].

use std::time::Duration;

use self::engine::{Engine, Job, Limits, Scope};
use crate::clock::{UnixSeconds, node_time};
use crate::config::settings::Settings;
use crate::control_plane::drift::{self, ClusterFacts, Drift, Facts};
use crate::control_plane::inventory::Inventory;
use crate::control_plane::node::{ConfigFile, Node, is_daemon};
use crate::control_plane::progress::Progress;
use crate::control_plane::{self, Clients, Location, MIN_MINOR_VERSION, daemon, k3s, lock, scan};
use crate::encryption_config::{SECRETS, hash, header};
use crate::telemetry::logs::human_duration;
use crate::telemetry::scan_report::{Baseline, ScanReport};

pub(crate) mod engine;
mod pass;
mod readiness;

/// The interval between full scans of etcd when nothing has changed.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// The options of `reencrypt`.
#[derive(Debug)]
pub(crate) struct Options<'a> {
    pub(crate) settings: &'a Settings,
    /// Where to find the EncryptionConfiguration, the kubeconfig and etcd.
    pub(crate) location: Location,
    /// The resources to re-encrypt. An empty list means every resource in the
    /// EncryptionConfiguration. The result of a run is only saved if the list is empty.
    pub(crate) resources: Vec<String>,
    pub(crate) limits: Limits,
}

/// How a run of `reencrypt` ended.
#[derive(Debug)]
pub(crate) enum Outcome {
    Skipped(SkipReason),
    /// Nothing was re-encrypted, because an operator must fix this drift first.
    Blocked(Vec<Drift>),
    Finished {
        result: Box<engine::Outcome>,
        drift: Vec<Drift>,
    },
}

/// Why there is nothing to do on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SkipReason {
    #[error("this node has no kube-apiserver")]
    NoApiServer,
    #[error("`enable` or `disable` is running on this node")]
    RolloutRunning,
    #[error(
        "the EncryptionConfiguration does not use this daemon. To enable encryption, run \
         `vault-kms-proxy enable`"
    )]
    NotEnabled,
    #[error(
        "this cluster uses KMS v1, which does not report a key ID. To migrate to KMS v2, run \
         `vault-kms-proxy enable`"
    )]
    KmsV1,
    #[error(
        "before Kubernetes 1.{MIN_MINOR_VERSION}, kube-apiserver does not report which \
         EncryptionConfiguration it has loaded. Re-encrypt with kubectl instead"
    )]
    OldKubernetes,
}

/// Runs the command.
///
/// # Errors
/// Fails if the control plane cannot be observed, or if the kube-apiservers do not converge on the
/// same EncryptionConfiguration and key ID in time.
pub(crate) async fn run(
    options: &Options<'_>,
    progress: Progress,
) -> Result<Outcome, engine::Error> {
    let settings = options.settings;
    let mut run = Run { options, progress, report: ScanReport::read(&settings.state_dir) };
    let result = match Node::inspect(options.location.file.as_deref(), &settings.socket.path) {
        Ok(node) if lock::is_held(&node.file) => {
            return Ok(Outcome::Skipped(SkipReason::RolloutRunning));
        }
        Ok(node) => {
            let result = Box::pin(run.check_and_reencrypt(&node)).await;
            if lock::is_held(&node.file) {
                // `enable` or `disable` started in the meantime and will save its own result, so do
                // not save this run's result.
                return result;
            }
            result
        }
        Err(error) => Err(error.into()),
    };
    run.record_result(&result);
    result
}

/// The state of one run of the command.
struct Run<'a> {
    options: &'a Options<'a>,
    progress: Progress,
    /// The previous run's report, which this run updates.
    report: ScanReport,
}

// === impl Run ===

impl Run<'_> {
    /// Checks the preconditions, then re-encrypts.
    async fn check_and_reencrypt(&mut self, node: &Node) -> Result<Outcome, engine::Error> {
        let Options { settings, location, resources, limits } = self.options;
        if !node.has_apiserver(location) {
            return Ok(Outcome::Skipped(SkipReason::NoApiServer));
        }
        let file = match location.file {
            Some(_) => node.require_file()?,
            None => node.read_file()?.unwrap_or_default(),
        };

        if !file.references_daemon(&node.socket) {
            return Ok(self.check_for_unreadable_objects(node, &file).await?);
        }
        if uses_only_kms_v1(&file, node) {
            return Ok(Outcome::Skipped(SkipReason::KmsV1));
        }
        self.mark_scans_expected();

        let mut clients = Clients::try_new(location, node)?;
        let minor_version = clients.kubernetes.minor_version().await;
        if matches!(minor_version, Ok(Some(minor)) if minor < MIN_MINOR_VERSION) {
            return Ok(Outcome::Skipped(SkipReason::OldKubernetes));
        }

        // Check for drift on this node before failing on an API error, because a kube-apiserver
        // that has lost its encryption flags may not respond at all.
        let local_drift = drift::detect(Facts { node, file: &file, cluster: None, objects: None });
        if local_drift.iter().any(Drift::prevents_reencryption) {
            return Ok(Outcome::Blocked(local_drift));
        }
        minor_version?;

        let drift = detect_drift(&mut clients, node, &file, None).await?;
        let lost_keys = daemon::lost_keys(settings).await;
        let is_half_enabled = |drift: &Drift| *drift == Drift::HalfEnabled(SECRETS.to_owned());
        // If Vault has lost a key version, continue despite the drift, because re-encryption
        // recovers the affected objects from kube-apiserver's cache, which may hold the only
        // readable copies.
        let is_blocked = drift.iter().any(Drift::prevents_reencryption) && lost_keys.is_empty();
        if is_blocked || drift.iter().any(is_half_enabled) {
            return Ok(Outcome::Blocked(drift));
        }

        // Save any drift now, because the remaining steps may fail or take a long time. If no drift
        // was found, do not clear the previously saved drift yet, because some kinds of drift can
        // only be detected by the scan.
        if !drift.is_empty() {
            self.report.set_drift(drift.iter().map(Drift::to_report), node_time());
            self.save_report();
        }
        self.wait_for_rotation().await;

        let baseline =
            self.report.baseline.as_ref().filter(|baseline| baseline.file_hash == hash(&file.text));
        let job = Job {
            resources,
            equivalent_file_hashes: &[],
            settled_key_id: baseline.map(|baseline| baseline.key_id.as_str()),
            scope: choose_scope(baseline, node_time()),
        };
        let engine = Engine { node, settings, limits, progress: self.progress };
        let result = engine.run(&mut clients, &job).await?;
        let drift =
            detect_drift(&mut clients, node, &node.require_file()?, Some(&result.objects)).await?;
        Ok(Outcome::Finished { drift, result: Box::new(result) })
    }

    /// Checks for objects that were left unreadable because the EncryptionConfiguration no longer
    /// references the daemon.
    ///
    /// This only applies if the EncryptionConfiguration referenced the daemon during the previous
    /// run and `disable` did not generate the current file. In that case, another program has
    /// replaced or deleted the file, and etcd may still contain objects that only the daemon can
    /// decrypt.
    async fn check_for_unreadable_objects(
        &self,
        node: &Node,
        file: &ConfigFile,
    ) -> Result<Outcome, control_plane::Error> {
        if self.report.expected_since.is_none() || header::is_from_disable(&file.text) {
            return Ok(Outcome::Skipped(SkipReason::NotEnabled));
        }
        // The path of the EncryptionConfiguration comes from kube-apiserver's flags, which may be
        // unavailable during a restart. Skip the check in that case, so that a wrong path does not
        // cause a false alarm.
        let is_file_known = node.manifest.is_some()
            || node.process.is_some()
            || self.options.location.file.is_some()
            || k3s::encryption_config().is_some();
        if !is_file_known {
            return Ok(Outcome::Skipped(SkipReason::NoApiServer));
        }

        let mut etcd = self.options.location.etcd.client(node)?;
        let (objects, _) = scan::scan(&mut etcd, &Inventory::new(file.config.prefixes())).await?;
        let drift = drift::detect(Facts { node, file, cluster: None, objects: Some(&objects) });
        if drift.is_empty() {
            Ok(Outcome::Skipped(SkipReason::NotEnabled))
        } else {
            Ok(Outcome::Blocked(drift))
        }
    }

    /// Immediately records in the report that regular scans are expected on this node, so that the
    /// daemon can report missing scans even if every run is killed before it finishes.
    fn mark_scans_expected(&mut self) {
        if self.report.expected_since.is_none() {
            self.report.expected_since = Some(node_time());
            self.save_report();
        }
    }

    /// Waits for a pending version of the primary KEK to become active, which happens
    /// `rotation.activationDelay` after a rotation. Returns immediately if the remaining delay
    /// exceeds [`Limits::wait`].
    async fn wait_for_rotation(&self) {
        let status = daemon::status(self.options.settings).await;
        let primary_kek = status.and_then(|status| status.keks.into_iter().next());
        let Some(next) = primary_kek.and_then(|kek| kek.next_version) else { return };

        let delay = Duration::from_secs(next.seconds);
        let message =
            format!("Key version v{} becomes active in {}", next.version, human_duration(delay));
        if delay > self.options.limits.wait {
            self.progress.report(message + ". The timer will re-encrypt the objects after that");
            return;
        }
        self.progress.report(message);
        tokio::time::sleep(delay + engine::POLL_INTERVAL).await;
    }

    /// Updates the report with the result of this run, and saves it.
    fn record_result(&mut self, result: &Result<Outcome, engine::Error>) {
        let now = node_time();
        let report = &mut self.report;
        let previous_baseline = report.baseline.take();
        match result {
            Ok(Outcome::Skipped(_)) => *report = ScanReport::default(),
            Ok(Outcome::Blocked(drift)) => {
                report.set_drift(drift.iter().map(Drift::to_report), now)
            }
            Ok(Outcome::Finished { result, drift }) => {
                report.set_drift(drift.iter().map(Drift::to_report), now);
                let mut scan = result.completed_scan(now);
                if result.scope != Scope::Everything {
                    // For resources that this scan skipped, carry over the previous result.
                    scan.all_on_current_key &=
                        report.last_scan.is_some_and(|last| last.all_on_current_key);
                }
                report.last_scan = Some(scan);
                report.baseline = next_baseline(result, previous_baseline, now);
            }
            Err(error) => {
                if let engine::Error::FilesDiffer { nodes, .. } = error {
                    report.set_drift([Drift::FilesDiffer(nodes.clone()).to_report()], now);
                }
                report.error = Some(error.to_string());
            }
        }
        self.save_report();
    }

    /// Writes the report. Does nothing if the run was limited to specific resources, because the
    /// report describes all resources.
    fn save_report(&self) {
        let state_dir = &self.options.settings.state_dir;
        if self.options.resources.is_empty()
            && let Err(error) = self.report.write(state_dir)
        {
            self.progress.report(format_args!(
                "Warning: failed to save the scan result in {}, so `status` and the alerts will \
                 not reflect it: {error}",
                state_dir.display()
            ));
        }
    }
}

/// Observes the kube-apiservers and detects drift. If `objects` is given, also detects the kinds of
/// drift that require a scan of etcd.
async fn detect_drift(
    clients: &mut Clients,
    node: &Node,
    file: &ConfigFile,
    objects: Option<&Inventory>,
) -> Result<Vec<Drift>, engine::Error> {
    let cluster = ClusterFacts::observe(&mut clients.kubernetes, node, file).await?;
    Ok(drift::detect(Facts { node, file, cluster: Some(&cluster), objects }))
}

/// Whether the daemon is only configured as a KMS v1 provider. Returns `false` for a file that
/// `disable` generated, so that the run is not skipped while objects may still need to be
/// decrypted.
fn uses_only_kms_v1(file: &ConfigFile, node: &Node) -> bool {
    let mut daemon_providers =
        file.config.providers().filter(|provider| is_daemon(provider, &node.socket));
    !daemon_providers.any(|provider| provider.is_kms_v2()) && !header::is_from_disable(&file.text)
}

/// Decides how much of etcd to scan. The `baseline` describes the last full scan that found no
/// stale objects, and this function assumes that the key ID has not changed since that scan. If the
/// key ID has changed, the engine ignores the returned scope and scans everything.
fn choose_scope(baseline: Option<&Baseline>, now: UnixSeconds) -> Scope {
    let is_recent = |baseline: &&Baseline| {
        (baseline.full_scan_at..baseline.full_scan_at.plus(FULL_SCAN_INTERVAL)).contains(&now)
    };
    match baseline.filter(is_recent) {
        Some(baseline) => Scope::EncryptedResources(baseline.etcd_prefixes.clone()),
        None => Scope::Everything,
    }
}

/// Returns the [`Baseline`] for the next run. Only a successful full scan sets a new baseline, and
/// an incomplete run clears it.
fn next_baseline(
    result: &engine::Outcome,
    previous: Option<Baseline>,
    now: UnixSeconds,
) -> Option<Baseline> {
    if !result.is_complete() {
        return None;
    }
    if result.scope != Scope::Everything {
        return previous;
    }
    Some(Baseline {
        file_hash: result.file_hash.clone(),
        key_id: result.expected.key_id.clone(),
        full_scan_at: now,
        etcd_prefixes: result.objects.etcd_prefixes().into_iter().map(str::to_owned).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control_plane::expected::tests::file;
    use crate::encryption_config::tests::SOCKET;

    #[test]
    fn runs_a_full_scan_once_a_day() {
        let scanned_at = UnixSeconds(1_000_000);
        let baseline = Baseline {
            file_hash: String::new(),
            key_id: String::new(),
            full_scan_at: scanned_at,
            etcd_prefixes: vec!["/registry/".to_owned()],
        };
        let partial = Scope::EncryptedResources(baseline.etcd_prefixes.clone());
        assert_eq!(
            choose_scope(Some(&baseline), scanned_at.plus(Duration::from_secs(3_600))),
            partial
        );
        assert_eq!(
            choose_scope(Some(&baseline), scanned_at.plus(FULL_SCAN_INTERVAL)),
            Scope::Everything
        );
        assert_eq!(
            choose_scope(Some(&baseline), UnixSeconds(0)),
            Scope::Everything,
            "the clock moved backward"
        );
        assert_eq!(choose_scope(None, scanned_at), Scope::Everything);
    }

    #[test]
    fn kms_v1_is_skipped_unless_a_migration_has_begun() {
        let node = Node::without_inspection(None, SOCKET.as_ref());
        // `V1` and `V2` are the daemon's KMS providers, and `PLAIN` is the `identity` provider.
        assert!(uses_only_kms_v1(&file("secrets: V1, PLAIN"), &node));
        assert!(!uses_only_kms_v1(&file("secrets: V1, PLAIN, V2"), &node));
        assert!(!uses_only_kms_v1(&file("secrets: V2, V1"), &node));
    }
}
