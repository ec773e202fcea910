//! Child processes and temporary directories that are removed even if the test process is killed.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, Signal};

use crate::{Context, Result, eventually};

/// A child process that logs to a file. It is killed when dropped.
#[derive(Debug)]
pub(crate) struct Process {
    name: String,
    log: PathBuf,
    child: Mutex<Child>,
}

// === impl Process ===

impl Process {
    /// Starts `command` and appends its stdout and stderr to `log`.
    pub(crate) fn spawn(name: &str, command: Command, log: &Path) -> Result<Self> {
        Self::spawn_reading(name, command, Stdio::null(), log)
    }

    /// Like [`Process::spawn`], with another stdin.
    pub(crate) fn spawn_reading(
        name: &str,
        mut command: Command,
        stdin: Stdio,
        log: &Path,
    ) -> Result<Self> {
        let out = OpenOptions::new()
            .create(true)
            .append(true)
            .open(log)
            .context(format!("cannot open the log {}", log.display()))?;
        let program = command.get_program().to_string_lossy().into_owned();
        // A separate process group, so that Ctrl-C in the terminal reaches only this process, which
        // then stops its children.
        command.process_group(0).stdin(stdin);
        command.stdout(out.try_clone()?).stderr(out);
        // The servers are written in Go. With more memory for each, they collect garbage less
        // often.
        if command.get_envs().all(|(name, _)| name != "GOGC") {
            command.env("GOGC", "400");
        }
        let child = command.spawn().context(format!("cannot start {name} ({program})"))?;
        reaper(&format!("pid {}", child.id()));
        Ok(Self { name: name.to_owned(), log: log.to_owned(), child: Mutex::new(child) })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child().id()
    }

    /// The exit status, if the process has ended.
    pub(crate) fn exited(&self) -> Option<ExitStatus> {
        self.child().try_wait().ok().flatten()
    }

    /// Sends a signal, unless the process has ended.
    pub(crate) fn signal(&self, signal: Signal) -> Result {
        let mut child = self.child();
        // Check first: the process ID may have been reused.
        if child.try_wait()?.is_none() {
            rustix::process::kill_process(Pid::from_child(&child), signal)
                .context(format!("cannot send {signal:?} to {}", self.name))?;
        }
        Ok(())
    }

    /// Waits until the process ends.
    pub(crate) async fn wait(&self, within: Duration) -> Result<ExitStatus> {
        let what = format!("{} (pid {}) has exited", self.name, self.pid());
        eventually(&what, within, || async { Ok(self.exited()) }).await
    }

    /// Kills the process, even a suspended one, and waits for it to exit.
    pub(crate) fn kill(&self) {
        let mut child = self.child();
        if !matches!(child.try_wait(), Ok(Some(_))) {
            let _ = child.kill();
            let _ = child.wait();
        }
        reaper(&format!("gone {}", child.id()));
    }

    /// The output so far.
    pub(crate) fn output(&self) -> String {
        std::fs::read(&self.log).map_or_else(
            |error| format!("({} cannot be read: {error})", self.log.display()),
            |bytes| String::from_utf8_lossy(&bytes).into_owned(),
        )
    }

    /// The last lines of the output, for error messages.
    pub(crate) fn tail(&self) -> String {
        tail(&self.output())
    }

    fn child(&self) -> std::sync::MutexGuard<'_, Child> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs `program` as an ordinary user of a new user namespace. That user owns this user's files, but
/// cannot override their permissions.
pub(crate) fn unprivileged(program: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-user=nobody", "--map-group=65534"]).arg(program);
    command
}

pub(crate) fn tail(output: &str) -> String {
    let lines: Vec<&str> = output.lines().collect();
    let from = lines.len().saturating_sub(15);
    lines[from..].join("\n")
}

/// A temporary directory that is removed even if this process is killed.
pub(crate) fn temporary_directory(prefix: &str) -> Result<tempfile::TempDir> {
    // Not $TMPDIR: the path of a unix socket is limited to 108 bytes.
    directory_in("/tmp", prefix)
}

/// A temporary directory for server storage, in memory if there is enough space. OpenBao syncs each
/// write, which can take seconds on a busy disk.
pub(crate) fn storage_directory(prefix: &str) -> Result<tempfile::TempDir> {
    const MIN_FREE_BYTES: u64 = 4 << 30;
    let free_bytes =
        rustix::fs::statvfs("/dev/shm").map_or(0, |stat| stat.f_bavail * stat.f_frsize);
    let in_memory = (free_bytes >= MIN_FREE_BYTES)
        .then(|| directory_in("/dev/shm", prefix))
        .and_then(Result::ok);
    in_memory.map_or_else(|| temporary_directory(prefix), Ok)
}

/// A temporary directory on disk. Some distributions keep `/tmp` in memory.
pub(crate) fn disk_directory(prefix: &str) -> Result<tempfile::TempDir> {
    directory_in("/var/tmp", prefix)
}

fn directory_in(parent: &str, prefix: &str) -> Result<tempfile::TempDir> {
    let directory = tempfile::Builder::new().prefix(prefix).tempdir_in(parent)?;
    reaper(&format!("directory {}", directory.path().display()));
    Ok(directory)
}

// Cleans up when this process ends without dropping everything: a killed process drops nothing,
// and statics are never dropped. The shell reads the names of all children and directories from a
// pipe. When this process ends, the pipe closes, and the shell kills the children and deletes the
// directories.
const REAPER: &str = r#"
trap '' INT TERM HUP
pids=' '
while read -r verb what; do
  case $verb in
    pid) pids="$pids$what " ;;
    gone) case "$pids" in *" $what "*) pids="${pids%% $what *} ${pids#* $what }" ;; esac ;;
    directory) set -- "$@" "$what" ;;
  esac
done
for pid in $pids; do kill -9 "$pid" 2>/dev/null; done
for directory in "$@"; do rm -rf "$directory"; done
"#;

static REAPER_PIPE: LazyLock<Mutex<Option<ChildStdin>>> = LazyLock::new(|| {
    let shell = Command::new("/bin/sh")
        .args(["-c", REAPER, "lab-reaper"])
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    Mutex::new(shell.ok().and_then(|mut shell| shell.stdin.take()))
});

fn reaper(line: &str) {
    let mut pipe = REAPER_PIPE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(pipe) = pipe.as_mut() {
        // Ignore errors: without the shell, only the cleanup after a kill is missing.
        let _ = writeln!(pipe, "{line}");
    }
}
