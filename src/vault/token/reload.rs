//! Logs in again during a reload, if a credential file has changed since the last login.
//!
//! Only the token is replaced. The Vault client and the keys that use it stay as they are, so a
//! credential can also be replaced while Vault lacks a key version. A token that is kept does not
//! fail the reload, because the operator may need to change other settings during an outage.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use tracing::info;

use super::login::Login;
use super::{NextLogin, Token, TokenManager};
use crate::clock::Deadline;
use crate::vault::Call;
use crate::vault::auth_method::AuthError;

/// The delay before a request is repeated with a token that may not have reached the standbys.
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Why a reload kept the current token although the credentials have changed.
#[derive(Debug, thiserror::Error)]
enum SwitchError {
    #[error(transparent)]
    Login(#[from] AuthError),
    #[error("the new token is not allowed to use {0}")]
    Denied(String),
    #[error("Vault did not confirm that the new token can use {0}")]
    Unconfirmed(String),
    #[error("Vault did not respond within reloadTimeout")]
    Timeout,
}

// === impl TokenManager ===

impl TokenManager {
    /// See [`Cluster::reload_credentials`](crate::vault::Cluster::reload_credentials).
    pub(in crate::vault) async fn reload(&self, requests: &[Call], deadline: Deadline) {
        self.state.send_modify(|state| {
            state.reload_failure = None;
            // Make calls wait for the login that follows, instead of failing immediately.
            if let Some(failure) = &mut state.login_failure {
                failure.retry_at = failure.retry_at.map(|_| Instant::now());
            }
        });
        self.reloads.send_replace(());

        let (_, digest) = self.credentials().await;
        self.forget_other_credentials(digest);
        let state = self.state.borrow().clone();
        let Some(current) = &state.login else { return };
        // The login loop replaces a token that is ending, and a token that comes from a file.
        if digest == current.digest || state.needs_login() || current.token.issued_at.is_none() {
            return;
        }

        let result = timeout_at(deadline.instant(), self.switch(current, requests)).await;
        if let Err(error) = result.unwrap_or(Err(SwitchError::Timeout)) {
            let message = format!(
                "the credential files have changed, but the reload kept the previous token: \
                 {error}. The next login will use these files, so correct the cause or restore \
                 them, and reload again"
            );
            self.state.send_modify(|state| {
                if state.is_current(&current.token) {
                    state.reload_failure = Some((digest, message));
                }
            });
        }
    }

    /// Replaces the token of `current` with one from the changed credentials. The previous token is
    /// left to expire, because calls in flight still use it.
    async fn switch(&self, current: &Login, requests: &[Call]) -> Result<(), SwitchError> {
        if self.must_preserve_secret_id(current).await {
            info!(
                cluster = %self.endpoints.cluster,
                "The new secret ID is left for the next login, because Vault has not confirmed \
                 that it has unlimited uses."
            );
            return Ok(());
        }
        self.revalidate(&current.token).await;
        if !self.state.borrow().is_current(&current.token) {
            return Ok(()); // there is no token to keep, so the login loop has taken over
        }

        let (credentials, digest) = self.credentials().await;
        let login = self.log_in(credentials, digest).await?;
        if let Err(error) = self.compare_access(&current.token, &login.token, requests).await {
            self.client.clone().revoke(login.token.value).await;
            return Err(error);
        }
        self.reload_login.send_replace(Some(login));
        self.wait_for(|state| !state.is_current(&current.token)).await;
        Ok(())
    }

    /// Whether only the secret ID has changed, and a login could use it up or would be rejected. A
    /// single-use secret ID is meant for the next start, and the token already has the same role.
    async fn must_preserve_secret_id(&self, current: &Login) -> bool {
        let (credentials, digest) = self.credentials().await;
        if !current.has_role_id_of(digest) {
            return false;
        }
        let result = self.test_next_login(current, credentials, digest, &NextLogin::Unknown).await;
        result.and_then(|next_login| next_login.has_unlimited_uses()) != Some(true)
    }

    /// Checks that each of `requests` is either allowed for `new`, or denied for `old`.
    async fn compare_access(
        &self,
        old: &Token,
        new: &Token,
        requests: &[Call],
    ) -> Result<(), SwitchError> {
        for request in requests {
            let error = match self.is_allowed(new, request).await {
                Some(true) => continue,
                Some(false) => SwitchError::Denied(request.path.clone()),
                None => SwitchError::Unconfirmed(request.path.clone()),
            };
            if self.is_allowed(old, request).await != Some(false) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Whether the policies of `token` allow `request`, or `None` if Vault gave no clear response.
    /// Allows a new token the time to replicate to the standbys.
    pub(in crate::vault) async fn is_allowed(&self, token: &Token, request: &Call) -> Option<bool> {
        loop {
            let is_allowed = self.client.is_allowed(&token.value, request).await;
            if is_allowed == Some(true) || !token.is_new() {
                return is_allowed;
            }
            sleep(REPLICATION_POLL_INTERVAL).await;
        }
    }
}
