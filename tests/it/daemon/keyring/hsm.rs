//! Keys whose material is in an HSM. OpenBao's own Transit engine takes the place of the HSM.

use lab::{Config, Daemon, DevNode, RELOAD_SUCCEEDED, WAIT_TIMEOUT};
use serde_json::json;

use crate::DAEMON;

const DEK: [u8; 32] = [7; 32];
const HSM: &str = "sys/external-keys/configs/hsm";

/// Lets `name` in the HSM stand for another key.
async fn set(bao: &DevNode, name: &str, key: &str) -> lab::Result {
    let admin = bao.admin();
    admin.write(&format!("{HSM}/keys/{name}"), json!({ "name": key, "version": 1 })).await?;
    admin.write(&format!("{HSM}/keys/{name}/grants/transit"), json!({})).await.map(drop)
}

async fn start() -> lab::Result<(DevNode, Config)> {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube", "one", "two", "three"]).await?;
    let admin = bao.admin();
    let engine = json!({
        "plugin": "transit", "token": bao.root_token(), "address": bao.http(),
        "mount_path": "transit",
    });
    admin.write(HSM, engine).await?;
    set(&bao, "kube-1", "one").await?;
    set(&bao, "kube-2", "two").await?;
    let key = json!({ "type": "external-key", "external_key_ref": "hsm:kube-1" });
    admin.write("transit/keys/in-hsm", key).await?;
    let config = bao.config(&["kube", "in-hsm"]).await?;
    Ok((bao, config.with("outage", json!({ "enabled": false }))))
}

#[tokio::test]
#[ignore = "needs OpenBao"]
async fn a_key_in_an_hsm_encrypts_and_is_rotated_on_openbao() -> lab::Result {
    lab::require_openbao("keys in an HSM")?;
    let (bao, config) = start().await?;
    let state = bao.directory().join("state").display().to_string();
    let config = config.with("stateDir", state);
    let mut daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let mut responses = vec![daemon.kms().v2().encrypt(&DEK, "uid").await?];
    // From an ordinary key to the one in the HSM.
    let in_hsm = config.clone().keys(&["in-hsm", "kube"]);
    daemon.reload(&in_hsm, RELOAD_SUCCEEDED).await?;
    daemon.wait_readyz("[+] kek in-hsm: in-hsm:v1:", WAIT_TIMEOUT).await?;
    responses.push(daemon.kms().v2().encrypt(&DEK, "uid").await?);

    let next = json!({ "external_key_ref": "hsm:kube-2" });
    bao.admin().write("transit/keys/in-hsm/rotate", next).await?;
    daemon.wait_readyz("[+] kek in-hsm: in-hsm:v2:", WAIT_TIMEOUT).await?;
    responses.push(daemon.kms().v2().encrypt(&DEK, "uid").await?);
    daemon.stop().await?;
    // Nothing needs the old version, so an operator has deleted it.
    bao.admin().call("DELETE", &format!("{HSM}/keys/kube-1"), json!(null)).await?;
    daemon = Daemon::start(DAEMON, &in_hsm).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    responses.push(daemon.kms().v2().encrypt(&DEK, "uid").await?);
    assert_eq!(responses[3].key_id, responses[2].key_id, "after a restart");
    let new_node = Daemon::start(DAEMON, bao.config(&["in-hsm"]).await?).await?;
    new_node.wait_ready(WAIT_TIMEOUT).await?;
    assert_eq!(new_node.kms().v2().encrypt(&DEK, "uid").await?.key_id, responses[2].key_id);
    set(&bao, "kube-1", "one").await?;
    // And back.
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    responses.push(daemon.kms().v2().encrypt(&DEK, "uid").await?);
    assert_eq!(responses[4].key_id, responses[0].key_id);
    for encrypted in &responses {
        assert_eq!(daemon.kms().v2().decrypt(encrypted, "uid").await?, DEK);
    }
    Ok(())
}

/// Such a node only remembers a ciphertext of the version that was deleted.
#[tokio::test]
#[ignore = "needs OpenBao"]
async fn a_node_that_was_off_during_a_rotation_works_without_the_old_version_on_openbao()
-> lab::Result {
    lab::require_openbao("keys in an HSM")?;
    let (bao, config) = start().await?;
    let state = bao.directory().join("state").display().to_string();
    let rotation = json!({ "refresh": "1s", "activationDelay": "1h" });
    let config = config.keys(&["in-hsm"]).with("stateDir", state).with("rotation", rotation);
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    daemon.stop().await?;

    let next = json!({ "external_key_ref": "hsm:kube-2" });
    bao.admin().write("transit/keys/in-hsm/rotate", next).await?;
    bao.admin().call("DELETE", &format!("{HSM}/keys/kube-1"), json!(null)).await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_readyz("[+] kek in-hsm: in-hsm:v2:", WAIT_TIMEOUT).await?;
    let encrypted = daemon.kms().v2().encrypt(&DEK, "uid").await?;
    assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, DEK);
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenBao"]
async fn a_different_hsm_key_with_the_same_name_is_detected_on_openbao() -> lab::Result {
    lab::require_openbao("keys in an HSM")?;
    let (bao, config) = start().await?;
    let daemon = Daemon::start(DAEMON, config.keys(&["in-hsm"])).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let encrypted = daemon.kms().v2().encrypt(&DEK, "uid").await?;
    set(&bao, "kube-1", "three").await?;
    daemon.wait_readyz("was deleted or replaced", WAIT_TIMEOUT).await?;
    assert!(daemon.kms().v2().encrypt(&DEK, "uid").await.is_err());
    set(&bao, "kube-1", "one").await?;
    daemon.wait_readyz("[+] kek in-hsm: in-hsm:v1:", WAIT_TIMEOUT).await?;
    assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, DEK);
    Ok(())
}
