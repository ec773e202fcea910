//! Tests that load a whole configuration file and check the resulting settings or diagnostics.

mod accepted;
mod changes;
mod documents;
mod hostile;
mod known_keys;
mod limits;
mod oracle;
mod rejected;
mod sources;
mod templates;
mod traces;

use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use secrecy::ExposeSecret as _;

use super::load::load_with;
use super::report::{AuthRequirement, FileStatus};
use super::settings::{AuthSettings, Login, SecretSource};
use super::{FileFormat, Flags, LoadedConfig, Problems, Sources};

/// A minimal valid file.
const MINIMAL: &str = "keyNames: [kube]\naddr: https://v:8200\ntokenFile: /t\n";

/// A configuration file in a temporary directory, plus the other inputs to `load`.
struct Case {
    _directory: tempfile::TempDir,
    config: PathBuf,
    sources: Sources,
    /// Fake statuses for the files that the configuration refers to. By default, paths under
    /// `/var/lib` are directories, and all other paths are files with mode 0600.
    files: HashMap<PathBuf, FileStatus>,
}

// === impl Case ===

impl Case {
    fn new(name: &str, content: impl AsRef<[u8]>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let config = directory.path().join(name);
        std::fs::write(&config, content).unwrap();
        let sources = Sources { file: Some(config.clone()), ..Sources::default() };
        let case = Self { _directory: directory, config, sources, files: HashMap::new() };
        case.with_mode(0o600)
    }

    fn yaml(content: &str) -> Self {
        Self::new("vkp.yaml", content)
    }

    fn with_mode(self, mode: u32) -> Self {
        let permissions = std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(&self.config, permissions).unwrap();
        self
    }

    /// Loads the file in the Oracle plugin's format.
    fn oracle(mut self) -> Self {
        self.sources.format = FileFormat::Oracle;
        self
    }

    fn env(mut self, name: &str, value: &str) -> Self {
        self.sources.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    fn flags(mut self, flags: Flags) -> Self {
        self.sources.flags = flags;
        self
    }

    /// Sets the fake status of a file that the configuration refers to.
    fn file(mut self, path: &str, status: FileStatus) -> Self {
        self.files.insert(path.into(), status);
        self
    }

    fn load(&self) -> Result<LoadedConfig, Problems> {
        let inspect = |path: &Path| {
            let fallback = if path.starts_with("/var/lib") {
                FileStatus::Directory { mode: 0o700 }
            } else {
                FileStatus::Readable { mode: 0o600 }
            };
            self.files.get(path).cloned().unwrap_or(fallback)
        };
        load_with(&self.sources, Some(&inspect), None, AuthRequirement::Required)
    }

    /// Asserts that the configuration is valid, and returns it.
    #[track_caller]
    fn accepted(&self) -> LoadedConfig {
        self.load().unwrap_or_else(|problems| panic!("rejected:\n{problems}"))
    }

    /// Asserts that the configuration is rejected, and returns all diagnostics with the temporary
    /// directory stripped from their paths.
    #[track_caller]
    fn errors(&self) -> String {
        let text = match self.load() {
            Ok(loaded) => panic!("accepted: {loaded:?}"),
            Err(problems) => problems.to_string(),
        };
        self.strip_directory(&text)
    }

    fn warnings(&self) -> Vec<String> {
        let warnings = self.accepted().warnings;
        warnings.iter().map(|warning| self.strip_directory(&warning.to_string())).collect()
    }

    fn strip_directory(&self, text: &str) -> String {
        let directory = self.config.parent().unwrap();
        text.replace(&format!("{}/", directory.display()), "")
    }
}

/// Formats auth settings as `METHOD at MOUNT: NAME=VALUE, …`. A value that is read from a file is
/// shown as `@PATH`.
pub(crate) fn describe_auth(auth: &AuthSettings) -> String {
    let text = |source: &SecretSource| match source {
        SecretSource::Inline(value) => value.expose_secret().to_owned(),
        SecretSource::File(path) => format!("@{}", path.display()),
    };
    match auth {
        AuthSettings::Token(source) => format!("token {}", text(source)),
        AuthSettings::Login(Login { method, mount, fields, .. }) => {
            let fields = fields.iter().map(|(name, source)| format!("{name}={}", text(source)));
            format!("{method} at {mount}: {}", fields.collect::<Vec<_>>().join(", "))
        }
    }
}
