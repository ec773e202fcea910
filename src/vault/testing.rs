//! Test doubles for the Vault client. [`ScriptedVault`] takes the place of failover and HTTP, and
//! responds to each request with the result of a closure.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::{HeaderMap, StatusCode};
use secrecy::ExposeSecret as _;
use tokio::time::{sleep, timeout_at};

use super::attempt::{Attempt, Reason};
use super::endpoints::{Endpoint, Endpoints};
use super::pace::{ClusterPace, Pace};
use super::role::{HealthReport, Role};
use super::selection::ClonedCluster;
use super::timing::Timing;
use super::{
    AttemptError, Call, CallError, CallErrorKind, Cluster, ClusterService, EndpointName, Fault,
    RequiredNode, Response, Transport, VaultRefusal, Verb, stack,
};
use crate::clock::Deadline;
use crate::config::settings::{
    AuthSettings, ClusterName, ClusterSettings, Login, SecretSource, TlsSettings,
};

/// A request that the scripted Vault received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReceivedRequest {
    pub(crate) verb: Verb,
    pub(crate) method: http::Method,
    pub(crate) path: String,
    pub(crate) namespace: Option<String>,
    pub(crate) token: Option<String>,
    pub(crate) body: String,
    pub(crate) node: RequiredNode,
}

/// How the scripted Vault responds to a request.
#[derive(Clone, Debug)]
pub(crate) enum Reply {
    /// An HTTP status and a body.
    Http(u16, String),
    /// Like [`Self::Http`], with a `Date` header.
    HttpWithDate(u16, String, &'static str),
    /// Like [`Self::Http`], but confirmed to come from the active node.
    FromActive(u16, String),
    Unreachable,
    /// The request never completes, not even at its deadline.
    Never,
}

type Script = dyn Fn(&ReceivedRequest) -> Reply + Send + Sync;

/// A Vault whose responses come from `script`. Each response takes 1 ms.
pub(crate) struct ScriptedVault {
    script: Box<Script>,
    requests: Mutex<Vec<ReceivedRequest>>,
}

/// A role ID in Vault's format.
pub(crate) const ROLE_ID: &str = "6a174c20-f6de-a53c-74d2-6018fcceff64";

/// A secret ID in Vault's format.
pub(crate) const SECRET_ID: &str = "0d1f2e3a-aaaa-bbbb-cccc-1234567890ab";

/// The body of Vault's response to an invalid token: a bare `permission denied`. Compare
/// [`POLICY_403`].
pub(crate) const BARE_403: &str = r#"{"errors":["permission denied"]}"#;

/// The body of Vault's response to a request that the policy denies.
pub(crate) const POLICY_403: &str =
    r#"{"errors":["1 error occurred:\n\t* permission denied\n\n"]}"#;

/// The body of Vault's response to a login with a wrong secret ID.
pub(crate) const WRONG_SECRET: &str = r#"{"errors":["invalid role or secret ID"]}"#;

/// A minimal model of Vault that tracks which tokens are valid. Logins create `t1`, `t2`, and so
/// on.
#[derive(Default)]
pub(crate) struct FakeVault {
    pub(crate) valid_tokens: Mutex<HashSet<String>>,
    logins: AtomicU64,
    pub(crate) is_down: AtomicBool,
    /// Whether logins fail because the secret ID is no longer valid.
    pub(crate) rejects_logins: AtomicBool,
}

/// The token of [`cluster_with_root_token`].
pub(crate) const ROOT_TOKEN: &str = "hvs.CAESIJroot4kube";

/// Returns a deadline that matches kube-apiserver's default timeout.
pub(crate) fn default_deadline() -> Deadline {
    Deadline::after(Duration::from_secs(3))
}

/// A reply with HTTP status 200.
pub(crate) fn ok(body: impl Into<String>) -> Reply {
    Reply::Http(200, body.into())
}

/// A reply to `auth/token/lookup-self`.
pub(crate) fn lookup(ttl: u64, renewable: bool) -> Reply {
    let expires = if ttl == 0 { "null" } else { "\"2030-01-01T00:00:00Z\"" };
    ok(format!(
        r#"{{"data":{{"ttl":{ttl},"creation_ttl":{ttl},"renewable":{renewable},"num_uses":0,
            "expire_time":{expires},"id":"x","policies":["kms"],"meta":{{"role_name":"kms"}}}}}}"#
    ))
}

/// A reply to a login or a renewal.
pub(crate) fn login(token: &str, ttl: u64, renewable: bool) -> Reply {
    ok(format!(
        r#"{{"auth":{{"client_token":"{token}","lease_duration":{ttl},"renewable":{renewable},
            "num_uses":0,"policies":["kms"],"metadata":{{"role_name":"kms"}}}},"data":null}}"#
    ))
}

/// The body of Vault's response with this error.
pub(crate) fn error(text: &str) -> String {
    serde_json::json!({ "errors": [text] }).to_string()
}

/// Builds a classified response.
pub(crate) fn response(verb: Verb, status: u16, body: &str) -> Response {
    let body = serde_json::from_str(body).unwrap_or_else(|_| body.into());
    Response::new(verb, StatusCode::from_u16(status).unwrap(), HeaderMap::new(), body, endpoint())
}

/// Settings of a Vault cluster called `bao`, with the Vault namespace `ops`.
pub(crate) fn settings(auth: AuthSettings) -> Arc<ClusterSettings> {
    Arc::new(ClusterSettings {
        name: ClusterName::try_new("bao").unwrap(),
        addresses: vec![http::Uri::from_static("https://b0:8200")],
        proxies: Default::default(),
        namespace: Some("ops".to_owned()),
        auth_namespace: Some("ops".to_owned()),
        tls: TlsSettings::default(),
        auth,
        allow_plaintext: false,
    })
}

/// Creates a cluster with a root token. `script` handles all requests except token lookups.
pub(crate) fn cluster_with_root_token(
    script: impl Fn(&ReceivedRequest) -> Reply + Send + Sync + 'static,
) -> (Arc<Cluster>, Arc<ScriptedVault>) {
    let token = static_token(ROOT_TOKEN);
    cluster(token, move |request| match request.verb {
        Verb::LookupSelf => lookup(0, false),
        _ => script(request),
    })
}

/// Creates a cluster client. `script` handles all its requests.
pub(crate) fn cluster(
    auth: AuthSettings,
    script: impl Fn(&ReceivedRequest) -> Reply + Send + Sync + 'static,
) -> (Arc<Cluster>, Arc<ScriptedVault>) {
    cluster_with_settings(settings(auth), script)
}

/// Like `cluster`, but takes all settings.
pub(crate) fn cluster_with_settings(
    settings: Arc<ClusterSettings>,
    script: impl Fn(&ReceivedRequest) -> Reply + Send + Sync + 'static,
) -> (Arc<Cluster>, Arc<ScriptedVault>) {
    let scripted = Arc::new(ScriptedVault { script: Box::new(script), requests: Mutex::default() });
    let responder = Arc::clone(&scripted);
    let failover = ClusterService::new(tower::service_fn(move |call| {
        let responder = Arc::clone(&responder);
        async move { responder.respond(call).await }
    }));
    let without_addresses = ClusterSettings { addresses: Vec::new(), ..(*settings).clone() };
    let make_transport = Box::new(|_: &_, _: &_, _, _: &_| unreachable!("there is no endpoint"));
    let (endpoints, _) = Endpoints::start(&without_addresses, Default::default(), make_transport);
    (Cluster::with_failover(settings, failover, endpoints, Vec::new()), scripted)
}

/// Creates a client with the whole stack above the HTTP transport. `script` receives the host of an
/// endpoint and a request, and returns the response with its delay.
pub(crate) fn cluster_with_delays(
    settings: Arc<ClusterSettings>,
    script: impl Fn(&str, &ReceivedRequest) -> (Duration, Reply) + Clone + Send + Sync + 'static,
) -> Arc<Cluster> {
    let make_transport = Box::new(move |name: &EndpointName, url: &http::Uri, _, pace: &Arc<_>| {
        let (name, url, script) = (name.clone(), url.clone(), script.clone());
        let node = tower::service_fn(move |call: Call| {
            let (delay, reply) = script(url.host().unwrap(), &ReceivedRequest::from(&call));
            let endpoint = name.clone();
            async move {
                let delayed = timeout_at(call.deadline.instant(), sleep(delay)).await;
                delayed.map_err(|_| Fault::Deadline)?;
                match reply {
                    Reply::Http(status, body)
                    | Reply::HttpWithDate(status, body, _)
                    | Reply::FromActive(status, body) => {
                        Ok(Response { endpoint, ..response(call.verb, status, &body) })
                    }
                    Reply::Unreachable | Reply::Never => Err(Fault::Unreachable("refused".into())),
                }
            }
        });
        Transport::new(Timing::new(node, Arc::clone(pace)))
    });
    let (endpoints, tasks) = Endpoints::start(&settings, ClusterPace::default(), make_transport);
    Cluster::with_failover(settings, stack::failover(Arc::clone(&endpoints)), endpoints, tasks)
}

/// AppRole settings with a role ID and a secret ID.
pub(crate) fn app_role() -> AuthSettings {
    let inline = |text: &str| SecretSource::Inline(text.into());
    login_with(
        "appRole",
        "approle",
        [("role_id", inline(ROLE_ID)), ("secret_id", inline(SECRET_ID))],
    )
}

/// Settings for a login with the auth `method` at `mount`. `fields` holds the credentials.
pub(crate) fn login_with<const N: usize>(
    method: &'static str,
    mount: &str,
    fields: [(&'static str, SecretSource); N],
) -> AuthSettings {
    AuthSettings::Login(Login {
        method,
        title: "AppRole",
        mount: mount.to_owned(),
        fields: fields.into(),
    })
}

pub(crate) fn static_token(token: &str) -> AuthSettings {
    AuthSettings::Token(SecretSource::Inline(token.into()))
}

/// Creates a cluster client that logs in to a [`FakeVault`] with AppRole. Tokens live for `ttl`
/// seconds.
pub(crate) fn cluster_with_app_role(
    ttl: u64,
    renewable: bool,
) -> (Arc<Cluster>, Arc<ScriptedVault>, Arc<FakeVault>) {
    let vault = Arc::new(FakeVault::default());
    let responder = Arc::clone(&vault);
    let (cluster, scripted) =
        cluster(app_role(), move |request| responder.respond(request, ttl, renewable));
    (cluster, scripted, vault)
}

/// Records that the endpoints include a clone of the Vault cluster, as clone detection would.
pub(crate) fn mark_as_cloned(endpoints: &Endpoints) {
    let cloned = ClonedCluster { first: endpoint(), second: endpoint() };
    endpoints.cloned_cluster.store(Some(Arc::new(cloned)));
}

/// Builds a Decrypt call, as an example of a call that needs a token.
pub(crate) fn decrypt(deadline: Deadline) -> Call {
    Call::new(Verb::Decrypt, "/v1/transit/decrypt/kube", deadline)
}

/// Waits slightly longer than `seconds`, so that the timers that are due by then have fired.
pub(crate) async fn wait_seconds(seconds: u64) {
    sleep(Duration::from_secs(seconds) + Duration::from_millis(50)).await;
}

/// Starts one endpoint for each of `roles`, and waits until health checks have reported the roles.
/// The endpoints serve only health checks.
pub(super) async fn endpoints(roles: &[Role]) -> Arc<Endpoints> {
    let addresses =
        (0..roles.len()).map(|index| format!("https://127.0.0.1:{index}").parse().unwrap());
    let settings = ClusterSettings {
        addresses: addresses.collect(),
        ..(*settings(static_token("t"))).clone()
    };
    let roles = roles.to_vec();
    let make_transport = Box::new(move |_: &_, url: &http::Uri, _, _: &_| {
        let is_standby = roles[usize::from(url.port_u16().unwrap())] == Role::Standby;
        Transport::new(tower::service_fn(move |_| async move {
            let body = format!(r#"{{"initialized":true,"sealed":false,"standby":{is_standby}}}"#);
            Ok(response(Verb::Health, 200, &body))
        }))
    });

    let (endpoints, _) = Endpoints::start(&settings, Default::default(), make_transport);
    while !endpoints.current().iter().all(|endpoint| endpoint.health.state().is_checked) {
        tokio::task::yield_now().await;
    }
    endpoints
}

/// Creates endpoints that never respond, so that only the test changes their health.
pub(super) fn silent_endpoints(urls: &[&str]) -> Arc<Endpoints> {
    let transport = Transport::new(tower::service_fn(|_| std::future::pending()));
    endpoints_with_transport(urls, transport)
}

/// Creates endpoints that all use `transport`. Host names are not resolved.
pub(super) fn endpoints_with_transport(urls: &[&str], transport: Transport) -> Arc<Endpoints> {
    let addresses = urls.iter().map(|url| url.parse().unwrap()).collect();
    let settings = ClusterSettings { addresses, ..(*settings(static_token("t"))).clone() };
    let (endpoints, _) = Endpoints::start(
        &settings,
        Default::default(),
        Box::new(move |_, _, _, _| transport.clone()),
    );
    endpoints
}

/// Records a health check that found a node with this `role` and `cluster_id`.
pub(super) fn record_node(endpoint: &Endpoint, role: Role, cluster_id: &str) {
    let report = HealthReport { cluster_id: Some(cluster_id.to_owned()), ..role.into() };
    endpoint.health.record_check(Ok(report), Duration::ZERO);
}

/// Records that the endpoints at these positions are the active nodes of a cluster and its clone.
pub(super) fn record_clone(endpoints: &Endpoints, first: usize, second: usize) {
    let name = |index: usize| endpoints.current()[index].name.clone();
    let cloned = ClonedCluster { first: name(first), second: name(second) };
    endpoints.cloned_cluster.store(Some(Arc::new(cloned)));
}

/// Builds a Decrypt attempt for the first endpoint, unless its circuit breaker rejects the attempt.
pub(super) fn attempt(endpoints: &Arc<Endpoints>) -> Option<Arc<Attempt>> {
    attempt_of(decrypt(default_deadline()), endpoints)
}

/// Like [`attempt`], for any call.
pub(super) fn attempt_of(call: Call, endpoints: &Arc<Endpoints>) -> Option<Arc<Attempt>> {
    let endpoint = Arc::clone(&endpoints.current()[0]);
    Some(Arc::new(Attempt {
        _permit: endpoint.health.try_acquire().ok()?,
        call_deadline: call.deadline,
        call,
        endpoint,
        endpoints: Arc::clone(endpoints),
        number: 1,
        reason: Reason::First,
        is_request_suspect: false,
    }))
}

/// Builds a call for a test in which only the verb matters.
pub(super) fn call(verb: Verb) -> Call {
    Call::new(verb, "/v1/test", default_deadline())
}

/// Returns the pace of an endpoint that is alone in its cluster.
pub(super) fn pace() -> Arc<Pace> {
    Arc::<ClusterPace>::default().add(endpoint())
}

fn endpoint() -> EndpointName {
    EndpointName::from_url(&http::Uri::from_static("https://b0:8200"))
}

// === impl ReceivedRequest ===

impl From<&Call> for ReceivedRequest {
    fn from(call: &Call) -> Self {
        let body = call.body.as_ref().map(|body| String::from_utf8(body.to_vec()).unwrap());
        Self {
            verb: call.verb,
            method: call.method(),
            path: call.path.clone(),
            namespace: call.namespace.clone(),
            token: call.token.as_ref().map(|token| token.expose_secret().to_owned()),
            body: body.unwrap_or_default(),
            node: call.node,
        }
    }
}

// === impl FakeVault ===

impl FakeVault {
    /// Makes all tokens invalid.
    pub(crate) fn revoke_all(&self) {
        self.valid_tokens.lock().unwrap().clear();
    }

    /// Responds to a request. New and renewed tokens live for `ttl` seconds.
    pub(crate) fn respond(&self, request: &ReceivedRequest, ttl: u64, renewable: bool) -> Reply {
        if self.is_down.load(Ordering::Relaxed) {
            return Reply::Unreachable;
        }
        if request.verb == Verb::Login && self.rejects_logins.load(Ordering::Relaxed) {
            return Reply::FromActive(400, WRONG_SECRET.to_owned());
        }
        if request.verb == Verb::Login {
            let token = format!("t{}", self.logins.fetch_add(1, Ordering::Relaxed) + 1);
            self.valid_tokens.lock().unwrap().insert(token.clone());
            return login(&token, ttl, renewable);
        }
        let token = request.token.clone().expect("everything but a login has a token");
        if !self.valid_tokens.lock().unwrap().contains(&token) {
            return Reply::Http(403, BARE_403.to_owned());
        }
        match request.verb {
            Verb::LookupSelf => lookup(ttl, renewable),
            Verb::RenewSelf => login(&token, ttl, renewable),
            _ => ok(r#"{"data":{}}"#),
        }
    }
}

// === impl ScriptedVault ===

impl ScriptedVault {
    /// Returns every request received so far.
    pub(crate) fn requests(&self) -> Vec<ReceivedRequest> {
        self.requests.lock().unwrap().clone()
    }

    /// Counts the requests received with this `verb`.
    pub(crate) fn count(&self, verb: Verb) -> usize {
        self.requests.lock().unwrap().iter().filter(|request| request.verb == verb).count()
    }

    async fn respond(&self, call: Call) -> Result<Response, CallError> {
        // As with the real transport, a call whose deadline has passed gets no response.
        if call.deadline.remaining().is_zero() {
            let attempts = vec![AttemptError { endpoint: endpoint(), fault: Fault::Deadline }];
            return Err(CallError::new(ClusterName::try_new("bao").unwrap(), attempts));
        }

        let request = ReceivedRequest::from(&call);
        self.requests.lock().unwrap().push(request.clone());
        let reply = (self.script)(&request);
        if matches!(reply, Reply::Never) {
            std::future::pending::<()>().await;
        }
        sleep(Duration::from_millis(1)).await;
        Self::to_result(&call, reply)
    }

    /// Converts `reply` to the result that failover would return for it.
    fn to_result(call: &Call, reply: Reply) -> Result<Response, CallError> {
        let fail = |kind, fault| {
            let attempts = vec![AttemptError { endpoint: endpoint(), fault }];
            Err(CallError { cluster: ClusterName::try_new("bao").unwrap(), kind, attempts })
        };
        let is_from_active =
            matches!(reply, Reply::FromActive(..)) || call.node == RequiredNode::Active;
        let (status, body, date) = match reply {
            Reply::Http(status, body) | Reply::FromActive(status, body) => (status, body, None),
            Reply::HttpWithDate(status, body, date) => (status, body, Some(date)),
            Reply::Unreachable | Reply::Never => {
                let fault = Fault::Connection("connection refused".to_owned());
                return fail(CallErrorKind::Unavailable, fault);
            }
        };
        let mut response = response(call.verb, status, &body);
        if let Some(date) = date {
            response.headers.insert(http::header::DATE, http::HeaderValue::from_static(date));
        }
        response.is_from_active = is_from_active;
        // There is no other endpoint that could overrule an unrecognized rejection.
        let fault = response.fault.clone().map(|fault| match fault {
            Fault::Unrecognized(message) => Fault::Refused(VaultRefusal::BadRequest(message)),
            fault => fault,
        });
        match fault {
            None => Ok(response),
            Some(Fault::Refused(refusal)) if call.verb == Verb::Login && !is_from_active => {
                fail(CallErrorKind::Unconfirmed, Fault::Stale(refusal))
            }
            Some(Fault::Stale(refusal) | Fault::Refused(refusal)) => {
                let kind =
                    CallErrorKind::Refused { refusal: refusal.clone(), endpoint: endpoint() };
                fail(kind, Fault::Refused(refusal))
            }
            Some(Fault::TokenRejected) => fail(CallErrorKind::TokenRejected, Fault::TokenRejected),
            Some(fault) => fail(CallErrorKind::Unavailable, fault),
        }
    }
}
