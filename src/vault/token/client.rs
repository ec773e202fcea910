//! Requests about tokens: login, lookup, renewal and revocation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use secrecy::SecretString;
use serde_json::Value;
use tower::ServiceExt as _;

use super::Lease;
use crate::clock::Deadline;
use crate::config::settings::ClusterSettings;
use crate::vault::auth::AuthError;
use crate::vault::{Answer, Call, CallError, CallErrorKind, Dispatch, Node, Refusal, Verb};

/// How long a login, lookup or renewal may take.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long a revocation or a test may take.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

pub const LOOKUP_SELF: &str = "/v1/auth/token/lookup-self";

type Secret = Arc<SecretString>;

#[derive(Clone)]
pub(in crate::vault) struct Client {
    pub(super) settings: Arc<ClusterSettings>,
    pub(super) dispatch: Dispatch,
}

/// The name of the role in the metadata of a token. Each auth method uses its own field.
pub fn role_name(metadata: &Value) -> Option<String> {
    let fields = ["role_name", "role", "cert_name"];
    fields.iter().find_map(|field| metadata[field].as_str()).map(str::to_owned)
}

// === impl Client ===

impl Client {
    /// Logs in. Returns the token, its lease, and the name of the role that Vault has chosen.
    pub(super) async fn log_in(
        &self,
        path: &str,
        body: Bytes,
    ) -> Result<(Secret, Lease, Option<String>), AuthError> {
        let answer = self.send(self.call(Verb::Login, path, Some(body), None)).await;
        let answer = answer.map_err(|error| AuthError::of_login(&self.settings.auth, error))?;
        let auth = &answer.body["auth"];
        let token = auth["client_token"].as_str().filter(|token| !token.is_empty());
        let (Some(token), Some(mut lease)) = (token, Lease::read(auth)) else {
            return Err(AuthError::Other(format!(
                "{} answered the login without a token; if Vault requires MFA for it, exempt the \
                 auth mount",
                answer.endpoint
            )));
        };
        let token = Arc::new(SecretString::from(token));
        // Vault before 1.10 reports the number of uses only in a lookup.
        if lease.uses.is_none()
            && let Ok(Some(found)) = self.look_up(&token).await
        {
            lease.uses = found.uses;
        }
        Ok((token, lease, role_name(&auth["metadata"])))
    }

    /// Asks Vault about a token. Returns `None` if the token is valid, but may not look itself up.
    pub(super) async fn look_up(&self, token: &Secret) -> Result<Option<Lease>, AuthError> {
        match self.send(self.lookup(token)).await {
            Ok(answer) => Ok(Lease::read(&answer.body["data"])),
            Err(error) => match error.kind {
                CallErrorKind::TokenRejected => Err(AuthError::dead_token(&self.settings.auth)),
                CallErrorKind::Refused { refusal: Refusal::PolicyDenied, .. } => Ok(None),
                _ => Err(AuthError::Unavailable(error)),
            },
        }
    }

    /// The request with which `token` looks itself up.
    pub(in crate::vault) fn lookup(&self, token: &Secret) -> Call {
        self.call(Verb::LookupSelf, LOOKUP_SELF, None, Some(token))
    }

    /// Renews a token. The new lease is not renewable if the token is near its maximum TTL.
    pub(super) async fn renew(&self, token: &Secret, lease: Lease) -> Result<Lease, CallError> {
        let body = format!("{{\"increment\":{}}}", lease.original_ttl.as_secs()).into();
        let path = "/v1/auth/token/renew-self";
        let answer = self.send(self.call(Verb::RenewSelf, path, Some(body), Some(token))).await?;
        let unchanged = Lease { renewable: false, ..lease };
        let renewed = Lease::read(&answer.body["auth"]).unwrap_or(unchanged);
        // A slightly shorter TTL is normal: Vault rounds down, and some time has passed.
        let is_capped = renewed.ttl.is_some_and(|ttl| ttl < lease.original_ttl * 9 / 10);
        let renewable = renewed.renewable && !is_capped;
        Ok(Lease { renewable, original_ttl: lease.original_ttl, ..renewed })
    }

    /// Revokes a token. If this fails, the token expires later.
    pub(in crate::vault) async fn revoke(self, token: Secret) {
        let path = "/v1/auth/token/revoke-self";
        let _ = self.send(self.call(Verb::Read, path, Some("{}".into()), Some(&token))).await;
    }

    /// Looks up the secret ID in the `body` of a login. A standby may not know a new one.
    pub(super) async fn look_up_secret_id(
        &self,
        path: &str,
        body: Bytes,
        token: &Secret,
    ) -> Result<Answer, CallError> {
        let call = self.call(Verb::Read, path, Some(body), Some(token));
        self.send(Call { node: Node::Active, ..call }).await
    }

    /// Whether the policies of `token` allow a request. Without its data, Vault then calls it invalid.
    pub(super) async fn allows(&self, token: &Secret, call: &Call) -> Option<bool> {
        let (token, deadline) = (Some(Arc::clone(token)), Deadline::after(SHORT_TIMEOUT));
        match self.send(Call { token, deadline, ..call.clone() }).await {
            Err(error) if error.is_denial() => Some(false),
            Ok(_) | Err(CallError { kind: CallErrorKind::Refused { .. }, .. }) => Some(true),
            Err(_) => None,
        }
    }

    fn call(&self, verb: Verb, path: &str, body: Option<Bytes>, token: Option<&Secret>) -> Call {
        let deadline = Deadline::after(if verb == Verb::Read { SHORT_TIMEOUT } else { TIMEOUT });
        let namespace = self.settings.auth_namespace.clone();
        Call { namespace, body, token: token.cloned(), ..Call::new(verb, path, deadline) }
    }

    async fn send(&self, call: Call) -> Result<Answer, CallError> {
        self.dispatch.clone().oneshot(call).await
    }
}
