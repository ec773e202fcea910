//! Another tool or a restore undoes part of what `enable` did. The timer reports it, and `enable` repairs it.

use lab::{Machine, Site};

use crate::DAEMON;
use crate::kubeadm::{
    MANIFEST, READY, SECRET, TIMER, etcdctl, install, join, snapshot_contains, wait_for,
    wait_for_status,
};

/// No test has slow writes.
const REPAIR: &str = "vault-kms-proxy enable --apply --request-timeout=1s";

const FILE: &str = "cat /etc/kubernetes/encryption/config.yaml";

const KUBEADM: &str = "kubectl -n kube-system get configmap kubeadm-config -o yaml";

/// Addresses the node's own kube-apiserver.
const KUBECTL: &str = "kubectl --server=https://$(hostname):6443";

/// Does what the upgrade of another installer does, and writes a Secret, which is stored unencrypted.
async fn lose_flags(node: &Machine, secret: &str) -> lab::Result {
    node.run(&format!("cp original.yaml {MANIFEST}")).await?;
    wait_for(
        node,
        &format!("({KUBECTL} get secret before 2>&1 || true) | grep 'identity transformer'"),
    )
    .await?;
    node.run(&format!(
        "{KUBECTL} create secret generic {secret}-$(hostname) --from-literal=a=hunter2"
    ))
    .await
    .map(drop)
}

async fn lose_and_repair_flags(one: &Machine, two: &Machine, secret: &str) -> lab::Result {
    let file = one.run(FILE).await?;
    tokio::try_join!(lose_flags(one, secret), lose_flags(two, secret))?;
    for node in [one, two] {
        assert_ne!(node.exit_code(TIMER).await?.0, 0);
        wait_for_status(node, "has lost the encryption flags").await?;
        assert!(
            node.run("vault-kms-proxy enable --print")
                .await?
                .contains("--encryption-provider-config=")
        );
        let (code, refusal) = node.exit_code("apt purge -y vault-kms-proxy").await?;
        assert!(code != 0 && refusal.contains("kube-apiserver needs this package"), "{refusal}");
    }

    let outputs = tokio::try_join!(one.run(REPAIR), two.run(REPAIR))?;
    let waited = |output: &str| output.contains("is restarting its kube-apiserver first");
    assert!(waited(&outputs.0) || waited(&outputs.1), "both restarted at once");
    for node in [one, two] {
        node.run(&format!("{KUBECTL} get secret before {secret}-cp1 {secret}-cp2")).await?;
        assert_eq!(node.run(FILE).await?, file);
        wait_for_status(node, "All keys work").await?;
    }
    assert!(!etcdctl(one, "get --prefix /registry/secrets/ | strings").await?.contains("hunter2"));
    Ok(())
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn two_nodes_that_lose_their_flags_are_repaired() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let one = site.boot(1).await?;
        one.init().await?;
        site.grant(&one).await?;
        install(&one).await?;
        one.run(SECRET).await?;
        one.run(&format!("cp {MANIFEST} original.yaml")).await?;
        one.run(REPAIR).await?;
        let two = site.boot(2).await?;
        join(&two, &one).await?;
        two.copy(&one.path("root/original.yaml")?, "root/original.yaml")?;
        two.run("sed -i s/10.9.0.11/10.9.0.12/ original.yaml").await?;

        lose_and_repair_flags(&one, &two, "with-identity").await?;

        let remove_identity = format!("{REPAIR} --remove-identity");
        let (output, _) = tokio::try_join!(one.run(&remove_identity), two.run(&remove_identity))?;
        assert!(
            output.contains("restore an etcd snapshot")
                && !one.run(FILE).await?.contains("identity")
        );
        lose_and_repair_flags(&one, &two, "without-identity").await?;

        // A node that was reset can rejoin while its daemon keeps running, and can drop the package.
        let reset = "kubeadm reset --force";
        two.run(reset).await?;
        one.run("kubectl delete node cp2").await?;
        join(&two, &one).await?;
        wait_for_status(&two, "All keys work").await?;
        two.run(&format!("{reset} && apt purge -y vault-kms-proxy")).await.map(drop)
    })
    .await
}

/// Moves etcd's address and certificates away from kubeadm's defaults, as an external etcd would have them.
async fn relocate_etcd(node: &Machine) -> lab::Result {
    node.run(&format!(
        "cd /etc/kubernetes/pki && mkdir external
         cp etcd/ca.crt apiserver-etcd-client.* external && cp -a etcd etcd-of-another-machine
         sed -i 's|path: /etc/kubernetes/pki/etcd$|&-of-another-machine|; s|https://127.0.0.1:2379,||' \
             ../manifests/etcd.yaml
         sed -i -E 's|(--etcd-[a-z]*file=/etc/kubernetes/pki/)(etcd/)?|\\1external/|; s|127.0.0.1:2379|cp1:2379|' {MANIFEST}
         mv etcd etcd.moved"
    ))
    .await?;
    wait_for(node, "pgrep -x etcd -a | grep 'listen-client-urls=https://10.9'").await?;
    wait_for(node, "pgrep -f 'kube-apiserver .*--etcd-servers=https://cp[1]'").await?;
    wait_for(node, READY).await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn a_restored_or_external_etcd_is_handled() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let node = site.boot(1).await?;
        node.init().await?;
        site.grant(&node).await?;
        install(&node).await?;
        node.run(SECRET).await?;
        // A snapshot of the disk, because the machines have no etcdutl with which to restore one of etcdctl.
        node.run("pkill -STOP -x etcd && cp -a /var/lib/etcd before-encryption && pkill -CONT -x etcd").await?;
        assert!(snapshot_contains(&node, "hunter2").await?);
        assert!(node.run(REPAIR).await?.contains("New etcd snapshots contain no old values"));
        assert!(!snapshot_contains(&node, "hunter2").await?);

        node.run(
            "mv /etc/kubernetes/manifests/{etcd,kube-apiserver}.yaml .",
        )
        .await?;
        wait_for(&node, "! pgrep -x etcd && ! pgrep -x kube-apiserver").await?;
        node.run(
            "rm -r /var/lib/etcd && mv before-encryption /var/lib/etcd
             mv {etcd,kube-apiserver}.yaml /etc/kubernetes/manifests",
        )
        .await?;
        wait_for(&node, READY).await?;
        assert!(!node.run(KUBEADM).await?.contains("encryption-provider-config"));
        assert_ne!(node.exit_code(TIMER).await?.0, 0);
        wait_for_status(&node, "kubeadm-config lacks the encryption flags").await?;
        assert!(!etcdctl(&node, "get --prefix /registry/secrets/ | strings").await?.contains("hunter2"));
        node.run(REPAIR).await?;
        assert!(node.run(KUBEADM).await?.contains("encryption-provider-config"));
        wait_for_status(&node, "All keys work").await?;

        relocate_etcd(&node).await?;
        node.run(REPAIR).await?;
        node.run(TIMER).await?;
        node.run("journalctl -u vault-kms-proxy-reencrypt | grep 'Done. Encrypted with'").await?;

        // The timer's sandbox does not let it write under /etc.
        node.run(
            "mkdir -p /run/systemd/system/vault-kms-proxy-reencrypt.service.d && cd $_
             printf '[Service]\\nExecStart=\\nExecStart=touch /etc/kubernetes/encryption/x\\n' >probe.conf
             systemctl daemon-reload",
        )
        .await?;
        assert_ne!(node.exit_code(TIMER).await?.0, 0);
        wait_for(&node, "journalctl -u vault-kms-proxy-reencrypt | grep 'Read-only file system'").await
    })
    .await
}
