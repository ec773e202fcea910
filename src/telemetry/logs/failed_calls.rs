//! Logs failed calls, but not each of them, so that thousands of them do not fill the log.

use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time between two log lines.
const PERIOD: Duration = Duration::from_secs(30);

/// Logs the first failed call at once. Further ones are counted, and logged together.
#[derive(Debug)]
pub struct FailedCalls {
    is_error: bool,
    /// The time of the last log line, and the number of failed calls since then.
    last: Mutex<Option<(Instant, u64)>>,
}

/// Formats a duration in whole seconds, such as `1m 20s`, or in milliseconds if it is below a
/// second.
pub fn rounded(duration: Duration) -> impl fmt::Display {
    let duration = match duration.as_secs() {
        0 => Duration::from_millis(duration.subsec_millis().into()),
        _ => Duration::from_secs((duration + Duration::from_millis(500)).as_secs()),
    };
    humantime::format_duration(duration)
}

// === impl FailedCalls ===

impl FailedCalls {
    /// Logs errors if `is_error` is set, and warnings otherwise.
    pub const fn new(is_error: bool) -> Self {
        Self { is_error, last: Mutex::new(None) }
    }

    /// Logs or counts a call that failed with `error`.
    pub fn add(&self, error: &str) {
        let mut last = self.last.lock();
        if let Some((time, count)) = &mut *last
            && time.elapsed() < PERIOD
        {
            *count += 1;
            return;
        }
        let before = last.replace((Instant::now(), 0));
        drop(last);
        let what = match before {
            Some((time, count)) if count > 0 => {
                format!("{} calls failed in the last {} s", count + 1, time.elapsed().as_secs())
            }
            _ => "A call failed".to_owned(),
        };
        let error = error.trim_end_matches('.');
        if self.is_error {
            tracing::error!("{what}: {error}.");
        } else {
            tracing::warn!("{what}: {error}.");
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::super::testing::Lines;
    use super::*;

    #[test]
    fn durations_are_rounded() {
        for (milliseconds, text) in [
            (0, "0s"),
            (250, "250ms"),
            (5_000, "5s"),
            (79_704, "1m 20s"),
            (3_600_000, "1h"),
            (86_399_900, "1day"),
        ] {
            let duration = Duration::from_millis(milliseconds) + Duration::from_nanos(278_736);
            assert_eq!(rounded(duration).to_string(), text);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failed_calls_are_summarised() {
        static FAILED: FailedCalls = FailedCalls::new(false);
        let (lines, _guard) = Lines::collect();
        for n in 0..215 {
            FAILED.add(&format!("error {n}."));
        }
        assert_eq!(lines.take(), ["WARN A call failed: error 0."]);
        sleep(Duration::from_secs(31)).await;
        FAILED.add("the last error");
        assert_eq!(lines.take(), ["WARN 215 calls failed in the last 31 s: the last error."]);
        sleep(Duration::from_secs(200)).await;
        FAILED.add("another outage");
        assert_eq!(lines.take(), ["WARN A call failed: another outage."]);
    }
}
