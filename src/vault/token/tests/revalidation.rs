//! The lookup of a token after Vault has rejected a request with it.

use super::*;

/// Makes a new token the current one, and returns it.
fn replace_token(tokens: &TokenManager) -> Token {
    let token = new_token();
    tokens.state.send_replace(state_with(&token));
    token
}

#[tokio::test(start_paused = true)]
async fn calls_that_are_rejected_together_share_the_lookup_of_a_valid_token() {
    let (tokens, scripted) = idle_manager(served());
    let token = replace_token(&tokens);
    tokio::join!(tokens.revalidate(&token), tokens.revalidate(&token));
    assert_eq!(scripted.count(Verb::LookupSelf), 1);
}

#[tokio::test(start_paused = true)]
async fn an_expired_token_is_discarded_without_a_lookup() {
    let (tokens, scripted) = idle_manager(served());
    let token = replace_token(&tokens);
    wait_seconds(3_600).await;
    tokens.revalidate(&token).await;
    assert!(tokens.state.borrow().needs_login());
    assert_eq!(scripted.count(Verb::LookupSelf), 0);
}

#[tokio::test(start_paused = true)]
async fn a_token_with_a_use_limit_is_discarded_after_a_403_but_not_in_an_outage() {
    for (reply, is_kept) in [(ambiguous_403(), false), (Reply::Unreachable, true)] {
        let (tokens, _) = idle_manager(reply);
        let state = state_with_use_limit();
        let token = state.token.clone().unwrap();
        tokens.state.send_replace(state);
        tokens.revalidate(&token).await;
        assert_eq!(tokens.state.borrow().has_token(), is_kept);
    }
}

#[tokio::test(start_paused = true)]
async fn the_lookup_of_a_replaced_token_does_not_affect_its_successor() {
    for reply in [token_rejected(), ambiguous_403()] {
        let (tokens, scripted) = idle_manager(reply);
        let token = replace_token(&tokens);
        tokio::join!(tokens.revalidate(&token), async { replace_token(&tokens) });
        assert_eq!(scripted.count(Verb::LookupSelf), 1);
        assert_eq!(finding(&tokens.state.borrow()).level, Level::Ok);
    }
}

#[tokio::test(start_paused = true)]
async fn the_error_of_an_early_login_is_reported_until_a_lookup_succeeds() {
    for (reply, is_reported) in [(ambiguous_403(), true), (served(), false)] {
        let (tokens, _) = idle_manager(reply);
        let token = replace_token(&tokens);
        let login_error = Some("the role is locked".to_owned());
        let forbidden = ForbiddenLookup { explanation: String::new(), login_error };
        tokens.state.send_modify(|state| state.forbidden_lookup = Some(forbidden));
        tokens.revalidate(&token).await;
        let finding = finding(&tokens.state.borrow());
        assert_eq!(finding.text.contains("The role is locked"), is_reported, "{finding}");
    }
}
