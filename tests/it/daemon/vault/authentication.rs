//! Tokens that expire, are revoked or replaced, or have a policy that allows too little.

use std::path::PathBuf;
use std::time::Duration;

use lab::{
    Callers, Config, Daemon, DevNode, FaultProxy, Kms, WAIT_TIMEOUT, eventually, policy_for,
};
use serde_json::json;
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::support::{Run as _, cli};
use crate::{DAEMON, replace};

mod credentials;
mod load_balancer;
mod renewal;

const DEK: [u8; 32] = [7; 32];
const LOGIN: &str = "auth/approle/login";
const LOOKUP: &str = "auth/token/lookup-self";
const ACCEPTED: &str = "Vault has accepted the token.";

/// A node with the key `kube`, and a policy and an AppRole `kms` for it.
struct Bao {
    node: DevNode,
    role_id: String,
    secret_id: String,
    directory: tempfile::TempDir,
}

impl Bao {
    async fn start(ttl: &str, max_ttl: &str) -> lab::Result<Self> {
        let node = DevNode::start().await?;
        node.create_keys(&["kube"]).await?;
        node.admin().write_policy("kms", &policy_for(&["kube"])).await?;
        let options =
            json!({ "token_policies": ["kms"], "token_ttl": ttl, "token_max_ttl": max_ttl });
        let role = node.admin().create_approle("kms", options).await?;
        let directory = tempfile::tempdir()?;
        let bao = Self { node, role_id: role.role_id, secret_id: role.secret_id, directory };
        replace(&bao.secret_file(), &bao.secret_id)?;
        Ok(bao)
    }

    fn secret_file(&self) -> PathBuf {
        self.directory.path().join("secret-id")
    }

    fn token_file(&self) -> PathBuf {
        self.directory.path().join("token")
    }

    /// A configuration without credentials.
    async fn config_without_login(&self) -> lab::Result<Config> {
        Ok(self.node.config(&["kube"]).await?.without("roleID").without("secretIDFile"))
    }

    async fn config(&self) -> lab::Result<Config> {
        let secret_file = self.secret_file().display().to_string();
        let bare = self.config_without_login().await?;
        Ok(bare.with("roleID", self.role_id.as_str()).with("secretIDFile", secret_file))
    }

    async fn token(&self) -> lab::Result<String> {
        self.node.admin().create_token(json!({ "policies": ["kms"], "ttl": "1h" })).await
    }

    fn logins(&self) -> usize {
        self.node.count_requests(LOGIN)
    }
}

/// Waits until a call succeeds.
async fn wait_for_success(kms: &Kms) -> lab::Result {
    eventually("a call succeeds", WAIT_TIMEOUT, || async {
        kms.v1().encrypt(&DEK).await?;
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn calls_succeed_across_renewals_and_the_max_ttl() -> lab::Result {
    let bao = Bao::start("4s", "12s").await?;
    let daemon = Daemon::start(DAEMON, bao.config().await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let callers = Callers::start(&daemon.kms().with_apiserver_deadline(), 8, &[]);
    let began = Instant::now();
    // The first token ends after 12 s at the latest, so the daemon must get and renew a second one.
    let what = "the second token was renewed";
    eventually(what, Duration::from_secs(40), || async {
        let requests = bao.node.audit_log();
        let second = requests.iter().rposition(|r| r.path == LOGIN).filter(|_| bao.logins() >= 2);
        let renewed = second.is_some_and(|at| {
            requests[at..].iter().any(|request| request.path == "auth/token/renew-self")
        });
        sleep(Duration::from_millis(200)).await;
        Ok(renewed.then_some(()))
    })
    .await?;
    let elapsed = began.elapsed();
    let calls = callers.expect_no_failure().await?.successes;
    println!("{calls} calls in {elapsed:?}, {} logins", bao.logins());
    assert_eq!(bao.logins(), 2, "one login per token");
    assert!(bao.node.count_requests("auth/token/renew-self") >= 3);
    // At most one lookup: a call may have been in flight when the first token ended.
    assert!(bao.node.count_requests(LOOKUP) <= 1, "{} lookups", bao.node.count_requests(LOOKUP));
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_revoked_token_causes_one_login_and_no_failed_call() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let daemon = Daemon::start(DAEMON, bao.config().await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let callers = Callers::start(&daemon.kms().with_apiserver_deadline(), 64, &[]);
    callers.wait_for_successes(500, WAIT_TIMEOUT).await?;
    assert_eq!(bao.logins(), 1);

    let mark = daemon.log_mark();
    bao.node.admin().revoke_prefix(LOGIN).await?;
    daemon.wait_for_log_after(mark, "Vault has accepted the token.", WAIT_TIMEOUT).await?;
    // Continue for longer than the minimum time between two logins.
    let until = Instant::now() + Duration::from_secs(2);
    while Instant::now() < until {
        callers.wait_for_successes(64, WAIT_TIMEOUT).await?;
    }
    let calls = callers.expect_no_failure().await?.successes;
    let lookups = bao.node.count_requests(LOOKUP);
    println!("{calls} calls, {lookups} lookups, {} logins", bao.logins());
    assert_eq!(bao.logins(), 2, "one login for all callers");
    assert_eq!(lookups, 1, "one lookup for all callers");
    assert!(daemon.log().contains("Vault no longer accepts the token."));
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_token_that_expired_in_an_outage_causes_one_login() -> lab::Result {
    let bao = Bao::start("4s", "24h").await?;
    let proxy = FaultProxy::start(bao.node.address()).await?;
    let config = bao.config().await?.addresses(&[&proxy.https()]);
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let logins = bao.logins();
    proxy.refuse().await?;
    let kms = daemon.kms().timeout(Duration::from_millis(500));
    eventually("the token has expired", WAIT_TIMEOUT, || async {
        let refused = kms.v1().encrypt(&DEK).await.unwrap_err();
        Ok(refused.message().contains("The previous token has expired").then_some(()))
    })
    .await?;
    proxy.heal().await?;
    wait_for_success(&daemon.kms()).await?;
    // An expired token needs no lookup.
    assert_eq!((bao.logins(), bao.node.count_requests(LOOKUP)), (logins + 1, 0));
    Ok(())
}

#[tokio::test]
async fn a_policy_error_is_explained_and_clears_automatically() -> lab::Result {
    let start = Instant::now();
    let bao = Bao::start("1h", "24h").await?;
    let admin = bao.node.admin();
    let daemon = Daemon::start(DAEMON, bao.config().await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let kms = daemon.kms();
    let cipher = kms.v1().encrypt(&DEK).await?;

    let whole = policy_for(&["kube"]);
    let lines = whole.lines().filter(|line| !line.contains("decrypt"));
    admin.write_policy("kms", &lines.collect::<Vec<_>>().join("\n")).await?;
    let mut calls = JoinSet::new();
    for _ in 0..50 {
        let (kms, cipher) = (kms.v1(), cipher.clone());
        calls.spawn(async move { kms.decrypt(&cipher).await });
    }
    for response in calls.join_all().await {
        let denied = response.unwrap_err();
        assert_eq!(denied.code(), Code::PermissionDenied, "{denied}");
        let hint = "the token's policy does not allow it; check that the role and the key";
        assert!(denied.message().contains(hint), "{denied}");
    }
    // kube-apiserver must not store a ciphertext that cannot be decrypted.
    kms.v2().encrypt(&DEK, "uid").await.unwrap_err();
    let status = kms.v2().status().await?;
    assert!(status.healthz.contains("policy does not allow it"), "{}", status.healthz);

    admin.write_policy("kms", &whole).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    assert_eq!(kms.v1().decrypt(&cipher).await?, DEK);
    // The first other login is tried after ten seconds, however many calls are denied.
    assert!(bao.logins() as u64 <= 1 + start.elapsed().as_secs() / 10, "{}", bao.logins());
    Ok(())
}

/// A token keeps the policies that its role had at the login.
#[tokio::test]
#[ignore = "slow"]
async fn a_corrected_role_reaches_the_running_daemon() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let role = "auth/approle/role/kms";
    // This policy lets the daemon see that its secret ID has unlimited uses.
    bao.node.admin().write_policy("wrong", &policy_for(&["other"])).await?;
    bao.node.admin().write(role, json!({ "token_policies": ["wrong"] })).await?;
    let daemon = Daemon::start(DAEMON, bao.config().await?).await?;
    daemon.wait_readyz("policy", WAIT_TIMEOUT).await?;
    bao.node.admin().write(role, json!({ "token_policies": ["kms"] })).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    wait_for_success(&daemon.kms()).await
}

/// One key is denied. Another login would fail, or return a token that may do even less.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn the_token_is_kept_when_one_key_is_denied() -> lab::Result {
    let play = async |is_secret_destroyed: bool| {
        let bao = Bao::start("1h", "24h").await?;
        let admin = bao.node.admin();
        admin.create_key("other").await?;
        let daemon = Daemon::start(DAEMON, bao.config().await?.keys(&["kube", "other"])).await?;
        wait_for_success(&daemon.kms()).await?;
        // Vault logs a response after it has read the secret ID. The daemon's next lookup follows in five minutes.
        lab::eventually("the daemon has looked up its secret ID", WAIT_TIMEOUT, || async {
            let log = std::fs::read_to_string(bao.node.directory().join("audit.log"))?;
            let is_response = |line: &str| {
                line.contains("secret-id/lookup") && line.contains(r#""type":"response""#)
            };
            Ok(log.lines().any(is_response).then_some(()))
        })
        .await?;
        if is_secret_destroyed {
            admin.destroy_secret_id("kms", &bao.secret_id).await?;
        } else {
            admin.write("auth/approle/role/kms", json!({ "token_policies": ["default"] })).await?;
        }
        let callers = Callers::start(&daemon.kms().with_apiserver_deadline(), 1, &[]);
        daemon.wait_for_log("Logging in again did not resolve", WAIT_TIMEOUT).await?;
        callers.wait_for_successes(20, WAIT_TIMEOUT).await?;
        callers.expect_no_failure().await.map(drop)
    };
    tokio::try_join!(Box::pin(play(true)), Box::pin(play(false))).map(drop)
}

#[tokio::test]
async fn a_disabled_entity_is_reported_as_a_possible_cause() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let (admin, login) =
        (bao.node.admin(), json!({ "role_id": bao.role_id, "secret_id": bao.secret_id }));
    let response = admin.write(LOGIN, login).await?;
    let entity = response["auth"]["entity_id"].as_str().unwrap_or_default();
    admin.write(&format!("identity/entity/id/{entity}"), json!({ "disabled": true })).await?;
    let daemon = Daemon::start(DAEMON, bao.config().await?).await?;
    daemon.wait_readyz("entity is disabled", WAIT_TIMEOUT).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn being_blocked_by_a_rate_limit_is_reported() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let daemon = Daemon::start(DAEMON, bao.config().await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let admin = bao.node.admin();
    admin.write("sys/quotas/config", json!({ "enable_rate_limit_response_headers": true })).await?;
    let limit =
        json!({ "rate": 1.0, "interval": "1m", "block_interval": "1m", "path": "transit/" });
    admin.set_rate_limit("lab", limit).await?;
    // Health checks succeed meanwhile.
    for _ in 0..3 {
        let error = daemon.kms().with_apiserver_deadline().v1().encrypt(&DEK).await.unwrap_err();
        assert!(error.message().contains("rate limit quota in Vault"), "{error}");
    }
    daemon.wait_readyz("rate limit quota in Vault", WAIT_TIMEOUT).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_replaced_token_file_takes_effect() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let admin = bao.node.admin();
    let tokens = [bao.token().await?, bao.token().await?, bao.token().await?];
    replace(&bao.token_file(), &tokens[0])?;
    let config =
        bao.config_without_login().await?.with("tokenFile", bao.token_file().display().to_string());
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    // The file is replaced first, then the old token is revoked.
    let callers = Callers::start(&daemon.kms().with_apiserver_deadline(), 8, &[]);
    let mark = daemon.log_mark();
    replace(&bao.token_file(), &tokens[1])?;
    daemon.wait_for_log_after(mark, "Vault has accepted the token.", WAIT_TIMEOUT).await?;
    admin.revoke_token(&tokens[0]).await?;
    callers.wait_for_successes(80, WAIT_TIMEOUT).await?;

    // The file is replaced and the old token is revoked at the same time. Rejected calls wait for
    // the new token.
    replace(&bao.token_file(), &tokens[2])?;
    admin.revoke_token(&tokens[1]).await?;
    callers.wait_for_successes(80, WAIT_TIMEOUT).await?;
    callers.expect_no_failure().await?;

    // The token is revoked, and the file is replaced too late.
    admin.revoke_token(&tokens[2]).await?;
    let kms = daemon.kms().timeout(Duration::from_millis(500));
    let refused = kms.v1().encrypt(&DEK).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    daemon.wait_for_log("replace the token in its file", WAIT_TIMEOUT).await?;
    replace(&bao.token_file(), &format!("{}\n", bao.token().await?))?;
    wait_for_success(&kms).await?;
    assert_eq!(bao.logins(), 0);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_revoked_static_token_is_reported_with_few_lookups() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let token = bao.token().await?;
    let config = bao.config_without_login().await?;
    let daemon = Daemon::start(DAEMON, config.clone().token(&token)).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    bao.node.admin().revoke_token(&token).await?;

    let lookups_before = bao.node.count_requests(LOOKUP);
    let began = Instant::now();
    let mut callers = JoinSet::new();
    for _ in 0..16 {
        let kms = daemon.kms().timeout(Duration::from_millis(400)).v1();
        callers.spawn(async move {
            let mut last = None;
            while last.is_none() || began.elapsed() < Duration::from_secs(5) {
                let refused = kms.encrypt(&DEK).await.unwrap_err();
                // On a busy machine, the client itself can report Cancelled.
                last = Some(refused).filter(|r| r.code() != Code::Cancelled).or(last);
            }
            last.expect("the loop ends with an error")
        });
    }
    for last in callers.join_all().await {
        assert_eq!(last.code(), Code::Unavailable, "{last}");
        let remedy = "set a new token in the configuration and reload";
        assert!(last.message().contains(remedy), "{last}");
        assert!(!last.message().contains(&token), "{last}");
    }
    let lookups = bao.node.count_requests(LOOKUP) - lookups_before;
    println!("{lookups} lookups in {:?}", began.elapsed());
    assert!((1..=5).contains(&lookups), "{lookups} lookups in 5 s");
    let refused = bao.node.count_requests("transit/encrypt");
    assert!(refused < 100, "{refused} calls with a revoked token reached Vault");

    daemon.write_config(config.token(&bao.token().await?))?;
    daemon.sighup()?;
    wait_for_success(&daemon.kms().with_apiserver_deadline()).await?;
    assert!(!daemon.log().contains(&token), "the log contains a token");
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_bad_secret_id_is_replaced_without_a_restart() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let admin = bao.node.admin();
    replace(&bao.secret_file(), "11111111-2222-3333-4444-555555555555")?;
    let daemon = Daemon::start(DAEMON, bao.config().await?).await?;
    let kms = daemon.kms().timeout(Duration::from_millis(500));
    let line = daemon.wait_for_log("AppRole login refused", WAIT_TIMEOUT).await?;
    let remedy = "write a new one and check roleID and its mount";
    assert!(line.contains("invalid role or secret ID") && line.contains(remedy), "{line}");
    let refused = kms.v1().encrypt(&DEK).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    // Many calls must cause few logins: Vault locks a role after five failures.
    let until = Instant::now() + Duration::from_secs(8);
    while Instant::now() < until {
        kms.v1()
            .decrypt(b"kube:v1:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=")
            .await
            .unwrap_err();
    }
    assert!(bao.logins() <= 2, "{} logins", bao.logins());

    replace(&bao.secret_file(), &bao.secret_id)?;
    wait_for_success(&kms).await?;
    let logins = bao.logins();

    // A destroyed secret ID causes an error only when the token ends.
    admin.destroy_secret_id("kms", &bao.secret_id).await?;
    wait_for_success(&kms).await?;
    let mark = daemon.log_mark();
    admin.revoke_prefix(LOGIN).await?;
    let refused = daemon.wait_for_log_after(mark, "AppRole login refused", WAIT_TIMEOUT);
    kms.v1().encrypt(&DEK).await.unwrap_err();
    refused.await?;
    replace(&bao.secret_file(), &admin.new_secret_id("kms").await?)?;
    wait_for_success(&kms).await?;
    assert!(bao.logins() <= logins + 3, "{} more logins", bao.logins() - logins);

    // A secret ID for a single use logs in once. The next login fails.
    let once = admin.write("auth/approle/role/kms/secret-id", json!({ "num_uses": 1 })).await?;
    replace(&bao.secret_file(), once["data"]["secret_id"].as_str().unwrap())?;
    for end in [ACCEPTED, "AppRole login refused"] {
        let mark = daemon.log_mark();
        admin.revoke_prefix(LOGIN).await?;
        let _ = kms.v1().encrypt(&DEK).await;
        daemon.wait_for_log_after(mark, end, WAIT_TIMEOUT).await?;
    }
    replace(&bao.secret_file(), &admin.new_secret_id("kms").await?)?;
    wait_for_success(&kms).await?;
    assert!(!daemon.log().contains(&bao.secret_id), "the log contains a secret ID");
    assert!(daemon.is_running());
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenBao"]
async fn the_login_uses_the_configured_mount_and_namespace_on_openbao() -> lab::Result {
    lab::require_openbao("namespaces")?;
    let node = DevNode::start().await?;
    node.admin().create_namespace("platform").await?;
    let admin = node.admin().in_namespace("platform").transit("kms/transit");
    admin.mount_transit().await?;
    admin.create_key("kube").await?;
    admin.write_policy("kms", &lab::policy_for_mount("kms/transit", &["kube"])).await?;
    admin.write("sys/auth/team-a/approle", json!({ "type": "approle" })).await?;
    let role = "auth/team-a/approle/role/kms";
    admin.write(role, json!({ "token_policies": ["kms"], "token_ttl": "1h" })).await?;
    let role_id = admin.read(&format!("{role}/role-id")).await?;
    let secret_id = admin.write(&format!("{role}/secret-id"), json!({})).await?;
    let config = Config::new()
        .keys(&["kube"])
        .addresses(&[node.address()])
        .with("vaultCACert", node.ca_file().display().to_string())
        .with("admin", json!({ "listen": "127.0.0.1:0" }))
        .with("roleID", role_id["data"]["role_id"].clone())
        .with("secretID", secret_id["data"]["secret_id"].clone())
        .with("namespace", "platform")
        .with("transitPath", "kms/transit");

    let wrong = Daemon::start(DAEMON, config.clone()).await?;
    let line = wrong.wait_for_log("login refused", WAIT_TIMEOUT).await?;
    assert!(line.contains("the auth method is mounted at the configured path"), "{line}");
    wrong.stop().await?;

    let daemon = Daemon::start(DAEMON, config.with("authPath", "auth/team-a")).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let cipher = daemon.kms().v1().encrypt(&DEK).await?;
    assert_eq!(daemon.kms().v1().decrypt(&cipher).await?, DEK);
    let login = node.audit_log().into_iter().rfind(|r| r.path.ends_with("approle/login")).unwrap();
    assert!(login.path.ends_with("auth/team-a/approle/login"), "{}", login.path);
    assert_eq!(login.entry["request"]["namespace"]["path"], "platform/");
    Ok(())
}

#[tokio::test]
async fn a_token_with_a_limited_life_is_used_with_a_warning() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let config = bao.config_without_login().await?;
    for (options, warning) in [
        (
            json!({ "policies": ["kms"], "ttl": "1h", "num_uses": 500 }),
            "the token is valid for only",
        ),
        (
            json!({ "policies": ["kms"], "ttl": "1h", "type": "batch" }),
            "The configured token cannot be renewed",
        ),
        (
            json!({ "policies": ["kms"], "ttl": "1h", "renewable": false }),
            "The configured token cannot be renewed",
        ),
    ] {
        let token = bao.node.admin().create_token(options).await?;
        let daemon = Daemon::start(DAEMON, config.clone().token(&token)).await?;
        println!("{}", daemon.wait_for_log(warning, WAIT_TIMEOUT).await?);
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        assert!(!daemon.log().contains(&token), "the log contains a token");
        daemon.kill();
    }
    Ok(())
}

/// Vault locks a role after five failed logins, for every node that uses it.
#[tokio::test]
async fn wrong_secret_ids_do_not_lock_out_other_nodes() -> lab::Result {
    let bao = Bao::start("1h", "24h").await?;
    let config = bao.config().await?;
    let wrong = config.clone().without("secretIDFile").with("secretID", "destroyed");
    for _ in 0..2 {
        let daemon = Daemon::start(DAEMON, &wrong).await?;
        daemon.wait_for_log("invalid role or secret ID", WAIT_TIMEOUT).await?;
        let file = daemon.config_file();
        let check = cli(["check", "--online", "--config"]).arg(file).run().await?;
        assert_ne!(check.code, 0);
    }
    assert_eq!(bao.logins(), 4);
    Daemon::start(DAEMON, &config).await?.wait_ready(WAIT_TIMEOUT).await?;

    let role = json!({ "role_id": bao.role_id, "secret_id": "destroyed" });
    for _ in 0..5 {
        bao.node.admin().request("POST", LOGIN, &role).await?;
    }
    let daemon = Daemon::start(DAEMON, &config).await?;
    let text = daemon
        .wait_for_log("failed logins have locked the role or user for 15 minutes", WAIT_TIMEOUT)
        .await?;
    let (_, command) = text.split_once("`vault write").unwrap();
    let (command, _) = command.split_once('`').unwrap();
    let command = command.replace("ROLE_ID", &bao.role_id).replace("vault read", "$BAO read");
    let unlock = Command::new("sh")
        .args(["-c", &format!("$BAO write {command}")])
        .env("BAO", lab::install::server()?)
        .env("VAULT_ADDR", bao.node.address())
        .env("VAULT_TOKEN", bao.node.root_token())
        .env("VAULT_CACERT", bao.node.ca_file())
        .output()
        .await?;
    assert!(unlock.status.success(), "{command}: {unlock:?}");
    daemon.wait_ready(WAIT_TIMEOUT).await
}
