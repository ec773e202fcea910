//! Unusual manifests and EncryptionConfigurations. Unit tests cover each variation of the syntax.

use lab::Testbed;
use tokio::process::Command;

use super::keys::lose_the_key;
use super::{OBJECTS, all, run};
use crate::DAEMON;

/// Returns a command that runs `inner` on a node with this kube-apiserver manifest.
pub(in crate::apiserver) fn with_manifest(inner: Command, manifest: &str) -> Command {
    let script = r#"mount -t tmpfs tmpfs /etc && mkdir -p /etc/kubernetes/manifests &&
        echo "$0" >/etc/kubernetes/manifests/kube-apiserver.yaml && exec "$@""#;
    let inner = inner.into_std();
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script, manifest]);
    command.arg(inner.get_program()).args(inner.get_args());
    command.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn an_invalid_manifest_is_not_replaced_with_defaults() -> lab::Result {
    lab::with_kubernetes(async || {
        for arguments in ["scan --etcd-prefix=/registry", "enable --print"] {
            let mut command = Command::new(DAEMON);
            command.args(arguments.split(' '));
            let (code, text) = run(&mut with_manifest(command, "spec: [")).await?;
            assert!(code == 1 && text.contains("kube-apiserver.yaml: the file is not"), "{text}");
        }
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_manifest_with_unknown_flags_does_not_stop_the_rescue() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, &all("V2, V1, PLAIN")).await?;
        bed.create(OBJECTS).await?;
        let before = bed.read(OBJECTS).await?;
        let manifest = format!(
            "spec: {{volumes: [{{name: file, hostPath: {{path: {}}}}}], containers: [{{\
             command: [kube-apiserver, --encryption-provider-config=/a, --etcd-servers={}, $(A)], \
             volumeMounts: [{{name: file, mountPath: /a}}]}}]}}",
            bed.kubernetes.encryption_file(0).display(),
            bed.etcd.endpoint()
        );
        lose_the_key(&bed).await?;

        // Hide the process, so that only the manifest shows where the file and etcd are.
        let inner = bed.command("reencrypt").into_std();
        let mut command = Command::new("unshare");
        command.args(["--pid", "--fork", "--mount-proc"]);
        command.arg(inner.get_program()).args(inner.get_args()).arg("--request-timeout=1s");
        command.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.env_remove("ETCDCTL_ENDPOINTS");
        let (code, text) = run(&mut with_manifest(command, &manifest)).await?;
        assert!(code == 1 && text.contains("list all flags directly"), "{text}");
        assert_eq!(bed.read(OBJECTS).await?, before);
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn enable_works_with_a_utf16_file_and_a_start_script() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, &all("AES, PLAIN")).await?;
        bed.create(OBJECTS).await?;
        let path = bed.kubernetes.encryption_file(0);
        let content = format!("\u{feff}{}\n---\n", std::fs::read_to_string(&path)?);
        let original: Vec<_> = content.encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(&path, &original)?;
        let flags = "apiServer: {extraArgs: {encryption-provider-config: /a}}\n---\n";
        let config_map = serde_json::json!({
            "metadata": { "name": "kubeadm-config" },
            "data": { "ClusterConfiguration": flags },
        });
        let config_maps = "/api/v1/namespaces/kube-system/configmaps";
        bed.kubernetes.call(0, "POST", config_maps, &config_map).await?;

        // Only the process shows where etcd is.
        let manifest = "spec: {containers: [{name: kube-apiserver, command: [/start.sh]}]}\n---";
        let mut command = bed.command("enable");
        command.args(["--apply", "--no-flags", "--request-timeout=1s", "--file"]).arg(&path);
        command.env_remove("ETCDCTL_ENDPOINTS");
        let (code, text) = run(&mut with_manifest(command, manifest)).await?;
        assert_eq!((code, bed.outdated().await?), (0, Vec::new()), "{text}");
        let backup = text.lines().find_map(|line| line.split_once("any static keys, as "));
        assert!(std::fs::read(backup.expect("the copy is reported").1)? == original);
        Ok(())
    })
    .await
}
