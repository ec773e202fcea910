//! Checks each endpoint of a Vault cluster on its own. The other checks use failover, which hides a faulty endpoint.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tower::ServiceExt as _;

use super::report::Report;
use crate::clock::Deadline;
use crate::tls::LoadedTls;
use crate::vault::answer::NOT_VAULTS;
use crate::vault::certificates::new_client;
use crate::vault::endpoints::{Endpoint, Endpoints, OTHER_CLUSTER};
use crate::vault::role::Role;
use crate::vault::{Answer, Call, Cluster, Fault, sys_health};

/// The number of requests with the token to each endpoint. Each has its own connection, so that a load balancer
/// spreads them over the nodes behind it.
const PROBES: usize = 6;

/// How long a standby may reject a new token. One that has just restarted lags by up to 2.5 s.
const STANDBY_LAG: Duration = Duration::from_secs(3);

/// The delay before a rejected token is sent again.
const RETRY: Duration = Duration::from_millis(100);

/// The result of a request for `sys/health`.
struct HealthCheck {
    endpoint: Arc<Endpoint>,
    result: Result<(Role, Answer), Fault>,
    latency: Duration,
}

/// Reports the health of each endpoint. Returns those that should accept the cluster's token.
pub(super) async fn check_health(
    report: &mut Report,
    endpoints: &Endpoints,
    timeout: Duration,
) -> Vec<Arc<Endpoint>> {
    let current = endpoints.current();
    let checks = join_all(current.iter().map(|endpoint| request_health(endpoint, timeout))).await;
    let responds = |endpoint: &Endpoint| {
        let mut own = checks.iter().filter(|check| check.endpoint.name == endpoint.name);
        own.any(|check| check.result.as_ref().is_ok_and(|(role, _)| role.problem().is_none()))
    };
    let mut first_cluster_id = None;
    let mut healthy = Vec::new();
    for HealthCheck { endpoint, result, latency } in &checks {
        let name = &endpoint.name;
        let (role, answer) = match result {
            Ok(response) => response,
            Err(fault) => {
                match endpoints
                    .ip_version_mismatch(endpoint, responds)
                    .filter(|_| fault.is_silence())
                {
                    Some(mismatch) => report.warn(format_args!("{name}: {fault}. {mismatch}")),
                    None => report.fail(format_args!("{name}: {fault}")),
                }
                continue;
            }
        };
        if let Some(problem) = role.problem() {
            report.fail(format_args!("{name}: {problem}"));
            continue;
        }
        if *role == Role::Unknown {
            // The daemon uses such an endpoint, so the requests with the token decide.
            let why = answer.fault.as_ref().map_or_else(|| NOT_VAULTS.to_owned(), Fault::to_string);
            report.warn(format_args!(
                "{name}: sys/health: {why}. Without sys/health, the daemon cannot identify the active \
                 node, and may not notice a lost key"
            ));
            healthy.push(Arc::clone(endpoint));
            continue;
        }

        let version = answer.body["version"].as_str().unwrap_or("unknown version");
        let summary = format!("{name}: {role}, {version}, {} ms", latency.as_millis());
        let cluster_id = answer.body["cluster_id"].as_str();
        if cluster_id.is_some_and(|id| *first_cluster_id.get_or_insert(id) != id) {
            report.fail(format_args!("{summary}, but it {OTHER_CLUSTER}"));
        } else {
            report.ok(summary);
            healthy.push(Arc::clone(endpoint));
        }
    }
    healthy
}

async fn request_health(endpoint: &Arc<Endpoint>, timeout: Duration) -> HealthCheck {
    let start = Instant::now();
    let answer = endpoint.transport.clone().oneshot(sys_health::request(timeout)).await;
    let result = answer.and_then(|answer| Ok((sys_health::read(&answer)?.role, answer)));
    HealthCheck { endpoint: Arc::clone(endpoint), result, latency: start.elapsed() }
}

/// Reports the `endpoints` that pass health checks, but do not serve every request with the token.
pub(super) async fn check_requests(
    report: &mut Report,
    cluster: &Cluster,
    endpoints: &[Arc<Endpoint>],
    tls: &LoadedTls,
    timeout: Duration,
) {
    let Some(lookup) = cluster.token_lookup() else { return };
    let probes = endpoints.iter().map(|endpoint| probe(endpoint, tls, &lookup, timeout));
    let results = join_all(probes).await;
    // Then the cause is not one endpoint, but a policy or proxy that forbids the lookup. Calls may still work.
    let is_forbidden_everywhere =
        results.iter().flatten().all(|result| matches!(result, Err(Fault::Forbidden(_))));
    for (endpoint, results) in endpoints.iter().zip(results) {
        let faults: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
        let Some(fault) = faults.last() else { continue };
        let text = format!(
            "{}: {} of {} requests with the token were not served: {fault}",
            endpoint.name,
            faults.len(),
            results.len()
        );
        // The daemon retries these. If that does not help, the checks of the keys fail.
        let is_transient = matches!(fault, Fault::Redirected { .. } | Fault::RateLimited { .. });
        if is_transient || is_forbidden_everywhere || faults.len() < results.len() {
            report.warn(text);
        } else {
            report.fail(text);
        }
    }
}

/// Sends `lookup` up to [`PROBES`] times. Stops after a timeout, and before it would exhaust a rate limit further.
async fn probe(
    endpoint: &Endpoint,
    tls: &LoadedTls,
    lookup: &Call,
    timeout: Duration,
) -> Vec<Result<(), Fault>> {
    let lag = Deadline::after(STANDBY_LAG);
    let mut results = Vec::new();
    while results.len() < PROBES {
        let call = Call { deadline: Deadline::after(timeout), ..lookup.clone() };
        let fault =
            new_client(endpoint, tls).send(call).await.map_or_else(Some, |answer| answer.fault);
        match fault {
            // A refusal by the policy shows that the endpoint accepts the token.
            None | Some(Fault::Refused(_)) => results.push(Ok(())),
            Some(Fault::TokenRejected | Fault::Forbidden(_)) if !lag.remaining().is_zero() => {
                sleep(RETRY).await;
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
