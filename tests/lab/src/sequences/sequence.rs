//! Runs one sequence against real servers: performs the steps, repairs all faults, and looks for
//! lost objects.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use self::rebuilt_vault::AddedAddresses;
use self::service::ServiceRecord;
use super::Outcome;
use super::step::{Key, NODES, Policy, Step, Stop, World};
use crate::control_plane::is_config_map;
use crate::kms::APISERVER_TIMEOUT;
use crate::{
    Admin, Cluster, ClusterBuilder, Config, ControlPlane, Daemon, DevNode, FaultProxy,
    RELOAD_FAILED, Result, WAIT_TIMEOUT, eventually, fail, install, policy_for,
};

mod lost_objects;
mod lost_versions;
mod new_nodes;
mod rebuilt_vault;
mod service;

/// `/readyz` contains this text while objects may need a lost version, or while kube-apiserver needs
/// an archived version.
const ADVICE: &str = "now to save the cached objects";

/// The path to which `Step::MoveMount` moves the Transit mount.
const MOVED_MOUNT: &str = "moved";

/// The Vault servers and fault proxies on which sequences run, one at a time.
#[derive(Debug)]
pub struct Site {
    cluster: Cluster,
    /// An unrelated Vault that has keys with the same names.
    other: DevNode,
    /// For each daemon, a proxy in front of each Vault node.
    proxies: Vec<Vec<FaultProxy>>,
}

/// A running sequence.
struct Sequence<'a> {
    site: &'a Site,
    admin: &'a Admin,
    binary: &'a Path,
    started_at: Instant,
    world: World,
    plane: ControlPlane,
    /// State directories and tokens of the daemons.
    directory: tempfile::TempDir,
    /// What the configurations of all daemons have in common.
    config: Config,
    /// `min_decryption_version` of each key before it was raised too early.
    minimum: [u32; 2],
    /// The names of the two Transit keys. The first one also names the policy.
    names: [String; 2],
    backups: [String; 2],
    /// Backups of the keys that had the name of an original one for a while.
    recreated: Vec<String>,
    /// The numbers and creation times of all versions that each original key has had.
    original_versions: [BTreeSet<(u32, i64)>; 2],
    /// Only a sequence with `Step::RebuildVault` has these addresses.
    added_addresses: Option<AddedAddresses>,
    service: ServiceRecord,
    /// The logs of the daemon processes that have ended.
    logs: Vec<String>,
    /// A daemon has advised the operator to re-encrypt all objects.
    must_reencrypt: bool,
    /// The key IDs in the `retired` setting.
    retired: BTreeSet<String>,
    /// The DEKs and seeds that only the local key of a lost version decrypts.
    last_copies: BTreeSet<String>,
    /// When and where each object was written last.
    writes: BTreeMap<String, String>,
    /// The known limitation that applied when each DEK and seed was encrypted.
    gaps: BTreeMap<String, Option<&'static str>>,
}

// === impl Site ===

impl Site {
    /// Starts a cluster with these options.
    pub async fn start(cluster: ClusterBuilder) -> Result<Self> {
        let cluster = cluster.audit(false).start().await?;
        let mut proxies = Vec::new();
        for _ in 0..NODES {
            let mut of_daemon = Vec::new();
            for address in cluster.addresses() {
                of_daemon.push(FaultProxy::start(&address).await?);
            }
            proxies.push(of_daemon);
        }
        let other = DevNode::start().await?;
        other.admin().mount_transit().await?;
        Ok(Self { cluster, other, proxies })
    }

    /// The number of Vault nodes.
    pub fn vaults(&self) -> usize {
        self.cluster.nodes().len()
    }

    /// Runs `steps`, each followed by its delay. The names of the Transit keys start with `name`,
    /// which must not have been used before.
    pub async fn run_steps(
        &self,
        binary: &Path,
        name: &str,
        steps: &[(Step, Duration)],
    ) -> Outcome {
        let mut outcome = Outcome::default();
        let result = async {
            self.cluster.heal().await?;
            // A sequence that failed may have left the mount at another path.
            self.cluster
                .admin()
                .call("DELETE", &format!("sys/mounts/{MOVED_MOUNT}"), Value::Null)
                .await?;
            self.cluster.admin().mount_transit().await?;
            for node in 0..NODES {
                self.cut_off(node, 0).await?;
            }
            let mut sequence = Box::pin(Sequence::start(self, binary, name, steps)).await?;
            Box::pin(sequence.run(steps, &mut outcome)).await
        };
        let result = result.await;
        outcome.error = result.err().map(|error| error.to_string());
        outcome
    }

    /// Creates a key in both Vaults, usually within the same second.
    async fn create_key(&self, name: &str) -> Result {
        let own = self.cluster.admin().create_key_with_backup(name);
        let other = self.other.admin().create_key_with_backup(name);
        tokio::try_join!(own, other).map(drop)
    }

    async fn cut_off(&self, node: usize, vaults: usize) -> Result {
        for (vault, proxy) in self.proxies[node].iter().enumerate() {
            match vaults >> vault & 1 {
                0 => proxy.heal().await?,
                _ => proxy.refuse().await?,
            }
        }
        Ok(())
    }
}

// === impl Sequence ===

impl<'a> Sequence<'a> {
    async fn start(
        site: &'a Site,
        binary: &'a Path,
        name: &str,
        steps: &[(Step, Duration)],
    ) -> Result<Self> {
        let admin = site.cluster.admin();
        let names = [format!("{name}-a"), format!("{name}-b")];
        site.create_key(&names[0]).await?;
        let config = site.cluster.config(&[]).await?.token("").without("token");
        let mut sequence = Self {
            site,
            admin,
            binary,
            started_at: Instant::now(),
            world: World::new(site.vaults()),
            plane: ControlPlane::start(binary, &[]).await?,
            directory: crate::process::temporary_directory("sequence-")?,
            // The defaults are 120 s and 15 s.
            config: config.with("status", json!({ "grace": "5s" })).with("reloadTimeout", "3s"),
            minimum: [1; 2],
            backups: [admin.backup(&names[0]).await?, String::new()],
            names,
            recreated: Vec::new(),
            original_versions: Default::default(),
            added_addresses: None,
            service: ServiceRecord::default(),
            logs: Vec::new(),
            must_reencrypt: false,
            retired: BTreeSet::new(),
            last_copies: BTreeSet::new(),
            writes: BTreeMap::new(),
            gaps: BTreeMap::new(),
        };
        if steps.iter().any(|(step, _)| matches!(step, Step::RebuildVault(_))) {
            sequence.added_addresses = Some(AddedAddresses::start(&site.cluster).await?);
        }
        sequence.record_original(0).await?;
        sequence.write_policy(admin, Policy::Full).await?;
        let mut configs = Vec::new();
        for node in 0..NODES {
            sequence.new_token(node).await?;
            sequence.new_state_key(node)?;
            configs.push(sequence.config(node));
        }
        sequence.plane =
            ControlPlane::start_with_deadline(binary, &configs, APISERVER_TIMEOUT).await?;
        for node in 0..NODES {
            sequence.wait_protected(node).await?;
            sequence.probe(node).await;
        }
        Ok(sequence)
    }

    /// Runs the steps until one fails. The lost objects are counted in either case.
    async fn run(&mut self, steps: &[(Step, Duration)], outcome: &mut Outcome) -> Result {
        let steps_result = self.run_all(steps, outcome).await;
        let count_result = self.repair_and_count(outcome).await;
        for node in 0..NODES {
            self.keep_log(node);
        }
        outcome.false_alarms = std::mem::take(&mut self.service.false_alarms);
        outcome.logs = std::mem::take(&mut self.logs);
        steps_result.and(count_result)
    }

    async fn run_all(&mut self, steps: &[(Step, Duration)], outcome: &mut Outcome) -> Result {
        for node in 0..NODES {
            self.run_step(Step::Write(node), outcome).await?;
        }
        for (n, (step, delay)) in steps.iter().enumerate() {
            self.run_step(*step, outcome).await?;
            sleep(*delay).await;
            self.probe(n % NODES).await; // kube-apiserver calls Status every minute
        }
        Ok(())
    }

    async fn repair_and_count(&mut self, outcome: &mut Outcome) -> Result {
        // Each kube-apiserver still uses the seed that it obtained during the steps.
        for step in self.world.repairs().into_iter().chain((0..NODES).map(Step::Write)) {
            self.run_step(step, outcome).await?;
        }
        self.wait_newest_versions().await?;

        // The operator acts only on what the daemons report now.
        self.must_reencrypt = false;
        self.run_step(Step::RestartApiserver(0), outcome).await?;
        self.read_reports().await;
        if self.must_reencrypt {
            self.run_step(Step::Reencrypt, outcome).await?;
        }
        outcome.objects = self.writes.len();
        outcome.lost = self.lost_objects().await?;
        Ok(())
    }

    /// Performs a step if it is possible, and records it in `outcome`.
    async fn run_step(&mut self, step: Step, outcome: &mut Outcome) -> Result {
        self.read_reports().await;
        self.look_for_false_alarms().await;
        let at = self.started_at.elapsed().as_secs_f32();
        let before = self.world.clone();
        let result = if before.allows(step) {
            self.world = before.after(step);
            self.act(step, &before).await
        } else {
            Ok(Some("it is not possible now".to_owned()))
        };
        let note = match &result {
            Ok(None) => String::new(),
            Ok(Some(reason)) => format!(" was left out: {reason}"),
            Err(error) => format!(" failed: {error}"),
        };
        outcome.steps.push(format!("{at:6.1} s  {step:?}{note}"));
        if result?.is_some() {
            self.world = before;
        }
        Ok(())
    }

    /// Performs a step. Returns the reason if the operator must skip the step, or if a daemon
    /// rejects it.
    async fn act(&mut self, step: Step, before: &World) -> Result<Option<String>> {
        let cluster = &self.site.cluster;
        match step {
            Step::Write(node) => self.write_new(node).await,
            Step::List(node) => drop(self.plane.list(node).await),
            Step::RestartApiserver(..) if self.must_reencrypt => {
                return Ok(Some("a daemon has advised against it".to_owned()));
            }
            Step::RestartApiserver(node) => {
                self.plane.stop_apiserver(node);
                self.probe(node).await;
                for key in self.plane.keys() {
                    let _ = self.plane.get(node, &key).await;
                }
            }
            Step::RestartDaemon(node) => self.restart_daemon(node).await?,
            Step::KillDaemon(node) => {
                self.plane.daemon(node).kill();
                self.restart_daemon(node).await?;
            }
            Step::Rotate(key) => self.rotate(key).await?,
            Step::Trim(key) => return self.raise_minimum(key, true).await,
            Step::RaiseDecryption(key) => return self.raise_minimum(key, false).await,
            Step::RaiseEncryption(key) => {
                let latest = self.admin.key(&self.names[key]).await?.latest_version;
                self.admin.set_min_encryption_version(&self.names[key], latest).await?;
            }
            Step::Reencrypt => self.reencrypt().await?,
            Step::SetKey(key, state) => self.set_key(key, before.keys[key], state).await?,
            Step::RestoreOldBackup(lost) => self.restore_old_backup(lost).await?,
            Step::Retire => return self.retire().await,
            Step::MaxAgePasses => self.let_max_age_pass().await?,
            Step::MoveMount(true) => self.admin.move_mount(MOVED_MOUNT).await?,
            Step::MoveMount(false) => {
                self.admin.transit(MOVED_MOUNT).move_mount(self.admin.mount()).await?;
            }
            Step::LoseState(node) => self.restart_without_state(node).await?,
            Step::NewNode(node) => self.replace_node(node).await?,
            Step::FindKeys(node) => self.let_node_find_keys(node).await?,
            Step::AddKnownKeys => self.wait_for_reloads(None).await?,
            Step::RebuildVault(contents) => self.rebuild_vault(contents).await?,
            Step::CheckService => self.check_service(before).await,
            Step::RejoinVault => {
                self.check_service(before).await;
                self.rejoin_vault().await?;
            }
            Step::SetPolicy(policy) => self.write_policy(self.admin, policy).await?,
            Step::SetToken(node, true) => self.new_token(node).await?,
            Step::SetToken(node, _) => {
                let token = std::fs::read_to_string(self.file("token", node))?;
                self.admin.revoke_token(&token).await?;
            }
            Step::StopVault(vault, Stop::Kill) => cluster.node(vault).kill(),
            Step::StopVault(vault, Stop::Freeze) => cluster.node(vault).freeze()?,
            Step::StopVault(vault, Stop::Seal) => cluster.node(vault).seal().await?,
            Step::HealVault => cluster.heal().await?,
            Step::CutOff(node, vaults) => self.cut_off(node, vaults).await?,
            Step::Archive(key, true) => {
                let found = self.admin.key(&self.names[key]).await?;
                self.minimum[key] = found.min_decryption_version;
                self.set_minimum(key, found.latest_version).await?;
            }
            Step::Archive(key, _) => {
                self.admin.set_min_decryption_version(&self.names[key], self.minimum[key]).await?;
            }
            Step::TrimEarly(key) => {
                self.rotate(key).await?;
                self.wait_newest_versions().await?;
                let latest = self.admin.key(&self.names[key]).await?.latest_version;
                self.trim(key, latest).await?;
                // A daemon reports that a trimmed version is needed only if it has noticed the trim
                // before the Decrypt. This request makes it read the key.
                for node in 0..NODES {
                    self.plane.daemon(node).admin_get("/statusz").await?;
                }
            }
            Step::OffForWeeks(node) => return self.be_off_for_weeks(node).await,
            Step::PersistStateKey(node) => {
                std::fs::remove_file(self.volatile_marker(node))?;
                // The daemon writes the state file when it stops.
                self.reload(node).await?;
                self.restart_daemon(node).await?;
            }
            Step::PowerCut(node) => self.cut_power(node).await?,
            Step::AnotherVault(node) => {
                let other = &self.site.other;
                let token = self.directory.path().join("other-token");
                crate::tls::replace_file(&token, other.root_token())?;
                let wrong = self.config(node).addresses(&[other.address()]);
                let wrong = wrong.with("vaultCACert", other.ca_file().display().to_string());
                let wrong = wrong.with("tokenFile", token.display().to_string());
                self.plane.daemon(node).reload(wrong, "Reload").await?;
                self.write_new(node).await;
                return self.reload(node).await;
            }
            Step::NextDay(node) => self.restart_daemon(node).await?,
            Step::Protect(node, _) => return self.reload(node).await,
            Step::ChangeKeyNames => return self.change_key_names(before).await,
        }
        Ok(None)
    }
}

// === impl Sequence: power cuts ===

impl Sequence<'_> {
    /// Restarts a node without Vault. If its kube-apiserver cannot start then, the daemon must not
    /// report that it is protected.
    async fn cut_power(&mut self, node: usize) -> Result {
        self.cut_off(node, usize::MAX).await?;
        self.plane.daemon(node).kill();
        if !self.world.is_state_key_persistent[node] {
            self.new_state_key(node)?;
        }
        self.restart_daemon(node).await?;
        if let Err(error) = self.plane.restart_apiserver(node).await {
            let (error, (_, report)) =
                (error.to_string(), self.plane.daemon(node).admin_get("/readyz").await?);
            let key = self.names.iter().find(|name| error.contains(&format!("`{name}`")));
            let subject = format!("protection {}:", key.map_or("", String::as_str));
            let is_claim =
                |line: &&str| line.contains(&subject) && line.ends_with("; survives a reboot");
            if let Some(claim) = report.lines().find(is_claim) {
                fail!("after a power cut, node {node} reports {claim:?}, but: {error}");
            }
        }
        self.cut_off(node, 0).await
    }

    /// Writes a volatile state key that no daemon has had before.
    fn new_state_key(&self, node: usize) -> Result {
        let key = format!("{:032}", self.started_at.elapsed().as_nanos());
        crate::tls::replace_file(&self.volatile_marker(node), "")?;
        crate::tls::replace_file(&self.file("state-key", node), &key)
    }

    fn volatile_marker(&self, node: usize) -> PathBuf {
        self.file("state-key", node).with_extension("volatile")
    }

    /// Gives a node the state file that it had before a rotation, as if it had been off since then.
    async fn be_off_for_weeks(&mut self, node: usize) -> Result<Option<String>> {
        let file = self.file("state", node).join("state.json");
        let before = std::fs::read(&file)?;
        self.rotate(0).await?;
        let skip_reason = self.raise_minimum(0, true).await?;
        if skip_reason.is_some() {
            return Ok(skip_reason);
        }
        self.plane.daemon(node).stop().await?;
        std::fs::write(&file, before)?;
        self.cut_off(node, usize::MAX).await?;
        self.restart_daemon(node).await?;
        self.plane.stop_apiserver(node);
        self.probe(node).await;
        self.write_new(node).await;
        self.cut_off(node, 0).await?;
        self.wait_newest_versions().await?;
        Ok(None)
    }
}

// === impl Sequence: kube-apiserver ===

impl Sequence<'_> {
    /// A kube-apiserver calls Status. If the key_id has changed, the daemon encrypts a new seed.
    async fn probe(&mut self, node: usize) {
        let gap = self.gap(node).await;
        let _ = self.plane.probe(node).await;
        if let Some(seed) = self.plane.seed(node) {
            self.gaps.entry(seed).or_insert(gap);
        }
    }

    async fn write_new(&mut self, node: usize) {
        let number = self.writes.len();
        self.write(node, &format!("/registry/secrets/{number:03}")).await;
        self.write(node, &format!("/registry/configmaps/{number:03}")).await;
    }

    async fn write(&mut self, node: usize, key: &str) {
        let gap = self.gap(node).await;
        if self.plane.put(node, key).await.is_ok()
            && let Ok(ciphertext) = self.plane.ciphertext(key)
        {
            self.gaps.entry(ciphertext).or_insert(gap);
            let written = format!("{:.1} s, node {node}", self.started_at.elapsed().as_secs_f32());
            self.writes.insert(key.to_owned(), written);
        }
    }
}

// === impl Sequence: the daemons ===

impl Sequence<'_> {
    async fn read_reports(&mut self) {
        for node in 0..NODES {
            self.must_reencrypt |= !self.reported(node).await.is_empty();
        }
    }

    /// The lines of `/readyz` about keys that were lost or replaced.
    async fn reported(&self, node: usize) -> String {
        let report = self.plane.daemon(node).admin_get("/readyz").await;
        let (_, report) = report.unwrap_or_default();
        report.lines().filter(|line| line.contains(ADVICE)).collect()
    }

    fn file(&self, kind: &str, node: usize) -> PathBuf {
        self.directory.path().join(format!("{kind}-{node}"))
    }

    fn config(&self, node: usize) -> Config {
        let (keys, mut retired) = match self.world.key_changes(node) {
            0 => (vec![0], vec![]),
            1 => (vec![0, 1], vec![]),
            2 => (vec![1, 0], vec![]),
            _ => (vec![1], vec![self.names[0].as_str()]),
        };
        let names: Vec<&str> = keys.iter().map(|key| self.names[*key].as_str()).collect();
        retired.extend(self.retired.iter().map(String::as_str));
        let added = self.added_addresses.iter().flat_map(|addresses| addresses.of(node));
        let proxies: Vec<String> =
            added.chain(&self.site.proxies[node]).map(FaultProxy::https).collect();
        let mut config = self.config.clone().keys(&names).with("retired", json!(retired));
        if self.world.has_known_keys {
            config = config.with("knownKeys", self.known_keys(&keys));
        }
        let config = config.addresses(&proxies).with("outage", self.outage_settings(node));
        let config = config.with("stateDir", self.file("state", node).display().to_string());
        config.with("tokenFile", self.file("token", node).display().to_string())
    }

    fn outage_settings(&self, node: usize) -> Value {
        json!({
            "enabled": self.world.is_protected[node],
            "testInterval": "2s",
            "stateKeyFile": self.file("state-key", node),
        })
    }

    async fn wait_protected(&self, node: usize) -> Result {
        self.plane.daemon(node).wait_readyz("survives a restart of the daemon", WAIT_TIMEOUT).await
    }

    async fn restart_daemon(&mut self, node: usize) -> Result {
        self.plane.daemon(node).stop().await?;
        self.keep_log(node);
        let mut daemon = Daemon::builder(self.binary).config(self.config(node));
        // Only a sequence with `Step::OffForWeeks` needs libfaketime.
        if self.world.days[node] > 0 {
            daemon = daemon
                .env("LD_PRELOAD", install::faketime()?)
                .env("FAKETIME", format!("+{}d", self.world.days[node]))
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        self.plane.replace_daemon(node, daemon.start().await?);
        Ok(())
    }

    fn keep_log(&mut self, node: usize) {
        let at = self.started_at.elapsed().as_secs_f32();
        let log = self.plane.daemon(node).log();
        self.logs.push(format!("--- daemon {node}, until {at:.1} s\n{log}"));
    }

    /// Returns the error if the daemon rejects its new configuration.
    async fn reload(&self, node: usize) -> Result<Option<String>> {
        self.reload_with(node, &self.config(node)).await
    }

    async fn reload_with(&self, node: usize, config: &Config) -> Result<Option<String>> {
        let line = self.plane.daemon(node).reload(config, "Reload").await?;
        Ok(line.split_once(RELOAD_FAILED).map(|(_, reason)| reason.to_owned()))
    }

    async fn change_key_names(&mut self, before: &World) -> Result<Option<String>> {
        if !before.is_in_use(1) {
            self.site.create_key(&self.names[1]).await?;
            self.backups[1] = self.admin.backup(&self.names[1]).await?;
            self.record_original(1).await?;
        }
        let is_changed = |node: &usize| before.key_changes(*node) != self.world.key_changes(*node);
        let node = (0..NODES).find(is_changed).unwrap_or_default();
        if self.world.key_changes(node) < 3 {
            return self.reload(node).await;
        }
        self.reencrypt().await?;
        if !self.versions_in_use(0).is_empty() {
            return Ok(Some("the first key is in use".to_owned()));
        }
        // A reload would be rejected for ten minutes after the last Decrypt.
        self.restart_daemon(node).await?;
        Ok(None)
    }

    /// Waits until every daemon encrypts with the latest version of its key.
    async fn wait_newest_versions(&self) -> Result {
        for node in 0..NODES {
            let name = &self.names[self.world.primary_key_of(node)];
            let version = format!("{name}:v{}:", self.admin.key(name).await?.latest_version);
            let v2 = self.plane.daemon(node).kms().v2();
            eventually(&format!("daemon {node} uses {version}"), WAIT_TIMEOUT, || async {
                let status = v2.status().await?;
                let is_current = status.healthz == "ok" && status.key_id.starts_with(&version);
                if is_current { Ok(Some(())) } else { fail!("{status:?}") }
            })
            .await?;
        }
        Ok(())
    }
}

// === impl Sequence: Vault ===

impl Sequence<'_> {
    async fn set_key(&mut self, key: usize, before: Key, state: Key) -> Result {
        let name = &self.names[key];
        if before == Key::Recreated {
            self.recreated.push(self.admin.backup(name).await?);
        }
        if state == Key::Original {
            return self.admin.restore(name, &self.backups[key]).await;
        }
        if before != Key::Missing {
            self.admin.delete_key(name).await?;
        }
        if state == Key::Recreated {
            next_second().await;
            self.admin.create_key_with_backup(name).await?;
        }
        Ok(())
    }

    async fn rotate(&mut self, key: usize) -> Result {
        if !self.recreated.is_empty() {
            next_second().await;
        }
        self.admin.rotate(&self.names[key]).await?;
        if self.world.keys[key] == Key::Original {
            self.backups[key] = self.admin.backup(&self.names[key]).await?;
            self.record_original(key).await?;
        }
        Ok(())
    }

    /// The versions of a key that objects and kube-apiservers use, as `scan` counts them.
    fn versions_in_use(&self, key: usize) -> BTreeSet<u32> {
        let prefix = format!("{}:v", self.names[key]);
        let version = |text: String| text.strip_prefix(&prefix)?.split(':').next()?.parse().ok();
        self.ciphertexts_in_use().into_iter().filter_map(version).collect()
    }

    /// The encrypted DEKs and seeds of all objects and kube-apiservers.
    fn ciphertexts_in_use(&self) -> BTreeSet<String> {
        let objects = self.plane.keys();
        let seeds = (0..NODES).filter_map(|node| self.plane.seed(node));
        let ciphertexts = objects.iter().filter_map(|object| self.plane.ciphertext(object).ok());
        seeds.chain(ciphertexts).collect()
    }

    /// Forbids the versions that nothing uses, and removes them with `trim`.
    async fn raise_minimum(&mut self, key: usize, trim: bool) -> Result<Option<String>> {
        self.reencrypt().await?;
        let Some(oldest) = self.versions_in_use(key).pop_first().filter(|oldest| *oldest > 1)
        else {
            return Ok(Some("no version can be removed".to_owned()));
        };
        match trim {
            true => self.trim(key, oldest).await?,
            false => self.set_minimum(key, oldest).await?,
        }
        Ok(None)
    }

    /// Removes the versions before `oldest`.
    async fn trim(&self, key: usize, oldest: u32) -> Result {
        self.set_minimum(key, oldest).await?;
        let trim = json!({ "min_available_version": oldest });
        self.admin.write(&format!("transit/keys/{}/trim", self.names[key]), trim).await.map(drop)
    }

    async fn set_minimum(&self, key: usize, oldest: u32) -> Result {
        let name = &self.names[key];
        let newest = self.admin.key(name).await?.min_encryption_version.max(oldest);
        let minimum = json!({ "min_decryption_version": oldest, "min_encryption_version": newest });
        self.admin.configure_key(name, minimum).await
    }

    /// Re-encrypts all objects, as `reencrypt` does. After a loss, first rotates the keys. In the
    /// end, every daemon and kube-apiserver uses the latest version.
    async fn reencrypt(&mut self) -> Result {
        self.wait_newest_versions().await?;
        if self.must_reencrypt {
            for key in (0..2).filter(|key| self.world.is_in_use(*key)).collect::<Vec<_>>() {
                self.rotate(key).await?;
            }
            self.wait_newest_versions().await?;
        }
        for node in 0..NODES {
            self.probe(node).await; // the operator waits three minutes for this
        }
        for key in self.plane.keys() {
            for node in 0..NODES {
                let Ok(object) = self.plane.get(node, &key).await else { continue };
                // kube-apiserver does not write a Secret that is neither changed nor stale.
                if object.stale || is_config_map(&key) {
                    self.write(node, &key).await;
                }
                break;
            }
        }
        self.must_reencrypt = false;
        Ok(())
    }

    async fn write_policy(&self, vault: &Admin, policy: Policy) -> Result {
        let all = self.names.each_ref().map(String::as_str);
        let keys = if policy == Policy::Nothing { &[] } else { &all[..] };
        let mut rules = policy_for(keys);
        for key in keys {
            rules += &format!("path \"transit/hmac/{key}\" {{ capabilities = [\"update\"] }}\n");
        }
        let is_allowed = |rule: &&str| policy != Policy::NoRead || !rule.contains("/keys/");
        let rules: Vec<&str> = rules.lines().filter(is_allowed).collect();
        vault.write_policy(&self.names[0], &rules.join("\n")).await
    }

    async fn new_token(&self, node: usize) -> Result {
        // A rebuilt Vault node can accept the same token only if Vault has not generated it.
        let id = format!("{}-{}", self.names[0], self.started_at.elapsed().as_nanos());
        let id = self.added_addresses.is_some().then_some(id.as_str());
        let token = self.create_token(self.admin, id).await?;
        self.share_token(&token).await?;
        crate::tls::replace_file(&self.file("token", node), &token)
    }

    async fn create_token(&self, vault: &Admin, id: Option<&str>) -> Result<String> {
        let policies = [&self.names[0]];
        let mut options = json!({ "policies": policies, "no_default_policy": true, "ttl": "1h" });
        if let Some(id) = id {
            options["id"] = id.into();
        }
        vault.create_token(options).await
    }
}

/// Returns the part of a daemon's ciphertext that Vault can decrypt, in Transit's format.
fn to_vault_ciphertext(ciphertext: &str) -> String {
    let parts = ciphertext.split(':').skip(1).filter(|part| *part != "local2");
    format!("vault:{}", parts.take(2).collect::<Vec<_>>().join(":"))
}

/// Waits so that the next key version gets a different creation time, which has a resolution of one
/// second. The daemons use it to distinguish versions with the same number.
async fn next_second() {
    sleep(Duration::from_secs(1)).await;
}
