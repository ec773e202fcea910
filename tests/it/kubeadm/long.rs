//! Scenarios that take too long for `.ci/run`. `.ci/run full` runs them.

mod ansible;
mod cleanup;
mod cloud_init;
mod cluster_api;
mod compromised_node;
mod drift;
mod key_move;
mod kine;
mod lifecycle;
mod migration;
mod rebuilt_vault;
mod release;
mod reload;
mod restore;
mod tpm;
mod upgrade;
mod writers;

use lab::{Machine, Site};

use super::{READY, wait_for};

/// Packs the same files with a higher version number.
const BUILD_NEXT_PACKAGE: &str = "dpkg-deb --raw-extract vault-kms-proxy_0.deb next
sed -i 's/^Version: .*/Version: 999.0.0/' next/DEBIAN/control
dpkg-deb --build -Znone next next.deb";

/// Changes the Secure Boot state, and cuts the power while Vault is unreachable. Afterwards, kube-apiserver must read
/// the Secret `before`, and write a new one.
async fn survive_firmware_update_without_vault(site: &Site, node: &mut Machine) -> lab::Result {
    let pcr_7 = "tpm2 pcrread --tcti=swtpm:host=127.0.0.1,port=2321 sha256:7";
    let before = node.run(pcr_7).await?;
    node.run("echo updated >/etc/firmware").await?;
    site.set_vault_unreachable(true).await?;
    node.reboot().await?;
    assert_ne!(node.run(pcr_7).await?, before);

    wait_for(node, READY).await?;
    node.run("kubectl get secret before").await?;
    node.run("kubectl create secret generic after --from-literal=a=b").await?;
    assert!(stored_secret(node, "after").await?.contains(":local2:"));
    site.set_vault_unreachable(false).await
}

/// Runs `delete`, which must delete the ConfigMap that lists the CAs for extension API servers.
/// Checks that the ConfigMap contains `old_ca` before, and is created again without it.
async fn remove_old_ca_from_extension_servers(
    node: &Machine,
    old_ca: &str,
    delete: &str,
) -> lab::Result {
    let trusted_cas = "kubectl -n kube-system get configmap extension-apiserver-authentication \
                       -o jsonpath={.data.client-ca-file}";
    assert!(node.run(trusted_cas).await?.contains(old_ca.trim()));
    node.run(delete).await?;
    wait_for(node, trusted_cas).await?;
    assert!(!node.run(trusted_cas).await?.contains(old_ca.trim()));
    Ok(())
}

/// Runs commands that end with `vault.sh revoke`. Shortens its wait, because no login of a revoked
/// credential is in flight.
async fn revoke(site: &Site, commands: &str) -> lab::Result {
    site.administer(&format!("{} --max-request-duration 1", commands.trim_end())).await.map(drop)
}

/// Copies the secret ID that was issued last to `/root/secret-id`.
fn deliver_secret_id(site: &Site, node: &Machine) -> lab::Result {
    Ok(std::fs::write(node.path("root/secret-id")?, site.secret_id()?)?)
}

/// The readable parts of a Secret's value in etcd.
async fn stored_secret(node: &Machine, name: &str) -> lab::Result<String> {
    super::etcdctl(node, &format!("get /registry/secrets/default/{name} | strings")).await
}
