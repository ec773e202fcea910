//! Resolves paths that no other user can redirect.
//!
//! A user who can write to a directory can replace any entry in it with a symbolic link, at any moment. Checking
//! the final target does not help, because the link can change between the check and the use. So before root
//! writes to a path, every directory in which a name is looked up must be protected from other users.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use super::{has_acl, is_shared};

/// The number of symbolic links that Linux follows in one path. See path_resolution(7).
const MAX_LINKS: u32 = 40;

const STICKY: u32 = 0o1000;

/// kubeadm creates this file when it sets up kubelet, which then runs every pod in [`STATIC_PODS`].
const KUBELET_CONFIG: &str = "/var/lib/kubelet/config.yaml";
const STATIC_PODS: &str = "/etc/kubernetes/manifests";
const KUBERNETES_DIRECTORY: &str = "/etc/kubernetes";

/// Returns the absolute path, without symbolic links, that `path` refers to. The path does not have to exist.
///
/// The file or directory at the end may belong to anyone. Use [`is_protected`] if its content matters.
///
/// # Errors
/// When another user could make the path refer to something else, or when it cannot be inspected.
pub(crate) fn resolve_trusted(path: &Path) -> io::Result<PathBuf> {
    let mut links_left = MAX_LINKS;
    resolve(PathBuf::from("/"), &std::path::absolute(path)?, &mut links_left)
}

/// Whether only root and the user of this process can write to the file or directory at `path`. Below
/// /etc/kubernetes, the owner of the static pods counts as root.
///
/// # Errors
/// When the path cannot be inspected.
pub(crate) fn is_protected(path: &Path) -> io::Result<bool> {
    let metadata = path.metadata()?;
    // With an access control list, the group bits are the upper limit for the users that it names.
    let acl_may_grant_write = metadata.mode() & 0o020 != 0 && has_acl(path);
    let is_owner_trusted = has_trusted_owner(&metadata)
        || belongs_to_installer(path, metadata.uid(), static_pod_owner());
    Ok(is_owner_trusted && !is_shared(&metadata) && !acl_may_grant_write)
}

/// Resolves `path` relative to the directory `current`, which contains no symbolic link.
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

/// Fails if another user can create, rename or replace `entry` in `directory`.
fn check_entry(directory: &Path, entry: Option<&Metadata>) -> io::Result<()> {
    // If the directory is missing, the check of its parent has shown that no other user can create it.
    let Some(metadata) = metadata_if_present(directory)? else { return Ok(()) };
    // In a directory such as /tmp, only the owners of the entry and of the directory can replace an entry.
    let sticky_bit_protects = metadata.mode() & STICKY != 0
        && has_trusted_owner(&metadata)
        && entry.is_some_and(has_trusted_owner);
    if sticky_bit_protects || is_protected(directory)? {
        return Ok(());
    }
    let message = format!(
        "another user can write to {}, and could redirect this path to any file. Make root the owner of that \
         directory, and remove write access for other users",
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

/// Whether root or the user of this process owns the file. In a user namespace, the real root has another ID, so
/// it is recognized as the owner of `/`.
fn has_trusted_owner(metadata: &Metadata) -> bool {
    let owner = metadata.uid();
    owner == 0
        || owner == rustix::process::geteuid().as_raw()
        || Path::new("/").metadata().is_ok_and(|root| root.uid() == owner)
}

/// The owner of the directory from which kubeadm's kubelet starts static pods. `None` on other machines.
fn static_pod_owner() -> Option<u32> {
    let directory = Path::new(STATIC_PODS).symlink_metadata().ok()?;
    Path::new(KUBELET_CONFIG).exists().then_some(directory.uid())
}

/// Whether `path` is below /etc/kubernetes and belongs to the owner of the static pods. That user can start a privileged
/// pod, and so gains nothing by redirecting root's writes. Kubespray gives the whole directory to the user `kube`.
fn belongs_to_installer(path: &Path, owner: u32, static_pod_owner: Option<u32>) -> bool {
    path.starts_with(KUBERNETES_DIRECTORY) && static_pod_owner == Some(owner)
}

#[cfg(test)]
mod tests {
    use std::fs::{Permissions, create_dir, set_permissions};
    use std::os::unix::fs::{PermissionsExt as _, chown, symlink};

    use super::*;

    /// A protected directory that contains the directories `safe` and `open`. Every user can write to `open`.
    fn tree() -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        create_dir(root.join("safe")).unwrap();
        create_dir(root.join("open")).unwrap();
        set_permissions(root.join("open"), Permissions::from_mode(0o777)).unwrap();
        (directory, root)
    }

    #[test]
    fn follows_links_in_protected_directories() {
        let (_directory, root) = tree();
        symlink("../safe", root.join("safe/link")).unwrap();
        let resolved = resolve_trusted(&root.join("safe/link/link/missing/file")).unwrap();
        assert_eq!(resolved, root.join("safe/missing/file"));
    }

    #[test]
    fn the_last_component_may_be_writable() {
        let (_directory, root) = tree();
        assert_eq!(resolve_trusted(&root.join("open")).unwrap(), root.join("open"));
        assert!(!is_protected(&root.join("open")).unwrap());
    }

    #[test]
    fn refuses_a_chain_of_links_through_a_writable_directory() {
        let (_directory, root) = tree();
        // Both ends of the chain are protected. Only the link in the middle can be replaced.
        symlink(root.join("open/middle"), root.join("safe/first")).unwrap();
        symlink(root.join("safe/target"), root.join("open/middle")).unwrap();
        let error = resolve_trusted(&root.join("safe/first")).unwrap_err().to_string();
        assert!(error.contains(&format!("write to {},", root.join("open").display())), "{error}");
    }

    #[test]
    fn a_sticky_directory_protects_only_existing_entries() {
        let (_directory, root) = tree();
        set_permissions(root.join("open"), Permissions::from_mode(0o1777)).unwrap();
        resolve_trusted(&root.join("open/file")).unwrap_err();
        std::fs::write(root.join("open/file"), "").unwrap();
        resolve_trusted(&root.join("open/file")).unwrap();
    }

    #[test]
    fn the_owner_of_the_static_pods_is_trusted_only_with_kubernetes_files() {
        let kube = 990;
        let kubernetes = Path::new("/etc/kubernetes");
        assert!(belongs_to_installer(kubernetes, kube, Some(kube)));
        assert!(!belongs_to_installer(kubernetes, 991, Some(kube)));
        assert!(!belongs_to_installer(kubernetes, kube, None));
        assert!(!belongs_to_installer(Path::new("/etc/vault-kms-proxy"), kube, Some(kube)));
    }

    #[test]
    fn refuses_a_loop() {
        let (_directory, root) = tree();
        symlink("loop", root.join("safe/loop")).unwrap();
        resolve_trusted(&root.join("safe/loop")).unwrap_err();
    }

    #[test]
    #[ignore = "needs root"]
    fn refuses_a_read_only_directory_of_another_user() {
        let (_directory, root) = tree();
        // The owner can make the directory writable at any time.
        set_permissions(root.join("safe"), Permissions::from_mode(0o555)).unwrap();
        chown(root.join("safe"), Some(4242), None).unwrap();
        resolve_trusted(&root.join("safe/file")).unwrap_err();
    }
}
