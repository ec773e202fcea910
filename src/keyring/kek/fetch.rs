//! Reads a Transit key from Vault, and gathers an [`Observation`] for the KEK's state.
//!
//! An observation can take several requests. The minimum version, the cluster that has proved to
//! have the key, and a missed active node are recorded as soon as they are known, so that they do
//! not wait for the remaining requests.

use opentelemetry::KeyValue;
use tokio::time::Instant;
use tracing::Span;

use super::probe::Probe;
use super::{Kek, METADATA_TIMEOUT, MIN_HEDGE_DELAY};
use crate::clock::Deadline;
use crate::keyring::observation::{AccessWithoutRead, Observation, RespondingVault, Response};
use crate::telemetry::metrics::{self, Metric};
use crate::telemetry::traces;
use crate::transit::{KeyMetadata, RequiredNode, TransitError, VaultRefusal};

impl Kek {
    /// Reads the key once, and asks Vault whatever else is needed to interpret the response.
    pub(super) async fn gather_observation(&self) -> Observation {
        let requested_at = Instant::now();
        let (node, response) = self.fetch_metadata(Deadline::after(METADATA_TIMEOUT)).await;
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
        Observation {
            requested_at,
            node,
            response,
            access_without_read,
            is_clone_suspected,
            has_cloned_cluster: self.transit.has_cloned_cluster(),
            vault: RespondingVault::of(&*self.transit),
            now: self.vault_now(),
        }
    }

    /// Fetches the metadata from the active node, or from any Vault node if the active node is
    /// unavailable. Returns the Vault node that was queried, and its response.
    async fn fetch_metadata(&self, deadline: Deadline) -> (RequiredNode, Response) {
        let has_metadata = self.state.lock().history.metadata.is_some();
        let active_node_timeout = if has_metadata { METADATA_TIMEOUT / 2 } else { MIN_HEDGE_DELAY };

        let mut node = RequiredNode::Active;
        let mut result = self.transit.read(node, Deadline::after(active_node_timeout)).await;
        // Without metadata, the timeout is so short that a healthy node may miss it.
        let active_node_error = result.as_ref().err().filter(|_| has_metadata).cloned();
        if result.as_ref().is_err_and(TransitError::is_outage) {
            node = RequiredNode::Any;
            result = self.transit.read(node, deadline).await;
        }

        let response = match result {
            Ok(metadata) => {
                self.state.lock().reported_minimum =
                    metadata.min_encryption_version.max(metadata.min_decryption_version);
                match self.is_same_key(&metadata, deadline).await {
                    Ok(true) => Response::Key(metadata),
                    Ok(false) => Response::OtherKey,
                    Err(error) => Response::Failed(error),
                }
            }
            Err(error) => Response::Failed(error),
        };
        self.state.lock().active_node.record_read(active_node_error);
        (node, response)
    }

    /// Whether the key in Vault passes the tests that its metadata cannot replace.
    ///
    /// The metadata does not identify the key if the Vault cluster has changed, or if the key is in
    /// an HSM, where a different key can be given the same name. In those cases, the key must
    /// decrypt the canary, a ciphertext that the daemon saved earlier for this purpose.
    async fn is_same_key(
        &self,
        metadata: &KeyMetadata,
        deadline: Deadline,
    ) -> Result<bool, TransitError> {
        let probe = Probe { transit: &*self.transit, settings: &self.settings };
        if metadata.is_external() && !self.state.lock().has_authenticated_cipher {
            probe.check_authenticated_cipher(deadline).await?;
            self.state.lock().has_authenticated_cipher = true;
        }

        let current_cluster = self.transit.cluster_id();
        let (previous_cluster, canary) = {
            let history = &self.state.lock().history;
            (history.record.cluster_id.clone(), history.canary.clone())
        };
        let is_same_cluster = previous_cluster == current_cluster;
        let needs_proof =
            metadata.is_external() || (previous_cluster.is_some() && !is_same_cluster);
        if let Some(canary) = canary.filter(|_| needs_proof)
            && !probe.matches_canary(&canary, is_same_cluster, deadline).await?
        {
            return Ok(false);
        }

        self.state.lock().history.record.cluster_id = current_cluster.or(previous_cluster);
        Ok(true)
    }

    /// Returns what the Vault token may do on the key's encrypt path, or `None` if the token's
    /// capabilities cannot be queried.
    async fn query_access_without_read(&self) -> Option<AccessWithoutRead> {
        let capabilities =
            self.transit.encrypt_capabilities(Deadline::after(METADATA_TIMEOUT)).await.ok()?;
        Some(AccessWithoutRead::from_capabilities(&capabilities))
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
