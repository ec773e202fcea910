//! Snapshot tests of what the commands print. The expected output is in `tests/it/transcripts`. To
//! rewrite it, run the tests with `UPDATE_EXPECT=1`.

use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use expect_test::{ExpectFile, expect_file};
use lab::WAIT_TIMEOUT;
use regex_lite::{Captures, Regex};
use tokio::process::Command;
use tokio::time::{Instant, sleep};
use vault_kms_proxy::clock::parse_duration;

use super::Run as _;

/// While the expected output is rewritten, the time that the daemon gets to notice a fault.
const SETTLE_TIME: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The values that differ between runs, each with its replacement.
static VOLATILE_VALUES: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
    let patterns = [
        (r"(/tmp|/dev/shm)/[\w.-]+/", "[directory]/"),
        (r"127\.0\.0\.1:\d+", "[address]"),
        (r"\b[0-9a-f]{16}\b", "[hash]"),
        (r"(@|creation time )\d{10}\b", "$1[seconds]"),
        (r"\d{4}-\d\d-\d\dT[\d:]+Z", "[time]"),
        (r"(?m)^vault-kms-proxy \S+ on \S+:", "vault-kms-proxy [version] on [host]:"),
        (r"(active|standby), \S+, \d+ ms", "$1, [version], [latency]"),
        (r"(?m)(closed|open) +([\d.]+ ms|-) +\d+$", "$1  [latency]  [count]"),
        (r"\b(pid|revision) \d+", "$1 [number]"),
        (r"(?m)^[\d,]+ objects in", "[count] objects in"),
        (r"\(\d+ more resources\) +[\d,]+", "([count] more resources)  [count]"),
        // A health check has no HTTP status in its error, and either kind of request can be the last.
        (r"(unseal it|not initialized) \(HTTP 503\)", "$1"),
        // Timing decides which timeout ends a request, and how many attempts fit into a call.
        (r"cannot connect \(TCP connects[^)]*\)|no response within the deadline", "[timeout]"),
        (r"Vault (could not serve the request|sent no response in time).*", "[failed attempts]"),
        (r"(\S)  +", "$1  "),
        (r"(?m)^  ok  ", "  ok   "),
    ];
    patterns.map(|(pattern, replacement)| (Regex::new(pattern).unwrap(), replacement)).into()
});

static DURATION: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\b(\d+[dhm] )*\d+(d|h|ms|m| ?s)\b").unwrap());

/// The output of several commands in one situation.
pub(crate) struct Transcript {
    expected: ExpectFile,
    text: String,
    created: Instant,
    has_details: bool,
}

impl Transcript {
    pub(crate) fn new(name: &str) -> Self {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/transcripts");
        Self {
            expected: expect_file![directory.join(format!("{name}.txt"))],
            text: String::new(),
            created: Instant::now(),
            has_details: true,
        }
    }

    /// Creates a transcript with only the verdicts, for a situation whose details depend on timing.
    pub(crate) fn without_details(name: &str) -> Self {
        Self { has_details: false, ..Self::new(name) }
    }

    /// Adds the output of a `command` that changes nothing. The daemon notices the effects of a
    /// fault over several seconds, so this polls until the output is the expected one, or the time
    /// is up. Returns the command's [`verdict`].
    pub(crate) async fn add(&mut self, title: &str, command: &mut Command) -> lab::Result<String> {
        let deadline = match std::env::var_os("UPDATE_EXPECT") {
            Some(_) => self.created + SETTLE_TIME,
            None => Instant::now() + WAIT_TIMEOUT,
        };
        let expected = std::fs::read_to_string(&self.expected.path).unwrap_or_default();
        loop {
            let (code, output) = command.run().await?.code_and_text();
            let verdict = verdict(title, &output);
            let text = match title {
                _ if !self.has_details => verdict.clone(),
                "status" => unwrap_lines(&output),
                _ => output,
            };
            let section = format_section(title, code, &text);
            if expected.contains(&section) || Instant::now() >= deadline {
                self.text += &section;
                return Ok(verdict);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Adds only the last line of the output, for a command whose progress depends on timing.
    pub(crate) async fn add_last_line(
        &mut self,
        title: &str,
        command: &mut Command,
    ) -> lab::Result {
        let (code, text) = command.run().await?.code_and_text();
        let last_line = text.lines().last().unwrap_or_default();
        self.text += &format_section(&format!("{title} | tail -1"), code, last_line);
        Ok(())
    }

    /// Compares the transcript with the expected one.
    pub(crate) fn assert_unchanged(self) {
        self.expected.assert_eq(&self.text);
    }
}

/// Returns the first paragraph of `status`, or the last line of another command.
pub(crate) fn verdict(command: &str, output: &str) -> String {
    match command {
        "status" => output.split("\n\n").next().unwrap_or_default().replace('\n', " "),
        _ => output.lines().last().unwrap_or_default().to_owned(),
    }
}

fn format_section(title: &str, code: i32, output: &str) -> String {
    let mut text = output.trim_end().to_owned();
    for (pattern, replacement) in &*VOLATILE_VALUES {
        text = pattern.replace_all(&text, *replacement).into_owned();
    }
    let text = DURATION.replace_all(&text, |found: &Captures<'_>| round_duration(&found[0]));
    format!("\n$ vault-kms-proxy {title}\n{text}\n[exit code {code}]\n")
}

/// Joins the lines that `status` has wrapped, because volatile values move the line breaks.
fn unwrap_lines(status: &str) -> String {
    let (verdict, details) = status.split_once("\n\n").unwrap_or((status, ""));
    let continuation = Regex::new(r"\n +([^ -]|-\S)").unwrap();
    format!("{}\n\n{}", verdict.replace('\n', " "), continuation.replace_all(details, " $1"))
}

/// Rounds a duration so coarsely that the run time of a test does not change it.
fn round_duration(text: &str) -> String {
    let minutes = parse_duration(text).unwrap().as_secs() / 60;
    match minutes {
        0..10 => "[moments]".to_owned(),
        10..45 => format!("[{}m]", minutes.next_multiple_of(5)),
        _ => format!("[{}h]", (minutes + 30) / 60),
    }
}
