//! Restarts the kube-apiserver of a kubeadm node with its new flags, and rolls back if it does not become ready.
//!
//! A Lease lets only one node restart at a time. It does not expire: after a failure or a power cut, no other node may
//! begin until the command has run on this one again.

use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::driver::POLL;
use super::guards::Refusal;
use super::manifest::{self, EditError};
use super::{Error, host};
use crate::control_plane::apiservers::ApiServer;
use crate::control_plane::kubernetes::{ApiError, Client, Kubernetes, text};
use crate::control_plane::manifest::Manifest;
use crate::control_plane::node::Node;
use crate::control_plane::paths::MANIFEST;
use crate::control_plane::progress::Progress;
use crate::control_plane::{self};
use crate::file::{self, Access};

pub(super) const LEASE: &str = "vault-kms-proxy-restart";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";

/// The annotations of the Lease: the name of the holder's node, and whether its restart has failed.
const NODE: &str = "vault-kms-proxy.io/node";
const FAILED: &str = "vault-kms-proxy.io/failed";

/// A copy of the old manifest, until kube-apiserver is ready with the new one. kubelet would start a copy in the
/// directory of the manifests.
const BACKUP: &str = "/etc/kubernetes/kube-apiserver.yaml.before-encryption";

/// How long kube-apiserver may take to become ready. kubelet needs up to 75 seconds to replace it.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// The static pod of this node's kube-apiserver.
#[derive(Debug)]
pub(super) struct StaticPod {
    pub(super) current: Manifest,
    /// The manifest with all flags and volumes.
    pub(super) wanted: Manifest,
    client: Client,
}

/// The holder of the Lease.
#[derive(Clone, Debug)]
pub(super) struct Turn {
    /// The address of its kube-apiserver.
    pub(super) address: String,
    pub(super) node: String,
    pub(super) has_failed: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RestartError {
    #[error("another program has changed {MANIFEST}. Run this command again")]
    ManifestChanged,
    #[error(
        "kube-apiserver was not ready after {} s. The end of its log:\n{log}\n{rollback}. Fix the \
         cause, and run this command on every node again",
        START_TIMEOUT.as_secs()
    )]
    NotReady { log: String, rollback: Rollback },
}

/// What happened after a failed restart.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum Rollback {
    #[error("It works again with its old manifest")]
    Succeeded,
    #[error("Its old manifest was restored, but it is still not ready")]
    StillNotReady,
    #[error(
        "Another program has changed {MANIFEST}, so it was not restored. The old one is {BACKUP}"
    )]
    ManifestChanged,
    #[error("An earlier run changed its manifest. To undo that, run `mv {BACKUP} {MANIFEST}`")]
    LeftToOperator,
}

// === impl StaticPod ===

impl StaticPod {
    /// `None` if kubeadm does not run kube-apiserver on this node.
    pub(super) fn try_new(node: &Node, kubernetes: &mut Kubernetes) -> Result<Option<Self>, Error> {
        let Some(current) = node.manifest.clone() else { return Ok(None) };
        let wanted = manifest::with_flags(&current, &node.file, &node.socket)?;
        let used = wanted.file().map_err(EditError::from)?;
        if let Some(other) = used.filter(|used| !file::is_same(used, &node.file)) {
            return Err(Refusal::OtherFile(other).into());
        }
        let address = node.apiserver_address().ok_or(EditError::NoAddress)?;
        Ok(Some(Self { current, wanted, client: kubernetes.client(&address.to_string())? }))
    }

    pub(super) fn lacks_flags(&self) -> bool {
        self.current != self.wanted
    }

    pub(super) fn holds(&self, turn: &Turn) -> bool {
        turn.address == self.client.address
    }

    /// The node that is restarting its kube-apiserver, or has failed to.
    pub(super) async fn turn(&self) -> Result<Option<Turn>, ApiError> {
        let lease = self.client.find(&format!("{LEASES}/{LEASE}")).await?;
        Ok(lease.map(|lease| Turn {
            address: text(&lease["spec"]["holderIdentity"]),
            node: text(&lease["metadata"]["annotations"][NODE]),
            has_failed: lease["metadata"]["annotations"][FAILED].is_string(),
        }))
    }

    /// Releases this node's Lease if the restart is over. Otherwise clears the mark of an earlier failure.
    pub(super) async fn update_own_turn(&self) -> Result<(), ApiError> {
        if self.lacks_flags() { self.mark_failed(Value::Null).await } else { self.release().await }
    }

    /// Takes the Lease, writes the new manifest, and waits until kube-apiserver is ready. Does nothing if another node
    /// gets the Lease first.
    pub(super) async fn restart(
        &mut self,
        node_name: &str,
        progress: Progress,
    ) -> Result<(), Error> {
        if !self.acquire(node_name).await? {
            return Ok(());
        }
        if Manifest::read(MANIFEST)?.as_ref() != Some(&self.current) {
            self.release().await?;
            return Err(RestartError::ManifestChanged.into());
        }
        file::replace(Path::new(BACKUP), self.current.text.as_bytes(), Access::PRIVATE)
            .map_err(control_plane::Error::at(BACKUP))?;
        replace_manifest(&self.current, &self.wanted)?;
        progress.report(format_args!("Added the encryption flags to {MANIFEST}"));
        if self.wait_for_restart(progress).await? {
            self.current = self.wanted.clone();
            return Ok(());
        }
        let log = host::last_log_lines();
        let rollback = self.roll_back(progress).await?;
        // The other nodes wait for the Lease in any case. The mark lets them report why.
        let _ = self.mark_failed("true".into()).await;
        Err(RestartError::NotReady { log, rollback }.into())
    }

    /// Waits for a restart during which an earlier run was stopped. It does not roll back, because a person may have
    /// changed anything since.
    pub(super) async fn resume_restart(&self, progress: Progress) -> Result<(), Error> {
        if !Path::new(BACKUP).exists() {
            return Ok(());
        }
        if self.lacks_flags() {
            return remove_backup();
        }
        if self.wait_for_restart(progress).await? {
            return Ok(());
        }
        Err(RestartError::NotReady {
            log: host::last_log_lines(),
            rollback: Rollback::LeftToOperator,
        }
        .into())
    }

    async fn acquire(&self, node_name: &str) -> Result<bool, ApiError> {
        let lease = json!({
            "metadata": { "name": LEASE, "annotations": { NODE: node_name } },
            "spec": { "holderIdentity": self.client.address },
        });
        match self.client.change(Method::POST, LEASES, &lease).await {
            Err(error) if error.status != Some(StatusCode::CONFLICT) => Err(error.about(LEASE)),
            _ => Ok(self.turn().await?.is_some_and(|turn| self.holds(&turn))),
        }
    }

    async fn release(&self) -> Result<(), ApiError> {
        self.change_lease(Method::DELETE, json!({})).await
    }

    async fn mark_failed(&self, value: Value) -> Result<(), ApiError> {
        let patch = json!({ "metadata": { "annotations": { FAILED: value } } });
        self.change_lease(Method::PATCH, patch).await
    }

    async fn change_lease(&self, method: Method, body: Value) -> Result<(), ApiError> {
        let changed = self.client.change(method, &format!("{LEASES}/{LEASE}"), &body).await;
        changed.map_err(|error| error.about(LEASE))
    }

    /// Whether a new kube-apiserver becomes ready. The old process responds for some more seconds.
    async fn wait_for_restart(&self, progress: Progress) -> Result<bool, Error> {
        progress.report(
            "kubelet is restarting kube-apiserver on this node, which takes about a minute",
        );
        let edited = modified(BACKUP);
        if !self.wait_until_ready(|started| started >= edited).await {
            return Ok(false);
        }
        progress.report("kube-apiserver on this node is ready");
        remove_backup()?;
        Ok(true)
    }

    async fn roll_back(&self, progress: Progress) -> Result<Rollback, Error> {
        if Manifest::read(MANIFEST).ok().flatten().as_ref() != Some(&self.wanted) {
            return Ok(Rollback::ManifestChanged);
        }
        progress.report("kube-apiserver is not ready. Restoring its old manifest");
        let edited = modified(BACKUP);
        replace_manifest(&self.wanted, &self.current)?;
        remove_backup()?;
        // If kubelet is not working, the original process has never stopped.
        let failed_period = edited..modified(MANIFEST);
        Ok(match self.wait_until_ready(|started| !failed_period.contains(&started)).await {
            true => Rollback::Succeeded,
            false => Rollback::StillNotReady,
        })
    }

    /// Whether a kube-apiserver becomes ready whose start time, since 1970, `is_expected`.
    async fn wait_until_ready(&self, is_expected: impl Fn(Duration) -> bool) -> bool {
        let start = Instant::now();
        while start.elapsed() < START_TIMEOUT {
            if let Ok(server) = ApiServer::query(&self.client).await
                && server.started.is_some_and(&is_expected)
                && server.failed_checks.is_none()
            {
                return true;
            }
            sleep(POLL).await;
        }
        false
    }
}

/// When a file was written, since 1970. The result is a little early, because the start of a process is known only to
/// the second.
fn modified(path: &str) -> Duration {
    let time = fs::metadata(path).and_then(|metadata| metadata.modified()).unwrap_or(UNIX_EPOCH);
    time.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(POLL)
}

fn remove_backup() -> Result<(), Error> {
    Ok(fs::remove_file(BACKUP).map_err(control_plane::Error::at(BACKUP))?)
}

fn replace_manifest(old: &Manifest, new: &Manifest) -> Result<(), Error> {
    fs::metadata(MANIFEST)
        .and_then(|metadata| {
            file::replace(Path::new(MANIFEST), new.text.as_bytes(), Access::like(&metadata))
        })
        .map_err(control_plane::Error::at(MANIFEST))?;
    host::journal(MANIFEST, &old.text, &new.text);
    Ok(())
}
