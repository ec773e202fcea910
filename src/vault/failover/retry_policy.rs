//! The retry policy: whether a call continues after a failed attempt, and after what delay.
//!
//! There is no maximum number of retries. A call ends at its deadline, or earlier if retrying is
//! unsafe or cannot change the outcome. The circuit breakers limit the rate of retries during an
//! outage. If an endpoint recovers while a call is waiting, failover cancels the delays.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{AttemptRecord, CallState};
use crate::clock::jitter;
use crate::vault::endpoints::Endpoint;
use crate::vault::{Fault, RequiredNode, VaultRefusal, Verb};

/// The delay before a call retries the same endpoint. It is long enough for a standby to catch up
/// with the active node. In our measurements, catching up took at most 126 ms.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(150);

/// The retry delay after a redirect from an endpoint that may be a load balancer. It is just long
/// enough for other endpoints to be tried first.
const REDIRECT_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The retry delay after [`Fault::Locked`]. It is long, because a Vault namespace stays locked
/// until an administrator intervenes.
const LOCKED_RETRY_DELAY: Duration = Duration::from_secs(5);

impl CallState<'_> {
    /// Whether the call may continue after `attempt` has failed with `fault`.
    pub(super) fn is_retryable(&self, attempt: &AttemptRecord, fault: &Fault) -> bool {
        let verb = self.call.verb;
        match fault {
            Fault::Refused(_) | Fault::Unsendable(_) => false,
            // Do not retry a rejected login, because Vault locks out an auth role after five failed
            // logins.
            Fault::Stale(VaultRefusal::BadRequest(_) | VaultRefusal::Unexplained) => {
                verb != Verb::Login
            }
            Fault::TokenRejected => !self.is_token_rejection_confirmed(&attempt.endpoint),
            // Do not retry, because a proxy in front of Vault may be hiding that Vault rejected the
            // credentials. The failure opens this endpoint's circuit if there are other endpoints,
            // so the next login goes to one of those.
            Fault::Forbidden(_) if verb == Verb::Login => false,
            // Stop once every endpoint has responded with an ambiguous 403, which comes from a
            // proxy or hides a token rejection. Retrying until the deadline would only delay the
            // check of whether the token is still valid.
            Fault::Forbidden(_) => {
                !(self.is_retry_of_same_endpoint(attempt) && self.is_forbidden_everywhere())
            }
            _ => verb.is_repeatable() || !fault.maybe_processed(),
        }
    }

    /// How long this call waits before it tries the endpoint of the failed `attempt` again.
    pub(super) fn retry_delay(&self, attempt: &AttemptRecord, fault: &Fault) -> Duration {
        let can_forward_retry =
            || !self.needs_active && self.endpoints.forwarding.header().is_some();
        match fault {
            // There is no need to wait for a standby to catch up if it can forward the retry to the
            // active node.
            Fault::Stale(_) if can_forward_retry() => Duration::ZERO,
            Fault::Redirected { target } if self.may_retry_redirect(attempt, target) => {
                REDIRECT_RETRY_DELAY
            }
            Fault::Locked(_) => LOCKED_RETRY_DELAY,
            _ => jitter::around(RETRY_DELAY).max(fault.retry_after().unwrap_or_default()),
        }
    }

    /// Whether `attempt` followed an earlier failure at its endpoint. A hedge that overlapped with
    /// the failed attempt does not count.
    pub(super) fn is_retry_of_same_endpoint(&self, attempt: &AttemptRecord) -> bool {
        self.failures_at(&attempt.endpoint).any(|failure| failure.retry_at <= attempt.started_at)
    }

    /// Whether the rejection of the token by `endpoint` is final. A standby may not have replicated
    /// a new token yet, so a second endpoint must reject the token too, unless the cluster has only
    /// one endpoint.
    fn is_token_rejection_confirmed(&self, endpoint: &Arc<Endpoint>) -> bool {
        let endpoints = self.endpoints.current();
        endpoints.len() == 1
            || endpoints
                .iter()
                .filter(|other| !Arc::ptr_eq(other, endpoint))
                .any(|other| self.has_failed_with(other, |fault| *fault == Fault::TokenRejected))
    }

    /// Whether every endpoint whose circuit is closed has failed this call with
    /// [`Fault::Forbidden`].
    fn is_forbidden_everywhere(&self) -> bool {
        self.endpoints.current().iter().all(|endpoint| {
            endpoint.health.state().is_circuit_open()
                || self.has_failed_with(endpoint, |fault| matches!(fault, Fault::Forbidden(_)))
        })
    }

    /// Whether a retry at the same endpoint may reach the active node, after `attempt` was
    /// redirected to `target`.
    fn may_retry_redirect(&self, attempt: &AttemptRecord, target: &str) -> bool {
        self.endpoints.may_be_load_balancer(&attempt.endpoint, target)
            && attempt.endpoint.health.state().redirects.may_retry(attempt.served_by)
    }

    /// Whether to keep waiting although the call may not try any endpoint now. `next_eligible_at`
    /// is the earliest time at which it may try one, if known.
    pub(super) fn is_worth_waiting(&self, next_eligible_at: Option<Instant>, now: Instant) -> bool {
        match self.call.node {
            RequiredNode::Any => {
                // Behind a load balancer, an earlier attempt may have reached another node.
                let may_be_overruled = |attempt: &AttemptRecord| {
                    attempt.failure.as_ref().is_some_and(|failure| failure.fault.is_rejection())
                        && self.is_busy(&attempt.endpoint)
                };
                !self.is_retry_rejected || self.attempts.iter().any(may_be_overruled)
            }
            RequiredNode::Active if self.attempts.is_empty() => {
                // A first health check that is still running may find the active node.
                let is_unchecked = |endpoint: &Arc<Endpoint>| !endpoint.health.state().is_checked;
                next_eligible_at.is_some() || self.endpoints.current().iter().any(is_unchecked)
            }
            // Once an attempt has failed, wait only for the quick retry after a redirect.
            RequiredNode::Active => {
                next_eligible_at.is_some_and(|at| at <= now + REDIRECT_RETRY_DELAY)
            }
        }
    }
}
