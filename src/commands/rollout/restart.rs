//! Restarts kube-apiserver on a kubeadm node with the [encryption flags](super). If kube-apiserver
//! does not become ready, restores the old manifest.
//!
//! A Kubernetes Lease, the *restart Lease*, ensures that only one node restarts its kube-apiserver
//! at a time. The Lease never expires: after a failed restart or a power outage, the other nodes
//! wait until the operator reruns the command on the node that holds the Lease.

use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::driver::POLL_INTERVAL;
use super::guards::Refusal;
use super::manifest::{self, EditError};
use super::{Error, host};
use crate::commands::control_plane::apiservers::ApiServer;
use crate::commands::control_plane::kubernetes::objects::Lease;
use crate::commands::control_plane::kubernetes::{ApiError, Client, Kubernetes};
use crate::commands::control_plane::manifest::Manifest;
use crate::commands::control_plane::node::Node;
use crate::commands::control_plane::paths::MANIFEST;
use crate::commands::control_plane::progress::Progress;
use crate::commands::control_plane::{self};
use crate::file::{self, Access};

/// The name of the restart Lease in `kube-system`.
pub(super) const LEASE: &str = "vault-kms-proxy-restart";
const LEASES_PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";

/// The Lease annotation that contains the holder's node name.
const NODE_ANNOTATION: &str = "vault-kms-proxy.io/node";

/// The Lease annotation that is set if the holder's restart failed.
const FAILED_ANNOTATION: &str = "vault-kms-proxy.io/failed";

/// Where the old manifest is backed up until kube-apiserver is ready with the new one. The backup
/// must be outside the static pod directory, or kubelet would run it too.
const BACKUP_PATH: &str = "/etc/kubernetes/kube-apiserver.yaml.before-encryption";

/// How long to wait for kube-apiserver to become ready. kubelet can take up to 75 seconds to
/// replace the pod.
const START_TIMEOUT: Duration = Duration::from_secs(180);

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

/// The node that holds the restart Lease.
#[derive(Clone, Debug)]
pub(super) struct LeaseHolder {
    /// The address of the node's kube-apiserver.
    pub(super) address: String,
    pub(super) node: String,
    /// Whether the node's restart failed.
    pub(super) has_failed: bool,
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
         saved in {BACKUP_PATH}"
    )]
    ManifestChanged,
    #[error(
        "An earlier run changed the manifest. To undo that change, run \
         `mv {BACKUP_PATH} {MANIFEST}`"
    )]
    LeftToOperator,
}

// === impl StaticPod ===

impl StaticPod {
    /// Computes the desired manifest. Returns `None` if kube-apiserver on this node is not a
    /// kubeadm static pod.
    pub(super) fn try_new(node: &Node, kubernetes: &mut Kubernetes) -> Result<Option<Self>, Error> {
        let Some(current) = node.manifest.clone() else { return Ok(None) };
        let desired = manifest::with_flags(&current, &node.file, &node.socket)?;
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
        let lease = self.client.find(&format!("{LEASES_PATH}/{LEASE}")).await?;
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

        file::replace(Path::new(BACKUP_PATH), &self.current.bytes, Access::PRIVATE)
            .map_err(control_plane::Error::at(BACKUP_PATH))?;
        replace_manifest(&self.current, &self.desired)?;
        progress.report(format_args!("Added the encryption flags to {MANIFEST}"));
        if self.wait_for_restart(progress).await? {
            self.current = self.desired.clone();
            return Ok(());
        }

        let log = host::apiserver_log_tail();
        let rollback = self.roll_back(progress).await?;
        // Ignore errors. The other nodes wait for the Lease either way, and the annotation only
        // helps them report why they are waiting.
        let _ = self.set_failed_annotation("true".into()).await;
        Err(RestartError::NotReady { log, rollback }.into())
    }

    /// Whether a run has begun a restart, and has not seen it finish.
    pub(super) fn is_restarting(&self) -> bool {
        Path::new(BACKUP_PATH).exists()
    }

    /// If an earlier run was interrupted during a restart, waits for that restart to finish. Never
    /// rolls back, because the operator may have made other changes in the meantime.
    pub(super) async fn resume_restart(&self, progress: &Progress) -> Result<(), Error> {
        if !self.is_restarting() {
            return Ok(());
        }
        if self.lacks_flags() {
            return remove_backup();
        }
        if self.wait_for_restart(progress).await? {
            return Ok(());
        }
        Err(RestartError::NotReady {
            log: host::apiserver_log_tail(),
            rollback: Rollback::LeftToOperator,
        }
        .into())
    }

    /// Tries to create the Lease, and returns whether this node holds it.
    async fn acquire_lease(&self, node_name: &str) -> Result<bool, ApiError> {
        let lease = json!({
            "metadata": { "name": LEASE, "annotations": { NODE_ANNOTATION: node_name } },
            "spec": { "holderIdentity": self.client.address },
        });
        match self.client.mutate(Method::POST, LEASES_PATH, &lease).await {
            Err(error) if error.status != Some(StatusCode::CONFLICT) => Err(error.context(LEASE)),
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
        let result = self.client.mutate(method, &format!("{LEASES_PATH}/{LEASE}"), &body).await;
        result.map_err(|error| error.context(LEASE))
    }

    /// Waits for a new kube-apiserver process, and returns whether it became ready. The old process
    /// keeps responding for a few seconds, so the two are distinguished by their start times.
    async fn wait_for_restart(&self, progress: &Progress) -> Result<bool, Error> {
        progress.report(
            "kubelet is restarting kube-apiserver on this node, which takes about a minute",
        );
        // The backup was written just before the manifest, so its modification time is the time of
        // the edit.
        let edited_at = time_before_modification(BACKUP_PATH)?;
        if !self.wait_until_ready(progress, |started| started >= edited_at).await {
            return Ok(false);
        }
        progress.report("kube-apiserver on this node is ready");
        remove_backup()?;
        Ok(true)
    }

    /// Restores the old manifest, unless another program has changed the manifest since this
    /// command edited it.
    async fn roll_back(&self, progress: &Progress) -> Result<Rollback, Error> {
        if Manifest::read(MANIFEST).ok().flatten().as_ref() != Some(&self.desired) {
            return Ok(Rollback::ManifestChanged);
        }
        progress.report("kube-apiserver is not ready. Restoring the old manifest");
        let edited_at = time_before_modification(BACKUP_PATH)?;
        replace_manifest(&self.desired, &self.current)?;
        remove_backup()?;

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

fn remove_backup() -> Result<(), Error> {
    Ok(fs::remove_file(BACKUP_PATH).map_err(control_plane::Error::at(BACKUP_PATH))?)
}

fn replace_manifest(old: &Manifest, new: &Manifest) -> Result<(), Error> {
    fs::metadata(MANIFEST)
        .and_then(|metadata| {
            file::replace(Path::new(MANIFEST), &new.bytes, Access::from_metadata(&metadata))
        })
        .map_err(control_plane::Error::at(MANIFEST))?;
    host::log_change(MANIFEST, &old.bytes, &new.bytes);
    Ok(())
}
