//! Finds and signals the daemon's process, with facts from systemd and the kernel only.

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use tokio::net::UnixStream;

use crate::commands::control_plane::daemon_client::{self, DaemonError};
use crate::commands::control_plane::listeners;

/// The running daemon.
#[derive(Debug)]
pub(super) struct DaemonProcess {
    pid: Pid,
    /// The ID that the process has in its own PID namespace, which differs in a container.
    own_pid: u32,
    /// `/proc/PID/status`. Reading it fails once the process has ended, even if its ID is reused.
    status: File,
}

/// Why the daemon cannot be signaled. Each message continues a sentence.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProcessError {
    #[error("there is no process {0}")]
    NoSuchProcess(u32),
    #[error("the daemon is not running")]
    NotRunning,
    #[error("systemctl cannot report the daemon's process: {0}")]
    Systemctl(io::Error),
    #[error("the daemon was not found: {0}")]
    Socket(#[from] DaemonError),
    #[error(
        "the process that has opened {0} is not the daemon, or is in another container. Pass the \
         daemon's process ID with --pid"
    )]
    OtherProcess(PathBuf),
    #[error(
        "the configuration cannot be loaded, so the daemon's socket is unknown. Run \
         `vault-kms-proxy check`, or pass the daemon's process ID with --pid"
    )]
    UnknownSocket,
    #[error("the process {pid} cannot be signaled: {source}. Run this command as root")]
    Signal { pid: Pid, source: io::Error },
}

impl DaemonProcess {
    pub(super) fn with_pid(number: u32) -> Result<Self, ProcessError> {
        let pid = i32::try_from(number).ok().and_then(Pid::from_raw);
        let status = File::open(format!("/proc/{number}/status")).ok();
        let (pid, status) = pid.zip(status).ok_or(ProcessError::NoSuchProcess(number))?;
        let text = io::read_to_string(&status).map_err(|_| ProcessError::NoSuchProcess(number))?;
        let ids = text.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
        let own_pid = ids.split_whitespace().next_back().and_then(|id| id.parse().ok());
        Ok(Self { pid, own_pid: own_pid.unwrap_or(number), status })
    }

    /// Returns the main process of the package's service, or `None` if its units are not in use, as
    /// beside a static pod.
    pub(super) fn of_unit() -> Result<Option<Self>, ProcessError> {
        match unit_property("vault-kms-proxy.service", "MainPID")?.parse() {
            Ok(number @ 1..) => Self::with_pid(number).map(Some),
            // A connection to the socket would start the daemon, without the checks of a reload.
            _ if unit_property("vault-kms-proxy.socket", "ActiveState")? == "active" => {
                Err(ProcessError::NotRunning)
            }
            _ => Ok(None),
        }
    }

    /// Returns the process that listens on `socket`. SIGHUP ends most programs, so this fails if that
    /// is another plugin, or a service manager that has passed the socket on.
    pub(super) async fn of_socket(socket: &Path) -> Result<Self, ProcessError> {
        daemon_client::version(socket).await?;
        let peer = UnixStream::connect(socket).await.and_then(|stream| stream.peer_cred());
        let number = peer.ok().and_then(|peer| u32::try_from(peer.pid()?).ok());
        let daemon = number.filter(|number| has_daemon_arguments(*number));
        Self::with_pid(daemon.ok_or_else(|| ProcessError::OtherProcess(socket.to_owned()))?)
    }

    pub(super) fn signal_reload(&self) -> Result<(), ProcessError> {
        if !self.is_running() {
            return Err(ProcessError::NotRunning);
        }
        kill_process(self.pid, Signal::HUP)
            .map_err(|error| ProcessError::Signal { pid: self.pid, source: error.into() })
    }

    pub(super) fn is_running(&self) -> bool {
        self.status.read_at(&mut [0], 0).is_ok()
    }

    /// Whether this process would report `pid` as its own ID.
    pub(super) const fn calls_itself(&self, pid: u32) -> bool {
        self.own_pid == pid
    }

    /// Returns the TCP addresses at which the process listens. Only root can see them.
    pub(super) fn listening_addresses(&self) -> Vec<SocketAddr> {
        listeners::addresses(Path::new(&format!("/proc/{}", self.pid)))
    }
}

fn unit_property(unit: &str, name: &str) -> Result<String, ProcessError> {
    let arguments = ["show", "--value", "--property", name, unit];
    let output =
        Command::new("systemctl").args(arguments).output().map_err(ProcessError::Systemctl)?;
    if !output.status.success() {
        return Err(ProcessError::Systemctl(io::Error::other(output.status.to_string())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Whether the process was started with `serve`, or with the flags of Oracle's plugin.
fn has_daemon_arguments(pid: u32) -> bool {
    let command_line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let command_line = String::from_utf8_lossy(&command_line);
    command_line.split('\0').nth(1) == Some("serve") || command_line.contains("-vaultConfig")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_has_ended_is_not_signaled() {
        let mut child = Command::new("sleep").arg("600").spawn().unwrap();
        let process = DaemonProcess::with_pid(child.id()).unwrap();
        assert!(process.is_running());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(matches!(process.signal_reload(), Err(ProcessError::NotRunning)));
    }

    #[test]
    fn zero_is_no_process() {
        // A signal to it would reach every process in the caller's group.
        assert!(matches!(DaemonProcess::with_pid(0), Err(ProcessError::NoSuchProcess(0))));
    }
}
