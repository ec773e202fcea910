//! Whether the package may be removed: not while a kube-apiserver on this node needs the daemon.

use std::fs;
use std::path::{Path, PathBuf};

use crate::control_plane::drift::{self, Drift, Facts};
use crate::control_plane::etcd_options::EtcdOptions;
use crate::control_plane::inventory::Inventory;
use crate::control_plane::manifest::Manifest;
use crate::control_plane::node::{ConfigFile, Node, is_daemon};
use crate::control_plane::process::Process;
use crate::control_plane::{self, k3s, paths, scan};

/// The files and directories in which k3s and RKE2 get flags for kube-apiserver.
const RANCHER_CONFIGURATIONS: [&str; 5] = [
    "/etc/rancher/k3s/config.yaml",
    "/etc/rancher/k3s/config.yaml.d",
    "/etc/rancher/rke2/config.yaml",
    "/etc/rancher/rke2/config.yaml.d",
    "/etc/systemd/system/k3s.service",
];

/// The EncryptionConfigurations that they use without a flag.
const RANCHER_FILES: [&str; 2] = [
    "/var/lib/rancher/k3s/server/cred/encryption-config.json",
    "/var/lib/rancher/rke2/server/cred/encryption-config.json",
];

const WAYS_OUT: &str = "To stop encrypting, run `vault-kms-proxy disable --apply` on every control \
                        plane node. To remove this node from the cluster, run `kubeadm reset`";

/// Why the package must stay.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("kube-apiserver needs this package, because {0} names the daemon's socket. {WAYS_OUT}")]
    FileInUse(PathBuf),
    /// kube-apiserver does not use the daemon, but should.
    #[error(
        "kube-apiserver needs this package, because the cluster is encrypted with it. {}{WAYS_OUT}",
        .0.as_ref().map(|drift| format!("{drift} ")).unwrap_or_default()
    )]
    NotInUse(Option<Drift>),
    #[error(
        "cannot determine whether kube-apiserver needs this package: {0}. To remove this node from \
         the cluster, run `kubeadm reset` first"
    )]
    Unknown(#[from] control_plane::Error),
}

/// Checks that neither an EncryptionConfiguration nor an object in etcd needs the daemon behind `socket`.
pub(crate) async fn check(socket: &Path) -> Result<(), Refusal> {
    for path in files_in_use(socket)? {
        let file = ConfigFile::read(&path)?
            .ok_or_else(|| control_plane::Error::MissingFile(path.clone()))?;
        // A pod may see the socket's directory at another path.
        let is_ours = file.config.providers().any(|provider| {
            is_daemon(provider, socket)
                || provider.socket().is_some_and(|path| path.contains("/vault-kms-proxy/"))
        });
        if is_ours {
            return Err(Refusal::FileInUse(path));
        }
    }

    // No file in use names the daemon, but the flags or the file may have been lost.
    let node = Node::inspect(None, socket)?;
    if node.manifest.is_none() && node.process.is_none() {
        return Ok(());
    }
    let file = node.read_file()?.unwrap_or_default();
    let lost = |objects| {
        let drift = drift::detect(Facts { node: &node, file: &file, cluster: None, objects });
        Refusal::NotInUse(drift.into_iter().next())
    };
    if file.encrypts_with_daemon(socket) {
        return Err(lost(None));
    }
    let mut etcd = EtcdOptions::default().client(&node)?;
    let empty = Inventory::new(false, file.config.prefixes());
    let (objects, _) = scan::scan(&mut etcd, &empty).await.map_err(control_plane::Error::from)?;
    if objects.count(|stored| drift::needs_daemon(stored, &file.config, socket)).objects > 0 {
        return Err(lost(Some(&objects)));
    }
    Ok(())
}

/// The EncryptionConfigurations that kube-apiserver uses, or would use after a restart.
fn files_in_use(socket: &Path) -> Result<Vec<PathBuf>, control_plane::Error> {
    let mut files = Vec::new();
    for path in [paths::MANIFEST, paths::RKE2_MANIFEST] {
        let Some(manifest) = Manifest::read(path)? else { continue };
        let invalid = |source| control_plane::Error::InvalidManifest { path: path.into(), source };
        files.extend(manifest.file().map_err(invalid)?);
    }
    for path in RANCHER_CONFIGURATIONS.map(PathBuf::from) {
        let inside = fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in inside.chain([path.clone()]).filter(|path| path.is_file()) {
            let text = fs::read_to_string(&path).map_err(control_plane::Error::at(&path))?;
            files.extend(k3s::named_files(&text));
        }
    }
    files.extend(RANCHER_FILES.map(PathBuf::from).into_iter().filter(|file| file.exists()));
    files.extend(Process::find_apiservers(socket).iter().filter_map(Process::file));
    Ok(files)
}
