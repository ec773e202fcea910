//! The changes that a rollout makes on this machine: files, systemd units, and the journal.

use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Error;
use crate::control_plane::manifest::Manifest;
use crate::control_plane::paths::{DAEMON_USER, MANIFEST, MANIFESTS};
use crate::control_plane::process::Process;
use crate::encryption_config::header::short_hash;
use crate::file::{self, Access, User};
use crate::text::one_line;

/// Whether systemd runs this machine, and has the units of the package.
pub(crate) fn has_units() -> bool {
    let paths = ["/run/systemd/system", "/usr/lib/systemd/system/vault-kms-proxy.service"];
    paths.iter().all(|path| Path::new(path).exists())
}

/// Runs `systemctl` with arguments that are separated by spaces.
pub(super) fn systemctl(arguments: &str) -> Result<(), Error> {
    let status = Command::new("systemctl").arg("--quiet").args(arguments.split(' ')).status();
    let result = status.and_then(|status| match status.success() {
        true => Ok(()),
        false => Err(io::Error::other(status.to_string())),
    });
    result.map_err(|source| Error::Systemctl { arguments: arguments.to_owned(), source })
}

/// Records in the journal that `what` was changed, with the hashes of its old and new content.
pub(super) fn journal(what: &str, old: &str, new: &str) {
    if !has_units() {
        return;
    }
    let old = if old.is_empty() { "nothing".to_owned() } else { short_hash(old) };
    let message = format!("changed {what}: SHA-256 {old} -> {}", short_hash(new));
    let entry = format!("SYSLOG_IDENTIFIER=vault-kms-proxy\nMESSAGE={}\n", one_line(&message));
    let _ = UnixDatagram::unbound()
        .and_then(|socket| socket.send_to(entry.as_bytes(), "/run/systemd/journal/socket"));
}

/// Another manifest of kube-apiserver, such as a backup. kubelet reads every file whose name does not begin with a dot.
pub(super) fn second_manifest() -> Option<PathBuf> {
    let entries = fs::read_dir(MANIFESTS).into_iter().flatten().flatten();
    let visible = entries.filter(|entry| !entry.file_name().to_string_lossy().starts_with('.'));
    let mut others = visible.map(|entry| entry.path()).filter(|path| path != Path::new(MANIFEST));
    others.find(|path| matches!(Manifest::read(path), Ok(Some(_))))
}

/// The end of the newest log of kube-apiserver's pod.
pub(super) fn last_log_lines() -> String {
    let logs = fs::read_dir("/var/log/containers").into_iter().flatten().flatten();
    let newest = logs
        .filter(|log| log.file_name().to_string_lossy().starts_with("kube-apiserver-"))
        .map(|log| log.path())
        .max_by_key(|log| log.metadata().map(|metadata| metadata.mtime()).ok());
    let bytes = newest.and_then(|path| fs::read(path).ok()).unwrap_or_default();
    let log = String::from_utf8_lossy(&bytes);
    let mut lines: Vec<_> = log.lines().rev().take(5).collect();
    lines.reverse();
    if lines.is_empty() { "none; see `journalctl -u kubelet`".to_owned() } else { lines.join("\n") }
}

/// Creates the directory of the EncryptionConfiguration, for root only.
pub(super) fn create_directory(file: &Path) -> io::Result<()> {
    file::resolve_trusted(file)?;
    let directory = file.parent().unwrap_or(file);
    // This may be /etc/kubernetes, in which the daemon reads its certificate.
    if let Some(above) = directory.parent().filter(|above| !above.exists()) {
        fs::create_dir_all(above)?;
        fs::set_permissions(above, Permissions::from_mode(0o755))?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// Replaces the EncryptionConfiguration at `path`. With `keep_copy`, the old file stays next to it, because it may have a
/// person's comments.
pub(super) fn replace_file(
    path: &Path,
    text: &str,
    keep_copy: bool,
    socket: &Path,
) -> io::Result<()> {
    if User::find(DAEMON_USER).is_some_and(|user| user.can_change(path)) {
        return Err(io::Error::other(format!(
            "the user {DAEMON_USER} can change this file, so an attacker who controls the daemon could \
             turn encryption off. Give the file and its directory to root, with modes 0600 and 0700"
        )));
    }
    file::resolve_trusted(path)?;
    let path = &path.canonicalize()?;
    let access = Access::like(&fs::metadata(path)?);
    let old_text = fs::read_to_string(path)?;
    let copy = PathBuf::from(format!("{}.before-{}", path.display(), &short_hash(&old_text)[..8]));
    file::replace(&copy, old_text.as_bytes(), access)?;
    if Process::find_apiservers(socket).iter().any(|process| process.mounts_file(path)) {
        // This is not atomic. After a power failure, only the copy may be complete.
        let mut file = OpenOptions::new().write(true).open(path)?;
        file.write_all(text.as_bytes())?;
        file.set_len(text.len() as u64)?;
        file.sync_all()?;
    } else {
        file::replace(path, text.as_bytes(), access)?;
    }
    if keep_copy { Ok(()) } else { fs::remove_file(copy) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control_plane::lock;

    #[tokio::test]
    async fn no_link_of_another_user_is_followed() {
        let directory = tempfile::tempdir().unwrap();
        let open = directory.path().join("open");
        let victim = directory.path().join("victim");
        fs::create_dir(&open).unwrap();
        fs::set_permissions(&open, Permissions::from_mode(0o777)).unwrap();
        fs::create_dir(&victim).unwrap();
        fs::write(victim.join("config.yaml"), "old").unwrap();
        std::os::unix::fs::symlink(&victim, open.join("encryption")).unwrap();

        let path = open.join("encryption/config.yaml");
        lock::acquire(&path).await.unwrap_err();
        create_directory(&path).unwrap_err();
        replace_file(&path, "new", true, Path::new("/nowhere")).unwrap_err();
        assert_eq!(fs::read_dir(&victim).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(victim.join("config.yaml")).unwrap(), "old");
    }
}
