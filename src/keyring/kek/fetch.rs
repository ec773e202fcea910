//! Reads a Transit key from Vault, and gathers an [`Observation`] for the KEK's state.
//!
//! An observation can take several requests. The minimum version, the cluster that has proved to
//! have the key, and a missed active node are recorded as soon as they are known, so that they do
//! not wait for the remaining requests.
//!
//! If the addresses lead to several Vault clusters, each response is evidence about its cluster. A
//! cluster that lacks the key is passed over, and the observation is that of the cluster where the
//! requests end up.

use opentelemetry::KeyValue;
use tokio::time::Instant;
use tracing::Span;

use super::probe::Probe;
use super::{Kek, METADATA_TIMEOUT, MIN_HEDGE_DELAY};
use crate::clock::Deadline;
use crate::keyring::history::Storage;
use crate::keyring::observation::{
    AccessWithoutRead, CanaryTest, Observation, RespondingVault, Response,
};
use crate::telemetry::metrics::{self, Metric};
use crate::telemetry::traces;
use crate::transit::{KeyEvidence, KeyMetadata, RequiredNode, TransitError, VaultRefusal};

/// How often one observation follows the requests to another Vault cluster. Each wrong cluster
/// takes at most two moves, and only endpoints that keep failing and recovering could take more.
const MAX_MOVES: u32 = 8;

/// The response of one Vault cluster to a read of the key.
struct Read {
    /// The Vault node that was queried.
    node: RequiredNode,
    response: Response,
    /// The key that the cluster has listed, if it is [`Response::OtherKey`].
    other_key: Option<KeyMetadata>,
    /// See [`Observation::canary_test`].
    canary_test: Option<CanaryTest>,
}

impl Kek {
    /// Reads the key once, and asks Vault whatever else is needed to interpret the response.
    pub(super) async fn gather_observation(&self) -> Observation {
        let requested_at = Instant::now();
        let Read { node, response, canary_test, .. } = self.find_key().await;
        if let Some(error) = response.error() {
            traces::record_error(&Span::current(), error);
        }

        let is_denied = response.refusal(node) == Some(&VaultRefusal::PolicyDenied);
        let access_without_read =
            if is_denied { self.query_access_without_read().await } else { None };

        let outcome = if response.error().is_none() { "ok" } else { "error" };
        let kek_label = KeyValue::new("kek", self.name().to_string());
        metrics::add(Metric::MetadataReads, 1, &[kek_label, KeyValue::new("result", outcome)]);

        let is_clone_suspected = self.is_clone_suspected(response.metadata()).await;
        let storage =
            if is_clone_suspected { None } else { self.check_storage(&response, node).await };
        Observation {
            requested_at,
            node,
            response,
            access_without_read,
            canary_test,
            storage,
            is_clone_suspected,
            has_cloned_cluster: self.transit.has_cloned_cluster(),
            vault: RespondingVault::of(&*self.transit),
            now: self.vault_now(),
        }
    }

    /// Moves the requests to the Vault cluster that has the key, as the refresh task does.
    pub(crate) async fn select_cluster(&self) {
        self.find_key().await;
    }

    /// Reads the key, and follows the requests for as long as they move to another Vault cluster.
    async fn find_key(&self) -> Read {
        if self.state.lock().needs_topology() {
            self.transit.wait_for_topology().await;
        }
        let previous_minimum = self.state.lock().reported_minimum;
        let mut moves = 0;
        loop {
            let routing = self.transit.routing();
            let read = self.read_key().await;
            if self.may_be_wrong_cluster(&read) {
                self.transit.wait_for_topology().await;
            }

            let cluster_id = self.transit.cluster_id();
            let is_ambiguous = self.transit.has_moved_since(&routing)
                && self.transit.topology().has_several_clusters();
            if !is_ambiguous {
                self.record_cluster(cluster_id.as_deref(), &read);
            }
            let has_moved = is_ambiguous || self.transit.cluster_id() != cluster_id;
            if !has_moved || moves == MAX_MOVES {
                return read;
            }
            moves += 1;
            // The minimum of another cluster's key says nothing about this one.
            self.state.lock().reported_minimum = previous_minimum;
        }
    }

    /// Whether `read` may be from a cluster that has merely been faster than the right one.
    fn may_be_wrong_cluster(&self, read: &Read) -> bool {
        let lacks_key = match &read.response {
            Response::Key(_) => false,
            Response::OtherKey | Response::Unidentified(_) => true,
            Response::Failed(error) => error.refusal().is_some(),
        };
        let knows_key =
            read.canary_test == Some(CanaryTest::Failed) || !self.state.lock().has_no_record();
        lacks_key && knows_key && !self.is_cluster_verified()
    }

    /// Records what `read` shows about the cluster with this ID, which has responded to it.
    fn record_cluster(&self, cluster_id: Option<&str>, read: &Read) {
        let Some(cluster_id) = cluster_id else { return };
        let mut state = self.state.lock();
        let evidence = match read.canary_test.filter(|_| state.has_no_record()) {
            Some(test) => state.evidence_of_canary(cluster_id, test),
            None => state.evidence(cluster_id, &read.response, read.other_key.as_ref()),
        };
        if evidence == Some(KeyEvidence::HasKey) {
            state.history.record.cluster_id = Some(cluster_id.to_owned());
        }
        // What remains of a cluster without a quorum must not keep the calls from its successor.
        let lacks_active_node =
            state.active_node.error().is_some() && read.response.error().is_none();
        drop(state);

        for evidence in
            evidence.into_iter().chain(lacks_active_node.then_some(KeyEvidence::Unusable))
        {
            self.transit.record_evidence(cluster_id, evidence);
        }
    }

    /// Fetches the metadata from the active node, or from any Vault node if the active node is
    /// unavailable.
    async fn read_key(&self) -> Read {
        let has_metadata = self.state.lock().history.metadata.is_some();
        let (usual_timeout, timeout) = if has_metadata {
            let usual = METADATA_TIMEOUT / 2;
            (usual, self.transit.extend_timeout_of_active_node(usual))
        } else {
            // Calls may be waiting, so a fast standby is better than a slow active node.
            (MIN_HEDGE_DELAY, self.transit.extend_timeout(MIN_HEDGE_DELAY))
        };

        let mut node = RequiredNode::Active;
        let started_at = Instant::now();
        let mut result = self.transit.read(node, Deadline::after(timeout)).await;
        // With a slow Vault, each of the two reads gets the additional time.
        let used = started_at.elapsed().min(usual_timeout);
        let deadline = self.background_deadline(METADATA_TIMEOUT - used);
        // Without metadata, the timeout is so short that a healthy node may miss it.
        let active_node_error = result.as_ref().err().filter(|_| has_metadata).cloned();
        if result.as_ref().is_err_and(TransitError::is_outage) {
            node = RequiredNode::Any;
            result = self.transit.read(node, deadline).await;
        }

        let (response, other_key) = match result {
            Ok(metadata) => self.examine(metadata, deadline).await,
            Err(error) => (Response::Failed(error), None),
        };
        self.state.lock().active_node.record_read(active_node_error);
        let canary_test = self.test_canary_if_denied(&response, deadline).await;
        Read { node, response, other_key, canary_test }
    }

    /// Tests the canary, if a policy has denied the read and there is a doubt about the key.
    async fn test_canary_if_denied(
        &self,
        response: &Response,
        deadline: Deadline,
    ) -> Option<CanaryTest> {
        if response.error()?.refusal() != Some(&VaultRefusal::PolicyDenied) {
            return None;
        }
        let cluster_id = self.transit.cluster_id();
        let node = self.state.lock().node_for_canary_test(cluster_id.as_deref())?;
        self.test_canary(node, deadline).await.ok()?
    }

    /// Checks whether the `listed` key is the right one. Also returns it if it is another key.
    async fn examine(
        &self,
        listed: KeyMetadata,
        deadline: Deadline,
    ) -> (Response, Option<KeyMetadata>) {
        // Vault may have turned out to be slow during the read, so that it is worth waiting longer.
        if self.state.lock().needs_topology() {
            self.transit.wait_for_topology().await;
        }
        let topology = self.transit.topology();
        let (mut unidentified, has_no_record) = {
            let mut state = self.state.lock();
            state.reported_minimum =
                listed.min_encryption_version.max(listed.min_decryption_version);
            (state.refuses_to_adopt(&listed, topology), state.has_no_record())
        };
        if has_no_record && unidentified.is_none() {
            unidentified = self.probe().sample_backends(deadline).await;
        }
        if let Some(reason) = unidentified {
            return (Response::Unidentified(reason), None);
        }
        match self.is_same_key(&listed, deadline).await {
            Ok(true) => (Response::Key(listed), None),
            Ok(false) => (Response::OtherKey, Some(listed)),
            Err(error) => (Response::Failed(error), None),
        }
    }

    /// Whether the key in Vault passes the tests that come before the comparison of its versions.
    ///
    /// The metadata does not identify the key if the Vault cluster has changed, if the key is in an
    /// HSM, where a different key can be given the same name, or if the policy has only just begun
    /// to allow the read. In those cases, the key must decrypt the canary, a ciphertext that the
    /// daemon saved earlier for this purpose.
    async fn is_same_key(
        &self,
        metadata: &KeyMetadata,
        deadline: Deadline,
    ) -> Result<bool, TransitError> {
        let probe = self.probe();
        if metadata.is_external() && !self.state.lock().has_authenticated_cipher {
            probe.check_authenticated_cipher(deadline).await?;
            self.state.lock().has_authenticated_cipher = true;
        }

        if self.state.lock().history.has_only_canary() && !metadata.is_external() {
            let test = self.test_canary(RequiredNode::Any, deadline).await?;
            return Ok(test != Some(CanaryTest::Failed));
        }

        let current_cluster = self.transit.cluster_id();
        let (previous_cluster, canary, is_replaced) = {
            let history = &self.state.lock().history;
            let cluster_id = history.record.cluster_id.clone();
            (cluster_id, history.canary.clone(), history.is_replaced_by(metadata))
        };
        let is_same_cluster = previous_cluster == current_cluster;
        // Only the primary KEK has a canary, and no KEK may record the cluster of another key.
        if is_replaced && !is_same_cluster {
            return Ok(false);
        }
        let needs_proof =
            metadata.is_external() || (previous_cluster.is_some() && !is_same_cluster);
        match canary.filter(|_| needs_proof) {
            Some(canary) => probe.matches_canary(&canary, is_same_cluster, deadline).await,
            None => Ok(true),
        }
    }

    fn probe(&self) -> Probe<'_> {
        Probe { transit: &*self.transit, settings: &self.settings }
    }

    /// Returns what the Vault token may do on the key's encrypt path, or `None` if the token's
    /// capabilities cannot be queried.
    async fn query_access_without_read(&self) -> Option<AccessWithoutRead> {
        let deadline = self.background_deadline(METADATA_TIMEOUT);
        let capabilities = self.transit.encrypt_capabilities(deadline).await.ok()?;
        Some(AccessWithoutRead::from_capabilities(&capabilities))
    }

    /// Asks the standbys whether the newest version in the `response` of `node` is stored, if that
    /// version could be activated.
    async fn check_storage(&self, response: &Response, node: RequiredNode) -> Option<Storage> {
        let newest = self.state.lock().version_to_confirm(response.metadata()?, node)?;
        self.probe().check_storage(newest).await
    }

    /// Whether `listed` could change the active version, but may have come from a clone of the
    /// Vault cluster that has not been confirmed yet.
    async fn is_clone_suspected(&self, listed: Option<&KeyMetadata>) -> bool {
        let could_change_version = |listed| self.state.lock().history.could_change_active(listed);
        listed.is_some_and(could_change_version)
            && !self.transit.has_cloned_cluster()
            && self.transit.is_clone_suspected().await
    }
}
