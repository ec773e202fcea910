//! The retry policy: whether a call continues after a failed attempt, and after what delay.
//!
//! There is no maximum number of retries. A call ends at its deadline, or earlier if retrying is
//! unsafe or cannot change the outcome. The circuit breakers limit the rate of retries during an
//! outage. If an endpoint recovers while a call is waiting, failover cancels the delays.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::attempt_log::AttemptRecord;
use super::{CallView, logins};
use crate::clock::jitter;
use crate::vault::endpoints::Endpoint;
use crate::vault::{Fault, RequiredNode, Verb};

/// The delay before a call retries the same endpoint. It is long enough for a standby to catch up
/// with the active node, which takes up to 130 ms.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(150);

/// The retry delay after a redirect from an endpoint that may be a load balancer. It is just long
/// enough for other endpoints to be tried first.
const REDIRECT_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The retry delay after [`Fault::Locked`]. It is long, because a Vault namespace stays locked
/// until an administrator intervenes.
const LOCKED_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Whether the call may continue after `attempt` has failed with `fault`.
pub(super) fn is_retryable(view: CallView<'_>, attempt: &AttemptRecord, fault: &Fault) -> bool {
    let verb = view.call.verb;
    match fault {
        Fault::Refused(_) | Fault::Unsendable(_) => false,
        _ if verb == Verb::Login && logins::may_count_toward_lockout(fault) => false,
        Fault::TokenRejected => !is_token_rejection_confirmed(view, &attempt.endpoint),
        // Stop once every endpoint has responded with an ambiguous 403, which comes from a
        // proxy or hides a token rejection. Retrying until the deadline would only delay the
        // check of whether the token is still valid.
        Fault::Forbidden(_) => {
            !(view.log.is_retry_of_same_endpoint(attempt) && is_forbidden_everywhere(view))
        }
        _ => verb.is_repeatable() || !fault.maybe_processed(),
    }
}

/// How long this call waits before it tries the endpoint of the failed `attempt` again.
/// `needs_active` is whether the call is already asking for the active node.
pub(super) fn retry_delay(
    view: CallView<'_>,
    attempt: &AttemptRecord,
    fault: &Fault,
    needs_active: bool,
) -> Duration {
    let can_forward_retry = || !needs_active && view.endpoints.forwarding.header().is_some();
    match fault {
        // There is no need to wait for a standby to catch up if it can forward the retry to the
        // active node.
        Fault::Stale(_) if can_forward_retry() => Duration::ZERO,
        Fault::Redirected { target } if may_retry_redirect(view, attempt, target) => {
            REDIRECT_RETRY_DELAY
        }
        Fault::Locked(_) => LOCKED_RETRY_DELAY,
        _ => jitter::around(RETRY_DELAY).max(fault.retry_after().unwrap_or_default()),
    }
}

/// Whether the rejection of the token by `endpoint` is final. A standby may not have replicated
/// a new token yet, so a second endpoint must reject the token too, unless the cluster has only
/// one endpoint.
fn is_token_rejection_confirmed(view: CallView<'_>, endpoint: &Arc<Endpoint>) -> bool {
    let endpoints = view.endpoints.current();
    endpoints.len() == 1
        || endpoints
            .iter()
            .filter(|other| !Arc::ptr_eq(other, endpoint))
            .any(|other| view.log.has_failed_with(other, |fault| *fault == Fault::TokenRejected))
}

/// Whether every endpoint whose circuit is closed has failed this call with
/// [`Fault::Forbidden`].
fn is_forbidden_everywhere(view: CallView<'_>) -> bool {
    view.endpoints.current().iter().all(|endpoint| {
        endpoint.health.state().is_circuit_open()
            || view.log.has_failed_with(endpoint, |fault| matches!(fault, Fault::Forbidden(_)))
    })
}

/// Whether a retry at the same endpoint may reach the active node, after `attempt` was
/// redirected to `target`.
fn may_retry_redirect(view: CallView<'_>, attempt: &AttemptRecord, target: &str) -> bool {
    view.endpoints.may_be_load_balancer(&attempt.endpoint, target)
        && attempt.endpoint.health.state().redirects.may_retry(attempt.served_by)
}

/// Whether to keep waiting although the call may not try any endpoint now. `next_eligible_at`
/// is the earliest time at which it may try one, if known.
pub(super) fn is_worth_waiting(
    view: CallView<'_>,
    next_eligible_at: Option<Instant>,
    now: Instant,
) -> bool {
    match view.call.node {
        RequiredNode::Any => {
            // Behind a load balancer, an earlier attempt may have reached another node.
            let may_be_overruled = |attempt: &AttemptRecord| {
                attempt.failure.as_ref().is_some_and(|failure| failure.fault.is_rejection())
                    && view.log.is_busy(&attempt.endpoint)
            };
            !view.log.is_retry_rejected || view.log.attempts().iter().any(may_be_overruled)
        }
        RequiredNode::Active if view.log.attempts().is_empty() => {
            // A first health check that is still running may find the active node.
            let is_unchecked = |endpoint: &Arc<Endpoint>| !endpoint.health.state().is_checked;
            next_eligible_at.is_some() || view.endpoints.current().iter().any(is_unchecked)
        }
        // Once an attempt has failed, wait only for the quick retry after a redirect.
        RequiredNode::Active => next_eligible_at.is_some_and(|at| at <= now + REDIRECT_RETRY_DELAY),
    }
}
