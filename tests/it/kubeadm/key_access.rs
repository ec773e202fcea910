//! Which private keys the daemon's user can read on a node with the package. These tests need kubeadm's
//! certificates, but no running cluster.

use lab::{Machine, Site};

use super::{install, install_approle, wait_for_status};
use crate::DAEMON;

const CONFIG: &str = "/etc/vault-kms-proxy/vault-plugin.yaml";
const ETCD_CLIENT_KEY: &str = "/etc/kubernetes/pki/apiserver-etcd-client.key";
const CLUSTER_CA_KEY: &str = "/etc/kubernetes/pki/ca.key";
const RESTART: &str = "systemctl restart vault-kms-proxy";

/// Boots a node whose daemon has logged in with the etcd client certificate.
async fn start() -> lab::Result<(Site, Machine)> {
    let site = Site::start(DAEMON).await?;
    let node = site.boot(1).await?;
    node.run("kubeadm init phase certs all --kubernetes-version $(kubeadm version -o short)")
        .await?;
    site.grant(&node).await?;
    install(&node).await?;
    node.run("systemctl enable --now vault-kms-proxy").await?;
    wait_for_status(&node, "All keys work").await?;
    Ok((site, node))
}

async fn daemon_can_read(node: &Machine, file: &str) -> lab::Result<bool> {
    node.run(&format!("test -f {file}")).await?;
    let (code, _) =
        node.exit_code(&format!("runuser -u vault-kms-proxy -- test -r {file}")).await?;
    Ok(code == 0)
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn the_service_starts_before_kubeadm_has_created_the_certificate() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let node = site.boot(1).await?;
        let create = |what| format!("kubeadm init phase certs {what} --kubernetes-version $(kubeadm version -o short)");
        node.run(&create("etcd-ca")).await?;
        site.grant(&node).await?;
        install(&node).await?;

        // Other mistakes are not put off until kubeadm has run.
        for typo in ["s/etcd-client.key/etcd-client.pem/", "s/ca.pem/missing.pem/"] {
            node.run(&format!("sed '{typo}' vault-plugin.yaml >{CONFIG}")).await?;
            assert_ne!(node.exit_code("systemctl start vault-kms-proxy").await?.0, 0, "{typo}");
            node.run("systemctl stop vault-kms-proxy").await?;
        }

        node.run(&format!("cat vault-plugin.yaml >{CONFIG}; systemctl enable --now vault-kms-proxy")).await?;
        node.run("systemctl show --property=StatusText vault-kms-proxy | grep 'Waiting for .*kubeadm init'").await?;
        let (code, status) = node.exit_code("vault-kms-proxy status").await?;
        assert!(code == 1 && status.contains("cannot serve until `kubeadm init`"), "{status}");
        node.run(&create("apiserver-etcd-client")).await?;
        wait_for_status(&node, "All keys work").await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn access_ends_when_the_configuration_no_longer_needs_the_key() -> lab::Result {
    lab::with_machines(async || {
        let (site, node) = start().await?;
        node.run(&format!("cp {CONFIG} cert.yaml")).await?;
        assert!(daemon_can_read(&node, ETCD_CLIENT_KEY).await?);

        // The daemon rejects this file, and keeps using the key.
        node.run(&format!("echo 'typo: 1' >>{CONFIG}; systemctl reload vault-kms-proxy")).await?;
        assert!(daemon_can_read(&node, ETCD_CLIENT_KEY).await?);

        site.grant_approle(&node).await?;
        install_approle(&node).await?;
        node.run(&format!("cat vault-plugin.yaml >{CONFIG}; systemctl reload vault-kms-proxy"))
            .await?;
        assert!(!daemon_can_read(&node, ETCD_CLIENT_KEY).await?);
        wait_for_status(&node, "All keys work").await?;

        // A key at another path, as with an external etcd.
        let other_key = "/etc/ssl/client.key";
        node.run(&format!(
            "cp --preserve {ETCD_CLIENT_KEY} {other_key}
             sed 's|{ETCD_CLIENT_KEY}|{other_key}|' cert.yaml >{CONFIG}; {RESTART}"
        ))
        .await?;
        assert!(daemon_can_read(&node, other_key).await?);
        node.run(&format!("cat cert.yaml >{CONFIG}; {RESTART}")).await?;
        assert!(!daemon_can_read(&node, other_key).await?);
        assert!(daemon_can_read(&node, ETCD_CLIENT_KEY).await?);

        node.run("apt remove -y vault-kms-proxy").await?;
        assert!(!daemon_can_read(&node, ETCD_CLIENT_KEY).await?);
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn the_daemon_cannot_trick_root_into_sharing_another_file() -> lab::Result {
    lab::with_machines(async || {
        let (_site, node) = start().await?;
        // The daemon does not start with these configurations, so run only the unit's step as root.
        let step_as_root = format!("vault-kms-proxy package before-start --config {CONFIG}");

        // Root owns the first link, and the daemon's user controls the second.
        let (code, output) = node
            .exit_code(&format!(
                "ln -s /var/lib/vault-kms-proxy/key /etc/ssl/client.key
                 runuser -u vault-kms-proxy -- ln -s {CLUSTER_CA_KEY} /var/lib/vault-kms-proxy/key
                 sed -i 's|{ETCD_CLIENT_KEY}|/etc/ssl/client.key|' {CONFIG}
                 {step_as_root}"
            ))
            .await?;
        assert!(!daemon_can_read(&node, CLUSTER_CA_KEY).await?);
        assert!(code != 0 && output.contains("write to /var/lib/vault-kms-proxy,"), "{output}");

        // The daemon's user can edit the configuration.
        let (code, output) = node
            .exit_code(&format!(
                "sed -i 's|/etc/ssl/client.key|{CLUSTER_CA_KEY}|' {CONFIG}
                 chown vault-kms-proxy {CONFIG}
                 {step_as_root}"
            ))
            .await?;
        assert!(!daemon_can_read(&node, CLUSTER_CA_KEY).await?);
        assert!(code != 0 && output.contains("another user can change it"), "{output}");
        Ok(())
    })
    .await
}
