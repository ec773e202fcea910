//! Whether every kube-apiserver writes new objects as expected, so that re-encrypting is safe and its result lasts.

use std::fmt;

use crate::control_plane::apiservers::{ApiServer, ApiServers};
use crate::control_plane::expected::{Expected, Storage};
use crate::encryption_config::hash;

/// A reason not to trust what a kube-apiserver writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) node: String,
    pub(crate) cause: Cause,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    NoFile,
    /// The file on this node is new, so the other one may just be slow to load it.
    FileNotLoadedYet,
    DifferentFile,
    /// It does not use this key ID.
    OldKey(String),
    /// These readiness checks fail.
    NotReady(String),
    /// It does not respond, but may resume with an old key.
    Unresponsive,
}

/// The files that the kube-apiservers may use.
#[derive(Debug)]
pub(super) struct AcceptedFiles {
    /// The first digits of their hashes.
    pub(super) hashes: Vec<String>,
    /// Whether the file on this node has just changed.
    pub(super) is_new: bool,
}

/// Lists the problems. A node that is off has none: when it starts, it asks for the current key.
pub(super) fn problems(
    servers: &ApiServers,
    files: &AcceptedFiles,
    expected: &Expected,
) -> Vec<Problem> {
    let responding = servers.responding.iter().filter_map(|server| {
        Some(Problem { node: server.name.clone(), cause: cause(server, files, expected)? })
    });
    let frozen = servers.absent.iter().filter(|absent| absent.may_be_running);
    let frozen =
        frozen.map(|absent| Problem { node: absent.name.clone(), cause: Cause::Unresponsive });
    responding.chain(frozen).collect()
}

fn cause(server: &ApiServer, files: &AcceptedFiles, expected: &Expected) -> Option<Cause> {
    let is_accepted = |loaded: &String| files.hashes.iter().any(|hash| loaded.starts_with(hash));
    let encrypts_nothing = expected.daemon_providers().next().is_none()
        && expected.covered.values().all(|storage| *storage == Storage::Unencrypted);
    match &server.file_hash {
        Some(loaded) if is_accepted(loaded) => {}
        Some(_) if files.is_new => return Some(Cause::FileNotLoadedYet),
        Some(_) => return Some(Cause::DifferentFile),
        None if encrypts_nothing => {}
        None => return Some(Cause::NoFile),
    }
    let key_hash = hash(&expected.key_id);
    if expected.daemon_providers().any(|name| server.key_hashes.get(name) != Some(&key_hash)) {
        return Some(Cause::OldKey(expected.key_id.clone()));
    }
    server.failed_checks.clone().map(Cause::NotReady)
}

// === impl Problem ===

impl Problem {
    /// Whether this server stores objects differently, so that it may be unable to read re-encrypted ones. Other
    /// problems allow re-encrypting, but prevent success.
    pub(super) fn forbids_writing(&self) -> bool {
        !matches!(self.cause, Cause::NotReady(_) | Cause::Unresponsive)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kube-apiserver on {} ", self.node)?;
        match &self.cause {
            Cause::NoFile => write!(f, "runs without an EncryptionConfiguration"),
            Cause::FileNotLoadedYet => {
                write!(f, "has not loaded the new EncryptionConfiguration yet")
            }
            Cause::DifferentFile => {
                write!(
                    f,
                    "has loaded a different EncryptionConfiguration than the file on this node"
                )
            }
            Cause::OldKey(key_id) => write!(
                f,
                "does not use {key_id} yet (if this lasts for minutes, run `vault-kms-proxy status` \
                 there)"
            ),
            Cause::NotReady(checks) => write!(f, "is not ready (failed checks: {checks})"),
            Cause::Unresponsive => write!(f, "does not respond"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control_plane::apiservers::membership::Absent;
    use crate::control_plane::apiservers::tests::server;
    use crate::control_plane::expected::tests::{KEY_ID, expected};

    fn healthy() -> ApiServer {
        let key_hashes = [("vault-v2".to_owned(), hash(KEY_ID))].into();
        ApiServer { key_hashes, ..server("cp2", Some("file")) }
    }

    fn causes(servers: &ApiServers, entries: &str, is_new: bool) -> Vec<Cause> {
        let files = AcceptedFiles { hashes: vec![hash("file")], is_new };
        let found = problems(servers, &files, &expected(entries, &[]).unwrap());
        found.into_iter().map(|problem| problem.cause).collect()
    }

    fn only(server: ApiServer) -> ApiServers {
        ApiServers { responding: vec![server], absent: Vec::new() }
    }

    #[test]
    fn a_server_needs_the_file_the_key_and_readiness() {
        let unready = ApiServer { failed_checks: Some("etcd".into()), ..healthy() };
        for (server, is_new, cause) in [
            (healthy(), false, None),
            (server("cp2", None), false, Some(Cause::NoFile)),
            (server("cp2", Some("other")), false, Some(Cause::DifferentFile)),
            (server("cp2", Some("other")), true, Some(Cause::FileNotLoadedYet)),
            (server("cp2", Some("file")), false, Some(Cause::OldKey(KEY_ID.into()))),
            (unready, false, Some(Cause::NotReady("etcd".into()))),
        ] {
            assert_eq!(causes(&only(server), "secrets: V2", is_new), Vec::from_iter(cause));
        }
    }

    #[test]
    fn a_server_without_a_file_is_fine_if_nothing_is_encrypted() {
        assert_eq!(causes(&only(server("cp2", None)), "secrets: PLAIN, V2", false), []);
    }

    #[test]
    fn a_node_that_is_off_is_no_problem_but_a_frozen_one_is() {
        for (may_be_running, cause) in [(false, None), (true, Some(Cause::Unresponsive))] {
            let absent = vec![Absent { name: "cp3".into(), may_be_running }];
            let servers = ApiServers { absent, ..only(healthy()) };
            assert_eq!(causes(&servers, "secrets: V2", false), Vec::from_iter(cause));
        }
    }
}
