//! What `check --online` reports about the `knownKeys` setting.

use lab::{Daemon, DevNode, RELOAD_SUCCEEDED, WAIT_TIMEOUT, eventually};
use serde_json::json;

use super::{KEY, check, check_beside, ready_daemon, status_with, vault, with_admin_port};
use crate::DAEMON;
use crate::vault_setup::known_key;

const NO_ENTRY: &str = "warn knownKeys has no entry for";

async fn entry(vault: &DevNode, key: &str) -> lab::Result<String> {
    known_key(vault.admin(), key, &format!("transit/keys/{key}")).await
}

/// Replaces the key with one that has a later creation time.
async fn recreate_key(vault: &DevNode) -> lab::Result {
    let original = entry(vault, KEY).await?;
    eventually("the new key has another creation time", WAIT_TIMEOUT, || async {
        vault.admin().delete_key(KEY).await?;
        vault.admin().create_key(KEY).await?;
        Ok((entry(vault, KEY).await? != original).then_some(()))
    })
    .await
}

#[tokio::test]
async fn the_printed_line_ends_the_warning() -> lab::Result {
    let vault = DevNode::start().await?;
    vault.create_keys(&[KEY, "old"]).await?;
    let (first, second) = (entry(&vault, KEY).await?, entry(&vault, "old").await?);
    vault.admin().rotate(KEY).await?;
    let config = with_admin_port(vault.config(&[KEY, "old"]).await?)?;
    let daemon = Daemon::start(DAEMON, config.clone().with("knownKeys", json!([second]))).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    let line = format!(r#"knownKeys: ["{first}", "{second}"]"#);
    let warning = format!("{NO_ENTRY} {KEY}, so");
    check_beside(&daemon).await?.expect(0, &[&warning, "scan --verify", &line]);

    daemon.reload(config.with("knownKeys", json!([first, second])), RELOAD_SUCCEEDED).await?;
    check_beside(&daemon).await?.expect(0, &["All checks passed"]).expect_none_of(&[NO_ENTRY]);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn no_line_is_printed_while_the_daemon_reports_a_loss() -> lab::Result {
    let (vault, config) = vault().await?;
    let daemon = ready_daemon(config).await?;
    recreate_key(&vault).await?;
    status_with(&daemon, "was deleted or replaced").await?;
    let printed = check_beside(&daemon).await?;
    printed.expect(2, &[NO_ENTRY, "is not shown"]).expect_none_of(&["knownKeys: ["]);
    Ok(())
}

#[tokio::test]
async fn a_recreated_key_fails_without_a_daemon() -> lab::Result {
    let (vault, config) = vault().await?;
    let config = with_admin_port(config.with("knownKeys", json!([entry(&vault, KEY).await?])))?;
    recreate_key(&vault).await?;
    let printed = check(&config).await?;
    printed.expect(2, &["FAIL the Transit key", "is not the one that `knownKeys` names"]);
    printed.expect_none_of(&["encrypted and decrypted a test value", "deleted"]);
    Ok(())
}
