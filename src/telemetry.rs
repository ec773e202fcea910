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
use tracing_subscriber::Layer;
use tracing_subscriber::layer::SubscriberExt;

use crate::config::settings::LogSettings;
use logs::LogControl;

/// The default `service.name` in traces and metrics.
pub(crate) const SERVICE: &str = "vault-kms-proxy";

/// The resource attributes that identify this process in traces and metrics.
static PROCESS_ATTRIBUTES: LazyLock<[KeyValue; 4]> = LazyLock::new(|| {
    let instance_id = format!("{:032x}", rand::random::<u128>());
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    [
        KeyValue::new("service.name", SERVICE),
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("service.instance.id", instance_id),
        KeyValue::new("host.name", host),
    ]
});

/// Sets up logging and tracing. Tracing stays disabled until [`traces::apply`] enables it.
///
/// Call this once. Call [`LogControl::flush`] before the process exits, or the last log lines may
/// be lost.
///
/// # Errors
/// Fails if the log filter is invalid, or if the process already has a `tracing` subscriber.
pub fn install(log: &LogSettings) -> io::Result<LogControl> {
    let (log_layer, logs) = logs::layer(log, io::stderr())?;
    let layers = vec![log_layer.boxed(), traces::layer().boxed()];
    let subscriber = tracing_subscriber::registry().with(layers);
    tracing::subscriber::set_global_default(subscriber).map_err(io::Error::other)?;
    Ok(logs)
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

#[cfg(test)]
mod tests;
