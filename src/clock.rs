//! Clocks, timestamps, durations, deadlines, backoff and jitter.
//!
//! Timeouts and delays use tokio's monotonic clock, which tests can pause. Key rotation is timed by
//! [`VaultClock`], so that all control plane nodes switch to a new key version at the same moment
//! even if their own clocks disagree.

use std::time::Duration;

use jiff::fmt::friendly::SpanParser;
use jiff::{SpanRelativeTo, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// kube-apiserver's default timeout for a call to a KMS provider.
pub const APISERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// A response whose `Date` is more than this far behind [`VaultClock::now`] means that Vault's
/// clock has been set back.
const SET_BACK_THRESHOLD: Duration = Duration::from_secs(2);

/// Caps the exponent in [`backoff`], so that the shift cannot overflow.
const MAX_DOUBLINGS: u32 = 20;

/// The time by which a call must complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(Instant);

/// Seconds since 1970-01-01T00:00:00Z.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct UnixSeconds(pub i64);

/// An estimate of Vault's wall clock, based on the `Date` headers of its responses.
#[derive(Debug, Default)]
pub struct VaultClock {
    /// The most accurate reading of Vault's clock so far, as
    /// `(arrival time of the response, its Date header)`.
    sample: Mutex<Option<(Instant, UnixSeconds)>>,
}

/// The reason why [`parse_duration`] has rejected a text. The message is advice for the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// A whole number other than 0, without a unit.
    #[error("use `{0}s` for seconds")]
    NoUnit(u64),
    /// A duration such as `-5m` or `5m ago`.
    #[error("use a duration that is not negative, without `-` or `ago`")]
    Negative,
    /// A duration with months or years.
    #[error("use days, such as `30d`, because months and years have no fixed length")]
    VariableLength,
    /// Any other text.
    #[error("use a whole number and a unit, such as `30s`, `2m`, `1h 30m` or `7d`")]
    Malformed,
}

/// Returns the current time according to this node's wall clock.
#[allow(clippy::disallowed_types)] // the rest of the crate reads the wall clock through here
pub fn node_time() -> UnixSeconds {
    let now = std::time::SystemTime::now();
    let since_epoch = now.duration_since(std::time::SystemTime::UNIX_EPOCH).unwrap_or_default();
    UnixSeconds(i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX))
}

/// Formats the time `duration` from now as an RFC 3339 timestamp in UTC, rounded up to a whole
/// second. Uses this node's wall clock. Returns `never` if [`UnixSeconds::to_rfc3339`] cannot
/// format the time.
#[allow(clippy::disallowed_types)] // see node_time
pub fn node_timestamp_after(duration: Duration) -> String {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    let time = UnixSeconds(1).plus(now.saturating_add(duration));
    time.to_rfc3339().unwrap_or_else(|| "never".to_owned())
}

/// Returns the exponential backoff after `failures` consecutive failures. The delay starts at
/// `initial` and doubles with each further failure, up to `max`.
pub fn backoff(initial: Duration, failures: u32, max: Duration) -> Duration {
    let doublings = failures.saturating_sub(1).min(MAX_DOUBLINGS);
    initial.saturating_mul(1 << doublings).min(max)
}

/// Returns the delay before the next poll of a wait that began at `started_at`. It is a tenth of the
/// time so far, up to `max`, so that a short wait does not become much longer.
pub fn poll_delay(started_at: Instant, max: Duration) -> Duration {
    (started_at.elapsed() / 10).max(Duration::from_millis(1)).min(max)
}

/// Parses a duration such as `500ms`, `1.5h`, `1h 30m` or `30d`. A day is 24 hours, and `0` needs no
/// unit.
///
/// # Errors
/// See [`DurationError`].
pub fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    match text.parse() {
        Ok(0) => return Ok(Duration::ZERO),
        Ok(number) => return Err(DurationError::NoUnit(number)),
        Err(_) => {}
    }
    // jiff takes a comma for a decimal point, so `1,800s` would be less than two seconds.
    if text.contains(',') {
        return Err(DurationError::Malformed);
    }
    // jiff does not know the unit `M`, which means months in systemd.time(7).
    if text.ends_with('M') {
        return Err(DurationError::VariableLength);
    }
    let span = SpanParser::new().parse_span(text).map_err(|_| DurationError::Malformed)?;
    if span.get_years() != 0 || span.get_months() != 0 {
        return Err(DurationError::VariableLength);
    }
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours());
    signed.map_err(|_| DurationError::Malformed)?.try_into().map_err(|_| DurationError::Negative)
}

/// Parses an HTTP `Date` header, such as `Sun, 06 Nov 1994 08:49:37 GMT`.
#[allow(clippy::disallowed_types)] // this does not read the machine's clock
pub fn parse_http_date(text: &str) -> Option<UnixSeconds> {
    let time = httpdate::parse_http_date(text).ok()?;
    let since_epoch = time.duration_since(std::time::SystemTime::UNIX_EPOCH).ok()?;
    i64::try_from(since_epoch.as_secs()).ok().map(UnixSeconds)
}

/// Parses an RFC 3339 timestamp in any time zone, such as `1994-11-06T03:49:37.5-05:00`. Rounds
/// down to a whole second.
pub fn parse_rfc3339(text: &str) -> Option<UnixSeconds> {
    let time: Timestamp = text.parse().ok()?;
    Some(UnixSeconds(time.as_second()))
}

// === impl Deadline ===

impl Deadline {
    /// Creates a deadline that is `duration` from now.
    pub fn after(duration: Duration) -> Self {
        Self(Instant::now() + duration)
    }

    /// Returns the deadline as an `Instant`, for use with `tokio::time::sleep_until`.
    pub const fn instant(self) -> Instant {
        self.0
    }

    /// Returns the time left, or zero once the deadline has passed.
    pub fn remaining(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }
}

// === impl UnixSeconds ===

impl UnixSeconds {
    /// Formats the time as an RFC 3339 timestamp in UTC. `None` before 1970, and after December 30,
    /// 9999.
    pub fn to_rfc3339(self) -> Option<String> {
        let time = Timestamp::from_second(self.0).ok()?;
        (time >= Timestamp::UNIX_EPOCH).then(|| time.to_string())
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_secs(u64::try_from(self.0.saturating_sub(earlier.0)).unwrap_or(0))
    }

    /// Adds `duration`, rounded down to whole seconds.
    pub fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)))
    }
}

// === impl VaultClock ===

impl VaultClock {
    /// Records the `Date` header of a response that has just arrived.
    ///
    /// The header is rounded down to a whole second, so a `date` that is ahead of the current
    /// estimate is more accurate and replaces the estimate. A `date` that is behind the estimate is
    /// ignored, unless the gap shows that Vault's clock has been set back.
    pub fn observe(&self, date: UnixSeconds) {
        let now = Instant::now();
        let mut sample = self.sample.lock();
        let is_more_accurate = sample.is_none_or(|(received_at, vault_time)| {
            let elapsed_here = now - received_at;
            let elapsed_on_vault =
                Duration::from_secs(u64::try_from(date.0 - vault_time.0).unwrap_or(0));
            elapsed_on_vault > elapsed_here || elapsed_on_vault + SET_BACK_THRESHOLD < elapsed_here
        });
        if is_more_accurate {
            *sample = Some((now, date));
        }
    }

    /// Returns Vault's current time, or `None` before the first response.
    pub fn now(&self) -> Option<UnixSeconds> {
        let sample = *self.sample.lock();
        sample.map(|(received_at, vault_time)| vault_time.plus(received_at.elapsed()))
    }
}

/// Randomizes delays so that the daemons on different nodes do not retry in lockstep. Jitter is
/// disabled in unit tests.
pub mod jitter {
    use std::time::Duration;

    /// Returns a random duration within 10% of `duration`.
    pub fn around(duration: Duration) -> Duration {
        if cfg!(test) { duration } else { duration.mul_f64(rand::random_range(0.9..=1.1)) }
    }

    /// Returns a random duration between 50% and 100% of `duration`. The wider spread suits
    /// retries, which many nodes may start at the same time.
    pub fn half_to_full(duration: Duration) -> Duration {
        if cfg!(test) { duration } else { duration.mul_f64(rand::random_range(0.5..=1.0)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::human_duration;

    #[test]
    fn a_timestamp_can_have_any_offset() {
        for text in [
            "1994-11-06T08:49:37Z",
            "1994-11-06T03:49:37.999999999-05:00",
            "1994-11-06T14:19:37+05:30",
        ] {
            assert_eq!(parse_rfc3339(text), Some(UnixSeconds(784_111_777)), "{text}");
        }
        assert_eq!(parse_rfc3339("1994-11-06T08:49:37"), None);
    }

    #[test]
    fn a_timestamp_is_formatted_in_utc_with_whole_seconds() {
        for (seconds, expected) in [
            (0, Some("1970-01-01T00:00:00Z")),
            (784_111_777, Some("1994-11-06T08:49:37Z")),
            (-1, None),
            (i64::MAX, None),
        ] {
            assert_eq!(UnixSeconds(seconds).to_rfc3339().as_deref(), expected);
        }
    }

    #[test]
    fn a_future_timestamp_is_rounded_up() {
        let hour = Duration::from_secs(3_600);
        let before = node_time();
        let timestamp = parse_rfc3339(&node_timestamp_after(hour)).unwrap();
        assert!(timestamp > before.plus(hour));
        assert!(timestamp <= node_time().plus(hour + Duration::from_secs(1)));
        assert_eq!(node_timestamp_after(Duration::MAX), "never");
    }

    #[test]
    fn a_duration_can_have_several_units() {
        for (text, milliseconds) in [
            ("0", 0),
            ("0s", 0),
            ("500ms", 500),
            ("90s", 90_000),
            ("2m", 120_000),
            ("1.5h", 5_400_000),
            ("1h30m", 5_400_000),
            ("1h 30m", 5_400_000),
            ("1h0m0s", 3_600_000),
            ("72h", 259_200_000),
            ("3d", 259_200_000),
            ("3days", 259_200_000),
            ("1w", 604_800_000),
            ("1d 1.5h", 91_800_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(milliseconds)), "{text}");
        }
    }

    #[test]
    fn a_formatted_duration_can_be_parsed() {
        for milliseconds in [0, 250, 80_000, 86_400_000, 2_592_000_000, 34_563_661_000] {
            let duration = Duration::from_millis(milliseconds);
            let text = human_duration(duration).to_string();
            assert_eq!(parse_duration(&text), Ok(duration), "{text}");
        }
    }

    #[test]
    fn a_negative_or_ambiguous_duration_is_rejected() {
        for (text, error) in [
            ("60", DurationError::NoUnit(60)),
            ("-5m", DurationError::Negative),
            ("5m ago", DurationError::Negative),
            ("1mo", DurationError::VariableLength),
            ("2 months", DurationError::VariableLength),
            ("1y 1d", DurationError::VariableLength),
            ("1M", DurationError::VariableLength),
            ("1.5d", DurationError::Malformed),
            ("1.5h 1m", DurationError::Malformed),
            ("30m1h", DurationError::Malformed),
            ("1,800s", DurationError::Malformed),
            ("1:30", DurationError::Malformed),
            ("1h 30", DurationError::Malformed),
            ("99999999999999999999s", DurationError::Malformed),
            ("", DurationError::Malformed),
        ] {
            assert_eq!(parse_duration(text), Err(error), "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_time_remains_after_the_deadline() {
        let deadline = Deadline::after(Duration::from_secs(3));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(deadline.remaining(), Duration::from_secs(1));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(deadline.remaining(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn vault_clock_keeps_the_best_sample_and_follows_jumps() {
        let clock = VaultClock::default();
        assert_eq!(clock.now(), None);
        clock.observe(UnixSeconds(1_000)); // Vault's exact time is 1000.9
        tokio::time::advance(Duration::from_millis(200)).await;
        clock.observe(UnixSeconds(1_001)); // Vault's exact time is 1001.1
        tokio::time::advance(Duration::from_millis(1_850)).await;
        assert_eq!(clock.now(), Some(UnixSeconds(1_002)));
        clock.observe(UnixSeconds(1_002)); // Vault's exact time is 1002.95: a worse sample
        tokio::time::advance(Duration::from_millis(200)).await;
        assert_eq!(clock.now(), Some(UnixSeconds(1_003)));
        for jump_to in [900, 5_000] {
            clock.observe(UnixSeconds(jump_to));
            assert_eq!(clock.now(), Some(UnixSeconds(jump_to)));
        }
    }
}
