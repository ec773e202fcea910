//! All of this program's writes to `/etc/kubernetes`: the EncryptionConfiguration and its lock
//! file, the kube-apiserver manifest, and their backups. The same functions write an
//! EncryptionConfiguration that is in another directory.
//!
//! This module is private to [`rollout`](super), so only `enable` and `disable` can use it.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Error, systemd};
use crate::commands::control_plane::manifest::Manifest;
use crate::commands::control_plane::paths::{DAEMON_USER, MANIFEST, MANIFEST_BACKUP};
use crate::commands::control_plane::process::Process;
use crate::commands::control_plane::{self, lock_status};
use crate::commands::encryption_config::header::short_hash;
use crate::file::{self, Access, User};

/// How long to wait for the lock. Failing immediately would be wrong, because [`lock_status::is_held`]
/// briefly takes the lock to test it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The number of hash digits in the name of an EncryptionConfiguration backup.
const BACKUP_HASH_DIGITS: usize = 8;

/// How long [`replace_encryption_config`] keeps a copy of the old file.
#[derive(Clone, Copy, Debug)]
pub(super) enum BackupRetention {
    /// Permanently, to preserve any handwritten comments in the old file.
    Keep,
    /// Until [`remove_temporary_backup`].
    UntilReload,
}

/// Creates the directory that will contain the EncryptionConfiguration at `file`, if it does not
/// exist. Only root can access the new directory.
pub(super) fn create_parent_directory(file: &Path) -> io::Result<()> {
    file::resolve_trusted(file)?;
    let directory = file.parent().unwrap_or(file);
    // The directory one level up may be /etc/kubernetes, so give it the usual mode.
    if let Some(parent) = directory.parent().filter(|parent| !parent.exists()) {
        fs::create_dir_all(parent)?;
        fs::set_permissions(parent, Permissions::from_mode(0o755))?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// Acquires the lock for the EncryptionConfiguration at `file`. Dropping the returned handle
/// releases the lock.
///
/// # Errors
/// Fails if another command holds the lock, or if another user could make the path point to a
/// different file.
pub(super) async fn acquire_lock(file: &Path) -> io::Result<File> {
    // Any user who can open a file or directory can also lock it, and could then block `enable` and
    // `disable`. So instead of locking the EncryptionConfiguration or its directory, use a separate
    // lock file that only its owner can open.
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    file::resolve_trusted(file)?;
    let lock = options.open(file::resolve_trusted(&lock_status::path_for(file))?)?;

    let start = Instant::now();
    while lock.try_lock().is_err() {
        if start.elapsed() >= LOCK_TIMEOUT {
            return Err(io::Error::other("`enable` or `disable` is already running on this node"));
        }
        sleep(LOCK_POLL_INTERVAL).await;
    }
    Ok(lock)
}

/// Creates the EncryptionConfiguration at `path`. Only root can access the new file.
pub(super) fn create_encryption_config(path: &Path, text: &[u8]) -> io::Result<()> {
    file::replace(path, text, Access::PRIVATE)
}

/// Replaces the EncryptionConfiguration at `path` with `text`. The old file is first copied to the
/// [temporary backup](temporary_backup). Returns the path of the permanent backup, if there is one.
///
/// # Errors
/// Fails on I/O errors, if the daemon's user can modify the file, or if [`file::resolve_trusted`]
/// rejects the path.
pub(super) fn replace_encryption_config(
    path: &Path,
    text: &[u8],
    retention: BackupRetention,
    socket: &Path,
) -> io::Result<Option<PathBuf>> {
    if User::find(DAEMON_USER).is_some_and(|user| user.can_change(path)) {
        return Err(io::Error::other(format!(
            "the user {DAEMON_USER} can change this file, so an attacker who controls the daemon \
             could disable encryption. Make root the owner of the file and its directory, with \
             modes 0600 and 0700"
        )));
    }
    file::resolve_trusted(path)?;

    let path = &path.canonicalize()?;
    let access = Access::from_metadata(&fs::metadata(path)?);
    let old_text = fs::read(path)?;
    file::replace(&temporary_backup(path)?, &old_text, access)?;
    let permanent_backup = match retention {
        BackupRetention::Keep => {
            let backup = backup_path(path, &short_hash(&old_text)[..BACKUP_HASH_DIGITS]);
            file::replace(&backup, &old_text, access)?;
            Some(backup)
        }
        BackupRetention::UntilReload => None,
    };

    if Process::find_apiservers(socket).iter().any(|process| process.mounts_file(path)) {
        // The pod mounts the file rather than its directory, so the pod would not see a new file
        // that is renamed into place. Overwrite the existing file instead. This is not atomic:
        // after a power failure, the backup may be the only complete copy.
        let mut file = OpenOptions::new().write(true).open(path)?;
        file.write_all(text)?;
        file.set_len(text.len() as u64)?;
        file.sync_all()?;
    } else {
        file::replace(path, text, access)?;
    }
    Ok(permanent_backup)
}

/// The path at which the predecessor of the EncryptionConfiguration at `path` is kept until
/// kube-apiserver has loaded the new file.
pub(super) fn temporary_backup(path: &Path) -> io::Result<PathBuf> {
    Ok(backup_path(&path.canonicalize()?, "reload"))
}

/// Removes the [temporary backup](temporary_backup), if it exists.
pub(super) fn remove_temporary_backup(path: &Path) -> io::Result<()> {
    let backup = temporary_backup(path)?;
    if backup.exists() { fs::remove_file(backup) } else { Ok(()) }
}

fn backup_path(path: &Path, suffix: &str) -> PathBuf {
    format!("{}.before-{suffix}", path.display()).into()
}

/// Saves `manifest` as [`MANIFEST_BACKUP`].
pub(super) fn back_up_manifest(manifest: &Manifest) -> Result<(), Error> {
    file::replace(Path::new(MANIFEST_BACKUP), &manifest.bytes, Access::PRIVATE)
        .map_err(control_plane::Error::at(MANIFEST_BACKUP))?;
    Ok(())
}

/// Removes the file that [`back_up_manifest`] has written.
pub(super) fn remove_manifest_backup() -> Result<(), Error> {
    Ok(fs::remove_file(MANIFEST_BACKUP).map_err(control_plane::Error::at(MANIFEST_BACKUP))?)
}

/// Replaces kube-apiserver's manifest, which makes kubelet restart kube-apiserver.
pub(super) fn replace_manifest(old: &Manifest, new: &Manifest) -> Result<(), Error> {
    fs::metadata(MANIFEST)
        .and_then(|metadata| {
            file::replace(Path::new(MANIFEST), &new.bytes, Access::from_metadata(&metadata))
        })
        .map_err(control_plane::Error::at(MANIFEST))?;
    systemd::log_change(MANIFEST, &old.bytes, &new.bytes);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[tokio::test]
    async fn does_not_follow_untrusted_symlinks() {
        let directory = tempfile::tempdir().unwrap();
        let world_writable = directory.path().join("open");
        let victim = directory.path().join("victim");
        fs::create_dir(&world_writable).unwrap();
        fs::set_permissions(&world_writable, Permissions::from_mode(0o777)).unwrap();
        fs::create_dir(&victim).unwrap();
        fs::write(victim.join("config.yaml"), "old").unwrap();
        std::os::unix::fs::symlink(&victim, world_writable.join("encryption")).unwrap();

        let path = world_writable.join("encryption/config.yaml");
        acquire_lock(&path).await.unwrap_err();
        create_parent_directory(&path).unwrap_err();
        replace_encryption_config(&path, b"new", BackupRetention::Keep, Path::new("/nowhere"))
            .unwrap_err();
        assert_eq!(fs::read_dir(&victim).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(victim.join("config.yaml")).unwrap(), "old");
    }

    #[tokio::test(start_paused = true)]
    async fn lock_blocks_other_commands_and_ignores_directory_locks() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.yaml");
        // Any user can lock the directory, but that must not block the commands.
        let other_user = File::open(directory.path()).unwrap();
        other_user.lock().unwrap();
        assert!(!lock_status::is_held(&path));

        let held = acquire_lock(&path).await.unwrap();
        assert_eq!(held.metadata().unwrap().mode() & 0o777, 0o600);
        assert!(lock_status::is_held(&path));
        assert!(acquire_lock(&path).await.unwrap_err().to_string().contains("already running"));
    }
}
