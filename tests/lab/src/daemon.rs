//! Starts the daemon as an operator would, and observes it from outside.

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;

use crate::kms::Kms;
use crate::process::{Process, tail, temporary_directory};
use crate::{Context, Result, WAIT_TIMEOUT, eventually, fail};

/// A running daemon with its own temporary directory. It is killed when dropped.
#[derive(Debug)]
pub struct Daemon {
    process: Process,
    binary: PathBuf,
    config: PathBuf,
    socket: PathBuf,
    directory: tempfile::TempDir,
}

/// The log line of a successful reload.
pub const RELOAD_SUCCEEDED: &str = "Reloaded; the new configuration is in effect.";

/// The beginning of the log line of a failed reload; the reason follows.
pub const RELOAD_FAILED: &str = "Reload failed; keeping the current configuration:";

/// The resources that a process uses.
#[derive(Debug, Clone, Copy)]
pub struct ResourceUsage {
    /// Resident memory in KiB (`VmRSS`).
    pub resident_kib: u64,
    /// Peak resident memory in KiB (`VmHWM`).
    pub peak_kib: u64,
    /// The number of threads.
    pub threads: u64,
    /// The number of open files; `None` if `/proc` does not show it.
    pub files: Option<usize>,
}

/// Options for starting a daemon.
#[derive(Debug, Clone)]
pub struct DaemonBuilder {
    binary: PathBuf,
    config: String,
    config_name: String,
    socket: Option<PathBuf>,
    extra: Vec<OsString>,
    arguments: Option<Vec<OsString>>,
    environment: Vec<(OsString, OsString)>,
    inherited: Option<Arc<OwnedFd>>,
}

/// Passes the socket as file descriptor 3, as systemd does. `exec` keeps the process ID that
/// `LISTEN_PID` names.
const ACTIVATE: &str = r#"exec 3<&0 0</dev/null; LISTEN_PID=$$ exec "$@""#;

// === impl DaemonBuilder ===

impl DaemonBuilder {
    /// Sets the configuration: a [`Config`](crate::Config) or any text.
    #[must_use]
    pub fn config(mut self, config: impl ToString) -> Self {
        self.config = config.to_string();
        self
    }

    /// Sets the name of the configuration file (default: `config.yaml`).
    #[must_use]
    pub fn config_name(mut self, name: &str) -> Self {
        name.clone_into(&mut self.config_name);
        self
    }

    /// Sets the socket path (default: `kms.sock` in the daemon's directory).
    #[must_use]
    pub fn socket(mut self, socket: impl Into<PathBuf>) -> Self {
        self.socket = Some(socket.into());
        self
    }

    /// Adds an argument after `serve --config FILE --socket PATH`.
    #[must_use]
    pub fn arg(mut self, argument: impl Into<OsString>) -> Self {
        self.extra.push(argument.into());
        self
    }

    /// Replaces the whole argument list. `{config}` and `{socket}` are replaced with the
    /// corresponding paths.
    #[must_use]
    pub fn args<A: Into<OsString>>(mut self, arguments: impl IntoIterator<Item = A>) -> Self {
        self.arguments = Some(arguments.into_iter().map(Into::into).collect());
        self
    }

    /// Sets an environment variable. The daemon does not inherit variables that would configure it,
    /// such as `VAULT_*`, `OTEL_*` and `HTTPS_PROXY`.
    #[must_use]
    pub fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.environment.push((name.into(), value.into()));
        self
    }

    /// Passes a listening socket to the daemon, as systemd does. Call `env` afterwards to override
    /// `LISTEN_FDS`.
    #[must_use]
    pub fn inherit(mut self, descriptor: impl Into<OwnedFd>) -> Self {
        self.inherited = Some(Arc::new(descriptor.into()));
        self.env("LISTEN_FDS", "1")
    }

    /// Starts the daemon without waiting for its socket.
    pub fn spawn(self) -> Result<Daemon> {
        let directory = temporary_directory("kms-")?;
        let config = directory.path().join(&self.config_name);
        crate::tls::replace_file(&config, &self.config)?;
        let socket = self.socket.clone().unwrap_or_else(|| directory.path().join("kms.sock"));
        let command = self.command(&config, &socket);
        let stdin = match &self.inherited {
            Some(inherited) => Stdio::from(inherited.try_clone()?),
            None => Stdio::null(),
        };
        let log = directory.path().join("daemon.log");
        let process = Process::spawn_reading("the daemon", command, stdin, &log)?;
        Ok(Daemon { process, binary: self.binary, config, socket, directory })
    }

    /// Starts the daemon and waits until it serves calls on its socket.
    pub async fn start(self) -> Result<Daemon> {
        let daemon = self.spawn()?;
        daemon.wait_serving(WAIT_TIMEOUT).await?;
        Ok(daemon)
    }

    fn command(&self, config: &Path, socket: &Path) -> Command {
        let mut command = match self.inherited {
            None => Command::new(&self.binary),
            Some(_) => {
                let mut shell = Command::new("/bin/sh");
                shell.args(["-c", ACTIVATE, "systemd"]).arg(&self.binary);
                shell
            }
        };
        match &self.arguments {
            None => {
                command.arg("serve").arg("--config").arg(config).arg("--socket").arg(socket);
            }
            Some(arguments) => {
                command.args(arguments.iter().map(|argument| match argument.to_str() {
                    Some("{config}") => config.as_os_str(),
                    Some("{socket}") => socket.as_os_str(),
                    _ => argument.as_os_str(),
                }));
            }
        }
        command.args(&self.extra);
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            let prefixes = ["VAULT_", "BAO_", "OTEL_", "NOTIFY_", "LISTEN_", "RUST_LOG", "STATE_"];
            let is_proxy = text.to_ascii_uppercase().ends_with("_PROXY");
            if is_proxy || prefixes.iter().any(|prefix| text.starts_with(prefix)) {
                command.env_remove(&name);
            }
        }
        // The default state directory; `stateDir` in the configuration takes precedence.
        command.env("STATE_DIRECTORY", config.with_file_name("state"));
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }
}

// === impl Daemon ===

impl Daemon {
    /// Starts a daemon and waits until it serves calls on its socket. Tests pass
    /// `env!("CARGO_BIN_EXE_vault-kms-proxy")` as `binary`.
    pub async fn start(binary: impl Into<PathBuf>, config: impl ToString) -> Result<Self> {
        Self::builder(binary).config(config).start().await
    }

    /// Returns a builder with more options.
    pub fn builder(binary: impl Into<PathBuf>) -> DaemonBuilder {
        DaemonBuilder {
            binary: binary.into(),
            config: String::new(),
            config_name: "config.yaml".to_owned(),
            socket: None,
            extra: Vec::new(),
            arguments: None,
            environment: Vec::new(),
            inherited: None,
        }
    }

    /// Returns a client with a new connection.
    pub fn kms(&self) -> Kms {
        Kms::new(&self.socket)
    }

    /// Returns a `vault-kms-proxy` subcommand such as `status`. Its environment contains only the
    /// paths of this daemon's files.
    pub fn command(&self, name: &str) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(&self.binary);
        command.arg(name).env_clear().kill_on_drop(true);
        command.env("VAULT_KMS_PROXY_CONFIG", &self.config);
        command.env("VAULT_KMS_PROXY_SOCKET__PATH", &self.socket);
        command.env("STATE_DIRECTORY", self.config.with_file_name("state"));
        command
    }

    /// The path of the socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// The path of the configuration file.
    pub fn config_file(&self) -> &Path {
        &self.config
    }

    /// The daemon's temporary directory.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The process ID.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Waits until the daemon responds to a `Version` call. This works without Vault.
    pub async fn wait_serving(&self, within: Duration) -> Result {
        let kms = self.kms().timeout(Duration::from_secs(2));
        let serves = eventually("the daemon's socket responds", within, || async {
            if self.process.exited().is_some() {
                return Ok(Some(false));
            }
            kms.v1().version().await?;
            Ok(Some(true))
        });
        match serves.await {
            Ok(true) => Ok(()),
            Ok(false) => {
                let end = self.process.exited().map(|status| status.to_string());
                let end = end.unwrap_or_default();
                fail!("the daemon ended ({end}); the last log lines:\n{}", self.process.tail())
            }
            Err(error) => {
                fail!("{error}; the last log lines of the daemon:\n{}", self.process.tail())
            }
        }
    }

    /// Waits until KMS v2 `Status` reports `ok`, which means that the first key can be used.
    pub async fn wait_ready(&self, within: Duration) -> Result {
        let ready = self.kms().v2().wait_ok(within).await;
        match ready {
            Ok(_) => Ok(()),
            Err(error) => {
                fail!("{error}; the last log lines of the daemon:\n{}", self.process.tail())
            }
        }
    }

    // --- log

    /// Everything that the daemon has written to stdout and stderr.
    pub fn log(&self) -> String {
        self.process.output()
    }

    /// Waits for a log line that contains `phrase`, and returns it.
    pub async fn wait_for_log(&self, phrase: &str, within: Duration) -> Result<String> {
        self.wait_for_log_after(0, phrase, within).await
    }

    /// Like [`Daemon::wait_for_log`], but skips the first `mark` bytes of the log; see
    /// [`Daemon::log_mark`].
    pub async fn wait_for_log_after(
        &self,
        mark: usize,
        phrase: &str,
        within: Duration,
    ) -> Result<String> {
        let what = format!("the log contains {phrase:?}");
        let line = eventually(&what, within, || async {
            let log = self.log();
            let new = log.get(mark..).unwrap_or_default();
            Ok(new.lines().find(|line| line.contains(phrase)).map(str::to_owned))
        });
        match line.await {
            Ok(line) => Ok(line),
            Err(error) => fail!("{error}; the last log lines:\n{}", tail(&self.log())),
        }
    }

    /// Returns the current length of the log in bytes, for [`Daemon::wait_for_log_after`].
    pub fn log_mark(&self) -> usize {
        self.log().len()
    }

    // --- control

    /// Atomically replaces the configuration file.
    pub fn write_config(&self, config: impl ToString) -> Result {
        crate::tls::replace_file(&self.config, &config.to_string())
    }

    /// Sends SIGHUP, which reloads the configuration.
    pub fn sighup(&self) -> Result {
        self.process.signal(Signal::HUP)
    }

    /// Sends SIGTERM, which starts a graceful shutdown.
    pub fn terminate(&self) -> Result {
        self.process.signal(Signal::TERM)
    }

    /// Sends SIGINT.
    pub fn interrupt(&self) -> Result {
        self.process.signal(Signal::INT)
    }

    /// Suspends the process (SIGSTOP).
    pub fn freeze(&self) -> Result {
        self.process.signal(Signal::STOP)
    }

    /// Kills the process (SIGKILL).
    pub fn kill(&self) {
        self.process.kill();
    }

    /// Whether the process is running.
    pub fn is_running(&self) -> bool {
        self.process.exited().is_none()
    }

    /// Waits until the process ends and returns its exit code, or 128 plus the signal number.
    pub async fn wait(&self, within: Duration) -> Result<i32> {
        let status = self.process.wait(within).await?;
        Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default()))
    }

    /// Stops the daemon with SIGTERM, waits, and returns the exit code.
    pub async fn stop(&self) -> Result<i32> {
        self.terminate()?;
        self.wait(WAIT_TIMEOUT).await
    }

    /// Writes `config` to the configuration file, sends SIGHUP, and waits for a log line that
    /// contains `outcome` ([`RELOAD_SUCCEEDED`] or [`RELOAD_FAILED`]). Returns the line.
    pub async fn reload(&self, config: impl ToString, outcome: &str) -> Result<String> {
        let mark = self.log_mark();
        self.write_config(config)?;
        self.sighup()?;
        self.wait_for_log_after(mark, outcome, WAIT_TIMEOUT).await
    }

    // --- resources and readiness

    /// The resources that the daemon uses now.
    pub fn resource_usage(&self) -> Result<ResourceUsage> {
        let proc = PathBuf::from(format!("/proc/{}", self.pid()));
        let status = std::fs::read_to_string(proc.join("status"))?;
        let number = |key: &str| -> Result<u64> {
            let line = status.lines().find_map(|line| line.strip_prefix(key)).context(key)?;
            let digits = line.trim_start_matches(':').split_whitespace().next();
            Ok(digits.context(key)?.parse()?)
        };
        // Only root can see the descriptors of a process that is not dumpable.
        let files = std::fs::read_dir(proc.join("fd")).ok().map(Iterator::count);
        let resident_kib = number("VmRSS")?;
        let peak_kib = number("VmHWM")?;
        Ok(ResourceUsage { resident_kib, peak_kib, threads: number("Threads")?, files })
    }

    /// Waits until `/readyz` contains `phrase`.
    pub async fn wait_readyz(&self, phrase: &str, within: Duration) -> Result {
        let last = std::sync::Mutex::new(String::new());
        let what = format!("/readyz contains {phrase:?}");
        let found = eventually(&what, within, || async {
            let (_, text) = self.admin_get("/readyz").await?;
            let is_found = text.contains(phrase);
            *last.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = text;
            Ok(is_found.then_some(()))
        });
        if let Err(error) = found.await {
            let last = last.into_inner().unwrap_or_default();
            fail!(
                "{error}; its last response:\n{last}\nthe last log lines:\n{}",
                tail(&self.log())
            );
        }
        Ok(())
    }

    // --- admin endpoint

    /// Returns `http://127.0.0.1:<port>`. The port is taken from the log, because the configuration
    /// can contain port 0.
    pub async fn admin_url(&self) -> Result<String> {
        const SERVING: &str = "Serving /livez, /readyz and /metrics.";
        self.wait_for_log(SERVING, WAIT_TIMEOUT).await?;
        let log = self.log();
        let line = log.lines().rev().find(|line| line.contains(SERVING)).unwrap_or_default();
        let port = admin_port(line).context(format!("no port in the log line {line:?}"))?;
        Ok(format!("http://127.0.0.1:{port}"))
    }

    /// Sends a GET request to the admin endpoint; returns the status and the body.
    pub async fn admin_get(&self, path: &str) -> Result<(u16, String)> {
        let url = format!("{}{path}", self.admin_url().await?);
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(crate::tls::client_config_without_roots()?)
            .no_proxy()
            .timeout(Duration::from_secs(5))
            .build()?;
        let response = http.get(&url).send().await.context(&url)?;
        Ok((response.status().as_u16(), response.text().await?))
    }

    /// The metrics in the Prometheus text format.
    pub async fn metrics(&self) -> Result<String> {
        Ok(self.admin_get("/metrics").await?.1)
    }

    /// The sum of a metric over all series whose label text contains `labels`; an empty `labels`
    /// matches all.
    pub async fn metric(&self, name: &str, labels: &str) -> Result<f64> {
        Ok(sum_metric(&self.metrics().await?, name, labels))
    }
}

/// Like [`Daemon::metric`], but reads the metrics from `text`.
pub fn sum_metric(text: &str, name: &str, labels: &str) -> f64 {
    let lines = text.lines().filter_map(|line| line.strip_prefix(name));
    let series = lines.filter(|rest| rest.starts_with(['{', ' ']) && rest.contains(labels));
    // Cut off the exemplar, which follows ` # {`.
    let values = series.filter_map(|rest| {
        let sample = rest.split(" # {").next()?;
        sample.rsplit(['}', ' ']).find(|part| !part.is_empty())?.parse::<f64>().ok()
    });
    values.sum()
}

/// Finds the port of a 127.0.0.1 address in a log line, in text or JSON format.
fn admin_port(line: &str) -> std::result::Result<u16, std::num::ParseIntError> {
    let rest = line.rsplit_once("127.0.0.1:").map_or("", |(_, rest)| rest);
    let end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
    rest[..end].parse()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_sums_matching_series() {
        let text = "calls_total{verb=\"encrypt\"} 3\ncalls_total{verb=\"decrypt\"} 4 # {a=\"b\"} 9\n\
                    calls_total_more{verb=\"encrypt\"} 100\nup 1\n";
        assert_eq!(sum_metric(text, "calls_total", ""), 7.0);
        assert_eq!(sum_metric(text, "calls_total", "verb=\"decrypt\""), 4.0);
        assert_eq!(sum_metric(text, "up", ""), 1.0);
    }
}
