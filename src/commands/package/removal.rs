//! Prevents the .deb or .rpm package from being removed while a kube-apiserver on this control
//! plane node depends on the daemon.

use std::path::{Path, PathBuf};

use crate::commands::control_plane::drift::{self, Drift, Facts};
use crate::commands::control_plane::etcd_options::EtcdOptions;
use crate::commands::control_plane::inventory::Inventory;
use crate::commands::control_plane::manifest::Manifest;
use crate::commands::control_plane::node::{ConfigFile, LocalNode, is_daemon};
use crate::commands::control_plane::process::Process;
use crate::commands::control_plane::progress::Progress;
use crate::commands::control_plane::{self, daemon_client, k3s, paths, scan};
use crate::file::read_input_text;

/// The files and directories from which k3s and RKE2 read kube-apiserver flags.
const RANCHER_CONFIGURATIONS: [&str; 5] = [
    "/etc/rancher/k3s/config.yaml",
    "/etc/rancher/k3s/config.yaml.d",
    "/etc/rancher/rke2/config.yaml",
    "/etc/rancher/rke2/config.yaml.d",
    "/etc/systemd/system/k3s.service",
];

/// The EncryptionConfigurations that k3s and RKE2 use by default.
const RANCHER_ENCRYPTION_CONFIGS: [&str; 2] = [
    "/var/lib/rancher/k3s/server/cred/encryption-config.json",
    "/var/lib/rancher/rke2/server/cred/encryption-config.json",
];

const ADVICE: &str = "To stop encrypting, first run `vault-kms-proxy disable`, which previews the \
    changes. Applying them stores all Secrets of the cluster unencrypted. To remove this node from \
    the cluster instead, run `kubeadm reset`";

/// Why the package cannot be removed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RemovalRefusal {
    /// An EncryptionConfiguration in use refers to the daemon's socket.
    #[error(
        "kube-apiserver needs this package, because {0} refers to the daemon's socket. {ADVICE}"
    )]
    EncryptionConfigInUse(PathBuf),
    /// The Kubernetes cluster is encrypted through the daemon, but this kube-apiserver is not using
    /// the daemon, for example because it lost its encryption flags. The [`Drift`] describes the
    /// mismatch, if one was identified.
    #[error(
        "kube-apiserver needs this package, because the cluster is encrypted with it. {}{ADVICE}",
        .0.as_ref().map(|drift| format!("{drift} ")).unwrap_or_default()
    )]
    ClusterEncrypted(Option<Drift>),
    /// Another plugin responds on the daemon's socket. That does not make the removal safe, because
    /// the plugin may have taken the socket from a daemon whose ciphertexts it cannot read.
    #[error(
        "kube-apiserver may need this package, although another KMS plugin responds on {0}, instead \
         of the daemon. See docs/get-started/migrate-from-another-plugin.md. Follow its section \
         \"Roll back the replacement\" only if you have never begun \"Finish the migration\", and no \
         node runs the daemon. Otherwise, keep the package, and stop the other plugin as \"Switch \
         one node at a time\" describes"
    )]
    OtherPlugin(PathBuf),
    /// The node or etcd could not be inspected.
    #[error(
        "cannot determine whether kube-apiserver needs this package: {0}. To remove this node from \
         the cluster, run `kubeadm reset` first"
    )]
    Unknown(#[from] control_plane::Error),
}

/// Checks that no EncryptionConfiguration and no object in etcd depends on the daemon at `socket`.
pub(crate) async fn ensure_daemon_unused(socket: &Path) -> Result<(), RemovalRefusal> {
    let result = ensure_socket_unused(socket).await;
    if result.is_err() && daemon_client::other_plugin_responds(socket).await {
        return Err(RemovalRefusal::OtherPlugin(socket.to_owned()));
    }
    result
}

/// Like [`ensure_daemon_unused`], but assumes that `socket` belongs to the daemon.
async fn ensure_socket_unused(socket: &Path) -> Result<(), RemovalRefusal> {
    for path in encryption_configs_in_use(socket)? {
        let file = ConfigFile::read(&path)?
            .ok_or_else(|| control_plane::Error::MissingFile(path.clone()))?;
        // A pod may mount the socket's directory at another path, so also match any socket in a
        // directory named `vault-kms-proxy`.
        let uses_daemon = file.config.providers().any(|provider| {
            is_daemon(provider, socket)
                || provider.socket().is_some_and(|path| path.contains("/vault-kms-proxy/"))
        });
        if uses_daemon {
            return Err(RemovalRefusal::EncryptionConfigInUse(path));
        }
    }

    // No EncryptionConfiguration in use refers to the daemon, but the cluster may still be
    // encrypted if kube-apiserver's flags or its EncryptionConfiguration were lost. To detect that,
    // also check whether this node's EncryptionConfiguration on disk, or any object in etcd, needs
    // the daemon.
    let node = LocalNode::inspect(None, socket)?;
    // Without a kube-apiserver manifest or process, this is not a control plane node.
    if node.manifest.is_none() && node.process.is_none() {
        return Ok(());
    }
    let file = node.read_file()?.unwrap_or_default();
    let refusal = |objects| {
        let drift = drift::detect(Facts { node: &node, file: &file, cluster: None, objects });
        RemovalRefusal::ClusterEncrypted(drift.into_iter().next())
    };
    if file.encrypts_with_daemon(socket) {
        return Err(refusal(None));
    }

    let mut etcd = EtcdOptions::default().client(&node)?;
    let empty_inventory = Inventory::new(etcd.prefix(), file.config.prefixes());
    let (objects, _) = scan::scan(&mut etcd, &empty_inventory, &Progress::silent())
        .await
        .map_err(control_plane::Error::from)?;
    if objects.count(|stored| drift::needs_daemon(stored, &file.config, socket)).objects > 0 {
        return Err(refusal(Some(&objects)));
    }
    Ok(())
}

/// Returns the EncryptionConfigurations that kube-apiserver uses now, or would use after a restart.
fn encryption_configs_in_use(socket: &Path) -> Result<Vec<PathBuf>, control_plane::Error> {
    let mut files = Vec::new();
    for path in [paths::MANIFEST, paths::RKE2_MANIFEST] {
        let Some(manifest) = Manifest::read(path)? else { continue };
        let invalid = |source| control_plane::Error::InvalidManifest { path: path.into(), source };
        files.extend(manifest.file().map_err(invalid)?);
    }

    for path in RANCHER_CONFIGURATIONS.map(PathBuf::from) {
        let entries = control_plane::list_directory(&path)?.into_iter();
        for path in entries.chain([path.clone()]).filter(|path| path.is_file()) {
            let text = read_input_text(&path).map_err(control_plane::Error::at(&path))?;
            files.extend(k3s::encryption_config_paths(&text));
        }
    }

    files.extend(
        RANCHER_ENCRYPTION_CONFIGS.map(PathBuf::from).into_iter().filter(|file| file.exists()),
    );
    files.extend(Process::find_apiservers(socket).iter().filter_map(Process::file));
    Ok(files)
}
