//! Runs commands, and finds out where their time goes.

use std::num::NonZeroU16;
use std::process::Stdio;
use std::time::Duration;

use lab::{Context as _, Result, fail};
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::time::{Instant, timeout};

/// The deadline for one command. It is generous because its only purpose is to stop a hung command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1_800);

const ROWS: NonZeroU16 = NonZeroU16::new(50).expect("not zero");
const COLUMNS: NonZeroU16 = NonZeroU16::new(200).expect("not zero");

/// Parts of the status line during the waits that a guarantee needs: for writes in flight, for the
/// activation delay, and for space in etcd.
const NEEDED_WAITS: [&str; 4] =
    ["for in-flight writes", "for key version", "for a compaction", "for room in etcd"];

/// The time of a command, divided by what its status line has shown.
#[derive(Default)]
pub(crate) struct Split {
    /// This includes any delays for `--rate`.
    pub(crate) work: Duration,
    pub(crate) needed_waits: Duration,
    /// An upper limit for the polling intervals. It includes the requests of each poll, and the time
    /// that kube-apiserver takes to load a file.
    pub(crate) other_waits: Duration,
}

/// Runs a command to completion. Its output is shown only if it fails.
pub(crate) async fn run(mut command: Command) -> Result {
    let description = format!("{:?}", command.as_std());
    let finished = timeout(COMMAND_TIMEOUT, command.output()).await.context(&description)?;
    let output = finished.context(&description)?;
    if !output.status.success() {
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        fail!("{description} failed with {}:\n{stdout}{stderr}", output.status);
    }
    Ok(())
}

/// Runs a command on a pseudoterminal, which `script` from util-linux provides, and watches its
/// status line.
pub(crate) async fn split(command: Command) -> Result<Split> {
    let words: Option<Vec<_>> = words(&command).map(|word| word.to_str()).collect();
    let line = shlex::try_join(words.context("an argument is not UTF-8")?)?;
    let mut script = with_environment_of("script", &command);
    script.args(["--quiet", "--return", "--command"]);
    script.arg(format!("stty rows {ROWS} cols {COLUMNS}; {line}")).arg("/dev/null");
    let mut process =
        script.env("TERM", "xterm").stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut output = process.stdout.take().context("script has no output pipe")?;

    let mut terminal = vt100::Parser::new(ROWS, COLUMNS, 0);
    let mut split = Split::default();
    let mut buffer = vec![0; 64 << 10];
    loop {
        let shown_at = Instant::now();
        let length = timeout(COMMAND_TIMEOUT, output.read(&mut buffer)).await.context(&line)??;
        let screen = terminal.screen().contents();
        split.add(screen.lines().last().unwrap_or_default(), shown_at.elapsed());
        if length == 0 {
            break;
        }
        terminal.process(&buffer[..length]);
    }

    let status = process.wait().await?;
    if !status.success() {
        fail!("{line} failed with {status}:\n{}", terminal.screen().contents());
    }
    Ok(split)
}

/// Runs a command under GNU `time`, and returns a description of the resources that it used.
pub(crate) async fn resource_usage(command: &Command) -> Result<String> {
    let report = tempfile::NamedTempFile::new()?;
    let mut timed = with_environment_of("/usr/bin/time", command);
    timed.arg("--format=%U s user CPU, %S s system CPU, %M KiB peak memory");
    timed.arg("--output").arg(report.path()).args(words(command));
    run(timed).await?;
    Ok(std::fs::read_to_string(report.path())?.trim().to_owned())
}

/// Returns the program and the arguments of `command`.
fn words(command: &Command) -> impl Iterator<Item = &std::ffi::OsStr> {
    std::iter::once(command.as_std().get_program()).chain(command.as_std().get_args())
}

/// Returns a command that runs `program` with only the environment variables of `command`.
fn with_environment_of(program: &str, command: &Command) -> Command {
    let mut wrapper = Command::new(program);
    wrapper.env_clear().kill_on_drop(true);
    wrapper.envs(command.as_std().get_envs().filter_map(|(name, value)| Some((name, value?))));
    wrapper
}

// === impl Split ===

impl Split {
    fn add(&mut self, status_line: &str, time: Duration) {
        if NEEDED_WAITS.iter().any(|phrase| status_line.contains(phrase)) {
            self.needed_waits += time;
        } else if status_line.contains("Waiting") {
            self.other_waits += time;
        } else {
            self.work += time;
        }
    }
}
