//! Asks the standbys what Vault has stored, which may be less than its active node serves.
//!
//! A response counts only if the request was not forwarded, and the node has replicated everything
//! that the active node had stored. Only OpenBao 2.7 and later shows that, through the
//! [index](super::forwarding) in its responses.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;
use tower::ServiceExt as _;

use super::endpoints::Endpoint;
use super::forwarding::{X_VAULT_INDEX, position};
use super::role::Role;
use super::{Call, Cluster, RequiredNode, Response};

/// How often a standby is asked while it redirects the request because it lags.
const MAX_ATTEMPTS: u32 = 4;

/// The delay between those attempts. A healthy standby lags by about this much.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Cluster {
    /// Sends the read `call` to the active node, and then to the standbys. Returns the response of the
    /// active node, and those of the standbys that have caught up with it by the call's deadline.
    /// Sends nothing if no standby could respond in this way.
    ///
    /// An endpoint may be a load balancer, so one of the latter can also be from the active node.
    pub async fn read_on_active_and_standbys(
        &self,
        call: Call,
    ) -> Option<(Response, Vec<Response>)> {
        let standbys = self.comparable_standbys();
        // The additional requests would use up a token that has limited uses.
        if standbys.is_empty() || self.token_state().use_limit().is_some() {
            return None;
        }
        let active = self.call(Call { node: RequiredNode::Active, ..call.clone() }).await.ok()?;

        let index = active.headers.get(X_VAULT_INDEX)?;
        let request = Call {
            token: Some(Arc::clone(&self.token_state().token()?.value)),
            forwarding_index: Some(index.clone()),
            forbids_forwarding: true,
            ..call
        };
        let required = position(index)?;
        let reads = standbys.iter().map(|standby| read_at(standby, &request, required));
        let responses = join_all(reads).await.into_iter().flatten().collect();
        Some((active, responses))
    }

    /// Returns the working standbys of the selected cluster that report an index, provided that its
    /// active node works too.
    fn comparable_standbys(&self) -> Vec<Arc<Endpoint>> {
        let selection = self.endpoints.selection();
        let endpoints = self.endpoints.current();
        let with_role = |role: Role| {
            let selection = &selection;
            endpoints.iter().filter(move |endpoint| {
                let health = endpoint.health.state();
                health.role == role
                    && health.forwards_on_request
                    && !health.is_down()
                    && selection.has_selected_id(&health)
            })
        };
        if with_role(Role::Active).next().is_none() {
            return Vec::new();
        }
        with_role(Role::Standby).cloned().collect()
    }
}

/// Returns the response of `standby` once it has replicated up to the `required` position.
///
/// This bypasses the circuit breaker, because a standby that lags has not failed.
async fn read_at(standby: &Endpoint, request: &Call, required: u64) -> Option<Response> {
    for attempt in 0..MAX_ATTEMPTS {
        if attempt > 0 {
            sleep(RETRY_DELAY.min(request.deadline.remaining())).await;
        }
        let response = standby.transport.clone().oneshot(request.clone()).await.ok()?;
        if !response.status.is_redirection() {
            // A standby also serves the request if it cannot determine its own position.
            let reached = position(response.headers.get(X_VAULT_INDEX)?)?;
            return response.into_result().ok().filter(|_| reached >= required);
        }
    }
    None
}
