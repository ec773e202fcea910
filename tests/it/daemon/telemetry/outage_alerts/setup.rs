//! The Vault clusters, daemons and Prometheus that the scenarios use.

use std::collections::BTreeSet;
use std::time::Duration;

use lab::{
    AppRole, Cluster, ClusterBuilder, Config, Daemon, Kms, Prometheus, RELOAD_SUCCEEDED,
    WAIT_TIMEOUT, fail, install, policy_for,
};
use serde_json::json;
use tempfile::{NamedTempFile, TempDir};
use tokio::time::{Instant, interval, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::support::problem_kinds;
use crate::{DAEMON, replace};

/// The name of the Transit key, and of the AppRole and its policy.
pub(super) const KEY: &str = "prod-1";

/// Dozens of waits run at once, so they poll less often than [`lab::eventually`] does.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a scenario uses shortened intervals, or the defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    Quick,
    Production,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Server {
    OpenBao,
    Vault,
}

/// A cluster with a Transit key, and an AppRole that may use it.
pub(super) struct Vault {
    pub(super) cluster: Cluster,
    pub(super) role: AppRole,
}

/// A control plane node: a daemon with outage protection, and a client that only calls Status.
pub(super) struct IdleNode {
    pub(super) daemon: Daemon,
    config: Config,
    pace: Pace,
    _client: AbortOnDropHandle<()>,
    _directory: TempDir,
}

/// Starts a Prometheus that scrapes `nodes` at the interval of `pace`, and evaluates `rules`.
pub(super) async fn start_prometheus(
    rules: &str,
    pace: Pace,
    nodes: impl IntoIterator<Item = &IdleNode>,
) -> lab::Result<Prometheus> {
    let rule_file = NamedTempFile::new()?;
    std::fs::write(&rule_file, rules)?;
    let mut jobs = Vec::new();
    for node in nodes {
        let address = node.daemon.admin_url().await?.replace("http://", "");
        jobs.push(json!({ "job_name": node.job(), "static_configs": [{ "targets": [address] }] }));
    }
    let interval = format!("{}s", pace.interval().as_secs());
    let config = json!({
        "global": { "scrape_interval": interval },
        "rule_files": [rule_file.path()],
        "scrape_configs": jobs,
    });
    Prometheus::start(&config.to_string()).await
}

/// Returns the values of `label` in the result of `query`.
pub(super) async fn label_values(
    prometheus: &Prometheus,
    query: &str,
    label: &str,
) -> lab::Result<BTreeSet<String>> {
    let result = prometheus.query(query).await?;
    let values = result.iter().filter_map(|series| series["metric"][label].as_str());
    Ok(values.map(str::to_owned).collect())
}

async fn call_status(kms: Kms, period: Duration) {
    let mut ticks = interval(period);
    loop {
        ticks.tick().await;
        // Like kube-apiserver, keep calling after a failure.
        let _ = kms.v2().status().await;
    }
}

impl Pace {
    /// By default, Prometheus, kube-apiserver and the daemon all poll once a minute.
    fn interval(self) -> Duration {
        match self {
            Self::Quick => Duration::from_secs(1),
            Self::Production => Duration::from_secs(60),
        }
    }

    /// Only a failing test waits this long.
    fn timeout(self) -> Duration {
        match self {
            Self::Quick => 2 * WAIT_TIMEOUT,
            Self::Production => 7 * WAIT_TIMEOUT,
        }
    }
}

impl Server {
    pub(super) const ALL: [Self; 2] = [Self::OpenBao, Self::Vault];

    pub(super) fn cluster(self) -> ClusterBuilder {
        match self {
            Self::OpenBao => Cluster::builder().program(install::openbao),
            Self::Vault => Cluster::builder().hashicorp_vault(),
        }
    }
}

impl Vault {
    pub(super) async fn start(builder: ClusterBuilder) -> lab::Result<Self> {
        let cluster = builder.start().await?;
        let hmac_rule = format!("path \"transit/hmac/{KEY}\" {{ capabilities = [\"update\"] }}\n");
        cluster.admin().write_policy(KEY, &(policy_for(&[KEY]) + &hmac_rule)).await?;
        let options =
            json!({ "token_policies": [KEY], "token_no_default_policy": true, "token_ttl": "1h" });
        let role = cluster.admin().create_approle(KEY, options).await?;
        cluster.create_keys(&[KEY]).await?;
        Ok(Self { cluster, role })
    }
}

impl IdleNode {
    /// Starts a daemon that reaches `vault` at `addresses`, and waits until it has a local key.
    pub(super) async fn start(
        vault: &Vault,
        addresses: &[String],
        pace: Pace,
    ) -> lab::Result<Self> {
        // The daemon warns about a state directory in memory, which `/tmp` may be.
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
        let file = |name: &str| directory.path().join(name);
        replace(&file("secret-id"), &vault.role.secret_id)?;
        replace(&file("state-key"), &"a".repeat(32))?;

        let mut outage = json!({ "enabled": true, "stateKeyFile": file("state-key") });
        let mut config = Config::new()
            .keys(&[KEY])
            .addresses(addresses)
            .with("vaultCACert", json!(vault.cluster.ca_file()))
            .with("roleID", vault.role.role_id.as_str())
            .with("secretIDFile", json!(file("secret-id")))
            .with("stateDir", json!(file("state")))
            .with("admin", json!({ "listen": "127.0.0.1:0" }));
        if pace == Pace::Quick {
            outage["testInterval"] = json!("1s");
            config = config.with("rotation", json!({ "refresh": "1s", "activationDelay": "2s" }));
        }
        config = config.with("outage", outage);

        let daemon = Daemon::start(DAEMON, &config).await?;
        daemon.wait_readyz("ready, with the local keys of v1; survives", WAIT_TIMEOUT).await?;
        let client = tokio::spawn(call_status(daemon.kms(), pace.interval()));
        Ok(Self {
            daemon,
            config,
            pace,
            _client: AbortOnDropHandle::new(client),
            _directory: directory,
        })
    }

    /// The `job` label. The nodes have different keys, so each needs a job of its own.
    pub(super) fn job(&self) -> String {
        format!("vault-kms-proxy-{}", self.daemon.pid())
    }

    /// Polls until `condition` holds. An error means "not yet".
    pub(super) async fn wait_until(
        &self,
        what: &str,
        condition: impl AsyncFn() -> lab::Result<bool>,
    ) -> lab::Result {
        let deadline = Instant::now() + self.pace.timeout();
        loop {
            let result = condition().await;
            if matches!(result, Ok(true)) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let problems = problem_kinds(&self.daemon.metrics().await?);
                let (_, health) = self.daemon.admin_get("/readyz").await?;
                let log = self.daemon.log();
                fail!(
                    "{what}: timed out with {result:?} and the problems {problems:?}\n{health}{log}"
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the PromQL `query` has a result.
    pub(super) async fn wait_for_series(
        &self,
        prometheus: &Prometheus,
        query: &str,
    ) -> lab::Result {
        self.wait_until(query, async || Ok(!prometheus.query(query).await?.is_empty())).await
    }

    pub(super) async fn wait_until_healthy(&self) -> lab::Result {
        let is_healthy = async || Ok(problem_kinds(&self.daemon.metrics().await?).is_empty());
        self.wait_until("the daemon has no problem", is_healthy).await
    }

    /// Lowers `outage.maxAge` to its minimum, which is twice `outage.testInterval`.
    pub(super) async fn shorten_max_age(&self) -> lab::Result {
        let mut outage = self.config.get("outage").cloned().unwrap_or_default();
        outage["maxAge"] = json!(format!("{}s", 2 * self.pace.interval().as_secs()));
        let config = self.config.clone().with("outage", outage);
        self.daemon.reload(config, RELOAD_SUCCEEDED).await.map(drop)
    }

    /// Whether a second daemon can encrypt. As after a reboot, it has no token and no local key.
    pub(super) async fn would_work_after_a_reboot(&self) -> lab::Result<bool> {
        let rebooted = Daemon::start(DAEMON, self.config.clone().without("stateDir")).await?;
        let kms = rebooted.kms().with_apiserver_deadline();
        Ok(kms.v2().encrypt(&[7; 32], "uid").await.is_ok())
    }
}
