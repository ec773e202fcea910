use super::{Answer, Duration, HeaderMap, Verb, header};
use crate::vault::testing::{answer, error};
use Verb::{Decrypt, Encrypt, Login, LookupSelf, ReadKey, RenewSelf};

/// What the answer of a table row means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expect {
    Final,
    Token,
    Stale,
    /// Try another endpoint. The answer does not count as a failure of this one.
    Other,
    /// Try another endpoint. The answer counts as a failure of this one.
    Fault,
    /// Try another endpoint. The circuit of this one opens at once.
    Eject,
    /// Try another endpoint, and check the token.
    Forbidden,
}

use Expect::{Eject, Fault, Final, Forbidden, Other, Stale, Token};

fn word(fault: Option<&super::Fault>) -> Expect {
    match fault {
        None | Some(super::Fault::Refused(_)) => Final,
        Some(super::Fault::TokenRejected) => Token,
        Some(super::Fault::Stale(_)) => Stale,
        Some(super::Fault::Declined { .. } | super::Fault::Locked(_)) => Other,
        Some(super::Fault::Redirected { .. } | super::Fault::RateLimited { .. }) => Other,
        Some(super::Fault::Forbidden(_)) => Forbidden,
        Some(super::Fault::Failed { .. }) => Fault,
        Some(super::Fault::CannotServe { .. }) => Eject,
        Some(fault) => panic!("{fault}"),
    }
}

fn fault_of(verb: Verb, status: u16, body: &str) -> Option<super::Fault> {
    answer(verb, status, body).fault
}

/// The pause before the next request to the endpoint.
fn pause(answer: &Answer) -> Option<Duration> {
    answer.fault.as_ref()?.retry_after()
}

const DR: &str = "path disabled in replication DR secondary mode";
const ACL: &str = "1 error occurred:\n\t* permission denied\n\n";
const LEADERLESS: &str = "local node not active but active cluster node not found";
const ACTIVE_LOST: &str = "error performing token check: leadership lost";
const LOCKED_NAMESPACE: &str = "API access to this namespace has been locked by an administrator. \
    To unlock, use namespace unlock.";
const TOO_NEW: &str = "invalid ciphertext: version is too new";
const TOO_OLD: &str = "ciphertext or signature version is disallowed by policy (too old)";
const NOT_FOUND: &str = "encryption key not found";
const MAC: &str = "cipher: message authentication failed";
const ABOVE: &str = "requested version for encryption is higher than the latest key version";
const BELOW: &str =
    "requested version for encryption is less than the minimum encryption key version";
const NO_ROUTE: &str = "no handler for route \"transit/encrypt/kube\". route entry not found.";

#[test]
fn every_row_of_the_answer_table_holds() {
    let rows: &[(&str, Verb, u16, &str, Expect)] = &[
        ("sealed", Decrypt, 503, "Vault is sealed", Eject),
        ("sealed, while logging in", Login, 503, "Vault is sealed", Eject),
        ("not initialised", Decrypt, 503, "Vault is not initialized", Eject),
        ("DR secondary by text", Decrypt, 400, DR, Eject),
        ("DR secondary by text and 5xx", Decrypt, 500, DR, Eject),
        ("DR secondary by status", Decrypt, 472, "", Eject),
        ("performance standby", Decrypt, 473, "", Other),
        ("standby without active node", Decrypt, 474, "", Other),
        ("removed node", Decrypt, 530, "", Eject),
        ("no active node", Encrypt, 500, LEADERLESS, Other),
        ("leadership lost", Decrypt, 500, ACTIVE_LOST, Other),
        ("no active Vault", Decrypt, 503, "no active Vault instance found", Other),
        ("node not active", RenewSelf, 503, "node is not active", Other),
        ("bad gateway", Decrypt, 502, "", Fault),
        ("gateway timeout", Decrypt, 504, "", Fault),
        ("redirect to the active node", Encrypt, 307, "", Other),
        ("another redirect", ReadKey, 302, "", Other),
        ("behind the index", Decrypt, 412, "required index state not present", Other),
        ("rate limit", Encrypt, 429, "request path \"transit/\": rate limit quota exceeded", Other),
        ("ciphertext of a version not known yet", Decrypt, 400, TOO_NEW, Stale),
        ("key not known yet, encrypt", Encrypt, 400, NOT_FOUND, Stale),
        ("key not known yet, decrypt", Decrypt, 400, NOT_FOUND, Stale),
        ("policy on encrypt, or key not known yet", Encrypt, 403, ACL, Stale),
        ("version not known yet", Encrypt, 400, ABOVE, Stale),
        ("an index it cannot read", Decrypt, 400, "failed to decode \"X-Vault-Index\"", Other),
        ("two indices", Encrypt, 400, "expected at most one value for \"X-Vault-Index\"", Other),
        ("version below the minimum", Encrypt, 400, BELOW, Final),
        ("bare permission denied", Decrypt, 403, "permission denied", Token),
        ("bare, encrypt", Encrypt, 403, "permission denied", Token),
        ("bare, lookup", LookupSelf, 403, "permission denied", Token),
        ("invalid token", Decrypt, 403, "invalid token", Token),
        (
            "invalid token in a list",
            Encrypt,
            403,
            "2 errors occurred:\n\t* permission denied\n\t* invalid token\n\n",
            Token,
        ),
        ("bad token", Decrypt, 403, "bad token", Token),
        ("policy", Decrypt, 403, ACL, Final),
        ("policy, key read", ReadKey, 403, ACL, Final),
        ("policy, lookup", LookupSelf, 403, ACL, Final),
        ("403 with an unknown text", Decrypt, 403, "forbidden", Forbidden),
        ("another key, or damage", Decrypt, 400, MAC, Stale),
        ("too old", Decrypt, 400, TOO_OLD, Stale),
        ("soft-deleted", Decrypt, 400, "soft-deleted key cannot be used", Stale),
        ("bad base64", Decrypt, 400, "invalid ciphertext: could not decode base64", Final),
        ("no prefix", Decrypt, 400, "invalid ciphertext: no prefix", Final),
        ("derived key", Encrypt, 400, "missing 'context' for key derivation", Final),
        ("too many items", Encrypt, 500, "JSON array exceeds allowed element count", Final),
        ("a long string", Encrypt, 500, "JSON string value exceeds allowed length", Final),
        ("too many strings", Encrypt, 400, "refused JSON input due to high complexity", Final),
        ("too large", Encrypt, 413, "request body too large", Final),
        ("malformed batch", Encrypt, 500, "failed to parse batch input: 1 error", Final),
        ("malformed batch item", Decrypt, 500, "'[0].associated_data' expected string", Final),
        ("deleted AppRole", Verb::Read, 500, "role \"kms\" does not exist", Final),
        ("another 5xx", Decrypt, 500, "internal error", Fault),
        ("another key, Vault 1.6", Decrypt, 500, "cipher: message authentication failed", Stale),
        ("another 5xx without words", Decrypt, 599, "", Fault),
        ("no such mount", Encrypt, 404, NO_ROUTE, Stale),
        ("no such mount, key read", ReadKey, 404, NO_ROUTE, Stale),
        ("method not allowed", Encrypt, 405, "unsupported operation", Stale),
        ("no such namespace", Encrypt, 404, "namespace not found", Stale),
        ("locked namespace", Decrypt, 503, LOCKED_NAMESPACE, Other),
        ("rejected secret id", Login, 400, "invalid role or secret ID", Final),
        ("wrong mount of a login, or not known yet", Login, 403, "permission denied", Stale),
        ("not renewable", RenewSelf, 400, "lease is not renewable", Final),
        ("batch token", RenewSelf, 400, "batch tokens cannot be renewed", Final),
        ("sealed, wrapped", RenewSelf, 500, "failed to renew entry: Vault is sealed", Eject),
        ("election, wrapped", RenewSelf, 500, "failed to renew entry: leadership lost", Other),
        ("token, wrapped", Decrypt, 403, "1 error occurred: permission denied: bad token", Token),
        ("request timeout", Decrypt, 408, "", Other),
        ("another 4xx", Decrypt, 418, "", Final),
    ];
    for (name, verb, status, text, expected) in rows {
        let fault = fault_of(*verb, *status, &error(text));
        assert_eq!(word(fault.as_ref()), *expected, "row `{name}`: {fault:?}");
    }
}

#[test]
fn every_row_that_is_more_than_a_text_holds() {
    let batch = r#"{"data":{"batch_results":[{"error":"encryption key not found"}]}}"#;
    let rows: &[(&str, Verb, u16, &str, Expect)] = &[
        ("batch with failed items", Decrypt, 400, batch, Final),
        ("batch with failed items, 500", Decrypt, 500, batch, Final),
        ("key not known yet, read", ReadKey, 404, r#"{"errors":[]}"#, Stale),
        ("index not reached", Decrypt, 429, r#"{"errors":[]}"#, Other),
        ("403 of something in between", Decrypt, 403, "<html>Forbidden</html>", Forbidden),
        ("503 of something in between", Decrypt, 503, "<html>Unavailable</html>", Fault),
        ("empty 500", Decrypt, 500, "", Fault),
        ("errors that are no list", Decrypt, 400, r#"{"errors":"no"}"#, Other),
        ("binary", Decrypt, 400, "\u{0}\u{1}\u{2}", Other),
        ("plain HTTP at a TLS port", Login, 400, "Client sent an HTTP request", Other),
        ("404 of something in between", ReadKey, 404, "<html>Not Found</html>", Other),
        ("a proxy that wants a login", Decrypt, 407, "", Other),
        ("success", Encrypt, 200, r#"{"data":{"ciphertext":""}}"#, Final),
        ("success of a login", Login, 200, r#"{"auth":{},"data":null}"#, Final),
        ("a maintenance page", Encrypt, 200, "<html>back soon</html>", Fault),
        ("a maintenance page for logins", Login, 200, "<html>back soon</html>", Fault),
        ("JSON of something else", Decrypt, 200, r#"{"status":"ok"}"#, Fault),
        ("no data", ReadKey, 200, r#"{"data":null}"#, Fault),
        ("JSON that is cut short", Decrypt, 200, r#"{"data":{"plaintext":"cGlu"#, Fault),
        ("nothing", Decrypt, 204, "", Fault),
    ];
    for (name, verb, status, body, expected) in rows {
        let fault = fault_of(*verb, *status, body);
        assert_eq!(word(fault.as_ref()), *expected, "row `{name}`: {fault:?}");
    }
}

#[test]
fn retry_after_is_honoured_within_reason() {
    let quota = error("rate limit quota exceeded");
    for (value, seconds) in [("7", 7), ("86400", 30), ("soon", 1), ("", 1), ("-1", 1)] {
        let mut headers = HeaderMap::new();
        headers.insert(header::RETRY_AFTER, value.parse().unwrap());
        let Answer { status, body, endpoint, .. } = answer(Decrypt, 429, &quota);
        let answer = Answer::new(Decrypt, status, headers, body, endpoint);
        assert_eq!(pause(&answer), Some(Duration::from_secs(seconds)), "{value}");
    }
}

#[test]
fn an_election_is_tried_again_after_a_quarter_of_a_second() {
    for (status, text) in [(500, LEADERLESS), (500, ACTIVE_LOST), (307, "")] {
        let pause = pause(&answer(Decrypt, status, &error(text)));
        assert_eq!(pause, Some(Duration::from_millis(250)), "{status} {text}");
    }
}

#[test]
fn what_a_gateway_says_leaves_open_whether_vault_has_served_the_request() {
    let rows = [
        (408, "", true),
        (500, "no such words", true),
        (502, "", true),
        (503, "", true),
        (504, "", true),
        (307, "", false),
        (412, "", false),
        (429, "rate limit quota exceeded", false),
        (473, "", false),
        (500, LEADERLESS, false),
        (503, "Vault is sealed", false),
    ];
    for (status, text, maybe_served) in rows {
        let fault = fault_of(Login, status, &error(text)).unwrap();
        assert_eq!(fault.maybe_processed(), maybe_served, "{status} {text}");
    }
}
