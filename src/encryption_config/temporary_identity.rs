//! Adds `identity` to a file that lacks it, until unencrypted objects have been re-encrypted.
//!
//! The original file may be under version control, so it must come back byte for byte. The temporary file carries it
//! in its last comment, and no other state is needed.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::{EncryptionConfig, Provider};

const FIRST_LINE: &str = "# Temporary: `vault-kms-proxy enable` added `identity` so that \
                          unencrypted objects can be re-encrypted.\n";

const ORIGINAL: &str = "# The file that it restores afterwards, in Base64: ";

/// Appends `identity` to every entry that lacks it. `None` if there is no such entry, or the file is invalid.
pub(crate) fn add(original: &str) -> Option<String> {
    let mut config = EncryptionConfig::parse(original).ok()?;
    if config.entries.iter().all(|entry| entry.has_identity()) {
        return None;
    }
    for entry in config.entries.iter_mut().filter(|entry| !entry.has_identity()) {
        entry.providers.push(Provider::identity());
    }
    Some(format!("{FIRST_LINE}{}{ORIGINAL}{}\n", config.to_yaml(), STANDARD.encode(original)))
}

/// Reverses [`add`]. `None` if `text` is any other file, including a temporary one that somebody has edited.
pub(crate) fn remove(text: &str) -> Option<String> {
    let (_, encoded) = text.rsplit_once(ORIGINAL)?;
    let original = String::from_utf8(STANDARD.decode(encoded.trim_end()).ok()?).ok()?;
    (add(&original)? == text).then_some(original)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encryption_config::tests::{config, text};

    #[test]
    fn the_original_bytes_come_back() {
        let original = format!("# mine\r\n{}  ", text("secrets: V2 | configmaps: PLAIN, AES"));
        let temporary = add(&original).unwrap();
        let expected = config("secrets: V2, PLAIN | configmaps: PLAIN, AES");
        assert_eq!(EncryptionConfig::parse(&temporary), Ok(expected));
        assert_eq!(remove(&temporary), Some(original));
        assert_eq!(remove(&temporary.replace("configmaps", "pods")), None);
        assert_eq!(add(&text("secrets: V2, PLAIN")), None);
    }
}
