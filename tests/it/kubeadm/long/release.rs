//! The RPM package and the image that `.ci/release build` has written to `target/package`.
//!
//! The machines run Debian with the host's `rpm`, whose database does not list glibc. The commands
//! therefore need `--nodeps`.

use std::env::consts::ARCH;

use lab::{Machine, Site, WAIT_TIMEOUT};
use tokio::process::Command;

use super::stored_secret;
use crate::DAEMON;
use crate::kubeadm::state_key::SURVIVES_RESTART;
use crate::kubeadm::{SECRET, encrypt, kill_apiserver, wait_for, wait_for_status};
use crate::release_archive::release_file;
use crate::support::GrpcCallers;

const VERSION: &str = env!("CARGO_PKG_VERSION");

const RUNNING_VERSION: &str =
    "/proc/$(systemctl show --value --property=MainPID vault-kms-proxy)/exe --version";

const REMOVE: &str = "rpm --erase vault-kms-proxy";

/// Packs the development build as a prerelease of this version, and installs it.
async fn install_prerelease(node: &Machine) -> lab::Result {
    let directory = tempfile::tempdir()?;
    let version = format!("{VERSION}-rc.0");
    let mut package = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.ci/package"));
    package.arg("rpm").env("BINARY", DAEMON).env("OUT", directory.path());
    assert!(package.env("PACKAGE_VERSION", &version).status().await?.success());

    let file = directory.path().join(format!("vault-kms-proxy-{version}-1.{ARCH}.rpm"));
    node.copy(&file, "root/prerelease.rpm")?;
    node.run("rpm --install --nodeps prerelease.rpm").await?;
    node.run("install -m 0640 -g vault-kms-proxy prod-1/* /etc/vault-kms-proxy/").await.map(drop)
}

async fn upgrade_while_vault_is_down(site: &Site, node: &Machine) -> lab::Result {
    wait_for_status(node, SURVIVES_RESTART).await?;
    assert!(node.run(RUNNING_VERSION).await?.contains("development build"));
    site.set_vault_unreachable(true).await?;
    let socket = node.path("run/vault-kms-proxy/kms.sock")?;
    let mut callers = GrpcCallers::start(&socket, WAIT_TIMEOUT).await?;
    node.run("rpm --upgrade --nodeps release.rpm").await?;
    callers.expect_no_failure().await?;
    drop(callers);

    assert!(!node.run(RUNNING_VERSION).await?.contains("development build"));
    node.run("cmp prod-1/vault-plugin.yaml /etc/vault-kms-proxy/vault-plugin.yaml").await?;
    node.run("systemctl is-enabled vault-kms-proxy.service").await?;
    node.run("systemctl is-active vault-kms-proxy-reencrypt.timer").await?;
    kill_apiserver(node).await?;
    site.set_vault_unreachable(false).await?;
    wait_for(node, "vault-kms-proxy status").await
}

async fn remove(node: &Machine) -> lab::Result {
    let (code, refusal) = node.exit_code(REMOVE).await?;
    assert!(code != 0 && refusal.contains("refers to the daemon's socket"), "{refusal}");
    node.run("vault-kms-proxy status").await?;

    node.run("vault-kms-proxy disable --apply").await?;
    node.run(REMOVE).await?;
    assert!(!node.path("usr/bin/vault-kms-proxy")?.try_exists()?);
    let active = "systemctl list-units --no-legend --state=active 'vault-kms-proxy*'";
    assert_eq!(node.run(active).await?, "");
    kill_apiserver(node).await
}

#[tokio::test]
#[ignore = "needs kubeadm, root, rpm and the files of a release"]
async fn the_rpm_is_installed_upgraded_and_removed() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let node = site.boot(1).await?;
        node.copy(&release_file(&format!("1.{ARCH}.rpm")), "root/release.rpm")?;
        node.init().await?;
        site.grant(&node).await?;
        install_prerelease(&node).await?;
        node.run(SECRET).await?;
        node.run(&encrypt()?).await?;
        assert!(stored_secret(&node, "before").await?.contains(":local2:"));

        upgrade_while_vault_is_down(&site, &node).await?;
        remove(&node).await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm, root and the files of a release"]
async fn containerd_runs_the_image() -> lab::Result {
    lab::with_machines(async || {
        let node = Machine::boot(1).await?;
        node.copy(&release_file(&format!("{ARCH}.oci.tar")), "root/image.tar")?;
        node.run("ctr images import --base-name localhost/release image.tar").await?;
        let run = format!("ctr run --rm localhost/release:{VERSION} release");
        let output = node.run(&format!("{run} /usr/bin/vault-kms-proxy --version")).await?;
        assert!(output.starts_with(&format!("vault-kms-proxy {VERSION} (")), "{output}");
        Ok(())
    })
    .await
}
