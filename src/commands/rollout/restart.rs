//! Restarts kube-apiserver on a kubeadm node with the [encryption flags](super). If kube-apiserver
//! does not become ready, restores the old manifest.
//!
//! A Kubernetes Lease, the *restart Lease*, ensures that only one node restarts its kube-apiserver
//! at a time. The Lease never expires: after a failed restart or a power outage, the other nodes
//! wait until the operator reruns the command on the node that holds the Lease.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::desired_manifest::{self, EditError};
use super::guards::{LeaseHolder, Refusal};
use super::{Error, POLL_INTERVAL, RESTART_LEASE, write_etc_kubernetes};
use crate::commands::control_plane::apiservers::ApiServer;
use crate::commands::control_plane::kubernetes::objects::Lease;
use crate::commands::control_plane::kubernetes::{ApiError, Client, Kubernetes, LEASES_PATH};
use crate::commands::control_plane::manifest::Manifest;
use crate::commands::control_plane::node::LocalNode;
use crate::commands::control_plane::paths::{MANIFEST, MANIFEST_BACKUP};
use crate::commands::control_plane::progress::Progress;
use crate::commands::control_plane::{self};
use crate::file;

/// The Lease annotation that contains the holder's node name.
const NODE_ANNOTATION: &str = "vault-kms-proxy.io/node";

/// The Lease annotation that is set if the holder's restart failed.
const FAILED_ANNOTATION: &str = "vault-kms-proxy.io/failed";

/// How long to wait for kube-apiserver to become ready. kubelet can take up to 75 seconds to
/// replace the pod.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// The number of kube-apiserver log lines to show after a failed restart.
const LOG_TAIL_LINES: usize = 5;

/// The static pod of this node's kube-apiserver.
#[derive(Debug)]
pub(super) struct StaticPod {
    /// The manifest as it is on disk.
    pub(super) current: Manifest,
    /// The manifest with all the required flags and volumes.
    pub(super) desired: Manifest,
    /// A client for this kube-apiserver.
    client: Client,
}

/// An error while restarting kube-apiserver.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RestartError {
    #[error("another program has changed {MANIFEST}. Run this command again")]
    ManifestChanged,
    #[error(
        "kube-apiserver was not ready after {} s. Last lines of its log:\n{log}\n{rollback}. Fix \
         the cause, then rerun this command on every node",
        START_TIMEOUT.as_secs()
    )]
    NotReady { log: String, rollback: Rollback },
}

/// The result of the rollback after a failed restart.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum Rollback {
    #[error("The old manifest was restored, and kube-apiserver is ready again")]
    Succeeded,
    #[error("The old manifest was restored, but kube-apiserver is still not ready")]
    StillNotReady,
    #[error(
        "Another program has changed {MANIFEST}, so it was not restored. The old manifest is \
         saved in {MANIFEST_BACKUP}"
    )]
    ManifestChanged,
    #[error(
        "An earlier run changed the manifest. To undo that change, run \
         `mv {MANIFEST_BACKUP} {MANIFEST}`"
    )]
    LeftToOperator,
}

// === impl StaticPod ===

impl StaticPod {
    /// Computes the desired manifest. Returns `None` if kube-apiserver on this node is not a
    /// kubeadm static pod.
    pub(super) fn try_new(
        node: &LocalNode,
        kubernetes: &mut Kubernetes,
    ) -> Result<Option<Self>, Error> {
        let Some(current) = node.manifest.clone() else { return Ok(None) };
        let desired = desired_manifest::with_flags(&current, &node.file, &node.socket)?;
        let configured_file = desired.file().map_err(EditError::from)?;
        if let Some(other_file) = configured_file
            .filter(|configured_file| !file::is_same_file(configured_file, &node.file))
        {
            return Err(Refusal::OtherFile(other_file).into());
        }

        let address = node.apiserver_address().ok_or(EditError::NoAddress)?;
        Ok(Some(Self { current, desired, client: kubernetes.client(&address.to_string())? }))
    }

    /// Whether the manifest is missing any required flag or volume.
    pub(super) fn lacks_flags(&self) -> bool {
        self.current != self.desired
    }

    /// Whether `holder` is this node.
    pub(super) fn is_holder(&self, holder: &LeaseHolder) -> bool {
        holder.address == self.client.address
    }

    /// Returns the node that is restarting its kube-apiserver or whose restart failed, if any.
    pub(super) async fn lease_holder(&self) -> Result<Option<LeaseHolder>, ApiError> {
        let lease = self.client.find(&format!("{LEASES_PATH}/{RESTART_LEASE}")).await?;
        // A Lease that does not name its holder still blocks this node.
        Ok(lease.map(|Lease { mut metadata, spec }| LeaseHolder {
            address: spec.holder_identity.unwrap_or_default(),
            node: metadata
                .annotations
                .remove(NODE_ANNOTATION)
                .unwrap_or_else(|| "an unknown node".into()),
            has_failed: metadata.annotations.contains_key(FAILED_ANNOTATION),
        }))
    }

    /// Releases the Lease, which this node holds, if the manifest already has the encryption flags.
    /// Otherwise, keeps the Lease for another attempt, and clears any [`FAILED_ANNOTATION`] left by
    /// an earlier attempt.
    pub(super) async fn release_or_reset_lease(&self) -> Result<(), ApiError> {
        if self.lacks_flags() {
            self.set_failed_annotation(Value::Null).await
        } else {
            self.release_lease().await
        }
    }

    /// Acquires the Lease, writes the new manifest, and waits until kube-apiserver is ready. Does
    /// nothing if another node acquires the Lease first.
    pub(super) async fn restart(
        &mut self,
        node_name: &str,
        progress: &Progress,
    ) -> Result<(), Error> {
        if !self.acquire_lease(node_name).await? {
            return Ok(());
        }
        if Manifest::read(MANIFEST)?.as_ref() != Some(&self.current) {
            self.release_lease().await?;
            return Err(RestartError::ManifestChanged.into());
        }

        write_etc_kubernetes::back_up_manifest(&self.current)?;
        write_etc_kubernetes::replace_manifest(&self.current, &self.desired)?;
        progress.report(format_args!("Added the encryption flags to {MANIFEST}"));
        if self.wait_for_restart(progress).await? {
            self.current = self.desired.clone();
            return Ok(());
        }

        let log = apiserver_log_tail();
        let rollback = self.roll_back(progress).await?;
        // Ignore errors. The other nodes wait for the Lease either way, and the annotation only
        // helps them report why they are waiting.
        let _ = self.set_failed_annotation("true".into()).await;
        Err(RestartError::NotReady { log, rollback }.into())
    }

    /// Whether a run has begun a restart, and has not seen it finish.
    pub(super) fn is_restarting(&self) -> bool {
        Path::new(MANIFEST_BACKUP).exists()
    }

    /// If an earlier run was interrupted during a restart, waits for that restart to finish. Never
    /// rolls back, because the operator may have made other changes in the meantime.
    pub(super) async fn resume_restart(&self, progress: &Progress) -> Result<(), Error> {
        if !self.is_restarting() {
            return Ok(());
        }
        if self.lacks_flags() {
            return write_etc_kubernetes::remove_manifest_backup();
        }
        if self.wait_for_restart(progress).await? {
            return Ok(());
        }
        Err(RestartError::NotReady {
            log: apiserver_log_tail(),
            rollback: Rollback::LeftToOperator,
        }
        .into())
    }

    /// Tries to create the Lease, and returns whether this node holds it.
    async fn acquire_lease(&self, node_name: &str) -> Result<bool, ApiError> {
        let lease = json!({
            "metadata": { "name": RESTART_LEASE, "annotations": { NODE_ANNOTATION: node_name } },
            "spec": { "holderIdentity": self.client.address },
        });
        match self.client.mutate(Method::POST, LEASES_PATH, &lease).await {
            Err(error) if error.status != Some(StatusCode::CONFLICT) => {
                Err(error.context(RESTART_LEASE))
            }
            _ => Ok(self.lease_holder().await?.is_some_and(|holder| self.is_holder(&holder))),
        }
    }

    async fn release_lease(&self) -> Result<(), ApiError> {
        self.send_lease_request(Method::DELETE, json!({})).await
    }

    /// Sets [`FAILED_ANNOTATION`] on the Lease, or removes the annotation if `value` is null.
    async fn set_failed_annotation(&self, value: Value) -> Result<(), ApiError> {
        let patch = json!({ "metadata": { "annotations": { FAILED_ANNOTATION: value } } });
        self.send_lease_request(Method::PATCH, patch).await
    }

    async fn send_lease_request(&self, method: Method, body: Value) -> Result<(), ApiError> {
        let result =
            self.client.mutate(method, &format!("{LEASES_PATH}/{RESTART_LEASE}"), &body).await;
        result.map_err(|error| error.context(RESTART_LEASE))
    }

    /// Waits for a new kube-apiserver process, and returns whether it became ready. The old process
    /// keeps responding for a few seconds, so the two are distinguished by their start times.
    async fn wait_for_restart(&self, progress: &Progress) -> Result<bool, Error> {
        progress.report(
            "kubelet is restarting kube-apiserver on this node, which takes about a minute",
        );
        // The backup was written just before the manifest, so its modification time is the time of
        // the edit.
        let edited_at = time_before_modification(MANIFEST_BACKUP)?;
        if !self.wait_until_ready(progress, |started| started >= edited_at).await {
            return Ok(false);
        }
        progress.report("kube-apiserver on this node is ready");
        write_etc_kubernetes::remove_manifest_backup()?;
        Ok(true)
    }

    /// Restores the old manifest, unless another program has changed the manifest since this
    /// command edited it.
    async fn roll_back(&self, progress: &Progress) -> Result<Rollback, Error> {
        if Manifest::read(MANIFEST).ok().flatten().as_ref() != Some(&self.desired) {
            return Ok(Rollback::ManifestChanged);
        }
        progress.report("kube-apiserver is not ready. Restoring the old manifest");
        let edited_at = time_before_modification(MANIFEST_BACKUP)?;
        write_etc_kubernetes::replace_manifest(&self.desired, &self.current)?;
        write_etc_kubernetes::remove_manifest_backup()?;

        // Accept any kube-apiserver process that was not started from the failed manifest. That
        // includes the original process, which never stopped if kubelet is down.
        let failed_period = edited_at..time_before_modification(MANIFEST)?;
        let is_ready =
            self.wait_until_ready(progress, |started| !failed_period.contains(&started)).await;
        Ok(if is_ready { Rollback::Succeeded } else { Rollback::StillNotReady })
    }

    /// Waits for a ready kube-apiserver whose start time (since the Unix epoch) satisfies
    /// `is_expected`. Returns `false` on timeout.
    async fn wait_until_ready(
        &self,
        progress: &Progress,
        is_expected: impl Fn(Duration) -> bool,
    ) -> bool {
        let _activity = progress.begin("Waiting for kube-apiserver on this node to become ready");
        let start = Instant::now();
        while start.elapsed() < START_TIMEOUT {
            if let Ok(server) = ApiServer::query(&self.client).await
                && server.start_time.is_some_and(&is_expected)
                && server.failed_checks.is_none()
            {
                return true;
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }
}

/// Returns a time (since the Unix epoch) shortly before the file at `path` was last modified. The
/// margin is needed because the result is compared with process start times, which are only
/// accurate to the second.
fn time_before_modification(path: &str) -> Result<Duration, Error> {
    let time = fs::metadata(path)
        .and_then(|metadata| metadata.modified())
        .map_err(control_plane::Error::at(path))?;
    Ok(time.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(POLL_INTERVAL))
}

/// Returns the last lines of the most recent kube-apiserver container log.
fn apiserver_log_tail() -> String {
    let logs = fs::read_dir("/var/log/containers").into_iter().flatten().flatten();
    let newest = logs
        .filter(|log| log.file_name().to_string_lossy().starts_with("kube-apiserver-"))
        .map(|log| log.path())
        .max_by_key(|log| log.metadata().map(|metadata| metadata.mtime()).ok());
    let bytes = newest.and_then(|path| fs::read(path).ok()).unwrap_or_default();
    let log = String::from_utf8_lossy(&bytes);

    let mut lines: Vec<_> = log.lines().rev().take(LOG_TAIL_LINES).collect();
    lines.reverse();
    if lines.is_empty() { "none; see `journalctl -u kubelet`".to_owned() } else { lines.join("\n") }
}
