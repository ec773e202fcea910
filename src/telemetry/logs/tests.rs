//! Tests for log formatting, filtering and the non-blocking queue.

use std::sync::mpsc::{Sender, channel};
use std::sync::{Mutex, PoisonError};

use tracing_subscriber::layer::SubscriberExt;

use super::*;

/// A writer that stores its output in memory.
#[derive(Clone, Default)]
struct MemoryWriter(Arc<Mutex<Vec<u8>>>);

/// A writer that blocks until `unblock` receives a message or its sender is dropped.
struct BlockedWriter {
    unblock: Receiver<()>,
    output: MemoryWriter,
}

impl MemoryWriter {
    fn text(&self) -> String {
        let bytes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        String::from_utf8(bytes.clone()).unwrap()
    }
}

impl Write for MemoryWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Write for BlockedWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _ = self.unblock.recv();
        self.output.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns a blocked writer, the sender that unblocks it, and its output.
fn blocked_writer() -> (BlockedWriter, Sender<()>, MemoryWriter) {
    let (sender, unblock) = channel();
    let output = MemoryWriter::default();
    (BlockedWriter { unblock, output: output.clone() }, sender, output)
}

fn settings(filter: &str, format: LogFormat) -> LogSettings {
    LogSettings { filter: filter.to_owned(), format }
}

/// Runs `work` with the log filter `filter`, and returns the log output.
async fn capture_log(filter: &str, format: LogFormat, work: impl FnOnce(&LogControl)) -> String {
    let output = MemoryWriter::default();
    let settings = settings(filter, format);
    let (layer, control) = layer(&settings, output.clone()).unwrap();
    let subscriber = tracing_subscriber::registry().with(layer);
    tracing::subscriber::with_default(subscriber, || work(&control));
    control.queue.flush(Deadline::after(Duration::from_secs(5))).await;
    output.text()
}

#[tokio::test]
async fn a_text_line_has_time_level_target_message_and_fields() {
    let text = capture_log("info", LogFormat::Text, |_| {
        tracing::info!(generation = 3, error = "no such host", empty = "", "Reloaded.");
    })
    .await;
    let (time, rest) = text.split_once(' ').unwrap();
    assert!(time.ends_with('Z') && crate::clock::parse_rfc3339(time).is_some(), "{time}");
    let target = module_path!();
    let expected =
        format!(" INFO {target}: Reloaded. generation=3 error=\"no such host\" empty=\"\"\n");
    assert_eq!(rest, expected);
}

#[tokio::test]
async fn control_characters_are_escaped() {
    // A line break and an ANSI escape sequence, which could forge or disguise a log line.
    let evil = "a\nERROR forged\u{1b}[31m";
    for format in [LogFormat::Text, LogFormat::Json] {
        let text = capture_log("info", format, |_| {
            tracing::info!(evil, debug = ?evil, display = %evil, "{evil}");
        })
        .await;
        assert_eq!(text.lines().count(), 1, "{text}");
        assert!(!text.contains('\u{1b}'), "{text}");
    }
}

#[tokio::test]
async fn json_output_preserves_field_types() {
    let text = capture_log("info", LogFormat::Json, |_| {
        tracing::warn!(attempts = 2, ok = false, "Slow.");
    })
    .await;
    let line: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(line["message"], "Slow.");
    assert_eq!(line["level"], "WARN");
    assert_eq!(line["attempts"], 2);
    assert_eq!(line["ok"], false);
}

#[tokio::test]
async fn filter_reload_accepts_valid_and_rejects_invalid_filters() {
    let text = capture_log("info", LogFormat::Text, |control| {
        tracing::debug!("Unseen.");
        control.apply(&settings("debug", LogFormat::Text)).unwrap();
        tracing::debug!("Seen.");
        control.apply(&settings("vault_kms_proxy=loud", LogFormat::Text)).unwrap_err();
        tracing::debug!("Still seen.");
    })
    .await;
    let messages: Vec<_> = text.lines().filter_map(|line| Some(line.split_once(": ")?.1)).collect();
    assert_eq!(messages, ["Seen.", "Still seen."]);
}

#[tokio::test]
async fn a_level_without_a_target_applies_only_to_this_crate() {
    let log = |_: &LogControl| {
        tracing::debug!("ours");
        tracing::debug!(target: "h2::frame", "frames");
        tracing::warn!(target: "hyper", "foreign warning");
        tracing::error!(target: "opentelemetry_sdk", "export failed");
    };
    let text = capture_log("debug", LogFormat::Text, log).await;
    assert!(text.contains("ours") && text.contains("foreign warning"), "{text}");
    assert!(!text.contains("frames") && !text.contains("export failed"), "{text}");
    let text = capture_log("error,h2=debug,opentelemetry=error", LogFormat::Text, log).await;
    assert!(!text.contains("ours"), "{text}");
    assert!(text.contains("frames") && text.contains("export failed"), "{text}");
}

#[test]
fn invalid_filters_are_rejected() {
    for bad in ["", " ", "vault_kms_proxy=loud", "a=b=c"] {
        parse_filter(bad).unwrap_err();
    }
    for good in ["info", "INFO", "warn,vault_kms_proxy::vault=debug", "off"] {
        parse_filter(good).unwrap();
    }
}

#[tokio::test]
async fn a_blocked_stderr_does_not_block_callers() {
    let (writer, unblock, output) = blocked_writer();
    let mut queue = LineQueue::start(writer).unwrap();
    // With a queue that blocks, this loop would never finish.
    for number in 0..20_000 {
        queue.write_all(format!("{number}").as_bytes()).unwrap();
    }
    drop(unblock);
    queue.flush(Deadline::after(Duration::from_secs(10))).await;
    queue.write_all(b"last").unwrap();
    queue.flush(Deadline::after(Duration::from_secs(10))).await;
    let text = output.text();
    let numbers: Vec<u32> = text.lines().filter_map(|line| line.parse().ok()).collect();
    assert!(numbers.is_sorted() && (4_096..20_000).contains(&numbers.len()), "{}", numbers.len());
    assert!(text.contains("last\n"), "{text}");
}

#[tokio::test]
async fn flush_times_out_when_stderr_is_blocked() {
    let (writer, unblock, _) = blocked_writer();
    let mut queue = LineQueue::start(writer).unwrap();
    queue.write_all(b"blocked").unwrap();
    let flush = queue.flush(Deadline::after(Duration::from_millis(50)));
    tokio::time::timeout(Duration::from_secs(5), flush).await.unwrap();
    drop(unblock);
}
