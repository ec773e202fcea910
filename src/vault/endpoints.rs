//! The endpoints of one Vault cluster.
//!
//! An endpoint is one IP address and port. A host name with several IP addresses becomes several
//! endpoints. Host names are looked up regularly; while DNS fails, the last result stays in use.
//! Behind an HTTP proxy, a host name is one endpoint, because the proxy looks it up.

use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use http::Uri;
use hyper_util::client::proxy::matcher::Intercept;
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::Transport;
use super::endpoint_name::EndpointName;
use super::error::{AttemptError, Fault};
use super::forwarding::Forwarding;
use super::health::Health;
use super::role::Role;
use super::sys_health;
use crate::clock::{backoff, jitter};
use crate::config::settings::{ClusterName, ClusterSettings};
use crate::task::OwnedTask;
use crate::telemetry::findings::{Finding, Level};

/// Time between two lookups of a host name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

/// The pause after the first failed lookup. It doubles up to [`LOOKUP_INTERVAL`].
const LOOKUP_RETRY: Duration = Duration::from_millis(250);

/// How long a lookup may take.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The most endpoints of a cluster. Further ones are ignored.
const MAX_ENDPOINTS: usize = 64;

/// The problem of an endpoint whose cluster ID differs from that of the first one. Either one can be the mistake.
pub(crate) const OTHER_CLUSTER: &str = "belongs to another Vault cluster than the first address that \
    works, which gets all calls. Unless the keys are replicated between the two, find out which cluster \
    has your key, and remove the other one from `addr`";

/// The advice when no endpoint works, and some do not respond at all.
const START_A_NODE: &str = ". Check that Vault runs, and that this node can reach it; \
    `vault-kms-proxy check --online` tests each endpoint";

/// Creates the transport to an endpoint from its name, its URL and its IP address. The IP address
/// is `None` if the host was not looked up.
pub type Connect = Box<dyn Fn(&EndpointName, &Uri, Option<IpAddr>) -> Transport + Send + Sync>;

/// One endpoint. Its health checks end when it is dropped.
#[derive(Debug)]
pub struct Endpoint {
    pub name: EndpointName,
    /// The configured URL. By default, the certificate must be valid for its host.
    pub url: Uri,
    /// The IP address, when the host of the URL is a name that was looked up.
    pub ip: Option<IpAddr>,
    /// The HTTP proxy on the way to it.
    pub proxy: Option<Intercept>,
    pub health: Arc<Health>,
    pub transport: Transport,
    _checks: OwnedTask,
}

pub struct Endpoints {
    pub cluster: ClusterName,
    connect: Connect,
    pub(super) forwarding: Forwarding,
    /// Notified when an endpoint may be usable again, and when a new one was found.
    pub(super) improved: Arc<Notify>,
    addresses: Mutex<Vec<Address>>,
    current: ArcSwap<Vec<Arc<Endpoint>>>,
    /// A copy of the Vault in `addr`.
    pub(crate) copy: ArcSwapOption<Copy>,
    /// What is wrong with certificates, or will be soon.
    pub(super) certificates: ArcSwap<Vec<Finding>>,
}

/// The active nodes of two Vaults, in the order of `addr`.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "{first} and {second} are the active nodes of two Vaults, and one is a copy of the other. Only the \
     first one encrypts. Do not rotate the key now. Make sure that `addr` lists the Vault that you want \
     to keep first. Then run `vault-kms-proxy reencrypt`, and remove the other Vault from `addr` or DNS"
)]
pub(crate) struct Copy {
    pub(super) first: EndpointName,
    pub(super) second: EndpointName,
}

struct Address {
    url: Uri,
    proxy: Option<Intercept>,
    /// Its IP addresses. Empty until a lookup succeeds. Only `None` if no lookup is needed.
    ips: Vec<Option<IpAddr>>,
    /// Why the last lookup failed.
    error: Option<String>,
}

// === impl Endpoints ===

impl Endpoints {
    /// The endpoints of `settings`, and the tasks that look up their host names.
    pub fn start(settings: &ClusterSettings, connect: Connect) -> (Arc<Self>, Vec<OwnedTask>) {
        let address = |url: &Uri| {
            let proxy = settings.proxy(url).cloned();
            let needs_lookup = proxy.is_none() && has_name(url);
            let ips = if needs_lookup { Vec::new() } else { vec![None] };
            Address { url: url.clone(), proxy, ips, error: None }
        };
        let addresses: Vec<_> = settings.addresses.iter().map(address).collect();
        let names = (0..addresses.len()).filter(|index| addresses[*index].ips.is_empty());
        let names: Vec<_> = names.collect();
        let endpoints = Arc::new(Self {
            cluster: settings.name.clone(),
            connect,
            forwarding: Forwarding::default(),
            improved: Arc::default(),
            addresses: Mutex::new(addresses),
            current: ArcSwap::default(),
            copy: ArcSwapOption::empty(),
            certificates: ArcSwap::default(),
        });
        endpoints.update(&endpoints.addresses.lock());
        let lookups = names.into_iter().map(|index| {
            let endpoints = Arc::clone(&endpoints);
            OwnedTask::spawn_again("DNS lookup", move || Arc::clone(&endpoints).follow(index))
        });
        let lookups = lookups.collect();
        (endpoints, lookups)
    }

    /// The current endpoints, in the configured order.
    pub fn current(&self) -> Arc<Vec<Arc<Endpoint>>> {
        self.current.load_full()
    }

    /// Identifies the Vault cluster that gets the calls: that of the first address that works. After
    /// a disaster, this can be another cluster, to which Vault Enterprise has replicated the keys.
    pub fn cluster_id(&self) -> Option<String> {
        let current = self.current();
        let mut working = current.iter().filter(|endpoint| !endpoint.health.state().is_down());
        working.find_map(|endpoint| endpoint.health.state().cluster_id)
    }

    /// Whether `addr` contains a copy of the Vault.
    pub fn has_copy(&self) -> bool {
        self.copy.load().is_some()
    }

    /// While there is a copy of the Vault, only this endpoint may encrypt: the first active node, or the
    /// one that was active when the copy was found. A short failure must not lead to the copy.
    pub(super) fn writer(&self) -> Option<Arc<Endpoint>> {
        let copy = self.copy.load_full()?;
        let is_writer = |it: &&Arc<Endpoint>| {
            let is_known = it.health.state().role == Role::Active || it.name == copy.first;
            is_known && !it.health.state().is_down()
        };
        self.current().iter().find(is_writer).cloned()
    }

    /// Completes when every host name was looked up, successfully or not.
    pub async fn looked_up(&self) {
        let is_done = |address: &Address| !address.ips.is_empty() || address.error.is_some();
        while !self.addresses.lock().iter().all(is_done) {
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// The last error of each endpoint, or `otherwise` if it has none. Also an error for each host
    /// name without an address. A call that fails reports these errors for the endpoints that it
    /// did not ask.
    pub fn errors(&self, otherwise: &Fault) -> Vec<AttemptError> {
        let current = self.current();
        let errors = current.iter().map(|endpoint| AttemptError {
            endpoint: endpoint.name.clone(),
            fault: match endpoint.health.state().recent_error() {
                Some(error) => Fault::NotAsked(Some(error.to_string())),
                None => otherwise.clone(),
            },
        });
        errors.chain(self.unresolved()).collect()
    }

    /// Like [`Self::errors`], for a request that another task sends. An endpoint without an error is reported
    /// as a timeout only if it owes a response.
    pub(super) fn errors_while_waiting(&self) -> Vec<AttemptError> {
        let current = self.current();
        let is_awaited = |name: &EndpointName| {
            let mut endpoints = current.iter();
            endpoints.any(|endpoint| endpoint.name == *name && endpoint.health.state().is_awaited())
        };
        let mut errors = self.errors(&Fault::Deadline);
        errors.retain(|error| error.fault != Fault::Deadline || is_awaited(&error.endpoint));
        errors
    }

    /// Whether `endpoint`, which has redirected a request to `target`, may be a load balancer. If `target` is
    /// another configured address, the nodes are addressed directly, and failover finds the active one.
    pub(super) fn may_be_balancer(&self, endpoint: &Endpoint, target: &str) -> bool {
        let Ok(target) = target.parse() else { return true };
        let target = EndpointName::of(&target);
        let is_target = |other: &Arc<Endpoint>| {
            other.url != endpoint.url && EndpointName::of(&other.url) == target
        };
        !self.current().iter().any(is_target)
    }

    /// Explains the silence of `endpoint` if its host name responds only over the other IP version. Vault then
    /// probably listens on only one version, although DNS has records for both.
    pub(crate) fn ip_version_mismatch(
        &self,
        endpoint: &Endpoint,
        responds: impl Fn(&Endpoint) -> bool,
    ) -> Option<String> {
        let is_ipv6 = endpoint.ip?.is_ipv6();
        let current = self.current();
        let responds_over = |ipv6: bool| {
            let same_name = current.iter().filter(|other| other.url == endpoint.url);
            same_name
                .filter(|other| other.ip.is_some_and(|ip| ip.is_ipv6() == ipv6))
                .any(|other| responds(other))
        };
        let (silent, working, record) =
            if is_ipv6 { ("IPv6", "IPv4", "AAAA") } else { ("IPv4", "IPv6", "A") };
        (responds_over(!is_ipv6) && !responds_over(is_ipv6)).then(|| {
            format!(
                "The same host name responds over {working}, so calls work, but not over {silent}. Make \
                 Vault reachable over {silent}, or remove the {record} record"
            )
        })
    }

    /// Errors for the host names without an address.
    pub fn unresolved(&self) -> Vec<AttemptError> {
        let error = |address: &Address| {
            let host = address.url.host().unwrap_or_default();
            let error = address.error.as_deref().unwrap_or("no answer yet");
            let fault = Fault::Unreachable(format!("cannot resolve {host}: {error}"));
            AttemptError { endpoint: EndpointName::of(&address.url), fault }
        };
        self.addresses.lock().iter().filter(|address| address.ips.is_empty()).map(error).collect()
    }

    /// The problems of each endpoint and host name. If no endpoint works, the first finding is an error of
    /// `subject`, the cluster, which summarizes the others.
    pub(super) fn findings(&self, subject: &str) -> Vec<Finding> {
        let current = self.current();
        let mut findings: Vec<_> =
            current.iter().filter_map(|endpoint| self.endpoint_finding(endpoint)).collect();
        let failing = findings.iter().filter(|finding| finding.level == Level::Warning);
        let mut is_down = failing.count() == current.len();
        for Address { url, ips, error, .. } in self.addresses.lock().iter() {
            if let Some(error) = error {
                let host = format!("host {}", url.host().unwrap_or_default());
                let text = format!(
                    "cannot be resolved: {error}. Correct DNS or `addr`; known IPs stay in use"
                );
                findings.push(Finding::new(host, Level::Warning, text));
            } else {
                is_down &= !ips.is_empty(); // if empty, the first lookup still runs
            }
        }

        let summary = is_down.then(|| Finding::new(subject, Level::Error, self.outage_summary()));
        let parts = findings.into_iter().map(|finding| finding.part_of(subject));
        let copy = self.copy.load_full().map(|copy| {
            let subject = format!("copy of the Vault in cluster {}", self.cluster);
            Finding::new(subject, Level::Error, copy.to_string())
        });
        summary.into_iter().chain(parts).chain(copy).collect()
    }

    fn endpoint_finding(&self, endpoint: &Endpoint) -> Option<Finding> {
        let state = endpoint.health.state();
        let (level, text) = if let Some((outage, error)) = state.outage() {
            let failure = describe_failure(outage, error);
            let responds = |other: &Endpoint| {
                let other = other.health.state();
                other.is_checked && other.passes_checks() && other.outage().is_none()
            };
            match self.ip_version_mismatch(endpoint, responds) {
                // Other errors contain their own advice.
                _ if !error.is_silence() => (Level::Warning, failure),
                Some(mismatch) => (Level::Notice, format!("{failure}. {mismatch}")),
                None => {
                    let place = if endpoint.ip.is_some() { "DNS" } else { "`addr`" };
                    let advice = "If the node is gone for good, remove its address from";
                    (Level::Warning, format!("{failure}. {advice} {place}"))
                }
            }
        } else if state.cluster_id.is_some() && state.cluster_id != self.cluster_id() {
            (Level::Warning, OTHER_CLUSTER.to_owned())
        } else {
            let redirect = state.redirects.persistent()?;
            let text = format!("serves only some requests, so calls need retries. It {redirect}");
            (Level::Notice, text)
        };
        Some(Finding::new(format!("endpoint {}", endpoint.name), level, text))
    }

    /// Says why no endpoint works.
    fn outage_summary(&self) -> String {
        let mut causes = Vec::new();
        let mut is_any_silent = false;
        for endpoint in self.current().iter() {
            if let Some((outage, error)) = endpoint.health.state().outage() {
                is_any_silent |= error.is_silence();
                causes.push(format!(
                    "endpoint {}: {}",
                    endpoint.name,
                    describe_failure(outage, error)
                ));
            }
        }
        for Address { url, error, .. } in self.addresses.lock().iter() {
            let host = url.host().unwrap_or_default();
            causes.extend(
                error.iter().map(|error| format!("host {host}: cannot be resolved: {error}")),
            );
        }
        let advice = if is_any_silent { START_A_NODE } else { "" };
        format!("no endpoint can serve requests: {}{advice}", causes.join("; "))
    }

    /// Updates the endpoints. Those that stay keep their health and connections.
    fn update(&self, addresses: &[Address]) {
        let known = self.current();
        let all =
            addresses.iter().flat_map(|address| address.ips.iter().map(move |ip| (address, *ip)));
        let endpoints = all.take(MAX_ENDPOINTS).map(|(address, ip)| {
            let same = known.iter().find(|other| other.url == address.url && other.ip == ip);
            same.map_or_else(|| self.endpoint(address, ip), Arc::clone)
        });
        self.current.store(Arc::new(endpoints.collect()));
        self.improved.notify_waiters();
    }

    fn endpoint(&self, address: &Address, ip: Option<IpAddr>) -> Arc<Endpoint> {
        let Address { url, proxy, .. } = address;
        let mut name = EndpointName::of(url);
        if let Some(ip) = ip {
            name = name.at(ip);
        }
        if let Some(proxy) = proxy {
            name = name.at(format_args!("through {}", EndpointName::of(proxy.uri())));
            tracing::info!(endpoint = %name, "Vault is reached through an HTTP proxy.");
        }
        let transport = (self.connect)(&name, url, ip);
        let health = Health::new(&self.cluster, name.clone(), Arc::clone(&self.improved));
        let checked = (Arc::clone(&health), transport.clone());
        let _checks = OwnedTask::spawn_again("health check", move || {
            let (health, transport) = checked.clone();
            sys_health::run(health, transport)
        });
        let (url, proxy) = (url.clone(), proxy.clone());
        Arc::new(Endpoint { name, url, ip, proxy, health, transport, _checks })
    }

    /// Regularly looks up the host name of the address with this `index`.
    async fn follow(self: Arc<Self>, index: usize) {
        let host = self.addresses.lock()[index].url.host().unwrap_or_default().to_owned();
        let mut failures = 0;
        loop {
            match look_up(&host).await {
                Ok(ips) => {
                    failures = 0;
                    let mut addresses = self.addresses.lock();
                    addresses[index].error = None;
                    if addresses[index].ips != ips {
                        let texts: Vec<_> = ips.iter().flatten().map(ToString::to_string).collect();
                        let texts = texts.join(", ");
                        tracing::info!(
                            host,
                            addresses = texts,
                            "The addresses of a Vault host changed."
                        );
                        addresses[index].ips = ips;
                        self.update(&addresses);
                    }
                }
                Err(mut error) => {
                    failures += 1;
                    if host.ends_with(".svc") || host.contains(".svc.") {
                        error += "; only pods can resolve the name of a Service, so write an address \
                                  outside the cluster";
                    }
                    self.addresses.lock()[index].error = Some(error);
                }
            }
            let pause = match failures {
                0 => LOOKUP_INTERVAL,
                _ => backoff(LOOKUP_RETRY, failures, LOOKUP_INTERVAL),
            };
            sleep(jitter::around(pause)).await;
        }
    }
}

fn describe_failure(duration: Duration, error: &Fault) -> String {
    format!("has failed for {} s: {error}", duration.as_secs())
}

/// Looks up a host name through the system, which respects `/etc/hosts` and a local cache.
async fn look_up(host: &str) -> Result<Vec<Option<IpAddr>>, String> {
    let found = timeout(LOOKUP_TIMEOUT, lookup_host((host, 0))).await;
    let found = found.map_err(|_| format!("no answer within {} s", LOOKUP_TIMEOUT.as_secs()))?;
    let found = found.map_err(|error| {
        // The error text of `getaddrinfo` follows the prefix of the standard library.
        let text = error.to_string();
        text.rsplit("address information: ").next().unwrap_or_default().to_owned()
    })?;
    let mut ips: Vec<_> = found.map(|address| address.ip()).collect();
    ips.sort(); // DNS servers change the order with each answer
    ips.dedup();
    if ips.is_empty() {
        return Err("it has no address".to_owned());
    }
    Ok(reachable(ips).into_iter().map(Some).collect())
}

/// The addresses to which this machine has a route, or all if it has none. Many machines have no
/// IPv6, and a DNS name often has both kinds of addresses.
fn reachable(ips: Vec<IpAddr>) -> Vec<IpAddr> {
    let has_route = |ip: &&IpAddr| {
        let any = if ip.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
        UdpSocket::bind(any).and_then(|socket| socket.connect((**ip, 1))).is_ok() // sends nothing
    };
    let reachable: Vec<_> = ips.iter().filter(has_route).copied().collect();
    if reachable.is_empty() { ips } else { reachable }
}

/// Whether the host of `url` is a name that must be looked up. `localhost` does not count, because
/// it always means this machine.
fn has_name(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default();
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    bare.parse::<IpAddr>().is_err() && !host.eq_ignore_ascii_case("localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_without_a_route_are_left_out() {
        // Without special permission, a socket cannot use the broadcast address.
        let [good, bad] = ["127.0.0.1", "255.255.255.255"].map(|ip| ip.parse::<IpAddr>().unwrap());
        assert_eq!(reachable(vec![good, bad]), [good]);
        assert_eq!(reachable(vec![bad]), [bad]);
    }
}
