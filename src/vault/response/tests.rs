//! Tests the classification of responses with the messages that Vault and OpenBao send.

use std::mem::discriminant;

use super::{Duration, Fault, HeaderMap, Response, VaultRefusal, Verb, header};
use crate::vault::testing::{error, response};
use Verb::{Decrypt, Encrypt, Login, LookupSelf, ReadKey, RenewSelf};

/// The expected classification of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expect {
    /// A success, or a rejection that every node would repeat.
    Final,
    /// A rejection that is final unless another endpoint serves the request.
    Unrecognized,
    /// The token was rejected.
    Token,
    /// A rejection that the active node must confirm.
    Stale,
    /// Try another endpoint. The response does not count as a failure of this endpoint.
    Declined,
    /// Try another endpoint. The response counts as a failure of this endpoint.
    Failure,
    /// Try another endpoint. This endpoint's circuit opens immediately.
    CannotServe,
    /// An ambiguous 403, which may come from a proxy. Try another endpoint, and check the token.
    Forbidden,
}

use Expect::{CannotServe, Declined, Failure, Final, Forbidden, Stale, Token, Unrecognized};

fn classification(fault: Option<&Fault>) -> Expect {
    match fault {
        None | Some(Fault::Refused(_)) => Final,
        Some(Fault::Unrecognized(_)) => Unrecognized,
        Some(Fault::TokenRejected) => Token,
        Some(Fault::Stale(_)) => Stale,
        Some(Fault::Declined { .. } | Fault::Locked(_)) => Declined,
        Some(Fault::Redirected { .. } | Fault::RateLimited { .. }) => Declined,
        Some(Fault::Forbidden(_)) => Forbidden,
        Some(Fault::Failed { .. }) => Failure,
        Some(Fault::CannotServe { .. }) => CannotServe,
        Some(fault) => panic!("{fault}"),
    }
}

fn fault_of(verb: Verb, status: u16, body: &str) -> Option<Fault> {
    response(verb, status, body).fault
}

/// The delay before the next request to the endpoint.
fn retry_delay(response: &Response) -> Option<Duration> {
    response.fault.as_ref()?.retry_after()
}

const DR_SECONDARY: &str = "path disabled in replication DR secondary mode";
const POLICY_DENIED: &str = "1 error occurred:\n\t* permission denied\n\n";
const UNREADABLE_KEY: &str =
    "1 error occurred:\n\t* open /srv/vault data/policy/_prod-1: permission denied\n\n";
const LEADERLESS: &str = "local node not active but active cluster node not found";
const LEADERSHIP_LOST: &str = "error performing token check: leadership lost";
const LOCKED_NAMESPACE: &str = "API access to this namespace has been locked by an administrator. \
    To unlock, use namespace unlock.";
const TOO_NEW: &str = "invalid ciphertext: version is too new";
const TOO_OLD: &str = "ciphertext or signature version is disallowed by policy (too old)";
const NOT_FOUND: &str = "encryption key not found";
const WRONG_KEY: &str = "cipher: message authentication failed";
const ABOVE_LATEST: &str = "requested version for encryption is higher than the latest key version";
const HMAC_ABOVE_LATEST: &str = "key version does not exist; latest key version is 1";
const BELOW_MINIMUM: &str =
    "requested version for encryption is less than the minimum encryption key version";
const NO_ROUTE: &str = "no handler for route \"transit/encrypt/kube\". route entry not found.";

#[test]
fn errors_are_classified_by_status_and_message() {
    let rows: &[(&str, Verb, u16, &str, Expect)] = &[
        ("sealed", Decrypt, 503, "Vault is sealed", CannotServe),
        ("sealed, while logging in", Login, 503, "Vault is sealed", CannotServe),
        ("not initialized", Decrypt, 503, "Vault is not initialized", CannotServe),
        ("DR secondary by text", Decrypt, 400, DR_SECONDARY, CannotServe),
        ("DR secondary by text and 5xx", Decrypt, 500, DR_SECONDARY, CannotServe),
        ("DR secondary by status", Decrypt, 472, "", CannotServe),
        ("performance standby", Decrypt, 473, "", Declined),
        ("standby without active node", Decrypt, 474, "", Declined),
        ("removed node", Decrypt, 530, "", CannotServe),
        ("no active node", Encrypt, 500, LEADERLESS, Declined),
        ("leadership lost", Decrypt, 500, LEADERSHIP_LOST, Declined),
        ("no active Vault", Decrypt, 503, "no active Vault instance found", Declined),
        ("node not active", RenewSelf, 503, "node is not active", Declined),
        ("bad gateway", Decrypt, 502, "", Failure),
        ("gateway timeout", Decrypt, 504, "", Failure),
        ("redirect to the active node", Encrypt, 307, "", Declined),
        ("another redirect", ReadKey, 302, "", Declined),
        ("behind the index", Decrypt, 412, "required index state not present", Declined),
        (
            "rate limit",
            Encrypt,
            429,
            "request path \"transit/\": rate limit quota exceeded",
            Declined,
        ),
        ("ciphertext of a version not replicated yet", Decrypt, 400, TOO_NEW, Stale),
        ("key not replicated yet, encrypt", Encrypt, 400, NOT_FOUND, Stale),
        ("key not replicated yet, decrypt", Decrypt, 400, NOT_FOUND, Stale),
        ("policy on encrypt, or key not replicated yet", Encrypt, 403, POLICY_DENIED, Stale),
        ("version not replicated yet", Encrypt, 400, ABOVE_LATEST, Stale),
        ("version not replicated yet", Verb::Hmac, 400, HMAC_ABOVE_LATEST, Stale),
        ("an index it cannot read", Decrypt, 400, "failed to decode \"X-Vault-Index\"", Declined),
        ("two indices", Encrypt, 400, "expected at most one value for \"X-Vault-Index\"", Declined),
        ("version below the minimum", Encrypt, 400, BELOW_MINIMUM, Final),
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
        ("policy", Decrypt, 403, POLICY_DENIED, Final),
        ("policy, key read", ReadKey, 403, POLICY_DENIED, Final),
        ("policy, lookup", LookupSelf, 403, POLICY_DENIED, Final),
        ("403 with an unknown text", Decrypt, 403, "forbidden", Forbidden),
        ("wrong key, or corrupted ciphertext", Decrypt, 400, WRONG_KEY, Stale),
        ("too old", Decrypt, 400, TOO_OLD, Stale),
        ("soft-deleted", Decrypt, 400, "soft-deleted key cannot be used", Stale),
        ("bad base64", Decrypt, 400, "invalid ciphertext: could not decode base64", Unrecognized),
        ("no prefix", Decrypt, 400, "invalid ciphertext: no prefix", Unrecognized),
        ("derived key", Encrypt, 400, "missing 'context' for key derivation", Unrecognized),
        ("too many items", Encrypt, 500, "JSON array exceeds allowed element count", Final),
        ("a long string", Encrypt, 500, "JSON string value exceeds allowed length", Final),
        (
            "too many strings",
            Encrypt,
            400,
            "refused JSON input due to high complexity",
            Unrecognized,
        ),
        ("too large", Encrypt, 413, "request body too large", Unrecognized),
        ("malformed batch", Encrypt, 500, "failed to parse batch input: 1 error", Final),
        ("malformed batch item", Decrypt, 500, "'[0].associated_data' expected string", Final),
        ("deleted AppRole", Verb::LookupSecretId, 500, "role \"kms\" does not exist", Final),
        ("another 5xx", Decrypt, 500, "internal error", Failure),
        ("wrong key, Vault 1.6", Decrypt, 500, "cipher: message authentication failed", Stale),
        ("another 5xx without a message", Decrypt, 599, "", Failure),
        ("no such mount", Encrypt, 404, NO_ROUTE, Stale),
        ("no such mount, key read", ReadKey, 404, NO_ROUTE, Stale),
        ("method not allowed", Encrypt, 405, "unsupported operation", Stale),
        ("no such namespace", Encrypt, 404, "namespace not found", Stale),
        ("locked namespace", Decrypt, 503, LOCKED_NAMESPACE, Declined),
        ("rejected secret id", Login, 400, "invalid role or secret ID", Unrecognized),
        ("wrong mount of a login, or not replicated yet", Login, 403, "permission denied", Stale),
        ("not renewable", RenewSelf, 400, "lease is not renewable", Unrecognized),
        ("batch token", RenewSelf, 400, "batch tokens cannot be renewed", Unrecognized),
        ("sealed, wrapped", RenewSelf, 500, "failed to renew entry: Vault is sealed", CannotServe),
        ("election, wrapped", RenewSelf, 500, "failed to renew entry: leadership lost", Declined),
        ("token, wrapped", Decrypt, 403, "1 error occurred: permission denied: bad token", Token),
        ("request timeout", Decrypt, 408, "", Declined),
        ("another 4xx", Decrypt, 418, "", Unrecognized),
        ("soft deleted", Decrypt, 400, "the key is soft deleted", Stale),
        ("no such version", Decrypt, 400, "no such key version", Stale),
        ("expired token", Decrypt, 403, "token is expired", Token),
        ("expired token, other wording", Decrypt, 403, "token has expired", Token),
        ("sealed namespace", Decrypt, 503, "namespace is sealed", Declined),
        ("active node not found", Decrypt, 500, "active cluster node not found", Declined),
        ("local node not active", Decrypt, 500, "local node not active", Declined),
        ("unknown header value", Decrypt, 400, "invalid X-Vault-Inconsistent", Declined),
        ("client certificate", Login, 500, "invalid certificate", Final),
        ("renewal", RenewSelf, 500, "failed to renew entry: policies have changed", Final),
        // A known message counts only with the status and the verb that it belongs to.
        ("sealed, with 400", Decrypt, 400, "Vault is sealed", Unrecognized),
        ("key not found, with 403", Decrypt, 403, NOT_FOUND, Forbidden),
        ("key not found, login", Login, 500, NOT_FOUND, Failure),
        ("certificate, with 403", RenewSelf, 403, "invalid certificate", Forbidden),
        ("certificate, decrypt", Decrypt, 500, "invalid certificate", Failure),
        ("invalid token, with 500", Decrypt, 500, "invalid token", Failure),
        ("expired JWT", Login, 403, "token is expired", Unrecognized),
        ("permission denied, with 500", Login, 500, "permission denied", Failure),
    ];
    for (name, verb, status, text, expected) in rows {
        let fault = fault_of(*verb, *status, &error(text));
        assert_eq!(classification(fault.as_ref()), *expected, "row `{name}`: {fault:?}");
    }
}

#[test]
fn a_file_that_vault_may_not_open_is_a_server_error() {
    for verb in [Encrypt, Decrypt, Verb::Hmac, ReadKey, LookupSelf, Login] {
        for text in [UNREADABLE_KEY, "failed to read: open data/policy/_prod-1: permission denied"]
        {
            let fault = fault_of(verb, 403, &error(text)).unwrap();
            assert_eq!(classification(Some(&fault)), Failure, "{verb:?}: {fault:?}");
            assert!(
                fault.to_string().ends_with("_prod-1: permission denied (HTTP 403)"),
                "{fault}"
            );
        }
    }
}

#[test]
fn a_403_that_only_resembles_a_storage_error_keeps_its_meaning() {
    for (text, expected) in [
        ("2 errors occurred:\n\t* open /srv/token: permission denied\n\t* invalid token\n", Token),
        ("1 error occurred: permission denied", Final),
        ("1 error occurred: permission denied, so open a ticket", Final),
        ("1 error occurred:\n\t* open a ticket\n\t* policy: permission denied", Final),
        ("1 error occurred:\n\t* rule reopen failed: permission denied", Final),
        ("open /srv/policy: no such file or directory", Forbidden),
    ] {
        let fault = fault_of(Decrypt, 403, &error(text));
        assert_eq!(classification(fault.as_ref()), expected, "{text}");
    }
}

#[test]
fn bodies_without_an_error_message_are_classified() {
    let batch = r#"{"data":{"batch_results":[{"error":"encryption key not found"}]}}"#;
    let rows: &[(&str, Verb, u16, &str, Expect)] = &[
        ("batch with failed items", Decrypt, 400, batch, Final),
        ("batch with failed items, 500", Decrypt, 500, batch, Final),
        ("batch with another status", Decrypt, 502, batch, Failure),
        ("413 from a proxy", Encrypt, 413, "<html>Too Large</html>", Unrecognized),
        ("success of a revocation", Verb::RevokeSelf, 204, "", Final),
        ("key not replicated yet, read", ReadKey, 404, r#"{"errors":[]}"#, Stale),
        ("index not reached", Decrypt, 429, r#"{"errors":[]}"#, Declined),
        ("403 from a proxy", Decrypt, 403, "<html>Forbidden</html>", Forbidden),
        ("503 from a proxy", Decrypt, 503, "<html>Unavailable</html>", Failure),
        ("empty 500", Decrypt, 500, "", Failure),
        ("errors that are not a list", Decrypt, 400, r#"{"errors":"no"}"#, Declined),
        ("binary", Decrypt, 400, "\u{0}\u{1}\u{2}", Declined),
        ("plain HTTP at a TLS port", Login, 400, "Client sent an HTTP request", Declined),
        ("404 from a proxy", ReadKey, 404, "<html>Not Found</html>", Declined),
        ("a proxy that wants a login", Decrypt, 407, "", Declined),
        ("success", Encrypt, 200, r#"{"data":{"ciphertext":""}}"#, Final),
        ("success of a login", Login, 200, r#"{"auth":{},"data":null}"#, Final),
        ("a maintenance page", Encrypt, 200, "<html>back soon</html>", Failure),
        ("a maintenance page for logins", Login, 200, "<html>back soon</html>", Failure),
        ("JSON from another service", Decrypt, 200, r#"{"status":"ok"}"#, Failure),
        ("no data", ReadKey, 200, r#"{"data":null}"#, Failure),
        ("truncated JSON", Decrypt, 200, r#"{"data":{"plaintext":"cGlu"#, Failure),
        ("nothing", Decrypt, 204, "", Failure),
    ];
    for (name, verb, status, body, expected) in rows {
        let fault = fault_of(*verb, *status, body);
        assert_eq!(classification(fault.as_ref()), *expected, "row `{name}`: {fault:?}");
    }
}

#[test]
fn retry_after_is_honored_up_to_a_limit() {
    let quota = error("rate limit quota exceeded");
    for (value, seconds) in [("7", 7), ("86400", 30), ("soon", 1), ("", 1), ("-1", 1)] {
        let mut headers = HeaderMap::new();
        headers.insert(header::RETRY_AFTER, value.parse().unwrap());
        let Response { status, body, endpoint, .. } = response(Decrypt, 429, &quota);
        let limited = Response::new(Decrypt, status, headers, body, endpoint);
        assert_eq!(retry_delay(&limited), Some(Duration::from_secs(seconds)), "{value}");
    }
}

#[test]
fn election_errors_are_retried_after_250_ms() {
    for (status, text) in [(500, LEADERLESS), (500, LEADERSHIP_LOST), (307, "")] {
        let delay = retry_delay(&response(Decrypt, status, &error(text)));
        assert_eq!(delay, Some(Duration::from_millis(250)), "{status} {text}");
    }
}

#[test]
fn a_gateway_error_does_not_show_whether_vault_processed_the_request() {
    // The HTTP status, the error message, and whether Vault may have processed the request.
    let rows = [
        (408, "", true),
        (500, "no such words", true),
        (403, UNREADABLE_KEY, true),
        (403, POLICY_DENIED, false),
        (502, "", true),
        (503, "", true),
        (504, "", true),
        (200, "", false),
        (307, "", false),
        (412, "", false),
        (429, "rate limit quota exceeded", false),
        (473, "", false),
        (500, LEADERLESS, false),
        (503, "Vault is sealed", false),
    ];
    for (status, text, maybe_processed) in rows {
        let fault = fault_of(Login, status, &error(text)).unwrap();
        assert_eq!(fault.maybe_processed(), maybe_processed, "{status} {text}");
    }
}

#[test]
fn a_404_means_a_missing_key_only_if_transit_was_asked_for_the_key() {
    for (verb, text, expected) in [
        (ReadKey, "", true),
        (ReadKey, NO_ROUTE, false),
        (ReadKey, "namespace not found", false),
        (ReadKey, "unsupported path", false),
        (Encrypt, "", false),
    ] {
        let fault = fault_of(verb, 404, &error(text)).unwrap();
        assert_eq!(fault == Fault::Stale(VaultRefusal::KeyNotFound), expected, "{verb:?} {text}");
    }
}

#[test]
fn a_version_below_the_minimum_has_its_own_refusal() {
    let fault = fault_of(Encrypt, 400, &error(BELOW_MINIMUM));
    assert_eq!(fault, Some(Fault::Refused(VaultRefusal::BelowMinimumEncryption)));
}

#[test]
fn the_least_final_of_several_errors_decides() {
    let fault = |text: &str| fault_of(Encrypt, 500, &error(text)).unwrap();
    let least_final_first = [
        LOCKED_NAMESPACE,
        "not initialized",
        LEADERSHIP_LOST,
        WRONG_KEY,
        "external key",
        BELOW_MINIMUM,
    ];
    for pair in least_final_first.windows(2) {
        let combined = fault(&pair.join(": "));
        assert_eq!(discriminant(&combined), discriminant(&fault(pair[0])), "{pair:?}");
    }
}

#[test]
fn only_a_redirect_to_an_api_path_comes_from_a_standby() {
    let redirect_to = |location: &str| {
        let headers = HeaderMap::from_iter([(header::LOCATION, location.parse().unwrap())]);
        let Response { status, body, endpoint, .. } = response(Decrypt, 307, "");
        Response::new(Decrypt, status, headers, body, endpoint).fault.unwrap()
    };
    let target = "https://active:8200".to_owned();
    assert_eq!(
        redirect_to("https://active:8200/v1/kms/decrypt/prod-1"),
        Fault::Redirected { target }
    );
    assert!(matches!(redirect_to("https://proxy/login"), Fault::Declined { .. }));
}

#[test]
fn a_lagging_standby_is_retried_after_100_ms() {
    for (status, body) in [(412, r#"{"errors":[]}"#), (412, ""), (429, r#"{"errors":[]}"#)] {
        let delay = retry_delay(&response(Decrypt, status, body));
        assert_eq!(delay, Some(Duration::from_millis(100)), "{status} {body}");
    }
}

#[test]
fn only_an_entry_that_cannot_be_decoded_is_a_damaged_key() {
    let is_damaged = |verb, message: &str| {
        let body =
            serde_json::json!({ "errors": [format!("1 error occurred:\n\t* {message}\n\n")] });
        let fault = fault_of(verb, 500, &body.to_string());
        matches!(fault, Some(Fault::Stale(VaultRefusal::KeyDamaged(_))))
    };
    let flipped_bit = "decryption failed: cipher: message authentication failed";
    for (verb, message, expected) in [
        (ReadKey, flipped_bit, true),
        (ReadKey, "decryption failed: version bytes mis-match", true),
        (ReadKey, "no decryption key available for term 7", true),
        (ReadKey, "invalid value", true),
        (ReadKey, "illegal base64 data at input byte 20", true),
        (ReadKey, r"invalid character '\x00' looking for beginning of value", true),
        (ReadKey, "unexpected EOF", true),
        (Encrypt, "unexpected EOF", false),
        (Decrypt, flipped_bit, false),
        (LookupSelf, "unexpected EOF", false),
        (ReadKey, "read /data/logical/1/policy/_kube: input/output error", false),
        (ReadKey, "failed to receive message: unexpected EOF", false),
        (ReadKey, "internal error", false),
    ] {
        assert_eq!(is_damaged(verb, message), expected, "{verb:?} {message}");
    }
}
