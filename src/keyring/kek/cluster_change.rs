//! Repeats a call that has reached the wrong Vault cluster.
//!
//! A cluster receives calls as soon as it is selected, but is passed over only after the refresh
//! task has read its key. The calls in between must not fail while another cluster can serve them.

use tokio::time::timeout_at;

use super::Kek;
use crate::clock::Deadline;
use crate::keyring::KeyringError;

impl Kek {
    /// Runs `call`. If it is rejected, and the requests then move to a cluster that has the key,
    /// runs it once more. The refresh task must not use this, because it would wait for itself.
    pub(in crate::keyring) async fn in_cluster_with_key<T, F>(
        &self,
        deadline: Deadline,
        call: impl Fn() -> F,
    ) -> Result<T, KeyringError>
    where
        F: Future<Output = Result<T, KeyringError>>,
    {
        let routing = self.transit.routing();
        let error = match call().await {
            Err(error) if !error.is_outage() => error,
            result => return result,
        };

        let was_verified = self.is_cluster_verified();
        if !was_verified {
            let _ = timeout_at(deadline.instant(), self.transit.wait_for_topology()).await;
        }
        if !self.transit.topology().has_several_clusters() {
            return Err(error);
        }
        let can_verify = {
            let state = self.state.lock();
            !state.is_encrypt_only() || state.history.has_only_canary()
        };
        if can_verify && !self.is_cluster_verified() {
            self.refresh_metadata(deadline).await;
        }

        let may_succeed = !was_verified || self.transit.has_moved_since(&routing);
        if may_succeed && self.is_cluster_verified() { call().await } else { Err(error) }
    }

    /// Whether the requests go to the cluster in which this node has last found the key.
    pub(super) fn is_cluster_verified(&self) -> bool {
        let selected = self.transit.cluster_id();
        self.state.lock().history.record.cluster_id == selected
    }
}
