//! When Vault responds with an error, the daemon reports that response, and not a timeout or a node that is down.

use serde_json::json;

use super::{DEK, check, check_beside, ready_daemon, status_with, vault};

/// Parts of the messages about an endpoint that does not respond.
const SILENCE: &[&str] =
    &["no response", "does not respond", "Check that Vault is running", "decommissioned"];

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_rate_limit_with_a_single_address_points_to_the_quota() -> lab::Result {
    let (vault, config) = vault().await?;
    let daemon = ready_daemon(config).await?;
    let quota =
        json!({ "rate": 1.0, "interval": "5m", "block_interval": "5m", "path": "transit/" });
    vault.admin().set_rate_limit("kms", quota).await?;
    let advice = ["vault list sys/quotas/rate-limit"];
    status_with(&daemon, "Vault: no endpoint").await?.expect(2, &advice).expect_none_of(SILENCE);
    check_beside(&daemon).await?.expect(2, &advice).expect_none_of(SILENCE);
    let error = daemon.kms().with_apiserver_deadline().v1().encrypt(&DEK).await.unwrap_err();
    assert!(error.message().contains(advice[0]), "{error}");
    Ok(())
}

#[tokio::test]
async fn a_sealed_node_is_not_reported_as_gone() -> lab::Result {
    let (vault, config) = vault().await?;
    let daemon = ready_daemon(config).await?;
    vault.seal().await?;
    status_with(&daemon, "Vault: no endpoint")
        .await?
        .expect(2, &["Vault is sealed.", "unseal it"])
        .expect_none_of(SILENCE);
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenBao"]
async fn a_locked_namespace_is_not_reported_as_a_timeout_on_openbao() -> lab::Result {
    lab::require_openbao("namespaces")?;
    let (vault, config) = vault().await?;
    vault.admin().create_namespace("team").await?;
    vault.admin().write("sys/namespaces/api-lock/lock/team", json!({})).await?;
    let printed = check(&config.with("namespace", "team")).await?;
    printed
        .expect(2, &["FAIL no token", "has locked or sealed this namespace"])
        .expect_none_of(SILENCE);
    Ok(())
}
