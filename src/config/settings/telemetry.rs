//! Settings for the admin endpoint (health checks and metrics) and logging.

use std::io;
use std::net::SocketAddr;

use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;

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
