//! `config/decrypt.py` decrypts what a real kube-apiserver wrote, while the daemon is stopped.

use std::process::{Output, Stdio};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use lab::{Cluster, Context as _, Daemon, Etcd, Kubernetes, WAIT_TIMEOUT, encryption_config};
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::DAEMON;

const MARKER: &str = "the content of this object";

/// Runs the script with the input that `etcdctl get --write-out=json` prints. `command` is
/// Python, with the environment that connects it to Vault.
pub(super) async fn decrypt(
    mut command: Command,
    etcd_key: &str,
    value: &[u8],
) -> lab::Result<Output> {
    let entry = json!({
        "key": BASE64_STANDARD.encode(etcd_key),
        "value": BASE64_STANDARD.encode(value),
    });
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/config/decrypt.py"));
    command.args(["--mount", "transit"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let input = json!({ "kvs": [entry] }).to_string();
    child.stdin.take().context("no input")?.write_all(input.as_bytes()).await?;
    Ok(child.wait_with_output().await?)
}

/// Writes a Secret with KMS v2 and a ConfigMap with KMS v1, and decrypts both.
async fn check(outage_protection: bool) -> lab::Result {
    let vault = Cluster::builder().nodes(1).start().await?;
    vault.create_keys(&["prod-1"]).await?;
    let mut config = vault.config(&["prod-1"]).await?;
    if outage_protection {
        (config, _) = crate::daemon::keyring::outage::protect(vault.admin(), config, "1h").await?;
    }
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let etcd = Etcd::start().await?;
    let encryption = encryption_config("secrets: V2 | configmaps: V1", daemon.socket());
    let kubernetes = Kubernetes::start(&etcd, 1, &encryption).await?;

    let resources = [("secrets", "stringData", "v2"), ("configmaps", "data", "v1")];
    for (resource, field, _) in resources {
        let object = json!({ "metadata": { "name": "example" }, field: { "note": MARKER } });
        let path = format!("/api/v1/namespaces/default/{resource}");
        kubernetes.call(0, "POST", &path, &object).await?;
    }
    kubernetes.stop(0);
    daemon.kill();

    let python = || vault.command(lab::install::python_with_cryptography()?);
    for (resource, _, api_version) in resources {
        let etcd_key = format!("/registry/{resource}/default/example");
        let mut value = etcd.client().get(&etcd_key).await?.context("the object is missing")?;
        let readable = String::from_utf8_lossy(&value).into_owned();
        assert!(readable.starts_with(&format!("k8s:enc:kms:{api_version}:")));
        assert_eq!(readable.contains(":local2:"), outage_protection);
        assert!(!readable.contains(MARKER));

        let output = decrypt(python()?, &etcd_key, &value).await?;
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let object = String::from_utf8_lossy(&output.stdout);
        assert!(object.starts_with("k8s\0") && object.contains(MARKER));

        let under_another_key =
            decrypt(python()?, "/registry/secrets/default/other", &value).await?;
        value.truncate(value.len() / 2);
        let truncated = decrypt(python()?, &etcd_key, &value).await?;
        for output in [under_another_key, truncated] {
            assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
            assert!(output.stderr.starts_with(b"error: "), "{output:?}");
        }
    }
    Ok(())
}

/// Installs Python, which cannot be downloaded inside the network namespace.
pub(super) async fn install_python() -> lab::Result {
    tokio::task::spawn_blocking(lab::install::python_with_cryptography).await?.map(drop)
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd, user namespaces and Python's cryptography"]
async fn decrypts_values_written_with_outage_protection() -> lab::Result {
    install_python().await?;
    lab::with_kubernetes(async || check(true).await).await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd, user namespaces and Python's cryptography"]
async fn decrypts_values_written_without_outage_protection() -> lab::Result {
    install_python().await?;
    lab::with_kubernetes(async || check(false).await).await
}
