//! The token of a cluster.
//!
//! One task gets, renews and replaces it (`keeper`), and publishes a [`TokenState`]. Calls wait for a
//! token there. `next_login` tests the next login, and tries it early if requests are denied. `client` sends the
//! requests about tokens, and `everywhere` tries the token at each endpoint.

mod client;
mod everywhere;
mod keeper;
mod next_login;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use secrecy::SecretString;
use serde_json::Value;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::{Instrument as _, info, info_span};

use self::client::Client;
pub use self::client::{LOOKUP_SELF, role_name};
use super::Dispatch;
use super::auth::{self, AuthError};
use super::endpoints::Endpoints;
use super::error::{CallError, CallErrorKind};
use super::request::Call;
use crate::clock::Deadline;
use crate::config::settings::ClusterSettings;
use crate::telemetry::findings::{Finding, Level};

/// How long after a login a standby may still not know the new token.
const NEW: Duration = Duration::from_secs(3);

/// The least time between two logins, two renewals, or two checks of a rejected token.
const SPACING: Duration = Duration::from_secs(1);

/// A token is short-lived if Vault rejects it so soon after its login.
const SHORT_LIFE: Duration = Duration::from_secs(30);

/// After so many short-lived tokens in a row, Vault probably rejects each token of this node.
const MANY: u32 = 4;

/// Longer TTLs are reduced to this one (a hundred years), so that no sum overflows.
const LONGEST_TTL: u64 = 100 * 366 * 24 * 3_600;

/// What is known about the token of a cluster. Each new token replaces all of it.
#[derive(Clone, Debug, Default)]
pub struct TokenState {
    /// `None` before the first login, and after Vault has rejected the token.
    token: Option<Token>,
    /// For how many requests the token is valid, and how to change this. `None`: no limit.
    pub use_limit: Option<String>,
    /// Whether another token can follow this one.
    pub next_login: NextLogin,
    /// The role that Vault chose at the login. `None` for a token from the configuration or a file.
    pub role: Option<String>,
    /// Set from a forbidden lookup of the token until a request with the token succeeds.
    forbidden: Option<Forbidden>,
    /// Whether a policy denies a request, and the daemon will not try another login to get new policies.
    needs_restart: bool,
    /// Whether Vault has rejected the previous token, and no other one has followed yet.
    was_rejected: bool,
    /// Whether renewals can no longer keep the token alive.
    is_ending: bool,
    /// Why the last renewal failed.
    renewal_error: Option<String>,
    /// Why the last login failed. Only if it was refused, also the earliest time of the next one.
    login_error: Option<(String, Option<Instant>)>,
    /// Short-lived tokens in a row before this one.
    short_lives: u32,
}

/// A token whose lookup gets a 403 that does not show whether the token is invalid, or a proxy blocks the request.
/// The token stays in use until another one works.
#[derive(Clone, Debug)]
struct Forbidden {
    /// The response to the lookup, and what happens next.
    explanation: String,
    /// Why the last attempt to replace the token has failed.
    login_error: Option<String>,
}

/// Whether another token can follow the present one. The texts are for an operator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum NextLogin {
    /// It was not tested yet.
    #[default]
    Unknown,
    /// Nothing is known against it.
    Works,
    /// The secret ID cannot be looked up, so its remaining uses are unknown.
    Untested(String),
    /// The secret ID has unlimited uses, but will expire.
    Expiring(String),
    /// Each login uses up some of the secret ID.
    Limited(String),
    Fails(String),
}

#[derive(Clone, Debug)]
pub(super) struct Token {
    pub(super) value: Arc<SecretString>,
    /// `None` if Vault did not say how long the token lives.
    lease: Option<Lease>,
    /// When a login returned it. `None` if it is from the configuration or a file.
    issued: Option<Instant>,
    /// False for a token from the configuration or a file while Vault cannot check it.
    is_accepted: bool,
}

/// What Vault says about a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    learnt: Instant,
    /// `None` if the token never expires, like a root token.
    pub ttl: Option<Duration>,
    /// The original TTL of the token. Renewals request it, because Vault's default may be longer.
    original_ttl: Duration,
    /// Whether a renewal gives the token its original TTL again.
    pub renewable: bool,
    /// It becomes invalid after so many uses. 0 means no limit. `None` if Vault did not say.
    uses: Option<u64>,
}

/// Gives the token of a cluster to its calls.
pub(super) struct Tokens {
    pub(super) client: Client,
    endpoints: Arc<Endpoints>,
    pub(super) state: watch::Sender<TokenState>,
    /// The last request that a policy has denied, without its data.
    pub(super) denied: ArcSwapOption<Call>,
    /// When the last check of a rejected token began. A check holds the lock.
    checked: Mutex<Option<Instant>>,
}

// === impl TokenState ===

impl TokenState {
    /// The token, unless it has expired.
    pub(super) fn token(&self) -> Option<&Token> {
        self.token.as_ref().filter(|token| !token.has_expired())
    }

    /// Whether calls have a token.
    pub fn has_token(&self) -> bool {
        self.token().is_some()
    }

    /// What Vault has said about the token.
    pub fn lease(&self) -> Option<Lease> {
        self.token.as_ref()?.lease
    }

    /// Why the last login was refused, or why the next one will be.
    pub fn refusal(&self) -> Option<&str> {
        match (&self.login_error, &self.next_login) {
            (Some((why, Some(_))), _) | (_, NextLogin::Fails(why)) => Some(why),
            _ => None,
        }
    }

    /// Why the next login may not work.
    pub fn doubt(&self) -> Option<&str> {
        match &self.next_login {
            NextLogin::Untested(why) | NextLogin::Expiring(why) | NextLogin::Limited(why) => {
                Some(why)
            }
            _ => None,
        }
    }

    /// Why the last login or renewal has failed, or why new tokens do not help.
    pub fn last_error(&self) -> Option<&str> {
        let is_young = self.token.as_ref().is_none_or(|it| it.is_fresh(SHORT_LIFE));
        let rejected = (is_young && self.short_lives >= MANY).then_some(
            "Vault logs this node in, but then rejects the new token. Look at token_bound_cidrs, and \
             whether a proxy is in between",
        );
        let login_error = self.login_error.as_ref().map(|(why, _)| why.as_str());
        login_error.or(self.renewal_error.as_deref()).or(rejected)
    }

    /// Whether calls have a token, and whether the next login will work.
    pub(super) fn finding(&self, subject: String) -> Finding {
        if let Some(forbidden) = self.forbidden.as_ref().filter(|_| self.has_token()) {
            let mut text = forbidden.explanation.clone();
            if let Some(error) = &forbidden.login_error {
                text += &format!(". The last login did not help: {error}");
            }
            return Finding::new(subject, Level::Error, text);
        }
        let (level, text) = match (self.has_token(), self.refusal(), self.last_error()) {
            (false, _, Some(error)) => (Level::Error, format!("no token, so calls fail: {error}")),
            (false, _, None) => (Level::Pending, "no token yet".to_owned()),
            (true, Some(error), _) => {
                (Level::Warning, format!("calls work until the token ends, and then fail: {error}"))
            }
            (true, None, _) if self.use_limit.is_some() => {
                (Level::Warning, self.use_limit.clone().unwrap_or_default())
            }
            // The renewal is repeated. If it never succeeds, a login replaces the token.
            (true, None, Some(error)) => (Level::Pending, format!("has a token; {error}")),
            (true, None, None) => (Level::Ok, "has a token".to_owned()),
        };
        Finding::new(subject, level, text)
    }

    /// Tells an operator how a corrected role reaches the daemon, if that does not happen automatically.
    pub(super) fn restart_finding(&self, cluster: &str) -> Option<Finding> {
        let text = "a policy or a proxy denies a request. A corrected policy takes effect at once. If you \
            change which policies the role has, restart the daemon: it does not log in again automatically, \
            because that could use up the secret ID. The restart needs a secret ID that still works";
        let subject = format!("role in {cluster}");
        self.needs_restart.then(|| Finding::new(subject, Level::Notice, text))
    }

    fn needs_login(&self) -> bool {
        self.token.is_none() || self.is_ending
    }

    /// Whether `token` was neither replaced nor dropped.
    fn holds(&self, token: &Token) -> bool {
        self.token.as_ref().is_some_and(|it| Arc::ptr_eq(&it.value, &token.value))
    }
}

// === impl Token ===

impl Token {
    /// Whether the token is so new that a standby may not know it.
    pub(super) fn is_new(&self) -> bool {
        self.is_fresh(NEW)
    }

    /// Whether its login was less than `age` ago, so that a rejection is surprising. It never is for a token
    /// with limited uses.
    fn is_fresh(&self, age: Duration) -> bool {
        let is_limited = self.lease.and_then(Lease::limited_uses).is_some();
        !is_limited && self.issued.is_some_and(|at| at.elapsed() < age)
    }

    /// Known only for the token of a login, because another program may renew other tokens.
    fn has_expired(&self) -> bool {
        self.issued.is_some() && self.lease.and_then(Lease::remaining) == Some(Duration::ZERO)
    }
}

// === impl Lease ===

impl Lease {
    /// Reads `auth` in the answer to a login or renewal, or `data` in that to a lookup.
    fn read(token: &Value) -> Option<Self> {
        let seconds =
            |name: &str| Some(Duration::from_secs(token[name].as_u64()?.min(LONGEST_TTL)));
        let ttl = seconds("lease_duration").or_else(|| seconds("ttl"))?;
        let is_unlimited = ttl.is_zero() && token["expire_time"].is_null();
        Some(Self {
            learnt: Instant::now(),
            ttl: (!is_unlimited).then_some(ttl),
            original_ttl: seconds("creation_ttl").unwrap_or_default().max(ttl),
            renewable: token["renewable"] == true,
            uses: token["num_uses"].as_u64(),
        })
    }

    /// Time until the token expires. `None` if it never expires.
    pub fn remaining(self) -> Option<Duration> {
        self.ttl.map(|ttl| ttl.saturating_sub(self.learnt.elapsed()))
    }

    fn limited_uses(self) -> Option<u64> {
        self.uses.filter(|uses| *uses > 0)
    }
}

// === impl Tokens ===

impl Tokens {
    /// There is no token until a task runs [`Self::keep`].
    pub(super) fn new(
        settings: Arc<ClusterSettings>,
        dispatch: Dispatch,
        endpoints: Arc<Endpoints>,
    ) -> Self {
        let (state, denied, checked) = Default::default();
        Self { client: Client { settings, dispatch }, endpoints, state, denied, checked }
    }

    /// Returns the token. If there is none, or if `must_be_accepted` and Vault has not accepted it yet,
    /// waits until `deadline`. Fails at once if the next login starts only after `deadline`.
    ///
    /// # Errors
    /// Why there is no token.
    pub(super) async fn get(
        &self,
        must_be_accepted: bool,
        deadline: Deadline,
    ) -> Result<Token, CallError> {
        let token = |now: &TokenState| {
            now.token().filter(|token| token.is_accepted || !must_be_accepted).cloned()
        };
        if let Some(token) = token(&self.state.borrow()) {
            return Ok(token);
        }
        let end = deadline.instant();
        let is_late = |now: &TokenState| matches!(now.login_error, Some((_, Some(at))) if at > end);
        let found = self.until(|now| token(now).is_some() || is_late(now));
        let found = timeout_at(end, found).instrument(info_span!("wait for a token")).await;
        found.ok().and_then(|now| token(&now)).ok_or_else(|| self.missing())
    }

    /// Drops `token`, which Vault has rejected for a request, if it is invalid. Calls that were rejected
    /// at the same time share one lookup.
    pub(super) async fn check(&self, token: &Token) {
        let rejected = Instant::now();
        let mut checked = self.checked.lock().await;
        if !self.state.borrow().holds(token) || *checked >= Some(rejected) {
            return;
        }
        if !self.state.borrow().has_token() {
            return self.drop_token(token); // it has expired
        }
        sleep_until(checked.map_or(rejected, |at| at + SPACING)).await;
        *checked = Some(Instant::now());
        match self.client.look_up(&token.value).await {
            Ok(_) => self.note_success(),
            Err(AuthError::DeadToken(_)) => self.drop_token(token),
            Err(AuthError::Unavailable(error)) => self.note_failed_lookup(token, &error),
            Err(_) => {}
        }
    }

    /// Records that a request with the token has succeeded.
    pub(super) fn note_success(&self) {
        if self.state.borrow().forbidden.is_some() {
            self.state.send_modify(|now| now.forbidden = None);
        }
    }

    /// Marks `token` as [`Forbidden`] if that is why its lookup has failed.
    fn note_failed_lookup(&self, token: &Token, error: &CallError) {
        let Some(response) = error.forbidden() else { return };
        if self.state.borrow().use_limit.is_some() {
            return self.drop_token(token); // it is probably used up
        }
        let remedy = auth::remedy_for_dead_token(&self.client.settings.auth);
        let explanation = format!(
            "the token may have expired or been revoked, because even its lookup is forbidden; {remedy}. \
             The response was: {response}"
        );
        self.state.send_if_modified(|now| {
            let is_new = now.holds(token) && now.forbidden.is_none();
            if is_new {
                now.forbidden = Some(Forbidden { explanation, login_error: None });
            }
            is_new
        });
    }

    /// The error of a call without a token.
    pub(super) fn missing(&self) -> CallError {
        let now = self.state.borrow().clone();
        let why = now.last_error().or(now.use_limit.as_deref()).map(str::to_owned);
        let why = why.unwrap_or_else(|| {
            let rejected =
                now.was_rejected.then(|| "Vault has rejected the previous token".to_owned());
            let errors = self.endpoints.errors_while_waiting();
            let mut causes: Vec<_> = rejected.into_iter().collect();
            causes.extend(errors.iter().map(ToString::to_string));
            if errors.is_empty() {
                causes.push("the next login has not finished".to_owned());
            }
            causes.join("; ")
        });
        let why = match now.token {
            Some(_) => format!("the last one has expired, and there is no other yet: {why}"),
            None => why,
        };
        let cluster = self.endpoints.cluster.clone();
        CallError { cluster, kind: CallErrorKind::NoToken(why), attempts: Vec::new() }
    }

    /// Forgets `token`. Its metrics keep their values, for the alert about its expiry.
    fn drop_token(&self, token: &Token) {
        let is_dropped = self.state.send_if_modified(|now| {
            let is_held = now.holds(token);
            if is_held {
                now.token = None;
                now.was_rejected = true;
            }
            is_held
        });
        if is_dropped {
            info!(cluster = %self.endpoints.cluster, "Vault no longer accepts the token.");
        }
    }

    /// Waits until `is_it` holds, and returns that state.
    async fn until(&self, is_it: impl Fn(&TokenState) -> bool) -> TokenState {
        let mut state = self.state.subscribe();
        state.wait_for(is_it).await.expect("`self` owns the sender").clone()
    }
}

#[cfg(test)]
mod tests;
