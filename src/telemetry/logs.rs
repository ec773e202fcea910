//! Logs to stderr, as text or JSON, with one line per event.
//!
//! Stderr is usually a pipe to journald or the container runtime, so a write blocks if that process
//! stops reading. To keep logging from delaying KMS calls, a dedicated thread writes the lines from
//! a bounded queue. When the queue is full, lines are dropped, and a later line reports how many
//! were lost.

mod failed_calls;
#[cfg(test)]
pub(crate) mod testing;

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use tracing_subscriber::filter::{FilterExt, filter_fn};
use tracing_subscriber::{EnvFilter, Layer, Registry, reload};

use crate::clock::Deadline;
use crate::config::settings::{LogFormat, LogSettings, parse_filter};
use crate::text::one_line;

pub use failed_calls::FailureLog;

/// The maximum number of queued lines. This is enough for a few seconds of logs during an incident.
const QUEUE_CAPACITY: usize = 4_096;

/// How often a flush checks whether the queue is empty.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A handle for changing the log filter at runtime, and for flushing the log.
#[derive(Clone, Debug)]
pub struct LogControl {
    filter: reload::Handle<EnvFilter, Registry>,
    queue: LineQueue,
}

/// A writer that queues log lines without blocking.
#[derive(Clone, Debug)]
struct LineQueue {
    sender: SyncSender<String>,
    counts: Arc<LineCounts>,
}

#[derive(Debug, Default)]
struct LineCounts {
    /// Lines that are queued but not yet written.
    pending: AtomicUsize,
    /// Lines that were dropped since the last warning about dropped lines.
    dropped: AtomicUsize,
}

/// Creates a layer that writes logs to `out`, and a handle to control it.
pub(super) fn layer(
    settings: &LogSettings,
    out: impl Write + Send + 'static,
) -> io::Result<(impl Layer<Registry> + Send + Sync + 'static, LogControl)> {
    let filter = parse_filter(&settings.filter)?;
    let queue = LineQueue::start(out)?;
    let (reloadable_filter, handle) = reload::Layer::<EnvFilter, Registry>::new(filter);
    let control = LogControl { filter: handle, queue: queue.clone() };

    let formatter = tracing_subscriber::fmt::layer::<Registry>()
        .with_ansi(false)
        .with_writer(move || queue.clone());
    let layer = match settings.format {
        LogFormat::Text => formatter.boxed(),
        LogFormat::Json => formatter.json().flatten_event(true).boxed(),
    };

    // Logs do not need spans. Without this filter, libraries would create theirs for nothing.
    let events_only = filter_fn(|metadata| metadata.is_event());
    Ok((layer.with_filter(reloadable_filter.and(events_only)), control))
}

/// Writes lines until every [`LineQueue`] is dropped.
fn write_lines(mut out: impl Write, lines: &Receiver<String>, counts: &LineCounts) {
    for line in lines {
        // If stderr is closed, there is nowhere to report the error.
        drop(out.write_all(line.as_bytes()));
        let dropped = counts.dropped.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            tracing::warn!(lines = dropped, "Dropped log lines because the log queue was full.");
        }
        counts.pending.fetch_sub(1, Ordering::Release);
    }
}

// === impl LogControl ===

impl LogControl {
    /// Applies a new filter.
    ///
    /// # Errors
    /// Fails if the filter is invalid, in which case the current filter stays in effect.
    pub fn apply(&self, settings: &LogSettings) -> io::Result<()> {
        let filter = parse_filter(&settings.filter)?;
        // This fails only if the subscriber has been dropped, in which case the filter no longer
        // matters.
        drop(self.filter.reload(filter));
        Ok(())
    }

    /// Waits until all queued lines are written, or until `deadline`.
    pub async fn flush(&self, deadline: Deadline) {
        self.queue.flush(deadline).await;
    }
}

// === impl LineQueue ===

impl LineQueue {
    /// Starts the thread that writes to `out`. The thread exits when the last clone of the queue is
    /// dropped.
    fn start(out: impl Write + Send + 'static) -> io::Result<Self> {
        let (sender, lines) = sync_channel(QUEUE_CAPACITY);
        let counts = Arc::new(LineCounts::default());
        let writer_counts = Arc::clone(&counts);
        std::thread::Builder::new()
            .name("logs".to_owned())
            .spawn(move || write_lines(out, &lines, &writer_counts))?;
        Ok(Self { sender, counts })
    }

    /// Waits until all lines in the queue are written, or until `deadline`.
    async fn flush(&self, deadline: Deadline) {
        while self.counts.pending.load(Ordering::Acquire) > 0 && !deadline.remaining().is_zero() {
            tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
        }
    }
}

impl Write for LineQueue {
    /// Queues one formatted event. If the queue is full, the event is dropped and counted.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        // A line break in a value must not be able to forge another log line.
        let line = format!("{}\n", one_line(text.trim_end()));
        self.counts.pending.fetch_add(1, Ordering::Relaxed);
        if self.sender.try_send(line).is_err() {
            self.counts.pending.fetch_sub(1, Ordering::Relaxed);
            self.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
