//! The life of a token: get one, keep it as long as it lasts, replace it.
//!
//! Begin at [`Tokens::replace_each`], which has every reason for a login. [`Tokens::renew`] runs beside it,
//! so the old token lives on while logins fail. They share only the published [`TokenState`].

use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use opentelemetry::KeyValue;
use secrecy::{ExposeSecret as _, SecretString};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info};

use super::{Lease, NextLogin, SHORT_LIFE, SPACING, Token, TokenState, Tokens};
use crate::clock::{backoff, jitter, node_time, node_timestamp_after};
use crate::config::settings::{AuthSettings, SecretSource};
use crate::telemetry::logs::rounded;
use crate::telemetry::metrics::{self, Metric};
use crate::vault::CallErrorKind;
use crate::vault::auth::{self, AuthError, Credentials};

/// How often files with secrets are read, to notice a change.
pub(super) const FILE_INTERVAL: Duration = Duration::from_secs(5);

/// The longest pause after a failed login. After a wrong secret, [`AFTER_WRONG_SECRET`] applies.
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// The longest pause between failed renewals, and between logins whose tokens are short-lived.
const LONGEST_SPACING: Duration = Duration::from_secs(30);

/// The pause after a login with a wrong secret. After five of them within 15 minutes, Vault locks the
/// role for all nodes that use it.
pub(super) const AFTER_WRONG_SECRET: Duration = Duration::from_secs(1_200);

/// The same if `addr` contains a copy of the Vault, which may not know the secret.
const AFTER_COPY: Duration = Duration::from_secs(60);

/// The pause if a standby may have refused the secret. It knows a new one after 2.5 s at most.
const AFTER_STANDBY: Duration = Duration::from_secs(3);

/// Identifies credentials. `None` if they cannot be read.
pub(super) type Digest = Option<[u8; 32]>;

/// A successful login. With a token from the configuration or a file, a lookup takes its place.
pub(super) struct Login {
    pub(super) token: Token,
    pub(super) began: Instant,
    pub(super) digest: Digest,
    /// The name of the role that Vault has chosen.
    pub(super) role: Option<String>,
}

// === impl Tokens: logins ===

impl Tokens {
    /// Keeps a token until the task is dropped.
    pub(in crate::vault) async fn keep(self: Arc<Self>) {
        future::join(self.replace_each(), self.renew_each()).await;
    }

    async fn replace_each(&self) {
        let is_file = matches!(self.auth(), AuthSettings::Token(SecretSource::File(_)));
        let mut short_lives = 0;
        let mut login = self.log_in_until_accepted().await;
        loop {
            self.accept(&login, short_lives);

            // Keep the token until it ends or is rejected, or until there is a better one.
            tokio::select! {
                biased;
                _ = self.until(TokenState::needs_login) => {}
                () = self.changed(login.digest), if is_file => {}
                better = self.watch_login(&login) => {
                    (login, short_lives) = (better, 0);
                    continue;
                }
            }

            // Somebody may have revoked two tokens, so the pause grows from the third one on.
            let is_rejected = !self.state.borrow().holds(&login.token);
            let is_short = is_rejected && login.token.is_fresh(SHORT_LIFE);
            short_lives = if is_short { short_lives + 1 } else { 0 };
            self.state.send_modify(|now| now.short_lives = short_lives);
            let spacing = backoff(SPACING, short_lives.saturating_sub(1), LONGEST_SPACING);
            sleep_until(login.began + jitter::around(spacing)).await;

            login = self.log_in_until_accepted().await;
        }
    }

    /// Repeats a failed login after a pause, or as soon as the credentials change.
    async fn log_in_until_accepted(&self) -> Login {
        let (mut failures, mut wrong) = (0, None);
        loop {
            let began = Instant::now();
            let (credentials, digest) = self.credentials().await;
            let error = match self.log_in(credentials, digest).await {
                Ok(login) => return login,
                Err(error) => error,
            };

            failures += 1;
            let pause = match error {
                AuthError::WrongSecret { is_certain, .. } => {
                    let is_repeated = std::mem::replace(&mut wrong, digest) == digest;
                    jitter::around(match is_certain || is_repeated {
                        false => AFTER_STANDBY,
                        true if self.endpoints.has_copy() => AFTER_COPY,
                        true => AFTER_WRONG_SECRET,
                    })
                }
                _ => jitter::half(backoff(SPACING, failures, LONGEST_PAUSE)),
            };
            // The pause counts from the start of the login, which may have waited for an endpoint.
            let next = (began + pause).max(Instant::now() + jitter::half(SPACING));
            let is_refused = !matches!(error, AuthError::Unavailable(_));
            let login_error = Some((error.to_string(), is_refused.then_some(next)));
            self.state.send_modify(|now| now.login_error = login_error);

            let is_due = async {
                sleep_until(next).await;
                // A refused login is not repeated while renewals keep the old token alive.
                if is_refused && matches!(self.auth(), AuthSettings::Login(_)) {
                    self.until(TokenState::needs_login).await;
                }
            };
            tokio::select! {
                () = is_due => {}
                () = self.changed(digest) => {}
            }
        }
    }

    /// Logs in once.
    pub(super) async fn log_in(
        &self,
        credentials: Result<Credentials, AuthError>,
        digest: Digest,
    ) -> Result<Login, AuthError> {
        let began = Instant::now();
        let result = match credentials {
            Ok(Credentials::Token(token)) => self.take(token).await.map(|token| (token, None)),
            Ok(Credentials::Login { path, body }) => {
                self.client.log_in(&path, body).await.map(|(value, lease, role)| {
                    let (lease, issued) = (Some(lease), Some(Instant::now()));
                    (Token { value, lease, issued, is_accepted: true }, role)
                })
            }
            Err(error) => Err(error),
        };
        let outcome = match &result {
            Ok(_) => "ok",
            Err(AuthError::Unavailable(_)) => "unavailable",
            Err(_) => "refused",
        };
        let method = KeyValue::new("method", self.auth().as_str());
        metrics::add(Metric::Logins, 1, &[self.label(), method, KeyValue::new("result", outcome)]);
        result.map(|(token, role)| Login { token, began, digest, role })
    }

    /// Asks Vault whether it accepts a token from the configuration or a file.
    async fn take(&self, value: SecretString) -> Result<Token, AuthError> {
        let token = Token { value: Arc::new(value), lease: None, issued: None, is_accepted: false };
        let found = self.client.look_up(&token.value).await;
        let present = self.state.borrow().token.clone();
        match (&found, present) {
            (Err(AuthError::DeadToken(_)), Some(present)) if is_same(&present, &token) => {
                self.drop_token(&present);
            }
            // Vault could not check the token. Calls may try it anyway.
            (Err(AuthError::Unavailable(_)), None) => {
                self.state.send_modify(|now| now.token = Some(token.clone()));
            }
            _ => {}
        }
        found.map(|lease| Token { lease, is_accepted: true, ..token })
    }

    /// Gives a new token to the calls.
    fn accept(&self, login: &Login, short_lives: u32) {
        let token = &login.token;
        let uses = token.lease.and_then(Lease::limited_uses);
        let mut state = TokenState {
            token: Some(token.clone()),
            use_limit: uses.map(|uses| auth::use_limit(self.auth(), uses)),
            role: login.role.clone(),
            short_lives,
            ..TokenState::default()
        };
        self.learn(&mut state, token.lease);
        let before = self.state.send_replace(state).token;
        let is_new = before.is_none_or(|before| !before.is_accepted || !is_same(&before, token));
        if let Some(Lease { ttl, renewable, .. }) = token.lease.filter(|_| is_new) {
            let (cluster, method) = (&self.endpoints.cluster, self.auth().as_str());
            let ttl = ttl.map_or_else(|| "unlimited".to_owned(), |ttl| rounded(ttl).to_string());
            info!(%cluster, method, ttl, renewable, "Vault has accepted the token.");
        }
    }

    pub(super) async fn credentials(&self) -> (Result<Credentials, AuthError>, Digest) {
        let credentials = auth::credentials(self.auth()).await;
        let digest = credentials.as_ref().ok().map(Credentials::digest);
        (credentials, digest)
    }

    /// Waits until the credentials differ from those with this `digest`.
    async fn changed(&self, digest: Digest) {
        loop {
            sleep(FILE_INTERVAL).await;
            if self.credentials().await.1 != digest {
                return;
            }
        }
    }
}

// === impl Tokens: renewals ===

impl Tokens {
    async fn renew_each(&self) {
        loop {
            let now = self.until(|now| now.token.as_ref().is_some_and(|it| it.is_accepted)).await;
            let Some(token) = now.token else { continue };
            tokio::select! {
                biased;
                _ = self.until(|now| !now.holds(&token)) => {}
                () = async { self.renew(&token).await; future::pending().await } => {}
            }
        }
    }

    /// Renews `token` after two thirds of its TTL, again and again. Asks for a login when this is no
    /// longer possible, when Vault refuses a renewal, or when one fails after five sixths of the TTL.
    async fn renew(&self, token: &Token) -> Option<()> {
        let mut lease = token.lease?;
        let mut pause = (lease.ttl? * 2 / 3).saturating_sub(lease.learnt.elapsed());
        loop {
            sleep(jitter::around(pause).max(SPACING)).await;
            if !lease.renewable || !self.state.borrow().has_token() {
                self.state.send_modify(|now| now.is_ending = true);
                return None;
            }
            match self.client.renew(&token.value, lease).await {
                Ok(renewed) => {
                    debug!(cluster = %self.endpoints.cluster, "Renewed the token.");
                    self.state.send_modify(|now| self.learn(now, Some(renewed)));
                    (lease, pause) = (renewed, renewed.remaining()? * 2 / 3);
                }
                Err(error) => {
                    let is_rejected = error.kind == CallErrorKind::TokenRejected;
                    if is_rejected || error.forbidden().is_some() {
                        self.check(token).await;
                    }
                    let left = lease.remaining()?;
                    let is_refused = matches!(error.kind, CallErrorKind::Refused { .. });
                    let is_ending = is_rejected || is_refused || left <= lease.ttl? / 6;
                    self.state.send_modify(|now| {
                        now.renewal_error = Some(format!("renewal failed: {error}"));
                        now.is_ending |= is_ending && !self.is_fixed();
                    });
                    pause = (left / 10).min(LONGEST_SPACING); // even a refusal may be temporary
                }
            }
        }
    }

    /// Records the lease of a new or renewed token.
    fn learn(&self, state: &mut TokenState, lease: Option<Lease>) {
        (state.is_ending, state.renewal_error) = (false, None);
        state.token.iter_mut().for_each(|token| token.lease = lease);
        let Some(Lease { ttl, renewable, mut original_ttl, .. }) = lease else {
            let why = "nobody renews the token, because it may not look itself up; allow read on \
                       auth/token/lookup-self";
            state.next_login = NextLogin::Fails(why.to_owned());
            return metrics::set(Metric::TokenTtl, 0.0, &[self.label()]);
        };
        if let Some(ttl) = ttl {
            if !renewable && self.is_fixed() {
                state.next_login = NextLogin::Fails(format!(
                    "the configured token cannot be renewed, and expires at {}; put another into the \
                     configuration and reload, or use AppRole",
                    node_timestamp_after(ttl)
                ));
            } else if !renewable && matches!(self.auth(), AuthSettings::Login(_)) {
                // An alert fires when little of this TTL is left. But a login will replace the token.
                original_ttl = ttl;
            }
            #[allow(clippy::cast_precision_loss)] // exact for millions of years
            metrics::set(Metric::TokenExpiry, node_time().plus(ttl).0 as f64, &[self.label()]);
        }
        metrics::set(Metric::TokenTtl, original_ttl.as_secs_f64(), &[self.label()]);
    }

    pub(super) fn auth(&self) -> &AuthSettings {
        &self.client.settings.auth
    }

    /// Whether the token is written in the configuration, so that no other one can follow it.
    fn is_fixed(&self) -> bool {
        matches!(self.auth(), AuthSettings::Token(SecretSource::Inline(_)))
    }

    fn label(&self) -> KeyValue {
        KeyValue::new("cluster", self.endpoints.cluster.as_str().to_owned())
    }
}

fn is_same(one: &Token, other: &Token) -> bool {
    one.value.expose_secret() == other.value.expose_secret()
}
