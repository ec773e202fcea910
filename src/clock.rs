//! Time and jitter.
//!
//! Timeouts and delays use tokio's monotonic time, which tests can pause. The switch to a new key
//! version uses [`VaultClock`], so that all nodes switch at the same time, even if one of them has
//! a wrong clock.

use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// If the time in an answer is this far behind [`VaultClock::now`], Vault's clock was set back.
const SET_BACK: Duration = Duration::from_secs(2);

/// The time by which a call must be answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(Instant);

/// Seconds since 1970-01-01T00:00:00Z.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct UnixSeconds(pub i64);

/// Vault's clock, as an offset to monotonic time.
#[derive(Debug, Default)]
pub struct VaultClock {
    /// When an answer arrived, and Vault's time in this answer.
    known: Mutex<Option<(Instant, UnixSeconds)>>,
}

/// The time of this machine's clock.
#[allow(clippy::disallowed_types)] // everything else uses this function
pub fn node_time() -> UnixSeconds {
    let since = std::time::SystemTime::now().duration_since(std::time::SystemTime::UNIX_EPOCH);
    UnixSeconds(since.map_or(0, |d| i64::try_from(d.as_secs()).unwrap_or(i64::MAX)))
}

/// The time of this machine's clock after `span`: UTC, rounded up to whole seconds.
#[allow(clippy::disallowed_types)] // see node_time
pub fn node_timestamp_after(span: Duration) -> String {
    let time = std::time::SystemTime::now() + span + Duration::from_secs(1);
    humantime::format_rfc3339_seconds(time).to_string()
}

/// The pause after this many failures in a row: `first`, doubled after each further failure, at
/// most `longest`.
pub fn backoff(first: Duration, failures: u32, longest: Duration) -> Duration {
    first.saturating_mul(1 << failures.saturating_sub(1).min(20)).min(longest)
}

/// Reads an HTTP `Date`, such as `Sun, 06 Nov 1994 08:49:37 GMT`.
#[allow(clippy::disallowed_types)] // this does not read the machine's clock
pub fn http_date(text: &str) -> Option<UnixSeconds> {
    let time = httpdate::parse_http_date(text).ok()?;
    let since = time.duration_since(std::time::SystemTime::UNIX_EPOCH).ok()?;
    i64::try_from(since.as_secs()).ok().map(UnixSeconds)
}

// === impl Deadline ===

impl Deadline {
    /// The deadline `span` from now.
    pub fn after(span: Duration) -> Self {
        Self(Instant::now() + span)
    }

    /// The time itself, for `tokio::time::sleep_until`.
    pub const fn instant(self) -> Instant {
        self.0
    }

    /// The time left. Zero after the deadline.
    pub fn remaining(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }
}

// === impl UnixSeconds ===

impl UnixSeconds {
    /// This time plus `span`, in whole seconds.
    pub fn plus(self, span: Duration) -> Self {
        Self(self.0.saturating_add(i64::try_from(span.as_secs()).unwrap_or(i64::MAX)))
    }
}

// === impl VaultClock ===

impl VaultClock {
    /// Records the `Date` header of an answer that has just arrived. The header is rounded down to
    /// whole seconds. So a header that is ahead of [`Self::now`] is more precise, and replaces the
    /// known time.
    pub fn learn(&self, date: UnixSeconds) {
        let now = Instant::now();
        let mut known = self.known.lock();
        let is_better = known.is_none_or(|(at, time)| {
            let expected = now - at;
            let reported = Duration::from_secs(u64::try_from(date.0 - time.0).unwrap_or(0));
            reported > expected || reported + SET_BACK < expected
        });
        if is_better {
            *known = Some((now, date));
        }
    }

    /// Vault's current time. `None` before the first answer.
    pub fn now(&self) -> Option<UnixSeconds> {
        let known = *self.known.lock();
        known.map(|(at, time)| time.plus(at.elapsed()))
    }
}

/// Random variation of delays, so that clients do not retry at the same moment. Unit tests get exact delays.
pub mod jitter {
    use std::time::Duration;

    /// `span`, up to 10 % shorter or longer.
    pub fn around(span: Duration) -> Duration {
        if cfg!(test) { span } else { span.mul_f64(rand::random_range(0.9..=1.1)) }
    }

    /// Between half of `span` and `span`. For retries, which many nodes may start at the same time.
    pub fn half(span: Duration) -> Duration {
        if cfg!(test) { span } else { span.mul_f64(rand::random_range(0.5..=1.0)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn no_time_remains_after_the_deadline() {
        let deadline = Deadline::after(Duration::from_secs(3));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(deadline.remaining(), Duration::from_secs(1));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(deadline.remaining(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn the_latest_vault_time_counts_unless_the_clock_was_set() {
        let clock = VaultClock::default();
        assert_eq!(clock.now(), None);
        clock.learn(UnixSeconds(1_000)); // Vault's exact time is 1000.9
        tokio::time::advance(Duration::from_millis(200)).await;
        clock.learn(UnixSeconds(1_001)); // Vault's exact time is 1001.1
        tokio::time::advance(Duration::from_millis(1_850)).await;
        assert_eq!(clock.now(), Some(UnixSeconds(1_002)));
        clock.learn(UnixSeconds(1_002)); // Vault's exact time is 1002.95, so this is less precise
        tokio::time::advance(Duration::from_millis(200)).await;
        assert_eq!(clock.now(), Some(UnixSeconds(1_003)));
        for set in [900, 5_000] {
            clock.learn(UnixSeconds(set));
            assert_eq!(clock.now(), Some(UnixSeconds(set)));
        }
    }
}
