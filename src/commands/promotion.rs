//! Decides whether a reload may *promote* a key, which means to make it the primary KEK.
//!
//! As soon as one kube-apiserver writes a Secret with a key that another node cannot decrypt, the
//! kube-apiserver on that node cannot list Secrets. A promotion therefore needs a
//! [record](key_record) with that key from the node of every other kube-apiserver. `reload` enforces
//! the decision, and `check --online` reports it.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;

use super::control_plane;
use super::control_plane::apiservers::ApiServers;
use super::control_plane::apiservers::membership::{LocalMember, find_local_member};
use super::control_plane::daemon_client::{self, AdminError};
use super::control_plane::key_record::{self, Gap, KeyRecord, Versions};
use super::control_plane::kubeconfig::Kubeconfig;
use super::control_plane::kubernetes::objects::Node;
use super::control_plane::kubernetes::{CONTROL_PLANE_NODES, Kubernetes};
use super::control_plane::node::LocalNode;
use super::control_plane::paths::DAEMON_SOCKET;
use crate::config::redacted::RedactedConfig;
use crate::daemon::statusz::DaemonStatus;
use crate::health::diagnosis::ProblemKind;

/// The time limit for the decision. systemd allows 30 s until the daemon is signaled.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The timeout for `/statusz`, which waits for Vault for one second.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

const SOCKET: &str = "socket.path";

/// The command that every refusal names.
pub(crate) const OVERRIDE: &str = "vault-kms-proxy reload --skip-node-check";

/// A running daemon, and the configuration that a reload would give it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change<'a> {
    pub(crate) admin_url: &'a str,
    pub(crate) running: &'a RedactedConfig,
    pub(crate) file: &'a RedactedConfig,
    pub(crate) kubeconfig: Option<&'a Path>,
}

/// Why a promotion may go ahead.
#[derive(Debug)]
pub(crate) enum Permission {
    /// Contains the names of the other nodes, all of which have published the key.
    Confirmed(Vec<String>),
    Unchecked(Exemption),
}

/// Why the other nodes are not checked. Each message continues a sentence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Exemption {
    #[error("--skip-node-check is set")]
    Overridden,
    #[error("the current encryption key does not work")]
    CannotEncrypt,
    #[error("this node has no kubeconfig")]
    NoKubeconfig,
    #[error("this node's EncryptionConfiguration does not use the daemon")]
    NotEnabled,
    #[error("the cluster has no Node objects for its control plane")]
    NoNodes,
    #[error("the daemon has loaded another configuration than this command has read")]
    OtherFile,
}

/// Why a promotion must wait.
#[derive(Debug)]
pub(crate) enum Refusal {
    Nodes(Vec<UnconfirmedNode>),
    /// The records describe the key that the name had before.
    ChangedEntry,
    NoStatus(AdminError),
    NoFacts(control_plane::Error),
    TimedOut,
}

/// A node that may be unable to decrypt with the key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnconfirmedNode {
    name: String,
    gap: Gap,
    is_responding: bool,
}

// === impl Change ===

impl<'a> Change<'a> {
    /// Returns the key that the reload would promote. A key that the daemon does not have yet does
    /// not count, because the daemon rejects that change itself.
    pub(crate) fn promoted_key(&self) -> Option<&'a str> {
        let key = self.file.key_names.first()?;
        self.running.key_names.get(1..)?.contains(key).then_some(key)
    }

    /// Decides whether the daemon may start to encrypt with `key`.
    pub(crate) async fn decide(&self, key: &str) -> Result<Permission, Refusal> {
        let decision = async {
            let daemon = self.daemon_status().await.map_err(Refusal::NoStatus)?;
            if has_failing_primary(&daemon) {
                return Ok(Permission::Unchecked(Exemption::CannotEncrypt));
            }
            let (kubernetes, node) = match self.cluster()? {
                Ok(cluster) => cluster,
                Err(exemption) => return Ok(Permission::Unchecked(exemption)),
            };
            let kek = daemon.keks.iter().find(|kek| kek.name == key);
            let versions = kek.map(key_record::versions).unwrap_or_default();
            let permission = check_nodes(kubernetes, &node, key, &versions).await?;

            let has_others =
                matches!(&permission, Permission::Confirmed(others) if !others.is_empty());
            if has_others && entry(self.running, key).ne(entry(self.file, key)) {
                return Err(Refusal::ChangedEntry);
            }
            Ok(permission)
        };
        timeout(TIMEOUT, Box::pin(decision)).await.unwrap_or(Err(Refusal::TimedOut))
    }

    /// Publishes the keys that the daemon has now. Returns a warning unless that includes them all.
    pub(crate) async fn publish_keys(&self) -> Option<String> {
        let (kubernetes, node) = match self.cluster() {
            Ok(cluster) => cluster.ok()?,
            Err(error) => return Some(key_record::describe_failure(error)),
        };
        let daemon = match self.daemon_status().await {
            Ok(daemon) => daemon,
            Err(error) => {
                let cause = format!("the daemon's status cannot be read: {error}");
                return Some(key_record::describe_failure(cause));
            }
        };
        let result = key_record::publish(&kubernetes, node.apiserver_address(), Some(&daemon));
        if let Err(error) = result.await {
            return Some(key_record::describe_failure(error));
        }

        let failing = daemon.keks.iter().filter(|kek| !key_record::can_decrypt(&daemon, kek));
        let names: Vec<_> = failing.map(|kek| kek.name.as_str()).collect();
        (!names.is_empty()).then(|| {
            format!(
                "This node cannot decrypt with {} now. Run `vault-kms-proxy status`, and reload \
                 again when that is fixed.",
                names.join(" or ")
            )
        })
    }

    async fn daemon_status(&self) -> Result<DaemonStatus, AdminError> {
        daemon_client::fetch(self.admin_url, "/statusz", STATUS_TIMEOUT).await
    }

    /// Returns a client for the cluster that uses the daemon, or why there is none.
    fn cluster(&self) -> Result<Result<(Kubernetes, LocalNode), Exemption>, control_plane::Error> {
        if !Kubeconfig::exists(self.kubeconfig) {
            return Ok(Err(Exemption::NoKubeconfig));
        }
        let socket = Path::new(self.file.values.get(SOCKET).map_or(DAEMON_SOCKET, String::as_str));
        let node = LocalNode::inspect(None, socket)?;

        // The daemon's flags can choose another socket than its file.
        let is_daemons_socket = self.running.values.get(SOCKET).is_some_and(|used| socket == used);
        if is_daemons_socket && !node.may_use_daemon()? {
            return Ok(Err(Exemption::NotEnabled));
        }
        Ok(Ok((Kubernetes::try_new(self.kubeconfig, node.apiserver_address())?, node)))
    }
}

/// Returns the settings in the entry of `key` in `keyNames`.
fn entry<'a>(
    config: &'a RedactedConfig,
    key: &str,
) -> impl Iterator<Item = (&'a String, &'a String)> {
    let prefix = format!("keyNames.{key}.");
    config.values.iter().filter(move |(name, _)| name.starts_with(&prefix))
}

/// Whether the current primary KEK cannot encrypt. KMS v1 works with a key that may not be read.
fn has_failing_primary(daemon: &DaemonStatus) -> bool {
    let blocker = daemon.keks.first().and_then(|kek| daemon.blocker(kek));
    !daemon.can_encrypt() && blocker != Some(ProblemKind::ReadDenied)
}

/// Compares the records of all other members with the `versions` that `key` has on this node.
async fn check_nodes(
    mut kubernetes: Kubernetes,
    local: &LocalNode,
    key: &str,
    versions: &Versions,
) -> Result<Permission, Refusal> {
    let no_facts = |error| Refusal::NoFacts(control_plane::Error::Api(error));
    let address = local.apiserver_address();
    let own_name = match find_local_member(&kubernetes, address).await.map_err(no_facts)? {
        LocalMember::Node(node) => Some(node.metadata.name),
        LocalMember::Unidentified => None,
        LocalMember::NoNodes => return Ok(Permission::Unchecked(Exemption::NoNodes)),
    };
    let nodes: Vec<Node> = kubernetes.list(CONTROL_PLANE_NODES).await.map_err(no_facts)?;
    let servers = ApiServers::observe_members(&mut kubernetes, address).await.map_err(no_facts)?;
    judge(&servers, own_name.as_deref(), &nodes, key, versions)
}

/// If `own_name` is unknown, every member counts as another node.
fn judge(
    servers: &ApiServers,
    own_name: Option<&str>,
    nodes: &[Node],
    key: &str,
    versions: &Versions,
) -> Result<Permission, Refusal> {
    let absent = servers.absent.iter().map(|member| (member.name.as_str(), false));
    let responding = servers.responding.iter().map(|server| (server.name.as_str(), true));
    let mut others: BTreeMap<_, _> = absent.chain(responding).collect();
    others.retain(|name, _| Some(*name) != own_name);

    let unconfirmed = others.iter().filter_map(|(&name, &is_responding)| {
        let node = nodes.iter().find(|node| node.metadata.name == name);
        let gap = match node.and_then(KeyRecord::of_node) {
            Some(record) => record.gap(key, versions)?,
            None => Gap::NoRecord,
        };
        Some(UnconfirmedNode { name: name.to_owned(), gap, is_responding })
    });
    let unconfirmed: Vec<_> = unconfirmed.collect();
    if unconfirmed.is_empty() {
        Ok(Permission::Confirmed(others.into_keys().map(str::to_owned).collect()))
    } else {
        Err(Refusal::Nodes(unconfirmed))
    }
}

// === impl Permission ===

impl Permission {
    /// Says what is known about `key` on the other nodes.
    pub(crate) fn describe(&self, key: &str) -> String {
        match self {
            Self::Confirmed(others) if others.is_empty() => {
                "The cluster has no other control plane node.".to_owned()
            }
            Self::Confirmed(others) => format!(
                "Every other control plane node has published {key}: {}.",
                others.join(", ")
            ),
            Self::Unchecked(exemption) => format!(
                "The other control plane nodes were not checked, because {exemption}. Make sure \
                 that `vault-kms-proxy status` lists {key} on each of them."
            ),
        }
    }
}

// === impl Refusal ===

impl Refusal {
    /// Returns each reason why `key` may not be promoted, with its remedy.
    pub(crate) fn reasons(&self, key: &str) -> Vec<String> {
        let reason = match self {
            Self::Nodes(nodes) => return nodes.iter().map(|node| node.describe(key)).collect(),
            Self::ChangedEntry => format!(
                "The file also changes the entry of {key} in keyNames. Make that change on every \
                 node before you move the key to the front."
            ),
            Self::NoStatus(error) => {
                format!("The daemon's keys are unknown, because its status cannot be read: {error}")
            }
            Self::NoFacts(error) => format!("The other nodes are unknown, because {error}"),
            Self::TimedOut => format!(
                "The other nodes are unknown, because kube-apiserver did not respond within {} s.",
                TIMEOUT.as_secs()
            ),
        };
        vec![reason]
    }
}

impl From<control_plane::Error> for Refusal {
    fn from(error: control_plane::Error) -> Self {
        Self::NoFacts(error)
    }
}

// === impl UnconfirmedNode ===

impl UnconfirmedNode {
    fn describe(&self, key: &str) -> String {
        let name = &self.name;
        let mut text = match self.gap {
            Gap::NoRecord => format!(
                "The keys of {name} are unknown, because it has not published them. On {name}, run \
                 `vault-kms-proxy reload`."
            ),
            Gap::KeyMissing => format!(
                "{name} has not published {key}. On {name}, add the key to the end of keyNames if \
                 it is missing, run `vault-kms-proxy reload`, and check `vault-kms-proxy status`."
            ),
            Gap::OtherKey => format!(
                "{name} has published another key named {key}. Compare the output of \
                 `vault-kms-proxy status` on both nodes, and then run `vault-kms-proxy reload` on \
                 {name}."
            ),
        };
        if !self.is_responding {
            text += " Its kube-apiserver does not respond. If the node is gone for good, delete \
                     its Node object, and wait until it has been off for three minutes.";
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::clock::UnixSeconds;
    use crate::commands::control_plane::apiservers::membership::AbsentMember;
    use crate::commands::control_plane::apiservers::tests::server;
    use crate::daemon::statusz::{KekStatus, Problem};

    fn node(name: &str, record: &str) -> Node {
        let annotations = json!({ "vault-kms-proxy.io/keys": record });
        let metadata = json!({ "name": name, "annotations": annotations });
        serde_json::from_value(json!({ "metadata": metadata, "status": {} })).unwrap()
    }

    #[test]
    fn only_a_key_that_the_daemon_already_has_is_promoted() {
        let config = |names: &[&str]| RedactedConfig {
            key_names: names.iter().map(ToString::to_string).collect(),
            ..RedactedConfig::default()
        };
        let running = config(&["a", "b"]);
        for (names, expected) in [
            (&["b", "a"][..], Some("b")),
            (&["a", "c", "b"], None),
            (&["c", "a", "b"], None),
            (&[], None),
        ] {
            let file = config(names);
            let change = Change { admin_url: "", running: &running, file: &file, kubeconfig: None };
            assert_eq!(change.promoted_key(), expected, "{names:?}");
        }
    }

    #[test]
    fn a_key_that_may_not_be_read_is_not_failing() {
        let daemon = |kind: ProblemKind| DaemonStatus {
            keks: vec![KekStatus { name: "a".to_owned(), ..KekStatus::default() }],
            problems: vec![Problem {
                diagnosis: kind.of_key("a"),
                message: String::new(),
                details: Vec::new(),
            }],
            ..DaemonStatus::default()
        };
        assert!(!has_failing_primary(&daemon(ProblemKind::ReadDenied)));
        assert!(has_failing_primary(&daemon(ProblemKind::KeyLost)));
    }

    #[test]
    fn every_other_member_needs_a_record_with_the_key() {
        let servers = ApiServers {
            responding: ["own", "ready", "late", "damaged"].map(|name| server(name, None)).into(),
            absent: ["down", "no-node"]
                .map(|name| AbsentMember { name: name.to_owned(), may_be_running: false })
                .into(),
            query_errors: None,
        };
        let with_key = r#"{"b":{"1":100}}"#;
        let nodes = [
            node("own", "{}"),
            node("ready", with_key),
            node("late", r#"{"a":{"1":100}}"#),
            node("damaged", "{"),
            node("down", with_key),
        ];
        let versions = Versions::from([(1, UnixSeconds(100))]);

        let result = judge(&servers, Some("own"), &nodes, "b", &versions);
        let Err(Refusal::Nodes(nodes)) = result else { panic!("{result:?}") };
        let gaps: Vec<_> = nodes.iter().map(|node| (node.name.as_str(), node.gap)).collect();
        let expected =
            [("damaged", Gap::NoRecord), ("late", Gap::KeyMissing), ("no-node", Gap::NoRecord)];
        assert_eq!(gaps, expected);
    }
}
