//! `config/examples/cluster-api`, with Cluster API's real CRD and renderer, and real cloud-init.
//!
//! The controllers need an infrastructure provider, so the tests do their remaining work: they create bootstrap tokens,
//! update kubeadm's ConfigMap, and add and remove machines.

use lab::{Machine, Site};
use serde_json::{Value, json};

use crate::DAEMON;
use crate::kubeadm::platforms::cluster::{ControlPlane, example_for_site, replace_block};
use crate::kubeadm::platforms::{
    ENCRYPTION, ENCRYPTION_READ, ENCRYPTION_WRITE, example, substitute,
};
use crate::kubeadm::{MANIFEST, block, wait_for, wait_for_status};
use crate::support::manual::CLUSTER_API as PAGE;

const EXAMPLE: &str = "cluster-api/control-plane.yaml";

const NEW_CLUSTER: &str = "## Create a new cluster";

const PREPARE_VAULT: &str = "## Prepare Vault";

const REPLACE_CREDENTIAL: &str = "## Replace the credential";

/// The management cluster, on the machine `cp1`.
struct Management(Machine);

impl Management {
    async fn start() -> lab::Result<Self> {
        let node = Machine::boot(1).await?;
        node.init().await?;
        for name in ["render", "crd.yaml"] {
            node.copy(&lab::install::cluster_api()?.join(name), &format!("root/{name}"))?;
        }
        node.run("kubectl create -f crd.yaml").await?;
        wait_for(&node, "kubectl get kubeadmcontrolplanes").await?;
        Ok(Self(node))
    }

    /// Applies a KubeadmControlPlane. kube-apiserver rejects unknown fields and invalid values.
    async fn apply(&self, control_plane: &str) -> lab::Result {
        std::fs::write(self.0.path("root/control-plane.yaml")?, control_plane)?;
        self.0.run(&block(PAGE, NEW_CLUSTER, "kubectl apply")?).await.map(drop)
    }

    /// Runs `tests/lab/cluster-api`. Its output contains keys, and is not printed.
    async fn render(&self, action: &str) -> lab::Result<String> {
        self.0.run(&format!("./render prod-1 kubernetes.example:6443 {action} >rendered")).await?;
        Ok(std::fs::read_to_string(self.0.path("root/rendered")?)?)
    }

    /// Gives the cluster of `member` the current ClusterConfiguration, and returns the user data of a new machine.
    async fn prepare_join(&self, member: &Machine) -> lab::Result<String> {
        std::fs::write(
            member.path("root/kubeadm.yaml")?,
            self.render("cluster-configuration").await?,
        )?;
        member.run("kubeadm init phase upload-config kubeadm --config kubeadm.yaml; kubeadm token create >token").await?;
        self.0.copy(&member.path("root/token")?, "root/token")?;
        self.render("join $(cat token)").await
    }

    /// Issues a credential and stores it in a Secret, with the commands below `heading`.
    async fn store_credential(&self, site: &Site, heading: &str) -> lab::Result {
        site.administer(&block(PAGE, heading, "./vault.sh")?).await?;
        site.deliver_cluster_directory(&self.0)?;
        self.0.run(&block(PAGE, heading, "kubectl create")?).await.map(drop)
    }

    /// Asserts that the page's check finds the credential `name` in the KubeadmControlPlane.
    async fn assert_credential(&self, site: &Site, name: &str) -> lab::Result {
        let shell = self.0.shell()?.join(" ");
        let kubectl = format!(r#"kubectl() {{ {shell} -c 'kubectl "$@"' kubectl "$@"; }}"#);
        let check = block(PAGE, REPLACE_CREDENTIAL, "secret=")?;
        let metadata = site.administer(&format!("{kubectl}\n{check}")).await?;
        assert!(metadata.contains(&format!("name:{name}")), "{metadata}");
        Ok(())
    }
}

/// `enable` refuses to change the EncryptionConfiguration, but restores lost flags.
async fn enable_only_repairs(node: &Machine) -> lab::Result {
    node.run("kubectl annotate node $(hostname) cluster.x-k8s.io/machine=prod-1-abcde").await?;
    let (code, output) =
        node.exit_code("vault-kms-proxy enable --resource configmaps --apply").await?;
    assert!(code == 1 && output.contains("config/examples/cluster-api/README.md"), "{output}");
    assert_eq!(
        std::fs::read_to_string(node.path("etc/kubernetes/encryption/config.yaml")?)?,
        ENCRYPTION
    );

    node.run(&format!(
        "grep -v encryption-provider-config {MANIFEST} >edited && cp edited {MANIFEST}"
    ))
    .await?;
    wait_for(node, "(kubectl get secrets 2>&1 || true) | grep 'identity transformer'").await?;
    let output = node.run("vault-kms-proxy enable --apply --request-timeout=1s").await?;
    assert!(output.contains("Cluster API will remove them again"), "{output}");
    node.run("kubectl get secrets >/dev/null").await.map(drop)
}

#[tokio::test]
#[ignore = "needs kubeadm, Cluster API and root"]
async fn a_new_cluster_is_encrypted_on_every_machine() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let management = Management::start().await?;
        management.store_credential(&site, PREPARE_VAULT).await?;
        let example = example_for_site(&site, EXAMPLE).await?;
        management.apply(&example).await?;
        management.assert_credential(&site, "initial").await?;

        let mut cluster = ControlPlane::new(&site, 2).await?;
        cluster.add_node(&management.render("init").await?).await?;
        cluster.assert_never_unencrypted().await?;

        management.store_credential(&site, REPLACE_CREDENTIAL).await?;
        management.apply(&substitute(&example, "vault-initial", "vault-2027-01")?).await?;
        management.assert_credential(&site, "2027-01").await?;
        cluster.add_node(&management.prepare_join(cluster.oldest()).await?).await?;
        cluster.assert_never_unencrypted().await?;
        cluster.remove_oldest_node().await?;
        wait_for_status(cluster.oldest(), "credential 2027-01").await?;
        cluster.assert_never_unencrypted().await?;
        cluster.stop_clients().await?;

        enable_only_repairs(cluster.oldest()).await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm, Cluster API and root"]
async fn two_rollouts_encrypt_an_existing_cluster() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let management = Management::start().await?;
        let mut unencrypted: Value = serde_saphyr::from_str(&example(EXAMPLE)?)?;
        unencrypted["spec"]["kubeadmConfigSpec"] = json!({ "format": "cloud-config" });
        management.apply(&unencrypted.to_string()).await?;
        let mut cluster = ControlPlane::new(&site, 2).await?;
        cluster.add_node(&management.render("init").await?).await?;

        management.store_credential(&site, PREPARE_VAULT).await?;
        let example = example_for_site(&site, EXAMPLE).await?;
        for encryption in [ENCRYPTION_READ, ENCRYPTION_WRITE] {
            management.apply(&replace_block(&example, ENCRYPTION, encryption)?).await?;
            let user_data = management.prepare_join(cluster.oldest()).await?;
            cluster.replace_oldest_node(&user_data).await?;
        }
        cluster.encrypt_existing_secrets().await?;
        cluster.stop_clients().await
    })
    .await
}
