//! Chooses the endpoint for a call's next attempt, and how the request is sent there.
//!
//! [`selection`](crate::vault::selection) decides which Vault cluster may receive the call. This
//! module ranks the endpoints of that cluster, given the attempts that the call has already made.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::overruling::PendingRejection;
use super::{CallView, logins};
use crate::clock::Deadline;
use crate::vault::endpoints::Endpoint;
use crate::vault::health::{Permit, State};
use crate::vault::pace::BACKGROUND_BUDGET;
use crate::vault::role::Role;
use crate::vault::{Call, Fault, RequiredNode, Verb};

/// How long the active node may take to confirm another node's rejection of a request. If the
/// active node hangs, another node may still be able to serve the call in the remaining time.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of endpoints at which one call has attempts in flight. If the cluster has
/// only one endpoint, this limits the attempts instead.
const MAX_BUSY_ENDPOINTS: usize = 3;

/// How long a call waits for a response on a new connection before it also opens one to a busy
/// endpoint. Vault is probably slow or frozen then, so another request would rarely help.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// When endpoints are ranked, latencies count as equal if they differ by at most this, or by at
/// most a factor of two.
const LATENCY_TOLERANCE: Duration = Duration::from_millis(5);

/// When a call starts its next attempt, and what kind of attempt that is.
#[derive(Clone, Copy)]
pub(super) struct NextAttempt {
    /// When the attempt starts, unless the call completes first.
    pub(super) at: Instant,
    /// Whether the attempt is a hedge, because no attempt has failed since the last one began.
    pub(super) is_hedge: bool,
    /// Whether the attempt should be served by the active node.
    pub(super) needs_active: bool,
}

/// The facts on which the choice of the next attempt depends.
pub(super) struct Chooser<'a> {
    pub(super) view: CallView<'a>,
    pub(super) next: NextAttempt,
    pub(super) hedge_delay: Duration,
    pub(super) pending_rejection: Option<&'a PendingRejection>,
}

/// An attempt that can start now.
pub(super) struct Choice {
    pub(super) endpoint: Arc<Endpoint>,
    /// The call as it is sent to this endpoint.
    pub(super) call: Call,
    pub(super) permit: Permit,
}

impl Chooser<'_> {
    /// Chooses the best endpoint that is eligible at the time `now`, and acquires a permit from its
    /// circuit breaker. If no endpoint is eligible, returns when the first one will be, if known.
    pub(super) fn choose(&self, now: Instant) -> Result<Choice, Option<Instant>> {
        let mut eligible_times = Vec::new();
        for (health, endpoint) in self.candidates() {
            match self.try_acquire(&endpoint, now) {
                Ok(permit) => {
                    let call = self.call_for(&endpoint, &health);
                    return Ok(Choice { endpoint, call, permit });
                }
                Err(eligible_at) => eligible_times.push(eligible_at),
            }
        }
        Err(eligible_times.into_iter().min())
    }

    /// Returns the endpoints that are suitable for the next attempt, best first.
    fn candidates(&self) -> Vec<(State, Arc<Endpoint>)> {
        let CallView { call, endpoints, log } = self.view;
        let current = endpoints.current();
        let mut candidates: Vec<_> = current
            .iter()
            .filter(|endpoint| !log.is_busy(endpoint) || self.may_try_busy(endpoint))
            .filter(|endpoint| self.may_overrule(endpoint))
            .map(|endpoint| (endpoint.health.state(), Arc::clone(endpoint)))
            .collect();

        let route = endpoints.route(call);
        candidates.retain(|(health, endpoint)| route.admits(endpoint, health));
        if call.node == RequiredNode::Active && endpoints.forwarding.header().is_none() {
            // Without a header that makes it forward the request (see `forwarding`), a standby
            // qualifies only if it always forwards.
            candidates.retain(|(health, endpoint)| {
                health.role == Role::Active
                    || health.standbys_forward
                    || logins::forwarding_index(self.view, endpoint, health).is_some()
            });
        }
        if call.verb == Verb::Login {
            candidates.retain(|(health, _)| logins::is_ready(health));
        }

        let prefers_active = self.next.needs_active || call.verb.grants_lease();
        let mut busy: Vec<_> =
            candidates.extract_if(.., |(_, endpoint)| log.is_busy(endpoint)).collect();
        let busy_count = current.iter().filter(|endpoint| log.is_busy(endpoint)).count();
        if busy_count >= MAX_BUSY_ENDPOINTS {
            candidates.clear();
        }

        sort_by_preference(&mut candidates, prefers_active);
        sort_by_preference(&mut busy, prefers_active);
        if call.verb == Verb::Login && !self.next.needs_active {
            logins::take_turns(&mut candidates, endpoints);
        }
        // A busy endpoint may be a frozen node, where another attempt would hang too.
        candidates.append(&mut busy);
        candidates
    }

    /// Whether `endpoint` may still overrule the pending rejection. Always true if there is none.
    fn may_overrule(&self, endpoint: &Arc<Endpoint>) -> bool {
        self.pending_rejection
            .is_none_or(|rejection| rejection.may_be_overruled_by(self.view, endpoint))
    }

    /// Acquires permission to try `endpoint`. If this call or the endpoint's circuit breaker does
    /// not allow that yet, returns the time at which to try again.
    fn try_acquire(&self, endpoint: &Arc<Endpoint>, now: Instant) -> Result<Permit, Instant> {
        let retry_at = self.view.log.failures_at(endpoint).map(|failure| failure.retry_at).max();
        let must_stall_first = self.view.log.is_busy(endpoint) && !self.is_hedge_at_only_endpoint();
        let reconnects_at = self.reconnects_at().filter(|_| must_stall_first);
        match retry_at.max(reconnects_at) {
            Some(eligible_at) if eligible_at > now => Err(eligible_at),
            _ => endpoint.health.try_acquire(),
        }
    }

    /// Whether another attempt at the busy `endpoint` may help. It does not if a new connection to
    /// that endpoint is waiting too, or if Vault keeps rejecting the call.
    fn may_try_busy(&self, endpoint: &Arc<Endpoint>) -> bool {
        let has_new_connection =
            self.view.log.in_flight_at(endpoint).any(|attempt| attempt.has_new_connection);
        self.is_hedge_at_only_endpoint() || !(has_new_connection || self.view.log.is_retry_rejected)
    }

    /// Whether the next attempt is a hedge, and the cluster has only one endpoint. That endpoint
    /// may be a load balancer, so any other connection may reach another node.
    fn is_hedge_at_only_endpoint(&self) -> bool {
        self.next.is_hedge
            && self.view.endpoints.current().len() == 1
            && self.view.log.in_flight().count() < MAX_BUSY_ENDPOINTS
    }

    /// When the call counts as stalled, or `None` if it has no attempt in flight. This is later
    /// than the first hedge, so that the hedge of an occasional slow response does not have to wait
    /// for a TLS handshake.
    fn stalls_at(&self) -> Option<Instant> {
        let is_waiting = self.view.log.in_flight().next().is_some();
        let first = self.view.log.attempts().first().filter(|_| is_waiting)?;
        Some(first.started_at + 2 * self.hedge_delay)
    }

    /// When the call may open a new connection to a busy endpoint.
    fn reconnects_at(&self) -> Option<Instant> {
        let waiting = self.view.log.in_flight().rfind(|attempt| attempt.has_new_connection);
        self.stalls_at().max(waiting.map(|attempt| attempt.started_at + RECONNECT_INTERVAL))
    }

    /// Returns the call to send to `endpoint`, with a forwarding index if the call needs the
    /// active node. That header value makes a standby forward the request.
    fn call_for(&self, endpoint: &Arc<Endpoint>, health: &State) -> Call {
        let mut call = self.view.call.clone();
        call.needs_new_connection = self.needs_new_connection(endpoint, health);
        if self.next.needs_active {
            call.forwarding_index = self.view.endpoints.forwarding.header();
            if call.node == RequiredNode::Any {
                call.deadline = call.deadline.min(self.confirmation_deadline());
            }
        }
        if call.verb == Verb::Login {
            call.deadline = call.deadline.max(Deadline::after(BACKGROUND_BUDGET));
        }
        if call.forwarding_index.is_none() {
            call.forwarding_index = logins::forwarding_index(self.view, endpoint, health);
        }
        call
    }

    /// Returns when to give up on the confirmation of a rejection. A slow Vault gets more time, but
    /// half of what the call has left remains for another node.
    fn confirmation_deadline(&self) -> Deadline {
        let CallView { call, endpoints, .. } = self.view;
        let extended = endpoints.pace.extend(CONFIRMATION_TIMEOUT);
        Deadline::after(extended.min(call.deadline.remaining() / 2).max(CONFIRMATION_TIMEOUT))
    }

    /// Whether an attempt at `endpoint` must avoid the pooled connections.
    fn needs_new_connection(&self, endpoint: &Arc<Endpoint>, health: &State) -> bool {
        // If the endpoint accepts no new connections, its pooled ones may still work.
        let cannot_connect = |fault: &Fault| {
            matches!(fault, Fault::Tls(_) | Fault::UnusableFile(_) | Fault::Unreachable(_))
        };
        if !self.view.log.is_busy(endpoint)
            && self.view.log.has_failed_with(endpoint, cannot_connect)
            && !health.has_pending_request()
        {
            return false;
        }

        let is_stalled = self.stalls_at().is_some_and(|stalls_at| stalls_at <= Instant::now());
        // An open circuit admits few requests. While other requests get no response, a trial on a
        // pooled connection could take the turn of a stalled call, and then get no response either.
        is_stalled
            || health.was_overtaken
            || (health.is_circuit_open() && health.has_pending_request())
    }
}

/// Sorts endpoints by preference: closed circuits first, then the active node if it is preferred,
/// then the lowest expected latency. Endpoints with similar latencies keep their configured order.
pub(super) fn sort_by_preference<T>(candidates: &mut [(State, T)], prefers_active: bool) {
    let tier =
        |health: &State| (health.is_circuit_open(), prefers_active && health.role != Role::Active);
    // An endpoint without a measurement is assumed to be fast.
    let cost = |health: &State| health.cost().unwrap_or_default();

    candidates.sort_by_key(|(health, _)| tier(health));
    for same_tier in candidates.chunk_by_mut(|(a, _), (b, _)| tier(a) == tier(b)) {
        let lowest = same_tier.iter().map(|(health, _)| cost(health)).min().unwrap_or_default();
        let tolerated = (lowest * 2).max(lowest + LATENCY_TOLERANCE);
        // The sort is stable, so all endpoints within the tolerance stay in order.
        same_tier.sort_by_key(|(health, _)| cost(health).max(tolerated));
    }
}
