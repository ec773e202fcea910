//! The result of the last complete count of all objects in etcd. A command leaves it in the daemon's `stateDir`, and
//! the daemon shows it in its metrics, with the time of the file.

use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt};
use std::path::Path;

use super::metrics::{Metric, set};
use crate::clock::UnixSeconds;
use crate::file;

const FILE: &str = "recount";

/// Leaves the number of objects that are not stored as they should be.
pub(crate) fn leave(state_dir: &Path, old: u64) -> io::Result<()> {
    let path = state_dir.join(FILE);
    file::replace(&path, old.to_string().as_bytes(), None)?;
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o644))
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
