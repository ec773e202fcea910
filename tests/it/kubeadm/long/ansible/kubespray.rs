//! `config/examples/kubespray`, on one node with an external etcd. A small playbook stands in for Kubespray.

use lab::{Context, Machine, Site};
use serde_json::{Value, json};

use super::{Project, unchanged_hosts};
use crate::DAEMON;
use crate::kubeadm::platforms::{SecretsOnDisk, example, substitute};
use crate::kubeadm::{MANIFEST, READY, SECRET, TIMER, block, wait_for, wait_for_status};
use crate::support::manual::KUBESPRAY as PAGE;

const KUBEADM_CONFIG: &str = "--config /etc/kubernetes/kubeadm-config.yaml";

const FILE: &str = "/etc/kubernetes/encryption/config.yaml";

/// The EncryptionConfiguration that Kubespray writes with `kube_encrypt_secret_data: true`.
const STATIC_KEY_FILE: &str = "/etc/kubernetes/ssl/secrets_encryption.yaml";

/// The values of our two variables in an inventory that does not set them.
const WITHOUT_VARIABLES: &str =
    r#"-e '{"kube_kubeadm_apiserver_extra_args": {}, "apiserver_extra_volumes": []}'"#;

/// Writes kubeadm's configuration. `event_ttl` identifies the kube-apiserver that uses it.
async fn render(project: &Project, node: &Machine, event_ttl: &str, options: &str) -> lab::Result {
    std::fs::write(project.path("stand-in.yml"), include_str!("kubespray-stand-in.yml"))?;
    let version = node.run("kubeadm version --output short").await?;
    let playbook = format!(
        "ansible-playbook -i inventory/prod-1/inventory.ini stand-in.yml \
         -e event_ttl={event_ttl} -e kubernetes_version={} {options}",
        version.trim()
    );
    project.run(&playbook).await.map(drop)
}

/// Runs the two commands with which Kubespray ends an upgrade, and waits for the new kube-apiserver.
async fn upgrade(project: &Project, node: &Machine, event_ttl: &str, options: &str) -> lab::Result {
    render(project, node, event_ttl, options).await?;
    node.run(&format!(
        "kubeadm init phase upload-config all {KUBEADM_CONFIG}
         kubeadm init phase control-plane all {KUBEADM_CONFIG}
         systemctl restart kubelet"
    ))
    .await?;
    wait_for(node, &format!("pgrep -f '^kube-apiserver .*--event-ttl={event_ttl}'")).await?;
    // Kubespray's own check, which a kube-apiserver without the flags also passes.
    wait_for(node, "kubectl get --raw /healthz").await
}

/// Whether the manifest and kubeadm's ConfigMap have the encryption flags.
async fn has_flags(node: &Machine) -> lab::Result<[bool; 2]> {
    let manifest = node.run(&format!("cat {MANIFEST}")).await?;
    let config_map =
        node.run("kubectl -n kube-system get configmap kubeadm-config -o yaml").await?;
    Ok([manifest, config_map].map(|text| text.contains("encryption-provider-config")))
}

fn playbook() -> lab::Result<String> {
    Ok(block(PAGE, "## Create a new cluster", "ansible-playbook -i")?.trim_end().to_owned())
}

/// Runs the example's playbook with another file than the one for a new cluster.
async fn install_file(project: &Project, file: &str) -> lab::Result<(i32, String)> {
    project.exit_code(&format!("{} -e vault_kms_proxy_encryption_config={file}", playbook()?)).await
}

/// Follows "Before you begin".
async fn prepare(site: &Site, node: &Machine) -> lab::Result<Project> {
    let project = Project::new("kubespray", &[("10.0.0.11", node)]).await?;
    project.run("sed -i '/^cp[23] /d' inventory/prod-1/inventory.ini").await?;
    project.prepare_vault(site, "prod-1").await?;
    project.run("ansible-vault encrypt prod-1/secret-id").await?;
    Ok(project)
}

/// Stands in for `cluster.yml`, and creates the Secret `before`.
async fn create_cluster(project: &Project, node: &Machine, options: &str) -> lab::Result {
    node.write("external-etcd.sh", include_str!("external-etcd.sh")).await?;
    node.run("bash external-etcd.sh").await?;
    render(project, node, "1h", options).await?;
    let init = "kubeadm init --ignore-preflight-errors=all --upload-certs";
    node.run(&format!("{init} {KUBEADM_CONFIG} && {SECRET}")).await.map(drop)
}

async fn expect_enable_to_refuse(node: &Machine) -> lab::Result {
    let state = format!("ls -A /etc/kubernetes/encryption; sha256sum {FILE} {MANIFEST}");
    let before = node.run(&state).await?;
    let (code, output) =
        node.exit_code("vault-kms-proxy enable --apply --resource configmaps").await?;
    assert!(code == 1 && output.contains("config/examples/kubespray/README.md"), "{output}");
    assert_eq!(node.run(&state).await?, before);
    Ok(())
}

#[tokio::test]
#[ignore = "needs kubeadm, Ansible and root"]
async fn the_flags_survive_an_upgrade_only_with_the_variables() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let node = site.boot(1).await?;
        let project = prepare(&site, &node).await?;
        project.run(&playbook()?).await?;
        create_cluster(&project, &node, "").await?;
        SecretsOnDisk::assert_all_encrypted(&node).await?;
        assert_eq!(unchanged_hosts(&project.run(&playbook()?).await?), 1);
        assert_eq!(node.run("stat -c %U /etc/kubernetes").await?.trim(), "kube");
        project.replace_credential(&site, &node, &playbook()?).await?;

        upgrade(&project, &node, "2h", "").await?;
        assert_eq!(has_flags(&node).await?, [true, true]);
        wait_for(&node, READY).await?;
        node.run("kubectl get secret before").await?;
        node.run(TIMER).await?;
        // The service also succeeds if it has skipped the node.
        wait_for(&node, "journalctl -u vault-kms-proxy-reencrypt | grep 'Done. Encrypted with'")
            .await?;
        SecretsOnDisk::assert_all_encrypted(&node).await?;
        expect_enable_to_refuse(&node).await?;

        upgrade(&project, &node, "3h", WITHOUT_VARIABLES).await?;
        assert_eq!(has_flags(&node).await?, [false, false]);
        let (code, output) = node.exit_code("kubectl get secret before").await?;
        assert!(code != 0 && output.contains("identity transformer"), "{output}");

        let repair = block(PAGE, "## Restore lost flags", "vault-kms-proxy")?;
        // No test has slow writes.
        let output = node.run(&format!("{} --request-timeout=1s", repair.trim_end())).await?;
        let words = output.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.contains("Kubespray") && words.contains("will remove them again"));
        assert_eq!(has_flags(&node).await?, [true, true]);
        node.run("kubectl get secret before").await?;
        wait_for_status(&node, "All keys work").await
    })
    .await
}

/// Writes the page's two files to the project. Returns the file of Kubespray from which they are derived.
async fn write_static_key_files(project: &Project) -> lab::Result<String> {
    let printed = block(PAGE, "### If Kubespray already encrypts Secrets", "apiVersion")?;
    let read = substitute(&printed, "YOUR_KEY", &format!("{}=", "A".repeat(43)))?;
    let mut write: Value = serde_saphyr::from_str(&read).context("the page's file")?;
    let mut original = write.clone();
    providers(&mut write)?.swap(0, 1);
    providers(&mut original)?.remove(1);
    std::fs::write(project.path("files/static-key-1-read.yaml"), read)?;
    std::fs::write(project.path("files/static-key-2-write.yaml"), write.to_string())?;
    project.run("ansible-vault encrypt files/static-key-*").await?;
    Ok(original.to_string())
}

fn providers(config: &mut Value) -> lab::Result<&mut Vec<Value>> {
    config["resources"][0]["providers"].as_array_mut().context("the file has no providers")
}

/// The readable parts of the Secret `before` in the external etcd.
async fn stored_secret(node: &Machine) -> lab::Result<String> {
    node.run(
        "cd /etc/ssl/etcd/ssl
         /usr/local/bin/etcdctl --endpoints=https://10.9.0.11:2379 --cacert=ca.pem --cert=node-cp1.pem \
             --key=node-cp1-key.pem get /registry/secrets/default/before | strings",
    )
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm, Ansible and root"]
async fn a_cluster_moves_from_the_static_key_to_vault() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let node = site.boot(1).await?;
        let project = prepare(&site, &node).await?;
        node.run("mkdir -p /etc/kubernetes/ssl").await?;
        node.write(STATIC_KEY_FILE, &write_static_key_files(&project).await?).await?;
        let with_static_key = json!({
            "kube_kubeadm_apiserver_extra_args": { "encryption-provider-config": STATIC_KEY_FILE },
            "apiserver_extra_volumes": [],
        });
        create_cluster(&project, &node, &format!("-e '{with_static_key}'")).await?;
        assert!(stored_secret(&node).await?.contains("k8s:enc:secretbox:v1:key:"));

        for unsuitable in ["encryption.yaml", "encryption-1-read.yaml", "static-key-2-write.yaml"] {
            let (code, output) = install_file(&project, unsuitable).await?;
            assert!(
                code != 0 && output.contains(&format!("{unsuitable} could make them unreadable"))
            );
        }
        node.run(&format!("test ! -e {FILE}")).await?;

        assert_eq!(install_file(&project, "static-key-1-read.yaml").await?.0, 0);
        let (code, output) = install_file(&project, "static-key-2-write.yaml").await?;
        assert!(
            code != 0 && output.contains(r#""cmd": ["grep""#),
            "kube-apiserver has no flags yet"
        );
        upgrade(&project, &node, "2h", "").await?;
        let (code, output) = install_file(&project, "encryption.yaml").await?;
        assert!(code != 0 && output.contains("only half enabled"), "no Secret is re-encrypted yet");
        let check = block(PAGE, "## Encrypt an existing cluster", "pgrep")?;
        assert!(node.run(&check).await?.contains(FILE));
        node.run("kubectl get secret before").await?;

        assert_eq!(install_file(&project, "static-key-2-write.yaml").await?.0, 0);
        node.run("vault-kms-proxy reencrypt --request-timeout=1s").await?;
        assert!(stored_secret(&node).await?.contains("k8s:enc:kms:v2:vault-v2:"));
        node.run("kubectl get secret before").await?;
        SecretsOnDisk::assert_all_encrypted(&node).await
    })
    .await
}

#[test]
fn the_example_matches_the_shipped_encryption_configurations() -> lab::Result {
    for name in ["encryption.yaml", "encryption-1-read.yaml", "encryption-2-write.yaml"] {
        let constant = example(&format!("../kubernetes/{name}"))?;
        assert_eq!(example(&format!("kubespray/files/{name}"))?, constant, "{name}");
    }
    Ok(())
}
