//! The `enable` and `disable` subcommands, which turn encryption at rest on and off.
//!
//! Both run a *rollout*, which changes the EncryptionConfiguration step by step on every control
//! plane node. They also report *drift*: ways in which the control plane no longer matches the
//! encryption that was enabled.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use indicatif::HumanCount;

use super::control_plane::{LimitArgs, LocationArgs, parse_resource};
use super::sockets;
use super::{
    EXIT_NEEDS_ATTENTION, EXIT_NOTHING_DONE, block_on, config_sources, fail, print, print_error,
    print_line, required_sources, results, usage_error, verdict,
};
use crate::commands::check::{self, Report};
use crate::commands::control_plane::paths::{DAEMON_CONFIG, DAEMON_SOCKET, DAEMON_USER};
use crate::commands::rollout::cleanup::{self, Forecast, Obstacle, Unfinished};
use crate::commands::rollout::desired_manifest::HOST_PATH_TYPE;
use crate::commands::rollout::guards::Refusal;
use crate::commands::rollout::observer::Observer;
use crate::commands::rollout::plan::{Direction, Removals};
use crate::commands::rollout::preview::{Preview, RollbackAdvice};
use crate::commands::rollout::rules::Blocker;
use crate::commands::rollout::{self, Options, Outcome, Request, driver, systemd};
use crate::config::load::{self, Sources};
use crate::file::User;
use crate::health::component::Component;
use crate::text::{human_duration, one_line};

/// The timeout for each step of [`check_daemon_access`].
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

const AFTER_HELP: &str = "Run this command as root. It is safe to interrupt and run again.\n\
     Requires Kubernetes 1.34 or later.\n\
     Exit codes: 0 done; 1 error, or a check could not be made; 2 not finished, or drift\n\
     remains; 3 changes were previewed but not applied; 64 invalid command line or configuration.";

const CLEANUP_PAGE: &str = "\"Remove unencrypted values from etcd\" in docs/get-started/kubeadm.md";

const IDENTITY_WARNING: &str = "Without `identity`, kube-apiserver cannot read unencrypted \
    objects. Before you restore an etcd snapshot that predates encryption, add `identity: {}` \
    back to the list of providers.";

/// Enable or repair encryption at rest.
///
/// Without --apply, this command only previews the changes. With --apply, it starts the daemon,
/// adds the encryption flags to kube-apiserver on kubeadm clusters, updates the
/// EncryptionConfiguration, and re-encrypts all Secrets. Run it on every control plane node at the
/// same time.
///
/// Adding the flags restarts each kube-apiserver in turn. With a single control plane node, the
/// Kubernetes API is unavailable for about a minute.
///
/// If objects were unencrypted or had a static key, the command then waits for kube-apiserver to
/// compact etcd, and defragments this node's member, so that new snapshots contain no old values.
#[derive(Args, Clone, Debug)]
#[command(after_help = super::MORE_HELP)]
#[command(after_long_help = AFTER_HELP)]
pub(super) struct Enable {
    /// Name of the KMS provider, which is stored with every object [default: the name in the
    /// EncryptionConfiguration, or vault-v2].
    #[arg(long, value_name = "NAME", hide_short_help = true)]
    name: Option<String>,
    /// Remove the identity provider once a scan finds no unencrypted objects. You will need to add
    /// the provider back to restore a snapshot that predates encryption.
    #[arg(long, hide_short_help = true)]
    remove_identity: bool,
    /// Do not wait for a compaction, and do not defragment etcd. New snapshots then contain the old
    /// values, until you run this command without this option.
    #[arg(long, hide_short_help = true)]
    skip_etcd_cleanup: bool,
    #[command(flatten)]
    shared: SharedArgs,
}

/// Decrypt all Secrets and stop using the daemon.
///
/// Without --apply, this command only previews the changes. Run it on every control plane node at
/// the same time.
#[derive(Args, Clone, Debug)]
#[command(after_help = super::MORE_HELP)]
#[command(after_long_help = AFTER_HELP)]
pub(super) struct Disable {
    #[command(flatten)]
    shared: SharedArgs,
}

#[derive(Args, Clone, Debug)]
struct SharedArgs {
    /// Apply the changes instead of previewing them.
    #[arg(long, display_order = 0)]
    apply: bool,
    /// Print the next EncryptionConfiguration and the required kube-apiserver flags, without
    /// contacting any server.
    ///
    /// The output may contain static encryption keys.
    #[arg(long, conflicts_with = "apply")]
    print: bool,
    /// Resources to encrypt or decrypt. Separate them with commas, or repeat the option.
    ///
    /// Other resources that the same EncryptionConfiguration entries list by name are included.
    #[arg(long, value_name = "RESOURCE", default_value = "secrets")]
    #[arg(value_delimiter = ',', value_parser = parse_resource)]
    resource: Vec<String>,
    /// Remove other KMS providers once no object needs them, so that you can stop their plugins.
    #[arg(long, hide_short_help = true)]
    remove_old_plugins: bool,
    /// Do not edit kube-apiserver's manifest or kubeadm's ConfigMap.
    #[arg(long, hide_short_help = true)]
    no_flags: bool,
    #[command(flatten)]
    limits: LimitArgs,
    #[command(flatten)]
    location: LocationArgs,
}

pub(super) fn enable(args: &Enable) -> Result<ExitCode, ExitCode> {
    let mut request = args.shared.request(Direction::Enable);
    request.provider_name.clone_from(&args.name);
    request.removals.identity = args.remove_identity;
    run(&args.shared, request, args.skip_etcd_cleanup)
}

pub(super) fn disable(args: &Disable) -> Result<ExitCode, ExitCode> {
    run(&args.shared, args.shared.request(Direction::Disable), false)
}

/// Implements both `enable` and `disable`.
fn run(args: &SharedArgs, request: Request, skips_cleanup: bool) -> Result<ExitCode, ExitCode> {
    let location = args.location.location()?;
    if args.print {
        let sources = config_sources(args.location.config.clone());
        return print_next_configuration(&request, location.file.as_deref(), &sources);
    }
    let sources = required_sources(args.location.config.clone())?;
    let settings = sockets::load_settings(&sources)?;
    let options = Options {
        request,
        settings: &settings,
        location,
        limits: args.limits.limits(),
        manages_flags: !args.no_flags,
        manages_units: systemd::has_units()
            && sources.file.as_deref() == Some(Path::new(DAEMON_CONFIG)),
        skips_cleanup,
    };

    let progress = results::progress_reporter();
    block_on(async {
        let observer =
            Observer::try_new(&options, &progress).await.map_err(|error| fail(&error))?;
        if options.manages_units && options.request.direction == Direction::Enable {
            let report = check_daemon_access(&sources).await?;
            // Failed checks do not block a control plane node that already encrypts, because the
            // operator may need to repair that node while one Vault address is down.
            let is_blocked = report.failures > 0 && !observer.has_switched_provider();
            let is_harmful_preview = !args.apply && report.has_used_up_secret_id();
            if is_blocked || is_harmful_preview {
                return Err(fail(&"nothing was changed. Fix the failed checks above first"));
            }
        }

        if args.apply {
            let outcome = Box::pin(driver::apply(observer))
                .await
                .map_err(|error| report_apply_error(&error))?;
            Ok(print_outcome(outcome, &options))
        } else {
            let preview = Box::pin(observer.preview()).await.map_err(|error| fail(&error))?;
            Ok(print_preview(&preview, &options))
        }
    })?
}

/// Prints an error from `--apply`, followed by advice to retry. The advice is omitted if another
/// tool manages the Kubernetes cluster.
fn report_apply_error(error: &rollout::Error) -> ExitCode {
    if let rollout::Error::Reencrypt(error) = error {
        print_error(format_args!(
            "Not finished: {}. Afterward, run this command on every control plane node.",
            error.to_string().trim_end_matches('.')
        ));
        return results::error_exit_code(error);
    }
    let code = fail(error);
    if !matches!(error, rollout::Error::Refused(Refusal::Managed(_))) {
        print_error(
            "Not finished. Fix the error, then run this command again on every control plane node.",
        );
    }
    code
}

/// Checks that the daemon's user can log in to Vault and use the configured KEKs. Prints and
/// returns the results.
async fn check_daemon_access(sources: &Sources) -> Result<Report, ExitCode> {
    let loaded =
        load::load_for_user(User::find(DAEMON_USER).as_ref(), sources).map_err(usage_error)?;
    let mut report = Report::new(|text| print(text));
    report.info("Checking the daemon's access to Vault.");
    loaded.warnings.iter().for_each(|warning| report.problem(warning));
    check::check_vault(&mut report, &loaded.settings, CHECK_TIMEOUT).await;
    check::running::check_status(
        &mut report,
        None,
        sources,
        &loaded.settings,
        is_handled_by_enable,
        check::running::Reload::Unknown,
    )
    .await;
    check::report_missing_entries(&mut report, &loaded.settings);
    print(format_args!("\n{}\n\n", verdict::of_check(&report)));
    Ok(report)
}

/// Whether `enable` itself repairs the problems of `component`, or checks them again.
const fn is_handled_by_enable(component: &Component) -> bool {
    matches!(component, Component::Encryption | Component::EtcdMember(_) | Component::Socket)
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
            blocker_exit_code(&blocker)
        }
        Outcome::Finished { result, has_kms_provider, cleanup, removed_identity, drift } => {
            print("\n");
            results::print_drift(&drift);
            results::print_notes(&result);
            if removed_identity {
                print_line(IDENTITY_WARNING);
            }
            let advice = match options.request.direction {
                Direction::Enable => &describe_cleanup(&cleanup),
                Direction::Disable if !drift.has_passed() => "",
                Direction::Disable if has_kms_provider => {
                    " Do not stop the KMS plugins that are still listed in the \
                     EncryptionConfiguration."
                }
                Direction::Disable => " This kube-apiserver no longer needs the daemon.",
            };
            results::print_conclusion(&result, &drift, options.settings, advice)
        }
    }
}

/// Returns the sentences about snapshots that end the last line.
fn describe_cleanup(outcome: &cleanup::Outcome) -> String {
    match outcome {
        cleanup::Outcome::NotPending => String::new(),
        cleanup::Outcome::Clean => format!(
            " New etcd snapshots contain no old values of these objects. Older snapshots and etcd's \
             write-ahead log still do. See {CLEANUP_PAGE}."
        ),
        cleanup::Outcome::Unfinished(reason) => {
            format!(" {}", describe_old_values("still", reason))
        }
    }
}

/// Says that snapshots contain old values, why, and what ends that. `tense` precedes the verb.
fn describe_old_values(tense: &str, reason: &Unfinished) -> String {
    let remedy = match reason {
        Unfinished::Obstacle(Obstacle::Kine) => {
            "follow \"Remove unencrypted values from SQLite\" in config/examples/k3s/README.md"
                .into()
        }
        Unfinished::Obstacle(_) | Unfinished::Abandoned(_) => format!(
            "wait until etcd has been compacted, and run `etcdctl defrag` on one member at a time. \
             See {CLEANUP_PAGE}"
        ),
        _ => "run `vault-kms-proxy enable --apply` again, on every control plane node at the same time"
            .into(),
    };
    format!(
        "New etcd snapshots {tense} contain old values, because {}. To remove them, {remedy}.",
        one_line(&reason.to_string())
    )
}

fn print_forecast(forecast: &Forecast) {
    match forecast {
        Forecast::Defragments { max_wait } => print_line(format_args!(
            "To remove the old values from etcd, the command then waits up to {} for a compaction, \
             and defragments this node's etcd member. That member serves no requests for up to a \
             few seconds. To skip this, add --skip-etcd-cleanup.",
            human_duration(*max_wait)
        )),
        Forecast::Skips(reason) => print_line(describe_old_values("will still", reason)),
    }
}

fn print_preview(preview: &Preview, options: &Options<'_>) -> ExitCode {
    results::print_drift(&preview.drift);
    if preview.is_finished {
        return print_finished_preview(preview);
    }

    print(format_args!(
        "This is a preview, and nothing was changed. With --apply:\n\n{}",
        preview.diff
    ));
    let is_enabling = options.request.direction == Direction::Enable;
    if options.manages_units && is_enabling {
        print_line("The daemon and its hourly timer will be enabled.");
    }
    if !preview.restarts.is_empty() {
        let nodes = preview.restarts.join(", ");
        print_line(format_args!(
            "kube-apiserver restarts on {nodes}, one node at a time. Each restart takes about a \
             minute."
        ));
    }
    print_line(format_args!(
        "Objects to rewrite: up to {}. Estimated time: {} min. With large objects or little room \
         in etcd, the command also waits for compactions, each of which usually takes five to ten \
         minutes.",
        HumanCount(preview.objects),
        preview.duration.as_secs().div_ceil(60)
    ));
    preview.cleanup.iter().for_each(print_forecast);
    if !is_enabling {
        let resources = preview.resources.join(", ");
        print_line(format_args!("These resources will be stored unencrypted: {resources}."));
    }
    if !preview.webhooks.is_empty() {
        print_line(format_args!(
            "These admission webhooks may receive the rewritten objects, and can reject them or, \
             if mutating, change them: {}.",
            preview.webhooks.join(", ")
        ));
    }
    if preview.removes_identity {
        print_line(IDENTITY_WARNING);
    }
    if let Some(warning) = preview.warning {
        print_line(format_args!("Warning: {warning}"));
    }

    match &preview.rollback {
        Some(RollbackAdvice::Command(arguments)) => print_line(format_args!(
            "To roll back, run `vault-kms-proxy {arguments}` on every control plane node."
        )),
        Some(RollbackAdvice::Manual) => print_line(
            "No command rolls this change back. To return to the current provider by hand, see \
             \"Roll back\" in docs/get-started/migrate-from-a-static-key.md.",
        ),
        None => {}
    }

    print("\n");
    preview.state.iter().filter(|line| !line.is_empty()).for_each(print_line);
    if let Some(blocker) = &preview.blocker {
        return blocker_exit_code(blocker);
    }
    print_line(
        "Nothing was changed. To make these changes, add --apply on every control plane node.",
    );
    ExitCode::from(EXIT_NOTHING_DONE)
}

/// Prints the preview of a cluster in which every object is stored as requested.
fn print_finished_preview(preview: &Preview) -> ExitCode {
    match &preview.cleanup {
        Some(forecast @ Forecast::Defragments { .. }) => {
            print_line("This is a preview, and nothing was changed. With --apply:\n");
            print_line("The objects are encrypted, so they are only checked.");
            print_forecast(forecast);
            if preview.drift.has_passed() {
                return ExitCode::from(EXIT_NOTHING_DONE);
            }
        }
        Some(Forecast::Skips(reason)) => {
            print_line(format_args!(
                "Nothing needs to change. {}",
                describe_old_values("still", reason)
            ));
        }
        None => print_line("Nothing needs to change."),
    }
    results::drift_exit_code(&preview.drift)
}

/// Returns the exit code for a blocked rollout: 1 if the cluster is unavailable, otherwise 2.
fn blocker_exit_code(blocker: &Blocker) -> ExitCode {
    if matches!(blocker, Blocker::Unavailable(_)) {
        ExitCode::FAILURE
    } else {
        ExitCode::from(EXIT_NEEDS_ATTENTION)
    }
}

/// Implements `--print`. Writes the next EncryptionConfiguration to standard output, and the
/// instructions to standard error.
fn print_next_configuration(
    request: &Request,
    file: Option<&Path>,
    sources: &Sources,
) -> Result<ExitCode, ExitCode> {
    let socket = if sources.is_empty() {
        PathBuf::from(DAEMON_SOCKET)
    } else {
        sockets::load_settings(sources)?.socket.path
    };
    let next = rollout::next_file(request, file, &socket).map_err(|error| fail(&error))?;
    print_error(format_args!(
        "kube-apiserver needs these flags:\n  {}\n\
         Its pod needs these read-only `hostPath` volumes, with \
         `type: {HOST_PATH_TYPE}`:\n  \
         {}\n  {}",
        next.flags.join("\n  "),
        next.directories[0].display(),
        next.directories[1].display()
    ));
    if let Some(error) = next.inspection_error {
        print_error(format_args!("Warning: these flags assume the default path. {error}"));
    }
    let Some(text) = next.text else {
        print_error("The EncryptionConfiguration needs no further changes.");
        if request.direction == Direction::Enable {
            print_error(
                "Once every kube-apiserver has loaded it, run `vault-kms-proxy reencrypt` on one \
                 node.",
            );
        }
        return Ok(ExitCode::SUCCESS);
    };

    // A restored original keeps its encoding, which may be UTF-16.
    let _ = io::stdout().write_all(&text);
    if next.removes_provider {
        print_error(
            "This file removes a provider. First rewrite the objects, as described in \
             docs/operate/rotate-keys.md; only kubectl can do that for `disable`. Install the \
             file only when `vault-kms-proxy scan` lists no object of the entry's resources with \
             that provider.",
        );
    } else {
        print_error(
            "Install this file only after every kube-apiserver has loaded the previous one.",
        );
    }
    if request.removals.identity {
        print_error(IDENTITY_WARNING);
    }
    Ok(ExitCode::from(EXIT_NOTHING_DONE))
}

// === impl SharedArgs ===

impl SharedArgs {
    fn request(&self, direction: Direction) -> Request {
        let removals = Removals { old_plugins: self.remove_old_plugins, identity: false };
        Request {
            direction,
            resources: self.resource.iter().collect(),
            provider_name: None,
            removals,
        }
    }
}
