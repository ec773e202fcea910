//! One look at all kube-apiservers of a cluster, including those that do not answer.

use std::net::SocketAddr;

use futures_util::future::join_all;

use super::kubernetes::{Kubernetes, Server, Shown};
use crate::encryption_config::hash;

/// What the kube-apiservers show.
#[derive(Debug)]
pub(crate) struct Servers {
    /// Those that answer, sorted by name. `None` if one shows no EncryptionConfiguration.
    pub(crate) answers: Vec<(Server, Option<Shown>)>,
    /// Which one does not answer.
    pub(crate) off: Option<String>,
    /// Why one of them would not load another file now.
    pub(crate) problem: Option<String>,
    /// The number of control-plane nodes, including those that are off.
    pub(crate) nodes: usize,
}

// === impl Servers ===

impl Servers {
    /// Asks every kube-apiserver. `own` is the address of that on this node: if it cannot read the Secrets, it is not
    /// ready, and so in no EndpointSlice.
    pub(crate) async fn ask(
        kubernetes: &mut Kubernetes,
        own: Option<SocketAddr>,
    ) -> Result<Self, String> {
        kubernetes.find_servers(own).await?;
        let asked = kubernetes.servers.iter().map(async |server| {
            (server.clone(), server.shown().await, server.reload_problem().await)
        });
        let (mut answers, mut off, mut problem) = (Vec::new(), None, None);
        for (server, shown, why) in join_all(asked).await {
            off = off.or(shown.as_ref().err().map(|why| format!("{}: {why}", server.name)));
            problem = problem.or(why.map(|why| format!("{}: {why}", server.name)));
            answers.extend(shown.ok().map(|shown| (server, shown)));
        }
        answers.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));

        // Each one has a Lease until an hour after its end. The time in it is not used, because a clock may be wrong.
        let mut leases = kubernetes.leases().await?;
        if leases.len() > answers.len() {
            let ids: Vec<_> = answers.iter().flat_map(|(_, it)| it).map(|it| &it.id).collect();
            leases.retain(|lease| !ids.contains(&&hash(&lease.name)));
            let mut hosts: Vec<_> = leases.into_iter().map(|lease| lease.host).collect();
            hosts.sort();
            off = Some(format!(
                "the kube-apiserver of {} is off or not ready; start it, or see its log. Only if that node is gone \
                 for ever, delete its Node, and its Lease `apiserver-…` in kube-system",
                hosts.join(" or ")
            ));
        }
        Ok(Self { answers, off, problem, nodes: kubernetes.control_plane_nodes().await? })
    }
}
