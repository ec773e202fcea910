//! Logs, traces and metrics.
//!
//! [`install`] sets up telemetry once per process. Telemetry never delays a KMS call: log lines and
//! spans are passed to background threads through bounded queues, and are dropped when a queue is
//! full.
//!
//! Code that does not call [`install`], such as a unit test, produces no logs or traces.

pub mod logs;
pub mod metrics;
pub mod traces;

use std::io;
use std::sync::LazyLock;

use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing_subscriber::Layer;
use tracing_subscriber::layer::SubscriberExt;

use crate::clock::Deadline;
use crate::config::settings::{LogSettings, TraceSettings};
use logs::LogControl;

/// The value of `service.name` in traces and metrics.
pub(crate) const SERVICE: &str = "vault-kms-proxy";

/// A handle to the process's logging and tracing, returned by [`install`].
#[derive(Clone, Debug)]
pub struct Telemetry {
    /// The handle for changing the log filter at runtime.
    pub logs: LogControl,
    /// Exports traces. `None` if tracing is disabled.
    traces: Option<SdkTracerProvider>,
}

/// Identifies this process in traces and metrics.
static RESOURCE: LazyLock<Resource> = LazyLock::new(|| {
    let instance_id = format!("{:032x}", rand::random::<u128>());
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    Resource::builder()
        .with_service_name(SERVICE)
        .with_attributes([
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("service.instance.id", instance_id),
            KeyValue::new("host.name", host),
        ])
        .build()
});

/// Sets up logging and, if `traces` is set, trace export.
///
/// Unusable trace settings must not prevent the daemon from starting, so in that case this function
/// logs a warning and leaves tracing disabled.
///
/// Call this once, inside the tokio runtime. Call [`Telemetry::shutdown`] before the process exits,
/// or the last log lines may be lost.
///
/// # Errors
/// Fails if the log filter is invalid, or if the process already has a `tracing` subscriber.
pub fn install(log: &LogSettings, traces: Option<&TraceSettings>) -> io::Result<Telemetry> {
    let (log_layer, logs) = logs::layer(log, io::stderr())?;
    let mut layers = vec![log_layer.boxed()];
    let provider = match traces.map(traces::layer) {
        Some(Ok((trace_layer, provider))) => {
            layers.push(trace_layer.boxed());
            Ok(Some(provider))
        }
        Some(Err(error)) => Err(error),
        None => Ok(None),
    };

    let subscriber = tracing_subscriber::registry().with(layers);
    tracing::subscriber::set_global_default(subscriber).map_err(io::Error::other)?;

    // Report an exporter error only now, because logging requires the subscriber.
    let traces = provider.unwrap_or_else(|error| {
        tracing::warn!(%error, "Failed to set up the trace exporter; tracing is disabled.");
        None
    });
    Ok(Telemetry { logs, traces })
}

/// Installs a panic hook that logs and counts panics. The panic message is logged only if it is a
/// string literal, because a formatted message may contain secrets.
pub fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        let message =
            panic.payload().downcast_ref::<&'static str>().copied().unwrap_or("(not shown)");
        metrics::add(metrics::Metric::Panics, 1, &[]);
        tracing::error!(place, panic = message, "A panic occurred. Please report this bug.");
    }));
}

// === impl Telemetry ===

impl Telemetry {
    /// Flushes pending spans and log lines, giving up at `deadline`.
    pub async fn shutdown(self, deadline: Deadline) {
        if let Some(traces) = self.traces {
            // Shutting down blocks until all spans are exported. Use a blocking thread, because
            // the gRPC exporter needs the runtime's worker threads to send the spans.
            let shutdown = tokio::task::spawn_blocking(move || {
                traces.shutdown_with_timeout(deadline.remaining())
            });
            let result = tokio::time::timeout_at(deadline.instant(), shutdown).await;
            if !matches!(result, Ok(Ok(Ok(())))) {
                tracing::warn!("Failed to export the remaining spans before shutdown.");
            }
        }
        self.logs.queue.flush(deadline).await;
    }
}
