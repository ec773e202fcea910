//! Simulates a restart storm: a kube-apiserver with KMS v1 starts, and decrypts every object once.
//!
//! Several *listers* run in parallel. Each models the initial LIST of one resource, and makes one
//! call at a time.

use std::time::Duration;

use lab::Result;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::target::{CallError, Target};

/// The objects are divided into this many slices. The [`Target`]s take turns, one slice at a time.
const SLICES: usize = 10;

/// The number of unmeasured calls that each lister makes first.
const WARM_UP_CALLS: usize = 20;

/// The results of one target.
#[derive(Default)]
pub(crate) struct StormResult {
    pub(crate) elapsed: Duration,
    pub(crate) failed: u64,
    pub(crate) first_failure: Option<String>,
}

/// Decrypts `objects` objects on each target with `listers` parallel listers.
pub(crate) async fn decrypt_all(
    targets: &[Target],
    objects: usize,
    listers: usize,
) -> Result<Vec<StormResult>> {
    let mut results: Vec<_> = targets.iter().map(|_| StormResult::default()).collect();
    for target in targets {
        let mut warm_up = StormResult::default();
        warm_up.run_slice(target, 0..objects.min(listers * WARM_UP_CALLS), listers).await?;
    }

    let mut turns: Vec<_> = targets.iter().zip(&mut results).collect();
    for slice in 0..SLICES {
        let range = objects * slice / SLICES..objects * (slice + 1) / SLICES;
        for (target, result) in &mut turns {
            result.run_slice(target, range.clone(), listers).await?;
        }
        // Alternate the order, because OpenBao may still be busy when the next target starts.
        turns.reverse();
    }
    Ok(results)
}

// === impl StormResult ===

impl StormResult {
    /// Decrypts a range of objects, divided among the listers, and adds the results.
    async fn run_slice(
        &mut self,
        target: &Target,
        objects: std::ops::Range<usize>,
        listers: usize,
    ) -> Result {
        let started_at = Instant::now();
        let mut tasks = JoinSet::new();
        for lister in 0..listers {
            let target = target.clone();
            let objects = objects.clone();
            tasks.spawn(async move {
                let mut failures = Vec::new();
                for number in objects.skip(lister).step_by(listers) {
                    match target.decrypt(number).await {
                        Ok(()) => {}
                        Err(CallError::Failed(reason)) => failures.push(reason),
                        Err(error) => return Err(error),
                    }
                }
                Ok(failures)
            });
        }

        while let Some(result) = tasks.join_next().await {
            for reason in result?.map_err(lab::Error::from)? {
                self.failed += 1;
                self.first_failure.get_or_insert(reason);
            }
        }
        self.elapsed += started_at.elapsed();
        Ok(())
    }
}
