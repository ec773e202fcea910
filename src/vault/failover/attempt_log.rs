//! The record of a call's attempts: where each one went, and how it failed.
//!
//! The log makes no decisions. The other modules of failover base theirs on it.

use std::sync::Arc;

use tokio::time::Instant;

use crate::vault::Fault;
use crate::vault::endpoints::Endpoint;
use crate::vault::redirects::ServedBy;

/// The attempts of one call.
#[derive(Default)]
pub(super) struct AttemptLog {
    /// Every attempt so far, in order.
    attempts: Vec<AttemptRecord>,
    /// Whether the call has retried an endpoint after a failure there, and the endpoint rejected
    /// the retry. If so, waiting is unlikely to help.
    pub(super) is_retry_rejected: bool,
}

/// An attempt that is in flight or has failed.
pub(super) struct AttemptRecord {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) started_at: Instant,
    /// Whether any node can serve the attempt, or only the active node.
    pub(super) served_by: ServedBy,
    pub(super) has_new_connection: bool,
    /// `None` while the attempt is in flight.
    pub(super) failure: Option<Failure>,
}

/// Why an attempt has failed.
pub(super) struct Failure {
    pub(super) fault: Fault,
    /// When this call may try the endpoint again.
    pub(super) retry_at: Instant,
}

impl AttemptLog {
    /// Every attempt so far, in order.
    pub(super) fn attempts(&self) -> &[AttemptRecord] {
        &self.attempts
    }

    pub(super) fn into_attempts(self) -> Vec<AttemptRecord> {
        self.attempts
    }

    pub(super) fn record_start(&mut self, attempt: AttemptRecord) {
        self.attempts.push(attempt);
    }

    /// Records the failure of the attempt at `index` in [`Self::attempts`].
    pub(super) fn record_failure(&mut self, index: usize, failure: Failure) {
        self.attempts[index].failure = Some(failure);
    }

    /// Lets the call retry every endpoint from `now` on.
    pub(super) fn cancel_retry_delays(&mut self, now: Instant) {
        for failure in self.attempts.iter_mut().filter_map(|attempt| attempt.failure.as_mut()) {
            failure.retry_at = now;
        }
    }

    /// The attempts that have not failed, in order.
    pub(super) fn in_flight(&self) -> impl DoubleEndedIterator<Item = &AttemptRecord> {
        self.attempts.iter().filter(|attempt| attempt.failure.is_none())
    }

    pub(super) fn in_flight_at(
        &self,
        endpoint: &Arc<Endpoint>,
    ) -> impl Iterator<Item = &AttemptRecord> {
        self.in_flight().filter(|attempt| Arc::ptr_eq(&attempt.endpoint, endpoint))
    }

    /// Whether the call has an attempt in flight at `endpoint`.
    pub(super) fn is_busy(&self, endpoint: &Arc<Endpoint>) -> bool {
        self.in_flight_at(endpoint).next().is_some()
    }

    pub(super) fn failures_at(&self, endpoint: &Arc<Endpoint>) -> impl Iterator<Item = &Failure> {
        self.attempts
            .iter()
            .filter(|attempt| Arc::ptr_eq(&attempt.endpoint, endpoint))
            .filter_map(|attempt| attempt.failure.as_ref())
    }

    pub(super) fn has_failed_with(
        &self,
        endpoint: &Arc<Endpoint>,
        matches: fn(&Fault) -> bool,
    ) -> bool {
        self.failures_at(endpoint).any(|failure| matches(&failure.fault))
    }

    /// Whether `attempt` followed an earlier failure at its endpoint. A hedge that overlapped with
    /// the failed attempt does not count.
    pub(super) fn is_retry_of_same_endpoint(&self, attempt: &AttemptRecord) -> bool {
        self.failures_at(&attempt.endpoint).any(|failure| failure.retry_at <= attempt.started_at)
    }
}
