//! The `check` subcommand, which finds problems in a configuration before the daemon uses it.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::control_plane::KubeconfigArg;
use super::output::{Conclusion, Format, print_json};
use super::{block_on, print, required_sources, usage_error, verdict};
use crate::clock::parse_duration;
use crate::commands::check::{self, Report, running};
use crate::commands::control_plane::paths::DAEMON_USER;
use crate::config::diagnostics::{Location, Problem};
use crate::config::load::{self, FileFormat, LoadedConfig};
use crate::file::User;

/// Check a configuration before the daemon uses it.
///
/// Reports every problem in the file, with its location and a suggested fix, and reads the
/// certificates and credentials that it names. With --online, also connects to each Vault address,
/// logs in, and encrypts and decrypts a test value with each key. Keys are never created or modified.
///
/// Run this command as the daemon's user, vault-kms-proxy, or as root. As root, it also reports
/// files that the daemon's user cannot read.
///
/// Settings that come from environment variables cause a warning, because systemd does not pass
/// your shell's variables to the daemon. If the running daemon has a different value for such a
/// setting, the check fails.
///
/// If a running daemon uses the same file, this command also shows what a reload would change, and
/// whether the daemon would reject it. A problem that a reload should end is a warning. So is an
/// unfinished re-encryption, unless the file removes or retires a key or a version. If the file
/// changes the encryption key, --online also checks the other control plane nodes, as `reload` does.
#[derive(Args, Clone, Debug)]
#[command(after_help = super::MORE_HELP)]
#[command(after_long_help = "Examples:\n  \
    vault-kms-proxy check --config /etc/vault-kms-proxy/vault-plugin.yaml\n  \
    vault-kms-proxy check --config /etc/vault-kms-proxy/vault-plugin.yaml --online\n  \
    vault-kms-proxy check --config next.yaml --running http://127.0.0.1:9480\n  \
    vault-kms-proxy check --config next.yaml --file-only\n  \
    vault-kms-proxy check --oracle --config /etc/oracle/vault-plugin.yaml --online\n\n\
    Each --online result starts with ok, warn (works, but should be changed), FAIL, or\n\
    note (more about a failure).\n\
    Exit codes: 0 no errors (possibly with warnings); 2 a check failed, or a reload would be\n\
    rejected; 64 invalid command line or configuration.")]
pub struct Check {
    /// Path to the YAML configuration file [default: /etc/vault-kms-proxy/vault-plugin.yaml, if it
    /// exists].
    ///
    /// Without a file, only the environment is checked.
    #[arg(long, short, value_name = "FILE", env = super::CONFIG_VARIABLE)]
    config: Option<PathBuf>,
    /// Parse the file in the format of Oracle's Vault KMS plugin.
    #[arg(long, hide_short_help = true)]
    oracle: bool,
    /// Check only the file's contents, for example in CI.
    ///
    /// Skips its permissions, the files it refers to, environment variables and the running daemon.
    #[arg(long, conflicts_with_all = ["online", "running"])]
    file_only: bool,
    /// Also check the connection to Vault, the login, the policy and the keys.
    #[arg(long)]
    online: bool,
    /// Compare against the daemon at this admin address, even if it was started with a different
    /// configuration file. If you change `admin.listen`, pass the old address.
    #[arg(long, value_name = "URL", hide_short_help = true)]
    running: Option<String>,
    /// Timeout for each step of --online.
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "5s",
        value_parser = parse_duration, hide_short_help = true)]
    timeout: Duration,
    #[command(flatten)]
    kubeconfig: KubeconfigArg,
    /// Output format.
    #[arg(long, short, value_name = "FORMAT", default_value = "text")]
    output: Format,
}

/// The permission bit that allows members of a socket's group to connect to it.
const GROUP_WRITE: u32 = 0o020;

/// Runs the checks and prints the results.
pub fn run(check: Check) -> Result<ExitCode, ExitCode> {
    let mut report = match check.output {
        Format::Text => Report::new(|text| print(text)),
        Format::Json => Report::new(|_| {}),
    };
    block_on(check.run(&mut report))??;

    let conclusion =
        if report.failures == 0 { Conclusion::Passed } else { Conclusion::NeedsAttention };
    let verdict = verdict::of_check(&report);
    match check.output {
        Format::Text => print(format_args!("\n{verdict}\n")),
        Format::Json => print_json("check", conclusion, &verdict, &report)?,
    }
    Ok(conclusion.exit_code())
}

/// Returns a warning for each setting that comes from this command's environment.
fn environment_warnings(loaded: &LoadedConfig) -> Vec<Problem> {
    let uses_proxy = loaded.settings.clusters.iter().any(|cluster| !cluster.proxies.0.is_empty());
    let variables = loaded.locations.keys_set_by_environment();
    // Proxy variables matter only if some Vault cluster is reached through an HTTP proxy.
    let used = variables.filter(|(key, _)| uses_proxy || !key.starts_with("proxy."));
    let warning = |(key, variable): (&str, &str)| {
        let advice = if key.starts_with("proxy.") {
            // HTTP proxies cannot be configured in the file.
            "put the variable in a private `EnvironmentFile=`, as docs/operate/proxies.md \
             describes, or unset it"
        } else {
            "move the setting to the configuration file, or unset the variable"
        };
        Problem::warning(
            key,
            Some(Location::Environment(variable.into())),
            "systemd does not pass this variable from your shell to the daemon",
            advice,
        )
    };
    used.map(warning).collect()
}

/// Returns the one-line summary of a valid configuration.
fn format_summary(file: Option<&Path>, loaded: &LoadedConfig) -> String {
    let keks: Vec<&str> =
        loaded.settings.keyring.keks.iter().map(|kek| kek.name.as_str()).collect();
    let warnings = match loaded.warnings.len() {
        0 => "no warnings".to_owned(),
        1 => "1 warning".to_owned(),
        count => format!("{count} warnings"),
    };
    format!(
        "{}: no errors, {warnings}. Encrypts with {}; decrypts with {}.",
        file.map_or("the environment".into(), |path| path.display().to_string()),
        keks[0],
        keks.join(", ")
    )
}

// === impl Check ===

impl Check {
    /// Runs the checks. An invalid configuration is an error with exit code 64.
    async fn run(&self, report: &mut Report) -> Result<(), ExitCode> {
        let mut sources = required_sources(self.config.clone())?;
        if self.oracle {
            sources.format = FileFormat::Oracle;
        }

        let result = if self.file_only {
            sources.environment.clear();
            load::load_without_file_checks(&sources)
        } else {
            // Root can read any file, so when running as root, check file access as the daemon's
            // user.
            let is_root = rustix::process::geteuid().is_root();
            load::load_for_user(User::find(DAEMON_USER).filter(|_| is_root).as_ref(), &sources)
        };
        let mut loaded = result.map_err(usage_error)?;
        if sources.file.is_some() {
            let warnings = environment_warnings(&loaded);
            loaded.warnings.extend(warnings);
        }

        loaded.warnings.iter().for_each(|warning| report.problem(warning));
        report.info(format_summary(sources.file.as_deref(), &loaded));

        let socket = &loaded.settings.socket;
        if let Some(group) = socket.group.as_ref().filter(|_| socket.mode & GROUP_WRITE != 0) {
            report.info(format_args!(
                "Members of group {group} can use the socket, so they can decrypt every Secret."
            ));
        }

        if self.file_only {
            return Ok(());
        }

        let url = self.running.as_deref();
        let reload = running::compare(report, url, &sources, &loaded.settings).await;
        if self.online {
            check::check_vault(report, &loaded.settings, self.timeout).await;
            running::check_status(report, url, &sources, &loaded.settings, |_| false, reload).await;
            check::check_promotion(report, url, &sources, &loaded, self.kubeconfig.path()).await;
            check::report_missing_entries(report, &loaded.settings);
        } else {
            check::check_files(report, &loaded.settings).await;
        }
        Ok(())
    }
}
