//! What `rollout` finds and changes on this node.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use crate::cli::check::DAEMON_USER;
use crate::encryption_config::hash;
use crate::file::{self, User};

/// Whether this machine has the address in `server`. Linux reaches an own address from this same address.
pub(super) fn is_local(server: &str) -> bool {
    let Ok(there) = server.parse::<SocketAddr>() else { return false };
    let any = if there.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    // This sends nothing.
    let socket = UdpSocket::bind(any).and_then(|it| it.connect(there).and(it.local_addr()));
    socket.is_ok_and(|own| own.ip() == there.ip())
}

/// Prevents a second run on this node, such as one of the timer, while the result is held. `path` is the file
/// of kube-apiserver. Every user who can open a file or folder can lock it, so this needs a private one.
pub(super) fn lock(path: &Path) -> Result<File, String> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let path = path.with_file_name(format!(".{name}.lock"));
    let mut options = OpenOptions::new();
    let lock = options.write(true).create(true).truncate(false).mode(0o600).open(&path);
    let lock = lock.map_err(|error| format!("{}: {error}", path.display()))?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(_) => Err("this command already runs on this node".to_owned()),
    }
}

/// The folders in `/proc` of the kube-apiservers on this machine. That of k3s is part of `k3s` itself.
///
/// Any user and any pod can give a process this name. So it only counts in the network of the host, and if its
/// user can connect to `socket`, that of the daemon.
fn apiservers(socket: &Path) -> impl Iterator<Item = PathBuf> {
    let network = |process: &Path| fs::read_link(process.join("ns/net")).ok();
    let own = network(Path::new("/proc/self"));
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
    processes.filter(move |process| {
        let status = fs::read_to_string(process.join("status")).unwrap_or_default();
        status.starts_with("Name:\tkube-apiserver\n")
            && network(process) == own
            && User::of_process(&status).is_some_and(|user| user.can_connect(socket))
    })
}

/// The address of the kube-apiserver on this machine that uses `file`. `None` if its flags do not show it.
pub(super) fn own_address(file: &Path, socket: &Path) -> Option<SocketAddr> {
    let same = |file: &Path| fs::metadata(file).map(|it| (it.dev(), it.ino())).ok();
    let mut found = apiservers(socket).filter_map(|process| {
        let line = fs::read_to_string(process.join("cmdline")).ok()?;
        let (used, own) = (flag(&line, "--encryption-provider-config=")?, same(file)?);
        let used = match used.strip_prefix('/') {
            Some(used) => process.join("root").join(used),
            None => process.join("cwd").join(used),
        };
        address(&line).filter(|_| same(&used) == Some(own))
    });
    found.next()
}

/// The value of a flag in a command line, whose words end with a zero byte.
fn flag<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split('\0').find_map(|word| word.strip_prefix(name))
}

/// The address in a command line of kube-apiserver.
fn address(line: &str) -> Option<SocketAddr> {
    let port = flag(line, "--secure-port=").unwrap_or("6443").parse().ok()?;
    Some(SocketAddr::new(flag(line, "--advertise-address=")?.parse().ok()?, port))
}

/// Checks that every kube-apiserver on this machine sees the socket, which needs a volume in a pod. With a
/// provider whose socket is missing, it could not start.
pub(super) fn check_visible(socket: &Path) -> Result<(), String> {
    let below = socket.strip_prefix("/").unwrap_or(socket);
    // A process that has just ended has no root.
    let mut roots = apiservers(socket).map(|process| process.join("root"));
    match roots.all(|root| root.join(below).exists() || !root.exists()) {
        true => Ok(()),
        false => Err(format!(
            "the pod of kube-apiserver does not see {}; mount its folder",
            socket.display()
        )),
    }
}

/// Whether a pod mounts the file itself, and not its folder, as RKE2 does. It would not see a new file in
/// its place.
fn is_mounted(path: &Path, socket: &Path) -> bool {
    let Ok(own) = fs::metadata(path) else { return false };
    apiservers(socket).any(|process| {
        let mounts = fs::read_to_string(process.join("mountinfo")).unwrap_or_default();
        mounts.lines().filter_map(|line| line.split(' ').nth(4)).any(|point| {
            let there = process.join("root").join(point.trim_start_matches('/'));
            let there = fs::metadata(there).ok().filter(fs::Metadata::is_file);
            there.is_some_and(|there| (there.dev(), there.ino()) == (own.dev(), own.ino()))
        })
    })
}

/// Replaces the file of kube-apiserver at `path` by `text`. Keeps a copy if it `is_first`, because a person may have
/// written comments. Both may contain keys.
pub(super) fn replace(path: &Path, text: &str, is_first: bool, socket: &Path) -> io::Result<()> {
    if User::find(DAEMON_USER).is_some_and(|user| user.can_change(path)) {
        return Err(io::Error::other(format!(
            "the user {DAEMON_USER} can change it, so an attacker who controls the daemon could turn encryption \
             off; give the file and its folder to root, with the mode 0600 and 0700"
        )));
    }
    let (old, is_mounted) = (fs::metadata(path)?, is_mounted(path, socket));
    if is_first || is_mounted {
        let (mut copy, present) = (path.as_os_str().to_owned(), fs::read_to_string(path)?);
        copy.push(format!(".before-{}", &hash(&present)[..8]));
        file::replace(Path::new(&copy), present.as_bytes(), Some(&old))?;
    }
    if is_mounted {
        let mut file = OpenOptions::new().write(true).open(path)?;
        file.write_all(text.as_bytes())?;
        file.set_len(text.len() as u64)?;
        return file.sync_all();
    }
    file::replace(path, text.as_bytes(), Some(&old))
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::io::Read as _;
    use std::os::unix::fs::{PermissionsExt as _, chown};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn the_flags_of_kube_apiserver_contain_its_address() {
        let flags = "kube-apiserver\0--advertise-address=fd00::1\0--allow-privileged=true\0";
        assert_eq!(address(flags), "[fd00::1]:6443".parse().ok());
        assert_eq!(address("kube-apiserver\0--secure-port=443\0"), None);
    }

    #[test]
    fn other_users_cannot_block_a_rollout() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.yaml");
        let others = File::open(folder.path()).unwrap();
        others.lock().unwrap();
        let held = lock(&path).unwrap();
        assert_eq!(held.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(lock(&path).unwrap_err(), "this command already runs on this node");
    }

    /// Whether [`check_visible`] is misled by a process with the name of kube-apiserver that does not see `socket`.
    /// `unshare` and `run` are the commands that start it.
    fn counts(socket: &Path, unshare: &str, run: &str) -> bool {
        let name = "printf kube-apiserver >/proc/$$/comm && echo && read -r _";
        let script = format!("mount -t tmpfs tmpfs \"$0\" && exec {run} sh -c '{name}'");
        let mut command = Command::new("unshare");
        command.args(unshare.split(' ')).args(["sh", "-c", &script]).arg(socket.parent().unwrap());
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        process.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let is_visible = check_visible(socket).is_ok();
        process.wait().unwrap(); // this closes its input, so it ends
        !is_visible
    }

    #[test]
    fn other_users_and_pods_are_no_kube_apiserver() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("kms.sock");
        fs::write(&socket, "").unwrap();
        fs::set_permissions(&socket, Permissions::from_mode(0o660)).unwrap();
        assert!(counts(&socket, "--mount --map-root-user", ""));
        assert!(!counts(&socket, "--mount --map-root-user --net", ""), "a pod");
        if rustix::process::geteuid().is_root() {
            let nobody = "setpriv --reuid 65534 --regid 65534 --clear-groups";
            assert!(!counts(&socket, "--mount", nobody));
            chown(&socket, None, Some(65_534)).unwrap();
            assert!(counts(&socket, "--mount", nobody), "a kube-apiserver that is not root");
        }
    }

    #[test]
    fn only_own_addresses_are_local() {
        assert!(is_local("127.0.0.1:6443"));
        assert!(!is_local("192.0.2.1:6443") && !is_local("kubernetes.example:6443"));
    }
}
