//! Turns problems with a Vault cluster's endpoints into [`Finding`]s, the health reports that
//! appear in the `status` command, `/readyz` and the log.

use std::time::Duration;

use super::{Address, Endpoint, Endpoints};
use crate::clock::APISERVER_TIMEOUT;
use crate::health::component::Component;
use crate::health::diagnosis::ProblemKind;
use crate::health::findings::{Finding, Level};
use crate::vault::Fault;
use crate::vault::marks::Reason;
use crate::vault::role::Role;
use crate::vault::slowness::{Slowness, seconds};

/// The advice if the endpoints have different Vault cluster IDs. It names no endpoint to remove,
/// because the original cluster also rejects a wrong credential, and lacks a key that this control
/// plane node has taken from the wrong cluster.
const OTHER_CLUSTER_ADVICE: &str = "Either cluster may be the wrong one. Unless the keys are \
    replicated between them, follow \"Another Vault cluster responds\" in \
    docs/incidents/lost-key.md";

/// The advice for a cluster that is passed over. Time alone does not end that.
const PASSED_OVER_ADVICE: &str = "Follow \"Another Vault cluster responds\" in \
    docs/incidents/lost-key.md. To test that cluster again, reload the daemon";

/// The advice if no endpoint works, and at least one does not respond at all.
const UNREACHABLE_ADVICE: &str = "Check that Vault is running, and that this node can reach it";

impl Endpoints {
    /// Returns a finding for each endpoint and host name that has a problem. If no endpoint works,
    /// the first finding is an error about the cluster that summarizes the others.
    pub(in crate::vault) fn findings(&self) -> Vec<Finding> {
        let cluster = Component::Vault(self.cluster.to_string());
        let current = self.current();
        let mut problems: Vec<_> =
            current.iter().filter_map(|endpoint| self.endpoint_finding(endpoint)).collect();
        let failing = problems.iter().filter(|finding| finding.level == Level::Warning).count();

        let addresses = self.addresses.lock();
        let do_all_fail = addresses.iter().all(|address| address.dns_error.is_some());
        let dns_kind = if do_all_fail { ProblemKind::DnsFails } else { ProblemKind::EndpointDown };
        problems.extend(addresses.iter().filter_map(|address| dns_finding(address, dns_kind)));
        let is_outage = failing == current.len() && !addresses.iter().any(Address::is_resolving);
        drop(addresses);

        let mut findings = Vec::new();
        if is_outage {
            findings.push(self.outage_finding(cluster.clone()));
        }
        for problem in problems {
            findings.push(problem.part_of(cluster.clone()));
        }
        if let Some(cloned) = self.cloned_cluster.load_full() {
            let subject = Component::VaultCopy(self.cluster.to_string());
            let finding = Finding::new(subject, Level::Error, cloned.to_string());
            findings.push(finding.with_kind(ProblemKind::VaultCopy));
        }
        findings
    }

    /// Returns a warning for each host name whose last DNS lookup was slow.
    pub(crate) fn slow_lookups(&self) -> Vec<String> {
        let describe = |address: &Address| {
            let text = describe_slow_lookup(address.lookup_time.latest())?;
            Some(format!("{}: {text}", address.host()))
        };
        self.addresses.lock().iter().filter_map(describe).collect()
    }

    /// Names the endpoints that get no calls because they belong to another Vault cluster. Returns
    /// `None` if there are none. An endpoint that is failing may since have left that cluster.
    pub(in crate::vault) fn describe_other_clusters(&self) -> Option<String> {
        let selection = self.selection();
        let first = selection.first_working()?;
        let current = self.current();
        let others = current.iter().filter(|endpoint| {
            let health = endpoint.health.state();
            health.outage().is_none() && selection.excludes(&health)
        });
        let names: Vec<_> = others.map(|endpoint| endpoint.name.as_str()).collect();
        (!names.is_empty()).then(|| {
            format!(
                "The address {} belongs to a different Vault cluster than {}, and only its \
                 cluster receives calls. {OTHER_CLUSTER_ADVICE}",
                first.name,
                names.join(", ")
            )
        })
    }

    /// Identifies why a request that is still being retried has not succeeded yet.
    pub(in crate::vault) fn recent_problem(&self) -> ProblemKind {
        ProblemKind::of_outage(self.current().iter().filter_map(|endpoint| {
            let health = endpoint.health.state();
            Some(problem_kind(health.recent_error()?, health.role))
        }))
    }

    /// Returns an explanation if `endpoint` is unreachable over IPv6 while its host name responds
    /// over IPv4, or the reverse. Vault then probably listens on only one IP version, although DNS
    /// has records for both.
    pub(crate) fn ip_version_mismatch(
        &self,
        endpoint: &Endpoint,
        responds: impl Fn(&Endpoint) -> bool,
    ) -> Option<String> {
        let is_ipv6 = endpoint.ip?.is_ipv6();
        let current = self.current();
        let responds_over = |ipv6: bool| {
            current
                .iter()
                .filter(|other| other.url == endpoint.url)
                .filter(|other| other.ip.is_some_and(|ip| ip.is_ipv6() == ipv6))
                .any(|other| responds(other))
        };
        if responds_over(is_ipv6) || !responds_over(!is_ipv6) {
            return None;
        }

        let (failing, working, record) =
            if is_ipv6 { ("IPv6", "IPv4", "AAAA") } else { ("IPv4", "IPv6", "A") };
        Some(format!(
            "The same host name responds over {working}, but not over {failing}. Make Vault \
             reachable over {failing}, or remove the {record} record"
        ))
    }

    /// Returns a finding if `endpoint` is failing, belongs to a different Vault cluster, keeps
    /// redirecting requests, or is slow to connect to.
    fn endpoint_finding(&self, endpoint: &Endpoint) -> Option<Finding> {
        let health = endpoint.health.state();
        let selection = self.selection();
        let subject = Component::Endpoint(endpoint.name.to_string());
        let (level, text) = if let Some((duration, error)) = health.outage() {
            self.describe_outage(endpoint, duration, error)
        } else if let Some(first) = selection.first_working()
            && selection.excludes(&health)
        {
            return Some(self.other_cluster_finding(subject, health.cluster_id.as_deref()?, first));
        } else if let Some(redirect) = health.redirects.persistent_redirect() {
            let text = format!("serves only some requests, so calls need retries. It {redirect}");
            (Level::Notice, text)
        } else {
            (Level::Notice, endpoint.pace.slowness()?.connection_warning()?)
        };
        Some(Finding::new(subject, level, text).with_kind(ProblemKind::EndpointDown))
    }

    /// Reports an endpoint of the cluster `cluster_id`, while the cluster of `selected` receives the
    /// calls. A cluster that has failed no test may be a replica, which is less urgent.
    fn other_cluster_finding(
        &self,
        subject: Component,
        cluster_id: &str,
        selected: &Endpoint,
    ) -> Finding {
        let other_cluster = format!("belongs to a different Vault cluster than {}", selected.name);
        let marks = self.marks();
        let failure = match marks.reasons(cluster_id).next() {
            Some(Reason::Login(_)) => "has rejected the login".to_owned(),
            Some(Reason::Key { kek, .. }) => {
                format!("lacks the key {}, or denies access to it", kek.name)
            }
            None => {
                let text = format!(
                    "{other_cluster}, whose cluster receives all calls. {OTHER_CLUSTER_ADVICE}"
                );
                return Finding::new(subject, Level::Warning, text)
                    .with_kind(ProblemKind::EndpointDown);
            }
        };
        let text = format!(
            "{other_cluster}, and gets no calls because it {failure}. {PASSED_OVER_ADVICE}"
        );
        let addresses = Component::Addresses(self.cluster.to_string());
        Finding::new(subject, Level::Warning, text)
            .with_diagnosis(ProblemKind::SeveralClusters.of(addresses))
    }

    /// Returns the level and text of the finding for an endpoint that has been failing for
    /// `duration`.
    fn describe_outage(
        &self,
        endpoint: &Endpoint,
        duration: Duration,
        error: &Fault,
    ) -> (Level, String) {
        let failure = format!("has been failing for {} s. Last error: {error}", duration.as_secs());
        // Add advice only if the endpoint does not respond. The message for an error response
        // already includes advice.
        if !error.is_no_response() {
            return (Level::Warning, failure);
        }
        if let Some(slowness) = endpoint.pace.slowness().filter(Slowness::explains_timeouts) {
            return (Level::Warning, format!("{slowness}. It {failure}"));
        }

        let responds = |other: &Endpoint| {
            let health = other.health.state();
            health.is_checked && health.passes_checks() && health.outage().is_none()
        };
        if let Some(mismatch) = self.ip_version_mismatch(endpoint, responds) {
            return (Level::Notice, format!("{failure}. {mismatch}"));
        }

        let source = if endpoint.ip.is_some() { "DNS" } else { "`addr`" };
        let advice = format!("If the node was decommissioned, remove its address from {source}");
        (Level::Warning, format!("{failure}. {advice}"))
    }

    /// Explains why no endpoint works.
    fn outage_finding(&self, subject: Component) -> Finding {
        let mut sentences = vec!["no endpoint can serve requests".to_owned()];
        let mut kinds = Vec::new();
        for endpoint in self.current().iter() {
            let health = endpoint.health.state();
            if let Some((duration, error)) = health.outage() {
                let seconds = duration.as_secs();
                sentences.push(format!("{} (failing for {seconds} s): {error}", endpoint.name));
                kinds.push(problem_kind(error, health.role));
            }
        }
        if kinds.contains(&ProblemKind::VaultUnreachable) {
            sentences.push(UNREACHABLE_ADVICE.to_owned());
        }
        for address in self.addresses.lock().iter() {
            if let Some(error) = &address.dns_error {
                sentences.push(format!("The host {} cannot be resolved ({error})", address.host()));
                kinds.push(ProblemKind::VaultUnreachable);
            }
        }
        Finding::new(subject, Level::Error, sentences.join(". "))
            .with_kind(ProblemKind::of_outage(kinds))
    }
}

const fn problem_kind(error: &Fault, role: Role) -> ProblemKind {
    match error {
        Fault::Unusable(_) => role.problem_kind(),
        _ => error.kind(),
    }
}

fn dns_finding(address: &Address, kind: ProblemKind) -> Option<Finding> {
    let subject = Component::Host(address.host().to_owned());
    let Some(error) = &address.dns_error else {
        let text = describe_slow_lookup(address.lookup_time.confirmed())?;
        return Some(Finding::new(subject, Level::Notice, text));
    };
    let text = format!(
        "cannot be resolved ({error}). Correct DNS or `addr`. Any IP addresses that were resolved \
         earlier stay in use until the daemon restarts"
    );
    Some(Finding::new(subject, Level::Warning, text).with_kind(kind))
}

/// Returns a warning if a DNS lookup that takes `time` delays a start noticeably.
fn describe_slow_lookup(time: Duration) -> Option<String> {
    (time >= APISERVER_TIMEOUT).then(|| {
        format!(
            "DNS is slow: a lookup takes {}, which delays each start of the daemon. Check the name \
             servers and the search domains in /etc/resolv.conf",
            seconds(time)
        )
    })
}
