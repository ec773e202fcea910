//! File system helpers: bounded reads, atomic replacement, and permission checks.

use std::fs::{File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{OFlags, StatVfsMountFlags};
use tokio::sync::Semaphore;

pub(crate) use self::input::{MalformedText, decode, decode_lossy, read_input, read_input_text};
pub(crate) use self::trusted::resolve_trusted;

mod input;
mod trusted;

/// The timeout for [`run_blocking`]. It is needed because a file may be on a network mount that
/// hangs.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Limits how many blocking threads can read files at once. A thread is stuck for as long as its
/// file system hangs, so without a limit, stuck reads could use up the threads that the runtime
/// needs for DNS lookups.
static BLOCKING_THREADS: Semaphore = Semaphore::const_new(64);

// The permission bits within one class (owner, group or others) of a file mode.
const READ: u32 = 0o4;
const WRITE: u32 = 0o2;
const EXECUTE: u32 = 0o1;

const GROUP_WRITABLE: u32 = 0o020;
const WORLD_WRITABLE: u32 = 0o002;
const STICKY: u32 = 0o1000;

/// Reads at most `limit` bytes of a regular file. The metadata comes from the open file rather than
/// the path, so the metadata matches the bytes even if the file is replaced during the read.
///
/// # Errors
/// If the file cannot be read, or is not a regular file.
pub(crate) fn read(path: &Path, limit: u64) -> io::Result<(Vec<u8>, Metadata)> {
    let (file, metadata) = open_regular(path)?;

    // Allocate enough up front, because growing the buffer would make another copy of any secret in
    // the file.
    let size = usize::try_from(metadata.len().min(limit)).unwrap_or_default() + 64;
    let mut bytes = Vec::with_capacity(size);
    file.take(limit).read_to_end(&mut bytes)?;
    Ok((bytes, metadata))
}

/// Opens a file for reading.
///
/// # Errors
/// If the file cannot be opened, or is not a regular file.
pub(crate) fn open_regular(path: &Path) -> io::Result<(File, Metadata)> {
    let file = open_without_waiting(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    Ok((file, metadata))
}

/// Without `NONBLOCK`, opening a named pipe would block until another process opens it for writing.
fn open_without_waiting(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(path)
}

/// The ownership and mode of a new file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Access {
    /// The owner, or `None` for the current user.
    pub(crate) uid: Option<u32>,
    /// The group, or `None` for the current group.
    pub(crate) gid: Option<u32>,
    pub(crate) mode: u32,
}

impl Access {
    /// Readable and writable only by the current user.
    pub(crate) const PRIVATE: Self = Self { uid: None, gid: None, mode: 0o600 };
    /// Readable by all users.
    pub(crate) const PUBLIC: Self = Self { uid: None, gid: None, mode: 0o644 };

    /// Copies the ownership and mode of an existing file.
    pub(crate) fn from_metadata(file: &Metadata) -> Self {
        Self { uid: Some(file.uid()), gid: Some(file.gid()), mode: file.mode() & 0o777 }
    }
}

/// Atomically creates or replaces the file at `path`. Readers see either the old or the new
/// content, even after a power failure.
///
/// Symbolic links inside the file's directory are never followed, so this is safe even if another
/// user owns that directory. Links on the path to the directory are followed as usual; use
/// [`resolve_trusted`] to check them.
pub(crate) fn replace(path: &Path, bytes: &[u8], access: Access) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let temporary = path.with_file_name(format!(".{name}.new"));

    // A killed process may have left the temporary file behind. An error can be ignored here,
    // because `create_new` fails if the file still exists.
    let _ = std::fs::remove_file(&temporary);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    // Call `fchown` only if needed. The daemon's systemd unit forbids the call, even when it would
    // change nothing.
    if access.uid.is_some() || access.gid.is_some() {
        fchown(&file, access.uid, access.gid)?;
    }
    file.set_permissions(Permissions::from_mode(access.mode))?;
    file.write_all(bytes)?;
    file.sync_all()?;

    std::fs::rename(&temporary, path)?;
    File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

/// Whether both paths refer to the same file after resolving symbolic links.
pub(crate) fn is_same_file(a: &Path, b: &Path) -> bool {
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    resolve(a) == resolve(b)
}

/// Runs blocking file I/O on a separate thread, so that it cannot delay requests.
///
/// # Errors
/// If `work` does not finish within 5 seconds.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let result = async {
        let permit = BLOCKING_THREADS.acquire().await.map_err(io::Error::other)?;
        let task = tokio::task::spawn_blocking(move || {
            let result = work();
            drop(permit);
            result
        });
        task.await.map_err(io::Error::other)
    };
    tokio::time::timeout(TIMEOUT, result).await.unwrap_or_else(|_| {
        Err(io::Error::new(io::ErrorKind::TimedOut, "the file system is not responding"))
    })
}

/// Whether a file or directory is writable by all users, or by a group other than the current one.
pub(crate) fn is_writable_by_others(metadata: &Metadata) -> bool {
    let mode = metadata.mode();
    let current_gid = rustix::process::getegid().as_raw();
    mode & WORLD_WRITABLE != 0 || (mode & GROUP_WRITABLE != 0 && metadata.gid() != current_gid)
}

/// Finds an ancestor directory that allows any user to replace `path` or one of its parent
/// directories.
pub(crate) fn find_world_writable_ancestor(path: &Path) -> Option<PathBuf> {
    // Check both the given path and the resolved path, because an attacker could replace either a
    // symbolic link or its target.
    let resolved = path.canonicalize().ok()?;
    let entries_with_parents = |path| Path::ancestors(path).zip(Path::ancestors(path).skip(1));
    entries_with_parents(path)
        .chain(entries_with_parents(&resolved))
        .find(|(entry, directory)| can_anyone_replace(entry, directory))
        .map(|(_, directory)| directory.to_owned())
}

/// Whether any user can replace `entry`, which is in `directory`.
///
/// In a sticky directory such as `/tmp`, only the owner of an entry can replace it, so an entry
/// that belongs to root or to the current user is safe. A read-only mount is safe even with mode
/// 0777. Kubernetes mounts `ConfigMap` volumes that way.
fn can_anyone_replace(entry: &Path, directory: &Path) -> bool {
    let mode = directory.metadata().map_or(0, |metadata| metadata.mode());
    if mode & WORLD_WRITABLE == 0 {
        return false;
    }

    let current_uid = rustix::process::geteuid().as_raw();
    let is_trusted_owner = |metadata: Metadata| [0, current_uid].contains(&metadata.uid());
    if mode & STICKY != 0 && entry.symlink_metadata().is_ok_and(is_trusted_owner) {
        return false;
    }

    !rustix::fs::statvfs(directory).is_ok_and(|fs| fs.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// A Unix user, for checking which files a process running as that user could access.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct User {
    /// Empty if the user is known only by ID.
    name: String,
    uid: u32,
    /// The primary group, followed by the supplementary groups.
    gids: Vec<u32>,
}

/// The directory that the deb and rpm packages create for the configuration and the files it refers
/// to.
const CONFIG_DIRECTORY: &str = "/etc/vault-kms-proxy";

pub(crate) const PASSWD_FILE: &str = "/etc/passwd";
pub(crate) const GROUP_FILE: &str = "/etc/group";

// === impl User ===

impl User {
    /// Looks up `name` in `/etc/passwd`, and its groups in `/etc/group`.
    pub(crate) fn find(name: &str) -> Option<Self> {
        let contents = |path| std::fs::read_to_string(path).unwrap_or_default();
        Self::parse(name, &contents(PASSWD_FILE), &contents(GROUP_FILE))
    }

    /// Looks up the user `name`. `users` and `groups` are the contents of a passwd(5) and a
    /// group(5) file.
    fn parse(name: &str, users: &str, groups: &str) -> Option<Self> {
        let parse_id = |text: &str| text.parse::<u32>().ok();
        let (uid, gid) = split_entries(users).find_map(|fields| match fields[..] {
            [user, _, uid, gid, ..] if user == name => parse_id(uid).zip(parse_id(gid)),
            _ => None,
        })?;
        let supplementary = split_entries(groups).filter_map(|fields| match fields[..] {
            [_, _, gid, members] if members.split(',').any(|member| member == name) => {
                parse_id(gid)
            }
            _ => None,
        });
        let gids = std::iter::once(gid).chain(supplementary).collect();
        Some(Self { name: name.to_owned(), uid, gids })
    }

    /// Parses the real user and the groups of a process from the contents of `/proc/PID/status`. Do
    /// not use that file's owner instead, because the owner can differ from the process's real
    /// user.
    pub(crate) fn from_proc_status(status: &str) -> Option<Self> {
        let ids = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
            line.split_whitespace().map_while(|id| id.parse().ok())
        };
        let gids = ids("Gid:").take(1).chain(ids("Groups:")).collect();
        Some(Self { name: String::new(), uid: ids("Uid:").next()?, gids })
    }

    /// Creates a user that has no name on this machine, such as a container's user.
    pub(crate) fn with_ids(uid: u32, gids: Vec<u32>) -> Self {
        Self { name: String::new(), uid, gids }
    }

    /// Whether this user can read `file` from a container that mounts the file's directory. Only
    /// the modes of the file and that directory matter, because the mount bypasses their ancestors.
    pub(crate) fn can_read_mounted(&self, file: &Path) -> bool {
        let can_enter =
            file.parent().is_none_or(|directory| self.has_permission(directory, EXECUTE));
        file.exists() && can_enter && self.has_permission(file, READ)
    }

    /// Returns the ID of the primary group.
    pub(crate) fn gid(&self) -> Option<u32> {
        self.gids.first().copied()
    }

    /// Whether `other` has the same user ID.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        self.uid == other.uid
    }

    /// Whether this user can connect to `socket`.
    pub(crate) fn can_connect(&self, socket: &Path) -> bool {
        self.uid == 0 || (socket.exists() && self.has_permission(socket, WRITE))
    }

    /// If this user cannot read `path`, returns `(reason, fix)` for an error message.
    ///
    /// This inspects modes instead of opening the file, because the current process may be running
    /// as root, and root can open any file.
    pub(crate) fn why_unreadable(&self, path: &Path) -> Option<(String, String)> {
        let path = path.canonicalize().ok()?;
        let required = std::iter::once(READ).chain(std::iter::repeat(EXECUTE));
        let (inaccessible, _) = path
            .ancestors()
            .zip(required)
            .find(|(ancestor, permission)| !self.has_permission(ancestor, *permission))?;

        let user = &self.name;
        let reason = format!(
            "the user {user} cannot read {} because of the permissions on {}",
            path.display(),
            inaccessible.display()
        );
        let fix = format!(
            "copy the file to {CONFIG_DIRECTORY}, then run: chgrp -R {user} {CONFIG_DIRECTORY}; \
             chmod -R g+rX {CONFIG_DIRECTORY}"
        );
        Some((reason, fix))
    }

    /// Whether this user can write to the file at `path` or to any directory above it.
    pub(crate) fn can_change(&self, path: &Path) -> bool {
        path.canonicalize()
            .is_ok_and(|path| path.ancestors().any(|path| self.has_permission(path, WRITE)))
    }

    /// Whether the mode of `path` grants this user `permission`: [`READ`], [`WRITE`] or
    /// [`EXECUTE`]. If the path cannot be inspected or has an access control list, the mode does
    /// not settle the question, and the permission is assumed to be granted.
    fn has_permission(&self, path: &Path, permission: u32) -> bool {
        let Ok(metadata) = path.metadata() else { return true };
        let class_shift = if metadata.uid() == self.uid {
            6
        } else if self.gids.contains(&metadata.gid()) {
            3
        } else {
            0
        };
        (metadata.mode() >> class_shift) & permission != 0 || has_acl(path)
    }
}

/// Whether the file has an access control list, which can grant more than its mode shows.
fn has_acl(path: &Path) -> bool {
    rustix::fs::getxattr_query(path, "system.posix_acl_access").is_ok()
}

/// Splits each line of a passwd(5) or group(5) file into its fields.
pub(crate) fn split_entries(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| line.split(':').collect())
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hung_file_system_times_out() {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let read = tokio::spawn(run_blocking(move || released.recv()));
        tokio::task::yield_now().await;
        tokio::time::advance(TIMEOUT).await;
        assert_eq!(read.await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(release);
    }

    #[test]
    fn reads_only_regular_files_up_to_the_limit() {
        let directory = tempfile::tempdir().unwrap();
        let text = directory.path().join("text");
        let pipe = directory.path().join("pipe");
        std::fs::write(&text, "abcdef").unwrap();
        assert_eq!(read(&text, 3).unwrap().0, b"abc");
        mknodat(CWD, &pipe, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
        for path in [pipe.as_path(), directory.path()] {
            assert_eq!(read(path, 3).unwrap_err().to_string(), "it is not a regular file");
        }
    }

    #[test]
    fn finds_a_world_writable_ancestor() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().canonicalize().unwrap();
        let inner = directory.join("inner");
        let link = directory.join("link");
        let file = inner.join("file");
        std::fs::create_dir(&inner).unwrap();
        std::fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let find_with_modes = |outer_mode: u32, inner_mode: u32, path: &Path| {
            for (path, mode) in [(&directory, outer_mode), (&inner, inner_mode)] {
                std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
            }
            find_world_writable_ancestor(path)
        };
        assert_eq!(find_with_modes(0o755, 0o775, &file), None);
        assert_eq!(find_with_modes(0o755, 0o777, &file), Some(inner.clone()));
        assert_eq!(find_with_modes(0o755, 0o777, &link), Some(inner.clone()));
        assert_eq!(find_with_modes(0o777, 0o755, &file), Some(directory.clone()));
        assert_eq!(find_with_modes(0o755, 0o1777, &file), None, "this user owns the file");
    }

    #[test]
    #[ignore = "needs root"]
    fn another_users_file_in_a_sticky_directory_is_replaceable() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().canonicalize().unwrap();
        std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o1777)).unwrap();
        let file = directory.join("file");
        std::fs::write(&file, "").unwrap();
        std::os::unix::fs::chown(&file, Some(65_534), None).unwrap();
        assert_eq!(find_world_writable_ancestor(&file), Some(directory));
    }

    #[test]
    fn finds_a_user_and_all_its_groups() {
        let users = "root:x:0:0::/root:/bin/sh\nbroken\nkms:x:998:997::/:/bin/false\n";
        let groups = "certs:x:110:www,kms\nkms:x:997:\nother:x:111:kms2\n";
        let kms = User { name: "kms".to_owned(), uid: 998, gids: vec![997, 110] };
        assert_eq!(User::parse("kms", users, groups), Some(kms));
        assert_eq!(User::parse("broken", users, groups), None);
    }

    #[test]
    fn only_one_permission_class_applies_to_a_user() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let metadata = file.path().metadata().unwrap();
        let owner = metadata.uid();
        let group = metadata.gid();
        for (mode, uid, gids, can_read) in [
            (0o400, owner, vec![], true),
            (0o044, owner, vec![group], false),
            (0o040, owner + 1, vec![group + 1, group], true),
            (0o604, owner + 1, vec![group], false),
            (0o604, owner + 1, vec![group + 1], true),
            (0o640, owner + 1, vec![], false),
        ] {
            file.as_file().set_permissions(std::fs::Permissions::from_mode(mode)).unwrap();
            let user = User { name: "kms".to_owned(), uid, gids };
            assert_eq!(user.has_permission(file.path(), READ), can_read, "{mode:o} {user:?}");
        }
    }
}
