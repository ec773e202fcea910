//! Tests failover with scripted endpoints in virtual time.

mod hedging;
mod logins;
mod outages;
mod retries;
mod routing;
mod selection;
mod silent_connections;
mod staleness;
mod unrecognized_errors;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use http::{HeaderMap, StatusCode, Uri};

use super::hedging::INITIAL_HEDGE_DELAY;
use super::next_attempt::sort_by_preference;
use super::*;
use crate::clock::Deadline;
use crate::config::settings::{ClusterName, ClusterSettings, TlsSettings};
use crate::vault::circuit_state::OpenCircuit;
use crate::vault::endpoints::Endpoint;
use crate::vault::error::{CallErrorKind, VaultRefusal};
use crate::vault::forwarding::X_VAULT_INDEX;
use crate::vault::health::State;
use crate::vault::request::Verb;
use crate::vault::role::{HealthReport, Role};
use crate::vault::testing::{error, record_clone, static_token};
use crate::vault::{ClusterService, EndpointName, Transport, stack};

/// An OpenBao `X-Vault-Index` value (see `forwarding`): the Base64 encoding of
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
    /// Hangs on pooled connections, and behaves like this on a new connection.
    HasSilentPool(Box<Self>),
    /// Responds with `SUCCESS` on pooled connections, and refuses new connections.
    NeedsPool,
    /// Fails requests with this fault, but passes health checks.
    Fails(Fault),
    /// Responds with `STALE`, unless the request is forwarded to the active node. A forwarded
    /// request gets `SUCCESS`.
    Lags,
    /// Rejects a request that has a forwarding index, and responds with `SUCCESS` to all others.
    RejectsIndex,
    /// Responds with `SUCCESS`, but redirects the requests that it should forward.
    CannotForward,
    /// Responds with this HTTP status and body.
    Sends(u16, &'static str),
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
        let make_transport = Box::new(move |_: &EndpointName, url: &Uri, _, _: &_| {
            let index = url.host().unwrap().rsplit('.').next().unwrap().parse().unwrap();
            transport(
                index,
                Arc::clone(&script),
                Arc::clone(&shared_requested),
                Arc::clone(&shared_roles),
            )
        });
        let (endpoints, _) = Endpoints::start(&settings, Default::default(), make_transport);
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
        let behavior = match behavior {
            Behavior::HasSilentPool(behavior) if call.needs_new_connection => *behavior,
            Behavior::NeedsPool if call.needs_new_connection => Behavior::RefusesConnection,
            behavior => behavior,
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
                    Behavior::Sends(status, body) => {
                        Ok(response(index, call.verb, status, body, HeaderMap::new()))
                    }
                    Behavior::Forbids => Ok(response(index, call.verb, 403, "", HeaderMap::new())),
                    Behavior::CannotForward => {
                        respond(if call.forwarding_index.is_some() { REDIRECT } else { SUCCESS })
                    }
                    Behavior::ResetsConnection => Err(Fault::Connection("connection reset".into())),
                    Behavior::Fails(fault) => Err(fault),
                    Behavior::Hangs | Behavior::HasSilentPool(_) => std::future::pending().await,
                    Behavior::Lags => {
                        respond(if call.forwarding_index.is_some() { SUCCESS } else { STALE })
                    }
                    Behavior::RejectsIndex if call.forwarding_index.is_some() => {
                        Ok(response(index, call.verb, 400, &error(UNKNOWN_INDEX), HeaderMap::new()))
                    }
                    Behavior::RejectsIndex | Behavior::ReportsOpenBao | Behavior::NeedsPool => {
                        respond(SUCCESS)
                    }
                }
            };
            let deadline = call.deadline.instant();
            tokio::time::timeout_at(deadline, work).await.unwrap_or(Err(Fault::Deadline))
        }
    }))
}

/// Whether the call failed with a final rejection.
fn is_final(result: Result<Response, CallError>) -> bool {
    match result.unwrap_err().kind {
        CallErrorKind::Refused { refusal, .. } => refusal == VaultRefusal::TooNew,
        CallErrorKind::Unconfirmed => false,
        kind => panic!("{kind}"),
    }
}
