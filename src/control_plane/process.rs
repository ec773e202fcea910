//! The kube-apiserver processes on this machine, as `/proc` shows them.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::manifest::{CommandLine, FILE_FLAG};
use crate::file::User;

/// A running kube-apiserver. With k3s, kube-apiserver is part of the `k3s` process, and is not found.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    /// Its directory in `/proc`.
    directory: PathBuf,
    pub(crate) command_line: CommandLine,
}

/// Whether this machine has the IP address in `address`. Linux reaches a local address from that same address.
pub(crate) fn is_local(address: &str) -> bool {
    let Ok(target) = address.parse::<SocketAddr>() else { return false };
    let any = if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    // Connecting a UDP socket sends nothing.
    let source = UdpSocket::bind(any).and_then(|socket| {
        socket.connect(target)?;
        socket.local_addr()
    });
    source.is_ok_and(|source| source.ip() == target.ip())
}

/// The device and inode of a file.
fn file_id(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Identifies the network namespace of a process. The link `ns/net` would need `CAP_SYS_PTRACE`, which the timer must
/// not have, but each namespace also has its own inodes below `net`.
fn network_id(process: &Path) -> Option<(u64, u64)> {
    file_id(&process.join("net/dev"))
}

// === impl Process ===

impl Process {
    /// Any user and any pod can give a process the name `kube-apiserver`. So a process counts only in the host's network,
    /// and only if its user can connect to the daemon's `socket`.
    pub(crate) fn find_apiservers(socket: &Path) -> Vec<Self> {
        let host_network = network_id(Path::new("/proc/self"));
        let is_apiserver = |directory: &PathBuf| {
            let status = fs::read_to_string(directory.join("status")).unwrap_or_default();
            status.starts_with("Name:\tkube-apiserver\n")
                && network_id(directory) == host_network
                && User::of_process(&status).is_some_and(|user| user.can_connect(socket))
        };
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(is_apiserver).filter_map(Self::read).collect()
    }

    fn read(directory: PathBuf) -> Option<Self> {
        let words = fs::read_to_string(directory.join("cmdline")).ok()?;
        let command_line = CommandLine(words.split_terminator('\0').map(str::to_owned).collect());
        Some(Self { directory, command_line })
    }

    /// A path at which this command can open the file that the process calls `path`. Without the right to look into the
    /// process, this is `path` itself, which is correct for a process outside a container.
    pub(crate) fn resolve(&self, path: &Path) -> PathBuf {
        let (link, relative) = match path.strip_prefix("/") {
            Ok(relative) => (self.directory.join("root"), relative),
            Err(_) => (self.directory.join("cwd"), path),
        };
        if link.exists() { link.join(relative) } else { path.to_owned() }
    }

    /// The EncryptionConfiguration of the process, as [`Self::resolve`] returns it.
    pub(crate) fn file(&self) -> Option<PathBuf> {
        self.command_line.flag(FILE_FLAG).map(|path| self.resolve(Path::new(path)))
    }

    /// The same file by its path on the host, if that is the path in the flag.
    pub(crate) fn file_on_host(&self) -> Option<PathBuf> {
        let path = Path::new(self.command_line.flag(FILE_FLAG)?);
        (path.is_absolute() && self.uses_file(path)).then(|| path.to_owned())
    }

    pub(crate) fn uses_file(&self, file: &Path) -> bool {
        let used = self.file().and_then(|used| file_id(&used));
        used.is_some() && used == file_id(file)
    }

    /// Whether the process can reach `socket`, which needs a volume in a pod.
    pub(crate) fn sees(&self, socket: &Path) -> bool {
        self.resolve(socket).exists()
    }

    /// Whether the pod mounts `file` itself instead of its directory, as RKE2 does. Such a pod would not see a new file
    /// in its place.
    pub(crate) fn mounts_file(&self, file: &Path) -> bool {
        let Some(id) = file_id(file) else { return false };
        let mounts = fs::read_to_string(self.directory.join("mountinfo")).unwrap_or_default();
        let mut mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(4));
        mount_points.any(|point| file_id(&self.resolve(Path::new(point))) == Some(id))
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::io::Read as _;
    use std::os::unix::fs::{PermissionsExt as _, chown};
    use std::process::{Command, Stdio};

    use super::*;

    /// Whether a process with the name of kube-apiserver that does not see `socket` is taken for a real one.
    /// `unshare` and `run` are the commands that start it.
    fn counts(socket: &Path, unshare: &str, run: &str) -> bool {
        let name = "printf kube-apiserver >/proc/$$/comm && echo && read -r _";
        let script = format!("mount -t tmpfs tmpfs \"$0\" && exec {run} sh -c '{name}'");
        let mut command = Command::new("unshare");
        command.args(unshare.split(' ')).args(["sh", "-c", &script]).arg(socket.parent().unwrap());
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        process.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let is_visible = Process::find_apiservers(socket).iter().all(|found| found.sees(socket));
        process.wait().unwrap(); // this closes its input, so it ends
        !is_visible
    }

    #[test]
    #[ignore = "needs root, user namespaces, unshare and setpriv"]
    fn other_users_and_pods_are_no_kube_apiserver() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("kms.sock");
        fs::write(&socket, "").unwrap();
        fs::set_permissions(&socket, Permissions::from_mode(0o660)).unwrap();
        assert!(counts(&socket, "--mount --map-root-user", ""));
        assert!(!counts(&socket, "--mount --map-root-user --net", ""), "a pod");
        let nobody = "setpriv --reuid 65534 --regid 65534 --clear-groups";
        assert!(!counts(&socket, "--mount", nobody));
        chown(&socket, None, Some(65_534)).unwrap();
        assert!(counts(&socket, "--mount", nobody), "a kube-apiserver that is not root");
    }

    #[test]
    fn only_own_addresses_are_local() {
        assert!(is_local("127.0.0.1:6443"));
        assert!(!is_local("192.0.2.1:6443") && !is_local("kubernetes.example:6443"));
    }
}
