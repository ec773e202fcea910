//! Tests for the metric definitions and their rendering. Also generates `docs/reference/metrics.md`.

use std::collections::HashSet;

use super::*;
use crate::generated_page;

/// Generates the contents of `docs/reference/metrics.md`.
fn generate_documentation() -> String {
    let mut text = include_str!("introduction.md").to_owned();
    for metric in METRICS {
        let Definition { name, unit, description, kind, labels, .. } = metric;
        let labels = labels.iter().map(|label| format!("`{label}`")).collect::<Vec<_>>().join(", ");
        let prometheus = metric.prometheus_name();
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::UpDownCounter => "up-down counter",
            Kind::Histogram(_) => "histogram",
            Kind::Gauge => "gauge",
        };
        text.push_str(&format!(
            "| `{name}` | `{prometheus}` | {kind} | `{unit}` | {labels} | {description} |\n"
        ));
    }
    text
}

#[test]
fn names_units_and_descriptions_are_valid() {
    let mut names = HashSet::new();
    for metric in METRICS {
        let Definition { name, unit, description, labels, .. } = metric;
        assert!(names.insert(metric.prometheus_name()), "{name} is used twice");
        let is_valid = |text: &str| {
            text.split('.').all(|part| {
                part.starts_with(|c: char| c.is_ascii_lowercase())
                    && part.chars().all(|c| c.is_ascii_lowercase() || c == '_')
            })
        };
        assert!(is_valid(name), "{name}");
        assert!(labels.iter().all(|label| is_valid(label)), "{name}: {labels:?}");
        assert!(*unit == "s" || unit.starts_with('{') && unit.ends_with('}'), "{name}: {unit}");
        assert!(description.ends_with('.') && !description.contains('|'), "{description}");
    }
}

#[test]
fn every_metric_appears_under_its_prometheus_name() {
    let instruments = Instruments::new();
    let mut gauges = Gauges::default();
    for definition in METRICS {
        // The quotation mark checks that label values are escaped.
        let labels: Vec<_> =
            definition.labels.iter().map(|label| KeyValue::new(*label, "x\"y")).collect();
        match definition.kind {
            Kind::Counter => instruments.add(definition.metric, 3, &labels),
            Kind::UpDownCounter => {
                instruments.add(definition.metric, 3, &labels);
                instruments.add(definition.metric, -1, &labels);
            }
            Kind::Histogram(_) => instruments.record(definition.metric, 0.3, &labels),
            Kind::Gauge => gauges.set(definition.metric, &vec!["x\"y"; labels.len()], 7.0),
        }
    }
    let text = instruments.render(&gauges, |_| true);
    for definition in METRICS {
        let name = definition.prometheus_name();
        assert!(text.contains(&format!("# HELP {name} {}\n", definition.description)), "{text}");
        let value = match definition.kind {
            Kind::Counter => " 3",
            Kind::UpDownCounter => " 2",
            Kind::Gauge => " 7",
            Kind::Histogram(_) => " 1",
        };
        let suffix = if matches!(definition.kind, Kind::Histogram(_)) { "_count" } else { "" };
        let found = text.lines().any(|line| {
            line.strip_prefix(&format!("{name}{suffix}"))
                .is_some_and(|rest| rest.starts_with(['{', ' ']) && rest.ends_with(value))
        });
        assert!(found, "{name}: {text}");
    }
    assert!(text.contains(r#"vault_kms_proxy_calls_in_flight{api="x\"y"} 2"#), "{text}");
    assert!(text.contains(r#"service_name="vault-kms-proxy""#), "{text}");
}

#[test]
fn durations_have_buckets_from_100_us_to_5_s() {
    let instruments = Instruments::new();
    instruments.record(Metric::CallDuration, 0.00009, &[]);
    instruments.record(Metric::CallDuration, 4.9, &[]);
    let text = instruments.render(&Gauges::default(), |_| true);
    let bucket = |le: &str, count: u32| {
        format!("vault_kms_proxy_call_duration_seconds_bucket{{le=\"{le}\"}} {count}\n")
    };
    for (le, count) in [("0.0001", 1), ("2.5", 1), ("5", 2), ("+Inf", 2)] {
        assert!(text.contains(&bucket(le, count)), "{le} {count}: {text}");
    }
}

#[test]
fn series_of_removed_components_are_omitted() {
    let instruments = Instruments::new();
    let labels = |endpoint| [KeyValue::new("endpoint", endpoint), KeyValue::new("cluster", "a")];
    instruments.record(Metric::VaultRequestDuration, 1.0, &labels("https://old"));
    instruments.record(Metric::VaultRequestDuration, 1.0, &labels("https://new"));
    instruments.add(Metric::MetadataReads, 1, &[KeyValue::new("kek", "old")]);
    instruments.add(Metric::Logins, 1, &[KeyValue::new("cluster", "old")]);
    instruments.add(Metric::Reloads, 1, &[KeyValue::new("result", "ok")]);
    let remaining = Component::Endpoint { cluster: "a", endpoint: "https://new" };
    let text = instruments.render(&Gauges::default(), |component| component == remaining);
    let series: Vec<_> = text
        .lines()
        .filter(|line| line.starts_with("vault_") && !line.contains("_bucket"))
        .collect();
    let expected = [
        r#"vault_kms_proxy_reloads_total{result="ok"} 1"#,
        r#"vault_kms_proxy_vault_request_duration_seconds_sum{cluster="a",endpoint="https://new"} 1"#,
        r#"vault_kms_proxy_vault_request_duration_seconds_count{cluster="a",endpoint="https://new"} 1"#,
    ];
    assert_eq!(series, expected, "{text}");
    assert!(!text.contains("metadata_reads"), "an empty metric family was rendered: {text}");
}

#[test]
fn docs_metrics_md_is_up_to_date() {
    generated_page::assert_up_to_date("docs/reference/metrics.md", &generate_documentation());
}
