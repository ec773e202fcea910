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
//! - **Logins** are never hedged, and are retried only if Vault cannot have processed them. See
//!   [`logins`].
//!
//! This file starts the attempts and handles their results. It records them in [`attempt_log`], and
//! asks [`next_attempt`] where the next one goes. [`hedging`] has the hedge delay, and
//! [`call_error`] describes a call that has failed.
//!
//! # Why not `tower::retry` and `tower::hedge`?
//!
//! Both resend a request to the same inner service, and have no concept of endpoints or of Vault's
//! active node. Here, each attempt must avoid the endpoints that the call has already tried. A
//! rejection changes which node may serve the next attempt. The final error must list every
//! endpoint. Retries and hedges also share that state, so they cannot be independent layers.

mod attempt_log;
mod call_error;
mod hedging;
mod logins;
mod next_attempt;
mod overruling;
mod retry_policy;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep_until};
use tower::{Service, ServiceExt as _};

use self::attempt_log::{AttemptLog, AttemptRecord, Failure};
use self::hedging::{CallHedging, Hedging};
use self::next_attempt::{Choice, Chooser, NextAttempt};
use self::overruling::PendingRejection;
use self::retry_policy::RETRY_DELAY;
use super::attempt::{Attempt, AttemptService, Reason};
use super::endpoints::Endpoints;
use super::error::{CallError, Fault};
use super::pace::BACKGROUND_BUDGET;
use super::redirects::ServedBy;
use super::request::{Call, RequiredNode, Verb};
use super::response::Response;

/// If no attempt is in flight, a call fails this long before its deadline.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

/// Sends each call to the endpoints of a cluster until one of them serves or rejects it.
///
/// If that does not happen before the call's deadline, the error lists each endpoint and its fault.
#[derive(Clone)]
pub(super) struct Failover {
    inner: AttemptService,
    endpoints: Arc<Endpoints>,
    hedging: Arc<Hedging>,
}

/// The failover state of one call.
struct CallState<'a> {
    failover: &'a Failover,
    call: Call,
    log: AttemptLog,
    /// The attempts in flight. Each resolves to its index in the log, and its result.
    in_flight: FuturesUnordered<BoxFuture<'static, (usize, Result<Response, Fault>)>>,
    next: NextAttempt,
    hedging: CallHedging<'a>,
    /// The rejection that ends the call, unless another endpoint overrules it.
    pending_rejection: Option<PendingRejection>,
}

/// A read-only view of a call, on which the submodules base their decisions.
#[derive(Clone, Copy)]
struct CallView<'a> {
    call: &'a Call,
    endpoints: &'a Endpoints,
    log: &'a AttemptLog,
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
        Self { inner, endpoints, hedging: Arc::new(Hedging::new()) }
    }

    async fn send(self, call: Call) -> Result<Response, CallError> {
        let mut state = CallState::new(&self, call);
        loop {
            // Subscribe before reading the endpoints, so that no change is missed.
            let availability_changed = self.endpoints.availability_changed.notified();
            tokio::pin!(availability_changed);
            availability_changed.as_mut().enable();

            if state.next.at <= Instant::now() && !state.start_next_attempt() {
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
                () = sleep_until(state.next.at.min(give_up_at)) => {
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
        let needs_active = call.node == RequiredNode::Active;
        Self {
            failover,
            call,
            log: AttemptLog::default(),
            in_flight: FuturesUnordered::new(),
            next: NextAttempt { at: Instant::now(), is_hedge: false, needs_active },
            hedging: failover.hedging.begin_call(),
            pending_rejection: None,
        }
    }

    fn view(&self) -> CallView<'_> {
        CallView { call: &self.call, endpoints: &self.failover.endpoints, log: &self.log }
    }

    /// Starts an attempt at the best eligible endpoint, or schedules one for later. Returns `false`
    /// if the call should fail now, because further attempts cannot change its outcome.
    fn start_next_attempt(&mut self) -> bool {
        if self.next.is_hedge
            && let Err(later) = self.try_acquire_hedge()
        {
            self.next.at = later;
            return true;
        }

        let now = Instant::now();
        let chooser = Chooser {
            view: self.view(),
            next: self.next,
            hedge_delay: self.hedging.delay,
            pending_rejection: self.pending_rejection.as_ref(),
        };
        match chooser.choose(now) {
            Ok(choice) => {
                self.start_attempt(choice);
                true
            }
            Err(next_eligible_at) => {
                self.next.at = next_eligible_at.unwrap_or(now + RETRY_DELAY);
                let view = self.view();
                let may_be_overruled = |rejection: &PendingRejection| {
                    rejection.may_be_overruled(view, next_eligible_at)
                };
                retry_policy::is_worth_waiting(view, next_eligible_at, now)
                    && self.pending_rejection.as_ref().is_none_or(may_be_overruled)
            }
        }
    }

    /// When the call fails, unless an attempt decides it earlier.
    fn gives_up_at(&self) -> Instant {
        let deadline = self.call.deadline.instant();
        match &self.pending_rejection {
            Some(rejection) => rejection.final_at,
            None if self.in_flight.is_empty() => deadline - DEADLINE_MARGIN,
            // A login that has been sent ends on its own. See `login_wait`.
            None if self.call.verb == Verb::Login => deadline + BACKGROUND_BUDGET,
            None => deadline,
        }
    }

    /// Acquires permission to hedge, or returns the time at which to try again.
    fn try_acquire_hedge(&mut self) -> Result<(), Instant> {
        // There is only one active node, so hedging a request for it would not help.
        let is_useful = self.call.verb.is_repeatable() && !self.next.needs_active;
        if !is_useful {
            return Err(self.gives_up_at());
        }
        self.hedging.try_acquire()
    }

    fn start_attempt(&mut self, Choice { endpoint, call, permit }: Choice) {
        let index = self.log.attempts().len();
        let reason = match index {
            _ if self.next.is_hedge => Reason::Hedge,
            0 => Reason::First,
            _ => Reason::Retry,
        };
        let served_by = ServedBy::for_call(&call);
        let has_new_connection = call.needs_new_connection;
        let attempt = Attempt {
            call,
            call_deadline: self.call.deadline,
            endpoint: Arc::clone(&endpoint),
            endpoints: Arc::clone(&self.failover.endpoints),
            number: index + 1,
            reason,
            is_request_suspect: self.pending_rejection.is_some(),
            _permit: permit,
        };
        let response = self.failover.inner.clone().oneshot(Arc::new(attempt));
        self.in_flight.push(response.map(move |result| (index, result)).boxed());

        let started_at = Instant::now();
        self.log.record_start(AttemptRecord {
            endpoint,
            started_at,
            served_by,
            has_new_connection,
            failure: None,
        });
        self.next.is_hedge = true;
        self.next.at = started_at + self.hedging.delay;
    }

    /// Makes every endpoint eligible again, because one of them may have recovered.
    fn cancel_retry_delays(&mut self) {
        let now = Instant::now();
        self.next.at = now;
        self.log.cancel_retry_delays(now);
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
        let endpoints = &self.failover.endpoints;
        let attempt = &self.log.attempts()[index];
        if self.call.verb == Verb::Login {
            logins::record_result(endpoints, &attempt.endpoint, &result);
        }
        match result {
            Ok(response) => {
                self.record_winner(attempt);
                overruling::record_overruled_by(self.view(), &attempt.endpoint);
                Some(Ok(response))
            }
            Err(Fault::Refused(refusal)) => {
                if self.pending_rejection.is_some()
                    && !endpoints.clone_status().trusts_other_rejections()
                {
                    return Some(Err(self.take_error()));
                }
                self.record_winner(attempt);
                Some(Err(call_error::refused(endpoints, refusal, &attempt.endpoint.name)))
            }
            Err(Fault::Unrecognized(message)) => {
                if overruling::is_discredited(endpoints, &attempt.endpoint) {
                    return self.fail_attempt(index, Fault::Overruled(message)).map(Err);
                }
                self.hold_rejection(index, message);
                None
            }
            Err(fault) => self.fail_attempt(index, fault).map(Err),
        }
    }

    /// Records that the attempt at `index` has failed, and schedules the next one. Returns the
    /// call's error if the call must not continue.
    fn fail_attempt(&mut self, index: usize, fault: Fault) -> Option<CallError> {
        let view = self.view();
        let attempt = &self.log.attempts()[index];
        let is_retryable = retry_policy::is_retryable(view, attempt, &fault);
        let retry_delay = retry_policy::retry_delay(view, attempt, &fault, self.next.needs_active);
        // Each node has its own connection to the hardware security module (HSM), so an HSM error
        // applies only to that node.
        let is_hsm_error = matches!(fault, Fault::Hsm(_));
        if fault.is_rejection()
            && self.log.is_retry_of_same_endpoint(attempt)
            && (!is_hsm_error || self.in_flight.is_empty())
        {
            self.log.is_retry_rejected = true;
        }
        self.next.needs_active =
            (fault.is_rejection() && !is_hsm_error) || self.call.node == RequiredNode::Active;

        let now = Instant::now();
        self.log.record_failure(index, Failure { fault, retry_at: now + retry_delay });
        if !is_retryable || self.call.deadline.remaining().is_zero() {
            return Some(self.take_error());
        }
        self.next.at = now;
        self.next.is_hedge = false;
        None
    }

    /// Records that the attempt at `index` was rejected with the unrecognized `message`, and
    /// schedules the next one.
    fn hold_rejection(&mut self, index: usize, message: String) {
        let now = Instant::now();
        if self.pending_rejection.is_none() {
            let endpoint = &self.log.attempts()[index].endpoint;
            let rejection = PendingRejection::new(self.view(), endpoint, message.clone(), now);
            self.pending_rejection = Some(rejection);
        }
        let fault = Fault::Unrecognized(message);
        self.log.record_failure(index, Failure { fault, retry_at: now });
        self.next.at = now;
        self.next.is_hedge = false;
    }

    /// Updates the hedge delay and the other endpoints' health after `winner` has decided the call.
    fn record_winner(&self, winner: &AttemptRecord) {
        let latency = winner.started_at.elapsed();
        self.hedging.adapt_delay(latency);

        // The other attempts are about to be canceled, so their circuit breakers would never see a
        // timeout. Record a failure for each attempt that is clearly slower than the winner.
        for loser in self.log.in_flight() {
            let waited = loser.started_at.elapsed();
            let is_slow = waited >= latency + self.hedging.delay;
            if is_slow && !Arc::ptr_eq(&loser.endpoint, &winner.endpoint) {
                loser.endpoint.health.record_overtaken(waited);
            }
        }
    }

    /// Builds the error of a call that gives up.
    fn take_error(&mut self) -> CallError {
        let log = std::mem::take(&mut self.log);
        let pending_rejection = self.pending_rejection.take();
        call_error::from_attempts(&self.call, &self.failover.endpoints, log, pending_rejection)
    }
}

#[cfg(test)]
mod tests;
