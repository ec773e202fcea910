//! A Transit mount that was moved looks like a lost key, but needs another repair.

use lab::{Daemon, RELOAD_SUCCEEDED, WAIT_TIMEOUT, policy_for_mount};
use serde_json::json;

use super::{
    DEK, KEY, check, check_beside, ready_daemon, status_with, vault, wait_for_round_trip,
    with_admin_port,
};
use crate::DAEMON;
use crate::daemon::keyring::outage::{READY, protect};
use crate::support::problem_kinds;

const MOVED: &str = "the mount of the Transit key transit/kube was moved or disabled";

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_moved_mount_is_reported_and_a_reload_switches_to_it() -> lab::Result {
    let (vault, config) = vault().await?;
    let mut policy = String::new();
    for mount in ["transit", "k8s/transit"] {
        policy += &policy_for_mount(mount, &[KEY]);
        policy += &format!("path \"{mount}/hmac/{KEY}\" {{ capabilities = [\"update\"] }}\n");
    }
    vault.admin().write_policy("kms", &policy).await?;
    let token = vault.admin().create_token(json!({ "policies": ["kms"], "ttl": "2h" })).await?;
    let config = with_admin_port(config.token(&token).with("outage", json!({ "enabled": true })))?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_readyz("ready, with the local keys of v1", WAIT_TIMEOUT).await?;
    let encrypted = daemon.kms().v2().encrypt(&DEK, "uid").await?;

    vault.admin().move_mount("k8s/transit").await?;
    status_with(&daemon, MOVED)
        .await?
        .expect(
            2,
            &[MOVED, "move it back", "If the mount was disabled", "the local keys still decrypt"],
        )
        .expect_none_of(&["not been derived", "from a backup"]);
    check_beside(&daemon).await?.expect(2, &["whether the mount was moved", MOVED]);
    // A disabled mount looks the same, so the key counts as lost.
    assert!(problem_kinds(&daemon.metrics().await?).contains("mount_moved"));
    daemon.kms().v2().encrypt(&DEK, "uid").await.unwrap_err();

    daemon.reload(config.with("transitPath", "k8s/transit"), RELOAD_SUCCEEDED).await?;
    wait_for_round_trip(&daemon).await?;
    assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, DEK);
    let problems = problem_kinds(&daemon.metrics().await?);
    for loss in ["key_lost", "mount_moved", "other_vault", "version_lost"] {
        assert!(!problems.contains(loss), "{problems:?}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn moving_the_mount_back_clears_the_finding() -> lab::Result {
    let (vault, config) = vault().await?;
    let daemon = ready_daemon(config).await?;
    vault.admin().move_mount("k8s/transit").await?;
    status_with(&daemon, MOVED).await?;

    // A read that fails for another reason must not change the diagnosis. `status` reads the key again.
    vault.seal().await?;
    status_with(&daemon, "unseal it").await?.expect(2, &[MOVED]);
    vault.unseal().await?;
    vault.wait_active().await?;

    vault.admin().transit("k8s/transit").move_mount("transit").await?;
    wait_for_round_trip(&daemon).await
}

/// OpenBao responds as it does for a deleted namespace, so the key counts as lost.
#[tokio::test]
#[ignore = "needs OpenBao"]
async fn a_sealed_parent_namespace_is_named_as_a_cause_on_openbao() -> lab::Result {
    const CAUSE: &str = "a parent namespace may be sealed";
    lab::require_openbao("sealable namespaces")?;
    let (vault, config) = vault().await?;
    let root = vault.admin();
    let seal = json!({ "seal": r#"seal "shamir" { shares = 1, threshold = 1 }"# });
    let created = root.write("sys/namespaces/parent", seal).await?;
    let unseal_key = json!({ "key": created["data"]["key_shares"][0] });
    root.write("sys/namespaces/parent/unseal", unseal_key.clone()).await?;
    root.in_namespace("parent").create_namespace("child").await?;
    let child = root.in_namespace("parent/child");
    child.mount_transit().await?;
    child.create_key(KEY).await?;
    let root_login =
        config.clone().with("keyNames", json!([{ "name": KEY, "namespace": "parent/child" }]));
    let (config, _) = protect(&child, config.with("namespace", "parent/child"), "1h").await?;
    let daemon = ready_daemon(config).await?;
    daemon.wait_readyz(READY, WAIT_TIMEOUT).await?;
    let encrypted = daemon.kms().v2().encrypt(&DEK, "uid").await?;

    root.write("sys/namespaces/parent/seal", json!({})).await?;
    status_with(&daemon, MOVED).await?.expect(2, &[CAUSE, "Details:", MOVED, CAUSE]);
    check_beside(&daemon).await?.expect(2, &["FAIL no token", CAUSE, "running daemon"]);
    check(&root_login).await?.expect(2, &["FAIL read", CAUSE, "namespace not found"]);
    daemon.kms().v2().encrypt(&DEK, "uid").await.unwrap_err();

    root.write("sys/namespaces/parent/unseal", unseal_key).await?;
    wait_for_round_trip(&daemon).await?;
    assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, DEK);
    Ok(())
}
