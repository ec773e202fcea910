//! Re-encrypts objects until a scan of etcd finds none that is stale. `reencrypt`, `enable` and `disable` share this.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep};

use super::readiness::{self, AcceptedFiles, Cause, Problem};
use super::writer::{Failure, Writer};
use crate::clock::UnixSeconds;
use crate::config::settings::Settings;
use crate::control_plane::apiservers::ApiServers;
use crate::control_plane::daemon::{self, DaemonError, Plugin};
use crate::control_plane::data_keys::{self, Verdict, Verification};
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
pub(super) const PARALLEL: u32 = 8;

/// The delay between two observations of the kube-apiservers.
pub(super) const POLL: Duration = Duration::from_secs(2);

/// How often progress is reported.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Each row of kine's table also holds the value that it replaced, and a compaction keeps the current row.
const KINE_WARNING: &str = "Warning: kine stores the previous, unencrypted value next to each re-encrypted \
                            object, and `etcdctl defrag` does not remove it. See \"Remove unencrypted \
                            values from SQLite\" in docs/get-started/k3s-rke2.md";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The most objects per second. 0 means no limit.
    pub(crate) rate: u32,
    /// How long to wait for the kube-apiservers.
    pub(crate) wait: Duration,
    /// kube-apiserver's `--request-timeout`. A write with an earlier key may still arrive in etcd for this long.
    pub(crate) request_timeout: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Engine<'a> {
    pub(crate) node: &'a Node,
    pub(crate) settings: &'a Settings,
    pub(crate) limits: &'a Limits,
    pub(crate) progress: Progress,
}

/// What to re-encrypt, and what is already known.
#[derive(Debug)]
pub(crate) struct Job<'a> {
    /// If empty, everything that the file covers.
    pub(crate) resources: &'a [String],
    /// The short hashes of other files that write objects in the same way as the one on this node.
    pub(crate) equivalent_files: &'a [String],
    /// A key ID with which every kube-apiserver is known to have been writing for longer than the request timeout.
    pub(crate) settled_key: Option<&'a str>,
    /// How much to read while the key is [`Self::settled_key`].
    pub(crate) scope: Scope,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    Everything,
    /// Only the resources that the file encrypts, below these etcd prefixes.
    EncryptedResources(Vec<String>),
}

/// What the last scan of a run found.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) expected: Expected,
    /// The SHA-256 of the file from which [`Self::expected`] was derived.
    pub(crate) file_hash: String,
    pub(crate) objects: Inventory,
    /// How much that scan read.
    pub(crate) scope: Scope,
    /// `None` if stale objects or [`Self::problems`] remain.
    pub(crate) verification: Option<Verification>,
    pub(crate) problems: Vec<Problem>,
    /// Why objects were not re-encrypted, by etcd key.
    pub(crate) failures: BTreeMap<String, Failure>,
    /// Whether the run encrypted objects that were stored unencrypted.
    pub(crate) found_unencrypted: bool,
    /// The nodes whose kube-apiserver is off.
    pub(crate) nodes_off: Vec<String>,
    /// The key versions that the daemon reports as lost.
    pub(crate) lost_keys: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    ControlPlane(#[from] control_plane::Error),
    #[error(
        "--resource: {0} is not a resource. Use a name that `kubectl api-resources -o name` prints"
    )]
    UnknownResource(UnknownResource),
    #[error(
        "kube-apiserver does not store {resource} in {etcd}. Check its flags --etcd-servers and \
         --etcd-servers-overrides. To re-encrypt only the resources in this etcd, name them with \
         --resource"
    )]
    OtherEtcd { resource: String, etcd: String },
    #[error(
        "etcd contains no Kubernetes objects under a key such as /registry/namespaces/. A value of \
         --etcd-prefix with several segments is not supported"
    )]
    UnsupportedPrefix,
    #[error("{details}")]
    FilesDiffer { nodes: Vec<String>, details: String },
    #[error("{0}")]
    ServersDisagree(String),
    #[error(
        "etcd is close to its quota, so no more objects are re-encrypted. Run `etcdctl defrag`, or \
         raise --quota-backend-bytes"
    )]
    EtcdFull,
}

/// One observation of the file, the key and the kube-apiservers.
struct State {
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
    /// Whether kube-apiserver stores events in another etcd. It never reads those that are left in this one.
    are_events_elsewhere: bool,
    last_report: Option<Instant>,
}

// === impl Engine ===

impl Engine<'_> {
    /// Waits until every kube-apiserver writes as expected, re-encrypts the stale objects, scans again, and asks Vault to
    /// decrypt every data encryption key.
    pub(crate) async fn run(self, clients: &mut Clients, job: &Job<'_>) -> Result<Outcome, Error> {
        let discovery = clients.kubernetes.discover().await?;
        if let Some(unknown) = discovery.unknown(job.resources.iter().map(String::as_str)).pop() {
            return Err(Error::UnknownResource(unknown));
        }
        for unknown in discovery.unknown(self.node.require_file()?.config.named_resources()) {
            self.progress.report(format_args!(
                "Warning: the EncryptionConfiguration names {unknown}, which kube-apiserver does not \
                 serve"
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
            last_report: None,
        };
        run.check_etcd().await?;
        Box::pin(run.converge()).await
    }
}

// === impl Run ===

impl Run<'_> {
    async fn converge(&mut self) -> Result<Outcome, Error> {
        let limits = self.engine.limits;
        let mut previous: Option<(Expected, String)> = None;
        // When the last write with an earlier file or key has arrived in etcd. `None` if there was none.
        let mut settles_at = None;
        let mut last_progress = Instant::now();
        let mut found_unencrypted = false;
        loop {
            let state = self.wait_for_servers().await?;
            let current = (state.expected.clone(), state.file_hash.clone());
            let is_unchanged = match previous.replace(current.clone()) {
                Some(previous) => previous == current,
                None => self.job.settled_key == Some(&state.expected.key_id),
            };
            if !is_unchanged || !state.problems.is_empty() {
                settles_at = Some(Instant::now() + limits.request_timeout);
            }
            let is_settled = settles_at.is_none_or(|time| time <= Instant::now());
            let scope = if settles_at.is_none() { &self.job.scope } else { &Scope::Everything };
            let (objects, scope) = self.scan(&state.expected, scope, is_settled).await?;

            let stale = objects.only(|stored| state.expected.is_stale(stored));
            found_unencrypted |= stale.count(|stored| stored.is_unencrypted()).objects > 0;
            let is_clean = stale.count(|_| true).objects == 0 && state.problems.is_empty();
            if let Some(time) = settles_at.filter(|_| is_clean && !is_settled) {
                self.engine.progress.report("No object is left to rewrite. Waiting for writes in flight, before a final scan");
                tokio::time::sleep_until(time).await;
                continue;
            }

            let mut failures = BTreeMap::new();
            if !is_clean {
                let pass = self.writer(&state)?.run(&stale).await?;
                if pass.reencrypted > 0 {
                    last_progress = Instant::now();
                    continue;
                }
                let may_improve =
                    !state.problems.is_empty() || self.expected().await?.0 != state.expected;
                if may_improve && last_progress.elapsed() < limits.wait {
                    self.report_waiting(&state.problems);
                    sleep(REPORT_INTERVAL).await; // a scan reads all of etcd
                    continue;
                }
                failures = pass.failures;
            }
            let verification = match is_clean {
                true => Some(self.verify(&objects, &state.expected).await?),
                false => None,
            };
            if found_unencrypted && self.clients.etcd.header().await?.is_kine {
                self.engine.progress.report(KINE_WARNING);
            }
            let off = state.servers.absent.into_iter().filter(|absent| !absent.may_be_running);
            return Ok(Outcome {
                expected: state.expected,
                file_hash: state.file_hash,
                objects,
                scope,
                verification,
                problems: state.problems,
                failures,
                found_unencrypted,
                nodes_off: off.map(|absent| absent.name).collect(),
                lost_keys: self.lost_keys.clone(),
            });
        }
    }

    /// How objects should be stored now, the hash of the file, and whether that file is new.
    async fn expected(&self) -> Result<(Expected, String, bool), Error> {
        let node = self.engine.node;
        let file = node.require_file()?;
        let key_id = daemon::current_key_id(&node.socket).await?;
        let unknown = self.discovery.unknown(file.config.named_resources());
        let expected = Expected::new(&file, key_id, &node.socket, self.job.resources, &unknown)?;
        Ok((expected, hash(&file.text), file.is_new))
    }

    /// Waits until no kube-apiserver stores objects differently. After a key was lost, does not wait: each server may
    /// have objects in its cache that nothing else can save.
    async fn wait_for_servers(&mut self) -> Result<State, Error> {
        let start = Instant::now();
        loop {
            let (expected, file_hash, is_new) = self.expected().await?;
            let own_address = self.engine.node.apiserver_address();
            let servers = ApiServers::observe(&mut self.clients.kubernetes, own_address).await?;
            let hashes = self.job.equivalent_files.iter().chain([&file_hash]).cloned().collect();
            let problems =
                readiness::problems(&servers, &AcceptedFiles { hashes, is_new }, &expected);
            if !problems.iter().any(Problem::forbids_writing) || !self.lost_keys.is_empty() {
                return Ok(State { expected, file_hash, servers, problems });
            }
            if start.elapsed() >= self.engine.limits.wait {
                return Err(Error::disagreement(&problems));
            }
            self.report_waiting(&problems);
            sleep(POLL).await;
        }
    }

    fn report_waiting(&mut self, problems: &[Problem]) {
        if !problems.is_empty()
            && self.last_report.is_none_or(|last| last.elapsed() >= REPORT_INTERVAL)
        {
            self.last_report = Some(Instant::now());
            self.engine.progress.report(format_args!("Waiting: {}", join(problems)));
        }
    }

    /// Returns the objects, and how much was really read.
    async fn scan(
        &mut self,
        expected: &Expected,
        scope: &Scope,
        keep_data_keys: bool,
    ) -> Result<(Inventory, Scope), Error> {
        let etcd = &mut self.clients.etcd;
        let mut objects = Inventory::new(keep_data_keys, expected.known_prefixes.clone());
        let directories = match scope {
            Scope::EncryptedResources(prefixes) => expected.directories(prefixes),
            Scope::Everything => None,
        };
        let scope = if let Some(directories) = directories {
            for directory in directories {
                objects = scan::scan_prefix(etcd, &directory, &objects).await?.0;
            }
            scope.clone()
        } else {
            objects = scan::scan(etcd, &objects).await?.0;
            // With an unsupported prefix, no object would be attributed to its resource, and all would seem fine.
            let recognized = objects.count(|stored| {
                stored.resource == "namespaces" || expected.covered.contains_key(&stored.resource)
            });
            if recognized.objects == 0 {
                return Err(Error::UnsupportedPrefix);
            }
            Scope::Everything
        };
        Ok((
            objects.only(|stored| stored.resource != "events" || !self.are_events_elsewhere),
            scope,
        ))
    }

    /// A writer that tries the healthy kube-apiservers first.
    fn writer<'w>(&'w mut self, state: &'w State) -> Result<Writer<'w>, Error> {
        let mut responding: Vec<_> = state.servers.responding.iter().collect();
        responding
            .sort_by_key(|server| state.problems.iter().any(|problem| problem.node == server.name));
        let mut servers = Vec::new();
        for server in responding {
            servers.push((server.name.clone(), self.clients.kubernetes.client(&server.address)?));
        }
        Ok(Writer {
            etcd: &self.clients.etcd,
            discovery: &self.discovery,
            expected: &state.expected,
            servers,
            rate: self.engine.limits.rate,
            progress: self.engine.progress,
            unusable: Default::default(),
        })
    }

    async fn verify(
        &self,
        objects: &Inventory,
        expected: &Expected,
    ) -> Result<Verification, Error> {
        let plugin = Plugin::connect(&self.engine.node.socket).await?;
        let verifiable = objects.only(|stored| expected.is_verifiable(stored));
        Ok(data_keys::verify(&verifiable, &plugin).await)
    }

    /// Checks that this etcd stores every resource that the run is responsible for. Otherwise stale objects would be
    /// overlooked. Events may be elsewhere, because they expire after an hour.
    async fn check_etcd(&mut self) -> Result<(), Error> {
        self.clients.etcd.check_members().await?;
        let (expected, ..) = self.expected().await?;
        let apis = self.discovery.apis.iter();
        let included = apis.filter(|api| api.names.iter().any(|name| expected.includes(name)));
        let checks =
            included.map(async |api| Ok::<_, Error>((api, self.is_stored_here(api).await?)));
        let results: Vec<_> =
            stream::iter(checks).buffered(PARALLEL as usize).try_collect().await?;
        let elsewhere: Vec<_> = results
            .into_iter()
            .filter(|(_, is_here)| !is_here)
            .map(|(api, _)| api.name.clone())
            .collect();

        if let Some(resource) = elsewhere.iter().find(|name| !name.starts_with("events")) {
            return Err(Error::OtherEtcd {
                resource: resource.clone(),
                etcd: self.clients.etcd.name(),
            });
        }
        if !elsewhere.is_empty() {
            self.are_events_elsewhere = true;
            self.engine.progress.report("Events are in another etcd, and are not checked");
        }
        Ok(())
    }

    /// The `resourceVersion` of a list is the revision of the etcd that stores it.
    async fn is_stored_here(&self, api: &Api) -> Result<bool, Error> {
        let mut etcd = self.clients.etcd.clone();
        let before = etcd.header().await?.revision;
        match self.clients.kubernetes.any(async |client| client.revision(api).await).await {
            // Its key may be lost. If it is elsewhere, re-encrypting it will fail.
            Err(error) if error.is_server_error() => Ok(true),
            listed => Ok((before..=etcd.header().await?.revision).contains(&listed?)),
        }
    }
}

fn join(problems: &[Problem]) -> String {
    problems.iter().map(Problem::to_string).collect::<Vec<_>>().join("; ")
}

// === impl Outcome ===

impl Outcome {
    /// Whether no object is stale, and Vault decrypts all of them.
    pub(crate) fn is_complete(&self) -> bool {
        self.verification.as_ref().is_some_and(|result| result.verdict() == Verdict::Decryptable)
    }

    pub(crate) fn stale_objects(&self) -> u64 {
        self.objects.count(|stored| self.expected.is_stale(stored)).objects
    }

    pub(crate) fn completed_scan(&self, time: UnixSeconds) -> CompletedScan {
        let on_old_key = self.objects.count(|stored| {
            stored.kek != Kek::None && stored.key_id.as_ref() != Some(&self.expected.key_id)
        });
        let all_on_current_key = self.is_complete() && on_old_key.objects == 0;
        CompletedScan { time, stale_objects: self.stale_objects(), all_on_current_key }
    }
}

// === impl Error ===

impl Error {
    fn disagreement(problems: &[Problem]) -> Self {
        let different = problems.iter().filter(|problem| problem.cause == Cause::DifferentFile);
        let nodes: Vec<_> = different.map(|problem| problem.node.clone()).collect();
        if nodes.is_empty() {
            Self::ServersDisagree(join(problems))
        } else {
            Self::FilesDiffer { nodes, details: join(problems) }
        }
    }
}

control_plane::convert_errors!(Error: ApiError, EtcdError, DaemonError, ExpectationError);
