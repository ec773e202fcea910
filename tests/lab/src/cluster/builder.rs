//! Options of a cluster, and the server configuration of each node.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Cluster;
use crate::admin::Admin;
use crate::dev::{ALLOW_AUDIT, enable_audit};
use crate::node::{Launch, Node};
use crate::process::storage_directory;
use crate::tls::Authority;
use crate::{FaultProxy, Postgres, Result, free_port, install};

/// Options for starting a cluster.
#[derive(Debug, Clone)]
pub struct ClusterBuilder {
    pub(super) nodes: usize,
    pub(super) multiplier: u32,
    pub(super) audit: bool,
    pub(super) replication_proxy: bool,
    pub(super) program: fn() -> Result<PathBuf>,
    pub(super) time_zone: Option<&'static str>,
    pub(super) storage: Storage,
}

/// The storage backend of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Storage {
    Raft,
    Postgres { url: String },
    File,
}

/// The ports for the traffic between nodes. They differ if a proxy is in front of the node.
struct ClusterPorts {
    listen: u16,
    advertised: u16,
}

// === impl ClusterBuilder ===

impl ClusterBuilder {
    /// Sets the number of nodes (default: 3).
    #[must_use]
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.nodes = nodes.max(1);
        self
    }

    /// Sets raft's `performance_multiplier`. With 1, the default here, an election takes about two
    /// seconds; Vault and OpenBao default to 5.
    #[must_use]
    pub fn performance_multiplier(mut self, multiplier: u32) -> Self {
        self.multiplier = multiplier;
        self
    }

    /// Enables the audit log (default), which [`Node::count_requests`] needs. Benches disable it.
    #[must_use]
    pub fn audit(mut self, audit: bool) -> Self {
        self.audit = audit;
        self
    }

    /// Routes the raft traffic to the last node through a fault proxy, for
    /// [`Cluster::stop_replication`].
    #[must_use]
    pub fn replication_proxy(mut self) -> Self {
        self.replication_proxy = true;
        self
    }

    /// Runs HashiCorp Vault, whichever server the environment selects.
    #[must_use]
    pub fn hashicorp_vault(self) -> Self {
        self.program(install::vault)
    }

    /// Runs the server binary that `find` returns (default: [`install::server`]).
    #[must_use]
    pub fn program(mut self, find: fn() -> Result<PathBuf>) -> Self {
        self.program = find;
        self
    }

    /// Runs the nodes in a time zone such as `Asia/Kolkata` (default: that of the host).
    #[must_use]
    pub fn time_zone(mut self, name: &'static str) -> Self {
        self.time_zone = Some(name);
        self
    }

    /// Stores the data in PostgreSQL instead of raft.
    #[must_use]
    pub fn postgres(mut self, postgres: &Postgres) -> Self {
        self.storage = Storage::Postgres { url: postgres.url() };
        self
    }

    /// Runs one node, which stores its data in `data` in [its directory](Node::directory). It runs
    /// in a user namespace, so that the permissions of those files apply.
    #[must_use]
    pub fn file_storage(mut self) -> Self {
        self.storage = Storage::File;
        self.nodes(1)
    }

    /// Starts the cluster and waits until all nodes have joined it.
    pub async fn start(self) -> Result<Cluster> {
        let mut tries = 3;
        loop {
            match self.try_start().await {
                Err(error) if tries > 1 && error.to_string().contains("address already in use") => {
                    tries -= 1;
                }
                result => return result,
            }
        }
    }

    async fn try_start(&self) -> Result<Cluster> {
        let program = tokio::task::spawn_blocking(self.program).await??;
        let directory = storage_directory("lab-cluster-")?;
        let authority = Arc::new(Authority::new("lab")?);
        let ca = directory.path().join("ca.pem");
        std::fs::write(&ca, authority.pem())?;
        authority.server()?.write(directory.path(), "server")?;

        let mut nodes = Vec::new();
        let mut leader = None;
        let mut replication_proxy = None;
        for index in 0..self.nodes {
            let listen = free_port()?;
            let mut ports = ClusterPorts { listen, advertised: listen };
            if self.replication_proxy && index == self.nodes - 1 {
                let proxy = FaultProxy::start(&format!("127.0.0.1:{listen}")).await?;
                ports.advertised = proxy.address().port();
                replication_proxy = Some(proxy);
            }
            let node =
                self.node(index, ports, &program, directory.path(), &authority, leader.as_deref())?;
            leader.get_or_insert_with(|| node.address().to_owned());
            nodes.push(node);
        }
        let addresses: Vec<String> = nodes.iter().map(|node| node.address().to_owned()).collect();

        nodes[0].start_sealed().await?;
        let root_token = nodes[0].initialize().await?;
        let key = nodes[0].unseal_key().clone();
        for node in &mut nodes {
            node.set_root_token(&root_token);
            node.set_unseal_key(&key);
        }

        let admin = Admin::new(&addresses, &authority, &root_token)?;
        if self.audit {
            enable_audit(&admin).await?;
        }
        let cluster =
            Cluster { nodes, authority, admin, ca, root_token, replication_proxy, directory };
        crate::tls::replace_file(&cluster.root_token_file(), &cluster.root_token)?;
        match self.storage {
            Storage::Raft => cluster.join_all().await?,
            Storage::Postgres { .. } | Storage::File => cluster.heal().await?,
        }
        Ok(cluster)
    }

    fn node(
        &self,
        index: usize,
        ClusterPorts { listen, advertised }: ClusterPorts,
        program: &Path,
        directory: &Path,
        authority: &Arc<Authority>,
        leader: Option<&str>,
    ) -> Result<Node> {
        let name = format!("n{index}");
        let own = directory.join(&name);
        std::fs::create_dir_all(own.join("raft"))?;
        let port = free_port()?;
        let address = format!("https://127.0.0.1:{port}");

        let mut text = format!(
            "api_addr = \"{address}\"\ncluster_addr = \"https://127.0.0.1:{advertised}\"\n\
             disable_mlock = true\nenable_response_header_raft_node_id = true\n{ALLOW_AUDIT}"
        );
        text.push_str(&format!(
            "listener \"tcp\" {{\n  address = \"127.0.0.1:{port}\"\n  \
             cluster_address = \"127.0.0.1:{listen}\"\n  \
             tls_cert_file = \"../server.pem\"\n  tls_key_file = \"../server-key.pem\"\n}}\n"
        ));
        text.push_str(&self.storage(&name, leader));
        let config = own.join("server.hcl");
        std::fs::write(&config, text)?;

        let args = vec!["server".to_owned(), format!("-config={}", config.display())];
        let log = own.join("server.log");
        let launch = Launch {
            program: program.to_owned(),
            args,
            directory: own,
            log,
            time_zone: self.time_zone,
            is_unprivileged: self.storage == Storage::File,
        };
        Node::new(&name, address, launch, authority)
    }

    /// Returns the `storage` block of the node with this `name`.
    fn storage(&self, name: &str, leader: Option<&str>) -> String {
        match &self.storage {
            Storage::Raft => self.raft_storage(name, leader),
            Storage::Postgres { url } => format!(
                "storage \"postgresql\" {{\n  connection_url = \"{url}\"\n  ha_enabled = true\n}}\n"
            ),
            Storage::File => "storage \"file\" {\n  path = \"data\"\n}\n".to_owned(),
        }
    }

    fn raft_storage(&self, name: &str, leader: Option<&str>) -> String {
        let mut text = format!(
            "storage \"raft\" {{\n  path = \"raft\"\n  node_id = \"{name}\"\n  \
             performance_multiplier = {}\n",
            self.multiplier
        );
        // Autopilot promotes a new node to a voter only when it reconciles, by default every 10 s.
        // Vault requires the update interval to be shorter than the reconcile interval.
        text.push_str("  autopilot_reconcile_interval = \"1s\"\n");
        text.push_str("  autopilot_update_interval = \"500ms\"\n");
        if let Some(leader) = leader {
            text.push_str(&format!(
                "  retry_join {{\n    leader_api_addr = \"{leader}\"\n    \
                 leader_ca_cert_file = \"../ca.pem\"\n  }}\n"
            ));
        }
        text.push_str("}\n");
        text
    }
}
