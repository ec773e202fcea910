//! What is known about one endpoint: its role, whether it works, and how fast it answers. Requests,
//! health checks and the token test report here, and the dispatcher chooses an endpoint by it.
//!
//! After five failures in a row, or if the node cannot serve, the circuit is open: the whole daemon
//! sends two requests per second to the endpoint, and one more after each good health check. A good
//! request closes it. So does a good health check, if the last failure was a health check.
//!
//! If the endpoint asks for a pause, it gets no new request until the pause is over, and then one at a
//! time until one succeeds.

use std::sync::Arc;
use std::time::Duration;

use opentelemetry::KeyValue;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::endpoint_name::EndpointName;
use super::error::Fault;
use super::redirects::{Redirects, ServedBy};
use super::role::{Checked, Role};
use crate::clock::jitter;
use crate::config::settings::ClusterName;
use crate::telemetry::metrics::{self, Metric};

/// Failures in a row that open the circuit. A restart of Vault breaks several connections at once,
/// which must not open the circuit.
const MAX_FAILURES: u32 = 5;

/// Time between two requests to an endpoint whose circuit is open.
const INTERVAL: Duration = Duration::from_millis(500);

/// A failure counts as an answer with this latency, so that other endpoints are preferred.
const FAILURE_COST: Duration = Duration::from_millis(250);

/// An endpoint with an open circuit counts as down for this long after its last failure. While it is
/// down, its health checks fail at shorter intervals.
const DOWN: Duration = Duration::from_secs(15);

/// A rate limit that rejects every request for longer is an outage.
const BLOCKED: Duration = Duration::from_secs(3);

/// How long [`Health::was_standby`] stays true after a health check found a standby.
const RECENTLY: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub struct Health {
    endpoint: EndpointName,
    /// The labels of the endpoint's metrics.
    pub(super) labels: [KeyValue; 2],
    /// Tells waiting calls that an endpoint of the cluster may be usable again.
    improved: Arc<Notify>,
    /// Requests a health check before the next regular one.
    pub(super) check_now: Notify,
    state: Mutex<State>,
}

/// What is known about an endpoint.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub role: Role,
    /// The cluster to which the node belongs, as far as it is known.
    pub cluster_id: Option<String>,
    /// Whether standbys forward every request, so that each answer comes from the active node.
    pub standbys_forward: bool,
    /// See [`Checked::forwards_on_request`].
    pub forwards_on_request: bool,
    /// See [`Checked::is_bad_request`].
    pub is_bad_request: bool,
    /// Whether a health check has ended, successfully or not.
    pub is_checked: bool,
    /// When a health check last found a standby.
    standby_at: Option<Instant>,
    /// Why the last request or health check failed. `None` after a success.
    pub last_error: Option<Fault>,
    /// When the endpoint last declined a request, and its response. `None` after it has served one.
    declined: Option<(Instant, Fault)>,
    pub(super) redirects: Redirects,
    /// Failures since the last success. Enough of them open the circuit.
    failures: Option<Failures>,
    /// The end of the pause for which the endpoint has asked.
    paused_until: Option<Instant>,
    /// While the circuit is open, and after a pause: when the next request may begin.
    next_request: Option<Instant>,
    /// Since when a rate limit rejects every request, the end of its last pause, and what it said.
    limit: Option<(Instant, Instant, Fault)>,
    /// The latency of the next request, as far as it can be expected. `None` before the first answer.
    pub latency: Option<Duration>,
    in_flight: u32,
    /// The number of requests since the endpoint was added, without health checks.
    pub requests: u64,
}

#[derive(Clone, Copy, Debug)]
struct Failures {
    count: u32,
    first: Instant,
    last: Instant,
    /// Whether the last one was a failed health check.
    is_of_check: bool,
}

/// Counts a request as in flight until this guard is dropped.
#[derive(Debug)]
pub struct InFlight(Arc<Health>);

// === impl Health ===

impl Health {
    /// The health of a new endpoint of `cluster`. `improved` wakes the cluster's waiting calls.
    pub fn new(cluster: &ClusterName, endpoint: EndpointName, improved: Arc<Notify>) -> Arc<Self> {
        let text = |text: &str| opentelemetry::Value::from(Arc::<str>::from(text));
        let labels = [
            KeyValue::new("cluster", text(cluster.as_str())),
            KeyValue::new("endpoint", text(endpoint.as_str())),
        ];
        let (check_now, state) = (Notify::new(), Mutex::default());
        let health = Self { endpoint, labels, improved, check_now, state };
        health.show(&health.state.lock());
        Arc::new(health)
    }

    pub fn state(&self) -> State {
        let mut state = self.state.lock().clone();
        // Health checks and lookups are exempt from a rate limit, so their success does not end it.
        state.last_error = state.last_error.take().or_else(|| Some(state.limit()?.2.clone()));
        state
    }

    /// Whether a health check has recently found a standby. An endpoint that is active and was a
    /// standby a moment ago may be a load balancer in front of many nodes.
    pub fn was_standby(&self) -> bool {
        self.state.lock().standby_at.is_some_and(|at| at.elapsed() < RECENTLY)
    }

    /// Begins a request.
    ///
    /// # Errors
    /// If the endpoint must not be asked now. The error is the time from which it may be asked.
    pub fn begin(self: &Arc<Self>) -> Result<InFlight, Instant> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if let Some(at) = state.next_request.max(state.paused_until).filter(|at| *at > now) {
            return Err(at);
        }
        if state.limits_requests() {
            state.next_request = Some(now + jitter::around(INTERVAL));
        }
        state.in_flight += 1;
        state.requests += 1;
        Ok(InFlight(Arc::clone(self)))
    }

    /// A request was answered after `took`.
    pub fn answered(&self, took: Duration) {
        let mut state = self.state.lock();
        // A slow answer counts at once, and fades with the next ones.
        state.latency = Some(state.latency.map_or(took, |known| took.max((known * 7 + took) / 8)));
        state.limit = None;
        state.declined = None;
        self.recover(&mut state);
    }

    /// A test request was answered. A pause stays, because it may apply only to other requests.
    pub(super) fn works(&self) {
        let mut state = self.state.lock();
        let paused_until = state.paused_until;
        self.recover(&mut state);
        state.paused_until = paused_until;
    }

    /// A request failed. If the endpoint cannot serve any request now, its circuit opens at once.
    pub fn failed(&self, fault: Fault, cannot_serve: bool) {
        self.fail(&mut self.state.lock(), fault, cannot_serve, false);
        self.check_now.notify_one();
    }

    /// The endpoint could not answer a request, but has not failed. It may have asked for a
    /// `pause`, because of a rate limit or an election.
    pub fn declined(&self, fault: Fault, pause: Option<Duration>) {
        let mut state = self.state.lock();
        if let Fault::RateLimited { pause, .. } = &fault {
            let since = state.limit().map_or_else(Instant::now, |(since, ..)| *since);
            state.limit = Some((since, Instant::now() + *pause, fault.clone()));
        }
        if matches!(fault, Fault::Forbidden(_)) {
            state.latency = state.latency.max(Some(FAILURE_COST));
        }
        state.declined = Some((Instant::now(), fault.clone()));
        state.last_error = Some(fault);
        if let Some(pause) = pause {
            state.latency = state.latency.max(Some(FAILURE_COST));
            state.paused_until = Some(Instant::now() + jitter::around(pause));
            state.next_request = None;
            self.check_now.notify_one();
        }
    }

    /// The endpoint could not forward a request to the active node. The endpoint itself may work.
    pub(super) fn declined_to_forward(&self, fault: Fault) {
        self.state.lock().declined = Some((Instant::now(), fault));
    }

    /// An endpoint that may be a load balancer has redirected a request. See [`Redirects`].
    pub(super) fn redirected(&self, kind: ServedBy, fault: Fault) {
        let may_retry = {
            let redirects = &mut self.state.lock().redirects;
            redirects.record_redirect(kind, &fault);
            redirects.may_retry(kind)
        };
        match kind {
            ServedBy::AnyNode => {
                let pause = fault.retry_after().filter(|_| !may_retry);
                self.declined(fault, pause);
            }
            ServedBy::ActiveNode => self.declined_to_forward(fault),
        }
    }

    /// A request was answered, so a series of redirects of its `kind` has ended.
    pub(super) fn end_redirects(&self, kind: ServedBy) {
        self.state.lock().redirects.record_success(kind);
    }

    /// Records what a health check has found. Returns whether the node may serve requests.
    pub fn record_check(&self, result: Result<Checked, Fault>, took: Duration) -> bool {
        let mut state = self.state.lock();
        let role = result.as_ref().map_or(Role::Unknown, |checked| checked.role);
        let is_standby = matches!(role, Role::Standby | Role::PerformanceStandby);
        if is_standby {
            state.standby_at = Some(Instant::now());
        }
        let previous = std::mem::replace(&mut state.role, role);
        // A node that does not work is logged as a problem.
        if role != previous && (is_standby || role == Role::Active) {
            let endpoint = &self.endpoint;
            tracing::info!(%endpoint, %role, %previous, "A Vault node changed its role.");
        }
        let is_first = !std::mem::replace(&mut state.is_checked, true);
        let was_open = state.is_open();
        let fault = match result {
            Ok(checked) => {
                state.standbys_forward = checked.standbys_forward;
                state.forwards_on_request = checked.forwards_on_request;
                state.is_bad_request = checked.is_bad_request;
                state.cluster_id = checked.cluster_id.or_else(|| state.cluster_id.take());
                role.problem().map(Fault::Unusable)
            }
            Err(fault) => Some(fault),
        };
        let ends_pause = role == Role::Active && state.redirects.record_active_node();
        if ends_pause {
            state.paused_until = None;
        }
        let is_good = fault.is_none();
        if let Some(fault) = fault {
            self.fail(&mut state, fault, role.problem().is_some(), true);
        } else {
            // The first check also opens a connection.
            let took = if is_first { took / 4 } else { took };
            state.latency = Some(state.latency.map_or(took, |known| (known + 3 * took) / 4));
            // A node can pass health checks and still fail requests. The token test would repeat this.
            state.failures.take_if(|it| it.is_of_check || it.last.elapsed() > 6 * DOWN);
            state.next_request = None;
            if !state.is_open() {
                state.last_error = None;
            }
            self.show(&state);
        }
        if is_first || role != previous || is_good && was_open || ends_pause {
            self.improved.notify_waiters(); // calls may wait for the active node, or for any node
        }
        is_good
    }

    fn recover(&self, state: &mut State) {
        state.last_error = None;
        if state.role.problem().is_some() {
            state.role = Role::Unknown;
        }
        let was_limited = state.limits_requests();
        (state.failures, state.paused_until, state.next_request) = (None, None, None);
        if was_limited {
            self.show(state);
            self.improved.notify_waiters();
        }
    }

    fn fail(&self, state: &mut State, fault: Fault, cannot_serve: bool, is_of_check: bool) {
        let now = Instant::now();
        let was_open = state.is_open();
        let (count, first) = state.failures.map_or((0, now), |it| (it.count, it.first));
        let count = count.saturating_add(if cannot_serve { MAX_FAILURES } else { 1 });
        state.failures = Some(Failures { count, first, last: now, is_of_check });
        if state.is_open() && !was_open {
            state.next_request = Some(now + jitter::around(INTERVAL));
        }
        state.last_error = Some(fault);
        state.latency = state.latency.max(Some(FAILURE_COST));
        self.show(state);
    }

    fn show(&self, state: &State) {
        metrics::set(Metric::EndpointRole, f64::from(state.role as u8), &self.labels);
        metrics::set(Metric::CircuitOpen, f64::from(u8::from(state.is_open())), &self.labels);
    }
}

// === impl State ===

impl State {
    pub fn is_open(&self) -> bool {
        self.failures.is_some_and(|it| it.count >= MAX_FAILURES)
    }

    fn limits_requests(&self) -> bool {
        self.is_open() || self.paused_until.is_some()
    }

    /// Whether it does not work now, so that another Vault in `addr` may take its place.
    pub fn is_down(&self) -> bool {
        self.is_open() && self.failures.is_some_and(|it| it.last.elapsed() < DOWN)
    }

    /// Why a call that is still waiting has not been served by this endpoint. Unlike [`Self::last_error`], this
    /// survives a good health check, so that a response is not reported as a timeout.
    pub(super) fn recent_error(&self) -> Option<&Fault> {
        let declined = self.declined.as_ref().filter(|(at, _)| at.elapsed() < DOWN);
        self.last_error.as_ref().or(declined.map(|(_, fault)| fault))
    }

    /// Whether the endpoint owes a response to a request or to its first health check.
    pub(super) fn is_awaited(&self) -> bool {
        self.in_flight > 0 || !self.is_checked
    }

    /// The rate limit, unless no request has met it for some time.
    fn limit(&self) -> Option<&(Instant, Instant, Fault)> {
        self.limit.as_ref().filter(|(_, until, _)| until.elapsed() < DOWN)
    }

    /// Why the endpoint does not work, and for how long. `None` unless its circuit is open, or a rate limit blocks it.
    pub fn outage(&self) -> Option<(Duration, &Fault)> {
        let blocked =
            self.limit().filter(|(since, until, _)| *until > *since + BLOCKED).map(|it| it.0);
        let since = self.failures.map(|it| it.first).filter(|_| self.is_open()).or(blocked)?;
        Some((since.elapsed(), self.last_error.as_ref()?))
    }

    /// How long one more request is expected to take.
    pub fn cost(&self) -> Option<Duration> {
        self.latency.map(|latency| latency * (self.in_flight + 1))
    }

    /// Whether the last health check was good, as far as there was one.
    pub(super) fn passes_checks(&self) -> bool {
        self.failures.is_none_or(|it| !it.is_of_check)
    }
}

// === impl InFlight ===

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.state.lock().in_flight -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    impl State {
        /// The same with an open circuit.
        pub(in crate::vault) fn opened(self) -> Self {
            let (first, last) = (Instant::now(), Instant::now());
            let failures = Failures { count: MAX_FAILURES, first, last, is_of_check: false };
            Self { failures: Some(failures), ..self }
        }
    }

    fn health() -> Arc<Health> {
        let endpoint = EndpointName::of(&http::Uri::from_static("https://vault:8200"));
        let cluster = ClusterName::try_new("test").unwrap();
        Health::new(&cluster, endpoint, Arc::default())
    }

    fn fail(health: &Health, times: u32) {
        let fault = Fault::Unreachable("connection refused".to_owned());
        (0..times).for_each(|_| health.failed(fault.clone(), false));
    }

    fn check(health: &Health, role: Role) {
        health.record_check(Ok(Checked { role, ..Checked::default() }), ms(1));
    }

    fn fail_check(health: &Health) {
        health.record_check(Err(Fault::Deadline), ms(2_000));
    }

    fn is_open(health: &Health) -> bool {
        health.state().is_open()
    }

    fn pause(health: &Health, pause: Duration) {
        health.declined(Fault::Unreachable("limits our rate".to_owned()), Some(pause));
    }

    #[tokio::test(start_paused = true)]
    async fn five_failures_in_a_row_open_the_circuit() {
        let health = health();
        fail(&health, 4);
        health.answered(ms(1));
        fail(&health, 4);
        assert!(!is_open(&health));
        fail(&health, 1);
        assert!(is_open(&health));
        tokio::time::advance(ms(7_500)).await;
        let state = health.state();
        let (outage, error) = state.outage().unwrap();
        assert_eq!((outage.as_secs(), error.to_string()), (7, "connection refused".to_owned()));
    }

    #[tokio::test(start_paused = true)]
    async fn rare_failures_of_health_checks_do_not_open_the_circuit() {
        let health = health();
        for _ in 0..10 {
            fail_check(&health);
            check(&health, Role::Standby);
        }
        assert!(!is_open(&health));
    }

    #[tokio::test(start_paused = true)]
    async fn the_circuit_closes_when_what_has_failed_succeeds() {
        let health = health();
        check(&health, Role::Sealed);
        assert!(is_open(&health));
        check(&health, Role::Standby);
        assert!(!is_open(&health));
        (0..5).for_each(|_| fail_check(&health));
        assert!(is_open(&health));
        check(&health, Role::Standby);
        assert!(!is_open(&health));
        // A node can pass health checks and still fail requests.
        fail(&health, 5);
        check(&health, Role::Standby);
        assert!(is_open(&health) && health.state().outage().is_some());
        health.works();
        assert!(!is_open(&health) && health.state().last_error.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn an_open_circuit_lets_two_requests_per_second_through() {
        let health = health();
        health.failed(Fault::Unreachable("is sealed".to_owned()), true);
        let mut requests = 0;
        for _ in 0..10_000 {
            requests += u32::from(health.begin().is_ok());
            tokio::time::advance(ms(1)).await;
        }
        assert_eq!(requests, 19, "the first after half a second");
        health.answered(ms(1));
        assert!(health.begin().is_ok() && health.begin().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_good_health_check_lets_one_request_through() {
        let health = health();
        fail(&health, 5);
        check(&health, Role::Standby);
        assert!(health.begin().is_ok() && health.begin().is_err());
        check(&health, Role::Sealed);
        health.answered(ms(1));
        assert_eq!(health.state().role, Role::Unknown, "a node that answers is not sealed");
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_is_kept_and_a_health_check_does_not_end_it() {
        for failures in [0, 5] {
            let health = health();
            fail(&health, failures);
            pause(&health, ms(700));
            check(&health, Role::Active);
            assert_eq!(health.begin().unwrap_err(), Instant::now() + ms(700));
            tokio::time::advance(ms(700)).await;
            assert!(health.begin().is_ok());
            assert!(health.begin().is_err(), "one at a time until one is answered");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_answer_counts_at_once_and_fades() {
        let health = health();
        let cost = || health.state().cost().map(|cost| cost.as_millis());
        assert_eq!(cost(), None);
        health.answered(ms(2));
        health.answered(ms(100));
        assert_eq!(cost(), Some(100));
        (0..10).for_each(|_| check(&health, Role::Active));
        assert_eq!(cost(), Some(1));
        let _busy = health.begin().unwrap();
        assert_eq!(cost(), Some(2), "requests in flight add to the cost");
    }
}
