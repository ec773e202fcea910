//! Collects configuration problems, and checks the files that the configuration refers to without
//! opening them.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::diagnostics::{Location, Problem};
use super::merged::{Field, Locations};
use crate::file::User;
use crate::text::shorten;

/// Collects problems while a configuration is read.
///
/// After reporting an error, a function may return an incomplete value, because `load` rejects
/// every configuration with an error.
pub(super) struct Report<'a> {
    /// The format of the file. The checks are less strict for [`FileFormat::Oracle`].
    pub(super) format: FileFormat,
    /// Inspects a file system path. This is [`inspect_on_disk`], or a fake in tests. `None` skips
    /// all file checks.
    pub(super) inspect: Option<&'a dyn Fn(&Path) -> FileStatus>,
    /// If set, each file that this user cannot read is reported.
    pub(super) user: Option<&'a User>,
    pub(super) auth: AuthRequirement,
    /// The configuration file's permission bits. 0 if files are not checked.
    pub(super) config_mode: u32,
    /// The locations of the values read so far.
    pub(super) locations: Locations,
    /// The problems found so far.
    pub(super) problems: Vec<Problem>,
}

/// Whether the configuration must have a usable auth method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AuthRequirement {
    /// The command logs in to Vault.
    Required,
    /// The command does not log in, so neither a missing auth method nor the role ID from the
    /// example files is reported.
    Optional,
}

/// The format of the configuration file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FileFormat {
    /// This project's format, in which unknown keys are errors.
    #[default]
    Native,
    /// The format of Oracle's KMS plugin for Vault ("the Oracle plugin"). Mistakes that the
    /// Oracle plugin tolerates produce warnings instead of errors.
    Oracle,
}

/// What exists at a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FileStatus {
    /// A regular file that this process can read.
    Readable {
        /// The permission bits.
        mode: u32,
    },
    /// A file that this process cannot read, and the reason.
    Unreadable(String),
    Directory {
        /// The permission bits.
        mode: u32,
    },
    /// A device, a pipe or a socket.
    Special,
    /// The path does not exist.
    Missing,
}

/// How sensitive a file's content is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileKind {
    /// Not a secret.
    Public,
    /// The private key of a certificate, or the state key.
    PrivateKey,
    /// A secret that is read at each login. The file may not exist yet.
    LoginSecret,
}

/// A value that is quoted in a message is truncated after this many characters.
const MAX_QUOTED_CHARS: usize = 80;

/// The mode bits that allow all users to read and write a file.
pub(super) const WORLD_READ_WRITE: u32 = 0o006;

/// The mode bit that allows all users to write to a file, or to connect to a socket.
pub(super) const WORLD_WRITE: u32 = 0o002;

/// Escapes and truncates `text`, so that it can be quoted in a one-line message.
pub(super) fn printable(text: &str) -> String {
    shorten(text.escape_debug().to_string(), MAX_QUOTED_CHARS)
}

/// Inspects `path`, following symbolic links.
pub(super) fn inspect_on_disk(path: &Path) -> FileStatus {
    let metadata = match std::fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == ErrorKind::NotFound => return FileStatus::Missing,
        Err(error) => return FileStatus::Unreadable(error.to_string()),
    };
    let mode = metadata.mode() & 0o7777;
    if metadata.is_dir() {
        return FileStatus::Directory { mode };
    }
    if !metadata.is_file() {
        return FileStatus::Special;
    }
    match access(path, Access::READ_OK) {
        Ok(()) => FileStatus::Readable { mode },
        Err(error) => FileStatus::Unreadable(std::io::Error::from(error).to_string()),
    }
}

// === impl Report ===

impl Report<'_> {
    /// Reports an error in the setting at the dotted `path`, such as `socket.mode`.
    pub(super) fn error(
        &mut self,
        path: &str,
        message: impl Into<String>,
        advice: impl Into<String>,
    ) {
        let location = self.locations.find(path);
        self.problems.push(Problem::error(path, location, message, advice));
    }

    /// Reports a warning about the setting at the dotted `path`.
    pub(super) fn warn(
        &mut self,
        path: &str,
        message: impl Into<String>,
        advice: impl Into<String>,
    ) {
        let location = self.locations.find(path);
        self.problems.push(Problem::warning(path, location, message, advice));
    }

    /// Reports an error, or a warning if the file is in the Oracle plugin's format. Use this for
    /// mistakes that the Oracle plugin tolerates.
    pub(super) fn error_if_native_format(
        &mut self,
        path: &str,
        message: impl Into<String>,
        advice: impl Into<String>,
    ) {
        self.add_tolerable(Problem::error(path, self.locations.find(path), message, advice));
    }

    /// Like [`Self::error_if_native_format`], for an `error` that already has its location.
    pub(super) fn add_tolerable(&mut self, error: Problem) {
        self.problems.push(Problem { is_error: self.format == FileFormat::Native, ..error });
    }

    /// Reports that the whole file cannot be used. Always returns `None`.
    pub(super) fn reject_file<T>(
        &mut self,
        message: impl Into<String>,
        advice: impl Into<String>,
    ) -> Option<T> {
        self.error("", message, advice);
        None
    }

    /// Reads an absolute file system path. The Oracle plugin's format also allows a relative path,
    /// which must exist unless the file is public.
    pub(super) fn read_path(&mut self, field: &Field<'_>, kind: FileKind) -> PathBuf {
        let path = PathBuf::from(field.as_str());
        if path.is_absolute() {
            return path;
        }

        // Do not quote the value, because the operator may have entered the secret itself instead
        // of the path to its file. An accepted value appears in later errors and in `/configz`.
        let message = "this is a relative path, or not a path at all";
        let advice = "use an absolute path, starting with `/`";
        match self.inspect.map(|inspect| inspect(&path)) {
            Some(FileStatus::Missing | FileStatus::Unreadable(_)) if kind != FileKind::Public => {
                let message =
                    format!("{message}, and no such file is readable in the working directory");
                self.error(&field.path, message, advice);
            }
            _ => self.error_if_native_format(&field.path, message, advice),
        }
        path
    }

    /// Reads the path of a file, and checks that the file can be used.
    pub(super) fn read_file_path(&mut self, field: &Field<'_>, kind: FileKind) -> PathBuf {
        let path = self.read_path(field, kind);
        // Do not inspect a relative path. `read_path` has already reported it, and the value may
        // really be a secret, which the messages below would reveal.
        let Some(inspect) = self.inspect.filter(|_| path.is_absolute()) else { return path };
        let name = path.display();
        let (message, advice) = match inspect(&path) {
            FileStatus::Readable { mode } => {
                self.check_world_access(&field.path, &path, mode, kind);
                self.check_readable(&field.path, &path);
                return path;
            }
            FileStatus::Missing if kind == FileKind::LoginSecret => {
                let advice = "create the file, or correct the path; every login fails until then";
                self.warn(&field.path, format!("file {name} does not exist yet"), advice);
                return path;
            }
            FileStatus::Missing => (format!("file {name} does not exist"), "correct the path"),
            FileStatus::Directory { .. } => {
                (format!("{name} is a directory, not a file"), "add the file name to the path")
            }
            FileStatus::Special => (format!("{name} is not a regular file"), "correct the path"),
            FileStatus::Unreadable(reason) => (
                format!("{name} cannot be read: {reason}"),
                "make it readable by the user that the daemon runs as",
            ),
        };
        self.error(&field.path, message, advice);
        path
    }

    /// Reports a problem if any user can modify or replace `file`, or can read a secret in it.
    /// `key` is the setting that refers to the file.
    pub(super) fn check_world_access(&mut self, key: &str, file: &Path, mode: u32, kind: FileKind) {
        self.check_mode(key, file, mode, kind);
        if let Some(directory) = crate::file::find_world_writable_ancestor(file) {
            let message = format!(
                "any user can replace {} because {} is world-writable",
                file.display(),
                directory.display()
            );
            let advice =
                "move it to a directory that only root can write to, such as /etc/vault-kms-proxy";
            match kind {
                // This is only a warning, because Vault Agent may write the secret into a
                // Kubernetes `emptyDir` volume, and such volumes have mode 0777.
                FileKind::LoginSecret => self.warn(key, message, advice),
                FileKind::Public | FileKind::PrivateKey => {
                    self.error_if_native_format(key, message, advice)
                }
            }
        }
    }

    /// Reports a problem if the daemon's user cannot read `file`. `key` is the setting that refers
    /// to the file.
    pub(super) fn check_readable(&mut self, key: &str, file: &Path) {
        if let Some((message, advice)) = self.user.and_then(|user| user.why_unreadable(file)) {
            self.error_if_native_format(key, message, advice);
        }
    }

    /// Reports a problem if `mode` allows any user to modify `file`, or to read a secret in it.
    fn check_mode(&mut self, key: &str, file: &Path, mode: u32, kind: FileKind) {
        let contains_secret = kind != FileKind::Public;
        let file = file.display();
        let (problem, bits) = if contains_secret && mode & WORLD_READ_WRITE != 0 {
            (format!("{file} contains a secret, but any user can access it"), "rwx")
        } else if mode & WORLD_WRITE != 0 {
            (format!("any user can modify {file}"), "w")
        } else {
            return;
        };
        let message = format!("{problem} (mode {mode:04o})");
        self.error_if_native_format(key, message, format!("run: chmod o-{bits} {file}"));
    }

    /// Warns that `field` holds a secret inline, and recommends `file_setting`, the equivalent
    /// setting that takes the path to a file.
    pub(super) fn warn_inline_secret(&mut self, field: &Field<'_>, file_setting: &str) {
        let advice =
            format!("move it to a file with mode 0600, and set {file_setting} to the file's path");
        let Some(Location::Position { file, .. }) = self.locations.find(&field.path) else {
            let message = "an environment variable contains a secret, which can leak to child \
                           processes and crash reports";
            return self.warn(&field.path, message, advice);
        };
        self.warn(&field.path, "the configuration file contains a secret", advice);
        // The configuration file must now be protected like any other file with a login secret.
        self.check_mode(&field.path, &file, self.config_mode, FileKind::LoginSecret);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn detects_each_kind_of_path() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        std::fs::write(path("file"), "x").unwrap();
        let permissions = std::fs::Permissions::from_mode(0o640);
        std::fs::set_permissions(path("file"), permissions).unwrap();
        symlink(path("file"), path("link")).unwrap();
        symlink(path("nothing"), path("dangling")).unwrap();
        let permissions = std::fs::Permissions::from_mode(0o750);
        std::fs::set_permissions(directory.path(), permissions).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(path("socket")).unwrap();
        assert_eq!(inspect_on_disk(&path("file")), FileStatus::Readable { mode: 0o640 });
        assert_eq!(inspect_on_disk(&path("link")), FileStatus::Readable { mode: 0o640 });
        assert_eq!(inspect_on_disk(&path("dangling")), FileStatus::Missing);
        assert_eq!(inspect_on_disk(&path("nothing")), FileStatus::Missing);
        assert_eq!(inspect_on_disk(&path("socket")), FileStatus::Special);
        assert_eq!(inspect_on_disk(directory.path()), FileStatus::Directory { mode: 0o750 });
        assert!(matches!(inspect_on_disk(&path("file/below")), FileStatus::Unreadable(_)));
    }
}
