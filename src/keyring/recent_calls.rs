//! The outcomes of the latest Encrypt and Decrypt calls.
//!
//! All other findings come from the daemon's own tests, which can succeed while kube-apiserver's calls fail. This
//! one comes from the calls themselves, so `status` cannot report that all is well while most of them fail.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::KeyringError;
use crate::telemetry::findings::{Finding, Level};

/// The subject of the finding.
pub(crate) const SUBJECT: &str = "calls";

/// The number of calls that are remembered.
const MAX_CALLS: usize = 20;

/// Older calls do not count. With KMS v2, the next call may be days away.
const MAX_AGE: Duration = Duration::from_secs(30);

/// Fewer failures are not reported, because one election can cause them.
const MIN_FAILURES: usize = 3;

#[derive(Debug, Default)]
pub(crate) struct RecentCalls(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// When each of the latest calls ended, and its error if it failed. The oldest call comes first.
    calls: VecDeque<(Instant, Option<String>)>,
    /// The argument of the last call of [`RecentCalls::finding`].
    was_explained: bool,
}

impl RecentCalls {
    /// Records a call, with its error if it has failed. Ignores requests that no daemon could serve with these keys.
    pub(super) fn record(&self, error: Option<&KeyringError>) {
        if error.is_some_and(KeyringError::is_caused_by_request) {
            return;
        }
        let call = (Instant::now(), error.map(ToString::to_string));
        let calls = &mut self.0.lock().calls;
        if calls.len() == MAX_CALLS {
            calls.pop_front();
        }
        calls.push_back(call);
    }

    /// A warning if at least half of the recent calls have failed.
    ///
    /// `is_explained` says whether another finding reports an error now. Calls up to the end of that error are
    /// forgotten, so that the report of an outage ends with the outage.
    pub(crate) fn finding(&self, is_explained: bool) -> Option<Finding> {
        let State { calls, was_explained } = &mut *self.0.lock();
        if std::mem::replace(was_explained, is_explained) || is_explained {
            calls.clear();
        }
        let recent = calls.iter().filter(|(ended, _)| ended.elapsed() < MAX_AGE);
        let total = recent.clone().count();
        let errors: Vec<_> = recent.filter_map(|(_, error)| error.as_ref()).collect();
        let failed = errors.len();
        if failed < MIN_FAILURES || 2 * failed < total {
            return None;
        }
        let text = format!(
            "{failed} of the last {total} Encrypt and Decrypt calls failed. The last error: {}",
            errors.last()?
        );
        Some(Finding::new(SUBJECT, Level::Warning, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(calls: &RecentCalls, count: usize, error: Option<&KeyringError>) {
        (0..count).for_each(|_| calls.record(error));
    }

    fn outage() -> KeyringError {
        KeyringError::Undecided("connection refused".to_owned())
    }

    #[tokio::test(start_paused = true)]
    async fn failures_are_reported_until_successes_outnumber_them() {
        let calls = RecentCalls::default();
        record(&calls, 1_000, None);
        record(&calls, 9, Some(&outage()));
        assert_eq!(calls.finding(false), None);
        record(&calls, 2, Some(&outage()));
        let text = calls.finding(false).unwrap().text;
        assert!(
            text.starts_with("11 of the last 20 ") && text.ends_with("connection refused"),
            "{text}"
        );
        record(&calls, 11, None);
        assert_eq!(calls.finding(false), None);
    }

    #[tokio::test(start_paused = true)]
    async fn the_report_ends_without_further_calls() {
        let calls = RecentCalls::default();
        record(&calls, MIN_FAILURES, Some(&outage()));
        assert!(calls.finding(false).is_some());
        tokio::time::advance(MAX_AGE).await;
        assert_eq!(calls.finding(false), None);
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_failures_of_an_outage_are_not_reported_after_it() {
        let calls = RecentCalls::default();
        assert_eq!(calls.finding(true), None);
        record(&calls, MAX_CALLS, Some(&outage()));
        assert_eq!(calls.finding(false), None);
        record(&calls, MAX_CALLS, Some(&outage()));
        assert!(calls.finding(false).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_requests_do_not_count() {
        let calls = RecentCalls::default();
        record(&calls, MAX_CALLS, Some(&KeyringError::Unreadable("not a ciphertext".to_owned())));
        assert_eq!(calls.finding(false), None);
    }
}
