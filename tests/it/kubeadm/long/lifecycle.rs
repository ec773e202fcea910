//! The life of an encrypted cluster: upgrades, a node that joins and leaves, and the uninstallation.
//! The commands are taken from the pages.
//!
//! The procedures share one cluster, because setting it up takes several minutes.

use lab::{Kms, Machine, Site, WAIT_TIMEOUT};
use serde_json::Value;

use super::{deliver_secret_id, revoke, stored_secret};
use crate::DAEMON;
use crate::kubeadm::{
    MANIFEST, NODES, READY, SECRET, UNINSTALL, block, etcdctl, install, join, wait_for,
    wait_for_status,
};
use crate::support::manual::{CREDENTIALS, UPGRADE};
use crate::vault_setup::Credential;

/// The version with which the cluster starts. Only the tags of its images are older.
const EARLIER_VERSION: &str = "1.34.0";

/// The cluster has no CoreDNS, which fails a preflight check of `kubeadm upgrade apply`.
const UPGRADE_OPTIONS: &str = "--yes --ignore-preflight-errors=all --skip-phases=addon";

const CONFIG: &str = "/etc/vault-kms-proxy/vault-plugin.yaml";

const DAEMON_PID: &str = "systemctl show --property=MainPID vault-kms-proxy";

const PACKAGE_VERSION: &str = "dpkg-query --show vault-kms-proxy";

/// Creates `upgrade/`, with a package that has a higher version and another default configuration.
const BUILD_NEXT_PACKAGE: &str = "dpkg-deb --raw-extract vault-kms-proxy_0.deb next
sed -i 's/^Version: .*/&+next/' next/DEBIAN/control
echo '# A new default.' >>next/etc/vault-kms-proxy/vault-plugin.yaml
mkdir upgrade
dpkg-deb --build -Znone next upgrade/vault-kms-proxy_next.deb
rm -r next";

/// Runs the commands of a code block until all of them succeed.
async fn wait_for_all(node: &Machine, commands: &str) -> lab::Result {
    wait_for(node, &commands.trim_end().replace('\n', " && ")).await
}

/// Runs the checks that the page prescribes before and after an upgrade of Kubernetes.
async fn check_encryption(node: &Machine) -> lab::Result {
    let heading = "## Upgrade Kubernetes";
    let output = node.run(&block(UPGRADE, heading, "vault-kms-proxy check")?).await?;
    assert!(output.contains(&block(UPGRADE, heading, "All secrets")?), "{output}");
    assert!(!output.contains("Not tested:"), "{output}");
    Ok(())
}

/// Renames a flag in kubeadm's ConfigMap.
async fn rename_kubeadm_flag(node: &Machine, from: &str, to: &str) -> lab::Result {
    node.run(&format!(
        "kubectl -n kube-system get configmap kubeadm-config -o yaml |
             sed 's/name: {from}$/name: {to}/' | kubectl replace -f -"
    ))
    .await
    .map(drop)
}

async fn create_encrypted_cluster(site: &Site, node: &Machine) -> lab::Result {
    node.run(&format!(
        "for image in $(ctr -n k8s.io images list --quiet | grep /kube-); do
             ctr -n k8s.io images tag $image ${{image%:*}}:v{EARLIER_VERSION}
         done"
    ))
    .await?;
    node.init_with_version(EARLIER_VERSION).await?;
    site.grant(node).await?;
    install(node).await?;
    node.run(SECRET).await?;
    // This cluster has no slow writes to wait for.
    node.run("vault-kms-proxy enable --apply --request-timeout=1s").await.map(drop)
}

async fn upgrade_kubernetes(node: &Machine) -> lab::Result {
    let heading = "## Upgrade Kubernetes";
    rename_kubeadm_flag(node, "encryption-provider-config", "lost").await?;
    let (code, output) = node.exit_code(&block(UPGRADE, heading, "vault-kms-proxy check")?).await?;
    assert!(code != 0 && output.contains("\nDrift: "), "{output}");
    rename_kubeadm_flag(node, "lost", "encryption-provider-config").await?;
    check_encryption(node).await?;

    let upgrade = block(UPGRADE, heading, "kubeadm upgrade apply")?;
    node.run(&format!("{} {UPGRADE_OPTIONS}", upgrade.trim_end())).await?;
    node.run(&format!("grep \"kube-apiserver:$(kubeadm version -o short)\" {MANIFEST}")).await?;
    check_encryption(node).await?;

    node.run("kubectl get secret before; kubectl create secret generic upgraded").await?;
    assert!(stored_secret(node, "upgraded").await?.contains("k8s:enc:kms:v2:vault-v2:"));
    Ok(())
}

async fn add_node(node: &Machine, first: &Machine) -> lab::Result {
    join(node, first).await?;
    wait_for_all(node, &block(NODES, "## Add a node", "vault-kms-proxy")?).await?;
    wait_for(node, "kubectl --server=https://cp3:6443 get secret before upgraded").await
}

async fn upgrade_additional_node(node: &Machine, first: &Machine) -> lab::Result {
    node.run(&block(UPGRADE, "## Upgrade Kubernetes", "kubeadm upgrade node")?).await?;
    // The restart of etcd costs the two members their quorum, so kubelet may restart a kube-apiserver.
    // kubeadm does not wait for that, because this node's kube-apiserver already has the new version.
    wait_for(first, READY).await?;
    wait_for(node, READY).await?;
    check_encryption(node).await
}

async fn remove_node(node: &Machine, first: &Machine) -> lab::Result {
    let heading = "## Remove a node";
    node.run(&block(NODES, heading, "kubeadm reset")?).await?;
    first.run(&block(NODES, heading, "kubectl")?).await?;
    node.run(&block(NODES, heading, "apt-get")?).await?;
    node.run(&block(NODES, heading, "rm")?).await?;
    let leftovers = "find /etc/vault-kms-proxy* /var/lib/vault-kms-proxy* /etc/kubernetes -type f";
    assert_eq!(node.run(&format!("{leftovers} 2>/dev/null || true")).await?, "");
    assert_eq!(node.run("find /root -name secret-id").await?, "");

    assert!(!etcdctl(first, "member list").await?.contains(node.name()));
    // Instead of waiting three minutes for the Lease of its kube-apiserver to expire.
    let selector = format!("kubernetes.io/hostname={}", node.name());
    wait_for(first, &format!("kubectl -n kube-system delete lease --selector {selector}")).await?;
    wait_for_all(first, &block(NODES, heading, "vault-kms-proxy")?).await
}

async fn replace_credential(site: &Site, node: &Machine) -> lab::Result {
    let step = |phrase| block(CREDENTIALS, "## Replace the credential", phrase);
    let old_credential = Credential::new("prod-1", site.secret_id()?);
    let old_token = old_credential.log_in(&site.vault).await?.expect("the credential works");

    site.administer(&step("./vault.sh issue")?).await?;
    deliver_secret_id(site, node)?;
    node.run(&step("install")?).await?;
    wait_for_status(node, "credential 2027-01").await?;
    revoke(site, &step("./vault.sh revoke")?).await?;
    assert!(old_credential.log_in(&site.vault).await?.is_none());
    assert_eq!(old_token.request("GET", "kms/keys/prod-1", &Value::Null).await?.status, 403);

    // The scan never uses a local key, so it succeeds only if the daemon has logged in again.
    wait_for(node, "vault-kms-proxy scan --verify").await?;
    node.run(&step("vault-kms-proxy status")?).await.map(drop)
}

async fn upgrade_and_downgrade_daemon(site: &Site, node: &Machine) -> lab::Result {
    let heading = "## Upgrade the daemon";
    let step = |phrase| block(UPGRADE, heading, phrase).map(|step| format!("cd upgrade\n{step}"));
    node.run(BUILD_NEXT_PACKAGE).await?;
    node.run(&step("dpkg-deb")?).await?;
    let check = step("new/")?;

    node.run(&format!("echo 'unknownSetting: 1' >>{CONFIG}")).await?;
    assert_eq!(node.exit_code(&check).await?.0, 64);
    node.run(&format!("sed -i /unknownSetting/d {CONFIG}")).await?;

    // The check needs Vault, but the local keys survive a restart without it.
    let kms = Kms::new(node.path("run/vault-kms-proxy/kms.sock")?).timeout(WAIT_TIMEOUT);
    wait_for_status(node, "outage protection prod-1: ready").await?;
    site.set_vault_unreachable(true).await?;
    assert_ne!(node.exit_code(&check).await?.0, 0);
    let encrypted = kms.v2().encrypt(b"seed", "before").await.expect("a local key encrypts");
    node.run("systemctl restart vault-kms-proxy").await?;
    let restarted = kms.with_new_connection().v2();
    restarted.encrypt(b"seed", "after").await.expect("the stored local key encrypts");
    restarted.decrypt(&encrypted, "after").await.expect("the stored local key decrypts");
    site.set_vault_unreachable(false).await?;
    wait_for_status(node, "All keys work").await?;

    let config = node.run(&format!("cat {CONFIG}")).await?;
    let version = node.run(PACKAGE_VERSION).await?;
    let pid = node.run(DAEMON_PID).await?;
    let verify = block(UPGRADE, heading, "vault-kms-proxy status")?;
    node.run(&check).await?;
    node.run(&step("apt-get")?).await?;
    assert!(node.run(&verify).await?.starts_with("All keys work."));
    assert_ne!(node.run(PACKAGE_VERSION).await?, version);
    assert_ne!(node.run(DAEMON_PID).await?, pid);

    for phrase in ["dpkg-deb", "old/", "apt-get"] {
        node.run(&block(UPGRADE, "## Downgrade the daemon", phrase)?).await?;
    }
    node.run(&verify).await?;
    assert_eq!(node.run(PACKAGE_VERSION).await?, version);
    assert_eq!(node.run(&format!("cat {CONFIG}")).await?, config);
    Ok(())
}

async fn disable_encryption(node: &Machine) -> lab::Result {
    let heading = "## Disable encryption";
    let purge = block(UNINSTALL, "## Uninstall the daemon", "apt-get")?;
    let (code, refusal) = node.exit_code(&purge).await?;
    let reason = "refers to the daemon's socket";
    assert!(code != 0 && refusal.contains(reason) && UNINSTALL.contains(reason), "{refusal}");

    node.run(&block(UNINSTALL, heading, "(umask")?).await?;
    let preview = block(UNINSTALL, heading, "vault-kms-proxy")?;
    wait_for(node, &format!("{preview}\n[ $? = 3 ]")).await?;
    let output = node.run(&block(UNINSTALL, heading, "vault-kms-proxy disable --apply")?).await?;
    let last_line = output.lines().last().unwrap_or_default();
    for part in block(UNINSTALL, heading, "Done.")?.trim_end().split("[…]") {
        assert!(last_line.contains(part), "{last_line}");
    }
    assert!(stored_secret(node, "before").await?.contains("hunter2"));
    Ok(())
}

async fn uninstall(site: &Site, node: &Machine) -> lab::Result {
    let step = |phrase| block(UNINSTALL, "## Uninstall the daemon", phrase);
    node.run(&step("apt-get")?).await?;
    node.run(&step("rm")?).await?;
    assert!(!node.path("etc/vault-kms-proxy/secret-id")?.try_exists()?);

    // The EncryptionConfiguration stays for as long as the manifest names it.
    let directory = node.path("etc/kubernetes/encryption")?;
    node.run(&step("grep")?).await?;
    assert!(directory.try_exists()?);
    node.run(&step("kubeadm")?).await?;
    node.run(&step("grep")?).await?;
    assert!(!directory.try_exists()?);

    revoke(site, &block(UNINSTALL, "## Clean up Vault", "./vault.sh")?).await?;
    site.administer(&block(UNINSTALL, "## Clean up Vault", "vault auth disable")?).await?;
    assert!(!site.administer("vault auth list; vault policy list").await?.contains("kms-prod-1"));
    site.administer(&block(UNINSTALL, "## Keep what old backups need", "vault write")?).await?;

    node.run("pgrep -a -x kube-apiserver | grep -v encryption-provider-config").await?;
    wait_for_all(node, &step("kubectl")?).await?;
    node.run("kubectl get secret before upgraded").await.map(drop)
}

async fn follow_the_procedures() -> lab::Result {
    let site = Site::start(DAEMON).await?;
    let first = site.boot(1).await?;
    create_encrypted_cluster(&site, &first).await?;
    upgrade_kubernetes(&first).await?;

    let third = site.boot(3).await?;
    add_node(&third, &first).await?;
    upgrade_additional_node(&third, &first).await?;
    remove_node(&third, &first).await?;
    drop(third);

    replace_credential(&site, &first).await?;
    upgrade_and_downgrade_daemon(&site, &first).await?;
    disable_encryption(&first).await?;
    uninstall(&site, &first).await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn the_documented_upgrades_node_changes_and_uninstallation_work() -> lab::Result {
    lab::with_machines(async || Box::pin(follow_the_procedures()).await).await
}
