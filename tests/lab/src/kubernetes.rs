//! Real kube-apiservers that share an etcd.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rcgen::KeyPair;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::process::{Process, temporary_directory};
use crate::tls::{Validity, replace_file};
use crate::{Authority, Context, Etcd, Result, eventually, fail, free_port, install, kms};

pub use self::throttling::Throttling;

mod throttling;

/// A user who, like the one in kubeadm's `admin.conf`, is not exempt from API Priority and Fairness.
const OPERATOR: &str = "operator";

/// The timeout for a start or a reload. An unmodified kube-apiserver can take up to a minute to
/// begin a reload.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(90);

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// Text that is not valid UTF-8.
const LATIN_1_TEXT: &[u8] = b"Schl\xfcssel";

/// The text that [`Kubernetes::insert_latin_1`] replaces.
pub const LATIN_1_PLACEHOLDER: &str = "Schl_ssel";

const LOADED: &str = "Loaded new kms encryption config content";
const REJECTED: &str = "error processing encryption config file";

/// The prefix of the last line of each EncryptionConfiguration. A counter follows it, because
/// kube-apiserver reloads a file only if its content has changed.
const CHANGE: &str = "# change ";

/// The flags of every kube-apiserver. Relative names are files in its directory.
const FLAGS: &[&str] = &[
    "--authorization-mode=RBAC",
    "--client-ca-file=../ca.pem",
    "--disable-admission-plugins=ServiceAccount",
    "--encryption-provider-config=encryption.yaml",
    "--encryption-provider-config-automatic-reload=true",
    "--feature-gates=KMSv1=true",
    "--service-account-issuer=https://kubernetes.default.svc",
    "--service-account-key-file=../sa.pub",
    "--service-account-signing-key-file=../sa.key",
    "--service-cluster-ip-range=10.0.0.0/24",
    "--tls-cert-file=../server.pem",
    "--tls-private-key-file=../server-key.pem",
    "--vmodule=controller=2", // logs LOADED
];

/// Sets the host name, which identifies each kube-apiserver, and starts `$@`.
const ON_HOST: &str = r#"hostname "$0" && exec "$@""#;

/// A set of running kube-apiservers. Methods select a server by its index, and panic if the index
/// is out of range.
#[derive(Debug)]
pub struct Kubernetes {
    program: PathBuf,
    network: Network,
    etcd: String,
    /// The flags that every kube-apiserver has in addition to [`FLAGS`].
    flags: Vec<String>,
    http: reqwest::Client,
    /// The number after [`CHANGE`].
    change: AtomicUsize,
    /// A stopped kube-apiserver is `None`.
    servers: Vec<Mutex<Option<Process>>>,
    // Keep this field last, so that the directory is removed after the processes have ended.
    directory: tempfile::TempDir,
}

/// Where the kube-apiservers listen.
#[derive(Debug, Clone, Copy)]
enum Network {
    /// In a network namespace, where each server has its own address and host name.
    Namespace,
    /// On this port of 127.0.0.1, which allows only one server.
    Loopback(u16),
}

/// Generates an EncryptionConfiguration. `entries` has the form `resources: providers | …`, in
/// which `V1` and `V2` are KMS providers for the plugin at `socket`, `AES` is `aescbc`, and `PLAIN`
/// is `identity`. Any other provider is YAML, in which `endpoint: SOCKET` refers to `socket`.
pub fn encryption_config(entries: &str, socket: &Path) -> String {
    let mut text = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n\
                    resources:\n"
        .to_owned();
    for entry in entries.split(" | ") {
        let (resources, providers) = entry.split_once(": ").unwrap_or((entry, ""));
        let providers = providers.split(", ").map(expand_provider).collect::<Vec<_>>().join(", ");
        text += &format!("- {{resources: [{resources}], providers: [{providers}]}}\n");
    }
    text.replace("endpoint: SOCKET", &format!("endpoint: 'unix://{}'", socket.display()))
}

/// Returns the YAML for a placeholder of [`encryption_config`], and any other text unchanged.
fn expand_provider(text: &str) -> &str {
    match text {
        "V1" => "{kms: {name: vault-v1, endpoint: SOCKET}}",
        "V2" => "{kms: {apiVersion: v2, name: vault-v2, endpoint: SOCKET}}",
        "PLAIN" => "{identity: {}}",
        "AES" => "{aescbc: {keys: [{name: key1, secret: aHVudGVyMmh1bnRlcjJodQ==}]}}",
        _ => text,
    }
}

// === impl Kubernetes ===

impl Kubernetes {
    /// Starts kube-apiservers with one EncryptionConfiguration. The caller must run in a network
    /// namespace; see [`crate::network`].
    pub async fn start(etcd: &Etcd, count: usize, encryption: &str) -> Result<Self> {
        Self::start_with_flags(etcd, count, encryption, &[]).await
    }

    /// Like [`Kubernetes::start`], with additional flags that also apply after a restart.
    pub async fn start_with_flags(
        etcd: &Etcd,
        count: usize,
        encryption: &str,
        flags: &[&str],
    ) -> Result<Self> {
        let program = tokio::task::spawn_blocking(install::kube_apiserver).await??;
        let program = program.context("there is no kube-apiserver")?;
        let kubernetes =
            Self::launch(program, Network::Namespace, etcd, count, encryption, flags).await?;
        kubernetes.wait_listed(count).await?;
        Ok(kubernetes)
    }

    /// Starts `program` as a single kube-apiserver on 127.0.0.1, which needs no namespaces. The
    /// server is not listed in the `kubernetes` EndpointSlice.
    pub async fn start_on_loopback(program: &Path, etcd: &Etcd, encryption: &str) -> Result<Self> {
        let program = std::path::absolute(program)?;
        Self::launch(program, Network::Loopback(free_port()?), etcd, 1, encryption, &[]).await
    }

    async fn launch(
        program: PathBuf,
        network: Network,
        etcd: &Etcd,
        count: usize,
        encryption: &str,
        flags: &[&str],
    ) -> Result<Self> {
        let kubernetes = Self::prepare(program, network, etcd, count, flags)?;
        for n in 0..count {
            replace_file(&kubernetes.file(n, "encryption.yaml"), &kubernetes.numbered(encryption))?;
            if n == 1 {
                // The first server creates the Service `kubernetes` and its IPAddress. A server
                // that starts meanwhile can see only the Service, fail to repair that, and exit.
                kubernetes.wait_ready(0).await?;
                kubernetes.wait_listed(1).await?;
            }
            kubernetes.spawn(n, &[])?;
        }
        for n in 0..count {
            kubernetes.wait_ready(n).await?;
        }
        Ok(kubernetes)
    }

    /// Prepares kube-apiservers that the caller starts with [`Kubernetes::spawn_command`].
    pub(crate) fn stopped(etcd: &Etcd, count: usize, flags: &[&str]) -> Result<Self> {
        let program = install::kube_apiserver()?.context("there is no kube-apiserver")?;
        Self::prepare(program, Network::Namespace, etcd, count, flags)
    }

    /// Creates the directories, the certificates and the kubeconfig.
    fn prepare(
        program: PathBuf,
        network: Network,
        etcd: &Etcd,
        count: usize,
        flags: &[&str],
    ) -> Result<Self> {
        let directory = temporary_directory("kube-apiserver-")?;
        let key = KeyPair::generate()?;
        let authority = Authority::new("kubernetes-ca")?;
        let file = |name: &str| directory.path().join(name);
        std::fs::write(file("ca.pem"), authority.pem())?;
        std::fs::write(file("sa.key"), key.serialize_pem())?;
        std::fs::write(file("sa.pub"), key.public_key_pem())?;
        let addresses: Vec<_> = (0..count).map(|n| network.ip(n)).collect();
        let names: Vec<_> = addresses.iter().map(String::as_str).collect();
        authority.server_for(&names, Validity::Now)?.write(directory.path(), "server")?;
        let administrator = authority.administrator()?;
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(authority.client_config_as(&administrator)?)
            .no_proxy()
            .timeout(Duration::from_secs(30))
            .build()?;

        let operator = authority.client(OPERATOR, Validity::Now)?;
        for (name, user) in [("kubeconfig.yaml", administrator), ("operator.yaml", operator)] {
            let [ca, certificate, key] = [authority.pem(), &user.cert_pem, &user.key_pem]
                .map(|pem| BASE64_STANDARD.encode(pem));
            let kubeconfig = json!({
                "current-context": "lab",
                "contexts": [{ "name": "lab", "context": { "cluster": "lab", "user": "admin" } }],
                "clusters": [{
                    "name": "lab",
                    "cluster": {
                        "server": format!("https://{}", network.address(0)),
                        "certificate-authority-data": ca,
                    },
                }],
                "users": [{
                    "name": "admin",
                    "user": { "client-certificate-data": certificate, "client-key-data": key },
                }],
            });
            std::fs::write(file(name), kubeconfig.to_string())?;
        }

        let etcd = etcd.endpoint().to_owned();
        let servers = (0..count).map(|_| Mutex::default()).collect();
        let change = AtomicUsize::default();
        let flags = flags.iter().map(ToString::to_string).collect();
        let kubernetes = Self { program, network, etcd, flags, http, change, servers, directory };
        for n in 0..count {
            std::fs::create_dir(kubernetes.file(n, ""))?;
        }
        Ok(kubernetes)
    }

    /// Waits until the EndpointSlice lists `count` kube-apiservers, which may take 15 seconds.
    pub async fn wait_listed(&self, count: usize) -> Result {
        let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
        eventually("the EndpointSlice is up to date", RELOAD_TIMEOUT, || async {
            let slice = self.get(0, path).await?;
            Ok((slice["endpoints"].as_array().map(Vec::len) == Some(count)).then_some(()))
        })
        .await
    }

    /// Restarts a kube-apiserver with these additional flags, and waits until it is ready.
    pub async fn restart(&self, n: usize, flags: &[String]) -> Result {
        self.spawn(n, flags)?;
        self.wait_ready(n).await
    }

    /// Like [`Kubernetes::restart`], but does not wait until it is ready.
    pub fn spawn(&self, n: usize, flags: &[String]) -> Result {
        let mut command = self.network.command(&self.program, n);
        command.args(self.flags(n)).args(flags);
        self.spawn_command(n, command)
    }

    /// The kube-apiserver binary.
    pub(crate) fn program(&self) -> &Path {
        &self.program
    }

    /// The flags with which a kube-apiserver starts by default.
    pub(crate) fn flags(&self, n: usize) -> Vec<String> {
        let mut flags: Vec<_> = FLAGS.iter().map(ToString::to_string).collect();
        flags.push(format!("--etcd-servers={}", self.etcd));
        let ip = self.network.ip(n);
        flags.extend(["advertise", "bind"].map(|what| format!("--{what}-address={ip}")));
        flags.push(format!("--secure-port={}", self.network.port()));
        flags.extend_from_slice(&self.flags);
        flags
    }

    /// Replaces a kube-apiserver with the one that `command` starts.
    pub(crate) fn spawn_command(&self, n: usize, mut command: Command) -> Result {
        self.stop(n);
        command.current_dir(self.file(n, ""));
        let process = Process::spawn("kube-apiserver", command, &self.file(n, "log"))?;
        *self.process(n) = Some(process);
        Ok(())
    }

    async fn wait_ready(&self, n: usize) -> Result {
        let ready = eventually("kube-apiserver is ready", RELOAD_TIMEOUT, || async {
            if self.process(n).as_ref().is_none_or(|process| process.exited().is_some()) {
                return Ok(Some(false));
            }
            self.get(n, "/readyz").await.map(|_| Some(true))
        });
        match ready.await {
            Ok(true) => Ok(()),
            Ok(false) => fail!("kube-apiserver has exited:\n{}", self.log(n)),
            Err(error) => fail!("{error}:\n{}", self.log(n)),
        }
    }

    /// Kills a kube-apiserver. Its Lease remains.
    pub fn stop(&self, n: usize) {
        *self.process(n) = None;
    }

    /// Makes `source` appear at `target` for one kube-apiserver only, until it restarts. This gives
    /// its node a different daemon behind the same socket path.
    pub async fn mount_on_node(&self, n: usize, source: &Path, target: &Path) -> Result {
        let pid = self.process(n).as_ref().context("it was stopped")?.pid();
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &pid.to_string(), "mount", "--bind"]);
        command.args([source, target]);
        crate::network::run(command).await
    }

    /// Suspends (`STOP`) or resumes (`CONT`) a kube-apiserver.
    pub fn signal(&self, n: usize, signal: Signal) -> Result {
        self.process(n).as_ref().context("it was stopped")?.signal(signal)
    }

    /// Replaces the EncryptionConfiguration of one kube-apiserver, and waits until it has been
    /// loaded. The server keeps its cached objects, but drops its cached data encryption keys
    /// (DEKs).
    ///
    /// # Errors
    /// Fails if the kube-apiserver rejects the configuration.
    pub async fn configure(&self, n: usize, encryption: &str) -> Result {
        if std::fs::read_to_string(self.file(n, "encryption.yaml"))? == self.numbered(encryption) {
            self.change.fetch_add(1, Ordering::Relaxed);
        }
        self.load(n, encryption).await
    }

    fn numbered(&self, encryption: &str) -> String {
        format!("{encryption}{CHANGE}{}\n", self.change.load(Ordering::Relaxed))
    }

    async fn load(&self, n: usize, encryption: &str) -> Result {
        let count = |what| self.log(n).matches(what).count();
        let loaded = count(LOADED);
        replace_file(&self.file(n, "encryption.yaml"), &self.numbered(encryption))?;
        // kube-apiserver rejects an invalid file repeatedly, so the next log line may still refer
        // to the previous file.
        let rejected = count(REJECTED) + 1;
        let is_loaded =
            eventually("the EncryptionConfiguration is loaded", RELOAD_TIMEOUT, || async {
                let is_loaded = count(LOADED) > loaded;
                Ok((is_loaded || count(REJECTED) > rejected).then_some(is_loaded))
            });
        if !is_loaded.await? {
            let log = self.log(n);
            let reason = log.lines().rev().find(|line| line.contains(REJECTED));
            fail!("kube-apiserver rejects the EncryptionConfiguration: {}", reason.unwrap_or(""));
        }
        Ok(())
    }

    /// Gives every kube-apiserver the same EncryptionConfiguration.
    pub async fn configure_all(&self, encryption: &str) -> Result {
        self.change.fetch_add(1, Ordering::Relaxed);
        for n in 0..self.servers.len() {
            self.load(n, encryption).await?;
        }
        Ok(())
    }

    /// Makes every kube-apiserver reload its EncryptionConfiguration. Each then fetches the current
    /// key_id from its plugins, which it otherwise does only once a minute, and drops its cached
    /// DEKs.
    pub async fn reload_encryption_config(&self) -> Result {
        self.change.fetch_add(1, Ordering::Relaxed);
        for n in 0..self.servers.len() {
            let text = std::fs::read_to_string(self.file(n, "encryption.yaml"))?;
            // A file that `enable` has written has no number yet.
            let encryption = text.split_once(CHANGE).map_or(&*text, |(encryption, _)| encryption);
            self.load(n, encryption).await?;
        }
        Ok(())
    }

    /// Waits until the plugin no longer encrypts with `key_id`, and then makes every kube-apiserver
    /// fetch the new key_id.
    pub async fn reload_after_rotation(&self, plugin: &kms::V2, key_id: &str) -> Result {
        plugin.wait_key_id_change(key_id, RELOAD_TIMEOUT).await?;
        self.reload_encryption_config().await
    }

    /// Sends a request. Returns the status code and the response.
    pub async fn send(
        &self,
        n: usize,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<(u16, Value)> {
        let kind =
            if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let request =
            self.http.request(method.parse()?, format!("https://{}{path}", self.address(n)));
        let request = request.header("Content-Type", kind).header("Accept", "application/json");
        let request = if body.is_null() { request } else { request.body(body.to_string()) };
        let response = request.send().await?;
        let code = response.status().as_u16();
        let body = response.text().await?;
        // Health checks return plain text.
        Ok((code, serde_json::from_str(&body).unwrap_or(Value::String(body))))
    }

    /// Sends a request that must succeed.
    pub async fn call(&self, n: usize, method: &str, path: &str, body: &Value) -> Result<Value> {
        match self.send(n, method, path, body).await? {
            (200..300, response) => Ok(response),
            (code, response) => {
                let reason = response["message"]
                    .as_str()
                    .map_or_else(|| response.to_string(), str::to_owned);
                fail!("{method} {path} at {}: {code}: {reason}", self.address(n))
            }
        }
    }

    /// Sends a GET request that must succeed. kube-apiserver reads a single object from etcd, not
    /// from its cache.
    pub async fn get(&self, n: usize, path: &str) -> Result<Value> {
        self.call(n, "GET", path, &Value::Null).await
    }

    /// Makes kube-apiserver re-encrypt an object in the cheapest way: with an empty patch, whose
    /// response omits the object.
    pub async fn send_empty_patch(&self, n: usize, path: &str) -> Result {
        let url = format!("https://{}{path}?includeObject=None", self.address(n));
        let request = self.http.patch(url).header("Content-Type", "application/merge-patch+json");
        let request = request.header("Accept", "application/json;as=Table;g=meta.k8s.io;v=v1");
        request.body("{}").send().await?.error_for_status()?.bytes().await?;
        Ok(())
    }

    /// Creates an object from JSON text, without normalizing its numbers or the order of its fields.
    pub async fn create_verbatim(&self, n: usize, path: &str, json: String) -> Result {
        let request = self.http.post(format!("https://{}{path}", self.address(n)));
        let request = request.header("Content-Type", "application/json").body(json);
        request.send().await?.error_for_status()?;
        Ok(())
    }

    /// Reads a built-in object in protobuf. Unlike JSON, that format can hold text that is not
    /// UTF-8.
    pub async fn get_protobuf(&self, n: usize, path: &str) -> Result<Vec<u8>> {
        let request = self.http.get(format!("https://{}{path}", self.address(n)));
        let response = request.header("Accept", PROTOBUF).send().await?.error_for_status()?;
        Ok(response.bytes().await?.into())
    }

    /// Updates a built-in object over protobuf, so that each [`LATIN_1_PLACEHOLDER`] in it becomes
    /// text that is not valid UTF-8.
    pub async fn insert_latin_1(&self, n: usize, path: &str) -> Result {
        let mut object = self.get_protobuf(n, path).await?;
        for start in 0..object.len() {
            if object[start..].starts_with(LATIN_1_PLACEHOLDER.as_bytes()) {
                object[start..][..LATIN_1_TEXT.len()].copy_from_slice(LATIN_1_TEXT);
            }
        }
        let request = self.http.put(format!("https://{}{path}", self.address(n)));
        request.header("Content-Type", PROTOBUF).body(object).send().await?.error_for_status()?;
        Ok(())
    }

    /// How often a built-in object contains the text from [`Kubernetes::insert_latin_1`].
    pub async fn count_latin_1(&self, n: usize, path: &str) -> Result<usize> {
        let object = self.get_protobuf(n, path).await?;
        Ok(object.windows(LATIN_1_TEXT.len()).filter(|part| *part == LATIN_1_TEXT).count())
    }

    /// A kubeconfig for the first kube-apiserver, with the certificate of an administrator.
    pub fn kubeconfig(&self) -> PathBuf {
        self.directory.path().join("kubeconfig.yaml")
    }

    /// The path of a kube-apiserver's EncryptionConfiguration.
    pub fn encryption_file(&self, n: usize) -> PathBuf {
        self.file(n, "encryption.yaml")
    }

    /// The host and port of a kube-apiserver.
    pub fn address(&self, n: usize) -> String {
        self.network.address(n)
    }

    /// The number of kube-apiservers, including stopped ones.
    pub fn count(&self) -> usize {
        self.servers.len()
    }

    /// The log of a kube-apiserver.
    pub fn log(&self, n: usize) -> String {
        std::fs::read_to_string(self.file(n, "log")).unwrap_or_default()
    }

    fn file(&self, n: usize, name: &str) -> PathBuf {
        self.directory.path().join(format!("node-{n}")).join(name)
    }

    fn process(&self, n: usize) -> std::sync::MutexGuard<'_, Option<Process>> {
        self.servers[n].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl Network ===

impl Network {
    /// Returns the command that starts `program` as kube-apiserver number `n`.
    fn command(self, program: &Path, n: usize) -> Command {
        match self {
            Self::Namespace => {
                let mut command = Command::new("unshare");
                command.args(["--uts", "--mount", "sh", "-c", ON_HOST, &format!("node-{n}")]);
                command.arg(program);
                command
            }
            Self::Loopback(_) => {
                let mut command = Command::new(program);
                // Kubernetes rejects loopback addresses in an EndpointSlice.
                command.arg("--endpoint-reconciler-type=none");
                command
            }
        }
    }

    fn address(self, n: usize) -> String {
        format!("{}:{}", self.ip(n), self.port())
    }

    fn ip(self, n: usize) -> String {
        match self {
            Self::Namespace => format!("10.9.0.{}", n + 1),
            Self::Loopback(_) => "127.0.0.1".to_owned(),
        }
    }

    fn port(self) -> u16 {
        match self {
            Self::Namespace => 6443,
            Self::Loopback(port) => port,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The name of a temporary directory is random, so it can contain a placeholder.
    #[test]
    fn placeholders_are_not_replaced_in_a_path() -> Result {
        let other = "unix:///tmp/V1-V2-PLAIN-AES-SOCKET/other.sock";
        let entries = format!("secrets: V1, {{kms: {{name: other, endpoint: '{other}'}}}}, PLAIN");
        let text = encryption_config(&entries, Path::new("/tmp/V2/kms.sock"));

        let file: Value = serde_saphyr::from_str(&text)?;
        let expected = json!([
            { "kms": { "name": "vault-v1", "endpoint": "unix:///tmp/V2/kms.sock" } },
            { "kms": { "name": "other", "endpoint": other } },
            { "identity": {} },
        ]);
        assert_eq!(file["resources"][0]["providers"], expected);
        Ok(())
    }
}
