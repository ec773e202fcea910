//! Reports a Vault that responds, but slowly. [`pace`](super::pace) has the measurements.

use std::fmt;
use std::time::Duration;

use super::Cluster;
use super::endpoint_name::EndpointName;
use super::pace::NOTICEABLE_DELAY;
use crate::health::component::{Component, Subject};
use crate::health::diagnosis::ProblemKind;
use crate::health::findings::{Finding, Level};

/// From this duration of a request on, an Encrypt call through Vault misses kube-apiserver's
/// default deadline, because it needs two requests in a row.
const TOO_SLOW: Duration = Duration::from_millis(1_450);

/// How long an endpoint has repeatedly taken for each step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Slowness {
    pub(crate) endpoint: EndpointName,
    pub(super) connection: Duration,
    pub(super) health_check: Duration,
    /// The duration of a health check stands in if the endpoint has had no recent request.
    pub(super) request: Duration,
}

/// Formats a measured duration, such as `1.5 s`.
pub(crate) fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

// === impl Slowness ===

impl Slowness {
    /// Whether even a call that finds an open connection would time out.
    pub(crate) fn fails_calls(&self) -> bool {
        self.request >= TOO_SLOW
    }

    /// Whether a timeout needs no other explanation. A call takes up to three responses in a row.
    pub(super) fn explains_timeouts(&self) -> bool {
        self.connection + 3 * self.request.max(self.health_check) >= 2 * TOO_SLOW
    }

    /// Describes connections that are too slow for a call, if the requests themselves are not.
    pub(crate) fn connection_warning(&self) -> Option<String> {
        (self.connection >= TOO_SLOW && !self.fails_calls()).then(|| {
            format!("{self}. A call that needs Vault can time out while no connection is open")
        })
    }

    /// Describes the problem of a Vault cluster in which this is the fastest endpoint.
    pub(crate) fn describe_cluster(&self) -> String {
        format!(
            "no endpoint is fast enough for calls from kube-apiserver, which need two requests \
             within 3 s. {} {self}",
            self.endpoint
        )
    }
}

/// Names the slow steps, as in `is slow: a request takes 1.5 s`.
impl fmt::Display for Slowness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (step, time) = if self.request < NOTICEABLE_DELAY && self.health_check > self.request {
            ("a health check", self.health_check)
        } else {
            ("a request", self.request)
        };
        if self.connection < NOTICEABLE_DELAY {
            return write!(f, "is slow: {step} takes {}", seconds(time));
        }
        write!(f, "is slow: a new connection takes {}", seconds(self.connection))?;
        if time >= NOTICEABLE_DELAY {
            write!(f, ", and {step} {}", seconds(time))?;
        }
        Ok(())
    }
}

// === impl Cluster ===

impl Cluster {
    /// If this Vault is slow, makes that the cause of the timeouts in `findings`, which must include
    /// [`Self::findings`]. A caller that has given up cannot tell a slow Vault from a frozen one.
    pub(crate) fn explain_timeouts(&self, findings: &mut [Finding]) {
        if let Some(slowness) = self.endpoints.pace.slowness().filter(Slowness::explains_timeouts) {
            explain_timeouts(&Component::Vault(self.name().to_string()), &slowness, findings);
        }
    }
}

fn explain_timeouts(vault: &Component, slowness: &Slowness, findings: &mut [Finding]) {
    let no_response = ProblemKind::VaultUnreachable.of(vault.clone());
    let mut has_timeout = false;
    for finding in findings.iter_mut().filter(|finding| finding.level != Level::Ok) {
        let diagnoses =
            std::iter::once(&mut finding.diagnosis).chain(&mut finding.further_problems);
        for diagnosis in diagnoses.filter(|diagnosis| **diagnosis == no_response) {
            diagnosis.kind = ProblemKind::VaultSlow;
            has_timeout = true;
        }
    }

    let subject = Subject::from(vault.clone());
    let overall = findings.iter_mut().find(|finding| finding.subject == subject);
    let Some(overall) = overall.filter(|_| has_timeout || slowness.fails_calls()) else { return };
    let slow = Finding::new(subject, Level::Error, slowness.describe_cluster())
        .with_kind(ProblemKind::VaultSlow);
    *overall = match overall.level {
        // An error response, such as a rejected login, says more than its delay.
        Level::Error if overall.diagnosis != slow.diagnosis => {
            overall.clone().with_further_problems([slow.diagnosis])
        }
        Level::Warning => slow
            .with_further_problems([overall.diagnosis.clone()])
            .with_further_problems(overall.further_problems.clone()),
        _ => slow,
    };
}
