//! Sends spans to an OTLP receiver, over gRPC or HTTP.
//!
//! `opentelemetry-otlp` implements both protocols. This module supplies the connections, so that
//! both use the same TLS configuration.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use http::{Request, Response};
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::connect::HttpConnector;
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{
    ExporterBuildError, Protocol, SpanExporter as OtlpExporter, WithExportConfig as _,
    WithHttpConfig as _, WithTonicConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::runtime::{self, Runtime};
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;

use crate::config::settings::{TraceProtocol, TraceSettings};
use crate::error_chain::root_cause;
use crate::tls::{self, TlsError};

/// Exports batches of spans. Logs when exports start to fail and when they recover, rather than
/// logging every failed batch.
#[derive(Debug)]
pub(super) struct Exporter {
    otlp: OtlpExporter,
    settings: TraceSettings,
    /// Runs the connections, which then cannot delay a call. Dropping it closes all of them.
    runtime: Runtime,
    cancel: CancellationToken,
    network_error: NetworkError,
    is_failing: AtomicBool,
}

/// Why the settings are unusable. An unreachable receiver is not an error, because it may start
/// later.
#[derive(Debug, thiserror::Error)]
pub(super) enum SetupError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Otlp(#[from] ExporterBuildError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Why the last HTTP request got no response. `opentelemetry-otlp` reports only "network error",
/// which does not distinguish a closed port from an untrusted certificate.
type NetworkError = Arc<Mutex<Option<String>>>;

/// An HTTP client that keeps its [`NetworkError`].
#[derive(Debug)]
struct RecordingClient {
    inner: Box<dyn HttpClient>,
    network_error: NetworkError,
}

fn grpc_exporter(
    settings: &TraceSettings,
    tls: Option<ClientConfig>,
) -> Result<OtlpExporter, ExporterBuildError> {
    let timeout = settings.export_timeout;
    let endpoint = Endpoint::from(settings.endpoint.clone()).connect_timeout(timeout);
    let channel = match tls {
        Some(tls) => {
            let https = HttpsConnectorBuilder::new().with_tls_config(tls).https_only();
            endpoint.connect_with_connector_lazy(https.enable_http2().build())
        }
        None => endpoint.connect_lazy(),
    };
    OtlpExporter::builder().with_tonic().with_channel(channel).with_timeout(timeout).build()
}

fn http_exporter(
    settings: &TraceSettings,
    tls: Option<ClientConfig>,
    network_error: NetworkError,
) -> Result<OtlpExporter, ExporterBuildError> {
    let timeout = settings.export_timeout;
    let inner: Box<dyn HttpClient> = match tls {
        Some(tls) => {
            let https = HttpsConnectorBuilder::new().with_tls_config(tls).https_only();
            Box::new(HyperClient::new(https.enable_http1().build(), timeout, None))
        }
        None => Box::new(HyperClient::new(HttpConnector::new(), timeout, None)),
    };
    OtlpExporter::builder()
        .with_http()
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(settings.endpoint.to_string())
        .with_http_client(RecordingClient { inner, network_error })
        .with_timeout(timeout)
        .build()
}

// === impl Exporter ===

impl Exporter {
    /// Creates an exporter that discards all spans once `cancel` is canceled. Creating, using and
    /// dropping it can block.
    pub(super) fn new(
        settings: &TraceSettings,
        resource: &Resource,
        cancel: CancellationToken,
    ) -> Result<Self, SetupError> {
        let tls = match settings.endpoint.scheme_str() {
            Some("https") => {
                let advice = "set OTEL_EXPORTER_OTLP_CERTIFICATE to the receiver's CA";
                Some(Arc::unwrap_or_clone(tls::read_config(&settings.tls, advice)?))
            }
            _ => None,
        };
        let runtime = runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("traces")
            .enable_all()
            .build()?;

        let network_error = NetworkError::default();
        let mut otlp = match settings.protocol {
            TraceProtocol::Grpc => {
                let _entered = runtime.enter(); // a channel spawns its task immediately
                grpc_exporter(settings, tls)?
            }
            TraceProtocol::HttpProtobuf => {
                http_exporter(settings, tls, Arc::clone(&network_error))?
            }
        };
        otlp.set_resource(resource);
        let is_failing = AtomicBool::new(false);
        Ok(Self { otlp, settings: settings.clone(), runtime, cancel, network_error, is_failing })
    }

    async fn send(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let TraceSettings { endpoint, export_timeout, .. } = &self.settings;
        let export = tokio::time::timeout(*export_timeout, self.otlp.export(batch));
        let result = export.await.unwrap_or(Err(OTelSdkError::Timeout(*export_timeout)));

        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        match &result {
            Ok(()) if was_failing => tracing::info!(%endpoint, "Trace export has recovered."),
            Err(error) if !was_failing => {
                let error = self.network_error.lock().take().unwrap_or_else(|| error.to_string());
                tracing::warn!(
                    %endpoint, error,
                    "Failed to export traces; spans will be dropped until the receiver responds."
                );
            }
            _ => {}
        }
        result
    }
}

impl SpanExporter for Exporter {
    /// The SDK calls this on a dedicated thread, which has no tokio runtime and may block.
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.runtime.block_on(self.cancel.run_until_cancelled(self.send(batch)));
        result.unwrap_or(Err(OTelSdkError::AlreadyShutdown))
    }
}

// === impl RecordingClient ===

#[tonic::async_trait]
impl HttpClient for RecordingClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let result = self.inner.send_bytes(request).await;
        let cause = result.as_ref().err().map(|error| root_cause(error.as_ref()).to_string());
        *self.network_error.lock() = cause;
        result
    }
}
