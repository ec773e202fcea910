//! HashiCorp Vault with file storage, one of whose files is unreadable or damaged. Vault responds with
//! 403 if it may not open a file.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use lab::{Cluster, Context as _, Daemon, WAIT_TIMEOUT, eventually, fail};

use crate::DAEMON;
use crate::daemon::keyring::outage::{READY, ROLE, protect, wait_stored, with_state_key};
use crate::support::{Run as _, cli, problem_kinds};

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

    daemon.stop().await?;
    make_unreadable(&vault, &key_file(&vault)?).await?;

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

#[tokio::test]
#[ignore = "needs HashiCorp Vault and user namespaces"]
async fn a_damaged_key_file_is_a_sign_of_a_loss_that_keeps_the_local_key() -> lab::Result {
    let vault = start_vault().await?;
    let (config, _) = protect(vault.admin(), vault.config(&["kube"]).await?, "30s").await?;
    let directory = tempfile::tempdir_in("/var/tmp")?;
    let daemon = Daemon::start(DAEMON, with_state_key(&config, directory.path())).await?;
    daemon.wait_readyz(READY, WAIT_TIMEOUT).await?;
    let encrypted = daemon.kms().v2().encrypt(&SEED, "uid").await?;

    let key_file = key_file(&vault)?;
    let intact = fs::read(&key_file)?;
    rewrite(&vault, &key_file, &intact[..100]).await?;
    daemon.wait_readyz("there has been a sign that Vault has lost the key", WAIT_TIMEOUT).await?;
    daemon.wait_readyz("the key is damaged in Vault's storage", WAIT_TIMEOUT).await?;
    let status = cli(["status", "--running", &daemon.admin_url().await?]).run().await?;
    assert!(status.stdout.starts_with("Vault may have lost the key kube"), "{status}");

    let kept = || async {
        Ok(problem_kinds(&daemon.metrics().await?).contains("local_key_kept").then_some(()))
    };
    eventually("the local key has expired", 2 * WAIT_TIMEOUT, kept).await?;
    wait_stored(&directory.path().join("state")).await?;
    daemon.kms().with_apiserver_deadline().v2().decrypt(&encrypted, "uid").await.unwrap_err();

    rewrite(&vault, &key_file, &intact).await?;
    let is_quiet = || async {
        if !problem_kinds(&daemon.metrics().await?).is_empty() {
            fail!("{}", daemon.admin_get("/readyz").await?.1);
        }
        Ok(Some(()))
    };
    eventually("the report has ended", WAIT_TIMEOUT, is_quiet).await?;
    assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, SEED);
    Ok(())
}

async fn start_vault() -> lab::Result<Cluster> {
    let vault = Cluster::builder().hashicorp_vault().file_storage().start().await?;
    vault.create_keys(&["kube"]).await?;
    Ok(vault)
}

fn key_file(vault: &Cluster) -> lab::Result<PathBuf> {
    let mounts = list_storage(vault, "logical")?;
    let mut candidates = mounts.iter().map(|mount| mount.join("policy/_kube"));
    candidates.find(|file| file.exists()).context("no key file")
}

/// Changes the contents of `file`, and restarts Vault to empty its cache.
async fn rewrite(vault: &Cluster, file: &Path, contents: &[u8]) -> lab::Result {
    vault.node(0).terminate().await?;
    fs::write(file, contents)?;
    vault.heal().await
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
