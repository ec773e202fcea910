//! Finds a copy of the Vault among the endpoints.
//!
//! A Vault that was filled from a snapshot has the same cluster ID as the original, the same keys and
//! often the same host names. After a rotation, each of the two has a key version that the other one
//! lacks, and that is lost with the next snapshot. So only the first Vault in `addr` may encrypt.
//!
//! `sys/leader` tells them apart: their active nodes became active at different times.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt as _;

use super::endpoint_name::EndpointName;
use super::endpoints::{Copy, Endpoint, Endpoints};
use super::request::{Call, Verb};
use super::role::Role;
use crate::clock::Deadline;

/// The time between two searches.
const INTERVAL: Duration = Duration::from_secs(10);

/// How long two nodes must both be active. A leader that was frozen says so for a moment, too.
const CERTAIN_AFTER: Duration = Duration::from_secs(60);

/// The timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Searches for a copy until the task is dropped.
pub(super) async fn watch(endpoints: Arc<Endpoints>) {
    let works = |it: &Arc<Endpoint>| {
        let health = it.health.state();
        health.role != Role::Unknown && !health.is_down()
    };
    let (mut known, mut since) = (Vec::new(), Instant::now());
    loop {
        let found = leaders(&endpoints).await;
        if found != known {
            (known, since) = (found, Instant::now());
        } else if since.elapsed() >= CERTAIN_AFTER {
            if let [(first, _), (second, _), ..] = &known[..] {
                let copy = Copy { first: first.clone(), second: second.clone() };
                endpoints.copy.store(Some(Arc::new(copy)));
            } else if endpoints.current().iter().all(works) {
                // While one of the two Vaults is down, nothing else shows that there are two.
                endpoints.copy.store(None);
            }
        }
        sleep(INTERVAL).await;
    }
}

/// Waits until it is certain whether there is a copy. This takes a minute if two nodes are active.
pub(crate) async fn wait_until_certain(endpoints: &Endpoints) {
    let search = async {
        // Before its first health check, an active node is not known as such.
        while !endpoints.current().iter().all(|it| it.health.state().is_checked) {
            sleep(Duration::from_millis(10)).await;
        }
        while !endpoints.has_copy() && leaders(endpoints).await.len() > 1 {
            sleep(INTERVAL).await;
        }
    };
    let _ = timeout(2 * CERTAIN_AFTER, search).await;
}

/// The active nodes, and since when they are active. A node with two addresses counts once.
async fn leaders(endpoints: &Endpoints) -> Vec<(EndpointName, String)> {
    let (current, own) = (endpoints.current(), endpoints.cluster_id());
    let is_active = |endpoint: &&Arc<Endpoint>| {
        let health = endpoint.health.state();
        health.role == Role::Active && health.cluster_id == own
    };
    let active: Vec<_> = current.iter().filter(is_active).collect();
    if active.len() < 2 {
        return Vec::new();
    }
    let mut leaders: Vec<(EndpointName, String)> = Vec::new();
    let times = join_all(active.iter().map(|endpoint| active_since(endpoint))).await;
    for (endpoint, since) in active.iter().zip(times) {
        if let Some(since) = since.filter(|since| leaders.iter().all(|(_, other)| other != since)) {
            leaders.push((endpoint.name.clone(), since));
        }
    }
    leaders
}

/// Since when a node is active. `None` if it is not, or if it belongs to a Vault with a single node.
async fn active_since(endpoint: &Endpoint) -> Option<String> {
    let call = Call::new(Verb::Health, "/v1/sys/leader", Deadline::after(TIMEOUT));
    let answer = endpoint.transport.clone().oneshot(call).await.ok()?;
    let is_active = answer.body["is_self"] == true;
    is_active.then(|| answer.body["active_time"].as_str().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::ClusterSettings;
    use crate::task::OwnedTask;
    use crate::vault::Transport;
    use crate::vault::testing::{answer, settings, static_token};

    /// Since when a node is active, after so many seconds. `None` if it is a standby.
    type Node = fn(u64) -> Option<&'static str>;

    async fn has_copy(nodes: &'static [Node]) -> bool {
        let addresses = (0..nodes.len()).map(|n| format!("https://127.0.0.{n}:8200"));
        let addresses = addresses.map(|url| url.parse().unwrap()).collect();
        let settings = ClusterSettings { addresses, ..(*settings(static_token("t"))).clone() };
        let start = Instant::now();
        let connect = Box::new(move |_: &_, url: &http::Uri, _| {
            let node: usize = url.host().unwrap().rsplit('.').next().unwrap().parse().unwrap();
            Transport::new(tower::service_fn(move |call: Call| async move {
                let since = nodes[node](start.elapsed().as_secs());
                let body = match (call.path.as_str(), since) {
                    ("/v1/sys/leader", Some(since)) => {
                        format!(r#"{{"is_self":true,"active_time":"{since}"}}"#)
                    }
                    ("/v1/sys/leader", None) => r#"{"is_self":false}"#.to_owned(),
                    _ => {
                        sleep(Duration::from_secs(1)).await;
                        format!(
                            r#"{{"initialized":true,"sealed":false,"standby":{},"cluster_id":"c"}}"#,
                            since.is_none()
                        )
                    }
                };
                Ok(answer(call.verb, 200, &body))
            }))
        });
        let (endpoints, _) = Endpoints::start(&settings, connect);
        let watched = Arc::clone(&endpoints);
        let _task = OwnedTask::spawn_again("test", move || watch(Arc::clone(&watched)));
        wait_until_certain(&endpoints).await;
        let has_copy = endpoints.has_copy();
        sleep(Duration::from_secs(200)).await;
        assert_eq!(endpoints.has_copy(), has_copy, "it was not certain");
        has_copy
    }

    #[tokio::test(start_paused = true)]
    async fn only_two_lasting_leaders_are_two_vaults() {
        assert!(has_copy(&[|_| None, |_| Some("1"), |_| Some("2")]).await);
        assert!(!has_copy(&[|_| Some("1"), |_| None]).await);
        // A load balancer, and the node behind it.
        assert!(!has_copy(&[|_| Some("1"), |_| Some("1"), |_| None]).await);
        // A leader was frozen, and does not know yet that there is another one.
        assert!(!has_copy(&[|now| (now < 45).then_some("1"), |_| Some("2")]).await);
        // Elections in which each leader overlaps with the next one.
        assert!(
            !has_copy(&[
                |now| (now % 60 < 35).then_some("1"),
                |now| (now % 60 >= 25).then_some("2"),
            ])
            .await
        );
    }
}
