//! The JSON responses of the `/configz` and `/statusz` endpoints. Neither contains secrets.
//!
//! A *generation* is the set of Vault clients and key encryption keys (KEKs) built from one version
//! of the configuration. Each successful reload creates a new one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::shared::SharedState;
use super::snapshot::{ClusterSnapshot, Snapshot};
use crate::clock::{UnixSeconds, node_time};
use crate::config::load::Flags;
use crate::config::redacted::RedactedConfig;
use crate::config::settings::KekName;
use crate::health::component::{Component, Subject};
use crate::health::diagnosis::{Diagnosis, ProblemKind};
use crate::health::findings::{Finding, Level, problems};
use crate::keyring::kek::{KekSnapshot, KeySettings, Protection};
use crate::vault::role::Role;
use crate::vault::token::Lease;
use crate::vault::{EndpointName, health};

pub use super::shared::LastReload;

/// The `/configz` response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RunningConfig {
    /// The version of vault-kms-proxy.
    pub version: String,
    pub pid: u32,
    /// The absolute path of the configuration file.
    pub file: Option<String>,
    /// The command-line flags, which override the file.
    pub flags: Flags,
    /// The number of the running generation. `None` until the first one is built.
    pub generation: Option<u64>,
    /// The running configuration.
    pub configuration: Option<RedactedConfig>,
    /// The configuration that the process started with. Settings that require a restart still have
    /// these values.
    pub started_with: RedactedConfig,
    /// The KEKs that were used for decryption in the last ten minutes, each mapped to the earliest
    /// time at which a reload may remove it.
    pub in_use: BTreeMap<String, String>,
    /// The key IDs of Transit key versions that Vault has lost, or has archived even though
    /// kube-apiserver needs them. Versions that the operator has listed in the `retired` setting
    /// are omitted.
    pub lost: Vec<String>,
    /// How many reloads have begun, including one that is in progress. A daemon that is still running
    /// an earlier release omits this field.
    pub reloads_started: Option<u64>,
    /// The result of the last reload. `None` if there has not been one.
    pub last_reload: Option<LastReload>,
    /// The key ID that KMS v2 Status reports. `None` if Status returns an error.
    pub key_id: Option<String>,
}

/// The `/statusz` response. `status --output json` prints it, so the fields that
/// `docs/reference/json-output.md` lists must not change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DaemonStatus {
    /// What is wrong and how to fix it, most urgent first. Empty if no problem is known.
    pub problems: Vec<Problem>,
    /// Recommended changes. Unlike `problems`, these are only advice, and do not cause calls to
    /// fail.
    pub warnings: Vec<String>,
    /// What KMS v2 Status reports to kube-apiserver: `ok`, or a description of the problem.
    pub status: String,
    /// The key ID that KMS v2 Status reports. `None` if Status returns an error.
    pub key_id: Option<String>,
    /// The version of vault-kms-proxy.
    pub version: String,
    /// The absolute path of the configuration file.
    pub file: Option<String>,
    /// The host name of this control plane node.
    pub host: String,
    pub pid: u32,
    pub uptime_seconds: u64,
    /// The number of the running generation. `None` until the first one is built.
    pub generation: Option<u64>,
    /// Whether a reload is in progress.
    pub is_reloading: bool,
    /// The result of the last reload. `None` if there has not been one.
    pub last_reload: Option<LastReload>,
    /// The time since the last scan of etcd completed on this node. `None` if none is recorded.
    pub last_scan_seconds: Option<u64>,
    /// The KEKs, in order. The first one is the primary KEK, which is used for encryption.
    pub keks: Vec<KekStatus>,
    pub clusters: Vec<ClusterStatus>,
}

/// The main problem of one component.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    /// What is wrong and how to fix it.
    pub message: String,
    /// The other findings about the same component, which are usually consequences.
    pub details: Vec<String>,
}

/// The state of a KEK.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KekStatus {
    pub name: String,
    /// The Vault cluster that holds the Transit key.
    pub cluster: String,
    /// The path of the Transit key in that cluster, including any namespace.
    #[serde(default)]
    pub path_in_vault: String,
    /// `None` until the daemon has read the Transit key.
    pub key_settings: Option<KeySettings>,
    /// The key version used for encryption. `None` if no version is usable.
    pub version: Option<u32>,
    /// The time since Vault created `version`. `None` for a key in an HSM.
    pub version_age_seconds: Option<u64>,
    /// The key ID of `version`.
    pub key_id: Option<String>,
    /// The time since this KEK last completed an encrypt and decrypt round trip. `None` if it never
    /// has, for example because it is only used for decryption.
    pub last_success_seconds: Option<u64>,
    /// What is wrong with this KEK, if anything.
    pub problem: Option<String>,
    /// Whether the KEK's tests had a result in time for this response. If not, Vault is slow, or
    /// has a problem that may not be listed yet.
    pub is_tested: bool,
    /// The state of outage protection, which uses derived *local keys* to keep working while Vault
    /// is unavailable. `None` if outage protection is disabled or has a problem.
    pub outage: Option<String>,
    /// `None` if outage protection is disabled, or does not support this type of key.
    pub protection: Option<Protection>,
    /// Whether the state key can safely be replaced. The state key encrypts the copies of the local
    /// keys that are saved on disk. Replacing the state key makes those copies unreadable, which is
    /// safe only if Vault can supply every local key again.
    pub can_replace_state_key: bool,
    /// A newer version that is waiting to become active after a rotation. `None` if the newest
    /// version is already active.
    pub next_version: Option<NextVersion>,
    /// When Vault created each version, by key ID.
    pub creation_times: BTreeMap<String, UnixSeconds>,
    /// The number of each version that Vault has lost and the operator has not retired, by key ID.
    /// A daemon that is still running an earlier release omits this field.
    #[serde(default)]
    pub lost_versions: BTreeMap<String, u32>,
    /// The key ID of each recorded version that is in an HSM, and therefore has no creation time.
    #[serde(default)]
    pub hsm_versions: Vec<String>,
}

/// A key version that is not used for encryption yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NextVersion {
    pub version: u32,
    /// The time until the version becomes active.
    pub seconds: u64,
}

/// The state of a Vault cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    pub name: String,
    /// Whether the daemon has an unexpired token for this cluster.
    pub has_token: bool,
    /// The time until the token expires if it is not renewed. `None` if the token never expires, or
    /// if the time is unknown.
    pub token_ttl_seconds: Option<u64>,
    /// Whether the token comes from `tokenFile`, and expires soon. This is not a problem, because a
    /// program such as Vault Agent may replace the file in time.
    pub token_file_expires_soon: bool,
    /// The name of the AppRole secret ID that the next login would use. `None` if it has no name, or
    /// if Vault has not confirmed it.
    pub credential: Option<String>,
    /// A caveat about the next login: why it could not be tested, or how long the AppRole secret ID
    /// remains valid. `None` if the credentials do not expire, or if the daemon does not log in.
    pub next_login: Option<String>,
    /// The endpoints, followed by any host names that cannot be resolved.
    pub endpoints: Vec<EndpointStatus>,
}

/// The state of a Vault endpoint: one IP address of a configured URL.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EndpointStatus {
    /// The URL, followed by the IP address if the host is a DNS name.
    pub name: String,
    /// The role of the Vault node, such as `active`, `standby`, `sealed` or `unknown`.
    pub role: String,
    /// The state of the circuit breaker: `closed` or `open`.
    pub circuit: String,
    /// How long the endpoint has been failing. `None` if the endpoint works.
    pub open_seconds: Option<u64>,
    /// The expected latency of the next request. `None` while the endpoint is failing, or before
    /// its first response.
    pub latency_seconds: Option<f64>,
    /// The number of requests since the endpoint was added. Health checks do not count.
    pub requests: u64,
    /// Why the last request or health check failed. `None` after a success.
    pub last_error: Option<String>,
}

// === impl RunningConfig ===

impl RunningConfig {
    /// The configuration that a reload would replace.
    pub fn current(&self) -> &RedactedConfig {
        self.configuration.as_ref().unwrap_or(&self.started_with)
    }
}

// === impl DaemonStatus ===

impl DaemonStatus {
    /// Whether every KEK [is tested](KekStatus::is_tested).
    pub fn is_tested(&self) -> bool {
        self.keks.iter().all(|kek| kek.is_tested)
    }

    /// Returns the most urgent problem that prevents the use of `kek` through Vault.
    pub fn blocker(&self, kek: &KekStatus) -> Option<ProblemKind> {
        let components = [Component::Key(kek.name.clone()), Component::Vault(kek.cluster.clone())];
        let diagnoses = self.problems.iter().map(|problem| &problem.diagnosis);
        diagnoses
            .filter(|diagnosis| components.contains(&diagnosis.component))
            .map(|diagnosis| diagnosis.kind)
            .find(|kind| kind.blocks_vault())
    }

    /// Whether the primary KEK can encrypt, through Vault or with a local key.
    pub fn can_encrypt(&self) -> bool {
        let works = |kek: &KekStatus| self.blocker(kek).is_none() || kek.has_local_key();
        self.status == "ok" && self.keks.first().is_some_and(works)
    }
}

// === impl KekStatus ===

impl KekStatus {
    /// Whether the KEK can encrypt without Vault.
    pub fn has_local_key(&self) -> bool {
        self.protection.is_some_and(|protection| protection.seconds_left.is_some())
    }
}

// === impl SharedState ===

impl SharedState {
    /// Builds the `/configz` response.
    pub(super) fn running_config(&self) -> RunningConfig {
        let (generation, diagnostics) = self.generation_and_diagnostics();
        RunningConfig {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: std::process::id(),
            file: self.file.clone(),
            flags: self.flags.clone(),
            generation: generation.as_ref().map(|generation| generation.number),
            configuration: generation.as_ref().map(|generation| generation.redacted.clone()),
            started_with: self.started_with.clone(),
            in_use: generation
                .as_ref()
                .map(|generation| generation.keks_in_use())
                .unwrap_or_default(),
            lost: generation
                .iter()
                .flat_map(|generation| &generation.keyring.keks)
                .flat_map(|kek| kek.lost_key_ids())
                .collect(),
            reloads_started: Some(diagnostics.reloads_started),
            last_reload: diagnostics.last_reload,
            key_id: generation
                .and_then(|generation| generation.keyring.peek_status().ok())
                .map(|status| status.key_id.as_str().to_owned()),
        }
    }

    /// Builds the `/statusz` response. The latest tests of the `untested` KEKs have no result.
    pub(super) fn status(&self, untested: &[KekName]) -> DaemonStatus {
        let snapshot = Snapshot::take(self);
        let findings = snapshot.health.findings;
        let last_scan = snapshot.scan.report.and_then(|report| report.last_scan);

        let notices = findings.iter().filter(|finding| finding.level == Level::Notice);
        DaemonStatus {
            problems: group_problems(&findings),

            warnings: notices.map(describe).collect(),
            status: snapshot.health.status,
            key_id: snapshot.key_id.map(|key_id| key_id.as_str().to_owned()),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            file: self.file.clone(),
            host: host_name(),
            pid: std::process::id(),
            uptime_seconds: snapshot.uptime.as_secs(),
            generation: snapshot.generation,
            is_reloading: snapshot.is_reloading,
            last_reload: snapshot.last_reload,
            last_scan_seconds: last_scan.map(|scan| node_time().since(scan.time).as_secs()),
            keks: snapshot
                .keks
                .into_iter()
                .map(|kek| kek_status(kek, &findings, untested))
                .collect(),
            clusters: snapshot.clusters.into_iter().map(cluster_status).collect(),
        }
    }
}

/// Returns the host name of this node.
pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

fn describe(finding: &Finding) -> String {
    format!("{}: {}", finding.subject, finding.text)
}

/// Returns one problem for each component that has any, most urgent first.
fn group_problems(findings: &[Finding]) -> Vec<Problem> {
    // A component's own error explains more than what other components have noticed about it.
    let mut findings: Vec<_> = problems(findings).collect();
    findings.sort_by_key(|finding| (finding.level != Level::Error, finding.diagnosis.kind));

    let mut grouped = Vec::<Problem>::new();
    for finding in findings {
        let diagnosis = finding.diagnosis.clone();
        let message = describe(finding);
        match grouped.iter_mut().find(|main| main.diagnosis.component == diagnosis.component) {
            Some(main) => main.details.push(message),
            None => grouped.push(Problem { diagnosis, message, details: Vec::new() }),
        }
    }
    grouped.sort_by_key(|problem| problem.diagnosis.kind);
    grouped
}

fn kek_status(kek: KekSnapshot, findings: &[Finding], untested: &[KekName]) -> KekStatus {
    let name = kek.settings.name.to_string();
    let finding_for = |subject| findings.iter().find(|finding| finding.subject == subject);
    let problem =
        finding_for(Subject::Kek(name.clone())).filter(|finding| finding.level != Level::Ok);
    let protection = finding_for(Subject::OutageProtection(name.clone()))
        .filter(|finding| finding.level == Level::Ok);
    let (version, key_id) = kek.active.unzip();
    KekStatus {
        name,
        cluster: kek.settings.cluster.to_string(),
        path_in_vault: kek.settings.path_in_vault(),
        key_settings: kek.key_settings,
        version,
        version_age_seconds: kek.version_age.map(|age| age.as_secs()),
        key_id: key_id.map(|key_id| key_id.as_str().to_owned()),
        last_success_seconds: kek.since_last_success.map(|elapsed| elapsed.as_secs()),
        is_tested: !untested.contains(&kek.settings.name),
        problem: problem.map(|finding| finding.text.clone()),
        outage: protection.map(|finding| finding.text.clone()),
        protection: kek.protection,
        can_replace_state_key: kek.can_replace_state_key,
        next_version: kek
            .next_version
            .map(|(version, wait)| NextVersion { version, seconds: wait.as_secs() }),
        creation_times: kek.creation_times,
        lost_versions: kek.lost_versions,
        hsm_versions: kek.hsm_versions,
    }
}

fn cluster_status(cluster: ClusterSnapshot) -> ClusterStatus {
    let ClusterSnapshot { name, token, uses_token_file, endpoints, unresolved_hosts, .. } = cluster;
    let resolved = endpoints.into_iter().map(|(name, state)| endpoint_status(&name, state));
    let unresolved = unresolved_hosts.into_iter().map(|error| EndpointStatus {
        name: error.endpoint.to_string(),
        role: Role::Unknown.to_string(),
        circuit: "open".to_owned(),
        last_error: Some(error.fault.to_string()),
        ..EndpointStatus::default()
    });
    ClusterStatus {
        name: name.to_string(),
        has_token: token.has_token(),
        token_ttl_seconds: token.lease().and_then(Lease::remaining).map(|ttl| ttl.as_secs()),
        token_file_expires_soon: uses_token_file && token.is_running_out(),
        credential: token.credential_name().map(str::to_owned),
        next_login: token.next_login.caveat(),
        endpoints: resolved.chain(unresolved).collect(),
    }
}

fn endpoint_status(name: &EndpointName, state: health::State) -> EndpointStatus {
    EndpointStatus {
        name: name.to_string(),
        role: state.role.to_string(),
        circuit: if state.is_circuit_open() { "open" } else { "closed" }.to_owned(),
        open_seconds: state.outage().map(|(duration, _)| duration.as_secs()),
        latency_seconds: state
            .cost()
            .filter(|_| state.last_error.is_none())
            .map(|cost| cost.as_secs_f64()),
        requests: state.requests,
        last_error: state.last_error.map(|error| error.to_string()),
    }
}
