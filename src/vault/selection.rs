//! Decides which Vault cluster receives the calls, and what changes while that cluster has a clone.
//!
//! The endpoints in the `addr` setting usually belong to one Vault cluster. There are two ways in
//! which they may not:
//!
//! - **They report different cluster IDs**, for example because `addr` also lists a Vault
//!   Enterprise replica, or a node that was initialized instead of joined. [`select`] chooses one
//!   of the clusters.
//! - **They include a clone**, a second cluster that was restored from a snapshot of the first. It
//!   reports the same cluster ID, so only [`clone_detection`](super::clone_detection) can tell the
//!   two apart. [`CloneStatus`] has the rules that apply while a clone is suspected or detected.
//!
//! [`route`] combines both into the endpoints that may receive a call.
//!
//! Which version of a key may encrypt while there is a clone is not a matter of routing, so the
//! keyring decides that.
//!
//! The functions here send no request and change no state.
//! [`Endpoints`](super::endpoints::Endpoints) supplies them with the current facts.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::endpoint_name::EndpointName;
use super::health::State;
use super::marks::{Marks, Rank};
use super::request::{Call, RequiredNode, Verb};
use super::role::Role;
use super::topology::{ReportedCluster, Topology};

/// How long a clone stays suspected after two nodes last claimed to be active at the same time.
const SUSPICION_PERIOD: Duration = Duration::from_secs(60);

/// What the selection needs to know about an endpoint.
pub(super) trait Selectable {
    fn name(&self) -> &EndpointName;

    /// Returns a snapshot of the endpoint's health.
    fn state(&self) -> State;
}

/// The Vault cluster that receives the calls.
pub(super) enum Selection<E> {
    /// No working endpoint has reported a cluster ID, so a call may try every endpoint.
    Undecided,
    Cluster {
        id: String,
        /// The endpoint whose cluster ID was selected.
        first_working: Arc<E>,
    },
}

/// The endpoints that may receive one call.
pub(super) struct Route<E> {
    selection: Selection<E>,
    restriction: Restriction<E>,
}

/// How a clone restricts a call within the selected cluster ID.
enum Restriction<E> {
    Unrestricted,
    /// Only the [encrypting endpoint](encrypting_endpoint) may receive the call, if there is one.
    Only(Option<Arc<E>>),
}

/// The active nodes of a Vault cluster and its clone, in the order of `addr`.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "{first} and {second} are the active nodes of two Vaults, and one is a copy of the other. Only \
     the first one encrypts. Do not rotate the key now. Make sure that the Vault that you want to \
     keep comes first in `addr`. Then run `vault-kms-proxy reencrypt`, and remove the other Vault \
     from `addr` or DNS"
)]
pub(crate) struct ClonedCluster {
    pub(super) first: EndpointName,
    pub(super) second: EndpointName,
}

/// Whether the endpoints include a clone. Each method is one rule that depends on this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloneStatus {
    Absent,
    /// Two nodes have recently claimed to be active, which also happens during a leader election.
    /// This does not restrict the [`route`] of a call, because elections depend on failover.
    Suspected,
    /// Two nodes have stayed active. See [`ClonedCluster`].
    Detected,
}

/// Selects the cluster of the first working endpoint, in the order of `addr`, but passes over the
/// clusters with `marks` while a better one works. If the selected cluster fails, calls move to the
/// next one, such as a Vault Enterprise replica that has the same Transit keys.
pub(super) fn select<E: Selectable>(endpoints: &[Arc<E>], marks: &Marks) -> Selection<E> {
    let mut best: Option<(Rank, String, &Arc<E>)> = None;
    for endpoint in endpoints {
        let health = endpoint.state();
        let is_down = health.is_down();
        let Some(id) = health.cluster_id.filter(|_| !is_down) else { continue };
        let rank = marks.rank(&id);
        if best.as_ref().is_none_or(|(best_rank, ..)| rank < *best_rank) {
            best = Some((rank, id, endpoint));
        }
        // Every call runs this, so do not read the other endpoints if none can be better.
        if rank == Rank::default() {
            break;
        }
    }
    match best {
        Some((_, id, endpoint)) => Selection::Cluster { id, first_working: Arc::clone(endpoint) },
        None => Selection::Undecided,
    }
}

/// Decides which of `endpoints` may receive `call`. `cloned` is set if a clone has been detected.
pub(super) fn route<E: Selectable>(
    call: &Call,
    endpoints: &[Arc<E>],
    marks: &Marks,
    cloned: Option<&ClonedCluster>,
) -> Route<E> {
    let selection = select(endpoints, marks);
    let restriction = match cloned {
        Some(cloned) if !may_reach_clone(call) => {
            Restriction::Only(encrypting_endpoint(endpoints, &selection, cloned))
        }
        _ => Restriction::Unrestricted,
    };
    Route { selection, restriction }
}

/// Groups `endpoints` by their cluster IDs.
pub(super) fn topology<E: Selectable>(endpoints: &[Arc<E>], marks: &Marks) -> Topology {
    let selected_id = select(endpoints, marks).into_cluster_id();
    let mut clusters = Vec::<ReportedCluster>::new();
    for endpoint in endpoints {
        let health = endpoint.state();
        let Some(id) = &health.cluster_id else { continue };
        let index = clusters.iter().position(|cluster| cluster.id == *id).unwrap_or_else(|| {
            clusters.push(ReportedCluster {
                id: id.clone(),
                endpoints: Vec::new(),
                is_selected: selected_id.as_ref() == Some(id),
                is_working: false,
                has_rejected_login: marks.rejected_login(id).is_some(),
            });
            clusters.len() - 1
        });
        clusters[index].endpoints.push(endpoint.name().clone());
        clusters[index].is_working |= !health.is_down();
    }
    Topology { clusters }
}

/// Returns the only endpoint that may encrypt while there is a clone.
///
/// This is the first endpoint of the selected cluster, in the order of `addr`, that qualifies. To
/// qualify, an endpoint must not be down, and must either be an active node now, or have been the
/// first active node when the clone was detected. The latter rule prevents a brief failure from
/// diverting calls to the clone.
fn encrypting_endpoint<E: Selectable>(
    endpoints: &[Arc<E>],
    selection: &Selection<E>,
    cloned: &ClonedCluster,
) -> Option<Arc<E>> {
    let may_encrypt = |endpoint: &&Arc<E>| {
        let health = endpoint.state();
        let is_active = health.role == Role::Active || *endpoint.name() == cloned.first;
        is_active && !health.is_down() && !selection.excludes(&health)
    };
    endpoints.iter().find(may_encrypt).cloned()
}

/// Whether `call` may also go to a clone. Only Decrypt may, because the clone may have encrypted
/// data before the daemon detected it.
fn may_reach_clone(call: &Call) -> bool {
    call.verb == Verb::Decrypt && call.node == RequiredNode::Any
}

/// Whether a clone is still suspected, if two nodes claimed to be active at the time `conflict`.
pub(super) fn is_recent_conflict(conflict: Instant) -> bool {
    conflict.elapsed() < SUSPICION_PERIOD
}

// === impl Selection ===

impl<E> Selection<E> {
    /// The ID of the selected cluster.
    pub(super) fn into_cluster_id(self) -> Option<String> {
        match self {
            Self::Undecided => None,
            Self::Cluster { id, .. } => Some(id),
        }
    }

    /// The endpoint whose cluster ID was selected.
    pub(super) fn first_working(&self) -> Option<&E> {
        match self {
            Self::Undecided => None,
            Self::Cluster { first_working, .. } => Some(first_working),
        }
    }

    /// Whether an endpoint reports the ID of the selected cluster. While the selection is
    /// undecided, this is true for the endpoints that report no ID.
    pub(super) fn has_selected_id(&self, health: &State) -> bool {
        match self {
            Self::Undecided => health.cluster_id.is_none(),
            Self::Cluster { id, .. } => health.cluster_id.as_ref() == Some(id),
        }
    }

    /// Whether an endpoint gets no calls, because it is known to belong to another cluster than the
    /// selected one.
    pub(super) fn excludes(&self, health: &State) -> bool {
        match self {
            Self::Undecided => false,
            Self::Cluster { id, .. } => health.cluster_id.as_ref().is_some_and(|other| other != id),
        }
    }

    /// Whether an endpoint should accept the daemon's token. Other Vault clusters issue their own
    /// tokens. So does a clone, but its endpoints cannot be told from those of the original, so no
    /// endpoint qualifies once a clone is detected.
    pub(super) fn should_accept_token(&self, health: &State, clone: CloneStatus) -> bool {
        let is_same_cluster = health.cluster_id.is_none() || self.has_selected_id(health);
        is_same_cluster && clone != CloneStatus::Detected
    }
}

// === impl Route ===

impl<E> Route<E> {
    /// Whether `endpoint`, whose health is `health`, may receive the call.
    pub(super) fn admits(&self, endpoint: &Arc<E>, health: &State) -> bool {
        let passes_restriction = match &self.restriction {
            Restriction::Unrestricted => true,
            Restriction::Only(Some(encrypting)) => Arc::ptr_eq(endpoint, encrypting),
            Restriction::Only(None) => false,
        };
        passes_restriction && !self.selection.excludes(health)
    }
}

// === impl CloneStatus ===

impl CloneStatus {
    /// Whether another endpoint may overrule an unrecognized rejection of `call`. A clone could
    /// encrypt with a key version that the original does not have.
    pub(super) fn allows_overruling(self, call: &Call) -> bool {
        self == Self::Absent || may_reach_clone(call)
    }

    /// Whether to record a failure for an endpoint that rejects a request that another endpoint
    /// serves. If the other endpoint is a clone, an open circuit at the original would let the
    /// clone encrypt.
    pub(super) fn allows_blaming_overruled(self) -> bool {
        self == Self::Absent
    }

    /// Whether a rejection by another endpoint explains an unrecognized rejection. A clone's
    /// policies may differ, and it rejects the original's tokens.
    pub(super) fn trusts_other_rejections(self) -> bool {
        self == Self::Absent
    }

    /// Whether the login after a rejected one prefers another endpoint. If that endpoint is a
    /// clone, its token would move all calls there.
    pub(super) fn lets_logins_take_turns(self) -> bool {
        self == Self::Absent
    }

    /// Whether a secret that an active node has rejected may be valid, and missing only from a
    /// clone.
    pub(super) fn may_explain_wrong_secret(self) -> bool {
        self == Self::Detected
    }

    /// Whether a clone may be able to serve `call` although an active node has rejected it.
    pub(super) fn may_serve_rejected(self, call: &Call) -> bool {
        self == Self::Detected && may_reach_clone(call)
    }
}

#[cfg(test)]
mod tests;
