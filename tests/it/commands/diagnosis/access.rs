//! Denied requests: what the daemon does about them, and what it advises.

use lab::{Authority, Config, Daemon, DevNode, Validity, WAIT_TIMEOUT, policy_for};
use serde_json::json;

use super::{
    APPROLE_LOGIN, KEY, check, check_beside, status_with, vault, wait_for_round_trip,
    with_admin_port, with_approle,
};
use crate::DAEMON;

/// The smallest policy for `keys`, without the rules that contain one of `omitted`.
fn policy_without(keys: &[&str], omitted: &[&str]) -> String {
    let policy = policy_for(keys);
    let kept = policy.lines().filter(|rule| !omitted.iter().any(|part| rule.contains(part)));
    kept.collect::<Vec<_>>().join("\n")
}

/// Returns `config` with a token that has only `policy`.
async fn with_policy(vault: &DevNode, config: Config, policy: &str) -> lab::Result<Config> {
    vault.admin().write_policy("only", policy).await?;
    let options = json!({ "policies": ["only"], "no_default_policy": true, "ttl": "2h" });
    Ok(config.token(&vault.admin().create_token(options).await?))
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_denial_does_not_exhaust_a_secret_id_with_an_unknown_use_limit() -> lab::Result {
    let (vault, config) = vault().await?;
    let admin = vault.admin();
    admin.write_policy("wrong", &policy_without(&["other"], &["secret-id"])).await?;
    admin.write_policy("right", &policy_without(&[KEY], &["secret-id"])).await?;
    admin.write_policy("control", &policy_for(&["other"])).await?;
    let options = json!({ "token_policies": ["wrong"], "secret_id_num_uses": 3 });
    let limited = with_approle(&vault, config.clone(), options).await?;
    let daemon = Daemon::start(DAEMON, &limited).await?;
    daemon.wait_readyz("policy does not allow it", WAIT_TIMEOUT).await?;

    // A daemon that starts later, and may log in speculatively, shows when such logins would have been due.
    let role = admin.create_approle("control", json!({ "token_policies": ["control"] })).await?;
    let control = config.without("secretIDFile").with("roleID", role.role_id);
    let control = Daemon::start(DAEMON, control.with("secretID", role.secret_id)).await?;
    control.wait_for_log("Logging in again did not resolve", WAIT_TIMEOUT).await?;
    drop(control);
    assert_eq!(vault.count_requests(APPROLE_LOGIN), 1 + 2, "one by the daemon, two by the control");
    status_with(&daemon, "restart the daemon")
        .await?
        .expect(2, &["could use up the secret ID", "needs a secret ID that still works"]);

    admin.write("auth/approle/role/kms", json!({ "token_policies": ["right"] })).await?;
    daemon.stop().await?;
    wait_for_round_trip(&Daemon::start(DAEMON, &limited).await?).await
}

#[tokio::test]
async fn check_names_the_certificate_role_that_vault_chose() -> lab::Result {
    let (vault, config) = vault().await?;
    let admin = vault.admin();
    let authority = Authority::new("clients")?;
    admin.write("sys/auth/cert", json!({ "type": "cert" })).await?;
    // Of several matching roles, Vault takes the first by name.
    for (role, key) in [("billing", "billing"), ("prod-1", KEY)] {
        admin.write_policy(role, &policy_for(&[key])).await?;
        let options = json!({ "certificate": authority.pem(), "token_policies": role });
        admin.write(&format!("auth/cert/certs/{role}"), options).await?;
    }
    let files = authority.client("node", Validity::Now)?.write(vault.directory(), "client")?;
    let config = config
        .without("roleID")
        .without("secretIDFile")
        .with("clientCert", files.cert.display().to_string())
        .with("clientKey", files.key.display().to_string());

    check(&config.clone().with("auth", json!({ "cert": {} }))).await?.expect(
        2,
        &[
            "FAIL role billing is not allowed to use transit/kube",
            "Vault chose role billing because auth.cert.role is not set",
            "Only if both are correct, add these rules to the policy",
        ],
    );
    check(&config.with("auth", json!({ "cert": { "role": "prod-1" } }))).await?.expect(0, &[]);
    Ok(())
}

#[tokio::test]
async fn check_suspects_the_key_name_before_the_policy() -> lab::Result {
    let (vault, config) = vault().await?;
    vault.create_keys(&["prod-2"]).await?;
    let advice = [
        "is not allowed to use transit/prod-2",
        "Check that keyNames, transitPath and namespace refer to this cluster's key",
        "Only if both are correct, add these rules to the policy: path \"transit/encrypt/prod-2\"",
    ];
    let config = config.keys(&["prod-2"]);
    check(&config).await?.expect(2, &["FAIL role kms-"]).expect(2, &advice);

    // Without sys/capabilities-self, the check must not refer to itself.
    let config =
        with_policy(&vault, config, &policy_without(&[KEY], &["capabilities-self"])).await?;
    check(&config).await?.expect(2, &advice).expect_none_of(&["check --online"]);
    Ok(())
}

#[tokio::test]
async fn check_does_not_require_encryption_with_an_old_key() -> lab::Result {
    let (vault, config) = vault().await?;
    vault.create_keys(&["old"]).await?;
    let policy = policy_without(&[KEY, "old"], &["encrypt/old"]);
    let config = with_policy(&vault, config, &policy).await?;
    check(&config.clone().keys(&[KEY, "old"]))
        .await?
        .expect(0, &["warn the policy does not allow encryption with this key"]);
    check(&config.keys(&["old", KEY]))
        .await?
        .expect(2, &["FAIL the token is not allowed to use transit/old"]);
    Ok(())
}

#[tokio::test]
async fn check_warns_about_a_token_that_will_not_be_renewed() -> lab::Result {
    let (vault, config) = vault().await?;
    let config = with_policy(&vault, config, &policy_without(&[KEY], &["renew-self"])).await?;
    check(&config)
        .await?
        .expect(0, &["warn the token cannot renew itself", "auth/token/renew-self"]);

    let options = json!({ "policies": ["only"], "renewable": false, "ttl": "2h" });
    let config = config.token(&vault.admin().create_token(options).await?);
    check(&config)
        .await?
        .expect(0, &["warn Vault requests will fail once the token expires", "cannot be renewed"]);
    Ok(())
}

#[tokio::test]
async fn check_tests_the_pinned_key_version() -> lab::Result {
    let (vault, config) = vault().await?;
    vault.admin().rotate(KEY).await?;
    let pinned = |version: u32| {
        config.clone().with("keyNames", json!([{ "name": KEY, "activeVersion": version }]))
    };
    check(&pinned(9)).await?.expect(2, &["FAIL activeVersion is 9"]);
    check(&pinned(1)).await?.expect(0, &["decrypted a test value with v1"]);
    Ok(())
}

#[tokio::test]
async fn a_rejected_source_address_is_not_blamed_on_the_role_name() -> lab::Result {
    let (vault, config) = vault().await?;
    let config =
        with_approle(&vault, config, json!({ "secret_id_bound_cidrs": ["192.0.2.1/32"] })).await?;
    check(&config).await?.expect(2, &["Do not allow the address of a proxy"]);
    Ok(())
}

#[tokio::test]
async fn check_names_the_listener_setting_that_ignores_client_certificates() -> lab::Result {
    let vault = DevNode::start_with("tls_disable_client_certs = true").await?;
    let authority = Authority::new("clients")?;
    vault.admin().write("sys/auth/cert", json!({ "type": "cert" })).await?;
    vault.admin().write("auth/cert/certs/kms", json!({ "certificate": authority.pem() })).await?;
    let files = authority.client("node", Validity::Now)?.write(vault.directory(), "client")?;
    let config = Config::new()
        .keys(&[KEY])
        .addresses(&[vault.address()])
        .with("vaultCACert", vault.ca_file().display().to_string())
        .with("clientCert", files.cert.display().to_string())
        .with("clientKey", files.key.display().to_string())
        .with("auth", json!({ "cert": {} }));
    check(&config)
        .await?
        .expect(2, &["FAIL no token", "tls_disable_client_certs", "terminates TLS"])
        .expect_none_of(&["the role allows"]);
    Ok(())
}

const CONSTRAINTS: &str = "required_parameters, allowed_parameters and denied_parameters";

/// The smallest policy for [`KEY`], with `constraint` in the rule for `operation`.
fn constrained_policy(operation: &str, constraint: &str) -> String {
    let rule = format!("/{operation}/{KEY}\" {{");
    policy_for(&[KEY]).replace(&rule, &format!("{rule}\n{constraint}\n"))
}

#[tokio::test]
async fn a_denial_despite_the_capability_points_to_parameter_constraints() -> lab::Result {
    let (vault, config) = vault().await?;
    for operation in ["encrypt", "decrypt", "keys"] {
        let policy = constrained_policy(operation, r#"required_parameters = ["context"]"#);
        let config = with_policy(&vault, config.clone(), &policy).await?;
        let daemon = Daemon::start(DAEMON, with_admin_port(config)?).await?;
        daemon.wait_readyz("not allow", WAIT_TIMEOUT).await?;
        let capability = format!("capability on transit/{operation}/{KEY}");
        check_beside(&daemon)
            .await?
            .expect(2, &["FAIL", &capability, CONSTRAINTS, "running daemon", "note"])
            .expect_none_of(&["the policy allows", "check --online"]);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn check_sends_the_same_parameters_as_the_daemon() -> lab::Result {
    let (vault, config) = vault().await?;
    let denied = constrained_policy("encrypt", r#"denied_parameters = { "key_version" = [] }"#);
    let config = with_policy(&vault, config, &denied).await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_readyz("policy does not allow it", WAIT_TIMEOUT).await?;
    check(&config).await?.expect(2, &[CONSTRAINTS, "the daemon sends plaintext and key_version"]);

    let allowed = r#"allowed_parameters = { "plaintext" = [], "key_version" = [] }"#;
    vault.admin().write_policy("only", &constrained_policy("encrypt", allowed)).await?;
    check(&config).await?.expect(0, &[]);
    wait_for_round_trip(&daemon).await
}
