//! The `scan` subcommand, which reports how the objects in etcd or a snapshot are encrypted.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use indicatif::HumanCount;

use super::control_plane::LocationArgs;
use super::output::{Conclusion, Format, print_json};
use super::results::progress_reporter;
use super::sockets;
use super::{block_on, config_sources, fail, format_table, print, print_error, usage_error};
use crate::commands::control_plane::dek_verification::{Decryptability, OnUndecryptable};
use crate::commands::control_plane::inventory::{Category, Inventory, RequiredKek};
use crate::commands::encryption_config::SECRETS;
use crate::commands::etcd::KeyPrefix;
use crate::commands::scan::keys::ConfiguredKeys;
use crate::commands::scan::requirement::Target;
use crate::commands::scan::{self, Comparison, Options, Report};
use crate::config::load;
use crate::text::count;

mod json;
mod verdict;

/// Show whether the Secrets in etcd or in a backup are encrypted.
///
/// Counts the objects by resource, provider, key and key version.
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
#[command(after_help = super::MORE_HELP)]
#[command(after_long_help = "Examples:\n  \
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
    /// Verify that Vault can decrypt every data encryption key.
    ///
    /// With KMS v1, that is one key per object.
    #[arg(long)]
    verify: bool,
    /// With --verify, list every object that Vault cannot decrypt, instead of a few examples. With
    /// KMS v1, that needs a request to Vault for each of them.
    #[arg(long, requires = "verify", hide_short_help = true)]
    list_undecryptable: bool,
    /// Scan a snapshot created by `etcdctl snapshot save` instead of a running etcd.
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
    /// Scan only the object with this etcd key, such as /registry/secrets/default/db.
    #[arg(long, value_name = "KEY", conflicts_with = "require_none_on")]
    object: Option<String>,
    /// Path of the daemon's socket, for --verify [default: socket.path in the configuration].
    #[arg(long, value_name = "SOCKET", hide_short_help = true)]
    socket: Option<String>,
    /// Exit with code 2 if any object depends, or might depend, on this key (NAME) or these key
    /// versions (NAME:v2, NAME:v1-v3), or is unencrypted (identity).
    ///
    /// `identity` covers Secrets, and any other resource that is partly encrypted. In a snapshot,
    /// it also covers the Secrets in old revisions and free pages.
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
    let settings = keys.as_ref().map(|keys| &keys.settings);
    let socket = match &args.socket {
        Some(text) => sockets::parse_option(text, sockets::configured(settings))?,
        // Counting the objects in a snapshot needs no daemon.
        None if args.snapshot.is_some() && !args.verify => sockets::configured(settings).to_owned(),
        None => sockets::check_configured(settings)?,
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
    let fields = json::fields(&options, &report);
    let verdict = verdict::of_scan(&fields);
    match args.output {
        Format::Text => {
            // The report may quote command-line arguments, so replace any control characters.
            let text = format!("{}\n{verdict}\n", args.format_details(&report, options.keys));
            print(text.replace(|c: char| c.is_control() && c != '\n', "\u{fffd}"));
        }
        Format::Json => print_json("scan", conclusion, &verdict, fields)?,
    }
    Ok(conclusion.exit_code())
}

fn conclude(report: &Report) -> Conclusion {
    let unencrypted_secrets =
        report.objects.count(|category| category.resource == SECRETS && category.is_unencrypted());
    let has_mismatch = report.comparison.as_ref().is_some_and(|comparison| {
        unencrypted_secrets.objects > 0
            || comparison.secrets_bypass.is_some()
            || !comparison.drift.is_empty()
            || comparison.stale.as_ref().is_some_and(|(_, stale)| stale.objects > 0)
    });
    if has_mismatch || report.requirements.iter().any(|requirement| !requirement.is_met) {
        return Conclusion::NeedsAttention;
    }
    let has_skipped_checks =
        report.comparison.as_ref().is_some_and(|comparison| !comparison.skipped_checks.is_empty());
    let decryptability = report.verification.as_ref().map(|result| result.decryptability());
    if has_skipped_checks && decryptability != Some(Decryptability::Undecryptable) {
        return Conclusion::NotTested;
    }
    decryptability.map_or(Conclusion::Passed, Conclusion::from)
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

    /// Formats everything that precedes the verdict.
    fn format_details(&self, report: &Report, keys: Option<&ConfiguredKeys>) -> String {
        let mut paragraphs = Vec::new();
        if self.object.is_none() {
            let objects = count(report.objects.total, "object", "objects");
            let source = if self.snapshot.is_some() { "the snapshot" } else { "etcd" };
            let prefix = &report.objects.etcd_prefix;
            let scope = if *prefix == KeyPrefix::default() {
                String::new()
            } else {
                format!(" under {prefix}")
            };
            paragraphs
                .push(format!("{objects} in {source}{scope} at revision {}\n", report.revision));
        }
        paragraphs.push(format_objects_table(&report.objects));
        paragraphs.extend(keys.map(|keys| keys.describe_renamed(&report.objects)));
        paragraphs.extend(report.comparison.as_ref().map(format_comparison));
        if let Some(verification) = &report.verification {
            let mut text = verification.details();
            if self.list_undecryptable {
                text += &verification.undecryptable_objects();
            } else if verification.decryptability() == Decryptability::Undecryptable {
                text +=
                    "To list the objects that Vault cannot decrypt, add --list-undecryptable.\n";
            }
            paragraphs.push(text);
        }
        let requirements = report.requirements.iter().map(|requirement| &requirement.message);
        paragraphs.extend(requirements.chain(&report.missing_keys).map(|text| format!("{text}\n")));
        paragraphs.retain(|paragraph| !paragraph.is_empty());
        paragraphs.join("\n")
    }
}

/// Formats the result of comparing the objects and the control plane with the
/// EncryptionConfiguration.
fn format_comparison(comparison: &Comparison) -> String {
    let file = comparison.file.display();
    let mut lines = Vec::new();
    match &comparison.stale {
        Some((_, stale)) if stale.objects > 0 => lines.push(format!(
            "Objects that do not match {file} and the current key: {}, such as {}. To re-encrypt \
             them, {}.",
            HumanCount(stale.objects),
            stale.examples.join(", "),
            verdict::how_to_reencrypt(comparison.can_reencrypt)
        )),
        Some((resources, _)) if !resources.is_empty() && comparison.secrets_bypass.is_none() => {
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
    let header = ["RESOURCE", "OBJECTS", "PROVIDER", "API", "KEY"];
    format_table(header, &[1], &rows)
}

/// Formats the table row for a [`Category`]: the objects of one resource that are stored in the
/// same way.
fn category_row(category: &Category, objects: u64) -> [String; 5] {
    let protected = if category.uses_local_key { " protected" } else { "" };
    [
        category.resource.clone(),
        HumanCount(objects).to_string(),
        category.provider.clone(),
        category.api.map_or_else(|| "-".to_owned(), |api| api.to_string()),
        format!("{}{protected}", format_key(category)),
    ]
}

/// Formats what is known of a key: its name, its version and its key ID. The daemon's own key IDs
/// already contain the other two.
fn format_key(category: &Category) -> String {
    let name = match &category.kek {
        RequiredKek::Named(name) => name,
        RequiredKek::Unnamed => "(not named)",
        RequiredKek::None => "-",
        RequiredKek::Unknown => "UNKNOWN",
    };
    let key = match category.version {
        Some(version) => format!("{name}:v{version}"),
        None => name.to_owned(),
    };
    match &category.key_id {
        Some(key_id) if key_id.starts_with(&format!("{key}:")) => key_id.clone(),
        Some(key_id) => format!("{key}, key ID {key_id}"),
        None => key,
    }
}
