//! `scan --verify --snapshot`: whether a backup of etcd can still be restored, after its keys were
//! rotated, archived, trimmed, and restored in another Vault.

use std::path::Path;

use lab::apiserver::sample;
use lab::{Daemon, DevNode, Etcd, WAIT_TIMEOUT};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::DAEMON;
use crate::support::{Run as _, cli};

const KEY: &str = "kube";
/// The number of objects with KMS v1, and with KMS v2.
const OBJECTS: usize = 300;

async fn start() -> lab::Result<(DevNode, Etcd, Daemon)> {
    let (bao, etcd) = (DevNode::start().await?, Etcd::start().await?);
    bao.admin().mount_transit().await?;
    bao.admin().create_key_with_backup(KEY).await?;
    let daemon = Daemon::start(DAEMON, bao.config(&[KEY]).await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    Ok((bao, etcd, daemon))
}

/// Returns the etcd keys and values of Secrets. Those with KMS v2 share one DEK.
async fn encrypt_objects(daemon: &Daemon, namespace: &str) -> lab::Result<Vec<(String, Vec<u8>)>> {
    let directory = format!("/registry/secrets/{namespace}");
    let mut values = Vec::new();
    let shared = daemon.kms().v2().encrypt(&[7; 32], "uid").await?;
    for n in 0..OBJECTS {
        let value = sample::v2(&[1; 100], &shared.key_id, shared.ciphertext.clone());
        values.push((format!("{directory}/v2-{n:04}"), value));
        let own = String::from_utf8(daemon.kms().v1().encrypt(&[8; 32]).await?)?;
        values.push((format!("{directory}/v1-{n:04}"), sample::v1("vault", &own)));
    }
    Ok(values)
}

/// Lets the daemon verify the snapshot. Returns the exit code and the output.
async fn verify(daemon: &Daemon, snapshot: &Path, more: &[&str]) -> lab::Result<(i32, String)> {
    let mut command = cli(["scan", "--verify", "--snapshot"]);
    command.arg(snapshot).arg("--socket").arg(daemon.socket()).args(more);
    Ok(command.run().await?.code_and_text())
}

async fn count_failed_calls(daemon: &Daemon) -> lab::Result<usize> {
    let calls = |labels| daemon.metric("vault_kms_proxy_call_duration_seconds_count", labels);
    Ok((calls("").await? - calls(r#"code="Ok""#).await?) as usize)
}

/// Does what `etcdctl snapshot save` does: copies the database, and appends its hash.
async fn save(etcd: &Etcd, file: &Path) -> lab::Result {
    let revision = format!("at revision {}\n", etcd.client().revision().await?);
    lab::eventually("etcd has written its database", WAIT_TIMEOUT, || async {
        copy(etcd, file)?;
        let scan = cli(["scan", "--snapshot"]).arg(file).run().await?;
        Ok(scan.stdout.contains(&revision).then_some(()))
    })
    .await
}

fn copy(etcd: &Etcd, file: &Path) -> lab::Result {
    let mut bytes = std::fs::read(etcd.directory().join("data/member/snap/db"))?;
    let hash = Sha256::digest(&bytes);
    bytes.extend_from_slice(&hash);
    Ok(std::fs::write(file, bytes)?)
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn scan_verifies_whether_a_backup_can_be_restored() -> lab::Result {
    let (bao, etcd, daemon) = start().await?;
    let admin = bao.admin();
    let snapshot = etcd.directory().join("backup.db");
    copy(&etcd, &snapshot)?;
    let (code, text) = verify(&daemon, &snapshot, &[]).await?;
    assert!(code == 1 && text.contains("contains no objects"), "{text}");

    etcd.client().put_all(&encrypt_objects(&daemon, "default").await?).await?;
    // Old revisions and deleted keys are still in the database.
    let gone = ("/registry/secrets/default/gone".to_owned(), sample::v1("vault", "lost:v9:AAAA"));
    etcd.client().put_all(std::slice::from_ref(&gone)).await?;
    etcd.client().delete(&gone.0).await?;
    save(&etcd, &snapshot).await?;

    let before = bao.count_requests("transit/decrypt");
    let (code, text) = verify(&daemon, &snapshot, &[]).await?;
    assert_eq!(code, 0, "{text}");
    assert!(text.starts_with("600 objects in the snapshot"), "{text}");
    assert!(text.contains("kube v1  secrets: 600  Vault decrypted all 301 DEKs"), "{text}");
    assert!(text.contains("This backup can be decrypted. It needs kube v1."), "{text}");
    println!("{} requests to Vault", bao.count_requests("transit/decrypt") - before);

    let backup = admin.backup(KEY).await?;
    admin.rotate(KEY).await?;
    daemon.wait_readyz("kube:v2:", WAIT_TIMEOUT).await?;
    assert_eq!(verify(&daemon, &snapshot, &[]).await?.0, 0, "after a rotation");
    let minimum = json!({ "min_decryption_version": 2, "min_encryption_version": 2 });
    admin.configure_key(KEY, minimum).await?;
    let (code, text) = verify(&daemon, &snapshot, &[]).await?;
    let remedy = "vault write transit/keys/kube/config min_decryption_version=";
    assert!(code == 2 && text.contains(remedy), "{text}");
    admin.write("transit/keys/kube/trim", json!({ "min_available_version": 2 })).await?;
    lab::eventually("the daemon knows that the version was trimmed", WAIT_TIMEOUT, || async {
        let (code, text) = verify(&daemon, &snapshot, &[]).await?;
        let advice =
            "restore a Vault backup that still has this version to a separate Vault server";
        Ok((code == 2 && text.contains(advice)).then_some(()))
    })
    .await?;

    let old = DevNode::start().await?;
    old.admin().mount_transit().await?;
    old.admin().restore(KEY, &backup).await?;
    let second_daemon = Daemon::start(DAEMON, old.config(&[KEY]).await?).await?;
    second_daemon.wait_ready(WAIT_TIMEOUT).await?;
    assert_eq!(verify(&second_daemon, &snapshot, &[]).await?.0, 0, "with Vault's backup");
    old.kill();
    assert_eq!(
        verify(&second_daemon, &snapshot, &[]).await?.0,
        1,
        "without Vault, nothing is proven"
    );

    let bytes = std::fs::read(&snapshot)?;
    for cut_off in [32, 512] {
        std::fs::write(&snapshot, &bytes[..bytes.len() - cut_off])?;
        let (code, text) = verify(&daemon, &snapshot, &[]).await?;
        assert!(code == 1 && text.contains("its hash does not match"), "{text}");
    }
    std::fs::write(&snapshot, [&[0x1f, 0x8b, 8, 0], &bytes[..]].concat())?;
    let (code, text) = verify(&daemon, &snapshot, &[]).await?;
    assert!(code == 1 && text.contains("so the file was compressed"), "{text}");
    // The page size is in the first page.
    let mut changed = bytes[..bytes.len() - 32].to_vec();
    changed[24..28].fill(0);
    let hash = Sha256::digest(&changed);
    std::fs::write(&snapshot, [&changed, &hash[..]].concat())?;
    let (code, text) = verify(&daemon, &snapshot, &[]).await?;
    assert!(code == 1 && text.contains("its page size is invalid"), "{text}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn scan_lists_exactly_the_objects_that_vault_cannot_decrypt() -> lab::Result {
    let (bao, etcd, daemon) = start().await?;
    let mut values = encrypt_objects(&daemon, "lost").await?;
    let mut lost: Vec<_> = values.iter().map(|(key, _)| format!("  {key}")).collect();
    lost.sort();
    bao.admin().rotate(KEY).await?;
    daemon.wait_readyz("kube:v2:", WAIT_TIMEOUT).await?;
    values.extend(encrypt_objects(&daemon, "intact").await?);
    let foreign = sample::v2(&[1; 100], "other-plugin", vec![0xff; 60]);
    values.push(("/registry/secrets/foreign/a".to_owned(), foreign));
    etcd.client().put_all(&values).await?;
    let snapshot = etcd.directory().join("backup.db");
    save(&etcd, &snapshot).await?;
    bao.admin().set_min_decryption_version(KEY, 2).await?;

    let (code, text) = verify(&daemon, &snapshot, &[]).await?;
    assert!(code == 2 && text.contains("add --list-undecryptable"), "{text}");
    assert!(count_failed_calls(&daemon).await? < OBJECTS, "only the list needs every DEK");

    let (code, text) = verify(&daemon, &snapshot, &["--list-undecryptable"]).await?;
    let listed: Vec<_> = text.lines().filter(|line| line.starts_with("  /")).collect();
    assert!(code == 2 && listed == lost, "{text}");
    let heading = text.lines().find(|line| line.starts_with("Undecryptable objects")).unwrap();
    assert!(heading.contains("(kube v1, provider vault)"), "{heading}");
    assert!(heading.contains("below min_decryption_version"), "{heading}");
    Ok(())
}

/// Each request waits for its timeout, and a wildcard covers dozens of resources.
#[tokio::test]
#[ignore = "needs etcd"]
async fn scan_does_not_test_every_resource_while_vault_is_down() -> lab::Result {
    const RESOURCES: usize = 30;
    let (bao, etcd, daemon) = start().await?;
    let dek = daemon.kms().v2().encrypt(&[7; 32], "uid").await?;
    let value = sample::v2(&[1; 100], &dek.key_id, dek.ciphertext);
    let resources = (1..RESOURCES).map(|n| format!("kind{n}")).chain(["secrets".to_owned()]);
    let values: Vec<_> =
        resources.map(|name| (format!("/registry/{name}/default/a"), value.clone())).collect();
    etcd.client().put_all(&values).await?;
    let snapshot = etcd.directory().join("backup.db");
    save(&etcd, &snapshot).await?;
    bao.kill();

    let (code, text) = verify(&daemon, &snapshot, &[]).await?;

    assert!(code == 1 && text.contains("could not be tested"), "{text}");
    let calls = count_failed_calls(&daemon).await?;
    assert!((1..RESOURCES).contains(&calls), "{calls} calls");
    assert!(!text.contains("/default/a"), "an untested object is named: {text}");
    Ok(())
}
