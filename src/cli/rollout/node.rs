//! What `rollout` finds and changes on this node.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cli::check::DAEMON_USER;
use crate::cli::reencrypt::Timeline;
use crate::encryption_config::hash;
use crate::file::{self, Access, User};
use crate::rollout::manifest::{FILE_FLAG, address, flag};
use crate::text::one_line;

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
    options.write(true).create(true).truncate(false).mode(0o600);
    let lock = file::resolve_trusted(&path).and_then(|path| options.open(path));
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

/// The command line of each kube-apiserver on this machine that has an EncryptionConfiguration, and the path at which
/// this process can read that file.
fn users_of_files(socket: &Path) -> impl Iterator<Item = (String, PathBuf)> {
    apiservers(socket).filter_map(|process| {
        let line = fs::read_to_string(process.join("cmdline")).ok()?;
        let file = flag(line.split('\0'), FILE_FLAG)?;
        let file = match file.strip_prefix('/') {
            Some(file) => process.join("root").join(file),
            None => process.join("cwd").join(file),
        };
        Some((line, file))
    })
}

/// The EncryptionConfigurations of the kube-apiservers that run on this machine.
pub(in crate::cli) fn files_in_use(socket: &Path) -> impl Iterator<Item = PathBuf> {
    users_of_files(socket).map(|(_, file)| file)
}

/// The address of the kube-apiserver on this machine that uses `file`. `None` if its flags do not show it.
pub(super) fn own_address(file: &Path, socket: &Path) -> Option<SocketAddr> {
    let id = |file: &Path| fs::metadata(file).map(|it| (it.dev(), it.ino())).ok();
    let own = Some(id(file)?);
    let (line, _) = users_of_files(socket).find(|(_, used)| id(used) == own)?;
    address(|name| flag(line.split('\0'), name))
}

/// The end of the newest log of kube-apiserver's pod.
pub(super) fn last_log_lines() -> String {
    let logs = fs::read_dir("/var/log/containers").into_iter().flatten().flatten();
    let logs = logs.filter(|it| it.file_name().to_string_lossy().starts_with("kube-apiserver-"));
    let newest = logs.map(|it| it.path()).max_by_key(|it| it.metadata().map(|it| it.mtime()).ok());
    let log = newest.and_then(|path| fs::read(path).ok()).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let mut lines: Vec<_> = log.lines().rev().take(5).collect();
    lines.reverse();
    if lines.is_empty() { "none; see `journalctl -u kubelet`".to_owned() } else { lines.join("\n") }
}

/// Whether systemd runs the daemon, with the units of the package.
pub(super) fn has_units() -> bool {
    let paths = ["/run/systemd/system", "/usr/lib/systemd/system/vault-kms-proxy.service"];
    paths.iter().all(|path| Path::new(path).exists())
}

/// Runs `systemctl` with arguments that are separated by spaces.
pub(super) fn systemctl(arguments: &str) -> Result<(), String> {
    match Command::new("systemctl").arg("--quiet").args(arguments.split(' ')).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => {
            Err(format!("`systemctl {arguments}` has failed; see `journalctl -u vault-kms-proxy`"))
        }
        Err(error) => Err(format!("systemctl: {error}")),
    }
}

/// Says that `what` was changed, with the hashes of its old and new text. The journal gets this line, too.
pub(super) fn record(what: &str, old: &str, new: &str, timeline: &Timeline) {
    let old = if old.is_empty() { "nothing".to_owned() } else { hash(old)[..16].to_owned() };
    let line = format!("changed {what}: SHA-256 {old} -> {}", &hash(new)[..16]);
    timeline.say(&line);
    // The output of a unit is already there. A machine without systemd has no journal.
    if std::env::var_os("JOURNAL_STREAM").is_none() && has_units() {
        let entry =
            format!("SYSLOG_IDENTIFIER=vault-kms-proxy-rollout\nMESSAGE={}\n", one_line(&line));
        let journal = "/run/systemd/journal/socket";
        let _ = UnixDatagram::unbound().and_then(|it| it.send_to(entry.as_bytes(), journal));
    }
}

/// Creates the file of kube-apiserver, and its folder, for root only.
pub(super) fn create(path: &Path, text: &str) -> io::Result<()> {
    file::resolve_trusted(path)?;
    let folder = path.parent().unwrap_or(path);
    // On a new node, this is /etc/kubernetes, in which the daemon will read its certificate.
    if let Some(above) = folder.parent().filter(|above| !above.exists()) {
        fs::create_dir_all(above)?;
        fs::set_permissions(above, Permissions::from_mode(0o755))?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    file::replace(path, text.as_bytes(), Access::PRIVATE)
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
    file::resolve_trusted(path)?;
    let (old, present) = (fs::metadata(path)?, fs::read_to_string(path)?);
    let copy = PathBuf::from(format!("{}.before-{}", path.display(), &hash(&present)[..8]));
    file::replace(&copy, present.as_bytes(), Access::like(&old))?;
    if is_mounted(path, socket) {
        // After a power cut, only the copy may be complete.
        let mut file = OpenOptions::new().write(true).open(path)?;
        file.write_all(text.as_bytes())?;
        file.set_len(text.len() as u64)?;
        file.sync_all()?;
    } else {
        file::replace(path, text.as_bytes(), Access::like(&old))?;
    }
    if is_first { Ok(()) } else { fs::remove_file(copy) }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::fs::chown;
    use std::process::Stdio;

    use super::*;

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

    #[test]
    fn no_link_of_another_user_is_followed() {
        let directory = tempfile::tempdir().unwrap();
        let open = directory.path().join("open");
        let victim = directory.path().join("victim");
        fs::create_dir(&open).unwrap();
        fs::set_permissions(&open, Permissions::from_mode(0o777)).unwrap();
        fs::create_dir(&victim).unwrap();
        fs::write(victim.join("config.yaml"), "old").unwrap();
        std::os::unix::fs::symlink(&victim, open.join("encryption")).unwrap();

        let path = open.join("encryption/config.yaml");
        lock(&path).unwrap_err();
        create(&path, "new").unwrap_err();
        replace(&path, "new", true, Path::new("/nowhere")).unwrap_err();
        assert_eq!(fs::read_dir(&victim).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(victim.join("config.yaml")).unwrap(), "old");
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
    #[ignore = "needs root, user namespaces, unshare and setpriv"]
    fn other_users_and_pods_are_no_kube_apiserver() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("kms.sock");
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
