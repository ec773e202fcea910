//! The state of every kube-apiserver of a cluster, including those that do not respond.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;

use self::membership::{Absent, Membership, Responder};
use super::kubernetes::{ApiError, Client, Kubernetes};
use super::process::is_local;

pub(crate) mod membership;

/// The metric with the hash of the loaded EncryptionConfiguration, since Kubernetes 1.34.
const CONFIG_INFO: &str = "apiserver_encryption_config_controller_last_config_info{";

/// The metric with the time at which a KMS v2 provider last reported a key ID.
const KEY_ID: &str = "apiserver_envelope_encryption_key_id_hash_status_last_timestamp_seconds{";

/// The readiness check that exists only with `--encryption-provider-config-automatic-reload`.
const RELOAD_CHECK: &str = "poststarthook/start-encryption-provider-config-automatic-reload";

/// One observation of all kube-apiservers.
#[derive(Clone, Debug, Default)]
pub(crate) struct ApiServers {
    /// Those that responded, sorted by name.
    pub(crate) responding: Vec<ApiServer>,
    /// Those that belong to the cluster, but did not respond.
    pub(crate) absent: Vec<Absent>,
}

/// What one kube-apiserver reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ApiServer {
    /// The name of its node, or else its address.
    pub(crate) name: String,
    /// Its host and port.
    pub(crate) address: String,
    /// The SHA-256 of the loaded EncryptionConfiguration. `None` if it runs without one.
    pub(crate) file_hash: Option<String>,
    /// The SHA-256 of the last key ID of each KMS v2 provider, by the name of the provider.
    pub(crate) key_hashes: HashMap<String, String>,
    /// Whether it loads a changed EncryptionConfiguration without a restart.
    pub(crate) reloads: bool,
    /// The readiness checks that fail. `None` if it is ready.
    pub(crate) failed_checks: Option<String>,
    /// When its process started, since 1970.
    pub(crate) started: Option<Duration>,
    /// The SHA-256 of the name of its Lease. Known only together with [`Self::file_hash`].
    pub(crate) lease_hash: Option<String>,
}

// === impl ApiServers ===

impl ApiServers {
    /// Queries every kube-apiserver. `own` is the address of that on this node.
    ///
    /// A kube-apiserver that cannot read its Secrets is not ready, and so is missing from the EndpointSlice. It is found
    /// through its mirror pod or its Node.
    ///
    /// # Errors
    /// When no kube-apiserver can list the Nodes, the Leases or the EndpointSlice.
    pub(crate) async fn observe(
        kubernetes: &mut Kubernetes,
        own: Option<SocketAddr>,
    ) -> Result<Self, ApiError> {
        let membership = Box::pin(Membership::read(kubernetes)).await?;
        let mut addresses = membership.advertised_addresses();
        addresses.extend(own.map(|address| address.to_string()));
        let mut responding = query_all(kubernetes, addresses.clone()).await?;
        if addresses.is_empty() {
            // With `--endpoint-reconciler-type=none`, the kubeconfig has the only known address.
            responding.push(ApiServer::query(&kubernetes.default).await?);
        }
        let guessed = membership.guessed_addresses(&responders(&responding));
        responding.extend(query_all(kubernetes, &guessed - &addresses).await?);

        let absent = membership.absent(&responders(&responding));
        for server in &mut responding {
            if let Some(name) = membership.name(&server.responder()) {
                server.name = name;
            }
        }
        responding.sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
        Ok(Self { responding, absent })
    }

    /// The kube-apiserver of this node, which has `address` if that is known.
    pub(crate) fn own(&self, address: Option<SocketAddr>) -> Option<&ApiServer> {
        self.responding.iter().find(|server| match address {
            Some(address) => server.address == address.to_string(),
            None => is_local(&server.address),
        })
    }
}

/// Returns the kube-apiservers at `addresses` that respond.
async fn query_all(
    kubernetes: &mut Kubernetes,
    addresses: BTreeSet<String>,
) -> Result<Vec<ApiServer>, ApiError> {
    let clients = addresses.iter().map(|address| kubernetes.client(address));
    let clients: Vec<_> = clients.collect::<Result<_, _>>()?;
    Ok(join_all(clients.iter().map(ApiServer::query)).await.into_iter().flatten().collect())
}

fn responders(servers: &[ApiServer]) -> Vec<Responder<'_>> {
    servers.iter().map(ApiServer::responder).collect()
}

// === impl ApiServer ===

impl ApiServer {
    /// The order of the requests matters: kube-apiserver publishes a new key ID before it replaces its data encryption
    /// key, under a lock for which the readiness check waits.
    pub(crate) async fn query(client: &Client) -> Result<Self, ApiError> {
        let metrics = client.metrics().await?;
        let (is_ready, checks) = client.readyz().await?;
        Ok(Self::parse(&client.address, &metrics, is_ready, &checks))
    }

    fn parse(address: &str, metrics: &str, is_ready: bool, checks: &str) -> Self {
        let series = |name| metrics.lines().filter_map(move |line| line.strip_prefix(name));
        let config_info = series(CONFIG_INFO).next();

        let mut key_reports: Vec<_> = series(KEY_ID)
            .filter_map(|line| {
                let time: f64 = line.rsplit(' ').next()?.parse().ok()?;
                Some((time, label(line, "provider_name")?, label(line, "key_id_hash")?))
            })
            .collect();
        key_reports.sort_by(|(a, ..), (b, ..)| a.total_cmp(b));

        let failed = checks.lines().filter_map(|line| line.strip_prefix("[-]")?.split(' ').next());
        let start_time = series("process_start_time_seconds ").next();
        Self {
            name: address.to_owned(),
            address: address.to_owned(),
            file_hash: config_info.and_then(|line| label(line, "hash")),
            lease_hash: config_info.and_then(|line| label(line, "apiserver_id_hash")),
            key_hashes: key_reports.into_iter().map(|(_, name, key)| (name, key)).collect(),
            reloads: checks.contains(RELOAD_CHECK),
            failed_checks: (!is_ready).then(|| failed.collect::<Vec<_>>().join(", ")),
            started: start_time
                .and_then(|seconds| Duration::try_from_secs_f64(seconds.parse().ok()?).ok()),
        }
    }

    /// Whether a KMS plugin fails its health check. kube-apiserver then rejects every new EncryptionConfiguration.
    pub(crate) fn has_unhealthy_plugin(&self) -> bool {
        self.failed_checks.as_ref().is_some_and(|checks| checks.contains("kms-provider"))
    }

    fn responder(&self) -> Responder<'_> {
        Responder { address: &self.address, lease_hash: self.lease_hash.as_deref() }
    }
}

/// The value of a label in `labels`, which is a series of a metric after its opening brace.
fn label(labels: &str, name: &str) -> Option<String> {
    let start = format!("{name}=\"");
    let rest = labels.strip_prefix(&start);
    let rest = rest.or_else(|| Some(labels.split_once(&format!(",{start}"))?.1))?;
    Some(rest.split('"').next()?.trim_start_matches("sha256:").to_owned())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::encryption_config::hash;

    /// A healthy kube-apiserver that has loaded `file`, or runs without one.
    pub(crate) fn server(name: &str, file: Option<&str>) -> ApiServer {
        ApiServer {
            name: name.to_owned(),
            address: format!("{name}:6443"),
            file_hash: file.map(hash),
            reloads: file.is_some(),
            ..ApiServer::default()
        }
    }

    #[test]
    fn reads_the_file_the_latest_key_and_the_failed_checks() {
        let metrics = format!(
            "{CONFIG_INFO}apiserver_id_hash=\"sha256:id\",hash=\"sha256:file\"}} 1\n\
             {KEY_ID}key_id_hash=\"sha256:new\",provider_name=\"vault\"}} 1.7e+09\n\
             {KEY_ID}key_id_hash=\"sha256:old\",provider_name=\"vault\"}} 1.6e+09\n"
        );
        let checks = format!("[-]kms-providers failed: reason withheld\n[+]{RELOAD_CHECK} ok\n");
        let server = ApiServer::parse("a:6443", &metrics, false, &checks);
        assert_eq!(server.file_hash.as_deref(), Some("file"));
        assert_eq!(server.lease_hash.as_deref(), Some("id"));
        assert_eq!(server.key_hashes["vault"], "new");
        assert!(server.reloads && server.has_unhealthy_plugin());
    }
}
