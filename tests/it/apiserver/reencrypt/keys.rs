//! Keys that were lost, or replaced by another one.

use lab::apiserver::sample;
use lab::{Config, Daemon, Testbed, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};
use tokio::process::Command;

use super::files::with_manifest;
use super::{OBJECTS, SECRETS, all, reencrypt, reencrypt_all, rotate, run, start};
use crate::DAEMON;

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn objects_are_recovered_after_their_key_is_lost() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = start().await?;
        let before = bed.read(OBJECTS).await?;
        lose_the_key(&bed).await?;
        reencrypt_all(&bed).await?;
        assert_eq!(bed.read(OBJECTS).await?, before);
        a_restarted_kube_apiserver_does_not_delay_recovery(&bed).await?;
        assert_eq!(bed.read(OBJECTS).await?, before);
        a_lost_version_number_is_used_again(&bed).await?;
        assert_eq!(bed.read(OBJECTS).await?, before);
        // For a while, this removes all Secrets from the memory of each kube-apiserver.
        an_undecryptable_object_is_removed(&bed).await
    })
    .await
}

/// The last way out in docs/incidents/lost-key.md.
async fn an_undecryptable_object_is_removed(bed: &Testbed) -> lab::Result {
    let key = "/registry/secrets/default/lost";
    // It names the current key.
    let key_id = bed.daemon.kms().v2().status().await?.key_id;
    let value = sample::v2(&[1; 100], &key_id, b"kube:v1:AAAA".to_vec());
    let value = [b"k8s:enc:kms:v2:vault-v2:", &value[b"k8s:enc:kms:v2:vault:".len()..]].concat();
    bed.etcd.client().put_all(&[(key.to_owned(), value)]).await?;
    let (code, text) = run(&mut reencrypt(bed)).await?;
    assert!(code == 2 && text.contains(&format!("such as {key}\n")), "{text}");
    assert!(!text.contains("Done. "), "{text}");

    bed.kubernetes.spawn(1, &[])?;
    eventually("the restarted kube-apiserver is not ready", WAIT_TIMEOUT, || async {
        let (code, text) = bed.kubernetes.send(1, "GET", "/readyz", &Value::Null).await?;
        Ok((code == 500 && text.to_string().contains("informer-sync")).then_some(()))
    })
    .await?;
    let (code, text) = run(bed.command("scan").args(["--verify", "--list-undecryptable"])).await?;
    assert!(code == 2 && text.contains(&format!("\n  {key}\n")), "{text}");
    bed.etcd.client().delete(key).await?;
    eventually("the restarted kube-apiserver is ready", WAIT_TIMEOUT, || async {
        bed.kubernetes.get(1, "/readyz").await.map(Some)
    })
    .await?;
    bed.kubernetes.wait_listed(2).await
}

/// Makes all objects unreadable: their key version is lost, and their DEKs are no longer in
/// memory. The objects still are.
pub(super) async fn lose_the_key(bed: &Testbed) -> lab::Result {
    bed.rotate().await?;
    let latest = bed.bao.admin().key("kube").await?.latest_version;
    bed.bao.admin().set_min_decryption_version("kube", latest).await?;
    bed.configure(&all("V2, V1, PLAIN")).await?;
    assert_unreadable(bed).await
}

async fn assert_unreadable(bed: &Testbed) -> lab::Result {
    let path = format!("{SECRETS}/object-00000");
    let (code, response) = bed.kubernetes.send(0, "GET", &path, &Value::Null).await?;
    assert_eq!(code, 500, "the objects can still be decrypted: {response}");
    Ok(())
}

/// A kube-apiserver that is started after the loss has no objects in memory, and cannot list them.
async fn a_restarted_kube_apiserver_does_not_delay_recovery(bed: &Testbed) -> lab::Result {
    lose_the_key(bed).await?;
    bed.kubernetes.spawn(1, &[])?;
    eventually("the restarted kube-apiserver cannot list Secrets", WAIT_TIMEOUT, || async {
        let (code, _) = bed.kubernetes.send(1, "GET", SECRETS, &Value::Null).await?;
        Ok((code >= 400).then_some(()))
    })
    .await?;
    reencrypt_all(bed).await?;
    bed.kubernetes.wait_listed(2).await
}

/// Vault is restored from a backup, and then the key is rotated.
async fn a_lost_version_number_is_used_again(bed: &Testbed) -> lab::Result {
    let admin = bed.bao.admin();
    let backups = json!({ "exportable": true, "allow_plaintext_backup": true });
    admin.configure_key("kube", backups).await?;
    let backup = admin.backup("kube").await?;
    rotate(bed).await?;
    reencrypt_all(bed).await?;

    admin.restore("kube", &backup).await?;
    bed.daemon.wait_readyz("is lost", WAIT_TIMEOUT).await?;
    bed.rotate().await?;
    bed.configure(&all("V2, V1, PLAIN")).await?;
    assert_unreadable(bed).await?;
    reencrypt_all(bed).await
}

/// Returns `reencrypt` on a node whose kubeadm manifest has lost the encryption flags, or has them.
/// The daemon's admin address is unknown to it.
pub(super) fn reencrypt_on_kubeadm_node(bed: &Testbed, has_flags: bool) -> Command {
    let flag = if has_flags { ", --encryption-provider-config=/a" } else { "" };
    let manifest = format!("spec: {{containers: [command: [kube-apiserver{flag}]]}}");
    let mut command = with_manifest(reencrypt(bed), &manifest);
    command.env("VAULT_KMS_PROXY_ADMIN__LISTEN", "off");
    command
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn neither_an_unknown_fact_nor_drift_stops_the_rescue() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, &all("V2, V1, PLAIN")).await?;
        bed.create(OBJECTS).await?;
        let flags = "apiServer: {extraArgs: {encryption-provider-config: /a}}";
        let config_map = json!({
            "metadata": { "name": "kubeadm-config" },
            "data": { "ClusterConfiguration": flags },
        });
        bed.kubernetes
            .call(0, "POST", "/api/v1/namespaces/kube-system/configmaps", &config_map)
            .await?;
        let before = bed.read(OBJECTS).await?;
        for (has_flags, expected_code) in [(true, 0), (false, 2)] {
            lose_the_key(&bed).await?;
            let (code, text) = run(&mut reencrypt_on_kubeadm_node(&bed, has_flags)).await?;
            assert_eq!(code, expected_code, "{text}");
            assert_eq!(bed.read(OBJECTS).await?, before);
        }
        Ok(())
    })
    .await
}

/// Starts a daemon without any state on the same socket, and makes kube-apiserver use its `key_id`.
/// Returns the old daemon, which must be kept because it owns the directory of the socket.
async fn replace_daemon(bed: &mut Testbed, config: &Config, key_id: &str) -> lab::Result<Daemon> {
    bed.daemon.stop().await?;
    let daemon = Daemon::builder(DAEMON).config(config).socket(bed.daemon.socket()).start().await?;
    let old_daemon = std::mem::replace(&mut bed.daemon, daemon);
    bed.daemon.wait_readyz(key_id, WAIT_TIMEOUT).await?;
    bed.kubernetes.reload_encryption_config().await?;
    Ok(old_daemon)
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn objects_move_to_an_older_version_only_on_request() -> lab::Result {
    lab::with_kubernetes(async || {
        let mut bed = Testbed::start(DAEMON, 1, &all("V2, PLAIN")).await?;
        rotate(&bed).await?;
        bed.create(OBJECTS).await?;

        // Without its state, a daemon with a longer delay encrypts with the first version again.
        let config =
            bed.bao.config(&["kube"]).await?.with("rotation", json!({ "activationDelay": "1h" }));
        let _old_daemon = replace_daemon(&mut bed, &config, "kube:v1:").await?;

        let before = bed.stored().await?;
        let (code, text) = run(&mut reencrypt(&bed)).await?;
        assert!(code == 2 && bed.stored().await? == before, "{text}");
        let (code, text) = run(reencrypt(&bed).arg("--allow-older-version")).await?;
        assert!(code == 0 && bed.outdated().await?.len() == before.len(), "{text}");
        Ok(())
    })
    .await
}

/// A denial does not prove that the key is lost, but the cache has the only readable copy.
#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn objects_are_rescued_from_a_key_that_vault_denies() -> lab::Result {
    lab::with_kubernetes(async || {
        let mut bed = Testbed::start(DAEMON, 1, &all("V2, PLAIN")).await?;
        bed.create(OBJECTS).await?;
        let before = bed.read(OBJECTS).await?;

        bed.bao.admin().create_key("new").await?;
        let config = bed.bao.config(&["new"]).await?.with("keyNames", json!(["new", "kube"]));
        let _old_daemon = replace_daemon(&mut bed, &config, "new:v1:").await?;
        assert_unreadable(&bed).await?;

        let has_flags = false;
        let (code, text) = run(&mut reencrypt_on_kubeadm_node(&bed, has_flags)).await?;
        assert!(code == 2 && text.contains("Re-encrypted secrets: 10"), "{text}");
        assert_eq!(bed.read(OBJECTS).await?, before);
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn reencrypt_notices_an_emergency_rotation_before_the_daemon_does() -> lab::Result {
    lab::with_kubernetes(async || {
        let mut bed = Testbed::start(DAEMON, 1, &all("V2, PLAIN")).await?;
        let rotation = json!({ "refresh": "1h", "activationDelay": "24h" });
        let config = bed.bao.config(&["kube"]).await?.with("rotation", rotation);
        let (config, _) =
            crate::daemon::keyring::outage::protect(bed.bao.admin(), config, "12h").await?;
        // The command cannot find this admin address, whose `/statusz` would also read the key.
        let config = config
            .with("admin", json!({ "listen": "127.0.0.1:0" }))
            .with("outage", json!({ "enabled": true, "testInterval": "1h" }));
        let _old_daemon = replace_daemon(&mut bed, &config, "the local keys of v1").await?;
        bed.create(OBJECTS).await?;

        bed.bao.admin().rotate("kube").await?;
        bed.bao.admin().set_min_encryption_version("kube", 2).await?;
        let (_, text) = run(reencrypt(&bed).arg("--wait=0s")).await?;
        assert!(text.contains("kube:v2:") && !text.contains("with key kube:v1:"), "{text}");

        bed.daemon.wait_readyz("the local keys of v1, v2", WAIT_TIMEOUT).await?;
        bed.kubernetes.reload_encryption_config().await?;
        reencrypt_all(&bed).await
    })
    .await
}
