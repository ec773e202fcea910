//! Tests of the `traces` mapping and of OpenTelemetry's environment variables.

use std::time::Duration;

use super::*;
use crate::config::settings::{TraceProtocol, TraceSettings};

const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
const TRACES_ENDPOINT: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";
const PROTOCOL: &str = "OTEL_EXPORTER_OTLP_PROTOCOL";

fn with_traces(entries: &str) -> Case {
    Case::yaml(&format!("{MINIMAL}traces: {{ {entries} }}\n"))
}

fn traces(case: &Case) -> Option<TraceSettings> {
    case.accepted().settings.traces
}

fn only_warning(case: &Case) -> String {
    let [warning] = case.warnings().try_into().unwrap();
    warning
}

#[test]
fn the_variable_for_traces_takes_precedence_over_the_general_one() {
    let case = Case::yaml(MINIMAL).env(ENDPOINT, "http://general:4317");
    assert_eq!(traces(&case).unwrap().endpoint, "http://general:4317");
    let case = case.env(TRACES_ENDPOINT, "http://traces:4317");
    assert_eq!(traces(&case).unwrap().endpoint, "http://traces:4317");
}

#[test]
fn the_file_takes_precedence_over_the_variables() {
    let case =
        |entries| with_traces(entries).env(ENDPOINT, "http://other").env(PROTOCOL, "http/protobuf");
    let settings = traces(&case("endpoint: 'http://file', protocol: grpc")).unwrap();
    assert_eq!(settings.endpoint, "http://file");
    assert_eq!(settings.protocol, TraceProtocol::Grpc);
    assert_eq!(traces(&case("endpoint: 'off'")), None);
}

#[test]
fn http_appends_its_path_except_to_the_variable_for_traces() {
    for (case, expected) in [
        (with_traces("endpoint: 'http://otel'"), "http://otel/v1/traces"),
        (with_traces("endpoint: 'http://otel/v1/traces'"), "http://otel/v1/traces"),
        (Case::yaml(MINIMAL).env(ENDPOINT, "http://otel/otlp/"), "http://otel/otlp/v1/traces"),
        (Case::yaml(MINIMAL).env(TRACES_ENDPOINT, "http://otel/spans/"), "http://otel/spans/"),
    ] {
        assert_eq!(traces(&case.env(PROTOCOL, "http/protobuf")).unwrap().endpoint, expected);
    }
}

#[test]
fn a_grpc_address_without_a_scheme_uses_tls_unless_it_is_marked_insecure() {
    let case = Case::yaml(MINIMAL).env(ENDPOINT, "otel:4317");
    assert_eq!(traces(&case).unwrap().endpoint, "https://otel:4317");
    let case = case.env("OTEL_EXPORTER_OTLP_INSECURE", "true");
    assert_eq!(traces(&case).unwrap().endpoint, "http://otel:4317");
}

#[test]
fn an_unusable_endpoint_variable_only_disables_tracing() {
    for url in ["grpc://hunter2:4317", "unix:///hunter2", "http://a:hunter2@b", "hunter2"] {
        let case = Case::yaml(MINIMAL).env(ENDPOINT, url);
        assert_eq!(traces(&case), None);
        assert!(only_warning(&case).contains(ENDPOINT));
        assert!(!format!("{:?}", case.accepted()).contains("hunter2"));
    }
}

#[test]
fn the_port_of_the_other_protocol_causes_a_warning() {
    let grpc = with_traces("endpoint: 'http://otel:4318'");
    assert!(only_warning(&grpc).contains("4318 is the port for OTLP over HTTP"));
    assert_eq!(grpc.env(PROTOCOL, "http/protobuf").warnings(), Vec::<String>::new());
    let http = with_traces("endpoint: 'http://otel:4317', protocol: http/protobuf");
    assert!(only_warning(&http).contains("4317 is the port for OTLP over gRPC"));
}

#[test]
fn a_disabled_sdk_sends_no_traces() {
    let case = |value| with_traces("endpoint: 'http://otel'").env("OTEL_SDK_DISABLED", value);
    assert_eq!(traces(&case("TRUE")), None);
    assert!(only_warning(&case("true")).contains("OTEL_SDK_DISABLED"));
    assert!(traces(&case("false")).is_some());
}

#[test]
fn a_client_certificate_without_its_key_disables_tracing() {
    let case =
        with_traces("endpoint: 'https://otel'").env("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", "/c");
    assert_eq!(traces(&case), None);
    assert!(only_warning(&case).contains("OTEL_EXPORTER_OTLP_CLIENT_KEY"));
}

#[test]
fn the_variables_set_the_limits_of_the_export() {
    let case = with_traces("endpoint: 'http://otel'")
        .env("OTEL_EXPORTER_OTLP_TIMEOUT", "3000")
        .env("OTEL_BSP_SCHEDULE_DELAY", "2000")
        .env("OTEL_BSP_MAX_QUEUE_SIZE", "100");
    let settings = traces(&case).unwrap();
    assert_eq!(settings.export_timeout, Duration::from_secs(3));
    assert_eq!(settings.export_interval, Duration::from_secs(2));
    assert_eq!(settings.queue_size, 100);
}

#[test]
fn an_unsupported_value_is_ignored_with_a_warning() {
    let case = || with_traces("endpoint: 'http://otel'");
    for (name, value) in [
        (PROTOCOL, "http/json"),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "zstd"),
        ("OTEL_SDK_DISABLED", "yes"),
        ("OTEL_TRACES_SAMPLER", "xray"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "1000000000"),
        ("OTEL_BSP_SCHEDULE_DELAY", "0"),
    ] {
        let with_variable = case().env(name, value);
        assert_eq!(traces(&with_variable), traces(&case()));
        assert!(only_warning(&with_variable).contains(name));
    }
}

#[test]
fn a_percentage_instead_of_a_ratio_causes_a_warning() {
    let case = with_traces("endpoint: 'http://otel'")
        .env("OTEL_TRACES_SAMPLER", "traceidratio")
        .env("OTEL_TRACES_SAMPLER_ARG", "10");
    assert!(only_warning(&case).contains("from 0 to 1"));
}

#[test]
fn one_warning_names_the_unsupported_variables() {
    let case = Case::yaml(MINIMAL)
        .env("OTEL_PROPAGATORS", "hunter2")
        .env("OTEL_EXPORTER_OTLP_METRICS_HEADERS", "hunter2")
        .env("OTEL_EXPORTER_OTLP_TRACES_HEADERS", "hunter2");
    let warning = only_warning(&case);
    assert!(warning.contains("ignores OTEL_EXPORTER_OTLP_METRICS_HEADERS, OTEL_PROPAGATORS"));
    assert!(!warning.contains("hunter2"));
}
