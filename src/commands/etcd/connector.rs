//! Opens the connection to an [`Endpoint`], over TCP or a Unix socket.

use std::path::PathBuf;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tower::{BoxError, Service, ServiceExt as _};

use super::Endpoint;

/// The transport underneath TLS.
#[derive(Clone, Debug)]
pub(super) enum Connector {
    Tcp(HttpConnector),
    Unix(PathBuf),
}

/// A TCP or Unix stream.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Connection for Box<dyn Stream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

// === impl Connector ===

impl Connector {
    pub(super) fn new(endpoint: &Endpoint, tcp_timeout: Duration) -> Self {
        if let Some(socket) = &endpoint.socket {
            return Self::Unix(socket.clone());
        }
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false); // allows https, which the TLS connector handles
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(tcp_timeout));
        Self::Tcp(tcp)
    }

    async fn connect(self, uri: Uri) -> Result<TokioIo<Box<dyn Stream>>, BoxError> {
        let stream: Box<dyn Stream> = match self {
            Self::Tcp(tcp) => Box::new(tcp.oneshot(uri).await?.into_inner()),
            Self::Unix(socket) => Box::new(UnixStream::connect(socket).await?),
        };
        Ok(TokioIo::new(stream))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}
