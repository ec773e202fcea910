//! The hidden `package` subcommand, which the systemd units and the deb and rpm scripts run as
//! root.
//!
//! The *seal key* is unrelated to Vault's seal. It encrypts the *local keys* that the daemon saves
//! in order to keep working during a Vault outage. See `package::credential`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use sd_notify::NotifyState;

use super::{block_on, config_sources, fail, print, print_error};
use crate::config::load;
use crate::config::settings::Settings;
use crate::control_plane::daemon;
use crate::control_plane::paths::{DAEMON_SOCKET, DAEMON_USER};
use crate::file::User;
use crate::package::credential::{self, OnDecryptFailure, Outcome};
use crate::package::{key_access, removal};

/// How long to delay the start of the daemon while waiting for the TPM.
const TPM_TIMEOUT: Duration = Duration::from_secs(25);

/// The initial delay between attempts to decrypt or replace the seal key. The delay doubles after
/// each attempt.
const INITIAL_BACKOFF: Duration = Duration::from_secs(2);

/// The maximum delay between attempts to decrypt or replace the seal key.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Internal commands for the systemd units and the package scripts.
#[derive(Clone, Debug, Subcommand)]
pub enum Package {
    /// Grant the daemon's group read access to the client certificate's private key, and revoke
    /// access that is no longer needed.
    // Unit files copied from earlier releases still use the alias.
    #[command(alias = "before-start")]
    KeyAccess {
        /// Path to the daemon's configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Decrypt or create the seal key, and make it available to the daemon.
    SealKey,
    /// Print a notice if no seal key can be created on this node.
    TestTpm,
    /// Fail if kube-apiserver depends on the daemon, or if that cannot be determined.
    BeforeRemoval,
}

type AnyError = Box<dyn std::error::Error>;

/// Runs a `package` subcommand.
pub fn run(command: Package) -> Result<ExitCode, ExitCode> {
    let result = block_on(async {
        match command {
            Package::KeyAccess { config } => update_key_access(&config),
            Package::SealKey => run_seal_key_service().await,
            Package::TestTpm => {
                warn_if_tpm_unusable().await;
                Ok(())
            }
            Package::BeforeRemoval => prepare_removal().await,
        }
    })?;
    result.map(|()| ExitCode::SUCCESS).map_err(|error| fail(&error))
}

/// Loads the daemon's settings. Returns `None` if they are invalid, and leaves it to `serve` to
/// report the problems.
fn load_settings(config: Option<&Path>) -> Option<Settings> {
    let sources = config_sources(config.map(Path::to_owned));
    load::load_without_auth(&sources).ok().map(|loaded| loaded.settings)
}

fn daemon_user() -> Result<User, AnyError> {
    User::find(DAEMON_USER).ok_or_else(|| format!("the user {DAEMON_USER} does not exist").into())
}

/// Implements `key-access`, which grants and revokes the daemon's access to the private keys of
/// client certificates.
fn update_key_access(config: &Path) -> Result<(), AnyError> {
    key_access::ensure_config_is_protected(config)?;
    // If the file is invalid, the daemon keeps its current configuration, so it still needs the
    // private keys that it can read now.
    let Some(settings) = load_settings(Some(config)) else { return Ok(()) };
    let daemon = daemon_user()?;

    // Do not revoke access to the private key of any configured client certificate. Even if the
    // daemon logs in with an auth method other than `cert`, it needs the certificate for mutual
    // TLS.
    let clients = settings.clusters.iter().filter_map(|cluster| cluster.tls.client.as_ref());
    let needed = clients.map(|client| client.key_file.clone()).collect();
    // Defer any error, so that a failed revocation does not prevent the grants below.
    let revoked =
        key_access::revoke_unneeded(config, needed, &daemon).map(|keys| print_revoked(&keys));

    // Skip missing private keys: `serve` either reports them or waits for kubeadm to create them.
    let login_keys = settings.clusters.iter().filter_map(|cluster| cluster.cert_auth_key_file());
    for key in login_keys.filter(|key| key.exists()) {
        key_access::grant(key, &daemon)?;
    }
    Ok(revoked?)
}

fn print_revoked(keys: &[PathBuf]) {
    for key in keys {
        print(format_args!("Revoked group {DAEMON_USER}'s access to {}.\n", key.display()));
    }
}

/// Installs the seal key for the daemon, and notifies systemd. The seal key is stored as an
/// encrypted systemd credential. If the credential cannot be decrypted, retries until decryption
/// succeeds or the credential is replaced.
async fn run_seal_key_service() -> Result<(), AnyError> {
    let gid = daemon_user()?.gid().ok_or("the daemon's user has no group")?;
    let notify_ready = || sd_notify::notify(&[NotifyState::Ready]);

    let mut first_attempt =
        std::pin::pin!(credential::install_seal_key(gid, OnDecryptFailure::Keep));
    let mut outcome = match tokio::time::timeout(TPM_TIMEOUT, &mut first_attempt).await {
        Ok(outcome) => outcome?,
        Err(_) => {
            // The TPM is slow, so let the daemon start now. The daemon reads the seal key once the
            // file appears.
            notify_ready()?;
            first_attempt.await?
        }
    };
    report_outcome(&outcome)?;
    notify_ready()?;

    let mut delay = INITIAL_BACKOFF;
    while matches!(outcome, Outcome::CannotDecrypt(_)) {
        tokio::time::sleep(delay).await;
        delay = MAX_BACKOFF.min(delay * 2);
        let on_failure = if can_replace_seal_key().await {
            OnDecryptFailure::Replace
        } else {
            OnDecryptFailure::Keep
        };
        let next = credential::install_seal_key(gid, on_failure).await?;
        if next.to_string() != outcome.to_string() {
            report_outcome(&next)?;
        }
        outcome = next;
    }
    Ok(())
}

/// Writes the outcome to the journal and to the unit's status line.
fn report_outcome(outcome: &Outcome) -> std::io::Result<()> {
    print(format_args!("{outcome}\n"));
    sd_notify::notify(&[NotifyState::Status(&outcome.to_string())])
}

/// Returns whether the running daemon has obtained all its local keys from Vault, which makes it
/// safe to replace the seal key: the daemon no longer needs the saved copies that the old seal key
/// encrypts. Returns `false` if the daemon does not respond.
async fn can_replace_seal_key() -> bool {
    let Some(settings) = load_settings(None) else { return false };
    daemon::status(&settings).await.is_some_and(|status| {
        !status.keks.is_empty() && status.keks.iter().all(|kek| kek.can_replace_seal_key)
    })
}

async fn warn_if_tpm_unusable() {
    if let Err(error) = credential::test_tpm().await {
        print(format_args!(
            "Outage protection will not survive a reboot, because no seal key can be created: \
             {error}.\n\
             A seal key requires a TPM 2.0 and the tpm2-tss libraries (libtss2). \
             vault-kms-proxy-seal.service tries again the next time it starts.\n"
        ));
    }
}

/// Fails if kube-apiserver depends on the daemon. Otherwise, revokes the daemon's access to all
/// private keys.
async fn prepare_removal() -> Result<(), AnyError> {
    let socket = load_settings(None).map_or(DAEMON_SOCKET.into(), |settings| settings.socket.path);
    removal::ensure_daemon_unused(&socket).await?;
    // A failure to revoke access must not block the removal.
    match User::find(DAEMON_USER).as_ref().map(key_access::revoke_all) {
        Some(Ok(keys)) => print_revoked(&keys),
        Some(Err(error)) => print_error(format_args!("warning: {error}")),
        None => {}
    }
    Ok(())
}
