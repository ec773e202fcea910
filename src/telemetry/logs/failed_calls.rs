//! Rate-limited logging of failed calls, so that an outage does not flood the log.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The minimum time between log lines.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Logs the first failed call immediately, and then at most one summary per `LOG_INTERVAL`.
#[derive(Debug)]
pub struct FailureLog {
    severity: Severity,
    /// The time of the last log line, and the number of failed calls since then.
    last_logged: Mutex<Option<(Instant, u64)>>,
}

/// The level at which a [`FailureLog`] logs.
#[derive(Clone, Copy, Debug)]
enum Severity {
    Warning,
    Error,
}

// === impl FailureLog ===

impl FailureLog {
    /// Creates a logger that logs at WARN level.
    pub const fn at_warn_level() -> Self {
        Self { severity: Severity::Warning, last_logged: Mutex::new(None) }
    }

    /// Creates a logger that logs at ERROR level.
    pub const fn at_error_level() -> Self {
        Self { severity: Severity::Error, last_logged: Mutex::new(None) }
    }

    /// Logs a call that failed with `error`. If a line was logged recently, only counts the call
    /// for the next summary.
    pub fn record(&self, error: &str) {
        let mut last_logged = self.last_logged.lock();
        if let Some((time, count)) = &mut *last_logged
            && time.elapsed() < LOG_INTERVAL
        {
            *count += 1;
            return;
        }
        let previous = last_logged.replace((Instant::now(), 0));
        drop(last_logged);

        let summary = match previous {
            Some((time, count)) if count > 0 => {
                format!("{} calls failed in the last {} s", count + 1, time.elapsed().as_secs())
            }
            _ => "A call failed".to_owned(),
        };
        let error = error.trim_end_matches('.');
        match self.severity {
            Severity::Warning => tracing::warn!("{summary}: {error}."),
            Severity::Error => tracing::error!("{summary}: {error}."),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::captured_logs::CapturedLogs;

    #[tokio::test(start_paused = true)]
    async fn failed_calls_are_summarized() {
        static FAILURES: FailureLog = FailureLog::at_warn_level();
        let (logs, _guard) = CapturedLogs::capture();
        for number in 0..215 {
            FAILURES.record(&format!("error {number}."));
        }
        assert_eq!(logs.take(), ["WARN A call failed: error 0."]);
        sleep(Duration::from_secs(31)).await;
        FAILURES.record("the last error");
        assert_eq!(logs.take(), ["WARN 215 calls failed in the last 31 s: the last error."]);
        sleep(Duration::from_secs(200)).await;
        FAILURES.record("another outage");
        assert_eq!(logs.take(), ["WARN A call failed: another outage."]);
    }
}
