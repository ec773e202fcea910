//! Gets the token of a cluster, renews it, and replaces it.
//!
//! One task does this. Calls wait for a token, and report a token that Vault rejects. The task
//! sends one lookup for all these reports and, if the token is invalid, one login.

pub(super) mod everywhere;
mod keeper;

use std::sync::Arc;
use std::time::Duration;

use secrecy::SecretString;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tracing::{Instrument as _, info_span};

use super::endpoints::Endpoints;
use super::error::{CallError, CallErrorKind, Fault};
use super::request::Call;
use crate::clock::Deadline;
use crate::telemetry::findings::{Finding, Level};

pub(super) use self::keeper::keep;

/// How long after a login a standby may still not know the new token.
const NEW: Duration = Duration::from_secs(3);

/// Longer TTLs are reduced to this one (a hundred years), so that no sum overflows.
const LONGEST_TTL: u64 = 100 * 366 * 24 * 3_600;

/// What the task in `keeper` knows about the token of a cluster.
#[derive(Clone, Debug, Default)]
pub struct TokenState {
    /// Whether Vault has accepted the token.
    pub is_accepted: bool,
    /// How long the token lives. `None` if Vault did not say.
    pub lease: Option<Lease>,
    /// For how many requests the token is valid, and how to change this. `None`: no limit.
    pub use_limit: Option<String>,
    /// Why the last login or renewal failed. `None` after a successful one.
    pub last_error: Option<String>,
    /// Why the last login was refused, or why the next one will be. `None` after a successful one.
    pub login_error: Option<String>,
    /// Why the next login was not tested, or how long its secret ID works. `None` if it works for
    /// ever, or if there is none.
    pub next_login: Option<String>,
    /// Whether [`Self::next_login`] is known.
    pub is_next_login_known: bool,
    token: Option<Token>,
    /// When the token expires. `None` if it never expires, or if another program may renew it.
    expires: Option<Instant>,
    /// When the next login starts, if the last one was refused.
    retry_at: Option<Instant>,
    /// When the last check of a rejected token began.
    checked: Option<Instant>,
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

#[derive(Clone, Debug)]
pub(super) struct Token {
    pub(super) value: Arc<SecretString>,
    /// Identifies the token.
    serial: u64,
    /// When a login returned it. `None` if it has another source, or limited uses.
    issued: Option<Instant>,
}

/// Gives the token of a cluster to its calls.
pub(super) struct Tokens {
    endpoints: Arc<Endpoints>,
    pub(super) published: watch::Receiver<TokenState>,
    rejected: watch::Sender<u64>,
    /// The last request that a policy has denied, without its data.
    pub(super) denied: watch::Sender<Option<Call>>,
}

// === impl TokenState ===

impl TokenState {
    /// The token, unless it has expired.
    fn token(&self) -> Option<&Token> {
        let has_expired = self.expires.is_some_and(|expires| expires <= Instant::now());
        self.token.as_ref().filter(|_| !has_expired)
    }

    /// Whether calls have a token.
    pub fn has_token(&self) -> bool {
        self.token().is_some()
    }

    /// Time until the token expires; `None` if it never expires, or if this is unknown.
    pub fn remaining(&self) -> Option<Duration> {
        self.lease?.remaining()
    }

    /// Whether calls have a token, and whether the next login will work.
    pub(super) fn finding(&self, subject: String) -> Finding {
        let (level, text) = match (self.has_token(), &self.login_error, &self.last_error) {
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
    fn remaining(self) -> Option<Duration> {
        self.ttl.map(|ttl| ttl.saturating_sub(self.learnt.elapsed()))
    }
}

// === impl Token ===

impl Token {
    /// Whether the token is so new that a standby may not know it.
    pub(super) fn is_new(&self) -> bool {
        self.issued.is_some_and(|at| at.elapsed() < NEW)
    }
}

// === impl Tokens ===

impl Tokens {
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
            now.token().filter(|_| now.is_accepted || !must_be_accepted).cloned()
        };
        if let Some(token) = token(&self.published.borrow()) {
            return Ok(token);
        }
        let is_late = |now: &TokenState| now.retry_at.is_some_and(|at| at > deadline.instant());
        let found = self.wait(deadline, |now| token(now).is_some() || is_late(now)).await;
        found.and_then(|now| token(&now)).ok_or_else(|| self.missing())
    }

    /// Reports that Vault rejected `token`, and waits until the task has checked it. Returns
    /// whether to repeat the call.
    pub(super) async fn report_rejected(&self, token: &Token, deadline: Deadline) -> bool {
        let is_replaced = |now: &TokenState| {
            now.token.as_ref().is_none_or(|current| current.serial != token.serial)
        };
        if is_replaced(&self.published.borrow()) {
            return true;
        }
        let reported = Instant::now();
        self.rejected.send_replace(token.serial);
        let is_checked = |now: &TokenState| now.checked.is_some_and(|at| at >= reported);
        self.wait(deadline, |now| is_replaced(now) || is_checked(now)).await.is_some()
    }

    /// The token, unless it has expired.
    pub(super) fn current(&self) -> Option<Token> {
        self.published.borrow().token().cloned()
    }

    /// The error of a call without a token.
    pub(super) fn missing(&self) -> CallError {
        let now = self.published.borrow();
        let why = now.last_error.clone().or_else(|| now.use_limit.clone());
        let why = why.unwrap_or_else(|| {
            let errors = self.endpoints.errors(&Fault::Deadline);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
        });
        let why = match now.token {
            Some(_) => format!("the last one has expired, and there is no other yet: {why}"),
            None => why,
        };
        let cluster = self.endpoints.cluster.clone();
        CallError { cluster, kind: CallErrorKind::NoToken(why), attempts: Vec::new() }
    }

    /// Waits until `is_it` holds. `None` when the deadline comes first.
    async fn wait(
        &self,
        deadline: Deadline,
        is_it: impl Fn(&TokenState) -> bool,
    ) -> Option<TokenState> {
        let mut published = self.published.clone();
        let found = timeout_at(deadline.instant(), published.wait_for(|now| is_it(now)));
        let found = found.instrument(info_span!("wait for a token")).await;
        found.ok()?.ok().map(|now| now.clone())
    }
}

#[cfg(test)]
mod tests;
