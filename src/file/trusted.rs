//! Resolves a path, and verifies that no other user can redirect it.
//!
//! A user who can write to a directory can replace any entry in it with a symbolic link at any
//! moment. Checking the final target does not help, because the link can change between the check
//! and the use. So before root writes to a path, every directory that is traversed while resolving
//! the path must be protected from other users.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use super::{GROUP_WRITABLE, STICKY, has_acl, is_writable_by_others};

/// The maximum number of symbolic links that Linux follows in one path. See path_resolution(7).
const MAX_LINKS: u32 = 40;

/// kubeadm creates this file when it sets up the kubelet. If the file exists, the kubelet is
/// assumed to run every pod in [`STATIC_POD_DIRECTORY`].
const KUBELET_CONFIG: &str = "/var/lib/kubelet/config.yaml";
const STATIC_POD_DIRECTORY: &str = "/etc/kubernetes/manifests";
const KUBERNETES_DIRECTORY: &str = "/etc/kubernetes";

/// Returns the absolute path, without symbolic links, that `path` refers to. The path does not have
/// to exist.
///
/// The owner and mode of the path's last component are not checked, except in a sticky directory.
///
/// # Errors
/// If another user could redirect the path, or if the path cannot be inspected.
pub(crate) fn resolve_trusted(path: &Path) -> io::Result<PathBuf> {
    let mut links_left = MAX_LINKS;
    resolve(PathBuf::from("/"), &std::path::absolute(path)?, &mut links_left)
}

/// Whether only root and the current user can write to the file or directory at `path`. Under
/// `/etc/kubernetes`, the owner of the static pod directory is trusted like root.
///
/// # Errors
/// If the path cannot be inspected.
fn is_protected(path: &Path) -> io::Result<bool> {
    let metadata = path.metadata()?;
    // With an access control list, the group bits are a mask that limits all named users. A named
    // user can therefore write only if the group write bit is set.
    let acl_may_grant_write = metadata.mode() & GROUP_WRITABLE != 0 && has_acl(path);
    let is_owner_trusted = has_trusted_owner(&metadata)
        || belongs_to_static_pod_owner(path, metadata.uid(), static_pod_owner());
    Ok(is_owner_trusted && !is_writable_by_others(&metadata) && !acl_may_grant_write)
}

/// Resolves `path` relative to the directory `current`, whose path contains no symbolic links.
fn resolve(mut current: PathBuf, path: &Path, links_left: &mut u32) -> io::Result<PathBuf> {
    for component in path.components() {
        match component {
            Component::RootDir => current = PathBuf::from("/"),
            Component::ParentDir => {
                current.pop();
            }
            Component::CurDir | Component::Prefix(_) => {}
            Component::Normal(name) => {
                let entry = current.join(name);
                let metadata = metadata_if_present(&entry)?;
                check_entry(&current, metadata.as_ref())?;
                if metadata.as_ref().is_some_and(Metadata::is_symlink) {
                    *links_left = links_left.checked_sub(1).ok_or(rustix::io::Errno::LOOP)?;
                    current = resolve(current, &entry.read_link()?, links_left)?;
                } else {
                    current = entry;
                }
            }
        }
    }
    Ok(current)
}

/// Fails if another user can create, rename or replace `entry` in `directory`. `entry` is `None` if
/// it does not exist yet.
fn check_entry(directory: &Path, entry: Option<&Metadata>) -> io::Result<()> {
    // If the directory is missing, checking its parent has already shown that no other user can
    // create it.
    let Some(metadata) = metadata_if_present(directory)? else { return Ok(()) };
    // In a sticky directory such as /tmp, an entry can be replaced only by its own owner or by the
    // directory's owner.
    let sticky_bit_protects = metadata.mode() & STICKY != 0
        && has_trusted_owner(&metadata)
        && entry.is_some_and(has_trusted_owner);
    if sticky_bit_protects || is_protected(directory)? {
        return Ok(());
    }
    let message = format!(
        "another user can write to {}, and could redirect this path to any file. Make root the \
         owner of that directory, and remove write access for other users",
        directory.display()
    );
    Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
}

fn metadata_if_present(path: &Path) -> io::Result<Option<Metadata>> {
    match path.symlink_metadata() {
        Ok(metadata) => Ok(Some(metadata)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether root or the current user owns the file. In a user namespace, the host's root has a
/// different ID, so the owner of `/` is trusted as well.
fn has_trusted_owner(metadata: &Metadata) -> bool {
    let owner = metadata.uid();
    owner == 0
        || owner == rustix::process::geteuid().as_raw()
        || Path::new("/").metadata().is_ok_and(|root| root.uid() == owner)
}

/// Returns the owner of the static pod directory, or `None` if kubeadm did not set up this machine.
fn static_pod_owner() -> Option<u32> {
    let directory = Path::new(STATIC_POD_DIRECTORY).symlink_metadata().ok()?;
    Path::new(KUBELET_CONFIG).exists().then_some(directory.uid())
}

/// Whether `path` is under `/etc/kubernetes` and belongs to the owner of the static pod directory.
///
/// That user can already start a privileged pod, and so gains nothing by redirecting root's writes.
/// This exception is needed for installers such as Kubespray, which makes the user `kube` the owner
/// of all of `/etc/kubernetes`.
fn belongs_to_static_pod_owner(path: &Path, owner: u32, static_pod_owner: Option<u32>) -> bool {
    path.starts_with(KUBERNETES_DIRECTORY) && static_pod_owner == Some(owner)
}

#[cfg(test)]
mod tests {
    use std::fs::{Permissions, create_dir, set_permissions};
    use std::os::unix::fs::{PermissionsExt as _, chown, symlink};

    use super::*;

    /// Creates a protected directory with two subdirectories: `safe`, and the world-writable
    /// `open`.
    fn create_tree() -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        create_dir(root.join("safe")).unwrap();
        create_dir(root.join("open")).unwrap();
        set_permissions(root.join("open"), Permissions::from_mode(0o777)).unwrap();
        (directory, root)
    }

    #[test]
    fn follows_links_in_protected_directories() {
        let (_directory, root) = create_tree();
        symlink("../safe", root.join("safe/link")).unwrap();
        let resolved = resolve_trusted(&root.join("safe/link/link/missing/file")).unwrap();
        assert_eq!(resolved, root.join("safe/missing/file"));
    }

    #[test]
    fn accepts_a_world_writable_last_component() {
        let (_directory, root) = create_tree();
        assert_eq!(resolve_trusted(&root.join("open")).unwrap(), root.join("open"));
        assert!(!is_protected(&root.join("open")).unwrap());
    }

    #[test]
    fn rejects_a_chain_of_links_through_a_writable_directory() {
        let (_directory, root) = create_tree();
        // Both ends of the chain are protected. Only the link in the middle can be replaced.
        symlink(root.join("open/middle"), root.join("safe/first")).unwrap();
        symlink(root.join("safe/target"), root.join("open/middle")).unwrap();
        let error = resolve_trusted(&root.join("safe/first")).unwrap_err().to_string();
        assert!(error.contains(&format!("write to {},", root.join("open").display())), "{error}");
    }

    #[test]
    fn a_sticky_directory_protects_only_existing_entries() {
        let (_directory, root) = create_tree();
        set_permissions(root.join("open"), Permissions::from_mode(0o1777)).unwrap();
        resolve_trusted(&root.join("open/file")).unwrap_err();
        std::fs::write(root.join("open/file"), "").unwrap();
        resolve_trusted(&root.join("open/file")).unwrap();
    }

    #[test]
    fn the_static_pod_owner_is_trusted_only_under_etc_kubernetes() {
        let kube = 990;
        let kubernetes = Path::new("/etc/kubernetes");
        assert!(belongs_to_static_pod_owner(kubernetes, kube, Some(kube)));
        assert!(!belongs_to_static_pod_owner(kubernetes, 991, Some(kube)));
        assert!(!belongs_to_static_pod_owner(kubernetes, kube, None));
        assert!(!belongs_to_static_pod_owner(Path::new("/etc/vault-kms-proxy"), kube, Some(kube)));
    }

    #[test]
    fn rejects_a_symlink_loop() {
        let (_directory, root) = create_tree();
        symlink("loop", root.join("safe/loop")).unwrap();
        resolve_trusted(&root.join("safe/loop")).unwrap_err();
    }

    #[test]
    #[ignore = "needs root"]
    fn rejects_a_read_only_directory_owned_by_another_user() {
        let (_directory, root) = create_tree();
        // The owner can make the directory writable at any time.
        set_permissions(root.join("safe"), Permissions::from_mode(0o555)).unwrap();
        chown(root.join("safe"), Some(4242), None).unwrap();
        resolve_trusted(&root.join("safe/file")).unwrap_err();
    }
}
