//! Settings for the admin endpoint (health checks and metrics), logging and tracing.

use std::io;
use std::net::SocketAddr;

use http::Uri;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;

use crate::config::diagnostics::Location;
use crate::config::merged::Field;
use crate::config::report::{Report, printable};

/// Log level and format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSettings {
    /// A filter for `tracing_subscriber::EnvFilter`, such as `info`.
    pub filter: String,
    pub format: LogFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    /// One JSON object per line.
    Json,
}

/// How traces are sent.
#[derive(Clone, Debug, PartialEq)]
pub struct TraceSettings {
    /// The URL of the OpenTelemetry collector.
    pub endpoint: Uri,
    /// The fraction of calls to trace, from 0 to 1. A call that carries a trace context follows the
    /// caller's sampling decision instead.
    pub sample_ratio: f64,
}

/// The standard port for OTLP over HTTP.
const OTLP_HTTP_PORT: u16 = 4318;

/// Reads `admin.listen`. Returns an empty list if it is `off`.
pub(super) fn read_admin_addresses(report: &mut Report<'_>, root: &Field<'_>) -> Vec<SocketAddr> {
    let fields = root.get("admin.listen").map(|list| list.items()).unwrap_or_default();
    let mut addresses = Vec::new();
    for field in fields.into_iter().filter(|field| field.as_str() != "off") {
        let Ok(address) = field.as_str().parse::<SocketAddr>() else {
            report.error(
                &field.path,
                format!("`{}` is not a valid listen address", printable(field.as_str())),
                "use an IP address and a port, such as 127.0.0.1:9480 or [::1]:9480, or `off`",
            );
            continue;
        };
        if !address.ip().is_loopback() {
            report.warn(
                &field.path,
                format!("other machines can reach {address} without authentication"),
                "listen on 127.0.0.1 or [::1], or protect the port with a firewall",
            );
        }
        addresses.push(address);
    }
    addresses
}

/// Reads the `log` mapping.
pub(super) fn read_log(report: &mut Report<'_>, root: &Field<'_>) -> LogSettings {
    let filter = root.get_str("log.level").unwrap_or_default();
    if parse_filter(filter).is_err() {
        report.error(
            "log.level",
            format!("`{}` is not a log level", printable(filter)),
            "use error, warn, info, debug or trace, either globally or per module \
             (info,vault_kms_proxy::vault=debug)",
        );
    }
    let formats = [("text", LogFormat::Text), ("json", LogFormat::Json)];
    LogSettings {
        filter: filter.to_owned(),
        format: report.read_choice(root, "log.format", &formats),
    }
}

/// Parses a log filter.
///
/// A bare level, such as `debug`, applies only to this crate. Other crates log only warnings and
/// errors, and OpenTelemetry is silenced because the `traces` module reports its errors. A
/// directive such as `h2=debug` overrides these defaults.
///
/// # Errors
/// If the filter is empty or invalid.
pub fn parse_filter(text: &str) -> io::Result<EnvFilter> {
    if text.trim().is_empty() {
        return Err(io::Error::other("the log filter is empty"));
    }
    let configured = text.split(',').map(|directive| match directive.trim() {
        level if level.parse::<LevelFilter>().is_ok() => format!("vault_kms_proxy={level}"),
        other => other.to_owned(),
    });
    let defaults = ["warn".to_owned(), "opentelemetry=off".to_owned()];
    let directives: Vec<_> = defaults.into_iter().chain(configured).collect();
    EnvFilter::builder().parse(directives.join(",")).map_err(io::Error::other)
}

/// Reads the `traces` mapping. Returns `None` if there is no endpoint.
pub(super) fn read_traces(report: &mut Report<'_>, root: &Field<'_>) -> Option<TraceSettings> {
    let sample_ratio = report.read_number(root, "traces.sampleRatio", 0.0..=1.0);
    let field = root.get("traces.endpoint").filter(|field| field.as_str() != "off")?;

    // An `OTEL_*` variable may be meant for another program, so a value without a scheme must not
    // prevent startup.
    let location = report.locations.find(&field.path);
    let is_from_otel_variable =
        matches!(location, Some(Location::Environment(name)) if name.starts_with("OTEL_"));
    if is_from_otel_variable && !field.as_str().contains("://") {
        let message = "this is not a URL, so tracing is disabled";
        report.warn(&field.path, message, "prefix it with http:// or https://");
        return None;
    }

    let endpoint = report.read_url(&field, "http://127.0.0.1:4317")?;
    if endpoint.port_u16() == Some(OTLP_HTTP_PORT) {
        let message = "traces are sent over gRPC, but 4318 is the port for OTLP over HTTP";
        report.warn(&field.path, message, "use the port for OTLP over gRPC, usually 4317");
    }
    Some(TraceSettings { endpoint, sample_ratio })
}
