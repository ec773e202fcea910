//! Tracks the redirects of an endpoint that may be a load balancer.
//!
//! A standby responds with HTTP 307 in two situations, which need opposite reactions:
//!
//! - During an election, every node redirects. The daemon should wait, and send few requests.
//! - If standbys do not forward requests, a load balancer in front of all nodes returns a redirect
//!   for most requests. The daemon should retry immediately, because the next attempt may reach the
//!   active node.
//!
//! A single response does not show which situation it is, so the daemon retries quickly until
//! [`MAX_CONSECUTIVE_REDIRECTS`] redirects have arrived without a success. That limit is shared by
//! all calls.

use std::time::Duration;

use tokio::time::Instant;

use super::MAX_SELF_TEST_PERIOD;
use super::error::Fault;
use super::request::Call;

/// The number of consecutive redirects after which the cluster is assumed to have no active node.
/// If a load balancer chooses one of five nodes at random, the chance of missing the active node
/// this many times in a row is about 1 in 800.
const MAX_CONSECUTIVE_REDIRECTS: usize = 30;

/// Redirects are reported to the operator when they have alternated with successes for this long.
/// The threshold filters out the end of an election, when they alternate only for a moment.
const REPORT_AFTER: Duration = Duration::from_secs(10);

/// The report ends once the alternation has stopped for this long. An idle daemon may send no
/// Transit requests except when it periodically tests its KEKs, so this period spans two such
/// tests.
const REPORT_FOR: Duration =
    MAX_SELF_TEST_PERIOD.saturating_mul(2).saturating_add(Duration::from_secs(30));

/// Which nodes can serve a request. Redirects are counted separately for each kind. OpenBao's
/// standbys keep serving Transit requests during an election, so a successful Transit request does
/// not show that there is an active node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServedBy {
    AnyNode,
    ActiveNode,
}

impl ServedBy {
    pub(super) fn for_call(call: &Call) -> Self {
        let is_local = call.verb.is_served_by_any_node() && call.forwarding_index.is_none();
        if is_local { Self::AnyNode } else { Self::ActiveNode }
    }
}

/// The recent redirects of one endpoint.
#[derive(Clone, Debug, Default)]
pub(super) struct Redirects {
    /// The number of redirects since the last success, for each [`ServedBy`].
    consecutive: [usize; 2],
    /// The last redirect of a Transit request. The next success clears it, and counts as one
    /// alternation.
    pending: Option<Fault>,
    alternation: Option<Alternation>,
}

/// A period in which redirects repeatedly alternated with successes.
#[derive(Clone, Debug)]
struct Alternation {
    since: Instant,
    last: Instant,
    count: u32,
    redirect: Fault,
}

impl Redirects {
    pub(super) fn record_redirect(&mut self, kind: ServedBy, redirect: &Fault) {
        let count = &mut self.consecutive[kind as usize];
        *count = count.saturating_add(1);
        if kind == ServedBy::AnyNode {
            self.pending = Some(redirect.clone());
        }
    }

    /// Whether another attempt may follow a redirect immediately.
    pub(super) fn may_retry(&self, kind: ServedBy) -> bool {
        self.consecutive[kind as usize] < MAX_CONSECUTIVE_REDIRECTS
    }

    /// Records a request that the endpoint has served.
    pub(super) fn record_success(&mut self, kind: ServedBy) {
        self.consecutive[kind as usize] = 0;
        self.alternation.take_if(|alternation| alternation.last.elapsed() >= REPORT_FOR);
        let Some(redirect) = self.pending.take() else { return };
        let now = Instant::now();
        let earlier = self.alternation.as_ref();
        self.alternation = Some(Alternation {
            since: earlier.map_or(now, |earlier| earlier.since),
            last: now,
            count: earlier.map_or(1, |earlier| earlier.count.saturating_add(1)),
            redirect,
        });
    }

    /// Records that a health check has reached the active node through this endpoint, so there is
    /// no election. Returns whether the daemon had assumed that an election was in progress.
    pub(super) fn record_active_node(&mut self) -> bool {
        let assumed_election = !self.may_retry(ServedBy::AnyNode);
        self.consecutive = [0; 2];
        assumed_election
    }

    /// The last redirect, if the endpoint keeps redirecting some requests and serving others.
    pub(super) fn persistent_redirect(&self) -> Option<&Fault> {
        let Alternation { since, last, count, redirect } = self.alternation.as_ref()?;
        // Require at least three alternations, so that two elections do not trigger a report.
        let is_persistent = *count > 2 && *last >= *since + REPORT_AFTER;
        (is_persistent && last.elapsed() < REPORT_FOR).then_some(redirect)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::vault::Verb;
    use crate::vault::testing::call;

    fn redirect_and_serve(redirects: &mut Redirects) {
        let redirect = Fault::Redirected { target: "https://active:8200".to_owned() };
        redirects.record_redirect(ServedBy::AnyNode, &redirect);
        redirects.record_success(ServedBy::AnyNode);
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_of_an_election_is_not_reported() {
        let mut redirects = Redirects::default();
        for _ in 0..20 {
            redirect_and_serve(&mut redirects);
            advance(Duration::from_millis(100)).await;
        }
        advance(REPORT_AFTER).await;
        assert_eq!(redirects.persistent_redirect(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn persistent_redirects_are_reported_until_they_stop() {
        let mut redirects = Redirects::default();
        for _ in 0..3 {
            advance(REPORT_AFTER).await;
            assert_eq!(redirects.persistent_redirect(), None);
            redirect_and_serve(&mut redirects);
        }
        assert!(redirects.persistent_redirect().is_some());
        advance(REPORT_FOR).await;
        assert_eq!(redirects.persistent_redirect(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn elections_that_are_far_apart_are_not_reported() {
        let mut redirects = Redirects::default();
        for _ in 0..3 {
            advance(REPORT_FOR).await;
            redirect_and_serve(&mut redirects);
        }
        assert_eq!(redirects.persistent_redirect(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn redirected_logins_are_not_reported() {
        let mut redirects = Redirects::default();
        let kind = ServedBy::for_call(&call(Verb::Login));
        for _ in 0..3 {
            advance(REPORT_AFTER).await;
            redirects.record_redirect(kind, &Fault::Redirected { target: String::new() });
            redirects.record_success(kind);
        }
        assert_eq!(redirects.persistent_redirect(), None);
    }
}
