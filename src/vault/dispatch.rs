//! Decides which endpoint is asked when, until one answers.
//!
//! - If an attempt fails, the next endpoint is asked at once. The one that failed is asked again
//!   after a short pause: behind a load balancer, another node may answer.
//! - If an endpoint is silent for longer than the hedge delay, the next one is asked in parallel.
//!   The first good answer wins. Slow attempts may continue until the deadline, so a cluster whose
//!   endpoints are all slow still answers.
//! - A standby that lacks recent data ("is behind") may reject a valid request. Such a rejection is
//!   final only if the active node sends it.
//! - After a redirect, an endpoint that may be a load balancer is asked again almost at once. See `redirects`.
//! - A rejected login counts towards Vault's lockout, so it cannot simply be repeated on the active
//!   node. Instead, the first attempt already asks a standby to forward it.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use http::HeaderValue;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};

use super::answer::Answer;
use super::attempt::Attempt;
use super::endpoint_name::EndpointName;
use super::endpoints::{Endpoint, Endpoints};
use super::error::{AttemptError, CallError, CallErrorKind, Fault, Refusal};
use super::forwarding;
use super::health::{InFlight, State};
use super::redirects::ServedBy;
use super::request::{Call, Node, Verb};
use super::role::Role;
use crate::clock::{Deadline, jitter};

/// Attempts of one call that may be in flight at the same time.
const MAX_IN_FLIGHT: usize = 3;

/// The pause before a call asks an endpoint again. After a rejection, a standby can catch up in this
/// time, which takes 126 ms at most. The circuit limits the requests to an endpoint that is down.
const PAUSE: Duration = Duration::from_millis(150);

/// The same after a redirect from an endpoint that may be a load balancer. It only lets other endpoints go first.
const AFTER_REDIRECT: Duration = Duration::from_millis(5);

/// The same after [`Fault::Locked`]; an administrator has to unlock the namespace.
const LOCKED: Duration = Duration::from_secs(5);

/// While no attempt is running, a call fails this long before its deadline.
const MARGIN: Duration = Duration::from_millis(100);

/// The limits of the hedge delay. It follows the latency of the cluster, so a Vault that is slow
/// everywhere gets few hedges. A garbage collection in Vault takes less than the shortest one.
const HEDGE_DELAY: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];

/// Calls that may hedge at the same time. The others try again after [`HEDGE_RETRY`].
const MAX_HEDGING: usize = 3;
const HEDGE_RETRY: Duration = Duration::from_millis(25);

/// How long the active node may take to confirm a rejection. If it is frozen, another node may be
/// able to answer in the remaining time.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Latencies count as equal when they differ by less than this, or by less than a factor of two.
const SIMILAR: Duration = Duration::from_millis(5);

/// Sends calls to the endpoints of one cluster.
pub struct Dispatcher {
    endpoints: Arc<Endpoints>,
    /// If an endpoint is silent for longer, another one is asked in parallel (a hedge).
    hedge_delay: ArcSwap<Duration>,
    hedging: Semaphore,
}

/// A call in progress.
struct Progress<'a> {
    dispatcher: &'a Dispatcher,
    call: Call,
    hedge_delay: Duration,
    /// Whether this call may hedge: [`MAX_HEDGING`] permits exist.
    may_hedge: Option<SemaphorePermit<'a>>,
    /// Every attempt so far.
    attempts: Vec<Started>,
    /// The attempts that have not ended. Each one returns its index in `attempts`.
    running: FuturesUnordered<BoxFuture<'static, (usize, Result<Answer, Fault>)>>,
    /// When the next attempt starts, if the running ones have not answered.
    next_start: Instant,
    /// Whether the next attempt is a hedge, because the previous one has no answer yet.
    is_hedge: bool,
    /// Whether the active node should answer the next attempts.
    needs_active: bool,
    /// Whether an endpoint has rejected the request again after a pause.
    is_rejected: bool,
}

struct Started {
    endpoint: Arc<Endpoint>,
    began: Instant,
    served_by: ServedBy,
    /// Why it failed, and when this call may ask the endpoint again. `None` while it is running.
    failed: Option<(Fault, Instant)>,
}

// === impl Dispatcher ===

impl Dispatcher {
    pub fn new(endpoints: Arc<Endpoints>) -> Self {
        let hedge_delay = ArcSwap::from_pointee(Duration::from_millis(100));
        Self { endpoints, hedge_delay, hedging: Semaphore::new(MAX_HEDGING) }
    }

    /// Sends `call` until an endpoint answers.
    ///
    /// # Errors
    /// When no endpoint could answer before the deadline. The error names each endpoint.
    pub async fn send(&self, call: Call) -> Result<Answer, CallError> {
        let deadline = call.deadline.instant();
        let mut progress = Progress {
            needs_active: call.node == Node::Active,
            dispatcher: self,
            call,
            hedge_delay: **self.hedge_delay.load(),
            may_hedge: None,
            attempts: Vec::new(),
            running: FuturesUnordered::new(),
            next_start: Instant::now(),
            is_hedge: false,
            is_rejected: false,
        };
        loop {
            let improved = self.endpoints.improved.notified();
            tokio::pin!(improved);
            improved.as_mut().enable(); // before reading the endpoints, so that no change is missed
            if progress.next_start <= Instant::now() && !progress.start_next() {
                return Err(progress.error());
            }
            let end = if progress.running.is_empty() { deadline - MARGIN } else { deadline };
            tokio::select! {
                biased;
                Some((index, result)) = progress.running.next() => {
                    if let Some(result) = progress.finish(index, result) {
                        return result;
                    }
                }
                () = improved => if progress.running.is_empty() {
                    progress.end_pauses();
                },
                () = sleep_until(progress.next_start.min(end)) => if Instant::now() >= end {
                    return Err(progress.error());
                },
            }
        }
    }
}

// === impl Progress ===

impl Progress<'_> {
    /// Starts an attempt on the best endpoint that may be asked now. If there is none, sets the time
    /// to try again. Returns `false` if further attempts cannot change the result.
    fn start_next(&mut self) -> bool {
        if self.is_hedge {
            let is_useful = self.call.verb.is_repeatable() && !self.needs_active;
            if !is_useful || self.running.len() >= MAX_IN_FLIGHT {
                self.next_start = self.call.deadline.instant();
                return true;
            }
            self.may_hedge =
                self.may_hedge.take().or_else(|| self.dispatcher.hedging.try_acquire().ok());
            if self.may_hedge.is_none() {
                self.next_start = Instant::now() + HEDGE_RETRY;
                return true;
            }
        }
        let now = Instant::now();
        let mut free_at = Vec::new();
        for (_, endpoint) in self.candidates() {
            let paused_until = self.failures(&endpoint).map(|(_, until)| *until).max();
            let begun = match paused_until.filter(|until| *until > now) {
                Some(until) => Err(until),
                None => endpoint.health.begin(),
            };
            match begun {
                Ok(in_flight) => {
                    self.start(endpoint, in_flight);
                    return true;
                }
                Err(at) => free_at.push(at),
            }
        }
        let free_at = free_at.into_iter().min();
        self.next_start = free_at.unwrap_or(now + PAUSE);
        match self.call.node {
            Node::Any => !self.is_rejected,
            // The active node may be known soon.
            Node::Active if self.attempts.is_empty() => {
                let endpoints = self.dispatcher.endpoints.current();
                free_at.is_some() || endpoints.iter().any(|e| !e.health.state().is_checked)
            }
            Node::Active => free_at.is_some_and(|at| at <= now + AFTER_REDIRECT),
        }
    }

    /// The failed attempts at `endpoint`.
    fn failures(&self, endpoint: &Arc<Endpoint>) -> impl Iterator<Item = &(Fault, Instant)> {
        let attempts = self.attempts.iter();
        attempts
            .filter(|it| Arc::ptr_eq(&it.endpoint, endpoint))
            .filter_map(|it| it.failed.as_ref())
    }

    /// Allows to ask every endpoint again at once.
    fn end_pauses(&mut self) {
        self.next_start = Instant::now();
        for (_, until) in self.attempts.iter_mut().filter_map(|it| it.failed.as_mut()) {
            *until = self.next_start;
        }
    }

    /// The endpoints that may be asked next, the best one first.
    fn candidates(&self) -> Vec<(State, Arc<Endpoint>)> {
        let endpoints = self.dispatcher.endpoints.current();
        // A single address may be a load balancer, and a second connection may reach another node.
        let may_repeat = endpoints.len() == 1 && self.is_hedge;
        let is_running = |endpoint: &Arc<Endpoint>| {
            let mut running = self.attempts.iter().filter(|it| it.failed.is_none());
            running.any(|it| Arc::ptr_eq(&it.endpoint, endpoint))
        };
        let free = endpoints.iter().filter(|endpoint| may_repeat || !is_running(endpoint));
        let mut candidates: Vec<_> = free.map(|e| (e.health.state(), Arc::clone(e))).collect();
        if let Some(own) = self.dispatcher.endpoints.cluster_id() {
            candidates.retain(|(health, _)| health.cluster_id.as_ref().is_none_or(|id| *id == own));
        }
        if self.call.node == Node::Active && self.dispatcher.endpoints.forwarding.header().is_none()
        {
            // Ask only the active node, as health checks have found it, or a standby that forwards.
            candidates.retain(|(health, _)| health.role == Role::Active || health.standbys_forward);
        }
        if self.dispatcher.endpoints.has_copy() && !self.call.may_reach_copy() {
            let writer = self.dispatcher.endpoints.writer();
            candidates.retain(|(_, it)| writer.as_ref().is_some_and(|one| Arc::ptr_eq(it, one)));
        }
        if self.call.verb == Verb::Login {
            // The first health check tells whether and how this endpoint can forward the login.
            candidates.retain(|(health, _)| health.is_checked);
        }
        let prefers_active = self.needs_active || self.call.verb.writes();
        sort(&mut candidates, prefers_active);
        candidates
    }

    fn start(&mut self, endpoint: Arc<Endpoint>, in_flight: InFlight) {
        let index = self.attempts.len();
        let reason = match (self.is_hedge, index) {
            (true, _) => "hedge",
            (false, 0) => "first",
            (false, _) => "retry",
        };
        let mut call = self.call.clone();
        if self.needs_active {
            call.forward = self.dispatcher.endpoints.forwarding.header();
            if call.node == Node::Any {
                call.deadline = call.deadline.min(Deadline::after(CONFIRMATION_TIMEOUT));
            }
        }
        if call.verb == Verb::Login {
            call.forward = call.forward.or_else(|| self.index_for_login(&endpoint));
        }
        let endpoints = Arc::clone(&self.dispatcher.endpoints);
        let number = index + 1;
        let served_by = ServedBy::of(&call);
        let attempt = Attempt { endpoints, endpoint: Arc::clone(&endpoint), call, number, reason };
        self.running.push(attempt.send(in_flight).map(move |result| (index, result)).boxed());
        let began = Instant::now();
        self.attempts.push(Started { endpoint, began, served_by, failed: None });
        self.is_hedge = true;
        self.next_start = began + self.hedge_delay;
    }

    /// The index that makes `endpoint` forward a login to the active node, if it supports that.
    ///
    /// The index is derived from the health check, because before the first login there is no Transit
    /// response to read it from. If the endpoint rejects that index, the login is sent without it.
    fn index_for_login(&self, endpoint: &Arc<Endpoint>) -> Option<HeaderValue> {
        let health = endpoint.health.state();
        let was_rejected = self
            .failures(endpoint)
            .any(|(fault, _)| matches!(fault, Fault::Declined { status: 400, .. }));
        if !health.forwards_on_request || was_rejected {
            return None;
        }
        forwarding::highest_index_of(health.cluster_id?)
    }

    /// Processes the end of an attempt. Returns the result of the call if it is now decided.
    fn finish(
        &mut self,
        index: usize,
        result: Result<Answer, Fault>,
    ) -> Option<Result<Answer, CallError>> {
        if matches!(result, Ok(_) | Err(Fault::Refused(_))) {
            self.win(index);
        }
        let fault = match result {
            Ok(answer) => return Some(Ok(answer)),
            Err(fault) => fault,
        };
        let Started { endpoint, began, .. } = &self.attempts[index];
        let verb = self.call.verb;
        // Attempts at the same time count as one.
        let has_failed_before = self.failures(endpoint).any(|(_, until)| until <= began);
        let is_over = match &fault {
            Fault::Refused(refusal) => {
                return Some(Err(self.refused(refusal.clone(), &endpoint.name)));
            }
            Fault::Unsendable(_) => true,
            // After five wrong secrets, Vault locks the role.
            Fault::Stale(Refusal::BadRequest(_)) => verb == Verb::Login,
            // A standby may not know a new token yet, so a second endpoint must reject it, too.
            Fault::TokenRejected => {
                let endpoints = self.dispatcher.endpoints.current();
                let mut others = endpoints.iter().filter(|other| !Arc::ptr_eq(other, endpoint));
                endpoints.len() == 1
                    || others.any(|o| self.failures(o).any(|it| it.0 == Fault::TokenRejected))
            }
            // The proxy may have hidden a wrong secret. The next login goes to another endpoint.
            Fault::Forbidden(_) if verb == Verb::Login => true,
            // Waiting for the deadline would only delay the check of the token.
            Fault::Forbidden(_) => has_failed_before && self.is_forbidden_everywhere(),
            fault => fault.maybe_processed() && !verb.is_repeatable(),
        };
        let mut pause = jitter::around(PAUSE);
        let (is_rejection, is_of_hsm) = (fault.is_refusal(), matches!(fault, Fault::Hsm(_)));
        if is_rejection {
            // If the endpoint can forward the request to the active node, it is asked again at once.
            // After a rejected token, or an error of an HSM, another endpoint has to be asked anyway.
            let may_forward =
                !self.needs_active && self.dispatcher.endpoints.forwarding.header().is_some();
            if may_forward && fault != Fault::TokenRejected && !is_of_hsm {
                pause = Duration::ZERO;
            }
            self.is_rejected |= has_failed_before && (!is_of_hsm || self.running.is_empty());
        }
        match &fault {
            Fault::Redirected { target }
                if self.may_retry_redirect(&self.attempts[index], target) =>
            {
                pause = AFTER_REDIRECT;
            }
            Fault::Locked(_) => pause = LOCKED,
            fault => pause = pause.max(fault.retry_after().unwrap_or_default()),
        }
        self.next_start = Instant::now();
        self.attempts[index].failed = Some((fault, self.next_start + pause));
        if is_over || self.call.deadline.remaining().is_zero() {
            return Some(Err(self.error()));
        }
        self.needs_active = is_rejection && !is_of_hsm || self.call.node == Node::Active;
        self.is_hedge = false;
        None
    }

    /// Whether every endpoint whose circuit is closed has forbidden this call.
    fn is_forbidden_everywhere(&self) -> bool {
        self.dispatcher.endpoints.current().iter().all(|endpoint| {
            endpoint.health.state().is_open()
                || self.failures(endpoint).any(|(fault, _)| matches!(fault, Fault::Forbidden(_)))
        })
    }

    /// Whether repeating `attempt`, which was redirected to `target`, may reach the active node.
    fn may_retry_redirect(&self, attempt: &Started, target: &str) -> bool {
        self.dispatcher.endpoints.may_be_balancer(&attempt.endpoint, target)
            && attempt.endpoint.health.state().redirects.may_retry(attempt.served_by)
    }

    /// Learns from the attempt that brought the answer. Another endpoint counts as failed if it has
    /// been silent for longer than this attempt took plus the hedge delay.
    fn win(&self, index: usize) {
        let winner = &self.attempts[index];
        let took = winner.began.elapsed();
        // It grows 20 times as fast as it shrinks, so it settles at the 95th percentile of the latency.
        let factor = if took > self.hedge_delay { 1.6 } else { 0.977 };
        let [shortest, longest] = HEDGE_DELAY;
        let hedge_delay = self.hedge_delay.mul_f64(factor).clamp(shortest, longest);
        self.dispatcher.hedge_delay.store(Arc::new(hedge_delay));
        for other in self.attempts.iter().filter(|other| other.failed.is_none()) {
            let silent = other.began.elapsed();
            let is_slow = silent >= took + self.hedge_delay;
            if is_slow && !Arc::ptr_eq(&other.endpoint, &winner.endpoint) {
                let error = format!("silent for {} ms while another answered", silent.as_millis());
                other.endpoint.health.failed(Fault::Connection(error), false);
            }
        }
    }

    fn refused(&self, refusal: Refusal, endpoint: &EndpointName) -> CallError {
        let kind = CallErrorKind::Refused { refusal, endpoint: endpoint.clone() };
        CallError { cluster: self.dispatcher.endpoints.cluster.clone(), kind, attempts: Vec::new() }
    }

    fn error(&mut self) -> CallError {
        let attempts = std::mem::take(&mut self.attempts).into_iter().map(|it| AttemptError {
            endpoint: it.endpoint.name.clone(),
            fault: it.failed.map_or(Fault::Deadline, |(fault, _)| fault),
        });
        let mut attempts: Vec<_> = attempts.collect();
        // If all nodes say it, it is not only the connection of one of them.
        let are_all_of_hsm = attempts.iter().all(|it| matches!(it.fault, Fault::Hsm(_)));
        if let Some(AttemptError { endpoint, fault: Fault::Hsm(said) }) = attempts.first()
            && are_all_of_hsm
            && self.call.node == Node::Any
        {
            return self.refused(Refusal::BadRequest(said.clone()), endpoint);
        }
        for other in self.dispatcher.endpoints.errors(&Fault::NotAsked(None)) {
            if attempts.iter().all(|asked| asked.endpoint != other.endpoint) {
                attempts.push(other);
            }
        }
        CallError::new(self.dispatcher.endpoints.cluster.clone(), attempts)
    }
}

/// Sorts endpoints by preference: closed circuits first; then the active node, if it is wanted; then
/// the lowest latency. Similar ones keep the configured order.
fn sort<T>(candidates: &mut [(State, T)], prefers_active: bool) {
    let class = |health: &State| (health.is_open(), prefers_active && health.role != Role::Active);
    candidates.sort_by_key(|(health, _)| class(health));
    for equals in candidates.chunk_by_mut(|(a, _), (b, _)| class(a) == class(b)) {
        // An unknown latency may be low.
        let cost = |health: &State| health.cost().unwrap_or_default();
        let lowest = equals.iter().map(|(health, _)| cost(health)).min().unwrap_or_default();
        let similar = (lowest * 2).max(lowest + SIMILAR);
        equals.sort_by_key(|(health, _)| Some(cost(health)).filter(|cost| *cost > similar));
    }
}

#[cfg(test)]
mod tests;
