//! Reads the state key, which encrypts the local keys (see [`super::outage`]) that are saved in
//! `state.json`.
//!
//! The `vault-kms-proxy-state-key` systemd unit provides the key as a file. Next to that file, a
//! `.volatile` file marks a key that ends with the next reboot, and a `.lost` file holds the reason
//! why a stored key cannot be decrypted.

use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};

use crate::file;
use crate::secret::Plaintext;

/// The length of a state key in bytes.
pub(crate) const LENGTH: usize = 32;

/// The maximum length of a reason file, in bytes.
const MAX_REASON_LEN: u64 = 1024;

/// The result of reading `outage.stateKeyFile`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StateKey {
    /// A key that is available again after a reboot.
    Persistent(Plaintext),
    /// A key that exists only until the next reboot.
    Volatile(Plaintext),
    /// This control plane node has no state key, for example because the daemon is a static pod.
    Absent,
    /// This node should have a state key, but it cannot be used. Contains the reason.
    Lost(String),
}

impl StateKey {
    /// Reads the state key, or the reason that it is unavailable.
    pub(super) fn read(path: &Path) -> Self {
        let advice = "run `systemctl status vault-kms-proxy-state-key` for details";
        let error = match file::read(path, LENGTH as u64 + 1) {
            Ok((bytes, _)) if bytes.len() == LENGTH => {
                let key = Plaintext::new(bytes);
                let is_volatile = volatile_marker_file(path).exists();
                return if is_volatile { Self::Volatile(key) } else { Self::Persistent(key) };
            }
            Ok(_) => {
                let path = path.display();
                return Self::Lost(format!("{path} does not contain {LENGTH} bytes; {advice}"));
            }
            Err(error) => error,
        };

        if let Some(reason) = read_reason(&lost_reason_file(path)) {
            return Self::Lost(reason);
        }
        // If the directory does not exist, the unit has never run, so there is no state key that
        // could have been lost.
        if path.parent().is_some_and(|directory| !directory.exists()) {
            return Self::Absent;
        }
        Self::Lost(format!("cannot read {}: {error}; {advice}", path.display()))
    }

    pub(super) fn key(&self) -> Option<&Plaintext> {
        match self {
            Self::Persistent(key) | Self::Volatile(key) => Some(key),
            Self::Absent | Self::Lost(_) => None,
        }
    }

    /// Returns a hash that identifies a volatile key without revealing it.
    pub(super) fn volatile_id(&self) -> Option<String> {
        let Self::Volatile(key) = self else { return None };
        let hasher = Sha256::new_with_prefix(b"vault-kms-proxy/state-key/");
        Some(hex::encode(&hasher.chain_update(key.expose()).finalize()[..8]))
    }
}

/// Returns the path of the empty file that exists if the state key does not survive a reboot.
pub(crate) fn volatile_marker_file(key_file: &Path) -> PathBuf {
    key_file.with_extension("volatile")
}

/// Returns the path of the file that explains why the existing state key cannot be decrypted.
pub(crate) fn lost_reason_file(key_file: &Path) -> PathBuf {
    key_file.with_extension("lost")
}

fn read_reason(path: &Path) -> Option<String> {
    let (bytes, _) = file::read(path, MAX_REASON_LEN).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_a_key_of_the_wrong_length() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        for (length, is_lost) in [(0, true), (31, true), (32, false), (33, true), (64, true)] {
            std::fs::write(&path, vec![7; length]).unwrap();
            assert_eq!(matches!(StateKey::read(&path), StateKey::Lost(_)), is_lost, "{length}");
        }
    }

    #[test]
    fn reports_the_recorded_reason_for_a_missing_key() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        std::fs::write(lost_reason_file(&path), "no TPM").unwrap();
        assert_eq!(StateKey::read(&path), StateKey::Lost("no TPM".into()));
    }
}
