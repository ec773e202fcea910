//! Tests on real control plane nodes that kubeadm sets up, and the steps that these tests share.
//!
//! Two cores can run at most three machines, so [`three_nodes`] must run alone. `.ci/run` runs
//! [`documentation`] and [`state_key`], two tests at a time. The other tests that need a machine
//! belong to the long scenarios of `.ci/run full`.

use lab::Machine;

use crate::support::block;
use crate::support::manual::{NODES, QUICKSTART, README, UNINSTALL};

mod documentation;
mod failed_restart;
mod long;
mod platforms;
mod state_key;
mod three_nodes;

const ETCDCTL: &str = "cd /etc/kubernetes/pki/etcd && /proc/$(pgrep -x etcd)/root/bin/etcdctl \
                                  --cacert=ca.crt --cert=server.crt --key=server.key --command-timeout=30s";

const READY: &str = "kubectl --server=https://$(hostname):6443 get --raw /readyz";

const MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";

/// Runs the timer's service from the beginning. `systemctl start` would join a run that the real
/// timer has already begun, and report a result that predates the test's last change.
const TIMER: &str = "systemctl restart vault-kms-proxy-reencrypt.service";

const SECRET: &str = "kubectl create secret generic before --from-literal=password=hunter2";

/// Checks that the README's short form of the quickstart has the commands and the output that
/// [`documentation`] takes from the full page.
#[test]
fn the_readme_has_the_commands_of_the_quickstart() -> lab::Result {
    let steps = [
        block(QUICKSTART, "## 1. Prepare Vault", "./vault.sh")?,
        block(QUICKSTART, "## 2. Install the daemon", "apt install")?,
        block(QUICKSTART, "## 4. Enable encryption", "vault-kms-proxy enable --apply")?,
    ];
    let commands = |text: &str| -> Vec<String> {
        let without_comments = text.lines().filter_map(|line| line.split('#').next());
        without_comments.map(str::trim).filter(|line| !line.is_empty()).map(String::from).collect()
    };
    assert_eq!(commands(&block(README, "## Install", "# As")?), commands(&steps.join("\n")));
    Ok(())
}

/// Installs the package and its configuration, as the quickstart describes.
async fn install(node: &Machine) -> lab::Result {
    node.run(&block(QUICKSTART, "## 2. Install the daemon", "apt install")?).await.map(drop)
}

/// Waits until the output of `vault-kms-proxy status` contains `phrase`, wherever its lines are wrapped.
async fn wait_for_status(node: &Machine, phrase: &str) -> lab::Result {
    let status = "(vault-kms-proxy status || true) | tr -s ' \\n' ' '";
    wait_for(node, &format!("status=$( {status}); echo \"$status\"; [[ $status == *'{phrase}'* ]]"))
        .await
}

/// The command with which the quickstart enables encryption. It does not end with a newline, so
/// that tests can append to it.
fn encrypt() -> lab::Result<String> {
    let command = block(QUICKSTART, "## 4. Enable encryption", "vault-kms-proxy enable --apply")?;
    Ok(command.trim_end().to_owned())
}

/// Gives a node the package, and the files that it needs from `first`.
async fn prepare_join(node: &Machine, first: &Machine) -> lab::Result {
    node.run("install -d -m 0700 prod-1").await?;
    for name in ["vault-plugin.yaml", "ca.pem", "secret-id"] {
        let file = first.path(&format!("etc/vault-kms-proxy/{name}"))?;
        node.copy(&file, &format!("root/prod-1/{name}"))?;
    }
    node.copy(&first.path("etc/kubernetes/encryption/config.yaml")?, "root/config.yaml")?;
    node.run(&block(NODES, "## Add a node", "apt install")?).await.map(drop)
}

/// Prepares a node that has no kube-apiserver, and lets it join.
async fn join(node: &Machine, first: &Machine) -> lab::Result {
    prepare_join(node, first).await?;
    node.run(&block(NODES, "## Add a node", "install")?).await?;
    node.join(first).await?;
    wait_for(node, "kubectl --server=https://$(hostname):6443 get secret before").await
}

/// Repeats a command until it succeeds, for three minutes: kubelet needs up to 75 seconds to replace a
/// kube-apiserver.
async fn wait_for(node: &Machine, command: &str) -> lab::Result {
    let again = format!(
        "for _ in {{1..180}}; do output=$({command}) && exit; sleep 1; done; echo \"$output\"; exit 1"
    );
    node.run(&again).await.map(drop)
}

/// Kills kube-apiserver, and waits until its replacement is ready and reads the Secret `before`.
async fn kill_apiserver(node: &Machine) -> lab::Result {
    node.run("pid=$(pgrep -x kube-apiserver); kill -KILL $pid; tail --pid=$pid --follow /dev/null")
        .await?;
    wait_for(node, READY).await?;
    node.run("kubectl --server=https://$(hostname):6443 get secret before").await.map(drop)
}

/// Runs a command of etcdctl.
async fn etcdctl(node: &Machine, command: &str) -> lab::Result<String> {
    node.run(&format!("{ETCDCTL} {command}")).await
}

/// Whether a new snapshot of the node's etcd member contains `text`.
async fn snapshot_contains(node: &Machine, text: &str) -> lab::Result<bool> {
    etcdctl(node, "snapshot save /root/new-snapshot.db").await?;
    let (code, output) = node.exit_code(&format!("grep --count {text} new-snapshot.db")).await?;
    assert!(code < 2, "{output}");
    Ok(code == 0)
}
