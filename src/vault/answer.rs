//! Answers of Vault and OpenBao, and what they mean. No other place decides this.
//!
//! Error texts differ between versions, so [`TEXTS`] has short parts that do not change. If the text is
//! unknown, the HTTP status decides. Three rules:
//!
//! * A standby can be some hundred milliseconds behind the active node. Refusals that this can
//!   cause, such as `encryption key not found`, are [`Fault::Stale`]: they are final only if the
//!   active node sends them.
//! * An answer that does not have Vault's JSON form comes from a proxy or load balancer. Other
//!   endpoints may be reachable without this proxy.
//! * During an election, every node answers that there is no leader. This does not count as a
//!   failure of the node.

use std::fmt;
use std::time::Duration;

use http::{HeaderMap, StatusCode, header};
use serde_json::Value;

use super::endpoint_name::EndpointName;
use super::error::{ELECTION, Fault, Refusal};
use super::request::Verb;
use super::role::Role;
use crate::text::redact;

/// The pause before a node that is behind is asked again.
const STANDBY_BEHIND: Duration = Duration::from_millis(100);

/// The pause after a rate limit without `Retry-After`.
const RATE_LIMIT: Duration = Duration::from_secs(1);

/// A longer `Retry-After` is shortened to this.
const LONGEST_RETRY_AFTER: Duration = Duration::from_secs(30);

/// The reason when an answer does not come from Vault.
pub(crate) const NOT_VAULTS: &str = "the answer is not Vault's; check the address, whether it is \
    http:// or https://, and that no proxy replaces Vault's error responses";

/// Which answers a row of [`TEXTS`] is about, by their status and the verb of their request.
type Scope = fn(u16, Verb) -> bool;

const OF_SERVER: Scope = |status, _| status >= 500;
const OF_REQUEST: Scope = |status, _| status == 400 || status >= 500;
/// Vault before 1.10 sends some errors about keys with status 500.
const OF_KEY: Scope = |status, verb| OF_REQUEST(status, verb) && verb.is_served_by_any_node();
const OF_WRITE: Scope = |status, verb| status >= 500 && verb.writes();
const OF_TOKEN: Scope = |status, verb| status == 403 && verb != Verb::Login;
const OF_LOGIN: Scope = |status, verb| status == 403 && verb == Verb::Login;

/// A row of [`TEXTS`]: its scope, parts of the error text in lower case, and their meaning.
type Row = (Scope, &'static [&'static str], fn(&Answer, Verb) -> Fault);

/// Known error texts. A row fits if the text contains all its parts. Every row is tried, and their order does
/// not matter: Vault wraps one error in another, so [`finality`] chooses between their meanings.
#[rustfmt::skip]
const TEXTS: &[Row] = &[
    (OF_KEY, &["message authentication failed"], |_, _| Fault::Stale(Refusal::WrongKey)),
    (OF_KEY, &["(too old)"], |_, _| Fault::Stale(Refusal::TooOld)),
    (OF_KEY, &["version is too new"], |_, _| Fault::Stale(Refusal::TooNew)),
    (OF_KEY, &["encryption key not found"], |_, _| Fault::Stale(Refusal::KeyNotFound)),
    (OF_KEY, &["soft-deleted"], |_, _| Fault::Stale(Refusal::KeyDeleted)),
    (OF_KEY, &["soft deleted"], |_, _| Fault::Stale(Refusal::KeyDeleted)),
    (OF_KEY, &["higher than the latest key version"], |_, _| Fault::Stale(Refusal::NoSuchVersion)),
    (OF_KEY, &["no such key version"], |_, _| Fault::Stale(Refusal::NoSuchVersion)),
    (OF_KEY, &["less than the minimum encryption"], |_, _| Fault::Refused(Refusal::BelowMinimumEncryption)),
    (OF_KEY, &["external key"], |answer, _| Fault::Hsm(answer.said())),

    (OF_TOKEN, &["invalid token"], |_, _| Fault::TokenRejected),
    (OF_TOKEN, &["bad token"], |_, _| Fault::TokenRejected),
    (OF_TOKEN, &["token is expired"], |_, _| Fault::TokenRejected),
    (OF_TOKEN, &["token has expired"], |_, _| Fault::TokenRejected),
    // When a policy denies a request, the text is a list with one entry. A standby that does not know the
    // key yet treats Encrypt as the creation of a key, which the policy forbids.
    (OF_TOKEN, &["1 error occurred", "permission denied"], |_, verb| match verb {
        Verb::Encrypt => Fault::Stale(Refusal::PolicyDenied),
        _ => Fault::Refused(Refusal::PolicyDenied),
    }),
    // Vault also answers this if the mount does not exist or a standby does not know it yet.
    (OF_LOGIN, &["permission denied"], |_, _| Fault::Stale(Refusal::PolicyDenied)),

    (OF_SERVER, &["is sealed"], |answer, _| answer.cannot_serve(Role::Sealed)),
    (OF_SERVER, &["not initialized"], |answer, _| answer.cannot_serve(Role::Uninitialised)),
    (OF_REQUEST, &["disabled in replication dr secondary"], |answer, _| answer.cannot_serve(Role::DrSecondary)),
    (OF_SERVER, &["namespace", "locked"], |answer, _| Fault::Locked(answer.status.as_u16())),
    (OF_SERVER, &["namespace", "is sealed"], |answer, _| Fault::Locked(answer.status.as_u16())),
    (OF_SERVER, &["active cluster node not found"], Answer::leaderless),
    (OF_SERVER, &["leadership lost"], Answer::leaderless),
    (OF_SERVER, &["no active vault instance found"], Answer::leaderless),
    (OF_SERVER, &["node is not active"], Answer::leaderless),
    (OF_SERVER, &["node not active"], Answer::leaderless),
    (OF_REQUEST, &["x-vault-index"], |answer, _| answer.declined(UNKNOWN_INDEX, None)),
    (OF_REQUEST, &["x-vault-inconsistent"], |answer, _| answer.declined(UNKNOWN_INDEX, None)),

    // These have status 500, although every node would refuse the request. A smaller one may work.
    (OF_SERVER, &["failed to parse batch"], Answer::bad_request),
    (OF_SERVER, &["associated_data"], Answer::bad_request),
    (OF_SERVER, &["exceeds allowed"], Answer::bad_request),
    (OF_SERVER, &["role", "does not exist"], Answer::bad_request),
    // The client certificate is not accepted, or is another one than at the login.
    (OF_WRITE, &["certificate"], Answer::bad_request),
    (OF_WRITE, &["failed to renew entry"], Answer::bad_request),
];

const UNKNOWN_INDEX: &str = "does not understand the index that was sent";
const BEHIND: &str = "is behind what was seen elsewhere";

/// An answer, received completely.
pub struct Answer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// A text if it is not JSON.
    pub body: Value,
    pub endpoint: EndpointName,
    /// Why Vault has not done what was requested. `None` if it has, and for the results of a batch, even
    /// with status 400 or 500: the caller checks each of them.
    pub fault: Option<Fault>,
    /// Whether the answer certainly comes from the active node.
    pub is_from_active: bool,
}

// === impl Answer ===

impl Answer {
    /// Classifies the answer to a request with this `verb`.
    pub fn new(
        verb: Verb,
        status: StatusCode,
        headers: HeaderMap,
        body: Value,
        endpoint: EndpointName,
    ) -> Self {
        let answer = Self { status, headers, body, endpoint, fault: None, is_from_active: false };
        // Without Vault's JSON form, a success comes from something else, such as a maintenance page.
        let is_done = match verb {
            Verb::Health if answer.body["sealed"].is_boolean() => true, // the status is the role
            _ if !status.is_success() => {
                matches!(status.as_u16(), 400 | 500)
                    && answer.body["data"]["batch_results"].is_array()
            }
            Verb::Login | Verb::RenewSelf => answer.body["auth"].is_object(),
            Verb::Health | Verb::Read => true,
            _ => answer.body["data"].is_object(),
        };
        Self { fault: (!is_done).then(|| answer.classify(verb)), ..answer }
    }

    fn classify(&self, verb: Verb) -> Fault {
        let status = self.status.as_u16();
        let errors = self.errors();
        let text = errors.as_deref().unwrap_or_default().to_ascii_lowercase();
        let has = |part: &&str| text.contains(part);
        let rows =
            TEXTS.iter().filter(|(scope, parts, _)| scope(status, verb) && parts.iter().all(has));
        if let Some(fault) = rows.map(|(.., meaning)| meaning(self, verb)).min_by_key(finality) {
            return fault;
        }

        let failed = |reason: &str| Fault::Failed { status, reason: reason.to_owned() };
        match (status, errors.is_some()) {
            (200..=299, _) => failed(NOT_VAULTS),
            // A standby keeps the path of the request. A proxy may redirect to its login page.
            (307, _) if self.location().is_none_or(|location| location.contains("/v1/")) => {
                Fault::Redirected { target: self.redirect_target() }
            }
            (300..=399, _) => self.declined(&self.other_redirect(), None),
            (403, true) if has(&"permission denied") => Fault::TokenRejected,
            (403, true) if verb != Verb::Login => Fault::Forbidden(self.said()),
            (403, false) => Fault::Forbidden("HTTP 403".to_owned()),
            (404, true)
                if verb == Verb::ReadKey
                    && !["no handler for route", "namespace", "unsupported"].iter().any(has) =>
            {
                Fault::Stale(Refusal::KeyNotFound)
            }
            (404 | 405, true) => Fault::Stale(Refusal::Misconfigured(self.said())),
            (408, _) => self.declined("gave up waiting", ELECTION),
            (412, _) => self.declined(BEHIND, Some(STANDBY_BEHIND)),
            (413, _) => self.bad_request(verb), // the server may accept a smaller batch
            // OpenBao: a standby has not reached the state in `X-Vault-Index`. Vault sends 412.
            (429, true) if !has(&"quota") => {
                self.declined(BEHIND, Some(self.retry_after(STANDBY_BEHIND)))
            }
            (429, is_from_vault) => {
                Fault::RateLimited { is_from_vault, pause: self.retry_after(RATE_LIMIT) }
            }
            (472, _) => self.cannot_serve(Role::DrSecondary),
            (473, _) => self.declined("is a performance standby that does not serve this", None),
            (474, _) => self.declined("is a standby without its active node", ELECTION),
            (530, _) => self.cannot_serve(Role::Removed),
            (502..=504, false) => failed(
                "a load balancer responds instead of Vault; it reaches no working node, limits the \
                 request rate, or replaces Vault's error responses",
            ),
            (500.., true) => {
                let errors = redact(errors.as_deref().unwrap_or_default());
                failed(&format!("reports a server error, which its log explains: {errors}"))
            }
            (500.., false) => failed("has a server error, which its log explains"),
            (_, false) => self.declined(NOT_VAULTS, ELECTION),
            (_, true) => self.bad_request(verb),
        }
    }

    /// Vault's error texts, which can quote the request. `None` if the body does not have Vault's
    /// form, for example because a proxy has answered.
    fn errors(&self) -> Option<String> {
        let errors = self.body["errors"].as_array()?.iter().filter_map(Value::as_str);
        Some(errors.collect::<Vec<_>>().join("; "))
    }

    /// The error texts without secrets, and the status.
    fn said(&self) -> String {
        format!("{} (HTTP {})", redact(&self.errors().unwrap_or_default()), self.status.as_u16())
    }

    fn bad_request(&self, _: Verb) -> Fault {
        Fault::Refused(Refusal::BadRequest(self.said()))
    }

    fn leaderless(&self, _: Verb) -> Fault {
        self.declined("has no active node", ELECTION)
    }

    fn declined(&self, reason: &str, pause: Option<Duration>) -> Fault {
        Fault::Declined { status: self.status.as_u16(), reason: reason.to_owned(), pause }
    }

    const fn cannot_serve(&self, role: Role) -> Fault {
        Fault::CannotServe { status: self.status.as_u16(), role }
    }

    fn location(&self) -> Option<&str> {
        self.headers.get(header::LOCATION)?.to_str().ok()
    }

    /// The address to which the response redirects, without the path of the request.
    fn redirect_target(&self) -> String {
        let address = self.location().and_then(|location| location.split("/v1/").next());
        address.map_or_else(|| "another address".to_owned(), redact)
    }

    /// Explains a redirect that does not come from a standby.
    fn other_redirect(&self) -> String {
        format!(
            "it redirects to {}; write this address in addr, unless it is there, or belongs to the \
             login page of a proxy",
            self.redirect_target()
        )
    }

    /// The pause in `Retry-After`, or `otherwise` if that is not a number of seconds.
    fn retry_after(&self, otherwise: Duration) -> Duration {
        let value = self.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
        value
            .and_then(|value| value.trim().parse().ok())
            .map_or(otherwise, |seconds| Duration::from_secs(seconds).min(LONGEST_RETRY_AFTER))
    }
}

impl fmt::Debug for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HTTP {} from {}", self.status.as_u16(), self.endpoint) // the body has secrets
    }
}

/// Of several meanings, the least final one counts, because it lets the call try again.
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
