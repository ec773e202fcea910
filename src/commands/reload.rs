//! Implements `reload`, which signals the daemon and waits for the result of that reload.
//!
//! Only the daemon judges the file. This command reads it merely to find the daemon, and sends the
//! signal even if the file is invalid, so that the daemon reports the rejection too.
//!
//! `systemctl reload` runs this as root, while the admin endpoint belongs to the daemon's user. Its
//! responses are therefore only compared and displayed, and never choose a process or a file.

mod daemon_process;

use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use self::daemon_process::{DaemonProcess, ProcessError};
use super::control_plane::daemon_client;
use super::control_plane::paths::{DAEMON_CONFIG, DAEMON_SOCKET};
use super::rollout::systemd;
use crate::clock::parse_duration;
use crate::config::change::differences;
use crate::config::load::{self, Sources};
use crate::config::settings::{Settings, max_reload_duration};
use crate::daemon::statusz::RunningConfig;
use crate::file::is_same_file;
use crate::text::human_duration;

/// The timeout for one request to the admin endpoint, which does not wait for Vault.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How many of the daemon's TCP listeners are tried. It usually has one.
const MAX_LISTENERS: usize = 4;

/// How often the daemon is asked for the result.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// What the daemon has done with the signal.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// Contains one line for each change.
    Accepted { changes: Vec<String>, has_inline_secrets: bool },
    /// Contains the daemon's reasons.
    Rejected(String),
    /// The configuration has no admin address at which this command could ask.
    NoAdminAddress,
}

/// Why the daemon was not signaled, or its result is unknown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("nothing was reloaded, because {0}")]
    Process(#[from] ProcessError),
    #[error(
        "the daemon was signaled, but the result is unknown, because {0}. Check the daemon's log"
    )]
    Unknown(UnknownResult),
}

/// Why the result of a reload is unknown, although the daemon should be able to report it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnknownResult {
    #[error("it does not respond at its admin address")]
    NoResponse,
    #[error("the file is invalid, and no admin address of the daemon was found")]
    InvalidFile,
    #[error("it is from an earlier release, which does not number its reloads")]
    EarlierRelease,
    #[error("it has exited")]
    Exited,
    #[error(
        "the reload has not finished in {}, which is more than `reloadTimeout` allows for all of \
         its stages",
        human_duration(*.0)
    )]
    TimedOut(Duration),
}

/// Reloads the daemon that uses `sources`, or the process `pid`.
///
/// # Errors
/// Fails if the daemon cannot be found or signaled, or if it does not report the result.
pub(crate) async fn run(sources: &Sources, pid: Option<u32>) -> Result<Outcome, Error> {
    let settings = load::load_without_auth(sources).ok().map(|loaded| loaded.settings);
    let process = match pid {
        Some(pid) => DaemonProcess::with_pid(pid)?,
        None => find_process(sources, settings.as_ref()).await?,
    };

    let configured_url = settings.as_ref().and_then(daemon_client::admin_url);
    let admin = find_admin(&process, configured_url.clone()).await;
    process.signal_reload()?;
    let Some((url, before)) = admin else {
        return match (settings, configured_url) {
            (Some(_), None) => Ok(Outcome::NoAdminAddress),
            (Some(_), Some(_)) => Err(Error::Unknown(UnknownResult::NoResponse)),
            (None, _) => Err(Error::Unknown(UnknownResult::InvalidFile)),
        };
    };

    if before.reloads_started.is_none() {
        return Err(Error::Unknown(UnknownResult::EarlierRelease));
    }

    let limit = time_limit(&before, settings.as_ref());
    wait_for_outcome(&process, &url, &before, limit).await.map_err(Error::Unknown)
}

/// Asks systemd for the daemon that uses the package's file, and the socket for any other.
async fn find_process(
    sources: &Sources,
    settings: Option<&Settings>,
) -> Result<DaemonProcess, ProcessError> {
    let is_default_file =
        sources.file.as_deref().is_some_and(|file| is_same_file(file, Path::new(DAEMON_CONFIG)));
    if is_default_file
        && systemd::has_units()
        && let Some(process) = DaemonProcess::of_unit()?
    {
        return Ok(process);
    }
    match settings {
        Some(settings) => DaemonProcess::of_socket(&settings.socket.path).await,
        None if is_default_file => DaemonProcess::of_socket(Path::new(DAEMON_SOCKET)).await,
        // The default socket may belong to another daemon.
        None => Err(ProcessError::UnknownSocket),
    }
}

/// Returns the admin URL of `process`, and its response. The file may be invalid, or may change the
/// address, so this also tries the addresses at which the process listens.
async fn find_admin(
    process: &DaemonProcess,
    configured_url: Option<String>,
) -> Option<(String, RunningConfig)> {
    let listening = process.listening_addresses().into_iter().take(MAX_LISTENERS);
    for url in configured_url.into_iter().chain(listening.filter_map(daemon_client::loopback_url)) {
        if let Some(running) = fetch(process, &url).await {
            return Some((url, running));
        }
    }
    None
}

/// Returns `None` unless it is `process` that responds at `url`.
async fn fetch(process: &DaemonProcess, url: &str) -> Option<RunningConfig> {
    let running: RunningConfig =
        daemon_client::fetch(url, "/configz", REQUEST_TIMEOUT).await.ok()?;
    process.calls_itself(running.pid).then_some(running)
}

/// Returns how long the new reload can take, including any that is in progress `before` it.
fn time_limit(before: &RunningConfig, settings: Option<&Settings>) -> Duration {
    let values = &before.configuration.as_ref().unwrap_or(&before.started_with).values;
    let running = values.get("reloadTimeout").and_then(|text| parse_duration(text).ok());
    let timeout = running.max(settings.map(|settings| settings.reload.timeout));
    let finished = before.last_reload.as_ref().map_or(0, |reload| reload.number);
    let reloads = if before.reloads_started > Some(finished) { 2 } else { 1 };
    reloads * max_reload_duration(timeout.unwrap_or_default())
}

/// Waits for the result of a reload that has begun after the daemon has responded with `before`.
async fn wait_for_outcome(
    process: &DaemonProcess,
    url: &str,
    before: &RunningConfig,
    limit: Duration,
) -> Result<Outcome, UnknownResult> {
    let started_at = Instant::now();
    while started_at.elapsed() < limit {
        sleep(POLL_INTERVAL).await;
        match fetch(process, url).await {
            Some(after) => {
                if let Some(outcome) = outcome(before, after) {
                    return Ok(outcome);
                }
            }
            None if !process.is_running() => return Err(UnknownResult::Exited),
            None => {}
        }
    }
    Err(UnknownResult::TimedOut(limit))
}

/// Returns `None` unless a reload has both begun and finished between the two responses.
fn outcome(before: &RunningConfig, after: RunningConfig) -> Option<Outcome> {
    let reload = after.last_reload.filter(|reload| Some(reload.number) > before.reloads_started)?;
    if let Some(reasons) = reload.rejection {
        return Some(Outcome::Rejected(reasons));
    }
    let previous = before.configuration.as_ref().unwrap_or(&before.started_with);
    let current = after.configuration?;
    let changes = differences(previous, &current);
    Some(Outcome::Accepted { changes, has_inline_secrets: current.has_secrets() })
}
