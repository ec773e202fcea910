//! The environment of a row: the nodes, the fault proxies and the daemon.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::{KEY, Phases, Route, Row, Setup, Victim};
use crate::{
    Admin, Callers, Cluster, Config, Context, Daemon, FaultProxy, Filter, Gateway, Node, Result,
    WAIT_TIMEOUT, policy_for,
};

/// The metric that counts requests to Vault by endpoint and outcome.
const REQUESTS: &str = "vault_kms_proxy_vault_request_duration_seconds_count";

/// How many times to start the daemon in an attempt to make it use the victim node.
const MAX_DAEMON_STARTS: usize = 5;

/// A node counts as used if it gets this share of the requests.
const IN_USE_SHARE: f64 = 0.2;

/// The environment of a row, passed to each of its steps.
#[derive(Debug)]
pub struct Stage {
    setup: Arc<Setup>,
    phases: Phases,
    proxies: Vec<FaultProxy>,
    gateways: Vec<Gateway>,
    config: Config,
    daemon: Option<Daemon>,
    victim: Option<usize>,
}

/// Requests to Vault, from the daemon's metrics.
#[derive(Debug, Clone, Copy)]
pub(super) struct VaultRequests {
    requests: f64,
    calls: f64,
    /// Requests to the faulty node that got no response.
    failed: f64,
    /// Hedged requests.
    hedges: f64,
}

// === impl Stage ===

impl Stage {
    /// Repairs all nodes and starts a daemon that uses the row's victim.
    pub(super) async fn prepare(row: &Row, setup: &Arc<Setup>, phases: Phases) -> Result<Self> {
        setup.cluster.heal().await?;
        setup.cluster.serve_on_standbys(row.standbys_serve).await?;
        let config = setup.cluster.config(&[KEY]).await?;
        let mut stage = Self {
            setup: Arc::clone(setup),
            phases,
            proxies: Vec::new(),
            gateways: Vec::new(),
            config,
            daemon: None,
            victim: None,
        };
        let nodes = setup.cluster.addresses();
        let ca = setup.cluster.ca();
        match row.route {
            Route::Direct => {}
            Route::Proxied => {
                for address in &nodes {
                    stage.proxies.push(FaultProxy::start(address).await?);
                }
            }
            Route::LoadBalancer => stage.gateways.push(Gateway::start(&nodes, ca).await?),
            Route::TcpLoadBalancer(addresses) => {
                let leader = setup.cluster.leader().await?.address();
                for _ in 0..addresses {
                    stage.proxies.push(FaultProxy::start(leader).await?);
                }
            }
            Route::NoHealth => {
                for node in nodes {
                    let gateway = Gateway::start(&[node], ca).await?;
                    gateway.set(Filter::NoHealth);
                    stage.gateways.push(gateway);
                }
            }
        }
        for _ in 0..MAX_DAEMON_STARTS {
            if stage.start_daemon(row).await? {
                break;
            }
        }
        if row.has_silent_connections() {
            stage.fill_connection_pools().await?;
        }
        Ok(stage)
    }

    /// Makes the daemon open more connections than the row's callers need, with a burst of calls
    /// whose responses are delayed.
    async fn fill_connection_pools(&self) -> Result {
        for proxy in &self.proxies {
            proxy.delay(Duration::from_millis(100));
        }
        let callers = Callers::start(&self.daemon()?.kms(), 64, &[]);
        callers.wait_for_successes(400, WAIT_TIMEOUT).await?;
        callers.expect_no_failure().await?;
        self.heal().await
    }

    /// Starts the daemon; returns whether it uses the victim.
    async fn start_daemon(&mut self, row: &Row) -> Result<bool> {
        let wanted = self.wanted(row.victim).await?;
        let mut addresses = self.addresses();
        addresses.rotate_left(wanted.unwrap_or_default());
        let config = self.config.clone().addresses(&addresses);
        let daemon = Daemon::start(&self.setup.binary, config).await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        self.daemon = Some(daemon);
        if row.victim == Victim::Nobody {
            return Ok(true);
        }
        let shares = self.shares().await?;
        let busiest = (0..shares.len()).max_by(|a, b| shares[*a].total_cmp(&shares[*b]));
        let victim = wanted.or(busiest).context("the cluster has no nodes")?;
        self.victim = Some(victim);
        Ok(shares[victim] >= IN_USE_SHARE)
    }

    async fn wanted(&self, victim: Victim) -> Result<Option<usize>> {
        let cluster = self.cluster();
        let node = match victim {
            Victim::Nobody | Victim::InUse => return Ok(None),
            Victim::Leader => cluster.leader().await?,
            Victim::Standby => cluster.standby().await?,
        };
        Ok(cluster.nodes().iter().position(|other| other.name() == node.name()))
    }

    /// The share of requests that the daemon sends to each address under load.
    async fn shares(&self) -> Result<Vec<f64>> {
        let callers = Callers::start(&self.daemon()?.kms(), super::CALLERS, &[]);
        callers.wait_for_successes(40, WAIT_TIMEOUT).await?;
        let before = self.attempts().await?;
        callers.wait_for_successes(80, WAIT_TIMEOUT).await?;
        let after = self.attempts().await?;
        callers.finish().await;
        let more = std::iter::zip(&after, &before).map(|(after, before)| after - before);
        let more: Vec<f64> = more.collect();
        let all = more.iter().sum::<f64>().max(1.0);
        Ok(more.iter().map(|attempts| attempts / all).collect())
    }

    async fn attempts(&self) -> Result<Vec<f64>> {
        let mut counts = Vec::new();
        for address in self.addresses() {
            counts.push(self.daemon()?.metric(REQUESTS, &label_of(&address)).await?);
        }
        Ok(counts)
    }

    /// The addresses in the daemon's configuration, in the order of the nodes.
    pub(super) fn addresses(&self) -> Vec<String> {
        let proxies = self.proxies.iter().map(FaultProxy::https);
        let mut addresses: Vec<_> =
            proxies.chain(self.gateways.iter().map(Gateway::address)).collect();
        if addresses.is_empty() {
            addresses = self.cluster().addresses();
        }
        addresses
    }

    /// An API client for each address of the daemon's configuration.
    pub(super) fn admins(&self) -> Vec<Admin> {
        let addresses = self.addresses();
        addresses.iter().map(|address| self.cluster().admin().at(address)).collect()
    }

    /// The Vault cluster.
    pub fn cluster(&self) -> &Cluster {
        &self.setup.cluster
    }

    /// The daemon under test.
    pub fn daemon(&self) -> Result<&Daemon> {
        self.daemon.as_ref().context("the daemon has not been started")
    }

    /// The durations of the row's phases.
    pub fn phases(&self) -> Phases {
        self.phases
    }

    /// The node into which the fault is injected.
    pub fn victim(&self) -> Result<&Node> {
        Ok(self.cluster().node(self.victim.context("the row has no victim")?))
    }

    /// The proxy in front of the node into which the fault is injected.
    pub fn proxy(&self) -> Result<&FaultProxy> {
        let victim = self.victim.context("the row has no victim")?;
        self.proxies.get(victim).context("the daemon connects directly to the nodes")
    }

    /// The proxies, in the order of the nodes.
    pub fn proxies(&self) -> &[FaultProxy] {
        &self.proxies
    }

    /// Removes all network faults and repairs all nodes.
    pub async fn heal(&self) -> Result {
        for proxy in &self.proxies {
            proxy.heal().await?;
        }
        self.cluster().heal().await
    }

    /// Changes the daemon's policy so that Vault rejects batches.
    pub async fn reject_batches(&self) -> Result {
        let file = self.config.get("secretIDFile").and_then(|file| file.as_str());
        let role = file.and_then(|file| std::path::Path::new(file).file_stem());
        let role = role.and_then(|role| role.to_str()).context("the daemon has no role")?;
        let mut policy = policy_for(&[KEY]);
        for (verb, fields) in [
            ("encrypt", "\"plaintext\" = [], \"key_version\" = []"),
            ("decrypt", "\"ciphertext\" = []"),
        ] {
            let rule = format!("path \"transit/{verb}/{KEY}\" {{ capabilities = [\"update\"] }}");
            let limits = format!("allowed_parameters = {{ {fields} }} }}");
            policy = policy.replace(&rule, &rule.replace('}', &limits));
        }
        self.cluster().admin().write_policy(role, &policy).await
    }

    // --- trusted authorities

    fn ca_file(&self) -> Result<PathBuf> {
        Ok(self.daemon()?.directory().join("trusted.pem"))
    }

    /// The certificates that [`Stage::trust`] configured last.
    pub fn trusted(&self) -> Result<String> {
        Ok(std::fs::read_to_string(self.ca_file()?)?)
    }

    /// Reloads the daemon with these authorities as `vaultCACert`.
    pub async fn trust(&self, authorities: &str) -> Result {
        let daemon = self.daemon()?;
        let file = self.ca_file()?;
        crate::tls::replace_file(&file, authorities)?;
        let mark = daemon.log_mark();
        let config = self.config.clone().addresses(&self.addresses());
        daemon.write_config(config.with("vaultCACert", file.display().to_string()))?;
        daemon.sighup()?;
        daemon.wait_for_log_after(mark, "Reloaded; the new", WAIT_TIMEOUT).await.map(drop)
    }

    // --- requests to Vault

    pub(super) async fn vault_requests(&self) -> Result<VaultRequests> {
        let daemon = self.daemon()?;
        let metrics = daemon.metrics().await?;
        let sum = |name: &str, labels: &str| crate::daemon::sum_metric(&metrics, name, labels);
        let mut failed = 0.0;
        if let Some(victim) = self.victim {
            let address = &self.addresses()[victim];
            failed += sum(REQUESTS, &label_of(address));
            for reason in ["first", "retry", "hedge"] {
                let labels =
                    format!("endpoint=\"{address}\",outcome=\"answer\",reason=\"{reason}\"");
                failed -= sum(REQUESTS, &labels);
            }
        }
        Ok(VaultRequests {
            requests: sum(REQUESTS, ""),
            calls: sum(REQUESTS, "reason=\"first\""),
            failed,
            hedges: sum(REQUESTS, "reason=\"hedge\""),
        })
    }
}

/// The end of the `endpoint` label for `address`: the port and the closing quote.
fn label_of(address: &str) -> String {
    let port = address.rsplit(':').next().unwrap_or_default();
    format!(":{port}\"")
}

// === impl VaultRequests ===

impl VaultRequests {
    /// Vault requests since `before`.
    pub(super) fn since(&self, before: &Self) -> f64 {
        self.requests - before.requests
    }

    /// Vault requests per call since `before`.
    pub(super) fn per_call(&self, before: &Self) -> f64 {
        (self.requests - before.requests) / (self.calls - before.calls).max(1.0)
    }

    /// Whether any request was affected by the fault since `before`. If not, the row proves
    /// nothing.
    pub(super) fn had_effect(&self, row: &Row, before: &Self) -> bool {
        let hangs = row.hanging > 0 || row.has_silent_connections();
        self.failed > before.failed || hangs && self.hedges > before.hedges
    }
}
