//! The command line. Each subcommand has a module.
//!
//! Exit codes: 0 for success, 1 for a failure or a problem that was found, 64 (`EX_USAGE`) for an
//! invalid command line or configuration. `census`, `check`, `reencrypt` and `rollout` also use 2.

use std::ffi::OsString;
use std::fmt::{self, Write as _};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use tokio::runtime::{Builder, Runtime};

use crate::config::load::{FileForm, Flags, Sources};
use crate::rollout::manifest::Manifest;

pub mod census;
pub mod check;
pub mod etcd;
pub mod oracle;
pub mod package;
pub mod probe;
pub mod reencrypt;
pub mod rollout;
mod running;
pub mod serve;
pub mod status;

/// `EX_USAGE` of sysexits.h.
pub const EXIT_USAGE: u8 = 64;

/// The environment variable for the path of the configuration file. `--config` overrides it.
const CONFIG_VARIABLE: &str = "VAULT_KMS_PROXY_CONFIG";

/// The configuration file that is read when `--config` is not given, if it exists.
const DEFAULT_CONFIG: &str = "/etc/vault-kms-proxy/vault-plugin.yaml";

/// The EncryptionConfiguration of kube-apiserver, if no other file is named.
const ENCRYPTION_CONFIG: &str = "/etc/kubernetes/encryption/config.yaml";

/// The manifest of kube-apiserver on a node of kubeadm.
const MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";

/// Removed options, each with a value, that the unit of a timer may still have. There they are ignored.
const IGNORED_IN_UNITS: [&str; 2] = ["--label", "--server"];

/// Commands and options of release 0.3, and what to use instead.
const REMOVED: [(&str, &str); 7] = [
    ("rotate", "run `vault write -f MOUNT/keys/KEY/rotate`, and then `reencrypt`"),
    ("policy", "`vault.sh policy CLUSTER` prints the policy"),
    ("--encryption-config", "`census` shows what etcd contains"),
    ("--dry-run", "`census` shows which objects would be rewritten"),
    ("--leave-vault", "run `rollout --to identity --apply`"),
    ("--label", "leave it out: no test Secret is written any more"),
    ("--server", "leave it out: `rollout` finds the kube-apiserver that uses --file"),
];

/// A KMS plugin for kube-apiserver that keeps its keys in Vault or OpenBao.
#[derive(Debug, Parser)]
#[command(
    name = "vault-kms-proxy",
    version = env!("VERSION_AND_COMMIT"),
    after_help = "Examples:\n  \
        vault-kms-proxy check --online\n  \
        vault-kms-proxy rollout --to kms\n\n\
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
    Census(census::Census),
    Reencrypt(reencrypt::Reencrypt),
    Rollout(rollout::Rollout),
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
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    // systemd sets this variable.
    if std::env::var_os("INVOCATION_ID").is_some() {
        IGNORED_IN_UNITS.iter().for_each(|name| ignore_option(&mut arguments, name));
    }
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
                for (name, instead) in REMOVED {
                    let is_it =
                        |word: &OsString| word.to_string_lossy().split('=').next() == Some(name);
                    if code != 0 && arguments.iter().any(is_it) {
                        print_error(format_args!("`{name}` was removed: {instead}"));
                    }
                }
                Err(ExitCode::from(code))
            }
        },
        Err(error) => Err(invalid(format_args!("error: {error}"))),
    };
    match result {
        Ok(code) | Err(code) => code,
    }
}

/// Removes an option and its value.
fn ignore_option(arguments: &mut Vec<OsString>, name: &str) {
    let is_it = |word: &OsString| word.to_string_lossy().split('=').next() == Some(name);
    while let Some(at) = arguments.iter().position(is_it) {
        if arguments.remove(at) == name && at < arguments.len() {
            arguments.remove(at);
        }
        print_error(format_args!(
            "warning: `{name}` has no effect any more; remove it from this unit"
        ));
    }
}

fn run_command(command: Command) -> Result<ExitCode, ExitCode> {
    match command {
        Command::Serve(serve) => serve::run(serve.into_sources()),
        Command::Check(check) => check::run(check),
        Command::Status(status) => status::run(status),
        Command::Probe(probe) => probe::run(&probe),
        Command::Census(census) => census::run(&census),
        Command::Reencrypt(reencrypt) => reencrypt::run(&reencrypt),
        Command::Rollout(rollout) => rollout::run(&rollout),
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
        let path = PathBuf::from(DEFAULT_CONFIG);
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

/// Reads a manifest of kube-apiserver. `None` if there is no such file.
fn read_manifest(path: &Path) -> Result<Option<Manifest>, String> {
    let manifest = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.map_err(|error| error.to_string()).and_then(Manifest::parse),
    };
    manifest.map(Some).map_err(|why| format!("{}: {why}", path.display()))
}

/// The EncryptionConfiguration of this node: the `named` one, or that in the manifest of kubeadm, or the usual one.
fn encryption_config(named: Option<&Path>) -> PathBuf {
    let in_manifest = || read_manifest(Path::new(MANIFEST)).ok()??.file().ok()?;
    named.map(Path::to_owned).or_else(in_manifest).unwrap_or_else(|| ENCRYPTION_CONFIG.into())
}

/// The environment variables. Invalid UTF-8 is replaced, so that a damaged setting is reported and
/// not ignored.
fn environment() -> Vec<(String, String)> {
    let text = |word: OsString| word.to_string_lossy().into_owned();
    std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect()
}

/// The runtime for all commands except `serve`.
fn runtime() -> io::Result<Runtime> {
    Builder::new_multi_thread().worker_threads(4).enable_all().build()
}
