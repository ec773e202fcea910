//! What `status`, `check --online` and `scan` print for each fault of Vault, of a key and of the
//! node. `apiserver::verdicts` covers the stages of a cluster's life.
//!
//! A transcript pins the wording. For each situation, the tests also try what the verdicts claim,
//! and follow any advice to change the daemon's files.

use std::fs;
use std::os::unix::net::UnixListener;
use std::time::Duration;

use lab::{
    Authority, Cluster, Config, DevNode, FaultProxy, RELOAD_FAILED, ReverseProxy, WAIT_TIMEOUT,
};
use serde_json::json;

use self::node::{KEY, Node, OLD_KEY};
use crate::replace;

mod claims;
mod node;

// === Vault is unavailable ===

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_sealed_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    node.expect("none").await?;
    node.vault.seal().await?;
    node.expect("sealed").await?;
    node.reboot().await?;
    node.expect("sealed-after-reboot").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_sealed_without_outage_protection_on_openbao() -> lab::Result {
    let (node, _) = Node::start_unprotected().await?;
    node.vault.seal().await?;
    node.expect("sealed-without-protection").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_sealed_and_a_secret_predates_outage_protection_on_openbao() -> lab::Result {
    let (mut node, dek) = Node::start_unprotected().await?;
    node.restart().await?;
    node.wait_for_local_key().await?;
    node.daemon.kms().v2().decrypt(&dek, "uid").await?;
    node.expect("unprotected-secret").await?;
    node.vault.seal().await?;
    node.expect("sealed-with-unprotected-secret").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_down_with_a_stored_state_key_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    fs::remove_file(node.file("state-key.volatile"))?;
    node.restart().await?;
    node.wait_for_local_key().await?;
    node.vault.kill();
    node.expect("down-with-stored-state-key").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn one_address_and_then_all_addresses_are_down_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    let second = FaultProxy::start(node.vault.authority()).await?;
    second.refuse().await?;
    node.restart_with("addr", json!([node.vault.address(), second.https()])).await?;
    node.expect_advice("one-address-down").await?;
    node.edit("addr", json!([node.vault.address()]))?;
    node.expect_advice("dead-address-removed").await?;
    node.check_online_and_reload().await?;

    node.restart_with("addr", json!([node.vault.address(), second.https()])).await?;
    node.wait_for_local_key().await?;
    node.vault.kill();
    node.expect("all-addresses-down").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_vault_of_an_old_key_is_sealed_on_openbao() -> lab::Result {
    let (mut node, _) = Node::start_unprotected().await?;
    let old = DevNode::start().await?;
    old.create_keys(&[OLD_KEY]).await?;
    let clusters = [("new", &node.config), ("old", &old.config(&[OLD_KEY]).await?)];
    node.config = Config::clusters(&clusters).without("outage");
    old.seal().await?;
    let keys = json!([{ "name": KEY, "cluster": "new" }, { "name": OLD_KEY, "cluster": "old" }]);
    node.restart_with("keyNames", keys).await?;
    node.expect("second-vault-sealed").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_has_a_certificate_of_another_ca_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    replace(&node.file("ca.pem"), Authority::new("other")?.pem())?;
    node.restart_with("vaultCACert", json!(node.file("ca.pem"))).await?;
    node.expect_advice("untrusted-certificate").await?;
    node.edit("vaultCACert", json!(node.vault.ca_file()))?;
    node.check_online_and_reload().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_frozen_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    node.vault.freeze()?;
    node.expect("frozen").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_quota_rejects_requests_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    let quota =
        json!({ "rate": 1.0, "interval": "5m", "block_interval": "5m", "path": "transit/" });
    node.vault.admin().set_rate_limit("kms", quota).await?;
    node.expect("rate-limited").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_slow_on_openbao() -> lab::Result {
    let (mut node, _) = Node::start_unprotected().await?;
    // With delayed TLS handshakes too, calls would miss their deadline.
    let proxy = FaultProxy::start(node.vault.http()).await?;
    node.config = node.config.clone().without("outage");
    node.restart_with("addr", json!([proxy.url("http")])).await?;
    node.expect_healthy().await?;
    // This is as long as `status` waits for Vault.
    proxy.delay(Duration::from_secs(1));
    node.expect_verdicts("slow", &["status"]).await?;
    node.store_secret("cache").await?;
    node.decrypt_secrets().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_too_slow_for_calls_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    let _proxy = node.slow_down_vault().await?;
    node.expect_verdicts("too-slow", &["status", "check --online"]).await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_too_slow_for_a_node_without_protection_on_openbao() -> lab::Result {
    let (mut node, _) = Node::start_unprotected().await?;
    node.config = node.config.clone().without("outage");
    let _proxy = node.slow_down_vault().await?;
    node.expect_verdicts("too-slow-without-protection", &["status", "check --online"]).await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_audit_disk_is_full_on_openbao() -> lab::Result {
    let mut node = Node::start_on(Cluster::builder().nodes(1), |config| config).await?;
    node.vault.node(0).fill_audit_disk().await?;
    node.expect_verdicts("audit-disk-full", &["status", "check --online"]).await?;
    node.reboot().await?;
    node.expect_verdicts("audit-disk-full-after-reboot", &["status"]).await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn only_a_standby_survives_on_openbao() -> lab::Result {
    let mut node = Node::start_on(Cluster::builder(), |config| config).await?;
    node.keep_only_a_standby().await?;
    node.expect_verdicts("no-quorum-on-openbao", &["status", "check --online"]).await
}

#[tokio::test]
#[ignore = "needs etcd and HashiCorp Vault"]
async fn only_a_standby_survives_on_hashicorp_vault() -> lab::Result {
    // Only `status` makes this daemon read the key.
    let idle = json!({ "refresh": "1h", "activationDelay": "2h" });
    let change = |config: Config| config.without("outage").with("rotation", idle);
    let mut node = Node::start_on(Cluster::builder().hashicorp_vault(), change).await?;
    node.keep_only_a_standby().await?;
    claims::assert_true(&node, &[node.verdict("status").await?]).await?;
    node.expect_verdicts("no-quorum-on-vault", &["status", "check --online"]).await
}

#[tokio::test]
#[ignore = "needs etcd, nginx and OpenBao"]
async fn a_load_balancer_hides_the_active_node_on_openbao() -> lab::Result {
    let mut node = Node::start_on(Cluster::builder(), |config| config).await?;
    let standby = node.vault.standby().await?.address();
    let proxy = ReverseProxy::nginx(standby, "proxy_hide_header X-Vault-Index;").await?;
    node.restart_with("addr", json!([proxy.address()])).await?;
    node.wait_for_local_key().await?;
    node.expect_verdicts("active-node-hidden", &["status"]).await
}

#[tokio::test]
#[ignore = "needs etcd, nginx and OpenBao"]
async fn a_lease_count_quota_rejects_the_login_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    // Only Vault Enterprise has these quotas.
    let quota = r#"location /v1/auth/approle/login {
        return 429 '{"errors":["lease count quota exceeded"]}';
    }"#;
    let proxy = ReverseProxy::nginx(node.vault.address(), quota).await?;
    node.restart_with("addr", json!([proxy.address()])).await?;
    node.expect_verdicts("lease-count-quota", &["status", "check --online"]).await?;
    node.daemon.wait_readyz("vault list sys/quotas/lease-count", WAIT_TIMEOUT).await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_local_key_is_erased_while_vault_is_sealed_or_down_on_openbao() -> lab::Result {
    for is_sealed in [true, false] {
        let mut node = Node::start().await?;
        // Until the active node has listed the key, erasing it is delayed for ten minutes.
        node.expect_healthy().await?;
        if is_sealed {
            node.vault.seal().await?;
        } else {
            node.vault.kill();
        }
        node.set_max_age("2s").await?;
        node.daemon.wait_for_log("Erased a local key", WAIT_TIMEOUT).await?;
        node.set_max_age("12h").await?;
        node.decrypt_secrets().await.unwrap_err();
    }
    Ok(())
}

// === Vault denies access ===

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_secret_id_is_destroyed_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    node.destroy_secret_id().await?;
    // A reload makes the daemon test its next login.
    node.daemon.sighup()?;
    node.expect_advice("secret-id-destroyed").await?;
    node.install_new_secret_id().await?;
    node.check_online_and_reload().await?;

    node.destroy_secret_id().await?;
    node.restart().await?;
    node.expect_advice("secret-id-destroyed-after-restart").await?;
    node.install_new_secret_id().await?;
    node.check_online_and_reload().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_policy_denies_the_key_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    node.deny("transit/").await?;
    node.expect("policy-denies-key").await?;
    node.restore_policy().await?;
    node.daemon.wait_readyz("[+] outage protection", WAIT_TIMEOUT).await?;
    node.check_online_and_reload().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_policy_denies_reading_the_key_on_openbao() -> lab::Result {
    let (node, _) = Node::start_unprotected().await?;
    node.deny("transit/keys/").await?;
    node.expect("policy-denies-read").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_policy_denies_the_derivation_of_local_keys_on_openbao() -> lab::Result {
    let (mut node, _) = Node::start_unprotected().await?;
    node.deny("transit/hmac/").await?;
    node.restart().await?;
    node.expect("policy-denies-hmac").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_secret_id_file_is_not_text_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    let secret_id = fs::read_to_string(node.file("secret-id"))?;
    fs::write(node.file("secret-id"), [secret_id.as_bytes(), b"\xa0"].concat())?;
    node.restart().await?;
    node.expect_advice("secret-id-not-text").await?;
    replace(&node.file("secret-id"), &secret_id)?;
    node.check_online_and_reload().await
}

// === A key is missing ===

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_key_is_deleted_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    node.vault.admin().delete_key(KEY).await?;
    node.expect("key-deleted").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_entry_names_another_key_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    let entries = json!(node.config.get("knownKeys"));
    node.restart_with("knownKeys", json!(["prod-1:v1@1767225600"])).await?;
    node.expect_advice("key-mismatch").await?;
    node.edit("knownKeys", entries)?;
    node.check_online_and_reload().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_mount_is_moved_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    node.vault.admin().move_mount("elsewhere").await?;
    node.expect("mount-moved").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_restore_loses_the_active_version_on_openbao() -> lab::Result {
    let (mut node, _) = Node::start_unprotected().await?;
    let backup = node.back_up_key().await?;
    node.rotate().await?;
    node.store_secret("cache").await?;
    node.vault.admin().restore(KEY, &backup).await?;
    node.expect("version-lost").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_restore_loses_a_pending_version_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    node.restart_with("rotation", json!({ "refresh": "1s", "activationDelay": "72h" })).await?;
    let backup = node.back_up_key().await?;
    node.vault.admin().rotate(KEY).await?;
    node.daemon.wait_readyz("the local keys of v1, v2", WAIT_TIMEOUT).await?;
    node.vault.admin().restore(KEY, &backup).await?;
    node.expect_advice("pending-version-lost").await?;
    let (_, details) = node.daemon.admin_get("/readyz").await?;
    let key_id = details.split("`retired: [").nth(1).and_then(|rest| rest.split(']').next());
    node.edit("retired", json!([key_id]))?;
    node.check_and_reload().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_version_is_archived_too_early_on_openbao() -> lab::Result {
    let (node, dek) = Node::start_unprotected().await?;
    node.rotate().await?;
    node.vault.admin().set_min_decryption_version(KEY, 2).await?;
    node.daemon.kms().v2().decrypt(&dek, "uid").await.unwrap_err();
    node.expect("version-archived").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_key_is_removed_from_the_configuration_on_openbao() -> lab::Result {
    let mut node = Node::start_with(|config| config.without("outage").keys(&[OLD_KEY])).await?;
    node.store_secret("db").await?;
    node.restart().await?;
    node.expect_advice("key-not-configured").await?;
    node.edit("keyNames", json!([KEY, OLD_KEY]))?;
    node.check_online_and_reload().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_configured_key_does_not_exist_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    node.vault.admin().delete_key(OLD_KEY).await?;
    node.restart_with("keyNames", json!([KEY, OLD_KEY])).await?;
    node.expect_advice("key-not-found").await?;
    node.edit("keyNames", json!([KEY]))?;
    node.edit("retired", json!([OLD_KEY]))?;
    node.check_online_and_reload().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_loses_its_storage_on_openbao() -> lab::Result {
    let mut node = Node::start_on(Cluster::builder().nodes(1), |config| config).await?;
    node.vault.node(0).erase_storage().await?;
    expect_kept_key(&mut node, "uninitialized").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn vault_is_initialized_again_on_openbao() -> lab::Result {
    let mut node = Node::start_on(Cluster::builder().nodes(1), |config| config).await?;
    node.vault.node(0).erase_storage().await?;
    node.vault.node(0).initialize().await?;
    expect_kept_key(&mut node, "rebuilt").await
}

/// Expects the transcripts before and after the local key expires, and that the daemon keeps it.
async fn expect_kept_key(node: &mut Node<Cluster>, name: &str) -> lab::Result {
    node.expect_verdicts(name, &["status", "check --online"]).await?;
    node.set_max_age("2s").await?;
    node.expect_verdicts(&format!("{name}-after-max-age"), &["status"]).await?;
    node.daemon.wait_for_log("may be the last copy", WAIT_TIMEOUT).await?;
    let (_, status) = node.daemon.admin_get("/statusz").await?;
    assert!(status.contains("may be the last copy"), "{status}");
    node.decrypt_secrets().await.unwrap_err();
    node.set_max_age("12h").await?;
    node.decrypt_secrets().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_file_points_at_another_vault_on_openbao() -> lab::Result {
    let (mut node, _) = Node::start_unprotected().await?;
    // Without an entry, only the daemon's record shows that the other Vault has another key.
    let original = node.config.clone().without("outage").without("knownKeys");
    let other = DevNode::start().await?;
    other.create_keys(&[KEY]).await?;
    let other_config = other.config(&[KEY]).await?;
    node.config = original.clone();
    for setting in ["addr", "vaultCACert", "roleID", "secretIDFile"] {
        node.edit(setting, json!(other_config.get(setting)))?;
    }
    node.expect_verdicts("other-vault-in-file", &["check --online"]).await?;

    node.daemon.reload(&node.config, RELOAD_FAILED).await?;
    node.expect_verdicts("other-vault-rejected", &["status", "check --online"]).await?;
    node.edit("log", json!({ "level": "debug" }))?;
    node.expect_verdicts("other-vault-rejected-and-edited", &["check --online"]).await?;

    node.restart().await?;
    node.expect_verdicts("other-vault-after-restart", &["status", "check --online"]).await?;
    node.daemon.write_config(original)?;
    node.check_and_reload().await
}

// === The node has a problem ===

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_reload_is_rejected_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    node.daemon.reload(node.config.clone().keys(&[OLD_KEY]), RELOAD_FAILED).await?;
    node.expect_advice("reload-rejected").await?;
    node.daemon.write_config(&node.config)?;
    node.check_online_and_reload().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_state_key_is_lost_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    fs::remove_file(node.file("state-key"))?;
    node.restart().await?;
    node.expect_advice("state-key-lost").await?;
    replace(&node.file("state-key"), &"c".repeat(32))?;
    node.check_and_reload().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_daemon_is_stopped_on_openbao() -> lab::Result {
    let node = Node::start().await?;
    node.daemon.stop().await?;
    node.expect("daemon-stopped").await?;
    node.vault.seal().await?;
    node.expect("daemon-stopped-and-sealed").await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_typo_is_corrected_after_a_rejected_reload_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    let log = json!({ "level": "debug" });
    node.daemon.reload(node.config.clone().with("logg", log.clone()), RELOAD_FAILED).await?;
    node.edit("log", log)?;
    node.expect_advice("typo-corrected").await?;
    node.check_online_and_reload().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_change_requires_a_restart_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    node.edit("log", json!({ "format": "json" }))?;
    node.vault.seal().await?;
    node.expect_verdicts("restart-required-while-sealed", &["check"]).await?;

    node.vault.unseal().await?;
    node.daemon.reload(&node.config, RELOAD_FAILED).await?;
    node.expect_verdicts("restart-required", &["status", "check", "check --online"]).await?;
    node.restart().await?;
    node.expect_healthy().await
}

/// A unit test of the daemon waits for the ten minutes, and then reloads.
#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn a_key_is_removed_too_early_on_openbao() -> lab::Result {
    let mut node = Node::start_with(|config| config.keys(&[OLD_KEY, KEY])).await?;
    node.store_secret("db").await?;
    node.restart_with("keyNames", json!([KEY, OLD_KEY])).await?;
    node.decrypt_secrets().await?;
    node.edit("keyNames", json!([KEY]))?;
    node.edit("retired", json!([OLD_KEY]))?;
    node.daemon.reload(&node.config, RELOAD_FAILED).await?;
    node.expect_verdicts("key-removed-too-early", &["status", "check"]).await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_socket_is_deleted_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    fs::remove_file(node.daemon.socket())?;
    node.expect_advice("socket-deleted").await?;
    node.restart().await?;
    node.expect_healthy().await
}

#[tokio::test]
#[ignore = "needs etcd and OpenBao"]
async fn the_socket_is_replaced_on_openbao() -> lab::Result {
    let mut node = Node::start().await?;
    // With a rename, the path is never missing.
    let other_socket = node.daemon.socket().with_extension("new");
    drop(UnixListener::bind(&other_socket)?);
    fs::rename(other_socket, node.daemon.socket())?;
    node.expect_verdicts("socket-replaced", &["status"]).await?;
    node.restart().await?;
    node.expect_healthy().await
}
