//! Middleware that measures the requests to one endpoint for its [`Pace`].
//!
//! The caller still gets [`Fault::Deadline`] at the deadline of its call. The request then continues
//! in the background, so that it is measured, and its connection returns to the pool. It is ended
//! after all if a standby may have forwarded it to a frozen node.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout_at};
use tower::Service;

use super::pace::{BACKGROUND_BUDGET, Pace, Step};
use super::role::Role;
use super::{Call, Fault, Response, Verb, health_check};
use crate::clock::Deadline;

/// A request that is abandoned sooner than this is not late. Usually, a hedge has overtaken it.
const MIN_LATENESS: Duration = Duration::from_secs(1);

/// How often a late request checks whether it must end.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

type Exchange = BoxFuture<'static, Result<Response, Fault>>;

/// Records how long the requests to `S` take, and finishes those that are late.
#[derive(Clone)]
pub(super) struct Timing<S> {
    inner: S,
    pace: Arc<Pace>,
}

/// A request in flight. If it is late when its caller drops it, it moves to the background.
struct InFlight {
    /// `None` once the request has finished.
    exchange: Option<Exchange>,
    pace: Arc<Pace>,
    step: Step,
    started_at: Instant,
}

// === impl Timing ===

impl<S> Timing<S> {
    pub(super) const fn new(inner: S, pace: Arc<Pace>) -> Self {
        Self { inner, pace }
    }
}

impl<S> Service<Call> for Timing<S>
where
    S: Service<Call, Response = Response, Error = Fault>,
    S::Future: Send + 'static,
{
    type Response = Response;
    type Error = Fault;
    type Future = Exchange;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Fault>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, call: Call) -> Exchange {
        let step = match call.verb {
            // A login that nobody waits for could use up the secret ID.
            Verb::Login => return Box::pin(self.inner.call(call)),
            Verb::Health => Step::HealthCheck,
            _ => Step::Request,
        };
        let started_at = Instant::now();
        let deadline = call.deadline;
        let budget = deadline.max(Deadline::after(BACKGROUND_BUDGET));
        let response = self.inner.call(Call { deadline: budget, ..call });

        let pace = Arc::clone(&self.pace);
        let exchange = Box::pin(async move {
            let result = response.await;
            record(&pace, step, started_at, &result);
            result
        });
        let pace = Arc::clone(&self.pace);
        Box::pin(InFlight { exchange: Some(exchange), pace, step, started_at }.wait(deadline))
    }
}

/// Records the `result` of a request that began at `started_at`, and has just finished.
fn record(pace: &Pace, step: Step, started_at: Instant, result: &Result<Response, Fault>) {
    let waited = started_at.elapsed();
    match result {
        Ok(response) if is_served(step, response) => {
            pace.record(step, started_at + response.connection_wait);
            // `sys/leader` reports no role.
            if step == Step::HealthCheck
                && let Ok(report) = health_check::parse(response)
                && report.role != Role::Unknown
            {
                pace.record_role(report.role);
            }
        }
        Err(Fault::Deadline) => pace.record_unfinished(step, started_at),
        _ if step != Step::HealthCheck => {}
        // The connection may be late.
        Err(Fault::Unreachable(_)) if waited >= MIN_LATENESS => pace.record_late_check(waited),
        _ => pace.record_failed_check(),
    }
}

/// Whether `response` is from a working node. A sealed node may be fast, but that helps nobody.
fn is_served(step: Step, response: &Response) -> bool {
    if step == Step::HealthCheck {
        return health_check::parse(response).is_ok_and(|report| report.role.problem().is_none());
    }
    response.fault.as_ref().is_none_or(Fault::is_rejection)
}

/// Waits until an open request could keep a standby from following an election.
async fn wait_until_harmful(pace: &Pace) {
    while !pace.may_wait_for_frozen_node() {
        sleep(POLL_INTERVAL).await;
    }
}

// === impl InFlight ===

impl InFlight {
    async fn wait(mut self, deadline: Deadline) -> Result<Response, Fault> {
        let exchange = self.exchange.as_mut().ok_or(Fault::Deadline)?;
        let result = timeout_at(deadline.instant(), exchange).await.map_err(|_| Fault::Deadline)?;
        self.exchange = None;
        result
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let Some(exchange) = self.exchange.take() else { return };
        let waited = self.started_at.elapsed();
        if waited < MIN_LATENESS || std::thread::panicking() {
            return;
        }
        if self.step == Step::HealthCheck {
            self.pace.record_late_check(waited);
        }
        let pace = Arc::clone(&self.pace);
        let step = self.step;
        self.pace.finish_late(step, async move {
            let result = tokio::select! {
                biased;
                () = wait_until_harmful(&pace), if step == Step::Request => return,
                result = exchange => result,
            };
            if result.is_ok() && pace.cluster.is_extended() {
                pace.late_success.notify_one();
            }
        });
    }
}
