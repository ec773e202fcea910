//! Progress messages of a long-running command.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use crate::text::one_line;

/// Passes messages to the command line, which decides how to show them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    start: Instant,
    sink: fn(Duration, &str),
}

impl Progress {
    /// `sink` receives the time since this call, and one line of text.
    pub(crate) fn new(sink: fn(Duration, &str)) -> Self {
        Self { start: Instant::now(), sink }
    }

    pub(crate) fn report(&self, message: impl fmt::Display) {
        // Names in etcd and error messages may contain line breaks.
        (self.sink)(self.start.elapsed(), &one_line(&message.to_string()));
    }
}
