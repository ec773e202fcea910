//! What only `config/vault.sh` guarantees.

use lab::{Authority, Context as _, Validity};
use serde_json::{Value, json};
use tokio::process::Command;

use super::{
    COMMON_NAME, Credential, Team, Tool, assert_refused, assert_succeeded, can_use_key,
    other_teams_token,
};
use crate::support::{Output, Run as _};

/// The exit code of the CLI for an error of the server.
const SERVER_ERROR: &str = "2";

/// With this exit code, the CLI claims to have done what it has not.
const SUCCESS: &str = "0";

/// Runs the script with a CLI that skips the commands that begin with `words`, and exits with `code`.
async fn run_with_fault(mut script: Command, words: &str, code: &str) -> lab::Result<Output> {
    let cli = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/vault_setup/failing_cli.sh");
    script.env("VAULT", cli).env("CLI", lab::install::bao()?);
    script.env("FAIL_ON", words).env("FAIL_WITH", code).run().await
}

/// Starts Vault with the cluster `prod-1`, and returns its etcd CA.
async fn start() -> lab::Result<(Team, Authority)> {
    let mut team = Team::start(Tool::Script).await?;
    let ca = Authority::new("etcd-ca")?;
    assert_succeeded(&team.setup("prod-1", ca.pem()).await?);
    Ok((team, ca))
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn help_and_invalid_command_lines_change_nothing() -> lab::Result {
    let team = Team::start(Tool::Script).await?;
    let before = team.snapshot().await?;
    for (arguments, code) in [
        (&["--help"][..], 0),
        (&["approle", "prod-1", "--help"], 0),
        (&[], 64),
        (&["prod-1=prod-1.crt"], 64),
        (&["setup", "prod-1"], 64),
        (&["setup", "prod-1", "missing.crt"], 1),
        (&["setup", "prod-1", "ca.crt", "--common-name", "*"], 64),
        (&["approle", "prod-1", "cp1", "cp1"], 64),
        (&["allow-only", "prod-1"], 64),
    ] {
        let output = team.script(arguments)?.run().await?;
        assert_eq!(output.code, code, "{arguments:?}: {output}");
    }
    assert_eq!(team.snapshot().await?, before);
    Ok(())
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn mistakes_that_only_vault_reveals_change_nothing() -> lab::Result {
    let (mut team, ca) = start().await?;
    let other_ca = Authority::new("etcd-ca")?;
    let node = Credential::issue_certificate(&ca)?;
    let foreign_node = Credential::issue_certificate(&other_ca)?;
    assert_succeeded(&team.approle("prod-2", &["cp1"]).await?);
    let before = team.snapshot().await?;

    let output = team.allow_only("prod1", &[("cp1", node.certificate())]).await?;
    assert_refused(&output, "there is no cluster named prod1");
    assert_refused(&output, "Nothing was changed");
    assert_refused(&team.replace_ca("prod1", other_ca.pem()).await?, "there is no cluster");
    let output = team.allow_only("prod-1", &[("cp1", foreign_node.certificate())]).await?;
    assert_refused(&output, "was not issued by");
    assert_refused(&team.allow_only_approles("prod-2", &["cp9"]).await?, "has no AppRole");
    assert_refused(&team.setup("prod-1", other_ca.pem()).await?, "trusts a different CA");
    assert_refused(&team.setup("prod-2", other_ca.pem()).await?, "uses AppRole");
    assert_refused(&team.replace_ca("prod-1", ca.pem()).await?, "already trusts this CA");
    let twice = [("cp1", node.certificate()), ("cp3", node.certificate())];
    assert_refused(&team.allow_only("prod-1", &twice).await?, "given for two nodes");
    assert_eq!(team.snapshot().await?, before);

    team.vault.admin().transit("kms").delete_key("prod-1").await?;
    assert_refused(&team.setup("prod-1", ca.pem()).await?, "but no key");
    let key = team.vault.admin().request("GET", "kms/keys/prod-1", &Value::Null).await?;
    assert_eq!(key.status, 404);
    Ok(())
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn two_clusters_cannot_share_a_ca() -> lab::Result {
    let (mut team, ca) = start().await?;
    assert_refused(&team.setup("prod-2", ca.pem()).await?, "another cluster already uses this CA");
    assert_succeeded(&team.setup("prod-2", Authority::new("etcd-ca")?.pem()).await?);
    assert_refused(&team.replace_ca("prod-2", ca.pem()).await?, "another cluster already uses");

    assert_succeeded(
        &team
            .allow_only("prod-1", &[("cp1", Credential::issue_certificate(&ca)?.certificate())])
            .await?,
    );
    assert_succeeded(&team.replace_ca("prod-1", Authority::new("etcd-ca")?.pem()).await?);
    assert_refused(&team.setup("prod-3", ca.pem()).await?, "belongs to another cluster");
    Ok(())
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn a_replaced_ca_is_never_trusted_again() -> lab::Result {
    let (mut team, ca) = start().await?;
    assert_succeeded(&team.replace_ca("prod-1", Authority::new("etcd-ca")?.pem()).await?);
    assert_refused(&team.replace_ca("prod-1", ca.pem()).await?, "locked out or replaced");
    assert!(!team.admits(&Credential::issue_certificate(&ca)?, "prod-1").await?);
    Ok(())
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn a_ca_in_the_system_trust_store_is_not_accepted_as_the_cluster_ca() -> lab::Result {
    let (team, _) = start().await?;
    let system_ca = Authority::new("corporate root")?;
    let store = tempfile::tempdir()?;
    std::fs::write(store.path().join("root.pem"), system_ca.pem())?;
    assert_succeeded(&Command::new("openssl").arg("rehash").arg(store.path()).run().await?);
    let foreign_node = Credential::issue_certificate(&system_ca)?;
    let mut script = team.allow_only_command("prod-1", &[("cp1", foreign_node.certificate())])?;
    assert_refused(&script.env("SSL_CERT_DIR", store.path()).run().await?, "was not issued by");
    Ok(())
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn the_common_name_is_kept_after_a_lock_out() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let ca = Authority::new("etcd-ca")?;
    let node = Credential::Certificate(ca.client("kube-apiserver", Validity::Now)?);
    let file = team.file("ca.crt", ca.pem())?;
    let mut setup = team.script(&["setup", "prod-1", &file, "--common-name", "kube-apiserver"])?;
    assert_succeeded(&setup.run().await?);
    assert!(!team.admits(&Credential::issue_certificate(&ca)?, "prod-1").await?);

    assert_succeeded(&team.allow_only("prod-1", &[("cp1", node.certificate())]).await?);
    assert!(team.admits(&node, "prod-1").await?);
    let new_ca = Authority::new("etcd-ca")?;
    assert_succeeded(&team.replace_ca("prod-1", new_ca.pem()).await?);
    let node = Credential::Certificate(new_ca.client("kube-apiserver", Validity::Now)?);
    assert!(team.admits(&node, "prod-1").await?);
    Ok(())
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn an_interrupted_setup_can_be_repeated() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let ca = Authority::new("etcd-ca")?;
    let file = team.file("ca.crt", ca.pem())?;
    for step in ["write -f kms/keys", "auth enable", "write auth/", "policy write"] {
        let script = team.script(&["setup", "prod-1", &file])?;
        let output = run_with_fault(script, step, SERVER_ERROR).await?;
        assert_refused(&output, "The setup of prod-1 is incomplete");
        assert_eq!(output.stdout, "");
    }
    assert_succeeded(&team.setup("prod-1", ca.pem()).await?);
    assert!(team.admits(&Credential::issue_certificate(&ca)?, "prod-1").await?);
    Ok(())
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn an_interrupted_lock_out_reports_its_state_and_can_be_repeated() -> lab::Result {
    let (mut team, ca) = start().await?;
    let remaining = Credential::issue_certificate(&ca)?;
    let nodes = [("cp1", remaining.certificate())];
    let compromised = Credential::issue_certificate(&ca)?;
    let attacker = team.token(&compromised, "prod-1").await?;
    let other_ca = Authority::new("etcd-ca")?;

    for (step, code, state, has_access) in [
        ("list", SERVER_ERROR, "Nothing was changed", true),
        ("policy write", SUCCESS, "The attacker still has access", true),
        ("auth disable", SERVER_ERROR, "may still work", true),
        ("auth disable", SUCCESS, "may still work", true),
        ("auth enable", SERVER_ERROR, "no longer work, but some nodes", false),
        ("write auth/", SUCCESS, "no longer work, but some nodes", false),
    ] {
        let output = run_with_fault(team.allow_only_command("prod-1", &nodes)?, step, code).await?;
        assert_refused(&output, state);
        if !has_access {
            assert_refused(&team.setup("prod-1", ca.pem()).await?, "was locked out");
            assert_refused(&team.setup("prod-1", other_ca.pem()).await?, "does not change whom");
        }
        assert_eq!(can_use_key(&attacker, "prod-1").await?, has_access, "{step}");
        assert_eq!(team.admits(&compromised, "prod-1").await?, has_access, "{step}");
    }
    assert_succeeded(&team.allow_only("prod-1", &nodes).await?);
    assert!(team.admits(&remaining, "prod-1").await?);
    Ok(())
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn the_approle_commands_verify_their_result() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    assert_succeeded(&team.approle("prod-1", &["cp1", "cp2"]).await?);
    let node = Credential::issue_approle(&team.vault, "prod-1", "cp1").await?;
    team.token(&node, "prod-1").await?;
    for (arguments, step, reason) in [
        (&["allow-only", "prod-1", "cp1"][..], "delete", "has the roles 'cp1 cp2'"),
        (&["allow-only", "prod-1", "cp1"], "lease revoke", "was not revoked"),
        (&["reset-secret-ids", "prod-1"], "write", "still has a secret ID"),
        (&["approle", "prod-1", "cp1=10.0.0.0/8"], "write", "secret_id_bound_cidrs"),
    ] {
        assert_refused(&run_with_fault(team.script(arguments)?, step, SUCCESS).await?, reason);
    }

    let without_secret_id = json!({ "bind_secret_id": false, "token_bound_cidrs": "127.0.0.0/8" });
    team.vault.admin().write("auth/kms-prod-1.approle/role/cp1", without_secret_id).await?;
    assert_refused(&team.script(&["reset-secret-ids", "prod-1"])?.run().await?, "bind_secret_id");
    Ok(())
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn a_lock_out_fails_while_there_is_other_access() -> lab::Result {
    // What earlier versions of the script created.
    let mut team = Team::start(Tool::Script).await?;
    let other_team = other_teams_token(&team.vault).await?;
    let ca = Authority::new("etcd-ca")?;
    let admin = team.vault.admin().transit("kms");
    admin.mount_transit().await?;
    admin.create_key("prod-1").await?;
    admin.write_policy("kms-prod-1", &lab::policy_for_mount("kms", &["prod-1"])).await?;
    let role = json!({
        "certificate": ca.pem(),
        "allowed_common_names": COMMON_NAME,
        "token_policies": "kms-prod-1",
    });
    admin.write("auth/cert/certs/kms-prod-1", role).await?;
    let remaining = Credential::issue_certificate(&ca)?;
    let nodes = [("cp1", remaining.certificate())];
    let attacker = Credential::issue_certificate(&ca)?.log_in_at(&team.vault, "cert").await?;
    let attacker = attacker.context("the login was refused")?;

    let other_ca = Authority::new("etcd-ca")?;
    assert_refused(&team.setup("prod-1", other_ca.pem()).await?, "trusts a different CA");
    assert_refused(&team.setup("prod-2", ca.pem()).await?, "another cluster already uses this CA");
    assert_succeeded(&team.setup("prod-1", ca.pem()).await?);
    let output = team.allow_only("prod-1", &nodes).await?;
    assert_refused(&output, "the role auth/cert/certs/kms-prod-1 also has the policy");

    // The token outlives its role.
    admin.call("DELETE", "auth/cert/certs/kms-prod-1", Value::Null).await?;
    assert!(can_use_key(&attacker, "prod-1").await?);
    assert_refused(&team.allow_only("prod-1", &nodes).await?, "policy delete kms-prod-1");
    admin.delete_policy("kms-prod-1").await?;
    assert_succeeded(&team.allow_only("prod-1", &nodes).await?);
    assert!(!can_use_key(&attacker, "prod-1").await?);
    other_team.read("auth/token/lookup-self").await?;

    admin.write("sys/auth/userpass", json!({ "type": "userpass" })).await?;
    let user = json!({ "password": "example", "token_policies": "kms-prod-1.cert" });
    admin.write("auth/userpass/users/backup", user).await?;
    assert_refused(&team.allow_only("prod-1", &nodes).await?, "auth/userpass/users/backup");
    admin.call("DELETE", "sys/auth/userpass", Value::Null).await?;

    // In the middle of a switch to AppRole, a lock-out of either mount would miss the other.
    assert_succeeded(&team.approle("prod-1", &["cp1"]).await?);
    assert_refused(&team.allow_only("prod-1", &nodes).await?, "also has the policy");
    assert_refused(&team.allow_only_approles("prod-1", &["cp1"]).await?, "also has the policy");
    Ok(())
}
