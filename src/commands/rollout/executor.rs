//! Performs the steps of a [rollout](super): changes this node, re-encrypts objects, and updates
//! kubeadm's ConfigMap.
//!
//! See [`plan`](super::plan) for the terms *plan*, *stage* and *temporary `identity`*. *The file*
//! is the EncryptionConfiguration.

use std::time::Duration;

use reqwest::Method;
use tokio::time::{Instant, sleep};

use super::observer::Observer;
use super::plan::{Direction, START_STAGE, WRITE_STAGE};
use super::rules::{NodeChange, Step};
use super::write_etc_kubernetes::{self, BackupRetention};
use super::{Error, Options, Outcome, POLL_INTERVAL, cleanup, systemd};
use crate::clock::node_time;
use crate::commands::control_plane::apiservers::ApiServer;
use crate::commands::control_plane::drift::DriftCheck;
use crate::commands::control_plane::kubernetes::KUBEADM_CONFIG;
use crate::commands::control_plane::{self, cleanup_record, daemon_client, key_record};
use crate::commands::reencrypt::engine::{self, Engine, Job, Scope};
use crate::commands::reencrypt::failure::Denials;
use crate::commands::reencrypt::permissions::Permissions;
use crate::health::scan_report::ScanReport;

/// How long to wait for a newly started daemon to report a key ID.
const DAEMON_START_TIMEOUT: Duration = Duration::from_secs(30);

/// Performs steps, and records what this run has changed.
pub(super) struct Executor<'a> {
    pub(super) observer: Observer<'a>,
    cleanup_recorder: cleanup_record::Recorder,
    /// Whether this run permanently removed the `identity` provider.
    removed_identity: bool,
    denials: Denials,
}

/// How an attempt to re-encrypt the objects ended.
pub(super) enum ReencryptionOutcome {
    /// Every object is stored with the current provider, and with this key.
    Complete { key_id: String },
    /// Some objects could not be re-encrypted or verified.
    Incomplete(Box<engine::Summary>),
}

// === impl Executor ===

impl<'a> Executor<'a> {
    /// The caller must have acquired the [lock](write_etc_kubernetes::acquire_lock) before it
    /// created `observer`.
    pub(super) fn new(observer: Observer<'a>) -> Self {
        Self {
            observer,
            cleanup_recorder: cleanup_record::Recorder::default(),
            removed_identity: false,
            denials: Denials::default(),
        }
    }

    /// Completes a restart of kube-apiserver that an earlier run began, if there is one.
    pub(super) async fn resume_interrupted_restart(&self) -> Result<(), Error> {
        if let Some(pod) = &self.observer.pod {
            pod.resume_restart(self.observer.progress).await?;
        }
        Ok(())
    }

    /// See [`StaticPod::release_or_reset_lease`](super::restart::StaticPod::release_or_reset_lease).
    pub(super) async fn release_or_reset_lease(&self) -> Result<(), Error> {
        if let Some(pod) = &self.observer.pod {
            pod.release_or_reset_lease().await?;
        }
        Ok(())
    }

    /// Stops any re-encryption that the systemd timer has started. For `enable`, also starts the
    /// daemon and waits until it reports a key ID, because kube-apiserver cannot start while a
    /// configured KMS plugin is down. Then publishes the daemon's keys.
    pub(super) async fn prepare_services(&self) -> Result<(), Error> {
        let Observer { options, progress, node, plan, clients, .. } = &self.observer;
        // systemctl writes its errors to the terminal.
        let systemctl = |arguments| progress.suspend(|| systemd::systemctl(arguments));
        if options.manages_units {
            systemctl("stop vault-kms-proxy-reencrypt.service")?;
        }
        if plan.direction == Direction::Disable {
            return Ok(());
        }
        if options.manages_units {
            systemctl("enable --now vault-kms-proxy.socket vault-kms-proxy.service")?;
        }

        let _activity = progress.begin("Waiting for the daemon to report its key");
        let start = Instant::now();
        while let Err(error) = daemon_client::current_key_id(&node.socket).await {
            if start.elapsed() >= DAEMON_START_TIMEOUT {
                return Err(error.into());
            }
            sleep(POLL_INTERVAL).await;
        }
        let address = node.apiserver_address();
        key_record::publish_or_warn(&clients.kubernetes, address, options.settings, progress).await;
        Ok(())
    }

    /// Creates the initial EncryptionConfiguration, unless this node already has one.
    pub(super) fn create_file_if_missing(&self) -> Result<(), Error> {
        let Observer { progress, node, file, .. } = &self.observer;
        let path = &node.file;
        if !path.exists() {
            write_etc_kubernetes::create_encryption_config(path, &file.text)
                .map_err(control_plane::Error::at(path))?;
            systemd::log_change(&path.to_string_lossy(), "", &file.text);
            progress.report(format_args!("Created {}", path.display()));
        }
        Ok(())
    }

    /// Edits the manifest or the EncryptionConfiguration.
    pub(super) async fn change_node(
        &mut self,
        change: NodeChange,
        own_name: &str,
    ) -> Result<(), Error> {
        let impossible = || Error::ImpossibleStep(Step::Change(change));
        let plan = &self.observer.plan;
        let stage = match change {
            NodeChange::Restart | NodeChange::Repair => {
                let pod = self.observer.pod.as_mut().ok_or_else(impossible)?;
                pod.restart(own_name, self.observer.progress).await?;
                self.observer.node.manifest = Some(pod.current.clone());
                return Ok(());
            }
            NodeChange::AdvanceTo(stage) => Some(stage),
            NodeChange::CatchUp => Some(WRITE_STAGE),
            NodeChange::AddTemporaryIdentity | NodeChange::RemoveTemporaryIdentity => None,
        };
        let text = change.next_file(plan).ok_or_else(impossible)?;
        if change == NodeChange::AdvanceTo(WRITE_STAGE) {
            self.store_flags_in_kubeadm().await?;
        }

        let mut retention = BackupRetention::UntilReload;
        if let Some(stage) = stage {
            self.removed_identity |= plan.removes_identity(stage);
            // Once the daemon encrypts, clients and the timer can replace the old values too.
            if stage == WRITE_STAGE && self.observer.writes_old_values() {
                let Observer { clients, progress, .. } = &self.observer;
                self.cleanup_recorder.record(&clients.kubernetes, progress).await;
            }
            if plan.current_stage == START_STAGE {
                retention = BackupRetention::Keep;
            }
        }
        self.replace_file(text, retention)
    }

    /// Removes the copy of the previous file. Call this once kube-apiserver uses the current one.
    pub(super) fn remove_temporary_backup(&self) -> Result<(), Error> {
        let path = &self.observer.node.file;
        Ok(write_etc_kubernetes::remove_temporary_backup(path)
            .map_err(control_plane::Error::at(path))?)
    }

    /// Replaces the EncryptionConfiguration with `text`.
    fn replace_file(&mut self, text: Vec<u8>, retention: BackupRetention) -> Result<(), Error> {
        let Observer { progress, node, file, .. } = &self.observer;
        let path = &node.file;
        let backup =
            write_etc_kubernetes::replace_encryption_config(path, &text, retention, &node.socket)
                .map_err(control_plane::Error::at(path))?;
        systemd::log_change(&path.to_string_lossy(), &file.text, &text);
        progress.report(format_args!("Updated {}", path.display()));
        if let Some(backup) = backup {
            progress.report(format_args!(
                "Kept the previous file, including any static keys, as {}",
                backup.display()
            ));
        }
        self.observer.record_new_file(text)
    }

    /// Re-encrypts the objects that are not stored with the current provider and key.
    pub(super) async fn reencrypt(
        &mut self,
        servers: &[ApiServer],
    ) -> Result<ReencryptionOutcome, Error> {
        // Re-encrypting matters more than updating kubeadm's ConfigMap, so a failure here is only a
        // warning. If the ConfigMap still lacks the flags later, that is reported as drift.
        if let Err(error) = self.store_flags_in_kubeadm().await {
            self.observer.progress.report(format_args!("Warning: {error}"));
        }

        let resources = self.observer.select_resources().await?;
        let previous = self.observer.take_reencryption();
        self.observer.discard_comparison();
        let decrypt: &[_] = match self.observer.plan.direction {
            Direction::Enable => &[],
            Direction::Disable => &self.observer.plan.entry_resources(),
        };
        let job = Job {
            resources: &resources,
            permissions: Permissions { decrypt, ..Permissions::default() },
            equivalent_file_hashes: &self.observer.plan.equivalent_hashes(),
            settled_key_id: previous.as_ref().map(|last| last.expected.key_id.as_str()),
            scope: Scope::Everything,
            cleanup_recorder: (self.observer.plan.direction == Direction::Enable)
                .then_some(&self.cleanup_recorder),
        };
        let Options { settings, limits, .. } = self.observer.options;
        let engine = Engine {
            node: &self.observer.node,
            settings,
            limits,
            progress: self.observer.progress,
            denials: &self.denials,
        };
        let result = engine.run(&mut self.observer.clients, &job).await?;

        if !result.is_complete() {
            return Ok(ReencryptionOutcome::Incomplete(Box::new(result)));
        }

        let key_id = result.expected.key_id.clone();
        self.observer.record_reencryption(result, servers);
        Ok(ReencryptionOutcome::Complete { key_id })
    }

    /// Cleans up after the last step and builds the outcome.
    pub(super) async fn finish(&mut self) -> Result<Outcome, Error> {
        let result = self.observer.take_reencryption().ok_or(Error::ImpossibleStep(Step::Done))?;
        let has_kms_provider =
            self.observer.file.config.providers().any(|provider| provider.kms_name().is_some());
        let encrypted_count = result.objects.count(|category| !category.is_unencrypted()).objects;
        if self.observer.plan.writes_unencrypted && !has_kms_provider && encrypted_count == 0 {
            self.update_kubeadm(Direction::Disable).await?;
        }
        let Observer { node, file, clients, .. } = &self.observer;
        if !file.references_daemon(&node.socket) {
            // Records that remain are harmless, because `enable` would replace them.
            let _ = self.observer.forget_cleanup().await;
            let _ = key_record::publish(&clients.kubernetes, node.apiserver_address(), None).await;
        }

        let drift = self.save_scan_report(Some(&result)).await;
        let cleanup = match self.observer.plan.direction {
            Direction::Enable => {
                let has_begun = self.cleanup_recorder.is_needed();
                self.observer.clean_up(&result, has_begun, &drift.found).await
            }
            Direction::Disable => cleanup::Outcome::NotPending,
        };
        Ok(Outcome::Finished {
            result: Box::new(result),
            has_kms_provider,
            cleanup,
            removed_identity: self.removed_identity,
            drift,
        })
    }

    /// Writes the scan report, so that the `status` command and the alerts reflect the rollout
    /// without waiting for the next scheduled run of `reencrypt`. Returns the detected drift.
    pub(super) async fn save_scan_report(
        &mut self,
        result: Option<&engine::Summary>,
    ) -> DriftCheck {
        let drift = match result {
            Some(result) => self.observer.check_drift(Some(&result.objects)).await,
            None => {
                let objects = self.observer.scan().await;
                let mut drift = self.observer.check_drift(objects.as_ref().ok()).await;
                drift
                    .untested
                    .extend(objects.err().map(|error| format!("the objects in etcd: {error}")));
                drift
            }
        };

        let Observer { options, progress, node, file, .. } = &self.observer;
        let state_dir = &options.settings.state_dir;
        let now = node_time();
        let mut report = ScanReport::skipped(now);
        if file.references_daemon(&node.socket) || !drift.has_passed() {
            report = ScanReport { baseline: None, ..ScanReport::read(state_dir) };
            drift.record(&mut report, now);
            if let Some(result) = result {
                report.last_scan = Some(result.completed_scan(now));
                report.shortage.clone_from(&result.shortage);
                report.unseen_key = result.unseen_key();
            }
        }

        if let Err(error) = report.write(state_dir) {
            progress.report(format_args!(
                "Warning: failed to save the scan result in {}, so `status` and the alerts will \
                 not reflect it: {error}",
                state_dir.display()
            ));
        }
        drift
    }

    /// For `enable`, adds the encryption flags to kubeadm's ConfigMap. For `disable`, does nothing,
    /// because the flags are needed until [`Self::finish`].
    async fn store_flags_in_kubeadm(&self) -> Result<(), Error> {
        match self.observer.plan.direction {
            Direction::Enable => self.update_kubeadm(Direction::Enable).await,
            Direction::Disable => Ok(()),
        }
    }

    /// Adds the encryption flags to kubeadm's ConfigMap, or removes them.
    async fn update_kubeadm(&self, direction: Direction) -> Result<(), Error> {
        let Some(change) = self.observer.compute_kubeadm_change(direction).await? else {
            return Ok(());
        };
        let request = self.observer.clients.kubernetes.try_each(async |client| {
            client.mutate(Method::PATCH, KUBEADM_CONFIG, &change.patch).await
        });
        if let Err(error) = request.await {
            // The failure is harmless if another node made the same change first.
            let is_done = self.observer.compute_kubeadm_change(direction).await?.is_none();
            return if is_done { Ok(()) } else { Err(error.context("kubeadm-config").into()) };
        }

        systemd::log_change("kubeadm's ClusterConfiguration", &change.before, &change.after);
        self.observer.progress.report(match direction {
            Direction::Enable => {
                "Stored the flags in the kubeadm-config ConfigMap, so that upgrades and new nodes \
                 keep them"
            }
            Direction::Disable => "Removed the flags from the kubeadm-config ConfigMap",
        });
        Ok(())
    }
}
