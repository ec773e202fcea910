//! How long a call waits before it hedges an attempt, and how many calls may hedge at once.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// The maximum number of calls that hedge at the same time.
const MAX_HEDGING_CALLS: usize = 3;

/// How often a call that is waiting to hedge checks for a free [permit](Hedging::permits).
const HEDGE_PERMIT_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The hedge delay before any latency has been measured.
pub(super) const INITIAL_HEDGE_DELAY: Duration = Duration::from_millis(100);

/// The lower bound of the hedge delay. It is longer than a garbage collection pause in Vault, so
/// that such a pause does not trigger a hedge.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(50);

/// The upper bound of the hedge delay.
const MAX_HEDGE_DELAY: Duration = Duration::from_secs(1);

/// The factor applied to the hedge delay after a response that was slower than that delay.
///
/// One such increase cancels out 20 decreases by [`HEDGE_DELAY_DECAY`], so the delay settles at the
/// 95th percentile of the latency. A Vault whose nodes are all slow therefore receives few hedges.
const HEDGE_DELAY_GROWTH: f64 = 1.6;

/// The factor applied to the hedge delay after any other response.
const HEDGE_DELAY_DECAY: f64 = 0.977;

/// The hedging state that all calls to a cluster share.
pub(super) struct Hedging {
    /// How long an attempt may take before it is hedged.
    delay: ArcSwap<Duration>,
    /// Limits the number of calls that hedge to [`MAX_HEDGING_CALLS`].
    permits: Semaphore,
}

/// The hedging state of one call.
pub(super) struct CallHedging<'a> {
    shared: &'a Hedging,
    /// The cluster's hedge delay when the call began.
    pub(super) delay: Duration,
    /// Held from the call's first hedge until the call ends.
    permit: Option<SemaphorePermit<'a>>,
}

// === impl Hedging ===

impl Hedging {
    pub(super) fn new() -> Self {
        Self {
            delay: ArcSwap::from_pointee(INITIAL_HEDGE_DELAY),
            permits: Semaphore::new(MAX_HEDGING_CALLS),
        }
    }

    pub(super) fn begin_call(&self) -> CallHedging<'_> {
        CallHedging { shared: self, delay: **self.delay.load(), permit: None }
    }
}

// === impl CallHedging ===

impl CallHedging<'_> {
    /// Acquires permission to hedge, or returns the time at which to try again.
    pub(super) fn try_acquire(&mut self) -> Result<(), Instant> {
        if self.permit.is_none() {
            let permit = self.shared.permits.try_acquire();
            let permit = permit.map_err(|_| Instant::now() + HEDGE_PERMIT_POLL_INTERVAL)?;
            self.permit = Some(permit);
        }
        Ok(())
    }

    /// Adapts the hedge delay of later calls to the `latency` of the attempt that decided this one.
    pub(super) fn adapt_delay(&self, latency: Duration) {
        let factor = if latency > self.delay { HEDGE_DELAY_GROWTH } else { HEDGE_DELAY_DECAY };
        let delay = self.delay.mul_f64(factor).clamp(MIN_HEDGE_DELAY, MAX_HEDGE_DELAY);
        self.shared.delay.store(Arc::new(delay));
    }
}
