//! Polling with a deadline, instead of fixed sleeps.

use std::future::Future;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{Error, Result};

/// The default timeout for a condition that a test expects to become true. It is generous so that a
/// busy machine does not fail the test; only a failing test waits this long. If timing is the
/// subject of a test, define a separate named limit.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The minimum and maximum interval between two attempts. The interval grows with the elapsed time,
/// so that a long wait does not take CPU time from other tests.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(100)];

/// Calls `poll` repeatedly until it returns `Some`, for at most `within`.
///
/// `Err` means "not yet". `what` describes the awaited condition. After a timeout, the error
/// message contains `what` and the last error.
pub async fn eventually<T, F, Fut>(what: &str, within: Duration, mut poll: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<Option<T>>>,
{
    let start = Instant::now();
    let deadline = start + within;
    let mut last = "; the first attempt did not finish".to_owned();
    loop {
        match tokio::time::timeout_at(deadline, poll()).await {
            Ok(Ok(Some(value))) => return Ok(value),
            Ok(Ok(None)) => last.clear(),
            Ok(Err(error)) => last = format!("; the last error: {error}"),
            Err(_elapsed) => {}
        }
        if Instant::now() >= deadline {
            return Err(Error::new(format!("{what}: timed out after {within:?}{last}")));
        }
        sleep((start.elapsed() / 20).clamp(POLL_INTERVALS[0], POLL_INTERVALS[1])).await;
    }
}
