//! Operations on the local host during a [rollout](super): writing files, controlling systemd
//! units, and logging to the journal.

use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Error;
use crate::commands::control_plane::manifest::Manifest;
use crate::commands::control_plane::paths::{DAEMON_USER, MANIFEST, MANIFESTS};
use crate::commands::control_plane::process::Process;
use crate::commands::control_plane::{self, list_directory};
use crate::commands::encryption_config::header::short_hash;
use crate::file::{self, Access, User};
use crate::text::one_line;

/// The number of kube-apiserver log lines to show after a failed restart.
const LOG_TAIL_LINES: usize = 5;

/// The number of hash digits in the name of an EncryptionConfiguration backup.
const BACKUP_HASH_DIGITS: usize = 8;

/// What happens to the backup once [`replace_file`] has written the new file.
#[derive(Clone, Copy, Debug)]
pub(super) enum BackupRetention {
    /// Keep the backup, to preserve any handwritten comments in the old file.
    Keep,
    Delete,
}

/// Whether this host runs systemd and has the units of the vault-kms-proxy OS package installed.
pub(crate) fn has_systemd_units() -> bool {
    let paths = ["/run/systemd/system", "/usr/lib/systemd/system/vault-kms-proxy.service"];
    paths.iter().all(|path| Path::new(path).exists())
}

/// Runs `systemctl` with the given space-separated arguments.
pub(super) fn systemctl(arguments: &str) -> Result<(), Error> {
    let status = Command::new("systemctl").arg("--quiet").args(arguments.split(' ')).status();
    let result = status.and_then(|status| {
        if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) }
    });
    result.map_err(|source| Error::Systemctl { arguments: arguments.to_owned(), source })
}

/// Logs a change to `subject` in the systemd journal, with the hashes of the old and new content.
pub(super) fn log_change(subject: &str, old: impl AsRef<[u8]>, new: impl AsRef<[u8]>) {
    if !has_systemd_units() {
        return;
    }
    let old_hash = if old.as_ref().is_empty() { "nothing".to_owned() } else { short_hash(old) };
    let message = format!("changed {subject}: SHA-256 {old_hash} -> {}", short_hash(new));
    let entry = format!("SYSLOG_IDENTIFIER=vault-kms-proxy\nMESSAGE={}\n", one_line(&message));
    let _ = UnixDatagram::unbound()
        .and_then(|socket| socket.send_to(entry.as_bytes(), "/run/systemd/journal/socket"));
}

/// Finds a second kube-apiserver manifest, such as a backup, in the static pod directory. kubelet
/// loads every file there whose name does not start with a dot.
pub(super) fn find_second_manifest() -> Result<Option<PathBuf>, control_plane::Error> {
    for path in list_directory(MANIFESTS)? {
        let is_hidden =
            path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'));
        if is_hidden || !path.is_file() || path == Path::new(MANIFEST) {
            continue;
        }
        let bytes = fs::read(&path).map_err(control_plane::Error::at(&path))?;
        if Manifest::parse(bytes).is_ok() {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Returns the last lines of the most recent kube-apiserver container log.
pub(super) fn apiserver_log_tail() -> String {
    let logs = fs::read_dir("/var/log/containers").into_iter().flatten().flatten();
    let newest = logs
        .filter(|log| log.file_name().to_string_lossy().starts_with("kube-apiserver-"))
        .map(|log| log.path())
        .max_by_key(|log| log.metadata().map(|metadata| metadata.mtime()).ok());
    let bytes = newest.and_then(|path| fs::read(path).ok()).unwrap_or_default();
    let log = String::from_utf8_lossy(&bytes);

    let mut lines: Vec<_> = log.lines().rev().take(LOG_TAIL_LINES).collect();
    lines.reverse();
    if lines.is_empty() { "none; see `journalctl -u kubelet`".to_owned() } else { lines.join("\n") }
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

/// Replaces the EncryptionConfiguration at `path` with `text`. The old file is first copied to a
/// backup in the same directory. Returns the path of that backup, if it is kept.
///
/// # Errors
/// Fails on I/O errors, if the daemon's user can modify the file, or if [`file::resolve_trusted`]
/// rejects the path.
pub(super) fn replace_file(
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
    let old_hash = short_hash(&old_text);
    let backup =
        PathBuf::from(format!("{}.before-{}", path.display(), &old_hash[..BACKUP_HASH_DIGITS]));
    file::replace(&backup, &old_text, access)?;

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
    match retention {
        BackupRetention::Keep => Ok(Some(backup)),
        BackupRetention::Delete => fs::remove_file(backup).map(|()| None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::control_plane::lock;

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
        lock::acquire(&path).await.unwrap_err();
        create_parent_directory(&path).unwrap_err();
        replace_file(&path, b"new", BackupRetention::Keep, Path::new("/nowhere")).unwrap_err();
        assert_eq!(fs::read_dir(&victim).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(victim.join("config.yaml")).unwrap(), "old");
    }
}
