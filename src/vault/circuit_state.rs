//! The state machine of one endpoint's circuit breaker.
//!
//! - **Closed:** every request is admitted.
//! - **Open:** the circuit opens after [`FAILURE_THRESHOLD`] consecutive failures. If the cluster
//!   has other endpoints, one failure is enough for a node that cannot serve any requests, such as
//!   a sealed node. An open circuit admits one trial request per [`TRIAL_INTERVAL`], and one more
//!   after each successful health check, so there is no separate half-open state.
//! - **Backing off:** the endpoint has requested a delay, because of a rate limit or a leader
//!   election. This does not count as a failure. No request is admitted until the delay has passed,
//!   and after that only trial requests.
//!
//! A successful request closes the circuit. A node can pass health checks and still fail requests,
//! so a successful health check closes the circuit only if the last failure was a failed health
//! check, or is older than [`FAILURE_EXPIRY`].
//!
//! The [`circuit_breaker`](super::circuit_breaker) middleware decides which outcomes count as
//! failures.

use std::time::Duration;

use tokio::time::Instant;

use super::{HEALTH_CHECK_INTERVAL, RECOVERY_INTERVAL};
use crate::clock::jitter;

/// The number of consecutive failures that opens the circuit. It is high enough that a restart of
/// Vault, which breaks several pooled connections at once, does not open the circuit.
const FAILURE_THRESHOLD: u32 = 5;

/// The interval between the trial requests that an open circuit admits.
const TRIAL_INTERVAL: Duration = Duration::from_millis(500);

/// An endpoint with an open circuit counts as down for this long after its last failure. Health
/// checks run more often than this, so an endpoint stays down until its checks stop failing.
const DOWN_WINDOW: Duration = HEALTH_CHECK_INTERVAL.saturating_add(Duration::from_secs(5));

/// A successful health check clears request failures that are older than this. That is safe,
/// because the period spans two token probes (periodic token lookups at every endpoint). If the
/// endpoint were still broken, a probe would have recorded a new failure.
const FAILURE_EXPIRY: Duration = RECOVERY_INTERVAL.saturating_mul(2);

/// The state of one endpoint's circuit breaker.
#[derive(Clone, Debug, Default)]
pub(super) struct Circuit {
    failures: Option<Failures>,
    /// The end of the delay that the endpoint requested. It stays set until a request succeeds.
    backoff_until: Option<Instant>,
    /// The earliest time of the next trial request.
    next_trial: Option<Instant>,
}

/// The failures since the last success.
#[derive(Clone, Copy, Debug)]
struct Failures {
    count: u32,
    first_at: Instant,
    last_at: Instant,
    last_source: FailureSource,
}

/// The kind of request that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureSource {
    Request,
    HealthCheck,
}

/// When a failure opens the circuit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenCircuit {
    /// After `FAILURE_THRESHOLD` consecutive failures.
    AtThreshold,
    /// On this failure, for example because the node is sealed.
    Immediately,
}

// === impl Circuit ===

impl Circuit {
    pub(super) fn is_open(&self) -> bool {
        self.open_since().is_some()
    }

    /// If the circuit is open, the time of the first of the failures that opened it.
    pub(super) fn open_since(&self) -> Option<Instant> {
        let failures = self.failures?;
        (failures.count >= FAILURE_THRESHOLD).then_some(failures.first_at)
    }

    /// Whether the circuit is open, and the endpoint has failed recently.
    pub(super) fn is_down(&self) -> bool {
        let is_recent = |failures: Failures| failures.last_at.elapsed() < DOWN_WINDOW;
        self.is_open() && self.failures.is_some_and(is_recent)
    }

    /// Whether only trial requests are admitted.
    pub(super) fn limits_requests(&self) -> bool {
        self.is_open() || self.backoff_until.is_some()
    }

    /// What failed last, if anything has failed since the last success.
    pub(super) fn last_failure_source(&self) -> Option<FailureSource> {
        self.failures.map(|failures| failures.last_source)
    }

    /// Admits a request, or returns the earliest time at which one will be admitted.
    pub(super) fn try_admit(&mut self) -> Result<(), Instant> {
        let now = Instant::now();
        if let Some(earliest) = self.next_trial.max(self.backoff_until)
            && earliest > now
        {
            return Err(earliest);
        }
        if self.limits_requests() {
            self.schedule_trial(now);
        }
        Ok(())
    }

    /// Counts a failure, and opens the circuit according to `open`.
    pub(super) fn record_failure(&mut self, source: FailureSource, open: OpenCircuit) {
        let now = Instant::now();
        let was_open = self.is_open();
        let weight = match open {
            OpenCircuit::AtThreshold => 1,
            OpenCircuit::Immediately => FAILURE_THRESHOLD,
        };
        self.failures = Some(Failures {
            count: self.failures.map_or(0, |failures| failures.count).saturating_add(weight),
            first_at: self.failures.map_or(now, |failures| failures.first_at),
            last_at: now,
            last_source: source,
        });
        if self.is_open() && !was_open {
            self.schedule_trial(now);
        }
    }

    /// Records a successful health check, which admits one trial request. The failures are cleared
    /// if the last one was a failed health check, or is older than [`FAILURE_EXPIRY`].
    pub(super) fn record_passed_health_check(&mut self) {
        self.failures.take_if(|failures| {
            failures.last_source == FailureSource::HealthCheck
                || failures.last_at.elapsed() > FAILURE_EXPIRY
        });
        self.next_trial = None;
    }

    /// Closes the circuit. This does not end a backoff.
    pub(super) fn close(&mut self) {
        self.failures = None;
        self.next_trial = None;
    }

    /// Stops admitting requests for about `delay`.
    pub(super) fn back_off(&mut self, delay: Duration) {
        self.backoff_until = Some(Instant::now() + jitter::around(delay));
        self.next_trial = None;
    }

    pub(super) fn end_backoff(&mut self) {
        self.backoff_until = None;
    }

    fn schedule_trial(&mut self, now: Instant) {
        self.next_trial = Some(now + jitter::around(TRIAL_INTERVAL));
    }
}
