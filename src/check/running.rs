//! Compares the configuration with that of the running daemon: what a reload would change, and
//! whether the daemon would reject the reload.

use std::time::Duration;

use super::report::Report;
use crate::config::change::{differences, forbidden};
use crate::config::load::{self, Sources};
use crate::config::settings::Settings;
use crate::control_plane::daemon;
use crate::daemon::statusz::{DaemonStatus, Running};
use crate::text::one_line;

/// How long the daemon may take to answer. For its status, it reads all keys.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Reports what a reload would change. It is a failure if the daemon would reject the reload, if it
/// lacks a variable of this shell, or if the daemon at `url` does not answer.
///
/// Without `url`, asks the daemon at its loopback address in `settings`. If none answers,
/// or if that daemon uses another configuration file, reports nothing.
pub(crate) async fn compare(
    report: &mut Report,
    url: Option<&str>,
    sources: &Sources,
    settings: &Settings,
) {
    if let Some(url) = url {
        return match daemon::fetch(url, "/configz", TIMEOUT).await {
            Ok(running) => compare_with(report, &running, sources),
            Err(why) => {
                report.fail(format_args!("cannot read the running configuration from {url}: {why}"))
            }
        };
    }
    if let Some(running) = daemon::running_config(settings, sources.file.as_deref()).await {
        compare_with(report, &running, sources);
    }
}

/// Reports what is wrong with the running daemon. It also knows what was lost since it began. Problems whose
/// subject is in `ignored` are left out.
pub(crate) async fn check_status(
    report: &mut Report,
    sources: &Sources,
    settings: &Settings,
    ignored: &[&str],
) {
    if daemon::running_config(settings, sources.file.as_deref()).await.is_some()
        && let Some(url) = daemon::admin_url(settings)
        && let Ok(mut status) = daemon::fetch::<DaemonStatus>(&url, "/statusz", TIMEOUT).await
    {
        report.heading(format_args!("running daemon (pid {})", status.pid));
        let is_ignored = |problem: &str| {
            ignored.iter().any(|subject| problem.starts_with(&format!("{subject}: ")))
        };
        status.problems.retain(|problem| !is_ignored(problem));
        match &status.problems[..] {
            [] => report.ok("it reports no problem"),
            problems => problems.iter().for_each(|problem| report.fail(one_line(problem))),
        }
        for warning in &status.warnings {
            report.warn(one_line(warning));
        }
    }
}

/// Reports what a reload of `running` would change, and why the daemon would reject it.
fn compare_with(report: &mut Report, running: &Running, sources: &Sources) {
    // A reload keeps the command-line flags of the daemon.
    let sources = Sources { flags: running.flags.clone(), ..sources.clone() };
    let mut loaded = match load::load(&sources) {
        Ok(loaded) => loaded,
        Err(problems) => return problems.iter().for_each(|problem| report.problem(problem)),
    };
    let Running { started_with, configuration, in_use, .. } = running;
    let current = configuration.as_ref().unwrap_or(started_with);
    if !loaded.places.has("stateDir") {
        // systemd passes the state folder to the daemon, but not to this command.
        loaded.outline.adopt("stateDir", started_with);
    }
    for (key, variable) in loaded.places.from_environment() {
        // A reload does not give the variables of this shell to the daemon.
        if loaded.outline.adopt(key, current) {
            report.fail(format_args!(
                "{key}: the running daemon does not have this value of {variable}"
            ));
        }
    }
    let problems = forbidden(&loaded, started_with, configuration.as_ref(), in_use);
    let new = &loaded.outline;

    let generation = match running.generation {
        Some(generation) => format!("generation {generation}"),
        None => "no generation yet".to_owned(),
    };
    let daemon = format!("the running daemon (pid {}, {generation})", running.pid);
    let mut changes = differences(current, new);
    let end = if changes.is_empty() { " nothing." } else { ":" };
    if new.has_unseen() || current.has_unseen() {
        changes.push(
            "(role IDs and secrets that are written in the configuration are not compared)".into(),
        );
    }
    let lines: String = changes.iter().map(|line| format!("\n  {}", one_line(line))).collect();
    report.write(format_args!("A reload of {daemon} would change{end}{lines}\n"));
    if let Some(why) = running.last_reload.as_ref().and_then(|last| last.refused.as_ref()) {
        report.write(format_args!("The last reload was rejected: {}\n", one_line(why)));
    }
    if !problems.is_empty() {
        report.write("The daemon would reject the reload:\n");
        problems.iter().for_each(|problem| report.fail(problem.one_line()));
    }
}
