//! What the script and the module must both guarantee. Each scenario runs once with each tool.

use lab::{Daemon, WAIT_TIMEOUT};
use serde_json::{Value, json};

use super::{
    PREPARE_VAULT, ROLE, SHORT_WAIT, Team, Tool, assert_refused, assert_succeeded, can_use_key,
    has_cubbyhole, other_teams_token, text,
};
use crate::DAEMON;
use crate::support::{Run as _, block};

macro_rules! with_both_tools {
    ($($scenario:ident,)*) => {$(
        mod $scenario {
            use super::{Team, Tool};

            #[tokio::test]
            #[ignore = "slow: runs vault.sh"]
            async fn script() -> lab::Result {
                super::$scenario(Team::start(Tool::Script).await?).await
            }

            #[tokio::test]
            #[ignore = "needs OpenTofu"]
            async fn module() -> lab::Result {
                super::$scenario(Team::start(Tool::Module).await?).await
            }
        }
    )*};
}

with_both_tools! {
    a_node_can_use_only_the_key_of_its_cluster,
    a_token_manages_itself_but_has_no_cubbyhole,
    the_policy_is_the_documented_one,
    repeating_the_setup_keeps_the_lifetime_of_credentials,
    cidr_blocks_bind_logins_and_tokens,
    revoking_affects_only_the_selected_credentials,
    invalid_input_changes_nothing,
}

async fn a_node_can_use_only_the_key_of_its_cluster(mut team: Team) -> lab::Result {
    let credential = team.create_cluster("prod-1").await?;
    team.create_cluster("prod-2").await?;
    let token = team.token(&credential).await?;

    assert_succeeded(&team.setup("prod-1", &[]).await?);
    team.check_online().await?;
    assert!(can_use_key(&token, "prod-1").await?, "repeating the setup revoked a token");
    assert!(!can_use_key(&token, "prod-2").await?);
    for (path, expected) in [
        ("auth/kms-prod-1/role/control-plane/secret-id/lookup", "update"),
        ("auth/kms-prod-1/role/control-plane/secret-id", "deny"),
        ("auth/kms-prod-2/role/control-plane/secret-id/lookup", "deny"),
        ("auth/token/create", "deny"),
    ] {
        let response = token.write("sys/capabilities-self", json!({ "paths": [path] })).await?;
        assert_eq!(response["data"]["capabilities"], json!([expected]), "{path}");
    }

    let properties = token.read("auth/token/lookup-self").await?;
    assert_eq!(properties["data"]["period"], 86_400);
    assert_eq!(properties["data"]["type"], "service");
    Ok(())
}

async fn a_token_manages_itself_but_has_no_cubbyhole(mut team: Team) -> lab::Result {
    let credential = team.create_cluster("prod-1").await?;
    let token = team.token(&credential).await?;
    assert!(!has_cubbyhole(&token).await?);
    token.write("auth/token/renew-self", json!({})).await?;
    token.write("auth/token/revoke-self", json!({})).await?;

    let daemon = Daemon::start(DAEMON, team.plugin_config().await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let leases = "sys/leases/lookup/auth/kms-prod-1/login?list=true";
    let admin = team.vault.admin();
    assert_eq!(admin.read(leases).await?["data"]["keys"].as_array().map(Vec::len), Some(1));
    assert_eq!(daemon.stop().await?, 0);
    let response = admin.request("GET", leases, &Value::Null).await?;
    assert_eq!(response.status, 404, "the daemon did not revoke its token: {response}");
    Ok(())
}

async fn the_policy_is_the_documented_one(mut team: Team) -> lab::Result {
    assert_succeeded(&team.setup("prod-1", &[]).await?);
    let policy = team.vault.admin().read("sys/policies/acl/kms-prod-1").await?;
    let documented = block(PREPARE_VAULT, "## What is created", "path")?;
    let actual = text(&policy["data"]["policy"])?;
    assert_eq!(actual.trim_start_matches("# managed-by: terraform").trim(), documented.trim());
    Ok(())
}

async fn repeating_the_setup_keeps_the_lifetime_of_credentials(mut team: Team) -> lab::Result {
    assert_succeeded(&team.setup("prod-1", &[]).await?);
    team.run_documented(PREPARE_VAULT, "## Make credentials expire").await?;
    assert_succeeded(&team.setup("prod-1", &["127.0.0.0/8"]).await?);

    let issued = team.vault.admin().write(&format!("{ROLE}/secret-id"), json!({})).await?;
    assert_eq!(issued["data"]["secret_id_ttl"], 90 * 86_400);
    Ok(())
}

async fn cidr_blocks_bind_logins_and_tokens(mut team: Team) -> lab::Result {
    assert_succeeded(&team.setup("prod-1", &["192.0.2.0/24"]).await?);
    let credential = team.issue("prod-1", "second").await?;
    assert!(credential.log_in(&team.vault).await?.is_none());
    assert_succeeded(&team.setup("prod-1", &[]).await?);
    assert!(credential.log_in(&team.vault).await?.is_none(), "the setup removed the CIDR block");

    assert_succeeded(&team.setup("prod-1", &["127.0.0.0/8"]).await?);
    let properties = team.token(&credential).await?.read("auth/token/lookup-self").await?;
    assert_eq!(properties["data"]["bound_cidrs"], json!(["127.0.0.0/8"]));
    Ok(())
}

async fn revoking_affects_only_the_selected_credentials(mut team: Team) -> lab::Result {
    let old = team.create_cluster("prod-1").await?;
    assert_succeeded(&team.setup("prod-1", &["127.0.0.1/32", "2001:db8::/64"]).await?);
    let new = team.issue("prod-1", "second").await?;
    let old_token = team.token(&old).await?;
    assert!(can_use_key(&old_token, "prod-1").await?);
    // The name of this cluster begins with the name of the first.
    let other_credential = team.create_cluster("prod-10").await?;
    let other_cluster = team.token(&other_credential).await?;
    let other_team = other_teams_token(&team.vault).await?;
    let before = team.snapshot().await?;

    assert_succeeded(
        &team.script(&format!("revoke prod-1 --except second {SHORT_WAIT}"))?.run().await?,
    );
    assert!(!can_use_key(&old_token, "prod-1").await?);
    // By default, five failed logins lock the role for all nodes.
    for _ in 0..8 {
        assert!(!team.admits(&old).await?);
    }
    let new_token = team.token(&new).await?;

    assert_succeeded(&team.script(&format!("revoke prod-1 --all {SHORT_WAIT}"))?.run().await?);
    assert!(!can_use_key(&new_token, "prod-1").await?);
    assert_eq!(team.snapshot().await?, before);
    assert!(can_use_key(&other_cluster, "prod-10").await?);
    other_team.read("auth/token/lookup-self").await?;

    assert_succeeded(&team.setup("prod-1", &[]).await?);
    assert!(!team.admits(&team.credential("prod-1")?).await?, "the setup issued a credential");
    Ok(())
}

async fn invalid_input_changes_nothing(mut team: Team) -> lab::Result {
    let before = team.snapshot().await?;
    assert_refused(&team.setup("Prod-1", &[]).await?, "lower-case");
    assert_refused(&team.setup("prod-1", &["10.0.0.256/32"]).await?, "CIDR block");
    assert_eq!(team.snapshot().await?, before);
    Ok(())
}
