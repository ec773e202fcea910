//! Reads kube-apiserver's settings from the files of a k3s server.
//!
//! kube-apiserver runs inside the `k3s` process, so it has neither a manifest nor a command line.

use std::path::{Path, PathBuf};

use super::command_line::ENCRYPTION_CONFIG_FLAG;
use super::{Error, list_directory, read_optional};

/// The server directory under the default `--data-dir`.
const SERVER_DIRECTORY: &str = "/var/lib/rancher/k3s/server";

const CONFIG_FILE: &str = "/etc/rancher/k3s/config.yaml";

const DROP_IN_DIRECTORY: &str = "/etc/rancher/k3s/config.yaml.d";

/// The k3s systemd unit. It may contain kube-apiserver flags, because the k3s installation script
/// copies its own arguments there.
const UNIT: &str = "/etc/systemd/system/k3s.service";

/// The socket of kine, the k3s component that serves etcd's API from SQLite or an SQL server.
/// `None` if k3s uses etcd or is not installed.
pub(crate) fn kine_socket() -> Option<PathBuf> {
    kine_socket_in(Path::new(SERVER_DIRECTORY))
}

fn kine_socket_in(server_directory: &Path) -> Option<PathBuf> {
    let socket = server_directory.join("kine.sock");
    // k3s uses its embedded etcd if this directory exists. The socket alone proves nothing, because
    // a migration from SQLite may leave it behind.
    let uses_etcd = server_directory.join("db/etcd/member/wal").exists();
    // The socket disappears while k3s is stopped, so also look for the SQLite database.
    let uses_kine = socket.exists() || server_directory.join("db/state.db").exists();
    (uses_kine && !uses_etcd).then_some(socket)
}

/// The path of the EncryptionConfiguration that k3s is configured to pass to kube-apiserver, if
/// any.
pub(crate) fn encryption_config() -> Result<Option<PathBuf>, Error> {
    let drop_ins = list_directory(DROP_IN_DIRECTORY)?.into_iter().filter(|path| is_yaml(path));
    // k3s reads the files in this order, and the last value of a flag wins.
    let mut files = Vec::new();
    for source in [CONFIG_FILE.into()].into_iter().chain(drop_ins).chain([UNIT.into()]) {
        if let Some(text) = read_optional(source)? {
            files.extend(encryption_config_paths(&text));
        }
    }
    Ok(files.pop().filter(|file| file.is_absolute()))
}

fn is_yaml(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml")
}

/// The values of kube-apiserver's `encryption-provider-config` flag in `text`, which is a k3s or
/// RKE2 configuration file or systemd unit.
pub(crate) fn encryption_config_paths(text: &str) -> impl Iterator<Item = PathBuf> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let words = lines.flat_map(|line| line.split([' ', '\t', '"', '\'', ',', ']', '\\']));
    words.filter_map(|word| {
        word.split_once(ENCRYPTION_CONFIG_FLAG)?.1.strip_prefix('=').map(PathBuf::from)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether kine is selected for a server directory with these entries.
    fn selects_kine(entries: &[&str]) -> bool {
        let directory = tempfile::tempdir().unwrap();
        for entry in entries {
            std::fs::create_dir_all(directory.path().join(entry)).unwrap();
        }
        kine_socket_in(directory.path()).is_some()
    }

    #[test]
    fn kine_is_the_datastore_unless_etcd_has_been_initialized() {
        assert!(selects_kine(&["kine.sock"]), "an SQL server");
        assert!(selects_kine(&["db/state.db"]), "k3s is stopped");
        assert!(!selects_kine(&["kine.sock", "db/etcd/member/wal"]), "migrated to etcd");
        assert!(!selects_kine(&[]));
    }

    #[test]
    fn finds_the_flag_in_k3s_and_rke2_files() {
        // The commented-out flag and the flag with a longer name must be ignored.
        let text = "kube-apiserver-arg: [encryption-provider-config=/a, v=2]\n\
                    # - encryption-provider-config=/old\n\
                    - \"encryption-provider-config-automatic-reload=true\"\n\
                    \t'--kube-apiserver-arg=encryption-provider-config=/b' \\\n";
        assert_eq!(
            encryption_config_paths(text).collect::<Vec<_>>(),
            ["/a", "/b"].map(PathBuf::from)
        );
    }
}
