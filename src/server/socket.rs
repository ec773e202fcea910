//! Creates the unix socket.

use std::fs::{self, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{
    FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown,
};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::OFlags;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::Instant;

use crate::config::settings::SocketSettings;
use crate::file::{GROUPS, USERS, entries};

/// How long to wait for another daemon to release the socket, for example during a restart.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time between two looks at a socket that another daemon uses.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A listening socket. Dropping it removes the socket file, unless systemd created it or another
/// process has replaced it.
#[derive(Debug)]
pub struct BoundSocket {
    pub(super) listener: UnixListener,
    pub(crate) path: PathBuf,
    /// Identifies the file that this process created.
    pub(super) file: Option<(u64, u64)>,
}

/// Why the socket cannot be used, and what to do.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BindError(pub(super) String);

/// Creates the socket and listens on it. If another process uses the socket, waits up to 10 s for
/// that process to stop.
///
/// # Errors
/// When the path cannot be used, or another process uses the socket.
pub async fn bind(settings: &SocketSettings) -> Result<BoundSocket, BindError> {
    let path = &settings.path;
    // These file system calls block, but they are few and short and run only at startup.
    let user = look_up("owner", settings.owner.as_deref(), USERS)?;
    let group = look_up("group", settings.group.as_deref(), GROUPS)?;
    check_folder(path, settings.shared_directory)?;
    remove_stale(path).await?;
    let listener = UnixListener::bind(path).map_err(io_error("create", path))?;
    let metadata = path.symlink_metadata().map_err(io_error("look at", path))?;
    // From here on, an error removes the file.
    let socket = BoundSocket { listener, path: path.clone(), file: Some(file_id(&metadata)) };
    set_access(path, user, group, settings.mode)?;
    Ok(socket)
}

/// Sets the owner, the group and the mode of the socket that this process has created at `path`.
///
/// Another user may be able to replace the socket with a link, which a daemon that runs as root must not follow. So
/// the socket is opened and inspected first, and then changed through its descriptor.
fn set_access(
    path: &Path,
    user: Option<u32>,
    group: Option<u32>,
    mode: u32,
) -> Result<(), BindError> {
    let flags = (OFlags::PATH | OFlags::NOFOLLOW).bits().cast_signed();
    let opened = OpenOptions::new().read(true).custom_flags(flags).open(path);
    let opened = opened.map_err(io_error("open", path))?;
    let metadata = opened.metadata().map_err(io_error("look at", path))?;
    if !metadata.file_type().is_socket() || metadata.nlink() != 1 {
        return Err(BindError(format!("another process has replaced {}", path.display())));
    }
    // `fchmod` rejects a descriptor that was opened with O_PATH, and a socket cannot be opened in any other way.
    let descriptor = format!("/proc/self/fd/{}", opened.as_raw_fd());
    if user.is_some() || group.is_some() {
        chown(&descriptor, user, group).map_err(io_error("change the owner or group of", path))?;
    }
    fs::set_permissions(&descriptor, Permissions::from_mode(mode))
        .map_err(io_error("set the mode of", path))
}

/// The ID of the configured owner or group. Names are looked up in `/etc/passwd` and `/etc/group`
/// only, because a network name service such as LDAP may be unavailable when the control plane
/// starts.
fn look_up(kind: &str, name: Option<&str>, database: &str) -> Result<Option<u32>, BindError> {
    let Some(name) = name else { return Ok(None) };
    let text = fs::read_to_string(database).unwrap_or_default();
    let entry = entries(&text).find(|fields| fields[0] == name);
    let id = entry.and_then(|fields| fields.get(2)?.parse().ok()).or_else(|| name.parse().ok());
    id.map(Some).ok_or_else(|| {
        BindError(format!("socket.{kind}: `{name}` is not in {database}; write a numeric ID"))
    })
}

/// Rejects a folder in which every user could replace the socket, unless `may_be_shared` is set.
fn check_folder(socket: &Path, may_be_shared: bool) -> Result<(), BindError> {
    let folder = socket.parent().filter(|folder| !folder.as_os_str().is_empty());
    let folder = folder.unwrap_or(Path::new("."));
    let metadata = folder.metadata().map_err(io_error("use the folder", folder))?;
    // With the sticky bit, only the owner of a file can replace it.
    if metadata.mode() & 0o1002 == 0o002 && !may_be_shared {
        let folder = folder.display();
        return Err(BindError(format!(
            "any user could replace the socket, because every user can write to {folder}; run \
             `chmod o-w {folder}`, or write `socket.sharedDirectory: true` if only trusted \
             containers mount it"
        )));
    }
    Ok(())
}

/// Removes a socket file on which no process listens. If a process does, waits for its end.
async fn remove_stale(path: &Path) -> Result<(), BindError> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let mut has_waited = false;
    loop {
        match UnixStream::connect(path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => break,
            // The process listens, but does not accept connections at the moment.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(io_error("connect to", path)(error)),
            Ok(_) => {}
        }
        let socket = path.display();
        if Instant::now() >= deadline {
            return Err(BindError(format!(
                "another process answers at {socket}; stop it (`ss -xlp` names it) or change \
                 socket.path"
            )));
        }
        if !std::mem::replace(&mut has_waited, true) {
            tracing::warn!(%socket, "Waiting for the end of another process that uses the socket.");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    // Connections to other kinds of files are refused, too.
    if !path.symlink_metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
        let path = path.display();
        return Err(BindError(format!(
            "{path} exists and is not a socket; remove it or change socket.path"
        )));
    }
    fs::remove_file(path).map_err(io_error("remove the stale socket", path))
}

/// Device and inode number.
fn file_id(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

/// Converts an error for `map_err`. `action` is what failed, for example `create`.
fn io_error(action: &str, path: &Path) -> impl FnOnce(io::Error) -> BindError {
    move |error| BindError(format!("cannot {action} {}: {error}", path.display()))
}

// === impl BoundSocket ===

impl Drop for BoundSocket {
    fn drop(&mut self) {
        // The listener is still open, so no other file can have the same inode number.
        let current = self.path.symlink_metadata().ok().map(|metadata| file_id(&metadata));
        if self.file.is_some() && self.file == current {
            let _ = fs::remove_file(&self.path); // if it stays, the next start removes it
        }
    }
}

#[cfg(test)]
mod tests;
