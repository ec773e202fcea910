//! What works, and what does not.
//!
//! Each module adds its [`Finding`]s to one list, which `/readyz`, `/statusz`, the metrics, systemd
//! and the log show.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use super::logs::rounded;
use crate::text::one_line;

/// How long a problem lasts before it is logged.
const PATIENCE: Duration = Duration::from_secs(1);

/// The same for a problem that another one may cause. The cause is found earlier.
const LONG_PATIENCE: Duration = Duration::from_secs(30);

/// The state of one part of the daemon. The texts contain no secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The part, such as `kek kube`.
    pub subject: String,
    pub level: Level,
    /// The state, or what is wrong and what to do.
    pub text: String,
    /// The subject that probably causes this problem.
    pub cause: Option<String>,
    /// The problem is logged if it lasts this long.
    patience: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    Ok,
    /// Not known yet. This is normal for a few seconds, so it is not logged.
    Pending,
    /// Advice that does not indicate a problem in itself. It does not make `status` or `check` fail.
    Notice,
    /// Something needs attention, but works.
    Warning,
    /// Something does not work, and an operator must act.
    Error,
}

/// Logs when problems begin and end.
#[derive(Debug, Default)]
pub struct ProblemLog(BTreeMap<String, Lasting>);

/// A problem that has not ended.
#[derive(Debug)]
struct Lasting {
    since: Instant,
    /// The level that was logged last.
    logged: Option<Level>,
}

/// Everything that needs attention. A problem is left out while its cause is an error.
pub fn problems(findings: &[Finding]) -> impl Iterator<Item = &Finding> {
    let is_problem = |finding: &&Finding| !matches!(finding.level, Level::Ok | Level::Notice);
    findings.iter().filter(is_problem).filter(|finding| !finding.is_explained(findings))
}

// === impl Finding ===

impl Finding {
    pub fn new(subject: impl Into<String>, level: Level, text: impl Into<String>) -> Self {
        let (subject, text) = (subject.into(), text.into());
        Self { subject, level, text, cause: None, patience: PATIENCE }
    }

    /// Names the subject that probably causes this problem.
    #[must_use]
    pub fn because_of(self, cause: impl Into<String>) -> Self {
        Self { cause: Some(cause.into()), patience: LONG_PATIENCE, ..self }
    }

    /// Names the subject that contains this one. The problem is logged even if all of it fails.
    #[must_use]
    pub fn part_of(self, whole: impl Into<String>) -> Self {
        Self { cause: Some(whole.into()), ..self }
    }

    /// Whether the cause is an error, too.
    fn is_explained(&self, findings: &[Self]) -> bool {
        let is_cause = |other: &Self| self.cause.as_ref() == Some(&other.subject);
        findings.iter().any(|other| is_cause(other) && other.level == Level::Error)
    }
}

/// A line of `/readyz`.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = match self.level {
            Level::Ok => '+',
            Level::Pending => ' ',
            Level::Notice => '!',
            Level::Warning | Level::Error => '-',
        };
        // The text may quote an answer of Vault, which must not add lines.
        write!(f, "[{mark}] {}: {}", self.subject, one_line(&self.text))
    }
}

// === impl ProblemLog ===

impl ProblemLog {
    /// Logs what has changed since the last call.
    pub fn update(&mut self, findings: &[Finding]) {
        let current = findings.iter().filter(|it| {
            let is_problem = matches!(it.level, Level::Notice | Level::Warning | Level::Error);
            is_problem && (it.patience == PATIENCE || !it.is_explained(findings))
        });
        let current: Vec<_> = current.collect();
        self.0.retain(|subject, lasting| {
            if lasting.logged.is_none() {
                return current.iter().any(|problem| problem.subject == *subject);
            }
            let is_it = |it: &Finding| it.subject == *subject && it.level != Level::Ok;
            let lasts = findings.iter().any(is_it);
            if !lasts {
                let duration = rounded(lasting.since.elapsed());
                tracing::info!(%duration, "{subject}: ok again.");
            }
            lasts
        });
        for finding in current {
            let begin = || Lasting { since: Instant::now(), logged: None };
            let lasting = self.0.entry(finding.subject.clone()).or_insert_with(begin);
            if lasting.since.elapsed() < finding.patience || lasting.logged == Some(finding.level) {
                continue;
            }
            let (subject, text) = (&finding.subject, finding.text.trim_end_matches('.'));
            match finding.level {
                Level::Error => tracing::error!("{subject}: {text}."),
                _ => tracing::warn!("{subject}: {text}."),
            }
            lasting.logged = Some(finding.level);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::super::logs::testing::Lines;
    use super::*;

    fn cluster(level: Level) -> Finding {
        Finding::new("cluster main", level, "no answer.")
    }

    fn kek() -> Finding {
        Finding::new("kek kube", Level::Error, "not usable").because_of("cluster main")
    }

    #[test]
    fn a_problem_with_a_known_cause_is_left_out() {
        let subjects = |findings: &[Finding]| {
            problems(findings).map(|problem| problem.subject.clone()).collect::<Vec<_>>()
        };
        assert_eq!(subjects(&[cluster(Level::Error), kek()]), ["cluster main"]);
        assert_eq!(subjects(&[cluster(Level::Warning), kek()]), ["cluster main", "kek kube"]);
        assert_eq!(subjects(&[cluster(Level::Ok), kek()]), ["kek kube"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_problem_has_one_line_at_each_end() {
        let ((lines, _guard), mut log) = (Lines::collect(), ProblemLog::default());
        for second in 0..80 {
            let text = format!("refused {second} times.");
            log.update(&[Finding::new("cluster main", Level::Error, text)]);
            sleep(Duration::from_secs(1)).await;
        }
        log.update(&[cluster(Level::Ok)]);
        log.update(&[]);
        let end = "INFO cluster main: ok again. duration=1m 20s";
        assert_eq!(lines.take(), ["ERROR cluster main: refused 1 times.", end]);
    }

    #[tokio::test(start_paused = true)]
    async fn short_and_explained_problems_are_not_logged() {
        let ((lines, _guard), mut log) = (Lines::collect(), ProblemLog::default());
        log.update(&[cluster(Level::Error)]);
        log.update(&[cluster(Level::Ok), kek()]);
        for second in 0..200 {
            // The cause ends after 100 s.
            let cause = if second < 100 { Level::Error } else { Level::Ok };
            log.update(&[cluster(cause), kek()]);
            sleep(Duration::from_secs(1)).await;
            let is_early = lines.take().iter().any(|line| line.contains("kek"));
            assert_eq!(is_early, second == 130, "{second}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_changed_level_is_logged_again() {
        let ((lines, _guard), mut log) = (Lines::collect(), ProblemLog::default());
        for level in [Level::Warning, Level::Warning, Level::Error, Level::Error] {
            log.update(&[cluster(level)]);
            sleep(Duration::from_secs(1)).await;
        }
        let line = |level| format!("{level} cluster main: no answer.");
        assert_eq!(lines.take(), [line("WARN"), line("ERROR")]);
    }
}
