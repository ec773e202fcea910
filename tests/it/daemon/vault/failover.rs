//! Failover and the circuit breaker, with a generous deadline. [`chaos`](super::chaos) tests more
//! faults, under load and with kube-apiserver's deadline.

use std::time::Duration;

use futures_util::future::try_join_all;
use lab::{Cluster, Config, Daemon, DevNode, FaultProxy, WAIT_TIMEOUT, eventually};
use serde_json::json;
use tokio::time::Instant;

use crate::DAEMON;

const DEK: [u8; 32] = [7; 32];

const ATTEMPTS: &str = "vault_kms_proxy_vault_request_duration_seconds_count";
const CIRCUIT_OPEN: &str = "vault_kms_proxy_endpoint_circuit_open";

/// An open circuit admits one trial request every 500 ms, with a jitter of 10%.
const MIN_TRIAL_INTERVAL: Duration = Duration::from_millis(450);

/// Starts a daemon that does not read the key again, so that the test's calls meet a fault first.
async fn start_daemon(config: Config) -> lab::Result<Daemon> {
    let config = config.with("rotation", json!({ "refresh": "1h", "activationDelay": "2h" }));
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    Ok(daemon)
}

#[tokio::test]
async fn calls_fail_over_to_the_only_reachable_node() -> lab::Result {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&["kube"]).await?;
    let nodes = cluster.nodes().iter();
    let proxies = try_join_all(nodes.map(|node| FaultProxy::start(node.authority()))).await?;
    let addresses: Vec<_> = proxies.iter().map(FaultProxy::https).collect();
    let daemon = start_daemon(cluster.config(&["kube"]).await?.addresses(&addresses)).await?;
    // A standby cannot serve a token that has not reached it. Once this later write has reached the
    // standbys, so has the daemon's token.
    cluster.create_keys(&["replicated"]).await?;

    let kms = daemon.kms().v1();
    for reachable in &proxies {
        for proxy in &proxies {
            proxy.refuse().await?;
        }
        reachable.heal().await?;
        assert_eq!(kms.decrypt(&kms.encrypt(&DEK).await?).await?, DEK);
    }
    Ok(())
}

#[tokio::test]
async fn an_open_circuit_limits_requests_until_vault_returns() -> lab::Result {
    let vault = DevNode::start().await?;
    vault.create_keys(&["kube"]).await?;
    let proxy = FaultProxy::start(vault.authority()).await?;
    let daemon = start_daemon(vault.config(&["kube"]).await?.addresses(&[proxy.https()])).await?;
    let kms = daemon.kms().v1();
    let ciphertext = kms.encrypt(&DEK).await?;

    // This call retries until the proxy is healed.
    proxy.refuse().await?;
    let call = tokio::spawn(async move { kms.decrypt(&ciphertext).await });
    eventually("the circuit is open", WAIT_TIMEOUT, || async {
        Ok((daemon.metric(CIRCUIT_OPEN, "").await? == 1.0).then_some(()))
    })
    .await?;

    let count_attempts = || daemon.metric(ATTEMPTS, r#"verb="decrypt""#);
    let started = Instant::now();
    let before = count_attempts().await?;
    let attempts = eventually("the call has made six more attempts", WAIT_TIMEOUT, || async {
        Ok(Some(count_attempts().await? - before).filter(|attempts| *attempts >= 6.0))
    })
    .await?;
    // At the start, one attempt may have been in flight, and the next one may have been due.
    let limit = 2.0 + started.elapsed().div_duration_f64(MIN_TRIAL_INTERVAL);
    assert!(attempts <= limit, "{attempts} attempts, but the circuit allows {limit:.1}");

    proxy.heal().await?;
    assert_eq!(call.await??, DEK);
    assert_eq!(daemon.metric(CIRCUIT_OPEN, "").await?, 0.0);
    Ok(())
}
