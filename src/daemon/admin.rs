//! The admin HTTP endpoint, by default on a loopback address:
//!
//! - `/livez`: whether the process runs. Does not depend on Vault.
//! - `/readyz`: the state of each part, one per line.
//! - `/metrics`: all metrics in Prometheus text format.
//! - `/configz`: the running configuration without secrets and the result of the last reload, as
//!   JSON.
//! - `/statusz`: the state of the keys, the clusters and their endpoints, as JSON.
//!
//! Other machines cannot read `/configz` and `/statusz`, whatever the address is.
//!
//! The number of connections, their duration and the size of a request are limited, so that admin
//! requests cannot slow down the calls of kube-apiserver. Every connection serves one request.

use std::collections::{HashSet, VecDeque};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use opentelemetry::KeyValue;
use rustix::io::Errno;
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

use super::current::Current;
use super::statusz::ClusterStatus;
use crate::clock::{Deadline, node_time};
use crate::telemetry::findings::{Finding, Level};
use crate::telemetry::metrics::{Metric, render, set};
use crate::telemetry::scan_report::ScanReport;

/// The most connections at the same time. A further one closes the oldest, so that clients which
/// send nothing cannot delay a health check.
const MAX_CONNECTIONS: usize = 128;
/// The most bytes in the request line and headers. hyper allows no lower limit.
const MAX_HEAD_BYTES: usize = 8_192;
/// How long the request line and headers may take to arrive.
const HEAD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a connection may last.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `/statusz` waits for the current state of the keys in Vault.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two attempts to bind the address.
const BIND_RETRY: Duration = Duration::from_secs(5);
/// The pause after a failed accept. The usual cause is that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// Binds `address` and serves the endpoints until the task is dropped. `held` is the listener if
/// systemd has bound it. If the address cannot be bound, this tries again and does not stop the
/// daemon, because kube-apiserver does not need the endpoints.
pub(super) async fn serve(
    mut address: SocketAddr,
    mut held: Option<std::net::TcpListener>,
    current: Arc<Current>,
) {
    let mut is_reported = false;
    let listener = loop {
        let listener = match held.take() {
            Some(held) => held.set_nonblocking(true).and_then(|()| TcpListener::from_std(held)),
            None => TcpListener::bind(address).await,
        };
        match listener {
            Ok(listener) => break listener,
            // `[::]` means all addresses. Without IPv6, bind `0.0.0.0` instead.
            Err(error)
                if address.ip() == Ipv6Addr::UNSPECIFIED
                    && Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) =>
            {
                address.set_ip(Ipv4Addr::UNSPECIFIED.into());
                continue;
            }
            Err(error) if !std::mem::replace(&mut is_reported, true) => tracing::error!(
                %address, %error,
                "The admin port cannot be bound; /livez, /readyz and /metrics are not served until \
                 it can. Free it, or write another one in admin.listen and restart the daemon."
            ),
            Err(_) => {}
        }
        tokio::time::sleep(BIND_RETRY).await;
    };
    let address = listener.local_addr().unwrap_or(address);
    tracing::info!(%address, "Serving /livez, /readyz and /metrics.");
    accept(listener, current, HEAD_TIMEOUT, CONNECTION_TIMEOUT).await;
}

/// Serves the endpoints on `listener` until the task is dropped.
async fn accept(
    listener: TcpListener,
    current: Arc<Current>,
    head_timeout: Duration,
    connection_timeout: Duration,
) {
    let for_others = router(Arc::clone(&current), false);
    let for_us = router(current, true);
    let mut connections = VecDeque::<AbortOnDropHandle<_>>::new();
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                connections.retain(|connection| !connection.is_finished());
                if connections.len() == MAX_CONNECTIONS {
                    drop(connections.pop_front()); // closes it
                }
                // The canonical form, because `[::]` also accepts IPv4.
                let is_local = client.ip().to_canonical().is_loopback();
                let router = if is_local { &for_us } else { &for_others };
                let answer = answer(stream, router.clone(), head_timeout);
                let answer = tokio::spawn(tokio::time::timeout(connection_timeout, answer));
                connections.push_back(AbortOnDropHandle::new(answer));
                // Answer this client before accepting others, which could close its connection.
                tokio::task::yield_now().await;
            }
            Err(error) => {
                tracing::debug!(%error, "The admin endpoints cannot accept a connection.");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves one request on a connection.
async fn answer(stream: TcpStream, router: Router, head_timeout: Duration) {
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(head_timeout)
        .max_buf_size(MAX_HEAD_BYTES)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    if let Err(error) = connection.await {
        tracing::debug!(%error, "An admin connection failed.");
    }
}

/// The endpoints for clients on this machine (`is_local`), or on other ones.
fn router(current: Arc<Current>, is_local: bool) -> Router {
    let mut router = Router::<Arc<Current>>::new()
        .route("/livez", get(live))
        .route("/healthz", get(live)) // OpenShift's liveness probe of a Vault KMS plugin
        .route("/readyz", get(async |State(now): State<Arc<Current>>| ready(&now.findings())))
        .route("/metrics", get(async |State(now): State<Arc<Current>>| metrics(&now)));
    if is_local {
        let running = get(async |State(now): State<Arc<Current>>| json(&now.running()));
        let status = get(async |State(now): State<Arc<Current>>| {
            // Without this, the key list would be up to `rotation.refresh` old.
            if let Some(running) = now.generation() {
                running.keyring.refresh(Deadline::after(REFRESH_TIMEOUT)).await;
            }
            json(&now.status())
        });
        router = router.route("/configz", running).route("/statusz", status);
    }
    router
        .method_not_allowed_fallback(async || {
            (StatusCode::METHOD_NOT_ALLOWED, TEXT, "Only GET is served here.\n")
        })
        .fallback(async || {
            let paths = "Served here: /livez, /readyz, /metrics. \
                Through a loopback address also: /configz, /statusz.\n";
            (StatusCode::NOT_FOUND, TEXT, paths)
        })
        .with_state(current)
}

/// Always succeeds. If the result depended on Vault, the liveness probe would restart the daemon in
/// an outage.
async fn live() -> impl IntoResponse {
    (TEXT, "ok\n")
}

/// Answers 503 if the daemon is not ready, and 200 otherwise. Each finding is one line.
fn ready(findings: &[Finding]) -> Response {
    let status = if is_ready(findings) { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let lines: String = findings.iter().map(|finding| format!("{finding}\n")).collect();
    (status, TEXT, lines).into_response()
}

fn is_ready(findings: &[Finding]) -> bool {
    findings.first().is_some_and(|first| first.level == Level::Ok)
}

fn metrics(current: &Current) -> Response {
    let parts = measure(current);
    let media_type = "text/plain; version=0.0.4; charset=utf-8";
    ([(header::CONTENT_TYPE, media_type)], render(|part| parts.contains(part))).into_response()
}

/// Sets the metrics of the current state. Returns the labels of all current findings, KEKs, clusters
/// and endpoints, so that [`render`] can leave out the metrics of removed ones.
fn measure(current: &Current) -> HashSet<String> {
    let (findings, status) = (current.findings(), current.status());
    set(Metric::Ready, f64::from(is_ready(&findings)), &[]);
    ScanReport::read(&current.state_dir).measure(node_time());
    let mut parts = HashSet::new();
    for Finding { subject, level, .. } in findings {
        parts.insert(format!("check={subject}"));
        let is_ok = f64::from(level == Level::Ok);
        set(Metric::CheckOk, is_ok, &[KeyValue::new("check", subject)]);
    }
    if let Some(key_id) = status.key_id {
        parts.insert(format!("key_id={key_id}"));
        set(Metric::KeyInfo, 1.0, &[KeyValue::new("key_id", key_id)]);
    }
    parts.extend(status.keks.iter().map(|kek| format!("kek={}", kek.name)));
    for ClusterStatus { name: cluster, endpoints, .. } in &status.clusters {
        parts.insert(format!("cluster={cluster}"));
        parts.extend(endpoints.iter().map(|it| format!("cluster={cluster},endpoint={}", it.name)));
    }
    parts
}

fn json(value: &impl Serialize) -> Response {
    let json = serde_json::to_string_pretty(value).expect("the keys of all its maps are texts");
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    (headers, json + "\n").into_response()
}

/// The headers of plain text answers.
const TEXT: [(header::HeaderName, &str); 2] =
    [(header::CONTENT_TYPE, "text/plain; charset=utf-8"), (header::CACHE_CONTROL, "no-store")];

#[cfg(test)]
mod tests;
