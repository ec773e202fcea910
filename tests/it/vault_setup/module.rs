//! What only the Terraform module guarantees.

use lab::Authority;
use serde_json::json;

use super::{Credential, Team, Tool, assert_refused, assert_succeeded, can_use_key};
use crate::support::Run as _;

#[tokio::test]
#[ignore = "needs OpenTofu"]
async fn the_key_cannot_be_destroyed_or_reset() -> lab::Result {
    let mut team = Team::start(Tool::Module).await?;
    assert_succeeded(&team.setup("prod-1", Authority::new("etcd-ca")?.pem()).await?);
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
#[ignore = "needs OpenTofu and openssl"]
async fn a_lock_out_cannot_be_reverted_or_applied_with_the_script() -> lab::Result {
    let mut team = Team::start(Tool::Module).await?;
    let ca = Authority::new("etcd-ca")?;
    let remaining = Credential::issue_certificate(&ca)?;
    let nodes = [("cp1", remaining.certificate())];
    assert_succeeded(&team.setup("prod-1", ca.pem()).await?);
    let output = team.allow_only_command("prod-1", &nodes)?.run().await?;
    assert_refused(&output, "Terraform manages the cluster");

    assert_succeeded(&team.allow_only("prod-1", &nodes).await?);
    assert_succeeded(&team.tofu("prod-1", "plan -detailed-exitcode")?.run().await?);
    let reverted = json!({ "locked_out_cas": [], "allow_only": {} });
    assert_refused(&team.apply("prod-1", reverted).await?, "prevent_destroy");
    assert!(!team.admits(&Credential::issue_certificate(&ca)?, "prod-1").await?);
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenTofu"]
async fn the_state_has_no_secret_id_and_no_transit_mount() -> lab::Result {
    let mut team = Team::start(Tool::Module).await?;
    assert_succeeded(&team.approle("prod-1", &["cp1=10.0.0.11/32", "cp2"]).await?);
    assert_succeeded(&team.tofu("prod-1", "plan -detailed-exitcode")?.run().await?);
    let resources = team.tofu("prod-1", "state list")?.run().await?.stdout;
    assert!(resources.contains("vault_approle_auth_backend_role."), "{resources}");
    assert!(!resources.contains("secret_id") && !resources.contains("vault_mount."), "{resources}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenTofu"]
async fn a_cluster_can_switch_to_approle_without_downtime() -> lab::Result {
    let mut team = Team::start(Tool::Module).await?;
    let ca = Authority::new("etcd-ca")?;
    let certificate = Credential::issue_certificate(&ca)?;
    assert_succeeded(&team.setup("prod-1", ca.pem()).await?);
    let token = team.token(&certificate, "prod-1").await?;

    assert_succeeded(&team.approle("prod-1", &["cp1"]).await?);
    let approle = Credential::issue_approle(&team.vault, "prod-1", "cp1").await?;
    assert!(can_use_key(&token, "prod-1").await?);
    let output = team.allow_only("prod-1", &[("cp1", certificate.certificate())]).await?;
    assert_refused(&output, "Use only one auth method");

    assert_succeeded(&team.apply("prod-1", json!({ "etcd_ca": null })).await?);
    assert!(!can_use_key(&token, "prod-1").await?);
    assert!(team.admits(&approle, "prod-1").await?);
    Ok(())
}
