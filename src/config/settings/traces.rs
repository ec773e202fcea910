//! Settings for tracing, from the `traces` mapping and OpenTelemetry's environment variables.
//!
//! The mapping takes precedence. An `OTEL_*` variable may be meant for another program, so it
//! causes at most a warning. It may also contain a credential, so no warning quotes its value.
//! Names and defaults come from OpenTelemetry's specifications of the SDK's environment variables
//! and of the OTLP exporter.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use http::Uri;

use super::{ClientIdentity, TlsSettings};
use crate::config::diagnostics::{Location, Problem};
use crate::config::merged::Field;
use crate::config::report::{Report, printable};
use crate::config::values::parse_url;

/// The options of the exporter. The variable for each one starts with [`TRACES_PREFIX`] or
/// [`EXPORTER_PREFIX`].
const EXPORTER_OPTIONS: &[&str] = &[
    "CERTIFICATE",
    "CLIENT_CERTIFICATE",
    "CLIENT_KEY",
    "COMPRESSION",
    "ENDPOINT",
    "HEADERS",
    "INSECURE",
    "PROTOCOL",
    "TIMEOUT",
];
const TRACES_PREFIX: &str = "OTEL_EXPORTER_OTLP_TRACES_";
const EXPORTER_PREFIX: &str = "OTEL_EXPORTER_OTLP_";

/// The other variables that this module or the OpenTelemetry SDK reads.
const SDK_VARIABLES: &[&str] = &[
    "OTEL_BSP_MAX_EXPORT_BATCH_SIZE",
    "OTEL_BSP_MAX_QUEUE_SIZE",
    "OTEL_BSP_SCHEDULE_DELAY",
    "OTEL_RESOURCE_ATTRIBUTES",
    "OTEL_SDK_DISABLED",
    "OTEL_SERVICE_NAME",
    "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT",
    "OTEL_SPAN_EVENT_COUNT_LIMIT",
    "OTEL_SPAN_LINK_COUNT_LIMIT",
    "OTEL_TRACES_SAMPLER",
    "OTEL_TRACES_SAMPLER_ARG",
];

const PROTOCOLS: &[(&str, TraceProtocol)] =
    &[("grpc", TraceProtocol::Grpc), ("http/protobuf", TraceProtocol::HttpProtobuf)];

const BOOLEANS: &[(&str, bool)] = &[("true", true), ("false", false)];

/// The path at which a receiver accepts traces over HTTP.
const HTTP_PATH: &str = "/v1/traces";

/// The SDK allocates the whole queue at once, so a huge size would exhaust the memory.
const QUEUE_SIZES: RangeInclusive<u32> = 1..=32_768;

/// The limits for a delay or a timeout. With a delay of zero, the SDK's thread would never sleep.
const MILLISECONDS: RangeInclusive<u32> = 1..=3_600_000;

/// How traces are sent.
#[derive(Clone, Debug, PartialEq)]
pub struct TraceSettings {
    /// The URL of the OTLP receiver. For HTTP, it has the complete path.
    pub endpoint: Uri,
    pub protocol: TraceProtocol,
    /// The files for an `https://` endpoint. Without a CA file, the system's CAs are trusted.
    pub tls: TlsSettings,
    /// The fraction of traces to record, from 0 to 1. A call that carries a trace context follows
    /// the caller's decision instead. `None` leaves sampling to `OTEL_TRACES_SAMPLER`.
    pub sample_ratio: Option<f64>,
    /// The time limit for exporting one batch of spans, including retries.
    pub export_timeout: Duration,
    /// The time between two exports, unless a batch fills up earlier.
    pub export_interval: Duration,
    /// How many spans can wait for their export. Further spans are dropped.
    pub queue_size: usize,
}

/// The transport for OTLP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TraceProtocol {
    Grpc,
    HttpProtobuf,
}

/// The `OTEL_*` variables. An empty variable counts as unset.
struct Variables<'a>(Vec<Variable<'a>>);

#[derive(Clone, Copy)]
struct Variable<'a> {
    name: &'a str,
    text: &'a str,
}

/// Reads the settings for tracing. Returns `None` if tracing is disabled.
pub(super) fn read_traces(
    report: &mut Report<'_>,
    root: &Field<'_>,
    environment: &[(String, String)],
) -> Option<TraceSettings> {
    let variables = Variables::new(environment);
    variables.warn_about_unsupported(report);

    let sample_ratio = root
        .get("traces.sampleRatio")
        .map(|field| report.read_number(root, &field.path, 0.0..=1.0));
    let protocol = root
        .get("traces.protocol")
        .map(|field| report.read_choice(root, &field.path, PROTOCOLS))
        .or_else(|| variables.exporter("PROTOCOL")?.read_choice(report, PROTOCOLS))
        .unwrap_or(TraceProtocol::Grpc);
    let endpoint = match root.get("traces.endpoint") {
        Some(field) if field.as_str() == "off" => return None,
        Some(field) => protocol.complete_url(report.read_url(&field, "http://127.0.0.1:4317")?)?,
        None => variables.read_endpoint(report, protocol)?,
    };

    if let Some(variable) = variables.get("OTEL_SDK_DISABLED")
        && variable.read_choice(report, BOOLEANS) == Some(true)
    {
        let advice = "to send traces, unset the variable";
        variable.warn(report, "tracing is disabled although an endpoint is set", advice);
        return None;
    }
    warn_about_wrong_port(report, &endpoint, protocol);
    if sample_ratio.is_none() {
        variables.check_sampler(report);
    }
    if let Some(compression) = variables.exporter("COMPRESSION") {
        // The exporter reads this variable itself, but does not report an unsupported value.
        compression.read_choice(report, &[("gzip", ()), ("none", ())]);
    }
    let tls = match endpoint.scheme_str() {
        Some("https") => variables.read_tls(report)?,
        _ => TlsSettings::default(),
    };

    let mut number = |variable: Option<Variable<'_>>, bounds| variable?.read_number(report, bounds);
    let timeout = number(variables.exporter("TIMEOUT"), MILLISECONDS).unwrap_or(10_000);
    let interval = number(variables.get("OTEL_BSP_SCHEDULE_DELAY"), MILLISECONDS).unwrap_or(5_000);
    let queue_size = number(variables.get("OTEL_BSP_MAX_QUEUE_SIZE"), QUEUE_SIZES).unwrap_or(2_048);
    Some(TraceSettings {
        endpoint,
        protocol,
        tls,
        sample_ratio,
        export_timeout: Duration::from_millis(timeout.into()),
        export_interval: Duration::from_millis(interval.into()),
        queue_size: queue_size as usize,
    })
}

/// Warns if `endpoint` has the standard port of the other protocol.
fn warn_about_wrong_port(report: &mut Report<'_>, endpoint: &Uri, protocol: TraceProtocol) {
    let (message, advice) = match (protocol, endpoint.port_u16()) {
        (TraceProtocol::Grpc, Some(4318)) => (
            "traces are sent over gRPC, but 4318 is the port for OTLP over HTTP",
            "use port 4317, or set traces.protocol to http/protobuf",
        ),
        (TraceProtocol::HttpProtobuf, Some(4317)) => (
            "traces are sent over HTTP, but 4317 is the port for OTLP over gRPC",
            "use port 4318, or set traces.protocol to grpc",
        ),
        _ => return,
    };
    report.warn("traces.endpoint", message, advice);
}

// === impl TraceProtocol ===

impl TraceProtocol {
    /// Appends [`HTTP_PATH`] to a receiver's base URL, if this protocol needs it.
    fn complete_url(self, base: Uri) -> Option<Uri> {
        if self == Self::Grpc || base.path().ends_with(HTTP_PATH) {
            return Some(base);
        }
        format!("{}{HTTP_PATH}", base.to_string().trim_end_matches('/')).parse().ok()
    }
}

// === impl Variables ===

impl<'a> Variables<'a> {
    fn new(environment: &'a [(String, String)]) -> Self {
        let variables = environment
            .iter()
            .map(|(name, text)| Variable { name, text })
            .filter(|variable| variable.name.starts_with("OTEL_") && !variable.text.is_empty());
        Self(variables.collect())
    }

    fn get(&self, name: &str) -> Option<Variable<'a>> {
        self.0.iter().find(|variable| variable.name == name).copied()
    }

    /// Returns the variable for one of the [`EXPORTER_OPTIONS`], preferring the one for traces.
    fn exporter(&self, option: &str) -> Option<Variable<'a>> {
        let prefixes = [TRACES_PREFIX, EXPORTER_PREFIX];
        prefixes.iter().find_map(|prefix| self.get(&format!("{prefix}{option}")))
    }

    fn warn_about_unsupported(&self, report: &mut Report<'_>) {
        let unsupported = self.0.iter().filter(|variable| !variable.is_supported());
        let mut names: Vec<_> = unsupported.map(|variable| printable(variable.name)).collect();
        if names.is_empty() {
            return;
        }
        names.sort();
        let message = format!("the daemon ignores {}", names.join(", "));
        let advice = "see docs/operate/tracing.md for the supported OTEL_* variables";
        report.problems.push(Problem::warning("", None, message, advice));
    }

    fn read_endpoint(&self, report: &mut Report<'_>, protocol: TraceProtocol) -> Option<Uri> {
        let variable = self.exporter("ENDPOINT")?;
        let mut text = variable.text.trim().to_owned();
        // Only the address of a gRPC receiver may be written as `host:port`.
        if protocol == TraceProtocol::Grpc && text.contains(':') && !text.contains('/') {
            let is_insecure =
                self.exporter("INSECURE").and_then(|flag| flag.read_choice(report, BOOLEANS));
            text.insert_str(0, if is_insecure == Some(true) { "http://" } else { "https://" });
        }

        let Some(url) = parse_url(&text) else {
            let advice = "use an http:// or https:// URL without credentials or a query";
            variable.warn(report, "this is not a usable URL, so tracing is disabled", advice);
            return None;
        };
        if variable.name.starts_with(TRACES_PREFIX) {
            text.parse().ok() // must be used unchanged, even with a trailing slash
        } else {
            protocol.complete_url(url)
        }
    }

    /// Reads the paths of the TLS files. Returns `None` after a warning.
    fn read_tls(&self, report: &mut Report<'_>) -> Option<TlsSettings> {
        let path = |variable: Variable<'_>| PathBuf::from(variable.text);
        let client = match (self.exporter("CLIENT_CERTIFICATE"), self.exporter("CLIENT_KEY")) {
            (Some(certificate), Some(key)) => {
                Some(ClientIdentity { cert_file: path(certificate), key_file: path(key) })
            }
            (Some(variable), None) | (None, Some(variable)) => {
                let message =
                    "the client certificate or its key is missing, so tracing is disabled";
                let advice = "set both OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and \
                              OTEL_EXPORTER_OTLP_CLIENT_KEY";
                variable.warn(report, message, advice);
                return None;
            }
            (None, None) => None,
        };
        let ca_file = self.exporter("CERTIFICATE").map(path);
        Some(TlsSettings { ca_file, client, server_name: None })
    }

    /// Warns about a sampler that the SDK would silently replace or misread.
    fn check_sampler(&self, report: &mut Report<'_>) {
        let Some(sampler) = self.get("OTEL_TRACES_SAMPLER") else { return };
        match sampler.text.strip_prefix("parentbased_").unwrap_or(sampler.text) {
            "always_on" | "always_off" => {}
            "traceidratio" => {
                if let Some(ratio) = self.get("OTEL_TRACES_SAMPLER_ARG")
                    && !ratio.text.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio))
                {
                    ratio.warn(report, "this is not a valid ratio", "use a number from 0 to 1");
                }
            }
            _ => sampler.warn_ignored(report, "see docs/operate/tracing.md for the samplers"),
        }
    }
}

// === impl Variable ===

impl Variable<'_> {
    fn is_supported(self) -> bool {
        match self.name.strip_prefix(TRACES_PREFIX).or(self.name.strip_prefix(EXPORTER_PREFIX)) {
            Some(option) => EXPORTER_OPTIONS.contains(&option),
            None => SDK_VARIABLES.contains(&self.name),
        }
    }

    /// Looks up the value in `choices`, ignoring case. Returns `None` after a warning.
    fn read_choice<T: Copy>(self, report: &mut Report<'_>, choices: &[(&str, T)]) -> Option<T> {
        let choice = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(self.text));
        if choice.is_none() {
            let names: Vec<_> = choices.iter().map(|(name, _)| format!("`{name}`")).collect();
            self.warn_ignored(report, &format!("use {}", names.join(" or ")));
        }
        choice.map(|(_, value)| *value)
    }

    /// Reads a number within `bounds`. Returns `None` after a warning.
    fn read_number(self, report: &mut Report<'_>, bounds: RangeInclusive<u32>) -> Option<u32> {
        let number = self.text.parse().ok().filter(|number| bounds.contains(number));
        if number.is_none() {
            let advice = format!("use a number from {} to {}", bounds.start(), bounds.end());
            self.warn_ignored(report, &advice);
        }
        number
    }

    fn warn_ignored(self, report: &mut Report<'_>, advice: &str) {
        self.warn(report, "this value is not supported, so the default applies", advice);
    }

    fn warn(self, report: &mut Report<'_>, message: &str, advice: &str) {
        let location = Location::Environment(self.name.into());
        report.problems.push(Problem::warning("", Some(location), message, advice));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_docs_list_every_supported_variable() {
        let page = include_str!("../../../docs/operate/tracing.md");
        let options = EXPORTER_OPTIONS.iter().map(|option| format!("{EXPORTER_PREFIX}{option}"));
        for name in options.chain(SDK_VARIABLES.iter().map(ToString::to_string)) {
            assert!(page.contains(&format!("`{name}`")), "{name}");
        }
    }
}
