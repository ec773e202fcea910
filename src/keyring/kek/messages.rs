//! The sentences in the reports and errors of a key encryption key (KEK).
//!
//! The callers decide which problem to report, and how urgent it is.

use std::time::Duration;

use super::state::State;
use super::versions::{MissingMetadata, NoVersion};
use crate::config::settings::KekSettings;
use crate::keyring::error::DO_NOT_RESTART;
use crate::keyring::history::UnstoredVersions;
use crate::keyring::rotation::KeyVersion;
use crate::keyring::{Encrypter, KeyId, KeyLoss, KeyringError, Unidentified, key_id};
use crate::text::{capitalize, human_duration};
use crate::transit::{KeyPath, TransitError, VaultRefusal};

pub(super) mod protection;

/// Reported while a suspected loss of key versions is waiting to be confirmed by a second metadata
/// fetch.
pub(super) const SUSPECTED_LOSS: &str = "Vault is missing key versions that this node has seen. \
    The daemon will check again in a few seconds. Do not restart kube-apiserver until then, \
    because its cache may hold the only readable copy of your Secrets";

/// Reported when the Vault policy denies fetching the key's metadata.
pub(super) const READ_DENIED: &str = "the token is not allowed to read the key. KMS v1 encrypts \
    with the latest version in Vault, but KMS v2 does not work. Check that the policy grants read \
    on the key's path under keys/";

/// Reported instead of [`READ_DENIED`] if the daemon was able to fetch the metadata earlier.
pub(super) const READ_NO_LONGER_ALLOWED: &str = "the token is no longer allowed to read the key. \
    The daemon cannot detect a rotation or a lost key, so KMS v2 encrypts only while a local key \
    is valid. Check that the policy grants read on the key's path under keys/";

/// Reported for an RSA key, which has no active version.
pub(super) const ONLY_DECRYPTS: &str = "only decrypts";

/// How to recover the data after a key version is lost. Always follows [`DO_NOT_RESTART`].
const REENCRYPT_NOW: &str = "Run `vault-kms-proxy reencrypt` now to save the cached objects.";

/// A reason that Encrypt may currently fail.
pub(super) enum EncryptProblem<'a> {
    /// The last self-test or verification of a new ciphertext failed.
    RoundTripFailed(&'a KeyringError),
    /// Vault has none of the recorded versions.
    Replaced(KeyLoss),
    Unidentified(&'a Unidentified),
    /// There is no metadata, and the last fetch failed. `is_refused` is whether Vault rejected it.
    NoMetadata {
        missing: MissingMetadata,
        is_refused: bool,
    },
    /// Vault rejected the last fetch, so it would not confirm the version of a new ciphertext.
    Unconfirmed(&'a TransitError),
    /// The local key cannot encrypt. Contains the reason.
    NoLocalKey(String),
    /// Nothing is known to be wrong, but there has been no recent success either.
    Untested,
}

// === Why Encrypt fails ===

/// Formats an unhealthy `healthz` value, which starts with the name of the KEK. `outage_duration`
/// is the time since the last success, if `problem` is transient.
pub(super) fn unhealthy(
    kek: &KekSettings,
    problem: &EncryptProblem<'_>,
    outage_duration: Option<Duration>,
) -> String {
    let reason = match problem {
        EncryptProblem::RoundTripFailed(error) => error.to_string(),
        EncryptProblem::Replaced(cause) => replaced(kek, *cause),
        EncryptProblem::Unidentified(reason) => reason.describe(kek),
        EncryptProblem::NoMetadata { missing, .. } => missing_metadata(kek, missing, None),
        EncryptProblem::Unconfirmed(error) => unconfirmed_key(error),
        EncryptProblem::NoLocalKey(reason) => no_local_key(reason),
        EncryptProblem::Untested => "no request has used it yet".to_owned(),
    };
    let name = &kek.name;
    match (outage_duration.map(|duration| duration.as_secs()), problem) {
        (Some(seconds), _) => {
            format!("KEK `{name}`: not usable for {seconds} s. {}", capitalize(reason))
        }
        // The errors of a round trip already name their KEK.
        (None, EncryptProblem::RoundTripFailed(_)) => reason,
        (None, _) => format!("KEK `{name}`: {reason}"),
    }
}

/// Explains why no version can encrypt. `known_problem` is why every request to Vault would fail.
pub(super) fn no_version(
    kek: &KekSettings,
    reason: &NoVersion,
    known_problem: Option<&str>,
) -> String {
    match reason {
        NoVersion::Replaced(cause) => replaced(kek, *cause),
        NoVersion::Unidentified(reason) => reason.describe(kek),
        NoVersion::Unusable(reason) => reason.clone(),
        NoVersion::NoMetadata(missing) => missing_metadata(kek, missing, known_problem),
        NoVersion::Forbidden { number, missing } => format!(
            "Vault no longer allows v{number} to encrypt, and {}",
            missing_metadata(kek, missing, known_problem)
        ),
    }
}

fn missing_metadata(
    kek: &KekSettings,
    missing: &MissingMetadata,
    known_problem: Option<&str>,
) -> String {
    let KekSettings { mount, transit_key, .. } = kek;
    match (missing, known_problem) {
        (MissingMetadata::LossSuspected, _) => SUSPECTED_LOSS.to_owned(),
        (MissingMetadata::ReadFailed(error), _) => unreadable_metadata(error),
        (MissingMetadata::CreateWithoutRead(error), _) => format!(
            "{}. The policy grants create but not read, so even KMS v1 cannot encrypt: the request \
             would silently recreate a deleted key. Grant read on {mount}/keys/{transit_key}, and \
             only update on {mount}/encrypt/{transit_key}",
            unreadable_metadata(error)
        ),
        (MissingMetadata::Unread, Some(problem)) => {
            format!("its metadata has not been read yet. {problem}")
        }
        (MissingMetadata::Unread, None) => "its metadata has not been read yet".to_owned(),
    }
}

/// Explains why KMS v2 does not encrypt through Vault after a metadata fetch failed with `error`.
pub(super) fn unconfirmed_key(error: &TransitError) -> String {
    format!("the key may have been replaced unnoticed, because {}", unreadable_metadata(error))
}

pub(super) fn no_local_key(reason: &str) -> String {
    format!("no local key. {}", capitalize(reason))
}

// === A key that may still work ===

pub(super) fn stale_metadata(key_id: &KeyId, error: &TransitError) -> String {
    format!("{}; {}", key_id.as_str(), unreadable_metadata(error))
}

fn unreadable_metadata(error: &TransitError) -> String {
    format!("its metadata cannot be read. {error}")
}

/// Adds to the description of a healthy `key` that the active node does not respond.
pub(super) fn only_standbys(key: &str, error: &TransitError) -> String {
    format!("{key}; a standby responds, but the active node does not. {error}")
}

/// Describes the versions that only the active node has, and how to store them.
pub(super) fn unstored_versions(kek: &KekSettings, unstored: UnstoredVersions) -> String {
    let KekSettings { mount, transit_key, .. } = kek;
    let UnstoredVersions { newest_stored, newest } = unstored;
    format!(
        "a rotation has failed: Vault's active node lists v{}, but has stored nothing after \
         v{newest_stored}, so this node encrypts with no newer version. Do not restart or seal the \
         active node. Repeat the rotation with `vault write -f {mount}/keys/{transit_key}/rotate`, \
         and then back up Vault",
        newest.number
    )
}

pub(super) fn failed_self_test(error: &KeyringError) -> String {
    format!("its last test failed. {error}")
}

// === Lost keys and versions ===

/// Describes what happened to the replaced key of `kek`, and how to recover.
pub(super) fn replaced(kek: &KekSettings, cause: KeyLoss) -> String {
    cause.describe(&format!("{}/{}", kek.mount, kek.transit_key))
}

/// Like [`replaced`], if the missing key is not the one that `knownKeys` names either. The key in
/// Vault may then be the right one.
pub(super) fn replaced_other_key(kek: &KekSettings) -> String {
    let reason = Unidentified::UsedOtherKey.describe(kek);
    format!("{reason}. Vault no longer has the key that this node has used. {DO_NOT_RESTART}")
}

pub(super) fn vault_replaced() -> String {
    unchecked_loss("a different or uninitialized Vault is responding")
}

/// Reports an earlier sign of a loss that cannot be checked, because the read fails with `error`.
pub(super) fn earlier_sign_of_loss(error: &TransitError) -> String {
    let sign = "there has been a sign that Vault has lost the key or one of its versions";
    format!("{}. {error}", unchecked_loss(sign))
}

fn unchecked_loss(sign: &str) -> String {
    format!(
        "{sign}, and the daemon cannot check whether the key still exists. {DO_NOT_RESTART} See \
         docs/incidents/lost-key.md"
    )
}

/// Describes the lost versions, which objects may need.
pub(super) fn lost_versions(state: &State) -> String {
    format!(
        "{} lost, probably because Vault was restored from an older backup. {DO_NOT_RESTART} \
         {REENCRYPT_NOW}",
        lost_versions_with_verb(state)
    )
}

/// Describes the lost versions, none of which was ever activated.
pub(super) fn lost_pending_versions(state: &State) -> String {
    let key_id = |version| key_id::compute(&state.settings, version, Encrypter::Vault);
    let key_ids: Vec<_> = state.history.lost_versions().map(key_id).collect();
    format!(
        "{} missing from Vault, probably because of a restore or a failed rotation, but no object \
         should be affected. The activation was still pending. Run `vault-kms-proxy scan --verify`. If it succeeds, \
         add `retired: [{}]` to the configuration on each node, and reload the daemon",
        lost_versions_with_verb(state),
        Vec::from_iter(key_ids.iter().map(KeyId::as_str)).join(", ")
    )
}

/// Returns `version v2 is` or `versions v2, v3 are`.
fn lost_versions_with_verb(state: &State) -> String {
    let mut numbers: Vec<_> = state.history.lost_versions().map(|lost| lost.number).collect();
    numbers.dedup();
    match numbers[..] {
        [number] => format!("version v{number} is"),
        _ => format!("versions {} are", format_versions(&numbers)),
    }
}

/// Describes the archived and trimmed versions that are still `needed` by kube-apiserver. A version
/// is archived if it is below `min_decryption_version`.
pub(super) fn needed_versions(state: &State, needed: &[KeyVersion]) -> String {
    let archived = archived_versions(state, needed);
    let text = format!("kube-apiserver needs {archived}. {DO_NOT_RESTART} {REENCRYPT_NOW}");

    let is_needed = |number| needed.iter().any(|version| version.number == number);
    let local_key_lifetime = state
        .local_keys
        .usable_for_decrypt()
        .filter(|(entry, _)| is_needed(entry.wrapped.version()))
        .map(|(_, lifetime)| lifetime)
        .min();
    match local_key_lifetime.map(human_duration) {
        Some(lifetime) => format!(
            "{text} Objects that were encrypted with a local key remain readable for another \
             {lifetime}."
        ),
        None => text,
    }
}

/// Lists `versions` with the reason that Vault no longer decrypts them.
fn archived_versions(state: &State, versions: &[KeyVersion]) -> String {
    let min_available = state.history.metadata.as_ref().map_or(0, |key| key.min_available_version);
    let numbers = versions.iter().map(|version| version.number);
    let (trimmed, archived): (Vec<_>, Vec<_>) = numbers.partition(|number| *number < min_available);

    let path = KeyPath { mount: &state.settings.mount, key: &state.settings.transit_key };
    let mut descriptions = Vec::new();
    for (numbers, refusal) in [(trimmed, VaultRefusal::Trimmed), (archived, VaultRefusal::TooOld)] {
        if !numbers.is_empty() {
            let reason = refusal.describe(path);
            descriptions.push(format!("{}, but {reason}", format_versions(&numbers)));
        }
    }
    descriptions.join("; ")
}

/// Formats ascending version numbers as `v1, v2, v5 to v9`.
fn format_versions(numbers: &[u32]) -> String {
    let mut parts = Vec::new();
    for run in numbers.chunk_by(|number, next| number.checked_add(1) == Some(*next)) {
        match run {
            [first, _, _, .., last] => parts.push(format!("v{first} to v{last}")),
            _ => parts.extend(run.iter().map(|number| format!("v{number}"))),
        }
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_run_of_versions_is_formatted_as_a_range() {
        assert_eq!(format_versions(&[1, 2, 3, 5, 6, 7, 8, 8]), "v1, v2, v3, v5 to v8, v8");
    }
}
