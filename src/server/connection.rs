//! Accepts the connections of kube-apiserver.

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
use crate::telemetry::logs::FailedCalls;

/// The pause after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The most open connections of one process, so that a faulty client cannot use up the memory. A
/// kube-apiserver opens one for each KMS provider in its encryption configuration.
const MAX_CONNECTIONS: usize = 256;

static REFUSED: FailedCalls = FailedCalls::new(true);

/// An accepted connection.
#[derive(Debug)]
pub struct Connection {
    reader: RewriteAuthority<UnixStream>,
    reported: Arc<ReportedKeyId>,
    /// Shared by the connections of a process, to count them.
    _process: Arc<()>,
}

/// The key_id that the last Status call of a connection returned, and when. tonic adds it, in an
/// `Arc`, to the extensions of each request.
#[derive(Debug, Default)]
pub struct ReportedKeyId(Mutex<Option<(Instant, KeyId)>>);

/// Accepts connections until `stop` is cancelled, and then closes the socket. An error such as "too
/// many open files" must not end the server, so this tries again.
pub fn accept(
    socket: BoundSocket,
    stop: CancellationToken,
) -> impl Stream<Item = io::Result<Connection>> + Send {
    let processes = HashMap::<_, Arc<()>>::new();
    let connections = stream::unfold((socket, processes), |(socket, mut processes)| async move {
        let mut has_failed = false;
        loop {
            match socket.listener.accept().await {
                Ok((stream, _)) => {
                    let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
                    processes.retain(|_, process| Arc::strong_count(process) > 1);
                    let process = Arc::clone(processes.entry(pid).or_default());
                    if Arc::strong_count(&process) > MAX_CONNECTIONS + 1 {
                        REFUSED.add(&format!(
                            "process {} has {MAX_CONNECTIONS} open connections and gets no further one",
                            pid.unwrap_or_default()
                        ));
                        continue;
                    }
                    tracing::debug!("Accepted a connection.");
                    let (reader, reported) = (RewriteAuthority::new(stream), Arc::default());
                    let connection = Connection { reader, reported, _process: process };
                    return Some((Ok(connection), (socket, processes)));
                }
                Err(error) if !std::mem::replace(&mut has_failed, true) => tracing::warn!(
                    "Cannot accept a connection; trying again: {error}. If too many files are open, \
                     raise LimitNOFILE=."
                ),
                Err(_) => {}
            }
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    });
    connections.take_until(stop.cancelled_owned())
}

// === impl Connection ===

impl Connection {
    fn writer(self: Pin<&mut Self>) -> Pin<&mut UnixStream> {
        Pin::new(&mut self.get_mut().reader.stream)
    }
}

impl Connected for Connection {
    type ConnectInfo = Arc<ReportedKeyId>;

    fn connect_info(&self) -> Self::ConnectInfo {
        Arc::clone(&self.reported)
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
        self.writer().poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(cx)
    }
}

// === impl ReportedKeyId ===

impl ReportedKeyId {
    pub(super) fn set(&self, key_id: KeyId) {
        *self.0.lock() = Some((Instant::now(), key_id));
    }

    /// The key_id, if it was returned at most `max_age` ago.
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

    #[tokio::test]
    async fn the_connections_of_a_process_are_limited() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("kms.sock");
        let listener = tokio::net::UnixListener::bind(&path).unwrap();
        let socket = BoundSocket { listener, path: path.clone(), file: None };
        let mut accepted = std::pin::pin!(accept(socket, CancellationToken::new()));
        let mut open = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            let client = UnixStream::connect(&path).await.unwrap();
            open.push((client, accepted.next().await.unwrap().unwrap()));
        }
        let mut refused = UnixStream::connect(&path).await.unwrap();
        let next = tokio::time::timeout(Duration::from_millis(100), accepted.next()).await;
        assert!(next.is_err());
        assert_eq!(refused.read(&mut [0; 8]).await.unwrap(), 0);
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
}
