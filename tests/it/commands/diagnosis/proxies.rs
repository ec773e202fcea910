//! Vault behind a real nginx or HAProxy.

use lab::{Callers, Cluster, Daemon, ReverseProxy, WAIT_TIMEOUT, policy_for};
use serde_json::json;

use super::{
    APPROLE_LOGIN, DEK, KEY, Printed, check, check_beside, ready_daemon, round_trip, status_with,
    vault, wait_for_round_trip, with_admin_port,
};
use crate::support::{Run as _, cli};
use crate::{DAEMON, replace};

/// nginx directives that replace Vault's responses with these statuses by `body`.
fn intercept(statuses: &str, body: &str) -> String {
    format!(
        "proxy_intercept_errors on; error_page {statuses} /error;
         location = /error {{ internal; return 200 '{body}'; }}"
    )
}

const HTML: &str = "<html>Access denied</html>";

const NO_HEALTH_CHECKS: &str = "location = /v1/sys/health { return 403; }";

#[tokio::test]
#[ignore = "needs nginx"]
async fn a_revoked_token_is_replaced_although_nginx_hides_the_reason() -> lab::Result {
    let play = async |body| {
        let (vault, config) = vault().await?;
        let nginx = ReverseProxy::nginx(vault.address(), &intercept("403", body)).await?;
        let daemon = ready_daemon(config.addresses(&[nginx.address()])).await?;
        vault.admin().revoke_prefix(APPROLE_LOGIN).await?;
        wait_for_round_trip(&daemon).await?;
        assert_eq!(vault.count_requests(APPROLE_LOGIN), 2, "{body}");
        lab::Result::Ok(())
    };
    tokio::try_join!(Box::pin(play(HTML)), Box::pin(play(r#"{"errors":["forbidden"]}"#))).map(drop)
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn a_revoked_static_token_is_reported_behind_nginx() -> lab::Result {
    let (vault, config) = vault().await?;
    vault.admin().write_policy("kms", &policy_for(&[KEY])).await?;
    let token = vault.admin().create_token(json!({ "policies": ["kms"], "ttl": "2h" })).await?;
    let nginx = ReverseProxy::nginx(vault.address(), &intercept("403", HTML)).await?;
    let daemon = ready_daemon(config.token(&token).addresses(&[nginx.address()])).await?;
    vault.admin().revoke_token(&token).await?;
    status_with(&daemon, "the token may have expired or been revoked")
        .await?
        .expect(2, &["set a new token in the configuration", "`proxy_intercept_errors off`"])
        .expect_none_of(&["Check that Vault is running"]);
    Ok(())
}

/// nginx hides the 400 of a wrong secret ID too, and blocks health checks. Vault would lock the role after five such
/// logins.
#[tokio::test]
#[ignore = "needs nginx"]
async fn hidden_login_failures_do_not_lock_the_role() -> lab::Result {
    let (vault, config) = vault().await?;
    let file = std::path::Path::new(config.get("secretIDFile").unwrap().as_str().unwrap());
    let secret_id = std::fs::read_to_string(file)?;
    replace(file, "0d1f2e3a-aaaa-bbbb-cccc-1234567890ab")?;
    let directives = intercept("400 403", HTML) + NO_HEALTH_CHECKS;
    let nginx = ReverseProxy::nginx(vault.address(), &directives).await?;
    let daemon = Daemon::start(DAEMON, config.clone().addresses(&[nginx.address()])).await?;
    daemon.wait_readyz("no token, so requests fail", WAIT_TIMEOUT).await?;
    let logins = vault.count_requests(APPROLE_LOGIN);
    assert!(logins <= 2, "{logins} logins");
    status_with(&daemon, "the response has no error message from Vault").await?;

    replace(file, &secret_id)?;
    wait_for_round_trip(&daemon).await
}

/// A firewall rule rejects everything for a while. The token is still valid afterwards, and no login could replace it.
#[tokio::test]
#[ignore = "needs nginx"]
async fn a_valid_token_is_kept_while_a_proxy_denies_everything() -> lab::Result {
    let (vault, config) = vault().await?;
    let switch = vault.directory().join("blocked");
    let directives = format!("if (-f {}) {{ return 403; }}", switch.display());
    let nginx = ReverseProxy::nginx(vault.address(), &directives).await?;
    let daemon = ready_daemon(config.addresses(&[nginx.address()])).await?;
    std::fs::write(&switch, "")?;
    status_with(&daemon, "The last login did not help")
        .await?
        .expect(2, &["A proxy or firewall may block the request"]);

    std::fs::remove_file(&switch)?;
    round_trip(&daemon).await?;
    assert_eq!(vault.count_requests(APPROLE_LOGIN), 1);
    daemon.wait_readyz("[+] Vault: has a token", WAIT_TIMEOUT).await
}

#[tokio::test]
#[ignore = "needs HAProxy"]
async fn calls_reach_the_active_node_through_a_balancer_that_redirects() -> lab::Result {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&[KEY]).await?;
    cluster.serve_on_standbys(false).await?;
    let directives =
        ["balance roundrobin", "http-request set-header X-Vault-No-Request-Forwarding true"];
    let haproxy = ReverseProxy::haproxy(&cluster.addresses(), &directives).await?;
    let config = cluster.config(&[KEY]).await?.addresses(&[haproxy.address()]);
    let daemon = Daemon::start(DAEMON, with_admin_port(config)?).await?;
    daemon.wait_for_log("Vault has accepted the token", WAIT_TIMEOUT).await?;

    let mut failures = Vec::new();
    for _ in 0..12 {
        failures.extend(round_trip(&daemon).await.err());
    }
    assert!(failures.is_empty(), "{} of 12 round trips failed: {}", failures.len(), failures[0]);

    let callers = Callers::start(&daemon.kms().with_apiserver_deadline(), 4, &[]);
    let redirect = format!("redirects to {} (HTTP 307)", cluster.leader().await?.address());
    status_with(&daemon, "serves only some requests").await?.expect(0, &["Warnings:", &redirect]);
    callers.expect_no_failure().await?;
    check_beside(&daemon).await?.expect(0, &["warn", "authenticated requests failed", &redirect]);
    Ok(())
}

/// The daemon's own test of the key has succeeded, and reading the key still works.
#[tokio::test]
#[ignore = "needs nginx"]
async fn status_reports_failing_calls_despite_a_successful_self_test() -> lab::Result {
    let (vault, config) = vault().await?;
    let switch = vault.directory().join("broken");
    let directives = format!(
        "location /v1/transit/encrypt/ {{ if (-f {}) {{ return 412; }} proxy_pass {}; }}",
        switch.display(),
        vault.address()
    );
    let nginx = ReverseProxy::nginx(vault.address(), &directives).await?;
    let daemon = ready_daemon(config.addresses(&[nginx.address()])).await?;
    std::fs::write(&switch, "")?;
    let encrypt =
        async || daemon.kms().with_apiserver_deadline().v1().encrypt(&DEK).await.unwrap_err();
    tokio::join!(encrypt(), encrypt(), encrypt());
    Printed::by(cli(["status", "--config"]).arg(daemon.config_file()))
        .await?
        .expect(2, &["calls: 3 of the last 3 Encrypt and Decrypt calls failed", "HTTP 412"]);
    Ok(())
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn a_blocked_health_check_is_only_a_warning() -> lab::Result {
    let (vault, config) = vault().await?;
    let nginx = ReverseProxy::nginx(vault.address(), NO_HEALTH_CHECKS).await?;
    let daemon = ready_daemon(config.addresses(&[nginx.address()])).await?;
    round_trip(&daemon).await?;
    check_beside(&daemon)
        .await?
        .expect(0, &["warn", "sys/health at", ": forbidden", "no problems reported"]);
    Ok(())
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn check_finds_an_address_that_passes_only_health_checks() -> lab::Result {
    let (vault, config) = vault().await?;
    let directives = "if ($http_x_vault_token) { return 502; }";
    let nginx = ReverseProxy::nginx(vault.address(), directives).await?;
    let config = config.addresses(&[vault.http().to_owned(), nginx.address()]);
    let failure = format!("FAIL {}: 6 of 6 authenticated requests failed", nginx.address());
    check(&config).await?.expect(2, &[&failure]);
    Ok(())
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn a_rate_limit_of_the_proxy_is_not_blamed_on_vault() -> lab::Result {
    let (vault, config) = vault().await?;
    let nginx =
        ReverseProxy::nginx(vault.address(), "location /v1/transit/ { return 429; }").await?;
    let daemon = Daemon::start(DAEMON, config.addresses(&[nginx.address()])).await?;
    status_with(&daemon, "no endpoint can serve requests")
        .await?
        .expect(2, &["raise the limit in the proxy"])
        .expect_none_of(&["sys/quotas"]);
    Ok(())
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn a_token_that_cannot_be_looked_up_is_not_reported_as_expired() -> lab::Result {
    let (vault, config) = vault().await?;
    let nginx = ReverseProxy::nginx(vault.address(), "location /v1/auth/ { return 403; }").await?;
    check(&config.token(vault.root_token()).addresses(&[nginx.address()]))
        .await?
        .expect(2, &["The token could not be verified", "HTTP 403"])
        .expect_none_of(&["has expired"]);
    Ok(())
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn a_proxy_that_requires_a_user_agent_passes_every_request() -> lab::Result {
    let (vault, config) = vault().await?;
    let version = env!("CARGO_PKG_VERSION");
    let rule = format!("if ($http_user_agent != vault-kms-proxy/{version}) {{ return 403; }}");
    let nginx = ReverseProxy::nginx(vault.address(), &rule).await?;
    let daemon = ready_daemon(config.addresses(&[nginx.address()])).await?;
    round_trip(&daemon).await?;
    let check = daemon.command("check").arg("--online").run().await?;
    assert!(check.code == 0 && !check.stdout.contains("HTTP 403"), "{check}");
    Ok(())
}
