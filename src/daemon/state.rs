//! Persists the version history of each key encryption key (KEK) across restarts, in `state.json`
//! under `stateDir`.
//!
//! With this file, a restarted daemon can detect that a Transit key was replaced, or restored from
//! a backup, while the daemon was down. The file also allows the daemon to keep reporting itself
//! healthy in KMS v2 Status if Vault is unavailable at startup, and prevents the daemon from
//! reverting to an older key version.
//!
//! The daemon works without the file. However, if the file is deleted after a Transit key was
//! replaced, the restarted daemon cannot detect the replacement, and accepts the new key.

use std::fs::{DirBuilder, File, Metadata, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::config::settings::{KekSettings, Settings};
use crate::file::{self, Access};
use crate::health::component::Component;
use crate::health::diagnosis::ProblemKind;
use crate::health::findings::{Finding, Level};
use crate::keyring::kek::StoredKek;
use crate::server::CurrentKeyring;

const STATE_FILE: &str = "state.json";
/// The new name of a state file that another machine has written, such as one in a machine image.
const FOREIGN_FILE: &str = "state.json.unused";
/// The new name of any other unusable state file. It is reported for as long as it exists.
const DAMAGED_FILE: &str = "state.json.damaged";
const LOCK_FILE: &str = "state.lock";
/// The file format version. It must not change, because an earlier release ignores a file with
/// another version, and would lose the saved local keys after a downgrade. The format only gains
/// optional fields; see "Stored formats" in `CONTRIBUTING.md`.
const FORMAT_VERSION: u32 = 2;
const MACHINE_ID_FILE: &str = "/etc/machine-id";
/// The file system type that statfs(2) reports for tmpfs.
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
/// The maximum size of the state file.
const MAX_BYTES: u64 = 8 << 20;

/// How often to check for changes that need to be written. The interval is short because a new
/// daemon that is killed before its first write cannot detect later that a Transit key was
/// replaced.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The stored time of a KEK's last successful operation (`last_success`) is updated at most this
/// often, so that the file is not rewritten after every successful call.
const SUCCESS_INTERVAL_SECONDS: i64 = 30;
/// How long to wait for the lock at startup. The previous process may still be writing the file.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay after a failed attempt to lock and read the file. It is short, because calls may be
/// waiting for the local keys in the file.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay after a failed write.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The contents of the state file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredState {
    format: u32,
    /// A hash of `/etc/machine-id`. `None` if the machine has no stable ID.
    machine: Option<String>,
    keks: Vec<StoredKek>,
}

/// The state file, and an in-memory copy of its contents. [`write_changes`] saves the copy whenever
/// it changes.
#[derive(Debug)]
pub(super) struct StateFile {
    directory: PathBuf,
    pub(super) contents: Mutex<StoredState>,
    /// The lock file. Only the process that holds the lock reads or writes the state file. `None`
    /// if this process does not hold the lock.
    lock: Mutex<Option<File>>,
    /// Why the lock could not be taken, or why the last write failed.
    error: Mutex<Option<String>>,
    /// Whether the directory is expected to work, because it was configured explicitly or has
    /// been locked. If not, an unusable directory is not reported as a problem.
    is_expected_to_work: AtomicBool,
    /// Whether [`DAMAGED_FILE`] exists.
    has_damaged_file: AtomicBool,
}

/// Why a state file cannot be used.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    /// The operating system has failed, which says nothing about the file's contents.
    #[error("cannot read {STATE_FILE}: {0}; if that lasts, repair the file or move it aside")]
    Io(io::Error),
    #[error("another machine wrote it")]
    Foreign,
    #[error("{0}")]
    Damaged(String),
}

// === impl StoredState ===

impl StoredState {
    fn new(machine: Option<String>) -> Self {
        Self { format: FORMAT_VERSION, machine, keks: Vec::new() }
    }

    /// Returns the entry for `kek`, or an empty entry if `kek` has not been recorded. The history
    /// applies only under the same `epoch` setting, because the operator changes the epoch to
    /// accept a replaced Transit key.
    pub(super) fn entry(&self, kek: &KekSettings) -> StoredKek {
        match self.keks.iter().find(|entry| entry.name == kek.name.as_str()) {
            Some(entry) if entry.epoch == kek.epoch => entry.clone(),
            Some(entry) => entry.for_new_epoch(),
            None => StoredKek::default(),
        }
    }

    /// Updates the entries from the running KEKs. To avoid needless writes, an entry's
    /// `last_success` is updated only once it is at least `interval` seconds out of date, or if the
    /// clock has moved backward.
    fn update(&mut self, keyring: &dyn CurrentKeyring, interval: i64) {
        let Ok(keyring) = keyring.current() else { return };
        for kek in &keyring.keks {
            let mut entry = kek.to_stored();
            if entry.record == Default::default() {
                continue;
            }
            let recorded = self.entry(&kek.settings).record.last_success;
            if let (Some(latest), Some(recorded)) = (entry.record.last_success, recorded)
                && (0..interval).contains(&(latest.0 - recorded.0))
            {
                entry.record.last_success = Some(recorded);
            }
            self.keks.retain(|other| other.name != entry.name);
            self.keks.push(entry);
        }
        self.keks.sort_by(|a, b| a.name.cmp(&b.name));
    }

    /// Reads the state file. A file with unusable contents is renamed rather than deleted. After an
    /// I/O error, the file stays in place, so that the caller can try again.
    fn read(directory: &Path, machine: Option<String>) -> io::Result<Self> {
        let path = directory.join(STATE_FILE);
        let (reason, new_name) = match read_file(&path, machine.as_ref()) {
            Ok(stored) => return Ok(Self { machine, ..stored }),
            Err(ReadError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self::new(machine));
            }
            Err(error @ ReadError::Io(_)) => return Err(io::Error::other(error)),
            Err(reason @ ReadError::Foreign) => (reason, FOREIGN_FILE),
            Err(reason @ ReadError::Damaged(_)) => (reason, DAMAGED_FILE),
        };

        let unused = directory.join(new_name);
        // Move the file aside, or the next write would overwrite it.
        std::fs::rename(&path, &unused).map_err(|error| {
            let unused = unused.display();
            io::Error::other(format!(
                "{STATE_FILE}: {reason}; it cannot be renamed to {unused}: {error}"
            ))
        })?;
        tracing::warn!(
            file = %path.display(),
            "Ignoring the state file: {reason}; renamed it to {}. The daemon cannot detect \
             a replaced key until it has received a response from Vault.",
            unused.display()
        );
        Ok(Self::new(machine))
    }

    fn write(&self, directory: &Path) -> io::Result<()> {
        file::replace(
            &directory.join(STATE_FILE),
            &serde_json::to_vec_pretty(self)?,
            Access::PRIVATE,
        )
    }
}

/// Reads and validates the state file. Rejects the file if another user can write to it, or if it
/// was written on another machine.
fn read_file(path: &Path, machine: Option<&String>) -> Result<StoredState, ReadError> {
    let metadata = path.symlink_metadata().map_err(ReadError::Io)?;
    if !metadata.is_file() || !is_owned_by_daemon(&metadata) || metadata.mode() & 0o022 != 0 {
        let reason = "it is not a regular file that only the daemon's user can write";
        return Err(ReadError::Damaged(reason.to_owned()));
    }

    // No other user can replace the file meanwhile, because the directory has been checked.
    let (text, _) = file::read(path, MAX_BYTES).map_err(ReadError::Io)?;
    let stored: StoredState =
        serde_json::from_slice(&text).map_err(|error| ReadError::Damaged(error.to_string()))?;
    if stored.machine.as_ref().zip(machine).is_some_and(|(recorded, local)| recorded != local) {
        return Err(ReadError::Foreign);
    }
    if stored.format != FORMAT_VERSION {
        let reason =
            format!("it has format {}, but this release uses {FORMAT_VERSION}", stored.format);
        return Err(ReadError::Damaged(reason));
    }
    Ok(stored)
}

/// Whether [`lock_and_read`] has failed only because it could not read an existing state file.
fn is_read_error(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<ReadError>())
}

fn is_owned_by_daemon(metadata: &Metadata) -> bool {
    metadata.uid() == rustix::process::geteuid().as_raw()
}

/// Takes the lock and reads the state file, creating the directory if necessary. Rejects a
/// directory in which another user could replace the file.
fn lock_and_read(directory: &Path) -> io::Result<(File, StoredState)> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let metadata = std::fs::metadata(directory)?;
    if !is_owned_by_daemon(&metadata) || file::is_writable_by_others(&metadata) {
        return Err(io::Error::other("another user can write to it"));
    }

    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    // Opening fails if the lock file belongs to root, as it does after root has run the daemon
    // manually.
    let file = options.open(directory.join(LOCK_FILE))?;
    match file.try_lock() {
        Ok(()) => Ok((file, StoredState::read(directory, machine_hash(MACHINE_ID_FILE))?)),
        Err(TryLockError::WouldBlock) => Err(io::Error::new(
            io::ErrorKind::WouldBlock,
            "another process is using it; give each daemon its own stateDir",
        )),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Returns a hash that identifies this machine without revealing the machine ID in `file`.
///
/// Returns `None` if there is no ID, or if `file` is on tmpfs. systemd mounts the file from tmpfs
/// when the ID changes on every boot.
fn machine_hash(file: &str) -> Option<String> {
    let text = std::fs::read_to_string(file).ok().filter(|_| !is_on_tmpfs(Path::new(file)))?;
    let id = text.trim();
    if matches!(id, "" | "uninitialized") {
        return None;
    }
    let hash = Sha256::new_with_prefix(b"vault-kms-proxy/machine/").chain_update(id).finalize();
    Some(hex::encode(&hash[..8]))
}

/// Whether `path` is on tmpfs, and therefore does not survive a reboot.
fn is_on_tmpfs(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|fs| fs.f_type == TMPFS_MAGIC)
}

// === impl StateFile ===

impl StateFile {
    /// Locks and reads the state file in `directory`. On failure, starts with an empty state and
    /// reports the error through [`Self::finding`].
    ///
    /// `is_configured` is true if the operator set `stateDir` explicitly.
    pub(super) async fn open(directory: PathBuf, is_configured: bool) -> Self {
        let started = Instant::now();
        let mut result = lock_and_read(&directory);
        while result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            && started.elapsed() < LOCK_TIMEOUT
        {
            tokio::time::sleep(POLL_INTERVAL).await;
            result = lock_and_read(&directory);
        }
        let was_locked = result.as_ref().map_or_else(is_read_error, |_| true);
        let (lock, stored, error) = match result {
            Ok((lock, stored)) => (Some(lock), stored, None),
            Err(error) => {
                (None, StoredState::new(machine_hash(MACHINE_ID_FILE)), Some(error.to_string()))
            }
        };
        let is_expected_to_work = AtomicBool::new(is_configured || was_locked);
        Self {
            has_damaged_file: AtomicBool::new(directory.join(DAMAGED_FILE).exists()),
            directory,
            contents: Mutex::new(stored),
            lock: Mutex::new(lock),
            error: Mutex::new(error),
            is_expected_to_work,
        }
    }

    /// Removes the entries of KEKs that are listed in the `retired` setting and are no longer
    /// configured. Returns the names of the KEKs that this control plane node has used but that
    /// `settings` no longer lists.
    pub(super) fn reconcile_keks(&self, settings: &Settings) -> Vec<String> {
        let is_configured = |entry: &StoredKek| {
            settings.keyring.keks.iter().any(|kek| kek.name.as_str() == entry.name)
        };
        let is_retired = |entry: &StoredKek| {
            settings.reload.retired.iter().any(|name| name.as_str() == entry.name)
        };
        let mut stored = self.contents.lock();
        stored.keks.retain(|entry| is_configured(entry) || !is_retired(entry));
        let used = stored.keks.iter().filter(|entry| !entry.record.versions.is_empty());
        used.filter(|entry| !is_configured(entry)).map(|entry| entry.name.clone()).collect()
    }

    /// Returns a [`Finding`] (a health report) for the state directory if it cannot be used, or
    /// contains a damaged state file.
    pub(super) fn finding(&self) -> Option<Finding> {
        self.unusable_directory_finding().or_else(|| self.damaged_file_finding())
    }

    fn damaged_file_finding(&self) -> Option<Finding> {
        self.has_damaged_file.load(Ordering::Relaxed).then(|| {
            let text = format!(
                "{STATE_FILE} was damaged or not private, so the daemon has started without its \
                 record of the keys, and without the saved local keys. The file is now {}. If \
                 `vault-kms-proxy scan --verify` passes, delete it to end this report. Otherwise, \
                 keep it, and follow docs/incidents/lost-key.md",
                self.directory.join(DAMAGED_FILE).display()
            );
            Finding::new(Component::StateDir, Level::Warning, text)
                .with_kind(ProblemKind::StateDamaged)
        })
    }

    fn unusable_directory_finding(&self) -> Option<Finding> {
        let error = self.error.lock().clone()?;
        let reason = format!("{} ({error})", self.directory.display());
        // A container may deliberately have no writable directory, so do not warn in that case.
        if !self.is_expected_to_work.load(Ordering::Relaxed) {
            return Some(Finding::new(
                Component::StateDir,
                Level::Ok,
                format!("not used: {reason}"),
            ));
        }
        let text = format!(
            "cannot use {reason}. The daemon works without it and keeps retrying, but would \
             not detect a replaced key after a restart. Free up disk space, or make this directory \
             writable by the daemon's user only"
        );
        Some(
            Finding::new(Component::StateDir, Level::Warning, text)
                .with_kind(ProblemKind::StateDirUnusable),
        )
    }

    /// Writes the current state to the file, unless it equals `written`, the state saved by the
    /// previous call. Each write is verified by reading the file back.
    ///
    /// Returns the state that the file now contains, or `None` if this call only acquired the lock.
    fn save(
        &self,
        keyring: &dyn CurrentKeyring,
        written: Option<StoredState>,
    ) -> io::Result<Option<StoredState>> {
        let snapshot = {
            let mut stored = self.contents.lock();
            stored.update(keyring, SUCCESS_INTERVAL_SECONDS);
            stored.clone()
        };

        let mut lock_file = self.lock.lock();
        if lock_file.is_none() {
            let (lock, from_file) = lock_and_read(&self.directory)?;
            *lock_file = Some(lock);
            merge_file_contents(&mut self.contents.lock(), keyring, from_file);
            return Ok(None);
        }

        if written.as_ref() != Some(&snapshot) {
            snapshot.write(&self.directory)?;
            let machine = machine_hash(MACHINE_ID_FILE);
            let read_back = read_file(&self.directory.join(STATE_FILE), machine.as_ref());
            if read_back.map_err(io::Error::other)? != snapshot {
                return Err(io::Error::other(format!(
                    "{STATE_FILE} differs from what was written"
                )));
            }
        }
        Ok(Some(snapshot))
    }

    /// Calls [`Self::save`], and then passes the saved entry to each KEK, so that the KEK can check
    /// which of its local keys (for outage protection) would survive a reboot. If saving failed or
    /// the file is on tmpfs, each KEK receives an empty entry.
    fn save_and_check_durability(
        &self,
        keyring: &dyn CurrentKeyring,
        written: Option<StoredState>,
    ) -> io::Result<Option<StoredState>> {
        let result = self.save(keyring, written);
        self.has_damaged_file.store(self.directory.join(DAMAGED_FILE).exists(), Ordering::Relaxed);
        let is_durable = !is_on_tmpfs(&self.directory.join(STATE_FILE));
        let durable = match &result {
            Ok(Some(saved)) if is_durable => Some(saved),
            _ => None,
        };
        for kek in keyring.current().iter().flat_map(|keyring| &keyring.keks) {
            kek.check_saved(durable.map(|saved| saved.entry(&kek.settings)).unwrap_or_default());
        }
        result
    }

    /// Writes the file one last time before the process exits.
    pub(super) fn save_final(&self, keyring: &dyn CurrentKeyring) {
        self.contents.lock().update(keyring, 0);
        if self.lock.lock().is_some()
            && let Err(error) = self.contents.lock().write(&self.directory)
        {
            let directory = self.directory.display();
            tracing::warn!(%directory, "Failed to write the state file: {error}.");
        }
    }
}

/// Merges in the contents of a state file that became readable only after startup, so that the
/// daemon can still detect a replaced Transit key.
fn merge_file_contents(
    stored: &mut StoredState,
    keyring: &dyn CurrentKeyring,
    from_file: StoredState,
) {
    if let Ok(keyring) = keyring.current() {
        for kek in &keyring.keks {
            kek.restore(from_file.entry(&kek.settings));
        }
    }
    let is_new =
        |entry: &StoredKek| !stored.keks.iter().any(|existing| existing.name == entry.name);
    let others: Vec<_> = from_file.keks.into_iter().filter(is_new).collect();
    stored.keks.extend(others);
}

/// Saves the state whenever it changes. While Vault is available, `last_success` changes every
/// minute. The resulting writes ensure that a full or read-only file system is detected quickly.
pub(super) async fn write_changes(state: Arc<StateFile>, keyring: Arc<dyn CurrentKeyring>) {
    let mut written: Option<StoredState> = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        // Use a blocking thread, so that a hung file system cannot block KMS calls.
        let save = tokio::task::spawn_blocking({
            let state = Arc::clone(&state);
            let keyring = Arc::clone(&keyring);
            let previous = written.take();
            move || state.save_and_check_durability(&*keyring, previous)
        });
        match save.await {
            Ok(Ok(saved)) => {
                *state.error.lock() = None;
                state.is_expected_to_work.store(true, Ordering::Relaxed);
                written = saved;
            }
            Ok(Err(error)) => {
                *state.error.lock() = Some(error.to_string());
                let is_read = state.lock.lock().is_some();
                tokio::time::sleep(if is_read { WRITE_RETRY_DELAY } else { READ_RETRY_DELAY })
                    .await;
            }
            // Propagate the panic, so that this task is restarted.
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return, // the runtime is shutting down
        }
    }
}

#[cfg(test)]
mod tests;
