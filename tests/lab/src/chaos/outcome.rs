//! The measurements of a row, and the checks against its limits.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;
use tonic::Code;

use super::{Allowed, DEADLINE, RecoveryFrom, Row, WithVault, timeline};
use crate::{CallStats, Failure};

/// How much later than its deadline a client's timeout may fire on a busy machine.
const TIMEOUT_SLACK: Duration = Duration::from_millis(500);

/// A call must wait at least this long before it fails, because a node may recover in the meantime.
const MIN_WAIT_BEFORE_FAILURE: Duration = Duration::from_millis(2500);

/// A call that has this much time left when a node returns must succeed.
const SUFFICIENT_TIME_LEFT: Duration = Duration::from_secs(2);

/// A call may take this much longer than normal for each hanging node. This limit and the next
/// three are for an otherwise idle machine.
const HANGING_NODE_ALLOWANCE: Duration = Duration::from_millis(500);

/// The extra latency allowed when a returning node causes an election.
const ELECTION_ALLOWANCE: Duration = Duration::from_millis(2_500);

/// The limit for the return to normal latency.
pub(super) const RECOVERY_LIMIT: Duration = Duration::from_secs(2);

/// The limit for the first response after an outage.
const FIRST_RESPONSE_LIMIT: Duration = Duration::from_millis(1500);

/// The result of a row.
#[derive(Debug)]
pub struct Outcome {
    row: Row,
    calls: usize,
    failures: Vec<Failure>,
    load: Load,
    p50: Duration,
    p99: Duration,
    worst: Duration,
    /// The p99 before the fault.
    normal: Duration,
    recovery: Duration,
    fault: Instant,
    returned: Instant,
    had_effect: bool,
    addresses: Vec<String>,
}

/// The times of the events of a row.
#[derive(Debug, Clone, Copy)]
pub(super) struct Times {
    pub(super) fault: Instant,
    pub(super) undo: Instant,
    /// When a node responded again, with [`RecoveryFrom::Return`], or became the leader, with
    /// [`RecoveryFrom::Election`]. In other rows, when the fault was injected completely.
    pub(super) returned: Instant,
    pub(super) end: Instant,
}

/// The requests that the daemon sent to Vault.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    /// Requests per call, during the whole row.
    pub(super) per_call: f64,
    /// Requests per second, during the fault.
    pub(super) per_second: f64,
}

// === impl Outcome ===

impl Outcome {
    pub(super) fn new(
        row: &Row,
        stats: CallStats,
        times: Times,
        load: Load,
        had_effect: bool,
        addresses: Vec<String>,
    ) -> Self {
        let before = stats.calls.iter().filter(|call| call.end() < times.fault);
        let normal = timeline::quantile(before, 990);
        let after = |from| timeline::recovery(&stats.calls, from, times.end, normal);
        let recovery = match row.recovery {
            RecoveryFrom::Fault => after(times.fault),
            RecoveryFrom::Injected | RecoveryFrom::Election => after(times.returned),
            RecoveryFrom::Undo => after(times.undo),
            RecoveryFrom::Return => {
                let successful = stats.calls.iter().filter(|call| call.succeeded);
                let first = successful
                    .map(crate::CallTiming::end)
                    .filter(|end| *end >= times.returned)
                    .min();
                first.map_or(Duration::MAX, |first| first - times.returned)
            }
        };
        let since: Vec<_> = stats.calls.iter().filter(|call| call.end() >= times.fault).collect();
        Self {
            row: *row,
            calls: stats.calls.len(),
            load,
            p50: timeline::quantile(since.iter().copied(), 500),
            p99: timeline::quantile(since.iter().copied(), 990),
            worst: timeline::quantile(since.iter().copied(), 1000),
            normal,
            recovery,
            fault: times.fault,
            returned: times.returned,
            had_effect,
            addresses,
            failures: stats.failures,
        }
    }

    /// Whether any request was affected by the fault. If not, the row proves nothing.
    pub fn had_effect(&self) -> bool {
        self.had_effect
    }

    /// Returns the violations of the row's limits, other than the latency limits.
    pub fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        let allowed = |failure: &&Failure| match self.row.allowed {
            Allowed::NoFailure => false,
            Allowed::Unavailable => self.is_outage_error(failure) || failure.is_client_timeout(),
        };
        let wrong = self.failures.iter().filter(|failure| !allowed(failure));
        violations.extend(wrong.map(ToString::to_string));
        if self.worst >= DEADLINE + TIMEOUT_SLACK {
            violations.push(format!("a call took {:.0?}", self.worst));
        }
        let Load { per_call, per_second } = self.load;
        let limit = self.row.max_requests_per_call;
        let rate_limit = self.row.max_requests_per_second;
        if per_call >= limit {
            violations.push(format!("{per_call:.2} Vault requests per call; the limit is {limit}"));
        }
        if per_second >= rate_limit {
            violations.push(format!(
                "{per_second:.0} Vault requests per second; the limit is {rate_limit}"
            ));
        }
        if self.row.recovery == RecoveryFrom::Return && self.recovery > DEADLINE {
            violations
                .push("no call succeeded within the deadline after a node had returned".to_owned());
        }
        violations
    }

    /// Returns the latency limits that were exceeded. A busy machine can also exceed them.
    pub fn exceeded_limits(&self) -> Vec<String> {
        let mut exceeded_limits = Vec::new();
        let mut limit = |what: &str, latency: Duration, limit: Duration| {
            if latency > limit {
                exceeded_limits
                    .push(format!("{what} took {latency:.2?}; the limit is {limit:.2?}"));
            }
        };
        if self.row.hanging > 0 {
            let is_elected = !self.row.standbys_serve && self.row.with_vault == WithVault::Election;
            let extra = if is_elected {
                ELECTION_ALLOWANCE
            } else {
                HANGING_NODE_ALLOWANCE * self.row.hanging
            };
            limit("the slowest call", self.worst, self.normal + extra);
        }
        match self.row.recovery {
            RecoveryFrom::Return => {
                limit("the first response", self.recovery, FIRST_RESPONSE_LIMIT)
            }
            RecoveryFrom::Election => {
                // The recovery time excludes the election, but calls must not wait for its end. A
                // dead leader may delay them no longer than a hanging one.
                limit("the slowest call", self.worst, self.normal + HANGING_NODE_ALLOWANCE);
                limit("the return to normal latency", self.recovery, RECOVERY_LIMIT);
            }
            RecoveryFrom::Fault | RecoveryFrom::Injected | RecoveryFrom::Undo => {
                limit("the return to normal latency", self.recovery, RECOVERY_LIMIT);
            }
        }
        exceeded_limits
    }

    /// Whether this is a correct error for an outage.
    fn is_outage_error(&self, failure: &Failure) -> bool {
        let names = |address: &String| {
            let authority = address.split("://").last().unwrap_or(address);
            failure.message.contains(authority)
        };
        // The code is DEADLINE_EXCEEDED if no node responded at all.
        matches!(failure.code, Some(Code::Unavailable | Code::DeadlineExceeded))
            && failure.latency >= MIN_WAIT_BEFORE_FAILURE
            && failure.started_at + failure.latency >= self.fault
            && failure.started_at + failure.latency <= self.returned + SUFFICIENT_TIME_LEFT
            && self.addresses.iter().all(names)
    }

    /// An example of a failed call.
    pub fn example(&self) -> Option<&Failure> {
        let expected = self.failures.iter().find(|failure| self.is_outage_error(failure));
        expected.or(self.failures.first())
    }

    /// The heading of the table.
    pub fn heading() -> String {
        let line = |cells: [&str; 9]| cells.map(|cell| format!(" {cell:>8}")).concat();
        let space = " ".repeat(36);
        let first = line([
            "calls", "failed", "requests", "requests", "p99 ms", "p50", "p99", "worst", "recovery",
        ]);
        let second = line(["", "", "per call", "per s", "before", "after", "after", "ms", "ms"]);
        format!("{space}{first}\n{space}{second}")
    }
}

/// Formats the outcome as a line of the table.
impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |time: Duration| format!("{:.0}", time.as_secs_f64() * 1000.0);
        write!(
            f,
            "{:36} {:>8} {:>8} {:>8.2} {:>8.0} {:>8} {:>8} {:>8} {:>8} {:>8}",
            self.row.name,
            self.calls,
            self.failures.len(),
            self.load.per_call,
            self.load.per_second,
            ms(self.normal),
            ms(self.p50),
            ms(self.p99),
            ms(self.worst),
            if self.recovery == Duration::MAX { "never".to_owned() } else { ms(self.recovery) },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CallTiming;
    use crate::chaos::rows;

    const MS: Duration = Duration::from_millis(1);
    const ROWS: [&str; 2] = ["kill -9 of the leader", "the leader is sealed"];

    /// How long Vault takes to elect a new leader, or to seal the old one.
    const HANDOVER: Duration = Duration::from_millis(2_500);

    /// Returns the limits that the row `name` exceeds if the calls that start within `slow_period`
    /// of the fault take `slow_latency`.
    fn exceeded_limits(name: &str, slow_latency: Duration, slow_period: Duration) -> Vec<String> {
        let row = rows::nodes().into_iter().find(|row| row.name == name);
        let mut started_at = Instant::now();
        let fault = started_at + 2_000 * MS;
        let times = Times {
            fault,
            returned: fault + HANDOVER,
            undo: fault + 8_000 * MS,
            end: fault + 10_000 * MS,
        };
        let mut stats = CallStats::default();
        while started_at < times.end {
            let is_slow = (fault..fault + slow_period).contains(&started_at);
            let latency = if is_slow { slow_latency } else { 5 * MS };
            stats.calls.push(CallTiming { started_at, latency, succeeded: true });
            started_at += latency;
        }
        let load = Load { per_call: 1.0, per_second: 100.0 };
        Outcome::new(&row.unwrap(), stats, times, load, true, Vec::new()).exceeded_limits()
    }

    #[test]
    fn the_handover_does_not_count_as_recovery_time() {
        for row in ROWS {
            let exceeded = exceeded_limits(row, 100 * MS, HANDOVER + 2_000 * MS);
            assert!(exceeded.is_empty(), "{row}: {exceeded:?}");
        }
    }

    #[test]
    fn a_slow_recovery_after_the_handover_exceeds_the_limit() {
        for row in ROWS {
            let exceeded = exceeded_limits(row, 100 * MS, HANDOVER + 2_100 * MS);
            let expected = "the return to normal latency took 2.10s; the limit is 2.00s";
            assert_eq!(exceeded, [expected], "{row}");
        }
    }

    #[test]
    fn a_call_that_waits_for_the_handover_exceeds_the_limit() {
        for row in ROWS {
            let exceeded = exceeded_limits(row, HANDOVER, HANDOVER);
            assert_eq!(exceeded, ["the slowest call took 2.50s; the limit is 505.00ms"], "{row}");
        }
    }
}
