//! The stub server: a minimal tonic server that responds from memory. Its latency is a lower bound
//! for any KMS plugin.
//!
//! The server runs in its own process. For a fair comparison, it uses the same protobuf codec as
//! the daemon and, like the daemon, bypasses tonic's slower router.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use lab::{Context, Kms, Result, eventually};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixListener;
use tokio::process::{Child, Command};
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};
use tower::Service as _;
use vault_kms_proxy::proto::v1beta1::{self, key_management_service_server as v1_server};
use vault_kms_proxy::proto::v2::key_management_service_server as v2_server;
use vault_kms_proxy::proto::v2::{
    DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, StatusRequest, StatusResponse,
};

use crate::measure::Measurements;
use crate::target::KEY_NAME;

/// The flag that makes the benchmark binary run as the stub server.
pub(crate) const SERVE_FLAG: &str = "--serve-stub";

/// The number of calls to one server before switching to the next. Short turns spread noise evenly
/// across the servers.
const CALLS_PER_TURN: usize = 50;

/// A running stub server. It stops when its standard input closes, so it cannot outlive the
/// benchmark.
pub(crate) struct StubServer {
    pub(crate) kms: Kms,
    _process: Child,
    _directory: tempfile::TempDir,
}

/// A KMS v2 service that implements only Status, with a fixed response.
struct V2Stub(StatusResponse);

/// A KMS v1 service that stores each plaintext in a table, indexed by its fake ciphertext.
#[derive(Default)]
struct V1Stub(Mutex<HashMap<Vec<u8>, Vec<u8>>>);

/// Measures the latency of Status with one caller, alternating between the servers until each has
/// been called for `seconds`. The first turn is a warm-up, and its latencies are not recorded.
pub(crate) async fn measure_status(servers: &[Kms], seconds: f64) -> Result<Vec<Measurements>> {
    let mut results: Vec<_> = servers.iter().map(|_| Measurements::new()).collect();
    let duration = Duration::from_secs_f64(seconds);
    let mut is_warmed_up = false;

    while results.iter().any(|result| result.elapsed < duration) {
        for (kms, result) in servers.iter().zip(&mut results) {
            let turn_start = tokio::time::Instant::now();
            for _ in 0..CALLS_PER_TURN {
                let call_start = tokio::time::Instant::now();
                kms.v2().status().await?;
                if is_warmed_up {
                    result.record(call_start.elapsed())?;
                }
            }
            result.elapsed += turn_start.elapsed();
        }
        is_warmed_up = true;
    }
    Ok(results)
}

/// Serves KMS calls on `socket` until standard input is closed.
pub(crate) async fn serve(socket: PathBuf) -> Result {
    // For a fair comparison, this response is the same size as the daemon's.
    let response = StatusResponse {
        version: "v2".to_owned(),
        healthz: "ok".to_owned(),
        key_id: "kube:v1:0123456789abcdef".to_owned(),
    };
    let listener = tokio_stream::wrappers::UnixListenerStream::new(UnixListener::bind(socket)?);
    let stdin_closed = async {
        let _ = tokio::io::stdin().read(&mut [0]).await;
    };

    let mut v1 = v1_server::KeyManagementServiceServer::new(V1Stub::default());
    let mut v2 = v2_server::KeyManagementServiceServer::new(V2Stub(response));
    let services = tower::service_fn(move |request: http::Request<tonic::body::Body>| {
        if request.uri().path().starts_with("/v2.") { v2.call(request) } else { v1.call(request) }
    });
    let server = tonic::transport::Server::builder();
    Ok(server.serve_with_incoming_shutdown(services, listener, stdin_closed).await?)
}

// === impl StubServer ===

impl StubServer {
    /// Starts the server in a child process, and waits until it responds.
    pub(crate) async fn start() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let socket = directory.path().join("stub.sock");
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(SERVE_FLAG).arg(&socket).stdin(Stdio::piped()).kill_on_drop(true);
        let process = command.spawn().context("cannot start the stub server")?;
        let kms = wait_until_serving(&socket).await?;
        Ok(Self { kms, _process: process, _directory: directory })
    }
}

async fn wait_until_serving(socket: &Path) -> Result<Kms> {
    let kms = Kms::new(socket).with_apiserver_deadline();
    eventually("the stub server responds", Duration::from_secs(10), || async {
        kms.v2().status().await?;
        Ok(Some(()))
    })
    .await?;
    Ok(kms)
}

// === impl V2Stub ===

#[tonic::async_trait]
impl v2_server::KeyManagementService for V2Stub {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(self.0.clone()))
    }

    async fn decrypt(
        &self,
        _: Request<DecryptRequest>,
    ) -> Result<Response<DecryptResponse>, Status> {
        Err(Status::unimplemented("not supported by the stub server"))
    }

    async fn encrypt(
        &self,
        _: Request<EncryptRequest>,
    ) -> Result<Response<EncryptResponse>, Status> {
        Err(Status::unimplemented("not supported by the stub server"))
    }
}

// === impl V1Stub ===

#[tonic::async_trait]
impl v1_server::KeyManagementService for V1Stub {
    async fn version(
        &self,
        _: Request<v1beta1::VersionRequest>,
    ) -> Result<Response<v1beta1::VersionResponse>, Status> {
        Err(Status::unimplemented("not supported by the stub server"))
    }

    async fn decrypt(
        &self,
        request: Request<v1beta1::DecryptRequest>,
    ) -> Result<Response<v1beta1::DecryptResponse>, Status> {
        let entry = self.0.lock().await.get(&request.get_ref().cipher).cloned();
        let plain = entry.ok_or_else(|| Status::not_found("unknown ciphertext"))?;
        Ok(Response::new(v1beta1::DecryptResponse { plain }))
    }

    async fn encrypt(
        &self,
        request: Request<v1beta1::EncryptRequest>,
    ) -> Result<Response<v1beta1::EncryptResponse>, Status> {
        let plain = request.into_inner().plain;
        // For a fair comparison, this ciphertext is the same length as the daemon's.
        let ciphertext = format!("{KEY_NAME}:v1:{:0>80}", hex::encode(&plain)).into_bytes();
        self.0.lock().await.insert(ciphertext.clone(), plain);
        Ok(Response::new(v1beta1::EncryptResponse { cipher: ciphertext }))
    }
}
