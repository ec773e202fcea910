//! Checks that a command uses the daemon's socket, and not a default or that of another plugin.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use super::{block_on, fail, usage_error};
use crate::commands::control_plane::daemon_client;
use crate::commands::control_plane::paths::DAEMON_SOCKET;
use crate::config::DEFAULT_ADMIN_LISTEN;
use crate::config::load::{self, Sources};
use crate::config::settings::{Settings, socket_path};
use crate::daemon::statusz::RunningConfig;
use crate::text::one_line;

/// The timeout for the admin endpoint. It is short because the daemon may not be running.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Loads the settings for a command that does not log in to Vault, and checks their socket.
pub(super) fn load_settings(sources: &Sources) -> Result<Settings, ExitCode> {
    let settings = load::load_without_auth(sources).map_err(usage_error)?.settings;
    check_configured(Some(&settings))?;
    Ok(settings)
}

/// Returns the socket of `settings`, or the default one. Fails if it does not exist, and the daemon
/// has another one from a flag such as `-socketFile`. That path is not adopted, because the admin
/// endpoint must not choose what a command writes as root.
pub(super) fn check_configured(settings: Option<&Settings>) -> Result<PathBuf, ExitCode> {
    let socket = configured(settings);
    let url = settings.map_or(Some(DEFAULT_ADMIN_LISTEN.to_owned()), daemon_client::admin_url);
    let Some(url) = url.filter(|_| !socket.exists()) else { return Ok(socket.to_owned()) };
    let running = block_on(daemon_client::fetch::<RunningConfig>(&url, "/configz", TIMEOUT))?;
    match running.ok().and_then(|running| socket_path(&running.flags.socket?).ok()) {
        Some(actual) if actual != socket => Err(usage_error(format_args!(
            "error: this command expects the daemon at {}, but the daemon's command line sets its \
             socket to {}. Set `socket.path` to that in the configuration file",
            socket.display(),
            one_line(&actual.display().to_string()),
        ))),
        _ => Ok(socket.to_owned()),
    }
}

/// Returns the socket of `settings`, or the default one.
pub(super) fn configured(settings: Option<&Settings>) -> &Path {
    settings.map_or(Path::new(DAEMON_SOCKET), |settings| &settings.socket.path)
}

/// Parses `--socket`. Another plugin on the `configured` socket has replaced the daemon's, which the
/// command reports itself. On any other socket, it is where it belongs.
pub(super) fn parse_option(text: &str, configured: &Path) -> Result<PathBuf, ExitCode> {
    let socket =
        socket_path(text).map_err(|error| usage_error(format_args!("error: --socket: {error}")))?;
    if !crate::file::is_same_file(&socket, configured)
        && block_on(daemon_client::other_plugin_responds(&socket))?
    {
        return Err(fail(&format_args!(
            "another KMS plugin responds on {}, and this command works only with the daemon. Keep \
             that plugin running while kube-apiserver needs it, and pass the daemon's socket, or \
             omit --socket",
            socket.display()
        )));
    }
    Ok(socket)
}
