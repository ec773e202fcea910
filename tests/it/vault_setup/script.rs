//! What only `config/vault.sh` guarantees.

use std::os::unix::fs::PermissionsExt as _;

use lab::{Cluster, Validity};
use serde_json::{Value, json};
use tokio::process::Command;

use super::{
    PREPARE_VAULT, ROLE, SHORT_WAIT, Team, Tool, assert_refused, assert_succeeded, can_use_key,
    has_cubbyhole, known_key, text,
};
use crate::support::{Output, Run as _, block};

/// The exit code of the CLI for an error of the server.
pub(super) const SERVER_ERROR: &str = "2";

/// With this exit code, the CLI claims to have done what it has not.
pub(super) const SUCCESS: &str = "0";

/// Runs the script with a CLI that skips the commands that begin with `prefix`, and exits with `code`.
pub(super) async fn run_with_fault(
    mut script: Command,
    prefix: &str,
    code: &str,
) -> lab::Result<Output> {
    let cli = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/vault_setup/failing_cli.sh");
    script.env("VAULT", cli).env("CLI", lab::install::server()?);
    script.env("FAIL_ON", prefix).env("FAIL_WITH", code).run().await
}

/// Returns the documented policy for Vault's administrator.
fn administrator_policy() -> lab::Result<String> {
    block(PREPARE_VAULT, "### The administrator's policy", "path")
}

/// Returns a token that has only this policy.
async fn token_with(team: &Team, policy: &str) -> lab::Result<String> {
    let admin = team.vault.admin();
    admin.write_policy("administrator", policy).await?;
    admin.create_token(json!({ "policies": ["administrator"], "no_default_policy": true })).await
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn the_documented_policy_allows_every_command() -> lab::Result {
    let team = Team::start(Tool::Script).await?;
    let token = token_with(&team, &administrator_policy()?).await?;
    let run =
        async |arguments: &str| team.script(arguments)?.env("VAULT_TOKEN", &token).run().await;

    assert_succeeded(&run("setup prod-1 --rotation-days 90").await?);
    assert_succeeded(&run("setup prod-1 --cidr 127.0.0.0/8").await?);
    assert_succeeded(&run("policy prod-1").await?);
    assert_succeeded(&run("issue prod-1 second").await?);
    for selection in ["--except second", "--all"] {
        let node_token = team.token(&team.credential("prod-1")?).await?;
        assert_succeeded(&run(&format!("revoke prod-1 {selection} {SHORT_WAIT}")).await?);
        assert!(!can_use_key(&node_token, "prod-1").await?);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn a_denial_names_the_path_and_the_policy() -> lab::Result {
    let team = Team::start(Tool::Script).await?;
    let policy = administrator_policy()?;
    // The first setup fails in a read, and the second in a write.
    for (removed, path) in [("kms/keys", "kms/keys"), ("kms/keys/+", "kms/keys/prod-1")] {
        let rules: Vec<_> = policy.lines().filter(|rule| !rule.contains(removed)).collect();
        let token = token_with(&team, &rules.join("\n")).await?;
        let output = team.script("setup prod-1")?.env("VAULT_TOKEN", token).run().await?;
        assert_refused(&output, &format!("Vault denied access to {path}."));
        assert_refused(&output, "the administrator's policy");
        assert!(!output.stderr.contains("again"), "{output}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn issuing_reports_the_limits_of_the_credential() -> lab::Result {
    let vault = Cluster::builder().nodes(1).time_zone("Asia/Kolkata");
    let mut team = Team::start_with(Tool::Script, vault).await?;
    let admin = team.vault.admin().clone();
    let unlimited = team.setup("prod-1", &[]).await?;
    assert!(unlimited.stderr.contains("does not expire"), "{unlimited}");

    admin.write(ROLE, json!({ "secret_id_num_uses": 1 })).await?;
    let single_use = team.script("issue prod-1 single-use")?.run().await?;
    assert_succeeded(&single_use);
    assert!(single_use.stderr.contains("warning: the role has secret_id_num_uses=1,"));
    assert!(!single_use.stderr.contains("does not expire"));
    assert!(team.admits(&team.credential("prod-1")?).await?, "the script used up the secret ID");

    admin.write(ROLE, json!({ "secret_id_num_uses": 0, "secret_id_ttl": "2h" })).await?;
    let expiring = team.script("issue prod-1 expiring")?.run().await?;
    let secret_id = json!({ "secret_id": team.credential("prod-1")?.secret_id });
    let lookup = admin.write(&format!("{ROLE}/secret-id/lookup"), secret_id).await?;
    let expiry = text(&lookup["data"]["expiration_time"])?;
    let local_time = &expiry[.."YYYY-MM-DDThh:mm:ss".len()];
    assert!(expiring.stderr.contains(&format!("expires at {local_time}+05:30.")), "{expiry}");
    assert!(!expiring.stderr.contains("warning"));
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn the_setup_warns_about_a_role_with_the_default_policy() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let warning = "grants the policy default";
    assert!(!team.setup("prod-1", &[]).await?.stderr.contains(warning));
    for change in [
        json!({ "token_no_default_policy": false }),
        json!({ "token_no_default_policy": true, "token_policies": "default,kms-prod-1" }),
    ] {
        team.vault.admin().write(ROLE, change).await?;
        assert!(team.setup("prod-1", &[]).await?.stderr.contains(warning));
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn the_documented_certificate_role_works_without_a_cubbyhole() -> lab::Result {
    let team = Team::start(Tool::Script).await?;
    let admin = team.vault.admin().transit("kms");
    admin.mount_transit().await?;
    admin.create_key("prod-1").await?;
    admin.write_policy("kms-prod-1", &team.script("policy prod-1")?.run().await?.stdout).await?;
    admin.write("sys/auth/cert", json!({ "type": "cert" })).await?;
    team.file("clients-ca.pem", team.vault.ca().pem())?;
    let page = crate::support::manual::CONFIGURATION;
    team.run_documented(page, "### Certificate auth").await?;
    let identity = team.vault.ca().client("kms-0", Validity::Now)?;
    let client = identity.write(team.directory.path(), "client")?;

    // Vault requires the certificate for a renewal, too.
    let request_token = async |path: &str, token: &str| -> lab::Result<String> {
        let mut command = team.vault.command(lab::install::server()?)?;
        command.args(["write", "-force", "-field=token", path]).env("VAULT_TOKEN", token);
        command.env("VAULT_CLIENT_CERT", &client.cert).env("VAULT_CLIENT_KEY", &client.key);
        let output = command.output().await?;
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    };
    let token = request_token("auth/cert/login", "").await?;
    request_token("auth/token/renew-self", &token).await?;
    let holder = admin.with_token(&token);
    assert!(!has_cubbyhole(&holder).await?);
    holder.write("auth/token/revoke-self", json!({})).await?;

    let entry = known_key(&admin, "prod-1", "kms/keys/prod-1").await?;
    let config = json!({
        "keyNames": ["prod-1"], "knownKeys": [entry],
        "transitPath": "kms", "addr": team.vault.addresses(),
        "vaultCACert": team.vault.ca_file(), "clientCert": client.cert, "clientKey": client.key,
    });
    team.check_online_with(&config.to_string()).await
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn help_and_invalid_command_lines_change_nothing() -> lab::Result {
    let team = Team::start(Tool::Script).await?;
    let before = team.snapshot().await?;
    for (arguments, code) in [
        ("--help", 0),
        ("setup prod-1 --help", 0),
        ("", 64),
        ("prod-1", 64),
        ("setup", 64),
        ("setup prod-1 --cidr", 64),
        ("setup prod-1 --rotation-days 3", 64),
        ("setup prod-1 --rotation-days 90d", 64),
        ("issue prod-1", 64),
        ("issue prod-1 a\"b", 64),
        ("revoke prod-1", 64),
        ("revoke prod-1 --except", 64),
        ("revoke prod-1 --all --except a", 64),
        ("revoke prod-1 --except a --except b", 64),
        ("revoke prod-1 --all --max-request-duration 0", 64),
    ] {
        let output = team.script(arguments)?.run().await?;
        assert_eq!(output.code, code, "{arguments}: {output}");
    }
    assert_eq!(team.snapshot().await?, before);
    assert!(!team.path("prod-1").exists());
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn the_secret_id_is_only_in_a_private_file() -> lab::Result {
    let team = Team::start(Tool::Script).await?;
    // The trace shows every variable and command line.
    let output = team.script("setup prod-1")?.env("SHELLOPTS", "xtrace").output().await?;
    assert!(output.status.success());
    let secret_id = team.credential("prod-1")?.secret_id;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    assert!(printed.contains("+ issue_credential") && !printed.contains(&secret_id));

    for entry in std::fs::read_dir(team.path("prod-1"))? {
        let path = entry?.path();
        let has_secret_id = std::fs::read_to_string(&path)?.contains(&secret_id);
        assert_eq!(has_secret_id, path.ends_with("secret-id"), "{path:?}");
        assert_eq!(path.metadata()?.permissions().mode() & 0o777, 0o600, "{path:?}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn the_setup_explains_a_role_without_cidr_blocks() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let warning = "works from any address";
    assert!(team.setup("prod-1", &[]).await?.stderr.contains(warning));
    assert!(!team.setup("prod-1", &["10.0.0.0/8"]).await?.stderr.contains(warning));
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn the_setup_warns_about_an_exportable_key() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let transit = team.vault.admin().transit("kms");
    transit.mount_transit().await?;
    transit.create_key_with_backup("prod-1").await?;
    let output = team.setup("prod-1", &[]).await?;
    assert_succeeded(&output);
    assert!(
        output.stderr.contains("exportable=true") && !output.stderr.contains("deletion_allowed")
    );
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn repeating_the_setup_keeps_what_the_operator_added() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let credential = team.create_cluster("prod-1").await?;
    let admin = team.vault.admin();
    let policy = text(&admin.read("sys/policies/acl/kms-prod-1").await?["data"]["policy"])?;
    admin.write_policy("kms-prod-1", &(policy + &lab::policy_for(&["old"]))).await?;
    admin.write(ROLE, json!({ "token_policies": "kms-prod-1,old" })).await?;
    let config_file = team.file("prod-1/vault-plugin.yaml", "edited")?;
    let before = team.snapshot().await?;

    assert_succeeded(&team.setup("prod-1", &[]).await?);
    assert_eq!(team.snapshot().await?, before);
    assert_eq!(std::fs::read_to_string(config_file)?, "edited");
    let has_same_secret_id = team.credential("prod-1")?.secret_id == credential.secret_id;
    assert!(has_same_secret_id);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn rotation_is_enabled_only_with_an_activation_delay() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let admin = team.vault.admin().clone();
    let period = async |key| -> lab::Result<Value> {
        Ok(admin.read(&format!("kms/keys/{key}")).await?["data"]["auto_rotate_period"].take())
    };
    assert_succeeded(&team.script("setup prod-1 --rotation-days 90")?.run().await?);
    assert_eq!(period("prod-1").await?, 90 * 86_400);
    assert!(team.plugin_config().await?.contains("activationDelay: 72h"));
    team.check_online().await?;

    team.create_cluster("prod-2").await?;
    let mut enable_rotation = team.script("setup prod-2 --rotation-days 30")?;
    assert_refused(&enable_rotation.run().await?, "before it is in a backup");
    assert_eq!(period("prod-2").await?, 0);
    team.file("prod-2/vault-plugin.yaml", "rotation: { activationDelay: 72h }")?;
    assert_succeeded(&enable_rotation.run().await?);
    assert_eq!(period("prod-2").await?, 30 * 86_400);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn mistakes_that_only_vault_reveals_change_nothing() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let credential = team.create_cluster("prod-1").await?;
    let token = team.token(&credential).await?;
    std::fs::create_dir(team.path("prod-2"))?;
    team.file("prod-2/secret-id", "from another Vault")?;
    let before = team.snapshot().await?;

    for (arguments, reason) in [
        ("issue prod1 second", "there is no cluster named prod1"),
        ("revoke prod1 --all", "there is no cluster named prod1"),
        ("issue prod-1 initial", "already has a credential named initial"),
        ("revoke prod-1 --except init", "has no credential named init"),
        ("setup prod-2", "Check VAULT_ADDR"),
    ] {
        let output = team.script(arguments)?.run().await?;
        assert_refused(&output, reason);
        assert_refused(&output, "Nothing was changed");
    }
    for setting in ["ADDR", "NAMESPACE", "TLS_SERVER_NAME"] {
        let mut setup = team.script("setup prod-3")?;
        for prefix in ["VAULT", "BAO"] {
            setup.env(format!("{prefix}_{setting}"), "a\"]\nallowPlaintext: true #");
        }
        let output = setup.run().await?;
        assert_eq!(output.code, 64);
        assert!(
            output.stderr.contains(&format!("_{setting} contains a quote")),
            "{}",
            output.stderr
        );
    }
    assert_eq!(team.snapshot().await?, before);
    assert!(can_use_key(&token, "prod-1").await?);
    assert!(team.admits(&credential).await?);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn a_deleted_key_is_not_replaced() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    team.create_cluster("prod-1").await?;
    team.vault.admin().transit("kms").delete_key("prod-1").await?;
    assert_refused(&team.setup("prod-1", &[]).await?, "but no key");
    let key = team.vault.admin().request("GET", "kms/keys/prod-1", &Value::Null).await?;
    assert_eq!(key.status, 404);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn an_interrupted_setup_can_be_repeated() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    for step in
        ["write -f kms/keys", "policy write", "auth enable", "write sys/auth", "write auth/"]
    {
        for code in [SERVER_ERROR, SUCCESS] {
            let output = run_with_fault(team.script("setup prod-1")?, step, code).await?;
            assert_refused(&output, "The setup of prod-1 is incomplete");
            assert_eq!(output.code, 1);
        }
    }
    let credential = team.create_cluster("prod-1").await?;
    assert!(team.admits(&credential).await?);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn a_failed_issue_keeps_the_previous_secret_id() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    team.create_cluster("prod-1").await?;
    for code in [SERVER_ERROR, SUCCESS] {
        let script = team.script("issue prod-1 second")?;
        assert_refused(
            &run_with_fault(script, "write -field=secret_id", code).await?,
            "was not saved",
        );
        assert!(team.admits(&team.credential("prod-1")?).await?);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn a_revocation_verifies_its_result_and_can_be_repeated() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let credential = team.create_cluster("prod-1").await?;
    let token = team.token(&credential).await?;
    // A secret ID that was issued by hand has no name.
    team.vault.admin().write(&format!("{ROLE}/secret-id"), json!({})).await?;
    team.issue("prod-1", "second").await?;
    let revoke = format!("revoke prod-1 --except second {SHORT_WAIT}");
    for (step, code, reason) in [
        ("write auth/", SUCCESS, "has other secret IDs than expected"),
        ("list -format=json sys/leases", SERVER_ERROR, "cannot list"),
        ("lease revoke", SUCCESS, "was not revoked"),
    ] {
        let output = run_with_fault(team.script(&revoke)?, step, code).await?;
        assert_refused(&output, reason);
        assert_refused(&output, "may still work");
    }
    assert_succeeded(&team.script(&revoke)?.run().await?);
    assert!(!can_use_key(&token, "prod-1").await?);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn a_revocation_fails_if_it_cannot_end_the_access() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    team.create_cluster("prod-1").await?;
    let without_secret_id = json!({ "bind_secret_id": false, "token_bound_cidrs": "127.0.0.0/8" });
    for (path, change, reason) in [
        ("sys/auth/kms-prod-1/tune", json!({ "token_type": "batch" }), "issues batch tokens"),
        (ROLE, json!({ "token_type": "batch", "token_period": 0 }), "token_type"),
        (ROLE, without_secret_id, "bind_secret_id"),
        ("auth/kms-prod-1/role/other", json!({ "token_policies": "kms-prod-1" }), "has the roles"),
    ] {
        team.vault.admin().write(path, change).await?;
        assert_refused(
            &team.script(&format!("revoke prod-1 --all {SHORT_WAIT}"))?.run().await?,
            reason,
        );
    }
    Ok(())
}
