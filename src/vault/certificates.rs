//! Reloads certificate files when they change, and reports expiring certificates and TLS failures.
//!
//! The files are polled every few seconds. Polling also detects a rename or a changed symlink. The
//! previous certificates stay in use if the new ones are invalid or cannot be tested, or if
//! connections to Vault work with the previous certificates but not with the new ones. If the
//! files were unusable at startup, the first usable ones are loaded without a test.
//!
//! An open connection keeps working after its certificate has expired or been replaced. To detect
//! TLS problems that affect only new connections, this module periodically opens a new connection
//! to every endpoint.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use opentelemetry::KeyValue;
use rustls_pki_types::CertificateDer;
use tokio::time::{Instant, sleep};

use super::certificate_report::{CertificateReport, Inspection};
use super::endpoints::{Endpoint, Endpoints};
use super::error::Fault;
use super::health_check;
use super::transport::HttpTransport;
use crate::clock::jitter;
use crate::config::settings::{ClusterName, ClusterSettings};
use crate::file;
use crate::health::component::{Component, Subject};
use crate::health::diagnosis::ProblemKind;
use crate::health::findings::{Finding, Level};
use crate::telemetry::metrics::{self, Metric};
use crate::text::{capitalize, human_duration};
use crate::tls::LoadedTls;
use crate::tls::validity::chain_expires_within;
use crate::validity::Validity;

/// How often the certificate files are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How often a new connection is opened to each endpoint. The interval is long, because each
/// handshake uses CPU time on the Vault server.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(300);

/// How long an endpoint may usually take to respond over a new connection.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// A reload failure is reported once it has occurred this many times in a row. A certificate and
/// its private key are replaced one at a time, so they briefly do not match, and a single failure
/// is normal.
const FAILURE_THRESHOLD: u32 = 2;

/// Keeps `tls` and [`Endpoints::certificates`] up to date. Runs until the task is dropped.
pub(super) async fn watch(
    tls: LoadedTls,
    settings: Arc<ClusterSettings>,
    endpoints: Arc<Endpoints>,
) {
    let cluster = &settings.name;
    let label = KeyValue::new("cluster", cluster.as_str().to_owned());
    let count_reload = |result: &'static str| {
        metrics::add(Metric::TlsReloads, 1, &[label.clone(), KeyValue::new("result", result)]);
    };

    let client_chain = || Some(tls.snapshot().ok()?.client.as_ref()?.cert.clone());

    let mut report = CertificateReport::default();
    let mut next_inspection = Instant::now();
    let mut failures = 0;
    loop {
        if next_inspection <= Instant::now() {
            inspect_certificates(&tls, &endpoints, &mut report).await;
            next_inspection = Instant::now() + jitter::around(INSPECTION_INTERVAL);
        }

        let was_unusable = tls.snapshot().is_err();
        let previous_chain = client_chain();
        let result = reload_if_changed(&tls, &settings, &endpoints).await;
        if client_chain() != previous_chain {
            report.client_version += 1;
        }
        failures = if result.is_ok() { 0 } else { failures + 1 };
        if result == Ok(true) {
            tracing::info!(%cluster, "The certificate files changed. New connections use them.");
            count_reload("ok");
            if was_unusable {
                next_inspection = Instant::now();
            }
        } else if failures == FAILURE_THRESHOLD {
            count_reload("failed");
        }

        let is_failing = failures >= FAILURE_THRESHOLD;
        report.reload_failure = result.err().filter(|_| is_failing).map(|error| {
            let text = format!(
                "the changed files are not in use yet, but a restart would load them. {}",
                capitalize(error)
            );
            Finding::new(Component::CertificateFiles(cluster.to_string()), Level::Warning, text)
                .with_kind(ProblemKind::CertificateRejected)
        });
        endpoints.certificates.store(Arc::new(report.clone()));

        sleep(POLL_INTERVAL).await;
    }
}

/// Reloads `tls` if the certificate files have changed, and the new files pass a connection test.
/// Returns whether `tls` was replaced.
async fn reload_if_changed(
    tls: &LoadedTls,
    settings: &ClusterSettings,
    endpoints: &Endpoints,
) -> Result<bool, String> {
    let files = settings.tls.clone();
    let candidate = file::run_blocking(move || LoadedTls::read(&files))
        .await
        .map_err(|error| error.to_string())?;
    if tls.snapshot().is_err() {
        // There is nothing to lose. The endpoints report the error, so keep that up to date too.
        tls.replace(&candidate.unwrap_or_else(LoadedTls::unusable));
        return Ok(tls.snapshot().is_ok());
    }

    let candidate = candidate.map_err(|error| error.to_string())?;
    if candidate == *tls {
        return Ok(false);
    }

    match test_connections(endpoints, &candidate).await {
        // Valid files can still be the wrong ones, such as the CA of a different Vault cluster.
        Err(Fault::Tls(error)) if test_connections(endpoints, tls).await.is_ok() => {
            return Err(error);
        }
        // The new files work, or the current files do not work either.
        Ok(()) | Err(Fault::Tls(_)) => {}
        Err(_) => return Err("no endpoint responds, so the files cannot be tested".to_owned()),
    }
    tls.replace(&candidate);
    Ok(true)
}

/// Creates a client for `endpoint` that has no open connections.
pub(crate) fn new_client(endpoint: &Endpoint, tls: &LoadedTls) -> HttpTransport {
    let Endpoint { name, url, ip, proxy, pace, .. } = endpoint;
    HttpTransport::new(name.clone(), url.clone(), *ip, proxy.clone(), tls.clone(), Arc::clone(pace))
}

/// Sends a health check to every endpoint over a new connection, and succeeds if any endpoint
/// responds. A TLS handshake alone is not enough, because a server may reject a client certificate
/// after the handshake.
///
/// Returns [`Fault::Tls`] if TLS fails with every reachable endpoint, and another error if no
/// endpoint is reachable.
async fn test_connections(endpoints: &Endpoints, tls: &LoadedTls) -> Result<(), Fault> {
    let current = endpoints.current();
    let send_health_check = |endpoint: &Arc<Endpoint>| {
        let client = new_client(endpoint, tls);
        let request = health_check::request(endpoints.pace.extend(RESPONSE_TIMEOUT));
        async move { client.send(request).await }
    };
    let results = join_all(current.iter().map(send_health_check)).await;

    let mut fault = Fault::Deadline;
    for (endpoint, result) in current.iter().zip(results) {
        match result {
            Ok(_) => return Ok(()),
            Err(Fault::Tls(error)) => fault = Fault::Tls(format!("{}: {error}", endpoint.name)),
            Err(_) => {}
        }
    }
    Err(fault)
}

/// Inspects the client certificate and the certificate of every endpoint, and updates `report`.
async fn inspect_certificates(
    tls: &LoadedTls,
    endpoints: &Endpoints,
    report: &mut CertificateReport,
) {
    endpoints.wait_for_dns().await;
    report.client = inspect_client_certificate(tls, &endpoints.cluster);
    let current = endpoints.current();
    let inspections = current.iter().map(|endpoint| {
        let previous = report.server(&endpoint.name).cloned().unwrap_or_default();
        async move { (endpoint.name.clone(), inspect_endpoint(endpoint, tls, previous).await) }
    });
    report.servers = join_all(inspections).await;
}

/// Returns when the client certificate expires, with a warning if that is soon.
fn inspect_client_certificate(tls: &LoadedTls, cluster: &ClusterName) -> Inspection {
    let client = tls.snapshot().ok().and_then(|snapshot| snapshot.client.clone());
    let validity =
        client.and_then(|client| Validity::from_certificate(client.end_entity_cert().ok()?));

    let subject = Component::ClientCertificate(cluster.to_string());
    Inspection {
        expires_at: validity.map(|validity| validity.not_after),
        warning: validity
            .and_then(|validity| validity.warning(subject, "renew the file in `clientCert`")),
    }
}

/// Opens a new connection to `endpoint`, and inspects its certificate. If the attempt is
/// inconclusive, returns the `previous` result.
async fn inspect_endpoint(
    endpoint: &Endpoint,
    tls: &LoadedTls,
    previous: Inspection,
) -> Inspection {
    let client = new_client(endpoint, tls);
    let timeout = endpoint.pace.cluster.extend(RESPONSE_TIMEOUT);
    let result = client.send(health_check::request(timeout)).await;
    let name = endpoint.name.as_str();
    let health = endpoint.health.state();
    match (result, client.certificates()) {
        (Ok(_), Some(chain)) => {
            let validity = chain.first().and_then(Validity::from_certificate);
            Inspection {
                expires_at: validity.map(|validity| validity.not_after),
                warning: server_chain_warning(endpoint, validity, &chain, tls),
            }
        }
        // If the open connections fail too, the endpoint is already reported as failing, so warn
        // only if they still work.
        (Err(Fault::Tls(error)), _) if health.is_checked && health.last_error.is_none() => {
            let text = format!("fails for new connections; {error}");
            let warning =
                Finding::new(Subject::NewConnections(name.to_owned()), Level::Warning, text);
            Inspection { warning: Some(warning), ..previous }
        }
        _ => previous,
    }
}

/// Returns a warning if the server certificate, which has the given `validity`, or an intermediate
/// CA certificate expires soon. Also warns if the validity is unknown.
fn server_chain_warning(
    endpoint: &Endpoint,
    validity: Option<Validity>,
    chain: &[CertificateDer<'_>],
    tls: &LoadedTls,
) -> Option<Finding> {
    let subject = Component::ServerCertificate(endpoint.name.to_string());
    let Some(validity) = validity else {
        let text = "cannot be parsed, so the daemon cannot warn before it expires; replace it and \
                    reload Vault";
        return Some(Finding::new(subject, Level::Warning, text));
    };
    if let Some(finding) = validity.warning(subject.clone(), "renew it and reload Vault") {
        return Some(finding);
    }

    let warning_period = validity.warning_period();
    chain_expires_within(warning_period, chain, &endpoint.url, tls).then(|| {
        let text = format!(
            "an intermediate CA certificate expires in less than {}; renew it, and reload Vault \
             with the new chain",
            human_duration(warning_period)
        );
        Finding::new(subject, Level::Warning, text)
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::settings::{ClientIdentity, TlsSettings};
    use crate::task::OwnedTask;
    use crate::tls::testing::{Authority, ValidityPeriod, write};
    use crate::vault::role::Role;
    use crate::vault::testing::{
        record_node, settings, silent_endpoints, static_token, wait_seconds,
    };
    use crate::vault::transport::tests::tls_server;

    /// An address at which nothing listens.
    const UNREACHABLE: &str = "https://127.0.0.1:1";

    /// Writes `authority` to `ca.pem` in `directory`. Returns settings with that file, and the
    /// loaded file.
    fn trust(authority: &Authority, directory: &Path) -> (ClusterSettings, LoadedTls) {
        let mut settings = (*settings(static_token("t"))).clone();
        settings.tls.ca_file = Some(authority.write(directory, "ca.pem"));
        let tls = LoadedTls::read(&settings.tls).unwrap();
        (settings, tls)
    }

    /// Starts a server with a certificate from `authority`. Returns its URL and its task.
    async fn server(authority: &Authority) -> (String, OwnedTask) {
        let identity = authority.issue("127.0.0.1", ValidityPeriod::Current);
        let (port, task) = tls_server(identity, None).await;
        (format!("https://127.0.0.1:{port}"), task)
    }

    #[tokio::test]
    async fn a_certificate_with_an_unknown_validity_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let (_, tls) = trust(&Authority::new("ca"), directory.path());
        let endpoints = silent_endpoints(&[UNREACHABLE]);
        let warning = server_chain_warning(&endpoints.current()[0], None, &[], &tls);
        assert_eq!(warning.map(|warning| warning.level), Some(Level::Warning));
    }

    #[tokio::test]
    async fn changed_files_are_loaded_unless_they_would_break_the_connections() {
        let directory = tempfile::tempdir().unwrap();
        let [right, wrong, also_wrong] = ["right", "wrong", "also wrong"].map(Authority::new);
        let (url, _server) = server(&right).await;
        let endpoints = silent_endpoints(&[&url, UNREACHABLE]);

        for (case, current, next, expected) in [
            ("unchanged", &right, &right, Ok(false)),
            ("repaired", &wrong, &right, Ok(true)),
            ("no worse", &wrong, &also_wrong, Ok(true)),
            ("broken", &right, &wrong, Err(())),
        ] {
            let (_, tls) = trust(current, directory.path());
            let (settings, next_tls) = trust(next, directory.path());
            let result = reload_if_changed(&tls, &settings, &endpoints).await;
            assert_eq!(result.map_err(drop), expected, "{case}");
            assert_eq!(tls == next_tls, expected.is_ok(), "{case}");
        }
    }

    #[tokio::test]
    async fn files_that_were_unusable_at_startup_are_loaded_while_vault_is_down() {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::new("ours");
        let (settings, repaired) = trust(&authority, directory.path());
        let endpoints = silent_endpoints(&[UNREACHABLE]);
        std::fs::remove_file(directory.path().join("ca.pem")).unwrap();
        let tls = LoadedTls::unusable(LoadedTls::read(&settings.tls).unwrap_err());

        write(directory.path(), "ca.pem", "not a certificate");
        assert_eq!(reload_if_changed(&tls, &settings, &endpoints).await, Ok(false));
        let fault = new_client(&endpoints.current()[0], &tls)
            .send(health_check::request(RESPONSE_TIMEOUT))
            .await
            .unwrap_err();
        assert!(fault.to_string().contains("ca.pem contains no certificate"), "{fault}");

        authority.write(directory.path(), "ca.pem");
        assert_eq!(reload_if_changed(&tls, &settings, &endpoints).await, Ok(true));
        assert_eq!(tls, repaired);
    }

    #[tokio::test]
    async fn files_that_cannot_be_tested_are_not_loaded() {
        let directory = tempfile::tempdir().unwrap();
        let (_, tls) = trust(&Authority::new("current"), directory.path());
        let (settings, next_tls) = trust(&Authority::new("next"), directory.path());
        reload_if_changed(&tls, &settings, &silent_endpoints(&[UNREACHABLE])).await.unwrap_err();
        assert_ne!(tls, next_tls);
    }

    #[tokio::test(start_paused = true)]
    async fn an_invalid_file_is_reported_from_the_second_poll_until_it_is_repaired() {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::new("ours");
        let (settings, tls) = trust(&authority, directory.path());
        write(directory.path(), "ca.pem", "not a certificate");
        let endpoints = silent_endpoints(&[]);
        let _task = OwnedTask::spawn(watch(tls, Arc::new(settings), Arc::clone(&endpoints)));
        let finding_count = || endpoints.certificates.load().findings().count();

        wait_seconds(4).await;
        assert_eq!(finding_count(), 0);
        wait_seconds(1).await;
        assert_eq!(finding_count(), 1);
        authority.write(directory.path(), "ca.pem");
        wait_seconds(5).await;
        assert_eq!(finding_count(), 0);
    }

    #[tokio::test]
    async fn the_client_version_changes_only_with_a_usable_client_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::new("ours");
        let (url, _server) = server(&authority).await;
        let issue = || authority.issue("client", ValidityPeriod::Current);
        let (cert_file, key_file) = issue().write(directory.path(), "client");
        let (mut settings, _) = trust(&authority, directory.path());
        settings.tls.client = Some(ClientIdentity { cert_file, key_file });
        let tls = LoadedTls::read(&settings.tls).unwrap();
        let endpoints = silent_endpoints(&[&url]);
        let version_after_poll = async || {
            let previous = endpoints.certificates.load_full();
            let watched = watch(tls.clone(), Arc::new(settings.clone()), Arc::clone(&endpoints));
            let _task = OwnedTask::spawn(watched);
            while Arc::ptr_eq(&previous, &endpoints.certificates.load()) {
                tokio::task::yield_now().await;
            }
            endpoints.certificates.load().client_version
        };

        write(directory.path(), "ca.pem", &(authority.pem() + &Authority::new("next").pem()));
        assert_eq!(version_after_poll().await, 0, "only the CA has changed");
        let renewed = issue();
        write(directory.path(), "client.crt", &renewed.cert.pem());
        assert_eq!(version_after_poll().await, 0, "the key has not been replaced yet");
        renewed.write(directory.path(), "client");
        assert_eq!(version_after_poll().await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn certificates_are_inspected_every_five_minutes() {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::new("ours");
        let (settings, tls) = trust(&authority, directory.path());
        let identity = authority.issue("client", ValidityPeriod::Current);
        let (cert_file, key_file) = identity.write(directory.path(), "client");
        let client = Some(ClientIdentity { cert_file, key_file });
        let with_client = TlsSettings { client, ..settings.tls.clone() };
        let endpoints = silent_endpoints(&[]);
        let _task =
            OwnedTask::spawn(watch(tls.clone(), Arc::new(settings), Arc::clone(&endpoints)));

        wait_seconds(1).await;
        tls.replace(&LoadedTls::read(&with_client).unwrap());
        wait_seconds(298).await;
        assert!(endpoints.certificates.load().client.expires_at.is_none());
        wait_seconds(1).await;
        assert!(endpoints.certificates.load().client.expires_at.is_some());
    }

    #[tokio::test]
    async fn a_tls_failure_of_new_connections_is_reported_only_for_a_working_endpoint() {
        let directory = tempfile::tempdir().unwrap();
        let (_, tls) = trust(&Authority::new("ours"), directory.path());
        let (url, _server) = server(&Authority::new("theirs")).await;
        let endpoint = &silent_endpoints(&[&url]).current()[0];
        let warning =
            async || inspect_endpoint(endpoint, &tls, Inspection::default()).await.warning;

        assert_eq!(warning().await, None, "before the first health check");
        record_node(endpoint, Role::Active, "c");
        assert!(warning().await.is_some());
        record_node(endpoint, Role::Sealed, "c");
        assert_eq!(warning().await, None);
    }
}
