//! Reads the seal key, which encrypts the local keys (see [`super::outage`]) that are saved in
//! `state.json`. The seal key is unrelated to Vault's seal.
//!
//! The `vault-kms-proxy-seal` systemd unit provides the key as a file. If the unit fails, it writes
//! the reason to an `.absent` or `.lost` file next to the key file, so that the `status` command
//! can report the cause.

use std::path::{Path, PathBuf};

use crate::file;
use crate::secret::Plaintext;

/// The length of a seal key in bytes.
pub(crate) const LENGTH: usize = 32;

/// The maximum length of a reason file, in bytes.
const MAX_REASON_LEN: u64 = 1024;

/// The result of reading `outage.sealKeyFile`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SealKey {
    Present(Plaintext),
    /// This control plane node has never had a seal key, for example because it has no TPM.
    /// Contains the reason, if known.
    Absent(Option<String>),
    /// This node should have a seal key, but it cannot be used. Contains the reason.
    Lost(String),
}

impl SealKey {
    /// Reads the seal key, or the reason that it is unavailable.
    pub(super) fn read(path: &Path) -> Self {
        let advice = "run `systemctl status vault-kms-proxy-seal` for details";
        let error = match file::read(path, LENGTH as u64 + 1) {
            Ok((bytes, _)) if bytes.len() == LENGTH => return Self::Present(Plaintext::new(bytes)),
            Ok(_) => {
                let path = path.display();
                return Self::Lost(format!("{path} does not contain {LENGTH} bytes; {advice}"));
            }
            Err(error) => error,
        };

        if let Some(reason) = read_reason(&lost_reason_file(path)) {
            return Self::Lost(reason);
        }
        if let Some(reason) = read_reason(&absent_reason_file(path)) {
            return Self::Absent(Some(reason));
        }
        // If the directory does not exist, the unit has never run, so there is no seal key that
        // could have been lost.
        if path.parent().is_some_and(|directory| !directory.exists()) {
            return Self::Absent(None);
        }
        Self::Lost(format!("cannot read {}: {error}; {advice}", path.display()))
    }
}

/// Returns the path of the file that explains why no seal key could be created.
pub(crate) fn absent_reason_file(key_file: &Path) -> PathBuf {
    key_file.with_extension("absent")
}

/// Returns the path of the file that explains why the existing seal key cannot be decrypted.
pub(crate) fn lost_reason_file(key_file: &Path) -> PathBuf {
    key_file.with_extension("lost")
}

fn read_reason(path: &Path) -> Option<String> {
    let (bytes, _) = file::read(path, MAX_REASON_LEN).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
