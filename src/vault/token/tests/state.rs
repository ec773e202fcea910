//! Leases, and what the state of the token reports.

use super::*;
use crate::health::diagnosis::ProblemKind;

fn forbidden_lookup() -> Option<ForbiddenLookup> {
    Some(ForbiddenLookup { explanation: "forbidden".to_owned(), login_error: None })
}

#[test]
fn a_ttl_of_zero_is_unlimited_only_without_an_expiry_time() {
    assert_eq!(Lease::parse(&json!({ "ttl": 0 })).unwrap().ttl, None);
    let expiring = json!({ "ttl": 0, "expire_time": "2030-01-01T00:00:00Z" });
    assert_eq!(Lease::parse(&expiring).unwrap().ttl, Some(Duration::ZERO));
}

#[test]
fn a_ttl_is_capped_at_a_hundred_years() {
    let lease = Lease::parse(&json!({ "ttl": u64::MAX })).unwrap();
    assert_eq!(lease.ttl, Some(Duration::from_secs(36_600 * 86_400)));
}

#[test]
fn the_original_ttl_is_the_creation_ttl_unless_more_time_remains() {
    for (ttl, expected) in [(30, 90), (120, 120)] {
        let lease = Lease::parse(&json!({ "ttl": ttl, "creation_ttl": 90 })).unwrap();
        assert_eq!(lease.original_ttl.as_secs(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_token_from_a_login_expires() {
    let from_login = state_with(&new_token());
    let from_file = state_with(&Token { issued_at: None, ..new_token() });
    wait_seconds(3_599).await;
    assert!(from_login.has_token());
    wait_seconds(1).await;
    assert!(!from_login.has_token());
    assert!(from_file.has_token());
}

#[test]
fn the_credential_is_not_named_while_the_token_is_being_replaced() {
    let mut named = state_with(&new_token());
    named.credential_name = Some((None, "2027".to_owned()));
    assert_eq!(named.credential_name(), Some("2027"));

    let failure = LoginFailure {
        message: "failed".to_owned(),
        kind: ProblemKind::VaultSealed,
        retry_at: None,
    };
    for state in [
        TokenState { needs_replacement: true, ..named.clone() },
        TokenState { login_failure: Some(failure), ..named.clone() },
        TokenState { forbidden_lookup: forbidden_lookup(), ..named },
    ] {
        assert_eq!(state.credential_name(), None, "{state:?}");
    }
}

#[test]
fn problems_with_a_token_are_reported_only_while_it_is_in_use() {
    let healthy = || state_with(&new_token());
    let reason = || "reason".to_owned();
    for (mut state, level) in [
        (healthy(), Level::Ok),
        (TokenState { forbidden_lookup: forbidden_lookup(), ..healthy() }, Level::Error),
        (TokenState { reload_failure: Some((None, reason())), ..healthy() }, Level::Warning),
        (state_with_use_limit(), Level::Warning),
        (TokenState { next_login: NextLogin::UsedUp, ..healthy() }, Level::Warning),
        (TokenState { next_login: NextLogin::Fails(reason()), ..healthy() }, Level::Warning),
    ] {
        assert_eq!(finding(&state).level, level, "{state:?}");
        state.token = None;
        assert_eq!(finding(&state).level, Level::Pending, "{state:?}");
    }
}

#[test]
fn a_used_up_secret_id_does_not_hide_a_failed_renewal() {
    let mut state = state_with(&new_token());
    state.next_login = NextLogin::UsedUp;
    state.renewal_error = Some("renewal failed".to_owned());
    assert!(finding(&state).text.contains("renewal failed"));
}
