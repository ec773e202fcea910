//! The faults after which a rebooted node could not work. Each has its own Vault cluster, so that
//! all of them can wait for their alerts at the same time.

use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use lab::{
    Authority, Context as _, FaultProxy, Prometheus, ReverseProxy, WAIT_TIMEOUT, eventually, fail,
    sum_metric,
};
use serde_json::json;
use tokio::time::Instant;

use super::setup::{IdleNode, KEY, Pace, Server, Vault, label_values, start_prometheus};
use crate::daemon::telemetry::incidents::{ALERTS, quick_alerts};
use crate::support::problem_kinds;

const CANNOT_USE_VAULT: &str = r#"alertname="VaultKmsProxyCannotUseVault""#;
const KEY_LOST: &str = r#"alertname="VaultKmsProxyKeyLost""#;
const VAULT_REPLACED: &str = r#"alertname="VaultKmsProxyKeyAtRisk", kind="vault_replaced""#;
const LOCAL_KEY_KEPT: &str = r#"alertname="VaultKmsProxyKeyAtRisk", kind="local_key_kept""#;

/// How many clusters start at once. More would starve the running ones, and cause elections.
const CONCURRENT_STARTS: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    QuorumLostStandbySurvives,
    QuorumLostLeaderSurvives,
    QuorumLostOthersSealed,
    Sealed,
    Killed,
    Frozen,
    Blackholed,
    UntrustedCertificate,
    AuditDiskFull,
    PolicyDeleted,
    CredentialsRevoked,
    RateLimited,
    KeyDeleted,
    MountMoved,
    RebuiltUninitialized,
    RebuiltInitialized,
}

/// A Vault cluster that will have a fault, and the nodes that use it.
struct Scene {
    server: Server,
    fault: Fault,
    /// Each node, after a description of its `addr`.
    nodes: Vec<(&'static str, IdleNode)>,
    vault: Vault,
    /// The address of the Vault node that is still running after a loss of quorum.
    survivor: String,
    /// Only the faults that affect connections have this proxy in `addr`.
    proxy: FaultProxy,
    _load_balancer: Option<ReverseProxy>,
}

/// Injects every fault, waits for its alerts, and prints how many minutes it took
/// `VaultKmsProxyCannotUseVault` to fire.
pub(super) async fn expect_alerts(pace: Pace) -> lab::Result {
    let cases = Fault::ALL
        .into_iter()
        .flat_map(|fault| fault.servers(pace).iter().map(move |server| (*server, fault)));
    let starts = stream::iter(cases).map(|(server, fault)| Scene::start(server, fault, pace));
    let scenes: Vec<_> = starts.buffered(CONCURRENT_STARTS).try_collect().await?;

    let rules = match pace {
        Pace::Quick => quick_alerts(),
        Pace::Production => ALERTS.to_owned(),
    };
    let nodes = scenes.iter().flat_map(|scene| &scene.nodes).map(|(_, node)| node);
    let prometheus = start_prometheus(&rules, pace, nodes).await?;
    let results = join_all(scenes.iter().map(|scene| scene.run(&prometheus))).await;

    println!(
        "| Fault | Server | Addresses | Minutes from the fault | From the first failed request | Problems |"
    );
    println!("|---|---|---|---|---|---|");
    let mut failures = Vec::new();
    for (scene, result) in scenes.iter().zip(results) {
        match result {
            Ok(rows) => println!("{}", rows.join("\n")),
            Err(error) => {
                failures.push(format!("{:?} on {:?}: {error}", scene.fault, scene.server))
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

/// Waits until an alert with these `labels` fires for `node`, and returns the time.
async fn wait_for_alert(
    prometheus: &Prometheus,
    node: &IdleNode,
    labels: &str,
) -> lab::Result<Instant> {
    let query = format!(r#"ALERTS{{alertstate="firing", job="{}", {labels}}}"#, node.job());
    node.wait_for_series(prometheus, &query).await?;
    Ok(Instant::now())
}

/// Returns a number that grows when a request to Vault fails. It includes the failed reads of the
/// key, because a request that is abandoned at its deadline has no outcome.
async fn count_failures(node: &IdleNode) -> lab::Result<f64> {
    let metrics = node.daemon.metrics().await?;
    let all_except =
        |name, labels| sum_metric(&metrics, name, "") - sum_metric(&metrics, name, labels);
    let requests =
        all_except("vault_kms_proxy_vault_request_duration_seconds_count", r#"outcome="answer""#);
    let reads = all_except("vault_kms_proxy_kek_metadata_reads_total", r#"result="ok""#);
    Ok(requests + reads)
}

/// Waits until [`count_failures`] exceeds `before`, and returns the time. A failed health check is
/// not counted there, so a reported problem also ends the wait.
async fn wait_for_failure(node: &IdleNode, before: f64) -> lab::Result<Instant> {
    node.wait_until("a request to Vault fails", async || {
        let has_problem = !problem_kinds(&node.daemon.metrics().await?).is_empty();
        Ok(has_problem || count_failures(node).await? > before)
    })
    .await?;
    Ok(Instant::now())
}

impl Fault {
    const ALL: [Self; 16] = [
        Self::QuorumLostStandbySurvives,
        Self::QuorumLostLeaderSurvives,
        Self::QuorumLostOthersSealed,
        Self::Sealed,
        Self::Killed,
        Self::Frozen,
        Self::Blackholed,
        Self::UntrustedCertificate,
        Self::AuditDiskFull,
        Self::PolicyDeleted,
        Self::CredentialsRevoked,
        Self::RateLimited,
        Self::KeyDeleted,
        Self::MountMoved,
        Self::RebuiltUninitialized,
        Self::RebuiltInitialized,
    ];

    /// To save time, the quick form uses both servers only where they behave differently.
    fn servers(self, pace: Pace) -> &'static [Server] {
        if pace == Pace::Production || self.is_loss_of_quorum() {
            &Server::ALL
        } else {
            &[Server::OpenBao]
        }
    }

    fn spares_a_standby(self) -> bool {
        matches!(self, Self::QuorumLostStandbySurvives | Self::QuorumLostOthersSealed)
    }

    fn is_loss_of_quorum(self) -> bool {
        matches!(
            self,
            Self::QuorumLostStandbySurvives
                | Self::QuorumLostLeaderSurvives
                | Self::QuorumLostOthersSealed
        )
    }
}

impl Scene {
    async fn start(server: Server, fault: Fault, pace: Pace) -> lab::Result<Self> {
        let size = if fault.is_loss_of_quorum() { 3 } else { 1 };
        let vault = Vault::start(server.cluster().nodes(size)).await?;
        let survivor = match fault {
            _ if fault.spares_a_standby() => vault.cluster.standby().await?.address().to_owned(),
            _ => vault.cluster.leader().await?.address().to_owned(),
        };
        let proxy = FaultProxy::start(&survivor).await?;
        let addresses = match fault {
            Fault::Blackholed | Fault::UntrustedCertificate => vec![proxy.https()],
            _ => vault.cluster.addresses(),
        };

        let mut nodes = vec![("all", IdleNode::start(&vault, &addresses, pace).await?)];
        let mut load_balancer = None;
        if fault == Fault::QuorumLostOthersSealed {
            let nginx = load_balancer.insert(ReverseProxy::nginx_round_robin(&addresses).await?);
            nodes.push(("nginx", IdleNode::start(&vault, &[nginx.address()], pace).await?));
        } else if fault.is_loss_of_quorum() {
            let only_survivor = std::slice::from_ref(&survivor);
            nodes.push(("survivor", IdleNode::start(&vault, only_survivor, pace).await?));
        }
        Ok(Self { server, fault, nodes, vault, survivor, proxy, _load_balancer: load_balancer })
    }

    /// Injects the fault, and returns a row of the table for each node.
    async fn run(&self, prometheus: &Prometheus) -> lab::Result<Vec<String>> {
        self.restore_role_of_survivor().await?;
        let mut observers = Vec::new();
        for (addresses, node) in &self.nodes {
            node.wait_until_healthy().await?;
            let failures_before = count_failures(node).await?;
            observers.push(self.observe(prometheus, addresses, node, failures_before));
        }
        let (rows, ()) = tokio::try_join!(try_join_all(observers), async {
            self.inject().await.context("cannot inject the fault")?;
            self.expect_key_alerts(prometheus).await
        })?;

        // The alert may have fired before the injection was complete. It must still fire now.
        for (_, node) in &self.nodes {
            if node.would_work_after_a_reboot().await? {
                fail!("the fault would not stop a rebooted node");
            }
            wait_for_alert(prometheus, node, CANNOT_USE_VAULT).await?;
        }
        Ok(rows)
    }

    /// On a busy machine, there may have been an election since the survivor was chosen.
    async fn restore_role_of_survivor(&self) -> lab::Result {
        let should_lead = !self.fault.spares_a_standby();
        eventually("the survivor has its role", 2 * WAIT_TIMEOUT, || async {
            let leader = self.vault.cluster.leader().await?;
            let does_lead = leader.address() == self.survivor;
            if does_lead == should_lead {
                return Ok(Some(()));
            }
            leader.step_down().await?;
            Ok(None)
        })
        .await
    }

    async fn inject(&self) -> lab::Result {
        let cluster = &self.vault.cluster;
        let admin = cluster.admin();
        let vault_node = cluster.node(0);
        let others = || cluster.nodes().iter().filter(|node| node.address() != self.survivor);
        match self.fault {
            Fault::QuorumLostStandbySurvives | Fault::QuorumLostLeaderSurvives => {
                others().for_each(lab::Node::kill);
            }
            Fault::QuorumLostOthersSealed => {
                others().for_each(lab::Node::kill);
                try_join_all(others().map(lab::Node::start_sealed)).await?;
            }
            Fault::Sealed => vault_node.seal().await?,
            Fault::Killed => vault_node.kill(),
            Fault::Frozen => vault_node.freeze()?,
            Fault::Blackholed => self.proxy.blackhole(),
            Fault::UntrustedCertificate => {
                cluster.replace_certificate_of(vault_node, &Authority::new("other")?).await?;
                // Requests keep working on the connections that are already open.
                self.proxy.reset().await?;
                self.proxy.heal().await?;
            }
            Fault::AuditDiskFull => vault_node.fill_audit_disk().await?,
            Fault::PolicyDeleted => admin.delete_policy(KEY).await?,
            Fault::CredentialsRevoked => {
                admin.destroy_secret_id(KEY, &self.vault.role.secret_id).await?;
                admin.revoke_prefix("auth/approle/login").await?;
            }
            Fault::RateLimited => {
                admin.set_rate_limit("kms", json!({ "rate": 1.0, "interval": "1h" })).await?;
            }
            Fault::KeyDeleted => admin.delete_key(KEY).await?,
            Fault::MountMoved => admin.move_mount("elsewhere").await?,
            Fault::RebuiltUninitialized => vault_node.erase_storage().await?,
            Fault::RebuiltInitialized => {
                vault_node.erase_storage().await?;
                vault_node.initialize().await?;
            }
        }
        Ok(())
    }

    /// Measures the time until `VaultKmsProxyCannotUseVault` fires, and returns a row of the table.
    async fn observe(
        &self,
        prometheus: &Prometheus,
        addresses: &str,
        node: &IdleNode,
        failures_before: f64,
    ) -> lab::Result<String> {
        let injected = Instant::now();
        let failed = wait_for_failure(node, failures_before).await.context(addresses)?;
        let fired = wait_for_alert(prometheus, node, CANNOT_USE_VAULT).await.context(addresses)?;

        let reported =
            format!(r#"last_over_time(vault_kms_proxy_problem{{job="{}"}}[1h])"#, node.job());
        let kinds = Vec::from_iter(label_values(prometheus, &reported, "kind").await?);
        let minutes_since = |start: Instant| (fired - start).as_secs_f64() / 60.0;
        Ok(format!(
            "| {:?} | {:?} | {addresses} | {:.1} | {:.1} | {} |",
            self.fault,
            self.server,
            minutes_since(injected),
            minutes_since(failed),
            kinds.join(", "),
        ))
    }

    /// Waits for the critical alerts of a fault that loses the key.
    async fn expect_key_alerts(&self, prometheus: &Prometheus) -> lab::Result {
        let (_, node) = &self.nodes[0];
        match self.fault {
            Fault::KeyDeleted | Fault::MountMoved => {
                wait_for_alert(prometheus, node, KEY_LOST).await?;
            }
            Fault::RebuiltUninitialized | Fault::RebuiltInitialized => {
                // A local key that expires before the daemon has seen the new Vault is erased.
                node.wait_until("the daemon reports vault_replaced", async || {
                    Ok(problem_kinds(&node.daemon.metrics().await?).contains("vault_replaced"))
                })
                .await?;
                node.shorten_max_age().await?;
                wait_for_alert(prometheus, node, VAULT_REPLACED).await?;
                wait_for_alert(prometheus, node, LOCAL_KEY_KEPT).await?;
            }
            _ => {}
        }
        Ok(())
    }
}
