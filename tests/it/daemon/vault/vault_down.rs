//! Vault is down at the start, or fails later: the daemon serves its socket, the errors name the
//! cause and the address, and the daemon recovers without a restart.

use std::net::TcpListener;
use std::time::Duration;

use lab::{Cluster, Config, Daemon, Node, WAIT_TIMEOUT, eventually};
use serde_json::json;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::DAEMON;

const GRACE: Duration = Duration::from_secs(4);

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn the_daemon_starts_without_vault_and_survives_outages() -> lab::Result {
    // One node with a disk, which keeps its data and its port across restarts.
    let cluster = Cluster::builder().nodes(1).start().await?;
    cluster.create_keys(&["kube"]).await?;
    let config = cluster.config(&["kube"]).await?;
    let config = config.with("status", json!({ "grace": format!("{}s", GRACE.as_secs()) }));

    cluster.node(0).kill();
    // Vault stays down until the daemon has responded on its socket.
    let daemon = Daemon::start(DAEMON, config).await?;
    let pid = daemon.pid();

    tokio::select! {
        done = check_outages(&cluster, &daemon) => done?,
        failed = watch_livez(&daemon) => failed?,
    }
    assert_eq!(daemon.pid(), pid);
    assert!(daemon.is_running());
    assert_eq!(daemon.stop().await?, 0);
    Ok(())
}

#[tokio::test]
async fn an_admin_port_in_use_does_not_block_the_socket() -> lab::Result {
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let address = taken.local_addr()?.to_string();
    let config = Config::new().keys(&["kube"]).addresses(&["https://127.0.0.1:1"]).token("none");
    let config = config.with("admin", json!({ "listen": address }));
    let daemon = Daemon::start(DAEMON, config).await?;
    println!("{}", daemon.wait_for_log("Failed to bind the admin port", WAIT_TIMEOUT).await?);
    drop(taken);
    daemon.wait_for_log("Serving /livez, /readyz and /metrics.", WAIT_TIMEOUT).await?;
    assert_eq!(daemon.admin_get("/livez").await?.0, 200);
    Ok(())
}

async fn check_outages(cluster: &Cluster, daemon: &Daemon) -> lab::Result {
    let vault = cluster.node(0);
    let cipher = check_start_without_vault(vault, daemon).await?;

    println!("\nVault is killed");
    vault.kill();
    check_ok_within_grace(daemon).await?;
    check_outage(vault, daemon, &cipher, "connection refused").await?;
    vault.start().await?;
    check_recovery(daemon, &cipher).await?;

    println!("\nVault freezes (SIGSTOP)");
    vault.freeze()?;
    check_ok_within_grace(daemon).await?;
    check_outage(vault, daemon, &cipher, "no response").await?;
    vault.resume()?;
    check_recovery(daemon, &cipher).await?;

    println!("\nVault is sealed");
    vault.seal().await?; // can take longer than the grace
    check_outage(vault, daemon, &cipher, "sealed").await?;
    vault.unseal().await?;
    check_recovery(daemon, &cipher).await
}

async fn check_start_without_vault(vault: &Node, daemon: &Daemon) -> lab::Result<Vec<u8>> {
    let kms = daemon.kms();
    assert_eq!(kms.v1().version().await?.version, "v1beta1");
    let status = eventually("Status names the cause", WAIT_TIMEOUT, || async {
        let status = kms.v2().status().await.expect_err("a key that was never read cannot be ok");
        Ok(status.message().contains("connection refused").then_some(status))
    });
    let status = status.await?;
    println!("v2 Status: {status}");
    assert_names(&status, vault, "connection refused");
    let (code, checks) = daemon.admin_get("/readyz").await?;
    println!("/readyz: {code}\n{checks}");
    assert_eq!(code, 503, "{checks}");
    assert!(checks.contains(vault.authority()), "{checks}");

    vault.start().await?;
    let back = Instant::now();
    let status = kms.v2().wait_ok(WAIT_TIMEOUT).await?;
    println!("v2 Status: ok, {:.1?} after Vault's return: {}", back.elapsed(), status.key_id);
    assert!(status.key_id.starts_with("kube:v1:"));
    assert_eq!(daemon.admin_get("/readyz").await?.0, 200);
    Ok(kms.v1().encrypt(&[7; 32]).await?)
}

async fn check_ok_within_grace(daemon: &Daemon) -> lab::Result {
    let status = daemon.kms().v2().status().await?;
    assert_eq!(status.healthz, "ok", "Status stays ok within the grace");
    Ok(())
}

async fn check_outage(vault: &Node, daemon: &Daemon, cipher: &[u8], phrase: &str) -> lab::Result {
    let v2 = daemon.kms().v2();
    let key_id = v2.status().await?.key_id;
    let began = Instant::now();
    let refused = daemon
        .kms()
        .with_apiserver_deadline()
        .v1()
        .decrypt(cipher)
        .await
        .expect_err("Vault is down");
    println!("v1 Decrypt, after {:.1?}: {refused}", began.elapsed());
    // After its own deadline, the client would have another error.
    assert_names(&refused, vault, phrase);

    let reason = eventually("the grace is over", WAIT_TIMEOUT, || async {
        let status = v2.status().await?;
        Ok(status.healthz.contains(vault.authority()).then_some(status))
    });
    let reason = reason.await?;
    println!("v2 Status: healthz {:?}, key_id {}", reason.healthz, reason.key_id);
    assert_eq!(reason.key_id, key_id, "kube-apiserver needs the key_id to continue writing");
    assert!(reason.healthz.contains("not usable for"), "{}", reason.healthz);
    let (code, checks) = daemon.admin_get("/readyz").await?;
    assert_eq!(code, 503, "{checks}");
    Ok(())
}

async fn check_recovery(daemon: &Daemon, cipher: &[u8]) -> lab::Result {
    let back = Instant::now();
    daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?;
    println!("v2 Status: ok again, {:.1?} after Vault's return", back.elapsed());
    assert_eq!(daemon.kms().v1().decrypt(cipher).await?, [7; 32]);
    assert_eq!(daemon.admin_get("/readyz").await?.0, 200);
    Ok(())
}

fn assert_names(status: &Status, vault: &Node, cause: &str) {
    // A frozen Vault causes DeadlineExceeded, and Unavailable after its circuit has opened.
    let codes = [Code::Unavailable, Code::DeadlineExceeded];
    assert!(codes.contains(&status.code()), "{status}");
    for part in ["KEK `kube`", vault.authority(), cause] {
        assert!(status.message().contains(part), "{part}: {status}");
    }
}

/// Calls `/livez` in a loop, and fails when it is not 200: an outage of Vault must not make a
/// supervisor restart the daemon.
async fn watch_livez(daemon: &Daemon) -> lab::Result {
    loop {
        let (code, body) = daemon.admin_get("/livez").await?;
        if code != 200 {
            lab::fail!("/livez: {code} {body}");
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
