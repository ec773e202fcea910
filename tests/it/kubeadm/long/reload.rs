//! `systemctl reload` and `vault-kms-proxy reload` with the package's units.

use lab::Site;
use tokio::time::Instant;

use crate::DAEMON;
use crate::kubeadm::{install, wait_for};

const CONFIG: &str = "/etc/vault-kms-proxy/vault-plugin.yaml";

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn systemctl_reports_the_result_of_a_reload() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let node = site.boot(1).await?;
        site.grant(&node).await?;
        install(&node).await?;
        node.run(&format!("cp {CONFIG} good.yaml; systemctl start vault-kms-proxy")).await?;
        wait_for(&node, "vault-kms-proxy status").await?;
        let pid = node.run("systemctl show --property=MainPID vault-kms-proxy").await?;
        let expect_failure = async |phrase: &str| {
            node.run("if systemctl reload vault-kms-proxy; then false; fi").await?;
            wait_for(&node, &format!("journalctl -u vault-kms-proxy | grep '{phrase}'")).await
        };

        let started_at = Instant::now();
        node.run("vault-kms-proxy reload | grep 'has accepted'").await?;
        println!("The reload took {:.1?}", started_at.elapsed());

        node.run(&format!("echo 'keyNames: [' >{CONFIG}")).await?;
        expect_failure("has rejected the configuration").await?;

        // This reload takes longer than the unit's TimeoutStartSec.
        let unreachable = "s|^addr:.*|addr: [https://127.0.0.1:1]\\nreloadTimeout: 35s|";
        node.run(&format!("sed '{unreachable}' good.yaml >{CONFIG}")).await?;
        expect_failure("keeps the previous one.*127.0.0.1:1").await?;

        node.run(&format!("cat good.yaml >{CONFIG}")).await?;
        site.set_vault_unreachable(true).await?;
        let started_at = Instant::now();
        node.run("systemctl reload vault-kms-proxy").await?;
        println!("While Vault is unreachable, the reload took {:.1?}", started_at.elapsed());
        assert_eq!(node.run("systemctl show --property=MainPID vault-kms-proxy").await?, pid);

        node.run("systemctl stop vault-kms-proxy.service").await?;
        let (code, output) = node.exit_code("vault-kms-proxy reload").await?;
        assert!(code == 1 && output.contains("the daemon is not running"), "{output}");
        Ok(())
    })
    .await
}
