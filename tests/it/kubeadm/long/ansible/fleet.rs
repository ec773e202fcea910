//! `config/examples/ansible`, with two clusters of one node each.

use lab::{Machine, Site};

use super::{Project, unchanged_hosts};
use crate::DAEMON;
use crate::kubeadm::{SECRET, block, etcdctl, wait_for};
use crate::support::manual::ANSIBLE as PAGE;

const INVENTORY: &str = "inventory.yaml";

async fn create_cluster(site: &Site, number: usize) -> lab::Result<Machine> {
    let node = site.boot(number).await?;
    // Every machine resolves the control plane endpoint to the first machine.
    node.run(&format!(
        "sed -i 's/ cluster.example//; s/ cp{number}$/& cluster.example/' /etc/hosts"
    ))
    .await?;
    node.init().await?;
    node.run(SECRET).await?;
    Ok(node)
}

/// Fails unless `enable` runs on both nodes at once. Ansible has only one fork in these tests.
async fn expect_concurrent_commands(one: &Machine, two: &Machine) -> lab::Result {
    let is_running = "pgrep -f '^vault-kms-proxy enable'";
    wait_for(one, is_running).await?;
    wait_for(two, is_running).await?;
    one.run(is_running).await.map(drop)
}

#[tokio::test]
#[ignore = "needs kubeadm, Ansible and root"]
async fn each_cluster_is_encrypted_with_its_own_key() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let (one, two) = tokio::try_join!(create_cluster(&site, 1), create_cluster(&site, 2))?;
        let hosts = [("cp1.prod-1.example", &one), ("cp1.prod-2.example", &two)];
        let project = Project::new("ansible", &hosts).await?;
        project.prepare_vault(&site, "prod-1").await?;
        project.prepare_vault(&site, "prod-2").await?;
        // No test has slow writes.
        let options = "  vars:\n    vault_kms_proxy_enable_options: --request-timeout=1s";
        project.edit(INVENTORY, "  children:", &format!("{options}\n  children:"))?;
        let playbook = block(PAGE, "## Encrypt an existing cluster", "ansible-playbook -i")?;

        // The example has three nodes in each cluster, and two of them are unreachable.
        let (code, output) = project.exit_code(&playbook).await?;
        assert!(code != 0 && output.contains("--limit: cp2.prod-2.example, cp3.prod-2.example."));
        one.run("test ! -e /etc/kubernetes/encryption").await?;

        project.run(&format!("sed -i '/cp[23].prod/d' {INVENTORY}")).await?;
        let (output, ()) =
            tokio::try_join!(project.run(&playbook), expect_concurrent_commands(&one, &two))?;
        assert_eq!(unchanged_hosts(&output), 0);
        for (node, key) in [(&one, "prod-1"), (&two, "prod-2")] {
            let stored = etcdctl(node, "get /registry/secrets/default/before | strings").await?;
            assert!(stored.contains("k8s:enc:kms:v2:vault-v2:") && !stored.contains("hunter2"));
            assert!(stored.contains(&format!("{key}:v1:")), "the key ID does not name {key}");
            node.run("kubectl get secret before").await?;
        }

        let state = "pgrep -x kube-apiserver; systemctl show -p MainPID vault-kms-proxy
                     stat -c '%n %y' /etc/kubernetes/{manifests,encryption}/* /etc/vault-kms-proxy/*";
        let before = tokio::try_join!(one.run(state), two.run(state))?;
        assert_eq!(unchanged_hosts(&project.run(&playbook).await?), 2);
        assert_eq!(tokio::try_join!(one.run(state), two.run(state))?, before);

        let install = block(PAGE, "## Replace the credential", "ansible-playbook -i")?;
        project.replace_credential(&site, &one, &install).await
    })
    .await
}
