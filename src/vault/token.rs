//! Manages the daemon's token for one Vault cluster.
//!
//! A background task obtains, renews and replaces the token, and publishes a [`TokenState`]. Calls
//! to Vault take their token from that state, and wait if no token is available.
//!
//! - `lifecycle` is the background task.
//! - `login` makes one login attempt, and `login_retry` repeats it until it succeeds.
//! - `kept_logins` keeps the token of a Vault cluster while the calls go to another one.
//! - `next_login` checks that the next login would work, and logs in early if requests are denied.
//! - `reload` logs in again if a reload finds that the credentials have changed.
//! - `probe` periodically checks that every endpoint accepts the token.
//! - `client` sends the login, lookup, renewal and revocation requests.

mod client;
mod kept_logins;
mod lifecycle;
mod login;
mod login_retry;
mod next_login;
mod probe;
mod reload;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use secrecy::SecretString;
use serde_json::Value;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::info;

use self::client::Client;
pub use self::client::{LOOKUP_SELF, role_name};
use self::login::{Digest, Login};
use super::ClusterService;
use super::auth_method::{self, AuthError};
use super::endpoints::Endpoints;
use super::error::{CallError, CallErrorKind};
use super::request::Call;
use super::secret_id;
use crate::clock::{Deadline, UnixSeconds};
use crate::config::settings::{AuthSettings, ClusterName, ClusterSettings};
use crate::health::component::Subject;
use crate::health::diagnosis::ProblemKind;
use crate::health::findings::{Finding, Level};
use crate::telemetry::traces::LatestWork;
use crate::text::capitalize;

/// How long a new token may take to replicate to the standbys.
const REPLICATION_LAG: Duration = Duration::from_secs(3);

/// The minimum time between two logins, two renewals, or two lookups of a rejected token. Jitter
/// can halve it.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// A token counts as short-lived if Vault rejects it within this time after the login.
const SHORT_LIFETIME: Duration = Duration::from_secs(30);

/// After this many short-lived tokens in a row, Vault probably rejects every token from this
/// control plane node.
const SHORT_LIVED_THRESHOLD: u32 = 4;

/// A token expires soon if less than this fraction of its TTL remains. The alert
/// `VaultKmsProxyTokenExpires` has the same threshold.
const EXPIRY_THRESHOLD: f64 = 0.2;

/// TTLs are capped at a hundred years, so that time arithmetic cannot overflow.
const MAX_TTL_SECS: u64 = 100 * 366 * 24 * 3_600;

/// The current token for a Vault cluster, and any problems with it. Each new token resets the whole
/// state.
#[derive(Clone, Debug, Default)]
pub struct TokenState {
    /// `None` before the first login, and after Vault has rejected the token.
    token: Option<Token>,
    /// When the token expires unless it is renewed. `None` if it never expires, or if the time is
    /// unknown.
    pub expires_at: Option<UnixSeconds>,
    /// The TTL that the token expiry alert compares the remaining time with. Zero if Vault reported
    /// no TTL, and `None` before the first token.
    pub reported_ttl: Option<Duration>,
    /// The login that produced the token. It is kept after Vault has rejected the token.
    login: Option<Login>,
    /// The name of the secret ID, and the credentials for which Vault reported it.
    credential_name: Option<(Digest, String)>,
    /// Why the last reload kept the token, and the credentials that it did not switch to.
    reload_failure: Option<(Digest, String)>,
    /// Whether the token can be replaced when it expires.
    pub(crate) next_login: NextLogin,
    /// Set when a token lookup fails with an [ambiguous 403](ForbiddenLookup), and cleared when a
    /// request succeeds.
    forbidden_lookup: Option<ForbiddenLookup>,
    /// Whether the daemon must be restarted to pick up a change in which policies the role has.
    /// Such a change needs a new token. The flag is set when a policy denies a request but the
    /// daemon does not log in again, because a login could use up the AppRole secret ID.
    needs_restart: bool,
    /// Whether renewals can no longer keep the token alive.
    needs_replacement: bool,
    /// Why the last renewal failed.
    renewal_error: Option<String>,
    /// Why the last login failed.
    login_failure: Option<LoginFailure>,
    /// The number of consecutive [short-lived](SHORT_LIFETIME) tokens before this one.
    short_lived_tokens: u32,
    /// How many logins have supplied a token so far.
    token_count: u64,
}

#[derive(Clone, Debug)]
struct LoginFailure {
    message: String,
    /// [`ProblemKind::LoginFails`], unless Vault was unavailable.
    kind: ProblemKind,
    /// The earliest time of the next login. `None` if the login failed because Vault was
    /// unavailable.
    retry_at: Option<Instant>,
}

/// A token lookup (`lookup-self`) failed with an ambiguous 403, which is one without a known Vault
/// error message. Either the token is invalid and a proxy in front of Vault has replaced the
/// message, or that proxy is blocking the request. The token stays in use until a replacement is
/// known to work.
#[derive(Clone, Debug)]
struct ForbiddenLookup {
    /// The response to the lookup, and what happens next.
    explanation: String,
    /// Why the last attempt to replace the token failed.
    login_error: Option<String>,
}

/// Whether the current token can be replaced when it expires.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum NextLogin {
    /// The next login has not been tested yet.
    #[default]
    Unknown,
    /// The credentials can be read, and have no secret ID that could be tested. No test of a
    /// new client certificate has failed conclusively.
    Works,
    /// The secret ID cannot be looked up, for the given reason, so its limits are unknown.
    Untested(&'static str),
    /// Vault knows the secret ID, and has reported its limits.
    Found(secret_id::Limits),
    /// The login that produced the current token used up the secret ID.
    UsedUp,
    /// The token cannot be replaced until an operator intervenes. The message says how.
    Fails(String),
}

/// A Vault token, and what is known about its lifetime.
#[derive(Clone, Debug)]
pub(super) struct Token {
    pub(super) value: Arc<SecretString>,
    /// `None` if Vault did not report the token's TTL.
    lease: Option<Lease>,
    /// When a login returned the token. `None` for a token from the configuration or a file.
    issued_at: Option<Instant>,
    /// False for a token from the configuration or a file that Vault has not verified yet.
    is_accepted: bool,
}

/// The lifetime and usage limit of a token, as reported by Vault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    received_at: Instant,
    /// The TTL at the time of Vault's response. `None` if the token never expires, like a root
    /// token.
    pub ttl: Option<Duration>,
    /// The TTL that the token was created with. Renewals request this TTL explicitly, because
    /// Vault's default may be longer.
    original_ttl: Duration,
    /// Whether a renewal restores the original TTL.
    pub renewable: bool,
    /// The token's `num_uses`, where 0 means unlimited. `None` if Vault did not report it.
    uses: Option<u64>,
}

/// Holds the token for a Vault cluster, hands it out to calls, and keeps it valid.
pub(super) struct TokenManager {
    pub(super) client: Client,
    endpoints: Arc<Endpoints>,
    pub(super) state: watch::Sender<TokenState>,
    /// The last request that a policy denied, with its payload removed.
    pub(super) denied_request: ArcSwapOption<Call>,
    /// When the last [revalidation](Self::revalidate) of a rejected token started. The lock is held
    /// for the whole revalidation.
    last_revalidation: Mutex<Option<Instant>>,
    /// Announces each reload to the background task.
    reloads: watch::Sender<()>,
    /// Passes the login that a reload has made and tested to the background task.
    reload_login: watch::Sender<Option<Login>>,
    /// At most one login for each Vault cluster that the calls have left.
    kept_logins: parking_lot::Mutex<Vec<Login>>,
    /// The trace to which a wait for a token links.
    latest_login: LatestWork,
}

// === impl TokenState ===

impl TokenState {
    /// Returns the token, unless it has expired.
    pub(super) fn token(&self) -> Option<&Token> {
        self.token.as_ref().filter(|token| !token.has_expired())
    }

    /// Whether a token is available for calls.
    pub fn has_token(&self) -> bool {
        self.token().is_some()
    }

    /// Identifies the token that a request would have if it were sent now. That is the next token
    /// if the request has to wait for one.
    pub(super) fn next_token_number(&self) -> u64 {
        let is_accepted = self.token().is_some_and(|token| token.is_accepted);
        self.token_count + u64::from(!is_accepted)
    }

    /// Returns the token's lease, if Vault reported one.
    pub fn lease(&self) -> Option<Lease> {
        self.token.as_ref()?.lease
    }

    /// Whether the token expires soon although no renewal or login has failed, as when it
    /// approaches its maximum TTL.
    pub fn is_running_out(&self) -> bool {
        let remaining = self.lease().and_then(Lease::remaining);
        let threshold = self.reported_ttl.unwrap_or_default().mul_f64(EXPIRY_THRESHOLD);
        remaining.is_some_and(|remaining| remaining < threshold) && self.last_error().is_none()
    }

    /// Returns the auth role that Vault chose at login. `None` for a token from the configuration
    /// or a file.
    pub fn role(&self) -> Option<&str> {
        self.login.as_ref()?.role.as_deref()
    }

    /// Returns the number of requests that the token was valid for at login. `None` if it has no
    /// known limit.
    pub fn use_limit(&self) -> Option<u64> {
        self.login.as_ref()?.token.lease?.limited_uses()
    }

    /// Returns a warning if the token has a [use limit](Self::use_limit).
    pub fn use_limit_warning(&self, auth: &AuthSettings) -> Option<String> {
        self.use_limit().map(|uses| auth_method::use_limit_warning(auth, uses))
    }

    /// Returns the name of the credential for the next login: the `name` in the metadata of the
    /// AppRole secret ID. `None` if there is no name, or if Vault has not confirmed it.
    pub fn credential_name(&self) -> Option<&str> {
        // While the token is being replaced, nothing keeps the name up to date.
        let is_watched =
            !self.needs_login() && self.login_failure.is_none() && self.forbidden_lookup.is_none();
        self.credential_name.as_ref().filter(|_| is_watched).map(|(_, name)| name.as_str())
    }

    /// Returns why the last login was rejected, or why the next one will fail.
    pub fn login_problem(&self) -> Option<&str> {
        match (&self.login_failure, &self.next_login) {
            (Some(LoginFailure { message, retry_at: Some(_), .. }), _)
            | (_, NextLogin::Fails(message)) => Some(message),
            _ => None,
        }
    }

    /// Returns why the last login or renewal failed. If neither failed but Vault rejects every new
    /// token, returns a message that explains this.
    pub fn last_error(&self) -> Option<&str> {
        let rejection = self.are_new_tokens_rejected().then_some(
            "the login succeeds, but Vault then rejects the new token. Check token_bound_cidrs, \
             and whether there is a proxy in front of Vault",
        );
        let login_error = self.login_failure.as_ref().map(|failure| failure.message.as_str());
        login_error.or(self.renewal_error.as_deref()).or(rejection)
    }

    fn are_new_tokens_rejected(&self) -> bool {
        let is_unproven =
            self.token.as_ref().is_none_or(|token| token.is_recently_issued(SHORT_LIFETIME));
        is_unproven && self.short_lived_tokens >= SHORT_LIVED_THRESHOLD
    }

    /// Identifies why there is no token. `None` if the login has not finished yet.
    fn missing_token_cause(&self) -> Option<ProblemKind> {
        let is_token_unusable = self.are_new_tokens_rejected() || self.use_limit().is_some();
        let login_failure = self.login_failure.as_ref().map(|failure| failure.kind);
        login_failure.or(is_token_unusable.then_some(ProblemKind::LoginFails))
    }

    /// Returns the [`Finding`] (health report) that states whether a token is available, and
    /// whether the next login will work.
    pub(super) fn finding(&self, subject: Subject, auth: &AuthSettings) -> Finding {
        if let Some(forbidden) = self.forbidden_lookup.as_ref().filter(|_| self.has_token()) {
            let mut text = forbidden.explanation.clone();
            if let Some(error) = &forbidden.login_error {
                text += &format!(". The last login did not help. {}", capitalize(error));
            }
            return Finding::new(subject, Level::Error, text)
                .with_kind(ProblemKind::VaultUnavailable);
        }
        if let Some((_, text)) = self.reload_failure.as_ref().filter(|_| self.has_token()) {
            return Finding::new(subject, Level::Warning, text)
                .with_kind(ProblemKind::CredentialAtRisk);
        }

        let warning = match self.login_problem() {
            Some(error) => {
                Some(format!("requests will fail once the token expires. {}", capitalize(error)))
            }
            None => self.use_limit_warning(auth).or_else(|| self.next_login.warning()),
        };
        let (level, text) = match (self.has_token(), warning, self.last_error()) {
            (false, _, Some(error)) => {
                (Level::Error, format!("no token, so requests fail. {}", capitalize(error)))
            }
            (false, _, None) => (Level::Pending, "no token yet".to_owned()),
            (true, Some(warning), _) => match &self.renewal_error {
                Some(error) => {
                    (Level::Warning, format!("{warning}. In addition, the last {error}"))
                }
                None => (Level::Warning, warning),
            },
            // The renewal is retried. If it never succeeds, a login replaces the token.
            (true, None, Some(error)) => (Level::Pending, format!("has a token; {error}")),
            (true, None, None) => (Level::Ok, "has a token".to_owned()),
        };
        let kind = match (level, self.has_token()) {
            (Level::Error, _) => {
                self.missing_token_cause().unwrap_or(ProblemKind::VaultUnavailable)
            }
            (Level::Warning, _) => ProblemKind::CredentialAtRisk,
            (_, false) => ProblemKind::Starting,
            (_, true) => ProblemKind::RenewalFails,
        };
        // Even while the old token works, a failed login means that a reboot would stop the node.
        let failed_login =
            self.login_failure.as_ref().map(|failure| failure.kind.of(subject.component()));
        Finding::new(subject, level, text).with_kind(kind).with_further_problems(failed_login)
    }

    /// Returns a notice if changes to the role take effect only after the daemon is restarted.
    pub(super) fn restart_finding(&self, cluster: &ClusterName) -> Option<Finding> {
        let text = "a policy or a proxy denies a request. A corrected policy takes effect \
            immediately. If you change which policies the role has, restart the daemon: it does \
            not log in again automatically, because that could use up the secret ID. The restart \
            needs a secret ID that still works";
        let subject = Subject::Role(cluster.to_string());
        self.needs_restart.then(|| Finding::new(subject, Level::Notice, text))
    }

    fn needs_login(&self) -> bool {
        self.token.is_none() || self.needs_replacement
    }

    /// Whether `token` is still the current token, that is, it was neither replaced nor discarded.
    pub(super) fn is_current(&self, token: &Token) -> bool {
        self.token.as_ref().is_some_and(|current| Arc::ptr_eq(&current.value, &token.value))
    }
}

// === impl Token ===

impl Token {
    /// Whether the token is so new that it may not have replicated to every standby yet.
    pub(super) fn is_new(&self) -> bool {
        self.is_recently_issued(REPLICATION_LAG)
    }

    /// Whether the token was issued less than `max_age` ago. Vault is not expected to reject such a
    /// token. Always false for a token with limited uses, because that token can be used up at any
    /// age.
    fn is_recently_issued(&self, max_age: Duration) -> bool {
        let is_limited = self.lease.and_then(Lease::limited_uses).is_some();
        !is_limited && self.issued_at.is_some_and(|issued_at| issued_at.elapsed() < max_age)
    }

    /// Whether the token's TTL has elapsed. Always false for a token from the configuration or a
    /// file, because another program, such as Vault Agent, may have renewed it.
    fn has_expired(&self) -> bool {
        self.issued_at.is_some() && self.lease.and_then(Lease::remaining) == Some(Duration::ZERO)
    }
}

// === impl Lease ===

impl Lease {
    /// Parses the `auth` object of a login or renewal response, or the `data` object of a lookup
    /// response.
    fn parse(token: &Value) -> Option<Self> {
        let duration =
            |field: &str| Some(Duration::from_secs(token[field].as_u64()?.min(MAX_TTL_SECS)));
        let ttl = duration("lease_duration").or_else(|| duration("ttl"))?;
        let never_expires = ttl.is_zero() && token["expire_time"].is_null();
        Some(Self {
            received_at: Instant::now(),
            ttl: (!never_expires).then_some(ttl),
            original_ttl: duration("creation_ttl").unwrap_or_default().max(ttl),
            renewable: token["renewable"] == true,
            uses: token["num_uses"].as_u64(),
        })
    }

    /// Returns the time until the token expires, or `None` if it never expires.
    pub fn remaining(self) -> Option<Duration> {
        self.ttl.map(|ttl| ttl.saturating_sub(self.received_at.elapsed()))
    }

    /// Returns the token's use limit, or `None` if the token has no known limit.
    fn limited_uses(self) -> Option<u64> {
        self.uses.filter(|uses| *uses > 0)
    }
}

// === impl TokenManager ===

impl TokenManager {
    /// Creates a manager without a token. Run [`Self::maintain`] in a task to obtain one.
    pub(super) fn new(
        settings: Arc<ClusterSettings>,
        failover: ClusterService,
        endpoints: Arc<Endpoints>,
    ) -> Self {
        Self {
            client: Client { settings, failover, pace: Arc::clone(&endpoints.pace) },
            endpoints,
            state: watch::Sender::default(),
            denied_request: ArcSwapOption::default(),
            last_revalidation: Mutex::default(),
            reloads: watch::Sender::default(),
            reload_login: watch::Sender::default(),
            kept_logins: parking_lot::Mutex::default(),
            latest_login: LatestWork::default(),
        }
    }

    /// Returns the token, waiting for one until `deadline` if necessary. A token from the
    /// configuration or a file is returned even if Vault has not verified it yet.
    ///
    /// # Errors
    /// Fails if there is no token by `deadline`. Fails immediately if the next login is scheduled
    /// after `deadline`.
    pub(super) async fn get(&self, deadline: Deadline) -> Result<Token, CallError> {
        self.get_matching(|_| true, deadline).await
    }

    /// Like [`Self::get`], but also waits until Vault has accepted the token.
    pub(super) async fn get_accepted(&self, deadline: Deadline) -> Result<Token, CallError> {
        self.get_matching(|token| token.is_accepted, deadline).await
    }

    /// Like [`Self::get`], but waits for a token that satisfies `is_usable`.
    async fn get_matching(
        &self,
        is_usable: fn(&Token) -> bool,
        deadline: Deadline,
    ) -> Result<Token, CallError> {
        let usable_token =
            |state: &TokenState| state.token().filter(|token| is_usable(token)).cloned();
        if let Some(token) = usable_token(&self.state.borrow()) {
            return Ok(token);
        }

        let deadline = deadline.instant();
        let is_login_too_late = |state: &TokenState| {
            let retry_at = state.login_failure.as_ref().and_then(|failure| failure.retry_at);
            retry_at.is_some_and(|retry_at| retry_at > deadline)
        };
        let wait = self.wait_for(|state| usable_token(state).is_some() || is_login_too_late(state));
        let state = self.latest_login.wait("wait for a token", timeout_at(deadline, wait)).await;
        state.ok().and_then(|state| usable_token(&state)).ok_or_else(|| self.no_token_error())
    }

    /// Looks up `token` after a request with it was rejected, and discards the token if it is
    /// invalid. Calls that were rejected at the same time share one lookup.
    pub(super) async fn revalidate(&self, token: &Token) {
        let rejected_at = Instant::now();
        let mut last_revalidation = self.last_revalidation.lock().await;
        if !self.state.borrow().is_current(token) || *last_revalidation >= Some(rejected_at) {
            return;
        }
        if !self.state.borrow().has_token() {
            // The token has expired, so no lookup is needed.
            self.discard(token);
            return;
        }

        sleep_until(last_revalidation.map_or(rejected_at, |started| started + MIN_INTERVAL)).await;
        *last_revalidation = Some(Instant::now());
        match self.client.look_up_token(&token.value).await {
            Ok(_) => self.record_success(),
            Err(AuthError::InvalidToken(_)) => self.discard(token),
            Err(AuthError::Unavailable(error)) => self.record_failed_lookup(token, &error),
            Err(_) => {}
        }
    }

    /// Records that a request with the token succeeded.
    pub(super) fn record_success(&self) {
        if self.state.borrow().forbidden_lookup.is_some() {
            self.state.send_modify(|state| state.forbidden_lookup = None);
        }
    }

    /// Records a [`ForbiddenLookup`] if the lookup of `token` failed with an ambiguous 403.
    fn record_failed_lookup(&self, token: &Token, error: &CallError) {
        let Some(response) = error.first_ambiguous_403() else { return };
        if self.state.borrow().use_limit().is_some() {
            // The token is probably used up.
            self.discard(token);
            return;
        }

        let remedy = auth_method::remedy_for_invalid_token(&self.client.settings.auth);
        let explanation = format!(
            "the token may have expired or been revoked, because even a token lookup is forbidden; \
             {remedy}. The response was: {response}"
        );
        self.state.send_if_modified(|state| {
            let is_first = state.is_current(token) && state.forbidden_lookup.is_none();
            if is_first {
                state.forbidden_lookup = Some(ForbiddenLookup { explanation, login_error: None });
            }
            is_first
        });
    }

    /// Builds the error for a call that cannot be sent because there is no token.
    pub(super) fn no_token_error(&self) -> CallError {
        let state = self.state.borrow().clone();
        let cause = state.missing_token_cause().unwrap_or_else(|| self.endpoints.recent_problem());
        let error = match (state.last_error(), state.use_limit_warning(self.auth())) {
            (Some(error), _) => error.to_owned(),
            (None, Some(warning)) => warning,
            (None, None) => self.describe_pending_login(&state),
        };
        let reason = match state.token {
            Some(_) if state.has_token() => {
                format!("the token could not be verified. {}", capitalize(error))
            }
            Some(_) => format!(
                "the previous token has expired and was not replaced yet. {}",
                capitalize(error)
            ),
            None => error,
        };
        let cluster = self.endpoints.cluster.clone();
        CallError { cluster, kind: CallErrorKind::NoToken { reason, cause }, attempts: Vec::new() }
    }

    /// Explains why there is no token although no login has failed.
    fn describe_pending_login(&self, state: &TokenState) -> String {
        let mut causes = Vec::new();
        if state.login.is_some() && state.token.is_none() {
            causes.push("Vault rejected the previous token".to_owned());
        }
        let endpoint_errors = self.endpoints.errors_while_waiting();
        causes.extend(endpoint_errors.iter().map(ToString::to_string));
        if endpoint_errors.is_empty() {
            causes.push("the next login has not finished".to_owned());
        }
        causes.join("; ")
    }

    /// Discards `token` if it is still the current one. Its expiry time and TTL are kept, because
    /// the token expiry alert depends on them.
    ///
    /// If the calls have moved to another Vault cluster, the token is kept for their return.
    pub(super) fn discard(&self, token: &Token) {
        let state = self.state.borrow().clone();
        if self.is_from_other_cluster(token)
            && let (Some(login), Some(renewed_token)) = (state.login, state.token)
        {
            self.keep_login(Login { token: renewed_token, ..login });
        }

        let was_discarded = self.state.send_if_modified(|state| {
            let is_current = state.is_current(token);
            if is_current {
                state.token = None;
            }
            is_current
        });
        if was_discarded {
            info!(cluster = %self.endpoints.cluster, "Vault no longer accepts the token.");
        }
    }

    /// Waits until the state satisfies `condition`, and returns that state.
    async fn wait_for(&self, condition: impl Fn(&TokenState) -> bool) -> TokenState {
        let mut receiver = self.state.subscribe();
        receiver.wait_for(condition).await.expect("`self` owns the sender").clone()
    }

    pub(super) fn auth(&self) -> &AuthSettings {
        &self.client.settings.auth
    }
}

#[cfg(test)]
mod tests;
