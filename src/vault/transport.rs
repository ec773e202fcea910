//! The HTTP transport, which exchanges requests and responses with one Vault endpoint over pooled
//! HTTP/1.1 connections. It neither retries nor follows redirects.

mod connector;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{self, BoxFuture};
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderName, HeaderValue, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::Error as ClientError;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls_pki_types::CertificateDer;
use secrecy::ExposeSecret as _;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service};
use tracing::Span;

use self::connector::{Connector, Stream};
use super::endpoint_name::EndpointName;
use super::error::Fault;
use super::forwarding::{FORWARD, X_VAULT_INCONSISTENT, X_VAULT_INDEX, X_VAULT_NO_FORWARDING};
use super::pace::Pace;
use super::request::{Call, Verb};
use super::response::Response;
use crate::error_chain::{explain_io, find_cause, root_cause};
use crate::telemetry::traces;
use crate::tls::{self, LoadedTls, TlsSnapshot};

/// The maximum size of a response body. The response to a full Transit batch is about 100 KiB, and
/// so is the metadata of a Transit key with 5,000 versions. The limit is kept low, because parsed
/// JSON can take a hundred times as much memory as its text.
const MAX_BODY_BYTES: usize = 512 << 10;

/// The maximum number of idle connections per endpoint.
const MAX_IDLE_CONNECTIONS: usize = 16;

/// How long an idle connection stays in the pool. This is shorter than the 60 s after which many
/// load balancers close idle connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);

const X_VAULT_REQUEST: HeaderName = HeaderName::from_static("x-vault-request");
const X_VAULT_TOKEN: HeaderName = HeaderName::from_static("x-vault-token");
const X_VAULT_NAMESPACE: HeaderName = HeaderName::from_static("x-vault-namespace");

/// Exchanges a request and a response with one endpoint. Every HTTP response is `Ok`, whatever its
/// status.
pub type Transport = BoxCloneSyncService<Call, Response, Fault>;

type HttpClient = Client<BoxCloneSyncService<Uri, Stream, BoxError>, Full<Bytes>>;

/// Sends requests to one endpoint. Clones of this value share the connection pool.
///
/// Every HTTP response is `Ok`, whatever its status. A request fails at the deadline of its call.
#[derive(Clone)]
pub(crate) struct HttpTransport(Arc<Shared>);

struct Shared {
    endpoint: EndpointName,
    url: Uri,
    connector: Arc<Connector>,
    tls: LoadedTls,
    /// `None` before the first request.
    pool: ArcSwapOption<Pool>,
}

/// A connection pool, and the TLS configuration with which its connections were established.
struct Pool {
    tls: Arc<TlsSnapshot>,
    client: HttpClient,
    /// The number of responses that the pool's connections have delivered.
    responses: AtomicU64,
}

// === impl HttpTransport ===

impl HttpTransport {
    /// Creates a transport for the endpoint at `url`. It connects to `ip`, or through the HTTP
    /// `proxy`. If both are `None`, it connects to the host of the URL.
    pub(crate) fn new(
        endpoint: EndpointName,
        url: Uri,
        ip: Option<IpAddr>,
        proxy: Option<Intercept>,
        tls: LoadedTls,
        pace: Arc<Pace>,
    ) -> Self {
        let connector = Arc::new(Connector::new(ip, proxy, pace));
        Self(Arc::new(Shared { endpoint, url, connector, tls, pool: ArcSwapOption::empty() }))
    }

    /// Returns the server's certificate chain, or `None` before the first TLS handshake.
    pub(crate) fn certificates(&self) -> Option<Arc<Vec<CertificateDer<'static>>>> {
        self.0.connector.certificates.load_full()
    }

    /// Sends a request and reads the complete response.
    pub(crate) async fn send(&self, call: Call) -> Result<Response, Fault> {
        let result = timeout_at(call.deadline.instant(), self.0.exchange(&call)).await;
        result.unwrap_or(Err(Fault::Deadline))
    }
}

impl Service<Call> for HttpTransport {
    type Response = Response;
    type Error = Fault;
    type Future = BoxFuture<'static, Result<Response, Fault>>;

    /// Always ready: the pool opens another connection if none is idle.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Fault>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, call: Call) -> Self::Future {
        let transport = self.clone();
        Box::pin(async move { transport.send(call).await })
    }
}

// === impl Shared ===

impl Shared {
    /// Sends one request and reads its response, without a deadline.
    async fn exchange(&self, call: &Call) -> Result<Response, Fault> {
        let pool = self.current_pool()?;
        if !call.needs_new_connection {
            return self.exchange_over(&pool, call).await;
        }

        // Replace the pool only if a new connection works while the pooled ones do not respond. If
        // Vault is merely slow, or a certificate has expired, the pooled connections are still needed.
        let earlier_responses = pool.responses.load(Ordering::Relaxed);
        let new_pool = self.new_pool(Arc::clone(&pool.tls));
        let response = self.exchange_over(&new_pool, call).await?;
        let is_pool_silent = pool.responses.load(Ordering::Relaxed) == earlier_responses;
        if is_pool_silent && !should_reconnect(call.verb, &response) {
            self.pool.compare_and_swap(&pool, Some(new_pool));
        }
        Ok(response)
    }

    async fn exchange_over(&self, pool: &Pool, call: &Call) -> Result<Response, Fault> {
        let mut request = self.build_request(call)?;
        let started_at = Instant::now();
        let mut connection = capture_connection(&mut request);
        let connected = async {
            connection.wait_for_connection_metadata().await;
            Ok(started_at.elapsed())
        };
        let (response, connection_wait) = future::try_join(pool.client.request(request), connected)
            .await
            .map_err(|error| client_fault(&error))?;
        let (head, body) = response.into_parts();
        pool.responses.fetch_add(1, Ordering::Relaxed);
        let body = read_body(body).await?;

        if !self.uses_tls() && head.status == StatusCode::BAD_REQUEST && expects_tls(&body) {
            let reason = "the server expects HTTPS on this port; use https:// in `addr`";
            return Err(Fault::Tls(reason.to_owned()));
        }

        let response =
            Response::new(call.verb, head.status, head.headers, body, self.endpoint.clone());
        if should_reconnect(call.verb, &response)
            && let Some(connection) = connection.connection_metadata().as_ref()
        {
            connection.poison();
        }
        Ok(Response { connection_wait, ..response })
    }

    fn uses_tls(&self) -> bool {
        self.url.scheme_str() != Some("http")
    }

    /// Returns the pool for the current TLS configuration. After the certificates have been
    /// replaced, requests in flight finish on their old connections, and idle ones are closed.
    fn current_pool(&self) -> Result<Arc<Pool>, Fault> {
        let tls = self.tls.snapshot().map_err(Fault::UnusableFile)?;
        if let Some(pool) = &*self.pool.load()
            && Arc::ptr_eq(&pool.tls, &tls)
        {
            return Ok(Arc::clone(pool));
        }
        let pool = self.new_pool(tls);
        self.pool.store(Some(Arc::clone(&pool)));
        Ok(pool)
    }

    /// Creates an empty connection pool.
    fn new_pool(&self, tls: Arc<TlsSnapshot>) -> Arc<Pool> {
        let connector = Arc::clone(&self.connector);
        let pool_tls = Arc::clone(&tls);
        let connect = move |uri| Arc::clone(&connector).connect(uri, Arc::clone(&pool_tls)).boxed();
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
            .build(BoxCloneSyncService::new(tower::service_fn(connect)));
        Arc::new(Pool { tls, client, responses: AtomicU64::new(0) })
    }

    fn build_request(&self, call: &Call) -> Result<http::Request<Full<Bytes>>, Fault> {
        let invalid_path = |_| Fault::Unsendable("its path is not valid");
        let path = format!("{}{}", self.url.path().trim_end_matches('/'), call.path);
        let path = PathAndQuery::try_from(path).map_err(invalid_path)?;
        let mut parts = self.url.clone().into_parts();
        parts.scheme.get_or_insert(Scheme::HTTPS);
        parts.path_and_query = Some(path);
        let uri = Uri::from_parts(parts).map_err(|_| Fault::Unsendable("its URL is not valid"))?;

        let body = call.body.clone().unwrap_or_default();
        let mut request = http::Request::new(Full::new(body));
        *request.method_mut() = call.method();
        *request.uri_mut() = uri;

        let headers = request.headers_mut();
        headers.insert(USER_AGENT, HeaderValue::from_static(crate::USER_AGENT));
        headers.insert(X_VAULT_REQUEST, HeaderValue::from_static("true"));
        if call.body.is_some() {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        if let Some(token) = &call.token {
            let mut value = HeaderValue::from_str(token.expose_secret())
                .map_err(|_| Fault::Unsendable("the token is not a valid HTTP header"))?;
            value.set_sensitive(true);
            headers.insert(X_VAULT_TOKEN, value);
        }
        if let Some(namespace) = &call.namespace {
            let value = HeaderValue::from_str(namespace)
                .map_err(|_| Fault::Unsendable("the namespace is not a valid HTTP header"))?;
            headers.insert(X_VAULT_NAMESPACE, value);
        }
        if let Some(index) = &call.forwarding_index {
            headers.insert(X_VAULT_INDEX, index.clone());
            headers.insert(X_VAULT_INCONSISTENT, FORWARD);
        }
        if call.forbids_forwarding {
            headers.insert(X_VAULT_NO_FORWARDING, HeaderValue::from_static("true"));
        }
        traces::inject_traceparent(&Span::current(), headers);
        Ok(request)
    }
}

/// Reads a body of at most [`MAX_BODY_BYTES`] bytes. A body that is not JSON becomes a JSON string.
async fn read_body(body: Incoming) -> Result<Value, Fault> {
    let bytes = match Limited::new(body, MAX_BODY_BYTES).collect().await {
        Ok(collected) => collected.to_bytes(),
        Err(error) => {
            let cause = root_cause(&*error);
            return Err(Fault::Broken(format!("its body cannot be read: {cause}")));
        }
    };
    Ok(serde_json::from_slice(&bytes)
        .unwrap_or_else(|_| Value::String(String::from_utf8_lossy(&bytes).into_owned())))
}

/// Whether the body reports that a TLS port received plain HTTP. Recognizes the messages of nginx
/// and of Go's HTTP server, which Vault uses.
fn expects_tls(body: &Value) -> bool {
    let text = body.as_str().unwrap_or_default();
    text.contains("HTTP request to an HTTPS server")
        || text.contains("HTTP request was sent to HTTPS port")
}

/// Whether to discard the connection that delivered `response`. Behind a load balancer, a new
/// connection may lead to a node that works.
fn should_reconnect(verb: Verb, response: &Response) -> bool {
    let was_not_served = response.fault.as_ref().is_some_and(|fault| !fault.is_rejection());
    // Keep the connection after a blocked health check, because a proxy in front of Vault may block
    // only health checks and forward everything else.
    (was_not_served && verb != Verb::Health) || response.status.is_server_error()
}

/// Classifies a failed request by whether it may have reached Vault.
fn client_fault(error: &ClientError) -> Fault {
    if let Some(cause) = find_cause::<rustls::Error>(error) {
        return Fault::Tls(tls::explain(cause));
    }
    let cause =
        find_cause::<io::Error>(error).map_or_else(|| root_cause(error).to_string(), explain_io);
    if error.is_connect() {
        return Fault::Unreachable(format!("cannot connect ({cause})"));
    }
    match find_cause::<hyper::Error>(error) {
        Some(hyper) if hyper.is_canceled() => {
            Fault::Unreachable("the connection was closed before the request was sent".to_owned())
        }
        Some(hyper) if hyper.is_incomplete_message() => {
            Fault::Connection("the connection was closed before a response arrived".to_owned())
        }
        Some(hyper) if hyper.is_parse() => Fault::Broken(format!("not HTTP: {hyper}")),
        _ => Fault::Connection(format!("the connection failed ({cause})")),
    }
}

#[cfg(test)]
pub(super) mod tests;
