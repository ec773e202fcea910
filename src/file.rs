//! Reads and replaces files, and checks who can read and write them.

use std::fs::{File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{OFlags, StatVfsMountFlags};
use tokio::sync::Semaphore;

pub(crate) use self::trusted::{is_protected, resolve_trusted};

mod trusted;

/// How long files may take to be read. They may be on a network mount that hangs.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The threads that may read files at the same time. A thread hangs as long as its file system does,
/// and the runtime needs other threads to look up names.
static THREADS: Semaphore = Semaphore::const_new(64);

/// Reads at most `limit` bytes of a regular file. The metadata is read from the open file, not from
/// the path, so it matches the bytes even if the file is replaced meanwhile.
pub(crate) fn read(path: &Path, limit: u64) -> io::Result<(Vec<u8>, Metadata)> {
    // Without NONBLOCK, opening a named pipe would wait for its writer.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    // Large enough for the whole file, because a buffer that grows would copy a secret.
    let size = usize::try_from(metadata.len().min(limit)).unwrap_or_default() + 64;
    let mut bytes = Vec::with_capacity(size);
    file.take(limit).read_to_end(&mut bytes)?;
    Ok((bytes, metadata))
}

/// The ownership and mode of a new file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Access {
    /// `None` means the user of this process.
    pub(crate) uid: Option<u32>,
    /// `None` means the group of this process.
    pub(crate) gid: Option<u32>,
    pub(crate) mode: u32,
}

impl Access {
    /// Only the user of this process can read and write the file.
    pub(crate) const PRIVATE: Self = Self { uid: None, gid: None, mode: 0o600 };
    /// Every user can read the file.
    pub(crate) const PUBLIC: Self = Self { uid: None, gid: None, mode: 0o644 };

    /// The same ownership and mode as an existing file.
    pub(crate) fn like(file: &Metadata) -> Self {
        Self { uid: Some(file.uid()), gid: Some(file.gid()), mode: file.mode() & 0o777 }
    }
}

/// Atomically creates or replaces the file at `path`. Other programs find either the old or the new content,
/// even after a power failure.
///
/// No symbolic link in the file's directory is followed, so that directory may belong to another user. The path
/// to the directory is followed as usual; see [`resolve_trusted`].
pub(crate) fn replace(path: &Path, bytes: &[u8], access: Access) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let next = path.with_file_name(format!(".{name}.new"));
    // A process that was killed may have left this file. If it stays, the next line fails.
    let _ = std::fs::remove_file(&next);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&next)?;
    // The daemon's systemd unit forbids `fchown`, even if it changes nothing.
    if access.uid.is_some() || access.gid.is_some() {
        fchown(&file, access.uid, access.gid)?;
    }
    file.set_permissions(Permissions::from_mode(access.mode))?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&next, path)?;
    File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

/// Whether both paths lead to the same file. Follows symbolic links.
pub(crate) fn is_same(one: &Path, other: &Path) -> bool {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    real(one) == real(other)
}

/// Runs `work`, which reads files, on a thread that serves no calls.
///
/// # Errors
/// When the file system does not answer within 5 s.
pub(crate) async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let result = async {
        let permit = THREADS.acquire().await.map_err(io::Error::other)?;
        let work = tokio::task::spawn_blocking(move || {
            let result = work();
            drop(permit);
            result
        });
        work.await.map_err(io::Error::other)
    };
    tokio::time::timeout(TIMEOUT, result).await.unwrap_or_else(|_| {
        Err(io::Error::new(io::ErrorKind::TimedOut, "the file system does not answer"))
    })
}

/// Whether every user, or a group other than this process's own, can write to a file or folder.
pub(crate) fn is_shared(metadata: &Metadata) -> bool {
    let (mode, own_group) = (metadata.mode(), rustix::process::getegid().as_raw());
    mode & 0o002 != 0 || (mode & 0o020 != 0 && metadata.gid() != own_group)
}

/// Finds a folder above `path` in which any user can replace the file or a folder that leads to it.
/// In a folder with the sticky bit, like `/tmp`, only the owner of an entry can replace it, so the
/// owner must be root or this process's user. Read-only mounts are safe even with mode 0777, which
/// Kubernetes uses for a `ConfigMap`.
pub(crate) fn replaceable_in(path: &Path) -> Option<PathBuf> {
    let own = rustix::process::geteuid().as_raw();
    let is_trusted = |path: &Path| {
        path.symlink_metadata().is_ok_and(|metadata| metadata.uid() == 0 || metadata.uid() == own)
    };
    let is_read_only = |folder: &Path| {
        rustix::fs::statvfs(folder).is_ok_and(|fs| fs.f_flag.contains(StatVfsMountFlags::RDONLY))
    };
    let is_open = |(entry, folder): &(&Path, &Path)| {
        let mode = folder.metadata().map_or(0, |metadata| metadata.mode());
        mode & 0o002 != 0 && (mode & 0o1000 == 0 || !is_trusted(entry)) && !is_read_only(folder)
    };
    // Both a symbolic link and the file that it leads to can be replaced.
    let real = path.canonicalize().ok()?;
    let pairs = |path| Path::ancestors(path).zip(Path::ancestors(path).skip(1));
    pairs(path).chain(pairs(&real)).find(is_open).map(|(_, folder)| folder.to_owned())
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct User {
    name: String,
    uid: u32,
    /// The primary group and all others.
    gids: Vec<u32>,
}

/// The folder that the packages create for the configuration and the files that it names.
const FOLDER: &str = "/etc/vault-kms-proxy";

pub(crate) const USERS: &str = "/etc/passwd";
pub(crate) const GROUPS: &str = "/etc/group";

// === impl User ===

impl User {
    /// Looks up `name` in `/etc/passwd`, and its groups in `/etc/group`.
    pub(crate) fn find(name: &str) -> Option<Self> {
        let text = |path| std::fs::read_to_string(path).unwrap_or_default();
        Self::parse(name, &text(USERS), &text(GROUPS))
    }

    /// `users` and `groups` are the texts of a passwd(5) and a group(5) file.
    fn parse(name: &str, users: &str, groups: &str) -> Option<Self> {
        let id = |text: &str| text.parse::<u32>().ok();
        let (uid, gid) = entries(users).find_map(|fields| match fields[..] {
            [user, _, uid, gid, ..] if user == name => id(uid).zip(id(gid)),
            _ => None,
        })?;
        let others = entries(groups).filter_map(|fields| match fields[..] {
            [_, _, gid, members] if members.split(',').any(|member| member == name) => id(gid),
            _ => None,
        });
        let gids = std::iter::once(gid).chain(others).collect();
        Some(Self { name: name.to_owned(), uid, gids })
    }

    /// The user who has started a process, and its groups. `status` is the text of `/proc/PID/status`. The owner
    /// of that file can be another user.
    pub(crate) fn of_process(status: &str) -> Option<Self> {
        let ids = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
            line.split_whitespace().map_while(|id| id.parse().ok())
        };
        let gids = ids("Gid:").take(1).chain(ids("Groups:")).collect();
        Some(Self { name: String::new(), uid: ids("Uid:").next()?, gids })
    }

    /// A user who has no name on this machine, such as that of a container.
    pub(crate) fn with_ids(uid: u32, gids: Vec<u32>) -> Self {
        Self { name: String::new(), uid, gids }
    }

    /// Whether the modes of `file` and of its directory let this user read it. A container that mounts the directory
    /// does not pass through the directories above.
    pub(crate) fn can_read_mounted(&self, file: &Path) -> bool {
        let can_enter = file.parent().is_none_or(|directory| self.has_bit(directory, 1));
        file.exists() && can_enter && self.has_bit(file, 4)
    }

    /// The primary group.
    pub(crate) fn gid(&self) -> Option<u32> {
        self.gids.first().copied()
    }

    /// Whether this user can connect to `socket`.
    pub(crate) fn can_connect(&self, socket: &Path) -> bool {
        self.uid == 0 || socket.exists() && self.has_bit(socket, 2)
    }

    /// What prevents this user from reading `path`, and what to do. This does not try to open the
    /// file, because the process may run as root, which can read every file.
    pub(crate) fn why_unreadable(&self, path: &Path) -> Option<(String, String)> {
        let path = path.canonicalize().ok()?;
        let bits = std::iter::once(4).chain(std::iter::repeat(1));
        let (closed, _) =
            path.ancestors().zip(bits).find(|(path, bit)| !self.has_bit(path, *bit))?;
        let (user, file, closed) = (&self.name, path.display(), closed.display());
        Some((
            format!("the user {user} cannot read {file}, because of the mode of {closed}"),
            format!(
                "put the file into {FOLDER}, and run: chgrp -R {user} {FOLDER}; \
                 chmod -R g+rX {FOLDER}"
            ),
        ))
    }

    /// Whether this user can change the file at `path`, or replace it in one of its folders.
    pub(crate) fn can_change(&self, path: &Path) -> bool {
        path.canonicalize().is_ok_and(|path| path.ancestors().any(|path| self.has_bit(path, 2)))
    }

    /// Whether the mode of `path` grants this user `bit`: 4 to read, 2 to write, 1 to enter a folder.
    fn has_bit(&self, path: &Path, bit: u32) -> bool {
        let Ok(metadata) = path.metadata() else { return true };
        let shift = if metadata.uid() == self.uid {
            6
        } else if self.gids.contains(&metadata.gid()) {
            3
        } else {
            0
        };
        (metadata.mode() >> shift) & bit != 0 || has_acl(path)
    }
}

/// Whether the file has an access control list, which can grant more than its mode shows.
fn has_acl(path: &Path) -> bool {
    rustix::fs::getxattr_query(path, "system.posix_acl_access").is_ok()
}

/// The lines of a passwd(5) or group(5) file, split into fields.
pub(crate) fn entries(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| line.split(':').collect())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hanging_file_system_causes_an_error() {
        let (release, hangs) = std::sync::mpsc::channel::<()>();
        let read = tokio::spawn(on_thread(move || hangs.recv()));
        tokio::task::yield_now().await;
        tokio::time::advance(TIMEOUT).await;
        assert_eq!(read.await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(release);
    }

    #[test]
    fn reads_only_regular_files_and_not_beyond_the_limit() {
        let folder = tempfile::tempdir().unwrap();
        let (text, pipe) = (folder.path().join("text"), folder.path().join("pipe"));
        std::fs::write(&text, "abcdef").unwrap();
        assert_eq!(read(&text, 3).unwrap().0, b"abc");
        mknodat(CWD, &pipe, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
        for path in [pipe.as_path(), folder.path()] {
            assert_eq!(read(path, 3).unwrap_err().to_string(), "it is not a regular file");
        }
    }

    #[test]
    fn a_folder_that_every_user_can_write_is_found() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path().canonicalize().unwrap();
        let (inner, link) = (folder.join("inner"), folder.join("link"));
        let file = inner.join("file");
        std::fs::create_dir(&inner).unwrap();
        std::fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let found = |outer: u32, inner_mode: u32, path: &Path| {
            for (path, mode) in [(&folder, outer), (&inner, inner_mode)] {
                std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
            }
            replaceable_in(path)
        };
        assert_eq!(found(0o755, 0o775, &file), None);
        assert_eq!(found(0o755, 0o777, &file), Some(inner.clone()));
        assert_eq!(found(0o755, 0o777, &link), Some(inner.clone()));
        assert_eq!(found(0o777, 0o755, &file), Some(folder.clone()));
        assert_eq!(found(0o755, 0o1777, &file), None, "this user owns the file");
    }

    #[test]
    #[ignore = "needs root"]
    fn another_users_file_in_a_sticky_directory_is_replaceable() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path().canonicalize().unwrap();
        std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o1777)).unwrap();
        let file = directory.join("file");
        std::fs::write(&file, "").unwrap();
        std::os::unix::fs::chown(&file, Some(65_534), None).unwrap();
        assert_eq!(replaceable_in(&file), Some(directory));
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
    fn one_class_of_the_mode_counts_for_a_user() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let metadata = file.path().metadata().unwrap();
        let (owner, group) = (metadata.uid(), metadata.gid());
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
            assert_eq!(user.has_bit(file.path(), 4), can_read, "{mode:o} {user:?}");
        }
    }
}
