//! A healthy key is never reported as lost. Each test changes something ordinary in Vault or in
//! front of it, while callers use three daemons: no call fails within kube-apiserver's deadline,
//! Status stays `ok`, and `/readyz` reports nothing.

use std::path::Path;

use lab::kms::APISERVER_TIMEOUT;
use lab::{
    Callers, Cluster, Config, ControlPlane, Daemon, DevNode, Filter, Gateway, RELOAD_SUCCEEDED,
    WAIT_TIMEOUT, policy_for,
};
use serde_json::json;

use crate::DAEMON;
use crate::daemon::keyring::outage::protect;

const KEY: &str = "kube";

/// Three control-plane nodes, and callers for each daemon.
struct Three {
    plane: ControlPlane,
    callers: Vec<Callers>,
}

impl Three {
    async fn start(configs: &[Config; 3]) -> lab::Result<Self> {
        let plane =
            ControlPlane::start_with_deadline(Path::new(DAEMON), configs, APISERVER_TIMEOUT)
                .await?;
        let callers = plane.nodes().iter().map(|node| start_callers(&node.daemon, 2));
        Ok(Self { callers: callers.collect(), plane })
    }

    /// Rotates the key, and waits until every daemon encrypts with the new version.
    async fn rotate(&self, cluster: &Cluster) -> lab::Result {
        // A standby that has just restarted may keep the old version for minutes. The daemons must cope with that.
        cluster.admin().rotate(KEY).await?;
        let version = format!("{KEY}:v2:");
        for node in self.plane.nodes() {
            node.daemon.wait_readyz(&version, WAIT_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn finish(mut self) -> lab::Result {
        for callers in self.callers {
            callers.wait_for_successes(20, WAIT_TIMEOUT).await?;
            callers.expect_no_failure().await?;
        }
        assert_eq!(self.plane.readable_after_restart().await, self.plane.object_count());
        for node in self.plane.nodes() {
            let (_, report) = node.daemon.admin_get("/readyz").await?;
            // Some tests kill a Vault node, or use no `stateDir`.
            let is_right =
                |line: &str| line.starts_with("[-] endpoint ") || line.starts_with("[-] stateDir");
            let is_bad = |line: &str| line.starts_with("[-]") && !is_right(line);
            assert!(!report.lines().any(is_bad), "{report}\n{}", node.daemon.log());
            assert!(!node.daemon.log().contains("ERROR"), "{}", node.daemon.log());
        }
        Ok(())
    }
}

fn start_callers(daemon: &Daemon, count: usize) -> Callers {
    Callers::start(&daemon.kms().with_apiserver_deadline(), count, &[])
}

async fn cluster() -> lab::Result<Cluster> {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&[KEY]).await?;
    Ok(cluster)
}

/// With the default settings of raft, there is no leader for 8 to 19 s. One daemon has no
/// `stateDir`.
#[tokio::test]
#[ignore = "needs OpenBao"]
async fn the_leader_is_killed_while_an_apiserver_starts_on_openbao() -> lab::Result {
    lab::require_openbao("standbys that encrypt")?;
    let cluster = Cluster::builder().performance_multiplier(5).start().await?;
    cluster.create_keys(&[KEY]).await?;
    let config = cluster.config(&[KEY]).await?;
    let stateless = config.clone().with("stateDir", "/proc/nowhere");
    let mut three = Three::start(&[config.clone(), config, stateless]).await?;
    assert_eq!(three.plane.write(5).await, 15);
    // A standby cannot serve a token that has not reached it. Once this later write has reached the
    // standbys, so have the daemons' tokens.
    cluster.create_keys(&["replicated"]).await?;
    cluster.leader().await?.kill();
    assert_eq!(three.plane.readable_after_restart().await, 15);
    assert_eq!(three.plane.write(5).await, 15);
    cluster.leader().await?;
    three.finish().await
}

#[tokio::test]
#[ignore = "needs OpenBao"]
async fn the_leader_is_frozen_during_a_rotation_on_openbao() -> lab::Result {
    lab::require_openbao("standbys that encrypt")?;
    let cluster = cluster().await?;
    let config = cluster.config(&[KEY]).await?;
    let three = Three::start(&[config.clone(), config.clone(), config]).await?;
    let leader = cluster.leader().await?;
    leader.freeze()?;
    let next = cluster.nodes().iter().filter(|node| node.name() != leader.name());
    let next: Vec<_> = next.collect();
    lab::eventually("another node leads", WAIT_TIMEOUT, || async {
        let has_new_leader = next[0].is_leader().await || next[1].is_leader().await;
        Ok(has_new_leader.then_some(()))
    })
    .await?;
    cluster.admin().rotate(KEY).await?;
    // The old leader continues. It still believes that it leads, and knows only version 1.
    leader.resume()?;
    for node in three.plane.nodes() {
        node.daemon.wait_readyz("kube:v2:", WAIT_TIMEOUT).await?;
    }
    three.finish().await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn old_versions_are_trimmed_while_a_daemon_is_stopped() -> lab::Result {
    let cluster = cluster().await?;
    let config = cluster.config(&[KEY]).await?;
    let directory = tempfile::tempdir()?;
    let with_state = config.clone().with("stateDir", directory.path().display().to_string());
    let mut three = Three::start(&[config.clone(), config, with_state.clone()]).await?;
    three.callers.remove(2).expect_no_failure().await?;
    three.plane.daemon(2).stop().await?;
    for _ in 0..2 {
        let version = format!("{KEY}:v{}:", cluster.rotate(KEY).await?);
        for node in &three.plane.nodes()[..2] {
            node.daemon.wait_readyz(&version, WAIT_TIMEOUT).await?;
        }
    }
    // All calls with an older version have ended.
    for callers in &three.callers {
        callers.wait_for_successes(20, WAIT_TIMEOUT).await?;
    }
    let minimum = json!({ "min_decryption_version": 3, "min_encryption_version": 3 });
    cluster.admin().configure_key(KEY, minimum).await?;
    let trim = json!({ "min_available_version": 3 });
    cluster.admin().write("transit/keys/kube/trim", trim).await?;
    three.plane.replace_daemon(2, Daemon::start(DAEMON, with_state).await?);
    three.plane.daemon(2).wait_ready(WAIT_TIMEOUT).await?;
    assert_eq!(three.plane.write(5).await, 15);
    three.finish().await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_load_balancer_is_the_only_address() -> lab::Result {
    let cluster = cluster().await?;
    let gateway = Gateway::start(&cluster.addresses(), cluster.ca()).await?;
    let config = cluster.config(&[KEY]).await?.addresses(&[gateway.address()]);
    let three = Three::start(&[config.clone(), config.clone(), config]).await?;
    three.rotate(&cluster).await?;
    three.finish().await
}

/// Behind some load balancers, the active node cannot be identified.
#[tokio::test]
#[ignore = "slow"]
async fn outage_protection_works_behind_a_load_balancer() -> lab::Result {
    let cluster = cluster().await?;
    let gateway = Gateway::start(&cluster.addresses(), cluster.ca()).await?;
    let config = cluster.config(&[KEY]).await?.addresses(&[gateway.address()]);
    let (config, _) = protect(cluster.admin(), config, "1h").await?;
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_readyz("ready, with the local keys of v1", WAIT_TIMEOUT).await
}

#[tokio::test]
#[ignore = "needs OpenBao"]
async fn health_checks_are_blocked_on_openbao() -> lab::Result {
    lab::require_openbao("an active node that is known without sys/health")?;
    let cluster = cluster().await?;
    let mut gateways = Vec::new();
    for address in cluster.addresses() {
        let gateway = Gateway::start(&[address], cluster.ca()).await?;
        gateway.set(Filter::NoHealth);
        gateways.push(gateway);
    }
    let addresses: Vec<String> = gateways.iter().map(Gateway::address).collect();
    let config = cluster.config(&[KEY]).await?.addresses(&addresses);
    let three = Three::start(&[config.clone(), config.clone(), config]).await?;
    three.rotate(&cluster).await?;
    three.finish().await
}

/// With such a token, only KMS v1 works. Policies for the Oracle plugin have the same effect.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn the_policy_denies_reading_the_key() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY]).await?;
    let policy = policy_for(&[KEY]);
    let policy: Vec<&str> = policy.lines().filter(|line| !line.contains("/keys/")).collect();
    bao.admin().write_policy("no-read", &policy.join("\n")).await?;
    let token = bao.admin().create_token(json!({ "policies": ["no-read"], "ttl": "1h" })).await?;
    let config = bao.config(&[KEY]).await?.token(&token);
    let mut daemons = Vec::new();
    for _ in 0..3 {
        let daemon = Daemon::start(DAEMON, &config).await?;
        daemon.wait_for_log("the token is not allowed to read the key", WAIT_TIMEOUT).await?;
        daemons.push(daemon);
    }
    // One caller per daemon: the first caller uses KMS v1, and a second one would use KMS v2.
    let callers: Vec<_> = daemons.iter().map(|daemon| start_callers(daemon, 1)).collect();
    bao.admin().rotate(KEY).await?;
    for callers in callers {
        callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
        callers.expect_no_failure().await?;
    }
    Ok(())
}

/// A Vault node is added to `addr`. A rolling upgrade restarts each node, the leader last. Then one
/// node leaves the cluster.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn vault_is_upgraded_and_loses_a_node() -> lab::Result {
    let cluster = cluster().await?;
    let config = cluster.config(&[KEY]).await?;
    let two = config.clone().addresses(&cluster.addresses()[..2]);
    let three = Three::start(&[two.clone(), two.clone(), two]).await?;
    for node in three.plane.nodes() {
        node.daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    }
    let leader = cluster.leader_index().await.unwrap_or_default();
    for next in 1..=3 {
        cluster.node((leader + next) % 3).terminate().await?;
        cluster.heal().await?;
    }
    three.rotate(&cluster).await?;

    let removed = cluster.standby().await?;
    let id = json!({ "server_id": removed.name() });
    cluster.admin().write("sys/storage/raft/remove-peer", id).await?;
    removed.kill();
    let mut addresses = cluster.addresses();
    addresses.retain(|address| address != removed.address());
    for node in three.plane.nodes() {
        node.daemon.reload(config.clone().addresses(&addresses), RELOAD_SUCCEEDED).await?;
        let (_, report) = node.daemon.admin_get("/readyz").await?;
        assert!(!report.contains("[-] endpoint"), "{report}");
    }
    three.finish().await
}

/// Nothing is lost if the snapshot is as new as the keys. While Vault restores it, calls may fail.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn vault_is_restored_from_a_new_snapshot() -> lab::Result {
    let cluster = cluster().await?;
    let config = cluster.config(&[KEY]).await?;
    let mut three = Three::start(&[config.clone(), config.clone(), config]).await?;
    three.rotate(&cluster).await?;
    for callers in std::mem::take(&mut three.callers) {
        callers.finish().await;
    }
    let snapshot = cluster.admin().snapshot().await?;
    cluster.admin().restore_snapshot(snapshot).await?;
    cluster.heal().await?;
    for node in three.plane.nodes() {
        node.daemon.wait_ready(WAIT_TIMEOUT).await?;
        let log = node.daemon.log();
        assert!(!log.contains("is lost") && !log.contains("deleted or replaced"), "{log}");
    }
    assert_eq!(three.plane.write(5).await, 15);
    three.rotate(&cluster).await?;
    assert_eq!(three.plane.readable_after_restart().await, three.plane.object_count());
    Ok(())
}
