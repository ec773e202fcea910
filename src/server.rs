//! The gRPC server that kube-apiserver calls over a Unix socket.
//!
//! A call passes through these modules in order:
//!
//! 1. [`socket`] creates the socket, or [`socket_activation`] receives it from systemd.
//! 2. [`connection`] accepts connections, and [`authority`] repairs the invalid `:authority` header
//!    that older kube-apiservers send.
//! 3. [`middleware`] is the tower stack that adds tracing, metrics, logging and a deadline.
//! 4. [`v1`] and [`v2`] implement the two versions of the KMS API, and [`grpc_code`] maps their
//!    errors to gRPC status codes.

use std::io;
use std::sync::Arc;

use futures_util::Stream;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tower::layer::layer_fn;

use self::connection::Connection;
use crate::keyring::Keyring;
use crate::proto::v1beta1::key_management_service_server::KeyManagementServiceServer as V1Server;
use crate::proto::v2::key_management_service_server::KeyManagementServiceServer as V2Server;

pub mod authority;
pub mod connection;
pub mod grpc_code;
pub mod middleware;
pub mod socket;
pub mod socket_activation;
#[cfg(test)]
mod tests;
pub mod v1;
pub mod v2;

/// Provides the current [`Keyring`], the list of configured key encryption keys (KEKs). Reloading
/// the configuration can replace the keyring.
pub trait CurrentKeyring: Send + Sync + 'static {
    /// Returns the current keyring.
    ///
    /// # Errors
    /// Fails if the daemon is still starting and has no keyring yet.
    fn current(&self) -> Result<Arc<Keyring>, NotServing>;
}

/// The daemon cannot serve calls yet. The string describes what the daemon is waiting for.
#[derive(Clone, Debug, thiserror::Error)]
#[error("vault-kms-proxy is starting: {0}")]
pub struct NotServing(pub String);

/// The maximum size of a request. Valid requests are much smaller. A KMS v1 Decrypt request
/// contains at most 65,535 bytes of ciphertext. A KMS v2 Decrypt request contains at most 1 KiB of
/// ciphertext and 32 KiB of annotations.
const MAX_REQUEST_BYTES: usize = 256 * 1024;

/// The maximum number of concurrent streams per connection. hyper's default of 200 is too low for a
/// starting kube-apiserver, which decrypts many objects at once.
const MAX_CONCURRENT_STREAMS: u32 = 2_048;

/// The maximum number of streams that a client may reset (cancel) before the server has accepted
/// them. Above this limit, `h2` closes the connection, and every call on it fails. The default of
/// 20 is too low, because kube-apiserver can cancel all its calls at once.
const MAX_RESET_STREAMS: usize = MAX_CONCURRENT_STREAMS as usize;

/// The maximum total size of the headers of a request.
const MAX_HEADER_LIST_BYTES: u32 = 32 * 1024;

/// Spawns a task that serves calls on `connections`. After `stop` is canceled, the task finishes
/// the calls in flight and exits.
pub fn start(
    connections: impl Stream<Item = io::Result<Connection>> + Send + 'static,
    keyring: &Arc<dyn CurrentKeyring>,
    stop: &CancellationToken,
) -> JoinHandle<Result<(), tonic::transport::Error>> {
    let v1 = v1::Service { keyring: Arc::clone(keyring) };
    let v2 = v2::Service { keyring: Arc::clone(keyring) };
    // Keepalives are unnecessary: the kernel closes a Unix socket when the client process exits.
    let server = Server::builder()
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        .http2_max_header_list_size(MAX_HEADER_LIST_BYTES)
        .http2_max_pending_accept_reset_streams(Some(MAX_RESET_STREAMS))
        .layer(layer_fn(middleware::stack))
        .add_service(V1Server::new(v1).max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(V2Server::new(v2).max_decoding_message_size(MAX_REQUEST_BYTES));
    tokio::spawn(server.serve_with_incoming_shutdown(connections, stop.clone().cancelled_owned()))
}
