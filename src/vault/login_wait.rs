//! Middleware that decides how long to wait for the response to a login.
//!
//! A login is not hedged, and giving up on it may waste a secret ID that is valid only once. It
//! therefore gets the whole [`BACKGROUND_BUDGET`](super::pace::BACKGROUND_BUDGET). Once it is late,
//! it is abandoned only if another endpoint is more likely to serve it.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};
use tower::Service;

use super::attempt::Attempt;
use super::endpoint_name::EndpointName;
use super::endpoints::{Endpoint, Endpoints};
use super::role::Role;
use super::{Fault, Response, Verb};

/// How often a late login looks for a better endpoint.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Ends a late login at `S` with [`Fault::Deadline`] if another endpoint should get it instead.
#[derive(Clone)]
pub(super) struct LoginWait<S> {
    inner: S,
}

impl<S> LoginWait<S> {
    pub(super) const fn new(inner: S) -> Self {
        Self { inner }
    }
}

impl<S> Service<Arc<Attempt>> for LoginWait<S>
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
        let response = self.inner.call(Arc::clone(&attempt));
        if attempt.call.verb != Verb::Login {
            return Box::pin(response);
        }
        Box::pin(async move {
            tokio::select! {
                biased;
                result = response => result,
                () = wait_for_better_endpoint(&attempt) => Err(Fault::Deadline),
            }
        })
    }
}

/// Waits until `attempt` is late, and either another node has become active, or its own endpoint
/// fails health checks that another one passes.
async fn wait_for_better_endpoint(attempt: &Attempt) {
    let Attempt { endpoint, endpoints, call_deadline, .. } = attempt;
    let started_at = Instant::now();
    let usual_timeout = call_deadline.remaining();
    let active_at_start = active_nodes(endpoints);
    loop {
        endpoints.pace.wait_until_late(started_at, usual_timeout).await;
        let is_new =
            |name: &EndpointName| *name != endpoint.name && !active_at_start.contains(name);
        let has_election_ended =
            !active_at_start.is_empty() && active_nodes(endpoints).iter().any(is_new);
        let has_only_other_passed = !passes_checks(endpoint)
            && endpoints.current().iter().any(|other| passes_checks(other));
        if has_election_ended || has_only_other_passed {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn active_nodes(endpoints: &Endpoints) -> Vec<EndpointName> {
    let current = endpoints.current();
    let active = current.iter().filter(|endpoint| endpoint.health.state().role == Role::Active);
    active.map(|endpoint| endpoint.name.clone()).collect()
}

fn passes_checks(endpoint: &Endpoint) -> bool {
    let health = endpoint.health.state();
    health.is_checked && health.passes_checks()
}
