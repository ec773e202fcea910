//! The re-encryption engine, shared by `reencrypt`, `enable` and `disable`. It re-encrypts objects
//! until a scan of etcd finds no *stale* ones: objects that are not stored with the provider and
//! encryption key that the EncryptionConfiguration and the daemon currently select.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use tokio::time::{Instant, sleep};

use super::failure::{self, Denials, Failure};
use super::pass::{Pass, Reencrypter};
use super::permissions::Permissions;
use super::readiness::{self, AcceptedFiles, Cause, Problem};
use super::{CONCURRENCY, Error, LOST_KEY_ADVICE, Limits, POLL_INTERVAL, REPORT_INTERVAL};
use crate::clock::UnixSeconds;
use crate::commands::control_plane::apiservers::{ApiServer, ApiServers};
use crate::commands::control_plane::cleanup_record;
use crate::commands::control_plane::daemon_client::{self, Plugin};
use crate::commands::control_plane::dek_verification::{
    self, Decryptability, OnUndecryptable, Verification,
};
use crate::commands::control_plane::discovery::Discovery;
use crate::commands::control_plane::expected::Expected;
use crate::commands::control_plane::inventory::{Category, Inventory, RequiredKek};
use crate::commands::control_plane::node::LocalNode;
use crate::commands::control_plane::progress::{Activity, Progress};
use crate::commands::control_plane::resource::is_events;
use crate::commands::control_plane::{Clients, scan};
use crate::commands::encryption_config::hash;
use crate::config::settings::Settings;
use crate::health::etcd_shortage::Shortage;
use crate::health::scan_report::{CompletedScan, UnseenKey};
use crate::text::human_duration;

/// The warning for clusters that use kine, the SQL-backed etcd replacement in k3s. Each row in
/// kine's table also stores the value that the row replaced. Compaction keeps the current row, so
/// the old, unencrypted value survives.
const KINE_WARNING: &str = "\
    Warning: kine stores the previous, unencrypted value next to each re-encrypted object, and \
    `etcdctl defrag` does not remove it. See \"Remove unencrypted values from SQLite\" in \
    config/examples/k3s/README.md";

/// The maximum number of passes in a run. Each is followed by a scan. One pass normally leaves
/// nothing to do, but a client or a failing webhook can keep some objects stale.
const MAX_PASSES: u32 = 10;

/// Re-encrypts the objects in a cluster from one control plane node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Engine<'a> {
    pub(crate) node: &'a LocalNode,
    pub(crate) settings: &'a Settings,
    pub(crate) limits: &'a Limits,
    pub(crate) progress: &'a Progress,
    pub(crate) denials: &'a Denials,
}

/// What to re-encrypt, along with what earlier runs have established.
#[derive(Debug, Default)]
pub(crate) struct Job<'a> {
    /// The resources to re-encrypt. If empty, every resource in the EncryptionConfiguration.
    pub(crate) resources: &'a [String],
    pub(crate) permissions: Permissions<'a>,
    /// The abbreviated SHA-256 hashes of other EncryptionConfigurations that store objects the same
    /// way as the one on this node.
    pub(crate) equivalent_file_hashes: &'a [String],
    /// A key ID that every kube-apiserver is known to have used for longer than the request
    /// timeout. If this is still the current key ID, no write with an older key can be in flight.
    pub(crate) settled_key_id: Option<&'a str>,
    /// How much of etcd to scan if the current key ID is still [`Self::settled_key_id`]. Otherwise,
    /// the engine scans everything.
    pub(crate) scope: Scope,
    /// If set, the engine creates the [`cleanup_record`] before it replaces an old value.
    pub(crate) cleanup_recorder: Option<&'a cleanup_record::Recorder>,
}

/// How much of etcd a scan reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    #[default]
    Everything,
    /// Only the resources that the EncryptionConfiguration lists.
    ListedResources,
}

/// The result of a run, based on its final scan.
#[derive(Debug)]
pub(crate) struct Summary {
    /// How objects should be stored.
    pub(crate) expected: Expected,
    /// The SHA-256 hash of the EncryptionConfiguration from which [`Self::expected`] was derived.
    pub(crate) file_hash: String,
    pub(crate) objects: Inventory,
    /// How much of etcd the final scan read.
    pub(crate) scope: Scope,
    /// The result of asking Vault to decrypt each data encryption key. `None` if stale objects or
    /// [`Self::problems`] remain.
    pub(crate) verification: Option<Verification>,
    /// The kube-apiservers that could not be relied on to store objects as expected.
    pub(crate) problems: Vec<Problem>,
    /// Maps the etcd key of each object that was not re-encrypted to the reason.
    pub(crate) failures: BTreeMap<String, Failure>,
    /// Set if re-encryption stopped to protect etcd's quota.
    pub(crate) shortage: Option<Shortage>,
    /// Whether objects remain whose key Vault has lost.
    pub(crate) needs_lost_key: bool,
    /// What could not be checked, each with the reason.
    pub(crate) untested: Vec<String>,
    /// Whether the run encrypted objects that were stored unencrypted.
    pub(crate) found_unencrypted: bool,
    /// The nodes whose kube-apiserver is stopped.
    pub(crate) stopped_nodes: Vec<String>,
    /// The key IDs of the Transit key versions that the daemon reports as lost from Vault, for
    /// example after an old backup was restored.
    pub(crate) lost_keys: Vec<String>,
}

/// What this node's EncryptionConfiguration and daemon currently require.
struct LocalState {
    /// How objects should be stored.
    expected: Expected,
    /// The SHA-256 hash of the EncryptionConfiguration.
    file_hash: String,
    /// Whether the EncryptionConfiguration was modified recently.
    is_file_new: bool,
}

/// An observation of the EncryptionConfiguration, the current key ID and the kube-apiservers.
struct Observation {
    expected: Expected,
    file_hash: String,
    servers: ApiServers,
    problems: Vec<Problem>,
}

/// The state of one [`Engine::run`].
struct EngineRun<'a> {
    engine: Engine<'a>,
    clients: &'a mut Clients,
    job: &'a Job<'a>,
    discovery: Discovery,
    /// Whether kube-apiserver stores Events in a separate etcd cluster. If so, any Events left in
    /// the scanned etcd cluster are ignored, because kube-apiserver never reads them.
    are_events_elsewhere: bool,
    /// When the last "Waiting" message was printed.
    last_message_at: Option<Instant>,
    /// When the run began to wait for the kube-apiservers. Only progress resets this.
    waiting_since: Option<Instant>,
}

// === impl Engine ===

impl Engine<'_> {
    /// Waits until every kube-apiserver stores objects as expected, re-encrypts the stale objects,
    /// scans again, and asks Vault to decrypt every data encryption key.
    ///
    /// # Errors
    /// Fails if the cluster cannot be observed, or the kube-apiservers do not agree in time.
    /// Failures of individual objects are reported in the [`Summary`] instead.
    pub(crate) async fn run(self, clients: &mut Clients, job: &Job<'_>) -> Result<Summary, Error> {
        let discovery = Discovery::read(&clients.kubernetes).await?;
        for unknown in
            discovery.unknown_resources(self.node.require_file()?.config.named_resources())
        {
            self.progress.report(format_args!(
                "Warning: the EncryptionConfiguration lists {unknown}, which kube-apiserver does \
                 not serve"
            ));
        }
        for api in &discovery.unserved {
            self.progress.report(format_args!(
                "Warning: kube-apiserver lists the API {api}, but does not serve it, so any objects \
                 that it has cannot be re-encrypted. Check its CustomResourceDefinitions and its \
                 APIService"
            ));
        }

        Box::pin(EngineRun::new(self, clients, job, discovery).converge()).await
    }

    /// Re-encrypts only the objects whose key Vault has lost, from the caches of the
    /// kube-apiservers. [`Self::run`] includes this *rescue*. Call this method when that one cannot
    /// proceed: it needs only etcd, the daemon, and one kube-apiserver with this node's
    /// EncryptionConfiguration.
    ///
    /// Returns the objects that were held back, because this node has never seen their key.
    pub(crate) async fn rescue(
        self,
        clients: &mut Clients,
        job: &Job<'_>,
    ) -> Result<Option<UnseenKey>, Error> {
        let discovery = match Discovery::read(&clients.kubernetes).await {
            Ok(discovery) => discovery,
            Err(_) => clients.kubernetes.try_each(Discovery::read_core_group).await?,
        };
        Box::pin(EngineRun::new(self, clients, job, discovery).rescue()).await
    }
}

// === impl EngineRun ===

impl<'a> EngineRun<'a> {
    fn new(
        engine: Engine<'a>,
        clients: &'a mut Clients,
        job: &'a Job<'a>,
        discovery: Discovery,
    ) -> Self {
        Self {
            engine,
            clients,
            job,
            discovery,
            are_events_elsewhere: false,
            last_message_at: None,
            waiting_since: None,
        }
    }

    /// Alternates between scanning and re-encrypting until no stale objects remain or no further
    /// progress is possible.
    async fn converge(&mut self) -> Result<Summary, Error> {
        let limits = self.engine.limits;
        let mut untested = self.check_resources_are_stored_here().await?;
        let mut pass = Pass::default();
        let mut previous: Option<(Expected, String)> = None;
        // The time by which all writes that used an earlier EncryptionConfiguration or key ID will
        // have reached etcd. `None` if there can be no such writes.
        let mut settles_at = None;
        let mut passes = 0;
        let mut stale_before_last_pass = 0;
        let mut found_unencrypted = false;
        loop {
            let mut observation = self.wait_for_servers().await?;
            let current = (observation.expected.clone(), observation.file_hash.clone());
            let is_unchanged = match previous.replace(current.clone()) {
                Some(previous) => previous == current,
                None => self.job.settled_key_id == Some(&observation.expected.key_id),
            };
            if !is_unchanged || !observation.problems.is_empty() {
                settles_at = Some(Instant::now() + limits.request_timeout);
            }

            let is_settled = settles_at.is_none_or(|time| time <= Instant::now());
            let scope = if settles_at.is_none() { self.job.scope } else { Scope::Everything };
            let (objects, scope) = self.scan(&observation.expected, scope, is_settled).await?;

            let stale = objects.filtered(|category| observation.expected.is_stale(category));
            found_unencrypted |= stale.count(|category| category.is_unencrypted()).objects > 0;
            if let Some(recorder) = self.job.cleanup_recorder
                && stale.count(Category::is_old_value).objects > 0
            {
                recorder.record(&self.clients.kubernetes, self.engine.progress).await;
            }
            let stale_count = stale.count(|_| true).objects;
            let is_clean = stale_count == 0 && observation.problems.is_empty();
            if let Some(time) = settles_at.filter(|_| is_clean && !is_settled) {
                self.engine.progress.report(
                    "No objects are left to re-encrypt. Waiting for in-flight writes before the \
                     final scan",
                );
                self.wait_for_writes(time).await;
                continue;
            }

            if is_clean {
                pass = Pass::default();
            } else if passes == MAX_PASSES {
                self.engine.progress.report(format_args!("Stopping after {MAX_PASSES} passes"));
            } else if pass.shortage.is_none() {
                passes += 1;
                pass = self.build_reencrypter(&observation)?.run(&stale).await?;
                // A pass finds nothing to write if another node has been faster.
                let was_overtaken = stale_count > 0
                    && stale_count != stale_before_last_pass
                    && pass.failures.is_empty()
                    && pass.shortage.is_none();
                stale_before_last_pass = stale_count;
                if pass.reencrypted > 0 || was_overtaken {
                    self.waiting_since = None;
                    continue;
                }
                let has_failures = !pass.failures.is_empty();
                let latest = Box::pin(self.wait_for_recovery(&observation, has_failures)).await?;
                if latest.expected != observation.expected {
                    self.waiting_since = None;
                }
                if latest.is_worth_a_scan(&observation, has_failures) {
                    continue;
                }
                observation = latest;
            }

            if !untested.is_empty() {
                untested = self.check_resources_are_stored_here().await?;
            }
            let verification = if is_clean {
                Some(self.verify_deks(&objects, &observation.expected).await?)
            } else {
                None
            };
            if found_unencrypted && self.clients.etcd.header().await?.is_kine {
                self.engine.progress.report(KINE_WARNING);
            }

            let stopped =
                observation.servers.absent.into_iter().filter(|absent| !absent.may_be_running);
            return Ok(Summary {
                expected: observation.expected,
                file_hash: observation.file_hash,
                objects,
                scope,
                verification,
                problems: observation.problems,
                needs_lost_key: pass.is_rescue_unfinished
                    || pass.failures.values().any(|failure| failure.is_key_lost),
                failures: pass.failures,
                shortage: pass.shortage,
                untested,
                found_unencrypted,
                stopped_nodes: stopped.map(|absent| absent.name).collect(),
                lost_keys: daemon_client::lost_keys(self.engine.settings).await,
            });
        }
    }

    /// Reads this node's EncryptionConfiguration and the daemon's current key ID.
    async fn read_local_state(&self) -> Result<LocalState, Error> {
        let node = self.engine.node;
        let file = node.require_file()?;
        let key_id = daemon_client::current_key_id(&node.socket).await?;
        let unknown = self.discovery.unknown_resources(file.config.named_resources());
        let expected = Expected::new(
            &file,
            key_id,
            &node.socket,
            self.job.resources,
            &unknown,
            &self.discovery.groups,
        );
        Ok(LocalState {
            expected,
            file_hash: hash(&file.text),
            is_file_new: file.recently_modified,
        })
    }

    /// Compares `servers` with this node's EncryptionConfiguration and the current key ID.
    async fn compare(&self, servers: ApiServers) -> Result<Observation, Error> {
        let LocalState { expected, file_hash, is_file_new } = self.read_local_state().await?;
        let hashes = self.job.equivalent_file_hashes.iter().chain([&file_hash]).cloned().collect();
        let problems =
            readiness::find_problems(&servers, &AcceptedFiles { hashes, is_file_new }, &expected);
        Ok(Observation { expected, file_hash, servers, problems })
    }

    /// Finds and queries all kube-apiservers.
    async fn observe(&mut self) -> Result<Observation, Error> {
        let local_address = self.engine.node.apiserver_address();
        let servers = ApiServers::observe(&mut self.clients.kubernetes, local_address).await?;
        self.compare(servers).await
    }

    /// Observes the cluster again after a delay. As long as the problems stay the same, this queries
    /// only the kube-apiservers that have one.
    async fn poll(&mut self, previous: Observation) -> Result<Observation, Error> {
        let Observation { mut servers, problems, .. } = previous;
        if problems.iter().any(|problem| matches!(problem.cause, Cause::Unresponsive(_))) {
            // Only the other kube-apiservers can tell where it is, or that it has stopped.
            sleep(REPORT_INTERVAL.min(self.engine.limits.wait)).await;
            return self.observe().await;
        }

        sleep(POLL_INTERVAL).await;
        for server in &mut servers.responding {
            if problems.iter().any(|problem| problem.node == server.name) {
                let client = self.clients.kubernetes.client(&server.address)?;
                let Ok(state) = ApiServer::query(&client).await else {
                    return self.observe().await;
                };
                *server = ApiServer { name: server.name.clone(), ..state };
            }
        }
        let partial = self.compare(servers).await?;
        if partial.problems == problems { Ok(partial) } else { self.observe().await }
    }

    /// Whether the run has waited for [`Limits::wait`] without progress. The first call starts the
    /// wait.
    fn is_wait_over(&mut self) -> bool {
        self.waiting_since.get_or_insert_with(Instant::now).elapsed() >= self.engine.limits.wait
    }

    /// Waits until all kube-apiservers store objects the same way. Objects whose key is lost cannot
    /// wait for that, so they are rescued first.
    async fn wait_for_servers(&mut self) -> Result<Observation, Error> {
        let mut has_rescued = false;
        let mut unseen_key = None;
        let activity = self.engine.progress.begin("Waiting for the kube-apiservers");
        let mut observation = self.observe().await?;
        while observation.problems.iter().any(Problem::blocks_reencryption) {
            self.report_waiting(&observation.problems, &activity);
            if !has_rescued {
                unseen_key = Box::pin(self.rescue()).await?;
                has_rescued = true;
                observation = self.observe().await?;
            } else if self.is_wait_over() {
                return Err(error_for_unresolved(&observation.problems, unseen_key));
            } else {
                observation = self.poll(observation).await?;
            }
        }
        if has_rescued {
            // The kube-apiservers have converged, which is progress.
            self.waiting_since = None;
        }
        Ok(observation)
    }

    /// Waits until another scan is [worthwhile](Observation::is_worth_a_scan). Returns the last
    /// observation, even if that did not happen in time.
    async fn wait_for_recovery(
        &mut self,
        scanned: &Observation,
        has_failures: bool,
    ) -> Result<Observation, Error> {
        let activity = self.engine.progress.begin("Waiting for the kube-apiservers");
        let mut latest = self.compare(scanned.servers.clone()).await?;
        while !latest.problems.is_empty()
            && !latest.is_worth_a_scan(scanned, has_failures)
            && !self.is_wait_over()
        {
            self.report_waiting(&latest.problems, &activity);
            latest = self.poll(latest).await?;
            if latest.problems.is_empty() && !has_failures {
                // The final scan has to wait for this anyway, and the recovery may not last.
                self.wait_for_writes(Instant::now() + self.engine.limits.request_timeout).await;
                latest = self.observe().await?;
            }
        }
        Ok(latest)
    }

    /// Sleeps until the writes in flight have reached etcd. [`Limits::wait`] does not apply.
    async fn wait_for_writes(&self, until: Instant) {
        let _activity = self.engine.progress.begin(format_args!(
            "Waiting up to {} for in-flight writes",
            human_duration(self.engine.limits.request_timeout)
        ));
        tokio::time::sleep_until(until).await;
    }

    /// See [`Engine::rescue`].
    async fn rescue(&mut self) -> Result<Option<UnseenKey>, Error> {
        // A neighbor's objects would all appear to be lost. If the check fails, continue.
        if matches!(self.is_own_prefix().await, Ok(false)) {
            return Err(Error::OtherPrefix(self.clients.etcd.prefix().clone()));
        }

        let progress = self.engine.progress;
        let mut passes = 0;
        loop {
            passes += 1;
            let observation = match self.observe().await {
                Ok(observation) => observation,
                Err(_) => {
                    self.compare(ApiServers::observe_known(&self.clients.kubernetes).await).await?
                }
            };
            let (objects, _) =
                self.scan(&observation.expected, Scope::ListedResources, false).await?;
            let stale = objects.filtered(|category| observation.expected.is_stale(category));
            let pass = self.build_reencrypter(&observation)?.rescue(&stale).await?;
            let unseen_key = failure::find_unseen_key(&pass.failures, &observation.expected.key_id);
            if pass.failures.values().all(Failure::has_unseen_key) && pass.shortage.is_none() {
                unseen_key.iter().for_each(|unseen_key| progress.report(unseen_key));
                return Ok(unseen_key);
            }
            if passes < MAX_PASSES && observation.problems.iter().any(Problem::is_catching_up) {
                let has_failures = true;
                let latest = Box::pin(self.wait_for_recovery(&observation, has_failures)).await;
                // After an error, try again: a rescue needs fewer facts than a full observation.
                if latest.map_or(true, |latest| latest.is_worth_a_scan(&observation, has_failures))
                {
                    continue;
                }
            }

            for (key, failure) in
                pass.failures.iter().filter(|(_, failure)| !failure.has_unseen_key())
            {
                progress.report(format_args!("{key}: {failure}"));
            }
            for line in failure::summarize(&pass.failures) {
                progress.report(line);
            }
            progress.report(LOST_KEY_ADVICE);
            unseen_key.iter().for_each(|unseen_key| progress.report(unseen_key));
            return pass
                .shortage
                .map_or(Ok(unseen_key), |shortage| Err(Error::NoRoomForRescue(shortage)));
        }
    }

    /// Shows the problems in the status line, or prints them at most once per [`REPORT_INTERVAL`].
    fn report_waiting(&mut self, problems: &[Problem], activity: &Activity<'_>) {
        if problems.is_empty() {
            return;
        }
        let message = format!("Waiting: {}", join_problems(problems));
        if self.engine.progress.has_status_line() {
            activity.describe(message);
        } else if self.last_message_at.is_none_or(|last| last.elapsed() >= REPORT_INTERVAL) {
            self.last_message_at = Some(Instant::now());
            self.engine.progress.report(message);
        }
    }

    /// Scans etcd. Returns the objects and the scope that was actually scanned, which may be wider
    /// than the requested one. If `keep_deks` is set, the inventory retains the encrypted data
    /// encryption keys (DEKs), so that they can be verified.
    async fn scan(
        &mut self,
        expected: &Expected,
        scope: Scope,
        keep_deks: bool,
    ) -> Result<(Inventory, Scope), Error> {
        let etcd = &mut self.clients.etcd;
        let mut objects =
            Inventory::new(etcd.prefix(), expected.known_prefixes.clone()).collect_deks(keep_deks);
        let directories = match scope {
            Scope::ListedResources => expected.directories(),
            Scope::Everything => None,
        };
        let scanned_scope = if let Some(directories) = directories {
            for directory in directories {
                let prefix = format!("{}{directory}", etcd.prefix());
                objects = scan::scan_prefix(etcd, &prefix, &objects, self.engine.progress).await?.0;
            }
            scope
        } else {
            objects = scan::scan(etcd, &objects, self.engine.progress).await?.0;
            Scope::Everything
        };
        Ok((
            objects
                .filtered(|category| category.resource != "events" || !self.are_events_elsewhere),
            scanned_scope,
        ))
    }

    /// Builds a [`Reencrypter`] that tries healthy kube-apiservers first.
    fn build_reencrypter<'w>(
        &'w mut self,
        observation: &'w Observation,
    ) -> Result<Reencrypter<'w>, Error> {
        let mut responding: Vec<_> = observation.servers.responding.iter().collect();
        let problem = |node: &str| observation.problems.iter().find(|problem| problem.node == node);
        responding
            .retain(|server| !problem(&server.name).is_some_and(Problem::has_unknown_provider));
        responding.sort_by_key(|server| problem(&server.name).is_some());

        let mut servers = Vec::new();
        for server in responding {
            servers.push((server.name.clone(), self.clients.kubernetes.client(&server.address)?));
        }
        let Engine { node, settings, limits, progress, denials } = self.engine;
        Ok(Reencrypter {
            node,
            settings,
            limits,
            progress,
            denials: Some(denials),
            etcd: &self.clients.etcd,
            discovery: &self.discovery,
            expected: &observation.expected,
            permissions: self.job.permissions,
            servers,
            pass: Default::default(),
            restrictions: None,
        })
    }

    /// Asks Vault, through the daemon, to decrypt the data encryption keys of `objects`.
    async fn verify_deks(
        &self,
        objects: &Inventory,
        expected: &Expected,
    ) -> Result<Verification, Error> {
        let plugin = Plugin::connect(&self.engine.node.socket).await?;
        let verifiable = objects.filtered(|category| {
            expected.includes(&category.resource) && expected.writes_with_daemon(&category.resource)
        });
        let progress = self.engine.progress;
        let verification = dek_verification::verify(
            &verifiable,
            |_| false,
            &plugin,
            OnUndecryptable::SkipVersion,
            progress,
        );
        Ok(verification.await)
    }

    /// Checks that the scanned etcd cluster stores every resource that the run covers, because
    /// stale objects in another etcd cluster would be missed. Events are exempt, since they expire
    /// after an hour.
    ///
    /// Returns the checks that could not be made. They do not stop re-encryption, which may be what
    /// makes a resource readable again, but the run cannot succeed without them.
    async fn check_resources_are_stored_here(&mut self) -> Result<Vec<String>, Error> {
        self.clients.etcd.check_single_cluster().await?;
        let expected = self.read_local_state().await?.expected;

        let apis = self.discovery.apis.iter();
        let included =
            apis.filter(|api| api.stored_names.iter().any(|name| expected.includes(name)));
        let checks =
            included.map(async |api| (api.name.clone(), self.clients.is_stored_here(api).await));
        let results: Vec<_> = stream::iter(checks).buffered(CONCURRENCY as usize).collect().await;
        let mut missing_resources = Vec::new();
        let mut untested = Vec::new();
        for (name, result) in results {
            match result {
                Ok(true) => {}
                Ok(false) => missing_resources.push(name),
                Err(error) => untested.push(format!("whether this etcd stores {name}: {error}")),
            }
        }

        if let Some(resource) = missing_resources.iter().find(|name| !is_events(name)) {
            return Err(Error::OtherEtcd {
                resource: resource.clone(),
                etcd: self.clients.etcd.member_urls(),
            });
        }
        if !missing_resources.is_empty() {
            self.are_events_elsewhere = true;
            self.engine
                .progress
                .report("Skipping events, which are stored in a separate etcd cluster");
        }
        match self.is_own_prefix().await {
            Ok(true) => {}
            Ok(false) => return Err(Error::OtherPrefix(self.clients.etcd.prefix().clone())),
            Err(error) => untested.push(format!("whether the etcd prefix is correct: {error}")),
        }
        Ok(untested)
    }

    /// Whether the keys under the etcd prefix are this cluster's, and not a neighbor's. The
    /// `resourceVersion` of an object is the revision at which its key was written.
    async fn is_own_prefix(&self) -> Result<bool, Error> {
        let mut etcd = self.clients.etcd.clone();
        let key = format!("{}namespaces/kube-system", etcd.prefix());
        let path = "/api/v1/namespaces/kube-system";
        let before = etcd.get(key.as_bytes()).await?;
        let served = self
            .clients
            .kubernetes
            .try_each(async |client| client.resource_version(path).await)
            .await?;
        let after = etcd.get(key.as_bytes()).await?;
        Ok(before.zip(after).is_some_and(|(before, after)| {
            (before.mod_revision..=after.mod_revision).contains(&served)
        }))
    }
}

/// Builds the error for `problems` that did not clear in time. `unseen_key` is the result of the
/// rescue.
fn error_for_unresolved(problems: &[Problem], unseen_key: Option<UnseenKey>) -> Error {
    let explanations: Vec<_> = problems.iter().map(Problem::explain).collect();
    if problems.iter().any(|problem| problem.cause == Cause::DifferentFile) {
        Error::FilesDiffer(explanations.join(" "))
    } else if let Some(unseen_key) = unseen_key {
        Error::UnseenKey { problems: join_problems(problems), unseen_key }
    } else {
        Error::ServersDisagree(explanations.join(" "))
    }
}

fn join_problems(problems: &[Problem]) -> String {
    problems.iter().map(Problem::to_string).collect::<Vec<_>>().join("; ")
}

// === impl Observation ===

impl Observation {
    /// Whether a scan now could end differently than the one after the `earlier` observation. If
    /// objects have failed, any recovery counts, because that kube-apiserver may have them in its
    /// cache.
    fn is_worth_a_scan(&self, earlier: &Self, has_failures: bool) -> bool {
        let has_any_recovered = earlier.problems.iter().any(|old| !self.problems.contains(old));
        self.expected != earlier.expected
            || (has_any_recovered && (has_failures || self.problems.is_empty()))
    }
}

// === impl Summary ===

impl Summary {
    /// Whether no stale objects remain, and Vault can decrypt the data encryption keys in use.
    pub(crate) fn is_complete(&self) -> bool {
        self.untested.is_empty()
            && self
                .verification
                .as_ref()
                .is_some_and(|result| result.decryptability() == Decryptability::Decryptable)
    }

    /// Whether an incomplete run could end differently if the same command repeated it right away.
    pub(crate) fn is_worth_a_retry(&self) -> bool {
        // The engine has already spent `--wait` on either of these.
        let has_waited = self.shortage.is_some() || !self.problems.is_empty();
        let is_refusal = |failure: &Failure| failure.is_denial() || failure.has_unseen_key();
        let has_only_refusals = !self.failures.is_empty() && self.failures.values().all(is_refusal);
        !has_waited && (self.needs_lost_key || !has_only_refusals)
    }

    /// Returns the objects that were held back, because this node has never seen their key.
    pub(crate) fn unseen_key(&self) -> Option<UnseenKey> {
        failure::find_unseen_key(&self.failures, &self.expected.key_id)
    }

    /// Returns the number of stale objects in the final scan.
    pub(crate) fn stale_objects(&self) -> u64 {
        self.objects.count(|category| self.expected.is_stale(category)).objects
    }

    /// Summarizes the final scan for the scan report, which the daemon reads.
    pub(crate) fn completed_scan(&self, time: UnixSeconds) -> CompletedScan {
        let on_old_key = self.objects.count(|category| {
            category.kek != RequiredKek::None
                && category.key_id.as_ref() != Some(&self.expected.key_id)
        });
        let all_on_current_key = self.is_complete() && on_old_key.objects == 0;
        CompletedScan { time, stale_objects: self.stale_objects(), all_on_current_key }
    }
}
