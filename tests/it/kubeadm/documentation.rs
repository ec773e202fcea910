//! Follows the documentation on real kubeadm control plane nodes. Each command is extracted from
//! the page that shows it.

use lab::{Machine, Site, WAIT_TIMEOUT};

use super::state_key::{self, SURVIVES_REBOOT, SURVIVES_RESTART};
use super::{
    QUICKSTART, READY, SECRET, TIMER, UNINSTALL, block, encrypt, etcdctl, install, join,
    kill_apiserver, snapshot_contains, wait_for, wait_for_status,
};
use crate::DAEMON;
use crate::support::GrpcCallers;

/// Prints the mode, owner and content hash of kubeadm's certificates and keys.
const PKI: &str =
    "find /etc/kubernetes/pki -printf '%p %m %U %G\\n' -type f -exec sha256sum {} ';' | sort";

/// Prints whether the daemon's user can read each of kubeadm's private keys.
const KEY_ACCESS: &str = "for key in $(find /etc/kubernetes/pki -name '*.key'); do
    runuser -u vault-kms-proxy -- sh -c \"test -r $key && echo readable $key || echo denied $key\"
done";

const UNITS: &str =
    "! systemd-analyze verify /lib/systemd/system/vault-kms-proxy* 2>&1 | grep vault-kms-proxy
systemd-analyze security --threshold=15 vault-kms-proxy.service >/dev/null
mkdir -p /run/systemd/system/vault-kms-proxy.service.d
printf '[Service]\\nWatchdogSec=2s\\n' >/run/systemd/system/vault-kms-proxy.service.d/watchdog.conf
systemctl daemon-reload
systemctl restart vault-kms-proxy
ss --listening --tcp --numeric --processes | grep 127.0.0.1:9480 | grep systemd
systemctl kill --signal=STOP vault-kms-proxy";

const TIMER_IS_ON: &str = "systemctl is-active vault-kms-proxy-reencrypt.timer
systemctl is-enabled vault-kms-proxy-reencrypt.timer";

/// Prints what `enable` may change on a node.
const STATE: &str =
    "find /etc/kubernetes /etc/systemd/system -type f,l -printf '%p %m %g %T@\\n' | sort
kubectl -n kube-system get configmap kubeadm-config -o jsonpath={.metadata.resourceVersion}";

const KUBEADM: &str =
    "kubectl -n kube-system get configmap kubeadm-config -o jsonpath={.data.ClusterConfiguration}";

/// Fails if `kubeadm upgrade` would write another manifest, apart from the position of the
/// encryption flags: kubeadm 1.34 sorts additional flags among its own, and 1.36 appends them.
const SAME_AS_KUBEADM: &str = "mkdir next
kubectl -n kube-system get configmap kubeadm-config -o jsonpath={.data.ClusterConfiguration} >kubeadm.yaml
KUBEADM_INIT_DRYRUN_DIR=next kubeadm init phase control-plane apiserver --dry-run --config kubeadm.yaml >/dev/null
flags_last() {
    grep -v -e --encryption-provider-config $1
    grep -e --encryption-provider-config $1
}
flags_last $(find next -name kube-apiserver.yaml) >next/expected
flags_last /etc/kubernetes/manifests/kube-apiserver.yaml | diff next/expected -";

/// Fails if the binary or the script refers to a page that the package has not installed.
const REFERENCED_PAGES_ARE_INSTALLED: &str = "cd /usr/share/doc/vault-kms-proxy
grep -ahoE 'docs/[a-z0-9/-]+[.]md|config/[a-z0-9/-]+/README[.]md' /usr/bin/vault-kms-proxy config/vault.sh |
    sort -u | xargs ls";

/// Runs the first step of the quickstart, and gives the node the resulting configuration.
async fn prepare_vault(site: &Site, node: &Machine) -> lab::Result {
    site.administer(&block(QUICKSTART, "## 1. Prepare Vault", "./vault.sh")?).await?;
    site.deliver_cluster_directory(node)
}

/// Runs the last step of the quickstart, and compares the output with the page.
async fn verify(node: &Machine) -> lab::Result {
    let step = |phrase| block(QUICKSTART, "## 5. Verify", phrase);
    let output = node.run(&step("kubectl create")?).await?;
    assert_eq!(output.lines().last(), Some(step("k8s:enc:")?.trim_end()));
    node.run(&step("vault-kms-proxy scan")?).await?;
    node.run(&step("kubectl delete")?).await.map(drop)
}

/// Upgrades the package and restarts the daemon under load. systemd holds the socket meanwhile, so no call
/// fails. The deadline is generous, because `apt` competes with two control planes for the CPU. The module
/// `restart` tests kube-apiserver's deadline.
async fn upgrade(node: &Machine) -> lab::Result {
    let socket = node.path("run/vault-kms-proxy/kms.sock")?;
    let mut callers = GrpcCallers::start(&socket, WAIT_TIMEOUT).await?;
    let upgrade = "apt install --reinstall ./vault-kms-proxy_*.deb";
    for restart in
        [upgrade, "systemctl restart vault-kms-proxy", "systemctl restart vault-kms-proxy"]
    {
        node.run(restart).await?;
        callers.expect_no_failure().await?;
    }
    Ok(())
}

/// The values of all Secrets in etcd.
async fn stored(node: &Machine) -> lab::Result<String> {
    etcdctl(node, "get --prefix /registry/secrets/ | strings").await
}

/// Cuts the power of all nodes, and waits until their kube-apiservers are ready again.
async fn power_cut(mut nodes: [&mut Machine; 2]) -> lab::Result {
    for node in &mut nodes {
        node.power_cut().await?;
    }
    for node in &mut nodes {
        node.start().await?;
    }
    for node in nodes {
        wait_for(node, READY).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn the_documented_commands_enable_and_disable_encryption() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut one = site.boot(1).await?;
        one.add_tpm().await?;
        one.init().await?;
        let pki = one.run(PKI).await?;
        prepare_vault(&site, &one).await?;
        install(&one).await?;
        one.run(REFERENCED_PAGES_ARE_INSTALLED).await?;
        one.run(SECRET).await?;
        let backup = block(QUICKSTART, "## 3. Back up etcd", "kubectl")?;
        wait_for(&one, &backup).await?;

        let (plain, kubeadm) = (one.run(STATE).await?, one.run(KUBEADM).await?);
        let preview = block(QUICKSTART, "## 4. Enable encryption", "vault-kms-proxy enable")?;
        let (code, plan) = one.exit_code(&preview).await?;
        assert!(code == 3 && plan.contains("+    - --encryption-provider-config="), "{plan}");
        assert!(plan.contains("If an installer regenerates kubeadm's configuration"), "{plan}");
        assert_eq!(one.run(STATE).await?, plain);

        assert!(one.run(&encrypt()?).await?.contains("New etcd snapshots contain no old values"));
        assert!(!snapshot_contains(&one, "hunter2").await?);
        verify(&one).await?;
        assert!(stored(&one).await?.contains("k8s:enc:kms:v2:vault-v2:"));
        one.run(TIMER_IS_ON).await?;
        one.run("journalctl -t vault-kms-proxy | grep 'kube-apiserver.yaml: SHA-256'")
            .await?;
        one.run(SAME_AS_KUBEADM).await?;
        one.run(&preview).await?;
        let (code, refusal) = one.exit_code("apt purge -y vault-kms-proxy").await?;
        assert!(code != 0 && refusal.contains("kube-apiserver needs this package"), "{refusal}");

        // By default, outage protection survives a crash of the daemon.
        wait_for_status(&one, SURVIVES_RESTART).await?;
        site.set_vault_unreachable(true).await?;
        state_key::kill_daemon(&one).await?;
        kill_apiserver(&one).await?;
        site.set_vault_unreachable(false).await?;
        state_key::wait_until_no_alert(&one).await?;

        // The new node encrypts from its first write. On the first one, a second run changes nothing.
        let mut two = site.boot(2).await?;
        two.add_tpm().await?;
        join(&two, &one).await?;
        two.run("kubectl --server=https://cp2:6443 create secret generic joined --from-literal=a=hunter2").await?;
        assert!(!stored(&one).await?.contains("hunter2"));
        two.run(TIMER_IS_ON).await?;
        let (encrypted, command) = (one.run(STATE).await?, encrypt()?);
        tokio::try_join!(one.run(&command), two.run(TIMER))?;
        two.run("journalctl -u vault-kms-proxy-reencrypt | grep 'Done. Encrypted with'").await?;
        assert_eq!(one.run(STATE).await?, encrypted);
        let file = "cat /etc/kubernetes/encryption/config.yaml";
        assert_eq!(one.run(file).await?, two.run(file).await?);

        // Both nodes have a TPM, but only the first one uses it.
        one.run(&state_key::persist()?).await?;
        let credential = "sha256sum /etc/vault-kms-proxy/state-key.cred";
        let created = one.run(credential).await?;
        upgrade(&one).await?;
        assert_eq!(one.run(credential).await?, created, "an upgrade replaced the state key");
        wait_for_status(&one, SURVIVES_REBOOT).await?;
        wait_for_status(&two, SURVIVES_RESTART).await?;
        site.set_vault_unreachable(true).await?;
        one.power_cut().await?;
        state_key::power_cut_leaves_no_local_key(&mut two).await?;
        one.start().await?;
        wait_for(&one, READY).await?;
        one.run("kubectl get secret before").await?;
        upgrade(&one).await?;
        site.set_vault_unreachable(false).await?;
        wait_for(&two, READY).await?;
        state_key::wait_until_no_alert(&two).await?;

        assert_eq!(one.run(PKI).await?, pki);
        for node in [&one, &two] {
            let access = node.run(KEY_ACCESS).await?;
            assert!(access.contains("denied") && !access.contains("readable"), "{access}");
        }

        // Not a command of the documents: systemd accepts the units, and replaces a daemon that hangs.
        one.run(UNITS).await?;
        wait_for(&one, "systemctl show vault-kms-proxy | grep 'NRestarts=[1-9]'").await?;
        one.run("rm -r /run/systemd/system/vault-kms-proxy.service.d && systemctl daemon-reload")
            .await?;
        one.run("systemctl restart vault-kms-proxy").await?;
        wait_for(&one, "vault-kms-proxy check --online").await?;

        let back = block(UNINSTALL, "## Disable encryption", "vault-kms-proxy disable --apply")?;
        let outputs = tokio::try_join!(one.run(&back), two.run(&back))?;
        let phrase = "This kube-apiserver no longer needs the daemon";
        assert!(outputs.0.contains(phrase) && outputs.1.contains(phrase), "{outputs:?}");
        assert!(!stored(&one).await?.contains("k8s:enc:"));
        assert_eq!(one.run(KUBEADM).await?, kubeadm);
        for node in [&one, &two] {
            node.run("apt purge -y vault-kms-proxy").await?;
        }
        power_cut([&mut one, &mut two]).await
    })
    .await
}
