//! Queries the state of every kube-apiserver in a Kubernetes cluster, and lists those that do not
//! respond.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;

use self::membership::{AbsentMember, Membership, Responder};
use super::kubernetes::{ApiError, Client, Kubernetes};
use super::process::is_local_address;

pub(crate) mod membership;

/// The metric that holds the hash of the loaded EncryptionConfiguration (Kubernetes 1.34 and
/// later).
const CONFIG_INFO_METRIC: &str = "apiserver_encryption_config_controller_last_config_info{";

/// The metric that records when a KMS v2 provider last reported each key ID.
const KEY_ID_METRIC: &str =
    "apiserver_envelope_encryption_key_id_hash_status_last_timestamp_seconds{";

/// What to do about a kube-apiserver that has a KMS v2 provider, but no series of [`KEY_ID_METRIC`].
pub(crate) const UNKNOWN_KEY_ADVICE: &str = "Check that its daemon works, and that its release has the metric \
    apiserver_envelope_encryption_key_id_hash_status_last_timestamp_seconds";

/// The metric that records the last successful and the last failed reload of the
/// EncryptionConfiguration.
const RELOAD_METRIC: &str =
    "apiserver_encryption_config_controller_automatic_reload_last_timestamp_seconds{";

/// The readiness check that exists only with `--encryption-provider-config-automatic-reload`.
const RELOAD_CHECK: &str = "poststarthook/start-encryption-provider-config-automatic-reload";

/// How the names of the readiness checks of KMS plugins begin.
const KMS_CHECK: &str = "kms-provider";

/// What a kube-apiserver must report to count as responding.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Response,
    /// Which EncryptionConfiguration it has loaded, if it has one.
    LoadedFile,
}

/// The state of all kube-apiservers at one point in time.
#[derive(Clone, Debug, Default)]
pub(crate) struct ApiServers {
    /// The kube-apiservers that responded, sorted by name.
    pub(crate) responding: Vec<ApiServer>,
    /// The kube-apiservers that belong to the cluster but did not respond.
    pub(crate) absent: Vec<AbsentMember>,
    /// The address and error of each failed query. `None` unless one of them reached a server, for
    /// example one with an invalid certificate. The errors are not part of [`Self::absent`], because
    /// an address cannot always be matched to a member.
    pub(crate) query_errors: Option<String>,
}

/// What one kube-apiserver reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ApiServer {
    /// The name of the server's Node, or [`Self::address`] if the Node is unknown.
    pub(crate) name: String,
    /// The host and port.
    pub(crate) address: String,
    /// The SHA-256 of the loaded EncryptionConfiguration. `None` if the server runs without an
    /// EncryptionConfiguration.
    pub(crate) file_hash: Option<String>,
    /// The SHA-256 of each KMS v2 provider's latest key ID, indexed by provider name.
    pub(crate) key_hashes: HashMap<String, String>,
    /// Whether the server reloads a changed EncryptionConfiguration automatically.
    pub(crate) auto_reloads: bool,
    /// When the server last rejected an EncryptionConfiguration, measured from the Unix epoch.
    pub(crate) last_rejection: Option<Duration>,
    /// The failing readiness checks, separated by commas. `None` if the server is ready.
    pub(crate) failed_checks: Option<String>,
    /// The start time of the process, measured from the Unix epoch.
    pub(crate) start_time: Option<Duration>,
    /// The SHA-256 of the name of the Kubernetes Lease that identifies the server. The hash comes
    /// from the same metric as [`Self::file_hash`], so it is missing if the server has no
    /// EncryptionConfiguration.
    pub(crate) lease_hash: Option<String>,
}

// === impl ApiServers ===

impl ApiServers {
    /// Queries every kube-apiserver. `local_address` is the address of the one on this node.
    ///
    /// A kube-apiserver that cannot read Secrets is not ready, and so is missing from the
    /// `kubernetes` EndpointSlice. Such a server is found through its mirror pod or its Node
    /// instead.
    ///
    /// # Errors
    /// Fails if no kube-apiserver can list the Nodes, the Leases or the EndpointSlice.
    pub(crate) async fn observe(
        kubernetes: &mut Kubernetes,
        local_address: Option<SocketAddr>,
    ) -> Result<Self, ApiError> {
        Self::observe_with(kubernetes, local_address, Need::LoadedFile).await
    }

    /// Like [`Self::observe`], but a server responds even if it does not say which file it has loaded.
    pub(crate) async fn observe_members(
        kubernetes: &mut Kubernetes,
        local_address: Option<SocketAddr>,
    ) -> Result<Self, ApiError> {
        Self::observe_with(kubernetes, local_address, Need::Response).await
    }

    async fn observe_with(
        kubernetes: &mut Kubernetes,
        local_address: Option<SocketAddr>,
        need: Need,
    ) -> Result<Self, ApiError> {
        let membership = Box::pin(Membership::read(kubernetes)).await?;
        let mut addresses = membership.advertised_addresses();
        addresses.extend(local_address.map(|address| address.to_string()));
        let mut errors = Vec::new();
        let mut responding = query_all(kubernetes, addresses.clone(), need, &mut errors).await?;
        if addresses.is_empty() {
            // With `--endpoint-reconciler-type=none`, the kubeconfig has the only known address.
            responding.push(ApiServer::query_for(&kubernetes.default, need).await?);
        }
        let guessed = membership.guessed_addresses(&responders(&responding));
        responding.extend(query_all(kubernetes, &guessed - &addresses, need, &mut errors).await?);

        let absent = membership.absent(&responders(&responding));
        for server in &mut responding {
            if let Some(name) = membership.node_name(&server.responder()) {
                server.name = name;
            }
        }
        responding.sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
        let messages: Vec<_> = errors.iter().map(ApiError::to_string).collect();
        let query_errors =
            errors.iter().any(ApiError::has_reached_server).then(|| messages.join(". "));
        Ok(Self { responding, absent, query_errors })
    }

    /// Queries only the kube-apiservers whose address is already known, for when [`Self::observe`]
    /// fails. The result says nothing about the other members.
    pub(crate) async fn observe_known(kubernetes: &Kubernetes) -> Self {
        let results = join_all(kubernetes.known_clients().map(ApiServer::query)).await;
        Self { responding: results.into_iter().flatten().collect(), ..Self::default() }
    }

    /// Why a server is not in [`Self::responding`], as the end of a sentence about that server.
    pub(crate) fn describe_absence(&self) -> String {
        match &self.query_errors {
            Some(errors) => format!("cannot be queried ({errors})"),
            None => "is not responding".to_owned(),
        }
    }

    /// Finds the kube-apiserver on this node by `address`, or by this machine's IP addresses if
    /// `address` is unknown.
    pub(crate) fn local(&self, address: Option<SocketAddr>) -> Option<&ApiServer> {
        self.responding.iter().find(|server| match address {
            Some(address) => server.address == address.to_string(),
            None => is_local_address(&server.address),
        })
    }
}

/// Returns the kube-apiservers at `addresses` that respond, and adds the other results to `errors`.
async fn query_all(
    kubernetes: &mut Kubernetes,
    addresses: BTreeSet<String>,
    need: Need,
    errors: &mut Vec<ApiError>,
) -> Result<Vec<ApiServer>, ApiError> {
    let clients: Vec<_> =
        addresses.iter().map(|address| kubernetes.client(address)).collect::<Result<_, _>>()?;
    let results = join_all(clients.iter().map(|client| ApiServer::query_for(client, need))).await;
    let mut responding = Vec::new();
    for (client, result) in clients.iter().zip(results) {
        match result {
            Ok(server) => responding.push(server),
            Err(error) => errors.push(error.context(&client.address)),
        }
    }
    Ok(responding)
}

/// The addresses and Lease hashes with which [`Membership`] matches `servers` to nodes.
fn responders(servers: &[ApiServer]) -> Vec<Responder<'_>> {
    servers.iter().map(ApiServer::responder).collect()
}

// === impl ApiServer ===

impl ApiServer {
    /// Reads the server's metrics, and then its readiness.
    ///
    /// The order matters. kube-apiserver publishes a new key ID in its metrics before it replaces
    /// its data encryption key (DEK). It holds a lock during both steps, and the readiness check
    /// waits for that lock. So once the check returns, any DEK replacement for the reported key ID
    /// has finished.
    pub(crate) async fn query(client: &Client) -> Result<Self, ApiError> {
        Self::query_for(client, Need::LoadedFile).await
    }

    async fn query_for(client: &Client, need: Need) -> Result<Self, ApiError> {
        let metrics = client.metrics().await?;
        let (is_ready, checks) = client.readyz().await?;
        let server = Self::parse(&client.address, &metrics, is_ready, &checks);
        // The metric is alpha, so a new release of Kubernetes can remove it.
        if need == Need::LoadedFile && server.file_hash.is_none() && checks.contains(KMS_CHECK) {
            return Err(ApiError::incomplete(&format!(
                "it uses a KMS plugin, but lacks the metric {}",
                CONFIG_INFO_METRIC.trim_end_matches('{')
            )));
        }
        Ok(server)
    }

    /// Parses the responses from `/metrics` and `/readyz?verbose`.
    fn parse(address: &str, metrics: &str, is_ready: bool, checks: &str) -> Self {
        let series = |name| metrics.lines().filter_map(move |line| line.strip_prefix(name));
        let config_info = series(CONFIG_INFO_METRIC).next();

        let parse_key_report = |line| {
            Some((timestamp(line)?, label(line, "provider_name")?, label(line, "key_id_hash")?))
        };
        // A report that cannot be parsed may be the latest one, so the key IDs are then unknown.
        let all_reports: Option<Vec<_>> = series(KEY_ID_METRIC).map(parse_key_report).collect();
        let mut key_reports = all_reports.unwrap_or_default();
        // Sort by time, so that each provider's latest key ID overwrites the others in the map.
        key_reports.sort_by_key(|(time, ..)| *time);

        let failed = checks.lines().filter_map(|line| line.strip_prefix("[-]")?.split(' ').next());
        let failed_reload =
            series(RELOAD_METRIC).find(|line| label(line, "status").as_deref() == Some("failure"));
        Self {
            name: address.to_owned(),
            address: address.to_owned(),
            file_hash: config_info.and_then(|line| label(line, "hash")),
            lease_hash: config_info.and_then(|line| label(line, "apiserver_id_hash")),
            key_hashes: key_reports.into_iter().map(|(_, name, key)| (name, key)).collect(),
            auto_reloads: checks.contains(RELOAD_CHECK),
            failed_checks: (!is_ready).then(|| failed.collect::<Vec<_>>().join(", ")),
            last_rejection: failed_reload.and_then(timestamp),
            start_time: series("process_start_time_seconds ").next().and_then(timestamp),
        }
    }

    /// Whether a KMS plugin is failing its health check. While that lasts, kube-apiserver rejects
    /// every new EncryptionConfiguration.
    pub(crate) fn has_unhealthy_plugin(&self) -> bool {
        self.failed_checks.as_ref().is_some_and(|checks| checks.contains(KMS_CHECK))
    }

    fn responder(&self) -> Responder<'_> {
        Responder { address: &self.address, lease_hash: self.lease_hash.as_deref() }
    }
}

/// Parses the value at the end of a metric line as seconds since the Unix epoch.
fn timestamp(line: &str) -> Option<Duration> {
    Duration::try_from_secs_f64(line.rsplit(' ').next()?.parse().ok()?).ok()
}

/// Extracts the label `name` from `labels`, the part of a metric line after the opening brace. A
/// `sha256:` prefix is removed.
fn label(labels: &str, name: &str) -> Option<String> {
    let start = format!("{name}=\"");
    let rest = match labels.strip_prefix(&start) {
        Some(rest) => rest,
        None => labels.split_once(&format!(",{start}"))?.1,
    };
    let value = rest.split('"').next()?;
    Some(value.trim_start_matches("sha256:").to_owned())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::commands::encryption_config::hash;

    /// A healthy kube-apiserver that has loaded `file`, or runs without one.
    pub(crate) fn server(name: &str, file: Option<&str>) -> ApiServer {
        ApiServer {
            name: name.to_owned(),
            address: format!("{name}:6443"),
            file_hash: file.map(hash),
            auto_reloads: file.is_some(),
            ..ApiServer::default()
        }
    }

    #[test]
    fn parses_file_hash_latest_key_hash_and_failed_checks() {
        let metrics = format!(
            "{CONFIG_INFO_METRIC}apiserver_id_hash=\"sha256:id\",hash=\"sha256:file\"}} 1\n\
             {KEY_ID_METRIC}key_id_hash=\"sha256:new\",provider_name=\"vault\"}} 1.7e+09\n\
             {KEY_ID_METRIC}key_id_hash=\"sha256:old\",provider_name=\"vault\"}} 1.6e+09\n"
        );
        let checks = format!("[-]kms-providers failed: reason withheld\n[+]{RELOAD_CHECK} ok\n");
        let server = ApiServer::parse("a:6443", &metrics, false, &checks);
        assert_eq!(server.file_hash.as_deref(), Some("file"));
        assert_eq!(server.lease_hash.as_deref(), Some("id"));
        assert_eq!(server.key_hashes["vault"], "new");
        assert!(server.auto_reloads && server.has_unhealthy_plugin());
    }

    /// A real kube-apiserver exports this metric even with `--disabled-metrics`.
    #[tokio::test]
    async fn a_missing_metric_is_not_a_missing_file() -> lab::Result {
        let fake = lab::FakeVault::start().await?;
        let client = Client::for_fake(&fake);
        fake.on("/metrics", lab::FakeResponse::raw(200, ""));
        fake.on("/readyz", lab::FakeResponse::raw(200, "[+]etcd ok\n"));
        assert_eq!(ApiServer::query(&client).await.unwrap().file_hash, None);

        fake.on("/readyz", lab::FakeResponse::raw(200, "[+]kms-providers ok\n"));
        let error = ApiServer::query(&client).await.unwrap_err();
        assert!(error.has_reached_server() && error.to_string().contains("last_config_info"));
        assert!(ApiServer::query_for(&client, Need::Response).await.is_ok());
        Ok(())
    }

    #[test]
    fn the_latest_key_hash_is_unknown_if_a_time_cannot_be_parsed() {
        let metrics = format!(
            "{KEY_ID_METRIC}key_id_hash=\"sha256:a\",provider_name=\"vault\"}} NaN\n\
             {KEY_ID_METRIC}key_id_hash=\"sha256:b\",provider_name=\"vault\"}} 1.6e+09\n"
        );
        assert!(ApiServer::parse("a:6443", &metrics, true, "").key_hashes.is_empty());
    }
}
