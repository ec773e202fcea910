//! The plugin that the daemon has replaced comes back, and takes the daemon's socket. It has a
//! different Transit key, as after a move to another key.

use std::fs;
use std::path::PathBuf;

use lab::{OtherPlugin, Testbed};
use serde_json::json;
use tokio::process::Command;

use super::files::with_manifest;
use super::keys::reencrypt_on_kubeadm_node;
use super::{OBJECTS, SECRETS, all, assert_last_line, reencrypt, reencrypt_all, run};
use crate::DAEMON;
use crate::commands::json_output::run_json;

const OTHER_PLUGIN: &str = "KMS plugin responds on";
const ADVICE: &str = "\"The socket was deleted or replaced\" in docs/incidents/runbook.md";

/// Moves the daemon's socket aside, and makes kube-apiserver connect to the other plugin instead.
async fn take_socket(bed: &Testbed) -> lab::Result<OtherPlugin> {
    bed.bao.create_keys(&["old"]).await?;
    fs::rename(bed.daemon.socket(), displaced_socket(bed))?;
    let plugin = OtherPlugin::start(bed.bao.admin(), "old", bed.daemon.socket())?;
    bed.kubernetes.reload_encryption_config().await?;
    Ok(plugin)
}

fn displaced_socket(bed: &Testbed) -> PathBuf {
    bed.daemon.socket().with_extension("displaced")
}

fn scan(bed: &Testbed, options: &[&str]) -> Command {
    let mut command = bed.command("scan");
    command.args(options).arg("--file").arg(bed.kubernetes.encryption_file(0));
    command
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn reencrypt_writes_nothing_through_another_plugin() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, &all("V2, PLAIN")).await?;
        bed.create(OBJECTS).await?;
        let objects = bed.read(OBJECTS).await?;
        let _plugin = take_socket(&bed).await?;
        let secret = json!({ "kind": "Secret", "metadata": { "name": "late" } });
        bed.kubernetes.call(0, "POST", SECRETS, &secret).await?;

        // Drift and an invalid manifest each leave only the rescue.
        let has_flags = false;
        let commands = [
            reencrypt(&bed),
            reencrypt_on_kubeadm_node(&bed, has_flags),
            with_manifest(reencrypt(&bed), "spec: ["),
        ];
        let stored = bed.stored().await?;
        for mut command in commands {
            let (code, text) = run(&mut command).await?;
            assert!(bed.stored().await? == stored, "an object was written: {text}");
            assert!(code == 1 && !text.contains("lost key"), "{text}");
            assert_last_line(&text, &[OTHER_PLUGIN, ADVICE]);
        }

        // With its socket back, the daemon rescues the Secret that only the other plugin can read.
        fs::rename(displaced_socket(&bed), bed.daemon.socket())?;
        bed.kubernetes.reload_encryption_config().await?;
        reencrypt_all(&bed).await?;
        assert_eq!(bed.read(OBJECTS).await?, objects);
        bed.kubernetes.get(0, &format!("{SECRETS}/late")).await.map(drop)
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn scan_does_not_rely_on_another_plugin() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        // The other plugin can decrypt all Secrets, and the daemon none.
        let plugin = take_socket(&bed).await?;
        bed.create(OBJECTS).await?;

        for options in [&["--verify"][..], &["--verify", "--require-none-on=identity"], &[]] {
            let (code, text) = run(&mut scan(&bed, options)).await?;
            assert_eq!(code, 1, "{options:?}: {text}");
            assert_last_line(&text, &[OTHER_PLUGIN, ADVICE]);
            for claim in ["can be decrypted", "the current key", "not running"] {
                assert!(!text.contains(claim), "{options:?}: {text}");
            }
        }
        let document = run_json(&mut scan(&bed, &[])).await?;
        assert_eq!(document["comparison"]["daemonProblem"], "other_plugin");

        // This check needs only etcd.
        let (code, text) = run(&mut scan(&bed, &["--require-none-on=identity"])).await?;
        assert_eq!(code, 0, "{text}");

        // A stale socket file is not another plugin.
        plugin.stop().await;
        let (code, text) = run(&mut scan(&bed, &[])).await?;
        assert!(code == 1 && !text.contains(OTHER_PLUGIN), "{text}");
        assert_last_line(&text, &["not running or cannot encrypt"]);
        Ok(())
    })
    .await
}
