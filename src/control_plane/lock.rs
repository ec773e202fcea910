//! The lock that `enable` and `disable` hold while they change a node.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::file;

/// How long to wait for the lock. [`is_held`] takes it for a moment.
const WAIT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(100);

/// Takes the lock for the EncryptionConfiguration at `file`, until the result is dropped.
///
/// # Errors
/// When another command holds the lock, or another user could redirect the path.
pub(crate) async fn acquire(file: &Path) -> io::Result<File> {
    // Every user who can open a file or directory can lock it, so this needs a private file.
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    file::resolve_trusted(file)?;
    let lock = options.open(file::resolve_trusted(&lock_path(file))?)?;
    let start = Instant::now();
    while lock.try_lock().is_err() {
        if start.elapsed() >= WAIT {
            return Err(io::Error::other("`enable` or `disable` is already running on this node"));
        }
        sleep(POLL).await;
    }
    Ok(lock)
}

/// Whether a command holds the lock. This works on a read-only file system.
pub(crate) fn is_held(file: &Path) -> bool {
    File::open(lock_path(file))
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

fn lock_path(file: &Path) -> PathBuf {
    let real = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    let name = real.file_name().unwrap_or_default().to_string_lossy();
    real.with_file_name(format!(".{name}.lock"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_another_command_can_block_a_rollout() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.yaml");
        let other_user = File::open(directory.path()).unwrap();
        other_user.lock().unwrap();
        assert!(!is_held(&path));

        let held = acquire(&path).await.unwrap();
        assert_eq!(held.metadata().unwrap().mode() & 0o777, 0o600);
        assert!(is_held(&path));
        assert!(acquire(&path).await.unwrap_err().to_string().contains("already running"));
    }
}
