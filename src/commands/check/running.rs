//! Compares a configuration with the running daemon's, to show what a reload would change and
//! whether the daemon would reject that reload.

use std::path::Path;
use std::time::Duration;

use super::report::Report;
use crate::commands::control_plane::daemon_client::{self, AdminError, DaemonError};
use crate::config::change::{Rejection, RejectionReason, check_changes, differences, retires_key};
use crate::config::load::{self, Sources};
use crate::config::settings::Settings;
use crate::daemon::statusz::{DaemonStatus, LastReload, Problem, RunningConfig};
use crate::health::component::Component;
use crate::health::diagnosis::{Diagnosis, ProblemKind};
use crate::text::one_line;

/// How long to wait for the daemon to respond. It fetches the metadata of every Transit key from
/// Vault before it responds to `/statusz`.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What a reload would do to the running daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reload {
    /// No reload is planned, or the configurations could not be compared.
    Unknown,
    KeepsSettings,
    ChangesSettings,
    /// The changes remove or retire a key or a version.
    RetiresKey,
}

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
) -> Reload {
    let running = match fetch_config(url, sources, settings).await {
        Ok(Some(running)) => running,
        Ok(None) => return Reload::Unknown,
        Err(error) => {
            let url = url.unwrap_or_default();
            report.fail(
                ProblemKind::Other.of(Component::Daemon),
                format_args!("cannot read the running configuration from {url}: {error}"),
            );
            return Reload::Unknown;
        }
    };
    let reload = compare_with(report, &running, sources);

    // Whether a restart is safe depends on the daemon's state.
    if report.has_found(&ProblemKind::RestartRequired.of(Component::Configuration)) {
        report.running_daemon = match url {
            Some(url) => daemon_client::fetch(url, "/statusz", TIMEOUT).await.ok(),
            None => daemon_client::status(settings).await,
        };
    }
    reload
}

/// Fetches the configuration of the daemon that [`compare`] describes. Fails only if `url` is set.
pub(super) async fn fetch_config(
    url: Option<&str>,
    sources: &Sources,
    settings: &Settings,
) -> Result<Option<RunningConfig>, AdminError> {
    match url {
        Some(url) => daemon_client::fetch(url, "/configz", TIMEOUT).await.map(Some),
        None => Ok(daemon_client::running_config(settings, sources.file.as_deref()).await),
    }
}

/// Reports the running daemon's problems and warnings. These include key versions that are missing
/// from Vault, which only the daemon can detect because it records the versions that it has seen.
/// The problems of a component that `is_ignored` are skipped, and those that the `reload` should
/// end, or that do not affect it, are only warnings.
///
/// Reports nothing if no daemon listens at `explicit_url`. If that is `None`, queries the loopback
/// admin address in `settings`, and also ignores a daemon that uses a different configuration file.
pub(crate) async fn check_status(
    report: &mut Report,
    explicit_url: Option<&str>,
    sources: &Sources,
    settings: &Settings,
    is_ignored: fn(&Component) -> bool,
    reload: Reload,
) {
    let configured_url = daemon_client::admin_url(settings);
    let Some(url) = explicit_url.or(configured_url.as_deref()) else { return };
    let mut status: DaemonStatus = match daemon_client::fetch(url, "/statusz", TIMEOUT).await {
        Ok(status) => status,
        Err(AdminError::Request(error)) if error.is_connect() && !error.is_timeout() => return,
        Err(error) => {
            report.heading(format_args!("running daemon"));
            return report.fail_once(
                ProblemKind::Other.of(Component::Daemon),
                format_args!(
                    "not tested, because {url}/statusz cannot be read: {error}. Check the \
                     daemon's log, and that no other program uses this address"
                ),
            );
        }
    };
    if explicit_url.is_some()
        || daemon_client::uses_file(status.file.as_deref(), sources.file.as_deref())
    {
        report.heading(format_args!("running daemon (pid {})", status.pid));
        add_replaced_socket(&mut status.problems, &settings.socket.path).await;
        status.problems.retain(|problem| !is_ignored(&problem.diagnosis.component));
        if status.problems.is_empty() {
            report.ok("no problems reported");
        }
        for problem in &status.problems {
            if should_end_with_reload(&problem.diagnosis, reload, report, settings, &status) {
                report.defer_to_reload(problem.diagnosis.clone());
                report.warn(format_args!("before the reload: {}", one_line(&problem.message)));
            } else if allows_reload(problem.diagnosis.kind, reload) {
                report.warn(one_line(&problem.message));
            } else {
                report.daemon_problem(problem);
            }
        }
        for warning in &status.warnings {
            report.warn(one_line(warning));
        }
        report.running_daemon = Some(status);
    }
}

/// Adds to the daemon's `problems` if another plugin responds on its `socket`. The daemon cannot
/// notice that if it has restarted since then, because systemd passes it the same, unlinked socket.
pub(crate) async fn add_replaced_socket(problems: &mut Vec<Problem>, socket: &Path) {
    let diagnosis = ProblemKind::SocketMissing.of(Component::Socket);
    let is_reported = problems.iter().any(|problem| problem.diagnosis == diagnosis);
    if !is_reported && daemon_client::other_plugin_responds(socket).await {
        let message = format!("socket: {}", DaemonError::OtherPlugin(socket.to_owned()));
        problems.push(Problem { diagnosis, message, details: Vec::new() });
        problems.sort_by_key(|problem| problem.diagnosis.kind);
    }
}

/// Whether the `reload` is safe although this problem will outlast it. Objects that were not
/// re-encrypted remain readable for as long as their key does.
fn allows_reload(problem: ProblemKind, reload: Reload) -> bool {
    problem == ProblemKind::ReencryptionIncomplete
        && matches!(reload, Reload::KeepsSettings | Reload::ChangesSettings)
}

/// Whether a `problem` of the running daemon is one that the checks in `report` would have found
/// too, if `settings` still had it. They cannot find a lost key, for example.
fn should_end_with_reload(
    problem: &Diagnosis,
    reload: Reload,
    report: &Report,
    settings: &Settings,
    daemon: &DaemonStatus,
) -> bool {
    use ProblemKind as Kind;
    let is_in_file = |name: &str| settings.keyring.keks.iter().any(|kek| kek.name.as_str() == name);
    if reload == Reload::Unknown || problem.kind.is_loss() || report.has_found(problem) {
        return false;
    }
    match (problem.kind, &problem.component) {
        (kind, _) if kind.is_rejected_reload() => true,
        // A failure can end the checks early.
        _ if report.failures > 0 => false,
        // Credentials are not compared, and every reload tests them again.
        (Kind::LoginFails, _) => true,
        (Kind::CredentialAtRisk, _) => !report.is_credential_at_risk,
        _ if reload == Reload::KeepsSettings => false,
        (Kind::KeyNotConfigured, Component::Key(name)) => {
            is_in_file(name) || settings.reload.retired.contains(name)
        }
        (Kind::Undecryptable, Component::Key(name)) => {
            is_in_file(name) && daemon.keks.iter().all(|kek| kek.name != *name)
        }
        (
            Kind::VaultCopy
            | Kind::OnlyStandbys
            | Kind::CallsFail
            | Kind::DnsFails
            | Kind::RenewalFails
            | Kind::CertificateRejected
            | Kind::EndpointDown
            | Kind::SeveralClusters
            | Kind::NotProtected,
            _,
        ) => true,
        (kind, _) => kind.blocks_vault(),
    }
}

/// Reports what a reload would change in the `running` configuration, and any reasons why the
/// daemon would reject that reload.
fn compare_with(report: &mut Report, running: &RunningConfig, sources: &Sources) -> Reload {
    // A reload keeps the daemon's command-line flags, so load the file with those flags.
    let sources = Sources { flags: running.flags.clone(), ..sources.clone() };
    let mut loaded = match load::load(&sources) {
        Ok(loaded) => loaded,
        Err(problems) => {
            problems.iter().for_each(|problem| report.problem(problem));
            return Reload::Unknown;
        }
    };

    let RunningConfig { started_with, configuration, in_use, .. } = running;
    let current = running.current();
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
    let result = check_changes(&loaded, started_with, configuration.as_ref(), in_use);
    let new = &loaded.redacted;

    let generation = match running.generation {
        Some(generation) => format!("generation {generation}"),
        None => "no generation yet".to_owned(),
    };
    let daemon = format!("the running daemon (pid {}, {generation})", running.pid);
    let mut changes = differences(current, new);
    let reload = if changes.is_empty() {
        Reload::KeepsSettings
    } else if retires_key(current, &loaded) {
        Reload::RetiresKey
    } else {
        Reload::ChangesSettings
    };
    report.needs_reload = !changes.is_empty();
    let suffix = if changes.is_empty() { " nothing." } else { ":" };
    if new.has_secrets() || current.has_secrets() {
        changes.push(
            "(role IDs and secrets that are set inline in the configuration are not compared)"
                .into(),
        );
    }
    let lines: String = changes.iter().map(|line| format!("\n  {}", one_line(line))).collect();
    report.info(format_args!("A reload of {daemon} would change{suffix}{lines}"));

    if let Err(Rejection { problems, reason }) = result {
        report.info("The daemon would reject the reload:");
        for problem in problems.iter() {
            report.fail_once(
                ProblemKind::from(&reason).of(Component::Configuration),
                problem.one_line(),
            );
        }
    } else if let Some(LastReload {
        rejection: Some(errors), rejection_reason: Some(reason), ..
    }) = &running.last_reload
    {
        report.needs_reload = true;
        report.info(format_args!("The last reload was rejected. {}", one_line(errors)));
        let diagnosis = ProblemKind::from(reason).of(Component::Configuration);
        // Only the daemon can tell whether Vault has the keys that it has used.
        if matches!(reason, RejectionReason::WrongKey(rejected) if rejected == new) {
            report.fail(
                diagnosis,
                "the file has not changed since then. If you have restored the key in Vault, \
                 reload the daemon",
            );
        } else {
            report.defer_to_reload(diagnosis);
        }
    }
    reload
}
