//! Latency statistics of the calls of a row.

use std::time::Duration;

use tokio::time::Instant;

use crate::CallTiming;

/// The length of the sliding window.
const WINDOW: Duration = Duration::from_millis(500);

/// The distance between two windows.
const STEP: Duration = Duration::from_millis(50);

/// Recovery is complete after this time with normal latency.
const STABLE_PERIOD: Duration = Duration::from_secs(1);

/// A window is normal if its p99 is at most this multiple of the p99 before the fault, or at most
/// [`NOISE_FLOOR`].
const FACTOR: u32 = 2;

/// Latencies up to this limit always count as normal, because callers, daemon and nodes share a few
/// cores.
const NOISE_FLOOR: Duration = Duration::from_millis(50);

/// The latency quantile in per mille; zero if there are no calls.
pub(super) fn quantile<'a>(
    calls: impl IntoIterator<Item = &'a CallTiming>,
    per_mille: usize,
) -> Duration {
    let mut times: Vec<Duration> = calls.into_iter().map(|call| call.latency).collect();
    times.sort_unstable();
    let at = (times.len() * per_mille).div_ceil(1000).saturating_sub(1);
    times.get(at).copied().unwrap_or_default()
}

/// The time from `from` until latency is normal for at least [`STABLE_PERIOD`]; zero if it is
/// normal from the start. `normal` is the p99 before the fault.
///
/// A call counts in every window that it overlaps, so that a hanging call is noticed while it
/// hangs.
pub(super) fn recovery(
    calls: &[CallTiming],
    from: Instant,
    until: Instant,
    normal: Duration,
) -> Duration {
    let limit = (normal * FACTOR).max(NOISE_FLOOR);
    let mut trouble_until = from;
    let mut begin = from;
    while begin < until && begin < trouble_until + STABLE_PERIOD {
        let end = begin + WINDOW;
        let within = calls.iter().filter(|call| call.started_at < end && call.end() > begin);
        let within: Vec<&CallTiming> = within.collect();
        let is_bad = within.is_empty()
            || within.iter().any(|call| !call.succeeded)
            || quantile(within.iter().copied(), 990) > limit;
        if is_bad {
            trouble_until = last_slow(&within, limit).unwrap_or(end).min(until).max(trouble_until);
        }
        begin += STEP;
    }
    trouble_until - from
}

/// The end of the last call that failed or took longer than `limit`.
fn last_slow(calls: &[&CallTiming], limit: Duration) -> Option<Instant> {
    let slow = calls.iter().filter(|call| !call.succeeded || call.latency > limit);
    slow.map(|call| call.end()).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// `count` successive calls of 5 ms.
    fn steady(from: Instant, count: u32) -> Vec<CallTiming> {
        let call =
            |n| CallTiming { started_at: from + n * 5 * MS, latency: 5 * MS, succeeded: true };
        (0..count).map(call).collect()
    }

    #[test]
    fn quantiles_of_100_calls() {
        let now = Instant::now();
        let calls: Vec<_> = (1..=100)
            .map(|n| CallTiming { started_at: now, latency: n * MS, succeeded: true })
            .collect();
        assert_eq!(quantile(&calls, 500), 50 * MS);
        assert_eq!(quantile(&calls, 990), 99 * MS);
        assert_eq!(quantile(&calls, 1000), 100 * MS);
        assert_eq!(quantile(&calls[..1], 990), MS);
        assert_eq!(quantile(&[], 990), Duration::ZERO);
    }

    #[test]
    fn steady_calls_need_no_recovery() {
        let now = Instant::now();
        let calls = steady(now, 1000);
        assert_eq!(recovery(&calls, now + 1000 * MS, now + 4000 * MS, 5 * MS), Duration::ZERO);
    }

    #[test]
    fn recovery_lasts_until_the_last_slow_call_ends() {
        let now = Instant::now();
        let fault = now + 1000 * MS;
        let mut calls = steady(now, 200);
        // Two successive slow calls, then three seconds without any.
        calls.push(CallTiming { started_at: fault, latency: 300 * MS, succeeded: true });
        calls.push(CallTiming { started_at: fault + 300 * MS, latency: 400 * MS, succeeded: true });
        calls.extend(steady(fault + 700 * MS, 600));
        assert_eq!(recovery(&calls, fault, now + 4700 * MS, 5 * MS), 700 * MS);
    }

    #[test]
    fn a_failed_call_delays_recovery() {
        let now = Instant::now();
        let mut calls = steady(now, 600);
        calls.push(CallTiming { started_at: now + 100 * MS, latency: MS, succeeded: false });
        assert_eq!(recovery(&calls, now, now + 3000 * MS, 5 * MS), 101 * MS);
    }

    #[test]
    fn a_gap_without_calls_delays_recovery() {
        let now = Instant::now();
        let mut calls = steady(now, 100);
        calls.extend(steady(now + 2500 * MS, 400));
        let latency = recovery(&calls, now, now + 4500 * MS, 5 * MS);
        assert!(latency >= 2450 * MS && latency <= 2550 * MS, "{latency:?}");
    }
}
