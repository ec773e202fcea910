//! Finds the kube-apiserver processes on this machine through `/proc`.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::command_line::{CommandLine, ENCRYPTION_CONFIG_FLAG};
use super::paths::DAEMON_USER;
use crate::file::User;

/// A running kube-apiserver. On k3s, kube-apiserver runs inside the `k3s` process and cannot be
/// found this way.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    /// The process's directory in `/proc`.
    directory: PathBuf,
    pub(crate) command_line: CommandLine,
}

/// Whether the IP address in `address` belongs to this machine. The check relies on the fact that
/// Linux uses the destination address as the source address when it connects to itself.
pub(crate) fn is_local_address(address: &str) -> bool {
    let Ok(target) = address.parse::<SocketAddr>() else { return false };
    let unspecified = if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    // Connecting a UDP socket sends nothing.
    let source = UdpSocket::bind(unspecified).and_then(|socket| {
        socket.connect(target)?;
        socket.local_addr()
    });
    source.is_ok_and(|source| source.ip() == target.ip())
}

/// The device and inode of a file.
fn file_id(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Identifies the network namespace of a process by the inode of its `/proc/<pid>/net/dev`, which
/// differs between namespaces. Reading the `ns/net` link would require `CAP_SYS_PTRACE`, and the
/// systemd service that runs `reencrypt` must not have that capability.
fn network_id(process: &Path) -> Option<(u64, u64)> {
    file_id(&process.join("net/dev"))
}

/// Returns the directory in `/proc` of each process with this `name` in the host's network namespace.
pub(crate) fn find_on_host(name: &str) -> impl Iterator<Item = PathBuf> {
    let host_network = network_id(Path::new("/proc/self"));
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(move |directory| {
        let actual = fs::read_to_string(directory.join("comm")).unwrap_or_default();
        actual.strip_suffix('\n') == Some(name) && network_id(directory) == host_network
    })
}

// === impl Process ===

impl Process {
    /// Finds the running kube-apiservers.
    ///
    /// Any user or pod can name a process `kube-apiserver`, so a process only counts if it is in
    /// the host's network namespace and its user can connect to the daemon's `socket`. The daemon's
    /// own user can, but must not choose the files that a command reads as root.
    pub(crate) fn find_apiservers(socket: &Path) -> Vec<Self> {
        let daemon = User::find(DAEMON_USER);
        let is_daemon = |user: &User| daemon.as_ref().is_some_and(|daemon| daemon.is_same_as(user));
        let may_connect = |directory: &PathBuf| {
            let status = fs::read_to_string(directory.join("status")).unwrap_or_default();
            User::from_proc_status(&status)
                .is_some_and(|user| user.can_connect(socket) && !is_daemon(&user))
        };
        find_on_host("kube-apiserver").filter(may_connect).filter_map(Self::read).collect()
    }

    fn read(directory: PathBuf) -> Option<Self> {
        let words = fs::read_to_string(directory.join("cmdline")).ok()?;
        let command_line = CommandLine(words.split_terminator('\0').map(str::to_owned).collect());
        Some(Self { directory, command_line })
    }

    /// Translates `path` from the process's view of the file system to a path that this command can
    /// open. If this command lacks permission to inspect the process, `path` is returned unchanged.
    /// That is correct as long as the process runs outside a container.
    pub(crate) fn resolve(&self, path: &Path) -> PathBuf {
        let (link, relative) = match path.strip_prefix("/") {
            Ok(relative) => (self.directory.join("root"), relative),
            Err(_) => (self.directory.join("cwd"), path),
        };
        if link.exists() { link.join(relative) } else { path.to_owned() }
    }

    /// The path of the process's EncryptionConfiguration, translated by [`Self::resolve`].
    pub(crate) fn file(&self) -> Option<PathBuf> {
        self.command_line.flag(ENCRYPTION_CONFIG_FLAG).map(|path| self.resolve(Path::new(path)))
    }

    /// The value of `--encryption-provider-config`, if that path refers to the same file on the
    /// host as it does for the process.
    pub(crate) fn file_on_host(&self) -> Option<PathBuf> {
        let path = Path::new(self.command_line.flag(ENCRYPTION_CONFIG_FLAG)?);
        (path.is_absolute() && self.uses_file(path)).then(|| path.to_owned())
    }

    /// Whether `file` is the process's EncryptionConfiguration.
    pub(crate) fn uses_file(&self, file: &Path) -> bool {
        let used = self.file().and_then(|used| file_id(&used));
        used.is_some() && used == file_id(file)
    }

    /// Whether `socket` is visible to the process. In a pod, this requires a volume mount.
    pub(crate) fn can_reach(&self, socket: &Path) -> bool {
        self.resolve(socket).exists()
    }

    /// Whether the pod mounts `file` itself rather than its directory, as RKE2 does. Such a pod
    /// keeps seeing the old content after the file is replaced.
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

    /// Starts a fake process named `kube-apiserver`, and returns whether
    /// [`Process::find_apiservers`] finds it. `socket` is hidden from the fake, which distinguishes
    /// it from any real kube-apiserver. `unshare_args` selects its namespaces, and `wrapper` is an
    /// optional command to run it with.
    fn is_detected(socket: &Path, unshare_args: &str, wrapper: &str) -> bool {
        let fake = "printf kube-apiserver >/proc/$$/comm && echo && read -r _";
        let script = format!("mount -t tmpfs tmpfs \"$0\" && exec {wrapper} sh -c '{fake}'");
        let mut command = Command::new("unshare");
        command
            .args(unshare_args.split(' '))
            .args(["sh", "-c", &script])
            .arg(socket.parent().unwrap());
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        process.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let all_see_socket =
            Process::find_apiservers(socket).iter().all(|found| found.can_reach(socket));
        process.wait().unwrap(); // closes stdin, which makes the process exit
        !all_see_socket
    }

    #[test]
    #[ignore = "needs root, user namespaces, unshare and setpriv"]
    fn ignores_processes_of_other_users_and_pods() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("kms.sock");
        fs::write(&socket, "").unwrap();
        fs::set_permissions(&socket, Permissions::from_mode(0o660)).unwrap();
        assert!(is_detected(&socket, "--mount --map-root-user", ""));
        assert!(!is_detected(&socket, "--mount --map-root-user --net", ""), "a pod");
        let nobody = "setpriv --reuid 65534 --regid 65534 --clear-groups";
        assert!(!is_detected(&socket, "--mount", nobody));
        chown(&socket, None, Some(65_534)).unwrap();
        assert!(is_detected(&socket, "--mount", nobody), "a kube-apiserver that is not root");
    }

    #[test]
    fn only_addresses_of_this_machine_are_local() {
        assert!(is_local_address("127.0.0.1:6443"));
        assert!(
            !is_local_address("192.0.2.1:6443") && !is_local_address("kubernetes.example:6443")
        );
    }
}
