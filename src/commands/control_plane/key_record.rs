//! The record in which a control plane node publishes the keys with which its daemon can decrypt.
//!
//! The daemon has no access to Kubernetes, so the commands publish the record. It is an annotation
//! of the Node object, so that a node that is deleted and built again inherits nothing.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::timeout;

use super::apiservers::membership::{LocalMember, find_local_member};
use super::daemon_client;
use super::kubernetes::objects::Node;
use super::kubernetes::{ApiError, Kubernetes};
use super::progress::Progress;
use crate::clock::UnixSeconds;
use crate::config::settings::Settings;
use crate::daemon::statusz::{DaemonStatus, KekStatus};
use crate::health::diagnosis::ProblemKind;
use crate::keyring::parse_version;

const ANNOTATION: &str = "vault-kms-proxy.io/keys";

/// How many versions of a key are published. Many clients watch the Nodes, so the record is small.
const MAX_VERSIONS: usize = 16;

/// The time limit for publishing, which is never the main job of a command.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The creation time of each version of a key, by its number. It is empty if the policy denies
/// reading the key, or if the key is in an HSM.
pub(crate) type Versions = BTreeMap<u32, UnixSeconds>;

/// The newest versions of each key with which a daemon can decrypt, by its name in `keyNames`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyRecord(BTreeMap<String, Versions>);

/// Why a node may be unable to decrypt with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    NoRecord,
    /// The key is not in `keyNames` there, or does not work.
    KeyMissing,
    /// The key of that name has none of the versions.
    OtherKey,
}

/// Why a record was not published. Each message continues a sentence.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PublishError {
    #[error("a request to kube-apiserver failed: {0}")]
    Api(#[from] ApiError),
    #[error("kube-apiserver did not respond within {} s", TIMEOUT.as_secs())]
    TimedOut,
    #[error("its addresses do not identify one of the control plane's Node objects")]
    NoNode,
}

/// Returns the versions of `kek` that the daemon has seen, and that Vault has not lost.
pub(crate) fn versions(kek: &KekStatus) -> Versions {
    let kept = kek.creation_times.iter().filter(|(id, _)| !kek.lost_versions.contains_key(*id));
    kept.filter_map(|(id, created)| Some((parse_version(&kek.name, id)?, *created))).collect()
}

/// Whether `kek` belongs in the record of the `daemon`.
pub(crate) fn can_decrypt(daemon: &DaemonStatus, kek: &KekStatus) -> bool {
    match daemon.blocker(kek) {
        None => kek.is_tested || !kek.creation_times.is_empty(),
        Some(ProblemKind::ReadDenied) => true,
        Some(_) => kek.has_local_key(),
    }
}

/// Publishes the keys of the `daemon` on this node, whose kube-apiserver has `local_address`.
/// Without a `daemon`, removes the record. Does nothing in a cluster without control plane Nodes.
pub(crate) async fn publish(
    kubernetes: &Kubernetes,
    local_address: Option<SocketAddr>,
    daemon: Option<&DaemonStatus>,
) -> Result<(), PublishError> {
    let record = daemon.map(KeyRecord::of_daemon);
    let update = async {
        let node = match find_local_member(kubernetes, local_address).await? {
            LocalMember::Node(node) => node,
            LocalMember::NoNodes => return Ok(()),
            LocalMember::Unidentified => return Err(PublishError::NoNode),
        };
        if KeyRecord::of_node(&node) == record {
            return Ok(());
        }
        let path = format!("/api/v1/nodes/{}", node.metadata.name);
        let text = record.as_ref().map(|record| json!(record).to_string());
        let patch = json!({ "metadata": { "annotations": { ANNOTATION: text } } });
        Ok(kubernetes.try_each(async |to| to.mutate(Method::PATCH, &path, &patch).await).await?)
    };
    timeout(TIMEOUT, Box::pin(update)).await.unwrap_or(Err(PublishError::TimedOut))
}

/// Publishes the keys of the daemon that has these `settings`, and reports a failure as a warning.
/// If the daemon does not respond, its keys are unknown, so the record is removed.
pub(crate) async fn publish_or_warn(
    kubernetes: &Kubernetes,
    local_address: Option<SocketAddr>,
    settings: &Settings,
    progress: &Progress,
) {
    let daemon = daemon_client::status(settings).await;
    if let Err(error) = publish(kubernetes, local_address, daemon.as_ref()).await {
        progress.report(format_args!("Warning: {}", describe_failure(error)));
    }
}

/// Describes the effect of an `error` that has prevented publishing.
pub(crate) fn describe_failure(error: impl std::fmt::Display) -> String {
    format!(
        "This node's keys were not published, because {error}. This matters only when another node \
         changes its encryption key."
    )
}

// === impl KeyRecord ===

impl KeyRecord {
    fn of_daemon(daemon: &DaemonStatus) -> Self {
        let newest = |kek| versions(kek).into_iter().rev().take(MAX_VERSIONS).collect();
        let working = daemon.keks.iter().filter(|kek| can_decrypt(daemon, kek));
        Self(working.map(|kek| (kek.name.clone(), newest(kek))).collect())
    }

    /// Returns `None` if `node` has no record that can be parsed.
    pub(crate) fn of_node(node: &Node) -> Option<Self> {
        serde_json::from_str(node.metadata.annotations.get(ANNOTATION)?).ok()
    }

    /// Returns `None` if the record has the key that has this `name` and these `versions`.
    pub(crate) fn gap(&self, name: &str, versions: &Versions) -> Option<Gap> {
        let Some(published) = self.0.get(name) else { return Some(Gap::KeyMissing) };
        let is_shared = |(number, created)| versions.get(number) == Some(created);
        let is_same_key =
            published.is_empty() || versions.is_empty() || published.iter().any(is_shared);
        (!is_same_key).then_some(Gap::OtherKey)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::statusz::Problem;
    use crate::health::diagnosis::Diagnosis;
    use crate::keyring::kek::{Persistence, Protection};

    /// A key whose version `n` was created at the time `offset + n`.
    fn kek(numbers: impl IntoIterator<Item = u32>, offset: i64) -> KekStatus {
        let version = |n| (format!("b:v{n}:0123456789abcdef"), UnixSeconds(offset + i64::from(n)));
        KekStatus {
            name: "b".to_owned(),
            cluster: "default".to_owned(),
            creation_times: numbers.into_iter().map(version).collect(),
            is_tested: true,
            ..KekStatus::default()
        }
    }

    /// Compares the key of this node with the record of a daemon that has `other` and `problem`.
    fn gap(own: &KekStatus, other: KekStatus, problem: Option<Diagnosis>) -> Option<Gap> {
        let to_problem =
            |diagnosis| Problem { diagnosis, message: String::new(), details: Vec::new() };
        let problems = problem.into_iter().map(to_problem).collect();
        let daemon = DaemonStatus { keks: vec![other], problems, ..DaemonStatus::default() };
        KeyRecord::of_daemon(&daemon).gap(&own.name, &versions(own))
    }

    #[test]
    fn keys_match_if_they_share_the_name_and_a_version() {
        let own = kek(2..=40, 100);
        assert_eq!(gap(&own, kek(1..=2, 100), None), None);
        assert_eq!(gap(&own, kek(1..=41, 100), None), None);
        assert_eq!(gap(&own, kek(1..=40, 200), None), Some(Gap::OtherKey));
        let renamed = KekStatus { name: "a".to_owned(), ..own.clone() };
        assert_eq!(gap(&own, renamed, None), Some(Gap::KeyMissing));
    }

    #[test]
    fn a_lost_version_does_not_match() {
        let mut restored = kek(1..=2, 100);
        restored.lost_versions.insert("b:v2:0123456789abcdef".to_owned(), 2);
        assert_eq!(gap(&kek([2], 100), restored, None), Some(Gap::OtherKey));
    }

    #[test]
    fn only_the_name_counts_if_a_node_may_not_read_the_key() {
        let denied = Some(ProblemKind::ReadDenied.of_key("b"));
        assert_eq!(gap(&kek([1], 100), kek([], 0), denied), None);
        assert_eq!(gap(&kek([], 0), kek([1], 100), None), None);
        let unread = KekStatus { is_tested: false, ..kek([], 0) };
        assert_eq!(gap(&kek([1], 100), unread, None), Some(Gap::KeyMissing));
    }

    #[test]
    fn a_key_that_does_not_work_is_not_published() {
        let own = kek([1], 100);
        let login_fails = ProblemKind::LoginFails.of_vault("default");
        for problem in [login_fails, ProblemKind::PolicyDenied.of_key("b")] {
            assert_eq!(gap(&own, own.clone(), Some(problem)), Some(Gap::KeyMissing));
        }
        assert_eq!(gap(&own, own.clone(), Some(ProblemKind::LoginFails.of_vault("other"))), None);

        let survives = Persistence::Nothing;
        let protection = Protection { seconds_left: Some(60), survives, has_needed_vault: false };
        let protected = KekStatus { protection: Some(protection), ..own.clone() };
        assert_eq!(gap(&own, protected, Some(ProblemKind::VaultSlow.of_vault("default"))), None);
    }

    #[test]
    fn the_record_has_only_the_newest_versions() {
        let daemon = DaemonStatus { keks: vec![kek(1..=1_000, 0)], ..DaemonStatus::default() };
        let published = &KeyRecord::of_daemon(&daemon).0["b"];
        assert!(published.keys().copied().eq(985..=1_000), "{published:?}");
    }
}
