//! The token lifecycle: log in, renew the token for as long as possible, and then replace it.
//!
//! Start reading at [`TokenManager::login_loop`], which decides when to log in.
//! [`TokenManager::renewal_loop`] runs concurrently, so the old token is still renewed while logins
//! fail. The two loops communicate only through the published [`TokenState`].

use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use opentelemetry::KeyValue;
use secrecy::{ExposeSecret as _, SecretString};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info};

use super::{
    Lease, LoginFailure, MIN_INTERVAL, NextLogin, SHORT_LIFETIME, Token, TokenManager, TokenState,
};
use crate::clock::{backoff, jitter, node_time, node_timestamp_after};
use crate::config::settings::{AuthSettings, SecretSource};
use crate::telemetry::logs::human_duration;
use crate::telemetry::metrics::{self, Metric};
use crate::vault::CallErrorKind;
use crate::vault::auth_method::{self, AuthError, Credentials, Fingerprint};

/// How often credential files are polled for changes.
pub(super) const FILE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum backoff after a failed login, unless the secret ID or password was wrong.
const MAX_LOGIN_BACKOFF: Duration = Duration::from_secs(5);

/// The maximum delay between failed renewals, and between logins whose tokens Vault rejects within
/// [`SHORT_LIFETIME`] ("short-lived" tokens).
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The delay after a login with a wrong secret (secret ID or password). It is long to avoid a
/// lockout: after five such logins within 15 minutes, Vault locks the role for every control plane
/// node that uses it.
pub(super) const WRONG_SECRET_DELAY: Duration = Duration::from_secs(1_200);

/// The delay after a wrong secret if the `addr` setting includes a clone of the Vault cluster, such
/// as one restored from a snapshot. It is shorter, because the secret may be valid, and missing
/// only from the clone.
const WRONG_SECRET_DELAY_WITH_CLONE: Duration = Duration::from_secs(60);

/// The delay after a wrong secret if the response may have come from a standby. It is short,
/// because the secret may just be new, and a new secret replicates to the standbys within 2.5 s.
const WRONG_SECRET_DELAY_ON_STANDBY: Duration = Duration::from_secs(3);

/// A hash of the credentials, used to detect changes. `None` if they cannot be read.
pub(super) type Digest = Option<Fingerprint>;

/// A successful login. For a token from the configuration or a file, a successful lookup counts as
/// the login.
#[derive(Clone, Debug)]
pub(super) struct Login {
    pub(super) token: Token,
    pub(super) started_at: Instant,
    pub(super) digest: Digest,
    /// The name of the role that Vault chose.
    pub(super) role: Option<String>,
}

// === impl Login ===

impl Login {
    /// Whether the credentials with `digest` have the role ID that this login used.
    pub(super) fn has_role_id_of(&self, digest: Digest) -> bool {
        self.digest.zip(digest).is_some_and(|(used, other)| used.role_id == other.role_id)
    }
}

// === impl TokenManager: logins ===

impl TokenManager {
    /// Obtains a token and keeps it valid. Runs until the task is dropped.
    pub(in crate::vault) async fn maintain(self: Arc<Self>) {
        future::join(self.login_loop(), self.renewal_loop()).await;
    }

    /// Logs in, and logs in again whenever the token has to be replaced.
    async fn login_loop(&self) {
        let is_token_file = matches!(self.auth(), AuthSettings::Token(SecretSource::File(_)));
        let mut short_lived_tokens = 0;
        let mut login = self.log_in_until_accepted().await;
        loop {
            let mut reload_login = self.reload_login.subscribe();
            self.publish(&login, short_lived_tokens);

            // Keep the token until it is about to expire or is rejected, or until a replacement
            // comes from a changed token file, a reload or an early login (see `next_login`).
            tokio::select! {
                biased;
                _ = reload_login.changed() => {
                    login = reload_login.borrow().clone().unwrap_or(login);
                    short_lived_tokens = 0;
                    continue;
                }
                _ = self.wait_for(TokenState::needs_login) => {}
                () = self.credentials_changed(login.digest), if is_token_file => {}
                early_login = self.watch_next_login(&login) => {
                    login = early_login;
                    short_lived_tokens = 0;
                    continue;
                }
            }

            let was_rejected = !self.state.borrow().is_current(&login.token);
            let was_short_lived = was_rejected && login.token.is_recently_issued(SHORT_LIFETIME);
            short_lived_tokens = if was_short_lived { short_lived_tokens + 1 } else { 0 };
            self.state.send_modify(|state| {
                state.short_lived_tokens = short_lived_tokens;
                state.credential_name = None;
            });

            // The operator might revoke two tokens in a row, so the backoff starts at the third.
            let failures = short_lived_tokens.saturating_sub(1);
            let delay = backoff(MIN_INTERVAL, failures, MAX_RETRY_DELAY);
            sleep_until(login.started_at + jitter::around(delay)).await;

            login = self.log_in_until_accepted().await;
        }
    }

    /// Logs in. Retries a failed login after a delay, after a reload, or when the credentials change.
    async fn log_in_until_accepted(&self) -> Login {
        let mut failures = 0;
        let mut last_wrong_secret = None;
        loop {
            let mut reloads = self.reloads.subscribe();
            let started_at = Instant::now();
            let (credentials, digest) = self.credentials().await;
            let error = match self.log_in(credentials, digest).await {
                Ok(login) => return login,
                Err(error) => error,
            };

            failures += 1;
            let delay = match error {
                AuthError::WrongSecret { is_confirmed, .. } => {
                    let is_repeated = last_wrong_secret == digest;
                    last_wrong_secret = digest;
                    jitter::around(self.wrong_secret_delay(is_confirmed || is_repeated))
                }
                _ => jitter::half_to_full(backoff(MIN_INTERVAL, failures, MAX_LOGIN_BACKOFF)),
            };
            // Count the delay from the start of the login, because the login may already have spent
            // time waiting for an endpoint.
            let retry_at =
                (started_at + delay).max(Instant::now() + jitter::half_to_full(MIN_INTERVAL));
            let was_rejected = !matches!(error, AuthError::Unavailable(_));
            let failure = LoginFailure {
                message: error.to_string(),
                retry_at: was_rejected.then_some(retry_at),
            };
            self.state.send_modify(|state| state.login_failure = Some(failure));

            let retry_is_due = async {
                sleep_until(retry_at).await;
                // A rejected login is not retried while renewals keep the old token alive.
                if was_rejected && matches!(self.auth(), AuthSettings::Login(_)) {
                    self.wait_for(TokenState::needs_login).await;
                }
            };
            tokio::select! {
                biased;
                _ = reloads.changed() => sleep_until(started_at + MIN_INTERVAL).await,
                () = retry_is_due => {}
                () = self.credentials_changed(digest) => {}
            }
        }
    }

    /// Returns the delay after a login with a wrong secret. `is_confirmed` is false if a lagging
    /// standby could explain the rejection.
    fn wrong_secret_delay(&self, is_confirmed: bool) -> Duration {
        if !is_confirmed {
            WRONG_SECRET_DELAY_ON_STANDBY
        } else if self.endpoints.has_cloned_cluster() {
            WRONG_SECRET_DELAY_WITH_CLONE
        } else {
            WRONG_SECRET_DELAY
        }
    }

    /// Makes one login attempt, and counts it in the metrics.
    pub(super) async fn log_in(
        &self,
        credentials: Result<Credentials, AuthError>,
        digest: Digest,
    ) -> Result<Login, AuthError> {
        let started_at = Instant::now();
        let result = match credentials {
            Ok(Credentials::Token(token)) => {
                self.verify_configured_token(token).await.map(|token| (token, None))
            }
            Ok(Credentials::Login { path, body }) => {
                self.client.log_in(&path, body).await.map(|(value, lease, role)| {
                    let issued_at = Some(Instant::now());
                    (Token { value, lease: Some(lease), issued_at, is_accepted: true }, role)
                })
            }
            Err(error) => Err(error),
        };

        let outcome = match &result {
            Ok(_) => "ok",
            Err(AuthError::Unavailable(_)) => "unavailable",
            Err(_) => "refused",
        };
        let labels = [
            self.cluster_label(),
            KeyValue::new("method", self.auth().as_str()),
            KeyValue::new("result", outcome),
        ];
        metrics::add(Metric::Logins, 1, &labels);

        result.map(|(token, role)| Login { token, started_at, digest, role })
    }

    /// Checks that Vault accepts a token from the configuration or a file.
    async fn verify_configured_token(&self, value: SecretString) -> Result<Token, AuthError> {
        let token =
            Token { value: Arc::new(value), lease: None, issued_at: None, is_accepted: false };
        let lookup = self.client.look_up_token(&token.value).await;
        let current = self.state.borrow().token.clone();
        match (&lookup, current) {
            (Err(AuthError::InvalidToken(_)), Some(current)) if is_same_token(&current, &token) => {
                self.discard(&current);
            }
            // Vault could not verify the token, but calls may try it anyway.
            (Err(AuthError::Unavailable(_)), None) => {
                self.state.send_modify(|state| state.token = Some(token.clone()));
            }
            _ => {}
        }
        lookup.map(|lease| Token { lease, is_accepted: true, ..token })
    }

    /// Makes the token of `login` available to calls.
    fn publish(&self, login: &Login, short_lived_tokens: u32) {
        let token = &login.token;
        let uses = token.lease.and_then(Lease::limited_uses);
        let mut state = TokenState {
            token: Some(token.clone()),
            login: Some(login.clone()),
            use_limit_warning: uses.map(|uses| auth_method::use_limit_warning(self.auth(), uses)),
            role: login.role.clone(),
            short_lived_tokens,
            ..TokenState::default()
        };
        self.record_lease(&mut state, token.lease);
        let previous = self.state.send_replace(state).token;

        let is_newly_accepted = previous
            .is_none_or(|previous| !previous.is_accepted || !is_same_token(&previous, token));
        if is_newly_accepted && let Some(Lease { ttl, renewable, .. }) = token.lease {
            let cluster = &self.endpoints.cluster;
            let method = self.auth().as_str();
            let ttl =
                ttl.map_or_else(|| "unlimited".to_owned(), |ttl| human_duration(ttl).to_string());
            info!(%cluster, method, ttl, renewable, "Vault has accepted the token.");
        }
    }

    /// Reads the current credentials, and returns them with their digest.
    pub(super) async fn credentials(&self) -> (Result<Credentials, AuthError>, Digest) {
        let credentials = auth_method::credentials(self.auth()).await;
        let digest = credentials.as_ref().ok().map(Credentials::digest);
        (credentials, digest)
    }

    /// Waits until the credentials no longer match `digest`.
    async fn credentials_changed(&self, digest: Digest) {
        let mut reloads = self.reloads.subscribe();
        loop {
            let _ = timeout(FILE_POLL_INTERVAL, reloads.changed()).await;
            let (_, current_digest) = self.credentials().await;
            if current_digest != digest {
                return;
            }
        }
    }
}

// === impl TokenManager: renewals ===

impl TokenManager {
    /// Renews each accepted token until it is replaced or discarded.
    async fn renewal_loop(&self) {
        let has_accepted_token =
            |state: &TokenState| state.token.as_ref().is_some_and(|token| token.is_accepted);
        loop {
            let state = self.wait_for(has_accepted_token).await;
            let Some(token) = state.token else { continue };
            let renewals = async {
                self.keep_renewing(&token).await;
                future::pending().await
            };
            tokio::select! {
                biased;
                _ = self.wait_for(|state| !state.is_current(&token)) => {}
                () = renewals => {}
            }
        }
    }

    /// Renews `token` each time two thirds of its TTL have passed. Returns when there is nothing
    /// left to renew. The `Option` exists only so that `?` can end the loop.
    ///
    /// Triggers a login if the token is no longer renewable, or if Vault rejects a renewal. Also
    /// triggers a login if a renewal fails for any other reason after five sixths of the TTL.
    async fn keep_renewing(&self, token: &Token) -> Option<()> {
        let mut lease = token.lease?;
        let mut delay = (lease.ttl? * 2 / 3).saturating_sub(lease.received_at.elapsed());
        loop {
            sleep(jitter::around(delay).max(MIN_INTERVAL)).await;
            if !lease.renewable || !self.state.borrow().has_token() {
                self.state.send_modify(|state| state.needs_replacement = true);
                return None;
            }

            match self.client.renew(&token.value, lease).await {
                Ok(renewed) => {
                    debug!(cluster = %self.endpoints.cluster, "Renewed the token.");
                    self.state.send_modify(|state| self.record_lease(state, Some(renewed)));
                    lease = renewed;
                    delay = renewed.remaining()? * 2 / 3;
                }
                Err(error) => {
                    let is_token_rejected = error.kind == CallErrorKind::TokenRejected;
                    // An ambiguous 403 (no known Vault error message) may also mean that the token
                    // is invalid.
                    if is_token_rejected || error.first_ambiguous_403().is_some() {
                        self.revalidate(token).await;
                    }

                    let remaining = lease.remaining()?;
                    let is_refused = matches!(error.kind, CallErrorKind::Refused { .. });
                    let needs_replacement =
                        is_token_rejected || is_refused || remaining <= lease.ttl? / 6;
                    self.state.send_modify(|state| {
                        state.renewal_error = Some(format!("renewal failed: {error}"));
                        state.needs_replacement |= needs_replacement && !self.is_inline_token();
                    });
                    // Keep trying, because even a rejection may be temporary.
                    delay = (remaining / 10).min(MAX_RETRY_DELAY);
                }
            }
        }
    }

    /// Records the lease of a new or renewed token in `state` and in the metrics.
    fn record_lease(&self, state: &mut TokenState, lease: Option<Lease>) {
        state.needs_replacement = false;
        state.renewal_error = None;
        if let Some(token) = &mut state.token {
            token.lease = lease;
        }

        let labels = [self.cluster_label()];
        let Some(Lease { ttl, renewable, original_ttl, .. }) = lease else {
            let message = "the daemon does not renew the token, because the token is not allowed \
                           to look itself up; allow read on auth/token/lookup-self";
            state.next_login = NextLogin::Fails(message.to_owned());
            metrics::set(Metric::TokenTtl, 0.0, &labels);
            return;
        };

        let mut reported_ttl = original_ttl;
        if let Some(ttl) = ttl {
            if !renewable && self.is_inline_token() {
                state.next_login = NextLogin::Fails(format!(
                    "the configured token cannot be renewed, and expires at {}; set a new token in \
                     the configuration and reload, or use AppRole",
                    node_timestamp_after(ttl)
                ));
            } else if !renewable && matches!(self.auth(), AuthSettings::Login(_)) {
                // An alert fires when only a small fraction of the reported TTL remains. A login
                // will replace this token in time, so report the shorter TTL to avoid the alert.
                reported_ttl = ttl;
            }
            #[allow(clippy::cast_precision_loss)] // exact for millions of years
            metrics::set(Metric::TokenExpiry, node_time().plus(ttl).0 as f64, &labels);
        }
        metrics::set(Metric::TokenTtl, reported_ttl.as_secs_f64(), &labels);
    }

    pub(super) fn auth(&self) -> &AuthSettings {
        &self.client.settings.auth
    }

    /// Whether the token is written in the configuration itself, and therefore cannot be replaced
    /// without a reload.
    fn is_inline_token(&self) -> bool {
        matches!(self.auth(), AuthSettings::Token(SecretSource::Inline(_)))
    }

    fn cluster_label(&self) -> KeyValue {
        KeyValue::new("cluster", self.endpoints.cluster.as_str().to_owned())
    }
}

fn is_same_token(left: &Token, right: &Token) -> bool {
    left.value.expose_secret() == right.value.expose_secret()
}
