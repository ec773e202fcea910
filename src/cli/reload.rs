//! The `reload` subcommand, which `systemctl reload` also runs.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use super::control_plane::KubeconfigArg;
use super::{EXIT_NEEDS_ATTENTION, block_on, config_sources, fail, print_error, print_line};
use crate::commands::promotion::OVERRIDE;
use crate::commands::reload::{self, Options, Outcome, Report};
use crate::text::one_line;

/// Apply the configuration file, and show the result.
///
/// Signals the running daemon, waits for that reload, and prints what has changed, or why the
/// daemon has rejected the file. A rejected file changes nothing, and no call fails in either case.
/// `systemctl reload vault-kms-proxy` runs this command, and writes its output to the journal.
///
/// If the file moves another key to the front of `keyNames`, the daemon is signaled only if every
/// other control plane node has published that key. Each run publishes the keys with which this node
/// can decrypt, in an annotation of its Node object.
///
/// An accepted file does not show that Vault works. For that, run `vault-kms-proxy status`.
#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Run this command as root.\n\
    Exit codes: 0 the daemon has accepted the file, or it was signaled and has no admin address;\n\
    1 the daemon was not found, or has not reported a result; 2 it has rejected the file, or\n\
    another node may be unable to decrypt with the new encryption key; 64 invalid command line.")]
pub(super) struct Reload {
    /// Path to the daemon's configuration file, used to find the daemon [default:
    /// /etc/vault-kms-proxy/vault-plugin.yaml, if it exists].
    #[arg(long, short, value_name = "FILE", env = super::CONFIG_VARIABLE)]
    config: Option<PathBuf>,
    /// The daemon's process ID [default: from systemd, or from the daemon's socket].
    #[arg(long, value_name = "PID")]
    pid: Option<u32>,
    /// Change the encryption key even if another control plane node may be unable to decrypt with
    /// it. The kube-apiserver on such a node can then no longer list Secrets.
    #[arg(long)]
    skip_node_check: bool,
    #[command(flatten)]
    kubeconfig: KubeconfigArg,
}

pub(super) fn run(args: Reload) -> Result<ExitCode, ExitCode> {
    let options = Options {
        sources: &config_sources(args.config),
        pid: args.pid,
        kubeconfig: args.kubeconfig.path(),
        skips_node_check: args.skip_node_check,
    };
    let Report { outcome, warning } =
        block_on(reload::run(&options))?.map_err(|error| fail(&error))?;
    if let Some(warning) = warning {
        print_error(format_args!("warning: {}", one_line(&warning)));
    }

    match outcome {
        Outcome::Accepted { changes, has_inline_secrets, promoted } => {
            let summary = match (changes.is_empty(), has_inline_secrets) {
                (true, false) => "No setting has changed.",
                (true, true) => "No setting has changed, except perhaps an inline secret.",
                (false, _) => "These settings have changed:",
            };
            print_line(format_args!("The daemon has accepted the configuration. {summary}"));
            changes.iter().for_each(|change| print_line(format_args!("  {change}")));
            if let Some((key, permission)) = promoted {
                print_line(one_line(&permission.describe(&key)));
            }
            Ok(ExitCode::SUCCESS)
        }
        Outcome::Refused { key, refusal } => {
            print_error(format_args!(
                "error: nothing was reloaded. The file makes {key} the encryption key, but another \
                 control plane node may be unable to decrypt with it:"
            ));
            for reason in refusal.reasons(&key) {
                print_error(format_args!("  {}", one_line(&reason)));
            }
            print_error(format_args!(
                "Then reload again. Until then, do not restart the daemon, because a restart would \
                 apply the file without this check. If you are sure that every node can decrypt \
                 with {key}, run `{OVERRIDE}`."
            ));
            Ok(ExitCode::from(EXIT_NEEDS_ATTENTION))
        }
        Outcome::Rejected(reasons) => {
            print_error(format_args!(
                "error: the daemon has rejected the configuration, and keeps the previous one. \
                 {}\nDo not restart the daemon unless this error advises it. With this file, it \
                 would fail to start, or skip these checks.",
                one_line(&reasons)
            ));
            Ok(ExitCode::from(EXIT_NEEDS_ATTENTION))
        }
        Outcome::NoAdminAddress => {
            print_line(
                "The daemon was signaled. The result is unknown, because `admin.listen` contains no \
                 loopback address with a port. The other control plane nodes were not checked. \
                 Check the daemon's log.",
            );
            Ok(ExitCode::SUCCESS)
        }
    }
}
