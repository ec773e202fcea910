//! The client for one Vault or OpenBao cluster.
//!
//! In this module, *cluster* always means a Vault cluster, and *node* means a Vault server. The
//! `addr` setting lists the URLs of the nodes, or of load balancers in front of them. Each URL
//! yields one *endpoint* per IP address. The client uses the same Vault token for all endpoints.
//! [`error`] defines the terms for the ways in which a request can fail.
//!
//! [`Cluster::call`] sends a request through a stack of tower services. Start with [`stack`], which
//! assembles them and shows their order. The other modules support that stack:
//!
//! | Concern | Modules |
//! |---|---|
//! | Requests, responses and their meaning | [`request`], `response`, [`error`] |
//! | Which endpoints exist | [`endpoints`], `endpoint_name` |
//! | Which Vault cluster receives the calls | `selection`, `marks`, `topology`, `clone_detection` |
//! | Endpoint health | [`health`], [`health_check`], [`role`], `redirects` |
//! | How long background work waits for a slow Vault | `pace`, `timing`, `login_wait`, `slowness` |
//! | TLS certificates | `certificates`, `certificate_report` |
//! | When a circuit breaker opens and closes | `circuit_state` |
//! | Reaching the active node through a standby | `forwarding` |
//! | Reading what a standby has replicated | `standby_reads` |
//! | Logging in and renewing the token | [`token`], `auth_method` |
//!
//! Retries are in `failover::retry_policy` for a failed attempt, in `authentication::retry` for a
//! rejected token, and in `token::login_retry` for a failed login.

mod attempt;
mod auth_method;
mod authentication;
pub(crate) mod certificate_report;
pub(crate) mod certificates;
mod circuit_breaker;
mod circuit_state;
pub(crate) mod clone_detection;
mod confirmation;
pub(crate) mod endpoint_name;
pub mod endpoints;
pub mod error;
mod failover;
mod forwarding;
pub mod health;
pub mod health_check;
mod instrumentation;
mod login_wait;
mod marks;
pub(crate) mod pace;
mod redirects;
pub mod request;
pub(crate) mod response;
pub mod role;
mod secret_id;
mod selection;
pub(crate) mod slowness;
pub mod stack;
mod standby_reads;
mod timing;
pub mod token;
mod topology;
pub(crate) mod transport;

#[cfg(test)]
pub(crate) mod testing;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

use crate::clock::Deadline;
use crate::config::settings::{AuthSettings, ClusterName, ClusterSettings, KekSettings};
use crate::health::component::{Component, Subject};
use crate::health::findings::{Finding, Level};
use crate::task::OwnedTask;
use crate::tls::LoadedTls;
pub(crate) use auth_method::credential_file_errors;
use endpoints::Endpoints;
use pace::ClusterPace;
use token::{TokenManager, TokenState};

pub use endpoint_name::EndpointName;
pub use error::{
    AttemptError, CallError, CallErrorKind, Explanation, Fault, KeyPath, VaultRefusal,
};
pub use marks::KeyEvidence;
pub use request::{Call, RequiredNode, Verb};
pub use response::Response;
pub use topology::{ReportedCluster, Routing, Topology};
pub use transport::Transport;

/// The interval between health checks of a healthy endpoint.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The longest time between two token probes (periodic token lookups at every endpoint) while an
/// endpoint fails, so that its recovery is noticed.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(45);

/// The longest time for which an idle daemon does not test its primary KEK.
pub(crate) const MAX_SELF_TEST_PERIOD: Duration = Duration::from_secs(60);

/// How long [`wait_for_revocations`] waits for tokens to be revoked.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Tracks the clusters in use and the token revocations in flight, so that [`wait_for_revocations`]
/// can wait for them.
static SHUTDOWN_TRACKER: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// Sends a call to whichever endpoint of a cluster can serve it.
pub type ClusterService = BoxCloneSyncService<Call, Response, CallError>;

/// A client for one Vault cluster. Dropping it stops its background tasks, and revokes the token
/// if the client obtained it by logging in.
pub struct Cluster {
    pub settings: Arc<ClusterSettings>,
    service: ClusterService,
    pub endpoints: Arc<Endpoints>,
    tokens: Arc<TokenManager>,
    _tasks: Vec<OwnedTask>,
    _tracked: TaskTrackerToken,
}

/// Waits up to one second until every [`Cluster`] has been dropped and has revoked its token. Call
/// this before the process exits.
pub async fn wait_for_revocations() {
    SHUTDOWN_TRACKER.close();
    let _ = timeout(REVOCATION_TIMEOUT, SHUTDOWN_TRACKER.wait()).await;
}

// === impl Cluster ===

impl Cluster {
    /// Creates the client, and starts the background tasks that monitor the endpoints and maintain
    /// the token. It does not wait for Vault. Must be called within a tokio runtime.
    pub fn connect(settings: Arc<ClusterSettings>, tls: &LoadedTls) -> Arc<Self> {
        Self::connect_with_min_timeout(settings, tls, Duration::ZERO)
    }

    /// Like [`Self::connect`], but the client waits at least `min_timeout` for each of its own
    /// steps, such as a connection or a login.
    pub(crate) fn connect_with_min_timeout(
        settings: Arc<ClusterSettings>,
        tls: &LoadedTls,
        min_timeout: Duration,
    ) -> Arc<Self> {
        let pace = ClusterPace::with_min_timeout(min_timeout);
        let make_transport = stack::transport(Arc::clone(&settings), tls.clone());
        let (endpoints, mut tasks) = Endpoints::start(&settings, pace, make_transport);

        tasks.push(OwnedTask::spawn_restartable("certificate monitor", {
            let tls = tls.clone();
            let settings = Arc::clone(&settings);
            let endpoints = Arc::clone(&endpoints);
            move || certificates::watch(tls.clone(), Arc::clone(&settings), Arc::clone(&endpoints))
        }));
        tasks.push(OwnedTask::spawn_restartable("clone detection", {
            let endpoints = Arc::clone(&endpoints);
            move || clone_detection::watch(Arc::clone(&endpoints))
        }));

        let failover = stack::failover(Arc::clone(&endpoints));
        Self::with_failover(settings, failover, endpoints, tasks)
    }

    /// Adds authentication on top of `failover`, which unit tests replace with a scripted service.
    fn with_failover(
        settings: Arc<ClusterSettings>,
        failover: ClusterService,
        endpoints: Arc<Endpoints>,
        mut tasks: Vec<OwnedTask>,
    ) -> Arc<Self> {
        let tokens = Arc::new(TokenManager::new(
            Arc::clone(&settings),
            failover.clone(),
            Arc::clone(&endpoints),
        ));
        tasks.push(OwnedTask::spawn_restartable("token lifecycle", {
            let tokens = Arc::clone(&tokens);
            move || Arc::clone(&tokens).maintain()
        }));
        tasks.push(OwnedTask::spawn_restartable("token probe", {
            let tokens = Arc::clone(&tokens);
            move || Arc::clone(&tokens).probe_endpoints()
        }));

        Arc::new(Self {
            settings,
            service: stack::authentication(Arc::clone(&tokens), failover),
            endpoints,
            tokens,
            _tasks: tasks,
            _tracked: SHUTDOWN_TRACKER.token(),
        })
    }

    /// The name of the cluster in the configuration.
    pub fn name(&self) -> &ClusterName {
        &self.settings.name
    }

    /// Sends an authenticated request through the [`stack`].
    ///
    /// # Errors
    /// Fails if there is no token, if Vault rejects the token or the request, or if no endpoint
    /// serves the request before its deadline.
    pub async fn call(&self, call: Call) -> Result<Response, CallError> {
        self.service.clone().oneshot(call).await
    }

    /// Waits until Vault has accepted a token.
    ///
    /// # Errors
    /// Fails if that does not happen before `deadline`.
    pub async fn ready(&self, deadline: Deadline) -> Result<(), CallError> {
        self.tokens.get_accepted(deadline).await.map(drop)
    }

    /// Ends the delay after a rejected login, and logs in again if a credential file has changed.
    /// The new token takes over only if it may send each of `requests` that the current token may
    /// send. Otherwise, [`Self::findings`] reports why. The requests must have no payload.
    ///
    /// Afterward, the Vault clusters that were passed over are tested again, because the operator
    /// may have repaired them.
    pub async fn reload_credentials(&self, requests: &[Call], deadline: Deadline) {
        let started_at = Instant::now();
        let _ = timeout_at(deadline.instant(), self.endpoints.check_passed_over()).await;
        self.tokens.reload(requests, deadline).await;
        self.endpoints.update_marks(|marks| marks.end_older_than(started_at));
    }

    /// Records what a read of the Transit key of `kek` has shown about the Vault cluster with this
    /// ID. That may move the calls to another cluster.
    pub fn record_key(&self, cluster_id: &str, kek: &KekSettings, evidence: KeyEvidence) {
        self.endpoints.update_marks(|marks| marks.record_key(cluster_id, kek, evidence));
    }

    /// Returns what currently decides which Vault cluster serves a request.
    pub fn routing(&self) -> Routing {
        Routing {
            cluster_id: self.endpoints.cluster_id(),
            mark_changes: self.endpoints.marks().changes(),
            token_number: self.tokens.state.borrow().next_token_number(),
        }
    }

    /// Whether the requests since `earlier` may have been served by another Vault cluster than the
    /// one that is selected now.
    pub fn has_moved_since(&self, earlier: &Routing) -> bool {
        let mut current = self.routing();
        // A cluster that has only just reported its ID, or has just gone down, is still the same.
        let is_undecided = earlier.cluster_id.is_none() || current.cluster_id.is_none();
        if is_undecided && !self.endpoints.topology().has_several_clusters() {
            current.cluster_id.clone_from(&earlier.cluster_id);
        }
        current != *earlier
    }

    /// Stops logging in because of a denied request, unless its path is among the `needed` ones.
    pub fn forget_unneeded_denial(&self, needed: &[Call]) {
        let is_needed = |denied: &Arc<Call>| {
            needed.iter().any(|call| call.path == denied.path && call.namespace == denied.namespace)
        };
        self.tokens.denied_request.rcu(|denied| denied.clone().filter(is_needed));
    }

    /// Whether the token's policies allow `request`, which must have no payload. `None` if there is
    /// no token, or if Vault gave no clear response.
    pub async fn is_allowed(&self, request: &Call) -> Option<bool> {
        self.tokens.is_allowed(self.token_state().token()?, request).await
    }

    /// Builds a `lookup-self` request for the current token, so that the caller can send it to a
    /// specific endpoint. Returns `None` if there is no token.
    pub(crate) fn token_lookup(&self) -> Option<Call> {
        Some(self.tokens.client.lookup_request(&self.token_state().token()?.value))
    }

    /// Returns a snapshot of the token's state.
    pub fn token_state(&self) -> TokenState {
        self.tokens.state.borrow().clone()
    }

    /// Returns the [`Finding`]s (health reports) for this cluster. The first one describes the
    /// cluster's overall state. The others describe any problems with its endpoints, its auth role
    /// and its certificates.
    pub fn findings(&self) -> Vec<Finding> {
        let subject = Subject::from(Component::Vault(self.name().to_string()));
        let token = self.token_state();

        let mut findings = self.endpoints.findings();
        findings.extend(token.restart_finding(self.name()));
        // If every endpoint is down, the first finding already reports the outage as the overall
        // state. Otherwise, the token's state is the overall state.
        let reports_outage = findings.first().is_some_and(|first| first.subject == subject);
        if !reports_outage {
            findings.insert(0, token.finding(subject, &self.settings.auth));
        }
        // An error of the cluster hides the findings of its endpoints, but calls that reach the
        // wrong Vault cluster may be its cause.
        if let Some(error) = findings.first_mut().filter(|overall| overall.level == Level::Error)
            && let Some(other_clusters) = self.endpoints.describe_other_clusters()
        {
            error.text = format!("{}. {other_clusters}", error.text.trim_end_matches('.'));
        }
        findings.extend(self.endpoints.certificates.load().findings());
        findings
    }

    /// Builds the error for a call that cannot be sent because there is no token.
    pub fn no_token_error(&self) -> CallError {
        self.tokens.no_token_error()
    }

    /// Builds the error for a call whose deadline expired while it was still queued for a Transit
    /// batch.
    pub fn queue_timeout_error(&self) -> CallError {
        if !self.token_state().has_token() {
            return self.no_token_error();
        }
        // Report a timeout for each endpoint that has no error, because earlier requests are still
        // waiting for that endpoint.
        CallError::new(self.name().clone(), self.endpoints.errors(&Fault::Deadline))
    }
}

impl Drop for Cluster {
    /// Revokes a token that came from a login. No other process uses that token, and it could
    /// otherwise stay valid for days.
    fn drop(&mut self) {
        if let Some(token) = self.token_state().token()
            && matches!(self.settings.auth, AuthSettings::Login(_))
            && Handle::try_current().is_ok()
        {
            SHUTDOWN_TRACKER.spawn(self.tokens.client.clone().revoke(Arc::clone(&token.value)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::role::Role;
    use crate::vault::testing::{
        cluster_with_app_role, default_deadline, record_node, settings, silent_endpoints,
        static_token,
    };

    #[tokio::test(start_paused = true)]
    async fn an_outage_replaces_the_state_of_the_token_in_the_findings() {
        let endpoints = silent_endpoints(&["https://192.0.2.1"]);
        let failover = stack::failover(Arc::clone(&endpoints));
        let cluster =
            Cluster::with_failover(settings(static_token("t")), failover, endpoints, Vec::new());
        let levels = || cluster.findings().iter().map(|finding| finding.level).collect::<Vec<_>>();
        assert_eq!(levels(), [Level::Pending]);
        record_node(&cluster.endpoints.current()[0], Role::Sealed, "c");
        assert_eq!(levels(), [Level::Error, Level::Warning]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_timeout_in_the_queue_reports_a_missing_token() {
        let (cluster, ..) = cluster_with_app_role(60, true);
        let reports_no_token =
            || matches!(cluster.queue_timeout_error().kind, CallErrorKind::NoToken { .. });
        assert!(reports_no_token());
        cluster.ready(default_deadline()).await.unwrap();
        assert!(!reports_no_token());
    }

    #[tokio::test(start_paused = true)]
    async fn a_cluster_can_be_dropped_outside_the_runtime() {
        let (cluster, ..) = cluster_with_app_role(60, true);
        cluster.ready(default_deadline()).await.unwrap();
        std::thread::spawn(move || drop(cluster)).join().unwrap();
    }
}
