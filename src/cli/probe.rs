//! `probe`: whether the daemon answers on its socket, for the liveness probes of containers.

use std::process::ExitCode;

use clap::Args;

use super::{block_on, fail, invalid, print};
use crate::config::settings::socket_path;
use crate::control_plane::daemon::Plugin;

/// Test whether the daemon answers on its socket. This does not need Vault.
#[derive(Args, Clone, Debug)]
pub struct Probe {
    /// The path of the socket, with or without unix:// before it.
    #[arg(long, value_name = "SOCKET")]
    socket: String,
}

/// Calls Version.
pub fn run(probe: &Probe) -> Result<ExitCode, ExitCode> {
    let socket = socket_path(&probe.socket)
        .map_err(|error| invalid(format_args!("error: --socket: {error}")))?;
    let version = block_on(async { Plugin::connect(&socket).await?.version().await })?;
    let version = version.map_err(|error| fail(&error))?;
    print(format_args!("{} {} answers\n", version.runtime_name, version.runtime_version));
    Ok(ExitCode::SUCCESS)
}
