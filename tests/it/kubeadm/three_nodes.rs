//! A kubeadm cluster with three control plane nodes, of which one joins late and one is cut off.

use lab::{Context, Machine, Site};

use super::{ETCDCTL, NODES, SECRET, encrypt, etcdctl, install, join, wait_for};
use crate::DAEMON;

/// Ends when no kube-apiserver is ready. A slow etcd does not count, because `enable` does not restart it.
const UNTIL_BOTH_ARE_DOWN: &str = r#"
ready() { kubectl --server=https://$1:6443 get --raw '/readyz?exclude=etcd&exclude=etcd-readiness' 2>&1; }
while output=$(ready cp1 || ready cp2); do sleep 3; done
echo "$output""#;

const QUICK_ROTATION: &str = "rotation: { refresh: 2s, activationDelay: 3s }";

const ALL_MEMBERS: &str = "--endpoints=https://cp1:2379,https://cp2:2379,https://cp3:2379";

/// Returns the ID of a member of etcd.
async fn member(node: &Machine, name: &str) -> lab::Result<String> {
    let members = etcdctl(node, "member list").await?;
    let line = members.lines().find(|line| line.contains(name));
    Ok(line.and_then(|line| line.split(',').next()).context("no such member")?.to_owned())
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn nodes_that_join_late_or_were_cut_off_read_all_secrets() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let (one, two) = (site.boot(1).await?, site.boot(2).await?);
        one.init().await?;
        site.grant(&one).await?;
        site.deliver_cluster_directory(&two)?;
        one.run(SECRET).await?;
        two.join(&one).await?;
        tokio::try_join!(install(&one), install(&two))?;
        one.run(&format!("echo '{QUICK_ROTATION}' >>/etc/vault-kms-proxy/vault-plugin.yaml")).await?;
        // No client writes meanwhile, so the command need not wait a minute for writes in flight.
        let command = format!("{} --request-timeout=1s", encrypt()?);
        // On the second node, the command is killed while kube-apiserver restarts.
        let killed = format!(
            "{command} &>log &\nuntil grep 'kubelet is restarting' log; do kill -0 $!; sleep 1; done\nkill $!\n{command}"
        );
        let outputs = tokio::select! {
            outputs = async { tokio::try_join!(one.run(&command), two.run(&killed)) } => outputs?,
            output = one.run(UNTIL_BOTH_ARE_DOWN) => panic!("both kube-apiservers were down: {output:?}"),
        };
        assert!(!outputs.0.contains("Action required") && !outputs.1.contains("Action required"));

        // Without the daemon and the file, kubeadm waits for five minutes. kube-apiserver says why at once.
        let three = site.boot(3).await?;
        let log = "cat /var/log/containers/kube-apiserver-*.log";
        let reason = "open /etc/kubernetes/encryption/config.yaml: no such file or directory";
        assert!(NODES.contains(reason));
        let reason = format!("{log} | grep '{reason}'");
        // kubeadm adds the node to etcd meanwhile. The last column says whether it is still a learner.
        let voter = format!("{ETCDCTL} member list | grep 'started, cp3, .*, false'");
        let stuck = async { tokio::try_join!(wait_for(&three, &reason), wait_for(&one, &voter)) };
        tokio::select! {
            joined = three.join(&one) => panic!("{joined:?}"),
            found = stuck => found?,
        };
        three.run("pkill kubeadm || true; kubeadm reset --force").await?;
        etcdctl(&one, &format!("member remove {}", member(&one, "cp3").await?)).await?;
        join(&three, &one).await?;

        // The node that is cut off leads etcd, so the others must elect a new leader.
        let id = member(&one, "cp2").await?;
        etcdctl(&one, &format!("{ALL_MEMBERS} move-leader {id}")).await?;
        two.set_disconnected(true).await?;
        site.vault.admin().write("kms/keys/prod-1/rotate", serde_json::json!({})).await?;
        wait_for(&one, &format!("{ETCDCTL} endpoint health")).await?;
        one.run("kubectl create secret generic meanwhile").await?;
        // kube-apiserver learns of the new version within a minute.
        let write = "kubectl annotate --overwrite secret meanwhile at=$SECONDS";
        let read = format!("{ETCDCTL} get /registry/secrets/default/meanwhile | strings");
        wait_for(&one, &format!("{write} && {read} | grep prod-1:v2:")).await?;
        two.set_disconnected(false).await?;
        wait_for(&two, "kubectl --server=https://cp2:6443 get secret before meanwhile").await
    })
    .await
}
