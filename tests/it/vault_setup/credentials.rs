//! Replaces credentials while the daemon is under load, and revokes them while an attacker logs in.

use futures_util::future::try_join_all;
use lab::{Callers, Cluster, Context as _, Daemon, RELOAD_SUCCEEDED, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};

use super::{Credential, ROLE, Team, Tool, assert_succeeded, can_use_key, text};
use crate::DAEMON;
use crate::support::Run as _;

const ATTACKER_CONNECTIONS: usize = 16;

const REVOCATIONS: usize = 10;

/// A client that keeps one connection to Vault open, so that it can send requests without a gap.
struct Connection {
    http: reqwest::Client,
    address: String,
}

impl Connection {
    fn new(vault: &Cluster) -> lab::Result<Self> {
        let builder =
            reqwest::Client::builder().tls_backend_preconfigured(vault.ca().client_config()?);
        let http = builder.no_proxy().timeout(2 * WAIT_TIMEOUT).build()?;
        Ok(Self { http, address: vault.node(0).address().to_owned() })
    }

    /// Logs in until Vault rejects the credential, and returns all tokens.
    async fn collect_tokens(&self, credential: &Credential) -> lab::Result<Vec<String>> {
        let url = format!("{}/v1/{}", self.address, credential.login_path());
        let mut tokens = Vec::new();
        loop {
            let response =
                self.http.post(&url).body(credential.login_body().to_string()).send().await?;
            if response.status() == 400 {
                return Ok(tokens);
            }
            let body: Value = serde_json::from_slice(&response.bytes().await?)?;
            tokens.extend(body["auth"]["client_token"].as_str().map(str::to_owned));
        }
    }

    /// Returns how many of the tokens Vault does not reject.
    async fn count_survivors(&self, tokens: &[String]) -> lab::Result<usize> {
        let url = format!("{}/v1/auth/token/lookup-self", self.address);
        let mut survivors = 0;
        for token in tokens {
            let response = self.http.get(&url).header("X-Vault-Token", token).send().await?;
            survivors += usize::from(response.status() != 403);
            // Read the body, so that the connection is reused.
            response.bytes().await?;
        }
        Ok(survivors)
    }
}

/// Logs in on many connections until the credential is revoked, and returns all tokens.
async fn attack(vault: &Cluster, credential: &Credential) -> lab::Result<Vec<String>> {
    let logins = (0..ATTACKER_CONNECTIONS)
        .map(|_| async { Connection::new(vault)?.collect_tokens(credential).await });
    let tokens = tokio::time::timeout(2 * WAIT_TIMEOUT, try_join_all(logins)).await;
    Ok(tokens.context("the attacker can still log in")??.concat())
}

#[tokio::test]
#[ignore = "needs HashiCorp Vault"]
async fn no_token_of_a_persistent_attacker_survives() -> lab::Result {
    // `.ci/run` selects OpenBao, so that the attack runs on both servers.
    let selected = Team::start(Tool::Script).await?;
    let vault =
        Team::start_with(Tool::Script, Cluster::builder().nodes(1).hashicorp_vault()).await?;
    let survivors = tokio::try_join!(revoke_under_attack(selected), revoke_under_attack(vault))?;
    assert_eq!(survivors, (vec![0; REVOCATIONS], vec![0; REVOCATIONS]));
    Ok(())
}

/// Returns how many tokens survive each revocation. Each revocation has its own cluster, so that the
/// next attack can start while the script waits.
async fn revoke_under_attack(mut team: Team) -> lab::Result<Vec<usize>> {
    let mut revocations = Vec::new();
    for number in 1..=REVOCATIONS {
        let cluster = format!("prod-{number}");
        let credential = team.create_cluster(&cluster).await?;
        let mut script = team.script(&format!("revoke {cluster} --all"))?;
        let script = tokio::spawn(async move { script.run().await });
        let tokens = attack(&team.vault, &credential).await?;
        assert!(tokens.len() >= ATTACKER_CONNECTIONS, "the attack started too late");
        revocations.push((script, tokens));
    }

    let connection = Connection::new(&team.vault)?;
    let mut survivors = Vec::new();
    for (script, tokens) in revocations {
        assert_succeeded(&script.await??);
        println!("The attacker had {} tokens.", tokens.len());
        survivors.push(connection.count_survivors(&tokens).await?);
    }
    Ok(survivors)
}

/// An attacker wins the race only now and then, and a test cannot delay a login inside Vault. This
/// test creates the same result: a token that appears after the script has revoked the others.
#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn the_token_of_a_slow_login_is_revoked() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let credential = team.create_cluster("prod-1").await?;
    let first_token = team.token(&credential).await?;
    let slow_login = async {
        eventually("the first token is revoked", WAIT_TIMEOUT, || async {
            Ok((!can_use_key(&first_token, "prod-1").await?).then_some(()))
        })
        .await?;
        let admin = team.vault.admin();
        let secret_id = json!({ "secret_id": credential.secret_id });
        admin.write(&format!("{ROLE}/custom-secret-id"), secret_id.clone()).await?;
        let token = team.token(&credential).await?;
        admin.write(&format!("{ROLE}/secret-id/destroy"), secret_id).await?;
        assert!(can_use_key(&token, "prod-1").await?);
        Ok(token)
    };
    let mut script = team.script("revoke prod-1 --all --max-request-duration 20")?;
    let (output, late_token) = tokio::try_join!(script.run(), slow_login)?;
    assert_succeeded(&output);
    assert!(!can_use_key(&late_token, "prod-1").await?);
    Ok(())
}

/// A control plane node of `prod-1` without outage protection, so that every call needs a token.
struct Node {
    team: Team,
    daemon: Daemon,
    config: Value,
}

impl Node {
    async fn start(vault_nodes: usize) -> lab::Result<Self> {
        let mut team =
            Team::start_with(Tool::Script, Cluster::builder().nodes(vault_nodes)).await?;
        team.create_cluster("prod-1").await?;
        let mut config: Value = serde_saphyr::from_str(&team.plugin_config().await?)?;
        config["outage"]["enabled"] = json!(false);
        config["addr"] = json!(team.vault.addresses());
        let daemon = Daemon::start(DAEMON, &config).await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        Ok(Self { team, daemon, config })
    }

    /// Issues a credential, reloads the daemon, and checks that `status` names the credential.
    async fn install_credential(&self, name: &str) -> lab::Result {
        self.team.issue("prod-1", name).await?;
        self.daemon.reload(&self.config, RELOAD_SUCCEEDED).await?;
        let url = self.daemon.admin_url().await?;
        eventually("status names the credential", WAIT_TIMEOUT, || async {
            let output = self.daemon.command("status").args(["--running", &url]).run().await?;
            Ok((output.code == 0 && output.stdout.contains(&format!("credential {name}")))
                .then_some(()))
        })
        .await
    }

    /// Shortens the script's wait, but not so much that one call could see both revocations.
    async fn revoke_all_except(&self, name: &str) -> lab::Result {
        let mut script =
            self.team.script(&format!("revoke prod-1 --except {name} --max-request-duration 5"))?;
        assert_succeeded(&script.run().await?);
        Ok(())
    }

    /// Follows "Replace the credential" in `docs/operate/credentials.md`. Fails if a call fails.
    async fn replace_credential_under_load(&self, name: &str) -> lab::Result {
        let old = self.team.credential("prod-1")?;
        let callers = Callers::start(&self.daemon.kms(), 8, &[]);
        callers.wait_for_successes(100, WAIT_TIMEOUT).await?;
        self.install_credential(name).await?;
        self.revoke_all_except(name).await?;
        callers.wait_for_successes(100, WAIT_TIMEOUT).await?;
        let stats = callers.expect_no_failure().await?;
        println!("{} calls succeeded.", stats.successes);
        assert!(old.log_in(&self.team.vault).await?.is_none());
        Ok(())
    }
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn a_replacement_fails_no_call() -> lab::Result {
    let node = Node::start(3).await?;
    node.replace_credential_under_load("second").await
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn a_replacement_fails_no_call_after_a_move_to_another_key() -> lab::Result {
    let mut node = Node::start(1).await?;
    let admin = node.team.vault.admin().transit("kms");
    let old_policy = text(&admin.read("sys/policies/acl/kms-prod-1").await?["data"]["policy"])?;
    let new_rules = node.team.script("policy prod-1-b")?.run().await?.stdout;
    admin.create_key("prod-1-b").await?;
    admin.write_policy("kms-prod-1", &format!("{old_policy}\n{new_rules}")).await?;
    let new_entry = super::known_key(&admin, "prod-1-b", "kms/keys/prod-1-b").await?;
    node.config["knownKeys"] = json!([node.config["knownKeys"][0], new_entry]);
    for keys in [["prod-1", "prod-1-b"], ["prod-1-b", "prod-1"]] {
        node.config["keyNames"] = json!(keys);
        node.daemon.reload(&node.config, RELOAD_SUCCEEDED).await?;
    }
    node.replace_credential_under_load("second").await?;

    // The key that the setup created is retired, and loses its rules.
    node.config["keyNames"] = json!(["prod-1-b"]);
    node.config["knownKeys"] = json!([new_entry]);
    node.daemon = Daemon::start(DAEMON, &node.config).await?;
    node.daemon.wait_ready(WAIT_TIMEOUT).await?;
    admin.write_policy("kms-prod-1", &old_policy.replace("/prod-1\"", "/prod-1-b\"")).await?;
    admin.delete_key("prod-1").await?;
    node.replace_credential_under_load("third").await
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn a_replacement_fails_no_call_after_a_restore_of_vault() -> lab::Result {
    let mut node = Node::start(1).await?;
    let team = &node.team;
    let revoked = team.credential("prod-1")?;
    let revoked_token = team.token(&revoked).await?;
    let snapshot = team.vault.admin().snapshot().await?;
    team.issue("prod-1", "second").await?;
    node.revoke_all_except("second").await?;
    // The first daemon has just lost two tokens within seconds, and would back off after more.
    node.daemon = Daemon::start(DAEMON, &node.config).await?;
    node.daemon.wait_ready(WAIT_TIMEOUT).await?;

    team.vault.admin().restore_snapshot(snapshot).await?;
    eventually("the revoked token works again", WAIT_TIMEOUT, || async {
        revoked_token.read("kms/keys/prod-1").await.map(Some)
    })
    .await?;
    assert!(team.admits(&revoked).await?);
    assert!(!team.admits(&team.credential("prod-1")?).await?);

    node.install_credential("after-restore").await?;
    let callers = Callers::start(&node.daemon.kms(), 8, &[]);
    node.revoke_all_except("after-restore").await?;
    callers.expect_no_failure().await?;
    assert!(!team.admits(&revoked).await?);
    assert!(!can_use_key(&revoked_token, "prod-1").await?);
    node.replace_credential_under_load("third").await
}
