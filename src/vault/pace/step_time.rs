//! Tracks how long one kind of step takes, and whether that is more than a single pause.

use std::time::Duration;

use tokio::time::Instant;

/// The recent durations of one kind of step, such as a request or a DNS lookup.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::vault) struct StepTime {
    /// The finished step that began last.
    latest: Option<Sample>,
    /// The steps that a later one must follow to confirm their duration.
    unconfirmed: Option<Overlapping>,
    confirmed: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    started_at: Instant,
    took: Duration,
}

/// A step, and those that began before it had finished.
#[derive(Clone, Copy, Debug)]
struct Overlapping {
    first_finished_at: Instant,
    shortest: Duration,
}

impl StepTime {
    /// Records that a step that began at `started_at` has just finished.
    pub(in crate::vault) fn record(&mut self, started_at: Instant) {
        if self.has_sample_after(started_at) {
            return;
        }
        let took = started_at.elapsed();
        self.latest = Some(Sample { started_at, took });
        if let Some(earlier) = &mut self.unconfirmed
            && started_at < earlier.first_finished_at
        {
            earlier.shortest = earlier.shortest.min(took);
            self.confirmed = self.confirmed.min(took);
            return;
        }
        let next = Overlapping { first_finished_at: started_at + took, shortest: took };
        let earlier = self.unconfirmed.replace(next);
        self.confirmed = earlier.map(|earlier| earlier.shortest.min(took)).unwrap_or_default();
    }

    /// Forgets all durations, unless a step that began after `time` has finished.
    pub(super) fn forget_before(&mut self, time: Instant) {
        if !self.has_sample_after(time) {
            *self = Self::default();
        }
    }

    /// The duration of the finished step that began last, or zero if there is none.
    pub(in crate::vault) fn latest(&self) -> Duration {
        self.latest.map(|sample| sample.took).unwrap_or_default()
    }

    /// The shorter duration of two steps, of which the second began after the first had finished.
    /// All requests that have waited for a frozen node overlap, so they do not raise this.
    pub(in crate::vault) const fn confirmed(&self) -> Duration {
        self.confirmed
    }

    /// Whether a step has begun and finished within the last `age`.
    pub(super) fn is_newer_than(&self, age: Duration) -> bool {
        self.latest.is_some_and(|sample| sample.started_at.elapsed() < age)
    }

    fn has_sample_after(&self, time: Instant) -> bool {
        self.latest.is_some_and(|sample| sample.started_at > time)
    }
}
