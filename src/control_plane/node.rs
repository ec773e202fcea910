//! Inspects the control plane node that a command runs on, to find its kube-apiserver and its
//! EncryptionConfiguration.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::kubeconfig::Kubeconfig;
use super::manifest::Manifest;
use super::process::Process;
use super::{Error, Location, k3s, paths, read_optional};
use crate::clock::{UnixSeconds, node_time};
use crate::encryption_config::{EncryptionConfig, Provider};
use crate::file::is_same_file;

/// How long a changed EncryptionConfiguration may take to be copied to all nodes and loaded.
/// kube-apiserver polls the file once a minute.
const PROPAGATION_TIME: Duration = Duration::from_secs(120);

/// The kube-apiserver setup of this node.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    /// The daemon's socket.
    pub(crate) socket: PathBuf,
    /// The path of the EncryptionConfiguration, which may not exist.
    pub(crate) file: PathBuf,
    /// The kube-apiserver manifest. `None` if kubeadm does not manage kube-apiserver on this node.
    pub(crate) manifest: Option<Manifest>,
    /// The running kube-apiserver that uses [`Self::file`]. Falls back to the only running
    /// kube-apiserver, if there is exactly one.
    pub(crate) process: Option<Process>,
}

/// The content of an EncryptionConfiguration. This type does not implement `Debug`, because the
/// file may contain static keys, such as those of an `aescbc` provider.
#[derive(Clone, Default)]
pub(crate) struct ConfigFile {
    pub(crate) text: String,
    pub(crate) config: EncryptionConfig,
    /// Whether the file changed so recently that the kube-apiservers may not have loaded it yet.
    pub(crate) recently_modified: bool,
}

/// Whether `provider` is a KMS provider that points to the daemon's `socket`.
pub(crate) fn is_daemon(provider: &Provider, socket: &Path) -> bool {
    provider.socket().is_some_and(|path| is_same_file(Path::new(path), socket))
}

// === impl Node ===

impl Node {
    /// Finds kube-apiserver and its EncryptionConfiguration. In order of precedence, the file's
    /// path comes from `file_override`, kube-apiserver's flags, or the default.
    pub(crate) fn inspect(file_override: Option<&Path>, socket: &Path) -> Result<Self, Error> {
        let manifest = Manifest::read(paths::MANIFEST)?;
        let processes = Process::find_apiservers(socket);
        let only_process = processes.first().filter(|_| processes.len() == 1);

        let configured_file = match (file_override, &manifest) {
            (Some(path), _) => Some(path.to_owned()),
            (None, Some(manifest)) => manifest.file().map_err(|source| Error::InvalidManifest {
                path: paths::MANIFEST.into(),
                source,
            })?,
            (None, None) if processes.is_empty() => k3s::encryption_config()?,
            (None, None) => only_process.and_then(Process::file_on_host),
        };
        let file = configured_file.unwrap_or_else(|| paths::ENCRYPTION_CONFIG.into());
        let process = processes.iter().find(|process| process.uses_file(&file)).or(only_process);
        Ok(Self { socket: socket.to_owned(), process: process.cloned(), file, manifest })
    }

    /// Creates a `Node` without inspecting anything, for commands that can work without
    /// kube-apiserver.
    pub(crate) fn without_inspection(file_override: Option<&Path>, socket: &Path) -> Self {
        let file = file_override.unwrap_or(Path::new(paths::ENCRYPTION_CONFIG)).to_owned();
        Self { socket: socket.to_owned(), file, manifest: None, process: None }
    }

    /// Whether this node has a kube-apiserver. It has none before `kubeadm join`, or after `kubeadm
    /// reset`.
    pub(crate) fn has_apiserver(&self, location: &Location) -> bool {
        self.manifest.is_some()
            || self.process.is_some()
            || Kubeconfig::exists(location.kubeconfig.as_deref())
    }

    /// The IP address and port of this node's kube-apiserver. `None` if its flags do not specify an
    /// address.
    pub(crate) fn apiserver_address(&self) -> Option<SocketAddr> {
        let in_manifest = self.manifest.as_ref().and_then(|pod| pod.split_command_line().address());
        in_manifest.or_else(|| self.process.as_ref()?.command_line.address())
    }

    /// The value of a kube-apiserver flag.
    pub(crate) fn apiserver_flag(&self, name: &str) -> Option<String> {
        match &self.manifest {
            Some(manifest) => manifest.split_command_line().flag(name).map(str::to_owned),
            None => self.process.as_ref()?.command_line.flag(name).map(str::to_owned),
        }
    }

    /// The file that a kube-apiserver flag points to, as a path that this command can open.
    pub(crate) fn apiserver_file(&self, flag: &str) -> Option<PathBuf> {
        Some(self.apiserver_path(self.apiserver_flag(flag)?.into()))
    }

    /// Translates a path in kube-apiserver's flags to one that this command can open.
    pub(crate) fn apiserver_path(&self, path: PathBuf) -> PathBuf {
        match (&self.manifest, &self.process) {
            (Some(manifest), _) => manifest.host_path(&path).unwrap_or(path),
            (None, Some(process)) => process.resolve(&path),
            (None, None) => path,
        }
    }

    /// Reads the EncryptionConfiguration. `None` if it does not exist.
    pub(crate) fn read_file(&self) -> Result<Option<ConfigFile>, Error> {
        ConfigFile::read(&self.file)
    }

    /// Reads the EncryptionConfiguration, which must exist.
    pub(crate) fn require_file(&self) -> Result<ConfigFile, Error> {
        self.read_file()?.ok_or_else(|| Error::MissingFile(self.file.clone()))
    }
}

// === impl ConfigFile ===

impl ConfigFile {
    /// Reads and parses the file at `path`. Returns `None` if it does not exist.
    pub(crate) fn read(path: &Path) -> Result<Option<Self>, Error> {
        let Some(text) = read_optional(path)? else { return Ok(None) };
        let config = EncryptionConfig::parse(&text)
            .map_err(|source| Error::InvalidFile { path: path.to_owned(), source })?;
        let modified = UnixSeconds(fs::metadata(path).map_err(Error::at(path))?.mtime());
        Ok(Some(Self {
            text,
            config,
            recently_modified: node_time() < modified.plus(PROPAGATION_TIME),
        }))
    }

    /// Whether any provider calls the daemon that listens on `socket`.
    pub(crate) fn references_daemon(&self, socket: &Path) -> bool {
        self.config.providers().any(|provider| is_daemon(provider, socket))
    }

    /// Whether the daemon that listens on `socket` is the first provider for any resource, and
    /// therefore encrypts it.
    pub(crate) fn encrypts_with_daemon(&self, socket: &Path) -> bool {
        self.config.entries.iter().any(|entry| is_daemon(entry.write_provider(), socket))
    }
}
