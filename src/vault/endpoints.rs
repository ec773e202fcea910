//! The set of endpoints of one Vault cluster, kept up to date from DNS.
//!
//! An endpoint is one IP address and port, so a host name with several IP addresses yields several
//! endpoints. Host names are resolved periodically. While DNS fails, the last result stays in use.
//! Behind an HTTP proxy, a host name is a single endpoint, because the proxy resolves the name.

mod dns;
mod findings;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use futures_util::future::join_all;
use http::Uri;
use hyper_util::client::proxy::matcher::Intercept;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::DropGuard;

use super::certificate_report::CertificateReport;
use super::endpoint_name::EndpointName;
use super::error::{AttemptError, Fault};
use super::forwarding::Forwarding;
use super::health::{Health, State};
use super::health_check;
use super::marks::Marks;
use super::pace::{ClusterPace, Pace, StepTime};
use super::request::Call;
use super::role::Role;
use super::selection::{self, CloneStatus, ClonedCluster, Route, Selectable, Selection};
use super::topology::Topology;
use super::transport::Transport;
use crate::clock::poll_delay;
use crate::config::settings::{ClusterName, ClusterSettings, MAX_ADDRESSES};
use crate::task::OwnedTask;

/// The maximum number of endpoints per cluster. If DNS returns more, the addresses get equal shares.
const MAX_ENDPOINTS: usize = MAX_ADDRESSES;

/// The longest interval at which the waits for the first DNS lookups and health checks look for
/// progress.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long after its start a client waits to learn which clusters its addresses lead to. This is
/// a little more than the timeout of a health check, and less than the time that a call has.
const DISCOVERY_PERIOD: Duration = Duration::from_millis(2_250);

/// Creates the transport for an endpoint from its name, its URL, its IP address and its pace. The
/// IP address is `None` if the daemon does not resolve the host itself.
pub type MakeTransport =
    Box<dyn Fn(&EndpointName, &Uri, Option<IpAddr>, &Arc<Pace>) -> Transport + Send + Sync>;

/// One Vault node or load balancer. Dropping it stops its health checks.
#[derive(Debug)]
pub struct Endpoint {
    pub name: EndpointName,
    /// The configured URL. By default, the server certificate must be valid for its host.
    pub url: Uri,
    /// The resolved IP address, if the host of the URL is a DNS name.
    pub ip: Option<IpAddr>,
    /// The HTTP proxy through which the endpoint is reached.
    pub proxy: Option<Intercept>,
    pub health: Arc<Health>,
    /// The bottom of the middleware stack. Health checks and token probes (periodic token lookups)
    /// use it directly, bypassing the circuit breaker.
    pub transport: Transport,
    pub(crate) pace: Arc<Pace>,
    _health_checks: OwnedTask,
    _late_work: DropGuard,
}

/// The endpoints of a cluster, and the state that they share.
pub struct Endpoints {
    pub cluster: ClusterName,
    make_transport: MakeTransport,
    pub(crate) pace: Arc<ClusterPace>,
    pub(super) forwarding: Forwarding,
    /// Notified when an endpoint is added, changes its role (such as from standby to active), or
    /// may have become usable again.
    pub(super) availability_changed: Arc<Notify>,
    addresses: Mutex<Vec<Address>>,
    current: ArcSwap<Vec<Arc<Endpoint>>>,
    started_at: Instant,
    marks: ArcSwap<Marks>,
    /// Set while the endpoints include a clone of the Vault cluster. See
    /// [`Self::has_cloned_cluster`].
    pub(crate) cloned_cluster: ArcSwapOption<ClonedCluster>,
    /// When two nodes last claimed to be the active node at the same time.
    pub(super) last_leader_conflict: Mutex<Option<Instant>>,
    /// When the cluster's certificates expire, and any problems with them.
    pub(crate) certificates: ArcSwap<CertificateReport>,
}

/// One URL from the `addr` setting, and the IP addresses that its host resolves to.
struct Address {
    url: Uri,
    proxy: Option<Intercept>,
    /// One entry per endpoint. It is empty until the first DNS lookup succeeds, and `[None]` if the
    /// URL needs no lookup.
    ips: Vec<Option<IpAddr>>,
    /// Why the last DNS lookup failed.
    dns_error: Option<String>,
    lookup_time: StepTime,
}

// === impl Endpoint ===

impl Endpoint {
    /// Performs a health check now, and records it. Returns whether the node can serve requests.
    pub(super) async fn check_health(&self) -> bool {
        health_check::check(&self.health, self.transport.clone(), &self.pace).await
    }
}

impl Selectable for Endpoint {
    fn name(&self) -> &EndpointName {
        &self.name
    }

    fn state(&self) -> State {
        self.health.state()
    }
}

// === impl Address ===

impl Address {
    fn new(url: &Uri, settings: &ClusterSettings) -> Self {
        let proxy = settings.proxy(url).cloned();
        let needs_lookup = proxy.is_none() && dns::has_dns_name(url);
        let ips = if needs_lookup { Vec::new() } else { vec![None] };
        Self { url: url.clone(), proxy, ips, dns_error: None, lookup_time: StepTime::default() }
    }

    fn host(&self) -> &str {
        self.url.host().unwrap_or_default()
    }

    /// Whether the first DNS lookup is still running.
    fn is_resolving(&self) -> bool {
        self.ips.is_empty() && self.dns_error.is_none()
    }
}

// === impl Endpoints ===

impl Endpoints {
    /// Creates the endpoints for `settings`. Also returns the tasks that resolve their host names.
    /// The tasks run until the caller drops them.
    pub fn start(
        settings: &ClusterSettings,
        pace: ClusterPace,
        make_transport: MakeTransport,
    ) -> (Arc<Self>, Vec<OwnedTask>) {
        let addresses: Vec<_> =
            settings.addresses.iter().map(|url| Address::new(url, settings)).collect();
        let unresolved_indices: Vec<_> =
            (0..addresses.len()).filter(|index| addresses[*index].is_resolving()).collect();

        let endpoints = Arc::new(Self {
            cluster: settings.name.clone(),
            make_transport,
            pace: Arc::new(pace),
            forwarding: Forwarding::default(),
            availability_changed: Arc::default(),
            addresses: Mutex::new(addresses),
            current: ArcSwap::default(),
            started_at: Instant::now(),
            marks: ArcSwap::default(),
            cloned_cluster: ArcSwapOption::empty(),
            last_leader_conflict: Mutex::default(),
            certificates: ArcSwap::default(),
        });
        endpoints.rebuild(&endpoints.addresses.lock());

        let spawn_resolver = |index| {
            let endpoints = Arc::clone(&endpoints);
            OwnedTask::spawn_restartable("DNS lookup", move || {
                dns::watch(Arc::clone(&endpoints), index, dns::resolve)
            })
        };
        let resolvers = unresolved_indices.into_iter().map(spawn_resolver).collect();
        (endpoints, resolvers)
    }

    /// Returns the current endpoints, in the configured order.
    pub fn current(&self) -> Arc<Vec<Arc<Endpoint>>> {
        self.current.load_full()
    }

    /// Selects the Vault cluster that receives the calls, given the endpoints' current health.
    pub(super) fn selection(&self) -> Selection<Endpoint> {
        selection::select(&self.current(), &self.marks.load())
    }

    /// Returns the ID of the Vault cluster that receives the calls, if one is selected.
    pub fn cluster_id(&self) -> Option<String> {
        self.selection().into_cluster_id()
    }

    /// Decides which endpoints may receive `call`, given their current health.
    pub(super) fn route(&self, call: &Call) -> Route<Endpoint> {
        let cloned = self.cloned_cluster.load();
        selection::route(call, &self.current(), &self.marks.load(), cloned.as_deref())
    }

    /// Groups the endpoints by the Vault cluster that they belong to.
    pub fn topology(&self) -> Topology {
        selection::topology(&self.current(), &self.marks.load())
    }

    /// Returns the cluster ID that the endpoint with this name has last reported.
    pub(super) fn cluster_id_of(&self, name: &EndpointName) -> Option<String> {
        self.current().iter().find(|endpoint| endpoint.name == *name)?.health.state().cluster_id
    }

    pub(super) fn marks(&self) -> Arc<Marks> {
        self.marks.load_full()
    }

    /// Changes the marks, which may move the calls to another cluster. `update` runs again if
    /// another task has changed them in the meantime.
    pub(super) fn update_marks(&self, update: impl Fn(&mut Marks)) {
        let before = self.cluster_id();
        let clusters = self.topology().clusters;
        self.marks.rcu(|current| {
            let mut marks = Marks::clone(current);
            marks.forget_unlisted(|id| clusters.iter().any(|cluster| cluster.id == id));
            update(&mut marks);
            marks
        });
        if self.cluster_id() != before {
            self.availability_changed.notify_waiters();
        }
    }

    /// Repeats the health checks of the endpoints whose Vault cluster is passed over. A repaired node
    /// belongs to another cluster now, and its responses must not count for the old one.
    pub(super) async fn check_passed_over(&self) {
        let marks = self.marks.load_full();
        let is_passed_over = |endpoint: &&Arc<Endpoint>| {
            endpoint.health.state().cluster_id.is_some_and(|id| marks.reasons(&id).next().is_some())
        };
        let current = self.current();
        let checks = current.iter().filter(is_passed_over).map(|endpoint| endpoint.check_health());
        join_all(checks).await;
    }

    /// Whether a node reports that it is not initialized, and none reports that it is, as after
    /// Vault has lost its storage. A sealed node is initialized.
    pub fn is_uninitialized(&self) -> bool {
        let nodes: Vec<_> = self.current().iter().map(|endpoint| endpoint.health.state()).collect();
        nodes.iter().any(|node| node.role == Role::Uninitialized)
            && nodes.iter().all(|node| {
                node.is_checked && matches!(node.role, Role::Uninitialized | Role::Unknown)
            })
    }

    /// Whether the endpoints include both a Vault cluster and a clone of it, such as a second
    /// cluster that was restored from a snapshot.
    pub fn has_cloned_cluster(&self) -> bool {
        self.cloned_cluster.load().is_some()
    }

    /// Returns what clone detection found at its last check. This sends no request.
    pub(super) fn clone_status(&self) -> CloneStatus {
        if self.has_cloned_cluster() {
            CloneStatus::Detected
        } else if self.last_leader_conflict.lock().is_some_and(selection::is_recent_conflict) {
            CloneStatus::Suspected
        } else {
            CloneStatus::Absent
        }
    }

    /// Like [`ClusterPace::extend`], for work that needs the active node. While that node passes its
    /// health checks, it gets the time that it needs, however fast the standbys are.
    pub(crate) fn extend_for_active_node(&self, usual: Duration) -> Duration {
        let current = self.current();
        let active = current.iter().filter(|endpoint| endpoint.health.state().role == Role::Active);
        let needed = active.map(|endpoint| endpoint.pace.extend(usual)).min();
        self.pace.extend(usual).max(needed.unwrap_or_default())
    }

    /// Makes logins prefer the active node again. After a rejection, the endpoints take turns.
    pub(super) fn forget_rejected_logins(&self) {
        for endpoint in self.current().iter() {
            endpoint.health.set_login_failed_at(None);
        }
    }

    /// Waits until the first DNS lookup of every host name has completed, successfully or not.
    pub async fn wait_for_dns(&self) {
        while self.addresses.lock().iter().any(Address::is_resolving) {
            sleep(poll_delay(self.started_at, MAX_POLL_INTERVAL)).await;
        }
    }

    /// Waits until the first health check of every endpoint has completed, successfully or not.
    pub(super) async fn wait_for_first_checks(&self) {
        self.wait_for_dns().await;
        while !self.current().iter().all(|endpoint| endpoint.health.state().is_checked) {
            sleep(poll_delay(self.started_at, MAX_POLL_INTERVAL)).await;
        }
    }

    /// Waits until [`Self::topology`] has every cluster that responds, so that the order of `addr`
    /// decides between them, and not their speed. Waits only during the first two seconds or so,
    /// unless every endpoint is slow.
    pub async fn wait_for_topology(&self) {
        let _ = timeout_at(self.started_at + DISCOVERY_PERIOD, self.wait_for_first_checks()).await;

        // If even the fastest endpoint has missed its first check, wait for longer checks.
        let is_unknown = |endpoint: &Arc<Endpoint>| !endpoint.health.state().has_reported;
        while self.pace.expected() >= health_check::TIMEOUT
            && self.started_at.elapsed() < self.pace.extend(DISCOVERY_PERIOD)
            && self.current().iter().any(is_unknown)
        {
            sleep(poll_delay(self.started_at, MAX_POLL_INTERVAL)).await;
        }
    }

    /// Returns the most recent error of each endpoint. An endpoint without an error gets `default`.
    /// The list ends with [`Self::unresolved_host_errors`]. A failed call reports these errors for
    /// the endpoints that it did not try.
    pub fn errors(&self, default: &Fault) -> Vec<AttemptError> {
        let current = self.current();
        let errors = current.iter().map(|endpoint| AttemptError {
            endpoint: endpoint.name.clone(),
            fault: match endpoint.health.state().recent_error() {
                Some(error) => Fault::NotTried(Some(error.to_string())),
                None => default.clone(),
            },
        });
        errors.chain(self.unresolved_host_errors()).collect()
    }

    /// Like [`Self::errors`], for a caller that is waiting for another task's request. An endpoint
    /// without an error is reported as a timeout only if a request to that endpoint is pending.
    pub(super) fn errors_while_waiting(&self) -> Vec<AttemptError> {
        let current = self.current();
        let is_pending = |name: &EndpointName| {
            current.iter().any(|endpoint| {
                endpoint.name == *name && endpoint.health.state().has_pending_request()
            })
        };
        let mut errors = self.errors(&Fault::Deadline);
        errors.retain(|error| error.fault != Fault::Deadline || is_pending(&error.endpoint));
        errors
    }

    /// Returns an error for each host name that has never been resolved.
    pub fn unresolved_host_errors(&self) -> Vec<AttemptError> {
        let to_error = |address: &Address| {
            let reason = address.dns_error.as_deref().unwrap_or("no response from DNS yet");
            let fault = Fault::Unreachable(format!("cannot resolve {} ({reason})", address.host()));
            AttemptError { endpoint: EndpointName::from_url(&address.url), fault }
        };
        self.addresses
            .lock()
            .iter()
            .filter(|address| address.ips.is_empty())
            .map(to_error)
            .collect()
    }

    /// Whether `endpoint` may be a load balancer, given that it has redirected a request to
    /// `target`. Returns `false` if `target` is another configured URL, because `addr` then lists
    /// the nodes directly, and failover finds the active node.
    pub(super) fn may_be_load_balancer(&self, endpoint: &Endpoint, target: &str) -> bool {
        let Ok(target_url) = target.parse() else { return true };
        let target_name = EndpointName::from_url(&target_url);
        let is_target = |other: &Arc<Endpoint>| {
            other.url != endpoint.url && EndpointName::from_url(&other.url) == target_name
        };
        !self.current().iter().any(is_target)
    }

    /// Replaces the current endpoints with the ones for `addresses`. Endpoints that remain keep
    /// their health and their connections.
    fn rebuild(&self, addresses: &[Address]) {
        let previous = self.current();
        let total: usize = addresses.iter().map(|address| address.ips.len()).sum();
        let share = if total > MAX_ENDPOINTS { MAX_ENDPOINTS / addresses.len() } else { total };
        let endpoints = addresses
            .iter()
            .flat_map(|address| address.ips.iter().take(share).map(move |ip| (address, *ip)))
            .map(|(address, ip)| {
                let existing = previous.iter().find(|old| old.url == address.url && old.ip == ip);
                existing.map_or_else(|| self.new_endpoint(address, ip), Arc::clone)
            })
            .collect();
        self.current.store(Arc::new(endpoints));
        self.availability_changed.notify_waiters();
    }

    /// Creates the endpoint for one `ip` of a configured URL, and starts its health checks.
    fn new_endpoint(&self, address: &Address, ip: Option<IpAddr>) -> Arc<Endpoint> {
        let mut name = EndpointName::from_url(&address.url);
        if let Some(ip) = ip {
            name = name.with_route(ip);
        }
        if let Some(proxy) = &address.proxy {
            name = name.with_route(format_args!("through {}", EndpointName::from_url(proxy.uri())));
            tracing::info!(endpoint = %name, "Vault is reached through an HTTP proxy.");
        }

        let pace = self.pace.add(name.clone());
        let transport = (self.make_transport)(&name, &address.url, ip, &pace);
        let health =
            Health::new(&self.cluster, name.clone(), Arc::clone(&self.availability_changed));
        let health_checks = OwnedTask::spawn_restartable("health check", {
            let health = Arc::clone(&health);
            let transport = transport.clone();
            let pace = Arc::clone(&pace);
            move || health_check::run(Arc::clone(&health), transport.clone(), Arc::clone(&pace))
        });

        Arc::new(Endpoint {
            name,
            url: address.url.clone(),
            ip,
            proxy: address.proxy.clone(),
            health,
            transport,
            _health_checks: health_checks,
            _late_work: pace.late_work_owner(),
            pace,
        })
    }
}

#[cfg(test)]
mod tests;
