//! What must work with every release of Kubernetes, etcd and Vault. The long scenario `matrix`
//! selects the releases, and runs these tests with each combination.

use std::path::PathBuf;

use lab::{Daemon, ENCRYPTED_RESOURCES, Etcd, Testbed, WAIT_TIMEOUT, install};
use serde_json::{Value, json};
use tokio::process::Command;

use super::reencrypt::reencrypt;
use super::rollout::{OBJECTS, roll_out};
use crate::DAEMON;
use crate::support::{Run as _, cli};

mod compression;

/// Saves a snapshot with the etcdctl that belongs to the selected etcd.
async fn save_snapshot(etcd: &Etcd) -> lab::Result<PathBuf> {
    let snapshot = etcd.directory().join("snapshot.db");
    let mut etcdctl = Command::new(install::etcd()?.with_file_name("etcdctl"));
    etcdctl.args(etcd.options()).args(["snapshot", "save"]).arg(&snapshot);
    let (code, text) = etcdctl.run().await?.code_and_text();
    assert_eq!(code, 0, "{text}");
    Ok(snapshot)
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd with its etcdctl, and user namespaces"]
async fn objects_survive_the_life_cycle_of_encryption() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = start_with_outage_protection().await?;
        bed.create(OBJECTS).await?;
        let objects = read_objects(&bed).await?;

        roll_out(&bed, "enable --apply --skip-etcd-cleanup").await?;
        assert_eq!(bed.outdated().await?, Vec::<String>::new());

        a_rotation_is_completed(&bed).await?;
        a_snapshot_needs_only_the_new_version(&bed).await?;

        bed.bao.freeze()?;
        for n in 0..bed.kubernetes.count() {
            bed.kubernetes.restart(n, &[]).await?;
        }
        assert_eq!(read_objects(&bed).await?, objects);
        bed.bao.resume()?;

        roll_out(&bed, "disable --apply").await?;
        assert!(bed.stored().await?.values().all(|value| !value.starts_with(b"k8s:enc:")));
        assert_eq!(read_objects(&bed).await?, objects);
        Ok(())
    })
    .await
}

async fn start_with_outage_protection() -> lab::Result<Testbed> {
    let mut bed = Testbed::start(DAEMON, 2, &format!("{ENCRYPTED_RESOURCES}: PLAIN")).await?;
    let config = bed.bao.config(&["kube"]).await?.without("roleID").without("secretIDFile");
    let config = config.token(bed.bao.root_token()).with("outage", json!({ "enabled": true }));
    bed.replace_daemon(Daemon::start(DAEMON, config).await?).await?;
    bed.daemon.wait_ready(WAIT_TIMEOUT).await?;
    Ok(bed)
}

/// Reads all objects, without the counter that the clients increment during a rollout.
async fn read_objects(bed: &Testbed) -> lab::Result<Vec<Value>> {
    let mut objects = bed.read(OBJECTS).await?;
    for object in &mut objects {
        object["metadata"]["annotations"]["changes"].take();
    }
    Ok(objects)
}

async fn a_rotation_is_completed(bed: &Testbed) -> lab::Result {
    bed.rotate().await?;
    bed.kubernetes.reload_encryption_config().await?;
    assert!(bed.outdated().await?.len() >= OBJECTS);
    let (code, text) = reencrypt(bed).run().await?.code_and_text();
    assert_eq!((code, bed.outdated().await?), (0, Vec::new()), "{text}");
    Ok(())
}

async fn a_snapshot_needs_only_the_new_version(bed: &Testbed) -> lab::Result {
    let mut scan = cli(["scan", "--verify", "--snapshot"]);
    scan.arg(save_snapshot(&bed.etcd).await?).arg("--socket").arg(bed.daemon.socket());
    let (code, text) = scan.run().await?.code_and_text();
    assert_eq!(code, 0, "{text}");
    assert!(text.contains("secrets: 10"), "{text}");
    assert!(text.contains("This backup can be decrypted with kube v2."), "{text}");
    Ok(())
}
