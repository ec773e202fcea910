//! Middleware that adds the Vault token to each call, and recovers if Vault rejects the token.
//!
//! [`retry`] decides when a call is repeated. Logins and renewals run in the background; see
//! [`token`](super::token).

mod retry;

use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use tower::{Service, ServiceExt as _};

use super::token::{Token, TokenManager};
use super::{Call, CallError, Response};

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
        Box::pin(self.clone().send_with_retries(call))
    }
}

impl<S> Authentication<S>
where
    S: Service<Call, Response = Response, Error = CallError> + Clone,
{
    pub(super) fn new(inner: S, tokens: Arc<TokenManager>) -> Self {
        Self { inner, tokens }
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
}

#[cfg(test)]
mod tests;
