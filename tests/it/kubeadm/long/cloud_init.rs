//! `config/examples/kubeadm` in an existing cluster, and while Vault or the daemon is down.

use std::time::Duration;

use lab::{Context, Machine, Site, eventually};

use crate::DAEMON;
use crate::kubeadm::platforms::cloud_init::{PAGE, first_user_data, join_user_data};
use crate::kubeadm::platforms::cluster::ControlPlane;
use crate::kubeadm::platforms::{
    DECLARED_CLUSTERS, ENCRYPTION, ENCRYPTION_READ, ENCRYPTION_WRITE, SecretsOnDisk, substitute,
};
use crate::kubeadm::{SECRET, block, etcdctl, wait_for};
use crate::support::manual::{KUBEADM as KUBEADM_PAGE, TROUBLESHOOTING};
use crate::support::troubleshooting::{KUBEADM_FAILS, WRITES_FAIL, quotes};

const KUBEADM: &str = include_str!("../../../../config/kubernetes/kubeadm.yaml");

/// Twice the time for which kube-apiserver keeps writing without its KMS plugin.
const DEK_EXPIRY_TIMEOUT: Duration = Duration::from_secs(360);

const UNENCRYPTED_FIRST_NODE: &str = "#cloud-config
runcmd:
  - kubeadm init --control-plane-endpoint kubernetes.example:6443 --kubernetes-version $(/usr/bin/kubeadm version -o short)
";

/// Makes the 10,000 writes after which a new etcd member no longer receives the whole log.
const AGE_ETCD: &str = r#"cd /etc/kubernetes/pki/etcd
curl --silent --show-error --fail --fail-early --noproxy '*' --parallel --parallel-max 8 \
    --cacert ca.crt --cert server.crt --key server.key --data '{"key": "YQ=="}' \
    'https://127.0.0.1:2379/v3/kv/put?n=[1-10000]' >/dev/null"#;

/// Stores kube-apiserver's flags and volumes in kubeadm's ConfigMap, as the page describes.
async fn store_flags(node: &Machine) -> lab::Result {
    let heading = "## Encrypt an existing cluster";
    node.run(&block(PAGE, heading, "kubectl")?).await?;
    let file = node.path("root/kubeadm.yaml")?;
    let api_server = &KUBEADM[KUBEADM.find("apiServer:").unwrap_or_default()..];
    std::fs::write(
        &file,
        substitute(&std::fs::read_to_string(&file)?, "apiServer: {}\n", api_server)?,
    )?;
    node.run(&block(PAGE, heading, "kubeadm")?).await.map(drop)
}

/// Defragments etcd as the page describes, and checks that this clears only the database file.
async fn defragment(node: &Machine) -> lab::Result {
    // kube-apiserver would compact within ten minutes.
    let revision = "kubectl create configmap marker -o jsonpath={.metadata.resourceVersion}";
    etcdctl(node, &format!("compact --physical $({revision})")).await?;
    node.run(&block(KUBEADM_PAGE, "### Defragment etcd", "kubectl")?).await?;

    let database = SecretsOnDisk::find_in(node, "/var/lib/etcd/member/snap/db").await?;
    let all_files = SecretsOnDisk::find(node).await?;
    assert!(database.unencrypted == 0 && all_files.unencrypted > 0, "{database:?} {all_files:?}");
    node.run("grep --recursive --quiet hunter2 /var/lib/etcd/member/wal").await.map(drop)
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn replacing_nodes_encrypts_an_existing_cluster() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut cluster = ControlPlane::new(&site, 1).await?;
        cluster.add_node(UNENCRYPTED_FIRST_NODE).await?;
        site.prepare_vault().await?;
        store_flags(cluster.oldest()).await?;

        for encryption in [ENCRYPTION_READ, ENCRYPTION_WRITE] {
            let user_data = join_user_data(&site, cluster.oldest(), encryption).await?;
            cluster.replace_oldest_node(&user_data).await?;
        }
        cluster.encrypt_existing_secrets().await?;

        // The last rollout also clears the write-ahead log.
        defragment(cluster.oldest()).await?;
        cluster.oldest().run(AGE_ETCD).await?;
        let user_data = join_user_data(&site, cluster.oldest(), ENCRYPTION).await?;
        cluster.replace_oldest_node(&user_data).await?;
        cluster.assert_never_unencrypted().await?;
        assert_eq!(
            cluster.oldest().exit_code("grep --recursive hunter2 /var/lib/etcd").await?.0,
            1
        );
        cluster.stop_clients().await
    })
    .await
}

/// Removes the etcd member of the node `name`, as the page describes. Fails if it is only a learner.
async fn remove_voting_member(node: &Machine, name: &str) -> lab::Result {
    let heading = "## Remove an etcd member";
    let list = block(DECLARED_CLUSTERS, heading, "etcdctl()")?;
    let members = node.run(&list).await?;
    // The last column shows whether a member is a learner.
    let member = members.lines().find(|member| member.contains(name) && member.ends_with("false"));
    let (id, _) = member.and_then(|member| member.split_once(',')).context(&members)?;
    let remove =
        substitute(&block(DECLARED_CLUSTERS, heading, "etcdctl member remove")?, "ID", id)?;
    node.run(&format!("{list}\n{remove}")).await.map(drop)
}

/// Asserts that a section of the troubleshooting guide quotes one error from each output, in this order.
fn assert_quoted(section: &str, outputs: &[&str]) -> lab::Result {
    let mut quotes = quotes()?;
    quotes.retain(|quote| quote.section == section);
    assert_eq!(quotes.len(), outputs.len(), "{quotes:#?}");
    for (quote, output) in quotes.iter().zip(outputs) {
        assert!(quote.is_in(output), "the output lacks {quote:?}:\n{output}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn no_node_can_be_created_while_vault_is_down() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut cluster = ControlPlane::new(&site, 1).await?;
        let user_data = first_user_data(&site).await?;
        site.set_vault_unreachable(true).await?;
        let mut failed = site.boot_with_cloud_init(1, &user_data).await?;
        let (init_code, init_output) = failed.wait_for_cloud_init().await?;
        failed.power_cut().await?;

        site.set_vault_unreachable(false).await?;
        cluster.add_node(&user_data).await?;
        let user_data = join_user_data(&site, cluster.oldest(), ENCRYPTION).await?;
        site.set_vault_unreachable(true).await?;
        let mut stopped = site.boot_with_cloud_init(3, &user_data).await?;
        assert_ne!(stopped.wait_for_cloud_init().await?.0, 0);
        assert_eq!(etcdctl(cluster.oldest(), "member list").await?.lines().count(), 1);
        stopped.power_cut().await?;

        let without_check = substitute(&user_data, "until vault-kms-proxy status", "until true")?;
        let mut stuck = site.boot_with_cloud_init(2, &without_check).await?;
        let (join_code, join_output) = stuck.wait_for_cloud_init().await?;
        remove_voting_member(cluster.oldest(), "cp2").await?;
        stuck.power_cut().await?;

        // etcd has kept its quorum, and outage protection lets the existing node encrypt.
        cluster.oldest().run(SECRET).await?;
        cluster.assert_never_unencrypted().await?;
        cluster.stop_clients().await?;

        assert!(init_code != 0 && join_code != 0);
        assert_quoted(KUBEADM_FAILS, &[&init_output, &join_output])
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn only_writes_fail_while_the_daemon_is_down() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut cluster = ControlPlane::new(&site, 1).await?;
        cluster.add_node(&first_user_data(&site).await?).await?;
        let node = cluster.oldest();
        node.run("systemctl stop vault-kms-proxy.socket vault-kms-proxy.service").await?;
        eventually("the client's writes fail", DEK_EXPIRY_TIMEOUT, || async {
            let requests = std::fs::read_to_string(node.path("root/requests")?)?;
            Ok(requests.contains("CREATE 500").then_some(()))
        })
        .await?;
        let (_, output) = node.exit_code(SECRET).await?;
        assert_quoted(WRITES_FAIL, &[&output])?;

        node.run(&block(TROUBLESHOOTING, "### Start the daemon", "systemctl")?).await?;
        wait_for(node, SECRET).await?;
        cluster.stop_clients().await
    })
    .await
}
