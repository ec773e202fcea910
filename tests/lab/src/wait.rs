//! Polling with a deadline, instead of fixed sleeps.

use std::future::Future;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{Error, Result};

/// How long a test waits for something that it expects to happen. It is generous, so that a busy machine does not
/// fail the test; only a failing test waits this long. Where the time is the subject, use a limit with its own name.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// The shortest and the longest pause between two attempts. It grows with the time already waited, so
/// that a long wait does not use the processor that others need.
const PAUSES: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(100)];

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
        sleep((start.elapsed() / 20).clamp(PAUSES[0], PAUSES[1])).await;
    }
}
