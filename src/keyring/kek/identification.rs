//! Applies the rules in [`crate::keyring::identity`] to the state of a key encryption key (KEK).

use super::state::{State, is_retired};
use crate::config::settings::KnownVersion;
use crate::health::diagnosis::ProblemKind;
use crate::keyring::identity::{self, Unidentified};
use crate::keyring::observation::{CanaryTest, Observation, Response};
use crate::transit::{KeyEvidence, KeyMetadata, Topology, VaultRefusal};

impl State {
    /// Whether this node has recorded no version of the key.
    pub(super) fn has_no_record(&self) -> bool {
        self.history.record.versions.is_empty()
    }

    /// Whether this node has neither read the key nor encrypted with it.
    pub(super) fn is_key_new(&self) -> bool {
        self.has_no_record() && self.history.canary.is_none()
    }

    /// Whether a read must wait until the order of `addr` can decide between the Vault clusters. A
    /// restart with a record need not wait, because any cluster that has the key will do for now.
    /// But a reload must be tested in the cluster that is going to receive the calls.
    pub(super) fn needs_topology(&self) -> bool {
        self.is_key_new() || self.is_from_reload
    }

    /// Returns why the `listed` key must not be recorded, if this node has no record yet.
    pub(super) fn refuses_to_adopt(
        &self,
        listed: &KeyMetadata,
        topology: Topology,
    ) -> Option<Unidentified> {
        identity::of_new_key(&self.settings, listed, topology).filter(|_| self.has_no_record())
    }

    /// Checks whether `listed` is the recorded key, and contradicts its entry nevertheless. If it is
    /// not the recorded key, that is a loss instead.
    fn recorded_key_contradiction(&self, listed: &KeyMetadata) -> Option<Unidentified> {
        let known = self.settings.known_version?;
        identity::contradiction(known, listed)
            .filter(|_| !self.has_had_version(known) && !self.history.is_replaced_by(listed))
    }

    /// Whether the record itself is of another key than the one that `knownKeys` names. This needs
    /// no response from Vault, so it also stops a saved local key.
    pub(super) fn has_used_other_key(&self) -> bool {
        self.settings.known_version.is_some_and(|known| {
            identity::conflicts_with_record(&self.history, known) && !self.has_had_version(known)
        })
    }

    /// Returns why the key must not encrypt, if it is not known to be the right one.
    pub(super) fn unidentified(&self) -> Option<&Unidentified> {
        let used_other_key = self.has_used_other_key().then_some(&Unidentified::UsedOtherKey);
        self.unidentified_response.as_ref().or(used_other_key)
    }

    /// Updates [`Self::unidentified_response`]. The history and the token's access must already be
    /// up to date.
    pub(super) fn observe_identity(&mut self, observation: &Observation) {
        self.unidentified_response = match &observation.response {
            Response::Key(listed) => self.recorded_key_contradiction(listed),
            Response::OtherKey => None,
            Response::Unidentified(reason) => Some(reason.clone()),
            Response::Failed(error) if error.is_outage() || !self.has_no_record() => return,
            Response::Failed(_) if self.is_encrypt_only() && self.is_key_new() => {
                identity::of_unreadable_key(&self.settings, &observation.vault.topology)
            }
            Response::Failed(_) => None,
        };
        if self.unidentified_response.is_some() && self.has_no_record() {
            // A standby may have listed the key earlier.
            self.history.metadata = None;
        }
    }

    /// Returns what `response` shows about the Vault cluster with this ID, which has sent it.
    /// `listed` is the key that the cluster has under the KEK's path, if it has one.
    ///
    /// Only another cluster than the one in the record can lack the key. Passing over that one
    /// would hide a loss.
    pub(super) fn evidence(
        &self,
        cluster_id: &str,
        response: &Response,
        listed: Option<&KeyMetadata>,
    ) -> Option<KeyEvidence> {
        let kek = &self.settings;
        let can_be_blamed = if self.has_no_record() {
            // A canary without a record means that the policy denies the read in every cluster.
            kek.known_version.is_some() && self.is_key_new()
        } else {
            self.history.has_cluster_changed(Some(cluster_id))
        };
        let lacks_key = can_be_blamed.then_some(self.lacks_key());
        match response {
            Response::Key(_) => Some(KeyEvidence::HasKey),
            Response::OtherKey => {
                let is_wrong = |listed| identity::is_wrong_key(kek, &self.history, listed);
                lacks_key.filter(|_| listed.is_some_and(is_wrong))
            }
            Response::Unidentified(Unidentified::Contradicted { .. }) => lacks_key,
            Response::Unidentified(Unidentified::LoginRejected(_)) if self.is_primary => {
                Some(KeyEvidence::Unusable)
            }
            Response::Unidentified(_) => None,
            Response::Failed(error) if error.refusal().is_some() => {
                let is_denied = error.refusal() == Some(&VaultRefusal::PolicyDenied);
                if is_denied && self.is_primary && self.has_no_record() {
                    return lacks_key.and(Some(KeyEvidence::DeniesPrimaryKey));
                }
                lacks_key
            }
            // The login decides for itself when to try another cluster.
            Response::Failed(error) if error.diagnosis(kek).kind == ProblemKind::LoginFails => None,
            Response::Failed(_) => Some(KeyEvidence::Unusable),
        }
    }

    /// Like [`Self::evidence`], for a node that knows the key only by its canary.
    pub(super) fn evidence_of_canary(
        &self,
        cluster_id: &str,
        test: CanaryTest,
    ) -> Option<KeyEvidence> {
        match test {
            CanaryTest::Passed => Some(KeyEvidence::HasKey),
            CanaryTest::Failed => {
                self.history.has_cluster_changed(Some(cluster_id)).then_some(self.lacks_key())
            }
        }
    }

    const fn lacks_key(&self) -> KeyEvidence {
        if self.is_primary { KeyEvidence::LacksPrimaryKey } else { KeyEvidence::LacksOtherKey }
    }

    fn has_had_version(&self, known: KnownVersion) -> bool {
        let is_retired = |version| is_retired(&self.settings, version, &self.retired);
        identity::has_had_version(&self.history, known, is_retired)
    }
}
