//! The `reencrypt` command, which a systemd timer runs every hour. The command re-encrypts stale
//! objects, detects drift, and saves the results for the daemon to report. It also publishes this
//! node's [keys](key_record).
//!
//! An object is *stale* if it is not stored with the provider and key that the
//! EncryptionConfiguration and the daemon currently select. *Drift* is any way in which the control
//! plane differs from its intended encryption setup; see [`Drift`].
//!
//! This command never changes any configuration, and never decrypts an object. The re-encryption
//! logic is in [`engine`].

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use self::engine::{Engine, Job, Scope};
use self::failure::Denials;
use self::permissions::Permissions;
use crate::clock::{UnixSeconds, node_time};
use crate::commands::control_plane::daemon_client::{self, DaemonError, OTHER_PLUGIN_ADVICE};
use crate::commands::control_plane::discovery::{Discovery, UnknownResource};
use crate::commands::control_plane::drift::{ApiFacts, Drift, DriftCheck};
use crate::commands::control_plane::expected::{self, ExpectationError};
use crate::commands::control_plane::inventory::Inventory;
use crate::commands::control_plane::kubernetes::{ApiError, Kubernetes};
use crate::commands::control_plane::node::{ConfigFile, LocalNode, is_daemon};
use crate::commands::control_plane::progress::Progress;
use crate::commands::control_plane::{
    self, Clients, Location, MIN_MINOR_VERSION, key_record, lock_status, scan,
};
use crate::commands::encryption_config::{hash, header};
use crate::commands::etcd::{EtcdError, KeyPrefix};
use crate::config::settings::Settings;
use crate::health::etcd_shortage::Shortage;
use crate::health::scan_report::{Baseline, ScanReport, UnseenKey};
use crate::text::human_duration;

pub(crate) mod engine;
pub(crate) mod failure;
mod key_check;
mod pass;
pub(crate) mod permissions;
mod readiness;
mod space;

/// The interval between full scans of etcd when nothing has changed.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// The maximum number of concurrent requests to kube-apiserver.
const CONCURRENCY: u32 = 8;

/// The interval between observations of the kube-apiservers.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The interval between progress messages.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// What to do about objects that a rescue has not saved.
pub(crate) const LOST_KEY_ADVICE: &str = "\
    Some objects still need a lost or unreachable key. Do not restart kube-apiserver, because its \
    cache may hold the only readable copy. See docs/incidents/lost-key.md.";

/// The options of `reencrypt`.
#[derive(Debug)]
pub(crate) struct Options<'a> {
    pub(crate) settings: &'a Settings,
    /// Where to find the EncryptionConfiguration, the kubeconfig and etcd.
    pub(crate) location: Location,
    /// The resources to re-encrypt. An empty list means every resource in the
    /// EncryptionConfiguration. The result of a run is only saved if the list is empty.
    pub(crate) resources: Vec<String>,
    /// Whether objects may move to an older key version although Vault can decrypt theirs.
    pub(crate) allows_older_version: bool,
    /// Whether objects may move to this node's key from a key of the same name that this node has
    /// never seen.
    pub(crate) keeps_current_key: bool,
    pub(crate) limits: Limits,
}

/// Rate, time and space limits for re-encryption.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The maximum number of objects per second, if any. 0 is no limit either, and also raises the
    /// number of concurrent writes.
    pub(crate) rate: Option<u32>,
    /// How long to wait for the kube-apiservers to converge on the same EncryptionConfiguration and
    /// key ID, and for room in etcd.
    pub(crate) wait: Duration,
    /// kube-apiserver's `--request-timeout`. After the key ID changes, a write that uses the
    /// previous key ID can still reach etcd for this long.
    pub(crate) request_timeout: Duration,
    /// etcd's quota in bytes, or 0 for no limit. `None` uses the quota that etcd reports.
    pub(crate) etcd_quota: Option<u64>,
}

/// How a run of `reencrypt` ended.
#[derive(Debug)]
pub(crate) enum Outcome {
    Skipped(SkipReason),
    /// An operator must fix this drift first. Only objects whose key is lost were re-encrypted.
    Blocked(DriftCheck),
    Finished {
        result: Box<engine::Summary>,
        drift: DriftCheck,
        pending_version: Option<PendingVersion>,
    },
}

/// A version of the primary KEK whose activation was too far away to wait for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingVersion {
    pub(crate) number: u32,
    /// When the version starts to encrypt, by this node's clock.
    pub(crate) activation: UnixSeconds,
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

/// An error that stops re-encryption.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    ControlPlane(#[from] control_plane::Error),
    #[error(
        "--resource: {0} is not a resource. Use a name listed by `kubectl api-resources -o name`"
    )]
    UnknownResource(UnknownResource),
    #[error(
        "kube-apiserver does not store {resource} in {etcd}. Check its --etcd-servers and \
         --etcd-servers-overrides flags. To re-encrypt only the resources in this etcd cluster, \
         list them with --resource"
    )]
    OtherEtcd { resource: String, etcd: String },
    #[error(
        "the keys under {0} in etcd are not those of this Kubernetes cluster. Pass \
         kube-apiserver's prefix with --etcd-prefix"
    )]
    OtherPrefix(KeyPrefix),
    #[error("{0} When all kube-apiservers use the same file, run this command again")]
    FilesDiffer(String),
    #[error("{0} When all kube-apiservers use the same file and key, run this command again")]
    ServersDisagree(String),
    /// Like [`Self::ServersDisagree`], but this node's key may be the one that must change.
    #[error("the kube-apiservers do not agree with this node: {problems}. {unseen_key}")]
    UnseenKey { problems: String, unseen_key: UnseenKey },
    #[error(
        "re-encryption stopped, because Vault did not confirm that it can decrypt with the current \
         key: {0}. Run `vault-kms-proxy status`"
    )]
    UnverifiedKey(String),
    #[error("{} {LOST_KEY_ADVICE}", .0.describe_stop())]
    NoRoomForRescue(Shortage),
    #[error(
        "cannot re-encrypt objects, because another KMS plugin responds on {0}, instead of the \
         daemon. {OTHER_PLUGIN_ADVICE}"
    )]
    OtherPlugin(PathBuf),
}

control_plane::convert_errors!(Error: ApiError, EtcdError, ExpectationError);

/// Runs the command.
///
/// # Errors
/// Fails if the control plane cannot be observed, if another plugin responds on the daemon's socket,
/// or if the kube-apiservers do not converge on the same EncryptionConfiguration and key ID in time.
pub(crate) async fn run(options: &Options<'_>, progress: &Progress) -> Result<Outcome, Error> {
    let _activity = progress.begin_command();
    let settings = options.settings;
    let report = ScanReport::read(&settings.state_dir);
    let mut invocation = Invocation { options, progress, denials: &Denials::default(), report };
    let result = match LocalNode::inspect(options.location.file.as_deref(), &settings.socket.path) {
        Ok(node) if lock_status::is_held(&node.file) => {
            return Ok(Outcome::Skipped(SkipReason::RolloutRunning));
        }
        Ok(node) => {
            let result = Box::pin(invocation.check_and_reencrypt(&node)).await;
            if lock_status::is_held(&node.file) {
                // `enable` or `disable` started in the meantime and will save its own result, so do
                // not save this run's result.
                return result;
            }
            result
        }
        Err(error) => {
            let node =
                LocalNode::best_effort(options.location.file.as_deref(), &settings.socket.path);
            invocation.rescue(&node).await.and(Err(error.into()))
        }
    };
    invocation.record_result(&result);
    result
}

/// The state of one run of the command.
struct Invocation<'a> {
    options: &'a Options<'a>,
    progress: &'a Progress,
    denials: &'a Denials,
    /// The previous run's report, which this run updates.
    report: ScanReport,
}

// === impl Invocation ===

impl Invocation<'_> {
    /// Checks the preconditions, then re-encrypts.
    async fn check_and_reencrypt(&mut self, node: &LocalNode) -> Result<Outcome, Error> {
        let Options { settings, location, resources, limits, .. } = self.options;
        if !node.has_apiserver(location) {
            return Ok(Outcome::Skipped(SkipReason::NoApiServer));
        }
        let file = match location.file {
            Some(_) => node.require_file()?,
            None => node.read_file()?.unwrap_or_default(),
        };

        if !file.references_daemon(&node.socket) {
            return Ok(self.skip_if_readable(node, &file, SkipReason::NotEnabled).await?);
        }
        // If the kubeconfig is unusable, the steps that need it report that.
        let address = node.apiserver_address();
        if let Ok(kubernetes) = Kubernetes::try_new(location.kubeconfig.as_deref(), address) {
            key_record::publish_or_warn(&kubernetes, address, settings, self.progress).await;
        }
        if uses_only_kms_v1(&file, node) {
            return Ok(self.skip_if_readable(node, &file, SkipReason::KmsV1).await?);
        }
        self.mark_scans_expected();

        let mut clients = Clients::try_new(location, node)?;
        let minor_version = clients.kubernetes.minor_version().await;
        if matches!(minor_version, Ok(minor) if minor < MIN_MINOR_VERSION) {
            return Ok(Outcome::Skipped(SkipReason::OldKubernetes));
        }

        let baseline = self.report.baseline.clone().filter(|baseline| {
            baseline.file_hash == hash(&file.text)
                && baseline.etcd_prefix == clients.etcd.prefix().as_str()
        });
        let job = Job {
            resources,
            permissions: self.options.permissions(),
            equivalent_file_hashes: &[],
            settled_key_id: baseline.as_ref().map(|baseline| baseline.key_id.as_str()),
            scope: choose_scope(baseline.as_ref(), node_time()),
            cleanup_recorder: None,
        };
        let engine =
            Engine { node, settings, limits, progress: self.progress, denials: self.denials };
        let result = Box::pin(self.reencrypt(engine, &mut clients, &job, &file)).await;

        // Neither drift nor an unknown fact may cost the objects whose key is lost.
        let has_tried_rescue = match &result {
            Ok(outcome) => matches!(outcome, Outcome::Finished { .. }),
            Err(error) => error.needs_attention(),
        };
        if !has_tried_rescue {
            self.rescue(node).await?;
        }
        result
    }

    /// Runs [`Engine::rescue`], and reports its error.
    ///
    /// # Errors
    /// Fails only with [`Error::OtherPlugin`], which is more urgent than any other result of the run.
    async fn rescue(&mut self, node: &LocalNode) -> Result<(), Error> {
        let Options { settings, location, resources, limits, .. } = self.options;
        let engine =
            Engine { node, settings, limits, progress: self.progress, denials: self.denials };
        let permissions = Permissions { older_version: false, ..self.options.permissions() };
        let attempt = async {
            let job = Job { resources, permissions, ..Job::default() };
            engine.rescue(&mut Clients::try_new(location, node)?, &job).await
        };
        match Box::pin(attempt).await {
            // This does not show that etcd has room, so only a complete run clears that state.
            Ok(unseen_key) => self.report.unseen_key = unseen_key,
            Err(Error::NoRoomForRescue(shortage)) => {
                self.progress.report(shortage.describe_stop());
                self.report.shortage = Some(shortage);
            }
            Err(error @ Error::OtherPlugin(_)) => return Err(error),
            Err(error) => self.progress.report(format_args!(
                "Warning: cannot check whether objects need a lost key: {error}"
            )),
        }
        Ok(())
    }

    /// Runs the engine, unless drift makes that unsafe.
    async fn reencrypt(
        &mut self,
        engine: Engine<'_>,
        clients: &mut Clients,
        job: &Job<'_>,
        file: &ConfigFile,
    ) -> Result<Outcome, Error> {
        let node = engine.node;
        let drift = check_drift(clients, node, file, None).await;
        // Save any drift now, because the remaining steps may fail or take a long time. Do not
        // clear the previously saved drift yet, because only the scan detects some kinds.
        if !drift.found.is_empty() {
            self.report.add_drift(drift.found.iter().map(Drift::to_report), node_time());
            self.save_report();
        }
        if drift.found.iter().any(Drift::prevents_reencryption) {
            return Ok(Outcome::Blocked(drift));
        }

        check_selection(clients, node, file, job.resources).await?;
        // After an emergency rotation, the daemon may still report the leaked version. A failure
        // must not prevent a rescue, so it is reported at the end.
        let self_test = daemon_client::run_self_test(&node.socket).await;
        let pending_version = self.wait_for_rotation(node).await?;
        let result = match engine.run(clients, job).await {
            // Report this as drift, whose messages name the repair.
            Err(error @ Error::FilesDiffer(_)) => {
                let drift = check_drift(clients, node, &node.require_file()?, None).await;
                return if drift.found.is_empty() {
                    Err(error)
                } else {
                    Ok(Outcome::Blocked(drift))
                };
            }
            result => result?,
        };
        let mut drift =
            check_drift(clients, node, &node.require_file()?, Some(&result.objects)).await;
        if job.resources.is_empty() {
            drift.untested.extend(describe_kms_v1_entries(file, node));
        }
        if let Err(error) = self_test {
            drift
                .untested
                .push(format!("whether Vault allows the current key to encrypt: {error}"));
        }
        Ok(Outcome::Finished { drift, result: Box::new(result), pending_version })
    }

    /// Skips the run, unless objects were left unreadable because the EncryptionConfiguration has
    /// lost the daemon's KMS v2 provider. That is only checked if an earlier run has left a report.
    async fn skip_if_readable(
        &self,
        node: &LocalNode,
        file: &ConfigFile,
        reason: SkipReason,
    ) -> Result<Outcome, control_plane::Error> {
        if self.report.expected_since.is_none() {
            return Ok(Outcome::Skipped(reason));
        }
        let mut etcd = self.options.location.etcd.client(node)?;
        let empty_inventory = Inventory::new(etcd.prefix(), file.config.prefixes());
        let (objects, _) = scan::scan(&mut etcd, &empty_inventory, self.progress).await?;
        let drift = ApiFacts::default().check(node, file, Some(&objects));
        if drift.found.is_empty() {
            return Ok(Outcome::Skipped(reason));
        }

        // A wrong path must not cause a false alarm.
        if self.options.location.file.is_none() && !node.has_known_file()? {
            return Err(control_plane::Error::UnknownFile);
        }
        Ok(Outcome::Blocked(drift))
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
    /// `rotation.activationDelay` after a rotation. Objects whose key is lost are rescued in the
    /// meantime. If the remaining delay exceeds [`Limits::wait`], returns the version instead.
    async fn wait_for_rotation(
        &mut self,
        node: &LocalNode,
    ) -> Result<Option<PendingVersion>, Error> {
        let status = daemon_client::status(self.options.settings).await;
        let primary = status.and_then(|status| status.keks.into_iter().next());
        let Some(next) = primary.and_then(|kek| kek.next_version) else { return Ok(None) };

        let delay = Duration::from_secs(next.seconds);
        if delay > self.options.limits.wait {
            let activation = node_time().plus(delay);
            return Ok(Some(PendingVersion { number: next.version, activation }));
        }
        self.progress.report(format_args!(
            "Key version v{} becomes active in {}",
            next.version,
            human_duration(delay)
        ));
        let _activity =
            self.progress.begin(format_args!("Waiting for key version v{}", next.version));
        let active_at = Instant::now() + delay + POLL_INTERVAL;
        self.rescue(node).await?;
        sleep_until(active_at).await;
        Ok(None)
    }

    /// Updates the report with the result of this run, and saves it.
    fn record_result(&mut self, result: &Result<Outcome, Error>) {
        let now = node_time();
        let report = &mut self.report;
        let previous_baseline = report.baseline.take();
        match result {
            Ok(Outcome::Skipped(_)) => *report = ScanReport::skipped(now),
            Ok(Outcome::Blocked(drift)) => drift.record(report, now),
            Ok(Outcome::Finished { result, drift, .. }) => {
                drift.record(report, now);
                report.shortage.clone_from(&result.shortage);
                report.unseen_key = result.unseen_key();
                let mut scan = result.completed_scan(now);
                if result.scope != Scope::Everything {
                    // For resources that this scan skipped, carry over the previous result.
                    scan.all_on_current_key &=
                        report.last_scan.is_some_and(|last| last.all_on_current_key);
                }
                if let Some(subject) = result.untested.first() {
                    report.error = Some(format!("cannot check {subject}"));
                }
                // If a check keeps being skipped, the scan must become overdue.
                if report.error.is_none() || scan.stale_objects > 0 {
                    report.last_scan = Some(scan);
                }
                // Without a baseline, the next scan is a full one, which finds the drift again.
                if drift.has_passed() {
                    report.baseline = next_baseline(result, previous_baseline, now);
                }
            }
            Err(Error::NoRoomForRescue(shortage)) => report.shortage = Some(shortage.clone()),
            Err(Error::UnseenKey { unseen_key, .. }) => {
                report.unseen_key = Some(unseen_key.clone())
            }
            Err(error @ Error::ServersDisagree(_)) => {
                // The rescue has run, and has held nothing back.
                report.unseen_key = None;
                report.error = Some(error.to_string());
            }
            Err(error) => report.error = Some(error.to_string()),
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
async fn check_drift(
    clients: &mut Clients,
    node: &LocalNode,
    file: &ConfigFile,
    objects: Option<&Inventory>,
) -> DriftCheck {
    ApiFacts::observe(&mut clients.kubernetes, node, file).await.check(node, file, objects)
}

/// Checks the values of `--resource`.
async fn check_selection(
    clients: &Clients,
    node: &LocalNode,
    file: &ConfigFile,
    resources: &[String],
) -> Result<(), Error> {
    if resources.is_empty() {
        return Ok(());
    }
    let discovery = Discovery::read(&clients.kubernetes).await?;
    if let Some(unknown) = discovery.unknown_resources(resources.iter().map(String::as_str)).pop() {
        return Err(Error::UnknownResource(unknown));
    }
    Ok(resources
        .iter()
        .try_for_each(|name| expected::check_selectable(file, &node.socket, name))?)
}

/// Whether the daemon is only configured as a KMS v1 provider. Returns `false` for a file that
/// `disable` generated, so that an unfinished `disable` is reported.
fn uses_only_kms_v1(file: &ConfigFile, node: &LocalNode) -> bool {
    let mut daemon_providers =
        file.config.providers().filter(|provider| is_daemon(provider, &node.socket));
    !daemon_providers.any(|provider| provider.is_kms_v2())
        && header::disabled_resources(&file.text).is_none()
}

/// Describes the entries that the daemon encrypts with KMS v1. Their objects may still need an old
/// key version, so a run must not report that it is done.
fn describe_kms_v1_entries(file: &ConfigFile, node: &LocalNode) -> Vec<String> {
    let entries = file.config.entries.iter().filter(|entry| {
        let provider = entry.write_provider();
        is_daemon(provider, &node.socket) && !provider.is_kms_v2()
    });
    entries
        .map(|entry| {
            format!(
                "the key of {}, because KMS v1 has no key ID. To migrate to KMS v2, run \
                 `vault-kms-proxy enable --resource RESOURCE`",
                entry.resources.join(", ")
            )
        })
        .collect()
}

/// Decides how much of etcd to scan. The `baseline` describes the last full scan that found no
/// stale objects, and this function assumes that the key ID has not changed since that scan. If the
/// key ID has changed, the engine ignores the returned scope and scans everything.
fn choose_scope(baseline: Option<&Baseline>, now: UnixSeconds) -> Scope {
    let is_recent = |baseline: &Baseline| {
        (baseline.full_scan_at..baseline.full_scan_at.plus(FULL_SCAN_INTERVAL)).contains(&now)
    };
    if baseline.is_some_and(is_recent) { Scope::ListedResources } else { Scope::Everything }
}

/// Returns the [`Baseline`] for the next run. Only a successful full scan sets a new baseline, and
/// an incomplete run clears it.
fn next_baseline(
    result: &engine::Summary,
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
        etcd_prefix: result.objects.etcd_prefix.to_string(),
    })
}

// === impl Options ===

impl Options<'_> {
    fn permissions(&self) -> Permissions<'static> {
        Permissions {
            decrypt: &[],
            older_version: self.allows_older_version,
            keep_current_key: self.keeps_current_key,
        }
    }
}

// === impl Error ===

impl Error {
    /// Whether a problem was observed in the cluster, as opposed to a failure to observe it. The
    /// engine tries the rescue before it returns such an error.
    pub(crate) fn needs_attention(&self) -> bool {
        matches!(
            self,
            Self::FilesDiffer(_)
                | Self::ServersDisagree(_)
                | Self::UnseenKey { .. }
                | Self::NoRoomForRescue(_)
        )
    }
}

impl From<DaemonError> for Error {
    fn from(error: DaemonError) -> Self {
        match error {
            DaemonError::OtherPlugin(socket) => Self::OtherPlugin(socket),
            error => Self::ControlPlane(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::control_plane::expected::tests::file;
    use crate::commands::encryption_config::tests::SOCKET;

    #[test]
    fn runs_a_full_scan_once_a_day() {
        let scanned_at = UnixSeconds(1_000_000);
        let baseline = Baseline {
            file_hash: String::new(),
            key_id: String::new(),
            full_scan_at: scanned_at,
            etcd_prefix: "/registry/".to_owned(),
        };
        assert_eq!(
            choose_scope(Some(&baseline), scanned_at.plus(Duration::from_secs(3_600))),
            Scope::ListedResources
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
        let node = LocalNode::without_inspection(None, SOCKET.as_ref());
        // `V1` and `V2` are the daemon's KMS providers, and `PLAIN` is the `identity` provider.
        assert!(uses_only_kms_v1(&file("secrets: V1, PLAIN"), &node));
        assert!(!uses_only_kms_v1(&file("secrets: V1, PLAIN, V2"), &node));
        assert!(!uses_only_kms_v1(&file("secrets: V2, V1"), &node));
    }

    #[test]
    fn an_entry_with_kms_v1_is_not_tested() {
        let node = LocalNode::without_inspection(None, SOCKET.as_ref());
        let untested =
            describe_kms_v1_entries(&file("secrets: V1 | pods: V2 | nodes: OTHER"), &node);
        let subjects: Vec<_> = untested.iter().filter_map(|text| text.split(". ").next()).collect();
        assert_eq!(subjects, ["the key of secrets, because KMS v1 has no key ID"]);
    }
}
