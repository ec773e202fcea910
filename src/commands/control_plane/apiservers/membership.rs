//! Determines which kube-apiservers belong to a Kubernetes cluster, and the names of their nodes.
//!
//! A kube-apiserver is a member if it has a control plane Node, is in the `kubernetes`
//! EndpointSlice, or is still renewing its Lease. A stale Lease counts only if the cluster has no
//! control plane Nodes. In such a cluster, the Lease is the only trace of a server that has been
//! shut down.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::clock::parse_rfc3339;
use crate::commands::control_plane::kubernetes::objects::{self, EndpointSlice, Pod};
use crate::commands::control_plane::kubernetes::{ApiError, CONTROL_PLANE_NODES, Kubernetes};
use crate::commands::control_plane::process::is_local_address;
use crate::commands::encryption_config::hash;

// `resourceVersion=0` makes kube-apiserver respond from its cache, so these requests succeed even
// if it can no longer decrypt the objects in etcd.
const ENDPOINT_SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices\
                               ?labelSelector=kubernetes.io/service-name%3Dkubernetes\
                               &resourceVersion=0";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases\
                      ?labelSelector=apiserver.kubernetes.io/identity%3Dkube-apiserver\
                      &resourceVersion=0";
const MIRROR_PODS: &str = "/api/v1/namespaces/kube-system/pods\
                           ?labelSelector=component%3Dkube-apiserver&resourceVersion=0";

/// The annotation in which kubeadm records the address of a kube-apiserver.
const ADVERTISE_ADDRESS_ANNOTATION: &str =
    "kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint";

const DEFAULT_PORT: u16 = 6443;

/// How long a kube-apiserver may keep encrypting with the key ID from its last KMS v2 Status call.
///
/// A running kube-apiserver renews its Lease every ten seconds. If its Lease is older than this,
/// the server has stopped or is frozen, and its key ID has expired too. Even if it resumes, it can
/// no longer write with an old key.
const KEY_ID_TTL: Duration = Duration::from_secs(180);

/// The API objects from which the members are derived.
#[derive(Debug, Default)]
pub(super) struct Membership {
    /// The addresses in the `kubernetes` EndpointSlice.
    endpoints: Vec<SocketAddr>,
    nodes: Vec<MemberNode>,
    leases: Vec<Lease>,
}

/// A control plane Node.
#[derive(Debug, Default)]
struct MemberNode {
    name: String,
    /// The address of the node's kube-apiserver, as recorded by kubeadm.
    advertised: Option<SocketAddr>,
    ips: Vec<IpAddr>,
}

/// The Kubernetes Lease that a running kube-apiserver keeps renewing.
#[derive(Debug)]
struct Lease {
    /// The SHA-256 of the Lease's name.
    hash: String,
    host: String,
    /// The time between this Lease's last renewal and the most recent renewal of any Lease.
    /// Comparing Leases with each other avoids relying on the local clock, which may be wrong.
    age: Duration,
}

/// A kube-apiserver that has responded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Responder<'a> {
    pub(super) address: &'a str,
    pub(super) lease_hash: Option<&'a str>,
}

/// A member that has not responded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AbsentMember {
    /// The node name, or the address if the node is unknown.
    pub(crate) name: String,
    /// Whether the server may just be frozen, in which case it could resume writing with an old
    /// key.
    pub(crate) may_be_running: bool,
}

/// The result of [`find_local_member`].
pub(crate) enum LocalMember {
    Node(objects::Node),
    /// The cluster has no control plane Nodes.
    NoNodes,
    Unidentified,
}

/// Finds the Node of this machine, whose kube-apiserver has `local_address`.
pub(crate) async fn find_local_member(
    kubernetes: &Kubernetes,
    local_address: Option<SocketAddr>,
) -> Result<LocalMember, ApiError> {
    let (nodes, pods) =
        tokio::join!(kubernetes.list(CONTROL_PLANE_NODES), kubernetes.list(MIRROR_PODS));
    let mut nodes: Vec<objects::Node> = nodes?;
    if nodes.is_empty() {
        return Ok(LocalMember::NoNodes);
    }
    let pods = pods.unwrap_or_default();
    let members: Vec<_> = nodes.iter().map(|node| MemberNode::parse(node, &pods)).collect();
    let is_local = |ip: IpAddr| is_local_address(&SocketAddr::new(ip, DEFAULT_PORT).to_string());
    Ok(match local_position(&members, local_address, is_local) {
        Some(position) => LocalMember::Node(nodes.swap_remove(position)),
        None => LocalMember::Unidentified,
    })
}

/// An address identifies a Node only if no other Node has it. Several kube-apiservers can advertise
/// one virtual IP address, and several virtual machines can have the same address behind NAT.
fn local_position(
    nodes: &[MemberNode],
    local_address: Option<SocketAddr>,
    is_local: impl Fn(IpAddr) -> bool,
) -> Option<usize> {
    let only = |matches: &dyn Fn(&MemberNode) -> bool| {
        let position = nodes.iter().position(matches)?;
        (nodes.iter().rposition(matches) == Some(position)).then_some(position)
    };
    let by_apiserver = local_address.and_then(|address| {
        only(&|node| node.advertised == Some(address) || node.ips.contains(&address.ip()))
    });
    by_apiserver.or_else(|| only(&|node| node.ips.iter().copied().any(&is_local)))
}

// === impl Membership ===

impl Membership {
    /// Lists the EndpointSlices, Leases, Nodes and mirror pods.
    pub(super) async fn read(kubernetes: &Kubernetes) -> Result<Self, ApiError> {
        let (slices, leases, nodes, pods) = tokio::join!(
            kubernetes.list(ENDPOINT_SLICES),
            kubernetes.list(LEASES),
            kubernetes.list(CONTROL_PLANE_NODES),
            kubernetes.list(MIRROR_PODS),
        );
        // Tolerate a failure to list the pods, because they only add addresses. Without them, a
        // server may be reported as absent, but is never overlooked.
        Ok(Self::parse(&slices?, &leases?, &nodes?, &pods.unwrap_or_default()))
    }

    fn parse(
        slices: &[EndpointSlice],
        leases: &[objects::Lease],
        nodes: &[objects::Node],
        pods: &[Pod],
    ) -> Self {
        Self {
            endpoints: slices.iter().flat_map(endpoint_addresses).collect(),
            nodes: nodes.iter().map(|node| MemberNode::parse(node, pods)).collect(),
            leases: Lease::parse_all(leases),
        }
    }

    /// The addresses that kube-apiservers have published.
    pub(super) fn advertised_addresses(&self) -> BTreeSet<String> {
        let node_addresses = self.nodes.iter().filter_map(|node| node.advertised.as_ref());
        self.endpoints.iter().chain(node_addresses).map(SocketAddr::to_string).collect()
    }

    /// Guesses the kube-apiserver address of each Node that matches none of the `responders`.
    ///
    /// Returns nothing if any responder cannot be matched to a node (see [`Self::node_name`]). A
    /// guessed address might reach that same server, which would then be counted twice.
    pub(super) fn guessed_addresses(&self, responders: &[Responder<'_>]) -> BTreeSet<String> {
        if responders.iter().any(|responder| self.node_name(responder).is_none()) {
            return BTreeSet::new();
        }
        let port = self.endpoints.first().map_or(DEFAULT_PORT, SocketAddr::port);
        let names: Vec<_> = responders.iter().filter_map(|server| self.node_name(server)).collect();
        self.nodes
            .iter()
            .filter(|node| !names.contains(&node.name) && node.advertised.is_none())
            .filter_map(|node| node.ips.first())
            .map(|ip| SocketAddr::new(*ip, port).to_string())
            .collect()
    }

    /// The name of a responder's node. `None` if the responder is anonymous, meaning that neither
    /// its Lease nor its address identifies a node.
    pub(super) fn node_name(&self, responder: &Responder<'_>) -> Option<String> {
        let lease = self.leases.iter().find(|lease| Some(&*lease.hash) == responder.lease_hash);
        let by_address = responder.address.parse().ok().and_then(|address| self.node_at(address));
        by_address.map(|node| node.name.clone()).or_else(|| Some(self.lease_owner(lease?)))
    }

    /// The members that are not among the `responders`.
    pub(super) fn absent(&self, responders: &[Responder<'_>]) -> Vec<AbsentMember> {
        let names: Vec<_> = responders.iter().map(|responder| self.node_name(responder)).collect();
        let is_responding = |lease: &Lease| {
            responders.iter().any(|responder| responder.lease_hash == Some(&lease.hash))
        };
        let absent_leases = || {
            let is_member = |lease: &&Lease| self.nodes.is_empty() || lease.age < KEY_ID_TTL;
            self.leases.iter().filter(is_member).filter(|lease| !is_responding(lease))
        };

        let mut missing: BTreeSet<_> = self.nodes.iter().map(|node| node.name.clone()).collect();
        missing.extend(absent_leases().map(|lease| self.lease_owner(lease)));
        missing.retain(|name| !names.iter().flatten().any(|responding| responding == name));

        // Each anonymous responder is presumably one of the missing members, but there is no way to
        // tell which. If there are enough of them to account for all missing members, none is
        // absent. Otherwise, report all missing members as absent.
        if missing.len() <= names.iter().filter(|name| name.is_none()).count() {
            missing.clear();
        }
        let mut absent: Vec<_> = missing
            .into_iter()
            .map(|name| {
                let is_recent =
                    |lease: &Lease| lease.age < KEY_ID_TTL && self.lease_owner(lease) == name;
                AbsentMember { may_be_running: absent_leases().any(is_recent), name }
            })
            .collect();

        self.add_absent_endpoints(&mut absent, responders);
        absent.sort();
        absent
    }

    /// Adds the EndpointSlice addresses that did not respond to `absent`. A server that is still in
    /// the EndpointSlice may be running.
    fn add_absent_endpoints(&self, absent: &mut Vec<AbsentMember>, responders: &[Responder<'_>]) {
        for endpoint in &self.endpoints {
            let address = endpoint.to_string();
            if responders.iter().any(|responder| responder.address == address) {
                continue;
            }
            let name = match (self.node_at(*endpoint), &absent[..]) {
                (Some(node), _) => node.name.clone(),
                // An address cannot be mapped to a Lease directly. If exactly one member is absent
                // and it may be running, assume that the address belongs to that member, so that it
                // is not reported twice.
                (None, [only]) if only.may_be_running => continue,
                (None, _) => address,
            };
            absent.retain(|other| other.name != name);
            absent.push(AbsentMember { name, may_be_running: true });
        }
    }

    /// The Node whose kube-apiserver advertises `address`, or else a Node with the same IP address.
    fn node_at(&self, address: SocketAddr) -> Option<&MemberNode> {
        let advertising = self.nodes.iter().find(|node| node.advertised == Some(address));
        advertising.or_else(|| self.nodes.iter().find(|node| node.ips.contains(&address.ip())))
    }

    /// The name of the Node that holds `lease`, or the Lease's hostname if no Node matches. The
    /// match is loose, because Node names are lowercase and either name may include a domain.
    fn lease_owner(&self, lease: &Lease) -> String {
        let host = lease.host.to_lowercase();
        let is_fqdn_of = |long: &str, short: &str| long.starts_with(&format!("{short}."));
        let mut names = self.nodes.iter().map(|node| &node.name);
        let exact = names.clone().find(|name| **name == host);
        let similar = || names.find(|name| is_fqdn_of(name, &host) || is_fqdn_of(&host, name));
        exact.or_else(similar).unwrap_or(&lease.host).clone()
    }
}

/// The addresses in an EndpointSlice.
fn endpoint_addresses(slice: &EndpointSlice) -> impl Iterator<Item = SocketAddr> {
    let port = slice.ports.iter().flatten().find_map(|port| port.port).unwrap_or(443);
    let ips = slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
    ips.map(move |ip| SocketAddr::new(*ip, port))
}

// === impl MemberNode ===

impl MemberNode {
    /// Parses a Node object. Its advertised address comes from its mirror pod in `pods`.
    fn parse(node: &objects::Node, pods: &[Pod]) -> Self {
        let name = node.metadata.name.clone();
        let advertised = pods
            .iter()
            .find(|pod| pod.spec.node_name.as_ref() == Some(&name))
            .and_then(|pod| pod.metadata.annotations.get(ADVERTISE_ADDRESS_ANNOTATION))
            .and_then(|address| address.parse().ok());
        let internal = node.status.addresses.iter().filter(|address| address.kind == "InternalIP");
        let ips = internal.filter_map(|address| address.address.parse().ok()).collect();
        Self { name, advertised, ips }
    }
}

// === impl Lease ===

impl Lease {
    /// Parses all Lease objects together, because their ages are relative to the newest one.
    fn parse_all(leases: &[objects::Lease]) -> Vec<Self> {
        let renew_time = |lease: &objects::Lease| parse_rfc3339(lease.spec.renew_time.as_ref()?);
        let newest = leases.iter().filter_map(renew_time).max().unwrap_or_default();
        leases
            .iter()
            .map(|lease| {
                let objects::Metadata { name, labels, .. } = &lease.metadata;
                Self {
                    hash: hash(name),
                    host: labels.get("kubernetes.io/hostname").unwrap_or(name).clone(),
                    // Without a time, nothing shows that the server has stopped.
                    age: renew_time(lease).map_or(Duration::ZERO, |time| newest.since(time)),
                }
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    // Lease ages in seconds, below and above `KEY_ID_TTL`.
    const FRESH: u64 = 5;
    const STALE: u64 = 600;

    const CP1: Responder<'_> = Responder { address: "10.0.0.1:6443", lease_hash: Some("lease-1") };

    /// Builds a cluster in which server `n` is named `cp<n>` and has the IP address `10.0.0.<n>`.
    /// Each Lease is given as a server number and an age in seconds.
    fn cluster(nodes: &[u8], leases: &[(u8, u64)], endpoints: &[u8]) -> Membership {
        let ip = |n: u8| IpAddr::from([10, 0, 0, n]);
        let node =
            |n: &u8| MemberNode { name: format!("cp{n}"), advertised: None, ips: vec![ip(*n)] };
        let lease = |(n, age): &(u8, u64)| Lease {
            hash: format!("lease-{n}"),
            host: format!("CP{n}.example"),
            age: Duration::from_secs(*age),
        };
        Membership {
            endpoints: endpoints.iter().map(|n| SocketAddr::new(ip(*n), 6443)).collect(),
            nodes: nodes.iter().map(node).collect(),
            leases: leases.iter().map(lease).collect(),
        }
    }

    fn typed<T: serde::de::DeserializeOwned>(object: serde_json::Value) -> T {
        serde_json::from_value(object).unwrap()
    }

    fn absent(name: &str, may_be_running: bool) -> Vec<AbsentMember> {
        vec![AbsentMember { name: name.to_owned(), may_be_running }]
    }

    #[test]
    fn a_node_is_a_member_even_without_a_lease() {
        assert_eq!(cluster(&[1, 2], &[(1, FRESH)], &[1]).absent(&[CP1]), absent("cp2", false));
    }

    #[test]
    fn an_endpoint_or_a_fresh_lease_is_a_member_even_without_a_node() {
        let listed = cluster(&[1], &[(1, FRESH)], &[1, 2]);
        assert_eq!(listed.absent(&[CP1]), absent("10.0.0.2:6443", true));
        let renewing = cluster(&[1], &[(1, FRESH), (2, FRESH)], &[1]);
        assert_eq!(renewing.absent(&[CP1]), absent("CP2.example", true));
    }

    #[test]
    fn a_stale_lease_counts_only_without_nodes() {
        let leases = [(1, FRESH), (2, STALE)];
        assert_eq!(cluster(&[1], &leases, &[1]).absent(&[CP1]), []);
        assert_eq!(cluster(&[], &leases, &[1]).absent(&[CP1]), absent("CP2.example", false));
    }

    #[test]
    fn a_lease_is_stale_only_if_its_time_can_be_parsed() {
        let leases = ["2030-01-01T12:00:00.000000Z", "2030-01-01T06:50:00.000000-05:00", "noon"]
            .map(|time| json!({ "metadata": { "name": "a" }, "spec": { "renewTime": time } }));
        let parsed = Lease::parse_all(&leases.map(typed));
        let ages: Vec<_> = parsed.iter().map(|lease| lease.age.as_secs()).collect();
        assert_eq!(ages, [0, STALE, 0]);
    }

    #[test]
    fn a_server_without_encryption_flags_is_found_through_its_node() {
        let membership = cluster(&[1, 2], &[(1, FRESH), (2, FRESH)], &[1]);
        assert_eq!(membership.guessed_addresses(&[CP1]), ["10.0.0.2:6443".to_owned()].into());
        let cp2 = Responder { address: "10.0.0.2:6443", lease_hash: None };
        assert_eq!(membership.node_name(&cp2).as_deref(), Some("cp2"));
        assert_eq!(membership.absent(&[CP1, cp2]), []);
    }

    #[test]
    fn an_anonymous_server_accounts_for_only_one_member() {
        let anonymous = Responder { address: "192.0.2.2:6443", lease_hash: None };
        assert_eq!(cluster(&[1, 2], &[], &[]).absent(&[CP1, anonymous]), []);
        let larger = cluster(&[1, 2, 3], &[], &[]);
        assert_eq!(larger.absent(&[CP1, anonymous]).len(), 2);
        assert!(larger.guessed_addresses(&[CP1, anonymous]).is_empty());
    }

    #[test]
    fn addresses_come_from_endpoint_slices_and_mirror_pods() {
        let slices = [
            json!({ "endpoints": [{ "addresses": ["10.0.0.1"] }], "ports": [{ "port": 6443 }] }),
            json!({ "endpoints": [{ "addresses": ["fd00::1"] }], "ports": null }),
            json!({ "endpoints": null }),
        ];
        let nodes = [json!({ "metadata": { "name": "cp2" }, "status": {} })];
        // The second pod has no Node, so its address must be ignored.
        let pods =
            [("cp2", "10.0.0.2:8443"), ("deleted", "10.0.0.3:8443")].map(|(node, address)| {
                json!({
                    "metadata": {
                        "name": node,
                        "annotations": { ADVERTISE_ADDRESS_ANNOTATION: address },
                    },
                    "spec": { "nodeName": node },
                })
            });
        let expected = ["10.0.0.1:6443", "10.0.0.2:8443", "[fd00::1]:443"].map(str::to_owned);
        assert_eq!(
            Membership::parse(&slices.map(typed), &[], &nodes.map(typed), &pods.map(typed))
                .advertised_addresses(),
            expected.into()
        );
    }

    #[test]
    fn an_address_that_several_nodes_have_identifies_none_of_them() {
        let node = |advertised: &str, ip: &str| MemberNode {
            advertised: advertised.parse().ok(),
            ips: vec![ip.parse().unwrap()],
            ..MemberNode::default()
        };
        let position = |nodes: &[MemberNode], apiserver: &str, own_ip: &str| {
            local_position(nodes, apiserver.parse().ok(), |ip| ip.to_string() == own_ip)
        };
        let virtual_ip = [node("10.0.0.9:6443", "10.0.0.1"), node("10.0.0.9:6443", "10.0.0.2")];
        assert_eq!(position(&virtual_ip, "10.0.0.9:6443", "10.0.0.2"), Some(1));
        let nat = [node("10.0.0.1:6443", "10.0.2.15"), node("10.0.0.2:6443", "10.0.2.15")];
        assert_eq!(position(&nat, "10.0.0.2:6443", "10.0.2.15"), Some(1));
        assert_eq!(position(&nat, "", "10.0.2.15"), None);
        assert_eq!(position(&virtual_ip, "10.0.0.3:6443", "10.0.0.3"), None);
    }
}
