//! Runs concurrent callers against a [`Target`], and records their latencies and failures.
//!
//! Terms such as *caller* and *object* are defined in `main.rs`.

use std::time::Duration;

use hdrhistogram::Histogram;
use lab::{Error, Result};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::resource_usage::{ResourceUsage, UsageMeter};
use crate::target::{CallError, Ciphertext, Method, Target};

/// The number of time slices into which the measurement of each target is divided.
const SLICES: u32 = 4;

/// The number of warm-up calls, divided among the callers. Each caller makes at least two.
const WARM_UP_CALLS: usize = 500;

/// The delay after a failed call. Without it, calls that fail quickly would add load.
const FAILURE_BACKOFF: Duration = Duration::from_millis(10);

/// The measurements of one target.
pub(crate) struct Measurements {
    /// The latencies of successful calls, in microseconds.
    pub(crate) latencies: Histogram<u64>,
    /// The total time for which the target was under load.
    pub(crate) elapsed: Duration,
    /// The number of failed calls.
    pub(crate) failed: u64,
    /// The error message of the first failed call.
    pub(crate) first_failure: Option<String>,
    /// The resource usage, or all zeros if it was not measured.
    pub(crate) usage: ResourceUsage,
}

/// The workload of one caller, which cycles through its own range of objects.
#[derive(Clone, Copy)]
struct Caller {
    method: Method,
    first_object: usize,
    object_count: usize,
}

/// What one caller recorded during one time slice.
#[derive(Default)]
struct CallerResult {
    latencies: Vec<Duration>,
    failures: Vec<String>,
    /// The most recent ciphertext from Encrypt, with the index of the object that was encrypted.
    last_ciphertext: Option<(Ciphertext, usize)>,
}

/// Runs `callers` concurrent callers against each target for `seconds`. The targets alternate in
/// short time slices, so that background noise affects them equally.
pub(crate) async fn measure_interleaved(
    targets: &[Target],
    method: Method,
    callers: usize,
    seconds: u32,
    meter: &UsageMeter<'_>,
) -> Result<Vec<Measurements>> {
    for target in targets {
        warm_up(target, method, callers).await?;
    }

    let mut results: Vec<_> = targets.iter().map(|_| Measurements::new()).collect();
    let slice = Duration::from_secs(seconds.into()) / SLICES;
    for turn in 0..SLICES {
        let mut order: Vec<usize> = (0..targets.len()).collect();
        // Alternate the order, because work left over from the previous measurement slows down
        // whichever target runs first.
        if !turn.is_multiple_of(2) {
            order.reverse();
        }
        for index in order {
            let before = meter.read().await?;
            results[index].run_slice(&targets[index], method, callers, slice).await?;
            let after = meter.read().await?;
            results[index].usage.add_difference(before, after);
        }
    }
    Ok(results)
}

/// Opens connections and fills caches. Failed calls are ignored, but an invalid response is an
/// error.
async fn warm_up(target: &Target, method: Method, callers: usize) -> Result {
    let mut tasks = JoinSet::new();
    let rounds = (WARM_UP_CALLS / callers).max(2);
    for index in 0..callers {
        let target = target.clone();
        let caller = Caller::new(&target, method, index, callers);
        tasks.spawn(async move {
            for round in 0..rounds {
                match caller.call(&target, round).await {
                    Err(error @ CallError::InvalidResponse(_)) => return Err(error),
                    Err(CallError::Failed(_)) => sleep(FAILURE_BACKOFF).await,
                    Ok(_) => {}
                }
            }
            Ok(())
        });
    }

    while let Some(joined) = tasks.join_next().await {
        joined?.map_err(Error::from)?;
    }
    Ok(())
}

// === impl Caller ===

impl Caller {
    /// Assigns a range of objects to caller number `index`. The ranges do not overlap, because the
    /// daemon may merge identical calls, and that would inflate its throughput.
    fn new(target: &Target, method: Method, index: usize, callers: usize) -> Self {
        let object_count = (target.object_count() / callers).max(1);
        Self { method, first_object: index * object_count % target.object_count(), object_count }
    }

    /// Makes one call. For Encrypt, returns the new ciphertext and the index of its object, so that
    /// [`Target::verify_decrypt`] can check the ciphertext later.
    async fn call(
        self,
        target: &Target,
        round: usize,
    ) -> Result<Option<(Ciphertext, usize)>, CallError> {
        let number = self.first_object + round % self.object_count;
        match self.method {
            Method::Encrypt => Ok(Some((target.encrypt(number).await?, number))),
            Method::Decrypt => target.decrypt(number).await.map(|()| None),
        }
    }

    /// Makes calls one at a time until `deadline`. Stops early only on an invalid response.
    async fn run_until(self, target: Target, deadline: Instant) -> Result<CallerResult, CallError> {
        let mut result = CallerResult::default();
        let mut round = 0;
        while Instant::now() < deadline {
            let started_at = Instant::now();
            match self.call(&target, round).await {
                Ok(ciphertext) => {
                    result.latencies.push(started_at.elapsed());
                    result.last_ciphertext = ciphertext;
                }
                Err(CallError::Failed(reason)) => {
                    result.failures.push(reason);
                    sleep(FAILURE_BACKOFF).await;
                }
                Err(error) => return Err(error),
            }
            round += 1;
        }
        Ok(result)
    }
}

// === impl Measurements ===

impl Measurements {
    fn new() -> Self {
        Self {
            latencies: Histogram::new(3).expect("three digits are a valid precision"),
            elapsed: Duration::ZERO,
            failed: 0,
            first_failure: None,
            usage: ResourceUsage::default(),
        }
    }

    /// Runs `callers` concurrent callers for `duration`, and records their results.
    async fn run_slice(
        &mut self,
        target: &Target,
        method: Method,
        callers: usize,
        duration: Duration,
    ) -> Result {
        let started_at = Instant::now();
        let deadline = started_at + duration;
        let mut tasks = JoinSet::new();
        for index in 0..callers {
            let caller = Caller::new(target, method, index, callers);
            tasks.spawn(caller.run_until(target.clone(), deadline));
        }

        let mut ciphertexts = Vec::new();
        while let Some(joined) = tasks.join_next().await {
            let result = joined?.map_err(Error::from)?;
            for latency in result.latencies {
                self.record(latency)?;
            }
            ciphertexts.extend(result.last_ciphertext);
            for reason in result.failures {
                self.record_failure(reason);
            }
        }
        self.elapsed += started_at.elapsed();

        // Verify each caller's last ciphertext, outside the measured time.
        for (ciphertext, number) in ciphertexts {
            let result = target.verify_decrypt(&ciphertext, number).await;
            if let Err(error @ CallError::InvalidResponse(_)) = result {
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Records the latency of a successful call.
    fn record(&mut self, latency: Duration) -> Result {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        Ok(self.latencies.record(micros.max(1))?)
    }

    /// Records a failed call.
    fn record_failure(&mut self, reason: String) {
        self.failed += 1;
        self.first_failure.get_or_insert(reason);
    }

    /// The throughput, in successful calls per second.
    pub(crate) fn throughput(&self) -> f64 {
        self.latencies.len() as f64 / self.elapsed.as_secs_f64()
    }

    /// The latency at `quantile` (0 to 1), in milliseconds.
    pub(crate) fn latency_ms(&self, quantile: f64) -> f64 {
        self.latencies.value_at_quantile(quantile) as f64 / 1_000.0
    }
}
