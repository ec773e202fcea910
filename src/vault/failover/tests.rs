//! Tests failover with scripted endpoints in virtual time.

mod hedging;
mod retries;
mod routing;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use http::{HeaderMap, StatusCode, Uri};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::*;
use crate::config::settings::{ClusterName, ClusterSettings, TlsSettings};
use crate::vault::error::CallErrorKind;
use crate::vault::forwarding::X_VAULT_INDEX;
use crate::vault::request::Verb;
use crate::vault::role::HealthReport;
use crate::vault::testing::{error, record_clone, static_token};
use crate::vault::{ClusterService, EndpointName, Transport, stack};

/// An OpenBao `X-Vault-Index` value (see [`forwarding`]): the Base64 encoding of
/// `{"cluster":"c","value":"40"}`.
const INDEX: &str = "eyJjbHVzdGVyIjoiYyIsInZhbHVlIjoiNDAifQ==";

/// How an endpoint handles a request.
#[derive(Clone, Debug)]
enum Behavior {
    /// Responds with this HTTP status.
    Responds(u16),
    /// Responds with `SUCCESS` after this many milliseconds.
    SucceedsAfter(u64),
    /// Responds with this HTTP status after some milliseconds.
    RespondsAfter(u64, u16),
    /// Responds with this HTTP status, or with `NO_LEADER` if asked to forward the request to the
    /// active node.
    HasNoLeader(u16),
    /// Refuses connections for requests, but still passes health checks.
    RefusesConnection,
    /// Refuses connections for both requests and health checks.
    IsDown,
    ResetsConnection,
    Hangs,
    /// Fails requests with this fault, but passes health checks.
    Fails(Fault),
    /// Responds with `STALE`, unless the request is forwarded to the active node. A forwarded
    /// request gets `SUCCESS`.
    Lags,
    /// Rejects a request that has a forwarding index, and responds with `SUCCESS` to all others.
    RejectsIndex,
    /// Responds with `SUCCESS`, but redirects the requests that it should forward.
    CannotForward,
    /// Responds with 403, but not in Vault's error format.
    Forbids,
    /// Responds with `SUCCESS`, and identifies itself as OpenBao 2.7 in health checks.
    ReportsOpenBao,
}

// The HTTP statuses that scripts use. `body` adds the matching message from Vault.
const SUCCESS: u16 = 200;
const REDIRECT: u16 = 307;
const STALE: u16 = 400;
const TOKEN_REJECTED: u16 = 403;
const RATE_LIMITED: u16 = 429;
const NO_LEADER: u16 = 500;
const BAD_GATEWAY: u16 = 502;
const HSM_ERROR: u16 = 507;
const SEALED: u16 = 503;
const UNKNOWN_INDEX: &str = "failed to decode X-Vault-Index";

type Script = Arc<dyn Fn(u8, usize) -> Behavior + Send + Sync>;

/// A cluster whose endpoints follow a script.
struct ScriptedCluster {
    failover: ClusterService,
    endpoints: Arc<Endpoints>,
    requested: Arc<Mutex<Vec<u8>>>,
    roles: Arc<Mutex<Vec<Role>>>,
}

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// The body that Vault sends with this HTTP status.
fn body(status: u16) -> String {
    error(match status {
        SUCCESS => return r#"{"data":{},"auth":{}}"#.to_owned(),
        STALE => "invalid ciphertext: version is too new",
        TOKEN_REJECTED => "invalid token",
        RATE_LIMITED => "rate limit quota exceeded",
        NO_LEADER => "local node not active but active cluster node not found",
        BAD_GATEWAY | REDIRECT => "",
        SEALED => "Vault is sealed",
        HSM_ERROR => "failed to decrypt with external key: the session was closed",
        status => panic!("{status} has no meaning here"),
    })
}

fn new_call(verb: Verb, node: RequiredNode) -> Call {
    let deadline = Deadline::after(ms(3_000));
    Call { node, ..Call::new(verb, "/v1/transit/decrypt/kube", deadline) }
}

fn endpoint_name(index: u8) -> String {
    format!("https://vault-{index}:8200")
}

impl ScriptedCluster {
    /// `script` receives the position of an endpoint and the number of requests that the endpoint
    /// has already received, and returns what the endpoint does.
    async fn new(
        count: u8,
        script: impl Fn(u8, usize) -> Behavior + Send + Sync + 'static,
    ) -> Self {
        Self::with_roles(&vec![Role::Unknown; usize::from(count)], script).await
    }

    async fn with_roles(
        roles: &[Role],
        script: impl Fn(u8, usize) -> Behavior + Send + Sync + 'static,
    ) -> Self {
        let vault = Self::start(roles, script);
        let is_checked = |endpoint: &Arc<Endpoint>| endpoint.health.state().is_checked;
        while !vault.endpoints.current().iter().all(is_checked) {
            tokio::task::yield_now().await;
        }
        vault
    }

    /// Creates one endpoint for each of `behaviors`.
    async fn with_behaviors<const N: usize>(behaviors: [Behavior; N]) -> Self {
        let script = move |index, _| behaviors[usize::from(index)].clone();
        Self::with_roles(&[Role::Unknown; N], script).await
    }

    /// Creates a single endpoint that follows `sequence`, and then repeats the last behavior.
    async fn with_sequence<const N: usize>(sequence: [Behavior; N]) -> Self {
        Self::new(1, move |_, earlier_requests| sequence[earlier_requests.min(N - 1)].clone()).await
    }

    /// Like [`Self::with_roles`], but does not wait for the first health checks.
    fn start(
        roles: &[Role],
        script: impl Fn(u8, usize) -> Behavior + Send + Sync + 'static,
    ) -> Self {
        let addresses = (0..roles.len()).map(|n| format!("https://127.0.0.{n}:8200"));
        let settings = ClusterSettings {
            name: ClusterName::try_new("test").unwrap(),
            addresses: addresses.map(|url| url.parse().unwrap()).collect(),
            proxies: Default::default(),
            namespace: None,
            auth_namespace: None,
            tls: TlsSettings::default(),
            auth: static_token("t"),
            allow_plaintext: false,
        };
        let requested = Arc::default();
        let roles = Arc::new(Mutex::new(roles.to_vec()));
        let script: Script = Arc::new(script);
        let shared_requested = Arc::clone(&requested);
        let shared_roles = Arc::clone(&roles);
        let make_transport = Box::new(move |_: &EndpointName, url: &Uri, _| {
            let index = url.host().unwrap().rsplit('.').next().unwrap().parse().unwrap();
            transport(
                index,
                Arc::clone(&script),
                Arc::clone(&shared_requested),
                Arc::clone(&shared_roles),
            )
        });
        let (endpoints, _) = Endpoints::start(&settings, make_transport);
        Self { failover: stack::failover(Arc::clone(&endpoints)), endpoints, requested, roles }
    }

    async fn call(&self) -> Result<Response, CallError> {
        self.send(new_call(Verb::Decrypt, RequiredNode::Any)).await
    }

    async fn send(&self, call: Call) -> Result<Response, CallError> {
        self.failover.clone().oneshot(call).await
    }

    /// Sends `count` calls at the same time. Returns how many succeeded.
    async fn count_successful_calls(&self, count: usize) -> usize {
        let calls = futures_util::future::join_all((0..count).map(|_| self.call())).await;
        calls.iter().filter(|result| result.is_ok()).count()
    }

    /// Returns the indices of the endpoints that received a request since the last call of this
    /// method, in order.
    fn take_requested(&self) -> Vec<u8> {
        std::mem::take(&mut self.requested.lock().unwrap())
    }

    fn endpoint(&self, index: usize) -> Arc<Endpoint> {
        Arc::clone(&self.endpoints.current()[index])
    }

    fn is_circuit_open(&self, index: usize) -> bool {
        self.endpoint(index).health.state().is_circuit_open()
    }

    /// Wakes the calls after `delay`, as the recovery of an endpoint would.
    async fn change_availability_after(&self, delay: Duration) {
        tokio::time::sleep(delay).await;
        self.endpoints.availability_changed.notify_waiters();
    }

    /// Makes failover treat the cluster as OpenBao, whose standbys can forward requests.
    fn assume_openbao(&self) {
        let headers = HeaderMap::from_iter([(X_VAULT_INDEX, INDEX.parse().unwrap())]);
        self.endpoints.forwarding.observe(&headers);
    }

    /// Records health checks that identify OpenBao 2.7. Before the first login, only health checks
    /// show that standbys can forward requests.
    fn record_openbao_health_checks(&self) {
        for endpoint in self.endpoints.current().iter() {
            let report = HealthReport {
                role: endpoint.health.state().role,
                cluster_id: Some("c".to_owned()),
                forwards_on_request: true,
                ..HealthReport::default()
            };
            endpoint.health.record_check(Ok(report), ms(1));
        }
    }

    /// Makes failover treat the cluster as Vault Community, whose standbys always forward.
    fn assume_vault_community(&self) {
        for endpoint in self.endpoints.current().iter() {
            let role = endpoint.health.state().role;
            let report = HealthReport { role, standbys_forward: true, ..HealthReport::default() };
            endpoint.health.record_check(Ok(report), ms(1));
        }
    }
}

fn response(index: u8, verb: Verb, status: u16, body: &str, headers: HeaderMap) -> Response {
    let status = StatusCode::from_u16(status).unwrap();
    let body = serde_json::from_str(body);
    let endpoint = EndpointName::from_url(&endpoint_name(index).parse().unwrap());
    Response::new(verb, status, headers, body.unwrap_or_default(), endpoint)
}

/// Builds the transport of the endpoint at position `index`. It follows `script`, and appends
/// `index` to `requested` for each request that is not a health check.
fn transport(
    index: u8,
    script: Script,
    requested: Arc<Mutex<Vec<u8>>>,
    roles: Arc<Mutex<Vec<Role>>>,
) -> Transport {
    let requests = Arc::new(AtomicU64::new(0));
    Transport::new(tower::service_fn(move |call: Call| {
        let is_health = call.verb == Verb::Health;
        let role = roles.lock().unwrap()[usize::from(index)];
        let behavior = if is_health {
            script(index, requests.load(Ordering::Relaxed) as usize)
        } else {
            requested.lock().unwrap().push(index);
            script(index, requests.fetch_add(1, Ordering::Relaxed) as usize)
        };
        async move {
            if is_health {
                if matches!(behavior, Behavior::IsDown) {
                    return Err(Fault::Unreachable("connection refused".into()));
                }
                let is_sealed = matches!(behavior, Behavior::Responds(SEALED));
                let role = if is_sealed { Role::Sealed } else { role };
                let standby = role == Role::Standby;
                let version =
                    if matches!(behavior, Behavior::ReportsOpenBao) { "2.7.2" } else { "" };
                let body = format!(
                    r#"{{"initialized":true,"sealed":{is_sealed},"standby":{standby},"version":"{version}"}}"#
                );
                let body = if role == Role::Unknown { String::new() } else { body };
                return Ok(response(index, call.verb, SUCCESS, &body, HeaderMap::new()));
            }
            let mut headers = HeaderMap::new();
            headers.extend(call.forwarding_index.clone().map(|index| (X_VAULT_INDEX, index)));
            let respond = |status| Ok(response(index, call.verb, status, &body(status), headers));
            let work = async {
                match behavior {
                    Behavior::Responds(status) => respond(status),
                    Behavior::SucceedsAfter(millis) => {
                        tokio::time::sleep(ms(millis)).await;
                        respond(SUCCESS)
                    }
                    Behavior::RespondsAfter(millis, status) => {
                        tokio::time::sleep(ms(millis)).await;
                        respond(status)
                    }
                    Behavior::HasNoLeader(status) => {
                        respond(if call.forwarding_index.is_some() { NO_LEADER } else { status })
                    }
                    Behavior::RefusesConnection | Behavior::IsDown => {
                        Err(Fault::Unreachable("connection refused".into()))
                    }
                    Behavior::Forbids => Ok(response(index, call.verb, 403, "", HeaderMap::new())),
                    Behavior::CannotForward => {
                        respond(if call.forwarding_index.is_some() { REDIRECT } else { SUCCESS })
                    }
                    Behavior::ResetsConnection => Err(Fault::Connection("connection reset".into())),
                    Behavior::Fails(fault) => Err(fault),
                    Behavior::Hangs => std::future::pending().await,
                    Behavior::Lags => {
                        respond(if call.forwarding_index.is_some() { SUCCESS } else { STALE })
                    }
                    Behavior::RejectsIndex if call.forwarding_index.is_some() => {
                        Ok(response(index, call.verb, 400, &error(UNKNOWN_INDEX), HeaderMap::new()))
                    }
                    Behavior::RejectsIndex | Behavior::ReportsOpenBao => respond(SUCCESS),
                }
            };
            let deadline = call.deadline.instant();
            tokio::time::timeout_at(deadline, work).await.unwrap_or(Err(Fault::Deadline))
        }
    }))
}

// === endpoint selection, retries and hedging ===

#[tokio::test(start_paused = true)]
async fn a_failed_attempt_is_retried_at_the_next_endpoint_immediately() {
    let vault = ScriptedCluster::new(3, |index, _| {
        if index == 0 { Behavior::RefusesConnection } else { Behavior::Responds(SUCCESS) }
    })
    .await;
    let started = Instant::now();
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), endpoint_name(1));
    assert_eq!((vault.take_requested(), started.elapsed()), (vec![0, 1], ms(0)));
    vault.call().await.unwrap();
    assert_eq!(vault.take_requested(), [1], "a failed endpoint is tried last for a while");
}

#[tokio::test(start_paused = true)]
async fn an_hsm_error_fails_over_to_another_node() {
    let roles = [Role::Active, Role::Standby, Role::Standby];
    let first_lacks_hsm =
        |index, _| Behavior::Responds(if index == 0 { HSM_ERROR } else { SUCCESS });
    let vault = ScriptedCluster::with_roles(&roles, first_lacks_hsm).await;
    vault.assume_openbao();
    for _ in 0..3 {
        assert_eq!(vault.call().await.unwrap().endpoint.as_str(), endpoint_name(1));
    }
    // The HSM error does not end the call while a slow node may still serve it.
    let slow = |index, _| {
        if index == 0 { Behavior::Responds(HSM_ERROR) } else { Behavior::SucceedsAfter(400) }
    };
    ScriptedCluster::with_roles(&roles, slow).await.call().await.unwrap();
    // If every node reports the HSM error, the rejection is final.
    let vault = ScriptedCluster::with_roles(&roles, |_, _| Behavior::Responds(HSM_ERROR)).await;
    let started = Instant::now();
    let error = vault.call().await.unwrap_err().to_string();
    assert!(
        error.contains("the request was rejected: failed to decrypt with external key"),
        "{error}"
    );
    assert!(started.elapsed() <= ms(300), "a call must not repeat this until its deadline");
}

#[tokio::test(start_paused = true)]
async fn a_slow_attempt_is_hedged_at_the_next_endpoint() {
    let vault = ScriptedCluster::new(3, |index, _| {
        if index == 0 { Behavior::Hangs } else { Behavior::Responds(SUCCESS) }
    })
    .await;
    let started = Instant::now();
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), endpoint_name(1));
    assert_eq!((vault.take_requested(), started.elapsed()), (vec![0, 1], ms(100)));
}

#[tokio::test(start_paused = true)]
async fn a_slow_attempt_is_hedged_at_the_same_endpoint_if_there_is_no_other() {
    // A load balancer routes the first request to a dead node.
    let vault = ScriptedCluster::new(1, |_, earlier_requests| {
        if earlier_requests == 0 { Behavior::Hangs } else { Behavior::Responds(SUCCESS) }
    })
    .await;
    let started = Instant::now();
    vault.call().await.unwrap();
    assert_eq!((vault.take_requested(), started.elapsed()), (vec![0, 0], ms(100)));
}

#[tokio::test(start_paused = true)]
async fn a_late_response_is_used_if_the_other_attempts_fail() {
    let vault = ScriptedCluster::new(3, |index, _| {
        if index == 0 { Behavior::SucceedsAfter(1_500) } else { Behavior::RefusesConnection }
    })
    .await;
    let started = Instant::now();
    vault.call().await.unwrap();
    assert_eq!(started.elapsed(), ms(1_500));
}

#[tokio::test(start_paused = true)]
async fn a_vault_that_is_slow_everywhere_is_still_used() {
    let vault = ScriptedCluster::new(3, |_, _| Behavior::SucceedsAfter(600)).await;
    for _ in 0..50 {
        vault.call().await.unwrap();
        assert!((0..3).all(|n| !vault.is_circuit_open(n)));
    }
    let requested = vault.take_requested().len();
    assert!(requested < 60, "{requested} requests for 50 calls");
}

#[tokio::test(start_paused = true)]
async fn a_hanging_endpoint_delays_only_a_few_calls() {
    let vault = ScriptedCluster::new(2, |index, _| {
        if index == 0 { Behavior::Hangs } else { Behavior::SucceedsAfter(2) }
    })
    .await;
    let mut slow = 0;
    for _ in 0..1_000 {
        let started = Instant::now();
        vault.call().await.unwrap();
        slow += u32::from(started.elapsed() > ms(10));
        tokio::time::sleep(ms(100)).await;
    }
    assert!(slow <= 5, "{slow} of 1,000 calls were slow");
}

#[tokio::test(start_paused = true)]
async fn calls_avoid_an_endpoint_that_became_slow() {
    let latency = Arc::new(AtomicU64::new(2));
    let script = Arc::clone(&latency);
    let vault = ScriptedCluster::new(2, move |index, _| {
        Behavior::SucceedsAfter(if index == 0 { script.load(Ordering::Relaxed) } else { 2 })
    })
    .await;
    let calls = async |count: usize| {
        for _ in 0..count {
            vault.call().await.unwrap();
            tokio::time::sleep(ms(100)).await;
        }
        vault.take_requested()
    };
    assert_eq!(calls(10).await, [0; 10]);
    latency.store(40, Ordering::Relaxed);
    assert_eq!(calls(50).await, [vec![0], vec![1; 49]].concat());
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_use_several_endpoints() {
    let vault = ScriptedCluster::new(3, |_, _| Behavior::SucceedsAfter(20)).await;
    for n in 0..3 {
        vault.endpoint(n).health.record_success(ms(20));
    }
    assert_eq!(vault.count_successful_calls(12).await, 12);
    let requested = vault.take_requested();
    for n in 0..3 {
        let count = requested.iter().filter(|requested| **requested == n).count();
        assert!((2..=6).contains(&count), "endpoint {n} received {count} requests");
    }
}

#[test]
fn endpoints_are_tried_in_order_of_preference() {
    let with_latency = |cost| {
        let mut state = State::default();
        state.latency = Some(ms(cost));
        state
    };
    let with_role = |role| {
        let mut state = State::default();
        state.role = role;
        state
    };
    let leader = with_role(Role::Active);
    let standby = with_role(Role::Standby);
    let any = State::default();
    let table = [
        ("as configured", vec![any.clone(), any.clone()], false, [0, 1]),
        (
            "closed circuits first",
            vec![any.clone().with_open_circuit(), any.clone()],
            false,
            [1, 0],
        ),
        ("standbys serve, too", vec![standby.clone(), leader.clone()], false, [0, 1]),
        ("the active node, if wanted", vec![standby.clone(), leader.clone()], true, [1, 0]),
        ("not if its circuit is open", vec![standby, leader.with_open_circuit()], true, [0, 1]),
        ("much faster", vec![with_latency(30), with_latency(14)], false, [1, 0]),
        ("a little faster", vec![with_latency(30), with_latency(15)], false, [0, 1]),
        ("a few milliseconds do not count", vec![with_latency(6), with_latency(1)], false, [0, 1]),
        ("an unknown latency may be low", vec![with_latency(40), any], false, [1, 0]),
    ];
    for (rule, states, prefers_active, expected) in table {
        let mut candidates: Vec<_> = states.into_iter().zip(0..).collect();
        sort_by_preference(&mut candidates, prefers_active);
        let order: Vec<_> = candidates.into_iter().map(|(_, index)| index).collect();
        assert_eq!(order, expected, "{rule}");
    }
}

// === outages ===

#[tokio::test(start_paused = true)]
async fn calls_wait_for_the_end_of_a_short_outage() {
    for behavior in [Behavior::IsDown, Behavior::Responds(NO_LEADER), Behavior::Responds(SEALED)] {
        let end = Instant::now() + ms(1_700);
        let outage = behavior.clone();
        let vault = ScriptedCluster::new(3, move |_, _| {
            if Instant::now() < end { outage.clone() } else { Behavior::Responds(SUCCESS) }
        })
        .await;
        assert_eq!(vault.count_successful_calls(40).await, 40, "{behavior:?}");
    }
}

/// One of three nodes is down, and their load balancer has not noticed it.
#[tokio::test(start_paused = true)]
async fn calls_succeed_despite_a_dead_node_behind_a_load_balancer() {
    let random = Mutex::new(StdRng::seed_from_u64(1));
    let vault =
        ScriptedCluster::new(1, move |_, _| match random.lock().unwrap().random_range(0..3) {
            0 => Behavior::IsDown,
            _ => Behavior::SucceedsAfter(5),
        })
        .await;
    for _ in 0..5_000 {
        assert_eq!(vault.count_successful_calls(2).await, 2);
    }
}

/// Two of three nodes behind a load balancer are standbys that do not forward requests.
#[tokio::test(start_paused = true)]
async fn calls_succeed_despite_redirecting_standbys_behind_a_load_balancer() {
    let random = Mutex::new(StdRng::seed_from_u64(1));
    let vault =
        ScriptedCluster::new(1, move |_, _| match random.lock().unwrap().random_range(0..3) {
            0 => Behavior::SucceedsAfter(2),
            _ => Behavior::RespondsAfter(2, REDIRECT),
        })
        .await;
    for _ in 0..1_000 {
        assert_eq!(vault.count_successful_calls(4).await, 4);
    }
    assert!(vault.endpoint(0).health.state().redirects.persistent_redirect().is_some());
}

/// During an election, OpenBao's standbys serve Transit requests, but redirect the requests that
/// need the active node.
#[tokio::test(start_paused = true)]
async fn an_election_behind_a_load_balancer_causes_one_burst_of_retries() {
    let vault = ScriptedCluster::new(1, |_, _| Behavior::CannotForward).await;
    for _ in 0..100 {
        vault.assume_openbao();
        vault.send(new_call(Verb::ReadKey, RequiredNode::Active)).await.unwrap_err();
        vault.call().await.unwrap();
    }
    // The loop made 200 calls. Any further requests are retries.
    let extra = vault.take_requested().len() - 200;
    assert!((1..=30).contains(&extra), "{extra}");
}

#[tokio::test(start_paused = true)]
async fn a_health_check_does_not_turn_a_response_into_a_timeout() {
    let vault = ScriptedCluster::new(1, |_, _| Behavior::Responds(NO_LEADER)).await;
    vault.call().await.unwrap_err();
    vault.endpoint(0).health.record_check(Ok(Role::Standby.into()), ms(1));
    let errors = vault.endpoints.errors(&Fault::Deadline);
    assert!(errors[0].to_string().contains("has no active node"), "{errors:?}");
}

#[tokio::test(start_paused = true)]
async fn an_outage_does_not_cause_a_retry_storm() {
    for behavior in [
        Behavior::IsDown,
        Behavior::Responds(NO_LEADER),
        Behavior::Responds(SEALED),
        Behavior::Responds(REDIRECT),
        Behavior::Responds(BAD_GATEWAY),
        Behavior::RespondsAfter(5, BAD_GATEWAY),
    ] {
        let outage = behavior.clone();
        let vault = ScriptedCluster::new(3, move |_, _| outage.clone()).await;
        vault.count_successful_calls(16).await;
        vault.take_requested();
        let started = Instant::now();
        while started.elapsed() < ms(30_000) {
            assert_eq!(vault.count_successful_calls(16).await, 0);
        }
        let per_second = vault.take_requested().len() / 30;
        assert!(per_second <= 12, "{per_second} requests per second: {behavior:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_error_names_each_endpoint() {
    let vault = ScriptedCluster::new(3, |index, _| match index {
        0 => Behavior::Hangs,
        1 => Behavior::IsDown,
        _ => Behavior::Responds(SEALED),
    })
    .await;
    for _ in 0..5 {
        let started = Instant::now();
        let error = vault.call().await.unwrap_err();
        assert_eq!(error.kind, CallErrorKind::Unavailable);
        assert!(started.elapsed() <= ms(3_000));
        let text = error.to_string();
        for part in ["127.0.0.0:8200: ", "connection refused", "is sealed"] {
            assert!(text.contains(part), "{text}");
        }
    }
    let frozen = ScriptedCluster::new(2, |_, _| Behavior::Hangs).await;
    assert_eq!(frozen.call().await.unwrap_err().kind, CallErrorKind::Deadline);
}

#[tokio::test(start_paused = true)]
async fn rate_limit_delays_are_honored() {
    let vault = ScriptedCluster::new(1, |_, earlier_requests| {
        Behavior::Responds(if earlier_requests == 0 { RATE_LIMITED } else { SUCCESS })
    })
    .await;
    let started = Instant::now();
    vault.call().await.unwrap();
    assert_eq!(started.elapsed(), ms(1_000));
}

// === logins and tokens ===

#[tokio::test(start_paused = true)]
async fn a_login_is_repeated_only_if_vault_cannot_have_processed_it() {
    for (behavior, requested) in [
        (Behavior::RefusesConnection, &[0, 1][..]),
        (Behavior::Responds(NO_LEADER), &[0, 1]),
        (Behavior::ResetsConnection, &[0]),
        (Behavior::Responds(BAD_GATEWAY), &[0]),
    ] {
        let first = behavior.clone();
        let vault = ScriptedCluster::new(2, move |index, _| match index {
            0 => first.clone(),
            _ => Behavior::Responds(SUCCESS),
        })
        .await;
        let result = vault.send(new_call(Verb::Login, RequiredNode::Any)).await;
        assert_eq!(
            (result.is_ok(), vault.take_requested()),
            (requested.len() > 1, requested.to_vec()),
            "{behavior:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn after_an_ambiguous_403_a_login_is_not_repeated_and_the_next_one_goes_elsewhere() {
    let roles = [Role::Active, Role::Standby];
    let script =
        |endpoint, _| if endpoint == 0 { Behavior::Forbids } else { Behavior::Responds(SUCCESS) };
    let vault = ScriptedCluster::with_roles(&roles, script).await;
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap_err();
    assert_eq!(vault.take_requested(), [0]);
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap();
    assert_eq!(vault.take_requested(), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_call_skips_the_endpoints_that_a_proxy_blocks() {
    let script =
        |endpoint, _| if endpoint < 2 { Behavior::Forbids } else { Behavior::Responds(SUCCESS) };
    ScriptedCluster::new(3, script).await.call().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_login_goes_to_the_active_node() {
    let roles = [Role::Standby, Role::Active];
    let vault = ScriptedCluster::with_roles(&roles, |_, _| Behavior::Responds(SUCCESS)).await;
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap();
    assert_eq!(vault.take_requested(), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_standby_forwards_even_the_first_login() {
    let vault = ScriptedCluster::with_roles(&[Role::Standby], |_, _| Behavior::Lags).await;
    vault.record_openbao_health_checks();
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap();
    assert_eq!(vault.take_requested(), [0]);
}

/// If the rejection did not count as final, the login would be repeated, and would count toward
/// Vault's lockout again.
#[tokio::test(start_paused = true)]
async fn the_rejection_of_a_forwarded_login_is_final() {
    let vault =
        ScriptedCluster::with_roles(&[Role::Standby], |_, _| Behavior::Responds(STALE)).await;
    vault.record_openbao_health_checks();
    let error = vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap_err();
    assert!(matches!(error.kind, CallErrorKind::Refused { .. }), "{error}");
    assert_eq!(vault.take_requested(), [0]);
}

/// Behind a load balancer, the login may have reached a standby and the health check the active
/// node.
#[tokio::test(start_paused = true)]
async fn a_rejected_login_is_not_final_unless_it_was_forwarded() {
    let vault =
        ScriptedCluster::with_roles(
            &[Role::Active],
            |_, earlier_requests| match earlier_requests {
                0 => Behavior::Responds(STALE),
                _ => Behavior::ReportsOpenBao,
            },
        )
        .await;
    let error = vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap_err();
    assert_eq!(error.kind, CallErrorKind::Unconfirmed, "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_login_that_times_out_counts_against_its_endpoint() {
    let vault = ScriptedCluster::with_roles(&[Role::Active], |_, _| Behavior::Hangs).await;
    vault.record_openbao_health_checks();
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap_err();
    assert_eq!(vault.endpoint(0).health.state().last_error, Some(Fault::Deadline));
}

#[tokio::test(start_paused = true)]
async fn a_login_is_repeated_without_an_index_that_was_rejected() {
    let vault = ScriptedCluster::with_roles(&[Role::Active], |_, _| Behavior::RejectsIndex).await;
    vault.record_openbao_health_checks();
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap();
    assert_eq!(vault.take_requested(), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_token_rejection_must_be_confirmed_by_a_second_endpoint() {
    let vault = ScriptedCluster::new(3, |_, _| Behavior::Responds(TOKEN_REJECTED)).await;
    assert_eq!(vault.call().await.unwrap_err().kind, CallErrorKind::TokenRejected);
    assert_eq!(vault.take_requested().len(), 2);
    // Only the first endpoint rejects the token, as a lagging standby would.
    let vault = ScriptedCluster::new(3, |index, _| {
        Behavior::Responds(if index == 0 { TOKEN_REJECTED } else { SUCCESS })
    })
    .await;
    vault.call().await.unwrap();
    // One endpoint hangs and cannot confirm, but the call does not wait until its deadline.
    let vault = ScriptedCluster::new(2, |index, _| match index {
        0 => Behavior::Hangs,
        _ => Behavior::Responds(TOKEN_REJECTED),
    })
    .await;
    let started = Instant::now();
    assert_eq!(vault.call().await.unwrap_err().kind, CallErrorKind::TokenRejected);
    assert!(started.elapsed() < ms(1_500), "{:?}", started.elapsed());
}

// === stale responses ===

/// Whether the call failed with a final rejection.
fn is_final(result: Result<Response, CallError>) -> bool {
    match result.unwrap_err().kind {
        CallErrorKind::Refused { refusal, .. } => refusal == VaultRefusal::TooNew,
        CallErrorKind::Unconfirmed => false,
        kind => panic!("{kind}"),
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_rejection_by_the_active_node_is_final() {
    use Role::{Active, Standby, Unknown};
    for (roles, is_openbao, expected) in [
        ([Standby, Standby, Active], false, true),
        ([Standby, Standby, Active], true, true),
        ([Standby, Standby, Standby], false, false),
        ([Standby, Standby, Standby], true, true), // the standbys forward the request
        ([Unknown, Unknown, Unknown], false, false),
        ([Unknown, Unknown, Unknown], true, true),
    ] {
        let vault = ScriptedCluster::with_roles(&roles, |_, _| Behavior::Responds(STALE)).await;
        if is_openbao {
            vault.assume_openbao();
        }
        let started = Instant::now();
        assert_eq!(is_final(vault.call().await), expected, "{roles:?} {is_openbao}");
        assert!(started.elapsed() < ms(500), "{roles:?}: {:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn the_active_node_serves_a_call_that_a_lagging_standby_rejects() {
    for is_openbao in [false, true] {
        let roles = [Role::Standby, Role::Active];
        let vault = ScriptedCluster::with_roles(&roles, |index, _| match index {
            0 => Behavior::Lags,
            _ => Behavior::Responds(SUCCESS),
        })
        .await;
        if is_openbao {
            vault.assume_openbao();
        }
        assert_eq!(vault.call().await.unwrap().status, SUCCESS);
        assert_eq!(vault.take_requested(), [0, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn behind_a_load_balancer_a_request_is_forwarded() {
    let vault = ScriptedCluster::with_roles(&[Role::Standby], |_, _| Behavior::Lags).await;
    assert!(!is_final(vault.call().await));
    vault.assume_openbao();
    let started = Instant::now();
    assert_eq!(vault.call().await.unwrap().status, SUCCESS);
    assert_eq!(started.elapsed(), ms(0));
}

#[tokio::test(start_paused = true)]
async fn two_concurrent_rejections_are_confirmed() {
    let vault =
        ScriptedCluster::with_roles(&[Role::Standby], |_, _| Behavior::RespondsAfter(120, STALE))
            .await;
    vault.assume_openbao();
    assert!(is_final(vault.call().await));
    assert_eq!(vault.take_requested().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn vault_community_responses_always_come_from_the_active_node() {
    use Role::{Active, Standby};
    for roles in [&[Standby][..], &[Standby, Standby], &[Active]] {
        let vault = ScriptedCluster::with_roles(roles, |_, _| Behavior::Responds(STALE)).await;
        vault.assume_vault_community();
        let response = vault.send(new_call(Verb::Decrypt, RequiredNode::Active)).await;
        assert!(is_final(response), "{roles:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_an_up_to_date_standby_is_found() {
    let roles = [Role::Standby, Role::Standby];
    let vault = ScriptedCluster::with_roles(&roles, |index, _| match index {
        0 => Behavior::HasNoLeader(STALE),
        _ => Behavior::HasNoLeader(SUCCESS),
    })
    .await;
    vault.assume_openbao();
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), endpoint_name(1));
}

#[tokio::test(start_paused = true)]
async fn a_rejection_by_a_former_active_node_is_not_final() {
    let vault = ScriptedCluster::with_roles(&[Role::Active, Role::Standby], |_, _| {
        Behavior::Responds(STALE)
    })
    .await;
    vault.roles.lock().unwrap()[0] = Role::Standby;
    assert!(!is_final(vault.call().await));
}

#[tokio::test(start_paused = true)]
async fn a_hanging_active_node_does_not_block_the_standbys() {
    let roles = [Role::Standby, Role::Standby, Role::Active];
    let caught_up = Instant::now() + ms(130);
    let vault = ScriptedCluster::with_roles(&roles, move |index, _| match index {
        2 => Behavior::Hangs,
        _ => Behavior::Responds(if Instant::now() < caught_up { STALE } else { SUCCESS }),
    })
    .await;
    let started = Instant::now();
    vault.call().await.unwrap();
    assert!(started.elapsed() < ms(2_000), "{:?}", started.elapsed());
}

/// Only a few calls may hedge at the same time. The calls that wait for the election must not use
/// up that allowance.
#[tokio::test(start_paused = true)]
async fn light_traffic_survives_an_election_after_the_leader_hangs() {
    for interval in [200, 400, 1_000] {
        let frozen = Instant::now() + ms(5_000);
        let roles = [Role::Active, Role::Standby, Role::Standby];
        let vault = ScriptedCluster::with_roles(&roles, move |index, _| match index {
            _ if Instant::now() < frozen => Behavior::Responds(SUCCESS),
            0 => Behavior::Hangs,
            _ if Instant::now() < frozen + ms(2_000) => Behavior::Responds(NO_LEADER),
            _ => Behavior::Responds(SUCCESS),
        })
        .await;
        // Five calls per second, in bursts of one, two or five, depending on `interval`.
        let calls = (0..12_000).step_by(200).map(async |n: u64| {
            tokio::time::sleep(ms(n / interval * interval)).await;
            vault.call().await.is_ok()
        });
        let succeeded = futures_util::future::join_all(calls).await;
        assert_eq!(succeeded, vec![true; 60], "every {interval} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cloned_cluster_is_used_only_to_decrypt() {
    let vault = ScriptedCluster::with_roles(&[Role::Active, Role::Active], |index, _| {
        if index == 0 { Behavior::SucceedsAfter(1_000) } else { Behavior::Responds(SUCCESS) }
    })
    .await;
    record_clone(&vault.endpoints, 0, 1);
    let encrypted = vault.send(new_call(Verb::Encrypt, RequiredNode::Any)).await.unwrap();
    assert_eq!(
        (encrypted.endpoint.as_str(), vault.take_requested()),
        (&*endpoint_name(0), vec![0])
    );
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), endpoint_name(1));
}

#[tokio::test(start_paused = true)]
async fn only_the_active_node_serves_a_request_that_requires_it() {
    use Role::{Active, Standby, Unknown};
    for (roles, is_openbao, requested) in [
        ([Standby, Active], false, Some(1)),
        ([Standby, Active], true, Some(1)),
        ([Standby, Standby], true, Some(0)),
        ([Standby, Standby], false, None),
        ([Unknown, Unknown], false, None),
    ] {
        let vault = ScriptedCluster::with_roles(&roles, |_, _| Behavior::Responds(SUCCESS)).await;
        if is_openbao {
            vault.assume_openbao();
        }
        let started = Instant::now();
        let result = vault.send(new_call(Verb::ReadKey, RequiredNode::Active)).await;
        assert_eq!(
            result.is_ok_and(|response| response.is_from_active),
            requested.is_some(),
            "{roles:?}"
        );
        assert_eq!(vault.take_requested(), requested.into_iter().collect::<Vec<_>>(), "{roles:?}");
        assert_eq!(started.elapsed(), ms(0), "{roles:?}");
    }
}
