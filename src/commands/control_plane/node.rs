//! Inspects the control plane node that a command runs on, to find its kube-apiserver and its
//! EncryptionConfiguration.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::command_line::{CommandLine, ENCRYPTION_CONFIG_FLAG};
use super::kubeconfig::Kubeconfig;
use super::manifest::{Manifest, ManifestError};
use super::process::Process;
use super::{Error, Location, k3s, paths, read_optional_bytes};
use crate::clock::{UnixSeconds, node_time};
use crate::commands::encryption_config::{EncryptionConfig, Provider};
use crate::file::is_same_file;

/// How long a changed EncryptionConfiguration may take to be copied to all nodes and loaded.
/// kube-apiserver polls the file once a minute.
const PROPAGATION_TIME: Duration = Duration::from_secs(120);

/// The kube-apiserver setup of this node.
#[derive(Clone, Debug)]
pub(crate) struct LocalNode {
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
    /// The exact bytes, which kube-apiserver hashes. They may be UTF-16.
    pub(crate) text: Vec<u8>,
    pub(crate) config: EncryptionConfig,
    /// Whether the file changed so recently that the kube-apiservers may not have loaded it yet.
    pub(crate) recently_modified: bool,
}

/// Whether `provider` is a KMS provider that points to the daemon's `socket`.
pub(crate) fn is_daemon(provider: &Provider, socket: &Path) -> bool {
    provider.socket().is_some_and(|path| is_same_file(Path::new(&*path), socket))
}

/// kube-apiserver's flags. They come from the manifest, unless variables or a wrapper may
/// have changed them and the process is running.
fn command_line(manifest: Option<&Manifest>, process: Option<&Process>) -> CommandLine {
    let is_exact = |manifest: &Manifest| {
        manifest.command_line().runs_apiserver_directly()
            && manifest.check_flags_are_known().is_ok()
    };
    match (manifest, process) {
        (Some(manifest), _) if process.is_none() || is_exact(manifest) => {
            manifest.split_command_line()
        }
        _ => process.map(|process| process.command_line.clone()).unwrap_or_default(),
    }
}

fn invalid_manifest(source: ManifestError) -> Error {
    Error::InvalidManifest { path: paths::MANIFEST.into(), source }
}

// === impl LocalNode ===

impl LocalNode {
    /// Finds kube-apiserver and its EncryptionConfiguration. In order of precedence, the file's
    /// path comes from `file_override`, kube-apiserver's flags, or the default.
    pub(crate) fn inspect(file_override: Option<&Path>, socket: &Path) -> Result<Self, Error> {
        let node = Self::with_manifest(Manifest::read(paths::MANIFEST)?, file_override, socket)?;
        if let (Some(manifest), None) = (&node.manifest, &node.process) {
            manifest.check_flags_are_known().map_err(invalid_manifest)?;
        }
        Ok(node)
    }

    /// Like [`Self::inspect`], but uses whichever flags can be read, so the result may be wrong.
    /// This suits only the rescue, which checks the file and the etcd prefix against kube-apiserver.
    pub(crate) fn best_effort(file_override: Option<&Path>, socket: &Path) -> Self {
        let manifest = Manifest::read(paths::MANIFEST).ok().flatten();
        Self::with_manifest(manifest, file_override, socket)
            .unwrap_or_else(|_| Self::without_inspection(file_override, socket))
    }

    fn with_manifest(
        manifest: Option<Manifest>,
        file_override: Option<&Path>,
        socket: &Path,
    ) -> Result<Self, Error> {
        let processes = Process::find_apiservers(socket);
        let only_process = processes.first().filter(|_| processes.len() == 1);

        let configured_file = match (file_override, &manifest) {
            (Some(path), _) => Some(path.to_owned()),
            (None, Some(manifest)) => {
                let flags = command_line(Some(manifest), only_process);
                manifest.file_for(&flags).map_err(invalid_manifest)?
            }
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

    /// Whether [`Self::file`] comes from kube-apiserver's flags or from k3s, and is not just the
    /// default. The flags may be unavailable during a restart.
    pub(crate) fn has_known_file(&self) -> Result<bool, Error> {
        Ok(self.manifest.is_some() || self.process.is_some() || k3s::encryption_config()?.is_some())
    }

    /// Returns `false` only if kube-apiserver is known to have no provider for the daemon.
    pub(crate) fn may_use_daemon(&self) -> Result<bool, Error> {
        let has_flag = self.apiserver_flag(ENCRYPTION_CONFIG_FLAG).is_some();
        // A relative path, or one in a container, does not lead to `self.file`.
        let is_found = self.manifest.is_some()
            || self.process.as_ref().is_some_and(|process| process.uses_file(&self.file));
        if (has_flag && !is_found) || !self.has_known_file()? {
            return Ok(true);
        }
        Ok(self.read_file()?.map_or(has_flag, |file| file.references_daemon(&self.socket)))
    }

    /// The IP address and port of this node's kube-apiserver. `None` if its flags do not specify an
    /// address.
    pub(crate) fn apiserver_address(&self) -> Option<SocketAddr> {
        self.apiserver_flags().address().or_else(|| self.process.as_ref()?.command_line.address())
    }

    /// kube-apiserver's flags. Empty if there is neither a manifest nor a process.
    pub(crate) fn apiserver_flags(&self) -> CommandLine {
        command_line(self.manifest.as_ref(), self.process.as_ref())
    }

    /// The value of a kube-apiserver flag.
    pub(crate) fn apiserver_flag(&self, name: &str) -> Option<String> {
        self.apiserver_flags().flag(name).map(str::to_owned)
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
        let Some(text) = read_optional_bytes(path)? else { return Ok(None) };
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
