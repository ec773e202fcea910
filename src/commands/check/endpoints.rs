//! Checks each [`Endpoint`] of a Vault cluster individually. The token and KEK checks in
//! `online.rs` fail over between endpoints, so they would not notice a faulty one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tower::ServiceExt as _;

use super::report::Report;
use crate::clock::Deadline;
use crate::health::component::Component;
use crate::health::diagnosis::{Diagnosis, ProblemKind};
use crate::text::one_line;
use crate::tls::LoadedTls;
use crate::vault::certificates::new_client;
use crate::vault::endpoints::{Endpoint, Endpoints};
use crate::vault::role::{HealthReport, Role};
use crate::vault::{Call, Cluster, EndpointName, Explanation, Fault, Response, health_check};

/// The number of authenticated requests to send to each endpoint. Each request uses a new
/// connection, so that a load balancer spreads them across its backends.
const PROBE_COUNT: usize = 6;

/// How long to keep retrying while an endpoint rejects a newly issued token. A standby that has
/// just restarted can lag behind the active node by up to 2.5 s.
const STANDBY_LAG: Duration = Duration::from_secs(3);

/// The delay before retrying a request whose token was rejected.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Lets a connection time out before its request does, because that error names the step.
const CONNECTION_MARGIN: Duration = Duration::from_millis(100);

/// The working endpoints that report the same Vault cluster ID.
struct ClusterMembers<'a> {
    cluster_id: &'a str,
    /// The name and the role of each endpoint.
    members: Vec<String>,
}

/// The result of a `sys/health` request.
struct HealthCheck {
    endpoint: Arc<Endpoint>,
    result: Result<(HealthReport, Response), Fault>,
    latency: Duration,
}

impl HealthCheck {
    /// Returns `None` if the endpoint may be able to serve requests.
    fn problem(&self) -> Option<ProblemKind> {
        match &self.result {
            Ok((HealthReport { role, .. }, _)) => role.problem().map(|_| role.problem_kind()),
            Err(fault) => Some(fault.kind()),
        }
    }
}

fn endpoint_down(name: &EndpointName) -> Diagnosis {
    ProblemKind::EndpointDown.of(Component::Endpoint(name.to_string()))
}

/// Reports the health of each endpoint, and returns the endpoints that may be able to serve
/// requests. If there are none, that counts as one failure.
pub(super) async fn check_health(
    report: &mut Report,
    endpoints: &Endpoints,
    timeout: Duration,
) -> Vec<Arc<Endpoint>> {
    let current = endpoints.current();
    let checks = join_all(current.iter().map(|endpoint| request_health(endpoint, timeout))).await;
    let is_responsive = |endpoint: &Endpoint| {
        checks.iter().any(|check| check.endpoint.name == endpoint.name && check.problem().is_none())
    };

    let unresolved = endpoints.unresolved_host_errors();
    let unresolved_problems = unresolved.iter().map(|error| Some(error.fault.kind()));
    let all_problems: Option<Vec<_>> =
        checks.iter().map(HealthCheck::problem).chain(unresolved_problems).collect();
    let outage =
        all_problems.map(|kinds| ProblemKind::of_outage(kinds).of_vault(&endpoints.cluster));
    let diagnosis = |name: &EndpointName| outage.clone().unwrap_or_else(|| endpoint_down(name));
    for error in &unresolved {
        report.fail_once(diagnosis(&error.endpoint), error);
    }

    let clusters = group_by_cluster(&checks);
    let mut healthy = Vec::new();
    for HealthCheck { endpoint, result, latency } in &checks {
        let name = &endpoint.name;
        let (HealthReport { role, cluster_id, .. }, response) = match result {
            Ok(health) => health,
            Err(fault) => {
                match endpoints
                    .ip_version_mismatch(endpoint, is_responsive)
                    .filter(|_| fault.is_no_response())
                {
                    Some(mismatch) => report.warn(format_args!("{name}: {fault}. {mismatch}")),
                    None => report.fail_once(diagnosis(name), format_args!("{name}: {fault}")),
                }
                continue;
            }
        };
        if let Some(problem) = role.problem() {
            report.fail_once(diagnosis(name), format_args!("{name}: {problem}"));
            continue;
        }
        if *role == Role::Unknown {
            // The daemon still uses this endpoint, so only warn here.
            // `check_authenticated_requests` tests whether the endpoint works.
            let reason = response
                .fault
                .as_ref()
                .map_or_else(|| Explanation::NotFromVault.to_string(), Fault::to_string);
            report.warn(format_args!(
                "sys/health at {name}: {reason}. Without sys/health, the daemon cannot \
                 identify the active node, and may not notice a lost key"
            ));
            healthy.push(Arc::clone(endpoint));
            continue;
        }

        if clusters.len() < 2 || cluster_id.is_none() {
            let version = response.body["version"].as_str().unwrap_or("unknown version");
            report.ok(format_args!("{name}: {role}, {version}, {} ms", latency.as_millis()));
        }
        healthy.push(Arc::clone(endpoint));
    }
    if clusters.len() > 1 {
        report_several_clusters(report, endpoints, &clusters);
    }
    healthy
}

/// Returns those of the `healthy` endpoints that are expected to accept the daemon's token, because
/// they are not known to belong to another Vault cluster than the one that receives the calls.
pub(super) fn in_selected_cluster(
    report: &mut Report,
    endpoints: &Endpoints,
    healthy: Vec<Arc<Endpoint>>,
) -> Vec<Arc<Endpoint>> {
    let selected = endpoints.cluster_id();
    let (used, unused): (Vec<_>, Vec<_>) = healthy.into_iter().partition(|endpoint| {
        let cluster_id = endpoint.health.state().cluster_id;
        cluster_id.zip(selected.as_ref()).is_none_or(|(id, selected)| id == *selected)
    });
    let component = |endpoint: &Arc<Endpoint>| Component::Endpoint(endpoint.name.to_string());
    report.unused_endpoints.extend(unused.iter().map(component));
    used
}

/// Returns the Vault clusters of the working endpoints, in the order of `addr`.
fn group_by_cluster(checks: &[HealthCheck]) -> Vec<ClusterMembers<'_>> {
    let mut clusters = Vec::<ClusterMembers<'_>>::new();
    for check in checks.iter().filter(|check| check.problem().is_none()) {
        let Ok((HealthReport { role, cluster_id: Some(cluster_id), .. }, _)) = &check.result else {
            continue;
        };
        let member = format!("{} ({role})", check.endpoint.name);
        match clusters.iter_mut().find(|cluster| cluster.cluster_id == cluster_id) {
            Some(cluster) => cluster.members.push(member),
            None => clusters.push(ClusterMembers { cluster_id, members: vec![member] }),
        }
    }
    clusters
}

/// Lists the endpoints by cluster. No endpoint passes or fails, because any of the clusters may be a
/// node that was initialized instead of joined.
fn report_several_clusters(
    report: &mut Report,
    endpoints: &Endpoints,
    clusters: &[ClusterMembers<'_>],
) {
    // A failure of `Component::Vault` would turn a failed login into a note.
    let addresses = Component::Addresses(endpoints.cluster.to_string());
    report.fail(
        ProblemKind::SeveralClusters.of(addresses),
        format_args!(
            "the addresses belong to {} Vault clusters. The keys are tested in only one of them",
            clusters.len()
        ),
    );
    for ClusterMembers { cluster_id, members } in clusters {
        report.note(format_args!("cluster {}: {}", one_line(cluster_id), members.join(", ")));
    }
}

/// Sends `sys/health` to `endpoint`, to find its Vault node's role, such as active or standby.
async fn request_health(endpoint: &Arc<Endpoint>, timeout: Duration) -> HealthCheck {
    let start = Instant::now();
    let request = health_check::request(2 * timeout + CONNECTION_MARGIN);
    // The connection and the response each have `timeout`.
    let response_timeout = async {
        sleep(timeout + CONNECTION_MARGIN).await;
        sleep(endpoint.pace.connection_time()).await;
    };
    let sent = tokio::select! {
        sent = endpoint.transport.clone().oneshot(request) => sent,
        () = response_timeout => Err(Fault::Deadline),
    };
    let result = sent.and_then(|response| Ok((health_check::parse(&response)?, response)));
    HealthCheck { endpoint: Arc::clone(endpoint), result, latency: start.elapsed() }
}

/// Reports any of `endpoints` that pass health checks but fail authenticated requests.
pub(super) async fn check_authenticated_requests(
    report: &mut Report,
    cluster: &Cluster,
    endpoints: &[Arc<Endpoint>],
    tls: &LoadedTls,
    timeout: Duration,
) {
    let Some(lookup) = cluster.token_lookup() else { return };
    let probes = endpoints.iter().map(|endpoint| probe(endpoint, tls, &lookup, timeout));
    let results = join_all(probes).await;

    // These rejections have no known Vault error message. If every endpoint returns one, the cause
    // is a policy or a proxy in front of Vault, not a faulty endpoint. Transit requests may still
    // work, so only warn.
    let is_rejected_everywhere = results
        .iter()
        .flatten()
        .all(|result| matches!(result, Err(Fault::Forbidden(_) | Fault::Unrecognized(_))));
    let all_problems: Option<Vec<_>> =
        results.iter().flatten().map(|result| result.as_ref().err().map(Fault::kind)).collect();
    let outage = all_problems.map(|kinds| ProblemKind::of_outage(kinds).of_vault(cluster.name()));
    for (endpoint, results) in endpoints.iter().zip(results) {
        let faults: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
        let Some(fault) = faults.last() else { continue };
        let text = format!(
            "{}: {} of {} authenticated requests failed. Last error: {fault}",
            endpoint.name,
            faults.len(),
            results.len()
        );
        // The daemon retries these faults. A warning is enough, because the KEK checks fail if
        // retrying does not help.
        let is_transient = matches!(fault, Fault::Redirected { .. } | Fault::RateLimited { .. });
        if is_transient || is_rejected_everywhere || faults.len() < results.len() {
            report.warn(text);
        } else {
            report.fail_once(outage.clone().unwrap_or_else(|| endpoint_down(&endpoint.name)), text);
        }
    }
}

/// Sends the token `lookup` (`lookup-self`) to `endpoint` repeatedly, until there are
/// [`PROBE_COUNT`] results. Stops early after a timeout or a rate limit error.
async fn probe(
    endpoint: &Endpoint,
    tls: &LoadedTls,
    lookup: &Call,
    timeout: Duration,
) -> Vec<Result<(), Fault>> {
    let lag_deadline = Deadline::after(STANDBY_LAG);
    let mut results = Vec::new();
    while results.len() < PROBE_COUNT {
        let call = Call {
            deadline: Deadline::after(timeout + endpoint.pace.connection_time()),
            ..lookup.clone()
        };
        let fault =
            new_client(endpoint, tls).send(call).await.map_or_else(Some, |response| response.fault);
        match fault {
            // A rejection such as a policy denial still proves that the endpoint accepts the token.
            None | Some(Fault::Refused(_)) => results.push(Ok(())),
            Some(Fault::TokenRejected | Fault::Forbidden(_))
                if !lag_deadline.remaining().is_zero() =>
            {
                sleep(RETRY_DELAY).await;
            }
            Some(fault @ (Fault::Deadline | Fault::RateLimited { .. })) => {
                results.push(Err(fault));
                break;
            }
            Some(fault) => results.push(Err(fault)),
        }
    }
    results
}
