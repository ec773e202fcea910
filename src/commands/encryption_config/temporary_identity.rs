//! Temporarily adds the `identity` provider to an EncryptionConfiguration, so that unencrypted
//! objects can be read and re-encrypted.
//!
//! The original file may be under version control, so it must be restored byte for byte. The
//! modified file embeds the original in a trailing comment, so an interrupted repair can resume
//! without any other state.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::{EncryptionConfig, Provider};

// The next two strings are written into the file, so they affect its hash. Do not reword them:
// control plane nodes running different releases must generate the same bytes.
const FIRST_LINE: &str = "# Temporary: `vault-kms-proxy enable` added `identity` so that \
                          unencrypted objects can be re-encrypted.\n";

const ORIGINAL_PREFIX: &str = "# The file that it restores afterwards, in Base64: ";

/// Appends `identity` to every entry that lacks it. Returns `None` if there is no such entry or the
/// file is invalid.
pub(crate) fn add(original: impl AsRef<[u8]>) -> Option<String> {
    let mut config = EncryptionConfig::parse(&original).ok()?;
    if config.entries.iter().all(|entry| entry.has_identity()) {
        return None;
    }
    for entry in config.entries.iter_mut().filter(|entry| !entry.has_identity()) {
        entry.providers.push(Provider::identity());
    }
    Some(format!(
        "{FIRST_LINE}{}{ORIGINAL_PREFIX}{}\n",
        config.to_yaml(),
        STANDARD.encode(original)
    ))
}

/// Reverses [`add`]. Returns `None` if `text` was not produced by [`add`] or has been edited since.
pub(crate) fn remove(text: impl AsRef<[u8]>) -> Option<Vec<u8>> {
    let text = str::from_utf8(text.as_ref()).ok()?;
    let (_, encoded) = text.rsplit_once(ORIGINAL_PREFIX)?;
    let original = STANDARD.decode(encoded.trim_end()).ok()?;
    (add(&original)? == text).then_some(original)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::encryption_config::tests::{config_from_shorthand, yaml_from_shorthand};

    #[test]
    fn restores_the_original_bytes() {
        // The comment, the CRLF and the trailing spaces would all be lost by reformatting.
        let original =
            format!("# mine\r\n{}  ", yaml_from_shorthand("secrets: V2 | configmaps: PLAIN, AES"));
        let temporary = add(&original).unwrap();
        let expected = config_from_shorthand("secrets: V2, PLAIN | configmaps: PLAIN, AES");
        assert_eq!(EncryptionConfig::parse(&temporary), Ok(expected));
        assert_eq!(remove(&temporary), Some(original.into_bytes()));
        assert_eq!(remove(temporary.replace("configmaps", "pods")), None);
        assert_eq!(add(yaml_from_shorthand("secrets: V2, PLAIN")), None);
    }
}
