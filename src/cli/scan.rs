//! `scan`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use indicatif::HumanCount;

use super::control_plane::LocationArgs;
use super::results::{EXIT_ATTENTION, verdict_code};
use super::{block_on, fail, invalid, print, print_error, sources, table};
use crate::config::load;
use crate::config::settings::socket_path;
use crate::control_plane::data_keys;
use crate::control_plane::inventory::{Category, Inventory, Kek};
use crate::control_plane::paths::DAEMON_SOCKET;
use crate::scan::keys::ConfiguredKeys;
use crate::scan::requirement::Target;
use crate::scan::{self, Comparison, Options, Report};

const NOT_COUNTED: &str = "Not counted: backups of etcd, and other etcd clusters \
                           (--etcd-servers-overrides). Keep the keys of a backup for as long as \
                           you may restore it.";

/// Count the objects in etcd by resource, provider, key and key version.
///
/// Reads every object once, at one revision of etcd, and writes nothing. On a control plane node, also reports drift, and
/// the objects that do not match the EncryptionConfiguration and the current key.
///
/// Before you raise min_decryption_version, trim versions or remove a key, check with --require-none-on that no object
/// needs it. An object that cannot be parsed, or whose ciphertext names no key, counts as needing it.
///
/// With --verify, the daemon asks Vault to decrypt the data encryption keys. Together with --snapshot, this shows
/// whether a backup can still be restored.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  \
    vault-kms-proxy scan\n  \
    vault-kms-proxy scan --object /registry/secrets/default/db --verify\n  \
    vault-kms-proxy scan --require-none-on identity\n  \
    vault-kms-proxy scan --verify --snapshot /backup/etcd.db\n  \
    vault-kms-proxy scan --require-none-on kube-2025 && echo may be retired\n  \
    vault-kms-proxy scan --require-none-on kube:v1-v3 && bao write \\\n      \
      transit/keys/kube/config min_decryption_version=4\n\n\
    On a node of kubeadm, k3s or RKE2, run it as root: it uses the certificates of kube-apiserver.\n\
    etcd user names are not supported.\n\
    Exit codes: 0 scanned, and no object needs what --require-none-on names; 1 etcd or Vault does\n\
    not answer; 2 an object needs it, or may need it, needs to be re-encrypted, or cannot be\n\
    decrypted, or there is drift; 64 invalid command line or configuration.")]
pub(super) struct Scan {
    /// Ask Vault to decrypt every data encryption key. With KMS v1, each object has its own.
    #[arg(long)]
    verify: bool,
    /// Read this file, which `etcdctl snapshot save` wrote, instead of etcd.
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
    /// Look only at the object with this key in etcd, such as /registry/secrets/default/db.
    #[arg(long, value_name = "KEY", conflicts_with = "require_none_on")]
    object: Option<String>,
    /// With --verify, the socket of the daemon [default: socket.path in the configuration].
    #[arg(long, value_name = "SOCKET")]
    socket: Option<String>,
    /// Exit with 2 if an object needs, or may need, this: a KEK (NAME), or versions of it
    /// (NAME:v2, NAME:v1-v3). With identity, exit with 2 if a Secret is not encrypted, or an object of
    /// another resource that has an encrypted one.
    #[arg(long, value_name = "OLD")]
    require_none_on: Vec<Target>,
    #[command(flatten)]
    location: LocationArgs,
}

pub(super) fn run(args: &Scan) -> Result<ExitCode, ExitCode> {
    let keys = args.configured_keys()?;
    let socket = match (&args.socket, &keys) {
        (Some(socket), _) => socket_path(socket)
            .map_err(|error| invalid(format_args!("error: --socket: {error}")))?,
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
        require_none_on: &args.require_none_on,
    };
    let report = block_on(scan::run(&options))?.map_err(|error| fail(&error))?;
    // An argument may contain control characters.
    print(args.format(&report).replace(|c: char| c.is_control() && c != '\n', "\u{fffd}"));
    Ok(exit_code(&report))
}

fn exit_code(report: &Report) -> ExitCode {
    let differs = report.comparison.as_ref().is_some_and(|comparison| {
        comparison.omits_secrets
            || !comparison.drift.is_empty()
            || comparison.stale.as_ref().is_some_and(|(_, stale)| stale.objects > 0)
    });
    if differs || report.requirements.iter().any(|requirement| !requirement.is_met) {
        return ExitCode::from(EXIT_ATTENTION);
    }
    report.verification.as_ref().map_or(ExitCode::SUCCESS, |result| verdict_code(result.verdict()))
}

// === impl Scan ===

impl Scan {
    /// Returns the keys in the configuration. A missing or invalid file is an error only if `--config` names it.
    fn configured_keys(&self) -> Result<Option<ConfiguredKeys>, ExitCode> {
        let sources = sources(self.location.config.clone(), false);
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
            Err(problems) => Err(invalid(problems)),
        }
    }

    fn format(&self, report: &Report) -> String {
        let mut out = String::new();
        if self.object.is_none() {
            let place = if self.snapshot.is_some() { "the snapshot" } else { "etcd" };
            let total = HumanCount(report.objects.total);
            out += &format!("{total} objects in {place} at revision {}\n\n", report.revision);
        }
        out += &objects(&report.objects);
        if self.snapshot.is_none() && self.object.is_none() {
            out += &format!("\n{NOT_COUNTED}\n");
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
            let untested = data_keys::static_key_users(&report.objects);
            out += &format!(
                "\n{}{}",
                verification.details(),
                verification.conclusion(subject, &untested)
            );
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

fn format_comparison(comparison: &Comparison) -> String {
    let file = comparison.file.display();
    let mut lines = Vec::new();
    if comparison.omits_secrets {
        lines.push(format!(
            "Secrets are stored unencrypted, because {file} does not name `secrets`."
        ));
    }
    match &comparison.stale {
        Some((_, stale)) if stale.objects > 0 => lines.push(format!(
            "Objects that do not match {file} and the current key: {}, such as {}. To re-encrypt \
             them, run `vault-kms-proxy reencrypt`.",
            HumanCount(stale.objects),
            stale.examples.join(", ")
        )),
        Some((resources, _)) if !resources.is_empty() => {
            lines.push(format!("All {} match {file} and the current key.", resources.join(", ")));
        }
        _ => {}
    }
    lines.extend(comparison.drift.iter().map(|drift| format!("Drift: {drift}")));
    lines.extend(comparison.not_tested.iter().map(|what| format!("Not tested: {what}")));
    lines.into_iter().map(|line| line + "\n").collect()
}

/// The table of all objects. Resources without an encrypted object share one row, except secrets.
fn objects(inventory: &Inventory) -> String {
    let encrypted = inventory.encrypted();
    let categories = inventory.sorted().into_iter();
    let (listed, others): (Vec<_>, Vec<_>) =
        categories.partition(|(category, _)| encrypted.contains(&category.resource));
    let mut rows: Vec<_> =
        listed.into_iter().map(|(category, count)| row(category, count.objects)).collect();
    // Each of the other resources has only one category.
    if let Some((category, _)) = others.first() {
        let mut shared = row(category, others.iter().map(|(_, count)| count.objects).sum());
        if others.len() > 1 {
            shared[0] = format!("({} more resources)", others.len());
        }
        rows.push(shared);
    }
    let head = ["RESOURCE", "OBJECTS", "PROVIDER", "API", "KEK", "VERSION", "KEY_ID"];
    table(head, &[1], &rows)
}

fn row(category: &Category, objects: u64) -> [String; 7] {
    let kek = match &category.kek {
        Kek::Named(name) => name.clone(),
        Kek::Unnamed => "(not named)".to_owned(),
        Kek::None => "-".to_owned(),
        Kek::Unknown => "UNKNOWN".to_owned(),
    };
    let protected = if category.is_local { " protected" } else { "" };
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
