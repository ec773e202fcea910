//! Runs a rollout on this node: observes the cluster, asks the rules and the guards, and performs the step.

use std::time::Duration;

use reqwest::Method;
use tokio::time::{Instant, sleep};

use super::files::{self, Direction, READ, START, Sequence, WRITE};
use super::guards::{self, Conditions, NodeFacts, Warning};
use super::restart::StaticPod;
use super::rules::{Blocker, Objects, Step, View};
use super::{Error, Options, Outcome, describe, host, kubeadm};
use crate::clock::node_time;
use crate::control_plane::apiservers::{ApiServer, ApiServers};
use crate::control_plane::daemon::{self, Plugin};
use crate::control_plane::data_keys::{self, Verdict};
use crate::control_plane::drift::{self, ClusterFacts, Drift, Facts};
use crate::control_plane::installer::Installer;
use crate::control_plane::inventory::Inventory;
use crate::control_plane::kubernetes::KUBEADM_CONFIG;
use crate::control_plane::manifest::FILE_FLAG;
use crate::control_plane::node::{ConfigFile, Node};
use crate::control_plane::process::Process;
use crate::control_plane::progress::Progress;
use crate::control_plane::{self, Clients, lock, scan};
use crate::encryption_config::{EncryptionConfig, SECRETS};
use crate::file::{self, Access, User};
use crate::reencrypt::engine::{self, Engine, Job, Scope};
use crate::telemetry::scan_report::ScanReport;

/// The delay between two observations.
pub(super) const POLL: Duration = Duration::from_secs(2);

/// How long a daemon that has just started may take to get its key.
const DAEMON_START: Duration = Duration::from_secs(30);

/// How often re-encryption may fail before the command gives up.
const MAX_ATTEMPTS: u32 = 4;

/// The delay before the next attempt.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// How long the result of a scan is used. In this time, a kube-apiserver cannot load another file and then the old one
/// again.
const SCAN_LIFETIME: Duration = Duration::from_secs(30);

/// How long a problem that needs the operator must last before the command ends. It may just have been fixed, and
/// kube-apiserver takes a minute to load a file.
const OPERATOR_GRACE: Duration = Duration::from_secs(90);

/// How long all kube-apiservers must have been ready before one restarts. A load balancer needs time to use one again.
const STEADY: Duration = Duration::from_secs(20);

/// A rollout on this node.
pub(crate) struct Rollout<'a> {
    pub(super) options: &'a Options<'a>,
    progress: Progress,
    pub(super) node: Node,
    pub(super) clients: Clients,
    /// `None` if this run leaves the manifest alone.
    pub(super) pod: Option<StaticPod>,
    /// The EncryptionConfiguration as this command last read or wrote it. If it does not exist, its first content.
    pub(super) file: ConfigFile,
    pub(super) files: Sequence,
    /// The latest comparison of etcd with the file, and its time.
    objects: Option<(Objects, Instant)>,
    reencryption: Option<Reencryption>,
    has_changed_file: bool,
    found_unencrypted: bool,
    removed_identity: bool,
}

/// The last successful re-encryption. It is dropped as soon as a kube-apiserver may write differently.
struct Reencryption {
    result: engine::Outcome,
    finished: Instant,
    /// The address and file of each kube-apiserver at that time. `None` after this node has changed its file.
    servers: Option<Vec<(String, Option<String>)>>,
}

/// One observation, and the decision that follows from it.
pub(super) struct Decision {
    pub(super) step: Step,
    /// The kube-apiservers that respond.
    pub(super) servers: Vec<ApiServer>,
    /// The nodes whose kube-apiserver does not.
    pub(super) absent: Vec<String>,
    own_name: String,
    /// The nodes on which the command still has to run.
    unfinished: Vec<String>,
    holds_lease: bool,
}

// === impl Rollout ===

impl<'a> Rollout<'a> {
    /// Reads the files of this node, and refuses what could not be changed. Contacts no server.
    pub(crate) fn try_new(options: &'a Options<'a>, progress: Progress) -> Result<Self, Error> {
        let Options { request, location, settings, .. } = options;
        let node = Node::inspect(location.file.as_deref(), &settings.socket.path)?;
        let facts = node_facts(&node, options);
        let has_file_flag = facts.has_file_flag;
        guards::check_node(request.direction, facts)?;

        let file = match node.read_file()? {
            Some(file) => file,
            None if has_file_flag == Some(false) && options.manages_flags => {
                first_file(options, &node)?
            }
            None => return Err(control_plane::Error::MissingFile(node.file).into()),
        };
        let files = request.sequence(&file.text, &node)?;
        let mut clients = Clients::try_new(location, &node)?;
        let pod = match options.manages_flags {
            true => StaticPod::try_new(&node, &mut clients.kubernetes)?,
            false => None,
        };
        Ok(Self {
            options,
            progress,
            node,
            clients,
            pod,
            file,
            files,
            objects: None,
            reencryption: None,
            has_changed_file: false,
            found_unencrypted: false,
            removed_identity: false,
        })
    }

    /// Whether the file on this node already writes with the goal's provider.
    pub(crate) fn has_switched(&self) -> bool {
        self.files.writes_with_goal
    }

    /// Takes one step at a time until the goal is reached, or waiting no longer helps.
    pub(crate) async fn apply(mut self) -> Result<Outcome, Error> {
        let path = self.node.file.clone();
        if let Some(pod) = &self.pod {
            pod.resume_restart(self.progress).await?;
        }
        self.wait_for_api().await;
        if let Some(warning) = self.check_cluster().await? {
            self.progress.report(format_args!("Warning: {warning}"));
        }

        host::create_directory(&path).map_err(control_plane::Error::at(&path))?;
        let _lock = lock::acquire(&path).await.map_err(control_plane::Error::at(&path))?;
        self.start_daemon().await?;
        if !path.exists() {
            file::replace(&path, self.file.text.as_bytes(), Access::PRIVATE)
                .map_err(control_plane::Error::at(&path))?;
            host::journal(&path.to_string_lossy(), "", &self.file.text);
            self.progress.report(format_args!("Created {}", path.display()));
        }
        let result = Box::pin(self.take_steps()).await;
        if result.is_err() {
            self.record(None).await;
        }
        result
    }

    async fn take_steps(&mut self) -> Result<Outcome, Error> {
        let mut reported = [String::new(), String::new()];
        let mut unchanged_since = Instant::now();
        // A kube-apiserver in a crash loop would reset `unchanged_since` forever.
        let mut last_work = Instant::now();
        let mut attempts = 0;
        loop {
            // The kube-apiserver of this node may be restarting.
            let decision =
                Box::pin(self.decide()).await.unwrap_or_else(|error| Decision::unavailable(&error));
            let lines =
                describe::lines(&self.files, &decision.servers, &decision.absent, &decision.step);
            if lines != reported {
                let changed =
                    lines.iter().zip(&reported).filter(|(new, old)| new != old && !new.is_empty());
                changed.for_each(|(line, _)| self.progress.report(line));
                reported = lines;
                unchanged_since = Instant::now();
            }
            self.check_file_unchanged()?;
            if let Some(pod) = self.pod.as_ref().filter(|_| decision.holds_lease) {
                pod.update_own_turn().await?;
            }

            match &decision.step {
                Step::Done => return self.finish().await,
                Step::Blocked(blocker) => {
                    let wait = self.options.limits.wait;
                    let is_hopeless =
                        blocker.needs_operator() || matches!(blocker, Blocker::RestartFailed(_));
                    let limit = if is_hopeless { OPERATOR_GRACE.min(wait) } else { wait };
                    if unchanged_since.elapsed() >= limit || last_work.elapsed() >= 3 * wait {
                        let drift = self.record(None).await;
                        let blocker = blocker.clone();
                        return Ok(Outcome::Blocked { blocker, nodes: decision.unfinished, drift });
                    }
                    sleep(POLL).await;
                    continue;
                }
                Step::Restart if unchanged_since.elapsed() < STEADY => {
                    sleep(POLL).await;
                    continue;
                }
                Step::Reencrypt => {
                    attempts += 1;
                    match Box::pin(self.reencrypt(&decision.servers)).await {
                        Ok(None) => {
                            attempts = 0;
                            last_work = Instant::now();
                            continue;
                        }
                        Ok(Some(failed)) if attempts == MAX_ATTEMPTS => {
                            self.record(Some(&failed)).await;
                            return Ok(Outcome::Incomplete(Box::new(failed)));
                        }
                        Err(error) if attempts == MAX_ATTEMPTS => return Err(error),
                        Err(error) => {
                            self.progress.report(format_args!("Trying again after: {error}"))
                        }
                        Ok(Some(_)) => {}
                    }
                    sleep(RETRY_DELAY).await;
                }
                step => self.change_node(step, &decision.own_name).await?,
            }
            last_work = Instant::now();
        }
    }

    /// Performs a step that edits the manifest or the EncryptionConfiguration.
    async fn change_node(&mut self, step: &Step, own_name: &str) -> Result<(), Error> {
        let text = match *step {
            Step::Write(position) => {
                if position == WRITE {
                    self.store_flags_in_kubeadm().await?;
                }
                self.removed_identity |= self.files.removes_identity(position);
                self.files.text(position)
            }
            Step::CatchUp => self.files.text(WRITE),
            Step::AddTemporaryIdentity => self.files.with_temporary_identity(),
            Step::RemoveTemporaryIdentity => {
                self.files.without_temporary_identity().map(str::to_owned)
            }
            _ => {
                let pod = self.pod.as_mut().expect("the rules restart only a static pod");
                pod.restart(own_name, self.progress).await?;
                self.node.manifest = Some(pod.current.clone());
                return Ok(());
            }
        };
        let text = text.expect("the rules choose only files of the sequence");
        let path = &self.node.file;
        let is_generated_file = matches!(step, Step::Write(_) | Step::CatchUp);
        let keep_copy = is_generated_file && self.files.current == START;
        host::replace_file(path, &text, keep_copy, &self.node.socket)
            .map_err(control_plane::Error::at(path))?;
        host::journal(&path.to_string_lossy(), &self.file.text, &text);
        self.progress.report(format_args!("Updated {}", path.display()));

        self.has_changed_file |= is_generated_file && self.files.current < WRITE;
        self.files = self.options.request.sequence(&text, &self.node)?;
        self.file = config_file(text, &self.node)?;
        self.objects = None;
        if let Some(reencryption) = &mut self.reencryption {
            reencryption.servers = None;
        }
        Ok(())
    }

    /// Observes the cluster, and applies the rules and the guards.
    pub(super) async fn decide(&mut self) -> Result<Decision, Error> {
        let node = &mut self.node;
        node.process = Node::inspect(Some(&node.file), &node.socket)?.process;
        let own_address = node.apiserver_address();
        let observed = ApiServers::observe(&mut self.clients.kubernetes, own_address).await?;
        let Some(own) = observed.own(own_address).cloned() else {
            return Ok(Decision::unavailable(&"kube-apiserver on this node does not respond"));
        };
        let others: Vec<_> =
            observed.responding.iter().filter(|server| **server != own).cloned().collect();
        let absent: Vec<_> = observed.absent.iter().map(|absent| absent.name.clone()).collect();
        let objects = self.compare_objects(&own).await?;
        let is_reencrypted = self.review_reencryption(&observed);
        let turn = match &self.pod {
            Some(pod) => pod.turn().await?.map(|turn| (pod.holds(&turn), turn)),
            None => None,
        };
        let holds_lease = turn.as_ref().is_some_and(|(is_own, _)| *is_own);

        let view = View {
            files: &self.files,
            removals: self.options.request.removals,
            // A file that this command has generated is recognized by its hash, however new it is.
            is_file_new: self.files.current == START
                && self.node.read_file()?.is_some_and(|file| file.is_new),
            own: &own,
            others: &others,
            absent: &absent,
            can_add_flags: self.pod.as_ref().is_some_and(StaticPod::lacks_flags),
            objects,
            is_reencrypted,
        };
        let step = view.next_step();
        let mut conditions = self.conditions(&step).await;
        conditions.other_turn = turn.filter(|_| !holds_lease).map(|(_, turn)| turn);
        let step = guards::hold(&step, &view, &conditions).map_or(step, Step::Blocked);

        let last = Some(self.files.last(view.removals));
        let is_unfinished = |server: &&ApiServer| {
            let is_temporary =
                server.file_hash.as_ref().is_some_and(|hash| self.files.is_temporary(hash));
            **server == own || view.position(server) < last || is_temporary
        };
        let mut unfinished: Vec<_> =
            view.servers().filter(is_unfinished).map(|server| server.name.clone()).collect();
        unfinished.extend(absent.iter().cloned());
        unfinished.sort();
        Ok(Decision {
            step,
            servers: observed.responding,
            absent,
            own_name: own.name,
            unfinished,
            holds_lease,
        })
    }

    async fn conditions(&self, step: &Step) -> Conditions {
        if !matches!(step, Step::Restart | Step::Repair | Step::Write(_)) {
            return Conditions::default();
        }
        let socket = &self.node.socket;
        let running = self.node.process.as_ref().zip(self.pod.as_ref());
        Conditions {
            other_turn: None,
            etcd_error: self.clients.etcd.check_health().await.err().map(|error| error.to_string()),
            key_id: daemon::current_key_id(socket).await.ok(),
            is_socket_hidden: socket.exists()
                && Process::find_apiservers(socket).iter().any(|process| !process.sees(socket)),
            is_foreign_process: running.is_some_and(|(process, pod)| {
                guards::is_foreign_process(&pod.current.split_command_line(), &process.command_line)
            }),
        }
    }

    /// Compares etcd with the file on this node, if the rules may need the result.
    async fn compare_objects(&mut self, own: &ApiServer) -> Result<Objects, Error> {
        let has_no_flags = own.file_hash.is_none();
        if !has_no_flags && !self.files.lacks_identity() {
            return Ok(Objects::default());
        }
        if let Some((objects, _)) = self.objects.filter(|(_, time)| time.elapsed() < SCAN_LIFETIME)
        {
            return Ok(objects);
        }
        let inventory = self.scan(has_no_flags).await?;
        let mut objects = self.summarize(&inventory);
        let of_daemon = inventory
            .only(|stored| drift::needs_daemon(stored, &self.file.config, &self.node.socket));
        if has_no_flags && of_daemon.count(|_| true).objects > 0 {
            let plugin = Plugin::connect(&self.node.socket).await?;
            match data_keys::verify(&of_daemon, &plugin).await.verdict() {
                Verdict::Decryptable => {}
                Verdict::Undecryptable => objects.are_undecryptable = true,
                Verdict::NotTested => return Err(Error::VaultUnavailable),
            }
        }
        self.objects = Some((objects, Instant::now()));
        Ok(objects)
    }

    fn summarize(&self, inventory: &Inventory) -> Objects {
        let facts =
            Facts { node: &self.node, file: &self.file, cluster: None, objects: Some(inventory) };
        let drift = drift::detect(facts);
        Objects {
            are_encrypted: inventory.count(|stored| !stored.is_unencrypted()).objects > 0,
            are_undecryptable: drift
                .iter()
                .any(|drift| matches!(drift, Drift::MissingProvider { .. })),
            need_identity: drift
                .iter()
                .any(|drift| matches!(drift, Drift::UnencryptedObjects { .. })),
        }
    }

    /// The names in etcd of the resources that could not be read without the temporary `identity`.
    fn needing_identity(&self, inventory: &Inventory) -> Result<Vec<String>, Error> {
        let Some(original) = self.files.without_temporary_identity() else { return Ok(Vec::new()) };
        let file = config_file(original.to_owned(), &self.node)?;
        let drift = drift::detect(Facts {
            node: &self.node,
            file: &file,
            cluster: None,
            objects: Some(inventory),
        });
        let resources = drift.into_iter().filter_map(|drift| match drift {
            Drift::UnencryptedObjects { resource, .. } => Some(resource),
            _ => None,
        });
        Ok(resources.collect())
    }

    /// The resources to re-encrypt. If empty, everything that the file covers.
    async fn select_resources(&mut self) -> Result<Vec<String>, Error> {
        let discovery = self.clients.kubernetes.discover().await?;
        // The file may name a custom resource that is not installed.
        let unknown = discovery.unknown(self.files.resources.iter().map(String::as_str));
        let mut resources = self.files.resources.clone();
        resources.retain(|name| unknown.iter().all(|unknown| unknown.name != *name));

        if self.files.has_temporary_identity() {
            let inventory = self.scan(false).await?;
            let unreadable = self.needing_identity(&inventory)?;
            let apis = unreadable.iter().filter_map(|stored_name| discovery.api(stored_name));
            resources.extend(apis.map(|api| api.name.clone()));
        } else if self.files.has_wildcard && self.options.request.resource == SECRETS {
            resources.clear();
        }
        Ok(resources)
    }

    pub(super) async fn scan(&mut self, keep_data_keys: bool) -> Result<Inventory, Error> {
        let empty = Inventory::new(keep_data_keys, self.file.config.prefixes());
        Ok(scan::scan(&mut self.clients.etcd, &empty).await?.0)
    }

    /// Forgets the last re-encryption if a kube-apiserver may have written differently since. Returns whether it is
    /// recent, and no kube-apiserver has changed its file.
    fn review_reencryption(&mut self, observed: &ApiServers) -> bool {
        let equivalent = self.files.equivalent_hashes();
        let writes_as_expected = |server: &ApiServer| match &server.file_hash {
            Some(loaded) => equivalent.iter().any(|hash| loaded.starts_with(hash)),
            None => self.files.ends_unencrypted,
        };
        if !observed.absent.is_empty() || !observed.responding.iter().all(writes_as_expected) {
            self.reencryption = None;
        }
        self.reencryption.as_ref().is_some_and(|last| {
            last.finished.elapsed() < SCAN_LIFETIME
                && last.servers == Some(loaded_files(&observed.responding))
        })
    }

    /// Returns the result if it is not complete.
    async fn reencrypt(&mut self, servers: &[ApiServer]) -> Result<Option<engine::Outcome>, Error> {
        // The objects come first. If the ConfigMap stays without the flags, that is reported as drift.
        if let Err(error) = self.store_flags_in_kubeadm().await {
            self.progress.report(format_args!("Warning: {error}"));
        }
        let resources = self.select_resources().await?;
        let previous = self.reencryption.take();
        let job = Job {
            resources: &resources,
            equivalent_files: &self.files.equivalent_hashes(),
            settled_key: previous.as_ref().map(|last| last.result.expected.key_id.as_str()),
            scope: Scope::Everything,
        };
        let Options { settings, limits, .. } = self.options;
        let engine = Engine { node: &self.node, settings, limits, progress: self.progress };
        self.objects = None;
        let result = engine.run(&mut self.clients, &job).await?;
        self.found_unencrypted |= result.found_unencrypted;
        if !result.is_complete() {
            return Ok(Some(result));
        }
        if let Some(resource) = self.needing_identity(&result.objects)?.pop() {
            return Err(Error::StillUnencrypted(resource));
        }
        self.objects = Some((self.summarize(&result.objects), Instant::now()));
        let servers = Some(loaded_files(servers));
        self.reencryption = Some(Reencryption { result, finished: Instant::now(), servers });
        Ok(None)
    }

    async fn finish(&mut self) -> Result<Outcome, Error> {
        let result = self.reencryption.take().expect("the rules finish only after a scan").result;
        let has_kms_provider =
            self.file.config.providers().any(|provider| provider.kms_name().is_some());
        let encrypted = result.objects.count(|stored| !stored.is_unencrypted()).objects;
        if self.files.writes_unencrypted && !has_kms_provider && encrypted == 0 {
            self.update_kubeadm(Direction::Disable).await?;
        }
        let drift = self.record(Some(&result)).await;
        Ok(Outcome::Finished {
            result: Box::new(result),
            has_kms_provider,
            // Another node may have re-encrypted the objects.
            leaves_unencrypted_revisions: self.files.direction == Direction::Enable
                && (self.found_unencrypted || self.has_changed_file),
            removed_identity: self.removed_identity,
            drift,
        })
    }

    /// Detects drift with whatever can be observed.
    pub(super) async fn detect_drift(&mut self, objects: Option<&Inventory>) -> Vec<Drift> {
        let file = self.node.read_file().ok().flatten().unwrap_or_default();
        let cluster =
            ClusterFacts::observe(&mut self.clients.kubernetes, &self.node, &file).await.ok();
        drift::detect(Facts { node: &self.node, file: &file, cluster: cluster.as_ref(), objects })
    }

    /// Leaves the state of the cluster for `status` and the alerts, so that they need not wait for the timer. Returns the
    /// drift.
    async fn record(&mut self, result: Option<&engine::Outcome>) -> Vec<Drift> {
        let drift = match result {
            Some(result) => self.detect_drift(Some(&result.objects)).await,
            None => {
                let objects = self.scan(false).await.ok();
                self.detect_drift(objects.as_ref()).await
            }
        };
        let state_dir = &self.options.settings.state_dir;
        let mut report = ScanReport::default();
        if self.file.names_daemon(&self.node.socket) || !drift.is_empty() {
            let now = node_time();
            report = ScanReport { baseline: None, ..ScanReport::read(state_dir) };
            report.set_drift(drift.iter().map(Drift::to_report), now);
            report.last_scan = result.map(|result| result.completed_scan(now)).or(report.last_scan);
        }
        if let Err(error) = report.write(state_dir) {
            self.progress.report(format_args!(
                "Warning: `status` and the alerts cannot show this result: {}: {error}",
                state_dir.display()
            ));
        }
        drift
    }

    /// Waits for a kube-apiserver that is restarting. If none responds in time, the next request reports why.
    async fn wait_for_api(&self) {
        let start = Instant::now();
        let limit = OPERATOR_GRACE.min(self.options.limits.wait);
        while self.clients.kubernetes.discover().await.is_err() && start.elapsed() < limit {
            sleep(POLL).await;
        }
    }

    /// Refuses a rollout that could not be finished. Returns a warning if another tool may undo it.
    pub(super) async fn check_cluster(&self) -> Result<Option<Warning>, Error> {
        let request = &self.options.request;
        let kubernetes = &self.clients.kubernetes;
        let discovery = kubernetes.discover().await?;
        let is_already_enabled = self.files.last(request.removals) == self.files.current;
        let (kubeadm_change, kubeadm_error) = match self.kubeadm_change(Direction::Enable).await {
            Ok(change) => (change, None),
            // A kube-apiserver that needs a repair may be unable to read the ConfigMap, or the Nodes.
            Err(_) if is_already_enabled => (None, None),
            Err(Error::Kubeadm(error)) => (None, Some(error)),
            Err(error) => return Err(error),
        };
        let installer = match Installer::detect(kubernetes).await {
            Err(_) if is_already_enabled => None,
            result => result?,
        };
        let facts = guards::ClusterFacts {
            minor_version: kubernetes.minor_version().await?,
            unknown_option: discovery.unknown([request.resource.as_str()].into_iter()).pop(),
            unknown_in_file: discovery.unknown(self.file.config.named_resources()),
            kubeadm_error,
            is_already_enabled,
            installer,
        };
        guards::check_cluster(request.direction, facts)?;
        let adds_flags =
            kubeadm_change.is_some() || self.pod.as_ref().is_some_and(StaticPod::lacks_flags);
        Ok(guards::warning(request.direction, installer, adds_flags))
    }

    /// kube-apiserver cannot start with a provider whose plugin does not work.
    async fn start_daemon(&self) -> Result<(), Error> {
        if self.options.manages_units {
            host::systemctl("stop vault-kms-proxy-reencrypt.service")?;
        }
        if self.files.direction == Direction::Disable {
            return Ok(());
        }
        if self.options.manages_units {
            host::systemctl("enable --now vault-kms-proxy.socket vault-kms-proxy.service")?;
        }
        let start = Instant::now();
        while let Err(error) = daemon::current_key_id(&self.node.socket).await {
            if start.elapsed() >= DAEMON_START {
                return Err(error.into());
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    fn check_file_unchanged(&self) -> Result<(), Error> {
        if self.node.require_file()?.text != self.file.text {
            return Err(Error::FileChanged(self.node.file.clone()));
        }
        Ok(())
    }

    /// How kubeadm's ConfigMap must change. `None` if it need not, or if this run leaves it alone.
    pub(super) async fn kubeadm_change(
        &self,
        direction: Direction,
    ) -> Result<Option<kubeadm::Change>, Error> {
        let Some(pod) = &self.pod else { return Ok(None) };
        let config_map = self.clients.kubernetes.find(KUBEADM_CONFIG).await?.unwrap_or_default();
        Ok(match direction {
            Direction::Enable => kubeadm::add_flags(&config_map, &pod.wanted, &self.node.socket)?,
            Direction::Disable => kubeadm::remove_flags(&config_map)?,
        })
    }

    async fn store_flags_in_kubeadm(&self) -> Result<(), Error> {
        match self.files.direction {
            Direction::Enable => self.update_kubeadm(Direction::Enable).await,
            Direction::Disable => Ok(()),
        }
    }

    async fn update_kubeadm(&self, direction: Direction) -> Result<(), Error> {
        let Some(change) = self.kubeadm_change(direction).await? else { return Ok(()) };
        let patched = self
            .clients
            .kubernetes
            .any(async |client| client.change(Method::PATCH, KUBEADM_CONFIG, &change.patch).await);
        if let Err(error) = patched.await {
            // Another node may have been faster.
            let is_done = self.kubeadm_change(direction).await?.is_none();
            return if is_done { Ok(()) } else { Err(error.about("kubeadm-config").into()) };
        }
        host::journal("kubeadm's ClusterConfiguration", &change.before, &change.after);
        self.progress.report(match direction {
            Direction::Enable => {
                "Stored the flags in the ConfigMap kubeadm-config, for upgrades and new nodes"
            }
            Direction::Disable => "Removed the flags from the ConfigMap kubeadm-config",
        });
        Ok(())
    }
}

// === impl Decision ===

impl Decision {
    fn unavailable(cause: &dyn std::fmt::Display) -> Self {
        Self {
            step: Step::Blocked(Blocker::Unavailable(cause.to_string())),
            servers: Vec::new(),
            absent: Vec::new(),
            own_name: String::new(),
            unfinished: Vec::new(),
            holds_lease: false,
        }
    }
}

fn loaded_files(servers: &[ApiServer]) -> Vec<(String, Option<String>)> {
    servers.iter().map(|server| (server.address.clone(), server.file_hash.clone())).collect()
}

fn node_facts(node: &Node, options: &Options<'_>) -> NodeFacts {
    let can_see_flags = node.manifest.is_some() || node.process.is_some();
    let non_root = node.manifest.as_ref().and_then(|manifest| manifest.non_root_user());
    let without_access = non_root.filter(|(uid, groups)| {
        let user = User::with_ids(*uid, groups.clone());
        !user.can_connect(&node.socket) || !user.can_read_mounted(&node.file)
    });
    NodeFacts {
        has_apiserver: node.has_apiserver(&options.location),
        has_file_flag: can_see_flags.then(|| node.apiserver_flag(FILE_FLAG).is_some()),
        has_manifest: node.manifest.is_some(),
        second_manifest: node.manifest.as_ref().and_then(|_| host::second_manifest()),
        user_without_access: without_access.map(|(uid, _)| uid),
    }
}

/// The file for a kube-apiserver that has none yet. It writes unencrypted objects, and can read what the daemon encrypts.
fn first_file(options: &Options<'_>, node: &Node) -> Result<ConfigFile, Error> {
    let sequence = options.request.sequence(files::UNENCRYPTED, node)?;
    config_file(sequence.text(READ).expect("every sequence has this file"), node)
}

fn config_file(text: String, node: &Node) -> Result<ConfigFile, Error> {
    let config = EncryptionConfig::parse(&text)
        .map_err(|source| control_plane::Error::InvalidFile { path: node.file.clone(), source })?;
    Ok(ConfigFile { text, config, is_new: true })
}
