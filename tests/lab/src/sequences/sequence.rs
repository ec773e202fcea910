//! Runs one sequence against real servers: performs the steps, repairs all faults, and looks for
//! lost objects.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::Outcome;
use super::step::{Key, NODES, Policy, Step, Stop, World};
use crate::control_plane::is_config_map;
use crate::kms::APISERVER_TIMEOUT;
use crate::{
    Admin, Cluster, ClusterBuilder, Config, ControlPlane, Daemon, DevNode, FaultProxy,
    RELOAD_FAILED, Result, WAIT_TIMEOUT, eventually, fail, install, policy_for,
};

mod lost_versions;

/// `/readyz` contains this text while objects may need a lost version, or while kube-apiserver needs
/// an archived version.
const ADVICE: &str = "now to save the cached objects";

/// The path to which `Step::MoveMount` moves the Transit mount.
const MOVED_MOUNT: &str = "moved";

// Why a recreated key may encrypt an object. docs/concepts/security-model.md lists these limits.
const V1_WITHOUT_READ: &str = "KMS v1 used a recreated key that the token could not read";
const NO_ACTIVE_NODE: &str = "no active Vault node could tell that the key was recreated";
const NEW_NODE: &str = "a node without state could not know that the key was recreated";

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
    /// The creation times of the versions of each original key that has been deleted.
    original_times: BTreeMap<String, Vec<i64>>,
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
            Sequence::start(self, binary, name).await?.run(steps, &mut outcome).await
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
    async fn start(site: &'a Site, binary: &'a Path, name: &str) -> Result<Self> {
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
            original_times: BTreeMap::new(),
            must_reencrypt: false,
            retired: BTreeSet::new(),
            last_copies: BTreeSet::new(),
            writes: BTreeMap::new(),
            gaps: BTreeMap::new(),
        };
        sequence.write_policy(Policy::Full).await?;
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

    async fn run(&mut self, steps: &[(Step, Duration)], outcome: &mut Outcome) -> Result {
        let writes = || (0..NODES).map(Step::Write);
        for step in writes() {
            self.run_step(step, outcome).await?;
        }
        for (n, (step, delay)) in steps.iter().enumerate() {
            self.run_step(*step, outcome).await?;
            sleep(*delay).await;
            self.probe(n % NODES).await; // kube-apiserver calls Status every minute
        }
        // Each kube-apiserver still uses the seed that it obtained during the steps.
        for step in self.world.repairs().into_iter().chain(writes()) {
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
            Step::SetPolicy(policy) => self.write_policy(policy).await?,
            Step::SetToken(node, true) => self.new_token(node).await?,
            Step::SetToken(node, _) => {
                let token = std::fs::read_to_string(self.file("token", node))?;
                self.admin.revoke_token(&token).await?;
            }
            Step::StopVault(vault, Stop::Kill) => cluster.node(vault).kill(),
            Step::StopVault(vault, Stop::Freeze) => cluster.node(vault).freeze()?,
            Step::StopVault(vault, Stop::Seal) => cluster.node(vault).seal().await?,
            Step::HealVault => cluster.heal().await?,
            Step::CutOff(node, vaults) => self.site.cut_off(node, vaults).await?,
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
        self.site.cut_off(node, usize::MAX).await?;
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
        self.site.cut_off(node, 0).await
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
        self.site.cut_off(node, usize::MAX).await?;
        self.restart_daemon(node).await?;
        self.plane.stop_apiserver(node);
        self.probe(node).await;
        self.write_new(node).await;
        self.site.cut_off(node, 0).await?;
        self.wait_newest_versions().await?;
        Ok(None)
    }
}

// === impl Sequence: kube-apiserver ===

impl Sequence<'_> {
    /// A kube-apiserver calls Status. If the key_id has changed, the daemon encrypts a new seed.
    async fn probe(&mut self, node: usize) {
        let gap = self.gap(node, false).await;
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
        let gap = self.gap(node, is_config_map(key)).await;
        if self.plane.put(node, key).await.is_ok()
            && let Ok(ciphertext) = self.plane.ciphertext(key)
        {
            self.gaps.entry(ciphertext).or_insert(gap);
            let written = format!("{:.1} s, node {node}", self.started_at.elapsed().as_secs_f32());
            self.writes.insert(key.to_owned(), written);
        }
    }

    /// The known limitation that applies to an Encrypt now.
    async fn gap(&self, node: usize, is_v1: bool) -> Option<&'static str> {
        // A new node keeps the local key of a recreated key for a moment after the restore.
        if self.world.is_new[node] && !self.knows_original_keys(node).await {
            return Some(NEW_NODE);
        }
        if !self.world.keys.contains(&Key::Recreated) {
            return None;
        }
        if self.world.policy == Policy::NoRead {
            return is_v1.then_some(V1_WITHOUT_READ);
        }
        for (vault, server) in self.site.cluster.nodes().iter().enumerate() {
            let is_cut_off = self.world.cut_off[node] >> vault & 1 == 1;
            if !is_cut_off && self.world.is_vault_up[vault] && server.is_leader().await {
                return None;
            }
        }
        Some(NO_ACTIVE_NODE)
    }

    /// Restarts every daemon without its local keys, and every kube-apiserver. Returns the objects
    /// that cannot be read.
    async fn lost_objects(&mut self) -> Result<Vec<(Option<&'static str>, String)>> {
        for node in 0..NODES {
            self.restart_without_state(node).await?;
        }
        let mut unreadable = self.plane.unreadable_after_restart().await;
        for _ in 0..2 {
            if !unreadable.is_empty() {
                sleep(Duration::from_secs(1)).await; // a busy machine may miss a deadline
                unreadable = self.plane.unreadable_after_restart().await;
            }
        }
        let mut lost = Vec::new();
        for (key, error) in unreadable {
            let ciphertext = self.plane.ciphertext(&key)?;
            let written = &self.writes[&key];
            let is_recreated = self.is_of_recreated_key(&ciphertext).await?;
            // A local key encrypts many objects, so a node that knows the original key must never
            // derive one from a recreated key.
            let is_local = ciphertext.contains(":local2:");
            let explains_loss = |gap: &&str| is_recreated && (!is_local || *gap == NEW_NODE);
            let gap = self.gaps[&ciphertext].filter(explains_loss);
            let version = ciphertext.split(':').take(2).collect::<Vec<_>>().join(":");
            let origin = if is_recreated { "a recreated key" } else { "the original key" };
            lost.push((gap, format!("{key} ({written}), {version} of {origin}: {error}")));
        }
        Ok(lost)
    }

    /// Whether one of the recreated keys produced `ciphertext`.
    async fn is_of_recreated_key(&self, ciphertext: &str) -> Result<bool> {
        let ciphertext = to_vault_ciphertext(ciphertext);
        let copy = format!("{}-copy", self.names[0]);
        for backup in &self.recreated {
            self.admin.restore(&copy, backup).await?;
            if self.admin.decrypt(&copy, &ciphertext).await.is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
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
        let [first, second] = self.names.each_ref().map(String::as_str);
        let (names, mut retired) = match self.world.key_changes(node) {
            0 => (vec![first], vec![]),
            1 => (vec![first, second], vec![]),
            2 => (vec![second, first], vec![]),
            _ => (vec![second], vec![first]),
        };
        retired.extend(self.retired.iter().map(String::as_str));
        let proxies: Vec<String> = self.site.proxies[node].iter().map(FaultProxy::https).collect();
        let config = self.config.clone().keys(&names).with("retired", json!(retired));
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

    /// Unless there is a fault, this waits until the daemon has read its keys.
    async fn restart_without_state(&mut self, node: usize) -> Result {
        self.plane.daemon(node).stop().await?;
        std::fs::remove_dir_all(self.file("state", node))?;
        self.restart_daemon(node).await?;
        if self.world.is_new[node] {
            return Ok(());
        }
        self.plane.daemon(node).wait_ready(WAIT_TIMEOUT).await
    }

    async fn restart_daemon(&mut self, node: usize) -> Result {
        self.plane.daemon(node).stop().await?;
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
            let name = &self.names[usize::from(self.world.key_changes(node) >= 2)];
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
        if before == Key::Original {
            let times = self.admin.key(name).await?.created.into_values();
            self.original_times.insert(name.clone(), times.collect());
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

    async fn write_policy(&self, policy: Policy) -> Result {
        let all = self.names.each_ref().map(String::as_str);
        let keys = if policy == Policy::Nothing { &[] } else { &all[..] };
        let mut rules = policy_for(keys);
        for key in keys {
            rules += &format!("path \"transit/hmac/{key}\" {{ capabilities = [\"update\"] }}\n");
        }
        let is_allowed = |rule: &&str| policy != Policy::NoRead || !rule.contains("/keys/");
        let rules: Vec<&str> = rules.lines().filter(is_allowed).collect();
        self.admin.write_policy(&self.names[0], &rules.join("\n")).await
    }

    async fn new_token(&self, node: usize) -> Result {
        let policies = [&self.names[0]];
        let options = json!({ "policies": policies, "no_default_policy": true, "ttl": "1h" });
        let token = self.admin.create_token(options).await?;
        crate::tls::replace_file(&self.file("token", node), &token)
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
