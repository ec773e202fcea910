//! `enable` and `disable`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use indicatif::HumanCount;

use super::control_plane::{LimitArgs, LocationArgs};
use super::results::{self, EXIT_ATTENTION};
use super::{block_on, fail, invalid, print, print_error, print_line, sources};
use crate::check::{self, Report};
use crate::config::load::{self, Sources};
use crate::control_plane::paths::{DAEMON_CONFIG, DAEMON_SOCKET, DAEMON_USER};
use crate::file::User;
use crate::rollout::driver::Rollout;
use crate::rollout::files::{Direction, Removals};
use crate::rollout::guards::Refusal;
use crate::rollout::manifest::PATH_TYPE;
use crate::rollout::preview::Preview;
use crate::rollout::rules::Blocker;
use crate::rollout::{self, Options, Outcome, Request, host};
use crate::telemetry::scan_report;

/// The exit code when changes were only shown.
const EXIT_PENDING: u8 = 3;

/// The timeout for each step of the Vault check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The subjects of the daemon's problems that `enable` exists to fix.
const REPAIRED_BY_ENABLE: [&str; 2] = [scan_report::SUBJECT, "socket"];

const NOTES: &str = "Run it as root. You can interrupt it at any time, and run it again. It needs Kubernetes 1.34 or later.\n\
    Exit codes: 0 done; 1 an error, or action is required; 2 not finished, or drift remains;\n\
    3 the changes were only shown; 64 invalid command line or configuration.";

const IDENTITY_WARNING: &str = "Without `identity`, kube-apiserver cannot read unencrypted objects. Before you \
    restore an etcd snapshot from before encryption was enabled, add `identity: {}` to the providers again.";

/// Enable encryption at rest, or repair it, without a failed request.
///
/// Without --apply, only shows what would change. With --apply, starts the daemon, adds the encryption flags to kubeadm's
/// kube-apiserver, updates the EncryptionConfiguration, and re-encrypts all Secrets. Run it on every control plane node
/// at the same time.
#[derive(Args, Clone, Debug)]
#[command(after_help = NOTES)]
pub(super) struct Enable {
    /// The name of the KMS provider, which is stored with every object [default: the one in the file, or vault-v2].
    #[arg(long, value_name = "NAME", value_parser = provider_name)]
    name: Option<String>,
    /// Remove the identity provider once a scan finds nothing unencrypted. Snapshots from before encryption need it.
    #[arg(long)]
    remove_identity: bool,
    #[command(flatten)]
    shared: SharedArgs,
}

/// Decrypt all Secrets and stop using the daemon, without a failed request.
///
/// Without --apply, only shows what would change. Run it on every control plane node at the same time.
#[derive(Args, Clone, Debug)]
#[command(after_help = NOTES)]
pub(super) struct Disable {
    #[command(flatten)]
    shared: SharedArgs,
}

#[derive(Args, Clone, Debug)]
struct SharedArgs {
    /// Apply the changes without prompting.
    #[arg(long)]
    apply: bool,
    /// Print the next EncryptionConfiguration, which may contain keys, and kube-apiserver's flags. Contacts no server.
    #[arg(long, conflicts_with = "apply")]
    print: bool,
    /// The resource to change, together with all others in its entry of the EncryptionConfiguration.
    #[arg(long, value_name = "RESOURCE", default_value = "secrets")]
    resource: String,
    /// Remove other KMS providers once no object needs them, so that their plugins can be stopped.
    #[arg(long)]
    remove_old_plugins: bool,
    /// Do not edit kube-apiserver's manifest or kubeadm's ConfigMap.
    #[arg(long)]
    no_flags: bool,
    #[command(flatten)]
    limits: LimitArgs,
    #[command(flatten)]
    location: LocationArgs,
}

/// kube-apiserver rejects other names for KMS v2.
fn provider_name(name: &str) -> Result<String, &'static str> {
    match name {
        "" => Err("the name is empty"),
        _ if name.contains(':') => Err("the name contains a colon"),
        _ => Ok(name.to_owned()),
    }
}

pub(super) fn enable(args: &Enable) -> Result<ExitCode, ExitCode> {
    let mut request = args.shared.request(Direction::Enable);
    request.provider_name.clone_from(&args.name);
    request.removals.identity = args.remove_identity;
    run(&args.shared, request)
}

pub(super) fn disable(args: &Disable) -> Result<ExitCode, ExitCode> {
    run(&args.shared, args.shared.request(Direction::Disable))
}

fn run(args: &SharedArgs, request: Request) -> Result<ExitCode, ExitCode> {
    let sources = sources(args.location.config.clone(), false);
    let location = args.location.location()?;
    if args.print {
        return print_next_file(&request, location.file.as_deref(), &sources);
    }
    let settings = load::load_without_login(&sources).map_err(invalid)?.settings;
    let options = Options {
        request,
        settings: &settings,
        location,
        limits: args.limits.limits(),
        manages_flags: !args.no_flags,
        manages_units: host::has_units()
            && sources.file.as_deref() == Some(Path::new(DAEMON_CONFIG)),
    };
    block_on(async {
        let rollout =
            Rollout::try_new(&options, results::progress()).map_err(|error| fail(&error))?;
        if options.manages_units && options.request.direction == Direction::Enable {
            // A node that already encrypts may need a repair while one address of Vault is down.
            let is_healthy = check_vault(&sources).await?;
            if !is_healthy && !rollout.has_switched() {
                return Err(fail(&"nothing was changed. Fix the failed checks above first"));
            }
        }
        if args.apply {
            let outcome = Box::pin(rollout.apply()).await.map_err(|error| {
                let code = fail(&error);
                if !matches!(error, rollout::Error::Refused(Refusal::Managed(_))) {
                    print_error("Not finished. Fix the error, and run this command on every control plane node again.");
                }
                code
            })?;
            Ok(print_outcome(outcome, &options))
        } else {
            let preview = Box::pin(rollout.preview()).await.map_err(|error| fail(&error))?;
            Ok(print_preview(&preview, &options))
        }
    })?
}

/// Whether the daemon's user can log in to Vault and use its keys.
async fn check_vault(sources: &Sources) -> Result<bool, ExitCode> {
    let loaded = load::load_for(User::find(DAEMON_USER).as_ref(), sources).map_err(invalid)?;
    let mut report = Report::new(|text| print(text));
    report.write("Checking the daemon's access to Vault.\n");
    loaded.warnings.iter().for_each(|warning| report.problem(warning));
    check::vault(&mut report, &loaded.settings, CHECK_TIMEOUT).await;
    check::running::check_status(&mut report, sources, &loaded.settings, &REPAIRED_BY_ENABLE).await;
    report.finish();
    print("\n");
    Ok(report.failures == 0)
}

fn print_outcome(outcome: Outcome, options: &Options<'_>) -> ExitCode {
    match outcome {
        Outcome::Incomplete(result) => results::print_failure(&result, options.settings),
        Outcome::Blocked { blocker, nodes, drift } => {
            results::print_drift(&drift);
            let nodes = if nodes.is_empty() {
                "every control plane node".to_owned()
            } else {
                nodes.join(", ")
            };
            print_line(format_args!(
                "Not finished: {blocker}. To finish, run this command at the same time on: {nodes}"
            ));
            blocker_code(&blocker)
        }
        Outcome::Finished {
            result,
            has_kms_provider,
            leaves_unencrypted_revisions,
            removed_identity,
            drift,
        } => {
            print("\n");
            results::print_drift(&drift);
            results::print_notes(&result);
            if removed_identity {
                print_line(IDENTITY_WARNING);
            }
            if leaves_unencrypted_revisions {
                results::print_defragmentation_advice();
            }
            let coverage = results::coverage(&result);
            if !drift.is_empty() {
                print_line(format_args!("{coverage} The drift above still needs to be repaired."));
                return ExitCode::from(EXIT_ATTENTION);
            }
            let closing = match options.request.direction {
                Direction::Enable => "",
                Direction::Disable if has_kms_provider => {
                    " Keep the KMS plugins running that the file still names."
                }
                Direction::Disable => " This kube-apiserver no longer needs the daemon.",
            };
            print_line(format_args!("Done. {coverage}{closing}"));
            ExitCode::SUCCESS
        }
    }
}

fn print_preview(preview: &Preview, options: &Options<'_>) -> ExitCode {
    results::print_drift(&preview.drift);
    if preview.is_finished {
        print_line("Nothing needs to change.");
        return if preview.drift.is_empty() {
            ExitCode::SUCCESS
        } else {
            ExitCode::from(EXIT_ATTENTION)
        };
    }
    print(format_args!(
        "This is a preview, and nothing was changed. With --apply:\n\n{}",
        preview.diff
    ));
    let is_enabling = options.request.direction == Direction::Enable;
    if options.manages_units && is_enabling {
        print_line("The daemon and its hourly timer are enabled.");
    }
    if !preview.restarts.is_empty() {
        let nodes = preview.restarts.join(", ");
        print_line(format_args!(
            "kube-apiserver restarts on {nodes}: one at a time, each for about a minute."
        ));
    }
    print_line(format_args!(
        "Objects to rewrite: up to {}. Estimated time: {} min.",
        HumanCount(preview.objects),
        preview.duration.as_secs().div_ceil(60)
    ));
    if preview.removes_identity {
        print_line(IDENTITY_WARNING);
    }
    if let Some(warning) = preview.warning {
        print_line(format_args!("Warning: {warning}"));
    }
    let opposite = if is_enabling { Direction::Disable } else { Direction::Enable };
    print_line(format_args!(
        "To roll back, run `vault-kms-proxy {opposite} --apply` on every control plane node."
    ));
    print("\n");
    preview.state.iter().filter(|line| !line.is_empty()).for_each(print_line);
    preview.blocker.as_ref().map_or(ExitCode::from(EXIT_PENDING), blocker_code)
}

fn blocker_code(blocker: &Blocker) -> ExitCode {
    if blocker.needs_operator() { ExitCode::FAILURE } else { ExitCode::from(EXIT_ATTENTION) }
}

/// Writes the file to standard output, and everything else to standard error.
fn print_next_file(
    request: &Request,
    file: Option<&Path>,
    sources: &Sources,
) -> Result<ExitCode, ExitCode> {
    let socket = match sources.are_empty() {
        true => PathBuf::from(DAEMON_SOCKET),
        false => load::load_without_login(sources).map_err(invalid)?.settings.socket.path,
    };
    let next = rollout::next_file(request, file, &socket).map_err(|error| fail(&error))?;
    print_error(format_args!(
        "kube-apiserver needs these flags:\n  {}\n\
         Its pod needs these read-only `hostPath` volumes, with `type: {PATH_TYPE}`:\n  {}\n  {}",
        next.flags.join("\n  "),
        next.directories[0].display(),
        next.directories[1].display()
    ));
    let Some(text) = next.text else {
        print_error(
            "The file needs no further change. When every kube-apiserver has loaded it, run \
             `vault-kms-proxy reencrypt` on one node.",
        );
        return Ok(ExitCode::SUCCESS);
    };
    print(text);
    print_error(match next.removes_provider {
        true => {
            "This file removes a provider. Install it only after `vault-kms-proxy reencrypt` has succeeded."
        }
        false => "Install this file only after every kube-apiserver has loaded the previous one.",
    });
    if request.removals.identity {
        print_error(IDENTITY_WARNING);
    }
    Ok(ExitCode::from(EXIT_PENDING))
}

// === impl SharedArgs ===

impl SharedArgs {
    fn request(&self, direction: Direction) -> Request {
        let removals = Removals { old_plugins: self.remove_old_plugins, identity: false };
        Request { direction, resource: self.resource.clone(), provider_name: None, removals }
    }
}
