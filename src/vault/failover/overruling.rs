//! Decides whether an [unrecognized](Fault::Unrecognized) rejection is about the request or about
//! the endpoint.
//!
//! The response does not show that, so the rejection stays *pending* while the request is repeated
//! at the other endpoints:
//!
//! - If one of them serves the request, it has *overruled* the rejection. That counts as a failure
//!   of the endpoint that sent the rejection.
//! - If one of them sends a final rejection with a known message, the call fails with that message.
//! - Otherwise, the pending rejection becomes final, and no endpoint is blamed for it.
//!
//! An invalid request must fail quickly, and as a rejection instead of an outage. For example, a
//! batch that is too large needs its remaining time to be split. So the request is repeated only
//! once at each endpoint, only if that endpoint's circuit is closed, and only for a short time.
//! Within that time, hedging and the active node's confirmation work as usual. These limits do not
//! apply to an endpoint that is already [known to reject everything](is_discredited).
//!
//! While a clone is suspected or detected, [`CloneStatus`](crate::vault::selection::CloneStatus)
//! limits which rejections can be overruled, and whether an endpoint is blamed for them.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::CallView;
use crate::vault::endpoints::{Endpoint, Endpoints};
use crate::vault::{EndpointName, Fault};

/// The longest time for which a rejection stays pending.
const OVERRULING_TIMEOUT: Duration = Duration::from_secs(1);

/// The first unrecognized rejection of a call.
pub(super) struct PendingRejection {
    pub(super) endpoint: EndpointName,
    pub(super) message: String,
    /// When the call stops waiting for the other endpoints.
    pub(super) final_at: Instant,
    /// The number of attempts that the call had started when the rejection arrived.
    earlier_attempts: usize,
}

impl PendingRejection {
    /// Holds the rejection with `message` that `endpoint` has sent at the time `now`.
    pub(super) fn new(
        view: CallView<'_>,
        endpoint: &Endpoint,
        message: String,
        now: Instant,
    ) -> Self {
        Self {
            endpoint: endpoint.name.clone(),
            message,
            final_at: now + OVERRULING_TIMEOUT.min(view.call.deadline.remaining() / 2),
            earlier_attempts: view.log.attempts().len(),
        }
    }

    /// Whether `endpoint` may still overrule this rejection.
    pub(super) fn may_be_overruled_by(&self, view: CallView<'_>, endpoint: &Arc<Endpoint>) -> bool {
        let has_had_its_turn = view.log.attempts()[self.earlier_attempts..]
            .iter()
            .filter(|attempt| Arc::ptr_eq(&attempt.endpoint, endpoint))
            .filter_map(|attempt| attempt.failure.as_ref())
            // A lagging standby may still forward the request to the active node.
            .any(|failure| !matches!(failure.fault, Fault::Stale(_)));
        !has_had_its_turn
            && !view.log.has_failed_with(endpoint, |fault| matches!(fault, Fault::Unrecognized(_)))
            && !endpoint.health.state().is_circuit_open()
            && view.endpoints.clone_status().allows_overruling(view.call)
    }

    /// Whether an attempt in flight, or one that starts at `next_eligible_at`, may still overrule
    /// this rejection.
    pub(super) fn may_be_overruled(
        &self,
        view: CallView<'_>,
        next_eligible_at: Option<Instant>,
    ) -> bool {
        view.log.in_flight().any(|attempt| self.may_be_overruled_by(view, &attempt.endpoint))
            || next_eligible_at.is_some_and(|eligible_at| eligible_at < self.final_at)
    }
}

/// Whether `endpoint` is known to reject everything, and another endpoint may still work. Its
/// rejection then counts as an ordinary failure, so that a slow response or an election at the
/// other endpoints does not end the call.
///
/// An endpoint qualifies only if it rejects health checks too. Otherwise, it may reject only some
/// requests, such as large batches.
pub(super) fn is_discredited(endpoints: &Endpoints, endpoint: &Endpoint) -> bool {
    let health = endpoint.health.state();
    let is_closed = |other: &Arc<Endpoint>| !other.health.state().is_circuit_open();
    health.is_overruled()
        && health.proxy_rejects_client
        && endpoints.current().iter().any(is_closed)
}

/// Records a failure for each unrecognized rejection, because `winner` has served the request.
pub(super) fn record_overruled_by(view: CallView<'_>, winner: &Arc<Endpoint>) {
    for attempt in view.log.attempts() {
        let fault = attempt.failure.as_ref().map(|failure| &failure.fault);
        if let Some(Fault::Unrecognized(message) | Fault::Overruled(message)) = fault
            && !Arc::ptr_eq(&attempt.endpoint, winner)
            && view.endpoints.clone_status().allows_blaming_overruled()
        {
            attempt.endpoint.health.record_overruled(message.clone());
        }
    }
}
