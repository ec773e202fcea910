//! Migration from another KMS plugin on the same socket path, and then to another key.

use std::path::Path;

use serde_json::json;

use super::Transcript;
use super::control_plane::{APISERVERS, MigrationCluster, OBJECTS, Scan, create};
use crate::kubernetes::encryption_config;
use crate::other_plugin::OtherPlugin;
use crate::process::temporary_directory;
use crate::{Callers, Daemon, DevNode, Etcd, Kubernetes, Result, WAIT_TIMEOUT};

/// The other plugin's default key name.
const OLD: &str = "kms";
const NEW: &str = "prod-1";
const ONE: &str = "/registry/secrets/default/before-00";

pub(super) async fn run(daemon: &Path) -> Result<Transcript> {
    let (bao, etcd) = tokio::try_join!(DevNode::start(), Etcd::start())?;
    bao.create_keys(&[OLD, NEW]).await?;
    let config = bao.config(&[OLD, NEW]).await?;
    let transcript = Transcript::of(&[("vault", &bao, &config)]);
    let directory = temporary_directory("plugin-")?;
    let socket = directory.path().join("vaultkms.socket");

    // Write objects with the other plugin.
    let other = OtherPlugin::start(bao.admin(), OLD, &socket)?;
    let encryption = encryption_config("secrets, configmaps: V2, PLAIN", &socket);
    let kubernetes = Kubernetes::start(&etcd, APISERVERS, &encryption).await?;
    create(&kubernetes, "before").await?;
    other.stop().await;
    let old = bao.admin().encrypt(OLD, &[7; 32]).await?;

    // The kube-apiservers keep running and reconnect to the same path.
    let builder = Daemon::builder(daemon).config(&config).config_name("vault-plugin.yaml");
    let started = builder.socket(&socket).start().await?;
    let mut plane =
        MigrationCluster::take_over(daemon, etcd, started, kubernetes, transcript).await?;
    let callers = Callers::start(
        &plane.daemon.kms().with_apiserver_deadline(),
        4,
        &[(old.into_bytes(), vec![7; 32])],
    );
    callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
    plane.read(&["before"]).await?;
    plane.transcript.step("stop the other plugin and start vault-kms-proxy on its socket path");
    plane.inspect(ONE).await?;
    plane.run(&["scan"], 2).await?;
    // kube-apiserver itself has created a few more.
    let all = plane.count(OLD, false).await?.with_key("(not named)");
    ensure!(all >= 2 * OBJECTS, "only {all} objects are encrypted");
    // The ciphertexts contain no key name, so scan must assume that each key is still needed.
    for key in [OLD, NEW] {
        check_scan(&plane.count(key, false).await?, [all, 0, 0])?;
    }

    plane.transcript.step("move prod-1 to the front");
    plane.reload(&config.clone().keys(&[NEW, OLD]), false).await?;
    plane.create("between").await?;
    plane.read(&["before", "between"]).await?;
    plane.run(&["scan", "--require-none-on", OLD], 2).await?;
    check_scan(&plane.count(OLD, false).await?, [all, 0, 2 * OBJECTS])?;
    callers.wait_for_successes(50, WAIT_TIMEOUT).await?;

    plane.transcript.step("re-encrypt the objects");
    plane.reencrypt().await?;
    plane.run(&["scan", "--require-none-on", OLD], 0).await?;
    check_scan(&plane.count(OLD, true).await?, [0, 0, all + 2 * OBJECTS])?;
    plane.inspect(ONE).await?;
    callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
    callers.expect_no_failure().await?;

    plane.transcript.step("retire kms");
    plane.restart(&config.keys(&[NEW]).with("retired", json!([OLD]))).await?;
    bao.admin().delete_key(OLD).await?;
    plane.read(&["before", "between"]).await?;
    plane.end().await
}

/// Checks the number of objects without a key name, with the old key, and with the new key.
fn check_scan(scan: &Scan, expected: [usize; 3]) -> Result {
    let unnamed = scan.with_key("(not named)");
    let counted = [unnamed, scan.with_key(OLD), scan.with_key(NEW)];
    ensure!(counted == expected, "{expected:?}: {}", scan.0);
    Ok(())
}
