//! The observed health of one endpoint: its role (such as active or standby), its latency, its last
//! error, and the state of its circuit breaker.
//!
//! Requests, health checks and the token probe (a periodic token lookup) all record their outcomes
//! here. Failover reads the result to choose an endpoint, and the `status` command displays it. The
//! rules for opening and closing the circuit are in `vault::circuit_state`.

use std::sync::Arc;
use std::time::Duration;

use opentelemetry::KeyValue;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::circuit_state::{Circuit, FailureSource, OpenCircuit};
use super::endpoint_name::EndpointName;
use super::error::Fault;
use super::redirects::{Redirects, ServedBy};
use super::role::{HealthReport, Role};
use crate::config::settings::ClusterName;

/// A failure raises the latency estimate to at least this, so that other endpoints are preferred.
const FAILURE_PENALTY: Duration = Duration::from_millis(250);

/// How long a [declined](Fault::Declined) request or a rate limit is still reported after it last
/// occurred.
const ERROR_RETENTION: Duration = Duration::from_secs(15);

/// A rate limit that rejects every request for longer than this is reported as an outage.
const RATE_LIMIT_OUTAGE: Duration = Duration::from_secs(3);

/// How long [`Health::was_recently_standby`] stays true after a health check found a standby.
const STANDBY_RETENTION: Duration = Duration::from_secs(300);

/// The shared, mutable health record of one endpoint.
#[derive(Debug)]
pub struct Health {
    endpoint: EndpointName,
    /// The `cluster` and `endpoint` labels of the endpoint's metrics.
    pub(super) labels: [KeyValue; 2],
    /// Wakes the cluster's waiting calls when this endpoint may have become usable.
    availability_changed: Arc<Notify>,
    /// Requests a health check ahead of schedule.
    pub(super) check_trigger: Notify,
    state: Mutex<State>,
}

/// A snapshot of an endpoint's health.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub role: Role,
    /// The ID of the Vault cluster that the node belongs to, once a health check has reported it.
    pub cluster_id: Option<String>,
    /// Whether standbys forward every request, so that every response comes from the active node.
    pub standbys_forward: bool,
    /// See [`HealthReport::forwards_on_request`].
    pub forwards_on_request: bool,
    /// See [`HealthReport::proxy_rejects_client`].
    pub proxy_rejects_client: bool,
    /// Whether the first health check has completed, successfully or not.
    pub is_checked: bool,
    /// Whether any health check has had a response.
    pub(super) has_reported: bool,
    /// Why the last request or health check failed. `None` after a success.
    pub last_error: Option<Fault>,
    /// The estimated latency of the next request. `None` until there is a first measurement.
    pub latency: Option<Duration>,
    /// The number of requests since the endpoint was added, excluding health checks.
    pub requests: u64,
    /// Whether a request has gone unanswered while another endpoint responded, and no request has
    /// succeeded here since.
    pub(super) was_overtaken: bool,
    /// When a login last failed here. Set only from the first rejected login at any endpoint until
    /// [`Endpoints::forget_rejected_logins`](super::endpoints::Endpoints::forget_rejected_logins).
    pub(super) login_failed_at: Option<Instant>,
    pub(super) redirects: Redirects,
    circuit: Circuit,
    in_flight: u32,
    /// When a health check last found a standby.
    last_standby_at: Option<Instant>,
    /// When and why the endpoint last declined a request. `None` after it has served one.
    last_declined: Option<(Instant, Fault)>,
    rate_limit: Option<RateLimit>,
}

/// A period in which a rate limit has rejected every request.
#[derive(Clone, Debug)]
struct RateLimit {
    since: Instant,
    /// The end of the delay that the latest rate limit response requested.
    until: Instant,
    fault: Fault,
}

/// Permission from the circuit breaker to send one request. The request counts as in flight until
/// the permit is dropped.
#[derive(Debug)]
pub struct Permit(Arc<Health>);

// === impl Health ===

impl Health {
    /// Creates the record for a new endpoint of `cluster`.
    pub fn new(
        cluster: &ClusterName,
        endpoint: EndpointName,
        availability_changed: Arc<Notify>,
    ) -> Arc<Self> {
        // The labels are cloned for every request, which is cheap for a reference-counted value.
        let shared = |text: &str| opentelemetry::Value::from(Arc::<str>::from(text));
        let labels = [
            KeyValue::new("cluster", shared(cluster.as_str())),
            KeyValue::new("endpoint", shared(endpoint.as_str())),
        ];
        Arc::new(Self {
            endpoint,
            labels,
            availability_changed,
            check_trigger: Notify::new(),
            state: Mutex::default(),
        })
    }

    /// Returns a snapshot of the current state.
    pub fn state(&self) -> State {
        let mut state = self.state.lock().clone();
        // Health checks and token lookups are exempt from rate limits, and clear `last_error` when
        // they succeed. Keep reporting a recent rate limit anyway.
        if state.last_error.is_none() {
            state.last_error = state.recent_rate_limit().map(|limit| limit.fault.clone());
        }
        state
    }

    /// Whether a health check has recently found a standby. An endpoint that alternates between
    /// active and standby may be a load balancer in front of several nodes.
    pub fn was_recently_standby(&self) -> bool {
        self.state.lock().last_standby_at.is_some_and(|at| at.elapsed() < STANDBY_RETENTION)
    }

    /// Acquires permission from the circuit breaker to send a request.
    ///
    /// # Errors
    /// Returns the earliest time at which a request will be admitted, if none is admitted now.
    pub fn try_acquire(self: &Arc<Self>) -> Result<Permit, Instant> {
        let mut state = self.state.lock();
        state.circuit.try_admit()?;
        state.in_flight += 1;
        state.requests += 1;
        Ok(Permit(Arc::clone(self)))
    }

    /// Records that the endpoint served a request. This closes the circuit and ends any backoff.
    pub fn record_success(&self, latency: Duration) {
        let mut state = self.state.lock();
        // This is a peak EWMA (exponentially weighted moving average). A slow response raises the
        // estimate immediately, and faster responses lower it gradually.
        let average = state.latency.map_or(latency, |estimate| (estimate * 7 + latency) / 8);
        state.latency = Some(latency.max(average));
        state.rate_limit = None;
        state.last_declined = None;
        state.was_overtaken = false;
        self.close_circuit(&mut state);
        state.circuit.end_backoff();
    }

    /// Records that the token probe succeeded. This closes the circuit, but does not end a backoff,
    /// because the probe may be exempt from the rate limit that caused the backoff.
    pub(super) fn record_probe_success(&self) {
        self.close_circuit(&mut self.state.lock());
    }

    /// Records a failed request, and triggers a health check. `open` selects when the circuit
    /// opens.
    pub fn record_failure(&self, fault: Fault, open: OpenCircuit) {
        self.count_failure(&mut self.state.lock(), fault, FailureSource::Request, open);
        self.check_trigger.notify_one();
    }

    /// Records a failure for a request that is canceled after `waited`, because another endpoint has
    /// responded.
    pub(super) fn record_overtaken(&self, waited: Duration) {
        self.state.lock().was_overtaken = true;
        let error = format!(
            "no response after {} ms, while another endpoint responded",
            waited.as_millis()
        );
        self.record_failure(Fault::Connection(error), OpenCircuit::AtThreshold);
    }

    /// Records a failure for a request that the endpoint rejected with `message`, and that another
    /// endpoint has served.
    ///
    /// Unlike other failures, this does not make calls prefer other endpoints. Such a rejection
    /// costs a call little time, and the next calls show whether the circuit should open.
    pub(super) fn record_overruled(&self, message: String) {
        let mut state = self.state.lock();
        state.circuit.record_failure(FailureSource::Request, OpenCircuit::AtThreshold);
        state.last_error = Some(Fault::Overruled(message));
    }

    /// Sets [`State::login_failed_at`].
    pub(super) fn set_login_failed_at(&self, at: Option<Instant>) {
        self.state.lock().login_failed_at = at;
    }

    /// Records that the endpoint [declined](Fault::Declined) a request, or cannot serve it for a
    /// similar reason, such as a rate limit. This does not count as a failure. `backoff` is the
    /// delay that the endpoint requested, because of a rate limit or a leader election.
    pub fn record_declined(&self, fault: Fault, backoff: Option<Duration>) {
        let mut state = self.state.lock();
        let now = Instant::now();
        if let Fault::RateLimited { delay, .. } = &fault {
            let since = state.recent_rate_limit().map_or(now, |limit| limit.since);
            let until = now + *delay;
            state.rate_limit = Some(RateLimit { since, until, fault: fault.clone() });
        }
        if matches!(fault, Fault::Forbidden(_)) {
            state.penalize();
        }
        state.last_declined = Some((now, fault.clone()));
        state.last_error = Some(fault);

        if let Some(delay) = backoff {
            state.penalize();
            state.circuit.back_off(delay);
            self.check_trigger.notify_one();
        }
    }

    /// Records that the endpoint could not forward a request to the active node. It may still be
    /// able to serve other requests.
    pub(super) fn record_forwarding_failure(&self, fault: Fault) {
        self.state.lock().last_declined = Some((Instant::now(), fault));
    }

    /// Records a redirect from an endpoint that may be a load balancer. See [`Redirects`].
    pub(super) fn record_redirect(&self, kind: ServedBy, fault: Fault) {
        let may_retry = {
            let redirects = &mut self.state.lock().redirects;
            redirects.record_redirect(kind, &fault);
            redirects.may_retry(kind)
        };
        match kind {
            ServedBy::AnyNode => {
                let backoff = if may_retry { None } else { fault.retry_after() };
                self.record_declined(fault, backoff);
            }
            ServedBy::ActiveNode => self.record_forwarding_failure(fault),
        }
    }

    /// Records that a request of this `kind` was served, which ends a series of redirects.
    pub(super) fn end_redirects(&self, kind: ServedBy) {
        self.state.lock().redirects.record_success(kind);
    }

    /// Records the result of a health check. Returns whether the node can serve requests.
    pub fn record_check(&self, result: Result<HealthReport, Fault>, latency: Duration) -> bool {
        let mut state = self.state.lock();
        let was_open = state.circuit.is_open();
        let is_first_check = !state.is_checked;
        state.is_checked = true;

        let role = result.as_ref().map_or(Role::Unknown, |report| report.role);
        let role_changed = self.update_role(&mut state, role);
        let fault = match result {
            Ok(report) => {
                state.update_node_details(report);
                role.problem().map(Fault::Unusable)
            }
            Err(fault) => Some(fault),
        };

        let election_ended = role == Role::Active && state.redirects.record_active_node();
        if election_ended {
            state.circuit.end_backoff();
        }

        let is_healthy = fault.is_none();
        if let Some(fault) = fault {
            let open = if role.problem().is_some() {
                OpenCircuit::Immediately
            } else {
                OpenCircuit::AtThreshold
            };
            self.count_failure(&mut state, fault, FailureSource::HealthCheck, open);
        } else {
            // The first check includes the TCP and TLS handshakes, so it overstates the latency.
            let latency = if is_first_check { latency / 4 } else { latency };
            state.record_passed_check(latency);
        }

        // Calls may be waiting for the active node, or for any usable node.
        if is_first_check || role_changed || (is_healthy && was_open) || election_ended {
            self.availability_changed.notify_waiters();
        }
        is_healthy
    }

    /// Stores the role that a health check found. Returns whether it has changed.
    fn update_role(&self, state: &mut State, role: Role) -> bool {
        let is_standby = matches!(role, Role::Standby | Role::PerformanceStandby);
        if is_standby {
            state.last_standby_at = Some(Instant::now());
        }
        let previous = std::mem::replace(&mut state.role, role);
        // Do not log other roles, such as sealed. The daemon already logs them as problems of the
        // endpoint.
        if role != previous && (is_standby || role == Role::Active) {
            let endpoint = &self.endpoint;
            tracing::info!(%endpoint, %role, %previous, "A Vault node changed its role.");
        }
        role != previous
    }

    fn close_circuit(&self, state: &mut State) {
        state.last_error = None;
        // A node that serves requests cannot still be sealed or otherwise unusable. The next health
        // check finds its new role.
        if state.role.problem().is_some() {
            state.role = Role::Unknown;
        }
        let was_limited = state.circuit.limits_requests();
        state.circuit.close();
        if was_limited {
            self.availability_changed.notify_waiters();
        }
    }

    /// Counts a failure toward opening the circuit, and stores `fault` as the last error.
    fn count_failure(
        &self,
        state: &mut State,
        fault: Fault,
        source: FailureSource,
        open: OpenCircuit,
    ) {
        state.circuit.record_failure(source, open);
        state.last_error = Some(match (fault, state.role) {
            // Except in `sys/health`, an uninitialized node reports only that it is sealed.
            (Fault::CannotServe { status, role: Role::Sealed }, role @ Role::Uninitialized) => {
                Fault::CannotServe { status, role }
            }
            (fault, _) => fault,
        });
        state.penalize();
    }
}

// === impl State ===

impl State {
    /// Whether the circuit breaker is open.
    pub fn is_circuit_open(&self) -> bool {
        self.circuit.is_open()
    }

    /// Whether the circuit is open because the endpoint rejects requests that other endpoints serve.
    pub(super) fn is_overruled(&self) -> bool {
        self.circuit.is_open() && matches!(self.last_error, Some(Fault::Overruled(_)))
    }

    /// Whether the endpoint is currently failing, in which case another Vault cluster in the `addr`
    /// setting may take over.
    pub fn is_down(&self) -> bool {
        self.circuit.is_down()
    }

    /// For how long and why the endpoint has been unusable. `None` unless its circuit is open or a
    /// rate limit keeps rejecting every request.
    pub fn outage(&self) -> Option<(Duration, &Fault)> {
        let rate_limited_since = self
            .recent_rate_limit()
            .filter(|limit| limit.until > limit.since + RATE_LIMIT_OUTAGE)
            .map(|limit| limit.since);
        let since = self.circuit.open_since().or(rate_limited_since)?;
        Some((since.elapsed(), self.last_error.as_ref()?))
    }

    /// The expected latency of one more request, given the requests that are already in flight.
    pub fn cost(&self) -> Option<Duration> {
        self.latency.map(|latency| latency * (self.in_flight + 1))
    }

    /// The error to report for this endpoint when a waiting call gives up. A successful health
    /// check clears [`Self::last_error`], so this falls back to the error of a recently declined
    /// request. Otherwise, an endpoint that did respond would be reported as timing out.
    pub(super) fn recent_error(&self) -> Option<&Fault> {
        let declined = self.last_declined.as_ref().filter(|(at, _)| at.elapsed() < ERROR_RETENTION);
        self.last_error.as_ref().or(declined.map(|(_, fault)| fault))
    }

    /// Whether a request or the first health check is waiting for the endpoint to respond.
    pub(super) fn has_pending_request(&self) -> bool {
        self.in_flight > 0 || !self.is_checked
    }

    /// Whether the endpoint passes its health checks. This is also true before the first check.
    pub(super) fn passes_checks(&self) -> bool {
        self.circuit.last_failure_source() != Some(FailureSource::HealthCheck)
    }

    fn recent_rate_limit(&self) -> Option<&RateLimit> {
        self.rate_limit.as_ref().filter(|limit| limit.until.elapsed() < ERROR_RETENTION)
    }

    /// Raises the latency estimate, so that failover prefers other endpoints.
    fn penalize(&mut self) {
        self.latency = self.latency.max(Some(FAILURE_PENALTY));
    }

    fn update_node_details(&mut self, report: HealthReport) {
        self.has_reported = true;
        self.standbys_forward = report.standbys_forward;
        self.forwards_on_request = report.forwards_on_request;
        self.proxy_rejects_client = report.proxy_rejects_client;
        // A sealed node does not report its cluster ID.
        if report.cluster_id.is_some() {
            self.cluster_id = report.cluster_id;
        }
    }

    fn record_passed_check(&mut self, latency: Duration) {
        // The new sample has a high weight, so that a recovered endpoint soon loses its penalty.
        self.latency = Some(self.latency.map_or(latency, |estimate| (estimate + 3 * latency) / 4));
        self.circuit.record_passed_health_check();
        if !self.circuit.is_open() {
            self.last_error = None;
        }
    }
}

// === impl Permit ===

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.state.lock().in_flight -= 1;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::vault::error::Limit;

    const fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    impl State {
        /// Returns this state with an open circuit.
        pub(in crate::vault) fn with_open_circuit(mut self) -> Self {
            self.circuit.record_failure(FailureSource::Request, OpenCircuit::Immediately);
            self
        }
    }

    fn health() -> Arc<Health> {
        let endpoint = EndpointName::from_url(&http::Uri::from_static("https://vault:8200"));
        let cluster = ClusterName::try_new("test").unwrap();
        Health::new(&cluster, endpoint, Arc::default())
    }

    fn fail(health: &Health, times: u32) {
        let fault = Fault::Unreachable("connection refused".to_owned());
        (0..times).for_each(|_| health.record_failure(fault.clone(), OpenCircuit::AtThreshold));
    }

    fn check(health: &Health, role: Role) {
        health.record_check(Ok(HealthReport { role, ..HealthReport::default() }), ms(1));
    }

    fn fail_check(health: &Health) {
        health.record_check(Err(Fault::Deadline), ms(2_000));
    }

    fn is_open(health: &Health) -> bool {
        health.state().is_circuit_open()
    }

    fn redirect(health: &Health, times: u32) {
        for _ in 0..times {
            health.record_redirect(ServedBy::AnyNode, Fault::Redirected { target: String::new() });
        }
    }

    /// Whether `event` wakes the calls that are waiting for an endpoint.
    fn wakes_calls(health: &Health, event: impl FnOnce()) -> bool {
        let changed = health.availability_changed.notified();
        event();
        changed.now_or_never().is_some()
    }

    fn back_off(health: &Health, delay: Duration) {
        health.record_declined(Fault::Unreachable("rate limited".to_owned()), Some(delay));
    }

    #[tokio::test(start_paused = true)]
    async fn five_consecutive_failures_open_the_circuit() {
        let health = health();
        fail(&health, 4);
        health.record_success(ms(1));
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
    async fn occasional_health_check_failures_do_not_open_the_circuit() {
        let health = health();
        for _ in 0..10 {
            fail_check(&health);
            check(&health, Role::Standby);
        }
        assert!(!is_open(&health));
    }

    #[tokio::test(start_paused = true)]
    async fn a_health_check_closes_the_circuit_only_if_health_checks_opened_it() {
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
        health.record_probe_success();
        assert!(!is_open(&health) && health.state().last_error.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn an_open_circuit_admits_two_requests_per_second() {
        let health = health();
        health.record_failure(Fault::Unreachable("is sealed".to_owned()), OpenCircuit::Immediately);
        let mut requests = 0;
        for _ in 0..10_000 {
            requests += u32::from(health.try_acquire().is_ok());
            tokio::time::advance(ms(1)).await;
        }
        assert_eq!(requests, 19, "the first trial follows after half a second");
        health.record_success(ms(1));
        assert!(health.try_acquire().is_ok() && health.try_acquire().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_successful_health_check_admits_one_request() {
        let health = health();
        fail(&health, 5);
        check(&health, Role::Standby);
        assert!(health.try_acquire().is_ok() && health.try_acquire().is_err());
        check(&health, Role::Sealed);
        health.record_success(ms(1));
        assert_eq!(health.state().role, Role::Unknown, "a node that serves requests is not sealed");
    }

    #[tokio::test(start_paused = true)]
    async fn a_health_check_does_not_end_a_backoff() {
        for failures in [0, 5] {
            let health = health();
            fail(&health, failures);
            back_off(&health, ms(700));
            check(&health, Role::Active);
            assert_eq!(health.try_acquire().unwrap_err(), Instant::now() + ms(700));
            tokio::time::advance(ms(700)).await;
            assert!(health.try_acquire().is_ok());
            assert!(health.try_acquire().is_err(), "one at a time until one succeeds");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_response_raises_the_cost_immediately_and_then_decays() {
        let health = health();
        let cost = || health.state().cost().map(|cost| cost.as_millis());
        assert_eq!(cost(), None);
        health.record_success(ms(2));
        health.record_success(ms(100));
        assert_eq!(cost(), Some(100));
        (0..10).for_each(|_| check(&health, Role::Active));
        assert_eq!(cost(), Some(1));
        let _busy = health.try_acquire().unwrap();
        assert_eq!(cost(), Some(2), "requests in flight add to the cost");
    }

    #[tokio::test(start_paused = true)]
    async fn thirty_redirects_start_a_backoff_until_an_active_node_is_found() {
        let health = health();
        redirect(&health, 29);
        assert!(health.try_acquire().is_ok());
        redirect(&health, 1);
        check(&health, Role::Standby);
        assert!(health.try_acquire().is_err());
        check(&health, Role::Active);
        assert!(health.try_acquire().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_health_check_wakes_calls_only_if_it_may_let_them_continue() {
        let health = health();
        let check_wakes_calls = |role| wakes_calls(&health, || check(&health, role));
        assert!(check_wakes_calls(Role::Unknown), "the first check");
        assert!(check_wakes_calls(Role::Active), "a new role");
        assert!(!check_wakes_calls(Role::Active), "no change");
        redirect(&health, 30);
        assert!(check_wakes_calls(Role::Active), "the end of an election");
        fail(&health, 5);
        assert!(check_wakes_calls(Role::Active), "an open circuit admits a request");
        check(&health, Role::Sealed);
        assert!(!check_wakes_calls(Role::Sealed), "still sealed");
    }

    #[tokio::test(start_paused = true)]
    async fn a_success_wakes_calls_only_if_requests_were_limited() {
        for (failures, expected) in [(4, false), (5, true)] {
            let health = health();
            fail(&health, failures);
            assert_eq!(wakes_calls(&health, || health.record_success(ms(1))), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_standby_is_remembered_for_five_minutes() {
        let health = health();
        check(&health, Role::Standby);
        tokio::time::advance(ms(299_999)).await;
        check(&health, Role::Active);
        assert!(health.was_recently_standby());
        tokio::time::advance(ms(1)).await;
        assert!(!health.was_recently_standby());
    }

    #[test]
    fn a_success_keeps_the_role_of_a_working_node() {
        let health = health();
        check(&health, Role::Active);
        health.record_success(ms(1));
        assert_eq!(health.state().role, Role::Active);
    }

    #[test]
    fn a_sealed_node_keeps_its_cluster_id() {
        let health = health();
        let report = HealthReport { cluster_id: Some("c".to_owned()), ..Role::Active.into() };
        health.record_check(Ok(report), ms(1));
        check(&health, Role::Sealed);
        assert_eq!(health.state().cluster_id.as_deref(), Some("c"));
    }

    #[test]
    fn an_ambiguous_403_raises_the_cost_but_a_locked_namespace_does_not() {
        let health = health();
        health.record_declined(Fault::Locked(503), None);
        assert_eq!(health.state().cost(), None);
        health.record_declined(Fault::Forbidden(String::new()), None);
        assert_eq!(health.state().cost(), Some(FAILURE_PENALTY));
    }

    #[test]
    fn the_cost_discounts_the_handshakes_of_the_first_health_check() {
        let health = health();
        for latency in [40, 10] {
            health.record_check(Ok(Role::Active.into()), ms(latency));
            assert_eq!(health.state().cost(), Some(ms(10)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_rate_limit_is_an_outage_once_it_exceeds_three_seconds() {
        let health = health();
        for (elapsed, is_outage) in [(0, false), (2_000, false), (1, true)] {
            tokio::time::advance(ms(elapsed)).await;
            let fault = Fault::RateLimited { limit: Limit::RateQuota, delay: ms(1_000) };
            health.record_declined(fault, None);
            // Health checks are exempt from rate limits.
            check(&health, Role::Active);
            assert_eq!(health.state().outage().is_some(), is_outage);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_declined_request_is_reported_for_15_seconds() {
        let rate_limit = Fault::RateLimited { limit: Limit::RateQuota, delay: Duration::ZERO };
        for fault in [Fault::Locked(503), rate_limit] {
            let health = health();
            health.record_declined(fault.clone(), None);
            check(&health, Role::Active);
            tokio::time::advance(ms(14_999)).await;
            assert_eq!(health.state().recent_error(), Some(&fault));
            tokio::time::advance(ms(1)).await;
            assert_eq!(health.state().recent_error(), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_endpoint_with_an_open_circuit_is_down_for_15_seconds() {
        let health = health();
        fail(&health, 4);
        assert!(!health.state().is_down());
        fail(&health, 1);
        tokio::time::advance(ms(14_999)).await;
        assert!(health.state().is_down());
        tokio::time::advance(ms(1)).await;
        assert!(!health.state().is_down());
    }

    #[tokio::test(start_paused = true)]
    async fn a_health_check_clears_failures_that_are_older_than_90_seconds() {
        for (age, stays_open) in [(90_000, true), (90_001, false)] {
            let health = health();
            fail(&health, 5);
            tokio::time::advance(ms(age)).await;
            check(&health, Role::Active);
            assert_eq!(is_open(&health), stays_open);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn further_failures_do_not_postpone_the_trial_request() {
        let health = health();
        fail(&health, 5);
        tokio::time::advance(ms(500)).await;
        fail(&health, 1);
        assert!(health.try_acquire().is_ok());
    }
}
