//! A node that was set up with an earlier package, a seal key bound to PCR 7, and the shared mount `auth/cert`.

use lab::{Site, WAIT_TIMEOUT};

use super::survive_firmware_update_without_vault;
use crate::DAEMON;
use crate::kubeadm::{PREPARE_VAULT, SECRET, TIMER, block, wait_for, wait_for_status};
use crate::support::GrpcCallers;

const MOVE: &str = "## Move a cluster from a shared auth mount";

#[tokio::test]
#[ignore = "needs kubeadm, root and the previous package"]
async fn an_earlier_setup_keeps_working_and_can_move_to_its_own_mount() -> lab::Result {
    // Inside the network namespace, the package could not be built.
    let previous = tokio::task::spawn_blocking(lab::install::previous_package).await??;
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut node = site.boot(1).await?;
        node.add_tpm().await?;
        node.init().await?;
        site.fetch(&node, "etc/kubernetes/pki/etcd/ca.crt", "etcd-ca.crt")?;
        site.administer(&format!("{}/vault.sh prod-1=etcd-ca.crt", previous.display())).await?;
        node.copy(&previous.join("vault-kms-proxy.deb"), "root/previous.deb")?;
        node.run(
            "apt install ./previous.deb
             install -m 0644 ca.pem /etc/vault-kms-proxy/
             sed -i 's/vault.example/vault-0.example/; s/^#vaultCACert/vaultCACert/' \
                 /etc/vault-kms-proxy/vault-plugin.yaml",
        )
        .await?;
        node.run(SECRET).await?;
        node.run("vault-kms-proxy rollout --to kms --apply").await?;
        wait_for_status(&node, "; survives a reboot").await?;

        let seal_key = node.path("run/vault-kms-proxy-seal/key")?;
        let key_before = std::fs::read(&seal_key)?;
        let socket = node.path("run/vault-kms-proxy/kms.sock")?;
        let mut callers = GrpcCallers::start(&socket, WAIT_TIMEOUT).await?;
        node.run("dpkg --install --force-confold vault-kms-proxy_0.deb").await?;
        callers.expect_no_failure().await?;
        drop(callers);
        assert!(std::fs::read(&seal_key)? == key_before, "the upgrade replaced the seal key");
        wait_for_status(&node, "All keys work").await?;
        wait_for_status(&node, "; survives a reboot").await?;
        node.run("vault-kms-proxy check --online").await?;

        // One timer replaces both old ones, and accepts the file in JSON as it is.
        let timers = node.run("systemctl list-timers --all 'vault-kms-proxy*'; ls /etc/systemd/system/timers.target.wants").await?;
        assert!(timers.matches("reencrypt.timer").count() == 2 && !timers.contains("rollout"), "{timers}");
        node.run(TIMER).await?;
        assert!(node.run("vault-kms-proxy enable").await?.contains("Nothing needs to change"));
        survive_firmware_update_without_vault(&site, &mut node).await?;

        site.administer(&block(PREPARE_VAULT, MOVE, "./vault.sh")?).await?;
        let auth = block(PREPARE_VAULT, MOVE, "auth:")?;
        node.run(&format!("echo '{auth}' >>/etc/vault-kms-proxy/vault-plugin.yaml")).await?;
        wait_for_status(&node, "All keys work").await?;
        node.run(&block(PREPARE_VAULT, MOVE, "vault-kms-proxy")?).await?;
        site.administer(&block(PREPARE_VAULT, MOVE, "vault delete")?).await?;

        // The lock-out is possible now, and the node logs in again afterwards.
        site.fetch(&node, "etc/kubernetes/pki/apiserver-etcd-client.crt", "cp1.crt")?;
        site.administer("./vault.sh allow-only prod-1 cp1=cp1.crt").await?;
        wait_for(&node, "vault-kms-proxy scan --verify").await
    })
    .await
}
