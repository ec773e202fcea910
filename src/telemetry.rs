//! Logs, traces and metrics.
//!
//! [`install`] sets them up once for the process. They never delay a call: log lines and spans go
//! through bounded queues to separate threads. When a queue is full, new ones are dropped.
//!
//! Without [`install`], as in unit tests, there are no logs and traces.

pub mod findings;
pub mod logs;
pub mod metrics;
pub(crate) mod scan_report;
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

/// `service.name` in traces and metrics.
pub(crate) const SERVICE: &str = "vault-kms-proxy";

/// Controls what [`install`] has set up.
#[derive(Clone, Debug)]
pub struct Telemetry {
    /// Changes the filter and the format of logs.
    pub logs: LogControl,
    /// Exports traces; `None` if they are off.
    traces: Option<SdkTracerProvider>,
}

/// Identifies this process in traces and metrics.
static RESOURCE: LazyLock<Resource> = LazyLock::new(|| {
    let instance = format!("{:032x}", rand::random::<u128>());
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    Resource::builder()
        .with_service_name(SERVICE)
        .with_attributes([
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("service.instance.id", instance),
            KeyValue::new("host.name", host),
        ])
        .build()
});

/// Sets up logs, and traces if `traces` is set.
///
/// An invalid trace receiver is only logged, because it must not prevent the start. Traces are then
/// off.
///
/// Call this once, inside the tokio runtime. Call [`Telemetry::shutdown`] before the process ends,
/// or the last log lines may be lost.
///
/// # Errors
/// When the log filter is invalid, or when the process already has a `tracing` subscriber.
pub fn install(log: &LogSettings, traces: Option<&TraceSettings>) -> io::Result<Telemetry> {
    let (log_layer, logs) = logs::layer(log, io::stderr())?;
    let mut layers = vec![log_layer.boxed()];
    let traces = traces.map(traces::layer).transpose().map(|traces| {
        let (layer, provider) = traces?;
        layers.push(layer.boxed());
        Some(provider)
    });
    let subscriber = tracing_subscriber::registry().with(layers);
    tracing::subscriber::set_global_default(subscriber).map_err(io::Error::other)?;
    let traces = traces.unwrap_or_else(|error| {
        tracing::warn!(%error, "Traces are off.");
        None
    });
    Ok(Telemetry { logs, traces })
}

/// Logs and counts panics. The message of a panic is only logged if it is a string literal, because a
/// formatted message may contain secrets.
pub fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        let message =
            panic.payload().downcast_ref::<&'static str>().copied().unwrap_or("(not shown)");
        metrics::add(metrics::Metric::Panics, 1, &[]);
        tracing::error!(place, panic = message, "A panic. Please report this bug.");
    }));
}

// === impl Telemetry ===

impl Telemetry {
    /// Sends the last spans and writes the last log lines. Gives up at `deadline`.
    pub async fn shutdown(self, deadline: Deadline) {
        if let Some(traces) = self.traces {
            // The shutdown blocks until all spans are sent. It must not block a thread of this
            // runtime, because gRPC needs these threads to send the spans.
            let finish = move || traces.shutdown_with_timeout(deadline.remaining());
            let finish = tokio::task::spawn_blocking(finish);
            let finished = tokio::time::timeout_at(deadline.instant(), finish).await;
            if !matches!(finished, Ok(Ok(Ok(())))) {
                tracing::warn!("The last spans were not sent.");
            }
        }
        self.logs.lines.flush(deadline).await;
    }
}
