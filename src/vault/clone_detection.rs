//! Detects when the `addr` setting lists both a Vault cluster and a clone of that cluster.
//!
//! A *clone* is a second cluster that was restored from a snapshot of the first. Messages for the
//! operator call it a copy. It has the same cluster ID as the original, the same Transit keys, and
//! often the same host names. If both keep running, each key rotation creates a key version that
//! exists in only one of them. Data encrypted with a version that only the clone has is lost when
//! the next snapshot overwrites the clone. Therefore only the cluster that comes first in `addr`
//! may encrypt.
//!
//! `sys/leader` distinguishes the two clusters, because their active nodes report different
//! `active_time`s.
//!
//! A leader election can briefly look the same, so a clone is only *suspected* at first. That
//! delays the activation of new key versions. [`selection`](super::selection) decides how a
//! suspected or detected clone affects the calls.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt as _;

use super::endpoint_name::EndpointName;
use super::endpoints::{Endpoint, Endpoints};
use super::request::{Call, Verb};
use super::role::Role;
use super::selection::{ClonedCluster, is_recent_conflict};
use crate::clock::APISERVER_TIMEOUT;

/// The interval between checks for a clone.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long the set of active nodes must stay the same before a clone is reported, or the report is
/// cleared. After an election, a former active node whose process was suspended still claims to be
/// active for a moment.
const CONFIRMATION_PERIOD: Duration = Duration::from_secs(60);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How long [`is_suspected`] waits for the first health checks, and then for `sys/leader`. A KMS
/// call may be waiting for the result, so a frozen node must not use up that call's time.
const SUSPICION_TIMEOUT: Duration = APISERVER_TIMEOUT.checked_div(4).expect("4 is not zero");

/// A node that reports itself as the active node, which `sys/leader` calls the leader.
#[derive(PartialEq, Eq)]
struct Leader {
    endpoint: EndpointName,
    /// When the node became active: the `active_time` in `sys/leader`.
    active_time: String,
}

/// Keeps `endpoints.cloned_cluster` up to date until the task is dropped.
pub(super) async fn watch(endpoints: Arc<Endpoints>) {
    let mut previous_leaders = Vec::new();
    let mut unchanged_since = Instant::now();
    loop {
        let leaders = competing_leaders(&endpoints, REQUEST_TIMEOUT).await;
        if leaders != previous_leaders {
            previous_leaders = leaders;
            unchanged_since = Instant::now();
        } else if unchanged_since.elapsed() >= CONFIRMATION_PERIOD {
            publish(&endpoints, &leaders);
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Updates `endpoints.cloned_cluster` from `leaders`, the distinct active nodes.
fn publish(endpoints: &Endpoints, leaders: &[Leader]) {
    if let [first, second, ..] = leaders {
        let cloned =
            ClonedCluster { first: first.endpoint.clone(), second: second.endpoint.clone() };
        endpoints.cloned_cluster.store(Some(Arc::new(cloned)));
    } else if are_all_up(endpoints) {
        // Clear the report only if every endpoint is up, because one that is down could still
        // belong to the clone.
        endpoints.cloned_cluster.store(None);
    }
}

fn are_all_up(endpoints: &Endpoints) -> bool {
    endpoints.current().iter().all(|endpoint| {
        let health = endpoint.health.state();
        health.role != Role::Unknown && !health.is_down()
    })
}

/// Checks whether two nodes claim to be active. If one of them stops responding, the suspicion
/// remains [for a while](is_recent_conflict), so that a brief failure cannot hide a clone.
pub(crate) async fn is_suspected(endpoints: &Endpoints) -> bool {
    let _ = timeout(SUSPICION_TIMEOUT, endpoints.wait_for_first_checks()).await;
    competing_leaders(endpoints, SUSPICION_TIMEOUT).await;
    endpoints.last_leader_conflict.lock().is_some_and(is_recent_conflict)
}

/// Waits until [`watch`] has had the chance to detect a clone. If two nodes are active, this takes
/// about a minute. It never takes more than two minutes.
pub(crate) async fn wait_for_detection(endpoints: &Endpoints) {
    let detection = async {
        endpoints.wait_for_first_checks().await;
        while !endpoints.has_cloned_cluster()
            && competing_leaders(endpoints, REQUEST_TIMEOUT).await.len() > 1
        {
            sleep(CHECK_INTERVAL).await;
        }
    };
    let _ = timeout(2 * CONFIRMATION_PERIOD, detection).await;
}

/// Returns the distinct active nodes; a node that two endpoints reach counts once. If fewer than
/// two endpoints appear to be active, returns an empty list without sending a request.
/// Updates `endpoints.last_leader_conflict`.
async fn competing_leaders(endpoints: &Endpoints, limit: Duration) -> Vec<Leader> {
    let current = endpoints.current();
    let selection = endpoints.selection();
    let is_active = |endpoint: &&Arc<Endpoint>| {
        let health = endpoint.health.state();
        health.role == Role::Active && selection.has_selected_id(&health)
    };
    let active: Vec<_> = current.iter().filter(is_active).collect();
    if active.len() < 2 {
        if are_all_up(endpoints) {
            *endpoints.last_leader_conflict.lock() = None;
        }
        return Vec::new();
    }

    let responses = join_all(active.iter().map(|endpoint| read_leader(endpoint, limit))).await;
    let mut leaders: Vec<Leader> = Vec::new();
    for leader in responses.into_iter().flatten() {
        if leaders.iter().all(|other| other.active_time != leader.active_time) {
            leaders.push(leader);
        }
    }
    if let [first, second, ..] = leaders.as_slice() {
        let previous = endpoints.last_leader_conflict.lock().replace(Instant::now());
        if !previous.is_some_and(is_recent_conflict) {
            tracing::info!(
                first = %first.endpoint, second = %second.endpoint,
                "Two Vault nodes claim to be active. No new key version is activated meanwhile."
            );
        }
    }
    leaders
}

/// Reads `sys/leader`. Returns `None` if the request fails, if the node is not active, or if it
/// runs without high availability.
async fn read_leader(endpoint: &Endpoint, limit: Duration) -> Option<Leader> {
    let call = Call::new(Verb::Health, "/v1/sys/leader", endpoint.pace.cluster.deadline(limit));
    let response = endpoint.transport.clone().oneshot(call).await.ok()?;
    (response.body["is_self"] == true).then(|| Leader {
        endpoint: endpoint.name.clone(),
        active_time: response.body["active_time"].as_str().unwrap_or_default().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::ClusterSettings;
    use crate::task::OwnedTask;
    use crate::vault::testing::{
        endpoints_with_transport, record_clone, record_node, response, settings, silent_endpoints,
        static_token,
    };
    use crate::vault::{Fault, Transport};

    /// Maps the elapsed seconds to the node's `active_time`, or to `None` while it is a standby.
    type ScriptedNode = fn(u64) -> Option<&'static str>;

    /// Creates one endpoint for each of `nodes`.
    fn start_endpoints(nodes: &'static [ScriptedNode]) -> Arc<Endpoints> {
        let addresses = (0..nodes.len()).map(|n| format!("https://127.0.0.{n}:8200"));
        let addresses = addresses.map(|url| url.parse().unwrap()).collect();
        let settings = ClusterSettings { addresses, ..(*settings(static_token("t"))).clone() };
        let start = Instant::now();
        let make_transport = Box::new(move |_: &_, url: &http::Uri, _, _: &_| {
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
                Ok(response(call.verb, 200, &body))
            }))
        });
        Endpoints::start(&settings, Default::default(), make_transport).0
    }

    /// Runs clone detection with one endpoint for each of `nodes`. Returns whether it finds a
    /// clone.
    async fn has_cloned_cluster(nodes: &'static [ScriptedNode]) -> bool {
        let endpoints = start_endpoints(nodes);
        let watched = Arc::clone(&endpoints);
        let _task = OwnedTask::spawn_restartable("test", move || watch(Arc::clone(&watched)));
        wait_for_detection(&endpoints).await;
        let has_cloned_cluster = endpoints.has_cloned_cluster();
        sleep(Duration::from_secs(200)).await;
        assert_eq!(endpoints.has_cloned_cluster(), has_cloned_cluster, "the result changed later");
        has_cloned_cluster
    }

    #[tokio::test(start_paused = true)]
    async fn a_clone_is_suspected_only_while_two_leaders_overlap() {
        let election = start_endpoints(&[|now| (now < 5).then_some("1"), |_| Some("2")]);
        let load_balancer = start_endpoints(&[|_| Some("1"), |_| Some("1")]);
        // The first health checks are still running.
        sleep(Duration::from_millis(500)).await;
        assert!(is_suspected(&election).await);
        assert!(!is_suspected(&load_balancer).await);
        sleep(2 * CHECK_INTERVAL).await;
        assert!(!is_suspected(&election).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_clone_is_reported_only_if_two_leaders_persist() {
        // A standby, and two nodes that became active at different times.
        assert!(has_cloned_cluster(&[|_| None, |_| Some("1"), |_| Some("2")]).await);
        assert!(!has_cloned_cluster(&[|_| Some("1"), |_| None]).await);
        // A load balancer, and the node behind it.
        assert!(!has_cloned_cluster(&[|_| Some("1"), |_| Some("1"), |_| None]).await);
        // A leader was suspended, and has not noticed its successor yet.
        assert!(!has_cloned_cluster(&[|now| (now < 45).then_some("1"), |_| Some("2")]).await);
        // Elections in which each leader overlaps with the next one.
        assert!(
            !has_cloned_cluster(&[
                |now| (now % 60 < 35).then_some("1"),
                |now| (now % 60 >= 25).then_some("2"),
            ])
            .await
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_clone_is_reported_one_minute_after_it_is_first_seen() {
        let endpoints = start_endpoints(&[|_| Some("1"), |_| Some("2")]);
        let _task = OwnedTask::spawn(watch(Arc::clone(&endpoints)));
        // The first check sees nothing, because the health checks are still running.
        sleep(CHECK_INTERVAL + Duration::from_secs(59)).await;
        assert!(!endpoints.has_cloned_cluster());
        sleep(Duration::from_secs(2)).await;
        assert!(endpoints.has_cloned_cluster());
    }

    #[tokio::test(start_paused = true)]
    async fn a_clone_stays_reported_until_every_endpoint_is_up() {
        for (role, expected) in
            [(Role::Unknown, true), (Role::Sealed, true), (Role::Standby, false)]
        {
            let endpoints = silent_endpoints(&["https://192.0.2.1", "https://192.0.2.2"]);
            record_clone(&endpoints, 0, 1);
            record_node(&endpoints.current()[0], Role::Active, "c");
            record_node(&endpoints.current()[1], role, "c");
            publish(&endpoints, &[]);
            assert_eq!(endpoints.has_cloned_cluster(), expected, "{role}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_suspicion_remains_for_one_minute_while_a_node_does_not_respond() {
        let endpoints = silent_endpoints(&["https://192.0.2.1"]);
        *endpoints.last_leader_conflict.lock() = Some(Instant::now());
        endpoints.current()[0].health.record_check(Err(Fault::Deadline), Duration::ZERO);
        sleep(Duration::from_secs(59)).await;
        assert!(is_suspected(&endpoints).await);
        sleep(Duration::from_secs(1)).await;
        assert!(!is_suspected(&endpoints).await);
    }

    #[tokio::test(start_paused = true)]
    async fn the_active_node_of_an_unrelated_cluster_is_not_suspected() {
        let endpoints = start_endpoints(&[|_| Some("1"), |_| Some("2")]);
        endpoints.wait_for_first_checks().await;
        record_node(&endpoints.current()[1], Role::Active, "unrelated");
        assert!(!is_suspected(&endpoints).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_stepped_down_after_its_health_check_is_not_suspected() {
        let endpoints = start_endpoints(&[|now| (now < 2).then_some("1"), |_| Some("2")]);
        sleep(Duration::from_secs(2)).await;
        assert!(!is_suspected(&endpoints).await);
    }

    #[tokio::test(start_paused = true)]
    async fn frozen_nodes_leave_a_call_half_of_its_time() {
        let frozen = Transport::new(tower::service_fn(|call: Call| async move {
            sleep(call.deadline.remaining()).await;
            Err(Fault::Deadline)
        }));
        let urls = ["https://192.0.2.1", "https://192.0.2.2", "https://192.0.2.3"];
        let endpoints = endpoints_with_transport(&urls, frozen);
        // The third node has not responded to its first health check.
        record_node(&endpoints.current()[0], Role::Active, "c");
        record_node(&endpoints.current()[1], Role::Active, "c");

        let started = Instant::now();
        is_suspected(&endpoints).await;
        assert_eq!(started.elapsed(), Duration::from_millis(1_500));
    }
}
