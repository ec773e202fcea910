//! Why a call to a Vault cluster failed.

use std::time::Duration;

use super::endpoint_name::EndpointName;
use super::role::Role;
use crate::config::settings::ClusterName;

/// The pause before a node without a leader is asked again.
pub(super) const ELECTION: Option<Duration> = Some(Duration::from_millis(250));

const VAULT_QUOTA: &str = "a rate limit quota in Vault rejects this node's requests; find it with \
    `vault list sys/quotas/rate-limit`, and raise it or stop the client that exhausts it";

const PROXY_LIMIT: &str =
    "a proxy in front of Vault limits the request rate; raise the limit in the proxy";

/// A call that no endpoint could answer.
#[derive(Debug, thiserror::Error)]
#[error("cluster {cluster}: {kind}{}", texts(attempts))]
pub struct CallError {
    pub cluster: ClusterName,
    pub kind: CallErrorKind,
    /// What each endpoint did, in chronological order.
    pub attempts: Vec<AttemptError>,
}

/// Why a call has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallErrorKind {
    #[error("no endpoint could serve the request")]
    Unavailable,
    #[error("no answer in time")]
    Deadline,
    /// Only the active node can decide, and it did not answer. For example, a standby that may be
    /// behind rejected the request.
    #[error(
        "not certain, because the active node has not confirmed it (if this persists, check that no \
         proxy blocks sys/health)"
    )]
    Unconfirmed,
    #[error("the token was rejected")]
    TokenRejected,
    #[error("{endpoint}: {refusal}")]
    Refused { refusal: Refusal, endpoint: EndpointName },
    #[error("no token: {0}")]
    NoToken(String),
}

#[derive(Debug, thiserror::Error)]
#[error("{endpoint}: {fault}")]
pub struct AttemptError {
    pub endpoint: EndpointName,
    #[source]
    pub fault: Fault,
}

/// Why an attempt brought no final answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Fault {
    /// Nothing was sent, because there is no connection.
    #[error("{0}")]
    Unreachable(String),
    /// A health check or the token test has found that the endpoint responds, but cannot serve requests.
    #[error("{0}")]
    Unusable(&'static str),
    #[error("{0}")]
    Connection(String),
    /// TLS failed: certificate, name or protocol.
    #[error("TLS: {0}")]
    Tls(String),
    #[error("no answer within the deadline")]
    Deadline,
    /// The answer was cut short, too large, or not HTTP.
    #[error("broken answer: {0}")]
    Broken(String),
    #[error("the request cannot be sent: {0}")]
    Unsendable(&'static str),
    /// This call did not ask the endpoint. The text is its last error, if there is one.
    #[error("{}", .0.as_deref().unwrap_or("not asked"))]
    NotAsked(Option<String>),
    /// The endpoint did not serve the request, but has not failed. It may ask for a pause before
    /// the next request. A successful answer ends the pause early.
    #[error("{reason} (HTTP {status})")]
    #[strum(serialize = "retry")]
    Declined { status: u16, reason: String, pause: Option<Duration> },
    /// A standby has redirected the request to the node that it considers active. Redirects are never followed,
    /// because the token would go to an address that the operator has not configured.
    #[error(
        "redirects to {target} (HTTP 307). A standby does this if it has no active node, or does not \
         forward requests. If this persists, list every Vault node in `addr`, or route requests only \
         to the active node"
    )]
    #[strum(serialize = "retry")]
    Redirected {
        /// The `Location` header up to `/v1/`.
        target: String,
    },
    /// A rate limit has rejected the request. No request should follow for `pause`.
    #[error("{} (HTTP 429)", if *is_from_vault { VAULT_QUOTA } else { PROXY_LIMIT })]
    #[strum(serialize = "retry")]
    RateLimited { is_from_vault: bool, pause: Duration },
    /// Status 403 without one of Vault's known error texts. It does not show whether a proxy has blocked the
    /// request, or has replaced Vault's response to an invalid token or a denied path.
    #[error(
        "forbidden without a known error message of Vault: {0}. A proxy or firewall blocks the \
         request, or replaces Vault's error responses (in nginx, set `proxy_intercept_errors off`)"
    )]
    #[strum(serialize = "retry")]
    Forbidden(String),
    /// An administrator has locked or sealed the namespace. Others work.
    #[error("has locked or sealed this namespace (HTTP {0})")]
    #[strum(serialize = "retry")]
    Locked(u16),
    #[error("{reason} (HTTP {status})")]
    #[strum(serialize = "retry")]
    Failed { status: u16, reason: String },
    /// The endpoint cannot serve any request now. Its circuit opens at once.
    #[error("{} (HTTP {status})", role.problem().unwrap_or_default())]
    #[strum(serialize = "retry")]
    CannotServe { status: u16, role: Role },
    /// The endpoint refused the request, and another one would do the same.
    #[error("{0}")]
    Refused(Refusal),
    /// The endpoint refused the request, but may be behind, and the active node has not confirmed it.
    #[error("{0}")]
    Stale(Refusal),
    /// The endpoint cannot use the HSM that has the key. Another one has its own connection to it.
    #[error("the HSM, or Vault's connection to it, refused the request: {0}")]
    Hsm(String),
    #[error(
        "the token was rejected (HTTP 403); it has expired, was revoked, its entity is disabled, or it \
         must not be used from this machine (token_bound_cidrs)"
    )]
    TokenRejected,
}

/// Why Vault refused a request. Some texts also say what an operator can do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the ciphertext was not made by this key, or it was damaged")]
    WrongKey,
    #[error(
        "this key version is below min_decryption_version; lower it with \
         `vault write <mount>/keys/<key>/config min_decryption_version=…`"
    )]
    TooOld,
    /// The same answer as [`Self::TooOld`], but `min_decryption_version` cannot be lowered so far.
    #[error(
        "this key version was trimmed, so this Vault can never decrypt it again; start Vault's backup \
         of that time beside: see docs/disaster-recovery.md"
    )]
    Trimmed,
    #[error("the key has no such version; was it deleted and made again, or restored?")]
    TooNew,
    #[error(
        "no such key in Transit. Check keyNames and transitPath. If the key was deleted, do not \
         restart kube-apiserver, and restore the key from a backup. Create it only if it never \
         existed: `vault write -f <mount>/keys/<key>`"
    )]
    KeyNotFound,
    #[error("the key was deleted (soft); restore it in Vault")]
    KeyDeleted,
    #[error(
        "the token's policy does not allow it; `vault-kms-proxy check --online` shows the role \
         and what to correct"
    )]
    PolicyDenied,
    #[error("the version is below min_encryption_version")]
    BelowMinimumEncryption,
    #[error("the key has no such version")]
    NoSuchVersion,
    #[error(
        "Vault has no Transit engine or namespace there; check transitPath (or the key's mount) \
         and namespace, and use `vault secrets list` to see whether the mount was moved: {0}"
    )]
    Misconfigured(String),
    /// Any other refusal, with Vault's error text, shortened and without secrets.
    #[error("Vault refused the request: {0}")]
    BadRequest(String),
}

// === impl CallError ===

impl CallError {
    /// The error of a call that failed with these attempts.
    pub(super) fn new(cluster: ClusterName, attempts: Vec<AttemptError>) -> Self {
        let has = |is_it: fn(&Fault) -> bool| attempts.iter().any(|a| is_it(&a.fault));
        let kind = if has(|fault| *fault == Fault::TokenRejected) {
            CallErrorKind::TokenRejected
        } else if has(|fault| matches!(fault, Fault::Stale(_)))
            || !has(|fault| *fault != Fault::NotAsked(None))
        {
            CallErrorKind::Unconfirmed
        } else if has(|fault| !matches!(fault, Fault::Deadline | Fault::NotAsked(None))) {
            CallErrorKind::Unavailable
        } else {
            CallErrorKind::Deadline
        };
        Self { cluster, kind, attempts }
    }

    /// The first [`Fault::Forbidden`] of the call, if there was one.
    pub(super) fn forbidden(&self) -> Option<&AttemptError> {
        self.attempts.iter().find(|attempt| matches!(attempt.fault, Fault::Forbidden(_)))
    }

    /// Whether a policy may have denied the call. The active node need not have confirmed it, and a proxy may
    /// have hidden the reason.
    pub(crate) fn is_denial(&self) -> bool {
        matches!(self.kind, CallErrorKind::Refused { refusal: Refusal::PolicyDenied, .. })
            || self.attempts.iter().any(|it| it.fault == Fault::Stale(Refusal::PolicyDenied))
            || self.forbidden().is_some()
    }
}

/// Each text once: a call may have tried the same endpoint ten times.
fn texts(attempts: &[AttemptError]) -> String {
    let mut texts: Vec<String> = Vec::new();
    for text in attempts.iter().map(|attempt| format!(" {attempt}")) {
        if !texts.contains(&text) {
            texts.push(text);
        }
    }
    if texts.is_empty() { String::new() } else { format!(":{}", texts.join(";")) }
}

// === impl Fault ===

impl Fault {
    /// Whether Vault may have processed the request.
    pub const fn maybe_processed(&self) -> bool {
        match self {
            Self::Connection(_) | Self::Deadline | Self::Broken(_) => true,
            Self::Declined { status, .. } => *status == 408,
            Self::Failed { status, .. } => *status >= 500,
            Self::CannotServe { .. } | Self::Locked(_) | Self::Unusable(_) => false,
            Self::Redirected { .. } | Self::RateLimited { .. } | Self::Forbidden(_) => false,
            Self::Unreachable(_) | Self::Tls(_) | Self::Unsendable(_) | Self::NotAsked(_) => false,
            Self::Refused(_) | Self::Stale(_) | Self::Hsm(_) | Self::TokenRejected => false,
        }
    }

    /// Whether the endpoint refused the request or its token. This is no failure of the endpoint.
    pub const fn is_refusal(&self) -> bool {
        matches!(self, Self::Refused(_) | Self::Stale(_) | Self::Hsm(_) | Self::TokenRejected)
    }

    /// How long the endpoint should get no further request. `None` if it has not asked for a delay.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Declined { pause, .. } => *pause,
            Self::RateLimited { pause, .. } => Some(*pause),
            Self::Redirected { .. } => ELECTION,
            _ => None,
        }
    }

    /// Whether the endpoint sent no response at all, as when the node is down.
    pub const fn is_silence(&self) -> bool {
        matches!(self, Self::Unreachable(_) | Self::Connection(_) | Self::Deadline)
    }

    /// The name in metrics and spans.
    pub fn as_str(&self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_error_is_told_once() {
        let attempt = |host: &str| AttemptError {
            endpoint: EndpointName::of(&format!("https://{host}").parse().unwrap()),
            fault: Fault::Unreachable("connection refused".into()),
        };
        let error = CallError {
            cluster: ClusterName::try_new("main").unwrap(),
            kind: CallErrorKind::Unavailable,
            attempts: vec![attempt("a"), attempt("b"), attempt("a")],
        };
        assert_eq!(
            error.to_string(),
            "cluster main: no endpoint could serve the request: https://a:443: connection \
             refused; https://b:443: connection refused"
        );
    }
}
