//! Sends requests to one endpoint over pooled HTTP/1.1 connections.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_TYPE, HOST, PROXY_AUTHORIZATION};
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderName, HeaderValue, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty, Full, Limited};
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

use super::answer::Answer;
use super::endpoint_name::EndpointName;
use super::error::Fault;
use super::forwarding::{FORWARD, X_VAULT_INCONSISTENT, X_VAULT_INDEX};
use super::request::{Call, Verb};
use crate::causes::{causes, explain_io, find, innermost};
use crate::config::values::port;
use crate::telemetry::traces;
use crate::tls::{self, LoadedTls, TlsSnapshot};

/// The largest body of an answer. A full batch has about 100 KiB, and so has a key with 5,000 versions. In
/// memory, JSON can be a hundred times larger.
const MAX_BODY: usize = 512 << 10;

/// Idle connections that are kept for each endpoint.
const MAX_IDLE: usize = 16;

/// Load balancers often close idle connections after 60 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);

/// How long connecting may take, without TLS and with it. A frozen server accepts TCP connections.
const TCP_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// If TLS gets no answer for this long, a second connection omits post-quantum key exchange, which
/// needs a first message of two packets. Some firewalls drop it, or reset the connection.
const LARGE_HELLO: Duration = Duration::from_millis(500);

/// TCP keepalive: a peer that vanished is noticed after 30 s.
const KEEPALIVE: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 3;

const X_VAULT_REQUEST: HeaderName = HeaderName::from_static("x-vault-request");
const X_VAULT_TOKEN: HeaderName = HeaderName::from_static("x-vault-token");
const X_VAULT_NAMESPACE: HeaderName = HeaderName::from_static("x-vault-namespace");

type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;
type Connecting = BoxFuture<'static, Result<Stream, BoxError>>;
type HttpClient = Client<BoxCloneSyncService<Uri, Stream, BoxError>, Full<Bytes>>;

/// Sends requests to one endpoint.
pub(crate) struct Http {
    endpoint: EndpointName,
    url: Uri,
    ip: Option<IpAddr>,
    proxy: Option<Intercept>,
    tls: LoadedTls,
    /// Pooled connections, and their TLS configuration. `None` before the first request.
    connections: ArcSwapOption<(Arc<TlsSnapshot>, HttpClient)>,
    /// The certificate of the server and its intermediates, from the last TLS handshake.
    certificates: Arc<ArcSwapOption<Vec<CertificateDer<'static>>>>,
}

// === impl Http ===

impl Http {
    /// A client for the endpoint at `url`. It connects to `ip`, or through `proxy`. If both are
    /// `None`, it connects to the host of the URL.
    pub(crate) fn new(
        endpoint: EndpointName,
        url: Uri,
        ip: Option<IpAddr>,
        proxy: Option<Intercept>,
        tls: LoadedTls,
    ) -> Self {
        let (connections, certificates) = (ArcSwapOption::empty(), Arc::default());
        Self { endpoint, url, ip, proxy, tls, connections, certificates }
    }

    /// The certificate of the server and its intermediates. `None` before the first TLS handshake.
    pub(crate) fn certificates(&self) -> Option<Arc<Vec<CertificateDer<'static>>>> {
        self.certificates.load_full()
    }

    /// Sends a request and receives the answer. Fails at the deadline of the call.
    pub(crate) async fn send(&self, call: Call) -> Result<Answer, Fault> {
        let answer = timeout_at(call.deadline.instant(), self.exchange(&call)).await;
        answer.unwrap_or(Err(Fault::Deadline))
    }

    async fn exchange(&self, call: &Call) -> Result<Answer, Fault> {
        let mut request = self.request(call)?;
        let connection = capture_connection(&mut request);
        let response =
            self.client().request(request).await.map_err(|error| client_fault(&error))?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_BODY).collect().await.map_err(|error| {
            Fault::Broken(format!("its body cannot be read: {}", innermost(&*error)))
        })?;
        let body = body.to_bytes();
        let body = serde_json::from_slice(&body)
            .unwrap_or_else(|_| Value::String(String::from_utf8_lossy(&body).into_owned()));
        let is_plain = self.url.scheme_str() == Some("http");
        if is_plain && head.status == StatusCode::BAD_REQUEST && expects_tls(&body) {
            let why = "the server expects https on this port; write https:// in addr";
            return Err(Fault::Tls(why.to_owned()));
        }
        let answer = Answer::new(call.verb, head.status, head.headers, body, self.endpoint.clone());
        // A proxy may block only the health checks.
        let is_useless =
            call.verb != Verb::Health && answer.fault.as_ref().is_some_and(|it| !it.is_refusal());
        if (is_useless || answer.status.is_server_error())
            && let Some(connection) = connection.connection_metadata().as_ref()
        {
            // Behind a load balancer, a new connection may lead to a node that works.
            connection.poison();
        }
        Ok(answer)
    }

    /// The client with the current TLS configuration. After the certificates were replaced,
    /// requests in flight finish on the old connections, and idle connections are closed.
    fn client(&self) -> HttpClient {
        let tls = self.tls.snapshot();
        match &*self.connections.load() {
            Some(current) if Arc::ptr_eq(&current.0, &tls) => current.1.clone(),
            _ => {
                let client = self.new_client(&tls);
                self.connections.store(Some(Arc::new((tls, client.clone()))));
                client
            }
        }
    }

    fn new_client(&self, tls: &TlsSnapshot) -> HttpClient {
        let (ip, proxy) = (self.ip, self.proxy.clone());
        let resolve = tower::service_fn(move |name: Name| async move {
            let found: Vec<SocketAddr> = match ip {
                Some(ip) => vec![SocketAddr::new(ip, 0)], // the connector adds the port
                None => tokio::net::lookup_host((name.as_str(), 0)).await?.collect(),
            };
            Ok::<_, io::Error>(found.into_iter())
        });
        let mut tcp = HttpConnector::new_with_resolver(resolve);
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(TCP_TIMEOUT)); // divided among the addresses of a proxy
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(KEEPALIVE));
        tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
        tcp.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
        let stream = tower::service_fn(move |uri| {
            let timed_out = |_| Err(io::Error::from(io::ErrorKind::TimedOut).into());
            timeout(TCP_TIMEOUT, connect(tcp.clone(), proxy.clone(), uri))
                .map(move |result| result.unwrap_or_else(timed_out))
                .boxed() as BoxFuture<'static, _>
        });
        let requires_tls = self.url.scheme_str() != Some("http");
        let https = |config: &Arc<ClientConfig>| {
            let server_name = Arc::clone(&tls.server_name);
            HttpsConnector::new(stream.clone(), Arc::clone(config), requires_tls, server_name)
        };
        let (https, classic) = (https(&tls.config), https(&tls.classic));
        let certificates = Arc::clone(&self.certificates);
        let connector = BoxCloneSyncService::new(tower::service_fn(move |uri: Uri| {
            let mut large: Connecting = https.clone().oneshot(uri.clone()).boxed();
            let small: Connecting = classic.clone().oneshot(uri).boxed();
            let certificates = Arc::clone(&certificates);
            async move {
                let connected = async move {
                    match timeout(LARGE_HELLO, &mut large).await {
                        Ok(Err(error)) if requires_tls && was_cut(&*error) => small.await,
                        Ok(result) => result,
                        Err(_) => tokio::select! {
                            result = large => result,
                            Ok(stream) = small, if requires_tls => Ok(stream),
                        },
                    }
                };
                let Ok(connected) = timeout(CONNECT_TIMEOUT, connected).await else {
                    let why = "TCP connects, but TLS gets no answer; the server hangs, or a firewall drops \
                               its packets";
                    return Err(io::Error::other(why).into());
                };
                let connected = connected?;
                if let MaybeHttpsStream::Https(stream) = &connected {
                    let (_, tls) = stream.inner().get_ref();
                    let chain = tls.peer_certificates().unwrap_or_default();
                    certificates.store(Some(Arc::new(chain.to_vec())));
                }
                Ok::<_, BoxError>(connected)
            }
        }));
        Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE)
            .build(connector)
    }

    fn request(&self, call: &Call) -> Result<http::Request<Full<Bytes>>, Fault> {
        let invalid_path = |_| Fault::Unsendable("its path is not valid");
        let path = format!("{}{}", self.url.path().trim_end_matches('/'), call.path);
        let path = PathAndQuery::try_from(path).map_err(invalid_path)?;
        let mut parts = self.url.clone().into_parts();
        parts.scheme.get_or_insert(Scheme::HTTPS);
        parts.path_and_query = Some(path);
        let uri = Uri::from_parts(parts).map_err(|_| Fault::Unsendable("its URL is not valid"))?;
        let body = call.body.clone().unwrap_or_default();
        let mut message = http::Request::new(Full::new(body));
        *message.method_mut() = call.method();
        *message.uri_mut() = uri;
        let headers = message.headers_mut();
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
        if let Some(index) = &call.forward {
            headers.insert(X_VAULT_INDEX, index.clone());
            headers.insert(X_VAULT_INCONSISTENT, FORWARD);
        }
        traces::inject(&Span::current(), headers);
        Ok(message)
    }
}

/// Whether the body says that a TLS port received plain HTTP. Knows the texts of nginx and of Go's
/// HTTP server, which Vault uses.
fn expects_tls(body: &Value) -> bool {
    let has = |part| body.as_str().is_some_and(|text| text.contains(part));
    has("HTTP request to an HTTPS server") || has("HTTP request was sent to HTTPS port")
}

/// Connects to the host of `uri`, through `proxy` if there is one.
async fn connect(
    tcp: impl Service<Uri, Response = TokioIo<TcpStream>, Error: Into<BoxError>>,
    proxy: Option<Intercept>,
    uri: Uri,
) -> Result<TokioIo<TcpStream>, BoxError> {
    let Some(proxy) = proxy else { return tcp.oneshot(uri).await.map_err(Into::into) };
    let stream = tcp.oneshot(proxy.uri().clone()).await.map_err(Into::into)?;
    let (mut sender, connection) = http1::handshake(stream).await?;
    tokio::spawn(connection.with_upgrades());
    let target = format!("{}:{}", uri.host().unwrap_or_default(), port(&uri));
    let mut request = http::Request::connect(&target).header(HOST, &target);
    if let Some(authorization) = proxy.basic_auth() {
        request = request.header(PROXY_AUTHORIZATION, authorization);
    }
    let answer = sender.send_request(request.body(Empty::<Bytes>::new())?).await?;
    if !answer.status().is_success() {
        let advice = match answer.status() {
            StatusCode::PROXY_AUTHENTICATION_REQUIRED => "write USER:PASSWORD@ into its URL",
            status if status.is_server_error() => {
                "it cannot reach Vault. Check that Vault runs, and if this node can reach Vault \
                 directly, add the address to NO_PROXY"
            }
            _ => "allow this address there, or add it to NO_PROXY",
        };
        return Err(format!("the proxy answers {}; {advice}", answer.status()).into());
    }
    let tunnel = hyper::upgrade::on(answer).await?.downcast::<TokioIo<TcpStream>>();
    Ok(tunnel.map_err(|_| "the proxy's connection has another type")?.io)
}

// === errors ===

/// Whether the other side has closed the connection during the TLS handshake.
fn was_cut(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut kinds = causes(error).filter_map(|it| Some(it.downcast_ref::<io::Error>()?.kind()));
    kinds.any(|it| matches!(it, io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof))
}

fn client_fault(error: &ClientError) -> Fault {
    if let Some(cause) = find::<rustls::Error>(error) {
        return Fault::Tls(tls::explain(cause));
    }
    let cause = find::<io::Error>(error).map_or_else(|| innermost(error).to_string(), explain_io);
    if error.is_connect() {
        return Fault::Unreachable(format!("cannot connect: {cause}"));
    }
    match find::<hyper::Error>(error) {
        Some(hyper) if hyper.is_canceled() => {
            Fault::Unreachable("the connection was closed before the request".to_owned())
        }
        Some(hyper) if hyper.is_incomplete_message() => {
            Fault::Connection("the connection was closed before an answer".to_owned())
        }
        Some(hyper) if hyper.is_parse() => Fault::Broken(format!("not HTTP: {hyper}")),
        _ => Fault::Connection(format!("connection broke: {cause}")),
    }
}

#[cfg(test)]
mod tests;
