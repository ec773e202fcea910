//! Collects and prints the results of `check`.

use std::fmt;

use crate::config::diagnostics::Problem;

/// Streams each result to a sink as soon as it is available, and counts warnings and failures.
#[derive(Debug)]
pub(crate) struct Report {
    sink: fn(&str),
    warnings: usize,
    /// The number of failed checks and configuration errors.
    pub(crate) failures: usize,
    /// Whether [`Self::heading`] has been called.
    has_sections: bool,
}

// === impl Report ===

impl Report {
    /// Creates an empty report. The text passed to `sink` already includes its line breaks.
    pub(crate) fn new(sink: fn(&str)) -> Self {
        Self { sink, warnings: 0, failures: 0, has_sections: false }
    }

    /// Writes text that does not count as a result.
    pub(crate) fn write(&self, text: impl fmt::Display) {
        (self.sink)(&text.to_string());
    }

    /// Begins a section.
    pub(crate) fn heading(&mut self, text: fmt::Arguments<'_>) {
        self.has_sections = true;
        self.write(format_args!("\n{text}\n"));
    }

    /// Reports a check that passed.
    pub(crate) fn ok(&self, text: impl fmt::Display) {
        self.write(format_args!("  ok   {text}\n"));
    }

    /// Reports something that works but should be changed.
    pub(crate) fn warn(&mut self, text: impl fmt::Display) {
        self.warnings += 1;
        self.write(format_args!("  warn {text}\n"));
    }

    /// Reports a check that failed.
    pub(crate) fn fail(&mut self, text: impl fmt::Display) {
        self.failures += 1;
        self.write(format_args!("  FAIL {text}\n"));
    }

    /// Reports an error or a warning about the configuration.
    pub(crate) fn problem(&mut self, problem: &Problem) {
        let count = if problem.is_error { &mut self.failures } else { &mut self.warnings };
        *count += 1;
        self.write(format_args!("{problem}\n"));
    }

    /// Writes the summary line, if the report has any sections.
    pub(crate) fn finish(&self) {
        if self.has_sections {
            self.write(format_args!("\n{}\n", self.summary()));
        }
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
        let report = Report::new(|_| {});
        report.ok("a");
        assert_eq!(report.summary(), "All checks passed.");
        let mut report = Report::new(|_| {});
        report.warn("b");
        assert_eq!(report.summary(), "No check failed. Warnings: 1.");
        report.fail("c");
        assert_eq!(report.summary(), "Failed checks: 1. Warnings: 1.");
    }
}
