//! The admin HTTP server, which listens on a loopback address by default:
//!
//! - `/livez`: whether the process is running. Does not depend on Vault.
//! - `/readyz`: the health of each component, one per line.
//! - `/metrics`: all metrics in Prometheus text format.
//! - `/configz`: the running configuration (with secrets redacted) and the result of the last
//!   reload, as JSON.
//! - `/statusz`: the state of the key encryption keys (KEKs), the Vault clusters and their
//!   endpoints, as JSON.
//!
//! `/configz` and `/statusz` are served only to loopback clients, regardless of the listen address.
//! So are the configuration's errors in `/readyz`, because they can quote the file.
//!
//! Connection count, connection lifetime and request size are all limited, so that admin requests
//! cannot slow down calls from kube-apiserver. Each connection serves one request.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustix::io::Errno;
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

use super::findings::DaemonHealth;
use super::gauges;
use super::shared::SharedState;
use super::snapshot::Snapshot;
use crate::clock::Deadline;
use crate::health::component::Component;
use crate::health::findings::{Finding, Level};
use crate::telemetry::metrics::render;

/// The maximum number of concurrent connections. At the limit, a new connection evicts the oldest
/// one, so that idle clients cannot delay a health check.
const MAX_CONNECTIONS: usize = 128;
/// The maximum size of the request line and headers. This is the lowest limit that hyper allows.
const MAX_HEADER_BYTES: usize = 8_192;
/// How long the request line and headers may take to arrive.
const HEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum lifetime of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `/statusz` waits for fresh key metadata from Vault.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between attempts to bind the address.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The delay after a failed accept, which usually means that file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Where a client connects from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientOrigin {
    Loopback,
    Remote,
}

impl ClientOrigin {
    fn of(client: IpAddr) -> Self {
        // On a `[::]` listener, an IPv4 client has an IPv4-mapped address, which counts as loopback
        // only in its canonical form.
        if client.to_canonical().is_loopback() { Self::Loopback } else { Self::Remote }
    }
}

/// Serves the admin endpoints on `address` until the task is dropped. `inherited` is the listener
/// for that address, if systemd has already bound it.
///
/// If binding fails, this function keeps retrying. The daemon continues to run, because
/// kube-apiserver does not need these endpoints.
pub(super) async fn serve(
    mut address: SocketAddr,
    mut inherited: Option<std::net::TcpListener>,
    shared: Arc<SharedState>,
) {
    let mut has_logged_error = false;
    let listener = loop {
        let result = match inherited.take() {
            Some(listener) => {
                listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener))
            }
            None => TcpListener::bind(address).await,
        };
        let error = match result {
            Ok(listener) => break listener,
            Err(error) => error,
        };

        if needs_ipv4_fallback(address, &error) {
            address.set_ip(Ipv4Addr::UNSPECIFIED.into());
            continue;
        }
        if !has_logged_error {
            has_logged_error = true;
            tracing::error!(
                %address, %error,
                "Failed to bind the admin port; /livez, /readyz and /metrics are unavailable until \
                 a retry succeeds. Free the port, or set a different one in admin.listen and \
                 restart the daemon."
            );
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    };

    let address = listener.local_addr().unwrap_or(address);
    tracing::info!(%address, "Serving /livez, /readyz and /metrics.");
    accept(listener, shared, HEADER_TIMEOUT, CONNECTION_TIMEOUT).await;
}

/// Whether to bind `0.0.0.0` after binding `address` has failed with `error`. `[::]` means all
/// addresses, even on a host without IPv6.
fn needs_ipv4_fallback(address: SocketAddr, error: &std::io::Error) -> bool {
    address.ip() == Ipv6Addr::UNSPECIFIED && Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT)
}

/// Serves the admin endpoints on `listener` until the task is dropped.
async fn accept(
    listener: TcpListener,
    shared: Arc<SharedState>,
    header_timeout: Duration,
    connection_timeout: Duration,
) {
    let remote_router = router(Arc::clone(&shared), ClientOrigin::Remote);
    let loopback_router = router(shared, ClientOrigin::Loopback);
    let mut connections = VecDeque::<AbortOnDropHandle<_>>::new();
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                connections.retain(|connection| !connection.is_finished());
                if connections.len() == MAX_CONNECTIONS {
                    drop(connections.pop_front()); // closes the oldest connection
                }

                let router = match ClientOrigin::of(client.ip()) {
                    ClientOrigin::Loopback => &loopback_router,
                    ClientOrigin::Remote => &remote_router,
                };
                let connection = serve_connection(stream, router.clone(), header_timeout);
                let task = tokio::spawn(tokio::time::timeout(connection_timeout, connection));
                connections.push_back(AbortOnDropHandle::new(task));
                // Let this task run before accepting more connections. Otherwise, a burst of new
                // connections could evict this one before it is served.
                tokio::task::yield_now().await;
            }
            Err(error) => {
                tracing::debug!(%error, "Failed to accept an admin connection.");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Serves one request on a connection.
async fn serve_connection(stream: TcpStream, router: Router, header_timeout: Duration) {
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(header_timeout)
        .max_buf_size(MAX_HEADER_BYTES)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    if let Err(error) = connection.await {
        tracing::debug!(%error, "An admin connection failed.");
    }
}

/// Builds the router for clients from `origin`. Only loopback clients get `/configz` and
/// `/statusz`.
fn router(shared: Arc<SharedState>, origin: ClientOrigin) -> Router {
    let mut router = Router::<Arc<SharedState>>::new()
        .route("/livez", get(livez))
        .route("/healthz", get(livez)) // OpenShift's liveness probe for a Vault KMS plugin
        .route("/readyz", get(move |shared| readyz(shared, origin)))
        .route("/metrics", get(metrics));
    if origin == ClientOrigin::Loopback {
        router = router.route("/configz", get(configz)).route("/statusz", get(statusz));
    }
    router
        .method_not_allowed_fallback(async || {
            (StatusCode::METHOD_NOT_ALLOWED, TEXT_HEADERS, "Only GET is supported.\n")
        })
        .fallback(async || {
            let paths = "Available paths: /livez, /readyz, /metrics. \
                Loopback clients can also use /configz and /statusz.\n";
            (StatusCode::NOT_FOUND, TEXT_HEADERS, paths)
        })
        .with_state(shared)
}

/// Always succeeds. If the result depended on Vault, the liveness probe would restart the daemon
/// during an outage.
async fn livez() -> impl IntoResponse {
    (TEXT_HEADERS, "ok\n")
}

async fn readyz(State(shared): State<Arc<SharedState>>, origin: ClientOrigin) -> Response {
    let mut health = shared.health();
    if origin == ClientOrigin::Remote {
        health.findings.iter_mut().for_each(hide_configuration_error);
    }
    readiness_response(&health)
}

/// If `finding` reports an error in the configuration, replaces its text with the problem's kind.
fn hide_configuration_error(finding: &mut Finding) {
    let is_problem = matches!(finding.level, Level::Warning | Level::Error);
    if is_problem && finding.subject == Component::Configuration.into() {
        let kind = finding.diagnosis.kind.as_str();
        finding.text = format!("{kind}. For the details, run `vault-kms-proxy status` on the node");
    }
}

async fn configz(State(shared): State<Arc<SharedState>>) -> Response {
    json_response(&shared.running_config())
}

async fn statusz(State(shared): State<Arc<SharedState>>) -> Response {
    // Fetch the key metadata now. The cached copy can be as old as the `rotation.refresh` interval.
    let untested = match shared.generation() {
        Some(generation) => generation.keyring.refresh(Deadline::after(REFRESH_TIMEOUT)).await,
        None => Vec::new(),
    };
    json_response(&shared.status(&untested))
}

/// Responds with 200 if the daemon is ready and 503 otherwise. The body has one line per
/// finding, which describes the health of one component.
fn readiness_response(health: &DaemonHealth) -> Response {
    let status = if health.is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let lines: String = health.findings.iter().map(|finding| format!("{finding}\n")).collect();
    (status, TEXT_HEADERS, lines).into_response()
}

async fn metrics(State(shared): State<Arc<SharedState>>) -> Response {
    // Include the result of a scan that has only just finished.
    shared.scan_reader.refresh().await;
    let snapshot = Snapshot::take(&shared);
    let body = render(&gauges::compute(&snapshot), |component| snapshot.contains(component));
    let media_type = "text/plain; version=0.0.4; charset=utf-8";
    ([(header::CONTENT_TYPE, media_type)], body).into_response()
}

fn json_response(value: &impl Serialize) -> Response {
    let json = serde_json::to_string_pretty(value).expect("all map keys are strings");
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    (headers, json + "\n").into_response()
}

/// The headers of plain text responses.
const TEXT_HEADERS: [(header::HeaderName, &str); 2] =
    [(header::CONTENT_TYPE, "text/plain; charset=utf-8"), (header::CACHE_CONTROL, "no-store")];

#[cfg(test)]
mod tests;
