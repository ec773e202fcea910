//! The state shared by the daemon's tasks: the running generation, and diagnostics such as
//! the result of the last reload.
//!
//! A [`Generation`] holds the Vault clients and key encryption keys (KEKs) built from one version
//! of the configuration.

use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::generation::Generation;
use super::scan_reader::ScanReader;
use crate::config::change::RejectionReason;
use crate::config::load::{Flags, Sources};
use crate::config::redacted::RedactedConfig;
use crate::health::findings::Finding;
use crate::keyring::Keyring;
use crate::server::{CurrentKeyring, NotServing};

/// Why calls fail while there is no generation.
pub(super) const NOT_SERVING_REASON: &str = "loading the configuration";

/// The state shared by the daemon's tasks, including the running generation. Each Encrypt or
/// Decrypt call uses the generation that was running when the call started, so a reload does not
/// affect in-flight calls.
pub(super) struct SharedState {
    generation: ArcSwapOption<Generation>,
    /// The absolute path of the configuration file.
    pub(super) file: Option<String>,
    /// The daemon's command-line flags, which override the file.
    pub(super) flags: Flags,
    pub(super) scan_reader: ScanReader,
    pub(super) started: Instant,
    /// The configuration that the process started with, without secrets.
    pub(super) started_with: RedactedConfig,
    pub(super) diagnostics: Mutex<Diagnostics>,
    /// Used as a latch: canceled when the first generation has been built.
    pub(super) is_built: CancellationToken,
}

/// State that background tasks record for the admin endpoints to report.
#[derive(Clone, Debug)]
pub(super) struct Diagnostics {
    /// Whether a reload is in progress.
    pub(super) is_reloading: bool,
    /// How many reloads have begun, including one that is in progress.
    pub(super) reloads_started: u64,
    pub(super) last_reload: Option<LastReload>,
    /// KEKs that this control plane node has used but that are no longer configured.
    pub(super) missing_keks: Vec<String>,
    /// The problem with the state directory (the `stateDir` setting), if any.
    pub(super) state_dir: Option<Finding>,
    /// The path of the socket, if that file has been deleted or replaced.
    pub(super) missing_socket: Option<PathBuf>,
}

/// The result of a reload, for `/configz` and `/statusz`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LastReload {
    /// How many reloads had begun with this one.
    #[serde(default)]
    pub number: u64,
    /// The Unix time at which the reload finished, according to this node's clock.
    pub time: i64,
    /// Why the new configuration was rejected. `None` if the reload succeeded.
    pub rejection: Option<String>,
    /// The same as data.
    pub rejection_reason: Option<RejectionReason>,
}

// === impl SharedState ===

impl SharedState {
    /// Creates the state, with no generation yet. `started_with` is the configuration that was read
    /// from `sources` at startup.
    pub(super) fn new(started_with: RedactedConfig, sources: &Sources, state_dir: PathBuf) -> Self {
        Self {
            generation: ArcSwapOption::empty(),
            file: sources.file.as_ref().map(|path| {
                std::path::absolute(path).as_ref().unwrap_or(path).display().to_string()
            }),
            flags: sources.flags.clone(),
            scan_reader: ScanReader::new(state_dir),
            started: Instant::now(),
            started_with,
            diagnostics: Mutex::new(Diagnostics {
                is_reloading: false,
                reloads_started: 0,
                last_reload: None,
                missing_keks: Vec::new(),
                state_dir: None,
                missing_socket: None,
            }),
            is_built: CancellationToken::new(),
        }
    }

    /// The running generation. `None` until the first one is built.
    pub(super) fn generation(&self) -> Option<Arc<Generation>> {
        self.generation.load_full()
    }

    /// The running generation, and the diagnostics at the same moment. If `is_reloading` is
    /// `false`, both include the result of a reload that has just finished.
    pub(super) fn generation_and_diagnostics(&self) -> (Option<Arc<Generation>>, Diagnostics) {
        let diagnostics = self.diagnostics.lock();
        (self.generation(), diagnostics.clone())
    }

    /// Replaces the running generation. In-flight calls finish with the old one. `missing_keks` are
    /// the KEKs that this node has used but that are no longer configured.
    pub(super) fn swap(&self, next: Generation, missing_keks: Vec<String>) {
        self.diagnostics.lock().missing_keks = missing_keks;
        self.generation.store(Some(Arc::new(next)));
        self.is_built.cancel();
    }

    /// Drops the running generation at shutdown, after the last call has finished.
    pub(super) fn clear(&self) {
        self.generation.store(None);
    }
}

#[cfg(test)]
impl Default for SharedState {
    fn default() -> Self {
        Self::new(RedactedConfig::default(), &Sources::default(), PathBuf::new())
    }
}

impl CurrentKeyring for SharedState {
    fn current(&self) -> Result<Arc<Keyring>, NotServing> {
        match &*self.generation.load() {
            Some(generation) => Ok(Arc::clone(&generation.keyring)),
            None => Err(NotServing(NOT_SERVING_REASON.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_before_the_first_generation_fail_with_the_reason() {
        let shared = SharedState::default();
        let error = CurrentKeyring::current(&shared).err().unwrap();
        assert_eq!(error.to_string(), "vault-kms-proxy is starting: loading the configuration");
    }
}
