//! Tests the dispatcher with scripted endpoints and paused time.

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
use crate::vault::role::Checked;
use crate::vault::testing::{error, static_token};
use crate::vault::{EndpointName, Transport};

/// The base64 of `{"cluster":"c","value":"40"}`.
const INDEX: &str = "eyJjbHVzdGVyIjoiYyIsInZhbHVlIjoiNDAifQ==";

/// What an endpoint does with a request.
#[derive(Clone, Debug)]
enum Does {
    /// Answers with this HTTP status.
    Says(u16),
    AnswersAfter(u64),
    /// Answers with this HTTP status after some milliseconds.
    SaysAfter(u64, u16),
    /// Answers with this HTTP status itself, but cannot forward requests to the active node.
    HasNoLeader(u16),
    Refuses,
    /// Refuses requests and health checks.
    IsDown,
    Breaks,
    Freezes,
    /// Answers `STALE`. If asked to forward the request to the active node, answers `GOOD`.
    IsBehind,
    /// Rejects a request that has an index, and responds with `GOOD` to all others.
    RejectsIndex,
    /// Responds with `GOOD`, but redirects the requests that it is asked to forward.
    CannotForward,
    /// Responds with 403, but not in Vault's form.
    Forbids,
    /// Responds with `GOOD`, and identifies itself as OpenBao 2.7 in health checks.
    ReportsOpenBao,
}

const GOOD: u16 = 200;
const REDIRECT: u16 = 307;
const STALE: u16 = 400;
const TOKEN_REJECTED: u16 = 403;
const LIMITED: u16 = 429;
const NO_LEADER: u16 = 500;
const GATEWAY: u16 = 502;
const HSM: u16 = 507;
const SEALED: u16 = 503;
const UNKNOWN_INDEX: &str = "failed to decode X-Vault-Index";

type Script = Arc<dyn Fn(u8, usize) -> Does + Send + Sync>;

/// A cluster whose endpoints do what a script says.
struct Scripted {
    dispatcher: Dispatcher,
    asked: Arc<Mutex<Vec<u8>>>,
    roles: Arc<Mutex<Vec<Role>>>,
}

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// What Vault sends with this HTTP status.
fn body(status: u16) -> String {
    error(match status {
        GOOD => return r#"{"data":{},"auth":{}}"#.to_owned(),
        STALE => "invalid ciphertext: version is too new",
        TOKEN_REJECTED => "invalid token",
        LIMITED => "rate limit quota exceeded",
        NO_LEADER => "local node not active but active cluster node not found",
        GATEWAY | REDIRECT => "",
        SEALED => "Vault is sealed",
        HSM => "failed to decrypt with external key: the session was closed",
        status => panic!("{status} has no meaning here"),
    })
}

fn call_of(verb: Verb, node: Node) -> Call {
    let deadline = Deadline::after(ms(3_000));
    Call { node, ..Call::new(verb, "/v1/transit/decrypt/kube", deadline) }
}

fn name(index: u8) -> String {
    format!("https://vault-{index}:8200")
}

impl Scripted {
    /// `script` gets the index of an endpoint and the number of its earlier requests, and returns
    /// what the endpoint does.
    async fn new(count: u8, script: impl Fn(u8, usize) -> Does + Send + Sync + 'static) -> Self {
        Self::with_roles(&vec![Role::Unknown; usize::from(count)], script).await
    }

    async fn with_roles(
        roles: &[Role],
        script: impl Fn(u8, usize) -> Does + Send + Sync + 'static,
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
        let (asked, roles) = (Arc::default(), Arc::new(Mutex::new(roles.to_vec())));
        let script: Script = Arc::new(script);
        let (asking, saying) = (Arc::clone(&asked), Arc::clone(&roles));
        let connect = Box::new(move |_: &EndpointName, url: &Uri, _| {
            let index = url.host().unwrap().rsplit('.').next().unwrap().parse().unwrap();
            transport(index, Arc::clone(&script), Arc::clone(&asking), Arc::clone(&saying))
        });
        let (endpoints, _) = Endpoints::start(&settings, connect);
        let is_checked = |endpoint: &Arc<Endpoint>| endpoint.health.state().is_checked;
        while !endpoints.current().iter().all(is_checked) {
            tokio::task::yield_now().await;
        }
        Self { dispatcher: Dispatcher::new(endpoints), asked, roles }
    }

    async fn call(&self) -> Result<Answer, CallError> {
        self.send(call_of(Verb::Decrypt, Node::Any)).await
    }

    async fn send(&self, call: Call) -> Result<Answer, CallError> {
        self.dispatcher.send(call).await
    }

    /// Sends `count` calls at the same time. Returns how many succeeded.
    async fn calls(&self, count: usize) -> usize {
        let calls = futures_util::future::join_all((0..count).map(|_| self.call())).await;
        calls.iter().filter(|result| result.is_ok()).count()
    }

    /// The endpoints that were asked since the last time, in order.
    fn asked(&self) -> Vec<u8> {
        std::mem::take(&mut self.asked.lock().unwrap())
    }

    fn endpoint(&self, index: usize) -> Arc<Endpoint> {
        Arc::clone(&self.dispatcher.endpoints.current()[index])
    }

    fn is_open(&self, index: usize) -> bool {
        self.endpoint(index).health.state().is_open()
    }

    /// Makes the dispatcher treat the cluster as OpenBao, whose standbys can forward requests.
    fn is_openbao(&self) {
        let headers = HeaderMap::from_iter([(X_VAULT_INDEX, INDEX.parse().unwrap())]);
        self.dispatcher.endpoints.forwarding.learn(&headers);
    }

    /// Records health checks that identify OpenBao 2.7, as they do before the first login.
    fn reports_openbao(&self) {
        for endpoint in self.dispatcher.endpoints.current().iter() {
            let checked = Checked {
                role: endpoint.health.state().role,
                cluster_id: Some("c".to_owned()),
                forwards_on_request: true,
                ..Checked::default()
            };
            endpoint.health.record_check(Ok(checked), ms(1));
        }
    }

    /// Makes the dispatcher treat the cluster as Vault Community, whose standbys always forward.
    fn is_vault(&self) {
        for endpoint in self.dispatcher.endpoints.current().iter() {
            let role = endpoint.health.state().role;
            let checked = Checked { role, standbys_forward: true, ..Checked::default() };
            endpoint.health.record_check(Ok(checked), ms(1));
        }
    }
}

fn answer(index: u8, verb: Verb, status: u16, body: &str, headers: HeaderMap) -> Answer {
    let (status, body) = (StatusCode::from_u16(status).unwrap(), serde_json::from_str(body));
    let endpoint = EndpointName::of(&name(index).parse().unwrap());
    Answer::new(verb, status, headers, body.unwrap_or_default(), endpoint)
}

fn transport(
    index: u8,
    script: Script,
    asked: Arc<Mutex<Vec<u8>>>,
    roles: Arc<Mutex<Vec<Role>>>,
) -> Transport {
    let requests = Arc::new(AtomicU64::new(0));
    Transport::new(tower::service_fn(move |call: Call| {
        let is_health = call.verb == Verb::Health;
        let role = roles.lock().unwrap()[usize::from(index)];
        let does = if is_health {
            script(index, requests.load(Ordering::Relaxed) as usize)
        } else {
            asked.lock().unwrap().push(index);
            script(index, requests.fetch_add(1, Ordering::Relaxed) as usize)
        };
        async move {
            if is_health {
                if matches!(does, Does::IsDown) {
                    return Err(Fault::Unreachable("connection refused".into()));
                }
                let is_sealed = matches!(does, Does::Says(SEALED));
                let role = if is_sealed { Role::Sealed } else { role };
                let (sealed, standby) = (is_sealed, role == Role::Standby);
                let version = if matches!(does, Does::ReportsOpenBao) { "2.7.2" } else { "" };
                let body = format!(
                    r#"{{"initialized":true,"sealed":{sealed},"standby":{standby},"version":"{version}"}}"#
                );
                let body = if role == Role::Unknown { String::new() } else { body };
                return Ok(answer(index, call.verb, GOOD, &body, HeaderMap::new()));
            }
            let mut headers = HeaderMap::new();
            headers.extend(call.forward.clone().map(|index| (X_VAULT_INDEX, index)));
            let say = |status| Ok(answer(index, call.verb, status, &body(status), headers));
            let work = async {
                match does {
                    Does::Says(status) => say(status),
                    Does::AnswersAfter(span) => {
                        tokio::time::sleep(ms(span)).await;
                        say(GOOD)
                    }
                    Does::SaysAfter(span, status) => {
                        tokio::time::sleep(ms(span)).await;
                        say(status)
                    }
                    Does::HasNoLeader(status) => {
                        say(if call.forward.is_some() { NO_LEADER } else { status })
                    }
                    Does::Refuses | Does::IsDown => {
                        Err(Fault::Unreachable("connection refused".into()))
                    }
                    Does::Forbids => Ok(answer(index, call.verb, 403, "", HeaderMap::new())),
                    Does::CannotForward => {
                        say(if call.forward.is_some() { REDIRECT } else { GOOD })
                    }
                    Does::Breaks => Err(Fault::Connection("connection reset".into())),
                    Does::Freezes => std::future::pending().await,
                    Does::IsBehind => say(if call.forward.is_some() { GOOD } else { STALE }),
                    Does::RejectsIndex if call.forward.is_some() => {
                        Ok(answer(index, call.verb, 400, &error(UNKNOWN_INDEX), HeaderMap::new()))
                    }
                    Does::RejectsIndex | Does::ReportsOpenBao => say(GOOD),
                }
            };
            let deadline = call.deadline.instant();
            tokio::time::timeout_at(deadline, work).await.unwrap_or(Err(Fault::Deadline))
        }
    }))
}

// === choice, retries and hedging ===

#[tokio::test(start_paused = true)]
async fn a_failed_attempt_goes_to_the_next_endpoint_at_once() {
    let vault =
        Scripted::new(3, |n, _| if n == 0 { Does::Refuses } else { Does::Says(GOOD) }).await;
    let began = Instant::now();
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), name(1));
    assert_eq!((vault.asked(), began.elapsed()), (vec![0, 1], ms(0)));
    vault.call().await.unwrap();
    assert_eq!(vault.asked(), [1], "a failed endpoint is asked last for a while");
}

#[tokio::test(start_paused = true)]
async fn each_node_has_its_own_connection_to_an_hsm() {
    let roles = [Role::Active, Role::Standby, Role::Standby];
    let one_lacks_it = |n, _| Does::Says(if n == 0 { HSM } else { GOOD });
    let vault = Scripted::with_roles(&roles, one_lacks_it).await;
    vault.is_openbao();
    for _ in 0..3 {
        assert_eq!(vault.call().await.unwrap().endpoint.as_str(), name(1));
    }
    let slow = |n, _| if n == 0 { Does::Says(HSM) } else { Does::AnswersAfter(400) };
    Scripted::with_roles(&roles, slow).await.call().await.unwrap();
    let vault = Scripted::with_roles(&roles, |_, _| Does::Says(HSM)).await;
    let began = Instant::now();
    let error = vault.call().await.unwrap_err().to_string();
    assert!(
        error.contains("Vault refused the request: failed to decrypt with external key"),
        "{error}"
    );
    assert!(began.elapsed() <= ms(300), "a call must not repeat this until its deadline");
}

#[tokio::test(start_paused = true)]
async fn after_the_hedge_delay_the_next_endpoint_is_asked_too() {
    let vault =
        Scripted::new(3, |n, _| if n == 0 { Does::Freezes } else { Does::Says(GOOD) }).await;
    let began = Instant::now();
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), name(1));
    assert_eq!((vault.asked(), began.elapsed()), (vec![0, 1], ms(100)));
}

#[tokio::test(start_paused = true)]
async fn a_single_address_is_asked_again_while_it_is_silent() {
    // A load balancer leads to a dead node first.
    let vault =
        Scripted::new(1, |_, n| if n == 0 { Does::Freezes } else { Does::Says(GOOD) }).await;
    let began = Instant::now();
    vault.call().await.unwrap();
    assert_eq!((vault.asked(), began.elapsed()), (vec![0, 0], ms(100)));
}

#[tokio::test(start_paused = true)]
async fn a_late_answer_counts_when_the_others_fail() {
    let vault =
        Scripted::new(3, |n, _| if n == 0 { Does::AnswersAfter(1_500) } else { Does::Refuses })
            .await;
    let began = Instant::now();
    vault.call().await.unwrap();
    assert_eq!(began.elapsed(), ms(1_500));
}

#[tokio::test(start_paused = true)]
async fn a_vault_that_is_slow_everywhere_is_still_used() {
    let vault = Scripted::new(3, |_, _| Does::AnswersAfter(600)).await;
    for _ in 0..50 {
        vault.call().await.unwrap();
        assert!((0..3).all(|n| !vault.is_open(n)));
    }
    let asked = vault.asked().len();
    assert!(asked < 60, "{asked} requests for 50 calls");
}

#[tokio::test(start_paused = true)]
async fn a_frozen_endpoint_costs_few_calls_a_hedge_delay() {
    let vault =
        Scripted::new(2, |n, _| if n == 0 { Does::Freezes } else { Does::AnswersAfter(2) }).await;
    let mut slow = 0;
    for _ in 0..1_000 {
        let began = Instant::now();
        vault.call().await.unwrap();
        slow += u32::from(began.elapsed() > ms(10));
        tokio::time::sleep(ms(100)).await;
    }
    assert!(slow <= 5, "{slow} of 1,000 calls were slow");
}

#[tokio::test(start_paused = true)]
async fn calls_leave_an_endpoint_that_became_slow() {
    let latency = Arc::new(AtomicU64::new(2));
    let script = Arc::clone(&latency);
    let vault = Scripted::new(2, move |n, _| {
        Does::AnswersAfter(if n == 0 { script.load(Ordering::Relaxed) } else { 2 })
    })
    .await;
    let calls = async |count: usize| {
        for _ in 0..count {
            vault.call().await.unwrap();
            tokio::time::sleep(ms(100)).await;
        }
        vault.asked()
    };
    assert_eq!(calls(10).await, [0; 10]);
    latency.store(40, Ordering::Relaxed);
    assert_eq!(calls(50).await, [vec![0], vec![1; 49]].concat());
}

#[tokio::test(start_paused = true)]
async fn calls_at_the_same_time_use_several_endpoints() {
    let vault = Scripted::new(3, |_, _| Does::AnswersAfter(20)).await;
    for n in 0..3 {
        vault.endpoint(n).health.answered(ms(20));
    }
    assert_eq!(vault.calls(12).await, 12);
    let asked = vault.asked();
    for n in 0..3 {
        let count = asked.iter().filter(|asked| **asked == n).count();
        assert!((2..=6).contains(&count), "endpoint {n} was asked {count} times");
    }
}

#[test]
fn endpoints_are_asked_in_order_of_preference() {
    let costs = |cost| {
        let mut state = State::default();
        state.latency = Some(ms(cost));
        state
    };
    let is = |role| {
        let mut state = State::default();
        state.role = role;
        state
    };
    let (leader, standby, any) = (is(Role::Active), is(Role::Standby), State::default());
    let table = [
        ("as configured", vec![any.clone(), any.clone()], false, [0, 1]),
        ("closed circuits first", vec![any.clone().opened(), any.clone()], false, [1, 0]),
        ("standbys serve, too", vec![standby.clone(), leader.clone()], false, [0, 1]),
        ("the active node, if wanted", vec![standby.clone(), leader.clone()], true, [1, 0]),
        ("not if its circuit is open", vec![standby, leader.opened()], true, [0, 1]),
        ("much faster", vec![costs(30), costs(14)], false, [1, 0]),
        ("a little faster", vec![costs(30), costs(15)], false, [0, 1]),
        ("a few milliseconds do not count", vec![costs(6), costs(1)], false, [0, 1]),
        ("an unknown latency may be low", vec![costs(40), any], false, [1, 0]),
    ];
    for (rule, summaries, prefers_active, expected) in table {
        let mut candidates: Vec<_> = summaries.into_iter().zip(0..).collect();
        sort(&mut candidates, prefers_active);
        let order: Vec<_> = candidates.into_iter().map(|(_, index)| index).collect();
        assert_eq!(order, expected, "{rule}");
    }
}

// === outages ===

#[tokio::test(start_paused = true)]
async fn calls_wait_for_the_end_of_a_short_outage() {
    for does in [Does::IsDown, Does::Says(NO_LEADER), Does::Says(SEALED)] {
        let end = Instant::now() + ms(1_700);
        let outage = does.clone();
        let vault =
            Scripted::new(
                3,
                move |_, _| {
                    if Instant::now() < end { outage.clone() } else { Does::Says(GOOD) }
                },
            )
            .await;
        assert_eq!(vault.calls(40).await, 40, "{does:?}");
    }
}

/// One of three nodes is down, and their load balancer has not noticed it.
#[tokio::test(start_paused = true)]
async fn a_dead_node_behind_a_load_balancer_fails_no_call() {
    let random = Mutex::new(StdRng::seed_from_u64(1));
    let vault = Scripted::new(1, move |_, _| match random.lock().unwrap().random_range(0..3) {
        0 => Does::IsDown,
        _ => Does::AnswersAfter(5),
    })
    .await;
    for _ in 0..5_000 {
        assert_eq!(vault.calls(2).await, 2);
    }
}

/// Two of three nodes behind a load balancer are standbys that do not forward requests.
#[tokio::test(start_paused = true)]
async fn standbys_that_redirect_behind_a_load_balancer_fail_no_call() {
    let random = Mutex::new(StdRng::seed_from_u64(1));
    let vault = Scripted::new(1, move |_, _| match random.lock().unwrap().random_range(0..3) {
        0 => Does::AnswersAfter(2),
        _ => Does::SaysAfter(2, REDIRECT),
    })
    .await;
    for _ in 0..1_000 {
        assert_eq!(vault.calls(4).await, 4);
    }
    assert!(vault.endpoint(0).health.state().redirects.persistent().is_some());
}

/// During an election, OpenBao's standbys serve Transit requests, and redirect those for the active node.
#[tokio::test(start_paused = true)]
async fn an_election_behind_a_load_balancer_causes_one_burst_of_retries() {
    let vault = Scripted::new(1, |_, _| Does::CannotForward).await;
    for _ in 0..100 {
        vault.is_openbao();
        vault.send(call_of(Verb::ReadKey, Node::Active)).await.unwrap_err();
        vault.call().await.unwrap();
    }
    let extra = vault.asked().len() - 200;
    assert!((1..=30).contains(&extra), "{extra}");
}

#[tokio::test(start_paused = true)]
async fn a_health_check_does_not_turn_a_response_into_a_timeout() {
    let vault = Scripted::new(1, |_, _| Does::Says(NO_LEADER)).await;
    vault.call().await.unwrap_err();
    vault.endpoint(0).health.record_check(Ok(Role::Standby.into()), ms(1));
    let errors = vault.dispatcher.endpoints.errors(&Fault::Deadline);
    assert!(errors[0].to_string().contains("has no active node"), "{errors:?}");
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_not_multiplied() {
    for does in [
        Does::IsDown,
        Does::Says(NO_LEADER),
        Does::Says(SEALED),
        Does::Says(REDIRECT),
        Does::Says(GATEWAY),
        Does::SaysAfter(5, GATEWAY),
    ] {
        let outage = does.clone();
        let vault = Scripted::new(3, move |_, _| outage.clone()).await;
        vault.calls(16).await;
        vault.asked();
        let began = Instant::now();
        while began.elapsed() < ms(30_000) {
            assert_eq!(vault.calls(16).await, 0);
        }
        let per_second = vault.asked().len() / 30;
        assert!(per_second <= 12, "{per_second} requests per second: {does:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_error_names_each_endpoint() {
    let vault = Scripted::new(3, |n, _| match n {
        0 => Does::Freezes,
        1 => Does::IsDown,
        _ => Does::Says(SEALED),
    })
    .await;
    for _ in 0..5 {
        let began = Instant::now();
        let error = vault.call().await.unwrap_err();
        assert_eq!(error.kind, CallErrorKind::Unavailable);
        assert!(began.elapsed() <= ms(3_000));
        let text = error.to_string();
        for part in ["127.0.0.0:8200: ", "connection refused", "is sealed"] {
            assert!(text.contains(part), "{text}");
        }
    }
    let frozen = Scripted::new(2, |_, _| Does::Freezes).await;
    assert_eq!(frozen.call().await.unwrap_err().kind, CallErrorKind::Deadline);
}

#[tokio::test(start_paused = true)]
async fn a_requested_pause_is_kept() {
    let vault = Scripted::new(1, |_, n| Does::Says(if n == 0 { LIMITED } else { GOOD })).await;
    let began = Instant::now();
    vault.call().await.unwrap();
    assert_eq!(began.elapsed(), ms(1_000));
}

// === what can be sent again ===

#[tokio::test(start_paused = true)]
async fn a_login_is_repeated_only_if_vault_cannot_have_processed_it() {
    for (does, asked) in [
        (Does::Refuses, &[0, 1][..]),
        (Does::Says(NO_LEADER), &[0, 1]),
        (Does::Breaks, &[0]),
        (Does::Says(GATEWAY), &[0]),
    ] {
        let first = does.clone();
        let vault = Scripted::new(2, move |n, _| match n {
            0 => first.clone(),
            _ => Does::Says(GOOD),
        })
        .await;
        let result = vault.send(call_of(Verb::Login, Node::Any)).await;
        assert_eq!((result.is_ok(), vault.asked()), (asked.len() > 1, asked.to_vec()), "{does:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_forbidden_login_is_not_repeated_and_the_next_one_goes_elsewhere() {
    let roles = [Role::Active, Role::Standby];
    let script = |endpoint, _| if endpoint == 0 { Does::Forbids } else { Does::Says(GOOD) };
    let vault = Scripted::with_roles(&roles, script).await;
    vault.send(call_of(Verb::Login, Node::Any)).await.unwrap_err();
    assert_eq!(vault.asked(), [0]);
    vault.send(call_of(Verb::Login, Node::Any)).await.unwrap();
    assert_eq!(vault.asked(), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_call_passes_the_endpoints_that_a_proxy_blocks() {
    let script = |endpoint, _| if endpoint < 2 { Does::Forbids } else { Does::Says(GOOD) };
    Scripted::new(3, script).await.call().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_login_goes_to_the_active_node() {
    let roles = [Role::Standby, Role::Active];
    let vault = Scripted::with_roles(&roles, |_, _| Does::Says(GOOD)).await;
    vault.send(call_of(Verb::Login, Node::Any)).await.unwrap();
    assert_eq!(vault.asked(), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_standby_is_asked_to_forward_the_first_login() {
    let vault = Scripted::with_roles(&[Role::Standby], |_, _| Does::IsBehind).await;
    vault.reports_openbao();
    vault.send(call_of(Verb::Login, Node::Any)).await.unwrap();
    assert_eq!(vault.asked(), [0]);
}

/// After an unconfirmed rejection, the login is repeated, which would count towards Vault's lockout.
#[tokio::test(start_paused = true)]
async fn the_rejection_of_a_forwarded_login_is_final() {
    let vault = Scripted::with_roles(&[Role::Standby], |_, _| Does::Says(STALE)).await;
    vault.reports_openbao();
    let error = vault.send(call_of(Verb::Login, Node::Any)).await.unwrap_err();
    assert!(matches!(error.kind, CallErrorKind::Refused { .. }), "{error}");
    assert_eq!(vault.asked(), [0]);
}

/// Behind a load balancer, the login may have reached a standby and the health check the active node.
#[tokio::test(start_paused = true)]
async fn the_rejection_of_a_login_without_index_is_not_final() {
    let vault =
        Scripted::with_roles(&[Role::Active], |_, earlier_requests| match earlier_requests {
            0 => Does::Says(STALE),
            _ => Does::ReportsOpenBao,
        })
        .await;
    let error = vault.send(call_of(Verb::Login, Node::Any)).await.unwrap_err();
    assert_eq!(error.kind, CallErrorKind::Unconfirmed, "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_login_that_times_out_counts_against_its_endpoint() {
    let vault = Scripted::with_roles(&[Role::Active], |_, _| Does::Freezes).await;
    vault.reports_openbao();
    vault.send(call_of(Verb::Login, Node::Any)).await.unwrap_err();
    assert_eq!(vault.endpoint(0).health.state().last_error, Some(Fault::Deadline));
}

#[tokio::test(start_paused = true)]
async fn a_login_is_repeated_without_an_index_that_was_rejected() {
    let vault = Scripted::with_roles(&[Role::Active], |_, _| Does::RejectsIndex).await;
    vault.reports_openbao();
    vault.send(call_of(Verb::Login, Node::Any)).await.unwrap();
    assert_eq!(vault.asked(), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_token_is_rejected_when_two_endpoints_say_so() {
    let vault = Scripted::new(3, |_, _| Does::Says(TOKEN_REJECTED)).await;
    assert_eq!(vault.call().await.unwrap_err().kind, CallErrorKind::TokenRejected);
    assert_eq!(vault.asked().len(), 2);
    let vault =
        Scripted::new(3, |n, _| Does::Says(if n == 0 { TOKEN_REJECTED } else { GOOD })).await;
    vault.call().await.unwrap();
    let vault = Scripted::new(2, |n, _| match n {
        0 => Does::Freezes,
        _ => Does::Says(TOKEN_REJECTED),
    })
    .await;
    let began = Instant::now();
    assert_eq!(vault.call().await.unwrap_err().kind, CallErrorKind::TokenRejected);
    assert!(began.elapsed() < ms(1_500), "{:?}", began.elapsed());
}

// === answers that can be stale ===

/// Whether the refusal is final.
fn is_final(result: Result<Answer, CallError>) -> bool {
    match result.unwrap_err().kind {
        CallErrorKind::Refused { refusal, .. } => refusal == Refusal::TooNew,
        CallErrorKind::Unconfirmed => false,
        kind => panic!("{kind}"),
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_active_node_rejects_a_request_for_good() {
    use Role::{Active, Standby, Unknown};
    for (roles, is_openbao, expected) in [
        ([Standby, Standby, Active], false, true),
        ([Standby, Standby, Active], true, true),
        ([Standby, Standby, Standby], false, false),
        ([Standby, Standby, Standby], true, true), // they forward it
        ([Unknown, Unknown, Unknown], false, false),
        ([Unknown, Unknown, Unknown], true, true),
    ] {
        let vault = Scripted::with_roles(&roles, |_, _| Does::Says(STALE)).await;
        if is_openbao {
            vault.is_openbao();
        }
        let began = Instant::now();
        assert_eq!(is_final(vault.call().await), expected, "{roles:?} {is_openbao}");
        assert!(began.elapsed() < ms(500), "{roles:?}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_standby_that_is_behind_is_overruled() {
    for is_openbao in [false, true] {
        let roles = [Role::Standby, Role::Active];
        let vault = Scripted::with_roles(&roles, |n, _| match n {
            0 => Does::IsBehind,
            _ => Does::Says(GOOD),
        })
        .await;
        if is_openbao {
            vault.is_openbao();
        }
        assert_eq!(vault.call().await.unwrap().status, GOOD);
        assert_eq!(vault.asked(), [0, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn behind_a_load_balancer_a_request_is_forwarded() {
    let vault = Scripted::with_roles(&[Role::Standby], |_, _| Does::IsBehind).await;
    assert!(!is_final(vault.call().await));
    vault.is_openbao();
    let began = Instant::now();
    assert_eq!(vault.call().await.unwrap().status, GOOD);
    assert_eq!(began.elapsed(), ms(0));
}

#[tokio::test(start_paused = true)]
async fn two_rejections_at_the_same_time_are_confirmed() {
    let vault = Scripted::with_roles(&[Role::Standby], |_, _| Does::SaysAfter(120, STALE)).await;
    vault.is_openbao();
    assert!(is_final(vault.call().await));
    assert_eq!(vault.asked().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn every_answer_of_vault_community_counts_as_the_active_nodes() {
    use Role::{Active, Standby};
    for roles in [&[Standby][..], &[Standby, Standby], &[Active]] {
        let vault = Scripted::with_roles(roles, |_, _| Does::Says(STALE)).await;
        vault.is_vault();
        let answer = vault.send(call_of(Verb::Decrypt, Node::Active)).await;
        assert!(is_final(answer), "{roles:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_the_node_that_knows_the_answer_is_found() {
    let roles = [Role::Standby, Role::Standby];
    let vault = Scripted::with_roles(&roles, |n, _| match n {
        0 => Does::HasNoLeader(STALE),
        _ => Does::HasNoLeader(GOOD),
    })
    .await;
    vault.is_openbao();
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), name(1));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_no_longer_active_rejects_nothing_for_good() {
    let vault =
        Scripted::with_roles(&[Role::Active, Role::Standby], |_, _| Does::Says(STALE)).await;
    vault.roles.lock().unwrap()[0] = Role::Standby;
    assert!(!is_final(vault.call().await));
}

#[tokio::test(start_paused = true)]
async fn a_frozen_active_node_does_not_keep_others_from_answering() {
    let roles = [Role::Standby, Role::Standby, Role::Active];
    let caught_up = Instant::now() + ms(130);
    let vault = Scripted::with_roles(&roles, move |n, _| match n {
        2 => Does::Freezes,
        _ => Does::Says(if Instant::now() < caught_up { STALE } else { GOOD }),
    })
    .await;
    let began = Instant::now();
    vault.call().await.unwrap();
    assert!(began.elapsed() < ms(2_000), "{:?}", began.elapsed());
}

/// Few calls may hedge at the same time. The election must not use up these permits.
#[tokio::test(start_paused = true)]
async fn an_election_after_the_leader_froze_fails_none_of_a_few_calls() {
    for pause in [200, 400, 1_000] {
        let frozen = Instant::now() + ms(5_000);
        let roles = [Role::Active, Role::Standby, Role::Standby];
        let vault = Scripted::with_roles(&roles, move |n, _| match n {
            _ if Instant::now() < frozen => Does::Says(GOOD),
            0 => Does::Freezes,
            _ if Instant::now() < frozen + ms(2_000) => Does::Says(NO_LEADER),
            _ => Does::Says(GOOD),
        })
        .await;
        // Five calls a second, one after the other, or up to five at the same time.
        let calls = (0..12_000).step_by(200).map(async |n: u64| {
            tokio::time::sleep(ms(n / pause * pause)).await;
            vault.call().await.is_ok()
        });
        let succeeded = futures_util::future::join_all(calls).await;
        assert_eq!(succeeded, vec![true; 60], "every {pause} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_the_vault_only_decrypts() {
    let vault = Scripted::with_roles(&[Role::Active, Role::Active], |n, _| {
        if n == 0 { Does::AnswersAfter(1_000) } else { Does::Says(GOOD) }
    })
    .await;
    let [first, second] = [0, 1].map(|n| vault.endpoint(n).name.clone());
    let copy = crate::vault::endpoints::Copy { first, second };
    vault.dispatcher.endpoints.copy.store(Some(Arc::new(copy)));
    let encrypted = vault.send(call_of(Verb::Encrypt, Node::Any)).await.unwrap();
    assert_eq!((encrypted.endpoint.as_str(), vault.asked()), (&*name(0), vec![0]));
    assert_eq!(vault.call().await.unwrap().endpoint.as_str(), name(1));
}

#[tokio::test(start_paused = true)]
async fn a_request_for_the_active_node_gets_no_other_answer() {
    use Role::{Active, Standby, Unknown};
    for (roles, is_openbao, asked) in [
        ([Standby, Active], false, Some(1)),
        ([Standby, Active], true, Some(1)),
        ([Standby, Standby], true, Some(0)),
        ([Standby, Standby], false, None),
        ([Unknown, Unknown], false, None),
    ] {
        let vault = Scripted::with_roles(&roles, |_, _| Does::Says(GOOD)).await;
        if is_openbao {
            vault.is_openbao();
        }
        let began = Instant::now();
        let result = vault.send(call_of(Verb::ReadKey, Node::Active)).await;
        assert_eq!(result.is_ok_and(|answer| answer.is_from_active), asked.is_some(), "{roles:?}");
        assert_eq!(vault.asked(), asked.into_iter().collect::<Vec<_>>(), "{roles:?}");
        assert_eq!(began.elapsed(), ms(0), "{roles:?}");
    }
}
