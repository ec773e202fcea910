//! Logs to stderr, as text or JSON, with one line per event.
//!
//! Stderr is usually a pipe to journald or the container runtime, and writing blocks when the
//! reader hangs. Calls must not wait for that. So a separate thread writes the lines from a bounded
//! queue. When the queue is full, lines are dropped and counted, and a later line reports how many.

mod failed_calls;
#[cfg(test)]
pub(super) mod testing;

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

pub use failed_calls::{FailedCalls, rounded};

/// The most lines in the queue: a few seconds of logs during an incident.
const MAX_LINES: usize = 4_096;

/// Changes the filter while the process runs.
#[derive(Clone, Debug)]
pub struct LogControl {
    filter: reload::Handle<EnvFilter, Registry>,
    pub(super) lines: LineQueue,
}

/// Takes log lines without blocking.
#[derive(Clone, Debug)]
pub(super) struct LineQueue {
    sender: SyncSender<String>,
    counts: Arc<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    /// Lines that are not written yet.
    waiting: AtomicUsize,
    /// Lines that were lost and not reported yet.
    lost: AtomicUsize,
}

/// A layer that writes to `out`, and its control.
pub(super) fn layer(
    settings: &LogSettings,
    out: impl Write + Send + 'static,
) -> io::Result<(impl Layer<Registry> + Send + Sync + 'static, LogControl)> {
    let filter = parse_filter(&settings.filter)?;
    let lines = LineQueue::start(out)?;
    let (filter, handle) = reload::Layer::<EnvFilter, Registry>::new(filter);
    let control = LogControl { filter: handle, lines: lines.clone() };
    let layer = tracing_subscriber::fmt::layer::<Registry>()
        .with_ansi(false)
        .with_writer(move || lines.clone());
    let layer = match settings.format {
        LogFormat::Text => layer.boxed(),
        LogFormat::Json => layer.json().flatten_event(true).boxed(),
    };
    // Logs do not need spans. Without this filter, spans would be created even while traces are
    // off.
    let events_only = filter_fn(|metadata| metadata.is_event());
    Ok((layer.with_filter(filter.and(events_only)), control))
}

/// Writes lines until every [`LineQueue`] is dropped.
fn write_lines(mut out: impl Write, lines: &Receiver<String>, counts: &Counts) {
    for line in lines {
        // If stderr is closed, there is no place to report the error.
        drop(out.write_all(line.as_bytes()));
        let lost = counts.lost.swap(0, Ordering::Relaxed);
        if lost > 0 {
            tracing::warn!(lines = lost, "Log lines were lost.");
        }
        counts.waiting.fetch_sub(1, Ordering::Release);
    }
}

// === impl LogControl ===

impl LogControl {
    /// Applies a new filter.
    ///
    /// # Errors
    /// When the filter is invalid. Then nothing changes.
    pub fn apply(&self, settings: &LogSettings) -> io::Result<()> {
        let filter = parse_filter(&settings.filter)?;
        // This only fails when the subscriber was dropped, and then there are no logs.
        drop(self.filter.reload(filter));
        Ok(())
    }
}

// === impl LineQueue ===

impl LineQueue {
    /// Starts the thread that writes to `out`. The thread ends when the last clone of the queue is
    /// dropped.
    fn start(out: impl Write + Send + 'static) -> io::Result<Self> {
        let (sender, lines) = sync_channel(MAX_LINES);
        let counts = Arc::new(Counts::default());
        let counted = Arc::clone(&counts);
        std::thread::Builder::new()
            .name("logs".to_owned())
            .spawn(move || write_lines(out, &lines, &counted))?;
        Ok(Self { sender, counts })
    }

    /// Waits until all lines in the queue are written, or until `deadline`.
    pub(super) async fn flush(&self, deadline: Deadline) {
        while self.counts.waiting.load(Ordering::Acquire) > 0 && !deadline.remaining().is_zero() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

impl Write for LineQueue {
    /// Queues the text of one event. If the queue is full, it is lost and counted.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        // A line break in a value must not forge another line.
        let line = format!("{}\n", one_line(text.trim_end()));
        self.counts.waiting.fetch_add(1, Ordering::Relaxed);
        if self.sender.try_send(line).is_err() {
            self.counts.waiting.fetch_sub(1, Ordering::Relaxed);
            self.counts.lost.fetch_add(1, Ordering::Relaxed);
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
