//! The hidden `package` subcommand, which the systemd units and the deb and rpm scripts run as
//! root.

use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use sd_notify::NotifyState;

use super::{block_on, config_sources, fail, print};
use crate::commands::control_plane::daemon_client;
use crate::commands::control_plane::paths::{DAEMON_SOCKET, DAEMON_USER};
use crate::commands::package::removal;
use crate::commands::package::state_key::{self, OnDecryptFailure, Outcome};
use crate::config::load;
use crate::config::settings::Settings;
use crate::file::User;

/// How long to delay the start of the daemon while waiting for the TPM.
const TPM_TIMEOUT: Duration = Duration::from_secs(25);

/// The initial delay between attempts to decrypt or replace the state key. The delay doubles after
/// each attempt.
const INITIAL_BACKOFF: Duration = Duration::from_secs(2);

/// The maximum delay between attempts to decrypt or replace the state key.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Internal commands for the systemd units and the package scripts.
#[derive(Clone, Debug, Subcommand)]
pub enum Package {
    /// Decrypt or create the state key, and make it available to the daemon.
    StateKey,
    /// Fail if kube-apiserver depends on the daemon, or if that cannot be determined.
    BeforeRemoval,
}

type AnyError = Box<dyn std::error::Error>;

/// Runs a `package` subcommand.
pub fn run(command: Package) -> Result<ExitCode, ExitCode> {
    let result = block_on(async {
        match command {
            Package::StateKey => run_state_key_service().await,
            Package::BeforeRemoval => check_removal().await,
        }
    })?;
    result.map(|()| ExitCode::SUCCESS).map_err(|error| fail(&error))
}

/// Loads the daemon's settings. Returns `None` if they are invalid, and leaves it to `serve` to
/// report the problems.
fn load_settings() -> Option<Settings> {
    let sources = config_sources(None);
    load::load_without_auth(&sources).ok().map(|loaded| loaded.settings)
}

fn daemon_user() -> Result<User, AnyError> {
    User::find(DAEMON_USER).ok_or_else(|| format!("the user {DAEMON_USER} does not exist").into())
}

/// Installs the state key for the daemon, and notifies systemd. If there is a credential that cannot
/// be decrypted, retries until decryption succeeds or the credential is replaced.
async fn run_state_key_service() -> Result<(), AnyError> {
    let gid = daemon_user()?.gid().ok_or("the daemon's user has no group")?;
    let notify_ready = || sd_notify::notify(&[NotifyState::Ready]);

    let mut first_attempt = std::pin::pin!(state_key::install(gid, OnDecryptFailure::Keep));
    let mut outcome = match tokio::time::timeout(TPM_TIMEOUT, &mut first_attempt).await {
        Ok(outcome) => outcome?,
        Err(_) => {
            // The TPM is slow, so let the daemon start now. The daemon reads the state key once the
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
        let on_failure = if can_replace_state_key().await {
            OnDecryptFailure::Replace
        } else {
            OnDecryptFailure::Keep
        };
        let next = state_key::install(gid, on_failure).await?;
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
/// safe to replace the state key: the daemon no longer needs the saved copies that the old state key
/// encrypts. Returns `false` if the daemon does not respond.
async fn can_replace_state_key() -> bool {
    let Some(settings) = load_settings() else { return false };
    daemon_client::status(&settings).await.is_some_and(|status| {
        !status.keks.is_empty() && status.keks.iter().all(|kek| kek.can_replace_state_key)
    })
}

/// Fails if kube-apiserver depends on the daemon.
async fn check_removal() -> Result<(), AnyError> {
    let socket = load_settings().map_or(DAEMON_SOCKET.into(), |settings| settings.socket.path);
    removal::ensure_daemon_unused(&socket).await?;
    Ok(())
}
