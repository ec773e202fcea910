//! What only the Terraform module guarantees.

use serde_json::json;

use super::{Team, Tool, assert_refused, assert_succeeded, can_use_key};
use crate::support::Run as _;

#[tokio::test]
#[ignore = "needs OpenTofu"]
async fn the_key_cannot_be_destroyed_or_reset() -> lab::Result {
    let mut team = Team::start(Tool::Module).await?;
    assert_succeeded(&team.setup("prod-1", &[]).await?);
    let transit = team.vault.admin().transit("kms");
    transit.rotate("prod-1").await?;
    let settings = json!({ "min_decryption_version": 2, "auto_rotate_period": "2160h" });
    transit.configure_key("prod-1", settings).await?;
    assert_succeeded(&team.tofu("prod-1", "plan -detailed-exitcode")?.run().await?);
    let key = transit.key("prod-1").await?;

    assert_refused(&team.tofu("prod-1", "destroy -auto-approve")?.run().await?, "prevent_destroy");
    assert_refused(&team.apply("prod-1", json!({ "cluster": "prod-2" })).await?, "prevent_destroy");
    team.write_root_module("prod-1", json!({})).await?;
    let output = team.tofu("prod-1", "apply -auto-approve")?.run().await?;
    assert_refused(&output, "deletion is not allowed");
    assert_eq!(transit.key("prod-1").await?.raw, key.raw);
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenTofu"]
async fn the_state_has_no_secret_id_and_no_transit_mount() -> lab::Result {
    let mut team = Team::start(Tool::Module).await?;
    let credential = team.create_cluster("prod-1").await?;
    assert_succeeded(&team.setup("prod-1", &["10.0.0.11/32", "10.0.1.0/24"]).await?);
    assert_succeeded(&team.tofu("prod-1", "plan -detailed-exitcode")?.run().await?);
    let state = std::fs::read_to_string(team.path("terraform/prod-1/terraform.tfstate"))?;
    assert!(state.contains("vault_approle_auth_backend_role"));
    assert!(!state.contains(&credential.secret_id));
    assert!(!state.contains("vault_approle_auth_backend_role_secret_id"));
    assert!(!state.contains("vault_mount"));
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenTofu"]
async fn the_script_does_not_change_what_the_module_manages() -> lab::Result {
    let mut team = Team::start(Tool::Module).await?;
    team.create_cluster("prod-1").await?;
    let before = team.snapshot().await?;
    let output = team.script("setup prod-1 --cidr 10.0.0.0/8")?.run().await?;
    assert_refused(&output, "Terraform manages the cluster");
    assert_eq!(team.snapshot().await?, before);
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenTofu"]
async fn a_second_key_is_granted_to_existing_tokens() -> lab::Result {
    let mut team = Team::start(Tool::Module).await?;
    let credential = team.create_cluster("prod-1").await?;
    let token = team.token(&credential).await?;
    team.vault.admin().transit("kms").create_key("prod-1-b").await?;
    let grant = |name| json!({ "additional_keys": [{ "mount": "kms", "name": name }] });
    assert_refused(&team.apply("prod-1", grant("prod-*")).await?, "without wildcards");
    assert!(!can_use_key(&token, "prod-1-b").await?);

    assert_succeeded(&team.apply("prod-1", grant("prod-1-b")).await?);
    assert!(can_use_key(&token, "prod-1-b").await?);
    assert!(can_use_key(&token, "prod-1").await?);
    Ok(())
}
