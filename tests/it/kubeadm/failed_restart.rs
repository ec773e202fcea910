//! A kubeadm node keeps working after a failed restart of kube-apiserver, and after the package is removed.

use lab::Site;

use super::{READY, encrypt, install, wait_for};
use crate::DAEMON;

const MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn a_failed_restart_and_a_removal_leave_a_working_node() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut node = site.boot(1).await?;
        node.init().await?;
        site.grant(&node).await?;
        install(&node).await?;

        // The key is too short.
        let entry = "secrets: PLAIN, {aescbc: {keys: [{name: a, secret: AA==}]}}";
        let file = lab::encryption_config(entry, "".as_ref());
        node.run("mkdir /etc/kubernetes/encryption").await?;
        node.write("/etc/kubernetes/encryption/config.yaml", &file).await?;
        let before = node.run(&format!("cat {MANIFEST}")).await?;
        let (code, text) = node.exit_code(&encrypt()?).await?;
        assert!(code == 1 && text.contains("secret is not of the expected length"), "{text}");
        assert!(text.contains("It works again with its old manifest"), "{text}");
        assert_eq!(node.run(&format!("cat {MANIFEST}")).await?, before);
        node.run("kubectl -n kube-system get lease vault-kms-proxy-rollout -o yaml | grep failed").await?;

        // Older versions of docs/enable.md gave kube-apiserver a volume that kubelet does not create.
        let volume = r"  - hostPath:\n      path: /run/vault-kms-proxy\n      type: Directory\n    name: kms";
        node.run(&format!("sed 's|^  volumes:|&\\n{volume}|' {MANIFEST} >new && cp new {MANIFEST}")).await?;
        node.run("apt purge -y vault-kms-proxy && ls /etc/kubernetes/encryption/config.yaml").await?;
        node.power_cut().await?;
        node.start().await?;
        wait_for(&node, READY).await
    })
    .await
}
