//! What a rollout would change, for the person who has to approve it.

use std::time::Duration;

use similar::TextDiff;

use super::driver::Rollout;
use super::files::WRITE;
use super::guards::Warning;
use super::rules::{Blocker, Step};
use super::{Error, describe};
use crate::control_plane::drift::Drift;
use crate::control_plane::expected::Expected;
use crate::control_plane::paths::MANIFEST;
use crate::control_plane::{self, daemon, resource};
use crate::encryption_config::EncryptionConfig;

/// The typical duration of a restart, including the wait before it.
const RESTART: Duration = Duration::from_secs(80);

/// kube-apiserver loads a changed file within this time.
const LOAD: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Preview {
    /// The changes on this node, in the format of `diff -u`. Static keys are hidden.
    pub(crate) diff: String,
    /// The nodes whose kube-apiserver will probably restart.
    pub(crate) restarts: Vec<String>,
    /// The most objects that will be rewritten.
    pub(crate) objects: u64,
    pub(crate) duration: Duration,
    /// Whether `identity` will be removed for good.
    pub(crate) removes_identity: bool,
    pub(crate) warning: Option<Warning>,
    pub(crate) drift: Vec<Drift>,
    /// The state of the kube-apiservers, and the next step.
    pub(crate) state: [String; 2],
    pub(crate) blocker: Option<Blocker>,
    /// Whether the goal is already reached.
    pub(crate) is_finished: bool,
}

impl Rollout<'_> {
    /// Computes what [`Self::apply`] would do, and changes nothing.
    pub(crate) async fn preview(mut self) -> Result<Preview, Error> {
        let warning = self.check_cluster().await?;
        let decision = Box::pin(self.decide()).await?;
        let last = self.files.last(self.options.request.removals);

        let mut diff = String::new();
        let mut restarts = Vec::new();
        if let Some(pod) = &self.pod {
            diff += &unified_diff(MANIFEST, &pod.current.text, &pod.wanted.text);
            // The manifests of other nodes cannot be seen, but those without a reload lack at least that flag.
            let restarting = decision.servers.iter().filter(|server| !server.reloads);
            restarts.extend(restarting.map(|server| server.name.clone()));
        }
        match self.kubeadm_change(self.files.direction).await {
            Ok(Some(change)) => {
                diff +=
                    &unified_diff("kubeadm's ClusterConfiguration", &change.before, &change.after);
            }
            Err(error) if decision.step != Step::Repair => return Err(error),
            Ok(None) | Err(_) => {}
        }
        let before =
            if self.node.file.exists() { redacted(&self.file.text) } else { String::new() };
        let after = self.files.permanent_text(last).map(redacted).unwrap_or_default();
        diff += &unified_diff(&self.node.file.to_string_lossy(), &before, &after);

        let inventory = self.scan(false).await?;
        let resources = &self.files.resources;
        let objects = if self.has_switched() {
            let key_id = daemon::current_key_id(&self.node.socket).await.unwrap_or_default();
            let expected = Expected::new(&self.file, key_id, &self.node.socket, resources, &[])
                .map_err(control_plane::Error::from)?;
            inventory.count(|stored| expected.is_stale(stored)).objects
        } else {
            let names: Vec<_> = resources.iter().flat_map(|name| resource::names(name)).collect();
            inventory.count(|stored| names.contains(&stored.resource)).objects
        };

        let limits = &self.options.limits;
        let file_changes = last.saturating_sub(self.files.current);
        let duration = RESTART * restarts.len() as u32
            + LOAD * file_changes as u32
            + Duration::from_secs(objects.checked_div(limits.rate.into()).unwrap_or(0))
            + limits.request_timeout;
        Ok(Preview {
            is_finished: decision.step == Step::Reencrypt && diff.is_empty() && objects == 0,
            removes_identity: last > WRITE && self.files.removes_identity(last),
            drift: self.detect_drift(Some(&inventory)).await,
            state: describe::lines(
                &self.files,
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
            objects,
            duration,
        })
    }
}

/// Empty if the texts are equal.
fn unified_diff(name: &str, before: &str, after: &str) -> String {
    let diff = TextDiff::from_lines(before, after);
    let text = diff.unified_diff().context_radius(2).header(name, name).to_string();
    if text.is_empty() { text } else { text + "\n" }
}

/// An EncryptionConfiguration without its keys, and without its comments, which may contain some.
fn redacted(text: &str) -> String {
    EncryptionConfig::parse(text).map(|config| config.to_redacted_yaml()).unwrap_or_default()
}
