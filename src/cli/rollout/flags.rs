//! Gives the kube-apiserver of a kubeadm node its flags, and stores them in the configuration of kubeadm.
//!
//! A Lease lets only one node restart at a time. It does not expire: after a failure or a power cut, no other node
//! may begin until the command has run on this one again.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{POLL, node};
use crate::cli::reencrypt::Timeline;
use crate::cli::{MANIFEST, read_manifest};
use crate::cluster::kubernetes::{Kubernetes, Server};
use crate::file::{self, Access};
use crate::rollout::kubeadm;
use crate::rollout::manifest::{Manifest, to_yaml};

/// A copy of the old manifest, until kube-apiserver is ready with the new one. kubelet would start a copy in the folder
/// of the manifests.
const BACKUP: &str = "/etc/kubernetes/kube-apiserver.yaml.before-rollout";

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
const LEASE: &str = "vault-kms-proxy-rollout";

/// The annotation of the Lease after kube-apiserver did not start with its flags.
const FAILED: &str = "vault-kms-proxy.io/failed";

const KUBEADM_CONFIG: &str = "/api/v1/namespaces/kube-system/configmaps/kubeadm-config";

/// The annotation of kubeadm's ConfigMap with the names of the flags and volumes that `rollout` has added.
const ADDED: &str = "vault-kms-proxy.io/added";

/// How long kube-apiserver may need to become ready. kubelet needs up to 75 seconds to replace it.
const START: Duration = Duration::from_secs(180);

/// The first release of Kubernetes 1 that shows which file it uses.
const MIN_MINOR: u32 = 34;

/// What to do if this module cannot help.
const BY_HAND: &str = "`rollout --print` shows the lines to add by hand; then use --no-flags";

/// The manifest of this node.
pub(super) struct Flags {
    pub(super) present: Manifest,
    /// With all lines.
    pub(super) next: Manifest,
    /// The kube-apiserver of this node.
    pub(super) server: Server,
    socket: PathBuf,
}

/// The node that holds the Lease.
pub(super) struct Turn {
    /// The address of its kube-apiserver.
    pub(super) holder: String,
    pub(super) has_failed: bool,
}

/// A change of kubeadm's ClusterConfiguration.
pub(super) struct KubeadmChange {
    pub(super) before: String,
    pub(super) after: String,
    patch: Value,
}

// === impl Flags ===

impl Flags {
    /// Reads the manifest. `None` if this is no node of kubeadm.
    ///
    /// # Errors
    /// When the lines for `file` and `socket` cannot be added.
    pub(super) fn read(
        kubernetes: &Kubernetes,
        file: &Path,
        socket: &Path,
    ) -> Result<Option<Self>, String> {
        let Some(present) = read_manifest(Path::new(MANIFEST))? else { return Ok(None) };
        let refuse = |why: &str| format!("{MANIFEST} cannot be changed: {why}. {BY_HAND}");
        let next = present.completed(file, socket).map_err(|why| refuse(&why))?;
        if let Some(used) = next.file()?.filter(|used| !file::is_same(used, file)) {
            return Err(format!("kube-apiserver uses {}; leave out --file", used.display()));
        }
        let address = present.address().ok_or_else(|| refuse("it has no --advertise-address"))?;
        let server = kubernetes.server(&address.to_string())?;
        Ok(Some(Self { present, next, server, socket: socket.to_owned() }))
    }

    pub(super) fn are_missing(&self) -> bool {
        self.present != self.next
    }

    /// Why this node should not begin, because the rollout could not be finished.
    ///
    /// # Errors
    /// When kube-apiserver does not answer.
    pub(super) async fn find_obstacle(&self, is_to_kms: bool) -> Result<Option<String>, String> {
        let version = self.server.find("/version").await?.unwrap_or_default();
        let minor = version["minor"].as_str().and_then(|it| it.trim_end_matches('+').parse().ok());
        if minor < Some(MIN_MINOR) {
            return Ok(Some(format!(
                "this needs Kubernetes 1.{MIN_MINOR}; before it, use `rollout --print`"
            )));
        }
        Ok(self.kubeadm_change(&self.kubeadm_config().await?, is_to_kms).err())
    }

    /// Which node restarts its kube-apiserver now, or has failed to.
    pub(super) async fn turn(&self) -> Result<Option<Turn>, String> {
        let lease = self.server.find(&format!("{LEASES}/{LEASE}")).await?;
        Ok(lease.map(|lease| Turn {
            holder: lease["spec"]["holderIdentity"].as_str().unwrap_or_default().to_owned(),
            has_failed: lease["metadata"]["annotations"][FAILED].is_string(),
        }))
    }

    /// Takes over the Lease that an earlier run on this node has left, or ends it if nothing is missing.
    pub(super) async fn resume_turn(&self) -> Result<(), String> {
        match self.are_missing() {
            true => self.mark(Value::Null).await,
            false => self.change_lease(Method::DELETE, json!({})).await,
        }
    }

    async fn mark(&self, failed: Value) -> Result<(), String> {
        let patch = json!({ "metadata": { "annotations": { FAILED: failed } } });
        self.change_lease(Method::PATCH, patch).await
    }

    async fn change_lease(&self, method: Method, body: Value) -> Result<(), String> {
        let changed = self.server.change(method, &format!("{LEASES}/{LEASE}"), &body).await;
        changed.map_err(|why| format!("the Lease {LEASE} cannot be changed: {why}"))
    }

    /// Takes the Lease, writes the new manifest, and waits until kube-apiserver works with it. Otherwise, puts the old
    /// one back. Does nothing if another node was faster.
    pub(super) async fn restart(&mut self, timeline: &Timeline) -> Result<(), String> {
        let holder = json!({ "holderIdentity": self.server.name });
        let lease = json!({ "metadata": { "name": LEASE }, "spec": holder });
        match self.server.change(Method::POST, LEASES, &lease).await {
            Err(failure) if failure.status != Some(StatusCode::CONFLICT) => {
                return Err(format!("the Lease {LEASE} cannot be created: {failure}"));
            }
            _ if self.turn().await?.is_none_or(|it| it.holder != self.server.name) => return Ok(()),
            _ => {}
        }
        if read_manifest(Path::new(MANIFEST))?.as_ref() != Some(&self.present) {
            self.change_lease(Method::DELETE, json!({})).await?;
            return Err(format!("another program has changed {MANIFEST}; run this command again"));
        }
        file::replace(Path::new(BACKUP), self.present.text.as_bytes(), Access::PRIVATE)
            .map_err(|error| format!("{BACKUP}: {error}"))?;
        replace_manifest(&self.present.text, &self.next.text, timeline)?;
        let Err(failure) = self.wait_for_restart(timeline).await else {
            self.present = self.next.clone();
            return Ok(());
        };

        let result = if read_manifest(Path::new(MANIFEST)).ok().flatten().as_ref()
            == Some(&self.next)
        {
            timeline.say("kube-apiserver is not ready, so its old manifest comes back");
            let since = changed(BACKUP);
            replace_manifest(&self.next.text, &self.present.text, timeline)?;
            remove_backup()?;
            // If kubelet does not work, the old process has never ended.
            let failed = since..changed(MANIFEST);
            match self.wait_until_ready(|started| !failed.contains(&started)).await {
                true => "It works again with its old manifest",
                false => "Its old manifest is back, but it is STILL NOT READY",
            }
        } else {
            &format!("Another program has changed {MANIFEST}, so it stays. The old one is {BACKUP}")
        };
        // The other nodes wait for the Lease in any case. This lets them say why.
        let _ = self.mark("true".into()).await;
        Err(format!(
            "{failure}\n{result}. Solve the cause, and run this command on every node again"
        ))
    }

    /// Waits for a restart during which an earlier run was stopped. It puts no manifest back, because a person may
    /// have done anything since.
    pub(super) async fn resume_restart(&self, timeline: &Timeline) -> Result<(), String> {
        match Path::new(BACKUP).exists() {
            false => Ok(()),
            true if self.are_missing() => remove_backup(),
            true => self.wait_for_restart(timeline).await.map_err(|failure| {
                format!("{failure}\nAn earlier run has changed its manifest. To undo that: mv {BACKUP} {MANIFEST}")
            }),
        }
    }

    async fn wait_for_restart(&self, timeline: &Timeline) -> Result<(), String> {
        timeline.say("kubelet restarts kube-apiserver, which takes about a minute");
        // The old process answers for some more seconds.
        let since = changed(BACKUP);
        if !self.wait_until_ready(|started| started >= since).await {
            let (seconds, log) = (START.as_secs(), node::last_log_lines());
            return Err(format!(
                "kube-apiserver was not ready after {seconds} s. Its last lines:\n{log}"
            ));
        }
        timeline.say("kube-apiserver is ready");
        remove_backup()
    }

    /// Whether a kube-apiserver becomes ready whose start time `is_right`.
    async fn wait_until_ready(&self, is_right: impl Fn(Duration) -> bool) -> bool {
        let start = Instant::now();
        while start.elapsed() < START {
            if self.server.started().await.is_some_and(&is_right)
                && self.server.readiness().await.is_ok()
            {
                return true;
            }
            sleep(POLL).await;
        }
        false
    }

    /// The ConfigMap of kubeadm. It is null if there is none.
    pub(super) async fn kubeadm_config(&self) -> Result<Value, String> {
        Ok(self.server.find(KUBEADM_CONFIG).await?.unwrap_or_default())
    }

    /// How `config_map` has to change so that it has the flags, or loses those that `rollout` has added.
    pub(super) fn kubeadm_change(
        &self,
        config_map: &Value,
        needs_flags: bool,
    ) -> Result<Option<KubeadmChange>, String> {
        let refuse = |why: &str| {
            format!("kubeadm's ClusterConfiguration cannot be changed: {why}. {BY_HAND}")
        };
        let added = config_map["metadata"]["annotations"][ADDED].as_str().unwrap_or_default();
        let mut added: Vec<_> = added.split_whitespace().map(str::to_owned).collect();
        if !needs_flags && added.is_empty() {
            return Ok(None);
        }
        let text = config_map["data"]["ClusterConfiguration"].as_str();
        let text =
            text.ok_or_else(|| refuse("there is no ConfigMap kube-system/kubeadm-config"))?;
        let before: Value =
            serde_saphyr::from_str(text).map_err(|_| refuse("it is not valid YAML"))?;
        let mut after = before.clone();
        match needs_flags {
            true => added.extend(
                kubeadm::add(&mut after, &self.next, &self.socket).map_err(|why| refuse(&why))?,
            ),
            false => kubeadm::remove(&mut after, &std::mem::take(&mut added)),
        }
        let (before, after) = (to_yaml(&before), to_yaml(&after));
        let patch = json!({
            "metadata": {
                "resourceVersion": config_map["metadata"]["resourceVersion"],
                "annotations": { ADDED: (!added.is_empty()).then(|| added.join(" ")) },
            },
            "data": { "ClusterConfiguration": after },
        });
        Ok((before != after).then_some(KubeadmChange { before, after, patch }))
    }

    /// Makes the change of [`Self::kubeadm_change`], unless another node was faster.
    pub(super) async fn update_kubeadm(
        &self,
        needs_flags: bool,
        timeline: &Timeline,
    ) -> Result<(), String> {
        let find = async || self.kubeadm_change(&self.kubeadm_config().await?, needs_flags);
        let Some(KubeadmChange { before, after, patch }) = find().await? else { return Ok(()) };
        match self.server.change(Method::PATCH, KUBEADM_CONFIG, &patch).await {
            Ok(()) => node::record("kubeadm's ClusterConfiguration", &before, &after, timeline),
            Err(_) if find().await?.is_none() => {}
            Err(why) => {
                return Err(format!("kubeadm's ClusterConfiguration was not changed: {why}"));
            }
        }
        Ok(())
    }
}

/// When a file was written, since 1970. It is a bit early, because the start of a process is known only to the
/// second.
fn changed(path: &str) -> Duration {
    let time = fs::metadata(path).and_then(|it| it.modified()).unwrap_or(UNIX_EPOCH);
    time.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(POLL)
}

fn remove_backup() -> Result<(), String> {
    fs::remove_file(BACKUP).map_err(|error| format!("{BACKUP}: {error}"))
}

fn replace_manifest(old: &str, new: &str, timeline: &Timeline) -> Result<(), String> {
    let write = || -> io::Result<()> {
        file::replace(Path::new(MANIFEST), new.as_bytes(), Access::like(&fs::metadata(MANIFEST)?))
    };
    write().map_err(|error| format!("{MANIFEST}: {error}"))?;
    node::record(MANIFEST, old, new, timeline);
    Ok(())
}

// === impl Turn ===

impl Turn {
    /// Why another node has to wait.
    pub(super) fn explain(&self) -> String {
        match self.has_failed {
            false => format!("{} gets its flags first, and holds the Lease {LEASE}", self.holder),
            true => format!(
                "{} did not start with its flags, so no other node begins; the command says why on that node. If \
                 that node is gone, run `kubectl -n kube-system delete lease {LEASE}`",
                self.holder
            ),
        }
    }
}
