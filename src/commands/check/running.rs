//! Compares a configuration with the running daemon's, to show what a reload would change and
//! whether the daemon would reject that reload.

use std::time::Duration;

use super::report::Report;
use crate::commands::control_plane::daemon_client::{self, AdminError};
use crate::config::change::{differences, rejected_changes};
use crate::config::load::{self, Sources};
use crate::config::settings::Settings;
use crate::daemon::statusz::{DaemonStatus, RunningConfig};
use crate::health::component::Component;
use crate::health::diagnosis::ProblemKind;
use crate::text::one_line;

/// How long to wait for the daemon to respond. It fetches the metadata of every Transit key from
/// Vault before it responds to `/statusz`.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Reports what a reload would change. Each of the following is reported as a failure:
///
/// - The daemon would reject the reload.
/// - An environment variable in this shell sets a different value than the daemon uses.
/// - The daemon at `url` is unreachable.
///
/// If `url` is `None`, queries the loopback admin address in `settings`. In that case, reports
/// nothing if the daemon is unreachable or uses a different configuration file.
pub(crate) async fn compare(
    report: &mut Report,
    url: Option<&str>,
    sources: &Sources,
    settings: &Settings,
) {
    if let Some(url) = url {
        return match daemon_client::fetch(url, "/configz", TIMEOUT).await {
            Ok(running) => compare_with(report, &running, sources),
            Err(error) => report.fail(
                ProblemKind::Other.of(Component::Daemon),
                format_args!("cannot read the running configuration from {url}: {error}"),
            ),
        };
    }
    if let Some(running) = daemon_client::running_config(settings, sources.file.as_deref()).await {
        compare_with(report, &running, sources);
    }
}

/// Reports the running daemon's problems and warnings. These include key versions that are missing
/// from Vault, which only the daemon can detect because it records the versions that it has seen.
/// The problems of the `ignored_components` are skipped.
///
/// Reports nothing if no daemon listens, or if it uses a different configuration file.
pub(crate) async fn check_status(
    report: &mut Report,
    sources: &Sources,
    settings: &Settings,
    ignored_components: &[Component],
) {
    let Some(url) = daemon_client::admin_url(settings) else { return };
    let mut status: DaemonStatus = match daemon_client::fetch(&url, "/statusz", TIMEOUT).await {
        Ok(status) => status,
        Err(AdminError::Request(error)) if error.is_connect() && !error.is_timeout() => return,
        Err(error) => {
            report.heading(format_args!("running daemon"));
            return report.fail(
                ProblemKind::Other.of(Component::Daemon),
                format_args!(
                    "not tested, because {url}/statusz cannot be read: {error}. Check the \
                     daemon's log, and that no other program uses this address"
                ),
            );
        }
    };
    if daemon_client::uses_file(status.file.as_deref(), sources.file.as_deref()) {
        report.heading(format_args!("running daemon (pid {})", status.pid));
        status
            .problems
            .retain(|problem| !ignored_components.contains(&problem.diagnosis.component));
        match &status.problems[..] {
            [] => report.ok("no problems reported"),
            problems => problems.iter().for_each(|problem| report.daemon_problem(problem)),
        }
        for warning in &status.warnings {
            report.warn(one_line(warning));
        }
        report.running_daemon = Some(status);
    }
}

/// Reports what a reload would change in the `running` configuration, and any reasons why the
/// daemon would reject that reload.
fn compare_with(report: &mut Report, running: &RunningConfig, sources: &Sources) {
    // A reload keeps the daemon's command-line flags, so load the file with those flags.
    let sources = Sources { flags: running.flags.clone(), ..sources.clone() };
    let mut loaded = match load::load(&sources) {
        Ok(loaded) => loaded,
        Err(problems) => return problems.iter().for_each(|problem| report.problem(problem)),
    };

    let RunningConfig { started_with, configuration, in_use, .. } = running;
    let current = configuration.as_ref().unwrap_or(started_with);
    if !loaded.locations.is_explicitly_set("stateDir") {
        // systemd passes the state directory to the daemon, but not to this command. Use the
        // daemon's value, so that it is not reported as a change.
        loaded.redacted.copy_setting("stateDir", started_with);
    }
    for (setting, variable) in loaded.locations.keys_set_by_environment() {
        // A reload does not pass this shell's variables to the daemon, so use the daemon's value,
        // and report a failure if it differs.
        if loaded.redacted.copy_setting(setting, current) {
            report.fail(
                ProblemKind::Other.of(Component::Setting(setting.to_owned())),
                format_args!(
                    "{setting}: the running daemon's value differs from {variable} in this shell"
                ),
            );
        }
    }
    let problems = rejected_changes(&loaded, started_with, configuration.as_ref(), in_use);
    let new = &loaded.redacted;

    let generation = match running.generation {
        Some(generation) => format!("generation {generation}"),
        None => "no generation yet".to_owned(),
    };
    let daemon = format!("the running daemon (pid {}, {generation})", running.pid);
    let mut changes = differences(current, new);
    let suffix = if changes.is_empty() { " nothing." } else { ":" };
    if new.has_secrets() || current.has_secrets() {
        changes.push(
            "(role IDs and secrets that are set inline in the configuration are not compared)"
                .into(),
        );
    }
    let lines: String = changes.iter().map(|line| format!("\n  {}", one_line(line))).collect();
    report.info(format_args!("A reload of {daemon} would change{suffix}{lines}"));

    let last_rejection = running.last_reload.as_ref().and_then(|last| last.rejection.as_ref());
    if !problems.is_empty() {
        report.info("The daemon would reject the reload:");
        for problem in &problems {
            report.fail_once(
                ProblemKind::ReloadRejected.of(Component::Configuration),
                problem.one_line(),
            );
        }
    } else if let Some(reason) = last_rejection {
        report.info(format_args!("The last reload was rejected. {}", one_line(reason)));
    }
}
