//! While a token is in use, this module tests whether the next login would work. It also logs in
//! early, before the token expires, if requests are failing and a new token might fix that.
//!
//! There are two reasons to log in early. In both cases, the current token stays in use until the
//! new one is known to work.
//!
//! - **A policy denies a request.** A token keeps the policies that its role had at login, so a
//!   corrected role takes effect only with a new token. This login is *speculative*: the role may
//!   not have been corrected. It is therefore attempted only if the credentials have no use limit
//!   (an AppRole secret ID may have one).
//! - **The token lookup (`lookup-self`) is [forbidden](super::ForbiddenLookup).** This means that
//!   it returns an ambiguous 403, without a known Vault error message. Either the token is invalid
//!   and a proxy in front of Vault has replaced the message, or that proxy is blocking the request.
//!   These logins are rate-limited, so that failures stay below Vault's lockout threshold.

use std::time::Duration;

use futures_util::future;
use http::StatusCode;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use super::login::{Digest, FILE_POLL_INTERVAL, Login};
use super::login_retry::WRONG_SECRET_DELAY;
use super::{MIN_INTERVAL, NextLogin, Token, TokenManager, TokenState};
use crate::clock::{UnixSeconds, backoff, jitter};
use crate::vault::auth_method::{self, AuthError, Credentials};
use crate::vault::{Call, CallError, CallErrorKind, VaultRefusal, secret_id};

/// How often the next login is tested. It is also tested after each login and reload, and when the
/// credentials or the certificate that logs in change.
const TEST_INTERVAL: Duration = Duration::from_secs(300);

/// The minimum time between a login and an early login. It doubles with each early login, up to
/// [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(300);

/// After this many rejected logins, each further login waits for [`WRONG_SECRET_DELAY`]. A proxy in
/// front of Vault can make a wrong secret ID or password look like any other rejection, and by
/// default Vault locks the role after five such failures.
const MAX_REJECTIONS: u32 = 3;

/// How long early logins continue after the last denied request. A limit is needed because the
/// request may never be sent again, for example if it was sent to test a new configuration that the
/// daemon then rejected.
const DENIAL_TTL: Duration = Duration::from_secs(1_200);

/// Appended to the error if an early login did not help, and the secret ID may have a use limit.
const NO_RETRY_ADVICE: &str = ". Another login could use up the secret ID, so the daemon will not \
    try again; restart it if calls still fail after you have corrected the cause";

/// Tracks the early logins made during the lifetime of one token, and limits their rate.
#[derive(Debug)]
struct EarlyLogins {
    /// A hash of the credentials that the other fields apply to.
    credentials_digest: Digest,
    /// Whether Vault confirmed that the credentials can be used any number of times.
    has_unlimited_uses: bool,
    /// Whether Vault reported that the secret ID or password is wrong.
    has_wrong_credentials: bool,
    /// The number of logins that Vault rejected or a proxy blocked.
    rejections: u32,
    /// Whether a login succeeded, but its token failed in the same way as the current token.
    had_ineffective_login: bool,
    /// When the token lookup was last known to be forbidden.
    forbidden_at: Option<Instant>,
    /// The number of early logins, which determines the backoff.
    attempts: u32,
    /// The time of the previous login.
    last_login_at: Instant,
}

// === impl TokenManager ===

impl TokenManager {
    /// Periodically tests the login that will follow `login`, and logs in early if needed. Returns
    /// only when an early login has produced a token that works where the current token fails.
    pub(super) async fn watch_next_login(&self, login: &Login) -> Login {
        // A token without `issued_at` comes from the configuration or a file, so there is no login
        // to test. If the token has a use limit, each test would consume a use.
        if login.token.issued_at.is_none() || self.state.borrow().use_limit().is_some() {
            return future::pending().await;
        }

        let mut early_logins = EarlyLogins::new(login.digest, login.started_at);
        let mut next_test = Instant::now();
        let mut unanswered_tests = 0;
        let mut certificate = login.certificate;
        let mut accepted_certificate = login.certificate;
        let mut rejected_certificate = None;
        let mut reloads = self.reloads.subscribe();
        loop {
            let (credentials, digest) = self.credentials().await;
            self.forget_other_credentials(digest);
            let state = self.state.borrow().clone();
            let is_forbidden = state.forbidden_lookup.is_some();

            // Earlier results do not apply to new credentials.
            if digest != early_logins.credentials_digest {
                early_logins = EarlyLogins::new(digest, early_logins.last_login_at);
                unanswered_tests = 0;
                next_test = Instant::now();
            }
            if certificate != self.login_certificate() {
                certificate = self.login_certificate();
                unanswered_tests = 0;
                next_test = Instant::now();
            }
            if is_forbidden {
                early_logins.record_forbidden();
            }

            if self.is_test_due(next_test, &state) {
                let result = if certificate == accepted_certificate {
                    self.test_next_login(login, credentials, digest, &state.next_login).await
                } else {
                    // The endpoint may be at fault, so the first rejection is inconclusive. The
                    // next login prefers another endpoint.
                    match self.test_certificate(credentials, digest).await {
                        Some(NextLogin::Fails(_)) if rejected_certificate != certificate => {
                            rejected_certificate = certificate;
                            unanswered_tests = 0;
                            None
                        }
                        result => result,
                    }
                };
                if result == Some(NextLogin::Works) {
                    accepted_certificate = certificate;
                }
                let delay = if let Some(result) = result {
                    early_logins.record_test(&result);
                    self.state.send_modify(|state| state.next_login = result);
                    unanswered_tests = 0;
                    TEST_INTERVAL
                } else {
                    unanswered_tests += 1;
                    backoff(FILE_POLL_INTERVAL, unanswered_tests, TEST_INTERVAL)
                };
                next_test = Instant::now() + jitter::around(delay);
            } else if self.needs_early_login(&login.token, &state, &early_logins).await
                && let Some(early_login) = self.log_in_early(credentials, &mut early_logins).await
            {
                return early_login;
            }

            tokio::select! {
                () = self.wait_for_next_poll(is_forbidden) => {}
                _ = reloads.changed() => {
                    early_logins.forget_rejections();
                    next_test = Instant::now();
                }
            }
        }
    }

    /// Whether to test the next login now. If a request was denied and no test has produced a
    /// result yet, the test is due immediately, because the test's result decides whether a
    /// speculative login is allowed.
    fn is_test_due(&self, next_test: Instant, state: &TokenState) -> bool {
        let is_urgent = state.next_login == NextLogin::Unknown
            && self.denied_request.load().is_some()
            && state.forbidden_lookup.is_none();
        next_test <= Instant::now() || is_urgent
    }

    /// Waits for [`FILE_POLL_INTERVAL`], or until the token lookup becomes forbidden.
    async fn wait_for_next_poll(&self, was_forbidden: bool) {
        let becomes_forbidden =
            self.wait_for(|state| state.forbidden_lookup.is_some() && !was_forbidden);
        let _ = timeout(FILE_POLL_INTERVAL, becomes_forbidden).await;
    }

    /// Whether there is a reason to log in early, and a login is allowed now. If a request is still
    /// denied but a speculative login is not allowed, sets [`TokenState::needs_restart`].
    async fn needs_early_login(
        &self,
        token: &Token,
        state: &TokenState,
        early_logins: &EarlyLogins,
    ) -> bool {
        if state.forbidden_lookup.is_some() {
            return early_logins.is_due() && early_logins.may_replace_forbidden_token();
        }
        if state.reload_failure.is_some() {
            return false; // a token from these credentials might lose access to another key
        }
        if early_logins.may_log_in_speculatively() && !state.needs_restart {
            return early_logins.is_due() && self.is_still_denied(token).await;
        }

        let needs_restart = !early_logins.may_log_in_speculatively()
            && auth_method::has_secret_id(self.auth())
            && self.is_still_denied(token).await;
        self.state.send_if_modified(|state| {
            let has_changed = state.needs_restart != needs_restart;
            state.needs_restart = needs_restart;
            has_changed
        });
        false
    }

    /// Logs in, and returns the login if its token succeeds where the current token fails.
    /// Otherwise, revokes the new token.
    async fn log_in_early(
        &self,
        credentials: Result<Credentials, AuthError>,
        early_logins: &mut EarlyLogins,
    ) -> Option<Login> {
        let denied = self.denied_request.load_full();
        let result = self.log_in(credentials, early_logins.credentials_digest).await;
        early_logins.record_login(result.as_ref().err());

        let error = match result {
            Ok(login) if self.fixes_current_failure(&login.token, denied.as_deref()).await => {
                return Some(login);
            }
            Ok(login) => {
                self.client.clone().revoke(login.token.value).await;
                let advice = if early_logins.has_unlimited_uses { "" } else { NO_RETRY_ADVICE };
                format!("requests with the new token are denied too{advice}")
            }
            Err(error) => error.to_string(),
        };

        let cluster = &self.endpoints.cluster;
        let denied_path = denied.as_ref().map(|request| request.path.as_str());
        info!(%cluster, denied_path, error, "Logging in again did not resolve the problem.");
        self.state.send_modify(|state| {
            if let Some(forbidden) = &mut state.forbidden_lookup {
                forbidden.login_error = Some(error);
            }
        });
        None
    }

    /// Whether the request that fails with the current token (the token lookup, or `denied`)
    /// succeeds with `token`.
    async fn fixes_current_failure(&self, token: &Token, denied: Option<&Call>) -> bool {
        // The login may have consumed a use of the secret ID, so discard the new token only after a
        // clear rejection.
        while self.state.borrow().forbidden_lookup.is_some() {
            let is_rejected = match self.client.look_up_token(&token.value).await {
                Ok(_) => return true,
                // An ambiguous 403 is reported as `Unavailable`, because it may come from a proxy.
                Err(AuthError::Unavailable(error)) => error.first_ambiguous_403().is_some(),
                Err(_) => true,
            };
            // A new token may not have replicated to the standbys yet.
            if is_rejected && !token.is_new() {
                break;
            }
            sleep(MIN_INTERVAL).await;
        }

        match denied {
            Some(denied) => self.client.is_allowed(&token.value, denied).await == Some(true),
            None => false,
        }
    }

    /// Whether the last denied request is recent and is still denied for `token`. If not, clears
    /// that request.
    async fn is_still_denied(&self, token: &Token) -> bool {
        let Some(denied) = self.denied_request.load_full() else { return false };
        let is_still_denied = denied.deadline.instant().elapsed() < DENIAL_TTL
            && self.client.is_allowed(&token.value, &denied).await == Some(false);
        if !is_still_denied {
            // Keep any request that was denied in the meantime.
            self.denied_request.compare_and_swap(&denied, None);
        }
        is_still_denied
    }

    /// Tests a new client certificate by logging in with it, and revokes the resulting token. Such a
    /// login uses nothing up, and Vault has no lockout for certificates. Returns `None` if Vault is
    /// unavailable.
    async fn test_certificate(
        &self,
        credentials: Result<Credentials, AuthError>,
        digest: Digest,
    ) -> Option<NextLogin> {
        match self.log_in(credentials, digest).await {
            Ok(login) => {
                self.client.clone().revoke(login.token.value).await;
                Some(NextLogin::Works)
            }
            Err(AuthError::Unavailable(_)) => None,
            Err(error) => Some(NextLogin::Fails(error.to_string())),
        }
    }

    /// Predicts whether a login with `credentials` would work, by looking up the secret ID. An
    /// actual login could use up the secret ID, and failed logins would lock the role.
    ///
    /// Also updates the name of the credential. `previous` is the result of the last test. Returns
    /// `None` if the active node did not respond, or did not accept the token.
    pub(super) async fn test_next_login(
        &self,
        login: &Login,
        credentials: Result<Credentials, AuthError>,
        digest: Digest,
        previous: &NextLogin,
    ) -> Option<NextLogin> {
        let body = match credentials {
            Err(error) => return Some(NextLogin::Fails(error.to_string())),
            Ok(Credentials::Login { body, .. }) if auth_method::has_secret_id(self.auth()) => body,
            Ok(_) => return Some(NextLogin::Works), // only secret IDs can be tested
        };
        let Some(path) = auth_method::secret_id_lookup_path(self.auth(), login.role.as_deref())
        else {
            return Some(NextLogin::Untested("Vault did not report the name of the AppRole"));
        };

        let lookup = self.client.look_up_secret_id(&path, body.clone(), &login.token.value).await;
        let (result, name) = match lookup {
            Ok(response) if response.status == StatusCode::OK => {
                let data = &response.body["data"];
                // The lookup searches the token's role, which the next login might not use.
                let name = secret_id::name(data).filter(|_| login.has_role_id_of(digest));
                (Some(NextLogin::Found(secret_id::Limits::parse(data))), name)
            }
            Ok(_) if secret_id::is_token(&body) => {
                (Some(NextLogin::Fails(secret_id::UNWRAP_ADVICE.to_owned())), None)
            }
            Ok(_) => {
                (Some(NextLogin::from_missing_secret_id(digest != login.digest, previous)), None)
            }
            Err(error) => {
                if error.kind == CallErrorKind::TokenRejected && !login.token.is_new() {
                    self.revalidate(&login.token).await;
                }
                (NextLogin::from_failed_lookup(&error), None)
            }
        };
        self.state.send_modify(|state| state.credential_name = name.map(|name| (digest, name)));
        result
    }
}

// === impl NextLogin ===

impl NextLogin {
    /// Returns when the secret ID expires. `None` if it never does, or if the time is unknown.
    pub(crate) fn secret_id_expiry(&self) -> Option<UnixSeconds> {
        let Self::Found(limits) = self else { return None };
        limits.expires_at()
    }

    /// Describes the limits of the secret ID, or why they are unknown.
    pub(crate) fn caveat(&self) -> Option<String> {
        match self {
            Self::Untested(reason) => Some(format!("next login not tested ({reason})")),
            Self::Found(limits) => limits.describe(),
            Self::Unknown | Self::Works | Self::UsedUp | Self::Fails(_) => None,
        }
    }

    /// Returns a warning if the secret ID is reaching or has reached one of its limits.
    pub(crate) fn warning(&self) -> Option<String> {
        match self {
            Self::Found(limits) => limits.expiry_warning(),
            Self::UsedUp => Some(
                "the last login used up the secret ID, so the daemon cannot restart or replace its \
                 token. Write a new secret ID to secretIDFile. To allow unlimited uses, set \
                 secret_id_num_uses=0 on the role before you issue it"
                    .to_owned(),
            ),
            Self::Unknown | Self::Works | Self::Untested(_) | Self::Fails(_) => None,
        }
    }

    /// Whether the credentials work for any number of logins. `None` if that is unknown.
    pub(crate) fn has_unlimited_uses(&self) -> Option<bool> {
        match self {
            Self::Works => Some(true),
            Self::Found(limits) => Some(limits.uses.is_none()),
            Self::UsedUp | Self::Fails(_) => Some(false),
            Self::Unknown | Self::Untested(_) => None,
        }
    }

    /// Interprets a secret ID lookup that found nothing.
    fn from_missing_secret_id(credentials_changed: bool, previous: &Self) -> Self {
        // If the secret ID disappeared right after the login, that login was its last use.
        if !credentials_changed && matches!(previous, Self::Unknown | Self::UsedUp) {
            return Self::UsedUp;
        }
        Self::Fails(
            "the secret ID has expired, was destroyed or is used up; write a new one to \
             secretIDFile. If the new secret ID is for a different AppRole than the current token, \
             also reload the daemon"
                .to_owned(),
        )
    }

    /// Interprets a secret ID lookup that failed with `error`. `None` if that is inconclusive.
    fn from_failed_lookup(error: &CallError) -> Option<Self> {
        match &error.kind {
            // The role was deleted.
            CallErrorKind::Refused { refusal: VaultRefusal::BadRequest(message), .. } => {
                Some(Self::Fails(message.clone()))
            }
            CallErrorKind::Refused { .. } => {
                Some(Self::Untested("secret ID lookup denied by policy"))
            }
            // An ambiguous 403, which may come from Vault or from a proxy in front of it.
            _ if error.first_ambiguous_403().is_some() => {
                Some(Self::Untested("secret ID lookup blocked by policy or proxy"))
            }
            _ => None,
        }
    }
}

// === impl EarlyLogins ===

impl EarlyLogins {
    fn new(credentials_digest: Digest, last_login_at: Instant) -> Self {
        Self {
            credentials_digest,
            has_unlimited_uses: false,
            has_wrong_credentials: false,
            rejections: 0,
            had_ineffective_login: false,
            forbidden_at: None,
            attempts: 0,
            last_login_at,
        }
    }

    /// Whether the backoff since the previous login has elapsed.
    fn is_due(&self) -> bool {
        let delay = if self.has_wrong_credentials || self.rejections >= MAX_REJECTIONS {
            WRONG_SECRET_DELAY
        } else {
            backoff(INITIAL_BACKOFF, self.attempts + 1, MAX_BACKOFF)
        };
        self.last_login_at.elapsed() >= delay
    }

    /// Ends the [`WRONG_SECRET_DELAY`], because the operator may have corrected the cause in Vault.
    fn forget_rejections(&mut self) {
        self.has_wrong_credentials = false;
        self.rejections = 0;
    }

    /// Whether it is safe to log in without knowing whether the role has been corrected.
    fn may_log_in_speculatively(&self) -> bool {
        self.has_unlimited_uses && !self.has_wrong_credentials
    }

    /// Whether to log in because the token lookup is forbidden. If the secret ID may have limited
    /// uses, only one successful login is allowed, so that the remaining uses are preserved.
    fn may_replace_forbidden_token(&self) -> bool {
        self.has_unlimited_uses || !self.had_ineffective_login
    }

    /// Records that the token lookup is currently forbidden. Resets the counters if no lookup was
    /// forbidden for [`DENIAL_TTL`] and no login was attempted for [`WRONG_SECRET_DELAY`], because
    /// the earlier logins then belong to a separate incident.
    fn record_forbidden(&mut self) {
        let previous = self.forbidden_at.replace(Instant::now());
        let is_new_incident = previous.is_none_or(|previous| previous.elapsed() >= DENIAL_TTL);
        if is_new_incident && self.last_login_at.elapsed() >= WRONG_SECRET_DELAY {
            self.attempts = 0;
            self.rejections = 0;
            self.had_ineffective_login = false;
        }
    }

    /// Records what a test of the next login showed about the use limit of the credentials.
    fn record_test(&mut self, result: &NextLogin) {
        // Whether a secret ID has a use limit never changes, so an earlier result remains valid
        // after a test that could not tell.
        if let Some(has_unlimited_uses) = result.has_unlimited_uses() {
            self.has_unlimited_uses = has_unlimited_uses;
        }
    }

    /// Records an early login, with its error if it failed.
    fn record_login(&mut self, error: Option<&AuthError>) {
        self.attempts += 1;
        self.last_login_at = Instant::now();
        match error {
            // Assume that the login did not help. If it did, the new token takes over and this
            // record is dropped.
            None => self.had_ineffective_login = true,
            Some(AuthError::WrongSecret(_)) => self.has_wrong_credentials = true,
            // An outage is not a rejection, but an ambiguous 403 is.
            Some(AuthError::Unavailable(error)) if error.first_ambiguous_403().is_none() => {}
            Some(_) => self.rejections += 1,
        }
    }
}
