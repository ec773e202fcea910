//! A control plane node with a TPM starts without Vault after a firmware update.

use lab::Site;

use super::survive_firmware_update_without_vault;
use crate::DAEMON;
use crate::kubeadm::{SECRET, encrypt, install, state_key, wait_for_status};

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn secrets_survive_a_firmware_update_while_vault_is_down() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut node = site.boot(1).await?;
        node.add_tpm().await?;
        node.init().await?;
        site.grant(&node).await?;
        install(&node).await?;
        node.run(&state_key::persist()?).await?;
        node.run(SECRET).await?;
        node.run(&encrypt()?).await?;
        wait_for_status(&node, "; survives a reboot").await?;
        survive_firmware_update_without_vault(&site, &mut node).await
    })
    .await
}
