//! The first Vault node is initialized instead of joined, while a control plane node reboots and
//! another one joins.

use lab::{Admin, Machine, Site, policy_for_mount};
use serde_json::json;

use super::stored_secret;
use crate::DAEMON;
use crate::kubeadm::{
    NODES, READY, SECRET, block, install, kill_apiserver, prepare_join, wait_for, wait_for_status,
};

const CONFIG: &str = "/etc/vault-kms-proxy/vault-plugin.yaml";
const KUBECTL: &str = "kubectl --server=https://$(hostname):6443";

/// Creates the key, the login and the credential under their original names, as OpenBao's
/// self-initialization does.
async fn recreate_key_and_login(site: &Site, rebuilt: &Admin) -> lab::Result {
    let transit = rebuilt.transit("kms");
    transit.mount_transit().await?;
    transit.create_key("prod-1").await?;
    rebuilt.write_policy("kms-prod-1", &policy_for_mount("kms", &["prod-1"])).await?;
    rebuilt.write("sys/auth/kms-prod-1", json!({ "type": "approle" })).await?;
    let role = "auth/kms-prod-1/role/control-plane";
    rebuilt.write(role, json!({ "role_id": "prod-1", "token_policies": ["kms-prod-1"] })).await?;
    let secret_id = json!({ "secret_id": site.secret_id()?.trim() });
    rebuilt.write(&format!("{role}/custom-secret-id"), secret_id).await.map(drop)
}

/// Writes a Secret with this name through the node's own kube-apiserver.
async fn write_secret(node: &Machine, name: &str) -> lab::Result {
    wait_for(node, READY).await?;
    node.run(&format!("{KUBECTL} create secret generic {name} --from-literal=a=b")).await?;
    assert!(stored_secret(node, name).await?.contains("k8s:enc:kms:v2:"));
    Ok(())
}

async fn follow_the_incident() -> lab::Result {
    let site = Site::start(DAEMON).await?;
    let mut first = site.boot(1).await?;
    first.init().await?;
    site.grant(&first).await?;
    install(&first).await?;
    first.run(SECRET).await?;
    // This cluster has no slow writes to wait for.
    first.run("vault-kms-proxy enable --apply --request-timeout=1s").await?;

    // A reboot discards the local keys, so kube-apiserver can start only through Vault.
    let rebuilt = site.vault.start_rebuilt_node().await?;
    site.redirect_first_address(rebuilt.address())?;
    first.reboot().await?;
    write_secret(&first, "rebooted").await?;
    wait_for_status(&first, "because it has rejected the login").await?;

    recreate_key_and_login(&site, rebuilt.admin()).await?;
    let second = site.boot(2).await?;
    prepare_join(&second, &first).await?;
    // Without its entry, the new node cannot tell which of the two keys is the cluster's.
    second.run(&format!("cp {CONFIG} with-entry.yaml; sed -i /^knownKeys:/d {CONFIG}")).await?;
    let (code, _) = second.exit_code(&block(NODES, "## Add a node", "install")?).await?;
    assert_eq!(code, 2);
    wait_for_status(&second, "cannot tell").await?;
    second.run(&format!("cat with-entry.yaml >{CONFIG}; systemctl reload vault-kms-proxy")).await?;
    wait_for_status(&second, "because it lacks the key").await?;
    second.join(&first).await?;
    write_secret(&second, "joined").await?;

    site.redirect_first_address(site.vault.node(0).address())?;
    rebuilt.kill();
    for node in [&first, &second] {
        wait_for_status(node, "All keys work").await?;
        node.run("vault-kms-proxy scan --verify").await?;
    }
    kill_apiserver(&first).await?;
    first.run(&format!("{KUBECTL} get secret rebooted joined")).await.map(drop)
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn every_secret_stays_readable() -> lab::Result {
    lab::with_machines(async || Box::pin(follow_the_incident()).await).await
}
