//! Inspects a Kubernetes control plane: the node that the command runs on, the kube-apiservers, and
//! the objects in etcd. Commands such as `enable`, `scan` and `reencrypt` build on this module.
//!
//! This module gathers facts and provides the API clients. The commands decide what to change.
//! `docs/development/operator-commands.md` lists the source of each fact.

use std::path::{Path, PathBuf};
use std::{fs, io};

use self::daemon_client::DaemonError;
use self::discovery::Api;
use self::expected::ExpectationError;
use self::kubeconfig::KubeconfigError;
use self::kubernetes::{ApiError, Kubernetes};
use self::manifest::ManifestError;
use self::node::LocalNode;
use crate::commands::encryption_config::ParseError;
use crate::commands::etcd::{Etcd, EtcdError};
use crate::file;

pub(crate) mod apiservers;
pub(crate) mod cleanup_record;
pub(crate) mod command_line;
pub(crate) mod daemon_client;
pub(crate) mod dek_verification;
pub(crate) mod discovery;
pub(crate) mod drift;
pub(crate) mod etcd_options;
pub(crate) mod expected;
pub(crate) mod installer_detection;
pub(crate) mod inventory;
pub(crate) mod k3s;
pub(crate) mod key_record;
pub(crate) mod kubeconfig;
pub(crate) mod kubernetes;
pub(crate) mod listeners;
pub(crate) mod lock_status;
pub(crate) mod manifest;
pub(crate) mod node;
pub(crate) mod paths;
pub(crate) mod process;
pub(crate) mod progress;
pub(crate) mod readability;
pub(crate) mod resource;
pub(crate) mod scan;
pub(crate) mod webhooks;

/// The oldest supported minor version of Kubernetes (1.34). Earlier kube-apiservers do not report
/// the hash of the EncryptionConfiguration that they have loaded.
pub(crate) const MIN_MINOR_VERSION: u32 = 34;

/// Where to find the control plane's files and etcd, as given on the command line. Any field that
/// is not set is detected from this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Location {
    /// The EncryptionConfiguration of this node's kube-apiserver.
    pub(crate) file: Option<PathBuf>,
    pub(crate) kubeconfig: Option<PathBuf>,
    pub(crate) etcd: etcd_options::EtcdOptions,
}

/// The clients for kube-apiserver and etcd.
#[derive(Debug)]
pub(crate) struct Clients {
    pub(crate) kubernetes: Kubernetes,
    pub(crate) etcd: Etcd,
}

/// An error that occurred while inspecting the control plane.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error(
        "{0} does not exist. Use --file to pass the file that kube-apiserver's \
         --encryption-provider-config flag points to, or copy it from another control plane node"
    )]
    MissingFile(PathBuf),
    #[error(
        "cannot tell which EncryptionConfiguration kube-apiserver uses, because its flags cannot \
         be read. Pass the file with --file"
    )]
    UnknownFile,
    #[error("{path}: {source}")]
    InvalidFile { path: PathBuf, source: ParseError },
    #[error("{path}: {source}")]
    InvalidManifest { path: PathBuf, source: ManifestError },
    #[error(
        "kube-apiserver's --etcd-servers flag contains an address that is neither a URL nor a \
         socket. Pass the etcd members with --endpoints"
    )]
    UnsupportedEtcdServers,
    #[error(transparent)]
    Expectation(#[from] ExpectationError),
    #[error(transparent)]
    Kubeconfig(#[from] KubeconfigError),
    #[error("a request to kube-apiserver failed: {0}")]
    Api(#[from] ApiError),
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    #[error(transparent)]
    Daemon(#[from] DaemonError),
}

/// Reads a text file. Returns `None` only if the file does not exist.
pub(crate) fn read_optional(path: impl AsRef<Path>) -> Result<Option<String>, Error> {
    none_if_missing(file::read_input_text(path.as_ref()), path)
}

/// Like [`read_optional`], but does not decode the file.
fn read_optional_bytes(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    none_if_missing(file::read_input(path), path)
}

fn none_if_missing<T>(result: io::Result<T>, path: impl AsRef<Path>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(Error::at(path)),
    }
}

/// Returns the sorted paths in a directory, or none if there is no directory at `path`.
pub(crate) fn list_directory(path: impl AsRef<Path>) -> Result<Vec<PathBuf>, Error> {
    use io::ErrorKind::{NotADirectory, NotFound};
    let entries = match fs::read_dir(&path) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => return Ok(Vec::new()),
        result => result.map_err(Error::at(&path))?,
    };
    let listing: io::Result<Vec<_>> = entries.map(|entry| Ok(entry?.path())).collect();
    let mut paths = listing.map_err(Error::at(path))?;
    paths.sort();
    Ok(paths)
}

// === impl Clients ===

impl Clients {
    /// Loads the kubeconfig and the etcd certificates. No connection is opened yet.
    pub(crate) fn try_new(location: &Location, node: &LocalNode) -> Result<Self, Error> {
        let kubeconfig = location.kubeconfig.as_deref();
        let kubernetes = Kubernetes::try_new(kubeconfig, node.apiserver_address())?;
        Ok(Self { kubernetes, etcd: location.etcd.client(node)? })
    }

    /// Whether the scanned etcd cluster stores the resource. This is tested by listing the resource
    /// through kube-apiserver. The `resourceVersion` of the response is the revision of the etcd
    /// cluster that served it. If that is the scanned etcd cluster, the value lies between the
    /// revisions that etcd reports before and after the request.
    pub(crate) async fn is_stored_here(&self, api: &Api) -> Result<bool, Error> {
        let mut etcd = self.etcd.clone();
        let before = etcd.header().await?.revision;
        let listed = self.kubernetes.try_each(async |client| api.revision(client).await).await?;
        Ok((before..=etcd.header().await?.revision).contains(&listed))
    }
}

// === impl Error ===

impl Error {
    /// Returns a function that adds `path` to an I/O error.
    pub(crate) fn at(path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { path: path.as_ref().to_owned(), source }
    }
}

/// Implements `From<$source>` for `$error`, a type that wraps [`Error`], so that `?` can convert
/// through both layers.
macro_rules! convert_errors {
    ($error:ty: $($source:ty),+) => {$(
        impl From<$source> for $error {
            fn from(source: $source) -> Self {
                $crate::commands::control_plane::Error::from(source).into()
            }
        }
    )+};
}

pub(crate) use convert_errors;
