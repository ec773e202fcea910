//! Starts a real etcd, with one member or several.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

use crate::process::{Process, disk_directory, storage_directory};
use crate::tls::{Authority, IdentityFiles, Validity};
use crate::{Context, Result, Signal, WAIT_TIMEOUT, eventually, fail, free_port, install};

mod client;

pub use client::EtcdClient;

/// How often [`Etcd::heap_growth_during`] reads the size of the heap.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

/// A running etcd member on loopback with its own temporary directory. It is killed when dropped.
#[derive(Debug)]
pub struct Etcd {
    process: Process,
    program: PathBuf,
    flags: Vec<String>,
    client: EtcdClient,
    endpoint: String,
    peer_url: String,
    /// The URL that serves `/metrics`.
    http_endpoint: String,
    tls: Option<Tls>,
    // Keep this field last, so that the directory is removed after the process has ended.
    directory: tempfile::TempDir,
}

/// Options for [`Etcd::start_with`].
#[derive(Debug, Clone, Copy)]
pub struct EtcdOptions {
    /// Runs [etcd 3.6](install::etcd_3_6) instead of [`install::etcd`], which may be as old as 3.4.
    pub version_3_6: bool,
    /// Enables TLS and requires client certificates.
    pub tls: bool,
    /// The size limit of the database, in bytes.
    pub quota: u64,
    /// Serves only gRPC on the client port, as on k3s and RKE2. Requires `version_3_6`.
    pub separate_http_port: bool,
    /// Whether etcd 3.6 keeps only a few Raft entries in memory. By default, the last 5,000 writes
    /// stay on its heap.
    pub short_log: bool,
    /// Keeps the data on disk, where every write has to be synced. By default, it is in memory.
    pub on_disk: bool,
}

/// The files and the authority that a TLS client needs.
#[derive(Debug)]
struct Tls {
    authority: Authority,
    ca: PathBuf,
    client: IdentityFiles,
}

// === impl Etcd ===

impl Etcd {
    /// Starts an etcd without TLS.
    pub async fn start() -> Result<Self> {
        Self::start_with(EtcdOptions::default()).await
    }

    /// Starts an etcd without TLS, and limits its database to `quota` bytes.
    pub async fn start_with_quota(quota: u64) -> Result<Self> {
        Self::start_with(EtcdOptions { quota, ..EtcdOptions::default() }).await
    }

    /// Starts an etcd with TLS that requires client certificates, as on a control plane.
    pub async fn start_with_tls() -> Result<Self> {
        Self::start_with(EtcdOptions { tls: true, ..EtcdOptions::default() }).await
    }

    /// Starts an etcd with these options.
    pub async fn start_with(options: EtcdOptions) -> Result<Self> {
        Self::start_cluster(&[options]).await?.pop().context("no member")
    }

    /// Starts a cluster with a member for each of the `options`. With TLS, each member would have
    /// its own certificate authority.
    pub async fn start_cluster(options: &[EtcdOptions]) -> Result<Vec<Self>> {
        let mut tries = 3;
        loop {
            match Self::try_start_cluster(options).await {
                Err(error) if tries > 1 && error.to_string().contains("address already in use") => {
                    tries -= 1;
                }
                result => return result,
            }
        }
    }

    async fn try_start_cluster(options: &[EtcdOptions]) -> Result<Vec<Self>> {
        let peer_url = |_| Ok(format!("http://127.0.0.1:{}", free_port()?));
        let peers: Vec<_> = options.iter().map(peer_url).collect::<Result<_>>()?;
        let mut members = Vec::new();
        for (index, options) in options.iter().enumerate() {
            members.push(Self::spawn(*options, index, &peers, "new").await?);
        }
        for member in &members {
            member.wait_until_up().await?;
        }
        Ok(members)
    }

    /// Adds a learner to a cluster in which this is the only member.
    pub async fn add_learner(&self, options: EtcdOptions) -> Result<Self> {
        let peers = [self.peer_url.clone(), format!("http://127.0.0.1:{}", free_port()?)];
        self.client.add_learner(&peers[1]).await?;
        let learner = Self::spawn(options, 1, &peers, "existing").await?;
        eventually("the learner responds", WAIT_TIMEOUT, || async {
            learner.client.status().await.map(Some)
        })
        .await?;
        Ok(learner)
    }

    /// Starts the member whose peer URL is `peers[index]`, without waiting for it.
    async fn spawn(
        options: EtcdOptions,
        index: usize,
        peers: &[String],
        cluster_state: &str,
    ) -> Result<Self> {
        let EtcdOptions {
            version_3_6,
            tls: with_tls,
            quota,
            separate_http_port,
            short_log,
            on_disk,
        } = options;
        let find_program = if version_3_6 { install::etcd_3_6 } else { install::etcd };
        let program = tokio::task::spawn_blocking(find_program).await??;
        let create_directory = if on_disk { disk_directory } else { storage_directory };
        let directory = create_directory("lab-etcd-")?;
        let tls = if with_tls { Some(Tls::create(directory.path())?) } else { None };
        let scheme = if with_tls { "https" } else { "http" };
        let endpoint = format!("{scheme}://127.0.0.1:{}", free_port()?);
        let cluster: Vec<_> =
            peers.iter().enumerate().map(|(index, url)| format!("member-{index}={url}")).collect();

        let file = |name: &str| directory.path().join(name).display().to_string();
        let mut flags = vec![
            format!("--name=member-{index}"),
            format!("--data-dir={}", file("data")),
            format!("--listen-client-urls={endpoint}"),
            format!("--advertise-client-urls={endpoint}"),
            format!("--listen-peer-urls={}", peers[index]),
            format!("--initial-advertise-peer-urls={}", peers[index]),
            format!("--initial-cluster={}", cluster.join(",")),
            format!("--initial-cluster-state={cluster_state}"),
            format!("--quota-backend-bytes={quota}"),
            // The JSON gateway would present the server certificate as a client certificate, which
            // fails.
            "--enable-grpc-gateway=false".to_owned(),
        ];
        let mut http_endpoint = endpoint.clone();
        if separate_http_port {
            http_endpoint = format!("{scheme}://127.0.0.1:{}", free_port()?);
            flags.push(format!("--listen-client-http-urls={http_endpoint}"));
        }
        if short_log {
            flags
                .extend(["--snapshot-count=20", "--snapshot-catchup-entries=20"].map(String::from));
        }
        if with_tls {
            flags.push(format!("--cert-file={}", file("server.pem")));
            flags.push(format!("--key-file={}", file("server-key.pem")));
            flags.push(format!("--trusted-ca-file={}", file("ca.pem")));
            flags.push("--client-cert-auth".to_owned());
        }
        let process = spawn_process(&program, &flags, directory.path())?;
        let client = EtcdClient::new(channel(&endpoint, tls.as_ref())?);
        let peer_url = peers[index].clone();
        Ok(Self {
            process,
            program,
            flags,
            client,
            endpoint,
            peer_url,
            http_endpoint,
            tls,
            directory,
        })
    }

    /// Kills the member if it is running, starts it again, and waits until it serves reads.
    pub async fn restart(&mut self) -> Result {
        self.process.kill();
        self.process = spawn_process(&self.program, &self.flags, self.directory.path())?;
        self.wait_until_up().await
    }

    async fn wait_until_up(&self) -> Result {
        let up = eventually("etcd responds", WAIT_TIMEOUT, || async {
            if self.process.exited().is_some() {
                return Ok(Some(false));
            }
            Ok(self.client.get("/").await.ok().map(|_| true))
        });
        match up.await {
            Ok(true) => Ok(()),
            Ok(false) => fail!("etcd has exited:\n{}", self.process.tail()),
            Err(error) => fail!("{error}:\n{}", self.process.tail()),
        }
    }

    /// The client URL.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Returns a client.
    pub fn client(&self) -> &EtcdClient {
        &self.client
    }

    /// The command-line options with which `vault-kms-proxy` connects to this etcd.
    pub fn options(&self) -> Vec<String> {
        let mut options = vec![format!("--endpoints={}", self.endpoint)];
        if let Some(tls) = &self.tls {
            options.push(format!("--cacert={}", tls.ca.display()));
            options.push(format!("--cert={}", tls.client.cert.display()));
            options.push(format!("--key={}", tls.client.key.display()));
        }
        options
    }

    /// The authority that signed the certificates, if TLS is enabled.
    pub fn ca(&self) -> Option<&Authority> {
        self.tls.as_ref().map(|tls| &tls.authority)
    }

    /// The temporary directory.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Kills the process (SIGKILL).
    pub fn kill(&self) {
        self.process.kill();
    }

    /// Suspends (`STOP`) or resumes (`CONT`) the process.
    pub fn signal(&self, signal: Signal) -> Result {
        self.process.signal(signal)
    }

    /// The value of a metric without labels. This does not work with TLS.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        let config = crate::tls::client_config_without_roots()?;
        let http =
            reqwest::Client::builder().tls_backend_preconfigured(config).no_proxy().build()?;
        let text = http.get(format!("{}/metrics", self.http_endpoint)).send().await?.text().await?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.context(format!("etcd has no metric {name}"))?.parse().context(name)
    }

    /// The size of the process's anonymous memory in bytes. Unlike its resident size, this excludes
    /// the database file, which etcd maps into memory.
    pub fn heap_size(&self) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.pid()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        let kibibytes = line.context("etcd has exited")?.trim().trim_end_matches(" kB");
        Ok(kibibytes.parse::<u64>()? << 10)
    }

    /// Runs `work`. Returns its result, and the peak of [`Etcd::heap_size`] above its initial value.
    /// Go keeps freed memory for minutes, so use [`EtcdOptions::short_log`], and
    /// [restart](Etcd::restart) the member first.
    pub async fn heap_growth_during<T>(&self, work: impl Future<Output = T>) -> Result<(T, u64)> {
        let initial = self.heap_size()?;
        let mut peak = initial;
        let mut work = std::pin::pin!(work);
        loop {
            let result = tokio::time::timeout(SAMPLE_INTERVAL, &mut work).await;
            peak = peak.max(self.heap_size()?);
            if let Ok(result) = result {
                return Ok((result, peak - initial));
            }
        }
    }
}

fn spawn_process(program: &Path, flags: &[String], directory: &Path) -> Result<Process> {
    let mut command = Command::new(program);
    // Keep Go's default, because tests measure etcd's heap.
    command.args(flags).env("GOGC", "100");
    // Do not inherit settings from the environment.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ETCD") {
            command.env_remove(&name);
        }
    }
    Process::spawn("etcd", command, &directory.join("etcd.log"))
}

// === impl EtcdOptions ===

impl Default for EtcdOptions {
    fn default() -> Self {
        Self {
            version_3_6: false,
            tls: false,
            quota: 2 << 30,
            separate_http_port: false,
            short_log: false,
            on_disk: false,
        }
    }
}

// === impl Tls ===

impl Tls {
    fn create(directory: &Path) -> Result<Self> {
        let authority = Authority::new("etcd-ca")?;
        let ca = directory.join("ca.pem");
        std::fs::write(&ca, authority.pem())?;
        authority.server()?.write(directory, "server")?;
        let client = authority.client("kube-apiserver-etcd-client", Validity::Now)?;
        let client = client.write(directory, "client")?;
        Ok(Self { authority, ca, client })
    }
}

fn channel(endpoint: &str, tls: Option<&Tls>) -> Result<Channel> {
    let Some(tls) = tls else {
        return Ok(Endpoint::from_shared(endpoint.to_owned())?.connect_lazy());
    };
    let identity = crate::tls::Identity {
        cert_pem: std::fs::read_to_string(&tls.client.cert)?,
        key_pem: std::fs::read_to_string(&tls.client.key)?,
    };
    let mut config = tls.authority.client_config_as(&identity)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config));
    let address = endpoint.trim_start_matches("https://").to_owned();
    let dial = tower::service_fn(move |_: http::Uri| {
        let connector = connector.clone();
        let address = address.clone();
        async move {
            let stream = tokio::net::TcpStream::connect(&address).await?;
            let name = rustls::pki_types::ServerName::from(std::net::Ipv4Addr::LOCALHOST);
            let stream = connector.connect(name.to_owned(), stream).await?;
            Ok::<_, std::io::Error>(hyper_util::rt::TokioIo::new(stream))
        }
    });
    // The connector adds TLS, so tonic needs an http URL.
    let plain = endpoint.replacen("https", "http", 1);
    let endpoint = Endpoint::from_shared(plain).context("etcd's URL")?;
    Ok(endpoint.connect_with_connector_lazy(dial))
}
