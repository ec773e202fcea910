//! Answers of Vault and OpenBao. [`Answer::fault`] is the only place that decides what one means.
//!
//! Error texts differ between versions, so the code searches them for short parts that do not
//! change. If the text is unknown, the HTTP status decides. Three rules:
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
use super::error::Fault;
use super::refusal::Refusal;
use super::request::Verb;
use super::role::Role;
use crate::text::redact;

/// The pause before a node without a leader is asked again.
const ELECTION: Option<Duration> = Some(Duration::from_millis(250));

/// The pause before a node that is behind is asked again.
const STANDBY_BEHIND: Duration = Duration::from_millis(100);

/// The pause after a rate limit without `Retry-After`.
const RATE_LIMIT: Duration = Duration::from_secs(1);

/// A longer `Retry-After` is shortened to this.
const LONGEST_RETRY_AFTER: Duration = Duration::from_secs(30);

/// The reason when an answer does not come from Vault.
pub(crate) const NOT_VAULTS: &str =
    "the answer is not Vault's; check the address and whether it is http:// or https://";

/// The reason when a rate limit rejects a request.
pub(super) const RATE_LIMITED: &str = "limits our rate";

/// Parts of Vault's error texts about a key, in lower case, and what they mean.
const ABOUT_A_KEY: [(&str, Refusal); 9] = [
    ("message authentication failed", Refusal::WrongKey),
    ("(too old)", Refusal::TooOld),
    ("version is too new", Refusal::TooNew),
    ("encryption key not found", Refusal::KeyNotFound),
    ("soft-deleted", Refusal::KeyDeleted),
    ("soft deleted", Refusal::KeyDeleted),
    ("higher than the latest key version", Refusal::NoSuchVersion),
    ("no such key version", Refusal::NoSuchVersion),
    ("less than the minimum encryption key version", Refusal::BelowMinimumEncryption),
];

/// Parts of texts that come with status 500, although every node would refuse the request. A smaller one may work.
const ABOUT_THE_REQUEST: [&str; 3] =
    ["failed to parse batch", "associated_data", "exceeds allowed"];

const TOKEN_REJECTED: [&str; 4] =
    ["invalid token", "bad token", "token is expired", "token has expired"];
const NO_ENGINE: [&str; 3] = ["no handler for route", "namespace", "unsupported"];
const LEADERLESS: [&str; 5] = [
    "active cluster node not found",
    "leadership lost",
    "no active vault instance found",
    "node is not active",
    "node not active",
];

/// An answer, received completely.
pub struct Answer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// A text if it is not JSON.
    pub body: Value,
    pub endpoint: EndpointName,
    /// Whether the answer certainly comes from the active node.
    pub is_from_active: bool,
}

// === impl Answer ===

impl Answer {
    /// Vault's error texts, which can quote the request. `None` if the body does not have Vault's
    /// form, for example because a proxy has answered.
    fn errors(&self) -> Option<String> {
        let errors = self.body["errors"].as_array()?.iter().filter_map(Value::as_str);
        Some(errors.collect::<Vec<_>>().join("; "))
    }

    /// What this answer to a `verb` means: `None` if Vault has done what was requested, and otherwise why
    /// not. An answer with the results of a batch counts as success even if its status is 400 or 500,
    /// because the caller checks each result.
    pub fn fault(&self, verb: Verb) -> Option<Fault> {
        let status = self.status.as_u16();
        let failed = |reason| Some(Fault::Failed { status, reason });
        let cannot_serve = |role| Some(Fault::CannotServe { status, role });
        let declined = |reason: &str, pause| {
            Some(Fault::Declined { status, reason: reason.to_owned(), pause })
        };
        let refused = |refusal| Some(Fault::Refused(refusal));
        let stale = |refusal| Some(Fault::Stale(refusal));
        if verb == Verb::Health {
            return None; // the health check interprets the answer itself
        }
        if self.status.is_success() {
            return if self.is_vaults(verb) { None } else { failed(NOT_VAULTS) };
        }
        let errors = self.errors();
        let text = errors.as_deref().unwrap_or_default().to_ascii_lowercase();
        let has = |part: &str| text.contains(part);
        let said = || format!("{} (HTTP {status})", redact(errors.as_deref().unwrap_or_default()));
        let is_of_a_key = verb.is_served_by_any_node();
        let about_key = ABOUT_A_KEY.into_iter().find(|(part, _)| is_of_a_key && has(part));
        // When a policy denies a request, Vault's error text is a list with one entry.
        let is_policy = has("1 error occurred") && has("permission denied");
        match status {
            // 307 is also the answer of a standby that cannot reach the active node.
            300..=399 => declined(&self.redirect(), ELECTION.filter(|_| status == 307)),
            400 | 500 if self.body["data"]["batch_results"].is_array() => None,
            403 if errors.is_none() => failed("refused by something before Vault"),
            408 => declined("gave up waiting", ELECTION),
            412 => declined("is behind what was seen elsewhere", Some(STANDBY_BEHIND)),
            413 => refused(Refusal::BadRequest(said())), // the server may accept a smaller batch
            429 if has("quota") || errors.is_none() => {
                declined(RATE_LIMITED, Some(self.retry_after(RATE_LIMIT)))
            }
            // OpenBao: a standby has not reached the state in `X-Vault-Index`. Vault sends 412.
            429 => {
                let pause = self.retry_after(STANDBY_BEHIND);
                declined("is behind what was seen elsewhere", Some(pause))
            }
            400..=471 if errors.is_none() => declined(NOT_VAULTS, ELECTION),

            // Vault also answers this if the mount does not exist or a standby does not know it yet.
            403 if verb == Verb::Login && has("permission denied") => stale(Refusal::PolicyDenied),
            403 if verb == Verb::Login => refused(Refusal::BadRequest(said())),
            403 if TOKEN_REJECTED.into_iter().any(&has) => Some(Fault::TokenRejected),
            // A standby that does not know the key yet treats Encrypt as the creation of a key,
            // which the policy forbids.
            403 if is_policy && verb == Verb::Encrypt => stale(Refusal::PolicyDenied),
            403 if is_policy => refused(Refusal::PolicyDenied),
            403 if has("permission denied") => Some(Fault::TokenRejected),
            404 if verb == Verb::ReadKey && !NO_ENGINE.into_iter().any(&has) => {
                stale(Refusal::KeyNotFound)
            }
            404 | 405 => stale(Refusal::Misconfigured(said())),

            472 => cannot_serve(Role::DrSecondary),
            473 => declined("is a performance standby that does not serve this", None),
            474 => declined("is a standby without its active node", ELECTION),
            530 => cannot_serve(Role::Removed),
            // Vault before 1.10 sends some errors about keys with status 500.
            400 | 500..=599 if has("path disabled in replication dr secondary mode") => {
                cannot_serve(Role::DrSecondary)
            }
            400 | 500..=599 if has("x-vault-index") || has("x-vault-inconsistent") => {
                declined("does not understand the index that was sent", None)
            }
            400 | 500..=599 if about_key.is_some() => about_key.map(|(_, refusal)| match refusal {
                Refusal::BelowMinimumEncryption => Fault::Refused(refusal),
                _ => Fault::Stale(refusal),
            }),

            500..=599 if has("namespace") && (has("locked") || has("is sealed")) => {
                Some(Fault::Locked(status))
            }
            500..=599 if has("is sealed") => cannot_serve(Role::Sealed),
            500..=599 if has("not initialized") => cannot_serve(Role::Uninitialised),
            500..=599 if LEADERLESS.into_iter().any(&has) => {
                declined("has no active node", ELECTION)
            }
            400..=599 if is_of_a_key && has("external key") => Some(Fault::Hsm(said())),
            500..=599
                if ABOUT_THE_REQUEST.into_iter().any(&has)
                    || has("role") && has("does not exist") =>
            {
                refused(Refusal::BadRequest(said()))
            }
            // The client certificate is not accepted, or is another one than at the login.
            500..=599 if verb.writes() && (has("certificate") || has("failed to renew entry")) => {
                refused(Refusal::BadRequest(said()))
            }
            502..=504 if errors.is_none() => {
                failed("a load balancer answers; probably no Vault node behind it works")
            }
            500..=599 => failed("has a server error, which its log explains"),
            _ => refused(Refusal::BadRequest(said())),
        }
    }

    /// Whether a successful answer has Vault's JSON form. One without it comes from something else,
    /// such as a proxy with a maintenance page.
    fn is_vaults(&self, verb: Verb) -> bool {
        match verb {
            Verb::Login | Verb::RenewSelf => self.body["auth"].is_object(),
            Verb::Health | Verb::Read => true,
            _ => self.body["data"].is_object(),
        }
    }

    /// Says where the answer redirects to, and what to do.
    fn redirect(&self) -> String {
        let target = self.headers.get(header::LOCATION).and_then(|target| target.to_str().ok());
        let target = target.and_then(|target| target.split("/v1/").next()).map(redact);
        format!(
            "it redirects to {}; write this address in addr, unless it is there, or belongs to the \
             login page of a proxy",
            target.unwrap_or_else(|| "another address".to_owned())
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

#[cfg(test)]
mod tests;
