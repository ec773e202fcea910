//! Tracks the outcomes of recent Encrypt and Decrypt calls.
//!
//! A finding reports the health of one component to operators. Other findings come from the
//! daemon's own tests, which can pass while kube-apiserver's calls fail. The finding in this module
//! comes from the calls themselves, so the `status` command cannot report a healthy daemon while
//! most calls are failing.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::KeyringError;
use crate::health::component::Component;
use crate::health::diagnosis::ProblemKind;
use crate::health::findings::{Finding, Level};
use crate::text::capitalize;

/// The maximum number of calls to track.
const MAX_CALLS: usize = 20;

/// Calls older than this are ignored. KMS v2 calls are so rare that old failures could otherwise
/// stay in the window for days.
const MAX_AGE: Duration = Duration::from_secs(30);

/// Fewer failures than this are not reported, because a single Vault leader election can cause one
/// or two.
const MIN_FAILURES: usize = 3;

/// A sliding window of the most recent calls.
#[derive(Debug, Default)]
pub(crate) struct RecentCalls(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The end time of each call, and its error if it failed. The oldest call comes first.
    calls: VecDeque<(Instant, Option<String>)>,
    /// Whether another finding reported an error the last time that [`RecentCalls::finding`] ran.
    had_other_error: bool,
}

impl RecentCalls {
    /// Records a call, along with its error if it failed. Failures that are caused by the request
    /// itself are ignored.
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

    /// Returns a warning if at least half of the recent calls failed.
    ///
    /// `has_other_error` indicates whether another finding currently reports an error. Recorded
    /// calls are discarded until that error has cleared, so that failures from an outage do not
    /// raise a warning after the outage has ended.
    pub(crate) fn finding(&self, has_other_error: bool) -> Option<Finding> {
        let State { calls, had_other_error } = &mut *self.0.lock();
        if std::mem::replace(had_other_error, has_other_error) || has_other_error {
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
            "{failed} of the last {total} Encrypt and Decrypt calls failed. {}",
            capitalize(errors.last()?)
        );
        Some(Finding::new(Component::Calls, Level::Warning, text).with_kind(ProblemKind::CallsFail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_calls(calls: &RecentCalls, count: usize, error: Option<&KeyringError>) {
        for _ in 0..count {
            calls.record(error);
        }
    }

    fn outage_error() -> KeyringError {
        KeyringError::DecryptInconclusive("connection refused".to_owned())
    }

    #[tokio::test(start_paused = true)]
    async fn reports_failures_until_successes_outnumber_them() {
        let calls = RecentCalls::default();
        record_calls(&calls, 1_000, None);
        record_calls(&calls, 9, Some(&outage_error()));
        assert_eq!(calls.finding(false), None);
        record_calls(&calls, 2, Some(&outage_error()));
        let text = calls.finding(false).unwrap().text;
        assert!(
            text.starts_with("11 of the last 20 ") && text.ends_with("connection refused"),
            "{text}"
        );
        record_calls(&calls, 11, None);
        assert_eq!(calls.finding(false), None);
    }

    #[tokio::test(start_paused = true)]
    async fn warning_expires_without_further_calls() {
        let calls = RecentCalls::default();
        record_calls(&calls, MIN_FAILURES, Some(&outage_error()));
        assert!(calls.finding(false).is_some());
        tokio::time::advance(MAX_AGE).await;
        assert_eq!(calls.finding(false), None);
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_report_failures_from_a_past_outage() {
        let calls = RecentCalls::default();
        assert_eq!(calls.finding(true), None);
        record_calls(&calls, MAX_CALLS, Some(&outage_error()));
        assert_eq!(calls.finding(false), None);
        record_calls(&calls, MAX_CALLS, Some(&outage_error()));
        assert!(calls.finding(false).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_requests_do_not_count() {
        let calls = RecentCalls::default();
        record_calls(
            &calls,
            MAX_CALLS,
            Some(&KeyringError::InvalidCiphertext("not a ciphertext".to_owned())),
        );
        assert_eq!(calls.finding(false), None);
    }

    #[tokio::test(start_paused = true)]
    async fn reports_at_least_three_failures_that_are_half_of_the_calls() {
        for (failures, successes, is_reported) in [(2, 0, false), (3, 3, true), (3, 4, false)] {
            let calls = RecentCalls::default();
            record_calls(&calls, failures, Some(&outage_error()));
            record_calls(&calls, successes, None);
            assert_eq!(calls.finding(false).is_some(), is_reported, "{failures} {successes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_report_failures_that_another_error_explains() {
        let calls = RecentCalls::default();
        record_calls(&calls, MAX_CALLS, Some(&outage_error()));
        assert_eq!(calls.finding(true), None);
    }
}
