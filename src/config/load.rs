//! Reads the configuration sources and merges them with figment.
//!
//! From highest to lowest precedence, the sources are command-line flags, environment variables,
//! the configuration file, and the built-in defaults. The `settings` module turns the merged values
//! into [`Settings`].

mod environment;

use std::path::{Path, PathBuf};

use figment::Figment;
use figment::providers::Serialized;
use figment::value::{Dict, Value};
use serde::{Deserialize, Serialize};

use super::diagnostics::{Location, Problem, Problems};
use super::file;
use super::file::schema::{TOP_LEVEL_KEYS, ValueType, defaults};
use super::file::validate;
use super::merged::{Field, Locations};
use super::redacted::RedactedConfig;
use super::report::{AuthRequirement, FileStatus, Report, inspect_on_disk};
use super::settings::{self, Settings};
use crate::file::User;

pub use super::report::FileFormat;

/// The inputs from which a configuration is loaded. This type does not implement `Debug`, because
/// environment variables may contain secrets.
#[derive(Clone, Default)]
pub struct Sources {
    /// The configuration file. Without one, the environment and the flags must provide every
    /// required setting.
    pub file: Option<PathBuf>,
    /// Environment variables, as names and values.
    pub environment: Vec<(String, String)>,
    /// Command-line flags.
    pub flags: Flags,
    /// The format of `file`.
    pub format: FileFormat,
}

/// The command-line flags that override settings in the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Flags {
    pub socket: Option<String>,
    pub log_level: Option<String>,
    pub log_format: Option<String>,
    pub admin_listen: Option<String>,
    pub state_dir: Option<String>,
}

/// A valid configuration.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The settings that the daemon runs with.
    pub settings: Settings,
    /// Warnings, sorted by location.
    pub warnings: Vec<Problem>,
    /// Where each value was set.
    pub locations: Locations,
    /// A copy of every value, with secrets redacted.
    pub redacted: RedactedConfig,
}

/// A value from a flag or an environment variable. It is merged on top of the values from the file.
struct Override {
    /// The dotted path of the setting, such as `socket.mode`.
    path: String,
    value: Value,
    location: Location,
}

/// Reads and validates the configuration. This has no side effects. Files that the configuration
/// refers to are checked, but not opened.
///
/// # Errors
/// If the configuration is invalid. The error contains all errors and warnings.
pub fn load(sources: &Sources) -> Result<LoadedConfig, Problems> {
    load_for_user(None, sources)
}

/// Like [`load`], but also reports files that `user` cannot read.
pub(crate) fn load_for_user(
    user: Option<&User>,
    sources: &Sources,
) -> Result<LoadedConfig, Problems> {
    load_with(sources, Some(&inspect_on_disk), user, AuthRequirement::Required)
}

/// Like [`load`], but checks neither the configuration file's permissions nor the files that the
/// configuration refers to.
pub(crate) fn load_without_file_checks(sources: &Sources) -> Result<LoadedConfig, Problems> {
    load_with(sources, None, None, AuthRequirement::Required)
}

/// Like [`load_without_file_checks`], but also accepts a configuration with no usable auth method.
pub(crate) fn load_without_auth(sources: &Sources) -> Result<LoadedConfig, Problems> {
    load_with(sources, None, None, AuthRequirement::Optional)
}

/// Returns the values in `file`, and the defaults. The daemon's environment and flags may complete
/// the file, so this fails only if it cannot be parsed.
pub(crate) fn values_in_file(file: &Path) -> Option<RedactedConfig> {
    let sources = Sources { file: Some(file.to_owned()), ..Sources::default() };
    let mut report = new_report(&sources, None, None, AuthRequirement::Optional);
    Some(RedactedConfig::new(&Field::root(&merge(&sources, &mut report)?)))
}

/// Loads a configuration. See [`Report`] for the meaning of `inspect` and `user`.
pub(super) fn load_with(
    sources: &Sources,
    inspect: Option<&dyn Fn(&Path) -> FileStatus>,
    user: Option<&User>,
    auth: AuthRequirement,
) -> Result<LoadedConfig, Problems> {
    let mut report = new_report(sources, inspect, user, auth);
    let Some(values) = merge(sources, &mut report) else {
        return Err(Problems::new(report.problems));
    };
    let root = Field::root(&values);
    let settings = settings::read(&mut report, &root, &sources.environment);
    let problems = Problems::new(report.problems);
    if problems.iter().any(|problem| problem.is_error) {
        return Err(problems);
    }
    let redacted = RedactedConfig::new(&root);
    Ok(LoadedConfig { settings, warnings: problems.0, locations: report.locations, redacted })
}

fn new_report<'a>(
    sources: &Sources,
    inspect: Option<&'a dyn Fn(&Path) -> FileStatus>,
    user: Option<&'a User>,
    auth: AuthRequirement,
) -> Report<'a> {
    Report {
        format: sources.format,
        inspect,
        user,
        auth,
        config_mode: 0,
        locations: Locations::default(),
        problems: Vec::new(),
    }
}

/// Returns the top-level mapping of all `sources`, or `None` if the file cannot be parsed.
fn merge(sources: &Sources, report: &mut Report<'_>) -> Option<Value> {
    let mut merged = Figment::from(Serialized::defaults(defaults(TOP_LEVEL_KEYS)));
    if let Some(path) = &sources.file {
        report.locations.set("", Location::File(path.as_path().into()));
        let entries = file::read(path, report)?;
        let values =
            validate::check_mapping(report, entries, ValueType::Mapping(TOP_LEVEL_KEYS), "");
        merged = merged.merge(Serialized::defaults(values));
    }

    let variables = environment::prefixed_overrides(&sources.environment, report);
    merged = apply_overrides(merged, variables, report);
    merged = apply_overrides(merged, sources.flags.overrides(sources.format), report);

    // Fallback variables such as `VAULT_ADDR` come last, because they apply only to settings that
    // are still unset.
    let explicit = root_value(&merged);
    let fallbacks = environment::fallbacks(&sources.environment, &Field::root(&explicit));
    merged = apply_overrides(merged, fallbacks, report);
    Some(root_value(&merged))
}

/// Merges `overrides` into the configuration, and records their locations.
fn apply_overrides(
    mut merged: Figment,
    overrides: Vec<Override>,
    report: &mut Report<'_>,
) -> Figment {
    for Override { path, value, location } in overrides {
        report.locations.replace(&path, location);
        merged = merged.merge(Serialized::default(&path, value));
    }
    merged
}

/// Returns the top-level mapping of the merged configuration.
fn root_value(merged: &Figment) -> Value {
    // This cannot fail: only figment providers return errors, and `Serialized` never does for a
    // mapping.
    merged.find_value("").unwrap_or_else(|_| Value::from(Dict::new()))
}

// === impl Sources ===

impl Sources {
    /// Whether nothing is configured: there is no file, and no `VAULT_KMS_PROXY_*` variable matches
    /// a setting.
    pub fn is_empty(&self) -> bool {
        let mut variables = environment::prefixed_variables(&self.environment);
        self.file.is_none() && variables.all(|variable| variable.setting.is_err())
    }
}

// === impl Flags ===

impl Flags {
    /// Returns an override for each flag that was passed.
    fn overrides(&self, format: FileFormat) -> Vec<Override> {
        let socket_flag = if format == FileFormat::Oracle { "-socketFile" } else { "--socket" };
        let Self { socket, log_level, log_format, admin_listen, state_dir } = self;
        let flags = [
            (socket_flag, "socket.path", socket),
            ("--log-level", "log.level", log_level),
            ("--log-format", "log.format", log_format),
            ("--admin-listen", "admin.listen", admin_listen),
            ("--state-dir", "stateDir", state_dir),
        ];
        let overrides = flags.into_iter().filter_map(|(flag, path, text)| {
            let value = Value::from(text.as_deref()?);
            Some(Override { path: path.to_owned(), value, location: Location::Flag(flag) })
        });
        overrides.collect()
    }
}
