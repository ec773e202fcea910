//! `scan`: counts the objects in etcd or in a snapshot by the key that they need. It writes nothing.

use std::path::{Path, PathBuf};

use self::keys::ConfiguredKeys;
use self::requirement::{Requirement, Target};
use crate::control_plane::daemon::{self, DaemonError, Plugin};
use crate::control_plane::data_keys::{self, Verification};
use crate::control_plane::drift::{self, ClusterFacts, Drift, Facts};
use crate::control_plane::expected::{Expected, Storage};
use crate::control_plane::inventory::{Count, Inventory};
use crate::control_plane::kubernetes::Kubernetes;
use crate::control_plane::node::{ConfigFile, Node};
use crate::control_plane::{self, Location};
use crate::encryption_config::SECRETS;
use crate::etcd::snapshot::Snapshot;
use crate::etcd::{EtcdError, Revision};

pub(crate) mod keys;
pub(crate) mod requirement;

pub(crate) struct Options<'a> {
    pub(crate) location: Location,
    /// The daemon's socket.
    pub(crate) socket: PathBuf,
    /// The daemon's configuration, if this node has one.
    pub(crate) keys: Option<&'a ConfiguredKeys>,
    /// Read this snapshot instead of etcd.
    pub(crate) snapshot: Option<&'a Path>,
    /// Read only the object with this etcd key.
    pub(crate) object: Option<&'a str>,
    /// Ask Vault to decrypt every data encryption key.
    pub(crate) verify: bool,
    pub(crate) require_none_on: &'a [Target],
}

#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) objects: Inventory,
    pub(crate) revision: Revision,
    pub(crate) verification: Option<Verification>,
    /// Present for a plain scan of all of etcd.
    pub(crate) comparison: Option<Comparison>,
    pub(crate) requirements: Vec<Requirement>,
    /// Warnings about keys that objects need, and that are not in `keyNames`.
    pub(crate) missing_keys: Vec<String>,
}

/// How the objects compare with the EncryptionConfiguration of this node and the daemon's current key.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    pub(crate) file: PathBuf,
    /// Whether the file exists, but has no entry for Secrets.
    pub(crate) omits_secrets: bool,
    /// The resources that were compared, and their stale objects. `None` if there was no comparison.
    pub(crate) stale: Option<(Vec<String>, Count)>,
    pub(crate) drift: Vec<Drift>,
    /// What could not be tested, and why.
    pub(crate) not_tested: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    ControlPlane(#[from] control_plane::Error),
    #[error("{path}: {problem}")]
    Snapshot { path: PathBuf, problem: String },
    #[error("{0} contains no objects: is it from kube-apiserver's etcd?")]
    EmptySnapshot(PathBuf),
    #[error("there is no key {0}; give the complete one, such as /registry/secrets/NAMESPACE/NAME")]
    NoSuchObject(String),
}

control_plane::convert_errors!(Error: EtcdError, DaemonError);

/// Runs the command.
pub(crate) async fn run(options: &Options<'_>) -> Result<Report, Error> {
    // A broken manifest or file must not prevent a look at etcd.
    let named = options.location.file.as_deref();
    let node = Node::inspect(named, &options.socket)
        .unwrap_or_else(|_| Node::unknown(named, &options.socket));
    let file = node.require_file();
    let prefixes = file.as_ref().map(|file| file.config.prefixes()).unwrap_or_default();
    let empty = Inventory::new(options.verify, prefixes);
    let (objects, revision) = match options.snapshot {
        Some(path) => read_snapshot(path, options.object, empty)?,
        None => read_etcd(options, &node, empty).await?,
    };

    let verification = match options.verify {
        true => Some(data_keys::verify(&objects, &Plugin::connect(&options.socket).await?).await),
        false => None,
    };
    let is_plain_scan = options.snapshot.is_none()
        && options.object.is_none()
        && options.require_none_on.is_empty();
    let comparison = match is_plain_scan {
        true => Some(Box::pin(compare(&options.location, &node, file, &objects)).await),
        false => None,
    };
    let targets = options.require_none_on.iter();
    Ok(Report {
        requirements: targets.map(|target| target.check(&objects, options.keys)).collect(),
        missing_keys: options
            .keys
            .map(|keys| keys::missing_keys(keys, &objects))
            .unwrap_or_default(),
        objects,
        revision,
        verification,
        comparison,
    })
}

fn read_snapshot(
    path: &Path,
    only: Option<&str>,
    mut objects: Inventory,
) -> Result<(Inventory, Revision), Error> {
    let add = |key: &[u8], value: &[u8]| {
        if only.is_none_or(|only| only.as_bytes() == key) {
            objects.add(key, value);
        }
    };
    let revision = Snapshot::open(path)
        .and_then(|snapshot| snapshot.objects(add))
        .map_err(|error| Error::Snapshot { path: path.to_owned(), problem: error.to_string() })?;
    match (objects.total, only) {
        (0, Some(key)) => Err(Error::NoSuchObject(key.to_owned())),
        (0, None) => Err(Error::EmptySnapshot(path.to_owned())),
        _ => Ok((objects, revision)),
    }
}

async fn read_etcd(
    options: &Options<'_>,
    node: &Node,
    mut objects: Inventory,
) -> Result<(Inventory, Revision), Error> {
    let mut etcd = options.location.etcd.client(node)?;
    if let Some(key) = options.object {
        let entry =
            etcd.get(key.as_bytes()).await?.ok_or_else(|| Error::NoSuchObject(key.to_owned()))?;
        objects.add(&entry.key, &entry.value);
        return Ok((objects, entry.changed));
    }
    etcd.check_members().await?;
    Ok(control_plane::scan::scan(&mut etcd, &objects).await?)
}

async fn compare(
    location: &Location,
    node: &Node,
    file: Result<ConfigFile, control_plane::Error>,
    objects: &Inventory,
) -> Comparison {
    let mut comparison = Comparison { file: node.file.clone(), ..Comparison::default() };
    let file = match file {
        Ok(file) => file,
        Err(error) => {
            comparison.not_tested.push(format!("whether objects need to be re-encrypted: {error}"));
            if matches!(error, control_plane::Error::MissingFile(_)) && node.manifest.is_some() {
                let file = &ConfigFile::default();
                comparison.drift =
                    drift::detect(Facts { node, file, cluster: None, objects: Some(objects) });
            }
            return comparison;
        }
    };
    comparison.omits_secrets = file.config.entry(SECRETS).is_none();

    let observed = async {
        let mut kubernetes =
            Kubernetes::try_new(location.kubeconfig.as_deref(), node.apiserver_address())?;
        Ok::<_, control_plane::Error>(ClusterFacts::observe(&mut kubernetes, node, &file).await?)
    };
    let cluster = observed
        .await
        .map_err(|error| {
            comparison.not_tested.push(format!("the state of the kube-apiservers: {error}"))
        })
        .ok();
    comparison.drift = drift::detect(Facts {
        node,
        file: &file,
        cluster: cluster.as_ref(),
        objects: Some(objects),
    });

    let expected = async {
        let key_id = daemon::current_key_id(&node.socket).await?;
        let unknown = cluster.as_ref().map_or(&[][..], |cluster| &cluster.unknown_resources);
        Ok::<_, control_plane::Error>(Expected::new(&file, key_id, &node.socket, &[], unknown)?)
    };
    match expected.await {
        Ok(expected) => {
            let stale = objects.count(|stored| expected.is_stale(stored));
            let mut compared = Vec::new();
            for (name, storage) in expected.covered {
                match storage {
                    Storage::Unverifiable => comparison.not_tested.push(format!(
                        "whether {name} have the current key: they use KMS v1 or another plugin"
                    )),
                    _ => compared.push(name),
                }
            }
            comparison.stale = Some((compared, stale));
        }
        Err(error) => {
            comparison.not_tested.push(format!("whether objects need to be re-encrypted: {error}"))
        }
    }
    comparison
}
