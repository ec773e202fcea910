//! The table of all metrics, and their rendering for `/metrics`.
//!
//! Counters and histograms accumulate events, which [`add`] and [`record`] report. Gauges are not
//! stored: `daemon/gauges.rs` computes a new set of [`Gauges`] for each scrape.
//!
//! Metric names follow the OpenTelemetry conventions. `/metrics` translates them to Prometheus
//! names: `a.b.c` with unit `s` becomes `a_b_c_seconds`, and counters end in `_total`.
//!
//! The OpenTelemetry SDK stores at most 2,000 label combinations per metric, and aggregates any
//! others under `otel_metric_overflow`.
//!
//! The doc comments in the table become the help texts and the rows of `docs/reference/metrics.md`.
//! `metrics/introduction.md` defines the terms used in those comments.

use std::collections::HashMap;
use std::sync::LazyLock;

use opentelemetry::KeyValue;
use opentelemetry::metrics::{Counter, Histogram, Meter, MeterProvider, UpDownCounter};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::metrics::SdkMeterProvider;
use prometheus::proto::LabelPair;
use prometheus::{GaugeVec, Opts};

/// The name, type and other metadata of a metric.
#[derive(Debug)]
pub struct Definition {
    pub metric: Metric,
    /// The OpenTelemetry name.
    pub name: &'static str,
    /// The unit in UCUM notation. `{call}` means a number of calls.
    pub unit: &'static str,
    /// The help text.
    pub description: &'static str,
    pub kind: Kind,
    /// The label names.
    pub labels: &'static [&'static str],
}

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    /// A value that only increases. Update it with [`add`].
    Counter,
    /// A value that increases and decreases. Update it with [`add`].
    UpDownCounter,
    /// A distribution with the given upper bucket bounds. Update it with [`record`].
    Histogram(&'static [f64]),
    /// A value that is computed for each scrape. Report it with [`Gauges::set`].
    Gauge,
}

/// Buckets from 0.1 ms (a call served from memory) to 5 s (longer than kube-apiserver's deadline).
const DURATION_BUCKETS: &[f64] = &[
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
];

/// Buckets up to 190, which is `MAX_BATCH_SIZE` in `transit::batch`.
const BATCH_SIZE_BUCKETS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 190.0];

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
        pub const METRICS: &[Definition] = &[$(Definition {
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
    /// 1 if `/readyz` returns 200, otherwise 0. It returns 200 while the KMS v2 Status call reports
    /// `ok`.
    Ready = Kind::Gauge, "vault_kms_proxy.ready", "{state}", [];
    /// Always 1, with one series for each current problem of a component. These are the problems
    /// that `status` reports. Select them by `kind`, because the wording of `component` can change.
    Problem = Kind::Gauge, "vault_kms_proxy.problem", "{problem}", ["kind", "component"];
    /// Always 1. `key_id` identifies the key version that is used for encryption, as reported by
    /// KMS v2 Status.
    KeyInfo = Kind::Gauge, "vault_kms_proxy.key_info", "{key}", ["key_id"];
    /// Duration of calls from kube-apiserver.
    CallDuration = Kind::Histogram(DURATION_BUCKETS), "vault_kms_proxy.call.duration", "s",
        ["api", "method", "code"];
    /// Number of calls from commands such as `scan --verify`. No alert uses them.
    CommandCalls = Kind::Counter, "vault_kms_proxy.command.calls", "{call}", ["code"];
    /// Number of in-flight calls.
    CallsInFlight = Kind::UpDownCounter, "vault_kms_proxy.calls.in_flight", "{call}", ["api"];
    /// Duration of requests to Vault. `reason` is `first` for the first attempt, `retry` after a
    /// failed attempt, or `hedge` for a request sent in parallel with a slow one.
    VaultRequestDuration = Kind::Histogram(DURATION_BUCKETS),
        "vault_kms_proxy.vault.request.duration", "s",
        ["cluster", "endpoint", "verb", "reason", "outcome"];
    /// Whether a Vault endpoint's circuit breaker is open (1) or closed (0).
    CircuitOpen = Kind::Gauge, "vault_kms_proxy.endpoint.circuit_open", "{state}",
        ["cluster", "endpoint"];
    /// The role of a Vault endpoint: 0 unknown, 1 active, 2 standby, 3 performance standby, 4
    /// sealed, 5 not initialized, 6 disaster recovery secondary, 7 removed from its cluster.
    EndpointRole = Kind::Gauge, "vault_kms_proxy.endpoint.role", "{role}", ["cluster", "endpoint"];
    /// Number of attempts to reload the certificate files after a change. `result` is `ok` or
    /// `failed`.
    TlsReloads = Kind::Counter, "vault_kms_proxy.tls.reloads", "{reload}", ["cluster", "result"];
    /// Unix time at which a Vault endpoint's certificate expires.
    CertificateExpiry = Kind::Gauge, "vault_kms_proxy.certificate.expiry.timestamp", "s",
        ["cluster", "endpoint"];
    /// Unix time at which the client certificate expires.
    ClientCertificateExpiry = Kind::Gauge, "vault_kms_proxy.client_certificate.expiry.timestamp",
        "s", ["cluster"];
    /// Number of attempts to log in to Vault.
    Logins = Kind::Counter, "vault_kms_proxy.logins", "{login}", ["cluster", "method", "result"];
    /// Always 1. `credential` is the name of the AppRole secret ID that the next login would use.
    /// Absent if the secret ID has no name, or if Vault has not confirmed it.
    CredentialInfo = Kind::Gauge, "vault_kms_proxy.vault.credential_info", "{credential}",
        ["cluster", "credential"];
    /// Unix time at which the AppRole secret ID expires. Absent if it never expires, or if Vault
    /// has not reported the time.
    SecretIdExpiry = Kind::Gauge, "vault_kms_proxy.secret_id.expiry.timestamp", "s", ["cluster"];
    /// Unix time at which the Vault token expires unless it is renewed.
    TokenExpiry = Kind::Gauge, "vault_kms_proxy.token.expiry.timestamp", "s", ["cluster"];
    /// The TTL that the Vault token was created with. 0 if the token never expires, or if Vault
    /// does not report a TTL.
    TokenTtl = Kind::Gauge, "vault_kms_proxy.token.ttl", "s", ["cluster"];
    /// The KEK version that is used for encryption.
    ActiveKeyVersion = Kind::Gauge, "vault_kms_proxy.kek.active_version", "{version}", ["kek"];
    /// Time since Vault created the KEK version that is used for encryption. Absent for a key in an
    /// HSM.
    ActiveKeyVersionAge = Kind::Gauge, "vault_kms_proxy.kek.version_age", "s", ["kek"];
    /// Time since a newer version should have started to encrypt, according to the Transit key's
    /// `auto_rotate_period` and `rotation.activationDelay`. 0 if no rotation is overdue, or if the
    /// key has no `auto_rotate_period`.
    RotationOverdue = Kind::Gauge, "vault_kms_proxy.kek.rotation_overdue", "s", ["kek"];
    /// Unix time until which this KEK can be used for encryption while Vault is unavailable. 0 if
    /// encryption would fail without Vault. Present only if `outage.enabled` is true.
    ProtectedUntil = Kind::Gauge, "vault_kms_proxy.outage.protected_until.timestamp", "s", ["kek"];
    /// Number of configuration reloads.
    Reloads = Kind::Counter, "vault_kms_proxy.reloads", "{reload}", ["result"];
    /// Number of panics in calls and background tasks. Every panic is a bug.
    Panics = Kind::Counter, "vault_kms_proxy.panics", "{panic}", [];
    /// Number of attempts to fetch a KEK's metadata from Vault.
    MetadataReads = Kind::Counter, "vault_kms_proxy.kek.metadata_reads", "{read}",
        ["kek", "result"];
    /// Number of Decrypt calls that failed because no configured KEK can decrypt the data. `reason`
    /// is `unknown_key` if the ciphertext names a KEK that is not configured, or `wrong_key` if
    /// Vault rejects the ciphertext.
    Undecryptable = Kind::Counter, "vault_kms_proxy.undecryptable", "{request}", ["reason"];
    /// Unix time at which `reencrypt` or `enable` last completed a scan of etcd on this node.
    /// Absent if encryption is not enabled, or if this node cannot run scans.
    ScanTime = Kind::Gauge, "vault_kms_proxy.scan.timestamp", "s", [];
    /// Number of objects that still needed re-encryption in the last scan of etcd, because they
    /// were not stored with the current provider or key.
    StaleObjects = Kind::Gauge, "vault_kms_proxy.scan.stale_objects", "{object}", [];
    /// Number of calls batched into one request to Vault.
    BatchSize = Kind::Histogram(BATCH_SIZE_BUCKETS), "vault_kms_proxy.batch.size", "{call}",
        ["cluster", "verb"];
    /// Number of calls waiting in the batch queue.
    BatchQueued = Kind::UpDownCounter, "vault_kms_proxy.batch.queued", "{call}",
        ["cluster", "verb"];
}

/// The gauges of one scrape. A series that is not set is absent from that scrape.
#[derive(Default)]
pub struct Gauges {
    by_metric: HashMap<Metric, GaugeVec>,
    registry: prometheus::Registry,
}

/// What a series of a counter or a histogram describes, if a reload or DNS can remove it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component<'a> {
    Kek(&'a str),
    Cluster(&'a str),
    Endpoint { cluster: &'a str, endpoint: &'a str },
}

/// The counters and histograms.
struct Instruments {
    /// In the order of [`Metric`]. `None` for a gauge.
    by_metric: Vec<Option<Instrument>>,
    registry: prometheus::Registry,
    _provider: SdkMeterProvider,
}

enum Instrument {
    Counter(Counter<u64>),
    UpDownCounter(UpDownCounter<i64>),
    Histogram(Histogram<f64>),
}

static INSTRUMENTS: LazyLock<Instruments> = LazyLock::new(|| {
    let instruments = Instruments::new();
    // Export these counters as 0 from the start. Otherwise, Prometheus's `increase` would miss
    // their first increment.
    instruments.add(Metric::Panics, 0, &[]);
    for reason in ["unknown_key", "wrong_key"] {
        instruments.add(Metric::Undecryptable, 0, &[KeyValue::new("reason", reason)]);
    }
    instruments
});

/// Adds `value` to a counter or an up-down counter. For a counter, `value` must not be negative.
pub fn add(metric: Metric, value: i64, labels: &[KeyValue]) {
    INSTRUMENTS.add(metric, value, labels);
}

/// Records an observation in a histogram.
pub fn record(metric: Metric, value: f64, labels: &[KeyValue]) {
    INSTRUMENTS.record(metric, value, labels);
}

/// Renders `gauges`, the counters and the histograms in the Prometheus text format.
///
/// The OpenTelemetry SDK cannot delete a series, so the counters and histograms of a removed
/// component are omitted here. `exists` returns whether a component is still in use.
pub fn render(gauges: &Gauges, exists: impl Fn(Component<'_>) -> bool) -> String {
    INSTRUMENTS.render(gauges, exists)
}

// === impl Definition ===

impl Definition {
    /// Returns the metric's name in the Prometheus text format.
    fn prometheus_name(&self) -> String {
        let unit = if self.unit == "s" { "_seconds" } else { "" };
        let total = if self.kind == Kind::Counter { "_total" } else { "" };
        format!("{}{unit}{total}", self.name.replace('.', "_"))
    }
}

// === impl Gauges ===

impl Gauges {
    /// Sets one series of a gauge.
    ///
    /// # Panics
    /// If `labels` does not have one value for each of [`Definition::labels`].
    pub fn set(&mut self, metric: Metric, labels: &[&str], value: impl Into<f64>) {
        let definition = &METRICS[metric as usize];
        debug_assert_eq!(definition.kind, Kind::Gauge, "{metric:?}");
        let gauge = self.by_metric.entry(metric).or_insert_with(|| {
            let options = Opts::new(definition.prometheus_name(), definition.description);
            let gauge = GaugeVec::new(options, definition.labels).expect("the names are valid");
            self.registry.register(Box::new(gauge.clone())).expect("the name is unique");
            gauge
        });
        gauge.with_label_values(labels).set(value.into());
    }

    /// Like [`Self::set`], but leaves the series absent if `value` is `None`.
    pub fn set_if_some(&mut self, metric: Metric, labels: &[&str], value: Option<impl Into<f64>>) {
        if let Some(value) = value {
            self.set(metric, labels, value);
        }
    }
}

// === impl Component ===

impl<'a> Component<'a> {
    /// Returns `None` for a series that describes the daemon as a whole.
    fn from_labels(labels: &'a [LabelPair]) -> Option<Self> {
        let value = |name| labels.iter().find(|label| label.name() == name).map(LabelPair::value);
        match (value("cluster"), value("endpoint")) {
            (Some(cluster), Some(endpoint)) => Some(Self::Endpoint { cluster, endpoint }),
            (Some(cluster), None) => Some(Self::Cluster(cluster)),
            (None, _) => value("kek").map(Self::Kek),
        }
    }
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
        // Leave out `OTEL_RESOURCE_ATTRIBUTES`, because one invalid label would fail every scrape.
        let resource = Resource::builder_empty().with_attributes(super::PROCESS_ATTRIBUTES.clone());
        let provider = SdkMeterProvider::builder()
            .with_reader(exporter)
            .with_resource(resource.build())
            .build();
        let meter = provider.meter(super::SERVICE);
        let by_metric = METRICS.iter().map(|metric| Instrument::new(&meter, metric)).collect();
        Self { by_metric, registry, _provider: provider }
    }

    fn add(&self, metric: Metric, value: i64, labels: &[KeyValue]) {
        match (&self.by_metric[metric as usize], u64::try_from(value)) {
            (Some(Instrument::Counter(counter)), Ok(value)) => counter.add(value, labels),
            (Some(Instrument::UpDownCounter(counter)), _) => counter.add(value, labels),
            _ => debug_assert!(false, "{metric:?} does not take {value}"),
        }
    }

    fn record(&self, metric: Metric, value: f64, labels: &[KeyValue]) {
        match &self.by_metric[metric as usize] {
            Some(Instrument::Histogram(histogram)) => histogram.record(value, labels),
            _ => debug_assert!(false, "{metric:?} is not a histogram"),
        }
    }

    /// See [`render`].
    fn render(&self, gauges: &Gauges, exists: impl Fn(Component<'_>) -> bool) -> String {
        let mut families = self.registry.gather();
        for family in &mut families {
            family
                .mut_metric()
                .retain(|series| Component::from_labels(series.get_label()).is_none_or(&exists));
        }
        families.retain(|family| !family.get_metric().is_empty());
        families.extend(gauges.registry.gather());
        families.sort_by(|left, right| left.name().cmp(right.name()));
        prometheus::TextEncoder::new()
            .encode_to_string(&families)
            .expect("each family has a name and a series")
    }
}

// === impl Instrument ===

impl Instrument {
    /// Returns `None` for a gauge.
    fn new(meter: &Meter, metric: &Definition) -> Option<Self> {
        let Definition { name, unit, description, kind, .. } = *metric;
        // A macro rather than a function, because the builders have different types.
        macro_rules! build {
            ($builder:expr) => {
                $builder.with_unit(unit).with_description(description).build()
            };
        }
        match kind {
            Kind::Counter => Some(Self::Counter(build!(meter.u64_counter(name)))),
            Kind::UpDownCounter => {
                Some(Self::UpDownCounter(build!(meter.i64_up_down_counter(name))))
            }
            Kind::Histogram(bounds) => {
                let builder = meter.f64_histogram(name).with_boundaries(bounds.to_vec());
                Some(Self::Histogram(build!(builder)))
            }
            Kind::Gauge => None,
        }
    }
}

#[cfg(test)]
mod tests;
