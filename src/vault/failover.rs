//! Failover between the endpoints of a Vault cluster: retries and request hedging.
//!
//! - **Retries.** If an attempt fails, the next endpoint is tried immediately. The endpoint that
//!   failed becomes eligible again after [`RETRY_DELAY`], because a load balancer may choose a
//!   different node next time. [`retry_policy`] decides which faults are retried, and when.
//! - **Hedging.** If an attempt takes longer than the hedge delay, the next endpoint is tried in
//!   parallel, and the first successful response wins. Slow attempts continue until the deadline,
//!   so calls still succeed if every endpoint is slow.
//! - **Silent connections.** A load balancer or firewall can stop forwarding on all open
//!   connections without closing them. A call that has had no response for two hedge delays is
//!   *stalled*. Its further attempts use new connections, and may also go to a *busy* endpoint,
//!   which is one where the call already has an attempt in flight. If another endpoint responds
//!   first, later calls open new connections to the slow endpoint until it responds again.
//! - **Stale standbys.** A standby that lags behind the active node may reject a valid request. The
//!   next attempt then goes to the active node, whose rejection is final.
//! - **Unrecognized rejections.** An unknown 4xx error may be about the endpoint and not about the
//!   request, so the other endpoints get a brief chance to serve the call. See [`overruling`].
//! - **Redirects.** After a redirect, an endpoint that may be a load balancer is retried almost
//!   immediately. See [`redirects`](super::redirects).
//! - **Logins** are never hedged, and are retried only if Vault cannot have processed them. An
//!   AppRole secret ID may be valid only once, and a rejected login counts toward Vault's user
//!   lockout. To avoid a rejection by a lagging standby, even the first attempt instructs a standby
//!   to forward the login to the active node. After a rejection, the next login prefers another
//!   endpoint.
//!
//! # Why not `tower::retry` and `tower::hedge`?
//!
//! Both resend a request to the same inner service, and have no concept of endpoints or of Vault's
//! active node. Here, each attempt must avoid the endpoints that the call has already tried. A
//! rejection changes which node may serve the next attempt. The final error must list every
//! endpoint. Retries and hedges also share that state, so they cannot be independent layers.

mod overruling;
mod retry_policy;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use http::HeaderValue;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};
use tower::{Service, ServiceExt as _};

use self::overruling::PendingRejection;
use self::retry_policy::RETRY_DELAY;
use super::attempt::{Attempt, AttemptService, Reason};
use super::endpoint_name::EndpointName;
use super::endpoints::{Endpoint, Endpoints};
use super::error::{AttemptError, CallError, CallErrorKind, Fault, VaultRefusal};
use super::health::{Permit, State};
use super::redirects::ServedBy;
use super::request::{Call, RequiredNode, Verb};
use super::response::Response;
use super::role::Role;
use crate::clock::Deadline;

/// If no attempt is in flight, a call fails this long before its deadline.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

/// How long the active node may take to confirm another node's rejection of a request. If the
/// active node hangs, another node may still be able to serve the call in the remaining time.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of endpoints at which one call has attempts in flight. If the cluster has only
/// one endpoint, this limits the attempts instead.
const MAX_BUSY_ENDPOINTS: usize = 3;

/// How long a call waits for a response on a new connection before it also opens one to a busy
/// endpoint. Vault is probably slow or frozen then, so another request would rarely help.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of calls that hedge at the same time.
const MAX_HEDGING_CALLS: usize = 3;

/// How often a call that is waiting to hedge checks for a free [permit](Hedging::permits).
const HEDGE_PERMIT_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The hedge delay before any latency has been measured.
const INITIAL_HEDGE_DELAY: Duration = Duration::from_millis(100);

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

/// When endpoints are ranked, latencies count as equal if they differ by at most this, or by at
/// most a factor of two.
const LATENCY_TOLERANCE: Duration = Duration::from_millis(5);

/// Sends each call to the endpoints of a cluster until one of them serves or rejects it.
///
/// If that does not happen before the call's deadline, the error lists each endpoint and its fault.
#[derive(Clone)]
pub(super) struct Failover {
    inner: AttemptService,
    endpoints: Arc<Endpoints>,
    hedging: Arc<Hedging>,
}

/// The hedging state that all calls to a cluster share.
struct Hedging {
    /// How long an attempt may take before it is hedged.
    delay: ArcSwap<Duration>,
    /// Limits the number of calls that hedge to [`MAX_HEDGING_CALLS`].
    permits: Semaphore,
}

/// The failover state of one call.
struct CallState<'a> {
    inner: &'a AttemptService,
    endpoints: &'a Arc<Endpoints>,
    hedging: &'a Hedging,
    call: Call,
    /// The cluster's hedge delay when the call began.
    hedge_delay: Duration,
    hedge_permit: Option<SemaphorePermit<'a>>,
    /// Every attempt so far, in order.
    attempts: Vec<AttemptRecord>,
    /// The attempts in flight. Each resolves to its index in `attempts`, and its result.
    in_flight: FuturesUnordered<BoxFuture<'static, (usize, Result<Response, Fault>)>>,
    /// When the next attempt starts, unless the call completes first.
    next_attempt_at: Instant,
    /// Whether the next attempt is a hedge, because no attempt has failed since the last one began.
    next_is_hedge: bool,
    /// Whether the next attempt should be served by the active node.
    needs_active: bool,
    /// Whether this call has retried an endpoint after a failure there, and the endpoint rejected
    /// the retry. If so, waiting is unlikely to help, so a [`RequiredNode::Any`] call fails as
    /// soon as no endpoint is eligible.
    is_retry_rejected: bool,
    /// The rejection that ends the call, unless another endpoint overrules it.
    pending_rejection: Option<PendingRejection>,
}

/// An attempt that is in flight or has failed.
struct AttemptRecord {
    endpoint: Arc<Endpoint>,
    started_at: Instant,
    /// Whether any node can serve the attempt, or only the active node.
    served_by: ServedBy,
    has_new_connection: bool,
    /// `None` while the attempt is in flight.
    failure: Option<Failure>,
}

struct Failure {
    fault: Fault,
    /// When this call may try the endpoint again.
    retry_at: Instant,
}

// === impl Failover ===

impl Service<Call> for Failover {
    type Response = Response;
    type Error = CallError;
    type Future = BoxFuture<'static, Result<Response, CallError>>;

    /// Always ready: a call waits for a usable endpoint within its own deadline.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, call: Call) -> Self::Future {
        Box::pin(self.clone().send(call))
    }
}

impl Failover {
    pub(super) fn new(inner: AttemptService, endpoints: Arc<Endpoints>) -> Self {
        let hedging = Hedging {
            delay: ArcSwap::from_pointee(INITIAL_HEDGE_DELAY),
            permits: Semaphore::new(MAX_HEDGING_CALLS),
        };
        Self { inner, endpoints, hedging: Arc::new(hedging) }
    }

    async fn send(self, call: Call) -> Result<Response, CallError> {
        let mut state = CallState::new(&self, call);
        loop {
            // Subscribe before reading the endpoints, so that no change is missed.
            let availability_changed = self.endpoints.availability_changed.notified();
            tokio::pin!(availability_changed);
            availability_changed.as_mut().enable();

            if state.next_attempt_at <= Instant::now() && !state.start_next_attempt() {
                return Err(state.take_error());
            }

            let give_up_at = state.gives_up_at();
            tokio::select! {
                biased;
                Some((index, result)) = state.in_flight.next() => {
                    if let Some(outcome) = state.finish_attempt(index, result) {
                        return outcome;
                    }
                }
                () = availability_changed => if state.in_flight.is_empty() {
                    state.cancel_retry_delays();
                },
                () = sleep_until(state.next_attempt_at.min(give_up_at)) => {
                    if Instant::now() >= give_up_at {
                        return Err(state.take_error());
                    }
                }
            }
        }
    }
}

// === impl CallState: starting attempts ===

impl<'a> CallState<'a> {
    fn new(failover: &'a Failover, call: Call) -> Self {
        Self {
            inner: &failover.inner,
            endpoints: &failover.endpoints,
            hedging: &failover.hedging,
            needs_active: call.node == RequiredNode::Active,
            call,
            hedge_delay: **failover.hedging.delay.load(),
            hedge_permit: None,
            attempts: Vec::new(),
            in_flight: FuturesUnordered::new(),
            next_attempt_at: Instant::now(),
            next_is_hedge: false,
            is_retry_rejected: false,
            pending_rejection: None,
        }
    }

    /// Starts an attempt at the best eligible endpoint, or schedules one for later. Returns `false`
    /// if the call should fail now, because further attempts cannot change its outcome.
    fn start_next_attempt(&mut self) -> bool {
        if self.next_is_hedge
            && let Err(later) = self.try_acquire_hedge()
        {
            self.next_attempt_at = later;
            return true;
        }

        let now = Instant::now();
        let mut eligible_times = Vec::new();
        for (health, endpoint) in self.candidates() {
            match self.try_acquire(&endpoint, now) {
                Ok(permit) => {
                    self.start_attempt(endpoint, &health, permit);
                    return true;
                }
                Err(eligible_at) => eligible_times.push(eligible_at),
            }
        }

        let next_eligible_at = eligible_times.into_iter().min();
        self.next_attempt_at = next_eligible_at.unwrap_or(now + RETRY_DELAY);
        self.is_worth_waiting(next_eligible_at, now)
            && self.is_overruling_possible(next_eligible_at)
    }

    /// When the call fails, unless an attempt decides it earlier.
    fn gives_up_at(&self) -> Instant {
        let deadline = self.call.deadline.instant();
        match &self.pending_rejection {
            Some(rejection) => rejection.final_at,
            None if self.in_flight.is_empty() => deadline - DEADLINE_MARGIN,
            None => deadline,
        }
    }

    /// Acquires permission to hedge, or returns the time at which to try again.
    fn try_acquire_hedge(&mut self) -> Result<(), Instant> {
        // There is only one active node, so hedging a request for it would not help.
        let is_useful = self.call.verb.is_repeatable() && !self.needs_active;
        if !is_useful {
            return Err(self.call.deadline.instant());
        }
        if self.hedge_permit.is_none() {
            let permit = self.hedging.permits.try_acquire();
            let permit = permit.map_err(|_| Instant::now() + HEDGE_PERMIT_POLL_INTERVAL)?;
            self.hedge_permit = Some(permit);
        }
        Ok(())
    }

    /// Acquires permission to try `endpoint`. If this call or the endpoint's circuit breaker does
    /// not allow that yet, returns the time at which to try again.
    fn try_acquire(&self, endpoint: &Arc<Endpoint>, now: Instant) -> Result<Permit, Instant> {
        let retry_at = self.failures_at(endpoint).map(|failure| failure.retry_at).max();
        let must_stall_first = self.is_busy(endpoint) && !self.is_hedge_at_only_endpoint();
        let reconnects_at = self.reconnects_at().filter(|_| must_stall_first);
        match retry_at.max(reconnects_at) {
            Some(eligible_at) if eligible_at > now => Err(eligible_at),
            _ => endpoint.health.try_acquire(),
        }
    }

    /// Returns the endpoints that are suitable for the next attempt, best first.
    fn candidates(&self) -> Vec<(State, Arc<Endpoint>)> {
        let endpoints = self.endpoints.current();
        let mut candidates: Vec<_> = endpoints
            .iter()
            .filter(|endpoint| !self.is_busy(endpoint) || self.may_try_busy(endpoint))
            .filter(|endpoint| self.may_overrule(endpoint))
            .map(|endpoint| (endpoint.health.state(), Arc::clone(endpoint)))
            .collect();

        let route = self.endpoints.route(&self.call);
        candidates.retain(|(health, endpoint)| route.admits(endpoint, health));
        if self.call.node == RequiredNode::Active && self.endpoints.forwarding.header().is_none() {
            // Without a header that makes it forward the request (see `forwarding`), a standby
            // qualifies only if it always forwards.
            candidates.retain(|(health, endpoint)| {
                health.role == Role::Active
                    || health.standbys_forward
                    || self.index_for_login(endpoint, health).is_some()
            });
        }
        if self.call.verb == Verb::Login {
            // Wait for the endpoint's first health check, because it shows whether and how the
            // endpoint can forward the login.
            candidates.retain(|(health, _)| health.is_checked);
        }

        let prefers_active = self.needs_active || self.call.verb.grants_lease();
        let mut busy: Vec<_> =
            candidates.extract_if(.., |(_, endpoint)| self.is_busy(endpoint)).collect();
        let busy_count = endpoints.iter().filter(|endpoint| self.is_busy(endpoint)).count();
        if busy_count >= MAX_BUSY_ENDPOINTS {
            candidates.clear();
        }

        // A busy endpoint may be a frozen node, where another attempt would hang too.
        sort_by_preference(&mut candidates, prefers_active);
        sort_by_preference(&mut busy, prefers_active);
        // An earlier login may have been rejected because of its endpoint.
        if self.call.verb == Verb::Login
            && !self.needs_active
            && self.endpoints.clone_status().lets_logins_take_turns()
        {
            candidates
                .sort_by_key(|(health, _)| (health.is_circuit_open(), health.login_failed_at));
        }
        candidates.append(&mut busy);
        candidates
    }

    /// Whether another attempt at the busy `endpoint` may help. It does not if a new connection to
    /// that endpoint is waiting too, or if Vault keeps rejecting the call.
    fn may_try_busy(&self, endpoint: &Arc<Endpoint>) -> bool {
        let has_new_connection =
            self.in_flight_at(endpoint).any(|attempt| attempt.has_new_connection);
        self.is_hedge_at_only_endpoint() || !(has_new_connection || self.is_retry_rejected)
    }

    /// Whether the next attempt is a hedge, and the cluster has only one endpoint. That endpoint
    /// may be a load balancer, so any other connection may reach another node.
    fn is_hedge_at_only_endpoint(&self) -> bool {
        self.next_is_hedge
            && self.endpoints.current().len() == 1
            && self.in_flight.len() < MAX_BUSY_ENDPOINTS
    }

    /// When the call counts as stalled, or `None` if it has no attempt in flight. This is later
    /// than the first hedge, so that the hedge of an occasional slow response does not have to wait
    /// for a TLS handshake.
    fn stalls_at(&self) -> Option<Instant> {
        let first = self.attempts.first().filter(|_| !self.in_flight.is_empty())?;
        Some(first.started_at + 2 * self.hedge_delay)
    }

    /// When the call may open a new connection to a busy endpoint.
    fn reconnects_at(&self) -> Option<Instant> {
        let is_waiting = |attempt: &&AttemptRecord| attempt.failure.is_none();
        let waiting =
            self.attempts.iter().filter(is_waiting).rfind(|attempt| attempt.has_new_connection);
        self.stalls_at().max(waiting.map(|attempt| attempt.started_at + RECONNECT_INTERVAL))
    }

    fn start_attempt(&mut self, endpoint: Arc<Endpoint>, health: &State, permit: Permit) {
        let index = self.attempts.len();
        let reason = match index {
            _ if self.next_is_hedge => Reason::Hedge,
            0 => Reason::First,
            _ => Reason::Retry,
        };
        let call = self.call_for(&endpoint, health);
        let served_by = ServedBy::for_call(&call);
        let has_new_connection = call.needs_new_connection;
        let attempt = Attempt {
            call,
            endpoint: Arc::clone(&endpoint),
            endpoints: Arc::clone(self.endpoints),
            number: index + 1,
            reason,
            is_request_suspect: self.pending_rejection.is_some(),
            _permit: permit,
        };
        let response = self.inner.clone().oneshot(Arc::new(attempt));
        self.in_flight.push(response.map(move |result| (index, result)).boxed());

        let started_at = Instant::now();
        self.attempts.push(AttemptRecord {
            endpoint,
            started_at,
            served_by,
            has_new_connection,
            failure: None,
        });
        self.next_is_hedge = true;
        self.next_attempt_at = started_at + self.hedge_delay;
    }

    /// Returns the call to send to `endpoint`, with a forwarding index if the call needs the
    /// active node. That header value makes a standby forward the request.
    fn call_for(&self, endpoint: &Arc<Endpoint>, health: &State) -> Call {
        let mut call = self.call.clone();
        call.needs_new_connection = self.needs_new_connection(endpoint, health);
        if self.needs_active {
            call.forwarding_index = self.endpoints.forwarding.header();
            if call.node == RequiredNode::Any {
                call.deadline = call.deadline.min(Deadline::after(CONFIRMATION_TIMEOUT));
            }
        }
        if call.forwarding_index.is_none() {
            call.forwarding_index = self.index_for_login(endpoint, health);
        }
        call
    }

    /// Whether an attempt at `endpoint` must avoid the pooled connections.
    fn needs_new_connection(&self, endpoint: &Arc<Endpoint>, health: &State) -> bool {
        // If the endpoint accepts no new connections, its pooled ones may still work.
        let cannot_connect = |fault: &Fault| matches!(fault, Fault::Tls(_) | Fault::Unreachable(_));
        if !self.is_busy(endpoint)
            && self.has_failed_with(endpoint, cannot_connect)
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

    /// The forwarding index that makes `endpoint` pass a login, or the lookup of the secret ID that
    /// follows it, to the active node. `None` for other calls, or if the endpoint cannot forward.
    ///
    /// The index is derived from the health check, because before the first login there is no
    /// response to read an index from. If the endpoint rejects that index, the login is sent
    /// without it.
    fn index_for_login(&self, endpoint: &Arc<Endpoint>, health: &State) -> Option<HeaderValue> {
        let was_rejected = self.has_failed_with(endpoint, |fault| {
            matches!(fault, Fault::Declined { status: 400, .. })
        });
        if !self.call.verb.is_part_of_login() || !health.forwards_on_request || was_rejected {
            return None;
        }
        self.endpoints.forwarding.header_for_cluster(health.cluster_id.clone()?)
    }

    /// Makes every endpoint eligible again, because one of them may have recovered.
    fn cancel_retry_delays(&mut self) {
        let now = Instant::now();
        self.next_attempt_at = now;
        for failure in self.attempts.iter_mut().filter_map(|attempt| attempt.failure.as_mut()) {
            failure.retry_at = now;
        }
    }

    fn is_busy(&self, endpoint: &Arc<Endpoint>) -> bool {
        self.in_flight_at(endpoint).next().is_some()
    }

    fn in_flight_at(&self, endpoint: &Arc<Endpoint>) -> impl Iterator<Item = &AttemptRecord> {
        self.attempts
            .iter()
            .filter(|attempt| attempt.failure.is_none() && Arc::ptr_eq(&attempt.endpoint, endpoint))
    }

    fn failures_at(&self, endpoint: &Arc<Endpoint>) -> impl Iterator<Item = &Failure> {
        self.attempts
            .iter()
            .filter(|attempt| Arc::ptr_eq(&attempt.endpoint, endpoint))
            .filter_map(|attempt| attempt.failure.as_ref())
    }

    fn has_failed_with(&self, endpoint: &Arc<Endpoint>, matches: fn(&Fault) -> bool) -> bool {
        self.failures_at(endpoint).any(|failure| matches(&failure.fault))
    }
}

// === impl CallState: finishing attempts ===

impl CallState<'_> {
    /// Handles the result of an attempt. Returns the outcome of the call if it is now decided.
    fn finish_attempt(
        &mut self,
        index: usize,
        result: Result<Response, Fault>,
    ) -> Option<Result<Response, CallError>> {
        let attempt = &self.attempts[index];
        if self.call.verb == Verb::Login {
            self.record_login(&attempt.endpoint, &result);
        }
        let fault = match result {
            Ok(response) => {
                self.record_winner(attempt);
                self.record_overruled_by(&attempt.endpoint);
                return Some(Ok(response));
            }
            // A clone's policies may differ, so its rejection does not replace the pending one.
            Err(Fault::Refused(_))
                if self.pending_rejection.is_some()
                    && !self.endpoints.clone_status().trusts_other_rejections() =>
            {
                return Some(Err(self.take_error()));
            }
            Err(Fault::Refused(refusal)) => {
                self.record_winner(attempt);
                return Some(Err(self.refusal_error(refusal, &attempt.endpoint.name)));
            }
            Err(Fault::Unrecognized(message)) if self.is_discredited(&attempt.endpoint) => {
                Fault::Overruled(message)
            }
            Err(Fault::Unrecognized(message)) => {
                self.hold_rejection(index, message);
                return None;
            }
            Err(fault) => fault,
        };

        let is_retryable = self.is_retryable(attempt, &fault);
        let retry_delay = self.retry_delay(attempt, &fault);
        // Each node has its own connection to the hardware security module (HSM), so an HSM error
        // applies only to that node.
        let is_hsm_error = matches!(fault, Fault::Hsm(_));
        if fault.is_rejection()
            && self.is_retry_of_same_endpoint(attempt)
            && (!is_hsm_error || self.in_flight.is_empty())
        {
            self.is_retry_rejected = true;
        }
        self.needs_active =
            (fault.is_rejection() && !is_hsm_error) || self.call.node == RequiredNode::Active;

        let now = Instant::now();
        self.attempts[index].failure = Some(Failure { fault, retry_at: now + retry_delay });
        if !is_retryable || self.call.deadline.remaining().is_zero() {
            return Some(Err(self.take_error()));
        }
        self.next_attempt_at = now;
        self.next_is_hedge = false;
        None
    }

    /// After a rejected login, makes the endpoints take turns until a login succeeds.
    fn record_login(&self, endpoint: &Endpoint, result: &Result<Response, Fault>) {
        let Err(fault) = result else { return self.endpoints.forget_rejected_logins() };
        let has_failed = |other: &Arc<Endpoint>| other.health.state().login_failed_at.is_some();
        if matches!(fault, Fault::Refused(_) | Fault::Stale(_))
            || self.endpoints.current().iter().any(has_failed)
        {
            endpoint.health.set_login_failed_at(Some(Instant::now()));
        }
    }

    /// Updates the hedge delay and the other endpoints' health after `winner` has decided the call.
    fn record_winner(&self, winner: &AttemptRecord) {
        let latency = winner.started_at.elapsed();
        self.adapt_hedge_delay(latency);

        // The other attempts are about to be canceled, so their circuit breakers would never see a
        // timeout. Record a failure for each attempt that is clearly slower than the winner.
        for loser in self.attempts.iter().filter(|attempt| attempt.failure.is_none()) {
            let waited = loser.started_at.elapsed();
            let is_slow = waited >= latency + self.hedge_delay;
            if is_slow && !Arc::ptr_eq(&loser.endpoint, &winner.endpoint) {
                loser.endpoint.health.record_overtaken(waited);
            }
        }
    }

    fn adapt_hedge_delay(&self, latency: Duration) {
        let factor =
            if latency > self.hedge_delay { HEDGE_DELAY_GROWTH } else { HEDGE_DELAY_DECAY };
        let delay = self.hedge_delay.mul_f64(factor).clamp(MIN_HEDGE_DELAY, MAX_HEDGE_DELAY);
        self.hedging.delay.store(Arc::new(delay));
    }

    fn refusal_error(&self, refusal: VaultRefusal, endpoint: &EndpointName) -> CallError {
        let kind = CallErrorKind::Refused { refusal, endpoint: endpoint.clone() };
        CallError { cluster: self.endpoints.cluster.clone(), kind, attempts: Vec::new() }
    }

    /// Builds the error of a call that no endpoint has served. It lists every endpoint, including
    /// those that the call did not try.
    fn take_error(&mut self) -> CallError {
        let mut errors: Vec<_> = std::mem::take(&mut self.attempts)
            .into_iter()
            .map(|attempt| AttemptError {
                endpoint: attempt.endpoint.name.clone(),
                fault: attempt.failure.map_or(Fault::Deadline, |failure| failure.fault),
            })
            .collect();

        if let Some(PendingRejection { endpoint, message, .. }) = self.pending_rejection.take() {
            // The rejection must not hide an invalid token, which only a new login can repair. A
            // clone rejects valid tokens too.
            errors.retain(|error| {
                error.fault == Fault::TokenRejected
                    && self.endpoints.clone_status().trusts_other_rejections()
            });
            let error = self.refusal_error(VaultRefusal::BadRequest(message), &endpoint);
            return CallError { attempts: errors, ..error };
        }

        // If every node reports an HSM error, the cause is not one node's connection to the HSM, so
        // report a final rejection. An overruled endpoint has not passed the request to an HSM.
        let mut relevant =
            errors.iter().filter(|error| !matches!(error.fault, Fault::Overruled(_)));
        if let Some(AttemptError { endpoint, fault: Fault::Hsm(message) }) = relevant.next()
            && relevant.all(|error| matches!(error.fault, Fault::Hsm(_)))
            && self.call.node == RequiredNode::Any
        {
            return self.refusal_error(VaultRefusal::BadRequest(message.clone()), endpoint);
        }

        for last_error in self.endpoints.errors(&Fault::NotTried(None)) {
            if errors.iter().all(|error| error.endpoint != last_error.endpoint) {
                errors.push(last_error);
            }
        }
        CallError::new(self.endpoints.cluster.clone(), errors)
    }
}

/// Sorts endpoints by preference: closed circuits first, then the active node if it is preferred,
/// then the lowest expected latency. Endpoints with similar latencies keep their configured order.
fn sort_by_preference<T>(candidates: &mut [(State, T)], prefers_active: bool) {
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

#[cfg(test)]
mod tests;
