//! A token that only another program can replace.

use lab::{Daemon, WAIT_TIMEOUT, eventually, policy_for};
use serde_json::json;

use super::{KEY, Printed, ready_daemon, vault};
use crate::replace;

const EXPIRY: &str = "unless another program replaces `tokenFile`";

/// Waits until `status` mentions the token's expiry, or until it does not.
async fn status_when(daemon: &Daemon, mentions_expiry: bool) -> lab::Result<Printed> {
    eventually("the verdict changes", 2 * WAIT_TIMEOUT, || async {
        let status = Printed::by(&mut daemon.command("status")).await?;
        Ok((status.text.contains(EXPIRY) == mentions_expiry).then_some(status))
    })
    .await
}

#[tokio::test]
#[ignore = "slow"]
async fn the_verdict_announces_the_end_of_the_maximum_ttl() -> lab::Result {
    let (vault, config) = vault().await?;
    vault.admin().write_policy("kms", &policy_for(&[KEY])).await?;
    let file = vault.directory().join("token");
    let write_token = async |ttl: &str| {
        let options = json!({ "policies": ["kms"], "ttl": ttl, "explicit_max_ttl": ttl });
        replace(&file, &vault.admin().create_token(options).await?)
    };
    write_token("50s").await?;
    let config = config.without("roleID").without("secretIDFile").with("tokenFile", json!(file));
    let daemon = ready_daemon(config).await?;
    status_when(&daemon, false).await?.expect(0, &[]);

    status_when(&daemon, true).await?.expect(0, &["token for Vault expires in", EXPIRY]);

    write_token("1h").await?;
    status_when(&daemon, false).await?.expect(0, &[]);
    Ok(())
}
