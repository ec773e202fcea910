//! `state.json` in `stateDir`: what each KEK knows about its key versions. This survives restarts.
//!
//! With this file, a restarted daemon detects a key that was replaced or restored in the meantime.
//! Its Status stays `ok` if Vault is away, and it does not return to an older key version.
//!
//! The daemon also works without the file. But if the file is deleted after a key was replaced, the
//! next start accepts the new key.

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
use crate::keyring::kek::StoredKek;
use crate::server::CurrentKeyring;
use crate::telemetry::findings::{Finding, Level};

const FILE: &str = "state.json";
const LOCK: &str = "state.lock";
/// The format that this version reads and writes.
const FORMAT: u32 = 2;
const MACHINE_ID: &str = "/etc/machine-id";
/// The type of a tmpfs in statfs(2).
const TMPFS: rustix::fs::FsWord = 0x0102_1994;
/// The largest file that is read.
const MAX_BYTES: u64 = 8 << 20;

/// How often the task checks for changes to write. If a new daemon is killed before the first one, it
/// cannot notice that its key was replaced.
const POLL: Duration = Duration::from_millis(200);
/// The time of the last success is recorded at most once in this many seconds, so that the file is
/// not written after every success.
const SUCCESS_INTERVAL: i64 = 30;
/// How long a start waits for the lock. The previous process may still be writing the file.
const HANDOVER: Duration = Duration::from_secs(2);
/// The pause after a failed write or a failed attempt to take the lock.
const RETRY: Duration = Duration::from_secs(30);

/// The content of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Records {
    format: u32,
    /// A hash of `/etc/machine-id`. `None` if the machine has no id.
    machine: Option<String>,
    keks: Vec<StoredKek>,
}

/// The records, and the file that a task writes them to.
#[derive(Debug)]
pub(super) struct StateFile {
    folder: PathBuf,
    pub(super) records: Mutex<Records>,
    /// Only the process that holds this lock reads and writes the file. `None` if this process
    /// does not hold it.
    lock: Mutex<Option<File>>,
    /// Why the lock could not be taken, or why the last write failed.
    error: Mutex<Option<String>>,
    /// Whether the folder is configured or has worked.
    is_needed: AtomicBool,
}

// === impl Records ===

impl Records {
    fn new(machine: Option<String>) -> Self {
        Self { format: FORMAT, machine, keks: Vec::new() }
    }

    /// The entry of `kek`, or an empty one.
    pub(super) fn of(&self, kek: &KekSettings) -> StoredKek {
        let is_it =
            |entry: &&StoredKek| entry.name == kek.name.as_str() && entry.epoch == kek.epoch;
        self.keks.iter().find(is_it).cloned().unwrap_or_default()
    }

    /// Copies the records of the running KEKs. A success is ignored if it is less than `interval`
    /// seconds newer than the recorded one.
    fn update(&mut self, keyring: &dyn CurrentKeyring, interval: i64) {
        let Ok(keyring) = keyring.current() else { return };
        for kek in &keyring.keks {
            let mut entry = kek.stored();
            if entry.record == Default::default() {
                continue;
            }
            let recorded = self.of(&kek.settings).record.last_success;
            if let (Some(now), Some(recorded)) = (entry.record.last_success, recorded)
                && (0..interval).contains(&(now.0 - recorded.0))
            {
                entry.record.last_success = Some(recorded);
            }
            self.keks.retain(|other| other.name != entry.name);
            self.keks.push(entry);
        }
        self.keks.sort_by(|a, b| a.name.cmp(&b.name));
    }

    /// Reads the file. A file that cannot be used is renamed, not deleted.
    fn read(folder: &Path, machine: Option<String>) -> io::Result<Self> {
        let path = folder.join(FILE);
        let why = match read_file(&path, machine.as_ref()) {
            Ok(records) => return Ok(Self { machine, ..records }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::new(machine)),
            Err(error) => error,
        };
        let unused = folder.join(format!("{FILE}.unused"));
        // If the file stayed here, the next write would replace it.
        std::fs::rename(&path, &unused).map_err(|error| {
            let unused = unused.display();
            io::Error::other(format!("{FILE}: {why}; it cannot be renamed to {unused}: {error}"))
        })?;
        tracing::warn!(
            file = %path.display(),
            "The state file is not used: {why}; renamed it to {}. The daemon cannot detect a \
             replaced key until Vault has answered once.",
            unused.display()
        );
        Ok(Self::new(machine))
    }

    fn write(&self, folder: &Path) -> io::Result<()> {
        file::replace(&folder.join(FILE), &serde_json::to_vec_pretty(self)?, Access::PRIVATE)
    }
}

/// Reads the file. Rejects it if another user can write to it, or if another machine wrote it.
fn read_file(path: &Path, machine: Option<&String>) -> io::Result<Records> {
    let (text, metadata) = file::read(path, MAX_BYTES)?;
    let is_private = is_own(&metadata) && metadata.mode() & 0o022 == 0;
    if !is_private || path.is_symlink() {
        let why = "it is not a regular file that only the daemon's user can write";
        return Err(io::Error::other(why));
    }
    let records: Records = serde_json::from_slice(&text)?;
    if records.format != FORMAT {
        let why = format!("it has format {}, this version uses {FORMAT}", records.format);
        return Err(io::Error::other(why));
    }
    if records.machine.as_ref().zip(machine).is_some_and(|(wrote, here)| wrote != here) {
        return Err(io::Error::other("another machine wrote it"));
    }
    Ok(records)
}

fn is_own(metadata: &Metadata) -> bool {
    metadata.uid() == rustix::process::geteuid().as_raw()
}

/// Takes the lock and reads the file. Rejects a folder in which another user could replace the
/// file.
fn take(folder: &Path) -> io::Result<(File, Records)> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let metadata = std::fs::metadata(folder)?;
    if !is_own(&metadata) || file::is_shared(&metadata) {
        return Err(io::Error::other("another user can write to it"));
    }
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    // If root has started the daemon by hand, it owns this file.
    let file = options.open(folder.join(LOCK))?;
    match file.try_lock() {
        Ok(()) => Ok((file, Records::read(folder, machine(MACHINE_ID))?)),
        Err(TryLockError::WouldBlock) => Err(io::Error::new(
            io::ErrorKind::WouldBlock,
            "another process uses it; give each daemon its own stateDir",
        )),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// A hash that identifies this machine without revealing the id in `file`. `None` if there is no id, or
/// another one at each boot: then systemd mounts it from memory.
fn machine(file: &str) -> Option<String> {
    let id = std::fs::read_to_string(file).ok().filter(|_| !is_in_memory(Path::new(file)))?;
    let id = id.trim();
    let hash = Sha256::new_with_prefix(b"vault-kms-proxy/machine/").chain_update(id).finalize();
    (!matches!(id, "" | "uninitialized")).then(|| hex::encode(&hash[..8]))
}

/// Whether the file at `path` is lost in a reboot.
fn is_in_memory(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|fs| fs.f_type == TMPFS)
}

// === impl StateFile ===

impl StateFile {
    /// Reads the file in `folder`.
    pub(super) async fn open(folder: PathBuf, is_configured: bool) -> Self {
        let began = Instant::now();
        let mut taken = take(&folder);
        while taken.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            && began.elapsed() < HANDOVER
        {
            tokio::time::sleep(POLL).await;
            taken = take(&folder);
        }
        let (lock, records, error) = match taken {
            Ok((lock, records)) => (Some(lock), records, None),
            Err(error) => (None, Records::new(machine(MACHINE_ID)), Some(error.to_string())),
        };
        let (records, lock, error) = (Mutex::new(records), Mutex::new(lock), Mutex::new(error));
        let is_needed = AtomicBool::new(is_configured || lock.lock().is_some());
        Self { folder, records, lock, error, is_needed }
    }

    /// Deletes the records of retired KEKs. Returns the KEKs that this node has used and that
    /// `settings` no longer list.
    pub(super) fn apply(&self, settings: &Settings) -> Vec<String> {
        let is_listed = |entry: &StoredKek| {
            settings.keyring.keks.iter().any(|kek| kek.name.as_str() == entry.name)
        };
        let is_retired = |entry: &StoredKek| {
            settings.reload.retired.iter().any(|name| name.as_str() == entry.name)
        };
        let mut records = self.records.lock();
        records.keks.retain(|entry| is_listed(entry) || !is_retired(entry));
        let used = records.keks.iter().filter(|entry| !entry.record.versions.is_empty());
        used.filter(|entry| !is_listed(entry)).map(|entry| entry.name.clone()).collect()
    }

    /// The problem of the folder, if there is one.
    pub(super) fn finding(&self) -> Option<Finding> {
        let error = self.error.lock().clone()?;
        let error = format!("{}: {error}", self.folder.display());
        // A container may have no writable folder on purpose.
        if !self.is_needed.load(Ordering::Relaxed) {
            return Some(Finding::new("stateDir", Level::Ok, format!("not used: {error}")));
        }
        let text = format!(
            "cannot be used: {error}. The daemon works without it and keeps trying, but after a \
             restart it could not detect a replaced key. Free space, or let only the daemon's user \
             write to this folder"
        );
        Some(Finding::new("stateDir", Level::Warning, text))
    }

    /// Writes the records, unless the file contains them: `written` is its content. Returns the new
    /// content, which was read back. `None` if this call has only taken the lock.
    fn save(
        &self,
        keyring: &dyn CurrentKeyring,
        written: Option<Records>,
    ) -> io::Result<Option<Records>> {
        let now = {
            let mut records = self.records.lock();
            records.update(keyring, SUCCESS_INTERVAL);
            records.clone()
        };
        let mut held = self.lock.lock();
        if held.is_none() {
            let (lock, earlier) = take(&self.folder)?;
            *held = Some(lock);
            recall(&mut self.records.lock(), keyring, earlier);
            return Ok(None);
        }
        if written.as_ref() != Some(&now) {
            now.write(&self.folder)?;
            if read_file(&self.folder.join(FILE), machine(MACHINE_ID).as_ref())? != now {
                return Err(io::Error::other(format!("{FILE} differs from what was written")));
            }
        }
        Ok(Some(now))
    }

    /// Writes the file a last time, before the process ends.
    pub(super) fn finish(&self, keyring: &dyn CurrentKeyring) {
        self.records.lock().update(keyring, 0);
        if self.lock.lock().is_some()
            && let Err(error) = self.records.lock().write(&self.folder)
        {
            let folder = self.folder.display();
            tracing::warn!(%folder, "The state file cannot be written: {error}.");
        }
    }
}

/// Adds the records of a state file that became readable only after the start. With them, the
/// daemon can detect that a key was replaced.
fn recall(records: &mut Records, keyring: &dyn CurrentKeyring, earlier: Records) {
    if let Ok(keyring) = keyring.current() {
        for kek in &keyring.keks {
            kek.recall(earlier.of(&kek.settings));
        }
    }
    let is_new = |entry: &StoredKek| !records.keks.iter().any(|known| known.name == entry.name);
    let others: Vec<_> = earlier.keks.into_iter().filter(is_new).collect();
    records.keks.extend(others);
}

/// Writes the records to the file whenever they change. While Vault answers, the time of the last
/// success changes every minute, so a full or read-only file system is noticed soon.
pub(super) async fn write_changes(state: Arc<StateFile>, keyring: Arc<dyn CurrentKeyring>) {
    let mut written: Option<Records> = None;
    loop {
        tokio::time::sleep(POLL).await;
        let (shared, current, before) = (Arc::clone(&state), Arc::clone(&keyring), written.take());
        // A file system that hangs must not block any call.
        let result = tokio::task::spawn_blocking(move || {
            let result = shared.save(&*current, before);
            let is_kept = !is_in_memory(&shared.folder.join(FILE));
            let kept = result.as_ref().ok().and_then(Option::as_ref).filter(|_| is_kept);
            for kek in current.current().iter().flat_map(|keyring| &keyring.keks) {
                kek.check_saved(kept.map(|it| it.of(&kek.settings)).unwrap_or_default());
            }
            result
        });
        match result.await {
            Ok(Ok(now)) => {
                *state.error.lock() = None;
                state.is_needed.store(true, Ordering::Relaxed);
                written = now;
            }
            Ok(Err(error)) => {
                *state.error.lock() = Some(error.to_string());
                tokio::time::sleep(RETRY).await;
            }
            // This task is started again after a panic.
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return, // the runtime is shutting down
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown};

    use super::*;
    use crate::clock::UnixSeconds;
    use crate::daemon::current::Current;

    const KUBE: &str = r#"{"name":"kube","epoch":null,"record":{"versions":{"1":1767225600},"active":1,
        "lastSuccess":1767225700,"fault":null}}"#;

    fn folder_with(machine: &str) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        let text = format!(r#"{{"format":2,"machine":{machine},"keks":[{KUBE}]}}"#);
        std::fs::write(folder.path().join(FILE), text).unwrap();
        std::fs::set_permissions(folder.path().join(FILE), PermissionsExt::from_mode(0o600))
            .unwrap();
        folder
    }

    fn names(records: &Records) -> Vec<&str> {
        records.keks.iter().map(|entry| entry.name.as_str()).collect()
    }

    #[test]
    fn records_survive_a_write_and_a_read() {
        let folder = folder_with("null");
        let records = Records::read(folder.path(), None).unwrap();
        assert_eq!(records.keks[0].record.versions[&1], UnixSeconds(1_767_225_600));
        records.write(folder.path()).unwrap();
        assert_eq!(Records::read(folder.path(), None).unwrap(), records);
        let mode = std::fs::metadata(folder.path().join(FILE)).unwrap().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_file_of_another_machine_is_renamed() {
        let here = Some("here".to_owned());
        for (written, machine, is_used) in [
            ("\"here\"", here.clone(), true),
            ("\"there\"", here.clone(), false),
            ("null", here, true),
            ("\"there\"", None, true), // a container without /etc/machine-id
        ] {
            let folder = folder_with(written);
            let records = Records::read(folder.path(), machine).unwrap();
            assert_eq!(names(&records) == ["kube"], is_used, "{written}");
            assert_eq!(folder.path().join("state.json.unused").exists(), !is_used);
        }
    }

    /// As when systemd mounts an id from memory, because it cannot write to `/etc`.
    #[test]
    fn an_id_that_changes_at_each_boot_is_not_used() {
        for (folder, id, is_used) in [
            ("/var/tmp", "3d1219c7c4c5404aaa1f6d2a48adfda4\n", true),
            ("/var/tmp", "uninitialized\n", false),
            ("/var/tmp", "\n", false),
            ("/dev/shm", "3d1219c7c4c5404aaa1f6d2a48adfda4\n", false),
        ] {
            let file = tempfile::NamedTempFile::new_in(folder).unwrap();
            std::fs::write(&file, id).unwrap();
            assert_eq!(machine(file.path().to_str().unwrap()).is_some(), is_used, "{folder} {id}");
        }
    }

    #[test]
    fn a_file_that_cannot_be_renamed_makes_the_folder_unusable() {
        let folder = folder_with("\"there\"");
        std::fs::create_dir(folder.path().join("state.json.unused")).unwrap();
        let error = Records::read(folder.path(), Some("here".to_owned())).unwrap_err().to_string();
        assert!(error.contains("another machine wrote it"), "{error}");
        assert!(folder.path().join(FILE).exists());
    }

    #[test]
    fn files_that_others_can_write_are_not_read() {
        let folder = folder_with("null");
        let path = folder.path().join(FILE);
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o666)).unwrap();
        assert!(names(&Records::read(folder.path(), None).unwrap()).is_empty());
        // A named pipe must not block the start.
        rustix::fs::mknodat(
            rustix::fs::CWD,
            &path,
            rustix::fs::FileType::Fifo,
            rustix::fs::Mode::from_raw_mode(0o600),
            0,
        )
        .unwrap();
        assert!(names(&Records::read(folder.path(), None).unwrap()).is_empty());
    }

    /// Whether `directory` is rejected as writable by others when it has this mode.
    fn is_rejected(directory: &Path, mode: u32) -> bool {
        std::fs::set_permissions(directory, PermissionsExt::from_mode(mode)).unwrap();
        take(directory).is_err_and(|error| error.to_string() == "another user can write to it")
    }

    #[test]
    fn a_folder_that_others_can_write_is_not_used() {
        let folder = tempfile::tempdir().unwrap();
        assert!(is_rejected(folder.path(), 0o777) && is_rejected(folder.path(), 0o1777));
        assert!(!is_rejected(folder.path(), 0o775), "the daemon's own group");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_directory_of_another_user_or_group_is_not_used() {
        let directory = tempfile::tempdir().unwrap();
        chown(directory.path(), None, Some(65_534)).unwrap();
        assert!(is_rejected(directory.path(), 0o775), "another group");
        assert!(!is_rejected(directory.path(), 0o755), "another group that cannot write");
        chown(directory.path(), Some(65_534), None).unwrap();
        assert!(is_rejected(directory.path(), 0o700), "another user");
    }

    #[test]
    fn only_one_process_can_use_the_folder() {
        let folder = tempfile::tempdir().unwrap();
        let held = take(folder.path()).unwrap();
        let error = take(folder.path()).unwrap_err().to_string();
        assert!(error.contains("another process uses it"), "{error}");
        drop(held);
        take(folder.path()).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_file_that_becomes_usable_later_keeps_its_records() {
        let folder = folder_with("null");
        let held = take(folder.path()).unwrap();
        let state = Arc::new(StateFile::open(folder.path().to_owned(), true).await);
        assert_eq!(state.finding().unwrap().level, Level::Warning);
        drop(held);
        let writes = write_changes(Arc::clone(&state), Arc::new(Current::default()));
        let _ = tokio::time::timeout(10 * POLL, writes).await;
        assert_eq!(state.finding(), None);
        assert_eq!(names(&Records::read(folder.path(), None).unwrap()), ["kube"]);
    }
}
