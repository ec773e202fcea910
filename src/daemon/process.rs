//! Signal handling and process hardening.

use std::io;

use rustix::fs::Mode;
use rustix::process::{DumpableBehavior, Resource, Rlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The installed signal handlers.
#[derive(Debug)]
pub struct Signals {
    /// SIGHUP: reload the configuration.
    pub(super) hangup: Signal,
    pub(super) stop: StopSignals,
}

/// SIGTERM and SIGINT: shut down.
#[derive(Debug)]
pub(super) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

/// Disables core dumps, and prevents other processes of the same user from attaching a debugger,
/// because the daemon's memory holds plaintext keys and Vault tokens. Also restricts the umask, and
/// raises the open file limit to the maximum. Failures are logged but are not fatal.
pub fn harden() {
    // The umask keeps other users from connecting to the KMS socket before its final mode is set.
    rustix::process::umask(Mode::from_raw_mode(0o077));

    if let Err(error) = rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable) {
        tracing::warn!(
            %error,
            "Failed to disable core dumps and debugging; both can expose secrets."
        );
    }

    let limit = rustix::process::getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    if let Err(error) = rustix::process::setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "Failed to raise the open file limit.");
    }
}

// === impl Signals ===

impl Signals {
    /// Installs the handlers. After this, SIGHUP no longer terminates the process.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn install() -> io::Result<Self> {
        let stop = StopSignals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        };
        Ok(Self { hangup: signal(SignalKind::hangup())?, stop })
    }
}

// === impl StopSignals ===

impl StopSignals {
    /// Waits for the next signal, and returns its name.
    pub(super) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hardening_disables_core_dumps_and_raises_the_file_limit() {
        harden();
        let limit = rustix::process::getrlimit(Resource::Nofile);
        assert_eq!(limit.current, limit.maximum);
        let dumpable = rustix::process::dumpable_behavior().unwrap();
        assert_eq!(dumpable, DumpableBehavior::NotDumpable);
    }

    #[test]
    fn hardening_makes_new_files_private() {
        harden();
        let private = Mode::from_raw_mode(0o077);
        assert_eq!(rustix::process::umask(private), private);
    }
}
