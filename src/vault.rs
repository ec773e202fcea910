//! One Vault or OpenBao cluster: several endpoints that share one storage and one token.
//!
//! [`Cluster::call`] adds the token and passes the request to [`dispatch`], which chooses an
//! endpoint, and tries others if that one fails. Each endpoint has one [`health`] record, which
//! requests and health checks update.

pub(crate) mod answer;
mod attempt;
mod auth;
pub(crate) mod certificates;
pub(crate) mod copies;
pub mod dispatch;
pub(crate) mod endpoint_name;
pub mod endpoints;
pub mod error;
mod forwarding;
pub mod health;
pub(crate) mod http;
mod redirects;
pub mod request;
pub mod role;
pub mod sys_health;
pub mod token;

#[cfg(test)]
pub(crate) mod testing;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{timeout, timeout_at};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

use self::http::Http;
use crate::clock::{Deadline, backoff};
use crate::config::settings::{AuthSettings, ClusterName, ClusterSettings};
use crate::task::OwnedTask;
use crate::telemetry::findings::Finding;
use crate::tls::LoadedTls;
use dispatch::Dispatcher;
use endpoints::{Connect, Endpoints};
use token::{TokenState, Tokens};

pub use answer::Answer;
pub use endpoint_name::EndpointName;
pub use error::{AttemptError, CallError, CallErrorKind, Fault, Refusal};
pub use request::{Call, Node, Verb};

/// Sends a request to one endpoint.
pub type Transport = BoxCloneSyncService<Call, Answer, Fault>;

/// If Vault rejects a new token, the call is repeated after this pause, which then doubles. A standby
/// knows a new token after 130 ms at most, or after 2.5 s if the standby has just restarted.
const WHILE_NEW: Duration = Duration::from_millis(50);

/// Sends calls to the endpoints of a cluster.
pub type Dispatch = BoxCloneSyncService<Call, Answer, CallError>;

/// How long [`closed`] waits.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Tracks clusters in use and running revocations, so that [`closed`] can wait for them.
static OPEN: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// A Vault cluster. When it is dropped, its tasks end, and the token of its login is revoked.
pub struct Cluster {
    pub settings: Arc<ClusterSettings>,
    dispatch: Dispatch,
    pub endpoints: Arc<Endpoints>,
    tokens: Arc<Tokens>,
    _tasks: Vec<OwnedTask>,
    _open: TaskTrackerToken,
}

/// Waits until all clusters are dropped and the tokens of their logins are revoked, but at most a
/// second.
pub async fn closed() {
    OPEN.close();
    let _ = timeout(REVOCATION_TIMEOUT, OPEN.wait()).await;
}

// === impl Cluster ===

impl Cluster {
    /// Starts the tasks that check the endpoints of `settings` and get a token. Must be called
    /// within a tokio runtime.
    pub fn connect(settings: Arc<ClusterSettings>, tls: &LoadedTls) -> Arc<Self> {
        let used = (tls.clone(), Arc::clone(&settings));
        let connect: Connect = Box::new(move |name, url, ip| {
            let (tls, settings) = &used;
            let proxy = settings.proxy(url).cloned();
            let http = Http::new(name.clone(), url.clone(), ip, proxy, tls.clone());
            let http = Arc::new(http);
            Transport::new(tower::service_fn(move |call| {
                let http = Arc::clone(&http);
                async move { http.send(call).await }
            }))
        });
        let (endpoints, mut tasks) = Endpoints::start(&settings, connect);
        let watched = (tls.clone(), Arc::clone(&settings), Arc::clone(&endpoints));
        tasks.push(OwnedTask::spawn_again("certificates", move || {
            let (tls, settings, endpoints) = watched.clone();
            certificates::watch(tls, settings, endpoints)
        }));
        let searched = Arc::clone(&endpoints);
        tasks.push(OwnedTask::spawn_again("copies of Vault", move || {
            copies::watch(Arc::clone(&searched))
        }));
        let dispatcher = Arc::new(Dispatcher::new(Arc::clone(&endpoints)));
        let dispatch = Dispatch::new(tower::service_fn(move |call| {
            let dispatcher = Arc::clone(&dispatcher);
            async move { dispatcher.send(call).await }
        }));
        Self::new(settings, dispatch, endpoints, tasks)
    }

    fn new(
        settings: Arc<ClusterSettings>,
        dispatch: Dispatch,
        endpoints: Arc<Endpoints>,
        mut tasks: Vec<OwnedTask>,
    ) -> Arc<Self> {
        let tokens = Tokens::new(Arc::clone(&settings), dispatch.clone(), Arc::clone(&endpoints));
        let tokens = Arc::new(tokens);
        let (kept, tested) = (Arc::clone(&tokens), Arc::clone(&tokens));
        tasks.push(OwnedTask::spawn_again("token", move || Arc::clone(&kept).keep()));
        tasks.push(OwnedTask::spawn_again("token test", move || Arc::clone(&tested).test()));
        Arc::new(Self { settings, dispatch, endpoints, tokens, _tasks: tasks, _open: OPEN.token() })
    }

    pub fn name(&self) -> &ClusterName {
        &self.settings.name
    }

    /// Sends a request with the cluster's token. Waits for a token if there is none.
    ///
    /// If Vault rejects the token, there are three cases:
    /// - A standby does not know a new token yet. The call is repeated after a pause.
    /// - The token is invalid. One login replaces it for all calls, and the call is repeated.
    /// - The token is valid, but Vault rejects it for this request. The token stays in use. The
    ///   call is repeated once, and then fails.
    ///
    /// A [`Fault::Forbidden`] can hide a rejected token or a denial by a policy, so it counts as both.
    ///
    /// # Errors
    /// When there is no token, when Vault rejects the token, or when no endpoint could answer
    /// before the deadline.
    pub async fn call(&self, call: Call) -> Result<Answer, CallError> {
        let deadline = call.deadline;
        let (mut tries, mut is_repeated) = (0, false);
        loop {
            let token = self.tokens.get(false, deadline).await?;
            let request = Call { token: Some(Arc::clone(&token.value)), ..call.clone() };
            let error = match self.dispatch.clone().oneshot(request).await {
                Ok(answer) => {
                    self.tokens.note_success();
                    return Ok(answer);
                }
                Err(error) => error,
            };
            if error.is_denial() && call.verb.is_served_by_any_node() {
                let body = call.body.as_ref().map(|_| "{}".into());
                self.tokens.denied.store(Some(Arc::new(Call { body, ..call.clone() })));
            }
            if error.kind != CallErrorKind::TokenRejected && error.forbidden().is_none() {
                return Err(error);
            }
            if token.is_new() && tries < 5 {
                tries += 1;
                let pause = backoff(WHILE_NEW, tries, Duration::MAX);
                if deadline.remaining() <= pause {
                    return Err(error);
                }
                tokio::time::sleep(pause).await;
                continue;
            }
            // Other calls may wait for the same check, so it must not end with this call.
            let tokens = Arc::clone(&self.tokens);
            let check = async move { tokens.check(&token).await };
            if is_repeated || timeout_at(deadline.instant(), tokio::spawn(check)).await.is_err() {
                // If the token has limited uses, they are probably used up.
                return Err(match self.token_state().use_limit {
                    Some(limit) => CallError { kind: CallErrorKind::NoToken(limit), ..error },
                    None => error,
                });
            }
            is_repeated = true;
        }
    }

    /// Waits until Vault has accepted a token.
    ///
    /// # Errors
    /// When `deadline` comes first.
    pub async fn ready(&self, deadline: Deadline) -> Result<(), CallError> {
        self.tokens.get(true, deadline).await.map(drop)
    }

    /// A lookup of the current token, which can be sent to one particular endpoint. `None` without a token.
    pub(crate) fn token_lookup(&self) -> Option<Call> {
        Some(self.tokens.client.lookup(&self.token_state().token()?.value))
    }

    pub fn token_state(&self) -> TokenState {
        self.tokens.state.borrow().clone()
    }

    /// The state of the cluster, and the problems of its endpoints and certificates.
    pub fn findings(&self) -> Vec<Finding> {
        let subject = format!("cluster {}", self.name());
        let mut findings = self.endpoints.findings(&subject);
        let token = self.token_state();
        findings.extend(token.restart_finding(&subject));
        if findings.first().is_none_or(|first| first.subject != subject) {
            findings.insert(0, token.finding(subject));
        }
        findings.extend(self.endpoints.certificates.load().iter().cloned());
        findings
    }

    /// The error of a call whose deadline passed while it waited in a queue.
    pub fn unsent(&self) -> CallError {
        if !self.token_state().has_token() {
            return self.tokens.missing();
        }
        // An endpoint without an error is slow: earlier calls still wait for its answer.
        CallError::new(self.name().clone(), self.endpoints.errors(&Fault::Deadline))
    }
}

impl Drop for Cluster {
    /// Revokes the token if it comes from a login: nobody else uses it, and it could live for days.
    fn drop(&mut self) {
        if let Some(token) = self.token_state().token()
            && matches!(self.settings.auth, AuthSettings::Login(_))
            && Handle::try_current().is_ok()
        {
            OPEN.spawn(self.tokens.client.clone().revoke(Arc::clone(&token.value)));
        }
    }
}

#[cfg(test)]
mod tests;
