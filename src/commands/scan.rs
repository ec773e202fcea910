//! The `scan` command, which counts the objects in etcd or in an etcd snapshot, grouped by the
//! encryption key needed to decrypt them. It never writes anything.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use self::keys::ConfiguredKeys;
use self::requirement::{Requirement, Target};
use crate::clock::UnixSeconds;
use crate::commands::control_plane::command_line::ENCRYPTION_CONFIG_FLAG;
use crate::commands::control_plane::daemon_client::{
    self, DaemonError, OTHER_PLUGIN_ADVICE, Plugin,
};
use crate::commands::control_plane::dek_verification::{self, OnUndecryptable, Verification};
use crate::commands::control_plane::discovery::Discovery;
use crate::commands::control_plane::drift::{ApiFacts, Drift};
use crate::commands::control_plane::expected::{Expected, Storage};
use crate::commands::control_plane::inventory::{Category, Inventory, ObjectCount, RequiredKek};
use crate::commands::control_plane::node::{ConfigFile, LocalNode, is_daemon};
use crate::commands::control_plane::progress::Progress;
use crate::commands::control_plane::resource::is_events;
use crate::commands::control_plane::{self, Clients, Location};
use crate::commands::encryption_config::SECRETS;
use crate::commands::etcd::snapshot::Snapshot;
use crate::commands::etcd::snapshot::search::UnencryptedCopies;
use crate::commands::etcd::value::Api;
use crate::commands::etcd::{EtcdError, KeyPrefix, Revision};
use crate::text::capitalize;

pub(crate) mod keys;
pub(crate) mod requirement;

/// The options of `scan`.
pub(crate) struct Options<'a> {
    /// Where to find the EncryptionConfiguration, the kubeconfig and etcd.
    pub(crate) location: Location,
    /// The daemon's socket.
    pub(crate) socket: PathBuf,
    /// The configured key encryption keys (KEKs). `None` if this node has no daemon configuration.
    pub(crate) keys: Option<&'a ConfiguredKeys>,
    /// Read this etcd snapshot instead of live etcd.
    pub(crate) snapshot: Option<&'a Path>,
    /// Read only the object with this etcd key.
    pub(crate) object: Option<&'a str>,
    /// Ask Vault to decrypt every data encryption key.
    pub(crate) verify: bool,
    /// Ask the daemon for [`Report::creation_times`]. The daemon then reads its keys from Vault.
    pub(crate) fetch_creation_times: bool,
    /// Whether the verification looks for every object that cannot be decrypted.
    pub(crate) on_undecryptable: OnUndecryptable,
    /// Fail if any object depends on one of these (`--require-none-on`). Each is a KEK, a range of
    /// KEK versions, or `identity` (unencrypted).
    pub(crate) require_none_on: &'a [Target],
    pub(crate) progress: &'a Progress,
}

/// The result of a scan.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) objects: Inventory,
    /// The etcd revision that was scanned.
    pub(crate) revision: Revision,
    /// The unencrypted Secrets anywhere in the file. `None` unless a whole snapshot was scanned.
    pub(crate) unencrypted_copies: Option<UnencryptedCopies>,
    /// When Vault created each key version, by key ID. Empty if the daemon does not respond.
    pub(crate) creation_times: BTreeMap<String, UnixSeconds>,
    /// The result of `--verify`, if requested.
    pub(crate) verification: Option<Verification>,
    /// How the objects compare with this node's EncryptionConfiguration. `None` with `--snapshot`
    /// or `--require-none-on`, or when scanning a single object.
    pub(crate) comparison: Option<Comparison>,
    /// The result for each `--require-none-on` argument.
    pub(crate) requirements: Vec<Requirement>,
    /// Warnings about KEKs that objects need but that are missing from the daemon's `keyNames`
    /// setting.
    pub(crate) missing_keys: Vec<String>,
}

/// How the objects compare with this node's EncryptionConfiguration and the daemon's current key
/// ID.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    /// The path of the EncryptionConfiguration.
    pub(crate) file: PathBuf,
    /// Set if the daemon does not encrypt new Secrets.
    pub(crate) secrets_bypass: Option<Bypass>,
    /// Whether the EncryptionConfiguration lists the daemon with KMS v2, which `reencrypt` needs.
    pub(crate) can_reencrypt: bool,
    /// Set if the daemon has not reported a key with which it can encrypt.
    pub(crate) daemon_problem: Option<DaemonProblem>,
    /// The resources that were compared, and how many of their objects are not stored with the
    /// current provider and key. `None` if no comparison was possible.
    pub(crate) stale: Option<(Vec<String>, ObjectCount)>,
    /// The ways in which the control plane differs from its intended encryption setup.
    pub(crate) drift: Vec<Drift>,
    /// The checks that could not be performed, each with the reason.
    pub(crate) skipped_checks: Vec<String>,
}

/// Why the daemon does not encrypt new Secrets.
#[derive(Clone, Copy, Debug, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Bypass {
    /// There is no EncryptionConfiguration, and nothing in etcd is encrypted.
    NoFile,
    /// The EncryptionConfiguration has no entry for Secrets.
    NotListed,
    /// The first provider for Secrets is `identity`, a static key or another plugin.
    OtherProvider,
}

/// Why the daemon has not reported its current key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DaemonProblem {
    /// The daemon is not running, or cannot encrypt.
    Unavailable,
    /// Another plugin responds on the daemon's socket.
    OtherPlugin,
}

/// An error that stops a scan.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    ControlPlane(#[from] control_plane::Error),
    #[error("{path}: {problem}")]
    Snapshot { path: PathBuf, problem: String },
    #[error(
        "{0} contains no objects of Kubernetes under {1}. Check that it is a snapshot of \
         kube-apiserver's etcd, and pass kube-apiserver's prefix with --etcd-prefix"
    )]
    EmptySnapshot(PathBuf, KeyPrefix),
    #[error(
        "cannot read kube-apiserver's flags: {0}. Pass --etcd-prefix, which is usually /registry"
    )]
    UnknownPrefix(control_plane::Error),
    #[error("cannot read kube-apiserver's flags: {0}. Pass the etcd members with --endpoints")]
    UnknownEndpoints(control_plane::Error),
    #[error(
        "the etcd key {0} was not found under --etcd-prefix; specify the full key, such as \
         /registry/secrets/NAMESPACE/NAME"
    )]
    NoSuchObject(String),
    #[error(
        "cannot verify the objects, because another KMS plugin responds on {0}, instead of the \
         daemon. {OTHER_PLUGIN_ADVICE}"
    )]
    OtherPlugin(PathBuf),
}

control_plane::convert_errors!(Error: EtcdError);

impl From<DaemonError> for Error {
    fn from(error: DaemonError) -> Self {
        match error {
            DaemonError::OtherPlugin(socket) => Self::OtherPlugin(socket),
            error => Self::ControlPlane(error.into()),
        }
    }
}

/// Runs the command.
///
/// # Errors
/// Fails if etcd or the snapshot cannot be read. With `--verify`, also fails if the daemon's socket
/// does not accept a connection, or if another plugin responds on it.
pub(crate) async fn run(options: &Options<'_>) -> Result<Report, Error> {
    let _activity = options.progress.begin_command();
    // A broken manifest or EncryptionConfiguration prevents only the comparison, provided that the
    // options identify the objects. The default endpoint may belong to a different etcd.
    let explicit_path = options.location.file.as_deref();
    let (file, node) = match LocalNode::inspect(explicit_path, &options.socket) {
        Ok(node) => (node.require_file(), node),
        Err(error) if options.location.etcd.prefix.is_none() => {
            return Err(Error::UnknownPrefix(error));
        }
        Err(error) if options.snapshot.is_none() && options.location.etcd.endpoints.is_empty() => {
            return Err(Error::UnknownEndpoints(error));
        }
        Err(error) => (Err(error), LocalNode::without_inspection(explicit_path, &options.socket)),
    };
    let etcd_prefix = options.location.etcd.prefix(&node);
    let prefixes = file.as_ref().map(|file| file.config.prefixes()).unwrap_or_default();
    let empty_inventory = Inventory::new(&etcd_prefix, prefixes).collect_deks(options.verify);
    let (objects, revision, unencrypted_copies) = match options.snapshot {
        Some(path) => read_snapshot(path, options.object, empty_inventory, options.progress)?,
        None => {
            let (objects, revision) = read_etcd(options, &node, empty_inventory).await?;
            (objects, revision, None)
        }
    };

    let verification = if options.verify {
        let plugin = Plugin::connect(&options.socket).await?;
        let is_foreign = |category: &Category| {
            file.as_ref().is_ok_and(|file| uses_other_plugin(category, file, &options.socket))
        };
        let Options { on_undecryptable, progress, .. } = *options;
        Some(
            dek_verification::verify(&objects, is_foreign, &plugin, on_undecryptable, progress)
                .await,
        )
    } else {
        None
    };

    let should_compare = options.snapshot.is_none()
        && options.object.is_none()
        && options.require_none_on.is_empty();
    let comparison = if should_compare {
        Some(Box::pin(compare(&options.location, &node, file, &objects)).await)
    } else {
        None
    };

    let mut creation_times = BTreeMap::new();
    if options.fetch_creation_times
        && let Some(keys) = options.keys
        && let Some(status) = daemon_client::status(&keys.settings).await
    {
        creation_times.extend(status.keks.into_iter().flat_map(|kek| kek.creation_times));
    }

    let targets = options.require_none_on.iter();
    Ok(Report {
        requirements: targets
            .map(|target| target.check(&objects, unencrypted_copies.as_ref(), options.keys))
            .collect(),
        missing_keys: options
            .keys
            .map(|keys| keys::missing_key_warnings(keys, &objects))
            .unwrap_or_default(),
        objects,
        revision,
        unencrypted_copies,
        creation_times,
        verification,
        comparison,
    })
}

/// Whether kube-apiserver sends the DEKs of `category` to a plugin other than the daemon.
fn uses_other_plugin(category: &Category, file: &ConfigFile, socket: &Path) -> bool {
    // Only the daemon names the KEK with KMS v2. A container may see its socket under another path,
    // and that must not disguise a lost key.
    let has_own_format =
        category.api == Some(Api::V2) && matches!(category.kek, RequiredKek::Named(_));
    let providers = file.config.providers();
    let readers: Vec<_> =
        providers.filter(|provider| provider.prefixes().contains(&category.prefix)).collect();
    !has_own_format
        && !readers.is_empty()
        && !readers.iter().any(|provider| is_daemon(provider, socket))
}

/// Adds the objects in the snapshot at `path` to `objects`. If `only_etcd_key` is set, adds only
/// the object with that etcd key. Otherwise, also searches the file for unencrypted Secrets.
fn read_snapshot(
    path: &Path,
    only_etcd_key: Option<&str>,
    mut objects: Inventory,
    progress: &Progress,
) -> Result<(Inventory, Revision, Option<UnencryptedCopies>), Error> {
    let activity = progress.begin("Reading the snapshot");
    let add = |key: &[u8], value: &[u8]| {
        activity.advance(1);
        if only_etcd_key.is_none_or(|only_etcd_key| only_etcd_key.as_bytes() == key) {
            objects.add(key, value);
        }
    };
    let invalid =
        |error: io::Error| Error::Snapshot { path: path.to_owned(), problem: error.to_string() };
    let snapshot = Snapshot::open(path).map_err(invalid)?;
    let revision = snapshot.objects(|total| activity.set_total(total), add).map_err(invalid)?;
    match only_etcd_key {
        Some(key) if objects.total == 0 => Err(Error::NoSuchObject(key.to_owned())),
        None if !objects.has_kubernetes_objects() => {
            Err(Error::EmptySnapshot(path.to_owned(), objects.etcd_prefix))
        }
        Some(_) => Ok((objects, revision, None)),
        None => {
            let directory = format!("{}{SECRETS}/", objects.etcd_prefix);
            let copies = snapshot.find_unencrypted(&directory).map_err(invalid)?;
            Ok((objects, revision, Some(copies)))
        }
    }
}

/// Adds the objects in live etcd to `objects`.
async fn read_etcd(
    options: &Options<'_>,
    node: &LocalNode,
    mut objects: Inventory,
) -> Result<(Inventory, Revision), Error> {
    let _activity = options.progress.begin("Waiting for etcd");
    let mut etcd = options.location.etcd.client(node)?;
    if let Some(key) = options.object {
        let entry = etcd
            .get(key.as_bytes())
            .await?
            .filter(|_| key.starts_with(etcd.prefix().as_str()))
            .ok_or_else(|| Error::NoSuchObject(key.to_owned()))?;
        objects.add(&entry.key, &entry.value);
        return Ok((objects, entry.mod_revision));
    }
    etcd.check_single_cluster().await?;
    Ok(control_plane::scan::scan(&mut etcd, &objects, options.progress).await?)
}

/// Compares `objects` with the EncryptionConfiguration and the current key ID. Checks that cannot
/// be performed are listed in [`Comparison::skipped_checks`].
async fn compare(
    location: &Location,
    node: &LocalNode,
    file: Result<ConfigFile, control_plane::Error>,
    objects: &Inventory,
) -> Comparison {
    let mut comparison = Comparison { file: node.file.clone(), ..Comparison::default() };
    let file = match file {
        Ok(file) => file,
        Err(control_plane::Error::MissingFile(_))
            if is_never_encrypted(location, node, objects) =>
        {
            comparison.secrets_bypass = Some(Bypass::NoFile);
            return comparison;
        }
        Err(error) => {
            comparison
                .skipped_checks
                .push(format!("whether objects need to be re-encrypted. {}", capitalize(&error)));
            if matches!(error, control_plane::Error::MissingFile(_)) && node.manifest.is_some() {
                let file = &ConfigFile::default();
                comparison.drift = ApiFacts::default().check(node, file, Some(objects)).found;
            }
            return comparison;
        }
    };
    comparison.secrets_bypass = match file.config.entry(SECRETS) {
        Some(entry) if is_daemon(entry.write_provider(), &node.socket) => None,
        Some(_) => Some(Bypass::OtherProvider),
        None => Some(Bypass::NotListed),
    };

    comparison.can_reencrypt = file
        .config
        .providers()
        .any(|provider| provider.is_kms_v2() && is_daemon(provider, &node.socket));

    let mut clients = Clients::try_new(location, node);
    let cluster = match &mut clients {
        Ok(clients) => ApiFacts::observe(&mut clients.kubernetes, node, &file).await,
        Err(error) => ApiFacts {
            untested: vec![format!("the state of the kube-apiservers: {error}")],
            ..ApiFacts::default()
        },
    };
    let drift = cluster.check(node, &file, Some(objects));
    comparison.drift = drift.found;
    comparison.skipped_checks = drift.untested;

    match daemon_client::current_key_id(&node.socket).await {
        Ok(key_id) => {
            let ApiFacts { unknown_resources, groups, .. } = &cluster;
            let expected =
                Expected::new(&file, key_id, &node.socket, &[], unknown_resources, groups);
            let stale = objects.count(|category| expected.is_stale(category));
            let mut compared = Vec::new();
            for (name, storage) in expected.covered {
                match storage {
                    Storage::Unverifiable => comparison.skipped_checks.push(format!(
                        "whether {name} are encrypted with the current key: they use KMS v1 or \
                         another plugin"
                    )),
                    _ => compared.push(name),
                }
            }
            // A kube-apiserver that cannot be queried is already listed as a skipped check.
            if let Ok(clients) = &clients
                && !cluster.servers.is_empty()
            {
                comparison.skipped_checks.extend(remove_unscanned(&mut compared, clients).await);
            }
            comparison.stale = Some((compared, stale));
        }
        Err(error) => {
            comparison.daemon_problem = Some(match error {
                DaemonError::OtherPlugin(_) => DaemonProblem::OtherPlugin,
                _ => DaemonProblem::Unavailable,
            });
            comparison
                .skipped_checks
                .push(format!("whether objects need to be re-encrypted. {}", capitalize(error)));
        }
    }
    comparison
}

/// Whether an EncryptionConfiguration is missing because the cluster is not encrypted, as opposed to
/// a wrong path or a lost file.
fn is_never_encrypted(location: &Location, node: &LocalNode, objects: &Inventory) -> bool {
    location.file.is_none()
        && node.apiserver_flag(ENCRYPTION_CONFIG_FLAG).is_none()
        && objects.count(|category| !category.is_unencrypted()).objects == 0
}

/// Removes the `resources` that kube-apiserver stores in another etcd cluster, and returns the
/// checks that were therefore skipped. As in `reencrypt`, Events do not count as a skipped check,
/// because they expire after an hour.
async fn remove_unscanned(resources: &mut Vec<String>, clients: &Clients) -> Vec<String> {
    let mut apis = match Discovery::read(&clients.kubernetes).await {
        Ok(discovery) => discovery.apis,
        Err(error) => return vec![format!("which resources this etcd stores: {error}")],
    };
    apis.retain(|api| resources.contains(&api.name));

    let mut skipped_checks = Vec::new();
    for api in apis {
        let name = &api.name;
        match clients.is_stored_here(&api).await {
            Ok(true) => continue,
            Ok(false) if is_events(name) => {}
            Ok(false) => skipped_checks.push(format!(
                "{name}, because kube-apiserver does not store them in {}. Check its \
                 --etcd-servers and --etcd-servers-overrides flags",
                clients.etcd.member_urls()
            )),
            Err(error) => skipped_checks.push(format!("whether this etcd stores {name}: {error}")),
        }
        resources.retain(|resource| resource != name);
    }
    skipped_checks
}
