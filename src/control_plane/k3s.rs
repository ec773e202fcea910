//! What the files of a k3s server show about its kube-apiserver.
//!
//! kube-apiserver runs inside the `k3s` process, so it has neither a manifest nor a command line.

use std::fs;
use std::path::{Path, PathBuf};

use super::manifest::FILE_FLAG;

/// The server's directory below the default `--data-dir`.
const SERVER_DIRECTORY: &str = "/var/lib/rancher/k3s/server";

const CONFIG_FILE: &str = "/etc/rancher/k3s/config.yaml";

const DROP_IN_DIRECTORY: &str = "/etc/rancher/k3s/config.yaml.d";

/// The installation script writes its arguments to this unit.
const UNIT: &str = "/etc/systemd/system/k3s.service";

/// The socket through which kube-apiserver reaches SQLite or an SQL server. `None` with etcd, or without k3s.
pub(crate) fn kine_socket() -> Option<PathBuf> {
    kine_socket_in(Path::new(SERVER_DIRECTORY))
}

fn kine_socket_in(server_directory: &Path) -> Option<PathBuf> {
    let socket = server_directory.join("kine.sock");
    // k3s selects its embedded etcd by this directory. A migration from SQLite may leave the socket behind.
    let uses_etcd = server_directory.join("db/etcd/member/wal").exists();
    // The socket disappears while k3s is stopped.
    let uses_kine = socket.exists() || server_directory.join("db/state.db").exists();
    (uses_kine && !uses_etcd).then_some(socket)
}

/// The EncryptionConfiguration that the configuration of k3s passes to kube-apiserver. `None` if it names none.
pub(crate) fn encryption_config() -> Option<PathBuf> {
    let entries = fs::read_dir(DROP_IN_DIRECTORY).into_iter().flatten().flatten();
    let mut drop_ins: Vec<_> =
        entries.map(|entry| entry.path()).filter(|path| is_yaml(path)).collect();
    drop_ins.sort();
    // k3s reads them in this order, and the last value of a flag applies.
    let sources = [CONFIG_FILE.into()].into_iter().chain(drop_ins).chain([UNIT.into()]);
    let texts: Vec<_> = sources.filter_map(|path| fs::read_to_string(path).ok()).collect();
    texts.iter().flat_map(|text| named_files(text)).last().filter(|file| file.is_absolute())
}

fn is_yaml(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml")
}

/// The values of [`FILE_FLAG`] in a configuration file or a unit of k3s or RKE2.
pub(crate) fn named_files(text: &str) -> impl Iterator<Item = PathBuf> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let words = lines.flat_map(|line| line.split([' ', '\t', '"', '\'', ',', ']', '\\']));
    words.filter_map(|word| word.split_once(FILE_FLAG)?.1.strip_prefix('=').map(PathBuf::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether kine is selected for a server directory with these entries.
    fn selects_kine(entries: &[&str]) -> bool {
        let directory = tempfile::tempdir().unwrap();
        for entry in entries {
            fs::create_dir_all(directory.path().join(entry)).unwrap();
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
    fn finds_the_flag_in_files_of_k3s_and_rke2() {
        let text = "kube-apiserver-arg: [encryption-provider-config=/a, v=2]\n\
                    # - encryption-provider-config=/old\n\
                    - \"encryption-provider-config-automatic-reload=true\"\n\
                    \t'--kube-apiserver-arg=encryption-provider-config=/b' \\\n";
        assert_eq!(named_files(text).collect::<Vec<_>>(), ["/a", "/b"].map(PathBuf::from));
    }
}
