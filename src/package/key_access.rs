//! Grants the daemon's group read access to the private key of the daemon's client certificate, and
//! revokes that access when it is no longer needed.
//!
//! Revocation matters because, on kubeadm clusters, the daemon normally uses kube-apiserver's etcd
//! client certificate, whose private key also gives full access to etcd. Renewing the certificate
//! does not end the group's access, because kubeadm preserves the key file's group and mode.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use crate::config::KUBEADM_KEY;
use crate::file::{self, Access, User};

/// The directory that holds the [`Grants`] file. It is separate from `stateDir`, so that the
/// daemon's user cannot modify the grants.
const GRANTS_DIRECTORY: &str = "/var/lib/vault-kms-proxy-package";
const GRANTS_FILE: &str = "shared-keys.json";

const GROUP_READ: u32 = 0o040;
const OWNER_BITS: u32 = 0o700;

/// The paths of the private keys that each daemon configuration file needs. All daemons on a node
/// share one group, so a key stays readable as long as any of them needs it.
type Grants = BTreeMap<PathBuf, BTreeSet<PathBuf>>;

/// A failure to change or record the access to a private key.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {}: {source}", path.display())]
pub(crate) struct Error {
    action: &'static str,
    path: PathBuf,
    source: io::Error,
}

/// Returns a function that wraps an I/O error with the action and path that failed.
fn context(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error { action, path: path.to_owned(), source }
}

/// Checks that only root can modify the configuration file. Otherwise, another user could gain
/// access to any file by configuring that file as the private key.
///
/// # Errors
/// Returns an error if a user other than root can modify or replace the file.
pub(crate) fn ensure_config_is_protected(config: &Path) -> Result<(), Error> {
    let check = || {
        if file::is_protected(&file::resolve_trusted(config)?)? {
            return Ok(());
        }
        Err(io::Error::other(
            "another user can change it. Set its owner to root and its mode to 0640",
        ))
    };
    check().map_err(context("grant access to the keys listed in", config))
}

/// Grants the daemon's group read access to `key`, unless the daemon can already read it.
///
/// # Errors
/// Returns an error if the key is missing, if another user could redirect its path, or if another
/// group has read access to it and would lose that access.
pub(crate) fn grant(key: &Path, daemon: &User) -> Result<(), Error> {
    if key.exists() && daemon.why_unreadable(key).is_none() {
        return Ok(());
    }
    let grant = || {
        let key = file::resolve_trusted(key)?;
        let metadata = key.metadata()?;
        let has_other_group = ![Some(0), daemon.gid()].contains(&Some(metadata.gid()));
        if has_other_group && metadata.mode() & GROUP_READ != 0 {
            return Err(io::Error::other("another group has read access and would lose it"));
        }
        chown(&key, None, daemon.gid())?;
        fs::set_permissions(&key, Permissions::from_mode(metadata.mode() & OWNER_BITS | GROUP_READ))
    };
    grant().map_err(context("grant the daemon access to", key))
}

/// Records that `config` needs exactly `keys`, and revokes access to any key that no configuration
/// needs anymore. Returns the paths of those keys.
///
/// # Errors
/// Returns an error if the grants file or a key cannot be updated. The next call tries again.
pub(crate) fn revoke_unneeded(
    config: &Path,
    keys: BTreeSet<PathBuf>,
    daemon: &User,
) -> Result<Vec<PathBuf>, Error> {
    update_grants(daemon, |grants| {
        grants.retain(|config, _| config.exists());
        grants.insert(config.to_owned(), keys);
    })
}

/// Revokes access to all private keys, and returns their paths.
///
/// # Errors
/// Returns an error if the grants file or a key cannot be updated.
pub(crate) fn revoke_all(daemon: &User) -> Result<Vec<PathBuf>, Error> {
    update_grants(daemon, Grants::clear)
}

/// Applies `change` to the recorded grants under a lock, then revokes access to the keys that are
/// no longer needed, and returns their paths.
fn update_grants(daemon: &User, change: impl FnOnce(&mut Grants)) -> Result<Vec<PathBuf>, Error> {
    let directory = Path::new(GRANTS_DIRECTORY);
    let grants_file = directory.join(GRANTS_FILE);
    let _lock = lock_directory(directory).map_err(context("lock", directory))?;
    let mut grants = read_grants(&grants_file).map_err(context("read", &grants_file))?;

    let mut candidates: BTreeSet<PathBuf> = grants.values().flatten().cloned().collect();
    // Earlier releases granted access to `KUBEADM_KEY` (`apiserver-etcd-client.key`) without
    // recording the grant, so always consider that key for revocation.
    candidates.insert(KUBEADM_KEY.into());
    change(&mut grants);

    let mut revoked = Vec::new();
    for key in candidates {
        let is_needed = grants.values().flatten().any(|needed| file::is_same_file(needed, &key));
        if !is_needed && revoke(&key, daemon).map_err(context("revoke access to", &key))? {
            revoked.push(key);
        }
    }
    write_grants(&grants_file, &grants).map_err(context("write", &grants_file))?;
    Ok(revoked)
}

/// If `key` belongs to the daemon's group, resets it to root's group and removes group access.
/// Returns whether anything changed.
fn revoke(key: &Path, daemon: &User) -> io::Result<bool> {
    if !key.metadata().is_ok_and(|metadata| Some(metadata.gid()) == daemon.gid()) {
        return Ok(false);
    }
    let key = file::resolve_trusted(key)?;
    fs::set_permissions(&key, Permissions::from_mode(key.metadata()?.mode() & OWNER_BITS))?;
    chown(&key, None, Some(0))?;
    Ok(true)
}

/// Creates `directory` if necessary, and locks it until the returned file is dropped.
fn lock_directory(directory: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let lock = File::open(directory)?;
    lock.lock()?;
    Ok(lock)
}

fn read_grants(grants_file: &Path) -> io::Result<Grants> {
    match fs::read(grants_file) {
        Ok(json) => Ok(serde_json::from_slice(&json)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Grants::new()),
        Err(error) => Err(error),
    }
}

fn write_grants(grants_file: &Path, grants: &Grants) -> io::Result<()> {
    file::replace(grants_file, &serde_json::to_vec_pretty(grants)?, Access::PRIVATE)
}
