//! `reencrypt`, which the hourly timer runs: re-encrypts stale objects, detects drift, and records both for the daemon.
//!
//! It never changes configuration. The re-encryption itself is in [`engine`].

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
use crate::telemetry::logs::rounded;
use crate::telemetry::scan_report::{Baseline, ScanReport};

pub(crate) mod engine;
mod readiness;
mod writer;

/// How often all of etcd is read, even if nothing has changed.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

#[derive(Debug)]
pub(crate) struct Options<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) location: Location,
    /// Re-encrypt only these resources. If empty, the run covers the whole file, and its result is recorded.
    pub(crate) resources: Vec<String>,
    pub(crate) limits: Limits,
}

#[derive(Debug)]
pub(crate) enum Outcome {
    Skipped(Skipped),
    /// Nothing was re-encrypted, because a person must repair this drift first.
    Blocked(Vec<Drift>),
    Finished {
        result: Box<engine::Outcome>,
        drift: Vec<Drift>,
    },
}

/// Why there is nothing to do on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Skipped {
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
        "this cluster uses KMS v1, which does not report its key. To move to KMS v2, run \
         `vault-kms-proxy enable`"
    )]
    KmsV1,
    #[error(
        "kube-apiserver reports its EncryptionConfiguration only since Kubernetes \
         1.{MIN_MINOR_VERSION}. Re-encrypt with kubectl instead"
    )]
    OldKubernetes,
}

/// Runs the command.
///
/// # Errors
/// When the control plane cannot be observed, or the kube-apiservers do not agree on the key in time.
pub(crate) async fn run(
    options: &Options<'_>,
    progress: Progress,
) -> Result<Outcome, engine::Error> {
    let settings = options.settings;
    let mut run = Run { options, progress, report: ScanReport::read(&settings.state_dir) };
    let result = match Node::inspect(options.location.file.as_deref(), &settings.socket.path) {
        Ok(node) if lock::is_held(&node.file) => {
            return Ok(Outcome::Skipped(Skipped::RolloutRunning));
        }
        Ok(node) => {
            let result = Box::pin(run.attempt(&node)).await;
            if lock::is_held(&node.file) {
                return result; // a rollout has started meanwhile, and records its own result
            }
            result
        }
        Err(error) => Err(error.into()),
    };
    run.record(&result);
    result
}

struct Run<'a> {
    options: &'a Options<'a>,
    progress: Progress,
    /// The report of the previous run, which this one updates.
    report: ScanReport,
}

// === impl Run ===

impl Run<'_> {
    async fn attempt(&mut self, node: &Node) -> Result<Outcome, engine::Error> {
        let Options { settings, location, resources, limits } = self.options;
        if !node.has_apiserver(location) {
            return Ok(Outcome::Skipped(Skipped::NoApiServer));
        }
        let file = match location.file {
            Some(_) => node.require_file()?,
            None => node.read_file()?.unwrap_or_default(),
        };
        if !file.names_daemon(&node.socket) {
            return Ok(self.check_abandoned_objects(node, &file).await?);
        }
        if uses_only_kms_v1(&file, node) {
            return Ok(Outcome::Skipped(Skipped::KmsV1));
        }
        self.expect_scans();

        let mut clients = Clients::try_new(location, node)?;
        let minor_version = clients.kubernetes.minor_version().await;
        if matches!(minor_version, Ok(Some(minor)) if minor < MIN_MINOR_VERSION) {
            return Ok(Outcome::Skipped(Skipped::OldKubernetes));
        }
        // This needs no server, which matters because a kube-apiserver without its flags may not respond.
        let local_drift = drift::detect(Facts { node, file: &file, cluster: None, objects: None });
        if local_drift.iter().any(Drift::prevents_reencryption) {
            return Ok(Outcome::Blocked(local_drift));
        }
        minor_version?;
        let drift = detect_drift(&mut clients, node, &file, None).await?;
        let lost_keys = daemon::lost_keys(settings).await;
        let is_half_enabled = |drift: &Drift| *drift == Drift::HalfEnabled(SECRETS.to_owned());
        // After a key was lost, objects must be saved from kube-apiserver's cache whatever else is wrong.
        let is_blocked = drift.iter().any(Drift::prevents_reencryption) && lost_keys.is_empty();
        if is_blocked || drift.iter().any(is_half_enabled) {
            return Ok(Outcome::Blocked(drift));
        }

        // The rest may fail, or take long. Earlier drift that only a scan can find stays until the next scan.
        if !drift.is_empty() {
            self.report.set_drift(drift.iter().map(Drift::to_report), node_time());
            self.save();
        }
        self.wait_for_rotation().await;
        let baseline = self.report.baseline.as_ref();
        let baseline = baseline.filter(|baseline| baseline.file_hash == hash(&file.text));
        let job = Job {
            resources,
            equivalent_files: &[],
            settled_key: baseline.map(|baseline| baseline.key_id.as_str()),
            scope: scope(baseline, node_time()),
        };
        let engine = Engine { node, settings, limits, progress: self.progress };
        let result = engine.run(&mut clients, &job).await?;
        let drift =
            detect_drift(&mut clients, node, &node.require_file()?, Some(&result.objects)).await?;
        Ok(Outcome::Finished { drift, result: Box::new(result) })
    }

    /// The file does not name the daemon. If it did at the last run, and `disable` has not changed it, another program
    /// has replaced or deleted it, and etcd may still need the daemon.
    async fn check_abandoned_objects(
        &self,
        node: &Node,
        file: &ConfigFile,
    ) -> Result<Outcome, control_plane::Error> {
        if self.report.expected_since.is_none() || header::is_from_disable(&file.text) {
            return Ok(Outcome::Skipped(Skipped::NotEnabled));
        }
        // Only kube-apiserver's flags show which file it uses, and it may be restarting.
        let is_file_known = node.manifest.is_some()
            || node.process.is_some()
            || self.options.location.file.is_some()
            || k3s::encryption_config().is_some();
        if !is_file_known {
            return Ok(Outcome::Skipped(Skipped::NoApiServer));
        }
        let mut etcd = self.options.location.etcd.client(node)?;
        let (objects, _) =
            scan::scan(&mut etcd, &Inventory::new(false, file.config.prefixes())).await?;
        let drift = drift::detect(Facts { node, file, cluster: None, objects: Some(&objects) });
        Ok(match drift.is_empty() {
            true => Outcome::Skipped(Skipped::NotEnabled),
            false => Outcome::Blocked(drift),
        })
    }

    /// Records at once that a scan is expected, so that the daemon notices if every run is killed.
    fn expect_scans(&mut self) {
        if self.report.expected_since.is_none() {
            self.report.expected_since = Some(node_time());
            self.save();
        }
    }

    /// After a rotation, the new key version encrypts when `rotation.activationDelay` has passed.
    async fn wait_for_rotation(&self) {
        let status = daemon::status(self.options.settings).await;
        let first_key = status.and_then(|status| status.keks.into_iter().next());
        let Some(next) = first_key.and_then(|key| key.next_version) else { return };
        let delay = Duration::from_secs(next.seconds);
        let message = format!("v{} of the key encrypts in {}", next.version, rounded(delay));
        if delay > self.options.limits.wait {
            return self
                .progress
                .report(message + ". The timer re-encrypts the objects after that");
        }
        self.progress.report(message);
        tokio::time::sleep(delay + engine::POLL).await;
    }

    fn record(&mut self, result: &Result<Outcome, engine::Error>) {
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
                    // The resources that were not read are as the last full scan found them.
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
        self.save();
    }

    fn save(&self) {
        let state_dir = &self.options.settings.state_dir;
        if self.options.resources.is_empty()
            && let Err(error) = self.report.write(state_dir)
        {
            self.progress.report(format_args!(
                "Warning: `status` and the alerts cannot show this result: {}: {error}",
                state_dir.display()
            ));
        }
    }
}

async fn detect_drift(
    clients: &mut Clients,
    node: &Node,
    file: &ConfigFile,
    objects: Option<&Inventory>,
) -> Result<Vec<Drift>, engine::Error> {
    let cluster = ClusterFacts::observe(&mut clients.kubernetes, node, file).await?;
    Ok(drift::detect(Facts { node, file, cluster: Some(&cluster), objects }))
}

/// Whether the daemon appears only with KMS v1, and objects need not be decrypted for `disable`.
fn uses_only_kms_v1(file: &ConfigFile, node: &Node) -> bool {
    let mut of_daemon =
        file.config.providers().filter(|provider| is_daemon(provider, &node.socket));
    !of_daemon.any(|provider| provider.is_kms_v2()) && !header::is_from_disable(&file.text)
}

/// How much of etcd to read, if the key is still that of the `baseline`.
fn scope(baseline: Option<&Baseline>, now: UnixSeconds) -> Scope {
    let is_recent = |baseline: &&Baseline| {
        (baseline.full_scan_at..baseline.full_scan_at.plus(FULL_SCAN_INTERVAL)).contains(&now)
    };
    match baseline.filter(is_recent) {
        Some(baseline) => Scope::EncryptedResources(baseline.etcd_prefixes.clone()),
        None => Scope::Everything,
    }
}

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
    fn all_of_etcd_is_read_once_a_day() {
        let scanned = UnixSeconds(1_000_000);
        let baseline = Baseline {
            file_hash: String::new(),
            key_id: String::new(),
            full_scan_at: scanned,
            etcd_prefixes: vec!["/registry/".to_owned()],
        };
        let partial = Scope::EncryptedResources(baseline.etcd_prefixes.clone());
        assert_eq!(scope(Some(&baseline), scanned.plus(Duration::from_secs(3_600))), partial);
        assert_eq!(scope(Some(&baseline), scanned.plus(FULL_SCAN_INTERVAL)), Scope::Everything);
        assert_eq!(
            scope(Some(&baseline), UnixSeconds(0)),
            Scope::Everything,
            "the clock went back"
        );
        assert_eq!(scope(None, scanned), Scope::Everything);
    }

    #[test]
    fn kms_v1_is_skipped_unless_a_migration_has_begun() {
        let node = Node::unknown(None, SOCKET.as_ref());
        assert!(uses_only_kms_v1(&file("secrets: V1, PLAIN"), &node));
        assert!(!uses_only_kms_v1(&file("secrets: V1, PLAIN, V2"), &node));
        assert!(!uses_only_kms_v1(&file("secrets: V2, V1"), &node));
    }
}
