//! `vault.sh allow-key`, which lets a cluster use a further Transit key.

use serde_json::json;

use super::{Team, Tool, assert_refused, assert_succeeded, can_use_key, known_key};
use crate::support::Run as _;

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn a_key_is_created_only_on_request_and_allowed_once() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let credential = team.create_cluster("prod-1").await?;
    let token = team.token(&credential).await?;
    let admin = team.vault.admin();
    let run = async |arguments: &str| team.script(arguments)?.run().await;

    assert_refused(&run("allow-key prod-1 prod-1-b").await?, "there is no key kms/keys/prod-1-b");
    assert_refused(&run("allow-key prod-2 prod-1-b --create").await?, "no cluster named prod-2");
    assert!(admin.read("kms/keys/prod-1-b").await.is_err());

    let created = run("allow-key prod-1 prod-1-b --create").await?;
    assert_succeeded(&created);
    let entry = known_key(admin, "prod-1-b", "kms/keys/prod-1-b").await?;
    assert_eq!(created.stdout, format!("{entry}\n"));
    assert!(can_use_key(&token, "prod-1-b").await? && can_use_key(&token, "prod-1").await?);

    let policy = async || admin.read("sys/policies/acl/kms-prod-1").await;
    let before = policy().await?["data"]["policy"].take();
    assert_refused(&run("allow-key prod-1 prod-1-b --create").await?, "already exists");
    assert_eq!(run("allow-key prod-1 prod-1-b").await?.stdout, created.stdout);
    assert_eq!(policy().await?["data"]["policy"], before);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn the_policy_is_checked_before_anything_is_changed() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    team.create_cluster("prod-1").await?;
    let admin = team.vault.admin();
    let original = admin.read("sys/policies/acl/kms-prod-1").await?["data"]["policy"].take();
    let original = original.as_str().unwrap_or_default();

    let denial = "path \"kms/decrypt/prod-1-b\" {\n  capabilities = [\"deny\"]\n}";
    let as_json = json!({ "path": { "kms/keys/prod-1": { "capabilities": ["read"] } } });
    for (policy, reason) in [
        (format!("{original}\n{denial}"), "has another rule for \"kms/decrypt/prod-1-b\""),
        (format!("{original}\n/*\n{denial}\n*/"), "has a /* comment"),
        (as_json.to_string(), "is in JSON"),
    ] {
        admin.write_policy("kms-prod-1", &policy).await?;
        assert_refused(&team.script("allow-key prod-1 prod-1-b --create")?.run().await?, reason);
        assert!(admin.read("kms/keys/prod-1-b").await.is_err());
    }

    // The recovery from a lost key must not have to wait for Terraform.
    admin.write_policy("kms-prod-1", &format!("# managed-by: terraform\n{original}")).await?;
    let output = team.script("allow-key prod-1 prod-1-b --create")?.run().await?;
    assert_succeeded(&output);
    assert!(output.stderr.contains("additional_keys"), "{}", output.stderr);
    Ok(())
}
