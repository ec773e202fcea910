//! `scan --verify --snapshot`: whether a backup of etcd can still be restored, after its keys were
//! rotated, archived, trimmed, and restored in another Vault.

use std::path::Path;

use lab::apiserver::sample;
use lab::{Daemon, DevNode, Etcd, WAIT_TIMEOUT};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::json_output::run_json;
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
    let calls = |labels| daemon.metric("vault_kms_proxy_command_calls_total", labels);
    Ok((calls("").await? - calls(r#"code="Ok""#).await?) as usize)
}

/// Does what `etcdctl snapshot save` does: copies the database, and appends its hash.
pub(crate) async fn save(etcd: &Etcd, file: &Path) -> lab::Result {
    let revision = etcd.client().revision().await?;
    lab::eventually("etcd has written its database", WAIT_TIMEOUT, || async {
        copy(etcd, file)?;
        let scan = cli(["scan", "--output=json", "--snapshot"]).arg(file).run().await?;
        let report: Value = serde_json::from_str(&scan.stdout)?;
        Ok((report["etcdRevision"].as_i64() >= Some(revision)).then_some(()))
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
    assert!(text.contains("This backup can be decrypted with kube v1."), "{text}");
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
    for (cut_off, cause) in [(32, "a copy of member/snap/db"), (512, "its hash does not match")] {
        std::fs::write(&snapshot, &bytes[..bytes.len() - cut_off])?;
        let (code, text) = verify(&daemon, &snapshot, &[]).await?;
        assert!(code == 1 && text.contains(cause), "{text}");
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
    let from_apiserver = "vault_kms_proxy_call_duration_seconds_count";
    assert_eq!(daemon.metric(from_apiserver, r#"method="Decrypt""#).await?, 0.0);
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

/// Takes a snapshot, and checks that `scan` counts as many unencrypted Secrets as there are
/// passwords in the file. Returns that number.
async fn count_unencrypted(etcd: &Etcd, passwords: &[String]) -> lab::Result<usize> {
    let snapshot = etcd.directory().join("backup.db");
    save(etcd, &snapshot).await?;
    let content = String::from_utf8_lossy(&std::fs::read(&snapshot)?).into_owned();
    let readable = passwords.iter().filter(|password| content.contains(*password)).count();

    let report =
        run_json(cli(["scan", "--require-none-on=identity", "--snapshot"]).arg(snapshot)).await?;
    assert_eq!(report["result"] == "passed", readable == 0);
    assert_eq!(report["unencryptedSecretsInFile"], readable);
    Ok(readable)
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn scan_counts_unencrypted_secrets_until_etcd_is_defragmented() -> lab::Result {
    let etcd = Etcd::start().await?;
    let client = etcd.client();
    let passwords: Vec<_> = (0..OBJECTS).map(|n| format!("password-{n:04}")).collect();
    let key = |n| format!("/registry/secrets/default/secret-{n}");
    // Small values never span pages, so a password is overwritten only together with its key.
    let unencrypted = |n: usize| (key(n), format!("k8s\0{:300}", passwords[n]).into_bytes());
    let encrypted = |n| (key(n), sample::v1("vault", "kube:v1:AAAA"));
    client.put_all(&Vec::from_iter((0..OBJECTS).map(unencrypted))).await?;
    client.put_all(&Vec::from_iter((1..OBJECTS).map(encrypted))).await?;
    client.delete(&key(0)).await?;
    assert_eq!(count_unencrypted(&etcd, &passwords).await?, OBJECTS, "in old revisions");

    client.put_all(&[encrypted(1)]).await?;
    client.compact(client.revision().await?).await?;
    assert_ne!(count_unencrypted(&etcd, &passwords).await?, 0, "in free pages");

    client.defragment().await?;
    assert_eq!(count_unencrypted(&etcd, &passwords).await?, 0);
    Ok(())
}
