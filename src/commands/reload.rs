//! Implements `reload`, which signals the daemon and waits for the result of that reload.
//!
//! Only the daemon judges the file. This command sends the signal even if the file is invalid, so
//! that the daemon reports the rejection too. It withholds the signal only from a [`promotion`] for
//! which another node is not ready.
//!
//! `systemctl reload` runs this as root, while the admin endpoint belongs to the daemon's user. Its
//! responses are therefore only compared, displayed and published as this node's keys. They never
//! choose a process or a file.

mod daemon_process;

use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use self::daemon_process::{DaemonProcess, ProcessError};
use super::control_plane::daemon_client;
use super::control_plane::paths::{DAEMON_CONFIG, DAEMON_SOCKET};
use super::promotion::{self, Exemption, Permission, Refusal};
use super::rollout::systemd;
use crate::clock::{parse_duration, poll_delay};
use crate::config::change::differences;
use crate::config::load::{self, Sources};
use crate::config::settings::{Settings, max_reload_duration};
use crate::daemon::statusz::{LastReload, RunningConfig};
use crate::file::is_same_file;
use crate::text::human_duration;

/// The timeout for one request to the admin endpoint, which does not wait for Vault.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How many of the daemon's TCP listeners are tried. It usually has one.
const MAX_LISTENERS: usize = 4;

/// The longest interval at which the daemon is asked for the result.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The options of `reload`.
pub(crate) struct Options<'a> {
    pub(crate) sources: &'a Sources,
    /// The daemon's process. By default, it is the one that uses `sources`.
    pub(crate) pid: Option<u32>,
    pub(crate) kubeconfig: Option<&'a Path>,
    pub(crate) skips_node_check: bool,
}

/// The result of the command.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) outcome: Outcome,
    /// Why not all of this node's keys were published.
    pub(crate) warning: Option<String>,
}

/// What has become of the file.
#[derive(Debug)]
pub(crate) enum Outcome {
    Accepted {
        /// One line for each change.
        changes: Vec<String>,
        has_inline_secrets: bool,
        /// The key that has started to encrypt, if any.
        promoted: Option<(String, Permission)>,
    },
    /// The daemon was not signaled, because it would have started to encrypt with `key`.
    Refused { key: String, refusal: Refusal },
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
    #[error(
        "the daemon was signaled, but the result is unknown, because {0}. Check the daemon's log. \
         The other control plane nodes were not checked"
    )]
    Unchecked(UnknownResult),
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

/// Reloads the daemon, and publishes its keys.
///
/// # Errors
/// Fails if the daemon cannot be found or signaled, or if it does not report the result.
pub(crate) async fn run(options: &Options<'_>) -> Result<Report, Error> {
    let sources = options.sources;
    let settings = load::load_without_auth(sources).ok().map(|loaded| loaded.settings);
    let process = match options.pid {
        Some(pid) => DaemonProcess::with_pid(pid)?,
        None => find_process(sources, settings.as_ref()).await?,
    };

    let configured_url = settings.as_ref().and_then(daemon_client::admin_url);
    let Some((url, running)) = find_admin(&process, configured_url.clone()).await else {
        process.signal_reload()?;
        return match (settings, configured_url) {
            (Some(_), None) => Ok(Report { outcome: Outcome::NoAdminAddress, warning: None }),
            (Some(_), Some(_)) => Err(Error::Unchecked(UnknownResult::NoResponse)),
            (None, _) => Err(Error::Unchecked(UnknownResult::InvalidFile)),
        };
    };

    let file = sources.file.as_deref().and_then(load::values_in_file).unwrap_or_default();
    let change = promotion::Change {
        admin_url: &url,
        running: running.current(),
        file: &file,
        kubeconfig: options.kubeconfig,
    };
    let decision = match change.promoted_key() {
        None => Ok(None),
        Some(key) if options.skips_node_check => {
            Ok(Some((key, Permission::Unchecked(Exemption::Overridden))))
        }
        Some(key) => match change.decide(key).await {
            Ok(permission) => Ok(Some((key, permission))),
            Err(refusal) => Err(Outcome::Refused { key: key.to_owned(), refusal }),
        },
    };
    let outcome = match decision {
        Ok(permitted) => signal_and_wait(&process, &url, settings.as_ref(), permitted).await?,
        Err(refused) => refused,
    };

    // A refused reload publishes too. Otherwise, two nodes without a record would wait for each other.
    Ok(Report { outcome, warning: change.publish_keys().await })
}

/// Reloads the daemon at `url`. `permitted` is the key that it may promote.
async fn signal_and_wait(
    process: &DaemonProcess,
    url: &str,
    settings: Option<&Settings>,
    permitted: Option<(&str, Permission)>,
) -> Result<Outcome, Error> {
    let before = fetch(process, url).await;
    process.signal_reload()?;
    let before = before.ok_or(Error::Unknown(UnknownResult::NoResponse))?;
    if before.reloads_started.is_none() {
        return Err(Error::Unknown(UnknownResult::EarlierRelease));
    }

    let limit = time_limit(&before, settings);
    let after = wait_for_reload(process, url, &before, limit).await.map_err(Error::Unknown)?;
    Ok(outcome(&before, &after, permitted))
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
    let values = &before.current().values;
    let running = values.get("reloadTimeout").and_then(|text| parse_duration(text).ok());
    let timeout = running.max(settings.map(|settings| settings.reload.timeout));
    let finished = before.last_reload.as_ref().map_or(0, |reload| reload.number);
    let reloads = if before.reloads_started > Some(finished) { 2 } else { 1 };
    reloads * max_reload_duration(timeout.unwrap_or_default())
}

/// Waits until a reload has both begun and finished since the daemon has responded with `before`.
async fn wait_for_reload(
    process: &DaemonProcess,
    url: &str,
    before: &RunningConfig,
    limit: Duration,
) -> Result<RunningConfig, UnknownResult> {
    let is_newer = |reload: &LastReload| Some(reload.number) > before.reloads_started;
    let started_at = Instant::now();
    while started_at.elapsed() < limit {
        sleep(poll_delay(started_at, MAX_POLL_INTERVAL)).await;
        match fetch(process, url).await {
            Some(after) if after.last_reload.as_ref().is_some_and(is_newer) => return Ok(after),
            None if !process.is_running() => return Err(UnknownResult::Exited),
            Some(_) | None => {}
        }
    }
    Err(UnknownResult::TimedOut(limit))
}

fn outcome(
    before: &RunningConfig,
    after: &RunningConfig,
    permitted: Option<(&str, Permission)>,
) -> Outcome {
    if let Some(reasons) = after.last_reload.as_ref().and_then(|reload| reload.rejection.clone()) {
        return Outcome::Rejected(reasons);
    }
    let (previous, current) = (before.current(), after.current());
    let new_primary =
        current.key_names.first().filter(|key| previous.key_names.first() != Some(key));
    let promoted = new_primary.map(|key| match permitted {
        Some((checked, permission)) if checked == key => (key.clone(), permission),
        _ => (key.clone(), Permission::Unchecked(Exemption::OtherFile)),
    });
    Outcome::Accepted {
        changes: differences(previous, current),
        has_inline_secrets: current.has_secrets(),
        promoted,
    }
}
