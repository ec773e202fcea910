//! Checks that `docs/incidents/lost-key.md` shows real output, and that its instructions work.

use std::path::Path;

use lab::migration::Transcript;
use lab::{
    Admin, Config, Context as _, ControlPlane, DevNode, RELOAD_SUCCEEDED, WAIT_TIMEOUT,
    policy_for_mount,
};
use serde_json::{Value, json};

use crate::DAEMON;
use crate::support::code_blocks;
use crate::support::manual::LOST_KEY as PAGE;

const MOUNT: &str = "kms";
const KEY: &str = "prod-1";
const NEW_KEY: &str = "prod-1-b";
const RECOVERED_KEY: &str = "prod-1-recovered";

/// A Vault server, and one control plane node with ten objects.
struct Setup {
    bao: DevNode,
    admin: Admin,
    config: Config,
    plane: ControlPlane,
}

/// The key can be exported, so that a backup of the key can stand in for a snapshot of Vault.
async fn start() -> lab::Result<Setup> {
    let bao = DevNode::start().await?;
    let admin = bao.admin().transit(MOUNT);
    admin.mount_transit().await?;
    admin.create_key_with_backup(KEY).await?;
    admin.write_policy(KEY, &policy_for_mount(MOUNT, &[KEY, NEW_KEY, RECOVERED_KEY])).await?;
    let token = admin.create_token(json!({ "policies": [KEY], "period": "24h" })).await?;
    let config = bao.config(&[KEY]).await?.token(&token).with("transitPath", MOUNT);
    let mut plane = ControlPlane::start(Path::new(DAEMON), std::slice::from_ref(&config)).await?;
    assert_eq!(plane.write(10).await, 10);
    Ok(Setup { bao, admin, config, plane })
}

/// Imports a backup without `force`.
async fn import(admin: &Admin, name: &str, backup: &str) -> lab::Result {
    admin.write(&format!("{MOUNT}/restore/{name}"), json!({ "backup": backup })).await.map(drop)
}

/// Reloads the daemon with the page's first `keyNames` setting that begins with `phrase`.
async fn set_key_names(plane: &ControlPlane, config: &Config, phrase: &str) -> lab::Result {
    let block = code_blocks(PAGE).find(|block| block.starts_with(phrase));
    let mut settings: Value = serde_saphyr::from_str(&block.context(format!("no {phrase}"))?)?;
    let config = config.clone().with("keyNames", settings["keyNames"].take());
    plane.daemon(0).reload(config, RELOAD_SUCCEEDED).await.map(drop)
}

/// Takes the steps for a deleted key, until the new key encrypts.
async fn switch_to_new_key(admin: &Admin, plane: &ControlPlane, config: &Config) -> lab::Result {
    admin.create_key(NEW_KEY).await?;
    set_key_names(plane, config, "keyNames: [prod-1,").await?;
    set_key_names(plane, config, "keyNames: [prod-1-b,").await?;
    plane.wait_readyz("[+] status: ok").await
}

/// Waits until `/readyz` contains `phrase`, and adds its output to the transcript.
async fn show(transcript: &mut Transcript, plane: &ControlPlane, phrase: &str) -> lab::Result {
    let daemon = plane.daemon(0);
    daemon.wait_readyz(phrase, WAIT_TIMEOUT).await?;
    let (_, report) = daemon.admin_get("/readyz").await?;
    transcript.command("curl -s http://127.0.0.1:9480/readyz", &report);
    Ok(())
}

async fn vault_restored(transcript: &mut Transcript) -> lab::Result {
    let Setup { bao: _bao, admin, mut plane, .. } = start().await?;
    let backup = admin.backup(KEY).await?;
    admin.rotate(KEY).await?;
    plane.wait_version("v2").await?;
    plane.write(10).await;
    admin.restore(KEY, &backup).await?;
    transcript.step("Vault is restored from a snapshot that is older than version 2");
    show(transcript, &plane, "version v2 is lost").await?;
    plane.wait_version("v1").await?;
    plane.reencrypt(0).await?;
    assert_eq!(plane.readable_after_restart().await, 20);
    Ok(())
}

async fn key_deleted(transcript: &mut Transcript) -> lab::Result {
    let Setup { bao: _bao, admin, config, mut plane } = start().await?;
    let backup = admin.backup(KEY).await?;
    admin.delete_key(KEY).await?;
    transcript.step("the Transit key is deleted");
    show(transcript, &plane, "was deleted or replaced").await?;
    switch_to_new_key(&admin, &plane, &config).await?;
    assert_eq!(plane.readable_after_restart().await, 0);
    import(&admin, KEY, &backup).await?;
    transcript.step("it is imported again");
    show(transcript, &plane, "[+] kek prod-1:").await?;
    assert_eq!(plane.readable_after_restart().await, 10);
    plane.reencrypt(0).await?;
    admin.delete_key(KEY).await?;
    assert_eq!(plane.readable_after_restart().await, 10);
    Ok(())
}

/// `kubeadm::long::restore` covers a version that was also trimmed.
async fn archived_too_early(transcript: &mut Transcript) -> lab::Result {
    let Setup { bao: _bao, admin, mut plane, .. } = start().await?;
    admin.rotate(KEY).await?;
    plane.wait_version("v2").await?;
    admin.set_min_decryption_version(KEY, 2).await?;
    transcript.step("version 1 no longer decrypts, and a kube-apiserver restarts");
    assert_eq!(plane.readable_after_restart().await, 0);
    show(transcript, &plane, "kube-apiserver needs v1").await?;
    admin.set_min_decryption_version(KEY, 1).await?;
    assert_eq!(plane.readable_after_restart().await, 10);
    Ok(())
}

#[tokio::test]
async fn a_new_key_saves_the_cached_objects_of_a_deleted_key() -> lab::Result {
    let Setup { bao: _bao, admin, config, mut plane } = start().await?;
    admin.delete_key(KEY).await?;
    plane.wait_readyz("was deleted or replaced").await?;
    switch_to_new_key(&admin, &plane, &config).await?;
    plane.reencrypt(0).await?;
    assert_eq!(plane.readable_after_restart().await, 10);
    Ok(())
}

#[tokio::test]
async fn a_replaced_key_is_imported_under_another_name() -> lab::Result {
    let Setup { bao: _bao, admin, config, mut plane } = start().await?;
    let backup = admin.backup(KEY).await?;
    admin.delete_key(KEY).await?;
    plane.wait_readyz("was deleted or replaced").await?;
    admin.create_key(KEY).await?;
    switch_to_new_key(&admin, &plane, &config).await?;
    assert!(import(&admin, KEY, &backup).await.is_err(), "the other key was overwritten");
    assert_eq!(plane.readable_after_restart().await, 0);

    import(&admin, RECOVERED_KEY, &backup).await?;
    set_key_names(&plane, &config, "keyNames:\n  - prod-1-b").await?;
    plane.wait_readyz("[+] kek prod-1:").await?;
    plane.wait_readyz("[+] status: ok").await?;
    assert_eq!(plane.readable_after_restart().await, 10);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn the_page_shows_real_output() -> lab::Result {
    let mut transcript = Transcript::default();
    archived_too_early(&mut transcript).await?;
    vault_restored(&mut transcript).await?;
    key_deleted(&mut transcript).await?;
    println!("{transcript}");
    assert_eq!(
        transcript.first_mismatch(PAGE),
        None,
        "docs/incidents/lost-key.md shows another line"
    );
    Ok(())
}
