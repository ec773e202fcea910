//! Reloads changed certificate files. Reports expiring certificates, and TLS that fails.
//!
//! The files are read again every few seconds, so that a rename or a changed link is noticed. The
//! previous certificates stay in use if the new ones are invalid, cannot be tested, or fail where
//! the previous ones work.
//!
//! Open connections outlive the certificate that they began with. So new ones are opened regularly, to
//! find endpoints whose TLS only new connections reject.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use opentelemetry::KeyValue;
use tokio::time::{Instant, sleep};

use super::endpoints::{Endpoint, Endpoints};
use super::error::Fault;
use super::http::Http;
use super::sys_health;
use crate::clock::jitter;
use crate::config::settings::ClusterSettings;
use crate::file;
use crate::telemetry::findings::{Finding, Level};
use crate::telemetry::logs::rounded;
use crate::telemetry::metrics::{self, Metric};
use crate::tls::LoadedTls;
use crate::tls::validity::{Validity, ends_within};

/// How often the files are read.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// The time between two new connections to an endpoint. A handshake costs Vault processor time.
const TEST_INTERVAL: Duration = Duration::from_secs(300);

/// How long an endpoint may take to answer over a new connection.
const TEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps `tls` and [`Endpoints::certificates`] up to date until the task is dropped.
pub(super) async fn watch(
    tls: LoadedTls,
    settings: Arc<ClusterSettings>,
    endpoints: Arc<Endpoints>,
) {
    let cluster = &settings.name;
    let label = KeyValue::new("cluster", cluster.as_str().to_owned());
    let (mut upcoming, mut test_at, mut failures) = (Vec::new(), Instant::now(), 0);
    loop {
        if test_at <= Instant::now() {
            upcoming = look_ahead(&tls, &endpoints, &upcoming).await;
            test_at = Instant::now() + jitter::around(TEST_INTERVAL);
        }
        let result = try_files(&tls, &settings, &endpoints).await;
        failures = if result.is_ok() { 0 } else { failures + 1 };
        let counted = match result {
            Ok(true) => {
                tracing::info!(
                    %cluster, "The certificate files changed. New connections use them."
                );
                Some("ok")
            }
            _ => (failures == 2).then_some("failed"),
        };
        if let Some(result) = counted {
            metrics::add(Metric::TlsReloads, 1, &[label.clone(), KeyValue::new("result", result)]);
        }
        // A certificate and its key are replaced one after the other, so one failure is normal.
        let is_bad = failures > 1;
        metrics::set(Metric::TlsFilesOk, f64::from(u8::from(!is_bad)), slice::from_ref(&label));
        let error = result.err().filter(|_| is_bad).map(|error| {
            let text = format!(
                "the changed files are not in use yet, but a restart would load them: {error}"
            );
            Finding::new(format!("certificates of cluster {cluster}"), Level::Warning, text)
        });
        let findings = error.into_iter().chain(upcoming.iter().cloned()).collect();
        endpoints.certificates.store(Arc::new(findings));
        sleep(READ_INTERVAL).await;
    }
}

/// Uses the files if they changed and work. Returns whether they changed.
async fn try_files(
    tls: &LoadedTls,
    settings: &ClusterSettings,
    endpoints: &Endpoints,
) -> Result<bool, String> {
    let files = settings.tls.clone();
    let next = file::on_thread(move || LoadedTls::read(&files)).await;
    let next = next.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    if next == *tls {
        return Ok(false);
    }
    match test(endpoints, &next).await {
        // Valid files can still be wrong, such as the CA of another Vault.
        Err(Fault::Tls(why)) if test(endpoints, tls).await.is_ok() => return Err(why),
        Ok(()) | Err(Fault::Tls(_)) => {} // TLS also fails with the current files
        Err(_) => return Err("no endpoint answers, so they cannot be tested".to_owned()),
    }
    tls.replace(&next);
    Ok(true)
}

/// A client without open connections.
pub(crate) fn new_client(endpoint: &Endpoint, tls: &LoadedTls) -> Http {
    let Endpoint { name, url, ip, proxy, .. } = endpoint;
    Http::new(name.clone(), url.clone(), *ip, proxy.clone(), tls.clone())
}

/// Sends a health check to every endpoint, over new connections. A server may reject a client
/// certificate after the handshake, so a successful handshake is not enough.
///
/// Returns [`Fault::Tls`] if TLS fails with every endpoint that can be reached, and another error
/// if no endpoint can be reached.
async fn test(endpoints: &Endpoints, tls: &LoadedTls) -> Result<(), Fault> {
    let current = endpoints.current();
    let ask = |endpoint: &Arc<Endpoint>| {
        let http = new_client(endpoint, tls);
        async move { http.send(sys_health::request(TEST_TIMEOUT)).await }
    };
    let mut tested = Err(Fault::Deadline);
    for (endpoint, result) in current.iter().zip(join_all(current.iter().map(ask)).await) {
        match result {
            Ok(_) => return Ok(()),
            Err(Fault::Tls(why)) => tested = Err(Fault::Tls(format!("{}: {why}", endpoint.name))),
            Err(_) => {}
        }
    }
    tested
}

/// Certificates that expire soon, and endpoints whose TLS fails. `earlier` is the last result.
async fn look_ahead(tls: &LoadedTls, endpoints: &Endpoints, earlier: &[Finding]) -> Vec<Finding> {
    endpoints.looked_up().await;
    let cluster = &endpoints.cluster;
    let label = KeyValue::new("cluster", cluster.as_str().to_owned());
    let client =
        tls.snapshot().client.as_ref().and_then(|it| Validity::of(it.end_entity_cert().ok()?));
    show(Metric::ClientCertificateExpiry, client, slice::from_ref(&label));
    let client = client.and_then(|validity| {
        let subject = format!("TLS client certificate of cluster {cluster}");
        validity.warning(subject, "renew the file in `clientCert`")
    });
    let current = endpoints.current();
    let servers = join_all(current.iter().map(|endpoint| look_at(endpoint, tls, earlier))).await;
    client.into_iter().chain(servers.into_iter().flatten()).collect()
}

/// Connects to `endpoint`, and returns the problem of its certificate. If this is not known now,
/// returns the one in `earlier`.
async fn look_at(endpoint: &Endpoint, tls: &LoadedTls, earlier: &[Finding]) -> Option<Finding> {
    let http = new_client(endpoint, tls);
    let answer = http.send(sys_health::request(TEST_TIMEOUT)).await;
    let name = endpoint.name.as_str();
    let health = endpoint.health.state();
    match (answer, http.certificates()) {
        (Ok(_), Some(chain)) => {
            let validity = Validity::of(chain.first()?);
            show(Metric::CertificateExpiry, validity, &endpoint.health.labels);
            let (subject, validity) = (format!("TLS certificate of {name}"), validity?);
            if let Some(finding) = validity.warning(subject.clone(), "renew it and reload Vault") {
                return Some(finding);
            }
            let early = Duration::from_secs(validity.early().unsigned_abs());
            ends_within(early, &chain, &endpoint.url, tls).then(|| {
                let text = format!(
                    "an intermediate CA certificate expires in less than {}; renew it, and reload \
                     Vault with the new chain",
                    rounded(early)
                );
                Finding::new(subject, Level::Warning, text)
            })
        }
        // If the open connections fail too, the endpoint itself is reported.
        (Err(Fault::Tls(why)), _) if health.is_checked && health.last_error.is_none() => {
            let text = format!("fails for new connections: {why}");
            Some(Finding::new(format!("TLS to {name}"), Level::Warning, text))
        }
        _ => earlier.iter().find(|finding| finding.subject.ends_with(name)).cloned(),
    }
}

/// Sets the metric of a certificate. Without one, `/metrics` leaves it out.
#[allow(clippy::cast_precision_loss)] // exact for millions of years
fn show(metric: Metric, validity: Option<Validity>, labels: &[KeyValue]) {
    metrics::set(metric, validity.map_or(f64::NAN, |it| it.expires.0 as f64), labels);
}
