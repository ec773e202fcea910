//! `check`: finds problems in a configuration before the daemon uses it.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::{EXIT_USAGE, block_on, invalid, print, sources};
use crate::check::{self, Report, running};
use crate::config::diagnostics::{Place, Problem, REMOVED_SETTING};
use crate::config::load::{self, Loaded};
use crate::control_plane::paths::DAEMON_USER;
use crate::file::User;

/// Check a configuration before the daemon uses it.
///
/// Shows every problem in the file at once, with its place and what to write instead. With
/// --online, also connects to each Vault address, logs in, and encrypts and decrypts a test value
/// with each key. It never creates or changes a key. Run it as the daemon's user. As root, it also
/// reports files that the daemon's user, vault-kms-proxy, cannot read. Settings from environment
/// variables cause a warning, because systemd does not pass the variables of a shell to the daemon.
/// If the running daemon has other values, they are an error.
///
/// If a daemon runs with the same file, the command also shows what a reload would change, and
/// whether the daemon would reject it.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  \
    vault-kms-proxy check --config /etc/vault-kms-proxy/vault-plugin.yaml\n  \
    vault-kms-proxy check --config /etc/vault-kms-proxy/vault-plugin.yaml --online\n  \
    vault-kms-proxy check --config next.yaml --running http://127.0.0.1:9480\n  \
    vault-kms-proxy check --config next.yaml --file-only\n  \
    vault-kms-proxy check --oracle --config /etc/oracle/vault-plugin.yaml --online\n\n\
    Results of --online begin with ok, warn (works, but should be changed) or FAIL.\n\
    Exit codes: 0 no errors (warnings are possible), 1 a result is FAIL or a reload would be\n\
    rejected, 2 the login was refused, or its secret cannot be read, 64 invalid command line or\n\
    configuration.")]
pub struct Check {
    /// The configuration file (YAML) [default:
    /// /etc/vault-kms-proxy/vault-plugin.yaml, if it exists; else only the environment].
    #[arg(long, short, value_name = "FILE", env = super::CONFIG_VARIABLE)]
    config: Option<PathBuf>,
    /// The file is a configuration of the Oracle plugin.
    #[arg(long)]
    oracle: bool,
    /// Check only the content of the file, for example in CI: not its mode, the files that it names,
    /// environment variables or the running daemon.
    #[arg(long, conflicts_with_all = ["online", "running"])]
    file_only: bool,
    /// Also check the connection to Vault, the login, the policy and the keys.
    #[arg(long)]
    online: bool,
    /// Compare with the daemon that has this admin address, whatever file it uses.
    #[arg(long, value_name = "URL")]
    running: Option<String>,
    /// The timeout for each step of --online.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// The exit code after which a new secret ID, password or token may help.
const EXIT_LOGIN_REFUSED: u8 = 2;

/// Runs the checks and prints the results.
pub fn run(check: Check) -> Result<ExitCode, ExitCode> {
    let mut report = Report::new(|text| print(text));
    let ran = block_on(check.run(&mut report))?;
    report.finish();
    ran.map(|()| match report.failures {
        0 => ExitCode::SUCCESS,
        _ if report.is_login_refused => ExitCode::from(EXIT_LOGIN_REFUSED),
        _ => ExitCode::FAILURE,
    })
}

/// Warnings about settings that come from the environment variables of this command.
fn from_environment(loaded: &Loaded) -> Vec<Problem> {
    let uses_proxy = loaded.settings.clusters.iter().any(|cluster| !cluster.proxies.0.is_empty());
    let variables = loaded.places.from_environment();
    let used = variables.filter(|(key, _)| uses_proxy || !key.starts_with("proxy."));
    let warning = |(key, variable): (&str, &str)| {
        let advice = match key.starts_with("proxy.") {
            // The file has no keys for HTTP proxies.
            true => "add the variable with `systemctl edit vault-kms-proxy`, or unset it",
            false => "write the setting into the file, or unset the variable",
        };
        Problem::warning(
            key,
            Some(Place::Environment(variable.into())),
            "the daemon does not get this variable from your shell when systemd starts it",
            advice,
        )
    };
    used.map(warning).collect()
}

fn summary(file: Option<&Path>, loaded: &Loaded) -> String {
    let keks: Vec<&str> = loaded.settings.keyring.keks.iter().map(|k| k.name.as_str()).collect();
    let warnings = match loaded.warnings.len() {
        0 => "no warning".to_owned(),
        1 => "1 warning".to_owned(),
        n => format!("{n} warnings"),
    };
    format!(
        "{}: no error, {warnings}. Encrypts with {}; decrypts with {}.",
        file.map_or("the environment".into(), |path| path.display().to_string()),
        keks[0],
        keks.join(", ")
    )
}

// === impl Check ===

impl Check {
    /// Runs the checks. An invalid configuration is an error with exit code 64.
    async fn run(&self, report: &mut Report) -> Result<(), ExitCode> {
        let mut sources = sources(self.config.clone(), self.oracle);
        let loaded = if self.file_only {
            sources.environment.clear();
            load::load_without_files(&sources)
        } else {
            // Root can read every file, so check whether the daemon's user can read them.
            let is_root = rustix::process::geteuid().is_root();
            load::load_for(User::find(DAEMON_USER).filter(|_| is_root).as_ref(), &sources)
        };
        let mut loaded = loaded.map_err(invalid)?;
        if sources.file.is_some() {
            let warnings = from_environment(&loaded);
            loaded.warnings.extend(warnings);
        }
        loaded.warnings.iter().for_each(|warning| report.problem(warning));
        print(format_args!("{}\n", summary(sources.file.as_deref(), &loaded)));
        let socket = &loaded.settings.socket;
        if let Some(group) = socket.group.as_ref().filter(|_| socket.mode & 0o020 != 0) {
            print(format_args!(
                "The members of group {group} may use the socket, so they can decrypt every \
                 Secret.\n"
            ));
        }
        if loaded.warnings.iter().any(|warning| warning.what == REMOVED_SETTING) {
            return Err(ExitCode::from(EXIT_USAGE));
        }
        if self.file_only {
            return Ok(());
        }
        running::compare(report, self.running.as_deref(), &sources, &loaded.settings).await;
        if self.online {
            check::vault(report, &loaded.settings, self.timeout).await;
            running::check_status(report, &sources, &loaded.settings, &[]).await;
        }
        Ok(())
    }
}
