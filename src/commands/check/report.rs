//! Collects and prints the results of `check`.

use std::fmt;

use serde::Serialize;

use crate::config::diagnostics::Problem;

/// Collects the results, and streams the text of each to a sink as soon as it is available. The
/// serialized form is part of `check --output json`.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    #[serde(skip)]
    sink: fn(&str),
    /// The last [`Self::heading`].
    #[serde(skip)]
    section: Option<String>,
    /// The number of failed checks and configuration errors.
    pub(crate) failures: usize,
    /// Whether the login of a check used up an AppRole secret ID.
    #[serde(skip)]
    pub(crate) has_used_up_secret_id: bool,
    warnings: usize,
    entries: Vec<Entry>,
}

#[derive(Debug, Serialize)]
struct Entry {
    section: Option<String>,
    level: Level,
    message: String,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Level {
    Info,
    Ok,
    Warning,
    Failure,
}

// === impl Report ===

impl Report {
    /// Creates an empty report. The text passed to `sink` already includes its line breaks.
    pub(crate) fn new(sink: fn(&str)) -> Self {
        Self {
            sink,
            section: None,
            failures: 0,
            has_used_up_secret_id: false,
            warnings: 0,
            entries: Vec::new(),
        }
    }

    /// Reports information that does not count as a result.
    pub(crate) fn info(&mut self, text: impl fmt::Display) {
        self.add(Level::Info, "", text);
    }

    /// Begins a section.
    pub(crate) fn heading(&mut self, text: fmt::Arguments<'_>) {
        self.section = Some(text.to_string());
        (self.sink)(&format!("\n{text}\n"));
    }

    /// Reports a check that passed.
    pub(crate) fn ok(&mut self, text: impl fmt::Display) {
        self.add(Level::Ok, "  ok   ", text);
    }

    /// Reports something that works but should be changed.
    pub(crate) fn warn(&mut self, text: impl fmt::Display) {
        self.add(Level::Warning, "  warn ", text);
    }

    /// Reports a check that failed.
    pub(crate) fn fail(&mut self, text: impl fmt::Display) {
        self.add(Level::Failure, "  FAIL ", text);
    }

    /// Reports an error or a warning about the configuration.
    pub(crate) fn problem(&mut self, problem: &Problem) {
        self.add(if problem.is_error { Level::Failure } else { Level::Warning }, "", problem);
    }

    /// Writes the summary line, if the report has any sections.
    pub(crate) fn finish(&self) {
        if self.section.is_some() {
            (self.sink)(&format!("\n{}\n", self.summary()));
        }
    }

    /// Records an entry, and writes it to the sink after `label`.
    fn add(&mut self, level: Level, label: &str, text: impl fmt::Display) {
        match level {
            Level::Failure => self.failures += 1,
            Level::Warning => self.warnings += 1,
            Level::Info | Level::Ok => {}
        }
        let message = text.to_string();
        (self.sink)(&format!("{label}{message}\n"));
        self.entries.push(Entry { section: self.section.clone(), level, message });
    }

    fn summary(&self) -> String {
        let result = match self.failures {
            0 if self.warnings == 0 => "All checks passed.".to_owned(),
            0 => "No check failed.".to_owned(),
            failures => format!("Failed checks: {failures}."),
        };
        if self.warnings == 0 { result } else { format!("{result} Warnings: {}.", self.warnings) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_counts_failures_and_warnings() {
        let mut report = Report::new(|_| {});
        report.ok("a");
        assert_eq!(report.summary(), "All checks passed.");
        let mut report = Report::new(|_| {});
        report.warn("b");
        assert_eq!(report.summary(), "No check failed. Warnings: 1.");
        report.fail("c");
        assert_eq!(report.summary(), "Failed checks: 1. Warnings: 1.");
    }
}
