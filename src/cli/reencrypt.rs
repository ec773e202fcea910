//! The `reencrypt` subcommand, which an hourly systemd timer also runs.

use std::process::ExitCode;

use clap::Args;

use super::control_plane::{LimitArgs, LocationArgs};
use super::results::{self, EXIT_NEEDS_ATTENTION};
use super::{block_on, config_sources, fail, print, print_line, usage_error};
use crate::config::load;
use crate::reencrypt::{self, Options, Outcome};

/// The exit code when there is nothing to do on this node. The systemd unit treats it as success.
const EXIT_SKIPPED: u8 = 3;

/// Re-encrypt objects that use an old key or provider, and check for drift.
///
/// Waits until every kube-apiserver uses the same EncryptionConfiguration and the current key, then
/// re-encrypts each mismatched object through kube-apiserver. Finally, scans etcd again and
/// verifies that Vault can decrypt every data encryption key. Secrets never leave kube-apiserver,
/// and concurrent changes are never overwritten. It is safe to interrupt this command.
///
/// Drift is a change that undermines encryption, such as a kube-apiserver that has lost its
/// encryption flags. A systemd timer runs this command every hour. The result is reported by
/// `status` and the alerts.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Run this command as root on a control plane node.\n\
         Requires Kubernetes 1.34 or later, and KMS v2.\n\
         To see which objects would be re-encrypted, run `vault-kms-proxy scan`.\n\
         Exit codes: 0 done; 1 error, or a kube-apiserver is not using the current\n\
         EncryptionConfiguration and key; 2 drift was found, or an object could not be\n\
         re-encrypted or decrypted; 3 skipped, because encryption is not enabled or cannot be\n\
         checked on this node; 64 invalid command line or configuration.")]
pub(super) struct Reencrypt {
    /// Re-encrypt only these resources, such as configmaps or deployments.apps. If the
    /// EncryptionConfiguration covers a resource only through a wildcard, naming it here also
    /// encrypts its unencrypted objects.
    #[arg(long, value_name = "RESOURCE", value_delimiter = ',')]
    resource: Vec<String>,
    #[command(flatten)]
    limits: LimitArgs,
    #[command(flatten)]
    location: LocationArgs,
}

pub(super) fn run(args: &Reencrypt) -> Result<ExitCode, ExitCode> {
    let sources = config_sources(args.location.config.clone());
    // The client certificate for Vault does not exist until the node has joined the cluster, so do
    // not require a usable auth method.
    let settings = load::load_without_auth(&sources).map_err(usage_error)?.settings;
    let options = Options {
        settings: &settings,
        location: args.location.location()?,
        resources: args.resource.clone(),
        limits: args.limits.limits(),
    };

    let outcome = block_on(reencrypt::run(&options, results::progress_reporter()))?;
    match outcome.map_err(|error| fail(&error))? {
        Outcome::Skipped(reason) => {
            print_line(format_args!("Nothing was checked or re-encrypted, because {reason}."));
            Ok(ExitCode::from(EXIT_SKIPPED))
        }
        Outcome::Blocked(drift) => {
            results::print_drift(&drift);
            print_line("Nothing was re-encrypted. Repair the drift first.");
            Ok(ExitCode::from(EXIT_NEEDS_ATTENTION))
        }
        Outcome::Finished { result, drift } => {
            results::print_drift(&drift);
            let Some(verification) = result.verification.as_ref().filter(|_| result.is_complete())
            else {
                return Ok(results::print_failure(&result, &settings));
            };

            print(verification.details());
            results::print_notes(&result);
            if result.found_unencrypted {
                results::print_defragmentation_advice();
            }

            let coverage = results::format_coverage(&result);
            if drift.is_empty() {
                print_line(format_args!("Done. {coverage}"));
                return Ok(ExitCode::SUCCESS);
            }
            print_line(format_args!("{coverage} The drift above still needs to be repaired."));
            Ok(ExitCode::from(EXIT_NEEDS_ATTENTION))
        }
    }
}
