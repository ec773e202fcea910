//! Computes a preview of a [rollout](super), so that the operator can review the changes before
//! approving them.

use std::time::Duration;

use similar::TextDiff;

use super::cleanup::Forecast;
use super::desired_manifest::to_yaml;
use super::guards::Warning;
use super::observer::Observer;
use super::plan::{Direction, SelectedEntry, WRITE_STAGE};
use super::rules::{Blocker, NodeChange, Step};
use super::{Error, describe};
use crate::commands::control_plane::discovery::Discovery;
use crate::commands::control_plane::drift::DriftCheck;
use crate::commands::control_plane::expected::Expected;
use crate::commands::control_plane::inventory::Inventory;
use crate::commands::control_plane::manifest::Manifest;
use crate::commands::control_plane::node::is_daemon;
use crate::commands::control_plane::paths::MANIFEST;
use crate::commands::control_plane::{daemon_client, resource, webhooks};
use crate::commands::encryption_config::EncryptionConfig;
use crate::commands::encryption_config::resource_list::ResourceList;

/// The typical duration of a kube-apiserver restart, including the preceding wait for the cluster
/// to be stable.
const RESTART_DURATION: Duration = Duration::from_secs(80);

/// The longest time that kube-apiserver takes to reload a changed EncryptionConfiguration.
const RELOAD_DURATION: Duration = Duration::from_secs(60);

/// How many objects a small control plane re-encrypts per second without `--rate`.
const ASSUMED_RATE: u32 = 200;

/// The changes that a rollout would make.
#[derive(Debug)]
pub(crate) struct Preview {
    /// The changes on this node, in the format of `diff -u`. Static keys, such as `aescbc` keys,
    /// are redacted.
    pub(crate) diff: String,
    /// The nodes whose kube-apiserver will probably restart.
    pub(crate) restarts: Vec<String>,
    /// The resources of the entries that change.
    pub(crate) resources: Vec<String>,
    /// The maximum number of objects that will be re-encrypted.
    pub(crate) objects: u64,
    /// The admission webhooks that would receive those objects.
    pub(crate) webhooks: Vec<String>,
    /// How to return to the provider that writes now. `None` if that provider does not change.
    pub(crate) rollback: Option<RollbackAdvice>,
    /// `None` if etcd needs no [cleanup](super::cleanup).
    pub(crate) cleanup: Option<Forecast>,
    /// The estimated duration of the rollout, without the cleanup.
    pub(crate) duration: Duration,
    /// Whether the `identity` provider, which keeps unencrypted objects readable, will be removed
    /// permanently.
    pub(crate) removes_identity: bool,
    /// Set if a cluster installer, such as Kubespray, might undo the changes.
    pub(crate) warning: Option<Warning>,
    /// The ways in which the control plane currently differs from its intended encryption setup.
    pub(crate) drift: DriftCheck,
    /// Two progress lines: the state of the kube-apiservers, and the next step.
    pub(crate) state: [String; 2],
    /// The reason why the next step cannot proceed, if any.
    pub(crate) blocker: Option<Blocker>,
    /// Whether the goal is already reached.
    pub(crate) is_finished: bool,
}

/// How to undo a rollout.
#[derive(Debug)]
pub(crate) enum RollbackAdvice {
    /// Run `vault-kms-proxy` with these arguments.
    Command(String),
    /// The opposite command would not restore the current state.
    Manual,
}

impl Observer<'_> {
    /// Computes what [`apply`](super::driver::apply) would do, without changing anything.
    pub(crate) async fn preview(mut self) -> Result<Preview, Error> {
        let _activity = self.progress.begin_command();
        let discovery = Discovery::read(&self.clients.kubernetes).await?;
        let warning = self.check_cluster(discovery).await?;
        let decision = Box::pin(self.decide()).await?;
        let last = self.plan.last_stage(self.options.request.removals);

        let mut diff = String::new();
        let mut restarts = Vec::new();
        if let Some(pod) = &self.pod {
            diff += &manifest_diff(&pod.current, &pod.desired);
            // Other nodes' manifests are not visible from here, so infer which nodes will restart.
            // A kube-apiserver that does not reload its EncryptionConfiguration automatically lacks
            // at least the reload flag, and must restart to get that flag.
            let restarting = decision.servers.iter().filter(|server| !server.auto_reloads);
            restarts.extend(restarting.map(|server| server.name.clone()));
        }

        match self.compute_kubeadm_change(self.plan.direction).await {
            Ok(Some(change)) => {
                diff +=
                    &unified_diff("kubeadm's ClusterConfiguration", &change.before, &change.after);
            }
            Err(error) if decision.step != Step::Change(NodeChange::Repair) => return Err(error),
            Ok(None) | Err(_) => {}
        }

        let before =
            if self.node.file.exists() { to_redacted_yaml(&self.file.text) } else { String::new() };
        let after = self.plan.permanent_text_at(last).map(to_redacted_yaml).unwrap_or_default();
        diff += &unified_diff(&self.node.file.to_string_lossy(), &before, &after);

        let inventory = self.scan().await?;
        // `enable` starts the daemon, so it may not be running yet.
        let key_id = daemon_client::current_key_id(&self.node.socket).await.ok();
        let is_daemon_missing = key_id.is_none() && self.file.references_daemon(&self.node.socket);
        let objects = self.count_objects_to_reencrypt(&inventory, key_id);

        let mut drift = self.check_drift(Some(&inventory)).await;
        let webhooks =
            match webhooks::find_matching(&self.clients.kubernetes, &self.plan.resources).await {
                Ok(webhooks) => webhooks,
                Err(error) => {
                    drift.untested.push(format!("which admission webhooks apply: {error}"));
                    Vec::new()
                }
            };

        let cleanup = match self.plan.direction {
            Direction::Enable => {
                let stored_names: Vec<_> = self
                    .plan
                    .resources
                    .iter()
                    .flat_map(|name| resource::stored_names(name))
                    .collect();
                let old = inventory.count(|stored| {
                    stored.is_old_value() && stored_names.contains(&stored.resource)
                });
                let forecast =
                    self.forecast_cleanup(self.writes_old_values() || old.objects > 0).await;
                forecast.unwrap_or_else(|error| {
                    drift.untested.push(format!("whether etcd has to be defragmented: {error}"));
                    None
                })
            }
            Direction::Disable => None,
        };

        let limits = &self.options.limits;
        let file_changes = last.saturating_sub(self.plan.current_stage);
        let duration = RESTART_DURATION * restarts.len() as u32
            + RELOAD_DURATION * file_changes as u32
            + Duration::from_secs(
                objects.checked_div(limits.rate.unwrap_or(ASSUMED_RATE).into()).unwrap_or(0),
            )
            + limits.request_timeout;

        Ok(Preview {
            is_finished: decision.step == Step::Reencrypt
                && diff.is_empty()
                && objects == 0
                && !is_daemon_missing,
            cleanup,
            removes_identity: last > WRITE_STAGE && self.plan.removes_identity(last),
            rollback: self.rollback_advice(&inventory),
            drift,
            webhooks,
            state: describe::progress_lines(
                &self.plan,
                &decision.servers,
                &decision.absent,
                &decision.step,
            ),
            blocker: match decision.step {
                Step::Blocked(blocker) => Some(blocker),
                _ => None,
            },
            warning,
            diff,
            restarts,
            resources: self.plan.entry_resources(),
            objects,
            duration,
        })
    }

    /// Counts the objects that the rollout would re-encrypt. Until the EncryptionConfiguration
    /// writes with the new provider, that is every object of the affected resources. Afterward, it
    /// is only those that are not stored with the current provider and key.
    fn count_objects_to_reencrypt(&self, inventory: &Inventory, key_id: Option<String>) -> u64 {
        let resources = &self.plan.resources;
        if !self.has_switched_provider() {
            let names = stored_names(resources);
            return inventory.count(|category| names.contains(&category.resource)).objects;
        }
        // An unknown key ID matches no object, so the result is still an upper bound.
        let key_id = key_id.unwrap_or_default();
        let expected =
            Expected::new(&self.file, key_id, &self.node.socket, resources, &[], &self.groups);
        inventory.count(|category| expected.is_stale(category)).objects
    }

    /// Recommends the opposite command only if it would store the objects as they are stored now.
    fn rollback_advice(&self, inventory: &Inventory) -> Option<RollbackAdvice> {
        if self.has_switched_provider() {
            return None;
        }
        // The rollback must leave out the entries that had reached the goal before. Otherwise, it
        // could decrypt Secrets that this rollout did not encrypt.
        let switching: Vec<_> =
            self.plan.entries.iter().filter(|entry| !entry.uses_target_for_writes()).collect();
        if !switching.iter().all(|entry| self.is_reversible(entry, inventory)) {
            return Some(RollbackAdvice::Manual);
        }

        let resources: ResourceList =
            switching.iter().flat_map(|entry| entry.requested.iter()).collect();
        let option = resources.to_option();
        let has_default_names = switching.iter().all(|entry| entry.has_default_name());
        let command = match (self.plan.direction, &switching[..]) {
            (Direction::Enable, _) => format!("disable{option}"),
            (Direction::Disable, _) if has_default_names => format!("enable{option}"),
            (Direction::Disable, [entry]) => {
                format!("enable{option} --name {}", entry.provider_name)
            }
            (Direction::Disable, _) => return Some(RollbackAdvice::Manual),
        };
        Some(RollbackAdvice::Command(format!("{command} --apply")))
    }

    /// Whether the objects of `entry` are stored as the opposite command would store them.
    fn is_reversible(&self, entry: &SelectedEntry, inventory: &Inventory) -> bool {
        let provider = entry.current.write_provider();
        match self.plan.direction {
            Direction::Enable => {
                let names: Vec<_> =
                    entry.current.named_resources().flat_map(resource::stored_names).collect();
                let encrypted = inventory.count(|category| {
                    names.contains(&category.resource) && !category.is_unencrypted()
                });
                encrypted.objects == 0 && provider.is_identity()
            }
            Direction::Disable => provider.is_kms_v2() && is_daemon(provider, &self.node.socket),
        }
    }
}

fn stored_names(resources: &[String]) -> Vec<String> {
    resources.iter().flat_map(|name| resource::stored_names(name)).collect()
}

/// Returns a unified diff, which is empty if the texts are equal.
fn unified_diff(name: &str, before: &str, after: &str) -> String {
    let diff = TextDiff::from_lines(before, after);
    let text = diff.unified_diff().context_radius(2).header(name, name).to_string();
    if text.is_empty() { text } else { text + "\n" }
}

/// The changes to the manifest. A change of the layout is only mentioned, because it would show
/// every line, including any credentials in `env`.
fn manifest_diff(current: &Manifest, desired: &Manifest) -> String {
    let [before, after] = [current, desired].map(Manifest::text);
    let mut new_lines = after.split('\n');
    let keeps_layout = before.split('\n').all(|line| new_lines.any(|new_line| new_line == line));
    if keeps_layout {
        return unified_diff(MANIFEST, &before, &after);
    }
    let diff = unified_diff(MANIFEST, &to_yaml(&current.pod), &to_yaml(&desired.pod));
    format!("{MANIFEST} will be reformatted, and may lose its comments.\n{diff}")
}

/// Formats an EncryptionConfiguration without its static keys. Comments are dropped too, because
/// they may contain keys.
fn to_redacted_yaml(text: impl AsRef<[u8]>) -> String {
    EncryptionConfig::parse(text).map(|config| config.to_redacted_yaml()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::rollout::desired_manifest::with_flags;

    #[test]
    fn a_reformatted_manifest_is_not_shown_in_full() {
        let text = "metadata: {annotations: {proxy: hunter2}}\n\
                    spec: {containers: [{command: [kube-apiserver]}]}\n";
        let current = Manifest::parse(text).unwrap();
        let desired = with_flags(&current, "/a/b.yaml".as_ref(), "/c/d.sock".as_ref()).unwrap();
        let diff = manifest_diff(&current, &desired);
        assert!(
            diff.contains("will be reformatted") && diff.contains("config=/a/b.yaml"),
            "{diff}"
        );
        assert!(!diff.contains("hunter2"), "{diff}");
    }
}
