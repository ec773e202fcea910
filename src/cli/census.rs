//! `census`: counts the objects in etcd by the key that they need.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use indicatif::HumanCount;

use super::etcd::EtcdArgs;
use super::reencrypt::expected;
use super::{fail, invalid, print, print_error, runtime, sources, table};
use crate::cluster::data_keys::{self, EXIT_NEEDED};
use crate::cluster::plugin::dial;
use crate::cluster::scan::scan;
use crate::cluster::tally::{Category, Kek, Tally};
use crate::config::load;
use crate::config::settings::{Settings, socket_path};
use crate::encryption_config::{known_prefixes, names_secrets, parse};
use crate::etcd::snapshot::Snapshot;
use crate::etcd::{Etcd, Revision};

pub(super) mod keys;
mod requirement;

use keys::{ConfiguredKeys, missing_keys};
use requirement::Target;

/// The socket of a daemon with the default `socket.path`.
pub(super) const DEFAULT_SOCKET: &str = "/run/vault-kms-proxy/kms.sock";

const NOT_COUNTED: &str = "Not counted: backups of etcd, and other etcd clusters \
                           (--etcd-servers-overrides). Keep the keys of a backup for as long as \
                           you may restore it.";

/// Count the objects in etcd by resource, provider, key and key version.
///
/// Reads every object once, at one revision of etcd, and writes nothing. On a control-plane node, also shows how many
/// objects are not stored as kube-apiserver's file and the current key say. Before you raise
/// min_decryption_version, trim versions or remove a key, check with --require-none-on that no
/// object needs it. An object that cannot be read, or whose ciphertext names no key, counts as
/// needing it.
///
/// With --verify, the running daemon lets Vault decrypt the data keys, so the result is proven. With
/// --snapshot, this shows whether a backup can still be restored.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  \
    vault-kms-proxy census\n  \
    vault-kms-proxy census --object /registry/secrets/default/db --verify\n  \
    vault-kms-proxy census --require-none-on identity\n  \
    vault-kms-proxy census --verify --snapshot /backup/etcd.db\n  \
    vault-kms-proxy census --require-none-on kube-2025 && echo may be retired\n  \
    vault-kms-proxy census --require-none-on kube:v1-v3 && bao write \\\n      \
      transit/keys/kube/config min_decryption_version=4\n\n\
    On a node of kubeadm, k3s or RKE2, run it as root: it uses the certificates of kube-apiserver.\n\
    etcd user names are not supported.\n\
    Exit codes: 0 counted, and no object needs what --require-none-on names; 1 etcd or Vault does\n\
    not answer; 2 an object needs it, or may need it, is not stored as it should be, or cannot be\n\
    decrypted; 64 wrong command line or configuration.")]
pub struct Census {
    /// Let Vault decrypt every data key. With KMS v1, each object has its own.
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
    /// The EncryptionConfiguration of the kube-apiserver on this node [default: that in the manifest of kubeadm, or
    /// /etc/kubernetes/encryption/config.yaml].
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// The configuration of the daemon [default: /etc/vault-kms-proxy/vault-plugin.yaml, if it
    /// exists].
    #[arg(long, short, value_name = "FILE", env = super::CONFIG_VARIABLE)]
    config: Option<PathBuf>,
    // Last, because the heading of these options also applies to those after them.
    #[command(flatten)]
    etcd: EtcdArgs,
}

/// Counts the objects, and prints the result.
pub fn run(census: &Census) -> Result<ExitCode, ExitCode> {
    let configured = census.configured()?;
    let runtime = runtime().map_err(|error| fail(&error))?;
    let file = super::encryption_config(census.file.as_deref());
    let text = std::fs::read_to_string(&file).unwrap_or_default();
    let (tally, revision) =
        runtime.block_on(census.count(Tally::new(census.verify, known_prefixes(&text))))?;
    let settings = configured.as_ref().map(|it| &it.settings);
    let (mut code, verified) = match census.verify {
        true => runtime.block_on(census.verify(&tally, settings))?,
        false => (0, String::new()),
    };

    let targets = census.require_none_on.iter();
    let results: Vec<_> = targets.map(|it| it.check(&tally, configured.as_ref())).collect();
    let place = if census.snapshot.is_some() { "the snapshot" } else { "etcd" };
    let is_all = census.snapshot.is_none() && census.object.is_none();
    let mut out = objects(&tally);
    if census.object.is_none() {
        let total = HumanCount(tally.total);
        out = format!("{total} objects in {place} at revision {revision}\n\n{out}");
    }
    if is_all {
        out += &format!("\n{NOT_COUNTED}\n");
    }
    let compares = is_all && census.require_none_on.is_empty();
    if compares && parse(&text).is_ok_and(|config| !names_secrets(&config)) {
        out += &format!(
            "Secrets are stored in PLAIN TEXT, because {} does not name `secrets`.\n",
            file.display()
        );
        code = EXIT_NEEDED;
    } else if let Some(settings) = settings.filter(|_| compares) {
        let (is_current, text) = runtime.block_on(Census::compare(&tally, &file, settings));
        out += &text;
        code = if is_current { code } else { EXIT_NEEDED };
    }
    if census.verify {
        out += &format!("\n{verified}");
    }
    for text in &results {
        let (Ok(text) | Err(text)) = text;
        out += &format!("{text}\n");
    }
    for warning in configured.iter().flat_map(|it| missing_keys(it, &tally)) {
        out += &format!("\n{warning}\n");
    }
    // An argument may contain control characters.
    print(out.replace(|c: char| c.is_control() && c != '\n', "\u{fffd}"));
    if results.iter().any(Result::is_err) {
        code = EXIT_NEEDED;
    }
    Ok(ExitCode::from(code))
}

// === impl Census ===

impl Census {
    /// Counts the objects in etcd or in the snapshot.
    async fn count(&self, mut tally: Tally) -> Result<(Tally, Revision), ExitCode> {
        if let Some(path) = &self.snapshot {
            let error = |error| fail(&format_args!("{}: {error}", path.display()));
            let snapshot = Snapshot::open(path).map_err(error)?;
            let add = |key: &[u8], value: &[u8]| {
                if self.object.as_ref().is_none_or(|only| only.as_bytes() == key) {
                    tally.add(key, value);
                }
            };
            let revision = snapshot.objects(add).map_err(error)?;
            return match (tally.total, &self.object) {
                (0, Some(key)) => Err(missing(key)),
                (0, None) => Err(fail(&format_args!(
                    "{} contains no objects: is it from kube-apiserver's etcd?",
                    path.display()
                ))),
                _ => Ok((tally, revision)),
            };
        }
        let settings = self.etcd.settings().map_err(|why| invalid(format_args!("error: {why}")))?;
        let mut etcd = Etcd::try_new(&settings).map_err(|error| fail(&error))?;
        if let Some(key) = &self.object {
            let entry = etcd.get(key.as_bytes()).await.map_err(|error| fail(&error))?;
            let entry = entry.ok_or_else(|| missing(key))?;
            tally.add(&entry.key, &entry.value);
            return Ok((tally, entry.changed));
        }
        etcd.check_members().await.map_err(|error| fail(&error))?;
        scan(&mut etcd, &tally).await.map_err(|error| fail(&error))
    }

    /// Whether no object is stored in another way than it should be, as far as this can be tested. Also returns a text.
    async fn compare(tally: &Tally, file: &Path, settings: &Settings) -> (bool, String) {
        let expected = match expected(file, settings, &[]).await {
            Ok(expected) => expected,
            Err(why) => {
                return (true, format!("Not tested whether all have the current key: {why}\n"));
            }
        };
        let (old, file) = (tally.count(|it| expected.is_old(it)), file.display());
        let text = match old.objects {
            0 => format!("Every object is stored as {file} and the current key say.\n"),
            objects => format!(
                "Objects that are not stored as {file} and the current key say: {}, such as {}. `vault-kms-proxy \
                 reencrypt` rewrites them.\n",
                HumanCount(objects),
                old.examples.join(", ")
            ),
        };
        (old.objects == 0, text)
    }

    /// Lets Vault decrypt the data keys. Returns the exit code, and the result.
    async fn verify(
        &self,
        tally: &Tally,
        settings: Option<&Settings>,
    ) -> Result<(u8, String), ExitCode> {
        let configured = settings.map(|settings| settings.socket.path.display().to_string());
        let socket = self.socket.clone().or(configured);
        let socket = socket_path(socket.as_deref().unwrap_or(DEFAULT_SOCKET));
        let socket = socket.map_err(|error| invalid(format_args!("error: --socket: {error}")))?;
        let channel = dial(&socket).await.map_err(|why| fail(&why))?;
        let verified = data_keys::verify(tally, &channel).await;
        let what = match (&self.object, &self.snapshot) {
            (Some(_), _) => "This object",
            (None, Some(_)) => "This backup",
            (None, None) => "Every object",
        };
        Ok(data_keys::report(&verified, &data_keys::local_keys(tally), what))
    }

    /// Returns the keys in the configuration. A missing or invalid file is an error only if
    /// `--config` names it.
    fn configured(&self) -> Result<Option<ConfiguredKeys>, ExitCode> {
        let sources = sources(self.config.clone(), false);
        let Some(file) = &sources.file else { return Ok(None) };
        match load::load(&sources) {
            Ok(loaded) => {
                let file = file.display().to_string();
                Ok(Some(ConfiguredKeys { file, settings: loaded.settings }))
            }
            Err(problems) if self.config.is_none() => {
                print_error(format_args!(
                    "warning: continuing without the configuration, because it is invalid:\n\
                     {problems}"
                ));
                Ok(None)
            }
            Err(problems) => Err(invalid(problems)),
        }
    }
}

fn missing(key: &str) -> ExitCode {
    fail(&format_args!(
        "there is no key {key}; give the complete one, such as /registry/secrets/NAMESPACE/NAME"
    ))
}

/// The table of all objects. Resources without an encrypted object share one row, except secrets.
fn objects(tally: &Tally) -> String {
    let encrypted = tally.encrypted();
    let categories = tally.sorted().into_iter();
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
