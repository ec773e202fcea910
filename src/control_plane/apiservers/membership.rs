//! Which kube-apiservers belong to a cluster, and what their nodes are called.
//!
//! A kube-apiserver is a member if it has a control plane Node, is in the EndpointSlice, or still renews its Lease. A
//! stale Lease counts only in a cluster without control plane Nodes, where nothing else shows a server that is off.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::Value;

use crate::control_plane::kubernetes::{ApiError, CONTROL_PLANE_NODES, Kubernetes, items, text};
use crate::encryption_config::hash;

// With `resourceVersion=0`, kube-apiserver responds from its cache, which also works after a key was lost.
const ENDPOINT_SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices\
                               ?labelSelector=kubernetes.io/service-name%3Dkubernetes\
                               &resourceVersion=0";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases\
                      ?labelSelector=apiserver.kubernetes.io/identity%3Dkube-apiserver\
                      &resourceVersion=0";
const MIRROR_PODS: &str = "/api/v1/namespaces/kube-system/pods\
                           ?labelSelector=component%3Dkube-apiserver&resourceVersion=0";

/// The annotation in which kubeadm records the address of a kube-apiserver.
const ADVERTISED: &str = "kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint";

const DEFAULT_PORT: u16 = 6443;

/// How long a kube-apiserver may write with the key of its last KMS v2 Status. It renews its Lease every ten seconds,
/// so after this time without a renewal, even a frozen one cannot write with an old key.
const KEY_LIFE: Duration = Duration::from_secs(180);

/// The objects that show the members.
#[derive(Debug, Default)]
pub(super) struct Membership {
    endpoints: Vec<SocketAddr>,
    nodes: Vec<Node>,
    leases: Vec<Lease>,
}

#[derive(Debug, Default)]
struct Node {
    name: String,
    /// The address of its kube-apiserver according to kubeadm.
    advertised: Option<SocketAddr>,
    ips: Vec<IpAddr>,
}

#[derive(Debug)]
struct Lease {
    /// The SHA-256 of its name.
    hash: String,
    host: String,
    /// How much older it is than the newest Lease. The clock of this machine is not used, because it may be wrong.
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
pub(crate) struct Absent {
    /// The name of its node, or else its address.
    pub(crate) name: String,
    /// Whether it may only be frozen, and could resume writing with an old key.
    pub(crate) may_be_running: bool,
}

// === impl Membership ===

impl Membership {
    pub(super) async fn read(kubernetes: &Kubernetes) -> Result<Self, ApiError> {
        let (slices, leases, nodes, pods) = tokio::join!(
            kubernetes.list(ENDPOINT_SLICES),
            kubernetes.list(LEASES),
            kubernetes.list(CONTROL_PLANE_NODES),
            kubernetes.list(MIRROR_PODS),
        );
        // The pods only add addresses. Without them, a server may be reported as absent, but is never overlooked.
        Ok(Self::parse(&slices?, &leases?, &nodes?, &pods.unwrap_or_default()))
    }

    fn parse(slices: &[Value], leases: &[Value], nodes: &[Value], pods: &[Value]) -> Self {
        let endpoints = slices.iter().flat_map(|slice| {
            let port = slice["ports"][0]["port"].as_u64().and_then(|port| port.try_into().ok());
            let ips = items(&slice["endpoints"]).flat_map(|endpoint| items(&endpoint["addresses"]));
            let ips = ips.filter_map(|ip| text(ip).parse().ok());
            ips.map(move |ip| SocketAddr::new(ip, port.unwrap_or(443)))
        });

        let renewed = |lease: &Value| {
            let time = humantime::parse_rfc3339(lease["spec"]["renewTime"].as_str()?).ok()?;
            time.duration_since(UNIX_EPOCH).ok()
        };
        let newest = leases.iter().filter_map(renewed).max().unwrap_or_default();
        let leases = leases.iter().map(|lease| Lease {
            hash: hash(&text(&lease["metadata"]["name"])),
            host: text(&lease["metadata"]["labels"]["kubernetes.io/hostname"]),
            age: newest - renewed(lease).unwrap_or_default(),
        });

        let nodes = nodes.iter().map(|node| {
            let name = text(&node["metadata"]["name"]);
            let pod = pods.iter().find(|pod| pod["spec"]["nodeName"] == name);
            let annotation = pod.map(|pod| text(&pod["metadata"]["annotations"][ADVERTISED]));
            let ips = items(&node["status"]["addresses"])
                .filter(|address| address["type"] == "InternalIP")
                .filter_map(|address| text(&address["address"]).parse().ok());
            let advertised = annotation.and_then(|address| address.parse().ok());
            Node { name, advertised, ips: ips.collect() }
        });
        Self { endpoints: endpoints.collect(), nodes: nodes.collect(), leases: leases.collect() }
    }

    /// The addresses that kube-apiservers have published.
    pub(super) fn advertised_addresses(&self) -> BTreeSet<String> {
        let of_nodes = self.nodes.iter().filter_map(|node| node.advertised.as_ref());
        self.endpoints.iter().chain(of_nodes).map(SocketAddr::to_string).collect()
    }

    /// Likely addresses of the kube-apiservers of Nodes that no responder belongs to. There are none while a responder
    /// is anonymous, because it could be counted a second time under another address.
    pub(super) fn guessed_addresses(&self, responders: &[Responder<'_>]) -> BTreeSet<String> {
        if responders.iter().any(|responder| self.name(responder).is_none()) {
            return BTreeSet::new();
        }
        let port = self.endpoints.first().map_or(DEFAULT_PORT, SocketAddr::port);
        let names: Vec<_> = responders.iter().filter_map(|server| self.name(server)).collect();
        let missing = self.nodes.iter().filter(|node| !names.contains(&node.name));
        let ips =
            missing.filter(|node| node.advertised.is_none()).filter_map(|node| node.ips.first());
        ips.map(|ip| SocketAddr::new(*ip, port).to_string()).collect()
    }

    /// The name of a responder's node. `None` if it is anonymous: it reports no Lease, and no Node has its address.
    pub(super) fn name(&self, responder: &Responder<'_>) -> Option<String> {
        let lease = self.leases.iter().find(|lease| Some(&*lease.hash) == responder.lease_hash);
        let by_address = responder.address.parse().ok().and_then(|address| self.node_at(address));
        by_address.map(|node| node.name.clone()).or_else(|| Some(self.lease_owner(lease?)))
    }

    /// The members that are not among the `responders`.
    pub(super) fn absent(&self, responders: &[Responder<'_>]) -> Vec<Absent> {
        let names: Vec<_> = responders.iter().map(|responder| self.name(responder)).collect();
        let is_responding = |lease: &Lease| {
            responders.iter().any(|responder| responder.lease_hash == Some(&lease.hash))
        };
        let counted_leases = || {
            let counts = |lease: &&Lease| self.nodes.is_empty() || lease.age < KEY_LIFE;
            self.leases.iter().filter(counts).filter(|lease| !is_responding(lease))
        };
        let mut missing: BTreeSet<_> = self.nodes.iter().map(|node| node.name.clone()).collect();
        missing.extend(counted_leases().map(|lease| self.lease_owner(lease)));
        missing.retain(|name| !names.iter().flatten().any(|responding| responding == name));

        // Each anonymous responder is one of these members. If some are left over, it is unknown which.
        if missing.len() <= names.iter().filter(|name| name.is_none()).count() {
            missing.clear();
        }
        let mut absent: Vec<_> = missing
            .into_iter()
            .map(|name| {
                let is_recent =
                    |lease: &Lease| lease.age < KEY_LIFE && self.lease_owner(lease) == name;
                Absent { may_be_running: counted_leases().any(is_recent), name }
            })
            .collect();

        for endpoint in &self.endpoints {
            let address = endpoint.to_string();
            if responders.iter().any(|responder| responder.address == address) {
                continue;
            }
            let name = match (self.node_at(*endpoint), &absent[..]) {
                (Some(node), _) => node.name.clone(),
                // Nothing links an address to a Lease, but here only one of each is left.
                (None, [only]) if only.may_be_running => continue,
                (None, _) => address,
            };
            absent.retain(|other| other.name != name);
            absent.push(Absent { name, may_be_running: true });
        }
        absent.sort();
        absent
    }

    fn node_at(&self, address: SocketAddr) -> Option<&Node> {
        let advertising = self.nodes.iter().find(|node| node.advertised == Some(address));
        advertising.or_else(|| self.nodes.iter().find(|node| node.ips.contains(&address.ip())))
    }

    /// The Node of a Lease, or else its host name. A Node's name is in lower case, and either name may include a domain.
    fn lease_owner(&self, lease: &Lease) -> String {
        let host = lease.host.to_lowercase();
        let extends = |long: &str, short: &str| long.starts_with(&format!("{short}."));
        let mut names = self.nodes.iter().map(|node| &node.name);
        let exact = names.clone().find(|name| **name == host);
        let similar = || names.find(|name| extends(name, &host) || extends(&host, name));
        exact.or_else(similar).unwrap_or(&lease.host).clone()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FRESH: u64 = 5;
    const STALE: u64 = 600;

    const CP1: Responder<'_> = Responder { address: "10.0.0.1:6443", lease_hash: Some("lease-1") };

    /// A cluster with the Nodes, Leases and endpoints of these kube-apiservers.
    fn cluster(nodes: &[u8], leases: &[(u8, u64)], endpoints: &[u8]) -> Membership {
        let ip = |n: u8| IpAddr::from([10, 0, 0, n]);
        let node = |n: &u8| Node { name: format!("cp{n}"), advertised: None, ips: vec![ip(*n)] };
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

    fn absent(name: &str, may_be_running: bool) -> Vec<Absent> {
        vec![Absent { name: name.to_owned(), may_be_running }]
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
    fn a_server_without_flags_is_found_through_its_node() {
        let membership = cluster(&[1, 2], &[(1, FRESH), (2, FRESH)], &[1]);
        assert_eq!(membership.guessed_addresses(&[CP1]), ["10.0.0.2:6443".to_owned()].into());
        let cp2 = Responder { address: "10.0.0.2:6443", lease_hash: None };
        assert_eq!(membership.name(&cp2).as_deref(), Some("cp2"));
        assert_eq!(membership.absent(&[CP1, cp2]), []);
    }

    #[test]
    fn an_anonymous_server_stands_for_only_one_member() {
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
        let nodes = [json!({ "metadata": { "name": "cp2" } })];
        let pods = [("cp2", "10.0.0.2:8443"), ("deleted", "10.0.0.3:8443")].map(|(node, address)| {
            json!({ "metadata": { "annotations": { ADVERTISED: address } }, "spec": { "nodeName": node } })
        });
        let expected = ["10.0.0.1:6443", "10.0.0.2:8443", "[fd00::1]:443"].map(str::to_owned);
        assert_eq!(
            Membership::parse(&slices, &[], &nodes, &pods).advertised_addresses(),
            expected.into()
        );
    }
}
