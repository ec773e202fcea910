//! The `reencrypt` subcommand, which an hourly systemd timer also runs.

use std::process::ExitCode;

use clap::Args;

use super::control_plane::{LimitArgs, LocationArgs, parse_resource};
use super::sockets;
use super::verdict::format_time_left;
use super::{
    EXIT_NEEDS_ATTENTION, EXIT_NOTHING_DONE, block_on, print, print_error, print_line,
    required_sources, results,
};
use crate::clock::node_time;
use crate::commands::reencrypt::{self, Options, Outcome, PendingVersion};

/// Re-encrypt objects that use an old key or provider, and check for drift.
///
/// Waits until every kube-apiserver uses the same EncryptionConfiguration and the current key, then
/// re-encrypts each mismatched object through kube-apiserver. Finally, scans etcd again and
/// verifies that Vault can decrypt every data encryption key. It never stores an object
/// unencrypted or overwrites a concurrent change, but admission webhooks receive each object and
/// can change it. It is safe to interrupt this command.
///
/// Drift is a change that undermines encryption, such as a kube-apiserver that has lost its
/// encryption flags. A systemd timer runs this command every hour. The result is reported by
/// `status` and the alerts.
#[derive(Args, Clone, Debug)]
#[command(after_help = super::MORE_HELP)]
#[command(after_long_help = "Run this command as root on a control plane node.\n\
         Requires Kubernetes 1.34 or later, and KMS v2.\n\
         To see which objects would be re-encrypted, run `vault-kms-proxy scan`.\n\
         Exit codes: 0 done; 1 error, or a check could not be made; 2 drift was found, the\n\
         kube-apiservers use different files or keys, or an object could not be re-encrypted or\n\
         decrypted; 3 skipped, because encryption is not enabled or cannot be checked on this\n\
         node; 64 invalid command line or configuration.")]
pub(super) struct Reencrypt {
    /// Re-encrypt only these resources, such as configmaps or deployments.apps. Separate them with
    /// commas, or repeat the option.
    ///
    /// If the EncryptionConfiguration covers a resource only through a wildcard, naming it here
    /// also encrypts its unencrypted objects.
    #[arg(long, value_name = "RESOURCE", value_delimiter = ',', value_parser = parse_resource)]
    resource: Vec<String>,
    /// Also re-encrypt objects whose key version is newer than the one that the daemon encrypts
    /// with. Without this option, that happens only if Vault has lost the newer version.
    #[arg(long, hide_short_help = true)]
    allow_older_version: bool,
    /// Also re-encrypt objects that Vault cannot decrypt, and whose key has the same name as the
    /// current key but is unknown to this node.
    ///
    /// Use this option only if you are sure that this node's key is the one to keep. If the Transit
    /// key was created again, or another Vault cluster responds, it may be the wrong one. Do not
    /// add this option to the timer.
    #[arg(long, hide_short_help = true)]
    keep_current_key: bool,
    #[command(flatten)]
    limits: LimitArgs,
    #[command(flatten)]
    location: LocationArgs,
}

pub(super) fn run(args: &Reencrypt) -> Result<ExitCode, ExitCode> {
    let sources = required_sources(args.location.config.clone())?;
    // The client certificate for Vault does not exist until the node has joined the cluster, so do
    // not require a usable auth method.
    let settings = sockets::load_settings(&sources)?;
    let options = Options {
        settings: &settings,
        location: args.location.location()?,
        resources: args.resource.clone(),
        allows_older_version: args.allow_older_version,
        keeps_current_key: args.keep_current_key,
        limits: args.limits.limits(),
    };

    let outcome = block_on(reencrypt::run(&options, &results::progress_reporter()))?;
    let report_error = |error| {
        print_error(format_args!("error: {error}"));
        results::error_exit_code(&error)
    };
    match outcome.map_err(report_error)? {
        Outcome::Skipped(reason) => {
            print_line(format_args!("Nothing was checked or re-encrypted, because {reason}."));
            Ok(ExitCode::from(EXIT_NOTHING_DONE))
        }
        Outcome::Blocked(drift) => {
            results::print_drift(&drift);
            let verdict = results::drift_verdict(&drift).unwrap_or_default();
            print_line(format_args!("Re-encryption is paused. {verdict}"));
            Ok(ExitCode::from(EXIT_NEEDS_ATTENTION))
        }
        Outcome::Finished { result, drift, pending_version } => {
            results::print_drift(&drift);
            let Some(verification) = result.verification.as_ref().filter(|_| result.is_complete())
            else {
                let code = results::print_failure(&result, &settings);
                return Ok(if drift.found.is_empty() { code } else { EXIT_NEEDS_ATTENTION.into() });
            };

            print(verification.details());
            results::print_notes(&result);
            if result.found_unencrypted {
                results::print_defragmentation_advice();
            }

            let rotation = pending_version.map(describe_pending_version).unwrap_or_default();
            Ok(results::print_conclusion(&result, &drift, &settings, &rotation))
        }
    }
}

/// Returns the sentences to append to "Done", which alone would suggest that a rotation is complete.
fn describe_pending_version(PendingVersion { number, activation }: PendingVersion) -> String {
    format!(
        " The rotation is not finished. Key version v{number} exists, and starts to encrypt in {}. \
         The next run after that will re-encrypt the objects.",
        format_time_left(activation.since(node_time()).as_secs())
    )
}
