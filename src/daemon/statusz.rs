//! The answers of `/configz` and `/statusz`. They contain no secrets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::current::Current;
use crate::config::load::Flags;
use crate::config::outline::Outline;
use crate::keyring::kek::Kek;
use crate::telemetry::findings::{Finding, Level, problems};
use crate::vault::Cluster;
use crate::vault::endpoints::Endpoint;
use crate::vault::role::Role;
use crate::vault::token::Lease;

pub use super::current::LastReload;

/// The answer of `/configz`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Running {
    /// The version of vault-kms-proxy.
    pub version: String,
    pub pid: u32,
    pub file: Option<String>,
    /// The command-line flags, which override the file.
    pub flags: Flags,
    /// The number of the running generation. `None` until the first one is built.
    pub generation: Option<u64>,
    /// The running configuration.
    pub configuration: Option<Outline>,
    /// The configuration at the start of the process. Settings that only a restart can change still
    /// have these values.
    pub started_with: Outline,
    /// The KEKs that decrypted a request in the last ten minutes, each with the time from which a
    /// reload may remove it.
    #[serde(default)] // for a daemon of an older version
    pub in_use: BTreeMap<String, String>,
    /// The lost key versions, by key_id, until `retired` names them.
    #[serde(default)]
    pub lost: Vec<String>,
    /// The result of the last reload. `None` if there was none.
    pub last_reload: Option<LastReload>,
    /// The key_id that KMS v2 Status reports. `None` if Status is an error.
    pub key_id: Option<String>,
}

/// The answer of `/statusz`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DaemonStatus {
    /// What is wrong, and what to do. Empty if everything works.
    pub problems: Vec<String>,
    /// What should be changed, although it does not make calls fail.
    #[serde(default)] // for a daemon of an older version
    pub warnings: Vec<String>,
    /// What KMS v2 Status reports to kube-apiserver: `ok`, or what is wrong.
    pub status: String,
    /// The key_id that KMS v2 Status reports. `None` if Status is an error.
    pub key_id: Option<String>,
    /// The version of vault-kms-proxy.
    pub version: String,
    /// The configuration file.
    pub file: Option<String>,
    /// The name of this machine.
    pub host: String,
    pub pid: u32,
    pub uptime_seconds: u64,
    /// The number of the running generation. `None` until the first one is built.
    pub generation: Option<u64>,
    /// Whether a reload is running.
    #[serde(default)]
    pub is_reloading: bool,
    /// The result of the last reload. `None` if there was none.
    pub last_reload: Option<LastReload>,
    /// The KEKs, in order. The first one encrypts.
    pub keks: Vec<KekStatus>,
    pub clusters: Vec<ClusterStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KekStatus {
    pub name: String,
    /// The Vault cluster that holds the key.
    pub cluster: String,
    /// The key version with which this KEK encrypts. `None` if no version may encrypt.
    pub version: Option<u32>,
    /// The key_id of `version`.
    pub key_id: Option<String>,
    /// The time since this KEK last encrypted a value and decrypted it again. `None` if this never
    /// happened, for example because the KEK only decrypts.
    pub last_success_seconds: Option<u64>,
    pub problem: Option<String>,
    /// The versions that no longer decrypt, and what is still possible.
    pub archived: Option<String>,
    /// The state of the outage protection. `None` if it is off, or if it has a problem.
    pub outage: Option<String>,
    /// Whether Vault has supplied all local keys, so that replacing the seal key would lose none.
    #[serde(default)]
    pub can_replace_seal_key: bool,
    /// A newer version, after a rotation. `None` if the newest one encrypts.
    pub next_version: Option<NextVersion>,
}

/// A key version that does not encrypt yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NextVersion {
    pub version: u32,
    /// The time until it encrypts.
    pub seconds: u64,
}

/// The state of a Vault cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    pub name: String,
    /// Whether there is a token that has not expired.
    pub has_token: bool,
    /// The time until the token expires if it is not renewed. `None` if the token never expires, or
    /// if the time is unknown.
    pub token_ttl_seconds: Option<u64>,
    /// Why the next login was not tested, or how long its secret ID works. `None` if it works for
    /// ever, or if there is none.
    pub next_login: Option<String>,
    /// The endpoints, and the host names that cannot be resolved.
    pub endpoints: Vec<EndpointStatus>,
}

/// The state of an endpoint of Vault.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EndpointStatus {
    /// The URL, followed by the IP address if the host is a DNS name.
    pub name: String,
    /// The role of the node, such as `active`, `standby`, `sealed` or `unknown`.
    pub role: String,
    /// The state of the circuit breaker: `closed` or `open`.
    pub circuit: String,
    /// The time since the first failure. `None` if the endpoint works.
    pub open_seconds: Option<u64>,
    /// How long the next request is expected to take. `None` while the endpoint fails, or before
    /// its first answer.
    pub latency_seconds: Option<f64>,
    /// The number of requests since the endpoint was added. Health checks do not count.
    pub requests: u64,
    /// Why the last request or health check failed. `None` after a success.
    pub last_error: Option<String>,
}

// === impl Current ===

impl Current {
    pub(super) fn running(&self) -> Running {
        let generation = self.generation();
        Running {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: std::process::id(),
            file: self.file.clone(),
            flags: self.flags.clone(),
            generation: generation.as_ref().map(|g| g.number),
            configuration: generation.as_ref().map(|g| g.outline.clone()),
            started_with: self.started_with.clone(),
            in_use: generation.as_ref().map(|g| g.in_use()).unwrap_or_default(),
            lost: generation
                .iter()
                .flat_map(|g| &g.keyring.keks)
                .flat_map(|kek| kek.lost())
                .collect(),
            last_reload: self.reported.lock().last_reload.clone(),
            key_id: generation
                .and_then(|g| g.keyring.status().ok())
                .map(|status| status.key_id.as_str().to_owned()),
        }
    }

    pub(super) fn status(&self) -> DaemonStatus {
        // Read this first, so that the rest already shows the result of a reload that ends now.
        let is_reloading = self.reported.lock().is_reloading;
        let Running { version, file, pid, generation, last_reload, key_id, .. } = self.running();
        let findings = self.findings();
        let running = self.generation();
        let keyrings = running.iter().map(|running| &running.keyring);
        let keks = keyrings.flat_map(|keyring| &keyring.keks);
        let keks = keks.map(|kek| kek_status(kek, &findings)).collect();
        let clusters = running.iter().flat_map(|running| running.clusters());
        let clusters = clusters.map(|cluster| cluster_status(cluster)).collect();
        let describe = |finding: &Finding| format!("{}: {}", finding.subject, finding.text);
        let notices = findings.iter().filter(|finding| finding.level == Level::Notice);
        DaemonStatus {
            problems: problems(&findings).map(describe).collect(),
            warnings: notices.map(describe).collect(),
            status: findings[0].text.clone(),
            key_id,
            version,
            file,
            host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            pid,
            uptime_seconds: self.started.elapsed().as_secs(),
            generation,
            is_reloading,
            last_reload,
            keks,
            clusters,
        }
    }
}

fn kek_status(kek: &Kek, findings: &[Finding]) -> KekStatus {
    let text = |part: &str, is_ok: bool| {
        let subject = format!("{part} {}", kek.name());
        let finding = findings.iter().find(|finding| finding.subject == subject);
        finding.filter(|it| (it.level == Level::Ok) == is_ok).map(|it| it.text.clone())
    };
    let (version, key_id) = kek.active().unzip();
    KekStatus {
        name: kek.name().to_string(),
        cluster: kek.settings.cluster.to_string(),
        version,
        key_id: key_id.map(|key_id| key_id.as_str().to_owned()),
        last_success_seconds: kek.last_success().map(|ago| ago.as_secs()),
        problem: text("kek", false),
        archived: kek.archived(),
        outage: text("outage protection", true),
        can_replace_seal_key: kek.can_replace_seal_key(),
        next_version: kek
            .next_version()
            .map(|(version, wait)| NextVersion { version, seconds: wait.as_secs() }),
    }
}

fn cluster_status(cluster: &Cluster) -> ClusterStatus {
    let token = cluster.token_state();
    let endpoints = cluster.endpoints.current();
    let endpoints = endpoints.iter().map(|endpoint| endpoint_status(endpoint));
    let unresolved = cluster.endpoints.unresolved();
    let unresolved = unresolved.into_iter().map(|error| EndpointStatus {
        name: error.endpoint.to_string(),
        role: Role::Unknown.to_string(),
        circuit: "open".to_owned(),
        last_error: Some(error.fault.to_string()),
        ..EndpointStatus::default()
    });
    ClusterStatus {
        name: cluster.name().to_string(),
        has_token: token.has_token(),
        token_ttl_seconds: token.lease().and_then(Lease::remaining).map(|ttl| ttl.as_secs()),
        next_login: token.doubt().map(str::to_owned),
        endpoints: endpoints.chain(unresolved).collect(),
    }
}

fn endpoint_status(endpoint: &Endpoint) -> EndpointStatus {
    let state = endpoint.health.state();
    EndpointStatus {
        name: endpoint.name.to_string(),
        role: state.role.to_string(),
        circuit: if state.is_open() { "open" } else { "closed" }.to_owned(),
        open_seconds: state.outage().map(|(since, _)| since.as_secs()),
        latency_seconds: state
            .cost()
            .filter(|_| state.last_error.is_none())
            .map(|cost| cost.as_secs_f64()),
        requests: state.requests,
        last_error: state.last_error.map(|error| error.to_string()),
    }
}
