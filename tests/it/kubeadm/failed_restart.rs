//! A kubeadm node keeps working after a failed restart of kube-apiserver, and after the package is removed.

use lab::{Machine, Site};

use super::{MANIFEST, READY, encrypt, install, wait_for};
use crate::DAEMON;

/// Each of these commands changes a private copy of /etc/kubernetes so that `enable` must refuse with this exit
/// code and these words.
const OBSTACLES: [(&str, i32, &str); 4] = [
    ("cp kube-apiserver.yaml kube-apiserver.yaml.bak", 1, "kube-apiserver.yaml.bak also defines"),
    (
        "sed -i 's/^  securityContext:/&\\n    runAsUser: 998/' kube-apiserver.yaml",
        1,
        "runs as user 998",
    ),
    ("rm kube-apiserver.yaml ../admin.conf", 1, "is not a kubeadm static pod"),
    (
        "sed -i 's/--allow-privileged=true/--v=1/' kube-apiserver.yaml",
        2,
        "not started from kubeadm's manifest",
    ),
];

async fn the_preview_names_obstacles(node: &Machine) -> lab::Result {
    for (change, expected_code, cause) in OBSTACLES {
        let script = format!(
            "rm -rf /tmp/copy && cp -a /etc/kubernetes /tmp/copy && cd /tmp/copy/manifests && {change}
             unshare --mount sh -c 'mount --bind /tmp/copy /etc/kubernetes && vault-kms-proxy enable'"
        );
        let (code, text) = node.exit_code(&script).await?;
        assert!(code == expected_code && text.contains(cause), "{text}");
    }
    Ok(())
}

/// Only the preview sees this secret ID, so the daemon's own is not affected.
async fn the_preview_fails_if_it_uses_up_the_secret_id(site: &Site, node: &Machine) -> lab::Result {
    let issue =
        "vault write -field=secret_id auth/kms-prod-1/role/control-plane/secret-id num_uses=1";
    site.administer(&format!("{issue} >one-use")).await?;
    site.deliver(node, "one-use")?;
    let script = "file=/etc/vault-kms-proxy/secret-id
         chown --reference=$file one-use && chmod --reference=$file one-use
         unshare --mount sh -c \"mount --bind one-use $file && vault-kms-proxy enable\"";
    let (code, text) = node.exit_code(script).await?;
    assert!(code == 1 && text.contains("this check has used up the secret ID"), "{text}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn a_failed_restart_and_a_removal_leave_a_working_node() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut node = site.boot(1).await?;
        node.init().await?;
        site.grant(&node).await?;
        install(&node).await?;
        the_preview_names_obstacles(&node).await?;
        the_preview_fails_if_it_uses_up_the_secret_id(&site, &node).await?;

        // kube-apiserver lacks the feature gate for KMS v1, which the file does not reveal.
        let file = lab::encryption_config("secrets: PLAIN, V1", "/run/old.sock".as_ref());
        node.run("mkdir /etc/kubernetes/encryption").await?;
        node.write("/etc/kubernetes/encryption/config.yaml", &file).await?;
        let before = node.run(&format!("cat {MANIFEST}")).await?;
        let (code, text) = node.exit_code(&encrypt()?).await?;
        assert!(code == 1 && text.contains("--feature-gates=KMSv1=true"), "{text}");
        assert!(text.contains("The old manifest was restored, and kube-apiserver is ready again"), "{text}");
        assert_eq!(node.run(&format!("cat {MANIFEST}")).await?, before);
        node.run("kubectl -n kube-system get lease vault-kms-proxy-restart -o yaml | grep failed").await?;

        // RKE2 gives kube-apiserver a volume of this type, which kubelet does not create.
        let volume = r"  - hostPath:\n      path: /run/vault-kms-proxy\n      type: Directory\n    name: kms";
        node.run(&format!("sed 's|^  volumes:|&\\n{volume}|' {MANIFEST} >new && cp new {MANIFEST}")).await?;
        node.run("apt purge -y vault-kms-proxy && ls /etc/kubernetes/encryption/config.yaml").await?;
        node.power_cut().await?;
        node.start().await?;
        wait_for(&node, READY).await
    })
    .await
}
