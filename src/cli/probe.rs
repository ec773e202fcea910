//! The hidden `probe` subcommand, which container liveness probes run.

use std::process::ExitCode;

use clap::Args;

use super::{block_on, fail, print, usage_error};
use crate::commands::control_plane::daemon_client;
use crate::commands::control_plane::paths::DAEMON_SOCKET;
use crate::config::settings::socket_path;

/// Check that the daemon, and not another plugin, responds on its socket. Does not depend on Vault.
#[derive(Args, Clone, Debug)]
pub struct Probe {
    /// Path of the daemon's socket, with an optional unix:// prefix.
    #[arg(long, value_name = "SOCKET", default_value = DAEMON_SOCKET)]
    socket: String,
}

/// Calls the KMS `Version` RPC and prints the daemon's name and version. Fails if another plugin
/// responds.
pub fn run(probe: &Probe) -> Result<ExitCode, ExitCode> {
    let socket = socket_path(&probe.socket)
        .map_err(|error| usage_error(format_args!("error: --socket: {error}")))?;
    let response = block_on(daemon_client::version(&socket))?;
    let version = response.map_err(|error| fail(&error))?;
    print(format_args!("{} {} is responding\n", version.runtime_name, version.runtime_version));
    Ok(ExitCode::SUCCESS)
}
