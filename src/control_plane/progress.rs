//! Progress reporting for long-running commands.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use crate::text::one_line;

/// Passes progress messages to a callback from [`crate::cli`], which displays them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    start: Instant,
    sink: fn(Duration, &str),
}

impl Progress {
    /// Creates a reporter. `sink` receives the time elapsed since this call, and one line of text.
    pub(crate) fn new(sink: fn(Duration, &str)) -> Self {
        Self { start: Instant::now(), sink }
    }

    /// Reports `message` as a single line.
    pub(crate) fn report(&self, message: impl fmt::Display) {
        // Object names and error messages may contain line breaks. Replace those with spaces.
        (self.sink)(self.start.elapsed(), &one_line(&message.to_string()));
    }
}
