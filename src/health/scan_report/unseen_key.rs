//! The objects that a re-encryption has held back, because this node has never seen their key.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::text::count;

/// Objects that Vault cannot decrypt, and whose key has the same name as this node's key. One of
/// the two keys is not the cluster's own, and only an operator can tell which.
///
/// This is part of `scan.json`, so the stored names must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct UnseenKey {
    pub(crate) objects: u64,
    /// The first few keys that the objects need: key IDs or, for KMS v1, names and versions.
    pub(crate) needed_keys: Vec<String>,
    /// The key ID with which this node encrypts.
    pub(crate) current_key_id: String,
}

impl fmt::Display for UnseenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Re-encryption skipped {} that Vault cannot decrypt, because this node has never seen \
             the key that was used ({}). This node encrypts with {}, which may be a different key \
             with the same name, and the wrong one. Do not restart kube-apiserver. Its cache may \
             hold the only readable copy. To find out which key is the cluster's own, see \
             docs/incidents/lost-key.md. Only if this node's key is the one to keep, pass \
             --keep-current-key to `vault-kms-proxy reencrypt`.",
            count(self.objects, "object", "objects"),
            self.needed_keys.join(", "),
            self.current_key_id
        )
    }
}
