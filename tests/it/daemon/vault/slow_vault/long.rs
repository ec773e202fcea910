//! Measures the times in `docs/reference/fault-tests.md`, with default settings. Run with
//! `--nocapture` to see them.

use std::time::Duration;

use futures_util::future::join_all;
use lab::{Cluster, Daemon, FaultProxy, Filter, Gateway, WAIT_TIMEOUT};
use tokio::time::Instant;

use super::{StoppedNode, TARGET, wait_until_calls_work};
use crate::DAEMON;

#[tokio::test]
#[ignore = "takes minutes"]
async fn calls_work_within_three_minutes() -> lab::Result {
    let start = async |milliseconds| {
        let delay = Duration::from_millis(milliseconds);
        let node = StoppedNode::new().await?;
        node.proxy.slow_down(delay, delay);
        let started_at = Instant::now();
        let daemon = node.boot().await?;
        let result = wait_until_calls_work(&daemon, TARGET).await;
        let outcome = if result.is_ok() { "work" } else { "still fail" };
        let elapsed = started_at.elapsed();
        println!("{delay:?} per request and per connection: calls {outcome} after {elapsed:.1?}");
        result
    };
    join_all([100, 1_000, 3_000, 10_000].map(start)).await.into_iter().collect()
}

/// Only requests show this slowness, and the first late ones are ended.
#[tokio::test]
#[ignore = "takes minutes"]
async fn a_start_succeeds_with_a_cluster_whose_health_checks_are_fast() -> lab::Result {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&["kube"]).await?;
    let mut gateways = Vec::new();
    for node in cluster.addresses() {
        let gateway = Gateway::start(&[node], cluster.ca()).await?;
        gateway.set(Filter::Slow(Duration::from_secs(6)));
        gateways.push(gateway);
    }
    let addresses: Vec<_> = gateways.iter().map(Gateway::address).collect();
    let config = cluster.config_with_outage_protection(&["kube"]).await?.addresses(&addresses);

    let started_at = Instant::now();
    let daemon = Daemon::start(DAEMON, config).await?;
    wait_until_calls_work(&daemon, TARGET).await?;
    println!("With fast health checks, calls work after {:.1?}", started_at.elapsed());
    Ok(())
}

#[tokio::test]
#[ignore = "takes minutes"]
async fn a_frozen_vault_is_reported() -> lab::Result {
    let node = StoppedNode::new().await?;
    let daemon = node.boot().await?;
    wait_until_calls_work(&daemon, WAIT_TIMEOUT).await?;

    node.vault.freeze()?;
    let frozen_at = Instant::now();
    daemon.wait_readyz("no endpoint can serve requests", WAIT_TIMEOUT).await?;
    println!("A frozen Vault is reported after {:.1?}", frozen_at.elapsed());

    daemon.stop().await?;
    let started_at = Instant::now();
    let daemon = node.boot().await?;
    daemon.wait_readyz("no endpoint can serve requests", WAIT_TIMEOUT).await?;
    println!("After a start, a frozen Vault is reported after {:.1?}", started_at.elapsed());

    node.vault.resume()?;
    let resumed_at = Instant::now();
    wait_until_calls_work(&daemon, WAIT_TIMEOUT).await?;
    println!("After Vault has resumed, calls work after {:.1?}", resumed_at.elapsed());
    assert!(!daemon.log().contains("slow"), "{}", daemon.log());
    Ok(())
}

#[tokio::test]
#[ignore = "takes minutes"]
async fn a_start_succeeds_with_a_frozen_first_address() -> lab::Result {
    let node = StoppedNode::new().await?;
    let frozen = FaultProxy::start(node.vault.address()).await?;
    frozen.blackhole();
    let rebooted = node.config.clone().addresses(&[frozen.https(), node.proxy.https()]);
    for (situation, config) in
        [("a reboot", rebooted.clone()), ("a first start", rebooted.without("stateDir"))]
    {
        let started_at = Instant::now();
        let daemon = Daemon::start(DAEMON, config).await?;
        wait_until_calls_work(&daemon, WAIT_TIMEOUT).await?;
        let elapsed = started_at.elapsed();
        println!("With a frozen first address, calls work {elapsed:.1?} after {situation}");
        daemon.stop().await?;
    }
    Ok(())
}
