//! Computes the gauges of `/metrics` from a [`Snapshot`]. [`Metric`] documents each gauge.

use std::time::Duration;

use super::snapshot::{ClusterSnapshot, Snapshot};
use crate::clock::{UnixSeconds, node_time};
use crate::health::findings::problems;
use crate::keyring::kek::KekSnapshot;
use crate::telemetry::metrics::{Gauges, Metric};

/// Returns all gauges for one scrape.
pub(super) fn compute(snapshot: &Snapshot) -> Gauges {
    let mut gauges = Gauges::default();
    gauges.set(Metric::Ready, &[], snapshot.health.is_ready);
    for finding in problems(&snapshot.health.findings) {
        for problem in finding.further_problems.iter().chain([&finding.diagnosis]) {
            let component = problem.component.to_string();
            gauges.set(Metric::Problem, &[problem.kind.as_str(), &component], 1);
        }
    }
    if let Some(key_id) = &snapshot.key_id {
        gauges.set(Metric::KeyInfo, &[key_id.as_str()], 1);
    }
    for kek in &snapshot.keks {
        add_kek(&mut gauges, kek);
    }
    for cluster in &snapshot.clusters {
        add_cluster(&mut gauges, cluster);
    }
    if let Some(last_scan) = snapshot.scan.report.as_ref().and_then(|report| report.last_scan) {
        gauges.set(Metric::ScanTime, &[], last_scan.time.0 as f64);
        gauges.set(Metric::StaleObjects, &[], last_scan.stale_objects as f64);
    }
    gauges
}

fn add_kek(gauges: &mut Gauges, kek: &KekSnapshot) {
    let labels = &[kek.settings.name.as_str()];
    gauges.set_if_some(Metric::ActiveKeyVersion, labels, kek.last_active_version);
    gauges.set_if_some(Metric::ActiveKeyVersionAge, labels, seconds(kek.version_age));
    gauges.set_if_some(Metric::RotationOverdue, labels, seconds(kek.rotation_overdue));
    if let Some(protection) = kek.protection {
        let until = protection.seconds_left.map(|left| node_time().plus(Duration::from_secs(left)));
        gauges.set(Metric::ProtectedUntil, labels, timestamp(until).unwrap_or(0.0));
    }
}

fn add_cluster(gauges: &mut Gauges, cluster: &ClusterSnapshot) {
    let ClusterSnapshot { name, token, certificates, endpoints, .. } = cluster;
    let labels = &[name.as_str()];
    gauges.set_if_some(Metric::TokenExpiry, labels, timestamp(token.expires_at));
    gauges.set_if_some(Metric::TokenTtl, labels, seconds(token.reported_ttl));
    if let Some(credential) = token.credential_name() {
        gauges.set(Metric::CredentialInfo, &[name.as_str(), credential], 1);
    }
    let secret_id_expiry = token.next_login.secret_id_expiry();
    gauges.set_if_some(Metric::SecretIdExpiry, labels, timestamp(secret_id_expiry));

    let client_expiry = certificates.client.expires_at;
    gauges.set_if_some(Metric::ClientCertificateExpiry, labels, timestamp(client_expiry));

    for (endpoint, health) in endpoints {
        let labels = &[name.as_str(), endpoint.as_str()];
        gauges.set(Metric::EndpointRole, labels, health.role as u8);
        gauges.set(Metric::CircuitOpen, labels, health.is_circuit_open());
        let expiry = certificates.server(endpoint).and_then(|server| server.expires_at);
        gauges.set_if_some(Metric::CertificateExpiry, labels, timestamp(expiry));
    }
}

fn seconds(duration: Option<Duration>) -> Option<f64> {
    duration.map(|duration| duration.as_secs_f64())
}

fn timestamp(time: Option<UnixSeconds>) -> Option<f64> {
    time.map(|time| time.0 as f64)
}
