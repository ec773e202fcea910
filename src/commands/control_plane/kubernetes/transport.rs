//! Sends HTTP requests to kube-apiserver, with the TLS settings of a kubeconfig.
//!
//! This uses hyper, because reqwest cannot send and verify a `tls-server-name`. It follows no
//! redirects, and ignores `HTTPS_PROXY`, which is not meant for the control plane.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, Uri};
use http_body_util::BodyExt as _;
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::{CertificateError, Error as Tls};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt as _};

use super::{ApiError, Reason};
use crate::commands::control_plane::kubeconfig::Kubeconfig;
use crate::error_chain::{find_cause, root_cause};
use crate::tls;

/// The timeout for a connection, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval of TCP keepalive probes. A connection is closed if the server's node has
/// acknowledged nothing for two intervals.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

type Connector = BoxCloneSyncService<Uri, MaybeHttpsStream<TokioIo<TcpStream>>, BoxError>;

/// A pool of HTTP/1.1 connections. Clones share the pool.
#[derive(Clone, Debug)]
pub(super) struct Transport {
    http: Client<Connector, String>,
    config: Arc<Kubeconfig>,
}

// === impl Transport ===

impl Transport {
    pub(super) fn new(config: Kubeconfig) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false); // allows https, which the TLS connector handles
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT)); // divided among the addresses of a name
        tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
        tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
        tcp.set_tcp_user_timeout(Some(2 * KEEPALIVE_INTERVAL));

        let tls = config.tls.as_ref().clone();
        let mut builder = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
        if let Some(name) = &config.server_name {
            builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name.clone()));
        }
        let https = builder.enable_http1().wrap_connector(tcp);
        let connector = https.map_future(|connecting| async {
            let result = timeout(CONNECT_TIMEOUT, connecting).await;
            result.map_err(|_| BoxError::from("the connection timed out"))?
        });
        let http = Client::builder(TokioExecutor::new()).build(Connector::new(connector));
        Self { http, config: Arc::new(config) }
    }

    /// Returns the status and the body of the response. The caller must set a deadline.
    ///
    /// # Errors
    /// Fails if there is no response, or if kube-apiserver does not accept the credentials.
    pub(super) async fn send(
        &self,
        request: Request<String>,
    ) -> Result<http::Response<Bytes>, ApiError> {
        let response = self.http.request(request).await.map_err(|error| self.explain(&error))?;
        let status = response.status();
        if status == StatusCode::UNAUTHORIZED {
            return Err(ApiError::from_status(status, &self.explain_rejected_certificate()));
        }
        let (head, body) = response.into_parts();
        let body = body.collect().await.map_err(|error| self.explain(&error))?;
        Ok(http::Response::from_parts(head, body.to_bytes()))
    }

    fn explain_rejected_certificate(&self) -> String {
        let file = self.config.user_file.display();
        let unused = match self.config.unused_credential {
            Some(field) => format!(", and `{field}` is not supported as a fallback"),
            None => String::new(),
        };
        format!(
            "the `client-certificate` in {file} was not accepted{unused}; use an unexpired \
             certificate from this cluster's CA"
        )
    }

    /// Describes a failed connection. In the message, "it" refers to the server.
    fn explain(&self, error: &(dyn std::error::Error + 'static)) -> ApiError {
        let Some(cause) = find_cause::<Tls>(error) else {
            return ApiError::no_response(root_cause(error).to_string());
        };
        let file = self.config.cluster_file.display();
        let message = match cause {
            Tls::InvalidCertificate(CertificateError::UnknownIssuer) => format!(
                "its certificate is not signed by a trusted CA; set `certificate-authority` in \
                 {file} to this cluster's CA"
            ),
            Tls::InvalidCertificate(CertificateError::NotValidForNameContext {
                expected, ..
            }) => format!(
                "its certificate is not valid for {}; set `tls-server-name` in {file} to a name \
                 that is in the certificate of every kube-apiserver",
                expected.to_str()
            ),
            // `tls::explain` would recommend the daemon's settings.
            Tls::AlertReceived(_) => format!("it aborted the TLS handshake ({cause})"),
            other => tls::explain(other),
        };
        ApiError { status: None, reason: Reason::Tls, message }
    }
}
