//! `vault.sh setup` carries each connection variable of the CLI over to the daemon's configuration,
//! or warns about it.

use lab::{Authority, Validity};
use tokio::process::Command;

use super::{Team, Tool, assert_succeeded};
use crate::support::Run as _;

/// Returns the setup of `prod-1`, without a variable for the CA.
fn setup_without_ca(team: &Team) -> lab::Result<Command> {
    let mut setup = team.script("setup prod-1")?;
    setup.env_remove("VAULT_CACERT");
    Ok(setup)
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn a_ca_directory_is_carried_over_without_private_keys() -> lab::Result {
    let team = Team::start(Tool::Script).await?;
    let other = Authority::new("other")?.identity();
    std::fs::create_dir_all(team.path("trusted/nested"))?;
    team.file("trusted/other.pem", &format!("{}{}", other.key_pem, other.cert_pem.trim_end()))?;
    std::os::unix::fs::symlink(team.vault.ca_file(), team.path("trusted/nested/vault"))?;

    let mut setup = setup_without_ca(&team)?;
    // The CLI prefers the directory.
    setup.env("VAULT_CAPATH", "trusted").env("VAULT_CACERT_BYTES", &other.cert_pem);
    assert_succeeded(&setup.run().await?);
    team.check_online().await?;
    let certificates = std::fs::read_to_string(team.path("prod-1/ca.pem"))?;
    assert!(certificates.contains(&other.cert_pem) && !certificates.contains("PRIVATE KEY"));
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn an_inline_ca_and_the_server_name_are_carried_over() -> lab::Result {
    let team = Team::start(Tool::Script).await?;
    let mut setup = setup_without_ca(&team)?;
    setup.env("VAULT_CACERT_BYTES", team.vault.ca().pem());
    assert_succeeded(&setup.env("VAULT_TLS_SERVER_NAME", "vault-0.example").run().await?);
    team.check_online().await?;
    assert!(team.plugin_config().await?.contains("tlsServerName: \"vault-0.example\""));
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn only_openbao_prefers_its_own_variables_under_any_name() -> lab::Result {
    let team = Team::start(Tool::Script).await?;
    let program = lab::install::server()?;
    let is_openbao = program.ends_with("bao");
    std::os::unix::fs::symlink(program, team.path("vault"))?;

    let mut setup = team.script("setup prod-1")?;
    setup.env("VAULT", "./vault").env("VAULT_TLS_SERVER_NAME", "vault-0.example");
    assert_succeeded(&setup.env("BAO_TLS_SERVER_NAME", "vault-1.example").run().await?);
    let expected = if is_openbao { "vault-1.example" } else { "vault-0.example" };
    let config = team.plugin_config().await?;
    assert!(config.contains(expected), "{config}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn other_variables_are_named_without_their_values() -> lab::Result {
    let team = Team::start(Tool::Script).await?;
    let identity = team.vault.ca().client("administrator", Validity::Now)?;
    let certificate = team.file("client.pem", &identity.cert_pem)?;
    let key = team.file("client-key.pem", &identity.key_pem)?;
    // The CLI does not use this proxy, because Vault has a loopback address.
    let proxy = "http://user:hunter2@proxy.example:3128";
    let variables = [
        ("VAULT_AGENT_ADDR", team.vault.node(0).address()),
        ("VAULT_CLIENT_CERT", &certificate),
        ("VAULT_CLIENT_KEY", &key),
        ("VAULT_CLIENT_TIMEOUT", "120"),
        ("VAULT_DISABLE_REDIRECTS", "true"),
        ("VAULT_HEADERS", r#"{"X-Gateway-Key": "hunter2"}"#),
        ("VAULT_MAX_RETRIES", "1"),
        ("VAULT_RATE_LIMIT", "100"),
        ("VAULT_SKIP_VERIFY", "true"),
        ("VAULT_SRV_LOOKUP", "true"),
        ("HTTPS_PROXY", proxy),
        ("http_proxy", proxy),
        ("SSL_CERT_FILE", &certificate),
    ];

    let output = setup_without_ca(&team)?.envs(variables).run().await?;
    assert_succeeded(&output);
    for (name, _) in variables {
        assert!(output.stderr.contains(&format!("warning: {name} is not carried over")), "{name}");
    }
    assert_eq!(output.stderr.matches("is not carried over").count(), variables.len());
    assert!(output.stderr.contains("will trust only public CAs"));
    assert!(!output.to_string().contains("hunter2"));
    Ok(())
}
