//! The lifecycle of the seal key on a node with the package and a software TPM. These tests need no
//! running cluster.

use lab::{Machine, Site};

use super::{install, install_approle, wait_for, wait_for_status};
use crate::DAEMON;

const CREDENTIAL: &str = "/etc/vault-kms-proxy/seal-key.cred";
const SURVIVES: &str = "; survives a reboot";
const LOST: &str = "the seal key cannot be decrypted (systemd-creds: ";

async fn start_daemon(node: &Machine) -> lab::Result {
    install_approle(node).await?;
    node.run("systemctl enable --now vault-kms-proxy").await.map(drop)
}

fn has_credential(node: &Machine) -> lab::Result<bool> {
    Ok(node.path(CREDENTIAL)?.try_exists()?)
}

async fn credential_hash(node: &Machine) -> lab::Result<String> {
    node.run(&format!("sha256sum {CREDENTIAL}")).await
}

/// Waits until the metric of the alert `VaultKmsProxySealKeyLost` has this value.
async fn wait_for_metric(node: &Machine, value: u8) -> lab::Result {
    let metrics = "python3 -c 'import urllib.request as r; \
                   print(r.urlopen(\"http://127.0.0.1:9480/metrics\").read().decode())'";
    let line = format!("^vault_kms_proxy_outage_seal_key_lost{{.*}} {value}$");
    wait_for(node, &format!("{metrics} | grep '{line}'")).await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn a_missing_credential_is_created_at_boot_once_the_tpm_works() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut node = site.boot(1).await?;
        site.grant_approle(&node).await?;

        // Without a TPM or its libraries, the package and `status` show systemd's own error.
        let (_, error) = node.exit_code("echo | systemd-creds encrypt -T --name=test - -").await?;
        let error = error.lines().last().unwrap_or("no error");
        let output = node.run("apt install ./vault-kms-proxy_*.deb").await?;
        assert!(output.contains(error) && output.contains("libtss2"), "{output}");
        node.run(
            "dpkg-query --show --showformat '${Recommends}' vault-kms-proxy | grep libtss2-esys",
        )
        .await?;
        install(&node).await?;
        start_daemon(&node).await?;
        wait_for_status(&node, error).await?;
        wait_for_status(&node, "All keys work").await?;
        wait_for_metric(&node, 0).await?;

        node.add_tpm().await?;
        node.run("systemctl mask --now vault-kms-proxy-seal").await?;
        node.reboot().await?;
        wait_for_status(&node, "does not survive a reboot").await?;
        assert!(!has_credential(&node)?, "the unit is masked");

        // A machine image must not contain the credential of the machine that built it.
        node.run("systemctl stop vault-kms-proxy.socket; systemctl unmask vault-kms-proxy-seal")
            .await?;
        node.run("apt install --reinstall ./vault-kms-proxy_*.deb").await?;
        assert!(!has_credential(&node)?, "the installation created a credential");

        // With an empty list of PCRs, systemd 252 creates a credential that it cannot decrypt.
        node.run(
            "cp /usr/bin/systemd-creds working
             sed -i 's/\"$@\"$/& --tpm2-pcrs=/' /usr/bin/systemd-creds
             systemctl start vault-kms-proxy
             cp working /usr/bin/systemd-creds",
        )
        .await?;
        wait_for_status(&node, "no seal key can be created").await?;
        assert!(!has_credential(&node)?, "the credential was not verified");

        node.reboot().await?;
        wait_for_status(&node, SURVIVES).await?;
        let created = credential_hash(&node).await?;
        node.run("apt install --reinstall ./vault-kms-proxy_*.deb").await?;
        wait_for_status(&node, SURVIVES).await?;
        assert_eq!(credential_hash(&node).await?, created, "an upgrade replaced the seal key");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn a_credential_is_replaced_only_after_vault_has_supplied_the_keys() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut node = site.boot(1).await?;
        node.add_tpm().await?;
        site.grant_approle(&node).await?;
        install(&node).await?;
        start_daemon(&node).await?;
        wait_for_status(&node, SURVIVES).await?;
        let original = credential_hash(&node).await?;
        let works_without_vault = "local keys encrypt and decrypt without Vault";

        // A Secure Boot update does not affect the credential.
        site.set_vault_unreachable(true).await?;
        node.run("echo updated >/etc/firmware").await?;
        node.reboot().await?;
        wait_for_status(&node, works_without_vault).await?;

        // The TPM works, but does not have its state for a while. A new credential could be created now.
        node.run("mv /var/lib/swtpm /var/lib/swtpm.saved").await?;
        node.reboot().await?;
        wait_for_status(&node, LOST).await?;
        wait_for_metric(&node, 1).await?;
        // Each attempt runs the lab's wrapper of systemd-creds. Wait for the second attempt from now.
        node.run("sed -i '1a echo >>/run/vault-kms-proxy-seal/attempts' /usr/bin/systemd-creds")
            .await?;
        wait_for(&node, "[ $(cat /run/vault-kms-proxy-seal/attempts | wc -l) -ge 2 ]").await?;
        assert_eq!(credential_hash(&node).await?, original);

        node.run(
            "systemctl stop swtpm
             rm -r /var/lib/swtpm; mv /var/lib/swtpm.saved /var/lib/swtpm
             systemctl start swtpm",
        )
        .await?;
        wait_for_status(&node, works_without_vault).await?;
        wait_for_metric(&node, 0).await?;
        assert_eq!(credential_hash(&node).await?, original);

        // The disk is in another machine now.
        site.set_vault_unreachable(false).await?;
        node.run("rm -r /var/lib/swtpm").await?;
        node.reboot().await?;
        wait_for_status(&node, SURVIVES).await?;
        assert_ne!(credential_hash(&node).await?, original);
        site.set_vault_unreachable(true).await?;
        node.reboot().await?;
        wait_for_status(&node, works_without_vault).await
    })
    .await
}
