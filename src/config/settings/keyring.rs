//! Settings for the key encryption keys (KEKs): the `keyNames` list, and the options that apply to
//! all KEKs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::cluster::ParsedCluster;
use super::names::{ClusterName, KekName};
use super::{HOUR, SECOND};
use crate::clock::UnixSeconds;
use crate::config::merged::Field;
use crate::config::report::{FileKind, FileStatus, Report, WORLD_READ_WRITE, printable};

/// The limit for the entries of `keyNames`. A move to another key needs two.
const MAX_KEKS: usize = 256;

/// The KEKs (configured Transit keys), and how they are used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyringSettings {
    /// The KEKs, with unique names. Never empty. The first one is the primary KEK, which is used
    /// for encryption. Any KEK can be used for decryption.
    pub keks: Vec<Arc<KekSettings>>,
    pub rotation: RotationSettings,
    pub write_format: WriteFormat,
    /// How long KMS v2 Status keeps reporting `ok` while Vault is unavailable, measured from the
    /// last successful use of the KEK.
    pub status_grace: Duration,
    /// Outage protection, which keeps calls succeeding while Vault is unavailable. `None` if it is
    /// disabled.
    pub outage: Option<OutageSettings>,
    /// The KEK that is tried first for ciphertexts without a key name, such as `vault:vN:…`.
    pub legacy_key: Option<KekName>,
}

/// One entry in `keyNames`: a Transit key and where to find it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KekSettings {
    /// The name that is written into ciphertexts.
    pub name: KekName,
    /// The name of the key in Vault.
    pub transit_key: String,
    /// The mount path of the Transit engine, without leading or trailing slashes.
    pub mount: String,
    /// The namespace in Vault. `None` is the root namespace.
    pub namespace: Option<String>,
    pub cluster: ClusterName,
    /// An arbitrary string that is hashed into every KMS v2 key_id of this KEK. An operator changes
    /// the epoch to acknowledge that the Transit key was lost or replaced.
    pub epoch: Option<String>,
    /// The version to encrypt with, if an operator pinned one in an emergency.
    pub pinned_version: Option<u32>,
    /// The version by which the `knownKeys` setting identifies the Transit key.
    pub known_version: Option<KnownVersion>,
}

impl KekSettings {
    /// Returns the path of the Transit key, such as `kms/keys/prod-1`, after any namespace.
    pub fn path_in_vault(&self) -> String {
        let namespace = self.namespace.as_ref().map(|name| format!("{name}/")).unwrap_or_default();
        format!("{namespace}{}/keys/{}", self.mount, self.transit_key)
    }

    /// Names the path of the Transit key, and its Vault cluster.
    pub fn location(&self) -> String {
        format!("{} in {}", self.path_in_vault(), self.cluster.label())
    }

    /// Whether the Transit key has another name in Vault, as after a move to another Vault.
    pub fn is_renamed(&self) -> bool {
        self.transit_key != self.name.as_str()
    }
}

/// The key version that an entry of `knownKeys` names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KnownVersion {
    pub number: u32,
    /// The creation time according to Vault's clock.
    pub created: UnixSeconds,
}

/// Controls when a new key version is put into use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RotationSettings {
    /// How often each Transit key's metadata is fetched from Vault.
    pub refresh: Duration,
    /// How old a key version must be before it is used for encryption. Its age is measured by
    /// Vault's clock.
    pub activation_delay: Duration,
}

/// Settings for outage protection. Every control plane node derives the same *local key* from each
/// version of a Transit key. The daemon encrypts with the local key, so that calls keep succeeding
/// while Vault is unavailable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutageSettings {
    /// How long a local key remains usable after Vault last decrypted it.
    pub max_age: Duration,
    /// How often each local key is tested by asking Vault to decrypt it.
    pub test_interval: Duration,
    /// The file that contains the state key: 32 random bytes that encrypt the local keys, so that
    /// they can be kept in the state file and survive a restart.
    pub state_key_file: PathBuf,
}

/// The format of new ciphertexts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteFormat {
    /// `<name>:vN:<base64>`.
    Named,
    /// `vault:vN:<base64>`, Transit's own format, which other plugins can read.
    Vault,
}

impl KnownVersion {
    /// Formats the entry of `knownKeys` for the KEK `name`, such as `prod-1:v1@1767225600`.
    pub fn to_entry(self, name: &KekName) -> String {
        format!("{name}:v{}@{}", self.number, self.created.0)
    }
}

/// Reads `keyNames` and the settings that apply to all KEKs.
pub(super) fn read_keyring(
    report: &mut Report<'_>,
    root: &Field<'_>,
    clusters: &[ParsedCluster],
    state_dir: &Path,
) -> KeyringSettings {
    let keks = read_keks(report, root, clusters);
    let formats = [("named", WriteFormat::Named), ("vault", WriteFormat::Vault)];
    let write_format = report.read_choice(root, "write.format", &formats);
    KeyringSettings {
        rotation: read_rotation(report, root),
        write_format,
        status_grace: report.read_duration(root, "status.grace", SECOND..=HOUR),
        outage: read_outage(report, root, write_format, state_dir),
        legacy_key: read_legacy_key(report, root, &keks),
        keks,
    }
}

/// Reads the `rotation` mapping.
fn read_rotation(report: &mut Report<'_>, root: &Field<'_>) -> RotationSettings {
    let refresh = report.read_duration(root, "rotation.refresh", SECOND..=HOUR);
    let activation_delay =
        report.read_duration(root, "rotation.activationDelay", SECOND..=30 * 24 * HOUR);

    // The margin allows for jitter and retries. An invalid delay is zero, and was already reported.
    if activation_delay < refresh * 3 / 2 && !activation_delay.is_zero() {
        report.warn(
            "rotation.activationDelay",
            "the nodes may switch to a new key version at different times",
            "use a delay of at least 1.5 times rotation.refresh",
        );
    }
    RotationSettings { refresh, activation_delay }
}

/// Reads the `outage` mapping. Returns `None` if outage protection is disabled.
fn read_outage(
    report: &mut Report<'_>,
    root: &Field<'_>,
    write_format: WriteFormat,
    state_dir: &Path,
) -> Option<OutageSettings> {
    let enabled = report.read_boolean(root, "outage.enabled");
    let max_age = report.read_duration(root, "outage.maxAge", SECOND..=7 * 24 * HOUR);
    let test_interval = report.read_duration(root, "outage.testInterval", SECOND..=HOUR);

    if enabled && write_format == WriteFormat::Vault {
        report.error(
            "outage.enabled",
            "with write.format: vault, other plugins must be able to read every ciphertext, but \
             only this daemon can read the ones written while Vault is unavailable",
            "remove one of the two settings",
        );
    }
    // `max_age` is zero if it was invalid, which has already been reported.
    if max_age < 2 * test_interval && !max_age.is_zero() {
        report.error(
            "outage.maxAge",
            "outage.maxAge is less than twice outage.testInterval, so local keys would be erased \
             even while Vault is available",
            "use a longer maxAge, such as 12h",
        );
    }

    // This setting has a default, so it is always present.
    let state_key = root.get("outage.stateKeyFile")?;
    let state_key_file = report.read_path(&state_key, FileKind::PrivateKey);
    if !enabled {
        return None;
    }
    if let Some(FileStatus::Readable { mode }) =
        report.inspect.map(|inspect| inspect(&state_key_file))
        && mode & WORLD_READ_WRITE != 0
    {
        // This is only a warning, because the daemon also works without this file.
        let message = format!("any user can access this file (mode {mode:04o})");
        report.warn(&state_key.path, message, "run chmod 0600 on the file");
    }
    if state_key_file.starts_with(state_dir) {
        report.warn(
            &state_key.path,
            "this file is in `stateDir`, next to the local keys that it encrypts, so it protects \
             nothing",
            "move it to another volume, and update this path",
        );
    }
    Some(OutageSettings { max_age, test_interval, state_key_file })
}

/// Reads `keyNames`. Returns an empty list if any item is unusable, so that checks against an
/// incomplete list do not report further errors.
fn read_keks(
    report: &mut Report<'_>,
    root: &Field<'_>,
    clusters: &[ParsedCluster],
) -> Vec<Arc<KekSettings>> {
    let items = root.get("keyNames").map(|list| list.items()).unwrap_or_default();
    if items.is_empty() {
        let advice = "list the Transit key to encrypt with, for example keyNames: [kube]";
        report.error("keyNames", "no keys are configured", advice);
    } else if items.len() > MAX_KEKS {
        let message = format!("there are {} keys, but the limit is {MAX_KEKS}", items.len());
        report.error("keyNames", message, "remove the keys that no object needs");
        return Vec::new();
    }

    let mut keks: Vec<Arc<KekSettings>> = Vec::new();
    let mut all_usable = !items.is_empty();
    for item in &items {
        let Some(kek) = read_kek(report, item, clusters) else {
            all_usable = false;
            continue;
        };
        if keks.iter().any(|earlier| earlier.name == kek.name) {
            report.error_if_native_format(
                &item.path,
                format!("the key `{}` is listed twice", kek.name),
                "give each entry its own `name`; the entries may have the same `transitKey`",
            );
        } else {
            keks.push(Arc::new(kek));
        }
    }
    if !all_usable {
        return Vec::new();
    }
    keks
}

/// Reads an item of `keyNames`. Returns `None` if its name or cluster is invalid.
fn read_kek(
    report: &mut Report<'_>,
    item: &Field<'_>,
    clusters: &[ParsedCluster],
) -> Option<KekSettings> {
    let is_mapping = item.value.as_dict().is_some();
    let name_field = if is_mapping { item.get("name") } else { Some(item.clone()) };
    let Some(name_field) = name_field else {
        let advice = "add `name`; it is written into every ciphertext and must never change";
        report.error(&item.path_of("name"), "the key has no name", advice);
        return None;
    };
    let name = KekName::try_new(name_field.as_str());
    if let Err(error) = &name {
        let advice = "choose a different `name`, and set `transitKey` to the key's name in Vault";
        report.error(&name_field.path, error.to_string(), advice);
    }

    let transit_key = match item.get("transitKey") {
        Some(field) => read_transit_key(report, &field),
        None if name.is_ok() => read_transit_key(report, &name_field),
        None => name_field.as_str().to_owned(), // the error has already been reported
    };
    let pinned_version = item.get("activeVersion").map(|field| {
        let advice = "remove it when the emergency is over";
        report.warn(&field.path, "a pinned version does not follow rotations", advice);
        report.read_number(item, "activeVersion", 1..=u32::MAX)
    });

    let mount_field = item.get("mount").or_else(|| item.get("transitPath"));
    let mount = mount_field.and_then(|field| report.read_vault_path(&field));
    if let (Some(_), Some(alias)) = (item.get("mount"), item.get("transitPath")) {
        let message = "this is an alias for `mount`, which is also set";
        report.error(&alias.path, message, "remove one of them");
    }

    let namespace = item.get("namespace").map(|field| report.read_namespace(&field));
    let cluster = find_cluster(report, item, clusters)?;
    Some(KekSettings {
        name: name.ok()?,
        transit_key,
        mount: mount.unwrap_or_else(|| cluster.mount.clone()),
        namespace: namespace.unwrap_or_else(|| cluster.settings.namespace.clone()),
        cluster: cluster.settings.name.clone(),
        epoch: item.get_str("epoch").map(str::to_owned),
        pinned_version,
        known_version: None,
    })
}

/// Reads the name of a Transit key. Vault only accepts names that match `\w(([\w-.]+)?\w)?`.
fn read_transit_key(report: &mut Report<'_>, field: &Field<'_>) -> String {
    let name = field.as_str();
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    if !name.chars().all(is_valid) || name != name.trim_matches(['-', '.']) {
        report.error(
            &field.path,
            format!("`{}` is not a valid Transit key name", printable(name)),
            "use the name shown by `vault list transit/keys`",
        );
    }
    name.to_owned()
}

/// Finds the Vault cluster that a KEK belongs to. The item's `cluster` setting is optional if there
/// is only one Vault cluster.
fn find_cluster<'c>(
    report: &mut Report<'_>,
    item: &Field<'_>,
    clusters: &'c [ParsedCluster],
) -> Option<&'c ParsedCluster> {
    let [first, others @ ..] = clusters else {
        return None; // the error has already been reported
    };
    let names: Vec<_> = clusters.iter().map(|cluster| cluster.settings.name.as_str()).collect();
    let (message, advice) = match item.get_str("cluster") {
        None if others.is_empty() => return Some(first),
        None => (
            "there are several clusters, but this key does not specify one".to_owned(),
            "use `{ name: …, cluster: … }` with one of",
        ),
        Some(name) => match names.iter().position(|other| *other == name) {
            Some(index) => return Some(&clusters[index]),
            None => (format!("there is no cluster `{}`", printable(name)), "use one of"),
        },
    };
    report.error(&item.path_of("cluster"), message, format!("{advice} {}", names.join(", ")));
    None
}

/// Reads `legacy.key`, which must be one of `keks`.
fn read_legacy_key(
    report: &mut Report<'_>,
    root: &Field<'_>,
    keks: &[Arc<KekSettings>],
) -> Option<KekName> {
    let name = root.get_str("legacy.key").filter(|_| !keks.is_empty())?;
    let found = keks.iter().find(|kek| kek.name.as_str() == name);
    if found.is_none() {
        let names: Vec<_> = keks.iter().map(|kek| kek.name.as_str()).collect();
        let message = format!("`{}` is not in keyNames", printable(name));
        report.error("legacy.key", message, format!("use one of {}", names.join(", ")));
    }
    found.map(|kek| kek.name.clone())
}

/// Reads `retired`, which lists KEK names and the key_ids of key versions that Vault no longer has.
/// A retired KEK may still be in `keyNames`, as long as it is not the primary KEK.
pub(super) fn read_retired(
    report: &mut Report<'_>,
    root: &Field<'_>,
    keks: &[Arc<KekSettings>],
) -> Vec<String> {
    let mut retired = Vec::new();
    for item in root.get("retired").map(|list| list.items()).unwrap_or_default() {
        // A key_id, such as `kube:v2:f48ffedbca3a1862`.
        if item.as_str().split(':').nth(1).is_some_and(|version| version.starts_with('v')) {
            retired.push(item.as_str().to_owned());
            continue;
        }
        match KekName::try_new(item.as_str()) {
            Ok(name) if keks.first().is_some_and(|primary| primary.name == name) => report.error(
                &item.path,
                format!("`{name}` is first in keyNames, so it is the encryption key"),
                "remove it from `retired`, or first move another key to the front of keyNames",
            ),
            Ok(name) => retired.push(name.to_string()),
            Err(error) => {
                let advice =
                    "use the name that the key had in keyNames, or the key_id of a lost version";
                report.error(&item.path, error.to_string(), advice);
            }
        }
    }
    retired
}
