//! What one read of a Transit key has shown.
//!
//! The refresh task of a key encryption key (KEK) gathers an [`Observation`]. The KEK's state
//! decides what follows from it, without contacting Vault.

use tokio::time::Instant;

use super::history::Storage;
use super::identity::Unidentified;
use crate::clock::UnixSeconds;
use crate::transit::{KeyMetadata, RequiredNode, Topology, TransitError, TransitKey, VaultRefusal};

/// The result of one read of a Transit key, and what else was known about Vault at that time.
#[derive(Clone, Debug)]
pub(super) struct Observation {
    /// When the read was sent. A response can arrive much later, so its arrival proves nothing.
    pub(super) requested_at: Instant,
    /// [`RequiredNode::Any`] if the active node was unavailable, so a standby may have responded.
    pub(super) node: RequiredNode,
    pub(super) response: Response,
    /// Set if a policy denied the read, and the token's capabilities are known.
    pub(super) access_without_read: Option<AccessWithoutRead>,
    /// Set if a policy denied the read, and Vault was asked to decrypt the canary instead.
    pub(super) canary_test: Option<CanaryTest>,
    /// Set if the response has a pending version, and a standby has shown whether it is stored.
    pub(super) storage: Option<Storage>,
    /// Whether the response could change the active version, but may have come from a clone of the
    /// Vault cluster that had not been confirmed yet.
    pub(super) is_clone_suspected: bool,
    /// Whether requests are known to reach both a Vault cluster and a clone of it.
    pub(super) has_cloned_cluster: bool,
    pub(super) vault: RespondingVault,
    /// The time on Vault's clock.
    pub(super) now: UnixSeconds,
}

/// Vault's response to a read of the key.
#[derive(Clone, Debug)]
pub(super) enum Response {
    Key(KeyMetadata),
    /// Vault has a key with the right name, but that key does not decrypt the canary (see
    /// `History::canary`), or is in another cluster and has none of the recorded versions.
    OtherKey,
    /// Vault has a key with the right name, which this node has never seen and must not adopt.
    Unidentified(Unidentified),
    /// The read failed, or the test of the canary did.
    Failed(TransitError),
}

/// Whether a key that cannot be read is the one that produced the canary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CanaryTest {
    Passed,
    Failed,
}

/// What the health checks show about the Vault that receives the requests.
#[derive(Clone, Debug, Default)]
pub(super) struct RespondingVault {
    pub(super) cluster_id: Option<String>,
    /// Whether a Vault node reports that it is not initialized, and none reports that it is.
    pub(super) is_uninitialized: bool,
    pub(super) topology: Topology,
}

/// What a Vault token that is not allowed to read the key may do on the key's encrypt path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AccessWithoutRead {
    Denied,
    EncryptOnly,
    /// An encrypt request would silently recreate a deleted key. Such a token is safe to use only
    /// after the metadata has shown that the key exists.
    Create,
}

// === impl Response ===

impl Response {
    pub(super) const fn metadata(&self) -> Option<&KeyMetadata> {
        if let Self::Key(metadata) = self { Some(metadata) } else { None }
    }

    pub(super) const fn error(&self) -> Option<&TransitError> {
        if let Self::Failed(error) = self { Some(error) } else { None }
    }

    /// Returns why `node` rejected the request. A standby's rejection is included, because the
    /// history decides when to trust a standby, as it does for a list of versions.
    pub(super) fn refusal(&self, node: RequiredNode) -> Option<&VaultRefusal> {
        let error = self.error()?;
        match node {
            RequiredNode::Active => error.refusal(),
            RequiredNode::Any => error.refusal().or_else(|| error.unconfirmed_refusal()),
        }
    }
}

// === impl RespondingVault ===

impl RespondingVault {
    /// Returns what the last health checks found, without sending a request.
    pub(super) fn of(transit: &dyn TransitKey) -> Self {
        Self {
            cluster_id: transit.cluster_id(),
            is_uninitialized: transit.is_vault_uninitialized(),
            topology: transit.topology(),
        }
    }
}

// === impl AccessWithoutRead ===

impl AccessWithoutRead {
    /// Interprets the token's capabilities on the key's encrypt path.
    pub(super) fn from_capabilities(capabilities: &[String]) -> Self {
        let has_capability = |name| capabilities.iter().any(|capability| capability == name);
        if has_capability("create") || has_capability("root") {
            Self::Create
        } else if has_capability("update") {
            Self::EncryptOnly
        } else {
            Self::Denied
        }
    }
}
