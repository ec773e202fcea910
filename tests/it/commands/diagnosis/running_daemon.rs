//! The section of `check --online` about the running daemon.

use lab::{Daemon, RELOAD_FAILED, WAIT_TIMEOUT};

use super::{check_beside, ready_daemon, status_with, vault, with_admin_port};
use crate::DAEMON;

#[tokio::test]
async fn a_daemon_that_does_not_respond_fails_the_check() -> lab::Result {
    let (_vault, config) = vault().await?;
    let daemon = ready_daemon(config).await?;
    daemon.freeze()?;
    check_beside(&daemon).await?.expect(2, &["running daemon FAIL not tested", "/statusz"]);
    Ok(())
}

#[tokio::test]
async fn the_findings_of_the_daemon_do_not_refer_back_to_the_check() -> lab::Result {
    let (vault, config) = vault().await?;
    let config = with_admin_port(config.with("reloadTimeout", "1s"))?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    vault.kill();
    daemon.reload(config.token("another"), RELOAD_FAILED).await?;
    status_with(&daemon, "no endpoint can serve requests").await?;
    check_beside(&daemon)
        .await?
        .expect(2, &["The last reload was rejected", "Check that Vault is running"])
        .expect_none_of(&["check --online"]);
    Ok(())
}
