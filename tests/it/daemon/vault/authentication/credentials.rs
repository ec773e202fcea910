//! The name of the credential, and reloads after the credential has changed.

use lab::{
    Callers, Config, Daemon, FaultProxy, RELOAD_FAILED, RELOAD_SUCCEEDED, WAIT_TIMEOUT, eventually,
    policy_for,
};
use serde_json::{Value, json};

use super::{ACCEPTED, Bao, DEK, LOGIN, wait_for_success};
use crate::support::{Run as _, cli};
use crate::{DAEMON, replace};

const KEYS: [&str; 2] = ["kube", "older"];
const KEPT: &str = "the reload kept the previous token";

impl Bao {
    /// Issues a secret ID of the role `kms` with these options, and installs it.
    async fn install_secret_id(&self, options: Value) -> lab::Result {
        let issued = self.node.admin().write("auth/approle/role/kms/secret-id", options).await?;
        replace(&self.secret_file(), issued["data"]["secret_id"].as_str().unwrap())
    }

    /// Creates a role and a policy for `keys`, and installs the role ID and the secret ID. Returns
    /// the role ID.
    async fn install_role(&self, name: &str, keys: &[&str]) -> lab::Result<String> {
        let admin = self.node.admin();
        admin.write_policy(name, &policy_for(keys)).await?;
        let role = admin.create_approle(name, json!({ "token_policies": [name] })).await?;
        replace(&self.directory.path().join("role-id"), &role.role_id)?;
        replace(&self.secret_file(), &role.secret_id)?;
        Ok(role.role_id)
    }

    /// A configuration with both `KEYS`, and with the role `first` in files.
    async fn config_with_role_file(&self) -> lab::Result<Config> {
        self.node.admin().create_key("older").await?;
        self.install_role("first", &KEYS).await?;
        let file = self.directory.path().join("role-id").display().to_string();
        Ok(self.config().await?.keys(&KEYS).without("roleID").with("roleIDFile", file))
    }
}

fn named(name: &str) -> Value {
    json!({ "metadata": json!({ "name": name }).to_string() })
}

async fn start(config: &Config) -> lab::Result<Daemon> {
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    Ok(daemon)
}

/// Waits until the metric has a series for exactly these names.
async fn wait_for_names(daemon: &Daemon, expected: &[&str]) -> lab::Result {
    eventually(&format!("the metric names {expected:?}"), WAIT_TIMEOUT, || async {
        let metrics = daemon.metrics().await?;
        let names: Vec<_> = metrics
            .lines()
            .filter(|line| line.starts_with("vault_kms_proxy_vault_credential_info{"))
            .filter_map(|line| line.split_once("credential=\"")?.1.strip_suffix("\"} 1"))
            .collect();
        Ok((names == expected).then_some(()))
    })
    .await
}

#[tokio::test]
#[ignore = "slow"]
async fn the_reported_name_follows_the_file() -> lab::Result {
    let bao = Bao::start("2h", "24h").await?;
    bao.install_secret_id(named("initial")).await?;
    let proxy = FaultProxy::start(bao.node.address()).await?;
    let daemon = start(&bao.config().await?.addresses(&[proxy.https()])).await?;
    let check = cli(["check", "--online", "--config"]).arg(daemon.config_file()).run().await?;
    assert!(check.stdout.contains("credential initial"));
    wait_for_names(&daemon, &["initial"]).await?;

    proxy.refuse().await?;
    bao.install_secret_id(named("second")).await?;
    wait_for_names(&daemon, &[]).await?;
    proxy.heal().await?;
    wait_for_names(&daemon, &["second"]).await?;
    let status = cli(["status", "--running", &daemon.admin_url().await?]).run().await?;
    assert!(status.stdout.contains("credential second"));

    let secret_id = std::fs::read_to_string(bao.secret_file())?;
    bao.node.admin().destroy_secret_id("kms", &secret_id).await?;
    daemon.sighup()?;
    wait_for_names(&daemon, &[]).await
}

#[tokio::test]
async fn a_reload_switches_to_the_role_in_the_files() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let config = bao.config_with_role_file().await?;
    let daemon = start(&config).await?;
    let callers = Callers::start(&daemon.kms(), 2, &[]);
    bao.install_role("second", &KEYS).await?;
    for _ in 0..2 {
        daemon.reload(&config, RELOAD_SUCCEEDED).await?;
        assert_eq!(bao.logins(), 2);
    }
    callers.expect_no_failure().await?;
    bao.node.admin().delete_policy("first").await?;
    daemon.kms().v1().encrypt(&DEK).await?;
    Ok(())
}

#[tokio::test]
async fn a_reload_keeps_the_token_if_the_new_role_lacks_a_key() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let config = bao.config_with_role_file().await?;
    let ciphertext = bao.node.admin().encrypt("older", &DEK).await?.replacen("vault", "older", 1);
    let daemon = start(&config).await?;
    let role_id = bao.install_role("narrow", &["kube"]).await?;

    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    let (_, report) = daemon.admin_get("/readyz").await?;
    assert!(report.contains(KEPT) && report.contains("transit/decrypt/older"), "{report}");
    let inline = config.clone().without("roleIDFile").with("roleID", role_id);
    let line = daemon.reload(inline, RELOAD_FAILED).await?;
    assert!(line.contains("transit/decrypt/older"), "{line}");
    assert_eq!(daemon.kms().v1().decrypt(ciphertext.as_bytes()).await?, DEK);

    bao.node.admin().write_policy("narrow", &policy_for(&KEYS)).await?;
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    assert!(!daemon.admin_get("/readyz").await?.1.contains(KEPT));
    Ok(())
}

#[tokio::test]
async fn one_reload_can_remove_a_key_and_switch_to_a_role_without_it() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let config = bao.config_with_role_file().await?;
    let daemon = start(&config).await?;
    bao.install_role("narrow", &["kube"]).await?;
    daemon
        .reload(config.keys(&["kube"]).with("retired", json!(["older"])), RELOAD_SUCCEEDED)
        .await?;
    bao.node.admin().delete_policy("first").await?;
    daemon.kms().v1().encrypt(&DEK).await?;
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_reload_keeps_the_client_of_an_older_key_if_the_new_one_cannot_log_in() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    bao.node.admin().create_key("older").await?;
    let role_id = bao.install_role("first", &KEYS).await?;
    let old_secret_file = bao.directory.path().join("old-secret-id");
    std::fs::copy(bao.secret_file(), &old_secret_file)?;
    let cluster = |secret_file| {
        json!({
            "addr": bao.node.address(),
            "vaultCACert": bao.node.ca_file(),
            "auth": { "appRole": { "roleID": role_id, "secretIDFile": secret_file } },
        })
    };
    let mut config = json!({
        "clusters": { "new": cluster(bao.secret_file()), "old": cluster(old_secret_file.clone()) },
        "keyNames": [{ "name": "kube", "cluster": "new" }, { "name": "older", "cluster": "old" }],
        "admin": { "listen": "127.0.0.1:0" },
        "reloadTimeout": "3s",
    });
    let ciphertext = bao.node.admin().encrypt("older", &DEK).await?.replacen("vault", "older", 1);
    let daemon = Daemon::start(DAEMON, &config).await?;
    assert_eq!(daemon.kms().v1().decrypt(ciphertext.as_bytes()).await?, DEK);

    let proxy = FaultProxy::start(bao.node.address()).await?;
    config["clusters"]["old"]["addr"] = json!(proxy.https());
    replace(&old_secret_file, "wrong")?;
    let line = daemon.reload(&config, RELOAD_FAILED).await?;
    assert!(line.contains("transit/decrypt/older"), "{line}");
    assert_eq!(daemon.kms().v1().decrypt(ciphertext.as_bytes()).await?, DEK);
    Ok(())
}

#[tokio::test]
async fn a_reload_uses_a_new_secret_id_unless_its_uses_are_limited() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let config = bao.config().await?;
    let daemon = start(&config).await?;
    for (uses, logins) in [(1, 1), (0, 2)] {
        bao.install_secret_id(json!({ "num_uses": uses })).await?;
        daemon.reload(&config, RELOAD_SUCCEEDED).await?;
        assert_eq!(bao.logins(), logins);
    }
    Ok(())
}

#[tokio::test]
async fn a_reload_replaces_a_revoked_token() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let config = bao.config().await?.with("rotation", json!({ "refresh": "1h" }));
    let daemon = start(&config).await?;
    bao.node.admin().destroy_secret_id("kms", &bao.secret_id).await?;
    bao.node.admin().revoke_prefix(LOGIN).await?;
    bao.install_secret_id(named("second")).await?;
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    wait_for_names(&daemon, &["second"]).await?;
    wait_for_success(&daemon.kms()).await
}

#[tokio::test]
async fn a_reload_in_an_outage_keeps_the_token() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let proxy = FaultProxy::start(bao.node.address()).await?;
    let config = bao.config_with_role_file().await?.addresses(&[proxy.https()]);
    let daemon = start(&config).await?;
    proxy.refuse().await?;
    bao.install_role("second", &KEYS).await?;
    daemon.reload(config.with("reloadTimeout", "1s"), RELOAD_SUCCEEDED).await?;
    proxy.heal().await?;
    wait_for_success(&daemon.kms()).await?;
    daemon.wait_readyz(KEPT, WAIT_TIMEOUT).await?;
    assert_eq!(bao.logins(), 1);
    Ok(())
}

#[tokio::test]
async fn a_reload_ends_the_delay_after_a_rejected_login() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let admin = bao.node.admin();
    admin.destroy_secret_id("kms", &bao.secret_id).await?;
    let daemon = Daemon::start(DAEMON, bao.config().await?).await?;
    daemon.wait_for_log("AppRole login refused", WAIT_TIMEOUT).await?;
    let restored = json!({ "secret_id": bao.secret_id });
    admin.write("auth/approle/role/kms/custom-secret-id", restored).await?;
    daemon.sighup()?;
    daemon.wait_for_log(ACCEPTED, WAIT_TIMEOUT).await.map(drop)
}
