//! The command line. Each subcommand has a module, which turns arguments into options, calls the library, and turns the
//! outcome into text and an exit code.
//!
//! Exit codes: 0 for success, 1 for a failure or a problem that was found, 64 (`EX_USAGE`) for an
//! invalid command line or configuration. Some commands also use 2 and 3, as their help explains.

use std::ffi::OsString;
use std::fmt::{self, Write as _};
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};

use crate::config::load::{FileForm, Flags, Sources};
use crate::control_plane::paths::DAEMON_CONFIG;

pub mod check;
mod control_plane;
pub mod oracle;
pub mod package;
pub mod probe;
mod reencrypt;
mod results;
mod rollout;
mod scan;
pub mod serve;
pub mod status;

/// `EX_USAGE` of sysexits.h.
pub const EXIT_USAGE: u8 = 64;

/// The environment variable for the path of the configuration file. `--config` overrides it.
const CONFIG_VARIABLE: &str = "VAULT_KMS_PROXY_CONFIG";

/// A KMS plugin for kube-apiserver that keeps its keys in Vault or OpenBao.
#[derive(Debug, Parser)]
#[command(
    name = "vault-kms-proxy",
    version = env!("VERSION_AND_COMMIT"),
    disable_help_subcommand = true, // --help does the same, and the list must fit on one screen
    after_help = "Examples:\n  \
        vault-kms-proxy check --online\n  \
        vault-kms-proxy enable\n\n\
        The flags of the Oracle plugin also work: -socketFile PATH -vaultConfig FILE\n\
        Exit codes: 0 success, 1 failure, 64 invalid command line or configuration."
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Serve(serve::Serve),
    Check(check::Check),
    Status(status::Status),
    #[command(hide = true)]
    Probe(probe::Probe),
    Enable(rollout::Enable),
    Disable(rollout::Disable),
    Scan(scan::Scan),
    Reencrypt(reencrypt::Reencrypt),
    #[command(subcommand, hide = true)]
    Package(package::Package),
    /// Print the completion script for a shell.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the man pages to an existing folder.
    #[command(hide = true)]
    ManPages {
        /// The folder.
        folder: PathBuf,
    },
}

/// Runs the subcommand in `arguments`, which begin with the name of the program.
pub fn run(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    // The only possible error is that a provider is already installed.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    // `Err` means that the command has printed an error.
    let result = match oracle::parse(&arguments) {
        Ok(Some(sources)) => serve::run(sources),
        Ok(None) => match Arguments::try_parse_from(&arguments) {
            Ok(arguments) => run_command(arguments.command),
            Err(error) => {
                // clap also returns `--help` and `--version` as errors. For the other errors, its
                // own exit code would be 2.
                let code = if error.use_stderr() { EXIT_USAGE } else { 0 };
                let _ = error.print();
                Err(ExitCode::from(code))
            }
        },
        Err(error) => Err(invalid(format_args!("error: {error}"))),
    };
    match result {
        Ok(code) | Err(code) => code,
    }
}

fn run_command(command: Command) -> Result<ExitCode, ExitCode> {
    match command {
        Command::Serve(serve) => serve::run(serve.into_sources()),
        Command::Check(check) => check::run(check),
        Command::Status(status) => status::run(status),
        Command::Probe(probe) => probe::run(&probe),
        Command::Enable(enable) => rollout::enable(&enable),
        Command::Disable(disable) => rollout::disable(&disable),
        Command::Scan(scan) => scan::run(&scan),
        Command::Reencrypt(reencrypt) => reencrypt::run(&reencrypt),
        Command::Package(package) => package::run(package),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            let mut command = Arguments::command();
            clap_complete::generate(shell, &mut command, "vault-kms-proxy", &mut script);
            print(String::from_utf8_lossy(&script));
            Ok(ExitCode::SUCCESS)
        }
        Command::ManPages { folder } => {
            let written = clap_mangen::generate_to(Arguments::command(), folder);
            written.map(|()| ExitCode::SUCCESS).map_err(|error| fail(&error))
        }
    }
}

/// Prints an error and returns exit code 1.
fn fail(error: &dyn fmt::Display) -> ExitCode {
    print_error(format_args!("error: {error}"));
    ExitCode::FAILURE
}

/// Prints what is wrong with the command line or the configuration, and returns exit code 64.
fn invalid(problem: impl fmt::Display) -> ExitCode {
    print_error(problem);
    ExitCode::from(EXIT_USAGE)
}

/// Writes to standard output. Unlike `print!`, does not panic if the reader, such as `head`, has
/// closed the pipe.
fn print(text: impl fmt::Display) {
    let _ = write!(io::stdout().lock(), "{text}");
}

/// Writes one line to standard output. Names in etcd and error messages may contain line breaks, which are replaced.
fn print_line(text: impl fmt::Display) {
    print(format_args!("{}\n", crate::text::one_line(&text.to_string())));
}

/// Writes text to standard error. Like [`print`], it does not panic. Names in etcd and answers of
/// servers may contain control characters, which could change the terminal. They are replaced.
fn print_error(text: impl fmt::Display) {
    let is_harmful = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    let text = text.to_string().replace(is_harmful, "\u{fffd}");
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Formats a table. Each column is as wide as its widest cell. The columns in `numbers` are aligned
/// to the right.
fn table<const N: usize>(head: [&str; N], numbers: &[usize], rows: &[[String; N]]) -> String {
    let head = head.map(str::to_owned);
    let rows = || std::iter::once(&head).chain(rows);
    let widths: [usize; N] = std::array::from_fn(|column| {
        rows().map(|row| row[column].chars().count()).max().unwrap_or_default()
    });
    let mut out = String::new();
    for row in rows() {
        let mut line = String::new();
        for (n, (cell, width)) in row.iter().zip(widths).enumerate() {
            let _ = if numbers.contains(&n) {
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

/// The sources of a configuration, without command-line flags. If `file` is `None`, the default
/// configuration file is used if it exists.
fn sources(file: Option<PathBuf>, is_oracle: bool) -> Sources {
    let default = || {
        let path = PathBuf::from(DAEMON_CONFIG);
        // After an error, use the path: reading the file will report what is wrong.
        path.try_exists().unwrap_or(true).then_some(path)
    };
    Sources {
        file: file.or_else(default),
        environment: environment(),
        flags: Flags::default(),
        form: if is_oracle { FileForm::Oracle } else { FileForm::Ours },
    }
}

/// The environment variables. Invalid UTF-8 is replaced, so that a damaged setting is reported and
/// not ignored.
fn environment() -> Vec<(String, String)> {
    let text = |word: OsString| word.to_string_lossy().into_owned();
    std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect()
}

/// Runs the work of a command other than `serve`. Each command calls this once.
fn block_on<T>(work: impl Future<Output = T>) -> Result<T, ExitCode> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(4).enable_all().build();
    Ok(runtime.map_err(|error| fail(&error))?.block_on(Box::pin(work)))
}
