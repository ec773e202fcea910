//! Periodically resolves the host names in the `addr` setting, which lists the URLs of a Vault
//! cluster.

use std::net::{IpAddr, UdpSocket};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use tokio::net::lookup_host;
use tokio::time::{Instant, sleep, timeout};

use super::Endpoints;
use crate::clock::{backoff, jitter};
use crate::vault::pace::BACKGROUND_BUDGET;

/// The interval between lookups of a host name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

/// The delay after the first failed lookup. It doubles up to [`LOOKUP_INTERVAL`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);

/// A lookup is reported as failing once it has taken this much longer than the previous one. It
/// continues nevertheless, and its result is used.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the host of `url` must be resolved. `localhost` does not count, because it always refers
/// to this machine.
pub(super) fn has_dns_name(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default();
    let without_brackets = host.trim_start_matches('[').trim_end_matches(']');
    without_brackets.parse::<IpAddr>().is_err() && !host.eq_ignore_ascii_case("localhost")
}

/// Periodically resolves the host of the configured URL at `index`, and keeps one endpoint per IP
/// address. Runs until the task is dropped.
pub(super) async fn watch<F>(endpoints: Arc<Endpoints>, index: usize, resolve: impl Fn(String) -> F)
where
    F: Future<Output = Result<Vec<IpAddr>, String>>,
{
    let host = host(&endpoints, index);
    let mut failures = 0;
    loop {
        let delay = match wait_for_lookup(&endpoints, index, resolve(host.clone())).await {
            Ok(ips) => {
                failures = 0;
                store_ips(&endpoints, index, &ips);
                LOOKUP_INTERVAL
            }
            Err(error) => {
                failures += 1;
                endpoints.addresses.lock()[index].dns_error =
                    Some(add_service_name_hint(error, &host));
                backoff(INITIAL_BACKOFF, failures, LOOKUP_INTERVAL)
            }
        };
        sleep(jitter::around(delay)).await;
    }
}

/// Waits for the `lookup` of the configured URL at `index`, and records how long it has taken.
async fn wait_for_lookup(
    endpoints: &Endpoints,
    index: usize,
    lookup: impl Future<Output = Result<Vec<IpAddr>, String>>,
) -> Result<Vec<IpAddr>, String> {
    let no_response = |waited: Duration| format!("no response within {} s", waited.as_secs());
    let started_at = Instant::now();
    let late_after = LOOKUP_TIMEOUT + endpoints.addresses.lock()[index].lookup_time.latest();
    let late_after = late_after.max(endpoints.pace.min_timeout);
    let budget = endpoints.pace.extend(BACKGROUND_BUDGET);

    let mut lookup = pin!(timeout(budget, lookup));
    let result = match timeout(late_after, &mut lookup).await {
        Ok(result) => result,
        Err(_) => {
            let error = add_service_name_hint(no_response(late_after), &host(endpoints, index));
            endpoints.addresses.lock()[index].dns_error.get_or_insert(error);
            lookup.await
        }
    };
    let ips = result.map_err(|_| no_response(budget))??;
    endpoints.addresses.lock()[index].lookup_time.record(started_at);
    Ok(ips)
}

fn host(endpoints: &Endpoints, index: usize) -> String {
    endpoints.addresses.lock()[index].host().to_owned()
}

/// Stores the IP addresses from a successful lookup, and rebuilds the endpoints if the list has
/// changed.
pub(super) fn store_ips(endpoints: &Endpoints, index: usize, ips: &[IpAddr]) {
    let mut addresses = endpoints.addresses.lock();
    let address = &mut addresses[index];
    address.dns_error = None;

    let resolved: Vec<_> = ips.iter().copied().map(Some).collect();
    if address.ips == resolved {
        return;
    }
    tracing::info!(
        host = address.host(),
        addresses = ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
        "The addresses of a Vault host changed."
    );
    address.ips = resolved;
    endpoints.rebuild(&addresses);
}

/// Adds advice to `error` if `host` is the name of a Kubernetes Service. Only Pods can resolve such
/// names.
fn add_service_name_hint(mut error: String, host: &str) -> String {
    if host.ends_with(".svc") || host.contains(".svc.") {
        error += "; only Pods can resolve the name of a Service, so use an address that is \
                  reachable from outside the Kubernetes cluster";
    }
    error
}

/// Resolves `host` with the system resolver, which respects `/etc/hosts` and any local cache.
/// Returns at least one IP address, or a message for the operator.
pub(super) async fn resolve(host: String) -> Result<Vec<IpAddr>, String> {
    let socket_addresses = lookup_host((host, 0)).await.map_err(|error| {
        // Keep only the message of `getaddrinfo`, without the standard library's prefix.
        error.to_string().rsplit("address information: ").next().unwrap_or_default().to_owned()
    })?;

    let mut ips: Vec<_> = socket_addresses.map(|address| address.ip()).collect();
    ips.sort(); // DNS servers rotate the order of their records
    ips.dedup();
    if ips.is_empty() {
        return Err("the name has no IP address".to_owned());
    }
    Ok(filter_routable(ips))
}

/// Returns the IP addresses to which this machine has a route. If none is routable, returns all of
/// them. Many machines lack IPv6 connectivity, while DNS names often have both A and AAAA records.
fn filter_routable(ips: Vec<IpAddr>) -> Vec<IpAddr> {
    // Connecting a UDP socket performs a route lookup without sending a packet.
    let has_route = |ip: &IpAddr| {
        let unspecified = if ip.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
        UdpSocket::bind(unspecified).and_then(|socket| socket.connect((*ip, 1))).is_ok()
    };
    let routable: Vec<_> = ips.iter().copied().filter(has_route).collect();
    if routable.is_empty() { ips } else { routable }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn ip_addresses_without_a_route_are_omitted() {
        let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
        // Without SO_BROADCAST, a socket cannot connect to the broadcast address.
        let broadcast = IpAddr::from(Ipv4Addr::BROADCAST);
        assert_eq!(filter_routable(vec![loopback, broadcast]), [loopback]);
        assert_eq!(filter_routable(vec![broadcast]), [broadcast]);
    }

    #[tokio::test]
    async fn a_lookup_returns_the_ip_address() {
        assert_eq!(resolve("127.0.0.1".to_owned()).await, Ok(vec![Ipv4Addr::LOCALHOST.into()]));
    }
}
