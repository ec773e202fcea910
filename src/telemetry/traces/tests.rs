//! Tests against a real OTLP receiver. They need real threads and cannot use virtual time.

mod receiver;

use std::process::Stdio;

use http::HeaderMap;
use tokio::process::Command;
use tonic::Code;
use tracing_subscriber::layer::SubscriberExt;

use super::*;
use crate::clock::Deadline;
use crate::config::settings::{LogFormat, LogSettings};
use receiver::{Certificate, Receiver, find_attribute};

/// The example header from the W3C Trace Context specification. The final `01` means "sampled".
const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

fn settings(endpoint: &str) -> TraceSettings {
    TraceSettings { endpoint: endpoint.parse().unwrap(), sample_ratio: 1.0 }
}

/// Allows one subscriber at a time, because `tracing` caches filter results for the whole
/// process.
static SUBSCRIBER_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// A subscriber that exports traces.
struct TestTracer {
    dispatch: tracing::Dispatch,
    provider: SdkTracerProvider,
    _lock: tokio::sync::MutexGuard<'static, ()>,
}

impl TestTracer {
    async fn start(settings: &TraceSettings) -> Self {
        let lock = SUBSCRIBER_LOCK.lock().await;
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let (layer, provider) = layer(settings).unwrap();
        let dispatch = tracing::Dispatch::new(tracing_subscriber::registry().with(layer));
        Self { dispatch, provider, _lock: lock }
    }

    fn simulate_call(&self, parent: Option<&str>) -> HeaderMap {
        tracing::dispatcher::with_default(&self.dispatch, || simulate_call(parent))
    }

    /// Exports all pending spans and shuts down the provider.
    async fn finish(self) {
        let finish = tokio::task::spawn_blocking(move || self.provider.shutdown());
        finish.await.unwrap().unwrap();
    }
}

/// Creates the spans for a call that sends one request to Vault, and returns the headers of that
/// request.
fn simulate_call(parent: Option<&str>) -> HeaderMap {
    let mut incoming = HeaderMap::new();
    if let Some(parent) = parent {
        incoming.insert("traceparent", parent.parse().unwrap());
    }
    let span = server_span("/v2.KeyManagementService/Encrypt", &incoming);
    let outgoing = span.in_scope(|| {
        let attempt = tracing::info_span!(
            "attempt",
            otel.name = "encrypt",
            otel.kind = "client",
            server.address = "vault.example"
        );
        let mut outgoing = HeaderMap::new();
        inject_traceparent(&attempt, &mut outgoing);
        outgoing
    });
    record_grpc_status(&span, Code::Unavailable, "no endpoint responded");
    outgoing
}

async fn assert_spans_are_exported() {
    let receiver = Receiver::start(None).await;
    let settings = settings(&format!("http://{}", receiver.address));
    let tracer = TestTracer::start(&settings).await;
    let vault_headers = tracer.simulate_call(Some(TRACEPARENT));
    tracer.finish().await;

    let spans = receiver.inbox.spans();
    assert_eq!(spans.len(), 2, "{spans:?}");
    let find_span = |name: &str| spans.iter().find(|span| span.name == name).expect("no such span");
    let server = find_span("v2.KeyManagementService/Encrypt");
    let attempt = find_span("encrypt");
    assert_eq!(hex::encode(&server.trace_id), "0af7651916cd43dd8448eb211c80319c");
    assert_eq!(hex::encode(&server.parent_span_id), "b7ad6b7169203331");
    assert_eq!((server.kind, attempt.kind), (2, 3), "server and client");
    let status = server.status.as_ref().map(|status| (status.code, status.message.as_str()));
    assert_eq!(status, Some((2, "no endpoint responded")), "an error");
    for (key, value) in [
        ("rpc.system", "grpc"),
        ("rpc.service", "v2.KeyManagementService"),
        ("rpc.method", "Encrypt"),
        ("rpc.grpc.status_code", "14"),
    ] {
        assert_eq!(find_attribute(&server.attributes, key).as_deref(), Some(value), "{key}");
    }

    assert_eq!(attempt.trace_id, server.trace_id);
    assert_eq!(attempt.parent_span_id, server.span_id);
    let address = find_attribute(&attempt.attributes, "server.address");
    assert_eq!(address.as_deref(), Some("vault.example"));
    let expected =
        format!("00-0af7651916cd43dd8448eb211c80319c-{}-01", hex::encode(&attempt.span_id));
    assert_eq!(vault_headers["traceparent"], expected);

    let resource = receiver.inbox.resource_attributes();
    let resource_attribute = |key| find_attribute(&resource, key);
    assert_eq!(resource_attribute("service.name").as_deref(), Some("vault-kms-proxy"));
    assert_eq!(resource_attribute("service.version").as_deref(), Some(env!("CARGO_PKG_VERSION")));
    assert_eq!(resource_attribute("service.instance.id").map(|id| id.len()), Some(32));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_are_exported() {
    assert_spans_are_exported().await;
}

#[tokio::test]
async fn shutdown_works_on_a_single_threaded_runtime() {
    assert_spans_are_exported().await;
}

#[tokio::test]
async fn unsampled_calls_have_no_spans() {
    let receiver = Receiver::start(None).await;
    let endpoint = format!("http://{}", receiver.address);
    let sample_half = TraceSettings { sample_ratio: 0.5, ..settings(&endpoint) };
    let tracer = TestTracer::start(&sample_half).await;
    assert!(tracer.simulate_call(Some(&TRACEPARENT.replace("-01", "-00"))).is_empty());
    // Without a parent span, the sampling ratio applies.
    let sampled = (0..1_000).filter(|_| !tracer.simulate_call(None).is_empty()).count();
    assert!((300..700).contains(&sampled), "{sampled}");
    tracer.finish().await;
    assert_eq!(receiver.inbox.spans().len(), 2 * sampled);
}

#[tokio::test]
async fn an_invalid_traceparent_starts_a_new_trace() {
    let tracer = TestTracer::start(&settings("http://127.0.0.1:9")).await;
    let vault_headers = tracer.simulate_call(Some("00-zz-1-01"));
    let header = vault_headers["traceparent"].to_str().unwrap();
    assert!(header.len() == 55 && !header.contains("0af7651916cd43dd"), "{header}");
}

/// Runs [`child_process`] in a separate process with the given environment variables, and returns
/// its stderr.
async fn run_child(variables: &[(&str, &str)]) -> String {
    let run = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "telemetry::traces::tests::child_process", "--nocapture"])
        .envs(variables.iter().copied())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(Duration::from_secs(30), run).await.unwrap().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{stderr}");
    stderr
}

/// Not a real test: [`run_child`] runs it in a separate process, where it can install telemetry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn child_process() {
    let Ok(endpoint) = std::env::var("TEST_OTLP_ENDPOINT") else { return };
    let log = LogSettings { filter: "debug".to_owned(), format: LogFormat::Text };
    let traces = settings(&endpoint);
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let telemetry = crate::telemetry::install(&log, Some(&traces)).unwrap();
    let span = server_span("/v2.KeyManagementService/Status", &HeaderMap::new());
    span.in_scope(|| tracing::info!("Inside."));
    drop(span);
    let batches: usize = std::env::var("TEST_BATCHES").map_or(0, |count| count.parse().unwrap());
    for _ in 0..batches {
        simulate_call(None);
        let _ = telemetry.traces.as_ref().unwrap().force_flush();
    }
    if let Ok(secret) = std::env::var("TEST_PANIC_SECRET") {
        crate::telemetry::log_panics();
        let _ = std::panic::catch_unwind(|| panic!("a literal message"));
        let _ = std::panic::catch_unwind(|| panic!("a bug with {secret}"));
    }
    tracing::info!("The end.");
    telemetry.shutdown(Deadline::after(Duration::from_secs(10))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_receivers_are_verified_with_the_system_certificates() {
    let certificate = Certificate::generate();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &certificate.cert_pem).unwrap();
    let ca_file = file.path().to_str().unwrap();
    let receiver = Receiver::start(Some(&certificate)).await;
    let endpoint = format!("https://{}", receiver.address);
    let stderr = run_child(&[("SSL_CERT_FILE", ca_file), ("TEST_OTLP_ENDPOINT", &endpoint)]).await;
    let spans = receiver.inbox.spans();
    assert_eq!(spans.len(), 1, "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_fails_if_the_receiver_certificate_is_untrusted() {
    let receiver = Receiver::start(Some(&Certificate::generate())).await;
    let endpoint = format!("https://{}", receiver.address);
    let stderr = run_child(&[("TEST_OTLP_ENDPOINT", &endpoint)]).await;
    assert!(stderr.contains("Failed to export traces"), "{stderr}");
    assert!(receiver.inbox.spans().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panics_are_logged_without_formatted_messages() {
    let receiver = Receiver::start(None).await;
    let endpoint = format!("http://{}", receiver.address);
    let stderr =
        run_child(&[("TEST_OTLP_ENDPOINT", &endpoint), ("TEST_PANIC_SECRET", "the-secret")]).await;
    let panics: Vec<&str> =
        stderr.lines().filter(|line| line.contains("A panic occurred.")).collect();
    assert_eq!(panics.len(), 2, "{stderr}");
    assert!(panics.iter().all(|line| line.contains("traces/tests.rs:")), "{stderr}");
    assert!(panics[0].contains("a literal message"), "{stderr}");
    assert!(!stderr.contains("the-secret"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receiver_outage_is_logged_once() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let stderr = run_child(&[("TEST_OTLP_ENDPOINT", &endpoint), ("TEST_BATCHES", "2")]).await;
    let warnings = stderr.lines().filter(|line| line.contains("Failed to export traces")).count();
    assert_eq!(warnings, 1, "{stderr}");
    assert!(stderr.contains("The end."), "the last line was not flushed: {stderr}");
    assert!(stderr.lines().count() < 8, "too many lines: {stderr}");
}
