//! Reports the health of a key encryption key (KEK) to kube-apiserver through Status, and to
//! operators through findings (see [`Finding`]).
//!
//! Every report is a view of the KEK's [`State`] and its [`Condition`](super::state::Condition). No
//! report changes the state or contacts Vault.
//!
//! | Module | What it reports |
//! |---|---|
//! | `status` | Whether Encrypt currently works. `/readyz`, the `status` command and the metrics all use this result. |
//! | `key` | Whether Vault still has the key versions that existing data needs, and why the key cannot be used |
//! | `protection` | Whether the KEK would keep working without Vault, by using local keys (see [`crate::keyring::outage`]) |
//! | `snapshot` | The values for `/statusz` and `/metrics` |

use std::time::Duration;

use super::state::State;
use super::{Kek, RefreshProgress};
use crate::clock::UnixSeconds;
use crate::health::diagnosis::Diagnosis;
use crate::health::findings::Finding;
use crate::keyring::StatusReport;
use crate::keyring::observation::RespondingVault;
use crate::keyring::rotation::KeyVersion;

pub use snapshot::{KekSnapshot, KeySettings, Persistence, Protection};

mod key;
mod protection;
mod snapshot;
mod status;

/// Everything that a finding depends on.
struct Facts<'a> {
    state: &'a State,
    progress: RefreshProgress,
    /// The time on Vault's clock.
    now: UnixSeconds,
    vault: RespondingVault,
    /// A known reason why every request to Vault would currently fail, such as a missing token.
    known_problem: Option<String>,
}

impl Kek {
    /// Returns the KMS v2 Status for `version` (see [`Self::status_version`]).
    ///
    /// The status is `ok` if a local key can encrypt. It is also `ok` for `grace` after the KEK
    /// last encrypted and decrypted a value, unless the latest failure since then was something
    /// other than an outage.
    pub(in crate::keyring) fn status(&self, version: KeyVersion, grace: Duration) -> StatusReport {
        let state = self.state.lock();
        let progress = *self.refresh_progress.borrow();
        let healthz = status::healthz(&state, progress, version, grace);
        StatusReport { healthz, key_id: state.current_key_id(version) }
    }

    /// Identifies why Status is not `ok`.
    pub(in crate::keyring) fn status_diagnosis(&self) -> Diagnosis {
        key::diagnosis(&self.state.lock())
    }

    /// Returns the finding that describes the state of the Transit key.
    pub(in crate::keyring) fn finding(&self) -> Finding {
        self.report(key::finding)
    }

    /// Reports a self-test that has failed because of an outage, which Status hides at first.
    pub(in crate::keyring) fn self_test_finding(&self) -> Option<Finding> {
        key::self_test_finding(&self.state.lock())
    }

    /// Returns the finding for outage protection, or `None` if it is disabled and has left no local
    /// keys behind.
    pub(in crate::keyring) fn outage_finding(&self) -> Option<Finding> {
        self.report(protection::finding)
    }

    /// Copies the current state.
    pub fn snapshot(&self) -> KekSnapshot {
        let now = self.vault_now();
        let state = self.state.lock();
        let snapshot = snapshot::without_creation_times(&state, now);
        let versions = state.history.record.versions.clone();
        // A key can have thousands of versions, so calls must not wait while they are hashed.
        drop(state);
        let creation_times = snapshot::creation_times(&self.settings, &versions);
        KekSnapshot { creation_times, ..snapshot }
    }

    fn report<R>(&self, view: impl FnOnce(&Facts<'_>) -> R) -> R {
        let now = self.vault_now();
        let vault = RespondingVault::of(&*self.transit);
        let known_problem = self.transit.known_problem();
        let state = self.state.lock();
        let progress = *self.refresh_progress.borrow();
        view(&Facts { state: &state, progress, now, vault, known_problem })
    }
}
