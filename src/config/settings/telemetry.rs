//! The admin addresses, logs and traces.

use std::io;
use std::net::SocketAddr;

use http::Uri;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;

use crate::config::diagnostics::Place;
use crate::config::merged::Field;
use crate::config::report::{Report, shown};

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
    /// The address of the collector.
    pub endpoint: Uri,
    /// The share of calls that are traced, from 0 to 1. For a call with a trace context, the caller
    /// decides.
    pub sample_ratio: f64,
}

/// Reads `admin.listen`; empty if it is `off`.
pub(super) fn admin(report: &mut Report<'_>, root: &Field<'_>) -> Vec<SocketAddr> {
    let fields = root.get("admin.listen").map(|list| list.items()).unwrap_or_default();
    let mut addresses = Vec::new();
    for field in fields.into_iter().filter(|field| field.text() != "off") {
        let Ok(address) = field.text().parse::<SocketAddr>() else {
            report.error(
                &field.path,
                format!("`{}` is not an address to listen on", shown(field.text())),
                "write an IP address and a port, such as 127.0.0.1:9480 or [::1]:9480, or `off`",
            );
            continue;
        };
        if !address.ip().is_loopback() {
            report.warn(
                &field.path,
                format!("other machines can reach {address} without a login"),
                "write 127.0.0.1 or [::1], or protect the port with a firewall",
            );
        }
        addresses.push(address);
    }
    addresses
}

/// Reads the block `log`.
pub(super) fn log(report: &mut Report<'_>, root: &Field<'_>) -> LogSettings {
    let filter = root.text_of("log.level").unwrap_or_default();
    if parse_filter(filter).is_err() {
        report.error(
            "log.level",
            format!("`{}` is not a log level", shown(filter)),
            "write error, warn, info, debug or trace, for all modules or for single ones \
             (info,vault_kms_proxy::vault=debug)",
        );
    }
    let formats = [("text", LogFormat::Text), ("json", LogFormat::Json)];
    LogSettings { filter: filter.to_owned(), format: report.choice(root, "log.format", &formats) }
}

/// Parses a filter. A level alone, such as `debug`, applies only to this crate. Other crates log
/// only warnings and errors. OpenTelemetry logs nothing, because `traces` reports its errors. A
/// filter such as `h2=debug` overrides these defaults.
///
/// # Errors
/// When the filter is invalid.
pub fn parse_filter(text: &str) -> io::Result<EnvFilter> {
    if text.trim().is_empty() {
        return Err(io::Error::other("the log filter is empty"));
    }
    let ours = text.split(',').map(|directive| match directive.trim() {
        level if level.parse::<LevelFilter>().is_ok() => format!("vault_kms_proxy={level}"),
        other => other.to_owned(),
    });
    let all = ["warn".to_owned(), "opentelemetry=off".to_owned()].into_iter().chain(ours);
    EnvFilter::builder().parse(all.collect::<Vec<_>>().join(",")).map_err(io::Error::other)
}

/// Reads the block `traces`; `None` if there is no endpoint.
pub(super) fn traces(report: &mut Report<'_>, root: &Field<'_>) -> Option<TraceSettings> {
    let sample_ratio = report.number(root, "traces.sampleRatio", 0.0..=1.0);
    let field = root.get("traces.endpoint").filter(|field| field.text() != "off")?;
    let is_of_others = matches!(
        report.places.of_key(&field.path), Some(Place::Environment(name)) if name.starts_with("OTEL_")
    );
    if is_of_others && !field.text().contains("://") {
        let what = "this is not a URL, so the daemon sends no traces";
        report.warn(&field.path, what, "write http:// or https:// before it");
        return None;
    }
    let endpoint = report.url(&field, "http://127.0.0.1:4317")?;
    if endpoint.port_u16() == Some(4318) {
        let what = "traces are sent over gRPC, but 4318 is the port of OTLP over HTTP";
        report.warn(&field.path, what, "write the port of OTLP over gRPC, usually 4317");
    }
    Some(TraceSettings { endpoint, sample_ratio })
}
