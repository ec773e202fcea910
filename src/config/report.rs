//! Collects the problems of a configuration, and checks the files that the configuration names
//! without opening them.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::diagnostics::{Place, Problem};
use super::merged::{Field, Places};
use crate::file::User;
use crate::text::shorten;

/// Collects problems while a configuration is read.
///
/// After reporting an error, a function may return an incomplete value, because `load` rejects
/// every configuration with an error.
pub(super) struct Report<'a> {
    /// The format of the file. The checks are less strict for the Oracle plugin's format.
    pub(super) form: FileForm,
    /// Finds out what exists at a path: [`on_disk`], or a fake in tests. `None` skips the checks of
    /// files.
    pub(super) look: Option<&'a dyn Fn(&Path) -> FileFacts>,
    /// If set, each file that this user cannot read is reported.
    pub(super) user: Option<&'a User>,
    /// Whether a missing login method, and the sample role ID, are errors.
    pub(super) needs_login: bool,
    /// The configuration file's permission bits. 0 if files are not checked.
    pub(super) config_mode: u32,
    /// Where each value that was read so far is written.
    pub(super) places: Places,
    /// The problems found so far.
    pub(super) problems: Vec<Problem>,
}

/// The format of the configuration file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FileForm {
    /// Our own format: unknown keys are errors.
    #[default]
    Ours,
    /// The format of Oracle's KMS plugin. Mistakes that it accepts are warnings, not errors.
    Oracle,
}

/// What exists at a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FileFacts {
    /// A regular file that this process can read.
    Readable {
        /// The permission bits.
        mode: u32,
    },
    /// A file that this process cannot read, and the reason.
    Unreadable(String),
    Folder {
        /// The permission bits.
        mode: u32,
    },
    /// A device, a pipe or a socket.
    Special,
    /// The path does not exist.
    Missing,
}

/// What a file contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileKind {
    /// No secret.
    Public,
    /// The private key of a certificate.
    Key,
    /// A secret that is read at each login. The file may not exist yet.
    LoginSecret,
}

/// Makes `text` fit into a message: one line, at most 80 characters.
pub(super) fn shown(text: &str) -> String {
    shorten(text.escape_debug().to_string(), 80)
}

/// Finds out what exists at `path`, and follows symbolic links.
pub(super) fn on_disk(path: &Path) -> FileFacts {
    let metadata = match std::fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == ErrorKind::NotFound => return FileFacts::Missing,
        Err(error) => return FileFacts::Unreadable(error.to_string()),
    };
    let mode = metadata.mode() & 0o7777;
    if metadata.is_dir() {
        return FileFacts::Folder { mode };
    }
    if !metadata.is_file() {
        return FileFacts::Special;
    }
    match access(path, Access::READ_OK) {
        Ok(()) => FileFacts::Readable { mode },
        Err(error) => FileFacts::Unreadable(std::io::Error::from(error).to_string()),
    }
}

// === impl Report ===

impl Report<'_> {
    /// Reports an error in the value at `path`.
    pub(super) fn error(&mut self, path: &str, what: impl Into<String>, advice: impl Into<String>) {
        let place = self.places.of_key(path);
        self.problems.push(Problem::error(path, place, what, advice));
    }

    /// Reports a warning about the value at `path`.
    pub(super) fn warn(&mut self, path: &str, what: impl Into<String>, advice: impl Into<String>) {
        let place = self.places.of_key(path);
        self.problems.push(Problem::warning(path, place, what, advice));
    }

    /// Reports an error. In the Oracle plugin's format it is only a warning, because that plugin
    /// accepts the value.
    pub(super) fn error_unless_oracle(
        &mut self,
        path: &str,
        what: impl Into<String>,
        advice: impl Into<String>,
    ) {
        match self.form {
            FileForm::Ours => self.error(path, what, advice),
            FileForm::Oracle => self.warn(path, what, advice),
        }
    }

    /// Reports that the whole file cannot be used. Always returns `None`.
    pub(super) fn reject<T>(
        &mut self,
        what: impl Into<String>,
        advice: impl Into<String>,
    ) -> Option<T> {
        self.error("", what, advice);
        None
    }

    /// Reads an absolute path.
    pub(super) fn path(&mut self, field: &Field<'_>) -> PathBuf {
        let path = PathBuf::from(field.text());
        if !path.is_absolute() {
            // Do not show the text: it may be the secret itself instead of the path of its file.
            let what = "this is a relative path, or not a path at all";
            let advice = "write the absolute path, beginning with `/`";
            self.error_unless_oracle(&field.path, what, advice);
        }
        path
    }

    /// Reads the path of a file, and checks that the file can be used.
    pub(super) fn file(&mut self, field: &Field<'_>, kind: FileKind) -> PathBuf {
        let path = self.path(field);
        // A relative path was already reported, and the messages below would show a secret.
        let Some(look) = self.look.filter(|_| path.is_absolute()) else { return path };
        let name = path.display();
        let (what, advice) = match look(&path) {
            FileFacts::Readable { mode } => {
                self.exposure(&field.path, &path, mode, kind);
                if kind != FileKind::Key {
                    self.readability(&field.path, &path); // for a key, this depends on the login
                }
                return path;
            }
            FileFacts::Missing if kind == FileKind::LoginSecret => {
                let advice = "write it, or correct the path; until then every login fails";
                self.warn(&field.path, format!("file {name} does not exist yet"), advice);
                return path;
            }
            FileFacts::Missing if path.starts_with("/etc/kubernetes/pki") => {
                (format!("file {name} does not exist"), "kubeadm creates it when this node joins")
            }
            FileFacts::Missing => (format!("file {name} does not exist"), "correct the path"),
            FileFacts::Folder { .. } => {
                (format!("{name} is a folder, not a file"), "write the path of the file in it")
            }
            FileFacts::Special => (format!("{name} is not a regular file"), "correct the path"),
            FileFacts::Unreadable(why) => (
                format!("{name} cannot be read: {why}"),
                "make it readable for the user that the daemon runs as",
            ),
        };
        self.error(&field.path, what, advice);
        path
    }

    /// Reports if every user can change or replace `file`, or access a secret in it. `key` is the
    /// setting that names it.
    pub(super) fn exposure(&mut self, key: &str, file: &Path, mode: u32, kind: FileKind) {
        self.mode(key, file, mode, kind != FileKind::Public);
        if let Some(folder) = crate::file::replaceable_in(file) {
            let (file, folder) = (file.display(), folder.display());
            let what =
                format!("every user can replace {file}, because every user can write to {folder}");
            let advice =
                "move it into a folder that only root can write, such as /etc/vault-kms-proxy";
            match kind {
                // This is only a warning, because Vault Agent may write the secret into a
                // Kubernetes `emptyDir`, which has mode 0777.
                FileKind::LoginSecret => self.warn(key, what, advice),
                FileKind::Public | FileKind::Key => self.error_unless_oracle(key, what, advice),
            }
        }
    }

    /// Reports if the daemon's user cannot read `file`.
    pub(super) fn readability(&mut self, key: &str, file: &Path) {
        if let Some((what, advice)) = self.user.and_then(|user| user.why_unreadable(file)) {
            self.error_unless_oracle(key, what, advice);
        }
    }

    /// Reports if the mode of `file` lets every user change it, or access a secret in it.
    fn mode(&mut self, key: &str, file: &Path, mode: u32, is_secret: bool) {
        let file = file.display();
        let (what, bits) = if is_secret && mode & 0o006 != 0 {
            (format!("{file} contains a secret, but every user can access it"), "rwx")
        } else if mode & 0o002 != 0 {
            (format!("every user can change {file}"), "w")
        } else {
            return;
        };
        let what = format!("{what} (mode {mode:04o})");
        self.error_unless_oracle(key, what, format!("run: chmod o-{bits} {file}"));
    }

    /// Warns that `field` contains a secret, and recommends `file_key`, the key for a file.
    pub(super) fn inline_secret(&mut self, field: &Field<'_>, file_key: &str) {
        let advice =
            format!("write it to a file with mode 0600, and set {file_key} to the file's path");
        let Some(Place::Position { file, .. }) = self.places.of_key(&field.path) else {
            let what = "an environment variable contains a secret, which child processes and \
                        crash reports can copy";
            return self.warn(&field.path, what, advice);
        };
        self.warn(&field.path, "the configuration file contains a secret", advice);
        self.mode(&field.path, &file, self.config_mode, true);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn detects_each_kind_of_path() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        std::fs::write(at("file"), "x").unwrap();
        let permissions = std::fs::Permissions::from_mode(0o640);
        std::fs::set_permissions(at("file"), permissions).unwrap();
        symlink(at("file"), at("link")).unwrap();
        symlink(at("nothing"), at("dangling")).unwrap();
        let permissions = std::fs::Permissions::from_mode(0o750);
        std::fs::set_permissions(folder.path(), permissions).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(at("socket")).unwrap();
        assert_eq!(on_disk(&at("file")), FileFacts::Readable { mode: 0o640 });
        assert_eq!(on_disk(&at("link")), FileFacts::Readable { mode: 0o640 });
        assert_eq!(on_disk(&at("dangling")), FileFacts::Missing);
        assert_eq!(on_disk(&at("nothing")), FileFacts::Missing);
        assert_eq!(on_disk(&at("socket")), FileFacts::Special);
        assert_eq!(on_disk(folder.path()), FileFacts::Folder { mode: 0o750 });
        assert!(matches!(on_disk(&at("file/below")), FileFacts::Unreadable(_)));
    }
}
