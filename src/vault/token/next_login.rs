//! Watches the next login while a token is in use: tests whether it would work, and tries it early if another token
//! could help.
//!
//! There are two reasons for an early login. In both cases, the current token stays in use until the new one works.
//!
//! - **A policy denies a request.** A token keeps the policies that its role had at the login, so a corrected role needs
//!   a new token. This login is speculative, so it must not use up a secret ID.
//! - **The token's lookup is [forbidden](super::Forbidden).** A proxy may be hiding that the token was revoked. These
//!   logins must stay below Vault's lockout threshold.

use std::time::Duration;

use futures_util::future;
use http::StatusCode;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use super::keeper::{AFTER_WRONG_SECRET, Digest, FILE_INTERVAL, Login};
use super::{NextLogin, SPACING, Token, TokenState, Tokens};
use crate::clock::{backoff, jitter};
use crate::vault::auth::{self, AuthError, Credentials};
use crate::vault::{Call, CallErrorKind, Refusal};

/// How often the next login is tested, besides after each login or change.
const TEST_INTERVAL: Duration = Duration::from_secs(300);

/// The delay between a login and the first early one. It doubles up to [`LONGEST_DELAY`].
const FIRST_DELAY: Duration = Duration::from_secs(10);
const LONGEST_DELAY: Duration = Duration::from_secs(300);

/// After this many rejected logins, the next ones follow only after [`AFTER_WRONG_SECRET`]. A proxy can make a wrong
/// secret look like any other rejection, and by default Vault locks the role after five.
const MAX_REJECTIONS: u32 = 3;

/// How long logins go on after the last denied request. A rejected reload does not repeat its request.
const DENIAL_LASTS: Duration = Duration::from_secs(1_200);

const NO_FURTHER_LOGIN: &str = ". Another login could use up the secret ID, so the daemon tries none; \
    restart it if calls still fail after you have corrected the cause";

/// The early logins during the life of one token.
#[derive(Debug)]
struct EarlyLogins {
    /// The credentials to which the following fields refer.
    digest: Digest,
    /// Whether Vault has confirmed that a login uses up nothing.
    has_unlimited_uses: bool,
    /// Whether Vault has said that the secret is wrong.
    is_wrong: bool,
    /// Logins that were rejected, or were forbidden by a proxy.
    rejections: u32,
    /// Whether a login has succeeded, but its token was no better.
    was_useless: bool,
    /// When the token was last found to be forbidden.
    forbidden_at: Option<Instant>,
    /// The number of logins, which determines the backoff.
    count: u32,
    /// When the previous login ended.
    last: Instant,
}

// === impl Tokens ===

impl Tokens {
    /// Watches the login that follows `login`. Returns only when an early login has brought a better token.
    pub(super) async fn watch_login(&self, login: &Login) -> Login {
        // A token from the configuration has no login. One with limited uses must not be spent on tests.
        if login.token.issued.is_none() || self.state.borrow().use_limit.is_some() {
            return future::pending().await;
        }
        let mut logins = EarlyLogins::new(login.digest, login.began);
        let mut test_at = Instant::now();
        loop {
            let (credentials, digest) = self.credentials().await;
            let state = self.state.borrow().clone();
            let is_forbidden = state.forbidden.is_some();
            if digest != logins.digest {
                logins = EarlyLogins::new(digest, logins.last);
                test_at = Instant::now();
            }
            if is_forbidden {
                logins.record_forbidden();
            }

            let is_urgent = state.next_login == NextLogin::Unknown
                && self.denied.load().is_some()
                && !is_forbidden;
            if test_at <= Instant::now() || is_urgent {
                let is_unused = digest != login.digest;
                let result = self.test_login(login, credentials, is_unused, state.next_login).await;
                logins.record_test(&result);
                self.state.send_modify(|now| now.next_login = result);
                test_at = Instant::now() + jitter::around(TEST_INTERVAL);
            } else if self.needs_early_login(&login.token, &state, &logins).await
                && let Some(better) = self.log_in_early(credentials, &mut logins).await
            {
                return better;
            }

            let becomes_forbidden = self.until(|now| now.forbidden.is_some() && !is_forbidden);
            let _ = timeout(FILE_INTERVAL, becomes_forbidden).await;
        }
    }

    /// Whether there is a reason for an early login, and one is allowed now. If a denial lasts but no speculative login
    /// is allowed, publishes that an operator must restart the daemon.
    async fn needs_early_login(
        &self,
        token: &Token,
        state: &TokenState,
        logins: &EarlyLogins,
    ) -> bool {
        if state.forbidden.is_some() {
            return logins.is_due() && logins.may_replace_forbidden_token();
        }
        if logins.may_speculate() && !state.needs_restart {
            return logins.is_due() && self.is_still_denied(token).await;
        }
        let needs_restart = !logins.may_speculate()
            && auth::has_secret_id(self.auth())
            && self.is_still_denied(token).await;
        self.state.send_if_modified(|now| {
            std::mem::replace(&mut now.needs_restart, needs_restart) != needs_restart
        });
        false
    }

    /// Logs in. Returns the login if its token is better than the current one, and revokes the token otherwise.
    async fn log_in_early(
        &self,
        credentials: Result<Credentials, AuthError>,
        logins: &mut EarlyLogins,
    ) -> Option<Login> {
        let denied = self.denied.load_full();
        let result = self.log_in(credentials, logins.digest).await;
        logins.record_login(result.as_ref().err());
        let error = match result {
            Ok(login) if self.is_better(&login.token, denied.as_deref()).await => {
                return Some(login);
            }
            Ok(login) => {
                self.client.clone().revoke(login.token.value).await;
                let stop = if logins.has_unlimited_uses { "" } else { NO_FURTHER_LOGIN };
                format!("requests with the new token are denied too{stop}")
            }
            Err(error) => error.to_string(),
        };
        let cluster = &self.endpoints.cluster;
        info!(%cluster, ?denied, error, "Another login has not helped against a denial.");
        self.state.send_modify(|now| {
            if let Some(forbidden) = &mut now.forbidden {
                forbidden.login_error = Some(error);
            }
        });
        None
    }

    /// Whether `token` can send a request that the current token cannot: its lookup, or the `denied` one.
    async fn is_better(&self, token: &Token, denied: Option<&Call>) -> bool {
        // The login may have spent a use of the secret ID, so only a clear rejection discards its token.
        while self.state.borrow().forbidden.is_some() {
            let is_rejected = match self.client.look_up(&token.value).await {
                Ok(_) => return true,
                Err(AuthError::Unavailable(error)) => error.forbidden().is_some(),
                Err(_) => true,
            };
            // A standby may not know a new token yet.
            if is_rejected && !token.is_new() {
                break;
            }
            sleep(SPACING).await;
        }
        match denied {
            Some(denied) => self.client.allows(&token.value, denied).await == Some(true),
            None => false,
        }
    }

    /// Whether `token` is still not allowed to send the last denied request. If it is, forgets that request.
    async fn is_still_denied(&self, token: &Token) -> bool {
        let Some(denied) = self.denied.load_full() else { return false };
        let lasts = denied.deadline.instant().elapsed() < DENIAL_LASTS
            && self.client.allows(&token.value, &denied).await == Some(false);
        if !lasts {
            self.denied.compare_and_swap(&denied, None); // a newer one stays
        }
        lasts
    }

    /// Finds out whether a login with `credentials` would work. `before` is the last result. This sends
    /// no login: it could use up the secret ID, and failed ones would lock the role.
    async fn test_login(
        &self,
        login: &Login,
        credentials: Result<Credentials, AuthError>,
        is_unused: bool,
        before: NextLogin,
    ) -> NextLogin {
        let untested = |why: &str| format!("next login not tested: {why}");
        let body = match credentials {
            Err(error) => return NextLogin::Fails(error.to_string()),
            Ok(Credentials::Login { body, .. }) if auth::has_secret_id(self.auth()) => body,
            Ok(_) => return NextLogin::Works, // only secret IDs can be tested
        };
        let Some(path) = auth::secret_id_lookup(self.auth(), login.role.as_deref()) else {
            return NextLogin::Untested(untested("Vault did not name the AppRole"));
        };
        let used_up = NextLogin::Limited(untested("the last one used up the secret ID"));
        match self.client.look_up_secret_id(&path, body, &login.token.value).await {
            Ok(answer) if answer.status == StatusCode::OK => {
                let data = &answer.body["data"];
                match auth::secret_id_limit(data) {
                    Some(limit) if data["secret_id_num_uses"] != 0 => NextLogin::Limited(limit),
                    Some(limit) => NextLogin::Expiring(limit),
                    None => NextLogin::Works,
                }
            }
            // It was for a single login, so another program probably writes the next one.
            Ok(_) if !is_unused && (before == NextLogin::Unknown || before == used_up) => used_up,
            Ok(_) => NextLogin::Fails(
                "the secret ID has expired, was destroyed or is used up; write a new one into \
                 secretIDFile. If it belongs to another AppRole than the current token, restart the daemon"
                    .to_owned(),
            ),
            Err(error) => match &error.kind {
                // The role was deleted.
                CallErrorKind::Refused { refusal: Refusal::BadRequest(why), .. } => {
                    NextLogin::Fails(why.clone())
                }
                CallErrorKind::Refused { .. } => {
                    NextLogin::Untested(untested("the policy does not allow it"))
                }
                _ if error.forbidden().is_some() => {
                    NextLogin::Untested(untested("the policy or a proxy does not allow it"))
                }
                _ => before, // the active node has not answered
            },
        }
    }
}

// === impl EarlyLogins ===

impl EarlyLogins {
    /// `last` is the time of the previous login.
    fn new(digest: Digest, last: Instant) -> Self {
        Self {
            digest,
            has_unlimited_uses: false,
            is_wrong: false,
            rejections: 0,
            was_useless: false,
            forbidden_at: None,
            count: 0,
            last,
        }
    }

    fn is_due(&self) -> bool {
        let delay = if self.is_wrong || self.rejections >= MAX_REJECTIONS {
            AFTER_WRONG_SECRET
        } else {
            backoff(FIRST_DELAY, self.count + 1, LONGEST_DELAY)
        };
        self.last.elapsed() >= delay
    }

    fn may_speculate(&self) -> bool {
        self.has_unlimited_uses && !self.is_wrong
    }

    /// Replacing a token that no longer works is worth one use of the secret ID, but not all of them.
    fn may_replace_forbidden_token(&self) -> bool {
        self.has_unlimited_uses || !self.was_useless
    }

    /// Records that the token is forbidden now. After a long time without that, this is a new incident, and the
    /// logins of the previous one no longer count.
    fn record_forbidden(&mut self) {
        let previous = self.forbidden_at.replace(Instant::now());
        let is_new_incident = previous.is_none_or(|at| at.elapsed() >= DENIAL_LASTS);
        if is_new_incident && self.last.elapsed() >= AFTER_WRONG_SECRET {
            self.count = 0;
            self.rejections = 0;
            self.was_useless = false;
        }
    }

    fn record_test(&mut self, result: &NextLogin) {
        match result {
            NextLogin::Works | NextLogin::Expiring(_) => self.has_unlimited_uses = true,
            NextLogin::Limited(_) | NextLogin::Fails(_) => self.has_unlimited_uses = false,
            // The limit of a secret ID never changes, so an earlier result stays true.
            NextLogin::Unknown | NextLogin::Untested(_) => {}
        }
    }

    /// Records a login, and its error if it has failed.
    fn record_login(&mut self, error: Option<&AuthError>) {
        self.count += 1;
        self.last = Instant::now();
        match error {
            None => self.was_useless = true, // otherwise its token takes over, and this record ends
            Some(AuthError::WrongSecret { .. }) => self.is_wrong = true,
            Some(AuthError::Unavailable(error)) if error.forbidden().is_none() => {}
            Some(_) => self.rejections += 1,
        }
    }
}
