//! Observes this node and the cluster during a [rollout](super), and passes the facts to the
//! [rules](super::rules) and [`guards`]. Nothing here changes the node or the cluster.
//!
//! See [`plan`] for the terms *plan*, *stage*, *target provider* and *temporary `identity`*. *The
//! file* is the EncryptionConfiguration. *Drift* is any way in which the control plane differs from
//! its intended encryption setup; see [`drift`].

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use super::guards::{self, Conditions, NodeFacts, Warning};
use super::plan::{self, Direction, READ_STAGE, RolloutPlan, START_STAGE};
use super::restart::StaticPod;
use super::rules::{Blocker, NodeChange, ObjectSummary, Step, View};
use super::{Error, Options, desired_kubeadm_config, write_etc_kubernetes};
use crate::commands::control_plane::apiservers::{ApiServer, ApiServers};
use crate::commands::control_plane::command_line::ENCRYPTION_CONFIG_FLAG;
use crate::commands::control_plane::daemon_client::{self, DecryptOutcome, Plugin};
use crate::commands::control_plane::dek_verification::{self, Decryptability, OnUndecryptable};
use crate::commands::control_plane::discovery::Discovery;
use crate::commands::control_plane::drift::{self, ApiFacts, DriftCheck};
use crate::commands::control_plane::installer_detection::Installer;
use crate::commands::control_plane::inventory::Inventory;
use crate::commands::control_plane::manifest::Manifest;
use crate::commands::control_plane::node::{ConfigFile, LocalNode};
use crate::commands::control_plane::paths::{MANIFEST, MANIFESTS};
use crate::commands::control_plane::process::Process;
use crate::commands::control_plane::progress::Progress;
use crate::commands::control_plane::readability;
use crate::commands::control_plane::resource::Groups;
use crate::commands::control_plane::{self, Clients, MIN_MINOR_VERSION, list_directory, scan};
use crate::commands::encryption_config::{EncryptionConfig, hash};
use crate::commands::reencrypt::engine;
use crate::file::User;
use crate::file::read_input;

/// How long a scan result remains valid. The lifetime is deliberately too short for a
/// kube-apiserver to load a different file and switch back. Such a switch would invalidate the
/// result without being noticed.
///
/// No step relies on an older result, but the rollout does not scan again merely to keep waiting.
const SCAN_LIFETIME: Duration = Duration::from_secs(30);

/// What a rollout knows about this node and the cluster.
pub(crate) struct Observer<'a> {
    pub(super) options: &'a Options<'a>,
    pub(super) progress: &'a Progress,
    pub(super) node: LocalNode,
    pub(super) clients: Clients,
    /// The kube-apiserver static pod. `None` if this run does not manage the manifest.
    pub(super) pod: Option<StaticPod>,
    /// The EncryptionConfiguration as this command last read or wrote it. If the file does not
    /// exist yet, this is the content that it will be created with.
    pub(super) file: ConfigFile,
    pub(super) plan: RolloutPlan,
    /// The groups of the built-in resources, which [`Self::check_cluster`] sets.
    pub(super) groups: Groups,
    comparison: Option<Comparison>,
    /// Whether the last comparison needed Vault and could not reach it. It is not repeated until
    /// Vault responds.
    is_waiting_for_vault: bool,
    reencryption: Option<Reencryption>,
}

/// For each kube-apiserver, its address and the hash of the file that it has loaded.
type LoadedFiles = Vec<(String, Option<String>)>;

/// The latest comparison of etcd with the EncryptionConfiguration.
struct Comparison {
    objects: ObjectSummary,
    finished_at: Instant,
    servers: LoadedFiles,
}

/// The record of the last successful re-encryption. The record is discarded as soon as any
/// kube-apiserver might be writing with a different provider.
struct Reencryption {
    result: engine::Summary,
    finished_at: Instant,
    /// The files during the re-encryption. `None` if this node's file has changed since then.
    servers: Option<LoadedFiles>,
}

/// An observation of the cluster and the step chosen from it.
pub(super) struct Decision {
    pub(super) step: Step,
    /// The kube-apiservers that responded.
    pub(super) servers: Vec<ApiServer>,
    /// The nodes whose kube-apiserver did not respond.
    pub(super) absent: Vec<String>,
    /// The name of this node.
    pub(super) own_name: String,
    /// The nodes on which the command still has to run.
    pub(super) unfinished: Vec<String>,
    /// Whether this node holds the [restart Lease](super::restart), which allows only one
    /// kube-apiserver to restart at a time.
    pub(super) holds_lease: bool,
    /// Whether the local kube-apiserver uses the file on disk.
    pub(super) has_loaded_file: bool,
}

// === impl Observer ===

impl<'a> Observer<'a> {
    /// Reads this node's manifest and EncryptionConfiguration, and prepares the rollout. Contacts
    /// only the daemon's socket.
    ///
    /// # Errors
    /// Fails if those files cannot be read or cannot be changed safely, or if another plugin
    /// responds on that socket.
    pub(crate) async fn try_new(
        options: &'a Options<'a>,
        progress: &'a Progress,
    ) -> Result<Self, Error> {
        let Options { request, location, settings, .. } = options;
        let node = LocalNode::inspect(location.file.as_deref(), &settings.socket.path)?;
        let facts = node_facts(&node, options).await?;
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
            comparison: None,
            is_waiting_for_vault: false,
            reencryption: None,
        })
    }

    /// Whether this node's EncryptionConfiguration already writes with the target provider.
    pub(crate) fn has_switched_provider(&self) -> bool {
        self.plan.uses_target_for_writes
    }

    /// Whether `enable` has yet to replace `identity` or a static key as the provider that writes.
    pub(super) fn writes_old_values(&self) -> bool {
        let lacks_kms = |resource: &String| {
            let entry = self.file.config.entry(resource);
            entry.is_none_or(|entry| entry.write_provider().kms_name().is_none())
        };
        self.plan.direction == Direction::Enable && self.plan.resources.iter().any(lacks_kms)
    }

    /// Observes the cluster and chooses the next step by applying the rules and guards.
    pub(super) async fn decide(&mut self) -> Result<Decision, Error> {
        let decision = Box::pin(self.decide_with_last_comparison()).await?;
        let is_blocked = matches!(decision.step, Step::Blocked(_));
        if is_blocked || !self.comparison.as_ref().is_some_and(Comparison::has_expired) {
            return Ok(decision);
        }
        self.discard_comparison();
        Box::pin(self.decide_with_last_comparison()).await
    }

    async fn decide_with_last_comparison(&mut self) -> Result<Decision, Error> {
        let node = &mut self.node;
        node.process = LocalNode::inspect(Some(&node.file), &node.socket)?.process;
        let own_address = node.apiserver_address();
        let observed = ApiServers::observe(&mut self.clients.kubernetes, own_address).await?;
        let Some(own) = observed.local(own_address).cloned() else {
            let cause = format!("kube-apiserver on this node {}", observed.describe_absence());
            return Ok(Decision::unavailable(&cause));
        };
        let others: Vec<_> =
            observed.responding.iter().filter(|server| **server != own).cloned().collect();
        let absent: Vec<_> = observed.absent.iter().map(|absent| absent.name.clone()).collect();

        if self.is_waiting_for_vault {
            let outcome = Plugin::connect(&self.node.socket).await?.test_current_key().await;
            if matches!(outcome, DecryptOutcome::Inconclusive(_)) {
                return Err(Error::VaultUnavailable);
            }
            self.is_waiting_for_vault = false;
        }
        let check_failed = |error| Error::ObjectCheck(Box::new(error));
        let comparison = self.compare_objects(&own, loaded_files(&observed.responding)).await;
        let objects = comparison.map_err(check_failed)?;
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
        // A scan is repeated only for the sake of the following step, so it waits while that would.
        let guarded_step = match proposed_step {
            Step::Reencrypt if self.reencryption.is_some() => {
                View { is_reencrypted: true, ..view }.next_step()
            }
            _ => proposed_step.clone(),
        };
        let mut conditions = self.gather_conditions(&guarded_step).await;
        conditions.other_lease_holder = lease_holder.filter(|_| !holds_lease);
        let blocker = match guards::find_blocker(&guarded_step, &view, &conditions) {
            // This check comes last, because it sends a request for each resource.
            None => Box::pin(self.check_removal(&proposed_step)).await.map_err(check_failed)?,
            blocker => blocker,
        };
        let has_loaded_file = own.file_hash == Some(hash(&self.file.text));
        let step = match blocker.map_or(proposed_step, Step::Blocked) {
            Step::Blocked(_) if !has_loaded_file && self.has_rejected_file(&own) => {
                let file = self.node.file.clone();
                Step::Blocked(Blocker::FileRejected { file, backup: self.find_backup(&own) })
            }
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
            has_loaded_file,
        })
    }

    /// Whether a reload of the local kube-apiserver has failed since the file on disk last changed.
    fn has_rejected_file(&self, own: &ApiServer) -> bool {
        // Unlike the modification time, the change time is also updated by a rename.
        let changed_at = fs::metadata(&self.node.file).ok().and_then(|metadata| {
            let seconds = metadata.ctime().try_into().ok()?;
            Some(Duration::new(seconds, metadata.ctime_nsec().try_into().ok()?))
        });
        own.last_rejection.zip(changed_at).is_some_and(|(rejected, changed)| rejected > changed)
    }

    /// The path of the temporary backup, if that is the file that `own` has loaded.
    fn find_backup(&self, own: &ApiServer) -> Option<PathBuf> {
        let backup = write_etc_kubernetes::temporary_backup(&self.node.file).ok()?;
        (own.file_hash == Some(hash(fs::read(&backup).ok()?))).then_some(backup)
    }

    /// If `step` removes a provider, checks that the next file can still read every
    /// object. This covers all of etcd, whichever resources were re-encrypted.
    async fn check_removal(&self, step: &Step) -> Result<Option<Blocker>, Error> {
        let change = match step {
            Step::Change(change) if change.removes_provider() => change,
            _ => return Ok(None),
        };
        let (Some(text), Some(scan)) = (change.next_file(&self.plan), &self.reencryption) else {
            return Err(Error::ImpossibleStep(step.clone()));
        };
        let current = &self.file.config;
        let next = parse_config_file(text, &self.node)?.config;
        let unreadable =
            readability::find_newly_unreadable(&scan.result.objects, current, &next, &self.groups);
        if !unreadable.is_empty() {
            return Ok(Some(Blocker::ProviderInUse(unreadable)));
        }

        // The scan has missed any resource that `--etcd-servers-overrides` stores elsewhere.
        let mut elsewhere = Vec::new();
        for api in Discovery::read(&self.clients.kubernetes).await?.apis {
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
        if !matches!(
            step,
            Step::Change(NodeChange::Restart | NodeChange::Repair | NodeChange::AdvanceTo(_))
        ) {
            return Conditions::default();
        }
        let socket = &self.node.socket;
        let process_and_pod = self.node.process.as_ref().zip(self.pod.as_ref());
        Conditions {
            other_lease_holder: None,
            etcd_error: self.clients.etcd.check_health().await.err().map(|error| error.to_string()),
            key_id: daemon_client::current_key_id(socket).await.ok(),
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
    /// lacks the `identity` provider, so the scan is skipped in all other cases. An expired result
    /// is reused until the `servers` change; see [`Self::decide`].
    async fn compare_objects(
        &mut self,
        own: &ApiServer,
        servers: LoadedFiles,
    ) -> Result<ObjectSummary, Error> {
        let has_no_flags = own.file_hash.is_none();
        if !has_no_flags && !self.plan.lacks_identity() {
            self.discard_comparison();
            return Ok(ObjectSummary::default());
        }
        if let Some(last) = &self.comparison
            && (!last.has_expired() || last.servers == servers)
        {
            return Ok(last.objects);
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
                |_| false,
                &plugin,
                OnUndecryptable::SkipVersion,
                self.progress,
            );
            match verification.await.decryptability() {
                Decryptability::Decryptable => {}
                Decryptability::Undecryptable => objects.are_undecryptable = true,
                Decryptability::NotTested => {
                    self.is_waiting_for_vault = true;
                    return Err(Error::VaultUnavailable);
                }
            }
        }

        self.comparison = Some(Comparison { objects, finished_at: Instant::now(), servers });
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
    pub(super) async fn select_resources(&mut self) -> Result<Vec<String>, Error> {
        let mut resources = self.plan.resources.clone();
        if let Some(original) = self.plan.without_temporary_identity() {
            let discovery = Discovery::read(&self.clients.kubernetes).await?;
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

    /// Records a complete re-encryption, which began when the kube-apiservers were as in `servers`.
    pub(super) fn record_reencryption(&mut self, result: engine::Summary, servers: &[ApiServer]) {
        let finished_at = Instant::now();
        let servers = loaded_files(servers);
        let objects = self.summarize(&result.objects);
        self.comparison = Some(Comparison { objects, finished_at, servers: servers.clone() });
        self.reencryption = Some(Reencryption { result, finished_at, servers: Some(servers) });
    }

    /// Removes the record of the last complete re-encryption, and returns its result.
    pub(super) fn take_reencryption(&mut self) -> Option<engine::Summary> {
        self.reencryption.take().map(|reencryption| reencryption.result)
    }

    /// Discards the latest comparison of etcd with the file, for use when either of them changes.
    pub(super) fn discard_comparison(&mut self) {
        self.comparison = None;
    }

    /// Records that this command has replaced the EncryptionConfiguration with `text`.
    pub(super) fn record_new_file(&mut self, text: Vec<u8>) -> Result<(), Error> {
        self.plan = self.options.request.compute_plan(&text, &self.node)?;
        self.file = parse_config_file(text, &self.node)?;
        self.discard_comparison();
        if let Some(reencryption) = &mut self.reencryption {
            reencryption.servers = None;
        }
        Ok(())
    }

    /// Checks the file on disk, the cluster and `objects` for drift.
    pub(super) async fn check_drift(&mut self, objects: Option<&Inventory>) -> DriftCheck {
        let file = match self.node.read_file() {
            Ok(file) => file.unwrap_or_default(),
            Err(error) => {
                return DriftCheck { untested: vec![error.to_string()], ..DriftCheck::default() };
            }
        };
        let cluster = ApiFacts::observe(&mut self.clients.kubernetes, &self.node, &file).await;
        cluster.check(&self.node, &file, objects)
    }

    /// Rejects a rollout that would be unable to finish. Returns a warning if a cluster installer,
    /// such as Kubespray, might undo the changes.
    pub(super) async fn check_cluster(
        &mut self,
        discovery: Discovery,
    ) -> Result<Option<Warning>, Error> {
        let request = &self.options.request;
        let kubernetes = &self.clients.kubernetes;
        let is_already_enabled = self.plan.last_stage(request.removals) == self.plan.current_stage;
        // A file that does not exist yet lists whatever the operator has requested.
        let has_file = self.node.file.exists();
        let listed_resources = self.file.config.named_resources().filter(|_| has_file);
        let has_begun = has_file && self.file.references_daemon(&self.node.socket);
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
            unknown_resources_in_file: discovery.unknown_resources(listed_resources),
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

    /// Fails if another program has modified the EncryptionConfiguration.
    pub(super) fn check_file_unchanged(&self) -> Result<(), Error> {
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
    ) -> Result<Option<desired_kubeadm_config::Change>, Error> {
        let Some(pod) = &self.pod else { return Ok(None) };
        let config_map = self.clients.kubernetes.kubeadm_config().await?.unwrap_or_default();
        Ok(match direction {
            Direction::Enable => desired_kubeadm_config::change_to_add_flags(
                &config_map,
                &pod.desired,
                &self.node.socket,
            )?,
            Direction::Disable => desired_kubeadm_config::change_to_remove_flags(&config_map)?,
        })
    }
}

// === impl Comparison ===

impl Comparison {
    fn has_expired(&self) -> bool {
        self.finished_at.elapsed() >= SCAN_LIFETIME
    }
}

// === impl Decision ===

impl Decision {
    /// Returns a decision to wait, for use when the cluster cannot be observed.
    pub(super) fn unavailable(cause: &dyn std::fmt::Display) -> Self {
        Self {
            step: Step::Blocked(Blocker::Unavailable(cause.to_string())),
            servers: Vec::new(),
            absent: Vec::new(),
            own_name: String::new(),
            unfinished: Vec::new(),
            holds_lease: false,
            has_loaded_file: false,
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

fn loaded_files(servers: &[ApiServer]) -> LoadedFiles {
    servers.iter().map(|server| (server.address.clone(), server.file_hash.clone())).collect()
}

/// Gathers the facts for [`guards::check_node`].
async fn node_facts(node: &LocalNode, options: &Options<'_>) -> Result<NodeFacts, Error> {
    let can_see_flags = node.manifest.is_some() || node.process.is_some();
    let non_root_user = node.manifest.as_ref().and_then(|manifest| manifest.non_root_user());
    let user_without_access = non_root_user.filter(|(uid, groups)| {
        let user = User::with_ids(*uid, groups.clone());
        !user.can_connect(&node.socket) || !user.can_read_mounted(&node.file)
    });
    let has_other_plugin = daemon_client::other_plugin_responds(&node.socket).await;
    Ok(NodeFacts {
        has_apiserver: node.has_apiserver(&options.location),
        socket_with_other_plugin: has_other_plugin.then(|| node.socket.clone()),
        has_encryption_config_flag: can_see_flags
            .then(|| node.apiserver_flag(ENCRYPTION_CONFIG_FLAG).is_some()),
        has_manifest: node.manifest.is_some(),
        second_manifest: if node.manifest.is_some() { find_second_manifest()? } else { None },
        user_without_access: user_without_access.map(|(uid, _)| uid),
    })
}

/// Finds a second kube-apiserver manifest, such as a backup, in the static pod directory. kubelet
/// loads every file there whose name does not start with a dot.
fn find_second_manifest() -> Result<Option<PathBuf>, control_plane::Error> {
    for path in list_directory(MANIFESTS)? {
        let is_hidden =
            path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'));
        if is_hidden || !path.is_file() || path == Path::new(MANIFEST) {
            continue;
        }
        let bytes = match read_input(&path) {
            // An archive or a log is no manifest.
            Err(error) if error.kind() == std::io::ErrorKind::FileTooLarge => continue,
            result => result.map_err(control_plane::Error::at(&path))?,
        };
        if Manifest::parse(bytes).is_ok() {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Returns the initial EncryptionConfiguration for a kube-apiserver that does not have one. This
/// file keeps new objects unencrypted, but allows kube-apiserver to read objects that the daemon
/// has encrypted.
fn initial_file(options: &Options<'_>, node: &LocalNode) -> Result<ConfigFile, Error> {
    let plan = options.request.compute_plan(plan::UNENCRYPTED.as_bytes(), node)?;
    let change = NodeChange::AdvanceTo(READ_STAGE);
    let text = change.next_file(&plan).ok_or(Error::ImpossibleStep(Step::Change(change)))?;
    parse_config_file(text, node)
}

/// Parses `text` as `node`'s EncryptionConfiguration, and marks it as recently modified.
fn parse_config_file(text: Vec<u8>, node: &LocalNode) -> Result<ConfigFile, Error> {
    let config = EncryptionConfig::parse(&text)
        .map_err(|source| control_plane::Error::InvalidFile { path: node.file.clone(), source })?;
    Ok(ConfigFile { text, config, recently_modified: true })
}
