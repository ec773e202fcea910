//! The servers of a sequence, and the faults that can be injected into them.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use serde_json::json;

use super::NODES;
use super::host::{ENCRYPTION_CONFIG, Host, OTHER_SOCKET, SOCKET, STATE_KEY};
use super::layout::Layout;
use crate::apiserver::sample;
use crate::{
    Context, DevNode, Etcd, FaultProxy, Kms, Kubernetes, OtherPlugin, Result, WAIT_TIMEOUT,
    encryption_config, eventually,
};

/// The Transit keys of the daemon and of the other plugin.
const KEY: &str = "kube";
const OTHER_KEY: &str = "other";

/// The timeout for a kube-apiserver to become ready. After it has failed to list a resource, its
/// cache and its informer each back off for up to a minute.
const READY_TIMEOUT: Duration = Duration::from_secs(180);

/// Saves CPU time. These histograms make up most of `/metrics`, which the commands poll.
const DISABLE_HISTOGRAMS: &str = "--disabled-metrics=apiserver_request_duration_seconds,\
    apiserver_request_sli_duration_seconds,apiserver_request_body_size_bytes,\
    apiserver_response_sizes,apiserver_watch_cache_read_wait_seconds,\
    apiserver_watch_list_duration_seconds,etcd_request_duration_seconds,\
    workqueue_work_duration_seconds,workqueue_queue_duration_seconds,\
    apiserver_watch_events_sizes,apiserver_admission_controller_admission_duration_seconds";

/// Vault, etcd, and two control plane nodes.
pub(super) struct Site {
    pub(super) layout: Layout,
    pub(super) binary: PathBuf,
    pub(super) kubernetes: Kubernetes,
    pub(super) hosts: Vec<Host>,
    /// The etcd member that kube-apiserver lists.
    pub(super) etcd: Etcd,
    other_members: Vec<Etcd>,
    /// The index in `other_members` of the member that is down.
    stopped_member: Option<usize>,
    /// The key ID with which the daemons encrypt.
    pub(super) key_id: String,
    /// The key IDs of the versions that Vault still has.
    pub(super) intact_key_ids: BTreeSet<String>,
    /// Whether the key ID has changed since the last [`Site::reload`].
    pub(super) has_unnoticed_key: bool,
    pub(super) is_vault_down: bool,
    /// The manifest from which each kube-apiserver was started.
    running_manifests: RefCell<[String; 2]>,
    /// The EncryptionConfiguration that each kube-apiserver was last seen to use.
    loaded_files: RefCell<[String; 2]>,
    bao: DevNode,
    /// The daemons' connection to Vault.
    proxy: FaultProxy,
    _other_plugins: Vec<OtherPlugin>,
}

// === impl Site ===

impl Site {
    /// Starts all servers. If the layout has older objects, nothing is encrypted yet.
    pub(super) async fn start(binary: &Path, layout: Layout) -> Result<Self> {
        let mut other_members = Etcd::start_cluster(&layout.etcd_options()).await?;
        let etcd = other_members.remove(0);
        let bao = DevNode::start().await?;
        bao.create_keys(&[KEY, OTHER_KEY]).await?;
        let proxy = FaultProxy::start(bao.address()).await?;
        let rotation = json!({ "refresh": "2s", "activationDelay": "4s" });
        let granted = if layout.has_outage_protection {
            let outage = json!({ "enabled": true, "stateKeyFile": STATE_KEY });
            bao.config_with_outage_protection(&[KEY]).await?.with("outage", outage)
        } else {
            bao.config(&[KEY]).await?
        };
        let config = granted.addresses(&[proxy.https()]).with("rotation", rotation);

        let prefix_flag = format!("--etcd-prefix={}", layout.etcd_prefix);
        let mut flags = vec![DISABLE_HISTOGRAMS];
        flags.extend((layout.etcd_prefix != "/registry").then_some(prefix_flag.as_str()));
        let kubernetes = Kubernetes::stopped(&etcd, NODES.len(), &flags)?;
        let file = match layout.has_older_objects {
            true => encryption_config("secrets: PLAIN", Path::new(SOCKET)),
            false => layout.encryption_config(),
        };

        let mut hosts = Vec::new();
        let mut other_plugins = Vec::new();
        for node in NODES {
            let mut host = Host::create(node, layout.is_kubeadm, &kubernetes, config.clone())?;
            host.write(ENCRYPTION_CONFIG, &file)?;
            host.start_daemon(binary).await?;
            other_plugins.push(OtherPlugin::start(
                bao.admin(),
                OTHER_KEY,
                &host.path(OTHER_SOCKET),
            )?);
            hosts.push(host);
        }
        let mut site = Self {
            layout,
            binary: binary.to_owned(),
            kubernetes,
            hosts,
            etcd,
            other_members,
            stopped_member: None,
            key_id: String::new(),
            intact_key_ids: BTreeSet::new(),
            has_unnoticed_key: false,
            is_vault_down: false,
            running_manifests: RefCell::default(),
            loaded_files: RefCell::default(),
            bao,
            proxy,
            _other_plugins: other_plugins,
        };
        site.wait_for_next_key_id().await?;
        site.add_neighbor().await?;
        // A kube-apiserver can exit if it starts while another one initializes the cluster.
        site.restart_apiserver(0)?;
        site.wait_for_path(0, "/readyz").await?;
        site.kubernetes.wait_listed(1).await?;
        site.apply_manifests()?;
        site.wait_ready().await?;
        Ok(site)
    }

    /// Stores the objects of another cluster, which uses the same names but its own key.
    async fn add_neighbor(&self) -> Result {
        let Some(prefix) = &self.layout.neighbor else { return Ok(()) };
        let encrypted =
            sample::v2(&[1; 100], "next-door:v1:0123456789abcdef", b"next-door:v1:AAAA".to_vec());
        let objects = [
            (format!("{prefix}/namespaces/default"), b"k8s\0".to_vec()),
            (format!("{prefix}/secrets/default/object-1"), b"k8s\0".to_vec()),
            (format!("{prefix}/secrets/default/next-door"), encrypted),
        ];
        self.etcd.client().put_all(&objects).await
    }

    // --- etcd

    /// The etcd members that are running, each with its index.
    pub(super) fn members(&self) -> impl Iterator<Item = (usize, &Etcd)> {
        let stopped = self.stopped_member.map(|index| index + 1);
        let members = std::iter::once(&self.etcd).chain(&self.other_members).enumerate();
        members.filter(move |(index, _)| Some(*index) != stopped)
    }

    /// Kills a follower. During an election, writes would fail through no fault of a command.
    pub(super) async fn stop_member(&mut self) -> Result {
        let is_first_leader = self.other_members[0].metric("etcd_server_is_leader").await? > 0.0;
        let follower = usize::from(is_first_leader);
        self.other_members[follower].kill();
        self.stopped_member = Some(follower);
        Ok(())
    }

    pub(super) async fn start_member(&mut self) -> Result {
        let stopped = self.stopped_member.take().context("no member is down")?;
        self.other_members[stopped].restart().await
    }

    /// Compacts etcd, which kube-apiserver does only every five minutes.
    pub(super) async fn compact(&self) -> Result {
        let revision = self.etcd.client().revision().await?;
        match self.etcd.client().compact(revision).await {
            Err(error) if error.to_string().contains("has been compacted") => Ok(()),
            result => result,
        }
    }

    // --- kube-apiserver

    /// Restarts each kube-apiserver whose manifest has changed, in place of kubelet.
    pub(super) fn apply_manifests(&self) -> Result {
        for node in NODES {
            if self.hosts[node].manifest()? != self.running_manifests.borrow()[node] {
                self.restart_apiserver(node)?;
            }
        }
        Ok(())
    }

    /// Restarts a kube-apiserver without waiting for it.
    pub(super) fn restart_apiserver(&self, node: usize) -> Result {
        let host = &self.hosts[node];
        let manifest = host.manifest()?;
        self.kubernetes.spawn_command(node, host.apiserver_command(&manifest)?)?;
        self.running_manifests.borrow_mut()[node] = manifest;
        Ok(())
    }

    /// Waits until every kube-apiserver is ready, which requires that it can read all Secrets.
    pub(super) async fn wait_ready(&self) -> Result {
        for node in NODES {
            self.wait_for_path(node, "/readyz").await?;
        }
        Ok(())
    }

    /// Waits until a kube-apiserver serves `path`.
    pub(super) async fn wait_for_path(&self, node: usize, path: &str) -> Result {
        let poll = || async { self.kubernetes.get(node, path).await.map(|_| Some(())) };
        eventually(&format!("node-{node} serves {path}"), READY_TIMEOUT, poll).await
    }

    /// Waits until every kube-apiserver runs with the manifest and the EncryptionConfiguration on its
    /// node. During an outage, a kube-apiserver may reject a new file and keep the old one.
    pub(super) async fn settle(&self) -> Result {
        self.apply_manifests()?;
        for node in NODES {
            self.wait_for_path(node, "/livez/poststarthook/start-apiextensions-controllers")
                .await?;
            if !self.has_outage() {
                self.wait_until_loaded(node).await?;
            }
        }
        Ok(())
    }

    async fn wait_until_loaded(&self, node: usize) -> Result {
        let Some(text) = self.hosts[node].file_in_use()? else { return Ok(()) };
        if self.loaded_files.borrow()[node] == text || !self.hosts[node].reloads_automatically()? {
            return Ok(());
        }
        let sum = digest(&SHA256, text.as_bytes());
        let hash: String = sum.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let what = format!("node-{node} accepts its EncryptionConfiguration");
        eventually(&what, WAIT_TIMEOUT, || async {
            let metrics = self.kubernetes.get(node, "/metrics").await?;
            Ok(metrics.as_str().context("no metrics")?.contains(&hash).then_some(()))
        })
        .await?;
        self.loaded_files.borrow_mut()[node] = text;
        Ok(())
    }

    /// Gives every node this EncryptionConfiguration.
    pub(super) async fn install_file(&self, text: &str) -> Result {
        self.hosts.iter().try_for_each(|host| host.write(ENCRYPTION_CONFIG, text))?;
        self.settle().await
    }

    /// Makes every kube-apiserver reload its EncryptionConfiguration, which ends up unchanged. Each
    /// then fetches the current key ID, and drops its cached DEKs but not its cached objects.
    pub(super) async fn reload(&mut self) -> Result {
        self.has_unnoticed_key = false;
        for (node, host) in self.hosts.iter().enumerate() {
            let original = host.read(ENCRYPTION_CONFIG)?;
            for text in [format!("{original}\n"), original] {
                host.write(ENCRYPTION_CONFIG, &text)?;
                self.wait_until_loaded(node).await?;
            }
        }
        Ok(())
    }

    // --- outages

    /// Whether Vault or a daemon is down.
    pub(super) fn has_outage(&self) -> bool {
        self.is_vault_down || self.hosts.iter().any(|host| host.daemon.is_none())
    }

    pub(super) async fn stop_vault(&mut self) -> Result {
        self.is_vault_down = true;
        self.proxy.refuse().await
    }

    pub(super) async fn end_outage(&mut self) -> Result {
        self.is_vault_down = false;
        self.proxy.heal().await?;
        for host in &mut self.hosts {
            host.start_daemon(&self.binary).await?;
        }
        self.reload().await
    }

    // --- the Transit key

    /// Rotates the key, and waits until the daemons encrypt with the new version.
    pub(super) async fn rotate(&mut self) -> Result {
        self.bao.admin().rotate(KEY).await?;
        self.wait_for_next_key_id().await
    }

    /// Deletes every version of the key except the latest.
    pub(super) async fn trim_key(&mut self) -> Result {
        let admin = self.bao.admin();
        let latest = admin.key(KEY).await?.latest_version;
        admin.set_min_encryption_version(KEY, latest).await?;
        admin.set_min_decryption_version(KEY, latest).await?;
        let path = format!("{}/keys/{KEY}/trim", admin.mount());
        admin.write(&path, json!({ "min_available_version": latest })).await?;
        self.intact_key_ids = [self.key_id.clone()].into();
        Ok(())
    }

    pub(super) async fn back_up_key(&self) -> Result<String> {
        let settings = json!({ "exportable": true, "allow_plaintext_backup": true });
        self.bao.admin().configure_key(KEY, settings).await?;
        self.bao.admin().backup(KEY).await
    }

    /// Restores a backup from before the last rotation, and waits until the daemons have noticed.
    pub(super) async fn restore_key(&mut self, backup: &str) -> Result {
        self.bao.admin().restore(KEY, backup).await?;
        self.intact_key_ids.remove(&self.key_id);
        self.wait_for_next_key_id().await
    }

    async fn wait_for_next_key_id(&mut self) -> Result {
        let previous = self.key_id.clone();
        self.has_unnoticed_key = !previous.is_empty();
        for host in &self.hosts {
            let plugin = Kms::new(host.path(SOCKET)).v2();
            plugin.wait_key_id_change(&previous, WAIT_TIMEOUT).await?;
            self.key_id = plugin.wait_ok(WAIT_TIMEOUT).await?.key_id;
        }
        self.intact_key_ids.insert(self.key_id.clone());
        Ok(())
    }
}
