//! What the commands print at each stage of a cluster's life. `commands::verdicts` covers faults.

use lab::{Daemon, Etcd, RELOAD_SUCCEEDED, Testbed, WAIT_TIMEOUT, free_port};
use serde_json::json;
use tokio::process::Command;

use super::{reencrypt, rollout};
use crate::DAEMON;
use crate::commands::backup::save;
use crate::support::cli;
use crate::support::transcript::Transcript;
use crate::vault_setup::known_key;

/// Three Secrets, and as many objects of three other resources.
const OBJECTS: usize = 12;

fn command(bed: &Testbed, line: &str) -> Command {
    let mut words = line.split(' ');
    match words.next().unwrap_or_default() {
        "enable" | "disable" => rollout::command(bed, 0, line),
        "reencrypt" => reencrypt::reencrypt(bed),
        "scan" => {
            let mut scan = bed.command("scan");
            scan.args(words).arg("--file").arg(bed.kubernetes.encryption_file(0));
            scan.current_dir(bed.etcd.directory());
            scan
        }
        _ => {
            let mut command = cli(line.split(' '));
            command.arg("--config").arg(bed.daemon.config_file());
            command
        }
    }
}

/// Runs the command `lines`, and compares their output with the transcript `life/NAME.txt`.
async fn expect(bed: &Testbed, name: &str, lines: &[&str]) -> lab::Result {
    let mut transcript = Transcript::new(&format!("life/{name}"));
    for line in lines {
        let mut command = command(bed, line);
        match line.split(' ').next() {
            Some("status" | "scan") => {
                let verdict = transcript.add(line, &mut command).await?;
                if verdict.contains("encrypt and decrypt Secrets") {
                    let kms = bed.daemon.kms().v2();
                    kms.decrypt(&kms.encrypt(&[7; 32], "uid").await?, "uid").await?;
                }
            }
            _ => transcript.add_last_line(line, &mut command).await?,
        }
    }
    transcript.assert_unchanged();
    Ok(())
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn each_stage_of_a_cluster_has_a_verdict() -> lab::Result {
    lab::with_kubernetes(async || {
        const CHECK: &str = "check --online";
        const OLD_VERSION: &str = "scan --require-none-on kube:v1";

        let mut bed = Testbed::start(DAEMON, 1, "secrets: PLAIN").await?;
        let admin = json!({ "listen": format!("127.0.0.1:{}", free_port()?) });
        let config = bed.bao.config(&["kube"]).await?.with("admin", admin);
        let entry = known_key(bed.bao.admin(), "kube", "transit/keys/kube").await?;
        let config = config.with("knownKeys", json!([entry]));
        let delayed = config.clone().with("rotation", json!({ "activationDelay": "72h" }));
        bed.replace_daemon(Daemon::start(DAEMON, delayed).await?).await?;
        bed.daemon.wait_ready(WAIT_TIMEOUT).await?;
        bed.create(OBJECTS).await?;
        expect(&bed, "1-installed", &["status", CHECK, "scan", "reencrypt", "enable"]).await?;

        bed.configure("secrets: PLAIN, V2").await?;
        expect(&bed, "2-half-enabled", &["reencrypt", "status", CHECK, "scan"]).await?;

        // The first backup shows the verdict about old values.
        let (apply, preview) = ("enable --apply --skip-etcd-cleanup", "enable --skip-etcd-cleanup");
        let lines = [apply, "status", CHECK, "scan", "scan --verify", preview];
        expect(&bed, "3-enabled", &lines).await?;

        save(&bed.etcd, &bed.etcd.directory().join("etcd.db")).await?;
        let lines = [
            "scan --snapshot etcd.db --require-none-on identity",
            "scan --snapshot etcd.db --verify",
        ];
        expect(&bed, "4-first-backup", &lines).await?;

        bed.bao.admin().rotate("kube").await?;
        let lines = ["reencrypt", "status", CHECK, "scan", OLD_VERSION];
        expect(&bed, "5-rotation-pending", &lines).await?;

        bed.daemon.reload(config, RELOAD_SUCCEEDED).await?;
        bed.daemon.wait_readyz("kube:v2:", WAIT_TIMEOUT).await?;
        bed.kubernetes.reload_encryption_config().await?;
        expect(&bed, "6-rotated", &["status", CHECK, "scan", "reencrypt", OLD_VERSION]).await?;

        expect(&bed, "7-disabled", &["disable --apply", "status", CHECK, "scan"]).await?;

        bed.configure("secrets: V2, PLAIN").await?;
        bed.reencrypt_objects(OBJECTS).await?;
        bed.daemon.stop().await?;
        expect(&bed, "8-daemon-stopped", &["scan"]).await
    })
    .await
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn scan_reports_a_cluster_that_was_never_encrypted() -> lab::Result {
    let etcd = Etcd::start().await?;
    let secrets = ["a", "b", "c"]
        .map(|name| (format!("/registry/secrets/default/{name}"), b"k8s\0".to_vec()));
    etcd.client().put_all(&secrets).await?;
    let mut transcript = Transcript::new("life/0-not-installed");
    transcript.add("scan", cli(["scan"]).args(etcd.options())).await?;
    let line = "scan --file /misspelled.yaml";
    transcript.add(line, cli(line.split(' ')).args(etcd.options())).await?;
    transcript.assert_unchanged();
    Ok(())
}
