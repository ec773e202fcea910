//! Lets the daemon's group read the private key of its client certificate, for as long as it needs the key.
//!
//! With kubeadm, that key also gives full access to etcd. kubeadm keeps the group and the mode of the file when it
//! renews the certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use crate::config::KUBEADM_KEY;
use crate::file::{self, Access, User};

/// The directory of the [`Grants`]. It is separate from `stateDir`, which the daemon's user owns.
const DIRECTORY: &str = "/var/lib/vault-kms-proxy-package";
const FILE: &str = "shared-keys.json";

const GROUP_READ: u32 = 0o040;
const OWNER_BITS: u32 = 0o700;

/// The keys that each configuration file needs. Several daemons on one node share a group, so a key stays readable
/// while any of them needs it.
type Grants = BTreeMap<PathBuf, BTreeSet<PathBuf>>;

/// A file whose access could not be changed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {}: {source}", path.display())]
pub(crate) struct Error {
    action: &'static str,
    path: PathBuf,
    source: io::Error,
}

fn error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error { action, path: path.to_owned(), source }
}

/// Checks that only root can change the configuration file. Otherwise, another user could name any file as the key.
///
/// # Errors
/// When another user can change or replace the file.
pub(crate) fn check_configuration(config: &Path) -> Result<(), Error> {
    let check = || {
        if file::is_protected(&file::resolve_trusted(config)?)? {
            return Ok(());
        }
        Err(io::Error::other("another user can change it. Make root its owner, with mode 0640"))
    };
    check().map_err(error("share the keys named in", config))
}

/// Lets the daemon's group read `key`, unless the daemon can read it already.
///
/// # Errors
/// When the key is missing, another user could redirect its path, or another group reads it.
pub(crate) fn grant(key: &Path, daemon: &User) -> Result<(), Error> {
    if key.exists() && daemon.why_unreadable(key).is_none() {
        return Ok(());
    }
    let grant = || {
        let key = file::resolve_trusted(key)?;
        let metadata = key.metadata()?;
        let has_other_group = ![Some(0), daemon.gid()].contains(&Some(metadata.gid()));
        if has_other_group && metadata.mode() & GROUP_READ != 0 {
            return Err(io::Error::other("another group reads it, and would lose its access"));
        }
        chown(&key, None, daemon.gid())?;
        fs::set_permissions(&key, Permissions::from_mode(metadata.mode() & OWNER_BITS | GROUP_READ))
    };
    grant().map_err(error("let the daemon read", key))
}

/// Records that `config` needs exactly `keys`, and revokes access to the keys that no configuration needs any more.
/// Returns those keys.
///
/// # Errors
/// When the record or a key cannot be changed. The next call tries again.
pub(crate) fn retain(
    config: &Path,
    keys: BTreeSet<PathBuf>,
    daemon: &User,
) -> Result<Vec<PathBuf>, Error> {
    update(daemon, |grants| {
        grants.retain(|config, _| config.exists());
        grants.insert(config.to_owned(), keys);
    })
}

/// Revokes access to all keys, and returns them.
///
/// # Errors
/// When the record or a key cannot be changed.
pub(crate) fn revoke_all(daemon: &User) -> Result<Vec<PathBuf>, Error> {
    update(daemon, Grants::clear)
}

fn update(daemon: &User, change: impl FnOnce(&mut Grants)) -> Result<Vec<PathBuf>, Error> {
    let directory = Path::new(DIRECTORY);
    let record = directory.join(FILE);
    let _lock = lock(directory).map_err(error("lock", directory))?;
    let mut grants = read(&record).map_err(error("read", &record))?;

    let mut candidates: BTreeSet<PathBuf> = grants.values().flatten().cloned().collect();
    // Earlier versions shared this key without recording it.
    candidates.insert(KUBEADM_KEY.into());
    change(&mut grants);

    let mut revoked = Vec::new();
    for key in candidates {
        let is_needed = grants.values().flatten().any(|needed| file::is_same(needed, &key));
        if !is_needed && revoke(&key, daemon).map_err(error("revoke access to", &key))? {
            revoked.push(key);
        }
    }
    write(&record, &grants).map_err(error("write", &record))?;
    Ok(revoked)
}

/// Gives `key` back to root's group, if it has the daemon's. Returns whether it had.
fn revoke(key: &Path, daemon: &User) -> io::Result<bool> {
    if !key.metadata().is_ok_and(|metadata| Some(metadata.gid()) == daemon.gid()) {
        return Ok(false);
    }
    let key = file::resolve_trusted(key)?;
    fs::set_permissions(&key, Permissions::from_mode(key.metadata()?.mode() & OWNER_BITS))?;
    chown(&key, None, Some(0))?;
    Ok(true)
}

fn lock(directory: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let lock = File::open(directory)?;
    lock.lock()?;
    Ok(lock)
}

fn read(record: &Path) -> io::Result<Grants> {
    match fs::read(record) {
        Ok(json) => Ok(serde_json::from_slice(&json)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Grants::new()),
        Err(error) => Err(error),
    }
}

fn write(record: &Path, grants: &Grants) -> io::Result<()> {
    file::replace(record, &serde_json::to_vec_pretty(grants)?, Access::PRIVATE)
}
