//! Decides whether KMS v2 Status is `ok`.

use std::time::Duration;

use crate::keyring::HEALTHZ_OK;
use crate::keyring::kek::RefreshProgress;
use crate::keyring::kek::messages::{self, EncryptProblem};
use crate::keyring::kek::state::{Condition, State};
use crate::keyring::rotation::KeyVersion;

/// Returns `ok`, or the reason that `version` cannot encrypt.
pub(super) fn healthz(
    state: &State,
    progress: RefreshProgress,
    version: KeyVersion,
    grace: Duration,
) -> String {
    if state.local_keys.can_encrypt(version) {
        return HEALTHZ_OK.to_owned();
    }

    let problem = encrypt_problem(state, progress, version);
    let outage_duration =
        state.last_success.filter(|_| is_transient(&problem)).map(|time| time.elapsed());
    let is_within_grace = outage_duration.is_some_and(|duration| duration < grace);
    if is_within_grace {
        return HEALTHZ_OK.to_owned();
    }
    messages::unhealthy(&state.settings, &problem, outage_duration)
}

/// Returns the most likely reason for Encrypt to fail.
fn encrypt_problem(
    state: &State,
    progress: RefreshProgress,
    version: KeyVersion,
) -> EncryptProblem<'_> {
    use Condition::{
        LossSuspected, ReadRejected, Readable, Replaced, Unidentified, Unread, VaultUnavailable,
    };

    if let Some(error) = &state.round_trip_error {
        return EncryptProblem::RoundTripFailed(error);
    }
    match state.condition() {
        Replaced { cause, .. } => EncryptProblem::Replaced(cause),
        Unidentified(reason) => EncryptProblem::Unidentified(reason),
        LossSuspected { read_error: Some(error) }
        | VaultUnavailable(error)
        | ReadRejected(error)
            if state.history.metadata.is_none() =>
        {
            let is_refused = error.refusal().is_some();
            EncryptProblem::NoMetadata { missing: state.missing_metadata(), is_refused }
        }
        ReadRejected(error) => EncryptProblem::Unconfirmed(error),
        LossSuspected { read_error: Some(_) } | VaultUnavailable(_) => EncryptProblem::Untested,
        // Even though Vault is available, Encrypt fails without the local key: Status reports the
        // key_id of the local key, and Vault must not produce ciphertexts with that key_id.
        LossSuspected { read_error: None } | Unread | Readable => {
            match state.local_keys.unavailable_reason(version) {
                Some(reason) if progress.local_keys_initialized => {
                    EncryptProblem::NoLocalKey(reason)
                }
                _ => EncryptProblem::Untested,
            }
        }
    }
}

/// Whether `problem` may clear up on its own, as an outage does. Status hides only such a problem
/// until the grace period has ended.
fn is_transient(problem: &EncryptProblem<'_>) -> bool {
    match problem {
        EncryptProblem::RoundTripFailed(error) => error.is_outage(),
        EncryptProblem::NoMetadata { is_refused, .. } => !is_refused,
        EncryptProblem::Untested => true,
        EncryptProblem::Replaced(_)
        | EncryptProblem::Unidentified(_)
        | EncryptProblem::Unconfirmed(_)
        | EncryptProblem::NoLocalKey(_) => false,
    }
}
