//! The result of the last complete count of all objects in etcd. A command leaves it in the daemon's `stateDir`, and
//! the daemon shows it in its metrics, with the time of the file.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::metrics::{Metric, set};
use crate::clock::UnixSeconds;
use crate::file::{self, Access};

const FILE: &str = "recount";

/// Leaves the number of objects that are not stored as they should be.
///
/// Root calls this, but the daemon's user owns `state_dir` and can replace any entry in it with a symbolic link.
/// So the file is changed only through its descriptor.
pub(crate) fn leave(state_dir: &Path, old: u64) -> io::Result<()> {
    let path = file::resolve_trusted(state_dir)?.join(FILE);
    file::replace(&path, old.to_string().as_bytes(), Access::PUBLIC)
}

/// The time of the last result, and its number.
pub(crate) fn read(state_dir: &Path) -> Option<(UnixSeconds, u64)> {
    let (text, facts) = file::read(&state_dir.join(FILE), 20).ok()?;
    Some((UnixSeconds(facts.mtime()), str::from_utf8(&text).ok()?.parse().ok()?))
}

/// Sets the metrics, if there was a result.
pub(crate) fn measure(state_dir: &Path) {
    let Some((time, old)) = read(state_dir) else { return };
    set(Metric::RecountTime, time.0 as f64, &[]);
    set(Metric::OldObjects, old as f64, &[]);
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt as _, symlink};
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn a_link_that_replaces_the_result_is_not_followed() {
        let state_dir = tempfile::tempdir().unwrap();
        let victim = tempfile::NamedTempFile::new().unwrap();
        let is_done = AtomicBool::new(false);
        let result = std::thread::scope(|scope| {
            // The attacker.
            scope.spawn(|| {
                let link = state_dir.path().join("link");
                while !is_done.load(Ordering::Relaxed) {
                    symlink(victim.path(), &link).unwrap();
                    fs::rename(&link, state_dir.path().join(FILE)).unwrap();
                }
            });
            let result = (0..50).try_for_each(|_| leave(state_dir.path(), 0));
            is_done.store(true, Ordering::Relaxed);
            result
        });
        result.unwrap();
        let victim = victim.path().metadata().unwrap();
        assert_eq!((victim.mode() & 0o777, victim.len()), (0o600, 0));
    }

    #[test]
    fn a_state_directory_that_another_user_can_replace_is_refused() {
        let parent = tempfile::tempdir().unwrap();
        let victim = tempfile::tempdir().unwrap();
        fs::set_permissions(parent.path(), Permissions::from_mode(0o777)).unwrap();
        symlink(victim.path(), parent.path().join("state")).unwrap();
        leave(&parent.path().join("state"), 0).unwrap_err();
        assert!(!victim.path().join(FILE).exists());
    }
}
