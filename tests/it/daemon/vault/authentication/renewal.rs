//! While Vault has no leader, no token can be renewed. Calls continue, and the renewal is repeated.

use std::time::Duration;

use lab::{Callers, Cluster, Daemon, WAIT_TIMEOUT, eventually, policy_for};
use serde_json::json;
use tokio::time::Instant;

use crate::DAEMON;

const LOGIN: &str = "auth/approle/login";
const RENEW: &str = "auth/token/renew-self";
const ATTEMPTS: &str = "vault_kms_proxy_vault_request_duration_seconds_count";

#[tokio::test]
#[ignore = "needs OpenBao"]
async fn a_token_is_renewed_after_a_leader_election_on_openbao() -> lab::Result {
    lab::require_openbao("standbys that encrypt")?;
    const TTL: Duration = Duration::from_secs(24);
    let cluster = Cluster::start().await?;
    cluster.create_keys(&["kube"]).await?;
    let admin = cluster.admin();
    admin.write_policy("short", &policy_for(&["kube"])).await?;
    let options =
        json!({ "token_policies": ["short"], "token_ttl": "24s", "token_max_ttl": "24h" });
    let role = admin.create_approle("short", options).await?;
    let config = cluster.config(&["kube"]).await?.without("secretIDFile");
    let config = config.with("roleID", role.role_id).with("secretID", role.secret_id);
    let logins = cluster.count_requests(LOGIN);

    let began = Instant::now();
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let callers = Callers::start(&daemon.kms().with_apiserver_deadline(), 2, &[]);
    // The renewal starts after two thirds of the TTL, plus or minus a tenth.
    while began.elapsed() < TTL / 2 {
        callers.wait_for_successes(20, WAIT_TIMEOUT).await?;
    }
    let leader = cluster.leader().await?;
    let mut standbys = cluster.nodes().iter().filter(|node| node.name() != leader.name());
    let standby = standbys.next().expect("there are three nodes");
    assert_eq!(cluster.count_requests(RENEW), 0, "the token was renewed too early for this test");
    leader.freeze()?;
    standby.freeze()?;

    // Two of three nodes stay frozen until a renewal has been tried, so no leader can be elected.
    eventually("a renewal was tried without a leader", WAIT_TIMEOUT, || async {
        let attempts = daemon.metric(ATTEMPTS, "verb=\"renew_self\"").await?;
        Ok((attempts > 0.0).then_some(()))
    })
    .await?;
    assert!(began.elapsed() < TTL, "the token expired before it could be renewed");
    standby.resume()?;
    // Continue for longer than the original TTL of the token.
    while began.elapsed() < TTL + Duration::from_secs(4) {
        callers.wait_for_successes(20, WAIT_TIMEOUT).await?;
    }
    let stats = callers.expect_no_failure().await?;
    let (renewals, logins) =
        (cluster.count_requests(RENEW), cluster.count_requests(LOGIN) - logins);
    println!("{} calls, {renewals} renewals, {logins} logins", stats.successes);
    assert!(renewals > 0 && (1..=2).contains(&logins), "{renewals}, {logins}");
    assert_eq!(daemon.stop().await?, 0);
    Ok(())
}
