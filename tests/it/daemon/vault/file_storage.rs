//! HashiCorp Vault with file storage, which responds with 403 if it may not open one of its files.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use lab::{Cluster, Context as _, Daemon, WAIT_TIMEOUT, eventually};

use crate::DAEMON;
use crate::daemon::keyring::outage::{READY, ROLE, protect, wait_stored, with_state_key};

const SEED: [u8; 32] = [7; 32];

#[tokio::test]
#[ignore = "needs HashiCorp Vault and user namespaces"]
async fn an_unreadable_key_file_is_an_outage_and_not_a_denial() -> lab::Result {
    let vault = start_vault().await?;
    let (config, _) = protect(vault.admin(), vault.config(&["kube"]).await?, "12h").await?;
    let config = with_state_key(&config, vault.directory());
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_readyz(READY, WAIT_TIMEOUT).await?;
    wait_stored(&vault.directory().join("state")).await?;
    let encrypted = daemon.kms().v2().encrypt(&SEED, "uid").await?;

    let mounts = list_storage(&vault, "logical")?;
    let key_file = mounts.iter().map(|mount| mount.join("policy/_kube")).find(|file| file.exists());
    daemon.stop().await?;
    make_unreadable(&vault, &key_file.context("no key file")?).await?;

    // A denial would remove the local key from the state file, so the second start would lack it.
    for _ in 0..2 {
        let daemon = Daemon::start(DAEMON, &config).await?;
        daemon.wait_readyz(": permission denied (HTTP 403)", WAIT_TIMEOUT).await?;
        daemon.wait_readyz("without Vault for another 11h", WAIT_TIMEOUT).await?;
        let (_, report) = daemon.admin_get("/readyz").await?;
        assert!(!report.contains("denies") && !report.contains("does not allow"), "{report}");
        assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, SEED);
        daemon.stop().await?;
    }

    // The storage error does not hide a real denial.
    let daemon = Daemon::start(DAEMON, &config).await?;
    vault.admin().delete_policy(ROLE).await?;
    daemon.wait_readyz("so it will be erased in 14m", WAIT_TIMEOUT).await
}

#[tokio::test]
#[ignore = "needs HashiCorp Vault and user namespaces"]
async fn a_token_whose_file_is_unreadable_is_replaced() -> lab::Result {
    let vault = start_vault().await?;
    let other_files = list_storage(&vault, "sys/token/id")?;
    let daemon = Daemon::start(DAEMON, vault.config(&["kube"]).await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    let files = list_storage(&vault, "sys/token/id")?;
    let token_file = files.iter().find(|file| !other_files.contains(file));
    make_unreadable(&vault, token_file.context("no token file")?).await?;
    let v1 = daemon.kms().v1();
    eventually("Vault encrypts", WAIT_TIMEOUT, || async { Ok(Some(v1.encrypt(&SEED).await?)) })
        .await?;
    assert_eq!(vault.count_requests("auth/approle/login"), 2);
    Ok(())
}

async fn start_vault() -> lab::Result<Cluster> {
    let vault = Cluster::builder().hashicorp_vault().file_storage().start().await?;
    vault.create_keys(&["kube"]).await?;
    Ok(vault)
}

/// Lists a directory of Vault's storage.
fn list_storage(vault: &Cluster, directory: &str) -> lab::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(vault.node(0).directory().join("data").join(directory))?;
    entries.map(|entry| Ok(entry?.path())).collect()
}

/// Removes all permissions from `file`, and restarts Vault to empty its cache.
async fn make_unreadable(vault: &Cluster, file: &Path) -> lab::Result {
    vault.node(0).terminate().await?;
    fs::set_permissions(file, Permissions::from_mode(0o000))?;
    vault.heal().await
}
