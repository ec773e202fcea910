//! The circuit breaker, which limits the requests to an endpoint that is failing.
//!
//! [`CircuitBreaker`] is the middleware that decides which outcomes count as failures. The state
//! machine is in [`circuit_state`](super::circuit_state), and is part of the endpoint's [`Health`]. Admission
//! does not use `poll_ready`, because failover needs the *time* at which each endpoint will accept
//! a request. Instead, an [`Attempt`] cannot be created without a permit from
//! [`Health::try_acquire`].

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tower::Service;

use super::attempt::Attempt;
use super::circuit_state::OpenCircuit;
use super::health::Health;
use super::redirects::ServedBy;
use super::response::fault_of;
use super::{Fault, Response, Verb};

/// A timeout counts as a failure only if the endpoint had at least this long to respond, or
/// longer if Vault is slow.
const MIN_TIME_TO_RESPOND: Duration = Duration::from_secs(1);

/// Records the outcome of each request to `S` in the endpoint's circuit.
#[derive(Clone)]
pub(super) struct CircuitBreaker<S> {
    inner: S,
}

// === impl CircuitBreaker ===

impl<S> CircuitBreaker<S> {
    pub(super) fn new(inner: S) -> Self {
        Self { inner }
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
        let started = Instant::now();
        let response = self.inner.call(Arc::clone(&attempt));
        Box::pin(async move {
            let result = response.await;
            let latency = started.elapsed();
            let health = &attempt.endpoint.health;
            match fault_of(&result) {
                Some(fault) if !fault.is_rejection() => {
                    record_fault(health, &attempt, fault, latency);
                }
                Some(Fault::Unrecognized(_)) if !is_sign_of_recovery(&attempt) => {}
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

/// Whether an [unrecognized](Fault::Unrecognized) rejection of `attempt` counts as a success.
///
/// Normally it counts as nothing, and failover records a failure if another endpoint overrules it.
/// But a daemon whose credential is wrong sends only logins. Unless their rejection closed the
/// circuit after an outage, that daemon would keep reporting the outage instead of the credential.
fn is_sign_of_recovery(attempt: &Attempt) -> bool {
    attempt.call.verb == Verb::Login && !attempt.endpoint.health.state().is_overruled()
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
        // For example, a proxy may reset the connection because a batch is too large.
        _ if attempt.is_request_suspect => {}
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
        // A slow Vault is expected to miss the deadline, but it may also have frozen since.
        Fault::Deadline if latency < endpoints.pace.extend(MIN_TIME_TO_RESPOND) => {
            health.check_trigger.notify_one();
        }
        Fault::Unsendable(_) => {}
        _ => health.record_failure(fault.clone(), OpenCircuit::AtThreshold),
    }
}

#[cfg(test)]
mod tests {
    use tower::ServiceExt as _;

    use super::*;
    use crate::vault::Call;
    use crate::vault::error::Limit;
    use crate::vault::role::Role;
    use crate::vault::testing::{attempt, attempt_of, call, endpoints, error, response};

    /// Creates `endpoint_count` endpoints, and sends up to 20 requests to the first. That endpoint
    /// always responds with the HTTP `status` and the error `text`. Returns how many requests the
    /// circuit breaker admitted.
    async fn count_admitted(endpoint_count: usize, status: u16, text: &'static str) -> usize {
        let endpoints = endpoints(&vec![Role::Standby; endpoint_count]).await;
        let fails =
            tower::service_fn(
                move |_| async move { Ok(response(Verb::Decrypt, status, &error(text))) },
            );
        let breaker = CircuitBreaker::new(fails);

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

    /// Like [`count_admitted`] with two endpoints, for a `call` that always fails with `fault`.
    async fn count_admitted_with_fault(call: Call, fault: &Fault, latency: Duration) -> usize {
        let endpoints = endpoints(&[Role::Standby; 2]).await;
        let mut admitted = 0;
        for _ in 0..20 {
            if let Some(attempt) = attempt_of(call.clone(), &endpoints) {
                record_fault(&attempt.endpoint.health, &attempt, fault, latency);
                admitted += 1;
            }
        }
        admitted
    }

    #[tokio::test(start_paused = true)]
    async fn a_timeout_counts_only_if_the_endpoint_had_one_second() {
        for (millis, expected) in [(999, 20), (1_000, 5)] {
            let latency = Duration::from_millis(millis);
            let admitted =
                count_admitted_with_fault(call(Verb::Decrypt), &Fault::Deadline, latency).await;
            assert_eq!(admitted, expected, "{latency:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_limited_only_if_the_endpoint_itself_is_at_fault() {
        let decrypt = || call(Verb::Decrypt);
        let forwarded = || Call { forwarding_index: Some("index".parse().unwrap()), ..decrypt() };
        let rate_limit =
            || Fault::RateLimited { limit: Limit::RateQuota, delay: Duration::from_secs(1) };
        let redirect_to = |target: &str| Fault::Redirected { target: target.to_owned() };
        for (case, call, fault, expected) in [
            ("the active node hangs", forwarded(), Fault::Deadline, 20),
            ("the active node is busy", forwarded(), rate_limit(), 20),
            ("a standby relays a renewal", call(Verb::RenewSelf), rate_limit(), 20),
            ("nothing was sent", decrypt(), Fault::Unsendable("invalid path"), 20),
            ("a proxy may hide a denial", decrypt(), Fault::Forbidden(String::new()), 20),
            ("one namespace is locked", decrypt(), Fault::Locked(503), 20),
            ("a load balancer", decrypt(), redirect_to("https://unlisted"), 20),
            ("a standby that cannot serve", decrypt(), redirect_to("https://127.0.0.1:1"), 1),
        ] {
            let admitted = count_admitted_with_fault(call, &fault, MIN_TIME_TO_RESPOND).await;
            assert_eq!(admitted, expected, "{case}");
        }
    }
}
