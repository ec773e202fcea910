//! What goes wrong on real control-plane nodes of kubeadm.

use lab::{Context, Site};

use crate::DAEMON;
use crate::control_plane::{ENABLE, READY, SECRET, encrypt, etcdctl, install, join, wait_for};

const MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";

#[tokio::test]
async fn nodes_that_join_late_or_were_cut_off_read_all_secrets() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let (one, two) = (site.boot(1).await?, site.boot(2).await?);
        one.init().await?;
        site.grant(&one).await?;
        one.run(SECRET).await?;
        two.join(&one).await?;
        tokio::try_join!(install(&one), install(&two))?;
        let command = encrypt()?;
        let both_down = "while kubectl --server=https://cp1:6443 get --raw /readyz || \
                         kubectl --server=https://cp2:6443 get --raw /readyz; do sleep 3; done &>/dev/null";
        // On the second node, the command is killed while kube-apiserver restarts.
        let killed = format!(
            "{command} &>log &\nuntil grep 'kubelet restarts' log; do kill -0 $!; sleep 1; done\nkill $!\n{command}"
        );
        let outputs = tokio::select! {
            outputs = async { tokio::try_join!(one.run(&command), two.run(&killed)) } => outputs?,
            _ = one.run(both_down) => panic!("both kube-apiservers were down"),
        };
        assert!(!outputs.0.contains("needs you") && !outputs.1.contains("needs you"));

        // Without the daemon and the file, kubeadm waits for five minutes. kube-apiserver says why at once.
        let three = site.boot(3).await?;
        let log = "cat /var/log/containers/kube-apiserver-*.log";
        let reason = "open /etc/kubernetes/encryption/config.yaml: no such file or directory";
        assert!(ENABLE.contains(reason));
        let reason = format!("{log} | grep '{reason}'");
        tokio::select! {
            joined = three.join(&one) => panic!("{joined:?}"),
            found = wait_for(&three, &reason) => found?,
        }
        three.run("pkill kubeadm; kubeadm reset --force").await?;
        let members = etcdctl(&one, "member list").await?;
        let member = members.lines().find(|line| line.contains("cp3")).context("no member")?;
        etcdctl(&one, &format!("member remove {}", &member[..16])).await?;
        join(&three, &one).await?;

        two.set_cut_off(true).await?;
        site.vault.admin().write("kms/keys/prod-1/rotate", serde_json::json!({})).await?;
        wait_for(&one, "vault-kms-proxy status | grep 'prod-1.*v2'").await?;
        one.run("kubectl create secret generic meanwhile").await?;
        two.set_cut_off(false).await?;
        wait_for(&two, "kubectl --server=https://cp2:6443 get secret before meanwhile").await
    })
    .await
}

#[tokio::test]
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
