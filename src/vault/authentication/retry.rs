//! Retries a call whose token Vault has rejected.
//!
//! A call can fail with a token error in four situations:
//!
//! - The calls have moved to another Vault cluster than the one that issued the token. The call is
//!   retried as soon as there is a token for the cluster that receives the calls.
//! - The token is new, and has not been replicated to a standby yet. The call is retried with
//!   exponential backoff.
//! - The token has expired or was revoked. The daemon logs in once, and all waiting calls are
//!   retried with the new token.
//! - The request gets a 403, but a lookup shows that the token is still valid. For example, a proxy
//!   in front of Vault may block only the Transit paths. The token is kept, and the call is retried
//!   once before it fails.
//!
//! If Vault reports a policy denial, the token is not in doubt, so this layer does not retry the
//! call.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout_at};
use tower::Service;
use tracing::Instrument as _;

use super::Authentication;
use crate::clock::{Deadline, backoff};
use crate::health::diagnosis::ProblemKind;
use crate::telemetry::traces;
use crate::vault::token::Token;
use crate::vault::{Call, CallError, CallErrorKind, Response};

/// The initial backoff after Vault has rejected a new token. A token reaches the standbys within
/// 130 ms, or within 2.5 s if a standby has just restarted.
const NEW_TOKEN_BACKOFF: Duration = Duration::from_millis(50);

/// The maximum number of times that a call is retried while its token is new.
const MAX_NEW_TOKEN_RETRIES: u32 = 5;

impl<S> Authentication<S>
where
    S: Service<Call, Response = Response, Error = CallError> + Clone,
{
    pub(super) async fn send_with_retries(self, call: Call) -> Result<Response, CallError> {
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

            if error.has_token_rejection() && self.tokens.is_from_other_cluster(&token) {
                self.tokens.discard(&token);
                continue;
            }
            if token.is_new() && new_token_retries < MAX_NEW_TOKEN_RETRIES {
                new_token_retries += 1;
                let delay = backoff(NEW_TOKEN_BACKOFF, new_token_retries, Duration::MAX);
                if deadline.remaining() <= delay {
                    return Err(error);
                }
                sleep(delay).await;
                continue;
            }

            if has_revalidated || !self.revalidate(token.clone(), deadline).await {
                return Err(self.explain_rejection(error));
            }
            // Another endpoint has rejected the request itself, so only a new token can help.
            let is_refused = matches!(error.kind, CallErrorKind::Refused { .. });
            if is_refused && self.tokens.state.borrow().is_current(&token) {
                return Err(error);
            }
            has_revalidated = true;
        }
    }

    /// Looks up a rejected token. An invalid token is discarded, and that triggers a login. Returns
    /// `false` if the deadline expires first.
    async fn revalidate(&self, token: Token, deadline: Deadline) -> bool {
        // Other calls may be waiting for the same lookup, so spawn it as a task that outlives this
        // call.
        let tokens = Arc::clone(&self.tokens);
        let span = traces::child_span("look up token");
        let lookup = tokio::spawn(async move { tokens.revalidate(&token).await }.instrument(span));
        timeout_at(deadline.instant(), lookup).await.is_ok()
    }

    /// If the token has a use limit, reports that limit as the likely cause of `error`.
    fn explain_rejection(&self, error: CallError) -> CallError {
        let warning = self.tokens.state.borrow().use_limit_warning(self.tokens.auth());
        match warning {
            Some(reason) => {
                let kind = CallErrorKind::NoToken { reason, cause: ProblemKind::LoginFails };
                CallError { kind, ..error }
            }
            None => error,
        }
    }
}

/// Whether the token may have caused `error`. A 403 from a proxy counts, because the proxy may have
/// replaced Vault's response to an invalid token.
fn is_token_suspect(error: &CallError) -> bool {
    error.has_token_rejection() || error.first_ambiguous_403().is_some()
}
