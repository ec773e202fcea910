//! `package`: what the systemd unit and the scripts of the packages need to know.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use sd_notify::NotifyState;

use super::{block_on, fail, print, print_error, sources};
use crate::config::load;
use crate::config::settings::Settings;
use crate::control_plane::daemon;
use crate::control_plane::paths::{DAEMON_SOCKET, DAEMON_USER};
use crate::file::User;
use crate::package::credential::{self, Outcome};
use crate::package::{key_access, removal};

/// How long the daemon's start waits for the TPM.
const TPM_WAIT: Duration = Duration::from_secs(25);

/// The first and the longest delay between two attempts to recover a lost seal key.
const FIRST_RETRY: Duration = Duration::from_secs(2);
const LONGEST_RETRY: Duration = Duration::from_secs(30);

/// Steps of the systemd unit and of the packages.
#[derive(Clone, Debug, Subcommand)]
pub enum Package {
    /// Let the daemon's group read the key of its client certificate, and revoke access that it no longer needs.
    // Copies of the unit from earlier versions use the alias.
    #[command(alias = "before-start")]
    KeyAccess {
        /// The configuration of the daemon.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Decrypt or create the seal key, and give it to the daemon.
    SealKey,
    /// Print a notice if no seal key can be created on this node.
    TestTpm,
    /// Fail if kube-apiserver needs the daemon, or if that cannot be found out.
    BeforeRemoval,
}

type AnyError = Box<dyn std::error::Error>;

/// Runs the command.
pub fn run(command: Package) -> Result<ExitCode, ExitCode> {
    let result = block_on(async {
        match command {
            Package::KeyAccess { config } => update_key_access(&config),
            Package::SealKey => provide_seal_key().await,
            Package::TestTpm => {
                test_tpm().await;
                Ok(())
            }
            Package::BeforeRemoval => before_removal().await,
        }
    })?;
    result.map(|()| ExitCode::SUCCESS).map_err(|error| fail(&error))
}

/// Loads the daemon's settings. Returns `None` if they are invalid, which `serve` reports.
fn settings(config: Option<&Path>) -> Option<Settings> {
    let sources = sources(config.map(Path::to_owned), false);
    load::load_without_login(&sources).ok().map(|loaded| loaded.settings)
}

fn daemon_user() -> Result<User, AnyError> {
    User::find(DAEMON_USER).ok_or_else(|| format!("the user {DAEMON_USER} does not exist").into())
}

fn update_key_access(config: &Path) -> Result<(), AnyError> {
    key_access::check_configuration(config)?;
    // The daemon keeps its running configuration if the file is invalid, so it keeps its access too.
    let Some(settings) = settings(Some(config)) else { return Ok(()) };
    let daemon = daemon_user()?;

    // A client certificate is also needed for mutual TLS with another auth method.
    let clients = settings.clusters.iter().filter_map(|cluster| cluster.tls.client.as_ref());
    let needed = clients.map(|client| client.key_file.clone()).collect();
    // A key that cannot be revoked must not keep the daemon from reading the one that it needs.
    let revoked = key_access::retain(config, needed, &daemon).map(|keys| print_revoked(&keys));

    // `serve` reports a missing key, or waits for kubeadm to create it.
    let login_keys = settings.clusters.iter().filter_map(|cluster| cluster.login_key());
    for key in login_keys.filter(|key| key.exists()) {
        key_access::grant(key, &daemon)?;
    }
    Ok(revoked?)
}

fn print_revoked(keys: &[PathBuf]) {
    for key in keys {
        print(format_args!(
            "Revoked the access of the group {DAEMON_USER} to {}.\n",
            key.display()
        ));
    }
}

/// Provides the seal key. If the credential cannot be decrypted, keeps running until it can, or until it is replaced.
async fn provide_seal_key() -> Result<(), AnyError> {
    let gid = daemon_user()?.gid().ok_or("the daemon's user has no group")?;
    let notify_ready = || sd_notify::notify(&[NotifyState::Ready]);

    let mut first_attempt = std::pin::pin!(credential::provide(gid, false));
    let mut outcome = match tokio::time::timeout(TPM_WAIT, &mut first_attempt).await {
        Ok(outcome) => outcome?,
        Err(_) => {
            // Let the daemon start. It picks up the key when the file appears.
            notify_ready()?;
            first_attempt.await?
        }
    };
    report(&outcome)?;
    notify_ready()?;

    let mut delay = FIRST_RETRY;
    while matches!(outcome, Outcome::Lost(_)) {
        tokio::time::sleep(delay).await;
        delay = LONGEST_RETRY.min(delay * 2);
        let may_replace = can_replace_seal_key().await;
        let next = credential::provide(gid, may_replace).await?;
        if next.to_string() != outcome.to_string() {
            report(&next)?;
        }
        outcome = next;
    }
    Ok(())
}

/// Writes the outcome to the journal, and to the status of the unit.
fn report(outcome: &Outcome) -> std::io::Result<()> {
    print(format_args!("{outcome}\n"));
    sd_notify::notify(&[NotifyState::Status(&outcome.to_string())])
}

/// Asks the running daemon whether Vault has supplied all local keys. `false` if the daemon does not respond.
async fn can_replace_seal_key() -> bool {
    let Some(settings) = settings(None) else { return false };
    daemon::status(&settings).await.is_some_and(|status| {
        !status.keks.is_empty() && status.keks.iter().all(|kek| kek.can_replace_seal_key)
    })
}

async fn test_tpm() {
    if let Err(error) = credential::test_tpm().await {
        print(format_args!(
            "Outage protection will not survive a reboot, because no seal key can be created: {error}.\n\
             A seal key needs a TPM 2.0 and the tpm2-tss libraries (libtss2). The next attempt is made when \
             vault-kms-proxy-seal.service starts.\n"
        ));
    }
}

async fn before_removal() -> Result<(), AnyError> {
    let socket = settings(None).map_or(DAEMON_SOCKET.into(), |settings| settings.socket.path);
    removal::check(&socket).await?;
    // This must not block the removal.
    match User::find(DAEMON_USER).as_ref().map(key_access::revoke_all) {
        Some(Ok(keys)) => print_revoked(&keys),
        Some(Err(error)) => print_error(format_args!("warning: {error}")),
        None => {}
    }
    Ok(())
}
