//! The errors of calls to a Vault cluster.
//!
//! A *call* consists of one or more *attempts*, each of which is one request to one endpoint. A
//! [`Fault`] describes a failed attempt, and a [`CallError`] describes a failed call. A
//! [`VaultRefusal`] is Vault's reason for rejecting the request itself.
//!
//! These terms have specific meanings throughout the Vault client:
//!
//! - **Rejected:** Vault received the request, but did not accept it or its token. The endpoint is
//!   working. This general term covers every fault for which [`Fault::is_rejection`] is true.
//! - **Refused:** the rejection is final, because every other endpoint would reject the request
//!   too. See [`Fault::Refused`].
//! - **Stale:** the rejection is not final yet, because it may come from a standby that lags behind
//!   the active node. See [`Fault::Stale`].
//! - **Unrecognized:** the rejection has no known message, so either the request or the endpoint
//!   may be at fault. It is final unless another endpoint *overrules* it by serving the same
//!   request. See [`Fault::Unrecognized`].
//! - **Denied:** the request was rejected because the token's policy does not allow it. See
//!   [`VaultRefusal::PolicyDenied`].
//! - **Declined:** the endpoint cannot serve the request right now, for example during a leader
//!   election. This is not a rejection: the request may succeed later or at another endpoint. See
//!   [`Fault::Declined`].
//! - **Forbidden:** an *ambiguous 403*. The response has HTTP status 403 but none of Vault's known
//!   error messages, so it probably comes from a proxy in front of Vault. See [`Fault::Forbidden`].

use std::fmt;
use std::time::Duration;

use super::endpoint_name::EndpointName;
use super::role::Role;
use crate::config::settings::ClusterName;
use crate::health::diagnosis::{Diagnosis, ProblemKind};
use crate::text::capitalize;
use crate::tls::TlsError;

/// The delay before retrying a node whose cluster has no active node.
pub(super) const ELECTION_DELAY: Option<Duration> = Some(Duration::from_millis(250));

/// A call that failed, with the errors of its attempts.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.describe(KeyPath::UNKNOWN))]
pub struct CallError {
    pub cluster: ClusterName,
    pub kind: CallErrorKind,
    /// The failed attempts, in chronological order.
    pub attempts: Vec<AttemptError>,
}

/// Why a call failed. Each message follows the name of the Vault cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallErrorKind {
    #[error("could not serve the request")]
    Unavailable,
    #[error("sent no response in time")]
    Deadline,
    /// Only the active node can give a definitive response, and it did not respond. For example, a
    /// standby that may be lagging rejected the request.
    #[error(
        "sent no final response, because the active node has not confirmed the result (if this \
         persists, check that no proxy blocks sys/health)"
    )]
    Unconfirmed,
    #[error("rejected the token")]
    TokenRejected,
    #[error("rejected the request. {endpoint}: {refusal}")]
    Refused { refusal: VaultRefusal, endpoint: EndpointName },
    #[error("cannot be used, because there is no token. {}", capitalize(reason))]
    NoToken {
        reason: String,
        /// Whether the credential or Vault is at fault.
        cause: ProblemKind,
    },
}

/// A failed attempt at one endpoint.
#[derive(Debug, thiserror::Error)]
#[error("{endpoint}: {fault}")]
pub struct AttemptError {
    pub endpoint: EndpointName,
    #[source]
    pub fault: Fault,
}

/// Why an attempt failed. The variant names appear in metrics and spans; see [`Self::as_str`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Fault {
    /// Nothing was sent, because there is no connection.
    #[error("{0}")]
    Unreachable(String),
    /// A health check or a token probe (a periodic token lookup) found that the endpoint responds,
    /// but cannot serve requests.
    #[error("{0}")]
    Unusable(&'static str),
    /// The connection failed, possibly after the request was sent.
    #[error("{0}")]
    Connection(String),
    /// TLS failed because of a certificate, the server name or the protocol.
    #[error("TLS failed; {0}")]
    Tls(String),
    /// Nothing was sent, because the TLS files have not been usable since the daemon started.
    #[error("the TLS files are unusable; {0}")]
    #[strum(serialize = "tls")]
    UnusableFile(TlsError),
    #[error("no response within the deadline")]
    Deadline,
    /// The response was truncated, too large, or not HTTP.
    #[error("malformed response ({0})")]
    Broken(String),
    #[error("the request cannot be sent: {0}")]
    Unsendable(&'static str),
    /// This call did not try the endpoint. Contains the endpoint's last error, if any.
    #[error("{}", .0.as_deref().unwrap_or("not tried"))]
    #[strum(serialize = "not_asked")]
    NotTried(Option<String>),
    /// The endpoint cannot serve the request right now. This does not count as a failure of the
    /// endpoint. `delay` is how long to wait before the next request. A successful response ends
    /// the delay early.
    #[error("{reason} (HTTP {status})")]
    #[strum(serialize = "retry")]
    Declined { status: u16, reason: Explanation, delay: Option<Duration> },
    /// A standby redirected the request to the node that it considers active. Redirects are never
    /// followed, because the token would go to an address that the operator has not configured.
    #[error(
        "redirects to {target} (HTTP 307). A standby does this if it has no active node, or does \
         not forward requests. If this persists, list every Vault node in `addr`, or route \
         requests only to the active node"
    )]
    #[strum(serialize = "retry")]
    Redirected {
        /// The `Location` header up to `/v1/`.
        target: String,
    },
    /// A rate limit or a quota rejected the request. The next request should wait for `delay`.
    #[error("{limit} (HTTP 429)")]
    #[strum(serialize = "retry")]
    RateLimited { limit: Limit, delay: Duration },
    /// HTTP status 403 without one of Vault's known error messages. This is ambiguous. A proxy in
    /// front of Vault may have blocked the request, or replaced the error that Vault returned for
    /// an invalid token or a policy denial.
    #[error(
        "forbidden, without a known Vault error message ({0}). A proxy or firewall may block the \
         request, or replace Vault's error responses (in nginx, set `proxy_intercept_errors off`)"
    )]
    #[strum(serialize = "retry")]
    Forbidden(String),
    /// An administrator has locked or sealed the Vault namespace. Other namespaces still work.
    #[error("has locked or sealed this namespace (HTTP {0})")]
    #[strum(serialize = "retry")]
    Locked(u16),
    /// An error response that counts as a failure of the endpoint.
    #[error("{reason} (HTTP {status})")]
    #[strum(serialize = "retry")]
    Failed { status: u16, reason: Explanation },
    /// The endpoint cannot serve any requests now. Its circuit breaker opens immediately.
    #[error("{} (HTTP {status})", role.problem().unwrap_or_default())]
    #[strum(serialize = "retry")]
    CannotServe { status: u16, role: Role },
    /// The endpoint rejected the request, and any other endpoint would do the same.
    #[error("{0}")]
    Refused(VaultRefusal),
    /// The endpoint rejected the request, but may be a lagging standby, and the active node has not
    /// confirmed the rejection.
    #[error("{0}")]
    Stale(VaultRefusal),
    /// The endpoint rejected the request with a 4xx status and a message that we do not know. The
    /// request may be invalid, or the endpoint's listener or proxy may reject what other endpoints
    /// accept. Contains the message of the [`VaultRefusal::BadRequest`] that this fault becomes
    /// unless another endpoint overrules it.
    #[error("{0}")]
    Unrecognized(String),
    /// An [unrecognized](Self::Unrecognized) rejection for which the endpoint is at fault, because
    /// another endpoint serves such requests.
    #[error(
        "rejects requests that another endpoint serves: {0}. Check its listener, and any proxy in \
         front of it. Do not remove this address without checking which Vault is the original, \
         because the other endpoint may be a restored copy"
    )]
    Overruled(String),
    /// The endpoint cannot use the hardware security module (HSM) that holds the Transit key.
    /// Another endpoint may succeed, because each node has its own connection to the HSM.
    #[error("the HSM, or Vault's connection to it, rejected the request: {0}")]
    Hsm(String),
    #[error(
        "the token was rejected (HTTP 403); check whether it is wrong, expired or revoked, its \
         entity is disabled, or it is not allowed from this machine (token_bound_cidrs)"
    )]
    TokenRejected,
}

/// The source of a response with HTTP status 429.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Limit {
    #[error(
        "a rate limit quota in Vault rejects this node's requests; find it with `vault list \
         sys/quotas/rate-limit`, and raise it or stop the client that exhausts it"
    )]
    RateQuota,
    /// Only Vault Enterprise has these quotas.
    #[error(
        "a lease count quota in Vault allows no more tokens; find it with `vault list \
         sys/quotas/lease-count`, and raise it or revoke unused leases"
    )]
    LeaseCountQuota,
    #[error(
        "the request was rate limited, without an error message from Vault; raise the limit in \
         the proxy in front of Vault, or check whether it replaces Vault's error responses"
    )]
    Proxy,
}

/// Why an endpoint [declined](Fault::Declined) or [failed](Fault::Failed) a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Explanation {
    /// The response is not in Vault's format, and its HTTP status does not identify a cause.
    #[error(
        "the response is not in Vault's format; check the address and its scheme (http:// or \
         https://), and make sure that no proxy replaces Vault's error responses"
    )]
    NotFromVault,
    #[error("has no active node")]
    NoActiveNode,
    /// A cause that is only reported.
    #[error("{0}")]
    Other(String),
}

/// Why Vault rejected a request. In these messages, *key* means the Transit key. Some messages also
/// tell the operator what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VaultRefusal {
    #[error("the ciphertext was not encrypted with this key, or it is corrupted")]
    WrongKey,
    #[error("{}", describe_too_old(KeyPath::UNKNOWN))]
    TooOld,
    /// Vault's response is the same as for [`Self::TooOld`], but `min_decryption_version` cannot be
    /// lowered far enough.
    #[error(
        "this key version was trimmed, so this Vault can never decrypt it again; restore a Vault \
         backup that still has this version to a separate Vault server. See \
         docs/incidents/lost-key.md"
    )]
    Trimmed,
    /// The ciphertext's key version is higher than the key's latest version.
    #[error("the key has no such version; was it deleted and recreated, or restored?")]
    TooNew,
    #[error("{}", describe_key_not_found(KeyPath::UNKNOWN))]
    KeyNotFound,
    #[error("the key was soft-deleted; restore it in Vault")]
    KeyDeleted,
    /// Vault has read the key's entry from its storage, and cannot decode it. Contains Vault's error.
    #[error(
        "the key is damaged in Vault's storage; see docs/incidents/lost-key.md. Vault's error: {0}"
    )]
    KeyDamaged(String),
    #[error(
        "the token's policy does not allow it; check that the role and the key belong to this \
         cluster, and then the policy's capabilities, required_parameters, allowed_parameters and \
         denied_parameters"
    )]
    PolicyDenied,
    #[error("the version is below min_encryption_version")]
    BelowMinimumEncryption,
    /// The version requested for encryption does not exist.
    #[error("the key has no such version")]
    NoSuchVersion,
    #[error(
        "Vault has no Transit engine or namespace at this path; check transitPath (or the key's \
         mount) and namespace, and use `vault secrets list` to see whether the mount was moved. \
         If the namespace is not found, a parent namespace may be sealed. Vault's error: {0}"
    )]
    Misconfigured(String),
    /// A login was rejected, and a proxy in front of Vault has replaced Vault's error message.
    #[error("the response has no error message from Vault (HTTP 400)")]
    Unexplained,
    /// Any other rejection. Contains Vault's error message, truncated and with secrets redacted.
    #[error("the request was rejected: {0}")]
    BadRequest(String),
}

/// The path of a Transit key in Vault, for the commands that a message suggests.
#[derive(Clone, Copy, Debug)]
pub struct KeyPath<'a> {
    pub mount: &'a str,
    pub key: &'a str,
}

// === impl CallError ===

impl CallError {
    /// Builds the error for a call, and derives its kind from the failed `attempts`.
    pub(super) fn new(cluster: ClusterName, attempts: Vec<AttemptError>) -> Self {
        let faults = || attempts.iter().map(|attempt| &attempt.fault);
        let kind = if faults().any(|fault| *fault == Fault::TokenRejected) {
            CallErrorKind::TokenRejected
        } else if faults().any(|fault| matches!(fault, Fault::Stale(_)))
            || faults().all(|fault| *fault == Fault::NotTried(None))
        {
            CallErrorKind::Unconfirmed
        } else if faults().any(|fault| !matches!(fault, Fault::Deadline | Fault::NotTried(None))) {
            CallErrorKind::Unavailable
        } else {
            CallErrorKind::Deadline
        };
        Self { cluster, kind, attempts }
    }

    /// Describes the error of a call for the Transit key at `path`.
    pub(crate) fn describe(&self, path: KeyPath<'_>) -> String {
        format!("{} {}{}", self.cluster.label(), self.kind, format_attempts(&self.attempts, path))
    }

    /// Identifies the problem of the Vault cluster.
    pub(crate) fn diagnosis(&self) -> Diagnosis {
        let kind = match self.kind {
            CallErrorKind::NoToken { cause, .. } => cause,
            CallErrorKind::TokenRejected => ProblemKind::LoginFails,
            _ => ProblemKind::of_outage(self.attempts.iter().map(|attempt| attempt.fault.kind())),
        };
        kind.of_vault(&self.cluster)
    }

    /// Whether this call, which required the active node, failed to reach that node. If a load
    /// balancer merely hides that node, the call either finds no endpoint to try, or gets a response
    /// that it cannot confirm.
    pub(crate) fn missed_active_node(&self) -> bool {
        self.failed_only_with(|fault| match fault {
            Fault::Declined { reason, .. } => *reason == Explanation::NoActiveNode,
            Fault::Redirected { .. } | Fault::Failed { .. } | Fault::CannotServe { .. } => true,
            Fault::Tls(_) | Fault::UnusableFile(_) | Fault::Overruled(_) => true,
            _ => fault.is_no_response(),
        })
    }

    /// Whether every attempt reached a sealed or uninitialized node. Behind a load balancer without
    /// health checks, that also happens while the other nodes work.
    pub(crate) fn reached_only_sealed_nodes(&self) -> bool {
        self.failed_only_with(|fault| {
            matches!(fault, Fault::CannotServe { role: Role::Sealed | Role::Uninitialized, .. })
        })
    }

    /// Whether the call made at least one attempt, and the fault of each attempt `matches`.
    fn failed_only_with(&self, matches: fn(&Fault) -> bool) -> bool {
        let faults = self.attempts.iter().map(|attempt| &attempt.fault);
        let mut tried = faults.filter(|fault| !matches!(fault, Fault::NotTried(_))).peekable();
        tried.peek().is_some() && tried.all(matches)
    }

    /// Whether an endpoint rejected the token. If another endpoint rejected the request itself, the
    /// error has the kind [`CallErrorKind::Refused`] nevertheless.
    pub(super) fn has_token_rejection(&self) -> bool {
        self.attempts.iter().any(|attempt| attempt.fault == Fault::TokenRejected)
    }

    /// Returns the first attempt that got an ambiguous 403 ([`Fault::Forbidden`]), if any.
    pub(super) fn first_ambiguous_403(&self) -> Option<&AttemptError> {
        self.attempts.iter().find(|attempt| matches!(attempt.fault, Fault::Forbidden(_)))
    }

    /// Whether a policy may have denied the call. This includes denials that the active node has
    /// not confirmed, and 403 responses whose reason a proxy has hidden.
    pub(crate) fn is_denial(&self) -> bool {
        matches!(self.kind, CallErrorKind::Refused { refusal: VaultRefusal::PolicyDenied, .. })
            || self
                .attempts
                .iter()
                .any(|attempt| attempt.fault == Fault::Stale(VaultRefusal::PolicyDenied))
            || self.first_ambiguous_403().is_some()
    }
}

/// Lists the attempts without duplicates, because a call may try the same endpoint ten times.
fn format_attempts(attempts: &[AttemptError], path: KeyPath<'_>) -> String {
    let mut messages: Vec<String> = Vec::new();
    for message in attempts.iter().map(|attempt| attempt.describe(path)) {
        if !messages.contains(&message) {
            messages.push(message);
        }
    }
    if messages.is_empty() { String::new() } else { format!(". {}", messages.join(". ")) }
}

// === impl AttemptError ===

impl AttemptError {
    fn describe(&self, path: KeyPath<'_>) -> String {
        match &self.fault {
            Fault::Refused(refusal) | Fault::Stale(refusal) => {
                format!("{}: {}", self.endpoint, refusal.describe(path))
            }
            _ => self.to_string(),
        }
    }
}

// === impl Fault ===

impl Fault {
    /// Whether Vault may have processed the request.
    pub const fn maybe_processed(&self) -> bool {
        match self {
            Self::Connection(_) | Self::Deadline | Self::Broken(_) => true,
            Self::Declined { status, .. } => *status == 408,
            Self::Failed { status, .. } => *status >= 400,
            Self::CannotServe { .. } | Self::Locked(_) | Self::Unusable(_) => false,
            Self::Redirected { .. } | Self::RateLimited { .. } | Self::Forbidden(_) => false,
            Self::Unreachable(_) | Self::Tls(_) | Self::Unsendable(_) | Self::NotTried(_) => false,
            Self::Refused(_) | Self::Stale(_) | Self::Hsm(_) | Self::TokenRejected => false,
            Self::Unrecognized(_) | Self::Overruled(_) | Self::UnusableFile(_) => false,
        }
    }

    /// Whether the endpoint rejected the request or its token. This does not count as a failure of
    /// the endpoint.
    pub const fn is_rejection(&self) -> bool {
        matches!(
            self,
            Self::Refused(_)
                | Self::Stale(_)
                | Self::Unrecognized(_)
                | Self::Hsm(_)
                | Self::TokenRejected
        )
    }

    /// How long to wait before the next request to the endpoint. `None` if no delay is needed.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Declined { delay, .. } => *delay,
            Self::RateLimited { delay, .. } => Some(*delay),
            Self::Redirected { .. } => ELECTION_DELAY,
            _ => None,
        }
    }

    /// Whether the endpoint sent no response at all, as when the node is down.
    pub const fn is_no_response(&self) -> bool {
        matches!(self, Self::Unreachable(_) | Self::Connection(_) | Self::Deadline)
    }

    /// The problem of a Vault cluster in which every endpoint has this fault.
    pub const fn kind(&self) -> ProblemKind {
        match self {
            Self::CannotServe { role, .. } => role.problem_kind(),
            Self::Tls(_) => ProblemKind::TlsFails,
            Self::UnusableFile(_) => ProblemKind::UnusableFile,
            Self::RateLimited { limit: Limit::RateQuota | Limit::Proxy, .. } => {
                ProblemKind::RateLimited
            }
            Self::Redirected { .. } | Self::Declined { reason: Explanation::NoActiveNode, .. } => {
                ProblemKind::NoActiveNode
            }
            _ if self.is_no_response() => ProblemKind::VaultUnreachable,
            _ => ProblemKind::VaultUnavailable,
        }
    }

    /// The name of this fault in metrics and spans.
    pub fn as_str(&self) -> &'static str {
        self.into()
    }
}

// === impl VaultRefusal ===

impl VaultRefusal {
    /// The problem of a key for which Vault refuses to read, encrypt or decrypt a test value.
    pub const fn kind(&self) -> ProblemKind {
        match self {
            Self::PolicyDenied => ProblemKind::PolicyDenied,
            Self::KeyNotFound | Self::Misconfigured(_) => ProblemKind::KeyNotFound,
            _ => ProblemKind::KeyUnusable,
        }
    }

    /// Describes the refusal of a request for the Transit key at `path`. The commands that it
    /// suggests can be run as shown.
    pub(crate) fn describe(&self, path: KeyPath<'_>) -> String {
        match self {
            Self::TooOld => describe_too_old(path),
            Self::KeyNotFound => describe_key_not_found(path),
            _ => self.to_string(),
        }
    }
}

fn describe_too_old(path: KeyPath<'_>) -> String {
    format!(
        "this key version is below min_decryption_version; lower it with \
         `vault write {path}/config min_decryption_version=…`"
    )
}

fn describe_key_not_found(path: KeyPath<'_>) -> String {
    format!(
        "no such key in Transit. Check keyNames and transitPath. Do not restart kube-apiserver if \
         the key was deleted. In that case, restore the key from a backup. Create it only if it \
         never existed: `vault write -f {path}`"
    )
}

// === impl KeyPath ===

impl KeyPath<'_> {
    /// For messages of the Vault client itself, which does not know what a request is for.
    const UNKNOWN: Self = Self { mount: "<mount>", key: "<key>" };
}

impl fmt::Display for KeyPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/keys/{}", self.mount, self.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_errors_are_listed_once() {
        let attempt = |host: &str| AttemptError {
            endpoint: EndpointName::from_url(&format!("https://{host}").parse().unwrap()),
            fault: Fault::Unreachable("connection refused".into()),
        };
        let error = CallError {
            cluster: ClusterName::try_new("main").unwrap(),
            kind: CallErrorKind::Unavailable,
            attempts: vec![attempt("a"), attempt("b"), attempt("a")],
        };
        assert_eq!(
            error.to_string(),
            "Vault main could not serve the request. https://a:443: connection refused. \
             https://b:443: connection refused"
        );
    }

    fn call_error(faults: &[Fault]) -> CallError {
        let endpoint = EndpointName::from_url(&http::Uri::from_static("https://vault"));
        let attempt =
            |fault: &Fault| AttemptError { endpoint: endpoint.clone(), fault: fault.clone() };
        CallError::new(ClusterName::try_new("main").unwrap(), faults.iter().map(attempt).collect())
    }

    #[test]
    fn a_call_that_found_no_suitable_endpoint_is_unconfirmed() {
        assert_eq!(call_error(&[Fault::NotTried(None)]).kind, CallErrorKind::Unconfirmed);
        let timed_out = call_error(&[Fault::Deadline, Fault::NotTried(None)]);
        assert_eq!(timed_out.kind, CallErrorKind::Deadline);
    }

    #[test]
    fn unconfirmed_and_hidden_denials_count_as_denials() {
        for (fault, expected) in [
            (Fault::Stale(VaultRefusal::PolicyDenied), true),
            (Fault::Forbidden(String::new()), true),
            (Fault::Stale(VaultRefusal::TooNew), false),
            (Fault::TokenRejected, false),
        ] {
            let error = call_error(&[Fault::Deadline, fault]);
            assert_eq!(error.is_denial(), expected, "{error}");
        }
    }

    #[test]
    fn a_hidden_active_node_is_not_down() {
        let declined = |status, reason| Fault::Declined { status, reason, delay: None };
        let unconfirmed = || declined(200, Explanation::Other("may be a standby".into()));
        let dead = || Fault::Unreachable("connection refused".into());
        for (faults, is_down) in [
            (vec![Fault::Redirected { target: "https://leader".into() }, dead()], true),
            (vec![declined(500, Explanation::NoActiveNode), Fault::NotTried(None)], true),
            (vec![Fault::Deadline], true),
            (vec![Fault::NotTried(None)], false),
            (vec![dead(), unconfirmed()], false),
            (vec![Fault::Stale(VaultRefusal::KeyNotFound)], false),
        ] {
            assert_eq!(call_error(&faults).missed_active_node(), is_down, "{faults:?}");
        }
    }
}
