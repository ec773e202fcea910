//! Records traces of calls and of background work, and exports them over OTLP.
//!
//! Background work is traced because outage protection keeps Vault off the path of a call. The span
//! of a call that waits for such work has a link to the span of that work.
//!
//! The `tracing` layer is installed once. It hands each finished span to the current *pipeline*,
//! which a reload can add, replace or remove. The pipeline exports spans from a bounded queue on
//! its own threads, and drops spans when the queue is full.
//!
//! - `spans` creates the spans. Work that is not sampled has none.
//! - `exporter` connects to the receiver.

mod exporter;
mod spans;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use opentelemetry::Context;
use opentelemetry::trace::{SpanKind, TraceContextExt as _, TraceId, TracerProvider as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::{EnvResourceDetector, SdkProvidedResourceDetector};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Config, Sampler, SamplingDecision, SdkTracerProvider,
    ShouldSample, Span, SpanData, SpanProcessor,
};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::level_filters::LevelFilter;
use tracing_opentelemetry::OpenTelemetryLayer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::{Layer, Registry};

use self::exporter::{Exporter, SetupError};
use crate::config::settings::{TlsSettings, TraceSettings};
use crate::file;

pub use spans::{
    LatestWork, ServedBy, child_span, inject_traceparent, is_recording, link_spans, record_error,
    record_grpc_status, record_key_name, record_key_version, record_served_by, record_uid,
    server_span, traced, work_span,
};

/// How long a pipeline that is being stopped may take to export its remaining spans. It is short,
/// because calls wait for the next process during a restart.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Empty while tracing is disabled.
static PIPELINE: ArcSwapOption<Pipeline> = ArcSwapOption::const_empty();

/// Samples and exports traces according to one version of the settings.
struct Pipeline {
    settings: TraceSettings,
    sampler: Box<dyn ShouldSample>,
    processor: BatchSpanProcessor,
    /// Abandons the remaining exports, so that a receiver that hangs cannot keep the threads alive.
    _cancel_on_drop: DropGuard,
}

/// Passes each finished span to the current [`PIPELINE`].
#[derive(Debug)]
struct ForwardToPipeline;

/// Creates the layer that records this crate's spans. Log lines are not added to the spans.
pub(super) fn layer() -> impl Layer<Registry> + Send + Sync + 'static {
    let provider = SdkTracerProvider::builder()
        .with_span_processor(ForwardToPipeline)
        .with_sampler(Sampler::AlwaysOn) // a span exists only if `is_sampled` has chosen its trace
        .build();
    let own_spans = filter_fn(|metadata| {
        metadata.is_span() && metadata.target().starts_with("vault_kms_proxy")
    });
    OpenTelemetryLayer::new(provider.tracer(super::SERVICE))
        .with_location(false)
        .with_threads(false)
        .with_target(false)
        .with_tracked_inactivity(false)
        .with_filter(own_spans.with_max_level_hint(LevelFilter::INFO))
}

/// Starts, changes or (with `None`) stops the export of traces. Waits briefly for the spans that
/// are still queued for the previous receiver.
///
/// Tracing must not prevent a start or a reload. If the settings are unusable, this function
/// therefore logs a warning and disables tracing.
pub async fn apply(settings: Option<&TraceSettings>) {
    let is_unchanged = PIPELINE.load().as_ref().map(|pipeline| &pipeline.settings) == settings;
    // The files may have been renewed, even if their paths are the same.
    let has_tls_files = settings.is_some_and(|settings| settings.tls != TlsSettings::default());
    if is_unchanged && !has_tls_files {
        return;
    }

    let next = match settings {
        Some(settings) => Pipeline::start(settings).await.map(Arc::new),
        None => None,
    };
    let Some(previous) = PIPELINE.swap(next) else { return };
    let flush = move || previous.processor.shutdown_with_timeout(FLUSH_TIMEOUT);
    // The SDK's timeout does not cover the end of its thread, which waits for any DNS lookup.
    let result = tokio::time::timeout(FLUSH_TIMEOUT, tokio::task::spawn_blocking(flush)).await;
    if !matches!(result, Ok(Ok(Ok(())))) {
        tracing::warn!("Dropped the remaining spans, because their export took too long.");
    }
}

/// Decides whether to record a new trace, or the daemon's part of the caller's trace in `parent`.
fn is_sampled(name: &str, kind: &SpanKind, parent: Option<&Context>) -> bool {
    let Some(pipeline) = &*PIPELINE.load() else { return false };
    // A new trace has no ID until its first span exists. Any random ID results in the same ratio.
    let trace_id = match parent {
        Some(parent) => parent.span().span_context().trace_id(),
        None => TraceId::from_bytes(rand::random()),
    };
    let result = pipeline.sampler.should_sample(parent, trace_id, name, kind, &[], &[]);
    result.decision == SamplingDecision::RecordAndSample
}

/// Identifies this process. `OTEL_RESOURCE_ATTRIBUTES` and `OTEL_SERVICE_NAME` take precedence.
fn resource() -> Resource {
    let mut builder = Resource::builder()
        .with_attributes(super::PROCESS_ATTRIBUTES.clone())
        .with_detector(Box::new(EnvResourceDetector::new()));
    // Without the variable, this detector would name the service `unknown_service`.
    if std::env::var("OTEL_SERVICE_NAME").is_ok_and(|name| !name.is_empty()) {
        builder = builder.with_detector(Box::new(SdkProvidedResourceDetector));
    }
    builder.build()
}

// === impl Pipeline ===

impl Pipeline {
    /// Builds a pipeline, and logs the result. Returns `None` if the settings are unusable.
    async fn start(settings: &TraceSettings) -> Option<Self> {
        let owned_settings = settings.clone();
        let result = file::run_blocking(move || Self::build(owned_settings)).await;
        match result.map_err(SetupError::from).flatten() {
            Ok(pipeline) => {
                tracing::info!(endpoint = %settings.endpoint, "Tracing is enabled.");
                Some(pipeline)
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "Failed to set up the trace exporter; tracing is disabled until a reload."
                );
                None
            }
        }
    }

    /// Reads the TLS files, using blocking I/O, and starts the threads.
    fn build(settings: TraceSettings) -> Result<Self, SetupError> {
        let cancel = CancellationToken::new();
        let exporter = Exporter::new(&settings, &resource(), cancel.clone())?;
        let batches = BatchConfigBuilder::default()
            .with_max_queue_size(settings.queue_size)
            .with_scheduled_delay(settings.export_interval)
            .build();
        let processor = BatchSpanProcessor::new(exporter, batches);

        let sampler = match settings.sample_ratio {
            Some(ratio) => Box::new(Sampler::parent_based(Sampler::TraceIdRatioBased(ratio))),
            None => Config::default().sampler, // reads `OTEL_TRACES_SAMPLER`
        };
        Ok(Self { settings, sampler, processor, _cancel_on_drop: cancel.drop_guard() })
    }
}

// === impl ForwardToPipeline ===

/// It holds no spans, so it has nothing to flush. [`apply`] flushes the pipeline.
impl SpanProcessor for ForwardToPipeline {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        if let Some(pipeline) = &*PIPELINE.load() {
            pipeline.processor.on_end(span);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}
