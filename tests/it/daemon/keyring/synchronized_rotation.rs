//! Three independent daemons switch to a new key version within the same second and never go back,
//! whatever happens to the key, a node or a clock.
//!
//! The servers in these tests share the clock of the machine. `clock` tests a Vault node
//! with a wrong clock.

use std::path::PathBuf;
use std::time::Duration;

use lab::{
    Cluster, Config, Daemon, DaemonBuilder, DevNode, Kms, WAIT_TIMEOUT, eventually, install,
};
use serde_json::json;
use tokio::sync::OnceCell;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use vault_kms_proxy::clock::node_time;

use crate::DAEMON;

const DEK: [u8; 32] = [9; 32];

/// The longest time between the switches of two daemons to a new version.
const MAX_SKEW: Duration = Duration::from_secs(1);

/// Like `MAX_SKEW`, but for a change without a timestamp. Each daemon notices such a change at its
/// next read, after `rotation.refresh` and its jitter.
const MAX_SKEW_WITHOUT_TIME: Duration = Duration::from_millis(2500);

/// One cluster for the tests that inject no fault into it. Each test has its own key.
async fn shared_nodes() -> lab::Result<&'static Cluster> {
    static NODES: OnceCell<Cluster> = OnceCell::const_new();
    NODES.get_or_try_init(start_nodes).await
}

async fn start_nodes() -> lab::Result<Cluster> {
    let nodes = Cluster::start().await?;
    nodes.admin().mount_transit().await?;
    Ok(nodes)
}

/// Makes the daemon read the key every second, and switch to a new version after `delay` seconds.
fn quick(config: Config, delay: u64) -> Config {
    let rotation = json!({ "refresh": "1s", "activationDelay": format!("{delay}s") });
    config.with("rotation", rotation)
}

/// Three daemons, and the tasks that record their key_ids.
struct Three {
    daemons: Vec<Daemon>,
    watches: Vec<JoinHandle<Seen>>,
    stop: tokio::sync::watch::Sender<bool>,
}

/// The key_ids that Status reported on one connection, each with the time of the change.
type Seen = Vec<(String, Instant)>;

impl Three {
    async fn start(configs: [Config; 3]) -> lab::Result<Self> {
        Self::build(configs.map(|config| Daemon::builder(DAEMON).config(config))).await
    }

    /// Starts the daemons, waits until they are ready, and records their key_ids from then on.
    async fn build(builders: [DaemonBuilder; 3]) -> lab::Result<Self> {
        let mut daemons = Vec::new();
        for builder in builders {
            daemons.push(builder.start().await?);
        }
        let (stop, stopped) = tokio::sync::watch::channel(false);
        let mut watches = Vec::new();
        for daemon in &daemons {
            daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?;
            watches.push(tokio::spawn(watch(daemon.kms(), stopped.clone())));
        }
        Ok(Self { daemons, watches, stop })
    }

    /// Waits until all daemons report this version of `key`.
    async fn wait(&self, key: &str, version: u32, within: Duration) -> lab::Result {
        let head = format!("{key}:v{version}:");
        for daemon in &self.daemons {
            let reports = || async {
                let status = daemon.kms().v2().status().await?;
                let is_new = status.healthz == "ok" && status.key_id.starts_with(&head);
                Ok(is_new.then_some(()))
            };
            eventually(&format!("a daemon reports {head}"), within, reports).await?;
        }
        Ok(())
    }

    /// Waits a moment longer, to notice a daemon that goes back to an old version. Returns what
    /// each daemon reported.
    async fn finish(self) -> Vec<Seen> {
        sleep(Duration::from_millis(1500)).await;
        self.stop.send_replace(true);
        let mut all = Vec::new();
        for watch in self.watches {
            all.push(watch.await.expect("the task does not panic"));
        }
        all
    }
}

/// Calls Status until the test ends. It ignores errors, because a daemon may restart.
async fn watch(kms: Kms, stopped: tokio::sync::watch::Receiver<bool>) -> Seen {
    let kms = kms.v2();
    let mut seen = Seen::new();
    while !*stopped.borrow() {
        if let Ok(status) = kms.status().await
            && seen.last().is_none_or(|(key_id, _)| *key_id != status.key_id)
        {
            seen.push((status.key_id, Instant::now()));
        }
        sleep(Duration::from_millis(10)).await;
    }
    seen
}

/// The version in a key_id.
fn version(key_id: &str) -> u32 {
    let version = key_id.split(':').nth(1).and_then(|v| v.strip_prefix('v'));
    version.and_then(|v| v.parse().ok()).unwrap_or_else(|| panic!("no version in {key_id}"))
}

/// Checks that all daemons reported exactly these versions, in this order and with the same
/// key_ids, and that they switched within `limit` of each other.
fn assert_together(case: &str, all: &[Seen], versions: &[u32], limit: Duration) {
    for seen in all {
        let reported: Vec<u32> = seen.iter().map(|(key_id, _)| version(key_id)).collect();
        assert_eq!(reported, versions, "{case}: {all:?}");
    }
    for switch in 1..versions.len() {
        let key_ids: Vec<&String> = all.iter().map(|seen| &seen[switch].0).collect();
        assert!(key_ids.iter().all(|id| *id == key_ids[0]), "{case}: {key_ids:?}");
        let times = all.iter().map(|seen| seen[switch].1);
        let apart = times
            .clone()
            .max()
            .zip(times.min())
            .map_or(Duration::MAX, |(last, first)| last - first);
        println!("{case}: v{} within {apart:?}", versions[switch]);
        assert!(apart <= limit, "{case}: {apart:?} apart");
    }
}

/// Waits for the next second, because versions of the same second become active together.
async fn next_second() -> lab::Result {
    let now = node_time();
    eventually("the clock ticks", WAIT_TIMEOUT, || async { Ok((node_time() > now).then_some(())) })
        .await
}

#[tokio::test]
#[ignore = "slow"]
async fn daemons_switch_together_with_a_stale_standby() -> lab::Result {
    let nodes = start_nodes().await?;
    let key = "together";
    nodes.create_keys(&[key]).await?;
    let config = quick(nodes.config(&[key]).await?, 4);
    let standby = nodes.standby().await?;
    let lone = config.clone().addresses(&[standby.address()]);
    let three = Three::start([config.clone(), config, lone]).await?;
    next_second().await?;

    // The standby is frozen during the rotation, so its data is stale when it continues.
    standby.freeze()?;
    let rotated = nodes.admin().rotate(key).await;
    sleep(Duration::from_secs(1)).await;
    standby.resume()?;
    rotated?;

    three.wait(key, 2, WAIT_TIMEOUT).await?;
    assert_together("a stale standby", &three.finish().await, &[1, 2], MAX_SKEW);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn daemons_switch_together_when_one_restarts() -> lab::Result {
    let nodes = shared_nodes().await?;
    let key = "restarted";
    nodes.create_keys(&[key]).await?;
    let config = quick(nodes.config(&[key]).await?, 6);
    let state = tempfile::tempdir()?;
    let with_state = config.clone().with("stateDir", state.path().display().to_string());
    let socket = state.path().join("kms.sock");
    let builder = || Daemon::builder(DAEMON).config(&with_state).socket(&socket);
    let ordinary = || Daemon::builder(DAEMON).config(&config);
    let mut three = Three::build([ordinary(), ordinary(), builder()]).await?;
    next_second().await?;

    nodes.admin().rotate(key).await?;
    three.daemons[2].kill();
    three.daemons[2] = builder().start().await?;
    // It must not use the new version right after its start, before the other daemons do.
    three.daemons[2].kms().v2().wait_ok(WAIT_TIMEOUT).await?;
    three.wait(key, 2, WAIT_TIMEOUT).await?;
    // Once it is saved, the active version survives another restart.
    let file = state.path().join("state.json");
    let is_saved = || async {
        let content: serde_json::Value = serde_json::from_slice(&std::fs::read(&file)?)?;
        Ok((content["keks"][0]["record"]["active"] == 2).then_some(()))
    };
    eventually("the state file has version 2", WAIT_TIMEOUT, is_saved).await?;
    three.daemons[2].kill();
    three.daemons[2] = builder().start().await?;
    three.wait(key, 2, WAIT_TIMEOUT).await?;
    assert_together("a restart in between", &three.finish().await, &[1, 2], MAX_SKEW);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn daemons_switch_together_after_two_rotations() -> lab::Result {
    let nodes = shared_nodes().await?;
    let key = "twice";
    nodes.create_keys(&[key]).await?;
    let config = quick(nodes.config(&[key]).await?, 4);
    let three = Three::start([config.clone(), config.clone(), config]).await?;
    for _ in 0..2 {
        // Two seconds apart, so that both switches are visible.
        next_second().await?;
        next_second().await?;
        nodes.admin().rotate(key).await?;
    }
    three.wait(key, 3, WAIT_TIMEOUT).await?;
    let created = nodes.admin().key(key).await?.created[&3];
    assert!(node_time().0 >= created + 4, "a daemon did not wait for the delay");
    assert_together("two rotations", &three.finish().await, &[1, 2, 3], MAX_SKEW);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn daemons_switch_together_after_three_rotations_at_once() -> lab::Result {
    let nodes = shared_nodes().await?;
    let key = "jump";
    nodes.create_keys(&[key]).await?;
    let config = quick(nodes.config(&[key]).await?, 4);
    let three = Three::start([config.clone(), config.clone(), config]).await?;
    let rotations = async {
        next_second().await?;
        for _ in 0..3 {
            nodes.admin().rotate(key).await?;
        }
        nodes.admin().key(key).await
    };
    let created = rotations.await?.created;
    three.wait(key, 4, WAIT_TIMEOUT).await?;
    // Versions that were created in the same second become active together. The rotations may
    // have taken longer than a second.
    let mut versions = vec![1];
    versions.extend((2..=4).filter(|v| created.get(&(v + 1)) != created.get(v)));
    assert_together("three versions at once", &three.finish().await, &versions, MAX_SKEW);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn daemons_switch_together_when_the_minimum_is_raised() -> lab::Result {
    let nodes = shared_nodes().await?;
    let key = "minimum";
    nodes.create_keys(&[key]).await?;
    // The delay is longer than the test, so only min_encryption_version can cause the switch.
    let config = quick(nodes.config(&[key]).await?, 30 * 86_400);
    let three = Three::start([config.clone(), config.clone(), config]).await?;
    next_second().await?;
    nodes.rotate(key).await?;
    nodes.admin().set_min_encryption_version(key, 2).await?;
    three.wait(key, 2, WAIT_TIMEOUT).await?;
    for daemon in &three.daemons {
        let encrypted = daemon.kms().v2().encrypt(&DEK, "uid").await?;
        assert_eq!(version(&encrypted.key_id), 2);
    }
    assert_together(
        "min_encryption_version",
        &three.finish().await,
        &[1, 2],
        MAX_SKEW_WITHOUT_TIME,
    );
    Ok(())
}

/// A fake wall clock that reads its time from a file. The monotonic clock is not changed.
struct WrongClock {
    library: PathBuf,
    file: PathBuf,
}

impl WrongClock {
    fn new(directory: &std::path::Path, name: &str, time: &str) -> lab::Result<Self> {
        let clock = Self { library: install::faketime()?, file: directory.join(name) };
        clock.set(time)?;
        Ok(clock)
    }

    /// `-600` is ten minutes slow; `@1970-01-02 00:00:00` starts at that time.
    fn set(&self, time: &str) -> lab::Result {
        Ok(std::fs::write(&self.file, time)?)
    }

    fn on(&self, builder: DaemonBuilder) -> DaemonBuilder {
        builder
            .env("LD_PRELOAD", &self.library)
            .env("FAKETIME_TIMESTAMP_FILE", &self.file)
            .env("FAKETIME_NO_CACHE", "1")
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
    }
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn daemons_switch_together_with_wrong_clocks() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["clocks"]).await?;
    // Without TLS, because no certificate is valid in 1970.
    let config = quick(bao.config(&["clocks"]).await?, 4).addresses(&[bao.http()]);
    let config = config.without("vaultCACert");
    let directory = tempfile::tempdir()?;
    let slow = WrongClock::new(directory.path(), "slow", "-600")?;
    let stepping = WrongClock::new(directory.path(), "stepping", "+600")?;
    let ancient = WrongClock::new(directory.path(), "ancient", "@1970-01-02 00:00:00")?;
    let state = directory.path().join("state").display().to_string();
    let with_state = config.clone().with("stateDir", state);
    let plain = |config: &Config| Daemon::builder(DAEMON).config(config);
    let builders =
        [slow.on(plain(&config)), stepping.on(plain(&with_state)), ancient.on(plain(&config))];
    let three = Three::build(builders).await?;
    assert!(three.daemons[2].log().starts_with("1970-01-02"), "{}", three.daemons[2].log());

    next_second().await?;
    bao.admin().rotate("clocks").await?;
    stepping.set("-86400")?;
    three.wait("clocks", 2, WAIT_TIMEOUT).await?;
    // An active version stays active, even if the clock goes back to a time before its activation.
    stepping.set("@1970-01-02 00:00:00")?;
    assert_together("wrong clocks", &three.finish().await, &[1, 2], MAX_SKEW);
    Ok(())
}
