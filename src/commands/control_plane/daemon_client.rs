//! Clients for the KMS socket and the admin endpoints of the daemon on this node.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::Uri;
use serde::de::DeserializeOwned;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response};

use crate::commands::etcd::value::Body;
use crate::config::settings::Settings;
use crate::daemon::statusz::{DaemonStatus, RunningConfig};
use crate::error_chain::root_cause;
use crate::file::is_same_file;
use crate::keyring::{SELF_TEST_UID, VERIFY_UID};
use crate::proto::{v1beta1, v2};
use crate::server::v1::RUNTIME_NAME;

/// The timeout for the KMS Status and Version calls, and for `/statusz`.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for Encrypt and Decrypt. It is longer because the daemon has to contact Vault.
const VAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for `/configz`. It is short because the daemon may not be running.
const CONFIGZ_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum size of a response from an admin endpoint. A typical one is a few kilobytes.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// What to do about [`DaemonError::OtherPlugin`], for the commands that read or re-encrypt objects.
pub(crate) const OTHER_PLUGIN_ADVICE: &str = "\
    Do not restart kube-apiserver. Follow \"The socket was deleted or replaced\" in \
    docs/incidents/runbook.md.";

/// A connection to the daemon's KMS socket.
#[derive(Clone, Debug)]
pub(crate) struct Plugin(Channel);

/// The outcome of asking the daemon to decrypt a data encryption key (DEK).
pub(crate) enum DecryptOutcome {
    Decrypted,
    /// The DEK cannot be decrypted, for the given reason. Retrying will not help.
    Undecryptable(String),
    /// The call failed for a reason that may be temporary, so the DEK may still be valid.
    Inconclusive(String),
}

/// What the attempt to decrypt a DEK shows about its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyTest {
    Decrypted,
    /// The DEK's key version cannot be used: it is archived, trimmed or newer than the latest one,
    /// or the whole key is disabled or not configured.
    VersionUnavailable,
    /// The DEK is corrupt or belongs to another key, or the key does not exist.
    Rejected,
    /// The call failed for a reason that may be temporary.
    Inconclusive,
}

/// An error from a call on the KMS socket.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DaemonError {
    #[error(
        "cannot connect to {socket}. {cause}. Check that the daemon is running with that socket, \
         and that this user has permission to connect"
    )]
    Connect { socket: PathBuf, cause: String },
    #[error("{}", .0.message())]
    Call(#[from] tonic::Status),
    #[error("the daemon on this node cannot encrypt. {0}")]
    Unhealthy(String),
    #[error("another KMS plugin responds on {0}, instead of the daemon")]
    OtherPlugin(PathBuf),
}

/// An error from an admin endpoint. The message does not include the address.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdminError {
    #[error("{}", root_cause(.0))]
    Request(#[from] reqwest::Error),
    #[error(
        "HTTP 404; the daemon serves this endpoint only on a loopback address, such as 127.0.0.1"
    )]
    NotFound,
    #[error("HTTP {0}")]
    Status(u16),
    #[error("the response is not from vault-kms-proxy")]
    UnexpectedResponse,
}

// === impl KeyTest ===

impl KeyTest {
    /// Interprets the codes that [`crate::server::grpc_code`] assigns.
    fn of_error(status: &tonic::Status) -> Self {
        match status.code() {
            Code::FailedPrecondition => Self::VersionUnavailable,
            Code::InvalidArgument | Code::NotFound => Self::Rejected,
            _ => Self::Inconclusive,
        }
    }

    /// Whether Vault cannot decrypt the DEK, and retrying will not help.
    pub(crate) fn is_key_lost(self) -> bool {
        matches!(self, Self::VersionUnavailable | Self::Rejected)
    }
}

// === impl Plugin ===

impl Plugin {
    /// Connects to `socket`, and checks that no other plugin has taken it. Such a plugin has other
    /// key IDs and formats, so its responses would make readable objects appear stale or lost. If
    /// nothing responds, the check waits for [`TIMEOUT`], and leaves the error to the next call.
    ///
    /// # Errors
    /// Fails if the connection does, or if another plugin responds.
    pub(crate) async fn connect(socket: &Path) -> Result<Self, DaemonError> {
        let plugin = Self::connect_unchecked(socket).await?;
        match plugin.version(socket).await {
            Err(error @ DaemonError::OtherPlugin(_)) => Err(error),
            Ok(_) | Err(_) => Ok(plugin),
        }
    }

    /// Connects to `socket`. Like kube-apiserver, the client sends `localhost` as `:authority`. No
    /// timeout is needed, because connecting does not wait for a response from the plugin.
    async fn connect_unchecked(socket: &Path) -> Result<Self, DaemonError> {
        let connect = async {
            let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()))?;
            let endpoint = endpoint.user_agent(crate::USER_AGENT)?;
            endpoint.origin(Uri::from_static("http://localhost")).connect().await
        };
        connect.await.map(Self).map_err(|error| DaemonError::Connect {
            socket: socket.to_owned(),
            cause: root_cause(&error).to_string(),
        })
    }

    /// See [`version`]. `socket` is needed only for the error.
    async fn version(&self, socket: &Path) -> Result<v1beta1::VersionResponse, DaemonError> {
        let message = v1beta1::VersionRequest { version: "v1beta1".to_owned() };
        let result = self.v1().version(request(message, TIMEOUT)).await.map(Response::into_inner);
        if is_from_other_plugin(&result) {
            return Err(DaemonError::OtherPlugin(socket.to_owned()));
        }
        Ok(result?)
    }

    /// Asks the daemon to decrypt a DEK. The request carries [`VERIFY_UID`], so the daemon contacts
    /// Vault even if outage protection would let it use a local key.
    pub(crate) async fn decrypt(&self, body: Body) -> DecryptOutcome {
        let Err(status) = self.verify(body).await else { return DecryptOutcome::Decrypted };
        let reason = status.message().to_owned();
        if KeyTest::of_error(&status).is_key_lost() {
            DecryptOutcome::Undecryptable(reason)
        } else {
            DecryptOutcome::Inconclusive(reason)
        }
    }

    /// Like [`Self::decrypt`], but returns the kind of failure instead of its message.
    pub(crate) async fn test_key(&self, body: Body) -> KeyTest {
        match self.verify(body).await {
            Ok(()) => KeyTest::Decrypted,
            Err(status) => KeyTest::of_error(&status),
        }
    }

    async fn verify(&self, body: Body) -> Result<(), tonic::Status> {
        let Body { key_id, ciphertext, annotations } = body;
        let annotations = annotations.into_iter().collect();
        let message =
            v2::DecryptRequest { ciphertext, uid: VERIFY_UID.into(), key_id, annotations };
        self.v2().decrypt(request(message, VAULT_TIMEOUT)).await.map(drop)
    }

    /// Encrypts a test value with the current key, and asks Vault to decrypt it.
    pub(crate) async fn test_current_key(&self) -> DecryptOutcome {
        let message = v2::EncryptRequest { plaintext: vec![0; 32], uid: VERIFY_UID.into() };
        match self.v2().encrypt(request(message, VAULT_TIMEOUT)).await {
            Ok(response) => {
                let v2::EncryptResponse { ciphertext, key_id, annotations } = response.into_inner();
                let annotations = annotations.into_iter().collect();
                self.decrypt(Body { key_id, ciphertext, annotations }).await
            }
            Err(status) => DecryptOutcome::Inconclusive(status.message().to_owned()),
        }
    }

    fn v1(&self) -> v1beta1::key_management_service_client::KeyManagementServiceClient<Channel> {
        v1beta1::key_management_service_client::KeyManagementServiceClient::new(self.0.clone())
    }

    fn v2(&self) -> v2::key_management_service_client::KeyManagementServiceClient<Channel> {
        v2::key_management_service_client::KeyManagementServiceClient::new(self.0.clone())
    }
}

/// Calls the KMS v1 Version method of the daemon at `socket`, which does not depend on Vault.
///
/// # Errors
/// Fails if nothing responds, or if another plugin does.
pub(crate) async fn version(socket: &Path) -> Result<v1beta1::VersionResponse, DaemonError> {
    Plugin::connect_unchecked(socket).await?.version(socket).await
}

/// Whether another KMS plugin responds on the daemon's `socket`. A failed connection, a timeout and
/// other errors do not count, because a daemon that needs repair causes them too.
pub(crate) async fn other_plugin_responds(socket: &Path) -> bool {
    matches!(version(socket).await, Err(DaemonError::OtherPlugin(_)))
}

fn is_from_other_plugin(result: &Result<v1beta1::VersionResponse, tonic::Status>) -> bool {
    match result {
        Ok(version) => version.runtime_name != RUNTIME_NAME,
        // The daemon always serves KMS v1, but another plugin may serve only v2.
        Err(status) => status.code() == Code::Unimplemented,
    }
}

/// Returns the key ID that the daemon at `socket` reports to kube-apiserver.
///
/// # Errors
/// Fails if the daemon does not respond or cannot encrypt, or if another plugin responds.
pub(crate) async fn current_key_id(socket: &Path) -> Result<String, DaemonError> {
    let mut client = Plugin::connect(socket).await?.v2();
    let status = client.status(request(v2::StatusRequest {}, TIMEOUT)).await?.into_inner();
    if status.healthz != "ok" {
        return Err(DaemonError::Unhealthy(status.healthz));
    }
    Ok(status.key_id)
}

/// Makes the daemon at `socket` encrypt through Vault, so that it notices immediately if the key's
/// `min_encryption_version` was raised.
pub(crate) async fn run_self_test(socket: &Path) -> Result<(), DaemonError> {
    let message = v2::EncryptRequest { plaintext: vec![0; 32], uid: SELF_TEST_UID.into() };
    Plugin::connect(socket).await?.v2().encrypt(request(message, VAULT_TIMEOUT)).await?;
    Ok(())
}

/// Builds a request that passes its timeout to the plugin, as kube-apiserver does.
fn request<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// Fetches the configuration that the daemon is currently using. `settings` provides the admin
/// address, and `file` is the configuration file that `settings` came from.
///
/// Returns `None` if no daemon responds at [`admin_url`], or if that daemon uses a different file.
pub(crate) async fn running_config(
    settings: &Settings,
    file: Option<&Path>,
) -> Option<RunningConfig> {
    let running: RunningConfig =
        fetch(&admin_url(settings)?, "/configz", CONFIGZ_TIMEOUT).await.ok()?;
    uses_file(running.file.as_deref(), file).then_some(running)
}

/// Whether a daemon that reports `used` as its configuration file was started with `file`.
pub(crate) fn uses_file(used: Option<&str>, file: Option<&Path>) -> bool {
    match (used, file) {
        (Some(used), Some(file)) => is_same_file(Path::new(used), file),
        (used, file) => used.is_none() && file.is_none(),
    }
}

/// Fetches the key IDs of the Transit key versions that the daemon reports as lost, for example
/// after Vault was restored from an old backup. The list is empty if no daemon responds, so it is
/// suitable only for advice. To decide whether a key is lost, use [`Plugin::decrypt`].
pub(crate) async fn lost_keys(settings: &Settings) -> Vec<String> {
    let Some(url) = admin_url(settings) else { return Vec::new() };
    let running = fetch::<RunningConfig>(&url, "/configz", CONFIGZ_TIMEOUT).await;
    running.map(|running| running.lost).unwrap_or_default()
}

/// Fetches `/statusz` from the daemon. Returns `None` if no daemon responds.
pub(crate) async fn status(settings: &Settings) -> Option<DaemonStatus> {
    fetch(&admin_url(settings)?, "/statusz", TIMEOUT).await.ok()
}

/// The URL of the first address in `admin.listen` that has a [`loopback_url`].
pub(crate) fn admin_url(settings: &Settings) -> Option<String> {
    settings.admin.iter().copied().find_map(loopback_url)
}

/// The URL of a listener, if it has a nonzero port and a loopback address. `0.0.0.0` and `[::]` are
/// reached through 127.0.0.1.
pub(crate) fn loopback_url(address: SocketAddr) -> Option<String> {
    match address.ip() {
        _ if address.port() == 0 => None,
        ip if ip.is_loopback() => Some(format!("http://{address}")),
        ip if ip.is_unspecified() => Some(format!("http://127.0.0.1:{}", address.port())),
        _ => None,
    }
}

/// Fetches the JSON document at `path`, such as `/configz`, from the admin address `url`. The
/// `http://` scheme is optional.
pub(crate) async fn fetch<T: DeserializeOwned>(
    url: &str,
    path: &str,
    timeout: Duration,
) -> Result<T, AdminError> {
    // `url` may already end with `path`, so avoid appending it twice.
    let base = url.trim_end_matches('/').trim_end_matches(path);
    let scheme = if base.contains("://") { "" } else { "http://" };
    let client = reqwest::Client::builder()
        .timeout(timeout)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .retry(reqwest::retry::never())
        // Do not load the system's CA certificates: there may be none, and the admin endpoints do
        // not use TLS.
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
        if json.len() > MAX_RESPONSE_BYTES {
            return Err(AdminError::UnexpectedResponse);
        }
    }
    serde_json::from_slice(&json).map_err(|_| AdminError::UnexpectedResponse)
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn only_another_name_or_a_missing_v1_service_identifies_another_plugin() {
        let named = |name: &str| v1beta1::VersionResponse {
            runtime_name: name.to_owned(),
            ..Default::default()
        };
        for (result, expected) in [
            (Ok(named("vault-kms-proxy")), false),
            (Ok(named("vault")), true),
            (Ok(named("")), true),
            (Err(Status::unimplemented("unknown service")), true),
            (Err(Status::cancelled("Timeout expired")), false),
            (Err(Status::unavailable("connection reset")), false),
            (Err(Status::unknown("transport error")), false),
        ] {
            assert_eq!(is_from_other_plugin(&result), expected, "{result:?}");
        }
    }
}
