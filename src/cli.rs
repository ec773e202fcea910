//! The command-line interface. Each subcommand has a module that converts its arguments into
//! options, calls the library, and maps the outcome to output and an exit code.
//!
//! Each exit code has the same meaning for all commands. 0 is success, with no check skipped. 1
//! means that the command failed, or could not make a check. The other codes are constants below.
//!
//! Commands return `Result<ExitCode, ExitCode>` so that they can exit early with `?`. An `Err`
//! means that the error has already been printed.

use std::ffi::OsString;
use std::fmt::{self, Write as _};
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};

use crate::commands::control_plane::paths::DAEMON_CONFIG;
use crate::config::load::{FileFormat, Flags, Sources};

pub mod check;
mod control_plane;
pub mod oracle_compat;
mod output;
pub mod package;
mod persist_state_key;
pub mod probe;
mod reencrypt;
mod reload;
mod results;
mod rollout;
mod scan;
pub mod serve;
mod sockets;
pub mod status;
#[cfg(test)]
mod tests;
mod verdict;

/// The exit code when a command has found a problem that needs attention, such as drift, a failed
/// check or an unfinished rollout. It takes precedence over 1 for a check that could not be made.
const EXIT_NEEDS_ATTENTION: u8 = 2;

/// The exit code when a command deliberately did nothing: it only previewed changes, or it does not
/// apply to this node.
const EXIT_NOTHING_DONE: u8 = 3;

/// The exit code for an invalid command line or configuration (`EX_USAGE` in sysexits.h).
pub const EXIT_USAGE: u8 = 64;

/// The environment variable that holds the path of the configuration file. `--config` overrides it.
const CONFIG_VARIABLE: &str = "VAULT_KMS_PROXY_CONFIG";

/// The end of `-h`, which lists only the common options so that it fits on a screen.
const MORE_HELP: &str = "For all options and the exit codes, use --help.";

/// The number of runtime threads for every command except `serve`.
const WORKER_THREADS: usize = 4;

/// A KMS plugin for kube-apiserver that keeps its keys in Vault or OpenBao.
#[derive(Debug, Parser)]
#[command(
    name = "vault-kms-proxy",
    version = env!("VERSION_AND_COMMIT"),
    // A `help` subcommand would duplicate --help, and the top-level help must fit in 24 lines.
    disable_help_subcommand = true,
    help_template = "{about}\n{usage-heading} {usage}\n\n{all-args}{after-help}",
    after_help = "Example: vault-kms-proxy check --online\n\n\
        Also accepts the flags of Oracle's plugin: -socketFile PATH -vaultConfig FILE\n\
        Exit codes: 0 success, 1 error, 2 problem found, 3 nothing done, 64 bad usage.\n\
        The pages that messages refer to are in /usr/share/doc/vault-kms-proxy."
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Serve(serve::Serve),
    Check(check::Check),
    Reload(reload::Reload),
    Status(status::Status),
    #[command(hide = true)]
    Probe(probe::Probe),
    Enable(rollout::Enable),
    Disable(rollout::Disable),
    Scan(scan::Scan),
    Reencrypt(reencrypt::Reencrypt),
    PersistStateKey(persist_state_key::PersistStateKey),
    #[command(subcommand, hide = true)]
    Package(package::Package),
    /// Generate a shell completion script.
    Completion {
        /// The shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Generate the man pages.
    #[command(hide = true)]
    ManPages {
        /// The output directory, which must exist.
        directory: PathBuf,
    },
}

/// Parses `arguments` and runs the subcommand. The first argument is the program name.
pub fn run(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    // Ignore the error, which only means that a crypto provider is already installed.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let arguments: Vec<OsString> = arguments.into_iter().collect();

    let result = match oracle_compat::parse(&arguments) {
        Ok(Some(sources)) => serve::run(sources),
        Ok(None) => match Arguments::try_parse_from(&arguments) {
            Ok(arguments) => run_command(arguments.command),
            Err(error) => {
                // clap also reports `--help` and `--version` as errors. For real errors, exit with
                // 64 instead of clap's default of 2.
                let code = if error.use_stderr() { EXIT_USAGE } else { 0 };
                let _ = error.print();
                Err(ExitCode::from(code))
            }
        },
        Err(error) => Err(usage_error(format_args!("error: {error}"))),
    };
    match result {
        Ok(code) | Err(code) => code,
    }
}

fn run_command(command: Command) -> Result<ExitCode, ExitCode> {
    match command {
        Command::Serve(serve) => serve::run(serve.into_sources()?),
        Command::Check(check) => check::run(check),
        Command::Reload(reload) => reload::run(reload),
        Command::Status(status) => status::run(status),
        Command::Probe(probe) => probe::run(&probe),
        Command::Enable(enable) => rollout::enable(&enable),
        Command::Disable(disable) => rollout::disable(&disable),
        Command::Scan(scan) => scan::run(&scan),
        Command::Reencrypt(reencrypt) => reencrypt::run(&reencrypt),
        Command::PersistStateKey(_) => persist_state_key::run(),
        Command::Package(package) => package::run(package),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            let mut command = Arguments::command();
            clap_complete::generate(shell, &mut command, "vault-kms-proxy", &mut script);
            print(String::from_utf8_lossy(&script));
            Ok(ExitCode::SUCCESS)
        }
        Command::ManPages { directory } => {
            let written = clap_mangen::generate_to(Arguments::command(), directory);
            written.map(|()| ExitCode::SUCCESS).map_err(|error| fail(&error))
        }
    }
}

/// Prints an error and returns exit code 1.
fn fail(error: &dyn fmt::Display) -> ExitCode {
    print_error(format_args!("error: {error}"));
    ExitCode::FAILURE
}

/// Prints a problem with the command line or the configuration, and returns exit code 64.
fn usage_error(problem: impl fmt::Display) -> ExitCode {
    print_error(problem);
    ExitCode::from(EXIT_USAGE)
}

/// Writes to standard output. Unlike `print!`, does not panic if the reader, such as `head`, has
/// closed the pipe.
fn print(text: impl fmt::Display) {
    let _ = write!(io::stdout().lock(), "{text}");
}

/// Writes one line to standard output. Replaces control characters with spaces, because etcd keys
/// and error messages may contain line breaks.
fn print_line(text: impl fmt::Display) {
    print(format_args!("{}\n", crate::text::one_line(&text.to_string())));
}

/// Writes to standard error. Like [`print()`], this does not panic. Control characters are replaced,
/// because etcd keys and server responses could otherwise inject terminal escape sequences.
fn print_error(text: impl fmt::Display) {
    let is_unsafe_control = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    let text = text.to_string().replace(is_unsafe_control, "\u{fffd}");
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Formats a table in which each column is as wide as its widest cell. `right_aligned` holds the
/// indexes of the columns to align to the right.
fn format_table<const N: usize>(
    header: [&str; N],
    right_aligned: &[usize],
    rows: &[[String; N]],
) -> String {
    let header = header.map(str::to_owned);
    let all_rows = || std::iter::once(&header).chain(rows);
    let widths: [usize; N] = std::array::from_fn(|column| {
        all_rows().map(|row| row[column].chars().count()).max().unwrap_or_default()
    });

    let mut out = String::new();
    for row in all_rows() {
        let mut line = String::new();
        for (column, (cell, width)) in row.iter().zip(widths).enumerate() {
            let _ = if right_aligned.contains(&column) {
                write!(line, "{cell:>width$}  ")
            } else {
                write!(line, "{cell:width$}  ")
            };
        }
        out.push_str(line.trim_end());
        out.push('\n');
    }
    out
}

/// Returns the configuration sources, without any command-line overrides. If `file` is `None`, uses
/// the default configuration file, provided that it exists.
fn config_sources(file: Option<PathBuf>) -> Sources {
    let default = || {
        let path = PathBuf::from(DAEMON_CONFIG);
        // If `try_exists` fails, keep the path, so that the attempt to read the file reports the
        // error.
        path.try_exists().unwrap_or(true).then_some(path)
    };
    Sources {
        file: file.or_else(default),
        environment: environment(),
        flags: Flags::default(),
        format: FileFormat::Native,
    }
}

/// Like [`config_sources`], but reports a missing configuration as one error, instead of one for
/// each required setting.
fn required_sources(file: Option<PathBuf>) -> Result<Sources, ExitCode> {
    let sources = config_sources(file);
    if sources.is_empty() {
        return Err(usage_error(format_args!(
            "error: the configuration file {DAEMON_CONFIG} does not exist. Create it as \
             docs/get-started/quickstart.md describes, or pass another file with --config"
        )));
    }
    Ok(sources)
}

/// Returns the environment variables. Invalid UTF-8 is converted lossily, so that a malformed
/// setting is reported instead of ignored.
fn environment() -> Vec<(String, String)> {
    let lossy = |text: OsString| text.to_string_lossy().into_owned();
    std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value))).collect()
}

/// Creates a runtime and runs `future` to completion. Every command except `serve` calls this once.
fn block_on<T>(future: impl Future<Output = T>) -> Result<T, ExitCode> {
    // A core dump of a command could contain Secrets from etcd, and the key of the admin kubeconfig.
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)
        .map_err(|error| fail(&format_args!("cannot disable core dumps: {error}")))?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .enable_all()
        .build();
    Ok(runtime.map_err(|error| fail(&error))?.block_on(Box::pin(future)))
}
