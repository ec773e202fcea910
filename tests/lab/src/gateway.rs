//! An HTTPS load balancer in front of a cluster. It can modify requests.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::Full;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::http_server::{Hangup, HttpServer};
use crate::tls::Authority;
use crate::{Error, Result};

/// Time between two searches for the active node, and the time limit of each health check.
const HEALTH_CHECK: Duration = Duration::from_millis(500);

/// A running gateway.
#[derive(Debug)]
pub struct Gateway {
    server: HttpServer,
    filter: Arc<Mutex<Filter>>,
    health_requests: Arc<AtomicUsize>,
    _health_checks: JoinSet<()>,
}

/// How the gateway modifies requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Filter {
    /// Requests are not modified.
    #[default]
    None,
    /// `sys/health` is rejected with 403, as a firewall might do.
    NoHealth,
    /// The plaintext in encrypt requests is replaced with zeros.
    Corrupt,
    /// Every request except `sys/health` is delayed, as by a slow audit device.
    Slow(Duration),
}

/// Forwards requests.
#[derive(Debug, Clone)]
struct Route {
    http: reqwest::Client,
    nodes: Arc<[String]>,
    /// The index of the next node, or of the active one if `follows_leader`.
    next: Arc<AtomicUsize>,
    follows_leader: bool,
    filter: Arc<Mutex<Filter>>,
    health_requests: Arc<AtomicUsize>,
}

// === impl Gateway ===

impl Gateway {
    /// Starts a gateway in front of these base URLs, with a certificate from `authority`. It
    /// distributes requests round-robin.
    pub async fn start(nodes: &[String], authority: &Authority) -> Result<Self> {
        Self::launch(Route::new(nodes, authority)?, authority).await
    }

    /// Starts a gateway that sends all requests to the active node. It finds the node with health
    /// checks.
    pub async fn to_leader(nodes: &[String], authority: &Authority) -> Result<Self> {
        let route = Route::new(nodes, authority)?;
        route.find_leader().await;
        Self::launch(Route { follows_leader: true, ..route }, authority).await
    }

    async fn launch(route: Route, authority: &Authority) -> Result<Self> {
        let mut health_checks = JoinSet::new();
        if route.follows_leader {
            let route = route.clone();
            health_checks.spawn(async move {
                loop {
                    tokio::time::sleep(HEALTH_CHECK).await;
                    route.find_leader().await;
                }
            });
        }
        let filter = Arc::clone(&route.filter);
        let health_requests = Arc::clone(&route.health_requests);
        let tls = authority.server()?.server_config()?;
        let server = HttpServer::start(Some(tls), move |request| {
            let route = route.clone();
            async move { route.forward(request).await.map_err(|_| Hangup) }
        });
        Ok(Self { server: server.await?, filter, health_requests, _health_checks: health_checks })
    }

    /// The base URL.
    pub fn address(&self) -> String {
        format!("https://{}", self.server.address())
    }

    /// The number of `sys/health` requests that clients have sent to the gateway.
    pub fn health_requests(&self) -> usize {
        self.health_requests.load(Ordering::Relaxed)
    }

    /// Sets how subsequent requests are modified.
    pub fn set(&self, filter: Filter) {
        *self.filter.lock().unwrap_or_else(PoisonError::into_inner) = filter;
    }
}

// === impl Route ===

impl Route {
    fn new(nodes: &[String], authority: &Authority) -> Result<Self> {
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(authority.client_config()?)
            .redirect(reqwest::redirect::Policy::none())
            .timeout(Duration::from_secs(10))
            .no_proxy()
            .build()?;
        Ok(Self {
            http,
            nodes: nodes.into(),
            next: Arc::default(),
            follows_leader: false,
            filter: Arc::default(),
            health_requests: Arc::default(),
        })
    }

    async fn forward(&self, request: Request<Bytes>) -> Result<Response<Full<Bytes>>> {
        let (head, body) = request.into_parts();
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let is_health = path.starts_with("/v1/sys/health");
        if is_health {
            self.health_requests.fetch_add(1, Ordering::Relaxed);
        }
        let filter = *self.filter.lock().unwrap_or_else(PoisonError::into_inner);
        let body = match filter {
            Filter::NoHealth if is_health => {
                return build_response(403, &HeaderMap::new(), "<html>Forbidden</html>");
            }
            Filter::Corrupt if path.contains("/encrypt/") => corrupted(&body)?,
            Filter::Slow(delay) if !is_health => {
                tokio::time::sleep(delay).await;
                body
            }
            _ => body,
        };
        let next = match self.follows_leader {
            true => self.next.load(Ordering::Relaxed),
            false => self.next.fetch_add(1, Ordering::Relaxed) % self.nodes.len(),
        };
        let Some(node) = self.nodes.get(next) else {
            return build_response(503, &HeaderMap::new(), "<html>No server is available</html>");
        };
        let mut headers = head.headers;
        headers.remove(http::header::HOST);
        headers.remove(http::header::CONTENT_LENGTH);
        let request = self.http.request(head.method, format!("{node}{path}"));
        let upstream = request.headers(headers).body(body).send().await?;
        let status = upstream.status().as_u16();
        let headers = upstream.headers().clone();
        build_response(status, &headers, upstream.bytes().await?)
    }

    /// Stores the index of the active node in `next`, or an out-of-range index if there is none.
    async fn find_leader(&self) {
        let mut leader = usize::MAX;
        for (index, node) in self.nodes.iter().enumerate() {
            let health = self.http.get(format!("{node}/v1/sys/health")).timeout(HEALTH_CHECK);
            if health.send().await.is_ok_and(|upstream| upstream.status() == 200) {
                leader = index;
                break;
            }
        }
        self.next.store(leader, Ordering::Relaxed);
    }
}

fn build_response(
    status: u16,
    headers: &HeaderMap,
    body: impl Into<Bytes>,
) -> Result<Response<Full<Bytes>>> {
    let mut response = Response::builder().status(status);
    for (name, value) in headers {
        if name != http::header::CONTENT_LENGTH && name != http::header::TRANSFER_ENCODING {
            response = response.header(name, value);
        }
    }
    response.body(Full::new(body.into())).map_err(|error| Error::new(error.to_string()))
}

/// Replaces the plaintexts by zeros of the same length.
fn corrupted(body: &[u8]) -> Result<Bytes> {
    let mut body: Value = serde_json::from_slice(body)?;
    let zero = |item: &mut Value| {
        if let Some(plaintext) = item["plaintext"].as_str() {
            let padding = plaintext.len() - plaintext.trim_end_matches('=').len();
            let zeros = "A".repeat(plaintext.len() - padding) + &"=".repeat(padding);
            item["plaintext"] = zeros.into();
        }
    };
    if let Some(items) = body["batch_input"].as_array_mut() {
        items.iter_mut().for_each(zero);
    } else {
        zero(&mut body);
    }
    Ok(body.to_string().into())
}
