//! Reads the sources and merges them with figment. The precedence, highest first, is: flags,
//! environment, file, defaults. `settings` turns the result into [`Settings`].

mod environment;

use std::path::{Path, PathBuf};

use figment::Figment;
use figment::providers::Serialized;
use figment::value::{Dict, Value};
use serde::{Deserialize, Serialize};

use super::diagnostics::{Place, Problem, Problems};
use super::file;
use super::file::conform;
use super::file::schema::{FILE, Shape, defaults};
use super::merged::{Field, Places};
use super::outline::Outline;
use super::report::{FileFacts, Report, on_disk};
use super::settings::{self, Settings};
use super::{KUBEADM_CERTIFICATE, KUBEADM_KEY};
use crate::file::User;

pub use super::report::FileForm;

/// Everything that a configuration is read from. It has no `Debug`, because variables may be secrets.
#[derive(Clone, Default)]
pub struct Sources {
    /// The configuration file. Without one, the environment and the flags must contain everything.
    pub file: Option<PathBuf>,
    pub environment: Vec<(String, String)>,
    /// Command-line flags.
    pub flags: Flags,
    pub form: FileForm,
}

/// The flags that override the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Flags {
    pub socket: Option<String>,
    pub log_level: Option<String>,
    pub log_format: Option<String>,
    pub admin_listen: Option<String>,
    pub state_dir: Option<String>,
}

/// A valid configuration.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The settings that the daemon runs with.
    pub settings: Settings,
    /// Warnings, in the order of the file.
    pub warnings: Vec<Problem>,
    /// Where each value was written.
    pub places: Places,
    /// Every value, without secrets.
    pub outline: Outline,
}

/// A value from a flag or a variable: its key path, the value, and its place.
type Single = (String, Value, Place);

/// Reads and validates the configuration. This has no side effects. Files that the configuration
/// names are checked, but not opened.
///
/// # Errors
/// If the configuration is invalid. The result contains all errors and warnings.
pub fn load(sources: &Sources) -> Result<Loaded, Problems> {
    load_for(None, sources)
}

/// Like [`load`], and also reports files that `user` cannot read.
pub(crate) fn load_for(user: Option<&User>, sources: &Sources) -> Result<Loaded, Problems> {
    load_with(sources, Some(&on_disk), user, true)
}

/// Like [`load`], but accepts that kubeadm has not created its client certificate yet.
pub(crate) fn load_before_kubeadm(sources: &Sources) -> Result<Loaded, Problems> {
    let look = |path: &Path| match on_disk(path) {
        FileFacts::Missing if [KUBEADM_CERTIFICATE, KUBEADM_KEY].map(Path::new).contains(&path) => {
            FileFacts::Readable { mode: 0o600 }
        }
        facts => facts,
    };
    load_with(sources, Some(&look), None, true)
}

/// Like [`load`], but ignores the place and mode of the configuration file, and does not check the files
/// that it names.
pub(crate) fn load_without_files(sources: &Sources) -> Result<Loaded, Problems> {
    load_with(sources, None, None, true)
}

/// Like [`load_without_files`], and also accepts a configuration without a usable login.
pub(crate) fn load_without_login(sources: &Sources) -> Result<Loaded, Problems> {
    load_with(sources, None, None, false)
}

/// [`Report`] describes `look`, `user` and `needs_login`.
pub(super) fn load_with(
    sources: &Sources,
    look: Option<&dyn Fn(&Path) -> FileFacts>,
    user: Option<&User>,
    needs_login: bool,
) -> Result<Loaded, Problems> {
    let (form, places, problems) = (sources.form, Places::default(), Vec::new());
    let mut report = Report { form, look, user, needs_login, config_mode: 0, places, problems };
    let mut merged = Figment::from(Serialized::defaults(defaults(FILE)));
    if let Some(path) = &sources.file {
        report.places.set("", Place::File(path.as_path().into()));
        let Some(entries) = file::read(path, &mut report) else {
            return Err(Problems::new(report.problems));
        };
        let values = conform::block(&mut report, entries, Shape::Block(FILE), "");
        merged = merged.merge(Serialized::defaults(values));
    }
    let variables = environment::own(&sources.environment, &mut report);
    merged = merge(merged, variables, &mut report);
    merged = merge(merged, sources.flags.values(form), &mut report);
    let root = all(&merged);
    let others = environment::others(&sources.environment, &Field::root(&root));
    merged = merge(merged, others, &mut report);

    let root = all(&merged);
    let root = Field::root(&root);
    let settings = settings::read(&mut report, &root);
    let problems = Problems::new(report.problems);
    if problems.iter().any(|problem| problem.is_error) {
        return Err(problems);
    }
    let outline = Outline::of(&root);
    Ok(Loaded { settings, warnings: problems.0, places: report.places, outline })
}

/// Overrides single values.
fn merge(merged: Figment, values: Vec<Single>, report: &mut Report<'_>) -> Figment {
    values.into_iter().fold(merged, |merged, (path, value, place)| {
        report.places.replace(&path, place);
        merged.merge(Serialized::default(&path, value))
    })
}

/// The block that contains all merged values.
fn all(merged: &Figment) -> Value {
    // This cannot fail: only providers return errors, and `Serialized` never does for a block.
    merged.find_value("").unwrap_or_else(|_| Value::from(Dict::new()))
}

// === impl Sources ===

impl Sources {
    /// Whether nothing is configured: no file, and no `VAULT_KMS_PROXY_*` variable sets a key.
    pub fn are_empty(&self) -> bool {
        let mut own = environment::own_keys(&self.environment);
        self.file.is_none() && own.all(|(.., key)| key.is_err())
    }
}

// === impl Flags ===

impl Flags {
    fn values(&self, form: FileForm) -> Vec<Single> {
        let socket_flag = if form == FileForm::Oracle { "-socketFile" } else { "--socket" };
        let Self { socket, log_level, log_format, admin_listen, state_dir } = self;
        let flags = [
            (socket_flag, "socket.path", socket),
            ("--log-level", "log.level", log_level),
            ("--log-format", "log.format", log_format),
            ("--admin-listen", "admin.listen", admin_listen),
            ("--state-dir", "stateDir", state_dir),
        ];
        let given = flags.into_iter().filter_map(|(flag, path, text)| {
            Some((path.to_owned(), Value::from(text.as_deref()?), Place::Flag(flag)))
        });
        given.collect()
    }
}
