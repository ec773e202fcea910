//! Classifies the responses of Vault and OpenBao. No other module interprets their errors.
//!
//! Error messages differ between releases, so [`KNOWN_ERRORS`] matches short fragments that have
//! stayed the same. If no fragment matches, the HTTP status decides. Four rules apply:
//!
//! - A standby can lag behind the active node by a few hundred milliseconds. If that lag could
//!   explain a rejection, such as `encryption key not found`, the rejection is [`Fault::Stale`]. It
//!   becomes *final* ([`Fault::Refused`]), and ends the call, only if the active node sent it.
//! - A response that is not in Vault's JSON format comes from a proxy or load balancer. Such a
//!   response is generally not final, because other endpoints may be reachable without that proxy.
//! - Any other 4xx error may be about the request, or about the endpoint. For example, a listener
//!   can reject every request from one proxy. Such an error is [`Fault::Unrecognized`], and another
//!   endpoint may overrule it.
//! - During an election, every node reports that there is no active node. This does not count as a
//!   failure of the node.

use std::fmt;
use std::time::Duration;

use http::{HeaderMap, StatusCode, header};
use serde_json::Value;

use super::endpoint_name::EndpointName;
use super::error::{ELECTION_DELAY, Explanation, Fault, Limit, VaultRefusal};
use super::request::Verb;
use super::role::Role;
use crate::text::redact;

/// The delay before retrying a standby that reports replication lag.
const REPLICATION_LAG_DELAY: Duration = Duration::from_millis(100);

/// The delay after a rate limit whose response has no `Retry-After` header.
const RATE_LIMIT_DELAY: Duration = Duration::from_secs(1);

/// The upper limit for the delay in a `Retry-After` header.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(30);

/// Selects the responses to which a [`KnownError`] applies, by their HTTP status and the request's
/// [`Verb`].
type Scope = fn(u16, Verb) -> bool;

const SERVER_ERROR: Scope = |status, _| status >= 500;
const REQUEST_OR_SERVER_ERROR: Scope = |status, _| status == 400 || status >= 500;
/// Includes server errors, because Vault before 1.10 sends some Transit errors with status 500.
const TRANSIT_ERROR: Scope =
    |status, verb| REQUEST_OR_SERVER_ERROR(status, verb) && verb.is_served_by_any_node();
const LEASE_ERROR: Scope = |status, verb| status >= 500 && verb.grants_lease();
const TOKEN_403: Scope = |status, verb| status == 403 && verb != Verb::Login;
const LOGIN_403: Scope = |status, verb| status == 403 && verb == Verb::Login;

/// A scope, lowercase fragments of an error message, and the fault that they indicate.
type KnownError = (Scope, &'static [&'static str], fn(&Response, Verb) -> Fault);

/// The error messages that we recognize. A row matches if the message contains all its fragments.
///
/// The order of the rows does not matter. Vault wraps errors in other errors, so several rows can
/// match, and [`finality`] chooses among them.
#[rustfmt::skip]
const KNOWN_ERRORS: &[KnownError] = &[
    (TRANSIT_ERROR, &["message authentication failed"], |_, _| Fault::Stale(VaultRefusal::WrongKey)),
    (TRANSIT_ERROR, &["(too old)"], |_, _| Fault::Stale(VaultRefusal::TooOld)),
    (TRANSIT_ERROR, &["version is too new"], |_, _| Fault::Stale(VaultRefusal::TooNew)),
    (TRANSIT_ERROR, &["encryption key not found"], |_, _| Fault::Stale(VaultRefusal::KeyNotFound)),
    (TRANSIT_ERROR, &["soft-deleted"], |_, _| Fault::Stale(VaultRefusal::KeyDeleted)),
    (TRANSIT_ERROR, &["soft deleted"], |_, _| Fault::Stale(VaultRefusal::KeyDeleted)),
    (TRANSIT_ERROR, &["higher than the latest key version"], |_, _| Fault::Stale(VaultRefusal::NoSuchVersion)),
    (TRANSIT_ERROR, &["key version does not exist"], |_, _| Fault::Stale(VaultRefusal::NoSuchVersion)),
    (TRANSIT_ERROR, &["no such key version"], |_, _| Fault::Stale(VaultRefusal::NoSuchVersion)),
    (TRANSIT_ERROR, &["less than the minimum encryption"], |_, _| Fault::Refused(VaultRefusal::BelowMinimumEncryption)),
    (TRANSIT_ERROR, &["external key"], |response, _| Fault::Hsm(response.error_summary())),

    (TOKEN_403, &["invalid token"], |_, _| Fault::TokenRejected),
    (TOKEN_403, &["bad token"], |_, _| Fault::TokenRejected),
    (TOKEN_403, &["token is expired"], |_, _| Fault::TokenRejected),
    (TOKEN_403, &["token has expired"], |_, _| Fault::TokenRejected),
    // Vault reports a policy denial as a list with one error. A standby that has not replicated the
    // Transit key yet treats Encrypt as a request to create the key. The policy denies key
    // creation, so a denied Encrypt may be caused by lag, and is not final.
    (TOKEN_403, &["1 error occurred", "permission denied"], |_, verb| match verb {
        Verb::Encrypt => Fault::Stale(VaultRefusal::PolicyDenied),
        _ => Fault::Refused(VaultRefusal::PolicyDenied),
    }),
    // Vault also sends this if the auth mount does not exist, or has not been replicated yet, so
    // the rejection is not final.
    (LOGIN_403, &["permission denied"], |_, _| Fault::Stale(VaultRefusal::PolicyDenied)),

    (SERVER_ERROR, &["is sealed"], |response, _| response.cannot_serve(Role::Sealed)),
    (SERVER_ERROR, &["not initialized"], |response, _| response.cannot_serve(Role::Uninitialized)),
    (REQUEST_OR_SERVER_ERROR, &["disabled in replication dr secondary"], |response, _| response.cannot_serve(Role::DrSecondary)),
    (SERVER_ERROR, &["namespace", "locked"], |response, _| Fault::Locked(response.status.as_u16())),
    (SERVER_ERROR, &["namespace", "is sealed"], |response, _| Fault::Locked(response.status.as_u16())),
    (SERVER_ERROR, &["active cluster node not found"], Response::no_active_node),
    (SERVER_ERROR, &["leadership lost"], Response::no_active_node),
    (SERVER_ERROR, &["no active vault instance found"], Response::no_active_node),
    (SERVER_ERROR, &["node is not active"], Response::no_active_node),
    (SERVER_ERROR, &["node not active"], Response::no_active_node),
    (REQUEST_OR_SERVER_ERROR, &["x-vault-index"], |response, _| response.declined(UNKNOWN_INDEX, None)),
    (REQUEST_OR_SERVER_ERROR, &["x-vault-inconsistent"], |response, _| response.declined(UNKNOWN_INDEX, None)),

    // These errors have HTTP status 500, but count as rejections, because every node would respond
    // the same way. A smaller Transit batch may work.
    (SERVER_ERROR, &["failed to parse batch"], Response::bad_request),
    (SERVER_ERROR, &["associated_data"], Response::bad_request),
    (SERVER_ERROR, &["exceeds allowed"], Response::bad_request),
    (SERVER_ERROR, &["role", "does not exist"], Response::bad_request),
    // The client certificate is not accepted, or differs from the one used to log in.
    (LEASE_ERROR, &["certificate"], Response::bad_request),
    (LEASE_ERROR, &["failed to renew entry"], Response::bad_request),
];

/// How Vault's error begins if it cannot decrypt an entry of its storage, or parse the entry's file.
/// If it cannot access its storage, the error names the operation, the file or the server first.
const DAMAGED_ENTRY_ERRORS: [&str; 6] = [
    "decryption failed: ",
    "no decryption key available for term ",
    "invalid value",
    "unexpected eof",
    "invalid character ",
    "illegal base64 data ",
];

const UNKNOWN_INDEX: &str = "does not understand the X-Vault-Index header";
const LAGGING: &str = "declines the request, probably because it lags behind the active node";
const TOO_LARGE: &str = "too large, probably for a proxy in front of Vault (HTTP 413)";
const UNEXPLAINED: &str = "declines the request, without an error message from Vault";

/// A complete, classified response.
pub struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// The parsed body. A body that is not valid JSON is stored as a JSON string.
    pub body: Value,
    /// The endpoint that sent the response.
    pub endpoint: EndpointName,
    /// Why Vault did not perform the request, or `None` if it did. It is also `None` if a Transit
    /// batch gets HTTP status 400 or 500 with per-item results. The caller must check those
    /// results.
    pub fault: Option<Fault>,
    /// Whether the response is confirmed to come from the active node.
    pub is_from_active: bool,
    /// How long the request has waited for a connection.
    pub(super) connection_wait: Duration,
}

/// Returns why a request failed, if it did: the transport's own error, or the fault that the
/// response reports.
pub(super) fn fault_of(result: &Result<Response, Fault>) -> Option<&Fault> {
    match result {
        Ok(response) => response.fault.as_ref(),
        Err(fault) => Some(fault),
    }
}

// === impl Response ===

impl Response {
    /// Classifies the response to a request with this `verb`.
    pub fn new(
        verb: Verb,
        status: StatusCode,
        headers: HeaderMap,
        body: Value,
        endpoint: EndpointName,
    ) -> Self {
        let mut response = Self {
            status,
            headers,
            body,
            endpoint,
            fault: None,
            is_from_active: false,
            connection_wait: Duration::ZERO,
        };
        if !response.has_result(verb) {
            let known_error = response.classify_by_message(verb);
            response.fault = Some(known_error.unwrap_or_else(|| response.classify_by_status(verb)));
        }
        response
    }

    /// Turns a response that reports a fault into an error.
    pub(super) fn into_result(self) -> Result<Self, Fault> {
        match self.fault {
            Some(fault) => Err(fault),
            None => Ok(self),
        }
    }

    /// Whether the body contains the result of the request. A 2xx status is not enough, because it
    /// may come from something else, such as a maintenance page.
    fn has_result(&self, verb: Verb) -> bool {
        match verb {
            // `sys/health` uses the status code to report the node's role, so any status is valid.
            Verb::Health if self.body["sealed"].is_boolean() => true,
            _ if !self.status.is_success() => {
                matches!(self.status.as_u16(), 400 | 500)
                    && self.body["data"]["batch_results"].is_array()
            }
            Verb::Login | Verb::RenewSelf => self.body["auth"].is_object(),
            Verb::Health
            | Verb::RevokeSelf
            | Verb::LookupSecretId
            | Verb::CapabilitiesSelf
            | Verb::Read => true,
            _ => self.body["data"].is_object(),
        }
    }

    /// Looks up the error message in [`KNOWN_ERRORS`], unless it is a storage error. Returns `None`
    /// if no row matches.
    fn classify_by_message(&self, verb: Verb) -> Option<Fault> {
        let message = self.errors().unwrap_or_default().to_ascii_lowercase();
        if self.status == StatusCode::FORBIDDEN && is_storage_error(&message) {
            return Some(self.server_error());
        }
        // Other requests are retried after the same error, which a failing database can cause once.
        if verb == Verb::ReadKey && self.status.as_u16() == 500 && is_key_damaged(&message) {
            return Some(Fault::Stale(VaultRefusal::KeyDamaged(self.error_summary())));
        }
        KNOWN_ERRORS
            .iter()
            .filter(|(scope, ..)| scope(self.status.as_u16(), verb))
            .filter(|(_, fragments, _)| fragments.iter().all(|fragment| message.contains(fragment)))
            .map(|(.., to_fault)| to_fault(self, verb))
            .min_by_key(finality)
    }

    /// Classifies a response that matches no row of [`KNOWN_ERRORS`], mainly by its HTTP status.
    fn classify_by_status(&self, verb: Verb) -> Fault {
        let status = self.status.as_u16();
        let errors = self.errors();
        let is_from_vault = errors.is_some();
        let message = errors.as_deref().unwrap_or_default().to_ascii_lowercase();
        let mentions = |fragment: &str| message.contains(fragment);

        let failed =
            |reason: &str| Fault::Failed { status, reason: Explanation::Other(reason.to_owned()) };
        match (status, is_from_vault) {
            (200..=299, _) => Fault::Failed { status, reason: Explanation::NotFromVault },
            // A standby's redirect keeps the API path of the request. Any other redirect may come
            // from a proxy, for example to its login page.
            (307, _) if self.location().is_none_or(|location| location.contains("/v1/")) => {
                Fault::Redirected { target: self.redirect_target() }
            }
            (300..=399, _) => self.declined(&self.describe_other_redirect(), None),
            (403, true) if mentions("permission denied") => Fault::TokenRejected,
            (403, true) if verb != Verb::Login => Fault::Forbidden(self.error_summary()),
            (403, false) => Fault::Forbidden("HTTP 403".to_owned()),
            (404, true)
                if verb == Verb::ReadKey
                    && !["no handler for route", "namespace", "unsupported"]
                        .into_iter()
                        .any(mentions) =>
            {
                Fault::Stale(VaultRefusal::KeyNotFound)
            }
            (404 | 405, true) => Fault::Stale(VaultRefusal::Misconfigured(self.error_summary())),
            (408, _) => self.declined("timed out waiting for the request", ELECTION_DELAY),
            (412, true) => self.declined(LAGGING, Some(REPLICATION_LAG_DELAY)),
            (412, false) => self.declined(UNEXPLAINED, Some(REPLICATION_LAG_DELAY)),
            // This is a rejection, because the proxy may accept a smaller batch.
            (413, false) => Fault::Unrecognized(TOO_LARGE.to_owned()),
            // An OpenBao standby sends 429 if it has not reached the index in `X-Vault-Index`.
            // Vault sends 412 in that case.
            (429, true) if !mentions("quota") => {
                self.declined(LAGGING, Some(self.retry_after(REPLICATION_LAG_DELAY)))
            }
            (429, _) => {
                let limit = match is_from_vault {
                    true if mentions("lease count") => Limit::LeaseCountQuota,
                    true => Limit::RateQuota,
                    false => Limit::Proxy,
                };
                Fault::RateLimited { limit, delay: self.retry_after(RATE_LIMIT_DELAY) }
            }
            (472, _) => self.cannot_serve(Role::DrSecondary),
            (473, _) => {
                self.declined("is a performance standby that does not serve this request", None)
            }
            (474, _) => self.no_active_node(verb),
            (530, _) => self.cannot_serve(Role::Removed),
            (502..=504, false) => failed(
                "the response is not in Vault's format; a load balancer may have no working node, \
                 limit the request rate, or replace Vault's error responses",
            ),
            (500.., true) => self.server_error(),
            (500.., false) => failed("reports a server error (see its log)"),
            (_, false) => {
                Fault::Declined { status, reason: Explanation::NotFromVault, delay: ELECTION_DELAY }
            }
            (_, true) => Fault::Unrecognized(self.error_summary()),
        }
    }

    /// Returns Vault's error messages. They can quote credentials or plaintext from the request, so
    /// redact them before displaying them. Returns `None` if the body is not in Vault's format, for
    /// example because it comes from a proxy.
    fn errors(&self) -> Option<String> {
        let errors = self.body["errors"].as_array()?.iter().filter_map(Value::as_str);
        Some(errors.collect::<Vec<_>>().join("; "))
    }

    /// Returns the error messages with secrets redacted, followed by the HTTP status.
    fn error_summary(&self) -> String {
        format!("{} (HTTP {})", redact(&self.errors().unwrap_or_default()), self.status.as_u16())
    }

    fn server_error(&self) -> Fault {
        let errors = redact(&self.errors().unwrap_or_default());
        let reason = Explanation::Other(format!("reports a server error (see its log): {errors}"));
        Fault::Failed { status: self.status.as_u16(), reason }
    }

    fn bad_request(&self, _: Verb) -> Fault {
        Fault::Refused(VaultRefusal::BadRequest(self.error_summary()))
    }

    fn no_active_node(&self, _: Verb) -> Fault {
        let status = self.status.as_u16();
        Fault::Declined { status, reason: Explanation::NoActiveNode, delay: ELECTION_DELAY }
    }

    fn declined(&self, reason: &str, delay: Option<Duration>) -> Fault {
        let reason = Explanation::Other(reason.to_owned());
        Fault::Declined { status: self.status.as_u16(), reason, delay }
    }

    const fn cannot_serve(&self, role: Role) -> Fault {
        Fault::CannotServe { status: self.status.as_u16(), role }
    }

    fn location(&self) -> Option<&str> {
        self.headers.get(header::LOCATION)?.to_str().ok()
    }

    /// The URL to which the response redirects, without the path of the request.
    fn redirect_target(&self) -> String {
        let address = self.location().and_then(|location| location.split("/v1/").next());
        address.map_or_else(|| "another address".to_owned(), redact)
    }

    /// Explains a redirect that does not come from a standby.
    fn describe_other_redirect(&self) -> String {
        format!(
            "redirects to {}; add this address to `addr`, unless it is already listed or is the \
             login page of a proxy",
            self.redirect_target()
        )
    }

    /// Returns the delay in `Retry-After`. Returns `default` if that header is missing or is not a
    /// number of seconds.
    fn retry_after(&self, default: Duration) -> Duration {
        let value = self.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
        value
            .and_then(|value| value.trim().parse().ok())
            .map_or(default, |seconds| Duration::from_secs(seconds).min(MAX_RETRY_AFTER))
    }
}

impl fmt::Debug for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HTTP {} from {}", self.status.as_u16(), self.endpoint) // the body is sensitive
    }
}

/// Whether `message` contains `open PATH: permission denied`, which means that the operating system
/// denies Vault a file of its storage. Vault sends that with status 403, like a policy denial.
///
/// Returns `false` if the file is the token's own, because a new login then helps.
fn is_storage_error(message: &str) -> bool {
    let is_denied_open = |line: &str| {
        line.rsplit_once(": permission denied")
            .is_some_and(|(operation, _)| operation.split(' ').any(|word| word == "open"))
    };
    message.lines().any(is_denied_open) && !message.contains("invalid token")
}

/// Whether `message` is from the Transit engine, which has failed to decode the key. Vault has then
/// accepted the token, and has written the request to its audit log.
fn is_key_damaged(message: &str) -> bool {
    let engine_error = message.strip_prefix("1 error occurred:\n\t* ").unwrap_or_default();
    DAMAGED_ENTRY_ERRORS.iter().any(|beginning| engine_error.starts_with(beginning))
}

/// Ranks a fault by how final it is. If a response matches several faults, the lowest rank wins, so
/// that the call can still be retried.
const fn finality(fault: &Fault) -> u8 {
    match fault {
        Fault::TokenRejected | Fault::Locked(_) => 0,
        Fault::CannotServe { .. } => 1,
        Fault::Declined { .. } => 2,
        Fault::Stale(_) => 3,
        Fault::Hsm(_) => 4,
        _ => 5,
    }
}

#[cfg(test)]
mod tests;
