//! The other ways to re-encrypt all Secrets, with which `reencrypt` is compared.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use lab::{Context as _, Result, fail, install};
use tokio::process::Command;

use crate::cluster::{Cluster, object_path};
use crate::timing;

/// Returns the path of the kubectl that the `lab` crate installs along with kubeadm.
pub(crate) fn find_kubectl() -> Result<PathBuf> {
    let root = install::kubeadm()
        .context("kubectl is missing; run `cargo run --bin lab -- install kubeadm`")?;
    Ok(root.join("usr/bin/kubectl"))
}

/// Runs `kubectl get secrets --all-namespaces -o json | kubectl replace -f -`, which is how the
/// Kubernetes documentation re-encrypts Secrets.
pub(crate) async fn replace_secrets(cluster: &Cluster, kubectl: &Path) -> Result {
    // kubectl writes its discovery cache to the home directory.
    let home = tempfile::tempdir()?;
    let kubectl_command = |arguments: &[&str]| {
        let mut command = Command::new(kubectl);
        command.args(arguments).env_clear().kill_on_drop(true);
        command.env("HOME", home.path());
        command.env("KUBECONFIG", cluster.testbed.kubernetes.kubeconfig());
        command
    };
    let mut get = kubectl_command(&["get", "secrets", "--all-namespaces", "-o", "json"])
        .stdout(Stdio::piped())
        .spawn()?;
    let secrets: Stdio = get.stdout.take().context("kubectl get has no output pipe")?.try_into()?;
    let mut replace = kubectl_command(&["replace", "-f", "-"]);
    replace.stdin(secrets);
    timing::run(replace).await?;

    // `kubectl replace` has read to the end of its input, so `kubectl get` has finished.
    let status = get.wait().await?;
    if !status.success() {
        fail!("kubectl get failed with {status}");
    }
    Ok(())
}

/// Sends an empty patch for every Secret. It neither lists nor verifies them, so no tool with this
/// `concurrency` can be faster.
pub(crate) async fn patch_secrets(cluster: &Cluster, concurrency: usize) -> Result {
    let requests = stream::iter(0..cluster.secrets).map(async |number| {
        cluster.testbed.kubernetes.send_empty_patch(0, &object_path("secrets", number)).await
    });
    requests.buffer_unordered(concurrency).try_collect().await
}
