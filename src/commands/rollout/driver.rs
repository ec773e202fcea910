//! Runs a [rollout](super) on this node: observes the cluster, applies the [rules](super::rules)
//! and [`guards`], and performs the resulting step.
//!
//! See [`files`] for the terms *plan*, *stage*, *target provider* and *temporary `identity`*. *The
//! file* is the EncryptionConfiguration. *Drift* is any way in which the control plane differs from
//! its intended encryption setup; see [`drift`].

use std::time::Duration;

use reqwest::Method;
use tokio::time::{Instant, sleep};

use super::files::{self, Direction, READ_STAGE, RolloutPlan, START_STAGE, WRITE_STAGE};
use super::guards::{self, Conditions, NodeFacts, Warning};
use super::host::BackupRetention;
use super::restart::StaticPod;
use super::rules::{Blocker, ObjectSummary, Step, View};
use super::{Error, Options, Outcome, describe, host, kubeadm};
use crate::clock::node_time;
use crate::commands::control_plane::apiservers::{ApiServer, ApiServers};
use crate::commands::control_plane::daemon::{self, Plugin};
use crate::commands::control_plane::dek_verification::{self, OnUndecryptable, Verdict};
use crate::commands::control_plane::drift::{self, ClusterFacts, DriftCheck};
use crate::commands::control_plane::installer::Installer;
use crate::commands::control_plane::inventory::Inventory;
use crate::commands::control_plane::kubernetes::KUBEADM_CONFIG;
use crate::commands::control_plane::manifest::ENCRYPTION_CONFIG_FLAG;
use crate::commands::control_plane::node::{ConfigFile, Node};
use crate::commands::control_plane::process::Process;
use crate::commands::control_plane::progress::{Activity, Progress};
use crate::commands::control_plane::readability;
use crate::commands::control_plane::resource::Groups;
use crate::commands::control_plane::{self, Clients, MIN_MINOR_VERSION, lock, scan};
use crate::commands::encryption_config::EncryptionConfig;
use crate::commands::reencrypt::engine::{self, Engine, Job, Scope};
use crate::commands::reencrypt::permissions::Permissions;
use crate::file::{self, Access, User};
use crate::telemetry::scan_report::ScanReport;

/// The interval between observations of the cluster.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How long to wait for a newly started daemon to report a key ID.
const DAEMON_START_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of failed re-encryption attempts after which the command gives up.
const MAX_REENCRYPTION_ATTEMPTS: u32 = 4;

/// The delay between re-encryption attempts.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// How long a scan result remains valid. The lifetime is deliberately too short for a
/// kube-apiserver to load a different file and switch back. Such a switch would invalidate the
/// result without being noticed.
const SCAN_LIFETIME: Duration = Duration::from_secs(30);

/// How long a problem that requires operator action must persist before the command exits. The
/// operator may have just fixed it, and kube-apiserver takes up to a minute to reload its
/// EncryptionConfiguration.
const OPERATOR_GRACE_PERIOD: Duration = Duration::from_secs(90);

/// How long all kube-apiservers must have been ready before the next one restarts. This gives a
/// load balancer time to put the previously restarted server back into service.
const MIN_STABLE_TIME: Duration = Duration::from_secs(20);

/// How long the command may go without completing a step, as a multiple of
/// [`Limits::wait`](engine::Limits::wait). This bounds the wait even if the observed state keeps
/// changing.
const MAX_STALL_FACTOR: u32 = 3;

/// The state of a rollout on this node.
pub(crate) struct Rollout<'a> {
    pub(super) options: &'a Options<'a>,
    pub(super) progress: &'a Progress,
    pub(super) node: Node,
    pub(super) clients: Clients,
    /// The kube-apiserver static pod. `None` if this run does not manage the manifest.
    pub(super) pod: Option<StaticPod>,
    /// The EncryptionConfiguration as this command last read or wrote it. If the file does not
    /// exist yet, this is the content that it will be created with.
    pub(super) file: ConfigFile,
    pub(super) plan: RolloutPlan,
    /// The groups of the built-in resources, which [`Self::check_cluster`] discovers.
    pub(super) groups: Groups,
    /// The latest comparison of etcd with the EncryptionConfiguration, and when it was made.
    object_summary: Option<(ObjectSummary, Instant)>,
    reencryption: Option<Reencryption>,
    /// Whether this run advanced the file from a stage before [`WRITE_STAGE`]. If so, objects may
    /// have been stored with another provider until this run.
    has_changed_file: bool,
    /// Whether this run found unencrypted objects that needed encrypting.
    found_unencrypted: bool,
    /// Whether this run permanently removed the `identity` provider.
    removed_identity: bool,
}

/// The record of the last successful re-encryption. The record is discarded as soon as any
/// kube-apiserver might be writing with a different provider.
struct Reencryption {
    result: engine::Outcome,
    finished_at: Instant,
    /// For each kube-apiserver, its address and the hash of the file that it had loaded during the
    /// re-encryption. `None` if this node's file has changed since the re-encryption.
    servers: Option<Vec<(String, Option<String>)>>,
}

/// An observation of the cluster and the step chosen from it.
pub(super) struct Decision {
    pub(super) step: Step,
    /// The kube-apiservers that responded.
    pub(super) servers: Vec<ApiServer>,
    /// The nodes whose kube-apiserver did not respond.
    pub(super) absent: Vec<String>,
    /// The name of this node.
    own_name: String,
    /// The nodes on which the command still has to run.
    unfinished: Vec<String>,
    /// Whether this node holds the [restart Lease](super::restart), which allows only one
    /// kube-apiserver to restart at a time.
    holds_lease: bool,
}

// === impl Rollout ===

impl<'a> Rollout<'a> {
    /// Reads this node's manifest and EncryptionConfiguration, and prepares the rollout. Does not
    /// contact any server.
    ///
    /// # Errors Fails if those files cannot be read or cannot be changed safely.
    pub(crate) fn try_new(options: &'a Options<'a>, progress: &'a Progress) -> Result<Self, Error> {
        let Options { request, location, settings, .. } = options;
        let node = Node::inspect(location.file.as_deref(), &settings.socket.path)?;
        let facts = node_facts(&node, options)?;
        let has_encryption_config_flag = facts.has_encryption_config_flag;
        guards::check_node(request.direction, facts)?;

        let file = match node.read_file()? {
            Some(file) => file,
            None if has_encryption_config_flag == Some(false) && options.manages_flags => {
                initial_file(options, &node)?
            }
            None => return Err(control_plane::Error::MissingFile(node.file).into()),
        };
        let plan = request.compute_plan(&file.text, &node)?;
        let mut clients = Clients::try_new(location, &node)?;
        let pod = if options.manages_flags {
            StaticPod::try_new(&node, &mut clients.kubernetes)?
        } else {
            None
        };

        Ok(Self {
            options,
            progress,
            node,
            clients,
            pod,
            file,
            plan,
            groups: Groups::default(),
            object_summary: None,
            reencryption: None,
            has_changed_file: false,
            found_unencrypted: false,
            removed_identity: false,
        })
    }

    /// Whether this node's EncryptionConfiguration already writes with the target provider.
    pub(crate) fn has_switched_provider(&self) -> bool {
        self.plan.uses_target_for_writes
    }

    /// Performs one step at a time until the goal is reached or the wait for a blocker times out.
    pub(crate) async fn apply(mut self) -> Result<Outcome, Error> {
        let activity = self.progress.begin_command();
        // Taking the lock creates a file, so first give a refusal the chance to change nothing.
        if !self.pod.as_ref().is_some_and(StaticPod::is_restarting) {
            self.wait_for_api().await;
            self.check_cluster().await?;
        }
        let path = self.node.file.clone();
        host::create_parent_directory(&path).map_err(control_plane::Error::at(&path))?;
        let _lock = lock::acquire(&path).await.map_err(control_plane::Error::at(&path))?;

        // Another command may have changed the node until now, so gather all facts again.
        self = Self::try_new(self.options, self.progress)?;
        if self.node.file != path {
            return Err(Error::FileChanged(path));
        }
        if let Some(pod) = &self.pod {
            pod.resume_restart(self.progress).await?;
        }
        self.wait_for_api().await;
        if let Some(warning) = self.check_cluster().await? {
            self.progress.report(format_args!("Warning: {warning}"));
        }

        self.prepare_services().await?;
        if !path.exists() {
            file::replace(&path, &self.file.text, Access::PRIVATE)
                .map_err(control_plane::Error::at(&path))?;
            host::log_change(&path.to_string_lossy(), "", &self.file.text);
            self.progress.report(format_args!("Created {}", path.display()));
        }

        let result = Box::pin(self.take_steps(&activity)).await;
        if result.is_err() {
            self.save_scan_report(None).await;
        }
        result
    }

    /// The main loop: observes the cluster, chooses a step, and performs it.
    async fn take_steps(&mut self, activity: &Activity<'_>) -> Result<Outcome, Error> {
        let mut reported_lines = [String::new(), String::new()];
        let mut unchanged_since = Instant::now();
        // Track the time of the last step separately. A crash-looping kube-apiserver keeps
        // resetting `unchanged_since`, so a timeout based on that alone would never expire.
        let mut last_step_at = Instant::now();
        let mut attempts = 0;
        loop {
            // An error here is not fatal, because the local kube-apiserver may be restarting.
            let decision =
                Box::pin(self.decide()).await.unwrap_or_else(|error| Decision::unavailable(&error));
            let lines = describe::progress_lines(
                &self.plan,
                &decision.servers,
                &decision.absent,
                &decision.step,
            );
            activity.describe(describe::activity(&decision.step));
            if lines != reported_lines {
                self.report_changed_lines(&lines, &reported_lines);
                reported_lines = lines;
                unchanged_since = Instant::now();
            }

            self.check_file_unchanged()?;
            if let Some(pod) = self.pod.as_ref().filter(|_| decision.holds_lease) {
                pod.release_or_reset_lease().await?;
            }

            match &decision.step {
                Step::Done => return self.finish().await,
                Step::Blocked(blocker) => {
                    if self.has_timed_out(blocker, unchanged_since, last_step_at) {
                        let drift = self.save_scan_report(None).await;
                        let blocker = blocker.clone();
                        return Ok(Outcome::Blocked { blocker, nodes: decision.unfinished, drift });
                    }
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                Step::Restart if unchanged_since.elapsed() < MIN_STABLE_TIME => {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                Step::Reencrypt => {
                    attempts += 1;
                    match Box::pin(self.reencrypt(&decision.servers)).await {
                        Ok(None) => {
                            attempts = 0;
                            last_step_at = Instant::now();
                            continue;
                        }
                        Ok(Some(incomplete))
                            if attempts == MAX_REENCRYPTION_ATTEMPTS || incomplete.is_etcd_full =>
                        {
                            self.save_scan_report(Some(&incomplete)).await;
                            return Ok(Outcome::Incomplete(Box::new(incomplete)));
                        }
                        Err(error) if attempts == MAX_REENCRYPTION_ATTEMPTS => return Err(error),
                        Err(error) => {
                            self.progress.report(format_args!("Retrying after an error: {error}"))
                        }
                        Ok(Some(_)) => {}
                    }
                    let _activity = self.progress.begin("Waiting before the next attempt");
                    sleep(RETRY_DELAY).await;
                }
                step => self.change_node(step, &decision.own_name).await?,
            }
            last_step_at = Instant::now();
        }
    }

    /// Reports each non-empty progress line that differs from its previous version.
    fn report_changed_lines(&self, lines: &[String], previous_lines: &[String]) {
        for (line, previous_line) in lines.iter().zip(previous_lines) {
            if line != previous_line && !line.is_empty() {
                self.progress.report(line);
            }
        }
    }

    /// Whether to stop waiting for `blocker` to clear.
    fn has_timed_out(
        &self,
        blocker: &Blocker,
        unchanged_since: Instant,
        last_step_at: Instant,
    ) -> bool {
        if matches!(blocker, Blocker::ProviderInUse(_) | Blocker::NotScanned(_)) {
            return true; // waiting would only repeat the re-encryption
        }
        let wait = self.options.limits.wait;
        let needs_intervention =
            blocker.needs_operator() || matches!(blocker, Blocker::RestartFailed(_));
        let timeout = if needs_intervention { OPERATOR_GRACE_PERIOD.min(wait) } else { wait };
        unchanged_since.elapsed() >= timeout || last_step_at.elapsed() >= MAX_STALL_FACTOR * wait
    }

    /// Performs a step that edits the manifest or the EncryptionConfiguration.
    async fn change_node(&mut self, step: &Step, own_name: &str) -> Result<(), Error> {
        let next_text = match *step {
            Step::AdvanceTo(stage) => {
                if stage == WRITE_STAGE {
                    self.store_flags_in_kubeadm().await?;
                }
                self.removed_identity |= self.plan.removes_identity(stage);
                self.plan.text_at(stage).map(String::into_bytes)
            }
            Step::CatchUp => self.plan.text_at(WRITE_STAGE).map(String::into_bytes),
            Step::AddTemporaryIdentity => {
                self.plan.with_temporary_identity().map(String::into_bytes)
            }
            Step::RemoveTemporaryIdentity => self.plan.without_temporary_identity(),
            _ => {
                let pod = self.pod.as_mut().expect("the rules only restart static pods");
                pod.restart(own_name, self.progress).await?;
                self.node.manifest = Some(pod.current.clone());
                return Ok(());
            }
        };
        let text = next_text.expect("the rules only choose files in the plan");

        let path = &self.node.file;
        let is_generated_file = matches!(step, Step::AdvanceTo(_) | Step::CatchUp);
        let retention = if is_generated_file && self.plan.current_stage == START_STAGE {
            BackupRetention::Keep
        } else {
            BackupRetention::Delete
        };
        let backup = host::replace_file(path, &text, retention, &self.node.socket)
            .map_err(control_plane::Error::at(path))?;
        host::log_change(&path.to_string_lossy(), &self.file.text, &text);
        self.progress.report(format_args!("Updated {}", path.display()));
        if let Some(backup) = backup {
            self.progress.report(format_args!(
                "Kept the previous file, including any static keys, as {}",
                backup.display()
            ));
        }

        self.has_changed_file |= is_generated_file && self.plan.current_stage < WRITE_STAGE;
        self.plan = self.options.request.compute_plan(&text, &self.node)?;
        self.file = parse_config_file(text, &self.node)?;
        self.object_summary = None;
        if let Some(reencryption) = &mut self.reencryption {
            reencryption.servers = None;
        }
        Ok(())
    }

    /// Observes the cluster and chooses the next step by applying the rules and guards.
    pub(super) async fn decide(&mut self) -> Result<Decision, Error> {
        let node = &mut self.node;
        node.process = Node::inspect(Some(&node.file), &node.socket)?.process;
        let own_address = node.apiserver_address();
        let observed = ApiServers::observe(&mut self.clients.kubernetes, own_address).await?;
        let Some(own) = observed.local(own_address).cloned() else {
            let cause = format!("kube-apiserver on this node {}", observed.describe_absence());
            return Ok(Decision::unavailable(&cause));
        };
        let others: Vec<_> =
            observed.responding.iter().filter(|server| **server != own).cloned().collect();
        let absent: Vec<_> = observed.absent.iter().map(|absent| absent.name.clone()).collect();

        let objects = self.compare_objects(&own).await?;
        let is_reencrypted = self.revalidate_reencryption(&observed);
        let lease_holder = match &self.pod {
            Some(pod) => pod.lease_holder().await?,
            None => None,
        };
        let holds_lease = match (&self.pod, &lease_holder) {
            (Some(pod), Some(holder)) => pod.is_holder(holder),
            _ => false,
        };

        let view = View {
            plan: &self.plan,
            removals: self.options.request.removals,
            // The file's age helps distinguish a pending reload from an unrelated file. That is
            // only necessary for the starting file: a generated file lists the hashes of its
            // predecessors, which identify a kube-apiserver that has not reloaded yet.
            is_file_new: self.plan.current_stage == START_STAGE
                && self.node.read_file()?.is_some_and(|file| file.recently_modified),
            own: &own,
            others: &others,
            absent: &absent,
            can_add_flags: self.pod.as_ref().is_some_and(StaticPod::lacks_flags),
            objects,
            is_reencrypted,
        };
        let proposed_step = view.next_step();
        let mut conditions = self.gather_conditions(&proposed_step).await;
        conditions.other_lease_holder = lease_holder.filter(|_| !holds_lease);
        conditions.removal_blocker = Box::pin(self.check_removal(&proposed_step)).await?;
        let blocker = guards::find_blocker(&proposed_step, &view, &conditions);
        let step = match blocker.map_or(proposed_step, Step::Blocked) {
            // A server was reached, so the usual advice to start it may be wrong.
            Step::Blocked(Blocker::Absent(nodes)) if observed.query_errors.is_some() => {
                let cause = format!(
                    "kube-apiserver on {} {}. If a node has been permanently removed, delete its \
                     Node object",
                    nodes.join(", "),
                    observed.describe_absence()
                );
                Step::Blocked(Blocker::Unavailable(cause))
            }
            step => step,
        };

        let unfinished = unfinished_nodes(&view);
        Ok(Decision {
            step,
            servers: observed.responding,
            absent,
            own_name: own.name,
            unfinished,
            holds_lease,
        })
    }

    /// If `step` removes a provider, checks that the next file can still read every
    /// object. This covers all of etcd, whichever resources were re-encrypted.
    async fn check_removal(&self, step: &Step) -> Result<Option<Blocker>, Error> {
        let next_text = match *step {
            Step::AdvanceTo(stage) if stage > WRITE_STAGE => {
                self.plan.text_at(stage).map(String::into_bytes)
            }
            Step::RemoveTemporaryIdentity => self.plan.without_temporary_identity(),
            _ => return Ok(None),
        };
        let text = next_text.expect("the rules only choose files in the plan");
        let scan = self.reencryption.as_ref().expect("the rules remove only after a full scan");
        let current = &self.file.config;
        let next = parse_config_file(text, &self.node)?.config;
        let unreadable =
            readability::find_newly_unreadable(&scan.result.objects, current, &next, &self.groups);
        if !unreadable.is_empty() {
            return Ok(Some(Blocker::ProviderInUse(unreadable)));
        }

        // The scan has missed any resource that `--etcd-servers-overrides` stores elsewhere.
        let mut elsewhere = Vec::new();
        for api in self.clients.kubernetes.discover().await?.apis {
            // The second API for Events uses the storage of the first.
            let is_affected = api.name != "events.events.k8s.io"
                && current.entry(&api.name) != next.entry(&api.name);
            if is_affected && !self.clients.is_stored_here(&api).await? {
                elsewhere.push(api.name);
            }
        }
        Ok((!elsewhere.is_empty()).then_some(Blocker::NotScanned(elsewhere)))
    }

    /// Gathers the facts that the guards need to check `step`.
    async fn gather_conditions(&self, step: &Step) -> Conditions {
        if !matches!(step, Step::Restart | Step::Repair | Step::AdvanceTo(_)) {
            return Conditions::default();
        }
        let socket = &self.node.socket;
        let process_and_pod = self.node.process.as_ref().zip(self.pod.as_ref());
        Conditions {
            other_lease_holder: None,
            removal_blocker: None,
            etcd_error: self.clients.etcd.check_health().await.err().map(|error| error.to_string()),
            key_id: daemon::current_key_id(socket).await.ok(),
            is_socket_unmounted: socket.exists()
                && Process::find_apiservers(socket)
                    .iter()
                    .any(|process| !process.can_reach(socket)),
            differs_from_manifest: process_and_pod.is_some_and(|(process, pod)| {
                guards::differs_from_manifest(
                    &pod.current.split_command_line(),
                    &process.command_line,
                )
            }),
        }
    }

    /// Compares the objects in etcd with this node's EncryptionConfiguration. The rules only need
    /// the result if the local kube-apiserver lacks the encryption flags or an entry in the file
    /// lacks the `identity` provider, so the scan is skipped in all other cases.
    async fn compare_objects(&mut self, own: &ApiServer) -> Result<ObjectSummary, Error> {
        let has_no_flags = own.file_hash.is_none();
        if !has_no_flags && !self.plan.lacks_identity() {
            return Ok(ObjectSummary::default());
        }
        if let Some((objects, _)) =
            self.object_summary.filter(|(_, time)| time.elapsed() < SCAN_LIFETIME)
        {
            return Ok(objects);
        }

        let inventory =
            if has_no_flags { self.scan_with_deks().await? } else { self.scan().await? };
        let mut objects = self.summarize(&inventory);
        let daemon_objects = inventory.filtered(|category| {
            drift::needs_daemon(category, &self.file.config, &self.node.socket)
        });
        if has_no_flags && daemon_objects.count(|_| true).objects > 0 {
            let plugin = Plugin::connect(&self.node.socket).await?;
            let verification = dek_verification::verify(
                &daemon_objects,
                &plugin,
                OnUndecryptable::SkipVersion,
                self.progress,
            );
            match verification.await.verdict() {
                Verdict::Decryptable => {}
                Verdict::Undecryptable => objects.are_undecryptable = true,
                Verdict::NotTested => return Err(Error::VaultUnavailable),
            }
        }

        self.object_summary = Some((objects, Instant::now()));
        Ok(objects)
    }

    /// Reduces an inventory to the facts that the rules use.
    fn summarize(&self, inventory: &Inventory) -> ObjectSummary {
        let mut unreadable =
            readability::find_unreadable(inventory, &self.file.config, &self.groups);
        // kube-apiserver does not serve the uncertain objects, so they need no repair.
        unreadable.retain(|objects| objects.is_certain);
        ObjectSummary {
            are_encrypted: inventory.count(|category| !category.is_unencrypted()).objects > 0,
            are_undecryptable: unreadable.iter().any(|objects| !objects.category.is_unencrypted()),
            need_identity: unreadable.iter().any(|objects| objects.category.is_unencrypted()),
        }
    }

    /// Returns the resources to re-encrypt. An empty list means every resource in the
    /// EncryptionConfiguration.
    async fn select_resources(&mut self) -> Result<Vec<String>, Error> {
        let mut resources = self.plan.resources.clone();
        if let Some(original) = self.plan.without_temporary_identity() {
            let discovery = self.clients.kubernetes.discover().await?;
            let inventory = self.scan().await?;
            let next = parse_config_file(original, &self.node)?.config;
            let unreadable = readability::find_newly_unreadable(
                &inventory,
                &self.file.config,
                &next,
                &self.groups,
            );
            let apis =
                unreadable.iter().filter_map(|objects| discovery.api(&objects.category.resource));
            resources.extend(apis.map(|api| api.name.clone()));
        } else if self.plan.has_wildcard() && self.options.request.resources.is_only_secrets() {
            resources.clear();
        }
        Ok(resources)
    }

    /// Scans all of etcd.
    pub(super) async fn scan(&mut self) -> Result<Inventory, Error> {
        let empty_inventory =
            Inventory::new(self.clients.etcd.prefix(), self.file.config.prefixes());
        Ok(scan::scan(&mut self.clients.etcd, &empty_inventory, self.progress).await?.0)
    }

    /// Like [`Self::scan`], but also collects the encrypted data encryption keys (DEKs), so that
    /// they can be verified.
    async fn scan_with_deks(&mut self) -> Result<Inventory, Error> {
        let empty_inventory =
            Inventory::new(self.clients.etcd.prefix(), self.file.config.prefixes())
                .collect_deks(true);
        Ok(scan::scan(&mut self.clients.etcd, &empty_inventory, self.progress).await?.0)
    }

    /// Returns whether the last re-encryption is still valid: it must be recent, and no
    /// kube-apiserver may have loaded another file since. Also discards the record if any
    /// kube-apiserver might be writing with a different provider.
    fn revalidate_reencryption(&mut self, observed: &ApiServers) -> bool {
        let equivalent_hashes = self.plan.equivalent_hashes();
        let writes_as_expected = |server: &ApiServer| match &server.file_hash {
            Some(loaded) => equivalent_hashes.iter().any(|hash| loaded.starts_with(hash)),
            None => self.plan.ends_unencrypted,
        };
        if !observed.absent.is_empty() || !observed.responding.iter().all(writes_as_expected) {
            self.reencryption = None;
        }

        self.reencryption.as_ref().is_some_and(|last| {
            last.finished_at.elapsed() < SCAN_LIFETIME
                && last.servers == Some(loaded_files(&observed.responding))
        })
    }

    /// Re-encrypts the objects that are not stored with the current provider and key. Returns
    /// `None` on success, or the outcome if re-encryption is incomplete.
    async fn reencrypt(&mut self, servers: &[ApiServer]) -> Result<Option<engine::Outcome>, Error> {
        // Re-encrypting matters more than updating kubeadm's ConfigMap, so a failure here is only a
        // warning. If the ConfigMap still lacks the flags later, that is reported as drift.
        if let Err(error) = self.store_flags_in_kubeadm().await {
            self.progress.report(format_args!("Warning: {error}"));
        }

        let resources = self.select_resources().await?;
        let previous = self.reencryption.take();
        let decrypt: &[_] = match self.plan.direction {
            Direction::Enable => &[],
            Direction::Disable => &self.plan.entry_resources(),
        };
        let job = Job {
            resources: &resources,
            permissions: Permissions { decrypt, older_version: false },
            equivalent_file_hashes: &self.plan.equivalent_hashes(),
            settled_key_id: previous.as_ref().map(|last| last.result.expected.key_id.as_str()),
            scope: Scope::Everything,
        };
        let Options { settings, limits, .. } = self.options;
        let engine = Engine { node: &self.node, settings, limits, progress: self.progress };
        self.object_summary = None;
        let result = engine.run(&mut self.clients, &job).await?;

        self.found_unencrypted |= result.found_unencrypted;
        if !result.is_complete() {
            return Ok(Some(result));
        }

        self.object_summary = Some((self.summarize(&result.objects), Instant::now()));
        let servers = Some(loaded_files(servers));
        self.reencryption = Some(Reencryption { result, finished_at: Instant::now(), servers });
        Ok(None)
    }

    /// Cleans up after the last step and builds the outcome.
    async fn finish(&mut self) -> Result<Outcome, Error> {
        let result = self.reencryption.take().expect("the rules finish only after a scan").result;
        let has_kms_provider =
            self.file.config.providers().any(|provider| provider.kms_name().is_some());
        let encrypted_count = result.objects.count(|category| !category.is_unencrypted()).objects;
        if self.plan.writes_unencrypted && !has_kms_provider && encrypted_count == 0 {
            self.update_kubeadm(Direction::Disable).await?;
        }

        let drift = self.save_scan_report(Some(&result)).await;
        Ok(Outcome::Finished {
            result: Box::new(result),
            has_kms_provider,
            // `found_unencrypted` alone is not enough, because another node may have encrypted the
            // objects before this node scanned them.
            leaves_unencrypted_revisions: self.plan.direction == Direction::Enable
                && (self.found_unencrypted || self.has_changed_file),
            removed_identity: self.removed_identity,
            drift,
        })
    }

    /// Checks the file on disk, the cluster and `objects` for drift.
    pub(super) async fn check_drift(&mut self, objects: Option<&Inventory>) -> DriftCheck {
        let file = match self.node.read_file() {
            Ok(file) => file.unwrap_or_default(),
            Err(error) => {
                return DriftCheck { untested: vec![error.to_string()], ..DriftCheck::default() };
            }
        };
        let cluster = ClusterFacts::observe(&mut self.clients.kubernetes, &self.node, &file).await;
        cluster.check(&self.node, &file, objects)
    }

    /// Writes the scan report, so that the `status` command and the alerts reflect the rollout
    /// without waiting for the next scheduled run of `reencrypt`. Returns the detected drift.
    async fn save_scan_report(&mut self, result: Option<&engine::Outcome>) -> DriftCheck {
        let drift = match result {
            Some(result) => self.check_drift(Some(&result.objects)).await,
            None => {
                let objects = self.scan().await;
                let mut drift = self.check_drift(objects.as_ref().ok()).await;
                drift
                    .untested
                    .extend(objects.err().map(|error| format!("the objects in etcd: {error}")));
                drift
            }
        };

        let state_dir = &self.options.settings.state_dir;
        let now = node_time();
        let mut report = ScanReport::skipped(now);
        if self.file.references_daemon(&self.node.socket) || !drift.has_passed() {
            report = ScanReport { baseline: None, ..ScanReport::read(state_dir) };
            drift.record(&mut report, now);
            if let Some(result) = result {
                report.last_scan = Some(result.completed_scan(now));
                report.is_etcd_full = result.is_etcd_full;
            }
        }

        if let Err(error) = report.write(state_dir) {
            self.progress.report(format_args!(
                "Warning: failed to save the scan result in {}, so `status` and the alerts will \
                 not reflect it: {error}",
                state_dir.display()
            ));
        }
        drift
    }

    /// Waits for the Kubernetes API, in case kube-apiserver is restarting. A timeout is not an
    /// error here, because the next request reports the cause.
    async fn wait_for_api(&self) {
        let _activity = self.progress.begin("Waiting for the Kubernetes API");
        let start = Instant::now();
        let limit = OPERATOR_GRACE_PERIOD.min(self.options.limits.wait);
        while self.clients.kubernetes.discover().await.is_err() && start.elapsed() < limit {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Rejects a rollout that would be unable to finish. Returns a warning if a cluster installer,
    /// such as Kubespray, might undo the changes.
    pub(super) async fn check_cluster(&mut self) -> Result<Option<Warning>, Error> {
        let request = &self.options.request;
        let kubernetes = &self.clients.kubernetes;
        let discovery = kubernetes.discover().await?;
        let is_already_enabled = self.plan.last_stage(request.removals) == self.plan.current_stage;
        let has_begun = self.node.file.exists() && self.file.references_daemon(&self.node.socket);
        let (kubeadm_change, kubeadm_error) =
            match self.compute_kubeadm_change(Direction::Enable).await {
                Ok(change) => (change, None),
                // Ignore errors if encryption is already enabled, because a kube-apiserver that has
                // lost its flags may be unable to read the ConfigMap or the Nodes.
                Err(_) if is_already_enabled => (None, None),
                Err(Error::Kubeadm(error)) => (None, Some(error)),
                // Once a rollout has begun, continuing may be the only way to make the ConfigMap
                // readable. The steps that depend on the ConfigMap read it again.
                Err(_) if has_begun => (None, None),
                Err(error) => return Err(error),
            };
        let installer = match Installer::detect(kubernetes).await {
            Err(_) if is_already_enabled => None,
            result => result?,
        };

        let facts = guards::ClusterFacts {
            is_too_old: kubernetes.minor_version().await? < MIN_MINOR_VERSION,
            unknown_resource_options: discovery.unknown_resources(request.resources.iter()),
            unknown_resources_in_file: discovery
                .unknown_resources(self.file.config.named_resources()),
            kubeadm_error,
            is_already_enabled,
            installer,
        };
        guards::check_cluster(request.direction, facts)?;
        self.groups = discovery.groups;

        let adds_flags =
            kubeadm_change.is_some() || self.pod.as_ref().is_some_and(StaticPod::lacks_flags);
        Ok(guards::installer_warning(request.direction, installer, adds_flags))
    }

    /// Stops any re-encryption that the systemd timer has started. For `enable`, also starts the
    /// daemon and waits until it reports a key ID, because kube-apiserver cannot start while a
    /// configured KMS plugin is down.
    async fn prepare_services(&self) -> Result<(), Error> {
        // systemctl writes its errors to the terminal.
        let systemctl = |arguments| self.progress.suspend(|| host::systemctl(arguments));
        if self.options.manages_units {
            systemctl("stop vault-kms-proxy-reencrypt.service")?;
        }
        if self.plan.direction == Direction::Disable {
            return Ok(());
        }
        if self.options.manages_units {
            systemctl("enable --now vault-kms-proxy.socket vault-kms-proxy.service")?;
        }

        let _activity = self.progress.begin("Waiting for the daemon to report its key");
        let start = Instant::now();
        while let Err(error) = daemon::current_key_id(&self.node.socket).await {
            if start.elapsed() >= DAEMON_START_TIMEOUT {
                return Err(error.into());
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Fails if another program has modified the EncryptionConfiguration.
    fn check_file_unchanged(&self) -> Result<(), Error> {
        if self.node.require_file()?.text != self.file.text {
            return Err(Error::FileChanged(self.node.file.clone()));
        }
        Ok(())
    }

    /// Computes the required change to kubeadm's ConfigMap. Returns `None` if no change is needed
    /// or this run does not manage the flags.
    pub(super) async fn compute_kubeadm_change(
        &self,
        direction: Direction,
    ) -> Result<Option<kubeadm::Change>, Error> {
        let Some(pod) = &self.pod else { return Ok(None) };
        let config_map = self.clients.kubernetes.kubeadm_config().await?.unwrap_or_default();
        Ok(match direction {
            Direction::Enable => {
                kubeadm::change_to_add_flags(&config_map, &pod.desired, &self.node.socket)?
            }
            Direction::Disable => kubeadm::change_to_remove_flags(&config_map)?,
        })
    }

    /// For `enable`, adds the encryption flags to kubeadm's ConfigMap. For `disable`, does nothing,
    /// because the flags are needed until [`Self::finish`].
    async fn store_flags_in_kubeadm(&self) -> Result<(), Error> {
        match self.plan.direction {
            Direction::Enable => self.update_kubeadm(Direction::Enable).await,
            Direction::Disable => Ok(()),
        }
    }

    /// Adds the encryption flags to kubeadm's ConfigMap, or removes them.
    async fn update_kubeadm(&self, direction: Direction) -> Result<(), Error> {
        let Some(change) = self.compute_kubeadm_change(direction).await? else { return Ok(()) };
        let request = self.clients.kubernetes.try_each(async |client| {
            client.mutate(Method::PATCH, KUBEADM_CONFIG, &change.patch).await
        });
        if let Err(error) = request.await {
            // The failure is harmless if another node made the same change first.
            let is_done = self.compute_kubeadm_change(direction).await?.is_none();
            return if is_done { Ok(()) } else { Err(error.context("kubeadm-config").into()) };
        }

        host::log_change("kubeadm's ClusterConfiguration", &change.before, &change.after);
        self.progress.report(match direction {
            Direction::Enable => {
                "Stored the flags in the kubeadm-config ConfigMap, so that upgrades and new nodes \
                 keep them"
            }
            Direction::Disable => "Removed the flags from the kubeadm-config ConfigMap",
        });
        Ok(())
    }
}

// === impl Decision ===

impl Decision {
    /// Returns a decision to wait, for use when the cluster cannot be observed.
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

/// Returns the sorted names of the nodes on which the command still has to run. The local node is
/// always included.
fn unfinished_nodes(view: &View<'_>) -> Vec<String> {
    let last = Some(view.plan.last_stage(view.removals));
    let is_unfinished = |server: &&ApiServer| {
        let has_temporary_identity =
            server.file_hash.as_ref().is_some_and(|hash| view.plan.is_temporary_file(hash));
        *server == view.own || view.stage_of(server) < last || has_temporary_identity
    };

    let mut nodes: Vec<_> =
        view.servers().filter(is_unfinished).map(|server| server.name.clone()).collect();
    nodes.extend(view.absent.iter().cloned());
    nodes.sort();
    nodes
}

/// Returns the address of each kube-apiserver and the hash of the file that it has loaded.
fn loaded_files(servers: &[ApiServer]) -> Vec<(String, Option<String>)> {
    servers.iter().map(|server| (server.address.clone(), server.file_hash.clone())).collect()
}

/// Gathers the facts for [`guards::check_node`].
fn node_facts(node: &Node, options: &Options<'_>) -> Result<NodeFacts, Error> {
    let can_see_flags = node.manifest.is_some() || node.process.is_some();
    let non_root_user = node.manifest.as_ref().and_then(|manifest| manifest.non_root_user());
    let user_without_access = non_root_user.filter(|(uid, groups)| {
        let user = User::with_ids(*uid, groups.clone());
        !user.can_connect(&node.socket) || !user.can_read_mounted(&node.file)
    });
    Ok(NodeFacts {
        has_apiserver: node.has_apiserver(&options.location),
        has_encryption_config_flag: can_see_flags
            .then(|| node.apiserver_flag(ENCRYPTION_CONFIG_FLAG).is_some()),
        has_manifest: node.manifest.is_some(),
        second_manifest: if node.manifest.is_some() { host::find_second_manifest()? } else { None },
        user_without_access: user_without_access.map(|(uid, _)| uid),
    })
}

/// Returns the initial EncryptionConfiguration for a kube-apiserver that does not have one. This
/// file keeps new objects unencrypted, but allows kube-apiserver to read objects that the daemon
/// has encrypted.
fn initial_file(options: &Options<'_>, node: &Node) -> Result<ConfigFile, Error> {
    let plan = options.request.compute_plan(files::UNENCRYPTED.as_bytes(), node)?;
    parse_config_file(plan.text_at(READ_STAGE).expect("every plan has this file").into(), node)
}

/// Parses `text` as `node`'s EncryptionConfiguration, and marks it as recently modified.
fn parse_config_file(text: Vec<u8>, node: &Node) -> Result<ConfigFile, Error> {
    let config = EncryptionConfig::parse(&text)
        .map_err(|source| control_plane::Error::InvalidFile { path: node.file.clone(), source })?;
    Ok(ConfigFile { text, config, recently_modified: true })
}
