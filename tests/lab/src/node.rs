//! One Vault or OpenBao server: its process, its address, and its state.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::admin::{Admin, ApiResponse};
use crate::process::{Process, tail, unprivileged};
use crate::tls::Authority;
use crate::{Context, Result, WAIT_TIMEOUT, eventually, fail};

/// One Vault or OpenBao server of a [`Cluster`](crate::Cluster) or a [`DevNode`](crate::DevNode).
#[derive(Debug)]
pub struct Node {
    name: String,
    address: String,
    launch: Launch,
    admin: Admin,
    process: Mutex<Option<Process>>,
    unseal_key: Mutex<String>,
}

/// How to start the server.
#[derive(Debug)]
pub(crate) struct Launch {
    pub(crate) program: PathBuf,
    pub(crate) args: Vec<String>,
    pub(crate) directory: PathBuf,
    pub(crate) log: PathBuf,
    /// The value of `TZ`. `None` keeps this machine's time zone.
    pub(crate) time_zone: Option<&'static str>,
    /// Whether file permissions apply to the server even if the test runs as root.
    pub(crate) is_unprivileged: bool,
}

/// An audit log entry: a request that this node handled itself. A forwarded request is in the
/// active node's log.
#[derive(Debug, Clone)]
pub struct AuditEntry {
    /// The path after `/v1/`.
    pub path: String,
    /// The entry as JSON.
    pub entry: Value,
}

// === impl Node ===

impl Node {
    pub(crate) fn new(
        name: &str,
        address: String,
        launch: Launch,
        authority: &Arc<Authority>,
    ) -> Result<Self> {
        let admin = Admin::new(std::slice::from_ref(&address), authority, "")?;
        Ok(Self {
            name: name.to_owned(),
            address,
            launch,
            admin,
            process: Mutex::new(None),
            unseal_key: Mutex::new(String::new()),
        })
    }

    /// The name of the node: `n0`, `n1`, …
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The base URL: `https://127.0.0.1:<port>`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The server binary.
    pub(crate) fn program(&self) -> &Path {
        &self.launch.program
    }

    /// The host and port, without the scheme, as [`FaultProxy`](crate::FaultProxy) takes them.
    pub fn authority(&self) -> &str {
        self.address.split("://").nth(1).unwrap_or(&self.address)
    }

    /// The node's directory.
    pub fn directory(&self) -> &Path {
        &self.launch.directory
    }

    /// The process ID, if the node is running.
    pub fn pid(&self) -> Option<u32> {
        self.process().as_ref().map(Process::pid)
    }

    /// The server log, including output from before any restart.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.launch.log).unwrap_or_default()
    }

    // --- process

    /// Starts the node, and unseals it if the cluster is initialized.
    pub async fn start(&self) -> Result {
        self.start_sealed().await?;
        let key = self.unseal_key().clone();
        if self.wait_for_response().await? == 503 && !key.is_empty() {
            self.unseal().await?;
        }
        Ok(())
    }

    /// Starts the node and leaves it sealed.
    pub async fn start_sealed(&self) -> Result {
        self.spawn()?;
        let what = format!("{} responds at {}", self.name, self.address);
        let up = eventually(&what, WAIT_TIMEOUT, || async {
            // Stop waiting if the process has ended.
            Ok(if self.has_exited() { Some(false) } else { self.status().await.ok().map(|_| true) })
        });
        if !matches!(up.await, Ok(true)) {
            let end = tail(&self.log());
            self.kill();
            fail!(
                "{} did not start; the last lines of its log ({}):\n{end}",
                self.name,
                self.log_path()
            );
        }
        Ok(())
    }

    /// Adds `line` to the server's configuration, or removes it if `wanted` is false. The change
    /// takes effect at the next start. Returns whether the file changed.
    pub(crate) fn configure(&self, line: &str, wanted: bool) -> Result<bool> {
        let file = self.launch.directory.join("server.hcl");
        let text = std::fs::read_to_string(&file)?;
        let bare = text.replace(line, "");
        let next = if wanted { format!("{line}{bare}") } else { bare };
        let is_change = wanted != text.contains(line);
        if is_change {
            crate::tls::replace_file(&file, &next)?;
        }
        Ok(is_change)
    }

    /// Restarts a node of a [`Cluster`](crate::Cluster) with additional lines in the configuration
    /// of its listener.
    pub async fn restart_with_listener(&self, lines: &str) -> Result {
        let file = self.launch.directory.join("server.hcl");
        let listener = "listener \"tcp\" {\n";
        let text = std::fs::read_to_string(&file)?;
        crate::tls::replace_file(&file, &text.replace(listener, &format!("{listener}{lines}\n")))?;
        self.terminate().await?;
        self.start().await
    }

    fn spawn(&self) -> Result {
        let mut process = self.process();
        if process.as_ref().is_some_and(|running| running.exited().is_none()) {
            fail!("{} is already running", self.name);
        }
        let program = &self.launch.program;
        let mut command =
            if self.launch.is_unprivileged { unprivileged(program) } else { Command::new(program) };
        command.args(&self.launch.args).current_dir(&self.launch.directory);
        if let Some(time_zone) = self.launch.time_zone {
            command.env("TZ", time_zone);
        }
        for (variable, _) in std::env::vars_os() {
            let name = variable.to_string_lossy();
            if name.starts_with("BAO_") || name.starts_with("VAULT_") {
                command.env_remove(&variable);
            }
        }
        *process = Some(Process::spawn(&self.name, command, &self.launch.log)?);
        Ok(())
    }

    fn log_path(&self) -> std::path::Display<'_> {
        self.launch.log.display()
    }

    /// Kills the process (SIGKILL).
    pub fn kill(&self) {
        // Dropping the process kills it and waits for it to exit.
        drop(self.process().take());
    }

    /// Stops the process with SIGTERM and waits.
    pub async fn terminate(&self) -> Result {
        let process = self.process().take().context(format!("{} is not running", self.name))?;
        process.signal(Signal::TERM)?;
        process.wait(WAIT_TIMEOUT).await.map(drop)
    }

    /// Suspends the process (SIGSTOP). The kernel still accepts connections, but the node does not
    /// respond.
    pub fn freeze(&self) -> Result {
        self.signal(Signal::STOP)
    }

    /// Resumes the process (SIGCONT).
    pub fn resume(&self) -> Result {
        self.signal(Signal::CONT)
    }

    /// Reloads the certificate (SIGHUP).
    pub fn sighup(&self) -> Result {
        self.signal(Signal::HUP)
    }

    fn signal(&self, signal: Signal) -> Result {
        self.process().as_ref().context(format!("{} is not running", self.name))?.signal(signal)
    }

    pub(crate) fn has_exited(&self) -> bool {
        self.process().as_ref().is_none_or(|running| running.exited().is_some())
    }

    /// Kills a node of a [`Cluster`](crate::Cluster), deletes its data, and starts it uninitialized.
    pub async fn erase_storage(&self) -> Result {
        self.kill();
        let storage = self.directory().join("raft");
        std::fs::remove_dir_all(&storage)?;
        std::fs::create_dir(&storage)?;
        self.start_sealed().await
    }

    /// Initializes and unseals the node, and waits until it is active. Returns the new root token,
    /// which [`Self::admin`] does not use.
    pub async fn initialize(&self) -> Result<String> {
        let keys = json!({ "secret_shares": 1, "secret_threshold": 1 });
        let response = self.admin.write("sys/init", keys).await?;
        let token = response["root_token"].as_str().context("sys/init returned no root token")?;
        let key = response["keys_base64"][0].as_str().context("sys/init returned no unseal key")?;
        self.set_unseal_key(key);
        self.unseal().await?;
        self.wait_active().await?;
        Ok(token.to_owned())
    }

    /// Makes every write to the audit log fail, as a full disk does, and waits until the node
    /// rejects requests.
    pub async fn fill_audit_disk(&self) -> Result {
        let log = self.directory().join("audit.log");
        // With a link to `/dev/full`, a server that runs as root would change that device's mode.
        std::fs::remove_file(&log)?;
        std::fs::create_dir(&log)?;
        self.sighup()?;
        eventually(&format!("{} cannot audit requests", self.name), WAIT_TIMEOUT, || async {
            let response =
                self.admin.request("GET", "auth/token/lookup-self", &Value::Null).await?;
            Ok((response.status == 500).then_some(()))
        })
        .await
    }

    // --- state

    /// The status code of `sys/health`: 200 active, 429 standby, 503 sealed, 501 uninitialized.
    pub async fn status(&self) -> Result<u16> {
        Ok(self.health().await?.status)
    }

    /// Like [`Node::status`], but waits for a node that is slow to respond.
    pub(crate) async fn wait_for_response(&self) -> Result<u16> {
        let what = format!("{} responds", self.name);
        eventually(&what, WAIT_TIMEOUT, || async { self.status().await.map(Some) }).await
    }

    /// The response from `sys/health`.
    pub async fn health(&self) -> Result<ApiResponse> {
        let request = self.admin.request("GET", "sys/health", &Value::Null);
        tokio::time::timeout(Duration::from_secs(1), request).await.context("sys/health")?
    }

    /// Whether this is the active node.
    pub async fn is_leader(&self) -> bool {
        self.status().await.is_ok_and(|status| status == 200)
    }

    /// Waits until the node is active.
    pub async fn wait_active(&self) -> Result {
        self.wait_status("is active", 200).await
    }

    /// Waits until the node is sealed.
    pub async fn wait_sealed(&self) -> Result {
        self.wait_status("is sealed", 503).await
    }

    /// Waits until the node presents a certificate of this authority.
    pub async fn wait_trusted_by(&self, authority: &Authority) -> Result {
        let what = format!("{} presents the new certificate", self.name);
        let admin = Admin::new(std::slice::from_ref(&self.address), authority, "")?;
        eventually(&what, WAIT_TIMEOUT, || async {
            admin.request("GET", "sys/health", &Value::Null).await.map(|_| Some(()))
        })
        .await
    }

    async fn wait_status(&self, what: &str, status: u16) -> Result {
        eventually(&format!("{} {what}", self.name), WAIT_TIMEOUT, || async {
            Ok((self.status().await? == status).then_some(()))
        })
        .await
    }

    /// Seals the node. Only the active node accepts `sys/seal`; a standby is restarted and left
    /// sealed.
    pub async fn seal(&self) -> Result {
        if self.is_leader().await {
            self.admin.write("sys/seal", json!({})).await?;
        } else {
            self.kill();
            self.start_sealed().await?;
        }
        self.wait_sealed().await
    }

    /// Unseals the node and waits until it is active or a standby.
    pub async fn unseal(&self) -> Result {
        self.submit_unseal_key().await?;
        self.wait_unsealed().await
    }

    pub(crate) async fn submit_unseal_key(&self) -> Result {
        let key = self.unseal_key().clone();
        self.admin.write("sys/unseal", json!({ "key": key })).await.map(drop)
    }

    pub(crate) async fn wait_unsealed(&self) -> Result {
        eventually(&format!("{} is unsealed", self.name), WAIT_TIMEOUT, || async {
            Ok(matches!(self.status().await?, 200 | 429).then_some(()))
        })
        .await
    }

    /// Makes the active node step down.
    pub async fn step_down(&self) -> Result {
        self.admin.write("sys/step-down", json!({})).await.map(drop)
    }

    /// An API client for this node only, with the root token.
    pub fn admin(&self) -> &Admin {
        &self.admin
    }

    /// The audit log: all requests that this node handled.
    pub fn audit_log(&self) -> Vec<AuditEntry> {
        let log = self.launch.directory.join("audit.log");
        let log = std::fs::read_to_string(log).unwrap_or_default();
        log.lines().filter_map(AuditEntry::from_line).collect()
    }

    /// The number of handled requests whose path starts with `path`.
    pub fn count_requests(&self, path: &str) -> usize {
        self.audit_log().iter().filter(|request| request.path.starts_with(path)).count()
    }

    pub(crate) fn set_root_token(&mut self, token: &str) {
        self.admin = self.admin.with_token(token);
    }

    pub(crate) fn set_unseal_key(&self, key: &str) {
        *self.unseal_key() = key.to_owned();
    }

    pub(crate) fn unseal_key(&self) -> MutexGuard<'_, String> {
        self.unseal_key.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn process(&self) -> MutexGuard<'_, Option<Process>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl AuditEntry ===

impl AuditEntry {
    fn from_line(line: &str) -> Option<Self> {
        let entry: Value = serde_json::from_str(line).ok()?;
        if entry["type"] != "request" {
            return None;
        }
        let path = entry["request"]["path"].as_str()?.to_owned();
        Some(Self { path, entry })
    }
}
