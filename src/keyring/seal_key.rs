//! Reads the seal key, which encrypts the local keys in `state.json`. It is unrelated to Vault's seal.
//!
//! The unit `vault-kms-proxy-seal` provides the key as a file. If it cannot, it writes the reason to one of two
//! files next to the key, so that `status` can name the cause.

use std::path::{Path, PathBuf};

use crate::file;
use crate::secret::Plaintext;

/// The length of a seal key in bytes.
pub(crate) const LENGTH: usize = 32;

/// The longest reason that is read, in bytes.
const MAX_REASON: u64 = 1024;

/// What the daemon found at `outage.sealKeyFile`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SealKey {
    Present(Plaintext),
    /// This node has never had a seal key, for example because it has no TPM. Contains the reason, if it is known.
    Absent(Option<String>),
    /// This node should have a seal key, but it cannot be used. Contains the reason.
    Lost(String),
}

impl SealKey {
    /// Reads the key, or the reason why there is none.
    pub(super) fn read(path: &Path) -> Self {
        let advice = "`systemctl status vault-kms-proxy-seal` says more";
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
        // Without the directory, the unit has never run.
        if path.parent().is_some_and(|directory| !directory.exists()) {
            return Self::Absent(None);
        }
        Self::Lost(format!("cannot read {}: {error}; {advice}", path.display()))
    }
}

/// The file that says why no seal key could be created.
pub(crate) fn absent_reason_file(key: &Path) -> PathBuf {
    key.with_extension("absent")
}

/// The file that says why the existing seal key cannot be decrypted.
pub(crate) fn lost_reason_file(key: &Path) -> PathBuf {
    key.with_extension("lost")
}

fn read_reason(path: &Path) -> Option<String> {
    let (bytes, _) = file::read(path, MAX_REASON).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
