//! A raft cluster of several Vault or OpenBao nodes with TLS.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::json;

use crate::admin::Admin;
use crate::config::{Config, add_outage_protection, grant, next_role};
use crate::node::Node;
use crate::tls::Authority;
use crate::{Context, DevNode, FaultProxy, Result, WAIT_TIMEOUT, eventually, install};

mod builder;

/// With this line in its configuration, a standby forwards Transit requests instead of serving
/// them.
const STANDBYS_FORWARD: &str = "disable_standby_reads = true\n";

pub use self::builder::ClusterBuilder;

/// A raft cluster on loopback, in a temporary directory. It is killed when dropped, and
/// also when the process that owns it is killed.
///
/// All methods take `&self`, so that the tests of one binary can share a cluster in a
/// `tokio::sync::OnceCell`: three nodes take several seconds to start.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
    authority: Arc<Authority>,
    admin: Admin,
    ca: PathBuf,
    root_token: String,
    replication_proxy: Option<FaultProxy>,
    // Keep this field last, so that the directory is removed after the processes have ended.
    directory: tempfile::TempDir,
}

// === impl Cluster ===

impl Cluster {
    /// Starts three nodes with fast elections and an audit log.
    pub async fn start() -> Result<Self> {
        Self::builder().start().await
    }

    /// Returns a builder with more options.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder {
            nodes: 3,
            multiplier: 1,
            audit: true,
            replication_proxy: false,
            program: install::server,
            time_zone: None,
            storage: builder::Storage::Raft,
        }
    }

    /// Uses `mount` instead of `transit` for all keys and policies.
    #[must_use]
    pub fn with_transit_mount(self, mount: &str) -> Self {
        Self { admin: self.admin.transit(mount), ..self }
    }

    /// Starts a separate single-node cluster, and restores a snapshot of this cluster into it.
    pub async fn copy(&self) -> Result<Self> {
        let snapshot = self.admin.snapshot().await?;
        let mut copy = Self::builder().nodes(1).start().await?;
        copy.admin.restore_snapshot(snapshot).await?;
        copy.nodes[0].wait_sealed().await?; // its keys differ
        copy.root_token.clone_from(&self.root_token);
        copy.admin = copy.admin.with_token(&self.root_token);
        copy.nodes[0].set_root_token(&self.root_token);
        copy.nodes[0].set_unseal_key(&self.nodes[0].unseal_key());
        copy.heal().await?;
        Ok(copy)
    }

    async fn join_all(&self) -> Result {
        if self.nodes.len() == 1 {
            return Ok(());
        }
        let settings = json!({ "server_stabilization_time": "1s" });
        let path = "sys/storage/raft/autopilot/configuration";
        self.admin.write(path, settings).await?;
        for node in &self.nodes[1..] {
            node.start_sealed().await?;
        }
        // A node joins the cluster when it gets the unseal key; all nodes join at the same time.
        for node in &self.nodes[1..] {
            let what = format!("{} accepts the unseal key", node.name());
            eventually(&what, WAIT_TIMEOUT, || async { node.submit_unseal_key().await.map(Some) })
                .await?;
        }
        for node in &self.nodes[1..] {
            node.wait_unsealed().await?;
        }
        self.wait_voters(self.nodes.len()).await
    }

    /// Waits until the raft cluster has `voters` voters.
    pub async fn wait_voters(&self, voters: usize) -> Result {
        eventually(&format!("the cluster has {voters} voters"), WAIT_TIMEOUT, || async {
            let response = self.admin.read("sys/storage/raft/configuration").await?;
            let servers = response["data"]["config"]["servers"].as_array();
            let now = servers.into_iter().flatten().filter(|s| s["voter"] == true).count();
            Ok((now == voters).then_some(()))
        })
        .await
    }

    /// All nodes of the cluster.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The node with this index.
    ///
    /// # Panics
    /// Panics if `index` is out of range.
    pub fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    /// The base URLs of the nodes.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address().to_owned()).collect()
    }

    /// The index of the active node, if there is one.
    pub async fn leader_index(&self) -> Option<usize> {
        for (index, node) in self.nodes.iter().enumerate() {
            if node.is_leader().await {
                return Some(index);
            }
        }
        None
    }

    /// Returns the active node. Waits while a leader election is in progress.
    pub async fn leader(&self) -> Result<&Node> {
        eventually("the cluster has an active node", WAIT_TIMEOUT, || async {
            Ok(self.leader_index().await.map(|index| &self.nodes[index]))
        })
        .await
    }

    /// Returns a standby node.
    pub async fn standby(&self) -> Result<&Node> {
        eventually("the cluster has a standby", WAIT_TIMEOUT, || async {
            for node in &self.nodes {
                if node.status().await.is_ok_and(|status| status == 429) {
                    return Ok(Some(node));
                }
            }
            Ok(None)
        })
        .await
    }

    /// Stops raft replication to the last node, and returns that node. It remains a standby that
    /// serves requests from its outdated data, and it can still forward requests to the active
    /// node.
    ///
    /// # Errors
    /// Fails if the cluster was started without [`ClusterBuilder::replication_proxy`].
    pub fn stop_replication(&self) -> Result<&Node> {
        self.replication_proxy
            .as_ref()
            .context("the cluster has no replication proxy")?
            .blackhole();
        self.nodes.last().context("the cluster has no node")
    }

    /// Restarts, resumes or unseals every node that needs it, and waits until one node is active
    /// and all others are standbys. Tests that share a cluster call this first.
    pub async fn heal(&self) -> Result {
        for node in &self.nodes {
            if node.has_exited() {
                node.start().await?;
            } else {
                node.resume()?;
            }
        }
        eventually("every node is active or standby", WAIT_TIMEOUT, || async {
            let mut active = 0;
            for node in &self.nodes {
                match node.status().await? {
                    200 => active += 1,
                    429 => {}
                    503 => return node.submit_unseal_key().await.map(|()| None), // sealed
                    _ => return Ok(None),
                }
            }
            Ok((active == 1).then_some(()))
        })
        .await
    }

    /// An API client with the root token, which sends its requests to the active node.
    pub fn admin(&self) -> &Admin {
        &self.admin
    }

    /// Returns a command with the environment of an administrator of this cluster. `VAULT` names
    /// the CLI.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Result<tokio::process::Command> {
        let mut command = tokio::process::Command::new(program);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("HOME", self.directory()).env("VAULT", crate::install::server()?);
        command.env("VAULT_ADDR", self.node(0).address()).env("VAULT_CACERT", self.ca_file());
        command.env("VAULT_TOKEN", self.root_token()).kill_on_drop(true);
        Ok(command)
    }

    /// The root token.
    pub fn root_token(&self) -> &str {
        &self.root_token
    }

    /// The only unseal key.
    pub fn unseal_key(&self) -> String {
        self.nodes[0].unseal_key().clone()
    }

    /// A file (0600) with the root token.
    pub fn root_token_file(&self) -> PathBuf {
        self.directory.path().join("root-token")
    }

    /// The authority that signed the certificates of the nodes.
    pub fn ca(&self) -> &Authority {
        &self.authority
    }

    /// Starts an unrelated, empty Vault that the clients of this cluster trust, like a node that
    /// was wiped and then initialized instead of joined.
    pub async fn start_rebuilt_node(&self) -> Result<DevNode> {
        DevNode::start_on_free_ports("", None, &self.authority).await
    }

    /// The file with the CA certificate that signed the certificates of the nodes.
    pub fn ca_file(&self) -> &Path {
        &self.ca
    }

    /// The cluster's temporary directory; tests may put files there.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Replaces the certificate of all nodes.
    pub fn replace_certificate(&self, identity: &crate::Identity) -> Result {
        identity.write(self.directory.path(), "server")?;
        self.nodes.iter().try_for_each(Node::sighup)
    }

    /// Sets whether standbys serve Transit requests or forward them to the active node. Restarts
    /// all nodes if that changes their configuration.
    pub async fn serve_on_standbys(&self, serve: bool) -> Result {
        if install::is_vault()? {
            return Ok(()); // its standbys always forward
        }
        let mut changed = Vec::new();
        for node in &self.nodes {
            if node.configure(STANDBYS_FORWARD, !serve)? {
                node.kill();
                changed.push(node);
            }
        }
        // Start all nodes before waiting for any: without a quorum no node becomes active.
        for node in &changed {
            node.start_sealed().await?;
            node.submit_unseal_key().await?;
        }
        self.heal().await
    }

    /// Replaces the certificate of one node. The other nodes load the same file when they start or
    /// get SIGHUP, so restore a valid certificate before touching them.
    pub async fn replace_certificate_of(&self, node: &Node, authority: &Authority) -> Result {
        authority.server()?.write(self.directory.path(), "server")?;
        node.sighup()?;
        node.wait_trusted_by(authority).await
    }

    /// Mounts Transit, creates the keys, and waits until every running node has them.
    pub async fn create_keys(&self, keys: &[&str]) -> Result {
        self.admin.mount_transit().await?;
        for key in keys {
            self.admin.create_key(key).await?;
            self.wait_version(key, 1).await?;
        }
        Ok(())
    }

    /// Rotates a key, waits until every running node has the new version, and returns its number.
    pub async fn rotate(&self, key: &str) -> Result<u32> {
        self.admin.rotate(key).await?;
        let version = self.admin.key(key).await?.latest_version;
        self.wait_version(key, version).await?;
        Ok(version)
    }

    /// Waits until every running node has this key version. A standby lags behind the active node
    /// and rejects versions that it does not have yet.
    pub async fn wait_version(&self, key: &str, version: u32) -> Result {
        for node in self.nodes.iter().filter(|node| !node.has_exited()) {
            let what = format!("{} has version {version} of {key}", node.name());
            eventually(&what, WAIT_TIMEOUT, || async {
                let known = node.admin().transit(self.admin.mount()).key(key).await?.latest_version;
                Ok((known >= version).then_some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Returns a daemon configuration for these keys and all addresses. It has its own AppRole with
    /// the minimal policy, and `rotation: {refresh: 1s, activationDelay: 2s}`.
    pub async fn config(&self, keys: &[&str]) -> Result<Config> {
        let role = next_role();
        let addresses = self.addresses();
        grant(&self.admin, &role, &addresses, &self.ca, self.directory.path(), keys).await
    }

    /// Like [`Cluster::config`], with outage protection and the policy rule that it needs.
    pub async fn config_with_outage_protection(&self, keys: &[&str]) -> Result<Config> {
        let role = next_role();
        let addresses = self.addresses();
        let config =
            grant(&self.admin, &role, &addresses, &self.ca, self.directory(), keys).await?;
        add_outage_protection(&self.admin, &role, keys, config).await
    }

    /// The number of requests whose path starts with `path`, summed over all nodes.
    pub fn count_requests(&self, path: &str) -> usize {
        self.nodes.iter().map(|node| node.count_requests(path)).sum()
    }
}
