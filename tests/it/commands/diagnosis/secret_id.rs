//! AppRole secret IDs that expire, work for one login, or are still wrapped.

use std::path::Path;

use lab::{Config, Context as _, Daemon, DevNode, WAIT_TIMEOUT, eventually, policy_for};
use serde_json::{Value, json};
use tokio::process::Command;
use vault_kms_proxy::clock::node_time;

use super::{
    KEY, Printed, check, ready_daemon, round_trip, status_with, vault, wait_for_round_trip,
    with_approle,
};
use crate::support::cli;
use crate::{DAEMON, replace};

const ISSUE_PATH: &str = "auth/approle/role/kms/secret-id";

/// The series on which the alert `VaultKmsProxyNextStartFails` fires.
const CREDENTIAL_AT_RISK: &str =
    r#"vault_kms_proxy_problem{component="Vault",kind="credential_at_risk"} 1"#;

/// Returns `config` with a role that has these `limits`, and that lacks Vault's `default` policy.
async fn with_limits(vault: &DevNode, config: Config, mut limits: Value) -> lab::Result<Config> {
    vault.admin().write_policy("kms", &policy_for(&[KEY])).await?;
    limits["token_policies"] = json!(["kms"]);
    limits["token_no_default_policy"] = json!(true);
    with_approle(vault, config, limits).await
}

fn secret_id_file(config: &Config) -> lab::Result<&Path> {
    config.get("secretIDFile").and_then(Value::as_str).map(Path::new).context("no secretIDFile")
}

/// Installs a new secret ID, and asks the daemon to test it immediately.
async fn install_secret_id(daemon: &Daemon, config: &Config, secret_id: &str) -> lab::Result {
    replace(secret_id_file(config)?, secret_id)?;
    daemon.sighup()
}

/// Asserts that the daemon has a problem that raises an alert, but is ready and serves calls.
async fn expect_only_a_warning(daemon: &Daemon) -> lab::Result {
    let metrics = daemon.metrics().await?;
    assert!(metrics.contains(CREDENTIAL_AT_RISK), "{metrics}");
    assert_eq!(daemon.admin_get("/readyz").await?.0, 200);
    round_trip(daemon).await
}

/// Runs Vault's CLI with `token`, and returns its output, which is secret.
async fn vault_cli(vault: &DevNode, token: &str, arguments: &str) -> lab::Result<String> {
    let mut command = Command::new(lab::install::server()?);
    command.args(arguments.split(' ')).env_clear().env("HOME", vault.directory());
    let output = command.env("VAULT_ADDR", vault.http()).env("VAULT_TOKEN", token).output().await?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[tokio::test]
async fn the_expiry_is_known_if_vault_is_not_in_utc() -> lab::Result {
    const TTL_SECS: i64 = 7_200;
    let vault = DevNode::start_in_time_zone("America/New_York").await?;
    vault.create_keys(&[KEY]).await?;
    let config = vault.config(&[KEY]).await?;
    let earliest = node_time().0 + TTL_SECS;
    let config = with_limits(&vault, config, json!({ "secret_id_ttl": TTL_SECS })).await?;
    let latest = node_time().0 + TTL_SECS;

    let body = json!({ "secret_id": std::fs::read_to_string(secret_id_file(&config)?)? });
    let lookup = vault.admin().write(&format!("{ISSUE_PATH}/lookup"), body).await?;
    let reported = lookup["data"]["expiration_time"].as_str().context("no expiration_time")?;
    assert!(!reported.ends_with('Z'), "{reported} has no offset; is tzdata installed?");

    check(&config).await?.expect(0, &["ok the secret ID expires in "]);
    let daemon = ready_daemon(config).await?;
    let expiry = eventually("the metric has the expiry", WAIT_TIMEOUT, || async {
        let name = "vault_kms_proxy_secret_id_expiry_timestamp_seconds";
        Ok(Some(daemon.metric(name, "").await? as i64).filter(|expiry| *expiry != 0))
    })
    .await?;
    assert!((earliest..=latest).contains(&expiry), "{expiry} is not {reported}");

    // The lifetime is shorter than a week, but its last tenth has not begun.
    Printed::by(&mut cli(["status", "--running", &daemon.admin_url().await?]))
        .await?
        .expect(0, &["the secret ID expires in "]);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn an_expiring_secret_id_is_a_warning_until_it_is_replaced() -> lab::Result {
    let (vault, config) = vault().await?;
    let config = with_limits(&vault, config, json!({ "secret_id_ttl": "10s" })).await?;
    let daemon = ready_daemon(config.clone()).await?;
    status_with(&daemon, "Issue a new secret ID").await?.expect(2, &["the secret ID"]);
    expect_only_a_warning(&daemon).await?;

    vault.admin().write("auth/approle/role/kms", json!({ "secret_id_ttl": "2h" })).await?;
    install_secret_id(&daemon, &config, &vault.admin().new_secret_id("kms").await?).await?;
    daemon.wait_readyz("[+] Vault", WAIT_TIMEOUT).await
}

#[tokio::test]
async fn a_check_fails_if_it_uses_up_the_secret_id() -> lab::Result {
    let (vault, config) = vault().await?;
    let config = with_limits(&vault, config, json!({ "secret_id_num_uses": 2 })).await?;
    check(&config).await?.expect(0, &["warn the secret ID works for 1 more login"]);
    check(&config).await?.expect(
        2,
        &[
            "FAIL this check has used up the secret ID",
            "allow unlimited uses",
            "start the daemon with a new secret ID without checking again",
        ],
    );
    Ok(())
}

#[tokio::test]
async fn a_used_up_secret_id_is_a_warning_until_it_is_replaced() -> lab::Result {
    let (vault, config) = vault().await?;
    let config = with_limits(&vault, config, json!({ "secret_id_num_uses": 1 })).await?;
    let daemon = ready_daemon(config.clone()).await?;
    status_with(&daemon, "the last login used up the secret ID")
        .await?
        .expect(2, &["cannot restart", "secret_id_num_uses=0"]);
    expect_only_a_warning(&daemon).await?;

    install_secret_id(&daemon, &config, &vault.admin().new_secret_id("kms").await?).await?;
    daemon.wait_readyz("[+] Vault", WAIT_TIMEOUT).await
}

#[tokio::test]
async fn a_response_wrapping_token_is_explained() -> lab::Result {
    const ADVICE: [&str; 2] = ["contains a Vault token", "vault unwrap -field=secret_id"];
    let (vault, config) = vault().await?;
    let config = with_limits(&vault, config, json!({})).await?;
    let running = ready_daemon(config.clone()).await?;
    let issue = format!("write -f -wrap-ttl=1h -field=wrapping_token {ISSUE_PATH}");
    let token = vault_cli(&vault, vault.root_token(), &issue).await?;
    install_secret_id(&running, &config, &token).await?;

    let checked = check(&config).await?;
    assert!(!checked.text.contains(&token), "the output contains the token");
    checked.expect(2, &ADVICE).expect_none_of(&["write a new one"]);
    let started = Daemon::start(DAEMON, &config).await?;
    for daemon in [&running, &started] {
        status_with(daemon, ADVICE[0]).await?.expect(2, &ADVICE);
        assert!(!daemon.log().contains(&token), "the log contains the token");
    }

    let secret_id = vault_cli(&vault, &token, "unwrap -field=secret_id").await?;
    install_secret_id(&started, &config, &secret_id).await?;
    wait_for_round_trip(&started).await
}
