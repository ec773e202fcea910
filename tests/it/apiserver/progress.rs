//! The progress bars, on a pseudoterminal that `script` from util-linux provides.

use std::num::NonZeroU16;
use std::path::Path;
use std::process::Stdio;

use lab::{Context as _, Testbed, encryption_config};
use tokio::process::Command;
use tokio::time::timeout;

use crate::DAEMON;
use crate::support::COMMAND_TIMEOUT;

/// Enough rows that nothing scrolls off the screen.
const ROWS: NonZeroU16 = NonZeroU16::new(100).expect("not zero");
const COLUMNS: NonZeroU16 = NonZeroU16::new(80).expect("not zero");

/// A quarter of the objects are Secrets.
const OBJECTS: usize = 80;

/// The options that make a command slow enough for its bar to be drawn several times.
const SLOWLY: &str = "--rate=8 --request-timeout=2s";

const ESCAPE: u8 = 0x1b;

/// What a command has shown on the terminal.
struct Session {
    code: Option<i32>,
    /// Each text that was the last line of the screen at some time.
    frames: Vec<String>,
    /// What remains on the screen.
    screen: String,
    has_escape_sequences: bool,
}

impl Session {
    /// Runs a subcommand, which must succeed. A shell interprets the `arguments`.
    async fn record(bed: &Testbed, name: &str, arguments: &str) -> lab::Result<Self> {
        let file = bed.kubernetes.encryption_file(0);
        let session = Self::record_with_file(bed, &file, name, arguments).await?;
        assert_eq!(session.code, Some(0));
        Ok(session)
    }

    async fn record_with_file(
        bed: &Testbed,
        file: &Path,
        name: &str,
        arguments: &str,
    ) -> lab::Result<Self> {
        let line = format!(
            "stty rows {ROWS} cols {COLUMNS}; '{DAEMON}' {name} --file '{}' {arguments}",
            file.display()
        );
        let mut script = Command::new("script");
        script.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
        script.env_clear().env("TERM", "xterm").kill_on_drop(true);
        script.stdin(Stdio::null());
        for (variable, value) in bed.command(name).as_std().get_envs() {
            script.env(variable, value.unwrap_or_default());
        }
        let output = timeout(COMMAND_TIMEOUT, script.output())
            .await
            .context("the command did not finish")??;

        let mut terminal = vt100::Parser::new(ROWS, COLUMNS, 0);
        let mut frames = Vec::new();
        for chunk in output.stdout.split_inclusive(|byte| *byte == b'\r') {
            terminal.process(chunk);
            frames.extend(terminal.screen().contents().lines().last().map(str::to_owned));
        }
        frames.dedup();
        let screen = terminal.screen().contents();
        println!("$ {name} {arguments}\n{screen}");
        Ok(Self {
            code: output.status.code(),
            frames,
            screen,
            has_escape_sequences: output.stdout.contains(&ESCAPE),
        })
    }

    /// Asserts that one line has contained all `parts`, and that it was erased.
    #[track_caller]
    fn assert_shown_and_erased(&self, parts: &[&str]) {
        let matches = |line: &str| parts.iter().all(|part| line.contains(part));
        assert!(self.frames.iter().any(|frame| matches(frame)), "{parts:?} in {:#?}", self.frames);
        assert!(!self.screen.lines().any(matches), "{parts:?} was not erased");
    }

    /// Asserts that `message` has a line to itself, and that the result is the last line.
    #[track_caller]
    fn assert_done_after(&self, message: &str) {
        let mut messages = self.screen.lines().filter_map(|line| line.split_once(" s  "));
        assert!(messages.any(|(_, text)| text == message), "{message}");
        assert!(self.screen.lines().last().is_some_and(|line| line.starts_with("Done. ")));
        assert!(!self.screen.contains("Checking the control plane"));
    }
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd, user namespaces and script"]
async fn a_terminal_shows_progress_and_keeps_only_the_messages() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: PLAIN").await?;
        bed.create(OBJECTS).await?;
        a_rollout_shows_a_bar(&bed, "enable", "Re-encrypt").await?;
        reencrypt_shows_a_bar(&bed).await?;
        reencrypt_shows_what_it_waits_for(&bed).await?;
        scan_leaves_what_it_writes_to_a_pipe(&bed).await?;
        a_rollout_shows_a_bar(&bed, "disable", "Decrypt").await
    })
    .await
}

async fn a_rollout_shows_a_bar(bed: &Testbed, name: &str, verb: &str) -> lab::Result {
    let session = Session::record(bed, name, &format!("--apply --no-flags {SLOWLY}")).await?;
    session.assert_shown_and_erased(&[&format!("{verb}ing secrets [="), "/20, ", "/s, ", "s left"]);
    session.assert_done_after(&format!("{verb}ed secrets: 20"));
    Ok(())
}

async fn reencrypt_shows_a_bar(bed: &Testbed) -> lab::Result {
    bed.rotate().await?;
    // A new file makes kube-apiserver notice the rotation immediately.
    bed.configure("secrets: V2, PLAIN").await?;
    let session = Session::record(bed, "reencrypt", SLOWLY).await?;
    session.assert_shown_and_erased(&["Re-encrypting secrets [=", "/20, ", "/s, ", "s left"]);
    session.assert_done_after("Re-encrypted secrets: 20");
    Ok(())
}

async fn reencrypt_shows_what_it_waits_for(bed: &Testbed) -> lab::Result {
    let never_loaded = bed.etcd.directory().join("encryption.yaml");
    std::fs::write(&never_loaded, encryption_config("secrets: V2", bed.daemon.socket()))?;
    let session = Session::record_with_file(bed, &never_loaded, "reencrypt", "--wait=1s").await?;
    session.assert_shown_and_erased(&["Waiting: kube-apiserver on node-0"]);
    assert!(session.screen.starts_with("error: kube-apiserver on node-0"));
    assert_eq!(session.code, Some(2));
    Ok(())
}

async fn scan_leaves_what_it_writes_to_a_pipe(bed: &Testbed) -> lab::Result {
    let session = Session::record(bed, "scan", "--verify").await?;
    session.assert_shown_and_erased(&["Scanning etcd [=", "/s, ", "s left"]);
    session.assert_shown_and_erased(&["Verifying DEKs of kube v2 ["]);

    // The revision and the number of objects can change between two scans.
    let without_numbers = |screen: &str| screen.replace(char::is_numeric, "");
    for redirection in ["| cat", "2>/dev/null"] {
        let plain = Session::record(bed, "scan", &format!("--verify {redirection}")).await?;
        assert!(!plain.has_escape_sequences, "{redirection}");
        assert_eq!(without_numbers(&plain.screen), without_numbers(&session.screen));
    }
    Ok(())
}
