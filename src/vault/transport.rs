//! The HTTP transport, which exchanges requests and responses with one Vault endpoint over pooled
//! HTTP/1.1 connections. It neither retries nor follows redirects.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_TYPE, HOST, PROXY_AUTHORIZATION, USER_AGENT};
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderName, HeaderValue, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::Error as ClientError;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::{HttpConnector, capture_connection};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use rustls_pki_types::CertificateDer;
use secrecy::ExposeSecret as _;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::{timeout, timeout_at};
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service, ServiceExt as _};
use tracing::Span;

use super::endpoint_name::EndpointName;
use super::error::Fault;
use super::forwarding::{FORWARD, X_VAULT_INCONSISTENT, X_VAULT_INDEX, X_VAULT_NO_FORWARDING};
use super::request::{Call, Verb};
use super::response::Response;
use crate::config::values::port;
use crate::error_chain::{causes, explain_io, find_cause, root_cause};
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

/// The timeout for establishing a TCP connection, including any tunnel through an HTTP proxy.
const TCP_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for the TCP and TLS handshakes together. [`TCP_TIMEOUT`] is not enough, because the
/// kernel accepts TCP connections even for a server that hangs.
const CONNECT_TIMEOUT: Duration = TCP_TIMEOUT.saturating_add(Duration::from_secs(1));

/// If the TLS handshake takes longer than this, a second connection is tried with classic key
/// exchange instead of post-quantum key exchange. A post-quantum ClientHello spans two packets, and
/// some firewalls drop the second packet or reset the connection.
const CLASSIC_FALLBACK_DELAY: Duration = Duration::from_millis(500);

/// With these TCP keepalive settings, a dead peer is detected after 30 s.
const KEEPALIVE: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 3;

const HANDSHAKE_TIMED_OUT: &str = "TCP connects, but the TLS handshake gets no response; the server \
    may be hanging, or a firewall may drop its packets";

const X_VAULT_REQUEST: HeaderName = HeaderName::from_static("x-vault-request");
const X_VAULT_TOKEN: HeaderName = HeaderName::from_static("x-vault-token");
const X_VAULT_NAMESPACE: HeaderName = HeaderName::from_static("x-vault-namespace");

/// Exchanges a request and a response with one endpoint. Every HTTP response is `Ok`, whatever its
/// status.
pub type Transport = BoxCloneSyncService<Call, Response, Fault>;

type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;
type Connecting = BoxFuture<'static, Result<Stream, BoxError>>;
type Connector<S> = BoxCloneSyncService<Uri, S, BoxError>;
type HttpClient = Client<Connector<Stream>, Full<Bytes>>;

/// Sends requests to one endpoint. Clones of this value share the connection pool.
///
/// Every HTTP response is `Ok`, whatever its status. A request fails at the deadline of its call.
#[derive(Clone)]
pub(crate) struct HttpTransport(Arc<Shared>);

struct Shared {
    endpoint: EndpointName,
    url: Uri,
    ip: Option<IpAddr>,
    proxy: Option<Intercept>,
    tls: LoadedTls,
    /// `None` before the first request.
    pool: ArcSwapOption<Pool>,
    /// The server's certificate chain from the last TLS handshake.
    certificates: Arc<ArcSwapOption<Vec<CertificateDer<'static>>>>,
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
    ) -> Self {
        Self(Arc::new(Shared {
            endpoint,
            url,
            ip,
            proxy,
            tls,
            pool: ArcSwapOption::empty(),
            certificates: Arc::default(),
        }))
    }

    /// Returns the server's certificate chain, or `None` before the first TLS handshake.
    pub(crate) fn certificates(&self) -> Option<Arc<Vec<CertificateDer<'static>>>> {
        self.0.certificates.load_full()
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
        let connection = capture_connection(&mut request);
        let (head, body) =
            pool.client.request(request).await.map_err(|error| client_fault(&error))?.into_parts();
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
        Ok(response)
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
        let uses_tls = self.uses_tls();
        let tcp = tcp_connector(self.ip, self.proxy.clone());
        let with_tls = |config: &Arc<ClientConfig>| {
            let server_name = Arc::clone(&tls.server_name);
            HttpsConnector::new(tcp.clone(), Arc::clone(config), uses_tls, server_name)
        };
        let post_quantum = with_tls(&tls.config);
        let classic = with_tls(&tls.classic);

        let certificates = Arc::clone(&self.certificates);
        let connector = Connector::new(tower::service_fn(move |uri: Uri| {
            let preferred = post_quantum.clone().oneshot(uri.clone()).boxed();
            let fallback = uses_tls.then(|| classic.clone().oneshot(uri).boxed());
            let certificates = Arc::clone(&certificates);
            async move {
                let stream = timeout(CONNECT_TIMEOUT, connect_with_fallback(preferred, fallback))
                    .await
                    .map_err(|_| io::Error::other(HANDSHAKE_TIMED_OUT))??;
                if let MaybeHttpsStream::Https(stream) = &stream {
                    let (_, session) = stream.inner().get_ref();
                    let chain = session.peer_certificates().unwrap_or_default();
                    certificates.store(Some(Arc::new(chain.to_vec())));
                }
                Ok::<_, BoxError>(stream)
            }
        }));

        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
            .build(connector);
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

// === connecting ===

/// Builds the connector that opens TCP connections to `ip`, through `proxy`, or to the URL's host.
fn tcp_connector(ip: Option<IpAddr>, proxy: Option<Intercept>) -> Connector<TokioIo<TcpStream>> {
    let resolver = tower::service_fn(move |name: Name| async move {
        let addresses: Vec<SocketAddr> = match ip {
            Some(ip) => vec![SocketAddr::new(ip, 0)], // the connector fills in the port
            None => tokio::net::lookup_host((name.as_str(), 0)).await?.collect(),
        };
        Ok::<_, io::Error>(addresses.into_iter())
    });

    let mut tcp = HttpConnector::new_with_resolver(resolver);
    tcp.enforce_http(false);
    tcp.set_connect_timeout(Some(TCP_TIMEOUT)); // hyper splits this among a proxy's IPs
    tcp.set_nodelay(true);
    tcp.set_keepalive(Some(KEEPALIVE));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_retries(Some(KEEPALIVE_RETRIES));

    Connector::new(tower::service_fn(move |uri| {
        let timed_out = |_| Err(io::Error::from(io::ErrorKind::TimedOut).into());
        timeout(TCP_TIMEOUT, connect_tcp(tcp.clone(), proxy.clone(), uri))
            .map(move |result| result.unwrap_or_else(timed_out))
            .boxed() as BoxFuture<'static, _>
    }))
}

/// Waits for the `preferred` connection. Also tries `fallback` if the peer closes that connection
/// during the handshake, or if it takes longer than [`CLASSIC_FALLBACK_DELAY`].
async fn connect_with_fallback(
    mut preferred: Connecting,
    fallback: Option<Connecting>,
) -> Result<Stream, BoxError> {
    let Some(fallback) = fallback else { return preferred.await };
    match timeout(CLASSIC_FALLBACK_DELAY, &mut preferred).await {
        Ok(Err(error)) if was_closed_by_peer(&*error) => fallback.await,
        Ok(result) => result,
        Err(_) => tokio::select! {
            result = preferred => result,
            Ok(stream) = fallback => Ok(stream),
        },
    }
}

/// Connects to the host of `uri`. If there is a `proxy`, opens a CONNECT tunnel through it.
async fn connect_tcp(
    tcp: impl Service<Uri, Response = TokioIo<TcpStream>, Error: Into<BoxError>>,
    proxy: Option<Intercept>,
    uri: Uri,
) -> Result<TokioIo<TcpStream>, BoxError> {
    let Some(proxy) = proxy else { return tcp.oneshot(uri).await.map_err(Into::into) };
    let stream = tcp.oneshot(proxy.uri().clone()).await.map_err(Into::into)?;
    let (mut sender, connection) = http1::handshake(stream).await?;
    tokio::spawn(connection.with_upgrades());

    let target = format!("{}:{}", uri.host().unwrap_or_default(), port(&uri));
    let mut request =
        http::Request::connect(&target).header(HOST, &target).header(USER_AGENT, crate::USER_AGENT);
    if let Some(authorization) = proxy.basic_auth() {
        request = request.header(PROXY_AUTHORIZATION, authorization);
    }

    let response = sender.send_request(request.body(Empty::<Bytes>::new())?).await?;
    if !response.status().is_success() {
        let advice = match response.status() {
            StatusCode::PROXY_AUTHENTICATION_REQUIRED => "add USER:PASSWORD@ to its URL",
            status if status.is_server_error() => {
                "it probably cannot reach Vault. Check that Vault is running, and if this node can \
                 reach Vault directly, add the address to NO_PROXY"
            }
            _ => "allow this address in the proxy, or add it to NO_PROXY",
        };
        return Err(format!("the proxy responded with {}; {advice}", response.status()).into());
    }

    let tunnel = hyper::upgrade::on(response).await?.downcast::<TokioIo<TcpStream>>();
    Ok(tunnel.map_err(|_| "the proxy's tunnel is not a TCP stream")?.io)
}

// === errors ===

/// Whether the peer reset or closed the connection during the TLS handshake.
fn was_closed_by_peer(error: &(dyn std::error::Error + 'static)) -> bool {
    causes(error)
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .map(io::Error::kind)
        .any(|kind| matches!(kind, io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof))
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
