//! Counts how often each kind of step ran and had an effect. A step that never has one tests little.

use std::collections::BTreeMap;
use std::fmt;

const HEADER: &str = "  RAN  CHANGED  STEP";

/// The counts for each kind of step. `Display` formats them as a table.
#[derive(Debug, Default)]
pub(super) struct Statistics(BTreeMap<String, (u64, u64)>);

// === impl Statistics ===

impl Statistics {
    /// Counts one step.
    pub(super) fn record(&mut self, kind: &str, has_changed: bool) {
        self.add(kind, 1, has_changed.into());
    }

    /// Adds the table in the output of a child process.
    pub(super) fn add_table(&mut self, output: &str) {
        let rows = output.lines().skip_while(|line| *line != HEADER).skip(1);
        for (kind, ran, changed) in rows.map_while(parse_row) {
            self.add(kind, ran, changed);
        }
    }

    fn add(&mut self, kind: &str, ran: u64, changed: u64) {
        let (total_ran, total_changed) = self.0.entry(kind.to_owned()).or_default();
        *total_ran += ran;
        *total_changed += changed;
    }
}

impl fmt::Display for Statistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADER}")?;
        self.0
            .iter()
            .try_for_each(|(kind, (ran, changed))| writeln!(f, "{ran:5}  {changed:7}  {kind}"))
    }
}

fn parse_row(row: &str) -> Option<(&str, u64, u64)> {
    let (ran, rest) = row.trim_start().split_once("  ")?;
    let (changed, kind) = rest.trim_start().split_once("  ")?;
    Some((kind, ran.parse().ok()?, changed.parse().ok()?))
}
