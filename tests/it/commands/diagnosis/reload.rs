//! `reload` reports what the daemon has done with the file.

use std::os::unix::net::UnixListener;

use lab::{Daemon, FaultProxy, RELOAD_SUCCEEDED, WAIT_TIMEOUT, free_port};
use serde_json::json;

use super::{
    DEK, KEY, Printed, check_beside, ready_daemon, round_trip, status_with, vault, with_admin_port,
};
use crate::DAEMON;

const ACCEPTED: &str = "The daemon has accepted the configuration.";
const REJECTED: &str = "error: the daemon has rejected the configuration";

async fn reload(daemon: &Daemon) -> lab::Result<Printed> {
    Printed::by(&mut daemon.command("reload")).await
}

async fn reload_with_pid(daemon: &Daemon) -> lab::Result<Printed> {
    Printed::by(daemon.command("reload").args(["--pid", &daemon.pid().to_string()])).await
}

#[tokio::test]
async fn the_changes_or_the_reasons_for_a_rejection_are_printed() -> lab::Result {
    let (_vault, config) = vault().await?;
    let config = with_admin_port(config)?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    reload(&daemon).await?.expect(0, &[ACCEPTED, "No setting has changed"]);

    daemon.write_config(config.clone().keys(&["new", KEY]))?;
    reload(&daemon).await?.expect(2, &[REJECTED, "first add it at the end", "Do not restart"]);
    status_with(&daemon, "The last reload was rejected").await?.expect(2, &[]);
    round_trip(&daemon).await?;

    daemon.write_config(config.with("log", json!({ "level": "debug" })))?;
    reload(&daemon).await?.expect(0, &[ACCEPTED, "log.level: info -> debug"]);
    Ok(())
}

#[tokio::test]
async fn without_a_cluster_a_key_is_promoted_unchecked() -> lab::Result {
    let (vault, _) = vault().await?;
    vault.admin().create_key("new").await?;
    let config = with_admin_port(vault.config(&[KEY, "new"]).await?)?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let status = async || Printed::by(daemon.command("status").arg("--wait")).await;
    status().await?.expect(0, &["All keys work"]).expect_none_of(&["A restart would apply it"]);

    daemon.write_config(config.keys(&["new", KEY]))?;
    status().await?.expect(0, &["Review the warnings", "A restart would apply it"]);
    let unchecked = "The other control plane nodes were not checked, because this node";
    check_beside(&daemon).await?.expect(0, &["warn", unchecked]);
    reload(&daemon).await?.expect(0, &[ACCEPTED, "new becomes the encryption key", unchecked]);
    status().await?.expect(0, &["All keys work"]).expect_none_of(&["A restart would apply it"]);
    reload(&daemon).await?.expect(0, &[ACCEPTED]).expect_none_of(&["other control plane"]);
    Ok(())
}

#[tokio::test]
async fn a_file_is_accepted_during_an_outage() -> lab::Result {
    let (vault, config) = vault().await?;
    let daemon = ready_daemon(config).await?;
    vault.seal().await?;
    status_with(&daemon, "unseal it").await?.expect(2, &[]);
    reload(&daemon).await?.expect(0, &[ACCEPTED]);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn the_result_of_an_earlier_reload_does_not_count() -> lab::Result {
    let (vault, config) = vault().await?;
    let config = with_admin_port(config.with("reloadTimeout", "3s"))?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let frozen = FaultProxy::start(vault.address()).await?;
    frozen.blackhole();

    daemon.write_config(config.clone().addresses(&[frozen.https()]))?;
    daemon.sighup()?;
    daemon.wait_for_log("Testing the new configuration", WAIT_TIMEOUT).await?;
    daemon.write_config(&config)?;
    reload(&daemon).await?.expect(0, &[ACCEPTED]);
    assert!(daemon.log().contains("Reload failed"), "{}", daemon.log());
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_daemon_is_found_although_the_file_hides_its_admin_address() -> lab::Result {
    let (_vault, config) = vault().await?;
    let daemon = ready_daemon(config.clone()).await?;

    daemon.write_config("keyNames: [")?;
    reload(&daemon).await?.expect(1, &["nothing was reloaded", "--pid"]);
    reload_with_pid(&daemon).await?.expect(2, &[REJECTED]);

    for listen in [format!("127.0.0.1:{}", free_port()?), "off".to_owned()] {
        daemon.write_config(config.clone().with("admin", json!({ "listen": listen })))?;
        reload(&daemon).await?.expect(2, &[REJECTED, "admin.listen"]);
    }
    Ok(())
}

#[tokio::test]
async fn without_an_admin_address_the_result_is_unknown() -> lab::Result {
    let (_vault, config) = vault().await?;
    let daemon = Daemon::start(DAEMON, config.with("admin", json!({ "listen": "off" }))).await?;
    reload(&daemon).await?.expect(0, &["The daemon was signaled. The result is unknown"]);
    daemon.wait_for_log(RELOAD_SUCCEEDED, WAIT_TIMEOUT).await?;

    daemon.write_config("keyNames: [")?;
    reload_with_pid(&daemon).await?.expect(1, &["the result is unknown", "the file is invalid"]);
    daemon.wait_for_log("Reload failed", WAIT_TIMEOUT).await?;

    daemon.stop().await?;
    reload_with_pid(&daemon).await?.expect(1, &["nothing was reloaded"]);
    Ok(())
}

/// The kernel names the process that has opened a socket, and SIGHUP would end this test.
#[tokio::test]
async fn a_process_that_has_only_passed_on_the_socket_is_not_signaled() -> lab::Result {
    let (_vault, config) = vault().await?;
    let directory = tempfile::tempdir()?;
    let socket = directory.path().join("kms.sock");
    let listener = UnixListener::bind(&socket)?;
    std::fs::set_permissions(&socket, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
    let service = Daemon::builder(DAEMON).config(with_admin_port(config)?);
    let daemon = service.socket(&socket).inherit(listener).start().await?;

    reload(&daemon).await?.expect(1, &["is not the daemon", "--pid"]);
    reload_with_pid(&daemon).await?.expect(0, &[ACCEPTED]);
    Ok(())
}

#[tokio::test]
async fn a_missing_key_that_the_file_adds_is_only_a_warning() -> lab::Result {
    let (vault, _) = vault().await?;
    vault.admin().create_key("new").await?;
    let both = vault.config(&[KEY, "new"]).await?;
    let other_node = ready_daemon(both.clone().keys(&["new", KEY])).await?;
    let encrypted = other_node.kms().v2().encrypt(&DEK, "uid").await?;

    let both = with_admin_port(both)?;
    let daemon = Daemon::start(DAEMON, both.clone().keys(&[KEY])).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    daemon.kms().v2().decrypt(&encrypted, "uid").await.unwrap_err();
    daemon.write_config(both.clone().keys(&[KEY]).with("log", json!({ "level": "debug" })))?;
    check_beside(&daemon).await?.expect(2, &["FAIL", "is not configured"]);

    daemon.write_config(&both)?;
    check_beside(&daemon).await?.expect(0, &["warn before the reload", "is not configured"]);
    reload(&daemon).await?.expect(0, &[ACCEPTED, "keyNames: kube -> kube, new"]);
    assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, DEK);
    Ok(())
}
