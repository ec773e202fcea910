//! Detects changes to the configuration file.
//!
//! [`FileWatch`] reads the file once a second and compares its contents. Polling works even where
//! inotify does not: on network file systems, in directories that are mounted into a container, and
//! for mounted ConfigMaps, where Kubernetes replaces a symbolic link instead of the file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest, Sha256};

use crate::file;

/// How often the file is read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long new contents must stay unchanged before a change is reported, because an editor may
/// still be writing the file.
const SETTLE_TIME: Duration = Duration::from_millis(300);
/// The maximum size that is read and compared. This exceeds the size limit for a configuration
/// file, so every valid file can be compared.
const MAX_BYTES: u64 = 2 << 20;

/// Polls the configuration file for changes.
#[derive(Debug)]
pub struct FileWatch {
    path: PathBuf,
    /// The hash of the file when the configuration was last read, whether or not it was valid.
    /// `None` if the file could not be read.
    baseline: Option<[u8; 32]>,
}

// === impl FileWatch ===

impl FileWatch {
    /// Starts watching the file, with its current contents as the baseline. Call this before the
    /// configuration is first read, so that no change is missed. This function performs blocking
    /// I/O.
    pub fn start(path: PathBuf) -> Self {
        let baseline = hash_file(&path);
        Self { path, baseline }
    }

    /// Makes the current contents the new baseline. Call this before the configuration is read
    /// again, so that a change made while the configuration is being read triggers another reload.
    pub(super) async fn reset_baseline(&mut self) {
        self.baseline = self.current_hash().await;
    }

    /// Waits until the file has new contents that stay unchanged for [`SETTLE_TIME`].
    pub(super) async fn changed(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut hash = self.current_hash().await;
            while hash != self.baseline {
                tokio::time::sleep(SETTLE_TIME).await;
                let latest = self.current_hash().await;
                if latest == hash {
                    return;
                }
                hash = latest;
            }
        }
    }

    async fn current_hash(&self) -> Option<[u8; 32]> {
        let path = self.path.clone();
        // If the file system hangs, this blocks only a thread that does not serve calls.
        tokio::task::spawn_blocking(move || hash_file(&path)).await.ok()?
    }
}

fn hash_file(path: &Path) -> Option<[u8; 32]> {
    let (bytes, _) = file::read(path, MAX_BYTES).ok()?;
    Some(Sha256::digest(&bytes).into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tokio::time::timeout;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    async fn detects_change(watch: &FileWatch) -> bool {
        timeout(TIMEOUT, watch.changed()).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_is_reported_only_if_the_contents_differ() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.yaml");
        std::fs::write(&path, "a: 1").unwrap();
        let mut watch = FileWatch::start(path.clone());
        assert!(!detects_change(&watch).await);
        std::fs::write(&path, "a: 1").unwrap();
        assert!(!detects_change(&watch).await, "written again with the same content");
        std::fs::write(&path, "a: 2").unwrap();
        assert!(detects_change(&watch).await);
        watch.reset_baseline().await;
        assert!(!detects_change(&watch).await, "already read");

        let next = directory.path().join("next");
        std::fs::write(&next, "a: 3").unwrap();
        std::fs::rename(&next, &path).unwrap();
        assert!(detects_change(&watch).await, "replaced by rename");
        watch.reset_baseline().await;
        std::fs::remove_file(&path).unwrap();
        assert!(detects_change(&watch).await, "deleted");
        watch.reset_baseline().await;
        assert!(!detects_change(&watch).await, "reported once");
    }

    /// Kubernetes updates a mounted ConfigMap by replacing the symlink `..data`, not the file.
    #[tokio::test(start_paused = true)]
    async fn detects_a_replaced_symlink_in_the_path() {
        let directory = tempfile::tempdir().unwrap();
        let path_to = |name: &str| directory.path().join(name);
        for (version, content) in [("..1", "a: 1"), ("..2", "a: 2"), ("..3", "a: 2")] {
            std::fs::create_dir(path_to(version)).unwrap();
            std::fs::write(path_to(version).join("config.yaml"), content).unwrap();
        }
        let link_to = |version: &str| {
            symlink(version, path_to("..data_tmp")).unwrap();
            std::fs::rename(path_to("..data_tmp"), path_to("..data")).unwrap();
        };
        link_to("..1");
        symlink(Path::new("..data/config.yaml"), path_to("config.yaml")).unwrap();
        let mut watch = FileWatch::start(path_to("config.yaml"));
        assert!(!detects_change(&watch).await);
        link_to("..2");
        assert!(detects_change(&watch).await);
        watch.reset_baseline().await;
        link_to("..3");
        assert!(!detects_change(&watch).await, "another directory with the same content");
    }

    #[tokio::test(start_paused = true)]
    async fn contents_that_do_not_settle_are_not_reported() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "a: 1").unwrap();
        let watch = FileWatch::start(file.path().to_owned());
        std::fs::write(&file, "a:").unwrap();
        let detection = tokio::spawn(async move { detects_change(&watch).await });
        tokio::time::sleep(POLL_INTERVAL + SETTLE_TIME / 2).await;
        std::fs::write(&file, "a: 1").unwrap();
        assert!(!detection.await.unwrap());
    }

    #[test]
    fn only_the_start_of_an_oversized_file_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(MAX_BYTES + 1).unwrap();
        assert_eq!(hash_file(file.path()), Some(Sha256::digest(vec![0; 2 << 20]).into()));
    }
}
