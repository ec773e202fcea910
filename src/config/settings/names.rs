//! Validated names for key encryption keys (KEKs) and Vault clusters.

use std::fmt;
use std::sync::Arc;

/// The name of a KEK: 1 to 128 letters, digits, `_`, `-` or `.`. It begins with a letter or digit.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct KekName(Arc<str>);

/// The name of a Vault cluster. The same characters are allowed as in a [`KekName`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClusterName(Arc<str>);

/// The error for an invalid name. It holds the name, escaped and truncated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a valid name: use 1 to 128 letters, digits, `_`, `-` or `.`, \
     starting with a letter or a digit"
)]
pub struct InvalidName(pub String);

const MAX_NAME_LEN: usize = 128;

// === impl KekName, ClusterName ===

macro_rules! impl_name {
    ($name:ident) => {
        impl $name {
            /// Creates a name from `text`.
            ///
            /// # Errors
            /// If `text` is not a valid name.
            pub fn try_new(text: &str) -> Result<Self, InvalidName> {
                let has_valid_start = text.starts_with(|c: char| c.is_ascii_alphanumeric());
                let has_valid_chars =
                    text.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
                if has_valid_start && has_valid_chars && text.len() <= MAX_NAME_LEN {
                    Ok(Self(text.into()))
                } else {
                    Err(InvalidName(text.escape_default().take(MAX_NAME_LEN).collect()))
                }
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

impl_name!(KekName);
impl_name!(ClusterName);

impl ClusterName {
    /// The name of the only cluster in a file without `clusters`.
    pub(super) const DEFAULT: &str = "default";

    /// Returns what messages call this cluster. See [`vault_label`].
    pub fn label(&self) -> String {
        vault_label(&self.0)
    }
}

/// Returns what messages call the Vault cluster `name`: `Vault`, followed by the name if the
/// operator has chosen one. To a Kubernetes operator, "cluster" would mean something else.
pub fn vault_label(name: &str) -> String {
    if name == ClusterName::DEFAULT { "Vault".to_owned() } else { format!("Vault {name}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_names_that_would_break_a_ciphertext() {
        for good in ["kube", "kube-2026", "a", "0_x.y"] {
            assert_eq!(KekName::try_new(good).unwrap().as_str(), good);
        }
        for bad in ["", "a:b", "-a", ".a", "a b", "ä", "a/b", &"x".repeat(129)] {
            assert!(KekName::try_new(bad).is_err(), "{bad}");
        }
    }
}
