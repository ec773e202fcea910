//! Checks that every kube-apiserver stores new objects with the expected provider and key ID. If a
//! kube-apiserver does not, it might be unable to read the re-encrypted objects, or it might write
//! more objects that need re-encrypting.

use std::fmt;

use crate::commands::control_plane::apiservers::{ApiServer, ApiServers, UNKNOWN_KEY_ADVICE};
use crate::commands::control_plane::expected::Expected;
use crate::commands::encryption_config::hash;

/// A kube-apiserver that cannot be relied on to store objects as expected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) node: String,
    pub(crate) cause: Cause,
}

/// What is wrong with a kube-apiserver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The server runs without an EncryptionConfiguration.
    NoFile,
    /// The server's EncryptionConfiguration differs from this node's, but this node's file changed
    /// recently, so the server may simply not have reloaded yet.
    FileNotLoadedYet,
    /// The server has loaded an EncryptionConfiguration that differs from this node's.
    DifferentFile,
    /// The server is not yet using the current key ID, which this variant contains.
    OldKey(String),
    /// It has no metric with a key ID.
    UnknownKey,
    /// The server is failing the given readiness checks.
    NotReady(String),
    /// The server is not responding, but may still be running, so it could resume writing with an
    /// old key. Contains the result of [`ApiServers::describe_absence`].
    Unresponsive(String),
}

/// The EncryptionConfigurations that a kube-apiserver is allowed to have loaded.
#[derive(Debug)]
pub(super) struct AcceptedFiles {
    /// The SHA-256 hashes of the EncryptionConfigurations, or prefixes of those hashes.
    pub(super) hashes: Vec<String>,
    /// Whether the EncryptionConfiguration on this node changed recently.
    pub(super) is_file_new: bool,
}

/// Lists the problems of all kube-apiservers. A stopped kube-apiserver is not a problem, because it
/// requests the current key ID when it starts.
pub(super) fn find_problems(
    servers: &ApiServers,
    files: &AcceptedFiles,
    expected: &Expected,
) -> Vec<Problem> {
    let responding = servers.responding.iter().filter_map(|server| {
        Some(Problem { node: server.name.clone(), cause: find_cause(server, files, expected)? })
    });
    let unresponsive =
        servers.absent.iter().filter(|absent| absent.may_be_running).map(|absent| Problem {
            node: absent.name.clone(),
            cause: Cause::Unresponsive(servers.describe_absence()),
        });
    responding.chain(unresponsive).collect()
}

/// Returns what is wrong with a responding kube-apiserver, if anything.
fn find_cause(server: &ApiServer, files: &AcceptedFiles, expected: &Expected) -> Option<Cause> {
    let is_accepted = |loaded: &String| files.hashes.iter().any(|hash| loaded.starts_with(hash));
    match &server.file_hash {
        Some(loaded) if is_accepted(loaded) => {}
        Some(_) if files.is_file_new => return Some(Cause::FileNotLoadedYet),
        Some(_) => return Some(Cause::DifferentFile),
        None if expected.config.writes_unencrypted() => {}
        None => return Some(Cause::NoFile),
    }

    let key_hash = hash(&expected.key_id);
    if expected.daemon_providers().any(|name| server.key_hashes.get(name) != Some(&key_hash)) {
        let is_unknown = server.key_hashes.is_empty();
        return Some(if is_unknown {
            Cause::UnknownKey
        } else {
            Cause::OldKey(expected.key_id.clone())
        });
    }
    server.failed_checks.clone().map(Cause::NotReady)
}

// === impl Problem ===

impl Problem {
    /// Describes a problem that has not ended in time, and its remedy.
    pub(crate) fn explain(&self) -> String {
        let remedy = match self.cause {
            Cause::NoFile | Cause::DifferentFile => {
                "For the repair, run `vault-kms-proxy scan` on that node."
            }
            Cause::FileNotLoadedYet => {
                "Check that both nodes have the same file, and allow a minute for the reload."
            }
            Cause::OldKey(_) => "It asks its daemon for the current key once a minute.",
            Cause::UnknownKey => &format!("{UNKNOWN_KEY_ADVICE}."),
            Cause::NotReady(_) => "Find the cause in its log, and wait until it is ready.",
            Cause::Unresponsive(_) => {
                "It could still write with an old key. Make it reachable from this node or, if it \
                 was stopped, wait three minutes."
            }
        };
        format!("{self}. {remedy}")
    }

    /// Whether re-encryption must wait, because the server's EncryptionConfiguration or key ID
    /// differs from this node's. Such a server might be unable to read the re-encrypted objects. If
    /// this returns `false`, re-encryption proceeds, but the run cannot report success while the
    /// problem lasts.
    pub(super) fn blocks_reencryption(&self) -> bool {
        !matches!(self.cause, Cause::NotReady(_) | Cause::Unresponsive(_))
    }

    /// Whether the server might write with any provider, including `identity`. Not even a rescue
    /// writes through such a server.
    pub(super) fn has_unknown_provider(&self) -> bool {
        matches!(self.cause, Cause::NoFile | Cause::FileNotLoadedYet | Cause::DifferentFile)
    }

    /// Whether the server should switch to the expected file and key within a minute.
    pub(super) fn is_catching_up(&self) -> bool {
        matches!(self.cause, Cause::FileNotLoadedYet | Cause::OldKey(_) | Cause::UnknownKey)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kube-apiserver on {} ", self.node)?;
        match &self.cause {
            Cause::NoFile => write!(f, "runs without an EncryptionConfiguration"),
            Cause::UnknownKey => write!(f, "does not report which key it uses"),
            Cause::FileNotLoadedYet => {
                write!(f, "has not loaded the new EncryptionConfiguration yet")
            }
            Cause::DifferentFile => {
                write!(
                    f,
                    "has loaded a different EncryptionConfiguration than the one on this node"
                )
            }
            Cause::OldKey(key_id) => write!(
                f,
                "is not using {key_id} yet (if this persists for several minutes, run \
                 `vault-kms-proxy status` on that node)"
            ),
            Cause::NotReady(checks) => write!(f, "is not ready (failed checks: {checks})"),
            Cause::Unresponsive(absence) => f.write_str(absence),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::control_plane::apiservers::membership::AbsentMember;
    use crate::commands::control_plane::apiservers::tests::server;
    use crate::commands::control_plane::expected::tests::{KEY_ID, expected};

    fn healthy_server() -> ApiServer {
        let key_hashes = [("vault-v2".to_owned(), hash(KEY_ID))].into();
        ApiServer { key_hashes, ..server("cp2", Some("file")) }
    }

    /// Returns the cause of each problem. `entries` is a shorthand for the EncryptionConfiguration,
    /// in which `V2` is the daemon and `PLAIN` is the `identity` provider.
    fn causes(servers: &ApiServers, entries: &str, is_file_new: bool) -> Vec<Cause> {
        let files = AcceptedFiles { hashes: vec![hash("file")], is_file_new };
        let found = find_problems(servers, &files, &expected(entries, &[]));
        found.into_iter().map(|problem| problem.cause).collect()
    }

    fn single_server(server: ApiServer) -> ApiServers {
        ApiServers { responding: vec![server], ..ApiServers::default() }
    }

    #[test]
    fn a_server_must_be_ready_with_the_current_file_and_key() {
        let unready = ApiServer { failed_checks: Some("etcd".into()), ..healthy_server() };
        let key_hashes = [("vault-v2".to_owned(), hash("old"))].into();
        let behind = ApiServer { key_hashes, ..healthy_server() };
        for (server, is_file_new, cause) in [
            (healthy_server(), false, None),
            (server("cp2", None), false, Some(Cause::NoFile)),
            (server("cp2", Some("other")), false, Some(Cause::DifferentFile)),
            (server("cp2", Some("other")), true, Some(Cause::FileNotLoadedYet)),
            (server("cp2", Some("file")), false, Some(Cause::UnknownKey)),
            (behind, false, Some(Cause::OldKey(KEY_ID.into()))),
            (unready, false, Some(Cause::NotReady("etcd".into()))),
        ] {
            assert_eq!(
                causes(&single_server(server), "secrets: V2", is_file_new),
                Vec::from_iter(cause)
            );
        }
    }

    #[test]
    fn accepts_a_server_without_a_file_if_nothing_is_encrypted() {
        assert_eq!(causes(&single_server(server("cp2", None)), "secrets: PLAIN, V2", false), []);
    }

    #[test]
    fn an_unresponsive_server_is_a_problem_but_a_stopped_one_is_not() {
        let unresponsive = Cause::Unresponsive("is not responding".to_owned());
        for (may_be_running, cause) in [(false, None), (true, Some(unresponsive))] {
            let absent = vec![AbsentMember { name: "cp3".into(), may_be_running }];
            let servers = ApiServers { absent, ..single_server(healthy_server()) };
            assert_eq!(causes(&servers, "secrets: V2", false), Vec::from_iter(cause));
        }
    }
}
