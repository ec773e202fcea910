//! Starts a real etcd with one member.

use std::path::Path;
use std::process::Command;

use tonic::transport::{Channel, Endpoint};

use crate::process::{Process, storage_directory};
use crate::tls::{Authority, IdentityFiles, Validity};
use crate::{Context, Result, WAIT_TIMEOUT, eventually, fail, free_port, install};

mod client;

pub use client::EtcdClient;

/// A running etcd on loopback with its own temporary directory. It is killed when dropped.
#[derive(Debug)]
pub struct Etcd {
    process: Process,
    client: EtcdClient,
    endpoint: String,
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
}

/// The files and the authority that a TLS client needs.
#[derive(Debug)]
struct Tls {
    authority: Authority,
    ca: std::path::PathBuf,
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
        let mut tries = 3;
        loop {
            match Self::try_start(options).await {
                Err(error) if tries > 1 && error.to_string().contains("address already in use") => {
                    tries -= 1;
                }
                result => return result,
            }
        }
    }

    async fn try_start(options: EtcdOptions) -> Result<Self> {
        let EtcdOptions { version_3_6, tls: with_tls, quota, separate_http_port } = options;
        let find_program = if version_3_6 { install::etcd_3_6 } else { install::etcd };
        let program = tokio::task::spawn_blocking(find_program).await??;
        let directory = storage_directory("lab-etcd-")?;
        let tls = if with_tls { Some(Tls::create(directory.path())?) } else { None };
        let client_port = free_port()?;
        let peer_port = free_port()?;
        let scheme = if with_tls { "https" } else { "http" };
        let endpoint = format!("{scheme}://127.0.0.1:{client_port}");
        let peer = format!("http://127.0.0.1:{peer_port}");

        let mut command = Command::new(program);
        command.arg(format!("--data-dir={}", directory.path().join("data").display()));
        command.arg(format!("--listen-client-urls={endpoint}"));
        command.arg(format!("--advertise-client-urls={endpoint}"));
        command.arg(format!("--listen-peer-urls={peer}"));
        command.arg(format!("--initial-advertise-peer-urls={peer}"));
        command.arg(format!("--initial-cluster=default={peer}"));
        command.arg(format!("--quota-backend-bytes={quota}"));
        if separate_http_port {
            command.arg(format!("--listen-client-http-urls={scheme}://127.0.0.1:{}", free_port()?));
        }
        // The JSON gateway would present the server certificate as a client certificate, which
        // fails.
        command.arg("--enable-grpc-gateway=false");
        if with_tls {
            let file = |name: &str| directory.path().join(name).display().to_string();
            command.arg(format!("--cert-file={}", file("server.pem")));
            command.arg(format!("--key-file={}", file("server-key.pem")));
            command.arg(format!("--trusted-ca-file={}", file("ca.pem")));
            command.arg("--client-cert-auth");
        }
        // Do not inherit settings from the environment.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("ETCD") {
                command.env_remove(&name);
            }
        }
        let process = Process::spawn("etcd", command, &directory.path().join("etcd.log"))?;
        let client = EtcdClient::new(channel(&endpoint, tls.as_ref())?);
        let etcd = Self { process, client, endpoint, tls, directory };
        etcd.wait_until_up().await?;
        Ok(etcd)
    }

    async fn wait_until_up(&self) -> Result {
        let up = eventually("etcd responds", WAIT_TIMEOUT, || async {
            if self.process.exited().is_some() {
                return Ok(Some(false));
            }
            Ok(self.client.keys("/").await.ok().map(|_| true))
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
}

// === impl EtcdOptions ===

impl Default for EtcdOptions {
    fn default() -> Self {
        Self { version_3_6: false, tls: false, quota: 2 << 30, separate_http_port: false }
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
