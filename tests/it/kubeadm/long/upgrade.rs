//! A package upgrade on a node with the default settings, while Vault is down.

use lab::{Site, WAIT_TIMEOUT};

use super::BUILD_NEXT_PACKAGE;
use crate::DAEMON;
use crate::kubeadm::state_key::{self, SURVIVES_RESTART};
use crate::kubeadm::{SECRET, TIMER, encrypt, install, kill_apiserver, wait_for_status};
use crate::support::GrpcCallers;

const DAEMON_PID: &str = "systemctl show --property=MainPID vault-kms-proxy";

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn an_upgrade_during_an_outage_keeps_the_local_keys() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let node = site.boot(1).await?;
        node.init().await?;
        site.grant(&node).await?;
        install(&node).await?;
        node.run(SECRET).await?;
        node.run(&encrypt()?).await?;
        node.run(BUILD_NEXT_PACKAGE).await?;
        wait_for_status(&node, SURVIVES_RESTART).await?;
        let key = state_key::read_key(&node)?;
        let pid = node.run(DAEMON_PID).await?;

        site.set_vault_unreachable(true).await?;
        let socket = node.path("run/vault-kms-proxy/kms.sock")?;
        let mut callers = GrpcCallers::start(&socket, WAIT_TIMEOUT).await?;
        node.run("apt install ./next.deb").await?;
        callers.expect_no_failure().await?;
        drop(callers);
        node.run("dpkg-query --show vault-kms-proxy | grep 999.0.0").await?;
        assert_ne!(node.run(DAEMON_PID).await?, pid);
        assert!(state_key::read_key(&node)? == key, "the upgrade replaced the state key");
        kill_apiserver(&node).await?;

        site.set_vault_unreachable(false).await?;
        state_key::wait_until_no_alert(&node).await?;
        node.run("systemctl is-active vault-kms-proxy-reencrypt.timer").await?;
        node.run(TIMER).await?;
        assert!(node.run("vault-kms-proxy enable").await?.contains("Nothing needs to change"));
        Ok(())
    })
    .await
}
