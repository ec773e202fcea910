//! The lock that `enable` and `disable` hold while they change a control plane node.
//! Acquiring it creates a file, so that is done in `rollout/write_etc_kubernetes.rs`.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

/// Whether a command holds the lock. This works on a read-only file system.
pub(crate) fn is_held(file: &Path) -> bool {
    File::open(path_for(file))
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// The hidden lock file next to `file`, after resolving symbolic links.
pub(crate) fn path_for(file: &Path) -> PathBuf {
    let resolved = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    let name = resolved.file_name().unwrap_or_default().to_string_lossy();
    resolved.with_file_name(format!(".{name}.lock"))
}
