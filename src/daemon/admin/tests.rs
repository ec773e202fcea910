//! Tests for the admin HTTP server: its responses, and its limits on connections and requests.

use axum::body::{Body, to_bytes};
use axum::http::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tower::ServiceExt as _;

use super::*;
use crate::daemon::statusz::{DaemonStatus, RunningConfig};
use crate::health::component::Subject;
use crate::task::OwnedTask;

/// An admin server on an ephemeral loopback port.
struct Admin {
    address: SocketAddr,
    shared: Arc<SharedState>,
    task: OwnedTask,
}

impl Admin {
    async fn start() -> Self {
        Self::start_with_timeouts(HEADER_TIMEOUT, CONNECTION_TIMEOUT).await
    }

    async fn start_with_timeouts(header_timeout: Duration, connection_timeout: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let shared = Arc::new(SharedState::default());
        let server = accept(listener, Arc::clone(&shared), header_timeout, connection_timeout);
        Self { address, shared, task: OwnedTask::spawn(server) }
    }

    /// Sends `request` and reads until the connection closes.
    async fn send(&self, request: &str) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        // If the request is too large, the server may close the connection before reading all of
        // it.
        let _ = stream.write_all(request.as_bytes()).await;
        read_to_end(&mut stream).await
    }

    async fn get(&self, path: &str) -> String {
        self.send(&format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n")).await
    }
}

async fn read_to_end(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    let read = stream.read_to_end(&mut bytes);
    let _ = tokio::time::timeout(Duration::from_secs(20), read)
        .await
        .expect("the connection was not closed");
    String::from_utf8(bytes).unwrap()
}

#[tokio::test]
async fn livez_succeeds_even_when_readyz_fails() {
    let admin = Admin::start().await; // no configuration has been loaded yet
    let response = admin.get("/livez").await;
    assert!(
        response.starts_with("HTTP/1.1 200") && response.ends_with("\r\n\r\nok\n"),
        "{response}"
    );
    let response = admin.get("/readyz").await;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    assert!(response.ends_with("\r\n\r\n[-] configuration: loading the configuration\n"));
}

#[tokio::test]
async fn readyz_lists_every_check_but_only_status_decides_readiness() {
    let status = |level| Finding::new(Subject::Status, level, "as expected");
    // The line break in this message must not start a new line in the response.
    let failing_check =
        Finding::new(Subject::Kek("kube".into()), Level::Error, "no endpoint responded:\nforged");
    let response =
        readiness_response(&DaemonHealth::new(status(Level::Ok), vec![failing_check.clone()]));
    assert_eq!(response.status(), StatusCode::OK);
    let lines = "[+] status: as expected\n[-] kek kube: no endpoint responded: forged\n";
    assert_eq!(to_bytes(response.into_body(), 100).await.unwrap(), lines);
    for level in [Level::Pending, Level::Error] {
        assert_eq!(
            readiness_response(&DaemonHealth::new(status(level), vec![failing_check.clone()]))
                .status(),
            StatusCode::SERVICE_UNAVAILABLE
        );
    }
}

#[tokio::test]
async fn metrics_use_the_prometheus_text_format() {
    let admin = Admin::start().await;
    crate::telemetry::metrics::add(crate::telemetry::metrics::Metric::Panics, 1, &[]);
    let response = admin.get("/metrics").await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert!(response.contains("content-type: text/plain; version=0.0.4; charset=utf-8\r\n"));
    assert!(response.contains("# TYPE vault_kms_proxy_panics_total counter\n"), "{response}");
}

#[tokio::test]
async fn unknown_paths_and_methods_are_errors() {
    let admin = Admin::start().await;
    let response = admin.get("/").await;
    assert!(response.starts_with("HTTP/1.1 404"), "{response}");
    assert!(response.contains("Available paths: /livez, "), "{response}");
    let response = admin.send("POST /livez HTTP/1.1\r\nHost: l\r\nContent-Length: 0\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 405"), "{response}");
    assert!(response.contains("allow: GET,HEAD\r\n"), "{response}");
}

#[tokio::test]
async fn oversized_headers_are_rejected() {
    let admin = Admin::start().await;
    let large = "x".repeat(3 * MAX_HEADER_BYTES);
    let response = admin.send(&format!("GET /livez HTTP/1.1\r\nX: {large}\r\n\r\n")).await;
    // The client may miss the response, because the server closes before it has read everything.
    assert!(response.is_empty() || response.starts_with("HTTP/1.1 431"), "{response}");
    assert!(admin.get("/livez").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn a_client_with_incomplete_headers_is_disconnected() {
    // Only the header timeout can close the connection before `read_to_end` gives up.
    let hour = Duration::from_secs(3_600);
    let admin = Admin::start_with_timeouts(Duration::from_millis(100), hour).await;
    let mut stream = TcpStream::connect(admin.address).await.unwrap();
    stream.write_all(b"GET /livez HT").await.unwrap();
    let response = read_to_end(&mut stream).await;
    assert!(!response.contains("200"), "{response}");
}

#[tokio::test]
async fn evicts_the_oldest_connection_when_the_limit_is_reached() {
    let minute = Duration::from_secs(60);
    let admin = Admin::start_with_timeouts(minute, minute).await;
    let mut idle = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        idle.push(TcpStream::connect(admin.address).await.unwrap());
    }
    assert!(admin.get("/livez").await.starts_with("HTTP/1.1 200"));
    assert_eq!(read_to_end(&mut idle[0]).await, "");
}

#[tokio::test]
async fn remote_clients_can_only_read_health_and_metrics() {
    let router = router(Arc::new(SharedState::default()), ClientOrigin::Remote);
    for (path, status) in [
        ("/livez", 200_u16),
        ("/healthz", 200),
        ("/readyz", 503),
        ("/metrics", 200),
        ("/configz", 404),
        ("/statusz", 404),
    ] {
        let request = Request::get(path).body(Body::empty()).unwrap();
        assert_eq!(router.clone().oneshot(request).await.unwrap().status(), status, "{path}");
    }
}

#[tokio::test]
async fn only_loopback_clients_can_read_an_error_in_the_configuration() {
    let shared = Arc::new(SharedState::default());
    for (origin, text) in [
        (ClientOrigin::Loopback, "loading the configuration"),
        (
            ClientOrigin::Remote,
            "starting. For the details, run `vault-kms-proxy status` on the node",
        ),
    ] {
        let request = Request::get("/readyz").body(Body::empty()).unwrap();
        let response = router(Arc::clone(&shared), origin).oneshot(request).await.unwrap();
        let body = to_bytes(response.into_body(), 1_000).await.unwrap();
        assert_eq!(body, format!("[-] configuration: {text}\n"));
    }
}

#[tokio::test]
async fn an_open_connection_does_not_block_shutdown() {
    let admin = Admin::start().await;
    let mut stream = TcpStream::connect(admin.address).await.unwrap();
    // An incomplete request keeps this connection open.
    stream.write_all(b"GET /livez HT").await.unwrap();
    assert!(admin.get("/livez").await.starts_with("HTTP/1.1 200"));
    drop(admin.task);
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    while TcpStream::connect(admin.address).await.is_ok() {
        assert!(tokio::time::Instant::now() < deadline, "the server did not stop");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn configz_returns_the_running_configuration_as_json() {
    let admin = Admin::start().await;
    let response = admin.get("/configz").await;
    assert!(response.contains("content-type: application/json"), "{response}");
    let json = response.split_once("\r\n\r\n").unwrap().1;
    let running: RunningConfig = serde_json::from_str(json).unwrap();
    assert_eq!(running, admin.shared.running_config());
}

#[tokio::test]
async fn statusz_returns_the_status_as_json() {
    let admin = Admin::start().await;
    let response = admin.get("/statusz").await;
    assert!(response.contains("content-type: application/json"), "{response}");
    let json = response.split_once("\r\n\r\n").unwrap().1;
    let status: DaemonStatus = serde_json::from_str(json).unwrap();
    assert_eq!(status, admin.shared.status(&[]));
}

#[test]
fn only_loopback_addresses_count_as_loopback_clients() {
    for (address, origin) in [
        ("127.0.0.1", ClientOrigin::Loopback),
        ("::1", ClientOrigin::Loopback),
        ("::ffff:127.0.0.1", ClientOrigin::Loopback),
        ("192.0.2.1", ClientOrigin::Remote),
        ("::ffff:192.0.2.1", ClientOrigin::Remote),
    ] {
        assert_eq!(ClientOrigin::of(address.parse().unwrap()), origin, "{address}");
    }
}

#[tokio::test]
async fn a_connection_has_a_limited_lifetime() {
    let admin = Admin::start_with_timeouts(Duration::from_secs(60), Duration::from_millis(1)).await;
    assert_eq!(admin.send("GET /livez HT").await, "");
}

#[tokio::test]
async fn a_connection_serves_one_request() {
    let admin = Admin::start().await;
    let response = admin.get("/livez").await;
    assert!(response.contains("connection: close\r\n"), "{response}");
}

#[tokio::test]
async fn closed_connections_do_not_count_toward_the_limit() {
    let minute = Duration::from_secs(60);
    let admin = Admin::start_with_timeouts(minute, minute).await;
    let mut oldest = TcpStream::connect(admin.address).await.unwrap();
    for _ in 0..MAX_CONNECTIONS {
        admin.get("/livez").await;
    }
    oldest.write_all(b"GET /livez HTTP/1.1\r\n\r\n").await.unwrap();
    assert!(read_to_end(&mut oldest).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn serves_the_listener_from_systemd() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let shared = Arc::new(SharedState::default());
    let task = crate::daemon::spawn_admin(address, Some(&listener), Arc::clone(&shared));
    let admin = Admin { address, shared, task };
    assert!(admin.get("/livez").await.starts_with("HTTP/1.1 200"));
}

#[test]
fn ignores_a_listener_from_systemd_that_has_another_address() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let configured = "127.0.0.1:1".parse().unwrap();
    assert!(crate::daemon::clone_if_bound_to(&listener, configured).is_none());
}

#[test]
fn only_the_wildcard_address_falls_back_to_ipv4_and_only_without_ipv6() {
    for (address, error, expected) in [
        ("[::]:9480", Errno::AFNOSUPPORT, true),
        ("[::]:9480", Errno::ADDRINUSE, false),
        ("[::1]:9480", Errno::AFNOSUPPORT, false), // a fallback would expose the port
    ] {
        let falls_back = needs_ipv4_fallback(address.parse().unwrap(), &error.into());
        assert_eq!(falls_back, expected, "{address}: {error}");
    }
}
