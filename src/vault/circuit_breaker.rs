//! The circuit breaker, which limits the requests to an endpoint that is failing.
//!
//! - **Closed:** every request is admitted.
//! - **Open:** the circuit opens after [`FAILURE_THRESHOLD`] consecutive failures. If the cluster
//!   has other endpoints, one failure is enough for a node that cannot serve any requests, such as
//!   a sealed node. An open circuit admits one trial request per [`TRIAL_INTERVAL`], and one more
//!   after each successful health check, so there is no separate half-open state.
//! - **Backing off:** the endpoint has requested a delay, because of a rate limit or a leader
//!   election. This does not count as a failure. No request is admitted until the delay has passed,
//!   and after that only trial requests.
//!
//! A successful request closes the circuit. A node can pass health checks and still fail requests,
//! so a successful health check closes the circuit only if the last failure was a failed health
//! check, or is older than [`FAILURE_EXPIRY`].
//!
//! [`Circuit`] is the state machine, and is part of the endpoint's [`Health`]. [`CircuitBreaker`]
//! is the middleware that decides which outcomes count as failures. Admission does not use
//! `poll_ready`, because failover needs the *time* at which each endpoint will accept a request.
//! Instead, an [`Attempt`] cannot be created without a permit from [`Health::try_acquire`].

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tower::Service;

use super::attempt::Attempt;
use super::health::Health;
use super::redirects::ServedBy;
use super::response::fault_of;
use super::{Fault, Response, Verb};
use crate::clock::jitter;

/// The number of consecutive failures that opens the circuit. It is high enough that a restart of
/// Vault, which breaks several pooled connections at once, does not open the circuit.
const FAILURE_THRESHOLD: u32 = 5;

/// The interval between the trial requests that an open circuit admits.
const TRIAL_INTERVAL: Duration = Duration::from_millis(500);

/// An endpoint with an open circuit counts as down for this long after its last failure. Health
/// checks run more often than this, so an endpoint stays down until its checks stop failing.
const DOWN_WINDOW: Duration = Duration::from_secs(15);

/// A successful health check clears request failures that are older than this. That is safe,
/// because the period spans two token probes (periodic token lookups at every endpoint). If the
/// endpoint were still broken, a probe would have recorded a new failure.
const FAILURE_EXPIRY: Duration = Duration::from_secs(90);

/// A timeout counts as a failure only if the endpoint had at least this long to respond.
const MIN_TIME_TO_RESPOND: Duration = Duration::from_secs(1);

/// Records the outcome of each request to `S` in the endpoint's circuit.
#[derive(Clone)]
pub(super) struct CircuitBreaker<S> {
    inner: S,
    health: Arc<Health>,
}

/// The state of one endpoint's circuit breaker.
#[derive(Clone, Debug, Default)]
pub(super) struct Circuit {
    failures: Option<Failures>,
    /// The end of the delay that the endpoint requested. It stays set until a request succeeds.
    backoff_until: Option<Instant>,
    /// The earliest time of the next trial request.
    next_trial: Option<Instant>,
}

/// The failures since the last success.
#[derive(Clone, Copy, Debug)]
struct Failures {
    count: u32,
    first_at: Instant,
    last_at: Instant,
    last_source: FailureSource,
}

/// The kind of request that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureSource {
    Request,
    HealthCheck,
}

/// When a failure opens the circuit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenCircuit {
    /// After `FAILURE_THRESHOLD` consecutive failures.
    AtThreshold,
    /// On this failure, for example because the node is sealed.
    Immediately,
}

// === impl CircuitBreaker ===

impl<S> CircuitBreaker<S> {
    pub(super) fn new(inner: S, health: Arc<Health>) -> Self {
        Self { inner, health }
    }
}

impl<S> Service<Arc<Attempt>> for CircuitBreaker<S>
where
    S: Service<Arc<Attempt>, Response = Response, Error = Fault>,
    S::Future: Send + 'static,
{
    type Response = Response;
    type Error = Fault;
    type Future = BoxFuture<'static, Result<Response, Fault>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Fault>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, attempt: Arc<Attempt>) -> Self::Future {
        let health = Arc::clone(&self.health);
        let started = Instant::now();
        let response = self.inner.call(Arc::clone(&attempt));
        Box::pin(async move {
            let result = response.await;
            let latency = started.elapsed();
            match fault_of(&result) {
                Some(fault) if !fault.is_rejection() => {
                    record_fault(&health, &attempt, fault, latency);
                }
                // An endpoint that rejects an invalid request is working.
                _ => {
                    health.end_redirects(ServedBy::for_call(&attempt.call));
                    health.record_success(latency);
                }
            }
            result
        })
    }
}

/// Records `fault` as a failure, as a reason to back off, or not at all.
fn record_fault(health: &Health, attempt: &Attempt, fault: &Fault, latency: Duration) {
    let Attempt { call, endpoint, endpoints, .. } = attempt;
    // If a standby forwarded the request, do not count a failure against the standby, because the
    // active node may be at fault instead. Logins are an exception. They are not hedged (sent to a
    // second endpoint in parallel), so unless their failures count, every login could choose the
    // same broken endpoint.
    let was_forwarded = call.forwarding_index.is_some() && call.verb != Verb::Login;
    // If the cluster has only one endpoint, that endpoint may be a load balancer with healthy nodes
    // behind it, so one response must not open its circuit.
    let immediately_unless_only_endpoint = || {
        if endpoints.current().len() > 1 {
            OpenCircuit::Immediately
        } else {
            OpenCircuit::AtThreshold
        }
    };

    match fault {
        Fault::CannotServe { .. } => {
            health.record_failure(fault.clone(), immediately_unless_only_endpoint())
        }
        Fault::Forbidden(_) if call.verb == Verb::Login => {
            health.record_failure(fault.clone(), immediately_unless_only_endpoint());
        }
        Fault::Redirected { target } if endpoints.may_be_load_balancer(endpoint, target) => {
            health.record_redirect(ServedBy::for_call(call), fault.clone());
        }
        Fault::Deadline if was_forwarded => {}
        Fault::Declined { .. } | Fault::Redirected { .. } | Fault::RateLimited { .. }
            if was_forwarded =>
        {
            health.record_forwarding_failure(fault.clone());
        }
        Fault::Declined { .. }
        | Fault::Redirected { .. }
        | Fault::RateLimited { .. }
        | Fault::Forbidden(_)
        | Fault::Locked(_) => {
            // Back off only for requests that a standby can serve itself. For other requests, the
            // standby may only have relayed the active node's response.
            let backoff = fault.retry_after().filter(|_| call.verb.is_served_by_any_node());
            health.record_declined(fault.clone(), backoff);
        }
        Fault::Deadline if latency < MIN_TIME_TO_RESPOND => {}
        Fault::Unsendable(_) => {}
        _ => health.record_failure(fault.clone(), OpenCircuit::AtThreshold),
    }
}

// === impl Circuit ===

impl Circuit {
    pub(super) fn is_open(&self) -> bool {
        self.open_since().is_some()
    }

    /// If the circuit is open, the time of the first of the failures that opened it.
    pub(super) fn open_since(&self) -> Option<Instant> {
        let failures = self.failures?;
        (failures.count >= FAILURE_THRESHOLD).then_some(failures.first_at)
    }

    /// Whether the circuit is open, and the endpoint has failed recently.
    pub(super) fn is_down(&self) -> bool {
        let is_recent = |failures: Failures| failures.last_at.elapsed() < DOWN_WINDOW;
        self.is_open() && self.failures.is_some_and(is_recent)
    }

    /// Whether only trial requests are admitted.
    pub(super) fn limits_requests(&self) -> bool {
        self.is_open() || self.backoff_until.is_some()
    }

    /// What failed last, if anything has failed since the last success.
    pub(super) fn last_failure_source(&self) -> Option<FailureSource> {
        self.failures.map(|failures| failures.last_source)
    }

    /// Admits a request, or returns the earliest time at which one will be admitted.
    pub(super) fn try_admit(&mut self) -> Result<(), Instant> {
        let now = Instant::now();
        if let Some(earliest) = self.next_trial.max(self.backoff_until)
            && earliest > now
        {
            return Err(earliest);
        }
        if self.limits_requests() {
            self.schedule_trial(now);
        }
        Ok(())
    }

    /// Counts a failure, and opens the circuit according to `open`.
    pub(super) fn record_failure(&mut self, source: FailureSource, open: OpenCircuit) {
        let now = Instant::now();
        let was_open = self.is_open();
        let weight = match open {
            OpenCircuit::AtThreshold => 1,
            OpenCircuit::Immediately => FAILURE_THRESHOLD,
        };
        self.failures = Some(Failures {
            count: self.failures.map_or(0, |failures| failures.count).saturating_add(weight),
            first_at: self.failures.map_or(now, |failures| failures.first_at),
            last_at: now,
            last_source: source,
        });
        if self.is_open() && !was_open {
            self.schedule_trial(now);
        }
    }

    /// Records a successful health check, which admits one trial request. The failures are cleared
    /// if the last one was a failed health check, or is older than [`FAILURE_EXPIRY`].
    pub(super) fn record_passed_health_check(&mut self) {
        self.failures.take_if(|failures| {
            failures.last_source == FailureSource::HealthCheck
                || failures.last_at.elapsed() > FAILURE_EXPIRY
        });
        self.next_trial = None;
    }

    /// Closes the circuit. This does not end a backoff.
    pub(super) fn close(&mut self) {
        self.failures = None;
        self.next_trial = None;
    }

    /// Stops admitting requests for about `delay`.
    pub(super) fn back_off(&mut self, delay: Duration) {
        self.backoff_until = Some(Instant::now() + jitter::around(delay));
        self.next_trial = None;
    }

    pub(super) fn end_backoff(&mut self) {
        self.backoff_until = None;
    }

    fn schedule_trial(&mut self, now: Instant) {
        self.next_trial = Some(now + jitter::around(TRIAL_INTERVAL));
    }
}

#[cfg(test)]
mod tests {
    use tower::ServiceExt as _;

    use super::*;
    use crate::vault::role::Role;
    use crate::vault::testing::{attempt, endpoints, error, response};

    /// Creates `endpoint_count` endpoints, and sends up to 20 requests to the first. That endpoint
    /// always responds with the HTTP `status` and the error `text`. Returns how many requests the
    /// circuit breaker admitted.
    async fn count_admitted(endpoint_count: usize, status: u16, text: &'static str) -> usize {
        let endpoints = endpoints(&vec![Role::Standby; endpoint_count]).await;
        let fails =
            tower::service_fn(
                move |_| async move { Ok(response(Verb::Decrypt, status, &error(text))) },
            );
        let breaker = CircuitBreaker::new(fails, Arc::clone(&endpoints.current()[0].health));

        let mut admitted = 0;
        for _ in 0..20 {
            if let Some(attempt) = attempt(&endpoints) {
                breaker.clone().oneshot(attempt).await.unwrap();
                admitted += 1;
            }
        }
        admitted
    }

    #[tokio::test(start_paused = true)]
    async fn five_server_errors_open_the_circuit() {
        assert_eq!(count_admitted(2, 500, "internal error").await, 5);
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_requests_do_not_open_the_circuit() {
        assert_eq!(count_admitted(2, 400, "invalid ciphertext: no prefix").await, 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_sealed_node_opens_the_circuit_immediately_unless_it_is_the_only_endpoint() {
        assert_eq!(count_admitted(2, 503, "Vault is sealed").await, 1);
        assert_eq!(count_admitted(1, 503, "Vault is sealed").await, 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rate_limit_starts_a_backoff() {
        assert_eq!(count_admitted(2, 429, "rate limit quota exceeded").await, 1);
    }
}
