//! Middleware that adds the Vault token to each call, and recovers if Vault rejects the token.
//!
//! A call can fail with a token error in three situations:
//!
//! - The token is new, and has not been replicated to a standby yet. The call is retried with
//!   exponential backoff.
//! - The token has expired or was revoked. The daemon logs in once, and all waiting calls are
//!   retried with the new token.
//! - The request gets a 403, but a lookup shows that the token is still valid. For example, a proxy
//!   in front of Vault may block only the Transit paths. The token is kept, and the call is retried
//!   once before it fails.
//!
//! If Vault reports a policy denial, the token is not in doubt, so this layer does not retry the
//! call. Logins and renewals run in the background; see [`token`](super::token).

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout_at};
use tower::{Service, ServiceExt as _};

use super::token::{Token, TokenManager};
use super::{Call, CallError, CallErrorKind, Response};
use crate::clock::{Deadline, backoff};

/// The initial backoff after Vault has rejected a new token. We measured that a token reaches the
/// standbys within 130 ms, or within 2.5 s if a standby has just restarted.
const NEW_TOKEN_BACKOFF: Duration = Duration::from_millis(50);

/// The maximum number of times that a call is retried while its token is new.
const MAX_NEW_TOKEN_RETRIES: u32 = 5;

/// Authenticates the calls to `S`. If there is no token yet, a call waits for one until its
/// deadline.
#[derive(Clone)]
pub(super) struct Authentication<S> {
    inner: S,
    tokens: Arc<TokenManager>,
}

impl<S> Service<Call> for Authentication<S>
where
    S: Service<Call, Response = Response, Error = CallError> + Clone + Send + Sync + 'static,
    S::Future: Send,
{
    type Response = Response;
    type Error = CallError;
    type Future = BoxFuture<'static, Result<Response, CallError>>;

    /// Always ready: each call clones the inner service, and waits for that clone to become ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, call: Call) -> Self::Future {
        Box::pin(self.clone().send(call))
    }
}

impl<S> Authentication<S>
where
    S: Service<Call, Response = Response, Error = CallError> + Clone,
{
    pub(super) fn new(inner: S, tokens: Arc<TokenManager>) -> Self {
        Self { inner, tokens }
    }

    async fn send(self, call: Call) -> Result<Response, CallError> {
        let deadline = call.deadline;
        let mut new_token_retries = 0;
        let mut has_revalidated = false;
        loop {
            let token = self.tokens.get(deadline).await?;
            let error = match self.send_with(&token, &call).await {
                Ok(response) => return Ok(response),
                Err(error) if is_token_suspect(&error) => error,
                Err(error) => return Err(error),
            };

            if token.is_new() && new_token_retries < MAX_NEW_TOKEN_RETRIES {
                new_token_retries += 1;
                let delay = backoff(NEW_TOKEN_BACKOFF, new_token_retries, Duration::MAX);
                if deadline.remaining() <= delay {
                    return Err(error);
                }
                sleep(delay).await;
                continue;
            }

            if has_revalidated || !self.revalidate(token, deadline).await {
                return Err(self.explain_rejection(error));
            }
            has_revalidated = true;
        }
    }

    /// Sends `call` once with `token`, and reports the outcome to the [`TokenManager`].
    async fn send_with(&self, token: &Token, call: &Call) -> Result<Response, CallError> {
        let request = Call { token: Some(Arc::clone(&token.value)), ..call.clone() };
        let result = self.inner.clone().oneshot(request).await;
        match &result {
            Ok(_) => self.tokens.record_success(),
            Err(error) if error.is_denial() && call.verb.is_served_by_any_node() => {
                self.remember_denied(call);
            }
            Err(_) => {}
        }
        result
    }

    /// Keeps a denied Transit request, without its payload, which may be sensitive. A background
    /// task replays the request to find out whether a token from a new login has the missing
    /// permission.
    fn remember_denied(&self, call: &Call) {
        let body = call.body.as_ref().map(|_| "{}".into());
        self.tokens.denied_request.store(Some(Arc::new(Call { body, ..call.clone() })));
    }

    /// Looks up a rejected token. An invalid token is discarded, and that triggers a login. Returns
    /// `false` if the deadline expires first.
    async fn revalidate(&self, token: Token, deadline: Deadline) -> bool {
        // Other calls may be waiting for the same lookup, so spawn it as a task that outlives this
        // call.
        let tokens = Arc::clone(&self.tokens);
        let lookup = tokio::spawn(async move { tokens.revalidate(&token).await });
        timeout_at(deadline.instant(), lookup).await.is_ok()
    }

    /// If the token has a use limit, reports that limit as the likely cause of `error`.
    fn explain_rejection(&self, error: CallError) -> CallError {
        let warning = self.tokens.state.borrow().use_limit_warning.clone();
        match warning {
            Some(warning) => CallError { kind: CallErrorKind::NoToken(warning), ..error },
            None => error,
        }
    }
}

/// Whether the token may have caused `error`. A 403 from a proxy counts, because the proxy may have
/// replaced Vault's response to an invalid token.
fn is_token_suspect(error: &CallError) -> bool {
    error.kind == CallErrorKind::TokenRejected || error.first_ambiguous_403().is_some()
}

#[cfg(test)]
mod tests;
