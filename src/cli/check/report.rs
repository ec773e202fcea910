//! The results of `check`.

use std::fmt;

use crate::cli::print;
use crate::config::diagnostics::Problem;

/// Prints the results, and counts them.
#[derive(Debug, Default)]
pub(super) struct Report {
    warnings: usize,
    pub(super) failures: usize,
    /// Whether a login was refused, or its secret could not be read.
    pub(super) is_login_refused: bool,
    has_sections: bool,
}

// === impl Report ===

impl Report {
    /// Begins a section.
    pub(super) fn heading(&mut self, text: fmt::Arguments<'_>) {
        self.has_sections = true;
        print(format_args!("\n{text}\n"));
    }

    pub(super) fn ok(&self, text: impl fmt::Display) {
        print(format_args!("  ok   {text}\n"));
    }

    /// It works, but should be changed.
    pub(super) fn warn(&mut self, text: impl fmt::Display) {
        self.warnings += 1;
        print(format_args!("  warn {text}\n"));
    }

    pub(super) fn fail(&mut self, text: impl fmt::Display) {
        self.failures += 1;
        print(format_args!("  FAIL {text}\n"));
    }

    /// Prints an error or a warning about the configuration.
    pub(super) fn problem(&mut self, problem: &Problem) {
        let count = if problem.is_error { &mut self.failures } else { &mut self.warnings };
        *count += 1;
        print(format_args!("{problem}\n"));
    }

    /// Prints the summary.
    pub(super) fn finish(&self) {
        if self.has_sections {
            print(format_args!("\n{}\n", self.summary()));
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
        let report = Report::default();
        report.ok("a");
        assert_eq!(report.summary(), "All checks passed.");
        let mut report = Report::default();
        report.warn("b");
        assert_eq!(report.summary(), "No check failed. Warnings: 1.");
        report.fail("c");
        assert_eq!(report.summary(), "Failed checks: 1. Warnings: 1.");
    }
}
