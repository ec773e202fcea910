//! Randomized testing for data loss. Runs short random sequences of writes, restarts, faults and
//! changes to Transit keys. At the end of each sequence, every object that was written must be
//! readable with Vault alone.
//!
//! Three control plane nodes share a model of etcd. Each has a daemon and a model of
//! kube-apiserver. Both are faster than real ones, in about the same proportion: kube-apiserver
//! calls Status every three steps instead of every minute, and the daemon reads its keys every
//! second instead of every minute.
//!
//! By accident, keys are deleted, replaced and restored from old backups, and a Vault node is
//! initialized instead of joined. The simulated operator is otherwise careful. The operator takes a
//! backup after each rotation, removes only unused key versions, and follows the daemon's messages
//! and the documentation.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::{ClusterBuilder, Result, fail};

mod sequence;
mod step;

pub use sequence::Site;
pub use step::{Key, Lost, Policy, Rebuilt, Step, Stop, random_steps};

/// The number of sequences that run concurrently. They spend most of their time waiting.
const CONCURRENT_SEQUENCES: usize = 6;

/// The result of a sequence.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The steps that were run, each with its time.
    pub steps: Vec<String>,
    /// The number of objects.
    pub objects: usize,
    /// The objects that cannot be read, each with the known limitation that explains the loss, if
    /// there is one.
    pub lost: Vec<(Option<&'static str>, String)>,
    /// The occasions on which a daemon refused calls or reported a lost key, although it had the
    /// means to find its key.
    pub false_alarms: Vec<String>,
    /// The first error that kept a step from finishing. The remaining steps were not run.
    pub error: Option<String>,
    /// The log of each daemon process, with a heading.
    pub logs: Vec<String>,
}

/// Runs sequences for the duration `time`, each with a new Transit key in a cluster built from
/// `cluster`. The sequences use the seeds `seed`, `seed + 1`, and so on. If `time` is zero, only
/// the first sequence runs.
///
/// # Errors
/// Fails if a sequence [has failed](Outcome::has_failed).
pub async fn run(daemon: &Path, cluster: &ClusterBuilder, seed: u64, time: Duration) -> Result {
    match time.is_zero() {
        true => run_seeds(daemon, cluster, seed..seed + 1).await,
        false => run_until(daemon, cluster, seed..u64::MAX, Some(Instant::now() + time)).await,
    }
}

/// Like [`run`], but runs one sequence for each of the `seeds`, so that the results of two daemons
/// can be compared.
///
/// # Errors
/// Fails if a sequence [has failed](Outcome::has_failed).
pub async fn run_seeds(daemon: &Path, cluster: &ClusterBuilder, seeds: Range<u64>) -> Result {
    run_until(daemon, cluster, seeds, None).await
}

async fn run_until(
    daemon: &Path,
    cluster: &ClusterBuilder,
    seeds: Range<u64>,
    end: Option<Instant>,
) -> Result {
    let next = Arc::new(AtomicU64::new(seeds.start));
    let worker_count = seeds.clone().take(CONCURRENT_SEQUENCES).count();
    let mut workers = JoinSet::new();
    for _ in 0..worker_count {
        let daemon = daemon.to_owned();
        let cluster = cluster.clone();
        let next = Arc::clone(&next);
        workers.spawn(async move {
            let site = Site::start(cluster).await?;
            let mut outcomes = Vec::new();
            let vaults = site.vaults();
            while outcomes.is_empty() || end.is_none_or(|end| Instant::now() < end) {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= seeds.end {
                    break;
                }
                let steps = random_steps(seed, vaults);
                let outcome = site.run_steps(&daemon, &format!("kube-{seed}"), &steps).await;
                match worker_count == 1 {
                    true => println!("--seed {seed} --nodes {vaults}: {outcome:#}"),
                    false => println!("--seed {seed} --nodes {vaults}: {outcome}"),
                }
                outcomes.push(outcome);
            }
            Ok::<_, crate::Error>(outcomes)
        });
    }
    let mut outcomes = Vec::new();
    while let Some(worker) = workers.join_next().await {
        outcomes.extend(worker??);
    }
    let sum = |count: fn(&Outcome) -> usize| outcomes.iter().map(count).sum::<usize>();
    let steps = sum(|outcome| outcome.steps.len());
    let objects = sum(|outcome| outcome.objects);
    println!("\n{} sequences, {steps} steps, {objects} objects", outcomes.len());
    let mut lost = BTreeMap::new();
    for (gap, _) in outcomes.iter().flat_map(|outcome| &outcome.lost) {
        *lost.entry(*gap).or_insert(0) += 1;
    }
    println!("{:5} objects lost", lost.remove(&None).unwrap_or(0));
    for (gap, count) in lost {
        println!("{count:5} objects lost through a known gap: {}", gap.unwrap_or_default());
    }
    println!("{:5} false alarms", sum(|outcome| outcome.false_alarms.len()));
    match sum(|outcome| usize::from(outcome.has_failed())) {
        0 => Ok(()),
        failed => fail!("{failed} sequences failed; to repeat one, add its seed and --minutes 0"),
    }
}

// === impl Outcome ===

impl Outcome {
    /// Whether an object was lost, a daemon raised a false alarm, or the sequence could not be
    /// finished.
    pub fn has_failed(&self) -> bool {
        let has_lost_object = self.lost.iter().any(|(gap, _)| gap.is_none());
        has_lost_object || !self.false_alarms.is_empty() || self.error.is_some()
    }
}

impl fmt::Display for Outcome {
    /// The steps are shown if the sequence has failed, or with `{:#}`. The logs are shown only if
    /// it has failed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { steps, objects, lost, false_alarms, error, logs } = self;
        write!(f, "{} steps, {objects} objects, {} unreadable", steps.len(), lost.len())?;
        if self.has_failed() || f.alternate() {
            steps.iter().try_for_each(|step| write!(f, "\n  {step}"))?;
            for (gap, object) in lost {
                write!(f, "\n  {}: {object}", gap.unwrap_or("lost"))?;
            }
        }
        false_alarms.iter().try_for_each(|alarm| write!(f, "\n  false alarm: {alarm}"))?;
        error.iter().try_for_each(|error| write!(f, "\n  error: {error}"))?;
        if self.has_failed() {
            logs.iter()
                .flat_map(|log| log.lines())
                .try_for_each(|line| write!(f, "\n    {line}"))?;
        }
        Ok(())
    }
}
