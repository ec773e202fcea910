//! Progress reporting for long-running commands.
//!
//! *Messages* are permanent lines. On a terminal, a *status line* below them shows the current
//! [`Activity`]. It is erased when the last activity ends, so that the result can be printed.

use std::fmt;
use std::time::Duration;

use indicatif::{
    HumanCount, MultiProgress, ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::text::{human_duration, one_line};

/// The description for the time between more specific activities.
pub(crate) const CHECKING: &str = "Checking the control plane";

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// The status line of an activity without a total.
const WAITING_TEMPLATE: &str = "{seconds:>4} s  {msg} {spinner}";

/// The status line of an activity with a total. The padding keeps the width of the bar steady.
const COUNTING_TEMPLATE: &str = "{seconds:>4} s  {msg} [{wide_bar}] {figures:34}";

/// Passes messages to a callback from [`crate::cli`], and draws the status line.
#[derive(Debug)]
pub(crate) struct Progress {
    start: Instant,
    sink: fn(Duration, &str),
    status_line: MultiProgress,
    /// The bar of the innermost activity, which is the only one in [`Self::status_line`].
    current: Mutex<Option<ProgressBar>>,
}

/// What a command is doing or waiting for. Activities nest: when one is dropped, the status line
/// returns to the enclosing one.
#[must_use = "an activity ends when it is dropped"]
pub(crate) struct Activity<'a> {
    progress: &'a Progress,
    bar: ProgressBar,
    enclosing: Option<ProgressBar>,
}

// === impl Progress ===

impl Progress {
    /// Creates a reporter that draws its status line on `target`. `sink` receives the time elapsed
    /// since this call, and one message.
    pub(crate) fn new(sink: fn(Duration, &str), target: ProgressDrawTarget) -> Self {
        let status_line = MultiProgress::with_draw_target(target);
        Self { start: Instant::now(), sink, status_line, current: Mutex::default() }
    }

    /// Creates a reporter without any output.
    pub(crate) fn silent() -> Self {
        Self::new(|_, _| {}, ProgressDrawTarget::hidden())
    }

    /// Reports `message` as a single line.
    pub(crate) fn report(&self, message: impl fmt::Display) {
        // Object names and error messages may contain line breaks. Replace those with spaces.
        self.suspend(|| (self.sink)(self.start.elapsed(), &one_line(&message.to_string())));
    }

    /// Whether the status line is visible. If so, periodic messages would only repeat it.
    pub(crate) fn has_status_line(&self) -> bool {
        !self.status_line.is_hidden()
    }

    /// Erases the status line while `write` uses the terminal.
    pub(crate) fn suspend<T>(&self, write: impl FnOnce() -> T) -> T {
        // `MultiProgress::suspend` panics if it cannot write to the terminal.
        let bar = self.replace_bar(None);
        let result = write();
        self.replace_bar(bar);
        result
    }

    /// Shows `description` in the status line until the result is dropped.
    pub(crate) fn begin(&self, description: impl fmt::Display) -> Activity<'_> {
        let bar = ProgressBar::hidden().with_style(self.style(WAITING_TEMPLATE));
        bar.set_message(one_line(&description.to_string()).into_owned());
        if self.has_status_line() {
            bar.enable_steady_tick(REDRAW_INTERVAL);
        }
        let enclosing = self.replace_bar(Some(bar.clone()));
        Activity { progress: self, bar, enclosing }
    }

    /// Begins the outermost activity of a command.
    pub(crate) fn begin_command(&self) -> Activity<'_> {
        self.begin(CHECKING)
    }

    /// Shows `next` in the status line, and returns the bar that was there.
    fn replace_bar(&self, next: Option<ProgressBar>) -> Option<ProgressBar> {
        let previous = std::mem::replace(&mut *self.current.lock(), next.clone());
        if let Some(bar) = &previous {
            self.status_line.remove(bar);
        }
        if let Some(bar) = next {
            self.status_line.add(bar).force_draw();
        } else {
            // A terminal that was closed must not fail the command.
            let _ = self.status_line.clear();
        }
        previous
    }

    fn style(&self, template: &str) -> ProgressStyle {
        let start = self.start;
        ProgressStyle::with_template(template)
            .expect("the templates are constants")
            .tick_chars(r"-\|/ ")
            .progress_chars("=> ")
            .with_key("seconds", move |_: &ProgressState, out: &mut dyn fmt::Write| {
                let _ = write!(out, "{}", start.elapsed().as_secs());
            })
            .with_key("figures", |state: &ProgressState, out: &mut dyn fmt::Write| {
                let _ = out.write_str(&format_figures(state));
            })
    }
}

/// Formats the count, and once they can be estimated, the rate and the remaining time.
fn format_figures(state: &ProgressState) -> String {
    // Objects can be created after the total was determined.
    let total = state.len().unwrap_or_default().max(state.pos());
    let count = format!("{}/{}", HumanCount(state.pos()), HumanCount(total));
    let rate = match state.per_sec() {
        rate @ 10.0.. => HumanCount(rate.round() as u64).to_string(),
        rate @ 0.1.. => format!("{rate:.1}"),
        _ => return count,
    };
    let remaining = human_duration(Duration::from_secs(state.eta().as_secs()));
    format!("{count}, {rate}/s, {remaining} left")
}

// === impl Activity ===

impl Activity<'_> {
    /// Replaces the description.
    pub(crate) fn describe(&self, description: impl fmt::Display) {
        self.bar.set_message(one_line(&description.to_string()).into_owned());
    }

    /// Shows a bar for `total` items.
    pub(crate) fn set_total(&self, total: u64) {
        self.bar.set_length(total);
        self.bar.set_style(self.progress.style(COUNTING_TEMPLATE));
        self.bar.force_draw();
    }

    /// Lowers the total, if necessary, so that at most `count` items remain.
    pub(crate) fn limit_remaining(&self, count: u64) {
        if let Some(total) = self.bar.length() {
            self.bar.set_length(total.min(self.bar.position().saturating_add(count)));
        }
    }

    /// Records that `count` more items were processed, whether or not they succeeded.
    pub(crate) fn advance(&self, count: u64) {
        self.bar.inc(count);
    }
}

impl Drop for Activity<'_> {
    fn drop(&mut self) {
        self.progress.replace_bar(self.enclosing.take());
    }
}
