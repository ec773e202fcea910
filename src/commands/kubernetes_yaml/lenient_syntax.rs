//! Corrects the common violations of the YAML specification that Kubernetes tolerates.

use std::ops::Range;

use serde_saphyr::granit_parser::{ErrorKind, Event, Parser, ScanError, StructureStyle};

use super::{Error, MAX_VALUES};

/// Limits the repairs times the size of the text, which is parsed again after each of them. That
/// allows 500 repairs in a file of 4 kB.
const MAX_PARSED_BYTES: usize = 2 << 20;

/// A range of bytes, and its replacement.
type Repair = (Range<usize>, &'static str);

/// Repairs the first document, up to the first error of another kind. Line numbers do not change.
///
/// # Errors
/// Fails if the text needs more repairs than its size allows.
pub(super) fn repair(original: &str) -> Result<String, Error> {
    let limit = MAX_PARSED_BYTES / original.len().max(1);
    let mut text = original.to_owned();
    for repairs in 0.. {
        let Some((range, replacement)) = next_repair(&text) else { break };
        if repairs == limit {
            let line = text[..range.start].matches('\n').count() + 1;
            return Err(Error::TooManyRepairs { limit, line });
        }
        text.replace_range(range, replacement);
    }
    Ok(text)
}

fn next_repair(text: &str) -> Option<Repair> {
    let mut styles = Vec::new();
    // A value has at most two events, and the reader refuses a file with more values.
    let events = Parser::new_from_str_with_options(text, super::parser_options());
    for result in events.take(2 * MAX_VALUES) {
        match result.map(|(event, _)| event) {
            Ok(Event::SequenceStart { style, .. } | Event::MappingStart { style, .. }) => {
                styles.push(style)
            }
            Ok(Event::SequenceEnd { .. } | Event::MappingEnd { .. }) => drop(styles.pop()),
            Ok(Event::DocumentEnd { .. }) => break,
            Ok(_) => {}
            Err(error) => return repair_for(&error, text, styles.contains(&StructureStyle::Flow)),
        }
    }
    None
}

fn repair_for(error: &ScanError, text: &str, is_in_brackets: bool) -> Option<Repair> {
    let offset = error.marker().byte_offset()?;
    let (before, after) = text.split_at_checked(offset)?;
    match error.kind() {
        ErrorKind::CommentNotSeparated => Some((offset..offset, " ")),
        ErrorKind::TabInBlockIndentation if is_in_brackets => {
            let tab = before.rfind('\t')?;
            Some((tab..tab + 1, " "))
        }
        // The escape sequence `\'`. The error points to the opening quote.
        ErrorKind::UnknownQuotedScalarEscape => {
            let without_escaped_backslashes = after.replace(r"\\", "  ");
            let backslash = offset + without_escaped_backslashes.find(r"\'")?;
            Some((backslash..backslash + 1, ""))
        }
        _ => None,
    }
}
