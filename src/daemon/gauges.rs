//! Computes the gauges of `/metrics` from a [`Snapshot`]. [`Metric`] documents each gauge.

use std::time::Duration;

use strum::IntoEnumIterator as _;

use super::scan_reader::CachedScan;
use super::snapshot::{ClusterSnapshot, Snapshot};
use crate::clock::{UnixSeconds, node_time};
use crate::health::diagnosis::DriftKind;
use crate::health::findings::Level;
use crate::keyring::kek::KekSnapshot;
use crate::telemetry::metrics::{Gauges, Metric};

/// Returns all gauges for one scrape.
pub(super) fn compute(snapshot: &Snapshot) -> Gauges {
    let mut gauges = Gauges::default();
    gauges.set(Metric::Ready, &[], snapshot.health.is_ready);
    for finding in &snapshot.health.findings {
        gauges.set(Metric::CheckOk, &[&finding.subject.to_string()], finding.level == Level::Ok);
    }
    if let Some(key_id) = &snapshot.key_id {
        gauges.set(Metric::KeyInfo, &[key_id.as_str()], 1);
    }
    if let Some(reload) = &snapshot.last_reload {
        gauges.set(Metric::LastReloadOk, &[], reload.rejection.is_none());
    }
    for kek in &snapshot.keks {
        add_kek(&mut gauges, kek);
    }
    for cluster in &snapshot.clusters {
        add_cluster(&mut gauges, cluster);
    }
    add_scan(&mut gauges, &snapshot.scan);
    gauges
}

fn add_kek(gauges: &mut Gauges, kek: &KekSnapshot) {
    let labels = &[kek.settings.name.as_str()];
    gauges.set(Metric::KeyLost, labels, kek.is_lost);
    gauges.set_if_some(Metric::ActiveKeyVersion, labels, kek.last_active_version);
    gauges.set_if_some(Metric::ActiveKeyVersionAge, labels, seconds(kek.version_age));
    gauges.set_if_some(Metric::RotationOverdue, labels, seconds(kek.rotation_overdue));
    gauges.set_if_some(Metric::StateKeyLost, labels, kek.is_state_key_lost);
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

    gauges.set(Metric::TlsFilesOk, labels, certificates.reload_failure.is_none());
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

fn add_scan(gauges: &mut Gauges, scan: &CachedScan) {
    if scan.is_stale && scan.report.is_none() {
        // There may be a report that could not be read, so do not claim that there is no drift.
        return;
    }
    let report = scan.report.clone().unwrap_or_default();
    if let Some(last_scan) = report.last_scan {
        gauges.set(Metric::ScanTime, &[], last_scan.time.0 as f64);
        gauges.set(Metric::StaleObjects, &[], last_scan.stale_objects as f64);
    }
    // A rescue can run out of room before any scan has completed.
    if report.last_scan.is_some() || report.is_etcd_full {
        gauges.set(Metric::EtcdFull, &[], report.is_etcd_full);
    }

    let current_drift = report.current_drift(node_time());
    for kind in DriftKind::iter() {
        let is_present = current_drift.iter().any(|drift| drift.kind == kind);
        gauges.set(Metric::Drift, &[kind.into(), kind.repair_command()], is_present);
    }
}

fn seconds(duration: Option<Duration>) -> Option<f64> {
    duration.map(|duration| duration.as_secs_f64())
}

fn timestamp(time: Option<UnixSeconds>) -> Option<f64> {
    time.map(|time| time.0 as f64)
}
