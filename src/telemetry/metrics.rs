//! The table of all metrics, and the functions [`add`], [`record`] and [`set`] that change them.
//!
//! Names follow OpenTelemetry's conventions. `/metrics` shows them with Prometheus names: `a.b.c`
//! with unit `s` becomes `a_b_c_seconds`, and counters end in `_total`.
//!
//! The SDK stores at most 2,000 combinations of label values per metric, and counts further ones under
//! `otel_metric_overflow`.

use std::sync::LazyLock;

use opentelemetry::KeyValue;
use opentelemetry::metrics::{Counter, Gauge, Histogram, Meter, MeterProvider, UpDownCounter};
use opentelemetry_sdk::metrics::SdkMeterProvider;

/// The properties of a metric.
#[derive(Debug)]
pub struct Description {
    pub metric: Metric,
    /// The OpenTelemetry name.
    pub name: &'static str,
    /// The unit in UCUM notation. `{call}` means a number of calls.
    pub unit: &'static str,
    /// What is measured.
    pub description: &'static str,
    /// The type.
    pub kind: Kind,
    /// The names of its labels.
    pub labels: &'static [&'static str],
}

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    /// A number that only grows. Use [`add`].
    Counter,
    /// A number that grows and shrinks. Use [`add`].
    UpDownCounter,
    /// A distribution in buckets with these upper bounds. Use [`record`].
    Histogram(&'static [f64]),
    /// The latest value. Use [`set`].
    Gauge,
}

/// Buckets from 0.1 ms (answers from memory) to 5 s (above the deadline of kube-apiserver).
const SECONDS: &[f64] = &[
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
];

/// Buckets up to the largest batch.
const SIZES: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 190.0];

/// Labels that name a part of the daemon, such as a cluster. When the part no longer exists,
/// [`render`] leaves out its series.
const PARTS: &[&str] = &["check", "cluster", "endpoint", "kek", "key_id"];

/// Generates [`Metric`] and [`METRICS`] from one table.
macro_rules! metrics {
    ($(
        $(#[doc = $doc:literal])+
        $variant:ident = $kind:expr, $name:literal, $unit:literal, [$($label:literal),*];
    )+) => {
        /// Every metric of the daemon.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Metric {
            $($(#[doc = $doc])+ $variant,)+
        }

        /// All metrics, in the order of [`Metric`].
        pub const METRICS: &[Description] = &[$(Description {
            metric: Metric::$variant,
            name: $name,
            unit: $unit,
            description: concat!($($doc),+).trim_ascii(),
            kind: $kind,
            labels: &[$($label),*],
        }),+];
    };
}

metrics! {
    /// Whether `/readyz` answers 200: 1 or 0. It does while KMS v2 Status is `ok`.
    Ready = Kind::Gauge, "vault_kms_proxy.ready", "{state}", [];
    /// Whether a check of `/readyz` succeeds: 1 or 0. The check `status` is KMS v2 Status.
    CheckOk = Kind::Gauge, "vault_kms_proxy.check_ok", "{state}", ["check"];
    /// 1 for the key_id of the key version that encrypts, as KMS v2 Status reports it.
    KeyInfo = Kind::Gauge, "vault_kms_proxy.key_info", "{key}", ["key_id"];
    /// Duration of calls from kube-apiserver.
    CallDuration = Kind::Histogram(SECONDS), "vault_kms_proxy.call.duration", "s",
        ["api", "method", "code"];
    /// Calls from kube-apiserver in flight.
    CallsInFlight = Kind::UpDownCounter, "vault_kms_proxy.calls.in_flight", "{call}", ["api"];
    /// Duration of requests to Vault. The reason is `first`, `retry` after a failed request, or
    /// `hedge` in parallel to a slow one.
    VaultRequestDuration = Kind::Histogram(SECONDS), "vault_kms_proxy.vault.request.duration", "s",
        ["cluster", "endpoint", "verb", "reason", "outcome"];
    /// Whether the circuit breaker of a Vault endpoint is open: 1, or 0 when it is closed.
    CircuitOpen = Kind::Gauge, "vault_kms_proxy.endpoint.circuit_open", "{state}",
        ["cluster", "endpoint"];
    /// The role of a Vault endpoint: 0 unknown, 1 active, 2 standby, 3 performance standby,
    /// 4 sealed, 5 not initialised, 6 disaster recovery secondary, 7 removed from its cluster.
    EndpointRole = Kind::Gauge, "vault_kms_proxy.endpoint.role", "{role}", ["cluster", "endpoint"];
    /// Reloads of changed certificate files. The result is `ok` or `failed`.
    TlsReloads = Kind::Counter, "vault_kms_proxy.tls.reloads", "{reload}", ["cluster", "result"];
    /// Whether the certificate files can be used: 1, or 0 while changed ones are rejected.
    TlsFilesOk = Kind::Gauge, "vault_kms_proxy.tls.files_ok", "{state}", ["cluster"];
    /// Time at which the certificate of a Vault endpoint expires, in seconds since 1970.
    CertificateExpiry = Kind::Gauge, "vault_kms_proxy.certificate.expiry.timestamp", "s",
        ["cluster", "endpoint"];
    /// Time at which the client certificate expires, in seconds since 1970.
    ClientCertificateExpiry = Kind::Gauge, "vault_kms_proxy.client_certificate.expiry.timestamp",
        "s", ["cluster"];
    /// Logins to Vault.
    Logins = Kind::Counter, "vault_kms_proxy.logins", "{login}", ["cluster", "method", "result"];
    /// Time at which the token expires unless it is renewed, in seconds since 1970.
    TokenExpiry = Kind::Gauge, "vault_kms_proxy.token.expiry.timestamp", "s", ["cluster"];
    /// The TTL that the token got when it was created. 0 if it never expires, or if
    /// Vault does not report it.
    TokenTtl = Kind::Gauge, "vault_kms_proxy.token.ttl", "s", ["cluster"];
    /// The active version of the KEK.
    ActiveKeyVersion = Kind::Gauge, "vault_kms_proxy.kek.active_version", "{version}", ["kek"];
    /// Until when the KEK encrypts without Vault, in seconds since 1970. 0 if it cannot. Only with
    /// `outage.enabled`.
    ProtectedUntil = Kind::Gauge, "vault_kms_proxy.outage.protected_until.timestamp", "s", ["kek"];
    /// 1 if this node has a seal key that cannot be used, so that outage protection does not survive a reboot.
    /// Only with `outage.enabled`.
    SealKeyLost = Kind::Gauge, "vault_kms_proxy.outage.seal_key_lost", "{state}", ["kek"];
    /// Reloads of the configuration.
    Reloads = Kind::Counter, "vault_kms_proxy.reloads", "{reload}", ["result"];
    /// Panics in calls and background tasks. Each one is a bug.
    Panics = Kind::Counter, "vault_kms_proxy.panics", "{panic}", [];
    /// Reads of a KEK's metadata.
    MetadataReads = Kind::Counter, "vault_kms_proxy.kek.metadata_reads", "{read}",
        ["kek", "result"];
    /// Decrypt calls that need another key. The reason is `unknown_key` if the key is not
    /// configured, or `wrong_key` if Vault rejects the ciphertext.
    Undecryptable = Kind::Counter, "vault_kms_proxy.undecryptable", "{request}", ["reason"];
    /// Whether a key version is lost, or the key was replaced: 1 or 0.
    KeyLost = Kind::Gauge, "vault_kms_proxy.kek.lost", "{state}", ["kek"];
    /// Whether the last reload succeeded: 1, or 0 when it was rejected.
    LastReloadOk = Kind::Gauge, "vault_kms_proxy.config.last_reload_successful", "{state}", [];
    /// When `reencrypt` or `enable` last completed a scan of etcd on this node, in seconds since 1970. Absent where encryption is not enabled, or a scan cannot work.
    ScanTime = Kind::Gauge, "vault_kms_proxy.scan.timestamp", "s", [];
    /// Objects in that scan that did not match the EncryptionConfiguration and the current key.
    StaleObjects = Kind::Gauge, "vault_kms_proxy.scan.stale_objects", "{object}", [];
    /// 1 if the last run of the timer found this `kind` of drift, otherwise 0. `command` is the command to run.
    Drift = Kind::Gauge, "vault_kms_proxy.drift", "{state}", ["kind", "command"];
    /// Number of calls in one request to Vault.
    BatchSize = Kind::Histogram(SIZES), "vault_kms_proxy.batch.size", "{call}",
        ["cluster", "verb"];
    /// Calls in the batch queue.
    BatchQueued = Kind::UpDownCounter, "vault_kms_proxy.batch.queued", "{call}",
        ["cluster", "verb"];
}

/// One instrument for each metric.
struct Instruments {
    by_metric: Vec<Instrument>,
    registry: prometheus::Registry,
    _provider: SdkMeterProvider,
}

enum Instrument {
    Counter(Counter<u64>),
    UpDownCounter(UpDownCounter<i64>),
    Histogram(Histogram<f64>),
    Gauge(Gauge<f64>),
}

static INSTRUMENTS: LazyLock<Instruments> = LazyLock::new(|| {
    let instruments = Instruments::new();
    // Prometheus's `increase` misses the first event of a counter that did not begin with 0.
    instruments.add(Metric::Panics, 0, &[]);
    for reason in ["unknown_key", "wrong_key"] {
        instruments.add(Metric::Undecryptable, 0, &[KeyValue::new("reason", reason)]);
    }
    instruments
});

/// Stands for NaN in a gauge. The SDK ignores NaN, and would keep the previous value.
const UNSET: f64 = f64::MIN;

/// Adds `value` to a counter or an up-down counter. Counters accept no negative value.
pub fn add(metric: Metric, value: i64, labels: &[KeyValue]) {
    INSTRUMENTS.add(metric, value, labels);
}

/// Adds a value to a histogram.
pub fn record(metric: Metric, value: f64, labels: &[KeyValue]) {
    INSTRUMENTS.record(metric, value, labels);
}

/// Sets a gauge. NaN removes its series.
pub fn set(metric: Metric, value: f64, labels: &[KeyValue]) {
    INSTRUMENTS.record(metric, value, labels);
}

/// The current values in Prometheus text format. Leaves out gauges that are NaN, and the series of
/// clusters, endpoints, KEKs, key_ids and checks that do not exist any more. `exists` gets labels
/// such as `kek=kube` or `cluster=default,endpoint=https://vault:8200`, and returns whether that
/// part still exists.
pub fn render(exists: impl Fn(&str) -> bool) -> String {
    INSTRUMENTS.render(exists)
}

// === impl Instruments ===

impl Instruments {
    fn new() -> Self {
        let registry = prometheus::Registry::new();
        let exporter = opentelemetry_prometheus::exporter()
            .with_registry(registry.clone())
            .scope_info_enabled(false) // there is only one scope
            .build()
            .expect("a new registry accepts the exporter");
        let provider = SdkMeterProvider::builder()
            .with_reader(exporter)
            .with_resource(super::RESOURCE.clone())
            .build();
        let meter = provider.meter(super::SERVICE);
        let by_metric = METRICS.iter().map(|metric| Instrument::new(&meter, metric)).collect();
        Self { by_metric, registry, _provider: provider }
    }

    fn add(&self, metric: Metric, value: i64, labels: &[KeyValue]) {
        match (&self.by_metric[metric as usize], u64::try_from(value)) {
            (Instrument::Counter(counter), Ok(value)) => counter.add(value, labels),
            (Instrument::UpDownCounter(counter), _) => counter.add(value, labels),
            _ => debug_assert!(false, "{metric:?} does not take {value}"),
        }
    }

    fn record(&self, metric: Metric, value: f64, labels: &[KeyValue]) {
        match &self.by_metric[metric as usize] {
            Instrument::Histogram(histogram) => histogram.record(value, labels),
            Instrument::Gauge(gauge) if value.is_nan() => gauge.record(UNSET, labels),
            Instrument::Gauge(gauge) => gauge.record(value, labels),
            _ => debug_assert!(false, "{metric:?} is a counter"),
        }
    }

    /// See [`render`].
    fn render(&self, exists: impl Fn(&str) -> bool) -> String {
        let mut families = self.registry.gather();
        for family in &mut families {
            family.mut_metric().retain(|series| {
                let labels = series.get_label().iter();
                let labels = labels.filter(|label| PARTS.contains(&label.name()));
                let labels = labels.map(|label| format!("{}={}", label.name(), label.value()));
                let part = labels.collect::<Vec<_>>().join(",");
                let is_set = series.get_gauge().get_value() != UNSET;
                is_set && (part.is_empty() || exists(&part))
            });
        }
        families.retain(|family| !family.get_metric().is_empty());
        prometheus::TextEncoder::new()
            .encode_to_string(&families)
            .expect("each family has a name and a series")
    }
}

// === impl Instrument ===

impl Instrument {
    fn new(meter: &Meter, metric: &Description) -> Self {
        let Description { name, unit, description, kind, .. } = *metric;
        // This is a macro because the builders have different types.
        macro_rules! build {
            ($builder:expr) => {
                $builder.with_unit(unit).with_description(description).build()
            };
        }
        match kind {
            Kind::Counter => Self::Counter(build!(meter.u64_counter(name))),
            Kind::UpDownCounter => Self::UpDownCounter(build!(meter.i64_up_down_counter(name))),
            Kind::Histogram(bounds) => {
                let builder = meter.f64_histogram(name).with_boundaries(bounds.to_vec());
                Self::Histogram(build!(builder))
            }
            Kind::Gauge => Self::Gauge(build!(meter.f64_gauge(name))),
        }
    }
}

#[cfg(test)]
mod tests;
