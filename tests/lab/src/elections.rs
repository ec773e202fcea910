//! Measures how long HashiCorp Vault serves no requests when it elects a leader, for
//! docs/reference/fault-tests.md. All requests go directly to the nodes.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};

use crate::{Admin, Cluster, Context, Result, fail};

const KEY: &str = "kube";

/// The values of raft's `performance_multiplier`: Vault's default, and the recommended value.
const MULTIPLIERS: [u32; 2] = [5, 1];

/// The interval between two requests to each node, and therefore the smallest possible result.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The timeout of a request, which limits the number of requests that wait for a frozen node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The cluster is stable after this time without a gap longer than [`MAX_STABLE_GAP`].
const STABLE_PERIOD: Duration = Duration::from_secs(4);

const MAX_STABLE_GAP: Duration = Duration::from_secs(1);

const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a standby is frozen, per unit of `performance_multiplier`. Raft's heartbeat timer
/// expires after at most two seconds per unit.
const STANDBY_FREEZE: Duration = Duration::from_secs(3);

/// An event that can cause an election.
#[derive(Debug, Clone, Copy)]
enum Event {
    Crash,
    Freeze,
    StepDown,
    Seal,
    ResumeStandby,
}

const EVENTS: [(&str, Event); 5] = [
    ("The leader crashes", Event::Crash),
    ("The leader freezes", Event::Freeze),
    ("The leader steps down", Event::StepDown),
    ("The leader is sealed", Event::Seal),
    ("A frozen standby resumes", Event::ResumeStandby),
];

/// Causes each event `runs` times, and prints how long no request succeeded.
///
/// # Errors
/// Fails if Vault does not start, or does not recover from an event.
pub async fn run(runs: u32) -> Result {
    for multiplier in MULTIPLIERS {
        let builder = Cluster::builder().hashicorp_vault().audit(false);
        let cluster = builder.performance_multiplier(multiplier).start().await?;
        cluster.create_keys(&[KEY]).await?;
        let health = cluster.node(0).health().await?;
        let version = health.body["version"].as_str().context("Vault reports no version")?;

        println!("Vault {version} with performance_multiplier = {multiplier}");
        for (name, event) in EVENTS {
            let mut gaps = Vec::new();
            for _ in 0..runs {
                let gap = measure(&cluster, event, multiplier).await.context(name)?;
                gaps.push(format!("{:.1} s", gap.as_secs_f64()));
            }
            println!("  {name:26}{}", gaps.join(", "));
        }
    }
    Ok(())
}

/// Causes `event` in a healthy cluster, and returns the longest time without a successful request.
async fn measure(cluster: &Cluster, event: Event, multiplier: u32) -> Result<Duration> {
    cluster.heal().await?;
    // A node that has just returned can cause another election, which must not be measured.
    longest_gap(cluster).await?;

    let leader = cluster.leader().await?;
    let standby = cluster.standby().await?;
    if matches!(event, Event::ResumeStandby) {
        standby.freeze()?;
        sleep(STANDBY_FREEZE * multiplier).await;
    }
    let cause_event = async {
        match event {
            Event::Crash => leader.kill(),
            Event::Freeze => leader.freeze()?,
            Event::StepDown => leader.step_down().await?,
            Event::Seal => leader.seal().await?,
            Event::ResumeStandby => standby.resume()?,
        }
        Ok(())
    };
    let (gap, ()) = tokio::try_join!(longest_gap(cluster), cause_event)?;
    Ok(gap)
}

/// Sends Transit requests to every node until the cluster is stable, and returns the longest time
/// in which none of them succeeded.
async fn longest_gap(cluster: &Cluster) -> Result<Duration> {
    let mut probes = JoinSet::new();
    let mut ticks = interval(PROBE_INTERVAL);
    let started_at = Instant::now();
    let mut last_success = started_at;
    let mut stable_since = started_at;
    let mut longest = Duration::ZERO;
    while last_success < stable_since + STABLE_PERIOD {
        if started_at.elapsed() > MEASUREMENT_TIMEOUT {
            fail!("Vault did not become stable within {MEASUREMENT_TIMEOUT:?}");
        }
        tokio::select! {
            _ = ticks.tick() => {
                for node in cluster.nodes() {
                    probes.spawn(can_encrypt(node.admin().clone()));
                }
            }
            Some(succeeded) = probes.join_next() => {
                if succeeded? {
                    let gap = last_success.elapsed();
                    last_success += gap;
                    longest = longest.max(gap);
                    if gap > MAX_STABLE_GAP {
                        stable_since = last_success;
                    }
                }
            }
        }
    }
    Ok(longest)
}

async fn can_encrypt(admin: Admin) -> bool {
    matches!(timeout(PROBE_TIMEOUT, admin.encrypt(KEY, b"probe")).await, Ok(Ok(_)))
}
