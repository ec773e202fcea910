//! The lower limit for the latency of calls: a bare tonic server in its own process that answers
//! from memory. It has the daemon's codec and, like the daemon, does without tonic's slower router.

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

use crate::measure::Measured;
use crate::side::KEY;

/// With this argument, this program runs the server.
pub(crate) const SERVE: &str = "--serve-echo";

/// Calls to one server before switching to the next, so that noise affects all equally.
const TURN: usize = 50;

/// A running server. It stops when its standard input closes, which also happens when this process
/// ends.
pub(crate) struct Echo {
    pub(crate) kms: Kms,
    _process: Child,
    _folder: tempfile::TempDir,
}

/// KMS v2, only with Status.
struct Service(StatusResponse);

/// KMS v1: the keys that were encrypted, by ciphertext.
#[derive(Default)]
struct Table(Mutex<HashMap<Vec<u8>, Vec<u8>>>);

/// Measures Status with one caller, alternating between the servers, for `seconds` each.
pub(crate) async fn take_turns(sides: &[Kms], seconds: f64) -> Result<Vec<Measured>> {
    let mut all: Vec<_> = sides.iter().map(|_| Measured::new()).collect();
    let wanted = Duration::from_secs_f64(seconds);
    let mut is_warm = false;
    while all.iter().any(|side| side.busy < wanted) {
        for (kms, measured) in sides.iter().zip(&mut all) {
            let begin = tokio::time::Instant::now();
            for _ in 0..TURN {
                let start = tokio::time::Instant::now();
                kms.v2().status().await?;
                if is_warm {
                    measured.record(start.elapsed())?;
                }
            }
            measured.busy += begin.elapsed();
        }
        is_warm = true;
    }
    Ok(all)
}

/// Serves until standard input is closed.
pub(crate) async fn serve(socket: PathBuf) -> Result {
    // The same size as the daemon's answer.
    let answer = StatusResponse {
        version: "v2".to_owned(),
        healthz: "ok".to_owned(),
        key_id: "kube:v1:0123456789abcdef".to_owned(),
    };
    let listener = tokio_stream::wrappers::UnixListenerStream::new(UnixListener::bind(socket)?);
    let ended = async {
        let _ = tokio::io::stdin().read(&mut [0]).await;
    };
    let mut v1 = v1_server::KeyManagementServiceServer::new(Table::default());
    let mut v2 = v2_server::KeyManagementServiceServer::new(Service(answer));
    let services = tower::service_fn(move |request: http::Request<tonic::body::Body>| {
        if request.uri().path().starts_with("/v2.") { v2.call(request) } else { v1.call(request) }
    });
    let server = tonic::transport::Server::builder();
    Ok(server.serve_with_incoming_shutdown(services, listener, ended).await?)
}

// === impl Echo ===

impl Echo {
    /// Starts a server.
    pub(crate) async fn start() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let socket = folder.path().join("echo.sock");
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(SERVE).arg(&socket).stdin(Stdio::piped()).kill_on_drop(true);
        let process = command.spawn().context("cannot start the echo server")?;
        let kms = wait_until_up(&socket).await?;
        Ok(Self { kms, _process: process, _folder: folder })
    }
}

async fn wait_until_up(socket: &Path) -> Result<Kms> {
    let kms = Kms::new(socket).with_apiserver_deadline();
    eventually("the echo server answers", Duration::from_secs(10), || async {
        kms.v2().status().await?;
        Ok(Some(()))
    })
    .await?;
    Ok(kms)
}

// === impl Service ===

#[tonic::async_trait]
impl v2_server::KeyManagementService for Service {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(self.0.clone()))
    }

    async fn decrypt(
        &self,
        _: Request<DecryptRequest>,
    ) -> Result<Response<DecryptResponse>, Status> {
        Err(Status::unimplemented("not supported by the echo server"))
    }

    async fn encrypt(
        &self,
        _: Request<EncryptRequest>,
    ) -> Result<Response<EncryptResponse>, Status> {
        Err(Status::unimplemented("not supported by the echo server"))
    }
}

// === impl Table ===

#[tonic::async_trait]
impl v1_server::KeyManagementService for Table {
    async fn version(
        &self,
        _: Request<v1beta1::VersionRequest>,
    ) -> Result<Response<v1beta1::VersionResponse>, Status> {
        Err(Status::unimplemented("not supported by the echo server"))
    }

    async fn decrypt(
        &self,
        request: Request<v1beta1::DecryptRequest>,
    ) -> Result<Response<v1beta1::DecryptResponse>, Status> {
        let plain = self.0.lock().await.get(&request.get_ref().cipher).cloned();
        let plain = plain.ok_or_else(|| Status::not_found("unknown ciphertext"))?;
        Ok(Response::new(v1beta1::DecryptResponse { plain }))
    }

    async fn encrypt(
        &self,
        request: Request<v1beta1::EncryptRequest>,
    ) -> Result<Response<v1beta1::EncryptResponse>, Status> {
        let plain = request.into_inner().plain;
        // The same length as the daemon's ciphertext.
        let cipher = format!("{KEY}:v1:{:0>80}", hex::encode(&plain)).into_bytes();
        self.0.lock().await.insert(cipher.clone(), plain);
        Ok(Response::new(v1beta1::EncryptResponse { cipher }))
    }
}
