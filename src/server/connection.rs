//! Accepts connections from kube-apiserver, and holds the state of each connection.

use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

use super::authority::RewriteAuthority;
use super::socket::BoundSocket;
use crate::keyring::KeyId;
use crate::telemetry::logs::FailureLog;

/// The delay after a failed `accept`.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The maximum number of open connections per client process, so that a faulty client cannot
/// exhaust memory. kube-apiserver opens one connection for each KMS provider in its
/// EncryptionConfiguration.
const MAX_CONNECTIONS_PER_PROCESS: usize = 256;

/// A rate-limited log of the connections that exceeded [`MAX_CONNECTIONS_PER_PROCESS`].
static REJECTED_CONNECTIONS: FailureLog = FailureLog::at_error_level();

/// An accepted connection.
#[derive(Debug)]
pub struct Connection {
    reader: RewriteAuthority<UnixStream>,
    reported_key_id: Arc<ReportedKeyId>,
    _slot: ConnectionSlot,
}

/// The key ID that the last KMS v2 Status call on a connection returned, and the time of that call.
/// tonic adds this value, in an `Arc`, to the extensions of each request.
#[derive(Debug, Default)]
pub struct ReportedKeyId(Mutex<Option<(Instant, KeyId)>>);

/// Counts one connection toward its client process's limit, until dropped. All connections from a
/// process share one `Arc`, so the reference count is the number of connections, plus one for the
/// entry in `Acceptor::slots_by_pid`.
type ConnectionSlot = Arc<()>;

/// Accepts connections, and enforces [`MAX_CONNECTIONS_PER_PROCESS`].
struct Acceptor {
    socket: BoundSocket,
    slots_by_pid: HashMap<Option<i32>, ConnectionSlot>,
}

/// Accepts connections until `stop` is canceled, and then closes the socket.
pub fn accept(
    socket: BoundSocket,
    stop: CancellationToken,
) -> impl Stream<Item = io::Result<Connection>> + Send {
    let acceptor = Acceptor { socket, slots_by_pid: HashMap::new() };
    let connections = stream::unfold(acceptor, |mut acceptor| async move {
        let connection = acceptor.next_connection().await;
        Some((Ok(connection), acceptor))
    });
    connections.take_until(stop.cancelled_owned())
}

// === impl Acceptor ===

impl Acceptor {
    /// Waits for the next connection. Errors such as "too many open files" must not stop the
    /// server, so they are logged once and retried.
    async fn next_connection(&mut self) -> Connection {
        let mut has_logged_error = false;
        loop {
            match self.socket.listener.accept().await {
                Ok((stream, _)) => {
                    if let Some(slot) = self.reserve_slot(&stream) {
                        tracing::debug!("Accepted a connection.");
                        let reader = RewriteAuthority::new(stream);
                        return Connection { reader, reported_key_id: Arc::default(), _slot: slot };
                    }
                }
                Err(error) => {
                    if !has_logged_error {
                        tracing::warn!(
                            "Cannot accept a connection, retrying: {error}. If too many files are \
                             open, raise LimitNOFILE= in the service unit."
                        );
                        has_logged_error = true;
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Reserves a slot for the peer of `stream`. Returns `None` if that process is at its limit.
    fn reserve_slot(&mut self, stream: &UnixStream) -> Option<ConnectionSlot> {
        let open_connections = |slot: &ConnectionSlot| Arc::strong_count(slot) - 1;
        self.slots_by_pid.retain(|_, slot| open_connections(slot) > 0);

        let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
        let slot = self.slots_by_pid.entry(pid).or_default();
        if open_connections(slot) >= MAX_CONNECTIONS_PER_PROCESS {
            REJECTED_CONNECTIONS.record(&format!(
                "process {} has reached the limit of {MAX_CONNECTIONS_PER_PROCESS} open \
                 connections",
                pid.unwrap_or_default()
            ));
            return None;
        }
        Some(Arc::clone(slot))
    }
}

// === impl Connection ===

impl Connection {
    fn inner_stream(self: Pin<&mut Self>) -> Pin<&mut UnixStream> {
        Pin::new(&mut self.get_mut().reader.stream)
    }
}

impl Connected for Connection {
    type ConnectInfo = Arc<ReportedKeyId>;

    fn connect_info(&self) -> Self::ConnectInfo {
        Arc::clone(&self.reported_key_id)
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().reader).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.inner_stream().poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner_stream().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner_stream().poll_shutdown(cx)
    }
}

// === impl ReportedKeyId ===

impl ReportedKeyId {
    pub(super) fn set(&self, key_id: KeyId) {
        *self.0.lock() = Some((Instant::now(), key_id));
    }

    /// Returns the key ID, if Status reported it at most `max_age` ago.
    pub(super) fn get(&self, max_age: Duration) -> Option<KeyId> {
        let reported = self.0.lock();
        let (at, key_id) = reported.as_ref()?;
        (at.elapsed() <= max_age).then(|| key_id.clone())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::server::socket::bind;
    use crate::server::socket::tests::temp_socket;

    #[tokio::test]
    async fn connections_are_limited_per_process() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kms.sock");
        let listener = tokio::net::UnixListener::bind(&path).unwrap();
        let socket = BoundSocket { listener, path: path.clone(), owned_file: None };
        let mut accepted = std::pin::pin!(accept(socket, CancellationToken::new()));
        let mut open = Vec::new();
        for _ in 0..MAX_CONNECTIONS_PER_PROCESS {
            let client = UnixStream::connect(&path).await.unwrap();
            open.push((client, accepted.next().await.unwrap().unwrap()));
        }
        let mut rejected = UnixStream::connect(&path).await.unwrap();
        let next = tokio::time::timeout(Duration::from_millis(100), accepted.next()).await;
        assert!(next.is_err());
        assert_eq!(rejected.read(&mut [0; 8]).await.unwrap(), 0);
        // Closing one connection makes room for another.
        open.pop();
        let _client = UnixStream::connect(&path).await.unwrap();
        accepted.next().await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_reported_key_id_expires() {
        let reported = ReportedKeyId::default();
        let max_age = Duration::from_secs(30);
        assert_eq!(reported.get(max_age), None);
        reported.set(KeyId::from("kube:v1:00".to_owned()));
        reported.set(KeyId::from("kube:v2:00".to_owned()));
        tokio::time::advance(max_age).await;
        assert_eq!(reported.get(max_age), Some(KeyId::from("kube:v2:00".to_owned())));
        tokio::time::advance(Duration::from_millis(1)).await;
        assert_eq!(reported.get(max_age), None);
    }

    #[tokio::test]
    async fn only_processes_with_open_connections_are_tracked() {
        let (_directory, _, settings) = temp_socket();
        let socket = bind(&settings).await.unwrap();
        let open_connection = ConnectionSlot::default();
        let slots =
            [(Some(-1), ConnectionSlot::default()), (Some(-2), Arc::clone(&open_connection))];
        let mut acceptor = Acceptor { socket, slots_by_pid: slots.into() };
        let (stream, _peer) = UnixStream::pair().unwrap();
        let _slot = acceptor.reserve_slot(&stream).unwrap();
        let mut pids: Vec<_> = acceptor.slots_by_pid.into_keys().collect();
        pids.sort_unstable();
        assert_eq!(pids, [Some(-2), Some(std::process::id().cast_signed())]);
    }
}
