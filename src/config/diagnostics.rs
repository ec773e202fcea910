//! Configuration errors and warnings.
//!
//! Each one gives a location, a description of the problem, and a fix. None of them quotes the
//! value of a setting that takes a secret, or text that a syntax error may have split off from one.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use crate::text::shorten;

/// Stands in for a key that may be a secret.
pub(super) const HIDDEN: &str = "[hidden]";

/// The path of a setting is truncated after this many characters.
const MAX_KEY_PATH_CHARS: usize = 200;

/// The length of the shortest Vault token, without its prefix. Every key in the schema is much
/// shorter, so a misspelled key does not reach this length.
const MIN_CREDENTIAL_LEN: usize = 24;

/// An error or a warning about a configuration. Only errors make the configuration invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub is_error: bool,
    /// The setting's dotted path, such as `socket.mode` or `keyNames[1].cluster`. Empty if the
    /// problem concerns the whole file.
    pub key_path: String,
    /// Where the problem is, if known.
    pub location: Option<Location>,
    /// What is wrong.
    pub message: String,
    /// How to fix the problem.
    pub advice: String,
}

/// Where a configuration value was set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Location {
    /// The configuration file as a whole.
    File(Arc<Path>),
    /// A position in the configuration file.
    Position {
        file: Arc<Path>,
        /// The line number, starting at 1.
        line: usize,
        /// The column in characters, starting at 1.
        column: usize,
    },
    /// An environment variable.
    Environment(Arc<str>),
    /// A command-line flag.
    Flag(&'static str),
}

/// All errors and warnings about an invalid configuration, sorted by location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problems(pub(super) Vec<Problem>);

// === impl Problem ===

impl Problem {
    pub fn error(
        key_path: impl Into<String>,
        location: Option<Location>,
        message: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self {
            is_error: true,
            key_path: printable_key_path(&key_path.into()),
            location,
            message: message.into(),
            advice: advice.into(),
        }
    }

    pub fn warning(
        key_path: impl Into<String>,
        location: Option<Location>,
        message: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self { is_error: false, ..Self::error(key_path, location, message, advice) }
    }

    /// Formats the problem for a log: on one line, without the severity.
    pub fn one_line(&self) -> String {
        let Self { is_error: _, key_path, location, message, advice } = self;
        let location =
            location.as_ref().map(|location| format!("{location}: ")).unwrap_or_default();
        let separator = if key_path.is_empty() { "" } else { ": " };
        let period = if advice.ends_with(['?', '.', '`']) { "" } else { "." };
        format!("{location}{key_path}{separator}{message}; {advice}{period}")
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { is_error, key_path, location, message, advice } = self;
        if let Some(location) = location {
            write!(f, "{location}: ")?;
        }
        f.write_str(if *is_error { "error: " } else { "warning: " })?;
        if !key_path.is_empty() {
            write!(f, "{key_path}: ")?;
        }
        write!(f, "{message}\n    help: {advice}")
    }
}

/// Truncates `path` at the first character that no valid key contains. An unknown key is arbitrary
/// text, and can include a secret: without a space after the colon, YAML reads `{token:SECRET}` as
/// one key. It also reads `{SECRET}` as a key, so parts that look like a credential are hidden.
fn printable_key_path(path: &str) -> String {
    let is_valid = |c: &char| c.is_alphanumeric() || "._-[]".contains(*c);
    let valid_chars = path.chars().take_while(is_valid).count();
    let valid_path = shorten(path.to_owned(), valid_chars);
    let parts = valid_path
        .split('.')
        .map(|part| if looks_like_credential(part.trim_end_matches('…')) { HIDDEN } else { part });
    shorten(parts.collect::<Vec<_>>().join("."), MAX_KEY_PATH_CHARS)
}

/// Whether `text` looks like a UUID, or like the random part of a token. The rules of
/// [`crate::text::redact`] would also hide keys in camel case, and cluster names with digits.
fn looks_like_credential(text: &str) -> bool {
    let is_hex = text.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
    let is_mixed_case = text.contains(char::is_uppercase) && text.contains(char::is_lowercase);
    text.len() >= MIN_CREDENTIAL_LEN && (is_hex || is_mixed_case)
}

// === impl Location ===

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(file) => write!(f, "{}", file.display()),
            Self::Position { file, line, column } => {
                write!(f, "{}:{line}:{column}", file.display())
            }
            Self::Environment(name) => write!(f, "environment variable {name}"),
            Self::Flag(name) => write!(f, "flag {name}"),
        }
    }
}

// === impl Problems ===

impl Problems {
    /// Sorts `problems` by location, with errors before warnings at the same location.
    pub(crate) fn new(mut problems: Vec<Problem>) -> Self {
        problems.sort_by(|a, b| (&a.location, !a.is_error).cmp(&(&b.location, !b.is_error)));
        Self(problems)
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Problem> {
        self.0.iter()
    }
}

impl std::error::Error for Problems {}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for problem in &self.0 {
            writeln!(f, "{problem}")?;
        }
        let errors = self.0.iter().filter(|problem| problem.is_error).count();
        let warnings = self.0.len() - errors;
        let plural = |count| if count == 1 { "" } else { "s" };
        write!(f, "{errors} error{}", plural(errors))?;
        if warnings > 0 {
            write!(f, ", {warnings} warning{}", plural(warnings))?;
        }
        Ok(())
    }
}
