//! Describes which Vault clusters the addresses in `addr` lead to, for the layers above the client.

use std::fmt;

use super::endpoint_name::EndpointName;

/// The endpoints, grouped by the cluster ID that each has last reported. The clusters are in the
/// order of `addr`.
///
/// An endpoint that is down still counts, because it may belong to the original cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    pub clusters: Vec<ReportedCluster>,
}

/// The endpoints that have reported the same cluster ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportedCluster {
    pub id: String,
    pub endpoints: Vec<EndpointName>,
    /// Whether this cluster receives the calls.
    pub is_selected: bool,
    /// Whether at least one of the endpoints is not down.
    pub is_working: bool,
    pub has_rejected_login: bool,
}

/// Everything that decides which Vault cluster serves a request, at one point in time. See
/// [`Cluster::has_moved_since`](super::Cluster::has_moved_since).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    pub(super) cluster_id: Option<String>,
    /// Shows a move to another cluster and back.
    pub(super) mark_changes: u64,
    /// Identifies the token that the next request will have. Behind a load balancer that leads to
    /// two clusters, only the cluster that has issued the token serves a request.
    pub(super) token_number: u64,
}

impl Topology {
    pub fn has_several_clusters(&self) -> bool {
        self.clusters.len() > 1
    }

    /// Whether the cluster with this ID has an endpoint that is not down.
    pub fn is_working(&self, cluster_id: &str) -> bool {
        self.clusters.iter().any(|cluster| cluster.id == cluster_id && cluster.is_working)
    }

    /// Returns the selected cluster, and the clusters that come before it in `addr`.
    pub fn split_at_selected(&self) -> Option<(&ReportedCluster, &[ReportedCluster])> {
        let index = self.clusters.iter().position(|cluster| cluster.is_selected)?;
        Some((&self.clusters[index], &self.clusters[..index]))
    }
}

/// Lists the cluster's endpoints.
impl fmt::Display for ReportedCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.endpoints.iter().map(EndpointName::as_str).collect();
        f.write_str(&names.join(", "))
    }
}
