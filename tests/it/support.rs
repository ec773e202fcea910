//! Fixtures that the integration tests share. The `lab` crate starts the servers and the daemon.

pub(crate) mod manual;
pub(crate) mod transcript;
pub(crate) mod troubleshooting;
pub(crate) mod vault_fixtures;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use lab::{Context as _, WAIT_TIMEOUT, fail};
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;
use vault_kms_proxy::health::diagnosis::ProblemKind;

pub(crate) use self::manual::{block, code_blocks};
use crate::DAEMON;

/// The time limit for a command. `enable` and `reencrypt` wait for kube-apiserver several times.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(200);

/// Returns a `vault-kms-proxy` command with an empty environment, so that variables such as `VAULT_ADDR` in
/// the developer's shell cannot affect a test. The process is killed when it is dropped.
pub(crate) fn cli<A: AsRef<OsStr>>(arguments: impl IntoIterator<Item = A>) -> Command {
    let mut command = Command::new(DAEMON);
    command.args(arguments).env_clear().kill_on_drop(true);
    command
}

/// Runs a command to completion.
pub(crate) trait Run {
    /// Runs the command, and prints its arguments and output, which the test harness shows after a failure.
    ///
    /// # Errors
    /// When the command cannot start, is killed by a signal, or exceeds [`COMMAND_TIMEOUT`]. A non-zero exit
    /// code is not an error.
    async fn run(&mut self) -> lab::Result<Output>;
}

/// The result of a command. `Display` writes standard output, followed by standard error.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Run for Command {
    async fn run(&mut self) -> lab::Result<Output> {
        // Unlike pipes, files keep the output of a command that times out.
        let stdout = NamedTempFile::new()?;
        let stderr = NamedTempFile::new()?;
        self.stdin(Stdio::null()).stdout(stdout.reopen()?).stderr(stderr.reopen()?);
        let status = timeout(COMMAND_TIMEOUT, self.kill_on_drop(true).status()).await;

        let stdout = String::from_utf8(std::fs::read(stdout)?)?;
        let stderr = String::from_utf8(std::fs::read(stderr)?)?;
        let arguments: Vec<_> = self.as_std().get_args().collect();
        println!("$ {arguments:?}\n{stdout}{stderr}");
        let status = status.context("the command did not finish")??;
        let code = status.code().context(format!("the command was killed: {status}"))?;
        Ok(Output { code, stdout, stderr })
    }
}

impl Output {
    /// The exit code, and the text of both streams.
    pub(crate) fn code_and_text(self) -> (i32, String) {
        (self.code, self.to_string())
    }
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.stdout, self.stderr)
    }
}

/// Returns the command that runs `independent_client.py` against `socket`, with pipes for its standard input
/// and output.
pub(crate) async fn python_client(socket: &Path) -> lab::Result<Command> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/support/independent_client.py");
    let grpcio = tokio::task::spawn_blocking(lab::install::grpcio).await??;
    let mut command = Command::new("python3");
    command.arg(script).arg("--socket").arg(socket).env("PYTHONPATH", grpcio);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    Ok(command)
}

/// Eight concurrent callers that use gRPC the way kube-apiserver does: they share one connection, wait for it
/// to become ready, and never retry a failed call.
///
/// Use these instead of [`lab::Callers`] when the daemon restarts. The gRPC protocol lets a client resend a
/// request that the server's GOAWAY frame declares unprocessed. grpc-go and gRPC's C core do so, but tonic
/// reports an error that looks like a dropped call.
pub(crate) struct GrpcCallers {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl GrpcCallers {
    /// Starts the callers with this deadline for each call, and waits until all of them have been served.
    pub(crate) async fn start(socket: &Path, deadline: Duration) -> lab::Result<Self> {
        let mut command = python_client(socket).await?;
        command.args(["--load-with-deadline", &deadline.as_secs_f64().to_string()]);
        let mut process = command.spawn().context("cannot run python3")?;
        let output = BufReader::new(process.stdout.take().context("no output")?).lines();
        let mut callers = Self { process, output };
        callers.expect_no_failure().await?;
        Ok(callers)
    }

    /// Waits until every caller has completed a new round of all KMS methods.
    ///
    /// # Errors
    /// When any call has failed since the start.
    pub(crate) async fn expect_no_failure(&mut self) -> lab::Result {
        self.process.stdin.as_mut().context("no input")?.write_all(b"report\n").await?;
        let line = timeout(2 * WAIT_TIMEOUT, self.output.next_line()).await;
        let line = line.context("the callers did not report")??.context("the callers exited")?;
        println!("{line}");
        if !line.starts_with("ok load: ") {
            fail!("{line}");
        }
        Ok(())
    }
}

/// Returns the `kind` labels of `vault_kms_proxy_problem` in a response from `/metrics`.
pub(crate) fn problem_kinds(metrics: &str) -> BTreeSet<String> {
    // A healthy daemon has no such series, so an error page must not pass for its response.
    assert!(metrics.contains("\nvault_kms_proxy_ready "), "{metrics}");
    let series = metrics.lines().filter(|line| line.starts_with("vault_kms_proxy_problem{"));
    let kinds = series.filter_map(|line| line.split("kind=\"").nth(1)?.split('"').next());
    kinds.map(str::to_owned).collect()
}

/// Like [`problem_kinds`], but returns only the kinds of drift, in alphabetical order.
pub(crate) fn drift_kinds(metrics: &str) -> Vec<String> {
    let is_drift = |label: &String| {
        ProblemKind::all()
            .any(|kind| matches!(kind, ProblemKind::Drift(_)) && kind.as_str() == label)
    };
    problem_kinds(metrics).into_iter().filter(is_drift).collect()
}

/// Whether `output` contains a private key as text, as a list of bytes, or in Base64.
pub(crate) fn contains_key(output: &str, key_pem: &str) -> bool {
    let line = key_pem.lines().nth(2).expect("a key has several lines");
    let bytes = format!("{:?}", line.as_bytes());
    let encoded = BASE64_STANDARD.encode(key_pem);
    [line, bytes.trim_matches(['[', ']']), &encoded].iter().any(|form| output.contains(form))
}

/// Returns the documented command that counts unencrypted Secrets, for these files or directories.
pub(crate) fn unencrypted_secrets_search(paths: &str) -> lab::Result<String> {
    let page = manual::KUBEADM;
    let command = block(page, "### Count the unencrypted Secrets on a disk", "LC_ALL")?;
    let grep = command.trim_end().strip_suffix(" /var/lib/etcd/").context(&command)?;
    // grep exits with 1 if it finds nothing, and with 2 if it cannot read a file.
    Ok(format!("{grep} --no-filename {paths} || [ $? = 1 ]"))
}

/// Adds up the numbers in `output`, which has one per line.
pub(crate) fn sum_of_lines(output: &str) -> lab::Result<usize> {
    output.lines().map(str::parse::<usize>).sum::<Result<_, _>>().context(output)
}
