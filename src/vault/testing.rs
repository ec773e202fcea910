//! A scripted Vault for unit tests: a closure answers the requests.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::{HeaderMap, StatusCode};
use secrecy::ExposeSecret as _;

use super::endpoints::Endpoints;
use super::{
    Answer, AttemptError, Call, CallError, CallErrorKind, Cluster, Dispatch, EndpointName, Fault,
    Node, Verb,
};
use crate::clock::Deadline;
use crate::config::settings::{
    AuthSettings, ClusterName, ClusterSettings, Login, SecretSource, TlsSettings,
};

/// A request that the scripted Vault received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Seen {
    pub(crate) verb: Verb,
    pub(crate) method: http::Method,
    pub(crate) path: String,
    pub(crate) namespace: Option<String>,
    pub(crate) token: Option<String>,
    pub(crate) body: String,
    pub(crate) node: Node,
}

/// How the scripted Vault answers a request.
#[derive(Clone, Debug)]
pub(crate) enum Reply {
    Http(u16, String),
    Dated(u16, String, &'static str),
    /// Like [`Self::Http`], but certainly from the active node.
    FromActive(u16, String),
    Unreachable,
    /// No answer, not even at the deadline.
    Never,
}

type Script = dyn Fn(&Seen) -> Reply + Send + Sync;

/// A Vault whose answers come from `script`. Each answer takes 1 ms.
pub(crate) struct Scripted {
    script: Box<Script>,
    seen: Mutex<Vec<Seen>>,
}

/// An id in the form that Vault gives it.
pub(crate) const ROLE_ID: &str = "6a174c20-f6de-a53c-74d2-6018fcceff64";

/// An id in the form that Vault gives it.
pub(crate) const SECRET_ID: &str = "0d1f2e3a-aaaa-bbbb-cccc-1234567890ab";

/// The body of Vault's answer to an invalid token.
pub(crate) const BARE_403: &str = r#"{"errors":["permission denied"]}"#;

/// The body of Vault's answer to a request that the policy forbids.
pub(crate) const POLICY_403: &str =
    r#"{"errors":["1 error occurred:\n\t* permission denied\n\n"]}"#;

/// The body of Vault's answer to a login with a wrong secret ID.
pub(crate) const WRONG_SECRET: &str = r#"{"errors":["invalid role or secret ID"]}"#;

/// A Vault with a set of valid tokens. Logins create `t1`, `t2`, and so on.
#[derive(Default)]
pub(crate) struct Vault {
    pub(crate) live: Mutex<HashSet<String>>,
    logins: AtomicU64,
    pub(crate) down: AtomicBool,
    /// Logins are refused: the secret id is not valid any more.
    pub(crate) rejects: AtomicBool,
}

/// The token of [`rooted`].
pub(crate) const ROOT: &str = "hvs.CAESIJroot4kube";

/// The deadline of an apiserver's call.
pub(crate) fn soon() -> Deadline {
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

pub(crate) fn login(token: &str, ttl: u64, renewable: bool) -> Reply {
    ok(format!(
        r#"{{"auth":{{"client_token":"{token}","lease_duration":{ttl},"renewable":{renewable},
            "num_uses":0,"policies":["kms"],"metadata":{{"role_name":"kms"}}}},"data":null}}"#
    ))
}

/// The body of Vault's answer with this error.
pub(crate) fn error(text: &str) -> String {
    serde_json::json!({ "errors": [text] }).to_string()
}

pub(crate) fn answer(verb: Verb, status: u16, body: &str) -> Answer {
    let body = serde_json::from_str(body).unwrap_or_else(|_| body.into());
    Answer::new(verb, StatusCode::from_u16(status).unwrap(), HeaderMap::new(), body, endpoint())
}

/// Settings of a cluster called `bao` in namespace `ops`.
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

/// Creates a cluster with a root token. `script` answers all requests except token lookups.
pub(crate) fn rooted(
    script: impl Fn(&Seen) -> Reply + Send + Sync + 'static,
) -> (Arc<Cluster>, Arc<Scripted>) {
    let token = static_token(ROOT);
    cluster(token, move |seen| match seen.verb {
        Verb::LookupSelf => lookup(0, false),
        _ => script(seen),
    })
}

/// Creates a cluster without jitter. `script` answers its requests.
pub(crate) fn cluster(
    auth: AuthSettings,
    script: impl Fn(&Seen) -> Reply + Send + Sync + 'static,
) -> (Arc<Cluster>, Arc<Scripted>) {
    cluster_of(settings(auth), script)
}

/// Like `cluster`, but takes all settings.
pub(crate) fn cluster_of(
    settings: Arc<ClusterSettings>,
    script: impl Fn(&Seen) -> Reply + Send + Sync + 'static,
) -> (Arc<Cluster>, Arc<Scripted>) {
    let scripted = Arc::new(Scripted { script: Box::new(script), seen: Mutex::default() });
    let answering = Arc::clone(&scripted);
    let dispatch = Dispatch::new(tower::service_fn(move |call| {
        let answering = Arc::clone(&answering);
        async move { answering.answer(call).await }
    }));
    let none = ClusterSettings { addresses: Vec::new(), ..(*settings).clone() };
    let connect = Box::new(|_: &_, _: &_, _| unreachable!("there is no endpoint"));
    let (endpoints, _) = Endpoints::start(&none, connect);
    (Cluster::new(settings, dispatch, endpoints, Vec::new()), scripted)
}

/// AppRole with both ids.
pub(crate) fn app_role() -> AuthSettings {
    let inline = |text: &str| SecretSource::Inline(text.into());
    login_with(
        "appRole",
        "approle",
        [("role_id", inline(ROLE_ID)), ("secret_id", inline(SECRET_ID))],
    )
}

pub(crate) fn login_with<const N: usize>(
    method: &'static str,
    mount: &str,
    fields: [(&'static str, SecretSource); N],
) -> AuthSettings {
    let (mount, fields) = (mount.to_owned(), fields.into());
    AuthSettings::Login(Login { method, title: "AppRole", mount, fields })
}

pub(crate) fn static_token(token: &str) -> AuthSettings {
    AuthSettings::Token(SecretSource::Inline(token.into()))
}

/// A cluster that logs in with AppRole at a Vault whose tokens live for `ttl` seconds.
pub(crate) fn logged_in(ttl: u64, renewable: bool) -> (Arc<Cluster>, Arc<Scripted>, Arc<Vault>) {
    let vault = Arc::new(Vault::default());
    let answering = Arc::clone(&vault);
    let (cluster, scripted) =
        cluster(app_role(), move |seen| answering.answer(seen, ttl, renewable));
    (cluster, scripted, vault)
}

/// Any call that needs a token.
pub(crate) fn decrypt(deadline: Deadline) -> Call {
    Call::new(Verb::Decrypt, "/v1/transit/decrypt/kube", deadline)
}

/// Waits for `seconds` and a little longer.
pub(crate) async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds) + Duration::from_millis(50)).await;
}

fn endpoint() -> EndpointName {
    EndpointName::of(&http::Uri::from_static("https://b0:8200"))
}

// === impl Vault ===

impl Vault {
    /// Makes all tokens invalid.
    pub(crate) fn revoke_all(&self) {
        self.live.lock().unwrap().clear();
    }

    /// Answers a request. New and renewed tokens live for `ttl` seconds.
    pub(crate) fn answer(&self, seen: &Seen, ttl: u64, renewable: bool) -> Reply {
        if self.down.load(Ordering::Relaxed) {
            return Reply::Unreachable;
        }
        if seen.verb == Verb::Login && self.rejects.load(Ordering::Relaxed) {
            return Reply::FromActive(400, WRONG_SECRET.to_owned());
        }
        if seen.verb == Verb::Login {
            let token = format!("t{}", self.logins.fetch_add(1, Ordering::Relaxed) + 1);
            self.live.lock().unwrap().insert(token.clone());
            return login(&token, ttl, renewable);
        }
        let token = seen.token.clone().expect("everything but a login has a token");
        if !self.live.lock().unwrap().contains(&token) {
            return Reply::Http(403, BARE_403.to_owned());
        }
        match seen.verb {
            Verb::LookupSelf => lookup(ttl, renewable),
            Verb::RenewSelf => login(&token, ttl, renewable),
            _ => ok(r#"{"data":{}}"#),
        }
    }
}

// === impl Scripted ===

impl Scripted {
    /// Every request so far.
    pub(crate) fn seen(&self) -> Vec<Seen> {
        self.seen.lock().unwrap().clone()
    }

    /// How many requests of this kind there were.
    pub(crate) fn count(&self, verb: Verb) -> usize {
        self.seen.lock().unwrap().iter().filter(|seen| seen.verb == verb).count()
    }

    async fn answer(&self, call: Call) -> Result<Answer, CallError> {
        let body = call.body.as_ref().map(|b| String::from_utf8(b.to_vec()).unwrap());
        let seen = Seen {
            verb: call.verb,
            method: call.method(),
            path: call.path.clone(),
            namespace: call.namespace.clone(),
            token: call.token.as_ref().map(|t| t.expose_secret().to_owned()),
            body: body.unwrap_or_default(),
            node: call.node,
        };
        self.seen.lock().unwrap().push(seen.clone());
        let reply = (self.script)(&seen);
        if matches!(reply, Reply::Never) {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
        Self::judge(&call, reply)
    }

    fn judge(call: &Call, reply: Reply) -> Result<Answer, CallError> {
        let fail = |kind, fault| {
            let attempts = vec![AttemptError { endpoint: endpoint(), fault }];
            Err(CallError { cluster: ClusterName::try_new("bao").unwrap(), kind, attempts })
        };
        let is_from_active = matches!(reply, Reply::FromActive(..)) || call.node == Node::Active;
        let (status, body, date) = match reply {
            Reply::Http(status, body) | Reply::FromActive(status, body) => (status, body, None),
            Reply::Dated(status, body, date) => (status, body, Some(date)),
            Reply::Unreachable | Reply::Never => {
                let fault = Fault::Connection("connection refused".to_owned());
                return fail(CallErrorKind::Unavailable, fault);
            }
        };
        let mut answer = answer(call.verb, status, &body);
        if let Some(date) = date {
            answer.headers.insert(http::header::DATE, http::HeaderValue::from_static(date));
        }
        answer.is_from_active = is_from_active;
        match answer.fault.clone() {
            None => Ok(answer),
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
