//! Storage compression (KEP-6264), which Kubernetes 1.38 applies to an object before it encrypts it.

use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use lab::{Context as _, Etcd, Testbed};
use serde_json::json;
use tokio::process::Command;

use super::{reencrypt, save_snapshot};
use crate::DAEMON;
use crate::apiserver::decrypt_script::{decrypt, install_python};
use crate::support::{Run as _, sum_of_lines, unencrypted_secrets_search};

const COMPRESSION: &str = "apiVersion: apiserver.config.k8s.io/v1alpha1
kind: StorageCompressionConfiguration
compressionResources:
  - resources: [secrets, '*.*']
    algorithm: Deflate
    minSize: 64
";

/// The start of a frame whose content is compressed.
const DEFLATED: &[u8] = b"\0k8s\x01";

/// The start of a frame whose content is unchanged, because compressing it would not save space.
const STORED: &[u8] = b"\0k8s\0";

/// Starts one kube-apiserver, which compresses all resources until it is restarted.
async fn start(etcd: Etcd, entries: &str) -> lab::Result<Testbed> {
    let file = etcd.directory().join("compression.yaml");
    std::fs::write(&file, COMPRESSION)?;
    let bed = Testbed::start_on(etcd, DAEMON, 1, entries).await?;
    let flags = [
        format!("--storage-compression-config={}", file.display()),
        "--min-compatibility-version=1.38".to_owned(),
    ];
    bed.kubernetes.restart(0, &flags).await?;
    Ok(bed)
}

/// Creates a Secret, and returns its value in etcd.
async fn create_secret(bed: &Testbed, name: &str, content: &[u8]) -> lab::Result<Vec<u8>> {
    let data = json!({ "content": BASE64_STANDARD.encode(content) });
    let secret = json!({ "metadata": { "name": name }, "data": data });
    bed.kubernetes.call(0, "POST", "/api/v1/namespaces/default/secrets", &secret).await?;
    bed.etcd.client().get(&etcd_key(name)).await?.context("the Secret is missing")
}

fn etcd_key(name: &str) -> String {
    format!("/registry/secrets/default/{name}")
}

fn compressible() -> Vec<u8> {
    b"a text that repeats itself ".repeat(100)
}

fn incompressible() -> Vec<u8> {
    rand::random_iter().take(30_000).collect()
}

/// Counts the unencrypted Secrets with the documented command: in a snapshot, and in the database
/// and write-ahead log together.
async fn count_unencrypted_secrets(etcd: &Etcd) -> lab::Result<(usize, usize)> {
    // This also makes etcd write its pending changes to the database.
    let snapshot = save_snapshot(etcd).await?;
    Ok((search(&snapshot).await?, search(&etcd.directory().join("data")).await?))
}

async fn search(path: &Path) -> lab::Result<usize> {
    let script = unencrypted_secrets_search(&path.to_string_lossy())?;
    let output = Command::new("bash").args(["-c", &script]).run().await?;
    assert_eq!(output.stderr, "");
    sum_of_lines(&output.stdout)
}

#[tokio::test]
#[ignore = "needs kube-apiserver 1.38, etcd with its etcdctl, and user namespaces"]
async fn the_documented_searches_find_only_unencrypted_secrets() -> lab::Result {
    lab::with_kubernetes(async || {
        // The objects of the other resources are compressed, and not encrypted.
        let bed = start(Etcd::start().await?, "secrets: V2, PLAIN").await?;
        bed.create(8).await?;
        assert_eq!(count_unencrypted_secrets(&bed.etcd).await?, (0, 0));

        // The revisions precede each value. With this many, one of them contains a newline byte.
        let count = 300;
        bed.configure("secrets: PLAIN, V2").await?;
        for n in 0..count {
            let value = create_secret(&bed, &format!("plain-{n}"), &compressible()).await?;
            assert!(value.starts_with(DEFLATED));
        }
        // Free pages of the database can contain further copies.
        let (in_snapshot, on_disk) = count_unencrypted_secrets(&bed.etcd).await?;
        assert!(in_snapshot >= count && on_disk >= 2 * count, "{in_snapshot}, {on_disk}");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver 1.38, etcd, user namespaces and Python's cryptography"]
async fn the_decryption_script_decompresses_objects() -> lab::Result {
    install_python().await?;
    lab::with_kubernetes(async || {
        let bed = start(Etcd::start().await?, "secrets: PLAIN, V2").await?;
        let secrets = [("text", compressible(), DEFLATED), ("noise", incompressible(), STORED)];
        for (name, content, frame) in &secrets {
            assert!(create_secret(&bed, name, content).await?.starts_with(frame), "{name}");
        }
        bed.configure("secrets: V2, PLAIN").await?;
        let (code, text) = reencrypt(&bed).run().await?.code_and_text();
        assert_eq!(code, 0, "{text}");

        for (name, content, _) in &secrets {
            let key = etcd_key(name);
            let value = bed.etcd.client().get(&key).await?.context("the Secret is missing")?;
            let mut python = Command::new(lab::install::python_with_cryptography()?);
            python.env("VAULT_ADDR", bed.bao.address()).env("VAULT_TOKEN", bed.bao.root_token());
            python.env("VAULT_CACERT", bed.bao.ca_file());
            let output = decrypt(python, &key, &value).await?;
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            assert!(output.stdout.starts_with(b"k8s\0"), "{name}");
            assert!(output.stdout.windows(content.len()).any(|part| part == content), "{name}");
        }
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver 1.38, etcd and user namespaces"]
async fn objects_that_are_no_longer_compressed_do_not_fill_etcd() -> lab::Result {
    lab::with_kubernetes(async || {
        let quota = 56 << 20;
        let bed = start(Etcd::start_with_quota(quota).await?, "secrets: V2, PLAIN").await?;
        for n in 0..100 {
            create_secret(&bed, &format!("large-{n}"), &vec![b'x'; 900_000]).await?;
        }
        bed.rotate().await?;
        bed.kubernetes.restart(0, &[]).await?;
        let outdated = bed.outdated().await?.len();

        let (code, text) = reencrypt(&bed).arg("--wait=1s").run().await?.code_and_text();
        assert_eq!(bed.etcd.client().status().await?.errors, Vec::<String>::new());
        assert!(code == 2 && text.contains("Re-encryption stopped because"), "{text}");
        assert!(bed.outdated().await?.len() < outdated, "no progress: {text}");
        create_secret(&bed, "small", b"etcd still accepts writes").await.map(drop)
    })
    .await
}
