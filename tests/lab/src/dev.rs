//! A single in-memory node that starts in half a second.

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use crate::admin::Admin;
use crate::config::{Config, add_outage_protection, grant, next_role};
use crate::node::{Launch, Node};
use crate::process::storage_directory;
use crate::tls::Authority;
use crate::{Result, eventually, fail, free_port, install};

/// The root token of every development node.
pub(crate) const ROOT: &str = "lab-root";

/// A server in development mode: in memory, unsealed and active, with an audit log.
///
/// The server listens with TLS at [`Node::address`], and without TLS at [`DevNode::http`]. A
/// restart loses all data. For a node with persistent storage, start a [`Cluster`](crate::Cluster)
/// with one node.
#[derive(Debug)]
pub struct DevNode {
    node: Node,
    http: String,
    authority: Arc<Authority>,
    admin: Admin,
    ca: PathBuf,
    // Keep this field last, so that the directory is removed after the process has ended.
    directory: tempfile::TempDir,
}

// === impl DevNode ===

impl DevNode {
    /// Starts a node.
    pub async fn start() -> Result<Self> {
        Self::start_with("").await
    }

    /// Starts a node with additional lines in the configuration of its TLS listener.
    pub async fn start_with(listener: &str) -> Result<Self> {
        Self::start_on_free_ports(listener, None, &Arc::new(Authority::new("lab")?)).await
    }

    /// Starts a node in a time zone such as `America/New_York`.
    pub async fn start_in_time_zone(time_zone: &'static str) -> Result<Self> {
        Self::start_on_free_ports("", Some(time_zone), &Arc::new(Authority::new("lab")?)).await
    }

    pub(crate) async fn start_on_free_ports(
        listener: &str,
        time_zone: Option<&'static str>,
        authority: &Arc<Authority>,
    ) -> Result<Self> {
        let mut tries = 3;
        loop {
            match Self::try_start(listener, time_zone, Arc::clone(authority)).await {
                Err(error) if tries > 1 && error.to_string().contains("address already in use") => {
                    tries -= 1;
                }
                result => return result,
            }
        }
    }

    async fn try_start(
        listener: &str,
        time_zone: Option<&'static str>,
        authority: Arc<Authority>,
    ) -> Result<Self> {
        let program = tokio::task::spawn_blocking(install::server).await??;
        let directory = storage_directory("lab-dev-")?;
        let ca = directory.path().join("ca.pem");
        std::fs::write(&ca, authority.pem())?;
        let files = authority.server()?.write(directory.path(), "server")?;
        let tls = free_port()?;
        let plain = free_port()?;

        let config = directory.path().join("server.hcl");
        let text = format!(
            "{ALLOW_AUDIT}listener \"tcp\" {{\n  address = \"127.0.0.1:{tls}\"\n  \
             tls_cert_file = {:?}\n  tls_key_file = {:?}\n  {listener}\n}}\n",
            files.cert, files.key,
        );
        std::fs::write(&config, text)?;

        let args = [
            "server".to_owned(),
            "-dev".to_owned(),
            "-dev-no-store-token".to_owned(),
            format!("-dev-root-token-id={ROOT}"),
            format!("-dev-listen-address=127.0.0.1:{plain}"),
            format!("-config={}", config.display()),
        ];
        let log = directory.path().join("dev.log");
        let launch = Launch {
            program,
            args: args.into(),
            directory: directory.path().to_owned(),
            log,
            time_zone,
            is_unprivileged: false,
        };
        let mut node = Node::new("dev", format!("https://127.0.0.1:{tls}"), launch, &authority)?;
        node.set_root_token(ROOT);
        let admin = node.admin().clone();
        let http = format!("http://127.0.0.1:{plain}");
        let dev = Self { node, http, authority, admin, ca, directory };
        dev.wait_until_up().await?;
        Ok(dev)
    }

    async fn wait_until_up(&self) -> Result {
        self.node.start_sealed().await?;
        // The node responds before it has created the root token.
        let log = || async {
            let log = self.node.log();
            let key = log.lines().rev().find_map(|line| line.strip_prefix("Unseal Key: "));
            Ok(key.map(|key| key.trim().to_owned()))
        };
        let key = eventually("the development node is ready", Duration::from_secs(20), log).await?;
        self.node.set_unseal_key(&key);
        self.node.wait_active().await?;
        if self.node.log().contains("Error initializing") {
            fail!("the development node has failed to initialize:\n{}", self.node.log());
        }
        enable_audit(&self.admin).await
    }

    /// The base URL without TLS: `http://127.0.0.1:<port>`.
    pub fn http(&self) -> &str {
        &self.http
    }

    /// An API client with the root token.
    pub fn admin(&self) -> &Admin {
        &self.admin
    }

    /// The root token.
    pub fn root_token(&self) -> &str {
        ROOT
    }

    /// The authority that signed the certificate.
    pub fn ca(&self) -> &Authority {
        &self.authority
    }

    /// The certificate file of the certificate authority.
    pub fn ca_file(&self) -> &std::path::Path {
        &self.ca
    }

    /// Mounts Transit and creates the keys that do not exist yet.
    pub async fn create_keys(&self, keys: &[&str]) -> Result {
        self.admin.mount_transit().await?;
        for key in keys {
            self.admin.create_key(key).await?;
        }
        Ok(())
    }

    /// Returns a daemon configuration for these keys, with TLS and its own AppRole with the minimal
    /// policy.
    pub async fn config(&self, keys: &[&str]) -> Result<Config> {
        let addresses = [self.node.address().to_owned()];
        grant(&self.admin, &next_role(), &addresses, &self.ca, self.directory.path(), keys).await
    }

    /// Like [`DevNode::config`], with outage protection and the policy rule that it needs.
    pub async fn config_with_outage_protection(&self, keys: &[&str]) -> Result<Config> {
        let role = next_role();
        let addresses = [self.node.address().to_owned()];
        let config =
            grant(&self.admin, &role, &addresses, &self.ca, self.directory.path(), keys).await?;
        add_outage_protection(&self.admin, &role, keys, config).await
    }
}

impl Deref for DevNode {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

/// The server setting that OpenBao requires for [`enable_audit`]. HashiCorp Vault does not need it.
pub(crate) const ALLOW_AUDIT: &str = "unsafe_allow_api_audit_creation = true\n";

/// Enables the audit log, which tests use to count requests.
pub(crate) async fn enable_audit(admin: &Admin) -> Result {
    let options = json!({ "type": "file", "options": { "file_path": "audit.log" } });
    admin.write("sys/audit/lab", options).await.map(drop)
}
