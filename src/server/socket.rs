//! Creates the Unix socket that kube-apiserver connects to, and sets its permissions.

use std::fs::{self, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{
    FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown,
};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::Instant;

use crate::config::settings::SocketSettings;
use crate::file::{GROUP_FILE, PASSWD_FILE, split_entries};

/// How long to wait for another daemon to release the socket, for example during a restart.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often to check whether another daemon has released the socket.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A listening socket. Dropping it removes the socket file, unless systemd created the file or
/// another process has replaced it.
#[derive(Debug)]
pub struct BoundSocket {
    pub(super) listener: UnixListener,
    pub(crate) path: PathBuf,
    /// The device and inode number of the socket file, if this process created it.
    pub(super) owned_file: Option<(u64, u64)>,
}

/// Explains to the operator why the socket cannot be used, and how to fix that.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BindError(pub(super) String);

/// Creates the socket and listens on it. If another process uses the socket, waits up to 10 s for
/// that process to stop.
///
/// # Errors
/// Fails if the path is unusable or unsafe, or if the other process does not release the socket.
pub async fn bind(settings: &SocketSettings) -> Result<BoundSocket, BindError> {
    let path = &settings.path;
    // These file system calls block, but they are few and short and run only at startup.
    let user = resolve_id("owner", settings.owner.as_deref(), PASSWD_FILE)?;
    let group = resolve_id("group", settings.group.as_deref(), GROUP_FILE)?;
    check_directory(path, settings.shared_directory)?;
    remove_stale_socket(path).await?;
    let listener = UnixListener::bind(path).map_err(io_error("create", path))?;
    let metadata = path.symlink_metadata().map_err(io_error("inspect", path))?;
    // From here on, an error drops `socket`, which removes the file.
    let socket = BoundSocket { listener, path: path.clone(), owned_file: Some(file_id(&metadata)) };
    set_owner_and_mode(path, user, group, settings.mode)?;
    Ok(socket)
}

/// Sets the owner, the group and the mode of the socket that this process has created at `path`.
///
/// Another user might replace the socket with a link. A daemon that runs as root must not follow
/// that link, because doing so would change the permissions of the link's target. The socket is
/// therefore opened and inspected first, and then changed through its file descriptor.
fn set_owner_and_mode(
    path: &Path,
    user: Option<u32>,
    group: Option<u32>,
    mode: u32,
) -> Result<(), BindError> {
    let flags = (OFlags::PATH | OFlags::NOFOLLOW).bits().cast_signed();
    let opened = OpenOptions::new()
        .read(true)
        .custom_flags(flags)
        .open(path)
        .map_err(io_error("open", path))?;
    let metadata = opened.metadata().map_err(io_error("inspect", path))?;
    if !metadata.file_type().is_socket() || metadata.nlink() != 1 {
        return Err(BindError(format!("another process has replaced {}", path.display())));
    }
    // A socket file can only be opened with O_PATH, and `fchmod` rejects such a descriptor, so use
    // its path in /proc instead.
    let descriptor = format!("/proc/self/fd/{}", opened.as_raw_fd());
    if user.is_some() || group.is_some() {
        chown(&descriptor, user, group).map_err(io_error("change the owner or group of", path))?;
    }
    fs::set_permissions(&descriptor, Permissions::from_mode(mode))
        .map_err(io_error("set the mode of", path))
}

/// Returns the numeric ID of the configured owner or group. `kind` is `owner` or `group`, and
/// `database` is the file to search. Names are looked up in `/etc/passwd` and `/etc/group` only,
/// because a network name service such as LDAP may be unavailable when the control plane starts.
fn resolve_id(kind: &str, name: Option<&str>, database: &str) -> Result<Option<u32>, BindError> {
    let Some(name) = name else { return Ok(None) };
    let text = fs::read_to_string(database).unwrap_or_default();
    // In both files, the first field is the name and the third is the ID.
    let entry = split_entries(&text).find(|fields| fields[0] == name);
    let id = entry.and_then(|fields| fields.get(2)?.parse().ok()).or_else(|| name.parse().ok());
    id.map(Some).ok_or_else(|| {
        BindError(format!("socket.{kind}: `{name}` is not in {database}; use a numeric ID"))
    })
}

/// Rejects a directory in which every user could replace the socket, unless `allow_shared` is set.
fn check_directory(socket: &Path, allow_shared: bool) -> Result<(), BindError> {
    let directory =
        socket.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let metadata = directory.metadata().map_err(io_error("use the directory", directory))?;
    // A directory with the sticky bit is safe, because other users cannot replace the socket there.
    let mode = Mode::from_raw_mode(metadata.mode());
    if mode.contains(Mode::WOTH) && !mode.contains(Mode::SVTX) && !allow_shared {
        let directory = directory.display();
        return Err(BindError(format!(
            "any user could replace the socket, because every user can write to {directory}; run \
             `chmod o-w {directory}`, or set `socket.sharedDirectory: true` if only trusted \
             containers mount it"
        )));
    }
    Ok(())
}

/// Removes a socket file on which no process listens. If a process is listening, waits for it to
/// release the socket.
async fn remove_stale_socket(path: &Path) -> Result<(), BindError> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let mut has_waited = false;
    loop {
        match UnixStream::connect(path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => break,
            // The process listens, but its backlog is full.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(io_error("connect to", path)(error)),
            Ok(_) => {}
        }
        let socket = path.display();
        if Instant::now() >= deadline {
            return Err(BindError(format!(
                "another process is listening on {socket}; stop it (`ss -xlp` shows which one) or change \
                 socket.path"
            )));
        }
        if !has_waited {
            has_waited = true;
            tracing::warn!(%socket, "Waiting for another process to release the socket.");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    // Connecting to a regular file or a directory is also refused, so check the file type before
    // removing anything.
    if !path.symlink_metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
        let path = path.display();
        return Err(BindError(format!(
            "{path} exists and is not a socket; remove it or change socket.path"
        )));
    }
    fs::remove_file(path).map_err(io_error("remove the stale socket", path))
}

/// Returns the device and inode number.
pub(crate) fn file_id(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

/// Returns a function that wraps an I/O error with the action that failed, such as `create`, and
/// its path.
fn io_error(action: &str, path: &Path) -> impl FnOnce(io::Error) -> BindError {
    move |error| BindError(format!("cannot {action} {}: {error}", path.display()))
}

// === impl BoundSocket ===

impl Drop for BoundSocket {
    fn drop(&mut self) {
        // Comparing inode numbers is reliable here: the listener is still open, so no other file
        // can have reused the socket's number.
        let current = self.path.symlink_metadata().ok().map(|metadata| file_id(&metadata));
        if self.owned_file.is_some() && self.owned_file == current {
            let _ = fs::remove_file(&self.path); // if this fails, the next start removes the file
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
