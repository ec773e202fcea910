//! Collects and prints the results of `check`.

use std::fmt;

use serde::Serialize;

use crate::config::diagnostics::Problem;
use crate::config::settings::{KekName, KnownVersion};
use crate::daemon::statusz::{self, DaemonStatus};
use crate::health::component::Component;
use crate::health::diagnosis::{Diagnosis, ProblemKind};
use crate::text::one_line;

const NOTE_LABEL: &str = "  note ";

/// Collects the results, and streams the text of each to a sink as soon as it is available. The
/// serialized form is part of `check --output json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Report {
    #[serde(skip)]
    sink: fn(&str),
    /// The last [`Self::heading`].
    #[serde(skip)]
    section: Option<String>,
    /// The number of failed checks and configuration errors.
    pub(crate) failures: usize,
    pub(crate) warnings: usize,
    host: String,
    /// Whether the configuration was tested against Vault.
    pub(crate) online: bool,
    /// Whether the running daemon needs a reload before it works with this configuration.
    pub(crate) needs_reload: bool,
    /// The running daemon's problems that do not count as failures, because a reload should end
    /// them. Only the reload can show whether it does.
    pub(crate) awaiting_reload: Vec<Diagnosis>,
    /// Whether one of the warnings is that a later login will fail.
    #[serde(skip)]
    pub(super) is_credential_at_risk: bool,
    /// The working endpoints that get no calls, because they are in another Vault cluster.
    #[serde(skip)]
    pub(super) unused_endpoints: Vec<Component>,
    /// The oldest listed version of each key that could have an entry in `knownKeys`, and has none.
    #[serde(skip)]
    pub(super) missing_entries: Vec<(KekName, KnownVersion)>,
    entries: Vec<Entry>,
    /// The state of the daemon that uses this configuration. `None` if it was not read.
    pub(crate) running_daemon: Option<DaemonStatus>,
}

#[derive(Debug, Serialize)]
struct Entry {
    section: Option<String>,
    level: Level,
    message: String,
    #[serde(flatten)]
    diagnosis: Option<Diagnosis>,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Level {
    Info,
    Ok,
    Warning,
    Failure,
}

// === impl Report ===

impl Report {
    /// Creates an empty report. The text passed to `sink` already includes its line breaks.
    pub(crate) fn new(sink: fn(&str)) -> Self {
        Self {
            sink,
            section: None,
            failures: 0,
            warnings: 0,
            host: statusz::host_name(),
            online: false,
            needs_reload: false,
            awaiting_reload: Vec::new(),
            is_credential_at_risk: false,
            unused_endpoints: Vec::new(),
            missing_entries: Vec::new(),
            entries: Vec::new(),
            running_daemon: None,
        }
    }

    /// Reports information that does not count as a result.
    pub(crate) fn info(&mut self, text: impl fmt::Display) {
        self.add(Level::Info, "", text, None);
    }

    /// Begins a section.
    pub(crate) fn heading(&mut self, text: fmt::Arguments<'_>) {
        self.section = Some(text.to_string());
        (self.sink)(&format!("\n{text}\n"));
    }

    /// Reports a check that passed.
    pub(crate) fn ok(&mut self, text: impl fmt::Display) {
        self.add(Level::Ok, "  ok   ", text, None);
    }

    /// Reports something that works but should be changed.
    pub(crate) fn warn(&mut self, text: impl fmt::Display) {
        self.add(Level::Warning, "  warn ", text, None);
    }

    /// Reports a consequence of a failure, which does not count as another one.
    pub(crate) fn note(&mut self, text: impl fmt::Display) {
        self.add(Level::Info, NOTE_LABEL, text, None);
    }

    /// Reports a check that failed.
    pub(crate) fn fail(&mut self, diagnosis: Diagnosis, text: impl fmt::Display) {
        self.add(Level::Failure, "  FAIL ", text, Some(diagnosis));
    }

    /// Like [`Self::fail`], but only adds a note if the same component has already failed.
    pub(crate) fn fail_once(&mut self, diagnosis: Diagnosis, text: impl fmt::Display) {
        if self.has_failed(&diagnosis.component) {
            self.add(Level::Info, NOTE_LABEL, text, Some(diagnosis));
        } else {
            self.fail(diagnosis, text);
        }
    }

    /// Reports a problem of the running daemon, without repeating what a check has found.
    pub(crate) fn daemon_problem(&mut self, problem: &statusz::Problem) {
        let statusz::Problem { diagnosis, message, details } = problem;
        let has_several_causes = matches!(
            diagnosis.kind,
            ProblemKind::VaultUnavailable | ProblemKind::KeyUnusable | ProblemKind::Other
        );
        if !has_several_causes && self.has_found(diagnosis) {
            self.note(format_args!("{}: the daemon has the same problem", diagnosis.component));
        } else if self.unused_endpoints.contains(&diagnosis.component) {
            // This endpoint may belong to the original cluster, so it must not appear to have failed.
            self.note(one_line(message));
        } else {
            self.fail_once(diagnosis.clone(), one_line(message));
        }
        details.iter().for_each(|detail| self.note(one_line(detail)));
    }

    /// Records a problem of the running daemon that a reload should end.
    pub(crate) fn defer_to_reload(&mut self, diagnosis: Diagnosis) {
        self.needs_reload = true;
        if !self.awaiting_reload.contains(&diagnosis) {
            self.awaiting_reload.push(diagnosis);
        }
    }

    /// Reports an error or a warning about the configuration.
    pub(crate) fn problem(&mut self, problem: &Problem) {
        if problem.is_error {
            self.add(
                Level::Failure,
                "",
                problem,
                Some(ProblemKind::Other.of(Component::Configuration)),
            );
        } else {
            self.add(Level::Warning, "", problem, None);
        }
    }

    /// Whether a failure of `component` has been reported.
    pub(crate) fn has_failed(&self, component: &Component) -> bool {
        self.diagnoses().any(|known| known.component == *component)
    }

    /// Whether exactly this problem has been reported.
    pub(crate) fn has_found(&self, diagnosis: &Diagnosis) -> bool {
        self.diagnoses().any(|known| known == diagnosis)
    }

    /// Whether the login of a check used up an AppRole secret ID.
    pub(crate) fn has_used_up_secret_id(&self) -> bool {
        self.diagnoses().any(|diagnosis| diagnosis.kind == ProblemKind::SecretIdUsedUp)
    }

    /// Returns the problem that an `addr` setting leads to several Vault clusters, if one does.
    pub(crate) fn several_clusters(&self) -> Option<&Diagnosis> {
        self.diagnoses().find(|diagnosis| diagnosis.kind == ProblemKind::SeveralClusters)
    }

    /// Returns `None` if no check has failed.
    pub(crate) fn most_urgent_problem(&self) -> Option<&Diagnosis> {
        self.diagnoses().min_by_key(|diagnosis| diagnosis.kind)
    }

    /// Returns the problems that have been reported.
    pub(crate) fn diagnoses(&self) -> impl Iterator<Item = &Diagnosis> {
        self.entries.iter().filter_map(|entry| entry.diagnosis.as_ref())
    }

    /// Records an entry, and writes it to the sink after `label`.
    fn add(
        &mut self,
        level: Level,
        label: &str,
        text: impl fmt::Display,
        diagnosis: Option<Diagnosis>,
    ) {
        match level {
            Level::Failure => self.failures += 1,
            Level::Warning => self.warnings += 1,
            Level::Info | Level::Ok => {}
        }
        let message = text.to_string();
        (self.sink)(&format!("{label}{message}\n"));
        self.entries.push(Entry { section: self.section.clone(), level, message, diagnosis });
    }
}
