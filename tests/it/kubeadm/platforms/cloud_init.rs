//! `config/examples/kubeadm`, with real cloud-init and the commands of its page.

use lab::{Machine, Site};

use super::cluster::{ControlPlane, example_for_site, replace_block};
use super::{ENCRYPTION, SecretsOnDisk};
use crate::DAEMON;
use crate::kubeadm::{MANIFEST, SECRET, block, etcdctl};
pub(crate) use crate::support::manual::CLOUD_INIT as PAGE;

/// Makes the hourly timer fire continuously.
const FAST_TIMER: &str = r"mkdir -p /run/systemd/system/vault-kms-proxy-reencrypt.timer.d && cd $_
printf '[Timer]\nOnActiveSec=1s\nOnUnitInactiveSec=15s\nRandomizedDelaySec=0\nAccuracySec=1s\n' >fast.conf
systemctl daemon-reload
systemctl restart vault-kms-proxy-reencrypt.timer";

/// Waits for up to ten minutes: the new key version has an activation delay, and a removed kube-apiserver counts as
/// running for three minutes.
const UNTIL_THE_TIMER_IS_DONE: &str = "trap 'journalctl -o cat -u vault-kms-proxy-reencrypt' EXIT
for _ in {1..300}; do
    journalctl -u vault-kms-proxy-reencrypt | grep 'Done. Encrypted with key prod-1:v2:' && exit
    sleep 2
done
exit 1";

/// Prepares Vault, and returns the user data of the first node.
pub(crate) async fn first_user_data(site: &Site) -> lab::Result<String> {
    site.administer(&block(PAGE, "## Prepare Vault", "./vault.sh")?).await?;
    site.write("init.yaml", &example_for_site(site, "kubeadm/init.yaml").await?)?;
    site.administer(&block(PAGE, "## Create a new cluster", "(")?).await?;
    site.administer("cat user-data").await
}

/// Returns the user data of a node that joins the cluster of `member` with this EncryptionConfiguration.
pub(crate) async fn join_user_data(
    site: &Site,
    member: &Machine,
    encryption: &str,
) -> lab::Result<String> {
    let template = example_for_site(site, "kubeadm/join.yaml").await?;
    site.write("join.yaml", &replace_block(&template, ENCRYPTION, encryption)?)?;
    member.run(&block(PAGE, "## Add a node", "key=")?).await?;
    site.fetch(member, "root/join-command", "join-command")?;
    site.administer(&block(PAGE, "## Add a node", "(")?).await?;
    site.administer("cat user-data").await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn no_unencrypted_secret_reaches_any_etcd_member() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut cluster = ControlPlane::new(&site, 1).await?;
        cluster.add_node(&first_user_data(&site).await?).await?;
        let access =
            cluster.oldest().run("stat -c '%a %U:%G' /etc/vault-kms-proxy/secret-id").await?;
        assert_eq!(access, "640 root:vault-kms-proxy\n");
        cluster.assert_never_unencrypted().await?;

        let user_data = join_user_data(&site, cluster.oldest(), ENCRYPTION).await?;
        cluster.add_node(&user_data).await?;
        cluster.assert_never_unencrypted().await?;

        cluster.replace_oldest_node(&user_data).await?;
        cluster.assert_never_unencrypted().await?;
        cluster.stop_clients().await?;

        let node = cluster.oldest();
        site.administer("vault write -f kms/keys/prod-1/rotate").await?;
        node.run(FAST_TIMER).await?;
        node.run(UNTIL_THE_TIMER_IS_DONE).await?;
        let key_ids = "get --prefix /registry/secrets/ | grep -ao 'prod-1:v[0-9]*:' | sort -u";
        assert_eq!(etcdctl(node, key_ids).await?, "prod-1:v2:\n");
        cluster.assert_never_unencrypted().await?;

        // An upgrade generates the manifest that the node already has.
        let manifest = std::fs::read_to_string(node.path(MANIFEST)?)?;
        let output =
            node.run("kubeadm upgrade node phase control-plane --etcd-upgrade=false").await?;
        assert!(
            output.contains("Current and new manifests of kube-apiserver are equal"),
            "{output}"
        );
        assert_eq!(std::fs::read_to_string(node.path(MANIFEST)?)?, manifest);
        Ok(())
    })
    .await
}

/// The control for every test that searches etcd's files.
#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn the_search_finds_the_secrets_of_an_unencrypted_cluster() -> lab::Result {
    lab::with_machines(async || {
        let node = Machine::boot(1).await?;
        node.init().await?;
        let after_init = SecretsOnDisk::find(&node).await?;
        assert!(after_init.unencrypted > 0 && after_init.encrypted == 0, "{after_init:?}");
        node.run(SECRET).await?;
        assert!(SecretsOnDisk::find(&node).await?.unencrypted > after_init.unencrypted);
        Ok(())
    })
    .await
}
