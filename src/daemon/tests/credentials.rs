//! A reload must not replace a token with one that cannot use the keys.

use super::fake_vault::denied;
use super::*;
use crate::vault::Verb;
use crate::vault::testing::{Reply, ok};

/// Starts a daemon that logs in to the cluster `b` as the role `first`, and then changes the role
/// ID file to `second`. That role is not allowed to use `denied_key`.
async fn start_and_change_role(denied_key: &'static str) -> Node {
    let node = Node::start_with(|setup| {
        let app_role = json!({ "roleIDFile": setup.write("role", "first"), "secretID": "secret" });
        setup.cluster("b")["auth"] = json!({ "appRole": app_role });
        setup.keks().push(json!({ "name": "other", "cluster": "b" }));
        setup.replace_ca();
    })
    .await;
    node.setup.write("role", "second");
    node.setup.vault.reply_with(denied(), move |_, request| {
        request.token.as_deref() == Some("second") && request.path.ends_with(denied_key)
    });
    node
}

/// Returns the token that the daemon uses for the KEK `other`.
async fn current_token(node: &Node) -> String {
    node.refresh().await;
    let requests = node.setup.vault.requests.lock();
    let last = requests.iter().rfind(|request| request.path.ends_with("/other"));
    last.unwrap().token.clone().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_changed_credential_needs_only_the_keys_of_its_own_cluster() {
    let mut node = start_and_change_role("new").await;
    node.reload().await.unwrap();
    assert_eq!(current_token(&node).await, "second");
}

#[tokio::test(start_paused = true)]
async fn a_credential_that_cannot_use_a_kek_takes_over_when_that_kek_is_removed() {
    let mut node = start_and_change_role("old").await;
    node.reload().await.unwrap();
    assert_eq!(current_token(&node).await, "first");
    node.setup.retire_old_kek();
    node.reload().await.unwrap();
    assert_eq!(current_token(&node).await, "second");
}

#[tokio::test(start_paused = true)]
async fn a_credential_for_a_new_client_is_not_given_to_the_current_client() {
    let changes: [fn(&mut Setup); 2] =
        [|setup| setup.cluster("b")["addr"] = json!("https://c:8200"), Setup::replace_ca];
    for change in changes {
        let mut node = start_and_change_role("new").await;
        change(&mut node.setup);
        node.setup.keks()[1]["transitKey"] = json!("other");
        assert_rejected(node.reload().await, "keyNames[1]");
        assert_eq!(current_token(&node).await, "first");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_client_must_not_lose_access_to_a_kek() {
    let allowed = || ok(r#"{"data":{}}"#);
    // The current client has the token `first`.
    for (new_token, old_reply, new_reply, is_accepted) in [
        ("first", allowed(), allowed(), true),
        ("first", allowed(), denied(), false),
        ("first", allowed(), Reply::Unreachable, false),
        ("first", Reply::Unreachable, denied(), true),
        ("second", allowed(), denied(), false),
        ("second", denied(), denied(), true),
        ("second", Reply::Unreachable, denied(), false),
        ("second", Reply::Unreachable, Reply::Unreachable, true),
    ] {
        let case = format!("{new_token}: from {old_reply:?} to {new_reply:?}");
        let mut node = Node::start().await;
        let vault = &node.setup.vault;
        vault.reply_with(old_reply, |host, request| host == "b" && request.verb == Verb::Decrypt);
        vault.reply_with(new_reply, |host, request| host == "c" && request.verb == Verb::Decrypt);
        *node.setup.cluster("b") =
            json!({ "addr": "https://c:8200", "auth": { "token": new_token } });
        assert_eq!(node.reload().await.is_ok(), is_accepted, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_without_a_token_has_no_access_to_lose() {
    let mut node = Node::start_with(|setup| {
        setup.cluster("b")["auth"] = json!({ "tokenFile": setup.directory.path().join("missing") });
    })
    .await;
    node.setup.vault.reply_with(denied(), |_, request| request.path.ends_with("/decrypt/old"));
    node.setup.cluster("b")["auth"] = json!({ "token": "second" });
    node.reload().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_new_kek_has_no_access_to_lose() {
    let mut node = Node::start().await;
    node.setup
        .vault
        .reply_with(denied(), |host, request| host == "c" && request.path.ends_with("/other"));
    node.setup.cluster("b")["addr"] = json!("https://c:8200");
    node.setup.keks().push(json!({ "name": "other", "cluster": "b" }));
    node.reload().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_corrected_path_ends_the_logins_for_the_rejected_one() {
    let mut node = Node::start_with(|setup| {
        setup.cluster("a")["auth"] = json!({ "appRole": { "roleID": "first" } });
    })
    .await;
    node.setup.vault.reply_with(denied(), |_, request| request.path.contains("/typo/"));
    node.setup.keks()[0]["mount"] = json!("typo");
    assert_rejected(node.reload().await, "keyNames[0]");
    node.setup.keks()[0]["mount"] = json!("transit");
    node.reload().await.unwrap();

    node.setup.vault.requests.lock().clear();
    wait_seconds(300).await;
    for request in node.setup.vault.requests.lock().iter() {
        assert!(
            request.verb != Verb::Login && !request.path.contains("/typo/"),
            "{}",
            request.path
        );
    }
}
