//! Clients of the daemon on this node: its KMS socket, and its admin endpoints.

use std::path::{Path, PathBuf};
use std::time::Duration;

use http::Uri;
use serde::de::DeserializeOwned;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

use crate::causes::innermost;
use crate::config::settings::Settings;
use crate::daemon::statusz::{DaemonStatus, Running};
use crate::etcd::value::Body;
use crate::file::is_same;
use crate::keyring::TEST_UID;
use crate::proto::{v1beta1, v2};

/// The timeout of Status and Version, and of `/statusz`.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout of Decrypt, for which the daemon asks Vault.
const DECRYPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of [`running_config`]. It is short, because there may be no running daemon.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum size of a response from an admin endpoint. It usually has a few kilobytes.
const MAX_BYTES: usize = 4 << 20;

/// A connection to a KMS plugin, which is usually the daemon.
#[derive(Clone, Debug)]
pub(crate) struct Plugin(Channel);

/// Whether Vault decrypts a data encryption key.
pub(crate) enum Decrypts {
    Yes,
    No(String),
    /// A temporary failure does not show whether it can be decrypted.
    Unknown(String),
}

/// Why a call on the KMS socket failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DaemonError {
    #[error("{socket}: {cause}; is the plugin running, and may this user connect?")]
    Connect { socket: PathBuf, cause: String },
    #[error("{}", .0.message())]
    Call(#[from] tonic::Status),
    #[error("the daemon on this node cannot encrypt: {0}")]
    Unhealthy(String),
}

/// Why an admin endpoint could not be read. The message does not contain the address.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdminError {
    #[error("{}", innermost(.0))]
    Request(#[from] reqwest::Error),
    #[error(
        "HTTP 404; the daemon serves this only on a loopback address, such as 127.0.0.1; if it has \
         an older version, restart it"
    )]
    NotFound,
    #[error("HTTP {0}")]
    Status(u16),
    #[error("the answer is not from vault-kms-proxy")]
    Foreign,
}

// === impl Plugin ===

impl Plugin {
    /// Connects to a socket. Like kube-apiserver, sends `localhost` as `:authority`. There is no timeout, because
    /// connecting does not wait for a response.
    pub(crate) async fn connect(socket: &Path) -> Result<Self, DaemonError> {
        let connect = async {
            let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()))?;
            endpoint.origin(Uri::from_static("http://localhost")).connect().await
        };
        connect.await.map(Self).map_err(|error| DaemonError::Connect {
            socket: socket.to_owned(),
            cause: innermost(&error).to_string(),
        })
    }

    /// Calls Version of KMS v1, which does not need Vault.
    pub(crate) async fn version(&self) -> Result<v1beta1::VersionResponse, DaemonError> {
        let mut client =
            v1beta1::key_management_service_client::KeyManagementServiceClient::new(self.0.clone());
        let message = v1beta1::VersionRequest { version: "v1beta1".to_owned() };
        Ok(client.version(request(message, TIMEOUT)).await?.into_inner())
    }

    /// Asks the daemon to decrypt a data encryption key. With [`TEST_UID`], it asks Vault and uses no local key.
    pub(crate) async fn decrypt(&self, body: Body) -> Decrypts {
        let Body { key_id, ciphertext, annotations } = body;
        let message = v2::DecryptRequest { ciphertext, uid: TEST_UID.into(), key_id, annotations };
        let Err(status) = self.v2().decrypt(request(message, DECRYPT_TIMEOUT)).await else {
            return Decrypts::Yes;
        };
        let why = status.message().to_owned();
        match status.code() {
            Code::InvalidArgument | Code::FailedPrecondition | Code::NotFound => Decrypts::No(why),
            _ => Decrypts::Unknown(why),
        }
    }

    fn v2(&self) -> v2::key_management_service_client::KeyManagementServiceClient<Channel> {
        v2::key_management_service_client::KeyManagementServiceClient::new(self.0.clone())
    }
}

/// The key ID that the daemon behind `socket` reports to kube-apiserver.
///
/// # Errors
/// When the daemon does not respond, or cannot encrypt.
pub(crate) async fn current_key_id(socket: &Path) -> Result<String, DaemonError> {
    let mut client = Plugin::connect(socket).await?.v2();
    let status = client.status(request(v2::StatusRequest {}, TIMEOUT)).await?.into_inner();
    if status.healthz != "ok" {
        return Err(DaemonError::Unhealthy(status.healthz));
    }
    Ok(status.key_id)
}

/// Like kube-apiserver, tells the plugin the timeout.
fn request<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// Reads the running configuration of the daemon with these `settings`, which come from `file`. `None` if no daemon
/// responds at [`admin_url`], or if that daemon uses another file.
pub(crate) async fn running_config(settings: &Settings, file: Option<&Path>) -> Option<Running> {
    let running: Running = fetch(&admin_url(settings)?, "/configz", LOCAL_TIMEOUT).await.ok()?;
    let uses_file = match (&running.file, file) {
        (Some(used), Some(file)) => is_same(Path::new(used), file),
        (used, file) => used.is_none() && file.is_none(),
    };
    uses_file.then_some(running)
}

/// The key versions that the daemon with these `settings` reports as lost. Empty if no daemon responds.
pub(crate) async fn lost_keys(settings: &Settings) -> Vec<String> {
    let Some(url) = admin_url(settings) else { return Vec::new() };
    let running = fetch::<Running>(&url, "/configz", LOCAL_TIMEOUT).await;
    running.map(|running| running.lost).unwrap_or_default()
}

/// Reads `/statusz` of the daemon with these `settings`. `None` if no daemon responds.
pub(crate) async fn status(settings: &Settings) -> Option<DaemonStatus> {
    fetch(&admin_url(settings)?, "/statusz", TIMEOUT).await.ok()
}

/// The URL of the first loopback address in `admin.listen` whose port is not 0. `0.0.0.0` and `[::]` include
/// 127.0.0.1.
pub(crate) fn admin_url(settings: &Settings) -> Option<String> {
    let mut addresses = settings.admin.iter().filter(|address| address.port() != 0);
    addresses.find_map(|address| match address.ip() {
        ip if ip.is_loopback() => Some(format!("http://{address}")),
        ip if ip.is_unspecified() => Some(format!("http://127.0.0.1:{}", address.port())),
        _ => None,
    })
}

/// Reads the JSON document at `path`, such as `/configz`, from the admin address `url`, which may lack `http://`.
pub(crate) async fn fetch<T: DeserializeOwned>(
    url: &str,
    path: &str,
    timeout: Duration,
) -> Result<T, AdminError> {
    // The URL may already end with the path.
    let base = url.trim_end_matches('/').trim_end_matches(path);
    let scheme = if base.contains("://") { "" } else { "http://" };
    let client = reqwest::Client::builder()
        .timeout(timeout)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .retry(reqwest::retry::never())
        // Load no CA certificates: the machine may have none, and this does not use TLS.
        .tls_certs_only([])
        .build()?;
    let mut response = client.get(format!("{scheme}{base}{path}")).send().await?;
    match response.status().as_u16() {
        200 => {}
        404 => return Err(AdminError::NotFound),
        status => return Err(AdminError::Status(status)),
    }
    let mut json = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        json.extend_from_slice(&chunk);
        if json.len() > MAX_BYTES {
            return Err(AdminError::Foreign);
        }
    }
    serde_json::from_slice(&json).map_err(|_| AdminError::Foreign)
}
