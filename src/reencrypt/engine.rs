//! The re-encryption engine, shared by `reencrypt`, `enable` and `disable`. It re-encrypts objects
//! until a scan of etcd finds no *stale* ones: objects that are not stored with the provider and
//! encryption key that the EncryptionConfiguration and the daemon currently select.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep};

use super::pass::{Failure, Reencrypter};
use super::readiness::{self, AcceptedFiles, Cause, Problem};
use crate::clock::UnixSeconds;
use crate::config::settings::Settings;
use crate::control_plane::apiservers::ApiServers;
use crate::control_plane::daemon::{self, DaemonError, Plugin};
use crate::control_plane::dek_verification::{self, Verdict, Verification};
use crate::control_plane::discovery::{Api, Discovery, UnknownResource};
use crate::control_plane::expected::{ExpectationError, Expected};
use crate::control_plane::inventory::{Inventory, Kek};
use crate::control_plane::kubernetes::ApiError;
use crate::control_plane::node::Node;
use crate::control_plane::progress::Progress;
use crate::control_plane::{self, Clients, scan};
use crate::encryption_config::hash;
use crate::etcd::EtcdError;
use crate::telemetry::scan_report::CompletedScan;

/// The number of concurrent requests to kube-apiserver.
pub(super) const CONCURRENCY: u32 = 8;

/// The interval between observations of the kube-apiservers.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The interval between progress messages.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The warning for clusters that use kine, the SQL-backed etcd replacement in k3s. Each row in
/// kine's table also stores the value that the row replaced. Compaction keeps the current row, so
/// the old, unencrypted value survives.
const KINE_WARNING: &str = "\
    Warning: kine stores the previous, unencrypted value next to each re-encrypted object, and \
    `etcdctl defrag` does not remove it. See \"Remove unencrypted values from SQLite\" in \
    docs/get-started/k3s-rke2.md";

/// Rate and time limits for re-encryption.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The maximum number of objects per second, or 0 for no limit.
    pub(crate) rate: u32,
    /// How long to wait for the kube-apiservers to converge on the same EncryptionConfiguration and
    /// key ID.
    pub(crate) wait: Duration,
    /// kube-apiserver's `--request-timeout`. After the key ID changes, a write that uses the
    /// previous key ID can still reach etcd for this long.
    pub(crate) request_timeout: Duration,
}

/// Re-encrypts the objects in a cluster from one control plane node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Engine<'a> {
    pub(crate) node: &'a Node,
    pub(crate) settings: &'a Settings,
    pub(crate) limits: &'a Limits,
    pub(crate) progress: Progress,
}

/// What to re-encrypt, along with what earlier runs have established.
#[derive(Debug)]
pub(crate) struct Job<'a> {
    /// The resources to re-encrypt. If empty, every resource in the EncryptionConfiguration.
    pub(crate) resources: &'a [String],
    /// The abbreviated SHA-256 hashes of other EncryptionConfigurations that store objects the same
    /// way as the one on this node.
    pub(crate) equivalent_file_hashes: &'a [String],
    /// A key ID that every kube-apiserver is known to have used for longer than the request
    /// timeout. If this is still the current key ID, no write with an older key can be in flight.
    pub(crate) settled_key_id: Option<&'a str>,
    /// How much of etcd to scan if the current key ID is still [`Self::settled_key_id`]. Otherwise,
    /// the engine scans everything.
    pub(crate) scope: Scope,
}

/// How much of etcd a scan reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    Everything,
    /// Only the resources that the EncryptionConfiguration encrypts, under these etcd prefixes.
    EncryptedResources(Vec<String>),
}

/// The result of a run, based on its final scan.
#[derive(Debug)]
pub(crate) struct Outcome {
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
    /// Whether the run encrypted objects that were stored unencrypted.
    pub(crate) found_unencrypted: bool,
    /// The nodes whose kube-apiserver is stopped.
    pub(crate) stopped_nodes: Vec<String>,
    /// The key IDs of the Transit key versions that the daemon reports as lost from Vault, for
    /// example after an old backup was restored.
    pub(crate) lost_keys: Vec<String>,
}

/// An error that stops re-encryption.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    ControlPlane(#[from] control_plane::Error),
    #[error(
        "--resource: {0} is not a resource. Use a name listed by `kubectl api-resources -o name`"
    )]
    UnknownResource(UnknownResource),
    #[error(
        "kube-apiserver does not store {resource} in {etcd}. Check its --etcd-servers and \
         --etcd-servers-overrides flags. To re-encrypt only the resources in this etcd cluster, \
         list them with --resource"
    )]
    OtherEtcd { resource: String, etcd: String },
    #[error(
        "etcd contains no Kubernetes objects under a key such as /registry/namespaces/. An \
         --etcd-prefix with multiple path segments is not supported"
    )]
    UnsupportedPrefix,
    #[error("{details}")]
    FilesDiffer { nodes: Vec<String>, details: String },
    #[error("{0}")]
    ServersDisagree(String),
    #[error(
        "re-encryption stopped because etcd is close to its quota. Run `etcdctl defrag`, or raise \
         --quota-backend-bytes"
    )]
    EtcdFull,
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
struct Run<'a> {
    engine: Engine<'a>,
    clients: &'a mut Clients,
    job: &'a Job<'a>,
    discovery: Discovery,
    lost_keys: Vec<String>,
    /// Whether kube-apiserver stores Events in a separate etcd cluster. If so, any Events left in
    /// the scanned etcd cluster are ignored, because kube-apiserver never reads them.
    are_events_elsewhere: bool,
    /// When the last "Waiting" message was printed.
    last_message_at: Option<Instant>,
}

// === impl Engine ===

impl Engine<'_> {
    /// Waits until every kube-apiserver stores objects as expected, re-encrypts the stale objects,
    /// scans again, and asks Vault to decrypt every data encryption key.
    ///
    /// # Errors
    /// Fails if the cluster cannot be observed, the kube-apiservers do not agree in time, or etcd
    /// runs out of space. Failures of individual objects are reported in the [`Outcome`] instead.
    pub(crate) async fn run(self, clients: &mut Clients, job: &Job<'_>) -> Result<Outcome, Error> {
        let discovery = clients.kubernetes.discover().await?;
        if let Some(unknown) =
            discovery.unknown_resources(job.resources.iter().map(String::as_str)).pop()
        {
            return Err(Error::UnknownResource(unknown));
        }
        for unknown in
            discovery.unknown_resources(self.node.require_file()?.config.named_resources())
        {
            self.progress.report(format_args!(
                "Warning: the EncryptionConfiguration lists {unknown}, which kube-apiserver does \
                 not serve"
            ));
        }

        let lost_keys = daemon::lost_keys(self.settings).await;
        let mut run = Run {
            engine: self,
            clients,
            job,
            discovery,
            lost_keys,
            are_events_elsewhere: false,
            last_message_at: None,
        };
        run.check_resources_are_stored_here().await?;
        Box::pin(run.converge()).await
    }
}

// === impl Run ===

impl Run<'_> {
    /// Alternates between scanning and re-encrypting until no stale objects remain or no further
    /// progress is possible.
    async fn converge(&mut self) -> Result<Outcome, Error> {
        let limits = self.engine.limits;
        let mut previous: Option<(Expected, String)> = None;
        // The time by which all writes that used an earlier EncryptionConfiguration or key ID will
        // have reached etcd. `None` if there can be no such writes.
        let mut settles_at = None;
        let mut last_progress = Instant::now();
        let mut found_unencrypted = false;
        loop {
            let observation = self.wait_for_servers().await?;
            let current = (observation.expected.clone(), observation.file_hash.clone());
            let is_unchanged = match previous.replace(current.clone()) {
                Some(previous) => previous == current,
                None => self.job.settled_key_id == Some(&observation.expected.key_id),
            };
            if !is_unchanged || !observation.problems.is_empty() {
                settles_at = Some(Instant::now() + limits.request_timeout);
            }

            let is_settled = settles_at.is_none_or(|time| time <= Instant::now());
            let scope = if settles_at.is_none() { &self.job.scope } else { &Scope::Everything };
            let (objects, scope) = self.scan(&observation.expected, scope, is_settled).await?;

            let stale = objects.filtered(|category| observation.expected.is_stale(category));
            found_unencrypted |= stale.count(|category| category.is_unencrypted()).objects > 0;
            let is_clean = stale.count(|_| true).objects == 0 && observation.problems.is_empty();
            if let Some(time) = settles_at.filter(|_| is_clean && !is_settled) {
                self.engine.progress.report(
                    "No objects are left to re-encrypt. Waiting for in-flight writes before the \
                     final scan",
                );
                tokio::time::sleep_until(time).await;
                continue;
            }

            let mut failures = BTreeMap::new();
            if !is_clean {
                let pass = self.build_reencrypter(&observation)?.run(&stale).await?;
                if pass.reencrypted > 0 {
                    last_progress = Instant::now();
                    continue;
                }
                let may_improve = !observation.problems.is_empty()
                    || self.read_local_state().await?.expected != observation.expected;
                if may_improve && last_progress.elapsed() < limits.wait {
                    self.report_waiting(&observation.problems);
                    // Retry slowly, because each scan reads all of etcd.
                    sleep(REPORT_INTERVAL).await;
                    continue;
                }
                failures = pass.failures;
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
            return Ok(Outcome {
                expected: observation.expected,
                file_hash: observation.file_hash,
                objects,
                scope,
                verification,
                problems: observation.problems,
                failures,
                found_unencrypted,
                stopped_nodes: stopped.map(|absent| absent.name).collect(),
                lost_keys: self.lost_keys.clone(),
            });
        }
    }

    /// Reads this node's EncryptionConfiguration and the daemon's current key ID.
    async fn read_local_state(&self) -> Result<LocalState, Error> {
        let node = self.engine.node;
        let file = node.require_file()?;
        let key_id = daemon::current_key_id(&node.socket).await?;
        let unknown = self.discovery.unknown_resources(file.config.named_resources());
        let expected = Expected::new(&file, key_id, &node.socket, self.job.resources, &unknown)?;
        Ok(LocalState {
            expected,
            file_hash: hash(&file.text),
            is_file_new: file.recently_modified,
        })
    }

    /// Waits until all kube-apiservers store objects the same way. Returns immediately if Vault has
    /// lost a key version: the kube-apiserver caches may hold the only readable copies of some
    /// objects, so those objects must be re-encrypted while they are still cached.
    async fn wait_for_servers(&mut self) -> Result<Observation, Error> {
        let start = Instant::now();
        loop {
            let LocalState { expected, file_hash, is_file_new } = self.read_local_state().await?;
            let own_address = self.engine.node.apiserver_address();
            let servers = ApiServers::observe(&mut self.clients.kubernetes, own_address).await?;
            let hashes =
                self.job.equivalent_file_hashes.iter().chain([&file_hash]).cloned().collect();
            let problems = readiness::find_problems(
                &servers,
                &AcceptedFiles { hashes, is_file_new },
                &expected,
            );
            if !problems.iter().any(Problem::blocks_reencryption) || !self.lost_keys.is_empty() {
                return Ok(Observation { expected, file_hash, servers, problems });
            }
            if start.elapsed() >= self.engine.limits.wait {
                return Err(Error::from_unresolved_problems(&problems));
            }
            self.report_waiting(&problems);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Prints the problems, at most once per [`REPORT_INTERVAL`].
    fn report_waiting(&mut self, problems: &[Problem]) {
        if !problems.is_empty()
            && self.last_message_at.is_none_or(|last| last.elapsed() >= REPORT_INTERVAL)
        {
            self.last_message_at = Some(Instant::now());
            self.engine.progress.report(format_args!("Waiting: {}", join_problems(problems)));
        }
    }

    /// Scans etcd. Returns the objects and the scope that was actually scanned, which may be wider
    /// than the requested one. If `keep_deks` is set, the inventory retains the encrypted data
    /// encryption keys (DEKs), so that they can be verified.
    async fn scan(
        &mut self,
        expected: &Expected,
        scope: &Scope,
        keep_deks: bool,
    ) -> Result<(Inventory, Scope), Error> {
        let etcd = &mut self.clients.etcd;
        let mut objects = Inventory::new(expected.known_prefixes.clone()).collect_deks(keep_deks);
        let directories = match scope {
            Scope::EncryptedResources(prefixes) => expected.directories(prefixes),
            Scope::Everything => None,
        };
        let scanned_scope = if let Some(directories) = directories {
            for directory in directories {
                objects = scan::scan_prefix(etcd, &directory, &objects).await?.0;
            }
            scope.clone()
        } else {
            objects = scan::scan(etcd, &objects).await?.0;
            // Fail if the scan found neither a Namespace nor an object of a resource in
            // `expected.covered`. If kube-apiserver uses an unsupported `--etcd-prefix`, no object
            // is matched to its resource, and the scan would wrongly appear clean.
            let recognized = objects.count(|category| {
                category.resource == "namespaces"
                    || expected.covered.contains_key(&category.resource)
            });
            if recognized.objects == 0 {
                return Err(Error::UnsupportedPrefix);
            }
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
        responding.sort_by_key(|server| {
            observation.problems.iter().any(|problem| problem.node == server.name)
        });

        let mut servers = Vec::new();
        for server in responding {
            servers.push((server.name.clone(), self.clients.kubernetes.client(&server.address)?));
        }
        Ok(Reencrypter {
            etcd: &self.clients.etcd,
            discovery: &self.discovery,
            expected: &observation.expected,
            servers,
            rate: self.engine.limits.rate,
            progress: self.engine.progress,
            unusable_servers: Default::default(),
        })
    }

    /// Asks Vault, through the daemon, to decrypt the data encryption keys of `objects`.
    async fn verify_deks(
        &self,
        objects: &Inventory,
        expected: &Expected,
    ) -> Result<Verification, Error> {
        let plugin = Plugin::connect(&self.engine.node.socket).await?;
        let verifiable = objects.filtered(|category| expected.is_verifiable(category));
        Ok(dek_verification::verify(&verifiable, &plugin).await)
    }

    /// Checks that the scanned etcd cluster stores every resource that the run covers, because
    /// stale objects in another etcd cluster would be missed. Events are exempt, since they expire
    /// after an hour.
    async fn check_resources_are_stored_here(&mut self) -> Result<(), Error> {
        self.clients.etcd.check_single_cluster().await?;
        let expected = self.read_local_state().await?.expected;

        let apis = self.discovery.apis.iter();
        let included =
            apis.filter(|api| api.stored_names.iter().any(|name| expected.includes(name)));
        let checks =
            included.map(async |api| Ok::<_, Error>((api, self.is_stored_here(api).await?)));
        let results: Vec<_> =
            stream::iter(checks).buffered(CONCURRENCY as usize).try_collect().await?;
        let missing_resources: Vec<_> = results
            .into_iter()
            .filter(|(_, is_here)| !is_here)
            .map(|(api, _)| api.name.clone())
            .collect();

        if let Some(resource) = missing_resources.iter().find(|name| !name.starts_with("events")) {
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
        Ok(())
    }

    /// Whether the scanned etcd cluster stores the resource. This is tested by listing the resource
    /// through kube-apiserver. The `resourceVersion` of the response is the revision of the etcd
    /// cluster that served it. If that is the scanned etcd cluster, the value lies between the
    /// revisions that etcd reports before and after the request.
    async fn is_stored_here(&self, api: &Api) -> Result<bool, Error> {
        let mut etcd = self.clients.etcd.clone();
        let before = etcd.header().await?.revision;
        match self.clients.kubernetes.try_each(async |client| client.revision(api).await).await {
            // Listing can fail because the key version that encrypts the resource was lost. Assume
            // that the resource is stored here. If that is wrong, re-encrypting the resource will
            // fail.
            Err(error) if error.is_server_error() => Ok(true),
            list_revision => Ok((before..=etcd.header().await?.revision).contains(&list_revision?)),
        }
    }
}

fn join_problems(problems: &[Problem]) -> String {
    problems.iter().map(Problem::to_string).collect::<Vec<_>>().join("; ")
}

// === impl Outcome ===

impl Outcome {
    /// Whether no stale objects remain, and Vault can decrypt the data encryption keys in use.
    pub(crate) fn is_complete(&self) -> bool {
        self.verification.as_ref().is_some_and(|result| result.verdict() == Verdict::Decryptable)
    }

    /// Returns the number of stale objects in the final scan.
    pub(crate) fn stale_objects(&self) -> u64 {
        self.objects.count(|category| self.expected.is_stale(category)).objects
    }

    /// Summarizes the final scan for the scan report, which the daemon reads.
    pub(crate) fn completed_scan(&self, time: UnixSeconds) -> CompletedScan {
        let on_old_key = self.objects.count(|category| {
            category.kek != Kek::None && category.key_id.as_ref() != Some(&self.expected.key_id)
        });
        let all_on_current_key = self.is_complete() && on_old_key.objects == 0;
        CompletedScan { time, stale_objects: self.stale_objects(), all_on_current_key }
    }
}

// === impl Error ===

impl Error {
    /// Builds the error for `problems` that did not clear in time.
    fn from_unresolved_problems(problems: &[Problem]) -> Self {
        let different = problems.iter().filter(|problem| problem.cause == Cause::DifferentFile);
        let nodes: Vec<_> = different.map(|problem| problem.node.clone()).collect();
        if nodes.is_empty() {
            Self::ServersDisagree(join_problems(problems))
        } else {
            Self::FilesDiffer { nodes, details: join_problems(problems) }
        }
    }
}

control_plane::convert_errors!(Error: ApiError, EtcdError, DaemonError, ExpectationError);
