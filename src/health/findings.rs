//! Health reporting for the components of the daemon.
//!
//! A [`Finding`] describes the health of one component, such as a Vault cluster or a key encryption
//! key (KEK). The findings of all modules are collected into one list, which feeds `/readyz`,
//! `/statusz`, the metrics, `systemctl status` and the log.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use super::component::Subject;
use super::diagnosis::{Diagnosis, ProblemKind};
use crate::text::{human_duration, one_line};

/// How long a problem must persist before it is logged.
const LOG_DELAY: Duration = Duration::from_secs(1);

/// The log delay for a problem that may be a symptom of another problem. The longer delay leaves
/// time to detect the underlying cause, which is then logged instead.
const SYMPTOM_LOG_DELAY: Duration = Duration::from_secs(30);

/// The health of one component of the daemon. A finding never contains secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub subject: Subject,
    pub level: Level,
    /// The component's state or, for a problem, what is wrong and how to fix it.
    pub text: String,
    /// What the problem is, as data. It has no meaning for a healthy component.
    pub diagnosis: Diagnosis,
    /// The subject's less urgent problems. The metrics include them, so that one problem cannot
    /// silence the alert for another.
    pub further_problems: Vec<Diagnosis>,
    /// The subject of another finding that is the likely cause of this problem.
    pub cause: Option<Subject>,
    /// How long the problem must persist before it is logged.
    log_delay: Duration,
}

/// The severity of a [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// The component is healthy.
    Ok,
    /// The state is not known yet. This is normal for a few seconds, so it is not logged.
    Pending,
    /// Advice rather than a problem. It does not cause the `status` or `check` command to fail.
    Notice,
    /// The component works, but needs attention.
    Warning,
    /// The component does not work, and an operator must act.
    Error,
}

/// Logs each problem when it starts, when its level changes, and when it is resolved.
#[derive(Debug, Default)]
pub struct ProblemLog {
    by_subject: BTreeMap<Subject, OngoingProblem>,
}

/// A problem that has not been resolved yet.
#[derive(Debug)]
struct OngoingProblem {
    since: Instant,
    /// The level at which the problem was last logged. `None` if it has not been logged yet.
    logged_level: Option<Level>,
    /// The kind of loss that was last logged, if the problem was one.
    logged_loss: Option<ProblemKind>,
}

/// Returns the findings that need attention. To report only root causes, a finding is omitted if
/// the finding named by its `cause` has the level [`Level::Error`].
pub fn problems(findings: &[Finding]) -> impl Iterator<Item = &Finding> {
    let is_problem = |finding: &&Finding| !matches!(finding.level, Level::Ok | Level::Notice);
    findings.iter().filter(is_problem).filter(|finding| !finding.is_explained_by(findings))
}

// === impl Finding ===

impl Finding {
    /// Creates a finding with no known cause.
    pub fn new(subject: impl Into<Subject>, level: Level, text: impl Into<String>) -> Self {
        let subject = subject.into();
        Self {
            diagnosis: ProblemKind::Other.of(subject.component()),
            subject,
            level,
            text: text.into(),
            further_problems: Vec::new(),
            cause: None,
            log_delay: LOG_DELAY,
        }
    }

    /// Sets the kind of a problem of the subject's own component.
    #[must_use]
    pub fn with_kind(mut self, kind: ProblemKind) -> Self {
        self.diagnosis.kind = kind;
        self
    }

    /// Sets the kind of the problem, and the component that has it.
    #[must_use]
    pub fn with_diagnosis(self, diagnosis: Diagnosis) -> Self {
        Self { diagnosis, ..self }
    }

    /// Adds to [`Self::further_problems`].
    #[must_use]
    pub fn with_further_problems(mut self, problems: impl IntoIterator<Item = Diagnosis>) -> Self {
        self.further_problems.extend(problems);
        self
    }

    /// Marks this problem as a likely symptom of a problem in the component named `cause`. While
    /// that component has an error, this finding is neither listed in [`problems`] nor logged.
    #[must_use]
    pub fn caused_by(self, cause: impl Into<Subject>) -> Self {
        Self { cause: Some(cause.into()), log_delay: SYMPTOM_LOG_DELAY, ..self }
    }

    /// Marks this component as part of the component named `parent`. While the parent has an error,
    /// this finding is not listed in [`problems`], but it is still logged.
    #[must_use]
    pub fn part_of(self, parent: impl Into<Subject>) -> Self {
        Self { cause: Some(parent.into()), ..self }
    }

    /// Whether `findings` reports an error for this finding's cause.
    fn is_explained_by(&self, findings: &[Self]) -> bool {
        let is_cause = |other: &Self| self.cause.as_ref() == Some(&other.subject);
        findings.iter().any(|other| is_cause(other) && other.level == Level::Error)
    }

    /// Whether this finding should be logged if it persists.
    fn should_log(&self, findings: &[Self]) -> bool {
        let is_problem = matches!(self.level, Level::Notice | Level::Warning | Level::Error);
        let may_be_symptom = self.log_delay == SYMPTOM_LOG_DELAY;
        is_problem && !(may_be_symptom && self.is_explained_by(findings))
    }
}

/// Formats the finding as a line of the `/readyz` response.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = match self.level {
            Level::Ok => '+',
            Level::Pending => ' ',
            Level::Notice => '!',
            Level::Warning | Level::Error => '-',
        };
        // The text may quote a response from Vault. Keep the text on one line, so that a line break
        // in Vault's response cannot forge another finding.
        write!(f, "[{mark}] {}: {}", self.subject, one_line(&self.text))
    }
}

// === impl ProblemLog ===

impl ProblemLog {
    /// Logs what has changed since the previous call.
    pub fn update(&mut self, findings: &[Finding]) {
        let problems: Vec<_> =
            findings.iter().filter(|finding| finding.should_log(findings)).collect();
        self.remove_resolved(findings, &problems);
        for problem in problems {
            self.log_if_due(problem);
        }
    }

    /// Stops tracking resolved problems, and logs the recovery of any that had been logged.
    fn remove_resolved(&mut self, findings: &[Finding], problems: &[&Finding]) {
        self.by_subject.retain(|subject, ongoing| {
            if ongoing.logged_level.is_none() {
                return problems.iter().any(|problem| problem.subject == *subject);
            }

            let persists = findings
                .iter()
                .any(|finding| finding.subject == *subject && finding.level != Level::Ok);
            if !persists {
                let duration = human_duration(ongoing.since.elapsed());
                tracing::info!(%duration, "{subject}: recovered.");
            }
            persists
        });
    }

    /// Tracks `problem`. Logs it once its log delay has passed, and again whenever its level
    /// or its kind of loss changes, as when a suspected loss is confirmed.
    fn log_if_due(&mut self, problem: &Finding) {
        let ongoing = self.by_subject.entry(problem.subject.clone()).or_insert_with(|| {
            OngoingProblem { since: Instant::now(), logged_level: None, logged_loss: None }
        });
        let is_due = ongoing.since.elapsed() >= problem.log_delay;
        let loss = Some(problem.diagnosis.kind).filter(|kind| kind.is_loss());
        let is_logged = ongoing.logged_level == Some(problem.level) && ongoing.logged_loss == loss;
        if !is_due || is_logged {
            return;
        }

        let subject = &problem.subject;
        let text = problem.text.trim_end_matches('.');
        match problem.level {
            Level::Error => tracing::error!("{subject}: {text}."),
            _ => tracing::warn!("{subject}: {text}."),
        }
        ongoing.logged_level = Some(problem.level);
        ongoing.logged_loss = loss;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::captured_logs::CapturedLogs;
    use crate::health::component::Component;

    fn vault() -> Component {
        Component::Vault("main".into())
    }

    fn cluster_finding(level: Level) -> Finding {
        Finding::new(vault(), level, "no response.")
    }

    /// An error that may be a symptom of the problem in [`cluster_finding`].
    fn kek_finding() -> Finding {
        Finding::new(Subject::Kek("kube".into()), Level::Error, "not usable").caused_by(vault())
    }

    #[test]
    fn a_problem_is_omitted_while_its_cause_is_an_error() {
        let subjects = |findings: &[Finding]| {
            problems(findings).map(|problem| problem.subject.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(subjects(&[cluster_finding(Level::Error), kek_finding()]), ["Vault main"]);
        assert_eq!(
            subjects(&[cluster_finding(Level::Warning), kek_finding()]),
            ["Vault main", "kek kube"]
        );
        assert_eq!(subjects(&[cluster_finding(Level::Ok), kek_finding()]), ["kek kube"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_problem_is_logged_when_it_starts_and_ends() {
        let (logs, _guard) = CapturedLogs::capture();
        let mut problem_log = ProblemLog::default();
        for second in 0..80 {
            let text = format!("rejected {second} times.");
            problem_log.update(&[Finding::new(vault(), Level::Error, text)]);
            sleep(Duration::from_secs(1)).await;
        }
        problem_log.update(&[cluster_finding(Level::Ok)]);
        problem_log.update(&[]);
        let recovery = "INFO Vault main: recovered. duration=1m 20s";
        assert_eq!(logs.take(), ["ERROR Vault main: rejected 1 times.", recovery]);
    }

    #[tokio::test(start_paused = true)]
    async fn brief_problems_and_symptoms_are_not_logged() {
        let (logs, _guard) = CapturedLogs::capture();
        let mut problem_log = ProblemLog::default();
        problem_log.update(&[cluster_finding(Level::Error)]);
        problem_log.update(&[cluster_finding(Level::Ok), kek_finding()]);
        for second in 0..200 {
            // The cause is resolved after 100 s.
            let cause = if second < 100 { Level::Error } else { Level::Ok };
            problem_log.update(&[cluster_finding(cause), kek_finding()]);
            sleep(Duration::from_secs(1)).await;
            // The symptom is logged once it has outlasted its cause by `SYMPTOM_LOG_DELAY`.
            let was_logged = logs.take().iter().any(|line| line.contains("kek"));
            assert_eq!(was_logged, second == 130, "{second}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_changed_level_is_logged_again() {
        let (logs, _guard) = CapturedLogs::capture();
        let mut problem_log = ProblemLog::default();
        for level in [Level::Warning, Level::Warning, Level::Error, Level::Error] {
            problem_log.update(&[cluster_finding(level)]);
            sleep(Duration::from_secs(1)).await;
        }
        let line = |level| format!("{level} Vault main: no response.");
        assert_eq!(logs.take(), [line("WARN"), line("ERROR")]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_changed_cause_is_logged_again_only_for_a_loss() {
        use ProblemKind::{OtherVault, VaultReplaced, VaultSealed, VaultUnreachable};
        let (logs, _guard) = CapturedLogs::capture();
        let mut problem_log = ProblemLog::default();
        for kind in [VaultSealed, VaultSealed, VaultUnreachable, VaultReplaced, OtherVault] {
            problem_log
                .update(&[Finding::new(vault(), Level::Error, kind.as_str()).with_kind(kind)]);
            sleep(Duration::from_secs(1)).await;
        }
        let line = |kind: ProblemKind| format!("ERROR Vault main: {}.", kind.as_str());
        assert_eq!(logs.take(), [VaultSealed, VaultReplaced, OtherVault].map(line));
    }
}
