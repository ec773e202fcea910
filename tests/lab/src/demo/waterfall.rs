//! Draws the trace of a call as a waterfall.

use std::time::Duration;

use super::output::{Color, paint};
use crate::otlp::Span;
use crate::{Context, Node, Result, fail};

/// OTLP's `SPAN_KIND_CLIENT`. Each of the daemon's client spans is one request to one Vault node.
const CLIENT: i32 = 3;

/// The number of columns that represent the duration of the call.
const BAR_WIDTH: usize = 20;

/// A call makes dozens of attempts during an election, so only this many are shown, followed by
/// those that ended the call.
const FIRST_ATTEMPTS: usize = 4;

/// A call to the daemon, and its requests to Vault.
pub(super) struct Trace<'a> {
    call: Span,
    /// In the order in which they started.
    attempts: Vec<Attempt<'a>>,
}

/// One request to one Vault node.
struct Attempt<'a> {
    span: Span,
    node: &'a Node,
}

// === impl Trace ===

impl<'a> Trace<'a> {
    /// Finds the attempts among `spans`, which belong to the trace of `call`.
    ///
    /// # Errors
    /// Fails if an attempt names none of `nodes`.
    pub(super) fn new(call: Span, spans: Vec<Span>, nodes: &'a [Node]) -> Result<Self> {
        let mut attempts = Vec::new();
        for span in spans.into_iter().filter(|span| span.kind == CLIENT) {
            let authority =
                format!("{}:{}", span.attribute("server.address"), span.attribute("server.port"));
            let node = nodes.iter().find(|node| node.authority() == authority);
            let node = node.context(format!("a span names the unknown Vault node {authority}"))?;
            attempts.push(Attempt { span, node });
        }
        attempts.sort_by_key(|attempt| attempt.span.start);
        Ok(Self { call, attempts })
    }

    /// Returns the Vault node that served the call.
    ///
    /// # Errors
    /// Fails if the call did not need Vault, or if no attempt succeeded.
    pub(super) fn served_by(&self) -> Result<&'a Node> {
        let served_by = self.call.attribute("kms.served_by");
        if served_by != "vault" {
            fail!("the call should have needed Vault, but has kms.served_by={served_by:?}");
        }
        let succeeded = self.attempts.iter().find(|attempt| has_succeeded(&attempt.span));
        Ok(succeeded.context("the trace has no successful request to Vault")?.node)
    }

    /// Checks that every attempt has a duration, and that their numbers have no gap. The numbers
    /// start again if the daemon repeats its request after checking its token.
    pub(super) fn check_complete(&self) -> Result {
        let mut previous = 0;
        for Attempt { span, .. } in &self.attempts {
            let number: usize = span.attribute("vault.attempt").parse()?;
            if number > previous + 1 || span.duration.is_zero() {
                fail!("the trace lacks an attempt before this one, or its duration: {span:?}");
            }
            previous = number;
        }
        Ok(())
    }

    pub(super) fn has_attempt_at(&self, node: &Node) -> bool {
        self.attempts.iter().any(|attempt| attempt.node.name() == node.name())
    }

    pub(super) fn print(&self) {
        let heading = columns("START", "DURATION", "SPAN", "NODE", "RESULT");
        println!("{}", paint(heading.trim_end(), Color::Cyan));
        let result = if has_succeeded(&self.call) { "ok" } else { "failed" };
        self.print_span(&self.call, &self.call.name, "", result);

        let (first, later) = self.attempts.split_at(FIRST_ATTEMPTS.min(self.attempts.len()));
        // The successful attempt is not the last one if it was hedged.
        let succeeded = later.iter().position(|attempt| has_succeeded(&attempt.span));
        let (omitted, last) = later.split_at(succeeded.unwrap_or(later.len().saturating_sub(1)));
        first.iter().for_each(|attempt| self.print_attempt(attempt));
        if !omitted.is_empty() {
            let text = format!("  […] {} more", omitted.len());
            println!("{}", columns("", "", &text, "", "").trim_end());
        }
        last.iter().for_each(|attempt| self.print_attempt(attempt));
    }

    fn print_attempt(&self, Attempt { span, node }: &Attempt<'_>) {
        self.print_span(span, &format!("  {}", span.name), node.name(), outcome(span));
    }

    fn print_span(&self, span: &Span, name: &str, node: &str, result: &str) {
        let start = span.start.saturating_sub(self.call.start);
        let text = columns(&milliseconds(start), &milliseconds(span.duration), name, node, result);
        let color = if has_succeeded(span) { Color::Green } else { Color::Red };
        println!("{text}{}", paint(&bar(start, span.duration, self.call.duration), color));
    }
}

fn has_succeeded(span: &Span) -> bool {
    span.attribute("error.type").is_empty()
}

/// The HTTP status of an attempt, or the reason why it had no response.
fn outcome(span: &Span) -> &str {
    match span.attribute("http.response.status_code") {
        "" => span.attribute("error.type"),
        status => status,
    }
}

fn columns(start: &str, duration: &str, span: &str, node: &str, result: &str) -> String {
    format!("  {start:>9} {duration:>9}  {span:<31}  {node:<4}  {result:<11}  ")
}

fn milliseconds(duration: Duration) -> String {
    format!("{:.1} ms", duration.as_secs_f64() * 1_000.0)
}

/// Draws a span that begins at `start`, on an axis of length `total`. A bar is never empty.
fn bar(start: Duration, duration: Duration, total: Duration) -> String {
    let column = |time: Duration| (time.div_duration_f64(total) * BAR_WIDTH as f64) as usize;
    let first = column(start).min(BAR_WIDTH - 1);
    let end = column(start + duration).clamp(first + 1, BAR_WIDTH);
    " ".repeat(first) + &"█".repeat(end - first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_is_proportional_and_stays_on_the_axis() {
        let milliseconds = Duration::from_millis;
        for (start, duration, expected) in [
            (0, 200, "████████████████████"),
            (50, 100, "     ██████████"),
            (50, 1, "     █"),
            (200, 50, "                   █"),
        ] {
            let drawn = bar(milliseconds(start), milliseconds(duration), milliseconds(200));
            assert_eq!(drawn, expected, "{start} ms + {duration} ms");
        }
    }
}
