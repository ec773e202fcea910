//! Addresses in `addr` that respond, but serve no requests.

use std::net::SocketAddr;

use lab::{
    Callers, Cluster, Config, Daemon, DevNode, FaultProxy, ReverseProxy, WAIT_TIMEOUT, eventually,
    policy_for,
};
use serde_json::json;
use tonic::Code;

use crate::support::{Output, Run as _, problem_kinds};
use crate::{DAEMON, replace};

const DEK: [u8; 32] = [7; 32];

const COPY_WARNING: &str = "the other endpoint may be a restored copy";

/// With these lines, a listener serves only requests from 127.0.0.1 that have `X-Forwarded-For`.
const REQUIRE_LOCAL_PROXY: &str = r#"
    x_forwarded_for_authorized_addrs = "127.0.0.1/32"
    x_forwarded_for_reject_not_authorized = true
    x_forwarded_for_reject_not_present = true
"#;

/// The role's tokens may be used from 127.0.0.1 only. One of two addresses leads through a proxy that
/// uses 127.0.0.2.
#[tokio::test]
async fn an_address_that_rejects_the_token_is_reported() -> lab::Result {
    let bao = DevNode::start().await?;
    let config = bao.config(&["kube"]).await?;
    let admin = bao.admin();
    bao.create_keys(&["kube"]).await?;
    admin.write_policy("bound", &policy_for(&["kube"])).await?;
    let options = json!({ "token_policies": ["bound"], "token_bound_cidrs": ["127.0.0.1/32"] });
    let role = admin.create_approle("bound", options).await?;
    let secret_id = bao.directory().join("bound.secret-id");
    replace(&secret_id, &role.secret_id)?;
    let proxy = FaultProxy::start_at(SocketAddr::from(([127, 0, 0, 2], 0)), bao.address()).await?;
    let config = config
        .addresses(&[proxy.https(), bao.address().to_owned()])
        .with("roleID", role.role_id)
        .with("secretIDFile", secret_id.display().to_string())
        .with("tlsServerName", "localhost");
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    daemon.wait_readyz("rejects a token that another endpoint accepts", WAIT_TIMEOUT).await?;
    let (_, report) = daemon.admin_get("/readyz").await?;
    assert!(
        report.contains(&format!("endpoint {}: has been failing for ", proxy.https())),
        "{report}"
    );
    assert!(report.contains(COPY_WARNING), "{report}");
    let before = bao.count_requests("transit/encrypt");
    for _ in 0..20 {
        daemon.kms().v1().encrypt(&DEK).await?;
    }
    // Requests that Vault rejects are in its audit log, too.
    assert_eq!(bao.count_requests("transit/encrypt"), before + 20);

    let config = config.addresses(&[proxy.https()]).with("stateDir", "/proc/nowhere");
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_readyz("token_bound_cidrs", WAIT_TIMEOUT).await
}

/// The audit log of the leader becomes a named pipe that nobody reads.
#[tokio::test]
#[ignore = "slow"]
async fn a_leader_whose_audit_device_hangs_is_reported() -> lab::Result {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&["kube"]).await?;
    let daemon = Daemon::start(DAEMON, cluster.config(&["kube"]).await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let leader = cluster.leader().await?;
    let log = leader.directory().join("audit.log");
    std::fs::remove_file(&log)?;
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &log,
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::from_raw_mode(0o600),
        0,
    )?;
    leader.sighup()?; // opens the file again
    daemon
        .wait_readyz("responds to health checks, but not to other requests", WAIT_TIMEOUT)
        .await?;
    let (_, report) = daemon.admin_get("/readyz").await?;
    let text = format!("endpoint {}: has been failing for ", leader.address());
    assert!(report.contains(&text), "{report}");
    assert_eq!(report.matches("[-] endpoint ").count(), 1, "{report}");
    Ok(())
}

/// The first of two proxies starts to connect from an address that Vault's listener does not trust.
#[tokio::test]
#[ignore = "needs nginx"]
async fn a_proxy_that_vault_rejects_fails_no_call() -> lab::Result {
    let bao = DevNode::start_with(REQUIRE_LOCAL_PROXY).await?;
    bao.create_keys(&["kube"]).await?;
    let has_moved = bao.directory().join("moved");
    let forward = "proxy_set_header X-Forwarded-For $remote_addr;";
    let movable = format!(
        "{forward} set $source 127.0.0.1; if (-f {}) {{ set $source 127.0.0.2; }} \
         proxy_bind $source;",
        has_moved.display()
    );
    let first = ReverseProxy::nginx(bao.address(), &movable).await?;
    let second = ReverseProxy::nginx(bao.address(), forward).await?;
    let addresses = [first.address(), second.address()];

    let config = bao.config(&["kube"]).await?.addresses(&addresses);
    let protected = bao.config_with_outage_protection(&["kube"]).await?.addresses(&addresses);
    for config in [config, protected] {
        let daemon = Daemon::start(DAEMON, &config).await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        let ciphertext = daemon.kms().v1().encrypt(&DEK).await?;
        replace(&has_moved, "")?;
        expect_failover(&daemon, &first.address(), &ciphertext).await?;

        let rebooted = reboot(daemon, &config).await?;
        expect_failover(&rebooted, &first.address(), &ciphertext).await?;
        let check = rebooted.command("check").arg("--online").run().await?;
        let failure = format!("FAIL {}: 6 of 6 authenticated requests failed", first.address());
        assert!(check.stdout.contains(&failure), "{check}");

        std::fs::remove_file(&has_moved)?;
        wait_until_healthy(&rebooted).await?;
    }
    Ok(())
}

/// One node of three rejects requests without `X-Forwarded-For`, first as a standby and then as the
/// active node.
#[tokio::test]
#[ignore = "slow"]
async fn a_node_whose_listener_rejects_the_daemon_fails_no_call() -> lab::Result {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&["kube"]).await?;
    let [leader, other, strict] = cluster.nodes() else { unreachable!("there are three nodes") };
    let addresses = [strict.address(), leader.address(), other.address()];
    let config = cluster.config(&["kube"]).await?.addresses(&addresses);
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let ciphertext = daemon.kms().v1().encrypt(&DEK).await?;

    strict.restart_with_listener(REQUIRE_LOCAL_PROXY).await?;
    cluster.heal().await?;
    expect_failover(&daemon, strict.address(), &ciphertext).await?;

    // After this write, `strict` is up to date, and the only node that can take over.
    other.kill();
    cluster.create_keys(&["replicated"]).await?;
    cluster.leader().await?.step_down().await?;
    strict.wait_active().await?;
    cluster.heal().await?;
    expect_failover(&reboot(daemon, &config).await?, strict.address(), &ciphertext).await
}

#[tokio::test]
async fn a_malformed_ciphertext_blames_no_address() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let config = bao.config(&["kube"]).await?.addresses(&[bao.address(), bao.http()]);
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    for _ in 0..20 {
        // The payload is shorter than the nonce.
        let error = daemon.kms().v1().decrypt(b"kube:v1:AAEC").await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{error}");
        assert!(error.message().contains("the request was rejected: invalid"), "{error}");
    }
    assert_eq!(daemon.metric("vault_kms_proxy_endpoint_circuit_open", "").await?, 0.0);
    Ok(())
}

/// The second address serves a web page, as after a stale DNS record. The third one blocks only
/// `sys/health`, and the fourth one only the token lookup. Those two still serve calls.
#[tokio::test]
#[ignore = "needs nginx"]
async fn a_proxy_that_does_not_lead_to_vault_is_reported_until_it_does() -> lab::Result {
    let play = async |response: &str| {
        let bao = DevNode::start().await?;
        bao.create_keys(&["kube"]).await?;
        let is_repaired = bao.directory().join("repaired");
        let nginx = async |condition: &str| {
            let rule = format!("if ({condition}) {{ return {response}; }}");
            ReverseProxy::nginx(bao.address(), &rule).await
        };
        let web_server = nginx(&format!("!-f {}", is_repaired.display())).await?;
        let without_health = nginx("$uri = /v1/sys/health").await?;
        let without_lookup = nginx("$uri = /v1/auth/token/lookup-self").await?;
        let addresses = [
            bao.address().to_owned(),
            web_server.address(),
            without_health.address(),
            without_lookup.address(),
        ];
        let daemon =
            Daemon::start(DAEMON, bao.config(&["kube"]).await?.addresses(&addresses)).await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;

        let problem = format!("endpoint {}: has been failing", web_server.address());
        daemon.wait_readyz("does not respond in Vault's format", WAIT_TIMEOUT).await?;
        daemon.wait_readyz(COPY_WARNING, WAIT_TIMEOUT).await?;
        let status = run_status(&daemon).await?;
        assert!(status.code == 2 && status.stdout.contains(&problem), "{status}");
        assert_eq!(status.stdout.matches("has been failing").count(), 1, "{status}");
        assert_eq!(Vec::from_iter(problem_kinds(&daemon.metrics().await?)), ["endpoint_down"]);
        daemon.kms().v1().encrypt(&DEK).await?;

        replace(&is_repaired, "")?;
        wait_until_healthy(&daemon).await?;
        assert_eq!(run_status(&daemon).await?.code, 0);
        lab::Result::Ok(())
    };
    tokio::try_join!(
        Box::pin(play("404")),
        Box::pin(play("200 '<html>Welcome</html>'")),
        Box::pin(play("302 https://www.example/")),
    )
    .map(drop)
}

async fn run_status(daemon: &Daemon) -> lab::Result<Output> {
    daemon.command("status").args(["--running", &daemon.admin_url().await?]).run().await
}

async fn wait_until_healthy(daemon: &Daemon) -> lab::Result {
    eventually("the problem has ended", WAIT_TIMEOUT, || async {
        Ok(problem_kinds(&daemon.metrics().await?).is_empty().then_some(()))
    })
    .await
}

/// Replaces `daemon` with one that has neither its token nor its local keys.
async fn reboot(daemon: Daemon, config: &Config) -> lab::Result<Daemon> {
    daemon.stop().await?;
    let rebooted = Daemon::start(DAEMON, config).await?;
    rebooted.wait_ready(WAIT_TIMEOUT).await?;
    Ok(rebooted)
}

/// Checks that no call fails until `status` names `bad_address`, and only that address, with
/// Vault's message. The calls also decrypt `ciphertext`.
async fn expect_failover(daemon: &Daemon, bad_address: &str, ciphertext: &[u8]) -> lab::Result {
    let callers = Callers::start(&daemon.kms(), 4, &[(ciphertext.to_vec(), DEK.to_vec())]);
    let waits = async {
        callers.wait_for_successes(200, WAIT_TIMEOUT).await?;
        daemon.wait_readyz("rejects requests that another endpoint serves", WAIT_TIMEOUT).await
    }
    .await;
    let stats = callers.finish().await;
    println!("{} of {} calls failed", stats.failures.len(), stats.calls.len());
    assert!(stats.failures.is_empty(), "{}", stats.describe_failures());
    waits?;

    let status = run_status(daemon).await?.stdout;
    assert!(status.to_lowercase().contains("x-forwarded-for"), "{status}");
    let (_, report) = daemon.admin_get("/readyz").await?;
    assert!(report.contains(&format!("endpoint {bad_address}: has been failing")), "{report}");
    assert_eq!(report.matches("rejects requests that another").count(), 1, "{report}");
    assert!(report.contains(COPY_WARNING), "{report}");
    Ok(())
}
