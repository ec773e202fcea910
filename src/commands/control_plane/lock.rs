//! The lock that `enable` and `disable` hold while they change a control plane node.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::file;

/// How long to wait for the lock. Failing immediately would be wrong, because [`is_held`] briefly
/// takes the lock to test it.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Acquires the lock for the EncryptionConfiguration at `file`. Dropping the returned handle
/// releases the lock.
///
/// # Errors
/// Fails if another command holds the lock, or if another user could make the path point to a
/// different file.
pub(crate) async fn acquire(file: &Path) -> io::Result<File> {
    // Any user who can open a file or directory can also lock it, and could then block `enable` and
    // `disable`. So instead of locking the EncryptionConfiguration or its directory, use a separate
    // lock file that only its owner can open.
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    file::resolve_trusted(file)?;
    let lock = options.open(file::resolve_trusted(&lock_path(file))?)?;

    let start = Instant::now();
    while lock.try_lock().is_err() {
        if start.elapsed() >= ACQUIRE_TIMEOUT {
            return Err(io::Error::other("`enable` or `disable` is already running on this node"));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(lock)
}

/// Whether a command holds the lock. This works on a read-only file system.
pub(crate) fn is_held(file: &Path) -> bool {
    File::open(lock_path(file))
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// The hidden lock file next to `file`, after resolving symbolic links.
fn lock_path(file: &Path) -> PathBuf {
    let resolved = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    let name = resolved.file_name().unwrap_or_default().to_string_lossy();
    resolved.with_file_name(format!(".{name}.lock"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lock_blocks_other_commands_and_ignores_directory_locks() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.yaml");
        // Any user can lock the directory, but that must not block the commands.
        let other_user = File::open(directory.path()).unwrap();
        other_user.lock().unwrap();
        assert!(!is_held(&path));

        let held = acquire(&path).await.unwrap();
        assert_eq!(held.metadata().unwrap().mode() & 0o777, 0o600);
        assert!(is_held(&path));
        assert!(acquire(&path).await.unwrap_err().to_string().contains("already running"));
    }
}
