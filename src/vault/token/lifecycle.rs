//! The token lifecycle: log in, renew the token for as long as possible, and then replace it.
//!
//! Start reading at [`TokenManager::login_loop`], which decides when to log in.
//! [`TokenManager::renewal_loop`] runs concurrently, so the old token is still renewed while logins
//! fail. The two loops communicate only through the published [`TokenState`].

use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use tokio::time::{sleep, sleep_until};
use tracing::{debug, info};

use super::login::{Login, is_same_token};
use super::{Lease, MIN_INTERVAL, NextLogin, SHORT_LIFETIME, Token, TokenManager, TokenState};
use crate::clock::{backoff, jitter, node_time, node_timestamp_after};
use crate::config::settings::{AuthSettings, SecretSource};
use crate::text::human_duration;
use crate::vault::CallErrorKind;

/// The maximum delay between failed renewals, and between logins whose tokens Vault rejects within
/// [`SHORT_LIFETIME`] ("short-lived" tokens).
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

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
            if was_rejected && self.has_left_cluster_of(&login) {
                // The token is not at fault, and calls are waiting for the other cluster's token.
                login = self.log_in_until_accepted().await;
                continue;
            }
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

    /// Makes the token of `login` available to calls.
    fn publish(&self, login: &Login, short_lived_tokens: u32) {
        let token = &login.token;
        let mut state = TokenState {
            token: Some(token.clone()),
            login: Some(login.clone()),
            short_lived_tokens,
            token_count: self.state.borrow().token_count + 1,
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
}

// === impl TokenManager: renewals ===

impl TokenManager {
    /// Renews each token that has a lease, until it is replaced or discarded.
    async fn renewal_loop(&self) {
        loop {
            let state = self.wait_for(|state| state.token.is_some()).await;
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

    /// Records the lease of a new or renewed token in `state`.
    fn record_lease(&self, state: &mut TokenState, lease: Option<Lease>) {
        state.needs_replacement = false;
        state.renewal_error = None;
        if let Some(token) = &mut state.token {
            token.lease = lease;
        }

        let Some(Lease { ttl, renewable, original_ttl, received_at, .. }) = lease else {
            let message = "the daemon does not renew the token, because the token is not allowed \
                           to look itself up; allow read on auth/token/lookup-self";
            state.next_login = NextLogin::Fails(message.to_owned());
            state.reported_ttl = Some(Duration::ZERO);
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
        }
        // The lease of a kept login is not new. Only whole seconds count, as in `expires_at`.
        let lease_age = Duration::from_secs(received_at.elapsed().as_secs());
        let remaining = ttl.map(|ttl| ttl.saturating_sub(lease_age));
        state.expires_at = remaining.map(|remaining| node_time().plus(remaining));
        state.reported_ttl = Some(reported_ttl);
    }

    /// Whether the token is written in the configuration itself, and therefore cannot be replaced
    /// without a reload.
    fn is_inline_token(&self) -> bool {
        matches!(self.auth(), AuthSettings::Token(SecretSource::Inline(_)))
    }
}
