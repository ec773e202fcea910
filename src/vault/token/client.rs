//! Sends the requests that manage tokens: login, lookup, renewal and revocation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use secrecy::SecretString;
use serde_json::Value;
use tower::ServiceExt as _;

use super::Lease;
use crate::config::settings::ClusterSettings;
use crate::telemetry::traces;
use crate::vault::auth_method::AuthError;
use crate::vault::pace::ClusterPace;
use crate::vault::{
    Call, CallError, CallErrorKind, ClusterService, EndpointName, RequiredNode, Response,
    VaultRefusal, Verb,
};

/// The usual timeout of a login, lookup or renewal. See [`pace`](crate::vault::pace).
const TIMEOUT: Duration = Duration::from_secs(10);

/// The usual timeout of a revocation, a secret ID lookup or a policy check.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The path at which a token looks itself up.
pub const LOOKUP_SELF: &str = "/v1/auth/token/lookup-self";

/// The secret string of a Vault token.
type TokenValue = Arc<SecretString>;

/// A client for Vault's auth API. Each method takes the token to use, if it needs one.
#[derive(Clone)]
pub(in crate::vault) struct Client {
    pub(super) settings: Arc<ClusterSettings>,
    /// Sends a request to the Vault cluster with failover, but without adding a token.
    pub(super) failover: ClusterService,
    pub(super) pace: Arc<ClusterPace>,
}

/// Vault's response to a successful login.
pub(super) struct IssuedToken {
    pub(super) value: TokenValue,
    pub(super) lease: Lease,
    /// The name of the role that Vault chose.
    pub(super) role: Option<String>,
    pub(super) endpoint: EndpointName,
}

/// Returns the role name from a token's metadata. The name of the field differs between auth
/// methods.
pub fn role_name(metadata: &Value) -> Option<String> {
    let fields = ["role_name", "role", "cert_name"];
    fields.iter().find_map(|field| metadata[field].as_str()).map(str::to_owned)
}

// === impl Client ===

impl Client {
    pub(super) async fn log_in(&self, path: &str, body: Bytes) -> Result<IssuedToken, AuthError> {
        let response = self
            .send(self.build_call(Verb::Login, path, Some(body.clone()), None))
            .await
            .map_err(|error| AuthError::from_login_error(&self.settings.auth, &body, error))?;

        let auth = &response.body["auth"];
        let token = auth["client_token"].as_str().filter(|token| !token.is_empty());
        let (Some(token), Some(mut lease)) = (token, Lease::parse(auth)) else {
            return Err(AuthError::Other(format!(
                "{} responded to the login without a token; if Vault requires MFA for this login, \
                 exempt the auth mount",
                response.endpoint
            )));
        };

        let token = Arc::new(SecretString::from(token));
        // Vault before 1.10 reports the number of uses only in a lookup, so look up the new token.
        if lease.uses.is_none()
            && let Ok(Some(looked_up)) = self.look_up_token(&token).await
        {
            lease.uses = looked_up.uses;
        }
        let role = role_name(&auth["metadata"]);
        Ok(IssuedToken { value: token, lease, role, endpoint: response.endpoint })
    }

    /// Looks up a token. Returns `None` if the token is valid, but is not allowed to look itself
    /// up.
    pub(super) async fn look_up_token(
        &self,
        token: &TokenValue,
    ) -> Result<Option<Lease>, AuthError> {
        let error = match self.send(self.lookup_request(token)).await {
            Ok(response) => return Ok(Lease::parse(&response.body["data"])),
            Err(error) => error,
        };
        if let Some(invalid) = AuthError::invalid_token(&self.settings.auth, &error) {
            return Err(invalid);
        }
        match error.kind {
            CallErrorKind::Refused { refusal: VaultRefusal::PolicyDenied, .. } => Ok(None),
            _ => Err(AuthError::Unavailable(error)),
        }
    }

    /// Builds the request with which `token` looks itself up.
    pub(in crate::vault) fn lookup_request(&self, token: &TokenValue) -> Call {
        self.build_call(Verb::LookupSelf, LOOKUP_SELF, None, Some(token))
    }

    /// Renews a token. If the token is near its maximum TTL, the returned lease is marked as not
    /// renewable, so that the token gets replaced.
    pub(super) async fn renew(&self, token: &TokenValue, lease: Lease) -> Result<Lease, CallError> {
        let body = format!("{{\"increment\":{}}}", lease.original_ttl.as_secs()).into();
        let path = "/v1/auth/token/renew-self";
        let request = self.send(self.build_call(Verb::RenewSelf, path, Some(body), Some(token)));
        let response = traces::traced(traces::work_span("renew token"), request).await?;

        let unchanged = Lease { renewable: false, ..lease };
        let renewed = Lease::parse(&response.body["auth"]).unwrap_or(unchanged);
        // A slightly shorter TTL is normal: Vault rounds down, and some time has passed.
        let is_capped = renewed.ttl.is_some_and(|ttl| ttl < lease.original_ttl * 9 / 10);
        let renewable = renewed.renewable && !is_capped;
        Ok(Lease { renewable, original_ttl: lease.original_ttl, ..renewed })
    }

    /// Revokes a token. Errors are ignored, because the token will expire anyway.
    pub(in crate::vault) async fn revoke(self, token: TokenValue) {
        let path = "/v1/auth/token/revoke-self";
        let call = self.build_call(Verb::RevokeSelf, path, Some("{}".into()), Some(&token));
        let _ = self.send(call).await;
    }

    /// Looks up the secret ID in `body`, the body of a login request. The lookup goes to the active
    /// node, because a new secret ID may not have replicated to the standbys yet.
    pub(super) async fn look_up_secret_id(
        &self,
        path: &str,
        body: Bytes,
        token: &TokenValue,
    ) -> Result<Response, CallError> {
        let call = self.build_call(Verb::LookupSecretId, path, Some(body), Some(token));
        let request = self.send(Call { node: RequiredNode::Active, ..call });
        traces::traced(traces::work_span("look up secret ID"), request).await
    }

    /// Whether the policies of `token` allow `call`, or `None` if Vault gave no clear response.
    /// `call` has no payload, so Vault may reject it as invalid. Vault checks the policies first,
    /// so that rejection also counts as allowed.
    pub(super) async fn is_allowed(&self, token: &TokenValue, call: &Call) -> Option<bool> {
        let token = Some(Arc::clone(token));
        let deadline = self.pace.deadline(SHORT_TIMEOUT);
        match self.send(Call { token, deadline, ..call.clone() }).await {
            Err(error) if error.is_denial() => Some(false),
            Ok(_) | Err(CallError { kind: CallErrorKind::Refused { .. }, .. }) => Some(true),
            Err(_) => None,
        }
    }

    fn build_call(
        &self,
        verb: Verb,
        path: &str,
        body: Option<Bytes>,
        token: Option<&TokenValue>,
    ) -> Call {
        let deadline = match verb {
            Verb::RevokeSelf | Verb::LookupSecretId => self.pace.deadline(SHORT_TIMEOUT),
            _ => self.pace.deadline(TIMEOUT),
        };
        let namespace = self.settings.auth_namespace.clone();
        Call { namespace, body, token: token.cloned(), ..Call::new(verb, path, deadline) }
    }

    async fn send(&self, call: Call) -> Result<Response, CallError> {
        self.failover.clone().oneshot(call).await
    }
}
