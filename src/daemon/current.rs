//! Holds the running generation, and the results of the start and of the last reload.

use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::generation::Generation;
use crate::config::load::{Flags, Sources};
use crate::config::outline::Outline;
use crate::keyring::Keyring;
use crate::server::{CurrentKeyring, NotServing};
use crate::telemetry::findings::Finding;

/// Holds the running generation. Encrypt and Decrypt load it once, so a reload does not affect those
/// in flight.
pub(super) struct Current {
    generation: ArcSwapOption<Generation>,
    /// The absolute path of the configuration file.
    pub(super) file: Option<String>,
    pub(super) flags: Flags,
    pub(super) state_dir: PathBuf,
    pub(super) started: Instant,
    /// The configuration that the process started with, without secrets.
    pub(super) started_with: Outline,
    pub(super) reported: Mutex<Reported>,
    /// Cancelled when the first attempt to build a generation has ended, with or without success.
    pub(super) first_attempt: CancellationToken,
}

/// What the admin endpoints report about loading the configuration.
#[derive(Debug)]
pub(super) struct Reported {
    /// Why there is no generation yet.
    pub(super) start_error: String,
    /// Whether a reload is running.
    pub(super) is_reloading: bool,
    pub(super) last_reload: Option<LastReload>,
    /// KEKs that this node has used and that are no longer configured.
    pub(super) missing_keks: Vec<String>,
    /// The problem of `stateDir`, if there is one.
    pub(super) state_dir: Option<Finding>,
    /// The drift that the timer has found, if there is any.
    pub(super) encryption: Option<Finding>,
}

/// The result of a reload, for `/configz` and `/statusz`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LastReload {
    /// When it ended, in seconds since 1970 by this machine's clock.
    pub time: i64,
    /// Why the new configuration was rejected. `None` if the reload succeeded.
    pub refused: Option<String>,
}

// === impl Current ===

impl Current {
    /// Starts without a generation. `started_with` are the settings at the start of the process,
    /// which were read from `sources`.
    pub(super) fn new(started_with: Outline, sources: &Sources, state_dir: PathBuf) -> Self {
        Self {
            generation: ArcSwapOption::empty(),
            file: sources.file.as_ref().map(|path| {
                std::path::absolute(path).as_ref().unwrap_or(path).display().to_string()
            }),
            flags: sources.flags.clone(),
            state_dir,
            started: Instant::now(),
            started_with,
            reported: Mutex::new(Reported {
                start_error: "its configuration is being loaded".to_owned(),
                is_reloading: false,
                last_reload: None,
                missing_keks: Vec::new(),
                state_dir: None,
                encryption: None,
            }),
            first_attempt: CancellationToken::new(),
        }
    }

    /// The running generation. `None` until the first one is built.
    pub(super) fn generation(&self) -> Option<Arc<Generation>> {
        self.generation.load_full()
    }

    /// Replaces the running generation. Calls in flight finish with the old one. `missing_keks` are
    /// the KEKs that this node has used and that are no longer configured.
    pub(super) fn swap(&self, next: Generation, missing_keks: Vec<String>) {
        self.reported.lock().missing_keks = missing_keks;
        self.generation.store(Some(Arc::new(next)));
        self.first_attempt.cancel();
    }

    /// Drops the running generation, after the last call.
    pub(super) fn end(&self) {
        self.generation.store(None);
    }

    /// Reports why the first generation cannot be built yet.
    pub(super) fn report_start_error(&self, why: String) {
        self.reported.lock().start_error = why;
        self.first_attempt.cancel();
    }
}

#[cfg(test)]
impl Default for Current {
    fn default() -> Self {
        Self::new(Outline::default(), &Sources::default(), PathBuf::new())
    }
}

impl CurrentKeyring for Current {
    fn current(&self) -> Result<Arc<Keyring>, NotServing> {
        match &*self.generation.load() {
            Some(generation) => Ok(Arc::clone(&generation.keyring)),
            None => Err(NotServing(self.reported.lock().start_error.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_wait_for_the_first_generation() {
        let current = Current::default();
        let patience = std::time::Duration::from_secs(60);
        assert!(tokio::time::timeout(patience, current.first_attempt.cancelled()).await.is_err());
        current.report_start_error("ca.pem: no such file".into());
        assert!(tokio::time::timeout(patience, current.first_attempt.cancelled()).await.is_ok());
    }

    #[test]
    fn calls_before_the_first_generation_get_the_reason() {
        let current = Current::default();
        current.report_start_error("ca.pem: no such file".into());
        let why = CurrentKeyring::current(&current).err().unwrap();
        assert_eq!(why.to_string(), "vault-kms-proxy is starting: ca.pem: no such file");
    }
}
