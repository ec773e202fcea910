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
    let roles_at_start = roles(endpoints);
    loop {
        endpoints.pace.wait_until_late(started_at, usual_timeout).await;
        let has_only_other_passed = !passes_checks(endpoint)
            && endpoints.current().iter().any(|other| passes_checks(other));
        if has_only_other_passed || has_new_active_node(&roles_at_start, &roles(endpoints)) {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn roles(endpoints: &Endpoints) -> Vec<(EndpointName, Role)> {
    let current = endpoints.current();
    current.iter().map(|endpoint| (endpoint.name.clone(), endpoint.health.state().role)).collect()
}

/// Whether an election has ended between the two lists of roles. A first health check that finds
/// the active node shows none, and neither does the changing role of a single load balancer.
fn has_new_active_node(before: &[(EndpointName, Role)], now: &[(EndpointName, Role)]) -> bool {
    let had_active_node = before.iter().any(|(_, role)| *role == Role::Active);
    let is_new = |name: &EndpointName| match before.iter().find(|(known, _)| known == name) {
        Some((_, Role::Active)) => false,
        Some((_, Role::Unknown)) | None => had_active_node,
        Some(_) => true,
    };
    now.len() > 1 && now.iter().any(|(name, role)| *role == Role::Active && is_new(name))
}

fn passes_checks(endpoint: &Endpoint) -> bool {
    let health = endpoint.health.state();
    health.is_checked && health.passes_checks()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::role::Role::{Active, Standby, Unknown};

    #[test]
    fn only_an_election_counts_as_a_new_active_node() {
        let named = |roles: &[Role]| -> Vec<_> {
            let name = |port| EndpointName::from_url(&format!("https://v:{port}").parse().unwrap());
            (1..).map(name).zip(roles.iter().copied()).collect()
        };
        let cases: [(&[Role], &[Role], bool); 6] = [
            (&[Active, Standby], &[Active, Standby], false),
            (&[Standby, Unknown], &[Standby, Active], false),
            (&[Standby], &[Active], false),
            (&[Active, Standby], &[Unknown, Active], true),
            (&[Active, Unknown], &[Standby, Active], true),
            (&[Unknown, Standby], &[Unknown, Active], true),
        ];
        for (before, now, expected) in cases {
            assert_eq!(has_new_active_node(&named(before), &named(now)), expected, "{before:?}");
        }
    }
}
