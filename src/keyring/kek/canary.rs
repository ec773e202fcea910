//! Identifies a Transit key by the canary (see `History::canary`) where its metadata cannot: the
//! policy denies the read, as that of Oracle's plugin does, or has done so until now.
//!
//! Each KMS v1 Encrypt then decrypts the canary instead of reading the key. The refresh task does so
//! only while there is a doubt, because some Vault licenses count every Transit operation.

use super::state::State;
use super::{Kek, TEST_VALUE};
use crate::clock::Deadline;
use crate::keyring::KeyringError;
use crate::keyring::history::{Comparison, is_other_key};
use crate::keyring::observation::CanaryTest;
use crate::transit::{RequiredNode, TransitError, VaultCiphertext, VaultRefusal};

/// The canary cannot tell a restored backup from another key, and no list of versions can be
/// compared instead. It is therefore judged as strictly as in another Vault cluster.
const IS_SAME_CLUSTER: bool = false;

/// Vault's response to a request to decrypt the canary.
enum Decryption {
    Correct,
    /// The active node has rejected the canary, as another key would.
    OtherKey(VaultRefusal),
    /// The response shows nothing about the key, for example because the version is archived.
    Inconclusive,
}

// === impl Kek ===

impl Kek {
    /// Checks that the key that has just produced a ciphertext also decrypts the `canary`.
    ///
    /// # Errors
    /// Fails if Vault has another key, or is unavailable.
    pub(super) async fn verify_with_canary(
        &self,
        canary: &VaultCiphertext,
        node: RequiredNode,
        deadline: Deadline,
    ) -> Result<(), KeyringError> {
        match self.decrypt_canary(canary, node, deadline).await {
            Ok(Decryption::Correct | Decryption::Inconclusive) => Ok(()),
            Ok(Decryption::OtherKey(refusal)) => {
                let reason = "the Transit key does not decrypt a test value that this node has \
                              encrypted earlier, so it may have been replaced";
                Err(self.verification_error(reason.to_owned(), Some(refusal)))
            }
            Err(error) => Err(self.transit_error(error)),
        }
    }

    /// Tests the key with the canary for an observation. Returns `None` if there is no canary, or if
    /// it cannot decide between several Vault clusters.
    ///
    /// # Errors
    /// Fails if Vault is unavailable.
    pub(super) async fn test_canary(
        &self,
        node: RequiredNode,
        deadline: Deadline,
    ) -> Result<Option<CanaryTest>, TransitError> {
        let Some(canary) = self.state.lock().history.canary.clone() else { return Ok(None) };
        let has_passed = match self.decrypt_canary(&canary, node, deadline).await? {
            Decryption::Correct => true,
            Decryption::OtherKey(_) => false,
            // Archiving the first versions of a recreated key must not end the report.
            Decryption::Inconclusive if self.is_replaced() => false,
            Decryption::Inconclusive if self.transit.topology().has_several_clusters() => {
                return Ok(None);
            }
            Decryption::Inconclusive => true,
        };
        Ok(Some(if has_passed { CanaryTest::Passed } else { CanaryTest::Failed }))
    }

    async fn decrypt_canary(
        &self,
        canary: &VaultCiphertext,
        node: RequiredNode,
        deadline: Deadline,
    ) -> Result<Decryption, TransitError> {
        let error = match self.transit.decrypt(canary, node, deadline).await {
            Ok(plaintext) if plaintext.expose() == TEST_VALUE => return Ok(Decryption::Correct),
            Ok(_) => return Ok(Decryption::OtherKey(VaultRefusal::WrongKey)),
            Err(error) => error,
        };
        match (error.refusal(), error.unconfirmed_refusal()) {
            (Some(refusal), _) if is_other_key(refusal, IS_SAME_CLUSTER) == Some(true) => {
                Ok(Decryption::OtherKey(refusal.clone()))
            }
            // Some load balancers hide the active node, so that no rejection is ever confirmed.
            (Some(VaultRefusal::TooOld | VaultRefusal::BadRequest(_)), _)
            | (None, Some(VaultRefusal::TooOld)) => Ok(Decryption::Inconclusive),
            _ => Err(error),
        }
    }
}

// === impl State ===

impl State {
    /// Returns the node on which the refresh task must test the canary after a denied read, if it
    /// must. `cluster_id` is that of the Vault cluster that has denied the read.
    pub(super) fn node_for_canary_test(&self, cluster_id: Option<&str>) -> Option<RequiredNode> {
        let history = &self.history;
        let last_refusal = self.round_trip_error.as_ref().and_then(KeyringError::refusal);
        let was_rejected =
            last_refusal.and_then(|refusal| is_other_key(refusal, IS_SAME_CLUSTER)) == Some(true);
        let is_suspected = history.suspected_loss() == Some(Comparison::Replaced);
        // After a restore, a standby may still have the key that the active node has lost.
        if was_rejected || is_suspected || history.is_replaced() {
            return Some(RequiredNode::Active);
        }

        // With a record, only a list of versions can settle these two doubts.
        let is_new_cluster =
            cluster_id.is_some() && history.record.cluster_id.as_deref() != cluster_id;
        let is_unverified = is_new_cluster || history.record.has_unconfirmed_loss;
        (is_unverified && history.has_only_canary()).then_some(RequiredNode::Any)
    }

    /// Whether Vault has produced `ciphertext` with a newer version than the canary. The canary
    /// proves nothing once its version is archived, so a self-test must replace it before that.
    pub(super) fn is_canary_outdated(&self, ciphertext: &VaultCiphertext) -> bool {
        self.history.canary.as_ref().is_some_and(|canary| canary.version() < ciphertext.version())
    }
}
