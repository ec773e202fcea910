//! The `--output` flag of `scan`, `status` and `check`, and the fields that their JSON shares.
//! `docs/reference/json-output.md` describes the format.

use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::ValueEnum;
use serde::Serialize;

use super::{EXIT_NEEDS_ATTENTION, fail};
use crate::clock::node_time;
use crate::commands::control_plane::dek_verification::Decryptability;

/// Increase this when a documented field is removed or changes its meaning.
const FORMAT_VERSION: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Text,
    Json,
}

/// The overall result of a command. It determines both the exit code and the field `result`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Conclusion {
    Passed,
    /// No problem was found, but a check could not be made.
    NotTested,
    NeedsAttention,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Document<'a, T> {
    format_version: u32,
    command: &'static str,
    time: Option<String>,
    result: Conclusion,
    verdict: &'a str,
    #[serde(flatten)]
    fields: T,
}

/// Prints one JSON object, with the shared fields followed by the command's own `fields`.
///
/// # Errors
/// Fails if standard output cannot be written, so that a truncated report does not exit with 0.
pub(super) fn print_json(
    command: &'static str,
    result: Conclusion,
    verdict: &str,
    fields: impl Serialize,
) -> Result<(), ExitCode> {
    let time = node_time().to_rfc3339();
    let document =
        Document { format_version: FORMAT_VERSION, command, time, result, verdict, fields };
    let json = serde_json::to_string_pretty(&document).map_err(|error| fail(&error))?;
    writeln!(io::stdout(), "{json}")
        .map_err(|error| fail(&format_args!("cannot write to standard output: {error}")))
}

// === impl Conclusion ===

impl Conclusion {
    pub(super) fn exit_code(self) -> ExitCode {
        match self {
            Self::Passed => ExitCode::SUCCESS,
            Self::NotTested => ExitCode::FAILURE,
            Self::NeedsAttention => ExitCode::from(EXIT_NEEDS_ATTENTION),
        }
    }
}

impl From<Decryptability> for Conclusion {
    fn from(decryptability: Decryptability) -> Self {
        match decryptability {
            Decryptability::Decryptable => Self::Passed,
            Decryptability::NotTested => Self::NotTested,
            Decryptability::Undecryptable => Self::NeedsAttention,
        }
    }
}
