//! `reencrypt`.

use std::process::ExitCode;

use clap::Args;

use super::control_plane::{LimitArgs, LocationArgs};
use super::results::{self, EXIT_ATTENTION};
use super::{block_on, fail, invalid, print, print_line, sources};
use crate::config::load;
use crate::reencrypt::{self, Options, Outcome};

/// The exit code when there is nothing to do on this node. The timer's unit counts it as success.
const EXIT_SKIPPED: u8 = 3;

/// Re-encrypt the objects that need another key or provider, and check for drift.
///
/// Waits until every kube-apiserver uses the same EncryptionConfiguration and the current key. Then asks kube-apiserver
/// to write each object that does not match them, scans etcd again, and asks Vault to decrypt every data encryption key.
/// No Secret leaves kube-apiserver, and no concurrent change is overwritten. You can interrupt this command at any time.
///
/// A timer runs this command every hour. `status` and the alerts show its result.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Run it as root on a control plane node. It needs Kubernetes 1.34 or later, and KMS v2.\n\
    `vault-kms-proxy scan` shows which objects it would re-encrypt.\n\
    Exit codes: 0 done; 1 an error, or a kube-apiserver does not use the file and the key; 2 drift, or\n\
    an object could not be re-encrypted or decrypted; 3 skipped, because encryption is not enabled or\n\
    cannot be checked here; 64 invalid command line or configuration."
)]
pub(super) struct Reencrypt {
    /// Re-encrypt only these resources, such as configmaps or deployments.apps. This includes unencrypted objects that
    /// the EncryptionConfiguration covers only through a wildcard.
    #[arg(long, value_name = "RESOURCE", value_delimiter = ',')]
    resource: Vec<String>,
    #[command(flatten)]
    limits: LimitArgs,
    #[command(flatten)]
    location: LocationArgs,
}

pub(super) fn run(args: &Reencrypt) -> Result<ExitCode, ExitCode> {
    let sources = sources(args.location.config.clone(), false);
    // On a node that has not joined yet, the certificate for Vault does not exist.
    let settings = load::load_without_login(&sources).map_err(invalid)?.settings;
    let options = Options {
        settings: &settings,
        location: args.location.location()?,
        resources: args.resource.clone(),
        limits: args.limits.limits(),
    };
    let outcome = block_on(reencrypt::run(&options, results::progress()))?;
    match outcome.map_err(|error| fail(&error))? {
        Outcome::Skipped(reason) => {
            print_line(format_args!("Nothing was checked or re-encrypted, because {reason}."));
            Ok(ExitCode::from(EXIT_SKIPPED))
        }
        Outcome::Blocked(drift) => {
            results::print_drift(&drift);
            print_line("Nothing was re-encrypted. Repair the drift first.");
            Ok(ExitCode::from(EXIT_ATTENTION))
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
            let coverage = results::coverage(&result);
            if drift.is_empty() {
                print_line(format_args!("Done. {coverage}"));
                return Ok(ExitCode::SUCCESS);
            }
            print_line(format_args!("{coverage} The drift above still needs to be repaired."));
            Ok(ExitCode::from(EXIT_ATTENTION))
        }
    }
}
