//! Notices when clients can no longer reach the daemon through its socket file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::shared::SharedState;
use crate::file;
use crate::server::socket::file_id;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// With systemd's `PrivateTmp=`, the daemon sees other directories here than its clients do.
const PRIVATE_DIRECTORIES: [&str; 2] = ["/tmp", "/var/tmp"];

/// What the daemon sees at the socket's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sighting {
    /// A file with this device and inode number. No other file can reuse those of the socket,
    /// because the daemon keeps the socket open.
    File((u64, u64)),
    /// The directory exists, and does not contain the file.
    Deleted,
    /// The daemon does not see the directory. It may lie outside of the daemon's mount namespace,
    /// if systemd has created the socket.
    NoDirectory,
}

/// Records whether the socket file at `path` has been deleted or replaced, for example by another
/// KMS plugin. Runs until the task is dropped.
///
/// The file may be gone from the start, because systemd passes the same socket to each process.
pub(super) async fn watch(path: PathBuf, shared: Arc<SharedState>) {
    let mut first = Sighting::NoDirectory;
    loop {
        let socket = path.clone();
        if let Ok(Ok(current)) = file::run_blocking(move || look_at(&socket)).await {
            if first == Sighting::NoDirectory {
                first = current;
            }
            let is_missing = first == Sighting::Deleted || current != first;
            shared.diagnostics.lock().missing_socket = is_missing.then(|| path.clone());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn look_at(path: &Path) -> io::Result<Sighting> {
    let is_shared_with_clients = |directory: &Path| {
        directory.is_dir() && !PRIVATE_DIRECTORIES.map(Path::new).contains(&directory)
    };
    match path.metadata() {
        Ok(metadata) => Ok(Sighting::File(file_id(&metadata))),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Err(_) if path.parent().is_some_and(is_shared_with_clients) => Ok(Sighting::Deleted),
        Err(_) => Ok(Sighting::NoDirectory),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::OwnedTask;
    use crate::vault::testing::wait_seconds;

    /// Starts to watch `path`. Returns a function that tells whether the socket is then reported.
    fn start(path: &Path) -> impl AsyncFn() -> bool + use<> {
        let shared = Arc::new(SharedState::default());
        let task = OwnedTask::spawn(watch(path.to_owned(), Arc::clone(&shared)));
        async move || {
            let _running = &task;
            wait_seconds(2).await;
            shared.diagnostics.lock().missing_socket.is_some()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_socket_that_is_missing_at_startup_is_reported_even_if_another_one_appears() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kms.sock");
        let is_reported = start(&path);
        assert!(is_reported().await);
        std::fs::write(&path, "").unwrap();
        assert!(is_reported().await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_socket_that_the_daemon_cannot_see_is_not_reported() {
        for path in ["/no/such/directory/kms.sock", "/tmp/no-such.sock", "/var/tmp/no-such.sock"] {
            assert!(!start(Path::new(path))().await, "{path}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_socket_is_reported_while_its_directory_is_gone() {
        let parent = tempfile::tempdir().unwrap();
        let [directory, moved] = ["run", "moved"].map(|name| parent.path().join(name));
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(directory.join("kms.sock"), "").unwrap();
        let is_reported = start(&directory.join("kms.sock"));
        assert!(!is_reported().await);
        std::fs::rename(&directory, &moved).unwrap();
        assert!(is_reported().await);
        std::fs::rename(&moved, &directory).unwrap();
        assert!(!is_reported().await);
    }
}
