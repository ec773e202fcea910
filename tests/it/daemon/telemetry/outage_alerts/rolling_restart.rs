//! A rolling restart of Vault, which includes an election.

use futures_util::future::try_join_all;
use lab::{Node, Prometheus};

use super::setup::{IdleNode, Pace, Server, Vault, label_values, start_prometheus};
use crate::daemon::telemetry::incidents::ALERTS;

/// Raft's default `performance_multiplier`. The lab normally shortens elections.
const DEFAULT_MULTIPLIER: u32 = 5;

pub(super) async fn expect_no_alert(pace: Pace) -> lab::Result {
    try_join_all(Server::ALL.map(|server| restart_each_node(server, pace))).await.map(drop)
}

async fn restart_each_node(server: Server, pace: Pace) -> lab::Result {
    let builder = match pace {
        Pace::Quick => server.cluster(),
        Pace::Production => server.cluster().performance_multiplier(DEFAULT_MULTIPLIER),
    };
    let vault = Vault::start(builder).await?;
    let node = IdleNode::start(&vault, &vault.cluster.addresses(), pace).await?;
    // The delays of the rules are what keeps a restart quiet, so they are never shortened.
    // Prometheus scrapes every second, so that it sees even a brief problem.
    let prometheus = start_prometheus(ALERTS, Pace::Quick, [&node]).await?;
    node.wait_for_series(&prometheus, "up == 1").await?;

    for vault_node in vault.cluster.nodes() {
        vault_node.terminate().await?;
        if pace == Pace::Production {
            node.wait_for_series(&prometheus, &endpoint_alert(vault_node)).await?;
        }
        vault.cluster.heal().await?;
    }
    wait_until_settled(&node, &prometheus).await?;

    let fired = r#"last_over_time(ALERTS{alertstate="firing"}[1h])"#;
    let alerts = label_values(&prometheus, fired, "alertname").await?;
    assert!(alerts.is_empty(), "{server:?}: {alerts:?} fired:\n{}", node.daemon.log());
    let reported = "last_over_time(vault_kms_proxy_problem[1h])";
    let kinds = label_values(&prometheus, reported, "kind").await?;
    println!("A rolling restart of {server:?} fired no alert. The daemon reported {kinds:?}.");
    Ok(())
}

/// Returns a query for a pending or firing alert about this Vault node.
fn endpoint_alert(vault_node: &Node) -> String {
    format!(r#"ALERTS{{kind="endpoint_down", component="endpoint {}"}}"#, vault_node.address())
}

/// Waits until the daemon has read its key again and no alert is pending, so that none can fire
/// after the test has ended.
async fn wait_until_settled(node: &IdleNode, prometheus: &Prometheus) -> lab::Result {
    let metric = "vault_kms_proxy_kek_metadata_reads_total";
    let labels = r#"result="ok""#;
    let reads = node.daemon.metric(metric, labels).await?;
    node.wait_for_series(prometheus, &format!("{metric}{{{labels}}} > {reads}")).await?;
    node.wait_until_healthy().await?;
    node.wait_for_series(prometheus, r#"absent(ALERTS{alertstate="pending"})"#).await
}
