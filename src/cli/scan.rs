//! The `scan` subcommand, which reports how the objects in etcd or a snapshot are encrypted.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use indicatif::HumanCount;

use super::control_plane::LocationArgs;
use super::output::{Conclusion, Format, print_json};
use super::results::progress_reporter;
use super::{block_on, config_sources, fail, format_table, print, print_error, usage_error};
use crate::commands::control_plane::dek_verification::{self, OnUndecryptable, Verdict};
use crate::commands::control_plane::inventory::{Category, Inventory, RequiredKek};
use crate::commands::control_plane::paths::DAEMON_SOCKET;
use crate::commands::scan::keys::ConfiguredKeys;
use crate::commands::scan::requirement::Target;
use crate::commands::scan::{self, Bypass, Comparison, Options, Report};
use crate::config::load;
use crate::config::settings::socket_path;

mod json;

const NOT_COUNTED_NOTE: &str = "Not counted: backups of etcd, and other etcd clusters \
    (--etcd-servers-overrides). Keep the keys that a backup needs for as long as you might \
    restore it.";

/// Count the objects in etcd by resource, provider, key and key version.
///
/// Reads all objects at a single etcd revision, without modifying anything. On a control plane
/// node, also reports objects that do not match the EncryptionConfiguration and the current key,
/// and drift, such as a kube-apiserver that has lost its encryption flags.
///
/// Before you raise min_decryption_version, trim key versions or remove a key, use
/// --require-none-on to confirm that no object depends on that key or those versions. An object
/// counts as dependent if it cannot be parsed, or if its ciphertext does not name a key.
///
/// With --verify, the daemon asks Vault to decrypt the data encryption keys. Without other
/// options, exit code 0 then proves that the daemon has encrypted every Secret. Combine --verify
/// with --snapshot to check that a backup can still be restored.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  \
    vault-kms-proxy scan\n  \
    vault-kms-proxy scan --verify --output json\n  \
    vault-kms-proxy scan --object /registry/secrets/default/db --verify\n  \
    vault-kms-proxy scan --require-none-on identity\n  \
    vault-kms-proxy scan --verify --snapshot /backup/etcd.db\n  \
    vault-kms-proxy scan --require-none-on prod-1-old && echo safe to retire\n  \
    vault-kms-proxy scan --require-none-on prod-1:v1-v3 && vault write \\\n      \
      kms/keys/prod-1/config min_decryption_version=4\n\n\
    On a kubeadm, k3s or RKE2 node, run this command as root, because it uses kube-apiserver's\n\
    certificates. etcd password authentication is not supported.\n\
    With KMS v1 or before Kubernetes 1.34, the comparison with the EncryptionConfiguration cannot\n\
    be completed. Use --verify --require-none-on identity, which checks only the objects.\n\
    Exit codes: 0 success; 1 error, or a check could not be made; 2 the daemon does not encrypt\n\
    Secrets, drift was found, or an object may violate --require-none-on, needs to be\n\
    re-encrypted, or cannot be decrypted; 64 invalid command line or configuration.")]
pub(super) struct Scan {
    /// Verify that Vault can decrypt every data encryption key. With KMS v1, that is one key per
    /// object.
    #[arg(long)]
    verify: bool,
    /// With --verify, list every object that Vault cannot decrypt, instead of a few examples. With
    /// KMS v1, each of them causes a failed call, which can trigger alerts.
    #[arg(long, requires = "verify")]
    list_undecryptable: bool,
    /// Scan a snapshot created by `etcdctl snapshot save` instead of a running etcd.
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
    /// Scan only the object with this etcd key, such as /registry/secrets/default/db.
    #[arg(long, value_name = "KEY", conflicts_with = "require_none_on")]
    object: Option<String>,
    /// Path of the daemon's socket, for --verify [default: socket.path in the configuration].
    #[arg(long, value_name = "SOCKET")]
    socket: Option<String>,
    /// Exit with code 2 if any object depends, or might depend, on this key (NAME) or these key
    /// versions (NAME:v2, NAME:v1-v3). Use `identity` to check for unencrypted Secrets, and for
    /// unencrypted objects of any other resource that is partly encrypted.
    #[arg(long, value_name = "OLD")]
    require_none_on: Vec<Target>,
    /// Output format.
    #[arg(long, short, value_name = "FORMAT", default_value = "text")]
    output: Format,
    #[command(flatten)]
    location: LocationArgs,
}

pub(super) fn run(args: &Scan) -> Result<ExitCode, ExitCode> {
    let keys = args.configured_keys()?;
    let socket = match (&args.socket, &keys) {
        (Some(socket), _) => socket_path(socket)
            .map_err(|error| usage_error(format_args!("error: --socket: {error}")))?,
        (None, Some(keys)) => keys.settings.socket.path.clone(),
        (None, None) => DAEMON_SOCKET.into(),
    };
    let options = Options {
        location: args.location.location()?,
        socket,
        keys: keys.as_ref(),
        snapshot: args.snapshot.as_deref(),
        object: args.object.as_deref(),
        verify: args.verify,
        fetch_creation_times: args.output == Format::Json,
        on_undecryptable: if args.list_undecryptable {
            OnUndecryptable::Continue
        } else {
            OnUndecryptable::SkipVersion
        },
        require_none_on: &args.require_none_on,
        progress: &progress_reporter(),
    };

    let report = block_on(scan::run(&options))?.map_err(|error| fail(&error))?;
    let conclusion = conclude(&report);
    match args.output {
        Format::Text => {
            // The report may quote command-line arguments, so replace any control characters.
            let text = args.format_report(&report);
            print(text.replace(|c: char| c.is_control() && c != '\n', "\u{fffd}"));
        }
        Format::Json => print_json("scan", conclusion, json::fields(&options, &report))?,
    }
    Ok(conclusion.exit_code())
}

fn conclude(report: &Report) -> Conclusion {
    let has_mismatch = report.comparison.as_ref().is_some_and(|comparison| {
        comparison.secrets_bypass.is_some()
            || !comparison.drift.is_empty()
            || comparison.stale.as_ref().is_some_and(|(_, stale)| stale.objects > 0)
    });
    if has_mismatch || report.requirements.iter().any(|requirement| !requirement.is_met) {
        return Conclusion::NeedsAttention;
    }
    let has_skipped_checks =
        report.comparison.as_ref().is_some_and(|comparison| !comparison.skipped_checks.is_empty());
    let verdict = report.verification.as_ref().map(|result| result.verdict());
    if has_skipped_checks && verdict != Some(Verdict::Undecryptable) {
        return Conclusion::NotTested;
    }
    verdict.map_or(Conclusion::Passed, Conclusion::from)
}

// === impl Scan ===

impl Scan {
    /// Returns the KEKs in the daemon's configuration. Returns `None` if the default file is
    /// missing or invalid. For a file passed with `--config`, either case is an error.
    fn configured_keys(&self) -> Result<Option<ConfiguredKeys>, ExitCode> {
        let sources = config_sources(self.location.config.clone());
        let Some(file) = &sources.file else { return Ok(None) };
        match load::load(&sources) {
            Ok(loaded) => {
                let file = file.display().to_string();
                Ok(Some(ConfiguredKeys { file, settings: loaded.settings }))
            }
            Err(problems) if self.location.config.is_none() => {
                print_error(format_args!(
                    "warning: continuing without the configuration, because it is invalid:\n\
                     {problems}"
                ));
                Ok(None)
            }
            Err(problems) => Err(usage_error(problems)),
        }
    }

    fn format_report(&self, report: &Report) -> String {
        let mut out = String::new();
        if self.object.is_none() {
            let source = if self.snapshot.is_some() { "the snapshot" } else { "etcd" };
            let total = HumanCount(report.objects.total);
            out += &format!("{total} objects in {source} at revision {}\n\n", report.revision);
        }
        out += &format_objects_table(&report.objects);
        if self.snapshot.is_none() && self.object.is_none() {
            out += &format!("\n{NOT_COUNTED_NOTE}\n");
        }
        if self.object.is_none() {
            out += &format!(
                "Only the keys under {} were read (--etcd-prefix).\n",
                report.objects.etcd_prefix
            );
        }
        if let Some(comparison) = &report.comparison {
            out += &format_comparison(comparison);
        }
        if let Some(verification) = &report.verification {
            let subject = match (&self.object, &self.snapshot) {
                (Some(_), _) => "This object",
                (None, Some(_)) => "This backup",
                (None, None) => "Every object",
            };
            if self.list_undecryptable {
                out += &verification.undecryptable_objects();
            }
            let untested = dek_verification::static_key_objects(&report.objects);
            out += &format!(
                "\n{}{}",
                verification.details(),
                verification.conclusion(subject, &untested)
            );
            if verification.verdict() == Verdict::Undecryptable && !self.list_undecryptable {
                out += "To list the objects that Vault cannot decrypt, add --list-undecryptable.\n";
            }
        }
        for requirement in &report.requirements {
            out += &format!("{}\n", requirement.message);
        }
        for warning in &report.missing_keys {
            out += &format!("\n{warning}\n");
        }
        out
    }
}

/// Formats the result of comparing the objects and the control plane with the
/// EncryptionConfiguration.
fn format_comparison(comparison: &Comparison) -> String {
    let file = comparison.file.display();
    let mut lines = Vec::new();
    lines.extend(comparison.secrets_bypass.map(|bypass| match bypass {
        Bypass::NotListed => {
            format!("Secrets are stored unencrypted, because {file} does not list `secrets`.")
        }
        Bypass::OtherProvider => format!(
            "Secrets are not encrypted through the daemon, because {file} lists another provider \
             first."
        ),
    }));
    let remedy = if comparison.can_reencrypt {
        "run `vault-kms-proxy reencrypt`"
    } else {
        "see \"Re-encrypt with kubectl\" in docs/operate/rotate-keys.md"
    };
    match &comparison.stale {
        Some((_, stale)) if stale.objects > 0 => lines.push(format!(
            "Objects that do not match {file} and the current key: {}, such as {}. To re-encrypt \
             them, {remedy}.",
            HumanCount(stale.objects),
            stale.examples.join(", ")
        )),
        Some((resources, _)) if !resources.is_empty() => {
            lines.push(format!("All {} match {file} and the current key.", resources.join(", ")));
        }
        _ => {}
    }
    lines.extend(comparison.drift.iter().map(|drift| format!("Drift: {drift}")));
    lines.extend(comparison.skipped_checks.iter().map(|item| format!("Not tested: {item}")));
    lines.into_iter().map(|line| line + "\n").collect()
}

/// Formats the table of objects. Resources that have no encrypted objects are collapsed into one
/// row, but Secrets are always listed separately.
fn format_objects_table(inventory: &Inventory) -> String {
    let encrypted = inventory.resources_to_encrypt();
    let categories = inventory.sorted().into_iter();
    let (listed, others): (Vec<_>, Vec<_>) =
        categories.partition(|(category, _)| encrypted.contains(&category.resource));
    let mut rows: Vec<_> =
        listed.into_iter().map(|(category, count)| category_row(category, count.objects)).collect();
    // The remaining resources are entirely unencrypted, so each has only one category, and
    // `others.len()` is the number of resources.
    if let Some((category, _)) = others.first() {
        let mut collapsed =
            category_row(category, others.iter().map(|(_, count)| count.objects).sum());
        if others.len() > 1 {
            collapsed[0] = format!("({} more resources)", others.len());
        }
        rows.push(collapsed);
    }
    let header = ["RESOURCE", "OBJECTS", "PROVIDER", "API", "KEK", "VERSION", "KEY_ID"];
    format_table(header, &[1], &rows)
}

/// Formats the table row for a [`Category`]: the objects of one resource that are stored in the
/// same way.
fn category_row(category: &Category, objects: u64) -> [String; 7] {
    let kek = match &category.kek {
        RequiredKek::Named(name) => name.clone(),
        RequiredKek::Unnamed => "(not named)".to_owned(),
        RequiredKek::None => "-".to_owned(),
        RequiredKek::Unknown => "UNKNOWN".to_owned(),
    };
    let protected = if category.uses_local_key { " protected" } else { "" };
    let dash = || "-".to_owned();
    [
        category.resource.clone(),
        HumanCount(objects).to_string(),
        category.provider.clone(),
        category.api.map_or_else(dash, |api| api.to_string()),
        kek,
        category.version.map_or_else(dash, |version| format!("v{version}{protected}")),
        category.key_id.clone().unwrap_or_else(dash),
    ]
}
