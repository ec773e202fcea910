//! A KMS client for the daemon's socket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::proto::{v1beta1, v2};
use crate::{Result, fail};

/// kube-apiserver's deadline for a call.
pub const APISERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The default deadline for a call. It is generous so that a busy machine does not fail tests that
/// are unrelated to timing.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// A client of a KMS plugin. It connects on the first call and reconnects after errors. Clones
/// share the connection; [`Kms::with_new_connection`] opens another one.
#[derive(Debug, Clone)]
pub struct Kms {
    socket: PathBuf,
    timeout: Duration,
    channel: Channel,
}

/// KMS v1 (`v1beta1`).
#[derive(Debug, Clone)]
pub struct V1(Kms);

/// KMS v2.
#[derive(Debug, Clone)]
pub struct V2(Kms);

// === impl Kms ===

impl Kms {
    /// Creates a client for this socket path. Requires a tokio runtime.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        let socket = socket.into();
        let channel = channel(&socket);
        Self { socket, timeout: DEFAULT_TIMEOUT, channel }
    }

    /// Sets the deadline of each call, which is sent as `grpc-timeout`.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets kube-apiserver's 3-second deadline. Use it only when the deadline is the subject of the
    /// test: either calls must succeed in time despite a fault, or the daemon must wait for Vault
    /// until the deadline and then report the cause. Such a test belongs in the slow tier.
    #[must_use]
    pub fn with_apiserver_deadline(self) -> Self {
        self.timeout(APISERVER_TIMEOUT)
    }

    /// Returns the same client with a new connection.
    #[must_use]
    pub fn with_new_connection(&self) -> Self {
        Self { channel: channel(&self.socket), ..self.clone() }
    }

    /// Returns a KMS v1 client.
    pub fn v1(&self) -> V1 {
        V1(self.clone())
    }

    /// Returns a KMS v2 client.
    pub fn v2(&self) -> V2 {
        V2(self.clone())
    }

    /// The underlying channel, for other calls.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }
}

fn channel(socket: &Path) -> Channel {
    let socket = socket.to_owned();
    let endpoint = Endpoint::from_static("http://localhost");
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
        let socket = socket.clone();
        async move { UnixStream::connect(&socket).await.map(TokioIo::new) }
    }))
}

// === impl V1 ===

impl V1 {
    /// Calls `Version`.
    pub async fn version(&self) -> Result<v1beta1::VersionResponse, Status> {
        let request = self.0.request(v1beta1::VersionRequest { version: "v1beta1".to_owned() });
        self.client().version(request).await.map(tonic::Response::into_inner)
    }

    /// Calls `Encrypt`.
    pub async fn encrypt(&self, plain: &[u8]) -> Result<Vec<u8>, Status> {
        let message =
            v1beta1::EncryptRequest { version: "v1beta1".to_owned(), plain: plain.to_vec() };
        let response = self.client().encrypt(self.0.request(message)).await?;
        Ok(response.into_inner().cipher)
    }

    /// Calls `Decrypt`, and returns the plaintext.
    pub async fn decrypt(&self, cipher: &[u8]) -> Result<Vec<u8>, Status> {
        let message =
            v1beta1::DecryptRequest { version: "v1beta1".to_owned(), cipher: cipher.to_vec() };
        let response = self.client().decrypt(self.0.request(message)).await?;
        Ok(response.into_inner().plain)
    }

    fn client(
        &self,
    ) -> v1beta1::key_management_service_client::KeyManagementServiceClient<Channel> {
        v1beta1::key_management_service_client::KeyManagementServiceClient::new(self.0.channel())
    }
}

// === impl V2 ===

impl V2 {
    /// Calls `Status`.
    pub async fn status(&self) -> Result<v2::StatusResponse, Status> {
        let request = self.0.request(v2::StatusRequest {});
        self.client().status(request).await.map(tonic::Response::into_inner)
    }

    /// Calls `Encrypt`.
    pub async fn encrypt(
        &self,
        plaintext: &[u8],
        uid: &str,
    ) -> Result<v2::EncryptResponse, Status> {
        let message = v2::EncryptRequest { plaintext: plaintext.to_vec(), uid: uid.to_owned() };
        let response = self.client().encrypt(self.0.request(message)).await?;
        Ok(response.into_inner())
    }

    /// Calls `Decrypt` with a response from [`V2::encrypt`].
    pub async fn decrypt(
        &self,
        encrypted: &v2::EncryptResponse,
        uid: &str,
    ) -> Result<Vec<u8>, Status> {
        self.decrypt_request(v2::DecryptRequest {
            ciphertext: encrypted.ciphertext.clone(),
            uid: uid.to_owned(),
            key_id: encrypted.key_id.clone(),
            annotations: encrypted.annotations.clone(),
        })
        .await
    }

    /// Sends an arbitrary `DecryptRequest`.
    pub async fn decrypt_request(&self, message: v2::DecryptRequest) -> Result<Vec<u8>, Status> {
        let response = self.client().decrypt(self.0.request(message)).await?;
        Ok(response.into_inner().plaintext)
    }

    /// Waits until `Status` reports `ok`, and returns that response.
    pub async fn wait_ok(&self, within: Duration) -> Result<v2::StatusResponse> {
        crate::eventually("KMS v2 Status reports ok", within, || async {
            let status = self.status().await?;
            if status.healthz != "ok" {
                fail!("healthz is {:?}", status.healthz);
            }
            Ok(Some(status))
        })
        .await
    }

    /// Waits until `Status` reports `ok` with a key_id other than `previous`, and returns that
    /// response.
    pub async fn wait_key_id_change(
        &self,
        previous: &str,
        within: Duration,
    ) -> Result<v2::StatusResponse> {
        crate::eventually("KMS v2 Status reports another key_id", within, || async {
            let status = self.status().await?;
            Ok((status.healthz == "ok" && status.key_id != previous).then_some(status))
        })
        .await
    }

    fn client(&self) -> v2::key_management_service_client::KeyManagementServiceClient<Channel> {
        v2::key_management_service_client::KeyManagementServiceClient::new(self.0.channel())
    }
}
