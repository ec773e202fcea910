//! Randomized testing for data loss. Runs short random sequences of writes, restarts, faults and
//! changes to Transit keys. At the end of each sequence, every object that was written must be
//! readable with Vault alone.
//!
//! Three control plane nodes share a model of etcd. Each has a daemon and a model of
//! kube-apiserver. Both are faster than real ones, in about the same proportion: kube-apiserver
//! calls Status every three steps instead of every minute, and the daemon reads its keys every
//! second instead of every minute.
//!
//! Keys are deleted, replaced and restored from old backups by accident, but the simulated operator
//! is otherwise careful. The operator takes a backup after each rotation, removes only unused key
//! versions, and follows the daemon's messages and the documentation.

use std::collections::BTreeMap;
use std::fmt;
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
pub use step::{Key, Lost, Policy, Step, Stop, random_steps};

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
    /// Why the sequence could not be finished.
    pub error: Option<String>,
}

/// Runs sequences for the duration `time`, each with a new Transit key in a cluster built from
/// `cluster`. The sequences use the seeds `seed`, `seed + 1`, and so on. If `time` is zero, only
/// the first sequence runs.
///
/// # Errors
/// Fails if an object was lost, or a sequence could not be finished.
pub async fn run(daemon: &Path, cluster: &ClusterBuilder, seed: u64, time: Duration) -> Result {
    let end = Instant::now() + time;
    let next = Arc::new(AtomicU64::new(seed));
    let mut workers = JoinSet::new();
    for _ in 0..if time.is_zero() { 1 } else { CONCURRENT_SEQUENCES } {
        let daemon = daemon.to_owned();
        let cluster = cluster.clone();
        let next = Arc::clone(&next);
        workers.spawn(async move {
            let site = Site::start(cluster).await?;
            let mut outcomes = Vec::new();
            let vaults = site.vaults();
            while outcomes.is_empty() || Instant::now() < end {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                let steps = random_steps(seed, vaults);
                let outcome = site.run_steps(&daemon, &format!("kube-{seed}"), &steps).await;
                match time.is_zero() {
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
    match sum(|outcome| usize::from(outcome.has_failed())) {
        0 => Ok(()),
        failed => fail!("{failed} sequences failed; to repeat one, add its seed and --minutes 0"),
    }
}

// === impl Outcome ===

impl Outcome {
    /// Whether an object was lost, or the sequence could not be finished.
    pub fn has_failed(&self) -> bool {
        self.error.is_some() || self.lost.iter().any(|(gap, _)| gap.is_none())
    }
}

impl fmt::Display for Outcome {
    /// The steps are shown if the sequence has failed, or with `{:#}`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { steps, objects, lost, error } = self;
        write!(f, "{} steps, {objects} objects, {} unreadable", steps.len(), lost.len())?;
        if self.has_failed() || f.alternate() {
            steps.iter().try_for_each(|step| write!(f, "\n  {step}"))?;
            for (gap, object) in lost {
                write!(f, "\n  {}: {object}", gap.unwrap_or("lost"))?;
            }
        }
        error.iter().try_for_each(|error| write!(f, "\n  {error}"))
    }
}
