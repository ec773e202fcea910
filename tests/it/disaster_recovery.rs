//! Checks that `docs/disaster-recovery.md` shows real output, and that its instructions work.

use std::path::Path;

use lab::migration::Transcript;
use lab::{ControlPlane, DevNode, WAIT_TIMEOUT};
use serde_json::json;

use crate::DAEMON;

const PAGE: &str = include_str!("../../docs/disaster-recovery.md");
const KEY: &str = "kube";

/// One control-plane node with ten objects, and its Vault.
async fn start() -> lab::Result<(DevNode, ControlPlane)> {
    let bao = DevNode::start().await?;
    bao.admin().mount_transit().await?;
    bao.admin().create_key_with_backup(KEY).await?;
    let config = bao.config(&[KEY]).await?;
    let mut plane = ControlPlane::start(Path::new(DAEMON), &[config]).await?;
    assert_eq!(plane.write(10).await, 10);
    Ok((bao, plane))
}

/// Waits until `/readyz` contains `words`, and adds its output to the transcript.
async fn show(transcript: &mut Transcript, plane: &ControlPlane, words: &str) -> lab::Result {
    let daemon = plane.daemon(0);
    daemon.wait_readyz(words, WAIT_TIMEOUT).await?;
    let (_, report) = daemon.admin_get("/readyz").await?;
    transcript.command("curl -s http://127.0.0.1:9480/readyz", &report);
    Ok(())
}

async fn vault_restored(transcript: &mut Transcript) -> lab::Result {
    let (bao, mut plane) = start().await?;
    let backup = bao.admin().backup(KEY).await?;
    bao.admin().rotate(KEY).await?;
    plane.wait_version("v2").await?;
    plane.write(10).await;
    bao.admin().restore(KEY, &backup).await?;
    transcript.step("Vault is restored from a snapshot that is older than version 2");
    show(transcript, &plane, "version v2 is lost").await?;
    plane.wait_version("v1").await?;
    plane.reencrypt(0).await?;
    assert_eq!(plane.readable_after_restart().await, 20);
    Ok(())
}

async fn key_deleted(transcript: &mut Transcript) -> lab::Result {
    let (bao, mut plane) = start().await?;
    let backup = bao.admin().backup(KEY).await?;
    bao.admin().delete_key(KEY).await?;
    transcript.step("the Transit key is deleted");
    show(transcript, &plane, "was deleted or replaced").await?;
    bao.admin().restore(KEY, &backup).await?;
    transcript.step("it is restored");
    show(transcript, &plane, "[+] status: ok").await?;
    assert_eq!(plane.readable_after_restart().await, 10);
    Ok(())
}

/// The same instructions apply after a restore of an old etcd backup, which also needs the trimmed
/// version.
async fn trimmed_too_early(transcript: &mut Transcript) -> lab::Result {
    let (bao, mut plane) = start().await?;
    bao.admin().rotate(KEY).await?;
    plane.wait_version("v2").await?;
    let backup = bao.admin().backup(KEY).await?;
    let minimum = json!({ "min_decryption_version": 2, "min_encryption_version": 2 });
    bao.admin().configure_key(KEY, minimum).await?;
    transcript.substitute(bao.address(), "https://vault.example:8200");
    transcript.step("version 1 no longer decrypts, and a kube-apiserver restarts");
    assert_eq!(plane.readable_after_restart().await, 0);
    show(transcript, &plane, "kube-apiserver needs v1").await?;
    bao.admin().write("transit/keys/kube/trim", json!({ "min_available_version": 2 })).await?;
    assert_eq!(plane.readable_after_restart().await, 0);
    bao.admin().restore(KEY, &backup).await?;
    assert_eq!(plane.readable_after_restart().await, 10);
    Ok(())
}

#[tokio::test]
async fn the_page_shows_real_output() -> lab::Result {
    let mut transcript = Transcript::default();
    vault_restored(&mut transcript).await?;
    key_deleted(&mut transcript).await?;
    trimmed_too_early(&mut transcript).await?;
    println!("{transcript}");
    assert_eq!(
        transcript.first_mismatch(PAGE),
        None,
        "docs/disaster-recovery.md shows another line"
    );
    Ok(())
}
