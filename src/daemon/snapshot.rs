//! A copy of the daemon's current state, from which `/statusz` and the gauges of `/metrics` are
//! computed. Taking a snapshot changes nothing, reads no file and does not contact Vault.

use std::sync::Arc;
use std::time::Duration;

use super::findings::DaemonHealth;
use super::scan_reader::CachedScan;
use super::shared::{LastReload, SharedState};
use crate::config::settings::{AuthSettings, ClusterName, SecretSource};
use crate::keyring::KeyId;
use crate::keyring::kek::KekSnapshot;
use crate::telemetry::metrics::Component;
use crate::vault::certificate_report::CertificateReport;
use crate::vault::token::TokenState;
use crate::vault::{AttemptError, Cluster, EndpointName, health};

/// The state of the daemon. The key encryption keys (KEKs), the Vault clusters and their findings
/// all belong to the same generation, even during a reload.
pub(super) struct Snapshot {
    pub(super) health: DaemonHealth,
    /// The key ID that KMS v2 Status reports. `None` if Status returns an error.
    pub(super) key_id: Option<KeyId>,
    pub(super) uptime: Duration,
    /// The number of the running generation. `None` until the first one is built.
    pub(super) generation: Option<u64>,
    pub(super) is_reloading: bool,
    pub(super) last_reload: Option<LastReload>,
    pub(super) scan: CachedScan,
    pub(super) keks: Vec<KekSnapshot>,
    pub(super) clusters: Vec<ClusterSnapshot>,
}

/// The state of a Vault cluster.
pub(super) struct ClusterSnapshot {
    pub(super) name: ClusterName,
    pub(super) token: TokenState,
    pub(super) uses_token_file: bool,
    pub(super) certificates: Arc<CertificateReport>,
    pub(super) endpoints: Vec<(EndpointName, health::State)>,
    /// An error for each host name that cannot be resolved.
    pub(super) unresolved_hosts: Vec<AttemptError>,
}

// === impl Snapshot ===

impl Snapshot {
    pub(super) fn take(shared: &SharedState) -> Self {
        let (generation, diagnostics) = shared.generation_and_diagnostics();
        let scan = shared.scan_reader.cached();
        let uptime = shared.started.elapsed();

        let running = generation.as_deref();
        let status = running.and_then(|running| running.keyring.peek_status().ok());
        let keks = running.iter().flat_map(|running| &running.keyring.keks);
        let clusters = running.iter().flat_map(|running| running.clusters());
        Self {
            health: DaemonHealth::collect(running, &diagnostics, &scan, uptime),
            key_id: status.map(|status| status.key_id),
            uptime,
            generation: running.map(|running| running.number),
            is_reloading: diagnostics.is_reloading,
            last_reload: diagnostics.last_reload,
            scan,
            keks: keks.map(|kek| kek.snapshot()).collect(),
            clusters: clusters.map(|cluster| ClusterSnapshot::take(cluster)).collect(),
        }
    }

    /// Whether `component` is part of the running generation.
    pub(super) fn contains(&self, component: Component<'_>) -> bool {
        let find_cluster =
            |name| self.clusters.iter().find(|cluster| cluster.name.as_str() == name);
        match component {
            Component::Kek(name) => self.keks.iter().any(|kek| kek.settings.name.as_str() == name),
            Component::Cluster(name) => find_cluster(name).is_some(),
            Component::Endpoint { cluster, endpoint } => {
                find_cluster(cluster).is_some_and(|cluster| cluster.has_endpoint(endpoint))
            }
        }
    }
}

// === impl ClusterSnapshot ===

impl ClusterSnapshot {
    fn take(cluster: &Cluster) -> Self {
        let endpoints = cluster.endpoints.current();
        Self {
            name: cluster.name().clone(),
            token: cluster.token_state(),
            uses_token_file: matches!(
                cluster.settings.auth,
                AuthSettings::Token(SecretSource::File(_))
            ),
            certificates: cluster.endpoints.certificates.load_full(),
            endpoints: endpoints
                .iter()
                .map(|endpoint| (endpoint.name.clone(), endpoint.health.state()))
                .collect(),
            unresolved_hosts: cluster.endpoints.unresolved_host_errors(),
        }
    }

    fn has_endpoint(&self, endpoint: &str) -> bool {
        self.endpoints.iter().any(|(name, _)| name.as_str() == endpoint)
    }
}
