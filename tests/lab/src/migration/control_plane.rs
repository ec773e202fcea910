//! A control plane for the migration tests: etcd, the daemon and two kube-apiservers.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tokio::process::Command;

use super::Transcript;
use crate::dev::ROOT;
use crate::kubernetes::encryption_config;
use crate::{Config, Context, Daemon, DaemonBuilder, Etcd, Kubernetes, Result, WAIT_TIMEOUT, fail};

/// The timeout for a command. It may wait until a kube-apiserver has fetched the current key_id.
const COMMAND_LIMIT: Duration = Duration::from_secs(100);

/// The number of Secrets that [`create`] makes, and also of ConfigMaps.
pub(super) const OBJECTS: usize = 20;

pub(super) const APISERVERS: usize = 2;

/// The content of every object. It is valid Base64, as Secrets require.
const VALUE: &str = "c2VjcmV0";

/// The path of the API for the objects.
const API: &str = "/api/v1/namespaces/default";

/// A control plane under migration.
#[derive(Debug)]
pub(super) struct MigrationCluster {
    pub(super) etcd: Etcd,
    pub(super) daemon: Daemon,
    pub(super) kubernetes: Kubernetes,
    pub(super) transcript: Transcript,
    binary: PathBuf,
    admin: String,
}

/// The output of `vault-kms-proxy scan`.
#[derive(Debug)]
pub(super) struct Scan(pub(super) String);

// === impl MigrationCluster ===

impl MigrationCluster {
    /// Starts a control plane with an empty etcd.
    pub(super) async fn start(
        binary: &Path,
        config: &Config,
        transcript: Transcript,
    ) -> Result<Self> {
        let etcd = Etcd::start().await?;
        // The socket's directory must outlive the daemon.
        let socket = etcd.directory().join("kms.sock");
        let daemon = daemon(binary, config).socket(socket).start().await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        let encryption = encryption_config("secrets, configmaps: V2, PLAIN", daemon.socket());
        let kubernetes = Kubernetes::start(&etcd, APISERVERS, &encryption).await?;
        Self::take_over(binary, etcd, daemon, kubernetes, transcript).await
    }

    /// Builds a control plane from running components.
    pub(super) async fn take_over(
        binary: &Path,
        etcd: Etcd,
        daemon: Daemon,
        kubernetes: Kubernetes,
        mut transcript: Transcript,
    ) -> Result<Self> {
        let admin = wait_ready(&daemon, &mut transcript).await?;
        Ok(Self { etcd, daemon, kubernetes, transcript, binary: binary.to_owned(), admin })
    }

    /// Runs a `vault-kms-proxy` command that is configured through environment variables, and
    /// records its output. It must exit with `code`.
    pub(super) async fn run(&mut self, arguments: &[&str], code: i32) -> Result {
        let printed = self.printed(arguments, code).await?;
        self.transcript.command(&format!("vault-kms-proxy {}", arguments.join(" ")), &printed);
        Ok(())
    }

    /// Re-encrypts the objects. The transcript omits the options.
    pub(super) async fn reencrypt(&mut self) -> Result {
        let printed = self.printed(&["reencrypt"], 0).await?;
        let file = self.kubernetes.encryption_file(0).display().to_string();
        self.transcript.substitute(&file, "/etc/kubernetes/encryption/config.yaml");
        self.transcript.command("vault-kms-proxy reencrypt", &printed);
        Ok(())
    }

    async fn printed(&self, arguments: &[&str], code: i32) -> Result<String> {
        let mut command = Command::new(&self.binary);
        command.args(arguments).env("VAULT_KMS_PROXY_CONFIG", self.daemon.config_file());
        command.env("STATE_DIRECTORY", self.daemon.config_file().with_file_name("state"));
        if matches!(arguments[0], "scan" | "reencrypt") {
            command.arg("--file").arg(self.kubernetes.encryption_file(0));
        }
        if arguments[0] == "reencrypt" {
            command.arg("--request-timeout=1s");
            command.env("VAULT_KMS_PROXY_ADMIN__LISTEN", self.admin.replace("http://", ""));
        }
        command.env("VAULT_KMS_PROXY_SOCKET__PATH", self.daemon.socket());
        command.env("ETCDCTL_ENDPOINTS", self.etcd.endpoint());
        command.env("KUBECONFIG", self.kubernetes.kubeconfig()).env("VAULT_TOKEN", ROOT);
        let output = tokio::time::timeout(COMMAND_LIMIT, command.kill_on_drop(true).output()).await;
        let output = output.context(format!("{arguments:?} did not end"))??;
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.code() != Some(code) {
            let stderr = String::from_utf8_lossy(&output.stderr);
            fail!(
                "{arguments:?} exited with {} instead of {code}:\n{printed}{stderr}",
                output.status
            );
        }
        Ok(printed)
    }

    /// Runs `scan --require-none-on old`. It must succeed if `met` is true, and exit with code 2
    /// otherwise.
    pub(super) async fn count(&self, old: &str, met: bool) -> Result<Scan> {
        let arguments = ["scan", "--require-none-on", old];
        self.printed(&arguments, if met { 0 } else { 2 }).await.map(Scan)
    }

    /// Shows which key an object in etcd needs, and whether Vault decrypts it.
    pub(super) async fn inspect(&mut self, key: &str) -> Result {
        self.run(&["scan", "--object", key, "--verify"], 0).await
    }

    /// Checks a configuration, also against Vault if `online` is set, and reloads the daemon with
    /// it.
    pub(super) async fn reload(&mut self, config: &Config, online: bool) -> Result {
        self.check(config, online).await?;
        self.transcript.step("mv next.yaml vault-plugin.yaml, then reload");
        self.daemon.write_config(config)?;
        self.run(&["reload"], 0).await?;
        self.show_keys().await
    }

    /// Like [`MigrationCluster::reload`], but restarts the daemon: a reload refuses to retire a key
    /// that was used in the last ten minutes.
    pub(super) async fn restart(&mut self, config: &Config) -> Result {
        let next = self.daemon.directory().join("next.yaml");
        crate::tls::replace_file(&next, &config.to_string())?;
        self.run(&["check", "--config", &next.display().to_string()], 0).await?;
        self.transcript.step("mv next.yaml vault-plugin.yaml, then restart the daemon");
        self.daemon.stop().await?;
        let socket = self.daemon.socket().to_owned();
        self.daemon = daemon(&self.binary, config).socket(socket).start().await?;
        self.admin = wait_ready(&self.daemon, &mut self.transcript).await?;
        self.show_keys().await
    }

    async fn check(&mut self, config: &Config, online: bool) -> Result {
        let next = self.daemon.directory().join("next.yaml");
        crate::tls::replace_file(&next, &config.to_string())?;
        let next = next.display().to_string();
        let admin = self.admin.clone();
        let mut arguments = vec!["check", "--config", &next, "--running", &admin];
        arguments.extend(online.then_some("--online"));
        self.run(&arguments, 0).await
    }

    /// Records the response from `/readyz`, which lists the daemon's keys.
    async fn show_keys(&mut self) -> Result {
        self.daemon.wait_ready(WAIT_TIMEOUT).await?;
        let (status, body) = self.daemon.admin_get("/readyz").await?;
        ensure!(status == 200, "/readyz returned {status}: {body}");
        self.transcript.command(&format!("curl -s {}/readyz", self.admin), &body);
        Ok(())
    }

    /// Creates Secrets and ConfigMaps whose names start with `prefix`.
    pub(super) async fn create(&self, prefix: &str) -> Result {
        self.kubernetes.reload_encryption_config().await?;
        create(&self.kubernetes, prefix).await
    }

    /// Reads the objects whose names start with one of `prefixes`. The kube-apiserver must decrypt
    /// every DEK again.
    pub(super) async fn read(&self, prefixes: &[&str]) -> Result {
        self.kubernetes.reload_encryption_config().await?;
        for (resource, name) in prefixes.iter().copied().flat_map(objects) {
            let path = format!("{API}/{resource}/{name}");
            let object = self.kubernetes.get(1, &path).await?;
            ensure!(object["data"]["name"] == VALUE, "{path} has another value");
        }
        Ok(())
    }

    /// Stops the daemon and returns the transcript.
    pub(super) async fn end(self) -> Result<Transcript> {
        let code = self.daemon.stop().await?;
        ensure!(code == 0, "the daemon exited with code {code}");
        Ok(self.transcript)
    }
}

fn daemon(binary: &Path, config: &Config) -> DaemonBuilder {
    Daemon::builder(binary).config(config).config_name("vault-plugin.yaml")
}

/// Waits until the daemon is ready, and returns its admin URL.
async fn wait_ready(daemon: &Daemon, transcript: &mut Transcript) -> Result<String> {
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let admin = daemon.admin_url().await?;
    transcript.substitute(&daemon.directory().display().to_string(), "/etc/vault-kms-proxy");
    transcript.substitute(&daemon.socket().display().to_string(), "/run/vault-kms-proxy/kms.sock");
    transcript.substitute(&admin, "http://127.0.0.1:9480");
    Ok(admin)
}

/// Creates Secrets and ConfigMaps whose names start with `prefix`, through the first kube-apiserver.
pub(super) async fn create(kubernetes: &Kubernetes, prefix: &str) -> Result {
    for (resource, name) in objects(prefix) {
        let kind = if resource == "secrets" { "Secret" } else { "ConfigMap" };
        let metadata = json!({ "name": name });
        let data = json!({ "name": VALUE });
        let object = json!({ "kind": kind, "metadata": metadata, "data": data });
        kubernetes.call(0, "POST", &format!("{API}/{resource}"), &object).await?;
    }
    Ok(())
}

/// The resources and names of the objects that [`create`] makes.
fn objects(prefix: &str) -> impl Iterator<Item = (&'static str, String)> {
    let names = (0..OBJECTS).map(move |n| format!("{prefix}-{n:02}"));
    names.flat_map(|name| [("secrets", name.clone()), ("configmaps", name)])
}

// === impl Scan ===

impl Scan {
    /// The number of objects that use any version of the key with this name.
    pub(super) fn with_key(&self, name: &str) -> usize {
        let cells = |line: &str| -> Vec<String> {
            let cells = line.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
            cells.map(str::to_owned).collect()
        };
        let mut rows = self
            .0
            .lines()
            .map(cells)
            .skip_while(|row| row.first().is_none_or(|cell| cell != "RESOURCE"));
        let head = rows.next().unwrap_or_default();
        let column = head.iter().position(|title| title == "KEY").unwrap_or(usize::MAX);
        let rows = rows.take_while(|row| !row.is_empty());
        let matching = rows
            .filter(|row| row.get(column).is_some_and(|cell| cell.split(':').next() == Some(name)));
        matching.filter_map(|row| row[1].replace(',', "").parse::<usize>().ok()).sum()
    }
}
